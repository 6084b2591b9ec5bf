"""Track and fill the input cache of one node.

The cache has each content as an object, which is named by its digest (SHA-256). A manifest lists the objects that a job
needs. Files arrive in `incoming/` and are renamed to `objects/<digest>` once their hash is verified. The objects of
data sets have a suffix, as in `<digest>.<suffix>`, which counts as a part of the digest in this module.

Concurrent requests share one rsync, a batch; later ones share the next. A lane is a queue of such batches. Large inputs
use a separate lane, so that a script does not wait for a disk image. Two controllers with the same login wait for each
other (flock) and may send the same object twice.

One of a manifest's objects is its index, the archive that lays out the others as files. Its digest is `manifest.id`.
`link` is the SSH connection to the node.
"""

from __future__ import annotations

import asyncio
import math
import os
import re
import shutil
import tempfile
from collections.abc import Callable, Iterable, Iterator, Mapping
from contextlib import AbstractAsyncContextManager, contextmanager, suppress
from dataclasses import dataclass, field
from pathlib import Path

from ..._base import platform
from ...errors import Cause, ConnectionLost, GridtuiError, InputError, StagingError
from ...model import Node, clean, size
from ...monitor.network import MachineStore
from ...ssh.masters import MasterConnection
from . import sessions
from .index import read_node_script, read_space_script
from .model import CACHE, Manifest, describe_progress
lazy from ...push import TransferOptions, TransferPlan, TransferProgress, TransferResult, TransferStatus
lazy from ...push.command import install_hint
lazy from ...push.rsync import Rsync, RsyncMissingError

_PREFIX = "gridtui-stage-"

LARGE = 64 << 20
"""Transfers of at least this many bytes use the large lane."""
_OBJECT_NAME = rb"[0-9a-f]{64}(?:\.[0-9a-f-]{1,30})?"
_DIGEST_LINE = re.compile(rb"^%s$" % _OBJECT_NAME, re.MULTILINE)
_VERDICT_LINE = re.compile(rb"^(ok|wrong|gone) (%s)$" % _OBJECT_NAME, re.MULTILINE)
_SPACE_LINE = re.compile(rb"^space ([0-9]{1,20}) ([0-9]{1,20})$", re.MULTILINE)
_BEGUN_LINE = re.compile(rb"^begun ([0-9]{1,18}) (%s)$" % _OBJECT_NAME, re.MULTILINE)
MIN_CHECKED_BYTES = 1 << 20
"""A smaller transfer is not worth asking for the node's free space."""
_BLOCK_BYTES = 4096
"""The usual unit in which a disk gives space to files."""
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
_RATE_SECONDS = 1.0
_RATE_BYTES_IF_SHORT = 32 << 20
_RATE_BYTES_IF_LONG = 256 << 10
"""A transfer with fewer bytes says more about latency than about the link's rate. Short means below `_RATE_SECONDS`."""
SPACE_HINT = (
    "free space there, as with `gridtui clean NODE`, or send less: see .gridtuiignore, --input and --checkpoint"
)
_CACHE_PATH_IN_ERROR = re.compile(r": \S*/incoming/\S*( \(and \d+ more\))?$")
"""Matches the end of an error of rsync, such as `: /.../incoming/small/DIGEST (and 2 more)`."""

_CONFLICT_EXITS = (2, 23, 24)
"""The exit statuses of rsync when another controller moves the files being sent (rsync(1), EXIT VALUES)."""

ProgressCallback = Callable[[str], None]
OpenSession = Callable[[bool], AbstractAsyncContextManager[MasterConnection]]
Failures = dict[str, GridtuiError]
"""Errors by digest."""
Reservations = dict[asyncio.Future[None], int]
"""The bytes that each running transfer to one node needs, by a future that is done at its end."""


