"""Snapshot inputs at submission, so that all jobs of a submission get the same content.

Layout of `<state>/jobs/inputs`:

    objects/<SHA-256>      file contents, shared by all snapshots
    snapshots/<SHA-256>    names, modes, digests and times as JSON, named by its own digest
    new-*/                 copies in progress
    lock                   shared from taking a snapshot until the queue refers to it; exclusive for `prune`

A digest is the SHA-256 of a content. A large file gets no copy in `objects/`; the snapshot has its path in `sources`.

A workspace is a project's lasting directory on a node. The snapshot for one has version 2. It has `notes`
(workspaces/scan.py), and lists `parts` in place of files. Each part is a snapshot that the runs of a project can share.
A data set is a path given to `--data`. It has a snapshot of its own, whose id is in the project's notes.

A project's snapshot may lack copies for a while, if its job has started at once (workspaces/head_start.py).

A job with late inputs (`--late-inputs`) gets no snapshot at submission: its inputs are read when it starts.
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
import time
import zlib
from collections.abc import AsyncIterator, Callable, Container, Iterable, Iterator, Mapping, Sequence
from dataclasses import replace
from functools import lru_cache
from itertools import zip_longest
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import TYPE_CHECKING, Any, cast

from ..._base import platform
from ..._base.store import files
from ...errors import GridtuiError, InputError, StateError
from ...model import clean
from ..model import PROJECT_INPUT, Input, Spec, get_checkout, uses_workspace, with_checkout
from . import secret_files
from .model import InputDirectory, InputEntry, InputFile, InputSymlink
from .scanner import (
    MAX_COPY_BYTES,
    MIN_STORED_BYTES,
    READ_ATTEMPTS,
    DigestCache,
    make_unstable_error,
    open_nonblocking,
    read_stable,
    read_start,
    scan_inputs,
)

if TYPE_CHECKING:
    from ..spec.submission import Submission
    from ..workspaces.reader import Destination, FileTree
    from ..workspaces.scan import ProjectSource

    SnapshotSource = tuple[Input, ...] | ProjectSource

DIRECTORIES = ("objects", "snapshots")
RESUBMIT_HINT = "submit the job again, or use --late-inputs"
_MAX_FSYNCS = 50
"""For more files, one syncfs is faster than an fsync each, although it also flushes unrelated data."""
_FICLONE = 0x40049409
"""ioctl_ficlone(2): a copy-on-write copy on btrfs, XFS and bcachefs."""
_PART_ENTRIES = 256
"""The average number of entries in a part."""
_SCAN_LOCK_TIMEOUT = 86400
"""Seconds to wait while another process scans the same project."""
_PRUNE_INTERVAL = 600
"""Seconds between two runs of `prune`, if there are workspaces.

