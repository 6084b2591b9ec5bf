"""Separate the standard error of a project's job from its standard output, and label the lines of ranks.

An attempt (one try to run a job) has one log. `runner/project.sh` encloses standard error in two markers, which are APC
strings (ECMA-48) that terminals ignore. A job that runs on several nodes at once has one numbered rank on each.
"""

from __future__ import annotations

import re

_MARKER = re.compile(rb"\x1b_gridtui:([12])\x1b\\")
"""Says which stream follows: 1 for standard output, 2 for standard error."""
_STARTS = (b"\x1b_gridtui:1\x1b", b"\x1b_gridtui:2\x1b")
"""The two markers without their last byte."""


class StreamSplitter:
    """Splits a log that arrives in arbitrary chunks."""

    def __init__(self) -> None:
        self._is_stderr = False
        self._pending = b""
        """The end of the last chunk, if it may be the beginning of a marker."""

    def feed(self, chunk: bytes) -> list[tuple[bool, bytes]]:
        """Take the next chunk, and return its pieces as (is standard error, data). An empty chunk ends the log."""
        # The parts alternate: data, the stream number of a marker, data, and so on.
        *parts, last = _MARKER.split(self._pending + chunk)

        pieces = []
        for data, stream in zip(parts[::2], parts[1::2], strict=True):
            pieces.append((self._is_stderr, data))
            self._is_stderr = stream == b"2"

        # A marker may be cut in two by the end of the chunk. So keep what could be its beginning for the next call.
        held_back = _measure_partial_marker(last) if chunk else 0
        cut = len(last) - held_back
        pieces.append((self._is_stderr, last[:cut]))
        self._pending = last[cut:]
        return [(is_stderr, data) for is_stderr, data in pieces if data]

    def join(self, chunk: bytes) -> bytes:
        """Like `feed`, with both streams in one."""
        return b"".join(data for _, data in self.feed(chunk))


def _measure_partial_marker(data: bytes) -> int:
    """Return how many bytes at the end of `data` may be the beginning of a marker."""
    longest = min(len(data), len(_STARTS[0]))
    for size in range(longest, 0, -1):
        if any(start.startswith(data[-size:]) for start in _STARTS):
            return size
    return 0


MPI_DAEMON = re.compile(rb"\x1b_gridtui-mpi (\S+) ([^\x1b]*)\x1b\\\n?")
"""A request of mpirun to start its daemon on another node, as `runner/mpi.sh` logs it: the address and the command."""
_MPI_TAG = re.compile(rb"(?<![^\r\n])\[[^]\s,]+,([0-9]+)\]<std(?:out|err)>: ?")
"""The tag that mpirun puts at the beginning of a line, such as `[1,3]<stdout>:` for the rank 3."""
_MAX_LINE = 64 << 10
"""The number of bytes after which we stop waiting for the end of a line."""
_LINE_ENDS = (b"\n", b"\r")


class RankLabeller:
    """Splits the log of one rank like `StreamSplitter`, into whole lines that begin with `[RANK]`.

    Under MPI, the label is the rank of the process that has written the line.
    """

    def __init__(self, rank: int, is_mpi: bool) -> None:
        self._label = b"[%d] " % rank
        self._is_mpi = is_mpi
        self._splitter = StreamSplitter()
        self._pending = {False: b"", True: b""}
        """The unfinished last line of each stream. The key is True for standard error."""

    def feed(self, chunk: bytes) -> list[tuple[bool, bytes]]:
        """Take the next chunk, and return its lines as (is standard error, data). An empty chunk ends the log."""
        pieces = self._splitter.feed(chunk)
        if not chunk:
            pieces += [(False, b""), (True, b"")]  # flush both streams

        labelled = []
        for is_stderr, data in pieces:
            lines = self._take_whole_lines(is_stderr, data)
            text = self._add_labels(lines)
            if text:
                labelled.append((is_stderr, text))
        return labelled

    def _take_whole_lines(self, is_stderr: bool, data: bytes) -> list[bytes]:
        """Add data to a stream, and return the lines that are complete now. Empty data ends the last line."""
        lines = (self._pending[is_stderr] + data).splitlines(keepends=True)
        self._pending[is_stderr] = b""
        if not lines or lines[-1].endswith(_LINE_ENDS):
            return lines

        may_continue = bool(data) and len(lines[-1]) < _MAX_LINE
        if may_continue:
            self._pending[is_stderr] = lines.pop()
        else:
            lines[-1] += b"\n"
        return lines

    def _add_labels(self, lines: list[bytes]) -> bytes:
        """Join lines, each with a label such as `[3] ` before it.

        Under MPI, mpirun has already tagged the lines, so its tags are shortened to such labels. The requests to start
        mpirun's daemons (`MPI_DAEMON`) are meant for gridtui and not for the user, so they are removed.
        """
        if self._is_mpi:
            text = MPI_DAEMON.sub(b"", b"".join(lines))
            return _MPI_TAG.sub(rb"[\1] ", text)
        return b"".join(self._label + line for line in lines)
