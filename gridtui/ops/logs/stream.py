"""Run the readers of all nodes, reconnect them, and yield their merged lines."""

from __future__ import annotations

import asyncio
import math
import time
from collections.abc import AsyncGenerator, Awaitable, Callable, Mapping, Sequence
from fnmatch import fnmatchcase
from itertools import islice
from typing import TYPE_CHECKING

from ...errors import ProbeError, SshError
from ...inventory.become import NoPasswordError, RunCommand, WrongPasswordError
from ...model import Node, login_key
from ...monitor.queries import list_containers
from . import readers
from .files import FileReader
from .merge import LogMerger
from .model import MAX_CONTAINERS, LogLine, LogNotice, LogQuery, count_backlog, reads_journal
from .readers import ContainerReader, JournalReader, ReaderContext, SourceReader
from .shell import TIMEOUT, LogAccessError, LogShell, Privilege

if TYPE_CHECKING:
    from ...ssh import Connection, Pool

DELAY = 0.3
"""Seconds that a new line waits for older lines of other nodes."""
FILE_INTERVAL = 0.5
"""Seconds between looks at files, per 100 nodes."""
PATIENCE = 2.0
"""Seconds without progress after which the backlog no longer waits for the remaining nodes."""
BACKLOG_MEMORY = 256 << 20
_TICK = 0.1
_BATCH = 1000


