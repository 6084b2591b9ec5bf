"""What a job has changed in its workspace, besides the contents of files (runner/update.sh). The node's list is untrusted."""

from __future__ import annotations

import contextlib
import os
import re
import stat
import time
from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field
from pathlib import Path

from ..model import SandboxLevel, Spec, get_checkout
from ..staging.model import PARENT, InputEntry, InputFile
from .index import TIME_STEP, limit_times, locate_root

_RECORD = re.compile(r"([-?@]|\+ ([0-9a-f]{4}) (-?[0-9]{1,11})(?:\.([0-9]{9}))?) \.((?:/[^/]+)+)", re.DOTALL)
_OUTSIDE = re.compile(r"! ([0-9]{1,20}) (-?[0-9]{1,11}) (/.*)", re.DOTALL)
_IN_WORKSPACE = re.compile(r".*/gridtui/workspaces/[0-9a-f]{8}\.[0-9a-f]{8}/[\w-]+/root(/.*)", re.DOTALL)


@dataclass(slots=True)
class Changes:
    """Names are relative to the job's folder, and may begin with `../`. Times are nanoseconds by the node's clock."""

    started: int = 0
    files: dict[str, tuple[int, int]] = field(default_factory=dict)
    """The mode and time of each that was written."""
    deleted: list[str] = field(default_factory=list)
    absent: list[str] = field(default_factory=list)
    """Optional files that the job did not get."""
    links: dict[str, str] = field(default_factory=dict)
    """Targets are relative if they are in the project, and otherwise in `foreign_links`."""
    foreign_links: dict[str, str] = field(default_factory=dict)
    outside: list[str] = field(default_factory=list)
    """Absolute paths that have changed on the node while the job ran, and that this machine does not share."""
    data: dict[str, list[str]] = field(default_factory=dict)
    """The first files that were changed in a data set, by the node's folder that keeps them."""

    @classmethod
    def parse(cls, content: bytes, spec: Spec, level: SandboxLevel | None) -> Changes:
        root = locate_root(spec, level)
        folder = os.path.join(root, get_checkout(spec).folder, "")
        changes = cls()
        records = iter(os.fsdecode(content).split("\0"))
        if match := re.fullmatch(r"= ([0-9]{1,11})(?:\.([0-9]{9}))?", next(records)):
            changes.started = int(match[1] + (match[2] or "0" * 9))
        for record in records:
            target = next(records, "") if record.startswith(("@", "*")) else ""
            if record.startswith("* "):
                changes.data[record[2:]] = [name.removeprefix("./data/") for name in target.split("\n")]
            match = _OUTSIDE.fullmatch(record)
            if match and not _is_shared(match[3], int(match[1]), int(match[2])):
                changes.outside.append(match[3].rstrip("/"))
            match = _RECORD.fullmatch(record)
            if not match or os.path.normpath(path := match[5]) != path:
                continue
            name = path.removeprefix(folder) if path.startswith(folder) else os.path.relpath(path, folder)
            if match[2]:
                changes.files[name] = int(match[2], 16), int(match[3] + (match[4] or "0" * 9))
            elif not f"{path}/".startswith(f"{root}/"):
                continue
            elif target:
                changes._add_link(name, path, target, root)
            else:
                (changes.deleted if match[1] == "-" else changes.absent).append(name)
        return changes

    def _add_link(self, name: str, path: str, target: str, root: str) -> None:
        match = _IN_WORKSPACE.fullmatch(target)
        resolved = os.path.normpath(os.path.join(os.path.dirname(path), match[1] if match else target))
        if f"{resolved}/".startswith(f"{root}/") and (match or not target.startswith("/")):
            self.links[name] = os.path.relpath(resolved, os.path.dirname(path))
        else:
            self.foreign_links[name] = target

    def apply_status(self, arrived: Path, folder: Path, sent: Mapping[str, InputEntry], scanned: int) -> None:
        """Give the files that have arrived their modes, and times that make sense here. `scanned` is the snapshot's time.

        What the job has built must look newer than all that it got, and older than the edits made since. Blocks.
        """
        times = {name: mtime for name, (_, mtime) in self.files.items()}
        built = {name: mtime for name, mtime in times.items() if mtime >= self.started}
        if built:
            lag = scanned + TIME_STEP - self.started if min(built.values()) <= scanned else 0
            latest = min((time.time_ns(), *(edited - TIME_STEP for edited in _list_edits(folder, sent, scanned))))
            limited = limit_times((mtime + lag for mtime in built.values()), latest)
            times |= {name: limited.get(mtime + lag, mtime + lag) for name, mtime in built.items()}
        real = os.path.realpath(arrived)
        for name, (mode, _) in self.files.items():
            path = os.path.join(real, locate_arrival(name))
            before = sent.get(name)
            with contextlib.suppress(OSError, OverflowError):
                if stat.S_ISREG(mode) and os.path.realpath(path) == path and os.path.isfile(path):
                    shared = before.mode & 0o022 if isinstance(before, InputFile) else os.stat(path).st_mode & 0o022
                    os.chmod(path, mode & (0o755 | shared) | 0o600)
                    os.utime(path, ns=(times[name], times[name]))


def locate_arrival(name: str) -> str:
    """Return the name under which a node returns a file."""
    inside = name
    while inside.startswith("../"):
        inside = inside[3:]
    return f"{PARENT}/" * ((len(name) - len(inside)) // 3) + inside


def _is_shared(path: str, inode: int, mtime: int) -> bool:
    """Whether a node's file is also here. Not every network file system has the same inode numbers everywhere."""
    try:
        info = os.stat(path)
    except OSError:
        return False
    return info.st_ino == inode or (stat.S_ISREG(info.st_mode) and int(info.st_mtime) == mtime)


def _list_edits(folder: Path, sent: Mapping[str, InputEntry], scanned: int) -> Iterable[int]:
    """Yield when sources were changed here since the snapshot. The folder may be gone."""
    with contextlib.suppress(FileNotFoundError), contextlib.ExitStack() as stack:
        stack.callback(os.close, handle := os.open(folder, os.O_RDONLY))
        for name, entry in sent.items():
            try:
                info = os.stat(name, dir_fd=handle)
            except OSError:
                continue
            if info.st_ctime_ns <= scanned or not isinstance(entry, InputFile) or entry.name.startswith(".git/"):
                continue
            if info.st_mtime_ns != entry.mtime or info.st_size != entry.size:
                yield min(info.st_mtime_ns, info.st_ctime_ns) if info.st_mtime_ns > scanned else info.st_ctime_ns
