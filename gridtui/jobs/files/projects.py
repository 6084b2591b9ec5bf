"""Jobs that run in a copy of a local folder (`Spec.project`): their defaults, and the return of their changed files.

These terms are used here:

- A workspace is the copy on a node that is kept between jobs. It mirrors the root, which is the project or a
  directory above it. The job's "checkout" has that root, the project's folder within it, and the git commit.
- A product is a file that only jobs have written. A source is a file that the user has created.
- Fetched files first arrive in an incoming directory (`arrived`), and are then delivered: moved into the project.
  There, a name has `PARENT` in place of `..`; `locate_arrival` translates it. A directory's name ends with a slash.
- The guard protects the user's files, and "sets aside" those that must make room (replacement.py). `guard.sent` has
  the files that the job got. An "early" file was fetched while the job was running.
- `is_sent(directory)` says whether a directory may go to nodes and get files back. The home and its parents may not.
- A file's ctime changes with every write. So an unchanged ctime shows that nobody has touched it since its delivery.
"""

from __future__ import annotations

import contextlib
import glob
import json
import os
import re
import shutil
import time
from collections.abc import Callable, Collection, Container, Mapping, Sequence
from dataclasses import replace
from functools import cached_property
from pathlib import Path
from stat import S_IRGRP, S_IROTH, S_ISDIR
from typing import Any

from ..._base.store import files, filesystem
from ...errors import InputError, StateError, UsageError
from ...model import clean
from ..model import (
    FIRST_VERSION,
    FUNCTION_OUTPUTS,
    PROJECT_INPUT,
    PROJECT_OUTPUTS,
    AttemptKey,
    Input,
    Spec,
    get_checkout,
    uses_terminal,
    uses_workspace,
    with_checkout,
)
from ..queue import Queue
from ..spec import headers
from ..spec.arrays import format_ids, parse_ids
from ..staging import parse_patterns
from ..staging.databases import list_database, list_journals
from ..staging.ignore import find_repository, is_environment, is_sent, list_tracked
from ..staging.model import (
    INCOMPLETE_SUFFIX,
    OWN_DIRECTORY,
    PARENT,
    InputDirectory,
    InputEntry,
    InputFile,
    InputSymlink,
    is_set_aside,
)
from ..staging.outputs import add_suffix
from ..staging.secret_files import SecretFiles
from ..workspaces.changes import Changes, locate_arrival
from ..workspaces.git import describe_commit
from ..workspaces.index import limit_times
from ..workspaces.record import FOLDER_CTIME, Origin, ProjectRecord
from .environments import list_bound, list_installed
from .logs import JobLogStore
from .replacement import MAX_NAMES, ReplacementGuard, format_names, is_same_file
from .results import MovedFiles, explain_unwritable, has_new_time, incoming_directory, move_into_place, move_to_incoming

_MAX_WRITERS = 1000
"""The project's record says for so many of the latest files which job has delivered them. Only notes need that."""


def prepare_project(spec: Spec, is_array: bool, *, has_workspace: bool = False) -> Spec:
    """Add the inputs, outputs and sandbox that a project implies. Raises UsageError.

    With `has_workspace`, the job's engine can keep a workspace, so this also chooses its root. Without patterns of its
    own, the job returns all files that it changes.
    """
    if not os.path.isdir(spec.project):
        raise UsageError(f"the project {clean(spec.project, 200)} is not a directory")

    # The project itself is an input too. If `spec` has that input already, it is replaced.
    inputs = [job_input for job_input in spec.inputs if job_input.name != PROJECT_INPUT]
    if is_sent(spec.project):
        inputs += _list_earlier_checkpoints(spec, {job_input.name for job_input in inputs})
        inputs.append(Input(spec.project, PROJECT_INPUT))

    real_path = os.path.realpath(spec.project)
    root = _choose_root(spec, real_path) if has_workspace else ""
    folder = real_path.removeprefix(root).lstrip("/") if root else ""
    return replace(
        with_checkout(spec, root=root, folder=folder),
        inputs=tuple(inputs),
        outputs=spec.outputs or PROJECT_OUTPUTS,
        log=spec.log or _choose_slurm_log(spec, is_array),
        sandbox=replace(spec.sandbox, network=True, weakest=True),  # as little isolation as the node allows
        # With `late_inputs`, no copy is made at submission. The nodes probably see a project on a network file system
        # too, so that copy would be wasted.
        late_inputs=spec.late_inputs or bool(filesystem.network_type(Path(spec.project))),
    )


def _list_earlier_checkpoints(spec: Spec, input_names: set[str]) -> list[Input]:
    """Return the project's files that match the job's checkpoint patterns, as further inputs.

    They are usually ignored files, and so would not be sent with the project. Files of secrets, gridtui's own backups
    and the names that are inputs already (`input_names`) are left out.
    """
    paths: set[str] = set()
    for pattern in spec.checkpoints:
        paths.update(glob.glob(pattern, root_dir=spec.project, recursive=True))
    names = {path.rstrip("/") for path in paths if not is_set_aside(path)} - input_names
    if names:
        secrets = SecretFiles()
        names = {name for name in names if not secrets.has_path(os.path.join(spec.project, name))}

    inputs = []
    for name in sorted(names):
        is_sent_with_parent = any(str(parent) in names for parent in Path(name).parents)
        if not is_sent_with_parent:
            inputs.append(Input(os.path.join(spec.project, name), name))
    return inputs


