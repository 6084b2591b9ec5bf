"""Measure the link to the terminal, and decide when to send how much.

A write that returns proves nothing: sshd and TCP buffer minutes of a slow link's output. Only a reply from the terminal
shows what arrived. So each frame, which is one update of the screen, has a number that the terminal sends back.

A frame is urgent if it shows the effect of a key. All other frames are routine updates.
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
OVERDUE = 0.25
"""Seconds by which a reply may be late before the output stops."""
RETRY = 1.0
"""Seconds between frames while a reply is overdue. The output does not stop for good, because the reply may be lost."""
SILENT_RATE = 6000
"""Bytes per second of routine updates for a terminal that never replies."""
WINDOW = 24_000
"""Bytes without a reply from which frames wait. A link that turns slow is noticed only a round trip later."""
SMALL = 120
"""Frames of up to this many bytes measure the round trip."""
LARGE = 300
"""Frames of at least this many bytes measure the rate."""


class _SentFrame(NamedTuple):
    """A frame's number, when it was sent, and its size in bytes."""

    number: int
    time: float
    size: int


class FramePacer:
    """Estimates the round trip and the rate of the link from the terminal's replies, and schedules the frames.

    Times are seconds on one monotonic clock.
    """

    def __init__(self) -> None:
        self._unanswered: deque[_SentFrame] = deque(maxlen=NUMBERS - 1)
        """The frames that wait for a reply, oldest first. The length is limited, because the numbers repeat."""
        self._round_trips: deque[float] = deque(maxlen=16)
        self._transfers: deque[tuple[int, float]] = deque(maxlen=7)
        """The bytes of the latest large frames, each with the seconds that the link needed for them."""
        self._last = _SentFrame(number=-1, time=-math.inf, size=0)
        self._replied_at = -math.inf
        """When the latest reply arrived."""
        self.rate = math.inf
        """Bytes per second; infinite on a fast link."""

    @property
    def measured(self) -> bool:
        """Whether the terminal has ever replied."""
        return bool(self._round_trips)

    def note_round_trip(self, seconds: float) -> None:
        self._round_trips.append(seconds)

    def note_frame(self, size: int, now: float, expect_reply: bool) -> int:
        """Record that a frame of `size` bytes is sent. Return the number that its reply must carry."""
        number = (self._last.number + 1) % NUMBERS
        self._last = _SentFrame(number, now, size)
        if expect_reply:
            self._unanswered.append(self._last)
        return self._last.number

    def note_reply(self, number: int, now: float) -> None:
        """Record the reply to a frame, and update the estimates. A reply also confirms all earlier frames.

        The caller expects replies only after the link is `measured`, so one round trip is already known.
        """
        is_expected = any(frame.number == number for frame in self._unanswered)
        if not is_expected:
            return
        frame = self._unanswered.popleft()
        while frame.number != number:
            frame = self._unanswered.popleft()

        elapsed = now - frame.time
        # A frame of any size counts if it was faster than all before: the round trip cannot be longer than that.
        if frame.size <= SMALL or elapsed < min(self._round_trips):
            self.note_round_trip(elapsed)
        if frame.size >= LARGE:
            # Neither the round trip nor the wait for the previous frame counts as transfer time.
            began = max(frame.time + min(self._round_trips), self._replied_at)
            transfer_seconds = max(now - began, 1e-6)  # never zero, because the size is divided by it
            self._transfers.append((frame.size, transfer_seconds))
            self.rate = self._estimate_rate()
        self._replied_at = now

    def _estimate_rate(self) -> float:
        """Return the median rate of the latest transfers, or infinity unless most of them were slow.

        A mean would mislead, because a busy machine delays single replies.
        """
        middle = len(self._transfers) // 2
        slow_transfers = [seconds for _, seconds in self._transfers if seconds > FAST]
        if len(slow_transfers) <= middle:
            return math.inf
        rates = sorted(size / seconds for size, seconds in self._transfers)
        return rates[middle]

    def budget(self, seconds: float) -> float:
        """The size in bytes of a frame that may occupy the link this long."""
        return max(LARGE, self.rate * seconds)

    def delay(self, urgent: bool, now: float) -> float:
        """Return the seconds until the next frame may be sent; 0 or less means now."""
        last = self._last
        if not self.measured:  # nothing is known about the link, so assume `SILENT_RATE` for routine updates
            if urgent:
                return 0
            return last.time + min(RETRY, last.size / SILENT_RATE) - now

        # Estimate when the link will have carried all frames that have no reply yet.
        round_trip = min(self._round_trips)
        max_unanswered_bytes = 2 * WINDOW if urgent else WINDOW
        # A reply arrives one round trip after the link has carried its frame. Start there, and add each later frame.
        empty_at = self._replied_at - round_trip
        unanswered_bytes = 0
        for frame in self._unanswered:
            empty_at = max(empty_at, frame.time) + frame.size / self.rate
            unanswered_bytes += frame.size
            is_overdue = now > empty_at + round_trip + OVERDUE
            if is_overdue or unanswered_bytes > max_unanswered_bytes:
                # The link seems stuck. Send only now and then, until a reply arrives.
                cautious_rate = min(self.rate, SILENT_RATE)
                return last.time + max(RETRY, last.size / cautious_rate) - now

        if urgent:
            return empty_at - now - LEAD
        # Routine updates leave the link empty half of the time: they pause for as long as the last frame took.
        pause = min(RETRY, last.size / self.rate)
        return empty_at - now + pause
