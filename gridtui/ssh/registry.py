"""The state of logins that a pool shares with the pools of its worker processes."""

from __future__ import annotations

import asyncio
import copy
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager

from ..errors import LoginError, SshError
from .throttle import LoginThrottle


class LoginRegistry:
    """Running and rejected logins by `login_key`, the limits per address, and notices for the user."""

    def __init__(self, throttle: LoginThrottle, note: Callable[[str, str], None] | None = None) -> None:
        self.throttle = throttle
        self._note = note
        self._reported: set[str] = set()
        self._rejected: dict[object, LoginError] = {}
        self._running: dict[object, asyncio.Future[SshError | None]] = {}

    @asynccontextmanager
    async def admit(self, key: object, address: tuple[str, int]) -> AsyncIterator[None]:
        """Hold a slot of the address. Waits for another attempt at the same login first, and raises its SshError if it fails."""
        while other := self._running.get(key):
            shared = await asyncio.shield(other)
            if shared:
                raise copy.copy(shared)
        self.check(key)
        self._running[key] = asyncio.get_running_loop().create_future()
        failure = None
        try:
            async with self.throttle.for_address(address).acquire():
                yield
        except SshError as error:
            failure = copy.copy(error)  # without the traceback, which would form a cycle
            raise
        finally:
            self._running.pop(key).set_result(failure)

    async def record_drop(self, address: tuple[str, int]) -> bool:
        return self.throttle.record_drop(address)

    def check(self, key: object) -> None:
        """Raise LoginError if this login was rejected."""
        error = self._rejected.get(key)
        if error:
            raise error.with_traceback(None)  # else each call would add to the same traceback

    def reject(self, key: object, error: LoginError) -> None:
        self._rejected[key] = error

    def forget(self, key: object) -> None:
        self._rejected.pop(key, None)

    def notify(self, node: str, text: str, once: bool = False) -> None:
        if self._note and text not in self._reported:
            self._note(node, text)
        if once:
            self._reported.add(text)
