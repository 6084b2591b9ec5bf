"""Jobs that run in a copy of a local folder (`Spec.project`): their defaults, and the return of the files that they change."""

from __future__ import annotations

import contextlib
import glob
import json
import os
import re
import shutil
import time
from collections.abc import Callable, Container, Mapping, Sequence
from dataclasses import replace
from functools import cached_property
from pathlib import Path
from stat import S_ISDIR
from typing import Any

from ..._base.store import files, filesystem
from ...errors import InputError, StateError, UsageError
from ...model import clean
from ..model import (
    FUNCTION_OUTPUTS,
    PROJECT_INPUT,
    PROJECT_OUTPUTS,
    AttemptKey,
    Input,
    Spec,
    get_checkout,
    uses_workspace,
    with_checkout,
)
from ..queue import Queue
from ..spec import headers
from ..staging import parse_patterns
from ..staging.databases import list_database, list_journals
from ..staging.ignore import find_repository, is_environment, is_sent, list_tracked
from ..staging.model import INCOMPLETE_SUFFIX, OWN_DIRECTORY, PARENT, InputDirectory, is_set_aside
from ..staging.secret_files import SecretFiles
from ..workspaces.changes import Changes, locate_arrival
from ..workspaces.git import describe_commit
from ..workspaces.index import limit_times
from ..workspaces.record import Origin, ProjectRecord
from .environments import list_installed
from .logs import JobLogStore
from .replacement import MAX_NAMES, ReplacementGuard, format_names, is_same_file
from .results import has_new_time, incoming_directory, move_into_place


def prepare_project(spec: Spec, is_array: bool, *, has_workspace: bool = False) -> Spec:
    """Add the inputs, outputs and sandbox that a project implies. Raises UsageError."""
    if not os.path.isdir(spec.project):
        raise UsageError(f"the project {clean(spec.project, 200)} is not a directory")
    inputs = [job_input for job_input in spec.inputs if job_input.name != PROJECT_INPUT]
    if is_sent(spec.project):
        # Checkpoints of an earlier run are usually ignored files.
        paths = {name for text in spec.checkpoints for name in glob.glob(text, root_dir=spec.project, recursive=True)}
        names = {path.rstrip("/") for path in paths if not is_set_aside(path)} - {item.name for item in inputs}
        if names:
            secrets = SecretFiles()
            names = {name for name in names if not secrets.has_path(os.path.join(spec.project, name))}
        inputs += (
            Input(os.path.join(spec.project, name), name)
            for name in sorted(names)
            if names.isdisjoint(map(str, Path(name).parents))
        )
        inputs.append(Input(spec.project, PROJECT_INPUT))
    real = os.path.realpath(spec.project)
    root = ""
    if has_workspace and is_sent(spec.project) and "\n" not in real:
        wanted = get_checkout(spec).root
        contains_project = bool(wanted) and f"{real}/".startswith(f"{wanted}/")
        root = wanted if contains_project and is_sent(wanted) else real
    folder = real.removeprefix(root).lstrip("/") if root else ""
    log = spec.log
    if not log and "#SBATCH" in headers.find_schedulers(spec.command) and "{" not in spec.project:
        log = os.path.join(spec.project, "slurm-{number}_{index}.out" if is_array else "slurm-{number}.out")
    return replace(
        with_checkout(spec, root=root, folder=folder),
        inputs=tuple(inputs),
        outputs=spec.outputs or PROJECT_OUTPUTS,
        log=log,
        sandbox=replace(spec.sandbox, network=True, weakest=True),
        # The nodes probably see it too, so a copy would be wasted.
        late_inputs=spec.late_inputs or bool(filesystem.network_type(Path(spec.project))),
    )


