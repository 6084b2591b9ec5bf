"""Scan and hash job inputs on the controller. These functions block, so call them in a thread.

Links that stay inside an input directory are preserved. A link to an outside file is sent as that file. Other outside links would mean
something else on the node and are rejected, like pipes, sockets and devices.

A digest is cached while device, inode, size, mtime and ctime are unchanged (stat(2)). Digests of large files are also stored on disk.
"""

from __future__ import annotations

import contextlib
import hashlib
import os
import stat
import threading
import time
from collections.abc import Callable, Iterator, Sequence
from dataclasses import replace
from io import FileIO
from pathlib import Path
from typing import TypeVar

from ..._base.store.database import Database
from ...errors import InputError, StateError
from ...model import clean
from ..model import PROJECT_INPUT, Input
from .model import InputDirectory, InputEntry, InputFile, InputSymlink, is_set_aside, link_stays_inside

MAX_DEPTH = 200
MAX_ENTRIES = 200_000
"""Files and directories per job."""
READ_ATTEMPTS = 3
"""Attempts to read a file that keeps changing."""

DigestFunction = Callable[[str], tuple[str, os.stat_result]]
"""Return a file's SHA-256 and status. Raises InputError, OSError."""
Read = TypeVar("Read")

MIN_STORED_BYTES = 1 << 20
"""Store the digest of files from this size, which take 2 ms to hash."""
CHUNK_BYTES = 1 << 20
"""Bytes per read. Hashing can be stopped between reads."""
_MIN_AGE = 2.0
"""Seconds. Newer files are not cached: a second write within the same clock tick would go unnoticed."""
_MAX_CACHED = 1_000_000
_TTL = 90 * 86400
"""Seconds after which a stored digest expires."""
MIGRATIONS = (
    """CREATE TABLE digest (
        path BLOB PRIMARY KEY,
        print TEXT NOT NULL,     -- device, inode, size, mtime, ctime (ns)
        digest TEXT NOT NULL,
        seen INTEGER NOT NULL    -- seconds since 1970
    ) WITHOUT ROWID;""",
)


def scan_inputs(inputs: Sequence[Input], digest: DigestFunction) -> tuple[tuple[InputEntry, ...], dict[str, str]]:
    """Return the entries of the job directory, parents first, and a local path for each digest. Raises InputError."""
    seen: dict[str, InputEntry] = {}
    sources: dict[str, str] = {}
    for job_input in inputs:
        for entry, source in _scan_input(job_input, digest):
            before = seen.get(entry.name)
            if before is not None and job_input.name == PROJECT_INPUT:
                continue  # it comes last, and the other inputs win
            if before is not None and not (isinstance(before, InputDirectory) and isinstance(entry, InputDirectory)):
                raise InputError(f"duplicate input name {clean(entry.name, 300)}")
            if before is None:
                seen[entry.name] = entry
                if isinstance(entry, InputFile):
                    sources.setdefault(entry.digest, source)
                if len(seen) > MAX_ENTRIES:
                    raise InputError(
                        f"the inputs contain more than {MAX_ENTRIES:,} files and directories",
                        hint="put them in an archive",
                    )
    for name in seen:
        parent = os.path.dirname(name)
        if parent and isinstance(seen.get(parent), InputFile | InputSymlink):
            raise InputError(f"duplicate input name {clean(parent, 300)}: both a directory and a file")
    if all(job_input.name != PROJECT_INPUT for job_input in inputs):  # equal contents then share one snapshot
        seen |= {name: replace(entry, mtime=None) for name, entry in seen.items() if isinstance(entry, InputFile)}
    return tuple(seen.values()), sources


