"""The connection and channel interfaces, and the code that their SSH and local implementations share."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from contextlib import AbstractAsyncContextManager
from dataclasses import dataclass
from typing import TYPE_CHECKING, NamedTuple, Protocol

from .._base.cancellation import time_limit
from ..errors import Evidence, ShellError, SshError
from ..model import clean
from .preamble import PreambleFilter

if TYPE_CHECKING:
    import asyncssh

FLOOD = 64
"""A command is aborted when its output exceeds the limit by this factor, so that `yes` does not run forever."""

STDERR_TAIL = 4096
"""Bytes of a channel's standard error to store as evidence."""


@dataclass(frozen=True, slots=True)
class Completed:
    """The result of a command.

    `exit_status` follows the shell's `$?`: 128 + n after signal n. It is -1 if the node reported none. The output is untrusted: pass it
    through `model.clean` before display.
    """

    exit_status: int
    stdout: bytes
    stderr: bytes
    truncated: bool = False
    """Whether output beyond the limit was discarded."""
    signal: str = ""
    """The signal that ended it, without SIG (`TERM`), or '' if none was observed. A shared master passes on only the status."""


class Receiver(Protocol):
    """Consumes a channel's output. Its methods run in the event loop and must not block.

    If it has a method `received_stderr(data: bytes)`, standard error is streamed to that method.
    """

    def received(self, data: bytes) -> None:
        """Handle a chunk of standard output: up to about 32 kB (64 kB locally), not aligned to lines."""

    def closed(self, error: SshError | None) -> None:
        """Called once, last. `error` is None after an exit or `Channel.close`, and ShellError if the account cannot run commands."""


class Channel(Protocol):
    """A running command."""

    @property
    def exit_status(self) -> int | None:
        """As `Completed.exit_status`; None while it runs."""

    @property
    def stderr(self) -> str:
        """The sanitised tail of standard error. Empty if the receiver consumes standard error."""

    @property
    def signal(self) -> str:
        """As `Completed.signal`."""

    @property
    def has_preamble(self) -> bool:
        """Whether the login shell printed something on standard output before the command began."""

    def write(self, data: bytes) -> None:
        """Buffer data for standard input. Does nothing after the command has ended."""

    async def drain(self) -> None:
        """Wait until most buffered input is sent or the command has ended."""

    def write_eof(self) -> None:
        """Close standard input."""

    def kill(self, signal: str) -> None:
        """Signal the command's process group (`TERM`, `KILL`) and keep the channel open.

        OpenSSH supports this since 7.9, except for root logins, and sends no confirmation (RFC 4254, 6.9).
        """

    def pause(self) -> None:
        """Stop reading. The command blocks once the window (2 MiB; locally the pipe) is full. One more chunk may arrive."""

    def resume(self) -> None:
        """Resume reading."""

    def close(self) -> None:
        """Close the channel. The command gets EOF on its input, and `closed(None)` follows."""

    def abort(self) -> None:
        """Like `close`, but input that is not yet sent may be discarded."""


class Tunnel(NamedTuple):
    """A TCP connection that a node has opened for us."""

    reader: asyncio.StreamReader | asyncssh.SSHReader[bytes]
    writer: asyncio.StreamWriter | asyncssh.SSHWriter[bytes]
    wait_closed: Callable[[], Awaitable[None]]


