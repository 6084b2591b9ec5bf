"""Turn signals into stop requests for a run."""

from __future__ import annotations

import asyncio
import signal
from collections.abc import Callable, Sequence

from .._base.fanout import Stop
from . import exits, output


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
        for number in signals:
            loop.add_signal_handler(number, self._on_signal, number)

    def _on_signal(self, number: int) -> None:
        self.status = 128 + number
        self._stop.ask()
        self._clear()
        if self._stop.count == 1:
            output.note(f"stopping: {self._message}; press Ctrl-C again to exit immediately")
