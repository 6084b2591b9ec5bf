"""Limit concurrent logins and delay retries.

Beyond MaxStartups (10:30:100), sshd drops connections at random before its banner. Logins are therefore also limited
per address, and that limit shrinks when drops are observed.

A "slot" is the permission to run one connection attempt or one login. An "address" is the host and port of an sshd.
"""

from __future__ import annotations

import asyncio
import math
import random
import time
from collections.abc import AsyncIterator, Callable
from contextlib import AbstractAsyncContextManager, AsyncExitStack, asynccontextmanager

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
"""Waiters drawn at random for each free slot. The oldest of them wins, which keeps waits below servers' timeouts."""
EARLY_RETRIES = 100
"""Attempts per second, for all nodes together, that skip their delay only because the node answers pings."""
_AVERAGED_LOGINS = 16
"""The moving average of a login's duration follows about this many of the latest logins."""
_MAX_DOUBLINGS = 30
"""More doublings of a pause would change nothing, and could overflow."""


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
        if self._timer:
            self._timer.cancel()
        if self._release:
            self._release()
            self._release = None


class SlotLimiter:
    """A semaphore whose limit can be changed, and which wakes its waiters in a partly random order.

    The order is random because neighbours in the inventory often fail together, and must not fill all slots.
    """

    def __init__(self, limit: int) -> None:
        self.limit = limit
        self.taken = 0
        self._waiting: list[asyncio.Future[None]] = []
        self._last: list[asyncio.Future[None]] = []
        """The waiters with low priority, who get a slot only when no other is waiting."""

    @property
    def waiting(self) -> int:
        return len(self._waiting) + len(self._last)

    @asynccontextmanager
    async def acquire(self, longest: float = math.inf, last: bool = False) -> AsyncIterator[HeldSlot]:
        """Wait for a slot, and hold it inside this block.

        The slot is released early after `longest` seconds, unless its `keep` is called; the block itself goes on. With
        `last`, all other waiters come first.
        """
        while self.taken >= self.limit:
            waiter = asyncio.get_running_loop().create_future()
            queue = self._last if last else self._waiting
            queue.append(waiter)
            try:
                await waiter
            except asyncio.CancelledError:
                if waiter.done() and not waiter.cancelled():
                    self._wake_next()  # pass on the slot we were granted
                raise

        self.taken += 1
        slot = HeldSlot(self._free)
        if longest != math.inf:
            slot.limit(longest)
        try:
            yield slot
        finally:
            slot.release()

    def raise_limit(self, more: int) -> None:
        """Add `more` slots, and wake as many waiters."""
        self.limit += more
        for _ in range(more):
            self._wake_next()

    def _free(self) -> None:
        self.taken -= 1
        self._wake_next()

    def _wake_next(self) -> None:
        """Wake one waiter, if a slot is free."""
        while self.taken < self.limit and self.waiting:
            queue = self._waiting or self._last
            # Draw a few positions at random, and take the lowest: that waiter has been in the queue longest.
            oldest_drawn = min(random.randrange(len(queue)) for _ in range(DRAWS))  # noqa: S311 - spreading load
            waiter = queue.pop(oldest_drawn)
            if not waiter.done():  # else it was cancelled
                waiter.set_result(None)
                return


class LoginThrottle:
    """Limits the logins that run at once: `total` for all nodes together, and `each` for one address."""

    def __init__(self, total: int, each: int) -> None:
        self._logins = SlotLimiter(total)
        self._attempts = SlotLimiter(MAX_CONNECTING)
        self._limit_per_address = each
        self._addresses: dict[tuple[str, int], SlotLimiter] = {}
        self._average_seconds = INITIAL_LOGIN_SECONDS
        self._last_retry = 0.0

    def for_address(self, address: tuple[str, int]) -> SlotLimiter:
        """Return the slots for one address.

        Acquire one of these first, so that a login does not hold a global slot while it waits for a busy gateway.
        """
        return self._addresses.setdefault(address, SlotLimiter(self._limit_per_address))

    def connect_slot(self, last: bool = False) -> AbstractAsyncContextManager[HeldSlot]:
        """A slot for a connection attempt; release it when the server replies. `last` selects low priority."""
        return self._attempts.acquire(longest=CONNECT_SLOT_SECONDS, last=last)

    @asynccontextmanager
    async def login_slot(self) -> AsyncIterator[None]:
        """Wait for one of the `total` login slots, and hold it inside this block.

        A login that takes several times longer than the average goes on, but gives its slot to the next one.
        """
        # With an exit stack, the `try` covers only the wait for the slot, while the slot is held until the block ends.
        async with AsyncExitStack() as held:
            # While we wait for a slot, a connected server waits for us. So allow fewer new connections meanwhile.
            self._attempts.limit -= WAITING_WEIGHT
            try:
                await held.enter_async_context(self._logins.acquire(longest=SLOW_FACTOR * self._average_seconds))
            finally:
                self._attempts.raise_limit(WAITING_WEIGHT)

            began = time.monotonic()
            yield
            # Only a successful login gets here. Add its duration to the moving average.
            seconds = time.monotonic() - began
            self._average_seconds += (seconds - self._average_seconds) / _AVERAGED_LOGINS

    @property
    def in_flight(self) -> int:
        """The number of logins that hold a global slot."""
        return self._logins.taken

    @property
    def waiting(self) -> int:
        """The number of logins waiting for a global slot."""
        return self._logins.waiting

    def reserve_retry(self) -> float:
        """Return the next free time for an early retry, on the monotonic clock."""
        self._last_retry = max(self._last_retry, time.monotonic()) + 1 / EARLY_RETRIES
        return self._last_retry

    def record_drop(self, address: tuple[str, int]) -> bool:
        """Handle a connection that sshd has dropped without a message. Returns whether to try again.

        If our own concurrent logins may be the cause, this lowers the address's limit, and returns True.
        """
        slots = self.for_address(address)
        was_lowered_before = slots.limit != self._limit_per_address
        is_only_login = slots.taken <= 1  # the dropped login still holds its slot
        if is_only_login and not was_lowered_before:
            return False
        running = min(slots.limit, slots.taken)
        slots.limit = max(1, running - 1)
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
        pause = min(self._longest, self._first * 2.0 ** min(self._failures, _MAX_DOUBLINGS))
        self._failures += 1
        self._hold(pause * random.uniform(0.5, 1.0))  # noqa: S311

    def lost(self) -> None:
        """Record that a healthy connection has ended. The pause is random, because whole racks come back at once."""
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
        """Wait until the pause is over, or `wake` is called."""
        while self.remaining:
            try:
                async with asyncio.timeout(self.remaining):
                    await self._woken.wait()
                return
            except TimeoutError:
                continue  # look again, because `failed` or `lost` may have begun a new pause meanwhile
