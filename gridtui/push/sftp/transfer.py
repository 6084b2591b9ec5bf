"""Run a push or a pull over SFTP on one node: connect, check the node, copy, and turn failures into a result."""

from __future__ import annotations

import asyncio
import os
import time
from collections.abc import Callable
from dataclasses import replace
from pathlib import Path
from typing import Any

import asyncssh

from ..._base.causes import find_cause
from ..._base.scripts import read_stripped_script
from ...errors import Cause, ShellError, SshError
from ...model import Node, clean
from ...ssh import Pool, portable, preamble
from .. import precheck
from ..model import Direction, TransferPlan, TransferProgress, TransferResult, TransferStatus
from ..sources import PushSources
from .common import SftpTotals, SftpTransferError
from .download import SftpDownload
from .upload import SftpUpload

_PREAMBLE_TIMEOUT = 30.0
"""Seconds to wait for the end of the login shell's own output."""
_SERVER_SCRIPT = Path(__file__).with_name("server.sh")


async def transfer_files(
    sources: PushSources, node: Node, pool: Pool, on_progress: Callable[[TransferProgress], None]
) -> TransferResult:
    """Run the push or pull of `sources.plan` on one node. A failure is returned as a result, and is not raised."""
    started = time.monotonic()
    totals = SftpTotals(node.name, on_progress)
    result = await _try_transfer(sources, node, pool, totals)
    return replace(
        result,
        bytes=totals.transferred,
        size=totals.size,
        literal=totals.transferred,  # the content that was really sent: unlike rsync, SFTP sends whole files
        files=totals.files,
        seconds=time.monotonic() - started,
        via="sftp",
    )


async def _try_transfer(sources: PushSources, node: Node, pool: Pool, totals: SftpTotals) -> TransferResult:
    """Run the transfer, and return a result that says how it has ended. The caller adds the counts."""

    def failed(message: str, cause: Cause | None = None) -> TransferResult:
        return TransferResult(node.name, TransferStatus.FAILED, error=message, cause=cause)

    def disconnected(error: asyncssh.Error) -> TransferResult:
        message = f"connection lost: {clean(error.reason, 200)}"
        return TransferResult(node.name, TransferStatus.UNREACHABLE, error=message, layer="tcp")

    # `gridtui_bwlimit` is the inventory variable that limits one node's bandwidth.
    unsupported = "gridtui_bwlimit" if node.bwlimit else _find_unsupported_option(sources.plan)
    if unsupported:
        return failed(f"SFTP does not support {unsupported}")

    try:
        warning = await _transfer(sources, node, pool, totals)
    except SshError as error:
        return TransferResult(
            node.name, TransferStatus.UNREACHABLE, error=error.message, layer=error.layer, cause=error.cause
        )
    except (SftpTransferError, precheck.RefusedError) as error:
        return failed(str(error), error.cause)
    except asyncssh.SFTPConnectionLost as error:  # it is also an SFTPError, so it must come first
        return disconnected(error)
    except (asyncssh.SFTPError, asyncssh.ChannelOpenError) as error:
        return failed(f"SFTP: {clean(error.reason, 300)}", _find_sftp_cause(error))
    except asyncssh.Error as error:
        return disconnected(error)
    except ValueError as error:  # includes asyncssh's PacketDecodeError
        return failed(f"SFTP: unexpected reply from the node: {clean(str(error), 200)}")
    except OSError as error:
        return failed(_describe_os_error(error), find_cause(error))
    return TransferResult(node.name, TransferStatus.OK, exit=0, warning=warning)


