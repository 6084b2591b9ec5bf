"""Limit concurrent logins and delay retries.

Beyond MaxStartups (10:30:100), sshd drops connections at random before its banner. Logins are therefore also limited per address, and that
limit shrinks when drops are observed.
"""

from __future__ import annotations

import asyncio
import math
import random
import time
from collections.abc import AsyncIterator, Callable
from contextlib import AbstractAsyncContextManager, AsyncExitStack, asynccontextmanager

from .._base.cancellation import time_limit

INITIAL_LOGIN_SECONDS = 0.1
"""Initial estimate of a login's duration in seconds."""
SLOW_FACTOR = 3.0
"""A login that exceeds the average by this factor is waiting for its node, and loses its slot."""
MAX_CONNECTING = 256
"""Concurrent connection attempts. With more, the event loop cannot read the replies in time."""
CONNECT_SLOT_SECONDS = 0.5
"""Seconds within which most live servers reply. After that an attempt loses its slot."""
WAITING_WEIGHT = 4
"""A server that is waiting for our login counts as this many attempts, because it disconnects after a long wait."""
DRAWS = 4
"""Waiters drawn at random for each free slot. The oldest of them wins, which keeps waits below the servers' timeouts."""
EARLY_RETRIES = 100
"""Attempts per second, for all nodes together, that skip their delay only because the node answers pings."""


class HeldSlot:
    """An acquired slot."""

    def __init__(self, release: Callable[[], None]) -> None:
        self._release: Callable[[], None] | None = release
        self._timer: asyncio.TimerHandle | None = None

    def limit(self, seconds: float) -> None:
        """Release the slot automatically after `seconds`."""
        self._timer = asyncio.get_running_loop().call_later(seconds, self.release)

    def keep(self) -> None:
        """Cancel the automatic release."""
        if self._timer:
            self._timer.cancel()

    def release(self) -> None:
        """Release the slot. Idempotent."""
        self.keep()
        if self._release:
            self._release()
            self._release = None


class SlotLimiter:
    """A semaphore with an adjustable limit and randomised order: inventory neighbours fail together and must not fill all slots."""

    def __init__(self, limit: int) -> None:
        self.limit = limit
        self.taken = 0
        self._waiting: list[asyncio.Future[None]] = []
        self._last: list[asyncio.Future[None]] = []
        """Low-priority waiters."""

    @property
    def waiting(self) -> int:
        return len(self._waiting) + len(self._last)

    @asynccontextmanager
    async def acquire(self, longest: float = math.inf, last: bool = False) -> AsyncIterator[HeldSlot]:
        """Hold a slot. It is released after `longest` seconds unless `keep` is called."""
        while self.taken >= self.limit:
            waiter = asyncio.get_running_loop().create_future()
            (self._last if last else self._waiting).append(waiter)
            try:
                await waiter
            except asyncio.CancelledError:
                if waiter.done() and not waiter.cancelled():
                    self._next()  # pass on the slot we were granted
                raise
        self.taken += 1
        turn = HeldSlot(self._free)
        if longest != math.inf:
            turn.limit(longest)
        try:
            yield turn
        finally:
            turn.release()

    def raise_limit(self, more: int) -> None:
        """Raise the limit."""
        self.limit += more
        for _ in range(more):
            self._next()

    def _free(self) -> None:
        self.taken -= 1
        self._next()

    def _next(self) -> None:
        while self.taken < self.limit and (waiting := self._waiting or self._last):
            waiter = waiting.pop(min(random.randrange(len(waiting)) for _ in range(DRAWS)))  # noqa: S311 - spreading load
            if not waiter.done():
                waiter.set_result(None)
                return


class LoginThrottle:
    """The global and per-address login limits."""

    def __init__(self, total: int, each: int) -> None:
        self._all = SlotLimiter(total)
        self._attempts = SlotLimiter(MAX_CONNECTING)
        self._each = each
        self._addresses: dict[tuple[str, int], SlotLimiter] = {}
        self._average = INITIAL_LOGIN_SECONDS
        self._last_retry = 0.0

    def for_address(self, address: tuple[str, int]) -> SlotLimiter:
        """The slots for one address. Acquire these first, so that waiting for a busy gateway does not hold a global slot."""
        return self._addresses.setdefault(address, SlotLimiter(self._each))

    def connect_slot(self, last: bool = False) -> AbstractAsyncContextManager[HeldSlot]:
        """A slot for a connection attempt; release it when the server replies. `last` selects low priority."""
        return self._attempts.acquire(CONNECT_SLOT_SECONDS, last)

    @asynccontextmanager
    async def login_slot(self) -> AsyncIterator[None]:
        """Hold a global login slot, at most for a few average login durations."""
        async with AsyncExitStack() as held:
            self._attempts.limit -= WAITING_WEIGHT
            try:
                await held.enter_async_context(self._all.acquire(SLOW_FACTOR * self._average))
            finally:
                self._attempts.raise_limit(WAITING_WEIGHT)
            began = time.monotonic()
            yield
            self._average += (time.monotonic() - began - self._average) / 16  # moving average of successful logins

    @property
    def in_flight(self) -> int:
        return self._all.taken

    @property
    def waiting(self) -> int:
        """The number of logins waiting for a global slot."""
        return self._all.waiting

    def reserve_retry(self) -> float:
        """Return the next free time for an early retry, on the monotonic clock."""
        self._last_retry = max(self._last_retry, time.monotonic()) + 1 / EARLY_RETRIES
        return self._last_retry

    def record_drop(self, address: tuple[str, int]) -> bool:
        """Handle a silently dropped connection: lower the address's limit if our logins were concurrent. Returns whether to retry."""
        place = self.for_address(address)
        if place.taken <= 1 and place.limit == self._each:
            return False
        place.limit = max(1, min(place.limit, place.taken) - 1)
        return True


class Backoff:
    """The pause before the next attempt: doubled after each failure, with jitter, and ended early by `wake`."""

    def __init__(self, first: float, longest: float) -> None:
        self._first = first
        self._longest = longest
        self._failures = 0
        self._until = 0.0
        self._woken = asyncio.Event()

    @property
    def remaining(self) -> float:
        """The remaining delay in seconds."""
        return max(0.0, self._until - time.monotonic())

    def failed(self) -> None:
        """Record a failed attempt or a short-lived connection."""
        pause = min(self._longest, self._first * 2.0 ** min(self._failures, 30))
        self._failures += 1
        self._hold(pause * random.uniform(0.5, 1.0))  # noqa: S311

    def lost(self) -> None:
        """A healthy connection ended: whole racks come back at once, so spread the first attempts."""
        self._failures = 0
        self._hold(self._first * random.uniform(0.0, 1.0))  # noqa: S311

    def _hold(self, pause: float) -> None:
        self._woken.clear()
        self._until = time.monotonic() + pause

    def succeeded(self) -> None:
        """Reset the delay after a connection has proved stable."""
        self._failures = 0

    def wake(self) -> None:
        """End the pause now."""
        self._until = 0.0
        self._woken.set()

    async def wait(self) -> None:
        while left := self.remaining:
            try:
                async with time_limit(left):
                    await self._woken.wait()
                return
            except TimeoutError:
                continue