def _choose_root(spec: Spec, real_path: str) -> str:
    """Return the directory that the workspace mirrors, or "" if the project at `real_path` cannot have a workspace.

    It cannot have one if it may not be sent, or if its path has a line break. The result is the root that the job asks
    for, if that contains the project and may be sent. Otherwise it is the project itself.
    """
    if not is_sent(spec.project) or "\n" in real_path:
        return ""
    wanted = get_checkout(spec).root
    contains_project = bool(wanted) and f"{real_path}/".startswith(f"{wanted}/")
    return wanted if contains_project and is_sent(wanted) else real_path


def _choose_slurm_log(spec: Spec, is_array: bool) -> str:
    """Return the log file that sbatch would write for a script with `#SBATCH` lines, and "" for other jobs."""
    if "#SBATCH" not in headers.find_schedulers(spec.command):
        return ""
    if "{" in spec.project:  # it would be taken for a placeholder
        return ""
    name = "slurm-{number}_{index}.out" if is_array else "slurm-{number}.out"
    return os.path.join(spec.project, name)


def describe_unfetched(changes: Changes, node: str) -> list[str]:
    """Return notes on what a job has written outside its workspace."""
    notes = []
    # Of `/a` and `/a/b`, list only `/a/b`, which says more.
    outside = list(dict.fromkeys(changes.outside))
    paths = [path for path in outside if not any(other.startswith(f"{path}/") for other in outside)]
    if paths:
        listed = ", ".join(clean(path, 200) for path in paths[:MAX_NAMES])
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


def read_delivered(record: Path) -> dict[str, int]:
    """Return the ctime of each file that a job has delivered. A missing or damaged record counts as empty."""
    with contextlib.suppress(StateError, TypeError, KeyError):
        return dict(files.read_json(record)["files"])
    return {}


