"""Forward local ports to nodes, like `ssh -L`, over the fleet's connections.

The listening socket is independent of the connection, so a forward keeps its port while the node is away and works again when it returns.
"""

from __future__ import annotations

import asyncio
import contextlib
import os
import re
from collections.abc import Callable, Coroutine, Iterator, Mapping
from dataclasses import dataclass, field
from functools import partial
from typing import TYPE_CHECKING, Any

from .._base.cancellation import time_limit
from ..errors import ConnectError, SshError, UsageError
from ..model import Node, clean

if TYPE_CHECKING:
    import asyncssh

    from ..ssh import Connection, Pool
    from ..ssh.connection import Tunnel

LOOPBACK = "127.0.0.1"
CONNECT_TIMEOUT = 15.0
"""Seconds that a client waits for the node and the target."""
RETRY_INTERVAL = 1.0
"""Seconds between requests for a connection. The pool adds its back-off, and never repeats a rejected login."""
_CHUNK = 64 << 10
_SPEC = re.compile(r"(?:(\d{1,9}):)?(?:(\[[0-9a-fA-F:.]+\]|[\w.-]{1,253}):)?(\d{1,9})", re.ASCII)
_SPEC_HINT = "use PORT, LOCAL:PORT or LOCAL:HOST:PORT, such as 8080:80"


def parse_forward(spec: str) -> tuple[int | None, str, int]:
    """Split `[LOCAL:][HOST:]PORT` into local port, host and port. Raises UsageError."""
    match = _SPEC.fullmatch(spec.strip())
    if match is None:
        raise UsageError(f"invalid forward `{clean(spec, 60)}`", hint=_SPEC_HINT)
    local = int(match[1]) if match[1] else None
    port = int(match[3])
    if not 0 < port < 65536 or (local or 0) > 65535:
        raise UsageError(f"invalid port in `{spec}`", hint="use 1 to 65535")
    return local, (match[2] or "localhost").strip("[]"), port


@dataclass(eq=False, slots=True)
class PortForward:
    """A forward and its live counters. The node resolves `host`."""

    node: str
    host: str
    port: int
    local_port: int = 0
    connected: bool = False
    """Whether the node is connected. The target is only tried when a client arrives."""
    error: str = ""
    """Why the node is not connected, or why the latest client failed."""
    clients: int = 0
    sent: int = 0
    received: int = 0
    """Bytes from the target; `sent` counts those to it."""

    @property
    def address(self) -> str:
        return f"{LOOPBACK}:{self.local_port}"

    @property
    def target(self) -> str:
        return f"[{self.host}]:{self.port}" if ":" in self.host else f"{self.host}:{self.port}"


@dataclass(slots=True)
class _Listener:
    server: asyncio.Server
    tasks: set[asyncio.Task[None]] = field(default_factory=set)

    def spawn(self, work: Coroutine[Any, Any, None]) -> asyncio.Task[None]:
        self.tasks.add(task := asyncio.create_task(work))
        task.add_done_callback(self.tasks.discard)
        return task


