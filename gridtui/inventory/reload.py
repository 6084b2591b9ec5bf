"""Notice changes to an inventory's files, and load it again. Polling also works on network file systems and after renames."""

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
"""Polls to wait for a file that has vanished or become empty: an editor or `generator > file` may still be writing it."""
SCRIPT_INTERVAL = 60.0
"""Seconds between runs of an inventory script or plugin in a server, which has no `:reload`."""


class FileStamp(NamedTuple):
    inode: int
    size: int
    changed: float
    """The ctime, which `cp -p` and rsync cannot set back."""


class InventoryWatch:
    """Run `follow`, or call `poll` every `interval` seconds. The constructor and the other methods block."""

    def __init__(self, inventory: Inventory) -> None:
        self._sources = inventory.sources
        self._seen = self._scan()
        self._known = {path: stamp for path, stamp in self._seen.items() if stamp.changed < inventory.loaded_at}
        self._stable_polls = 0

    @property
    def interval(self) -> float:
        return POLL_INTERVAL * max(1, len(self._seen) / 1000)

    async def follow(
        self, get_inventory: Callable[[], Inventory], reload: Callable[[], Awaitable[None]], *, rerun: bool = False
    ) -> None:
        """Call `reload` after each change, until cancelled. With `rerun`, also call it regularly for scripts and plugins."""
        reloaded = time.monotonic()
        while True:
            inventory = get_inventory()
            due = rerun and inventory.dynamic and time.monotonic() - reloaded > SCRIPT_INTERVAL
            if len(inventory.sources) > 0 and (await asyncio.to_thread(self.poll, inventory.sources) or due):
                await reload()
                reloaded = time.monotonic()
                if get_inventory().dynamic:  # a script may write its cache beside itself
                    await asyncio.to_thread(self.skip)
            if self._seen == self._known:
                await wait_for_tick(IDLE_POLLS * self.interval)
            else:
                await asyncio.sleep(self.interval)

    def poll(self, sources: tuple[Path, ...]) -> bool:
        """Whether files have changed, and have since stopped changing. Reports each change once."""
        self._sources = sources
        before = self._seen
        self._seen = self._scan()
        self._stable_polls = self._stable_polls + 1 if before == self._seen else 0
        filled = {path for path, stamp in self._seen.items() if stamp.size}
        emptied = any(stamp.size and path not in filled for path, stamp in self._known.items())
        if self._seen == self._known or self._stable_polls < (PATIENCE if emptied else 1):
            return False
        self._known = self._seen
        return True

    def is_current(self) -> bool:
        """Whether no file has changed since the last change that was reported."""
        return self._scan() == self._known

    def skip(self) -> None:
        """Ignore all changes so far."""
        self._known = self._seen = self._scan()

    def _scan(self) -> dict[str, FileStamp]:
        folders = []
        with contextlib.suppress(OSError):  # such as a stale NFS handle, or a deleted working directory
            folders = [
                path for name in ("group_vars", "host_vars") for path in list_vars_directories(self._sources, name)
            ]
        visited: set[tuple[int, int]] = set()
        return dict(entry for path in (*self._sources, *folders) for entry in _stamp_files(str(path), visited))


def _stamp_files(path: str, visited: set[tuple[int, int]]) -> Iterator[tuple[str, FileStamp]]:
    with contextlib.suppress(OSError):  # counts as missing; the loader reports why
        info = os.stat(path)
        if stat.S_ISREG(info.st_mode):
            yield path, FileStamp(info.st_ino, info.st_size, info.st_ctime)
        elif stat.S_ISDIR(info.st_mode) and (info.st_dev, info.st_ino) not in visited:
            visited.add((info.st_dev, info.st_ino))
            for name in sorted(os.listdir(path)):
                if not name.startswith(".") and not name.endswith("~"):
                    yield from _stamp_files(os.path.join(path, name), visited)


class ReloadedNodes(dict[str, Node]):
    """Screens and operations may still hold the name of a removed node. They get an error that they can show."""

    def __missing__(self, name: str) -> Node:
        raise UnknownNodeError(f"{name} is not in the inventory")


def reject_pipes(sources: Sequence[Path]) -> None:
    for source in sources:
        if source.exists() and not (source.is_file() or source.is_dir()):
            raise InventoryError("cannot read a pipe again", file=str(source), hint="save the inventory in a file")


def load_again(before: Inventory, sources: Sequence[Path]) -> Inventory:
    """Like `load`, but also raise InventoryError for a new error that would only skip a file or disable a node."""
    try:
        reject_pipes(sources)
        moved = find_move(sources)
        if moved:
            raise InventoryError(f"moved to {', '.join(map(str, moved))}", file=str(sources[0]))
        after = load(sources) if sources else localhost()
    except OSError as error:
        raise InventoryError(f"cannot be read: {error.strerror}", file=str(error.filename or sources[0])) from None
    for file in after.left_out:
        if file not in before.left_out:
            load([Path(file)])  # raises the error with its position
            raise InventoryError(
                "cannot be combined with the other files", file=file, hint="see `gridtui inventory validate`"
            )
    for name, node in after.nodes.items():
        if node.problem and name in before.nodes and not before.nodes[name].problem:
            raise next(error for error in after.errors if str(error) == node.problem)
    after = replace(after, nodes=MappingProxyType(ReloadedNodes(after.nodes)))
    find_origin(after)  # reads files now, so that the event loop need not
    return after


def describe_changes(before: Mapping[str, Node], after: Mapping[str, Node]) -> str:
    """Return a text such as `added web[3-4]; changed db1`, or ''."""
    changes = {
        "added": [name for name in after if name not in before],
        "removed": [name for name in before if name not in after],
        "changed": [name for name, node in after.items() if before.get(name, node) != node],
    }
    return "; ".join(
        f"{verb} {fold(names) if len(names) <= 8 else f'{len(names)} nodes'}"
        for verb, names in changes.items()
        if names
    )


def find_obsolete_logins(before: Mapping[str, Node], after: Mapping[str, Node]) -> list[Node]:
    used = {login_key(login) for node in after.values() for login in (node, node.for_jobs())}
    return [login for node in before.values() for login in (node, node.for_jobs()) if login_key(login) not in used]
