"""Fetch what a running job has written so far. Later fetches, and the last one, continue these files in place.

Such files are called "early". The "status" of a file is its size and time on the node, and shows whether it has changed
since the last fetch. Files first arrive in an "incoming" directory, and are then delivered: moved to their destination,
under the protection of a `ReplacementGuard`.

An SQLite database `NAME` has several *parts*: the file itself, the journals `NAME-wal` and `NAME-journal` with its
newest changes, and the index `NAME-shm`, which holds no data.
"""

from __future__ import annotations

import asyncio
import contextlib
import os
import re
import shutil
from collections.abc import AsyncIterator, Mapping, Sequence
from dataclasses import replace
from pathlib import Path
from typing import NamedTuple

from ..._base.store import files
from ...errors import GridtuiError, LockedError, StagingError
from ...model import clean
from ..engines.ssh import SshEngine
from ..model import PROJECT_OUTPUTS, Attempt, AttemptKey, SandboxLevel, Spec, with_absolute_paths
from ..queue import Queue
from ..staging import expand_placeholders, parse_patterns
from ..staging.databases import list_database, strip_journal_suffix
from ..staging.model import OWN_DIRECTORY
from ..staging.outputs import ConflictCheck
from .logs import JobLogStore
from .projects import ProjectMerge
from .replacement import ReplacementGuard, create_own_directory, format_names, is_same_file
from .results import MovedFiles, incoming_directory, move_into_place

DEFAULT_DIRECTORY = "job-{number}/{index}"
_LINE = re.compile(r"([0-9]+ [-0-9.]+) \./(.+)")
"""A line of the node's listing, with the status and the name of a file: `1024 1700000000.25 ./out/a.txt`."""


class EarlyFetch(NamedTuple):
    """What one fetch from a running job has achieved."""

    directory: Path
    moved: MovedFiles
    """The files that were new or changed."""
    note: str = ""
    error: StagingError | None = None
    """Names the files that the job has, but that did not arrive."""


@contextlib.asynccontextmanager
async def lock_delivery(logs: JobLogStore, key: AttemptKey) -> AsyncIterator[None]:
    """Hold the lock under which one process at a time delivers a job's files. Waits for it. Raises StateError."""
    index = key.id.index or 0  # each job of an array has its own lock
    with contextlib.ExitStack() as stack:
        while True:
            with contextlib.suppress(LockedError):  # another process has the lock
                log_path = logs.prepare(key)  # this also creates the log's directory
                stack.enter_context(files.lock(f"delivery-{index}", log_path.parent))
                break
            await asyncio.sleep(0.05)
        yield


async def fetch_running(
    queue: Queue, engine: SshEngine, attempt: Attempt, outputs: Sequence[str], into: str
) -> EarlyFetch:
    """Fetch the files that match `outputs`, or else the job's own outputs, or else all. Raises GridtuiError.

    They go to the directory `into`. If that is empty, they go to the job's own output directory, or else to its
    project, or else to `DEFAULT_DIRECTORY`. Files that have not changed since the last fetch are skipped.
    """
    key = attempt.key
    spec = queue.specs.get_for_attempt(key)
    logs = JobLogStore(queue.id)
    is_merged = bool(spec.project) and not (into or spec.into)  # the files go back into the project
    spec_with_directory = replace(spec, into=into or spec.into or DEFAULT_DIRECTORY)
    template = with_absolute_paths(spec_with_directory).into
    # For a merge, `logs.outputs` gives the project, or a new folder in it.
    directory = logs.outputs(key, spec) if is_merged else expand_placeholders(template, key.id, spec.name)

    # Create the record of early files, whose path is `logs.early(key)`. The guard reads and updates that record.
    await asyncio.to_thread(logs.start_early_delivery, key)
    async with lock_delivery(logs, key):
        node_folder, listing = await _list_running(queue, engine, attempt)
        guard = ReplacementGuard(directory, key, early=logs.early(key))
        statuses = _select_changed(listing, outputs or spec.outputs, guard)
        if not statuses:
            return EarlyFetch(directory, MovedFiles(names=(), renamed={}))

        try:
            fetched = await _transfer(engine, attempt, node_folder, set(statuses), directory, guard)
            database_parts, database_note = await asyncio.to_thread(_divert_databases, directory, key, fetched)
            others = [name for name in fetched if name not in database_parts]
            moved, delivery_notes = await asyncio.to_thread(_deliver, spec, key, directory, others, guard, is_merged)
        finally:
            await asyncio.to_thread(shutil.rmtree, incoming_directory(directory, key), ignore_errors=True)
        fetched_statuses = {name: statuses[name] for name in fetched}
        await asyncio.to_thread(guard.record_early, moved.names, fetched_statuses)

    diverted = sorted(database_parts.intersection(fetched))
    moved = replace(moved, names=(*moved.names, *diverted))
    notes = [guard.describe(spec.project), *delivery_notes, database_note]
    error = await _explain_missing(engine, attempt, statuses.keys() - fetched)
    return EarlyFetch(directory, moved, "; ".join(note for note in notes if note), error)


