"""Inspect the destination of a push on one node: refuse what would do harm, and note what the transfer must respect.

An entry is a file or directory of the sources. Its name is its path below the destination. A kept directory is one on
the node that keeps its owner and mode, although the sources contain a directory of that name. The destination itself
has the name "" among the entries and kept directories, and "." among the node's existing files.

The login is the account on the node that gridtui logs in to. A link or file is foreign if it belongs to another user.
The roots are the entries for the sources themselves. The push is "renamed" if its destination is the new name of its
only file. A shared directory hands its group or its default ACL down to new files, which are its heirs.

`script.ask` runs shell functions of questions.sh on the node. It takes calls such as `("show_link", path)`, and returns
a list of text fields for each call. A `Place` says what is at a path. It is hidden if we cannot tell, because we may
not enter a directory above it, or because the node cannot run commands and so has not answered.
"""

from __future__ import annotations

import asyncio
import contextlib
import grp
import os
import posixpath
import pwd
import stat
from collections.abc import Callable, Iterator, Mapping
from dataclasses import replace
from typing import NamedTuple

from ...errors import Cause, InputError
from ...inventory.become import RunCommand
from ...model import clean
from .. import chown, conflicts, guard
from ..conflicts import SentFile
from ..existing import COMPARED_BYTES, Destination, ExistingFile, apply_chmod, find_heirs
from ..model import WILDCARD, escape_wildcards, remote_path
from ..sources import PushSources, SourceEntry, build_read_error
from .entries import EntryCheck
from .layout import FIXED_PATHS, NodeLayout, get_parent
from .script import NodeScript, Place, RefusedError, parse_listing
from .survey import Survey, Surveyor
from .warnings import describe_links, join_warnings, name_first

_PLACEHOLDERS = (".gitkeep", ".keep", ".gitignore", ".DS_Store")
"""Files that are often all that is left in a folder after a failed build."""


async def inspect_destination(
    sources: PushSources,
    run: RunCommand,
    *,
    password: str | None = None,
    on_no_aes: Callable[[], None] = lambda: None,
) -> Destination:
    """Return what the push must respect on the node on which `run` runs commands.

    `password` is for sudo. `on_no_aes` is called if the node's processor lacks AES instructions, so that the caller can
    choose a faster cipher. Raises RefusedError, and what `run` raises.
    """
    try:
        await _refuse_same_names(sources)
        script = NodeScript(sources.plan, run, password)
        overview = await _ask_for_overview(sources, script, on_no_aes)
        return await _Inspection(sources, script, overview).finish()
    except InputError as error:
        raise RefusedError(str(error), cause=error.cause) from None


def explain_link(path: str, target: str) -> str:
    """Return why a push does not write to `path`, which is a link to `target`."""
    return f"{path} is a link to {target}; fix: push to the link's target, or remove the link first"


async def _refuse_same_names(sources: PushSources) -> None:
    """Raise RefusedError if files from two sources would get the same name."""
    if len(sources.roots) == 1:
        return
    local = await sources.stat_all()

    def find_first_conflict() -> conflicts.Conflict | None:
        files = (SentFile(entry.path, entry.name, info.st_mode) for entry, info in local.items() if entry.name)
        return next(conflicts.find_same_names(files), None)

    conflict = await asyncio.to_thread(find_first_conflict)
    if conflict:
        raise RefusedError(f"nothing was copied, because {conflict.reason}")


class _Overview(NamedTuple):
    """The node's first reply."""

    layout: NodeLayout
    destination: Place
    parent: Place
    """The directory above the destination."""
    mode_and_owner: str
    """Those of the destination, such as `755 root root`."""
    deletion_targets: list[str]
    """The directories in which `--delete` removes files, unless the user has waived their check."""


async def _ask_for_overview(sources: PushSources, script: NodeScript, on_no_aes: Callable[[], None]) -> _Overview:
    """Ask the questions that every push needs. Raises RefusedError if root would follow another user's link."""
    plan = sources.plan
    destination = remote_path(plan.destination)
    parent = get_parent(destination)
    deletion_targets = []
    if plan.options.careful and guard.deletes_on_nodes(plan):  # without `careful`, the user has waived this check
        deletion_targets = guard.find_targets(plan)
    # The layout looks these paths up later. A `.ssh` in a target shows that logins depend on that directory.
    ssh_directories = [f"{target}/.ssh" for target in deletion_targets]
    paths = [destination, parent, *FIXED_PATHS, *deletion_targets, *ssh_directories]

    calls = [
        ("show_mode_and_owner", destination),
        ("show_file", "/etc/passwd"),
        ("show_key_settings",),
        ("list_sudo_includes",),
        ("report_missing_aes",),
        ("find_foreign_link", destination),
        *[("describe_place", path) for path in paths],
    ]
    # The answers are in the order of the calls. The first five have one field each.
    answers = await script.ask(calls)
    [mode_and_owner], [passwd], [key_settings], [sudo_includes], [lacks_aes], foreign_link, *place_answers = answers

    link, link_owner, link_target = foreign_link  # `link` is empty if there is no foreign link
    script.refuse_foreign_link(link, link_owner, link_target)
    if lacks_aes:
        on_no_aes()
    places = {path: Place(*answer) for path, answer in zip(paths, place_answers, strict=True)}
    layout = NodeLayout(sources, script.login, places, passwd, key_settings, sudo_includes)
    return _Overview(layout, places[destination], places[parent], mode_and_owner, deletion_targets)


