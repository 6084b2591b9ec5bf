"""An authenticated paramiko connection that runs commands with time and size limits.

paramiko reads through a "wire" (`LimitedStream`), which cuts the connection once the server has used up a "budget" of
bytes. A command "floods" if it prints `FLOOD` times more than is kept. The "preamble" is what a login shell prints
before a command starts. `add_marker` makes the command print a marker first, and a `PreambleFilter` drops all up to it.
"""

from __future__ import annotations

import threading
import time
from collections.abc import Callable, Sequence
from contextlib import suppress
from typing import TYPE_CHECKING, Self

import paramiko

from ..errors import Cause, ConnectionLost, Evidence, ShellError
from ..model import clean
from ..ssh import preamble
from ..ssh.connection import FLOOD, Completed
from ..ssh.route import Route
from .model import PresentedHostKey
from .transport import LimitedStream

if TYPE_CHECKING:
    from .keys import ControllerKey

_CHUNK = 32768
"""Bytes that are read at once."""
_NO_STATUS = -1
"""paramiko's exit status for a command that has not reported one."""
_WINDOW = 8 << 20
"""Bytes that may be in flight when a command is cut off; larger than paramiko's window."""
_POLL_INTERVAL = 0.5
"""Seconds between checks that the connection is alive."""
CHANNEL_TIMEOUT = 10.0
"""Seconds for a channel to open, and for an exit status after the end of output."""
TRANSPORT_ERRORS = (paramiko.SSHException, EOFError, OSError)


StderrHandler = Callable[[paramiko.Channel, bytes], bytes]
"""Answers a password prompt in a chunk of standard error, and returns the part that is the command's own output."""


def run_command(
    contact: LoginConnection,
    command: str,
    *,
    input: bytes = b"",
    timeout: float = 60.0,
    limit: int = 1 << 20,
    on_stderr: StderrHandler | None = None,
) -> Completed:
    """Run a shell command on the connection `contact`. Raises ConnectionLost, or ShellError (no channel, timeout).

    The first `limit` bytes of each output are kept. With `on_stderr`, standard input stays open until the handler
    closes it.
    """
    deadline = time.monotonic() + timeout
    # We stop reading a command that floods. The budget also covers what is still on its way then.
    contact.wire.budget = limit * FLOOD + _WINDOW
    try:
        channel = contact.transport.open_session(timeout=min(CHANNEL_TIMEOUT, timeout))
    except TRANSPORT_ERRORS as error:
        if not contact.is_open:
            raise _connection_lost(contact.where, error) from None
        reason = clean(str(error), 200)
        raise ShellError(f"{contact.where}: cannot open a channel: {reason}") from None

    try:
        return _RunningCommand(channel, contact, limit, on_stderr).finish(command, input, deadline, timeout)
    except TRANSPORT_ERRORS as error:
        raise _connection_lost(contact.where, error) from None
    finally:
        with suppress(*TRANSPORT_ERRORS):
            channel.close()


def _connection_lost(where: str, error: Exception) -> ConnectionLost:
    text = clean(str(error) or type(error).__name__, 200)
    return ConnectionLost(f"{where}: connection lost: {text}", evidence=Evidence(stderr=text))


class _OutputEvent(threading.Event):
    """An event that is set when a channel has output on either stream, or has ended.

    It replaces `Channel.fileno`, whose pipe paramiko's thread may write to just after `close`. That race breaks the
    connection, or writes a byte to a reused file descriptor.
    """

    def __init__(self, channel: paramiko.Channel) -> None:
        super().__init__()
        channel.in_buffer.set_event(self)
        channel.in_stderr_buffer.set_event(self)

    def clear(self) -> None:
        """Ignore paramiko's call: one stream being empty says nothing about the other."""

    def wait_and_reset(self, timeout: float) -> None:
        """Wait up to `timeout` seconds, then reset the event."""
        self.wait(timeout)
        super().clear()


