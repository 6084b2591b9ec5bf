"""Read the files of a scanned project, each at most once, and only if its content is not known and safe already.

A content is safe if the snapshot has a copy of it (staging/snapshots.py). For a job that can start at once, it is also
safe on that job's node, the *destination* (head_start.py). A digest is the SHA-256 of a content. Times are in
nanoseconds. The functions block.
"""

from __future__ import annotations

import hashlib
import os
import stat
import time
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any, NamedTuple, Protocol

from ..staging import scanner
from ..staging.model import InputEntry, InputFile
from .record import ProjectRecord

MAX_QUICK_BYTES = 16 << 20
"""So much is copied in no time, and is not worth a shortcut."""
_FILE_COST_BYTES = 16 << 10
"""Creating a file takes as long as writing this many bytes."""
_NO_INODE = 0
_FINE_TICK = 50_000_000
_COARSE_TICK = 2_000_000_000
"""Nanoseconds in which a file's time may not advance. The coarse tick is for file systems with only whole seconds."""

FileReader = Callable[[str, bool], tuple[str, os.stat_result]]
"""Return a file's digest and status. The second argument asks for a copy in the snapshot."""


class ContentSink(Protocol):
    """The writing end of a stream to a node (stream.py)."""

    is_open: bool

    def add(self, digest: str, content: bytes) -> None:
        """Send a content, unless the stream is cut off."""


class Destination(Protocol):
    """The node on which the job is about to start."""

    def prepare(self) -> None:
        """Begin to look for the node, because `find` will probably be called."""

    def find(self) -> bool:
        """Wait until it is known whether there is such a node. Only then may `has` and `send` be called."""

    def has(self, digest: str) -> bool:
        """Whether the node has this content."""

    def send(self, write: Callable[[ContentSink], None], total_bytes: int) -> None:
        """Call `write` with a stream to the node. Afterwards, `has` tells what has arrived."""

    def report_copied(self, done_bytes: int, total_bytes: int) -> None:
        """Tell the user how far the reading of the other files has got."""


@dataclass(slots=True)
class FileTree:
    """The files, directories and links of a project or a data set, by name."""

    entries: dict[str, InputEntry] = field(default_factory=dict)
    """Until `ProjectReader.complete`, a file that has to be read has an empty digest."""
    origins: dict[str, tuple[str, bool]] = field(default_factory=dict)
    """The path of each file, and whether the snapshot is to have a copy of it."""
    uncopied: dict[str, str] = field(default_factory=dict)
    """The path of each digest that never gets a copy."""

    def count_bytes(self) -> int:
        return sum(entry.size for entry in self.entries.values() if isinstance(entry, InputFile))


class _PendingFile(NamedTuple):
    """A file whose content is unknown, or lacks its copy."""

    tree: FileTree
    entry: InputFile
    path: str


