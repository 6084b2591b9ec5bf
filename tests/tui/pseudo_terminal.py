"""Run a program as the session leader of a pseudo-terminal, like `ssh -t` or `docker exec -t`.

Unlike tmux, this terminal answers no queries, can have any size or none, can stop reading and can disconnect.
"""

from __future__ import annotations

import fcntl
import os
import select
import signal
import struct
import subprocess
import sys
import termios
import threading
import time
from collections.abc import Callable, Mapping
from contextlib import suppress
from pathlib import Path
from types import TracebackType

from benchmarks.terminal import Screen
from tests.waiting import until

ROOT = Path(__file__).parents[2]
LIVE = (sys.executable, "-m", "tests.tui.programs.live")
"""The dashboard over 12 made-up nodes."""
LEFT_OUT = ("COLUMNS", "LINES", "TERM", "COLORTERM", "INSIDE_EMACS", "TMUX")


class PseudoTerminal:
    """Runs a command for the duration of the context. A thread collects its output."""

    def __init__(
        self, *words: str, environment: Mapping[str, str] | None = None, columns: int = 100, lines: int = 30
    ) -> None:
        self._master, self._slave = os.openpty()
        self.resize(columns, lines)
        self._before = termios.tcgetattr(self._slave)
        kept = {name: value for name, value in os.environ.items() if name not in LEFT_OUT}
        self.process = subprocess.Popen(
            words or LIVE,
            stdin=self._slave,
            stdout=self._slave,
            stderr=self._slave,
            env={**kept, "TERM": "xterm-256color", **(environment or {})},
            cwd=ROOT,
            start_new_session=True,
            preexec_fn=lambda: fcntl.ioctl(0, termios.TIOCSCTTY, 0),
        )
        self.output = b""
        self._reads = True
        self._open = True
        self._reader = threading.Thread(target=self._read, daemon=True)
        self._reader.start()

    def __enter__(self) -> PseudoTerminal:
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        if self.process.poll() is None:
            self.process.kill()
        self.process.wait()
        self.hang_up()

    def _read(self) -> None:
        while self._open:
            if self._reads and select.select([self._master], [], [], 0.02)[0]:
                with suppress(OSError):
                    self.output += (data := os.read(self._master, 1 << 16))
                    self.screen.feed(data)
            elif not self._reads:
                time.sleep(0.02)

    def resize(self, columns: int, lines: int) -> None:
        self.screen = Screen(columns or 80, lines or 24)
        fcntl.ioctl(self._slave, termios.TIOCSWINSZ, struct.pack("HHHH", lines, columns, 0, 0))

    def type(self, keys: str) -> None:
        os.write(self._master, keys.encode())

    def stop_reading(self) -> None:
        """Simulate a frozen window or a dead link, with a full buffer.

        The dashboard sends too little to fill it soon.
        """
        termios.tcflow(self._slave, termios.TCOOFF)
        self._reads = False

    def hang_up(self) -> None:
        """Disconnect. The kernel sends SIGHUP to the session leader."""
        if self._open:
            self._open = False
            self._reader.join()
            os.close(self._slave)
            os.close(self._master)

    def wait_for(self, *words: str) -> None:
        """Wait until all of these were written, or are on the screen: the dashboard writes only changed cells."""
        self.wait_until(
            lambda: all(word.encode() in self.output or word in self.screen.text() for word in words),
            f"{words} did not appear",
        )

    def wait_until(self, true: Callable[[], object], otherwise: str, seconds: float = 40) -> None:
        until(true, lambda: f"{otherwise}; the last output: {self.output[-2000:]!r}", seconds)

    def status(self, seconds: float) -> int:
        """Wait for the exit status, -n after signal n."""
        try:
            return self.process.wait(seconds)
        except subprocess.TimeoutExpired:
            raise AssertionError(
                f"still running after {seconds:g} s; the last output: {self.output[-500:]!r}"
            ) from None

    def signal(self, number: signal.Signals) -> None:
        os.kill(self.process.pid, number)

    @property
    def is_full(self) -> bool:
        """Whether a write would block."""
        return not select.select([], [self._slave], [], 0)[1]

    @property
    def has_its_settings(self) -> bool:
        """Whether the line settings are as before."""
        return termios.tcgetattr(self._slave) == self._before

    def is_restored(self) -> bool:
        """Whether the line settings are as before, and whatever was switched on is off again."""
        modes = ("1049", "1000", "1003", "1006", "2004", "1004")
        last = {
            mode: (self.output.rfind(f"[?{mode}l".encode()), self.output.rfind(f"[?{mode}h".encode())) for mode in modes
        }
        return self.has_its_settings and all(off >= on for off, on in last.values())


def is_running(pid: int) -> bool:
    """Whether there is such a process that has not ended."""
    try:
        os.kill(pid, 0)
        return Path(f"/proc/{pid}/stat").read_text().rsplit(")", 1)[1].split()[0] != "Z"
    except ProcessLookupError, FileNotFoundError:
        return False