class ProjectMerge:
    """Moves an attempt's files from its incoming directory into the project.

    A file that has changed locally stays, and the job's version gets a new name.
    """

    def __init__(self, project: Path, key: AttemptKey, record: Path, guard: ReplacementGuard) -> None:
        """`record` is the file that lists what the job's earlier attempts have delivered."""
        self._project = project
        self._key = key
        self._is_in_array = key.id.index is not None
        self._job_record = record
        self._guard = guard
        self._submitted = 0.0
        """When the job's files were submitted or updated. `run` sets this, and the next six attributes."""
        self._first_submitted = 0.0
        """The same, before any `job retry --update`."""
        self._delivered: dict[str, int] = {}
        """The ctime of each file that this job has delivered. Names are relative to the project, as in `../a`."""
        self._spec = Spec("true")  # a dummy with default options, in case `run` gets no specification
        self._changes = Changes()
        self._history: dict[str, list[Any]] = {}
        """[ctime, origin] of what any job has delivered, by the name relative to the root (workspaces/record.py)."""
        self._writers: dict[str, str] = {}
        """The id of the job that has delivered each of the latest of those files."""
        self._origins: dict[str, Origin] = {}
        """The origin of each file that this merge has delivered."""
        self.arrived: list[str] = []
        """The final names of the delivered files."""
        self.notes: list[str] = []
        """Messages for the user. Some may be empty."""
        self.withheld: set[str] = set()
        """The fetched files that must not enter the project. They have to stay on the node."""
        self.links: list[str] = []
        """The links that were taken from the node's list of changes instead of being fetched, by the node's names."""

    def run(
        self, fetched: Sequence[str], checkpoint: Path | None, spec: Spec | None = None, changes: Changes | None = None
    ) -> None:
        """Deliver the `fetched` files, and apply the other `changes` that the node has listed, such as deletions.

        The directory `checkpoint` adds the files that the node no longer has. Blocks. Raises as `move_into_place`.
        """
        with Queue.open() as queue:
            self._submitted = queue.specs.read_input_time(self._key)
            self._first_submitted = queue.specs.list_versions(self._key.id.number)[FIRST_VERSION].taken
        self._delivered = read_delivered(self._job_record)
        if self._key.attempt > 1:  # so that the guard can explain why it sets aside files of an earlier attempt
            self._guard.earlier.update(self._delivered)
        self._spec = spec or self._spec
        self._changes = changes or self._changes
        project_record = ProjectRecord(get_checkout(self._spec).root)
        if uses_workspace(self._spec):
            deliveries = project_record.read("delivered")
            self._history = deliveries.get("files", {})
            self._writers = deliveries.get("writers", {})

        arrived = incoming_directory(self._project, self._key)
        try:
            names = list(fetched)
            if checkpoint:
                names += _add_checkpoint(checkpoint, arrived)
            names = self._divert_function_results(arrived, names)
            names += self._add_links(arrived, set(names))
            _limit_times([arrived / name for name in names])
            if changes:
                self._describe_surprises(arrived, set(names))
                self._apply_deletions(names, project_record)
            self._merge(self._project, names, prefix="")
        except OSError as error:
            raise explain_unwritable(self._project, error) from error
        finally:  # some files may have been delivered even after an error
            if self._delivered:
                files.write(self._job_record, json.dumps({"schema": 1, "files": self._delivered}))
            if uses_workspace(self._spec):
                self._remember(project_record)

    def _divert_function_results(self, arrived: Path, names: Sequence[str]) -> list[str]:
        """Keep the return values of a Python function that ran as a job out of the project. Return the other names.

        The job has written them to a special folder. They move to a directory beside the job's log, where
        functions/results.py looks for them.
        """
        (folder,) = FUNCTION_OUTPUTS  # the only pattern is that folder's name
        log_path = JobLogStore(self._key.queue).log(self._key)
        store = log_path.with_suffix("")  # the directory is named like the log, without `.log`
        for name in names:
            path = arrived / name
            if name.startswith(folder) and path.is_file() and not path.is_symlink():
                (store / name).parent.mkdir(parents=True, exist_ok=True)
                shutil.move(path, store / name)
        return [name for name in names if not name.startswith(folder)]

    def _locate(self, name: str) -> str:
        """Turn a name that is relative to the project into one that is relative to the root."""
        return os.path.normpath(os.path.join(get_checkout(self._spec).folder, name))

    def _is_wanted(self, name: str) -> bool:
        """Whether a name matches the job's output patterns."""
        return any(pattern.matches(locate_arrival(name)) for pattern in parse_patterns(self._spec.outputs))

    def _is_as_delivered(self, name: str, info: os.stat_result) -> bool:
        """Whether a job has delivered the local file with this status, and nobody has changed it since."""
        delivered_ctime, _ = self._history.get(self._locate(name), (0, ""))
        return bool(delivered_ctime == info.st_ctime_ns)

    def _is_new_result(self, name: str) -> bool:
        """Whether a job has delivered the local file since this job was submitted."""
        with contextlib.suppress(OSError):
            info = os.lstat(self._project / name)
            return info.st_ctime >= self._submitted and self._is_as_delivered(name, info)
        return False

    def _is_product(self, name: str) -> bool:
        """Whether jobs alone have written a local file or directory, which must exist."""
        _, origin = self._history.get(self._locate(name), (0, ""))
        info = os.lstat(self._project / name)
        is_untouched = S_ISDIR(info.st_mode) or self._is_as_delivered(name, info)
        return bool(origin == Origin.PRODUCT and is_untouched)

    def _is_source(self, name: str) -> bool:
        """Whether the user has created a file, as far as the history of deliveries tells."""
        _, origin = self._history.get(self._locate(name), (0, Origin.SOURCE))
        return bool(origin == Origin.SOURCE)

    @cached_property
    def _tracked(self) -> Container[str]:
        """The absolute paths of the files that git tracks. It is empty for a job without a workspace."""
        if not uses_workspace(self._spec):
            return ()
        return list_tracked(get_checkout(self._spec).root) or ()

    def _is_in_repository(self, name: str) -> bool:
        """Whether a name is inside one of the user's `.git`, as opposed to one that a job has made."""
        match = re.match(r"(?is)((?:.*?/)?\.git)(?:/|$)", name)  # captures `lib/.git` in `lib/.git/config`
        if not match:
            return False
        git_directory = match[1]
        if not os.path.lexists(self._project / git_directory):
            return False
        is_made_by_job = self._locate(f"{git_directory}/HEAD") in self._history
        return not is_made_by_job

    def _describe_surprises(self, arrived: Path, names: Container[str]) -> None:
        """Add notes on what the user may not expect of the arriving files `names`.

        The job may have changed the git repository, or files that were deleted here, or files of another commit. In the
        first case, this also makes the guard keep every file that is replaced.
        """
        if any(self._is_in_repository(name) for name in self._changes.files):
            self._guard.keeps_all = True  # after `git stash`, the node would have the only copy of the user's edits
            self.notes.append("the job's commits, branches and stashes are not applied here; its changes to files are")

        changed = [name for name in self._changes.files if self._is_changed_input(name, arrived, names)]
        gone = [name for name in changed if not os.path.lexists(self._project / name) and name not in self._delivered]
        if gone:
            self.notes.append(f"{format_names(gone)} came back, although deleted here meanwhile")

        sources = [name for name in changed if self._is_source(name)]
        if sources:
            self._describe_other_commit(sources)

    def _is_changed_input(self, name: str, arrived: Path, arriving_names: Container[str]) -> bool:
        """Whether the job got a file, and returns it with other content. The files in `.git` do not count.

        `arriving_names` are the files in the incoming directory `arrived`.
        """
        if name not in self._guard.sent:
            return False
        place = locate_arrival(name)
        if place not in arriving_names or self._is_in_repository(name):
            return False
        return not self._guard.has_content(arrived / place, self._guard.sent[name])

    def _describe_other_commit(self, changed_sources: Sequence[str]) -> None:
        """Add a note if the project may no longer be at the commit at which the job has changed these files."""
        job_commit = get_checkout(self._spec).commit
        if not job_commit:
            return
        short = job_commit[:7]
        changed = f"has changed {format_names(changed_sources)}"
        try:
            current_commit, _ = describe_commit(str(self._project))
        except InputError as error:
            self.notes.append(f"the job ran at {short}, and {changed}; the current commit is unknown: {error.message}")
            return
        if current_commit != job_commit:
            self.notes.append(f"the job ran at another commit, {short}, and {changed}")

    def _add_links(self, arrived: Path, known: Container[str]) -> list[str]:
        """Create the job's symbolic links in the incoming directory `arrived`, and return the names of the new ones.

        Transfers skip links whose target is an absolute path on the node, or leads to `..`. So these are taken from the
        node's list of changes. `known` has the names that have arrived anyway.

        A *foreign* link leads out of the project. It is not created, and the user gets a note. This also sets `links`.
        """
        added = []
        for name, target in self._changes.links.items():
            place = locate_arrival(name)
            if place in known or not self._is_wanted(name):
                continue
            path = arrived / place
            # Create no link behind another one. A node could use that to write outside the incoming directory.
            passes_through_link = os.path.realpath(path) != str(arrived.resolve() / place)
            if not passes_through_link:
                path.parent.mkdir(parents=True, exist_ok=True)
                path.symlink_to(target)
                added.append(place)

        foreign = [name for name in self._changes.foreign_links if self._is_wanted(name)]
        if foreign:
            self.notes.append(f"the link {format_names(foreign)} leads out of the project, so only jobs get it")
        self.links = added + [locate_arrival(name) for name in foreign]
        return added

    def _apply_deletions(self, arrivals: Sequence[str], record: ProjectRecord) -> None:
        """Set aside the local files that the job has deleted in its copy, as far as that is safe.

        Products go. Sources, and files behind the user's links, go only with `--delete`, or if one of the `arrivals`
        needs their name. A file that has changed here always stays.
        """
        guard = self._guard
        needed = {str(path) for path in _add_parents(arrivals)}
        # The job has created these files and deleted them again, but they were fetched in between. `list_early` has
        # only files that have not changed here since.
        early = {name for name in guard.list_early() if name not in self._changes.files and name not in guard.sent}

        deleted = {*self._changes.deleted, *early}
        # The job got these links as folders. Here, `rm -r` would have removed only the link, and no file behind it.
        links = [name for name in sorted(deleted) if self._is_link_sent_as_folder(name)]
        if links:
            self.notes.append(f"the job deleted {format_names(links)}; your link and the files behind it stay")
            prefixes = tuple(f"{name}/" for name in links)
            deleted = {name for name in deleted if not f"{name}/".startswith(prefixes)}

        kept: list[str] = []
        edited: list[str] = []
        moved: list[str] = []
        expiring: list[Path] = []
        for name in self._sort_deletions(deleted):
            path = self._project / name
            sent = guard.sent.get(name)  # describes the file as the job got it
            if self._ignores_deletion(name, needed):
                continue
            # With `late_inputs`, we do not know which files the job got.
            may_have_seen_file = sent is not None or name in early or self._spec.late_inputs
            if not may_have_seen_file:
                continue

            is_product = self._is_product(name) and not self._is_tracked(name) and not self._is_behind_link(name)
            is_unchanged = name in early or guard.has_content(path, sent)
            may_go = is_product or self._spec.delete or locate_arrival(name) in needed
            # People delete results to free the node's disk: in a shell, or after they have fetched them.
            may_be_wanted = name in early or uses_terminal(self._spec)
            if not (is_unchanged and may_go):
                if path.is_symlink() or not path.is_dir():  # a directory that stays is not worth a note
                    staying = kept if is_unchanged else edited
                    staying.append(name)
            elif isinstance(sent, InputDirectory):
                with contextlib.suppress(OSError):  # not empty
                    path.rmdir()
            elif is_product and not may_be_wanted:
                expiring.append(guard.set_aside(name))
            else:
                guard.set_aside(name)
                moved.append(name)

        if expiring:
            record.expire_later(expiring)
        self._describe_deletions(moved, kept, edited)

    def _is_link_sent_as_folder(self, name: str) -> bool:
        """Whether the job got a folder in place of a local link, as for an ignored link with earlier results."""
        path = self._project / name
        return isinstance(self._guard.sent.get(name), InputDirectory) and path.is_symlink() and path.is_dir()

    def _is_behind_link(self, name: str) -> bool:
        return any((self._project / parent).is_symlink() for parent in Path(name).parents[:-1])

    def _sort_deletions(self, names: Collection[str]) -> list[str]:
        """Return the names that match the job's outputs, the deepest first and then alphabetically.

        So a folder goes after its contents, and an SQLite journal after its database.
        """
        wanted = [name for name in names if self._is_wanted(name)]
        return sorted(wanted, key=lambda name: (-self._locate(name).count("/"), name))

    def _ignores_deletion(self, name: str, needed: Container[str]) -> bool:
        """Whether the job's deletion of a file is neither applied nor reported. `needed` has the arriving names."""
        if name.endswith(("-wal", "-journal", "-shm")) and list_database(self._project, name):
            return True  # the journal of a database that is still here
        if os.path.basename(name).startswith(".gridtui-"):
            return True  # gridtui has removed its own file
        if f"{name}{INCOMPLETE_SUFFIX}" in needed:
            return True  # gridtui has renamed a checkpoint that may be incomplete
        return not os.path.lexists(self._project / name) or self._is_in_repository(name)

    def _is_tracked(self, name: str) -> bool:
        root = get_checkout(self._spec).root
        return f"{root}/{self._locate(name)}" in self._tracked

    def _describe_deletions(self, moved: Sequence[str], kept: Sequence[str], edited: Sequence[str]) -> None:
        """Add notes on the files that the job has deleted.

        Some were `moved` aside here. The others were `kept` for lack of `--delete`, or because they were `edited` here.
        """
        if moved:
            listed = format_names(sorted(moved))
            self.notes.append(f"the job deleted {listed}: moved to {OWN_DIRECTORY}/replaced/{self._key.id}/")
        for names, reason in (kept, "--delete applies such deletions"), (edited, "changed here"):
            if names:
                self.notes.append(f"the job deleted {format_names(sorted(names))}, which you still have ({reason})")

    def _remember(self, record: ProjectRecord) -> None:
        """Add the delivered files to the project's record, so that the next run gets even the ignored products.

        The record also gets the links that lead out of the project, because only jobs get those. An older such link is
        dropped if this job has deleted it or written to its name.
        """
        outdated = {self._locate(name) for name in (*self._changes.deleted, *self._changes.files)}
        new_links = {self._locate(name): target for name, target in self._changes.foreign_links.items()}
        with record.edit("delivered") as delivered:
            old_links = delivered.get("links", {})
            valid_links = {name: target for name, target in old_links.items() if name not in outdated}
            delivered["links"] = valid_links | new_links
            writers = delivered.get("writers", {})
            for name, origin in self._origins.items():
                place = self._locate(name)
                top_folder = place.partition("/")[0]
                if top_folder in ("..", ".git"):
                    continue  # it is outside the root, or in the root's repository
                ctime = self._delivered.get(name, FOLDER_CTIME)
                delivered.setdefault("files", {})[place] = [ctime, origin]
                writers.pop(place, None)  # so that the latest come last
                writers[place] = str(self._key.id)
            delivered["writers"] = dict(list(writers.items())[-_MAX_WRITERS:])
        with record.edit("state") as state:
            state["delivered"] = time.time_ns()  # the time of the latest delivery

    def _find_origin(self, name: str) -> Origin:
        """Return who will have written a file once the job's version is delivered. Call it before the delivery.

        For a file that the job did not get, `_merge` corrects the answer afterwards.
        """
        path = self._project / name
        if not os.path.lexists(path) or self._is_product(name):
            return Origin.PRODUCT
        if not self._is_source(name):
            return Origin.EDITED  # a job has created it, and the user has changed it
        return Origin.SOURCE

    def _is_unsent(self, name: str) -> bool:
        """Whether a local name is a file that the job certainly did not get."""
        sent = self._guard.sent  # it is empty if unknown
        return bool(sent) and name not in sent and not (self._project / name).is_dir()

    def _merge(self, into: Path, names: Sequence[str], prefix: str) -> None:
        """Deliver the files `names` from the incoming directory of `into` to `into` itself.

        `prefix` is the way from the project to `into`: "" for the project itself, `../`, or a link such as `out/`.
        """
        arrived = incoming_directory(into, self._key)
        # These two deliver the files that belong in other directories, and return the rest.
        names = self._merge_parent(into, names, prefix)
        names = self._merge_links(into, names, prefix)

        def is_delivered(name: str) -> bool:
            return self._locate(prefix + name) in self._history

        withheld = _find_forbidden(names, into, is_delivered)
        useless = _find_useless(names, arrived, into)
        self.withheld.update(locate_arrival(prefix + name) for name in withheld)
        names = [name for name in names if name not in withheld and name not in useless]
        names = [name for name in names if self._is_written_by_job(into, prefix, name)]
        names = self._rename_blocked_folders(into, names, prefix)

        # An origin depends on the present local file, so find the origins of all files and folders before the move.
        parents = {str(parent) for parent in _find_parents(names)} - {"."}
        paths = parents | {name.rstrip("/") for name in names}
        origins = {name: self._find_origin(prefix + name) for name in paths}
        unsent = [name for name in paths if origins[name] is Origin.SOURCE and self._is_unsent(prefix + name)]

        def find_taken(places: Mapping[bytes, bytes]) -> list[bytes]:
            """Given the planned name of each incoming file, return the files that must get another name."""
            taken = []
            for name, place in places.items():
                if self._has_conflict(into, prefix, os.fsdecode(name), os.fsdecode(place)):
                    taken.append(name)
            return taken

        sources = [name for name in paths if origins[name] is not Origin.PRODUCT]
        self._guard.emptied.update(prefix + name for name in sources if _is_emptied(into / name, arrived / name))

        # A delivered link may lead `depth` directories above `into`. With a workspace, that is as far as the root.
        depth = 0
        if uses_workspace(self._spec) and not _leads_through_link(prefix):
            depth = len(Path(self._locate(prefix)).parts)
        moved = move_into_place(into, self._key, names, patterns=(), taken=find_taken, guard=self._guard, depth=depth)

        # The job has written these files from scratch, unless the user has copied them into it.
        for name in unsent:
            origins[name] = Origin.EDITED if self._guard.is_adopted(into / name) else Origin.PRODUCT

        if moved.renamed:
            self.notes.append(self._describe_renamed(into, prefix, moved))
        self.arrived += (prefix + name for name in moved.names)
        for name in {*parents, *(name.rstrip("/") for name in moved.names)}:
            self._note_delivery(into / name, prefix + name, origins.get(name))

    def _describe_renamed(self, into: Path, prefix: str, moved: MovedFiles) -> str:
        """Name the renamed files. Say which other jobs' results have their names, since those may be of older code."""
        results = []
        for name in moved.renamed:
            with contextlib.suppress(OSError):
                if self._is_as_delivered(prefix + name, os.lstat(into / name)):
                    results.append(prefix + name)
        note = prefix + moved.note
        if not results:
            return note

        writers = self._describe_writers(results)
        if len(results) == len(moved.renamed):
            return f"{note} by the result of {writers}, which arrived first"
        return f"{note}, for {format_names(results)} by the result of {writers}, which arrived first"

    def _describe_writers(self, names: Sequence[str]) -> str:
        """Say which jobs have delivered these local files, as in `the older job 12`."""
        places = [self._locate(name) for name in names]
        ids = set(parse_ids([self._writers[place] for place in places if place in self._writers]))
        if not ids:
            return "another job"
        noun = "job" if len(ids) == 1 else "jobs"
        is_older = all(id.number < self._key.id.number for id in ids)
        return f"the older {noun} {format_ids(ids)}" if is_older else f"{noun} {format_ids(ids)}"

    def _rename_blocked_folders(self, into: Path, names: Sequence[str], prefix: str) -> Sequence[str]:
        """Give another name to each incoming folder whose name a local file has. Returns the files' new names.

        The arguments are those of `_merge`.
        """
        arrived = incoming_directory(into, self._key)
        for folder in _find_folders(names):
            local = into / folder
            is_blocked = not local.is_dir() or self._was_link(prefix + folder, local)
            if not os.path.lexists(local) or not is_blocked:
                continue
            if os.path.realpath(arrived / folder) != str(arrived.resolve() / folder):
                continue  # a node could use a link to move something else

            suffix = ""
            new_folder = folder
            while os.path.lexists(into / new_folder) or os.path.lexists(arrived / new_folder):
                suffix += f"-{self._key.id}"
                new_folder = add_suffix(folder, suffix, is_file=False)
            (arrived / folder).rename(arrived / new_folder)
            names = [_replace_folder(name, folder, new_folder) for name in names]
            note = MovedFiles((), {prefix + folder: prefix + new_folder}).note
            if local.is_symlink() and not local.exists():  # for example, its disk is not mounted
                note += f" by a link to {clean(os.readlink(local), 200)}, which does not exist"
            self.notes.append(note)
        return names

    def _was_link(self, name: str, local: Path) -> bool:
        """Whether the job got a link of this name, and there still is one at the path `local`."""
        return isinstance(self._guard.sent.get(name), InputSymlink) and local.is_symlink()

    def _note_delivery(self, path: Path, name: str, origin: Origin | None) -> None:
        """Record the ctime and the origin of the delivered file at `path`, whose `name` is relative to the project.

        `origin` is None for a file that has got a new name, which makes it a product. Of a directory, only the origin
        is recorded, and only if jobs have created it.
        """
        with contextlib.suppress(OSError):
            info = os.lstat(path)
            if not S_ISDIR(info.st_mode):
                self._delivered[name] = info.st_ctime_ns
                self._origins[name] = origin or Origin.PRODUCT
            elif origin is Origin.PRODUCT:
                self._origins[name] = origin

    def _is_written_by_job(self, into: Path, prefix: str, name: str) -> bool:
        """Whether an incoming file has to be delivered. That is not so for an input that the job has left alone.

        `into` and `prefix` are as in `_merge`. A name that this job has delivered before is always delivered again.
        """
        guard = self._guard
        incoming = incoming_directory(into, self._key) / name
        sent = guard.sent.get(prefix + name.rstrip("/"))
        if prefix + name in self._delivered or not guard.has_content(incoming, sent):
            return True
        if list_journals(incoming):  # the changes to this database are in its journal
            return True

        # The content is as it was sent. But the job may have written it again, or have changed the permissions.
        is_listed = prefix + name in self._changes.files
        is_rewritten = has_new_time(incoming, sent)
        if isinstance(sent, InputSymlink) and self._is_in_array:  # a link's time says nothing, because it is not sent
            is_rewritten = is_listed
        if is_rewritten and not self._is_source(prefix + name):
            return True  # it is this job's result, whatever has become of the earlier one
        if is_rewritten and self._is_in_array and self._is_new_result(prefix + name):
            return True  # as in a sweep, each job has its own version of this source
        is_restricted = is_listed and _is_more_private(incoming, sent)
        # A source gets its new time or permissions, unless the user has edited it meanwhile.
        return (is_rewritten or is_restricted) and guard.has_content(into / name, sent)

    def _has_conflict(self, into: Path, prefix: str, name: str, place: str) -> bool:
        """Whether the incoming file `name` must not get the name `place` in `into`. `prefix` is as in `_merge`.

        An SQLite database and its journals belong together. So if one of them cannot keep its name, none of them can.
        """
        database_parts = list_database(into, name) if place == name else []
        if database_parts:
            return any(self._is_taken(into, prefix, part, part) for part in database_parts)
        return self._is_taken(into, prefix, name, place)

    def _is_taken(self, into: Path, prefix: str, name: str, place: str) -> bool:
        """Whether the incoming file `name` must not get the name `place` in `into`, because a local file has to stay.

        `place` differs from `name` when a new name is being tried, and `prefix` is as in `_merge`. If the job did not
        get the local file, this also tells the guard that it is an ignored file, for the guard's message.
        """
        guard = self._guard
        local = into / place
        try:
            info = os.lstat(local)
        except OSError:
            return False
        if S_ISDIR(info.st_mode):
            return True

        incoming = incoming_directory(into, self._key) / name
        is_from_this_job = self._delivered.get(prefix + place) == info.st_ctime_ns
        if is_from_this_job or is_same_file(bytes(incoming), bytes(local)):
            return False
        if place != name:
            return True  # a renamed file replaces nothing
        if self._is_from_sibling(prefix + place, info):
            return True

        if self._is_new_result(prefix + place) and (self._is_in_array or not self._is_source(prefix + place)):
            return True  # another job has written it meanwhile, perhaps with the content that was sent

        sent = guard.sent.get(prefix + place)
        if sent:
            return not guard.has_content(local, sent)  # the user has changed it since it was sent
        # It counts as ignored only if we know what was sent, and if it is in the project and none of gridtui's own.
        if guard.sent and not prefix and not is_set_aside(place):
            if self._is_link_to_outside_folder(local):
                return True  # the user keeps results there, and later ones must still get there
            guard.ignored.add(place)
        return info.st_ctime >= self._submitted  # the local file has changed since the submission

    def _is_link_to_outside_folder(self, path: Path) -> bool:
        root = get_checkout(self._spec).root or self._project.resolve()
        return path.is_symlink() and path.is_dir() and not path.resolve().is_relative_to(root)

    def _is_from_sibling(self, name: str, info: os.stat_result) -> bool:
        """Whether another job has delivered a local file between an array's submission and the update of its files."""
        is_untouched = self._is_as_delivered(name, info)
        return self._is_in_array and is_untouched and self._first_submitted <= info.st_ctime < self._submitted

    def _merge_parent(self, into: Path, names: Sequence[str], prefix: str) -> Sequence[str]:
        """Deliver what the job wrote to `..`, and return the names that still have to be delivered to `into`.

        A node may write to the parent of `into` only if that is inside a git repository. Otherwise these files go to
        the folder `outside-JOB/` in `into`. The arguments are those of `_merge`.
        """
        source = incoming_directory(into, self._key) / PARENT
        parent = into.resolve().parent
        above = [name.removeprefix(f"{PARENT}/") for name in names if name.startswith(f"{PARENT}/")]
        if not above:
            return names
        names = [name for name in names if not name.startswith(f"{PARENT}/")]

        repository = None if _leads_through_link(prefix) else find_repository(parent)
        if repository and is_sent(str(repository)):
            self._merge_elsewhere(source, parent, above, f"{prefix}../")
            return names
        folder = f"outside-{self._key.id}"
        source.rename(source.with_name(folder))
        self.notes.append(f"the files written to {prefix}../ are in {prefix}{folder}/")
        return [*names, *(f"{folder}/{name}" for name in above)]

    def _merge_links(self, into: Path, names: Sequence[str], prefix: str) -> Sequence[str]:
        """Deliver the files that belong behind the user's links to directories, and return the other names.

        Suppose that `out -> ../store` is ignored. The job did not get this link, and has created a directory `out`.
        Its files then go to `../store`. The arguments are those of `_merge`.
        """
        for folder in _find_folders(names):
            link = into / folder
            source = incoming_directory(into, self._key) / folder
            if not (link.is_symlink() and link.is_dir() and source.is_dir()):
                continue
            delivered_ctime, _ = self._history.get(self._locate(prefix + folder), (FOLDER_CTIME, ""))
            if delivered_ctime != FOLDER_CTIME:
                continue  # a job has made this link
            if link.samefile(into):
                continue  # as with `out -> .`, where the files would replace their own incoming directory
            if self._was_link(prefix + folder, link):
                continue  # the job has replaced the link, and has not written through it
            is_private = any(part.lower() in (".git", ".ssh") for part in link.resolve().parts)
            # A node must not write to the user's keys, repository or home, and must have sent a real directory.
            if is_private or not is_sent(str(link)) or source.is_symlink():
                continue

            was_folder = isinstance(self._guard.sent.get(prefix + folder), InputDirectory)
            if was_folder and link.lstat().st_ctime > self._submitted:
                where = clean(str(link.resolve()), 200)
                self.notes.append(f"{clean(prefix + folder, 200)} has become a link, so its results went to {where}/")

            inside = [name.removeprefix(f"{folder}/") for name in names if name.startswith(f"{folder}/")]
            names = [name for name in names if not name.startswith(f"{folder}/")]
            self._merge_elsewhere(source, link, inside, f"{prefix}{folder}/")
        return names

    def _merge_elsewhere(self, source: Path, into: Path, names: Sequence[str], prefix: str) -> None:
        """Make `source` the incoming directory of `into`, and deliver its files as `_merge` does."""
        move_to_incoming(source, into.resolve(), self._key)  # an error names the disk behind a link
        # An empty name is what remains of the entry for `source` itself.
        self._merge(into, [name for name in names if name], prefix)


