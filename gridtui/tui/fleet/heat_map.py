"""The heat map widget: one tile per node, coloured by a metric."""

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
    """A `MetricPane`. Only visible tiles are built, but the scale covers all nodes."""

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
        super().__init__(id=id)
        self._status = status
        self._marked = marked
        self._posture = posture
        self._lines: Sequence[Line] = ()
        self._metric = METRICS[0]
        self._scale = Scale(0.0, 100.0)
        self._kinds: tuple[StateKind, ...] = ()
        self._grid = heat_layout.arrange_tiles((), self._metric, 80, 24)
        self._column = self._preferred_column = 0
        self._rows: dict[int, list[RenderedRow]] = {}
        self._grid_metric = self._metric
        self._measuring: SlicedWork[tuple[Scale, tuple[StateKind, ...]]] | None = None
        self._due: list[int] = []
        """Rows that the current update has yet to rebuild."""
        self._building = False

    @property
    def metric(self) -> DisplayMetric:
        return self._metric

    def set_metric(self, metric: DisplayMetric) -> None:
        if metric != self._metric:
            self._metric = metric
            self._measure(at_once=True)
            self._lay_out(self.node, self.group)

    def show(self, lines: Sequence[Line]) -> None:
        here = self.node
        group = self.group
        before = set(self.names)
        self._lines = lines
        self._measure(at_once=before != set(self.names))
        self._lay_out(here, group)

    def _measure(self, at_once: bool = False) -> None:
        """Continue computing the scale, or recompute it `at_once`."""
        if at_once or self._measuring is None:
            self._measuring = SlicedWork(self._compute_scale())
        if at_once:
            self._measuring.run_all()
        elif not self._measuring.run_slice():
            return
        before = self._scale, self._kinds
        self._scale, self._kinds = self._measuring.result
        self._measuring = None
        if before != (self._scale, self._kinds):
            self.refresh(Region(0, 0, self.size.width, self.HEADER_LINES))

    def _compute_scale(self) -> Work[tuple[Scale, tuple[StateKind, ...]]]:
        """The scale and states of all nodes, so that colours do not change while scrolling."""
        kinds: set[StateKind] = set()
        values: list[float] = []
        value = self._metric.value
        follows = self._metric.high is None
        for batch in batches(self.names):
            for name in batch:
                status = self._status(name)
                kinds.add(display_state(status).kind)
                if follows and (known := value(status, None)) is not None:
                    values.append(known)
            yield
        return fit_scale(self._metric, values), tuple(sorted(kinds))

    def _lay_out(self, here: str | None, group: str | None) -> None:
        width = self.scrollable_content_region.width or 80
        height = max(1, self.size.height - self.HEADER_LINES)
        before = self._grid
        self._grid = heat_layout.arrange_tiles(self._lines, self._metric, width, height)
        place = self._grid.place(here) if here is not None else self._row(lambda header: header.key == group)
        if place is None and here is not None:
            place = self._row(lambda header: header.folded and here in header.members)
        row, column = place or (min(self.cursor, max(0, len(self._grid.rows) - 1)), self._column)
        self._column = self._clamped(row, column)
        if here is not None and place is None:
            self.post_message(self.Moved())
        if self._grid_metric != self._metric or not heat_layout.same_positions(before, self._grid):
            self._grid_metric = self._metric
            self._rows.clear()
            self._due.clear()
            self.refresh()
        self.reload_lines(len(self._grid.rows), row, at_once=False)
        if here is not None and place is None:
            self._note_displaced(here)

    def _clamped(self, row: int, column: int) -> int:
        return max(0, min(column, len(self._grid.rows[row].names) - 1)) if row < len(self._grid.rows) else 0

    def _row(self, matches: Callable[[GroupHeader], bool]) -> tuple[int, int] | None:
        """The position of the first matching group header."""
        return next(((at, 0) for at, row in enumerate(self._grid.rows) if row.group and matches(row.group)), None)

    @property
    def node(self) -> str | None:
        if isinstance(self.removed_key, str):
            return self.removed_key
        names = self._grid.rows[self.cursor].names if self.cursor < len(self._grid.rows) else ()
        return names[self._column] if self._column < len(names) else None

    @property
    def group(self) -> str | None:
        """The key of the selected group if its row has no tiles."""
        row = self._grid.rows[self.cursor] if self.cursor < len(self._grid.rows) else None
        return row.group.key if row is not None and row.group is not None and not row.names else None

    @property
    def names(self) -> list[str]:
        return [line for line in self._lines if isinstance(line, str)]

    @property
    def metrics(self) -> Sequence[DisplayMetric]:
        return METRICS

    def seek(self, name: str) -> None:
        place = self._grid.place(name)
        if place is None:
            place = self._row(lambda group: group.folded and name in group.members)
        if place is not None:
            self._select_tile(*place)

    def seek_group(self, key: str) -> None:
        place = self._row(lambda group: group.key == key)
        if place is not None:
            self._select_tile(*place)

    # ---- lines ----

    def update_lines(self) -> None:
        """Rebuild the visible rows over several frames, and repaint the changed ones."""
        self._measure()
        first, last = self._visible()
        self._rows = {index: rendered for index, rendered in self._rows.items() if first <= index < last}
        due = [index for index in self._due if index in self._rows]
        self._due = due or list(self._rows)
        if not self._building:
            self._build_rows()

    def _build_rows(self) -> None:
        count = max(1, TILES_PER_FRAME // self._grid.columns)
        batch = self._due[:count]
        self._due = self._due[count:]
        for index in batch:
            rendered = self._build_row(index)
            if rendered != self._rows.get(index):
                self._rows[index] = rendered
                self.repaint_line(index)
        self._building = bool(self._due)
        if self._building:
            self.set_timer(FRAME_INTERVAL, self._build_rows)

    def _build_row(self, index: int) -> list[RenderedRow]:
        grid = self._grid
        row = self._grid.rows[index]
        metric = self._metric
        cards = []
        for name in row.names:
            status = self._status(name)
            value = metric.value(status, self._posture(name))
            cards.append(heat_layout.format_card(status, value, metric, self._scale, grid))
        first, *more = list(zip(*cards, strict=True)) or [()]
        margin = ((" " * grid.label, "dim"),)
        return [(heat_layout.format_label(row, metric, grid.label), first), *((margin, tiles) for tiles in more)]

    def repaint_line(self, index: int) -> None:
        self.refresh_lines(index * self._grid.lines + self.HEADER_LINES, self._grid.lines)

    def cells(self, index: int) -> list[tuple[str, str]]:
        row = self._grid.rows[index]
        if not row.names:
            return group_cells(row.group) if row.group else []
        name = row.names[self._clamped(index, self._column)]
        return node_cells(self._status(name), self._posture(name))

    def heading(self, y: int) -> StyledText:
        return heat_layout.format_legend(self._metric, self._scale, self.size.width, self._kinds)

    def render_line(self, y: int) -> Strip:
        colours = palette(self.app)
        width = self.size.width
        index, part = divmod(y - self.HEADER_LINES + self.scroll_offset.y, self._grid.lines)
        if y < self.HEADER_LINES or index >= len(self._grid.rows):
            return super().render_line(y)
        if index not in self._rows:
            self._rows[index] = self._build_row(index)
        if part >= len(self._rows[index]):
            return strip((), colours, width)
        rendered = self._rows[index][part]
        markers = "".join([MARK if not part and self._marked(name) else " " for name in self._grid.rows[index].names])
        here = self._column if index == self.cursor else None
        key = (rendered, markers, here, self.has_focus, width, colours)
        cached = self._strips.get(y)
        if cached is not None and cached[0] == key:
            return cached[1]
        line = self._tiles(rendered, markers, here, colours, width)
        self._strips[y] = key, line
        return line

    def _tiles(self, rendered: RenderedRow, markers: str, here: int | None, colours: Palette, width: int) -> Strip:
        label, tiles = rendered
        style = colours.style
        lone = here is not None and not tiles
        under = "cursor" if self.has_focus else "cursor-blurred"
        segments = [Segment(text, style(role, under if lone else "base")) for text, role in label]
        used = self._grid.label
        # The cursor is a pair of brackets, and the marker replaces the left one. Both are visible without colour.
        for at, parts in enumerate(tiles):
            marker = markers[at]
            if here == at:
                segments.append(Segment("▌" if marker == " " else marker, style("primary", under)))
            elif here is not None and at == here + 1:
                segments.append(Segment("▐", style("primary", under)))
            else:
                segments.append(Segment(marker, style("accent")))
            for text, role, surface in parts:  # the colour of a problem stays
                segments.append(
                    Segment(text, style(role, surface if here != at or surface.startswith("heat") else under))
                )
            used += self._grid.tile.cells
        if here is not None and tiles and here == len(tiles) - 1 and used < width:
            segments.append(Segment("▐", style("primary", under)))
            used += 1
        if used < width:
            segments.append(Segment(" " * (width - used), style("text")))
            used = width
        line = Strip(segments, used)
        return line if used == width else line.crop(0, width)

    def watch_scroll_y(self, old_value: float, new_value: float) -> None:
        super().watch_scroll_y(old_value, new_value)
        first, last = self._visible()
        self._rows = {index: rendered for index, rendered in self._rows.items() if first <= index < last}

    def on_resize(self, event: events.Resize) -> None:
        self._lay_out(self.node, self.group)

    # ---- cursor ----

    def _select_tile(self, row: int, column: int, preferred: int | None = None) -> None:
        if not self._grid.rows:
            return
        before = self.node, self.group
        same = row == self.cursor
        self._column = self._clamped(row, column)
        self._preferred_column = self._column if preferred is None else preferred
        if not same:
            self.move_cursor(row)
        elif before != (self.node, self.group):
            self.repaint_line(row)
            self.post_message(self.Moved())

    def _step(self, rows: int = 0, columns: int = 0) -> None:
        if self._grid.rows:
            self._select_tile(
                *heat_layout.next_position(self._grid, self.cursor, self._column, self._preferred_column, rows, columns)
            )

    def action_up(self) -> None:
        self._step(rows=-1)

    def action_down(self) -> None:
        self._step(rows=1)

    def action_left(self) -> None:
        self._step(columns=-1)

    def action_right(self) -> None:
        self._step(columns=1)

    def advance(self) -> None:
        self.action_right()

    def action_page_up(self) -> None:
        self._step(rows=-max(1, self.size.height - self.HEADER_LINES - 1))

    def action_page_down(self) -> None:
        self._step(rows=max(1, self.size.height - self.HEADER_LINES - 1))

    def action_first(self) -> None:
        self._select_tile(0, 0)

    def action_last(self) -> None:
        if self._grid.rows:
            self._select_tile(len(self._grid.rows) - 1, len(self._grid.rows[-1].names) - 1)

    def clicked(self, event: events.Click) -> None:
        row = (event.y - self.HEADER_LINES + self.scroll_offset.y) // self._grid.lines
        if event.y < self.HEADER_LINES or row >= len(self._grid.rows):
            return
        names = self._grid.rows[row].names
        column = self._grid.column(event.x)
        if names and (column is None or column >= len(names)):
            return
        again = (row, column or 0) == (self.cursor, self._column)
        self._select_tile(row, column or 0)
        if event.shift or event.ctrl or event.meta:
            self.post_message(self.Marked(event.shift))
        elif again:
            self.post_message(self.Chosen())
