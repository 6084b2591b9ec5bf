"""Send Textual's frames to the terminal: only the changed cells, and no faster than they arrive.

A frame is one update of the screen. Each frame ends with a query for the cursor position (DSR 6), at a position that
encodes the frame's number. The terminal's reply therefore tells which frame has arrived. The very first query is the
"probe", which tests what the terminal can do.

A change is urgent if it is the effect of a key; other changes are routine. A large change affects more than half of the
lines.
"""

from __future__ import annotations

import asyncio
import math
import os
import time
from collections import deque
from collections.abc import Callable, Iterable
from itertools import chain
from typing import TypeGuard

from rich.color import ColorSystem
from textual._compositor import ChopsUpdate, LayoutUpdate
from textual.strip import Strip

from ..._base.terminals import is_like_xterm
from .cells import TerminalFeatures, move_to, to_cells
from .frame_buffer import FrameBuffer
from .pacer import NUMBERS, SILENT_RATE, FramePacer

REACTION_TIME = 0.6
"""Seconds after a key in which changes count as its effect."""
ROUTINE_SLICE = 0.04
"""Seconds that a frame may occupy a slow link, and so delay the next key."""
URGENT_SLICE = 0.6
"""The same for the effect of a key: a whole screen takes a fifth fewer bytes than its parts."""
STREAM_SLICE = 0.08
"""The same while output is streaming."""
STREAM_TIME = 1.6
"""Output is streaming if half of the lines changed three times within this many seconds, not counting once per key."""
REPLY_TIMEOUT = 2.0
"""Seconds to wait for the last reply before another program gets the terminal. Less than `exit_guard.LOOP_TIMEOUT`."""
PROBE_TIMEOUT = 1.0
"""The same for a terminal that has never replied, counted from the first query."""
_POLL = 0.05
"""Seconds to wait before trying to paint again."""
_QUERY = "\x1b[6n"
"""Asks the terminal for the cursor position."""
_COLUMNS = 16
"""Frame numbers use this many columns.

They begin in the second line, because a reply from the first line looks like F3 with a modifier.
"""
_PROBE = f"\x1b[m{move_to(0, 1)}─\x1b[2b\v{_QUERY}\x1b[2J"
"""Writes a character into the second line, repeats it twice (REP), moves down (VT), and clears the screen again.

The cursor ends in the fourth column if REP works, and in the third line if VT does.
"""
_PROBE_NUMBER = -1
"""Stands in for a frame's number in the reply to the probe."""

_Piece = tuple[int, int, Iterable[Strip]]
"""The x and y of a part of a line, and its content."""


