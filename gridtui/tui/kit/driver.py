"""A terminal driver for Textual 8.2 that survives slow, stalled and disconnected terminals.

A cursor report is the terminal's reply to a query for the cursor position. It arrives among the keys, and tells the
painter that a frame has been shown. In "application mode", the dashboard has the terminal and uses its whole screen.

The painter turns the dashboard's frames into output. The output goes to standard error (descriptor 2), and the driver's
`fileno` is the terminal's input.
"""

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
_PARSER_TIMEOUT = 0.1
"""Seconds to wait for more input while Textual's parser is in the middle of a sequence."""
_CURSOR_REPORT = re.compile(r"\x1b\[([2-9]);([0-9]{1,4})R")
"""`ESC [ line ; column R`. Reports from the first line are not matched: they look like F3 with a modifier."""
_REPORT_TAIL = re.compile(r"\[[2-9];")
"""The start of a cursor report that has lost its ESC."""
_UNFINISHED = re.compile(r"\x1b(O|\[[ -?]*)?\Z")
"""A control sequence at the end of the input that lacks its final character, such as `ESC` or `ESC [ 2 ;`."""
_PASTE_MARK = re.compile(r"\x1b\[20([01])~")
"""The start (0) or the end (1) of pasted text."""
_PASTE_START = "0"
_PUSH_TITLE = "\x1b[22;2t"
"""Saves the title of the terminal's window (XTWINOPS)."""
_POP_TITLE = "\x1b[23;2t"
"""Restores the saved title."""
_ALL_OFF = (
    "\x1b[m"  # colours and attributes
    "\x1b[?2026l"  # synchronised output
    "\x1b[?2004l"  # bracketed paste
    "\x1b[?7h"  # wrap lines again
    "\x1b[?2048l"  # reports of the window's size
    "\x1b[?1000l\x1b[?1003l\x1b[?1015l\x1b[?1006l"  # mouse
    "\x1b[<u"  # keyboard protocol
    "\x1b[?1049l"  # alternate screen
    "\x1b[?25h"  # show the cursor again
    "\x1b[?1004l"  # focus events
)
"""Disables every mode that Textual enables."""
_STANDARD_ERROR = 2
_FINAL_WRITE_TIMEOUT = 0.5
"""Seconds to wait for the final message to be written."""


class TerminalOutput:
    """A non-blocking stream for Textual's writer. Only this stream's own thread waits for the terminal.

    It bypasses `sys.stderr`: a blocked thread would hold its lock, and Python would abort on exit.
    """

    def __init__(self, descriptor: int) -> None:
        self._descriptor = descriptor
        self._texts: list[str] = []
        """What was written since the last flush."""
        self._changed = threading.Condition()
        self._waiting: deque[str] = deque()
        """The flushed texts that the thread has not begun to write."""
        self._thread: threading.Thread | None = None
        self._ending = False
        """Whether the thread has to end once it has written everything."""
        self._progress = 0.0
        """When the terminal last accepted output, on the monotonic clock."""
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
            while self._thread is not None:
                seconds_left = self._progress + STALL_TIMEOUT - time.monotonic()
                if seconds_left <= 0:
                    break
                self._changed.wait(seconds_left)

    def _run(self) -> None:
        """Write the flushed texts to the terminal, until `finish` is called. This is the writer thread."""
        while True:
            text = self._wait_for_text()
            if text is None:
                return
            with contextlib.suppress(OSError):  # the terminal is gone: the rest of the text is dropped
                self._send(text.encode("utf-8", "replace"))
            self.written += len(text)

    def _wait_for_text(self) -> str | None:
        """Return the next text to write. None means that all is written and the thread has to end."""
        with self._changed:
            while not self._waiting:
                if self._ending:
                    self._thread = None
                    self._changed.notify_all()
                    return None
                self._changed.wait()
            return self._waiting.popleft()

    def _send(self, data: bytes) -> None:
        """Write all bytes in small pieces, and note the time of each piece that the terminal accepts."""
        sent = 0
        while sent < len(data):
            try:
                sent += os.write(self._descriptor, data[sent : sent + WRITE_BYTES])
            except BlockingIOError:  # another program made the terminal non-blocking
                select.select([], [self._descriptor], [], 1.0)
            else:
                self._progress = time.monotonic()


