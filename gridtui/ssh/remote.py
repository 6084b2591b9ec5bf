"""Run commands over an asyncssh connection, within the server's session limit.

Sessions use byte callbacks instead of readline, which saves a quarter of the CPU time at 200 streams.
"""

from __future__ import annotations

import asyncio
import contextlib
import math
import signal as signals
from collections import deque
from collections.abc import AsyncIterator, Awaitable, Callable
from typing import Any

import asyncssh

from ..errors import ConnectionLost, Evidence, ShellError, SshError
from ..model import clean
from . import failures, preamble, refusals
from .connection import BaseChannel, Completed, Receiver, Tunnel, run_command
from .login import LoginResult
from .patches import disable_packet_log
from .quote import portable

_FULL = (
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

# /proc/PID/fd shows both ends of a pipe as the same `pipe:[inode]`: proc(5).
# The children are read before sshd's pipes, or a command that starts in between would look like an orphan.
_REAP_SCRIPT = """
exec 2>/dev/null
up=$PPID
[ -r /proc/$up/fd ] || exit 3
orphans() {
    set --
    for child in $(cat /proc/$up/task/*/children); do
        [ "$child" = $$ ] || set -- "$@" "$child" "$(readlink /proc/$child/fd/1)" "$(readlink /proc/$child/fd/2)"
    done
    held=" "
    for end in /proc/$up/fd/*; do held="$held$(readlink "$end") "; done
    while [ $# != 0 ]; do
        child=$1 out=$2 err=$3
        shift 3
        case $out in pipe:*) ;; *) out=$err ;; esac
        case $out in pipe:*) ;; *) continue ;; esac
        case $held in *" $out "*) continue ;; esac
        case $err in pipe:*) case $held in *" $err "*) continue ;; esac ;; esac
        echo "$child"
    done
}
for signal in "$@"; do
    children=$(orphans)
    [ "$children" ] || exit 0
    for child in $children; do kill -s $signal -- "-$child"; done
    tick=0
    while [ $tick -lt 10 ] && [ "$(orphans)" ]; do tick=$((tick + 1)); sleep 0.1; done
done
[ "$(orphans)" ] && exit 4
exit 0
"""

ExtraLogin = Callable[[], Awaitable["RemoteConnection"]]


class RemoteConnection:
    """An authenticated connection to one node.

    `more` opens an extra connection for channels beyond the server's MaxSessions. It is closed together with this one.
    """

    def __init__(
        self, login: LoginResult, where: str, node: str, sessions: int, more: ExtraLogin | None = None
    ) -> None:
        self.ssh = login.connection
        self._client = login.client
        self._proxy = login.proxy
        self.login_seconds = login.seconds
        self._where = where
        self._node = node
        self._sessions = self._limit = sessions
        self._starting = 0
        self._used = 0
        self.lingering = 0
        """The number of abandoned channels whose commands are still running."""
        self.last_activity = 0.0
        """Loop time at which a command last started or ended."""
        self._served = False
        self._queue: deque[asyncio.Future[None]] = deque()
        self.closing = False
        """Whether the connection was closed from this side."""
        self._more = more
        self._next_login = 0.0
        self._refusal = ""
        self._other: RemoteConnection | None = None
        self._adding = asyncio.Lock()

    @property
    def is_open(self) -> bool:
        return not self.closing and not self._client.ended.done() and not self.ssh.is_closed()

    @property
    def is_busy(self) -> bool:
        """Whether a command is running."""
        return self.is_open and bool(self._used or (self._other and self._other.is_busy))

    @property
    def pinned(self) -> str:
        """The fingerprint that this login added to known_hosts, or ''."""
        return self._client.trust.pinned

    async def run(
        self, command: str, *, input: bytes = b"", timeout: float | None = None, limit: int = 1 << 20
    ) -> Completed:
        done = await run_command(self, self._where, self._node, command, input, timeout, limit)
        if done.exit_status == -1 and not self.is_open:
            raise self.lost()
        return done

    @contextlib.asynccontextmanager
    async def open_tunnel(self, host: str, port: int) -> AsyncIterator[Tunnel]:
        try:
            reader, writer = await self.ssh.open_connection(host, port)
        except asyncssh.Error as error:
            is_prohibited = error.code == asyncssh.OPEN_ADMINISTRATIVELY_PROHIBITED
            raise OSError(_PROHIBITED if is_prohibited and self.is_open else str(error)) from None
        try:
            yield Tunnel(reader, writer, writer.wait_closed)
        except* asyncssh.Error:
            pass  # `closed` reports the loss
        finally:
            writer.channel.abort()

    async def reap_orphans(self, *signals: str) -> bool:
        """sshd terminates nothing when a channel closes, and forwards no signals to root logins, but it closes its ends of the pipes.

        On Linux, the orphans are therefore the children of this connection's sshd whose output pipes sshd no longer holds. Their process
        groups get `signals` in turn. Commands with an open channel and daemonised processes are not affected.
        """
        try:
            return (await self.run(f"exec {portable(_REAP_SCRIPT, *signals)}", timeout=REAP_TIMEOUT)).exit_status == 0
        except SshError:
            return False

    async def closed(self) -> SshError | None:
        cause = await asyncio.shield(self._client.ended)
        return None if self.closing else failures.translate_disconnect(cause, self._where, self._node)

    async def close(self) -> None:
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
            for waiter in self._queue:
                if not waiter.done():
                    waiter.set_result(None)
            if self._proxy:
                await self._proxy.close()

    def lost(self, cause: BaseException | None = None) -> ConnectionLost:
        ended = self._client.ended
        return failures.translate_disconnect(
            cause or (ended.result() if ended.done() else None), self._where, self._node
        )

    async def open(self, command: str, receiver: Receiver) -> RemoteChannel:
        if not command:
            raise ShellError(f"{self._where}: no command")  # asyncssh would start an interactive shell
        pauses = iter(LINGER)
        begun = asyncio.get_running_loop().time()
        while True:
            other = await self._acquire_slot()
            if other:
                return await other.open(command, receiver)
            session = RemoteChannel(self, receiver)
            creating = asyncio.ensure_future(self._create(session, command))
            try:
                await asyncio.shield(creating)
            except asyncio.CancelledError:
                session.detach()
                creating.add_done_callback(session.abandoned)
                raise
            except asyncssh.ChannelOpenError as error:
                session.detach()
                session.free()
                if not self.is_open:
                    raise self.lost() from None
                if error.code not in _FULL:
                    raise self._refused(error, command) from None
                if self._used:
                    self._limit = self._used  # the server's limit: wait for a channel to close
                    held = asyncio.get_running_loop().time() - max(begun, self.last_activity)
                    if held >= EXTRA_LOGIN_AFTER and not self._starting and (other := await self._open_extra()):
                        return await other.open(command, receiver)
                    continue
                pause = next(pauses, None) if self._served else None
                if pause is None:
                    raise self._refused(error, command) from None
                await asyncio.sleep(pause)
                continue
            except (OSError, asyncssh.Error) as error:
                session.detach()
                session.free()
                raise self.lost(error) from None
            self._served = True
            self.last_activity = asyncio.get_running_loop().time()
            return session

    async def _create(self, session: RemoteChannel, command: str) -> None:
        # Non-UTF-8 bytes are stored as surrogates (PEP 383); asyncssh sends bytes unchanged.
        text: Any = preamble.add_marker(command).encode("utf-8", "surrogateescape")
        self._starting += 1
        try:
            await self.ssh.create_session(lambda: session, text, encoding=None, request_pty=False, x11_forwarding=False)
        except AttributeError:
            if self.is_open:
                raise
            # The connection ended just after the node accepted the command, and asyncssh has already released the session.
            raise asyncssh.ChannelOpenError(asyncssh.OPEN_CONNECT_FAILED, "the connection ended") from None
        finally:
            self._starting -= 1

    def _refused(self, error: asyncssh.ChannelOpenError, command: str) -> ShellError:
        return ShellError(
            f"{self._where}: logged in, but cannot run commands: {clean(error.reason, 200)}",
            hint="see MaxSessions, ForceCommand and the account's login shell on the node",
            evidence=Evidence(self._node, clean(command, 500)),
        )

    async def _acquire_slot(self) -> RemoteConnection | None:
        """Wait in FIFO order for a free channel, or return the extra connection to use. Raises ConnectionLost or ShellError."""
        begun = asyncio.get_running_loop().time()
        while self._used >= self._limit and self.is_open:
            if self._other and self._other.is_open and self._limit < self._sessions:
                return self._other
            waiter = asyncio.get_running_loop().create_future()
            self._queue.append(waiter)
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
                    self._queue.remove(waiter)
                waiter.cancel()
            if not done:
                waited = asyncio.get_running_loop().time() - begun
                if self.lingering >= self._used and waited >= ABANDONED_TIMEOUT:
                    raise ShellError(
                        f"{self._where}: {self.lingering} abandoned commands are still running and hold every session",
                        hint="terminate them on the node, or raise MaxSessions there",
                    )
                # The limit was inferred while channels were opening and closing, so it may be too low.
                self._limit = min(self._sessions, self._limit + 1)
        if not self.is_open:
            raise self.lost()
        self._used += 1
        return None

    async def _open_extra(self) -> RemoteConnection | None:
        """Return the extra connection, or None if no more are allowed. Raises ShellError if its login fails."""
        async with self._adding:
            if self._more is None or (self._other and self._other.is_open):
                return self._other
            now = asyncio.get_running_loop().time()
            if now >= self._next_login:
                ended = self._other
                try:
                    self._other = await self._more()
                except SshError as error:
                    self._next_login = now + EXTRA_LOGIN_RETRY if error.retry else math.inf
                    self._refusal = error.message
                else:
                    if ended:  # keep the rest of the chain
                        self._other._other = ended._other
                        ended._other = None
                        await ended.close()
                    if not self.is_open:
                        await self._other.close()
                    return self._other
            raise ShellError(
                f"{self._where}: sshd allows no more sessions, and an extra login failed: {self._refusal}",
                hint="raise MaxSessions in its sshd_config",
            )

    def release(self) -> None:
        """Release the slot of a closed channel."""
        self._used -= 1
        self._wake_next()

    def _wake_next(self) -> None:
        while self._queue:
            waiter = self._queue.popleft()
            if not waiter.done():
                waiter.set_result(None)
                return


class RemoteChannel(BaseChannel, asyncssh.SSHClientSession[bytes]):
    """A `Channel` for one SSH session."""

    def __init__(self, connection: RemoteConnection, receiver: Receiver) -> None:
        self._connection = connection
        super().__init__(receiver)
        self._channel: asyncssh.SSHClientChannel[bytes] | None = None
        self._holds = True
        self._lingers = False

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
        """Request SIGTERM (see `Channel.kill`). Closing alone leaves the command running, and sshd keeps counting its session."""
        if self._channel and self.exit_status is None:
            if self._holds and not self._lingers:
                self._lingers = True
                self._connection.lingering += 1
            with contextlib.suppress(OSError):
                self._channel.send_signal("TERM")

    def abandoned(self, creating: asyncio.Future[None]) -> None:
        """Clean up a channel whose caller was cancelled while it was opening."""
        if not creating.cancelled() and creating.exception() is None:
            self.abort()
        else:
            self.free()

    def free(self) -> None:
        """Release the connection's slot. Idempotent."""
        if self._holds:
            self._holds = False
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
        data = self._filters[is_error].feed(data)
        if data:
            self._deliver(data, is_error)

    def eof_received(self) -> bool:
        return True  # the exit status is still to come

    def exit_status_received(self, status: int) -> None:
        self.exit_status = status

    def exit_signal_received(self, signal: str, core_dumped: bool, msg: str, lang: str) -> None:
        self.signal = clean(signal, 20)
        number = getattr(signals, f"SIG{self.signal}", None)
        self.exit_status = 128 + number if isinstance(number, signals.Signals) else -1

    def connection_lost(self, exc: Exception | None) -> None:
        connection = self._connection
        self._channel = None
        self._writable.set()
        begun = self._filters[0].has_marker
        held = [stream.end() for stream in self._filters]
        stdout, stderr = (stream.before for stream in self._filters)
        error: SshError | None = None
        if self._closing or connection.closing:
            pass
        elif exc is not None or not connection.is_open:
            error = connection.lost(exc)
        elif (
            begun
            or self.exit_status is None
            or self.signal
            or (self.exit_status and refusals.find_syntax_error(stderr))
        ):
            pass
        else:  # an expired password, `nologin`, a forced command: something else ran, or nothing
            error = refusals.session_error(stdout, stderr, connection._node, connection._where, self.exit_status)
            held = []
        for is_error, data in enumerate(held):
            if data:
                self._deliver(data, bool(is_error))
        receiver = self._receiver
        self._receiver = None
        connection.last_activity = asyncio.get_running_loop().time()
        self.free()
        if self.exit_status is None:
            self.exit_status = -1
        if receiver:
            receiver.closed(error)