class Connection(Protocol):
    """An open connection to a node, shared by all users of the pool."""

    @property
    def is_open(self) -> bool:
        """Whether a command could be started now."""

    @property
    def login_seconds(self) -> float:
        """How long the login took, TCP included; 0 for the local transport."""

    @property
    def ssh(self) -> asyncssh.SSHClientConnection | None:
        """For SFTP and forwarded sockets, which only asyncssh offers."""

    async def run(
        self, command: str, *, input: bytes = b"", timeout: float | None = None, limit: int = 1 << 20
    ) -> Completed:
        """Run a shell command and collect up to `limit` bytes each of stdout and stderr.

        Raises ConnectionLost, or ShellError if no channel is available, the account cannot run commands or `timeout` seconds pass.
        """

    async def open(self, command: str, receiver: Receiver) -> Channel:
        """Start a shell command and stream its output to `receiver`. Raises ConnectionLost or ShellError."""

    def open_tunnel(self, host: str, port: int) -> AbstractAsyncContextManager[Tunnel]:
        """Connect from the node to a port. Raises OSError with the reason, on entry or, if it is only known then, on exit."""

    async def reap_orphans(self, *signals: str) -> bool:
        """End the commands whose channels were closed, sending `signals` in turn if necessary. Return whether they are confirmed gone."""

    async def closed(self) -> SshError | None:
        """Wait until the connection ends. Returns the cause, or None after `close`."""

    async def close(self) -> None:
        """Close the connection and all its channels. Idempotent."""


async def run_command(
    connection: Connection, where: str, node: str, command: str, input: bytes, timeout: float | None, limit: int
) -> Completed:
    """Implement `Connection.run` with `Connection.open`."""
    output = OutputCollector(limit)
    try:
        async with time_limit(timeout):
            channel = await connection.open(command, output)
            output.stop = channel.abort
            channel.write(input)
            channel.write_eof()
            error = await output.ended
    except TimeoutError:
        evidence = Evidence(node, clean(command, 500), None, clean(bytes(output.stderr[-STDERR_TAIL:])))
        raise ShellError(f"{where}: the command did not end within {timeout:g} s", evidence=evidence) from None
    finally:
        output.stop()
    if error:
        raise error
    status = -1 if channel.exit_status is None else channel.exit_status
    return Completed(status, bytes(output.stdout), bytes(output.stderr), output.truncated, channel.signal)


class OutputCollector:
    """A receiver that stores up to `limit` bytes per stream, discards the rest, and calls `stop` on a flood."""

    def __init__(self, limit: int) -> None:
        self.stdout = bytearray()
        self.stderr = bytearray()
        self.truncated = False
        self.stop: Callable[[], None] = lambda: None
        self.ended: asyncio.Future[SshError | None] = asyncio.get_running_loop().create_future()
        self._limit = limit
        self._left = FLOOD * max(limit, 1 << 16)

    def received(self, data: bytes) -> None:
        self._append(self.stdout, data)

    def received_stderr(self, data: bytes) -> None:
        self._append(self.stderr, data)

    def closed(self, error: SshError | None) -> None:
        if not self.ended.done():
            self.ended.set_result(error)

    def _append(self, buffer: bytearray, data: bytes) -> None:
        self._left -= len(data)
        free = self._limit - len(buffer)
        if len(data) > free:
            self.truncated = True
            data = data[: max(0, free)]
            if self._left < 0:
                self.stop()
        buffer += data


class BaseChannel:
    """Output delivery and flow control for both transports."""

    def __init__(self, receiver: Receiver) -> None:
        self.exit_status: int | None = None
        self.signal = ""
        self._receiver: Receiver | None = receiver
        self._stderr = bytearray()
        self._filters = PreambleFilter(), PreambleFilter()
        """For standard output and standard error."""
        self._closing = False
        self._writable = asyncio.Event()
        self._writable.set()

    @property
    def stderr(self) -> str:
        return clean(bytes(self._stderr))

    @property
    def has_preamble(self) -> bool:
        return self._filters[0].has_marker and bool(self._filters[0].before)

    async def drain(self) -> None:
        await self._writable.wait()

    def detach(self) -> None:
        """Stop calling the receiver."""
        self._receiver = None

    def pause_writing(self) -> None:
        self._writable.clear()

    def resume_writing(self) -> None:
        self._writable.set()

    def _deliver(self, data: bytes, is_error: bool) -> None:
        if not is_error:
            if self._receiver:
                self._receiver.received(data)
        elif on_stderr := getattr(self._receiver, "received_stderr", None):
            on_stderr(data)
        else:
            self._stderr += data
            del self._stderr[:-STDERR_TAIL]
