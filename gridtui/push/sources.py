"""The local files of a push, under the names that they get below the destination.

Filters are rsync's rules for leaving files out, such as `--exclude=*.o`. A plan's `more` are extra rsync options, which
can do that too.
"""

from __future__ import annotations

import asyncio
import os
import re
import stat
import tempfile
from collections.abc import Callable, Container, Iterable, Iterator
from typing import NamedTuple

from ..errors import InputError
from ..model import clean
from ..ssh import children
from . import command
from .model import TransferPlan, means_contents

_ESCAPED = re.compile(rb"\\#([0-7]{3})")
"""rsync prints an unprintable byte in a name as a backslash, `#` and three octal digits."""
_MAX_TEXT = 4 << 20
"""Bytes of a file that are compared. `show_file` in precheck/questions.sh has the same limit."""


def build_read_error(path: str, error: OSError) -> InputError:
    """Return the error for a local file that cannot be read."""
    reason = (error.strerror or "").lower()
    return InputError(f"cannot read {clean(path)}: {reason}")


class SourceEntry(NamedTuple):
    """A local file or directory that a push sends."""

    source: int
    """The position in the plan's sources."""
    parent: str
    """The local directory that corresponds to the destination."""
    name: str
    """The path below `parent`, and so below the destination. "" is the destination itself."""

    @property
    def path(self) -> str:
        return os.path.join(self.parent, self.name)

    @property
    def is_directory(self) -> bool:
        return os.path.isdir(self.path) and not os.path.islink(self.path)

    def read_text(self) -> str | None:
        """Return the start of a regular file, as the node would report it. None for other types. Raises InputError."""
        try:
            if not stat.S_ISREG(os.lstat(self.path).st_mode):
                return None
            with open(self.path, "rb") as file:
                content = file.read(_MAX_TEXT)
        except OSError as error:
            raise build_read_error(self.path, error) from None
        return os.fsdecode(content.replace(b"\0", b""))  # the node's answers have no NULs either


