"""What a push finds at its destination, and how rsync must run so that this survives.

rsync replaces a file with a new one, which belongs to whoever runs rsync. So files of other owners are sent in passes of their own, each
with a `--chown`, and so are files that must keep another mode. The result is that of cp(1), but the files are still replaced atomically.
Only those that a new file could not stand for are written in place: those with ACLs or extended attributes and, without root, those of
other owners.
"""

from __future__ import annotations

import asyncio
import os
import posixpath
import re
import stat
from collections.abc import Iterable, Iterator, Mapping
from dataclasses import dataclass, field, replace
from enum import Enum
from typing import NamedTuple

from ..errors import InputError
from ..model import clean
from .command import IN_PLACE, KEEP_MODES, split_plan
from .model import TransferOptions, TransferPlan
from .sources import PushSources

COMPARED_BYTES = 32 << 20
"""Up to this total size, a push compares the contents of files whose size and time are equal."""
ROOT_MODE_MASK = 0o755
"""The bits of a source's mode that a new file of root gets, as from cp(1) with the usual umask."""
MAY_BE_INCOMPLETE = "a file of another owner, or with an ACL, may be incomplete until you repeat the push"
"""Added to the error of a write in place."""

_READ = 0o444
_EXECUTE = 0o111
_RECORD_END = "//\n"
"""No path contains it, unlike a newline alone."""
_RECORD = re.compile(
    r"(?P<mode>[0-9a-f]{1,8}) (?P<uid>\d{1,10}) (?P<gid>\d{1,10}) "
    r"(?P<links>\d{1,20}) (?P<inode>\d{1,20}) (?P<size>\d{1,20}) (?P<second>-?\d{1,20}) "
    r"\S+ [\d:]+(?:\.(?P<millisecond>\d{3})\d*)? (?:\S+ )??\./(?P<name>.*)",
    re.DOTALL | re.ASCII,
)
_GETFATTR_ESCAPE = re.compile(r"\\([0-7]{3})")


