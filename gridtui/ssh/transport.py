"""Open the transport for a login: a TCP socket, a ProxyCommand or a tunnel through a jump host.

A login slot is acquired only after the server replies, so that dead servers do not delay the others.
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
from .._base.cancellation import time_limit
from ..model import clean
from .route import Route

_TAIL = 2048


class ProxyProcess:
    """A running ProxyCommand, connected to `socket`.

    asyncssh's implementation uses no shell and treats the command's errors as server data. This one follows ssh_config(5).
    """

    def __init__(self, process: asyncio.subprocess.Process, end: socket.socket) -> None:
        self.socket = end
        self._process = process
        self._stderr = bytearray()
        self._reader = asyncio.create_task(self._read(), name="proxy-command-stderr")

    @classmethod
    async def start(cls, command: str) -> ProxyProcess:
        """Run the command with the user's shell. Raises OSError."""
        ours, theirs = socket.socketpair()
        ours.setblocking(False)
        try:
            process = await asyncio.create_subprocess_exec(
                *(shutil.which(os.environ.get("SHELL", "")) or "/bin/sh", "-c", f"exec {command}"),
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
        """The last line of standard error, sanitised."""
        lines = bytes(self._stderr).split(b"\n")
        return next((text for line in reversed(lines) if (text := clean(line.strip(), 200))), "")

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

    async def _read(self) -> None:
        assert self._process.stderr is not None
        while data := await self._process.stderr.read(_TAIL):
            self._stderr += data
            del self._stderr[:-_TAIL]


class Dialer:
    """Passed to asyncssh as its `tunnel`. `begin` acquires the login slot; a silent server gets our banner without one."""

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
        self._begin = begin
        self._socket: socket.socket | None = None

    async def open(self, host: str, port: int) -> None:
        """Connect before the more expensive login setup, because most failures happen here. Raises OSError."""
        if self._tunnel:
            return  # a tunnel channel cannot be opened before its reader exists
        self._socket = sock = self._proxy.socket if self._proxy else await _dial(host, port, self._route)
        if await _wait_readable(sock, self._banner_wait):
            await self._begin()

    def close(self) -> None:
        """Close the socket unless a connection has taken it over."""
        del self._begin  # asyncssh keeps this object, which would keep 4 kB of the login's state
        if self._socket:
            self._socket.close()

    async def create_connection(self, factory: Callable[[], Any], host: str, port: int) -> tuple[Any, Any]:
        """Called by asyncssh. Raises OSError, asyncssh.Error."""
        if self._tunnel:
            channel, session = await self._tunnel.create_connection(factory, host, port)
            channel.pause_reading()
            try:
                await self._begin()
            except BaseException:
                channel.abort()
                raise
            channel.resume_reading()
            return channel, session
        sock = self._socket
        self._socket = None
        return await asyncio.get_running_loop().create_connection(factory, sock=sock)


async def _dial(host: str, port: int, route: Route) -> socket.socket:
    """Connect to the first address that accepts. Raises OSError."""

    def prepare(sock: socket.socket) -> None:
        if route.bind_interface:
            if not platform.LINUX:
                raise OSError("BindInterface needs Linux: use BindAddress")
            sock.setsockopt(socket.SOL_SOCKET, socket.SO_BINDTODEVICE, os.fsencode(route.bind_interface))
        if route.bind_address:
            sock.bind((route.bind_address, 0))

    return (await lookup.connect_first(await lookup.resolve_host(host, port, route.family), prepare))[0]


async def _wait_readable(sock: socket.socket, banner_wait: float) -> bool:
    """Wait for data or EOF without consuming it. Returns False on timeout."""
    loop = asyncio.get_running_loop()
    readable = asyncio.Event()
    loop.add_reader(sock, readable.set)
    try:
        async with time_limit(banner_wait):
            await readable.wait()
        return True
    except TimeoutError:
        return False
    finally:
        loop.remove_reader(sock)
