"""A cheap timer for many callbacks, which also notices when this machine was suspended.

It is a "timer wheel": time is divided into slots of 20 ms, and one asyncio timer, the "tick", runs all callbacks of a
slot. An asyncio timer costs about 10 µs to set and cancel; an entry here costs far less. Single entries cannot be
cancelled, so each callback checks whether it still applies.
"""

from __future__ import annotations

import asyncio
import heapq
import time
from collections.abc import Callable
from typing import Any, Final

from .._base import platform

TICK: Final = 0.02
"""Seconds per slot. Callbacks run up to one slot late, never early.

At 1,000 echoes per second, slots of 10 ms would cost a third more CPU.
"""

SUSPEND_GAP: Final = 1.0
"""A gap of this many seconds counts as a suspension: system sleep, SIGSTOP or a blocked loop."""


class TimerWheel:
    """Runs scheduled callbacks. Each tick first calls `before()` and, after a suspension, `on_suspend(seconds)`."""

    __slots__ = (
        "_before",
        "_handle",
        "_heap",
        "_loop",
        "_on_suspend",
        "_slept_before",
        "_slots",
        "_ticking",
        "_wake_at",
    )

    def __init__(
        self, loop: asyncio.AbstractEventLoop, before: Callable[[], None], on_suspend: Callable[[float], None]
    ) -> None:
        self._loop = loop
        self._before = before
        self._on_suspend = on_suspend
        self._slots: dict[int, list[tuple[Callable[..., None], Any, Any]]] = {}
        """The callbacks and their two arguments, by the number of their slot. Slot n is due at `n * TICK`."""
        self._heap: list[int] = []
        """The numbers of the slots, as a heap, so the earliest comes first."""
        self._handle: asyncio.TimerHandle | None = None
        self._wake_at = 0.0
        """The loop time of the next tick."""
        self._slept_before = 0.0
        """How long the machine had been suspended in total when that tick was scheduled."""
        self._ticking = False

    def add(self, when: float, function: Callable[..., None], first: Any, second: Any) -> None:
        """Call `function(first, second)` at the loop's time `when`, or up to a tick later.

        Every callback takes exactly two arguments. If it needs only one, pass None as `second`.
        """
        slot = int(when / TICK) + 1  # rounded up, so that the call is never early
        entries = self._slots.get(slot)
        if entries is not None:
            entries.append((function, first, second))
            return

        self._slots[slot] = [(function, first, second)]
        heapq.heappush(self._heap, slot)
        is_earliest = self._handle is None or slot * TICK < self._wake_at
        if is_earliest and not self._ticking:  # a running tick schedules the next one when it ends
            self._schedule()

    def drop_next_slots(self, function: Callable[..., None]) -> None:
        """Spare the loop the next ticks, as long as they would only call `function`, which has nothing left to do."""
        if self._ticking:
            return
        slot_count = len(self._heap)
        while len(self._heap) > 1:  # the last slot stays, so that the timer always has a tick to wait for
            entries = self._slots[self._heap[0]]
            if any(callback != function for callback, _, _ in entries):
                break
            del self._slots[heapq.heappop(self._heap)]
        if len(self._heap) < slot_count:
            self._schedule()

    def now(self) -> float:
        return self._loop.time()

    def close(self) -> None:
        if self._handle is not None:
            self._handle.cancel()
            self._handle = None
        self._slots.clear()
        self._heap.clear()

    def _schedule(self) -> None:
        """Set the asyncio timer to the earliest slot."""
        if self._handle is not None:
            self._handle.cancel()
        self._wake_at = self._heap[0] * TICK
        self._slept_before = _measure_total_sleep()
        self._handle = self._loop.call_at(self._wake_at, self._tick)

    def _tick(self) -> None:
        """Report a suspension if there was one, run the callbacks that are due, and schedule the next tick."""
        self._handle = None
        self._ticking = True
        try:
            self._before()

            # The loop's clock stands still while the machine sleeps. So lateness shows only SIGSTOP or a blocked loop.
            lateness = max(0.0, self._loop.time() - self._wake_at)
            slept = _measure_total_sleep() - self._slept_before
            gap = lateness + slept
            if gap > SUSPEND_GAP:
                self._on_suspend(gap)

            current_slot = int(self._loop.time() / TICK)
            while self._heap and self._heap[0] <= current_slot:
                self._run_slot(heapq.heappop(self._heap))
        finally:
            self._ticking = False
            if self._heap and self._handle is None:
                self._schedule()

    def _run_slot(self, slot: int) -> None:
        """Remove a slot, and run its callbacks."""
        for function, first, second in self._slots.pop(slot):
            try:
                function(first, second)
            except Exception as error:  # the other callbacks of this slot must still run
                self._loop.call_exception_handler({"message": f"{function!r} raised", "exception": error})


def _measure_total_sleep() -> float:
    """Return the seconds for which this machine has been suspended. The monotonic clock stands still meanwhile."""
    return platform.read_boot_clock() - time.monotonic()
