"""The controller's side of one node in a broadcast: the channel to `onnode.sh`, and the node's agent.

The agent holds the key with which the node logs in to a receiver, which is a neighbour that it sends data to. Messages
from nodes are untrusted, and parts of them go into a neighbour's authorized_keys, so they are validated strictly.
"""

from __future__ import annotations

import asyncio
import contextlib
import ipaddress
import re
import time
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path

import asyncssh

from ..._base.scripts import read_stripped_script
from ...errors import SshError
from ...model import Node, clean
from ...ssh import Channel, Connection, portable, preamble, quote
from .agent import FeederAgent
from .payload import RelayError

_SCRIPT = Path(__file__).with_name("onnode.sh")
_MAX_LINE = 4096
"""Bytes in one message from a node."""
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
# The server command that our rsync options produce. `-e` carries that rsync's capabilities, which cannot be queried
# otherwise. No other letter may precede `e`, which takes the rest as its value: with -l and -K, the sending node could
# write outside `in`.
_SERVER_COMMAND = re.compile(r"rsync --server -We\.[A-Za-z]{0,30} --timeout=30 \. in/")


@dataclass(frozen=True, slots=True)
class ReadyMessage:
    """The content of a node's `ready` message."""

    directory: str
    """The script's private directory in /tmp."""
    address: str
    """The local address of the node's SSH connection. Neighbours connect to it and accept logins from it."""
    port: int
    user: str
    has_data: bool
    """Some of the names to be sent already exist at the destination."""
    free: int
    """Free bytes on the file system of the destination."""
    server_command: str
    """The server command that this node's rsync requests from a receiver."""


def parse_ready(fields: list[str]) -> ReadyMessage:
    """Parse the fields that follow the word `ready` in a node's message. Raises RelayError."""
    try:
        return _parse_ready_fields(fields)
    except ValueError:
        text = clean(" ".join(fields), 200)
        raise RelayError(f"unexpected reply from the node: {text}") from None


def _parse_ready_fields(fields: list[str]) -> ReadyMessage:
    """Validate and convert the fields of a `ready` message. Raises ValueError."""
    directory, address, port, user, has_data, free_kib, *command_words = fields
    server_command = " ".join(command_words)
    is_valid = (
        _DIRECTORY.fullmatch(directory)
        and _USER.fullmatch(user)
        and _SERVER_COMMAND.fullmatch(server_command)
        and "%" not in address  # a scope ID is valid on one machine only, and ipaddress accepts any text in it
        and is_digits(port)
        and 0 < int(port) < 65536
        and is_digits(free_kib)
    )
    if not is_valid:
        raise ValueError

    return ReadyMessage(
        directory=directory,
        address=str(ipaddress.ip_address(address)),
        port=int(port),
        user=user,
        has_data=has_data == "yes",
        free=int(free_kib[:18]) * 1024,  # 18 digits are more than any disk has
        server_command=server_command,
    )


def is_digits(text: str) -> bool:
    """Whether a field of a message consists of the digits 0 to 9. `str.isdigit` alone accepts other scripts too."""
    return text.isascii() and text.isdigit()


def is_small_number(text: str) -> bool:
    """Whether a field of a message is a number of at most nine digits."""
    return is_digits(text) and len(text) < 10


