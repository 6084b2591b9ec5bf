"""Open the TCP connections of a URL or port check, in the way in which the user reaches the node.

A connection to the node itself goes through its jump host, if it has one. Any other goes directly. Proxies in the
environment are ignored, so that a check gives the same result in a shell, under cron and in a service.
"""

from __future__ import annotations

import asyncio
import errno
import ipaddress
import os
import socket
from collections.abc import AsyncIterator, Sequence
from contextlib import AsyncExitStack, asynccontextmanager
from typing import TYPE_CHECKING

import asyncssh

from ..._base.lookup import ResolvedAddress, connect_first, resolve_host
from ...model import Node, State, clean
from ...ssh.connection import Tunnel

if TYPE_CHECKING:
    from ...ssh import Connection, Pool

_LOCAL_ERRORS = (errno.ENETUNREACH, errno.ENETDOWN, errno.EMFILE, errno.ENFILE, errno.ENOBUFS, errno.EADDRNOTAVAIL)
"""Failures of this machine, which say nothing about the service."""
_CHUNK = 1 << 14
_MAX_RECEIVED = 4 << 20
"""Bytes per connection, with headers and framing."""


class CheckFailure(Exception):
    """The check has failed. Its state is CRITICAL if the service is at fault, and UNKNOWN if it could not be asked."""

    def __init__(self, text: str, state: State = State.CRITICAL) -> None:
        super().__init__(text)
        self.state = state


class Stream:
    """An open connection, whether direct or through SSH. Its methods raise OSError or CheckFailure."""

    def __init__(self, tunnel: Tunnel, is_confirmed: bool) -> None:
        """`is_confirmed` says whether the other side is known to have accepted the connection."""
        self._tunnel = tunnel
        self._received = 0
        self.is_confirmed = is_confirmed

    async def read(self) -> bytes:
        """Return the next bytes, or b'' at the end."""
        data = await self._receive()
        if not self.is_confirmed:
            raise CheckFailure("the port is closed, or forwarding is not allowed")
        return data

    async def _receive(self) -> bytes:
        await asyncio.sleep(0)  # data that is already buffered would be read without giving other tasks a turn
        try:
            data = await self._tunnel.reader.read(_CHUNK)
        except asyncssh.Error:
            raise CheckFailure("the SSH connection was lost", State.UNKNOWN) from None
        except ConnectionError:
            if self.is_confirmed:
                raise
            return b""  # this is the local socket of `ssh -W`, which has ended
        self._received += len(data)
        if self._received > _MAX_RECEIVED:
            raise CheckFailure("the reply does not end")
        if data:
            self.is_confirmed = True
        return data

    def write(self, data: bytes) -> None:
        self._tunnel.writer.write(data)

    async def confirm(self) -> None:
        """Wait until it is known whether the connection was accepted.

        A shared OpenSSH master reports only a failure, and only when its tunnel ends. So this ends the tunnel.
        """
        if self.is_confirmed:
            return
        self._tunnel.writer.write_eof()
        greeting = await self._receive()
        if not greeting:
            await self._tunnel.wait_closed()


