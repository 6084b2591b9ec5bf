"""The heat map widget: one tile per node, coloured by a metric.

The base class `Lines` scrolls the rows of tiles, and its `cursor` is the selected row. This class adds the column. In a
small fleet, a row is several lines of the screen high. A role names the colour of a text, and a surface the colour of
its background.

A `Line` is a node's name or a group's header. `self._grid` has the position of every tile. Its `lines` is the height of
a row, and its `label` the width of the group headers at the left.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import TYPE_CHECKING, ClassVar

from rich.segment import Segment
from textual import events
from textual.binding import BindingType
from textual.geometry import Region
from textual.strip import Strip

from ...model import Status
from ..actions import bindings
from ..kit.braille import Scale
from ..kit.lines import FRAME_INTERVAL, MARK, Lines
from ..kit.slices import SlicedWork, Work, batches
from ..kit.states import StateKind, display_state
from ..kit.text import StyledText
from ..kit.themes import Palette, palette, strip
from . import heat_layout
from .metrics import METRICS, DisplayMetric, fit_scale
from .order import GroupHeader, Line
from .rows import group_cells, node_cells

if TYPE_CHECKING:
    from ...monitor.posture.model import Posture

TILES_PER_FRAME = 400
"""The size of a background repaint: about 3 ms."""

RenderedRow = tuple[StyledText, tuple[tuple[heat_layout.TileSpan, ...], ...]]
"""The header and tiles of one line of a row."""


class HeatMap(Lines):
    """Shows one metric of every node as a grid of tiles. This is a `MetricPane`.

    Only visible tiles are built, but the scale covers all nodes.
    """

    HEADER_LINES = 1
    BINDINGS: ClassVar[list[BindingType]] = [*bindings("map")]

    def __init__(
        self,
        status: Callable[[str], Status],
        marked: Callable[[str], bool] = lambda name: False,
        posture: Callable[[str], Posture | None] = lambda name: None,
        *,
        id: str | None = None,
    ) -> None:
        """The functions take a node's name. They return its status, whether it is marked, and its security score."""
        super().__init__(id=id)
        self._status = status
        self._marked = marked
        self._posture = posture
        self._lines: Sequence[Line] = ()
        self._metric = METRICS[0]
        self._scale = Scale(0.0, 100.0)
        self._kinds: tuple[StateKind, ...] = ()
        """The states that occur among the nodes, for the legend."""
        self._grid = heat_layout.arrange_tiles((), self._metric, width=80, height=24)
        self._column = 0
        self._preferred_column = 0
        """The column to which the cursor returns after it has crossed a shorter row."""
        self._rows: dict[int, list[RenderedRow]] = {}
        """The lines of each visible row that has been built, by the row's index."""
        self._grid_metric = self._metric
        """The metric for which `_rows` was built."""
        self._pending_scale: SlicedWork[tuple[Scale, tuple[StateKind, ...]]] | None = None
        """The computation of the next scale, while it is unfinished."""
        self._due_rows: list[int] = []
        """Rows that the current update has yet to rebuild."""
        self._building = False
        """Whether a timer is set that will continue with `_due_rows`."""

    @property
    def metric(self) -> DisplayMetric:
        return self._metric

    def set_metric(self, metric: DisplayMetric) -> None:
        if metric != self._metric:
            self._metric = metric
            self._update_scale(at_once=True)
            self._lay_out(self.node, self.group)

    def show(self, lines: Sequence[Line]) -> None:
        """Replace the nodes and headers. The cursor follows its node or group."""
        node = self.node
        group = self.group
        old_names = set(self.names)
        self._lines = lines
        has_other_nodes = set(self.names) != old_names
        self._update_scale(at_once=has_other_nodes)
        self._lay_out(node, group)

    def _update_scale(self, at_once: bool = False) -> None:
        """Continue to compute the scale and the legend, and use them once they are complete.

        Each call works for only a short slice of time, so that a large fleet does not delay keys. With `at_once`, start
        anew and finish in this call.
        """
        if at_once or self._pending_scale is None:
            self._pending_scale = SlicedWork(self._compute_scale())
        if at_once:
            self._pending_scale.run_all()
        else:
            is_complete = self._pending_scale.run_slice()
            if not is_complete:
                return

        old_legend = (self._scale, self._kinds)
        self._scale, self._kinds = self._pending_scale.result
        self._pending_scale = None
        if (self._scale, self._kinds) != old_legend:
            self.refresh(Region(0, 0, self.size.width, self.HEADER_LINES))

    def _compute_scale(self) -> Work[tuple[Scale, tuple[StateKind, ...]]]:
        """Return the scale, and the states that occur. This generator yields where it can pause.

        It reads all nodes, not only the visible ones, so that colours do not change while scrolling.
        """
        kinds: set[StateKind] = set()
        values: list[float] = []
        read_value = self._metric.value
        # Only a scale without a fixed top depends on the values. Such metrics do not use the node's posture, so
        # `read_value` gets None in its place.
        is_scale_automatic = self._metric.high is None
        for batch in batches(self.names):
            for name in batch:
                status = self._status(name)
                kinds.add(display_state(status).kind)
                value = read_value(status, None) if is_scale_automatic else None
                if value is not None:
                    values.append(value)
            yield
        return fit_scale(self._metric, values), tuple(sorted(kinds))

    def _lay_out(self, node: str | None, group: str | None) -> None:
        """Arrange the tiles anew, and put the cursor back on `node`, or else on the header with the key `group`."""
        width = self.scrollable_content_region.width or 80
        height = max(1, self.size.height - self.HEADER_LINES)
        old_grid = self._grid
        self._grid = heat_layout.arrange_tiles(self._lines, self._metric, width, height)

        # A place is a row and a column.
        place = self._find_header(lambda header: header.key == group) if node is None else self._find_node(node)
        is_node_gone = node is not None and place is None
        if place is None:  # the cursor stays where it is
            last_row = max(0, len(self._grid.rows) - 1)
            place = (min(self.cursor, last_row), self._column)
        row, column = place
        self._column = self._clamp_column(row, column)
        if is_node_gone:  # the selection has changed, even if the cursor is in the same place
            self.post_message(self.Moved())

        # The rows that were built stay valid only for the same metric and the same positions.
        if self._grid_metric != self._metric or not heat_layout.same_positions(old_grid, self._grid):
            self._grid_metric = self._metric
            self._rows.clear()
            self._due_rows.clear()
            self.refresh()
        # Tell the base class the number of rows and the cursor's row. The repaint may take several frames.
        self.reload_lines(len(self._grid.rows), cursor=row, at_once=False)
        if is_node_gone:
            self._note_displaced(node)  # for a moment, keys still act on that node; see the property `node`

    def _clamp_column(self, row: int, column: int) -> int:
        """Return the column closest to `column` in which this row has a tile, or 0 if it has none."""
        if row >= len(self._grid.rows):
            return 0
        last_column = len(self._grid.rows[row].names) - 1
        return max(0, min(column, last_column))

    def _find_header(self, matches: Callable[[GroupHeader], bool]) -> tuple[int, int] | None:
        """Return the row and column of the first matching group header, if there is one."""
        for index, row in enumerate(self._grid.rows):
            if row.group and matches(row.group):
                return index, 0
        return None

    def _find_node(self, name: str) -> tuple[int, int] | None:
        """Return the row and column of a node's tile, or of the folded group that hides it, or None."""
        place = self._grid.place(name)
        if place is None:
            return self._find_header(lambda header: header.folded and name in header.members)
        return place

    @property
    def node(self) -> str | None:
        """The node under the cursor, or None if the row has no tiles.

        If the selected node has only just disappeared, it is still that node, because a key that the user presses now
        was meant for it. The base class remembers it as `removed_key`.
        """
        if isinstance(self.removed_key, str):
            return self.removed_key
        if self.cursor >= len(self._grid.rows):
            return None
        names = self._grid.rows[self.cursor].names
        return names[self._column] if self._column < len(names) else None

    @property
    def group(self) -> str | None:
        """The key of the selected group if its row has only the header, as when it is folded. Otherwise None."""
        if self.cursor >= len(self._grid.rows):
            return None
        row = self._grid.rows[self.cursor]
        if row.group is None or row.names:
            return None
        return row.group.key

    @property
    def names(self) -> list[str]:
        return [line for line in self._lines if isinstance(line, str)]

    @property
    def metrics(self) -> Sequence[DisplayMetric]:
        return METRICS

    def seek(self, name: str) -> None:
        """Select a node, or the header of its folded group."""
        place = self._find_node(name)
        if place is not None:
            self._select_tile(*place)

    def seek_group(self, key: str) -> None:
        place = self._find_header(lambda group: group.key == key)
        if place is not None:
            self._select_tile(*place)

    # ---- lines ----

    def update_lines(self) -> None:
        """Rebuild the visible rows over several frames, and repaint the changed ones."""
        self._update_scale()
        self._forget_hidden_rows()
        # Finish the previous update first, so that the last rows get their turn too.
        unfinished = [index for index in self._due_rows if index in self._rows]
        self._due_rows = unfinished or list(self._rows)
        if not self._building:
            self._build_rows()

    def _forget_hidden_rows(self) -> None:
        first, end = self._visible()
        self._rows = {index: rendered for index, rendered in self._rows.items() if first <= index < end}

    def _build_rows(self) -> None:
        """Rebuild as many due rows as one frame allows, and set a timer for the rest."""
        count = max(1, TILES_PER_FRAME // self._grid.columns)
        batch = self._due_rows[:count]
        self._due_rows = self._due_rows[count:]
        for index in batch:
            rendered = self._build_row(index)
            if rendered != self._rows.get(index):
                self._rows[index] = rendered
                self.repaint_line(index)
        self._building = bool(self._due_rows)
        if self._building:
            self.set_timer(FRAME_INTERVAL, self._build_rows)

    def _build_row(self, index: int) -> list[RenderedRow]:
        """Return the screen lines of a row of tiles. Only the first one has the group's label."""
        grid = self._grid
        row = grid.rows[index]
        metric = self._metric
        cards = []
        for name in row.names:
            status = self._status(name)
            value = metric.value(status, self._posture(name))
            cards.append(heat_layout.format_card(status, value, metric, self._scale, grid))

        label = heat_layout.format_label(row, metric, grid.label)
        if not cards:  # only a header
            return [(label, ())]

        # Each card is a list of lines. A screen line takes one of them from every card.
        first_line, *further_lines = zip(*cards, strict=True)
        margin = ((" " * grid.label, "dim"),)
        return [(label, first_line), *((margin, line) for line in further_lines)]

    def repaint_line(self, index: int) -> None:
        self.refresh_lines(index * self._grid.lines + self.HEADER_LINES, self._grid.lines)

    def cells(self, index: int) -> list[tuple[str, str]]:
        """Return the (title, value) pairs of the selected node or group in a row, for the clipboard."""
        row = self._grid.rows[index]
        if not row.names:
            return group_cells(row.group) if row.group else []
        name = row.names[self._clamp_column(index, self._column)]
        return node_cells(self._status(name), self._posture(name))

    def heading(self, y: int) -> StyledText:
        return heat_layout.format_legend(self._metric, self._scale, self.size.width, self._kinds)

    def render_line(self, y: int) -> Strip:
        """Draw line `y` of the widget. The result is cached until anything that it shows changes."""
        colours = palette(self.app)
        width = self.size.width
        index, line_in_row = divmod(y - self.HEADER_LINES + self.scroll_offset.y, self._grid.lines)
        if y < self.HEADER_LINES or index >= len(self._grid.rows):  # the legend, or the space below the map
            return super().render_line(y)

        if index not in self._rows:
            self._rows[index] = self._build_row(index)
        if line_in_row >= len(self._rows[index]):  # the gap below cards
            return strip((), colours, width)
        rendered = self._rows[index][line_in_row]

        names = self._grid.rows[index].names
        markers = " " * len(names)
        if line_in_row == 0:
            markers = "".join([MARK if self._marked(name) else " " for name in names])
        cursor_column = self._column if index == self.cursor else None

        # `_strips` is the base class's cache. For each `y`, it has all that the line's look depends on, and the line.
        key = (rendered, markers, cursor_column, self.has_focus, width, colours)
        cached_key, line = self._strips.get(y, (None, None))
        if line is None or cached_key != key:
            line = self._draw_tiles(rendered, markers, cursor_column, colours, width)
            self._strips[y] = key, line
        return line

    def _draw_tiles(
        self, rendered: RenderedRow, markers: str, cursor_column: int | None, colours: Palette, width: int
    ) -> Strip:
        """Turn the label and the tiles of one screen line into a strip of `width` cells.

        `markers` has one character for each tile. `cursor_column` is None if the cursor is in another row.
        """
        label, tiles = rendered
        style = colours.style
        cursor_surface = "cursor" if self.has_focus else "cursor-blurred"
        is_label_selected = cursor_column is not None and not tiles
        label_surface = cursor_surface if is_label_selected else "base"
        segments = [Segment(text, style(role, label_surface)) for text, role in label]

        # The cursor is a pair of brackets, and a marker replaces the left one. Both are visible without colour.
        # The right bracket is in the first cell of the next tile.
        after_cursor = None if cursor_column is None else cursor_column + 1
        for column, spans in enumerate(tiles):
            marker = markers[column]
            is_selected = column == cursor_column
            if is_selected:
                segments.append(Segment("▌" if marker == " " else marker, style("primary", cursor_surface)))
            elif column == after_cursor:
                segments.append(Segment("▐", style("primary", cursor_surface)))
            else:
                segments.append(Segment(marker, style("accent")))

            for text, role, surface in spans:
                # A surface named `heat…` is the colour of a state, which stays visible under the cursor.
                if is_selected and not surface.startswith("heat"):
                    surface = cursor_surface
                segments.append(Segment(text, style(role, surface)))

        used = self._grid.label + len(tiles) * self._grid.tile.cells
        if after_cursor == len(tiles) and used < width:  # the last tile is selected
            segments.append(Segment("▐", style("primary", cursor_surface)))
            used += 1
        if used < width:
            segments.append(Segment(" " * (width - used), style("text")))
            used = width
        line = Strip(segments, used)
        return line if used == width else line.crop(0, width)

    def watch_scroll_y(self, old_value: float, new_value: float) -> None:
        super().watch_scroll_y(old_value, new_value)
        self._forget_hidden_rows()

    def on_resize(self, event: events.Resize) -> None:
        self._lay_out(self.node, self.group)

    # ---- cursor ----

    def _select_tile(self, row: int, column: int, preferred: int | None = None) -> None:
        """Move the cursor to a tile. `preferred` is the column for later vertical moves; by default, the new one."""
        if not self._grid.rows:
            return
        old_selection = (self.node, self.group)
        self._column = self._clamp_column(row, column)
        self._preferred_column = self._column if preferred is None else preferred
        if row != self.cursor:
            self.move_cursor(row)
        elif (self.node, self.group) != old_selection:  # the base class does not notice a move within a row
            self.repaint_line(row)
            self.post_message(self.Moved())

    def _step_cursor(self, rows: int = 0, columns: int = 0) -> None:
        """Move the cursor by a number of rows or columns."""
        if not self._grid.rows:
            return
        row, column, preferred = heat_layout.next_position(
            self._grid, self.cursor, self._column, self._preferred_column, row_step=rows, column_step=columns
        )
        self._select_tile(row, column, preferred)

    def action_up(self) -> None:
        self._step_cursor(rows=-1)

    def action_down(self) -> None:
        self._step_cursor(rows=1)

    def action_left(self) -> None:
        self._step_cursor(columns=-1)

    def action_right(self) -> None:
        self._step_cursor(columns=1)

    def advance(self) -> None:
        self.action_right()

    def action_page_up(self) -> None:
        self._step_cursor(rows=-max(1, self.size.height - self.HEADER_LINES - 1))

    def action_page_down(self) -> None:
        self._step_cursor(rows=max(1, self.size.height - self.HEADER_LINES - 1))

    def action_first(self) -> None:
        self._select_tile(0, 0)

    def action_last(self) -> None:
        if self._grid.rows:
            self._select_tile(len(self._grid.rows) - 1, len(self._grid.rows[-1].names) - 1)

    def clicked(self, event: events.Click) -> None:
        """Select the clicked tile. A second click opens it, and a click with a modifier key marks it."""
        row = (event.y - self.HEADER_LINES + self.scroll_offset.y) // self._grid.lines
        if event.y < self.HEADER_LINES or row >= len(self._grid.rows):
            return
        names = self._grid.rows[row].names
        column = self._grid.column(event.x)
        is_on_tile = column is not None and column < len(names)
        if names and not is_on_tile:  # a row that has only a header can be clicked anywhere
            return

        column = column or 0
        was_selected = (row, column) == (self.cursor, self._column)
        self._select_tile(row, column)
        if event.shift or event.ctrl or event.meta:
            self.post_message(self.Marked(extend=event.shift))
        elif was_selected:
            self.post_message(self.Chosen())
