"""Share one connection per node and user, throttle logins, and back off after failures.

The pool never reconnects by itself: callers call `connect` again. A rejected login is retried only after `forget`,
because retry loops would trigger fail2ban and sshd's PerSourcePenalties.

A node's `Route` has its login parameters from ssh_config. Each jump host, or "hop", is treated as a node of its own. A
`chain` lists the nodes whose logins are waiting for a jump host, so that a loop is noticed. A "master" is an OpenSSH
process in the background that shares its connection; we use one for logins that need a person (see `interactive`).

A node's `login_key` is a tuple of all that its connection depends on, such as its name, address and user. `route.where`
names a login in messages, as `user@host`. `route.jump` has the hops as `[user@]host[:port]`, first to last. The `retry`
of an error says whether another attempt may help; it is false for a rejected login.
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
from .login import MIN_TIMEOUT, LoginResult, login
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
    """The running login, which all callers share."""
    waiting: int = 0
    """How many callers wait for that attempt."""
    is_interactive: bool = False
    """Whether the attempt has gone on to the system's ssh."""
    watch: asyncio.Task[None] | None = None
    """Waits for the end of the connection, and updates the back-off."""
    retirement: asyncio.Task[None] | None = None
    """After `Pool.retire`, closes the connection when it is idle."""
    is_requested: bool = False
    """Whether a person has asked for the next attempt."""


