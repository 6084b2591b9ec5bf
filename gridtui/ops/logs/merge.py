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


def measure(lines: Sequence[LogLine]) -> int:
    """The approximate memory of lines, in bytes."""
    return sum(len(line.text) for line in lines) + 150 * len(lines)


@dataclass(slots=True)
class _Arrival:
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
        """A source without waiting lines may always continue, so a flood delays no other source."""
        while self._size > MAX_WAITING and source in self._waiting:
            self._taken.clear()
            await self._taken.wait()

    def take(self, until: float) -> Iterator[LogLine]:
        """Remove the lines that arrived until this monotonic time, and later arrivals that belong before them."""
        due = (
            arrival.lines[-1].time for arrivals in self._waiting.values() for arrival in arrivals if arrival.at <= until
        )
        newest = max(due, default=-1.0)
        runs = []
        for source, arrivals in list(self._waiting.items()):
            run: list[LogLine] = []
            while arrivals:
                first = arrivals[0]
                some = first.lines if first.at <= until else [*takewhile(lambda line: line.time <= newest, first.lines)]
                run += some
                first.lines = first.lines[len(some) :]
                if first.lines:
                    break
                self._size -= arrivals.pop(0).size
            else:
                del self._waiting[source]
            runs.append(run)
        self._taken.set()
        return iter(heapq.merge(*runs, key=attrgetter("time")))
