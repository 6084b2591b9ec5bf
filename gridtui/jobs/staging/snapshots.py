"""Snapshot inputs at submission, so that all jobs of a submission get the same content.

Layout of `<state>/jobs/inputs`:

    objects/<SHA-256>      file contents, shared by all snapshots
    snapshots/<SHA-256>    names, modes, digests and times as JSON, named by its own digest
    new-*/                 copies in progress
    lock                   shared from taking a snapshot until the queue refers to it; exclusive for `prune`
"""

from __future__ import annotations

import contextlib
import ctypes
import errno
import fcntl
import hashlib
import json
import os
import shutil
from collections.abc import AsyncIterator, Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import replace
from io import FileIO
from itertools import zip_longest
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import TYPE_CHECKING

from ..._base import platform
from ..._base.store import files
from ...errors import GridtuiError, InputError, StateError
from ..model import Input
from .model import InputDirectory, InputEntry, InputFile, InputSymlink
from .scanner import (
    CHUNK_BYTES,
    MIN_STORED_BYTES,
    READ_ATTEMPTS,
    DigestCache,
    make_unstable_error,
    open_nonblocking,
    read_stable,
    scan_inputs,
)

if TYPE_CHECKING:
    from ..spec.submission import Submission

MAX_COPY_BYTES = 64 << 20
"""Bytes. For larger files only the digest and the path are stored."""
DIRECTORIES = ("objects", "snapshots")
RESUBMIT_HINT = "submit the job again, or use --late-inputs"
_MAX_FSYNCS = 50
"""For more files, one syncfs is faster than an fsync each, although it also flushes unrelated data."""
_FICLONE = 0x40049409
"""ioctl_ficlone(2): a copy-on-write copy on btrfs, XFS and bcachefs."""
_LOCK_RETRY = 0.02
"""Seconds between attempts to take the lock."""


@contextlib.asynccontextmanager
async def attach_snapshots(submissions: Sequence[Submission]) -> AsyncIterator[list[Submission]]:
    """Yield the submissions with snapshots; queue them within the context. Raises like `take_snapshots`.

    Late inputs get no snapshot. If a submission has dependencies or a missing input, the snapshot is taken when its first job can start.
    """
    wanted = [submission.spec.inputs if _can_snapshot_now(submission) else () for submission in submissions]
    async with take_snapshots(wanted) as found:
        yield [
            replace(submission, spec=replace(submission.spec, snapshot=found[inputs]))
            for submission, inputs in zip(submissions, wanted, strict=True)
        ]


def _can_snapshot_now(submission: Submission) -> bool:
    late = submission.spec.late_inputs or submission.after or submission.follows
    return not late and all(os.path.exists(item.path) for item in submission.spec.inputs)


@contextlib.asynccontextmanager
async def take_snapshots(wanted: Iterable[tuple[Input, ...]]) -> AsyncIterator[Mapping[tuple[Input, ...], str]]:
    """Take a snapshot of each set of inputs ("" for an empty set). `prune` is locked out within the context.

    Raises InputError, or StateError if they cannot be stored. Cancelling stops the reading.
    """
    found = dict.fromkeys(wanted, "")
    to_scan = [inputs for inputs in found if inputs]
    if not to_scan:
        yield found
        return
    import asyncio

    root = _root()
    for name in DIRECTORIES:
        with files.translate_errors(root / name, "be made"):
            (root / name).mkdir(mode=0o700, parents=True, exist_ok=True)
    with _lock(root) as try_lock:
        while not try_lock(fcntl.LOCK_SH):  # noqa: ASYNC110 (another process has it)
            await asyncio.sleep(_LOCK_RETRY)
        digests = DigestCache()
        try:
            found |= await asyncio.to_thread(_take, root, to_scan, digests)
        finally:
            digests.stop()
        yield found


