"""What a push finds at its destination, and how rsync must run so that owners, modes and attributes survive.

rsync replaces a file with a new one, which belongs to whoever runs rsync. So the files of other owners are sent in
passes (runs of rsync) of their own, each with a `--chown`. The same goes for files that must keep another mode. The
result is that of cp(1), but the files are still replaced atomically.

A file is overwritten in place only if a new file would lose something. These are the files with ACLs or extended
attributes and, without root, those of other owners.

The login is the account on the node that gridtui logs in to. A name is a path below the destination.
The precheck is the look at the node before the transfer. In a plan's options, `more` are extra rsync options.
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

from .._base.file_modes import parse_mode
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
_WRITE = 0o222
_EXECUTE = 0o111
RECORD_END = "//\n"
"""Ends each record in the answers of precheck/questions.sh. No path contains it, unlike a newline alone."""
_RECORD = re.compile(
    r"(?P<mode>[0-9a-f]{1,8}|[fdlpsbc]:[0-7]{1,4}) (?P<uid>\d{1,10}) (?P<gid>\d{1,10}) "
    r"(?P<links>\d{1,20}) (?P<inode>\d{1,20}) (?P<size>\d{1,20}) (?P<second>-?\d{1,20}) "
    r"\S+ [\d:]+(?:\.(?P<millisecond>\d{3})\d*)? (?:\S+ )??\./(?P<name>.*)",
    re.DOTALL | re.ASCII,
)
"""Matches a record of stat(1), such as `81a4 0 0 1 1234 56 1600000000 2020-09-13 12:26:40.123000000 +0000 ./a`.

One of find(1) has a mode such as `f:644`, and no time zone.
"""
_GETFATTR_ESCAPE = re.compile(r"\\([0-7]{3})")
"""getfattr(1) prints special characters in names as a backslash and three octal digits."""
_CHMOD_RULE = re.compile(
    r"(?P<type>[DF]?)(?:(?P<octal>[0-7]{3,4})|(?P<who>[ugoa]*)(?P<operator>[-+=])(?P<what>[rwxXst]*))"
)
"""Matches one rule of rsync's `--chmod`, such as `go-w` or `D755`. D limits it to directories, and F to files."""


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
    """The fraction of that time. It is also 0 if the file system or an earlier transfer has dropped it."""

    def looks_like(self, local: os.stat_result) -> bool:
        """Whether rsync would skip the local file without reading it."""
        return stat.S_ISREG(self.mode) and (self.size, self.second) == (local.st_size, int(local.st_mtime))

    def has_other_millisecond(self, local: os.stat_result) -> bool:
        """Whether the fraction of a second is known, and differs from that of the local file."""
        local_millisecond = local.st_mtime_ns // 1_000_000 % 1000
        is_known = self.millisecond != 0
        return is_known and self.millisecond != local_millisecond


def parse_existing(text: str) -> Iterator[tuple[str, ExistingFile]]:
    """Yield the name and the details of each file in an answer of `describe_files` in precheck/questions.sh.

    Raises ValueError for an invalid record, because its file would count as new, and lose its owner and mode.
    """
    for record in filter(None, text.split(RECORD_END)):
        match = _RECORD.fullmatch(record)
        if not match:
            raise ValueError(clean(record, 100))
        file = ExistingFile(
            mode=parse_mode(match["mode"]),
            uid=int(match["uid"]),
            gid=int(match["gid"]),
            links=int(match["links"]),
            inode=int(match["inode"]),
            size=int(match["size"]),
            second=int(match["second"]),
            millisecond=int(match["millisecond"] or 0),
        )
        yield match["name"], file


def parse_attributes(text: str, files: Mapping[str, ExistingFile]) -> set[str]:
    """Return the names of those `files` in which the node has found an ACL or extended attribute.

    `text` is the answer of `find_attributes` in precheck/questions.sh. Each of its lines is either an inode number, or
    `# file: ./NAME` from getfattr(1).
    """
    lines = {_GETFATTR_ESCAPE.sub(_decode_octal, line) for line in text.split("\n")}
    names = set()
    for name, file in files.items():
        if str(file.inode) in lines or f"# file: ./{name}" in lines:
            names.add(name)
    return names


def _decode_octal(match: re.Match[str]) -> str:
    return chr(int(match[1], 8))


class Inheritance(Enum):
    """What a shared directory hands down to new files and directories."""

    GROUP = "group"
    """By its set-group-ID bit."""
    ACL = "acl"
    """By its default ACL, which limits their modes. It may have that bit too."""


def find_heirs(names: Iterable[str], shared: Mapping[str, Inheritance]) -> dict[str, Inheritance]:
    """Return those of the new `names` that inherit a group or an ACL, because they are below a `shared` directory.

    In `shared`, "." is the directory that receives the push.
    """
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
    """Extra rsync options."""


