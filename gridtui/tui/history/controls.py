"""Switch between the live fleet and a replay of its recording, and control playback.

The playhead is the bar that shows the position, speed and alerts of a replay. The feed gives all screens their data,
from the live fleet or from a replay. A replay's `since` and `until` are the ends of its recording, `time` is the moment
that it shows, and `target` is the moment to which it was last told to go. A `Span` is a text with the name of its
style.

The feed's `fleet` is what the dashboard was started with: live nodes, or a recording for `gridtui replay`. Its `source`
is what the screens show now: the replay if there is one, and otherwise that fleet.
"""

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
from ..kit.key_bar import KeyBar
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
"""A jump moves as far as so many single steps."""
MIN_TIMELINE_WIDTH = 4
REPLAY_KEYS: frozenset[str] = frozenset(action.name for action in actions_for("replay"))


def timeline_cell(width: int, since: float, until: float, when: float) -> int:
    """Return the cell for the moment `when` on a timeline of `width` cells that runs from `since` to `until`."""
    fraction = (when - since) / max(1.0, until - since)
    last_cell = width - 1
    return max(0, min(last_cell, round(fraction * last_cell)))


def draw_timeline(width: int, head: int, marks: Container[int]) -> list[Span]:
    """Draw the timeline: `━` past, `●` the cell `head`, `─` future, `!` the cells with alerts (`marks`)."""
    parts: list[Span] = []
    previous_role = ""
    for x in range(width):
        if x == head:
            cell = ("●", "accent")
        elif x in marks:
            cell = ("!", "critical")
        elif x < head:
            cell = ("━", "bar")
        else:
            cell = ("─", "track")

        glyph, role = cell
        if role == previous_role:  # neighbours with the same style share a span
            glyphs, _ = parts[-1]
            parts[-1] = (glyphs + glyph, role)
        else:
            parts.append(cell)
        previous_role = role
    return parts


class PlaybackState(NamedTuple):
    """All that the playhead shows. `alarms` are the times of the recording's alerts."""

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
        """The cells of the timeline that have an alert."""
        self._marks_key: object = None
        """The values for which `_marks` was computed."""

    def show(self, state: PlaybackState) -> None:
        if state != self._state:
            self._state = state
            self.refresh()

    def _lay_out(self) -> tuple[list[Span], int, list[Span]]:
        """Return the text left of the timeline, the timeline's width, and the key hints that fit to its right."""
        state = self._state
        # A narrow terminal gets only the day of the month.
        time_format = "%Y-%m-%d %H:%M:%S" if self.size.width >= 70 else "%d. %H:%M:%S"
        left: list[Span] = [
            (" ▶ ", "ok") if state.playing else (" ‖ ", "warning"),
            (time.strftime(time_format, time.localtime(state.now)), "strong"),
            (f" ×{state.speed:<4g} ", "text"),
        ]

        right: list[Span] = [(" ", "dim")]
        for keys, label in state.hints:
            hint = [(f" {keys}", "key"), (f" {label} ", "dim")]
            if text.total_width((*left, *right, *hint)) <= self.size.width * 0.75:  # the rest is for the timeline
                right += hint
        used = text.total_width((*left, *right))
        return left, max(0, self.size.width - used), right

    def render_line(self, y: int) -> Strip:
        state = self._state
        since = state.since
        until = state.until
        left, width, right = self._lay_out()
        timeline: list[Span] = []
        if width >= MIN_TIMELINE_WIDTH:
            key = (width, since, until, len(state.alarms))
            if key != self._marks_key:  # cached: there may be 100,000 alerts
                self._marks_key = key
                self._marks = frozenset(timeline_cell(width, since, until, when) for when in state.alarms)
            head = timeline_cell(width, since, until, state.now)
            timeline = draw_timeline(width, head, self._marks)
        return strip((*left, *timeline, *right), palette(self.app), self.size.width, surface="raised")

    def on_click(self, event: events.Click) -> None:
        """Turn a click on the timeline into a `Clicked` message with the moment at that place."""
        state = self._state
        left, width, _ = self._lay_out()
        cell = event.x - text.total_width(left)
        if width >= MIN_TIMELINE_WIDTH and 0 <= cell < width:
            offset = (state.until - state.since) * cell / (width - 1)
            self.post_message(self.Clicked(state.since + offset))


