"""Transfer files over SFTP, for nodes without rsync. Loads asyncssh.

Supports files, directories, symbolic links, modes and times. Files are written under a temporary name and renamed, and skipped if they
are unchanged. There are no deltas or resuming; unsupported options fail the transfer. Names and links from a node are untrusted:
nothing is written through a link that it created.
"""

from __future__ import annotations

import asyncio
import contextlib
import os
import posixpath
import secrets
import stat
import time
from collections.abc import AsyncIterator, Callable
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any

import asyncssh

from .._base.cancellation import time_limit
from .._base.causes import find_cause
from ..errors import Cause, GridtuiError, ShellError, SshError
from ..model import Node, clean
from ..ssh import Pool, portable, preamble
from . import command, conflicts, precheck
from .existing import COMPARED_BYTES, MAY_BE_INCOMPLETE, ROOT_MODE_MASK, Destination, Inheritance, follow_executability
from .model import (
    Direction,
    TransferPlan,
    TransferProgress,
    TransferResult,
    TransferStage,
    TransferStatus,
    means_contents,
    remote_path,
)
from .sources import PushSources

_MAX_DEPTH = 200
"""Limits recursion, because a node could report an endless tree."""
_PREAMBLE_TIMEOUT = 30.0
"""Seconds to wait for the end of the login shell's own output."""
_SERVER = """for directory in /usr/lib/openssh /usr/libexec/openssh /usr/lib/ssh /usr/libexec /usr/lib; do
[ ! -x "$directory/sftp-server" ] || exec "$directory/sftp-server"; done"""


@dataclass(slots=True)
class _SftpTotals:
    files: int = 0
    size: int = 0
    bytes: int = 0


class _SftpTransferError(GridtuiError):
    """Fails the transfer with one sanitised line."""


async def transfer_files(
    sources: PushSources, node: Node, pool: Pool, on_progress: Callable[[TransferProgress], None]
) -> TransferResult:
    """Run a plan over a pooled connection. Failures are returned as results."""
    plan = sources.plan
    started = time.monotonic()
    count = _SftpTotals()

    def result(status: TransferStatus, error: str = "", **more: Any) -> TransferResult:
        return TransferResult(
            node.name,
            status,
            exit=0 if status is TransferStatus.OK else None,
            bytes=count.bytes,
            size=count.size,
            literal=count.bytes,
            files=count.files,
            seconds=time.monotonic() - started,
            error=error,
            via="sftp",
            **more,
        )

    option = "gridtui_bwlimit" if node.bwlimit else _find_unsupported_option(plan)
    if option:
        return result(TransferStatus.FAILED, f"SFTP does not support {option}")
    try:
        connection = await pool.connect(node)
        ssh = connection.ssh
        if ssh is None:
            raise _SftpTransferError(
                f"SFTP is not available for {'the local node' if node.local else 'a login that needs ssh'}"
            )

        async def run_command(text: str, input: bytes) -> bytes:
            try:
                done = await connection.run(text, input=input, timeout=plan.options.timeout, limit=precheck.MAX_OUTPUT)
            except ShellError:  # an account for SFTP only
                return b""
            return done.stdout

        is_push = plan.direction is Direction.PUSH
        if is_push:
            found = await precheck.inspect_destination(sources, run_command)
            if node.user == "root":  # the precheck gets no answer from an account for SFTP only
                found = replace(found, is_root=True)
            warning = found.warning
        else:
            warning = await precheck.check_pull(plan, node.name, run_command, has_patterns=False)
        async with await _start_client(ssh) as client:
            copier = _SftpCopier(client, node.name, count, on_progress)
            await (copier.push(plan, found) if is_push else copier.pull(plan))
    except SshError as error:
        return result(TransferStatus.UNREACHABLE, error.message, layer=error.layer, cause=error.cause)
    except (_SftpTransferError, precheck.RefusedError) as error:
        return result(TransferStatus.FAILED, str(error), cause=error.cause)
    except asyncssh.SFTPConnectionLost as error:
        return result(TransferStatus.UNREACHABLE, f"connection lost: {clean(error.reason, 200)}", layer="tcp")
    except (asyncssh.SFTPError, asyncssh.ChannelOpenError) as error:
        return result(TransferStatus.FAILED, f"SFTP: {clean(error.reason, 300)}", cause=_find_sftp_cause(error))
    except asyncssh.Error as error:
        return result(TransferStatus.UNREACHABLE, f"connection lost: {clean(error.reason, 200)}", layer="tcp")
    except ValueError as error:  # includes asyncssh's PacketDecodeError
        return result(TransferStatus.FAILED, f"SFTP: unexpected reply from the node: {clean(str(error), 200)}")
    except OSError as error:
        name = f": {clean(os.fsencode(error.filename), 300)}" if isinstance(error.filename, str | bytes) else ""
        return result(TransferStatus.FAILED, f"{(error.strerror or str(error)).lower()}{name}", cause=find_cause(error))
    return result(TransferStatus.OK, warning=warning)


