"""Describe a project's files to a node (runner/update.sh).

The index has a line `MODE TIME DIGEST ./NAME` per entry. MODE is hexadecimal, as from `stat -c %f`. The content of a link is its target.
A `?` before the digest marks an optional file. The index is split into parts, so that an edit changes only one.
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
from ..staging.model import InputDirectory, InputEntry, InputFile
from ..staging.snapshots import split_entries

TIME_STEP = 1000
"""Nanoseconds between times that have to keep their order. Programs that use floating point can still tell them apart."""


@dataclass(slots=True)
class WorkspaceIndex:
    parts: list[str] = field(default_factory=list)
    """Their digests."""
    contents: dict[str, bytes] = field(default_factory=dict)
    """The parts and the targets of links, by digest."""

    def add_content(self, text: str) -> str:
        content = os.fsencode(text)
        self.contents[digest := hashlib.sha256(content).hexdigest()] = content
        return digest

    def add_part(self, lines: Iterable[str]) -> None:
        """Raises InputError for a name with the byte that stands for a line break."""
        text = "\0".join((*lines, ""))
        if "\x1f" in text:
            name = next(line for line in text.split("\0") if "\x1f" in line).rpartition("/")[2]
            raise InputError(f"cannot send {clean(name, 100)}: its path has the control character 31", hint="rename it")
        self.parts.append(self.add_content(text.replace("\n", "\x1f").replace("\0", "\n")))


def locate_root(spec: Spec, level: SandboxLevel | None) -> str:
    """Return the project's path below the workspace's `root`. A sandbox shows no parents, and its options take no odd names."""
    return "/project" if level else get_checkout(spec).root


def limit_times(times: Iterable[int], latest: int) -> dict[int, int]:
    """Return new values for the times that must change so that none is after `latest`, and all keep their order."""
    changed = {}
    for time in sorted(set(times), reverse=True):
        if time <= latest:
            break
        changed[time], latest = latest, latest - TIME_STEP
    return changed


def build_index(
    entries: Sequence[InputEntry], root: str, clock: int, optional: Sequence[str], links: Mapping[str, str]
) -> WorkspaceIndex:
    """`clock` is the node's time: a source from its future would look newer than all that is built from it.

    `optional` has names of files and folders. `links` are further entries by their absolute names; without a target, only their parents are.
    """
    index = WorkspaceIndex()
    prefixes = tuple(f"{name}/" for name in optional)
    times = limit_times((entry.mtime or 0 for entry in entries if isinstance(entry, InputFile)), clock)

    def format_entry(entry: InputEntry) -> str:
        if isinstance(entry, InputFile):
            time = format_time(times.get(entry.mtime or 0, entry.mtime or 0))
            mark = "?" if prefixes and f"{entry.name}/".startswith(prefixes) else ""
            return f"{stat.S_IFREG | entry.mode:x} {time} {mark}{entry.digest} .{root}/{entry.name}"
        if isinstance(entry, InputDirectory):
            return f"{stat.S_IFDIR | entry.mode:x} 0 - .{root}/{entry.name}"
        return f"a1ff 0 {index.add_content(entry.target)} .{root}/{entry.name}"

    names = {f"{root}/{entry.name}" for entry in entries} if links else set()
    parents = {parent for path in (f"{root}/", *links) for parent in _list_parents(path)} - names
    index.add_part(f"41ed 0 - .{parent}" for parent in sorted(parents))
    for part in split_entries(entries):
        index.add_part(map(format_entry, part))
    index.add_part([f"a1ff 0 {index.add_content(target)} .{path}" for path, target in links.items() if target])
    return index


def _list_parents(path: str) -> list[str]:
    parts = path.split("/")
    return ["/".join(parts[:length]) for length in range(2, len(parts))]