async def _list_running(queue: Queue, engine: SshEngine, attempt: Attempt) -> tuple[str, str]:
    """Return an attempt's folder on its node, and the listing of its files. Both are empty if it has ended."""
    key = attempt.key
    node_folder, listing = await _list_written(engine, attempt)
    # If the job has ended meanwhile, the dispatcher delivers its final files, and we must not overwrite them. Our lock
    # does not rule that out: the dispatcher may have had the lock before us, or may not have waited for it.
    has_ended = any(other.key == key and other.ended for other in queue.attempts(key.id))
    if has_ended or not node_folder:
        return "", ""
    return node_folder, listing


async def _list_written(engine: SshEngine, attempt: Attempt) -> tuple[str, str]:
    """Return an attempt's folder on its node, and the listing of its files."""
    reply = await engine.list_written(attempt.node, attempt.key)
    node_folder, _, listing = os.fsdecode(reply).partition("\n")
    return node_folder, listing


async def _transfer(
    engine: SshEngine, attempt: Attempt, node_folder: str, names: set[str], directory: Path, guard: ReplacementGuard
) -> list[str]:
    """Copy files from the node to the incoming directory of `directory`, and return the names that have arrived."""
    key = attempt.key
    arrived = incoming_directory(directory, key)
    fetched: list[str] = []
    async with _pin_files(engine, attempt, node_folder, names) as (source, readable):
        known = {name for name in readable if guard.is_early(directory / name)}
        new = readable - known
        if known:  # they were fetched before, so only the differences from the versions in `directory` are sent
            fetched += await engine.fetch_written(attempt.node, key, source, sorted(known), arrived, basis=directory)
        if new:
            fetched += await engine.fetch_written(attempt.node, key, source, sorted(new), arrived, basis=None)
    return fetched


@contextlib.asynccontextmanager
async def _pin_files(
    engine: SshEngine, attempt: Attempt, folder: str, names: set[str]
) -> AsyncIterator[tuple[str, set[str]]]:
    """Provide the files `names` of the job's `folder` in a directory on the node that is safe to copy from.

    The node "pins" the files: it makes hard links to them in that directory. Otherwise, a job in a sandbox could
    replace a file with a symbolic link, and so redirect the transfer to a file that the job may not read.

    Yields the safe directory, and the names that are in it.
    """
    if attempt.level is SandboxLevel.PLAIN:  # the job can read whatever the login can
        yield folder, names
        return
    try:
        by_directory = sorted(names, key=os.path.split)  # the node links adjacent files of a directory in one batch
        reply = await engine.pin_written(attempt.node, attempt.key, by_directory)
        # The reply has the safe directory, and then a line `./NAME` for each file in it.
        safe_folder, *paths = os.fsdecode(reply).split("\n")
        yield safe_folder, names.intersection(path.removeprefix("./") for path in paths)
    finally:
        with contextlib.suppress(GridtuiError):  # the next fetch or the job's end would clean up too
            await engine.pin_written(attempt.node, attempt.key, names=())  # removes the links


async def _explain_missing(engine: SshEngine, attempt: Attempt, missing: set[str]) -> StagingError | None:
    """Return an error for the files that did not arrive, unless the job has deleted them meanwhile."""
    if not missing:
        return None
    _, listing = await _list_written(engine, attempt)
    remaining = sorted(missing & _parse_listing(listing).keys())
    if not remaining:
        return None
    return StagingError(
        f"cannot fetch {format_names(remaining)} from {attempt.node} while the job runs",
        hint="check that the login can read them, or wait for the job's end",
    )


def _parse_listing(listing: str) -> dict[str, str]:
    """Return the status (size and time) of each file in a node's listing, by name. Raises StagingError."""
    statuses = {}
    for line in filter(None, listing.split("\n")):
        match = _LINE.fullmatch(line)
        if not match:
            raise StagingError(f"cannot list the job's files: unexpected reply: {clean(line, 100)}")
        status, name = match.groups()
        statuses[name] = status
    return statuses


def _select_changed(listing: str, outputs: Sequence[str], guard: ReplacementGuard) -> dict[str, str]:
    """Return the status of each listed file that matches `outputs`, and has changed since the last fetch."""
    patterns = parse_patterns(outputs or PROJECT_OUTPUTS)
    statuses = _parse_listing(listing)
    for name in statuses:  # a node must not be able to name files outside the destination
        if any(part in ("", ".", "..") for part in name.split("/")):
            raise StagingError("cannot list the job's files: unexpected reply")

    selected: dict[str, str] = {}
    for name, status in statuses.items():
        base = strip_journal_suffix(name)  # `data.db` for SQLite's `data.db-wal`; most names stay the same
        is_wanted = any(pattern.matches(base) or pattern.matches(name) for pattern in patterns)
        if not is_wanted or guard.has_early(name, status):
            continue
        # The parts of a database are of use only together, so select the database and its journals too. A database
        # that is not in the listing gets an empty status. For an ordinary file, `base` is the file itself.
        selected[base] = statuses.get(base, "")
        for part in (f"{base}-wal", f"{base}-journal", name):
            if part in statuses:
                selected[part] = statuses[part]
    return selected


