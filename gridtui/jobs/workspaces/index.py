"""Describe a project's files to a node, which updates its workspace from that (runner/update.sh).

The index has a line `MODE TIME DIGEST ./NAME` per entry. MODE is hexadecimal, as from `stat -c %f`, and DIGEST is the
SHA-256 of the content. The content of a link is its target. A `?` before the digest marks an optional file, which the
job gets only if the node has it. The index is split into parts, so that an edit changes only one.

A *workspace* is the project's lasting directory on a node. Times are in nanoseconds.
"""

from __future__ import annotations

import hashlib
import os
import stat
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field

from ...errors import InputError
from ...model import clean
from ..model import SandboxLevel, Spec, get_checkout
from ..staging.index import format_time
from ..staging.model import InputDirectory, InputEntry, InputFile, is_within
from ..staging.secret_files import resolve_folders
from ..staging.snapshots import split_entries

TIME_STEP = 1000
"""Nanoseconds between times that must keep their order. Even programs that use floating point can tell them apart."""
_LINK_MODE = stat.S_IFLNK | 0o777
_PARENT_MODE = stat.S_IFDIR | 0o755
_LINE_BREAK = "\x1f"
"""Stands for a line break in a name."""


@dataclass(slots=True)
class WorkspaceIndex:
    """The index of a project's files, with the contents that exist only in it."""

    parts: list[str] = field(default_factory=list)
    """The digests of the parts."""
    contents: dict[str, bytes] = field(default_factory=dict)
    """The parts and the targets of links, by digest."""

    def add_content(self, text: str) -> str:
        """Add a text to `contents`, and return its digest."""
        content = os.fsencode(text)
        digest = hashlib.sha256(content).hexdigest()
        self.contents[digest] = content
        return digest

    def add_part(self, lines: Iterable[str]) -> None:
        """Add a part with these lines. Raises InputError for a name with the byte that stands for a line break."""
        escaped = []
        for line in lines:
            if _LINE_BREAK in line:
                name = clean(line.rpartition("/")[2], 100)
                raise InputError(f"cannot send {name}: its path has the control character 31", hint="rename it")
            escaped.append(line.replace("\n", _LINE_BREAK) + "\n")
        self.parts.append(self.add_content("".join(escaped)))

    def format_link(self, path: str, target: str) -> str:
        """Return the line for a symbolic link, and add its target to `contents`."""
        digest = self.add_content(target)
        return f"{_LINK_MODE:x} 0 {digest} .{path}"


def locate_root(spec: Spec, level: SandboxLevel | None) -> str:
    """Return the project's path below the workspace's directory `root`. `level` is that of the job's sandbox.

    Without a sandbox (None, or level 0), that is the project's path on this machine. A sandbox gets a fixed path,
    because it shows no parent directories, and its options cannot take names with unusual characters.
    """
    return "/project" if level else get_checkout(spec).root


def locate_data(spec: Spec, path: str) -> str:
    """Return where the job finds the data set with the local `path`, relative to the project's root.

    A set inside the project stays at its place. One outside appears in the job's folder.
    """
    checkout = get_checkout(spec)
    path = resolve_folders(path)  # follows symbolic links, except in the last name
    if path.startswith(f"{checkout.root}/"):
        return path.removeprefix(f"{checkout.root}/")
    return os.path.join(checkout.folder, os.path.basename(path))


def limit_times(times: Iterable[int], latest: int) -> dict[int, int]:
    """Move the times that are after `latest` back, and keep the order of all. Returns the new times by the old ones.

    The newest becomes `latest`, the next one `latest - TIME_STEP`, and so on. Times that can stay are left out.
    """
    changed = {}
    for time in sorted(set(times), reverse=True):
        if time <= latest:
            break
        changed[time] = latest
        latest -= TIME_STEP
    return changed


def build_index(
    entries: Sequence[InputEntry], root: str, clock: int, optional: Sequence[str], links: Mapping[str, str]
) -> WorkspaceIndex:
    """Return the index of a project's entries, which are placed below the path `root`.

    `clock` is the node's time. No file gets a later one, or it would look newer than all that is built from it.
    `optional` has the names of the optional files and folders. `links` has the targets of further links, by their
    absolute paths. For a link with an empty target, only its parents are created.
    """
    index = WorkspaceIndex()
    optional_names = frozenset(optional)
    times = limit_times((entry.mtime or 0 for entry in entries if isinstance(entry, InputFile)), clock)

    def format_entry(entry: InputEntry) -> str:
        path = f"{root}/{entry.name}"
        if isinstance(entry, InputFile):
            mtime = entry.mtime or 0
            time = format_time(times.get(mtime, mtime))
            is_optional = optional_names and is_within(entry.name, optional_names)
            mark = "?" if is_optional else ""
            return f"{stat.S_IFREG | entry.mode:x} {time} {mark}{entry.digest} .{path}"
        if isinstance(entry, InputDirectory):
            return f"{stat.S_IFDIR | entry.mode:x} 0 - .{path}"
        return index.format_link(path, entry.target)

    # The first part has the directories that lead to the project and to the links.
    parents = set(_list_parents(f"{root}/"))  # the slash adds `root` itself
    if links:
        for path in links:
            parents.update(_list_parents(path))
        # A link may be inside the project. Its parents there may be entries, which get their lines below.
        parents -= {f"{root}/{entry.name}" for entry in entries}
    index.add_part(f"{_PARENT_MODE:x} 0 - .{parent}" for parent in sorted(parents))

    for part in split_entries(entries):
        index.add_part(map(format_entry, part))
    # The last part has the further links.
    index.add_part(index.format_link(path, target) for path, target in links.items() if target)
    return index


def _list_parents(path: str) -> list[str]:
    """Return `/a` and `/a/b` for `/a/b/c`."""
    parts = path.split("/")
    return ["/".join(parts[:length]) for length in range(2, len(parts))]
