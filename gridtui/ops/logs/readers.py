"""Read the journal and containers. Formats: journalctl(1) `-o json`, `docker logs --timestamps`.

A reader outlives its connections and remembers its position, so a reconnect neither loses nor repeats lines. It first
reads the backlog, which is the lines from before the reading began. The period is the time since `query.since`. A
cursor is the journal's name for the position of one entry.

`shell.call` and `shell.stream` run a function of node.sh on the node, with its arguments. `shell.skew` is the seconds
by which the node's clock is ahead. The merger orders the lines of all readers by time.
"""

from __future__ import annotations

import asyncio
import json
import re
from collections import deque
from collections.abc import AsyncIterator, Callable, Sequence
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
"""The time and the text in a line of a container: `2026-11-22T14:30:05.123456789Z TEXT`."""
_DOCKER_STOPPED = "docker: the daemon is not running"
_PIECE_BYTES = 8192
"""Podman stores a long line in pieces of this size, and Docker in pieces of twice this size."""


def decode(line: bytes) -> str:
    """Return the sanitised text of a line, without its colours."""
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
    """The base class of the readers. Each reads one source on one node, and gives its lines to the merger."""

    def __init__(self, context: ReaderContext, node: str, source: str) -> None:
        self.context = context
        self.query = context.query
        self.node = node
        self.source = source
        self.state: LogNotice | None = None
        self.connected = False
        self.has_backlog = False
        """Whether the backlog has been read."""
        self._reported_skew = False

    async def read(self, shell: LogShell) -> None:
        """Read from the current position. Raises SshError or ProbeError."""
        raise NotImplementedError

    def set_state(self, kind: NoticeKind, text: str = "") -> None:
        """Set the state of the source, and tell the user if it has changed."""
        state = LogNotice(self.node, self.source, kind, clean(text))
        if state != self.state:
            self.state = state
            self.context.on_notice(state)

    def inform(self, text: str, dropped: int = 0) -> None:
        """Tell the user of an event. `dropped` is the number of lines that it has cost."""
        self.context.on_notice(LogNotice(self.node, self.source, "info", clean(text, 500), dropped))

    def convert_since(self, shell: LogShell) -> float:
        """Return the start of the period by the node's clock, or 0 without a period. A wrong clock is reported once."""
        if not self.query.since:
            return 0.0
        if shell.skew and not self._reported_skew:
            self._reported_skew = True
            direction = "ahead" if shell.skew > 0 else "behind"
            error = f"{duration(abs(shell.skew))} {direction}"
            self.inform(f"the node's clock is {error}: the period was adjusted, but the lines have the node's times")
        return max(0.0, self.query.since + shell.skew)

    def add_backlog(self, name: str, lines: Sequence[LogLine], *, more: bool, full: bool) -> None:
        """Pass on the backlog of the journal, file or container `name`, and tell the user if a limit has cut it.

        `more` means that older lines also match the query. `full` means that they did not fit in memory.
        """
        wants_whole_period = self.query.since is not None and self.query.lines is None
        if full or (more and wants_whole_period):
            self.inform(f"{name}: limit reached; older lines are not shown")
        self.context.merger.add((self, name), lines)

    async def add(self, name: str, lines: Sequence[LogLine]) -> None:
        """Pass on new lines of the journal, file or container `name`, and wait if too many are queued."""
        self.context.merger.add((self, name), lines)
        await self.context.merger.wait_for_space((self, name))


JournalEntry = tuple[str, list[LogLine]]
"""The cursor of an entry, and its lines."""