def _leads_through_link(prefix: str) -> bool:
    """Whether a prefix of `ProjectMerge._merge` has a link, as opposed to being empty or only `../`."""
    return bool(prefix.strip("./"))


def _is_emptied(local: Path, incoming: Path) -> bool:
    """Whether a local file has content, and its incoming version has none."""
    with contextlib.suppress(OSError):
        return incoming.lstat().st_size == 0 and local.is_file() and local.stat().st_size > 0
    return False


def _find_parents(names: Sequence[str]) -> set[Path]:
    """Return all directories above these relative names, including `.`."""
    parents: set[Path] = set()
    for name in names:
        parents.update(Path(name).parents)
    return parents


def _find_folders(names: Sequence[str]) -> list[str]:
    """Return all directories among and above these relative names, each before those in it."""
    # The added letter includes the empty ones: `out/` becomes `out/x`, whose parent is `out`.
    parents = _find_parents([f"{name}x" for name in names])
    return sorted({str(parent) for parent in parents} - {"."})


def _replace_folder(name: str, old: str, new: str) -> str:
    """Return the name that a file has after the folder `old` was renamed."""
    return new + name.removeprefix(old) if name.startswith(f"{old}/") else name


def _add_parents(names: Sequence[str]) -> set[Path]:
    """Return these relative names as paths, together with all directories above them."""
    return {Path(name) for name in names} | _find_parents(names)


