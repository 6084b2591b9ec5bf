"""The grid of a playbook run: one line per node, one glyph per task.

A "column" is the index of a task in the run. In the layout, `grid` is the number of task glyphs that fit in a row.

Only visible rows and columns are built, so 1,000 nodes × 200 tasks cost as much as 40 × 100.
"""

from __future__ import annotations

from collections.abc import Sequence

from textual.events import Click, Resize
from textual.strip import Strip
from textual.widget import Widget

from ..kit.lines import SingleNodeLines
from ..kit.text import StyledText, width
from ..kit.themes import palette, strip
from .playbook_state import PlaybookRunState
from .playbook_text import TaskGridLayout, format_row, format_titles, grid_layout, node_state

_GUTTER_WIDTH = 2
"""The cells at the start of each row that hold the cursor and the mark."""


class TaskGridTitles(Widget):
    """The titles and the task ruler above the grid. Repainted only when they change."""

    ALLOW_SELECT = False

    def __init__(self, *, id: str | None = None) -> None:
        super().__init__(id=id)
        self._parts: StyledText = ()

    def show(self, parts: StyledText) -> None:
        if parts != self._parts:
            self._parts = parts
            self.refresh()

    def render_line(self, y: int) -> Strip:
        gutter = (" " * _GUTTER_WIDTH, "header")
        return strip((gutter, *self._parts), palette(self.app), cells=self.size.width, surface="raised")


class TaskGrid(SingleNodeLines):
    """The list with one row per node of a playbook run, and one glyph per task.

    The cursor selects a node and a task. It follows the newest task until the user selects another.
    """

    def __init__(self, *, id: str | None = None) -> None:
        super().__init__(id=id)
        self._run_state = PlaybookRunState(())
        self._longest_name = 8
        self._leftmost = 0
        """The column of the first visible task."""
        self._chosen: int | None = None
        """The column that the user has selected; None while the grid follows the newest task."""
        self._grid_layout: TaskGridLayout = grid_layout(width=80, longest=8, tasks=0)

    def set_run(self, run_state: PlaybookRunState, names: Sequence[str]) -> None:
        """Show this run's nodes in this order. For another run than before, the cursor and the selection are reset."""
        cursor = None  # stays where it is
        if run_state is not self._run_state:
            cursor = 0
            self._run_state = run_state
            self._chosen = None
            self._leftmost = 0
        if names != self._names:
            self._names = tuple(names)
            self._longest_name = max(map(width, names), default=8)
        self._update_layout()
        self.reload_lines(len(names), cursor)

    @property
    def column(self) -> int:
        """The selected task's column; -1 before the first task."""
        return len(self._run_state.tasks) - 1 if self._chosen is None else self._chosen

    def titles(self) -> StyledText:
        return format_titles(self._grid_layout, self._leftmost, len(self._run_state.tasks), self.column)

    def move_column(self, by: int) -> None:
        """Move the task selection by `by` columns. Past the end, follow the newest task again."""
        task_count = len(self._run_state.tasks)
        if task_count:
            column = max(0, self.column + by)
            self._chosen = column if column < task_count else None
            self._update_layout()
            self.update_lines()
            self.post_message(self.Moved())

    def _update_layout(self) -> None:
        """Fit the columns to the width, and scroll sideways so that the selected task is visible."""
        task_count = len(self._run_state.tasks)
        row_width = max(1, self.scrollable_content_region.width - _GUTTER_WIDTH)
        layout = grid_layout(row_width, self._longest_name, task_count)
        visible_count = layout.grid

        # Do not scroll so far that space is left after the last task.
        leftmost = min(self._leftmost, max(0, task_count - visible_count))
        if self.column >= 0 and visible_count:
            if self.column < leftmost:
                leftmost = self.column
            elif self.column >= leftmost + visible_count:
                leftmost = self.column - visible_count + 1
        self._grid_layout = layout
        self._leftmost = leftmost

    def parts(self, index: int) -> StyledText:
        highlighted = self._highlighted_column(index)
        return format_row(self._run_state, self._names[index], self._grid_layout, self._leftmost, highlighted)

    def cells(self, index: int) -> list[tuple[str, str]]:
        """The untruncated row as (label, text), for the clipboard."""
        name = self._names[index]
        _glyph, state, _role = node_state(self._run_state, name)
        outcome = self._run_state.outcomes.get(name)
        return [("node", name), ("state", state), ("error", outcome.error if outcome else "")]

    def _highlighted_column(self, index: int) -> int | None:
        """The task to highlight: only on the cursor's line, and only if the user has selected one."""
        return self._chosen if index == self.cursor else None

    def move_cursor(self, index: int) -> None:
        """Move the cursor, and redraw the rows if the highlight of the selected task has to move with it."""
        before = self.cursor
        super().move_cursor(index)
        if self._chosen is not None and before != self.cursor:
            self.update_lines()

    def on_resize(self, event: Resize) -> None:
        self._update_layout()
        super().on_resize(event)

    def clicked(self, event: Click) -> None:
        """Select the clicked row, and also the task if the click is on its glyph."""
        layout = self._grid_layout
        position = event.x - _GUTTER_WIDTH - layout.grid_start
        column = self._leftmost + position
        if 0 <= position < layout.grid and column < len(self._run_state.tasks):
            self._chosen = column
        super().clicked(event)