def describe_unfetched(changes: Changes, node: str) -> list[str]:
    """Return notes on what a job has written outside its workspace."""
    notes = []
    # The project's own path is watched too. A path inside it says more.
    paths = [path for path in changes.outside if not any(other.startswith(f"{path}/") for other in changes.outside)]
    if paths:
        listed = ", ".join(clean(path, 200) for path in list(dict.fromkeys(paths))[:MAX_NAMES])
        notes.append(
            f"not fetched, because it is outside the job's folder: {listed} changed on {node} while the job ran;"
            " fix: gridtui pull, or use a relative path"
        )
    for folder, names in changes.data.items():
        notes.append(
            f"not fetched, because it is in --data: {format_names(names)} changed on {node},"
            f" and stays there for 14 days, in {clean(folder, 300)}"
        )
    return notes


class ProjectMerge:
    """Moves an attempt's files from its incoming directory into the project. A file that changed locally stays, and the job's gets a new name."""

    def __init__(self, project: Path, key: AttemptKey, record: Path, guard: ReplacementGuard) -> None:
        """`record` lists what earlier attempts have delivered."""
        self._project = project
        self._key = key
        self._record = record
        self._guard = guard
        self._submitted = 0.0
        self._delivered: dict[str, int] = {}
        """The ctime of each file. Names are relative to the project, and may begin with `../`."""
        self._spec = Spec("true")
        self._changes = Changes()
        self._history: dict[str, list[Any]] = {}
        """What all jobs have delivered, by the name relative to the root (workspaces/record.py)."""
        self._origins: dict[str, Origin] = {}
        self.arrived: list[str] = []
        self.notes: list[str] = []
        self.withheld: set[str] = set()
        """The fetched files that must not enter the project. They have to stay on the node."""
        self.links: list[str] = []
        """Those that were made from the list of changes, by the node's names."""

    def run(
        self, fetched: Sequence[str], checkpoint: Path | None, spec: Spec | None = None, changes: Changes | None = None
    ) -> None:
        """`checkpoint` adds the files that the node no longer has. Blocks. Raises as `move_into_place`."""
        with Queue.open() as queue:
            self._submitted = queue.job(self._key.id).submitted
        with contextlib.suppress(StateError, TypeError, KeyError):
            self._delivered = dict(files.read_json(self._record)["files"])
        self._guard.earlier.update(self._delivered if self._key.attempt > 1 else ())
        self._spec, self._changes = spec or self._spec, changes or self._changes
        arrived = incoming_directory(self._project, self._key)
        record = ProjectRecord(get_checkout(self._spec).root)
        self._history = record.read("delivered").get("files", {}) if uses_workspace(self._spec) else {}
        try:
            with files.translate_errors(self._project, "take the job's files"):
                names = [*fetched, *(_add_checkpoint(checkpoint, arrived) if checkpoint else ())]
                names = self._divert_function_results(arrived, names)
                names += self._add_links(arrived, set(names))
                _limit_times([arrived / name for name in names])
                if changes:
                    self._describe_surprises(arrived, set(names))
                    self._apply_deletions(names, record)
                self._merge(self._project, names, "")
        finally:
            if self._delivered:
                files.write(self._record, json.dumps({"schema": 1, "files": self._delivered}))
            if uses_workspace(self._spec):
                self._remember(record)

    def _divert_function_results(self, arrived: Path, names: Sequence[str]) -> list[str]:
        """Store what a function has returned beside its log (functions/results.py), and return the other names."""
        (folder,) = FUNCTION_OUTPUTS
        store = JobLogStore(self._key.queue).log(self._key).with_suffix("")
        for name in names:
            path = arrived / name
            if name.startswith(folder) and path.is_file() and not path.is_symlink():
                (store / name).parent.mkdir(parents=True, exist_ok=True)
                shutil.move(path, store / name)
        return [name for name in names if not name.startswith(folder)]

    def _locate(self, name: str) -> str:
        """Return the name relative to the root."""
        return os.path.normpath(os.path.join(get_checkout(self._spec).folder, name))

    def _is_wanted(self, name: str) -> bool:
        return any(pattern.matches(locate_arrival(name)) for pattern in parse_patterns(self._spec.outputs))

    def _is_product(self, name: str) -> bool:
        """Whether jobs alone have written a local file."""
        ctime, origin = self._history.get(self._locate(name), (0, ""))
        info = os.lstat(self._project / name)
        return bool(origin == Origin.PRODUCT and (S_ISDIR(info.st_mode) or ctime == info.st_ctime_ns))

    @cached_property
    def _tracked(self) -> Container[str]:
        return list_tracked(get_checkout(self._spec).root) or () if uses_workspace(self._spec) else ()

    def _is_in_repository(self, name: str) -> bool:
        """Whether a name is inside one of the user's `.git`, as opposed to one that a job has made."""
        match = re.match(r"(?is)((?:.*?/)?\.git)(?:/|$)", name)
        return bool(
            match
            and os.path.lexists(self._project / match[1])
            and self._locate(f"{match[1]}/HEAD") not in self._history
        )

    def _describe_surprises(self, arrived: Path, names: Container[str]) -> None:
        """Name the arriving files that the user has deleted meanwhile, or has of another commit."""
        if any(map(self._is_in_repository, self._changes.files)):
            self._guard.keeps_all = True  # after `git stash`, the node would have the only copy of the user's edits
            self.notes.append("the job's commits, branches and stashes are not applied here; its changes to files are")
        sent = [name for name in self._changes.files if name in self._guard.sent and locate_arrival(name) in names]
        sent = [name for name in sent if not self._is_in_repository(name)]
        sent = [
            name for name in sent if not self._guard.has_content(arrived / locate_arrival(name), self._guard.sent[name])
        ]
        gone = [name for name in sent if not os.path.lexists(self._project / name) and name not in self._delivered]
        if gone:
            self.notes.append(f"{format_names(gone)} came back, although deleted here meanwhile")
        sources = [
            name for name in sent if self._history.get(self._locate(name), (0, Origin.SOURCE))[1] == Origin.SOURCE
        ]
        commit = get_checkout(self._spec).commit
        if not (sources and commit):
            return
        changed = f"has changed {format_names(sources)}"
        try:
            if describe_commit(str(self._project))[0] != commit:
                self.notes.append(f"the job ran at another commit, {commit[:7]}, and {changed}")
        except InputError as error:
            self.notes.append(
                f"the job ran at {commit[:7]}, and {changed}; the current commit is unknown: {error.message}"
            )

    def _add_links(self, arrived: Path, known: Container[str]) -> list[str]:
        """Create the links that no transfer lets pass: those with the node's path, and those to `..`."""
        added = []
        for name, target in self._changes.links.items():
            path = arrived / (place := locate_arrival(name))
            if (
                place not in known
                and self._is_wanted(name)
                and os.path.realpath(path) == str(arrived.resolve() / place)
            ):
                path.parent.mkdir(parents=True, exist_ok=True)
                path.symlink_to(target)
                added.append(place)
        foreign = list(filter(self._is_wanted, self._changes.foreign_links))
        if foreign:
            self.notes.append(f"the link {format_names(foreign)} leads out of the project, so only jobs get it")
        self.links = [*added, *map(locate_arrival, foreign)]
        return added

    def _apply_deletions(self, arrivals: Sequence[str], record: ProjectRecord) -> None:
        """Set aside the products that the job has deleted, and with `delete` its sources. The others stay."""
        guard = self._guard
        staying = list[str]()
        moved = list[str]()
        discarded = list[Path]()
        needed = {str(path) for name in arrivals for path in (Path(name), *Path(name).parents)}
        early = {name for name in guard.list_early() if name not in self._changes.files and name not in guard.sent}
        # A journal goes only after its database, and a folder after its contents.
        names = filter(self._is_wanted, {*self._changes.deleted, *early})
        for name in sorted(names, key=lambda name: (-self._locate(name).count("/"), name)):
            path = self._project / name
            sent = guard.sent.get(name)
            is_journal = name.endswith(("-wal", "-journal", "-shm")) and list_database(self._project, name)
            is_foreign = os.path.basename(name).startswith(".gridtui-") or f"{name}{INCOMPLETE_SUFFIX}" in needed
            if not os.path.lexists(path) or self._is_in_repository(name) or is_journal or is_foreign:
                continue
            if sent is None and name not in early and not self._spec.late_inputs:
                continue  # the job has not seen this file
            is_product = (
                self._is_product(name) and f"{get_checkout(self._spec).root}/{self._locate(name)}" not in self._tracked
            )
            is_seen = name in early or guard.has_content(path, sent)
            if not is_seen or not (is_product or self._spec.delete or locate_arrival(name) in needed):
                staying += [name] * (path.is_symlink() or not path.is_dir())
            elif isinstance(sent, InputDirectory):
                with contextlib.suppress(OSError):
                    path.rmdir()
            elif is_product:
                discarded.append(guard.set_aside(name))
            else:
                guard.set_aside(name)
                moved.append(name)
        if discarded:
            record.expire_later(discarded)
        if moved:
            self.notes.append(
                f"the job deleted {format_names(sorted(moved))}: moved to {OWN_DIRECTORY}/replaced/{self._key.id}/"
            )
        if staying:
            reason = "changed here" if self._spec.delete else "--delete applies such deletions"
            self.notes.append(f"the job deleted {format_names(sorted(staying))}, which you still have ({reason})")

    def _remember(self, record: ProjectRecord) -> None:
        """Note the products, so that the next run gets them although they are ignored."""
        gone = {self._locate(name) for name in (*self._changes.deleted, *self._changes.files)}
        links = {self._locate(name): target for name, target in self._changes.foreign_links.items()}
        with record.edit("delivered") as delivered:
            delivered["links"] = {
                name: to for name, to in delivered.get("links", {}).items() if name not in gone
            } | links
            for name, origin in self._origins.items():
                place = self._locate(name)
                if place.partition("/")[0] not in ("..", ".git"):
                    delivered.setdefault("files", {})[place] = [self._delivered.get(name, 0), origin]
        with record.edit() as state:
            state["delivered"] = time.time_ns()

    def _find_origin(self, name: str) -> Origin:
        """Call it before the file arrives."""
        if not os.path.lexists(self._project / name) or self._is_product(name):
            return Origin.PRODUCT
        if self._history.get(self._locate(name), (0, Origin.SOURCE))[1] != Origin.SOURCE:
            return Origin.EDITED
        is_replaced = self._guard.sent and name not in self._guard.sent and not (self._project / name).is_dir()
        return Origin.PRODUCT if is_replaced else Origin.SOURCE

    def _merge(self, into: Path, names: Sequence[str], prefix: str) -> None:
        """`prefix` leads from the project to `into`: `../`, or a link."""
        arrived = incoming_directory(into, self._key)
        guard = self._guard
        names = self._merge_links(into, self._merge_parent(into, names, prefix), prefix)
        withheld, installed = _find_excluded(
            names, arrived, into, lambda name: self._locate(prefix + name) in self._history
        )
        self.withheld.update(locate_arrival(prefix + name) for name in withheld)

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
            sent = guard.sent.get(prefix + place)
            if sent:
                return not guard.has_content(into / place, sent)
            if guard.sent and not prefix and not is_set_aside(place):
                guard.ignored.add(place)
            return stat.st_ctime >= self._submitted

        def has_conflict(name: str, place: str) -> bool:
            parts = list_database(into, name) if place == name else []
            return any(is_taken(part, part) for part in parts) if parts else is_taken(name, place)

        def find_taken(places: Mapping[bytes, bytes]) -> list[bytes]:
            return [name for name, place in places.items() if has_conflict(os.fsdecode(name), os.fsdecode(place))]

        names = [name for name in names if name not in withheld and name not in installed and is_news(name)]
        parents = {str(parent) for name in names for parent in Path(name).parents} - {"."}
        origins = {name: self._find_origin(prefix + name) for name in {*parents, *(name.rstrip("/") for name in names)}}
        depth = len(Path(self._locate(prefix)).parts) if uses_workspace(self._spec) and not prefix.strip("./") else 0
        moved = move_into_place(into, self._key, names, (), find_taken, guard, depth)
        self.notes.append(moved.note and prefix + moved.note)
        self.arrived += (prefix + name for name in moved.names)
        for name in {*parents, *(name.rstrip("/") for name in moved.names)}:
            with contextlib.suppress(OSError):
                info = os.lstat(into / name)
                if not S_ISDIR(info.st_mode):
                    self._delivered[prefix + name] = info.st_ctime_ns
                if not S_ISDIR(info.st_mode) or origins.get(name) is Origin.PRODUCT:
                    self._origins[prefix + name] = origins.get(name, Origin.PRODUCT)

    def _merge_parent(self, into: Path, names: Sequence[str], prefix: str) -> Sequence[str]:
        """Deliver what the job wrote to `..`, and return the names that are left. No node may write beyond the repository."""
        source = incoming_directory(into, self._key) / PARENT
        parent = into.resolve().parent
        above = [name.partition("/")[2] for name in names if name.startswith(f"{PARENT}/")]
        if not above:
            return names
        names = [name for name in names if not name.startswith(f"{PARENT}/")]
        if not prefix.strip("./") and (top := find_repository(parent)) and is_sent(str(top)):
            self._merge_elsewhere(source, parent, above, f"{prefix}../")
            return names
        folder = f"outside-{self._key.id}"
        source.rename(source.with_name(folder))
        self.notes.append(f"the files written to {prefix}../ are in {prefix}{folder}/")
        return [*names, *(f"{folder}/{name}" for name in above)]

    def _merge_links(self, into: Path, names: Sequence[str], prefix: str) -> Sequence[str]:
        """Deliver through the user's links to directories that the job did not get, such as an ignored `out -> ../store`."""
        for folder in sorted({str(parent) for name in names for parent in Path(f"{name}x").parents} - {"."}):
            link, source = into / folder, incoming_directory(into, self._key) / folder
            if (
                not (link.is_symlink() and link.is_dir() and source.is_dir())
                or self._locate(prefix + folder) in self._history
            ):
                continue
            is_private = any(part.lower() in (".git", ".ssh") for part in link.resolve().parts)
            if not is_private and is_sent(str(link)) and not source.is_symlink():
                inside = [name.removeprefix(f"{folder}/") for name in names if name.startswith(f"{folder}/")]
                names = [name for name in names if not name.startswith(f"{folder}/")]
                self._merge_elsewhere(source, link, inside, f"{prefix}{folder}/")
        return names

    def _merge_elsewhere(self, source: Path, into: Path, names: Sequence[str], prefix: str) -> None:
        shutil.rmtree(incoming_directory(into, self._key), ignore_errors=True)
        shutil.move(source, incoming_directory(into, self._key))
        self._merge(into, list(filter(None, names)), prefix)


def _limit_times(paths: Sequence[Path]) -> None:
    """Move times out of the future, in their order. After a node with a fast clock, make would miss the next edit."""
    now = time.time_ns()
    times = {path: path.lstat().st_mtime_ns for path in paths}
    limited = limit_times(times.values(), now)
    for path, mtime in times.items():
        if mtime in limited:
            os.utime(path, ns=(now, limited[mtime]), follow_symlinks=False)


def _find_excluded(
    names: Sequence[str], arrived: Path, into: Path, is_delivered: Callable[[str], bool]
) -> tuple[set[str], set[str]]:
    """Return the names that must not come from a node, and those that are of no use here: byte code and environments."""
    lineages = {name: (Path(name), *Path(name).parents) for name in names}
    paths = {path for lineage in lineages.values() for path in lineage}
    # A disk may ignore case.
    forbidden = {path for path in paths if path.name.lower() == ".git" and os.path.lexists(into / path)}
    forbidden = {
        path for path in forbidden if not is_delivered(f"{path}/HEAD")
    }  # as after `git clone` in an earlier job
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
