"""Run commands over an asyncssh connection, within the server's session limit (MaxSessions).

Each command needs one SSH session, or "channel", and holds one of the connection's "slots" for it. The module
`connection` documents the methods of `Connection` and `Channel`. Sessions use byte callbacks instead of readline, which
saves a quarter of the CPU time at 200 streams.

Each command prints a "marker" line when it begins. What the login shell prints before that is held back by a filter for
each output (see `preamble`). A filter's `feed` returns the command's part of a chunk, and its `before` has the text
before the marker. If no marker has come, `end` returns the text that is still held back.

A `Receiver` is the caller's object that gets a command's output. A channel inherits `_deliver`, which passes output to
the receiver, `detach`, which sets `_receiver` to None, and `_closing`, which says that we have closed the channel. A
command is "abandoned" if it still runs although we have closed its channel.
"""

from __future__ import annotations

import asyncio
import contextlib
import math
import signal as signals
from collections import deque
from collections.abc import AsyncIterator, Awaitable, Callable
from pathlib import Path
from typing import Any

import asyncssh

from .._base.scripts import read_stripped_script
from ..errors import ConnectionLost, Evidence, ShellError, SshError
from ..model import clean
from . import failures, preamble, refusals
from .connection import BaseChannel, Completed, Receiver, Tunnel, run_command
from .login import LoginResult
from .patches import disable_packet_log
from .quote import portable

_SESSION_LIMIT_CODES = (
    asyncssh.OPEN_ADMINISTRATIVELY_PROHIBITED,
    asyncssh.OPEN_CONNECT_FAILED,
    asyncssh.OPEN_RESOURCE_SHORTAGE,
)
"""Codes that servers use for the session limit (RFC 4254, 5.1). OpenSSH uses CONNECT_FAILED."""
_PROHIBITED = "forwarding is not allowed; check AllowTcpForwarding and PermitOpen in sshd_config"

LINGER = (0.05, 0.2, 0.5, 1.0)
"""Retry delays for a refused channel while no other is open: sshd counts a session until its process exits."""

RETRY = 1.0
"""Seconds after which a waiting command retries a refused channel."""

ABANDONED_TIMEOUT = 5.0
"""Seconds to wait when abandoned commands hold all sessions."""

EXTRA_LOGIN_AFTER = 1.0
"""Seconds that all sessions must be busy before an extra connection is opened."""
EXTRA_LOGIN_RETRY = 60.0
"""Seconds before a failed extra login is retried. A rejected one is never retried."""

REAP_TIMEOUT = 8.0
"""Seconds allowed for `reap_orphans`."""

_NO_STATUS = -1
"""The exit status of a command for which the node has reported none."""

_REAP_SCRIPT = Path(__file__).with_name("reap_orphans.sh")

ExtraLogin = Callable[[], Awaitable["RemoteConnection"]]


