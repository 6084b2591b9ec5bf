"""Run commands through a shared OpenSSH "master": an ssh process that has logged in, and lends out its connection.

Each command is a local `ssh` process, so these classes extend those for local commands. The module `shared` finds the
masters, and the module `connection` documents the methods of `Connection` and `Channel`.

ssh can neither send a signal nor report one. So a small shell on the node, supervise.sh, stays above the command. It
prints the command's process id, and turns a signal into the status 128 + n, where ssh would give 255. No shell can tell
that from `exit 128 + n`, so no signal is named.

Each command prints a "marker" line when it begins. What the login shell prints before that is held back by a filter for
each output (see `preamble`). A filter's `feed` returns the command's part of a chunk, and its `before` has the text
before the marker. If no marker has come, `end` returns the text that is still held back.

A `Receiver` is the caller's object that gets a command's output. A channel inherits `_deliver`, which passes output to
the receiver, and `_closing`, which says that we have closed the channel. An exit status of -1 means "unknown".
"""

from __future__ import annotations

import asyncio
import contextlib
import re
import signal as signals
import socket
from collections.abc import AsyncIterator
from pathlib import Path

from .._base.scripts import read_stripped_script
from ..errors import ConnectionLost, ShellError, SshError
from . import children, preamble, refusals, shared
from .connection import Receiver, Tunnel
from .local import LocalChannel, LocalConnection
from .quote import portable, quote
from .transport import ProxyProcess

_SUPERVISOR = Path(__file__).with_name("supervise.sh")
_PID_LINE = re.compile(rb"gridtui-process (?P<pid>[1-9]\d{0,8})\n")
"""The line in which that script prints the command's process id."""
_REFUSED = b"Session open refused by peer"
_FAILED = 255
"""ssh's exit status for its own errors."""
_STDOUT = 1
SESSION_WAIT = 10.0
"""Seconds to wait for a session. The master's other users count towards MaxSessions too."""
_RETRY = 0.25
"""Seconds between attempts to get a session."""
CLOSE_WAIT = 3.0
"""Seconds for which a closed command is watched after SIGTERM."""
_LOSS_DELAY = 0.2
"""Seconds by which the end of the master may be noticed later than that of its clients."""