class _RunningCommand:
    """One command on an open channel. It keeps the first `limit` bytes of the output, and of the error output."""

    def __init__(
        self, channel: paramiko.Channel, contact: LoginConnection, limit: int, on_stderr: StderrHandler | None
    ) -> None:
        self._channel = channel
        self._contact = contact
        self._limit = limit
        self._on_stderr = on_stderr
        self._stdout = bytearray()
        self._stderr = bytearray()
        self._stdout_filter = preamble.PreambleFilter()
        self._stderr_filter = preamble.PreambleFilter()
        self._bytes_received = 0
        self._truncated = False

    def finish(self, command: str, input: bytes, deadline: float, timeout: float) -> Completed:
        """Start the command, and wait for its result. Raises ShellError, and paramiko's errors.

        `deadline` is a time of `time.monotonic`. `timeout` is the same limit in seconds, for the error message.
        """
        channel = self._channel
        channel.settimeout(CHANNEL_TIMEOUT)
        channel.exec_command(preamble.add_marker(command))
        if input:
            channel.sendall(input)
        if self._on_stderr is None:
            channel.shutdown_write()

        event = _OutputEvent(channel)
        while not (channel.eof_received or channel.closed):
            seconds_left = deadline - time.monotonic()
            if seconds_left <= 0:
                raise self._timeout_error(command, timeout)
            event.wait_and_reset(min(seconds_left, _POLL_INTERVAL))
            self._read()
            if self._flooded:
                break
            if not self._contact.is_open:
                raise EOFError("closed by the node, or no response")

        self._read()
        # A filter that never saw the marker still holds text back.
        self._append(self._stdout, self._stdout_filter.end())
        self._append(self._stderr, self._stderr_filter.end())
        status = self._read_status(deadline)
        return Completed(status, bytes(self._stdout), bytes(self._stderr), truncated=self._truncated)

    def _read_status(self, deadline: float) -> int:
        """Return the exit status after the output has ended, or -1 if there is none."""
        if self._flooded:
            return self._channel.exit_status  # the command is still running, so do not wait
        seconds = min(CHANNEL_TIMEOUT, deadline - time.monotonic())
        return _wait_for_status(self._channel, max(0.1, seconds))

    @property
    def _flooded(self) -> bool:
        return self._bytes_received > self._limit * FLOOD

    def _read(self) -> None:
        """Read the output that has arrived.

        Stop once it is a flood, because each byte that we read lets the node send more, which uses up the budget.
        """
        channel = self._channel
        while channel.recv_ready() and not self._flooded:
            data = self._stdout_filter.feed(channel.recv(_CHUNK))
            self._append(self._stdout, data)
        while channel.recv_stderr_ready() and not self._flooded:
            data = self._stderr_filter.feed(channel.recv_stderr(_CHUNK))
            if self._on_stderr:
                data = self._on_stderr(channel, data)
            self._append(self._stderr, data)

    def _append(self, kept: bytearray, data: bytes) -> None:
        """Add as much of `data` to the kept output of a stream as the limit allows."""
        self._bytes_received += len(data)
        space = self._limit - len(kept)
        kept.extend(data[:space])
        if len(data) > space:
            self._truncated = True

    def _timeout_error(self, command: str, timeout: float) -> ShellError:
        stderr_tail = bytes(self._stderr[-1000:])
        return ShellError(
            f"{self._contact.where}: command timed out after {timeout:g} s",
            evidence=Evidence(command=clean(command, 200), stderr=clean(stderr_tail)),
            cause=Cause.TIMEOUT,
        )


def _wait_for_status(channel: paramiko.Channel, timeout: float) -> int:
    """Return the exit status, or -1 if the server sent none.

    Raises EOFError if the connection ended; paramiko closes its channels before it reports that.
    """
    channel.status_event.wait(timeout)
    if channel.exit_status == _NO_STATUS:
        transport = channel.get_transport()
        # The transport is paramiko's thread. If the connection has ended, give it a moment to finish.
        transport.join(_POLL_INTERVAL)
        if not transport.is_active():
            raise EOFError("closed by the node")
    return int(channel.exit_status)


