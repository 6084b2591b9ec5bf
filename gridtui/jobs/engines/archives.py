"""Move inputs and outputs as tar files, for engines that cannot use `staging.Stage`. The functions block."""

from __future__ import annotations

import hashlib
import os
import shutil
import tarfile
import tempfile
import time
from collections.abc import Sequence
from pathlib import Path
from typing import IO

from ...errors import EngineError, InputError, OutputError
from ...model import clean
from ...ssh import quote
from ..model import Spec
from ..staging import scanner, snapshots
from ..staging.download import OutputLimits
from ..staging.index import format_time
from ..staging.model import InputDirectory, InputFile
from ..staging.outputs import place_outputs
from ..staging.patterns import OutputPattern, build_find_arguments, parse_patterns


def pack_inputs(spec: Spec, stream: IO[bytes]) -> None:
    """Write the snapshot, or else the current inputs, as the wrapper's `inputs.tar`. Raises InputError, or OSError for `stream`."""
    entries, sources = (
        snapshots.load(spec.snapshot) if spec.snapshot else scanner.scan_inputs(spec.inputs, scanner.DigestCache())
    )
    kind = tarfile.PAX_FORMAT if spec.project else tarfile.GNU_FORMAT  # for fractions of a second
    with tarfile.open(fileobj=stream, mode="w|", format=kind, encoding="utf-8") as archive:
        for entry in entries:
            member = tarfile.TarInfo(f"./{entry.name}")
            member.mtime = int(time.time()) if spec.project else 0
            if isinstance(entry, InputFile):
                if entry.mtime is not None:
                    member.mtime, member.pax_headers = entry.mtime // 10**9, {"mtime": format_time(entry.mtime)}
                member.mode = entry.mode
                member.size = entry.size
                _add_file(archive, member, sources[entry.digest], entry.digest)
                continue
            if isinstance(entry, InputDirectory):
                member.type = tarfile.DIRTYPE
                member.mode = entry.mode
            else:
                member.type = tarfile.SYMTYPE
                member.linkname = entry.target
            archive.addfile(member)
    stream.flush()


def _add_file(archive: tarfile.TarFile, member: tarfile.TarInfo, path: str, digest: str) -> None:
    try:
        source = open(path, "rb")  # noqa: SIM115 - write errors are not the input's fault
    except OSError as error:
        raise InputError(f"cannot read input {clean(path, 300)}: {error.strerror}") from None
    with source:
        if os.fstat(source.fileno()).st_size == member.size:
            archive.addfile(member, source)
            source.seek(0)
            if hashlib.file_digest(source, "sha256").hexdigest() == digest:
                return
    raise InputError(f"input {clean(path, 300)} was changed after the job was submitted", hint=snapshots.RESUBMIT_HINT)


def build_pack_script(patterns: Sequence[str]) -> str:
    """Return a script that prints, in `work/`, a series of tar files with at least the matching files. Check its exit status."""
    arguments = quote(*build_find_arguments(parse_patterns(patterns))[:-1])
    return f"LC_ALL=C find . {arguments} ! -type s -exec sh -c 'exec tar -cf - $(tar --no-unquote --version >/dev/null 2>&1 && echo --no-unquote) --no-recursion \"$@\"' sh {{}} +"


def unpack_outputs(stream: IO[bytes], patterns: Sequence[str], into: Path) -> Sequence[str]:
    """Extract matches from a seekable, untrusted series of tar files, as `Engine.fetch` does. Raises EngineError or OutputError."""
    if not patterns or not stream.seek(0, os.SEEK_END):
        return ()
    stream.seek(0)
    try:
        with tarfile.open(fileobj=stream, mode="r:", ignore_zeros=True, encoding="utf-8") as archive:
            members = _select_members(archive, parse_patterns(patterns))
            if not members:
                return ()
            into.mkdir(parents=True, exist_ok=True)
            with tempfile.TemporaryDirectory(prefix=".gridtui-fetch-", dir=into) as incoming:
                for name, member in members.items():
                    _extract(archive, member, Path(incoming, name))
                placed = place_outputs(Path(incoming), into, [os.fsencode(name) for name in members])
    except (tarfile.TarError, ValueError, OverflowError) as error:
        raise EngineError(f"invalid archive of outputs: {clean(str(error), 200)}") from None
    except OSError as error:
        raise OutputError(f"{clean(str(into), 300)}: {(error.strerror or str(error)).lower()}") from None
    if not placed.ok:
        raise EngineError("; ".join(placed.errors[:3]))
    return placed.names


def _select_members(archive: tarfile.TarFile, patterns: Sequence[OutputPattern]) -> dict[str, tarfile.TarInfo]:
    """Return the matching files, directories and links by name. None is below a link, so extraction cannot leave its directory."""
    limits = OutputLimits()
    seen: dict[str, tarfile.TarInfo] = {}
    members: dict[str, tarfile.TarInfo] = {}
    for entry in archive:
        member = seen[entry.name] = seen.get(entry.linkname, entry) if entry.islnk() else entry
        name = entry.name.removeprefix("./")
        if not {"", ".", ".."}.isdisjoint(name.split("/")) or not (member.isreg() or member.isdir() or member.issym()):
            continue
        if any(pattern.matches(name) for pattern in patterns):
            members[name] = member
        if len(members) > limits.files:
            raise EngineError(f"more than {limits.files} files match")
    if sum(member.size for member in members.values()) > limits.bytes:
        raise EngineError("the outputs exceed 1 TiB")
    leaves = {name for name, member in members.items() if not member.isdir()}
    return {name: member for name, member in members.items() if leaves.isdisjoint(map(str, Path(name).parents))}


def _extract(archive: tarfile.TarFile, member: tarfile.TarInfo, path: Path) -> None:
    (path if member.isdir() else path.parent).mkdir(parents=True, exist_ok=True)
    if member.issym():
        path.symlink_to(member.linkname)
    elif source := archive.extractfile(member):
        mode = 0o777 if member.mode & 0o100 else 0o666
        with source, open(path, "xb", opener=lambda name, flags: os.open(name, flags, mode)) as target:
            shutil.copyfileobj(source, target)
        os.utime(path, (time.time(), member.mtime))
