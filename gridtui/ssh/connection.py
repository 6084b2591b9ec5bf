"""The interfaces for running commands on a node, and the code that their implementations share.

A `Connection` leads to one node. Each command on it has a `Channel`, whose output goes to a `Receiver`. There are three
implementations, or "transports": `remote` uses asyncssh, `multiplexed` uses a running OpenSSH master process, and
`local` runs the commands on this machine.

The "preamble" is what the login shell prints before a command begins, such as a greeting from .bashrc.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from contextlib import AbstractAsyncContextManager
from dataclasses import dataclass
from typing import TYPE_CHECKING, NamedTuple, Protocol

from ..errors import Evidence, ShellError, SshError
from ..model import clean
from .preamble import PreambleFilter

if TYPE_CHECKING:
    import asyncssh

FLOOD = 64
"""A command is aborted when its output exceeds the limit by this factor, so that `yes` does not run forever."""

STDERR_TAIL = 4096
"""How many bytes from the end of a channel's standard error are kept, to be shown with an error."""

_MIN_FLOOD_BASE = 1 << 16
"""If the limit is below this many bytes, `FLOOD` multiplies this number instead."""


@dataclass(frozen=True, slots=True)
class Completed:
    """The result of a command.

    `exit_status` follows the shell's `$?`: 128 + n after signal n. It is -1 if the node reported none. The output is
    untrusted: pass it through `model.clean` before display.
    """

    exit_status: int
    stdout: bytes
    stderr: bytes
    truncated: bool = False
    """Whether output beyond the limit was discarded."""
    signal: str = ""
    """The signal that ended the command, without SIG (`TERM`), or "" if none was observed.

    A shared OpenSSH master passes on only the status, and never a signal.
    """


class Receiver(Protocol):
    """Consumes a channel's output. Its methods run in the event loop and must not block.

    If it has a method `received_stderr(data: bytes)`, standard error is streamed to that method.
    """

    def received(self, data: bytes) -> None:
        """Handle a chunk of standard output: up to about 32 kB (64 kB locally), not aligned to lines."""

    def closed(self, error: SshError | None) -> None:
        """Handle the end of the channel. It is called once, after all output.

        `error` is None after an exit or `Channel.close`. It is a ShellError if the account cannot run commands.
        """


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
        """Stop reading the output. One more chunk may arrive.

        The command blocks once SSH's window of 2 MiB is full, or the pipe of a local command.
        """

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
        """The asyncssh connection, or None for other transports. Only it offers SFTP and forwarded sockets."""

    async def run(
        self, command: str, *, input: bytes = b"", timeout: float | None = None, limit: int = 1 << 20
    ) -> Completed:
        """Run a shell command and collect up to `limit` bytes each of stdout and stderr.

        Raises ConnectionLost, or ShellError if no channel is available, the account cannot run commands or `timeout`
        seconds pass.
        """

    async def open(self, command: str, receiver: Receiver) -> Channel:
        """Start a shell command and stream its output to `receiver`. Raises ConnectionLost or ShellError."""

    def open_tunnel(self, host: str, port: int) -> AbstractAsyncContextManager[Tunnel]:
        """Connect from the node to a TCP port, for the duration of an `async with` block.

        Raises OSError with the reason on entry. If the failure is only known later, it raises on exit.
        """

    async def reap_orphans(self, *signals: str) -> bool:
        """End the "orphans": commands that still run although their channels were closed.

        They get `signals`, one after the other, until they end. Returns whether they are confirmed to be gone.
        """

    async def closed(self) -> SshError | None:
        """Wait until the connection ends. Returns the cause, or None after `close`."""

    async def close(self) -> None:
        """Close the connection and all its channels. Idempotent."""


async def run_command(
    connection: Connection, where: str, node: str, command: str, input: bytes, timeout: float | None, limit: int
) -> Completed:
    """Run a command and collect its output. This implements `Connection.run` with `Connection.open`.

    For errors, `where` names the login (`user@host`), and `node` is the node's name.
    """
    output = OutputCollector(limit)
    try:
        async with asyncio.timeout(timeout):
            channel = await connection.open(command, output)
            output.stop = channel.abort  # until now, `stop` did nothing
            channel.write(input)
            channel.write_eof()
            error = await output.ended
    except TimeoutError:
        stderr_tail = clean(bytes(output.stderr[-STDERR_TAIL:]))
        evidence = Evidence(node, clean(command, 500), exit_status=None, stderr=stderr_tail)
        raise ShellError(f"{where}: the command did not end within {timeout:g} s", evidence=evidence) from None
    finally:
        output.stop()  # aborts the channel, which a timeout or a cancellation has left open

    if error:
        raise error
    status = -1 if channel.exit_status is None else channel.exit_status
    return Completed(status, bytes(output.stdout), bytes(output.stderr), output.truncated, channel.signal)


class OutputCollector:
    """A receiver that stores up to `limit` bytes of each output, and discards the rest.

    It calls `stop` if the command prints far more than that (see `FLOOD`).
    """

    def __init__(self, limit: int) -> None:
        self.stdout = bytearray()
        self.stderr = bytearray()
        self.truncated = False
        self.stop: Callable[[], None] = lambda: None
        self.ended: asyncio.Future[SshError | None] = asyncio.get_running_loop().create_future()
        self._limit = limit
        self._bytes_until_flood = FLOOD * max(limit, _MIN_FLOOD_BASE)

    def received(self, data: bytes) -> None:
        self._append(self.stdout, data)

    def received_stderr(self, data: bytes) -> None:
        self._append(self.stderr, data)

    def closed(self, error: SshError | None) -> None:
        if not self.ended.done():
            self.ended.set_result(error)

    def _append(self, buffer: bytearray, data: bytes) -> None:
        """Add as much of `data` to `buffer` as the limit allows. Stop a command that prints far more than that."""
        self._bytes_until_flood -= len(data)
        free = self._limit - len(buffer)
        if len(data) > free:
            self.truncated = True
            data = data[: max(0, free)]
            if self._bytes_until_flood < 0:
                self.stop()
        buffer += data


class BaseChannel:
    """The part of a `Channel` that all transports share: delivering output, and waiting until input can be written."""

    def __init__(self, receiver: Receiver) -> None:
        self.exit_status: int | None = None
        self.signal = ""
        self._receiver: Receiver | None = receiver
        self._stderr = bytearray()
        self._stdout_filter = PreambleFilter()
        self._stderr_filter = PreambleFilter()
        self._closing = False
        """Whether we have closed the channel from this side."""
        self._writable = asyncio.Event()
        self._writable.set()

    @property
    def stderr(self) -> str:
        return clean(bytes(self._stderr))

    @property
    def has_preamble(self) -> bool:
        return self._stdout_filter.has_marker and bool(self._stdout_filter.before)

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
        """Pass output to the receiver. `is_error` means that it is from standard error.

        If the receiver has no method for standard error, only the tail is kept, for the property `stderr`.
        """
        if not is_error:
            if self._receiver:
                self._receiver.received(data)
            return

        on_stderr = getattr(self._receiver, "received_stderr", None)
        if on_stderr:
            on_stderr(data)
        else:
            self._stderr += data
            del self._stderr[:-STDERR_TAIL]
