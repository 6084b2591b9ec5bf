"""Parse and complete `:` commands such as `:node render01` and `:filter @web & state=down`.

A command is implemented by a method `command_<name>(arguments)`, or by `action_<name>()` when it has no arguments.

`BY_NAME` has the dashboard's actions, which are also bound to keys. `COMMANDS` has all commands, whereas a parameter
`commands` has those of the current screen. A selection is an expression for nodes, such as `@web & state=down`. A
`Word` is a value and its description. `Completion(text, word, help)` has the whole text after accepting it, and the
word and help that the list shows; it is `final` if the line can then be run.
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
"""The names that commands had in earlier releases, each with its current name."""
_TAB_HINT = "press Tab to list the choices"
_KEY_ONLY_SCOPES: frozenset[str] = frozenset({"list", "prompt", "secret", "confirm", "help", "line"})
"""Scopes whose actions are not available as commands."""
ArgumentSources = Mapping[str, Callable[[], Iterable[Word]]]
"""The valid values of each argument kind, computed on demand."""
SelectionCompleter = Callable[[str], list[Completion]]


@dataclass(frozen=True, slots=True)
class CommandSpec:
    """The definition of a `:` command: its name, its help and the kinds of its arguments."""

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


def _collect_commands() -> dict[str, CommandSpec]:
    """Return all commands by name: one for each action in the palette, and those that take arguments."""
    commands = {}
    for action in REGISTRY:
        if action.palette and not _KEY_ONLY_SCOPES.issuperset(action.scopes):
            commands[action.name] = CommandSpec(action.name, action.help)
    for command in _WITH_ARGUMENTS:
        commands[command.name] = command
    return commands


COMMANDS: Mapping[str, CommandSpec] = _collect_commands()


@dataclass(frozen=True, slots=True)
class CommandCall:
    """A parsed command line."""

    command: CommandSpec
    arguments: str
    line: str
    position: int
    """The index in `line` where the arguments start."""


def parse(line: str, commands: Mapping[str, CommandSpec] = COMMANDS) -> CommandCall:
    """Split a line into its command and its arguments. Raises CommandError."""
    start = len(line) - len(line.lstrip())
    words = line.strip().split(maxsplit=1)
    if not words:
        raise CommandError("missing command", text=line, position=start, hint=_TAB_HINT)
    typed_name = words[0]
    command = find_command(typed_name, commands) or _guess_command(typed_name, commands)
    if command is None:
        raise _lookup_error(typed_name, commands, line, start)

    arguments = words[1] if len(words) > 1 else ""
    position = line.index(arguments, start + len(typed_name)) if arguments else len(line)
    if arguments and not command.args:
        raise CommandError(f"`{command.name}` takes no argument", text=line, position=position, hint=command.help)
    given = len(arguments.split())
    if given < command.min_args:
        # Name the kind of the first missing argument, such as NODE.
        missing = command.args[min(given, len(command.args) - 1)].upper()
        raise CommandError(
            f"`{command.name}` needs an argument: {missing}", text=line, position=position, hint=_TAB_HINT
        )
    return CommandCall(command, arguments, line, position)


def find_command(word: str, commands: Mapping[str, CommandSpec]) -> CommandSpec | None:
    """Find a command by its name, an alias or a unique prefix."""
    name = word.replace("-", "_")
    if name in commands:
        return commands[name]
    alias = ALIASES.get(word) or _RELEASED_NAMES.get(name, "")
    if alias in commands:
        return commands[alias]

    matches = _expand_abbreviation(name, commands)
    return commands[matches[0]] if len(matches) == 1 else None


def _expand_abbreviation(prefix: str, commands: Mapping[str, CommandSpec]) -> list[str]:
    """Return the names of the commands that an abbreviation may mean.

    An abbreviation keeps the meaning that it had before an action was added, or came to another screen. So the commands
    that users have known longest are tried first.
    """
    matches = [name for name in commands if name.startswith(prefix)]
    from_first_release = [name for name in matches if not _was_added_later(name)]
    on_same_screens = [name for name in from_first_release if not _has_gained_screen(name)]
    if on_same_screens:
        return on_same_screens
    if from_first_release:
        return from_first_release

    # No old command matches by its current name. It may match by the name that it had in an earlier release.
    renamed = [new for old, new in _RELEASED_NAMES.items() if old.startswith(prefix) and new in commands]
    if renamed:
        return renamed
    if prefix in COMMANDS:
        return []  # it is a whole command of another screen: `undo` does not mean `undo_inventory`
    return matches


def _was_added_later(name: str) -> bool:
    """Whether a command came after the first release. A command without an action counts as old."""
    return name in BY_NAME and BY_NAME[name].is_added


def _has_gained_screen(name: str) -> bool:
    """Whether a command came to a further screen after the first release."""
    return name in BY_NAME and BY_NAME[name].added_to is not None


def _guess_command(word: str, commands: Mapping[str, CommandSpec]) -> CommandSpec | None:
    """Return the best completion of a loose abbreviation, such as `services` for `svc`.

    Return None if there is none, or if that command can change something or ends the dashboard.
    """
    prefix = word.replace("-", "_")
    # Do not guess for a command of another screen or an ambiguous prefix. The user gets an error that says so.
    if word in COMMANDS or any(name.startswith(prefix) for name in commands):
        return None

    with_same_initial: list[Word] = [(name, "") for name in commands if name[0] == word[0]]
    matches = best_matches(word, with_same_initial)
    if not matches:
        return None
    best_name, _ = matches[0]
    command = commands[best_name]
    if command.changes or command.name == "quit":
        return None
    return command


def _lookup_error(word: str, commands: Mapping[str, CommandSpec], line: str, position: int) -> CommandError:
    """Build the error for a word that names no command here: it is ambiguous, belongs elsewhere, or is unknown.

    `position` is the index of the word in `line`.
    """
    name = word.replace("-", "_")
    shown = clean(word, 40)
    matches = sorted(command.name for command in commands.values() if command.name.startswith(name))
    if matches and name not in COMMANDS:
        examples = ", ".join(matches[:6])
        return CommandError(
            f"ambiguous command `{shown}`: {examples}", text=line, position=position, hint="type more letters"
        )

    elsewhere = COMMANDS.get(_RELEASED_NAMES.get(name, name))
    if elsewhere is not None:
        return CommandError(
            f"`{elsewhere.name}` is not available on this screen", text=line, position=position, hint=elsewhere.help
        )

    hint = suggest(name, known=[*commands, *ALIASES], otherwise=_TAB_HINT)
    return CommandError(f"unknown command `{shown}`", text=line, position=position, hint=hint)


def check(call: CommandCall, sources: ArgumentSources) -> None:
    """Validate the arguments. Raises CommandError with the position and the closest valid value."""
    kinds = call.command.args
    position = call.position
    for index, word in enumerate(call.arguments.split()):
        position = call.line.index(word, position)
        if index >= len(kinds):
            raise CommandError(f"unexpected argument `{clean(word, 40)}`", text=call.line, position=position)
        kind = kinds[index]
        if kind in REST_OF_LINE:
            return  # all further words belong to this argument, which is not checked here
        if kind not in FREE_FORM:
            _check_argument(word, kind, sources, call.line, position)
        position += len(word)


def _check_argument(word: str, kind: ArgumentKind, sources: ArgumentSources, line: str, position: int) -> None:
    """Raise CommandError unless a word, which is at `position` in `line`, is a valid value of its kind."""
    source = _get_source(kind, sources)
    if source is None:
        return
    valid = [value for value, _ in source()]
    values = word.split(",") if kind == "columns" else [word]
    for value in values:
        if value not in valid:
            noun = "column" if kind in ("columns", "sort") else kind
            hint = suggest(value, known=valid, otherwise=_TAB_HINT)
            raise CommandError(
                f"unknown {noun} `{clean(value, 40)}`", text=line, position=line.index(value, position), hint=hint
            )


def _get_source(kind: ArgumentKind, sources: ArgumentSources) -> Callable[[], Iterable[Word]] | None:
    """Return the function that lists the values of a kind, if any. `columns` is several of `column`, with commas."""
    return sources.get("column" if kind == "columns" else kind)


def complete(
    line: str, commands: Mapping[str, CommandSpec], sources: ArgumentSources, complete_selection: SelectionCompleter
) -> list[Completion]:
    """Return the completions for the end of a line, best first. Never raises."""
    unindented = line.lstrip()
    indent = line.removesuffix(unindented)
    typed_name, space, arguments = unindented.partition(" ")
    if not space:  # the user is still typing the command's name
        names = [(command.name, command.help) for command in commands.values()]
        matches = best_matches(typed_name.replace("-", "_"), names, MAX_COMPLETIONS)
        return [_complete_name(indent, commands[name], description) for name, description in matches]

    command = find_command(typed_name, commands)
    if command is None:
        return []
    completions = _complete_arguments(command, arguments, sources, complete_selection)
    return add_prefix(completions, f"{indent}{typed_name} ")


def _complete_name(indent: str, command: CommandSpec, description: str) -> Completion:
    """Build the completion of a command's name. If the command needs an argument, a space follows the name."""
    if command.min_args > 0:
        return Completion(f"{indent}{command.name} ", command.name, description, final=False)
    return Completion(f"{indent}{command.name}", command.name, description, final=True)


