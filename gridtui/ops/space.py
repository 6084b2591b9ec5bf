"""What fills a file system, by directory and by owner, and why that differs from df. The node adds up; see space.sh."""

from __future__ import annotations

import os
import posixpath
import re
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import TYPE_CHECKING, NamedTuple

from .._base.causes import parse_cause
from .._base.scripts import read_script
from ..errors import Cause, UsageError
from ..model import Layer, Sample, clean, size
from ..ssh import quote
from .handles import NodeBatch, NodeHandle
from .operation import Operation
from .outcome import Outcome, Status, choose_status

if TYPE_CHECKING:
    from ..monitor import Examination

BLOCK = 512
MAX_LINES = 500_000
"""Stored per node; more than the script sends."""
TIME_LIMIT = 3600
"""Seconds. It ends the count of a file system that invents directories without end."""
CACHES = {
    r"\.cache/huggingface": ("Hugging Face", "hf cache ls, then hf cache rm NAME"),
    r"\.cache/pip": ("pip", "pip cache purge"),
    r"\.cache/uv": ("uv", "uv cache clean"),
    r"\.cache/torch": ("PyTorch", "rm -r {path}"),
    r"[^/]*(conda|forge|mamba)[^/]*/pkgs": ("conda", "conda clean --all"),
    r"\.npm/_cacache": ("npm", "npm cache clean --force"),
    r"\.(apptainer|singularity)/cache": ("Apptainer", "apptainer cache clean"),
    r"\.local/share/Trash": ("trash", "gio trash --empty"),
    r"(var/lib|\.local/share)/docker": ("Docker", "docker system df, then docker image prune -a; docker builder prune"),
    r"var/lib/containerd": ("containerd", "docker image prune -a, or crictl rmi --prune"),
    r"(var/lib|\.local/share)/containers": ("Podman", "podman system df, then podman image prune -a"),
    r"log/journal": ("journal", "journalctl --vacuum-size={half}M"),
    r"var/cache/apt": ("apt", "apt-get clean"),
    r"var/cache/dnf": ("dnf", "dnf clean packages"),
    r"systemd/coredump": ("core dumps", "rm {path}/*"),
    r"\.(local/state|cache)/gridtui": ("gridtui", "gridtui clean {node}, on the controller"),
}
"""The end of a path, with the name of the cache and the command with which its owner clears it."""
_LINE = re.compile(r"(directory|entry|cache|deleted|system|end) (\d{1,19})(?: (.*))?", re.S)
_ENTRY = re.compile(r"(\d{1,19}) ([fdx]) (\d{1,10}) ([^/]+)", re.S)


class Entry(NamedTuple):
    """A file or directory. `name` is raw."""

    name: str
    bytes: int
    files: int
    """Including directories."""
    kind: str
    """`file`, `directory` or `unreadable`."""
    uid: int
    """Of a directory, the owner of most of its bytes."""


@dataclass(slots=True)
class Directory:
    bytes: int
    files: int
    owners: dict[int, int]
    """Bytes by uid."""
    file_owners: dict[int, int] = field(default_factory=dict)
    entries: list[Entry] = field(default_factory=list)
    """The largest ones."""

    def list_entries(self) -> list[Entry]:
        return sorted(self.entries, key=lambda entry: (-entry.bytes, entry.name))

    @property
    def rest(self) -> tuple[int, int]:
        """The bytes and files that are not in `entries`, apart from the directory itself."""
        files = self.files - 1 - sum(entry.files for entry in self.entries)
        return (self.bytes - sum(entry.bytes for entry in self.entries), files) if files > 0 else (0, 0)


class DeletedFile(NamedTuple):
    """It takes space until its process closes it. The smaller ones share an entry without a process."""

    bytes: int
    pid: int
    user: str
    program: str
    path: str


class Cache(NamedTuple):
    name: str
    path: str
    bytes: int
    command: str