class TerminalPainter:
    """Collects Textual's frames in a `FrameBuffer`, and writes the changes when the `FramePacer` allows it.

    Times are on the monotonic clock.
    """

    def __init__(self, write: Callable[[str], None], blocked: Callable[[], bool], colours: ColorSystem) -> None:
        """`blocked` tells whether earlier output still waits to be written."""
        self._write = write
        self._blocked = blocked
        self._colours = colours
        self._loop = asyncio.get_running_loop()
        self._buffer = FrameBuffer(0, 0)
        self._pacer = FramePacer()
        self._features = TerminalFeatures()
        self._can_erase = is_like_xterm() and "STY" not in os.environ  # GNU screen cannot, whatever TERM says
        self._timer: asyncio.TimerHandle | None = None
        self._active = False
        self._probed_at = -math.inf
        self._pinged_at = -math.inf
        """When an empty frame was last sent to measure the round trip."""
        self._last_input = -math.inf
        self._asked: int | None = None
        """The number of the last frame that asked for a reply."""
        self._answered: int | None = None
        """The number in the last reply. None if the terminal has never replied."""
        self._replies: deque[tuple[int, float]] = deque()
        """The number and the time of each reply that the pacer does not know yet."""
        self._cursor = (0, 0)
        self._large_changes = deque([-math.inf], maxlen=3)
        """The times of the last three large changes that no key has caused. The third one pushes out the -inf."""
        self._expects_large_change = False
        """Whether the last key has not caused a large change yet."""
        self._streamed: set[int] = set()
        """The lines of the last large change."""

    def start(self) -> None:
        """Take over an empty screen. May be called from a signal handler."""
        self._active = True
        is_first_start = self._probed_at == -math.inf
        if is_first_start:
            self._probed_at = time.monotonic()
            self._write(_PROBE)
        self._loop.call_soon_threadsafe(self.redraw)

    def stop(self, reading: Callable[[], bool]) -> None:
        """Stop painting, and block until the last reply was read. It would otherwise be typed into the next program.

        `reading` tells whether the terminal's input is still being read.
        """
        was_active = self._active
        self._active = False
        if not was_active:
            return

        has_sent_only_probe = self._asked is None
        deadline = self._probed_at + PROBE_TIMEOUT if has_sent_only_probe else time.monotonic() + REPLY_TIMEOUT
        while reading() and time.monotonic() < deadline:
            # Any reply answers the probe. A frame's query is answered only by its own number.
            is_last_query_answered = self._answered is not None and self._asked in (None, self._answered)
            if is_last_query_answered:
                return
            time.sleep(0.005)

    def redraw(self) -> None:
        """Write every cell again. The delay lets a new layout arrive first."""
        self.note_input()  # the new layout is as urgent as the effect of a key
        self._buffer.invalidate()
        self._paint_in(_POLL)

    def note_input(self) -> None:
        """Note that the user has pressed a key or used the mouse, so that the next changes count as urgent."""
        self._last_input = time.monotonic()
        self._expects_large_change = True

    def note_reply(self, x: int, y: int) -> None:
        """Take a cursor position, counted from 0, that the terminal has reported. This runs in the input thread."""
        if self._answered is None:  # the first reply answers `_PROBE`, which explains these positions
            number = _PROBE_NUMBER
            self._features.repeat = x == 3
            self._features.vertical_tab = y == 2 and x > 0  # VT must move down, and not back to the first column
        else:
            number = (y - 1) * _COLUMNS + x  # the reverse of the position that `_send` computes
        self._answered = number
        self._replies.append((number, time.monotonic()))
        # The reply may allow the next frame. If none is waiting, `_paint` finds the reply when there is one.
        if self._buffer.pending:
            self._loop.call_soon_threadsafe(self._paint)

    def _pass_replies_to_pacer(self) -> None:
        while self._replies:
            number, replied_at = self._replies.popleft()
            if number == _PROBE_NUMBER:
                self._pacer.note_round_trip(replied_at - self._probed_at)
            else:
                self._pacer.note_reply(number, replied_at)

    @staticmethod
    def is_frame(renderable: object) -> TypeGuard[LayoutUpdate | ChopsUpdate]:
        return isinstance(renderable, LayoutUpdate | ChopsUpdate)

    def show(self, update: LayoutUpdate | ChopsUpdate, cursor: tuple[int, int], synchronise: bool) -> None:
        """Take a frame from Textual, and paint as much of it as the link allows now.

        The cursor is invisible, but input methods open their window at its position, `cursor`. `synchronise` tells
        whether the terminal can show a frame all at once.
        """
        width, height = _measure_screen(update)
        if (width, height) != (self._buffer.width, self._buffer.height):
            self._buffer = FrameBuffer(width, height)

        urgent = time.monotonic() - self._last_input < REACTION_TIME
        # A slow machine can need more than `REACTION_TIME` to open a screen. That is still the effect of the key.
        is_whole_screen = isinstance(update, LayoutUpdate)
        if self._expects_large_change and is_whole_screen:
            urgent = True

        changed_lines = set()
        for x, y, strips in _list_pieces(update):
            cells = to_cells(chain(*strips), self._colours)
            if self._buffer.put(x, y, cells, urgent):
                changed_lines.add(y)

        if urgent:
            # Paint first what is not part of streaming output, such as a prompt below it.
            self._buffer.prefer(changed_lines - self._streamed)
        if len(changed_lines) > height / 2:
            self._note_large_change(changed_lines)

        self._cursor = cursor
        self._features.synchronise = synchronise
        self._paint()

    def _note_large_change(self, changed_lines: set[int]) -> None:
        """Record a large change, to detect streaming output. The first one after a key is only that key's effect."""
        if not self._expects_large_change:
            self._large_changes.append(time.monotonic())
        self._expects_large_change = False
        self._streamed = changed_lines

    def _paint_in(self, seconds: float) -> None:
        if self._timer is not None:
            self._timer.cancel()
        self._timer = self._loop.call_later(seconds, self._paint)

    def _paint(self) -> None:
        """Send frames until no line is pending. If the link is not ready, set a timer to continue later."""
        while self._active and self._buffer.pending:
            self._pass_replies_to_pacer()
            now = time.monotonic()
            third_last_large_change = self._large_changes[0]
            is_streaming = now - third_last_large_change < STREAM_TIME
            urgent, budget = self._plan_frame(is_streaming)

            delay = _POLL if self._blocked() else self._pacer.delay(urgent, now)
            if delay > 0:
                self._paint_in(delay)
                return

            is_slow_link = self._pacer.rate < math.inf  # the pacer gives a fast link an infinite rate

            # Only small frames measure the round trip, but streaming output makes large ones. So send an empty frame.
            is_ping_due = now > self._pinged_at + STREAM_TIME
            if is_streaming and not urgent and is_slow_link and is_ping_due:
                self._pinged_at = now
                self._send("")
                self._paint_in(_POLL)
                return

            # Erasing cells takes fewer bytes than writing blanks, but can flicker. A fast link gains nothing from it.
            never_replies = self._answered is None and now > self._probed_at + PROBE_TIMEOUT
            self._features.erase = self._can_erase and (never_replies or is_slow_link)
            text = self._buffer.render(self._features, budget)
            if text:
                self._send(text)

    def _plan_frame(self, is_streaming: bool) -> tuple[bool, float]:
        """Return whether the next frame counts as urgent, and how many bytes it may have."""
        if is_streaming and not self._pacer.measured:
            # The terminal has never replied. Urgent frames would be sent without any pause, and could flood the link.
            return False, SILENT_RATE * STREAM_SLICE
        if not self._buffer.urgent:  # no urgent change waits to be painted
            return False, self._pacer.budget(ROUTINE_SLICE)
        seconds = STREAM_SLICE if is_streaming else URGENT_SLICE
        return True, self._pacer.budget(seconds)

    def _send(self, text: str) -> None:
        """Write one frame. If the terminal replies to queries, ask it to report the frame's number."""
        # Frame numbers are below `NUMBERS`, and each needs a cursor position of its own below the first line.
        has_room_for_numbers = self._buffer.width >= _COLUMNS and self._buffer.height > NUMBERS // _COLUMNS
        terminal_replies = self._pacer.measured
        expect_reply = terminal_replies and has_room_for_numbers
        size = len(text.encode(errors="replace"))
        number = self._pacer.note_frame(size, time.monotonic(), expect_reply)
        if expect_reply:
            self._asked = number
            text += move_to(number % _COLUMNS, 1 + number // _COLUMNS) + _QUERY
        self._write(text + move_to(*self._cursor))


def _measure_screen(update: LayoutUpdate | ChopsUpdate) -> tuple[int, int]:
    """Return the width and height of the screen that an update belongs to."""
    if isinstance(update, LayoutUpdate):
        return update.region.size
    # Each line is cut into pieces, the "chops". The last one ends at the right edge of the screen.
    ends_in_first_line = update.chop_ends[0] if update.chop_ends else []
    return max(ends_in_first_line, default=0), len(update.chops)


def _list_pieces(update: LayoutUpdate | ChopsUpdate) -> list[_Piece]:
    """Return the parts of lines that an update draws.

    A `LayoutUpdate` draws the whole screen. A `ChopsUpdate` has each line cut into "chops" at the edges of widgets,
    and draws those that overlap its spans.
    """
    if isinstance(update, LayoutUpdate):
        return [(0, y, line) for y, line in enumerate(update.strips)]

    pieces: list[_Piece] = []
    for y, left, right in update.spans:
        if not 0 <= y < len(update.chops):
            continue
        for end, (start, strip) in zip(update.chop_ends[y], update.chops[y].items(), strict=True):
            if strip is not None and start < right and end > left:
                pieces.append((start, y, [strip]))
    return pieces
