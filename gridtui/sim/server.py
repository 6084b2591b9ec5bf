"""The SSH servers of simulated nodes, including outages. Replies come from `commands`.

Each node has its own address (127.77.x.y), socket and host key; a shared key would hide bugs in host key checks. Client
input is never executed, forwarded or opened. The shell and the ports are imitations, and there is no SFTP or agent.
"""

from __future__ import annotations

import asyncio
import errno
import functools
import logging
import random
import socket
import time
from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager, suppress
from pathlib import Path

import asyncssh

from .._base import descriptors
from .._base.compat import renamed_members
from ..ssh import preamble
from ..ssh.patches import disable_ignore_packets, disable_packet_log
from . import files as files
from .commands import CommandHandler, create_handler
from .custom import parse_sudo
from .machine import Machine
from .population import USER, NodeProfile, SimFault, generate_population
from .terminal import LOGIN_SHELL

CYCLE = (40.0, 20.0)
"""Seconds that the rebooting node is up and down."""
_OUTAGE_UP_FACTOR = 3
_OUTAGE_DOWN_FACTOR = 1.5
"""A site with outages stays up, and down, this many times longer than the rebooting node."""
_BACKLOG = 128
_PORTS_TRIED = 20
_MARK = f"{preamble.MARK}\n".encode()
"""The line that the client may ask for, to tell the output of a command from that of the login's startup files."""


class SimChannel(asyncssh.SSHServerSession[bytes]):
    """Connects one SSH channel to a `CommandHandler`. asyncssh calls the public methods."""

    def __init__(self, machine: Machine) -> None:
        self._machine = machine
        self._handler: CommandHandler | None = None
        self._channel: asyncssh.SSHServerChannel[bytes] | None = None
        self._first_output = b""
        self._first_stderr = b""
        """The markers that the client expects on each output before the command starts."""
        self._blocked = False
        """Whether the client has stopped reading."""
        self._last_reply_at = 0.0
        """When the latest delayed reply is due, on the loop's clock."""
        self._timer: asyncio.TimerHandle | None = None

    def connection_made(self, chan: asyncssh.SSHServerChannel[bytes]) -> None:
        self._channel = chan
        disable_packet_log(chan)

    def shell_requested(self) -> bool:
        return self._has_terminal() and self.exec_requested(LOGIN_SHELL)

    def exec_requested(self, command: str) -> bool:
        command = self._take_marker(command)
        user = USER
        if sudo := parse_sudo(command):  # it needs no password
            self._first_stderr += sudo.marker.encode()
            command = self._take_marker(sudo.command)
            user = "root"
        self._handler = create_handler(command, self._machine, user, self._has_terminal())
        return True

    def _has_terminal(self) -> bool:
        return self._channel is not None and self._channel.get_terminal_type() is not None

    def _take_marker(self, command: str) -> str:
        """Return the command without the part that prints `_MARK`. `session_started` prints that instead."""
        plain = preamble.remove_marker(command)
        if plain != command:
            self._first_output += _MARK
            self._first_stderr += _MARK
        return plain

    def session_started(self) -> None:
        if self._channel:
            self._channel.write(self._first_output)
            self._channel.write_stderr(self._first_stderr)
        self.data_received(b"", datatype=None)  # lets the handler send its first output

    def data_received(self, data: bytes, datatype: asyncssh.DataType) -> None:
        if self._handler is None:
            return
        # Replies must not pile up while the client does not read. Some handlers, such as the one for samples, may drop
        # their requests. For the other handlers, `pause_writing` stops the input.
        if self._blocked and self._handler.drops_requests:
            return
        self._answer(self._handler.feed(data), self._handler)

    def eof_received(self) -> bool:
        if self._handler is None:
            return False
        self._answer(self._handler.end_input(), self._handler)
        return True  # keep the channel open for a slow node's delayed reply

    def pause_writing(self) -> None:
        self._blocked = True
        if self._channel and self._handler and not self._handler.drops_requests:
            self._channel.pause_reading()

    def resume_writing(self) -> None:
        self._blocked = False
        if self._channel:
            self._channel.resume_reading()

    def connection_lost(self, exc: Exception | None) -> None:
        if self._timer:
            self._timer.cancel()
        if self._handler:
            self._handler.end_input()
        self._channel = None
        self._handler = None

    def _on_timer(self) -> None:
        self._timer = None
        self.data_received(b"", datatype=None)

    def _answer(self, answer: bytes, handler: CommandHandler) -> None:
        """Send a handler's output, and its exit status if it has ended. A slow node sends them after a delay."""
        status = handler.status
        stderr = handler.stderr
        self._set_timer(handler.wake_at)
        latency = self._machine.latency
        if not latency:
            self._send(answer, stderr, status)
            return

        # Delay replies without reordering them.
        loop = asyncio.get_running_loop()
        delay = min(5 * latency, random.expovariate(1 / latency))  # random, with `latency` as its mean
        # The loop runs two timers of the same time in any order, so each reply is strictly later than the last.
        self._last_reply_at = max(self._last_reply_at + 1e-6, loop.time() + delay)
        loop.call_at(self._last_reply_at, self._send, answer, stderr, status)

    def _set_timer(self, wake_at: float | None) -> None:
        """Replace the timer with one that feeds the handler at this wall-clock time, or with none."""
        if self._timer:
            self._timer.cancel()
            self._timer = None
        if wake_at is not None:
            # Add 1 ms: the loop's clock and the wall clock differ slightly, and the timer must not fire early.
            delay = max(0.0, wake_at - time.time()) + 0.001
            self._timer = asyncio.get_running_loop().call_later(delay, self._on_timer)

    def _send(self, answer: bytes, stderr: bytes, status: int | None) -> None:
        channel = self._channel
        if channel is None or channel.is_closing():
            return
        if answer:
            channel.write(answer)
        if status is not None:
            if stderr:
                channel.write_stderr(stderr)
            channel.exit(status)