async def _transfer(sources: PushSources, node: Node, pool: Pool, totals: SftpTotals) -> str:
    """Connect, run the check that precedes every transfer, and copy the files. Return that check's warning, or ""."""
    plan = sources.plan
    connection = await pool.connect(node)
    ssh = connection.ssh
    if ssh is None:  # only a connection made by asyncssh offers SFTP
        subject = "the local node" if node.local else "a login that needs ssh"
        raise SftpTransferError(f"SFTP is not available for {subject}")

    async def run_command(text: str, input: bytes) -> bytes:
        """Run a command of the precheck, and return its output, which is empty if the account cannot run commands."""
        try:
            done = await connection.run(text, input=input, timeout=plan.options.timeout, limit=precheck.MAX_OUTPUT)
        except ShellError:  # an account for SFTP only
            return b""
        return done.stdout

    if plan.direction is Direction.PUSH:
        destination = await precheck.inspect_destination(sources, run_command)
        # The precheck cannot ask an account for SFTP only whether it is root. So trust the login's name too.
        if node.user == "root":
            destination = replace(destination, is_root=True)
        async with await _start_client(ssh) as client:
            await SftpUpload(client, plan, destination, totals).finish()  # runs the whole upload
        return destination.warning

    # Unlike rsync, our SFTP download expands no wildcards in the sources.
    warning = await precheck.check_pull(plan, node.name, run_command, has_patterns=False)
    async with await _start_client(ssh) as client:
        await SftpDownload(client, plan, node.name, totals).finish()  # runs the whole download
    return warning


def _describe_os_error(error: OSError) -> str:
    """Return a message such as `permission denied: /srv/a`."""
    reason = (error.strerror or str(error)).lower()
    if not isinstance(error.filename, str | bytes):
        return reason
    name = clean(os.fsencode(error.filename), 300)
    return f"{reason}: {name}"


def _find_sftp_cause(error: asyncssh.Error) -> Cause:
    """Return the cause of an SFTP error.

    OpenSSH speaks version 3 of the protocol, which has no code for a full disk. There, the cause is just `FAILED`.
    """
    if isinstance(error, asyncssh.SFTPPermissionDenied):
        return Cause.PERMISSION_DENIED
    if isinstance(error, asyncssh.SFTPNoSpaceOnFilesystem | asyncssh.SFTPQuotaExceeded):
        return Cause.DISK_FULL
    return Cause.FAILED


async def _start_client(ssh: asyncssh.SSHClientConnection) -> asyncssh.SFTPClient:
    """Start an SFTP session, even if the node's login shell prints text first."""
    try:
        return await ssh.start_sftp_client()
    except asyncssh.SFTPBadMessage:
        # Such text breaks sshd's SFTP subsystem. Call asyncssh's method again, with our proxy as its `self`.
        proxy = _SftpCommandProxy(ssh)
        try:
            return await asyncssh.SSHClientConnection.start_sftp_client(proxy)  # type: ignore[arg-type]
        except EOFError, TimeoutError, asyncssh.SFTPError:
            message = "the login shell prints text before SFTP begins, and sftp-server was not found"
            raise SftpTransferError(message) from None


class _SftpCommandProxy:
    """A connection proxy that runs `sftp-server` as a command when asyncssh requests the subsystem."""

    def __init__(self, ssh: asyncssh.SSHClientConnection) -> None:
        self._ssh = ssh

    def __getattr__(self, name: str) -> Any:
        return getattr(self._ssh, name)

    async def open_session(self, **_: object) -> tuple[Any, Any, Any]:
        """Start `sftp-server`, skip the login shell's text up to our marker, and return the command's streams.

        The ignored arguments are asyncssh's request for the subsystem.
        """
        script = portable(read_stripped_script(_SERVER_SCRIPT))  # a command that runs it from any login shell
        command = preamble.add_marker(f"exec {script}")  # prints the line `MARK` before the script runs
        writer, reader, errors = await self._ssh.open_session(command, encoding=None)
        async with asyncio.timeout(_PREAMBLE_TIMEOUT):
            await reader.readuntil(f"{preamble.MARK}\n".encode())
        return writer, reader, errors


def _find_unsupported_option(plan: TransferPlan) -> str:
    """Return the first option of the plan that SFTP does not support, or an empty string."""
    wanted = plan.options
    values = {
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
    for option, value in values.items():
        if value:
            return option
    return ""
