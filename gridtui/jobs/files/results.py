"""Move fetched files to their destination, and account for the files that remain on nodes.

Files first arrive in a temporary "incoming" directory inside their destination. Name conflicts are resolved by
renaming. A file that keeps its name must pass the rule in `replacement.py`. In lists of names, a directory ends with a
slash. An attempt is one try to run a job, and `AttemptKey` identifies it.

An `UnfetchedFiles` describes the files that remain on a node: `files` is their number, and `names` has the first few.
"""

from __future__ import annotations

import contextlib
import errno
import functools
import os
import shutil
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path

from ...errors import EngineError, InputError, OutputError, StagingError
from ...model import clean
from ..model import Attempt, AttemptKey, JobId, Spec, UnfetchedFiles, uses_workspace
from ..queue import Queue
from ..staging import parse_patterns
from ..staging.model import InputEntry, InputFile
from ..staging.outputs import ConflictCheck, apply_renames, place_outputs, resolve_conflicts
from .replacement import MAX_NAMES, ReplacementGuard, format_names, is_same_file


@dataclass(frozen=True, slots=True)
class MovedFiles:
    """Files that were moved to their destination."""

    names: tuple[str, ...]
    """Final names, not sanitised. An empty directory ends with a slash."""
    renamed: Mapping[str, str]
    """New names of the files and directories whose names were taken."""

    @property
    def note(self) -> str:
        """A one-line description of the renamed files, if any."""
        texts = [f"{clean(old, 60)} renamed to {clean(new, 80)}" for old, new in self.renamed.items()]
        if not texts:
            return ""
        listed = ", ".join(texts[:MAX_NAMES])
        unlisted = len(texts) - MAX_NAMES
        if unlisted > 0:
            listed += f" and {unlisted:,} more"
        return f"{listed}: the name was taken"


def count_outputs(fetched: Sequence[str], spec: Spec, directory: Path, total: int) -> int:
    """Count the fetched files that the job has certainly created or changed. Blocks.

    The files are in `directory`. `total` is the engine's count of such files on the node. Unchanged inputs may have
    been fetched too, but are not a part of that count.
    """
    files = [name for name in fetched if not name.endswith("/")]
    if uses_workspace(spec):
        return len(files)  # a lasting copy of the project on the node returns no unchanged inputs

    # A project is sent as a whole, so any of its files may be an input.
    possible_inputs = [name for name in files if spec.project or _is_among_inputs(name, spec)]
    counted = len(files) - len(possible_inputs)
    # If the count falls short, compare those files with the snapshot, which has the inputs as they were submitted.
    if counted < total and possible_inputs and spec.snapshot:
        from ..staging import snapshots

        with contextlib.suppress(InputError):  # without the snapshot, any of them may be an input
            sent = snapshots.load_relative(spec)
            written = [
                name for name in possible_inputs if name not in sent or _has_changed(directory / name, sent[name])
            ]
            counted += len(written)
    return counted


def _is_among_inputs(name: str, spec: Spec) -> bool:
    """Whether a name is that of an input, or is inside an input directory."""
    return any(name == job_input.name or name.startswith(f"{job_input.name}/") for job_input in spec.inputs)


def _has_changed(path: Path, before: InputEntry) -> bool:
    """Whether a file certainly differs from the original input."""
    if not isinstance(before, InputFile):
        return False
    from ..staging.scanner import DigestCache

    with contextlib.suppress(OSError, InputError):
        if path.stat().st_size != before.size or has_new_time(path, before):
            return True
        digests = DigestCache()
        digest, _ = digests(str(path))
        return digest != before.digest
    return False


def has_new_time(path: Path, before: InputEntry | None) -> bool:
    """Whether a file has another modification time than the input `before`, so the job wrote it. Raises OSError."""
    if not isinstance(before, InputFile) or before.mtime is None:
        return False
    # The times are in nanoseconds, but not every node keeps fractions of a second.
    whole_seconds = before.mtime - before.mtime % 10**9
    return path.lstat().st_mtime_ns not in (before.mtime, whole_seconds)


