"""List an attempt's outputs on its node and fetch exactly those with rsync.

The node is untrusted: names are matched again, links are not followed, pipes and devices are skipped, and received files are checked before
they are moved into place.
"""

from __future__ import annotations

import asyncio
import hashlib
import os
import shutil
import stat
from collections.abc import Sequence
from dataclasses import dataclass, replace
from pathlib import Path

from ...errors import ConnectionLost, OutputError, StagingError
from ...model import clean, size
from ...push import Direction, TransferOptions, TransferPlan, TransferProgress, TransferResult, TransferStatus
from ...push import command as rsync_command
from ...push.command import install_hint
from ...push.rsync import Rsync, RsyncMissingError
from ...ssh.masters import MasterConnection
from . import sessions
from .index import read_script
from .model import FetchedOutputs
from .outputs import MAX_ERRORS, place_outputs
from .patterns import OutputPattern, build_find_arguments

_EXIT_FILE_IO = 11
"""rsync's exit status for a file I/O error, here on the receiving side (rsync(1), EXIT VALUES)."""
STALL_TIMEOUT = 60
"""Seconds without data before rsync aborts."""
_TEMP_PREFIX = ".gridtui-fetch-"
_MAX_REPLY_BYTES = 1 << 26
_TIMEOUT = 120.0
"""Seconds to list the outputs."""


@dataclass(frozen=True, slots=True)
class OutputLimits:
    """Limits per attempt."""

    files: int = 100_000
    """Further files stay on the node."""
    bytes: int = 1 << 40
    """A larger file stays on the node. If the total is larger, the transfer is aborted within about a second."""


async def fetch(
    link: MasterConnection, folder: str, patterns: Sequence[OutputPattern], into: Path, limits: OutputLimits
) -> FetchedOutputs:
    """Fetch matching files to `into`. Raises SshError, StagingError, OutputError."""
    names, errors = await _list_outputs(link, folder, patterns, limits)
    fetched = await fetch_names(link, folder, names, into, limits) if names else FetchedOutputs()
    troubles = (*errors, *fetched.troubles) if fetched.ok else (*fetched.troubles, *errors)
    return replace(fetched, troubles=troubles[:MAX_ERRORS])


async def fetch_names(
    link: MasterConnection,
    folder: str,
    names: Sequence[bytes],
    into: Path,
    limits: OutputLimits,
    basis: Path | None = None,
) -> FetchedOutputs:
    """The node gets checksums of the files of these names in `basis`. Raises like `fetch`."""
    incoming = into / (
        _TEMP_PREFIX + hashlib.sha256(f"{link.node.name}\0{folder}".encode("utf-8", "replace")).hexdigest()[:16]
    )
    try:
        await asyncio.to_thread(incoming.mkdir, 0o700, True, True)
        _make_private(incoming)
        transfer = await _run_rsync(link, folder, names, incoming, limits, basis)
        if transfer.status in (TransferStatus.UNREACHABLE, TransferStatus.TIMEOUT):
            # Leave partial files, so that a retry can resume.
            raise ConnectionLost(f"{link.node.name}: {transfer.error}")
        if transfer.exit == _EXIT_FILE_IO:
            raise OutputError(f"{clean(str(into), 300)}: {transfer.error}")
        placed = await asyncio.to_thread(place_outputs, _locate_received(incoming, link), into, names)
    except OSError as error:
        name = error.filename if isinstance(error.filename, str | bytes) else str(into)
        raise OutputError(f"{clean(name, 300)}: {(error.strerror or str(error)).lower()}") from None
    await asyncio.to_thread(shutil.rmtree, incoming, ignore_errors=True)
    if transfer.ok:
        errors = tuple(f"{clean(name, 300)}: missing or too large" for name in placed.missing[:MAX_ERRORS])
    else:
        errors = (transfer.error,)
    return FetchedOutputs(placed.names, (*errors, *placed.errors)[:MAX_ERRORS], placed.size, transfer.ok and placed.ok)


