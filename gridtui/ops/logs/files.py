"""Read log files by offset, through rotations and reconnects.

A rotation moves the content of `app.log` to a neighbour such as `app.log.1`, by renaming or by copying it. To notice
that, each read starts a little before the offset. If this overlap has changed, the file was truncated or replaced, and
the rest of its old content is in the neighbour that has the overlap. `tail -F` reports no offsets, so it could not
continue after a reconnect.

The backlog is the lines from before the reading began. The period is the time since `query.since`. In this
module, `since` is its start by the node's clock, or 0 if the query has no period. A row is a line as raw bytes, and a
stamp is the time that a line names, in seconds since the epoch. `self._shell.call` runs a function of node.sh on the
node. `inform` shows the user a notice, and `add` and `add_backlog` pass lines on.
"""

from __future__ import annotations

import asyncio
import glob
import posixpath
import re
from collections.abc import Collection, Iterable, Sequence
from dataclasses import dataclass, field
from datetime import tzinfo

from ...errors import ProbeError
from ...exec.lines import LINE, LineSplitter
from ...model import clean, duration
from .model import MAX_FILES, LogLine
from .readers import ReaderContext, SourceReader, decode
from .shell import LogAccessError, LogShell
from .timestamps import infer_zone, parse_timestamp

MAX_LAG = 16 << 20
"""Unread bytes of a file above which the reader skips to its end."""
_CHUNK = 1 << 17
"""The most new bytes in one read."""
_OVERLAP = 256
_MAX_NULS = 8
"""A file with more NUL bytes in the overlap is not text."""
_MAX_CANDIDATES = 4
"""How many neighbours are searched for the content of a rotated file."""
_PARSE_BATCH = 200
"""The lines that are parsed before other tasks may run."""
_ENTRY_TIME = 2.0
"""Seconds for which lines without a timestamp continue the previous line."""
_DISORDER = 200
"""Older lines in a row after which no line of the period is expected."""
_LISTED = re.compile(r"(?P<inode>\d+:\d+) (?P<size>\d{1,18}) -?(?P<modified>\d{1,11}) (?P<path>[^\0]+)", re.ASCII)
"""A file in the reply to `list_files`, such as `2049:131 5120 1790000000 /var/log/app.log`."""
_PROBLEMS = {
    "missing": "no such file",
    "denied": "permission denied",
    "unsupported": "not a plain text file",
    "invalid": "unexpected reply",
}


@dataclass(frozen=True, slots=True)
class _ListedFile:
    """A file as the node has listed it. `inode` includes the device."""

    inode: str
    size: int
    modified: int
    path: str


@dataclass(slots=True, eq=False)
class _FilePosition:
    """How far one file has been read, and what is known about its times."""

    file: _ListedFile
    name: str
    """The name under which its lines are shown. It stays the same if the file is renamed."""
    offset: int = 0
    overlap: bytes = b""
    """The bytes before `offset`."""
    splitter: LineSplitter = field(default_factory=LineSplitter)
    stamp: float = 0.0
    """The time of the last line."""
    stamp_until: float = 0.0
    """The time until which lines without a timestamp get `stamp`."""
    binary: bool = False
    zone: tzinfo | None = None
    """The zone of the times that name none, once the file has shown it."""
    has_stamps: bool = False

    @property
    def rotated(self) -> bool:
        """Whether the file was renamed. It is still read, because a program writes to it until it reopens its log."""
        return _label(self.file.path) != self.name


@dataclass(slots=True)
class _Tail:
    """The last lines of a file, and the position after them."""

    position: _FilePosition
    lines: list[LogLine]
    older_count: int
    """How many of the first lines are from before the period."""
    is_cut: bool
    """Whether the limit on bytes has left out earlier lines."""
    has_all_bytes: bool
    """Whether it has all the bytes that may be read, so that asking for more lines would bring nothing."""


