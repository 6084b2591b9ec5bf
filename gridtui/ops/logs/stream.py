"""Run the readers of all nodes, reconnect them, and yield their merged lines.

A reader reads one source on one node: the journal, the files, or a container. It first reads the backlog, which is the
lines from before the reading began. If the query follows the log, it then goes on with new lines.

A reader's `state` is None until it has read its backlog or has failed. It then is `ready`, `failed` or `unreachable`,
and each change of it is a notice for the user. Readers put their lines into the merger, which orders them by time.
"""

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
    from ...monitor.probes import Containers
    from ...ssh import Connection, Pool

DELAY = 0.3
"""Seconds that a new line waits for older lines of other nodes."""
FILE_INTERVAL = 0.5
"""Seconds between looks at files, per 100 nodes."""
PATIENCE = 2.0
"""Seconds without progress after which the backlog no longer waits for the remaining nodes."""
BACKLOG_MEMORY = 256 << 20
"""The bytes that the backlogs of all nodes share."""
_TICK = 0.1
"""Seconds between looks for new lines."""
_BATCH = 1000
"""The most lines that are yielded at once."""


class LogStream:
    """The lines of one query on some nodes. Raises UsageError.

    `nodes` returns the current inventory. With `sudo`, a source that the login cannot read is tried as root.
    `verify_password` gets a node and a function that runs commands there, and returns a sudo password that it accepts.
    """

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
        # One reader gets an equal share of the memory, but at most a quarter.
        backlog_bytes = BACKLOG_MEMORY // max(4, len(names))
        backlog_lines = count_backlog(query, len(names))  # for each source
        self._context = ReaderContext(
            query,
            merger=LogMerger(),
            on_notice=self._on_notice,
            lines=backlog_lines,
            memory=backlog_bytes,
            interval=FILE_INTERVAL * max(1, len(names) / 100),
        )
        self._tasks: dict[SourceReader, asyncio.Task[None]] = {}
        self._containers: dict[str, set[str]] = {}
        """The names of the containers that have a reader, by node."""
        self._last_backlog_at = math.inf
        """The time at which the latest backlog arrived."""

    async def batches(self) -> AsyncGenerator[Sequence[LogLine]]:
        """Start the readers, and yield their lines in the order of time until all readers have ended."""
        delay = DELAY
        if self._query.files:  # their lines arrive later, because files are only looked at from time to time
            delay += self._context.interval
        try:
            for name in dict.fromkeys(self._names):
                self._start_node(name)
            while self._query.merge_backlog and self._awaits_backlog():  # noqa: ASYNC110 - depends on the time
                await asyncio.sleep(_TICK / 2)

            # A round yields the lines that have arrived by the time `until`. The first round yields all lines.
            until = math.inf
            while True:
                await self._stop_outdated()
                self._remove_ended_readers()
                if not self._tasks:
                    until = math.inf  # all readers have ended, so no line needs to wait for an older one
                lines = self._context.merger.take(until)
                while batch := list(islice(lines, _BATCH)):
                    yield batch
                    await asyncio.sleep(0)  # give other tasks a turn
                if not self._tasks:
                    return
                await asyncio.sleep(_TICK)
                until = time.monotonic() - delay
        finally:
            for task in self._tasks.values():
                task.cancel()
            await asyncio.gather(*self._tasks.values(), return_exceptions=True)

    def _start_node(self, name: str) -> None:
        """Start a reader for each source that the query names on one node."""
        query = self._query
        # For a pattern such as `web-*`, `_start_matches` adds the names of the matching containers later.
        self._containers[name] = {container for container in query.containers if not _is_pattern(container)}
        if reads_journal(query):
            self._start(JournalReader(self._context, name))
        if query.files:
            self._start(FileReader(self._context, name))
        for container in query.containers:
            self._start(ContainerReader(self._context, name, container))

    def _remove_ended_readers(self) -> None:
        """Forget the readers that have ended. If one has raised an exception, raise it here."""
        for reader, task in list(self._tasks.items()):
            if task.done():
                del self._tasks[reader]
                task.result()

    async def _stop_outdated(self) -> None:
        """Stop the readers of nodes that a reload of the inventory has removed, or has given another login.

        The name may then mean another machine, where the position in the log is meaningless.
        """
        before = self._inventory
        self._inventory = self._nodes()
        if before is self._inventory:
            return
        for reader, task in list(self._tasks.items()):
            old = before.get(reader.node)
            new = self._inventory.get(reader.node)
            is_same_login = old and new and login_key(old) == login_key(new)
            if not is_same_login:
                task.cancel()
                await asyncio.gather(task, return_exceptions=True)
                del self._tasks[reader]
                reason = "its login changed; read the log again" if new else "no longer in the inventory"
                reader.set_state("failed", reason)

    def _awaits_backlog(self) -> bool:
        """Return whether to wait longer for readers that have not delivered their backlog.

        We wait until PATIENCE after the latest backlog. Unless the query follows the log, we also wait for each reader
        that has connected.
        """
        pending = [reader for reader, task in self._tasks.items() if reader.state is None and not task.done()]
        if not self._query.follow and any(reader.connected for reader in pending):
            return True
        return bool(pending) and time.monotonic() < self._last_backlog_at + PATIENCE

    def _on_notice(self, notice: LogNotice) -> None:
        """Pass a reader's notice on to the user. `ready` and `failed` also show that a backlog is no longer awaited."""
        if notice.kind in ("ready", "failed"):
            self._last_backlog_at = time.monotonic()
        if self._notify:
            self._notify(notice)

    def _start(self, reader: SourceReader) -> None:
        node = self._nodes().get(reader.node)
        if node:
            self._pool.wake(node)  # skip the pause after an earlier failure to connect
        self._tasks[reader] = asyncio.create_task(self._run(reader), name=f"logs {reader.node}")

    async def _run(self, reader: SourceReader) -> None:
        """Read a source until it ends or fails. If access is denied, try the next privilege.

        The privileges are the ways to read: as the login, in a root shell, with sudo for each program, and in a root
        shell with a password. When following, try again after a lost connection, and after the failure of a source that
        worked before.
        """
        privileges: list[Privilege] = ["login"]
        if self._sudo:
            # The last attempt reads what the login may read, and names the rest.
            privileges += ["sudo shell", "sudo program", "sudo password", "login"]
        pause = readers.RETRY  # the seconds before the next attempt
        while node := self._nodes().get(reader.node):
            shell = LogShell(privileges[0], can_escalate=len(privileges) > 1)
            state_before = reader.state
            may_retry = True
            try:
                connection = await self._pool.connect(node)
                reader.connected = True
                if isinstance(reader, ContainerReader) and _is_pattern(reader.name):
                    # The reader of a pattern reads nothing itself. It only starts other readers.
                    await self._start_matches(reader, connection)
                    return
                needs_password = privileges[0] == "sudo password"
                password = await self._get_password(reader, node, connection) if needs_password else None
                await shell.open(connection, password)
                await reader.read(shell)
            except SshError as error:
                reader.set_state("unreachable", str(error))
                # `retry` is false for a rejected login. A source that has worked before is retried all the same. That
                # is harmless, because the pool repeats a rejected login only when the user asks for it.
                may_retry = error.retry or reader.has_backlog
            except ProbeError as error:
                if shell.can_escalate and _may_work_as_root(reader, error):
                    del privileges[0]
                    continue
                reader.set_state("failed", str(error))
                may_retry = reader.has_backlog
            finally:
                shell.close()

            if not (self._query.follow and may_retry):
                return
            # The pause grows while the attempts end in the same way, and starts again after a change.
            is_state_unchanged = reader.state is state_before
            longer_pause = min(pause * 1.5, 5 * readers.RETRY)
            pause = longer_pause if is_state_unchanged else readers.RETRY
            await asyncio.sleep(pause)
        reader.set_state("failed", "no longer in the inventory")

    async def _get_password(self, reader: SourceReader, node: Node, connection: Connection) -> str:
        """Return a sudo password that the node accepts. Raises LogAccessError if there is none."""

        async def run(command: str, input: bytes) -> bytes:
            return (await connection.run(command, input=input, timeout=TIMEOUT)).stdout

        try:
            password = await self._verify_password(node, run) if self._verify_password else None
            if password:
                return password
        except WrongPasswordError as error:
            reader.inform(str(error))
        except NoPasswordError:
            pass
        raise LogAccessError("sudo was refused")

    async def _start_matches(self, pattern: ContainerReader, connection: Connection) -> None:
        """Start a reader for each container that a name such as `web-*` matches. Raises ProbeError."""
        listed = await list_containers(connection, self._sudo)
        if self._query.follow and listed.faults and not _match_names(listed, pattern.name):
            # An engine does not answer, as while Docker restarts. Wait without sudo, whose every use the node logs.
            pattern.set_state("failed", "; ".join(listed.errors))
            while (await list_containers(connection, allow_sudo=False)).faults:  # noqa: ASYNC110 - polls the node
                await asyncio.sleep(2 * readers.RETRY)
            listed = await list_containers(connection, self._sudo)

        names = _match_names(listed, pattern.name)
        started = self._containers[pattern.node]
        if not names:
            raise ProbeError("; ".join(listed.errors) or f"no container matches {pattern.name}")
        if len(names | started) > MAX_CONTAINERS:
            raise ProbeError(f"more than {MAX_CONTAINERS} containers match; use a narrower pattern")
        for name in sorted(names - started):
            self._start(ContainerReader(self._context, pattern.node, name))
        self._containers[pattern.node].update(names)
        pattern.set_state("ready")


def _match_names(listed: Containers, pattern: str) -> set[str]:
    """Return the names of the containers that match a pattern. Stopped ones count only if no matching one runs."""
    # The name becomes an argument of docker or podman, so it must not look like an option.
    matches = [
        container for container in listed.found if fnmatchcase(container.name, pattern) and container.name[:1].isalnum()
    ]
    running = [container for container in matches if container.running]
    return {container.name for container in running or matches}


def _may_work_as_root(reader: SourceReader, error: ProbeError) -> bool:
    """Return whether a higher privilege may help a reader that has failed with this error."""
    # A container that was there before is being replaced, so it is missing for root too.
    is_being_replaced = isinstance(reader, ContainerReader) and reader.has_backlog
    return isinstance(error, LogAccessError) and not is_being_replaced


def _is_pattern(name: str) -> bool:
    return "*" in name or "?" in name
