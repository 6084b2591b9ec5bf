"""Share one connection per node and user, throttle logins, and back off after failures.

The pool never reconnects by itself: callers call `connect` again. A rejected login is retried only after `forget`, because retry
loops would trigger fail2ban and sshd's PerSourcePenalties.
"""

from __future__ import annotations

import asyncio
import contextlib
import math
import random
import sys
import time
from collections.abc import Callable, Container, Iterable
from dataclasses import dataclass, replace
from functools import partial
from typing import Self

from .._base import descriptors
from .._base.cancellation import time_limit
from .._base.lookup import TcpError
from ..errors import (
    BannerError,
    ConnectError,
    HostKeyChanged,
    HostKeyError,
    LoginError,
    LoginTimeout,
    ResolveError,
    ShellError,
    SshError,
)
from ..model import Node, login_key
from ..settings import SshSettings
from . import failures, refusals, shared
from .connection import Connection
from .errors import HostKeyMissing
from .homes import NetworkHomes
from .interactive import InteractiveLogins
from .keys import Keyring, PassphrasePrompt
from .local import LocalConnection
from .login import MIN_TIMEOUT, login
from .multiplexed import MultiplexedConnection
from .registry import LoginRegistry
from .remote import RemoteConnection
from .route import Endpoint, Route, RouteCache, build_jump_node, resolve
from .throttle import Backoff, LoginThrottle

STABLE_AFTER = 10.0
"""A connection that ends within this many seconds counts as a failed attempt."""

MAX_DROPS = 8
"""Attempts per login when an overloaded sshd drops connections silently."""

MAX_EXTRA = 3
"""Additional connections to a node with a low MaxSessions. The probe and the jobs each hold one session."""

RETIRE_DELAY = 2.0
"""Seconds that an obsolete connection must be idle before it is closed: an operation may run several commands."""

_CLOSED = "the pool is closed"


@dataclass(slots=True, eq=False)
class _PoolEntry:
    """The pool's state for one node or jump host."""

    node: Node
    backoff: Backoff
    connection: Connection | None = None
    attempt: asyncio.Task[Connection] | None = None
    waiting: int = 0
    is_interactive: bool = False
    """Whether the attempt has gone on to the system's ssh."""
    watch: asyncio.Task[None] | None = None
    retirement: asyncio.Task[None] | None = None
    is_requested: bool = False
    """Whether a person has asked for the next attempt."""