def _complete_arguments(
    command: CommandSpec, arguments: str, sources: ArgumentSources, complete_selection: SelectionCompleter
) -> list[Completion]:
    """Complete the last argument in `arguments`, which is the text after a command's name.

    Each completion has all arguments, but not the name. For `:layout map c`, one of them is `map cpu`.
    """
    earlier_text, space, last_word = arguments.rpartition(" ")
    finished_count = len([word for word in earlier_text.split(" ") if word])

    for index, kind in enumerate(command.args):
        if kind in REST_OF_LINE:
            # This argument is all that follows the earlier ones. In `:silence 1h new disk`, `head` is "1h ".
            head = _take_words(arguments, count=index)
            completions = _complete_rest(kind, arguments.removeprefix(head), sources, complete_selection)
            return add_prefix(completions, head)
        if index == finished_count:  # this is the argument that is being typed
            completions = add_prefix(_complete_word(kind, last_word, sources), earlier_text + space)
            is_final = index + 1 >= command.min_args
            return [replace(completion, final=is_final) for completion in completions]
    return []


def _take_words(text: str, count: int) -> str:
    """Return the first `count` words with the spaces around them, or "" if fewer words are followed by a space."""
    word_and_spaces = "(?:[^ ]+ +)"
    match = re.match(" *" + word_and_spaces * count, text)
    return match[0] if match else ""