def _find_sftp_cause(error: asyncssh.Error) -> Cause:
    """OpenSSH speaks version 3 of the protocol, which has no code for a full disk: that is just `FAILED`."""
    if isinstance(error, asyncssh.SFTPPermissionDenied):
        return Cause.PERMISSION_DENIED
    if isinstance(error, asyncssh.SFTPNoSpaceOnFilesystem | asyncssh.SFTPQuotaExceeded):
        return Cause.DISK_FULL
    return Cause.FAILED


async def _start_client(ssh: asyncssh.SSHClientConnection) -> asyncssh.SFTPClient:
    """Start sshd's SFTP subsystem, or run `sftp-server` after a marker if the login shell prints text first."""
    try:
        return await ssh.start_sftp_client()
    except asyncssh.SFTPBadMessage:
        try:
            return await asyncssh.SSHClientConnection.start_sftp_client(_SftpCommandProxy(ssh))  # type: ignore[arg-type]
        except (EOFError, TimeoutError, asyncssh.SFTPError):
            raise _SftpTransferError(
                "the login shell prints text before SFTP begins, and sftp-server was not found"
            ) from None


class _SftpCommandProxy:
    """A connection proxy that runs `sftp-server` as a command when asyncssh requests the subsystem."""

    def __init__(self, ssh: asyncssh.SSHClientConnection) -> None:
        self._ssh = ssh

    def __getattr__(self, name: str) -> Any:
        return getattr(self._ssh, name)

    async def open_session(self, **_: object) -> tuple[Any, Any, Any]:
        """Return the command's streams, positioned after the marker."""
        command = preamble.add_marker(f"exec {portable(_SERVER)}")
        writer, reader, errors = await self._ssh.open_session(command, encoding=None)
        async with time_limit(_PREAMBLE_TIMEOUT):
            await reader.readuntil(f"{preamble.MARK}\n".encode())
        return writer, reader, errors


def _find_unsupported_option(plan: TransferPlan) -> str:
    """Return the first option of the plan that SFTP does not support, or an empty string."""
    wanted = plan.options
    asked = {
        "--delete": wanted.delete,
        "--dry-run": wanted.dry_run,
        "--bwlimit": wanted.rate,
        "--exclude and --include": wanted.filters,
        "--sudo": wanted.sudo,
        "--chmod": wanted.chmod,
        "--chown": wanted.chown,
        "--hard-links": wanted.hard_links,
        "--checksum": wanted.checksum,
        "extra rsync options": wanted.more,
    }
    return next((name for name, given in asked.items() if given), "")


