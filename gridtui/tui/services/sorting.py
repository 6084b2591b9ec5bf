"""The order of the services' tables, which the user chooses with the keys `<` and `>`."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import replace
from typing import Any

from ..kit.table import TableColumn


class Sorting[RowT]:
    """The column by which a table is sorted, and the keys that choose another one.

    `keys` has the sort key for each column's title, the default first. `list_titles` returns the titles that the table
    has now.
    """

    def __init__(
        self,
        keys: Mapping[str, Callable[[RowT], Any]],
        list_titles: Callable[[], Sequence[str]],
        on_change: Callable[[], None],
    ) -> None:
        self._keys = keys
        self._list_titles = list_titles
        self._on_change = on_change
        self._default = next(iter(keys))
        self._title = self._default

    def sort(self, rows: Iterable[RowT]) -> list[RowT]:
        """Sort by the chosen column, and equal rows by the default one."""
        in_default_order = sorted(rows, key=self._keys[self._default])
        return sorted(in_default_order, key=self._keys[self._title])

    def mark(self, column: TableColumn[RowT]) -> TableColumn[RowT]:
        """If the user has chosen this column, give it an arrow, and keep it on a narrow screen."""
        if column.title != self._title or self._title == self._default:
            return column
        arrow = "▼" if column.right else "▲"  # numbers are sorted with the highest first
        return replace(column, title=arrow + column.title, optional=False)

    def action_column_left(self) -> None:
        self._move(-1)

    def action_column_right(self) -> None:
        self._move(1)

    def _move(self, step: int) -> None:
        shown = self._list_titles()
        titles = [title for title in self._keys if title in shown or title == self._title]
        self._title = titles[(titles.index(self._title) + step) % len(titles)]
        self._on_change()
