"""Load the timeline for a page's plots in a thread, and zoom, pan and point at it.

A timeline has the values of some series (metrics) for some nodes, in buckets of equal duration. It also has the nodes'
presence (up, down or not watched) in each bucket, and marks for events such as reboots and alerts. A cell is one column
of the terminal. The time view is the period and the cursor, which all pages share.

The time view has the length of the period (`seconds`, also called the range) and its end (`until`), which is None while
the plots follow the clock. Just after a first start, the plots show less than the range (`shown_seconds`). The view's
`cursor` is the moment that the user points at, or None. A chunk is a piece of a line, made of (text, style name) pairs.
"""

from __future__ import annotations

import asyncio
import math
import time
from collections.abc import Callable, Mapping, Sequence
from dataclasses import replace
from typing import TYPE_CHECKING, NamedTuple

from textual.screen import Screen

from ...errors import GridtuiError, UsageError
from ...monitor.history import LiveHistory, Presence
from ...monitor.timeline import Mark, Timeline, Window
from ..context import DashboardContext, get_context
from ..kit.bars import GAP, TextLine
from ..kit.chart import MARKS, PRESENCE, PRESENCE_LABELS, TimeAxis, describe_period, explain_sign
from ..kit.slices import batches
from ..kit.text import StyledText, plain, total_width
from .absence import KEEP_RECORDING, lacks_background_monitor
from .time_view import RANGES, TimeView
from .watcher import describe_failure, read_team_timeline

if TYPE_CHECKING:
    from ...monitor.recorder.excerpt import Excerpt, HistoryRequest
    from ...nodes.team_history import TeamHistory

MAX_INTERVAL = 60.0
"""Seconds between two loads of a long range. The recording is written that often."""
BACKOFF_FACTOR = 100
"""After a load, wait this many times its CPU time before repeating it unasked. That limits it to 1 % of a core."""
DEFAULT_CELLS = 30
"""The assumed width of a plot while the page requests none."""
WIDEST_PLOT = 200
"""The cells for which history is fetched before a plot's width is known."""
MAX_ASKED = 4
"""A page has at most so many requests to the team's watcher under way, however fast the user zooms or scrolls."""
_UNWATCHED_AT_CURSOR: StyledText = ((PRESENCE_LABELS[Presence.UNSEEN], "dim"),)
_UNWATCHED_IN_LEGEND = explain_sign(PRESENCE[Presence.UNSEEN], PRESENCE_LABELS[Presence.UNSEEN])


class PlotRequest(NamedTuple):
    """What a page plots now. Without cells, it plots nothing."""

    nodes: tuple[str, ...] = ()
    series: frozenset[str] = frozenset()
    cells: int = 0
    interval: float = 2.0
    """The least seconds between loads while only time passes."""
    split: int = 2
    """Buckets per cell."""


