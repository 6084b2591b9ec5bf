"""Order the lines of many sources by time, without changing the order within a source."""

from __future__ import annotations

import asyncio
import heapq
import time
from collections.abc import Hashable, Iterator, Sequence
from dataclasses import dataclass
from itertools import takewhile
from operator import attrgetter

from .model import LogLine

MAX_WAITING = 2 << 20
"""Bytes above which busy sources must wait. Their lines stay on the node meanwhile."""
_LINE_OVERHEAD = 150
"""The bytes that a line needs apart from its text."""


def measure(lines: Sequence[LogLine]) -> int:
    """The approximate memory of lines, in bytes."""
    return sum(len(line.text) for line in lines) + _LINE_OVERHEAD * len(lines)


@dataclass(slots=True)
class _Arrival:
    """Lines of one source that have arrived together, at a monotonic time. `size` is their memory at that time."""

    at: float
    lines: Sequence[LogLine]
    size: int


class LogMerger:
    """Holds lines for a moment, so that older ones from slower nodes can overtake them."""

    def __init__(self) -> None:
        self._waiting: dict[Hashable, list[_Arrival]] = {}
        self._size = 0
        self._taken = asyncio.Event()

    def add(self, source: Hashable, lines: Sequence[LogLine]) -> None:
        if lines:
            arrival = _Arrival(time.monotonic(), lines, measure(lines))
            self._waiting.setdefault(source, []).append(arrival)
            self._size += arrival.size

    async def wait_for_space(self, source: Hashable) -> None:
        """Wait while too many lines are held.

        A source without waiting lines may always continue, so a flood delays no other source.
        """
        while self._size > MAX_WAITING and source in self._waiting:
            self._taken.clear()
            await self._taken.wait()

    def take(self, until: float) -> Iterator[LogLine]:
        """Remove and return the lines that arrived by the monotonic time `until`, in the order of their timestamps.

        A line that arrived later is taken too, unless its timestamp is newer than all that arrived by `until`.
        """
        newest_time = self._find_newest_due_time(until)
        runs = [self._take_from(source, until, newest_time) for source in list(self._waiting)]
        self._taken.set()
        return iter(heapq.merge(*runs, key=attrgetter("time")))

    def _find_newest_due_time(self, until: float) -> float:
        """Return the newest timestamp among the lines that arrived by the monotonic time `until`, or -1 for none."""
        times = []
        for arrivals in self._waiting.values():
            times += [arrival.lines[-1].time for arrival in arrivals if arrival.at <= until]
        return max(times, default=-1.0)

    def _take_from(self, source: Hashable, until: float, newest_time: float) -> list[LogLine]:
        """Remove and return a source's waiting lines, up to the first one that is not due.

        A line is due if it arrived by the monotonic time `until`, or if its timestamp is at most `newest_time`.
        """
        arrivals = self._waiting[source]
        taken: list[LogLine] = []
        while arrivals:
            arrival = arrivals[0]
            if arrival.at <= until:
                due = arrival.lines
            else:
                due = list(takewhile(lambda line: line.time <= newest_time, arrival.lines))
            taken += due
            arrival.lines = arrival.lines[len(due) :]
            if arrival.lines:  # the first of these is not due, and the source's later lines must not overtake it
                return taken
            del arrivals[0]
            self._size -= arrival.size

        del self._waiting[source]
        return taken