class Pool:
    """Connections to nodes. Use it within one event loop, as an async context manager or with `close`.

    - `ask` prompts for a passphrase, password or code. It returns None to skip the question.
    - `note(node, text)` reports changed or newly trusted host keys, and ignored options.
    - `until` is a deadline for logins, in loop time.
    - The nodes in `last`, such as those that hung before, log in after all others.
    - `sends_environment` applies SendEnv from ssh_config.
    - With `fresh`, a connection proves that a login works now: no master of a node is reused.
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
        self.logins = LoginRegistry(LoginThrottle(total=settings.logins, each=settings.logins_per_host), note)
        """Knows the running and the rejected logins. A worker process replaces it, so always look it up here."""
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
        """Return the host, port and user that ssh_config gives for a node. Raises ResolveError."""
        try:
            if node.local:
                return resolve(node, self._settings)
            route = await self._routes.find(node)
            return route.endpoint
        except SshError as error:
            # The message must not show values that are encrypted in the inventory.
            raise failures.mask_encrypted(error, node) from None

    async def connect(self, node: Node) -> Connection:
        """Return the open connection, or log in after waiting for the back-off and a slot. Raises SshError."""
        if node.ping_only:
            raise ResolveError(f"cannot log in to {node.name}: gridtui_ping_only is set")
        try:
            return await self._connect(node, chain=())
        except SshError as error:
            failures.mask_encrypted(error, node)  # hides the inventory's encrypted values in the message
            raise

    async def open_jump_masters(self, node: Node) -> None:
        """Log in to the node's jump hosts, which opens a master for each one that needs a person.

        Other programs, such as rsync, can then pass these hosts without questions. Raises InteractiveLoginError if such
        a login fails, and ignores all other errors.
        """
        if node.local:
            return
        try:
            route = await self._routes.find(node)
            if route.jump:
                self.wake(_build_last_hop(node, route))
                await self._connect_to_jump_host(node, route, chain=(node,))
        except shared.InteractiveLoginError:
            raise
        except SshError:
            pass  # those programs report it, if they fail too

    async def connect_to_jump_host(self, node: Node) -> Connection | None:
        """Return the connection to the node's last jump host; None if it has no ProxyJump. Raises SshError.

        A rejection by that host counts as one of the node's login, and is not repeated while that is paused.
        """
        self.logins.check_pause(login_key(node))
        try:
            route = await self._routes.find(node)
            return await self._connect_to_jump_host(node, route, chain=(node,)) if route.jump else None
        except SshError as error:
            failures.mask_encrypted(error, node)
            if node.ping_only and isinstance(error, LoginError):  # it has no login of its own that would fail
                self.logins.reject(login_key(node), error)
            raise

    def wake(self, node: Node) -> None:
        """End the back-off now. That includes those of the node's jump hosts, for which its login would wait."""
        for hop in self._list_node_and_hops(node):
            entry = self._entries.get(login_key(hop))
            if entry:
                entry.backoff.wake()

    def forget(self, node: Node) -> None:
        """Clear the back-off, a rejected login and the cached route, for a retry requested by the user.

        This applies to the node and to each of its jump hosts.
        """
        self._interactive.forget()  # allows questions again, even if the user has declined one
        self.wake(node)  # first, because it needs the route
        for hop in self._list_node_and_hops(node):
            self._routes.forget(hop.name)
            self.logins.forget(login_key(hop))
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
        """Remember the network file system of a login's home, so that a hanging login can be explained (see `homes`).

        `source` is what is mounted there, or "" for a local home. `address` is that of the NFS server.
        """
        if node.local:
            return
        route = self._routes.known(node)
        if route:
            self._homes.note(route.where, source, address)

    def waits_for_user(self, node: Node) -> bool:
        """Whether a question is open that holds up the login to this node or to one of its jump hosts."""
        if self.keys.is_asking:  # any login may need that passphrase
            return True
        if not self._interactive.open_questions:
            return False
        entries = [self._entries.get(login_key(hop)) for hop in self._list_node_and_hops(node)]
        return any(entry and entry.is_interactive for entry in entries)

    def _list_node_and_hops(self, node: Node) -> list[Node]:
        """Return the node, and its jump hosts if its route is known and valid."""
        try:
            route = self._routes.known(node)
            specs = route.jump if route else ()
            jump_hosts = [build_jump_node(spec, before=specs[:index], after=node) for index, spec in enumerate(specs)]
        except SshError:
            return [node]
        return [node, *jump_hosts]

    def retire(self, nodes: Iterable[Node]) -> None:
        """Close the connections of these logins once their commands have ended, unless they are requested again."""
        for node in nodes:
            self.logins.forget(login_key(node))  # drops a stored rejection, so that a later request tries again
            entry = self._entries.get(login_key(node))
            if entry and entry.retirement is None:
                entry.retirement = asyncio.create_task(_close_when_idle(entry), name=f"retire {node.name}")

    async def close(self) -> None:
        """Cancel all logins and close all connections, jump hosts last. Idempotent."""
        self._closed = True
        entries = list(self._entries.values())
        self._entries = {}

        tasks: list[asyncio.Task[object]] = []
        for entry in entries:
            tasks += [task for task in (entry.attempt, entry.watch, entry.retirement) if task]
        for task in tasks:
            task.cancel()
        if tasks:
            await asyncio.wait(tasks)

        to_nodes = []
        to_jump_hosts = []
        for entry in entries:
            if not entry.connection:
                continue
            if _is_jump_host(entry.node):
                to_jump_hosts.append(entry.connection)
            else:
                to_nodes.append(entry.connection)
        await asyncio.gather(*(connection.close() for connection in to_nodes))
        for connection in reversed(to_jump_hosts):  # one by one, because a jump host may be behind another
            await connection.close()
        await self.keys.close()
        await self._homes.close()

    async def _connect(self, node: Node, chain: tuple[Node, ...]) -> Connection:
        """Return the open connection to a node or jump host, or wait for a login that all callers share."""
        while not self._closed:
            entry = self._get_entry(node)
            if entry.connection and entry.connection.is_open:
                return entry.connection

            if self._has_master(node):  # somebody may have opened it since the login was rejected
                self.logins.forget(login_key(node))
            self.logins.check(login_key(node))  # raises the stored error of a rejected login

            if entry.attempt is None:
                entry.attempt = asyncio.create_task(self._attempt(entry, chain), name=f"login {node.name}")
                entry.attempt.add_done_callback(partial(_forget_attempt, entry))
            attempt = entry.attempt
            await _wait_for_attempt(entry, attempt)
            if not attempt.cancelled():  # else an earlier caller had given it up, and we start another
                return attempt.result()
        raise ConnectError(f"{node.name}: {_CLOSED}")

    def _has_master(self, node: Node) -> bool:
        """Whether a master runs that we may use for this node. False if its route is not known yet."""
        if node.problem or self._fresh:  # a `problem` is an error in the node's inventory entry
            return False
        route = self._routes.known(node)
        return route is not None and shared.find(route) is not None

    def _get_entry(self, node: Node) -> _PoolEntry:
        """Return the state for a node that is wanted now. This creates it, or cancels its retirement, if necessary."""
        entry = self._entries.get(login_key(node))
        if entry is None:
            entry = _PoolEntry(node, Backoff(self._settings.backoff, self._settings.backoff_max))
            # The first attempt counts as requested if it is to prove the login, or if a person is present.
            can_ask_person = self.keys.ask is not None
            entry.is_requested = self._fresh or can_ask_person
            self._entries[login_key(node)] = entry
        elif entry.retirement:
            entry.retirement.cancel()
            entry.retirement = None
            entry.backoff.wake()  # if the retirement has closed the connection, `_watch` has begun a pause
        entry.node = node  # fields that are not part of `login_key` may have changed
        return entry

    async def _attempt(self, entry: _PoolEntry, chain: tuple[Node, ...]) -> Connection:
        """Wait for the back-off, connect once, and record the outcome in `entry`. Raises SshError."""
        await entry.backoff.wait()
        node = entry.node
        try:
            if node.local:
                connection: Connection = self._open_local(node)
            else:
                connection = await self._open(entry, chain)
        except SshError as error:
            self._record_failure(entry, node, error)
            raise

        if entry.connection:
            await entry.connection.close()  # clean up the old connection's proxy process and tasks
        entry.connection = connection
        if entry.watch:
            entry.watch.cancel()
        entry.watch = asyncio.create_task(self._watch(entry, connection), name=f"watch {entry.node.name}")
        return connection

    def _record_failure(self, entry: _PoolEntry, node: Node, error: SshError) -> None:
        """Remember a rejected login, or extend the back-off after another failure."""
        if isinstance(error.__cause__, shared.InteractiveLoginError):
            pass  # a jump host needs a person; the rejection is stored for that host, until it has a master
        elif isinstance(error, LoginError) and not error.retry:
            self.logins.reject(login_key(node), error)
        else:
            entry.backoff.failed()

        if isinstance(error, HostKeyChanged):
            self.logins.notify(node.name, str(error))

    def _open_local(self, node: Node) -> LocalConnection:
        if sys.platform != "linux":
            raise ShellError(f"{node.name}: only Linux machines can be nodes, and this one is not")
        return LocalConnection(node.name, self._settings.sessions)

    async def _open(self, entry: _PoolEntry, chain: tuple[Node, ...]) -> Connection:
        """Connect through a master if one runs, or else with asyncssh. If that is denied, try the system's ssh."""
        node = entry.node
        began = time.monotonic()
        route = await self._routes.find(node)

        needs_new_login = self._fresh and not _is_jump_host(node)
        master = None if needs_new_login else shared.find(route)
        if not master:
            # Connect to the jump host before the `try`, so that its denial does not count as this node's.
            # `_login` then finds that connection open.
            if route.jump:
                await self._connect_to_jump_host(node, route, (*chain, node))

            # If this login has its home directory on a file server and has recently hung, `check_pause` may raise
            # LoginTimeout instead of hanging again. A login that a person has asked for is always tried.
            is_requested = entry.is_requested
            entry.is_requested = False
            if not is_requested:
                await self._homes.check_pause(route.where)

            try:
                return await self._login_and_check_home(entry, route, chain)
            except LoginError as error:
                if error.retry or isinstance(error, HostKeyError | shared.InteractiveLoginError):
                    raise  # our keys were not the problem, so the system's ssh would do no better
                entry.is_interactive = True
                master = await self._interactive.open(
                    node, route, denial=error, ask=self.keys.ask, proves=needs_new_login
                )

        login_seconds = time.monotonic() - began
        return MultiplexedConnection(master, route.where, node.name, self._settings.sessions, login_seconds)

    async def _login_and_check_home(self, entry: _PoolEntry, route: Route, chain: tuple[Node, ...]) -> RemoteConnection:
        """Log in with asyncssh. If the home directory is on the network, also test that a shell starts."""
        # If the block times out, `explain` adds a hint about the home directory. With `may_ask`, it tests whether the
        # file server answers. Behind a jump host, we may have no way to reach that server.
        async with self._homes.explain(route.where, may_ask=not route.jump) as is_network_home:
            connection = await self._login(entry, chain)
            if is_network_home:
                await self._try_shell(connection, route)
            return connection

    async def _try_shell(self, connection: RemoteConnection, route: Route) -> None:
        """Run a trivial command. If it hangs, close the connection and raise LoginTimeout.

        sshd may accept the key, and hang only when it enters the home directory.
        """
        until_deadline = self._until - asyncio.get_running_loop().time()
        seconds = min(self._settings.login_timeout, max(MIN_TIMEOUT, until_deadline))
        try:
            with contextlib.suppress(SshError):  # the first real command reports it
                # Our own limit must expire first: the timeout of `run` raises an SshError, which is suppressed here.
                async with asyncio.timeout(seconds):
                    await connection.run("true", timeout=2 * seconds, limit=1 << 16)
        except BaseException as error:
            await connection.close()
            if isinstance(error, TimeoutError):
                raise LoginTimeout(f"{route.where}: logged in, but no shell started within {seconds:.0f} s") from None
            raise

    async def _login(self, entry: _PoolEntry, chain: tuple[Node, ...], extra: int = MAX_EXTRA) -> RemoteConnection:
        """Log in with asyncssh, through the node's jump hosts if it has any. Raises SshError.

        If the server allows too few sessions, the connection may later open up to `extra` further ones.
        """
        node = entry.node
        route = await self._routes.find(node)
        for text in route.notes:  # warnings about options of ssh_config that we ignore
            self.logins.notify(node.name, text, once=True)

        jump_host = None
        if route.jump:
            jump_host = await self._connect_to_jump_host(node, route, (*chain, node))
        if isinstance(jump_host, MultiplexedConnection):  # asyncssh cannot use a master directly
            proxy_command = jump_host.build_tunnel_command(route.endpoint.host, route.endpoint.port)
            route = replace(route, proxy_command=proxy_command)
        if _is_provisioned_login(node):
            route = replace(route, key_hint=refusals.suggest_provisioning(node.name))

        try:
            result = await self._login_despite_drops(node, route, jump_host)
        except SshError as error:
            if jump_host:
                _raise_if_jump_host_is_cause(error, jump_host, route)
            raise

        open_another = partial(self._login, entry, chain, extra - 1) if extra else None
        connection = RemoteConnection(result, route.where, node.name, self._settings.sessions, open_another)
        new_fingerprint = connection.pinned  # set if this login has added a host key to known_hosts
        if new_fingerprint:
            self.logins.notify(node.name, f"pinned the new host key {new_fingerprint} of {route.where} in {route.pins}")
        return connection

    async def _login_despite_drops(self, node: Node, route: Route, jump_host: Connection | None) -> LoginResult:
        """Wait for our turn at the node's sshd, and log in. Raises SshError.

        An sshd with too many pending logins (MaxStartups) drops new connections before its SSH banner. If our own
        logins may be the cause, `record_drop` lowers their limit, and we try again, up to `MAX_DROPS` times.
        """
        address = (route.endpoint.host, route.endpoint.port)
        drops = 0
        while True:
            async with self.logins.admit(login_key(node), address):
                try:
                    return await login(
                        route,
                        self.keys,
                        self._settings.login_timeout,
                        self.logins.throttle,
                        tunnel=jump_host.ssh if jump_host else None,
                        until=self._until,
                        last=node.name in self._last,
                    )
                except BannerError as error:
                    drops += 1
                    if not failures.is_abrupt_close(error.__cause__):
                        raise
                    is_crowded = await self.logins.record_drop(address)
                    if not is_crowded or drops >= MAX_DROPS:
                        raise
            await asyncio.sleep(drops * random.uniform(0.02, 0.1))  # noqa: S311 - spreading load, not a secret

    async def _connect_to_jump_host(self, node: Node, route: Route, chain: tuple[Node, ...]) -> Connection:
        """Return the connection to the node's last jump host, which all nodes behind it share.

        If that fails, this raises the same kind of SshError, because the node itself was never reached.
        """
        hop = _build_last_hop(node, route)
        if any(_identify(hop) == _identify(waiting) for waiting in chain):
            loop = " → ".join(member.name for member in (*chain, hop))
            raise ResolveError(f"{route.where}: ProxyJump forms a loop: {loop}")

        try:
            return await self._connect(hop, chain)
        except SshError as error:
            raise _copy_hop_error(error, hop, route) from error

    async def _watch(self, entry: _PoolEntry, connection: Connection) -> None:
        """Wait until a connection ends, and update the back-off. A connection that ends at once counts as a failure."""
        begun = time.monotonic()
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(STABLE_AFTER):
                await connection.closed()
        if connection.is_open:
            entry.backoff.succeeded()
            await connection.closed()

        if entry.connection is connection and not self._closed:  # else it was replaced, or we are closing anyway
            if time.monotonic() - begun < STABLE_AFTER:
                entry.backoff.failed()
            else:
                entry.backoff.lost()  # begins only a short pause, because the connection was stable
            await connection.close()  # it has ended, but its proxy process and tasks may be left


