"""Remove the "preamble": text that a login shell prints before a command starts, such as `echo Welcome` in a .bashrc.

Each command first prints a marker line on both outputs, and everything up to it is dropped. This costs no round trip.
rsync reads the connection directly, so for nodes with a preamble, a shell script filters the output of its ssh.
"""

from __future__ import annotations

import re
from collections.abc import Sequence
from pathlib import Path

from .._base.scripts import read_stripped_script

MARK = "gridtui-begins"
"""The marker. Text from the login shell may precede it on the same line."""
BEGIN = f"echo {MARK}; [ /dev/fd/1 -ef /dev/fd/2 ] || echo {MARK} >&2"
"""Prints the marker on both outputs, or once if they are merged (`exec 2>&1` in a .bashrc)."""
LIMIT = 1 << 16
"""If this many bytes arrive without the marker, the server is running another command than ours (ForceCommand)."""

_MARKER_LINE = f"{MARK}\n".encode()
_SCRIPT_START = re.compile(r"exec /bin/sh -c '(?=[^']*'(?: (?:[\w@%+=:,./-]+|'[^']*'))*\Z)")
"""Matches the start of `exec /bin/sh -c 'SCRIPT' word 'quoted word'`, up to and including the first quote.

Only arguments may follow the script, because a pipe or a redirection would divert the marker too.
"""


def add_marker(command: str) -> str:
    """Make a command for the login shell print the marker first."""
    if match := _SCRIPT_START.match(command):
        # The script can print the marker itself, which saves a process.
        start = match[0]
        rest = command[match.end() :]
        return f"{start}{BEGIN}; {rest}"

    # Use a separate line, so that a syntax error in the command appears after the marker.
    return f"/bin/sh -c '{BEGIN}'\n{command}"


def remove_marker(command: str) -> str:
    """Undo either form of `add_marker`. A command without the marker stays as it is."""
    command = command.removeprefix(f"/bin/sh -c '{BEGIN}'\n")
    return command.replace(f"/bin/sh -c '{BEGIN}; ", "/bin/sh -c '", 1)


class PreambleFilter:
    """Removes the preamble and the marker from one output of a command that `add_marker` has prepared."""

    __slots__ = ("_is_passing", "before", "has_marker")

    def __init__(self) -> None:
        self.before = b""
        """The text before the marker, or the start of the output if there was no marker."""
        self.has_marker = False
        self._is_passing = False
        """Whether we have stopped looking for the marker, and pass on all output."""

    def feed(self, data: bytes) -> bytes:
        """Consume a chunk and return the part that belongs to the command.

        Until the marker arrives, that is b"". If it is still missing after `LIMIT` bytes, all output is passed on.
        """
        if self._is_passing:
            return data

        self.before += data
        before, marker, after = self.before.partition(_MARKER_LINE)
        if marker:
            self.before = before
            self.has_marker = True
            self._is_passing = True
            return after
        if len(self.before) > LIMIT:
            return self.end()
        return b""

    def end(self) -> bytes:
        """Stop waiting for the marker and return the buffered output."""
        if self._is_passing:
            return b""
        self._is_passing = True
        return self.before


FILTER_SCRIPT = f"marker={MARK}\n" + read_stripped_script(Path(__file__).with_name("drop_preamble.sh"))
"""A script that runs its arguments as a command, prints the output after the marker, and keeps the exit status."""

BLOCKING = "--blocking-io"
"""The option that rsync needs with `FILTER_SCRIPT`, whose `cat` fails when a non-blocking pipe is full."""


def wrap_with_filter(argv: Sequence[str]) -> list[str]:
    """Wrap an argument list so that its output starts after the marker."""
    # "sh" becomes the script's $0.
    return ["/bin/sh", "-c", FILTER_SCRIPT, "sh", *argv]
