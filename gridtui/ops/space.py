"""Measure what fills a file system, by directory and by owner, and explain why the sum differs from that of df.

The node does the counting. The head of space.sh lists the lines that it sends. A raw name or path is one that comes
from the node as it is: pass it through `clean` before it is displayed.

The top directory is the one that is scanned. While the node counts, it sends the figures of that directory again and
again, each time as a line `directory`, some lines `entry`, and the line `complete`.
"""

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
"""The bytes in a block, which is the unit of the script's sizes."""
MAX_LINES = 500_000
"""The most lines that are stored per node. The script sends fewer."""
TIME_LIMIT = 3600
"""Seconds. It ends the count of a file system that invents directories without end."""
_DOCKER_IMAGES = ("Docker", "for its images, docker system df -v, then docker image rm NAME or docker builder prune")
_DOCKER_LOGS = ("Docker", "for its logs, set the option max-size, then create the containers again")
CACHES = {
    r"\.cache/huggingface": ("Hugging Face", "hf cache ls, then hf cache rm NAME"),
    r"\.cache/pip": ("pip", "pip cache purge"),
    r"\.cache/uv": ("uv", "uv cache clean"),
    r"\.cache/torch": ("PyTorch", "rm -r {path}"),
    r"[^/]*(conda|forge|mamba)[^/]*/pkgs": ("conda", "conda clean --all"),
    r"\.npm/_cacache": ("npm", "npm cache clean --force"),
    r"\.(apptainer|singularity)/cache": ("Apptainer", "apptainer cache clean"),
    r"\.local/share/Trash": ("trash", "gio trash --empty"),
    # The engines' other directories have volumes, which are data. `prune -a` would delete images that were built here.
    r"(var/lib|\.local/share)/docker/overlay2": _DOCKER_IMAGES,
    r"(var/lib|\.local/share)/docker/containers": _DOCKER_LOGS,
    r"(var/lib|\.local/share)/containers/storage/overlay": (
        "Podman",
        "podman system df -v, then podman image rm NAME",
    ),
    r"var/lib/containerd": ("containerd", "ctr namespaces ls shows whose images these are"),
    r"log/journal": ("journal", "journalctl --vacuum-size={half}M"),
    r"var/cache/apt": ("apt", "apt-get clean"),
    r"var/cache/dnf": ("dnf", "dnf clean packages"),
    r"systemd/coredump": ("core dumps", "rm {path}/*"),
    r"\.(local/state|cache)/gridtui": ("gridtui", "gridtui clean {node}, on the controller"),
}
"""A pattern for the end of a path, with the name of the cache and the command with which its owner clears it.

In a command, `{half}` becomes half of the cache's size, in MiB.
"""

# The script's lines that have a number after their first word, and the rest of those lines.
_NUMBERED_LINE = re.compile(
    r"(directory|entry|cache|deleted|system|links|end) (?P<number>\d{1,19})(?: (?P<rest>.*))?", re.S
)
_ENTRY = re.compile(r"(?P<files>\d{1,19}) (?P<kind>[fdx]) (?P<uid>\d{1,10}) (?P<name>[^/]+)", re.S)
_DIRECTORY = re.compile(r"(?P<files>\d{1,19}) (?P<owners>\S+) (?P<path>.+)", re.S)
_DELETED = re.compile(r"(?P<pid>\d{1,10}) (?P<user>[^ ]*) ?(?P<program>[^/]*)/?(?P<path>.*)", re.S)
_SYSTEM = re.compile(
    r"(?P<total>\d{1,20}) (?P<free>\d{1,20}) (?P<available>\d{1,20}) "
    r"(?P<inodes>\d{1,20}) (?P<free_inodes>\d{1,20}) (?P<uid>\d{1,20}) (?P<type>.+)"
)
_KINDS = {"f": "file", "d": "directory", "x": "unreadable"}


class Entry(NamedTuple):
    """A file or directory. `name` is raw."""

    name: str
    bytes: int
    files: int
    """The number of files in it, including directories."""
    kind: str
    """`file`, `directory` or `unreadable`."""
    uid: int
    """Its owner. For a directory, that is the owner of most of its bytes."""


