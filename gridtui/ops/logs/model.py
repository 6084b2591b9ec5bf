"""Log queries, lines and notices, and their limits."""

from __future__ import annotations

import re
from collections.abc import Sequence
from dataclasses import dataclass
from datetime import datetime
from typing import Literal

from ...errors import UsageError
from ...model import clean

PRIORITIES = ("emerg", "alert", "crit", "err", "warning", "notice", "info", "debug")
"""By number: syslog(3)."""
DEFAULT_LINES = 100
MAX_LINES = 100_000
"""Earlier lines per source."""
MAX_TOTAL_LINES = 500_000
"""Earlier lines of all nodes, which are held in memory to sort them."""
MAX_TIME = 1e11
"""Seconds since the epoch. Much later times cannot be formatted."""
MAX_FILES = 100
MAX_CONTAINERS = 4
"""Per node: each one needs an SSH session."""
_MAX_BOOTS = 100_000
VOLATILE = "the journal is only in memory, so each reboot erases it"

_NAMES = {
    "unit": (r"[\w:.@\\*?\[\]-]{1,255}", 100, "`nginx` or `php*`"),
    "file": (r"[^\x00-\x1f]{1,4096}", MAX_FILES, "`/var/log/nginx/*.log`"),
    "container": (r"[\w*?][\w.*?-]{0,254}", MAX_CONTAINERS, "`web` or `web-*`"),
}

NoticeKind = Literal["ready", "failed", "unreachable", "info"]


@dataclass(frozen=True, slots=True)
class LogQuery:
    """What to read; the whole journal without units, files and containers. Names may contain `*` and `?`. Raises UsageError."""

    units: Sequence[str] = ()
    files: Sequence[str] = ()
    containers: Sequence[str] = ()
    priority: str = ""
    """The least important journal priority, by name or number."""
    since: float | None = None
    """Seconds since the epoch."""
    lines: int | None = None
    """Earlier lines per node and source. The default is 100, or with `since` as many as the limits allow."""
    follow: bool = False
    merge_backlog: bool = True
    """Wait for the earlier lines of all responsive nodes. Otherwise, yield those of each node when they arrive."""
    boot: int | None = None
    """Read only one boot of each node: 0 is the current one, -1 the one before."""
    until: float | None = None
    """Read only the journal's lines before this time."""

    def __post_init__(self) -> None:
        for noun, (pattern, most, example) in _NAMES.items():
            given = getattr(self, f"{noun}s")
            names = (given,) if isinstance(given, str) else tuple(dict.fromkeys(given))
            object.__setattr__(self, f"{noun}s", names)
            if len(names) > most:
                raise UsageError(f"too many {noun}s: {len(names)}", hint=f"the maximum is {most}")
            for name in names:
                if not re.fullmatch(pattern, name, re.ASCII):
                    raise UsageError(f"invalid {noun} name `{clean(name, 60)}`", hint=f"try {example}")
        if self.priority not in ("", *PRIORITIES, *"01234567"):
            raise UsageError(f"invalid priority `{clean(str(self.priority), 40)}`", hint=f"try {', '.join(PRIORITIES)}")
        if self.priority and not reads_journal(self):
            raise UsageError("files and containers have no priority", hint="remove it, or add a unit")
        if self.boot is not None:
            if self.boot not in range(-_MAX_BOOTS, 1):
                hint = "try 0 for the current boot, or -1 for the one before"
                raise UsageError(f"invalid boot `{clean(str(self.boot), 40)}`", hint=hint)
            if self.files or self.containers:
                raise UsageError("cannot select a boot of files or containers", hint="use --since instead")
            if self.boot and self.follow:
                raise UsageError("cannot follow an earlier boot", hint="remove --follow")
        if self.until is not None:
            if self.files or self.containers or self.follow:
                raise UsageError("cannot use `until` with files, containers or `follow`")
            object.__setattr__(self, "until", min(max(1.0, self.until), MAX_TIME))
        if self.lines is not None and not 0 <= self.lines <= MAX_LINES:
            raise UsageError(f"invalid number of lines {self.lines}", hint=f"try 0 to {MAX_LINES}")
        if self.since is not None:
            object.__setattr__(self, "since", min(max(0.0, self.since), MAX_TIME))


@dataclass(frozen=True, slots=True)
class LogLine:
    """One line. Text is sanitised, but may contain tabs."""

    time: float
    """Seconds since the epoch, by the node's clock."""
    node: str
    source: str
    """The program, file or container."""
    text: str
    priority: int | None = None
    """From 0 (emerg) to 7 (debug); only the journal has one."""
    backlog: bool = False
    """The line was written before reading began."""


@dataclass(frozen=True, slots=True)
class LogNotice:
    """The new state of a source on a node or, with the kind `info`, an event such as a rotation. Text is sanitised."""

    node: str
    source: str
    """`journal`, `files` or `container NAME`."""
    kind: NoticeKind
    text: str = ""
    dropped: int = 0
    """The number of lines that were skipped."""


def reads_journal(query: LogQuery) -> bool:
    return bool(query.units or not (query.files or query.containers))


def count_backlog(query: LogQuery, nodes: int) -> int:
    """The number of earlier lines to read per source. Raises UsageError."""
    most = min(MAX_LINES, MAX_TOTAL_LINES // max(1, nodes))
    if query.lines is None:
        return min(DEFAULT_LINES, most) if query.since is None else most
    if query.lines > most:
        raise UsageError(f"too many lines for {nodes} nodes: {query.lines}", hint=f"the maximum is {most}")
    return query.lines


def format_time(when: float) -> str:
    """`2026-11-22 14:30:05.123`, in local time."""
    return datetime.fromtimestamp(when).isoformat(" ", "milliseconds")
