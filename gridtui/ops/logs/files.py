"""Read log files by offset, through rotations and reconnects.

Each read starts a little before the offset. If those bytes have changed, the file was truncated or replaced, and the rest of its old content
is in the neighbour (`app.log.1`) that has them. `tail -F` reports no offsets, so it could not continue after a reconnect.
"""

from __future__ import annotations

import asyncio
import glob
import re
from collections.abc import Collection, Iterable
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
_OVERLAP = 256
_ENTRY_TIME = 2.0
"""Seconds for which lines without a timestamp continue the previous line."""
_DISORDER = 200
"""Older lines in a row after which no line of the period is expected."""
_LISTED = re.compile(r"(\d+:\d+) (\d{1,18}) -?(\d{1,11}) ([^\0]+)", re.ASCII)
_PROBLEMS = {"missing": "no such file", "denied": "permission denied", "unsupported": "not a plain text file"}


@dataclass(frozen=True, slots=True)
class _ListedFile:
    inode: str
    size: int
    modified: int
    path: str


@dataclass(slots=True, eq=False)
class _FilePosition:
    file: _ListedFile
    name: str
    offset: int = 0
    overlap: bytes = b""
    """The bytes before `offset`."""
    splitter: LineSplitter = field(default_factory=LineSplitter)
    stamp: float = 0.0
    stamp_until: float = 0.0
    """The time until which lines without a timestamp get `stamp`."""
    binary: bool = False
    zone: tzinfo | None = None
    """Of times that name none, once the file has shown it."""
    has_stamps: bool = False

    @property
    def rotated(self) -> bool:
        """Renamed, but still read: a program writes to it until it reopens its log."""
        return _label(self.file.path) != self.name