class RelayMember:
    """A node that takes part in a broadcast. `number` identifies it in the commands for other nodes.

    `on_message` receives the fields of each line that the node prints, and `["lost", reason]` when the channel ends.
    """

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
        """The start of a line whose newline has not arrived yet."""
        self._ignored = False
        """Whether the node has misbehaved, so that its further output is dropped."""
        self._recent_lines = 0.0
        """The number of lines that the node has sent beyond `_MAX_RATE`."""
        self._last_received_at = time.monotonic()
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
        """Start the node's script. Raises SshError, RelayError.

        `install_command` is the shell text that will move the unpacked files to the path `destination`.

        `gzip` says whether the archive is compressed. The node reports whether one of the `top_names` already exists at
        the destination.
        """
        if connection.ssh is None:  # only a connection of asyncssh can forward the agent's socket
            raise RelayError("its login needs the system's ssh")
        self._ssh = connection.ssh
        archive_format = "gzip" if gzip else "tar"
        script_arguments = (destination, install_command, archive_format, str(_LIFETIME), *top_names)
        command = portable(load_script(), *script_arguments)  # runs the script with sh, whatever the login shell is
        self._channel = await connection.open(f"exec {command}", self)  # it calls our `received` and `closed`

    def host_key(self) -> tuple[str, str, bytes]:
        """Return the host key that our own login has verified, in three forms. Raises RelayError.

        They are the value for ssh's HostKeyAlgorithms, the text `TYPE BASE64` for known_hosts, and the key's bytes as
        they appear in SSH messages.
        """
        key = self._ssh.get_server_host_key() if self._ssh else None
        if key is None:
            raise RelayError("unknown host key")
        kind, blob = key.export_public_key("openssh").decode().split()[:2]
        # An RSA key has the type ssh-rsa, but the signature algorithm of that name uses SHA-1.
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
                async with asyncio.timeout(_FORWARD_TIMEOUT):
                    # asyncssh calls the lambda for each client of the socket, and expects that client's handler.
                    self._listener = await self._ssh.start_unix_server(
                        lambda: self.agent.serve, f"{self.ready.directory}/agent", encoding=None
                    )
            except OSError, asyncssh.Error:
                raise RelayError("sshd does not forward sockets (AllowStreamLocalForwarding)") from None

    def send(self, *fields: str) -> None:
        """Send one command to the node's script."""
        if self._channel and not self.ended.is_set():
            self._channel.write((" ".join(fields) + "\n").encode())

    async def close(self, timeout: float = 5.0) -> None:
        """End the node's script and wait for its cleanup."""
        self.agent.open = False  # it signs no more logins
        if self._channel:
            self._channel.write_eof()  # the script exits at the end of its input
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(timeout):
                    await self.ended.wait()
            self._channel.close()
        if self._listener is not None:
            self._listener.close()

    # The channel calls `received` and `closed`, as the protocol `ssh.Receiver` defines.

    def received(self, data: bytes) -> None:
        """Pass each complete line to `on_message`. A node that sends too much counts as lost."""
        if self._ignored:
            return
        *lines, self._rest = (self._rest + data).split(b"\n")
        if len(self._rest) > _MAX_LINE:
            self._ignore("message too long")
            return

        # Limit the rate of lines: each one raises a counter, which falls by `_MAX_RATE` per second.
        now = time.monotonic()
        allowed_meanwhile = (now - self._last_received_at) * _MAX_RATE
        self._recent_lines = max(0.0, self._recent_lines - allowed_meanwhile) + len(lines)
        self._last_received_at = now
        if self._recent_lines > MAX_BURST:
            self._ignore("too many messages")
            return

        for line in lines:
            fields = clean(line, _MAX_LINE).split()
            if fields:
                self._on_message(self, fields)

    def _ignore(self, reason: str) -> None:
        """Report the node as lost, and drop all of its further output."""
        self._ignored = True
        self._rest = b""
        self._on_message(self, ["lost", reason])

    def closed(self, error: SshError | None) -> None:
        """Report the node as lost, because its channel has ended."""
        self.ended.set()
        stderr = self._channel.stderr.strip() if self._channel else ""
        if error:
            self._on_message(self, ["lost", str(error)])
        else:
            self._on_message(self, ["lost", stderr or "the node's script exited early"])


def load_script() -> str:
    """Return the text of onnode.sh without comment lines, after the variable that it needs."""
    return f"preamble_filter={quote(preamble.FILTER_SCRIPT)}\n" + read_stripped_script(_SCRIPT)
