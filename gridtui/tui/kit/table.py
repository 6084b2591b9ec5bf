"""A list with titled columns that are fitted to their content and to the terminal."""

from __future__ import annotations

from collections.abc import Callable, Hashable, Sequence
from dataclasses import dataclass
from typing import Generic, TypeVar

from .lines import MARK, Lines
from .text import Span, StyledText, fit, plain, width

RowT = TypeVar("RowT")
GAP = 2
MEASURED_ROWS = 200
"""Besides the visible rows, this many are measured, so that the cost does not depend on the length of the list."""


@dataclass(frozen=True, slots=True)
class TableColumn(Generic[RowT]):
    title: str
    cell: Callable[[RowT], Span]
    """The full text and its role. The table sanitises and truncates it."""
    right: bool = False
    min_width: int = 16
    """Longer text may be truncated to this width."""
    optional: bool = False
    """Dropped if space is short, the rightmost first."""


def fit_columns(columns: Sequence[TableColumn[RowT]], wanted: Sequence[int], width: int) -> list[int]:
    """The width of each column, 0 if it is dropped. The widest columns are truncated first."""
    widths = [min(need, column.min_width) for column, need in zip(columns, wanted, strict=True)]

    def free() -> int:
        return width + GAP - sum(other + GAP for other in widths if other)

    for at in reversed(range(len(columns))):
        if columns[at].optional and free() < 0:
            widths[at] = 0
    for _ in range(free()):
        short = [at for at, other in enumerate(widths) if 0 < other < wanted[at]]
        if not short:
            break
        widths[min(short, key=widths.__getitem__)] += 1
    return widths


class Table(Lines, Generic[RowT]):
    """`key` identifies a row, so that the cursor can follow it. Columns only grow, so that updates do not make them jump."""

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
        """Takes effect with the next `set_rows`, which also measures the columns anew."""
        self.columns = columns
        self._wanted = [width(column.title) for column in columns]
        self._widths: list[int] = []

    def set_rows(self, rows: Sequence[RowT], cursor: int | None = None) -> None:
        self.rows = rows
        self._measure(rows[:MEASURED_ROWS])
        self.reload_lines(len(rows), cursor)
        if not rows:
            self.refresh()  # the placeholder may have changed

    @property
    def selected(self) -> RowT | None:
        return self.rows[self.cursor] if self.cursor < len(self.rows) else None

    def _measure(self, more: Sequence[RowT] = ()) -> None:
        rows = [*more, *self.rows[slice(*self._visible())]]
        self._wanted = [
            max([before, *(width(column.cell(row)[0]) for row in rows)])
            for column, before in zip(self.columns, self._wanted, strict=True)
        ]
        widths = fit_columns(self.columns, self._wanted, self.size.width - 3)  # cursor, marker and scrollbar
        if widths != self._widths:
            self._widths = widths
            self._line_cache.clear()
            self.refresh()

    def on_resize(self, event: object) -> None:
        self._measure()

    def watch_scroll_y(self, old_value: float, new_value: float) -> None:
        super().watch_scroll_y(old_value, new_value)
        self._measure()

    def _join(self, cell: Callable[[TableColumn[RowT]], Span]) -> StyledText:
        spans: list[Span] = []
        for column, column_width in zip(self.columns, self._widths, strict=False):
            if column_width:
                content, role = cell(column)
                spans.append((" " * (GAP if spans else 0) + fit(content, column_width, column.right), role))
        return tuple(spans)

    def heading(self, y: int) -> StyledText:
        return (("  ", "header"), *self._join(lambda column: (column.title, "header")))

    def parts(self, index: int) -> StyledText:
        return self._join(lambda column: column.cell(self.rows[index]))

    def cells(self, index: int) -> list[tuple[str, str]]:
        return [(column.title, plain(column.cell(self.rows[index])[0]).strip()) for column in self.columns]

    def line_key(self, index: int) -> Hashable:
        return self._key(self.rows[index])

    def marker(self, index: int) -> str:
        return MARK if self.marked(self.rows[index]) else " "
