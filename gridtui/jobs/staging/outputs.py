"""Expand the placeholders of `--into` and move fetched outputs into place.

Files arrive in a temporary directory and are renamed, so readers never see a partial file. They are untrusted: links
must stay inside the directory and are never traversed, and special mode bits are dropped.

`into` is the local directory for a job's outputs. As the user writes it, it may have placeholders: `out/{index}`. A
`name` is the path of an output, relative to that directory. `renames` has new names for some files or directories.
"""

from __future__ import annotations

import errno
import os
import re
import shutil
import stat
import tempfile
from collections import defaultdict
from collections.abc import Callable, Collection, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path

from ...errors import UsageError
from ...model import clean
from ..model import JobId
from .model import link_stays_inside
from .patterns import OutputPattern

PLACEHOLDERS = ("id", "number", "index", "name")
MAX_ERRORS = 100
_MAX_NAME_BYTES = 255
"""The limit of most file systems, NAME_MAX."""
ConflictCheck = Callable[[Mapping[bytes, bytes]], Collection[bytes]]
"""Given {name: destination}, return the names whose destination belongs to another job."""
RoomMaker = Callable[[Path, Path], bool]
"""Called with a file and its destination before the move. It returns True if the move is no longer necessary.

One is needed wherever a user's file may have the name of the destination.
"""
_PLACEHOLDER = re.compile(r"\{([^{}]*)\}")


def check_placeholders(into: str) -> None:
    """Raise UsageError for an unknown placeholder. Braces in the name of an existing folder are no placeholder."""
    for match in _PLACEHOLDER.finditer(into):
        rest_of_name = into[match.end() :].partition("/")[0]
        folder = into[: match.end()] + rest_of_name
        if match[1] not in PLACEHOLDERS and not os.path.isdir(folder):
            raise UsageError(
                f"unknown placeholder {match[0]} in {into!r}",
                hint="choose from " + ", ".join(f"{{{name}}}" for name in PLACEHOLDERS),
            )


def expand_placeholders(into: str, id: JobId, name: str) -> Path:
    """Fill in the placeholders of `into` for the job with this id and name. Raises UsageError.

    `{index}` is empty outside an array. For a job without a name, `{name}` is its number.
    """
    check_placeholders(into)
    values = {
        "id": str(id),
        "number": str(id.number),
        "index": "" if id.index is None else str(id.index),
        "name": _escape_name(name) or str(id.number),
    }
    return Path(_PLACEHOLDER.sub(lambda match: values.get(match[1], match[0]), into))


def is_shared_path(path: str) -> bool:
    """Return whether a path is set and the same for all jobs of an array."""
    return bool(path) and "{index}" not in path and "{id}" not in path


def _escape_name(name: str) -> str:
    """Make a job name safe as one path component."""
    text = clean(name, 100).replace("/", "∕")  # U+2215, which only looks like a slash
    return f"_{text}" if text in (".", "..") else text


def resolve_conflicts(
    names: Sequence[bytes], patterns: Sequence[OutputPattern], tag: str, taken: ConflictCheck
) -> dict[bytes, bytes]:
    """Return new names for the outputs whose names are taken: `out-12.4.txt` for `out.txt`, if `tag` is `12.4`.

    A directory that matches one of the job's output `patterns` is renamed as a whole. `taken` tells which destinations
    belong to other jobs. If a new name is taken too, it gets the tag again.
    """
    renames: dict[bytes, bytes] = {}
    suffixes = defaultdict[bytes, str](str)
    files = frozenset(names)
    while True:
        destinations = {name: apply_renames(name, renames) for name in names}
        conflicts = _find_conflicts(destinations, taken)
        if not conflicts:
            return renames

        for original in {_find_matched_parent(name, patterns) for name in conflicts}:
            suffixes[original] += f"-{tag}"
            new_name = add_suffix(os.fsdecode(original), suffixes[original], is_file=original in files)
            renames[original] = os.fsencode(new_name)