class ExistingFile(NamedTuple):
    """A file, directory or link on the node."""

    mode: int
    """With the type's bits, as in stat(2)."""
    uid: int
    gid: int
    links: int
    """The number of its names."""
    inode: int
    size: int
    second: int
    """The time of the last change, since 1970."""
    millisecond: int
    """0 also if the file system or an earlier transfer has dropped it."""

    def looks_like(self, local: os.stat_result) -> bool:
        """Whether rsync would skip the local file without reading it."""
        return stat.S_ISREG(self.mode) and (self.size, self.second) == (local.st_size, int(local.st_mtime))

    def has_other_millisecond(self, local: os.stat_result) -> bool:
        return self.millisecond not in (0, local.st_mtime_ns // 1_000_000 % 1000)


def parse_existing(text: str) -> Iterator[tuple[str, ExistingFile]]:
    """Yield the names and files in an answer of `describe` in precheck.sh."""
    for record in text.split(_RECORD_END):
        if match := _RECORD.fullmatch(record):
            numbers = (int(match[name] or 0) for name in ExistingFile._fields[1:])
            yield match["name"], ExistingFile(int(match["mode"], 16), *numbers)


def parse_attributes(text: str, files: Mapping[str, ExistingFile]) -> set[str]:
    """Return those names of `files` that an answer of `find_attributes` in precheck.sh mentions."""
    lines = {_GETFATTR_ESCAPE.sub(lambda match: chr(int(match[1], 8)), line) for line in text.split("\n")}
    return {name for name, file in files.items() if str(file.inode) in lines or f"# file: ./{name}" in lines}


class Inheritance(Enum):
    """What a shared directory hands down to new files and directories."""

    GROUP = "group"
    """By its set-group-ID bit."""
    ACL = "acl"
    """By its default ACL, which limits their modes. It may have that bit too."""


def find_heirs(names: Iterable[str], shared: Mapping[str, Inheritance]) -> dict[str, Inheritance]:
    """Return those of the new `names` that are below one of the `shared` directories. "." is the one that receives all."""
    heirs: dict[str, Inheritance] = {}
    for name in sorted(names):  # a directory precedes its contents
        parent = posixpath.dirname(name) or "."
        inheritance = shared.get(parent) or heirs.get(parent)
        if inheritance:
            heirs[name] = inheritance
    return heirs


class WriteMethod(NamedTuple):
    """The options of rsync that differ between the files of one push."""

    chown: str
    chmod: str
    more: tuple[str, ...] = ()


@dataclass(frozen=True, slots=True)
class Destination:
    """What a push must respect on one node. Names are those of the sources' entries."""

    kept: frozenset[str] = frozenset()
    """Directories that stay as they are, even with `--chown` or `--chmod`. "" is the destination itself."""
    existing: Mapping[str, ExistingFile] = field(default_factory=dict)
    """The files that are already there, where the source has one of the same type."""
    is_root: bool = False
    """Whether root writes the files."""
    new_group: int | None = None
    """The group that new files get, or None if that depends on their directory."""
    needs_checksum: bool = False
    """Whether sizes and times could hide a change."""
    in_place: frozenset[str] = frozenset()
    """Files that are overwritten and not replaced, so that they keep their owners, ACLs and extended attributes."""
    login_uid: int | None = None
    other_mode: frozenset[str] = frozenset()
    """The existing files and directories whose mode differs from the source's."""
    replaced_directories: tuple[str, ...] = ()
    """The directories in whose place the source has a file or link."""
    replaced_files: tuple[str, ...] = ()
    """The files in whose place the source has a directory."""
    heirs: Mapping[str, Inheritance] = field(default_factory=dict)
    """The new files and directories in shared directories."""
    warning: str = ""
    escaped_path: str | None = ""
    """The destination in a form in which rsync cannot take it for a pattern of other paths. None if there is no such form."""
    parent: str = ""
    """The directory above the destination, unless the destination is an existing directory."""

    def may_change(self, uid: int | None) -> bool:
        """Whether the push may set the times and the mode of a file with this owner."""
        return self.is_root or uid == self.login_uid

    def adapt_options(self, wanted: TransferOptions) -> TransferOptions:
        """Return the options for all files of this node."""
        keeps_modes = self.is_root and not wanted.chmod
        more = (*wanted.more, "--no-perms") if keeps_modes else wanted.more
        return replace(wanted, more=more, checksum=wanted.checksum or self.needs_checksum)

    def group_files(self, wanted: TransferOptions) -> dict[WriteMethod, set[str]]:
        """Return the names that need other options than the wanted ones, by these options."""
        groups: dict[WriteMethod, set[str]] = {}
        usual = WriteMethod(wanted.chown, wanted.chmod)
        for name, file in self.existing.items():
            method = self._choose_method(name, file, wanted)
            if name not in self.kept and method != usual:
                groups.setdefault(method, set()).add(name)
        if not self.is_root or wanted.chmod:  # otherwise rsync sets no modes anyway
            methods = {
                Inheritance.GROUP: usual._replace(chmod=f"Dg+s,{wanted.chmod}".rstrip(",")),
                Inheritance.ACL: usual._replace(more=("--no-perms",)),
            }
            for name, inheritance in self.heirs.items():
                groups.setdefault(methods[inheritance], set()).add(name)
        return groups

    def _choose_method(self, name: str, file: ExistingFile, wanted: TransferOptions) -> WriteMethod:
        chown = self._choose_chown(file, wanted)
        chmod = wanted.chmod
        more: list[str] = []
        if name in self.other_mode and chmod:
            # A rule such as `go-w` or `D755` must start from the node's mode, not from that of the source.
            chmod = f"{stat.S_IMODE(file.mode):04o},{chmod}"
        elif name in self.other_mode and not self.is_root:
            more += KEEP_MODES if self.may_change(file.uid) else ["--no-perms"]
        if name in self.in_place:
            chown = wanted.chown
            more.append(IN_PLACE)
        if not self.may_change(file.uid) and not stat.S_ISLNK(file.mode):
            more += ["--no-times", "--checksum"]  # without its time, only the content shows that a file is current
        return WriteMethod(chown, chmod, tuple(more))

    def _choose_chown(self, file: ExistingFile, wanted: TransferOptions) -> str:
        if not stat.S_ISREG(file.mode):
            return wanted.chown
        user, _, group = wanted.chown.partition(":")
        if not user and self.is_root and file.uid != 0:
            user = str(file.uid)
        if not group and file.gid != self.new_group:
            group = str(file.gid)
        return f"{user}:{group}" if group else user


def follow_executability(old: int, source: int) -> int:
    """Return the mode that an existing file gets with `KEEP_MODES`."""
    old = stat.S_IMODE(old)
    if not source & _EXECUTE:
        return old & ~_EXECUTE
    if not old & _EXECUTE:
        readers = old & _READ
        return old | (readers >> 2)  # whoever may read it may also run it
    return old


class RsyncPass(NamedTuple):
    """One run of rsync."""

    plan: TransferPlan
    names: bytes | None = None
    """The list for `--files-from`, or None for all sources."""


async def plan_passes(sources: PushSources, destination: Destination) -> list[RsyncPass]:
    """Return the runs of rsync that push the sources to one node. Usually, there is one. Raises InputError."""
    if destination.escaped_path is None:
        raise InputError(
            f"nothing was copied, because rsync would read {clean(sources.plan.destination)} as a pattern for other paths; "
            "fix: name one path in full, and create it first if its name has *, ? or ["
        )
    plan = replace(
        sources.plan,
        destination=destination.escaped_path or sources.plan.destination,
        options=destination.adapt_options(sources.plan.options),
    )
    groups = await asyncio.to_thread(destination.group_files, plan.options)
    if not groups and not destination.kept:
        return [RsyncPass(plan)]
    is_single_file = len(sources.roots) == 1 and not sources.roots[0].is_directory
    if is_single_file or not (destination.existing or destination.kept):
        # A list can neither give a file another name, nor create the destination.
        [method] = groups
        return [RsyncPass(_with_method(plan, method))]

    is_listed = sources.is_filtered or bool(groups)
    deletion, copy = split_plan(plan, is_listed, destination.replaced_directories, destination.replaced_files)
    passes = [RsyncPass(deletion)] if deletion else []
    if not groups:
        return [*passes, RsyncPass(copy, await sources.build_file_list(destination.kept))]
    entries = await sources.stat_all()
    rest = {entry.name for entry in entries if entry.name} - destination.kept.union(*groups.values())
    if rest:
        groups[WriteMethod(plan.options.chown, plan.options.chmod)] = rest
    # Directories come last, because writing a file changes the time of its directory.
    directories = {name for name, file in destination.existing.items() if stat.S_ISDIR(file.mode)}
    for method, names in sorted(groups.items(), key=lambda group: not directories.isdisjoint(group[1])):
        listed = await sources.format_file_list(entry for entry in entries if entry.name in names)
        passes.append(RsyncPass(_with_method(copy, method), listed))
    return passes


def _with_method(plan: TransferPlan, method: WriteMethod) -> TransferPlan:
    more = (*plan.options.more, *method.more)
    return replace(plan, options=replace(plan.options, chown=method.chown, chmod=method.chmod, more=more))