@dataclass(slots=True)
class Directory:
    """The size of a directory with everything below it."""

    bytes: int
    files: int
    owners: dict[int, int]
    """Bytes by uid."""
    file_owners: dict[int, int] = field(default_factory=dict)
    """The number of files by uid."""
    entries: list[Entry] = field(default_factory=list)
    """Its largest entries."""

    def list_entries(self) -> list[Entry]:
        return sorted(self.entries, key=lambda entry: (-entry.bytes, entry.name))

    @property
    def rest(self) -> tuple[int, int]:
        """The bytes and files that are not in `entries`, apart from the directory itself."""
        files = self.files - 1 - sum(entry.files for entry in self.entries)
        if files <= 0:
            return 0, 0
        return self.bytes - sum(entry.bytes for entry in self.entries), files


class DeletedFile(NamedTuple):
    """A deleted file that still takes space, because a process has it open.

    The smaller ones are added up in one entry, whose `pid` is 0.
    """

    bytes: int
    pid: int
    user: str
    program: str
    path: str


class Cache(NamedTuple):
    """A directory that a known program fills, and the command that clears it."""

    name: str
    path: str
    bytes: int
    command: str


@dataclass(slots=True)
class SpaceReport:
    """What fills one directory of a node. The report grows while the node counts.

    Paths are absolute and raw: clean them before display.
    """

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
    """The bytes that are free, but only for root."""
    inodes_percent: float = 0.0
    is_root: bool = False
    directories: dict[str, Directory] = field(default_factory=dict)
    """The scanned directory, and the large ones below it, by path."""
    users: dict[int, str] = field(default_factory=dict)
    caches: list[Cache] = field(default_factory=list)
    deleted: list[DeletedFile] = field(default_factory=list)
    unreadable: list[str] = field(default_factory=list)
    """The first few of `unreadable_count` directories."""
    unreadable_count: int = 0
    other_systems: list[str] = field(default_factory=list)
    """The first few mount points and subvolumes, which were not entered."""
    repeated_links: int = 0
    """The number of names that are left out, because their file was counted under another hard link."""

    @property
    def top(self) -> Directory:
        """The scanned directory. It is empty until the node has sent its first figures."""
        return self.directories.get(self.path) or Directory(bytes=0, files=0, owners={})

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
        """Return the name, bytes and files of each user, sorted by most bytes, or with `by_files` by most files."""
        used = directory.owners
        files = directory.file_owners
        sizes = files if by_files else used
        uids = sorted(used.keys() | files.keys(), key=lambda uid: -sizes.get(uid, 0))
        return [(self.name_user(uid), used.get(uid, 0), files.get(uid, 0)) for uid in uids]

    @property
    def percent(self) -> float:
        return 100 * self.used / max(1, self.used + self.available)

    @property
    def lacks_inodes(self) -> bool:
        """Whether the file system is short of inodes, and shorter of them than of space."""
        return self.inodes_percent > max(80, self.percent)

    def describe_system(self) -> str:
        """Return one line about the whole file system, as df sees it."""
        text = clean(self.mount)
        if self.lacks_inodes:
            text += f" has used {self.inodes_percent:.0f} % of its inodes, and"
        text += f" is {self.percent:.0f} % full: {size(self.used)} used, {size(self.available)} free"
        if self.reserved > self.used / 100:  # less is not worth mentioning
            text += f", {size(self.reserved)} reserved for root"
        return text

    def describe_unreadable(self) -> str:
        names = [clean(path) for path in self.unreadable[:3]]
        if self.unreadable_count > 3:
            names.append("…")
        noun = "directory" if self.unreadable_count == 1 else "directories"
        return f"not seen: {self.unreadable_count} unreadable {noun} ({', '.join(names)})"

    def explain_difference(self) -> list[tuple[int | None, str]]:
        """Return the bytes and the description of each part of the file system that is not among the files.

        The bytes are None if they are unknown.
        """
        parts: list[tuple[int | None, str]] = []
        for file in self.deleted:
            if file.pid:
                text = f"deleted, but open in {file.program} (process {file.pid} of {file.user}): {file.path}"
            else:  # the sum of the smaller ones
                text = "more deleted files that are open"
            parts.append((file.bytes, text))

        # The rest of the difference is put down to unreadable directories, if there are any.
        # Otherwise it is mentioned only if it is more than 1 % of the used space.
        unexplained = self.unexplained
        if self.unreadable_count:
            text = self.describe_unreadable()
            if unexplained:
                text += ", deleted files and metadata"
            unseen_bytes = unexplained if unexplained and unexplained > 0 else None
            parts.append((unseen_bytes, text))
        elif unexplained is not None and abs(unexplained) > self.used / 100:
            parts.append((unexplained, self._guess_causes(unexplained)))
        return parts

    def _guess_causes(self, unexplained: int) -> str:
        """Return why df may count this many bytes more than the files have. The number is negative for fewer."""
        if unexplained < 0:
            return "the files share or compress their blocks"
        causes = "not found: snapshots, subvolumes, metadata, files below a mount point"
        return causes if self.is_root else f"{causes}, or other users' deleted files"


