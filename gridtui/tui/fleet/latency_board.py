"""The latency board: statistics and a timeline of round trips, or another metric, for each node.

All rows share one scale and one time axis, so simultaneous events line up. A cell shows the worst value of its time
span, and a lost ping is worse than any value.

The history is loaded in buckets, which are short spans of time, and `split` buckets make one cell. A track is one
series of one node, with a mean and a peak for each bucket. These are NaN where nothing was measured. A node's presence
says whether it was up, down, off on purpose or unseen. The cursor is the point in time that the user has selected.

Styled text is a tuple of spans. A span is a text with its role, such as "dim", which the theme turns into a colour. A
node has `no_data` while it has no current values, as when it is unreachable. Of a metric, `form` formats a value, and
`cells` is the width that this needs.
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
"""The least number of buckets from which a row's statistics are computed: one for each sample of five minutes."""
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
    """The percentage of the time in which the node was up."""


def compute_stats(track: Track, loss: Track, available: float | None = None) -> HistoryStats:
    """Return the statistics of a node's values in `track`, and of its lost pings in `loss`.

    `available` is the percentage of the time in which the node was up. It is only passed on.
    """
    lost = None
    if loss.means:
        lost, _peak = loss.summarise()
    known = sorted(value for value in track.means if not math.isnan(value))
    if not known:
        return HistoryStats(lost=lost, available=available)

    p95 = known[math.ceil(0.95 * len(known)) - 1]
    _mean, peak = track.summarise()
    return HistoryStats(
        minimum=known[0], median=statistics.median(known), p95=p95, maximum=peak, lost=lost, available=available
    )


def list_cells(track: Track, loss: Track, presence: Sequence[Presence], split: int) -> list[float | Presence]:
    """Return what each cell of a node's timeline shows: its peak, infinity for lost pings, or the node's presence."""
    cells: list[float | Presence] = []
    for start in range(0, len(presence), split):
        buckets = slice(start, start + split)
        worst_presence = max(presence[buckets])  # the order is unseen, up, off, down
        if worst_presence > Presence.UP:  # off or down
            cells.append(worst_presence)
        elif any(percent >= MIN_LOSS for percent in loss.means[buckets]):
            cells.append(math.inf)
        else:
            _mean, peak = track.summarise(buckets)
            cells.append(worst_presence if math.isnan(peak) else peak)
    return cells


@dataclass(frozen=True, slots=True)
class BoardLayout:
    """The columns of the board for one width."""

    width: int
    name: int
    """The width of the names."""
    stats: Sequence[str]
    """The names of the visible statistics."""
    cells: int
    """The width of each statistic."""
    timeline: int
    """The width of the timeline."""


