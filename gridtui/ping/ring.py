"""Keep the most recent results of pinging one host, with their statistics.

An "echo" is one ping, and `rtt` is its round-trip time. The statistics are updated with each echo. They use integer
nanoseconds, so rounding errors never add up.
"""

from __future__ import annotations

from array import array
from math import isnan

from ..model import PingMethod, RoundTrips

_LOST = float("nan")


class RoundTripRing:
    """The results of the newest `size` echoes. `add` and `trips` cost about a microsecond each."""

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
        """The sum of `_answered`."""
        self._jitter = 0
        """Sum of the absolute differences of neighbours in `_answered`."""
        self._min: int | None = None
        """The smallest of `_answered`, or None if it has to be computed again. The same holds for `_max`."""
        self._max: int | None = None
        self._last: float | None = None
        """The newest round trip in seconds, or None if that echo was lost."""
        self._trips: RoundTrips | None = None
        """The cached result of `trips`."""

    def __len__(self) -> int:
        return len(self._window)

    def add(self, rtt: float | None) -> None:
        """Add a round trip in seconds, or None for a loss. Drops the oldest entry when full."""
        window = self._window
        answered = self._answered
        if len(window) == self.size:
            oldest = window.pop(0)
            if not isnan(oldest):
                self._forget_oldest_answer()

        self._last = rtt
        self._trips = None  # the cached statistics are out of date
        self.count += 1
        if rtt is None:
            window.append(_LOST)
            return

        nanoseconds = round(rtt * 1e9)
        window.append(rtt)
        if answered:
            self._jitter += abs(nanoseconds - answered[-1])
            if self._min is not None and nanoseconds < self._min:
                self._min = nanoseconds
            if self._max is not None and nanoseconds > self._max:
                self._max = nanoseconds
        else:  # the only answer in the ring
            self._min = nanoseconds
            self._max = nanoseconds
        answered.append(nanoseconds)
        self._sum += nanoseconds

    def _forget_oldest_answer(self) -> None:
        """Remove the oldest answered echo from `_answered` and from the statistics."""
        answered = self._answered
        oldest = answered.pop(0)
        self._sum -= oldest
        if answered:
            self._jitter -= abs(oldest - answered[0])
        # Extremes are recomputed on demand.
        if oldest == self._min:
            self._min = None
        if oldest == self._max:
            self._max = None

    @property
    def loss(self) -> float | None:
        """The percentage of lost echoes, or None before the first echo."""
        sent = len(self._window)
        if not sent:
            return None
        lost = sent - len(self._answered)
        return 100.0 * lost / sent

    def trips(self, method: PingMethod) -> RoundTrips:
        """Return the statistics. Jitter compares consecutive answered echoes, and is None with fewer than two."""
        if self._trips is None or self._trips.method is not method:
            self._trips = self._compute_trips(method)
        return self._trips

    def _compute_trips(self, method: PingMethod) -> RoundTrips:
        """Build the statistics, in seconds, from the running sums."""
        sent = len(self._window)
        received = len(self._answered)
        if not received:
            return RoundTrips(method, sent, received=0)

        if self._min is None:
            self._min = min(self._answered)
        if self._max is None:
            self._max = max(self._answered)

        minimum = self._min * 1e-9
        average = self._sum * 1e-9 / received
        maximum = self._max * 1e-9
        jitter = self._jitter * 1e-9 / (received - 1) if received > 1 else None
        return RoundTrips(method, sent, received, self._last, minimum, average, maximum, jitter)

    def values(self) -> list[float]:
        """Return the round trips in seconds, oldest first, with NaN for each loss."""
        return list(self._window)

    def newest(self, count: int) -> list[float]:
        """The newest `count` values, in unspecified order."""
        return self.values()[::-1][:count]
