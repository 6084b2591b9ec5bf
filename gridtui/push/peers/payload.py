"""Pack the sources into a tar archive, split it into hashed parts, and build the command that installs it on a node.

rsync lists the files, so its filters apply. The archive's last member holds every file's SHA-256 in sha256sum(1) format. With small files
the archive is a multi-member gzip (RFC 1952, 2.2): headers and padding are compressed, contents only on request. 10,000 files of 4 kB would
otherwise be a fifth larger. For large files, gzip(1) would cost the nodes more than hashing does.
"""

from __future__ import annotations

import asyncio
import contextlib
import hashlib
import os
import shutil
import stat
import tarfile
import tempfile
import threading
import time
import zlib
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, field, replace
from pathlib import Path

from ...errors import InputError
from ...model import clean
from ...ssh import quote
from .. import command
from ..existing import Destination
from ..model import TransferPlan, means_contents, remote_path
from ..sources import PushSources, SourceEntry

MIN_PART_SIZE = 1 << 20
MAX_PART_SIZE = 32 << 20
"""Bytes. Each part costs a process at both ends of every link, and each link adds one part's transfer time to the total."""
MAX_PENDING_PARTS = 64
"""Parts stored on the controller until every node has them."""
_STALE_AFTER = 86400
"""Seconds after which an unmodified directory of parts is stale. A stuck broadcast ends within hours."""
_TAR_BLOCK = 512
CHUNK = 1 << 20

_MAX_TOP_NAMES = 200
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
    """The top-level names at the destination."""

    def uses_gzip(self, plan: TransferPlan) -> bool:
        return plan.options.compress or self.size < _SMALL_FILE * len(self.entries)


async def build_manifest(sources: PushSources) -> ArchiveManifest:
    """List the plan's files with rsync. Raises RelayError if a source is unreadable or contains special files."""
    try:
        return await asyncio.to_thread(_build_manifest, await sources.list_all())
    except InputError as error:
        raise RelayError(str(error)) from None


def _build_manifest(entries: Sequence[SourceEntry]) -> ArchiveManifest:
    result = ArchiveManifest([], 0, 0)
    for entry in entries:
        path = os.path.join(entry.parent, entry.name or ".")
        try:
            status = os.lstat(path)
        except OSError as error:
            raise RelayError(f"{clean(path)}: {(error.strerror or '').lower()}") from None
        kind = stat.S_IFMT(status.st_mode)
        if kind not in (stat.S_IFREG, stat.S_IFDIR, stat.S_IFLNK):
            raise RelayError(f"{clean(path)} is not a file, directory or link")
        if kind == stat.S_IFREG:
            result.files += 1
            result.size += status.st_size
        if entry.name and "/" not in entry.name and len(result.top_names) < _MAX_TOP_NAMES:
            result.top_names.append(entry.name)
        result.entries.append(ArchiveEntry(os.fsencode(path), os.fsencode(f"t/{entry.source}/{entry.name}")))
    return result