class SimWebPage(asyncssh.SSHTCPSession[bytes]):
    """The far end of a port forward. It answers any request with one line of text, as a web server would."""

    def __init__(self, text: str) -> None:
        self._text = text
        self._channel: asyncssh.SSHTCPChannel[bytes] | None = None

    def connection_made(self, chan: asyncssh.SSHTCPChannel[bytes]) -> None:
        self._channel = chan

    def data_received(self, data: bytes, datatype: asyncssh.DataType) -> None:
        if self._channel is None or self._channel.is_closing():
            return
        head = f"HTTP/1.0 200 OK\r\nContent-Type: text/plain\r\nContent-Length: {len(self._text)}\r\n\r\n"
        self._channel.write((head + self._text).encode())
        self._channel.close()


class SimConnection(asyncssh.SSHServer):
    """One connection to a node."""

    def __init__(self, host: SimHost) -> None:
        self._host = host
        self._connection: asyncssh.SSHServerConnection | None = None

    def connection_made(self, conn: asyncssh.SSHServerConnection) -> None:
        self._connection = conn
        self._host.connections.add(conn)

    def auth_completed(self) -> None:
        # asyncssh sends extra SSH_MSG_IGNORE packets, and OpenSSH does not. With them, a benchmark would measure the
        # simulator.
        disable_ignore_packets(self._connection)

    def connection_lost(self, exc: Exception | None) -> None:
        if self._connection:
            self._host.connections.discard(self._connection)

    def begin_auth(self, username: str) -> bool:
        return True

    def session_requested(self) -> tuple[asyncssh.SSHServerChannel[bytes], SimChannel]:
        assert self._connection
        return self._connection.create_server_channel(encoding=None), SimChannel(self._host.machine)

    def connection_requested(self, dest_host: str, dest_port: int, orig_host: str, orig_port: int) -> SimWebPage:
        """Answer the client of a port forward. Only the node's own ports exist."""
        if dest_host not in ("localhost", "127.0.0.1"):
            raise asyncssh.ChannelOpenError(
                asyncssh.OPEN_CONNECT_FAILED, "the demo simulates only the node's own ports"
            )
        return SimWebPage(f"This is port {dest_port} of {self._host.machine.profile.name}, a simulated node.\n")


class SimHost:
    """One node's server. `up` and `down` can be called repeatedly."""

    def __init__(
        self, endpoint: files.SimEndpoint, machine: Machine, options: asyncssh.SSHServerConnectionOptions
    ) -> None:
        self.endpoint = endpoint
        self.machine = machine
        self.connections: set[asyncssh.SSHServerConnection] = set()
        self._options = options
        self._acceptor: asyncssh.SSHAcceptor | None = None

    async def up(self, sock: socket.socket | None = None) -> None:
        """Listen on `sock`, or else on a new socket at the node's address. Raises OSError if the address is taken."""
        self._acceptor = await asyncssh.listen(
            sock=sock or _bind(self.endpoint.host, self.endpoint.port),
            options=self._options,
            server_host_keys=[self.endpoint.key],
            server_factory=functools.partial(SimConnection, self),
            backlog=_BACKLOG,
        )

    def down(self) -> None:
        """Stop listening and drop every connection, as a power cut does."""
        if self._acceptor:
            self._acceptor.close()
            self._acceptor = None
        for connection in tuple(self.connections):
            connection.abort()


@renamed_members(people="profiles")
class Simulation:
    """The running servers of all simulated nodes."""

    def __init__(self, hosts: Sequence[SimHost], folder: files.SimFiles) -> None:
        self.hosts = hosts
        self.folder = folder

    @property
    def profiles(self) -> tuple[NodeProfile, ...]:
        return tuple(host.endpoint.profile for host in self.hosts)

    async def cycle(self, hosts: Sequence[SimHost], alive: float, dead: float) -> None:
        """Reboot `hosts` together, again and again. They are up for `alive` seconds, and then down for `dead`."""
        while True:
            await asyncio.sleep(alive)
            for host in hosts:
                host.down()
            await asyncio.sleep(dead)
            for host in hosts:
                host.machine.boot(time.time())
                # If another process took the port, the node stays down for another cycle.
                with suppress(OSError):
                    await host.up()


