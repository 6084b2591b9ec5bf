"""The rule for a user's files: one is replaced only if the job saw that content, or if another copy remains.

Every file that a job delivers passes `ReplacementGuard.make_room`: outputs, a project's changes, checkpoints, the files of ranks and
the copy of the log. Any other content moves to `.gridtui/replaced/JOB/`, where gridtui never deletes it.
"""

from __future__ import annotations

import contextlib
import filecmp
import json
import os
import re
import shutil
from collections.abc import Iterable, Mapping, Sequence
from functools import cached_property
from pathlib import Path
from typing import Any

from ..._base.store import files
from ...errors import InputError, StateError
from ...model import clean
from ..model import JobId
from ..queue import Queue
from ..staging import snapshots
from ..staging.databases import list_journals
from ..staging.model import OWN_DIRECTORY, InputDirectory, InputEntry, InputFile, InputSymlink
from ..staging.scanner import DigestCache
from .checkpoints import CheckpointStore

MAX_NAMES = 3
"""File names per message."""


class ReplacementGuard:
    """Protects the files in one destination of a job. Names are relative to it. Methods block."""

    def __init__(
        self, into: Path, id: JobId, checkpoints: CheckpointStore | None = None, early: Path | None = None
    ) -> None:
        """`early` is the attempt's record of `JobLogStore.early`."""
        self._early_path = early
        self.keeps_all = False
        """Also set aside what the job has seen."""
        self.is_running = False
        """The job may not have finished writing."""
        self._into = into
        self._id = id
        self._checkpoints = checkpoints
        self._directory = into / OWN_DIRECTORY / "replaced" / str(id)
        self._digests = DigestCache()
        self._moved: list[str] = []
        self._delivered: set[Path] = set()
        self.ignored: set[str] = set()
        """Files of a project that `.gridtuiignore` could have sent."""
        self.earlier: set[str] = set()
        """Files of an earlier attempt."""
        self.invented: set[str] = set()
        """Names that gridtui has chosen. The job may have seen such a file, but has not written to it."""

    @cached_property
    def sent(self) -> dict[str, InputEntry]:
        """The job's inputs, as far as they are known."""
        with Queue.open() as queue, contextlib.suppress(InputError):
            return snapshots.load_relative(queue.spec(self._id.number))
        return {}

    @cached_property
    def _early(self) -> dict[str, dict[str, Any]]:
        """`ctimes` of the local files and the node's `statuses`, by path."""
        with contextlib.suppress(StateError):
            record = files.read_json(self._early_path) if self._early_path else None
            return {name: dict((record or {}).get(name, {})) for name in ("ctimes", "statuses")}
        return {"ctimes": {}, "statuses": {}}

    def is_early(self, path: Path) -> bool:
        """Whether a file is as it was fetched while the attempt ran."""
        with contextlib.suppress(OSError, KeyError):
            return bool(self._early["ctimes"][str(path)] == path.lstat().st_ctime_ns)
        return False

    def has_early(self, name: str, status: str) -> bool:
        """Whether this version was fetched. A file that the user has deleted since is fetched again."""
        path = str(self._into / name)
        return self._early["statuses"].get(path) == status and (
            path not in self._early["ctimes"] or os.path.lexists(path)
        )

    def list_early(self) -> list[str]:
        paths = filter(self.is_early, map(Path, self._early["ctimes"]))
        return [str(path.relative_to(self._into)) for path in paths if path.is_relative_to(self._into)]

    def record_early(self, names: Iterable[str], statuses: Mapping[str, str]) -> None:
        assert self._early_path
        for path in (self._into / name for name in names):
            with contextlib.suppress(OSError):
                self._early["ctimes"][str(path)] = path.lstat().st_ctime_ns
        self._early["statuses"] |= {str(self._into / name): status for name, status in statuses.items()}
        files.write(self._early_path, json.dumps({"schema": 1, **self._early}))

    @cached_property
    def _restored(self) -> Mapping[str, InputEntry]:
        return self._checkpoints.read_restored() if self._checkpoints else {}

    def has_content(self, path: Path, entry: InputEntry | None) -> bool:
        with contextlib.suppress(OSError, InputError):
            match entry:
                case InputFile(digest=digest, size=size, mode=mode):
                    result = path.stat()
                    is_alike = result.st_size == size and not (result.st_mode ^ mode) & 0o100
                    return is_alike and self._digests(str(path))[0] == digest
                case InputSymlink(target=target):
                    return os.readlink(path) == target
                case InputDirectory():
                    return path.is_dir() and not path.is_symlink()
        return False

    def make_room(self, source: Path, destination: Path) -> bool:
        """Call this just before `source` takes the name `destination`. Raises OSError.

        Returns True if `destination` was continued in place instead, for programs that follow it.
        """
        self._delivered.add(destination)
        is_early = self.is_early(destination)
        if (is_early or self.is_running) and _append(source, destination):
            return True
        if not os.path.lexists(destination) or is_same_file(bytes(source), bytes(destination)):
            return False
        name = os.path.relpath(destination, self._into)
        journals = [path for path in list_journals(destination) if path not in self._delivered]
        is_seen = any(self.has_content(destination, seen.get(name)) for seen in (self.sent, self._restored))
        # A link to a file outside the project was sent as that file.
        is_seen &= not (destination.is_symlink() and isinstance(self.sent.get(name), InputFile))
        if (
            (is_early or (is_seen and not self.is_running and not self.keeps_all))
            and not journals
            and name not in self.invented
        ):
            return False
        copy = self._choose_place(name)
        shutil.move(destination, copy)
        self._moved.append(name)
        for journal in journals:
            self._moved.append(os.path.relpath(journal, self._into))
            shutil.move(journal, find_free_name(copy.with_name(copy.name + journal.name[len(destination.name) :])))
        return False

    def set_aside(self, name: str) -> Path:
        """Move away a file that the job has deleted, and return its new path. Raises OSError."""
        return Path(shutil.move(self._into / name, self._choose_place(name)))

    def _choose_place(self, name: str) -> Path:
        create_own_directory(self._into)
        path = self._directory.joinpath(*("parent" if part == ".." else part for part in Path(name).parts))
        path.parent.mkdir(parents=True, exist_ok=True)
        return find_free_name(path)

    def describe(self, project: str = "") -> str:
        """Say what was moved, and how a project sends it next time."""
        if not self._moved:
            return ""
        place = self._directory.relative_to(project) if self._into == Path(project) else self._directory
        text = f"moved the previous {format_names(self._moved)} to {clean(str(place), 200)}/"
        ignored = sorted(self.ignored.intersection(self._moved))
        if not ignored:
            if self.earlier.intersection(self._moved):
                return f"{text}, because a new attempt gets only the files of --checkpoint"
            return f"{text}, because the job may not have finished the new one" if self.is_running else text
        name = os.path.commonpath(ignored) or ignored[0]
        pattern = re.sub(r"[\\*?[]| $", r"\\\g<0>", name)
        return (
            f"{text}, because ignored files are not sent; fix: add this line to .gridtuiignore: !{clean(pattern, 200)}"
        )