class _Replacement(NamedTuple):
    """An entry of the sources, and the file that the node has in its place."""

    entry: SourceEntry
    new: os.stat_result
    old: ExistingFile

    @property
    def has_same_type(self) -> bool:
        return stat.S_IFMT(self.old.mode) == stat.S_IFMT(self.new.st_mode)


class _Inspection:
    """The steps of the inspection that follow the node's first reply. Call `finish` once."""

    def __init__(self, sources: PushSources, script: NodeScript, overview: _Overview) -> None:
        self._sources = sources
        self._plan = sources.plan
        self._options = sources.plan.options
        self._script = script
        self._overview = overview
        self._layout = overview.layout
        self._path = remote_path(self._plan.destination)
        self._parent = get_parent(self._path)
        self._surveyor = Surveyor(script, self._options.chown)

        self._owner_ids: chown.OwnerIds | None = None
        """Only with `--chown`."""
        self._local: Mapping[SourceEntry, os.stat_result] = {}
        """All entries with their lstat(2). They are not read if nothing on the node affects them."""
        self._survey = Survey()
        """The node's files in the place of the entries. Its `in_place` are those that must be overwritten."""
        self._kept: set[str] = set()
        """The names of the kept directories."""
        self._lockout_warnings: list[str] = []

    async def finish(self) -> Destination:
        """Run all checks, and return what the push must respect. Raises RefusedError and InputError."""
        await self._check_owner()
        if self._options.dry_run and self._overview.parent.is_missing:  # rsync would notice it only in the real run
            parent = clean(posixpath.normpath(self._parent))
            raise RefusedError(f"no such directory: {parent}; fix: create it first")
        for directory in self._overview.deletion_targets:
            self._layout.check_deletion(directory)

        await self._survey_destination()
        if self._overview.deletion_targets:
            await asyncio.to_thread(self._refuse_emptying)
        if self._options.careful and self._options.delete:
            await asyncio.to_thread(self._refuse_links_for_directories)
        # This also refuses entries that would make logins fail.
        entries = EntryCheck(self._sources, self._script, self._layout, self._survey.existing)
        self._kept = await entries.finish()
        self._lockout_warnings = entries.list_warnings()
        await self._check_links()
        if not self._options.delete:  # with --delete, the user accepts that files are removed
            await asyncio.to_thread(self._check_types)
        self._refuse_foreign_files()
        if self._must_keep_destination():
            self._kept.add("")

        destination = await asyncio.to_thread(self._build_destination)
        escaped_path = await self._escape_destination()
        # The result names the directory above the destination only if the destination is not a directory itself.
        parent = "" if self._overview.destination.may_be_directory else self._parent
        return replace(destination, escaped_path=escaped_path, parent=parent)

    # reading the node

    async def _check_owner(self) -> None:
        """Refuse a `--chown` that names an unknown user or group, or that the login may not apply."""
        if not self._options.chown or not self._script.has_answered:
            return
        self._owner_ids = await self._surveyor.look_up_owner()
        reason = chown.explain_refusal(self._options.chown, self._owner_ids, self._plan.direction)
        if reason:
            raise RefusedError(f"nothing was copied, because {reason}")

    async def _survey_destination(self) -> None:
        """Fill `_survey` with what the node has at the destination, and `_local` if the entries are needed."""
        place = self._overview.destination
        if place.is_hidden:
            self._refuse_hidden(self._path)
        elif place.is_missing:
            self._survey = await self._surveyor.survey_parent(self._parent)
            if self._survey.shared:  # all entries will be heirs
                self._local = await self._sources.stat_all()
        else:
            self._local = await self._sources.stat_all()
            directory = self._parent if self._layout.is_renamed else self._path
            self._survey = await self._surveyor.survey_directory(directory, self._map_entry_names())
            if self._options.sudo:
                await self._check_visibility(directory)

    def _map_entry_names(self) -> dict[str, str]:
        """Return the name of each entry by the name that it gets on the node. They differ only for a renamed file."""
        if self._layout.is_renamed:
            entry_names = {posixpath.basename(self._path): self._sources.roots[0].name}
        else:
            entry_names = {entry.name: entry.name for entry in self._local if entry.name}
        entry_names["."] = "."  # the directory that receives them
        return entry_names

    async def _check_visibility(self, directory: str) -> None:
        """Refuse the push if we may not enter `directory`, or one of the existing directories in it."""
        existing = self._survey.existing
        subdirectories = [f"{directory}/{name}" for name, file in existing.items() if stat.S_ISDIR(file.mode)]
        [hidden] = await self._script.ask_one("find_hidden", directory, *subdirectories)
        if hidden:
            self._refuse_hidden(hidden)

    def _refuse_hidden(self, path: str) -> None:
        """Refuse a push with sudo into a directory that we cannot look into, unless the user names the owner.

        That happens where sudoers allows only rsync. Root would then take files from owners whom we cannot see.
        """
        if self._script.has_answered and self._options.sudo and not self._options.chown:
            directory = clean(posixpath.normpath(path))
            raise RefusedError(
                f"cannot see who owns the files in {directory}, because sudo runs no shell; fix: add --chown USER:GROUP"
            )

    async def _escape_destination(self) -> str | None:
        """Return the destination, written so that rsync cannot take it for other paths. None if that is impossible.

        The node's rsync treats a destination with wildcards as a pattern. It takes the first match, or the pattern
        itself as a name if nothing matches.
        """
        destination = self._plan.destination
        place = self._overview.destination
        if not WILDCARD.search(destination):
            return destination
        if place.exists and "\\" not in destination:  # rsync has no reliable escape for a backslash
            return escape_wildcards(destination)

        # It cannot be escaped, so it is safe only if it matches nothing else.
        # Despite its name, this call suits a destination too: it lists the paths that a pattern matches.
        [listing] = await self._script.ask_one("expand_source", self._path)
        matches = {posixpath.normpath(path) for path, _ in parse_listing(listing)}
        other_matches = matches - {posixpath.normpath(self._path)}
        if place.is_hidden or other_matches:
            return None
        return destination

    # refusals

    def _list_replacements(self) -> Iterator[_Replacement]:
        """Yield each entry in whose place the node already has something."""
        for entry, new in self._local.items():
            old = self._survey.existing.get(entry.name)
            if old:
                yield _Replacement(entry, new, old)

    def _refuse_emptying(self) -> None:
        """Refuse a `--delete` that would leave no file in a directory on the node, as after a failed build."""
        names_of_files = []
        for entry, info in self._local.items():
            is_broken_link = stat.S_ISLNK(info.st_mode) and not os.path.exists(entry.path)
            is_placeholder = is_broken_link or posixpath.basename(entry.name) in _PLACEHOLDERS
            if not stat.S_ISDIR(info.st_mode) and not is_placeholder:
                names_of_files.append(entry.name)

        for root in self._sources.roots:
            old = self._survey.existing.get(root.name or ".")
            if old is None or not stat.S_ISDIR(old.mode):
                continue
            prefix = f"{root.name}/" if root.name else ""
            if root.is_directory and not any(name.startswith(prefix) for name in names_of_files):
                self._refuse_loss(root, "has no file to send")

    def _refuse_links_for_directories(self) -> None:
        """Refuse a `--delete` that would replace a directory on the node with a link."""
        for entry, new, old in self._list_replacements():
            if stat.S_ISLNK(new.st_mode) and stat.S_ISDIR(old.mode):
                self._refuse_loss(entry, "is a link")

    def _refuse_loss(self, entry: SourceEntry, cause: str) -> None:
        """Raise RefusedError for an entry that would remove all files of the node's directory in its place."""
        target = posixpath.normpath(self._layout.get_target(entry))
        problem = clean(f"{entry.path} {cause}, so all files in {target} would be lost", 600)
        raise RefusedError(f"nothing was deleted: {problem}; add --yes-delete to delete anyway")

    async def _check_links(self) -> None:
        """Refuse to replace a link on the node with a file or directory.

        A link in the place of a kept directory is not replaced but followed, so only its owner is checked.
        """
        for entry, new, old in self._list_replacements():
            if not stat.S_ISLNK(old.mode) or stat.S_ISLNK(new.st_mode):
                continue
            path = self._layout.get_target(entry)
            [link_text], foreign_link = await self._script.ask([("show_link", path), ("find_foreign_link", path)])
            if entry.name not in self._kept:
                reason = explain_link(clean(path), clean(link_text.strip()))
                raise RefusedError(f"nothing was copied, because {reason}")
            self._script.refuse_foreign_link(*foreign_link)

    def _check_types(self) -> None:
        """Refuse to replace a file or directory with something of another type. `_check_links` handles links."""
        for replacement in self._list_replacements():
            entry, new, old = replacement
            if not replacement.has_same_type and not stat.S_ISLNK(old.mode):
                reason = conflicts.explain_other_type(self._layout.get_target(entry), old.mode, new.st_mode)
                raise RefusedError(f"nothing was copied, because {reason}")

    def _refuse_foreign_files(self) -> None:
        """Refuse a `--chown USER` for other users' files, unless the push runs as root.

        rsync would leave these files to their owners, and report success.
        """
        wanted_user, _, _ = self._options.chown.partition(":")
        if not wanted_user:
            return
        for entry, _, old in self._list_replacements():
            is_owner_unchangeable = self._surveyor.is_foreign(old)  # always False if the push runs as root
            if is_owner_unchangeable and entry.name not in self._kept:
                path = clean(self._layout.get_target(entry))
                raise RefusedError(
                    f"nothing was copied, because only root can take {path} from its owner; "
                    "fix: add --sudo, or leave out --chown",
                    cause=Cause.PERMISSION_DENIED,
                )

    def _refuse_hard_links(self, replacements: list[_Replacement]) -> None:
        """Refuse to change a file that must be overwritten in place, and that has other names too.

        Replacing it would drop its owner or attributes. Overwriting it would change its other names, which may belong
        to a snapshot.
        """
        for entry, new, old in replacements:
            has_other_names = old.links > 1
            # rsync skips a file that `looks_like` the source in size and time.
            if entry.name in self._survey.in_place and has_other_names and not old.looks_like(new):
                path = clean(self._layout.get_target(entry))
                raise RefusedError(
                    f"nothing was copied, because {path} has hard links, and also another owner, an ACL or "
                    "extended attributes; fix: remove it on the node first, or replace it there by a copy from `cp -a`"
                )

    # the result

    def _must_keep_destination(self) -> bool:
        """Whether the destination directory itself must be left out of the transfer, to keep its owner and mode.

        With a source such as `site/`, rsync would give it the attributes of `site`.
        """
        content_roots = [root for root in self._sources.roots if not root.name]
        if not content_roots or not self._overview.destination.may_be_directory:
            return False
        if self._options.chmod or self._options.chown:
            return True  # these options would change the directory too
        if self._kept:
            return True  # the push needs a list of files anyway, so leaving out one more directory costs nothing
        # Sending the directory does no harm if it has the same mode and owner on both sides.
        return _format_mode_and_owner(content_roots[0].path) != self._overview.mode_and_owner

    def _build_destination(self) -> Destination:
        """Compare the entries with the node's files, and collect what the push must respect. Raises RefusedError."""
        same_type = []
        replaced_directories = []  # on the node, where the source has something else
        replaced_files = []  # on the node, where the source has a directory
        for replacement in self._list_replacements():
            entry, new, old = replacement
            if replacement.has_same_type:
                same_type.append(replacement)
            elif stat.S_ISDIR(old.mode):
                replaced_directories.append(entry.name)
            elif stat.S_ISDIR(new.st_mode) and not stat.S_ISLNK(old.mode):
                replaced_files.append(entry.name)
        self._refuse_hard_links(same_type)

        existing = {entry.name: old for entry, _, old in same_type}
        other_mode = [entry.name for entry, new, old in same_type if _has_other_mode(new, old)]
        heirs = {}
        if self._survey.shared:
            new_names = {entry.name for entry in self._local}.difference(existing, self._kept)
            heirs = find_heirs(new_names, self._survey.shared)

        uid = self._script.login.uid  # empty if the node has not answered
        return Destination(
            kept=frozenset(self._kept),
            existing=existing,
            is_root=self._script.is_root,
            new_group=self._predict_new_group(),
            needs_checksum=self._needs_checksum(same_type),
            in_place=frozenset(self._survey.in_place.intersection(existing)),
            login_uid=int(uid) if uid.isdecimal() else None,
            other_mode=frozenset(other_mode),
            replaced_directories=tuple(replaced_directories),
            replaced_files=tuple(replaced_files),
            heirs=heirs,
            warning=join_warnings(
                *self._lockout_warnings,
                self._describe_exposed(),
                self._describe_link_sources(),
                self._describe_kept(),
                self._describe_new_destination(),
            ),
        )

    def _needs_checksum(self, replacements: list[_Replacement]) -> bool:
        """Whether rsync must compare the contents of files.

        By itself, rsync skips a file whose size and time, in whole seconds, are the same on both sides. That can hide a
        change. It also replaces a file of which only the time differs. So a small push compares contents as soon as a
        file has its old size. That is too slow for a large push, which does so only if rsync would skip a file whose
        milliseconds differ.
        """
        total_size = sum(info.st_size for info in self._local.values() if stat.S_ISREG(info.st_mode))
        if total_size <= COMPARED_BYTES:
            return any(stat.S_ISREG(old.mode) and old.size == new.st_size for _, new, old in replacements)
        return any(old.looks_like(new) and old.has_other_millisecond(new) for _, new, old in replacements)

    def _predict_new_group(self) -> int | None:
        """Return the group that new files get. None means that it is unknown, or depends on their directory."""
        for file in self._survey.existing.values():
            if stat.S_ISDIR(file.mode) and file.mode & stat.S_ISGID:  # new files there get the directory's group
                return None
        gid = "0" if self._options.sudo else self._script.login.gid
        return int(gid) if gid.isdecimal() else None

    def _describe_exposed(self) -> str:
        """Return a warning about private files that replace files which everybody on the node may read, or ""."""
        if self._options.chmod:
            return ""
        paths = []
        for entry, new, old in self._list_replacements():
            is_private = stat.S_ISREG(new.st_mode) and not new.st_mode & (stat.S_IRGRP | stat.S_IROTH)
            stays_public = stat.S_ISREG(old.mode) and old.mode & stat.S_IROTH
            if is_private and stays_public:
                paths.append(self._layout.get_target(entry))
        if not paths:
            return ""
        fix = "push it by itself with --chmod go-rwx"  # that option changes all files of a push
        return f"{name_first(paths)} is private here, but stays readable for all on the node; fix: {fix}"

    def _describe_link_sources(self) -> str:
        """Return a warning about the sources that are links, or ""."""
        links = [root.path for root in self._sources.roots if root.name and os.path.islink(root.path)]
        return describe_links(links)

    def _describe_kept(self) -> str:
        """Return a warning about the kept directories that `--chown` or `--chmod` would have changed, or ""."""
        paths = []
        for name in sorted(self._kept):
            file = self._survey.existing.get(name or ".")
            if file and stat.S_ISDIR(file.mode) and self._would_options_change(file):
                paths.append(self._layout.locate(name))
        if not paths:
            return ""
        return f"the directory {name_first(paths)} keeps its owner and mode; fix: change it with gridtui exec"

    def _describe_new_destination(self) -> str:
        """Return a warning if rsync creates the destination only to hold the sources, and so without our options."""
        is_sent = self._layout.is_renamed or any(not root.name for root in self._sources.roots)
        if is_sent or not self._layout.is_destination_missing:
            return ""
        usual_mode = 0o755
        changes_mode = apply_chmod(usual_mode, self._options.chmod, is_directory=True) != usual_mode
        if not self._options.chown and not changes_mode:
            return ""
        directory = clean(self._layout.locate(""))
        return f"--chown and --chmod do not apply to the new directory {directory}; fix: change it with gridtui exec"

    def _would_options_change(self, directory: ExistingFile) -> bool:
        """Whether `--chown` or `--chmod` asks for another owner, group or mode than this directory has."""
        if self._owner_ids:
            uid, gid = chown.choose_ids(self._options.chown, self._owner_ids)
            if uid and uid != str(directory.uid):
                return True
            if gid and gid != str(directory.gid):
                return True
        return apply_chmod(directory.mode, self._options.chmod, is_directory=True) != directory.mode


def _has_other_mode(new: os.stat_result, old: ExistingFile) -> bool:
    """Whether the modes differ. The mode of a link means nothing."""
    return old.mode != new.st_mode and not stat.S_ISLNK(old.mode)


def _format_mode_and_owner(directory: str) -> str:
    """Describe a local directory as the node describes its own, such as `755 root root`. Raises InputError."""
    try:
        info = os.stat(directory)
    except OSError as error:
        raise build_read_error(directory, error) from None

    user = str(info.st_uid)
    group = str(info.st_gid)
    with contextlib.suppress(KeyError):
        user = pwd.getpwuid(info.st_uid).pw_name
    with contextlib.suppress(KeyError):
        group = grp.getgrgid(info.st_gid).gr_name
    mode = stat.S_IMODE(info.st_mode)
    return f"{mode:o} {user} {group}"
