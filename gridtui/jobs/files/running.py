"""Fetch what a running job has written so far. Later fetches, and the last one, continue these files in place."""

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
    """Keep other processes from delivering this job's files. Raises StateError."""
    with contextlib.ExitStack() as stack:
        while True:
            with contextlib.suppress(LockedError):
                stack.enter_context(files.lock(f"delivery-{key.id.index or 0}", logs.prepare(key).parent))
                break
            await asyncio.sleep(0.05)
        yield


async def fetch_running(
    queue: Queue, engine: SshEngine, attempt: Attempt, outputs: Sequence[str], into: str
) -> EarlyFetch:
    """Fetch the files that match `outputs`, or else the job's own outputs, or else all. Raises GridtuiError."""
    key = attempt.key
    spec = queue.spec(attempt.key.id.number)
    logs = JobLogStore(queue.id)
    is_merged = bool(spec.project) and not (into or spec.into)
    into = with_absolute_paths(replace(spec, into=into or spec.into or DEFAULT_DIRECTORY)).into
    directory = logs.outputs(key, spec) if is_merged else expand_placeholders(into, key.id, spec.name)
    await asyncio.to_thread(logs.start_early_delivery, key)
    async with lock_delivery(logs, key):
        folder, _, listing = os.fsdecode(await engine.list_written(attempt.node, key)).partition("\n")
        if any(other.key == key and other.ended for other in queue.attempts(key.id)):
            folder = ""  # the dispatcher has not waited for the lock, or has been first
        guard = ReplacementGuard(directory, key.id, early=logs.early(key))
        written = _select(listing if folder else "", outputs or spec.outputs, guard)
        if not written:
            return EarlyFetch(directory, MovedFiles((), {}))
        arrived = incoming_directory(directory, key)
        fetched = list[str]()
        try:
            async with _pin_files(engine, attempt, folder, set(written)) as (source, readable):
                known = {name for name in readable if guard.is_early(directory / name)}
                for names, basis in ((known, directory), (readable - known, None)):
                    if names:
                        fetched += await engine.fetch_written(attempt.node, key, source, sorted(names), arrived, basis)
            parts, note = await asyncio.to_thread(_divert_databases, directory, key, fetched)
            others = [name for name in fetched if name not in parts]
            moved, notes = await asyncio.to_thread(_deliver, spec, key, directory, others, guard, is_merged)
        finally:
            await asyncio.to_thread(shutil.rmtree, arrived, ignore_errors=True)
        await asyncio.to_thread(guard.record_early, moved.names, {name: written[name] for name in fetched})
    moved = replace(moved, names=(*moved.names, *sorted(parts.intersection(fetched))))
    note = "; ".join(filter(None, (guard.describe(spec.project), *notes, note)))
    return EarlyFetch(directory, moved, note, await _explain_missing(engine, attempt, written.keys() - fetched))


@contextlib.asynccontextmanager
async def _pin_files(
    engine: SshEngine, attempt: Attempt, folder: str, names: set[str]
) -> AsyncIterator[tuple[str, set[str]]]:
    """Yield a directory on the node from which no job can redirect a transfer, and those of the names that it has."""
    if attempt.level is SandboxLevel.PLAIN:  # the job can read whatever the login can
        yield folder, names
        return
    try:
        reply = await engine.pin_written(attempt.node, attempt.key, sorted(names, key=os.path.split))
        pinned, *paths = os.fsdecode(reply).split("\n")
        yield pinned, names.intersection(path.removeprefix("./") for path in paths)
    finally:
        with contextlib.suppress(GridtuiError):  # the next fetch or the job's end removes them too
            await engine.pin_written(attempt.node, attempt.key, ())


async def _explain_missing(engine: SshEngine, attempt: Attempt, missing: set[str]) -> StagingError | None:
    """Return an error for the files that did not arrive, unless the job has deleted them meanwhile."""
    if not missing:
        return None
    listing = os.fsdecode(await engine.list_written(attempt.node, attempt.key))
    remaining = sorted(missing & _parse_listing(listing).keys())
    if not remaining:
        return None
    return StagingError(
        f"cannot fetch {format_names(remaining)} from {attempt.node} while the job runs",
        hint="check that the login can read them, or wait for the job's end",
    )


