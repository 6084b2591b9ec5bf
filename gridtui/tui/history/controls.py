"""Switch between the live fleet and a replay, and control playback. The playhead is the bar that shows position, speed and alerts."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Awaitable, Callable, Container, Sequence
from typing import TYPE_CHECKING, NamedTuple

from textual import events
from textual.message import Message
from textual.strip import Strip
from textual.widget import Widget

from ...errors import GridtuiError
from ...model.amounts import parse_time
from ..actions import actions_for
from ..context import DashboardContext
from ..feed import DataChanged
from ..fleet.screen import FleetScreen
from ..kit import text
from ..kit.bars import KeyBar
from ..kit.text import Span
from ..kit.themes import palette, strip
from ..page import Page

if TYPE_CHECKING:
    from ..replay import Replay
DEFAULT_REWIND = 600.0
"""A replay starts this many seconds before the end, or `EVENT_LEAD` seconds before the selected event."""
EVENT_LEAD = 30.0
SPEEDS = (1, 2, 5, 10, 30, 60, 300, 1800)
TICK = 0.5
"""Seconds between frames during playback."""
JUMP_STEPS = 30
REPLAY_KEYS: frozenset[str] = frozenset(action.name for action in actions_for("replay"))


def timeline_cell(width: int, since: float, until: float, when: float) -> int:
    return max(0, min(width - 1, round((when - since) / max(1.0, until - since) * (width - 1))))


def draw_timeline(width: int, head: int, marks: Container[int]) -> list[Span]:
    """The timeline: `━` past, `●` current position, `─` future, `!` alerts."""
    parts: list[Span] = []
    for x in range(width):
        if x == head:
            cell = ("●", "accent")
        elif x in marks:
            cell = ("!", "critical")
        else:
            cell = ("━", "bar") if x < head else ("─", "track")
        if parts and parts[-1][1] == cell[1]:
            parts[-1] = (parts[-1][0] + cell[0], cell[1])
        else:
            parts.append(cell)
    return parts


class PlaybackState(NamedTuple):
    since: float = 0.0
    until: float = 1.0
    now: float = 0.0
    alarms: Sequence[float] = ()
    playing: bool = False
    speed: float = 1.0
    hints: Sequence[tuple[str, str]] = ()
    """Keys and their labels, most important first."""


class Playhead(Widget):
    """The replay's time, speed and clickable timeline."""

    ALLOW_SELECT = False
    DEFAULT_CSS = "Playhead { height: 1; dock: bottom; }"

    class Clicked(Message):
        """The timeline was clicked."""

        def __init__(self, moment: float) -> None:
            super().__init__()
            self.time = moment

    def __init__(self, *, id: str | None = None) -> None:
        super().__init__(id=id)
        self._state = PlaybackState()
        self._marks: frozenset[int] = frozenset()
        self._marks_of: object = None

    def show(self, state: PlaybackState) -> None:
        if state != self._state:
            self._state = state
            self.refresh()

    def _ends(self) -> tuple[list[Span], int, list[Span]]:
        _, _, now, _, playing, speed, hints = self._state
        moment = time.localtime(now)
        wide = self.size.width >= 70
        when = time.strftime("%Y-%m-%d %H:%M:%S" if wide else "%d. %H:%M:%S", moment)
        left: list[Span] = [(" ▶ " if playing else " ‖ ", "ok" if playing else "warning"), (when, "strong")]
        left += [(f" ×{speed:<4g} ", "text")]
        right: list[Span] = [(" ", "dim")]
        for keys, label in hints:
            hint = [(f" {keys}", "key"), (f" {label} ", "dim")]
            if text.total_width((*left, *right, *hint)) <= self.size.width * 0.75:  # the rest is for the timeline
                right += hint
        used = text.total_width((*left, *right))
        return left, max(0, self.size.width - used), right

    def render_line(self, y: int) -> Strip:
        since, until, now, alarms, *_ = self._state
        left, space, right = self._ends()
        line: list[Span] = []
        if space > 3:
            key = (space, since, until, len(alarms))
            if key != self._marks_of:  # cached: there may be 100,000 alerts
                self._marks_of = key
                self._marks = frozenset(timeline_cell(space, since, until, when) for when in alarms)
            line = draw_timeline(space, timeline_cell(space, since, until, now), self._marks)
        return strip((*left, *line, *right), palette(self.app), self.size.width, "raised")

    def on_click(self, event: events.Click) -> None:
        since, until, *_ = self._state
        left, space, _ = self._ends()
        at = event.x - text.total_width(left)
        if space > 3 and 0 <= at < space:
            self.post_message(self.Clicked(since + (until - since) * at / max(1, space - 1)))