def find_fullest(sample: Sample | None) -> str:
    """Return the mount point that is shortest of space or inodes, or `/`."""
    systems = sample.parts.get("filesystems") if sample else None
    if not isinstance(systems, tuple):  # there is no sample, or it has no list of file systems
        return "/"
    writable = [system for system in systems if not system.read_only]
    if not writable:
        return "/"
    fullest = max(writable, key=lambda system: max(system.percent, system.inodes_percent or 0))
    return str(fullest.mount)


class SpaceReader:
    """Fills a report from the script's lines, and calls `on_change` for each consistent state."""

    def __init__(self, report: SpaceReport, on_change: Callable[[], object]) -> None:
        self._report = report
        self._on_change = on_change
        self._directory = Directory(bytes=0, files=0, owners={})
        """The directory to which the next entries belong."""
        self._top: Directory | None = None
        """The latest figures of the scanned directory. The report gets them once they are complete."""
        self._stored_lines = 0
        self._docker_directories: dict[str, tuple[str, str]] = {}
        """Where the running Docker keeps its images and its logs, each with its value as in `CACHES`."""
        self.has_ended = False

    def feed(self, node: str, stream: str, lines: Sequence[bytes]) -> None:
        """Read the next lines of the script's standard output. This is the `on_lines` callback of `node.run`."""
        if stream != "stdout":
            return
        for line in lines:
            if self._stored_lines < MAX_LINES:
                self._stored_lines += 1
                text = os.fsdecode(line.replace(b"\0", b""))  # no real path has a NUL
                # The script sends a newline in a name as the byte 1.
                self._read_line(text.replace("\1", "\n"))

    def _make_absolute(self, path: str) -> str:
        """Return the absolute form of `.` or `./NAME...`, which are relative to the scanned directory."""
        relative = path[len("./") :]
        if not relative:
            return self._report.path
        return posixpath.join(self._report.path, relative)

    def _read_line(self, line: str) -> None:
        """Add one line to the report, as its first word says. An invalid line makes the result partial.

        complete                      the figures of the top directory so far are complete
        root PATH, mount PATH         the real path of the top directory, and its mount point
        user UID NAME
        docker-images PATH, docker-logs PATH
        unreadable PATH, other PATH   a directory that was not entered; `other` is on another file system
        growing PATH, error TEXT      why the result is partial
        """
        report = self._report
        word, _, rest = line.partition(" ")
        if match := _NUMBERED_LINE.fullmatch(line):
            self._read_numbered_line(word, int(match["number"]), match["rest"] or "")
        elif word == "complete":
            self._replace_top()
        elif word == "root":
            report.path = rest
        elif word == "mount":
            report.mount = rest
        elif word == "docker-images":
            self._docker_directories[rest] = _DOCKER_IMAGES
        elif word == "docker-logs":
            self._docker_directories[rest] = _DOCKER_LOGS
        elif word == "user":
            if match := re.fullmatch(r"(?P<uid>\d{1,10}) (?P<name>.+)", rest):
                report.users[int(match["uid"])] = clean(match["name"], 64)
        elif word in ("unreadable", "other"):
            if word == "unreadable":
                report.unreadable.append(self._make_absolute(rest))
            else:
                report.other_systems.append(self._make_absolute(rest))
            report.unreadable_count = len(report.unreadable)  # until the line `end` brings the full count
        elif word == "growing":
            directory = clean(self._make_absolute(rest), 200)
            report.fail(Cause.FAILED, f"the result is partial: {directory} grows as fast as it is counted")
        elif word == "error":
            if not report.error:
                report.fail(parse_cause(rest) or Cause.FAILED, clean(rest, 300))
        elif line:
            self._reject(line)

    def _reject(self, text: str) -> None:
        """Report a part of the output that cannot be parsed, unless there is an error already."""
        if not self._report.error:
            self._report.fail(Cause.FAILED, f"the result is partial: unexpected reply: {clean(text, 100)}")

    def correct_docker_caches(self) -> None:
        """If Docker has said where its data is, name those directories in place of the usual ones.

        After a change of its data-root, no command of Docker clears what is left in /var/lib/docker.
        """
        if not self._docker_directories:
            return
        report = self._report
        for cache in list(report.caches):
            if cache.path in self._docker_directories or cache.path.startswith("/var/lib/docker/"):
                report.caches.remove(cache)
        for path, (name, command) in self._docker_directories.items():
            if path in report.directories:
                report.caches.append(Cache(name, path, report.directories[path].bytes, command))

    def _replace_top(self) -> None:
        """Give the report the latest figures of the scanned directory, and announce that."""
        if self._top is None:
            return
        report = self._report
        # The earlier figures are dropped, so they no longer count towards MAX_LINES: neither their entries, nor their
        # two lines `directory` and `complete`.
        self._stored_lines -= len(report.top.entries) + 2
        report.directories[report.path] = self._top
        self._on_change()

    def _read_numbered_line(self, word: str, number: int, rest: str) -> None:
        """Add a line of the form `WORD NUMBER REST` to the report.

        The number counts blocks, with three exceptions. In `system`, it is the file system's block size. In `links`, it
        counts the repeated hard links, and in `end` the unreadable directories.
        """
        report = self._report
        if word == "entry":
            self._read_entry(number * BLOCK, rest)
        elif word == "directory":
            self._read_directory(number * BLOCK, rest)
        elif word == "cache":
            cache = identify_cache(report.node, self._make_absolute(rest), number * BLOCK)
            if cache:
                report.caches.append(cache)
        elif word == "deleted":
            self._read_deleted_file(number * BLOCK, rest)
        elif word == "system":
            self._read_system(number, rest)
        elif word == "links":
            report.repeated_links = number
        elif word == "end":
            report.unreadable_count = number
            self.has_ended = True

    def _read_entry(self, used: int, text: str) -> None:
        """Add an entry of `used` bytes to the latest directory."""
        if match := _ENTRY.fullmatch(text):
            entry = Entry(match["name"], used, int(match["files"]), _KINDS[match["kind"]], int(match["uid"]))
            self._directory.entries.append(entry)
        else:
            self._reject(text)

    def _read_directory(self, used: int, text: str) -> None:
        """Begin a directory of `used` bytes. `text` is `FILES OWNERS PATH`.

        OWNERS reads like `-,1000:64,f1000:3`: the user with the uid 1000 has 64 blocks in 3 files.
        """
        match = _DIRECTORY.fullmatch(text)
        if not match:
            self._reject(text)
            return
        block_sums = re.findall(r",(\d{1,10}):(\d{1,19})", match["owners"])
        file_sums = re.findall(r",f(\d{1,10}):(\d{1,19})", match["owners"])
        self._directory = Directory(
            bytes=used,
            files=int(match["files"]),
            owners={int(uid): int(blocks) * BLOCK for uid, blocks in block_sums},
            file_owners={int(uid): int(files) for uid, files in file_sums},
        )

        if match["path"] == ".":
            self._top = self._directory
        else:
            self._report.directories[self._make_absolute(match["path"])] = self._directory

    def _read_deleted_file(self, used: int, text: str) -> None:
        """Add a deleted file of `used` bytes that is still open. `text` is `PID USER PROGRAM/PATH`."""
        match = _DELETED.fullmatch(text)
        if not match:
            self._reject(text)
            return

        def read_field(name: str) -> str:
            return clean(match[name].removesuffix(" (deleted)"), 500)  # /proc appends this to a deleted file's name

        user = clean(match["user"].replace("\t", " "), 500)
        file = DeletedFile(used, int(match["pid"]), user, read_field("program"), read_field("path"))
        self._report.deleted.append(file)

    def _read_system(self, block_size: int, text: str) -> None:
        """Store the figures of the whole file system, which are in blocks of its own size."""
        match = _SYSTEM.fullmatch(text)
        if not match:
            self._reject(text)
            return
        report = self._report
        total = block_size * int(match["total"])
        free = block_size * int(match["free"])
        report.available = block_size * int(match["available"])
        report.used = total - free
        report.reserved = free - report.available

        inodes = int(match["inodes"])
        used_inodes = inodes - int(match["free_inodes"])
        report.inodes_percent = 100 * used_inodes / max(1, inodes)
        report.is_root = match["uid"] == "0"  # the uid under which the script runs
        report.type = clean(match["type"], 40)