@dataclass(slots=True)
class SpaceReport:
    """It fills while the node works. Paths are absolute and raw: clean them before display."""

    node: str
    path: str
    status: Status = Status.RUNNING
    error: str = ""
    cause: Cause | None = None
    mount: str = ""
    type: str = ""
    used: int = 0
    available: int = 0
    reserved: int = 0
    """Free, but only for root."""
    inodes_percent: float = 0.0
    is_root: bool = False
    directories: dict[str, Directory] = field(default_factory=dict)
    """The scanned one, and the large ones below it."""
    users: dict[int, str] = field(default_factory=dict)
    caches: list[Cache] = field(default_factory=list)
    deleted: list[DeletedFile] = field(default_factory=list)
    unreadable: list[str] = field(default_factory=list)
    """The first few of `unreadable_count` directories."""
    unreadable_count: int = 0
    other_systems: list[str] = field(default_factory=list)
    """The first few mount points and subvolumes, which were not entered."""

    @property
    def top(self) -> Directory:
        return self.directories.get(self.path) or Directory(0, 0, {})

    @property
    def is_running(self) -> bool:
        return self.status is Status.RUNNING

    @property
    def root_sees_more(self) -> bool:
        """Whether the login could not read everything."""
        is_denied = bool(self.unreadable) or self.cause is Cause.PERMISSION_DENIED
        return is_denied and not self.is_root

    def fail(self, cause: Cause, error: str) -> None:
        self.cause = cause
        self.error = error

    @property
    def unexplained(self) -> int | None:
        """The bytes that df counts beyond the files that were found. Known only for a whole file system."""
        if self.status is not Status.OK or self.path != self.mount:
            return None
        return self.used - self.top.bytes - sum(file.bytes for file in self.deleted)

    def name_user(self, uid: int) -> str:
        return self.users.get(uid, str(uid))

    def list_owners(self, directory: Directory, by_files: bool = False) -> list[tuple[str, int, int]]:
        """Return each user with bytes and files, the largest first."""
        used = directory.owners
        files = directory.file_owners
        uids = sorted(used.keys() | files.keys(), key=lambda uid: -(files if by_files else used).get(uid, 0))
        return [(self.name_user(uid), used.get(uid, 0), files.get(uid, 0)) for uid in uids]

    @property
    def percent(self) -> float:
        return 100 * self.used / max(1, self.used + self.available)

    @property
    def lacks_inodes(self) -> bool:
        return self.inodes_percent > max(80, self.percent)

    def describe_system(self) -> str:
        inodes = f"has used {self.inodes_percent:.0f} % of its inodes, and " * self.lacks_inodes
        reserved = f", {size(self.reserved)} reserved for root" * (self.reserved > self.used / 100)
        return f"{clean(self.mount)} {inodes}is {self.percent:.0f} % full: {size(self.used)} used, {size(self.available)} free{reserved}"

    def describe_unreadable(self) -> str:
        names = [clean(path) for path in self.unreadable[:3]]
        if self.unreadable_count > 3:
            names.append("…")
        noun = "directory" if self.unreadable_count == 1 else "directories"
        return f"not seen: {self.unreadable_count} unreadable {noun} ({', '.join(names)})"

    def explain_difference(self) -> list[tuple[int | None, str]]:
        """Return the bytes and the description of each part of the file system that is not among the files."""
        parts: list[tuple[int | None, str]] = []
        for file in self.deleted:
            holder = f"{file.program} (process {file.pid} of {file.user}): {file.path}"
            parts.append(
                (file.bytes, f"deleted, but open in {holder}" if file.pid else "more deleted files that are open")
            )
        rest = self.unexplained
        if self.unreadable_count:
            text = self.describe_unreadable()
            parts.append((rest if rest and rest > 0 else None, text + ", deleted files and metadata" * bool(rest)))
        elif rest is not None and abs(rest) > self.used / 100:
            if rest < 0:
                causes = "the files share or compress their blocks"
            else:
                causes = "not found: snapshots, subvolumes, metadata, files below a mount point"
                causes += "" if self.is_root else ", or other users' deleted files"
            parts.append((rest, causes))
        return parts


