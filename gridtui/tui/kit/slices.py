"""Run long computations in short slices, so that they do not delay keys.

A computation is a generator that yields wherever it can pause, and returns its result.
"""

from __future__ import annotations

import asyncio
import math
import time
from collections.abc import Callable, Generator, Sequence

type Work[Result] = Generator[None, None, Result]

SLICE_SECONDS = 0.001
PAUSE_SECONDS = 0.005
"""Long enough for a key to pass through all message queues."""
BATCH_SIZE = 100
"""Nodes between two yields: about 0.2 ms."""


def batches[Item](items: Sequence[Item]) -> Generator[Sequence[Item]]:
    """Split items into groups of the size that a computation should handle between two yields."""
    for start in range(0, len(items), BATCH_SIZE):
        yield items[start : start + BATCH_SIZE]


def run_now[Result](work: Work[Result]) -> Result:
    """Run a computation without pauses, and return its result."""
    return SlicedWork(work).run_all()


class SlicedWork[Result]:
    """A computation in progress."""

    def __init__(self, work: Work[Result]) -> None:
        self._work = work
        self._result: list[Result] = []
        """Empty until the work is complete, and then its result, which may be None."""
        self.elapsed = 0.0
        """Seconds of work so far, excluding pauses."""

    @property
    def result(self) -> Result:
        return self._result[0]

    def run_slice(self) -> bool:
        """Run one slice. Return whether the work is complete."""
        return self._run_for(SLICE_SECONDS)

    def run_all(self) -> Result:
        self._run_for(math.inf)
        return self.result

    def _run_for(self, seconds: float) -> bool:
        """Work for about this many seconds. Return whether the work is complete."""
        began = time.perf_counter()
        now = began
        try:
            while now - began < seconds:
                next(self._work)
                now = time.perf_counter()
        except StopIteration as end:
            self._result.append(end.value)
        self.elapsed += time.perf_counter() - began
        return bool(self._result)

    async def finish(self, wanted: Callable[[], bool] = lambda: True) -> bool:
        """Run the remaining slices, with pauses, while `wanted` returns true.

        Return whether the work is complete and still wanted.
        """
        while wanted():
            done = self.run_slice()
            # Pause after the last slice too. A key that is handled meanwhile may make the result unwanted.
            await asyncio.sleep(PAUSE_SECONDS)
            if done:
                return wanted()
        return False