def _is_within(name: str, paths: set[Path]) -> bool:
    """Whether a name is one of these paths, or is below one."""
    if not paths:
        return False
    path = Path(name)
    return path in paths or not paths.isdisjoint(path.parents)


def _limit_times(paths: Sequence[Path]) -> None:
    """Move the modification times that are in the future into the past, keeping their order.

    Otherwise, after a job on a node with a fast clock, make would miss the user's next edit.
    """
    now = time.time_ns()
    times = {path: path.lstat().st_mtime_ns for path in paths}
    limited = limit_times(times.values(), now)
    for path, mtime in times.items():
        if mtime in limited:
            os.utime(path, ns=(now, limited[mtime]), follow_symlinks=False)


def _is_more_private(path: Path, before: InputEntry | None) -> bool:
    """Whether others may no longer read a file that they could read as the input `before`. Raises OSError."""
    if not isinstance(before, InputFile):
        return False
    removed_bits = before.mode & ~path.lstat().st_mode
    return bool(removed_bits & (S_IRGRP | S_IROTH))


def _find_forbidden(names: Sequence[str], into: Path, is_delivered: Callable[[str], bool]) -> set[str]:
    """Return the names that must not come from a node: those in the user's `.git`, or in gridtui's own directory.

    `is_delivered` tells whether a job has delivered a name before.
    """
    forbidden = set()
    for path in _add_parents(names):
        last_part = path.name.lower()  # a disk may ignore case
        if last_part == OWN_DIRECTORY:
            forbidden.add(path)
        elif last_part == ".git" and os.path.lexists(into / path):
            is_made_by_job = is_delivered(f"{path}/HEAD")  # as after `git clone` in an earlier job
            if not is_made_by_job:
                forbidden.add(path)
    return {name for name in names if _is_within(name, forbidden)}


