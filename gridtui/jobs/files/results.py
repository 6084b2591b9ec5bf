"""Move fetched files to their destination, and account for the files that remain on nodes.

Name conflicts are resolved by renaming. A file that keeps its name must pass the rule in `replacement.py`.
"""

from __future__ import annotations

import contextlib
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
from ..staging.outputs import ConflictCheck, place_outputs, resolve_conflicts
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
        more = f" and {len(texts) - MAX_NAMES:,} more" if len(texts) > MAX_NAMES else ""
        return f"{', '.join(texts[:MAX_NAMES])}{more}: the name was taken" if texts else ""


def count_outputs(fetched: Sequence[str], spec: Spec, directory: Path, total: int) -> int:
    """Count the fetched files that are certainly part of the engine's `total`, which excludes unchanged inputs. Blocks."""
    files = [name for name in fetched if not name.endswith("/")]
    sent = [
        name
        for name in files
        if any(name == job_input.name or name.startswith(f"{job_input.name}/") for job_input in spec.inputs)
    ]
    sent = files if spec.project else sent
    counted = len(files) - len(sent)
    if uses_workspace(spec):
        return len(files)  # a workspace returns no unchanged inputs
    if counted < total and sent and spec.snapshot:
        from ..staging import snapshots

        with contextlib.suppress(InputError):  # without the snapshot, any of them may be an input
            before = snapshots.load_relative(spec)
            counted += sum(name not in before or _has_changed(directory / name, before[name]) for name in sent)
    return counted


def _has_changed(path: Path, before: InputEntry) -> bool:
    """Whether a file certainly differs from the original input."""
    if not isinstance(before, InputFile):
        return False
    from ..staging.scanner import DigestCache

    with contextlib.suppress(OSError, InputError):
        is_alike = path.stat().st_size == before.size and not has_new_time(path, before)
        return not is_alike or DigestCache()(str(path))[0] != before.digest
    return False


def has_new_time(path: Path, before: InputEntry | None) -> bool:
    """Whether the job has written an input again. Not every node keeps fractions of a second. Raises OSError."""
    sent_at = before.mtime if isinstance(before, InputFile) else None
    return sent_at is not None and path.lstat().st_mtime_ns not in (sent_at, sent_at - sent_at % 10**9)


def subtract_fetched(kept: UnfetchedFiles, fetched: Sequence[str], counted: int = 0) -> UnfetchedFiles | None:
    """Subtract the fetched files, of which `counted` are certainly part of `kept`.

    Errs on the high side, because an attempt without remaining files is deleted from its node.
    """
    local = {clean(os.fsencode(name)) for name in fetched}  # sanitised like the engine's names
    names = tuple(name for name in kept.names if name not in local)
    files = len(names)
    if kept.files > len(kept.names):
        files = kept.files - max(len(kept.names) - len(names), counted)
    # Sizes of single files are unknown.
    return UnfetchedFiles(names, files, kept.bytes if files == kept.files else 0) if files > 0 else None


def format_files(kept: UnfetchedFiles) -> str:
    """Format files as `result.json, log.txt and 3 more`."""
    if not kept.names:
        return f"{kept.files:,} file{'' if kept.files == 1 else 's'}"
    return format_names(kept.names, kept.files)


def find_leftovers(queue: Queue, ids: Iterable[JobId]) -> list[Attempt]:
    """Return ended attempts with files on nodes or renamed outputs, each job's newest first. Raises UsageError or StateError."""
    wanted = set(ids)
    attempts = []
    for number in sorted({id.number for id in wanted}):
        queue.spec(number)
        whole = JobId(number) in wanted
        attempts += [attempt for attempt in queue.results.list_leftovers(number) if whole or attempt.key.id in wanted]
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
    """Move incoming files to `into`, renaming on conflicts. Blocks. Raises OutputError, StagingError and errors of `taken`."""
    directory = incoming_directory(into, key)
    files = [os.fsencode(name) for name in fetched if not name.endswith("/")]
    try:
        new_names = resolve_conflicts(files, parse_patterns(patterns), str(key.id), taken)
        outputs = place_outputs(
            directory, into, [os.fsencode(name.rstrip("/")) for name in fetched], new_names, guard.make_room, depth
        )
    except OSError as error:
        raise OutputError(f"{clean(str(into), 300)}: {(error.strerror or str(error)).lower()}") from error
    finally:
        shutil.rmtree(directory, ignore_errors=True)
    if outputs.missing or not outputs.ok:
        gone = [f"{clean(name, 300)} did not arrive" for name in outputs.missing]
        raise StagingError("; ".join([*outputs.errors, *gone][:3]))
    return MovedFiles(outputs.names, {os.fsdecode(old): os.fsdecode(new) for old, new in new_names.items()})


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
    incoming = incoming_directory(into, key)
    try:
        into.mkdir(parents=True, exist_ok=True)
        shutil.rmtree(incoming, ignore_errors=True)
        shutil.move(source, incoming)
    except OSError as error:
        raise OutputError(f"{clean(str(into), 300)}: {(error.strerror or str(error)).lower()}") from error
    return move_into_place(into, key, fetched, patterns, taken, guard)


def merge_rank(arrived: Path, into: Path, rank: int, names: Sequence[str], known: Sequence[str]) -> list[str]:
    """Move a rank's files to those of the earlier ranks, and return all names. Another `out.txt` becomes `out.rank1.txt`.

    Blocks. Raises EngineError.
    """
    merged = dict.fromkeys(known)
    try:
        for name in names:
            source, path = arrived / name, Path(name)
            if name in merged and (name.endswith("/") or is_same_file(bytes(source), bytes(into / name))):
                continue
            while str(path) in merged:
                path = path.with_name(f"{path.stem}.rank{rank}{path.suffix}")
            if not (into / path.parent).resolve().is_relative_to(into.resolve()):
                raise EngineError(f"the output {clean(name, 200)} of rank {rank} is below a link")
            (into / path.parent).mkdir(parents=True, exist_ok=True)
            if name.endswith("/"):
                (into / path).mkdir(exist_ok=True)
            else:
                source.replace(into / path)
            merged[str(path) + "/" * name.endswith("/")] = None
    except OSError as error:
        raise EngineError(f"cannot add the outputs of rank {rank}: {error.strerror}") from error
    shutil.rmtree(arrived, ignore_errors=True)
    return list(merged)
