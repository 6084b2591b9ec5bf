"""The prompt that a user gets with `ssh` to a simulated node. It reads lines, and passes them to `shell`."""

from __future__ import annotations

import codecs
import re
import shlex
import time

from .custom import WORD, decode_script, unquote
from .file_tree import HOME
from .programs import Session
from .shell import run_line

LOGIN_SHELL = "exec $SHELL -l"
"""The command that stands for a session without one."""
_STARTS_SHELL = re.compile(r"""\bexec ["']?\$\{?SHELL\b""")
_CHANGES_DIRECTORY = re.compile(rf"\bcd (?:-- )?({WORD})")
_FIRST_ARGUMENT = re.compile(rf"set -- ({WORD})")
_KEY = re.compile(r"\x1b[\[O][0-9;]*[@-~]|\r\n|.", re.DOTALL)
"""Matches one key, which may be an escape sequence."""
_ENTER = ("\r", "\n", "\r\n")
_BACKSPACE = ("\x7f", "\b")
_UP = ("\x1b[A", "\x1bOA")
_CTRL_C = "\x03"
_CTRL_D = "\x04"
_CTRL_U = "\x15"
_ERASE_LINE = "\r\x1b[K"
_CLEAR_SCREEN = "\x1b[H\x1b[2J"
_MAX_LINE = 4096


def find_start_directory(command: str) -> str | None:
    """Return where a command such as `cd /srv && exec $SHELL -l` starts a shell, or None if it starts none."""
    script = decode_script(command) or command
    if not _STARTS_SHELL.search(script):
        return None
    change = _CHANGES_DIRECTORY.search(script)
    if change is None:
        return HOME
    argument = _FIRST_ARGUMENT.match(script)
    if argument and "$1" in change[1]:
        return unquote(argument[1])
    return unquote(change[1])


def format_for_terminal(text: str) -> bytes:
    """Return the text with the line ends that a terminal needs."""
    return text.replace("\n", "\r\n").encode(errors="replace")


class SimTerminal:
    """The `CommandHandler` of an interactive shell. It shows what is typed, and knows Backspace, ↑ and a few more."""

    wake_at: float | None = None
    drops_requests = False
    stderr = b""

    def __init__(self, session: Session, directory: str) -> None:
        self.status: int | None = None
        self._session = session
        self._decoder = codecs.getincrementaldecoder("utf-8")("replace")
        self._line = ""
        self._previous_line = ""
        error = run_line(session, f"cd -- {shlex.quote(directory)}").stderr
        name = session.machine.profile.name
        self._greeting = f"{name} is simulated. Type help for its commands, and exit to leave.\n{error}{self._prompt}"

    @property
    def _prompt(self) -> str:
        session = self._session
        directory = re.sub(f"^{HOME}(?=/|$)", "~", session.directory)
        return f"{session.user}@{session.machine.profile.name}:{directory}$ "

    def feed(self, data: bytes) -> bytes:
        output = self._greeting
        self._greeting = ""
        for key in _KEY.findall(self._decoder.decode(data)):
            if self.status is None:
                output += self._press(key)
        return format_for_terminal(output)

    def end_input(self) -> bytes:
        self.status = 0
        return b""

    def _press(self, key: str) -> str:
        """Handle one key, and return what the terminal has to show."""
        if key in _ENTER:
            return "\n" + self._submit()
        if key == _CTRL_D and not self._line:
            self.status = 0
            return "\n"
        if key == _CTRL_C:
            self._line = ""
            return f"^C\n{self._prompt}"
        if key in _BACKSPACE and self._line:
            self._line = self._line[:-1]
            return "\b \b"
        if key == _CTRL_U or key in _UP:
            self._line = self._previous_line if key in _UP else ""
            return _ERASE_LINE + self._prompt + self._line
        if key.isprintable() and len(self._line) < _MAX_LINE:
            self._line += key
            return key
        return ""

    def _submit(self) -> str:
        """Run the typed line, and return its output and the next prompt."""
        line = self._line.strip()
        self._line = ""
        self._previous_line = line or self._previous_line
        if line.partition(" ")[0] in ("exit", "logout"):
            self.status = 0
            return ""
        if line == "clear":
            return _CLEAR_SCREEN + self._prompt
        self._session.machine.advance(time.time())
        result = run_line(self._session, line)
        return result.stdout + result.stderr + self._prompt
