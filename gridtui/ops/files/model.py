"""Listings, contents and errors of files on nodes, and the parsers for the replies of read.sh.

Names are untrusted. Bytes in them that are not UTF-8 become surrogates, as in `os.fsdecode`.
"""

from __future__ import annotations

import hashlib
import stat
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import NamedTuple

from ..._base.file_modes import parse_mode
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
    """A name in a directory, with its attributes.

    The mount point of a network file system is not examined, because it may hang. Its `links` is 0.
    """

    name: str
    mode: int
    size: int = 0
    modified: int = 0
    links: int = 0
    owner: str = ""
    group: str = ""
    target: str = ""
    """Where a symbolic link points."""

    @property
    def is_directory(self) -> bool:
        return stat.S_ISDIR(self.mode)

    @property
    def permissions(self) -> str:
        return f"{stat.filemode(self.mode)} {self.owner}:{self.group}"


@dataclass(frozen=True, slots=True)
class DirectoryListing:
    """The entries of a directory. `path` has no symbolic links."""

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
    """The number of this part, from 0."""
    more: bool = False
    """Whether further parts follow."""

    def require_editable(self) -> None:
        """Raise FileError if the file cannot be written back."""
        if self.more or self.part:
            raise FileError("large", f"larger than {size(PART_SIZE)}")
        if self.path.startswith(("/proc/", "/sys/")):
            raise FileError("special", "it is a kernel interface")
        if not self.writable:
            raise FileError("denied")


class FileVersion(NamedTuple):
    """One node's side in the comparison of a file.

    It has either a hash and attributes, or a `state` (`missing`, `unreadable` or `unreachable`) and its reason.
    """

    node: str
    digest: str = ""
    entry: FileEntry | None = None
    state: str = ""
    reason: str = ""


def group_versions(versions: Iterable[FileVersion]) -> list[list[FileVersion]]:
    """Group the nodes that have the same content, the largest group first.

    The nodes without content follow, grouped by their state. Unreadable ones are also split by their reason.
    """
    groups: dict[tuple[str, str, str], list[FileVersion]] = {}
    for version in versions:
        reason = version.reason if version.state == "unreadable" else ""
        groups.setdefault((version.digest, version.state, reason), []).append(version)
    # A version with content has an empty state, which sorts first.
    return sorted(groups.values(), key=lambda group: (group[0].state, -len(group)))


def hash_content(data: bytes) -> str:
    return hashlib.sha256(data).hexdigest()


def short_hash(data: bytes) -> str:
    return hash_content(data)[:12]


def raise_reported_error(reply: bytes) -> None:
    """Raise FileError if a script has replied with an error, which is a key of `_REASONS` or a program's message."""
    if not reply.startswith(b"error\0"):
        return
    reason = clean(reply.split(b"\0")[1])  # the reply is `error`, NUL, the reason, NUL
    reason = reason.partition(" (os error ")[0]  # the Rust coreutils add the number
    if reason in _REASONS:
        raise FileError(reason)
    raise FileError("failed", reason[:1].lower() + reason[1:])


def parse_reply(node: str, reply: bytes, part: int, separator: str) -> DirectoryListing | FileContent:
    """Parse the output of read.sh, which was asked for this `part` with this `separator`. Raises FileError.

    The reply has one of these forms, where `|` stands for a NUL:
    directory|PATH|...                     see `_parse_listing`
    file|PATH|ATTRIBUTES|WRITABLE|DATA     WRITABLE is `yes` or empty; DATA has one extra byte if more parts follow
    """
    try:
        kind, path, rest = reply.split(b"\0", 2)
        if kind == b"directory" and path.startswith(b"/"):
            return _parse_listing(_decode(path), _decode(rest), separator)
        if kind == b"file" and path.startswith(b"/"):
            attributes, writable, data = rest.split(b"\0", 2)
            name = path.rpartition(b"/")[2]
            entry = _parse_entry(_decode(attributes + name))  # the attributes end with a slash
            has_more = len(data) > PART_SIZE
            return FileContent(node, _decode(path), entry, bool(writable), data[:PART_SIZE], part, has_more)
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
    """Parse `MODE/SIZE/MODIFIED/LINKS/OWNER/GROUP/NAME`. Raises ValueError.

    `targets` has the target of each symbolic link. `users` and `groups` have the names of numeric ids.
    """
    mode, length, modified, links, owner, group, name = record.split("/")
    if max(len(length), len(modified), len(links)) > 20:  # more digits than a number of 64 bits has
        raise ValueError(record)
    return FileEntry(
        name=name,
        mode=parse_mode(mode),
        size=int(length),
        modified=int(modified),
        links=int(links),
        owner=users.get(owner, owner),
        group=groups.get(group, group),
        target=targets.get(name, ""),
    )


def _parse_listing(path: str, reply: str, separator: str) -> DirectoryListing:
    """Parse the fields that follow a directory's path in the reply of read.sh. Raises ValueError.

    NULs separate these fields:
    mounts        `NAME/` for each mount point of a network file system; these have no record, because they may hang
    records       `MODE/SIZE/MODIFIED/LINKS/UID/GID/./NAME//` and a newline for each other entry
    stat_status   the exit status of the command that has printed the records
    two tables    the names of the users, and of the groups
    links         the symbolic links, each ended by `separator` and a newline
    """
    mounts, _, details = reply.partition("\0")
    if not details:  # read.sh was only asked what the path is, and not for its entries
        return DirectoryListing(path)
    records, stat_status, user_table, group_table, links = details.split("\0")
    users = _parse_account_names(user_table)
    groups = _parse_account_names(group_table)
    targets = _parse_link_targets(links, separator)

    # Names contain no slash, so `//` occurs only at the end of a record.
    *complete_records, rest = records.split("//\n")
    if rest.strip("\n"):
        raise ValueError(rest)
    # Remove the `./` in front of each name, because `_parse_entry` expects `GID/NAME`.
    entries = [_parse_entry(record.replace("/./", "/", 1), targets, users, groups) for record in complete_records]

    warning = "" if stat_status == "0" else "some entries vanished or cannot be read"
    if len(entries) > MAX_ENTRIES:
        entries = entries[:MAX_ENTRIES]
        warning = f"only the first {MAX_ENTRIES:,} entries are listed"
    entries += [FileEntry(name, stat.S_IFDIR) for name in set(mounts.split("/")) if name]
    return DirectoryListing(path, entries, warning)


def _parse_account_names(table: str) -> dict[str, str]:
    """Return the names by id, from lines of the form `NAME:ID`. Of several names for one id, the first counts."""
    names: dict[str, str] = {}
    for line in table.split("\n"):
        name, _, number = line.partition(":")
        names.setdefault(number, name)
    return names


def _parse_link_targets(links: str, separator: str) -> dict[str, str]:
    """Return the target of each symbolic link, by its name.

    A record is `./NAME/DESCRIPTION`, and ends with `separator` and a newline. The description has two forms:
    ./NAME -> TARGET        from GNU's find or stat
    './NAME' -> 'TARGET'    from the stat of busybox
    """
    targets = {}
    for link in links.split(f"{separator}\n")[:-1]:
        name, _, description = link.removeprefix("./").partition("/")
        # Remove the name first, because it may contain an arrow itself.
        _, _, target = description.replace(f"./{name}", "", 1).partition(" -> ")
        has_quotes = not description.startswith("./")
        targets[name] = target[1:-1] if has_quotes else target
    return targets
