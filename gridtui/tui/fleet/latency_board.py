"""The latency board: statistics and a timeline of round trips, or another metric, for each node.

All rows share one scale and one time axis, so simultaneous events line up. A cell shows the worst value of its time span, and a lost ping
is worse than any value.
"""

from __future__ import annotations

import math
import time
from bisect import bisect_left, bisect_right
from collections.abc import Callable, Sequence
from dataclasses import dataclass

from textual import events
from textual.geometry import Region

from ...model import PingMethod, Status
from ..kit import text
from ..kit.braille import STEPS, Scale, round_interval, time_axis
from ..kit.states import STATE_LABELS, DisplayState, display_state
from ..kit.text import Span, StyledText
from . import heat_layout, rounding
from .columns import GUTTER, INDENT
from .heat_layout import BARS, shade
from .metrics import BY_NAME, WITH_HISTORY, DisplayMetric, fit_scale
from .order import GroupHeader
from .rows import format_health, format_problems
from .table import FleetLines

MIN_TIMELINE_WIDTH = 16
"""Statistics columns are dropped to keep this width, and at least 40 % of the line."""

Timeline = Sequence[float | None]
"""One value per cell. Infinity is a lost ping, None a missing value."""
_COLUMNS = ("now", "min", "med", "p95", "max", "loss")
_DROP_ORDER = ("min", "max", "med", "p95", "loss", "now")
"""The order in which columns are dropped in narrow terminals."""


@dataclass(frozen=True, slots=True)
class HistoryStats:
    """Statistics of a history; None without data. `lost` is a percentage of the pings sent."""

    now: float | None
    """The latest value; infinite if that ping was lost."""
    minimum: float | None = None
    median: float | None = None
    p95: float | None = None
    """The 95th percentile, by nearest rank."""
    maximum: float | None = None
    lost: float | None = None


def compute_stats(values: Sequence[float]) -> HistoryStats:
    """`values` is oldest first. Infinity is a lost ping, NaN a missing value."""
    known = sorted([value for value in values if value == value])
    if not known:
        return HistoryStats(None)
    last = values[-1] if values[-1] == values[-1] else None
    count = bisect_left(known, math.inf)
    if not count:
        return HistoryStats(last, lost=100.0)
    middle = count // 2
    median = known[middle] if count % 2 else (known[middle - 1] + known[middle]) / 2
    return HistoryStats(
        last,
        known[0],
        median,
        known[min(count - 1, max(0, math.ceil(0.95 * count) - 1))],
        known[count - 1],
        100.0 * (len(known) - count) / len(known),
    )


def cell_span(seconds: float) -> float:
    """Round a cell's time span up: to whole seconds, or above a minute to a tick interval."""
    return float(math.ceil(seconds - 1e-9)) if seconds <= 60 else round_interval(seconds)


def bucket_values(values: Sequence[float], interval: float, now: float, width: int, step: float) -> list[float | None]:
    """Bucket the latest values into `cells` cells of `step` seconds, ending at `now`.

    Cells start at multiples of `step`, so a value stays in its cell and the timeline scrolls by whole cells.
    """
    out: list[float | None] = [None] * width
    if interval <= 0 or step <= 0 or width <= 0 or not values:
        return out
    # Mapping NaN to -inf allows a plain `max`, which is ten times faster than comparing in a loop.
    worst = [value if value == value else -math.inf for value in values]
    newest = math.floor(now / interval)
    oldest = newest - len(worst) + 1
    ratio = step / interval
    first = math.floor(now / step) - width + 1
    start = math.ceil(first * ratio - 1e-9)
    # Skip the cells before the oldest value.
    skip = max(0, math.floor((oldest - 1) / ratio) - first - 1)
    if skip:
        start = math.ceil((first + skip) * ratio - 1e-9)
    for cell in range(min(skip, width), width):
        end = math.ceil((first + cell + 1) * ratio - 1e-9)
        if start > newest:
            break
        # A value covers the time since the previous one, so cells in between take the later value.
        if start >= oldest:
            value = max(worst[start - oldest : end - oldest]) if end > start + 1 else worst[start - oldest]
        elif end > oldest:
            value = max(worst[: end - oldest])
        else:
            start = end
            continue
        out[cell] = None if value == -math.inf else value
        start = end
    return out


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
    cells = max(metric.cells, 4) + (2 if width >= 100 else 1)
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


def format_titles(layout: BoardLayout, step: float) -> StyledText:
    """The column titles and the time axis."""
    label = " " * (GUTTER + 2) + text.fit("NODE", layout.name)
    label += "".join(text.fit(name.upper(), layout.cells, right=True) for name in layout.stats)
    return ((label + "  ", "header"), (time_axis(layout.timeline, step), "header"))


