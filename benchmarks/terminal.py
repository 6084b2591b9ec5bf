"""Run a program in a pseudo-terminal and detect when its output is visible.

Emulates what the dashboard uses of xterm, with line wrapping off: cursor moves and reports, styles, erasing, inserted
and deleted lines, and synchronised output (mode 2026).
"""

from __future__ import annotations

import codecs
import contextlib
import fcntl
import os
import pty
import re
import select
import signal
import struct
import sys
import termios
import time
import unicodedata
from collections.abc import Callable, Mapping, Sequence
from typing import NamedTuple, Self

from benchmarks import measure

WIDTH = 160
HEIGHT = 50

_TOKEN = re.compile(
    r"\x1b\[(?P<mark>[?<=>]?)(?P<numbers>[\d;:]*)[ -/]*(?P<end>[@-~])"
    r"|\x1b[P\]X^_].*?(?:\x07|\x1b\\)"
    r"|\x1b[ -/]*[0-Z\\`-~]"
    r"|(?P<control>[\x00-\x1a\x1c-\x1f])"
    r"|(?P<text>[^\x00-\x1f]+)",
    re.DOTALL,
)


class Rendition(NamedTuple):
    """SGR parameters; empty for the default."""

    colour: str = ""
    background: str = ""
    attributes: frozenset[int] = frozenset()


class Screen:
    """The text and style of each cell."""

    def __init__(self, width: int = WIDTH, height: int = HEIGHT) -> None:
        self.width = width
        self.height = height
        self.cells = [[" "] * width for _ in range(height)]
        self.pens = [[Rendition()] * width for _ in range(height)]
        self.frames = 0
        """Number of completed frames."""
        self.on_frame: Callable[[], None] = lambda: None
        self.repeats = self.reports_cursor = True
        self._decoder = codecs.getincrementaldecoder("utf-8")("replace")
        self._rest = ""
        self._x = self._y = 0
        self._pen = Rendition()
        self._last = self._replies = ""

    def feed(self, data: bytes) -> bytes:
        """Return the replies to queries."""
        self._replies = ""
        words = self._rest + self._decoder.decode(data)
        at = 0
        while at < len(words):
            token = _TOKEN.match(words, at)
            if token is None:
                break  # the rest of a sequence is still to come
            at = token.end()
            text = token["text"]
            if text is not None:
                self._print(text)
            elif token["end"]:
                self._sequence(token["mark"], token["numbers"], token["end"])
            elif token["control"] == "\r":
                self._x = 0
            elif token["control"] in ("\n", "\v"):
                self._y = min(self.height - 1, self._y + 1)
            elif token["control"] == "\b":
                self._x = max(0, self._x - 1)
        self._rest = words[at:]
        return self._replies.encode()

    def _print(self, text: str) -> None:
        cells = self.cells[self._y]
        pens = self.pens[self._y]
        for char in text:
            x = self._x
            end = self._x + (1 if char.isascii() else _cells(char))
            if end == x:
                cells[x - 1 if cells[x - 1] else x - 2] += char
            elif end <= self.width:
                if not cells[x]:
                    cells[x - 1] = " "
                if end < self.width and not cells[end]:
                    cells[end] = " "
                cells[end - 1] = ""
                cells[x] = char
                pens[x] = pens[end - 1] = self._pen
                self._x = end
                self._last = char

    def _erase(self, x: int, y: int, count: int = sys.maxsize) -> None:
        for at in range(x, min(self.width, x + count)):
            self.cells[y][at] = " "
            self.pens[y][at] = Rendition(background=self._pen.background)

    def _sequence(self, mark: str, numbers: str, end: str) -> None:
        values = [int(value or 0) for value in re.split("[;:]", numbers)]
        first = values[0]
        if (mark, first, end) == ("?", 2026, "l"):
            self.frames += 1
            self.on_frame()
        elif (mark, first, end) == ("?", 2026, "p"):
            self._replies += "\x1b[?2026;2$y"
        elif mark:
            return
        elif end in "Hf":
            self._y = max(0, min(self.height, first or 1) - 1)
            self._x = max(0, min(self.width, (values[1] if len(values) > 1 else 1) or 1) - 1)
        elif end == "m":
            self._paint(values)
        elif end == "G":
            self._x = max(0, min(self.width, first or 1) - 1)
        elif end == "d":
            self._y = max(0, min(self.height, first or 1) - 1)
        elif end == "C":
            self._x = min(self.width - 1, self._x + (first or 1))
        elif end == "D":
            self._x = max(0, self._x - (first or 1))
        elif (first, end) == (6, "n") and self.reports_cursor:
            self._replies += f"\x1b[{self._y + 1};{self._x + 1}R"
        else:
            self._edit(first or 1, end)

    def _edit(self, count: int, end: str) -> None:
        if end == "J":
            for y in range(self.height):
                self._erase(0, y)
        elif end in "KX":
            self._erase(self._x, self._y, count if end == "X" else self.width)
        elif end == "b" and self.repeats:
            self._print(self._last * count)
        elif end in "LM":
            lost, new = (self.height - 1, self._y) if end == "L" else (self._y, self.height - 1)
            for _ in range(count):
                self.cells.insert(new, self.cells.pop(lost))
                self.pens.insert(new, self.pens.pop(lost))
                self._erase(0, new)

    def _paint(self, values: Sequence[int]) -> None:
        at = 0
        while at < len(values):
            value = values[at]
            takes = {5: 3, 2: 5}.get(values[at + 1] if at + 1 < len(values) else 0, 2) if value in (38, 48) else 1
            code = "" if value in (39, 49) else ";".join(map(str, values[at : at + takes]))
            if not value:
                self._pen = Rendition()
            elif value // 10 in (3, 9):
                self._pen = self._pen._replace(colour=code)
            elif value // 10 in (4, 10):
                self._pen = self._pen._replace(background=code)
            else:
                self._pen = self._pen._replace(attributes=self._pen.attributes | {value})
            at += takes

    def line(self, y: int) -> str:
        """One line as text."""
        return "".join(self.cells[y])

    def text(self) -> str:
        """All lines."""
        return "\n".join(map(self.line, range(self.height)))


