"""The fleet table, and the `Pane` protocol that it shares with the map and the board."""

from __future__ import annotations

import time
from collections.abc import Callable, Hashable, Sequence, Set
from functools import partial
from typing import TYPE_CHECKING, Protocol

from textual import events
from textual.message import Message
from textual.strip import Strip
from textual.widget import Widget

from ...model import Status
from ..kit.lines import MARK, Lines
from ..kit.text import StyledText, width
from ..kit.themes import palette, strip
from .columns import GUTTER, INDENT, OPTIONAL, TableLayout, arrange_columns
from .order import GroupHeader, Line, find_parents
from .rows import group_cells, group_row, header_row, node_cells, node_row
from .usage import Usage

if TYPE_CHECKING:
    from ...monitor.posture.model import Posture
    from .metrics import DisplayMetric

PARTIAL_MARK = "+"
"""Marks a group in which only some nodes are marked."""


class FleetLines(Lines):
    """A `Pane` with one node or group header per line: the base of the table and the board."""

    def __init__(
        self, status: Callable[[str], Status], marked: Callable[[str], bool], *, id: str | None = None
    ) -> None:
        super().__init__(id=id)
        self._status = status
        self._marked = marked
        self._lines: Sequence[Line] = ()
        self._depths: Sequence[int] = ()
        self.name_width = 0
        """The longest indented name so far. It only grows, so that filtering and folding do not move the columns."""

    def lay_out(self) -> None:
        """Fit the columns to the widget and to `name_width`."""
        raise NotImplementedError

    def cells(self, index: int) -> list[tuple[str, str]]:
        line = self._lines[index]
        return node_cells(self._status(line)) if isinstance(line, str) else group_cells(line)

    def show(self, lines: Sequence[Line]) -> None:
        if lines != self._lines or not self.name_width:
            self._depths = [0 if parent is None else parent.depth + 1 for parent in find_parents(lines)]
            self._lines = lines
            labels = [
                INDENT * depth + line if isinstance(line, str) else line.label
                for line, depth in zip(lines, self._depths, strict=True)
            ]
            longest = max(map(width, labels), default=0)
            if longest > self.name_width:
                self.name_width = longest
                self.lay_out()
        self.reload_lines(len(lines), at_once=False)

    def top(self) -> int:
        """The first node or row of nodes behind a gateway, skipping headers."""
        return self._index(lambda line: isinstance(line, str) or bool(line.gateway)) or 0

    def line_key(self, index: int) -> Hashable:
        line = self._lines[index]
        return line if isinstance(line, str) else (line.key,)

    def find(self, key: Hashable) -> int | None:
        """For a node in a folded group, return the group's header."""
        index = super().find(key)
        if index is None and isinstance(key, str):
            index = self._index(lambda line: isinstance(line, GroupHeader) and line.folded and key in line.members)
        return index

    @property
    def _selected_key(self) -> Hashable:
        if self.removed_key is not None:
            return self.removed_key
        return self.line_key(self.cursor) if self.cursor < self.count else None

    @property
    def node(self) -> str | None:
        here = self._selected_key
        return here if isinstance(here, str) else None

    @property
    def chosen_node(self) -> str | None:
        """The node under the cursor, once the user has used the list."""
        return None if self._last_input is None else self.node

    @property
    def group(self) -> str | None:
        here = self._selected_key
        return here[0] if isinstance(here, tuple) else None

    @property
    def names(self) -> list[str]:
        return [line for line in self._lines if isinstance(line, str)]

    def seek(self, name: str) -> None:
        index = self.find(name)
        if index is not None:
            self.move_cursor(index)

    def seek_group(self, key: str) -> None:
        index = self.find((key,))
        if index is not None:
            self.move_cursor(index)

    def surface(self, index: int) -> str:
        line = self._lines[index]
        return "base" if isinstance(line, str) or line.gateway else "group"

    def marker(self, index: int) -> str:
        line = self._lines[index]
        if isinstance(line, str):
            return MARK if self._marked(line) else " "
        if not any(map(self._marked, line.members)):
            return " "
        return MARK if all(map(self._marked, line.members)) else PARTIAL_MARK

    def _index(self, matches: Callable[[Line], bool]) -> int | None:
        return next((index for index, line in enumerate(self._lines) if matches(line)), None)


