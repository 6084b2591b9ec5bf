"""The period that all plots show, and the cursor in it. It stays the same from screen to screen."""

from __future__ import annotations

from dataclasses import dataclass

RANGES = {"5m": 300.0, "1h": 3600.0, "24h": 86400.0, "7d": 7 * 86400.0, "90d": 90 * 86400.0}
RANGE_LABELS = dict(zip(RANGES.values(), ("5 minutes", "1 hour", "24 hours", "7 days", "90 days"), strict=True))
SHORT_PERIODS = {30.0: "30 seconds", 60.0: "1 minute", 120.0: "2 minutes", 180.0: "3 minutes"}
"""The steps in which the plots grow to the shortest range, while there is too little data to fill it."""
_MAX_FILL = 0.9
"""The share of a short period that the data may cover. Data that reaches its start may well reach further back."""
MAX_AGE = 3650 * 86400.0
"""Seconds. The period and the cursor go back ten years at most."""


@dataclass(slots=True)
class TimeView:
    """The period that the plots show: `shown_seconds` long, and ending at `until`. Times are Unix times."""

    seconds: float = RANGES["5m"]
    """The range that the user has chosen."""
    until: float | None = None
    """The end of the period. None means the present, so that the plots follow the clock."""
    cursor: float | None = None
    """The moment that the user points at. There is a cursor only while `until` is set."""
    paused_by: object = None
    """The page on which the user left the present. There, the back key returns to the present."""
    data_since: float | None = None
    """The time of the oldest data that the plots have found in the shortest range; None before they have found any."""
    short_period: float | None = None
    """The seconds that are shown instead of the range, while there is too little data to fill that."""
    has_grown: bool = False
    """Whether the plots have reached the full range. They then never shrink again."""

    @property
    def shown_seconds(self) -> float:
        return self.short_period or self.seconds

    @property
    def label(self) -> str:
        """The length of the period in words, such as `1 hour`."""
        return SHORT_PERIODS[self.short_period] if self.short_period else RANGE_LABELS[self.seconds]

    @property
    def follows_data(self) -> bool:
        """Whether the length of the period still depends on how much data there is."""
        return self.is_default and not self.has_grown

    def fit_to_data(self, oldest: float, now: float) -> None:
        """Choose the shortest period that shows all data, given that a plot has found data from the time `oldest`."""
        self.data_since = min(oldest, self.data_since or oldest)
        age = now - self.data_since
        long_enough = [seconds for seconds in SHORT_PERIODS if age <= _MAX_FILL * seconds]
        self.short_period = min(long_enough, default=None)
        self.has_grown = self.short_period is None

    def show_full_range(self) -> None:
        """Stop fitting the period to the data."""
        self.short_period = None
        self.has_grown = True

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
            middle = self.until - self.shown_seconds / 2
        if seconds != self.seconds:
            self.short_period = None
        self.seconds = seconds
        if middle:
            self._end_at(middle + self.shown_seconds / 2, now)

    def pan(self, direction: int, now: float) -> None:
        """Move the period and the cursor by half a period, forwards (1) or backwards (-1)."""
        old_end = self.until or now
        self._end_at(old_end + direction * self.shown_seconds / 2, now)
        if self.cursor and self.until:
            self.cursor = min(now, self.cursor + self.until - old_end)

    def point_at(self, moment: float, now: float, margin: float = 0.0) -> None:
        """Move the cursor to a moment, and the period as far as needed to keep the cursor in view.

        The cursor stays at least `margin` seconds after the start of the period.
        """
        cursor = max(now - MAX_AGE, min(moment, now))
        self.cursor = cursor

        end = self.until or now
        latest_end = cursor + self.shown_seconds - margin  # with a later end, the cursor would be too near the start
        earliest_end = cursor
        self._end_at(max(earliest_end, min(end, latest_end)), now)

    def _end_at(self, until: float, now: float) -> None:
        """Set the end of the period, within the limits. At the present and without a cursor, follow the clock again."""
        self.until = max(now - MAX_AGE, min(until, now))
        if until >= now and self.cursor is None:
            self.resume()