def add_suffix(path: str, suffix: str, is_file: bool) -> str:
    """Put a suffix before a file's extension, or after a directory's name. A name that gets too long is shortened."""
    folder, name = os.path.split(path)
    stem, extension = os.path.splitext(name) if is_file else (name, "")
    while len(os.fsencode(stem + suffix + extension)) > _MAX_NAME_BYTES and (stem or extension):
        if stem:
            stem = stem[:-1]
        else:
            extension = extension[:-1]
    return os.path.join(folder, stem + suffix + extension)


def _find_conflicts(destinations: Mapping[bytes, bytes], taken: ConflictCheck) -> set[bytes]:
    """Return the files whose destination belongs to another job, or to another file of this job.

    `destinations` has the name that each file would get, by its original name.
    """
    owners = {destination: name for name, destination in destinations.items()}
    # Within one job, the file that originally had the name keeps it.
    owners |= {name: name for name, destination in destinations.items() if destination == name}

    displaced = {name for name, destination in destinations.items() if owners[destination] != name}
    return displaced.union(taken(destinations))


def _find_matched_parent(name: bytes, patterns: Sequence[OutputPattern]) -> bytes:
    """Return the topmost parent directory that matches a pattern, or the name itself."""
    parts = name.split(b"/")
    for length in range(1, len(parts)):
        parent = b"/".join(parts[:length])
        if any(pattern.matches(os.fsdecode(parent)) for pattern in patterns):
            return parent
    return name


def apply_renames(name: bytes, renames: Mapping[bytes, bytes]) -> bytes:
    """Apply the renaming of a file or of one of its parents."""
    above = name
    while above:
        if above in renames:
            return renames[above] + name[len(above) :]
        above = os.path.dirname(above)
    return name


@dataclass(slots=True)
class PlacedOutputs:
    """The result of moving fetched outputs into place."""

    names: tuple[str, ...]
    """Files, links and empty directories, which end with a slash."""
    errors: tuple[str, ...]
    missing: tuple[bytes, ...]
    """Requested files that did not arrive."""
    size: int
    ok: bool
    """False if a local file or error blocked an output."""


def place_outputs(
    arrived: Path,
    into: Path,
    names: Sequence[bytes],
    renames: Mapping[bytes, bytes] | None = None,
    make_room: RoomMaker | None = None,
    depth: int = 0,
) -> PlacedOutputs:
    """Move `names` from `arrived` to `into`, applying `renames`. Partial and unrequested files are ignored.

    `make_room` is called before each move, and can save a file that would be replaced. Links may lead `depth`
    directories above `into`. Raises OSError if `into` cannot be created. Blocks.
    """
    mover = _OutputMover(os.fsencode(arrived), os.fsencode(into), renames or {}, make_room, depth)
    into.mkdir(parents=True, exist_ok=True)
    parents = {os.path.dirname(name) for name in names}
    for name in names:
        mover.move(name, is_leaf=name not in parents)
    return PlacedOutputs(tuple(sorted(mover.names)), tuple(mover.errors), tuple(mover.missing), mover.size, mover.ok)


