"""Pack the sources of a broadcast into a tar archive, and split it into parts, each with its own hash.

rsync lists the files, so its filters apply. The files of source number N are below `t/N/` in the archive. Its last
member, `sums`, holds every file's SHA-256 in the format of sha256sum(1).

With small files, the archive is a multi-member gzip (RFC 1952, 2.2). Headers and padding are compressed, and contents
only on request. 10,000 files of 4 kB would otherwise be a fifth larger. For large files, gzip(1) would cost the nodes
more than hashing does.
"""

from __future__ import annotations

import asyncio
import contextlib
import hashlib
import math
import os
import shutil
import stat
import tarfile
import tempfile
import threading
import time
import zlib
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, field
from pathlib import Path

from ...errors import InputError
from ...model import clean
from ..model import TransferPlan
from ..sources import PushSources, SourceEntry

MIN_PART_SIZE = 1 << 20
MAX_PART_SIZE = 32 << 20
"""The limits of a part's size in bytes.

Small parts are costly, because each needs a process at both ends of every link. Large parts are slow, because each link
adds one part's transfer time to the total.
"""
MAX_PENDING_PARTS = 64
"""Parts stored on the controller until every node has them."""
_STALE_AFTER = 86400
"""Seconds after which an unmodified directory of parts is stale. A stuck broadcast ends within hours."""
_TAR_BLOCK = 512
CHUNK = 1 << 20
"""Bytes that are read or collected at once."""
_GZIP_FORMAT = 31
"""The value of zlib's `wbits` that produces the gzip format."""

_MAX_TOP_NAMES = 200
"""These names go into a command line, so their number is limited."""
_SMALL_FILE = 64 << 10
"""The mean file size in bytes below which headers are worth compressing."""


class RelayError(Exception):
    """Nodes cannot relay the data, so it must be sent directly. The message gives the reason."""


@dataclass(frozen=True, slots=True)
class ArchiveEntry:
    """A local path and its name in the archive."""

    path: bytes
    name: bytes


@dataclass(frozen=True, slots=True)
class ArchivePart:
    """A complete part of the archive. `digest` is its SHA-256 in hexadecimal."""

    number: int
    path: Path
    size: int
    digest: str


@dataclass(slots=True)
class ArchiveManifest:
    """The files that a plan covers."""

    entries: list[ArchiveEntry]
    size: int
    """Bytes of content."""
    files: int
    top_names: list[str] = field(default_factory=list)
    """The top-level names at the destination. A node checks them to see whether it has some of the data."""

    def uses_gzip(self, plan: TransferPlan) -> bool:
        """Whether the archive is compressed: on request, or because its files are small on average."""
        return plan.options.compress or self.size < _SMALL_FILE * len(self.entries)


async def build_manifest(sources: PushSources) -> ArchiveManifest:
    """List the plan's files with rsync. Raises RelayError if a source is unreadable or contains special files."""
    try:
        return await asyncio.to_thread(_build_manifest, await sources.list_all())
    except InputError as error:
        raise RelayError(str(error)) from None


def _build_manifest(entries: Sequence[SourceEntry]) -> ArchiveManifest:
    """Count the entries' files and bytes, and give each entry its name in the archive. Blocks. Raises RelayError."""
    manifest = ArchiveManifest(entries=[], size=0, files=0)
    for entry in entries:
        path = os.path.join(entry.parent, entry.name or ".")  # a source such as `site/` has the empty name
        try:
            status = os.lstat(path)
        except OSError as error:
            raise _build_file_error(path, error) from None

        kind = stat.S_IFMT(status.st_mode)
        if kind not in (stat.S_IFREG, stat.S_IFDIR, stat.S_IFLNK):
            raise RelayError(f"{clean(path)} is not a file, directory or link")
        if kind == stat.S_IFREG:
            manifest.files += 1
            manifest.size += status.st_size

        is_top_level = entry.name and "/" not in entry.name
        if is_top_level and len(manifest.top_names) < _MAX_TOP_NAMES:
            manifest.top_names.append(entry.name)
        source_number = entry.source
        name_in_archive = f"t/{source_number}/{entry.name}"
        manifest.entries.append(ArchiveEntry(os.fsencode(path), os.fsencode(name_in_archive)))
    return manifest


def _build_file_error(path: str, error: OSError) -> RelayError:
    reason = (error.strerror or "").lower()
    return RelayError(f"{clean(path)}: {reason}")


def part_size(size: int, nodes: int) -> int:
    """Return the bytes per part, for `size` bytes of data and this number of nodes.

    The nodes form a chain, in which each forwards a part only when it is complete. So n nodes need longer than one
    transfer, by the time for n - 1 parts. With 3n parts, that adds only a third.
    """
    wanted_parts = max(12, 3 * nodes)
    wanted_size = math.ceil(size / wanted_parts)
    return max(MIN_PART_SIZE, min(MAX_PART_SIZE, wanted_size))


