"""The latency board: statistics and a timeline of round trips, or another metric, for each node.

All rows share one scale and one time axis, so simultaneous events line up. A cell shows the worst value of its time span, and a lost ping
is worse than any value.
"""

from __future__ import annotations

import math
import statistics
from bisect import bisect_right
from collections.abc import Callable, Sequence
from dataclasses import dataclass, replace
from itertools import chain

from textual import events
from textual.geometry import Region

from ...model import PingMethod, Status
from ...monitor.history import Presence
from ...monitor.timeline import Timeline, Track, Window
from ..history.plots import PlotRequest
from ..kit import text
from ..kit.braille import STEPS, Scale
from ..kit.chart import MIN_LOSS, PRESENCE, TimeAxis, draw_axis, format_availability, join_cells
from ..kit.plot import Plot
from ..kit.states import STATE_LABELS, DisplayState, display_state
from ..kit.text import Span, StyledText
from . import heat_layout, rounding
from .columns import GUTTER, INDENT
from .heat_layout import BARS, shade
from .metrics import BY_NAME, WITH_HISTORY, DisplayMetric, fit_scale, list_series
from .order import GroupHeader
from .rows import format_health, format_problems
from .table import FleetLines

MIN_TIMELINE_WIDTH = 16
"""Statistics columns are dropped to keep this width, and at least 40 % of the line."""
INTERVAL = 5.0
"""Seconds between two loads, about the time of a cell. The column NOW follows every sample."""
MIN_BUCKETS = 150
"""For the statistics of a row: one for every sample of five minutes."""
_COLUMNS = ("now", "min", "med", "p95", "max", "loss", "up")
_DROP_ORDER = ("min", "max", "med", "p95", "up", "loss", "now")
"""The order in which columns are dropped in narrow terminals."""


@dataclass(frozen=True, slots=True)
class HistoryStats:
    """Statistics of a node's buckets; None without data."""

    minimum: float | None = None
    median: float | None = None
    p95: float | None = None
    """The 95th percentile, by nearest rank."""
    maximum: float | None = None
    lost: float | None = None
    """A percentage of the pings sent."""
    available: float | None = None


def compute_stats(track: Track, loss: Track, available: float | None = None) -> HistoryStats:
    lost = loss.summarise()[0] if loss.means else None
    known = sorted(value for value in track.means if value == value)
    if not known:
        return HistoryStats(lost=lost, available=available)
    p95 = known[math.ceil(0.95 * len(known)) - 1]
    return HistoryStats(known[0], statistics.median(known), p95, track.summarise()[1], lost, available)


def list_cells(track: Track, loss: Track, presence: Sequence[Presence], split: int) -> list[float | Presence]:
    """Return each cell's peak, infinity for lost pings, or else the node's presence."""
    cells: list[float | Presence] = []
    for at in range(0, len(presence), split):
        buckets = slice(at, at + split)
        peak = track.summarise(buckets)[1]
        worst = max(presence[buckets])
        is_lost = any(percent >= MIN_LOSS for percent in loss.means[buckets])
        cells.append(worst if worst > Presence.UP else math.inf if is_lost else peak if peak == peak else worst)
    return cells


@dataclass(frozen=True, slots=True)
class BoardLayout:
    """The columns of the board for one width."""

    width: int
    name: int
    stats: Sequence[str]
    """The names of the visible statistics."""
    cells: int
    """The width of each statistic."""
    timeline: int


def arrange_board(width: int, longest: int, metric: DisplayMetric) -> BoardLayout:
    cells = max(metric.cells, 6) + (2 if width >= 100 else 1)
    name = max(8, min(longest, 24 if width >= 120 else 14 if width >= 60 else 10))
    names = [column for column in _COLUMNS if column != "loss" or metric.name == "rtt"]
    rest = width - GUTTER - 4
    for column in _DROP_ORDER:
        if rest - name - len(names) * cells >= max(MIN_TIMELINE_WIDTH, 0.4 * width):
            break
        names = [name for name in names if name != column]
    name = max(4, min(name, rest - MIN_TIMELINE_WIDTH)) if not names else name
    space = rest - name - len(names) * cells
    return BoardLayout(width, name, names, cells, max(0, space))


