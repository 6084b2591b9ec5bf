"""Notice changes to an inventory's files, and load it again.

The files are polled, because that also works on network file systems and after renames. A *dynamic* inventory is one
that Ansible loads, such as a script or a plugin.
"""

from __future__ import annotations

import asyncio
import contextlib
import os
import stat
import time
from collections.abc import Awaitable, Callable, Iterator, Mapping, Sequence
from dataclasses import replace
from pathlib import Path
from types import MappingProxyType
from typing import NamedTuple

from .._base.ticks import wait_for_tick
from ..errors import InventoryError, UnknownNodeError
from ..model import Node, login_key
from .contents import Inventory, localhost
from .identity import find_move, find_origin
from .loader import list_vars_directories, load
from .names import fold

IDLE_POLLS = 4
"""While nothing changes, `follow` waits this many intervals."""
POLL_INTERVAL = 0.5
"""Seconds per 1,000 files."""
PATIENCE = 6
"""Polls to wait for a file that has vanished or become empty. An editor or `generator > file` may still write it."""
SCRIPT_INTERVAL = 60.0
"""Seconds between runs of an inventory script or plugin in a server, which has no `:reload`."""
_MAX_NAMED_CHANGES = 8
"""A summary names up to this many nodes, and only counts more."""


class FileStamp(NamedTuple):
    """What shows that a file has changed, without reading it."""

    inode: int
    size: int
    changed: float
    """The ctime, which `cp -p` and rsync cannot set back."""


class InventoryWatch:
    """Notices when the files of an inventory have changed.

    Run `follow`, or call `poll` every `interval` seconds. The constructor and the other methods block.
    """

    def __init__(self, inventory: Inventory) -> None:
        self._sources = inventory.sources
        self._latest = self._scan()
        """The stamps of the latest scan, by path."""
        # A file may have changed since the inventory was loaded. Leave it out here, so that `poll` reports it.
        self._reported = {path: stamp for path, stamp in self._latest.items() if stamp.changed < inventory.loaded_at}
        """The stamps at the last reported change."""
        self._stable_polls = 0
        """How many polls in a row have found the same stamps as the poll before."""

    @property
    def interval(self) -> float:
        """Seconds between polls. It grows with the number of files."""
        return POLL_INTERVAL * max(1, len(self._latest) / 1000)

    async def follow(
        self, get_inventory: Callable[[], Inventory], reload: Callable[[], Awaitable[None]], *, rerun: bool = False
    ) -> None:
        """Call `reload` after each change, until cancelled.

        `get_inventory` returns the inventory that is in use at that moment. With `rerun`, `reload` is also called
        regularly for a dynamic inventory, whose result can change without its files.
        """
        reloaded_at = time.monotonic()
        while True:
            inventory = get_inventory()
            needs_reload = False
            if inventory.sources:
                is_rerun_due = rerun and inventory.dynamic and time.monotonic() - reloaded_at > SCRIPT_INTERVAL
                has_changed = await asyncio.to_thread(self.poll, inventory.sources)
                needs_reload = has_changed or is_rerun_due

            if needs_reload:
                await reload()
                reloaded_at = time.monotonic()
                if get_inventory().dynamic:
                    # The script may have written a cache among the watched files. That must not cause another reload.
                    await asyncio.to_thread(self.skip)

            is_change_under_way = self._latest != self._reported
            if is_change_under_way:
                await asyncio.sleep(self.interval)
            else:
                # A tick wakes us together with other periodic work, which saves CPU.
                await wait_for_tick(IDLE_POLLS * self.interval)

    def poll(self, sources: tuple[Path, ...]) -> bool:
        """Scan the files of `sources`. Return True if they have changed, and have since stopped changing.

        Each change is reported once. Later scans use these `sources` too.
        """
        self._sources = sources
        previous = self._latest
        self._latest = self._scan()
        if self._latest == previous:
            self._stable_polls += 1
        else:
            self._stable_polls = 0
        if self._latest == self._reported:
            return False

        had_content = {path for path, stamp in self._reported.items() if stamp.size}
        has_content = {path for path, stamp in self._latest.items() if stamp.size}
        vanished_or_emptied = had_content - has_content
        required_polls = PATIENCE if vanished_or_emptied else 1
        if self._stable_polls < required_polls:
            return False
        self._reported = self._latest
        return True

    def is_current(self) -> bool:
        """Whether no file has changed since the last change that was reported."""
        return self._scan() == self._reported

    def skip(self) -> None:
        """Ignore all changes so far."""
        stamps = self._scan()
        self._reported = stamps
        self._latest = stamps

    def _scan(self) -> dict[str, FileStamp]:
        """Return the stamps of all files in the sources, `group_vars` and `host_vars`, by path."""
        try:
            group_vars = list_vars_directories(self._sources, "group_vars")
            host_vars = list_vars_directories(self._sources, "host_vars")
            folders = group_vars + host_vars
        except OSError:  # such as a stale NFS handle, or a deleted working directory
            folders = []

        stamps: dict[str, FileStamp] = {}
        visited: set[tuple[int, int]] = set()
        for path in (*self._sources, *folders):
            stamps.update(_stamp_files(str(path), visited))
        return stamps