def _build_last_hop(node: Node, route: Route) -> Node:
    """Return the jump host that connects directly to the node."""
    return build_jump_node(route.jump[-1], before=route.jump[:-1], after=node)


def _copy_hop_error(error: SshError, hop: Node, route: Route) -> SshError:
    """Turn the error of `hop`, the last jump host of `route`, into one for the node behind it.

    All nodes behind that host get the same `error`, so this changes a copy. The copy has the same class and attributes,
    but its message begins with the name of the jump host.
    """
    copy = type(error)(f"{hop.name}: {error.message}")
    vars(copy).update(vars(error), message=copy.message)
    if isinstance(copy, TcpError):
        copy.failure = None  # "refused" or "no reply" was the jump host's sshd, and says nothing about the node's
    if isinstance(copy, HostKeyMissing) and not hop.encrypted:  # an address from Ansible Vault must not be shown
        copy.jump_host = route.jump[-1]
    return copy


def _raise_if_jump_host_is_cause(error: SshError, jump_host: Connection, route: Route) -> None:
    """Raise ConnectError if the jump host is the cause of a node's failed login. Otherwise do nothing."""
    if not jump_host.is_open:
        raise ConnectError(f"{route.where}: its jump host {route.jump[-1]} was lost") from error

    # A master does not tell its clients why it cannot forward. They only see a connection that closes at once.
    if isinstance(jump_host, MultiplexedConnection) and isinstance(error, BannerError):
        raise ConnectError(
            f"{route.where}: the jump host cannot reach its sshd",
            hint="the node is off, or the jump host does not forward (AllowTcpForwarding)",
            evidence=error.evidence,
        ) from error