class Dialer:
    """Opens the connections of one run of a check, and remembers how far it got."""

    def __init__(self, node: Node, pool: Pool) -> None:
        self._node = node
        self._pool = pool
        self._may_reach_local = False
        self.is_secret = "checks" in node.encrypted
        """Whether the check has a value from Ansible Vault, so that no part of it may be shown."""
        self.place = ""
        """Names the latest connection in messages, as in `wiki.example.org:443`."""
        self.is_resolving = False
        """Whether it waits for a name server."""
        self.is_logging_in = False
        """Whether it waits for the SSH connection through which the node's ports are reached."""
        self.has_reached_node = False
        """Whether the node itself has accepted or refused a connection."""

    @asynccontextmanager
    async def connect(self, host: str | None, port: int, *, is_foreign: bool = False) -> AsyncIterator[Stream]:
        """Connect to a host, or with None to the node. Raises CheckFailure or SshError.

        A host `is_foreign` if a server has named it, and not the inventory.
        """
        endpoint = await self._pool.locate(self._node)
        own_host = "localhost" if self._node.local else endpoint.host
        is_behind_gateway = endpoint.jump and not self._node.local
        own_names = {name.lower() for name in (self._node.name, self._node.address, own_host)}
        is_node = host is None or host in own_names
        self.place = self._describe_place(host, port)
        # A name without a dot is an alias from the inventory or ssh_config, which no name server needs to know.
        if host is None or (is_node and (is_behind_gateway or "." not in host)):
            host = own_host

        addresses: Sequence[ResolvedAddress] = ()
        if not (is_node and is_behind_gateway):
            addresses = await self._resolve(host, port, may_be_unknown=is_behind_gateway and not is_foreign)
            is_node = is_node or any(address[0] == own_host for _, address in addresses)

        stream = None
        try:
            async with AsyncExitStack() as stack:
                if is_behind_gateway and (is_node or not addresses):
                    self.is_logging_in = True  # it stays set if the time runs out
                    gateway = await self._connect_to_gateway()
                    self.is_logging_in = False
                    tunnel = await stack.enter_async_context(gateway.open_tunnel(own_host if is_node else host, port))
                    stream = Stream(tunnel, is_confirmed=gateway.ssh is not None)
                else:
                    self._guard_local_addresses(addresses, is_foreign)
                    tunnel = await stack.enter_async_context(_connect_directly(addresses))
                    stream = Stream(tunnel, is_confirmed=True)
                yield stream
            self.has_reached_node |= is_node
        except OSError as error:
            self.has_reached_node |= is_node and isinstance(error, ConnectionRefusedError)
            raise _explain_error(error) from None
        finally:
            if stream is not None and stream.is_confirmed:
                self.has_reached_node |= is_node

    def _describe_place(self, host: str | None, port: int) -> str:
        if self.is_secret:
            return ""
        if host is None:
            return f"port {port}"
        if "address" in self._node.encrypted and host == self._node.address.lower():
            return f"port {port}"
        shown = clean(host, 100)
        return f"[{shown}]:{port}" if ":" in host else f"{shown}:{port}"

    async def _resolve(self, host: str, port: int, may_be_unknown: bool) -> list[ResolvedAddress]:
        """Return the addresses of a host. With `may_be_unknown`, there are none for a name that is not known here."""
        self.is_resolving = True  # it stays set if the time runs out
        try:
            addresses = await resolve_host(host, port)
        except (OSError, UnicodeError) as error:
            if isinstance(error, OSError) and error.errno == socket.EAI_AGAIN:
                raise CheckFailure("no name server answers this machine", State.UNKNOWN) from None
            if not may_be_unknown:
                raise CheckFailure("unknown host name") from None
            addresses = []
        self.is_resolving = False
        return addresses

    async def _connect_to_gateway(self) -> Connection:
        """Return the SSH connection from which the node's ports are reached. Raises CheckFailure or SshError."""
        jump_host = await self._pool.connect_to_jump_host(self._node)
        if jump_host:
            self.place = f"{self.place} through the jump host".lstrip()
            return jump_host

        # A ProxyCommand may lead only to sshd, whatever port it is given. So the node has to connect to itself.
        if self._node.ping_only:
            raise CheckFailure("a ProxyCommand leads only to SSH; fix: use ProxyJump", State.UNKNOWN)
        self.place = f"{self.place} through the node's SSH".lstrip()
        return await self._pool.connect(self._node)

    def _guard_local_addresses(self, addresses: Sequence[ResolvedAddress], is_foreign: bool) -> None:
        """Raise CheckFailure if a remote server redirects to what only this machine can reach.

        An application behind a proxy often redirects to `localhost` by mistake. Here, another program would answer.
        """
        is_local = any(is_local_address(address[0]) for _, address in addresses)
        if not is_foreign:
            self._may_reach_local = is_local
        elif is_local and not self._may_reach_local:
            raise CheckFailure("a redirect to a local address is not followed")


def is_local_address(text: str) -> bool:
    """Whether an IP address means something else on each machine, as 127.0.0.1 does."""
    address = ipaddress.ip_address(text)
    if isinstance(address, ipaddress.IPv6Address) and address.ipv4_mapped:
        address = address.ipv4_mapped
    return address.is_loopback or address.is_link_local or address.is_unspecified


@asynccontextmanager
async def _connect_directly(addresses: Sequence[ResolvedAddress]) -> AsyncIterator[Tunnel]:
    sock, _ = await connect_first(addresses, prepare=lambda _: None)
    reader, writer = await asyncio.open_connection(sock=sock)
    try:
        yield Tunnel(reader, writer, writer.wait_closed)
    finally:
        writer.transport.abort()


def _explain_error(error: OSError) -> CheckFailure:
    """Translate the failure of a connection. Only those of a tunnel lack an error number."""
    if error.errno is None:
        text = clean(str(error), 200)
        is_forbidden = isinstance(error, PermissionError)
        return CheckFailure(text[:1].lower() + text[1:], State.UNKNOWN if is_forbidden else State.CRITICAL)

    text = os.strerror(error.errno).lower()  # asyncio's own text has the address, which may be encrypted
    if error.errno in _LOCAL_ERRORS:
        return CheckFailure(f"{text} on this machine", State.UNKNOWN)
    return CheckFailure(text)
