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
from collections.abc import Iterable, Mapping, Sequence
from typing import NamedTuple

from ...model import clean
from ..existing import ExistingFile, apply_chmod
from ..guard import is_within
from ..lockout import PushedFile
from ..sources import PushSources, SourceEntry, build_read_error
from .layout import NodeLayout
from .script import Call, NodeScript, Place, RefusedError
from .sshd import check_sshd

# No check can foresee every lockout.
_SSHD_WARNING = "only sshd's usual settings were checked: keep a login open when you reload sshd, and try a second one"
_SUDO_WARNING = "only the syntax of the sudo rules was checked: keep a root shell open, and try sudo in a second login"
_NO_SSHD_WARNING = "the syntax was not checked, because sshd cannot be run: test it with `sshd -t` before you reload"
_NO_VISUDO_WARNING = "the sudo rules were not checked, because visudo cannot be run: try sudo in a second login"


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
        self._warnings: set[str] = set()

    def list_warnings(self) -> list[str]:
        """Return what `finish` could not rule out."""
        return sorted(self._warnings)

    async def finish(self) -> set[str]:
        """Return the names of the kept directories. Raises RefusedError if an entry would make logins fail."""
        critical = await self._list_critical()
        changed_paths = [path for entry, path in critical if not entry.is_directory]
        for path in changed_paths:
            warning = self._logins.describe_ignored_name(path)
            if warning:
                self._warnings.add(warning)

        changes_sshd_file = any(map(self._logins.may_configure_sshd, changed_paths))
        mirrored = self._layout.list_mirrored_directories()
        may_delete_sshd_file = any(map(self._logins.may_contain_sshd_files, mirrored))
        if changes_sshd_file or may_delete_sshd_file:
            await self._check_sshd()
        if any(map(self._logins.may_contain_sudoers, mirrored)):
            self._warnings.add(_SUDO_WARNING)
        if not critical:
            return set()
        return await self._check_entries(critical)

    async def _check_entries(self, critical: Sequence[_CriticalEntry]) -> set[str]:
        """Check each entry by itself, and return the names of the kept directories."""
        # Predict the files that logins depend on. Go backwards, so that the first entry for a path overwrites others.
        login_files = {}
        for entry, path in reversed(critical):
            is_mere_directory = entry.is_directory and path not in self._logins.key_files
            if self._logins.depend_on(path) and not is_mere_directory:
                login_files[path] = self._predict_file(entry, path)
        old_texts, places = await self._ask_node(list(login_files.values()), critical)

        kept = set()
        for (entry, path), place in zip(critical, places, strict=True):
            if path in login_files:
                old_text = None if place.is_missing else old_texts[path]
                await self._check_login_file(login_files[path], old_text)
            elif entry.is_directory:
                if place.may_be_directory:  # it is one, or we cannot see what it is
                    kept.add(entry.name)
                else:
                    self._check_new_directory(entry, path, login_files.keys())
            else:
                self._check_other_file(entry, path, place)
        return kept

    def _check_other_file(self, entry: SourceEntry, path: str, place: Place) -> None:
        """Refuse a file or link at a path where logins need a directory."""
        if place.is_directory and not _is_same_link(entry, place):
            self._refuse(f"{path} would make logins fail", "it would replace a directory")
        elif place.is_missing and posixpath.basename(path) == ".ssh" and not os.path.islink(entry.path):
            self._refuse(f"{path} would make logins fail", "it would be a file, and not a directory")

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
        for entry in self._sources.walk(enters=self._may_contain_critical):
            is_destination = not entry.name
            if is_destination and not self._layout.is_destination_missing:  # it keeps its owner and mode
                continue
            path = self._layout.locate_entry(entry)
            if self._is_critical(entry, path):
                critical.append(_CriticalEntry(entry, path))
        return critical

    def _is_critical(self, entry: SourceEntry, path: str) -> bool:
        """Whether an entry needs a check or a warning at `path` on the node."""
        if self._logins.depend_on(path) or self._layout.is_vital(path):
            return True
        if self._is_protected(entry.name) and entry.is_directory:
            return True
        has_ignored_name = bool(self._logins.describe_ignored_name(path))
        is_among_settings = has_ignored_name or self._logins.may_configure_sshd(path)
        return is_among_settings and not entry.is_directory

    def _may_contain_critical(self, name: str) -> bool:
        if self._is_protected(name):
            return True
        directory = self._layout.locate(name)
        return self._logins.may_contain_sshd_files(directory) or self._logins.may_contain_sudoers(directory)

    def _is_protected(self, name: str) -> bool:
        return self._layout.is_protected(self._layout.locate(name))

    async def _ask_node(
        self, new_files: Sequence[PushedFile], critical: Sequence[_CriticalEntry]
    ) -> tuple[dict[str, str], list[Place]]:
        """Return the present text of each new file by path, and what is now in the place of each critical entry."""
        calls: list[Call] = [("show_file", new.path) for new in new_files]
        calls += [("describe_place", path) for _, path in critical]
        answers = await self._script.ask(calls)
        file_answers = answers[: len(new_files)]
        place_answers = answers[len(new_files) :]

        # Each answer is a list of fields. The answer about a file has only one.
        texts = {new.path: text for new, [text] in zip(new_files, file_answers, strict=True)}
        return texts, [Place(*answer) for answer in place_answers]

    async def _check_login_file(self, new: PushedFile, old_text: str | None) -> None:
        """Refuse a file that logins depend on, if it would make them fail. `old_text` is None for a new file."""
        if self._logins.is_sudoers(new.path):
            await self._check_sudoers(new, old_text)
            return
        reason = self._logins.explain_lockout(new, old_text)
        if reason:
            self._refuse(f"{new.path} would make logins fail", reason)
        unusable_key = self._logins.describe_unusable_key(new, old_text)
        if unusable_key:
            self._warnings.add(unusable_key)
        risk = self._logins.describe_risk(new, old_text)
        if risk:
            self._warnings.add(f"{risk}: keep a login open, and try a second one")

    def _check_new_directory(self, entry: SourceEntry, path: str, pushed_paths: Iterable[str]) -> None:
        """Refuse to create a directory that would keep sshd from reading one of the pushed files with keys."""
        for pushed_path in pushed_paths:
            if pushed_path in self._logins.key_files and is_within(pushed_path, path):
                reason = self._logins.explain_closed_directory(self._predict_file(entry, path), pushed_path)
                if reason:
                    self._refuse(f"{path} would make logins fail", reason)

    async def _check_sudoers(self, new: PushedFile, old_text: str | None) -> None:
        """Refuse sudo rules that the node's visudo rejects, or that make sudo ignore a file."""
        if not self._script.is_root:  # the transfer will fail, with a hint to use sudo
            return
        # The second text shows whether visudo works. If it is missing or cannot run, it seems to accept any text.
        calls = [("test_sudoers", new.text or ""), ("test_sudoers", "not a rule")]
        [errors], [expected_errors] = await self._script.ask(calls)
        # visudo has read the text from its input, so its messages name the file `stdin`.
        first_line, _, _ = errors.partition("\n")
        first_error = first_line.replace("stdin", posixpath.basename(new.path), 1)
        reason = first_error or self._logins.explain_lockout(new, old_text)
        if reason:
            self._refuse(f"{new.path} would make sudo fail", reason)

        may_change = new.text != old_text or self._options.chown or self._options.chmod
        if may_change:
            self._warnings.add(_SUDO_WARNING if expected_errors else _NO_VISUDO_WARNING)

    async def _check_sshd(self) -> None:
        """Refuse the push if sshd would not start afterwards, or would not let us in."""
        verdict = await check_sshd(self._sources, self._script, self._layout)
        if verdict.lockout:
            self._refuse("sshd's new configuration would make logins fail", verdict.lockout)
        if verdict.old_error:
            self._warnings.add(f"do not restart sshd yet: {verdict.old_error}")
        if not verdict.is_syntax_tested:
            self._warnings.add(_NO_SSHD_WARNING)
        elif verdict.is_changed:
            self._warnings.add(_SSHD_WARNING)

    def _refuse(self, consequence: str, reason: str) -> None:
        """Raise RefusedError. If the user has given `--allow-lockout`, only warn."""
        problem = f"{clean(consequence)}: {clean(reason)}"
        if not self._options.allow_lockout:
            raise RefusedError(f"nothing was copied, because {problem}; --allow-lockout copies it anyway")
        self._warnings.add(f"allowed although {problem}")

    def _predict_file(self, entry: SourceEntry, path: str) -> PushedFile:
        """Return the owner, mode and text that an entry would have at `path` on the node. Raises InputError."""
        try:
            info = os.lstat(entry.path)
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
        mode = apply_chmod(mode, self._options.chmod, is_directory=stat.S_ISDIR(info.st_mode))
        return PushedFile(path, owner, mode, entry.read_text())

    def _get_user_name(self, user: str) -> str:
        """Return the name for a uid on the node. A name, or an unknown uid, is returned as it is."""
        for account in self._logins.accounts.values():
            if account.uid == user:
                return account.name
        return user


def _is_same_link(entry: SourceEntry, place: Place) -> bool:
    """Whether the entry is a link with the same text as the link on the node, so that nothing would change."""
    return os.path.islink(entry.path) and os.readlink(entry.path) == place.link