class TerminalInput:
    """Separates cursor reports from keys, pastes and mouse events, which Textual parses."""

    def __init__(self, report: Callable[[int, int], None]) -> None:
        """`report` is called with the x and y of each cursor report, counted from 0."""
        self._report = report
        self._parser = XTermParser()
        self._decoder = codecs.getincrementaldecoder("utf-8")("replace")
        self._held = ""
        """An unfinished control sequence that waits for its rest."""
        self._pasting = False
        self._escaped = False
        """Whether the last input was a lone ESC that has been passed on as the Escape key."""

    @property
    def timeout(self) -> float | None:
        """Seconds without input after which `expire` is due; None if nothing is unfinished."""
        if self._held == "\x1b":
            return ESCAPE_DELAY
        if self._held:
            return SEQUENCE_TIMEOUT
        # Textual's parser has a deadline while it is itself in the middle of a sequence.
        is_parser_waiting = self._parser._timeout_time is not None
        return _PARSER_TIMEOUT if is_parser_waiting else None

    def feed(self, data: bytes) -> Iterator[Message]:
        """Take bytes from the terminal, report the cursor positions in them, and yield the events of the rest."""
        text = self._held + self._decoder.decode(data)
        if self._escaped and _REPORT_TAIL.match(text):
            # The lone ESC before this was the start of a cursor report, and was mistaken for the Escape key. That
            # cannot be undone, but the rest of the report must not become keys too.
            text = "\x1b" + text
        self._escaped = False

        for line, column in _CURSOR_REPORT.findall(text):
            self._report(int(column) - 1, int(line) - 1)
        text = _CURSOR_REPORT.sub("", text)

        paste_marks = _PASTE_MARK.findall(text)
        if paste_marks:
            self._pasting = paste_marks[-1] == _PASTE_START

        match = _UNFINISHED.search(text)
        self._held = match[0] if match else ""
        text = text.removesuffix(self._held)
        if text:
            yield from self._parser.feed(text)

    def expire(self) -> Iterator[Message]:
        """Stop waiting for the rest of a control sequence, and yield what has arrived as keys."""
        if self._pasting:
            # The held text may be the start of the paste's end mark. If that were lost, the paste would never end.
            return
        if self._held:
            yield from self._parser.feed(self._held)
            self._escaped = self._held == "\x1b"
            self._held = ""
        if self._parser._timeout_time is not None:
            self._parser._timeout_time = 0  # so that the parser gives up at this tick
        yield from self._parser.tick()


class _SelectableEvent(threading.Event):
    """An event that `select` can wait for, so that the input thread need not poll it."""

    def __init__(self) -> None:
        super().__init__()
        self._reader, self._writer = os.pipe()
        os.set_blocking(self._reader, False)
        weakref.finalize(self, _close_pipe, self._reader, self._writer)

    def fileno(self) -> int:
        return self._reader

    def set(self) -> None:
        super().set()
        os.write(self._writer, b"x")

    def clear(self) -> None:
        with contextlib.suppress(BlockingIOError):
            os.read(self._reader, 4096)
        super().clear()


def _close_pipe(reader: int, writer: int) -> None:
    os.close(reader)
    os.close(writer)


def terminal_size() -> tuple[int, int]:
    """Return the width and height from COLUMNS and LINES, or else those of the terminal on standard error.

    The size is 80 by 24 if the terminal has none, like many serial consoles.
    """
    columns = 0
    lines = 0
    with contextlib.suppress(OSError):
        columns, lines = os.get_terminal_size(_STANDARD_ERROR)
    width = _read_number_variable("COLUMNS") or columns or 80
    height = _read_number_variable("LINES") or lines or 24
    return width, height


def _read_number_variable(name: str) -> int:
    """Return the number in an environment variable, or 0 if it holds none."""
    value = os.environ.get(name, "")
    return int(value) if value.isascii() and value.isdigit() else 0


def _format_title(title: str) -> str:
    """Return the control sequence that sets the title of the terminal's window (OSC 2)."""
    return f"\x1b]2;{title}\x07"


