"""Turn signals into requests to stop or pause a run."""

from __future__ import annotations

import asyncio
import os
import signal
from collections.abc import Callable
from typing import TYPE_CHECKING, Any

from .._base.fanout import Stop
from . import exits, output

if TYPE_CHECKING:
    from ..jobs.system.dispatching import Dispatching


class InterruptHandler:
    """Turns SIGINT and SIGTERM into requests to `stop` a run.

    Each signal also calls `clear`, which removes the progress display. The first prints `stopping: <message>`.
    """

    def __init__(
        self,
        message: str,
        clear: Callable[[], None] = lambda: output.progress(""),
        *,
        hangup: bool = False,
        stop: Stop | None = None,
    ) -> None:
        """Install the signal handlers. With `hangup`, SIGHUP counts like SIGINT and SIGTERM.

        `stop` gets the requests and counts them. By default, a new one is created.
        """
        self._message = message
        self._clear = clear
        self.stop = stop or Stop()
        self.status = exits.INTERRUPTED
        """The exit status of a stopped run: 128 plus the signal number."""
        loop = asyncio.get_running_loop()
        self._terminals = [descriptor for descriptor in (1, 2) if os.isatty(descriptor)]
        """Standard output (1) and standard error (2), if they go to a terminal. SIGHUP redirects them."""
        for number in (signal.SIGINT, signal.SIGTERM):
            loop.add_signal_handler(number, self._on_signal, number)
        if hangup and signal.getsignal(signal.SIGHUP) is not signal.SIG_IGN:  # nohup makes us ignore it
            loop.add_signal_handler(signal.SIGHUP, self._on_signal, signal.SIGHUP)

    def cancel_on_repeat(self, task: asyncio.Task[Any]) -> None:
        """Cancel `task` at the second signal."""

        def on_request() -> None:
            if self.stop.count > 1:
                task.cancel()

        self.stop.listen(on_request)

    def _on_signal(self, number: int) -> None:
        """Request the stop, and remember the exit status for this signal."""
        if number == signal.SIGHUP:
            # The terminal is gone, so writing to it would fail. Send our further output to /dev/null instead.
            for descriptor in self._terminals:
                os.dup2(os.open(os.devnull, os.O_WRONLY), descriptor)
        self.status = 128 + number
        self.stop.ask()
        self._clear()
        if self.stop.count == 1:
            output.note(f"stopping: {self._message}; press Ctrl-C again to exit immediately")


def pause_dispatcher_on_suspend(dispatching: Dispatching) -> None:
    """Make Ctrl-Z pause the dispatcher, which starts queued jobs, before it suspends this process.

    A suspended dispatcher would keep its exclusive right to the queue, so that no other command could start a job.
    """
    if signal.getsignal(signal.SIGTSTP) is signal.SIG_IGN:  # Ctrl-Z is switched off for this process
        return
    loop = asyncio.get_running_loop()

    async def suspend() -> None:
        async with dispatching.pause():
            # Without our handler, the signal really suspends the process. It goes on from here after `fg`.
            loop.remove_signal_handler(signal.SIGTSTP)
            signal.raise_signal(signal.SIGTSTP)
            loop.add_signal_handler(signal.SIGTSTP, on_suspend)

    def on_suspend() -> None:
        if dispatching.is_paused:
            return
        suspending = loop.create_task(suspend())
        # Pausing takes a moment. If we run in a script, Ctrl-Z stops the script at once, and the user gets a prompt.
        # The user may then type `fg`, which sends SIGCONT, while we are still pausing. In that case we must not stop.
        loop.add_signal_handler(signal.SIGCONT, suspending.cancel)

    loop.add_signal_handler(signal.SIGTSTP, on_suspend)