Each `gridtui run` starts a dispatcher, which would otherwise read the lists of all their files.
"""
_SPARE_BYTES = 1 << 20
"""The space that `add_copies` leaves for the queue."""
_LOCK_RETRY = 0.02
"""Seconds between attempts to take the lock."""


class SnapshotError(InputError):
    """A content of a snapshot no longer exists on this machine. That concerns all jobs that have this snapshot."""


@contextlib.asynccontextmanager
async def attach_snapshots(
    submissions: Sequence[Submission], left_out: Sequence[frozenset[str]] = (), destination: Destination | None = None
) -> AsyncIterator[list[Submission]]:
    """Yield copies of the submissions that have the id of their snapshot, and their project's git commit.

    Put the copies into the queue within the context, because afterwards `prune` removes a snapshot that no job refers
    to. Secret files are noted first, so that they are left out of folders. Raises like `take_snapshots`.

    Late inputs get no snapshot. If a submission has dependencies or a missing input, the snapshot is taken when its
    first job can start.

    `left_out` has for each submission the names, relative to its project's root, that its workspace must not get.
    `destination` may take a project's contents in place of the copies.
    """
    import asyncio

    secrets: set[str] = set()
    for submission in submissions:
        secrets.update(submission.spec.secret_files)
    if secrets:
        await asyncio.to_thread(remember_secret_files, secrets)

    # If the snapshot has to wait, the source is an empty tuple. `take_snapshots` gives that the id "".
    sources = [find_source(submission.spec) if _can_snapshot_now(submission) else () for submission in submissions]
    for position, names in enumerate(left_out):
        if names and sources[position]:
            sources[position] = cast("ProjectSource", sources[position])._replace(left_out=names)
    # Ask git while the files are read.
    commits_task = asyncio.create_task(asyncio.to_thread(_describe_commits, submissions))
    try:
        async with take_snapshots(sources, destination) as snapshots:
            commits = await commits_task
            if await asyncio.to_thread(_is_any_rescanned, snapshots):  # the branch may be another one by now
                commits = await asyncio.to_thread(_describe_commits, submissions)
            ready = []
            for submission, source, (commit, is_dirty) in zip(submissions, sources, commits, strict=True):
                spec = replace(submission.spec, snapshot=snapshots[source])
                old = get_checkout(spec)
                if (commit, is_dirty) != (old.commit, old.is_dirty):  # a copy is slow, and there may be thousands
                    spec = with_checkout(spec, commit=commit, is_dirty=is_dirty)
                ready.append(replace(submission, spec=spec))
            yield ready
    finally:
        was_running = commits_task.cancel()
        if not was_running:
            commits_task.exception()  # fetch its error, if any, or asyncio would warn that nobody has looked at it


def _is_any_rescanned(snapshots: Mapping[SnapshotSource, str]) -> bool:
    """Whether one of these snapshots is of a project that has changed while it was first read."""
    of_projects = [snapshot for source, snapshot in snapshots.items() if hasattr(source, "root")]
    return any(read_notes(snapshot).get("rescanned") for snapshot in of_projects)


def remember_secret_files(paths: Iterable[str]) -> None:
    """Note files that were given to `--secret-file`, so that no later job gets them as a part of a folder."""
    from ..secrets import list_variables

    secret_files.remember({path: list_variables(path) for path in paths})


def _describe_commits(submissions: Sequence[Submission]) -> list[tuple[str, bool]]:
    """Return the result of `find_commit` for each submission."""
    projects = {submission.spec.project for submission in submissions}
    commits = {project: find_commit(project) for project in projects}
    return [commits[submission.spec.project] for submission in submissions]


def find_commit(project: str) -> tuple[str, bool]:
    """Return a project's git commit, and whether tracked files differ from that. Blocks.

    The commit is "" if there is no project or no repository, or if git fails.
    """
    if project:
        # Jobs without a project do not pay for these imports.
        from ..workspaces.git import describe_commit
        from .ignore import is_sent

        with contextlib.suppress(InputError):  # a job can run without git; `job submit` warns of the error
            if is_sent(project):  # the home directory and its parents never go to nodes
                return describe_commit(project)
    return "", False


def find_source(spec: Spec) -> SnapshotSource:
    """Return what a job's snapshot is taken of: its project if it runs in a workspace, and else its inputs."""
    if not uses_workspace(spec):
        return spec.inputs
    from ..workspaces.scan import ProjectSource

    return ProjectSource.of(spec)


def _can_snapshot_now(submission: Submission) -> bool:
    """Whether a submission's inputs are to be read now, and all exist. A job that it waits for may still write them."""
    has_dependencies = submission.after or submission.follows
    is_read_later = submission.spec.late_inputs or has_dependencies
    return not is_read_later and all(os.path.exists(item.path) for item in submission.spec.inputs)


@contextlib.asynccontextmanager
async def take_snapshots(
    wanted: Iterable[SnapshotSource], destination: Destination | None = None
) -> AsyncIterator[Mapping[SnapshotSource, str]]:
    """Take a snapshot of each source, and yield their ids. The id is "" for a source without inputs.

    `prune` is locked out within the context. Raises InputError, or StateError if the snapshots cannot be stored.
    Cancelling stops the reading.
    """
    snapshots = dict.fromkeys(wanted, "")
    to_scan = [inputs for inputs in snapshots if inputs]
    if not to_scan:
        yield snapshots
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
            snapshots |= await asyncio.to_thread(_take, root, to_scan, digests, destination)
        finally:
            digests.stop()  # after a cancellation, this makes the thread end
        yield snapshots