class TerminalDriver(LinuxDriver):
    """Textual's Linux driver, changed so that a slow or lost terminal never blocks the dashboard.

    It writes through `TerminalOutput`, and not at all while another program has the terminal.
    """

    def __init__(self, app: App[Any], *, size: tuple[int, int] | None = None, **options: Any) -> None:
        # Without a size, Textual lays out twice: for Rich's estimate, then for its own measurement.
        super().__init__(app, size=size or terminal_size(), **options)
        # Textual ends its input thread with `exit_event`, and writes to `_file`. Replace both. Each also gets a name of
        # our own, under which the type checker knows its class.
        self._exit = _SelectableEvent()
        self.exit_event = self._exit
        self._output = TerminalOutput(_STANDARD_ERROR)
        self._file = self._output  # type: ignore[assignment]
        self._guard: ExitGuard | None = getattr(app, "guard", None)
        """Ends the process if the event loop hangs when the user wants to exit. None if the app has no guard."""
        self._submitted = 0
        """The number of characters that were passed to `write`."""
        self._pending_since = 0.0
        """Since when output has been pending, on the monotonic clock."""
        self._suspended = False
        self._title = ""
        colours = COLOR_SYSTEMS.get(app.console.color_system or "", ColorSystem.TRUECOLOR)
        self.painter = TerminalPainter(self.write, lambda: self.behind, colours)

    def _get_terminal_size(self) -> tuple[int, int]:
        return terminal_size()  # Textual would ask standard output, which may be a file

    def set_title(self, message: str) -> None:
        """Set the title of the terminal's window, until exit or suspension. The text is not sanitised.

        The first call saves the terminal's own title. Nothing is sent while the dashboard is suspended or the terminal
        is behind.
        """
        before = self._title
        self._title = message
        if not self._suspended and not self.behind:
            save_title = "" if before else _PUSH_TITLE
            self.write(save_title + _format_title(message))

    @property
    def suspended(self) -> bool:
        """Whether another program has the terminal."""
        return self._suspended

    def _is_reading(self) -> bool:
        """Whether the thread that reads the terminal's input is running."""
        return self._key_thread is not None and self._key_thread.is_alive()

    def _is_in_background(self) -> bool:
        """Whether another process group has the terminal, as after `bg` in a shell."""
        with contextlib.suppress(OSError):
            return os.tcgetpgrp(self.fileno) != os.getpgrp()
        return False

    def start_application_mode(self) -> None:
        super().start_application_mode()  # type: ignore[no-untyped-call]
        if self._is_reading():  # Textual does not start its input thread while the process is in the background
            self.painter.start()

    def suspend_application_mode(self) -> None:
        super().suspend_application_mode()
        # The writer thread has ended. Further output would fill its queue and block forever.
        self._suspended = True

    def resume_application_mode(self) -> None:
        """Reclaim the terminal, unless the dashboard is exiting.

        A background process that is told to exit (`kill %1`) would otherwise be stopped again before it could.
        """
        if self._is_in_background():
            time.sleep(0.05)  # the terminating signal may arrive just after its SIGCONT
        if self._guard is not None and self._guard.exit_requested:
            return
        if self._is_reading():
            # The process was stopped by SIGSTOP, which gave it no chance to suspend. Do that now, or Textual would
            # start its threads twice, and never end the first ones.
            if self._is_in_background():  # without the terminal, stop again until the user types `fg`
                os.kill(os.getpid(), signal.SIGSTOP)
                return
            self.suspend_application_mode()
        self._suspended = False
        super().resume_application_mode()
        if self._title:
            self.write(_PUSH_TITLE + _format_title(self._title))

    def stop_application_mode(self) -> None:
        """Give the terminal back, with its earlier title. Frames that a slow terminal has not taken are dropped."""
        if not self._suspended:
            self._stop_painter()
            if self.behind:
                self._output.drop()
            if self._title:
                self.write(_POP_TITLE)
            super().stop_application_mode()

    def disable_input(self) -> None:
        if not self._suspended:
            self._stop_painter()
            super().disable_input()

    def _stop_painter(self) -> None:
        """Stop painting, and wait for the last cursor report, so that it is not typed into the next program.

        The wait ends early if nobody reads the terminal's input any more.
        """
        self.painter.stop(self._is_reading)

    def close(self) -> None:
        if not self._suspended:
            super().close()
            self._output.finish()

    def abandon(self, message: str) -> None:
        """Restore the terminal and print a final message. Called from another thread when the event loop hangs."""
        # SIGTTOU would stop a background process (tcsetattr(3)).
        signal.pthread_sigmask(signal.SIG_BLOCK, {signal.SIGTTOU})
        if self.attrs_before is not None:  # the terminal's settings from before application mode
            with contextlib.suppress(termios.error):
                termios.tcsetattr(self.fileno, termios.TCSANOW, self.attrs_before)
        restore_title = _POP_TITLE if self._title else ""
        text = f"{restore_title}{_ALL_OFF}{message}\r\n"

        def write() -> None:
            with contextlib.suppress(OSError):
                os.write(_STANDARD_ERROR, text.encode())

        # The write may block, so a thread does it, and is left behind after the timeout.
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
                messages = self._read_messages(source)
                if messages is None:
                    return
                for message in messages:
                    self.process_message(message)

    def _read_messages(self, source: TerminalInput) -> Iterator[Message] | None:
        """Wait for input, for its timeout or for the exit. Return the events, or None if the terminal is gone."""
        readable, _, _ = select.select([self.fileno, self._exit], [], [], source.timeout)
        if self.fileno not in readable:
            return source.expire()
        data = os.read(self.fileno, 4096)
        return source.feed(data) if data else None

    def process_message(self, message: Message) -> None:
        if isinstance(message, Key) and message.key == "ctrl+c" and self._guard is not None:
            self._guard.interrupted()  # the guard ends the process if the event loop hangs
        super().process_message(message)

    def write(self, data: str) -> None:
        """Queue output for the terminal. While another program has the terminal, the output is dropped."""
        if self._suspended:
            return
        if self._submitted == self._output.written:  # nothing was pending until now
            self._pending_since = time.monotonic()
        self._submitted += len(data)
        super().write(data)

    @property
    def behind(self) -> bool:
        """Whether output has been pending for too long. Drawing more would block the event loop."""
        is_pending = self._submitted != self._output.written
        return is_pending and time.monotonic() - self._pending_since > MAX_LAG
