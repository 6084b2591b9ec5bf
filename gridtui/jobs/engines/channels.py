"""The `ssh` engine's channels to nodes, and the choice of login for each attempt."""

from __future__ import annotations

import asyncio
import contextlib
import os
import secrets
from collections import defaultdict
from collections.abc import AsyncIterator, Awaitable, Callable, Iterable
from contextlib import asynccontextmanager
from dataclasses import replace
from functools import cached_property
from pathlib import Path

from ..._base import store
from ..._base.cancellation import time_limit
from ...errors import ConnectError, HostKeyError, LoginError, ResolveError, ShellError, SshError, StateError
from ...model import Node
from ...settings import SshSettings
from ...ssh import Connection, Pool, portable
from ...ssh.config import build_query, local_user
from .. import sandbox
from ..model import AttemptKey, AttemptReport
from ..runner import Greeting, RunnerClient
from ..runner.client import MAX_REPLY_BYTES, PROBING, REPLY_TIMEOUT, ProbingError
from ..runner.installer import HOME

CONNECT_TIMEOUT = 10.0
"""Seconds. The pool continues to connect for other callers, so a later call may succeed."""
SLOW_PROBE = 5.0
"""Seconds after which the sandbox probe is named as the reason for waiting."""
_LOG_MARK = "gridtui-log"
"""Separates a log from what the login shell's start-up files print."""
_READ_LOG = f'echo {_LOG_MARK}; tail -c "$2" "{HOME}/spool/$1/out" 2>/dev/null | head -c "$3"'


async def connect(pool: Pool, node: Node) -> Connection:
    """Return the node's connection. Raises SshError."""
    try:
        async with time_limit(CONNECT_TIMEOUT):
            return await pool.connect(node)
    except TimeoutError:
        raise ConnectError(f"{node.name}: not connected") from None


async def sees_directory(pool: Pool, node: Node, directory: str) -> bool:
    """Whether the node can write to a local directory under the same path. Only a new file proves that it is no copy. Raises SshError."""
    token = Path(directory, f".gridtui-{secrets.token_hex(8)}")
    try:
        await asyncio.to_thread(token.touch)
    except OSError:
        return False
    try:
        command = portable('[ -e "$1" ] && [ -w "${1%/*}" ]', str(token))
        return (await (await connect(pool, node)).run(command, timeout=REPLY_TIMEOUT)).exit_status == 0
    finally:
        with contextlib.suppress(OSError):
            os.unlink(token)


async def read_log(pool: Pool, login: Node, key: AttemptKey, offset: int, limit: int) -> bytes:
    """Read a log like `RunnerClient.read`, but without the runner, so that nothing is written. Raises SshError."""
    start = str(-offset) if offset < 0 else f"+{offset + 1}"
    command = portable(_READ_LOG, str(key), start, str(limit))
    connection = await connect(pool, login)
    done = await connection.run(command, timeout=REPLY_TIMEOUT, limit=MAX_REPLY_BYTES)
    _, mark, log = done.stdout.partition(f"{_LOG_MARK}\n".encode())
    if not mark:
        raise ShellError(f"{login.name}: cannot read the log: unexpected reply")
    return log[:limit]


class RunnerChannel:
    """A shared channel to one node's runner, opened on first use and closed on failure."""

    def __init__(
        self,
        node: Node,
        queue: str,
        pool: Callable[[], Awaitable[Pool]],
        reports: asyncio.Queue[AttemptReport],
        controller: str = "",
    ) -> None:
        self._controller = controller
        self._node = node
        self._queue = queue
        self._pool = pool
        self._reports = reports
        self._runner: RunnerClient | None = None
        self._lock = asyncio.Lock()
        self._listener: asyncio.Task[None] | None = None
        self._slow_probe: asyncio.TimerHandle | None = None
        self.offered = sandbox.SandboxCapabilities()
        """Empty before the node's greeting."""
        self.requests = 0
        """Requests in progress."""
        self.error = ""
        """Why the last connection to the runner failed, if it did."""
        self.is_probing = False
        """Whether `error` only says that the node is still testing its sandboxes."""

    @property
    def greeting(self) -> Greeting | None:
        """None while the channel is closed."""
        return self._runner.greeting if self._runner and self._runner.is_open else None

    @asynccontextmanager
    async def runner(self) -> AsyncIterator[RunnerClient]:
        """Yield the runner, connecting if necessary. Raises SshError. An SshError inside the block closes the channel."""
        try:
            runner = await self._open()
        except SshError as error:
            self.error = str(error)
            self.is_probing = isinstance(error, ProbingError)
            raise
        self.error = ""
        self.is_probing = False
        self.requests += 1
        try:
            yield runner
        except SshError:
            await self._disconnect(runner)
            raise
        finally:
            self.requests -= 1

    async def _open(self) -> RunnerClient:
        async with self._lock:
            if self._runner is not None and self._runner.is_open:
                return self._runner
            if self._runner is not None:
                await self._disconnect(self._runner)
            connection = await connect(await self._pool(), self._node)
            try:
                runner = await RunnerClient.open(
                    connection, self._node.name, queue=self._queue, on_probe=self._on_probe, controller=self._controller
                )
            finally:
                if self._slow_probe:
                    self._slow_probe.cancel()
            self._runner, self.offered = runner, sandbox.parse_capabilities(runner.greeting.levels)
            self._listener = asyncio.create_task(self._listen(runner))
            return runner

    def _on_probe(self) -> None:
        self._slow_probe = asyncio.get_running_loop().call_later(SLOW_PROBE, self._on_slow_probe)

    def _on_slow_probe(self) -> None:
        self.error = PROBING
        self.is_probing = True

    async def _listen(self, runner: RunnerClient) -> None:
        with contextlib.suppress(SshError):
            async for report in runner.reports():
                self._reports.put_nowait(report)

    async def _disconnect(self, runner: RunnerClient) -> None:
        if self._runner is runner:
            self._runner = None
            listener = self._listener
            self._listener = None
            if listener:
                listener.cancel()
                await asyncio.gather(listener, return_exceptions=True)
        await runner.close()

    async def close(self) -> None:
        async with self._lock:
            if self._runner:
                await self._disconnect(self._runner)


