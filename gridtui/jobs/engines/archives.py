"""Move a job's inputs and outputs as tar files, for engines that cannot use `staging.Stage`.

The functions block. A *snapshot* is the copy of a job's inputs that was taken when it was submitted. A *series* of tar
files is several of them, one after the other in the same stream.
"""

from __future__ import annotations

import hashlib
import os
import shutil
import stat
import tarfile
import tempfile
import time
from collections.abc import Sequence
from pathlib import Path
from typing import IO

from ..._base.scripts import read_stripped_script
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

PACK_SCRIPT = Path(__file__).with_name("pack.sh")
"""It defines the shell function `gt_pack`."""
_NANOSECONDS = 10**9


def pack_inputs(spec: Spec, stream: IO[bytes]) -> None:
    """Write a job's snapshot, or else its current inputs, to `stream` as a tar file.

    The script that wraps the job on its node gets that as `inputs.tar`.
    Raises InputError, or OSError if `stream` cannot be written.
    """
    if spec.snapshot:
        entries, paths_by_digest = snapshots.load(spec.snapshot)
    else:
        entries, paths_by_digest = scanner.scan_inputs(spec.inputs, scanner.DigestCache())

    # A project's files keep their times, and only PAX has fractions of a second.
    tar_format = tarfile.PAX_FORMAT if spec.project else tarfile.GNU_FORMAT
    with tarfile.open(fileobj=stream, mode="w|", format=tar_format, encoding="utf-8") as archive:
        for entry in entries:
            member = tarfile.TarInfo(f"./{entry.name}")
            member.mtime = int(time.time()) if spec.project else 0  # `_add_file` sets the real time, if known
            if isinstance(entry, InputFile):
                _add_file(archive, member, entry, paths_by_digest[entry.digest])
            elif isinstance(entry, InputDirectory):
                member.type = tarfile.DIRTYPE
                member.mode = entry.mode
                archive.addfile(member)
            else:  # a symbolic link
                member.type = tarfile.SYMTYPE
                member.linkname = entry.target
                archive.addfile(member)
    stream.flush()


def _add_file(archive: tarfile.TarFile, member: tarfile.TarInfo, entry: InputFile, path: str) -> None:
    """Add the file at `path` as `member`. Raises InputError if it is unreadable, or no longer matches `entry`."""
    member.mode = entry.mode
    member.size = entry.size
    if entry.mtime is not None:
        member.mtime = entry.mtime // _NANOSECONDS
        member.pax_headers = {"mtime": format_time(entry.mtime)}

    # Only the opening is in this `try`. An error in writing the archive must not be blamed on the input.
    try:
        source = open(path, "rb")  # noqa: SIM115 - the `with` below closes it
    except OSError as error:
        shown_path = clean(path, 300)
        raise InputError(f"cannot read input {shown_path}: {error.strerror}") from None

    has_same_hash = False
    with source:
        has_same_size = os.fstat(source.fileno()).st_size == member.size
        if has_same_size:
            archive.addfile(member, source)
            source.seek(0)
            has_same_hash = hashlib.file_digest(source, "sha256").hexdigest() == entry.digest
    if not (has_same_size and has_same_hash):
        shown_path = clean(path, 300)
        raise InputError(f"input {shown_path} was changed after the job was submitted", hint=snapshots.RESUBMIT_HINT)


def build_pack_script(patterns: Sequence[str]) -> str:
    """Return a script that prints a series of tar files with at least the files that match the patterns.

    Run it in the job's directory `work/`, and check its exit status. It has several lines.
    """
    return read_stripped_script(PACK_SCRIPT) + build_pack_command(patterns)


def build_pack_command(patterns: Sequence[str]) -> str:
    """Return the call of `gt_pack` (see pack.sh) that packs at least the files that match the patterns."""
    # The last argument is -print0, and `gt_pack` has an action of its own.
    *selection, _ = build_find_arguments(parse_patterns(patterns))
    return "gt_pack " + quote(*selection)


