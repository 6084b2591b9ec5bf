"""The columns CPU and MEM of the services' tables, and the keys that sort these tables.

A span is a text with its role, which the theme turns into a colour.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import replace
from typing import Any, Generic

from ...monitor.probes.services import Service
from ..kit import text
from ..kit.table import RowT, TableColumn
from ..kit.text import Span

_UNMEASURED: Span = ("?", "unknown")
_EMPTY: Span = ("", "dim")


def has_processes(service: Service) -> bool:
    """Whether it is a container that should have a use of CPU and memory."""
    return bool(service.engine) and service.state in ("active", "unhealthy", "paused")


def find_highest(values: Iterable[float | None]) -> float | None:
    """Return the highest of the known values, or None."""
    return max((value for value in values if value is not None), default=None)


def format_cpu(services: Sequence[Service]) -> Span:
    """Return the highest use of the CPU among these, the brighter the higher it is."""
    cpu = find_highest(service.cpu for service in services)
    if cpu is None:
        return _format_missing(services)
    if cpu < 0.5:
        return text.percent(cpu), "faint"
    return text.percent(cpu), "text" if cpu < 90 else "strong"


def format_memory(services: Sequence[Service]) -> Span:
    """Return the highest use of memory among these."""
    memory = find_highest(service.memory for service in services)
    if memory is None:
        return _format_missing(services)
    return text.amount(memory), "text"


def _format_missing(services: Sequence[Service]) -> Span:
    return _UNMEASURED if any(map(has_processes, services)) else _EMPTY


def rank_highest_first(values: Iterable[float | None]) -> float:
    """Return a sort key for a row with these values. Rows without a value come after those with zero."""
    highest = find_highest(values)
    return 1.0 if highest is None else -highest


class Sorting(Generic[RowT]):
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