class JournalReader(SourceReader):
    """Reads a node's journal, or the entries of some units in it."""

    def __init__(self, context: ReaderContext, node: str) -> None:
        super().__init__(context, node, "journal")
        self._cursor = ""
        """The cursor of the newest entry that was read."""
        self._since = 0
        """The time from which to continue, as long as there is no cursor."""

    async def read(self, shell: LogShell) -> None:
        """Read the backlog, or what was missed since the last connection, and then follow if the query says so."""
        units = self.query.units
        # This fails if the journal cannot be read. It prints the units that neither systemd nor the journal knows.
        reply = (await shell.call("check_journal", *units)).split()
        unknown = [unit for unit in units if unit.encode() in reply]
        problem = f"unknown unit {', '.join(unknown)}" if unknown else ""
        if unknown and len(unknown) == len(units):
            raise ProbeError(problem)

        call = self._build_call(shell)
        if self.query.boot:  # an earlier boot; 0 is the current one
            await self._check_boot(shell)
        if self.has_backlog:
            # Catch up in a call of its own. With --follow, some versions of journalctl show only the current boot.
            await self._read_new(shell, call, follow=False)
        else:
            await self._read_backlog(shell, call)

        self.set_state("failed" if problem else "ready", problem)
        if self.query.follow:
            await self._read_new(shell, [*call, "--follow"], follow=True)

    def _build_call(self, shell: LogShell) -> list[str]:
        """Return the call of `journal` in node.sh, with the options of journalctl that select the query's entries."""
        query = self.query
        call = ["journal"]
        call += [f"--unit={unit}" for unit in query.units]
        if query.priority:
            call.append(f"--priority={query.priority}")
        if query.boot is not None:
            call.append(f"--boot={query.boot}")
        if query.until is not None:
            until = max(1, int(query.until + shell.skew))  # seconds since the epoch by the node's clock, kept positive
            call.append(f"--until=@{until}")
        return call

    async def _check_boot(self, shell: LogShell) -> None:
        """Raise ProbeError if the journal lacks the query's boot. Warn if the journal has gaps between boots.

        The node replies `missing` if it lacks that boot, and `volatile` if its journal is not written to disk.
        """
        boot = self.query.boot
        reply = await shell.call("check_boot", boot)
        if b"missing" in reply:
            reason = VOLATILE if b"volatile" in reply else "the journal does not go back that far"
            raise ProbeError(f"cannot read boot {boot}: {reason}")
        if b"volatile" in reply:
            self.inform(f"boot {boot} may be much older: {VOLATILE}")

    async def _read_backlog(self, shell: LogShell, call: list[str]) -> None:
        """Read the latest entries, as many as the limits allow, and remember where new entries begin."""
        since = int(self.convert_since(shell))
        wanted = self.context.lines
        free_memory = self.context.memory
        splitter = LineSplitter(_MAX_ENTRY)
        newest_first: list[list[LogLine]] = []
        newest_cursor = ""
        count = 0
        # Without --reverse, --since and --lines together select the oldest lines.
        # Ask for one entry more than is wanted: if it comes, the limit has cut the backlog.
        async for chunk in shell.stream(*call, "--reverse", f"--lines={wanted + 1}", f"--since=@{since}"):
            for cursor, lines in self._parse(splitter.feed(chunk), backlog=True):
                newest_cursor = newest_cursor or cursor
                count += 1
                if count > wanted:
                    continue
                free_memory -= measure(lines)
                if free_memory >= 0:
                    newest_first.append(lines)

        self._cursor = newest_cursor
        # If no entry has come, there is no cursor. New entries then begin at the node's time when the shell started.
        self._since = max(since, shell.started)
        self.has_backlog = True
        backlog: list[LogLine] = []
        for lines in reversed(newest_first):
            backlog += lines
        self.add_backlog(self.source, backlog, more=count > wanted, full=free_memory < 0)

        # If the query names a time and all matching entries have come, the journal itself may begin too late.
        earliest = since or self.query.until
        if earliest and count <= wanted:
            await self._report_late_start(shell, earliest)

    async def _report_late_start(self, shell: LogShell, earliest: float) -> None:
        """Tell the user if the journal begins after `earliest`, a time that the query asks for."""
        reply = await shell.call("journal_start")
        digits = reply.strip()
        if not digits.isdigit():
            return
        start = int(digits[:11])  # seconds since the epoch; a longer number could not be formatted
        if start > earliest:
            without_milliseconds, _, _ = format_time(start).partition(".")
            self.inform(f"the journal begins at {without_milliseconds}; it has no earlier lines")

    async def _read_new(self, shell: LogShell, call: list[str], follow: bool) -> None:
        """Read and pass on the entries after the last one that was read."""
        # --cursor begins with the entry that was read last. --after-cursor would skip an unread entry if that one no
        # longer exists.
        start = f"--cursor={self._cursor}" if self._cursor else f"--since=@{self._since}"
        expected_repeat = _identify(self._cursor)
        splitter = LineSplitter(_MAX_ENTRY)
        # Without --no-tail, --follow would begin with only the last few of these entries.
        async for chunk in shell.stream(*call, "--no-tail", start, follow=follow):
            new_lines: list[LogLine] = []
            for cursor, lines in self._parse(splitter.feed(chunk), backlog=False):
                self._cursor = cursor
                if _identify(cursor) != expected_repeat:
                    new_lines += lines
                    if expected_repeat:  # the entry that was read last is gone, and perhaps later ones too
                        self.inform("the journal lost its older entries; lines may be missing")
                expected_repeat = ""  # only the first entry can be a repeat
            await self.add(self.source, new_lines)

    def _parse(self, rows: list[bytes], backlog: bool) -> list[JournalEntry]:
        """Return the valid entries among lines of JSON, and tell the user how many others there were."""
        parsed = [parse_entry(row, self.node, backlog) for row in rows]
        entries = [entry for entry in parsed if entry is not None]
        dropped = len(rows) - len(entries)
        if dropped:
            self.inform(f"invalid or oversized journal entries dropped: {dropped}", dropped)
        return entries