class ArchivePacker:
    """Writes the archive in parts of `size` bytes to a private directory in `parent`, in a thread.

    Leaving the context removes the directory.
    """

    def __init__(self, plan: TransferPlan, manifest: ArchiveManifest, size: int, parent: Path | None = None) -> None:
        self._plan = plan
        self._manifest = manifest
        self.size = size
        self._gzip = manifest.uses_gzip(plan)
        self._slots = threading.Semaphore(MAX_PENDING_PARTS)
        """Each stored part holds a slot, so the thread waits while the nodes lag behind."""
        self._stopped = threading.Event()
        _remove_stale(parent or Path(tempfile.gettempdir()))
        self.directory = Path(tempfile.mkdtemp(prefix="gridtui-peers-", dir=parent))

    def __enter__(self) -> ArchivePacker:
        return self

    def __exit__(self, *ignored: object) -> None:
        self.stop()
        shutil.rmtree(self.directory, ignore_errors=True)

    def stop(self) -> None:
        """Ask the thread to exit."""
        self._stopped.set()
        self._slots.release()  # it may be waiting for a slot

    def drop(self, number: int) -> None:
        """Delete a part that all nodes have."""
        (self.directory / str(number)).unlink(missing_ok=True)
        self._slots.release()

    async def run(self, on_part: Callable[[ArchivePart], None]) -> int:
        """Pack everything and return the number of parts. `on_part` is called in the event loop. Raises RelayError."""
        loop = asyncio.get_running_loop()

        def report_from_thread(part: ArchivePart) -> None:
            loop.call_soon_threadsafe(on_part, part)

        task = asyncio.ensure_future(asyncio.to_thread(self._write_parts, report_from_thread))
        try:
            return await asyncio.shield(task)
        except asyncio.CancelledError:
            # A thread cannot be cancelled. Wait for it, so that it no longer writes when the directory is removed.
            self.stop()
            await asyncio.wait([task])
            if not task.cancelled():
                task.exception()  # asyncio would log an exception that nobody has fetched
            raise

    def _write_parts(self, on_part: Callable[[ArchivePart], None]) -> int:
        """Write the whole archive, and return the number of parts. Runs in the thread. Raises RelayError."""
        writer = _PartWriter(self.directory, self.size, on_part, self._wait_for_slot)
        try:
            for data in self._stream():
                writer.write(data)
            return writer.close()
        except OSError as error:
            raise _build_file_error(str(error.filename or self.directory), error) from None

    def _wait_for_slot(self) -> None:
        """Block until another part may be stored. Raises RelayError after `stop`."""
        self._slots.acquire()
        if self._stopped.is_set():
            raise RelayError("stopped")

    def _stream(self) -> Iterator[bytes]:
        """Yield the archive. Files may change meanwhile, so the hashes cover exactly the bytes that were read."""
        name_by_inode: dict[tuple[int, int], bytes] = {}
        checksums: list[bytes] = []
        # Padding and headers wait here for the next file's header, so that they are compressed together.
        pending = b""

        for entry in self._manifest.entries:
            path = entry.path.rstrip(b"/") or b"/"  # with a trailing slash, `lstat` would follow a symbolic link
            status = os.lstat(path)
            header = _build_header(entry, path, status)

            if not stat.S_ISREG(status.st_mode):  # a directory or a symbolic link has no content
                pending += _encode_header(header)
                if len(pending) > CHUNK:
                    yield self._pack(pending)
                    pending = b""
                continue

            if self._plan.options.hard_links and status.st_nlink > 1:
                inode = (status.st_dev, status.st_ino)
                first_name = name_by_inode.setdefault(inode, entry.name)
                if first_name != entry.name:  # the archive already has this file under another name
                    yield self._pack(pending + _encode_hard_link(header, first_name))
                    pending = b""
                    continue

            digest = hashlib.sha256()
            yield self._pack(pending + _encode_exact_time(status.st_mtime_ns) + _encode_header(header))
            yield from self._read_content(path, header.size, digest)
            pending = _build_padding(header.size)
            checksums.append(_format_checksum(digest.hexdigest(), entry.name))

        yield self._pack(pending + _encode_ending(b"".join(checksums)))

    def _pack(self, data: bytes) -> bytes:
        """Return the data as one gzip member if the archive is compressed, and otherwise as it is."""
        if not self._gzip:
            return data
        return zlib.compress(data, zlib.Z_BEST_SPEED, _GZIP_FORMAT)

    def _read_content(self, path: bytes, size: int, digest: hashlib._Hash) -> Iterator[bytes]:
        """Yield `size` bytes of a file in the archive's format, and add them to `digest`. Raises RelayError."""
        if not size:
            return
        compressor = None
        if self._gzip:  # then the content must be a gzip member too, even if it is not to be compressed
            level = zlib.Z_BEST_SPEED if self._plan.options.compress else zlib.Z_NO_COMPRESSION
            compressor = zlib.compressobj(level, zlib.DEFLATED, _GZIP_FORMAT)

        remaining = size
        with open(path, "rb", buffering=0) as file:
            while remaining:
                data = file.read(min(remaining, CHUNK))
                if not data:
                    raise RelayError(f"{clean(path)} became shorter while it was read")
                remaining -= len(data)
                digest.update(data)
                yield compressor.compress(data) if compressor else data
        if compressor:
            yield compressor.flush()


