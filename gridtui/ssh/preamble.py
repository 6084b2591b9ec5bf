"""Remove text that a login shell prints before a command starts, such as `echo Welcome` in a .bashrc.

Each command first prints a marker line on both outputs, and everything up to it is dropped. This costs no round trip. rsync reads the
connection directly, so on affected nodes a shell filter is placed in between.
"""

from __future__ import annotations

import re
from collections.abc import Sequence

MARK = "gridtui-begins"
"""Text from the login shell may precede the marker on the same line."""
BEGIN = f"echo {MARK}; [ /dev/fd/1 -ef /dev/fd/2 ] || echo {MARK} >&2"
"""Prints the marker on both outputs, or once if they are merged (`exec 2>&1` in a .bashrc)."""
LIMIT = 1 << 16
"""Stop waiting for the marker after this many bytes: a different command is running (ForceCommand)."""

_LINE = f"{MARK}\n".encode()
_SCRIPT = re.compile(r"exec /bin/sh -c '(?=[^']*'(?: (?:[\w@%+=:,./-]+|'[^']*'))*\Z)")
"""Matches only a script with arguments: a pipe or redirection would divert the marker too."""


def add_marker(command: str) -> str:
    """Make a login shell command print the marker first. A `/bin/sh` script prints it itself, which saves a process."""
    if script := _SCRIPT.match(command):
        return f"{script[0]}{BEGIN}; {command[script.end() :]}"
    # Use a separate line, so that a syntax error in the command appears after the marker.
    return f"/bin/sh -c '{BEGIN}'\n{command}"


def remove_marker(command: str) -> str:
    """Remove the marker from a command, if present."""
    return command.removeprefix(f"/bin/sh -c '{BEGIN}'\n").replace(f"/bin/sh -c '{BEGIN}; ", "/bin/sh -c '", 1)


class PreambleFilter:
    """Filters one output stream of a marked command."""

    __slots__ = ("_open", "before", "has_marker")

    def __init__(self) -> None:
        self.before = b""
        """The text before the marker, or the start of the output if there was no marker."""
        self.has_marker = False
        self._open = False

    def feed(self, data: bytes) -> bytes:
        """Consume a chunk and return the part that belongs to the command."""
        if self._open:
            return data
        self.before += data
        before, mark, after = self.before.partition(_LINE)
        if mark:
            self.before = before
            self.has_marker = True
            self._open = True
            return after
        return self.end() if len(self.before) > LIMIT else b""

    def end(self) -> bytes:
        """Stop waiting for the marker and return the buffered output."""
        if self._open:
            return b""
        self._open = True
        return self.before


FILTER_SCRIPT = (
    "exec 3>&1; "
    's=$({ { "$@" 3>&- 4>&-; echo $? >&4; } | '
    f"while IFS= read -r l; do case $l in *{MARK}) exec cat ;; esac; done >&3 4>&-; }} 4>&1); "
    'exit "${s:-255}"'
)
"""A script that runs "$@", forwards the output after the marker and preserves the exit status. `read` never reads past its line."""

BLOCKING = "--blocking-io"
"""Required for rsync: `cat` fails when a non-blocking pipe is full."""


def wrap_with_filter(argv: Sequence[str]) -> list[str]:
    """Wrap an argument list so that its output starts after the marker."""
    return ["/bin/sh", "-c", FILTER_SCRIPT, "sh", *argv]
