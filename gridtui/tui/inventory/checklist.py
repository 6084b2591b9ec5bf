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
from ..kit.dialogs import Question, wrap_styled
from ..kit.key_bar import KeyBar
from ..kit.lines import Lines
from ..kit.panel import Panel
from ..kit.text import StyledText


class ChecklistLines(Lines):
    """The list of a `Checklist`. Each row has a name and a detail, and `ticked` holds indexes of rows."""

    def __init__(self, rows: Sequence[tuple[str, str]], ticked: set[int]) -> None:
        super().__init__()
        self._rows = rows
        self.ticked = ticked
        self._detail_width = max(text.width(detail) for _, detail in rows)
        self._name_width = max(text.width(name) for name, _ in rows)

    def on_mount(self) -> None:
        self.reload_lines(len(self._rows))

    def parts(self, index: int) -> StyledText:
        """Return the text of a row, such as `[x] web1 192.0.2.4`, as pairs of a text and the name of its style."""
        name, detail = self._rows[index]
        # The name is cut first, because the detail may be a fingerprint, which must be whole.
        box_and_margins = 8
        room_for_name = max(10, self.size.width - self._detail_width - box_and_margins)
        name_width = min(self._name_width, room_for_name)
        box = ("[x] ", "accent") if index in self.ticked else ("[ ] ", "dim")
        return box, (text.fit_name(name, name_width) + " ", "strong"), (text.plain(detail), "text")

    def clicked(self, event: events.Click) -> None:
        """Move the cursor to the clicked row, and post `Chosen`, on which the dialog ticks or unticks that row."""
        index = event.y + self.scroll_offset.y
        if index < self.count:
            self.move_cursor(index)
            self.post_message(self.Chosen())


class Checklist(Question[list[int] | None]):
    """A dialog with rows to tick. Its result is the indexes of the ticked rows, or None if it was closed.

    Each row is a name and a detail. `note` is the text above the rows, and `verb` the label of the confirming key.

    Normally Enter confirms (the action `use_ticked`). With `ticked`, all rows are ticked from the start. Then only `y`
    confirms (the action `accept_ticked`), so that a stray Enter accepts nothing.
    """

    BINDINGS: ClassVar[list[BindingType]] = [*bindings("checklist")]
    DEFAULT_CSS = "Checklist #keys { height: 1; } Checklist ChecklistLines { max-height: 50vh; }"

    def __init__(self, title: str, note: str, rows: Sequence[tuple[str, str]], verb: str, ticked: bool = False) -> None:
        super().__init__()
        self._title = title
        self._note = text.plain(note)
        self._verb = verb
        self._takes_enter = not ticked
        ticked_indexes = set(range(len(rows))) if ticked else set()
        self._lines = ChecklistLines(rows, ticked_indexes)
        self._lines.styles.height = len(rows)

    def compose(self) -> ComposeResult:
        # The key bar shows only one of the two confirming keys, with the verb in place of its label "confirm".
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
        all_indexes = set(range(self._lines.count))
        self._lines.ticked = set() if self._lines.ticked == all_indexes else all_indexes
        self._lines.update_lines()

    def action_use_ticked(self) -> None:
        """Handle Enter: confirm the ticked rows, or tick the current row if none is ticked."""
        if not self._takes_enter:
            return
        if self._lines.ticked:
            self.answer(sorted(self._lines.ticked))
        else:
            self._toggle()

    def action_accept_ticked(self) -> None:
        self.answer(sorted(self._lines.ticked))

    def action_close_checklist(self) -> None:
        self.answer(None)
