"""Push files to a node over SFTP, with the same paths, owners and modes as a push with rsync.

A source is a local path, and a target is the path that it gets on the node. `info` is the lstat(2) of a source, and
`existing` describes what the node has at the target. The precheck is the inspection of the node before the transfer.
It needs a shell, so for an account that is limited to SFTP, some of its checks are repeated here.
"""

from __future__ import annotations

import asyncio
import contextlib
import os
import stat
from pathlib import Path

import asyncssh

from ...model import clean
from .. import precheck
from ..existing import COMPARED_BYTES, MAY_BE_INCOMPLETE, ROOT_MODE_MASK, Destination, Inheritance, follow_executability
from ..model import TransferPlan, means_contents, remote_path
from .common import SftpTotals, SftpTransferError, check_depth, make_temporary_name, refuse_other_type, to_bytes

_OWNER_ONLY = 0o600


class SftpUpload:
    """One push to one node. `destination` is what the precheck has found there."""

    def __init__(
        self, client: asyncssh.SFTPClient, plan: TransferPlan, destination: Destination, totals: SftpTotals
    ) -> None:
        self._client = client
        self._plan = plan
        self._destination = destination
        self._totals = totals
        self._top = os.fsencode(remote_path(plan.destination))
        """The path of the destination."""
        self._kept = {self._locate(name) for name in destination.kept}
        """The existing directories that stay as they are."""
        self._in_place = {self._locate(name) for name in destination.in_place}
        """The existing files that are overwritten and not replaced, so that they keep their owners and attributes."""
        # `heirs` are the new files and directories that inherit a group or an ACL from a directory above them.
        self._below_acl = {
            self._locate(name) for name, inheritance in destination.heirs.items() if inheritance is Inheritance.ACL
        }
        """The new files and directories whose mode a default ACL limits."""

    def _locate(self, name: str) -> bytes:
        """Return the target for a name below the destination. "" is the destination itself."""
        return os.path.join(self._top, os.fsencode(name)) if name else self._top

    async def finish(self) -> None:
        """Run the whole push: upload all sources to the same paths as rsync would (rsync(1), USAGE)."""
        for text in self._plan.sources:
            source = os.fsencode(text)
            if means_contents(text):  # such as `dir/`
                await self._upload_directory(source, self._top, depth=0)
            elif await self._goes_into_directory(source):
                await self._ensure_directory(self._top)
                target = os.path.join(self._top, os.path.basename(source))
                await self._upload(source, target, depth=0)
            else:
                await self._upload_as_destination(source)

    async def _upload_as_destination(self, source: bytes) -> None:
        """Upload the only file of a push, when the destination is its new name: `a.conf` to `/etc/b.conf`."""
        # These sets may list the file as if the destination were a directory: `/etc/b.conf/a.conf`. There is no other
        # file, so a set that is not empty applies to the real target.
        if self._in_place:
            self._in_place.add(self._top)
        if self._below_acl:
            self._below_acl.add(self._top)
        await self._upload(source, self._top, depth=0)

    async def _goes_into_directory(self, source: bytes) -> bool:
        """Whether the destination is the directory for this source, and not its new name."""
        if len(self._plan.sources) > 1 or self._top.endswith(b"/"):
            return True
        return stat.S_ISDIR(os.lstat(source).st_mode) or await self._client.isdir(self._top)

    async def _upload(self, source: bytes, target: bytes, depth: int) -> None:
        """Upload a directory, link or regular file. `depth` counts the directories above it in its source."""
        info = os.lstat(source)
        if stat.S_ISDIR(info.st_mode):
            await self._upload_directory(source, target, depth)
        elif stat.S_ISLNK(info.st_mode):
            await self._upload_link(source, target, info)
        elif stat.S_ISREG(info.st_mode):
            await self._upload_file(source, target, info)
        else:
            raise SftpTransferError(f"cannot transfer a device, socket or pipe over SFTP: {clean(source, 300)}")

    async def _upload_link(self, source: bytes, target: bytes, info: os.stat_result) -> None:
        """Copy a symbolic link. Raises SftpTransferError if the target exists and is not a link."""
        existing = await self._stat(target)
        if existing:
            refuse_other_type(target, old_mode=existing.permissions or 0, new_mode=info.st_mode)
        # `symlink` cannot replace an existing link, but a rename can.
        temporary = make_temporary_name(target)
        await self._client.symlink(os.readlink(source), temporary)
        await self._rename(temporary, target)

    async def _upload_directory(self, source: bytes, target: bytes, depth: int) -> None:
        """Create a directory if it is missing, upload its contents, and then set its mode and time."""
        check_depth(source, depth)
        info = os.stat(source)
        existed = await self._ensure_directory(target)
        with os.scandir(source) as entries:
            names = sorted(entry.name for entry in entries)
        for name in names:
            await self._upload(os.path.join(source, name), os.path.join(target, name), depth + 1)

        if existed and target in self._kept:
            return
        # Set last: the directory may be read-only, and adding files changes its time.
        attributes = self._build_attributes(info)
        if existed:
            attributes.permissions = None  # it keeps its mode
            with contextlib.suppress(asyncssh.SFTPPermissionDenied):  # only the owner may set the time
                await self._client.setstat(target, attributes)
        else:
            attributes.permissions = await self._inherit_mode(
                target, created=target, wanted=attributes.permissions or 0
            )
            await self._client.setstat(target, attributes)

    async def _inherit_mode(self, target: bytes, created: bytes, wanted: int) -> int:
        """Return the `wanted` mode of a new target, adapted to what its directory hands down.

        `created` has just been made in that directory: it is the target itself, or its temporary file. Its mode shows
        the limit of a default ACL, and whether the set-group-ID bit is inherited.
        """
        attributes = await self._client.stat(created)
        inherited = attributes.permissions or 0
        if target in self._below_acl:
            wanted &= inherited
        return wanted | (inherited & stat.S_ISGID)

    def _build_attributes(self, info: os.stat_result) -> asyncssh.SFTPAttrs:
        """Return the mode and times of a new file."""
        mode = stat.S_IMODE(info.st_mode)
        if self._destination.is_root:
            mode &= ROOT_MODE_MASK  # no special bits, and only root may write
        return asyncssh.SFTPAttrs(permissions=mode, atime=int(info.st_atime), mtime=int(info.st_mtime))

    async def _upload_file(self, source: bytes, target: bytes, info: os.stat_result) -> None:
        """Upload a regular file, unless the node already has its content. Refuses to replace a link."""
        existing = await self._stat(target)
        old_mode = (existing.permissions or 0) if existing else 0
        if stat.S_ISLNK(old_mode):
            link_text = to_bytes(await self._client.readlink(target))
            raise SftpTransferError(precheck.explain_link(clean(target, 300), clean(link_text, 300)))

        if not existing or not stat.S_ISREG(old_mode):
            await self._replace(source, target, info, existing=None)
        elif await self._is_unchanged(source, target, info, existing):
            await self._update_mode(target, info, existing)
        elif target in self._in_place:
            await self._overwrite(source, target, info, existing)
            await self._update_mode(target, info, existing)
        else:
            await self._replace(source, target, info, existing)

    async def _replace(
        self, source: bytes, target: bytes, info: os.stat_result, existing: asyncssh.SFTPAttrs | None
    ) -> None:
        """Write a file under a temporary name, and rename it. It takes over the owner and mode of an existing file."""
        attributes = self._build_attributes(info)
        if existing:
            attributes.permissions = self._choose_mode(info, existing)
        mode = attributes.permissions or 0
        is_below_acl = target in self._below_acl
        first_mode = _OWNER_ONLY
        if is_below_acl:
            # The node applies the ACL's limit to the mode that a file is created with. So ask for all wanted bits.
            first_mode |= mode

        temporary = make_temporary_name(target)
        try:
            # Create the file empty. `put` would create it with mode 0644, and another user could open it then.
            async with self._client.open(temporary, "xb", asyncssh.SFTPAttrs(permissions=first_mode)):
                pass
            if is_below_acl:
                attributes.permissions = await self._inherit_mode(target, created=temporary, wanted=mode)

            await self._put(source, temporary)
            if existing:
                await self._copy_owner(existing, temporary)
            await self._client.setstat(temporary, attributes)
            await self._rename(temporary, target)
        except BaseException:
            with contextlib.suppress(OSError, asyncssh.Error):
                await asyncio.shield(self._client.remove(temporary))
            raise
        self._totals.count_file(info.st_size)

    async def _put(self, source: bytes, path: bytes) -> None:
        """Copy a file's content to a path on the node, and report the progress."""
        await self._client.put(source, path, progress_handler=self._totals.make_progress_handler(), sparse=False)

    async def _is_unchanged(
        self, source: bytes, target: bytes, info: os.stat_result, existing: asyncssh.SFTPAttrs
    ) -> bool:
        """Whether the target already has the content of the source. False if that cannot be found out cheaply.

        Usually, an equal size and time are enough. Where they could hide a change, the contents are compared.
        """
        if existing.size != info.st_size:
            return False

        # The time of another owner's file is not ours to set, so only its content tells.
        is_foreign = target in self._in_place and not self._destination.may_change(existing.uid)
        if not is_foreign:
            if existing.mtime != int(info.st_mtime):
                return False
            if not self._destination.needs_checksum:
                return True

        if info.st_size > COMPARED_BYTES:
            return False  # reading it would take as long as sending it
        content = await asyncio.to_thread(Path(os.fsdecode(source)).read_bytes)
        try:
            async with self._client.open(target, "rb") as file:
                old_content = await file.read(len(content))
                return to_bytes(old_content) == content
        except asyncssh.SFTPPermissionDenied:
            return False

    async def _copy_owner(self, existing: asyncssh.SFTPAttrs, temporary: bytes) -> None:
        """Give the new file the owner and group of the one that it replaces, as far as the login may."""
        owner = asyncssh.SFTPAttrs(uid=existing.uid, gid=existing.gid)
        try:
            await self._client.setstat(temporary, owner)
        except asyncssh.SFTPPermissionDenied, asyncssh.SFTPOpUnsupported:
            if self._destination.is_root:
                raise
            # Try to set only the group. SFTP always sets both, so repeat the present owner.
            present = await self._client.stat(temporary)
            owner.uid = present.uid
            with contextlib.suppress(asyncssh.SFTPPermissionDenied, asyncssh.SFTPOpUnsupported):
                await self._client.setstat(temporary, owner)

    async def _overwrite(
        self, source: bytes, target: bytes, info: os.stat_result, existing: asyncssh.SFTPAttrs
    ) -> None:
        """Write into the existing file, so that it keeps its owner, ACL and extended attributes."""
        try:
            await self._put(source, target)
        except asyncssh.SFTPFailure as error:  # the old content may be lost by now, so the message warns of that
            raise SftpTransferError(f"SFTP: {clean(error.reason, 300)}; {MAY_BE_INCOMPLETE}") from None
        if self._destination.may_change(existing.uid):
            await self._client.utime(target, (int(info.st_atime), int(info.st_mtime)))
        self._totals.count_file(info.st_size)

    async def _update_mode(self, target: bytes, info: os.stat_result, existing: asyncssh.SFTPAttrs) -> None:
        """Give an existing file the mode from `_choose_mode`, if it has another one."""
        mode = self._choose_mode(info, existing)
        if mode != stat.S_IMODE(existing.permissions or 0):
            await self._client.chmod(target, mode)

    def _choose_mode(self, info: os.stat_result, existing: asyncssh.SFTPAttrs) -> int:
        """Return the mode that an existing file has after the push.

        It keeps its mode if root pushes, or if it has another owner. Otherwise, its execute bits follow the source.
        """
        old = stat.S_IMODE(existing.permissions or 0)
        login_uid = self._destination.login_uid  # None if the node did not answer the precheck
        is_foreign = login_uid is not None and login_uid != existing.uid
        if self._destination.is_root or is_foreign:
            return old
        return follow_executability(old, info.st_mode)

    async def _rename(self, temporary: bytes, target: bytes) -> None:
        """Move a file over the target, atomically if the server supports that."""
        try:
            await self._client.posix_rename(temporary, target)
        except asyncssh.SFTPOpUnsupported:
            if await self._stat(target):
                await self._client.remove(target)
            await self._client.rename(temporary, target)

    async def _ensure_directory(self, path: bytes) -> bool:
        """Create a directory and its parents on the node, unless it exists. Return whether it existed."""
        existed = await self._client.isdir(path)
        if not existed:
            await self._client.makedirs(path, exist_ok=True)
        return existed

    async def _stat(self, path: bytes) -> asyncssh.SFTPAttrs | None:
        """Return the attributes of a path on the node without following a link, or None if it is missing."""
        try:
            return await self._client.lstat(path)
        except asyncssh.SFTPNoSuchFile, asyncssh.SFTPNoSuchPath:
            return None
