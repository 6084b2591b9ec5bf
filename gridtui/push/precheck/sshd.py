"""Refuse a push after which sshd would not start, or would not let us in.

sshd's configuration is one main file and the files that it includes. None of them can be judged alone: a list such as
AllowUsers may be spread over several, and for most other settings the first value wins. So this module joins them into
one text, once as they are now and once as the push would leave them, and compares the two.

An entry is a file or directory of the sources. `layout.locate` turns its name into its path on the node.
"""

from __future__ import annotations

import asyncio
import os
import posixpath
import re
from collections.abc import Container, Mapping, Sequence
from typing import NamedTuple

from ...model import clean
from ..guard import is_within
from ..sources import PushSources, SourceEntry
from ..sshd_config import SSHD_DROP_INS, OwnLogin, find_included_patterns, is_match_line, matches_sshd_pattern
from .layout import NodeLayout
from .script import NodeScript, Place, parse_listing

_MAIN_FILE = "/etc/ssh/sshd_config"
_MAX_LINKS = 16
"""How many links in a row are followed."""
_END_OF_BLOCK = "Match all"
_LINE_NUMBER = re.compile(r"(?:/dev/stdin:? | at | on )line (\d+):?")
"""Finds the place in a message of sshd, such as `/dev/stdin: line 2: Bad option` or `Invalid argument at line 2`."""


class _Line(NamedTuple):
    """A line of sshd's configuration, and where it comes from."""

    path: str
    number: int
    text: str


class _Complaint(NamedTuple):
    """A reason why sshd rejects a configuration."""

    message: str
    line: _Line | None
    """None if it is about the configuration as a whole."""

    def describe(self) -> str:
        place = f"{self.line.path}, line {self.line.number}" if self.line else "it"
        return clean(f"sshd rejects {place}: {self.message}")


class _IncludeError(Exception):
    """sshd would fail to read an included file: it includes itself, or is a link to nothing."""


class SshdVerdict(NamedTuple):
    """What a push would do to sshd."""

    is_changed: bool
    """Whether the configuration may change."""
    lockout: str = ""
    """Why logins would fail afterwards, or ""."""
    old_error: str = ""
    """An error in a file that the push does not change, or "". sshd would not start with it either."""
    is_syntax_tested: bool = True
    """False if the node's sshd cannot be run for that."""


async def check_sshd(sources: PushSources, script: NodeScript, layout: NodeLayout) -> SshdVerdict:
    """Compare sshd's present configuration with the one after the push. Raises RefusedError and InputError."""
    entries = await sources.stat_all()
    pushed = await asyncio.to_thread(lambda: {layout.locate_entry(entry): entry for entry in entries})
    mirrored = layout.list_mirrored_directories()
    # `--delete` spares the files that filters exclude. Which of the node's files those are is not known here.
    has_unknown_deletions = bool(mirrored) and sources.is_filtered
    if has_unknown_deletions:
        mirrored = []

    try:
        future = await _Files(script, pushed, mirrored).join()
    except _IncludeError as error:
        return SshdVerdict(is_changed=True, lockout=str(error))
    try:
        present = await _Files(script, pushed={}, mirrored=[]).join()
    except _IncludeError:  # the push repairs that
        present = []
    if future == present:
        return SshdVerdict(is_changed=has_unknown_deletions)

    old_complaints = await _list_complaints(script, present)
    old_error = ""
    for complaint in await _list_complaints(script, future):
        if _is_caused_by_push(complaint, old_complaints, pushed):
            return SshdVerdict(is_changed=True, lockout=complaint.describe())
        if complaint.line and not old_error:
            old_error = complaint.describe()

    login = script.login
    own_login = OwnLogin(layout.logins.own, login.groups.splitlines(), login.port, login.address)
    lockout = own_login.explain_lockout(_join_texts(present), _join_texts(future))
    is_syntax_tested = await _can_test_syntax(script)
    return SshdVerdict(is_changed=True, lockout=lockout, old_error=old_error, is_syntax_tested=is_syntax_tested)


