"""Read the journal and containers. Formats: journalctl(1) `-o json`, `docker logs --timestamps`.

A reader outlives its connections and remembers its position, so a reconnect neither loses nor repeats lines.
"""

from __future__ import annotations

import asyncio
import json
import re
from collections import deque
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from datetime import datetime
from typing import Any

from ...errors import ProbeError
from ...exec.lines import LineSplitter, sanitise_line
from ...model import clean, duration
from .merge import LogMerger, measure
from .model import MAX_TIME, VOLATILE, LogLine, LogNotice, LogQuery, NoticeKind, format_time
from .shell import LogShell

RETRY = 2.0
"""Seconds between attempts to continue a source."""
_MAX_ENTRY = 1 << 20
"""Bytes of one journal entry."""
_COLOUR = re.compile(rb"\x1b\[[0-9;]*[mK]")
_CURSOR = re.compile(r"[a-z0-9=;]{1,300}")
_STAMPED = re.compile(rb"([12]\d{3}-\d\d-\d\dT[\d:.]{8,18}(?:Z|[+-]\d\d:\d\d)) ?(.*)", re.DOTALL)


def decode(line: bytes) -> str:
    return sanitise_line(_COLOUR.sub(b"", line))


@dataclass(frozen=True, slots=True)
class ReaderContext:
    """What all readers of a stream share."""

    query: LogQuery
    merger: LogMerger
    on_notice: Callable[[LogNotice], None]
    lines: int
    """The most lines in the backlog of a source."""
    memory: int
    """The most bytes in the backlog of a reader."""
    interval: float
    """Seconds between looks at files."""


class SourceReader:
    """One source on one node."""

    def __init__(self, context: ReaderContext, node: str, source: str) -> None:
        self.context = context
        self.query = context.query
        self.node = node
        self.source = source
        self.state: LogNotice | None = None
        self.connected = False
        self.has_backlog = False
        self._reported_skew = False

    async def read(self, shell: LogShell) -> None:
        """Read from the current position. Raises SshError or ProbeError."""
        raise NotImplementedError

    def set_state(self, kind: NoticeKind, text: str = "") -> None:
        state = LogNotice(self.node, self.source, kind, clean(text))
        if state != self.state:
            self.state = state
            self.context.on_notice(state)

    def inform(self, text: str, dropped: int = 0) -> None:
        self.context.on_notice(LogNotice(self.node, self.source, "info", clean(text, 500), dropped))

    def convert_since(self, shell: LogShell) -> float:
        """Return the start of the period by the node's clock; 0 without one."""
        if self.query.since and shell.skew and not self._reported_skew:
            self._reported_skew = True
            error = f"{duration(abs(shell.skew))} {'ahead' if shell.skew > 0 else 'behind'}"
            self.inform(f"the node's clock is {error}: the period was adjusted, but the lines have the node's times")
        return max(0.0, self.query.since + shell.skew) if self.query.since else 0.0

    def add_backlog(self, name: str, lines: Sequence[LogLine], *, more: bool, full: bool) -> None:
        """`more`: older lines match the query. `full`: they did not fit in memory."""
        if full or (more and self.query.since is not None and self.query.lines is None):
            self.inform(f"{name}: limit reached; older lines are not shown")
        self.context.merger.add((self, name), lines)

    async def add(self, name: str, lines: Sequence[LogLine]) -> None:
        self.context.merger.add((self, name), lines)
        await self.context.merger.wait_for_space((self, name))