async def _list_outputs(
    link: MasterConnection, folder: str, patterns: Sequence[OutputPattern], limits: OutputLimits
) -> tuple[list[bytes], tuple[str, ...]]:
    """Return the names to fetch, and messages about skipped files."""
    args = build_find_arguments(patterns)
    reply = await sessions.run_script(
        link, read_script("list"), folder, str(limits.files + 1), *args, limit=_MAX_REPLY_BYTES, timeout=_TIMEOUT
    )
    if reply.code == 66:
        raise StagingError(f"{link.node.name}: the job directory no longer exists")
    if reply.code:
        raise StagingError(f"{link.node.name}: cannot list outputs: {reply.error or f'exit status {reply.code}'}")
    # Usually an unreadable directory.
    errors = [reply.error] if reply.error else []
    # Limit the split: a hostile node could send only NULs.
    listing = reply.output.split(b"\0", limits.files + 1)
    if len(listing) > limits.files + 1:
        errors.append(f"more than {limits.files} files match: the rest was left on {link.node.name}")
        del listing[limits.files :]
    names = await asyncio.to_thread(_filter_names, listing, patterns, errors)
    return names, tuple(errors)


def _filter_names(listing: Sequence[bytes], patterns: Sequence[OutputPattern], errors: list[str]) -> list[bytes]:
    names: list[bytes] = []
    for item in listing:
        kind, name = item[:1], item[1:].removeprefix(b"./")  # the item after the last NUL is empty
        parts = name.split(b"/")
        if not name or b".." in parts or b"" in parts or b"." in parts:
            continue  # a real find never prints these
        if not any(pattern.matches(os.fsdecode(name)) for pattern in patterns):
            continue
        if kind in (b"f", b"d", b"l"):
            names.append(name)
        elif len(errors) < MAX_ERRORS:
            errors.append(f"{clean(name, 300)}: not a file, directory or link")
    return names


async def _run_rsync(
    link: MasterConnection,
    folder: str,
    names: Sequence[bytes],
    incoming: Path,
    limits: OutputLimits,
    basis: Path | None,
) -> TransferResult:
    listed = incoming / "names"
    # Prefix ./ because a line that starts with # or ; is a comment (rsync(1), --files-from).
    await asyncio.to_thread(listed.write_bytes, b"".join(b"./" + name + b"\0" for name in names))
    options = TransferOptions(
        timeout=STALL_TIMEOUT,
        more=(
            "--no-perms",
            "--no-owner",
            "--no-group",
            "--no-D",
            "--executability",
            "--omit-dir-times",
            f"--max-size={limits.bytes}",
            *([f"--copy-dest={basis}"] if basis else ()),
            "--from0",
            f"--files-from={listed}",
        ),
    )
    plan = _build_plan(folder, incoming, options)

    def on_progress(progress: TransferProgress) -> None:
        if progress.bytes > limits.bytes:
            rsync.interrupt(TransferStatus.FAILED, f"the outputs exceed {size(limits.bytes)}")

    rsync = Rsync(plan, link, on_progress=on_progress)
    await asyncio.to_thread(_locate_received(incoming, link).mkdir, 0o700, True, True)
    try:
        return await rsync.finish()
    except RsyncMissingError as missing:
        raise StagingError(
            f"{link.node.name}: cannot fetch outputs: rsync is not installed", hint=install_hint(missing.distribution)
        ) from None


def _build_plan(folder: str, incoming: Path, options: TransferOptions) -> TransferPlan:
    return TransferPlan((folder.rstrip("/") + "/",), str(incoming / "files"), Direction.PULL, options)


def _locate_received(incoming: Path, link: MasterConnection) -> Path:
    """Return the directory that rsync writes to."""
    return Path(rsync_command.pull_directory(_build_plan("work", incoming, TransferOptions()), link.node.name))


def _make_private(folder: Path) -> None:
    """Restrict a directory to this user, because it receives unchecked files."""
    result = os.lstat(folder)
    if not stat.S_ISDIR(result.st_mode) or result.st_uid != os.geteuid():
        raise StagingError(f"{clean(str(folder), 300)} is not a directory that you own")
    os.chmod(folder, 0o700)
