"""List the outputs of a job's attempt on its node, and fetch exactly those with rsync.

The node is untrusted: names are matched again, links are not followed, pipes and devices are skipped, and received
files are checked before they are moved into place.

`link` is the SSH connection to the node. Files arrive below `incoming`, a temporary directory in their destination
`into`. The `troubles` of a result are messages about the files that were skipped.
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
from ...ssh.masters import MasterConnection
from . import sessions
from .index import read_node_script
from .model import FetchedOutputs
from .outputs import MAX_ERRORS, place_outputs
from .patterns import OutputPattern, build_find_arguments
lazy from ...push import Direction, TransferOptions, TransferPlan, TransferProgress, TransferResult, TransferStatus
lazy from ...push import command as rsync_command
lazy from ...push.command import install_hint
lazy from ...push.rsync import Rsync, RsyncMissingError

_EXIT_FILE_IO = 11
"""rsync's exit status for a file I/O error, here on the receiving side (rsync(1), EXIT VALUES)."""
_EXIT_NO_DIRECTORY = 66
"""The exit status of list.sh if the job's directory is gone."""
_END_OF_LIST = b"d/"
"""The last item that list.sh prints."""
STALL_TIMEOUT = 60
"""Seconds without data before rsync aborts."""
_TEMP_PREFIX = ".gridtui-fetch-"
_MAX_REPLY_BYTES = 1 << 26
_TIMEOUT = 120.0
"""Seconds to list the outputs."""


@dataclass(frozen=True, slots=True)
class OutputLimits:
    """The limits on the outputs of one attempt."""

    files: int = 100_000
    """Further files stay on the node."""
    bytes: int = 1 << 40
    """A larger file stays on the node. If the total is larger, the transfer is aborted within about a second."""


async def fetch(
    link: MasterConnection, folder: str, patterns: Sequence[OutputPattern], into: Path, limits: OutputLimits
) -> FetchedOutputs:
    """Fetch the matching files from the node's `folder` to `into`. Raises SshError, StagingError or OutputError."""
    names, listing_errors = await _list_outputs(link, folder, patterns, limits)
    fetched = FetchedOutputs()
    if names:
        fetched = await fetch_names(link, folder, names, into, limits)

    troubles = (*listing_errors, *fetched.troubles)
    if not fetched.ok:  # then the reason of the failure comes first
        troubles = (*fetched.troubles, *listing_errors)
    return replace(fetched, troubles=troubles[:MAX_ERRORS])


async def fetch_names(
    link: MasterConnection,
    folder: str,
    names: Sequence[bytes],
    into: Path,
    limits: OutputLimits,
    basis: Path | None = None,
) -> FetchedOutputs:
    """Fetch the named files from the node's `folder` to `into`. Raises like `fetch`.

    If the local directory `basis` has a file of the same name, only the difference is transferred. For that, the node
    gets checksums of the local file.
    """
    # A retry must find the same temporary directory.
    origin = f"{link.node.name}\0{folder}".encode("utf-8", "replace")
    incoming = into / (_TEMP_PREFIX + hashlib.sha256(origin).hexdigest()[:16])
    try:
        await asyncio.to_thread(incoming.mkdir, mode=0o700, parents=True, exist_ok=True)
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
        reason = (error.strerror or str(error)).lower()
        raise OutputError(f"{clean(name, 300)}: {reason}") from None
    await asyncio.to_thread(shutil.rmtree, incoming, ignore_errors=True)

    if transfer.ok:
        errors = tuple(f"{clean(name, 300)}: missing or too large" for name in placed.missing[:MAX_ERRORS])
    else:
        errors = (transfer.error,)
    troubles = (*errors, *placed.errors)[:MAX_ERRORS]
    return FetchedOutputs(placed.names, troubles, placed.size, ok=transfer.ok and placed.ok)


