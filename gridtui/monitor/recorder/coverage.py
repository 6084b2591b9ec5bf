"""Calculate with sets of periods, such as the times in which a node was recorded."""

from __future__ import annotations

import math
from bisect import bisect_left, bisect_right
from collections.abc import Iterable, Iterator

Period = tuple[float, float]
"""A start and an end, in seconds since the epoch. Both belong to it, and they may be equal."""


class Coverage:
    """A set of periods. Iterating yields them in the order of time, and none overlaps another."""

    def __init__(self, periods: Iterable[Period], min_pause: float = 0.0) -> None:
        """Periods are joined if they touch, or if less than `min_pause` seconds lie between them."""
        self._starts: list[float] = []
        self._ends: list[float] = []
        for since, until in sorted(periods):
            pause = since - self._ends[-1] if self._ends else math.inf
            if pause <= 0 or pause < min_pause:
                self._ends[-1] = max(self._ends[-1], until)
            else:
                self._starts.append(since)
                self._ends.append(until)

    def __iter__(self) -> Iterator[Period]:
        return zip(self._starts, self._ends, strict=True)

    def __bool__(self) -> bool:
        return bool(self._starts)

    def __contains__(self, time: float) -> bool:
        index = bisect_right(self._starts, time) - 1
        return index >= 0 and time <= self._ends[index]

    def __or__(self, other: Coverage) -> Coverage:
        return Coverage([*self, *other])

    def __sub__(self, other: Coverage) -> Coverage:
        return Coverage(rest for since, until in self for rest in other.iter_uncovered(since, until))

    @property
    def seconds(self) -> float:
        return sum(until - since for since, until in self)

    @property
    def last(self) -> Period:
        """The latest period. Without any, both of its ends are minus infinity."""
        return (self._starts[-1], self._ends[-1]) if self else (-math.inf, -math.inf)

    def find_next(self, time: float) -> Period:
        """Return the first period that ends at `time` or later. Without one, both of its ends are infinity."""
        index = bisect_left(self._ends, time)
        return (self._starts[index], self._ends[index]) if index < len(self._ends) else (math.inf, math.inf)

    def iter_covered(self, since: float, until: float) -> Iterator[Period]:
        """Yield the parts of a period that are covered."""
        for index in range(bisect_right(self._ends, since), bisect_right(self._starts, until)):
            yield max(since, self._starts[index]), min(until, self._ends[index])

    def measure(self, since: float, until: float) -> float:
        """Return how many seconds of a period are covered."""
        return sum(end - start for start, end in self.iter_covered(since, until))

    def iter_uncovered(self, since: float, until: float) -> Iterator[Period]:
        """Yield the parts of a period that are not covered."""
        begin = since
        for start, end in self.iter_covered(since, until):
            if begin < start:
                yield begin, start
            begin = end
        if begin < until or until not in self:  # the period may have no length
            yield begin, until
