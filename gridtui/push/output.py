"""Parse rsync's progress, itemised changes, statistics and errors (rsync(1), `--info=progress2,stats2`, `-i`).

The node can inject lines into this output, so numbers are bounded and text is sanitised.
"""

from __future__ import annotations

import re
from collections import deque
from dataclasses import dataclass, field

from .._base.causes import parse_cause
from ..errors import Cause, GridtuiError
from ..inventory.become import explain_refusal
from ..model import clean
from ..ssh import preamble
from .command import NO_SUDO, SUDO_FAILED

MAX_CHANGES = 50_000
"""Itemised lines stored per node."""
_MAX_LINE = 1 << 16
"""Maximum bytes per line, enough for an escaped 4,096-byte name."""
_ERROR_LINES = 12
"""Lines stored from the start of standard error, and from its end."""

_PROGRESS = re.compile(
    rb" *(\d{1,19}) +(\d{1,3})% +[\d.]{1,15}[kMGT]?B/s +[\d:?]{1,15}(?: \(xfr#(\d{1,12}), (?:ir-chk|to-chk)=(\d{1,12})/(\d{1,12})\))?\s*"
)
_STATS = {
    b"Number of regular files transferred": "files",
    b"Number of deleted files": "deleted",
    b"Total transferred file size": "size",
    b"Literal data": "literal",
    b"Total bytes sent": "sent",
    b"Total bytes received": "received",
}
_STAT = re.compile(rb"([A-Z][A-Za-z ]{5,40}): (\d{1,19})(?: bytes)?(?: \(.*\))?")
_ITEM = re.compile(rb"(?:[<>ch.][fdLDS][^ ]{9}|\*deleting {2,3}) .+", re.DOTALL)
_FAILED = re.compile(
    r'rsync: (?:\[[\w ]+\] )?[^"]{1,80}?(?:"(?P<name>.*)"[^"]{0,80})?: (?P<why>[^:"]{1,100}) \((?P<number>\d+)\)'
)
_IN_THE_WAY = re.compile(r"could not make way for new [a-z ]+: (?P<name>.*)")
_TEMPORARY = re.compile(r"(^|/)\.([^/]+)\.[A-Za-z0-9]{6}$")
_CODE = re.compile(r"rsync (?:error|warning): (?P<why>.*) \(code (?P<code>\d+)\) at ")

_EXIT_MESSAGES = {
    1: "rsync usage error",
    2: "rsync protocol mismatch",
    3: "invalid source or destination",
    4: "the node's rsync does not support this action",
    5: "cannot start the rsync protocol",
    6: "the node's rsync cannot write its log",
    10: "connection lost",
    11: "file I/O error",
    12: "connection lost",
    13: "rsync diagnostics error",
    14: "rsync IPC error",
    20: "rsync was terminated by a signal",
    21: "rsync IPC error",
    22: "rsync ran out of memory",
    23: "some files were not transferred",
    24: "source files vanished during the transfer",
    25: "deletion limit exceeded",
    30: "timed out waiting for data",
    35: "timed out waiting for data",
    127: "rsync was not found",
    255: "ssh failed",
}
"""From rsync(1), EXIT VALUES."""


@dataclass(frozen=True, slots=True)
class RsyncProgress:
    """One line of `--info=progress2`."""

    bytes: int
    percent: int
    files: int | None = None
    left: int | None = None

    @property
    def total(self) -> int | None:
        """The estimated total bytes, or None below 1 %."""
        return self.bytes * 100 // self.percent if self.percent >= 1 else None


@dataclass(slots=True)
class RsyncStdout:
    """Parses rsync's standard output."""

    stats: dict[str, int] = field(default_factory=dict)
    changes: list[str] = field(default_factory=list)
    omitted: int = 0
    """The number of changes that were not stored."""
    _rest: bytes = b""
    _skipping: bool = False

    def feed(self, data: bytes) -> RsyncProgress | None:
        """Consume output and return its newest progress line, if any."""
        newest = None
        *lines, self._rest = re.split(rb"[\r\n]", self._rest + data)
        if len(self._rest) > _MAX_LINE:
            self._rest = b""
            self._skipping = True
        for line in lines:
            if self._skipping:
                self._skipping = False
            elif step := self._parse_line(line):
                newest = step
        return newest

    def end(self) -> None:
        """Handle the end of the stream."""
        if self._rest and not self._skipping:
            self._parse_line(self._rest)
        self._rest = b""

    def _parse_line(self, line: bytes) -> RsyncProgress | None:
        if match := _PROGRESS.fullmatch(line):
            files, left = (None if part is None else int(part) for part in match.group(3, 4))
            return RsyncProgress(int(match[1]), min(int(match[2]), 100), files, left)
        match = _STAT.fullmatch(line)
        if match and match[1] in _STATS:
            self.stats[_STATS[match[1]]] = int(match[2])
        elif _ITEM.fullmatch(line):
            if len(self.changes) < MAX_CHANGES:
                self.changes.append(clean(line, 2000).replace("   ", " ", 1) if line[:1] == b"*" else clean(line, 2000))
            else:
                self.omitted += 1
        return None