class PagePlots:
    """Loads the data for the plots of one page, and handles the keys that move through time.

    The page puts `bar` among its widgets, calls `update` whenever its request may have changed, and draws in `on_draw`.
    """

    def __init__(self, page: Screen[None], request: Callable[[], PlotRequest], on_draw: Callable[[], None]) -> None:
        self._page = page
        self._request = request
        self._on_draw = on_draw
        self.bar = TextLine(surface="raised", cut=True, id="time")
        self.timeline = Timeline(Window(first=0, length=0, step=1.0))  # empty until the first load
        self.note = ""
        """The text that a plot shows if it has no values."""
        self._loaded_for: tuple[object, ...] = ()
        """The request and the period of the latest load."""
        self._label = ""
        """The length of `timeline` in words."""
        self._split = 2
        """The buckets per cell in `timeline`."""
        self._now = 0.0
        """The time at which `timeline` was loaded."""
        self._refresh_at = 0.0
        """The monotonic time at which the same request is loaded again."""
        self._backoff_ends_at = 0.0
        """The monotonic time at which the wait of `BACKOFF_FACTOR` ends."""
        self._error = ""
        self._axis: TimeAxis | None = None
        """The axis that was drawn last."""
        self.is_loading = False
        self._asked: list[HistoryRequest] = []
        """The requests to the team's watcher that are under way."""
        self._awaited_watcher = ""
        """The name of the watcher, if `timeline` lacks its history only because its answer has not come yet."""
        self._watcher_failure: Sequence[StyledText] = ()

    @property
    def _context(self) -> DashboardContext:
        return get_context(self._page)

    # ---- loading ----

    def update(self, changed: bool = False) -> None:
        """Start a load if the request or the period has changed, or if the data is due for a refresh.

        `changed` says that a node's state has changed. The refresh then waits only for the end of the backoff.
        """
        context = self._context
        request = self._request()
        view = context.time_view
        replay = context.feed.replay
        if changed:
            self._refresh_at = min(self._refresh_at, self._backoff_ends_at)
        if not request.cells or self.is_loading:
            return

        replay_position = None
        if replay:
            # Round the replay's time down to half a cell, so that only a visible move causes a load.
            half_cells_per_period = request.cells * 2
            replay_position = replay.time * half_cells_per_period // view.shown_seconds
        wanted = (request, view.shown_seconds, view.until, replay_position)
        if wanted != self._loaded_for or time.monotonic() >= self._refresh_at:
            self.is_loading = True
            self._loaded_for = wanted
            self._page.run_worker(self._load(request), group="plots")

    async def _load(self, request: PlotRequest) -> None:
        """Read the timeline from memory and from the recording, and draw it.

        If the files cannot be read, the plots show what is in memory, and the bar shows the error. This never waits
        for the team's watcher: its answer causes another load.
        """
        context = self._context
        view = context.time_view
        fleet = context.fleet
        now = context.clock()
        in_memory: dict[str, LiveHistory] = {}  # the nodes' recent values; filled below, before `read` runs
        window = Window.ending(view.until or now, view.shown_seconds, request.cells, request.split)
        label = view.label
        has_jobs = context.feed.replay is None  # a replay has no job queue
        latest_events = fleet.live.log()
        started = time.process_time()
        team = fleet.live.team_history
        needed: HistoryRequest | None = None  # what the watcher is asked for; also set below, like its answer
        excerpt: Excerpt | None = None

        def read(use_files: bool) -> Timeline:
            """Build the timeline from memory. With `use_files`, also read the recording and the job queue."""
            from ...jobs.queue.timeline import list_job_marks  # too slow for the first paint
            from ...monitor.recorder.timeline import read_timeline

            if use_files and team and needed and excerpt:
                timeline = read_team_timeline(team, excerpt, needed, window, now, in_memory, latest_events)
            else:
                path = fleet.live.recording if use_files else None
                timeline = read_timeline(path, window, request.nodes, request.series, now, in_memory, latest_events)
            jobs = list_job_marks(window, request.nodes) if use_files and has_jobs else []
            return replace(timeline, marks=[*timeline.marks, *jobs])

        try:
            # Copy the recent values for the thread. Do it in batches, so that keys are handled in between.
            for names in batches(request.nodes):
                in_memory |= fleet.live.copy_histories(names, request.series)
                await asyncio.sleep(0)
            if team and not team.is_own:
                needed = _build_history_request(request, window, in_memory)
            if team and needed:
                excerpt = team.recall(needed)
                self._ask_if_due(team, needed)
            timeline = await asyncio.to_thread(read, use_files=True)
            self._error = ""
        except GridtuiError as error:
            timeline = await asyncio.to_thread(read, use_files=False)
            self._error = plain(str(error))
        finally:
            self.is_loading = False

        if self._fit_period(timeline, now):
            self.update()  # loads the new period
            return

        self.timeline = timeline
        self._label = label
        self._watcher_failure = describe_failure(team) if needed else ()
        is_awaited = needed and excerpt is None and not self._watcher_failure
        self._awaited_watcher = team.link.name if team and is_awaited else ""
        self._split = request.split
        self._now = now
        self.note = "no values" if fleet.settings.history.on else "no values; history.on is false"
        self._schedule_refresh(view, request, window, cpu_seconds=time.process_time() - started)
        self.draw()
        self.update()  # the request or the period may have changed during the load

    def _fit_period(self, timeline: Timeline, now: float) -> bool:
        """Fit the default period to the time for which there is data. Return whether that has changed its length."""
        context = self._context
        view = context.time_view
        if not view.follows_data:
            return False
        seconds_before = view.shown_seconds
        # The history of a watcher or of Prometheus may arrive later, and nearly always fills the range.
        has_remote_history = context.fleet.live.team_history or context.fleet.prometheus
        if has_remote_history or context.feed.replay:
            view.show_full_range()
        elif oldest := timeline.find_oldest() or view.data_since:
            view.fit_to_data(oldest, now)
        return view.shown_seconds != seconds_before

    def prefetch(self, nodes: tuple[str, ...], series: frozenset[str]) -> None:
        """Ask the team's watcher before the page is laid out, so that both take their time at once."""
        context = self._context
        team = context.fleet.live.team_history
        if team is None or team.is_own:
            return
        view = context.time_view
        window = Window.ending(view.until or context.clock(), view.shown_seconds, WIDEST_PLOT, split=2)
        in_memory = context.fleet.live.copy_histories(nodes, series)
        needed = _build_history_request(PlotRequest(nodes, series), window, in_memory)
        if needed:
            self._ask_if_due(team, needed)

    def _ask_if_due(self, team: TeamHistory, needed: HistoryRequest) -> None:
        """Ask the watcher in the background, unless its last answer is fresh. Then load the timeline again."""
        is_asked = any(asked.covers(needed) for asked in self._asked)
        if is_asked or len(self._asked) >= MAX_ASKED or not team.is_due(needed):
            return

        # The answer must still fit when the plot has another width, or when it has moved on with the clock.
        margin = (needed.until - needed.since) / 20
        until = needed.until + margin if self._context.time_view.until else math.inf
        request = replace(needed, since=needed.since - margin, until=until)

        async def ask() -> None:
            try:
                await team.refresh(request)
            finally:
                self._asked.remove(request)
            if self._loaded_for:  # otherwise the page's first load is still to come
                self._loaded_for = (request,)  # unlike any load, so that one under way is repeated too
                self.update()

        self._asked.append(request)
        self._page.run_worker(ask(), group="plots")

    def _schedule_refresh(self, view: TimeView, request: PlotRequest, window: Window, cpu_seconds: float) -> None:
        """Set when a load that took `cpu_seconds` is repeated.

        Long ranges are expensive to load, so they also wait for the backoff. The shortest range does not.
        """
        now = time.monotonic()
        self._backoff_ends_at = now + min(MAX_INTERVAL, BACKOFF_FACTOR * cpu_seconds)

        # A period in the past hardly changes. One that follows the clock gets a new bucket after each step.
        live_interval = max(request.interval, min(window.step, MAX_INTERVAL))
        interval = MAX_INTERVAL if view.until else live_interval
        self._refresh_at = now + interval
        if view.seconds > RANGES["5m"]:
            self._refresh_at = max(self._refresh_at, self._backoff_ends_at)

    def draw(self) -> None:
        """Let the page draw its plots, once a timeline is loaded."""
        if self._page.is_attached and self.timeline.window.length:
            with self._page.app.batch_update():
                self._on_draw()

    # ---- drawing ----

    def build_axis(self, nodes: Sequence[str], selected: str | None = None) -> TimeAxis:
        """Return the axis with the outages of these nodes, or of the `selected` one, and describe it in the bar."""
        timeline = self.timeline
        names = [selected] if selected else nodes
        by_node = [timeline.list_presence(name) for name in names]
        # Take the worst of all nodes in each bucket. A worse presence has a higher value.
        presence = [max(bucket) for bucket in zip(*by_node, strict=True)]
        if not presence:  # there are no nodes
            presence = [Presence.UNSEEN] * timeline.window.length

        axis = TimeAxis(timeline.window, presence, timeline.marks, self._context.time_view.cursor)
        self._axis = axis
        right = self._list_hints()
        left = self._describe(axis, nodes, selected)
        if lacks_background_monitor(self._context.feed):
            # The bar always shows its first hint. It has a blank cell at each end.
            space = self._page.size.width - 2 - total_width(right[0]) - GAP
            left = _add_advice(left, space)
        self.bar.show((left, right))
        return axis

    def _describe(self, axis: TimeAxis, nodes: Sequence[str], selected: str | None) -> list[StyledText]:
        """Return the left side of the bar: the range, and what happened at the cursor or else in the whole period."""
        view = self._context.time_view
        chunks: list[StyledText] = [((self._label, "title"),)]
        if self._error:
            chunks.append(((self._error, "warning"),))
        if self._awaited_watcher:  # what follows would call the time unwatched
            return [*chunks, ((f"loading from {plain(self._awaited_watcher)}…", "dim"),)]
        chunks += self._watcher_failure

        if view.cursor:
            buckets = axis.locate_cursor(self._split)
            if buckets:  # None if the cursor is out of view
                chunks.append(((_format_moment(view.cursor, view.seconds), "accent"),))
                return chunks + _describe_cursor(axis, buckets, view.cursor)

        if view.until:
            end = _format_moment(view.until, view.seconds)
            chunks.append(((f"until {end}", "accent"),))
        return chunks + describe_period(self.timeline, axis, nodes, self._now, selected)

    def find_pointed_node(self) -> str | None:
        """Return the node of the mark that the bar names for the cursor, if it names one."""
        cursor = self._context.time_view.cursor
        if not cursor or self._axis is None or not self.bar.display:
            return None
        axis = replace(self._axis, cursor=cursor)  # the cursor may have moved since the plots were drawn
        buckets = axis.locate_cursor(self._split)
        marks = _list_pointed_marks(axis, buckets, cursor) if buckets else []
        if marks and marks[0].node in self._context.fleet.nodes:
            return marks[0].node
        return None

    def _list_hints(self) -> list[StyledText]:
        """Return the right side of the bar: the keys that apply now, with their labels."""
        context = self._context
        if context.feed.replay:
            # During a replay, the keys steer the replay and not the plots. The user can still type `:zoom`.
            return [((":zoom", "key"),)]

        def format_hint(label: str, *actions: str) -> StyledText:
            keys = " ".join(map(context.key, actions))
            return (keys, "key"), (f" {label}", "dim")

        hints = []
        if context.time_view.until:
            hints.append(format_hint("now", "back"))  # here, the key for "back" returns to the present
        if context.time_view.cursor:
            hints.append(format_hint("replay", "history"))
            hints.append(format_hint("logs", "logs"))
            hints.append(format_hint("marks", "previous_mark", "next_mark"))
        hints.append(format_hint("zoom", "zoom_out", "zoom_in"))
        hints.append(format_hint("pan", "pan_back", "pan_forward"))
        hints.append(format_hint("cursor", "cursor_back", "cursor_forward"))
        return hints

    # ---- keys ----

    def _show_time_view(self) -> None:
        """Update the page after a change of the time view, and remember on which page the user left the present."""
        view = self._context.time_view
        if not view.until:
            view.paused_by = None
        elif not view.paused_by:
            view.paused_by = self._page
        # Every page has this method, but their class cannot be imported here, because it imports this module.
        update_view = getattr(self._page, "update_view")  # noqa: B009
        have_node_states_changed = False
        update_view(have_node_states_changed)
        if not self.is_loading:  # a load draws the plots itself when it ends
            self.draw()

    def resume(self, always: bool) -> bool:
        """Return the plots from the past to the present, and return whether they were moved.

        Unless `always` is set, that happens only on the page on which the user has left the present.
        """
        view = self._context.time_view
        if view.until is None or not (always or view.paused_by is self._page):
            return False
        view.resume()
        self._show_time_view()
        return True

    def command_zoom(self, name: str) -> None:
        if name not in RANGES:
            choices = ", ".join(RANGES)
            raise UsageError(f"unknown range `{plain(name)}`", hint=f"try {choices}")
        view = self._context.time_view
        view.show_full_range()  # the user has asked for exactly this length
        view.zoom(RANGES[name], self._context.clock())
        self._show_time_view()

    def _zoom(self, step: int) -> None:
        """Choose the next longer (1) or shorter (-1) range, if there is one."""
        view = self._context.time_view
        lengths = list(RANGES.values())
        index = lengths.index(view.seconds) + step
        index = max(0, min(len(lengths) - 1, index))
        view.zoom(lengths[index], self._context.clock())
        self._show_time_view()

    def action_zoom_in(self) -> None:
        self._zoom(-1)

    def action_zoom_out(self) -> None:
        self._zoom(1)

    def _pan(self, direction: int) -> None:
        self._context.time_view.pan(direction, self._context.clock())
        self._show_time_view()

    def action_pan_back(self) -> None:
        self._pan(-1)

    def action_pan_forward(self) -> None:
        self._pan(1)

    def point_at(self, moment: float) -> None:
        """Put the cursor on a moment. A replay has no cursor."""
        view = self._context.time_view
        if self._context.feed.replay is None:
            view.point_at(moment, self._context.clock(), margin=self._measure_cell())
            self._show_time_view()

    def _measure_cell(self) -> float:
        """Return the seconds that one cell of the plots covers."""
        return self._context.time_view.shown_seconds / (self._request().cells or DEFAULT_CELLS)

    def _move_cursor(self, cells: int) -> None:
        """Move the cursor by some cells, to the middle of a cell. A new cursor appears at the end of the period."""
        view = self._context.time_view
        seconds_per_cell = self._measure_cell()
        start = view.cursor or view.until or self._context.clock()
        cell = math.floor(start / seconds_per_cell)
        if view.cursor:
            cell += cells
        self.point_at((cell + 0.5) * seconds_per_cell)

    def action_cursor_back(self) -> None:
        self._move_cursor(-1)

    def action_cursor_forward(self) -> None:
        self._move_cursor(1)

    def _go_to_mark(self, direction: int) -> None:
        """Put the cursor on the next (1) or previous (-1) mark. Without a cursor, that is the first or the last one."""
        cursor = self._context.time_view.cursor
        times = [mark.time for mark in self.timeline.marks]
        if direction > 0:
            later = [moment for moment in times if not cursor or moment > cursor]
            target = min(later, default=None)
        else:
            earlier = [moment for moment in times if not cursor or moment < cursor]
            target = max(earlier, default=None)

        if target is None:
            side = "later" if direction > 0 else "earlier"
            self._page.app.notify(f"no {side} mark in this range", timeout=2)
        else:
            self.point_at(target)

    def action_previous_mark(self) -> None:
        self._go_to_mark(-1)

    def action_next_mark(self) -> None:
        self._go_to_mark(1)


