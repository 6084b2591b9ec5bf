"""Refuse pushed files that would make logins fail, and find the directories that a push must leave as they are.

An entry is a file or directory of the sources. Its name is its path below the destination. An entry is critical if
logins or the system depend on the path that it gets on the node. A kept directory is one on the node that keeps its
owner and mode, although the sources contain a directory of that name.

`layout` knows the paths on the node. It calls a directory protected if that must keep its owner and mode, and vital if
logins would fail without it. A `Place` says what is at a path on the node now.
"""

from __future__ import annotations

import asyncio
import os
import posixpath
import stat
from collections.abc import Mapping, Sequence
from typing import NamedTuple

from ...model import clean
from ..existing import ExistingFile, apply_chmod
from ..lockout import MAIN_SSHD_CONFIG, PushedFile, is_sshd_config, is_sudoers
from ..sources import PushSources, SourceEntry, build_read_error
from .layout import NodeLayout
from .script import Call, NodeScript, Place, RefusedError

_MAX_TEXT = 4 << 20
"""Bytes of a file that are compared. `show_file` in questions.sh has the same limit."""


class _CriticalEntry(NamedTuple):
    """A critical entry, and the absolute path that it gets on the node."""

    entry: SourceEntry
    path: str


class EntryCheck:
    """Checks the critical entries of a push on one node. `existing` has the node's files, by entry name."""

    def __init__(
        self, sources: PushSources, script: NodeScript, layout: NodeLayout, existing: Mapping[str, ExistingFile]
    ) -> None:
        self._sources = sources
        self._options = sources.plan.options
        self._script = script
        self._layout = layout
        self._logins = layout.logins
        self._existing = existing
        self.changes_sshd = False
        """Whether the push has one of sshd's configuration files. `finish` sets it."""

    async def finish(self) -> set[str]:
        """Return the names of the kept directories. Raises RefusedError if an entry would make logins fail."""
        critical = await self._list_critical()
        if not critical:
            return set()

        # Predict the files that logins depend on. Go backwards, so that the first entry for a path overwrites others.
        login_files = {}
        for entry, path in reversed(critical):
            if self._logins.depend_on(path):
                login_files[path] = self._predict_file(entry, path)
        self.changes_sshd = any(map(is_sshd_config, login_files))
        replies, places = await self._ask_node(list(login_files.values()), critical)

        kept = set()
        for (entry, path), place in zip(critical, places, strict=True):
            if path in login_files:
                self._check_login_file(login_files[path], place, replies[path])
            elif entry.is_directory:
                if place.may_be_directory:  # it is one, or we cannot see what it is
                    kept.add(entry.name)
            elif place.is_directory and not _is_same_link(entry, place):
                self._refuse_lockout(path, "it would replace a directory")
        return kept

    async def _list_critical(self) -> list[_CriticalEntry]:
        """Return the critical entries that pass the filters."""
        critical = await asyncio.to_thread(self._walk_critical)
        if critical and self._sources.is_filtered:
            passing = set(await self._sources.list_all())  # `list_all` applies the filters
            critical = [candidate for candidate in critical if candidate.entry in passing]
        return critical

    def _walk_critical(self) -> list[_CriticalEntry]:
        """Find the critical entries, without regard to filters. This blocks while it reads the sources."""
        critical = []
        # Only protected directories can contain critical entries, so the walk enters no others.
        for entry in self._sources.walk(enters=self._is_protected):
            if not entry.name:  # the destination itself
                continue
            # A single file that is pushed under a new name gets the path of the destination itself.
            name_below_destination = "" if self._layout.is_renamed else entry.name
            path = self._layout.locate(name_below_destination)
            is_protected_directory = self._is_protected(entry.name) and entry.is_directory
            if is_protected_directory or self._logins.depend_on(path) or self._layout.is_vital(path):
                critical.append(_CriticalEntry(entry, path))
        return critical

    def _is_protected(self, name: str) -> bool:
        return self._layout.is_protected(self._layout.locate(name))

    async def _ask_node(
        self, new_files: Sequence[PushedFile], critical: Sequence[_CriticalEntry]
    ) -> tuple[dict[str, str], list[Place]]:
        """Return the node's reply about each new file by path, and what is now in the place of each critical entry.

        For sshd and sudo, the reply has their errors about the new text. For other files, it is the present content.
        """
        # Several of sshd's files may be valid only together, so then the node's present files prove nothing.
        is_only_sshd_file = sum(is_sshd_config(new.path) for new in new_files) == 1
        file_calls: list[Call] = []
        for new in new_files:
            text = new.text or ""
            if is_sshd_config(new.path) and is_only_sshd_file and new.path != MAIN_SSHD_CONFIG:
                file_calls.append(("test_sshd_drop_in", text, new.path))
            elif is_sshd_config(new.path):
                file_calls.append(("test_sshd_config", text))
            elif is_sudoers(new.path):
                file_calls.append(("test_sudoers", text))
            else:
                file_calls.append(("show_file", new.path))
        place_calls = [("describe_place", path) for _, path in critical]

        answers = await self._script.ask([*file_calls, *place_calls])
        file_answers = answers[: len(file_calls)]
        place_answers = answers[len(file_calls) :]

        # Each answer is a list of fields. The answer about a file has only one.
        replies = {new.path: reply for new, [reply] in zip(new_files, file_answers, strict=True)}
        return replies, [Place(*answer) for answer in place_answers]

    def _check_login_file(self, new: PushedFile, place: Place, reply: str) -> None:
        """Refuse a file that logins depend on, if it would make them fail. `reply` comes from `_ask_node`."""
        if is_sshd_config(new.path) and reply:
            first_line = reply.splitlines()[0]
            # sshd has read the text from its input, so its messages begin with that file name.
            error = first_line.removeprefix("/dev/stdin").strip(": .")
            reason = f"sshd rejects it: {clean(error)}"
        elif is_sudoers(new.path) and reply:
            error = reply.splitlines()[0].replace("stdin", posixpath.basename(new.path))
            reason = f"sudo rejects it: {clean(error)}"
        else:
            # The reply is the file's present text. For sshd and sudo it is empty, and only the new file matters.
            old_text = None if place.is_missing else reply
            reason = self._logins.explain_lockout(new, old_text)
        if reason:
            self._refuse_lockout(new.path, reason)

    def _refuse_lockout(self, path: str, reason: str) -> None:
        """Raise RefusedError, unless the user has given `--allow-lockout`."""
        if not self._options.allow_lockout:
            raise RefusedError(
                f"nothing was copied, because {clean(path)} would make logins fail: {reason}; "
                "--allow-lockout copies it anyway"
            )

    def _predict_file(self, entry: SourceEntry, path: str) -> PushedFile:
        """Return the owner, mode and text that an entry would have at `path` on the node. Raises InputError."""
        text = None
        try:
            info = os.lstat(entry.path)
            if stat.S_ISREG(info.st_mode):
                with open(entry.path, "rb") as file:
                    content = file.read(_MAX_TEXT)
                text = os.fsdecode(content.replace(b"\0", b""))  # the node's answers have no NULs either
        except OSError as error:
            raise build_read_error(entry.path, error) from None

        # A file that replaces another keeps the old mode. If root writes it, it keeps the old owner too.
        mode = stat.S_IMODE(info.st_mode)
        uid = "0"  # the owner of a new file, if root writes it
        replaced = self._existing.get(entry.name)
        if replaced and stat.S_ISREG(replaced.mode):
            mode = stat.S_IMODE(replaced.mode)
            uid = str(replaced.uid)

        if self._script.is_root:
            wanted_user, _, _ = self._options.chown.partition(":")
            owner = self._get_user_name(wanted_user or uid)
        else:
            owner = self._logins.own.name
        return PushedFile(path, owner, apply_chmod(mode, self._options.chmod), text)

    def _get_user_name(self, user: str) -> str:
        """Return the name for a uid on the node. A name, or an unknown uid, is returned as it is."""
        for account in self._logins.accounts.values():
            if account.uid == user:
                return account.name
        return user


def _is_same_link(entry: SourceEntry, place: Place) -> bool:
    """Whether the entry is a link with the same text as the link on the node, so that nothing would change."""
    return os.path.islink(entry.path) and os.readlink(entry.path) == place.link
