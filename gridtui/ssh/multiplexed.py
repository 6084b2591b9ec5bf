"""The transport over a shared OpenSSH master (see `shared`). Each command is an `ssh` process.

ssh can neither send a signal nor report one. A small shell on the node therefore stays above the command: it prints the command's process
id, and turns a signal into the status 128 + n, where ssh would give 255. No shell can tell that from `exit 128 + n`, so no signal is named.
"""

from __future__ import annotations

import asyncio
import contextlib
import re
import signal as signals
import socket
from collections.abc import AsyncIterator
from pathlib import Path

from ..errors import ConnectionLost, ShellError, SshError
from . import children, preamble, refusals, shared
from .connection import Receiver, Tunnel
from .local import LocalChannel, LocalConnection
from .quote import portable, quote
from .transport import ProxyProcess

_PID = "gridtui-process"
# As under sshd, the command leads a session. The outer shell would report a signal on its standard error.
_WRAPPER = (
    'exec 3>&2 2>/dev/null; (exec 2>&3 3>&-; exec $(command -v setsid) /bin/sh -c "echo '
    + _PID
    + ' \\$\\$; exec \\"\\${SHELL:-/bin/sh}\\" -c \\"\\$1\\"" sh "$1"); exit'
)
_REFUSED = b"Session open refused by peer"
_FAILED = 255
SESSION_WAIT = 10.0
"""Seconds to wait for a session. The master's other users count towards MaxSessions too."""
_RETRY = 0.25
CLOSE_WAIT = 3.0
"""Seconds for which a closed command is watched after SIGTERM."""
_LOSS_DELAY = 0.2
"""Seconds by which the end of the master may be noticed later than that of its clients."""


class MultiplexedConnection(LocalConnection):
    """A `Connection` over a master. Closing it leaves the master running. Raises ConnectionLost."""

    def __init__(self, path: Path, where: str, node: str, sessions: int, login_seconds: float) -> None:
        super().__init__(node, sessions)
        self.login_seconds = login_seconds
        self.where = where
        self._path = path
        self._signals: set[asyncio.Task[None]] = set()
        self._lost = False
        end = shared.connect(path)
        if not end:
            raise self._lost_error()
        self._socket: socket.socket = end
        asyncio.get_running_loop().add_reader(end, self._on_readable)

    def build_tunnel_command(self, host: str, port: int) -> str:
        return shared.build_tunnel_command(self._path, host, port)

    async def open(self, command: str, receiver: Receiver) -> MultiplexedChannel:
        until = asyncio.get_running_loop().time() + SESSION_WAIT
        while True:
            channel = await super().open(command, receiver)
            assert isinstance(channel, MultiplexedChannel)
            try:
                if await asyncio.shield(channel.accepted):
                    return channel
            except asyncio.CancelledError:
                channel.detach()
                channel.close()
                raise
            if asyncio.get_running_loop().time() > until:
                raise ShellError(
                    f"{self.where}: sshd allows no more sessions", hint="raise MaxSessions in its sshd_config"
                )
            await asyncio.sleep(_RETRY)

    @contextlib.asynccontextmanager
    async def open_tunnel(self, host: str, port: int) -> AsyncIterator[Tunnel]:
        proxy = await ProxyProcess.start(self.build_tunnel_command(host, port))
        try:
            reader, writer = await asyncio.open_connection(sock=proxy.socket.dup())
            with contextlib.closing(writer):
                yield Tunnel(reader, writer, proxy.wait_closed)
            if proxy.last_error():  # a master does not tell its clients why
                raise OSError("the port is closed, or forwarding is not allowed")
        finally:
            await proxy.close()

    async def reap_orphans(self, *signals: str) -> bool:
        return False  # the master's sshd also runs the commands of other programs

    async def closed(self) -> SshError | None:
        await super().closed()
        return self._lost_error() if self._lost else None

    async def close(self) -> None:
        self._disconnect()
        if self._signals:
            await asyncio.wait(self._signals, timeout=1.0)
        await super().close()
        for task in self._signals:
            task.cancel()
        await asyncio.gather(*self._signals, return_exceptions=True)

    def send_signal(self, pid: int, name: str) -> None:
        task = asyncio.create_task(self._send_signal(pid, name), name=f"signal {self._node}")
        self._signals.add(task)
        task.add_done_callback(self._signals.discard)

    async def _send_signal(self, pid: int, name: str) -> None:
        command = portable(f"kill -s {quote(name)} -- -{pid} || kill -s {quote(name)} {pid}")
        with contextlib.suppress(OSError):
            for _ in range(int(CLOSE_WAIT / _RETRY)):
                process = await children.start(
                    [*shared.client_argv(self._path), command], output=asyncio.subprocess.DEVNULL
                )
                try:
                    if await process.wait() != _FAILED or not self.is_open:
                        return
                finally:
                    if process.returncode is None:
                        await children.terminate(process, grace=0.5)
                await asyncio.sleep(_RETRY)

    def _create_channel(self, receiver: Receiver) -> LocalChannel:
        return MultiplexedChannel(self, receiver)

    def _build_argv(self, command: str) -> list[str]:
        return [*shared.client_argv(self._path), f"exec {portable(_WRAPPER, preamble.add_marker(command))}"]

    def _on_readable(self) -> None:
        with contextlib.suppress(OSError):
            if self._socket.recv(4096):  # the master's greeting
                return
        self._lost = True
        self._disconnect()

    def _disconnect(self) -> None:
        if not self._end.done():
            self._end.set_result(None)
            asyncio.get_running_loop().remove_reader(self._socket)
            self._socket.close()

    def _lost_error(self) -> ConnectionLost:
        return ConnectionLost(f"{self.where}: connection lost: the ssh master has ended")

    def _closed_error(self) -> ConnectionLost:
        return self._lost_error() if self._lost else ConnectionLost(f"{self.where}: the connection is closed")


