"""What a job has changed in its workspace, besides the contents of files.

A workspace is a project's lasting directory on a node. After a job, the node sends a list of records, each ended by NUL
(runner/update.sh). The list is untrusted. Paths with `./` are relative to the workspace's directory `root`.

    = TIME                 when the job has started, or nothing if it has not; always the first record
    + MODE TIME ./PATH     a file was written. MODE is hexadecimal
    - ./PATH               a file was deleted
    ? ./PATH               an optional file that the job did not get
    @ ./PATH               a link. The next record is its target
    * FOLDER               a data set was changed. The next record has the names, one per line
    ! INODE SECONDS PATH   a path outside the workspace has changed

A TIME has up to nine decimals. A runner of an earlier release asks `stat`, and the Rust one prints as many as a float
needs.

Below `root`, the project has the same path as on this machine, or `/project` in a sandbox. The job's *folder* is the
directory of the project in which it starts. `scanned` is when its files were read here for the job, in nanoseconds.
"""

from __future__ import annotations

import contextlib
import os
import re
import stat
import time
from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field
from pathlib import Path

from ...errors import StagingError
from ...model import clean
from ..model import SandboxLevel, Spec, get_checkout
from ..staging.model import PARENT, InputEntry, InputFile
from .index import TIME_STEP, limit_times, locate_root

_TIME = r"(?P<seconds>-?[0-9]{1,19})(?:\.(?P<fraction>[0-9]{1,9}))?"
_START = re.compile(rf"= (?:{_TIME})?")
_RECORD = re.compile(rf"(?P<kind>[-?@]|\+ (?P<mode>[0-9a-f]{{4}}) {_TIME}) \.(?P<path>(?:/[^/]+)+)", re.DOTALL)
"""Matches the records that begin with `+`, `-`, `?` or `@`."""
_OUTSIDE = re.compile(r"! (?:(?P<inode>[0-9]{1,20}) (?P<seconds>-?[0-9]{1,19}))? (?P<path>/.*)", re.DOTALL)
"""The numbers are missing if the file has vanished before the node could read them."""
_IN_WORKSPACE = re.compile(r".*/gridtui/workspaces/[0-9a-f]{8}\.[0-9a-f]{8}/[\w-]+/root(/.*)", re.DOTALL)
"""Matches a node's absolute path into a workspace, and captures the part below its `root`."""