def subtract_fetched(kept: UnfetchedFiles, fetched: Sequence[str], counted: int = 0) -> UnfetchedFiles | None:
    """Return which of the files `kept` on a node remain after a fetch, or None if none remains.

    `kept` may name only some of the files that it counts. `counted` is the number of fetched files that are certainly
    among them. The result errs on the high side, because an attempt without remaining files is deleted from its node.
    """
    fetched_names = {clean(os.fsencode(name)) for name in fetched}  # sanitised like the engine's names
    remaining_names = tuple(name for name in kept.names if name not in fetched_names)

    has_unnamed_files = kept.files > len(kept.names)
    if has_unnamed_files:
        fetched_by_name = len(kept.names) - len(remaining_names)
        remaining_count = kept.files - max(fetched_by_name, counted)
    else:
        remaining_count = len(remaining_names)
    if remaining_count <= 0:
        return None

    size = kept.bytes if remaining_count == kept.files else 0  # sizes of single files are unknown
    return UnfetchedFiles(remaining_names, remaining_count, size)


def format_files(kept: UnfetchedFiles) -> str:
    """Format files as `result.json, log.txt and 3 more`."""
    if not kept.names:
        return "1 file" if kept.files == 1 else f"{kept.files:,} files"
    return format_names(kept.names, kept.files)


def find_leftovers(queue: Queue, ids: Iterable[JobId]) -> list[Attempt]:
    """Return the ended attempts of these jobs that have files on nodes, or renamed outputs.

    The newest attempt of each job comes first. Raises UsageError or StateError.
    """
    wanted = set(ids)
    attempts = []
    for number in sorted({id.number for id in wanted}):
        queue.spec(number)  # raises for an unknown job
        wants_whole_array = JobId(number) in wanted  # an id without an index stands for all jobs with that number
        leftovers = queue.results.list_leftovers(number)
        attempts += [attempt for attempt in leftovers if wants_whole_array or attempt.key.id in wanted]
    return attempts


def incoming_directory(into: Path, key: AttemptKey) -> Path:
    """Return the temporary directory for files whose names may be taken in `into`."""
    return into / f".gridtui-{key}"


def move_into_place(
    into: Path,
    key: AttemptKey,
    fetched: Sequence[str],
    patterns: Sequence[str],
    taken: ConflictCheck,
    guard: ReplacementGuard,
    depth: int = 0,
) -> MovedFiles:
    """Move the `fetched` files from the attempt's incoming directory to `into`, and remove that directory. Blocks.

    The function `taken` tells which names are in use. Those files get the job's id in their name, as in `out-12.txt`. A
    directory that matches one of the job's output `patterns` is renamed as a whole. `guard` protects the files that
    are replaced. Links may lead `depth` directories above `into`.

    Raises OutputError, StagingError and the errors of `taken`.
    """
    directory = incoming_directory(into, key)
    files = [os.fsencode(name) for name in fetched if not name.endswith("/")]
    try:
        new_names = resolve_conflicts(files, parse_patterns(patterns), tag=str(key.id), taken=taken)
        files_and_directories = [os.fsencode(name.rstrip("/")) for name in fetched]
        _require_writable(directory, into, files_and_directories, new_names)
        # Before each move, `make_room` sets the old file aside if its content would be lost.
        outputs = place_outputs(directory, into, files_and_directories, new_names, guard.make_room, depth)
    except OSError as error:
        raise explain_unwritable(into, error) from error
    finally:
        shutil.rmtree(directory, ignore_errors=True)
    if outputs.missing or not outputs.ok:
        gone = [f"{clean(name, 300)} did not arrive" for name in outputs.missing]
        problems = [*outputs.errors, *gone]
        place = "" if outputs.ok else f"cannot write to {clean(str(into), 200)} on this machine: "
        raise StagingError(place + "; ".join(problems[:3]))
    renamed = {os.fsdecode(old): os.fsdecode(new) for old, new in new_names.items()}
    return MovedFiles(outputs.names, renamed)


