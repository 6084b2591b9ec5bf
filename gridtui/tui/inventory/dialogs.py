"""The form for a node, and the diff that confirms a change to the inventory.

A `Span` is a text with its role, which names a style such as "dim".
"""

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
from ..kit.completion import MAX_COMPLETIONS, Completion
from ..kit.dialogs import Question
from ..kit.forms import FormField, FormScreen, FormValues
from ..kit.key_bar import KeyBar
from ..kit.lines import Lines
from ..kit.text import Span, StyledText, plain

_ROLES = {"+": "ok", "-": "critical", "@": "accent", " ": "dim"}
"""The style of a diff's line, by its first character."""
_FRAME_HEIGHT = 3
"""The lines that the diff's dialog needs for its border and its keys."""


def build_form(
    inventory: Inventory, old: NodeFields, shown: NodeFields, submit: Callable[[NodeFields], Awaitable[None]]
) -> FormScreen:
    """Return the form that adds or edits a node.

    `old` is the node as it is in the inventory, and is empty for a new node. `shown` has the values that the form
    starts with, and `submit` receives those that the user confirms.
    """

    async def preview(values: FormValues) -> Sequence[Span]:
        """Return a warning for each group that would be created. The form shows these, or the error of `check`."""
        new = parse_form(values)
        if not new.name:
            return ()
        new.check(old, inventory)
        return [(f"new group: {group}", "warning") for group in new.groups if group not in inventory.groups]

    title = f"Edit {old.name}" if old.name else "Add a node"
    fields = _build_fields(inventory, old, shown)
    return FormScreen(title, fields, submit=lambda values: submit(parse_form(values)), preview=preview)


def _build_fields(inventory: Inventory, old: NodeFields, shown: NodeFields) -> list[FormField]:
    """Return the fields of `build_form`. They complete the inventory's groups, labels and nodes."""
    labels: set[tuple[str, str]] = set()
    for node in inventory.nodes.values():
        has_encrypted_labels = "labels" in node.encrypted  # those are not offered as completions
        if not has_encrypted_labels:
            labels.update(node.labels.items())
    implicit_groups = {"all", "ungrouped"}  # nodes are in these without being listed

    return [
        FormField("Name", shown.name, hint="required"),
        FormField("Address", shown.address, hint="default: the name"),
        FormField("User", shown.user, hint="default: from its groups or ssh_config"),
        FormField("Port", shown.port, hint="default: from its groups or ssh_config"),
        FormField(
            "Groups",
            shlex.join(shown.groups),
            hint="separated by spaces",
            complete=partial(_complete, inventory.groups.keys() - implicit_groups),
        ),
        FormField(
            "Labels",
            " ".join(map(_format_label, shown.labels.items())),
            hint="NAME=VALUE, separated by spaces",
            complete=partial(_complete, list(map(_format_label, labels))),
        ),
        FormField(
            "Gateway",
            shown.gateway,
            hint="a node; while it is down, this one raises no alert",
            complete=partial(_complete, inventory.nodes.keys() - {old.name}),
        ),
        FormField("Jump host", shown.jump_host, hint="connect through [USER@]HOST[:PORT]"),
    ]


def parse_form(values: FormValues) -> NodeFields:
    """Turn the texts of the form into a node's fields. Raises UsageError."""
    labels = (word.partition("=") for word in _split(values["Labels"]))
    return NodeFields(
        name=values["Name"],
        address=values["Address"],
        user=values["User"],
        port=values["Port"],
        # Selections write a group as `@web`, so that is accepted here too.
        groups=tuple(group.removeprefix("@") for group in _split(values["Groups"])),
        labels={name: value for name, _, value in labels},
        gateway=values["Gateway"],
        jump_host=values["Jump host"],
    )