class MultiplexedConnection(LocalConnection):
    """A `Connection` over the master at the socket `path`. Closing it leaves the master running.

    `where` names the login in messages, as `user@host`. The constructor raises ConnectionLost if the master has ended.
    """

    def __init__(self, path: Path, where: str, node: str, sessions: int, login_seconds: float) -> None:
        super().__init__(node, sessions)
        self.login_seconds = login_seconds
        self.where = where
        self._path = path
        self._signal_tasks: set[asyncio.Task[None]] = set()
        self._lost = False

        # This connection keeps the master from expiring, and tells us when it ends.
        sock = shared.connect(path)
        if not sock:
            raise self._lost_error()
        self._socket: socket.socket = sock
        asyncio.get_running_loop().add_reader(sock, self._on_readable)

    def build_tunnel_command(self, host: str, port: int) -> str:
        """Return a ProxyCommand that connects from this node to a port."""
        return shared.build_tunnel_command(self._path, host, port)

    async def open(self, command: str, receiver: Receiver) -> MultiplexedChannel:
        """Start a command. While sshd refuses another session, try again for up to `SESSION_WAIT` seconds."""
        until = asyncio.get_running_loop().time() + SESSION_WAIT
        while True:
            channel = await super().open(command, receiver)
            assert isinstance(channel, MultiplexedChannel)
            try:
                # The shield keeps a cancellation of this task from cancelling the channel's own future.
                is_accepted = await asyncio.shield(channel.accepted)
                if is_accepted:
                    return channel
            except asyncio.CancelledError:
                channel.detach()  # stops the calls to the receiver
                channel.close()
                raise

            if asyncio.get_running_loop().time() > until:
                raise ShellError(
                    f"{self.where}: sshd allows no more sessions", hint="raise MaxSessions in its sshd_config"
                )
            await asyncio.sleep(_RETRY)

    @contextlib.asynccontextmanager
    async def open_tunnel(self, host: str, port: int) -> AsyncIterator[Tunnel]:
        """Connect from the node to a TCP port, through `ssh -W`. If ssh has failed, OSError is raised on exit."""
        proxy = await ProxyProcess.start(self.build_tunnel_command(host, port))
        try:
            # Both the stream and `proxy` close their socket, so the stream needs a copy.
            reader, writer = await asyncio.open_connection(sock=proxy.socket.dup())
            with contextlib.closing(writer):
                yield Tunnel(reader, writer, proxy.wait_closed)
            if proxy.last_error():  # ssh has printed an error, but a master does not tell its clients the reason
                raise OSError("the port is closed, or forwarding is not allowed")
        finally:
            await proxy.close()

    async def reap_orphans(self, *signals: str) -> bool:
        return False  # the master's sshd also runs the commands of other programs

    async def closed(self) -> SshError | None:
        await super().closed()
        return self._lost_error() if self._lost else None

    async def close(self) -> None:
        """Close all channels. Signals that are still on their way get a second to reach the node."""
        self._disconnect()
        if self._signal_tasks:
            await asyncio.wait(self._signal_tasks, timeout=1.0)
        await super().close()
        for task in self._signal_tasks:
            task.cancel()
        await asyncio.gather(*self._signal_tasks, return_exceptions=True)

    def send_signal(self, pid: int, name: str) -> None:
        """Send a signal, such as `TERM`, to a command on the node. This happens in the background."""
        task = asyncio.create_task(self._send_signal(pid, name), name=f"signal {self.node}")
        self._signal_tasks.add(task)
        task.add_done_callback(self._signal_tasks.discard)

    async def _send_signal(self, pid: int, name: str) -> None:
        """Run `kill` on the node. That needs a session too, so try again while ssh itself fails."""
        # Signal the process group. Without setsid on the node there is none, so then signal the process.
        command = portable(f"kill -s {quote(name)} -- -{pid} || kill -s {quote(name)} {pid}")
        attempts = int(CLOSE_WAIT / _RETRY)
        with contextlib.suppress(OSError):
            for _ in range(attempts):
                status = await self._run_silently(command)
                if status != _FAILED or not self.is_open:
                    return
                await asyncio.sleep(_RETRY)

    async def _run_silently(self, command: str) -> int:
        """Run a command on the node without a channel, and return the exit status of ssh. Raises OSError."""
        process = await children.start([*shared.client_argv(self._path), command], output=asyncio.subprocess.DEVNULL)
        try:
            return await process.wait()
        finally:
            if process.returncode is None:
                await children.terminate(process, grace=0.5)

    def _create_channel(self, receiver: Receiver) -> LocalChannel:
        return MultiplexedChannel(self, receiver)

    def _build_argv(self, command: str) -> list[str]:
        """Return the ssh command that runs `command` below supervise.sh. `portable` quotes it for any login shell."""
        supervised = portable(read_stripped_script(_SUPERVISOR), preamble.add_marker(command))
        return [*shared.client_argv(self._path), f"exec {supervised}"]

    def _on_readable(self) -> None:
        """Read from our socket to the master. The end of the data, or an error, means that the master has ended."""
        with contextlib.suppress(OSError):
            if self._socket.recv(4096):  # the master's greeting
                return
        self._lost = True
        self._disconnect()

    def _disconnect(self) -> None:
        """Mark the connection as closed, which the inherited future `_end` stands for, and release the master."""
        if not self._end.done():
            self._end.set_result(None)
            asyncio.get_running_loop().remove_reader(self._socket)
            self._socket.close()

    def _lost_error(self) -> ConnectionLost:
        return ConnectionLost(f"{self.where}: connection lost: the ssh master has ended")

    def closed_error(self) -> ConnectionLost:
        return self._lost_error() if self._lost else ConnectionLost(f"{self.where}: the connection is closed")


