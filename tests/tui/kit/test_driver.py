"""On a slow terminal, the dashboard keeps handling keys and skips to the latest frame."""

from __future__ import annotations

import fcntl
import os
import pty
import select
import signal
import struct
import sys
import termios
import time
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path

import pytest

from benchmarks.terminal import Screen

ROOT = Path(__file__).parents[3]
DOWN = 60


class Stuck:
    """The dashboard on a pseudo-terminal that is read only on request, with a pipe that reports its cursor."""

    def __init__(self) -> None:
        self.source, pipe = os.pipe()
        self.screen = Screen(120, 40)
        self._end = time.monotonic() + 50
        self.pid, self.terminal = pty.fork()
        if not self.pid:
            os.set_inheritable(pipe, True)
            os.environ["TERM"] = "xterm-256color"
            os.chdir(ROOT)
            os.execv(sys.executable, [sys.executable, "-m", "tests.tui.programs.slow", str(pipe)])
        os.close(pipe)
        fcntl.ioctl(self.terminal, termios.TIOCSWINSZ, struct.pack("HHHH", 40, 120, 0, 0))

    def read(self, count: int = 1 << 16) -> bytes:
        """Read some output; empty if none arrives soon."""
        assert time.monotonic() < self._end, "what is awaited was never drawn"
        data = os.read(self.terminal, count) if select.select([self.terminal], [], [], 0.5)[0] else b""
        self.screen.feed(data)
        return data

    def cursor(self) -> int:
        """The line of the table that the cursor is in now."""
        lines = os.read(self.source, 1 << 16).decode().split()
        assert time.monotonic() < self._end, f"the cursor stays in line {lines[-1]}"
        return int(lines[-1])

    def close(self) -> None:
        with suppress(ProcessLookupError):
            os.kill(self.pid, signal.SIGKILL)
        os.waitpid(self.pid, 0)
        os.close(self.source)
        os.close(self.terminal)


@pytest.fixture
def stuck() -> Iterator[Stuck]:
    made = Stuck()
    yield made
    made.close()


@pytest.mark.slow
def test_a_stalled_terminal_catches_up(stuck: Stuck) -> None:
    while "200 up" not in stuck.screen.text():
        stuck.read()
    while stuck.cursor() != 0:
        pass
    for step in range(1, DOWN + 1):  # each is a frame, and none is read: soon more than a terminal and a queue hold
        os.write(stuck.terminal, b"j")
        while stuck.cursor() < step:
            pass
    memory = Path(f"/proc/{stuck.pid}/statm").read_text().split()[1]
    os.write(stuck.terminal, b"G")
    while stuck.cursor() != 199:
        pass
    late = stuck.read()
    while "db200" not in stuck.screen.text():
        late += stuck.read(200)
    assert len(late) < 150_000  # some frames, not sixty and more
    assert int(Path(f"/proc/{stuck.pid}/statm").read_text().split()[1]) - int(memory) < 5000  # pages
    os.write(stuck.terminal, b"q")
    while True:
        try:
            if not os.read(stuck.terminal, 1 << 16):
                break
        except OSError:  # the program has gone, with its end of the terminal
            break
