"""Separate the standard error of a project's job from its standard output, and label the lines of ranks.

An attempt has one log. `runner/project.sh` encloses standard error in two markers, which are APC strings (ECMA-48) that terminals ignore.
"""

from __future__ import annotations

import re

_MARKER = re.compile(rb"\x1b_gridtui:([12])\x1b\\")
_STARTS = (b"\x1b_gridtui:1\x1b", b"\x1b_gridtui:2\x1b")


class StreamSplitter:
    """Splits a log that arrives in arbitrary chunks."""

    def __init__(self) -> None:
        self._is_stderr = False
        self._pending = b""

    def feed(self, chunk: bytes) -> list[tuple[bool, bytes]]:
        """Return (is standard error, data). An empty chunk ends the log."""
        *parts, last = _MARKER.split(self._pending + chunk)
        sizes = range(min(len(last), len(_STARTS[0])), 0, -1) if chunk else ()
        held = next((size for size in sizes if any(start.startswith(last[-size:]) for start in _STARTS)), 0)
        pieces = []
        for data, stream in zip(parts[::2], parts[1::2], strict=True):
            pieces.append((self._is_stderr, data))
            self._is_stderr = stream == b"2"
        pieces.append((self._is_stderr, last[: len(last) - held]))
        self._pending = last[len(last) - held :]
        return [pair for pair in pieces if pair[1]]

    def join(self, chunk: bytes) -> bytes:
        """Like `feed`, with both streams in one."""
        return b"".join(data for _, data in self.feed(chunk))


MPI_DAEMON = re.compile(rb"\x1b_gridtui-mpi (\S+) ([^\x1b]*)\x1b\\\n?")
"""What the agent of `runner/mpi.sh` writes."""
_MPI_TAG = re.compile(rb"(?<![^\r\n])\[[^]\s,]+,([0-9]+)\]<std(?:out|err)>: ?")
_MAX_LINE = 64 << 10


class RankLabeller:
    """Splits the log of one rank like `StreamSplitter`, into whole lines that begin with `[RANK]`. Under MPI, that is the process's rank."""

    def __init__(self, rank: int, is_mpi: bool) -> None:
        self._label = b"[%d] " % rank
        self._is_mpi = is_mpi
        self._splitter = StreamSplitter()
        self._pending = [b"", b""]

    def feed(self, chunk: bytes) -> list[tuple[bool, bytes]]:
        pieces = []
        for is_stderr, data in [*self._splitter.feed(chunk), *(() if chunk else ((False, b""), (True, b"")))]:
            lines = (self._pending[is_stderr] + data).splitlines(keepends=True)
            is_open = data and not lines[-1].endswith((b"\n", b"\r")) and len(lines[-1]) < _MAX_LINE
            self._pending[is_stderr] = lines.pop() if is_open else b""
            if lines and not lines[-1].endswith((b"\n", b"\r")):
                lines[-1] += b"\n"
            if self._is_mpi:
                pieces.append((is_stderr, _MPI_TAG.sub(rb"[\1] ", MPI_DAEMON.sub(b"", b"".join(lines)))))
            else:
                pieces.append((is_stderr, b"".join(self._label + line for line in lines)))
        return [pair for pair in pieces if pair[1]]