async def _list_outputs(
    link: MasterConnection, folder: str, patterns: Sequence[OutputPattern], limits: OutputLimits
) -> tuple[list[bytes], tuple[str, ...]]:
    """Return the names to fetch, and messages about skipped files."""
    # One more name shows whether the limit is exceeded.
    max_names = limits.files + 1
    arguments = [folder, str(max_names), *build_find_arguments(patterns)]
    reply = await sessions.run_script(
        link, read_node_script("list.sh"), *arguments, limit=_MAX_REPLY_BYTES, timeout=_TIMEOUT
    )
    if reply.code == _EXIT_NO_DIRECTORY:
        raise StagingError(f"{link.node.name}: the job directory no longer exists")
    if reply.code:
        reason = reply.error or f"exit status {reply.code}"
        raise StagingError(f"{link.node.name}: cannot list outputs: {reason}")

    # The script has succeeded, but may have printed an error, usually about an unreadable directory.
    errors = [reply.error] if reply.error else []
    # The split is limited, because a hostile node could send millions of NULs.
    *listing, _rest = reply.output.split(b"\0", maxsplit=max_names)  # each name ends with NUL
    if listing[-1:] == [_END_OF_LIST]:
        del listing[-1]
    elif len(listing) > limits.files:
        errors.append(f"more than {limits.files} files match: the rest was left on {link.node.name}")
        del listing[limits.files :]
    else:
        raise StagingError(f"{link.node.name}: cannot list outputs: {reply.error or 'the list is incomplete'}")

    names = await asyncio.to_thread(_filter_names, listing, patterns, errors)
    return names, tuple(errors)


def _filter_names(listing: Sequence[bytes], patterns: Sequence[OutputPattern], errors: list[str]) -> list[bytes]:
    """Return the safe names in the output of list.sh that match a pattern. Adds unusable ones to `errors`.

    Each item of the listing is a letter for the type, followed by `./NAME`.
    """
    names: list[bytes] = []
    for item in listing:
        kind = item[:1]
        name = item[1:].removeprefix(b"./")
        parts = name.split(b"/")
        # Such a name could lead out of the directory, or is no normal path.
        if b".." in parts or b"" in parts or b"." in parts:
            if len(errors) < MAX_ERRORS:
                errors.append(f"unexpected name in the list of outputs: {clean(name, 300)}")
            continue
        if not any(pattern.matches(os.fsdecode(name)) for pattern in patterns):
            continue
        if kind in (b"f", b"d", b"l"):  # a file, a directory or a link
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
    """Copy the named files to a directory below `incoming`. Stops if they exceed the limit on bytes.

    `folder` is on the node. `basis` is as for `fetch_names`.
    """
    listed = incoming / "names"
    # Prefix ./ because a line that starts with # or ; is a comment (rsync(1), --files-from).
    await asyncio.to_thread(listed.write_bytes, b"".join(b"./" + name + b"\0" for name in names))

    # Of the node's permissions and owners, keep only whether a file is executable. `--no-D` skips devices and pipes.
    options = ["--no-perms", "--no-owner", "--no-group", "--no-D", "--executability", "--omit-dir-times"]
    options.append(f"--max-size={limits.bytes}")
    if basis:
        # Without --ignore-times, rsync takes the local file if it has the same size, and a time in the same second.
        options += [f"--copy-dest={basis}", "--ignore-times"]
    options += ["--from0", f"--files-from={listed}"]
    plan = _build_plan(folder, incoming, TransferOptions(timeout=STALL_TIMEOUT, more=tuple(options)))

    def on_progress(progress: TransferProgress) -> None:
        if progress.bytes > limits.bytes:
            rsync.interrupt(TransferStatus.FAILED, f"the outputs exceed {size(limits.bytes)}")

    rsync = Rsync(plan, link, on_progress=on_progress)
    await asyncio.to_thread(_locate_received(incoming, link).mkdir, mode=0o700, parents=True, exist_ok=True)
    try:
        return await rsync.finish()
    except RsyncMissingError as missing:
        raise StagingError(
            f"{link.node.name}: cannot fetch outputs: rsync is not installed", hint=install_hint(missing.distribution)
        ) from None


def _build_plan(folder: str, incoming: Path, options: TransferOptions) -> TransferPlan:
    return TransferPlan((folder.rstrip("/") + "/",), str(incoming / "files"), Direction.PULL, options)


def _locate_received(incoming: Path, link: MasterConnection) -> Path:
    """Return the directory that rsync writes to. It is `incoming/files/NODE`, because a pull has one for each node."""
    plan = _build_plan(folder="work", incoming=incoming, options=TransferOptions())  # any source folder would do
    return Path(rsync_command.pull_directory(plan, link.node.name))


def _make_private(folder: Path) -> None:
    """Restrict a directory to this user, because it receives unchecked files."""
    result = os.lstat(folder)
    if not stat.S_ISDIR(result.st_mode) or result.st_uid != os.geteuid():
        raise StagingError(f"{clean(str(folder), 300)} is not a directory that you own")
    os.chmod(folder, 0o700)
