"""Load the timeline for a page's plots in a thread, and zoom, pan and point at it."""

from __future__ import annotations

import asyncio
import math
import time
from collections.abc import Callable, Sequence
from dataclasses import replace
from typing import NamedTuple

from textual.screen import Screen

from ...errors import GridtuiError, UsageError
from ...monitor.history import LiveHistory, Presence
from ...monitor.timeline import Timeline, Window
from ..context import DashboardContext, get_context
from ..kit.bars import TextLine
from ..kit.chart import MARKS, PRESENCE_LABELS, TimeAxis, describe_period
from ..kit.slices import batches
from ..kit.text import StyledText, plain
from .time_view import RANGE_LABELS, RANGES

MAX_INTERVAL = 60.0
"""Seconds between two loads of a long range. The recording is written that often."""
BACKOFF_FACTOR = 100
"""A load that took t seconds of CPU repeats by itself after this many times t at the earliest."""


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
    """The page composes `bar`, calls `update` whenever its request may have changed, and draws in `on_draw`."""

    def __init__(self, page: Screen[None], request: Callable[[], PlotRequest], on_draw: Callable[[], None]) -> None:
        self._page = page
        self._request = request
        self._on_draw = on_draw
        self.bar = TextLine("raised", cut=True, id="time")
        self.timeline = Timeline(Window(0, 0, 1.0))
        self.note = ""
        """Stands in for missing values."""
        self._shown: tuple[object, ...] = ()
        self._split = 2
        self._now = 0.0
        self._due = self._rested = 0.0
        self._error = ""
        self.is_loading = False

    @property
    def _context(self) -> DashboardContext:
        return get_context(self._page)

    # ---- loading ----

    def update(self, changed: bool = False) -> None:
        """`changed`: a state has changed, which shows as soon as the last load is paid off."""
        context = self._context
        request = self._request()
        view = context.time_view
        replay = context.feed.replay
        self._due = min(self._due, self._rested) if changed else self._due
        wanted = (request, view.seconds, view.until, replay and replay.time * request.cells * 2 // view.seconds)
        if request.cells and not self.is_loading and (wanted != self._shown or time.monotonic() >= self._due):
            self.is_loading = True
            self._shown = wanted
            self._page.run_worker(self._load(request), group="plots")

    async def _load(self, request: PlotRequest) -> None:
        context = self._context
        view = context.time_view
        fleet = context.fleet
        now = context.clock()
        live: dict[str, LiveHistory] = {}
        window = Window.ending(view.until or now, view.seconds, request.cells, request.split)
        has_jobs = context.feed.replay is None
        log = fleet.live.log()
        started = time.process_time()

        def read(has_files: bool) -> Timeline:
            from ...jobs.queue.timeline import list_job_marks  # too slow for the first paint
            from ...monitor.recorder.timeline import read_timeline

            path = fleet.live.recording if has_files else None
            timeline = read_timeline(path, window, request.nodes, request.series, now, live, log)
            jobs = list_job_marks(window, request.nodes) if has_files and has_jobs else []
            return replace(timeline, marks=[*timeline.marks, *jobs])

        try:
            for names in batches(request.nodes):
                live |= fleet.live.copy_histories(names, request.series)
                await asyncio.sleep(0)
            self.timeline = await asyncio.to_thread(read, True)
            self._error = ""
        except GridtuiError as error:
            self.timeline, self._error = await asyncio.to_thread(read, False), plain(str(error))
        finally:
            self.is_loading = False
        self._split = request.split
        self._now = now
        self.note = "no values" if fleet.settings.history.on else "no values; history.on is false"
        self._rested = time.monotonic() + min(MAX_INTERVAL, BACKOFF_FACTOR * (time.process_time() - started))
        interval = MAX_INTERVAL if view.until else max(request.interval, min(window.step, MAX_INTERVAL))
        self._due = max(self._rested if view.seconds > RANGES["5m"] else 0.0, time.monotonic() + interval)
        self.draw()
        self.update()

    def draw(self) -> None:
        if self._page.is_attached and self.timeline.window.length:
            with self._page.app.batch_update():
                self._on_draw()

    # ---- drawing ----

    def build_axis(self, nodes: Sequence[str], selected: str | None = None) -> TimeAxis:
        """Return the axis with the outages of these nodes, or of the `selected` one, and describe it in the bar."""
        timeline = self.timeline
        by_node = [timeline.list_presence(name) for name in ([selected] if selected else nodes)]
        presence = [max(bucket) for bucket in zip(*by_node, strict=True)] or [Presence.UNSEEN] * timeline.window.length
        axis = TimeAxis(timeline.window, presence, timeline.marks, self._context.time_view.cursor)
        self.bar.show((self._describe(axis, nodes, selected), self._list_hints()))
        return axis

    def _describe(self, axis: TimeAxis, nodes: Sequence[str], selected: str | None) -> list[StyledText]:
        view = self._context.time_view
        timeline = self.timeline
        chunks: list[StyledText] = [((RANGE_LABELS[view.seconds], "title"),)]
        if self._error:
            chunks.append(((self._error, "warning"),))
        if view.cursor and (cell := axis.locate_cursor(self._split)):
            chunks.append(((_format_moment(view.cursor, view.seconds), "accent"),))
            presence = max(axis.presence[cell])
            if presence in PRESENCE_LABELS:
                chunks.append(((PRESENCE_LABELS[presence], "critical" if presence is Presence.DOWN else "dim"),))
            marks = [mark for mark in axis.marks if cell.start <= axis.window.locate(mark.time) < cell.stop]
            if marks:
                mark = min(marks, key=lambda mark: (mark.time != view.cursor, list(MARKS).index(mark.kind)))
                more = sum(other.total for other in marks) - 1
                chunks.append(
                    (
                        MARKS[mark.kind],
                        (f" +{more}" * bool(more), "dim"),
                        (f" {plain(mark.node)}: {plain(mark.text)}", "text"),
                    )
                )
            return chunks
        if view.until:
            chunks.append(((f"until {_format_moment(view.until, view.seconds)}", "accent"),))
        return chunks + describe_period(timeline, axis, nodes, self._now, selected)

    def _list_hints(self) -> list[StyledText]:
        context = self._context
        hints = [
            ("zoom_out zoom_in", "zoom"),
            ("pan_back pan_forward", "pan"),
            ("cursor_back cursor_forward", "cursor"),
        ]
        if context.time_view.cursor:
            hints = [("history", "replay"), ("logs", "logs"), ("previous_mark next_mark", "marks"), *hints]
        if context.time_view.until:
            hints.insert(0, ("back", "now"))
        if context.feed.replay:
            return [((":zoom", "key"),)]
        return [((" ".join(map(context.key, names.split())), "key"), (f" {label}", "dim")) for names, label in hints]

    # ---- keys ----

    def _apply(self) -> None:
        view = self._context.time_view
        view.paused_by = (view.paused_by or self._page) if view.until else None
        getattr(self._page, "update_view")(False)  # noqa: B009 - pages import this module
        if not self.is_loading:
            self.draw()

    def resume(self, always: bool) -> bool:
        """Return to the present if this page has left it, or `always`. Returns whether it did."""
        view = self._context.time_view
        if view.until is None or not (always or view.paused_by is self._page):
            return False
        view.resume()
        self._apply()
        return True

    def command_zoom(self, name: str) -> None:
        if name not in RANGES:
            raise UsageError(f"unknown range `{plain(name)}`", hint=f"try {', '.join(RANGES)}")
        self._context.time_view.zoom(RANGES[name], self._context.clock())
        self._apply()

    def _zoom(self, step: int) -> None:
        at = list(RANGES.values()).index(self._context.time_view.seconds) + step
        self.command_zoom(list(RANGES)[max(0, min(len(RANGES) - 1, at))])

    def action_zoom_in(self) -> None:
        self._zoom(-1)

    def action_zoom_out(self) -> None:
        self._zoom(1)

    def _pan(self, direction: int) -> None:
        self._context.time_view.pan(direction, self._context.clock())
        self._apply()

    def action_pan_back(self) -> None:
        self._pan(-1)

    def action_pan_forward(self) -> None:
        self._pan(1)

    def point_at(self, moment: float) -> None:
        view = self._context.time_view
        if self._context.feed.replay is None:
            view.point_at(moment, self._context.clock(), self._measure_cell())
            self._apply()

    def _measure_cell(self) -> float:
        return self._context.time_view.seconds / (self._request().cells or 30)

    def _move_cursor(self, cells: int) -> None:
        view = self._context.time_view
        step = self._measure_cell()
        start = view.cursor or view.until or self._context.clock()
        self.point_at((math.floor(start / step) + 0.5 + cells * bool(view.cursor)) * step)

    def action_cursor_back(self) -> None:
        self._move_cursor(-1)

    def action_cursor_forward(self) -> None:
        self._move_cursor(1)

    def _go_to_mark(self, direction: int) -> None:
        start = self._context.time_view.cursor or -direction * math.inf
        times = [mark.time * direction for mark in self.timeline.marks if mark.time * direction > start * direction]
        if times:
            self.point_at(min(times) * direction)
        else:
            self._page.app.notify(f"no {'later' if direction > 0 else 'earlier'} mark in this range", timeout=2)

    def action_previous_mark(self) -> None:
        self._go_to_mark(-1)

    def action_next_mark(self) -> None:
        self._go_to_mark(1)


def _format_moment(moment: float, seconds: float) -> str:
    return time.strftime("%a %b %-d %H:%M" + ":%S" * (seconds <= RANGES["1h"]), time.localtime(moment))