class MultiplexedChannel(LocalChannel):
    """A `Channel` for one `ssh` process."""

    def __init__(self, connection: MultiplexedConnection, receiver: Receiver) -> None:
        super().__init__(receiver, connection._ended)
        self._connection = connection
        self._pid = 0
        self.accepted: asyncio.Future[bool] = asyncio.get_running_loop().create_future()
        """False if sshd refused the session. The receiver then hears nothing."""

    def kill(self, signal: str) -> None:
        if self._pid and self.exit_status is None:
            self._connection.send_signal(self._pid, signal)

    def _terminate(self) -> None:
        self.write_eof()
        self.resume()
        if self._connection.is_open:
            self.kill("TERM")
        wait = CLOSE_WAIT if self._connection.is_open else 0
        self._killer = asyncio.get_running_loop().call_later(wait, self._kill, signals.SIGKILL)

    def pipe_data_received(self, fd: int, data: bytes) -> None:
        stream = self._filters[fd != 1]
        data = stream.feed(data)
        if fd == 1 and not self.accepted.done():
            if match := re.search(rf"{_PID} ([1-9]\d{{0,8}})\n".encode(), stream.before):
                self._pid, stream.before = int(match[1]), stream.before.replace(match[0], b"")
                if self._closing:
                    self.kill("TERM")
            if match or data:
                self.accepted.set_result(True)
        if data and not self._closing:
            self._deliver(data, is_error=fd != 1)

    def process_exited(self) -> None:
        super().process_exited()
        if self.signal:  # of the local ssh
            self.exit_status = -1
            self.signal = ""

    def connection_lost(self, exc: Exception | None) -> None:
        if self.exit_status == _FAILED and self._connection.is_open and not self._closing:
            asyncio.get_running_loop().call_later(_LOSS_DELAY, super().connection_lost, exc)
        else:
            super().connection_lost(exc)

    def _finish(self, receiver: Receiver | None) -> None:
        connection = self._connection
        begun = self._filters[0].has_marker
        held = [stream.end() for stream in self._filters]
        stdout, stderr = (stream.before for stream in self._filters)
        is_refused = not self._pid and self.exit_status == _FAILED and _REFUSED in stderr
        if not self.accepted.done():
            self.accepted.set_result(not is_refused)
        if receiver is None or is_refused:
            return
        may_be_killed = self._pid and (self.exit_status or 0) > 128  # while the login shell was starting
        error: SshError | None = None
        if self._closing:
            pass
        elif self.exit_status == _FAILED and not connection.is_open:
            error = connection._closed_error()
            self.exit_status = -1
        elif begun or may_be_killed or (self.exit_status and refusals.find_syntax_error(stderr)):
            if held[1]:
                self._receiver = receiver
                self._deliver(stderr, is_error=True)
                self._receiver = None
        else:  # an expired password, `nologin`, a forced command
            error = refusals.session_error(stdout, stderr, connection._node, connection.where, self.exit_status)
        receiver.closed(error)