def _parse_listing(listing: str) -> dict[str, str]:
    """Return the size and time of each file."""
    return {match[2]: match[1] for match in map(_LINE.fullmatch, listing.split("\n")) if match}


def _select(listing: str, outputs: Sequence[str], guard: ReplacementGuard) -> dict[str, str]:
    """Return the size and time of the matching files that differ from the last fetch."""
    patterns = parse_patterns(outputs or PROJECT_OUTPUTS)
    statuses = _parse_listing(listing)
    if not all({"", ".", ".."}.isdisjoint(name.split("/")) for name in statuses):
        raise StagingError("cannot list the job's files: unexpected reply")
    written: dict[str, str] = {}
    for name, status in statuses.items():
        base = strip_journal_suffix(name)
        if any(pattern.matches(base) or pattern.matches(name) for pattern in patterns) and not guard.has_early(
            name, status
        ):
            # The parts of a database are of use only together.
            written |= {
                part: statuses.get(part, "")
                for part in (base, f"{base}-wal", f"{base}-journal", name)
                if part in statuses or part == base
            }
    return written


def _locate_databases(directory: Path, key: AttemptKey) -> Path:
    return directory / OWN_DIRECTORY / "running" / str(key.id)


def remove_database_copies(directory: Path, key: AttemptKey, fetched: Sequence[str]) -> None:
    """Remove the copies of the databases that have arrived. Any other may be the only one left."""
    copies = _locate_databases(directory, key)
    arrived = set(fetched)
    for folder, _, names in os.walk(copies, topdown=False):
        with contextlib.suppress(OSError):  # not empty
            for path in (Path(folder, name) for name in names):
                if strip_journal_suffix(str(path.relative_to(copies))) in arrived:
                    path.unlink()
            os.rmdir(folder)


def _divert_databases(directory: Path, key: AttemptKey, fetched: Sequence[str]) -> tuple[set[str], str]:
    """Keep SQLite databases away from their real names, where a mere reader would change them. Return their parts and a note."""
    arrived = incoming_directory(directory, key)
    copies = _locate_databases(directory, key)
    parts = set[str]()
    databases = [
        name for name in fetched if list_database(arrived, name)[:1] == [name] and not (arrived / name).is_symlink()
    ]
    with files.translate_errors(copies, "be written"):
        for name in databases:
            create_own_directory(directory)
            (copies / name).parent.mkdir(parents=True, exist_ok=True)
            for part in (name + suffix for suffix in ("-shm", "-wal", "-journal", "")):
                (copies / part).unlink(missing_ok=True)
                if part in fetched and not part.endswith("-shm") and not (arrived / part).is_symlink():
                    os.replace(arrived / part, copies / part)
                parts.add(part)
    where = f"{OWN_DIRECTORY}/running/{key.id}/"
    return parts, f"until the job ends, read {format_names(databases)} in {where}" * bool(databases)


def _deliver(
    spec: Spec, key: AttemptKey, directory: Path, fetched: Sequence[str], guard: ReplacementGuard, is_merged: bool
) -> tuple[MovedFiles, Sequence[str]]:
    guard.is_running = True
    if is_merged:
        merge = ProjectMerge(directory, key, JobLogStore(key.queue).delivered(key), guard)
        merge.run(fetched, None, spec)
        return MovedFiles(tuple(merge.arrived), {}), merge.notes
    return move_into_place(directory, key, fetched, (), find_taken(directory, key, guard), guard), ()


def find_taken(directory: Path, key: AttemptKey, guard: ReplacementGuard) -> ConflictCheck:
    """`job fetch` replaces no file but those that it has fetched earlier."""
    new = os.fsencode(incoming_directory(directory, key))
    old = os.fsencode(directory)

    def check(places: Mapping[bytes, bytes]) -> list[bytes]:
        return [
            name
            for name, place in places.items()
            if os.path.lexists(os.path.join(old, place))
            and not guard.is_early(directory / os.fsdecode(place))
            and not is_same_file(os.path.join(new, name), os.path.join(old, place))
        ]

    return check
