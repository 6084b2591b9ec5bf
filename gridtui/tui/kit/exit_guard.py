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
_SIGNAL_STATUS_BASE = 128
"""By convention, a process that ends because of a signal has this exit status plus the signal's number."""
_TERMINAL = 0
"""The descriptor of standard input."""


class ExitGuard:
    """A watchdog that ends the process without cleanup if its shutdown hangs.

    It does so if the shutdown takes longer than `SHUTDOWN_TIMEOUT`, or if the event loop is unresponsive for
    `LOOP_TIMEOUT` during the shutdown or after Ctrl-C. All times are on the monotonic clock.
    """

    def __init__(
        self, status: Callable[[], int | None], hung_up: Callable[[], None], abandon: Callable[[str], None]
    ) -> None:
        """Create the guard on the running event loop. Its thread runs within a `with` block.

        `status` returns the exit status, or None until the app is exiting. `abandon` is called in the guard's thread,
        to restore the terminal and print a message. `hung_up` runs on the event loop when the terminal disconnects.
        The guard watches for that itself, because only the session leader and the foreground group get SIGHUP.
        """
        self._exit_status = status
        self._hung_up = hung_up
        self._abandon = abandon
        self._loop = asyncio.get_running_loop()
        # A byte in this pipe wakes the guard's thread.
        self._wake_reader, self._wake_writer = os.pipe()
        os.set_blocking(self._wake_writer, False)
        self._status: int | None = None
        """The exit status; None until the exit is requested."""
        self._requested_at = 0.0
        self._limit = SHUTDOWN_TIMEOUT
        """The seconds that the shutdown may take."""
        self._interrupted_at: float | None = None
        """When Ctrl-C was pressed, until the event loop has shown that it still runs."""
        self._loop_answered_at = 0.0
        """When the event loop last showed that it runs."""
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
        os.close(self._wake_reader)
        os.close(self._wake_writer)

    @property
    def exit_requested(self) -> bool:
        return self._status is not None

    def request_exit(self, status: int) -> None:
        """Start the timeout of the shutdown, or shorten it if the exit was already requested.

        A forced exit uses the `status` of the first request. This is safe in a signal handler.
        """
        now = time.monotonic()
        if self._status is None:
            self._status = status
            self._requested_at = now
        elif now - self._requested_at > POLL_INTERVAL:  # requests in quick succession count as one
            self._limit = min(self._limit, now - self._requested_at + REPEAT_TIMEOUT)
        self._wake_thread()

    def interrupted(self) -> None:
        """Note a Ctrl-C: exit if the event loop turns out to be unresponsive."""
        if self._interrupted_at is None:
            self._interrupted_at = time.monotonic()
        self._wake_thread()

    def _wake_thread(self) -> None:
        with contextlib.suppress(OSError):  # the pipe is full, so the thread wakes anyway
            os.write(self._wake_writer, b"x")

    def _watch(self) -> None:
        """Watch the terminal and the timeouts until the guard is closed. This is the guard's thread."""
        poll = select.poll()
        poll.register(self._wake_reader, select.POLLIN)
        poll.register(_TERMINAL, 0)  # with no events asked for, poll still reports a hang-up or an error
        while not self._closed:
            polled_at = time.monotonic()
            for descriptor, _ in poll.poll(POLL_INTERVAL * 1000):
                if descriptor == self._wake_reader:
                    os.read(self._wake_reader, 1024)  # empties the pipe
                else:
                    poll.unregister(_TERMINAL)  # it has disconnected
                    self._call(self._hung_up)
                    self.request_exit(_SIGNAL_STATUS_BASE + signal.SIGHUP)

            if self._status is None:
                status = self._exit_status()  # the app may have begun to exit without telling the guard
                if status is not None:
                    self.request_exit(status)

            now = time.monotonic()
            if now - polled_at > 2 * POLL_INTERVAL:
                # This thread is late too, so the whole process was stopped. That must not count as a hanging loop.
                self._loop_answered_at = now
            self._check_timeouts(now)

    def _check_timeouts(self, now: float) -> None:
        """After an exit request or Ctrl-C, test the event loop, and end the process if a timeout has passed."""
        if self._interrupted_at is not None and self._loop_answered_at > self._interrupted_at:
            self._interrupted_at = None  # the loop has run since Ctrl-C, so the app handles that key itself
        since = self._requested_at if self._status is not None else self._interrupted_at
        if since is None or self._closed:
            return

        self._call(self._answer)  # a later check sees whether the loop has run this
        loop_hangs = now - max(since, self._loop_answered_at) > LOOP_TIMEOUT
        is_overdue = self._status is not None and now - since > self._limit
        if loop_hangs or is_overdue:
            self._abandon(f"gridtui did not exit within {now - since:.0f} seconds and was terminated")
            status = _SIGNAL_STATUS_BASE + signal.SIGINT if self._status is None else self._status
            os._exit(status)

    def _answer(self) -> None:
        """Note that the event loop still runs."""
        self._loop_answered_at = time.monotonic()

    def _call(self, call: Callable[[], None]) -> None:
        """Have the event loop call a function soon."""
        with contextlib.suppress(RuntimeError):  # the loop is closed
            self._loop.call_soon_threadsafe(call)
