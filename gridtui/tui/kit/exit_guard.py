"""A watchdog thread that terminates the process if shutdown hangs."""

from __future__ import annotations

import asyncio
import contextlib
import os
import select
import signal
import threading
import time
from collections.abc import Callable
from types import TracebackType

LOOP_TIMEOUT = 3.0
"""Seconds that the event loop may be unresponsive during shutdown."""
SHUTDOWN_TIMEOUT = 30.0
"""Seconds allowed for closing connections and writing the recording."""
REPEAT_TIMEOUT = 1.0
"""Seconds that remain after a repeated exit request."""
POLL_INTERVAL = 1.0
_TERMINAL = 0


class ExitGuard:
    """Exits without cleanup if shutdown exceeds `SHUTDOWN_TIMEOUT`, or the loop is unresponsive for `LOOP_TIMEOUT` during it."""

    def __init__(
        self, status: Callable[[], int | None], hung_up: Callable[[], None], abandon: Callable[[str], None]
    ) -> None:
        """`status` returns None until the app is exiting. `abandon` restores the terminal from this thread and prints a message.

        `hung_up` runs on the event loop when the terminal disconnects; only the session leader and the foreground group get SIGHUP.
        """
        self._exit_status = status
        self._hung_up = hung_up
        self._abandon = abandon
        self._loop = asyncio.get_running_loop()
        self._wake, self._waker = os.pipe()
        os.set_blocking(self._waker, False)
        self._status: int | None = None
        self._since = 0.0
        self._limit = SHUTDOWN_TIMEOUT
        self._interrupted_at: float | None = None
        self._answered = 0.0
        self._closed = False
        self._thread = threading.Thread(target=self._watch, name="exit-guard", daemon=True)

    def __enter__(self) -> ExitGuard:
        self._thread.start()
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        self._closed = True
        self._wake_thread()
        self._thread.join()
        os.close(self._wake)
        os.close(self._waker)

    @property
    def exit_requested(self) -> bool:
        return self._status is not None

    def request_exit(self, status: int) -> None:
        """Start the timeout, or shorten it on a later request. A forced exit uses `status`. Safe in a signal handler."""
        now = time.monotonic()
        if self._status is None:
            self._status = status
            self._since = now
        elif now - self._since > POLL_INTERVAL:
            self._limit = min(self._limit, now - self._since + REPEAT_TIMEOUT)
        self._wake_thread()

    def interrupted(self) -> None:
        """Note a Ctrl-C: exit if the event loop turns out to be unresponsive."""
        if self._interrupted_at is None:
            self._interrupted_at = time.monotonic()
        self._wake_thread()

    def _wake_thread(self) -> None:
        with contextlib.suppress(OSError):  # the pipe is full, so the thread wakes anyway
            os.write(self._waker, b"x")

    def _watch(self) -> None:
        poll = select.poll()
        poll.register(self._wake, select.POLLIN)
        poll.register(_TERMINAL, 0)  # POLLHUP is always reported
        while not self._closed:
            polled_at = time.monotonic()
            for descriptor, _ in poll.poll(POLL_INTERVAL * 1000):
                if descriptor == self._wake:
                    os.read(self._wake, 1024)
                else:
                    poll.unregister(_TERMINAL)
                    self._call(self._hung_up)
                    self.request_exit(128 + signal.SIGHUP)
            if self._status is None and (status := self._exit_status()) is not None:
                self.request_exit(status)
            now = time.monotonic()
            if now - polled_at > 2 * POLL_INTERVAL:  # the whole process was stopped or starved, not just the loop
                self._answered = now
            self._check_timeouts(now)

    def _check_timeouts(self, now: float) -> None:
        if self._interrupted_at is not None and self._answered > self._interrupted_at:
            self._interrupted_at = None
        since = self._since if self._status is not None else self._interrupted_at
        if since is None or self._closed:
            return
        self._call(self._answer)
        if now - max(since, self._answered) > LOOP_TIMEOUT or (self._status is not None and now - since > self._limit):
            self._abandon(f"gridtui did not exit within {now - since:.0f} seconds and was terminated")
            os._exit(128 + signal.SIGINT if self._status is None else self._status)

    def _answer(self) -> None:
        self._answered = time.monotonic()

    def _call(self, call: Callable[[], None]) -> None:
        with contextlib.suppress(RuntimeError):  # the loop is closed
            self._loop.call_soon_threadsafe(call)