async def _wait_for_attempt(entry: _PoolEntry, attempt: asyncio.Task[Connection]) -> None:
    """Wait until a login has ended. If the last caller that waits for it is cancelled, the login is cancelled too."""
    entry.waiting += 1
    try:
        await asyncio.wait([attempt])
    finally:
        entry.waiting -= 1
        if not entry.waiting and not attempt.done():
            attempt.cancel()
            await asyncio.wait([attempt])


def _forget_attempt(entry: _PoolEntry, task: asyncio.Task[Connection]) -> None:
    """Remove a login that has ended from its entry, so that the next caller can start another."""
    entry.attempt = None
    entry.is_interactive = False
    if not task.cancelled():
        task.exception()  # mark it as retrieved, in case no waiter is left


async def _close_when_idle(entry: _PoolEntry) -> None:
    """Close the entry's connection once it has run no command for `RETIRE_DELAY`.

    Only a `RemoteConnection`, which uses asyncssh, is closed. A local one, or one through a master, is left as it is.
    """
    while True:
        since = asyncio.get_running_loop().time()
        await asyncio.sleep(RETIRE_DELAY)
        if entry.attempt:  # a login is still running, so wait for its connection
            continue
        connection = entry.connection
        if not isinstance(connection, RemoteConnection):
            return
        if not connection.is_busy and connection.last_activity < since:
            await connection.close()
            return


def _identify(node: Node) -> tuple[object, ...]:
    """Return what tells a node from others. Its name is not enough: all encrypted jump hosts have the same one."""
    return node.name, node.address, node.port, node.user


def _is_provisioned_login(node: Node) -> bool:
    """Whether we log in to the account for jobs that `gridtui provision` sets up.

    That account has no password, so ssh-copy-id cannot install a key for it.
    """
    # Either inventory variable can name the account that is set up. `ansible_user` is the administrator's login.
    grid_user = node.vars.get("base_user") or node.vars.get("gridtui_grid_user") or "grid"
    is_job_account = node.user == node.job_user == grid_user
    is_admin_account = node.user == node.vars.get("ansible_user")
    return is_job_account and not is_admin_account


def _is_jump_host(node: Node) -> bool:
    return node.name.startswith("jump host")  # `build_jump_node` gives them such names
