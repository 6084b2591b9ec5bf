"""The definitions of custom commands, and their storage.

"Configured" commands come from the settings (`[dashboard.commands.NAME]`). "Saved" ones were created in the dashboard,
and are in `commands.json` in the state directory. A "document" is the table or JSON object that defines one command.

`plain` makes a text safe to show in the terminal. `suggest` builds an error's hint from the valid words.
"""

from __future__ import annotations

import re
import shlex
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Any

from ..._base.store import files
from ...errors import GridtuiError, SettingsError, StateError, UsageError
from ...model.amounts import parse_positive_duration
from ..actions import Scope
from ..kit.completion import suggest
from ..kit.keys import format_key, parse_free_key
from ..kit.text import plain
from .template import NODE_PLACEHOLDERS, TARGET_PLACEHOLDERS, CommandTemplate

KEY_SCOPES: tuple[Scope, ...] = ("fleet", "node")
"""The screens on which the keys of custom commands work."""
MAX_COMMAND_LENGTH = 10_000
_NAME = re.compile(r"\w[\w.-]{0,39}")
"""A command's name of up to 40 characters, such as `restart-web`."""
_TYPES: Mapping[str, tuple[Any, str]] = {
    **dict.fromkeys(("command", "description", "key"), (str, "text")),
    **dict.fromkeys(("local", "terminal", "pause", "sudo", "confirm"), (bool, "true or false")),
    "timeout": (str | int | float, "a duration"),
    "parameters": (dict, "a table"),
}
"""For each key of a document, the type of its value and the name of that type in an error message."""
_QUOTED_OR_BAR = re.compile(r"""(?P<quoted>\\.|'[^']*'|"(?:\\.|[^"\\])*")|\|""")
"""Matches an escaped character or a quoted string, or else a `|` outside of them."""


@dataclass(frozen=True, slots=True)
class CustomCommand:
    """A custom command. The fields from `command` to `parameters` are the keys of its document."""

    name: str
    template: CommandTemplate
    command: str
    description: str = ""
    key: str = ""
    local: bool = False
    terminal: bool = False
    pause: bool = True
    """Wait for Enter after a command in the terminal."""
    sudo: bool = False
    confirm: bool = False
    timeout: float | None = None
    parameters: Mapping[str, tuple[str, ...]] = field(default_factory=dict)
    """Each parameter's default, followed by its other choices if it has any."""

    @property
    def summary(self) -> str:
        return plain(self.description or " ".join(self.command.split()))

    @property
    def action(self) -> str:
        """The app's action that runs the command."""
        return f"custom({self.name!r})"

    def check_values(self, values: Mapping[str, str]) -> None:
        """Raise UsageError unless these are valid values of the command's parameters. Some may be missing.

        A value must not be empty: `rm -r /srv/{name}` must not become `rm -r /srv/`.
        """
        for name, value in values.items():
            if name not in self.parameters:
                hint = suggest(name, self.parameters) if self.parameters else f"`{self.name}` has none"
                raise UsageError(f"unknown parameter `{plain(name)}`", hint=hint)
            if not value:
                raise UsageError(f"{name} needs a value")
            choices = self.parameters[name]
            if len(choices) > 1 and value not in choices:
                raise UsageError(f"invalid {name} `{plain(value)}`", hint="use one of " + ", ".join(choices))


def parse_command(name: str, document: object) -> CustomCommand:
    """Check a command's name and document, and build the command. Raises UsageError."""
    if not _NAME.fullmatch(name):
        raise UsageError(f"invalid name `{plain(name)}`", hint="use up to 40 letters, digits, `-`, `_` and `.`")
    if not isinstance(document, dict):
        raise UsageError("must be a table", hint=f'fix: {name} = {{ command = "..." }}')
    _check_types(document)

    text = document.get("command", "")
    if not text.strip():
        raise UsageError("missing command")
    if len(text) > MAX_COMMAND_LENGTH or "\0" in text:
        raise UsageError(f"command must have at most {MAX_COMMAND_LENGTH:,} characters, and no NUL")

    fields = dict(document)
    if "timeout" in document:
        if document.get("terminal"):
            raise UsageError("a command in the terminal cannot have a timeout")
        fields["timeout"] = parse_positive_duration(str(document["timeout"]))

    parameters = {key: _parse_parameter(key, value) for key, value in document.get("parameters", {}).items()}
    template = CommandTemplate(text, parameters)
    for key in parameters:
        if key not in template.names:
            raise UsageError(f"unused parameter `{key}`", hint=f"write {{{key}}} in the command")
    fields["parameters"] = parameters
    return CustomCommand(name, template, **fields)


def _check_types(document: Mapping[str, object]) -> None:
    """Raise UsageError if a document has an unknown key, or a value of the wrong type."""
    for key, value in document.items():
        if key not in _TYPES:
            raise UsageError(f"unknown setting `{plain(key)}`", hint=suggest(key, _TYPES))
        expected_type, type_name = _TYPES[key]
        if not isinstance(value, expected_type):
            raise UsageError(f"{key} must be {type_name}")


