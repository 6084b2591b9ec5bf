"""The fleet table, and the `Pane` protocol that it shares with the map and the board.

A line is either a node's name (a `str`) or a `GroupHeader`. A header with a `gateway` stands for the nodes that are cut
off behind that failed node. The user marks nodes to run an action on all of them.

The base class `Lines` is a scrolling list with `count` lines and a `cursor`. It identifies each line by a key, so that
the cursor can follow its line. A node's key is its name, and a header's is the tuple `(header.key,)`.
"""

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
        """For each line, the number of groups around its node."""
        self.name_width = 0
        """The longest indented name so far. It only grows, so that filtering and folding do not move the columns."""

    def lay_out(self) -> None:
        """Fit the columns to the widget and to `name_width`."""
        raise NotImplementedError

    def cells(self, index: int) -> list[tuple[str, str]]:
        """Return the (title, value) pairs of a line, for the clipboard."""
        line = self._lines[index]
        return node_cells(self._status(line)) if isinstance(line, str) else group_cells(line)

    def show(self, lines: Sequence[Line]) -> None:
        """Replace the lines, and make room for a longer name if needed. The cursor follows its node or header."""
        # The width is 0 at first. The fleet screen also resets it to 0 when the user groups the nodes in another way.
        must_measure_names = self.name_width == 0
        if lines != self._lines or must_measure_names:
            self._depths = [0 if parent is None else parent.depth + 1 for parent in find_parents(lines)]
            self._lines = lines
            longest = self._measure_longest_name()
            if longest > self.name_width:
                self.name_width = longest
                self.lay_out()
        # Repaint over several frames, so that keys are handled in between.
        self.reload_lines(len(lines), at_once=False)

    def _measure_longest_name(self) -> int:
        """Return the width of the longest name of a node or group, with its indent."""
        labels = []
        for line, depth in zip(self._lines, self._depths, strict=True):
            if isinstance(line, str):
                labels.append(INDENT * depth + line)
            else:
                labels.append(line.label)
        return max(map(width, labels), default=0)

    def top(self) -> int:
        """Return where the cursor starts: at the first node or row of nodes behind a gateway, not at a group header."""
        for index, line in enumerate(self._lines):
            if isinstance(line, str) or line.gateway:
                return index
        return 0

    def line_key(self, index: int) -> Hashable:
        """Identify a line: a node by its name, and a header by its key in a tuple, which no name can equal."""
        line = self._lines[index]
        return line if isinstance(line, str) else (line.key,)

    def find(self, key: Hashable) -> int | None:
        """Return the index of the line with this key. For a node in a folded group, that is the group's header."""
        index = super().find(key)
        if index is not None or not isinstance(key, str):
            return index
        for index, line in enumerate(self._lines):
            if isinstance(line, GroupHeader) and line.folded and key in line.members:
                return index
        return None

    @property
    def _selected_key(self) -> Hashable:
        """The key of the line under the cursor, or None if the list is empty.

        An update may remove the selected line just before the user presses a key. So the removed line still counts as
        selected for a moment, during which the base class has its key in `removed_key`.
        """
        if self.removed_key is not None:
            return self.removed_key
        return self.line_key(self.cursor) if self.cursor < self.count else None

    @property
    def node(self) -> str | None:
        """The selected node, if any."""
        key = self._selected_key
        return key if isinstance(key, str) else None

    @property
    def chosen_node(self) -> str | None:
        """The node under the cursor, once the user has used the list."""
        return None if self._last_input is None else self.node

    @property
    def group(self) -> str | None:
        """The key of the selected group header, if any."""
        key = self._selected_key
        return key[0] if isinstance(key, tuple) else None

    @property
    def names(self) -> list[str]:
        return [line for line in self._lines if isinstance(line, str)]

    def seek(self, name: str) -> None:
        """Select a node, or the header of its folded group."""
        index = self.find(name)
        if index is not None:
            self.move_cursor(index)

    def seek_group(self, key: str) -> None:
        index = self.find((key,))
        if index is not None:
            self.move_cursor(index)

    def surface(self, index: int) -> str:
        """Return the name of a line's background colour."""
        line = self._lines[index]
        return "base" if isinstance(line, str) or line.gateway else "group"

    def marker(self, index: int) -> str:
        """Return the character that shows whether a node is marked, or all or some nodes of a group."""
        line = self._lines[index]
        if isinstance(line, str):
            return MARK if self._marked(line) else " "
        if not any(map(self._marked, line.members)):
            return " "
        return MARK if all(map(self._marked, line.members)) else PARTIAL_MARK


