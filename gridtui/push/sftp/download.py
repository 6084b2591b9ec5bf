"""Pull files from a node over SFTP.

A source is a path on the node, `info` has its attributes, and a target is the local path that it gets. Names and links
from a node are untrusted: nothing is written through a link that the node has created.
"""

from __future__ import annotations

import contextlib
import os
import posixpath
import stat
from collections.abc import AsyncIterator

import asyncssh

from ...model import clean
from .. import command, conflicts
from ..existing import follow_executability
from ..model import TransferPlan, remote_path
from .common import SftpTotals, SftpTransferError, check_depth, make_temporary_name, refuse_other_type, to_bytes

_PERMISSION_BITS = 0o777
_TIME_LIMIT = 1 << 40
"""Seconds since 1970. A time from a node must be below this to be plausible."""


class SftpDownload:
    """One pull from one node."""

    def __init__(self, client: asyncssh.SFTPClient, plan: TransferPlan, node: str, totals: SftpTotals) -> None:
        self._client = client
        self._plan = plan
        self._node = node
        self._totals = totals
        self._source_by_target: dict[bytes, bytes] = {}

    async def finish(self) -> None:
        """Run the whole pull: download all sources into the local directory that the plan gives this node."""
        directory = os.fsencode(command.pull_directory(self._plan, self._node))
        for text in self._plan.sources:
            source = os.fsencode(remote_path(text))
            # As with rsync, `dir/` and `dir/.` mean what is in the directory, and not the directory itself.
            means_contents = source.endswith((b"/", b"/.")) or source == b"."
            if means_contents:
                info = await self._client.stat(source)
                await self._download_directory(source, directory, info, depth=0)
                continue

            info = await self._client.lstat(source)
            name = os.path.basename(source)
            if name in (b"", b".", b".."):
                raise SftpTransferError(f"invalid source name: {clean(source, 300)}")
            await self._download(source, os.path.join(directory, name), info, depth=0)

    async def _download(self, source: bytes, target: bytes, info: asyncssh.SFTPAttrs, depth: int) -> None:
        """Download a directory, link or regular file. `depth` counts the directories above it in its source."""
        mode = info.permissions or 0
        if stat.S_ISDIR(mode):
            await self._download_directory(source, target, info, depth)
            return

        self._claim_target(source, target, mode)
        if stat.S_ISLNK(mode):
            await self._download_link(source, target)
        elif stat.S_ISREG(mode):
            await self._download_file(source, target, info)
        else:
            raise SftpTransferError(f"cannot transfer a device, socket or pipe over SFTP: {clean(source, 300)}")

    def _claim_target(self, source: bytes, target: bytes, mode: int) -> None:
        """Refuse a target that another source has already taken, or that exists as another type of file.

        The check before the transfer refuses both too, but only if the account can run a shell.
        """
        first_source = self._source_by_target.setdefault(target, source)
        if posixpath.normpath(first_source) != posixpath.normpath(source):
            raise SftpTransferError(conflicts.explain_same_name(os.fsdecode(first_source), os.fsdecode(source)))
        with contextlib.suppress(FileNotFoundError):
            refuse_other_type(target, os.lstat(target).st_mode, mode)

    async def _download_link(self, source: bytes, target: bytes) -> None:
        """Copy a symbolic link as a link. It gets a temporary name first, so that it can replace an existing one."""
        temporary = make_temporary_name(target)
        link_text = to_bytes(await self._client.readlink(source))
        if not link_text or b"\0" in link_text:
            raise SftpTransferError(f"invalid link target from the node: {clean(source, 300)}")
        os.symlink(link_text, temporary)
        os.replace(temporary, target)

    async def _download_directory(self, source: bytes, target: bytes, info: asyncssh.SFTPAttrs, depth: int) -> None:
        """Create a directory if it is missing, download its contents, and then set its mode and time."""
        check_depth(source, depth)
        old_mode = None
        try:
            os.mkdir(target, 0o700)
        except FileExistsError:
            old_mode = os.lstat(target).st_mode
            if not stat.S_ISDIR(old_mode):
                raise SftpTransferError(f"{clean(target, 300)} exists and is not a directory") from None

        # A name with a slash could lead out of the target. A repeated name could be a link first, and then a directory.
        seen: set[bytes] = set()
        async for name, attributes in self._list_directory(source):
            is_plain_name = b"/" not in name and b"\0" not in name and name not in (b"", b".", b"..")
            if not is_plain_name or name in seen:
                raise SftpTransferError(f"invalid file name from the node: {clean(name, 300)}")
            seen.add(name)
            await self._download(os.path.join(source, name), os.path.join(target, name), attributes, depth + 1)
        _apply_attributes(target, info, old_mode)

    async def _list_directory(self, directory: bytes) -> AsyncIterator[tuple[bytes, asyncssh.SFTPAttrs]]:
        """Yield the name and attributes of each entry in a directory on the node."""
        async for entry in self._client.scandir(directory):
            name = to_bytes(entry.filename)
            if name not in (b".", b".."):
                yield name, entry.attrs

    async def _download_file(self, source: bytes, target: bytes, info: asyncssh.SFTPAttrs) -> None:
        """Download a regular file under a temporary name, and rename it. An unchanged file is not read."""
        try:
            existing = os.lstat(target)
        except FileNotFoundError:
            existing = None
        if existing and _looks_unchanged(existing, info):
            _apply_attributes(target, info, existing.st_mode)
            return

        old_mode = existing.st_mode if existing else None
        temporary = make_temporary_name(target)
        try:
            # Create it first, so that it is new, and private until it gets its mode.
            os.close(os.open(temporary, os.O_WRONLY | os.O_CREAT | os.O_EXCL | os.O_CLOEXEC, 0o600))
            on_copied = self._totals.make_progress_handler()
            # With `sparse=False`, asyncssh reads every byte, and does not look for holes in the file.
            await self._client.get(source, temporary, progress_handler=on_copied, sparse=False)
            _apply_attributes(temporary, info, old_mode)
            os.replace(temporary, target)
        except BaseException:
            with contextlib.suppress(OSError, asyncssh.Error):
                os.unlink(temporary)
            raise
        self._totals.count_file(info.size or 0)


def _looks_unchanged(existing: os.stat_result, info: asyncssh.SFTPAttrs) -> bool:
    """Whether a local file has the same size and time as the node's."""
    has_same_size = existing.st_size == (info.size or 0)
    return stat.S_ISREG(existing.st_mode) and has_same_size and int(existing.st_mtime) == info.mtime


def _apply_attributes(path: bytes, info: asyncssh.SFTPAttrs, old_mode: int | None) -> None:
    """Give a local file or directory the mode and time from the node. `old_mode` is None if it is new.

    An existing directory keeps its mode. An existing file keeps it too, except that it becomes executable, or stops
    being so, as on the node. Set-user-ID and other special bits are dropped.
    """
    if info.permissions is not None:
        if old_mode is None:
            os.chmod(path, info.permissions & _PERMISSION_BITS)
        elif stat.S_ISREG(old_mode):
            os.chmod(path, follow_executability(old_mode, info.permissions) & _PERMISSION_BITS)
    if info.mtime is not None and 0 <= info.mtime < _TIME_LIMIT:
        os.utime(path, (info.mtime, info.mtime))
