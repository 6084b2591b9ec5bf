"""Jobs that run in a copy of a local folder (`Spec.project`): their defaults, and the return of the files that they change."""

from __future__ import annotations

import contextlib
import glob
import os
import shutil
from collections.abc import Mapping, Sequence
from dataclasses import replace
from pathlib import Path

from ..._base.store import files, filesystem
from ...errors import InputError, StateError, UsageError
from ...model import clean
from ..model import PROJECT_INPUT, PROJECT_OUTPUTS, AttemptKey, Input, Spec
from ..queue import Queue
from ..spec import headers
from ..staging import snapshots
from ..staging.model import InputDirectory, InputEntry, InputFile, InputSymlink
from ..staging.scanner import DigestCache
from .results import MovedFiles, incoming_directory, is_same_file, move_into_place


def is_sent(project: str) -> bool:
    """The home directory and its parents are not sent, and get no files back: they have keys and profiles."""
    return not Path(os.path.realpath(os.path.expanduser("~"))).is_relative_to(os.path.realpath(project))


def prepare_project(spec: Spec, is_array: bool) -> Spec:
    """Add the inputs, outputs and sandbox that a project implies. Raises UsageError."""
    if not os.path.isdir(spec.project):
        raise UsageError(f"the project {clean(spec.project, 200)} is not a directory")
    inputs = [job_input for job_input in spec.inputs if job_input.name != PROJECT_INPUT]
    if is_sent(spec.project):
        # Checkpoints of an earlier run are usually ignored files.
        found = {name for text in spec.checkpoints for name in glob.glob(text, root_dir=spec.project, recursive=True)}
        names = {name.rstrip("/") for name in found} - {job_input.name for job_input in inputs}
        inputs += (
            Input(os.path.join(spec.project, name), name)
            for name in sorted(names)
            if names.isdisjoint(map(str, Path(name).parents))
        )
        inputs.append(Input(spec.project, PROJECT_INPUT))
    log = spec.log
    if not log and "#SBATCH" in headers.find_schedulers(spec.command) and "{" not in spec.project:
        log = os.path.join(spec.project, "slurm-{number}_{index}.out" if is_array else "slurm-{number}.out")
    return replace(
        spec,
        inputs=tuple(inputs),
        outputs=spec.outputs or PROJECT_OUTPUTS,
        log=log,
        sandbox=replace(spec.sandbox, network=True, weakest=True),
        # The nodes probably see it too, so a copy would be wasted.
        late_inputs=spec.late_inputs or bool(filesystem.network_type(Path(spec.project))),
    )


def merge_changes(
    into: Path, key: AttemptKey, fetched: Sequence[str], record: Path, checkpoint: Path | None
) -> MovedFiles:
    """Move an attempt's files from its incoming directory into the project. One that changed locally stays, and the job's gets a new name.

    `record` lists what earlier attempts have delivered. `checkpoint` adds files that the node withheld. Blocks. Raises as `move_into_place`.
    """
    arrived, digests = incoming_directory(into, key), DigestCache()
    with Queue.open() as queue:
        submitted, snapshot = queue.job(key.id).submitted, queue.spec(key.id.number).snapshot
    sent: dict[str, InputEntry] = {}
    with contextlib.suppress(InputError):
        sent = {entry.name: entry for entry in snapshots.load(snapshot)[0]} if snapshot else {}
    delivered: dict[str, int] = {}
    with contextlib.suppress(StateError, TypeError, KeyError):
        delivered = dict(files.read_json(record)["files"])

    def is_as_sent(folder: Path, name: str) -> bool:
        path = folder / name
        with contextlib.suppress(OSError, InputError):
            match sent.get(name.rstrip("/")):
                case InputFile(digest=digest, size=size, mode=mode):
                    result = path.stat()
                    is_alike = result.st_size == size and not (result.st_mode ^ mode) & 0o100
                    return is_alike and digests(str(path))[0] == digest
                case InputSymlink(target=target):
                    return os.readlink(path) == target
                case InputDirectory():
                    return path.is_dir()
        return False

    def is_taken(name: str, place: str) -> bool:
        try:
            stat = os.lstat(into / place)
        except OSError:
            return False
        if (into / place).is_dir():
            return True
        if delivered.get(place) == stat.st_ctime_ns or is_same_file(bytes(arrived / name), bytes(into / place)):
            return False
        if place in sent:
            return not is_as_sent(into, place)
        return place != name or stat.st_ctime >= submitted

    def find_taken(places: Mapping[bytes, bytes]) -> list[bytes]:
        return [name for name, place in places.items() if is_taken(os.fsdecode(name), os.fsdecode(place))]

    with files.translate_errors(arrived, "hold the checkpoint"):
        names = [*fetched, *(_add_checkpoint(checkpoint, arrived) if checkpoint else ())]
    excluded = _find_excluded(names, arrived, into)
    names = [
        name
        for name in names
        if excluded.isdisjoint((Path(name), *Path(name).parents))
        and (name in delivered or not is_as_sent(arrived, name))
    ]
    moved = move_into_place(into, key, names, (), find_taken)
    with contextlib.suppress(OSError):
        delivered |= {name: os.lstat(into / name).st_ctime_ns for name in moved.names}
    if delivered:
        files.write_json(record, {"schema": 1, "files": delivered})
    return moved


def _find_excluded(names: Sequence[str], arrived: Path, into: Path) -> set[Path]:
    """Return what must not come from a node: byte code, environments, and the data of an existing repository."""
    from ..staging.ignore import is_environment

    parents = {parent for name in names for parent in (Path(name), *Path(name).parents)} - {Path()}
    return {
        path
        for path in parents
        if path.name == "__pycache__"
        or (path.name == ".git" and os.path.lexists(into / path))
        or is_environment(arrived / path)
        or is_environment(into / path)
    }


def _add_checkpoint(checkpoint: Path, arrived: Path) -> list[str]:
    added = []
    for path in checkpoint.rglob("*"):
        name = path.relative_to(checkpoint)
        target = arrived / name
        is_inside = target.parent.resolve() == arrived.resolve() / name.parent
        if path.is_file() and not path.is_symlink() and is_inside and not os.path.lexists(target):
            target.parent.mkdir(parents=True, exist_ok=True)
            shutil.copy2(path, target)
            added.append(str(name))
    return added