class _OutputMover:
    """Moves untrusted files from `arrived` to `into` one by one, and collects the results for `PlacedOutputs`."""

    def __init__(
        self, arrived: bytes, into: bytes, renames: Mapping[bytes, bytes], make_room: RoomMaker | None, depth: int
    ) -> None:
        self._depth = depth
        """How many directories a link may lead above `into`."""
        self._arrived = arrived
        self._into = into
        self._renames = renames
        self._make_room = make_room
        self._folders: dict[bytes, bool] = {b"": True}
        """The results of `_ensure_directory`."""
        self.names: list[str] = []
        self.errors: list[str] = []
        self.missing: list[bytes] = []
        self.size = 0
        self.ok = True

    def move(self, name: bytes, is_leaf: bool) -> None:
        """Move one file or link, or create one directory. `is_leaf` means that no requested name is below this one."""
        try:
            result = os.lstat(os.path.join(self._arrived, name))
            if stat.S_ISDIR(result.st_mode):
                if self._ensure_directory(name) and is_leaf:
                    self.names.append(os.fsdecode(apply_renames(name, self._renames)) + "/")
            elif self._ensure_directory(os.path.dirname(name)):
                self._move_file(name, result)
        except FileNotFoundError:
            self.missing.append(name)
        except OSError as error:
            self._add_local_error(name, (error.strerror or str(error)).lower())

    def _ensure_directory(self, name: bytes) -> bool:
        """Create a directory and its parents, and return whether files may be moved into it.

        All of them must be real directories on both sides, because a link could lead outside.
        """
        if name not in self._folders:
            self._folders[name] = self._ensure_directory(os.path.dirname(name)) and self._make_directory(name)
        return self._folders[name]

    def _make_directory(self, name: bytes) -> bool:
        """Create one directory in the destination. Returns False, and notes why, if either side has something else."""
        if not stat.S_ISDIR(os.lstat(os.path.join(self._arrived, name)).st_mode):
            self._add_error(name, "expected a directory, found a link")
            return False
        destination = self._locate(name)
        try:
            os.mkdir(destination)
        except FileExistsError:
            if not stat.S_ISDIR(os.lstat(destination).st_mode):
                self._add_local_error(name, "cannot create the directory: the name is in use")
                return False
        return True

    def _move_file(self, name: bytes, result: os.stat_result) -> None:
        """Check a file or link that has arrived, and move it into place. `result` is its `lstat`."""
        source = os.path.join(self._arrived, name)
        destination = self._locate(name)
        if stat.S_ISLNK(result.st_mode):
            target = os.readlink(source)
            # A link may lead `depth` directories above `into`, so check it as if it were that much deeper.
            deeper_name = "above/" * self._depth + os.fsdecode(name)
            if not link_stays_inside(deeper_name, os.fsdecode(target)):
                self._add_error(name, f"link points outside the job directory, to {clean(target, 200)}")
                return
            self._retarget_link(name, source, target)
        elif stat.S_ISREG(result.st_mode):
            # Drop special bits such as setuid, and let the user read and write the file.
            os.chmod(source, stat.S_IMODE(result.st_mode) & 0o777 | 0o600)
            self.size += result.st_size
        else:
            self._add_error(name, "not a file, directory or link")
            return

        if os.path.isdir(destination) and not os.path.islink(destination):
            self._add_local_error(name, "a directory with this name exists")
            return
        # The callback returns True if the move is no longer necessary.
        is_done = self._make_room and self._make_room(Path(os.fsdecode(source)), Path(os.fsdecode(destination)))
        if not is_done:
            _replace(source, destination)
        self.names.append(os.fsdecode(apply_renames(name, self._renames)))

    def _locate(self, name: bytes) -> bytes:
        """Return the path to which a name is moved."""
        return os.path.join(self._into, apply_renames(name, self._renames))

    def _retarget_link(self, name: bytes, source: bytes, target: bytes) -> None:
        """If the target of the link `name` gets a new name, make the link point there. `source` is the link's path."""
        resolved = os.path.normpath(os.path.join(os.path.dirname(name), target))
        new = apply_renames(resolved, self._renames)
        if new != resolved:
            folder = os.path.dirname(apply_renames(name, self._renames)) or b"."
            os.unlink(source)
            os.symlink(os.path.relpath(new, folder), source)

    def _add_local_error(self, name: bytes, reason: str) -> None:
        """Note an error whose cause is on this machine, so that a retry could help."""
        self.ok = False
        self._add_error(name, reason)

    def _add_error(self, name: bytes, reason: str) -> None:
        if len(self.errors) < MAX_ERRORS:
            self.errors.append(f"{clean(name, 300)}: {reason}")


def _replace(source: bytes, destination: bytes) -> None:
    """Like `os.replace`, but also if the destination's folder is on another disk, as a mount point in a project is."""
    try:
        os.replace(source, destination)
    except OSError as error:
        if error.errno != errno.EXDEV:
            raise
        # The file gets its name only when it is complete.
        with tempfile.TemporaryDirectory(prefix=b".gridtui-", dir=os.path.dirname(destination)) as folder:
            copy = os.path.join(folder, b"copy")
            shutil.copy2(source, copy, follow_symlinks=False)
            os.replace(copy, destination)