class Forwards:
    """The forwards of a fleet. Iterate to list them. They end with `Fleet.close`."""

    def __init__(
        self,
        nodes: Callable[[], Mapping[str, Node]],
        hold: Callable[[], contextlib.AbstractAsyncContextManager[Pool]],
        require_writable: Callable[[], None],
    ) -> None:
        self._nodes = nodes
        self._hold = hold
        self._require_writable = require_writable
        self._listeners: dict[PortForward, _Listener] = {}

    def __iter__(self) -> Iterator[PortForward]:
        return iter(list(self._listeners))

    async def add(self, node: str, spec: str) -> PortForward:
        """Forward `[LOCAL:][HOST:]PORT`. Without LOCAL, use PORT if it is free and unprivileged, otherwise any port. Raises UsageError."""
        self._require_writable()  # a client could change the node
        local, host, port = parse_forward(spec)
        if node not in self._nodes():
            raise UsageError(f"unknown node `{clean(node, 60)}`")
        if self._nodes()[node].local:
            raise UsageError(f"cannot forward to {node}: it is this machine", hint=f"connect to port {port} directly")
        forward = PortForward(node, host, port)
        listen = partial(asyncio.start_server, partial(self._accept, forward), LOOPBACK)
        server = None
        if local is None and port >= 1024:
            with contextlib.suppress(OSError):
                server = await listen(port)
        try:
            server = server or await listen(local or 0)
        except OSError as error:
            reason = os.strerror(error.errno or 0).lower()
            raise UsageError(
                f"cannot listen on port {local or 0}: {reason}", hint="choose another local port"
            ) from None
        forward.local_port = server.sockets[0].getsockname()[1]
        self._listeners[forward] = listener = _Listener(server)
        listener.spawn(self._keep_connected(forward))
        return forward

    async def remove(self, forward: PortForward) -> None:
        """Free the port and disconnect its clients."""
        listener = self._listeners.pop(forward, None)
        if listener:
            listener.server.close()
            for task in listener.tasks:
                task.cancel()
            await asyncio.gather(*listener.tasks, return_exceptions=True)
            forward.connected = False

    async def close(self) -> None:
        for forward in self:
            await self.remove(forward)

    async def _connect(self, pool: Pool, forward: PortForward) -> Connection:
        node = self._nodes().get(forward.node)
        if node is None or node.local:
            raise ConnectError("the node is no longer in the inventory")
        return await pool.connect(node)

    async def _keep_connected(self, forward: PortForward) -> None:
        async with self._hold() as pool:
            while True:
                try:
                    connection = await self._connect(pool, forward)
                    forward.connected = True
                    forward.error = ""
                    forward.error = str(await connection.closed() or "")
                except SshError as error:
                    forward.error = str(error)
                forward.connected = False
                await asyncio.sleep(RETRY_INTERVAL)

    def _accept(self, forward: PortForward, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        listener = self._listeners.get(forward)
        if listener:
            listener.spawn(self._serve(forward, reader, writer)).add_done_callback(lambda task: writer.close())
        else:
            writer.close()

    async def _serve(self, forward: PortForward, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        try:
            async with contextlib.AsyncExitStack() as stack:
                async with self._hold() as pool, time_limit(CONNECT_TIMEOUT):
                    connection = await self._connect(pool, forward)
                    tunnel = await stack.enter_async_context(connection.open_tunnel(forward.host, forward.port))
                forward.error = ""
                await _relay(forward, tunnel, reader, writer)
        except (SshError, OSError) as error:
            forward.error = f"cannot reach {forward.target}: {clean(str(error), 200) or 'timed out'}"


async def _relay(
    forward: PortForward, tunnel: Tunnel, reader: asyncio.StreamReader, writer: asyncio.StreamWriter
) -> None:
    forward.clients += 1
    try:
        async with asyncio.TaskGroup() as group:
            upload = group.create_task(_copy(reader, tunnel.writer, forward, "sent"))
            await _copy(tunnel.reader, writer, forward, "received")
            await tunnel.wait_closed()  # after its end of file, the target may still read
            upload.cancel()
    except* OSError:
        pass  # one side has gone away
    finally:
        forward.clients -= 1


async def _copy(
    source: asyncio.StreamReader | asyncssh.SSHReader[bytes],
    sink: asyncio.StreamWriter | asyncssh.SSHWriter[bytes],
    forward: PortForward,
    counter: str,
) -> None:
    while data := await source.read(_CHUNK):
        try:
            sink.write(data)
            await sink.drain()
        except BrokenPipeError:
            if counter == "received":
                raise
            return  # the target has stopped reading, but its reply may still be on the way
        setattr(forward, counter, getattr(forward, counter) + len(data))
        await asyncio.sleep(0)  # neither call waits while data is buffered
    sink.write_eof()