def unpack_outputs(stream: IO[bytes], patterns: Sequence[str], into: Path) -> Sequence[str]:
    """Extract the matching files from an untrusted series of tar files, and return their names like `Engine.fetch`.

    The files go to the directory `into`. `stream` must be seekable. Raises EngineError or OutputError.
    """
    if not patterns:
        return ()
    size = stream.seek(0, os.SEEK_END)
    if not size:
        return ()
    stream.seek(0)

    try:
        # "r:" allows no compression. `ignore_zeros` reads on past the end of each tar file in the series.
        with tarfile.open(fileobj=stream, mode="r:", ignore_zeros=True, encoding="utf-8") as archive:
            members = _select_members(archive, parse_patterns(patterns))
            if not members:
                return ()
            into.mkdir(parents=True, exist_ok=True)
            with tempfile.TemporaryDirectory(prefix=".gridtui-fetch-", dir=into) as incoming:
                _extract_all(archive, members, Path(incoming))
                placed = place_outputs(Path(incoming), into, [os.fsencode(name) for name in members])
    except (tarfile.TarError, ValueError, OverflowError) as error:
        reason = clean(str(error), 200)
        raise EngineError(f"invalid archive of outputs: {reason}") from None
    except OSError as error:
        shown_path = clean(str(into), 300)
        reason = (error.strerror or str(error)).lower()
        raise OutputError(f"{shown_path}: {reason}") from None

    if not placed.ok:  # some files could not be moved to `into`
        raise EngineError("; ".join(placed.errors[:3]))
    return placed.names


def _select_members(archive: tarfile.TarFile, patterns: Sequence[OutputPattern]) -> dict[str, tarfile.TarInfo]:
    """Return the matching files, directories and links by name. Raises EngineError if they exceed the limits."""
    limits = OutputLimits()
    seen: dict[str, tarfile.TarInfo] = {}
    members: dict[str, tarfile.TarInfo] = {}
    for entry in archive:
        member = entry
        if entry.islnk():  # a hard link stands for the earlier member that it names
            member = seen.get(entry.linkname, entry)
        seen[entry.name] = member

        name = entry.name.removeprefix("./")
        if not _is_safe(name, member):
            continue
        if any(pattern.matches(name) for pattern in patterns):
            members[name] = member
        if len(members) > limits.files:
            raise EngineError(f"more than {limits.files} files match")

    if sum(member.size for member in members.values()) > limits.bytes:
        raise EngineError("the outputs exceed 1 TiB")
    return _drop_members_below_links(members)


def _is_safe(name: str, member: tarfile.TarInfo) -> bool:
    """Whether a member is a file, a directory or a symbolic link, with a plain relative name."""
    if any(part in ("", ".", "..") for part in name.split("/")):
        return False
    return member.isreg() or member.isdir() or member.issym()


def _drop_members_below_links(members: dict[str, tarfile.TarInfo]) -> dict[str, tarfile.TarInfo]:
    """Leave out each member whose path leads through a link or a file. A link could lead out of the directory."""
    links_and_files = {name for name, member in members.items() if not member.isdir()}
    remaining = {}
    for name, member in members.items():
        parents = [str(parent) for parent in Path(name).parents]
        if links_and_files.isdisjoint(parents):
            remaining[name] = member
    return remaining


def _extract_all(archive: tarfile.TarFile, members: dict[str, tarfile.TarInfo], directory: Path) -> None:
    """Create the members in `directory`, each under the name that it has in `members`."""
    for name, member in members.items():
        path = directory / name
        if member.isdir():
            path.mkdir(parents=True, exist_ok=True)
            continue
        path.parent.mkdir(parents=True, exist_ok=True)
        if member.issym():
            path.symlink_to(member.linkname)
        else:
            _extract_file(archive, member, path)


def _extract_file(archive: tarfile.TarFile, member: tarfile.TarInfo, path: Path) -> None:
    """Create a regular file with the member's content and time. Of its mode, only "executable" is kept."""
    source = archive.extractfile(member)
    if not source:
        return
    is_executable = member.mode & stat.S_IXUSR
    mode = 0o777 if is_executable else 0o666
    with source, open(path, "xb", opener=lambda name, flags: os.open(name, flags, mode)) as target:
        shutil.copyfileobj(source, target)
    os.utime(path, (time.time(), member.mtime))
