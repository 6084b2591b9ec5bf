"""Open the stream that carries an SSH connection: a TCP socket, a ProxyCommand or a tunnel through a jump host.

Only a limited number of logins may run at once, and each holds a "login slot" (see `throttle`). The slot is acquired
only after the server replies, so that dead servers do not delay the others.
"""

from __future__ import annotations

import asyncio
import contextlib
import os
import shutil
import signal
import socket
from collections.abc import Awaitable, Callable
from typing import Any

import asyncssh

from .._base import lookup, platform
from ..model import clean
from .route import Route

_STDERR_TAIL = 2048
"""How many bytes from the end of a ProxyCommand's standard error are kept."""


class ProxyProcess:
    """A running ProxyCommand, connected to `socket`.

    asyncssh's implementation uses no shell and treats the command's errors as server data. This one follows
    ssh_config(5).
    """

    def __init__(self, process: asyncio.subprocess.Process, sock: socket.socket) -> None:
        self.socket = sock
        self._process = process
        self._stderr = bytearray()
        self._reader = asyncio.create_task(self._read_stderr(), name="proxy-command-stderr")

    @classmethod
    async def start(cls, command: str) -> ProxyProcess:
        """Run the command with the user's shell. Raises OSError."""
        ours, theirs = socket.socketpair()
        ours.setblocking(False)
        try:
            shell = shutil.which(os.environ.get("SHELL", "")) or "/bin/sh"
            process = await asyncio.create_subprocess_exec(
                shell,
                "-c",
                f"exec {command}",
                stdin=theirs.fileno(),
                stdout=theirs.fileno(),
                stderr=asyncio.subprocess.PIPE,
                start_new_session=True,
            )
        except BaseException:
            ours.close()
            raise
        finally:
            theirs.close()
        return cls(process, ours)

    def last_error(self) -> str:
        """Return the last line of standard error that has any text, sanitised, or ""."""
        for line in reversed(bytes(self._stderr).split(b"\n")):
            text = clean(line.strip(), 200)
            if text:
                return text
        return ""

    async def wait_closed(self) -> None:
        """Wait until the command has ended, and its errors are read."""
        await asyncio.wait([self._reader])

    async def close(self) -> None:
        """Terminate the command's process group."""
        self.socket.close()
        with contextlib.suppress(ProcessLookupError):
            os.killpg(self._process.pid, signal.SIGTERM)
        try:
            await asyncio.wait_for(self._process.wait(), 1.0)
        except TimeoutError:
            with contextlib.suppress(ProcessLookupError):
                os.killpg(self._process.pid, signal.SIGKILL)
            await self._process.wait()
        self._reader.cancel()
        await self.wait_closed()

    async def _read_stderr(self) -> None:
        assert self._process.stderr is not None
        while data := await self._process.stderr.read(_STDERR_TAIL):
            self._stderr += data
            del self._stderr[:-_STDERR_TAIL]


class Dialer:
    """Opens the stream for one login. asyncssh gets this object as its `tunnel`, and calls `create_connection`.

    The stream goes through the jump host's connection `tunnel`, or through `proxy`, or else directly over TCP. When the
    server has replied, `begin` is awaited to acquire the login slot. If it is silent for `banner_wait` seconds, the
    login goes on without a slot, because the server may be waiting for our banner.
    """

    def __init__(
        self,
        route: Route,
        tunnel: asyncssh.SSHClientConnection | None,
        proxy: ProxyProcess | None,
        banner_wait: float,
        begin: Callable[[], Awaitable[None]],
    ) -> None:
        self._route = route
        self._tunnel = tunnel
        self._proxy = proxy
        self._banner_wait = banner_wait
        self._acquire_login_slot = begin
        self._socket: socket.socket | None = None

    async def open(self, host: str, port: int) -> None:
        """Connect, and wait up to `banner_wait` for the server. If it replies, take the login slot. Raises OSError.

        This comes before asyncssh's more expensive setup of the login, because most failures happen here.
        """
        if self._tunnel:
            return  # a channel through the jump host needs asyncssh's protocol object, so `create_connection` opens it

        if self._proxy:
            self._socket = self._proxy.socket
        else:
            self._socket = await _dial(host, port, self._route)
        if await _wait_readable(self._socket, self._banner_wait):
            await self._acquire_login_slot()

    def close(self) -> None:
        """Close the socket unless a connection has taken it over."""
        # asyncssh keeps the dialer after the login. The callback refers to 4 kB of the login's state, so free it.
        del self._acquire_login_slot
        if self._socket:
            self._socket.close()

    async def create_connection(self, factory: Callable[[], Any], host: str, port: int) -> tuple[Any, Any]:
        """Connect asyncssh's protocol, which `factory` creates, to the stream.

        Returns the transport and the protocol, like asyncio's method of this name. Raises OSError or asyncssh.Error.
        """
        if self._tunnel:
            channel, session = await self._tunnel.create_connection(factory, host, port)
            channel.pause_reading()  # the login must not go on until we have a login slot
            try:
                await self._acquire_login_slot()
            except BaseException:
                channel.abort()
                raise
            channel.resume_reading()
            return channel, session

        sock = self._socket
        self._socket = None  # the connection closes it from now on
        return await asyncio.get_running_loop().create_connection(factory, sock=sock)


async def _dial(host: str, port: int, route: Route) -> socket.socket:
    """Resolve `host`, and connect to the first of its addresses that accepts. Raises OSError.

    `route` has AddressFamily, BindInterface and BindAddress from ssh_config.
    """

    def prepare(sock: socket.socket) -> None:
        if route.bind_interface:
            if not platform.LINUX:
                raise OSError("BindInterface needs Linux: use BindAddress")
            sock.setsockopt(socket.SOL_SOCKET, socket.SO_BINDTODEVICE, os.fsencode(route.bind_interface))
        if route.bind_address:
            sock.bind((route.bind_address, 0))  # any port

    addresses = await lookup.resolve_host(host, port, route.family)
    sock, _ = await lookup.connect_first(addresses, prepare)
    return sock


async def _wait_readable(sock: socket.socket, banner_wait: float) -> bool:
    """Wait for data or EOF without consuming it. Returns False on timeout."""
    loop = asyncio.get_running_loop()
    readable = asyncio.Event()
    loop.add_reader(sock, readable.set)
    try:
        async with asyncio.timeout(banner_wait):
            await readable.wait()
        return True
    except TimeoutError:
        return False
    finally:
        loop.remove_reader(sock)