def _complete_rest(
    kind: ArgumentKind, rest: str, sources: ArgumentSources, complete_selection: SelectionCompleter
) -> list[Completion]:
    """Complete an argument that takes the rest of the line."""
    if kind == "selection":
        return complete_selection(rest)
    source = sources.get(kind)
    if source is None:
        return []
    words = ((word, description) for word, description in source() if word.isprintable())
    return [Completion(word, word, description) for word, description in best_matches(rest, words)]


def _complete_word(kind: ArgumentKind, typed: str, sources: ArgumentSources) -> list[Completion]:
    """Complete an argument that is one word.

    The kind `columns` is a list such as `cpu,me`. There, only the last name is completed, and none is offered twice.
    """
    source = _get_source(kind, sources)
    if source is None:
        return []
    before = ""
    if kind == "columns":
        before, comma, typed = typed.rpartition(",")
        before += comma
    given = set(before.split(","))

    def can_offer(word: str) -> bool:
        can_be_typed = word.isprintable() and " " not in word
        return can_be_typed and word not in given

    words = ((word, description) for word, description in source() if can_offer(word))
    return [Completion(before + word, word, description) for word, description in best_matches(typed, words)]


def usage(command: CommandSpec) -> str:
    """Return the syntax of a command, such as `node NODE` or `filter [SELECTION]`."""
    required = [kind.upper() for kind in command.args[: command.min_args]]
    optional = [f"[{kind.upper()}]" for kind in command.args[command.min_args :]]
    return " ".join([command.name, *required, *optional])