def load(snapshot: str) -> tuple[tuple[InputEntry, ...], dict[str, str]]:
    """Return a snapshot in the format of `scan_inputs`. Raises InputError."""
    root = _root()
    try:
        document = files.read_json(root / "snapshots" / snapshot)
    except StateError as error:
        raise InputError(error.message, hint=RESUBMIT_HINT) from error
    if document is None:
        raise InputError("the inputs of the job are no longer stored", hint=RESUBMIT_HINT)
    input_files = [
        InputFile(name, mode, digest, size, mtime)
        for (name, mode, digest, size), mtime in zip_longest(document["files"], document.get("times", ()))
    ]
    folders, links = (
        (InputDirectory(*entry) for entry in document["folders"]),
        (InputSymlink(*entry) for entry in document["links"]),
    )
    sources = {file.digest: f"{root}/objects/{file.digest}" for file in input_files}
    return (*folders, *input_files, *links), sources | document["sources"]


def list_files(snapshot: str) -> list[InputFile] | None:
    """Return the files of a snapshot for display; None if it is not stored."""
    with contextlib.suppress(InputError):
        return [entry for entry in load(snapshot)[0] if isinstance(entry, InputFile)]
    return None


def prune(needed: Callable[[], Mapping[str, bool]]) -> None:
    """Remove unused snapshots and objects. Does nothing on errors or during a submission. Blocks.

    `needed` returns the referenced snapshots, and whether a job can still start with each. If none can, only names and digests remain.
    """
    root = _root()
    if not root.exists():
        return
    with contextlib.suppress(OSError, GridtuiError), _lock(root) as try_lock:
        if not try_lock(fcntl.LOCK_EX):
            return
        referenced = needed()
        used = set[str]()
        for name in os.listdir(root / "snapshots"):
            if name not in referenced:
                os.unlink(root / "snapshots" / name)
            elif referenced[name]:
                used.update(load(name)[1])
        for name in os.listdir(root / "objects"):
            if name not in used:
                os.unlink(root / "objects" / name)
        for left in root.glob("new-*"):  # left by killed processes
            shutil.rmtree(left, ignore_errors=True)


def _root() -> Path:
    return files.ensure_state_dir() / "jobs" / "inputs"


@contextlib.contextmanager
def _lock(root: Path) -> Iterator[Callable[[int], bool]]:
    """Yield a function that tries to take the lock, shared or exclusive. The lock is released on exit."""
    with files.translate_errors(root / "lock", "be opened"):
        handle = os.open(root / "lock", os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, 0o600)

    def try_lock(how: int) -> bool:
        with files.translate_errors(root / "lock", "be locked"), contextlib.suppress(BlockingIOError):
            fcntl.flock(handle, how | fcntl.LOCK_NB)
            return True
        return False

    try:
        yield try_lock
    finally:
        os.close(handle)


def _take(root: Path, wanted: Iterable[tuple[Input, ...]], digests: DigestCache) -> dict[tuple[Input, ...], str]:
    """Scan inputs and store new content, all or nothing."""
    try:
        with _explain_write_errors(root):
            folder = TemporaryDirectory(prefix="new-", dir=root, ignore_cleanup_errors=True)
        with folder as new:
            copies = _SnapshotWriter(root, Path(new), digests)
            found = {inputs: copies.store("snapshots", _serialise(*scan_inputs(inputs, copies))) for inputs in wanted}
            copies.publish()
            return found
    finally:
        digests.close()