def _identify(cursor: str) -> str:
    """Return the part of a cursor that stays the same when journald moves the entry from /run to /var.

    A cursor reads `s=...;i=...;b=BOOT;m=...;t=...;x=...`. The fields before `b` are the ones that may change.
    """
    return cursor.rpartition(";b=")[2]


def parse_entry(row: bytes, node: str, backlog: bool) -> JournalEntry | None:
    """Return the cursor and the lines of a journal entry in JSON, or None if it is invalid."""
    try:
        entry = json.loads(row)
        cursor = entry["__CURSOR"]
        when = int(entry["__REALTIME_TIMESTAMP"]) / 1e6  # from microseconds
        if not _CURSOR.fullmatch(cursor) or not 0 <= when < MAX_TIME:
            return None
        program = entry.get("SYSLOG_IDENTIFIER") or entry.get("_COMM") or "journal"
        source = clean(_decode_field(program), 100)
        level = _decode_field(entry.get("PRIORITY"))
        message = _decode_field(entry.get("MESSAGE"))
    except ValueError, TypeError, KeyError, OverflowError, RecursionError:
        return None

    priority = int(level) if len(level) == 1 and level in b"01234567" else None
    # A message may have several lines. The splitter returns only those that end with a newline.
    parts = LineSplitter().feed(message.rstrip(b"\n") + b"\n")
    return cursor, [LogLine(when, node, source, decode(part), priority, backlog) for part in parts]


def _decode_field(value: Any) -> bytes:
    """Return the bytes of a field of a journal entry, or b"" if it is missing.

    In JSON, a field is a string or an array of bytes. If it occurs several times, it is an array of those.
    """
    if isinstance(value, str):
        return value.encode(errors="replace")
    if not isinstance(value, list) or not value:
        return b""
    if isinstance(value[0], int):
        return bytes(value)
    return b" ".join(_decode_field(occurrence) for occurrence in value)


class _ContainerPosition:
    """How far a container's log has been read: the newest time, and the number of lines with that time.

    The engine can only start at a time, so each read begins with lines that are already known. They are skipped.
    """

    def __init__(self, newest_time: float, count: int) -> None:
        self.newest_time = newest_time
        self.count = count
        self._start_time = newest_time
        """Where the previous read has ended. All earlier lines are known."""
        self._repeats_left = count
        """How many known lines with exactly that time are still to come."""

    def advance(self, time: float) -> bool:
        """Take note of the next line, which has this time. Return False if it was read before."""
        if time < self._start_time:
            return False
        if time == self._start_time and self._repeats_left:
            self._repeats_left -= 1
            return False

        if time > self.newest_time:
            self.newest_time = time
            self.count = 1
        elif time == self.newest_time:
            self.count += 1
        return True