def load(snapshot: str) -> tuple[Sequence[InputEntry], dict[str, str]]:
    """Return the entries of a snapshot, parents first, and a local path for each digest. Raises InputError."""
    root = _root()
    document = _read(root, snapshot)
    if "parts" not in document:
        entries, copied, uncopied = _parse(root, document)
        return entries, copied | uncopied

    all_entries: list[InputEntry] = []
    all_copied: dict[str, str] = {}
    all_uncopied: dict[str, str] = {}
    for part in document["parts"]:
        entries, copied, uncopied = _load_part(root, part)
        all_entries += entries
        all_copied |= copied
        all_uncopied |= uncopied
    # If one part has a copy of a content and another has none, use the copy.
    return all_entries, all_uncopied | all_copied


def read_notes(snapshot: str) -> dict[str, Any]:
    """Return what a workspace's snapshot has besides files. Raises InputError."""
    return dict(_read(_root(), snapshot).get("notes", {}))


def load_relative(spec: Spec) -> dict[str, InputEntry]:
    """Return the entries of a job's snapshot, by names relative to the folder in which it starts. Raises InputError."""
    if not spec.snapshot:
        return {}
    entries, _ = load(spec.snapshot)
    # The names of the entries, and this folder, are relative to the project's root. If the job starts in `src`, then
    # `src/main.c` becomes `main.c`, and `README` becomes `../README`.
    folder = get_checkout(spec).folder
    if not folder:
        return {entry.name: entry for entry in entries}

    prefixes: dict[str, str] = {}  # relpath is slow, so call it once per directory
    by_name = {}
    for entry in entries:
        parent, _, name = entry.name.rpartition("/")
        if parent not in prefixes:
            relative = os.path.relpath(f"/{parent}", f"/{folder}")
            prefixes[parent] = "" if relative == "." else f"{relative}/"
        by_name[prefixes[parent] + name] = entry
    return by_name


def split_entries(entries: Iterable[InputEntry]) -> Iterator[list[InputEntry]]:
    """Sort entries by name, and split them into parts.

    Whether a part ends after an entry depends only on the hash of its name. So a new file changes only one part.
    """
    part = []
    for entry in sorted(entries, key=lambda entry: entry.name):
        part.append(entry)
        name_hash = zlib.crc32(entry.name.encode("utf-8", "surrogateescape"))
        if name_hash % _PART_ENTRIES == 0:
            yield part
            part = []
    yield part


def _read(root: Path, snapshot: str) -> dict[str, Any]:
    """Return the JSON document of a snapshot. Raises InputError."""
    # Without a migration, `read_json` accepts only version 1. To accept version 2 as well, it needs a migration from 1
    # to 2. We can read both versions, so that migration changes nothing.
    migrations = [lambda document: document]
    try:
        document = files.read_json(root / "snapshots" / snapshot, migrations)
    except StateError as error:
        raise InputError(error.message, hint=RESUBMIT_HINT) from error
    if document is None:
        raise SnapshotError("the inputs of the job are no longer stored", hint=RESUBMIT_HINT)
    return dict(document)


@lru_cache(maxsize=1024)
def _load_part(root: Path, part: str) -> tuple[tuple[InputEntry, ...], dict[str, str], dict[str, str]]:
    """Read a part of a snapshot, and return what `_parse` does. Callers must not change the cached result."""
    return _parse(root, _read(root, part))


def _parse(root: Path, document: Mapping[str, Any]) -> tuple[tuple[InputEntry, ...], dict[str, str], dict[str, str]]:
    """Return a document's entries, and two mappings from digest to path: for contents with a copy, and without one."""
    # `_serialise` writes the document. It may lack `times`, and then each mtime is None.
    input_files = [
        InputFile(name, mode, digest, size, mtime)
        for (name, mode, digest, size), mtime in zip_longest(document["files"], document.get("times", ()))
    ]
    folders = [InputDirectory(*row) for row in document["folders"]]
    links = [InputSymlink(*row) for row in document["links"]]

    objects = f"{root}/objects/"
    uncopied = document["sources"]
    copied = {file.digest: objects + file.digest for file in input_files if file.digest not in uncopied}
    return (*folders, *input_files, *links), copied, uncopied