_LOGINS_FILE = "job-logins.json"
_MAX_LOGINS = 3
"""Logins per node, the current one included."""
_LIST_SPOOL = portable(f'ls "{HOME}/spool" "{HOME}"/backlog/* 2>/dev/null | tr , " "')
_LIST_ATTEMPTS = portable(f'ls "{HOME}/spool" "{HOME}/kept" "{HOME}"/backlog/* 2>/dev/null | tr , " "')


class JobLogins:
    """Finds the login that has an attempt. Attempts live in a login's home, and the inventory may name another login by now."""

    def __init__(self, pool: Callable[[], Awaitable[Pool]], settings: SshSettings) -> None:
        self._pool = pool
        self._settings = settings
        self._listings: dict[tuple[str, str | None], frozenset[bytes]] = {}
        self._locks: dict[str, asyncio.Lock] = defaultdict(asyncio.Lock)
        self.started: dict[AttemptKey, str | None] = {}
        """The user of each attempt that this engine started."""

    @cached_property
    def _history(self) -> dict[str, list[str]]:
        """The users that ran jobs on each node, newest first. An empty name leaves the user to ssh_config."""
        return _read_history()

    def remember(self, nodes: Iterable[Node]) -> None:
        """Store the current job logins."""
        changed = {}
        for node in map(Node.for_jobs, nodes):
            if not node.local and "user" not in node.encrypted:
                before = self._history.get(_history_key(node), [])
                users = list(dict.fromkeys([self._resolve_user(node), *before]))[:_MAX_LOGINS]
                if users != before:
                    changed[_history_key(node)] = users
        self._store(changed)

    def _resolve_user(self, login: Node) -> str:
        """ssh_config may name another user later. Returns "" if a condition may decide."""
        if login.user:
            return login.user
        with contextlib.suppress(ResolveError):
            config = build_query(login, self._settings).host_config
            keywords = {keyword for keyword, _ in config.lines}
            if "user" not in keywords:
                return local_user()
            if "match" not in keywords:
                return config.own.get("user", "")
        return ""

    def remember_other(self, login: Node) -> None:
        """Store a login that a job has asked for. These have a history of their own."""
        key = f"{_history_key(login)} --user"
        if login.user and login.user not in self._history.get(key, ()):
            self._store({key: list(dict.fromkeys([*_read_history().get(key, ()), login.user]))})

    def _store(self, changed: dict[str, list[str]]) -> None:
        """Read the file again, because the dispatchers of other inventories write it too."""
        if changed:
            self._history.update(changed)
            with contextlib.suppress(StateError):  # the queue reports an unwritable state directory
                document = {"schema": 1, "nodes": _read_history() | changed}
                store.write_json(store.ensure_state_dir() / _LOGINS_FILE, document)

    async def find(self, node: Node, key: AttemptKey) -> Node:
        """The node with the login that has the attempt; with the job login if none has it. Raises SshError while that is unknown."""
        current = node.for_jobs()
        if key in self.started:
            return replace(current, user=self.started[key])
        if node.local:
            return current
        logins = {self._resolve_user(login): login for login in (current, node)}
        for user in (
            *self._history.get(_history_key(node), ()),
            *self._history.get(f"{_history_key(node)} --user", ()),
        ):
            if user or (current.user and node.user):  # otherwise one of these is already left to ssh_config
                logins.setdefault(user, replace(node, user=user or None))
        if len(logins) > 1:
            async with self._locks[node.name]:
                for login in logins.values():
                    if str(key).encode() in await self._list(login):
                        return login
        return current

    async def has_attempts(self, login: Node, queue: str) -> bool:
        """Whether a login has attempts of the queue, apart from those that only keep files. Raises SshError."""
        done = await (await connect(await self._pool(), login)).run(
            _LIST_SPOOL, timeout=REPLY_TIMEOUT, limit=MAX_REPLY_BYTES
        )
        return any(key.startswith(f"{queue}.".encode()) for key in done.stdout.split())

    async def _list(self, login: Node) -> frozenset[bytes]:
        """The attempts of a login; none where the account is closed."""
        if (login.name, login.user) not in self._listings:
            try:
                done = await (await connect(await self._pool(), login)).run(
                    _LIST_ATTEMPTS, timeout=REPLY_TIMEOUT, limit=MAX_REPLY_BYTES
                )
            except LoginError as error:
                if error.retry or isinstance(error, HostKeyError):
                    raise
                return frozenset()
            except ShellError as error:
                if error.evidence.exit_status is None:  # a timeout, not a shell such as nologin
                    raise
                return frozenset()
            self._listings[login.name, login.user] = frozenset(done.stdout.split())
        return self._listings[login.name, login.user]


def _read_history() -> dict[str, list[str]]:
    try:
        nodes = store.read_json(store.ensure_state_dir() / _LOGINS_FILE)["nodes"]
        return {name: [user for user in users if isinstance(user, str)] for name, users in nodes.items()}
    except (StateError, TypeError, KeyError, AttributeError):
        return {}


def _history_key(node: Node) -> str:
    """Inventories share the file, and may use one name for different machines."""
    return f"{node.name} {node.public('address')}"
