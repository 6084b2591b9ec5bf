"""Parse rsync's progress, itemised changes, statistics and errors (rsync(1), `--info=progress2,stats2`, `-i`).

The node can inject lines into this output, so numbers are bounded and text is sanitised.
"""

from __future__ import annotations

import re
from collections import deque
from dataclasses import dataclass, field
from itertools import pairwise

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
_MAX_CHANGE_LENGTH = 2000

_PROGRESS = re.compile(
    rb" *(?P<bytes>\d{1,19}) +(?P<percent>\d{1,3})% +[\d.]{1,15}[kMGT]?B/s +[\d:?]{1,15}"
    rb"(?: \(xfr#(?P<files>\d{1,12}), (?:ir-chk|to-chk)=(?P<left>\d{1,12})/\d{1,12}\))?\s*"
)
"""Matches `  1048576  42%  10.00MB/s  0:00:01 (xfr#3, to-chk=5/9)`. The part in brackets follows a complete file."""
_STATS = {
    b"Number of regular files transferred": "files",
    b"Number of deleted files": "deleted",
    b"Total transferred file size": "size",
    b"Literal data": "literal",
    b"Total bytes sent": "sent",
    b"Total bytes received": "received",
}
"""The key in `RsyncStdout.stats` for each label in rsync's statistics."""
_STAT = re.compile(rb"(?P<label>[A-Z][A-Za-z ]{5,40}): (?P<number>\d{1,19})(?: bytes)?(?: \(.*\))?")
"""Matches `Literal data: 100 bytes` and `Number of deleted files: 2 (reg: 2)`."""
_ITEM = re.compile(rb"(?:[<>ch.][fdLDS][^ ]{9}|\*deleting {2,3}) .+", re.DOTALL)
"""Matches an itemised change, such as `>f+++++++++ a.txt` or `*deleting   old/`."""
_FAILED = re.compile(
    r'rsync: (?:\[[\w ]+\] )?[^"]{1,80}?(?:"(?P<name>.*)"[^"]{0,80})?: (?P<why>[^:"]{1,100}) \((?P<number>\d+)\)'
)
"""Matches `rsync: [receiver] mkstemp "/ro/.a.Xy12Za" failed: Permission denied (13)`."""
_IN_THE_WAY = re.compile(r"could not make way for new [a-z ]+: (?P<name>.*)")
_TEMPORARY = re.compile(r"(^|/)\.([^/]+)\.[A-Za-z0-9]{6}$")
"""Matches the name under which rsync writes a file: `/.a.txt.Xy12Za` for `/a.txt`."""
_CODE = re.compile(r"rsync (?:error|warning): (?P<why>.*) \(code (?P<code>\d+)\) at ")
"""Matches rsync's last line, such as `rsync error: error in file IO (code 11) at receiver.c(380)`."""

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
    """Files transferred. None if the line has no counts."""
    left: int | None = None
    """Known files that have not been checked yet."""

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
    """The start of a line whose end has not arrived yet."""
    _skipping: bool = False
    """Whether that line is too long, and is being dropped."""

    def feed(self, data: bytes) -> RsyncProgress | None:
        """Consume output and return its newest progress line, if any."""
        # rsync separates progress lines with a carriage return, and other lines with a newline.
        *lines, self._rest = re.split(rb"[\r\n]", self._rest + data)

        newest = None
        for line in lines:
            if self._skipping:  # this is the end of the overlong line
                self._skipping = False
                continue
            progress = self._parse_line(line)
            if progress:
                newest = progress

        if len(self._rest) > _MAX_LINE:
            self._rest = b""
            self._skipping = True
        return newest

    def end(self) -> None:
        """Handle the end of the stream."""
        if self._rest and not self._skipping:
            self._parse_line(self._rest)
        self._rest = b""

    def _parse_line(self, line: bytes) -> RsyncProgress | None:
        """Return the progress if this is a progress line. Otherwise store its statistic or change, and return None."""
        if match := _PROGRESS.fullmatch(line):
            return RsyncProgress(
                bytes=int(match["bytes"]),
                percent=min(int(match["percent"]), 100),
                files=int(match["files"]) if match["files"] else None,
                left=int(match["left"]) if match["left"] else None,
            )

        match = _STAT.fullmatch(line)
        if match and match["label"] in _STATS:
            key = _STATS[match["label"]]
            self.stats[key] = int(match["number"])
        elif _ITEM.fullmatch(line):
            self._add_change(line)
        return None

    def _add_change(self, line: bytes) -> None:
        if len(self.changes) >= MAX_CHANGES:
            self.omitted += 1
            return
        change = clean(line, _MAX_CHANGE_LENGTH)
        if line.startswith(b"*"):
            change = change.replace("   ", " ", 1)  # rsync pads `*deleting` with spaces
        self.changes.append(change)