def create_own_directory(into: Path) -> None:
    (into / OWN_DIRECTORY).mkdir(parents=True, exist_ok=True)
    with contextlib.suppress(FileExistsError), (into / OWN_DIRECTORY / ".gitignore").open("x") as stream:
        stream.write("*\n")


def _append(source: Path, destination: Path) -> bool:
    """Add the rest of `source` to `destination`, if that is its beginning."""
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


def format_names(names: Sequence[str], count: int = 0) -> str:
    """Format `result.json, log.txt and 3 more`. `count` includes files whose names are unknown."""
    shown = [clean(name, 60) for name in names[:MAX_NAMES]]
    more = (count or len(names)) - len(shown)
    return ", ".join(shown) + (f" and {more:,} more" if more else "")


def find_free_name(wanted: Path) -> Path:
    """Return `out.txt`, or else `out-2.txt` and so on."""
    path = wanted
    number = 1
    while os.path.lexists(path):
        path = wanted.with_stem(f"{wanted.stem}-{(number := number + 1)}")
    return path


def is_same_file(first: bytes, second: bytes) -> bool:
    """Whether two files have the same content, or two links the same target."""
    if os.path.islink(first) or os.path.islink(second):
        return os.path.islink(first) and os.path.islink(second) and os.readlink(first) == os.readlink(second)
    filecmp.clear_cache()  # it goes by size and time, which jobs can preserve
    return os.path.isfile(first) and os.path.isfile(second) and filecmp.cmp(first, second, shallow=False)