@contextmanager
def _make_link_directory(sources: Mapping[str, str | bytes]) -> Iterator[Path]:
    """Yield a temporary directory for rsync, with an entry for each name in `sources`.

    A path becomes a link, and bytes become a file. Blocks for 0.1 s per 10,000 links.
    """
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
    """Remove the directories of `_make_link_directory` that this user's killed processes have left.

    Their names have the id of the process: `gridtui-stage-PID-RANDOM`.
    """
    for path in Path(tempfile.gettempdir()).glob(f"{_PREFIX}*-*"):
        pid = path.name.removeprefix(_PREFIX).split("-")[0]
        with suppress(OSError):
            if pid.isdigit() and path.lstat().st_uid == os.geteuid() and not platform.is_running(int(pid)):
                shutil.rmtree(path, ignore_errors=True)


class InputChangedError(InputError):
    """An input changed after it was hashed."""


@dataclass(frozen=True, slots=True)
class DiskSpace:
    """The space on a node's disk, as runner/disk.sh measures it."""

    free_bytes: int
    reserved_bytes: int
    """How much of the free space must be left for jobs."""

    @classmethod
    def parse(cls, output: bytes) -> DiskSpace | None:
        """Parse the line of `report_space`. Returns None if the node does not know its space."""
        if match := _SPACE_LINE.search(output):
            return cls(int(match[1]), int(match[2]))
        return None

    @property
    def usable_bytes(self) -> int:
        return max(0, self.free_bytes - self.reserved_bytes)


class NoSpaceError(StagingError):
    """A transfer was not begun, because it would fill the node's disk, and so harm the jobs that run there."""

    cause = Cause.DISK_FULL

    def __init__(self, node: str, needed_bytes: int, space: DiskSpace) -> None:
        free = f"{size(space.free_bytes)} free, {size(space.reserved_bytes)} must stay free"
        super().__init__(f"{node}: no space left for the inputs ({size(needed_bytes)} needed, {free})", hint=SPACE_HINT)
        self.missing_bytes = needed_bytes + space.reserved_bytes - space.free_bytes


@dataclass(slots=True)
class _UploadRequest:
    """A manifest that a caller waits for."""

    manifest: Manifest
    done: asyncio.Future[None]
    on_progress: ProgressCallback | None


@dataclass(slots=True)
class _UploadLane:
    """A queue of requests, which are sent in batches, one batch at a time."""

    name: str
    waiting: list[_UploadRequest] = field(default_factory=list)
    active: list[_UploadRequest] = field(default_factory=list)
    """Requests in the current batch."""
    batch: asyncio.Task[None] | None = None
    """The task that sends the batches, while there are any."""
    in_flight: frozenset[str] = frozenset()
    """The digests that are being sent."""
    size: int = 0
    """Bytes in the current batch."""

    def report(self, text: str) -> None:
        """Tell the callers who still wait for the current batch about its progress."""
        for request in self.active:
            if request.on_progress and not request.done.done():
                request.on_progress(text)

    def on_rsync_progress(self, progress: TransferProgress) -> None:
        if progress.rate:
            seconds = progress.bytes / progress.rate
            self.report(describe_progress("copying inputs", progress.bytes, self.size, seconds))


