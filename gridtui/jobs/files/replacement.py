"""The rule for a user's files: one is replaced only if the job saw that content, or if another copy remains.

Every file that a job delivers passes `ReplacementGuard.make_room`: outputs, a project's changes, checkpoints, the files
of ranks and the copy of the log. Any other content is "set aside": it moves to `.gridtui/replaced/JOB/`, where gridtui
never deletes it. The exception is a job's own file that comes back shorter: only its last few versions are kept.

A job has "seen" the files that it got as inputs, or from a checkpoint. An "early" file was fetched while the job was
still running. Its "status" is its size and time on the node at that moment. A "journal" is a file that belongs to an
SQLite database, such as `data.db-wal`.

A fetched file may equal the local one, or begin with it, for example because the user has copied it into the job. Then
nothing is set aside, and the delivered file is still the only copy of the user's content. It is called "adopted".
"""

from __future__ import annotations

import contextlib
import filecmp
import json
import os
import re
import shutil
import stat
from collections.abc import Iterable, Mapping, Sequence
from functools import cached_property
from pathlib import Path
from typing import Any

from ..._base.store import files
from ...errors import InputError, StateError
from ...model import clean
from ..model import AttemptKey
from ..queue import Queue
from ..staging import snapshots
from ..staging.databases import list_journals
from ..staging.model import OWN_DIRECTORY, InputDirectory, InputEntry, InputFile, InputSymlink
from ..staging.outputs import add_suffix
from ..staging.scanner import DigestCache
from ..staging.secret_files import SecretFiles, resolve_folders
from .checkpoints import CheckpointStore

MAX_NAMES = 3
"""File names per message."""
_MAX_BACKUPS = 3
"""Longer versions to keep of an early file. With `--sync`, a large file could otherwise fill the disk."""