def _locate_databases(directory: Path, key: AttemptKey) -> Path:
    """Return the directory for the copies of a running job's SQLite databases."""
    return directory / OWN_DIRECTORY / "running" / str(key.id)


def remove_database_copies(directory: Path, key: AttemptKey, fetched: Sequence[str]) -> None:
    """Remove the early copies of the databases whose final versions are among `fetched`.

    The copy of any other database stays, because it may be the only one left.
    """
    copies = _locate_databases(directory, key)
    arrived = set(fetched)
    for folder, _, names in os.walk(copies, topdown=False):
        with contextlib.suppress(OSError):  # not empty
            for name in names:
                path = Path(folder, name)
                if strip_journal_suffix(str(path.relative_to(copies))) in arrived:
                    path.unlink()
            os.rmdir(folder)


def _divert_databases(directory: Path, key: AttemptKey, fetched: Sequence[str]) -> tuple[set[str], str]:
    """Move the fetched SQLite databases to `.gridtui/running/JOB/`, so that they do not get their real names yet.

    Under its real name, a program that merely reads such a database would change it. Returns all names that their
    parts may have, and a note for the user, which is "" if there is no database.
    """
    arrived = incoming_directory(directory, key)
    copies = _locate_databases(directory, key)
    databases = [name for name in fetched if _is_main_database_file(arrived, name)]
    if not databases:
        return set(), ""

    parts = set[str]()
    with files.translate_errors(copies, "be written"):
        for name in databases:
            create_own_directory(directory)  # `.gridtui/`, with a file that hides it from git
            (copies / name).parent.mkdir(parents=True, exist_ok=True)
            for part in (f"{name}-shm", f"{name}-wal", f"{name}-journal", name):
                # Remove each part of the earlier copy, even without a new one: an old journal would not fit any more.
                (copies / part).unlink(missing_ok=True)
                holds_data = not part.endswith("-shm")
                if part in fetched and holds_data and not (arrived / part).is_symlink():
                    os.replace(arrived / part, copies / part)
                parts.add(part)
    return parts, f"until the job ends, read {format_names(databases)} in {OWN_DIRECTORY}/running/{key.id}/"


def _is_main_database_file(folder: Path, name: str) -> bool:
    """Whether a file is an SQLite database itself, and neither its journal nor a link."""
    parts = list_database(folder, name)  # the database comes first; empty if the file belongs to none
    return bool(parts) and parts[0] == name and not (folder / name).is_symlink()


def _deliver(
    spec: Spec, key: AttemptKey, directory: Path, fetched: Sequence[str], guard: ReplacementGuard, is_merged: bool
) -> tuple[MovedFiles, Sequence[str]]:
    """Move the fetched files to `directory`. Return their final names, and notes for the user.

    `is_merged` means that `directory` is the job's project.
    """
    guard.is_running = True  # the new files may be incomplete, so the guard keeps the user's versions
    if is_merged:
        delivery_record = JobLogStore(key.queue).delivered(key)  # lists what the job's attempts have delivered
        merge = ProjectMerge(directory, key, record=delivery_record, guard=guard)
        merge.run(fetched, checkpoint=None, spec=spec)
        return MovedFiles(names=tuple(merge.arrived), renamed={}), merge.notes

    # A file whose name is taken gets the job's id in its name. Without `patterns`, no directory is renamed as a whole.
    list_taken = find_taken(directory, key, guard)
    moved = move_into_place(directory, key, fetched, patterns=(), taken=list_taken, guard=guard)
    return moved, ()


def find_taken(directory: Path, key: AttemptKey, guard: ReplacementGuard) -> ConflictCheck:
    """Return a function that tells which incoming files need another name, because theirs is taken in `directory`.

    That function gets a mapping from the `name` of each file in the incoming directory to its planned `place` in
    `directory`. A place is free if it has no file, a file with the same content, or an early file that the user has not
    changed.
    """
    incoming = os.fsencode(incoming_directory(directory, key))

    def is_taken(name: bytes, place: bytes) -> bool:
        local_path = os.path.join(os.fsencode(directory), place)
        if not os.path.lexists(local_path) or guard.is_early(directory / os.fsdecode(place)):
            return False
        return not is_same_file(os.path.join(incoming, name), local_path)

    def check(places: Mapping[bytes, bytes]) -> list[bytes]:
        return [name for name, place in places.items() if is_taken(name, place)]

    return check