def find_fullest(sample: Sample | None) -> str:
    """Return the mount point that is shortest of space or inodes, or `/`."""
    systems = part if sample and isinstance(part := sample.parts.get("filesystems"), tuple) else ()
    writable = [system for system in systems if not system.read_only]
    return max(writable, key=lambda system: max(system.percent, system.inodes_percent or 0)).mount if writable else "/"


class SpaceReader:
    """Fills a report from the script's lines, and calls `on_change` for each consistent state."""

    def __init__(self, report: SpaceReport, on_change: Callable[[], object]) -> None:
        self._report = report
        self._on_change = on_change
        self._directory = Directory(0, 0, {})
        self._top: Directory | None = None
        self._lines = 0
        self.has_ended = False

    def feed(self, node: str, stream: str, lines: Sequence[bytes]) -> None:
        for line in lines if stream == "stdout" else ():
            if self._lines < MAX_LINES:
                self._lines += 1
                self._read(os.fsdecode(line.replace(b"\0", b"")).replace("\1", "\n"))

    def _locate(self, path: str) -> str:
        return posixpath.join(self._report.path, path[2:]) if path[2:] else self._report.path

    def _read(self, line: str) -> None:
        report = self._report
        word, _, rest = line.partition(" ")
        if match := _LINE.fullmatch(line):
            self._read_amount(word, int(match[2]), match[3] or "")
        elif word == "complete" and self._top:
            self._lines -= len(report.top.entries) + 2  # replaced
            report.directories[report.path] = self._top
            self._on_change()
        elif word in ("root", "mount"):
            setattr(report, "path" if word == "root" else word, rest)
        elif word == "user" and (user := re.fullmatch(r"(\d{1,10}) (.+)", rest)):
            report.users[int(user[1])] = clean(user[2], 64)
        elif word in ("unreadable", "other"):
            (report.unreadable if word == "unreadable" else report.other_systems).append(self._locate(rest))
            report.unreadable_count = len(report.unreadable)
        elif word == "growing":
            directory = clean(self._locate(rest), 200)
            report.fail(Cause.FAILED, f"the result is partial: {directory} grows as fast as it is counted")
        elif word == "error" and not report.error:
            report.fail(parse_cause(rest) or Cause.FAILED, clean(rest, 300))

    def _read_amount(self, word: str, number: int, rest: str) -> None:
        report = self._report
        if word == "entry" and (match := _ENTRY.fullmatch(rest)):
            kind = {"f": "file", "d": "directory", "x": "unreadable"}[match[2]]
            self._directory.entries.append(Entry(match[4], number * BLOCK, int(match[1]), kind, int(match[3])))
        elif word == "directory" and (match := re.fullmatch(r"(\d{1,19}) (\S+) (.+)", rest, re.S)):
            owners = {int(uid): int(blocks) * BLOCK for uid, blocks in re.findall(r",(\d{1,10}):(\d{1,19})", match[2])}
            counts = {int(uid): int(files) for uid, files in re.findall(r",f(\d{1,10}):(\d{1,19})", match[2])}
            self._directory = Directory(number * BLOCK, int(match[1]), owners, counts)
            if match[3] == ".":
                self._top = self._directory
            else:
                report.directories[self._locate(match[3])] = self._directory
        elif word == "cache" and (cache := identify_cache(report.node, self._locate(rest), number * BLOCK)):
            report.caches.append(cache)
        elif word == "deleted" and (match := re.fullmatch(r"(\d{1,10}) (\S+) ?([^/]*)/?(.*)", rest, re.S)):
            user, program, path = (clean(text.removesuffix(" (deleted)"), 500) for text in match.groups()[1:])
            report.deleted.append(DeletedFile(number * BLOCK, int(match[1]), user, program, path))
        elif word == "system" and (match := re.fullmatch(r"(\d{1,20}) " * 6 + "(.+)", rest)):
            total, free, report.available = (number * int(blocks) for blocks in match.groups()[:3])
            report.used, report.reserved = total - free, free - report.available
            report.inodes_percent = 100 * (int(match[4]) - int(match[5])) / max(1, int(match[4]))
            report.is_root, report.type = match[6] == "0", clean(match[7], 40)
        elif word == "end":
            report.unreadable_count = number
            self.has_ended = True


