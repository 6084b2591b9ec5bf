"""Measure the link to the terminal, and decide when to send how much.

A write that returns proves nothing: sshd and TCP buffer minutes of a slow link's output. Only a reply from the terminal shows what arrived.
"""

from __future__ import annotations

import math
from collections import deque
from typing import NamedTuple

NUMBERS = 64
"""Frame numbers wrap around here."""
LEAD = 0.04
"""Seconds by which an urgent frame is sent early, so that the link does not run empty."""
FAST = 0.02
"""A link is fast if it usually carries a frame within this many seconds."""
OVERDUE, RETRY = 0.25, 1.0
"""Seconds after which a late reply stops the output, and between frames from then on: the reply may be lost."""
SILENT_RATE = 6000
"""Bytes per second of routine updates for a terminal that never replies."""
WINDOW = 24_000
"""Bytes without a reply from which frames wait. A link that turns slow is noticed only a round trip later."""
SMALL, LARGE = 120, 300
"""Bytes. Small frames measure the round trip, large ones the rate."""


class _SentFrame(NamedTuple):
    number: int
    time: float
    size: int


class FramePacer:
    """Times are seconds on one monotonic clock."""

    def __init__(self) -> None:
        self._unanswered: deque[_SentFrame] = deque(maxlen=NUMBERS - 1)
        self._round_trips: deque[float] = deque(maxlen=16)
        self._transfers: deque[tuple[int, float]] = deque(maxlen=7)
        self._last = _SentFrame(-1, -math.inf, 0)
        self._replied = -math.inf
        self.rate = math.inf
        """Bytes per second; infinite on a fast link."""

    @property
    def measured(self) -> bool:
        """Whether the terminal has ever replied."""
        return bool(self._round_trips)

    def note_round_trip(self, seconds: float) -> None:
        self._round_trips.append(seconds)

    def note_frame(self, size: int, now: float, expect_reply: bool) -> int:
        """Return the number that the reply must carry."""
        self._last = _SentFrame((self._last.number + 1) % NUMBERS, now, size)
        if expect_reply:
            self._unanswered.append(self._last)
        return self._last.number

    def note_reply(self, number: int, now: float) -> None:
        """A reply also confirms all earlier frames."""
        if all(frame.number != number for frame in self._unanswered):
            return
        while (frame := self._unanswered.popleft()).number != number:
            pass
        if frame.size <= SMALL or now - frame.time < min(self._round_trips):
            self.note_round_trip(now - frame.time)
        if frame.size >= LARGE:
            began = max(frame.time + min(self._round_trips), self._replied)
            self._transfers.append((frame.size, max(now - began, 1e-6)))
            # Medians, because a busy machine delays single replies.
            middle = len(self._transfers) // 2
            slow = sum(seconds > FAST for _, seconds in self._transfers) > middle
            self.rate = sorted(size / seconds for size, seconds in self._transfers)[middle] if slow else math.inf
        self._replied = now

    def budget(self, seconds: float) -> float:
        """The size in bytes of a frame that may occupy the link this long."""
        return max(LARGE, self.rate * seconds)

    def delay(self, urgent: bool, now: float) -> float:
        """Seconds until the next frame may be sent; 0 or less means now. Routine updates leave the link empty half of the time."""
        if not self.measured:
            return 0 if urgent else self._last.time + min(RETRY, self._last.size / SILENT_RATE) - now
        round_trip = min(self._round_trips)
        empty = self._replied - round_trip
        size = 0
        for frame in self._unanswered:
            empty = max(empty, frame.time) + frame.size / self.rate
            size = size + frame.size
            if now > empty + round_trip + OVERDUE or size > WINDOW * (1 + urgent):
                return self._last.time + max(RETRY, self._last.size / min(self.rate, SILENT_RATE)) - now
        return empty - now + (-LEAD if urgent else min(RETRY, self._last.size / self.rate))
