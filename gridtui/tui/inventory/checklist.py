"""A dialog with a list to tick."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace
from typing import ClassVar

from textual import events, on
from textual.app import ComposeResult
from textual.binding import BindingType
from textual.containers import Vertical

from ..actions import actions_for, bindings
from ..context import get_context
from ..kit import text
from ..kit.bars import KeyBar
from ..kit.dialogs import Question, wrap_styled
from ..kit.lines import Lines
from ..kit.panel import Panel
from ..kit.text import StyledText


class ChecklistLines(Lines):
    def __init__(self, rows: Sequence[tuple[str, str]], ticked: set[int]) -> None:
        super().__init__()
        self._rows = rows
        self.ticked = ticked
        self._detail_width = max(text.width(detail) for _, detail in rows)
        self._name_width = max(text.width(name) for name, _ in rows)

    def on_mount(self) -> None:
        self.reload_lines(len(self._rows))

    def parts(self, index: int) -> StyledText:
        name, detail = self._rows[index]
        cells = min(self._name_width, max(10, self.size.width - self._detail_width - 8))  # a fingerprint must be whole
        box = ("[x] ", "accent") if index in self.ticked else ("[ ] ", "dim")
        return box, (text.fit(name, cells) + " ", "strong"), (text.plain(detail), "text")

    def clicked(self, event: events.Click) -> None:
        index = event.y + self.scroll_offset.y
        if index < self.count:
            self.move_cursor(index)
            self.post_message(self.Chosen())


class Checklist(Question[list[int] | None]):
    """Returns the indexes of the ticked rows, or None. If rows are `ticked` from the start, a stray Enter does not accept them."""

    BINDINGS: ClassVar[list[BindingType]] = [*bindings("checklist")]
    DEFAULT_CSS = "Checklist #keys { height: 1; } Checklist ChecklistLines { max-height: 50vh; }"

    def __init__(self, title: str, note: str, rows: Sequence[tuple[str, str]], verb: str, ticked: bool = False) -> None:
        super().__init__()
        self._title = title
        self._note = text.plain(note)
        self._verb = verb
        self._takes_enter = not ticked
        self._lines = ChecklistLines(rows, set(range(len(rows) * ticked)))
        self._lines.styles.height = len(rows)

    def compose(self) -> ComposeResult:
        unused = "accept_ticked" if self._takes_enter else "use_ticked"
        actions = [action for action in actions_for("checklist") if action.name != unused]
        with Vertical(id="box") as box:
            box.styles.width = 96
            yield Panel(self._title, id="words")
            yield self._lines
            labelled = [replace(action, text=action.text.replace("confirm", self._verb)) for action in actions]
            yield KeyBar(labelled, get_context(self).keys, id="keys")

    def on_mount(self) -> None:
        self.query_one(Panel).show(lambda width: wrap_styled(self._note, width, "dim"))
        self.set_focus(self._lines)

    @on(Lines.Chosen)
    def _toggle(self) -> None:
        self._lines.ticked ^= {self._lines.cursor}
        self._lines.update_lines()

    def action_tick(self) -> None:
        self._toggle()
        self._lines.advance()

    def action_tick_all(self) -> None:
        every = set(range(self._lines.count))
        self._lines.ticked = set() if self._lines.ticked == every else every
        self._lines.update_lines()

    def action_use_ticked(self) -> None:
        if self._takes_enter and self._lines.ticked:
            self.answer(sorted(self._lines.ticked))
        elif self._takes_enter:
            self._toggle()

    def action_accept_ticked(self) -> None:
        self.answer(sorted(self._lines.ticked))

    def action_close_checklist(self) -> None:
        self.answer(None)
