"""Forward local ports to nodes, like `ssh -L`, over the fleet's connections.

The listening socket is independent of the connection. So a forward keeps its port while the node is away, and works
again when the node returns.
"""

from __future__ import annotations

import asyncio
import contextlib
import os
import re
from collections.abc import Callable, Coroutine, Iterator, Mapping
from dataclasses import dataclass, field
from functools import partial
from typing import TYPE_CHECKING, Any, Literal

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
_FIRST_UNPRIVILEGED_PORT = 1024
_MAX_PORT = 65535
_SPEC = re.compile(
    r"(?:(?P<local_port>\d{1,9}):)?"
    r"(?:(?P<host>\[[0-9a-fA-F:.]+\]|[\w.-]{1,253}):)?"  # an IPv6 address in brackets, or a name
    r"(?P<port>\d{1,9})",
    re.ASCII,
)
_SPEC_HINT = "use PORT, LOCAL:PORT or LOCAL:HOST:PORT, such as 8080:80"


def parse_forward(spec: str) -> tuple[int | None, str, int]:
    """Split `[LOCAL:][HOST:]PORT` into local port, host and port. Raises UsageError."""
    match = _SPEC.fullmatch(spec.strip())
    if match is None:
        raise UsageError(f"invalid forward `{clean(spec, 60)}`", hint=_SPEC_HINT)

    local_port = int(match["local_port"]) if match["local_port"] else None
    host = match["host"] or "localhost"
    port = int(match["port"])
    if not 1 <= port <= _MAX_PORT or (local_port or 0) > _MAX_PORT:
        raise UsageError(f"invalid port in `{spec}`", hint="use 1 to 65535")
    return local_port, host.strip("[]"), port


@dataclass(eq=False, slots=True)
class PortForward:
    """A local port that leads to `host` and `port`, as the node sees them, with its live counters."""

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
    """The listening socket of a forward, and the tasks that end with it."""

    server: asyncio.Server
    tasks: set[asyncio.Task[None]] = field(default_factory=set)

    def spawn(self, work: Coroutine[Any, Any, None]) -> asyncio.Task[None]:
        task = asyncio.create_task(work)
        self.tasks.add(task)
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
        """`nodes` returns the current inventory. `hold` yields the pool, and keeps its connections open meanwhile.

        `require_writable` raises UsageError in read-only mode.
        """
        self._nodes = nodes
        self._hold = hold
        self._require_writable = require_writable
        self._listeners: dict[PortForward, _Listener] = {}

    def __iter__(self) -> Iterator[PortForward]:
        return iter(list(self._listeners))

    async def add(self, node: str, spec: str) -> PortForward:
        """Start to forward `[LOCAL:][HOST:]PORT` to a node. Raises UsageError.

        Without LOCAL, the local port is PORT if that is free and unprivileged, and otherwise any free port.
        """
        self._require_writable()  # a client could change the node
        local_port, host, port = parse_forward(spec)
        if node not in self._nodes():
            raise UsageError(f"unknown node `{clean(node, 60)}`")
        if self._nodes()[node].local:
            raise UsageError(f"cannot forward to {node}: it is this machine", hint=f"connect to port {port} directly")

        forward = PortForward(node, host, port)
        server = await self._listen(forward, local_port)
        forward.local_port = server.sockets[0].getsockname()[1]  # the socket's name is (address, port)
        listener = _Listener(server)
        self._listeners[forward] = listener
        listener.spawn(self._keep_connected(forward))
        return forward

    async def _listen(self, forward: PortForward, local_port: int | None) -> asyncio.Server:
        """Listen on `local_port`. Without one, try the target's port, and then any free one. Raises UsageError."""
        on_client = partial(self._accept, forward)
        if local_port is None and forward.port >= _FIRST_UNPRIVILEGED_PORT:
            with contextlib.suppress(OSError):
                return await asyncio.start_server(on_client, LOOPBACK, forward.port)

        port = local_port or 0  # for 0, the system chooses
        try:
            return await asyncio.start_server(on_client, LOOPBACK, port)
        except OSError as error:
            reason = os.strerror(error.errno or 0).lower()
            raise UsageError(f"cannot listen on port {port}: {reason}", hint="choose another local port") from None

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
        """Connect to the node again whenever the connection ends, and show its state in `forward`."""
        async with self._hold() as pool:
            while True:
                try:
                    connection = await self._connect(pool, forward)
                    forward.connected = True
                    forward.error = ""
                    closing_error = await connection.closed()  # waits for as long as the connection lasts
                    forward.error = str(closing_error or "")
                except SshError as error:
                    forward.error = str(error)
                forward.connected = False
                await asyncio.sleep(RETRY_INTERVAL)

    def _accept(self, forward: PortForward, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        """Serve a new client in a task of its own, unless the forward has just been removed."""
        listener = self._listeners.get(forward)
        if listener is None:
            writer.close()
            return
        task = listener.spawn(self._serve(forward, reader, writer))
        task.add_done_callback(lambda _: writer.close())

    async def _serve(self, forward: PortForward, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        """Open a tunnel to the target for one client, and relay its data. A failure is shown in `forward`."""
        try:
            # The time limit covers only the connecting. The stack keeps the tunnel open beyond it.
            async with contextlib.AsyncExitStack() as stack:
                async with self._hold() as pool, asyncio.timeout(CONNECT_TIMEOUT):
                    connection = await self._connect(pool, forward)
                    tunnel = await stack.enter_async_context(connection.open_tunnel(forward.host, forward.port))
                forward.error = ""
                await _relay(forward, tunnel, reader, writer)
        except (SshError, OSError) as error:
            reason = clean(str(error), 200) or "timed out"
            forward.error = f"cannot reach {forward.target}: {reason}"


async def _relay(
    forward: PortForward, tunnel: Tunnel, reader: asyncio.StreamReader, writer: asyncio.StreamWriter
) -> None:
    """Copy data in both directions between a client (`reader`, `writer`) and its tunnel, until that closes."""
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
    direction: Literal["sent", "received"],
) -> None:
    """Copy a stream to its end, and count the bytes in `forward`. Data is `sent` to the target, or `received`."""
    while data := await source.read(_CHUNK):
        try:
            sink.write(data)
            await sink.drain()
        except BrokenPipeError:
            if direction == "received":
                raise
            return  # the target has stopped reading, but its reply may still be on the way

        if direction == "sent":
            forward.sent += len(data)
        else:
            forward.received += len(data)
        # Let other tasks run: neither `read` nor `drain` waits while data is buffered.
        await asyncio.sleep(0)
    sink.write_eof()