def _remove_stale(parent: Path) -> None:
    """Remove this user's stale part directories, which a killed controller leaves behind."""
    for directory in parent.glob("gridtui-peers-????????"):
        with contextlib.suppress(OSError):
            status = os.lstat(directory)
            is_own = stat.S_ISDIR(status.st_mode) and status.st_uid == os.geteuid()
            if is_own and status.st_mtime < time.time() - _STALE_AFTER:
                shutil.rmtree(directory, ignore_errors=True)


class _PartWriter:
    """Splits a stream into files of `size` bytes, which are named 0, 1, 2 and so on."""

    def __init__(
        self, directory: Path, size: int, on_part: Callable[[ArchivePart], None], wait_for_slot: Callable[[], None]
    ) -> None:
        self._directory = directory
        self._size = size
        self._on_part = on_part
        self._wait_for_slot = wait_for_slot
        self._count = 0
        self._buffer: list[bytes] = []
        self._buffered = 0

    def write(self, data: bytes) -> None:
        """Add data, and write every part that it completes."""
        self._buffer.append(data)
        self._buffered += len(data)
        while self._buffered >= self._size:
            whole = b"".join(self._buffer)
            self._put(whole[: self._size])
            self._buffer = [whole[self._size :]]
            self._buffered -= self._size

    def close(self) -> int:
        """Write the last part, and return the number of parts. There is always at least one."""
        if self._buffered or not self._count:
            self._put(b"".join(self._buffer))
        return self._count

    def _put(self, data: bytes) -> None:
        """Write the next part as soon as there is room for it, and report it."""
        self._wait_for_slot()
        path = self._directory / str(self._count)
        path.write_bytes(data)
        digest = hashlib.sha256(data).hexdigest()
        self._on_part(ArchivePart(self._count, path, len(data), digest))
        self._count += 1


def _build_header(entry: ArchiveEntry, path: bytes, status: os.stat_result) -> tarfile.TarInfo:
    """Return the tar header for a directory, symbolic link or regular file. It names no owner."""
    info = tarfile.TarInfo(os.fsdecode(entry.name.rstrip(b"/")))
    info.mode = stat.S_IMODE(status.st_mode)
    info.mtime = int(status.st_mtime)
    if stat.S_ISDIR(status.st_mode):
        info.type = tarfile.DIRTYPE
    elif stat.S_ISLNK(status.st_mode):
        info.type = tarfile.SYMTYPE
        info.linkname = os.fsdecode(os.readlink(path))
    else:
        info.size = status.st_size
    return info


def _encode_header(info: tarfile.TarInfo) -> bytes:
    return info.tobuf(tarfile.GNU_FORMAT, "utf-8", "surrogateescape")


def _encode_hard_link(info: tarfile.TarInfo, first_name: bytes) -> bytes:
    """Turn a file's header into that of a hard link to an earlier member, and encode it."""
    info.type = tarfile.LNKTYPE
    info.linkname = os.fsdecode(first_name)
    info.size = 0
    return _encode_header(info)


def _encode_ending(checksums: bytes) -> bytes:
    """Return the last member, `sums`, and the two empty blocks that end a tar archive."""
    info = tarfile.TarInfo("sums")
    info.size = len(checksums)
    info.mode = 0o600
    return _encode_header(info) + checksums + _build_padding(info.size) + bytes(2 * _TAR_BLOCK)


def _build_padding(size: int) -> bytes:
    """Return the zeros that fill the last tar block of a content with this size."""
    return bytes(-size % _TAR_BLOCK)


def _encode_exact_time(nanoseconds: int) -> bytes:
    """Return a pax(1) header with the next file's exact time, or nothing for a whole second or a time before 1970.

    A normal tar header has only whole seconds, with which a later push could miss a change. We use the pax format only
    for the time, because tar would convert file names in it to the node's character set.
    """
    seconds, fraction = divmod(nanoseconds, 10**9)
    if seconds < 0 or not fraction:
        return b""
    # A record is `LENGTH mtime=SECONDS.NANOSECONDS`, such as `30 mtime=1600000000.123456789`.
    text = b" mtime=%d.%09d\n" % (seconds, fraction)
    record = b"%d%s" % (len(text) + 2, text)  # the length includes its own two digits
    info = tarfile.TarInfo("time")
    info.type = tarfile.XHDTYPE
    info.size = len(record)
    return info.tobuf(tarfile.USTAR_FORMAT) + record.ljust(_TAR_BLOCK, b"\0")


def _format_checksum(digest: str, name: bytes) -> bytes:
    """Format a sha256sum(1) line. A leading backslash marks a name with escapes."""
    escaped = name.replace(b"\\", b"\\\\").replace(b"\n", b"\\n").replace(b"\r", b"\\r")
    prefix = b"\\" if escaped != name else b""
    return prefix + digest.encode() + b"  " + escaped + b"\n"