def list_files(snapshot: str) -> list[InputFile] | None:
    """Return the files of a snapshot for display; None if it is not stored."""
    with contextlib.suppress(InputError):
        return [entry for entry in load(snapshot)[0] if isinstance(entry, InputFile)]
    return None


def repair(snapshot: str, inputs: Sequence[Input], project_root: str = "") -> None:
    """Replace each damaged or missing copy of a snapshot from the user's file.

    The user's file is looked for among the job's `inputs`, and below `project_root` if the job runs in a workspace.
    This reads all copies, so call it only after an error. Raises InputError if such a file has changed meanwhile.
    Blocks.
    """
    entries, paths_by_digest = load(snapshot)
    objects = _root() / "objects"
    originals = _list_originals(project_root)

    digests = DigestCache()
    lost = []
    for entry in entries:
        if not isinstance(entry, InputFile):
            continue
        copy = objects / entry.digest
        has_copy = paths_by_digest[entry.digest] == str(copy)  # a large file has none
        if project_root and not copy.exists():  # `add_copies` makes those that the job needs
            continue
        if not has_copy or _is_intact(str(copy), entry.digest, digests):
            continue
        candidates = (originals.get(entry.digest, ""), *_locate_input(entry.name, inputs, project_root))
        if not _restore_copy(copy, entry, candidates):
            lost.append(entry.name)
    if lost:
        raise InputError(
            f"the stored copy of {clean(lost[0], 200)} is damaged, and the file has changed since the submission",
            hint="submit the job again",
        )


def add_copies(
    snapshot: str,
    inputs: Sequence[Input],
    project_root: str,
    wanted: Container[str] | None = None,
    on_progress: Callable[[int, int], None] = lambda done_bytes, total_bytes: None,
) -> dict[str, str]:
    """Make the copies that a project's snapshot lacks, or those with the `wanted` digests, from the user's files.

    Returns the names, by digest, of the files that have changed meanwhile. Raises InputError or StateError. Blocks.
    The copies are not synced, because whoever uses one verifies it.
    """
    root = _root()
    entries, paths_by_digest = load(snapshot)
    stored = set(os.listdir(root / "objects"))
    missing = {}
    for entry in entries:
        if not isinstance(entry, InputFile) or entry.digest in stored:
            continue
        is_wanted = wanted is None or entry.digest in wanted
        if is_wanted and paths_by_digest[entry.digest] == f"{root}/objects/{entry.digest}":
            missing[entry.digest] = entry
    if not missing:
        return {}

    originals = _list_originals(project_root)
    total_bytes = sum(entry.size for entry in missing.values())
    done_bytes = 0
    changed = {}
    with _lock(root) as try_lock, _explain_write_errors(root):
        while not try_lock(fcntl.LOCK_SH):
            time.sleep(_LOCK_RETRY)
        with TemporaryDirectory(prefix="new-", dir=root, ignore_cleanup_errors=True) as new:
            for digest, entry in missing.items():
                on_progress(done_bytes, total_bytes)
                done_bytes += entry.size
                candidates = (originals.get(digest, ""), *_locate_input(entry.name, inputs, project_root))
                content = _find_content(candidates, entry)
                if content is None:
                    changed[digest] = entry.name
                    continue
                if shutil.disk_usage(new).free < total_bytes - done_bytes + entry.size + _SPARE_BYTES:
                    raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))  # a part would only fill the disk
                Path(new, digest).write_bytes(content)
                os.replace(f"{new}/{digest}", f"{root}/objects/{digest}")
    return changed


def _list_originals(project_root: str) -> dict[str, str]:
    """Return a path for each digest of a project's last scan, which knows a file even if the user has renamed it."""
    from ..workspaces.record import ProjectRecord

    last_scan = ProjectRecord(project_root).read_digests() if project_root else {}
    return {digest: path for path, (_status, digest, _mtime) in last_scan.items()}


def _is_intact(path: str, digest: str, digests: DigestCache) -> bool:
    """Whether a file can be read, and has this digest."""
    with contextlib.suppress(OSError, InputError):
        actual_digest, _status = digests(path)
        return actual_digest == digest
    return False


