"""The period that all plots show, and the cursor in it. It stays the same from screen to screen."""

from __future__ import annotations

from dataclasses import dataclass

RANGES = {"5m": 300.0, "1h": 3600.0, "24h": 86400.0, "7d": 7 * 86400.0, "90d": 90 * 86400.0}
RANGE_LABELS = dict(zip(RANGES.values(), ("5 minutes", "1 hour", "24 hours", "7 days", "90 days"), strict=True))
MAX_AGE = 3650 * 86400.0
"""Seconds. The period and the cursor go back ten years at most."""


@dataclass(slots=True)
class TimeView:
    """The period that the plots show: `seconds` long, and ending at `until`. Times are Unix times."""

    seconds: float = RANGES["5m"]
    until: float | None = None
    """The end of the period. None means the present, so that the plots follow the clock."""
    cursor: float | None = None
    """The moment that the user points at. There is a cursor only while `until` is set."""
    paused_by: object = None
    """The page on which the user left the present. There, the back key returns to the present."""

    @property
    def is_default(self) -> bool:
        return self.until is None and self.seconds == RANGES["5m"]

    def resume(self) -> None:
        """Return to the present."""
        self.until = None
        self.cursor = None
        self.paused_by = None

    def zoom(self, seconds: float, now: float) -> None:
        """Change the length of the period, and centre it on the cursor, or else on its old middle.

        A period that follows the clock goes on doing so.
        """
        middle = self.cursor
        if not middle and self.until:
            middle = self.until - self.seconds / 2
        self.seconds = seconds
        if middle:
            self._end_at(middle + seconds / 2, now)

    def pan(self, direction: int, now: float) -> None:
        """Move the period and the cursor by half a period, forwards (1) or backwards (-1)."""
        old_end = self.until or now
        self._end_at(old_end + direction * self.seconds / 2, now)
        if self.cursor and self.until:
            self.cursor = min(now, self.cursor + self.until - old_end)

    def point_at(self, moment: float, now: float, margin: float = 0.0) -> None:
        """Move the cursor to a moment, and the period as far as needed to keep the cursor in view.

        The cursor stays at least `margin` seconds after the start of the period.
        """
        cursor = max(now - MAX_AGE, min(moment, now))
        self.cursor = cursor

        end = self.until or now
        latest_end = cursor + self.seconds - margin  # with a later end, the cursor would be too near the start
        earliest_end = cursor
        self._end_at(max(earliest_end, min(end, latest_end)), now)

    def _end_at(self, until: float, now: float) -> None:
        """Set the end of the period, within the limits. At the present and without a cursor, follow the clock again."""
        self.until = max(now - MAX_AGE, min(until, now))
        if until >= now and self.cursor is None:
            self.resume()