def part_size(size: int, nodes: int) -> int:
    """Return the part size in bytes. A chain of n nodes takes n - 1 parts longer than one transfer, so 3n parts add a third."""
    return max(MIN_PART_SIZE, min(MAX_PART_SIZE, -(-size // max(12, 3 * nodes))))


class ArchivePacker:
    """Writes parts to a private directory in a thread. Leaving the context removes the directory."""

    def __init__(self, plan: TransferPlan, manifest: ArchiveManifest, size: int, parent: Path | None = None) -> None:
        self._plan = plan
        self._manifest = manifest
        self.size = size
        self._gzip = manifest.uses_gzip(plan)
        self._slots = threading.Semaphore(MAX_PENDING_PARTS)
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
        self._slots.release()

    def drop(self, number: int) -> None:
        """Delete a part that all nodes have."""
        (self.directory / str(number)).unlink(missing_ok=True)
        self._slots.release()

    async def run(self, on_part: Callable[[ArchivePart], None]) -> int:
        """Pack everything and return the number of parts. `on_part` is called in the event loop. Raises RelayError."""
        loop = asyncio.get_running_loop()

        def work() -> int:
            def report(part: ArchivePart) -> None:
                loop.call_soon_threadsafe(on_part, part)

            writer = _PartWriter(self.directory, self.size, report, self._wait_for_slot)
            try:
                for data in self._stream():
                    writer.write(data)
                return writer.close()
            except OSError as error:
                raise RelayError(
                    f"{clean(str(error.filename or self.directory))}: {(error.strerror or '').lower()}"
                ) from None

        task = asyncio.ensure_future(asyncio.to_thread(work))
        try:
            return await asyncio.shield(task)
        except asyncio.CancelledError:
            self.stop()
            await asyncio.wait([task])
            if not task.cancelled():
                task.exception()
            raise

    def _wait_for_slot(self) -> None:
        self._slots.acquire()
        if self._stopped.is_set():
            raise RelayError("stopped")

    def _stream(self) -> Iterator[bytes]:
        """Yield the archive. Files may change meanwhile, so the hashes cover exactly the bytes that were read."""
        first: dict[tuple[int, int], bytes] = {}
        sums: list[bytes] = []
        pad = b""
        for entry in self._manifest.entries:
            path = entry.path.rstrip(b"/") or b"/"
            status = os.lstat(path)
            info = _build_header(entry, path, status)
            if stat.S_ISREG(status.st_mode):
                linked = self._plan.options.hard_links and status.st_nlink > 1
                other = first.setdefault((status.st_dev, status.st_ino), entry.name) if linked else entry.name
                if other != entry.name:
                    info.type, info.linkname, info.size = tarfile.LNKTYPE, os.fsdecode(other), 0
                    yield self._pack(pad + _encode_header(info))
                    pad = b""
                    continue
                hashed = hashlib.sha256()
                yield self._pack(pad + _encode_exact_time(status.st_mtime_ns) + _encode_header(info))
                yield from self._content(path, info.size, hashed)
                pad = bytes(-info.size % _TAR_BLOCK)
                sums.append(_format_checksum(hashed.hexdigest(), entry.name))
            else:
                pad += _encode_header(info)
                if len(pad) > CHUNK:
                    yield self._pack(pad)
                    pad = b""
        text = b"".join(sums)
        info = tarfile.TarInfo("sums")
        info.size = len(text)
        info.mode = 0o600
        yield self._pack(pad + _encode_header(info) + text + bytes(-len(text) % _TAR_BLOCK + 2 * _TAR_BLOCK))

    def _pack(self, data: bytes) -> bytes:
        return zlib.compress(data, 1, 31) if self._gzip else data

    def _content(self, path: bytes, size: int, hashed: hashlib._Hash) -> Iterator[bytes]:
        if not size:
            return
        level = 1 if self._plan.options.compress else 0
        compressor = zlib.compressobj(level, zlib.DEFLATED, 31) if self._gzip else None
        left = size
        with open(path, "rb", buffering=0) as file:
            while left:
                data = file.read(min(left, CHUNK))
                if not data:
                    raise RelayError(f"{clean(path)} became shorter while it was read")
                left -= len(data)
                hashed.update(data)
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
    """Splits a stream into part files."""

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
        self._buffer.append(data)
        self._buffered += len(data)
        while self._buffered >= self._size:
            whole = b"".join(self._buffer)
            self._put(whole[: self._size])
            self._buffer = [whole[self._size :]]
            self._buffered -= self._size

    def close(self) -> int:
        if self._buffered or not self._count:
            self._put(b"".join(self._buffer))
        return self._count

    def _put(self, data: bytes) -> None:
        self._wait_for_slot()
        path = self._directory / str(self._count)
        path.write_bytes(data)
        self._on_part(ArchivePart(self._count, path, len(data), hashlib.sha256(data).hexdigest()))
        self._count += 1


def _build_header(entry: ArchiveEntry, path: bytes, status: os.stat_result) -> tarfile.TarInfo:
    info = tarfile.TarInfo(os.fsdecode(entry.name.rstrip(b"/")))
    info.mode = stat.S_IMODE(status.st_mode)
    info.mtime = int(status.st_mtime)
    if stat.S_ISDIR(status.st_mode):
        info.type = tarfile.DIRTYPE
    elif stat.S_ISLNK(status.st_mode):
        info.type, info.linkname = tarfile.SYMTYPE, os.fsdecode(os.readlink(path))
    else:
        info.size = status.st_size
    return info


def _encode_header(info: tarfile.TarInfo) -> bytes:
    return info.tobuf(tarfile.GNU_FORMAT, "utf-8", "surrogateescape")


def _encode_exact_time(nanoseconds: int) -> bytes:
    """Return an extended header of pax(1) for the next file. With whole seconds, a later push could miss a change.

    The other headers are not in that format, because tar would convert their names to the node's character set.
    """
    seconds, fraction = divmod(nanoseconds, 10**9)
    if seconds < 0 or not fraction:
        return b""
    text = b" mtime=%d.%09d\n" % (seconds, fraction)
    record = b"%d%s" % (len(text) + 2, text)  # the length includes its own two digits
    info = tarfile.TarInfo("time")
    info.type = tarfile.XHDTYPE
    info.size = len(record)
    return info.tobuf(tarfile.USTAR_FORMAT) + record.ljust(_TAR_BLOCK, b"\0")


def _format_checksum(digest: str, name: bytes) -> bytes:
    """Format a sha256sum(1) line. A leading backslash marks a name with escapes."""
    escaped = name.replace(b"\\", b"\\\\").replace(b"\n", b"\\n").replace(b"\r", b"\\r")
    return (b"\\" if escaped != name else b"") + digest.encode() + b"  " + escaped + b"\n"


_MAX_LINK_DESTS = 20
"""rsync's limit on `--link-dest` directories (rsync(1))."""
_APPLY_UMASK = 'chmod -R go-w "$stage"/out/t && find "$stage"/out/t -type f -perm /6000 -exec chmod ug-s {} +'
"""Root's new files get the modes that cp(1) would give them. rsync cannot do that, because it only links them."""


def build_install_command(
    plan: TransferPlan, manifest: ArchiveManifest, found: Destination | None = None
) -> tuple[str, str]:
    """Return the destination, and shell text that moves `$stage/out` there with the same result as a direct push.

    With `--link-dest` pointing at the source, rsync links instead of copying: each file appears atomically and is written only once.
    Existing files that differ are replaced by a rename. rsync holds the same lock as in a direct push.
    """
    found = found or Destination()
    text = _build_copy_command(plan, manifest, found)
    if found.is_root and not plan.options.chmod:
        text = f"{_APPLY_UMASK} && {{ {text}; }}"
    return remote_path(plan.destination), text


def _build_copy_command(plan: TransferPlan, manifest: ArchiveManifest, found: Destination) -> str:
    wanted = found.adapt_options(replace(plan.options, more=()))
    text = [command.build_remote_command(plan), quote(*command.build_file_options(wanted), *wanted.more)]
    sources = []
    for index, source in enumerate(plan.sources):
        name = "" if means_contents(source) else quote(os.path.basename(source))
        sources.append(f'"$stage"/out/t/{index}/{name}')
        if index < _MAX_LINK_DESTS and not wanted.sparse:
            text.append(f'--link-dest="$stage"/out/t/{index}')
    destination = remote_path(plan.destination)
    if found.kept:
        # Relative names, because rsync splits each at its first `/./`, and $stage may contain one.
        tops = " ".join(f"{index}/." for index in range(len(sources)))
        names = f'(cd "$stage"/out/t && find {tops} -mindepth 1 -maxdepth 1 -print0 2>/dev/null)'
        options = quote("--recursive", "--files-from=-", *command.FILE_LIST, "--")
        return f'{names} | {" ".join(text)} {options} "$stage"/out/t/ {quote(destination)}'
    copied = " ".join([*text, "--", *sources, quote(destination)])
    moved = _build_rename_command(plan, sources[0], destination) if len(sources) == 1 and manifest.entries else ""
    can_rename = moved and not (wanted.chmod or wanted.chown or wanted.sparse)
    return f"{moved} || {copied}" if can_rename else copied


def _build_rename_command(plan: TransferPlan, source: str, destination: str) -> str:
    """Return shell text that renames a single source into place, and fails if the target exists.

    As with rsync, a directory's contents become DEST, and anything else goes into the directory DEST.
    """
    bare = destination.rstrip("/")
    if not bare or bare in (".", ".."):
        return ""
    name = plan.sources[0].rstrip("/").rsplit("/", 1)[-1]
    if source.endswith("/"):
        directory = "true"
        to = quote(bare)
    else:
        directory = f"[ -d {quote(bare)} ]"
        to = quote(f"{bare}/{name}")
    source = source.rstrip("/")
    return f"{{ {directory} && [ ! -e {to} ] && [ ! -L {to} ] && mv -nT -- {source} {to} && [ ! -e {source} ] && [ ! -L {source} ]; }} 2>/dev/null"