class LogStream:
    """One query on some nodes. `nodes` returns the current inventory. Raises UsageError."""

    def __init__(
        self,
        query: LogQuery,
        names: Sequence[str],
        nodes: Callable[[], Mapping[str, Node]],
        pool: Pool,
        sudo: bool,
        on_notice: Callable[[LogNotice], None] | None,
        verify_password: Callable[[Node, RunCommand], Awaitable[str | None]] | None = None,
    ) -> None:
        self._verify_password = verify_password
        self._query = query
        self._names = names
        self._nodes = nodes
        self._pool = pool
        self._sudo = sudo
        self._notify = on_notice
        self._inventory = nodes()
        self._context = ReaderContext(
            query,
            LogMerger(),
            self._on_notice,
            count_backlog(query, len(names)),
            BACKLOG_MEMORY // max(4, len(names)),
            FILE_INTERVAL * max(1, len(names) / 100),
        )
        self._tasks: dict[SourceReader, asyncio.Task[None]] = {}
        self._containers: dict[str, set[str]] = {}
        self._progress = math.inf
        """The time at which the latest backlog arrived."""

    async def batches(self) -> AsyncGenerator[Sequence[LogLine], None]:
        query = self._query
        context = self._context
        delay = DELAY + (context.interval if query.files else 0)
        try:
            for name in dict.fromkeys(self._names):
                self._containers[name] = {container for container in query.containers if not _is_pattern(container)}
                if reads_journal(query):
                    self._start(JournalReader(context, name))
                if query.files:
                    self._start(FileReader(context, name))
                for container in query.containers:
                    self._start(ContainerReader(context, name, container))
            while query.merge_backlog and self._awaits_backlog():  # noqa: ASYNC110 - depends on the time
                await asyncio.sleep(_TICK / 2)
            until = math.inf
            while True:
                await self._stop_outdated()
                for reader in [reader for reader, task in self._tasks.items() if task.done()]:
                    self._tasks.pop(reader).result()
                lines = context.merger.take(until if self._tasks else math.inf)
                while batch := list(islice(lines, _BATCH)):
                    yield batch
                    await asyncio.sleep(0)
                if not self._tasks:
                    return
                await asyncio.sleep(_TICK)
                until = time.monotonic() - delay
        finally:
            for task in self._tasks.values():
                task.cancel()
            await asyncio.gather(*self._tasks.values(), return_exceptions=True)

    async def _stop_outdated(self) -> None:
        """After a reload, a name may mean another machine, where the position in the log is meaningless."""
        before = self._inventory
        self._inventory = self._nodes()
        if before is self._inventory:
            return
        for reader, task in list(self._tasks.items()):
            old = before.get(reader.node)
            new = self._inventory.get(reader.node)
            if not (old and new and login_key(old) == login_key(new)):
                task.cancel()
                await asyncio.gather(task, return_exceptions=True)
                del self._tasks[reader]
                reason = "its login changed; read the log again" if new else "no longer in the inventory"
                reader.set_state("failed", reason)

    def _awaits_backlog(self) -> bool:
        pending = [reader for reader, task in self._tasks.items() if reader.state is None and not task.done()]
        if not self._query.follow and any(reader.connected for reader in pending):
            return True
        return bool(pending) and time.monotonic() < self._progress + PATIENCE

    def _on_notice(self, notice: LogNotice) -> None:
        if notice.kind in ("ready", "failed"):
            self._progress = time.monotonic()
        if self._notify:
            self._notify(notice)

    def _start(self, reader: SourceReader) -> None:
        node = self._nodes().get(reader.node)
        if node:
            self._pool.wake(node)
        self._tasks[reader] = asyncio.create_task(self._run(reader), name=f"logs {reader.node}")

    async def _run(self, reader: SourceReader) -> None:
        """Read a source until it ends or fails. When following, retry lost connections and sources that worked before."""
        # The last attempt reads what the login may read, and names the rest.
        privileges: list[Privilege] = ["login"]
        if self._sudo:
            privileges += ["sudo shell", "sudo program", "sudo password", "login"]
        pause = readers.RETRY
        while node := self._nodes().get(reader.node):
            shell = LogShell(privileges[0], len(privileges) > 1)
            retry = self._query.follow
            before = reader.state
            try:
                connection = await self._pool.connect(node)
                reader.connected = True
                if isinstance(reader, ContainerReader) and _is_pattern(reader.name):
                    await self._start_matches(reader, connection)
                    return
                needs_password = privileges[0] == "sudo password"
                password = await self._get_password(reader, node, connection) if needs_password else None
                await shell.open(connection, password)
                await reader.read(shell)
            except SshError as error:
                reader.set_state("unreachable", str(error))
                # The pool never repeats a rejected login by itself, but the user may ask it to.
                retry &= error.retry or reader.has_backlog
            except ProbeError as error:
                # A container that is being replaced is missing for root too.
                replaced = isinstance(reader, ContainerReader) and reader.has_backlog
                if isinstance(error, LogAccessError) and shell.can_escalate and not replaced:
                    del privileges[0]
                    continue
                reader.set_state("failed", str(error))
                retry &= reader.has_backlog
            finally:
                shell.close()
            if not retry:
                return
            pause = min(pause * 1.5, 5 * readers.RETRY) if reader.state is before else readers.RETRY
            await asyncio.sleep(pause)
        reader.set_state("failed", "no longer in the inventory")

    async def _get_password(self, reader: SourceReader, node: Node, connection: Connection) -> str:
        """Raises LogAccessError if there is none."""

        async def run(command: str, input: bytes) -> bytes:
            return (await connection.run(command, input=input, timeout=TIMEOUT)).stdout

        try:
            if self._verify_password and (password := await self._verify_password(node, run)):
                return password
        except WrongPasswordError as error:
            reader.inform(str(error))
        except NoPasswordError:
            pass
        raise LogAccessError("sudo was refused")

    async def _start_matches(self, pattern: ContainerReader, connection: Connection) -> None:
        listed = await list_containers(connection, self._sudo)
        matches = [
            container
            for container in listed.found
            if fnmatchcase(container.name, pattern.name) and container.name[:1].isalnum()
        ]
        running = [container for container in matches if container.running]
        names = {container.name for container in running or matches}
        started = self._containers[pattern.node]
        if not names:
            raise ProbeError("; ".join(listed.errors) or f"no container matches {pattern.name}")
        if len(names | started) > MAX_CONTAINERS:
            raise ProbeError(f"more than {MAX_CONTAINERS} containers match; use a narrower pattern")
        for name in sorted(names - started):
            self._start(ContainerReader(self._context, pattern.node, name))
        started |= names
        pattern.set_state("ready")


def _is_pattern(name: str) -> bool:
    return "*" in name or "?" in name
