"""A terminal driver for Textual 8.2 that survives slow, stalled and disconnected terminals."""

from __future__ import annotations

import codecs
import contextlib
import os
import re
import select
import signal
import termios
import threading
import time
import weakref
from collections import deque
from collections.abc import Callable, Iterator
from typing import TYPE_CHECKING, Any

from rich.color import ColorSystem
from rich.console import COLOR_SYSTEMS
from textual import constants
from textual._xterm_parser import XTermParser
from textual.drivers.linux_driver import LinuxDriver
from textual.events import Key
from textual.message import Message

from .exit_guard import ExitGuard
from .painter import TerminalPainter

if TYPE_CHECKING:
    from textual.app import App

WRITE_BYTES = 1024
"""Small enough to detect progress on a 9600 baud line."""
STALL_TIMEOUT = 2.0
"""Seconds without progress after which pending output is abandoned on exit."""
MAX_LAG = 0.1
"""Seconds that output may be pending before frames are skipped. That is a few frames; Textual's queue holds ten."""
ESCAPE_DELAY = constants.ESCAPE_DELAY if "ESCDELAY" in os.environ else 0.025
"""Seconds after which a lone ESC is the Escape key. Textual waits 0.1, tmux 0.01."""
SEQUENCE_TIMEOUT = 1.0
"""Seconds to wait for the rest of a control sequence. The parts of a reply must not become keys."""
_CURSOR_REPORT = re.compile(r"\x1b\[([2-9]);([0-9]{1,4})R")
"""Not from the first line: that is F3 with a modifier."""
_REPORT_TAIL = re.compile(r"\[[2-9];")
_UNFINISHED = re.compile(r"\x1b(O|\[[ -?]*)?\Z")
_PASTE_MARK = re.compile(r"\x1b\[20([01])~")
_PUSH_TITLE, _POP_TITLE = "\x1b[22;2t", "\x1b[23;2t"
"""XTWINOPS: save and restore the title."""
_ALL_OFF = "\x1b[m\x1b[?2026l\x1b[?2004l\x1b[?7h\x1b[?2048l\x1b[?1000l\x1b[?1003l\x1b[?1015l\x1b[?1006l\x1b[<u\x1b[?1049l\x1b[?25h\x1b[?1004l"
"""Disables every mode that Textual enables."""
_FINAL_WRITE_TIMEOUT = 0.5
"""Seconds to wait for the final message to be written."""


class TerminalOutput:
    """A non-blocking stream for Textual's writer. Only this stream's own thread waits for the terminal.

    It bypasses `sys.stderr`: a blocked thread would hold its lock, and Python would abort on exit.
    """

    def __init__(self, descriptor: int) -> None:
        self._descriptor = descriptor
        self._texts: list[str] = []
        self._changed = threading.Condition()
        self._waiting: deque[str] = deque()
        self._thread: threading.Thread | None = None
        self._ending = False
        self._progress = 0.0
        self.written = 0
        """The number of characters written or dropped."""

    def fileno(self) -> int:
        return self._descriptor

    def write(self, text: str) -> int:
        self._texts.append(text)
        return len(text)

    def flush(self) -> None:
        """Pass the buffer to the writer thread without waiting."""
        text = "".join(self._texts)
        self._texts.clear()
        if not text:
            return
        with self._changed:
            self._waiting.append(text)
            if self._thread is None:
                self._ending = False
                self._progress = time.monotonic()
                self._thread = threading.Thread(target=self._run, name="terminal-output", daemon=True)
                self._thread.start()
            self._changed.notify_all()

    def drop(self) -> None:
        """Discard pending frames. The one being written is completed."""
        with self._changed:
            self.written += sum(map(len, self._waiting))
            self._waiting.clear()

    def finish(self) -> None:
        """Wait until all output is written or the terminal stalls."""
        with self._changed:
            self._ending = True
            self._progress = time.monotonic()
            self._changed.notify_all()
            while self._thread is not None and (left := self._progress + STALL_TIMEOUT - time.monotonic()) > 0:
                self._changed.wait(left)

    def _run(self) -> None:
        while True:
            with self._changed:
                while not self._waiting:
                    if self._ending:
                        self._thread = None
                        self._changed.notify_all()
                        return
                    self._changed.wait()
                text = self._waiting.popleft()
            with contextlib.suppress(OSError):  # the terminal is gone: the rest of the text is dropped
                self._send(text.encode("utf-8", "replace"))
            self.written += len(text)

    def _send(self, data: bytes) -> None:
        at = 0
        while at < len(data):
            try:
                at += os.write(self._descriptor, data[at : at + WRITE_BYTES])
            except BlockingIOError:  # another program made the terminal non-blocking
                select.select([], [self._descriptor], [], 1.0)
            else:
                self._progress = time.monotonic()


