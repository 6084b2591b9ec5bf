"""The `ssh` engine's channels to nodes, and the choice of login for each attempt.

An *attempt* is one run of a job. The *runner* is the shell program that runs attempts on a node. Its *greeting* is its
first message, which says what the node offers. A *login* is a `Node` with one particular user, and a node's *job login*
(`Node.for_jobs`) is the one that gets new jobs.

`portable(SCRIPT, *ARGUMENTS)` builds a command that runs a sh script with these arguments, from any login shell.
"""

from __future__ import annotations

import asyncio
import contextlib
import os
import secrets
import time
from collections import defaultdict
from collections.abc import AsyncIterator, Awaitable, Callable, Iterable
from contextlib import asynccontextmanager
from dataclasses import replace
from functools import cached_property
from pathlib import Path

from ..._base import store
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
_TOKEN_SECONDS = 600
"""No check of `sees_directory` takes this long."""
_LOG_MARK = "gridtui-log"
"""Separates a log from what the login shell's start-up files print."""
_READ_LOG = f'echo {_LOG_MARK}; tail -c "$2" "{HOME}/spool/$1/out" 2>/dev/null | head -c "$3"'
"""A script with the arguments KEY, START (as `tail -c` takes it) and LIMIT."""


async def connect(pool: Pool, node: Node) -> Connection:
    """Return the node's connection. Raises SshError."""
    try:
        async with asyncio.timeout(CONNECT_TIMEOUT):
            return await pool.connect(node)
    except TimeoutError:
        raise ConnectError(f"{node.name}: not connected") from None


async def sees_directory(pool: Pool, node: Node, directory: str) -> bool:
    """Whether the node can write to a directory of this machine, under the same path. Raises SshError.

    The node may only have a copy of the directory. So this creates a new file, and lets the node look for it.
    """
    token = Path(directory, ".gridtui-" + secrets.token_hex(8))
    try:
        await asyncio.to_thread(_create_token, token)
    except OSError:
        return False
    try:
        # The file must exist, and its directory must be writable.
        command = portable('[ -e "$1" ] && [ -w "${1%/*}" ]', str(token))
        connection = await connect(pool, node)
        result = await connection.run(command, timeout=REPLY_TIMEOUT)
        return result.exit_status == 0
    finally:
        with contextlib.suppress(OSError):
            os.unlink(token)


def _create_token(token: Path) -> None:
    """Create the empty file of `sees_directory`, and remove the old ones that killed processes have left beside it."""
    for path in token.parent.glob(".gridtui-" + "[0-9a-f]" * 16):
        with contextlib.suppress(OSError):
            info = path.lstat()
            if info.st_size == 0 and time.time() - info.st_mtime > _TOKEN_SECONDS:
                path.unlink()
    token.touch()


async def read_log(pool: Pool, login: Node, key: AttemptKey, offset: int, limit: int) -> bytes:
    """Read at most `limit` bytes of an attempt's log, without the runner, so that nothing is written on the node.

    A negative `offset` counts from the end, as in `RunnerClient.read`. Raises SshError.
    """
    # For `tail -c`, N means the last N bytes, and +N means from byte N on, where the first is 1.
    start = str(-offset) if offset < 0 else f"+{offset + 1}"
    command = portable(_READ_LOG, str(key), start, str(limit))
    connection = await connect(pool, login)
    result = await connection.run(command, timeout=REPLY_TIMEOUT, limit=MAX_REPLY_BYTES)
    _, mark, log = result.stdout.partition(f"{_LOG_MARK}\n".encode())
    if not mark:
        raise ShellError(f"{login.name}: cannot read the log: unexpected reply")
    return log[:limit]