def _build_history_request(
    request: PlotRequest, window: Window, in_memory: Mapping[str, LiveHistory]
) -> HistoryRequest | None:
    """Return what a plot needs from the watcher; None if this machine has seen the whole period, and still has it."""
    from ...monitor.recorder.excerpt import HistoryRequest
    from ...monitor.recorder.timeline import has_seen_all

    if has_seen_all(window, request.nodes, in_memory):
        return None
    return HistoryRequest(window.since, window.until, request.nodes, request.series, window.step)


def _describe_cursor(axis: TimeAxis, buckets: slice, cursor: float) -> list[StyledText]:
    """Describe the `buckets` under the cursor: an outage or a gap, and one mark, as in `! +2 web1: disk full`.

    `+2` counts the other events there.
    """
    chunks: list[StyledText] = []
    presence = max(axis.presence[buckets])  # the highest is the worst
    if presence in PRESENCE_LABELS:  # being up has no label
        role = "critical" if presence is Presence.DOWN else "dim"
        chunks.append(((PRESENCE_LABELS[presence], role),))

    marks = _list_pointed_marks(axis, buckets, cursor)
    if marks:
        mark = marks[0]
        other_count = sum(other.total for other in marks) - 1  # a mark stands for `total` events
        others = f" +{other_count}" if other_count else ""
        sign = MARKS[mark.kind]
        chunks.append((sign, (others, "dim"), (f" {plain(mark.node)}: {plain(mark.text)}", "text")))
    return chunks