class _SftpCopier:
    def __init__(
        self,
        client: asyncssh.SFTPClient,
        node: str,
        count: _SftpTotals,
        on_progress: Callable[[TransferProgress], None],
    ) -> None:
        self._client = client
        self._node = node
        self._count = count
        self._on_progress = on_progress
        self._reported_at = 0.0
        self._kept: set[bytes] = set()
        self._in_place: set[bytes] = set()
        self._below_acl: set[bytes] = set()
        """The new files and directories whose mode a default ACL limits."""
        self._found = Destination()
        self._pulled: dict[bytes, bytes] = {}
        """The source of each local file. The precheck needs a shell to see that two have one name."""

    async def push(self, plan: TransferPlan, found: Destination) -> None:
        """Upload the sources to the same paths as rsync would (rsync(1), USAGE)."""
        self._found = found
        destination = os.fsencode(remote_path(plan.destination))

        def locate(name: str) -> bytes:
            return os.path.join(destination, os.fsencode(name)) if name else destination

        self._kept = set(map(locate, found.kept))
        self._in_place = set(map(locate, found.in_place))
        self._below_acl = {locate(name) for name, inheritance in found.heirs.items() if inheritance is Inheritance.ACL}
        several = len(plan.sources) > 1 or destination.endswith(b"/")
        for text in plan.sources:
            source = os.fsencode(text)
            if means_contents(text):
                await self._upload_directory(source, destination, 0)
            elif several or stat.S_ISDIR(os.lstat(source).st_mode) or await self._client.isdir(destination):
                await self._ensure_directory(destination)
                await self._upload(source, os.path.join(destination, os.path.basename(source)), 0)
            else:
                if self._in_place:
                    self._in_place.add(destination)
                if self._below_acl:
                    self._below_acl.add(destination)
                await self._upload(source, destination, 0)

    async def _upload(self, source: bytes, target: bytes, depth: int) -> None:
        info = os.lstat(source)
        if stat.S_ISDIR(info.st_mode):
            await self._upload_directory(source, target, depth)
        elif stat.S_ISLNK(info.st_mode):
            existing = await self._stat(target)
            if existing:
                _refuse_other_type(target, existing.permissions or 0, info.st_mode)
            temporary = _temporary_name(target)
            await self._client.symlink(os.readlink(source), temporary)
            await self._rename(temporary, target)
        elif stat.S_ISREG(info.st_mode):
            await self._upload_file(source, target, info)
        else:
            raise _SftpTransferError(f"cannot transfer a device, socket or pipe over SFTP: {clean(source, 300)}")

    async def _upload_directory(self, source: bytes, target: bytes, depth: int) -> None:
        if depth > _MAX_DEPTH:
            raise _SftpTransferError(f"directories are nested too deeply: {clean(source, 300)}")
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
        if not existed:
            attributes.permissions = await self._inherit_mode(target, target, attributes.permissions or 0)
            await self._client.setstat(target, attributes)
            return
        attributes.permissions = None
        with contextlib.suppress(asyncssh.SFTPPermissionDenied):  # only the owner may set the time
            await self._client.setstat(target, attributes)

    async def _inherit_mode(self, target: bytes, created: bytes, wanted: int) -> int:
        """Return the mode for a new target, with what its directory has handed down to the path `created`."""
        given = (await self._client.stat(created)).permissions or 0
        if target in self._below_acl:
            wanted &= given
        return wanted | (given & stat.S_ISGID)

    def _build_attributes(self, info: os.stat_result) -> asyncssh.SFTPAttrs:
        """Return the mode and times of a new file."""
        mode = info.st_mode & ROOT_MODE_MASK if self._found.is_root else stat.S_IMODE(info.st_mode)
        return asyncssh.SFTPAttrs(permissions=mode, atime=int(info.st_atime), mtime=int(info.st_mtime))

    async def _is_unchanged(
        self, source: bytes, target: bytes, info: os.stat_result, existing: asyncssh.SFTPAttrs
    ) -> bool:
        if existing.size != info.st_size:
            return False
        # The time of another owner's file is not ours to set, so only its content tells.
        is_foreign = target in self._in_place and not self._found.may_change(existing.uid)
        if not is_foreign:
            if existing.mtime != int(info.st_mtime):
                return False
            if not self._found.needs_checksum:
                return True
        if info.st_size > COMPARED_BYTES:
            return False  # reading it would take as long as sending it
        content = await asyncio.to_thread(Path(os.fsdecode(source)).read_bytes)
        try:
            async with self._client.open(target, "rb") as file:
                return _bytes(await file.read(len(content))) == content
        except asyncssh.SFTPPermissionDenied:
            return False

    async def _copy_owner(self, existing: asyncssh.SFTPAttrs, temporary: bytes) -> None:
        """Give the new file the owner and group of the one that it replaces, as far as the login may."""
        owner = asyncssh.SFTPAttrs(uid=existing.uid, gid=existing.gid)
        try:
            await self._client.setstat(temporary, owner)
        except (asyncssh.SFTPPermissionDenied, asyncssh.SFTPOpUnsupported):
            if self._found.is_root:
                raise
            owner.uid = (await self._client.stat(temporary)).uid
            with contextlib.suppress(asyncssh.SFTPPermissionDenied, asyncssh.SFTPOpUnsupported):
                await self._client.setstat(temporary, owner)

    async def _upload_file(self, source: bytes, target: bytes, info: os.stat_result) -> None:
        existing = await self._stat(target)
        if existing and stat.S_ISLNK(existing.permissions or 0):  # the precheck needs a shell to see it
            link = clean(_bytes(await self._client.readlink(target)), 300)
            raise _SftpTransferError(precheck.explain_link(clean(target, 300), link))
        if existing and not _is_file(existing):
            existing = None
        if existing and await self._is_unchanged(source, target, info, existing):
            await self._update_mode(target, info, existing)
            return
        if existing and target in self._in_place:
            await self._overwrite(source, target, info, existing)
            await self._update_mode(target, info, existing)
            return
        attributes = self._build_attributes(info)
        if existing:
            attributes.permissions = self._choose_mode(info, existing)
        mode = attributes.permissions or 0
        is_below_acl = target in self._below_acl
        temporary = _temporary_name(target)
        try:
            # sshd would create it with mode 0644, and another user could open it before the mode is set.
            first_mode = mode | 0o600 if is_below_acl else 0o600
            async with self._client.open(temporary, "xb", asyncssh.SFTPAttrs(permissions=first_mode)):
                pass
            if is_below_acl:
                attributes.permissions = await self._inherit_mode(target, temporary, mode)
            await self._client.put(source, temporary, progress_handler=self._make_progress_handler(), sparse=False)
            if existing:
                await self._copy_owner(existing, temporary)
            await self._client.setstat(temporary, attributes)
            await self._rename(temporary, target)
        except BaseException:
            with contextlib.suppress(OSError, asyncssh.Error):
                await asyncio.shield(self._client.remove(temporary))
            raise
        self._count_file(info.st_size)

    async def _overwrite(
        self, source: bytes, target: bytes, info: os.stat_result, existing: asyncssh.SFTPAttrs
    ) -> None:
        try:
            await self._client.put(source, target, progress_handler=self._make_progress_handler(), sparse=False)
        except asyncssh.SFTPFailure as error:
            raise _SftpTransferError(f"SFTP: {clean(error.reason, 300)}; {MAY_BE_INCOMPLETE}") from None
        if self._found.may_change(existing.uid):
            await self._client.utime(target, (int(info.st_atime), int(info.st_mtime)))
        self._count_file(info.st_size)

    async def _update_mode(self, target: bytes, info: os.stat_result, existing: asyncssh.SFTPAttrs) -> None:
        mode = self._choose_mode(info, existing)
        if mode != stat.S_IMODE(existing.permissions or 0):
            await self._client.chmod(target, mode)

    def _choose_mode(self, info: os.stat_result, existing: asyncssh.SFTPAttrs) -> int:
        """Return the mode that an existing file has after the push."""
        old = stat.S_IMODE(existing.permissions or 0)
        is_foreign = self._found.login_uid not in (None, existing.uid)
        return old if self._found.is_root or is_foreign else follow_executability(old, info.st_mode)

    async def _rename(self, temporary: bytes, target: bytes) -> None:
        try:
            await self._client.posix_rename(temporary, target)
        except asyncssh.SFTPOpUnsupported:
            if await self._stat(target):
                await self._client.remove(target)
            await self._client.rename(temporary, target)

    async def _ensure_directory(self, path: bytes) -> bool:
        """Return whether it existed."""
        existed = await self._client.isdir(path)
        if not existed:
            await self._client.makedirs(path, exist_ok=True)
        return existed

    async def _stat(self, path: bytes) -> asyncssh.SFTPAttrs | None:
        try:
            return await self._client.lstat(path)
        except (asyncssh.SFTPNoSuchFile, asyncssh.SFTPNoSuchPath):
            return None

    async def pull(self, plan: TransferPlan) -> None:
        """Download the sources into the node's directory."""
        directory = os.fsencode(command.pull_directory(plan, self._node))
        for text in plan.sources:
            source = os.fsencode(remote_path(text))
            content = source.endswith((b"/", b"/.")) or source in (b".", b"./")
            info = await (self._client.stat(source) if content else self._client.lstat(source))
            name = os.path.basename(source)
            if content:
                await self._download_directory(source, directory, info, 0)
            elif name in (b"", b".", b".."):
                raise _SftpTransferError(f"invalid source name: {clean(source, 300)}")
            else:
                await self._download(source, os.path.join(directory, name), info, 0)

    async def _download(self, source: bytes, target: bytes, info: asyncssh.SFTPAttrs, depth: int) -> None:
        mode = info.permissions or 0
        if not stat.S_ISDIR(mode):
            first = self._pulled.setdefault(target, source)
            if posixpath.normpath(first) != posixpath.normpath(source):
                raise _SftpTransferError(conflicts.explain_same_name(os.fsdecode(first), os.fsdecode(source)))
            with contextlib.suppress(FileNotFoundError):
                _refuse_other_type(target, os.lstat(target).st_mode, mode)
        if stat.S_ISDIR(mode):
            await self._download_directory(source, target, info, depth)
        elif stat.S_ISLNK(mode):
            temporary = _temporary_name(target)
            to = _bytes(await self._client.readlink(source))
            if not to or b"\0" in to:
                raise _SftpTransferError(f"invalid link target from the node: {clean(source, 300)}")
            os.symlink(to, temporary)
            os.replace(temporary, target)
        elif stat.S_ISREG(mode):
            await self._download_file(source, target, info)
        else:
            raise _SftpTransferError(f"cannot transfer a device, socket or pipe over SFTP: {clean(source, 300)}")

    async def _download_directory(self, source: bytes, target: bytes, info: asyncssh.SFTPAttrs, depth: int) -> None:
        if depth > _MAX_DEPTH:
            raise _SftpTransferError(f"directories are nested too deeply: {clean(source, 300)}")
        old_mode = None
        try:
            os.mkdir(target, 0o700)
        except FileExistsError:
            old_mode = os.lstat(target).st_mode
            if not stat.S_ISDIR(old_mode):
                raise _SftpTransferError(f"{clean(target, 300)} exists and is not a directory") from None
        seen: set[bytes] = set()
        async for name, attributes in self._entries(source):
            if name in seen or b"/" in name or b"\0" in name or name in (b"", b".", b".."):
                raise _SftpTransferError(f"invalid file name from the node: {clean(name, 300)}")
            seen.add(name)
            await self._download(os.path.join(source, name), os.path.join(target, name), attributes, depth + 1)
        _apply_attributes(target, info, old_mode)

    async def _entries(self, directory: bytes) -> AsyncIterator[tuple[bytes, asyncssh.SFTPAttrs]]:
        async for entry in self._client.scandir(directory):
            name = _bytes(entry.filename)
            if name not in (b".", b".."):
                yield name, entry.attrs

    async def _download_file(self, source: bytes, target: bytes, info: asyncssh.SFTPAttrs) -> None:
        size = info.size or 0
        try:
            existing = os.lstat(target)
        except FileNotFoundError:
            existing = None
        if (
            existing
            and stat.S_ISREG(existing.st_mode)
            and existing.st_size == size
            and int(existing.st_mtime) == info.mtime
        ):
            _apply_attributes(target, info, existing.st_mode)
            return
        temporary = _temporary_name(target)
        try:
            os.close(os.open(temporary, os.O_WRONLY | os.O_CREAT | os.O_EXCL | os.O_CLOEXEC, 0o600))
            await self._client.get(source, temporary, progress_handler=self._make_progress_handler(), sparse=False)
            _apply_attributes(temporary, info, existing.st_mode if existing else None)
            os.replace(temporary, target)
        except BaseException:
            with contextlib.suppress(OSError, asyncssh.Error):
                os.unlink(temporary)
            raise
        self._count_file(size)

    def _make_progress_handler(self) -> Callable[[bytes, bytes, int, int], None]:
        before = self._count.bytes

        def handler(_: bytes, __: bytes, done: int, ___: int) -> None:
            self._count.bytes = before + done
            self._report()

        return handler

    def _count_file(self, size: int) -> None:
        self._count.files += 1
        self._count.size += size
        self._report()

    def _report(self) -> None:
        now = time.monotonic()
        if now - self._reported_at > 0.2:
            self._reported_at = now
            self._on_progress(
                TransferProgress(self._node, TransferStage.SENDING, self._count.bytes, files=self._count.files)
            )