@dataclass(slots=True)
class Changes:
    """The files and links that a job has written or deleted.

    Names are relative to the job's folder, and may begin with `../`. Times are nanoseconds by the node's clock.
    """

    started: int = 0
    files: dict[str, tuple[int, int]] = field(default_factory=dict)
    """The mode and the time of each file that was written."""
    deleted: list[str] = field(default_factory=list)
    absent: list[str] = field(default_factory=list)
    """Optional files that the job did not get."""
    links: dict[str, str] = field(default_factory=dict)
    """The links that lead into the project, each with its target as a relative path."""
    foreign_links: dict[str, str] = field(default_factory=dict)
    """The links that lead out of the project, each with its target as it is on the node."""
    outside: list[str] = field(default_factory=list)
    """Absolute paths that have changed on the node while the job ran, and that this machine does not share."""
    data: dict[str, list[str]] = field(default_factory=dict)
    """The first files that were changed in a data set, by the node's folder that keeps them."""
    warnings: list[str] = field(default_factory=list)
    """What the node has to say about the job. It is not in the log, so that an array's jobs do not each repeat it."""

    @classmethod
    def parse(cls, content: bytes, spec: Spec, level: SandboxLevel | None) -> Changes:
        """Parse the node's list of records. Raises StagingError for an invalid one, because it may be about a result.

        `level` is that of the job's sandbox, in which the project has another path.
        """
        root = locate_root(spec, level)
        folder = os.path.join(root, get_checkout(spec).folder, "")  # the "" adds a final slash
        changes = cls()
        text = os.fsdecode(content)
        if not text.endswith("\0"):  # the list is cut off
            raise _build_error(text.rpartition("\0")[2])
        records = iter(text.removesuffix("\0").split("\0"))
        first_record = next(records)
        match = _START.fullmatch(first_record)
        if not match:
            raise _build_error(first_record)
        if match["seconds"]:
            changes.started = _parse_time(match)

        for record in records:
            # The record of a link (`@`) is followed by its target, and that of a data set (`*`) by the files' names.
            detail = next(records, "") if record.startswith(("@", "*")) else ""
            if record.startswith("* "):
                # On the node, a data set keeps its files in a subdirectory `data`.
                names = [name.removeprefix("./data/") for name in detail.split("\n")]
                changes.data[record.removeprefix("* ")] = names
            elif record.startswith("^ "):
                changes.warnings.append(clean(record.removeprefix("^ "), 400))
            elif match := _OUTSIDE.fullmatch(record):
                is_shared = match["inode"] and _is_shared(match["path"], int(match["inode"]), int(match["seconds"]))
                if not is_shared:
                    changes.outside.append(match["path"].rstrip("/"))
            elif match := _RECORD.fullmatch(record):
                changes._add_record(match, link_target=detail, root=root, folder=folder)
            else:
                raise _build_error(record)
        return changes

    def _add_record(self, match: re.Match[str], link_target: str, root: str, folder: str) -> None:
        """Add a match of `_RECORD`. `root` is the project's path, and `folder` the job's, with a slash at its end."""
        path = match["path"]
        is_normal = os.path.normpath(path) == path  # it has no `..` or the like
        lacks_target = match["kind"] == "@" and not link_target
        if not is_normal or lacks_target:
            raise _build_error(match[0])
        name = path.removeprefix(folder) if path.startswith(folder) else os.path.relpath(path, folder)

        if match["mode"]:
            self.files[name] = int(match["mode"], 16), _parse_time(match)
            return
        # Outside the project, only written files count.
        if not f"{path}/".startswith(f"{root}/"):
            return
        if link_target:
            self._add_link(name, path, link_target, root)
        elif match["kind"] == "-":
            self.deleted.append(name)
        else:  # `?`
            self.absent.append(name)

    def _add_link(self, name: str, path: str, target: str, root: str) -> None:
        """Add a link to `links` if it leads into the project, and else to `foreign_links`.

        `name` is the link's key there. `path` is the link's own path, and `root` the project's, both within the
        workspace.
        """
        folder = os.path.dirname(path)
        if match := _IN_WORKSPACE.fullmatch(target):
            resolved = os.path.normpath(match[1])
        elif target.startswith("/"):
            self.foreign_links[name] = target
            return
        else:
            resolved = os.path.normpath(os.path.join(folder, target))

        if f"{resolved}/".startswith(f"{root}/"):
            self.links[name] = os.path.relpath(resolved, folder)
        else:
            self.foreign_links[name] = target

    def apply_status(self, arrived: Path, folder: Path, sent: Mapping[str, InputEntry], scanned: int) -> None:
        """Give the files in `arrived` their modes, and times that make sense on this machine. Blocks.

        `arrived` is the local directory into which the job's files were fetched. `folder` is where the job was
        submitted. `sent` has the entries that the job got, by name.
        """
        times = self._choose_times(folder, sent, scanned)
        real_arrived = os.path.realpath(arrived)
        for name, (mode, _) in self.files.items():
            path = os.path.join(real_arrived, locate_arrival(name))
            with contextlib.suppress(OSError, OverflowError):
                if not stat.S_ISREG(mode):
                    continue
                has_link_in_path = os.path.realpath(path) != path  # chmod would follow it to another file
                if has_link_in_path or not os.path.isfile(path):
                    continue

                # The group and others may write to the file only if they could before.
                before = sent.get(name)
                old_mode = before.mode if isinstance(before, InputFile) else os.stat(path).st_mode
                allowed = 0o755 | (old_mode & (stat.S_IWGRP | stat.S_IWOTH))
                os.chmod(path, (mode & allowed) | 0o600)  # its owner can always read and write
                os.utime(path, ns=(times[name], times[name]))

    def _choose_times(self, folder: Path, sent: Mapping[str, InputEntry], scanned: int) -> dict[str, int]:
        """Return the time that each written file gets here. The arguments are those of `apply_status`.

        Tools such as make compare times. So what the job has built must look newer than all that it got, and older than
        the edits made here since. A file with a time before the job's start, as from an archive, keeps that time.
        """
        times = {name: mtime for name, (_, mtime) in self.files.items()}
        built = {name: mtime for name, mtime in times.items() if mtime >= self.started}
        if not built:
            return times

        if min(built.values()) <= scanned:
            # The job ran after the scan, so the node's clock must be behind ours. Shift the times as if the job had
            # started just after the scan. TIME_STEP is one microsecond.
            lag = scanned + TIME_STEP - self.started
            built = {name: mtime + lag for name, mtime in built.items()}

        # No built file may have a time in the future, or look as new as an edit that was made here.
        latest = time.time_ns()
        for edited in _list_edits(folder, sent, scanned):
            latest = min(latest, edited - TIME_STEP)
        replacements = limit_times(built.values(), latest)  # maps each time that is too late to an earlier one
        return times | {name: replacements.get(mtime, mtime) for name, mtime in built.items()}


