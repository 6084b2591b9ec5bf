"""The local files of a push, under the names that they get below the destination."""

from __future__ import annotations

import asyncio
import os
import re
import tempfile
from collections.abc import Callable, Container, Iterable, Iterator
from typing import NamedTuple

from ..errors import InputError
from ..model import clean
from ..ssh import children
from . import command
from .model import TransferPlan, means_contents

_ESCAPED = re.compile(rb"\\#([0-7]{3})")


class SourceEntry(NamedTuple):
    """A file or directory. The name "" is the destination itself."""

    source: int
    """The position in the plan's sources."""
    parent: str
    name: str

    @property
    def path(self) -> str:
        return os.path.join(self.parent, self.name)

    @property
    def is_directory(self) -> bool:
        return os.path.isdir(self.path) and not os.path.islink(self.path)


class PushSources:
    """Lists a plan's files, at most once for all nodes."""

    def __init__(self, plan: TransferPlan) -> None:
        self.plan = plan
        self.roots = [
            SourceEntry(at, source, "") if means_contents(source) else SourceEntry(at, *os.path.split(source))
            for at, source in enumerate(plan.sources)
        ]
        self.is_filtered = bool(plan.options.filters or plan.options.more)
        self._all: list[SourceEntry] | None = None
        self._listing = asyncio.Lock()
        self._statuses: dict[SourceEntry, os.stat_result] | None = None
        self._reading_statuses = asyncio.Lock()

    def walk(self, enters: Callable[[str], bool]) -> Iterator[SourceEntry]:
        """Yield the entries without filters, and those inside the directories whose names `enters` accepts. Raises InputError."""
        pending = self.roots[::-1]
        while pending:
            yield (entry := pending.pop())
            if (not entry.name or enters(entry.name)) and entry.is_directory:
                try:
                    names = sorted(os.listdir(entry.path), reverse=True)
                except OSError as error:
                    raise InputError(f"cannot read {clean(entry.path)}: {(error.strerror or '').lower()}") from None
                pending += [entry._replace(name=os.path.join(entry.name, name)) for name in names]

    async def list_all(self) -> list[SourceEntry]:
        """Return the entries that pass the filters. Raises InputError."""
        async with self._listing:
            if self._all is None:
                self._all = [root._replace(name=name) for root in self.roots for name in await self._list_names(root)]
            return self._all

    async def stat_all(self) -> dict[SourceEntry, os.stat_result]:
        """Return the entries that pass the filters, each with its lstat(2). Raises InputError."""
        async with self._reading_statuses:
            if self._statuses is None:
                entries = await self.list_all() if self.is_filtered else self.walk(lambda _: True)
                self._statuses = await asyncio.to_thread(_stat_entries, entries)
            return self._statuses

    async def build_file_list(self, kept: Container[str]) -> bytes:
        """Return rsync's `--files-from` list without the `kept` directories. If it `is_filtered`, the list is complete."""
        entries = await self.list_all() if self.is_filtered else self.walk(kept.__contains__)
        return await self.format_file_list(
            entry for entry in entries if not (entry.name in kept and entry.is_directory)
        )

    async def format_file_list(self, entries: Iterable[SourceEntry]) -> bytes:
        """Return rsync's `--files-from` list of these entries."""

        def build() -> bytes:
            parents = {root.parent: os.path.realpath(root.parent).rstrip("/") for root in self.roots}
            return os.fsencode("".join(f"{parents[entry.parent]}/./{entry.name}\0" for entry in entries if entry.name))

        return await asyncio.to_thread(build)

    async def _list_names(self, root: SourceEntry) -> list[str]:
        options = self.plan.options
        source = command.local_path(self.plan.sources[root.source])
        argv = ["rsync", "--archive", *options.filters, *options.more, "--dry-run", "--out-format=%n", "--", source]
        with tempfile.TemporaryDirectory(prefix="gridtui-push-") as empty:
            try:
                process = await children.start([*argv, f"{empty}/"], command.build_environment())
            except OSError as error:
                raise InputError(f"cannot run rsync on this machine: {error.strerror}") from None
            try:
                stdout, stderr = await process.communicate()
            finally:
                await children.terminate(process, 0)
        if process.returncode:
            reason = clean(stderr.strip().partition(b"\n")[0])
            raise InputError(f"rsync cannot read the source: {reason}")
        lines = (_ESCAPED.sub(lambda match: bytes([int(match[1], 8) & 255]), line) for line in stdout.split(b"\n"))
        names = [os.fsdecode(line).rstrip("/") for line in lines if line not in (b"", b"./")]
        return names if root.name else ["", *names]


def _stat_entries(entries: Iterable[SourceEntry]) -> dict[SourceEntry, os.stat_result]:
    statuses = {}
    for entry in entries:
        try:
            statuses[entry] = os.lstat(entry.path)
        except FileNotFoundError:
            continue  # such as an editor's temporary file
        except OSError as error:
            raise InputError(f"cannot read {clean(entry.path)}: {(error.strerror or '').lower()}") from None
    return statuses