def _scan_input(job_input: Input, digest: DigestFunction) -> Iterator[tuple[InputEntry, str]]:
    parts = job_input.name.split("/")
    for length in range(1, len(parts)):
        yield InputDirectory("/".join(parts[:length]), 0o755), ""
    try:
        result = os.stat(job_input.path)  # follow a link that is given as the input
        if job_input.name == PROJECT_INPUT:
            yield from _scan_project(os.path.realpath(job_input.path), digest)
        elif stat.S_ISDIR(result.st_mode):
            yield from _scan_directory(os.path.realpath(job_input.path), job_input.name, result, digest)
        else:
            yield _scan_file(job_input.path, job_input.name, digest)
    except OSError as error:
        raise _translate_error(error, job_input.path) from None


def _scan_directory(
    path: str, name: str, result: os.stat_result, digest: DigestFunction
) -> Iterator[tuple[InputEntry, str]]:
    # Directories get u+rwx, or the job's user could never remove them from the node.
    stack = [(path, name, result.st_mode)]
    while stack:
        folder, relative, mode = stack.pop()
        yield InputDirectory(relative, stat.S_IMODE(mode) & 0o777 | 0o700), folder
        if relative.count("/") > MAX_DEPTH:
            raise InputError(f"directories are nested too deeply: {clean(folder, 300)}")
        with os.scandir(folder) as scan:
            children = sorted(scan, key=lambda entry: os.fsencode(entry.name))
        for child in children:
            if is_set_aside(child.name):
                continue
            inside = f"{relative}/{child.name}"
            if child.is_symlink():
                yield _scan_link(child.path, inside, path, digest)
            elif child.is_dir(follow_symlinks=False):
                stack.append((child.path, inside, child.stat(follow_symlinks=False).st_mode))
            else:
                yield _scan_file(child.path, inside, digest)


def _scan_project(root: str, digest: DigestFunction) -> Iterator[tuple[InputEntry, str]]:
    """A link to an outside directory stays a link: it usually leads to data that the node has at the same path."""
    from .ignore import walk_project

    for name, entry in walk_project(root):
        if entry.is_symlink():
            target = os.readlink(entry.path)
            if target.startswith(f"{root}/"):
                target = os.path.relpath(target, os.path.dirname(entry.path))
            if link_stays_inside(name, target):
                yield InputSymlink(name, target), entry.path
                continue
            if not entry.is_file():
                yield InputSymlink(name, os.path.join(os.path.dirname(entry.path), target)), entry.path
                continue
        if entry.is_dir():
            yield InputDirectory(name, stat.S_IMODE(entry.stat().st_mode) & 0o777 | 0o700), entry.path
        else:
            with contextlib.suppress(FileNotFoundError):  # an editor's temporary file
                yield _scan_file(entry.path, name, digest)


def _scan_link(path: str, name: str, root: str, digest: DigestFunction) -> tuple[InputEntry, str]:
    target = os.readlink(path)
    if link_stays_inside(os.path.relpath(path, root), target):
        return InputSymlink(name, target), path
    if os.path.isfile(path):
        return _scan_file(path, name, digest)
    where = "a directory outside the input" if os.path.isdir(path) else "a missing file"
    raise InputError(
        f"{clean(path, 300)} is a link to {where}", hint="pass the target as a separate input, or remove the link"
    )


def _scan_file(path: str, name: str, digest: DigestFunction) -> tuple[InputEntry, str]:
    found, seen = digest(path)
    return InputFile(
        name, stat.S_IMODE(seen.st_mode) & 0o777 | 0o400, found, seen.st_size, max(0, seen.st_mtime_ns)
    ), path


def read_stable(path: str, how: Callable[[FileIO], Read]) -> tuple[Read, os.stat_result]:
    """Apply `how` to a regular file, retrying if the file changes meanwhile. Raises InputError, OSError."""
    for _ in range(READ_ATTEMPTS):
        with open_nonblocking(path) as stream:
            before = os.fstat(stream.fileno())
            if not stat.S_ISREG(before.st_mode):
                raise InputError(f"{clean(path, 300)} is not a file, directory or link")
            result = how(stream)
            after = os.fstat(stream.fileno())
        if _fingerprint(before) == _fingerprint(after):
            return result, after
    raise make_unstable_error(path)