class ReplayControls:
    """The keys and commands that start, steer and end a replay."""

    def __init__(self, context: DashboardContext, home: FleetScreen) -> None:
        self._app = context.app
        self._feed = context.feed
        self._home = home
        """The screen that lists the fleet's nodes."""
        self._time_view = context.time_view
        """The period that the plots show, and the cursor with which the user points at a moment in them."""
        self.replay: Replay | None = None
        self._playing = False
        self._opening = False
        self._speed = 10.0
        """The recorded seconds that are played in one second."""

    @property
    def _can_go_live(self) -> bool:
        """Whether a replay is shown over a live fleet. `gridtui replay` has none."""
        return self._feed.source is not self._feed.fleet

    # ---- switching ----

    def action_history(self) -> None:
        """Start a replay, or return from one to the live fleet.

        A replay starts at the cursor of the page's plots, and is then paused. Without a cursor, it starts shortly
        before the selected event, or else shortly before the end of the recording.
        """
        if self._can_go_live:
            self._app.run_worker(self._go_live(), group="replay")
            return
        if self.replay is not None:
            self._app.notify("cannot go live: only a recording is open", timeout=3)
            return

        screen = self._app.screen
        cursor_time = self._time_view.cursor
        if cursor_time and isinstance(screen, Page) and screen.plots:
            self._start_replay(lambda replay: cursor_time, playing=False)
            return

        event_time = screen.selected_time if isinstance(screen, Page) else None
        if event_time is None:
            self._start_replay(lambda replay: replay.until - DEFAULT_REWIND)
        else:
            self._start_replay(lambda replay: event_time - EVENT_LEAD)

    def command_history(self, argument: str) -> None:
        """Replay from the time that the user has typed."""
        parse_time(argument, self._feed.now())  # validate before opening the recording

        def choose_start(replay: Replay) -> float:
            # Without a live fleet, a relative time counts from the end of the recording.
            now = replay.until if replay is self._feed.fleet else self._feed.wall_clock()
            return parse_time(argument, now)

        if self.replay is not None:
            self.seek(choose_start(self.replay))
        else:
            self._start_replay(choose_start)

    def _start_replay(self, choose_start: Callable[[Replay], float], playing: bool = True) -> None:
        """Open the recording in the background, unless that is already under way. Warn if there is no recording.

        `choose_start` gets the open replay and returns the first moment to show.
        """
        from ..replay import Replay

        try:
            path = self._feed.source.live.recording
        except GridtuiError as error:
            self._app.warn(error)
            return
        team = self._feed.source.live.team_history
        if team and not team.is_own:
            self._app.notify(team.explain_replay(), timeout=15, markup=False)
        if path is None:
            self._app.warn("no recording of these nodes yet")
        elif not self._opening:
            self._opening = True
            replay = Replay(path, self._feed.source.settings, self._feed.source.nodes)
            self._app.run_worker(self._open(replay, choose_start, playing), group="replay")

    async def _open(self, replay: Replay, choose_start: Callable[[Replay], float], playing: bool) -> None:
        """Load a replay and show it. If that fails or is cancelled, close it again."""
        try:
            await replay.start()
            await replay.seek(choose_start(replay))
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
        self._time_view.resume()  # the plots drop their cursor, and follow the time of the replay
        replay.set_nodes(self._feed.fleet.nodes)  # the inventory may have changed while the recording was opened
        self._feed.replay = replay
        self._home.reload_nodes()
        self._feed.invalidate()  # the next update redraws everything, not only the numbers
        self._refresh_key_bars()
        self._ticker = self._app.set_interval(TICK, self._tick)

    async def _go_live(self) -> None:
        """End the replay, and show the live fleet on all screens again."""
        replay = self.replay
        if replay is None:
            return
        self._ticker.stop()
        self.replay = None
        self._feed.replay = None
        self._home.reload_nodes()
        self._playing = False
        await replay.close()
        self._refresh_key_bars()
        for screen in self._app.screen_stack:
            for bar in screen.query(Playhead):
                await bar.remove()
        self._refresh_all()

    def _refresh_key_bars(self) -> None:
        """Redraw the key bars of all screens. They show other keys during a replay, which is read-only."""
        for screen in self._app.screen_stack:
            screen.query(KeyBar).refresh()

    # ---- playback ----

    def _tick(self) -> None:
        """Advance a playing replay by one frame. Skip gaps in the recording, and pause at its end."""
        replay = self.replay
        if replay is None or not self._playing:
            return
        wanted = replay.target + TICK * self._speed
        if not replay.covers(wanted):  # skip a gap in the recording
            end_of_gap = replay.next_start(replay.target)
            if end_of_gap is not None:
                wanted = max(wanted, end_of_gap)
        if wanted >= replay.until:
            self._playing = False
        self.seek(wanted)

    def seek(self, moment: float) -> None:
        """Move the replay to a moment in the background, and then redraw."""
        replay = self.replay
        if replay is not None:
            loading = replay.seek(moment)  # sets `replay.target` at once, and loads the data in a task
            self._app.run_worker(self._show_after_seek(replay, loading), group="replay")

    async def _show_after_seek(self, replay: Replay, seek: Awaitable[None]) -> None:
        """Wait for `seek`, and redraw unless the replay has ended meanwhile. An error pauses the replay."""
        try:
            await seek
        except GridtuiError as error:
            self._playing = False
            self._app.notify(str(error), severity="error")
            return
        if replay is self.replay:
            self._refresh_all()

    def _refresh_all(self) -> None:
        """Show the data of another moment, or of another source, on all screens."""
        self._feed.invalidate()  # the next update redraws everything, not only the numbers
        self.show_playhead()
        if self._app.screen is self._home and not self._playing:
            # The fleet screen computes its totals and its order only now and then. While paused, do it immediately.
            self._home.update_totals()
            self._home.nodes.order()
        self._app.post_message(DataChanged())

    def show_playhead(self) -> None:
        """Update the playhead on the top page, mounting it if needed."""
        replay = self.replay
        screen = self._app.screen_stack[-1] if self._app.screen_stack else None
        if replay is None or not isinstance(screen, Page) or not screen.is_mounted:
            return

        playheads = list(screen.query(Playhead))
        if playheads:
            playhead = playheads[0]
        else:
            playhead = Playhead()
            has_key_bar = bool(screen.query("#keys"))
            screen.mount(playhead, before="#keys" if has_key_bar else None)

        hints = self._list_hints(replay)
        state = PlaybackState(
            since=replay.since,
            until=replay.until,
            now=replay.time,
            alarms=replay.alarms,
            playing=self._playing,
            speed=self._speed,
            hints=hints,
        )
        playhead.show(state)

    def _list_hints(self, replay: Replay) -> list[tuple[str, str]]:
        """Return the keys for the playhead with their labels, most important first."""
        hints = []
        if self._can_go_live:
            hints.append((self._format_keys("history"), "live"))
        # Both labels have the same width, so that the timeline keeps its size.
        hints.append((self._format_keys("play"), "pause" if self._playing else "play "))
        hints.append((self._format_keys("step_back", "step_forward"), "step"))
        if replay.alarms:
            hints.append((self._format_keys("previous_alert", "next_alert"), "alert"))
        hints.append((self._format_keys("slower", "faster"), "speed"))
        return hints

    def _format_keys(self, *names: str) -> str:
        """Return the keys that are bound to these actions, separated by spaces."""
        return " ".join(map(self._app.key, names))

    # ---- keys ----

    def action_play(self) -> None:
        """Play or pause. At the end of the recording, play from its start."""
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
        """Move the replay by `steps` samples, backwards if `steps` is negative. `replay.step` is their interval."""
        replay = self.replay
        if replay is not None:
            if pause:
                self._playing = False
            self.seek(replay.target + steps * replay.step)

    def action_next_alert(self) -> None:
        self._seek_alert(self.replay.alarm_after(self.replay.target) if self.replay else None)

    def action_previous_alert(self) -> None:
        self._seek_alert(self.replay.alarm_before(self.replay.target) if self.replay else None)

    def _seek_alert(self, moment: float | None) -> None:
        """Pause, and go to the alert at `moment`. None means that there is no further alert."""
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
        """Choose the next faster (1) or slower (-1) of `SPEEDS`, if there is one."""
        nearest = min(SPEEDS, key=lambda speed: abs(speed - self._speed))
        index = SPEEDS.index(nearest) + step
        index = max(0, min(len(SPEEDS) - 1, index))
        self._speed = float(SPEEDS[index])
        self.show_playhead()