def _parse_parameter(name: str, value: object) -> tuple[str, ...]:
    """Return a parameter's default, followed by its other choices if it has any. Raises UsageError.

    `value` comes from the document. It is a default, such as `"nginx"`, or a list of choices, such as `["err",
    "info"]`.
    """
    if not (name.isascii() and name.isidentifier()):
        raise UsageError(f"invalid parameter name `{plain(name)}`", hint="use letters, digits and `_`")
    if name in (*NODE_PLACEHOLDERS, *TARGET_PLACEHOLDERS):
        raise UsageError(f"parameter `{name}` has the name of a built-in placeholder", hint="rename it")
    choices = value if isinstance(value, list) else [value]
    # `isinstance` would accept a bool as an int.
    are_printable = all(type(choice) in (str, int, float) and str(choice).isprintable() for choice in choices)
    if not choices or not are_printable:
        raise UsageError(f"parameter `{name}` must be a default on one line, or a list of choices")
    return tuple(str(choice).strip() for choice in choices)


def split_assignments(line: str) -> dict[str, str]:
    """Parse `unit=nginx since="1 hour ago"`. Raises UsageError."""
    try:
        words = shlex.split(line)
    except ValueError as error:
        raise UsageError(f"invalid parameters: {str(error).lower()}") from None

    values = {}
    for word in words:
        name, _, value = word.partition("=")
        values[name] = value
    return values


def split_choices(line: str) -> dict[str, list[str]]:
    """Parse `level=err|info pattern='a|b'`: a quoted `|` is text. Raises UsageError."""
    # Splitting removes the quotes. So first replace each unquoted `|` with NUL, which a value cannot contain.
    marked = _QUOTED_OR_BAR.sub(lambda match: match["quoted"] or "\0", line)
    return {name: value.split("\0") for name, value in split_assignments(marked).items()}


class CommandStore:
    """All custom commands. A configured command hides a saved one of the same name."""

    def __init__(
        self, settings: Mapping[str, Any], keys: Mapping[str, str], on_error: Callable[[GridtuiError], None]
    ) -> None:
        """Read the configured commands. Raises SettingsError for an invalid command or a key that is in use.

        `settings` has the document of each configured command, by name. `keys` is the user's keymap: a command may not
        take a key that an action has. `on_error` receives the errors in the file of saved commands.
        """
        self.configured: dict[str, CustomCommand] = {}
        self._saved: dict[str, CustomCommand] | None = None
        self._on_error = on_error
        names_by_key: dict[str, str] = {}
        for name, document in settings.items():
            where = f"dashboard.commands.{plain(name)}"
            try:
                command = parse_command(name, document)
            except UsageError as error:
                raise SettingsError(f"{where}: {error.message}", hint=error.hint) from None
            if command.key:
                command = replace(command, key=parse_free_key(command.key, f"{where}.key", keys, KEY_SCOPES))
                owner = names_by_key.setdefault(command.key, name)
                if owner != name:
                    raise SettingsError(
                        f"{where}.key: the key {format_key(command.key)} is already bound to the command `{owner}`",
                        hint="choose another key",
                    )
            self.configured[name] = command

    def all(self, reload: bool = False) -> list[CustomCommand]:
        """All commands, sorted by name. The saved ones are read at the first call, and with `reload`."""
        # `update` may set `_saved` to None from another thread at any time, so work with a local variable.
        saved = self._saved
        if saved is None or reload:
            # Store the dictionary before filling it. Storing it afterwards could overwrite that None with old commands.
            saved = {}
            self._saved = saved
            self._load_saved(into=saved)
        commands = saved | self.configured
        return sorted(commands.values(), key=lambda command: command.name)

    def _load_saved(self, into: dict[str, CustomCommand]) -> None:
        """Add the saved commands to `into`. Only configured commands may have a keyboard shortcut, so `key` is cleared.

        Invalid commands are reported and skipped, but not deleted.
        """
        try:
            for name, document in _read_saved().items():
                try:
                    into[name] = replace(parse_command(name, document), key="")
                except UsageError as error:
                    self._on_error(StateError(f"{_path()}: {plain(name)}: {error}"))
        except StateError as error:
            self._on_error(error)

    def find(self, name: str) -> CustomCommand:
        """Return the command with this name. Raises UsageError if there is none."""
        commands = {command.name: command for command in self.all()}
        if name not in commands:
            raise UsageError(
                f"unknown custom command `{plain(name)}`", hint=suggest(name, commands, "`:custom` lists them")
            )
        return commands[name]

    def update(self, add: Mapping[str, object], remove: str = "") -> None:
        """Delete the saved command `remove` and save the documents in `add`, in one step.

        The commands that other dashboards have saved are kept. Blocks. Raises GridtuiError.
        """
        with files.lock("commands", timeout=2.0):
            saved = _read_saved()
            saved.pop(remove, None)
            for name, document in add.items():
                parse_command(name, document)  # only to check it
                if name in saved or name in self.configured:
                    raise UsageError(f"the command `{name}` already exists", hint="choose another name")
            files.write_json(_path(), {"schema": 1, "commands": {**saved, **add}})
        self._saved = None  # so that `all` reads the file again


def _path() -> Path:
    return files.ensure_state_dir() / "commands.json"


def _read_saved() -> dict[str, object]:
    """The documents of the saved commands, by name. Raises StateError."""
    match files.read_json(_path()):
        case None:  # there is no file yet
            return {}
        case {"commands": dict(commands)}:
            return commands
    raise StateError(f"invalid file {_path()}", hint="move or delete the file")