class JournalReader(SourceReader):
    def __init__(self, context: ReaderContext, node: str) -> None:
        super().__init__(context, node, "journal")
        self._cursor = ""
        self._since = 0
        """The position until there is a cursor."""

    async def read(self, shell: LogShell) -> None:
        units = self.query.units
        reply = (await shell.call("check_journal", *units)).split()
        unknown = [unit for unit in units if unit.encode() in reply]
        problem = f"unknown unit {', '.join(unknown)}" if unknown else ""
        if unknown and len(unknown) == len(units):
            raise ProbeError(problem)
        call = ["journal", *(f"--unit={unit}" for unit in units)]
        call += [f"--priority={self.query.priority}"] if self.query.priority else []
        call += [] if self.query.boot is None else [f"--boot={self.query.boot}"]
        call += [] if self.query.until is None else [f"--until=@{max(1, int(self.query.until + shell.skew))}"]
        if self.query.boot:
            await self._check_boot(shell)
        if self.has_backlog:
            await self._read_new(shell, call, follow=False)  # some versions follow only the current boot
        else:
            await self._read_backlog(shell, call)
        self.set_state("failed" if problem else "ready", problem)
        if self.query.follow:
            await self._read_new(shell, [*call, "--follow"], follow=True)

    async def _check_boot(self, shell: LogShell) -> None:
        boot = self.query.boot
        reply = await shell.call("check_boot", boot)
        if b"missing" in reply:
            reason = VOLATILE if b"volatile" in reply else "the journal does not go back that far"
            raise ProbeError(f"cannot read boot {boot}: {reason}")
        if b"volatile" in reply:
            self.inform(f"boot {boot} may be much older: {VOLATILE}")

    async def _read_backlog(self, shell: LogShell, call: list[str]) -> None:
        since = int(self.convert_since(shell))
        wanted = self.context.lines
        entries: list[list[LogLine]] = []
        splitter = LineSplitter(_MAX_ENTRY)
        newest = ""
        space = self.context.memory
        count = 0
        # Without --reverse, --since and --lines together select the oldest lines.
        async for chunk in shell.stream(*call, "--reverse", f"--lines={wanted + 1}", f"--since=@{since}"):
            for cursor, lines in self._parse(splitter.feed(chunk), backlog=True):
                newest = newest or cursor
                count = count + 1
                if count <= wanted and (space := space - measure(lines)) >= 0:
                    entries.append(lines)
        self._cursor, self._since, self.has_backlog = newest, max(since, shell.started), True
        backlog = [line for lines in reversed(entries) for line in lines]
        self.add_backlog(self.source, backlog, more=count > wanted, full=space < 0)
        earliest = since or self.query.until
        if earliest and count <= wanted:
            start = (await shell.call("journal_start")).strip()
            if start.isdigit() and earliest < int(start[:11]):
                self.inform(f"the journal begins at {format_time(int(start[:11]))[:19]}; it has no earlier lines")

    async def _read_new(self, shell: LogShell, call: list[str], follow: bool) -> None:
        # Not --after-cursor: it skips an unread entry if the cursor's entry no longer exists.
        start = f"--cursor={self._cursor}" if self._cursor else f"--since=@{self._since}"
        splitter = LineSplitter(_MAX_ENTRY)
        last = _identify(self._cursor)
        async for chunk in shell.stream(*call, "--no-tail", start, follow=follow):
            fresh: list[LogLine] = []
            for cursor, lines in self._parse(splitter.feed(chunk), backlog=False):
                self._cursor = cursor
                if _identify(cursor) != last:
                    fresh += lines
                    if last:
                        self.inform("the journal lost its older entries; lines may be missing")
                last = ""
            await self.add(self.source, fresh)

    def _parse(self, rows: list[bytes], backlog: bool) -> list[tuple[str, list[LogLine]]]:
        entries = [entry for row in rows if (entry := parse_entry(row, self.node, backlog))]
        dropped = len(rows) - len(entries)
        if dropped:
            self.inform(f"invalid or oversized journal entries dropped: {dropped}", dropped)
        return entries


def _identify(cursor: str) -> str:
    """The part of a cursor that stays the same when journald moves the entry from /run to /var."""
    return cursor.rpartition(";b=")[2]


