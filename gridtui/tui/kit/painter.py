"""Send Textual's frames to the terminal: only the changed cells, and no faster than they arrive.

Each frame ends with a query for the cursor position (DSR 6), at a position that encodes the frame's number.
"""

from __future__ import annotations

import asyncio
import math
import os
import time
from collections import deque
from collections.abc import Callable
from itertools import chain
from typing import TypeGuard

from rich.color import ColorSystem
from textual._compositor import ChopsUpdate, LayoutUpdate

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
_QUERY = "\x1b[6n"
_COLUMNS = 16
"""Frame numbers use this many columns, from the second line on: a reply from the first line looks like F3 with a modifier."""
_PROBE = f"\x1b[m{move_to(0, 1)}─\x1b[2b\v{_QUERY}\x1b[2J"
"""The cursor ends in the fourth column if REP works, and in the third line if VT does."""


class TerminalPainter:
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
        self._probed = self._pinged = self._last_input = -math.inf
        self._asked: int | None = None
        self._answered: int | None = None
        self._cursor = (0, 0)
        self._large_changes = deque([-math.inf], maxlen=3)
        self._expected = False
        """Whether the last key has not caused a large change yet."""
        self._streamed: set[int] = set()
        """The lines of the last large change."""

    def start(self) -> None:
        """Take over an empty screen. May be called from a signal handler."""
        self._active = True
        if self._probed == -math.inf:
            self._probed = time.monotonic()
            self._write(_PROBE)
        self._loop.call_soon_threadsafe(self.redraw)

    def stop(self, reading: Callable[[], bool]) -> None:
        """Stop painting, and block until the last reply was read. It would otherwise be typed into the next program."""
        active = self._active
        self._active = False
        end = self._probed + PROBE_TIMEOUT if self._asked is None else time.monotonic() + REPLY_TIMEOUT
        while active and reading() and time.monotonic() < end:
            if self._answered is not None and self._asked in (None, self._answered):
                return
            time.sleep(0.005)

    def redraw(self) -> None:
        """Write every cell again. The delay lets a new layout arrive first."""
        self.note_input()
        self._buffer.invalidate()
        self._paint_in(_POLL)

    def note_input(self) -> None:
        self._last_input = time.monotonic()
        self._expected = True

    def note_reply(self, x: int, y: int) -> None:
        """Called in the input thread with a reported cursor position."""
        self._answered = number = -1 if self._answered is None else (y - 1) * _COLUMNS + x
        if number < 0:
            self._features.repeat, self._features.vertical_tab = x == 3, y == 2 and x > 0
        self._loop.call_soon_threadsafe(self._acknowledge, number, time.monotonic())

    def _acknowledge(self, number: int, now: float) -> None:
        if number < 0:
            self._pacer.note_round_trip(now - self._probed)
        else:
            self._pacer.note_reply(number, now)
        self._paint()

    @staticmethod
    def is_frame(renderable: object) -> TypeGuard[LayoutUpdate | ChopsUpdate]:
        return isinstance(renderable, LayoutUpdate | ChopsUpdate)

    def show(self, update: LayoutUpdate | ChopsUpdate, cursor: tuple[int, int], synchronise: bool) -> None:
        """`cursor` is invisible, but input methods open their window there."""
        if isinstance(update, LayoutUpdate):
            width, height = update.region.size
            parts = [(0, y, line) for y, line in enumerate(update.strips)]
        else:
            width = max(chain(*update.chop_ends[:1]), default=0)
            height = len(update.chops)
            parts = [
                (x, y, [strip])
                for y, left, right in update.spans
                if 0 <= y < height
                for end, (x, strip) in zip(update.chop_ends[y], update.chops[y].items(), strict=True)
                if strip is not None and x < right and end > left
            ]
        if (width, height) != (self._buffer.width, self._buffer.height):
            self._buffer = FrameBuffer(width, height)
        urgent = time.monotonic() - self._last_input < REACTION_TIME
        urgent |= self._expected and isinstance(update, LayoutUpdate)  # a slow machine takes longer to open a screen
        changed = {y for x, y, line in parts if self._buffer.put(x, y, to_cells(chain(*line), self._colours), urgent)}
        if urgent:
            self._buffer.prefer(changed - self._streamed)  # such as a prompt below streaming output
        if len(changed) > height / 2:
            if not self._expected:
                self._large_changes.append(time.monotonic())
            self._expected = False
            self._streamed = changed
        self._cursor = cursor
        self._features.synchronise = synchronise
        self._paint()

    def _paint_in(self, seconds: float) -> None:
        if self._timer is not None:
            self._timer.cancel()
        self._timer = self._loop.call_later(seconds, self._paint)

    def _paint(self) -> None:
        buffer = self._buffer
        pacer = self._pacer
        while self._active and buffer.pending:
            now = time.monotonic()
            urgent = bool(buffer.urgent)
            streaming = now - self._large_changes[0] < STREAM_TIME
            budget = pacer.budget((STREAM_SLICE if streaming else URGENT_SLICE) if urgent else ROUTINE_SLICE)
            if streaming and not pacer.measured:
                urgent = False
                budget = SILENT_RATE * STREAM_SLICE
            delay = _POLL if self._blocked() else pacer.delay(urgent, now)
            if delay > 0:
                self._paint_in(delay)
                return
            if streaming and not urgent and pacer.rate < math.inf and now > self._pinged + STREAM_TIME:
                self._pinged = now
                self._send("")  # only a small frame measures the round trip
                self._paint_in(_POLL)
                return
            # Erasing can flicker, and a fast link gains nothing from it.
            silent = self._answered is None and now > self._probed + PROBE_TIMEOUT
            self._features.erase = self._can_erase and (silent or pacer.rate < math.inf)
            text = buffer.render(self._features, budget)
            if text:
                self._send(text)

    def _send(self, text: str) -> None:
        ask = self._pacer.measured and self._buffer.width >= _COLUMNS and self._buffer.height > NUMBERS // _COLUMNS
        number = self._pacer.note_frame(len(text.encode(errors="replace")), time.monotonic(), ask)
        if ask:
            self._asked = number
            text += move_to(number % _COLUMNS, 1 + number // _COLUMNS) + _QUERY
        self._write(text + move_to(*self._cursor))
