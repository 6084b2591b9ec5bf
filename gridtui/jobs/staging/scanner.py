"""Scan and hash job inputs on the controller. These functions block, so call them in a thread.

Links that stay inside an input directory are preserved. A link to an outside file is sent as that file. Other outside
links would mean something else on the node and are rejected, like pipes, sockets and devices.

A digest is the SHA-256 of a file. It is cached while the file's fingerprint is unchanged: its device, inode, size,
mtime and ctime (stat(2)). Digests of large files are also stored on disk.

An input has a local `path`, and a `name` in the job's directory. The name `PROJECT_INPUT` marks a project: a folder
whose files become the job's directory itself, except those that are ignored. An *entry* describes one file, directory
or link of the job's directory. A *snapshot* is the stored state of all inputs of a job.

A scan of a folder leaves out the files that were once given to `--secret-file` (`SecretFiles`), and those that gridtui
has set aside for the user, such as `.gridtui/`.
"""

from __future__ import annotations

import contextlib
import hashlib
import os
import stat
import threading
import time
from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import replace
from io import FileIO
from pathlib import Path
from typing import BinaryIO

from ..._base.store.database import Database
from ...errors import InputError, StateError
from ...model import clean
from ..model import PROJECT_INPUT, Input
from .model import InputDirectory, InputEntry, InputFile, InputSymlink, is_set_aside, link_stays_inside
from .secret_files import SecretFiles, resolve_folders

MAX_DEPTH = 200
MAX_ENTRIES = 200_000
"""Files and directories per job."""
READ_ATTEMPTS = 3
"""Attempts to read a file that keeps changing."""

DigestFunction = Callable[[str], tuple[str, os.stat_result]]
"""Return a file's SHA-256 and status. Raises InputError, OSError."""
FileDescriber = Callable[[str, str], InputFile]
"""Return the entry for a path and its name. Raises InputError, OSError."""

MIN_STORED_BYTES = 1 << 20
"""Store the digest of files from this size, which take 2 ms to hash."""
MAX_COPY_BYTES = 64 << 20
"""For larger files, a snapshot stores only the digest and the path."""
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
    entries: dict[str, InputEntry] = {}
    sources: dict[str, str] = {}
    for job_input in inputs:
        for entry, source in scan_input(job_input, describe_with(digest)):
            if entry.name in entries:
                _check_duplicate(job_input, entry, entries[entry.name])
                continue
            entries[entry.name] = entry
            if isinstance(entry, InputFile):
                sources.setdefault(entry.digest, source)
            if len(entries) > MAX_ENTRIES:
                raise make_size_error()

    for name in entries:
        parent = os.path.dirname(name)
        if parent and isinstance(entries.get(parent), InputFile | InputSymlink):
            raise InputError(f"duplicate input name {clean(parent, 300)}: both a directory and a file")

    # Only a project's job needs the times. Without them, equal contents share one snapshot.
    if all(job_input.name != PROJECT_INPUT for job_input in inputs):
        for name, entry in entries.items():
            if isinstance(entry, InputFile):
                entries[name] = replace(entry, mtime=None)
    return tuple(entries.values()), sources


def _check_duplicate(job_input: Input, entry: InputEntry, earlier: InputEntry) -> None:
    """Raise InputError unless an input's entry may have the same name as an earlier one, which then stays."""
    if job_input.name == PROJECT_INPUT:
        return  # it comes last, and the other inputs win
    if isinstance(earlier, InputDirectory) and isinstance(entry, InputDirectory):
        return
    raise InputError(f"duplicate input name {clean(entry.name, 300)}")


def make_size_error() -> InputError:
    return InputError(
        f"the inputs contain more than {MAX_ENTRIES:,} files and directories",
        hint="put them in an archive, or list some in .gridtuiignore",
    )


def scan_input(job_input: Input, describe: FileDescriber) -> Iterator[tuple[InputEntry, str]]:
    """Yield each entry of one input with its local path, parents first. Raises InputError."""
    # A name such as `a/b/data.csv` needs the directories `a` and `a/b`, which have no local path.
    parts = job_input.name.split("/")
    for length in range(1, len(parts)):
        yield InputDirectory("/".join(parts[:length]), 0o755), ""
    try:
        status = os.stat(job_input.path)  # follow a link that is given as the input
        if job_input.name == PROJECT_INPUT:
            yield from _scan_project(os.path.realpath(job_input.path), describe)
        elif stat.S_ISDIR(status.st_mode):
            yield from _scan_directory(os.path.realpath(job_input.path), job_input.name, status.st_mode, describe)
        else:
            yield describe(job_input.path, job_input.name), job_input.path
    except OSError as error:
        raise translate_error(error, job_input.path) from None


