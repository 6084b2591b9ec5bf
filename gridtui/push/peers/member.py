"""The controller's side of one node in a broadcast: the channel to `onnode.sh` and the node's agent.

Messages from nodes are untrusted, and parts of them go into a neighbour's authorized_keys, so they are validated strictly.
"""

from __future__ import annotations

import asyncio
import contextlib
import ipaddress
import re
import time
from collections.abc import Callable
from dataclasses import dataclass
from functools import cache
from importlib import resources

import asyncssh

from ..._base.cancellation import time_limit
from ...errors import SshError
from ...model import Node, clean
from ...ssh import Channel, Connection, portable, preamble, quote
from .agent import FeederAgent
from .payload import RelayError

_MAX_LINE = 4096
"""Bytes."""
MAX_BURST = 2000
"""Lines that a node may send in a burst. A healthy node sends one or two per part."""
_MAX_RATE = 200.0
"""Lines per second allowed after a burst."""
_FORWARD_TIMEOUT = 10.0
"""Seconds for sshd to create the agent's socket."""
_LIFETIME = 6 * 3600
"""Seconds after which a node's script exits unconditionally."""

OnMessage = Callable[["RelayMember", list[str]], None]

_DIRECTORY = re.compile(r"/tmp/gridtui-peers-[A-Za-z0-9]{8}")  # noqa: S108 - made by mktemp(1) there
_USER = re.compile(r"[A-Za-z0-9_][A-Za-z0-9._@-]{0,63}")
# The server command that our rsync options produce. `-e` carries that rsync's capabilities, which cannot be queried otherwise. No other
# letter may precede `e`, which takes the rest as its value: with -l and -K a feeder could write outside `in`.
_SERVER_COMMAND = re.compile(r"rsync --server -We\.[A-Za-z]{0,30} --timeout=30 \. in/")


@dataclass(frozen=True, slots=True)
class ReadyMessage:
    """The content of a node's `ready` message."""

    directory: str
    address: str
    """The local address of the node's SSH connection. Neighbours connect to it and accept logins from it."""
    port: int
    user: str
    has_data: bool
    """Some of the names to be sent already exist at the destination."""
    free: int
    """Bytes."""
    server_command: str
    """The server command that this node's rsync requests from a receiver."""


def parse_ready(fields: list[str]) -> ReadyMessage:
    """Parse the fields of a `ready` message. Raises RelayError."""
    try:
        directory, address, port, user, has_data, free, *argv = fields
        command = " ".join(argv)
        if not _DIRECTORY.fullmatch(directory) or not _USER.fullmatch(user) or not _SERVER_COMMAND.fullmatch(command):
            raise ValueError
        at = ipaddress.ip_address(address)
        if "%" in address:  # a scope ID is valid on one machine only, and ipaddress accepts any text in it
            raise ValueError
        if not (port.isascii() and port.isdigit() and 0 < int(port) < 65536 and free.isascii() and free.isdigit()):
            raise ValueError
    except ValueError:
        raise RelayError(f"unexpected reply from the node: {clean(' '.join(fields), 200)}") from None
    return ReadyMessage(directory, str(at), int(port), user, has_data == "yes", int(free[:18]) * 1024, command)


class RelayMember:
    """A participating node. `on_message` receives the fields of each line, and `["lost", reason]` when the channel ends."""

    def __init__(self, node: Node, number: int, on_message: OnMessage) -> None:
        self.node = node
        self.number = number
        self.agent = FeederAgent()
        self.ready: ReadyMessage | None = None
        self._on_message = on_message
        self._channel: Channel | None = None
        self._ssh: asyncssh.SSHClientConnection | None = None
        self._listener: asyncssh.SSHListener | None = None
        self._forward_lock = asyncio.Lock()
        self._rest = b""
        self._ignored = False
        self._lines = 0.0
        self._since = time.monotonic()
        self.ended = asyncio.Event()

    @property
    def name(self) -> str:
        return self.node.name

    @property
    def prints(self) -> bool:
        """Whether the login shell prints text before a command starts."""
        return self._channel is not None and self._channel.has_preamble

    async def open(
        self, connection: Connection, destination: str, install_command: str, gzip: bool, top_names: list[str]
    ) -> None:
        """Start the node's script. Raises SshError, RelayError."""
        if connection.ssh is None:
            raise RelayError("its login needs the system's ssh")
        self._ssh = connection.ssh
        text = portable(
            load_script(), destination, install_command, "gzip" if gzip else "tar", str(_LIFETIME), *top_names
        )
        self._channel = await connection.open(f"exec {text}", self)

    def host_key(self) -> tuple[str, str, bytes]:
        """Return the verified host key as (algorithms, known_hosts text, wire format). Raises RelayError."""
        key = self._ssh.get_server_host_key() if self._ssh else None
        if key is None:
            raise RelayError("unknown host key")
        kind, blob = key.export_public_key("openssh").decode().split()[:2]
        algorithms = "rsa-sha2-512,rsa-sha2-256" if kind == "ssh-rsa" else kind
        return algorithms, f"{kind} {blob}", key.public_data

    async def forward_agent(self) -> None:
        """Forward the agent to a socket in the node's private directory. Raises RelayError if sshd refuses."""
        assert self._ssh
        assert self.ready
        async with self._forward_lock:  # two receivers may need the agent at the same time
            if self._listener is not None:
                return
            try:
                async with time_limit(_FORWARD_TIMEOUT):
                    self._listener = await self._ssh.start_unix_server(
                        lambda: self.agent.serve, f"{self.ready.directory}/agent", encoding=None
                    )
            except (OSError, asyncssh.Error):
                raise RelayError("sshd does not forward sockets (AllowStreamLocalForwarding)") from None

    def send(self, *fields: str) -> None:
        """Send one command to the node's script."""
        if self._channel and not self.ended.is_set():
            self._channel.write((" ".join(fields) + "\n").encode())

    async def close(self, timeout: float = 5.0) -> None:
        """End the node's script and wait for its cleanup."""
        self.agent.open = False
        if self._channel:
            self._channel.write_eof()
            with contextlib.suppress(TimeoutError):
                async with time_limit(timeout):
                    await self.ended.wait()
            self._channel.close()
        if self._listener is not None:
            self._listener.close()

    # ssh.Receiver

    def received(self, data: bytes) -> None:
        if self._ignored:
            return
        *lines, self._rest = (self._rest + data).split(b"\n")
        if len(self._rest) > _MAX_LINE:
            self._ignore("message too long")
            return
        now = time.monotonic()
        self._lines = max(0.0, self._lines - (now - self._since) * _MAX_RATE) + len(lines)
        self._since = now
        if self._lines > MAX_BURST:
            self._ignore("too many messages")
            return
        for line in lines:
            fields = clean(line, _MAX_LINE).split()
            if fields:
                self._on_message(self, fields)

    def _ignore(self, reason: str) -> None:
        self._ignored = True
        self._rest = b""
        self._on_message(self, ["lost", reason])

    def closed(self, error: SshError | None) -> None:
        self.ended.set()
        stderr = self._channel.stderr.strip() if self._channel else ""
        self._on_message(self, ["lost", str(error) if error else stderr or "the node's script exited early"])


@cache
def load_script() -> str:
    """Return the node's script without comment lines."""
    text = f"after={quote(preamble.FILTER_SCRIPT)}\n"
    text += resources.files(__package__).joinpath("onnode.sh").read_text("utf-8")
    return "\n".join(line for line in text.splitlines() if not line.lstrip().startswith("# ") and line.strip()) + "\n"