def _refuse_other_type(target: bytes, old_mode: int, new_mode: int) -> None:
    """The precheck needs a shell to see this."""
    if stat.S_IFMT(old_mode) != stat.S_IFMT(new_mode):
        raise _SftpTransferError(conflicts.explain_other_type(os.fsdecode(target), old_mode, new_mode))


def _temporary_name(target: bytes) -> bytes:
    directory, name = os.path.split(target)
    return os.path.join(directory, b"." + name[:200] + b"." + secrets.token_hex(4).encode())


def _bytes(name: bytes | str | None) -> bytes:
    return name if isinstance(name, bytes) else (name or "").encode("utf-8", "surrogateescape")


def _is_file(info: asyncssh.SFTPAttrs) -> bool:
    return stat.S_ISREG(info.permissions or 0)


def _apply_attributes(path: bytes, info: asyncssh.SFTPAttrs, old_mode: int | None) -> None:
    """Set mode and time. `old_mode` is None for a new file. Set-user-ID and other special bits from a node are dropped."""
    if info.permissions is not None:
        if old_mode is None:
            os.chmod(path, info.permissions & 0o777)
        elif stat.S_ISREG(old_mode):
            os.chmod(path, follow_executability(old_mode, info.permissions) & 0o777)
    if info.mtime is not None and 0 <= info.mtime < 1 << 40:
        os.utime(path, (info.mtime, info.mtime))