class RunnerChannel:
    """A shared channel to one node's runner, opened on first use and closed on failure.

    The reports that the runner sends by itself are put into `reports`.
    """

    def __init__(
        self,
        node: Node,
        queue: str,
        pool: Callable[[], Awaitable[Pool]],
        reports: asyncio.Queue[AttemptReport],
        controller: str = "",
    ) -> None:
        """`queue` is the id of the queue whose attempts the runner reports, and `pool` returns the connection pool.

        `controller` is the text with which this machine introduces itself to the runner.
        """
        self._controller = controller
        self._node = node
        self._queue = queue
        self._open_pool = pool
        self._reports = reports
        self._runner: RunnerClient | None = None
        self._lock = asyncio.Lock()
        self._listener: asyncio.Task[None] | None = None
        self._slow_probe: asyncio.TimerHandle | None = None
        self.offered = sandbox.SandboxCapabilities()
        """The sandboxes that work on the node. It is empty before the greeting."""
        self.requests = 0
        """The number of requests in progress."""
        self.error = ""
        """Why the last connection to the runner failed, if it did."""
        self.is_probing = False
        """Whether `error` only says that the node is still testing its sandboxes."""

    @property
    def greeting(self) -> Greeting | None:
        """The runner's greeting, or None while the channel is closed."""
        return self._runner.greeting if self._runner and self._runner.is_open else None

    @asynccontextmanager
    async def runner(self) -> AsyncIterator[RunnerClient]:
        """Yield the runner, connecting if necessary. Raises SshError.

        An SshError inside the block closes the channel.
        """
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
        """Return the open runner, or start a new one and listen to its reports."""
        async with self._lock:
            if self._runner is not None and self._runner.is_open:
                return self._runner
            if self._runner is not None:
                await self._disconnect(self._runner)

            pool = await self._open_pool()
            connection = await connect(pool, self._node)
            try:
                runner = await RunnerClient.open(
                    connection, self._node.name, queue=self._queue, on_probe=self._on_probe, controller=self._controller
                )
            finally:
                if self._slow_probe:  # the timer of `_on_probe`, which must not report a test that is over
                    self._slow_probe.cancel()

            self.offered = sandbox.parse_capabilities(runner.greeting.levels)
            self._runner = runner
            self._listener = asyncio.create_task(self._listen(runner))
            return runner

    def _on_probe(self) -> None:
        """The node has begun to test its sandboxes. If that takes long, name it as the reason for waiting."""
        self._slow_probe = asyncio.get_running_loop().call_later(SLOW_PROBE, self._on_slow_probe)

    def _on_slow_probe(self) -> None:
        self.error = PROBING
        self.is_probing = True

    async def _listen(self, runner: RunnerClient) -> None:
        with contextlib.suppress(SshError):
            async for report in runner.reports():
                self._reports.put_nowait(report)

    async def _disconnect(self, runner: RunnerClient) -> None:
        """Close `runner`. If it is still the channel's current one, also stop listening to it."""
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
# These print the keys of attempts: spool/ has the started ones, backlog/ those that wait, and kept/ the ended ones
# whose files remain. In the backlog, a name has further fields, which commas separate from the key.
_LIST_SPOOL = portable(f'ls "{HOME}/spool" "{HOME}"/backlog/* 2>/dev/null | tr , " "')
_LIST_ATTEMPTS = portable(f'ls "{HOME}/spool" "{HOME}/kept" "{HOME}"/backlog/* 2>/dev/null | tr , " "')