def _list_pointed_marks(axis: TimeAxis, buckets: slice, cursor: float) -> list[Mark]:
    """Return the marks in these buckets. The first is the one exactly at the `cursor`, or else the most important."""
    marks = [mark for mark in axis.marks if buckets.start <= axis.window.locate(mark.time) < buckets.stop]
    kinds_by_importance = list(MARKS)
    return sorted(marks, key=lambda mark: (mark.time != cursor, kinds_by_importance.index(mark.kind)))


def _add_advice(chunks: list[StyledText], space: int) -> list[StyledText]:
    """Add the command that keeps recording to the chunk `nobody watched`, if there is such a chunk.

    The chunk moves to the left until it fits `space` cells, but never before a title, a warning or a time. If that is
    not enough, there is no advice, because half a command is useless.
    """
    matches = [index for index, chunk in enumerate(chunks) if chunk in (_UNWATCHED_AT_CURSOR, _UNWATCHED_IN_LEGEND)]
    if not matches:
        return chunks
    position = matches[0]
    with_advice = (*chunks[position], *KEEP_RECORDING)
    others = [*chunks[:position], *chunks[position + 1 :]]

    while sum(total_width(chunk) + GAP for chunk in others[:position]) + total_width(with_advice) > space:
        _, role = others[position - 1][0]
        if role in ("title", "warning", "accent"):
            return chunks
        position -= 1
    return [*others[:position], with_advice, *others[position:]]


def _format_moment(moment: float, range_seconds: float) -> str:
    """Format a local date and time, with seconds if the plots show an hour or less."""
    time_format = "%a %b %-d %H:%M"
    if range_seconds <= RANGES["1h"]:
        time_format += ":%S"
    return time.strftime(time_format, time.localtime(moment))