class FileReader(SourceReader):
    """All files of a node, in one session."""

    _shell: LogShell

    def __init__(self, context: ReaderContext, node: str) -> None:
        super().__init__(context, node, "files")
        self._patterns = [path if path[0] == "/" else f"./{path.removeprefix('~/')}" for path in self.query.files]
        self._positions: dict[str, _FilePosition] = {}
        """By inode."""

    async def read(self, shell: LogShell) -> None:
        self._shell = shell
        while True:
            files, problems = await self._list(self._patterns)
            if shell.can_escalate and "denied" in problems.values():
                raise LogAccessError("permission denied")
            if len(files) > MAX_FILES:
                raise ProbeError(f"more than {MAX_FILES} files match; use a narrower pattern")
            if self.has_backlog:
                await self._read_changes(files)
            else:
                for file in files.values():
                    if file.inode not in self._positions:
                        await self._read_backlog(file, files.values())
                self.has_backlog = True
            problems |= {position.name: "unsupported" for position in self._positions.values() if position.binary}
            problem = "; ".join(f"{_PROBLEMS[kind]}: {_label(path)}" for path, kind in problems.items())
            self.set_state("failed" if problem else "ready", problem)
            if not self.query.follow:
                return
            if not any(_CHUNK <= position.offset < position.file.size for position in self._positions.values()):
                await asyncio.sleep(self.context.interval)

    async def _list(self, patterns: Iterable[str]) -> tuple[dict[str, _ListedFile], dict[str, str]]:
        """The matching files by inode, and the keys of `_PROBLEMS` by path."""
        files = {}
        problems = {}
        for row in (await self._shell.call("list", *patterns)).decode(errors="surrogateescape").split("\n"):
            kind, _, path = row.partition(" ")
            if kind in _PROBLEMS:
                problems[path] = kind
            elif match := _LISTED.fullmatch(row):
                files[match[1]] = _ListedFile(match[1], int(match[2]), int(match[3]), match[4])
        return files, problems

    async def _read_backlog(self, file: _ListedFile, files: Collection[_ListedFile]) -> None:
        wanted = self.context.lines
        since = self.convert_since(self._shell)
        memory = self.context.memory // len(files)
        size = min(file.size, memory // 2, (wanted + 1) * LINE)
        count = wanted + 1 if self.query.since is None else min(wanted + 1, 1000)
        while True:  # go back until the lines are older than `since`
            data = await self._shell.call(
                "last_lines", file.path, file.inode, file.size - size, size, count, limit=size
            )
            position = _FilePosition(file, _label(file.path), file.size, data[-_OVERLAP:])
            position.binary = data.endswith(b"\0") or position.overlap.lstrip(b"\0").count(0) > 8
            full = len(data) == size < file.size and not position.binary
            rows = [] if position.binary else position.splitter.feed(data.partition(b"\n")[2] if full else data)
            rows += [] if self.query.follow else position.splitter.end()
            lines = await self._parse(position, rows, backlog=True)
            # What follows a line of the period was written in it, whatever its own time says.
            first = next((at for at, line in enumerate(lines) if since <= line.time), len(lines))
            recent = lines[first:]
            complete = bool(first)
            if (complete and first >= _DISORDER) or count > wanted or len(data) == size:
                break
            count = min(wanted + 1, count * 10)
        self._positions[file.inode] = position
        extra = max(0, len(recent) - wanted)
        self.add_backlog(position.name, recent[extra:], more=bool(extra), full=full and not complete)
        if position.zone not in (None, self._shell.zone) and lines:
            self.inform(f"{position.name}: its times fit {position.zone}, not the node's zone, and are read so")
        if not since or position.binary:
            return
        if recent and not position.has_stamps:
            self.inform(f"{position.name}: no timestamps found; all lines are shown, with the time of its last change")
        elif lines and not recent and file.modified > since + _ENTRY_TIME:
            self.inform(
                f"{position.name} changed {duration(self._shell.now() - file.modified)} ago, but its last timestamp is "
                f"{duration(self._shell.now() - lines[-1].time)} old; lines may be missing; fix: read it with -n"
            )
        if not (complete or extra or full):
            await self._report_rotations(file, since, {file.path for file in files})

    async def _report_rotations(self, file: _ListedFile, since: float, listed: Collection[str]) -> None:
        rows = re.findall(rb"^(\d{1,11}) (.+)$", await self._shell.call("rotations", file.path), re.M)
        paths = [path.decode(errors="surrogateescape") for modified, path in rows if int(modified) >= since]
        names = [_label(path).rpartition("/")[2] for path in paths if path not in listed]
        if names:
            self.inform(f"{_label(file.path)} was rotated in this period; not read: {', '.join(names)}")

    async def _read_changes(self, files: dict[str, _ListedFile]) -> None:
        rotated = [position.file.path for position in self._positions.values() if position.rotated]
        known = files | (await self._list(rotated))[0] if rotated else files
        for inode, position in list(self._positions.items()):
            file = known.get(inode)
            if file and (position.binary or (file == position.file and file.size == position.offset)):
                continue
            if not (file and await self._advance(position, file)):
                await self._find_rotated(position)
        behind = {position.name for position in self._positions.values() if position.offset < position.file.size}
        for file in files.values():
            if file.inode in self._positions or _label(file.path) in behind:
                continue
            if not any(_is_rotation(file, other) for other in files.values()):  # a copy would repeat lines
                position = self._positions[file.inode] = _FilePosition(file, _label(file.path))
                await self._advance(position, file)

    async def _find_rotated(self, position: _FilePosition) -> None:
        """Continue in the file that now has the old content, if there is one."""
        old = position.file
        files: dict[str, _ListedFile] = {}
        if not position.rotated and not position.binary:
            files, _ = await self._list([glob.escape(old.path.removesuffix(".log")) + "*"])
        candidates = [
            file
            for file in files.values()
            if file.size >= position.offset
            and (file.inode == old.inode or (position.overlap and file.inode not in self._positions))
        ]
        for file in sorted(candidates, key=lambda file: (file.inode != old.inode, -file.modified))[:4]:
            if await self._advance(position, file):
                del self._positions[old.inode]
                self._positions[file.inode] = position
                for other in files.values():
                    is_newer = _is_rotation(other, old) and other.modified > file.modified
                    if is_newer and other.inode not in self._positions:
                        self.inform(f"{position.name} was rotated several times; {_label(other.path)} was not read")
                return
        del self._positions[old.inode]
        await self.add(position.name, await self._parse(position, position.splitter.end()))
        if not position.rotated or position.offset < old.size:
            self.inform(f"{position.name} was truncated or removed; lines may be missing")

    async def _advance(self, position: _FilePosition, file: _ListedFile) -> bool:
        """Read the next chunk. Return False if the file does not continue what was read before."""
        known = len(position.overlap)
        data = await self._shell.call("bytes", file.path, file.inode, position.offset - known, known + _CHUNK)
        if not data.startswith(position.overlap) or (len(data) == known and file.size > position.offset):
            return False
        lag = file.size - position.offset
        if lag > MAX_LAG:
            start = file.size - _CHUNK
            reply = await self._shell.call("count_lines", file.path, file.inode, position.offset, lag - _CHUNK)
            data = await self._shell.call("bytes", file.path, file.inode, start, _CHUNK)
            known = data.find(b"\n") + 1
            dropped = (int(reply) if re.fullmatch(rb" *\d{1,18}\n", reply) else 0) + bool(known)
            position.offset, position.splitter = start + known, LineSplitter()
            self.inform(f"{position.name} grows too fast: {dropped:,} lines dropped", dropped)
        position.file, position.offset, position.overlap = file, position.offset + len(data) - known, data[-_OVERLAP:]
        # NULs fill the start of a file that was truncated while a program wrote to it without O_APPEND.
        await self.add(position.name, await self._parse(position, position.splitter.feed(data[known:].lstrip(b"\0"))))
        return True

    async def _parse(self, position: _FilePosition, rows: list[bytes], backlog: bool = False) -> list[LogLine]:
        now = self._shell.now()
        modified = position.file.modified
        lines: list[LogLine] = []
        if position.zone is None and position.offset >= position.file.size:
            position.zone = infer_zone([decode(row) for row in rows[-100:]], self._shell.zone, modified)
        zone = position.zone or self._shell.zone
        previous = position.stamp
        for start in range(0, len(rows), 200):
            texts = [decode(row) for row in rows[start : start + 200]]
            stamps = []
            for text in texts:
                stamps.append(parse_timestamp(text, zone, modified, previous))
                previous = stamps[-1] or previous
            position.has_stamps |= any(stamps)
            if now > position.stamp_until:
                position.stamp = next(filter(None, stamps), modified) if backlog else min(now, modified + 1)
            for text, stamp in zip(texts, stamps, strict=True):
                if stamp is not None:
                    position.stamp, position.stamp_until = stamp, now + _ENTRY_TIME
                lines.append(LogLine(position.stamp, self.node, position.name, text, None, backlog))
            await asyncio.sleep(0)
        return lines


def _is_rotation(file: _ListedFile, original: _ListedFile) -> bool:
    return file.path.startswith(original.path) and bool(re.match(r"[.-]\d", file.path[len(original.path) :]))


def _label(path: str) -> str:
    return clean(path.removeprefix("./"))
