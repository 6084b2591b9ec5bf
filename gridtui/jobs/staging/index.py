"""Build the index of a job's inputs: a reproducible tar archive without file contents.

Each file is a hard link to `o/<digest>`, where `o` is a symbolic link to the cache (`place.sh`). One `tar -x`, GNU or busybox, therefore
lays out 10,000 files with any names, without a process per file.

    need        one line per distinct object, for `sha256sum -c`
    twins       present if two files have the same content
    modes/0755  NUL-terminated names of the files with that mode
    times       for a project: `SECONDS.NANOSECONDS ./NAME` and NUL for each file
    tree/...    the job directory
"""

from __future__ import annotations

import gzip
import hashlib
import io
import tarfile
from collections.abc import Iterable, Mapping
from functools import cache
from importlib.resources import files

from ...ssh import quote
from .model import InputDirectory, InputEntry, InputFile, Manifest

_COMPRESS_ABOVE = 64 << 10
"""Bytes. For a smaller index, the extra process on the node costs more than compression saves."""
_GZIP = b"\x1f\x8b"
EMPTY_MANIFEST = Manifest()


@cache
def read_script(name: str) -> str:
    """Return `<name>.sh` without comments."""
    lines = files(__package__).joinpath(f"{name}.sh").read_text("utf-8").splitlines()
    return "\n".join(line for line in lines if not line.lstrip().startswith("#")) + "\n"


def build_staging_script(index: str, compressed: bool) -> str:
    """Return the script that fills the empty `work/` from the cache. The keeper runs it in the attempt directory."""
    return f"set -- {quote(index, 'z' if compressed else '')}\n{read_script('times')}{read_script('place')}"


def build_manifest(entries: Iterable[InputEntry], sources: Mapping[str, str]) -> Manifest:
    """Build the manifest. Directories must precede their contents."""
    listed = tuple(entries)
    if not listed:
        return EMPTY_MANIFEST
    content = pack_index(listed)
    digest = hashlib.sha256(content).hexdigest()
    digests = {entry.digest: entry.size for entry in listed if isinstance(entry, InputFile)}
    return Manifest(
        listed,
        dict(sources),
        {**digests, digest: len(content)},
        digest,
        content,
        build_staging_script(digest, content.startswith(_GZIP)),
    )


def pack_index(entries: Iterable[InputEntry]) -> bytes:
    needed: dict[str, None] = {}
    modes: dict[int, list[bytes]] = {}
    tree: list[tarfile.TarInfo] = [_make_directory("tree", 0o755)]
    files = 0
    times = bytearray()
    for entry in entries:
        name = f"tree/{entry.name}"
        if isinstance(entry, InputFile):
            files += 1
            needed[entry.digest] = None
            modes.setdefault(entry.mode, []).append(entry.name.encode("utf-8", "surrogateescape"))
            if entry.mtime is not None:
                times += f"{format_time(entry.mtime)} ./{entry.name}\0".encode("utf-8", "surrogateescape")
            tree.append(_make_link(name, tarfile.LNKTYPE, f"o/{entry.digest}"))
        elif isinstance(entry, InputDirectory):
            tree.append(_make_directory(name, entry.mode))
        else:
            tree.append(_make_link(name, tarfile.SYMTYPE, entry.target))
    stream = io.BytesIO()
    with tarfile.open(
        fileobj=stream, mode="w", format=tarfile.GNU_FORMAT, encoding="utf-8", errors="surrogateescape"
    ) as archive:
        _add_file(archive, "need", b"".join(f"{digest}  {digest}\n".encode() for digest in needed))
        if files > len(needed):
            _add_file(archive, "twins", b"")
        if times:
            _add_file(archive, "times", bytes(times))
        archive.addfile(_make_directory("modes", 0o700))
        for mode, names in sorted(modes.items()):
            # Relative to tree/. The ./ prevents a name from being read as an option.
            _add_file(archive, f"modes/{mode:04o}", b"".join(b"./" + name + b"\0" for name in names))
        for member in tree:
            archive.addfile(member)
    # tarfile pads to 10 kB, but two zero blocks suffice (POSIX pax(1), ustar).
    content = stream.getvalue().rstrip(b"\0")
    content += bytes(-len(content) % tarfile.BLOCKSIZE + 2 * tarfile.BLOCKSIZE)
    # The 512-byte headers are mostly zeros.
    return gzip.compress(content, 6, mtime=0) if len(content) > _COMPRESS_ABOVE else content


def format_time(nanoseconds: int) -> str:
    return f"{nanoseconds // 10**9}.{nanoseconds % 10**9:09}"


def _add_file(archive: tarfile.TarFile, name: str, content: bytes) -> None:
    member = tarfile.TarInfo(name)
    member.size = len(content)
    member.mode = 0o600
    archive.addfile(member, io.BytesIO(content))


def _make_directory(name: str, mode: int) -> tarfile.TarInfo:
    member = tarfile.TarInfo(name)
    member.type = tarfile.DIRTYPE
    member.mode = mode
    return member


def _make_link(name: str, kind: bytes, target: str) -> tarfile.TarInfo:
    member = tarfile.TarInfo(name)
    member.type = kind
    member.linkname = target
    member.mode = 0o777
    return member