@dataclass(frozen=True, slots=True)
class Destination:
    """What a push must respect on one node. The precheck finds it out. All names are paths below the destination."""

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
    """None if the node did not answer the precheck."""
    other_mode: frozenset[str] = frozenset()
    """The existing files and directories whose mode differs from the source's."""
    replaced_directories: tuple[str, ...] = ()
    """The directories in whose place the source has a file or link."""
    replaced_files: tuple[str, ...] = ()
    """The files in whose place the source has a directory."""
    heirs: Mapping[str, Inheritance] = field(default_factory=dict)
    """The new files and directories in shared directories."""
    warning: str = ""
    """One line for the user about results that they may not expect."""
    escaped_path: str | None = ""
    """The destination, written so that rsync cannot take it for a pattern.

    It is None if that is impossible, and "" if the precheck has not set it.
    """
    parent: str = ""
    """The directory above the destination, unless the destination is an existing directory."""

    def may_change(self, uid: int | None) -> bool:
        """Whether the push may set the times and the mode of a file with this owner."""
        return self.is_root or uid == self.login_uid

    def adapt_options(self, wanted: TransferOptions) -> TransferOptions:
        """Return the user's options with the changes that all files of this node need."""
        more = wanted.more
        if self.is_root and not wanted.chmod:
            more = (*more, "--no-perms")  # existing files keep their modes
        return replace(wanted, more=more, checksum=wanted.checksum or self.needs_checksum)

    def group_files(self, wanted: TransferOptions) -> dict[WriteMethod, set[str]]:
        """Return the names of the files that need other options than the user's, grouped by these options.

        These are existing files that must keep their owner, mode or attributes, and new files in shared directories.
        """
        groups: dict[WriteMethod, set[str]] = {}
        usual = WriteMethod(wanted.chown, wanted.chmod)
        for name, file in self.existing.items():
            method = self._choose_method(name, file, wanted)
            if name not in self.kept and method != usual:
                groups.setdefault(method, set()).add(name)

        if self.is_root and not wanted.chmod:
            return groups  # `adapt_options` has added --no-perms, so rsync sets no modes

        # When rsync sets modes, it undoes what new files inherit from their directory. There are two remedies:
        # the rule `Dg+s` gives new directories the set-group-ID bit again, and --no-perms lets a default ACL decide.
        chmod = f"Dg+s,{wanted.chmod}".rstrip(",")  # only `Dg+s` if the user gave no --chmod
        with_set_group_id = usual._replace(chmod=chmod)
        without_modes = usual._replace(more=("--no-perms",))
        for name, inheritance in self.heirs.items():
            method = with_set_group_id if inheritance is Inheritance.GROUP else without_modes
            groups.setdefault(method, set()).add(name)
        return groups

    def _choose_method(self, name: str, file: ExistingFile, wanted: TransferOptions) -> WriteMethod:
        """Return the options with which an existing file keeps its owner, mode and attributes."""
        chown = self._choose_chown(file, wanted)
        chmod = wanted.chmod
        more: list[str] = []

        if name in self.other_mode:
            if chmod:
                # A rule such as `go-w` or `D755` must start from the node's mode, not from that of the source.
                old_mode = stat.S_IMODE(file.mode)
                chmod = f"{old_mode:04o},{chmod}"
            elif not self.is_root:  # for root, `adapt_options` keeps all modes
                # KEEP_MODES still updates the execute bits, which only the owner may do.
                more += KEEP_MODES if self.may_change(file.uid) else ["--no-perms"]

        if name in self.in_place:
            chown = wanted.chown  # the file keeps its owner anyway
            more.append(IN_PLACE)

        if not self.may_change(file.uid) and not stat.S_ISLNK(file.mode):
            # We may not set the time of another user's file. So only its content can show that it is up to date.
            more += ["--no-times", "--checksum"]
        return WriteMethod(chown, chmod, tuple(more))

    def _choose_chown(self, file: ExistingFile, wanted: TransferOptions) -> str:
        """Return the `--chown` with which a regular file keeps its owner and group. The user's own `--chown` wins."""
        if not stat.S_ISREG(file.mode):
            return wanted.chown
        # Name the old owner and group only where a new file would get other ones. Only root can choose the owner.
        user, _, group = wanted.chown.partition(":")
        if not user and self.is_root and file.uid != 0:
            user = str(file.uid)
        if not group and file.gid != self.new_group:
            group = str(file.gid)
        return f"{user}:{group}" if group else user


def follow_executability(old: int, source: int) -> int:
    """Return the new mode of a file with the mode `old`: only its execute bits follow the mode of the `source`.

    rsync does the same with `KEEP_MODES`.
    """
    old = stat.S_IMODE(old)
    if not source & _EXECUTE:
        return old & ~_EXECUTE
    if not old & _EXECUTE:
        read_bits = old & _READ
        execute_bits = read_bits >> 2  # whoever may read it may also run it
        return old | execute_bits
    return old


