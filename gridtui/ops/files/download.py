"""Download one path from many nodes to `DESTINATION/NODE/NAME`.

An existing name is never overwritten: the new one gets a number. Each download first arrives in a hidden staging
directory inside DESTINATION.

There are two ways to copy. A *transfer* works like `gridtui pull`, with rsync or SFTP and a login of its own. Reading
*part by part* uses the existing connection. A file's `entry` has its attributes, such as its size, mode and time.
"""

from __future__ import annotations

import asyncio
import itertools
import os
import posixpath
import shutil
import tempfile
from collections.abc import Awaitable, Callable, Mapping, Sequence
from dataclasses import dataclass
from functools import partial
from pathlib import Path

from ... import push
from ...errors import GridtuiError
from ...exec.scripts import SudoSession
from ...push.command import pull_directory
from ...push.model import escape_wildcards
from .access import NodeFiles
from .model import DirectoryListing, FileContent, FileError

Pull = Callable[..., Awaitable[Mapping[str, push.TransferResult]]]
"""Runs a transfer. It is the method `Changes.push`, which also pulls."""
_SMALL_FILE = 1 << 20
"""Up to this size, a file is read over the existing connection."""


@dataclass(slots=True)
class NodeDownload:
    """The progress and result of one node. A directory that arrived in part has both `saved` and `error`."""

    node: str
    bytes: int = 0
    saved: Path | None = None
    error: str = ""


class DownloadRun:
    """One download from many nodes. Call `finish` once, and cancel it to stop. `downloads` shows the progress."""

    def __init__(
        self, files: NodeFiles, pull: Pull, nodes: Sequence[str], path: str, destination: str, sudo: SudoSession | None
    ) -> None:
        self._files = files
        self._pull = pull
        self._sudo = sudo
        self.path = path
        self.destination = destination
        self.downloads = [NodeDownload(node) for node in nodes]
        self._slots = asyncio.Semaphore(push.FANOUT)

    async def finish(self) -> None:
        async with asyncio.TaskGroup() as group:
            for download in self.downloads:
                group.create_task(self._run_node(download))

    async def _run_node(self, download: NodeDownload) -> None:
        """Download from one node, and store the result or the error in `download`."""
        try:
            source = await self._files.open(download.node, self.path, self._sudo, verb="stat")  # without any data
            async with self._slots:
                await asyncio.to_thread(os.makedirs, self.destination, exist_ok=True)
                staging = await asyncio.to_thread(tempfile.mkdtemp, prefix=".gridtui-", dir=self.destination)
                try:
                    await self._fetch(download, source, staging)
                finally:
                    await asyncio.to_thread(shutil.rmtree, staging, ignore_errors=True)
        except GridtuiError as error:
            download.error = str(error)
        except OSError as error:
            download.error = f"cannot write to {self.destination}: {error.strerror}"
        except asyncio.CancelledError:
            download.error = "" if download.saved else "cancelled"
            raise

    async def _fetch(self, download: NodeDownload, source: DirectoryListing | FileContent, staging: str) -> None:
        """Copy `source` into the directory `staging`, and then move it to its place. Raises FileError.

        A directory that has arrived only in part is kept, with `.incomplete` at the end of its name.
        """
        # `source.path` has no symbolic links, so its name may differ from the one that the user has asked for.
        real_name = posixpath.basename(source.path)
        if real_name in ("", ".", ".."):
            raise FileError("failed", "cannot download the root directory")
        # rsync has no reliable escape for a backslash, so the wildcard `?` stands in for it. If the pattern then
        # matches other files too, they stay in `staging`, which the caller deletes.
        pattern = escape_wildcards(source.path).replace("\\", "?")
        options = push.TransferOptions(sudo=bool(self._sudo))
        plan = push.TransferPlan(
            sources=(pattern,), destination=staging, direction=push.Direction.PULL, options=options
        )
        arrived = Path(pull_directory(plan, download.node), real_name)  # STAGING/NODE/NAME

        if isinstance(source, DirectoryListing):
            error = await self._transfer(download, plan)
            if error and not await asyncio.to_thread(arrived.exists):
                raise FileError("failed", error)
        else:
            await self._fetch_file(download, source, plan, arrived)
            error = ""

        name = posixpath.basename(self.path)
        if error:
            name += ".incomplete"
        node_folder_name = arrived.parent.name
        target = Path(self.destination, node_folder_name, name)
        download.saved = await asyncio.to_thread(_move_to_free_name, arrived, target)
        download.error = error

    async def _fetch_file(
        self, download: NodeDownload, source: FileContent, plan: push.TransferPlan, target: Path
    ) -> None:
        """Copy a file to `target`: a large one by the transfer `plan` if that works, and otherwise part by part."""
        # Small files need no second login, and rsync would trust the false sizes in /proc and /sys.
        if source.entry.size > _SMALL_FILE:
            error = await self._transfer(download, plan)
            if not error:
                return
        await self._copy_parts(download, source, target)

    async def _transfer(self, download: NodeDownload, plan: push.TransferPlan) -> str:
        """Run the transfer from one node, as `gridtui pull` does. Return its error, or ""."""

        def on_progress(progress: push.TransferProgress) -> None:
            download.bytes = progress.bytes

        results = await self._pull(plan, names=[download.node], on_progress=on_progress)
        result = results[download.node]
        download.bytes = result.size
        if result.ok:
            return ""
        return result.error or str(result.status)

    async def _copy_parts(self, download: NodeDownload, source: FileContent, target: Path) -> None:
        """Read a file part by part into `target`. Raises FileError, also if the file changes meanwhile.

        Unlike a transfer, this needs no rsync or SFTP, and sudo may ask for its password.
        """

        def store(content: FileContent) -> None:
            target.parent.mkdir(exist_ok=True)
            is_first_part = content.part == 0
            if is_first_part:  # a failed transfer may have left something
                target.unlink(missing_ok=True)
            with target.open("ab") as file:
                file.write(content.data)
            if not content.more:
                # After the last part, copy the node's permissions. But we can always read the file, nobody else can
                # write to it, and it has no set-user-ID bit.
                target.chmod(content.entry.mode & 0o755 | 0o400)

        read = partial(self._files.read, source.node, source.path, self._sudo)
        first = await read()
        part_size = len(first.data)
        content = first
        while True:
            await asyncio.to_thread(store, content)
            download.bytes = content.part * part_size + len(content.data)
            if not content.more:
                break
            content = await read(content.part + 1)

        if content.entry == first.entry:
            return
        # The file has changed meanwhile. Accept that only if it has grown and still begins in the same way, as a log
        # does. Any other change would mix two versions.
        if content.entry.size <= first.entry.size:
            raise FileError("changed")
        first_again = await read()
        if first_again.data != first.data:
            raise FileError("changed")


def _move_to_free_name(source: Path, wanted: Path) -> Path:
    """Move `source` to `wanted`, or to `wanted.1`, `wanted.2` and so on if that exists. Return the new path."""
    wanted.parent.mkdir(mode=0o700, exist_ok=True)
    target = wanted
    numbers = itertools.count(1)
    while True:
        try:  # claim the name first: rename would replace a file
            if source.is_dir() and not source.is_symlink():
                target.mkdir()
                # Make it writable, because moving a directory changes its entry `..`.
                source.chmod(source.stat().st_mode | 0o200)
            else:
                target.touch(exist_ok=False)
            return source.rename(target)
        except FileExistsError:
            target = wanted.with_name(f"{wanted.name}.{next(numbers)}")