class TerminalInput:
    """Separates cursor reports from keys, pastes and mouse events, which Textual parses."""

    def __init__(self, report: Callable[[int, int], None]) -> None:
        self._report = report
        self._parser = XTermParser()
        self._decoder = codecs.getincrementaldecoder("utf-8")("replace")
        self._held = ""
        self._pasting = self._escaped = False

    @property
    def timeout(self) -> float | None:
        """Seconds without input after which `expire` is due; None if nothing is unfinished."""
        if not self._held and self._parser._timeout_time is None:
            return None
        return {"": 0.1, "\x1b": ESCAPE_DELAY}.get(self._held, SEQUENCE_TIMEOUT)

    def feed(self, data: bytes) -> Iterator[Message]:
        text = self._held + self._decoder.decode(data)
        if self._escaped and _REPORT_TAIL.match(text):  # too late to take back the Escape key
            text = "\x1b" + text
        self._escaped = False
        for line, column in _CURSOR_REPORT.findall(text):
            self._report(int(column) - 1, int(line) - 1)
        text = _CURSOR_REPORT.sub("", text)
        marks = _PASTE_MARK.findall(text)
        if marks:
            self._pasting = marks[-1] == "0"
        match = _UNFINISHED.search(text)
        self._held = match[0] if match else ""
        text = text.removesuffix(self._held)
        if text:
            yield from self._parser.feed(text)

    def expire(self) -> Iterator[Message]:
        if self._pasting:  # without its end mark, a paste would swallow all later keys
            return
        if self._held:
            yield from self._parser.feed(self._held)
            self._held, self._escaped = "", self._held == "\x1b"
        if self._parser._timeout_time is not None:
            self._parser._timeout_time = 0
        yield from self._parser.tick()


class _SelectableEvent(threading.Event):
    """An event that `select` can wait for, so that the input thread need not poll it."""

    def __init__(self) -> None:
        super().__init__()
        self._reader, self._writer = os.pipe()
        os.set_blocking(self._reader, False)
        weakref.finalize(self, lambda *ends: list(map(os.close, ends)), self._reader, self._writer)

    def fileno(self) -> int:
        return self._reader

    def set(self) -> None:
        super().set()
        os.write(self._writer, b"x")

    def clear(self) -> None:
        with contextlib.suppress(BlockingIOError):
            os.read(self._reader, 4096)
        super().clear()


def terminal_size() -> tuple[int, int]:
    """The size from COLUMNS and LINES, or of the terminal on standard error. 80 by 24 if it has none, like many serial consoles."""
    columns = lines = 0
    with contextlib.suppress(OSError):
        columns, lines = os.get_terminal_size(2)
    wanted = (os.environ.get(name, "") for name in ("COLUMNS", "LINES"))
    width, height = (int(word) if word.isascii() and word.isdigit() else 0 for word in wanted)
    return width or columns or 80, height or lines or 24