class ContainerReader(SourceReader):
    """Reads the log of a container. It follows the name, so it goes on when the container is restarted or replaced."""

    def __init__(self, context: ReaderContext, node: str, name: str) -> None:
        super().__init__(context, node, f"container {name}")
        self.name = name
        self._position = (0.0, 0)
        """The newest time of the lines that were passed on, and the number of those lines with this time."""

    async def read(self, shell: LogShell) -> None:
        """Read the backlog. If the query follows the log, then read new lines whenever the container runs."""
        previous_reply = b""
        while True:
            reply = await self._find_container(shell)
            engine = "podman" if reply.startswith(b"podman") else "docker"
            is_running = b"true" in reply
            if not self.has_backlog:
                await self._read_backlog(shell, engine)
            self.set_state("ready", "" if is_running else f"{self.source} is not running")
            if not self.query.follow:
                return

            # A stopped container has new lines only if it has run since the last look.
            if is_running or reply != previous_reply:
                await self._follow(shell, engine)
            previous_reply = reply
            await asyncio.sleep(RETRY)

    async def _find_container(self, shell: LogShell) -> bytes:
        """Return the node's reply `ENGINE IS_RUNNING START_TIME`. When following, wait while Docker is stopped."""
        can_escalate = shell.can_escalate and not self.has_backlog  # a reader that has worked keeps its privilege
        while True:
            reply = await shell.call("find_container", self.name, int(can_escalate))
            if reply.strip() != b"stopped":
                return reply
            if not self.query.follow:
                raise ProbeError(_DOCKER_STOPPED)
            self.set_state("failed", _DOCKER_STOPPED)
            await asyncio.sleep(RETRY)

    async def _read_backlog(self, shell: LogShell, engine: str) -> None:
        """Read and pass on the latest lines of the period, as many as the limits allow."""
        position = _ContainerPosition(newest_time=self.convert_since(shell), count=0)
        wanted = self.context.lines
        backlog: deque[LogLine] = deque()
        free_memory = self.context.memory
        is_full = False
        # Ask for one line more than is wanted: if it comes, the limit has cut the backlog.
        async for lines in self._stream_lines(shell, engine, f"--tail={wanted + 1}", position):
            backlog += lines
            free_memory -= measure(lines)
            while free_memory < 0:
                oldest = backlog.popleft()
                free_memory += measure([oldest])
                is_full = True

        self._position = (position.newest_time, position.count)
        self.has_backlog = True
        surplus = max(0, len(backlog) - wanted)
        self.add_backlog(self.name, list(backlog)[surplus:], more=surplus > 0, full=is_full)

    async def _follow(self, shell: LogShell, engine: str) -> None:
        """Read and pass on new lines, until the container stops."""
        position = _ContainerPosition(*self._position)
        async for lines in self._stream_lines(shell, engine, "--follow", position):
            self._position = (position.newest_time, position.count)
            await self.add(self.name, lines)

    async def _stream_lines(
        self, shell: LogShell, engine: str, option: str, position: _ContainerPosition
    ) -> AsyncIterator[list[LogLine]]:
        """Run `docker logs` or `podman logs`, and yield the lines after `position`, which moves along with them.

        `option` is `--tail=N` or `--follow`. If the engine fails, the ProbeError has its last message.
        """
        # Begin a little early. `position.advance` skips the lines that are already known.
        since = max(1, int(position.newest_time) - 1)
        call = ("container", engine, "logs", "--timestamps", f"--since={since}", option, self.name)
        splitter = LineSplitter()
        engine_message = ""
        is_following = self.has_backlog  # every read after the backlog follows, and so may be silent for any time
        try:
            async for chunk in shell.stream(*call, follow=is_following):
                lines = []
                for row in splitter.feed(chunk):
                    line = self._parse(row)
                    if line is None:
                        engine_message = clean(row, 300) or engine_message
                    elif position.advance(line.time):
                        lines.append(line)
                yield lines
        except ProbeError as failure:
            raise ProbeError(f"{engine}: {engine_message or failure}") from None

    def _parse(self, row: bytes) -> LogLine | None:
        """Parse a line of the container. Return None if it has no timestamp, as with a message of the engine."""
        match = _STAMPED.fullmatch(row)
        if not match:
            return None
        stamp, text = match.groups()
        try:
            when = datetime.fromisoformat(stamp.decode()).timestamp()
        except ValueError:
            return None
        return LogLine(when, self.node, self.name, decode(join_pieces(text)), backlog=not self.has_backlog)


def join_pieces(text: bytes) -> bytes:
    """Remove the timestamps that an engine puts between the pieces of a long line (moby/moby#37681)."""
    pieces = []
    while len(text) > _PIECE_BYTES:
        pieces.append(text[:_PIECE_BYTES])
        text = text[_PIECE_BYTES:]
        if match := _STAMPED.fullmatch(text):
            text = match[2]
    return b"".join([*pieces, text])