def _scan_directory(root: str, name: str, mode: int, describe: FileDescriber) -> Iterator[tuple[InputEntry, str]]:
    """Yield the entries of the local directory `root`, each with its path. The job gets the directory as `name`."""
    stack = [(root, name, mode)]
    secrets = SecretFiles()
    while stack:
        folder, folder_name, folder_mode = stack.pop()
        yield InputDirectory(folder_name, _choose_directory_mode(folder_mode)), folder
        if folder_name.count("/") > MAX_DEPTH:
            raise InputError(f"directories are nested too deeply: {clean(folder, 300)}")
        with os.scandir(folder) as scan:
            children = sorted(scan, key=lambda entry: os.fsencode(entry.name))
        for child in children:
            if is_set_aside(child.name) or secrets.has_entry(child):
                continue
            name_in_job = f"{folder_name}/{child.name}"
            if child.is_symlink():
                yield _scan_link(child.path, name=name_in_job, root=root, describe=describe), child.path
            elif child.is_dir(follow_symlinks=False):
                stack.append((child.path, name_in_job, child.stat(follow_symlinks=False).st_mode))
            else:
                yield describe(child.path, name_in_job), child.path


def _choose_directory_mode(local_mode: int) -> int:
    """Return a directory's mode on the node. It gets u+rwx, or the job's user could never remove it."""
    return stat.S_IMODE(local_mode) & 0o777 | 0o700


def _scan_project(root: str, describe: FileDescriber) -> Iterator[tuple[InputEntry, str]]:
    """Yield the entries of a project that are not ignored, each with its path."""
    from .ignore import walk_project

    secrets = SecretFiles()
    for name, entry in walk_project(root):
        if secrets.has_entry(entry):
            continue
        link = describe_link(root, name) if entry.is_symlink() else None
        if link:
            yield link, entry.path
        elif entry.is_dir():
            yield InputDirectory(name, _choose_directory_mode(entry.stat().st_mode)), entry.path
        else:  # a file, or a link that is sent as the file that it leads to
            with contextlib.suppress(FileNotFoundError):  # it has vanished, as an editor's temporary file does
                yield describe(entry.path, name), entry.path


def describe_link(root: str, name: str) -> InputSymlink | None:
    """Return the entry for the link `name` in the project `root`.

    Returns None for a link to a file outside the project, because that file is sent in its place.
    A link to an outside directory stays a link: it usually leads to data that the node has at the same path.
    Raises OSError.
    """
    path = os.path.join(root, name)
    target = os.readlink(path)
    if link_stays_inside(name, target):
        return InputSymlink(name, target)

    # An absolute or roundabout target may still be in the project.
    folder = os.path.dirname(path)
    absolute_target = os.path.join(folder, target)
    resolved = os.path.normpath(resolve_folders(absolute_target))  # follows all links but the last name
    if f"{resolved}/".startswith(f"{root}/"):
        return InputSymlink(name, os.path.relpath(resolved, folder))

    if os.path.isfile(path):
        return None
    return InputSymlink(name, absolute_target)


def _scan_link(path: str, name: str, root: str, describe: FileDescriber) -> InputEntry:
    """Return the entry for a link in the input directory `root`: the link, or the outside file that it leads to."""
    target = os.readlink(path)
    if link_stays_inside(os.path.relpath(path, root), target):
        return InputSymlink(name, target)
    if os.path.isfile(path):
        return describe(path, name)
    where = "a directory outside the input" if os.path.isdir(path) else "a missing file"
    raise InputError(
        f"{clean(path, 300)} is a link to {where}", hint="pass the target as a separate input, or remove the link"
    )


def describe_with(digest: DigestFunction) -> FileDescriber:
    """Return a function that makes the entry for a file, with the digest and the status that `digest` returns."""

    def describe(path: str, name: str) -> InputFile:
        checksum, status = digest(path)
        permissions = stat.S_IMODE(status.st_mode) & 0o777  # without setuid, setgid and the sticky bit
        mode = permissions | stat.S_IRUSR  # its owner can always read it
        mtime = max(0, status.st_mtime_ns)  # a time before 1970 becomes 1970
        return InputFile(name, mode, digest=checksum, size=status.st_size, mtime=mtime)

    return describe


def read_start(stream: BinaryIO, size: int) -> Iterator[bytes]:
    """Yield the first `size` bytes of a file, in pieces."""
    stream.seek(0)
    while size:
        piece = stream.read(min(size, CHUNK_BYTES))
        if not piece:
            return
        size -= len(piece)
        yield piece


