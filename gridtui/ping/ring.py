"""A ring buffer of recent round trips. Its running statistics use integer nanoseconds, so they never drift."""

from __future__ import annotations

from array import array

from ..model import PingMethod, RoundTrips

_NAN = float("nan")


class RoundTripRing:
    """The newest `size` echoes. `add` and `trips` cost about a microsecond each."""

    __slots__ = ("_answered", "_jitter", "_last", "_max", "_min", "_sum", "_trips", "_window", "count", "size")

    def __init__(self, size: int) -> None:
        if size < 1:
            raise ValueError("a ring holds at least one echo")
        self.size = size
        self.count = 0
        """The total number of echoes added."""
        self._window = array("d")
        """Every echo in seconds, oldest first, NaN where lost."""
        self._answered = array("q")
        """Only the answered echoes, in nanoseconds."""
        self._sum = 0
        self._jitter = 0
        """Sum of the absolute differences of neighbours in `_answered`."""
        self._min: int | None = None
        self._max: int | None = None
        self._last: float | None = None
        self._trips: RoundTrips | None = None

    def __len__(self) -> int:
        return len(self._window)

    def add(self, rtt: float | None) -> None:
        """Add a round trip in seconds, or None for a loss. Drops the oldest entry when full."""
        window = self._window
        answered = self._answered
        if len(window) == self.size:
            oldest = window.pop(0)
            if oldest == oldest:  # not NaN
                self._forget()
        self._last = rtt
        self._trips = None
        self.count += 1
        if rtt is None:
            window.append(_NAN)
            return
        value = round(rtt * 1e9)
        window.append(rtt)
        if answered:
            self._jitter += abs(value - answered[-1])
            if self._min is not None and value < self._min:
                self._min = value
            if self._max is not None and value > self._max:
                self._max = value
        else:
            self._min = self._max = value
        answered.append(value)
        self._sum += value

    def _forget(self) -> None:
        answered = self._answered
        value = answered.pop(0)
        self._sum -= value
        if answered:
            self._jitter -= abs(value - answered[0])
        # Extremes are recomputed on demand.
        if value == self._min:
            self._min = None
        if value == self._max:
            self._max = None

    @property
    def loss(self) -> float | None:
        """`RoundTrips.loss`, or None before the first echo."""
        sent = len(self._window)
        return 100.0 * (sent - len(self._answered)) / sent if sent else None

    def trips(self, method: PingMethod) -> RoundTrips:
        """Return the statistics. Jitter compares consecutive answered echoes, and is None with fewer than two."""
        if self._trips is None or self._trips.method is not method:
            self._trips = self._compute_trips(method)
        return self._trips

    def _compute_trips(self, method: PingMethod) -> RoundTrips:
        answered = self._answered
        count = len(answered)
        if not count:
            return RoundTrips(method, len(self._window), 0)
        if self._min is None:
            self._min = min(answered)
        if self._max is None:
            self._max = max(answered)
        return RoundTrips(
            method,
            len(self._window),
            count,
            self._last,
            self._min * 1e-9,
            self._sum * 1e-9 / count,
            self._max * 1e-9,
            self._jitter * 1e-9 / (count - 1) if count > 1 else None,
        )

    def values(self) -> list[float]:
        """Seconds, oldest first, NaN where lost."""
        return list(self._window)

    def newest(self, count: int) -> list[float]:
        """The newest `count` values, in unspecified order."""
        return self.values()[::-1][:count]