class PushSources:
    """Lists a plan's files, at most once for all nodes."""

    def __init__(self, plan: TransferPlan) -> None:
        self.plan = plan
        self.roots = [_build_root(position, source) for position, source in enumerate(plan.sources)]
        """One entry for each source of the plan."""
        self.is_filtered = bool(plan.options.filters or plan.options.more)
        """Whether options may leave out files, so that only rsync can list them."""
        self._all: list[SourceEntry] | None = None
        self._listing = asyncio.Lock()
        self._statuses: dict[SourceEntry, os.stat_result] | None = None
        self._reading_statuses = asyncio.Lock()

    def walk(self, enters: Callable[[str], bool]) -> Iterator[SourceEntry]:
        """Yield the entries depth first, and ignore the filters. Raises InputError.

        `enters` gets the name of a directory, and says whether to yield its contents too.
        """
        # The stack is filled in reverse order, so that the entries come off it in the right one.
        stack = list(reversed(self.roots))
        while stack:
            entry = stack.pop()
            yield entry

            is_wanted = not entry.name or enters(entry.name)  # a source such as `site/` is always entered
            if is_wanted and entry.is_directory:
                try:
                    names = sorted(os.listdir(entry.path), reverse=True)
                except OSError as error:
                    raise build_read_error(entry.path, error) from None
                stack += [entry._replace(name=os.path.join(entry.name, name)) for name in names]

    async def list_all(self) -> list[SourceEntry]:
        """Return the entries that pass the filters. Raises InputError."""
        async with self._listing:
            if self._all is None:
                entries = []
                for root in self.roots:
                    names = await self._list_names(root)
                    entries += [root._replace(name=name) for name in names]
                self._all = entries
            return self._all

    async def stat_all(self) -> dict[SourceEntry, os.stat_result]:
        """Return the entries that pass the filters, each with its lstat(2). Raises InputError."""
        async with self._reading_statuses:
            if self._statuses is None:
                entries = await self.list_all() if self.is_filtered else self.walk(enters=lambda _: True)
                self._statuses = await asyncio.to_thread(_stat_entries, entries)
            return self._statuses

    async def build_file_list(self, kept: Container[str]) -> bytes:
        """Return rsync's `--files-from` list, without the directories whose names are in `kept`.

        Such a directory must keep its owner and mode on the node, so only its contents are listed. With filters, the
        list names every file. Without them, it names the other directories but not their contents, which rsync finds.
        """

        def is_kept_directory(entry: SourceEntry) -> bool:
            return entry.name in kept and entry.is_directory

        entries = await self.list_all() if self.is_filtered else self.walk(enters=lambda name: name in kept)
        return await self.format_file_list(entry for entry in entries if not is_kept_directory(entry))

    async def format_file_list(self, entries: Iterable[SourceEntry]) -> bytes:
        """Return rsync's `--files-from` list of these entries: paths such as `/home/ann/./site/a`, each with a NUL.

        The entry for the destination itself, whose name is "", is left out.
        """

        def build() -> bytes:
            real_parents = {root.parent: os.path.realpath(root.parent).rstrip("/") for root in self.roots}
            # rsync gives a file the part of its path that follows `/./` (rsync(1), `--relative`).
            records = [f"{real_parents[entry.parent]}/./{entry.name}\0" for entry in entries if entry.name]
            return os.fsencode("".join(records))

        return await asyncio.to_thread(build)

    async def _list_names(self, root: SourceEntry) -> list[str]:
        """Return the names in one source that pass the filters. Raises InputError.

        The local rsync lists them, in a dry run into an empty directory.
        """
        options = self.plan.options
        source = command.local_path(self.plan.sources[root.source])  # with `./` in front, if it is relative
        argv = ["rsync", "--archive", *options.filters, *options.more, "--dry-run", "--out-format=%n", "--", source]
        with tempfile.TemporaryDirectory(prefix="gridtui-push-") as empty:
            try:
                process = await children.start([*argv, f"{empty}/"], command.build_environment())
            except OSError as error:
                raise InputError(f"cannot run rsync on this machine: {error.strerror}") from None
            try:
                stdout, stderr = await process.communicate()
            finally:
                await children.terminate(process, grace=0)

        if process.returncode:
            first_line, _, _ = stderr.strip().partition(b"\n")
            raise InputError(f"rsync cannot read the source: {clean(first_line)}")
        names = _parse_names(stdout)
        if not root.name:  # a source such as `site/` also sends the destination itself, whose name is ""
            names.insert(0, "")
        return names


def _build_root(position: int, source: str) -> SourceEntry:
    """Return the entry for a source: `a/site` gets the name "site", and `a/site/` the empty name."""
    if means_contents(source):
        return SourceEntry(position, parent=source, name="")
    parent, name = os.path.split(source)
    return SourceEntry(position, parent, name)


def _parse_names(output: bytes) -> list[str]:
    """Return the names that rsync has printed with `--out-format=%n`, except the top directory `./`."""
    names = []
    for escaped in output.split(b"\n"):
        line = _ESCAPED.sub(_decode_octal, escaped)
        if line not in (b"", b"./"):
            names.append(os.fsdecode(line).rstrip("/"))
    return names


def _decode_octal(match: re.Match[bytes]) -> bytes:
    return bytes([int(match[1], 8) & 255])


def _stat_entries(entries: Iterable[SourceEntry]) -> dict[SourceEntry, os.stat_result]:
    """Return the lstat(2) of each entry that still exists. Raises InputError."""
    statuses = {}
    for entry in entries:
        try:
            statuses[entry] = os.lstat(entry.path)
        except FileNotFoundError:
            continue  # such as an editor's temporary file
        except OSError as error:
            raise build_read_error(entry.path, error) from None
    return statuses