def _locate_input(name: str, inputs: Sequence[Input], project_root: str) -> Iterator[str]:
    """Yield the local paths from which the entry `name` of a snapshot may have come.

    An input has a local `path`, and the `name` that it gets in the snapshot. For the path `/srv/raw` with the name
    `data`, the entry `data/a.csv` comes from `/srv/raw/a.csv`.
    """
    if project_root:
        yield os.path.join(project_root, name)
    for item in inputs:
        if item.name == PROJECT_INPUT:  # the names of its files have no prefix
            yield os.path.join(item.path, name)
        elif Path(name).is_relative_to(item.name):
            yield item.path + name.removeprefix(item.name)


def _restore_copy(copy: Path, entry: InputFile, paths: Iterable[str]) -> bool:
    """Write a copy anew from the first of the paths that has the entry's content. Returns whether that worked.

    If none has it, the copy is removed, so that the next snapshot of that content stores it again.
    """
    with contextlib.suppress(OSError, StateError):
        copy.unlink(missing_ok=True)
        content = _find_content(paths, entry)
        if content is not None:
            files.write(copy, content)
            return True
    return False


def _find_content(paths: Iterable[str], entry: InputFile) -> bytes | None:
    """Return the entry's content if one of these files begins with it, as a log does that has grown."""
    for path in paths:
        with contextlib.suppress(OSError), open_nonblocking(path) as stream:
            content = b"".join(read_start(stream, entry.size))
            if hashlib.sha256(content).hexdigest() == entry.digest:
                return content
    return None


def prune(needed: Callable[[], Mapping[str, bool]]) -> None:
    """Remove unused snapshots and objects. Does nothing on errors or during a submission. Blocks.

    `needed` returns the snapshots that jobs refer to, and for each whether a job can still start with it. If no job
    can, the snapshot's document stays, but not its objects. The latest snapshot of each project in use stays as well.
    """
    from ..workspaces.record import list_recent_snapshots

    root = _root()
    if not root.exists():
        return
    with contextlib.suppress(OSError, GridtuiError), _lock(root) as try_lock:
        if not try_lock(fcntl.LOCK_EX):
            return

        recent = dict.fromkeys(list_recent_snapshots(), True)  # True, so that they keep their objects
        if recent:
            # Reading the file lists of projects is slow, so do it only now and then.
            seconds_since_pruning = time.time() - (root / "lock").stat().st_mtime
            if 0 < seconds_since_pruning < _PRUNE_INTERVAL:  # it is negative if the clock was set back
                return
        os.utime(root / "lock")  # the time of this file is that of the last pruning

        stored = set(os.listdir(root / "snapshots"))
        used_snapshots, used_objects = _find_used(root, stored, {**needed(), **recent})
        for name in stored - used_snapshots:
            os.unlink(root / "snapshots" / name)
        for name in os.listdir(root / "objects"):
            if name not in used_objects:
                os.unlink(root / "objects" / name)
        for leftover in root.glob("new-*"):  # left by killed processes
            shutil.rmtree(leftover, ignore_errors=True)


def _find_used(root: Path, stored: set[str], referenced: Mapping[str, bool]) -> tuple[set[str], set[str]]:
    """Return the snapshots that must stay, including parts and data sets, and the objects that must stay.

    `referenced` says for each snapshot whether a job can still start with it. Only then does it need its objects.
    """
    snapshots: set[str] = set()
    objects: set[str] = set()
    # Snapshots share parts, and each part is visited only once. If any snapshot that can start has the part, that visit
    # must keep its objects. So those snapshots are sorted to the end of the list, where `pop` takes them first.
    pending = sorted(referenced.items(), key=lambda pair: pair[1])
    while pending:
        name, can_start = pending.pop()
        if name not in stored or name in snapshots:
            continue
        snapshots.add(name)

        document = _read(root, name)
        data_sets = document.get("notes", {}).get("data", {})
        children = [*document.get("parts", ()), *data_sets.values()]
        pending += [(child, can_start) for child in children]
        if can_start:
            objects.update(digest for _, _, digest, _ in document.get("files", ()))
    return snapshots, objects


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


def _take(
    root: Path, wanted: Iterable[SnapshotSource], digests: DigestCache, destination: Destination | None
) -> dict[SnapshotSource, str]:
    """Take a snapshot of each source, and return their ids. New contents are stored all together or not at all."""
    try:
        with _explain_write_errors(root):
            folder = TemporaryDirectory(prefix="new-", dir=root, ignore_cleanup_errors=True)
        with folder as new:
            writer = _SnapshotWriter(root, Path(new), digests, destination)
            snapshots = {source: writer.take(source) for source in wanted}
            writer.publish()
            return snapshots
    finally:
        digests.close()