class RemoteConnection:
    """An authenticated connection to one node.

    `where` names the login in messages, as `user@host`, and `node` is the node's name. At most `sessions` commands run
    at once. If the server allows fewer, `more` opens an extra connection, which is closed together with this one.
    """

    def __init__(
        self, login: LoginResult, where: str, node: str, sessions: int, more: ExtraLogin | None = None
    ) -> None:
        self.ssh = login.connection
        self._client = login.client
        """Its future `ended` resolves when the connection ends, to the exception that was the cause, or None."""
        self._proxy = login.proxy
        self.login_seconds = login.seconds
        self.where = where
        self.node = node
        self._configured_limit = sessions
        self._limit = sessions
        """How many channels may be open. It is lowered when the server refuses one."""
        self._starting = 0
        """The number of channels that the server has not yet confirmed."""
        self._used = 0
        """The number of slots that are taken."""
        self.lingering = 0
        """The number of abandoned channels whose commands are still running."""
        self.last_activity = 0.0
        """Loop time at which a command last started or ended."""
        self._has_run_command = False
        self._waiters: deque[asyncio.Future[None]] = deque()
        """The commands that wait for a slot."""
        self.closing = False
        """Whether the connection was closed from this side."""
        self._log_in_extra = more
        """Opens an extra connection. None if no more connections are allowed."""
        self._next_extra_login = 0.0
        """Loop time before which no extra login is tried, because one has failed."""
        self._extra_login_problem = ""
        self._other: RemoteConnection | None = None
        """The extra connection. It may have one of its own, so they form a chain."""
        self._extra_login_lock = asyncio.Lock()

    @property
    def is_open(self) -> bool:
        return not self.closing and not self._client.ended.done() and not self.ssh.is_closed()

    @property
    def is_busy(self) -> bool:
        """Whether a command is running, here or on an extra connection."""
        if not self.is_open:
            return False
        if self._used:
            return True
        return self._other is not None and self._other.is_busy

    @property
    def pinned(self) -> str:
        """The fingerprint that this login added to known_hosts, or ''."""
        return self._client.trust.pinned

    async def run(
        self, command: str, *, input: bytes = b"", timeout: float | None = None, limit: int = 1 << 20
    ) -> Completed:
        """Run a command and collect up to `limit` bytes of each output. Raises ConnectionLost or ShellError."""
        done = await run_command(self, self.where, self.node, command, input, timeout, limit)
        if done.exit_status == _NO_STATUS and not self.is_open:
            raise self.lost()
        return done

    @contextlib.asynccontextmanager
    async def open_tunnel(self, host: str, port: int) -> AsyncIterator[Tunnel]:
        """Connect from the node to a TCP port, for the duration of the block. Raises OSError if that fails."""
        try:
            reader, writer = await self.ssh.open_connection(host, port)
        except asyncssh.Error as error:
            is_prohibited = error.code == asyncssh.OPEN_ADMINISTRATIVELY_PROHIBITED
            if is_prohibited and self.is_open:
                raise PermissionError(_PROHIBITED) from None
            if error.reason == "Connection refused":  # OpenSSH's words
                raise ConnectionRefusedError(str(error)) from None
            raise OSError(str(error)) from None
        try:
            yield Tunnel(reader, writer, writer.wait_closed)
        except* asyncssh.Error:
            pass  # the SSH connection has failed during the block, which `closed` reports
        finally:
            writer.channel.abort()

    async def reap_orphans(self, *signals: str) -> bool:
        """End the commands that still run although their channels were closed. Returns whether they are gone.

        sshd ends no process when a channel closes, and forwards no signals to root logins. So a script finds these
        commands on the node, and sends `signals` to their process groups, one after the other. Commands with an open
        channel and daemonised processes are not affected.
        """
        command = portable(read_stripped_script(_REAP_SCRIPT), *signals)
        try:
            # `exec` makes the script a direct child of sshd. It finds the commands among the other children.
            done = await self.run(f"exec {command}", timeout=REAP_TIMEOUT)
        except SshError:
            return False
        return done.exit_status == 0

    async def closed(self) -> SshError | None:
        cause = await asyncio.shield(self._client.ended)
        return None if self.closing else failures.translate_disconnect(cause, self.where, self.node)

    async def close(self) -> None:
        """Close this connection, its extra connections and its ProxyCommand, and wake the commands that wait."""
        if not self._client.ended.done():  # preserve the cause of an earlier disconnect
            self.closing = True
        if self._other:
            await self._other.close()
        self.ssh.close()
        try:
            await asyncio.wait_for(self.ssh.wait_closed(), 1.0)
        except TimeoutError:
            self.ssh.abort()
            await self.ssh.wait_closed()
        finally:
            for waiter in self._waiters:
                if not waiter.done():
                    waiter.set_result(None)
            if self._proxy:
                await self._proxy.close()

    def lost(self, cause: BaseException | None = None) -> ConnectionLost:
        """Return the error for a lost connection. By default, its cause is the one that asyncssh has reported."""
        if not cause and self._client.ended.done():
            cause = self._client.ended.result()
        return failures.translate_disconnect(cause, self.where, self.node)

    async def open(self, command: str, receiver: Receiver) -> RemoteChannel:
        """Start a command. If the server allows no more sessions, wait for one, or use an extra connection.

        Raises ConnectionLost or ShellError.
        """
        if not command:
            raise ShellError(f"{self.where}: no command")  # asyncssh would start an interactive shell

        # Each round takes a slot and asks the server for a channel. If its session limit is reached, we try again.
        pauses = list(LINGER)
        begun = asyncio.get_running_loop().time()
        while True:
            extra = await self._acquire_slot()
            if extra:
                return await extra.open(command, receiver)

            try:
                return await self._start_command(command, receiver)
            except asyncssh.ChannelOpenError as error:
                if not self.is_open:
                    raise self.lost() from None
                has_other_channels = self._used > 0  # our own slot is released again
                # sshd may still count the session of a command that has just ended.
                may_count_old_session = self._has_run_command and bool(pauses)
                is_worth_waiting = has_other_channels or may_count_old_session
                if error.code not in _SESSION_LIMIT_CODES or not is_worth_waiting:
                    raise self._refused_error(error, command) from None
            except (OSError, asyncssh.Error) as error:
                raise self.lost(error) from None

            # The server has refused the channel because of its session limit.
            if has_other_channels:
                self._limit = self._used  # this is the server's limit, so the next round waits for a channel to close
                extra = await self._open_extra_if_stuck(begun)
                if extra:
                    return await extra.open(command, receiver)
            else:
                await asyncio.sleep(pauses.pop(0))

    async def _start_command(self, command: str, receiver: Receiver) -> RemoteChannel:
        """Open a channel in the slot that the caller has taken. On an error from asyncssh, the slot is released."""
        channel = RemoteChannel(self, receiver)
        creating = asyncio.ensure_future(self._create_session(channel, command))
        try:
            await asyncio.shield(creating)
        except asyncio.CancelledError:
            # The request goes on. When the server has answered, `abandoned` closes the channel or frees the slot.
            channel.detach()
            creating.add_done_callback(channel.abandoned)
            raise
        except OSError, asyncssh.Error:
            channel.detach()
            channel.free()
            raise

        self._has_run_command = True
        self.last_activity = asyncio.get_running_loop().time()
        return channel

    async def _create_session(self, session: RemoteChannel, command: str) -> None:
        """Ask the server for a session that runs the command. Raises OSError or asyncssh.Error."""
        # Non-UTF-8 bytes are stored as surrogates (PEP 383); asyncssh sends bytes unchanged.
        text: Any = preamble.add_marker(command).encode("utf-8", "surrogateescape")
        self._starting += 1
        try:
            await self.ssh.create_session(lambda: session, text, encoding=None, request_pty=False, x11_forwarding=False)
        except AttributeError:
            if self.is_open:
                raise
            # asyncssh raises AttributeError if the connection ends just after the node has accepted the command,
            # because it has then already dropped the session.
            raise asyncssh.ChannelOpenError(asyncssh.OPEN_CONNECT_FAILED, "the connection ended") from None
        finally:
            self._starting -= 1

    def _refused_error(self, error: asyncssh.ChannelOpenError, command: str) -> ShellError:
        return ShellError(
            f"{self.where}: logged in, but cannot run commands: {clean(error.reason, 200)}",
            hint="see MaxSessions, ForceCommand and the account's login shell on the node",
            evidence=Evidence(self.node, clean(command, 500)),
        )

    async def _acquire_slot(self) -> RemoteConnection | None:
        """Wait for a free slot and take it, first come, first served. Raises ConnectionLost or ShellError.

        Returns None if it has taken a slot. If the caller should use the extra connection instead, it returns that.
        """
        begun = asyncio.get_running_loop().time()
        while self._used >= self._limit and self.is_open:
            is_limited_by_server = self._limit < self._configured_limit
            if is_limited_by_server and self._other and self._other.is_open:
                return self._other

            was_woken = await self._wait_for_release()
            if was_woken:
                continue

            waited = asyncio.get_running_loop().time() - begun
            are_all_abandoned = self.lingering >= self._used
            if are_all_abandoned and waited >= ABANDONED_TIMEOUT:
                raise ShellError(
                    f"{self.where}: {self.lingering} abandoned commands are still running and hold every session",
                    hint="terminate them on the node, or raise MaxSessions there",
                )
            # `open` has guessed the server's limit while channels were opening and closing, so it may be too low. Allow
            # one more channel; if the server refuses it, `open` lowers the limit again.
            self._limit = min(self._configured_limit, self._limit + 1)

        if not self.is_open:
            raise self.lost()
        self._used += 1
        return None

    async def _wait_for_release(self) -> bool:
        """Wait until a slot is released for us or the connection ends. Returns False if `RETRY` seconds pass first."""
        waiter = asyncio.get_running_loop().create_future()
        self._waiters.append(waiter)
        try:
            done, _ = await asyncio.wait(
                {waiter, self._client.ended}, timeout=RETRY, return_when=asyncio.FIRST_COMPLETED
            )
        except asyncio.CancelledError:
            if waiter.done() and not waiter.cancelled():
                self._wake_next()  # pass on the slot we were granted
            raise
        finally:
            with contextlib.suppress(ValueError):
                self._waiters.remove(waiter)
            waiter.cancel()
        return bool(done)

    async def _open_extra_if_stuck(self, waiting_since: float) -> RemoteConnection | None:
        """Like `_open_extra`, but return None while commands still start and end, as a slot will be free soon.

        `waiting_since` is the loop time at which the caller began to wait for a channel.
        """
        quiet_seconds = asyncio.get_running_loop().time() - max(waiting_since, self.last_activity)
        if quiet_seconds < EXTRA_LOGIN_AFTER or self._starting:
            return None
        return await self._open_extra()

    async def _open_extra(self) -> RemoteConnection | None:
        """Return the extra connection, and log in for it if necessary.

        Returns None if no more connections are allowed. Raises ShellError if the login fails, or has failed recently.
        """
        async with self._extra_login_lock:
            if self._log_in_extra is None:
                return None
            if self._other and self._other.is_open:
                return self._other

            now = asyncio.get_running_loop().time()
            if now >= self._next_extra_login:
                try:
                    extra = await self._log_in_extra()
                except SshError as error:
                    was_rejected = not error.retry
                    self._next_extra_login = math.inf if was_rejected else now + EXTRA_LOGIN_RETRY
                    self._extra_login_problem = error.message
                else:
                    await self._replace_extra(extra)
                    return extra

            raise ShellError(
                f"{self.where}: sshd allows no more sessions, and an extra login failed: {self._extra_login_problem}",
                hint="raise MaxSessions in its sshd_config",
            )

    async def _replace_extra(self, extra: RemoteConnection) -> None:
        """Make the new connection `extra` our extra one.

        If we had one before, that has ended. It may have an extra connection of its own, which must stay open. So the
        chain `self → ended → next` becomes `self → extra → next`.
        """
        ended = self._other
        self._other = extra
        if ended:
            extra._other = ended._other
            ended._other = None
            await ended.close()
        if not self.is_open:  # we were closed during the login
            await extra.close()

    def release(self) -> None:
        """Release the slot of a closed channel."""
        self._used -= 1
        self._wake_next()

    def _wake_next(self) -> None:
        while self._waiters:
            waiter = self._waiters.popleft()
            if not waiter.done():
                waiter.set_result(None)
                return