@asynccontextmanager
async def serve(
    nodes: int,
    folder: Path,
    *,
    seed: int = 0,
    calm: bool = False,
    with_local: bool = False,
    cycle: tuple[float, float] = CYCLE,
) -> AsyncIterator[Simulation]:
    """Serve `nodes` simulated nodes on the running loop for the duration of the context.

    The inventory and the keys are written to `folder` before the context is entered. The nodes are generated from
    `seed`, and with `calm` they have no faults. With `with_local`, the inventory also lists this machine. One node
    reboots again and again, and `cycle` is its seconds up and down.

    Raises ValueError for an invalid node count, and OSError if ports, descriptors or the directory are unavailable.
    """
    profiles = generate_population(nodes, seed, calm)
    descriptors.raise_limit()  # each node and each connection needs an open file
    logging.getLogger("asyncssh").setLevel(logging.CRITICAL)
    login = asyncssh.generate_private_key("ssh-ed25519", comment="gridtui simulation")
    options = await _build_server_options(login)

    now = time.time()
    sockets = _listen_all([profile.address for profile in profiles])
    hosts: list[SimHost] = []
    tasks: list[asyncio.Task[None]] = []
    try:
        for profile, sock in zip(profiles, sockets, strict=True):
            address, port = sock.getsockname()
            host_key = asyncssh.generate_private_key("ssh-ed25519")
            host = SimHost(files.SimEndpoint(profile, address, port, host_key), Machine(profile, seed, now), options)
            hosts.append(host)
            await host.up(sock)
        written = files.write(folder, [host.endpoint for host in hosts], login, with_local)
        simulation = Simulation(hosts, written)
        tasks = _start_outages(simulation, cycle)
        yield simulation
    finally:
        for task in tasks:
            task.cancel()
        for sock in sockets[len(hosts) :]:  # those that no host has taken over
            sock.close()
        for host in hosts:
            host.down()
        await asyncio.gather(*tasks, return_exceptions=True)


async def _build_server_options(login: asyncssh.SSHKey) -> asyncssh.SSHServerConnectionOptions:
    """Return the options that all nodes share. They accept only the key `login`."""
    public_key = login.export_public_key("openssh").decode()
    options: asyncssh.SSHServerConnectionOptions = await asyncssh.SSHServerConnectionOptions.construct(
        authorized_client_keys=asyncssh.import_authorized_keys(public_key),
        server_host_keys=[asyncssh.generate_private_key("ssh-ed25519")],  # overridden by each node's own
        server_version="OpenSSH_9.2p1 gridtui-simulated",
        encryption_algs=[
            "aes128-gcm@openssh.com",
            "aes256-gcm@openssh.com",
            "chacha20-poly1305@openssh.com",
        ],
        compression_algs=["none"],
        gss_host=None,
        password_auth=False,
        kbdint_auth=False,
        agent_forwarding=False,
        x11_forwarding=False,
        allow_scp=False,
        login_timeout=30,
        max_startups=None,  # all nodes would share one limit
    )
    return options


def _start_outages(simulation: Simulation, cycle: tuple[float, float]) -> list[asyncio.Task[None]]:
    """Start the tasks that periodically take down the rebooting node, and the site with outages."""
    up, down = cycle
    tasks = []
    rebooting = [host for host in simulation.hosts if SimFault.DIES in host.endpoint.profile.faults]
    if rebooting:
        tasks.append(asyncio.create_task(simulation.cycle(rebooting, up, down)))

    site_faults = {SimFault.OUTAGE, SimFault.BEHIND}  # the site's gateway, and the nodes behind it
    site = [host for host in simulation.hosts if host.endpoint.profile.faults & site_faults]
    if site:
        tasks.append(asyncio.create_task(simulation.cycle(site, up * _OUTAGE_UP_FACTOR, down * _OUTAGE_DOWN_FACTOR)))
    return tasks


def _listen_all(addresses: Sequence[str]) -> list[socket.socket]:
    """Bind all addresses to one free port. If only 127.0.0.1 exists, use one port per node. Raises OSError."""
    tries_left = _PORTS_TRIED
    while True:
        tries_left -= 1
        try:
            return _bind_to_same_port(addresses)
        except OSError as error:
            if error.errno == errno.EADDRNOTAVAIL:
                return [_bind("127.0.0.1", 0) for _ in addresses]  # port 0 lets the kernel choose
            # The port of the first address may be taken on another one. Then try a new port.
            if error.errno != errno.EADDRINUSE or not tries_left:
                raise


def _bind_to_same_port(addresses: Sequence[str]) -> list[socket.socket]:
    """Bind the first address to a free port, and the others to that port. On OSError, all sockets are closed."""
    sockets: list[socket.socket] = []
    port = 0  # lets the kernel choose
    try:
        for address in addresses:
            sockets.append(_bind(address, port))
            _, port = sockets[0].getsockname()
    except OSError:
        for sock in sockets:
            sock.close()
        raise
    return sockets


def _bind(address: str, port: int) -> socket.socket:
    sock = socket.socket(socket.AF_INET, socket.SOCK_STREAM)
    try:
        sock.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        sock.setblocking(False)
        sock.bind((address, port))
    except OSError:
        sock.close()
        raise
    return sock
