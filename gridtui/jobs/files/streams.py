"""Separate the standard error of a project's job from its standard output.

An attempt has one log. `runner/project.sh` encloses standard error in two markers, which are APC strings (ECMA-48) that terminals ignore.
"""

from __future__ import annotations

import re

_MARKER = re.compile(rb"\x1b_gridtui:([12])\x1b\\")
_STARTS = (b"\x1b_gridtui:1\x1b", b"\x1b_gridtui:2\x1b")


class StreamSplitter:
    """Splits a log that arrives in arbitrary chunks."""

    def __init__(self) -> None:
        self._is_stderr, self._pending = False, b""

    def feed(self, chunk: bytes) -> list[tuple[bool, bytes]]:
        """Return (is standard error, data). An empty chunk ends the log."""
        *parts, last = _MARKER.split(self._pending + chunk)
        sizes = range(min(len(last), len(_STARTS[0])), 0, -1) if chunk else ()
        held = next((size for size in sizes if any(start.startswith(last[-size:]) for start in _STARTS)), 0)
        found = []
        for data, stream in zip(parts[::2], parts[1::2], strict=True):
            found.append((self._is_stderr, data))
            self._is_stderr = stream == b"2"
        found.append((self._is_stderr, last[: len(last) - held]))
        self._pending = last[len(last) - held :]
        return [pair for pair in found if pair[1]]

    def join(self, chunk: bytes) -> bytes:
        """Like `feed`, with both streams in one."""
        return b"".join(data for _, data in self.feed(chunk))