class _SnapshotWriter:
    """A digest function that also copies each new content."""

    def __init__(self, root: Path, new: Path, digests: DigestCache) -> None:
        self._root, self._new, self._digests = root, new, digests
        self._written: set[str] = set()
        """Names in `new` that `publish` moves to `root`."""
        with _explain_write_errors(root):
            for name in DIRECTORIES:
                (new / name).mkdir()

    def __call__(self, path: str) -> tuple[str, os.stat_result]:
        self._digests.check()
        if os.stat(path).st_size < MIN_STORED_BYTES:
            # Read only once: with 10,000 small files, opening them takes most of the time.
            content, stat = read_stable(path, FileIO.readall)
            return self.store("objects", content), stat
        self._digests.load()
        for _ in range(READ_ATTEMPTS):
            digest, stat = self._digests(path)
            if stat.st_size > MAX_COPY_BYTES or self._is_stored(f"objects/{digest}") or self._copy(path, digest):
                return digest, stat
        raise make_unstable_error(path)

    def store(self, folder: str, content: bytes) -> str:
        """Store content and return its digest."""
        digest = hashlib.sha256(content).hexdigest()
        name = f"{folder}/{digest}"
        if not self._is_stored(name):
            with _explain_write_errors(self._root), open(f"{self._new}/{name}", "wb") as copy:
                copy.write(content)
            self._written.add(name)
        return digest

    def _is_stored(self, name: str) -> bool:
        return name in self._written or os.path.exists(f"{self._root}/{name}")

    def _copy(self, path: str, digest: str) -> bool:
        """Copy a file. Return False if it no longer has this digest."""
        name = f"objects/{digest}"
        with (
            open_nonblocking(path) as source,
            _explain_write_errors(self._root),
            FileIO(f"{self._new}/{name}", "w+") as copy,
        ):
            if not _clone(source.fileno(), copy.fileno()):
                shutil.copyfileobj(source, copy, CHUNK_BYTES)
            copy.seek(0)
            if self._digests.hash_stream(copy) != digest:
                return False
        self._written.add(name)
        return True

    def publish(self) -> None:
        """Sync the copies to disk, then move them into the store."""
        with _explain_write_errors(self._root):
            if len(self._written) > _MAX_FSYNCS and platform.LINUX:
                _sync(f"{self._new}", ctypes.CDLL(None, use_errno=True).syncfs)
            else:
                for name in self._written:
                    _sync(f"{self._new}/{name}")
            for name in self._written:
                os.replace(f"{self._new}/{name}", f"{self._root}/{name}")
            for name in DIRECTORIES:
                _sync(f"{self._root}/{name}")


def _clone(source: int, copy: int) -> bool:
    try:
        return platform.LINUX and not fcntl.ioctl(copy, _FICLONE, source)
    except OSError:
        return False


def _sync(path: str, sync: Callable[[int], int | None] = os.fsync) -> None:
    handle = os.open(path, os.O_RDONLY | os.O_CLOEXEC)
    try:
        if sync(handle):
            raise OSError(ctypes.get_errno(), os.strerror(ctypes.get_errno()))
    finally:
        os.close(handle)


def _serialise(entries: Sequence[InputEntry], sources: Mapping[str, str]) -> bytes:
    """Serialise a snapshot. ASCII escapes preserve names that are not UTF-8."""
    files = [entry for entry in entries if isinstance(entry, InputFile)]
    document = {
        "schema": 1,
        "folders": [(entry.name, entry.mode) for entry in entries if isinstance(entry, InputDirectory)],
        "files": [(file.name, file.mode, file.digest, file.size) for file in files],
        "links": [(entry.name, entry.target) for entry in entries if isinstance(entry, InputSymlink)],
        # Files too large to copy. Resolve links now, since they may change.
        "sources": {
            file.digest: os.path.realpath(sources[file.digest]) for file in files if file.size > MAX_COPY_BYTES
        },
    }
    if times := [file.mtime for file in files if file.mtime is not None]:
        document["times"] = times
    return json.dumps(document, separators=(",", ":")).encode()


@contextlib.contextmanager
def _explain_write_errors(path: Path) -> Iterator[None]:
    """Translate write errors into StateError with a hint."""
    try:
        with files.translate_errors(path, "hold a copy of the inputs"):
            yield
    except StateError as error:
        if isinstance(error.__cause__, OSError) and error.__cause__.errno in (errno.ENOSPC, errno.EDQUOT):
            error.hint += ", or submit with --late-inputs"
        raise
