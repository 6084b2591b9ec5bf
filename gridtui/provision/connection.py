"""An authenticated paramiko connection that runs commands with time and size limits."""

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
    """Run a shell command. Raises ConnectionLost, or ShellError (no channel, timeout).

    With `on_stderr`, standard input stays open until the handler closes it.
    """
    until = time.monotonic() + timeout
    contact.wire.budget = limit * FLOOD + _WINDOW
    try:
        channel = contact.transport.open_session(timeout=min(CHANNEL_TIMEOUT, timeout))
    except TRANSPORT_ERRORS as error:
        if not contact.is_open:
            raise _connection_lost(contact.where, error) from None
        raise ShellError(f"{contact.where}: cannot open a channel: {clean(str(error), 200)}") from None
    try:
        return _RunningCommand(channel, contact, limit, on_stderr).finish(command, input, until, timeout)
    except TRANSPORT_ERRORS as error:
        raise _connection_lost(contact.where, error) from None
    finally:
        with suppress(*TRANSPORT_ERRORS):
            channel.close()


def _connection_lost(where: str, error: Exception) -> ConnectionLost:
    text = clean(str(error) or type(error).__name__, 200)
    return ConnectionLost(f"{where}: connection lost: {text}", evidence=Evidence(stderr=text))


class _OutputEvent(threading.Event):
    """Set when a channel has output on either stream, or has ended.

    Replaces `Channel.fileno`, whose pipe paramiko's thread may write to just after `close`. That race breaks the connection, or writes a
    byte to a reused file descriptor.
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
    def __init__(
        self, channel: paramiko.Channel, contact: LoginConnection, limit: int, on_stderr: StderrHandler | None
    ) -> None:
        self._channel = channel
        self._contact = contact
        self._limit = limit
        self._on_stderr = on_stderr
        self._parts: dict[str, bytearray] = {"out": bytearray(), "err": bytearray()}
        self._cuts = {"out": preamble.PreambleFilter(), "err": preamble.PreambleFilter()}
        self._count = 0
        self._truncated = False

    def finish(self, command: str, input: bytes, until: float, timeout: float) -> Completed:
        channel = self._channel
        channel.settimeout(CHANNEL_TIMEOUT)
        channel.exec_command(preamble.add_marker(command))
        if input:
            channel.sendall(input)
        if self._on_stderr is None:
            channel.shutdown_write()
        event = _OutputEvent(channel)
        while not (channel.eof_received or channel.closed):
            left = until - time.monotonic()
            if left <= 0:
                raise self._timeout_error(command, timeout)
            event.wait_and_reset(min(left, _POLL_INTERVAL))
            self._read()
            if self._flooded:
                break
            if not self._contact.is_open:
                raise EOFError("closed by the node, or no response")
        self._read()
        for name, cut in self._cuts.items():
            self._append(name, cut.end())
        # A flooding command is still running, so do not wait for its status.
        if self._flooded:
            status = channel.exit_status
        else:
            status = _wait_for_status(channel, max(0.1, min(CHANNEL_TIMEOUT, until - time.monotonic())))
        out = bytes(self._parts["out"])
        err = bytes(self._parts["err"])
        return Completed(status, out, err, truncated=self._truncated)

    @property
    def _flooded(self) -> bool:
        return self._count > self._limit * FLOOD

    def _read(self) -> None:
        """Read available output. Stop once it is a flood: each byte read lets the node use more of the stream's budget."""
        channel = self._channel
        while channel.recv_ready() and not self._flooded:
            self._append("out", self._cuts["out"].feed(channel.recv(_CHUNK)))
        while channel.recv_stderr_ready() and not self._flooded:
            data = self._cuts["err"].feed(channel.recv_stderr(_CHUNK))
            if self._on_stderr:
                data = self._on_stderr(channel, data)
            self._append("err", data)

    def _append(self, name: str, data: bytes) -> None:
        self._count += len(data)
        space = self._limit - len(self._parts[name])
        self._parts[name] += data[:space]
        self._truncated = self._truncated or len(data) > space

    def _timeout_error(self, command: str, timeout: float) -> ShellError:
        return ShellError(
            f"{self._contact.where}: command timed out after {timeout:g} s",
            evidence=Evidence(command=clean(command, 200), stderr=clean(bytes(self._parts["err"][-1000:]))),
            cause=Cause.TIMEOUT,
        )


def _wait_for_status(channel: paramiko.Channel, timeout: float) -> int:
    """Return the exit status, or -1 if the server sent none.

    Raises EOFError if the connection ended; paramiko closes its channels before it reports that.
    """
    channel.status_event.wait(timeout)
    if channel.exit_status == -1:
        transport = channel.get_transport()
        transport.join(_POLL_INTERVAL)
        if not transport.is_active():
            raise EOFError("closed by the node")
    return int(channel.exit_status)


def await_line(
    channel: paramiko.Channel, command: str, line: bytes, timeout: float, on_stderr: StderrHandler | None
) -> tuple[bool, bytes, int]:
    """Start a long-running command and wait until it prints `line`.

    Returns (printed, standard error, exit status or -1). Raises paramiko's errors.
    """
    until = time.monotonic() + timeout
    channel.settimeout(CHANNEL_TIMEOUT)
    channel.exec_command(preamble.add_marker(command))
    event = _OutputEvent(channel)
    out = b""
    err = b""
    cut = preamble.PreambleFilter()
    while True:
        while channel.recv_ready() and time.monotonic() < until:
            out = (out + channel.recv(_CHUNK))[-_CHUNK:]
        while channel.recv_stderr_ready() and time.monotonic() < until:
            data = cut.feed(channel.recv_stderr(_CHUNK))
            if on_stderr:
                data = on_stderr(channel, data)
            err = (err + data)[-_CHUNK:]
        if line in out:
            return True, err, -1
        if channel.eof_received or channel.closed:
            return False, err, _wait_for_status(channel, CHANNEL_TIMEOUT)
        if time.monotonic() > until:
            return False, err or b"no response", -1
        event.wait_and_reset(min(_POLL_INTERVAL, max(0.0, until - time.monotonic())))


class LoginConnection:
    """An open connection to one node, returned by `connect`. A context manager. `shown` and `way` are older attribute names."""

    def __init__(
        self,
        transport: paramiko.Transport,
        wire: LimitedStream,
        route: Route,
        shown: PresentedHostKey,
        way: str,
        owned: Sequence[LoginConnection],
    ) -> None:
        self.host_key = self.shown = shown
        self.user = route.endpoint.user
        self.where = route.where
        self.node = route.name
        self.auth_method = self.way = way
        """`key`, `password`, `keyboard-interactive` or `none`."""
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