def arrange_board(width: int, longest: int, metric: DisplayMetric) -> BoardLayout:
    """Share `width` cells between the names, of which `longest` is the widest, the statistics and the timeline."""
    gap = 2 if width >= 100 else 1
    stat_width = max(metric.cells, 6) + gap
    if width >= 120:
        name_limit = 24
    elif width >= 60:
        name_limit = 14
    else:
        name_limit = 10
    name_width = max(8, min(longest, name_limit))

    stats = list(_COLUMNS)
    if metric.name != "rtt":
        stats.remove("loss")
    space = width - GUTTER - 4  # the state's glyph and the gap before the timeline take two cells each
    min_timeline_width = max(MIN_TIMELINE_WIDTH, 0.4 * width)
    for dropped in _DROP_ORDER:
        if space - name_width - len(stats) * stat_width >= min_timeline_width:
            break
        stats = [stat for stat in stats if stat != dropped]
    if not stats:  # only the names are left to shrink
        name_width = max(4, min(name_width, space - MIN_TIMELINE_WIDTH))

    timeline_width = max(0, space - name_width - len(stats) * stat_width)
    return BoardLayout(width, name=name_width, stats=stats, cells=stat_width, timeline=timeline_width)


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
    """Return the row of a node: its state, name and statistics, and then its timeline, `line`.

    `value` is the metric now, or at the time of the cursor, and is infinite for a lost ping. It goes into the column
    NOW, unless a `word` such as `down` replaces it.
    `depth` is the number of groups around the node.
    """
    quiet_role = "faint" if state.no_data else "dim"
    cells = {"now": word or _format_current_value(value, metric)}
    for column, number in (("min", stats.minimum), ("med", stats.median), ("p95", stats.p95), ("max", stats.maximum)):
        cells[column] = (metric.form(number), "faint" if number is None else quiet_role)

    if stats.lost is None:
        cells["loss"] = (text.UNKNOWN, "faint")
    elif state.no_data or stats.lost < 1:
        cells["loss"] = (rounding.loss(stats.lost), quiet_role)
    else:
        cells["loss"] = (rounding.loss(stats.lost), "critical" if stats.lost >= 20 else "warning")

    had_outage = stats.available not in (None, 100)
    cells["up"] = (format_availability(stats.available), "text" if had_outage else "dim")

    indent = (INDENT * depth)[: layout.name // 2]  # at least half of the column is left for the name
    name_role = "dim" if state.no_data else "text"
    spans = [(f"{indent}{state.glyph} ", state.role), (text.fit_name(name, layout.name - len(indent)), name_role)]
    for column in layout.stats:
        content, role = cells[column]
        spans.append((text.fit(content, layout.cells, right=True), role))
    return (*spans, ("  ", "text"), *line)


def _format_current_value(value: float | None, metric: DisplayMetric) -> Span:
    if value is None:
        return metric.form(value), "faint"
    is_lost = value == math.inf
    return metric.form(value), "critical" if is_lost else "text"


def format_cells(cells: Sequence[float | Presence], scale: Scale, cursor: int | None = None) -> StyledText:
    """Draw the result of `list_cells` with one character per cell. `cursor` is the index of the highlighted cell."""
    bars = [(BARS[step], shade(step)) for step in range(STEPS)]
    # The values at which the second bar and each further one begin.
    edges = [scale.edge(step) for step in range(1, STEPS)]
    presence_signs = {**PRESENCE, Presence.UP: (" ", "text")}

    chars = []
    roles = []
    for cell in cells:
        if isinstance(cell, Presence):
            char, role = presence_signs[cell]
        elif cell == math.inf:
            char = text.LOST
            role = "warning"
        else:
            char, role = bars[bisect_right(edges, cell)]
        chars.append(char)
        roles.append(role)

    if cursor is not None and cells:
        chars[cursor] = chars[cursor].strip() or "│"  # a blank would not show the cursor
        roles[cursor] = "strong"
    return tuple(join_cells(chars, roles))


def format_group(group: GroupHeader, metric: DisplayMetric, layout: BoardLayout) -> StyledText:
    """Return the row of a group: its name, its number of healthy nodes, and its mean or the gateway it is behind."""
    mean = group.means.get(metric.name)
    if group.gateway:
        note = format_problems(group)  # for such a group, the text is `behind GATEWAY`
    elif mean is not None:
        note = "mean " + metric.form(mean)
    else:
        note = ""

    title = text.plain(group.label)
    title_width = max(layout.name + 2, text.width(title))  # at least as wide as a node's glyph and name
    title_role = "text" if group.gateway else "title"
    health, health_role = format_health(group)
    return ((text.fit(title, title_width), title_role), (f"  {health}", health_role), ("  " + text.plain(note), "dim"))


def _find_value_at(track: Track, loss: Track, buckets: slice) -> float | None:
    """Return the peak in these buckets. Without one, return infinity if pings were lost, and otherwise None."""
    _mean, peak = track.summarise(buckets)
    if not math.isnan(peak):
        return peak
    mean_loss, _peak = loss.summarise(buckets)
    return math.inf if mean_loss > 0 else None


def _describe_missing_value(status: Status, state: DisplayState, metric: DisplayMetric) -> Span | None:
    """Return the word that stands for a node's current value, such as `down` or `lost`, or None to show the value."""
    if state.no_data:
        return STATE_LABELS[state.kind], state.role
    if metric.name != "rtt":
        return None

    trips = status.trips
    if trips.method is PingMethod.LOCAL:  # the node is this machine
        return "local", "dim"
    if trips.last is None and trips.sent:  # the latest ping got no reply
        role = "critical" if trips.received else "faint"  # a node that never replies may just block pings
        return "lost", role
    return None


def _create_empty_timeline() -> Timeline:
    return Timeline(Window(first=0, length=0, step=1.0))


class LatencyBoard(FleetLines):
    """Shows the history of one metric, with one row per node. This is a `MetricPane`.

    Only the visible nodes are loaded, and they decide the scale.
    """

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
        self._timeline = _create_empty_timeline()
        self._axis = TimeAxis(self._timeline.window)
        self._rows: dict[str, tuple[HistoryStats, StyledText]] = {}
        """The statistics and the drawn timeline of each node, cached until the history or the layout changes."""
        self._board_layout = arrange_board(width=80, longest=8, metric=self._metric)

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
        """The history that the board needs: the current metric of the visible nodes."""
        first, last = self._visible()
        visible_lines = self._lines[first:last]  # each is a node's name or a `GroupHeader`
        names = tuple(sorted(line for line in visible_lines if isinstance(line, str)))
        return PlotRequest(
            nodes=names,
            series=list_series(self._metric.name),
            cells=self._board_layout.timeline,
            interval=INTERVAL,
            split=self._split,
        )

    @property
    def _split(self) -> int:
        """The number of buckets in one cell."""
        return math.ceil(MIN_BUCKETS / max(1, self._board_layout.timeline))

    def set_timeline(self, timeline: Timeline, axis: TimeAxis) -> None:
        """Show the loaded history, and fit the scale to it."""
        bucket_count = timeline.window.length
        if bucket_count != self._split * self._board_layout.timeline:
            return  # loaded for another width
        # The cached rows show the history and the cursor, so a change of either makes them invalid.
        if timeline is not self._timeline or axis.cursor != self._axis.cursor:
            peaks = (timeline.track(name, self._metric.name).peaks for name in timeline.nodes)
            self._scale = fit_scale(self._metric, chain.from_iterable(peaks))
            self._rows = {}
        self._timeline = timeline
        self._axis = axis
        header = Region(0, 0, self.size.width, self.HEADER_LINES)
        self.refresh(header)
        self.update_lines()  # repaints the rows that have changed

    def parts(self, index: int) -> StyledText:
        """Return the text of a row, which is a group's header or a node.

        A node's statistics and timeline are empty until its history is loaded. The column NOW shows the value at the
        cursor if that is in view, and otherwise the current one.
        """
        line = self._lines[index]
        layout = self._board_layout
        metric = self._metric
        if isinstance(line, GroupHeader):
            return format_group(line, metric, layout)

        name = line
        status = self._status(name)
        timeline = self._timeline
        track = timeline.track(name, metric.name)
        loss = timeline.track(name, "loss") if metric.name == "rtt" else Track()
        cursor_buckets = self._axis.locate_cursor(self._split)  # a slice, or None if no cursor is in view

        if name not in self._rows and name in timeline.nodes:
            self._rows[name] = self._draw_history(name, track, loss, cursor_buckets)
        stats, drawn_timeline = self._rows.get(name, (HistoryStats(), ()))

        state = display_state(status)
        if cursor_buckets:
            value = _find_value_at(track, loss, cursor_buckets)
            word = None
        else:
            security_scan = None  # no metric of the board needs it
            value = metric.value(status, security_scan)
            word = _describe_missing_value(status, state, metric)
        return format_row(name, state, value, stats, drawn_timeline, metric, layout, word, self._depths[index])

    def _draw_history(
        self, name: str, track: Track, loss: Track, cursor_buckets: slice | None
    ) -> tuple[HistoryStats, StyledText]:
        """Return the statistics and the drawn timeline of a node whose history is loaded."""
        cells = list_cells(track, loss, self._timeline.list_presence(name), self._split)
        stats = compute_stats(track, loss, self._timeline.measure_availability([name]))
        cursor_cell = cursor_buckets.start // self._split if cursor_buckets else None
        return stats, format_cells(cells, self._scale, cursor_cell)

    def heading(self, y: int) -> StyledText:
        """Return a line above the rows: the legend (0), the times (1), or the column titles and the time axis (2)."""
        if y == 0:
            return self._format_legend()

        layout = self._board_layout
        titles = " " * (GUTTER + 2) + text.fit("NODE", layout.name)
        for stat in layout.stats:
            title = "cursor" if stat == "now" and self._axis.cursor else stat
            titles += text.fit(title.upper(), layout.cells, right=True)
        titles += "  "

        baseline: Sequence[Span] = ()
        times = ""
        if self._axis.window.length:  # some history is loaded
            # The axis shows no outages, because each row shows its own.
            baseline, times = draw_axis(replace(self._axis, presence=()), self._split)
        if y == 1:
            return ((" " * len(titles) + times, "header"),)
        return ((titles, "header"), *baseline)

    def _format_legend(self) -> StyledText:
        """Return the heat map's legend without `· unknown` at its end. For round trips, `× lost` takes that place."""
        legend = heat_layout.format_legend(self._metric, self._scale, self.size.width)
        last_text, _role = legend[-1]
        if not last_text.strip().startswith(text.UNKNOWN):  # there was no room for it
            return legend
        if self._metric.name == "rtt":
            return (*legend[:-1], ("   × lost", "warning"))
        return legend[:-1]

    def on_resize(self, event: events.Resize) -> None:
        self.lay_out()
        self.post_message(Plot.Resized())

    def lay_out(self) -> None:
        """Fit the columns to the widget's width, and repaint. History that was loaded for another width is dropped."""
        layout = arrange_board(self.scrollable_content_region.width or 80, self.name_width, self._metric)
        if layout.timeline != self._board_layout.timeline:
            self._timeline = _create_empty_timeline()
            self._axis = TimeAxis(self._timeline.window)
        self._board_layout = layout
        self._rows = {}
        # The base class caches the drawn rows and their text.
        self._strips.clear()
        self._line_cache.clear()
        self.refresh()
