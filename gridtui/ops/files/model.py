"""Listings, contents and errors, and the parsers of the node's replies. Names are untrusted, with surrogates for non-UTF-8 bytes."""

from __future__ import annotations

import hashlib
import stat
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import NamedTuple

from ...errors import Cause, GridtuiError
from ...model import NOTHING, clean, size

PART_SIZE = 2 << 20
"""Bytes per read. Larger files are viewed in parts, and cannot be edited."""
MAX_ENTRIES = 200_000
MAX_HASHED = 1 << 30

_REASONS = {
    "missing": "no such file or directory",
    "denied": "permission denied",
    "hung": "the file system does not respond",
    "special": "it is a device, pipe or socket",
    "directory": "it is a directory",
    "large": f"larger than {size(MAX_HASHED)}",
    "changed": "the file has changed on the node",
}
_CAUSES = {"denied": Cause.PERMISSION_DENIED, "hung": Cause.TIMEOUT, "unreachable": Cause.UNREACHABLE}


class FileError(GridtuiError):
    """A file operation failed. `code` is a key of `_REASONS`, `unreachable`, `sudo`, `unconfirmed` or `failed`."""

    def __init__(self, code: str, reason: str = "", cause: Cause | None = None) -> None:
        message = clean(reason, 400) or _REASONS.get(code, "unknown error on the node")
        super().__init__(message, cause=cause or _CAUSES.get(code))
        self.code = code


class FileEntry(NamedTuple):
    """A name and its attributes. Network mounts are not examined, and have no `links`."""

    name: str
    mode: int
    size: int = 0
    modified: int = 0
    links: int = 0
    owner: str = ""
    group: str = ""
    target: str = ""

    @property
    def is_directory(self) -> bool:
        return stat.S_ISDIR(self.mode)

    @property
    def permissions(self) -> str:
        return f"{stat.filemode(self.mode)} {self.owner}:{self.group}"


@dataclass(frozen=True, slots=True)
class DirectoryListing:
    path: str
    entries: Sequence[FileEntry] = ()
    warning: str = ""
    """Why the list is incomplete."""


@dataclass(frozen=True, slots=True)
class FileContent:
    """A regular file, or one part of it. `path` has no symbolic links."""

    node: str
    path: str
    entry: FileEntry
    writable: bool
    data: bytes = field(repr=False)
    part: int = 0
    more: bool = False

    def require_editable(self) -> None:
        """Raise FileError if the file cannot be written back."""
        if self.more or self.part:
            raise FileError("large", f"larger than {size(PART_SIZE)}")
        if self.path.startswith(("/proc/", "/sys/")):
            raise FileError("special", "it is a kernel interface")
        if not self.writable:
            raise FileError("denied")


class FileVersion(NamedTuple):
    """One node's side of a comparison: a hash and attributes, or a state (`missing`, `unreadable`, `unreachable`) and its reason."""

    node: str
    digest: str = ""
    entry: FileEntry | None = None
    state: str = ""
    reason: str = ""


def group_versions(versions: Iterable[FileVersion]) -> list[list[FileVersion]]:
    """Group nodes by content, the most common first, and then those without content by cause."""
    groups: dict[tuple[str, str, str], list[FileVersion]] = {}
    for version in versions:
        reason = version.reason if version.state == "unreadable" else ""
        groups.setdefault((version.digest, version.state, reason), []).append(version)
    return sorted(groups.values(), key=lambda group: (group[0].state, -len(group)))


def hash_content(data: bytes) -> str:
    return hashlib.sha256(data).hexdigest()


def short_hash(data: bytes) -> str:
    return hash_content(data)[:12]


def raise_reported_error(reply: bytes) -> None:
    if reply.startswith(b"error\0"):
        word = clean(reply.split(b"\0")[1])
        raise FileError(word) if word in _REASONS else FileError("failed", word[:1].lower() + word[1:])


def parse_reply(node: str, reply: bytes, part: int, separator: str) -> DirectoryListing | FileContent:
    """Parse the output of read.sh. Raises FileError."""
    try:
        kind, path, rest = reply.split(b"\0", 2)
        if kind == b"directory" and path.startswith(b"/"):
            return _parse_listing(_decode(path), _decode(rest), separator)
        if kind == b"file" and path.startswith(b"/"):
            attributes, writable, data = rest.split(b"\0", 2)
            entry = _parse_entry(_decode(attributes + path.rpartition(b"/")[2]))
            return FileContent(
                node, _decode(path), entry, bool(writable), data[:PART_SIZE], part, len(data) > PART_SIZE
            )
    except ValueError:
        pass
    raise FileError("failed", f"unexpected reply from the node: {clean(reply, 60)}")


def _decode(data: bytes) -> str:
    return data.decode("utf-8", "surrogateescape")


def _parse_entry(
    record: str,
    targets: Mapping[str, str] = NOTHING,
    users: Mapping[str, str] = NOTHING,
    groups: Mapping[str, str] = NOTHING,
) -> FileEntry:
    mode, length, modified, links, owner, group, name = record.split("/")
    if max(len(length), len(modified), len(links)) > 20:
        raise ValueError(record)
    numbers = int(mode, 16) & 0xFFFF, int(length), int(modified), int(links)
    return FileEntry(name, *numbers, users.get(owner, owner), groups.get(group, group), targets.get(name, ""))


def _parse_listing(path: str, reply: str, separator: str) -> DirectoryListing:
    mounts, _, reply = reply.partition("\0")
    if not reply:
        return DirectoryListing(path)
    records, status, *accounts, links = reply.split("\0")
    users, groups = (
        {number: name for name, _, number in (line.partition(":") for line in reversed(table.split("\n")))}
        for table in accounts
    )
    targets = {}
    for link in links.split(f"{separator}\n")[:-1]:
        name, _, described = link.removeprefix("./").partition("/")
        target = described.replace(f"./{name}", "", 1).partition(" -> ")[2]
        targets[name] = target if described.startswith("./") else target[1:-1]  # busybox adds quotes
    # Names contain no slash, so `//` occurs only at the end of a record.
    entries = [
        _parse_entry(record.replace("/./", "/", 1), targets, users, groups) for record in records.split("//\n")[:-1]
    ]
    warning = "" if status == "0" else "some entries vanished or cannot be read"
    if len(entries) > MAX_ENTRIES:
        entries = entries[:MAX_ENTRIES]
        warning = f"only the first {MAX_ENTRIES:,} entries are listed"
    entries += [FileEntry(name, stat.S_IFDIR) for name in set(mounts.split("/")) if name]
    return DirectoryListing(path, entries, warning)
