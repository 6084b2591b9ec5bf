"""Track and fill the input cache of one node.

Files arrive in `incoming/` and are renamed to `objects/<digest>` once their hash is verified. Concurrent requests share one rsync; later
ones share the next. Large inputs use a separate lane, so that a script does not wait for a disk image. Two controllers with the same login
wait for each other (flock) and may send the same object twice.
"""

from __future__ import annotations

import asyncio
import os
import re
import shutil
import tempfile
from collections.abc import Callable, Iterator, Mapping
from contextlib import AbstractAsyncContextManager, contextmanager, suppress
from dataclasses import dataclass, field
from pathlib import Path

from ..._base import platform
from ...errors import Cause, ConnectionLost, GridtuiError, InputError, StagingError
from ...model import Node, clean, size
from ...monitor.network import MachineStore
from ...push import TransferOptions, TransferPlan, TransferProgress, TransferResult, TransferStatus
from ...push.command import install_hint
from ...push.rsync import Rsync, RsyncMissingError
from ...ssh.masters import MasterConnection
from . import sessions
from .index import read_script
from .model import CACHE, Manifest

_PREFIX = "gridtui-stage-"

LARGE = 64 << 20
"""Transfers of at least this many bytes use the large lane."""
_DIGEST_LINE = re.compile(rb"^[0-9a-f]{64}$", re.MULTILINE)
_VERDICT_LINE = re.compile(rb"^(ok|wrong|gone) ([0-9a-f]{64})$", re.MULTILINE)
_MAX_REPLY_BYTES = 1 << 26
"""Enough to list a million objects."""
_LIST_TIMEOUT = 120.0
"""Seconds to list the cache."""
_VERIFY_TIMEOUT = 1800.0
"""Seconds to hash the received files."""
STALL_TIMEOUT = 60
"""Seconds without data before rsync aborts."""
_LOCK_TIMEOUT = 3600.0
"""Seconds to wait while another controller sends to the same node and login."""
_MIN_PROGRESS_BYTES = 8 << 20
"""Smaller transfers report no progress, because rsync then prints a line per file."""
_RATE_BYTES, _RATE_SECONDS = 32 << 20, 1.0
"""A transfer below both says more about latency than about the link's rate."""

_CONFLICT_EXITS = (2, 23, 24)
"""rsync exit statuses that occur when another controller moves the files being sent (rsync(1), EXIT VALUES). Retried once."""
ProgressCallback = Callable[[str], None]
OpenSession = Callable[[bool], AbstractAsyncContextManager[MasterConnection]]
Failures = dict[str, GridtuiError]
"""Errors by digest."""


@contextmanager
def _make_link_directory(sources: Mapping[str, str | bytes]) -> Iterator[Path]:
    """Create a temporary directory for rsync, with a link to a path or a file of bytes for each name. Blocks for 0.1 s per 10,000 links."""
    _remove_stale_directories()
    folder = Path(tempfile.mkdtemp(prefix=f"{_PREFIX}{os.getpid()}-"))
    try:
        for name, source in sources.items():
            if isinstance(source, bytes):
                (folder / name).write_bytes(source)
            else:
                (folder / name).symlink_to(source)
        yield folder
    finally:
        shutil.rmtree(folder, ignore_errors=True)


def _remove_stale_directories() -> None:
    """Remove directories left by killed processes."""
    for path in Path(tempfile.gettempdir()).glob(f"{_PREFIX}*-*"):
        pid = path.name.removeprefix(_PREFIX).split("-")[0]
        with suppress(OSError):
            if pid.isdigit() and path.lstat().st_uid == os.geteuid() and not platform.is_running(int(pid)):
                shutil.rmtree(path, ignore_errors=True)


class InputChangedError(InputError):
    """An input changed after it was hashed."""


@dataclass(slots=True)
class _UploadRequest:
    """A manifest that a caller waits for."""

    manifest: Manifest
    done: asyncio.Future[None]
    on_progress: ProgressCallback | None


@dataclass(slots=True)
class _UploadLane:
    name: str
    waiting: list[_UploadRequest] = field(default_factory=list)
    active: list[_UploadRequest] = field(default_factory=list)
    """Requests in the current batch."""
    batch: asyncio.Task[None] | None = None
    in_flight: frozenset[str] = frozenset()
    size: int = 0
    """Bytes in the current batch."""

    def report(self, text: str) -> None:
        for request in self.active:
            if request.on_progress and not request.done.done():
                request.on_progress(text)

    def on_rsync_progress(self, progress: TransferProgress) -> None:
        if progress.rate:
            self.report(f"copying inputs: {size(progress.bytes)} of {size(self.size)}, {size(progress.rate)}/s")