def read_stable[Read](path: str, how: Callable[[Iterator[bytes]], Read]) -> tuple[Read, os.stat_result]:
    """Call `how` with the pieces of a regular file, and return its result and the file's status.

    This tries again if the file changes meanwhile. A file that only grows, such as a log, is taken as it was at the
    start. Raises InputError or OSError.
    """
    for _ in range(READ_ATTEMPTS):
        with open_nonblocking(path) as stream:
            before = os.fstat(stream.fileno())
            if not stat.S_ISREG(before.st_mode):
                raise InputError(f"{clean(path, 300)} is not a file, directory or link")
            result = how(read_start(stream, before.st_size))
            after = os.fstat(stream.fileno())
            if _fingerprint(before) == _fingerprint(after):
                return result, before
            # If the file has grown, read its old part again to see whether that is unchanged.
            if after.st_size > before.st_size and how(read_start(stream, before.st_size)) == result:
                return result, before
    raise make_unstable_error(path)


def open_nonblocking(path: str) -> FileIO:
    """Open a file for reading, without blocking if it is a pipe."""
    return FileIO(os.open(path, os.O_RDONLY | os.O_CLOEXEC | os.O_NONBLOCK | os.O_NOCTTY))


def make_unstable_error(path: str) -> InputError:
    return InputError(f"{clean(path, 300)} keeps changing while it is read")


def translate_error(error: OSError, path: str) -> InputError:
    """Return the InputError for an error that occurred while `path` was read."""
    name = error.filename if isinstance(error.filename, str) else path
    reason = (error.strerror or str(error)).lower()
    return InputError(f"input {clean(name, 300)}: {reason}")


class DigestCache:
    """A `DigestFunction` that reads a file only if it has changed. `folder` is where its database is.

    Calling it and `stop` are thread-safe. Call `load`, `save` and `close` from a single thread.
    """

    def __init__(self, folder: Path | None = None) -> None:
        self._folder = folder
        self._lock = threading.Lock()
        self._known: dict[str, tuple[str, str]] = {}
        """The fingerprint and the digest of each path."""
        self._new: dict[str, tuple[str, str]] = {}
        """Those that `save` has to store."""
        self._database: Database | None = None
        self._opened = False
        """Whether we have tried to open the database. After a failure, we do without it."""
        self._version = -1
        """The database's version at the last `load`. It changes whenever another connection has written."""
        self._newest = 0
        """Timestamp of the newest digest loaded from disk."""
        self._stop = threading.Event()

    def load(self) -> None:
        """Load digests that other processes stored. Errors are ignored, since they only cost time."""
        with contextlib.suppress(StateError):
            if not self._opened:
                self._opened = True
                self._database = Database.open("digests", MIGRATIONS, self._folder, replace_damaged=True)
            if self._database is None:
                return
            version = self._database.version()
            if version == self._version:
                return
            self._version = version

            rows = self._database.rows("SELECT path, print, digest, seen FROM digest WHERE seen >= ?", (self._newest,))
            with self._lock:
                for path, fingerprint, digest, seen in rows:
                    self._known[os.fsdecode(path)] = fingerprint, digest
                    self._newest = max(self._newest, seen)

    def save(self) -> None:
        """Store the new digests of large files, and delete expired ones. Errors are ignored."""
        with self._lock:
            new = self._new
            self._new = {}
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
        """Raise InputError if `stop` was called."""
        if self._stop.is_set():
            raise InputError("reading the inputs was stopped")

    def hash_pieces(self, pieces: Iterable[bytes]) -> str:
        """Return their SHA-256. Raises like `check`."""
        digest = hashlib.sha256()
        for piece in pieces:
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
        """Return a file's digest and status, from the cache if possible. Raises InputError or OSError."""
        status = os.stat(path)
        with self._lock:
            known = self._known.get(path)
        if known:
            fingerprint, digest = known
            if fingerprint == _fingerprint(status):
                return digest, status

        digest, status = read_stable(path, self.hash_pieces)
        age = time.time() - max(status.st_mtime, status.st_ctime)
        if age > _MIN_AGE:
            with self._lock:
                if len(self._known) >= _MAX_CACHED:
                    self._known.clear()
                self._known[path] = _fingerprint(status), digest
                if status.st_size >= MIN_STORED_BYTES:
                    self._new[path] = self._known[path]
        return digest, status


def _fingerprint(stat: os.stat_result) -> str:
    return f"{stat.st_dev} {stat.st_ino} {stat.st_size} {stat.st_mtime_ns} {stat.st_ctime_ns}"