def _split(text: str) -> list[str]:
    """Split a text at spaces and commas, with quoting as in a shell. Raises UsageError."""
    words = shlex.shlex(text, posix=True)
    words.whitespace = " ,"
    words.whitespace_split = True
    words.commenters = ""
    try:
        return list(words)
    except ValueError as error:
        raise UsageError(f"invalid `{text}`: {str(error).lower()}") from None


def _format_label(label: tuple[str, str]) -> str:
    """Format a label as `NAME=VALUE`, quoted so that `_split` keeps it as one word."""
    name, value = label
    quoted = shlex.quote(value)
    if quoted == value and "," in value:  # a shell needs no quotes for a comma, but `_split` does
        quoted = f"'{value}'"
    return f"{name}={quoted}"


def _complete(words: Iterable[str], typed: str) -> list[Completion]:
    """Complete the last word of `typed` from `words`, leaving out those that it already has."""
    head, space, last = typed.rpartition(" ")
    matches = sorted(word for word in words if word.startswith(last) and word not in head.split())
    # Limit the number of matches, but keep the last one. The form completes as far as all returned matches agree, and
    # in a sorted list, the first and the last differ most.
    del matches[MAX_COMPLETIONS:-1]
    return [Completion(text=head + space + word, word=word) for word in matches]


def format_patch(patch: InventoryPatch) -> list[Span]:
    """Return the diff of each file and then the patch's notes, as lines with their styles. Slow for large files."""
    lines: list[Span] = []
    for file in patch.files:
        path = file.path
        if path.is_relative_to(Path.home()):
            path = Path("~", path.relative_to(Path.home()))
        heading = str(path)
        if file.before is None:
            heading += " (new file)"
        elif file.after is None:
            heading += " (will be deleted)"

        lines.append((heading, "strong"))
        lines += [(line, _ROLES[line[0]]) for line in file.diff()]
        lines.append(("", "text"))
    lines += [(note, "text") for note in patch.notes]
    return lines


class PatchLines(Lines):
    """The widget that shows a diff.

    It wraps all but the unchanged lines, because the change is often at the end of a long line.
    """

    def __init__(self, lines: Sequence[Span]) -> None:
        super().__init__()
        self._source = [(plain(line), role) for line, role in lines]
        self._wrapped: list[Span] = []

    def on_resize(self, event: events.Resize) -> None:
        """Wrap the lines to the new width, and fit the dialog's height to them."""
        width = max(8, event.size.width - 5)  # without the prefix and the list's margins
        self._wrapped = []
        for line, role in self._source:
            is_unchanged = role == _ROLES[" "]
            if not line or is_unchanged:
                self._wrapped.append((line, role))
                continue
            prefix = line[:2]  # the diff's sign and a space; further pieces are indented as far
            for piece in chop_cells(line[2:], width):
                self._wrapped.append((prefix + piece, role))
                prefix = "  "

        self.screen.query_one("#box").styles.height = len(self._wrapped) + _FRAME_HEIGHT
        self.reload_lines(len(self._wrapped))

    def parts(self, index: int) -> StyledText:
        return (self._wrapped[index],)


class PatchScreen(Question[bool | None]):
    """The dialog that shows a diff and asks whether to write it."""

    BINDINGS: ClassVar[list[BindingType]] = [*bindings("confirm")]

    def __init__(self, description: str, lines: Sequence[Span]) -> None:
        super().__init__()
        self._title = f"{description[:1].upper()}{description[1:]}?"
        self._lines = lines

    def compose(self) -> ComposeResult:
        with Vertical(id="box") as box:
            box.border_title = Content(plain(self._title))
            box.styles.height = len(self._lines) + _FRAME_HEIGHT
            yield PatchLines(self._lines)
            yield KeyBar(actions_for("confirm"), get_context(self).keys, id="keys")

    def on_mount(self) -> None:
        self.set_focus(self.query_one(PatchLines))

    def action_yes(self) -> None:
        self.answer(True)

    def action_no(self) -> None:
        self.answer(False)