class ProjectReader:
    """Reads a file only if its status has changed since the last scan.

    The cache has a list for each path: the file's status, its digest, and the time that it gets on nodes. The status is
    a list of the inode, the size, the mtime and the ctime.
    """

    def __init__(
        self, record: ProjectRecord, read: FileReader, last_exchange: int, delivered_ctimes: Mapping[str, int]
    ) -> None:
        self._record = record
        self._read = read
        self._last_exchange = last_exchange
        """The time of the last scan or delivery. Nothing that a job has built from earlier contents is newer."""
        self._delivered_ctimes = delivered_ctimes
        """The ctime that each path had when a job delivered it."""
        self._known: dict[str, list[Any]] = record.read_digests()
        """The cache of the last scan."""
        self._seen: dict[str, list[Any]] = {}
        """The cache of this scan."""
        self._is_changed = False
        self._listed: dict[str, list[int]] = {}
        """The status that each file had when the scan found it."""
        self._began = time.time_ns()
        self.changed: set[str] = set()
        """The paths of the files that have changed or vanished since this reader was created, apart from `grown`."""
        self.grown: set[str] = set()
        """Those that have only become longer, as a log does."""

    def lacks_many_copies(self, stored: Collection[str]) -> bool:
        """Whether many files of the last scan have no copy. `stored` has the digests that have one."""
        sizes = [size for (_, size, _, _), digest, _ in self._known.values() if digest not in stored]
        return not _is_quick([size for size in sizes if size <= scanner.MAX_COPY_BYTES])

    def look_up(self, path: str, name: str) -> InputFile:
        """Return the entry for a file, without reading it. Its digest is empty if the file is new or has changed."""
        info = os.stat(path)
        row = self._known.get(path)
        status = _get_status(info)
        self._listed[path] = status
        if not row or row[0] != status:
            is_own_file = path.startswith(f"{self._record.directory}/")  # the scan itself writes the small `.git`
            if self.is_recent(info) and not is_own_file:
                self._note_change(path, row[0] if row else None, info)
            return InputFile(name, _choose_mode(info), "", info.st_size)
        self._seen[path] = row
        _status, digest, mtime = row
        return InputFile(name, _choose_mode(info), digest, info.st_size, mtime)

    def is_recent(self, info: os.stat_result) -> bool:
        """Whether a file or directory has changed since this reader was created."""
        return self._began <= info.st_ctime_ns <= time.time_ns()  # a later time is from another clock

    def _note_change(self, path: str, old_status: list[int] | None, info: os.stat_result) -> None:
        old_inode, old_size, *_ = old_status or (None, 0)
        is_same_file = old_inode in (info.st_ino, _NO_INODE)
        if is_same_file and info.st_size > old_size:
            self.grown.add(path)
        else:
            self.changed.add(path)

    def complete(self, trees: Sequence[FileTree], stored: Collection[str], destination: Destination | None) -> None:
        """Give each file its digest, and make its content safe. `stored` has the digests that have a copy already.

        A file that has vanished since the scan, as an editor's temporary file does, leaves its tree.
        """
        to_copy = []
        to_hash = []
        for tree in trees:
            for name, (path, is_copied) in tree.origins.items():
                entry = tree.entries.get(name)
                if not isinstance(entry, InputFile):  # a later step of the scan has removed or replaced it
                    continue
                if not is_copied or entry.size > scanner.MAX_COPY_BYTES:
                    to_hash.append(_PendingFile(tree, entry, path))
                elif entry.digest not in stored:
                    to_copy.append(_PendingFile(tree, entry, path))

        if destination and not _is_quick(_list_sizes(to_copy)) and destination.find():
            to_copy = self._leave_to_node(to_copy, destination)
        self._read_all(to_copy, to_hash, destination)

    def _leave_to_node(self, files: Iterable[_PendingFile], destination: Destination) -> list[_PendingFile]:
        """Send the node those files that it lacks, unless they are few. Returns the ones that still need a copy."""
        missing = [file for file in files if not destination.has(file.entry.digest)]
        if _is_quick(_list_sizes(missing)):
            return missing
        digests: dict[str, str] = {}

        def write(stream: ContentSink) -> None:
            sent = set()

            def read_and_send(path: str) -> tuple[str, os.stat_result]:
                content, info = scanner.read_stable(path, b"".join)
                digest = hashlib.sha256(content).hexdigest()
                if digest not in sent and not destination.has(digest):
                    sent.add(digest)
                    stream.add(digest, content)
                digests[path] = digest
                return digest, info

            for file in missing:
                if not stream.is_open:
                    return
                self._read_file(file, read_and_send)

        destination.send(write, sum(_list_sizes(missing)))
        return [file for file in missing if not destination.has(digests.get(file.path, ""))]

    def _read_all(
        self, to_copy: Sequence[_PendingFile], to_hash: Sequence[_PendingFile], destination: Destination | None
    ) -> None:
        """Copy the files of the first list. Of the second, hash those whose digests are unknown."""
        work = [(file, True) for file in to_copy] + [(file, False) for file in to_hash if not file.entry.digest]
        total_bytes = sum(_list_sizes(file for file, _ in work))
        done_bytes = 0
        for file, is_copied in work:
            if destination:
                destination.report_copied(done_bytes, total_bytes)
            self._read_file(file, lambda path: self._read(path, is_copied))  # noqa: B023 - it is called at once
            done_bytes += file.entry.size

        # A file may have grown too large for a copy since the scan.
        grown = [file for file in to_copy if _get_size(file) > scanner.MAX_COPY_BYTES]
        for file in (*to_hash, *grown):
            entry = file.tree.entries.get(file.entry.name)
            if isinstance(entry, InputFile):
                file.tree.uncopied[entry.digest] = file.path

    def _read_file(self, file: _PendingFile, read: Callable[[str], tuple[str, os.stat_result]]) -> None:
        """Read a file with this function, and update its entry and the cache."""
        name = file.entry.name
        began = time.time_ns()
        try:
            digest, info = read(file.path)
        except FileNotFoundError, NotADirectoryError, IsADirectoryError:
            file.tree.entries.pop(name, None)
            self.changed.add(file.path)
            return
        if _get_status(info) != self._listed[file.path]:
            self._note_change(file.path, self._listed[file.path], info)
        mtime = self._choose_time(file.path, digest, info)
        self._seen[file.path] = [_get_status_to_cache(info, began), digest, mtime]
        self._is_changed = True
        file.tree.entries[name] = InputFile(name, _choose_mode(info), digest, info.st_size, mtime)

    def _choose_time(self, path: str, digest: str, info: os.stat_result) -> int:
        """Return the modification time that a file gets on nodes, after it was read again."""
        mtime = max(0, info.st_mtime_ns)
        known = self._known.get(path)
        if not known:
            return mtime

        (_, _, old_mtime, _), old_digest, old_time_on_nodes = known
        if digest == old_digest:
            # Nodes keep the time that they have, unless the user has touched the file.
            return int(old_time_on_nodes) if info.st_mtime_ns == old_mtime else mtime

        is_from_job = self._delivered_ctimes.get(path) == info.st_ctime_ns
        looks_old = mtime <= self._last_exchange
        if looks_old and not is_from_job:
            # After `mv old.c main.c`, the content is new but the mtime is old, so make would not rebuild anything.
            # The ctime is the time of that change.
            return max(mtime, info.st_ctime_ns)
        return mtime

    def save(self) -> None:
        """Store the cache if it has changed.

        A file that this scan has not seen stays in the cache while it exists. It may belong to another job's data set.
        """
        if not self._is_changed:
            return
        unseen = self._known.keys() - self._seen.keys()
        kept = {path: self._known[path] for path in unseen if os.path.exists(path)}
        self._record.write_digests(kept | self._seen)


