"""The list of custom commands, and the form that saves one.

A command is either "configured" in the settings file, or "saved" from the form. Only saved ones can be changed here. A
`Task` is a command that was typed on the exec screen.

Styled text is a tuple of spans. A span is a text with its role, such as "dim", which the theme turns into a colour.
"""

from __future__ import annotations

import asyncio
import shlex
from collections.abc import Sequence
from typing import TYPE_CHECKING, ClassVar

from textual import on
from textual.binding import BindingType

from ...errors import GridtuiError
from ..actions import bindings
from ..context import DashboardContext
from ..kit.dialogs import confirm
from ..kit.forms import FormField, FormScreen, FormValues
from ..kit.keys import format_key
from ..kit.lines import Lines
from ..kit.table import TableColumn
from ..kit.text import Span, StyledText, plain
from ..page import TablePage
from .model import CustomCommand, parse_command, split_choices
from .template import LABEL, NODE_PLACEHOLDERS, TARGET_PLACEHOLDERS

if TYPE_CHECKING:
    from ...exec import Task

_SWITCHES = ("sudo", "confirm", "local", "terminal")
_PLACEHOLDERS = " ".join(f"{{{name}}}" for name in (*NODE_PLACEHOLDERS, f"{LABEL}KEY", *TARGET_PLACEHOLDERS))


def _options_cell(command: CustomCommand) -> Span:
    enabled = [switch for switch in _SWITCHES if getattr(command, switch)]
    return " ".join(enabled), "warning"


_COLUMNS: Sequence[TableColumn[CustomCommand]] = (
    TableColumn("KEY", lambda command: (format_key(command.key), "emphasis")),
    TableColumn("NAME", lambda command: (command.name, "strong")),
    TableColumn("DESCRIPTION", lambda command: (command.description, "text")),
    TableColumn("OPTIONS", _options_cell),
    TableColumn("COMMAND", lambda command: (" ".join(command.command.splitlines()), "dim"), optional=True),
)


def _to_document(values: FormValues) -> dict[str, object]:
    """Convert the form's values to the stored definition of a command. Defaults are left out."""
    document: dict[str, object] = {}
    for name in ("command", "description", "timeout"):
        if values[name]:
            document[name] = values[name]
    for switch in _SWITCHES:
        if values[switch] == "yes":
            document[switch] = True
    document["parameters"] = split_choices(values["parameters"])
    return document


def _format_parameters(command: CustomCommand) -> str:
    """Write a command's parameters as the form takes them, such as `unit=nginx level=err|info`."""
    assignments = []
    for name, choices in command.parameters.items():
        quoted_choices = "|".join(map(shlex.quote, choices))
        assignments.append(f"{name}={quoted_choices}")
    return " ".join(assignments)


def _build_fields(source: CustomCommand | Task | None) -> list[FormField]:
    """The fields of the form, filled in from a saved command or from a task of the exec screen."""
    saved = source if isinstance(source, CustomCommand) else None
    timeout = f"{source.timeout:g}s" if source and source.timeout else ""
    parameters = _format_parameters(saved) if saved else ""
    fields = [
        FormField("name", saved.name if saved else ""),
        FormField("command", source.command if source else "", hint="journalctl -u {unit} -p {level}"),
        FormField("parameters", parameters, hint="defaults or choices: unit=nginx level=err|info"),
        FormField("description", saved.description if saved else ""),
        FormField("timeout", timeout, hint="none"),
    ]
    for switch in _SWITCHES:
        is_on = getattr(source, switch, False)  # a task has only some of the switches
        fields.append(FormField(switch, "yes" if is_on else "no", choices=("no", "yes")))
    return fields