class MultiplexedChannel(LocalChannel):
    """A `Channel` for one `ssh` process."""

    def __init__(self, connection: MultiplexedConnection, receiver: Receiver) -> None:
        super().__init__(receiver, connection.release)
        self._connection = connection
        self._pid = 0
        """The command's process id on the node, or 0 while it is unknown."""
        self.accepted: asyncio.Future[bool] = asyncio.get_running_loop().create_future()
        """Resolves to whether sshd has accepted the session. If not, the receiver is never called."""

    def kill(self, signal: str) -> None:
        if self._pid and self.exit_status is None:
            self._connection.send_signal(self._pid, signal)

    def _terminate(self) -> None:
        """Send SIGTERM to the command on the node, and kill the local ssh if the command does not end soon."""
        self.write_eof()
        self.resume()  # read the output again if that was paused, so that the command is not blocked
        if self._connection.is_open:
            self.kill("TERM")
        wait = CLOSE_WAIT if self._connection.is_open else 0
        # `_signal_group` signals the local ssh. The base class cancels this timer if ssh ends in time.
        self._kill_timer = asyncio.get_running_loop().call_later(wait, self._signal_group, signals.SIGKILL)

    def pipe_data_received(self, fd: int, data: bytes) -> None:
        """Pass the command's part of ssh's output to the receiver, and notice when sshd has accepted the session.

        The process id, or output of the command on stdout, proves that. stderr does not: ssh itself writes there too.
        """
        is_error = fd != _STDOUT
        if is_error:
            data = self._stderr_filter.feed(data)
        else:
            data = self._stdout_filter.feed(data)
            if not self.accepted.done():
                has_pid = self._take_pid()
                if has_pid or data:
                    self.accepted.set_result(True)

        if data and not self._closing:
            self._deliver(data, is_error)

    def _take_pid(self) -> bool:
        """Take the line with the process id out of the text before the marker. Returns False if it has not arrived."""
        before = self._stdout_filter.before
        match = _PID_LINE.search(before)
        if not match:
            return False

        self._pid = int(match["pid"])
        self._stdout_filter.before = before.replace(match[0], b"")
        if self._closing:  # the channel was closed before we knew which process to signal
            self.kill("TERM")
        return True

    def process_exited(self) -> None:
        super().process_exited()  # sets `exit_status` and `signal` from the local ssh
        if self.signal:
            # A signal has killed ssh, not the command. We do not know how the command has ended.
            self.exit_status = -1
            self.signal = ""

    def connection_lost(self, exc: Exception | None) -> None:
        """Handle the end of the local ssh process and its pipes. The base class cleans up, and calls `_finish`."""
        if self.exit_status == _FAILED and self._connection.is_open and not self._closing:
            # The master may have ended. Give the connection time to notice, so that `_finish` reports the loss.
            asyncio.get_running_loop().call_later(_LOSS_DELAY, super().connection_lost, exc)
        else:
            super().connection_lost(exc)

    def _finish(self, receiver: Receiver | None) -> None:
        """Tell the receiver how the command has ended.

        If sshd has refused the session, the receiver hears nothing, because `MultiplexedConnection.open` tries again.
        """
        self._stdout_filter.end()
        has_held_stderr = bool(self._stderr_filter.end())
        # The text before the marker. If no marker came, it is the start of the output, which may say why.
        early_stdout = self._stdout_filter.before
        early_stderr = self._stderr_filter.before

        is_refused = not self._pid and self.exit_status == _FAILED and _REFUSED in early_stderr
        if not self.accepted.done():
            self.accepted.set_result(not is_refused)
        if receiver is None or is_refused:
            return
        if self._closing:
            receiver.closed(None)
            return

        connection = self._connection
        error: SshError | None = None
        if self.exit_status == _FAILED and not connection.is_open:  # the status is that of ssh, not of the command
            error = connection.closed_error()
            self.exit_status = -1
        elif self._was_replaced():
            error = refusals.session_error(
                early_stdout, early_stderr, connection.node, connection.where, self.exit_status
            )
        elif has_held_stderr:
            # No marker came on stderr, as after a syntax error, so the receiver has not yet seen `early_stderr`.
            # `_deliver` uses `self._receiver`, which `connection_lost` has already cleared. So set it for this call.
            self._receiver = receiver
            self._deliver(early_stderr, is_error=True)
            self._receiver = None
        receiver.closed(error)

    def _was_replaced(self) -> bool:
        """Whether the server has run something else than our command, or nothing.

        This happens with an expired password, `nologin` as the shell, or a forced command.
        """
        if self._stdout_filter.has_marker:
            return False
        if self._pid and (self.exit_status or 0) > 128:  # killed by a signal while the login shell was starting
            return False
        # A login shell that cannot parse our command may print no marker either. But that is an error in the command.
        has_syntax_error = self.exit_status and refusals.find_syntax_error(self._stderr_filter.before)
        return not has_syntax_error