def format_row(
    name: str,
    state: DisplayState,
    value: float | None,
    stats: HistoryStats,
    line: StyledText,
    metric: DisplayMetric,
    layout: BoardLayout,
    word: Span | None = None,
    depth: int = 0,
) -> StyledText:
    """`value` is that of now or of the cursor, and infinite for a lost ping. A `word` replaces it."""
    indent = (INDENT * depth)[: layout.name // 2]
    parts: list[Span] = [(f"{indent}{state.glyph} ", state.role)]
    parts.append((text.fit(name, layout.name - len(indent)), "dim" if state.no_data else "text"))
    lost = stats.lost
    quiet = "faint" if state.no_data else "dim"
    values = {"min": stats.minimum, "med": stats.median, "p95": stats.p95, "max": stats.maximum}
    cells = {column: (metric.form(value), "faint" if value is None else quiet) for column, value in values.items()}
    cells["now"] = word or (
        metric.form(value),
        "faint" if value is None else "critical" if value == math.inf else "text",
    )
    role = quiet if state.no_data or (lost or 0) < 1 else "critical" if (lost or 0) >= 20 else "warning"
    cells["loss"] = (text.UNKNOWN, "faint") if lost is None else (rounding.loss(lost), role)
    cells["up"] = format_availability(stats.available), "dim" if stats.available in (None, 100) else "text"
    parts += [(text.fit(cells[column][0], layout.cells, right=True), cells[column][1]) for column in layout.stats]
    return (*parts, ("  ", "text"), *line)


def format_cells(cells: Sequence[float | Presence], scale: Scale, cursor: int | None = None) -> StyledText:
    steps = [(BARS[step], shade(step)) for step in range(STEPS)]
    edges = [scale.edge(step) for step in range(1, STEPS)]
    signs = {**PRESENCE, Presence.UP: (" ", "text")}
    spans = [
        signs[cell]
        if isinstance(cell, Presence)
        else (text.LOST, "warning")
        if cell == math.inf
        else steps[bisect_right(edges, cell)]
        for cell in cells
    ]
    if cursor is not None and spans:
        spans[cursor] = spans[cursor][0].strip() or "│", "strong"
    return tuple(join_cells([char for char, _ in spans], [role for _, role in spans]))


def format_group(group: GroupHeader, metric: DisplayMetric, layout: BoardLayout) -> StyledText:
    """A group's name, number of healthy nodes and mean."""
    mean = group.means.get(metric.name)
    more = format_problems(group) if group.gateway else f"mean {metric.form(mean)}" if mean is not None else ""
    health, role = format_health(group)
    title = text.plain(group.label)
    return (
        (text.fit(title, max(layout.name + 2, text.width(title))), "text" if group.gateway else "title"),
        (f"  {health}", role),
        (f"  {text.plain(more)}", "dim"),
    )


class LatencyBoard(FleetLines):
    """A `MetricPane`. Only the visible nodes are loaded, and they decide the scale."""

    HEADER_LINES = 3

    def __init__(
        self,
        status: Callable[[str], Status],
        marked: Callable[[str], bool] = lambda name: False,
        *,
        id: str | None = None,
    ) -> None:
        super().__init__(status, marked, id=id)
        self._metric = BY_NAME["rtt"]
        self._scale = Scale(0.0001, 0.001, log=True)
        self._timeline = Timeline(Window(0, 0, 1.0))
        self._axis = TimeAxis(self._timeline.window)
        self._rows: dict[str, tuple[HistoryStats, StyledText]] = {}
        self._board_layout = arrange_board(80, 8, self._metric)

    @property
    def metric(self) -> DisplayMetric:
        return self._metric

    @property
    def metrics(self) -> Sequence[DisplayMetric]:
        return WITH_HISTORY

    def set_metric(self, metric: DisplayMetric) -> None:
        if metric != self._metric and metric in WITH_HISTORY:
            self._metric = metric
            self.lay_out()

    @property
    def request(self) -> PlotRequest:
        first, last = self._visible()
        names = tuple(sorted(line for line in self._lines[first:last] if isinstance(line, str)))
        return PlotRequest(names, list_series(self._metric.name), self._board_layout.timeline, INTERVAL, self._split)

    @property
    def _split(self) -> int:
        return math.ceil(MIN_BUCKETS / max(1, self._board_layout.timeline))

    def set_timeline(self, timeline: Timeline, axis: TimeAxis) -> None:
        if timeline.window.length != self._split * self._board_layout.timeline:
            return  # loaded for another width
        if timeline is not self._timeline or axis.cursor != self._axis.cursor:
            peaks = (timeline.track(name, self._metric.name).peaks for name in timeline.nodes)
            self._scale = fit_scale(self._metric, chain.from_iterable(peaks))
            self._rows = {}
        self._timeline = timeline
        self._axis = axis
        self.refresh(Region(0, 0, self.size.width, self.HEADER_LINES))
        self.update_lines()

    def parts(self, index: int) -> StyledText:
        line = self._lines[index]
        layout = self._board_layout
        metric = self._metric
        if isinstance(line, GroupHeader):
            return format_group(line, metric, layout)
        status = self._status(line)
        timeline = self._timeline
        cursor = self._axis.locate_cursor(self._split)
        track = timeline.track(line, metric.name)
        loss = timeline.track(line, "loss" * (metric.name == "rtt"))
        if line not in self._rows and line in timeline.nodes:
            cells = list_cells(track, loss, timeline.list_presence(line), self._split)
            stats = compute_stats(track, loss, timeline.measure_availability([line]))
            self._rows[line] = stats, format_cells(cells, self._scale, cursor.start // self._split if cursor else None)
        state = display_state(status)
        value = metric.value(status, None)
        word = None
        if cursor:
            peak = track.summarise(cursor)[1]
            value = peak if peak == peak else math.inf if loss.summarise(cursor)[0] > 0 else None
        elif state.no_data:
            word = STATE_LABELS[state.kind], state.role
        elif metric.name == "rtt" and status.trips.method is PingMethod.LOCAL:
            word = "local", "dim"
        elif metric.name == "rtt" and value is None and status.trips.sent:
            word = "lost", "critical" if status.trips.received else "faint"
        stats, spans = self._rows.get(line, (HistoryStats(), ()))
        return format_row(line, state, value, stats, spans, metric, layout, word, self._depths[index])

    def heading(self, y: int) -> StyledText:
        layout = self._board_layout
        if not y:
            parts = heat_layout.format_legend(self._metric, self._scale, self.size.width)
            lost = (("   × lost", "warning"),) if self._metric.name == "rtt" else ()
            return (*parts[:-1], *lost) if parts and parts[-1][0].strip().startswith("·") else parts
        names = ("cursor" if name == "now" and self._axis.cursor else name for name in layout.stats)
        titles = " " * (GUTTER + 2) + text.fit("NODE", layout.name)
        titles += "".join(text.fit(name.upper(), layout.cells, right=True) for name in names) + "  "
        baseline, labels = (
            draw_axis(replace(self._axis, presence=()), self._split) if self._axis.window.length else ([], "")
        )
        return ((" " * len(titles) + labels, "header"),) if y == 1 else ((titles, "header"), *baseline)

    def on_resize(self, event: events.Resize) -> None:
        self.lay_out()
        self.post_message(Plot.Resized())

    def lay_out(self) -> None:
        layout = arrange_board(self.scrollable_content_region.width or 80, self.name_width, self._metric)
        if layout.timeline != self._board_layout.timeline:
            self._timeline = Timeline(Window(0, 0, 1.0))
            self._axis = TimeAxis(self._timeline.window)
        self._board_layout = layout
        self._rows = {}
        self._strips.clear()
        self._line_cache.clear()
        self.refresh()