def _get_status(info: os.stat_result) -> list[int]:
    return [info.st_ino, info.st_size, info.st_mtime_ns, info.st_ctime_ns]


def _get_status_to_cache(info: os.stat_result, read_at: int) -> list[int]:
    """Return the status to cache for a file that was read at the time `read_at`.

    If the file was written just before, this returns a status that never matches, so that the next scan reads it again.
    A second write within the same tick of the file system's clock would otherwise go unnoticed.
    """
    has_fractions = info.st_ctime_ns % 10**9 != 0
    tick = _FINE_TICK if has_fractions else _COARSE_TICK
    status = _get_status(info)
    if read_at - info.st_ctime_ns < tick:
        status[0] = _NO_INODE
    return status


def _choose_mode(info: os.stat_result) -> int:
    """Return a file's permissions on nodes. Its owner can always read it."""
    return info.st_mode & 0o777 | stat.S_IRUSR


def _get_size(file: _PendingFile) -> int:
    """Return the size that a file had when it was read, or 0 if it was gone."""
    entry = file.tree.entries.get(file.entry.name)
    return entry.size if isinstance(entry, InputFile) else 0


def _list_sizes(files: Iterable[_PendingFile]) -> list[int]:
    return [file.entry.size for file in files]


def _is_quick(sizes: Collection[int]) -> bool:
    """Whether copying files of these sizes takes no noticeable time."""
    return sum(sizes) + len(sizes) * _FILE_COST_BYTES <= MAX_QUICK_BYTES