def open_nonblocking(path: str) -> FileIO:
    """Open a file for reading, without blocking if it is a pipe."""
    return FileIO(os.open(path, os.O_RDONLY | os.O_CLOEXEC | os.O_NONBLOCK | os.O_NOCTTY))


def make_unstable_error(path: str) -> InputError:
    return InputError(f"{clean(path, 300)} keeps changing while it is read")


def _translate_error(error: OSError, path: str) -> InputError:
    name = error.filename if isinstance(error.filename, str) else path
    return InputError(f"input {clean(name, 300)}: {(error.strerror or str(error)).lower()}")


class DigestCache:
    """Calling it and `stop` are thread-safe. Call `load`, `save` and `close` from a single thread."""

    def __init__(self, folder: Path | None = None) -> None:
        self._folder = folder
        self._lock = threading.Lock()
        self._known: dict[str, tuple[str, str]] = {}
        self._new: dict[str, tuple[str, str]] = {}
        self._database: Database | None = None
        self._opened = False
        self._version = -1
        self._newest = 0
        """Timestamp of the newest digest loaded from disk."""
        self._stop = threading.Event()

    def load(self) -> None:
        """Load digests that other processes stored. Errors are ignored, since they only cost time."""
        with contextlib.suppress(StateError):
            if not self._opened:
                self._opened = True
                self._database = Database.open("digests", MIGRATIONS, self._folder, replace_damaged=True)
            if self._database is None or (version := self._database.version()) == self._version:
                return
            self._version = version
            rows = self._database.rows("SELECT path, print, digest, seen FROM digest WHERE seen >= ?", (self._newest,))
            with self._lock:
                for path, fingerprint, digest, seen in rows:
                    self._known[os.fsdecode(path)] = fingerprint, digest
                    self._newest = max(self._newest, seen)

    def save(self) -> None:
        """Store new digests."""
        with self._lock:
            new, self._new = self._new, {}
        if not new or self._database is None:
            return
        now = int(time.time())
        rows = [(os.fsencode(path), fingerprint, digest, now) for path, (fingerprint, digest) in new.items()]
        with contextlib.suppress(StateError), self._database.write() as cursor:
            cursor.executemany("INSERT OR REPLACE INTO digest VALUES (?, ?, ?, ?)", rows)
            cursor.execute("DELETE FROM digest WHERE seen < ?", (now - _TTL,))

    def stop(self) -> None:
        """Abort hashing, which can take minutes."""
        self._stop.set()

    def check(self) -> None:
        """Raises InputError once `stop` was called."""
        if self._stop.is_set():
            raise InputError("reading the inputs was stopped")

    def hash_stream(self, stream: FileIO) -> str:
        """Return the SHA-256 of the rest of the stream. Raises like `check`."""
        digest = hashlib.sha256()
        while piece := stream.read(CHUNK_BYTES):
            self.check()
            digest.update(piece)
        return digest.hexdigest()

    def close(self) -> None:
        """Stop, save and close the database. Idempotent."""
        self.stop()
        self.save()
        if self._database:
            self._database.close()
            self._database = None

    def __call__(self, path: str) -> tuple[str, os.stat_result]:
        """Return a file's digest and status. Raises InputError, OSError."""
        stat = os.stat(path)
        with self._lock:
            known = self._known.get(path)
        if known and known[0] == _fingerprint(stat):
            return known[1], stat
        digest, stat = read_stable(path, self.hash_stream)
        if time.time() - max(stat.st_mtime, stat.st_ctime) > _MIN_AGE:
            with self._lock:
                if len(self._known) >= _MAX_CACHED:
                    self._known.clear()
                self._known[path] = _fingerprint(stat), digest
                if stat.st_size >= MIN_STORED_BYTES:
                    self._new[path] = self._known[path]
        return digest, stat


def _fingerprint(stat: os.stat_result) -> str:
    return f"{stat.st_dev} {stat.st_ino} {stat.st_size} {stat.st_mtime_ns} {stat.st_ctime_ns}"