class NodeCache:
    """The input cache of one login on one node.

    `enter(is_large)` opens a session on the node, for the large lane or the small one. `limit` is the cache's size in
    bytes, and `path` is where it is, relative to the login's state directory. A node's caches share `reservations`.
    """

    def __init__(
        self, enter: OpenSession, limit: int, path: str = CACHE, reservations: Reservations | None = None
    ) -> None:
        self._enter = enter
        self._reservations = {} if reservations is None else reservations
        self._limit = limit
        self._path = path
        self._known: frozenset[str] | None = None
        """The digests that the node has, or None if we must ask it."""
        self._directory = ""
        """The cache's absolute path, once the node has told us."""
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

        is_large = sum(manifest.digests[digest] for digest in missing) >= LARGE
        # If the large lane is sending one of the objects, wait there, so that it is not sent twice.
        waits_for_large = not missing.isdisjoint(self._large.in_flight)
        lane = self._large if is_large or waits_for_large else self._small

        done: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        lane.waiting.append(_UploadRequest(manifest, done, on_progress))
        if lane.batch is None:
            lane.batch = asyncio.create_task(self._run_lane(lane), name=f"staging {lane.name}")
        await done

    async def trim(self) -> None:
        """Shrink the cache to its limit, after contents have arrived another way. Raises SshError or StagingError."""
        async with self._enter(False) as link:
            await self._list_objects(link)
            await self._verify(link, self._small, full=False)
        self.invalidate()

    async def close(self) -> None:
        """Cancel running transfers."""
        batches = [lane.batch for lane in (self._small, self._large) if lane.batch]
        for batch in batches:
            batch.cancel()
        await asyncio.gather(*batches, return_exceptions=True)

    async def _run_lane(self, lane: _UploadLane) -> None:
        """Send batches until no request waits, and give each request its result."""
        try:
            while lane.waiting:
                lane.active = [request for request in lane.waiting if not request.done.done()]
                lane.waiting = []
                failed: Failures | GridtuiError  # the errors of single objects, or one error for the whole batch
                try:
                    failed = await self._send_batch(lane)
                except GridtuiError as error:
                    failed = error
                if failed:  # we can no longer be sure what the node has
                    self.invalidate()
                for request in lane.active:
                    _resolve(request.manifest, request.done, failed)
        finally:
            lane.batch = None
            lane.in_flight = frozenset()
            # After a cancellation or an unexpected error, no caller may be left waiting.
            # `cancel` does nothing to a request that already has its result.
            for request in (*lane.active, *lane.waiting):
                request.done.cancel()
            lane.active = []
            lane.waiting = []

    async def _send_batch(self, lane: _UploadLane) -> Failures:
        """Send what the lane's active requests need and the node lacks. Returns the errors by digest."""
        is_large = lane is self._large
        async with self._enter(is_large) as link:
            if self._known is None:
                self._known = await self._list_objects(link)
            missing, needed_bytes = await self._plan_batch(link, lane)
            if not missing:
                return {}

            lane.in_flight = frozenset(missing)
            with self._reserve(needed_bytes), _make_link_directory(missing) as source_dir:
                stored, mismatched, transfer = await self._send_and_verify(link, lane, str(source_dir))

            unexplained = missing.keys() - stored - mismatched
            if unexplained and (transfer.ok or transfer.exit in _CONFLICT_EXITS):
                # Another controller may have moved them into the cache before we verified them.
                stored |= missing.keys() & await self._list_objects(link)
            if self._known is not None:  # another task may have called `invalidate` during the transfer
                self._known |= stored

            failed = missing.keys() - stored
            return {
                digest: _explain_failure(link, missing[digest], digest in mismatched, transfer) for digest in failed
            }

    async def _plan_batch(self, link: MasterConnection, lane: _UploadLane) -> tuple[Mapping[str, str | bytes], int]:
        """Return the sources of the objects to send, and the space that they need. Sets the lane's size.

        If they do not fit, this waits for other transfers. Then the input cache gives up its old objects; those of
        other caches are still in use. Raises NoSpaceError if that does not help.
        """
        may_evict = self._path == CACHE
        while True:
            missing, sizes = _collect_missing(lane.active, self.digests)
            lane.size = sum(sizes.values())
            if lane.size < MIN_CHECKED_BYTES:
                return missing, 0

            # What a transfer writes while we measure is in neither number, unless we note it before.
            others = dict(self._reservations)
            needed_bytes, space = await self._measure_space(link, lane, missing, sizes)
            others |= self._reservations
            if space is None or needed_bytes + sum(others.values()) <= space.usable_bytes:
                return missing, needed_bytes

            if needed_bytes <= space.usable_bytes:
                lane.report("waiting for another transfer, because the space is not enough for both")
                await asyncio.wait(others, return_when=asyncio.FIRST_COMPLETED)
            elif may_evict:
                may_evict = False
                await self._verify(link, lane, full=True)
                self._known = await self._list_objects(link)
            else:
                raise NoSpaceError(link.node.name, needed_bytes, space)

    async def _measure_space(
        self, link: MasterConnection, lane: _UploadLane, sources: Mapping[str, str | bytes], sizes: Mapping[str, int]
    ) -> tuple[int, DiskSpace | None]:
        """Return the bytes that these objects need on the node, and its space, or None if that is unknown."""
        needed_bytes = await asyncio.to_thread(estimate_space, sources, sizes)
        incoming = f"{self._directory}/incoming/{lane.name}"
        reply = await sessions.run_script(
            link, read_space_script(), incoming, str(needed_bytes), limit=_MAX_REPLY_BYTES, timeout=_LIST_TIMEOUT
        )
        for kilobytes, digest in _BEGUN_LINE.findall(reply.output):
            if digest.decode() in sources:  # rsync resumes this one
                needed_bytes -= int(kilobytes) * 1024
        return max(0, needed_bytes), DiskSpace.parse(reply.output)

    @contextmanager
    def _reserve(self, needed_bytes: int) -> Iterator[None]:
        """Keep the other transfers to this node from counting on so much space."""
        ended: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        self._reservations[ended] = needed_bytes
        try:
            yield
        finally:
            del self._reservations[ended]
            ended.set_result(None)

    async def _send_and_verify(
        self, link: MasterConnection, lane: _UploadLane, source_dir: str
    ) -> tuple[set[str], set[str], TransferResult]:
        """Send the objects in `source_dir`, and have the node check their hashes.

        Return the digests that were stored, those whose content had another hash, and rsync's last result.

        During the check, the node also deletes ("evicts") objects to make room. The transfer is repeated once if that
        has freed space on a full disk, or if another controller has moved the files that were being sent.
        """
        stored: set[str] = set()
        mismatched: set[str] = set()
        for _ in range(2):
            lane.report(f"copying inputs: {size(lane.size)}")
            transfer = await self._run_rsync(link, lane, source_dir)
            if _shows_rate(transfer):
                sent_bytes = transfer.literal
                await asyncio.to_thread(record_rate, link.node, sent_bytes / max(transfer.seconds, 0.01))
            if transfer.status in (TransferStatus.UNREACHABLE, TransferStatus.TIMEOUT):
                raise ConnectionLost(f"{link.node.name}: {transfer.error}")

            lane.report(f"verifying inputs: {size(lane.size)}")
            is_disk_full = transfer.cause is Cause.DISK_FULL
            intact, wrong, evicted = await self._verify(link, lane, is_disk_full)
            stored = (stored | intact) - evicted
            mismatched |= wrong
            if self._known is not None:  # another task may have called `invalidate` during the transfer
                self._known -= evicted

            retry_may_help = bool(evicted) if is_disk_full else transfer.exit in _CONFLICT_EXITS
            if not retry_may_help:
                break
        return stored, mismatched, transfer

    async def _list_objects(self, link: MasterConnection) -> frozenset[str]:
        """Return the digests that the node has, and note where its cache is. Creates the cache if needed."""
        reply = await sessions.run_script(
            link, read_node_script("ask.sh"), self._path, limit=_MAX_REPLY_BYTES, timeout=_LIST_TIMEOUT
        )
        # The output has the cache's absolute path, and then one digest per line.
        directory, _, names = reply.output.partition(b"\n")
        if reply.code or not directory.startswith(b"/"):
            reason = reply.error or "unexpected reply"
            raise StagingError(f"{link.node.name}: cannot create the input cache: {reason}")
        self._directory = os.fsdecode(directory)
        return frozenset(match[0].decode() for match in _DIGEST_LINE.finditer(names))

    async def _run_rsync(self, link: MasterConnection, lane: _UploadLane, source_dir: str) -> TransferResult:
        """Copy the files that the links in `source_dir` lead to into the lane's incoming directory."""
        options = TransferOptions(
            chmod="F600",  # F means files
            sparse=True,
            timeout=STALL_TIMEOUT,
            wait=_LOCK_TIMEOUT,
            more=("--copy-links", "--no-owner", "--no-group", "--no-D", "--no-times", "--omit-dir-times"),
        )
        plan = TransferPlan((source_dir + "/",), f"{self._directory}/incoming/{lane.name}", options=options)
        on_progress = lane.on_rsync_progress if lane.size >= _MIN_PROGRESS_BYTES else None
        try:
            return await Rsync(plan, link, on_progress=on_progress).finish()
        except RsyncMissingError as missing:
            raise StagingError(
                f"{link.node.name}: cannot send inputs: rsync is not installed",
                hint=install_hint(missing.distribution),
            ) from None

    async def _verify(
        self, link: MasterConnection, lane: _UploadLane, full: bool
    ) -> tuple[set[str], set[str], set[str]]:
        """Verify received files and move them into the cache. Return the stored, mismatched and evicted digests.

        If the node's disk is `full`, this evicts as much as possible.
        """
        incoming = f"{self._directory}/incoming/{lane.name}"
        # settle.sh takes the directory, the size to which it shrinks the cache, and whether the disk is full.
        arguments = [incoming, "0", "full"] if full else [incoming, str(self._limit), ""]
        reply = await sessions.run_script(
            link, read_node_script("settle.sh"), *arguments, limit=_MAX_REPLY_BYTES, timeout=_VERIFY_TIMEOUT
        )
        if reply.code:
            reason = reply.error or "unexpected reply"
            raise StagingError(f"{link.node.name}: cannot store inputs: {reason}")

        verdicts: dict[bytes, set[str]] = {b"ok": set(), b"wrong": set(), b"gone": set()}
        for verdict, digest in _VERDICT_LINE.findall(reply.output):
            verdicts[verdict].add(digest.decode())
        return verdicts[b"ok"], verdicts[b"wrong"], verdicts[b"gone"]


