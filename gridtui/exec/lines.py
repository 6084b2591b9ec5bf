"""Split output into lines of limited length, and sanitise them for terminals."""

from __future__ import annotations

import re
from collections.abc import Sequence

from .._base.compat import install_aliases
from ..model import clean

__all__ = [
    "ChunkPassthrough",
    "LineSplitter",
    "sanitise_line",
    "sanitise_lines",
    "sanitise_output",
]

LINE = 1 << 16
"""Maximum bytes per line. The rest is dropped."""

CUT = " …".encode()
"""Appended to a truncated line."""

_UNSAFE = re.compile(rb"[^\t\x20-\x7e]")
"""Any byte but a tab and printable ASCII."""
_UNSAFE_BLOCK = re.compile(rb"[^\t\n\x20-\x7e]")
"""The same for a block of lines, in which a newline is safe too."""


class LineSplitter:
    """Splits one stream into lines, buffering at most `limit` bytes."""

    def __init__(self, limit: int = LINE) -> None:
        self._limit = limit
        self._unfinished = b""
        """The start of a line whose newline has not arrived yet."""
        self._dropping = False
        """Whether that line has reached the limit, so that its rest is dropped."""

    def feed(self, data: bytes) -> list[bytes]:
        """Return the lines that `data` completes, without newlines."""
        first, *rest = data.split(b"\n")
        self._add(first)
        if not rest:
            return []

        lines = [self._unfinished]
        self._unfinished = b""
        self._dropping = False

        after_last_newline = rest.pop()
        if len(data) <= self._limit:  # then no line can be too long
            lines += rest
        else:
            lines += [self._truncate(line) for line in rest]
        self._add(after_last_newline)
        return lines

    def end(self) -> list[bytes]:
        """Return the last line if it had no newline."""
        last_line = self._unfinished
        self._unfinished = b""
        self._dropping = False
        return [last_line] if last_line else []

    def _add(self, piece: bytes) -> None:
        """Append a piece without newlines to the unfinished line, up to the limit."""
        if self._dropping or not piece:
            return
        whole = self._unfinished + piece
        self._dropping = len(whole) > self._limit
        self._unfinished = self._truncate(whole)

    def _truncate(self, line: bytes) -> bytes:
        return line if len(line) <= self._limit else line[: self._limit] + CUT


class ChunkPassthrough:
    """Replaces `LineSplitter` when output must be forwarded unmodified."""

    def feed(self, data: bytes) -> list[bytes]:
        return [data]

    def end(self) -> list[bytes]:
        return []


def sanitise_line(line: bytes) -> str:
    """Make a line safe to print on a terminal.

    `clean` makes control characters harmless. Here, tabs are kept and a trailing carriage return is dropped.
    """
    line = line.removesuffix(b"\r")
    if not _UNSAFE.search(line):
        return line.decode("ascii")
    return "\t".join(clean(part, LINE) for part in line.split(b"\t"))


def sanitise_lines(lines: Sequence[bytes]) -> str:
    """Sanitise and join lines, without a trailing newline. Plain ASCII takes a fast path."""
    joined = b"\n".join(lines)
    if not _UNSAFE_BLOCK.search(joined):
        return joined.decode("ascii")
    return "\n".join(map(sanitise_line, lines))


def sanitise_output(output: bytes) -> str:
    """Sanitise a whole output."""
    return sanitise_lines(output.split(b"\n"))


install_aliases(__name__)