async def _preview_form(values: FormValues) -> Sequence[Span]:
    """Return the lines below the form. Raises UsageError if the command is invalid.

    They warn about words in braces that are not filled in, and list the available placeholders.
    """
    lines: list[Span] = []
    if values["command"]:
        name = values["name"] or "new"  # any valid name will do until the user has typed one
        command = parse_command(name, _to_document(values))
        if command.template.ignored:
            ignored = " ".join(command.template.ignored)
            lines.append((f"not a parameter, so it stays as text: {ignored}", "warning"))
    lines.append((f"placeholders: {_PLACEHOLDERS}, and each parameter", "dim"))
    return lines


def open_editor(context: DashboardContext, source: CustomCommand | Task | None = None) -> None:
    """Open the form that edits a saved command, or saves a task or a new command."""
    if source and not source.command.isprintable():
        context.app.warn("cannot edit a command with line breaks or tabs: add it to the settings file")
        return
    old_name = source.name if isinstance(source, CustomCommand) else ""

    async def submit(values: FormValues) -> None:
        name = values["name"]
        await asyncio.to_thread(context.custom.update, {name: _to_document(values)}, remove=old_name)
        context.app.notify(f"saved {name}", timeout=3)

    title = f"Edit {old_name}" if old_name else "Save command"
    context.app.push_screen(FormScreen(title, _build_fields(source), submit=submit, preview=_preview_form))


class CustomScreen(TablePage[CustomCommand]):
    """A table of all custom commands. `names` are the nodes on which they would run."""

    BINDINGS: ClassVar[list[BindingType]] = [*bindings("custom")]

    def __init__(self, names: Sequence[str]) -> None:
        super().__init__(_COLUMNS, key=lambda command: command.name)
        self._names = names

    @property
    def breadcrumb(self) -> str:
        return "commands"

    @property
    def selected_nodes(self) -> Sequence[str]:
        return self._names

    def on_screen_resume(self) -> None:
        self._reload()

    def _reload(self) -> None:
        key = self.context.key("new_command")
        empty = f"press {key} to save a command, or add [dashboard.commands.NAME] to the settings"
        self.set_rows(self.context.custom.all(reload=True), empty)

    def summary(self) -> list[StyledText]:
        return [((f"custom commands for {self.context.marks.describe(self.targets)}", "title"),)]

    def default_detail(self) -> list[StyledText]:
        """Return the line below the table: where the selected command is defined, and its text."""
        command = self.table.selected
        if command is None:
            return []
        origin = "settings" if command.name in self.context.custom.configured else "saved"
        return [((origin, "dim"),), ((plain(" ".join(command.command.splitlines())), "text"),)]

    def applies(self, action: str) -> bool:
        """Return whether an action makes sense now, so that its key is offered."""
        command = self.table.selected
        if action in ("edit_command", "delete_command"):
            return command is not None and command.name not in self.context.custom.configured
        if action == "run_custom":
            return command is not None
        if action == "filter_lines":
            return bool(self.rows)
        return True

    @on(Lines.Chosen)
    async def action_run_custom(self) -> None:
        command = self.table.selected
        if command is not None:
            await self.app.run_action(command.action)

    def action_new_command(self) -> None:
        open_editor(self.context)

    def _selected_saved(self) -> CustomCommand | None:
        """The selected command, if it can be changed here. For one from the settings, show why not."""
        command = self.table.selected
        if command is not None and command.name in self.context.custom.configured:
            self.show_message(f"cannot change `{command.name}` here: edit the settings file", "text")
            return None
        return command

    def action_edit_command(self) -> None:
        command = self._selected_saved()
        if command is not None:
            open_editor(self.context, command)

    def action_delete_command(self) -> None:
        command = self._selected_saved()
        if command is not None:
            lines = [(command.command, "strong")]
            confirm(self.context.app, f"Delete {command.name}?", lines, lambda: self.run_worker(self._delete(command)))

    async def _delete(self, command: CustomCommand) -> None:
        try:
            await asyncio.to_thread(self.context.custom.update, add={}, remove=command.name)
        except GridtuiError as error:
            self.set_message(str(error))
        self._reload()