class ReplacementGuard:
    """Protects the files in one destination of a job. Names are relative to it. Methods block."""

    def __init__(
        self, into: Path, key: AttemptKey, checkpoints: CheckpointStore | None = None, early: Path | None = None
    ) -> None:
        """Protect the directory `into` from the files of the attempt `key`.

        `checkpoints` knows which files the job got from a checkpoint. `early` is the file that lists the early files.
        """
        self._early_path = early
        self.keeps_all = False
        """Whether to set aside even the files that the job has seen."""
        self.is_running = False
        """Whether the job is still running, and so may not have finished writing."""
        self.may_be_cut_off = False
        """Whether a full disk may have cut the job's files off. Then each file that they replace is set aside."""
        self._into = into
        self._key = key
        self._checkpoints = checkpoints
        self._directory = into / OWN_DIRECTORY / "replaced" / str(key.id)
        self._digests = DigestCache()
        self._moved: list[str] = []
        """The names that were set aside."""
        self._unlinked: list[str] = []
        """The replaced files that had further names, as hard links."""
        self._followed: set[str] = set()
        """The links to files outside the project, in whose place the job got those files."""
        self._has_shorter_files = False
        """Whether an early file was set aside because it has come back shorter."""
        self._delivered: set[Path] = set()
        """The destinations for which `make_room` was called."""
        self.ignored: set[str] = set()
        """Local files that the job did not get, because they are ignored. Only `describe` uses this and `earlier`."""
        self.earlier: set[str] = set()
        """Files that an earlier attempt of the job has delivered."""
        self.invented: set[str] = set()
        """Names that gridtui has chosen. The job may have seen such a file, but has not written to it."""
        self.emptied: set[str] = set()
        """The user's own files that come back empty, as after a write that has failed or was interrupted."""

    @cached_property
    def sent(self) -> dict[str, InputEntry]:
        """The job's inputs, as far as they are known."""
        with Queue.open() as queue, contextlib.suppress(InputError):
            return snapshots.load_relative(queue.specs.get_for_attempt(self._key))
        return {}

    @cached_property
    def _early(self) -> dict[str, dict[str, Any]]:
        """The record of early files. All its fields are by path.

        It has the local `ctimes`, the node's `statuses`, which files are `adopted`, and their `backups`.
        """
        record = None
        if self._early_path:
            with contextlib.suppress(StateError):
                record = files.read_json(self._early_path)
        record = record or {}
        return {field: dict(record.get(field, {})) for field in ("ctimes", "statuses", "adopted", "backups")}

    def is_adopted(self, path: Path) -> bool:
        """Whether a delivered file has content that was here before the job, and that was not set aside."""
        return str(path) in self._early["adopted"]

    def is_early(self, path: Path) -> bool:
        """Whether a file was fetched while the job ran, and has not changed here since."""
        with contextlib.suppress(OSError, KeyError):
            return bool(self._early["ctimes"][str(path)] == path.lstat().st_ctime_ns)
        return False

    def has_early(self, name: str, status: str) -> bool:
        """Whether the version of a file that has this `status` on the node was already fetched.

        The answer is False if the user has deleted the local file since, so that it is fetched again.
        """
        path = str(self._into / name)
        if self._early["statuses"].get(path) != status:
            return False
        was_deleted = path in self._early["ctimes"] and not os.path.lexists(path)
        return not was_deleted

    def list_early(self) -> list[str]:
        """Return the names of the early files in this destination that have not changed since their fetch.

        Those that got another name here, because of a conflict, are left out. The job never had a file of that name.
        """
        recorded = [Path(path) for path in self._early["ctimes"] if path in self._early["statuses"]]
        paths = [path for path in recorded if self.is_early(path)]
        return [str(path.relative_to(self._into)) for path in paths if path.is_relative_to(self._into)]

    def record_early(self, names: Iterable[str], statuses: Mapping[str, str]) -> None:
        """Add an early fetch to the record: the local files `names`, and the `statuses` of the node's files."""
        assert self._early_path
        for name in names:
            path = self._into / name
            with contextlib.suppress(OSError):
                self._early["ctimes"][str(path)] = path.lstat().st_ctime_ns
        self._early["statuses"] |= {str(self._into / name): status for name, status in statuses.items()}
        files.write(self._early_path, json.dumps({"schema": 1, **self._early}))

    @cached_property
    def _restored(self) -> Mapping[str, InputEntry]:
        """The files that the attempt got from a checkpoint."""
        return self._checkpoints.read_restored() if self._checkpoints else {}

    def has_content(self, path: Path, entry: InputEntry | None) -> bool:
        """Whether a local file, link or directory equals the input `entry`. False if it cannot be read."""
        with contextlib.suppress(OSError, InputError):
            match entry:
                case InputFile(digest=digest, size=size, mode=mode):
                    info = path.stat()
                    is_equally_executable = (info.st_mode & stat.S_IXUSR) == (mode & stat.S_IXUSR)
                    if info.st_size != size or not is_equally_executable:
                        return False
                    local_digest, _ = self._digests(str(path))
                    return local_digest == digest
                case InputSymlink(target=target):
                    return target in _list_sent_targets(path)
                case InputDirectory():
                    return path.is_dir() and not path.is_symlink()
        return False

    def make_room(self, source: Path, destination: Path) -> bool:
        """Set aside the file `destination` if replacing it with `source` would lose content. Raises OSError.

        Call this just before the move. Returns True if the move is no longer needed, because the new part of `source`
        was appended to `destination`. That helps programs which follow the file.
        """
        self._delivered.add(destination)
        was_adopted = self._early["adopted"].pop(str(destination), False)
        if not os.path.lexists(destination):
            return False

        is_early = self.is_early(destination)
        is_jobs_own = is_early and not was_adopted
        may_have_grown = is_early or self.is_running  # such as a log that is fetched several times
        is_appended = may_have_grown and _append(source, destination)
        name = os.path.relpath(destination, self._into)
        if not is_appended and destination.lstat().st_nlink > 1:
            self._unlinked.append(name)
        if is_appended or is_same_file(bytes(source), bytes(destination)):
            if not is_jobs_own:
                self._early["adopted"][str(destination)] = True
            was_interrupted = str(destination) not in self._early["ctimes"] and os.path.lexists(self._directory / name)
            if was_interrupted:  # that delivery has set the user's file aside, and has ended before it could say so
                self._moved.append(name)
            return is_appended

        # Old journals would damage the new database, so they must go. Those that this job has just delivered stay.
        journals = [path for path in list_journals(destination) if path not in self._delivered]
        if destination.is_symlink() and isinstance(self.sent.get(name), InputFile):
            self._followed.add(name)
        is_seen = self._has_job_seen(destination, name)
        # If an early file is again as the job got it, the user has put the old version back.
        was_put_back = str(destination) in self._early["ctimes"]
        keeps_seen_files = self.is_running or self.keeps_all or was_put_back
        is_replaceable = is_jobs_own or (is_seen and not keeps_seen_files)
        # If gridtui has chosen the name, the job did not mean to overwrite this file, even if it has seen it.
        is_invented_name = name in self.invented
        may_be_damaged = self.may_be_cut_off or name in self.emptied
        if not is_replaceable or journals or is_invented_name or may_be_damaged:
            self._set_aside_with_journals(destination, name, journals)
        elif is_early and source.lstat().st_size < destination.lstat().st_size:
            self._back_up_early(destination, name)
        return False

    def _back_up_early(self, path: Path, name: str) -> None:
        """Set aside an early file, because the job may have been in the middle of writing its shorter successor."""
        new_path = self.set_aside(name)
        self._moved.append(name)
        self._has_shorter_files = True

        backups = self._early["backups"].setdefault(str(path), [])
        backups.append([str(new_path), new_path.lstat().st_ctime_ns])
        if len(backups) > _MAX_BACKUPS:
            oldest, ctime = backups.pop(0)
            with contextlib.suppress(OSError):
                is_untouched = os.lstat(oldest).st_ctime_ns == ctime
                if is_untouched:
                    os.unlink(oldest)

    def _has_job_seen(self, path: Path, name: str) -> bool:
        """Whether the job got the present content of a local file, as an input or from a checkpoint."""
        if name in self._followed:  # it has seen the file, but not the link
            return False
        return any(self.has_content(path, seen.get(name)) for seen in (self.sent, self._restored))

    def _set_aside_with_journals(self, path: Path, name: str, journals: Sequence[Path]) -> None:
        """Set aside a file, and then its journals, whose new names match the new name of the file."""
        new_path = self._choose_place(name)
        shutil.move(path, new_path)
        self._moved.append(name)
        for journal in journals:
            self._moved.append(os.path.relpath(journal, self._into))
            suffix = journal.name[len(path.name) :]  # such as `-wal`
            shutil.move(journal, find_free_name(new_path.with_name(new_path.name + suffix)))

    def set_aside(self, name: str) -> Path:
        """Move away a file, without a message, and return its new path. Raises OSError."""
        return Path(shutil.move(self._into / name, self._choose_place(name)))

    def _choose_place(self, name: str) -> Path:
        """Return a free path to which a file can be set aside, and create its directory."""
        create_own_directory(self._into)
        # A name may begin with `..`, which must not lead out of the directory.
        parts = ["parent" if part == ".." else part for part in Path(name).parts]
        path = self._directory.joinpath(*parts)
        path.parent.mkdir(parents=True, exist_ok=True)
        return find_free_name(path)

    def describe(self, project: str = "") -> str:
        """Return a message that says which files were set aside and why, and which have lost their hard links, or "".

        If the destination is the job's `project`, the message has a path that is relative to it.
        """
        notes = [self._describe_moved(project), self._describe_unlinked()]
        return "; ".join(note for note in notes if note)

    def _describe_unlinked(self) -> str:
        if not self._unlinked:
            return ""
        listed = format_names(self._unlinked)
        return f"hard links were separated: the change of {listed} has not reached the other names"

    def _describe_moved(self, project: str) -> str:
        if not self._moved:
            return ""
        place = self._directory.relative_to(project) if self._into == Path(project) else self._directory
        text = f"moved the previous {format_names(self._moved)} to {clean(str(place), 200)}/"

        ignored = sorted(self.ignored.intersection(self._moved))
        secret = self._select_secret_files(ignored)
        if secret:
            return f"{text}, because the job did not get {format_names(secret)}, which was given to --secret-file"
        if ignored:
            name = os.path.commonpath(ignored) or ignored[0]  # their common folder, or else the first of them
            pattern = re.sub(r"[\\*?[]| $", r"\\\g<0>", name)  # escape wildcards, backslashes and a final space
            fix = f"add this line to .gridtuiignore: !{clean(pattern, 200)}"
            return f"{text}, because ignored files are not sent; fix: {fix}"
        emptied = sorted(self.emptied.intersection(self._moved))
        if emptied:
            return f"{text}, because {format_names(emptied)} came back empty"
        followed = sorted(self._followed.intersection(self._moved))
        if followed:
            reason = f"the job got a copy in place of the link {format_names(followed)}"
            return f"{text}, because {reason}; the file outside the project is unchanged"
        if self._has_shorter_files:
            return f"{text}, because the new one is shorter, and may be incomplete; the last {_MAX_BACKUPS} are kept"
        if self.earlier.intersection(self._moved):
            return f"{text}, because an earlier attempt has made it, and the new one did not get it"
        if self.is_running:
            return f"{text}, because the job may not have finished the new one"
        return text

    def _select_secret_files(self, names: Sequence[str]) -> list[str]:
        """Return those of the names that were once given to `--secret-file`."""
        if not names:
            return []
        with contextlib.suppress(InputError):
            paths = set(SecretFiles())
            return [name for name in names if resolve_folders(str(self._into / name)) in paths]
        return []