def parse_entry(row: bytes, node: str, backlog: bool) -> tuple[str, list[LogLine]] | None:
    """The cursor and lines of a journal entry, or None if it is invalid."""
    try:
        entry = json.loads(row)
        cursor = entry["__CURSOR"]
        when = int(entry["__REALTIME_TIMESTAMP"]) / 1e6
        if not _CURSOR.fullmatch(cursor) or not 0 <= when < MAX_TIME:
            return None
        source = clean(_field(entry.get("SYSLOG_IDENTIFIER") or entry.get("_COMM") or "journal"), 100)
        level = _field(entry.get("PRIORITY"))
        message = _field(entry.get("MESSAGE"))
    except (ValueError, TypeError, KeyError, OverflowError, RecursionError):
        return None
    priority = int(level) if len(level) == 1 and level in b"01234567" else None
    parts = LineSplitter().feed(message.rstrip(b"\n") + b"\n")
    return cursor, [LogLine(when, node, source, decode(part), priority, backlog) for part in parts]


def _field(value: Any) -> bytes:
    """A field is a string, an array of bytes, or an array of those if it occurs several times."""
    if isinstance(value, list) and value:
        return bytes(value) if isinstance(value[0], int) else b" ".join(map(_field, value))
    return value.encode(errors="replace") if isinstance(value, str) else b""


class ContainerReader(SourceReader):
    """Follows a name, so it continues when the container is restarted or replaced."""

    def __init__(self, context: ReaderContext, node: str, name: str) -> None:
        super().__init__(context, node, f"container {name}")
        self.name = name
        self._position = (0.0, 0)
        """The newest time, and the number of lines read with this time."""

    async def read(self, shell: LogShell) -> None:
        before = b""
        while True:
            reply = await shell.call("find_container", self.name)
            engine = "podman" if reply.startswith(b"podman") else "docker"
            running = b"true" in reply
            if not self.has_backlog:
                self._position = self.convert_since(shell), 0
                await self._read_lines(shell, engine, f"--tail={self.context.lines + 1}")
            self.set_state("ready", "" if running else f"{self.source} is not running")
            if not self.query.follow:
                return
            if running or reply != before:
                await self._read_lines(shell, engine, "--follow")
            before = reply
            await asyncio.sleep(RETRY)

    async def _read_lines(self, shell: LogShell, engine: str, option: str) -> None:
        start, known = newest, count = self._position
        call = ("container", engine, "logs", "--timestamps", f"--since={max(1, int(start) - 1)}", option, self.name)
        backlog: deque[LogLine] = deque()
        splitter = LineSplitter()
        space = self.context.memory
        full = False
        error = ""
        try:
            async for chunk in shell.stream(*call, follow=self.has_backlog):
                lines = []
                for row in splitter.feed(chunk):
                    line = self._parse(row)
                    if line is None:
                        error = clean(row, 300) or error
                    elif line.time == start and known:
                        known -= 1
                    elif line.time >= start:
                        lines.append(line)
                        if line.time >= newest:
                            newest, count = line.time, count + 1 if line.time == newest else 1
                if self.has_backlog:
                    self._position = newest, count
                    await self.add(self.name, lines)
                    continue
                backlog += lines
                space -= measure(lines)
                while space < 0:
                    space = space + measure([backlog.popleft()])
                    full = True
        except ProbeError as failure:
            raise ProbeError(f"{engine}: {error or failure}") from None
        if not self.has_backlog:
            self._position = (newest, count)
            self.has_backlog = True
            extra = max(0, len(backlog) - self.context.lines)
            self.add_backlog(self.name, list(backlog)[extra:], more=bool(extra), full=full)

    def _parse(self, row: bytes) -> LogLine | None:
        """A line without a timestamp is a message of the engine."""
        match = _STAMPED.fullmatch(row)
        if not match:
            return None
        try:
            when = datetime.fromisoformat(match[1].decode()).timestamp()
        except ValueError:
            return None
        return LogLine(when, self.node, self.name, decode(match[2]), None, not self.has_backlog)
