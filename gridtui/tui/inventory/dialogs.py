"""The form for a node, and the diff that confirms a change to the inventory."""

from __future__ import annotations

import shlex
from collections.abc import Awaitable, Callable, Iterable, Sequence
from functools import partial
from pathlib import Path
from typing import ClassVar

from rich.cells import chop_cells
from textual import events
from textual.app import ComposeResult
from textual.binding import BindingType
from textual.containers import Vertical
from textual.content import Content

from ...errors import UsageError
from ...inventory import Inventory
from ...inventory.edit import NodeFields
from ...inventory.patch import InventoryPatch
from ..actions import actions_for, bindings
from ..context import get_context
from ..kit.bars import KeyBar
from ..kit.completion import MAX_COMPLETIONS, Completion
from ..kit.dialogs import Question
from ..kit.forms import FormField, FormScreen, FormValues
from ..kit.lines import Lines
from ..kit.text import Span, StyledText, plain

_ROLES = {"+": "ok", "-": "critical", "@": "accent", " ": "dim"}


def build_form(
    inventory: Inventory, old: NodeFields, shown: NodeFields, submit: Callable[[NodeFields], Awaitable[None]]
) -> FormScreen:
    async def preview(values: FormValues) -> Sequence[Span]:
        new = parse_form(values)
        if not new.name:
            return ()
        new.check(old, inventory)
        return [(f"new group: {group}", "warning") for group in new.groups if group not in inventory.groups]

    nodes = inventory.nodes.values()
    labels = {pair for node in nodes if "labels" not in node.encrypted for pair in node.labels.items()}
    fields = [
        FormField("Name", shown.name, "required"),
        FormField("Address", shown.address, "default: the name"),
        FormField("User", shown.user, "default: from its groups or ssh_config"),
        FormField("Port", shown.port, "default: from its groups or ssh_config"),
        FormField(
            "Groups",
            shlex.join(shown.groups),
            "separated by spaces",
            complete=partial(_complete, inventory.groups.keys() - {"all", "ungrouped"}),
        ),
        FormField(
            "Labels",
            " ".join(map(_format_label, shown.labels.items())),
            "NAME=VALUE, separated by spaces",
            complete=partial(_complete, list(map(_format_label, labels))),
        ),
        FormField(
            "Gateway",
            shown.gateway,
            "a node; while it is down, this one raises no alert",
            complete=partial(_complete, inventory.nodes.keys() - {old.name}),
        ),
        FormField("Jump host", shown.jump_host, "connect through [USER@]HOST[:PORT]"),
    ]
    title = f"Edit {old.name}" if old.name else "Add a node"
    return FormScreen(title, fields, lambda values: submit(parse_form(values)), preview)


def parse_form(values: FormValues) -> NodeFields:
    """Raises UsageError."""
    labels = (word.partition("=") for word in _split(values["Labels"]))
    return NodeFields(
        values["Name"],
        values["Address"],
        values["User"],
        values["Port"],
        tuple(group.removeprefix("@") for group in _split(values["Groups"])),
        {name: value for name, _, value in labels},
        values["Gateway"],
        values["Jump host"],
    )


def _split(text: str) -> list[str]:
    words = shlex.shlex(text, posix=True)
    words.whitespace = " ,"
    words.whitespace_split = True
    words.commenters = ""
    try:
        return list(words)
    except ValueError as error:
        raise UsageError(f"invalid `{text}`: {str(error).lower()}") from None


def _format_label(label: tuple[str, str]) -> str:
    name = label[0]
    value = shlex.quote(label[1])
    return f"{name}='{value}'" if "," in value and value == label[1] else f"{name}={value}"


def _complete(words: Iterable[str], typed: str) -> list[Completion]:
    head, space, last = typed.rpartition(" ")
    matches = sorted(word for word in words if word.startswith(last) and word not in head.split())
    del matches[MAX_COMPLETIONS:-1]  # the last one limits the common prefix
    return [Completion(head + space + word, word) for word in matches]


def format_patch(patch: InventoryPatch) -> list[Span]:
    """Blocks for large files."""
    lines: list[Span] = []
    for file in patch.files:
        path = Path("~", file.path.relative_to(Path.home())) if file.path.is_relative_to(Path.home()) else file.path
        state = " (new file)" if file.before is None else " (will be deleted)" if file.after is None else ""
        lines += [(f"{path}{state}", "strong"), *((line, _ROLES[line[0]]) for line in file.diff()), ("", "text")]
    return [*lines, *((note, "text") for note in patch.notes)]


class PatchLines(Lines):
    """Wraps all but unchanged lines, because the change is often at the end of a long line."""

    def __init__(self, lines: Sequence[Span]) -> None:
        super().__init__()
        self._source = [(plain(line), role) for line, role in lines]
        self._wrapped: list[Span] = []

    def on_resize(self, event: events.Resize) -> None:
        width = max(8, event.size.width - 5)
        self._wrapped = [
            ((line[:2] if at == 0 else "  ") + piece, role)
            for line, role in self._source
            for at, piece in enumerate(chop_cells(line[2:], width) if line and role != "dim" else [line[2:]])
        ]
        self.screen.query_one("#box").styles.height = len(self._wrapped) + 3
        self.reload_lines(len(self._wrapped))

    def parts(self, index: int) -> StyledText:
        return (self._wrapped[index],)


class PatchScreen(Question[bool | None]):
    BINDINGS: ClassVar[list[BindingType]] = [*bindings("confirm")]

    def __init__(self, description: str, lines: Sequence[Span]) -> None:
        super().__init__()
        self._title = f"{description[:1].upper()}{description[1:]}?"
        self._lines = lines

    def compose(self) -> ComposeResult:
        with Vertical(id="box") as box:
            box.border_title = Content(plain(self._title))
            box.styles.height = len(self._lines) + 3
            yield PatchLines(self._lines)
            yield KeyBar(actions_for("confirm"), get_context(self).keys, id="keys")

    def on_mount(self) -> None:
        self.set_focus(self.query_one(PatchLines))

    def action_yes(self) -> None:
        self.answer(True)

    def action_no(self) -> None:
        self.answer(False)