class FileReader(SourceReader):
    """Reads all the files that a query names on one node, in one session."""

    _shell: LogShell

    def __init__(self, context: ReaderContext, node: str) -> None:
        super().__init__(context, node, "files")
        self._patterns = [_anchor_pattern(pattern) for pattern in self.query.files]
        self._positions: dict[str, _FilePosition] = {}
        """The position in each file that is being read, by inode."""

    async def read(self, shell: LogShell) -> None:
        """List the files and read them, again and again if the query follows them. Raises SshError or ProbeError."""
        self._shell = shell
        while True:
            files, problems = await self._list(self._patterns)
            if shell.can_escalate and "denied" in problems.values():
                raise LogAccessError("permission denied")  # the caller then tries again with sudo
            if len(files) > MAX_FILES:
                raise ProbeError(f"more than {MAX_FILES} files match; use a narrower pattern")

            is_backlog_done = self.has_backlog
            if is_backlog_done:
                await self._read_known_files(files)
                await self._read_new_files(files)
            else:
                await self._read_backlogs(files.values())

            self._report_problems(problems)
            if not self.query.follow:
                return
            # Each round reads only one chunk of a file. So go on without a pause if a large file has bytes left.
            unfinished = [position for position in self._positions.values() if position.offset < position.file.size]
            is_behind = any(position.offset >= _CHUNK for position in unfinished)
            if not is_behind:
                await asyncio.sleep(self.context.interval)

    async def _list(self, patterns: Iterable[str]) -> tuple[dict[str, _ListedFile], dict[str, str]]:
        """Return the matching files by inode, and the problems by path. A problem is a key of `_PROBLEMS`."""
        reply = await self._shell.call("list_files", *patterns)
        files = {}
        problems = {}
        for row in reply.decode(errors="surrogateescape").split("\n"):
            kind, _, path = row.partition(" ")
            if kind in _PROBLEMS:
                problems[path] = kind
            elif match := _LISTED.fullmatch(row):
                file = _ListedFile(match["inode"], int(match["size"]), int(match["modified"]), match["path"])
                files[file.inode] = file
            elif row:
                problems[row] = "invalid"
        return files, problems

    def _report_problems(self, listed_problems: dict[str, str]) -> None:
        """Set the source's state from the problems that `_list` has found, and from the files that are not text."""
        binary_files = {position.name: "unsupported" for position in self._positions.values() if position.binary}
        problems = listed_problems | binary_files
        text = "; ".join(f"{_PROBLEMS[kind]}: {_label(path)}" for path, kind in problems.items())
        self.set_state("failed" if text else "ready", text)

    # The backlog

    async def _read_backlogs(self, files: Collection[_ListedFile]) -> None:
        """Read the backlog of each file, unless that was done before a connection was lost."""
        for file in files:
            if file.inode not in self._positions:
                await self._read_backlog(file, files)
        self.has_backlog = True

    async def _read_backlog(self, file: _ListedFile, files: Collection[_ListedFile]) -> None:
        """Read and pass on the last lines of one of the `files`, and tell the user why lines may be missing."""
        since = self.convert_since(self._shell)
        tail = await self._read_tail(file, since, memory=self.context.memory // len(files))
        position = tail.position
        self._positions[file.inode] = position

        recent = tail.lines[tail.older_count :]
        surplus = max(0, len(recent) - self.context.lines)
        has_whole_period = tail.older_count > 0  # the tail reaches back to before the period
        # `more` tells that the limit on lines has left some out, and `full` that the limit on memory has.
        self.add_backlog(position.name, recent[surplus:], more=surplus > 0, full=tail.is_cut and not has_whole_period)

        if tail.lines and position.zone not in (None, self._shell.zone):
            self.inform(f"{position.name}: its times fit {position.zone}, not the node's zone, and are read so")
        if not since or position.binary:
            return
        self._report_doubtful_times(tail, since)
        has_read_whole_file = not (has_whole_period or surplus or tail.is_cut)
        if has_read_whole_file:
            await self._report_rotations(file, since, {file.path for file in files})

    async def _read_tail(self, file: _ListedFile, since: float, memory: int) -> _Tail:
        """Read more and more of a file's last lines, until they reach back to before `since`, or a limit is reached.

        `memory` is this file's share of the bytes that the backlog may take.
        """
        # Ask for one line more than is wanted: if it comes, the limit has cut the backlog.
        max_lines = self.context.lines + 1
        # Parsed lines take more memory than their bytes, so read at most half. LINE is the most bytes of one line.
        max_bytes = min(file.size, memory // 2, max_lines * LINE)
        # A period may have only a few lines, so begin with a small read.
        count = max_lines if self.query.since is None else min(max_lines, 1000)
        while True:
            tail = await self._read_last_lines(file, count, max_bytes, since)
            # Times in a log may be out of order, so a few old lines do not prove that the period's start is reached.
            has_whole_period = tail.older_count >= _DISORDER
            if has_whole_period or count == max_lines or tail.has_all_bytes:
                return tail
            count = min(max_lines, count * 10)

    async def _read_last_lines(self, file: _ListedFile, count: int, max_bytes: int, since: float) -> _Tail:
        """Read and parse the last `count` lines within a file's last `max_bytes`. A binary file has no lines."""
        start = file.size - max_bytes
        data = await self._shell.call(
            "read_last_lines", file.path, file.inode, start, max_bytes, count, limit=max_bytes
        )
        position = _FilePosition(file, _label(file.path), offset=file.size, overlap=data[-_OVERLAP:])
        position.binary = _is_binary(position.overlap)
        has_all_bytes = len(data) == max_bytes
        is_cut = has_all_bytes and start > 0 and not position.binary

        if is_cut:
            _, _, data = data.partition(b"\n")  # the first line may lack its start
        rows = [] if position.binary else position.splitter.feed(data)
        if not self.query.follow:  # nothing more is read, so a last line without a newline counts too
            rows += position.splitter.end()
        lines = await self._parse(position, rows, backlog=True)
        return _Tail(position, lines, _count_older_lines(lines, since), is_cut, has_all_bytes)

    def _report_doubtful_times(self, tail: _Tail, since: float) -> None:
        """Tell the user if a file has no timestamps, or if it has changed in the period without a line from then."""
        name = tail.position.name
        modified = tail.position.file.modified
        has_recent_lines = len(tail.lines) > tail.older_count
        if has_recent_lines and not tail.position.has_stamps:
            self.inform(f"{name}: no timestamps found; all lines are shown, with the time of its last change")
        elif tail.lines and not has_recent_lines and modified > since + _ENTRY_TIME:
            file_age = duration(self._shell.now() - modified)
            line_age = duration(self._shell.now() - tail.lines[-1].time)
            self.inform(
                f"{name} changed {file_age} ago, but its last timestamp is {line_age} old; "
                "lines may be missing; fix: read it with -n"
            )

    async def _report_rotations(self, file: _ListedFile, since: float, listed: Collection[str]) -> None:
        """Tell the user of the file's rotated copies that have changed since `since`, unless they are `listed` too."""
        reply = await self._shell.call("list_rotations", file.path)
        names = []
        for modified, raw_path in re.findall(rb"^(\d{1,11}) (.+)$", reply, re.M):
            path = raw_path.decode(errors="surrogateescape")
            if int(modified) >= since and path not in listed:
                names.append(posixpath.basename(_label(path)))
        if names:
            self.inform(f"{_label(file.path)} was rotated in this period; not read: {', '.join(names)}")

    # New lines

    async def _read_known_files(self, files: dict[str, _ListedFile]) -> None:
        """Read the next chunk of each file that has a position. `files` are those that match the query now."""
        # A file that was renamed may no longer match the query, so it is listed by its new path.
        renamed_paths = [position.file.path for position in self._positions.values() if position.rotated]
        if renamed_paths:
            renamed_files, _ = await self._list(renamed_paths)
            files = files | renamed_files

        for inode, position in list(self._positions.items()):
            file = files.get(inode)
            if file is None:
                await self._follow_rotation(position)
                continue
            is_unchanged = file == position.file and file.size == position.offset
            if is_unchanged or position.binary:
                continue
            is_continued = await self._advance(position, file)
            if not is_continued:
                await self._follow_rotation(position)

    async def _read_new_files(self, files: dict[str, _ListedFile]) -> None:
        """Begin to read those of the `files` that have no position yet, from their start."""
        # A new file waits until the rotated one that had its name is read to its end.
        unfinished = {position.name for position in self._positions.values() if position.offset < position.file.size}
        for file in files.values():
            if file.inode in self._positions or _label(file.path) in unfinished:
                continue
            if any(_is_rotation(file, other) for other in files.values()):
                continue  # a copy would repeat lines
            position = _FilePosition(file, _label(file.path))
            self._positions[file.inode] = position
            await self._advance(position, file)

    async def _follow_rotation(self, position: _FilePosition) -> None:
        """Continue in the neighbour that now has the file's old content. If there is none, give up the position.

        No neighbours are searched for a file that was already rotated once, or that is not text.
        """
        old = position.file  # `_advance` replaces `position.file` if it succeeds
        neighbours: dict[str, _ListedFile] = {}
        if not position.rotated and not position.binary:
            stem = old.path.removesuffix(".log")  # `app*` finds both `app.log.1` and `app-1.log`
            neighbours, _ = await self._list([glob.escape(stem) + "*"])

        for file in self._choose_candidates(position, neighbours.values()):
            if await self._advance(position, file):
                del self._positions[old.inode]
                self._positions[file.inode] = position
                self._report_missed_rotations(position, old, neighbours.values())
                return

        # No neighbour has it. That is no loss if the file was already rotated, and has been read to its end.
        del self._positions[old.inode]
        unfinished_line = await self._parse(position, position.splitter.end())
        await self.add(position.name, unfinished_line)
        if not position.rotated or position.offset < old.size:
            self.inform(f"{position.name} was truncated or removed; lines may be missing")

    def _choose_candidates(self, position: _FilePosition, neighbours: Iterable[_ListedFile]) -> list[_ListedFile]:
        """Return the neighbours that may have a file's old content: the renamed file first, then the newest copies."""
        old_inode = position.file.inode
        candidates = []
        for file in neighbours:
            # Only the overlap can tell that a file is a copy.
            may_be_copy = bool(position.overlap) and file.inode not in self._positions
            if file.size >= position.offset and (file.inode == old_inode or may_be_copy):
                candidates.append(file)
        candidates.sort(key=lambda file: (file.inode != old_inode, -file.modified))
        return candidates[:_MAX_CANDIDATES]

    def _report_missed_rotations(
        self, position: _FilePosition, original: _ListedFile, neighbours: Iterable[_ListedFile]
    ) -> None:
        """Tell the user of rotated copies of `original` that are newer than the one in which `position` continues."""
        for other in neighbours:
            is_newer = _is_rotation(other, original) and other.modified > position.file.modified
            if is_newer and other.inode not in self._positions:
                self.inform(f"{position.name} was rotated several times; {_label(other.path)} was not read")

    async def _advance(self, position: _FilePosition, file: _ListedFile) -> bool:
        """Read and pass on the next chunk. Return False if the file does not continue what was read before."""
        overlap_size = len(position.overlap)
        data = await self._read_bytes(file, position.offset - overlap_size, overlap_size + _CHUNK)
        new_data = data[overlap_size:]
        lacks_listed_bytes = not new_data and file.size > position.offset
        if not data.startswith(position.overlap) or lacks_listed_bytes:
            return False

        if file.size - position.offset > MAX_LAG:
            data, new_data = await self._skip_to_end(position, file)
        position.file = file
        position.offset += len(new_data)
        position.overlap = data[-_OVERLAP:]

        # NULs fill the start of a file that was truncated while a program wrote to it without O_APPEND.
        rows = position.splitter.feed(new_data.lstrip(b"\0"))
        await self.add(position.name, await self._parse(position, rows))
        return True

    async def _skip_to_end(self, position: _FilePosition, file: _ListedFile) -> tuple[bytes, bytes]:
        """Move the position to the first whole line in the file's last chunk, and report the dropped lines.

        Return that chunk, and its part from the new position on.
        """
        start = file.size - _CHUNK
        reply = await self._shell.call("count_lines", file.path, file.inode, position.offset, start - position.offset)
        chunk = await self._read_bytes(file, start, _CHUNK)

        # `reply` is the number of newlines between the old position and the chunk. The chunk's first line may lack its
        # start, so it is dropped too.
        dropped = int(reply) if re.fullmatch(rb" *\d{1,18}\n", reply) else 0
        first_line_size = chunk.find(b"\n") + 1
        if first_line_size:
            dropped += 1
        position.offset = start + first_line_size
        position.splitter = LineSplitter()
        self.inform(f"{position.name} grows too fast: {dropped:,} lines dropped", dropped)
        return chunk, chunk[first_line_size:]

    async def _read_bytes(self, file: _ListedFile, offset: int, count: int) -> bytes:
        """Return bytes of a file, or none if it was replaced or removed since it was listed."""
        return await self._shell.call("read_bytes", file.path, file.inode, offset, count)

    async def _parse(self, position: _FilePosition, rows: list[bytes], backlog: bool = False) -> list[LogLine]:
        """Turn the next rows of a file into lines with times, and update what `position` knows about its times.

        A line without a timestamp continues the previous line and gets its time, as in a stack trace. If no timestamp
        was read within the last `_ENTRY_TIME` seconds, its time is guessed instead.
        """
        now = self._shell.now()
        modified = position.file.modified
        is_at_end = position.offset >= position.file.size
        # The zone is guessed by comparing the file's last timestamp with the time of its last change.
        if position.zone is None and is_at_end:
            position.zone = infer_zone([decode(row) for row in rows[-100:]], self._shell.zone, modified)
        zone = position.zone or self._shell.zone

        lines: list[LogLine] = []
        # When summer time ends, one hour occurs twice. The previous timestamp tells which of the two a line means.
        previous = position.stamp
        for start in range(0, len(rows), _PARSE_BATCH):
            texts = [decode(row) for row in rows[start : start + _PARSE_BATCH]]
            stamps = []
            for text in texts:
                stamp = parse_timestamp(text, zone, modified, previous)
                stamps.append(stamp)
                previous = stamp or previous
            position.has_stamps |= any(stamps)

            # `position.stamp` is the time for lines without a timestamp. Guess it if no timestamp was read recently.
            if now > position.stamp_until:
                position.stamp = _guess_time(stamps, modified, now, backlog)
            for text, stamp in zip(texts, stamps, strict=True):
                if stamp is not None:
                    position.stamp = stamp
                    position.stamp_until = now + _ENTRY_TIME
                lines.append(LogLine(position.stamp, self.node, position.name, text, priority=None, backlog=backlog))
            await asyncio.sleep(0)
        return lines


def _guess_time(stamps: Iterable[float | None], modified: int, now: float, backlog: bool) -> float:
    """Return the time for lines that have no timestamp, and that continue no recent line.

    In the backlog, that is the next of the `stamps`, or else the file's last change. New lines have just been written.
    """
    if not backlog:
        return min(now, modified + 1)  # `modified` is rounded down
    for stamp in stamps:
        if stamp:
            return stamp
    return modified


def _count_older_lines(lines: Sequence[LogLine], since: float) -> int:
    """Return the number of lines before the first one of the period.

    What follows a line of the period was written in it, whatever its own time says.
    """
    for count, line in enumerate(lines):
        if line.time >= since:
            return count
    return len(lines)


def _is_binary(last_bytes: bytes) -> bool:
    """Return whether the end of a file shows that it is not text. NULs before the text may be left by a truncation."""
    return last_bytes.endswith(b"\0") or last_bytes.lstrip(b"\0").count(b"\0") > _MAX_NULS


def _anchor_pattern(pattern: str) -> str:
    """Return a pattern that begins with `/` or with `./`, which is the home directory."""
    if pattern.startswith("/"):
        return pattern
    return "./" + pattern.removeprefix("~/")


def _is_rotation(file: _ListedFile, original: _ListedFile) -> bool:
    """Return whether a file is named like a rotated copy of `original`: `app.log.1` or `app.log-20261122`."""
    if not file.path.startswith(original.path):
        return False
    suffix = file.path.removeprefix(original.path)
    return bool(re.match(r"[.-]\d", suffix))


def _label(path: str) -> str:
    """Return a path as the user sees it."""
    return clean(path.removeprefix("./"))