class RemoteChannel(BaseChannel, asyncssh.SSHClientSession[bytes]):
    """A `Channel` for one SSH session."""

    def __init__(self, connection: RemoteConnection, receiver: Receiver) -> None:
        self._connection = connection
        super().__init__(receiver)
        self._channel: asyncssh.SSHClientChannel[bytes] | None = None
        self._holds_slot = True
        self._lingers = False
        """Whether this channel is counted in the connection's `lingering`."""

    def write(self, data: bytes) -> None:
        if self._channel and data:
            try:
                self._channel.write(data)
            except OSError:
                return  # it has just closed, which `closed` reports

    def write_eof(self) -> None:
        if self._channel:
            with contextlib.suppress(OSError):
                self._channel.write_eof()

    def kill(self, signal: str) -> None:
        if self._channel and self.exit_status is None:
            with contextlib.suppress(OSError):
                self._channel.send_signal(signal)

    def pause(self) -> None:
        if self._channel:
            self._channel.pause_reading()

    def resume(self) -> None:
        if self._channel:
            self._channel.resume_reading()

    def close(self) -> None:
        self._closing = True
        if self._channel:
            self._terminate()
            self._channel.close()

    def abort(self) -> None:
        self._closing = True
        if self._channel:
            self._terminate()
            self._channel.abort()

    def _terminate(self) -> None:
        """Ask the server to send SIGTERM to the command, if it still runs.

        Closing the channel alone would leave the command running, and sshd would keep counting its session.
        """
        if self._channel and self.exit_status is None:
            if self._holds_slot and not self._lingers:
                self._lingers = True
                self._connection.lingering += 1
            with contextlib.suppress(OSError):
                self._channel.send_signal("TERM")

    def abandoned(self, creating: asyncio.Future[None]) -> None:
        """Clean up a channel whose caller was cancelled while it was opening. `creating` is the finished request."""
        has_opened = not creating.cancelled() and creating.exception() is None
        if has_opened:
            self.abort()  # `connection_lost` then frees the slot
        else:
            self.free()

    def free(self) -> None:
        """Release the connection's slot. Idempotent."""
        if self._holds_slot:
            self._holds_slot = False
            if self._lingers:
                self._connection.lingering -= 1
            self._connection.release()

    # asyncssh's callbacks

    def connection_made(self, chan: asyncssh.SSHClientChannel[bytes]) -> None:
        self._channel = chan
        disable_packet_log(chan)
        if self._receiver is None:
            chan.close()  # the caller was cancelled, so the command must not be sent

    def data_received(self, data: bytes, datatype: Any) -> None:
        is_error = datatype == asyncssh.EXTENDED_DATA_STDERR
        output_filter = self._stderr_filter if is_error else self._stdout_filter
        data = output_filter.feed(data)
        if data:
            self._deliver(data, is_error)

    def eof_received(self) -> bool:
        return True  # the exit status is still to come

    def exit_status_received(self, status: int) -> None:
        self.exit_status = status

    def exit_signal_received(self, signal: str, core_dumped: bool, msg: str, lang: str) -> None:
        """Record the signal that has killed the command, such as `TERM`, and the status 128 + n, as a shell would."""
        self.signal = clean(signal, 20)
        number = getattr(signals, f"SIG{self.signal}", None)
        self.exit_status = 128 + number if isinstance(number, signals.Signals) else _NO_STATUS

    def connection_lost(self, exc: Exception | None) -> None:
        """Handle the end of the channel: release its slot, and tell the receiver how the command has ended."""
        self._channel = None
        self._writable.set()  # wake a writer that waits for room in the buffer
        error = self._finish_output(exc)

        receiver = self._receiver
        self._receiver = None
        self._connection.last_activity = asyncio.get_running_loop().time()
        self.free()
        if self.exit_status is None:
            self.exit_status = _NO_STATUS
        if receiver:
            receiver.closed(error)

    def _finish_output(self, cause: Exception | None) -> SshError | None:
        """Deliver the output that the filters still hold back. Returns the error for the receiver, if there is one.

        `cause` is the exception with which asyncssh has ended the channel, or None after a normal end.
        """
        connection = self._connection
        held_stdout = self._stdout_filter.end()
        held_stderr = self._stderr_filter.end()

        error = None
        was_closed_by_us = self._closing or connection.closing
        if not was_closed_by_us:
            if cause is not None or not connection.is_open:
                error = connection.lost(cause)
            elif self._was_replaced():
                # The output is not from our command, so it goes into the error instead.
                stdout = self._stdout_filter.before
                stderr = self._stderr_filter.before
                return refusals.session_error(stdout, stderr, connection.node, connection.where, self.exit_status)

        if held_stdout:
            self._deliver(held_stdout, is_error=False)
        if held_stderr:
            self._deliver(held_stderr, is_error=True)
        return error

    def _was_replaced(self) -> bool:
        """Whether the server has run something else than our command, or nothing.

        This happens with an expired password, `nologin` as the shell, or a forced command.
        """
        if self._stdout_filter.has_marker:
            return False
        if self.exit_status is None or self.signal:  # it may have been killed while the login shell was starting
            return False
        # A login shell that cannot parse our command may print no marker either. But that is an error in the command.
        has_syntax_error = self.exit_status and refusals.find_syntax_error(self._stderr_filter.before)
        return not has_syntax_error