class NodeCache:
    """`enter(large)` opens a session on the node. `limit` is the cache size in bytes."""

    def __init__(self, enter: OpenSession, limit: int, path: str = CACHE) -> None:
        self._enter = enter
        self._limit = limit
        self._path = path
        self._known: frozenset[str] | None = None
        self._directory = ""
        self._small = _UploadLane("small")
        self._large = _UploadLane("large")

    @property
    def digests(self) -> frozenset[str]:
        """Digests known to be cached."""
        return self._known or frozenset()

    def invalidate(self) -> None:
        """List the cache again before the next transfer."""
        self._known = None

    async def send(self, manifest: Manifest, on_progress: ProgressCallback | None = None) -> None:
        """Send the missing objects of a manifest. Raises SshError, StagingError, InputChangedError."""
        missing = manifest.digests.keys() - self.digests
        if self._known is not None and not missing:
            return
        large = sum(manifest.digests[digest] for digest in missing) >= LARGE
        lane = self._large if large or missing & self._large.in_flight else self._small
        done: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        lane.waiting.append(_UploadRequest(manifest, done, on_progress))
        if lane.batch is None:
            lane.batch = asyncio.create_task(self._run_lane(lane), name=f"staging {lane.name}")
        await done

    async def close(self) -> None:
        """Cancel running transfers."""
        batches = [lane.batch for lane in (self._small, self._large) if lane.batch]
        for batch in batches:
            batch.cancel()
        await asyncio.gather(*batches, return_exceptions=True)

    async def _run_lane(self, lane: _UploadLane) -> None:
        try:
            while lane.waiting:
                lane.active = [request for request in lane.waiting if not request.done.done()]
                lane.waiting = []
                failed: Failures | GridtuiError
                try:
                    failed = await self._send_batch(lane)
                except GridtuiError as error:
                    failed = error
                if failed:
                    self.invalidate()
                for request in lane.active:
                    _resolve(request.manifest, request.done, failed)
        finally:
            lane.batch = None
            lane.in_flight = frozenset()
            for request in (*lane.active, *lane.waiting):
                request.done.cancel()
            lane.active = []
            lane.waiting = []

    async def _send_batch(self, lane: _UploadLane) -> Failures:
        async with self._enter(lane is self._large) as link:
            known = self._known
            if known is None:
                known = self._known = await self._list_objects(link)
            missing: dict[str, str | bytes] = {}
            lane.size = 0
            for manifest in (request.manifest for request in lane.active):
                for digest in manifest.digests.keys() - known - missing.keys():
                    missing[digest] = manifest.index if digest == manifest.id else manifest.sources[digest]
                    lane.size += manifest.digests[digest]
            if not missing:
                return {}
            lane.in_flight = frozenset(missing)
            with _make_link_directory(missing) as source_dir:
                stored, mismatched, transfer = await self._send_and_verify(link, lane, str(source_dir))
            if (transfer.ok or transfer.exit in _CONFLICT_EXITS) and missing.keys() - stored - mismatched:
                # Another controller may have moved them into the cache before we verified them.
                stored |= missing.keys() & await self._list_objects(link)
            if self._known is not None:
                self._known |= stored
            left = missing.keys() - stored
            return {digest: _explain_failure(link, missing[digest], digest in mismatched, transfer) for digest in left}

    async def _send_and_verify(
        self, link: MasterConnection, lane: _UploadLane, source_dir: str
    ) -> tuple[set[str], set[str], TransferResult]:
        """Send and verify. Return the stored digests, the mismatched digests and rsync's result.

        Retry once if space was freed on a full disk, or if another controller interfered.
        """
        stored: set[str] = set()
        mismatched: set[str] = set()
        for last in (False, True):
            lane.report(f"copying inputs: {size(lane.size)}")
            transfer = await self._run_rsync(link, lane, source_dir)
            if transfer.ok and transfer.literal >= (_RATE_BYTES if transfer.seconds < _RATE_SECONDS else 1 << 18):
                await asyncio.to_thread(_record_rate, link.node, transfer.literal / max(transfer.seconds, 0.01))
            if transfer.status in (TransferStatus.UNREACHABLE, TransferStatus.TIMEOUT):
                raise ConnectionLost(f"{link.node.name}: {transfer.error}")
            lane.report(f"verifying inputs: {size(lane.size)}")
            full = transfer.cause is Cause.DISK_FULL
            ok, bad, evicted = await self._verify(link, lane, full)
            stored = (stored | ok) - evicted
            mismatched = mismatched | bad
            if self._known is not None:
                self._known -= evicted
            if last or not (evicted if full else transfer.exit in _CONFLICT_EXITS):
                break
        return stored, mismatched, transfer

    async def _list_objects(self, link: MasterConnection) -> frozenset[str]:
        reply = await sessions.run_script(
            link, read_script("ask"), self._path, limit=_MAX_REPLY_BYTES, timeout=_LIST_TIMEOUT
        )
        directory, _, names = reply.output.partition(b"\n")
        if reply.code or not directory.startswith(b"/"):
            raise StagingError(f"{link.node.name}: cannot create the input cache: {reply.error or 'unexpected reply'}")
        self._directory = os.fsdecode(directory)
        return frozenset(match[0].decode() for match in _DIGEST_LINE.finditer(names))

    async def _run_rsync(self, link: MasterConnection, lane: _UploadLane, source_dir: str) -> TransferResult:
        options = TransferOptions(
            chmod="F600",
            sparse=True,
            timeout=STALL_TIMEOUT,
            wait=_LOCK_TIMEOUT,
            more=("--copy-links", "--no-owner", "--no-group", "--no-D", "--no-times", "--omit-dir-times"),
        )
        plan = TransferPlan((source_dir + "/",), f"{self._directory}/incoming/{lane.name}", options=options)
        try:
            return await Rsync(
                plan, link, on_progress=lane.on_rsync_progress if lane.size >= _MIN_PROGRESS_BYTES else None
            ).finish()
        except RsyncMissingError as missing:
            raise StagingError(
                f"{link.node.name}: cannot send inputs: rsync is not installed",
                hint=install_hint(missing.distribution),
            ) from None

    async def _verify(
        self, link: MasterConnection, lane: _UploadLane, full: bool
    ) -> tuple[set[str], set[str], set[str]]:
        """Verify received files and move them into the cache. Return the stored, mismatched and evicted digests."""
        args = f"{self._directory}/incoming/{lane.name}", *(("0", "full") if full else (str(self._limit), ""))
        reply = await sessions.run_script(
            link, read_script("settle"), *args, limit=_MAX_REPLY_BYTES, timeout=_VERIFY_TIMEOUT
        )
        if reply.code:
            raise StagingError(f"{link.node.name}: cannot store inputs: {reply.error or 'unexpected reply'}")
        verdicts: dict[bytes, set[str]] = {b"ok": set(), b"wrong": set(), b"gone": set()}
        for match in _VERDICT_LINE.finditer(reply.output):
            verdicts[match[1]].add(match[2].decode())
        return verdicts[b"ok"], verdicts[b"wrong"], verdicts[b"gone"]


def _record_rate(node: Node, rate: float) -> None:
    machines = MachineStore().refresh()
    machines.update([(node, {"rate": round((rate + (machines.get(node).rate or rate)) / 2)})])


def _resolve(manifest: Manifest, done: asyncio.Future[None], failed: Failures | GridtuiError) -> None:
    if done.done():
        return
    if isinstance(failed, GridtuiError):
        done.set_exception(failed)
        return
    for digest in manifest.digests:
        if digest in failed:
            done.set_exception(failed[digest])
            return
    done.set_result(None)


def _explain_failure(
    link: MasterConnection, source: str | bytes, mismatched: bool, transfer: TransferResult
) -> GridtuiError:
    if isinstance(source, str):
        if mismatched:
            return InputChangedError(f"input {clean(source, 300)} changed while it was sent")
        if not os.path.isfile(source):
            return InputChangedError(f"input {clean(source, 300)} no longer exists")
    # The path in the cache means nothing to the user.
    why = re.sub(r": \S*/incoming/\S*( \(and \d+ more\))?$", " for inputs", transfer.error) or "an input did not arrive"
    return StagingError(f"{link.node.name}: {why}")
