"""The period that all plots show, and the cursor in it. It stays the same from screen to screen."""

from __future__ import annotations

from dataclasses import dataclass

RANGES = {"5m": 300.0, "1h": 3600.0, "24h": 86400.0, "7d": 7 * 86400.0, "90d": 90 * 86400.0}
RANGE_LABELS = dict(zip(RANGES.values(), ("5 minutes", "1 hour", "24 hours", "7 days", "90 days"), strict=True))
MAX_AGE = 3650 * 86400.0


@dataclass(slots=True)
class TimeView:
    seconds: float = RANGES["5m"]
    until: float | None = None
    """None follows the clock."""
    cursor: float | None = None
    """Only while `until` is set."""
    paused_by: object = None
    """The page on which going back returns to the present."""

    @property
    def is_default(self) -> bool:
        return self.until is None and self.seconds == RANGES["5m"]

    def resume(self) -> None:
        self.until = self.cursor = self.paused_by = None

    def zoom(self, seconds: float, now: float) -> None:
        """Keep the cursor, the middle or the present in view."""
        middle = self.cursor or (self.until and self.until - self.seconds / 2)
        self.seconds = seconds
        if middle:
            self._end_at(middle + seconds / 2, now)

    def pan(self, direction: int, now: float) -> None:
        before = self.until or now
        self._end_at(before + direction * self.seconds / 2, now)
        if self.cursor and self.until:
            self.cursor = min(now, self.cursor + self.until - before)

    def point_at(self, moment: float, now: float, margin: float = 0.0) -> None:
        """Move the cursor, and the period along with it if the cursor comes within `margin` seconds of its start."""
        self.cursor = cursor = max(now - MAX_AGE, min(moment, now))
        self._end_at(max(cursor, min(self.until or now, cursor + self.seconds - margin)), now)

    def _end_at(self, until: float, now: float) -> None:
        self.until = max(now - MAX_AGE, min(until, now))
        if until >= now and self.cursor is None:
            self.resume()