def format_row(
    name: str,
    state: DisplayState,
    stats: HistoryStats,
    line: Timeline,
    metric: DisplayMetric,
    scale: Scale,
    layout: BoardLayout,
    local: bool = False,
    depth: int = 0,
) -> StyledText:
    """Lost pings are dimmed for a node that is down, where they add no information."""
    indent = (INDENT * depth)[: layout.name // 2]
    parts: list[Span] = [(f"{indent}{state.glyph} ", state.role)]
    parts.append((text.fit(name, layout.name - len(indent)), "dim" if state.no_data else "text"))
    parts += [_format_stat(column, state, stats, metric, layout, local) for column in layout.stats]
    parts.append(("  ", "text"))
    lost = "faint" if state.no_data else "critical"
    run, role = "", ""
    steps = [(BARS[step], shade(step)) for step in range(STEPS)]
    edges = [scale.edge(step) for step in range(1, STEPS)]
    for value in line:
        if value is None:
            glyph, here = " ", role
        elif value == math.inf:
            glyph, here = text.LOST, lost
        else:
            glyph, here = steps[bisect_right(edges, value)]
        if here != role and run:
            parts.append((run, role or "text"))
            run = ""
        run, role = run + glyph, here
    parts.append((run, role or "text"))
    return tuple(parts)


def _format_stat(
    column: str, state: DisplayState, stats: HistoryStats, metric: DisplayMetric, layout: BoardLayout, local: bool
) -> Span:
    if column == "loss":
        if stats.lost is None or local:
            return text.fit(text.UNKNOWN, layout.cells, right=True), "faint"
        label = rounding.loss(stats.lost)
        role = "faint" if state.no_data else "dim" if stats.lost < 1 else "critical" if stats.lost >= 20 else "warning"
        return text.fit(label, layout.cells, right=True), role
    values = {"now": stats.now, "min": stats.minimum, "med": stats.median, "p95": stats.p95, "max": stats.maximum}
    value = values[column]
    label, role = metric.form(value), "faint" if value is None or state.no_data else "text"
    if column == "now":
        if state.no_data:
            label, role = STATE_LABELS[state.kind], state.role
        elif local and metric.name == "rtt":
            label, role = "local", "dim"
        elif value == math.inf:
            role = "critical" if stats.maximum is not None else "faint"
    elif value is not None and not state.no_data:
        role = "dim"
    return text.fit(label, layout.cells, right=True), role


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
    """A `MetricPane`. The scale and the time axis cover the visible nodes only."""

    HEADER_LINES = 2

    def __init__(
        self,
        status: Callable[[str], Status],
        history: Callable[[str, str], Sequence[float]],
        interval: Callable[[str, str], float],
        clock: Callable[[], float] = time.time,
        marked: Callable[[str], bool] = lambda name: False,
        *,
        id: str | None = None,
    ) -> None:
        """`history(node, metric)` returns values, oldest first, and `interval(node, metric)` the seconds between them."""
        super().__init__(status, marked, id=id)
        self._history = history
        self._interval = interval
        self._clock = clock
        self._metric = BY_NAME["rtt"]
        self._scale = Scale(0.0001, 0.001, log=True)
        self._step = 1.0
        self._values: dict[str, Sequence[float]] = {}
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
            self._values.clear()
            self.lay_out()
            self.update_lines()

    # ---- lines ----

    def update_lines(self) -> None:
        self._measure(self._visible_names())
        super().update_lines()

    def _visible_names(self) -> list[str]:
        first, last = self._visible()
        return [line for line in self._lines[first:last] if isinstance(line, str)]

    def _measure(self, names: Sequence[str]) -> None:
        """Update the scale and the time span of a cell."""
        series, width = self._metric.series, max(1, self._board_layout.timeline)
        values: list[float] = []
        longest, least = 0.0, 1e9
        self._values = {name: self._history(name, series) for name in names}
        for name, found in self._values.items():
            if found:
                interval = self._interval(name, self._metric.name)
                longest, least = max(longest, len(found) * interval), min(least, interval)
                values += found
        step = cell_span(max(longest / width, min(least, 1.0)))
        measured = fit_scale(self._metric, values)
        if (step, measured) != (self._step, self._scale):
            self._step, self._scale = step, measured
            self._line_cache.clear()
            self.refresh(Region(0, 0, self.size.width, self.HEADER_LINES))

    def parts(self, index: int) -> StyledText:
        line, layout = self._lines[index], self._board_layout
        if isinstance(line, GroupHeader):
            return format_group(line, self._metric, layout)
        status, series = self._status(line), self._metric.series
        values = self._values[line] if line in self._values else self._history(line, series)
        stats = compute_stats(values)
        timeline = bucket_values(
            values, self._interval(line, self._metric.name), self._clock(), layout.timeline, self._step
        )
        local = status.trips.method is PingMethod.LOCAL
        state, depth = display_state(status), self._depths[index]
        return format_row(line, state, stats, timeline, self._metric, self._scale, layout, local, depth)

    def heading(self, y: int) -> StyledText:
        if y:
            return format_titles(self._board_layout, self._step)
        parts = heat_layout.format_legend(self._metric, self._scale, self.size.width)
        lost = (("   × lost", "critical"),) if self._metric.name == "rtt" else ()
        return (*parts[:-1], *lost) if parts and parts[-1][0].strip().startswith("·") else parts

    def on_resize(self, event: events.Resize) -> None:
        self.lay_out()

    def lay_out(self) -> None:
        self._board_layout = arrange_board(self.scrollable_content_region.width or 80, self.name_width, self._metric)
        self._strips.clear()
        self._measure(self._visible_names())
        self._line_cache.clear()
        self.refresh()