def identify_cache(node: str, path: str, used: int) -> Cache | None:
    """Return the known cache that this directory of `used` bytes is, or None."""
    for pattern, (name, template) in CACHES.items():
        if re.search(rf"/{pattern}\Z", path):
            used_mebibytes = used >> 20
            command = template.format(path=quote(clean(path)), node=quote(clean(node)), half=used_mebibytes // 2)
            return Cache(name, path, used, command)
    return None


class MeasureSpace(Operation[SpaceReport]):
    """Measures what fills a directory on each node, for `gridtui du`.

    A relative `path` starts at the login's home. Without a path, each node's fullest file system is measured.
    """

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
        """The report of each node. After a stop request, it has what was counted until then."""
        self._path = path
        self._on_change = on_change

    async def inspect_all(self, batch: NodeBatch[SpaceReport]) -> Sequence[Outcome[SpaceReport]]:
        """Measure all nodes. Without a path, first take a sample of each, to find its fullest file system."""
        exams = {} if self._path else await batch.examine()
        for node in batch.nodes:
            self.reports.setdefault(node.name, self._create_report(node.name, exams.get(node.name)))
        return await batch.inspect(self.inspect)

    def _create_report(self, name: str, exam: Examination | None) -> SpaceReport:
        """Return a node's empty report. `exam`, a fresh sample, chooses the path or shows that the node is down."""
        sample = exam.sample if exam else None
        report = SpaceReport(name, self._path or find_fullest(sample))
        if exam and not exam.reach.up:
            report.fail(_find_reach_cause(exam), exam.reach.error)
        return report

    async def inspect(self, node: NodeHandle) -> Outcome[SpaceReport]:
        report = self.reports[node.name]
        # The report already has a cause if the sample has shown that the node is down. Do not try to log in again then.
        if report.cause is None:
            await self._measure(node, report)
        report.status = choose_status(report.cause) if report.cause else Status.OK
        self._announce(report)
        return Outcome(node.name, report.status, report.cause, report.error, report)

    async def _measure(self, node: NodeHandle, report: SpaceReport) -> None:
        """Run the script, and fill the report from its lines. A failure is stored in the report."""
        reader = SpaceReader(report, lambda: self._announce(report))
        # The script starts in the home directory, so `~/data` becomes `./data`.
        path = re.sub(r"^~(/+|$)", "./", report.path)
        # The script recognises possible caches by their last name. It gets these as `huggingface/pip/uv/...`.
        cache_names = "/".join(pattern.rpartition("/")[2] for pattern in CACHES)
        done = await node.run(
            read_script(Path(__file__).with_suffix(".sh")),
            "gridtui-du",  # only a name for `ps`
            path,
            cache_names,
            root=self.needs_root,
            check=False,
            timeout=TIME_LIMIT,
            limit=16 * 1024,  # bytes of output that `done` keeps; the report is filled by `on_lines`
            on_lines=reader.feed,
        )

        if done.cause is Cause.TIMEOUT:
            fix = "fix: measure a smaller directory"
            report.fail(done.cause, f"the result is partial: stopped after {TIME_LIMIT // 60} minutes; {fix}")
        elif done.cause is Cause.FAILED:  # the error output may tell a more exact cause
            report.fail(parse_cause(done.stderr.decode(errors="replace")) or Cause.FAILED, done.error)
        elif done.cause:
            report.fail(done.cause, done.error)
        elif not report.error and not reader.has_ended:
            report.fail(Cause.FAILED, "incomplete reply from the node")

        # The script names only the caches below the scanned directory. That directory may be a cache too.
        cache = identify_cache(node.name, report.path, report.top.bytes)
        if cache:
            report.caches.append(cache)
        reader.correct_docker_caches()
        report.caches.sort(key=lambda cache: -cache.bytes)

    def _announce(self, report: SpaceReport) -> None:
        if self._on_change:
            self._on_change(report)


def _find_reach_cause(exam: Examination) -> Cause:
    """Return why a node is down."""
    if exam.setup_error:
        return exam.setup_error.cause
    return Cause.LOGIN_REJECTED if exam.reach.failed is Layer.LOGIN else Cause.UNREACHABLE