class _SnapshotWriter:
    """Writes snapshots and new contents to the temporary directory `new`, until `publish` moves them to `root`."""

    def __init__(self, root: Path, new: Path, digests: DigestCache, destination: Destination | None) -> None:
        self._destination = destination
        self._root = root
        self._new = new
        self._digests = digests
        self._written: set[str] = set()
        """Names in `new` that `publish` moves to `root`."""
        with _explain_write_errors(root):
            for name in DIRECTORIES:
                (new / name).mkdir()

    def take(self, source: SnapshotSource) -> str:
        """Take a snapshot, and return its id."""
        from ..workspaces.scan import ProjectSource

        if isinstance(source, ProjectSource):
            return self._take_project(source)

        entries, sources = scan_inputs(source, self._hash_and_copy)
        large = {file.digest for file in entries if isinstance(file, InputFile) and file.size > MAX_COPY_BYTES}
        # Resolve links now, since they may change.
        uncopied = {digest: os.path.realpath(sources[digest]) for digest in large}
        return self.store("snapshots", _serialise(entries, uncopied))

    def _take_project(self, source: ProjectSource) -> str:
        """Take a snapshot of a project and one of each of its data sets. Returns the id of the former."""
        from ..workspaces.record import ProjectRecord
        from ..workspaces.scan import scan_project

        record = ProjectRecord(source.root)
        with record.lock("scan", timeout=_SCAN_LOCK_TIMEOUT):
            scan = scan_project(source, self._read, self._list_stored, self._destination)
            data_snapshots = {}
            for path, tree in scan.data.items():
                data_snapshots[path] = self._store_tree(tree, notes={"count": len(tree.entries)})
            scan.notes["data"] = data_snapshots
            scan.notes["bytes"] = sum(tree.count_bytes() for tree in (scan.tree, *scan.data.values()))

            snapshot = self._store_tree(scan.tree, scan.notes)
            # `prune` keeps this snapshot, so that the next scan need not copy unchanged files again.
            with record.edit() as state:
                state |= {"snapshot": snapshot, "scanned": scan.notes["time"]}
        return snapshot

    def _list_stored(self) -> set[str]:
        """Return the digests that have a copy, or will have one after `publish`."""
        return {*os.listdir(self._root / "objects"), *map(os.path.basename, self._written)}

    def _store_tree(self, tree: FileTree, notes: Mapping[str, Any]) -> str:
        """Store a snapshot of version 2 and its parts, and return its id."""
        parts = []
        for entries in split_entries(tree.entries.values()):
            content = _serialise(entries, tree.uncopied)
            parts.append(self.store("snapshots", content))
        document = {"schema": 2, "parts": parts, "notes": notes}
        return self.store("snapshots", json.dumps(document).encode())

    def _read(self, path: str, is_copied: bool) -> tuple[str, os.stat_result]:
        """Return a file's digest and status. With `is_copied`, also copy it."""
        if is_copied:
            return self._hash_and_copy(path)
        self._digests.load()  # the digests that other processes have stored
        return self._digests(path)  # hashes the file, unless the cache has its digest

    def _hash_and_copy(self, path: str) -> tuple[str, os.stat_result]:
        """Return a file's digest and status. Copies the file, unless it is too large or has a copy already."""
        self._digests.check()  # raises InputError if the snapshot was cancelled
        if os.stat(path).st_size < MIN_STORED_BYTES:
            # Read a small file into memory, and both hash and copy it from there. With 10,000 small files, opening them
            # takes most of the time.
            content, stat = read_stable(path, b"".join)  # `join` gets the file's pieces
            return self.store("objects", content), stat
        self._digests.load()  # the digests that other processes have stored
        for _ in range(READ_ATTEMPTS):  # the file may change between hashing and copying
            digest, stat = self._digests(path)
            needs_no_copy = stat.st_size > MAX_COPY_BYTES or self._is_stored(f"objects/{digest}")
            if needs_no_copy or self._copy(path, digest, stat.st_size):
                return digest, stat
        raise make_unstable_error(path)

    def store(self, folder: str, content: bytes) -> str:
        """Store content in one of the `DIRECTORIES`, unless it is there already. Returns its digest."""
        digest = hashlib.sha256(content).hexdigest()
        name = f"{folder}/{digest}"
        if not self._is_stored(name):
            with _explain_write_errors(self._root), open(f"{self._new}/{name}", "wb") as copy:
                copy.write(content)
            self._written.add(name)
        return digest

    def _is_stored(self, name: str) -> bool:
        """Whether the store has a name such as `objects/DIGEST`.

        A damaged copy does not count, so that `publish` replaces it.
        """
        return name in self._written or _is_intact(f"{self._root}/{name}", os.path.basename(name), self._digests)

    def _copy(self, path: str, digest: str, size: int) -> bool:
        """Copy the first `size` bytes of a file to a new object. Returns False if they no longer have this digest."""
        name = f"objects/{digest}"
        with (
            open_nonblocking(path) as source,
            _explain_write_errors(self._root),
            open(f"{self._new}/{name}", "w+b") as copy,
        ):
            if not _clone(source.fileno(), copy.fileno()):
                copy.writelines(read_start(source, size))
            copy.truncate(size)  # a clone has the whole file, which may have grown
            if self._digests.hash_pieces(read_start(copy, size)) != digest:
                return False
        self._written.add(name)
        return True

    def publish(self) -> None:
        """Sync the copies to disk, then move them into the store."""
        with _explain_write_errors(self._root):
            if len(self._written) > _MAX_FSYNCS and platform.LINUX:
                libc = ctypes.CDLL(None, use_errno=True)  # Python has no syncfs(2) of its own
                _sync(f"{self._new}", sync=libc.syncfs)
            else:
                for name in self._written:
                    _sync(f"{self._new}/{name}")
            for name in self._written:
                os.replace(f"{self._new}/{name}", f"{self._root}/{name}")
            for name in DIRECTORIES:
                _sync(f"{self._root}/{name}")