class Pool:
    """Connections to nodes. Use it within one event loop, as an async context manager or with `close`.

    `ask` prompts for a passphrase, password or code (None skips). `note(node, text)` reports changed or pinned host keys and ignored options. `until`
    is a deadline for logins in loop time. The nodes in `last`, such as those that hung before, log in after all others. With `fresh`, a
    connection proves that a login works now: no master of a node is reused.
    """

    def __init__(
        self,
        settings: SshSettings,
        ask: PassphrasePrompt | None = None,
        note: Callable[[str, str], None] | None = None,
        until: float = math.inf,
        last: Container[str] = (),
        *,
        sends_environment: bool = False,
        fresh: bool = False,
    ) -> None:
        self._settings = settings
        self._until = until
        self._last = last
        self.keys = Keyring(ask)
        self._routes = RouteCache(settings, sends_environment)
        self.logins = LoginRegistry(LoginThrottle(settings.logins, settings.logins_per_host), note)
        self._fresh = fresh
        self._homes = NetworkHomes()
        self._interactive = InteractiveLogins(settings, lambda node, text: self.logins.notify(node, text))
        self._entries: dict[object, _PoolEntry] = {}
        """By `login_key`."""
        self._closed = False
        descriptors.raise_limit()

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, *exc_info: object) -> None:
        await self.close()

    @property
    def has_backlog(self) -> bool:
        """Whether many responsive nodes are waiting for a login slot."""
        return self.logins.throttle.waiting > self._settings.logins

    async def locate(self, node: Node) -> Endpoint:
        """Resolve the node's endpoint through ssh_config. Raises ResolveError."""
        try:
            return resolve(node, self._settings) if node.local else (await self._routes.find(node)).endpoint
        except SshError as error:
            raise failures.mask_encrypted(error, node) from None

    async def connect(self, node: Node) -> Connection:
        """Return the open connection, or log in after waiting for the back-off and a slot. Raises SshError."""
        if node.ping_only:
            raise ResolveError(f"cannot log in to {node.name}: gridtui_ping_only is set")
        try:
            return await self._connect(node, ())
        except SshError as error:
            failures.mask_encrypted(error, node)
            raise

    async def open_jump_masters(self, node: Node) -> None:
        """Open the masters that other programs need to pass the node's jump hosts. Raises InteractiveLoginError."""
        try:
            if not node.local and (route := await self._routes.find(node)).jump:
                self.wake(build_jump_node(route.jump[-1], route.jump[:-1], node))
                await self._jump(node, route, (node,))
        except shared.InteractiveLoginError:
            raise
        except SshError:
            pass  # those programs report it, if they fail too

    def wake(self, node: Node) -> None:
        """End the back-off now."""
        entry = self._entries.get(login_key(node))
        if entry:
            entry.backoff.wake()

    def forget(self, node: Node) -> None:
        """Clear the back-off, a rejected login and the cached route, for a retry requested by the user."""
        self._interactive.forget()
        for hop in self._list_hops(node):
            self._routes.forget(hop.name)
            self.logins.forget(login_key(hop))
            self.wake(hop)
            entry = self._entries.get(login_key(hop))
            if entry:
                entry.is_requested = True

    async def disconnect(self, node: Node) -> None:
        """Close a login's connection now, because ssh_config has changed. The next one takes the new route."""
        entry = self._entries.get(login_key(node))
        self.forget(node)
        if entry and entry.connection:
            await entry.connection.close()

    def note_home(self, node: Node, source: str, address: str) -> None:
        """Remember the network file system of a login's home, so that a hanging login can be explained; see `homes`."""
        if not node.local and (route := self._routes.known(node)):
            self._homes.note(route.where, source, address)

    def waits_for_user(self, node: Node) -> bool:
        """Whether a question is open that holds up the login to this node or to one of its jump hosts."""
        if not (self._interactive.open_questions or self.keys.is_asking):
            return False
        entries = [self._entries.get(login_key(hop)) for hop in self._list_hops(node)]
        return self.keys.is_asking or any(entry and entry.is_interactive for entry in entries)

    def _list_hops(self, node: Node) -> list[Node]:
        with contextlib.suppress(SshError):
            route = self._routes.known(node)
            jump = route.jump if route else ()
            return [node, *(build_jump_node(spec, jump[:at], node) for at, spec in enumerate(jump))]
        return [node]

    def retire(self, nodes: Iterable[Node]) -> None:
        """Close the connections of these logins once their commands have ended, unless they are requested again."""
        for node in nodes:
            self.logins.forget(login_key(node))
            entry = self._entries.get(login_key(node))
            if entry and entry.retirement is None:
                entry.retirement = asyncio.create_task(_close_when_idle(entry), name=f"retire {node.name}")

    async def close(self) -> None:
        """Cancel all logins and close all connections, jump hosts last. Idempotent."""
        self._closed = True
        entries = list(self._entries.values())
        self._entries = {}
        tasks = [task for entry in entries for task in (entry.attempt, entry.watch, entry.retirement) if task]
        for task in tasks:
            task.cancel()
        if tasks:
            await asyncio.wait(tasks)
        nodes = [entry.connection for entry in entries if entry.connection and not _is_jump(entry.node)]
        jumps = [entry.connection for entry in reversed(entries) if entry.connection and _is_jump(entry.node)]
        await asyncio.gather(*(connection.close() for connection in nodes))
        for connection in jumps:
            await connection.close()
        await self.keys.close()
        await self._homes.close()

    async def _connect(self, node: Node, chain: tuple[Node, ...]) -> Connection:
        """`chain`: the nodes whose login waits for this jump host."""
        while not self._closed:
            entry = self._entry(node)
            if entry.connection and entry.connection.is_open:
                return entry.connection
            if not node.problem and (route := self._routes.known(node)) and not self._fresh and shared.find(route):
                self.logins.forget(login_key(node))  # somebody has opened a master since
            self.logins.check(login_key(node))
            if entry.attempt is None:
                entry.attempt = asyncio.create_task(self._attempt(entry, chain), name=f"login {node.name}")
                entry.attempt.add_done_callback(partial(_forget_attempt, entry))
            attempt = entry.attempt
            entry.waiting += 1
            try:
                await asyncio.wait([attempt])
            finally:
                entry.waiting -= 1
                if not entry.waiting and attempt.cancel():  # the last waiter was cancelled
                    await asyncio.wait([attempt])
            if not attempt.cancelled():  # else an earlier caller had given it up
                return attempt.result()
        raise ConnectError(f"{node.name}: {_CLOSED}")

    def _entry(self, node: Node) -> _PoolEntry:
        entry = self._entries.get(login_key(node))
        if entry is None:
            entry = _PoolEntry(node, Backoff(self._settings.backoff, self._settings.backoff_max))
            entry.is_requested = self._fresh or self.keys.ask is not None
            self._entries[login_key(node)] = entry
        elif entry.retirement:
            entry.retirement.cancel()
            entry.retirement = None
            entry.backoff.wake()
        entry.node = node
        return entry

    async def _attempt(self, entry: _PoolEntry, chain: tuple[Node, ...]) -> Connection:
        await entry.backoff.wait()
        node = entry.node
        try:
            if node.local and sys.platform != "linux":
                raise ShellError(f"{node.name}: only Linux machines can be nodes, and this one is not")
            connection = (
                LocalConnection(node.name, self._settings.sessions) if node.local else await self._open(entry, chain)
            )
        except SshError as error:
            if isinstance(error.__cause__, shared.InteractiveLoginError):
                pass  # its jump host keeps the rejection, until that has a master
            elif isinstance(error, LoginError) and not error.retry:
                self.logins.reject(login_key(node), error)
            else:
                entry.backoff.failed()
            if isinstance(error, HostKeyChanged):
                self.logins.notify(node.name, str(error))
            raise
        if entry.connection:
            await entry.connection.close()  # clean up the old connection's proxy process and tasks
        entry.connection = connection
        if entry.watch:
            entry.watch.cancel()
        entry.watch = asyncio.create_task(self._watch(entry, connection), name=f"watch {entry.node.name}")
        return connection

    async def _open(self, entry: _PoolEntry, chain: tuple[Node, ...]) -> Connection:
        """Choose the transport: a shared master if there is one, else asyncssh, and the system's ssh if that is denied."""
        node = entry.node
        began = time.monotonic()
        route = await self._routes.find(node)
        proves = self._fresh and not _is_jump(node)
        if proves or not (path := shared.find(route)):
            if route.jump:  # its denial is not this node's
                await self._jump(node, route, (*chain, node))
            is_requested = entry.is_requested
            entry.is_requested = False
            if not is_requested:
                await self._homes.check_pause(route.where)
            try:
                async with self._homes.explain(route.where, not route.jump) as is_remote_home:
                    connection = await self._login(entry, chain)
                    if is_remote_home:
                        await self._try_shell(connection, route)
                    return connection
            except LoginError as error:
                if error.retry or isinstance(error, HostKeyError | shared.InteractiveLoginError):
                    raise
                entry.is_interactive = True
                path = await self._interactive.open(node, route, error, self.keys.ask, proves)
        return MultiplexedConnection(path, route.where, node.name, self._settings.sessions, time.monotonic() - began)

    async def _try_shell(self, connection: RemoteConnection, route: Route) -> None:
        """sshd may accept the key, and hang only when it enters the home. Raises LoginTimeout."""
        seconds = min(self._settings.login_timeout, max(MIN_TIMEOUT, self._until - asyncio.get_running_loop().time()))
        try:
            with contextlib.suppress(SshError):  # the first real command reports it
                async with time_limit(seconds):
                    await connection.run("true", timeout=2 * seconds, limit=1 << 16)
        except BaseException as error:
            await connection.close()
            if isinstance(error, TimeoutError):
                raise LoginTimeout(f"{route.where}: logged in, but no shell started within {seconds:.0f} s") from None
            raise

    async def _login(self, entry: _PoolEntry, chain: tuple[Node, ...], extra: int = MAX_EXTRA) -> RemoteConnection:
        node = entry.node
        route = await self._routes.find(node)
        for text in route.notes:
            self.logins.notify(node.name, text, once=True)
        tunnel = await self._jump(node, route, (*chain, node)) if route.jump else None
        address = (route.endpoint.host, route.endpoint.port)
        if isinstance(tunnel, MultiplexedConnection):
            route = replace(route, proxy_command=tunnel.build_tunnel_command(*address))
        if _is_provisioned_login(node):
            route = replace(route, key_hint=refusals.suggest_provisioning(node.name))
        dropped = 0
        while True:
            try:
                async with self.logins.admit(login_key(node), address):
                    try:
                        result = await login(
                            route,
                            self.keys,
                            self._settings.login_timeout,
                            self.logins.throttle,
                            tunnel=tunnel.ssh if tunnel else None,
                            until=self._until,
                            last=node.name in self._last,
                        )
                        break
                    except BannerError as error:
                        dropped += 1
                        crowded = failures.is_abrupt_close(error.__cause__) and await self.logins.record_drop(address)
                        if not crowded or dropped >= MAX_DROPS:
                            raise
                await asyncio.sleep(dropped * random.uniform(0.02, 0.1))  # noqa: S311 - spreading load, not a secret
            except SshError as error:
                if tunnel and not tunnel.is_open:
                    raise ConnectError(f"{route.where}: its jump host {route.jump[-1]} was lost") from error
                if isinstance(tunnel, MultiplexedConnection) and isinstance(error, BannerError):
                    raise ConnectError(  # a master does not tell its clients why
                        f"{route.where}: the jump host cannot reach its sshd",
                        hint="the node is off, or the jump host does not forward (AllowTcpForwarding)",
                        evidence=error.evidence,
                    ) from error
                raise
        more = partial(self._login, entry, chain, extra - 1) if extra else None
        connection = RemoteConnection(result, route.where, node.name, self._settings.sessions, more)
        if connection.pinned:
            self.logins.notify(
                node.name, f"pinned the new host key {connection.pinned} of {route.where} in {route.pins}"
            )
        return connection

    async def _jump(self, node: Node, route: Route, chain: tuple[Node, ...]) -> Connection:
        """The connection to the last hop, shared by all nodes behind it. Raises SshError of its layer."""
        via = build_jump_node(route.jump[-1], route.jump[:-1], node)
        if _identity(via) in map(_identity, chain):
            raise ResolveError(
                f"{route.where}: ProxyJump forms a loop: {' → '.join(hop.name for hop in (*chain, via))}"
            )
        try:
            return await self._connect(via, chain)
        except SshError as error:
            # Report the jump host's layer, because the node itself was never reached.
            own = type(error)(f"{via.name}: {error.message}")
            vars(own).update(vars(error), message=own.message)
            if isinstance(own, TcpError):
                own.failure = None  # it says nothing about the node's own sshd
            if isinstance(own, HostKeyMissing) and not via.encrypted:
                own.jump_host = route.jump[-1]
            raise own from error

    async def _watch(self, entry: _PoolEntry, connection: Connection) -> None:
        """Update the back-off from the connection's lifetime: one that drops at once is a failure."""
        begun = time.monotonic()
        with contextlib.suppress(TimeoutError):
            async with time_limit(STABLE_AFTER):
                await connection.closed()
        if connection.is_open:
            entry.backoff.succeeded()
            await connection.closed()
        if entry.connection is connection and not self._closed:
            if time.monotonic() - begun < STABLE_AFTER:
                entry.backoff.failed()
            else:
                entry.backoff.lost()
            await connection.close()


def _forget_attempt(entry: _PoolEntry, task: asyncio.Task[Connection]) -> None:
    entry.attempt = None
    entry.is_interactive = False
    if not task.cancelled():
        task.exception()  # mark it as retrieved, in case no waiter is left


async def _close_when_idle(entry: _PoolEntry) -> None:
    while True:
        since = asyncio.get_running_loop().time()
        await asyncio.sleep(RETIRE_DELAY)
        if entry.attempt:
            continue
        connection = entry.connection
        if not isinstance(connection, RemoteConnection):
            return
        if not connection.is_busy and connection.last_activity < since:
            await connection.close()
            return


def _identity(node: Node) -> tuple[object, ...]:
    """The name is not enough: all jump hosts from encrypted variables have the same one."""
    return node.name, node.address, node.port, node.user


def _is_provisioned_login(node: Node) -> bool:
    """Whether this is the job login that `gridtui provision` sets up. It has no password, so ssh-copy-id cannot reach it."""
    grid_user = node.vars.get("base_user") or node.vars.get("gridtui_grid_user") or "grid"
    return node.user == node.job_user == grid_user and node.vars.get("ansible_user") != node.user


def _is_jump(node: Node) -> bool:
    return node.name.startswith("jump host")