def _collect_missing(
    requests: Iterable[_UploadRequest], known: frozenset[str]
) -> tuple[dict[str, str | bytes], dict[str, int]]:
    """Return the sources and the sizes of the objects that the requests need and that are not `known`, by digest.

    A source is a local path, or the content itself for a manifest's index.
    """
    missing: dict[str, str | bytes] = {}
    sizes = {}
    for request in requests:
        manifest = request.manifest
        for digest in manifest.digests.keys() - known - missing.keys():
            missing[digest] = manifest.index if digest == manifest.id else manifest.sources[digest]
            sizes[digest] = manifest.digests[digest]
    return missing, sizes


def estimate_space(sources: Mapping[str, str | bytes], sizes: Mapping[str, int]) -> int:
    """Return the bytes that objects will take on a node. The holes of large sparse files take none. Blocks."""
    total_bytes = 0
    for digest, source in sources.items():
        file_bytes = sizes[digest]
        if file_bytes >= LARGE and isinstance(source, str):
            with suppress(OSError):
                file_bytes = min(file_bytes, os.stat(source).st_blocks * 512)
        total_bytes += math.ceil(file_bytes / _BLOCK_BYTES) * _BLOCK_BYTES
    return total_bytes


def _shows_rate(transfer: TransferResult) -> bool:
    """Whether a transfer has succeeded, and was large enough to tell how fast the link is."""
    min_bytes = _RATE_BYTES_IF_SHORT if transfer.seconds < _RATE_SECONDS else _RATE_BYTES_IF_LONG
    sent_bytes = transfer.literal  # without what the node already had
    return transfer.ok and sent_bytes >= min_bytes