class RsyncStderr:
    """Stores the first and last lines of standard error, sanitised and without the login shell's own messages."""

    def __init__(self) -> None:
        self.first: list[str] = []
        self.last: deque[str] = deque(maxlen=_ERROR_LINES)
        self.count = 0
        self._rest = b""

    def feed(self, data: bytes) -> None:
        """Consume output."""
        *lines, rest = (self._rest + data).split(b"\n")
        self._rest = rest[-_MAX_LINE:]
        for line in lines:
            self._parse_line(line)

    def end(self) -> None:
        """Handle the end of the stream."""
        if self._rest:
            self._parse_line(self._rest)
        self._rest = b""

    def _parse_line(self, line: bytes) -> None:
        text = clean(line.rstrip(b"\r"), 600).strip()
        if not text:
            return
        if text.endswith(preamble.MARK):
            self.first.clear()
            self.last.clear()
            self.count = 0
            return
        self.count += 1
        if len(self.first) < _ERROR_LINES:
            self.first.append(text)
        else:
            self.last.append(text)

    @property
    def lines(self) -> tuple[str, ...]:
        return (*self.first, *self.last)

    def find_marker(self, word: str) -> str | None:
        """Return the rest of the first line that starts with `word`, or None."""
        for line in self.lines:
            if line == word or line.startswith(f"{word} "):
                return line.removeprefix(word).strip()
        return None


def parse_sudo_failure(stderr: RsyncStderr) -> GridtuiError | None:
    """Return sudo's own message with a fix, or None if sudo did not fail."""
    if NO_SUDO in stderr.lines:
        message = "sudo is not installed; fix: install it, or push as root (doas is not supported)"
        return GridtuiError(message, cause=Cause.SUDO_REFUSED)
    if SUDO_FAILED not in stderr.lines[1:]:
        return None
    line = stderr.lines[stderr.lines.index(SUDO_FAILED, 1) - 1]
    if line.startswith("rsync"):  # sudo has started rsync, which then exited with the same status
        return None
    fix = "; fix: add `Defaults:LOGIN !requiretty` to sudoers" if " tty" in line else ""
    cause = parse_cause(line)
    if not (cause and cause.is_sudo):
        cause = Cause.SUDO_REFUSED
    return GridtuiError(f"sudo refused ({explain_refusal(line.removeprefix('sudo: '))}){fix}", cause=cause)


def parse_file_cause(stderr: RsyncStderr) -> Cause | None:
    """Return the cause in rsync's errors about files, such as a full disk. The names of the files do not count."""
    matches = filter(None, map(_FAILED.fullmatch, stderr.lines))
    return parse_cause("\n".join(match["why"] for match in matches))


def explain_failure(code: int, stderr: RsyncStderr) -> str:
    """Return the first file error and the number of others, or else the meaning of the exit status.

    rsync's temporary names are replaced by the real names, so that equal errors of many nodes can be grouped.
    """
    failures: list[str] = []
    for line in stderr.lines:
        if match := _IN_THE_WAY.fullmatch(line):
            failures.append(f"cannot replace the directory {match['name']}: it is not empty; fix: move it away first")
        match = _FAILED.fullmatch(line)
        if match and (text := _format_failure(match)) not in failures:
            failures.append(text)
    if failures:
        more = stderr.count - 1 if stderr.count > _ERROR_LINES else len(failures) - 1
        return f"{failures[0]} (and {more} more)" if len(failures) > 1 else failures[0]
    meaning = _EXIT_MESSAGES.get(code, f"rsync exited with status {code}")
    others = [
        line
        for line in stderr.lines
        if not _CODE.match(line) and not line.startswith("rsync: connection unexpectedly closed")
    ]
    if others:
        return f"{meaning}: {others[-1].removeprefix('rsync: ')}"
    for line in stderr.lines:
        if code not in _EXIT_MESSAGES and (match := _CODE.match(line)):
            return match["why"]
    return meaning


def _format_failure(match: re.Match[str]) -> str:
    message = match["why"]
    name = _TEMPORARY.sub(r"\1\2", match["name"] or "")
    return f"{message[:1].lower()}{message[1:]}: {name}" if name else f"{message[:1].lower()}{message[1:]}"