class TerminalDriver(LinuxDriver):
    """Writes through `TerminalOutput`, and not at all while another program has the terminal."""

    def __init__(self, app: App[Any], *, size: tuple[int, int] | None = None, **options: Any) -> None:
        # Without a size, Textual lays out twice: for Rich's estimate, then for its own measurement.
        super().__init__(app, size=size or terminal_size(), **options)
        self.exit_event = self._exit = _SelectableEvent()
        self._output = TerminalOutput(2)
        self._file = self._output  # type: ignore[assignment]
        self._guard: ExitGuard | None = getattr(app, "guard", None)
        self._submitted = 0
        self._since = 0.0
        self._suspended = False
        self._title = ""
        colours = COLOR_SYSTEMS.get(app.console.color_system or "", ColorSystem.TRUECOLOR)
        self.painter = TerminalPainter(self.write, lambda: self.behind, colours)

    def _get_terminal_size(self) -> tuple[int, int]:
        return terminal_size()  # Textual would ask standard output, which may be a file

    def set_title(self, message: str) -> None:
        """Set the title until exit or suspension. The text is not sanitised."""
        before = self._title
        self._title = message
        if not self._suspended and not self.behind:
            self.write(f"{'' if before else _PUSH_TITLE}\x1b]2;{message}\x07")

    @property
    def suspended(self) -> bool:
        """Whether another program has the terminal."""
        return self._suspended

    def _is_reading(self) -> bool:
        return self._key_thread is not None and self._key_thread.is_alive()

    def _is_in_background(self) -> bool:
        with contextlib.suppress(OSError):
            return os.tcgetpgrp(self.fileno) != os.getpgrp()
        return False

    def start_application_mode(self) -> None:
        super().start_application_mode()  # type: ignore[no-untyped-call]
        if self._is_reading():  # not in the background
            self.painter.start()

    def suspend_application_mode(self) -> None:
        super().suspend_application_mode()
        # The writer thread has ended. Further output would fill its queue and block forever.
        self._suspended = True

    def resume_application_mode(self) -> None:
        """Reclaim the terminal, unless exiting: a background process (`kill %1`) would be stopped again before it could exit."""
        if self._is_in_background():
            time.sleep(0.05)  # the terminating signal may arrive just after its SIGCONT
        if self._guard is not None and self._guard.exit_requested:
            return
        if self._is_reading():  # after SIGSTOP. Textual would start its threads twice, and never end the first ones
            if self._is_in_background():
                os.kill(os.getpid(), signal.SIGSTOP)
                return
            self.suspend_application_mode()
        self._suspended = False
        super().resume_application_mode()
        if self._title:
            self.write(f"{_PUSH_TITLE}\x1b]2;{self._title}\x07")

    def stop_application_mode(self) -> None:
        if not self._suspended:
            self.painter.stop(self._is_reading)
            if self.behind:
                self._output.drop()
            if self._title:
                self.write(_POP_TITLE)
            super().stop_application_mode()

    def disable_input(self) -> None:
        if not self._suspended:
            self.painter.stop(self._is_reading)
            super().disable_input()

    def close(self) -> None:
        if not self._suspended:
            super().close()
            self._output.finish()

    def abandon(self, message: str) -> None:
        """Restore the terminal and print a final message. Called from another thread when the event loop hangs."""
        # SIGTTOU would stop a background process (tcsetattr(3)).
        signal.pthread_sigmask(signal.SIG_BLOCK, {signal.SIGTTOU})
        if self.attrs_before is not None:
            with contextlib.suppress(termios.error):
                termios.tcsetattr(self.fileno, termios.TCSANOW, self.attrs_before)
        text = f"{_POP_TITLE if self._title else ''}{_ALL_OFF}{message}\r\n"

        def write() -> None:
            with contextlib.suppress(OSError):
                os.write(2, text.encode())

        # The write may block.
        writing = threading.Thread(target=write, daemon=True)
        writing.start()
        writing.join(_FINAL_WRITE_TIMEOUT)

    def hung_up(self) -> None:
        """Stop reading keys: a disconnected terminal is always readable, at end of file."""
        self.exit_event.set()

    def run_input_thread(self) -> None:
        """Read until input is disabled or the terminal disconnects."""
        source = TerminalInput(self.painter.note_reply)
        with contextlib.suppress(OSError):
            while not self.exit_event.is_set():
                if self.fileno not in select.select([self.fileno, self._exit], [], [], source.timeout)[0]:
                    messages = source.expire()
                elif data := os.read(self.fileno, 4096):
                    messages = source.feed(data)
                else:
                    return
                for message in messages:
                    self.process_message(message)

    def process_message(self, message: Message) -> None:
        if isinstance(message, Key) and message.key == "ctrl+c" and self._guard is not None:
            self._guard.interrupted()
        super().process_message(message)

    def write(self, data: str) -> None:
        if not self._suspended:
            if self._submitted == self._output.written:
                self._since = time.monotonic()
            self._submitted += len(data)
            super().write(data)

    @property
    def behind(self) -> bool:
        """Whether output has been pending for too long. Drawing more would block the event loop."""
        return self._submitted != self._output.written and time.monotonic() - self._since > MAX_LAG
