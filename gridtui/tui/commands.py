"""Parse and complete `:` commands such as `:node render01` and `:filter @web & state=down`.

A command is implemented by a method `command_<name>(arguments)`, or by `action_<name>()` when it has no arguments.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass, replace
from typing import Literal

from ..errors import CommandError
from ..model import clean
from .actions import BY_NAME, REGISTRY, RENAMED
from .kit.completion import MAX_COMPLETIONS, Completion, Word, add_prefix, best_matches, suggest

ArgumentKind = Literal[
    "node",
    "selection",
    "column",
    "columns",
    "sort",
    "group",
    "layout",
    "metric",
    "theme",
    "view",
    "job",
    "playbook",
    "custom",
    "duration",
    "time",
    "range",
    "reason",
    "command",
    "text",
]

REST_OF_LINE: frozenset[ArgumentKind] = frozenset({"selection", "time", "reason", "command", "text"})
"""Argument kinds that take the rest of the line, including spaces."""

FREE_FORM: frozenset[ArgumentKind] = REST_OF_LINE | {"custom", "duration", "job"}
"""Argument kinds that accept more values than the completions."""
ALIASES: Mapping[str, str] = {
    "ack": "acknowledge",
    "q": "quit",
    "h": "help",
    "n": "node",
    "f": "filter",
    "j": "jobs",
    "x": "exec",
}
_RELEASED_NAMES = {**RENAMED, "look": "layout"}
_TAB_HINT = "press Tab to list the choices"
_KEY_ONLY_SCOPES: frozenset[str] = frozenset({"list", "prompt", "secret", "confirm", "help", "line"})
"""Scopes whose actions are not available as commands."""
ArgumentSources = Mapping[str, Callable[[], Iterable[Word]]]
"""The valid values of each argument kind, computed on demand."""
SelectionCompleter = Callable[[str], list[Completion]]


@dataclass(frozen=True, slots=True)
class CommandSpec:
    name: str
    help: str
    args: tuple[ArgumentKind, ...] = ()
    min_args: int = 0
    """The number of required arguments."""
    stored: bool = True
    """Whether the input history stores it on disk. Commands for nodes may contain secrets."""

    @property
    def changes(self) -> bool:
        """Whether it may change a node. The action of the same name declares that."""
        return self.name in BY_NAME and BY_NAME[self.name].changes


_WITH_ARGUMENTS: tuple[CommandSpec, ...] = (
    CommandSpec("node", "Open a node's page", ("node",), 1),
    CommandSpec("filter", "Filter nodes by words or a selection", ("selection",)),
    CommandSpec("sort", "Sort by a column; a leading - reverses the order", ("sort",), 1),
    CommandSpec("group", "Group by inventory group, state, label or system (default: the next grouping)", ("group",)),
    CommandSpec("mark", "Mark nodes (default: the selected node)", ("selection",)),
    CommandSpec("layout", "Switch the layout: table, map cpu, board rtt", ("layout", "metric"), 1),
    CommandSpec("columns", "Set the table's columns (default: open the list)", ("columns",)),
    CommandSpec("view", "Open a saved view", ("view",), 1),
    CommandSpec("save", "Save the current view under a name", ("text",), 1),
    CommandSpec("compare", "Compare nodes (default: the marked nodes)", ("selection",)),
    CommandSpec("add_node", "Add a node to the inventory", ("text",)),
    CommandSpec("edit_node", "Edit a node's inventory entry", ("node",)),
    CommandSpec("delete_node", "Remove nodes from the inventory (default: the target nodes)", ("selection",)),
    CommandSpec("theme", "Switch the theme", ("theme",), 1),
    CommandSpec("posture", "Show a node's posture report", ("node",)),
    CommandSpec("history", "Replay the recording from a time: 2h, 14:30, 2026-11-22T14:30", ("time",)),
    CommandSpec("zoom", "Set the range of the plots: 5m, 1h, 24h, 7d, 90d", ("range",), 1),
    CommandSpec("services", "Show a unit or container:NAME on each node (default: list all)", ("text",)),
    CommandSpec("processes", "Search processes by words", ("text",), stored=False),
    CommandSpec("job", "Open a job or an array: 12, 12.3 or 12[]", ("job",), 1),
    CommandSpec("exec", "Run a command on the target nodes", ("command",), stored=False),
    CommandSpec("custom", "Run a custom command: NAME [PARAMETER=VALUE...]", ("custom", "text"), stored=False),
    CommandSpec("push", "Send files to the target nodes: SOURCE... DESTINATION", ("text",)),
    CommandSpec("playbooks", "Choose a playbook for the target nodes", ("playbook",)),
    CommandSpec("shell", "Open a shell on each node (default: the target nodes)", ("selection",)),
    CommandSpec("files", "Open a file or directory on the selected node", ("text",)),
    CommandSpec("du", "Show what fills a directory on the selected node", ("text",)),
    CommandSpec("forwards", "Forward a port to the target nodes: [LOCAL:][HOST:]PORT", ("text",)),
    CommandSpec("panes", "Open synchronised shells (default: the target nodes)", ("selection",)),
    CommandSpec("submit", "Fill in the form for a job: COMMAND or -f FILE", ("command",), stored=False),
    CommandSpec("logs", "Follow logs of the target nodes: UNIT, /FILE, container:NAME", ("text",)),
    CommandSpec("acknowledge", "Acknowledge the alerts of the target nodes", ("reason",)),
    CommandSpec("silence", "Silence the target nodes for a duration such as 1h", ("duration", "reason")),
    CommandSpec("maintenance", "Put the target nodes in maintenance", ("duration", "reason")),
)
"""Commands that take arguments. Without arguments, they run the action of the same name."""


COMMANDS: Mapping[str, CommandSpec] = {
    action.name: CommandSpec(action.name, action.help)
    for action in REGISTRY
    if action.palette and not _KEY_ONLY_SCOPES.issuperset(action.scopes)
} | {command.name: command for command in _WITH_ARGUMENTS}


@dataclass(frozen=True, slots=True)
class CommandCall:
    """A parsed command line."""

    command: CommandSpec
    arguments: str
    line: str
    position: int
    """The index in `line` where the arguments start."""


def parse(line: str, commands: Mapping[str, CommandSpec] = COMMANDS) -> CommandCall:
    """Parse a command line. Raises CommandError."""
    start = len(line) - len(line.lstrip())
    words = line.strip().split(None, 1)
    if not words:
        raise CommandError("missing command", text=line, position=start, hint=_TAB_HINT)
    command = find_command(words[0], commands) or _guess_command(words[0], commands)
    if command is None:
        raise _lookup_error(words[0], commands, line, start)
    rest = words[1] if len(words) > 1 else ""
    position = line.index(rest, start + len(words[0])) if rest else len(line)
    if rest and not command.args:
        raise CommandError(f"`{command.name}` takes no argument", text=line, position=position, hint=command.help)
    if len(rest.split()) < command.min_args:
        wanted = command.args[min(len(rest.split()), len(command.args) - 1)]
        raise CommandError(
            f"`{command.name}` needs an argument: {wanted.upper()}",
            text=line,
            position=position,
            hint=_TAB_HINT,
        )
    return CommandCall(command, rest, line, position)


def find_command(word: str, commands: Mapping[str, CommandSpec]) -> CommandSpec | None:
    """Find a command by its name, an alias or a unique prefix."""
    name = word.replace("-", "_")
    if name in commands:
        return commands[name]
    alias = ALIASES.get(word) or _RELEASED_NAMES.get(name, "")
    if alias in commands:
        return commands[alias]
    matches = [command for command in commands if command.startswith(name)]
    # An abbreviation keeps the meaning that it had before an action was added, or came to another screen.
    original = [match for match in matches if match not in BY_NAME or not BY_NAME[match].is_added]
    matches = (
        [match for match in original if match not in BY_NAME or BY_NAME[match].added_to is None]
        or original
        or [new for old, new in _RELEASED_NAMES.items() if old.startswith(name) and new in commands]
        or ([] if name in COMMANDS else matches)  # `undo` belongs to another screen; it is not `undo_inventory`
    )
    return commands[matches[0]] if len(matches) == 1 else None


def _guess_command(word: str, commands: Mapping[str, CommandSpec]) -> CommandSpec | None:
    """Take the first completion of an abbreviation such as `svc`, unless it can change something or ends the dashboard."""
    if word in COMMANDS or any(name.startswith(word.replace("-", "_")) for name in commands):
        return None
    first = next(
        (commands[name] for name, _ in best_matches(word, ((name, "") for name in commands if name[0] == word[0]))),
        None,
    )
    return first if first and not first.changes and first.name != "quit" else None


def _lookup_error(word: str, commands: Mapping[str, CommandSpec], line: str, position: int) -> CommandError:
    name = word.replace("-", "_")
    shown = clean(word, 40)
    matches = sorted(command.name for command in commands.values() if command.name.startswith(name))
    if matches and name not in COMMANDS:
        return CommandError(
            f"ambiguous command `{shown}`: {', '.join(matches[:6])}",
            text=line,
            position=position,
            hint="type more letters",
        )
    elsewhere = COMMANDS.get(_RELEASED_NAMES.get(name, name))
    if elsewhere is not None:
        return CommandError(
            f"`{elsewhere.name}` is not available on this screen", text=line, position=position, hint=elsewhere.help
        )
    hint = suggest(name, [*commands, *ALIASES], _TAB_HINT)
    return CommandError(f"unknown command `{shown}`", text=line, position=position, hint=hint)


def check(call: CommandCall, sources: ArgumentSources) -> None:
    """Validate the arguments. Raises CommandError with the position and the closest valid value."""
    at = call.position
    line = call.line
    args = call.command.args
    for number, word in enumerate(call.arguments.split()):
        if REST_OF_LINE.intersection(args[: number + 1]):
            return
        at = line.index(word, at)
        if number >= len(args):
            raise CommandError(f"unexpected argument `{clean(word, 40)}`", text=line, position=at)
        kind = args[number]
        source = sources.get("column" if kind == "columns" else kind) if kind not in FREE_FORM else None
        for part in word.split(",") if kind == "columns" else [word]:
            if source is not None and part not in (known := [word for word, _ in source()]):
                what = "column" if kind in ("columns", "sort") else kind
                hint = suggest(part, known, _TAB_HINT)
                raise CommandError(
                    f"unknown {what} `{clean(part, 40)}`", text=line, position=line.index(part, at), hint=hint
                )
        at += len(word)


def complete(
    line: str, commands: Mapping[str, CommandSpec], sources: ArgumentSources, complete_selection: SelectionCompleter
) -> list[Completion]:
    """The completions for the end of a line, best first. Never raises."""
    indent = line[: len(line) - len(line.lstrip())]
    word, blank, rest = line[len(indent) :].partition(" ")
    if not blank:
        matches = best_matches(
            word.replace("-", "_"), ((command.name, command.help) for command in commands.values()), MAX_COMPLETIONS
        )
        return [_complete_name(indent, commands[name], description) for name, description in matches]
    command = find_command(word, commands)
    if command is None or not command.args:
        return []
    before = f"{indent}{word} "
    rest_index = next((at for at, kind in enumerate(command.args) if kind in REST_OF_LINE), len(command.args))
    *done, last = rest.split(" ")
    filled = [word for word in done if word]
    if len(filled) >= rest_index:
        if rest_index == len(command.args):
            return []
        # The last argument takes the rest of the line, including spaces.
        match = re.match(rf" *(?:[^ ]+ +){{{rest_index}}}", rest)
        head = match[0] if match is not None else ""
        return add_prefix(
            _complete_rest(command.args[rest_index], rest[len(head) :], sources, complete_selection), before + head
        )
    kind = command.args[len(filled)]
    before += "".join(f"{word} " for word in done)
    completions = _complete_argument(kind, last, sources)
    more = len(filled) + 1 < command.min_args
    return [replace(completion, final=not more) for completion in add_prefix(completions, before)]


def _complete_name(indent: str, command: CommandSpec, description: str) -> Completion:
    needs = command.min_args > 0
    return Completion(f"{indent}{command.name}{' ' if needs else ''}", command.name, description, not needs)


def _complete_rest(
    kind: ArgumentKind, rest: str, sources: ArgumentSources, complete_selection: SelectionCompleter
) -> list[Completion]:
    if kind == "selection":
        return complete_selection(rest)
    source = sources.get(kind)
    words = ((word, description) for word, description in source() if word.isprintable()) if source is not None else ()
    return [Completion(word, word, description) for word, description in best_matches(rest, words)]


def _complete_argument(kind: ArgumentKind, typed: str, sources: ArgumentSources) -> list[Completion]:
    source = sources.get("column" if kind == "columns" else kind)
    if source is None:
        return []
    before = ""
    if kind == "columns":
        before, comma, typed = typed.rpartition(",")
        before += comma
    given = set(before.split(","))
    # Skip values that cannot be typed as one argument.
    words = (
        (word, description)
        for word, description in source()
        if word not in given and word.isprintable() and " " not in word
    )
    return [Completion(before + word, word, description) for word, description in best_matches(typed, words)]


def usage(command: CommandSpec) -> str:
    """`node NODE`, `filter [SELECTION]`."""
    parts = [kind.upper() if at < command.min_args else f"[{kind.upper()}]" for at, kind in enumerate(command.args)]
    return " ".join([command.name, *parts])