class FleetTable(FleetLines):
    """The table of nodes, with one column per value.

    The table gets its data from these functions, and calls `status` and `history` only for the visible nodes:

    - `status(name)` returns a node's current state and metrics.
    - `history(name, metric)` returns the recent values of a metric.
    - `posture(name)` returns the result of the node's security checks, if there is one.
    - `marked(name)` says whether the user has marked the node.
    - `usage(status)` says who works on the node.

    `interval` is the time between samples, in seconds, and `columns` the user's choice of columns.
    """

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
        self._chosen_columns = columns
        self._clock = clock
        self._posture = posture
        self._sort = ""
        self._asked_columns: Sequence[str] = ()
        self._history = history
        self._usage = usage
        self.hidden_columns = OPTIONAL
        """The columns, such as "gpu", for which no node has data yet."""
        self.column_layout = arrange_columns(width=80, longest_name=10)  # until the real sizes are known
        self.visible_columns = _name_columns(self.column_layout)

    def set_sort(self, column: str, asked: Sequence[str] = ()) -> None:
        """Keep two kinds of columns visible: the sort `column`, and the `asked` ones, in which the filter searches."""
        if (column, asked) != (self._sort, self._asked_columns):
            self._sort = column
            self._asked_columns = asked
            self.lay_out()

    def choose(self, columns: Sequence[str]) -> None:
        """Set the columns and their order. Empty means all that fit."""
        if tuple(columns) != tuple(self._chosen_columns):
            self._chosen_columns = tuple(columns)
            self.lay_out()
            self.update_lines()

    @property
    def chosen(self) -> Sequence[str]:
        """The columns that the user chose, in order. Empty means all that fit."""
        return self._chosen_columns

    def hide_columns(self, columns: Set[str]) -> None:
        """Hide columns for which no node has data."""
        if columns != self.hidden_columns:
            self.hidden_columns = frozenset(columns)
            self.lay_out()

    def parts(self, index: int) -> StyledText:
        """Return the text of a line."""
        line = self._lines[index]
        if isinstance(line, GroupHeader):
            return group_row(line, self.column_layout, self._clock())

        status = self._status(line)
        # The metric "echoes" has the round-trip times of the recent pings. Only the column "trips" needs them.
        round_trips = self._history(line, "echoes") if "trips" in self.visible_columns else ()
        return node_row(
            status,
            self.column_layout,
            round_trips,
            self._clock(),
            self._interval,
            posture=self._posture(line),
            history=partial(self._history, line),
            depth=self._depths[index],
            usage=self._usage,
        )

    def on_resize(self, event: events.Resize) -> None:
        self.lay_out()
        super().on_resize(event)

    def lay_out(self) -> None:
        """Fit the columns to the widget's width, and repaint all lines."""
        # While another pane is shown, this widget has the width 0. Then keep the previous width.
        table_width = self.scrollable_content_region.width or self.column_layout.width
        self.column_layout = arrange_columns(
            table_width,
            self.name_width,
            without=self.hidden_columns,
            only=self._chosen_columns,
            sort=self._sort,
            asked=self._asked_columns,
        )
        self.visible_columns = _name_columns(self.column_layout)
        # `Lines` keeps the text and the drawing of each visible line. Both still have the old columns.
        self._line_cache.clear()
        self._strips.clear()
        self.refresh()
        self.post_message(self.ColumnsChanged())

    class ColumnsChanged(Message):
        """The visible columns or their widths changed."""


def _name_columns(layout: TableLayout) -> frozenset[str]:
    return frozenset(column.name for column, _ in layout.columns)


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
        self._sort = ""
        self._descending = False

    def show(self, layout: TableLayout, sort: str, descending: bool) -> None:
        """Show the titles of these columns, with an arrow at the column `sort`."""
        if (layout, sort, descending) != (self._column_layout, self._sort, self._descending):
            self._column_layout = layout
            self._sort = sort
            self._descending = descending
            self.refresh()

    def render_line(self, y: int) -> Strip:
        """Draw the titles in the first line. Other lines are blank, and so is the first until `show` is called."""
        colours = palette(self.app)
        if self._column_layout is None or y != 0:
            return strip((), colours, self.size.width)
        parts = header_row(self._column_layout, self._sort, self._descending)
        left_margin = (" " * GUTTER, "header")
        return strip((left_margin, *parts), colours, self.size.width, surface="raised")

    def on_click(self, event: events.Click) -> None:
        """Post `Clicked` if the click was on a column that has a sort key."""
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