def _list_sent_targets(link: Path) -> list[str]:
    """Return the targets with which a link may have been sent (see `scanner.describe_link`). Raises OSError."""
    target = os.readlink(link)
    folder = link.parent.resolve()
    if os.path.isabs(target):  # it became relative if it leads into the project
        return [target, os.path.relpath(resolve_folders(target), folder)]
    return [target, os.path.join(folder, target)]  # it became absolute if it leads to an outside folder


def create_own_directory(into: Path) -> None:
    """Create `.gridtui/` in a directory, with a `.gitignore` that hides it from git."""
    (into / OWN_DIRECTORY).mkdir(parents=True, exist_ok=True)
    with contextlib.suppress(FileExistsError), (into / OWN_DIRECTORY / ".gitignore").open("x") as stream:
        stream.write("*\n")


def _append(source: Path, destination: Path) -> bool:
    """If the content of `destination` is the beginning of `source`, append the rest to it and return True.

    Otherwise change nothing and return False, also if one of them is no regular file or `destination` is read-only.
    """
    if any(path.is_symlink() or not path.is_file() for path in (source, destination)):
        return False
    if not os.access(destination, os.W_OK):
        return False
    with source.open("rb") as new, destination.open("r+b") as old:
        while piece := old.read(1 << 20):
            if new.read(len(piece)) != piece:
                return False
        shutil.copyfileobj(new, old)
    shutil.copystat(source, destination)
    return True


def format_names(names: Sequence[str], count: int = 0, limit: int = MAX_NAMES) -> str:
    """Format names as `a.txt, b.txt, c.txt and 3 more`. Give the total as `count` if `names` has only some of them."""
    shown = [clean(name, 60) for name in names[:limit]]
    more = (count or len(names)) - len(shown)
    listed = ", ".join(shown)
    return f"{listed} and {more:,} more" if more else listed


def find_free_name(wanted: Path) -> Path:
    """Return `wanted` if no file has that name. Otherwise add a number: `out-2.txt`, `out-3.txt` and so on."""
    path = wanted
    number = 1
    while os.path.lexists(path):
        number += 1
        path = Path(add_suffix(str(wanted), f"-{number}", is_file=True))
    return path


def is_same_file(first: bytes, second: bytes) -> bool:
    """Whether two files have the same content, or two links the same target."""
    if os.path.islink(first) or os.path.islink(second):
        return os.path.islink(first) and os.path.islink(second) and os.readlink(first) == os.readlink(second)
    # filecmp reuses an earlier result if sizes and times are unchanged. But a job can change a file and keep both.
    filecmp.clear_cache()
    return os.path.isfile(first) and os.path.isfile(second) and filecmp.cmp(first, second, shallow=False)