def _require_writable(arrived: Path, into: Path, names: Iterable[bytes], renames: Mapping[bytes, bytes]) -> None:
    """Raise OutputError if one of these names needs a folder that cannot be written.

    Nothing has been moved then, so the whole delivery can be repeated when the user has fixed that.
    """

    @functools.cache
    def find_unwritable(folder: bytes) -> bytes | None:
        if not os.path.lexists(folder):  # it will be created
            return find_unwritable(os.path.dirname(folder))
        is_unwritable = os.path.isdir(folder) and not os.access(folder, os.W_OK | os.X_OK)
        return folder if is_unwritable else None

    top = bytes(into.absolute())
    for name in names:
        destination = os.path.join(top, apply_renames(name, renames))
        folder = find_unwritable(os.path.dirname(destination))
        if not folder or os.path.isdir(destination) or is_same_file(os.path.join(bytes(arrived), name), destination):
            continue
        number = errno.EROFS if os.statvfs(folder).f_flag & os.ST_RDONLY else errno.EACCES
        raise explain_unwritable(Path(os.fsdecode(folder)), OSError(number, os.strerror(number)))


def explain_unwritable(into: Path, error: OSError) -> OutputError:
    """Return the error for a local directory that cannot take a job's files."""
    reason = (error.strerror or str(error)).lower()
    return OutputError(f"{clean(str(into), 300)}: {reason}")


def deliver(
    source: Path,
    into: Path,
    key: AttemptKey,
    fetched: Sequence[str],
    patterns: Sequence[str],
    taken: ConflictCheck,
    guard: ReplacementGuard,
) -> MovedFiles:
    """Like `move_into_place`, for files in the directory `source`, which may be on another file system."""
    try:
        into.mkdir(parents=True, exist_ok=True)
    except OSError as error:
        raise explain_unwritable(into, error) from error
    move_to_incoming(source, into, key)
    return move_into_place(into, key, fetched, patterns, taken, guard)


def move_to_incoming(source: Path, into: Path, key: AttemptKey) -> None:
    """Make the directory `source` the incoming directory of `into`, which may be on another disk. Raises OutputError.

    This removes only copies: what an interrupted fetch has left there, and a partial copy of `source`.
    """
    incoming = incoming_directory(into, key)

    def copy_file(old: str, new: str) -> None:
        try:
            shutil.copy2(old, new)
        except OSError as error:  # `move` would go on, and list the errors of all files
            shutil.rmtree(incoming, ignore_errors=True)  # the partial copy may have filled the disk
            raise explain_unwritable(into, error) from error

    shutil.rmtree(incoming, ignore_errors=True)
    try:
        shutil.move(source, incoming, copy_function=copy_file)
    except OSError as error:
        raise explain_unwritable(into, error) from error


def merge_rank(arrived: Path, into: Path, rank: int, names: Sequence[str], known: Sequence[str]) -> list[str]:
    """Add the outputs of one rank (one node of a job on several nodes) to those of the earlier ranks.

    The rank's files `names` move from `arrived` to `into`, which already has the files `known`. A second `out.txt` with
    other content becomes `out.rank1.txt`. Returns all names in `into`. Blocks. Raises EngineError.
    """
    merged = dict.fromkeys(known)  # a set that keeps its order
    try:
        for name in names:
            source = arrived / name
            is_directory = name.endswith("/")
            if name in merged and (is_directory or is_same_file(bytes(source), bytes(into / name))):
                continue

            free_name = Path(name)
            while str(free_name) in merged:
                free_name = free_name.with_name(f"{free_name.stem}.rank{rank}{free_name.suffix}")
            parent = into / free_name.parent
            if not parent.resolve().is_relative_to(into.resolve()):  # an earlier rank has left a link that leads out
                raise EngineError(f"the output {clean(name, 200)} of rank {rank} is below a link")

            parent.mkdir(parents=True, exist_ok=True)
            if is_directory:
                (into / free_name).mkdir(exist_ok=True)
                merged[f"{free_name}/"] = None
            else:
                source.replace(into / free_name)
                merged[str(free_name)] = None
    except OSError as error:
        raise EngineError(f"cannot add the outputs of rank {rank}: {error.strerror}") from error
    shutil.rmtree(arrived, ignore_errors=True)
    return list(merged)