class RsyncStderr:
    """Stores the first and last lines of standard error, sanitised and without the login shell's own messages."""

    def __init__(self) -> None:
        self.first: list[str] = []
        self.last: deque[str] = deque(maxlen=_ERROR_LINES)
        self.count = 0
        """The number of all lines, including those that were not stored."""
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
        """Store a line, unless it is empty or the marker that ends the messages of the login shell."""
        text = clean(line.rstrip(b"\r"), 600).strip()
        if not text:
            return
        if text.endswith(preamble.MARK):  # everything so far came from the login shell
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
        """Find a marker `word` that the node has printed at the start of a line. Return None if there is none.

        Otherwise return the rest of that line, which may be "".
        """
        for line in self.lines:
            if line == word or line.startswith(f"{word} "):
                return line.removeprefix(word).strip()
        return None


def parse_sudo_failure(stderr: RsyncStderr) -> GridtuiError | None:
    """Return sudo's own message with a fix, or None if sudo did not fail.

    The script on the node prints a marker line: `NO_SUDO` if sudo is missing, or `SUDO_FAILED` after the exit status 1.
    """
    lines = stderr.lines
    if NO_SUDO in lines:
        message = "sudo is not installed; fix: install it, or push as root (doas is not supported)"
        return GridtuiError(message, cause=Cause.SUDO_REFUSED)

    # sudo's own message is the line before the marker.
    lines_before_marker = [line for line, next_line in pairwise(lines) if next_line == SUDO_FAILED]
    if not lines_before_marker:
        return None
    sudo_line = lines_before_marker[0]
    if sudo_line.startswith("rsync"):  # sudo has worked, and the exit status 1 is that of rsync
        return None

    reason = explain_refusal(sudo_line.removeprefix("sudo: "))  # rewords an unclear message of sudo-rs
    # A message about a missing tty means that sudoers has the option `requiretty`.
    fix = "; fix: add `Defaults:LOGIN !requiretty` to sudoers" if " tty" in sudo_line else ""
    cause = parse_cause(sudo_line)  # None for a text that it does not recognise
    if not (cause and cause.is_sudo):
        cause = Cause.SUDO_REFUSED
    return GridtuiError(f"sudo refused ({reason}){fix}", cause=cause)


def parse_file_cause(stderr: RsyncStderr) -> Cause | None:
    """Return the cause in rsync's errors about files, such as a full disk. The names of the files do not count."""
    matches = [_FAILED.fullmatch(line) for line in stderr.lines]
    reasons = [match["why"] for match in matches if match]
    return parse_cause("\n".join(reasons))


def explain_failure(code: int, stderr: RsyncStderr) -> str:
    """Return the first file error and the number of others, or else the meaning of the exit status `code`."""
    failures = _list_file_failures(stderr)
    if not failures:
        return _explain_exit_status(code, stderr)
    if len(failures) == 1:
        return failures[0]
    # A long output may not have been stored completely. Then each of its lines counts as a failure.
    total = stderr.count if stderr.count > _ERROR_LINES else len(failures)
    return f"{failures[0]} (and {total - 1} more)"


def _list_file_failures(stderr: RsyncStderr) -> list[str]:
    """Return a message for each error about a file."""
    failures: list[str] = []
    for line in stderr.lines:
        if match := _IN_THE_WAY.fullmatch(line):
            failures.append(f"cannot replace the directory {match['name']}: it is not empty; fix: move it away first")
        if match := _FAILED.fullmatch(line):
            message = _format_failure(match)
            if message not in failures:
                failures.append(message)
    return failures


def _explain_exit_status(code: int, stderr: RsyncStderr) -> str:
    """Return the meaning of rsync's exit status, followed by the last message that says more than that status."""
    meaning = _EXIT_MESSAGES.get(code, f"rsync exited with status {code}")
    for line in reversed(stderr.lines):
        is_generic = _CODE.match(line) or line.startswith("rsync: connection unexpectedly closed")
        if not is_generic:
            detail = line.removeprefix("rsync: ")
            return f"{meaning}: {detail}"

    if code not in _EXIT_MESSAGES:  # we have no words for this status, so use rsync's own
        for line in stderr.lines:
            if match := _CODE.match(line):
                return match["why"]
    return meaning


def _format_failure(match: re.Match[str]) -> str:
    """Turn a match of `_FAILED` into a message such as `permission denied: /ro/a`.

    rsync's temporary name is replaced by the real name, so that equal errors of many nodes can be grouped.
    """
    why = match["why"]
    reason = why[:1].lower() + why[1:]
    name = _TEMPORARY.sub(r"\1\2", match["name"] or "")
    return f"{reason}: {name}" if name else reason
