"""Turn signals into requests to stop or pause a run."""

from __future__ import annotations

import asyncio
import os
import signal
from collections.abc import Callable, Sequence
from typing import TYPE_CHECKING

from .._base.fanout import Stop
from . import exits, output

if TYPE_CHECKING:
    from ..jobs.jobs import Jobs


class InterruptHandler:
    """Installs signal handlers that request `stop` and `clear` the progress display. The first signal prints `stopping: <message>`."""

    def __init__(
        self,
        stop: Stop,
        message: str,
        clear: Callable[[], None],
        signals: Sequence[signal.Signals] = (signal.SIGINT, signal.SIGTERM),
    ) -> None:
        self._stop, self._message, self._clear = stop, message, clear
        self.status = exits.INTERRUPTED
        """The exit status of a stopped run: 128 plus the signal number."""
        loop = asyncio.get_running_loop()
        self._terminals = list(filter(os.isatty, (1, 2)))
        for number in signals:
            if number != signal.SIGHUP or signal.getsignal(number) is not signal.SIG_IGN:  # nohup
                loop.add_signal_handler(number, self._on_signal, number)

    def _on_signal(self, number: int) -> None:
        for descriptor in self._terminals if number == signal.SIGHUP else ():  # writing would fail
            os.dup2(os.open(os.devnull, os.O_WRONLY), descriptor)
        self.status = 128 + number
        self._stop.ask()
        self._clear()
        if self._stop.count == 1:
            output.note(f"stopping: {self._message}; press Ctrl-C again to exit immediately")


def pause_dispatcher_on_suspend(jobs: Jobs) -> None:
    """Handle Ctrl-Z. A suspended dispatcher would keep the queue's lease, so that no other command could start a job."""
    if signal.getsignal(signal.SIGTSTP) is signal.SIG_IGN:
        return
    loop = asyncio.get_running_loop()

    async def suspend() -> None:
        async with jobs._pause_dispatcher():
            loop.remove_signal_handler(signal.SIGTSTP)
            signal.raise_signal(signal.SIGTSTP)
            loop.add_signal_handler(signal.SIGTSTP, on_suspend)

    def on_suspend() -> None:
        if jobs._resumed.is_set():  # the shell of a script is suspended at once, so `fg` may come first
            loop.add_signal_handler(signal.SIGCONT, loop.create_task(suspend()).cancel)

    loop.add_signal_handler(signal.SIGTSTP, on_suspend)