def _cells(char: str) -> int:
    """Cells that a character takes in most terminals."""
    if unicodedata.category(char) in ("Mn", "Me", "Cf", "Cc"):
        return 0
    return 2 if unicodedata.east_asian_width(char) in "WF" else 1


class Program:
    """A child process on its own pseudo-terminal. It inherits `descriptors`."""

    def __init__(
        self,
        argv: Sequence[str],
        environment: Mapping[str, str] | None = None,
        width: int = WIDTH,
        height: int = HEIGHT,
        descriptors: Sequence[int] = (),
        cwd: str | None = None,
    ) -> None:
        self.started = time.monotonic()
        self.screen = Screen(width, height)
        for descriptor in descriptors:
            os.set_inheritable(descriptor, True)
        self.pid, self.terminal = pty.fork()
        if not self.pid:
            fcntl.ioctl(0, termios.TIOCSWINSZ, struct.pack("HHHH", height, width, 0, 0))
            for name in ("COLUMNS", "LINES"):
                os.unsetenv(name)
            os.environ |= {"TERM": "xterm-256color", "COLORTERM": "truecolor", **(environment or {})}
            os.environ.pop("NO_COLOR", None)
            try:
                if cwd:
                    os.chdir(cwd)
                os.execvp(argv[0], list(argv))
            finally:
                os._exit(127)

    def read(self, seconds: float) -> bool:
        """Wait up to `seconds` for output and return whether there was any."""
        if not select.select([self.terminal], [], [], max(0.0, seconds))[0]:
            return False
        try:
            data = os.read(self.terminal, 1 << 16)
        except OSError:
            raise RuntimeError(f"the program ended:\n{self.screen.text()}") from None
        self.display(data)
        return True

    def display(self, data: bytes) -> None:
        replies = self.screen.feed(data)
        if replies:
            self.send(replies)

    def send(self, data: bytes) -> None:
        os.write(self.terminal, data)

    def rest(self, seconds: float) -> None:
        """Keep reading for `seconds`."""
        end = time.monotonic() + seconds
        while (left := end - time.monotonic()) > 0:
            self.read(left)

    def until(self, condition: Callable[[Screen], object], limit: float = 30) -> float:
        """Return the time at which `condition` became true. Raises RuntimeError on timeout."""
        end = time.monotonic() + limit
        while not condition(self.screen):
            if time.monotonic() > end:
                raise RuntimeError(f"not seen within {limit:g} s:\n{self.screen.text()}")
            self.read(0.05)
        return time.monotonic()

    def press(self, key: bytes, condition: Callable[[Screen], object], limit: float = 10) -> float:
        """Return the seconds from a key press to the end of the frame that satisfies `condition`."""
        frames = self.screen.frames
        began = time.monotonic()
        self.send(key)
        return self.until(lambda screen: screen.frames > frames and condition(screen), limit) - began

    @property
    def cpu(self) -> float:
        """Seconds of CPU so far, without its children."""
        return time.clock_gettime(~self.pid << 3 | 2)  # clock_getcpuclockid(3); /proc has steps of 10 ms

    @property
    def memory(self) -> int:
        """Resident bytes."""
        with open(f"/proc/{self.pid}/statm", "rb") as file:
            return int(file.read().split()[1]) * os.sysconf("SC_PAGE_SIZE")

    def _tree(self) -> list[int]:
        """List the process and its descendants."""
        parents: dict[int, int] = {}
        for entry in os.listdir("/proc"):
            if entry.isdigit():
                with contextlib.suppress(OSError), open(f"/proc/{entry}/stat", "rb") as file:
                    parents[int(entry)] = int(file.read().rpartition(b")")[2].split()[1])
        tree = [self.pid]
        for pid in tree:
            tree += [child for child, parent in parents.items() if parent == pid]
        return tree

    @property
    def tree_cpu(self) -> float:
        """CPU seconds of the process and its descendants."""
        total = 0.0
        for pid in self._tree():
            with contextlib.suppress(OSError):
                total += measure.process_cpu(pid)
        return total

    @property
    def tree_memory(self) -> int:
        """Proportional set size (PSS) of the process and its descendants, in bytes."""
        total = 0
        for pid in self._tree():
            with contextlib.suppress(OSError), open(f"/proc/{pid}/smaps_rollup", "rb") as file:
                total += next(int(line.split()[1]) << 10 for line in file if line.startswith(b"Pss:"))
        return total

    def load(self, seconds: float, *, tree: bool = False) -> float:
        """Measure percent of a core over `seconds`, including descendants with `tree`."""

        def used() -> float:
            return self.tree_cpu if tree else self.cpu

        cpu = used()
        began = time.monotonic()
        self.rest(seconds)
        return 100 * (used() - cpu) / (time.monotonic() - began)

    def close(self) -> None:
        os.kill(self.pid, signal.SIGKILL)
        os.waitpid(self.pid, 0)
        os.close(self.terminal)

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *words: object) -> None:
        self.close()


def python(module: str, *words: str) -> list[str]:
    """A module run as a program by this Python."""
    return [sys.executable, "-m", module, *words]


class Cursor:
    """Locates a table's cursor by its background colour, which is learned by moving down once."""

    COLUMN = 4

    def __init__(self, program: Program) -> None:
        before = self._column(program.screen)
        os.write(program.terminal, b"\x1b[B")
        program.rest(1.0)
        after = self._column(program.screen)
        moved = [y for y in range(len(after)) if after[y] != before[y]]
        if len(moved) != 2:
            raise RuntimeError(f"no cursor was seen to move:\n{program.screen.text()}")
        self._background = after[moved[1]]

    def _column(self, screen: Screen) -> list[str]:
        return [row[self.COLUMN].background for row in screen.pens]

    def line(self, screen: Screen) -> int:
        """The line of the screen, or -1."""
        column = self._column(screen)
        return column.index(self._background) if self._background in column else -1
