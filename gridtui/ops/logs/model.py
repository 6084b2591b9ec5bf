"""Log queries, lines and notices, and their limits.

A source is a node's journal, its files, or one of its containers. The backlog of a source is its earlier lines: those
that were written before the reading began.
"""

from __future__ import annotations

import re
from collections.abc import Sequence
from dataclasses import dataclass
from datetime import datetime
from typing import Literal, NamedTuple

from ...errors import UsageError
from ...model import clean

PRIORITIES = ("emerg", "alert", "crit", "err", "warning", "notice", "info", "debug")
"""The names of the priorities, in the order of their numbers: see syslog(3)."""
DEFAULT_LINES = 100
MAX_LINES = 100_000
"""The most earlier lines of one source."""
MAX_TOTAL_LINES = 500_000
"""The most earlier lines of all nodes, which are held in memory to sort them."""
MAX_TIME = 1e11
"""Seconds since the epoch. Much later times cannot be formatted."""
MAX_FILES = 100
MAX_CONTAINERS = 4
"""The most containers per node. Each one needs an SSH session."""
_MAX_BOOTS = 100_000
VOLATILE = "the journal is only in memory, so each reboot erases it"


class _NameRule(NamedTuple):
    """What a query may have as the names of one kind of source."""

    pattern: str
    max_count: int
    example: str


_NAME_RULES = {
    "unit": _NameRule(r"[\w:.@\\*?\[\]-]{1,255}", 100, "`nginx` or `php*`"),
    "file": _NameRule(r"[^\x00-\x1f]{1,4096}", MAX_FILES, "`/var/log/nginx/*.log`"),
    "container": _NameRule(r"[\w*?][\w.*?-]{0,254}", MAX_CONTAINERS, "`web` or `web-*`"),
}

NoticeKind = Literal["ready", "failed", "unreachable", "info"]


@dataclass(frozen=True, slots=True)
class LogQuery:
    """Which logs to read. Raises UsageError.

    Without units, files and containers, it means the whole journal. Names may contain `*` and `?`.
    """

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
        # The class is frozen, so fields are normalised through `object.__setattr__`.
        object.__setattr__(self, "units", _check_names("unit", self.units))
        object.__setattr__(self, "files", _check_names("file", self.files))
        object.__setattr__(self, "containers", _check_names("container", self.containers))
        _check_priority(self)
        _check_boot(self)

        if self.until is not None:
            if self.files or self.containers or self.follow:
                raise UsageError("cannot use `until` with files, containers or `follow`")
            object.__setattr__(self, "until", _clamp_time(self.until, earliest=1.0))
        if self.lines is not None and not 0 <= self.lines <= MAX_LINES:
            raise UsageError(f"invalid number of lines {self.lines}", hint=f"try 0 to {MAX_LINES}")
        if self.since is not None:
            object.__setattr__(self, "since", _clamp_time(self.since, earliest=0.0))


def _clamp_time(when: float, earliest: float) -> float:
    """Move a time into the range that can be formatted."""
    return min(max(earliest, when), MAX_TIME)


def _check_names(noun: str, given: Sequence[str]) -> tuple[str, ...]:
    """Return the names of units, files or containers, each once. A string is one name. Raises UsageError."""
    rule = _NAME_RULES[noun]
    names = (given,) if isinstance(given, str) else tuple(dict.fromkeys(given))
    if len(names) > rule.max_count:
        raise UsageError(f"too many {noun}s: {len(names)}", hint=f"the maximum is {rule.max_count}")
    for name in names:
        if not re.fullmatch(rule.pattern, name, re.ASCII):
            raise UsageError(f"invalid {noun} name `{clean(name, 60)}`", hint=f"try {rule.example}")
    return names


def _check_priority(query: LogQuery) -> None:
    """Raise UsageError if the query's priority is invalid, or if the query does not read the journal."""
    numbers = [str(number) for number in range(len(PRIORITIES))]
    if query.priority not in ("", *PRIORITIES, *numbers):
        raise UsageError(f"invalid priority `{clean(str(query.priority), 40)}`", hint=f"try {', '.join(PRIORITIES)}")
    if query.priority and not reads_journal(query):
        raise UsageError("files and containers have no priority", hint="remove it, or add a unit")


def _check_boot(query: LogQuery) -> None:
    """Raise UsageError if the query's boot is invalid, or does not fit its other fields."""
    if query.boot is None:
        return
    if query.boot not in range(-_MAX_BOOTS, 1):
        hint = "try 0 for the current boot, or -1 for the one before"
        raise UsageError(f"invalid boot `{clean(str(query.boot), 40)}`", hint=hint)
    if query.files or query.containers:
        raise UsageError("cannot select a boot of files or containers", hint="use --since instead")
    is_earlier_boot = query.boot != 0
    if is_earlier_boot and query.follow:
        raise UsageError("cannot follow an earlier boot", hint="remove --follow")


@dataclass(frozen=True, slots=True)
class LogLine:
    """One line of a log. Its text is sanitised, but may contain tabs."""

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
    """A message about a source on a node. Its text is sanitised.

    With the kind `info`, it is an event such as a rotation. Any other kind is the new state of the source.
    """

    node: str
    source: str
    """`journal`, `files` or `container NAME`."""
    kind: NoticeKind
    text: str = ""
    dropped: int = 0
    """The number of lines that were skipped."""


def reads_journal(query: LogQuery) -> bool:
    """Return whether the query reads the journal: it names units, or no source at all."""
    return bool(query.units) or not (query.files or query.containers)


def count_backlog(query: LogQuery, nodes: int) -> int:
    """Return how many earlier lines to read per source, on this number of nodes. Raises UsageError."""
    most = min(MAX_LINES, MAX_TOTAL_LINES // max(1, nodes))
    if query.lines is None:
        return min(DEFAULT_LINES, most) if query.since is None else most
    if query.lines > most:
        raise UsageError(f"too many lines for {nodes} nodes: {query.lines}", hint=f"the maximum is {most}")
    return query.lines


def format_time(when: float) -> str:
    """Return a time like `2026-11-22 14:30:05.123`, in the local zone."""
    return datetime.fromtimestamp(when).isoformat(" ", "milliseconds")