def _clone(source: int, copy: int) -> bool:
    """Make one open file a copy-on-write copy of another. Returns False if the system cannot do that."""
    try:
        return platform.LINUX and not fcntl.ioctl(copy, _FICLONE, source)  # it returns 0 on success
    except OSError:
        return False


def _sync(path: str, sync: Callable[[int], int | None] = os.fsync) -> None:
    """Flush a file or directory to disk. `sync` may be a C function, which returns -1 on an error. Raises OSError."""
    handle = os.open(path, os.O_RDONLY | os.O_CLOEXEC)
    try:
        if sync(handle):
            raise OSError(ctypes.get_errno(), os.strerror(ctypes.get_errno()))
    finally:
        os.close(handle)


def _serialise(entries: Sequence[InputEntry], uncopied: Mapping[str, str]) -> bytes:
    """Return the JSON of a snapshot of version 1. `uncopied` has the path of each digest that gets no copy.

    The ASCII escapes of JSON preserve names that are not UTF-8.
    """
    files = [entry for entry in entries if isinstance(entry, InputFile)]
    document = {
        "schema": 1,
        "folders": [(entry.name, entry.mode) for entry in entries if isinstance(entry, InputDirectory)],
        "files": [(file.name, file.mode, file.digest, file.size) for file in files],
        "links": [(entry.name, entry.target) for entry in entries if isinstance(entry, InputSymlink)],
        "sources": {file.digest: uncopied[file.digest] for file in files if file.digest in uncopied},
    }
    times = [file.mtime for file in files if file.mtime is not None]
    if times:
        document["times"] = times
    return json.dumps(document, separators=(",", ":")).encode()


@contextlib.contextmanager
def _explain_write_errors(path: Path) -> Iterator[None]:
    """Turn errors in writing below `path` into StateError. If the disk or quota is full, suggest --late-inputs."""
    try:
        with files.translate_errors(path, "hold a copy of the inputs"):
            yield
    except StateError as error:
        if isinstance(error.__cause__, OSError) and error.__cause__.errno in (errno.ENOSPC, errno.EDQUOT):
            error.hint += ", or submit with --late-inputs"
        raise
