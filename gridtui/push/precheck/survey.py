"""Find out which files of a push already exist on the node, and what they would lose if they were replaced.

A name is a path below the directory that receives the push, and "." is that directory itself. The login is the account
on the node that gridtui logs in to. A shared directory hands its group or its default ACL down to new files.

`script.ask` runs shell functions of questions.sh on the node. It takes calls such as `("find_ids", user, group)`, and
returns a list of text fields for each call. In a call, a name is written as `./NAME`, so the directory itself is `./.`.
"""

from __future__ import annotations

import asyncio
import posixpath
import stat
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field

from ...inventory.become import RunCommand
from ..chown import OwnerIds
from ..existing import ExistingFile, Inheritance, parse_attributes, parse_existing
from ..model import TransferPlan
from .script import NodeScript, RefusedError, build_calls_for_names

_KEPT_ATTRIBUTES = r"^(user|trusted)\.|^system\.posix_acl_access"
"""Matches the extended attributes that a file must keep, but not those that a file system or SELinux gives to all."""
_DEFAULT_ACL = r"^system\.posix_acl_default"
"""Matches the extended attribute that holds a directory's default ACL."""


@dataclass(slots=True)
class Survey:
    """What the node has in the place of a push's files. Names are those of the sources' entries."""

    existing: dict[str, ExistingFile] = field(default_factory=dict)
    in_place: set[str] = field(default_factory=set)
    """The existing files that must be overwritten, because a new file would not get their owner or attributes."""
    shared: dict[str, Inheritance] = field(default_factory=dict)
    """The existing directories that hand something down to new files."""


class Surveyor:
    """Asks one node about the owners and attributes of the files at the destination."""

    def __init__(self, script: NodeScript, chown: str) -> None:
        self._script = script
        self._user, _, self._group = chown.partition(":")  # from `--chown`; each is empty if it is not given
        self._owner_ids: OwnerIds | None = None
        """Known after `look_up_owner`."""

    async def look_up_owner(self) -> OwnerIds:
        """Return and remember the numbers of the user and group in `--chown`, and those of the user who writes."""
        uid, gid, own_gids = await self._script.ask_one("find_ids", self._user, self._group)
        writer_uid = "0" if self._script.is_root else self._script.login.uid
        self._owner_ids = OwnerIds(uid, gid, writer_uid, own_gids.split())
        return self._owner_ids

    async def survey_directory(self, directory: str, entry_names: Mapping[str, str]) -> Survey:
        """Find out which files exist in a directory on the node, and which of them must be overwritten in place.

        The keys of `entry_names` are the names to look for on the node. The values are the names of the same files in
        the sources, which the result uses. They differ only if the push gives a single file a new name.
        """
        calls = build_calls_for_names(("describe_files", directory), list(entry_names))
        answer = await self._script.ask_many(calls)
        described = await asyncio.to_thread(_parse_files, answer)
        files = {name: file for name, file in described.items() if name in entry_names}

        with_attributes = await self._find_attributes(directory, files)
        foreign_gids = await self._find_foreign_groups(files)

        survey = Survey(shared=_find_shared(files, with_attributes))
        for name, file in files.items():
            survey.existing[entry_names[name]] = file
            if self._must_overwrite(name, files, with_attributes, foreign_gids):
                survey.in_place.add(entry_names[name])
        return survey

    async def survey_parent(self, parent: str) -> Survey:
        """Find out whether the directory above a destination that does not exist yet is shared."""
        calls = [("describe_files", parent, "./."), ("find_attributes", parent, _DEFAULT_ACL, "./.")]
        [description], [attributes] = await self._script.ask(calls)
        files = _parse_files(description)
        with_default_acl = parse_attributes(attributes, files)
        return Survey(shared=_find_shared(files, with_default_acl))

    def is_foreign(self, file: ExistingFile) -> bool:
        """Whether the file belongs to another user, and the push runs without root and so cannot change owners."""
        return not self._script.is_root and str(file.uid) != self._script.login.uid

    async def _find_attributes(self, directory: str, files: Mapping[str, ExistingFile]) -> set[str]:
        """Return the files that have an ACL or extended attributes, and the directories that have a default ACL."""
        regular_files = [name for name, file in files.items() if stat.S_ISREG(file.mode)]
        directories = [name for name, file in files.items() if stat.S_ISDIR(file.mode)]
        calls = build_calls_for_names(("find_attributes", directory, _KEPT_ATTRIBUTES), regular_files)
        calls += build_calls_for_names(("find_attributes", directory, _DEFAULT_ACL), directories)
        answer = await self._script.ask_many(calls)
        return await asyncio.to_thread(parse_attributes, answer, files)

    async def _find_foreign_groups(self, files: Mapping[str, ExistingFile]) -> set[int]:
        """Return those groups of the files that must be kept, but that the login cannot give to a new file."""
        if self._script.is_root or self._group:  # root can give any group, and `--chown` replaces the old one
            return set()
        gids = {file.gid for file in files.values() if stat.S_ISREG(file.mode)}
        other_gids = {gid for gid in gids if str(gid) != self._script.login.gid}
        if not other_gids:
            return set()
        ids = self._owner_ids or await self.look_up_owner()
        return {gid for gid in other_gids if str(gid) not in ids.writer_gids}

    def _must_overwrite(
        self, name: str, files: Mapping[str, ExistingFile], with_attributes: set[str], foreign_gids: set[int]
    ) -> bool:
        """Whether a new file in the place of this one would have another owner, another group or other attributes.

        `with_attributes` is the result of `_find_attributes`, and `foreign_gids` that of `_find_foreign_groups`.
        """
        file = files[name]
        if not stat.S_ISREG(file.mode):
            return False

        parent_name = posixpath.dirname(name) or "."
        parent = files.get(parent_name)
        inherits_group = parent is not None and bool(parent.mode & stat.S_ISGID) and parent.gid == file.gid
        loses_group = file.gid in foreign_gids and not inherits_group
        # A new file would lack the old one's attributes, and would get the default ACL of its directory.
        changes_attributes = name in with_attributes or parent_name in with_attributes
        return self.is_foreign(file) or loses_group or changes_attributes


def _find_shared(files: Mapping[str, ExistingFile], with_default_acl: set[str]) -> dict[str, Inheritance]:
    """Return the directories among the files that hand a default ACL or their group down to new files."""
    shared = {}
    for name, file in files.items():
        if not stat.S_ISDIR(file.mode):
            continue
        if name in with_default_acl:
            shared[name] = Inheritance.ACL
        elif file.mode & stat.S_ISGID:
            shared[name] = Inheritance.GROUP
    return shared


async def find_unwritable(
    plan: TransferPlan, run: RunCommand, directory: str, names: Sequence[str]
) -> dict[str, ExistingFile]:
    """Return those of the names in a directory on the node that exist, and that the login may not write to.

    Raises RefusedError, and what `run` raises.
    """
    script = NodeScript(plan, run, password=None)
    calls = build_calls_for_names(("describe_unwritable", directory), names)
    answer = await script.ask_many(calls)
    return _parse_files(answer)


def _parse_files(answer: str) -> dict[str, ExistingFile]:
    """Return the files that the node has described, by name. Raises RefusedError."""
    try:
        return dict(parse_existing(answer))
    except ValueError as error:
        raise RefusedError(f"nothing was copied, because the node's list of files is invalid: {error}") from None