def _find_useless(names: Sequence[str], arrived: Path, into: Path) -> set[str]:
    """Return the names that are of no use on this machine: byte code, and the files of Python environments.

    The `names` are in the incoming directory `arrived`, and would be delivered to `into`. In a venv or conda
    environment, only the installed files and empty directories are useless, since a job may put results there too.
    """
    paths = _add_parents(names)
    environments = {path for path in paths if is_environment(arrived / path) or is_environment(into / path)}
    useless = {path for path in paths if path.name == "__pycache__"}
    for environment in environments:
        own_files = list(list_installed(arrived / environment))
        if environment.name:  # after `python -m venv .`, bin/ is also the project's
            own_files += list_bound(arrived / environment)
        useless.update(Path(os.path.relpath(path, arrived)) for path in own_files)

    useless_names = {name for name in names if _is_within(name, useless)}
    empty_directories = {name for name in names if name.endswith("/") and _is_within(name, environments)}
    return useless_names | empty_directories


def _add_checkpoint(checkpoint: Path, arrived: Path) -> list[str]:
    """Copy the files of a checkpoint that the incoming directory `arrived` lacks into it, and return their names."""
    added = []
    for path in checkpoint.rglob("*"):
        name = path.relative_to(checkpoint)
        target = arrived / name
        is_inside = target.parent.resolve() == arrived.resolve() / name.parent  # no link leads elsewhere
        if path.is_file() and not path.is_symlink() and is_inside and not os.path.lexists(target):
            target.parent.mkdir(parents=True, exist_ok=True)
            shutil.copy2(path, target)
            added.append(str(name))
    return added