def apply_chmod(mode: int, chmod: str, *, is_directory: bool = False) -> int:
    """Return the mode after the rules of rsync's `--chmod`, such as `D755,go-w`. Ignores the letters s and t."""
    own_type = "D" if is_directory else "F"
    for text in chmod.split(","):
        rule = _CHMOD_RULE.fullmatch(text)
        if not rule or rule["type"] not in ("", own_type):
            continue
        if rule["octal"]:
            mode = stat.S_IFMT(mode) | int(rule["octal"], 8)
            continue

        affected = _parse_who(rule["who"])
        bits = affected & _parse_permissions(rule["what"], is_directory)
        if rule["operator"] == "+":
            mode |= bits
        elif rule["operator"] == "-":
            mode &= ~bits
        else:
            mode = (mode & ~affected) | bits
    return mode


def _parse_who(letters: str) -> int:
    """Return all permission bits of the user (u), the group (g) and others (o). "a" and "" mean all three."""
    if not letters or "a" in letters:
        letters = "ugo"
    bits = 0
    if "u" in letters:
        bits |= stat.S_IRWXU
    if "g" in letters:
        bits |= stat.S_IRWXG
    if "o" in letters:
        bits |= stat.S_IRWXO
    return bits


def _parse_permissions(letters: str, is_directory: bool) -> int:
    """Return the bits for the letters r, w, x and X, for user, group and others alike."""
    bits = 0
    if "r" in letters:
        bits |= _READ
    if "w" in letters:
        bits |= _WRITE
    if "x" in letters or ("X" in letters and is_directory):
        bits |= _EXECUTE
    return bits


class RsyncPass(NamedTuple):
    """One run of rsync."""

    plan: TransferPlan
    names: bytes | None = None
    """The list for `--files-from`, or None for all sources."""


async def plan_passes(sources: PushSources, destination: Destination) -> list[RsyncPass]:
    """Return the runs of rsync that push the sources to one node. Raises InputError.

    Usually, one run sends everything. But some files may need other options than the rest, or the directories in
    `destination.kept` must be left out. Then each run gets a list of its files (`--files-from`).
    """
    if destination.escaped_path is None:
        raise InputError(
            f"nothing was copied, because rsync would read {clean(sources.plan.destination)} "
            "as a pattern for other paths; fix: name one path in full, and create it first if its name has *, ? or ["
        )
    plan = replace(
        sources.plan,
        destination=destination.escaped_path or sources.plan.destination,
        options=destination.adapt_options(sources.plan.options),
    )
    groups = await asyncio.to_thread(destination.group_files, plan.options)
    # In a single run, rsync removes a directory that is in the way of a file, even if the filters exclude it.
    may_replace_excluded = bool(destination.replaced_directories and plan.options.filters)
    if not groups and not destination.kept and not may_replace_excluded:
        return [RsyncPass(plan)]

    # A run with a file list cannot rename a single file, and cannot create a new destination.
    # These two kinds of push have only one group, so they need no list: the group's options apply to the whole run.
    is_single_file = len(sources.roots) == 1 and not sources.roots[0].is_directory
    is_all_new = not destination.existing and not destination.kept
    if (is_single_file or is_all_new) and not may_replace_excluded:
        [method] = groups
        return [RsyncPass(_with_method(plan, method))]

    lists_every_file = sources.is_filtered or bool(groups)  # otherwise rsync descends into the listed directories
    # With file lists, `--delete` needs a run of its own, which comes first. Without `--delete`, `deletion` is None.
    deletion, copy = split_plan(plan, lists_every_file, destination.replaced_directories, destination.replaced_files)
    passes = [RsyncPass(deletion)] if deletion else []
    if groups:
        passes += await _plan_group_passes(sources, destination, copy, groups)
    else:
        passes.append(RsyncPass(copy, await sources.build_file_list(destination.kept)))
    return passes


async def _plan_group_passes(
    sources: PushSources, destination: Destination, copy: TransferPlan, groups: dict[WriteMethod, set[str]]
) -> list[RsyncPass]:
    """Return one run of the plan `copy` for each group of names, and one for the files that are in no group."""
    entries = await sources.stat_all()
    all_names = {entry.name for entry in entries if entry.name}  # "" is the destination itself
    ungrouped = all_names.difference(destination.kept, *groups.values())
    if ungrouped:
        usual = WriteMethod(copy.options.chown, copy.options.chmod)
        groups = {**groups, usual: ungrouped}

    directories = {name for name, file in destination.existing.items() if stat.S_ISDIR(file.mode)}

    def has_directories(method: WriteMethod) -> bool:
        return not directories.isdisjoint(groups[method])

    passes = []
    # Directories come last, because writing a file changes the time of its directory.
    for method in sorted(groups, key=has_directories):
        names = groups[method]
        file_list = await sources.format_file_list(entry for entry in entries if entry.name in names)
        passes.append(RsyncPass(_with_method(copy, method), file_list))
    return passes


def _with_method(plan: TransferPlan, method: WriteMethod) -> TransferPlan:
    """Return the plan with the method's `--chown`, `--chmod` and extra options."""
    more = (*plan.options.more, *method.more)
    return replace(plan, options=replace(plan.options, chown=method.chown, chmod=method.chmod, more=more))