class JobLogins:
    """Finds the login that has an attempt.

    Attempts live in a login's home, and the inventory may name another login by now. So a file in the state directory,
    the *history*, records which users have run jobs on each node.
    """

    def __init__(self, pool: Callable[[], Awaitable[Pool]], settings: SshSettings) -> None:
        self._open_pool = pool
        self._settings = settings
        self._listings: dict[tuple[str, str | None], frozenset[bytes]] = {}
        """The keys of the attempts that were found, by node and user."""
        self._locks: dict[str, asyncio.Lock] = defaultdict(asyncio.Lock)
        self.started: dict[AttemptKey, str | None] = {}
        """The user of each attempt that this engine started."""

    @cached_property
    def _history(self) -> dict[str, list[str]]:
        """The users that ran jobs on each node, newest first. An empty name leaves the user to ssh_config."""
        return _read_history()

    def remember(self, nodes: Iterable[Node]) -> None:
        """Add the current job logins of these nodes to the history.

        Local nodes need no login. A user name that is encrypted in the inventory must not be written to a file.
        """
        changed = {}
        for node in nodes:
            login = node.for_jobs()
            if login.local or "user" in login.encrypted:
                continue
            old_users = self._history.get(_history_key(login), [])
            users = _drop_duplicates([self._resolve_user(login), *old_users])[:_MAX_LOGINS]
            if users != old_users:
                changed[_history_key(login)] = users
        self._store(changed)

    def _resolve_user(self, login: Node) -> str:
        """Return the name of the user that a login uses now, because ssh_config may name another one later.

        Returns "" if that is not certain, for example because a `Match` condition may decide.
        """
        if login.user:
            return login.user
        with contextlib.suppress(ResolveError):
            config = build_query(login, self._settings).host_config
            keywords = {keyword for keyword, _ in config.lines}  # those of ssh_config that apply to this host
            if "user" not in keywords:
                return local_user()
            if "match" not in keywords:
                # `own` has the value of ssh_config's `User`, but only if that is a literal name.
                return config.own.get("user", "")
        return ""

    def remember_other(self, login: Node) -> None:
        """Add a login to the history that a job has asked for with `--user`."""
        key = _other_history_key(login)
        if login.user and login.user not in self._history.get(key, ()):
            # Take the users from the file, because another dispatcher may have added some since we read it.
            stored_users = _read_history().get(key, ())
            self._store({key: _drop_duplicates([*stored_users, login.user])})

    def _store(self, changed: dict[str, list[str]]) -> None:
        """Write changed entries of the history to its file."""
        if not changed:
            return
        self._history.update(changed)
        with contextlib.suppress(StateError):  # the queue reports an unwritable state directory
            # Read the file again, because the dispatchers of other inventories write it too.
            document = {"schema": 1, "nodes": _read_history() | changed}
            store.write_json(store.ensure_state_dir() / _LOGINS_FILE, document)

    async def find(self, node: Node, key: AttemptKey) -> Node:
        """Return the login that has the attempt, or the job login if none has it.

        Raises SshError if a login that might have it does not answer.
        """
        job_login = node.for_jobs()
        if key in self.started:
            return replace(job_login, user=self.started[key])
        if node.local:
            return job_login

        candidates = self._list_candidates(node, job_login)
        if len(candidates) > 1:  # a single one is the job login, so nobody needs to be asked
            async with self._locks[node.name]:
                for login in candidates:
                    if str(key).encode() in await self._list_attempts(login):
                        return login
        return job_login

    def _list_candidates(self, node: Node, job_login: Node) -> list[Node]:
        """Return a login for each user that may have attempts on the node. The current ones come first."""
        logins_by_user = {self._resolve_user(login): login for login in (job_login, node)}
        earlier_users = self._history.get(_history_key(node), [])
        requested_users = self._history.get(_other_history_key(node), [])

        # A login without a user is the default login, for which ssh_config chooses the user. The history has it as "".
        has_default_login = not job_login.user or not node.user
        for user in earlier_users + requested_users:
            if user == "" and has_default_login:
                continue  # it is a candidate already
            logins_by_user.setdefault(user, replace(node, user=user or None))
        return list(logins_by_user.values())

    async def has_attempts(self, login: Node, queue: str) -> bool:
        """Whether a login has attempts of the queue, apart from those that only keep files. Raises SshError."""
        keys = await self._run_listing(login, _LIST_SPOOL)
        prefix = f"{queue}.".encode()
        return any(key.startswith(prefix) for key in keys)

    async def _list_attempts(self, login: Node) -> frozenset[bytes]:
        """Return the keys of a login's attempts. A successful listing is cached. Raises SshError.

        A closed account has no attempts. It rejects the login, or has a shell such as nologin.
        """
        if (login.name, login.user) not in self._listings:
            try:
                keys = await self._run_listing(login, _LIST_ATTEMPTS)
            except LoginError as error:
                # A temporary failure or a wrong host key says nothing about the account.
                if error.retry or isinstance(error, HostKeyError):
                    raise
                return frozenset()
            except ShellError as error:
                has_timed_out = error.evidence.exit_status is None  # nologin would have exited with a status
                if has_timed_out:
                    raise
                return frozenset()
            self._listings[login.name, login.user] = frozenset(keys)
        return self._listings[login.name, login.user]

    async def _run_listing(self, login: Node, command: str) -> list[bytes]:
        """Run a command as this login, and return the words that it prints."""
        pool = await self._open_pool()
        connection = await connect(pool, login)
        result = await connection.run(command, timeout=REPLY_TIMEOUT, limit=MAX_REPLY_BYTES)
        return result.stdout.split()


def _read_history() -> dict[str, list[str]]:
    """Return the stored users of each node, or nothing if the file is missing or damaged."""
    history = {}
    try:
        document = store.read_json(store.ensure_state_dir() / _LOGINS_FILE)
        for key, users in document["nodes"].items():
            history[key] = [user for user in users if isinstance(user, str)]
    except StateError, TypeError, KeyError, AttributeError:
        return {}
    return history


def _history_key(node: Node) -> str:
    """Return the key of a node's job logins in the history.

    It includes the address, because inventories share the file and may use one name for different machines.
    """
    address = node.public("address")  # `<vault>` if it is encrypted
    return f"{node.name} {address}"


def _other_history_key(node: Node) -> str:
    """Return the key of the logins that jobs have asked for with `--user`. They are kept apart from the job logins."""
    return _history_key(node) + " --user"


def _drop_duplicates(users: list[str]) -> list[str]:
    return list(dict.fromkeys(users))