def _parse_time(match: re.Match[str]) -> int:
    """Return the nanoseconds of a match with the groups `seconds` and, optionally, `fraction`."""
    fraction = match["fraction"] or ""
    return int(match["seconds"] + fraction.ljust(9, "0"))


def _build_error(record: str) -> StagingError:
    """Return the error for a record that cannot be parsed."""
    return StagingError(f"cannot list the results: unexpected reply from the node: {clean(record, 100)}")


def locate_arrival(name: str) -> str:
    """Return the name under which a node sends a file back: each leading `..` becomes the directory `PARENT`.

    For example, `../out/a.txt` arrives as `.gridtui-parent/out/a.txt`.
    """
    parents = ""
    while name.startswith("../"):
        name = name.removeprefix("../")
        parents += f"{PARENT}/"
    return parents + name


def _is_shared(path: str, inode: int, mtime: int) -> bool:
    """Whether this machine sees the node's file at the same path, as on a network file system.

    Not every such system has the same inode numbers everywhere, so the same `mtime` (in seconds) counts too.
    """
    try:
        info = os.stat(path)
    except OSError:
        return False
    return info.st_ino == inode or (stat.S_ISREG(info.st_mode) and int(info.st_mtime) == mtime)


def _list_edits(folder: Path, sent: Mapping[str, InputEntry], scanned: int) -> Iterable[int]:
    """Yield the time of each edit that was made here to a `sent` file after `scanned`. The folder may be gone."""
    with contextlib.suppress(FileNotFoundError), contextlib.ExitStack() as stack:
        handle = os.open(folder, os.O_RDONLY)
        stack.callback(os.close, handle)
        for name, entry in sent.items():
            try:
                info = os.stat(name, dir_fd=handle)
            except OSError:
                continue
            is_untouched = info.st_ctime_ns <= scanned
            if is_untouched or not isinstance(entry, InputFile):
                continue
            # The job's `.git` is usually a small repository made for it, and cannot be compared with the real one.
            if entry.name.startswith(".git/"):
                continue
            if info.st_mtime_ns == entry.mtime and info.st_size == entry.size:
                continue  # only its status has changed, as by chmod

            if info.st_mtime_ns > scanned:
                yield min(info.st_mtime_ns, info.st_ctime_ns)  # the mtime may have been set to the future
            else:  # it has an old time, as after `mv`
                yield info.st_ctime_ns