def _stamp_files(path: str, visited: set[tuple[int, int]]) -> Iterator[tuple[str, FileStamp]]:
    """Yield the path and the stamp of a file, or of each file below a directory, except hidden ones and backups.

    `visited` collects the device and the inode of each directory, so that links cannot lead into a loop.
    """
    with contextlib.suppress(OSError):  # counts as missing; the loader reports why
        info = os.stat(path)
        if stat.S_ISREG(info.st_mode):
            yield path, FileStamp(info.st_ino, info.st_size, info.st_ctime)
            return
        directory_id = (info.st_dev, info.st_ino)
        if not stat.S_ISDIR(info.st_mode) or directory_id in visited:
            return

        visited.add(directory_id)
        for name in sorted(os.listdir(path)):
            if not name.startswith(".") and not name.endswith("~"):
                yield from _stamp_files(os.path.join(path, name), visited)


class ReloadedNodes(dict[str, Node]):
    """The nodes of a reloaded inventory, by name. An unknown name raises UnknownNodeError.

    Screens and operations may still hold the name of a removed node. They get an error that they can show.
    """

    def __missing__(self, name: str) -> Node:
        raise UnknownNodeError(f"{name} is not in the inventory")


def reject_pipes(sources: Sequence[Path]) -> None:
    """Raise InventoryError if a source is a pipe or the like, which can be read only once."""
    for source in sources:
        if source.exists() and not (source.is_file() or source.is_dir()):
            raise InventoryError("cannot read a pipe again", file=str(source), hint="save the inventory in a file")


def load_again(before: Inventory, sources: Sequence[Path]) -> Inventory:
    """Load the inventory that is to replace `before`. Without `sources`, that is only localhost.

    Raises the errors of `load`, and InventoryError if a source is a pipe or has moved. It is also stricter than `load`,
    which can leave out a file or mark a node as unusable: here, that is an error if it was fine in `before`.
    """
    try:
        reject_pipes(sources)
        moved = find_move(sources)
        if moved:
            new_place = ", ".join(str(path) for path in moved)
            raise InventoryError(f"moved to {new_place}", file=str(sources[0]))
        after = load(sources) if sources else localhost()
    except OSError as error:
        raise InventoryError(f"cannot be read: {error.strerror}", file=str(error.filename or sources[0])) from None

    _reject_new_errors(before, after)
    after = replace(after, nodes=MappingProxyType(ReloadedNodes(after.nodes)))
    # The first call of `find_origin` reads files and caches its result. Make it here, so that later calls do not block
    # the event loop.
    find_origin(after)
    return after


def _reject_new_errors(before: Inventory, after: Inventory) -> None:
    """Raise InventoryError if a file is now left out, or a node is now unusable, that was fine before."""
    for file in after.left_out:
        if file not in before.left_out:
            load([Path(file)])  # if the file is invalid by itself, this raises the error with its position
            raise InventoryError(
                "cannot be combined with the other files", file=file, hint="see `gridtui inventory validate`"
            )

    for name, node in after.nodes.items():
        if node.problem and name in before.nodes and not before.nodes[name].problem:
            # A node's `problem` is the text of one of the inventory's errors.
            raise next(error for error in after.errors if str(error) == node.problem)


def describe_changes(before: Mapping[str, Node], after: Mapping[str, Node]) -> str:
    """Return a text such as `added web[3-4]; changed db1`, or ''."""
    changes = {
        "added": [name for name in after if name not in before],
        "removed": [name for name in before if name not in after],
        "changed": [name for name, node in after.items() if name in before and before[name] != node],
    }

    parts = []
    for verb, names in changes.items():
        if len(names) > _MAX_NAMED_CHANGES:
            parts.append(f"{verb} {len(names)} nodes")
        elif names:
            parts.append(f"{verb} {fold(names)}")
    return "; ".join(parts)


def find_obsolete_logins(before: Mapping[str, Node], after: Mapping[str, Node]) -> list[Node]:
    """Return the logins of the old nodes whose connections none of the new nodes can use.

    A login is a `Node` with the user to log in as. Logins with the same `login_key` share a connection.
    """
    still_used = {login_key(login) for login in _list_logins(after)}
    return [login for login in _list_logins(before) if login_key(login) not in still_used]


def _list_logins(nodes: Mapping[str, Node]) -> Iterator[Node]:
    """Yield each node twice: with its admin login, and with its login for jobs."""
    for node in nodes.values():
        yield node
        yield node.for_jobs()