class ReplayControls:
    def __init__(self, context: DashboardContext, home: FleetScreen) -> None:
        self._app = context.app
        self._feed = context.feed
        self._home = home
        self._view = context.time_view
        self.replay: Replay | None = None
        self._playing = self._opening = False
        self._speed = 10.0

    @property
    def _can_go_live(self) -> bool:
        """Whether a replay is shown over a live fleet. `gridtui replay` has none."""
        return self._feed.source is not self._feed.fleet

    # ---- switching ----

    def action_history(self) -> None:
        if self._can_go_live:
            self._app.run_worker(self._go_live(), group="replay")
        elif self.replay is not None:
            self._app.notify("cannot go live: only a recording is open", timeout=3)
        elif (cursor := self._view.cursor) and isinstance(page := self._app.screen, Page) and page.plots:
            self._start_replay(lambda replay: cursor, playing=False)
        else:
            screen = self._app.screen
            event = screen.selected_time if isinstance(screen, Page) else None
            self._start_replay(
                lambda replay: event - EVENT_LEAD if event is not None else replay.until - DEFAULT_REWIND
            )

    def command_history(self, argument: str) -> None:
        parse_time(argument, self._feed.now())  # validate before opening the recording

        def at(replay: Replay) -> float:
            return parse_time(argument, replay.until if replay is self._feed.fleet else self._feed.wall_clock())

        if self.replay is not None:
            self.seek(at(self.replay))
        else:
            self._start_replay(at)

    def _start_replay(self, at: Callable[[Replay], float], playing: bool = True) -> None:
        from ..replay import Replay

        try:
            path = self._feed.source.live.recording
        except GridtuiError as error:
            self._app.warn(error)
            return
        if path is None:
            self._app.warn("no recording of these nodes yet")
        elif not self._opening:
            self._opening = True
            self._app.run_worker(
                self._open(Replay(path, self._feed.source.settings, self._feed.source.nodes), at, playing),
                group="replay",
            )

    async def _open(self, replay: Replay, at: Callable[[Replay], float], playing: bool) -> None:
        try:
            await replay.start()
            await replay.seek(at(replay))
        except GridtuiError as error:
            await replay.close()
            self._app.warn(error)
            return
        except asyncio.CancelledError:
            await replay.close()
            raise
        finally:
            self._opening = False
        self.begin_replay(replay, playing)
        self._refresh_all()

    def begin_replay(self, replay: Replay, playing: bool = True) -> None:
        """Make a replay the data source of all screens."""
        self.replay = replay
        self._playing = playing
        self._view.resume()
        replay.set_nodes(self._feed.fleet.nodes)  # they may have changed while it was opened
        self._feed.replay = replay
        self._home.reload_nodes()
        self._feed.invalidate()
        self._refresh_key_bars()
        self._ticker = self._app.set_interval(TICK, self._tick)

    async def _go_live(self) -> None:
        replay = self.replay
        if replay is None:
            return
        self._ticker.stop()
        self.replay = self._feed.replay = None
        self._home.reload_nodes()
        self._playing = False
        await replay.close()
        self._refresh_key_bars()
        for screen in self._app.screen_stack:
            for bar in screen.query(Playhead):
                await bar.remove()
        self._refresh_all()

    def _refresh_key_bars(self) -> None:
        """A replay is read-only, so the key bars show different keys."""
        for screen in self._app.screen_stack:
            screen.query(KeyBar).refresh()

    # ---- playback ----

    def _tick(self) -> None:
        replay = self.replay
        if replay is None or not self._playing:
            return
        wanted = replay.target + TICK * self._speed
        if not replay.covers(wanted) and (start := replay.next_start(replay.target)) is not None:
            wanted = max(wanted, start)  # skip gaps in the recording
        if wanted >= replay.until:
            self._playing = False
        self.seek(wanted)

    def seek(self, moment: float) -> None:
        replay = self.replay
        if replay is not None:
            self._app.run_worker(self._show_after_seek(replay, replay.seek(moment)), group="replay")

    async def _show_after_seek(self, replay: Replay, seek: Awaitable[None]) -> None:
        try:
            await seek
        except GridtuiError as error:
            self._playing = False
            self._app.notify(str(error), severity="error")
            return
        if replay is self.replay:
            self._refresh_all()

    def _refresh_all(self) -> None:
        self._feed.invalidate()
        self.show_playhead()
        if self._app.screen is self._home and not self._playing:
            self._home.update_totals()  # while paused, update everything immediately
            self._home.nodes.order()
        self._app.post_message(DataChanged())

    def show_playhead(self) -> None:
        """Update the playhead on the top page, mounting it if needed."""
        replay = self.replay
        screen = self._app.screen_stack[-1] if self._app.screen_stack else None
        if replay is None or not isinstance(screen, Page) or not screen.is_mounted:
            return
        bars = list(screen.query(Playhead))
        if not bars:
            bars = [Playhead()]
            screen.mount(bars[0], before="#keys" if screen.query("#keys") else None)
        hints = [
            *([(self._format_keys("history"), "live")] if self._can_go_live else []),
            (self._format_keys("play"), "pause" if self._playing else "play "),
            (self._format_keys("step_back", "step_forward"), "step"),
            *([(self._format_keys("previous_alert", "next_alert"), "alert")] if replay.alarms else []),
            (self._format_keys("slower", "faster"), "speed"),
        ]
        state = (replay.since, replay.until, replay.time, replay.alarms, self._playing, self._speed)
        bars[0].show(PlaybackState(*state, hints))

    def _format_keys(self, *names: str) -> str:
        return " ".join(map(self._app.key, names))

    # ---- keys ----

    def action_play(self) -> None:
        if self.replay is not None:
            at_end = self.replay.target >= self.replay.until
            self._playing = not self._playing
            self.show_playhead()
            if self._playing and at_end:
                self.seek(self.replay.since)

    def action_step_forward(self) -> None:
        self._step(1)

    def action_step_back(self) -> None:
        self._step(-1)

    def action_jump_forward(self) -> None:
        self._step(JUMP_STEPS, pause=False)

    def action_jump_back(self) -> None:
        self._step(-JUMP_STEPS, pause=False)

    def _step(self, steps: int, pause: bool = True) -> None:
        replay = self.replay
        if replay is not None:
            self._playing = self._playing and not pause
            self.seek(replay.target + steps * replay.step)

    def action_next_alert(self) -> None:
        self._seek_alert(self.replay.alarm_after(self.replay.target) if self.replay else None)

    def action_previous_alert(self) -> None:
        self._seek_alert(self.replay.alarm_before(self.replay.target) if self.replay else None)

    def _seek_alert(self, moment: float | None) -> None:
        self._playing = False
        if moment is None:
            self._app.notify("no more alerts in this direction", timeout=2)
            self.show_playhead()
        else:
            self.seek(moment)

    def action_faster(self) -> None:
        self._change_speed(1)

    def action_slower(self) -> None:
        self._change_speed(-1)

    def _change_speed(self, step: int) -> None:
        at = min(range(len(SPEEDS)), key=lambda index: abs(SPEEDS[index] - self._speed)) + step
        self._speed = float(SPEEDS[max(0, min(len(SPEEDS) - 1, at))])
        self.show_playhead()