def await_line(
    channel: paramiko.Channel, command: str, line: bytes, timeout: float, on_stderr: StderrHandler | None
) -> tuple[bool, bytes, int]:
    """Start a long-running command, and wait until it prints `line`, ends, or times out. Raises paramiko's errors.

    Return whether it has printed the line, the end of its error output, and its exit status (-1 if it still runs).
    """
    deadline = time.monotonic() + timeout
    channel.settimeout(CHANNEL_TIMEOUT)
    channel.exec_command(preamble.add_marker(command))
    event = _OutputEvent(channel)
    stderr_filter = preamble.PreambleFilter()
    stdout_tail = b""
    stderr_tail = b""

    while True:
        while channel.recv_ready() and time.monotonic() < deadline:
            stdout_tail = (stdout_tail + channel.recv(_CHUNK))[-_CHUNK:]
        while channel.recv_stderr_ready() and time.monotonic() < deadline:
            data = stderr_filter.feed(channel.recv_stderr(_CHUNK))
            if on_stderr:
                data = on_stderr(channel, data)
            stderr_tail = (stderr_tail + data)[-_CHUNK:]

        if line in stdout_tail:
            return True, stderr_tail, _NO_STATUS
        if channel.eof_received or channel.closed:
            return False, stderr_tail, _wait_for_status(channel, CHANNEL_TIMEOUT)
        seconds_left = deadline - time.monotonic()
        if seconds_left < 0:
            return False, stderr_tail or b"no response", _NO_STATUS
        event.wait_and_reset(min(_POLL_INTERVAL, seconds_left))


class LoginConnection:
    """An open connection to one node, returned by `connect`. A context manager."""

    def __init__(
        self,
        transport: paramiko.Transport,
        wire: LimitedStream,
        route: Route,
        shown: PresentedHostKey,
        way: str,
        owned: Sequence[LoginConnection],
    ) -> None:
        """Wrap a transport that has logged in.

        `shown` is the host key that the server has presented, and `way` is how we authenticated.
        `owned` are the connections to jump hosts that only this connection uses.
        """
        self.host_key = shown
        self.shown = shown
        """The older name of `host_key`."""
        self.user = route.endpoint.user
        self.where = route.where
        """How error messages name this connection."""
        self.node = route.name
        self.auth_method = way
        """`key`, `password`, `keyboard-interactive` or `none`."""
        self.way = way
        """The older name of `auth_method`."""
        self.pinned = ""
        """The fingerprint that this login wrote to known_hosts, or ''."""
        self.key: ControllerKey | None = None
        """The controller's key, whether or not it was offered."""
        self.transport = transport
        self.wire = wire
        self._owned = tuple(owned)

    @property
    def is_open(self) -> bool:
        return bool(self.transport.is_active())

    def run(self, command: str, *, input: bytes = b"", timeout: float = 60.0, limit: int = 1 << 20) -> Completed:
        """Run a shell command. Standard output and standard error are each truncated to `limit` bytes.

        Raises ConnectionLost, or ShellError if no channel opens or `timeout` seconds pass.
        """
        return run_command(self, command, input=input, timeout=timeout, limit=limit)

    def close(self) -> None:
        """Close the connection and its unshared jump hosts. Idempotent."""
        close_transport(self.transport, self.wire)
        for connection in self._owned:
            connection.close()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *exc_info: object) -> None:
        self.close()


def close_transport(transport: paramiko.Transport, wire: LimitedStream) -> None:
    """Close the transport and its stream, and wait for paramiko's thread."""
    transport.close()
    wire.close()
    if transport.is_alive():
        transport.join(2.0)
