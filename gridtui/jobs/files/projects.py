"""Jobs that run in a copy of a local folder (`Spec.project`): their defaults, and the return of the files that they change."""

from __future__ import annotations

import contextlib
import glob
import os
import shutil
import time
from collections.abc import Mapping, Sequence
from dataclasses import replace
from pathlib import Path
from stat import S_ISDIR

from ..._base.store import files, filesystem
from ...errors import StateError, UsageError
from ...model import clean
from ..model import PROJECT_INPUT, PROJECT_OUTPUTS, AttemptKey, Input, Spec
from ..queue import Queue
from ..spec import headers
from ..staging.model import OWN_DIRECTORY, is_set_aside
from .environments import list_installed
from .replacement import ReplacementGuard, is_same_file, list_database, list_journals
from .results import has_new_time, incoming_directory, move_into_place

PARENT = ".gridtui-parent"
"""The directory in which a node returns what a job wrote to `..` (runner/files.sh)."""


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
        names = {name.rstrip("/") for name in found if not is_set_aside(name)} - {
            job_input.name for job_input in inputs
        }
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


class ProjectMerge:
    """Moves an attempt's files from its incoming directory into the project. A file that changed locally stays, and the job's gets a new name."""

    def __init__(self, project: Path, key: AttemptKey, record: Path, guard: ReplacementGuard) -> None:
        """`record` lists what earlier attempts have delivered."""
        self._project, self._key, self._record, self._guard = project, key, record, guard
        self._submitted = 0.0
        self._delivered: dict[str, int] = {}
        """The ctime of each file. Names are relative to the project, and may begin with `../`."""
        self.notes: list[str] = []
        self.withheld: set[str] = set()
        """The fetched files that must not enter the project. They have to stay on the node."""

    def run(self, fetched: Sequence[str], checkpoint: Path | None) -> None:
        """`checkpoint` adds the files that the node no longer has. Blocks. Raises as `move_into_place`."""
        with Queue.open() as queue:
            self._submitted = queue.job(self._key.id).submitted
        with contextlib.suppress(StateError, TypeError, KeyError):
            self._delivered = dict(files.read_json(self._record)["files"])
        self._guard.earlier.update(self._delivered)
        arrived = incoming_directory(self._project, self._key)
        with files.translate_errors(self._project, "take the job's files"):
            names = [*fetched, *(_add_checkpoint(checkpoint, arrived) if checkpoint else ())]
            _limit_times([arrived / name for name in names])
            self._merge(self._project, names, 0)
        if self._delivered:
            files.write_json(self._record, {"schema": 1, "files": self._delivered})

    def _merge(self, into: Path, names: Sequence[str], level: int) -> None:
        """`into` is `level` directories above the project."""
        arrived, prefix, guard = incoming_directory(into, self._key), "../" * level, self._guard
        names = self._merge_parent(into, names, level)
        withheld, installed = _find_excluded(names, arrived, into)
        self.withheld.update(f"{PARENT}/" * level + name for name in withheld)

        def is_news(name: str) -> bool:
            sent = guard.sent.get(prefix + name.rstrip("/"))
            if prefix + name in self._delivered or not guard.has_content(arrived / name, sent):
                return True
            if list_journals(arrived / name):
                return True
            return has_new_time(arrived / name, sent) and guard.has_content(into / name, sent)

        def is_taken(name: str, place: str) -> bool:
            try:
                stat = os.lstat(into / place)
            except OSError:
                return False
            if S_ISDIR(stat.st_mode):
                return True
            is_ours = self._delivered.get(prefix + place) == stat.st_ctime_ns
            if is_ours or is_same_file(bytes(arrived / name), bytes(into / place)):
                return False
            if place != name:
                return True
            if sent := guard.sent.get(prefix + place):
                return not guard.has_content(into / place, sent)
            if guard.sent and not level and not is_set_aside(place):
                guard.ignored.add(place)
            return stat.st_ctime >= self._submitted

        def has_conflict(name: str, place: str) -> bool:
            parts = list_database(into, name) if place == name else []
            return any(is_taken(part, part) for part in parts) if parts else is_taken(name, place)

        def find_taken(places: Mapping[bytes, bytes]) -> list[bytes]:
            return [name for name, place in places.items() if has_conflict(os.fsdecode(name), os.fsdecode(place))]

        names = [name for name in names if name not in withheld and name not in installed and is_news(name)]
        moved = move_into_place(into, self._key, names, (), find_taken, guard)
        self.notes.append(moved.note and prefix + moved.note)
        with contextlib.suppress(OSError):
            self._delivered |= {prefix + name: os.lstat(into / name).st_ctime_ns for name in moved.names}

    def _merge_parent(self, into: Path, names: Sequence[str], level: int) -> Sequence[str]:
        """Deliver what the job wrote to `..`, and return the names that are left. No node may write beyond the repository."""
        from ..staging.ignore import find_repository

        source, parent = incoming_directory(into, self._key) / PARENT, into.resolve().parent
        if not (above := [name.partition("/")[2] for name in names if name.startswith(f"{PARENT}/")]):
            return names
        names = [name for name in names if not name.startswith(f"{PARENT}/")]
        if (top := find_repository(parent)) and is_sent(str(top)):
            shutil.rmtree(incoming_directory(parent, self._key), ignore_errors=True)
            shutil.move(source, incoming_directory(parent, self._key))
            self._merge(parent, list(filter(None, above)), level + 1)
            return names
        folder = f"outside-{self._key.id}"
        source.rename(source.with_name(folder))
        self.notes.append(f"the files written to {'../' * (level + 1)} are in {'../' * level}{folder}/")
        return [*names, *(f"{folder}/{name}" for name in above)]


def _limit_times(paths: Sequence[Path]) -> None:
    """Move times out of the future, in their order. After a node with a fast clock, make would miss the next edit."""
    now = time.time_ns()
    ahead = {path: mtime for path in paths if (mtime := path.lstat().st_mtime_ns) > now}
    limited = {mtime: now - 100 * at for at, mtime in enumerate(sorted(set(ahead.values()), reverse=True))}
    for path, mtime in ahead.items():
        os.utime(path, ns=(now, limited[mtime]), follow_symlinks=False)


def _find_excluded(names: Sequence[str], arrived: Path, into: Path) -> tuple[set[str], set[str]]:
    """Return the names that must not come from a node, and those that are of no use here: byte code and environments."""
    from ..staging.ignore import is_environment

    lineages = {name: (Path(name), *Path(name).parents) for name in names}
    paths = {path for lineage in lineages.values() for path in lineage}
    # A disk may ignore case.
    forbidden = {path for path in paths if path.name.lower() == ".git" and os.path.lexists(into / path)}
    forbidden |= {path for path in paths if path.name.lower() == OWN_DIRECTORY}
    environments = {path for path in paths if is_environment(arrived / path) or is_environment(into / path)}
    useless = {Path(os.path.relpath(path, arrived)) for top in environments for path in list_installed(arrived / top)}
    useless |= {path for path in paths if path.name == "__pycache__"}
    return {name for name in names if not forbidden.isdisjoint(lineages[name])}, {
        name
        for name, lineage in lineages.items()
        if not useless.isdisjoint(lineage) or (name.endswith("/") and not environments.isdisjoint(lineage))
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