class FleetTable(FleetLines):
    """Calls `status` and `history` for visible nodes only."""

    def __init__(
        self,
        status: Callable[[str], Status],
        interval: float,
        columns: Sequence[str] = (),
        clock: Callable[[], float] = time.time,
        posture: Callable[[str], Posture | None] = lambda name: None,
        marked: Callable[[str], bool] = lambda name: False,
        history: Callable[[str, str], Sequence[float]] = lambda name, metric: (),
        usage: Callable[[Status], Usage] = lambda status: Usage(),
        *,
        id: str | None = None,
    ) -> None:
        super().__init__(status, marked, id=id)
        self._interval = interval
        self._only = columns
        self._clock = clock
        self._posture = posture
        self._sort = ""
        self._asked: Sequence[str] = ()
        self._history = history
        self._usage = usage
        self.hidden_columns = OPTIONAL
        self.column_layout = arrange_columns(80, 10)

    def set_sort(self, column: str, asked: Sequence[str] = ()) -> None:
        """Keep the sort column visible, and those that the filter has asked for."""
        if (column, asked) != (self._sort, self._asked):
            self._sort = column
            self._asked = asked
            self.lay_out()

    def choose(self, columns: Sequence[str]) -> None:
        """Set the columns and their order. Empty means all that fit."""
        if tuple(columns) != tuple(self._only):
            self._only = tuple(columns)
            self.lay_out()
            self.update_lines()

    @property
    def chosen(self) -> Sequence[str]:
        return self._only

    @property
    def visible_columns(self) -> frozenset[str]:
        return frozenset(column.name for column, _ in self.column_layout.columns)

    def hide_columns(self, columns: Set[str]) -> None:
        """Hide columns for which no node has data."""
        if columns != self.hidden_columns:
            self.hidden_columns = frozenset(columns)
            self.lay_out()

    def parts(self, index: int) -> StyledText:
        line = self._lines[index]
        if isinstance(line, GroupHeader):
            return group_row(line, self.column_layout, self._clock())
        return node_row(
            self._status(line),
            self.column_layout,
            self._history(line, "echoes") if "trips" in self.visible_columns else (),
            self._clock(),
            self._interval,
            self._posture(line),
            partial(self._history, line),
            self._depths[index],
            self._usage,
        )

    def on_resize(self, event: events.Resize) -> None:
        self.lay_out()
        super().on_resize(event)

    def lay_out(self) -> None:
        width = self.scrollable_content_region.width or self.column_layout.width  # no width while another pane is shown
        self.column_layout = arrange_columns(
            width, self.name_width, self.hidden_columns, self._only, self._sort, self._asked
        )
        self._line_cache.clear()
        self._strips.clear()
        self.refresh()
        self.post_message(self.ColumnsChanged())

    class ColumnsChanged(Message):
        """The visible columns or their widths changed."""


class TableHeader(Widget):
    """The titles above the table; a click sorts by a column."""

    ALLOW_SELECT = False

    class Clicked(Message):
        """A title was clicked."""

        def __init__(self, column: str) -> None:
            super().__init__()
            self.column = column

    def __init__(self, *, id: str | None = None) -> None:
        super().__init__(id=id)
        self._column_layout: TableLayout | None = None
        self._sort = ("", False)

    def show(self, layout: TableLayout, sort: str, descending: bool) -> None:
        if (layout, (sort, descending)) != (self._column_layout, self._sort):
            self._column_layout = layout
            self._sort = (sort, descending)
            self.refresh()

    def render_line(self, y: int) -> Strip:
        colours = palette(self.app)
        if self._column_layout is None or y:
            return strip((), colours, self.size.width)
        parts = header_row(self._column_layout, *self._sort)
        return strip(((" " * GUTTER, "header"), *parts), colours, self.size.width, "raised")

    def on_click(self, event: events.Click) -> None:
        column = self._column_layout.at(event.x) if self._column_layout else None
        if column is not None and column.key is not None:
            self.post_message(self.Clicked(column.name))


class Pane(Protocol):
    """A focusable widget that shows nodes and group headers with a cursor.

    It posts `Lines.Moved` and `Lines.Chosen`, and reads a node's data when the node becomes visible.
    """

    placeholder: StyledText
    """Shown while there are no lines."""

    def show(self, lines: Sequence[Line]) -> None:
        """Replace the lines. The cursor follows its node or header."""

    def update_lines(self) -> None:
        """Rebuild the visible lines and repaint the changed ones."""

    @property
    def node(self) -> str | None:
        """The selected node, if any."""

    @property
    def group(self) -> str | None:
        """The key of the selected group header, if any."""

    @property
    def names(self) -> list[str]:
        """The nodes in display order, without those in folded groups."""

    def pin_cursor(self) -> None:
        """Treat the cursor's position as the user's choice."""

    def seek(self, name: str) -> None:
        """Select a node, or the header of its folded group."""

    def seek_group(self, key: str) -> None:
        """Select a group header if it is shown."""


class MetricPane(Pane, Protocol):
    """A pane that shows one metric of every node."""

    @property
    def metric(self) -> DisplayMetric: ...

    @property
    def metrics(self) -> Sequence[DisplayMetric]:
        """The supported metrics, in cycling order."""

    def set_metric(self, metric: DisplayMetric) -> None:
        """Switch the metric."""
