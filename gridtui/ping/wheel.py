"""A timer wheel with 20 ms slots that also detects when the controller was suspended.

An asyncio timer costs about 10 µs to set and cancel; an entry here costs far less. Entries are never cancelled, so each callback checks
whether it still applies.
"""

from __future__ import annotations

import asyncio
import heapq
import time
from collections.abc import Callable
from typing import Any, Final

from .._base import platform

TICK: Final = 0.02
"""Seconds per slot. Callbacks run up to one slot late, never early. At 1,000 echoes per second, 10 ms slots cost a third more CPU."""

SUSPEND_GAP: Final = 1.0
"""A gap of this many seconds counts as a suspension: system sleep, SIGSTOP or a blocked loop."""


class TimerWheel:
    """Runs scheduled callbacks. Each tick first calls `before()` and, after a suspension, `on_suspend(seconds)`."""

    __slots__ = ("_before", "_handle", "_heap", "_loop", "_on_suspend", "_slots", "_suspended", "_ticking", "_wake")

    def __init__(
        self, loop: asyncio.AbstractEventLoop, before: Callable[[], None], on_suspend: Callable[[float], None]
    ) -> None:
        self._loop = loop
        self._before = before
        self._on_suspend = on_suspend
        self._slots: dict[int, list[tuple[Callable[..., None], Any, Any]]] = {}
        self._heap: list[int] = []
        """The numbers of the slots."""
        self._handle: asyncio.TimerHandle | None = None
        self._wake = 0.0
        self._suspended = 0.0
        self._ticking = False

    def add(self, when: float, function: Callable[..., None], first: Any, second: Any) -> None:
        """Call `function(first, second)` at the loop's time `when`, or up to a tick later."""
        slot = int(when / TICK) + 1
        entries = self._slots.get(slot)
        if entries is None:
            self._slots[slot] = [(function, first, second)]
            heapq.heappush(self._heap, slot)
            if not self._ticking and (self._handle is None or slot * TICK < self._wake):
                self._schedule()
        else:
            entries.append((function, first, second))

    def now(self) -> float:
        return self._loop.time()

    def close(self) -> None:
        if self._handle is not None:
            self._handle.cancel()
            self._handle = None
        self._slots.clear()
        self._heap.clear()

    def _schedule(self) -> None:
        if self._handle is not None:
            self._handle.cancel()
        self._wake = self._heap[0] * TICK
        # The loop's clock stands still while the machine is suspended.
        self._suspended = platform.read_boot_clock() - time.monotonic()
        self._handle = self._loop.call_at(self._wake, self._tick)

    def _tick(self) -> None:
        self._handle = None
        self._ticking = True
        try:
            self._before()
            late = max(0.0, self._loop.time() - self._wake)
            gap = late + platform.read_boot_clock() - time.monotonic() - self._suspended
            if gap > SUSPEND_GAP:
                self._on_suspend(gap)
            current = int(self._loop.time() / TICK)
            heap = self._heap
            slots = self._slots
            while heap and heap[0] <= current:
                for function, first, second in slots.pop(heapq.heappop(heap)):
                    try:
                        function(first, second)
                    except Exception as error:  # the other callbacks of this slot must still run
                        self._loop.call_exception_handler({"message": f"{function!r} raised", "exception": error})
        finally:
            self._ticking = False
            if self._heap and self._handle is None:
                self._schedule()