class _Files:
    """The node's files, with the entries `pushed` at their paths. In a `mirrored` directory, only those exist."""

    def __init__(self, script: NodeScript, pushed: Mapping[str, SourceEntry], mirrored: Sequence[str]) -> None:
        self._script = script
        self._pushed = pushed
        self._mirrored = mirrored

    async def join(self) -> list[_Line]:
        """Return the lines of the main file, with the included files in the place of each `Include`."""
        text = await self._read(_MAIN_FILE) or ""
        if not text and _MAIN_FILE not in self._pushed:  # we may not read it, so assume the usual layout
            text = f"Include {SSHD_DROP_INS}"
        return await self._expand(_MAIN_FILE, text, parents=())

    async def _expand(self, path: str, text: str, parents: Sequence[str]) -> list[_Line]:
        """Return the lines of one file, and of those that it includes. `parents` are the files that led to it."""
        lines = []
        current_block = _END_OF_BLOCK
        for number, line in enumerate(text.split("\n"), start=1):
            if is_match_line(line):
                current_block = line
            patterns = find_included_patterns(line)
            if not patterns:
                lines.append(_Line(path, number, line))
                continue

            for included in await self._list_matches(patterns):
                if included in (path, *parents):
                    raise _IncludeError(f"{included} includes itself")
                included_text = await self._read(included)
                if included_text is None:
                    raise _IncludeError(f"{included} is a link to a missing file")
                included_lines = await self._expand(included, included_text, (*parents, path))
                lines += included_lines
                if any(is_match_line(included_line.text) for included_line in included_lines):
                    lines.append(_Line(path, number, current_block))  # a Match block ends with its file
        return lines

    async def _list_matches(self, patterns: Sequence[str]) -> list[str]:
        """Return the paths that the patterns of an `Include` match, in the order in which sshd reads them."""
        paths = []
        for pattern in patterns:
            [listing] = await self._script.ask_one("expand_source", pattern)
            candidates = {path for path, _ in parse_listing(listing) if not self._is_deleted(path)}
            candidates.update(self._pushed)
            paths += sorted(path for path in candidates if matches_sshd_pattern(path, pattern))
        return paths

    async def _read(self, path: str) -> str | None:
        """Return the text of a file: "" if it is unreadable, and None if it is missing. This follows links."""
        for _ in range(_MAX_LINKS):
            entry = self._pushed.get(path)
            if entry:
                link, text = await asyncio.to_thread(_read_entry, entry)
            elif self._is_deleted(path):
                return None
            else:
                calls = [("show_link", path), ("show_file", path), ("describe_place", path)]
                [link], [text], place = await self._script.ask(calls)
                if Place(*place).is_missing:
                    return None
            if not link:
                return text
            path = posixpath.normpath(posixpath.join(posixpath.dirname(path), link.removesuffix("\n")))
        return None

    def _is_deleted(self, path: str) -> bool:
        return path not in self._pushed and any(is_within(path, directory) for directory in self._mirrored)


def _read_entry(entry: SourceEntry) -> tuple[str, str]:
    """Return the target of an entry that is a link, and the text of one that is a file. The other value is ""."""
    if os.path.islink(entry.path):
        return os.readlink(entry.path), ""
    return "", entry.read_text() or ""


def _is_caused_by_push(complaint: _Complaint, old_complaints: Sequence[_Complaint], pushed: Container[str]) -> bool:
    """Whether a complaint about the future configuration is new, or is about one of the `pushed` paths."""
    if complaint.line is None:
        return not old_complaints  # without root, sshd always complains that it finds no host keys
    return complaint.line.path in pushed or complaint not in old_complaints


async def _list_complaints(script: NodeScript, lines: Sequence[_Line]) -> list[_Complaint]:
    """Have the node's sshd test a configuration. The result is empty if that is valid."""
    [output] = await script.ask_one("test_sshd_config", _join_texts(lines))
    complaints = []
    for message in output.splitlines():
        place = _LINE_NUMBER.search(message)
        index = int(place[1]) - 1 if place else -1
        line = lines[index] if 0 <= index < len(lines) else None
        complaints.append(_Complaint(_LINE_NUMBER.sub("", message).strip(" ."), line))
    return complaints


async def _can_test_syntax(script: NodeScript) -> bool:
    """Whether the node's sshd notices a mistake. If it is missing or cannot run, it seems to accept any text."""
    [output] = await script.ask_one("test_sshd_config", "NoSuchSetting yes")
    return "NoSuchSetting" in output


def _join_texts(lines: Sequence[_Line]) -> str:
    return "\n".join(line.text for line in lines)