def record_rate(node: Node, rate: float) -> None:
    """Remember how fast the link to a node is: the mean of `rate` and the stored rate, in bytes per second."""
    machines = MachineStore().refresh()
    previous = machines.get(node).rate or rate
    machines.update([(node, {"rate": round((rate + previous) / 2)})])


def _resolve(manifest: Manifest, done: asyncio.Future[None], failed: Failures | GridtuiError) -> None:
    """Complete a request: with the batch's error, with that of one of its own objects, or successfully."""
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
    """Return the error for an object that the node has not stored. `mismatched` means that its hash was wrong.

    `source` is the object's local path, or the content itself for an index.
    """
    if isinstance(source, str):
        if mismatched:
            return InputChangedError(f"input {clean(source, 300)} has changed since it was read")
        if not os.path.isfile(source):
            return InputChangedError(f"input {clean(source, 300)} no longer exists")
    # The path in the cache means nothing to the user, so it is replaced. For example,
    # `no space left on device: /.../incoming/small/DIGEST` becomes `no space left on device for inputs`.
    reason = _CACHE_PATH_IN_ERROR.sub(" for inputs", transfer.error) or "an input did not arrive"
    message = f"{link.node.name}: {reason}"
    if transfer.cause is Cause.DISK_FULL:
        return StagingError(message, hint=SPACE_HINT, cause=Cause.DISK_FULL)
    return StagingError(message)
