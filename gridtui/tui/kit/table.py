"""A list with titled columns that are fitted to their content and to the terminal.

A `Span` is a text and its role, which names a style such as "header". Widths are in cells of the terminal.
"""

from __future__ import annotations

from collections.abc import Callable, Hashable, Sequence
from dataclasses import dataclass

from .lines import MARK, Lines
from .text import Span, StyledText, fit, fit_name, plain, width

GAP = 2
"""Cells between columns."""
MEASURED_ROWS = 200
"""Besides the visible rows, this many are measured, so that the cost does not depend on the length of the list."""

_RESERVED_CELLS = 3
"""One cell each for the cursor, the marker and the scrollbar."""


@dataclass(frozen=True, slots=True)
class TableColumn[RowT]:
    """The definition of one column of a `Table`."""

    title: str
    cell: Callable[[RowT], Span]
    """The full text and its role. The table sanitises and truncates it."""
    right: bool = False
    min_width: int = 16
    """Longer text may be truncated to this width."""
    optional: bool = False
    """Dropped if space is short, the rightmost first."""
    has_names: bool = False
    """Whether the column shows names of nodes, which are shortened in the middle."""

    def fit(self, content: str, cells: int) -> str:
        """Pad or shorten one of the column's texts to `cells` cells."""
        if self.has_names:
            content = fit_name(content, cells).rstrip()
        return fit(content, cells, right=self.right)


def fit_columns[RowT](columns: Sequence[TableColumn[RowT]], wanted: Sequence[int], width: int) -> list[int]:
    """Share `width` cells among columns that want `wanted` cells each. Return each width, 0 for a dropped column.

    The widest columns are truncated first.
    """
    widths = [min(need, column.min_width) for column, need in zip(columns, wanted, strict=True)]

    def count_free_cells() -> int:
        used = sum(cells + GAP for cells in widths if cells) - GAP  # no gap follows the last column
        return width - used

    # Drop optional columns from the right until the minimum widths fit.
    for index in reversed(range(len(columns))):
        if columns[index].optional and count_free_cells() < 0:
            widths[index] = 0

    # Give each free cell to the narrowest column that is still truncated.
    for _ in range(count_free_cells()):
        truncated = [index for index, cells in enumerate(widths) if 0 < cells < wanted[index]]
        if not truncated:
            break
        narrowest = min(truncated, key=widths.__getitem__)
        widths[narrowest] += 1
    return widths


class Table[RowT](Lines):
    """A scrolling list of rows with titled columns.

    `key` identifies a row, so that the cursor can follow it. Columns only grow, so that updates do not make them jump.
    """

    HEADER_LINES = 1

    def __init__(
        self, columns: Sequence[TableColumn[RowT]], key: Callable[[RowT], Hashable], *, id: str | None = None
    ) -> None:
        super().__init__(id=id)
        self.rows: Sequence[RowT] = ()
        self.marked: Callable[[RowT], bool] = lambda row: False
        self._key = key
        self.set_columns(columns)

    def set_columns(self, columns: Sequence[TableColumn[RowT]]) -> None:
        """Replace the columns. This takes effect with the next `set_rows`, which also measures them anew."""
        self.columns = columns
        self._wanted = [width(column.title) for column in columns]
        """For each column, the width of the longest text seen so far."""
        self._widths: list[int] = []
        """The width that each column gets, or 0 if it is dropped. Empty until the columns are measured."""

    def set_rows(self, rows: Sequence[RowT], cursor: int | None = None) -> None:
        """Replace the rows. The cursor follows its row, unless `cursor` gives it a new index."""
        self.rows = rows
        self._measure(rows[:MEASURED_ROWS])
        self.reload_lines(len(rows), cursor)  # the base class places the cursor, and repaints the changed lines
        if not rows:
            self.refresh()  # an empty table shows a placeholder text, which may have changed

    @property
    def selected(self) -> RowT | None:
        return self.rows[self.cursor] if self.cursor < len(self.rows) else None

    def _measure(self, more: Sequence[RowT] = ()) -> None:
        """Widen the columns for the visible rows and for `more` rows. Repaint if the widths change."""
        visible_start, visible_end = self._visible()
        rows = [*more, *self.rows[visible_start:visible_end]]
        wanted = []
        for column, wanted_before in zip(self.columns, self._wanted, strict=True):
            content_widths = [width(content) for content, _ in map(column.cell, rows)]
            wanted.append(max([wanted_before, *content_widths]))
        self._wanted = wanted

        widths = fit_columns(self.columns, self._wanted, self.size.width - _RESERVED_CELLS)
        if widths != self._widths:
            self._widths = widths
            self._line_cache.clear()  # the base class has cached the lines with the old widths
            self.refresh()

    def on_resize(self, event: object) -> None:
        self._measure()

    def watch_scroll_y(self, old_value: float, new_value: float) -> None:
        super().watch_scroll_y(old_value, new_value)
        self._measure()

    def _join(self, cell: Callable[[TableColumn[RowT]], Span]) -> StyledText:
        """Build one line of the table. `cell` returns the text and the role for a column."""
        spans: list[Span] = []
        # Before the columns are measured, `_widths` is empty, and so is the line.
        for column, column_width in zip(self.columns, self._widths, strict=False):
            if column_width:
                content, role = cell(column)
                gap = " " * GAP if spans else ""
                spans.append((gap + column.fit(content, column_width), role))
        return tuple(spans)

    def heading(self, y: int) -> StyledText:
        return (("  ", "header"), *self._join(lambda column: (column.title, "header")))

    def parts(self, index: int) -> StyledText:
        return self._join(lambda column: column.cell(self.rows[index]))

    def cells(self, index: int) -> list[tuple[str, str]]:
        """Return the (title, full text) of each column of a row, for the clipboard."""
        cells = []
        for column in self.columns:
            content, _ = column.cell(self.rows[index])
            cells.append((column.title, plain(content).strip()))
        return cells

    def line_key(self, index: int) -> Hashable:
        return self._key(self.rows[index])

    def marker(self, index: int) -> str:
        return MARK if self.marked(self.rows[index]) else " "
