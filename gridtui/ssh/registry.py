"""The state of logins that a connection pool shares with the pools of its worker processes.

A `key` identifies one login: it is the `model.login_key` of a node. An `address` is the host and port of an sshd.
"""

from __future__ import annotations

import asyncio
import copy
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager

from ..errors import LoginError, SshError
from .throttle import LoginThrottle


class LoginRegistry:
    """Knows which logins are running or were rejected, limits the logins per address, and passes on notices.

    `note(node, text)` shows a notice to the user.
    """

    def __init__(self, throttle: LoginThrottle, note: Callable[[str, str], None] | None = None) -> None:
        self.throttle = throttle
        self._note = note
        self._reported: set[str] = set()
        """The notices that must not be repeated."""
        self._rejected: dict[object, LoginError] = {}
        self._paused: set[object] = set()
        """The keys of those rejections that an earlier process has got."""
        self._running: dict[object, asyncio.Future[SshError | None]] = {}
        """For each running attempt, a future that gets its error, or None."""

    @asynccontextmanager
    async def admit(self, key: object, address: tuple[str, int]) -> AsyncIterator[None]:
        """Wait until an attempt at a login may start. The caller then makes it inside this block.

        Only a few attempts per address run at once, and only one per login. If another attempt at this login is
        running, we wait for it. If it fails, we raise a copy of its SshError instead of trying again.

        Raises LoginError if the login was rejected before.
        """
        while key in self._running:
            # Other callers wait for the same future. `shield` keeps it from being cancelled together with our task.
            other_failure = await asyncio.shield(self._running[key])
            if other_failure:
                raise copy.copy(other_failure)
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
        """Record that an sshd has dropped a connection without a message. Returns whether to try again."""
        return self.throttle.record_drop(address)

    def check(self, key: object) -> None:
        """Raise LoginError if this login was rejected."""
        error = self._rejected.get(key)
        if error:
            raise error.with_traceback(None)  # else each call would add to the same traceback

    def reject(self, key: object, error: LoginError) -> None:
        """Remember that this login was rejected, so that `check` raises `error` until `forget`."""
        self._rejected[key] = error

    def pause(self, key: object, error: LoginError) -> None:
        """Like `reject`, for a rejection in an earlier process. It may have come from one of the login's jump hosts."""
        self.reject(key, error)
        self._paused.add(key)

    def check_pause(self, key: object) -> None:
        """Raise LoginError if this login is paused."""
        if key in self._paused:
            self.check(key)

    def get_rejection(self, key: object) -> LoginError | None:
        return self._rejected.get(key)

    def forget(self, key: object) -> None:
        self._rejected.pop(key, None)
        self._paused.discard(key)

    def notify(self, node: str, text: str, once: bool = False) -> None:
        """Show a notice about a node to the user. With `once`, the same text is never shown again, for any node."""
        if self._note and text not in self._reported:
            self._note(node, text)
        if once:
            self._reported.add(text)