def identify_cache(node: str, path: str, used: int) -> Cache | None:
    for pattern, (name, command) in CACHES.items():
        if re.search(rf"/{pattern}\Z", path):
            return Cache(
                name, path, used, command.format(path=quote(clean(path)), node=quote(clean(node)), half=used >> 21)
            )
    return None


class MeasureSpace(Operation[SpaceReport]):
    """`gridtui du`. A relative `path` starts at the login's home; without one, each node's fullest file system is measured."""

    name = "du"
    changes = False

    def __init__(
        self, path: str | None = None, *, sudo: bool = False, on_change: Callable[[SpaceReport], object] | None = None
    ) -> None:
        """`on_change` gets a node's report each time that it has grown. Raises UsageError."""
        if path is not None and not path.strip():
            raise UsageError("the path is empty")
        self.needs_root = sudo
        self.reports: dict[str, SpaceReport] = {}
        """They remain after a stop request, with what was counted until then."""
        self._path = path
        self._on_change = on_change

    async def inspect_all(self, batch: NodeBatch[SpaceReport]) -> Sequence[Outcome[SpaceReport]]:
        exams = {} if self._path else await batch.examine()
        for node in batch.nodes:
            self.reports.setdefault(node.name, self._create_report(node.name, exams.get(node.name)))
        return await batch.inspect(self.inspect)

    def _create_report(self, name: str, exam: Examination | None) -> SpaceReport:
        sample = exam.sample if exam else None
        report = SpaceReport(name, self._path or find_fullest(sample))
        if exam and not exam.reach.up:
            report.fail(_find_reach_cause(exam), exam.reach.error)
        return report

    async def inspect(self, node: NodeHandle) -> Outcome[SpaceReport]:
        report = self.reports[node.name]
        if report.cause is None:  # a login that was just rejected is not repeated
            await self._measure(node, report)
        report.status = choose_status(report.cause) if report.cause else Status.OK
        self._announce(report)
        return Outcome(node.name, report.status, report.cause, report.error, report)

    async def _measure(self, node: NodeHandle, report: SpaceReport) -> None:
        reader = SpaceReader(report, lambda: self._announce(report))
        path = re.sub(r"^~(/+|$)", "./", report.path)
        cache_names = "/".join(pattern.rpartition("/")[2] for pattern in CACHES)
        done = await node.run(
            read_script(Path(__file__).with_suffix(".sh")),
            *("gridtui-du", path, cache_names),
            root=self.needs_root,
            check=False,
            timeout=TIME_LIMIT,
            limit=1 << 14,
            on_lines=reader.feed,
        )
        if done.cause is Cause.TIMEOUT:
            fix = "fix: measure a smaller directory"
            report.fail(done.cause, f"the result is partial: stopped after {TIME_LIMIT // 60} minutes; {fix}")
        elif done.cause is Cause.FAILED:
            report.fail(parse_cause(done.stderr.decode(errors="replace")) or Cause.FAILED, done.error)
        elif done.cause:
            report.fail(done.cause, done.error)
        elif not report.error and not reader.has_ended:
            report.fail(Cause.FAILED, "incomplete reply from the node")
        cache = identify_cache(node.name, report.path, report.top.bytes)
        if cache:
            report.caches.append(cache)
        report.caches.sort(key=lambda cache: -cache.bytes)

    def _announce(self, report: SpaceReport) -> None:
        if self._on_change:
            self._on_change(report)


def _find_reach_cause(exam: Examination) -> Cause:
    if exam.setup_error:
        return exam.setup_error.cause
    return Cause.LOGIN_REJECTED if exam.reach.failed is Layer.LOGIN else Cause.UNREACHABLE
