"""Build the index of a job's inputs: a reproducible tar archive without file contents.

A node's cache has each content as an object, which is named by its digest (SHA-256). In the index, each file is a hard
link to `o/<digest>`, where `o` is a symbolic link to the cache (`place.sh`). One `tar -x`, GNU or busybox, therefore
lays out 10,000 files with any names, without a process per file. The archive has these members:

    need        one line per distinct object, for `sha256sum -c`
    twins       present if two files have the same content
    modes/0755  NUL-terminated names of the files with that mode
    times       for a project: `SECONDS.NANOSECONDS ./NAME` and NUL for each file
    tree/...    the job directory
"""

from __future__ import annotations

import hashlib
import io
from collections.abc import Iterable, Mapping, Sequence
from pathlib import Path
lazy import gzip
lazy import tarfile

from ..._base.scripts import read_script, read_stripped_script
from ...ssh import quote
from .model import InputDirectory, InputEntry, InputFile, Manifest

_COMPRESS_ABOVE = 64 << 10
"""Bytes. For a smaller index, the extra process on the node costs more than compression saves."""
_GZIP_MAGIC = b"\x1f\x8b"
_FOLDER = Path(__file__).parent
EMPTY_MANIFEST = Manifest()


def read_node_script(name: str) -> str:
    """Return a shell script of this directory, without comment lines and indentation."""
    return read_stripped_script(_FOLDER / name)


def read_space_script() -> str:
    """Return space.sh, after the parts of the runner that it needs. It also works where the runner is not installed."""
    runner = _FOLDER.parent / "runner"
    return read_stripped_script(runner / "common.sh", runner / "disk.sh", _FOLDER / "space.sh")


def read_layout_script(name: str) -> str:
    """Return place.sh or data.sh, the two scripts that unpack an index. times.sh, which both need, is put first."""
    set_times = read_script(_FOLDER / "times.sh")  # the Python in it needs its indentation
    return set_times + read_node_script(name)


def build_staging_script(index: str, compressed: bool) -> str:
    """Return the script that fills a job's empty `work/` from the cache. `index` is the digest of the index.

    The keeper, the process that watches the job on its node, runs it in the attempt directory.
    """
    tar_option = "z" if compressed else ""
    # `set --` makes these two words the arguments of place.sh.
    return f"set -- {quote(index, tar_option)}\n" + read_layout_script("place.sh")


def build_manifest(entries: Iterable[InputEntry], sources: Mapping[str, str]) -> Manifest:
    """Return all that is needed to send these entries to a node. Directories must precede their contents.

    `sources` has a local path for each digest.
    """
    listed = tuple(entries)
    if not listed:
        return EMPTY_MANIFEST

    index = pack_index(listed)
    index_digest = hashlib.sha256(index).hexdigest()
    sizes = {entry.digest: entry.size for entry in listed if isinstance(entry, InputFile)}
    sizes[index_digest] = len(index)  # the index goes to the node's cache like any other object
    script = build_staging_script(index_digest, compressed=index.startswith(_GZIP_MAGIC))
    return Manifest(entries=listed, sources=dict(sources), digests=sizes, id=index_digest, index=index, text=script)


def pack_index(entries: Iterable[InputEntry]) -> bytes:
    """Return the index of these entries. A large one is compressed with gzip."""
    listed = list(entries)
    stream = io.BytesIO()
    with tarfile.open(
        fileobj=stream, mode="w", format=tarfile.GNU_FORMAT, encoding="utf-8", errors="surrogateescape"
    ) as archive:
        _add_lists(archive, [entry for entry in listed if isinstance(entry, InputFile)])
        archive.addfile(_make_directory("tree", 0o755))
        for entry in listed:
            archive.addfile(_make_tree_member(entry))

    # tarfile pads to 10 kB, but it suffices to fill the last block and add two zero blocks (POSIX pax(1), ustar).
    content = stream.getvalue().rstrip(b"\0")
    rest_of_block = -len(content) % tarfile.BLOCKSIZE
    content += bytes(rest_of_block + 2 * tarfile.BLOCKSIZE)

    if len(content) <= _COMPRESS_ABOVE:
        return content
    return gzip.compress(content, compresslevel=6, mtime=0)  # the 512-byte headers are mostly zeros


def _add_lists(archive: tarfile.TarFile, files: Sequence[InputFile]) -> None:
    """Add the members `need`, `twins`, `times` and `modes/`, which the module's docstring describes."""
    digests = dict.fromkeys(file.digest for file in files)
    # sha256sum reads lines `DIGEST  NAME`, and the name of an object is its digest.
    _add_file(archive, "need", "".join(f"{digest}  {digest}\n" for digest in digests).encode())
    if len(files) > len(digests):
        _add_file(archive, "twins", b"")

    # Names are relative to tree/. The ./ prevents a name from being read as an option.
    times = []
    names_by_mode: dict[int, list[str]] = {}
    for file in files:
        name = f"./{file.name}\0"
        names_by_mode.setdefault(file.mode, []).append(name)
        if file.mtime is not None:
            times.append(format_time(file.mtime) + " " + name)

    if times:
        _add_file(archive, "times", "".join(times).encode("utf-8", "surrogateescape"))
    archive.addfile(_make_directory("modes", 0o700))
    for mode, names in sorted(names_by_mode.items()):
        _add_file(archive, f"modes/{mode:04o}", "".join(names).encode("utf-8", "surrogateescape"))


def _make_tree_member(entry: InputEntry) -> tarfile.TarInfo:
    """Return the member for a file, a directory or a symbolic link. A file becomes a hard link to its cached object."""
    name = f"tree/{entry.name}"
    if isinstance(entry, InputFile):
        return _make_link(name, tarfile.LNKTYPE, f"o/{entry.digest}")
    if isinstance(entry, InputDirectory):
        return _make_directory(name, entry.mode)
    return _make_link(name, tarfile.SYMTYPE, entry.target)


def format_time(nanoseconds: int) -> str:
    """Return a time as `SECONDS.NANOSECONDS`."""
    seconds, fraction = divmod(nanoseconds, 10**9)
    return f"{seconds}.{fraction:09}"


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
