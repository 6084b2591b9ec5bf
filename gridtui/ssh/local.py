"""Run commands on this machine, for nodes with `ansible_connection: local`.

Each command runs as `/bin/sh -c` in its own process group, which ends with it. The methods of `Connection` and
`Channel` are documented in the module `connection`. The module `multiplexed` extends these classes to run `ssh`
processes.

A `Receiver` is the caller's object that gets a command's output. A channel inherits these from `BaseChannel`:
`_receiver` (None after `detach`), `_deliver`, which passes output to it, `_closing`, which says that we have closed the
channel, and the event `_writable`, for which writers wait.
"""

from __future__ import annotations

import asyncio
import contextlib
import os
import signal as signals
from collections.abc import Callable
from typing import cast

from ..errors import ConnectionLost, Evidence, ShellError, SshError
from ..model import clean
from .connection import BaseChannel, Completed, Receiver, Tunnel, run_command

SHELL = "/bin/sh"

GRACE = 1.0
"""Seconds between SIGTERM and SIGKILL for a command that is closed."""

_STDIN = 0
_STDOUT = 1


class LocalConnection:
    """A `Connection` to this machine, which is the node named `node`. At most `sessions` commands run at once."""

    ssh = None

    def __init__(self, node: str, sessions: int) -> None:
        self.login_seconds = 0.0
        self.node = node
        self._slots = asyncio.Semaphore(sessions)
        self._channels: set[LocalChannel] = set()
        self._end: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        """Resolved when the connection is closed."""

    @property
    def is_open(self) -> bool:
        return not self._end.done()

    async def run(
        self, command: str, *, input: bytes = b"", timeout: float | None = None, limit: int = 1 << 20
    ) -> Completed:
        """Run a command and collect up to `limit` bytes of each output. Raises ConnectionLost or ShellError."""
        done = await run_command(
            self, where=self.node, node=self.node, command=command, input=input, timeout=timeout, limit=limit
        )
        if not self.is_open:  # closing the connection may have cut the command short
            raise self.closed_error()
        return done

    def open_tunnel(self, host: str, port: int) -> contextlib.AbstractAsyncContextManager[Tunnel]:
        raise OSError("the node is this machine")

    async def reap_orphans(self, *signals: str) -> bool:
        """Wait for the commands whose channels were closed, and return whether they have ended in time.

        It sends no signals, because closing a channel already kills its process group.
        """
        abandoned = [channel for channel in self._channels if channel.is_abandoned]
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(3 * GRACE):
                for channel in abandoned:
                    await channel.gone.wait()
                return True
        return False

    async def closed(self) -> SshError | None:
        await asyncio.shield(self._end)
        return None

    async def close(self) -> None:
        """Terminate all commands, and wait until they have ended."""
        if not self._end.done():
            self._end.set_result(None)
        for channel in tuple(self._channels):
            channel.close()
        for channel in tuple(self._channels):
            await channel.gone.wait()

    async def open(self, command: str, receiver: Receiver) -> LocalChannel:
        """Start a command as soon as fewer than `sessions` are running. Raises ConnectionLost or ShellError."""
        if not command:
            raise ShellError(f"{self.node}: no command")
        await self._slots.acquire()
        if not self.is_open:
            self._slots.release()
            raise self.closed_error()

        channel = self._create_channel(receiver)
        self._channels.add(channel)
        try:
            await self._start_process(channel, command)
        except (OSError, ValueError) as error:
            channel.gone.set()
            self.release(channel)
            program, *_ = self._build_argv(command="")  # the shell, or `ssh` in a subclass
            raise ShellError(
                f"{self.node}: cannot start {program}: {clean(str(error), 200)}",
                evidence=Evidence(self.node, clean(command, 500)),
            ) from None

        if self._end.done():
            channel.close()  # the connection was closed while the shell was being started
        return channel

    async def _start_process(self, channel: LocalChannel, command: str) -> None:
        """Start the process for a channel. If the caller is cancelled, the process still starts, and is then ended."""
        env = None if os.environ.get("SHELL") else {**os.environ, "SHELL": SHELL}  # sshd always sets it
        argv = self._build_argv(command)
        loop = asyncio.get_running_loop()
        starting = asyncio.ensure_future(loop.subprocess_exec(lambda: channel, *argv, env=env, start_new_session=True))
        try:
            await asyncio.shield(starting)
        except asyncio.CancelledError:
            channel.detach()
            starting.add_done_callback(lambda _: channel.close())
            raise

    def _create_channel(self, receiver: Receiver) -> LocalChannel:
        return LocalChannel(receiver, self.release)

    def _build_argv(self, command: str) -> list[str]:
        return [SHELL, "-c", command]

    def release(self, channel: LocalChannel) -> None:
        """Forget a channel that has ended, so that another command may start."""
        self._channels.discard(channel)
        self._slots.release()

    def closed_error(self) -> ConnectionLost:
        return ConnectionLost(f"{self.node}: the local transport is closed")


class LocalChannel(BaseChannel, asyncio.SubprocessProtocol):
    """A `Channel` for one local process group. `on_end` is called when it has ended and its pipes are closed."""

    def __init__(self, receiver: Receiver, on_end: Callable[[LocalChannel], None]) -> None:
        super().__init__(receiver)
        self._on_end = on_end
        self._transport: asyncio.SubprocessTransport | None = None
        self._kill_timer: asyncio.TimerHandle | None = None
        self.gone = asyncio.Event()
        """Set when the process has ended and its pipes are closed."""

    @property
    def is_abandoned(self) -> bool:
        """Whether nobody waits for this command any more: the channel was closed, or its caller was cancelled."""
        return self._closing or not self._receiver

    def write(self, data: bytes) -> None:
        pipe = self._get_stdin()
        if pipe and data:
            pipe.write(data)

    def write_eof(self) -> None:
        pipe = self._get_stdin()
        if pipe:
            pipe.close()  # flushes the buffer first

    def kill(self, signal: str) -> None:
        if self._transport and not self.gone.is_set():
            self._signal_group(signals.Signals[f"SIG{signal}"])

    def pause(self) -> None:
        pipe = self._get_stdout()
        if pipe:
            pipe.pause_reading()

    def resume(self) -> None:
        pipe = self._get_stdout()
        if pipe and not pipe.is_closing():
            pipe.resume_reading()

    def close(self) -> None:
        """Terminate the command, without waiting for its end. Idempotent."""
        if self._closing or self.gone.is_set():
            return
        self._closing = True
        # Without a transport, the process is still starting, and `connection_made` will terminate it.
        if self._transport:
            self._terminate()

    abort = close

    def _terminate(self) -> None:
        """Send SIGTERM now, and SIGKILL after `GRACE`. Read on meanwhile, so that the command is not blocked."""
        self.write_eof()
        self._signal_group(signals.SIGTERM)
        self._kill_timer = asyncio.get_running_loop().call_later(GRACE, self._signal_group, signals.SIGKILL)
        self.resume()

    # asyncio's callbacks

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._transport = cast(asyncio.SubprocessTransport, transport)
        if self._closing:
            self._terminate()

    def pipe_data_received(self, fd: int, data: bytes) -> None:
        self._deliver(data, is_error=fd != _STDOUT)

    def pipe_connection_lost(self, fd: int, exc: Exception | None) -> None:
        if fd == _STDIN:
            self._writable.set()  # the command closed its input

    def process_exited(self) -> None:
        """Record the exit status as a shell would: 128 + n after signal n. The pipes may still be open."""
        assert self._transport is not None
        code = self._transport.get_returncode()
        assert code is not None
        if code < 0:  # killed by a signal
            signal_number = -code
            with contextlib.suppress(ValueError):  # Python has no name for some signals
                self.signal = signals.Signals(signal_number).name.removeprefix("SIG")
            self.exit_status = 128 + signal_number
        else:
            self.exit_status = code

        if self._closing:
            # Its children could keep the pipes open forever, so kill them without waiting.
            self._signal_group(signals.SIGKILL)
            self._transport.close()

    def connection_lost(self, exc: Exception | None) -> None:
        """Clean up after the process has exited and all its pipes are closed."""
        if self._kill_timer:
            self._kill_timer.cancel()
        if self._transport:
            self._transport.close()
        receiver = self._receiver
        self._receiver = None
        self.gone.set()
        self._writable.set()  # wake a writer that still waits
        self._on_end(self)
        self._finish(receiver)

    def _finish(self, receiver: Receiver | None) -> None:
        """Tell the receiver that the command has ended."""
        if receiver:
            receiver.closed(None)

    def _signal_group(self, number: signals.Signals) -> None:
        """Signal the process group. Its id stays valid while children of an exited leader are alive."""
        assert self._transport is not None
        with contextlib.suppress(ProcessLookupError, PermissionError):
            os.killpg(self._transport.get_pid(), number)

    def _get_stdin(self) -> asyncio.WriteTransport | None:
        """Return the pipe to the command's input, or None if it is not open."""
        if not self._transport:
            return None
        pipe = self._transport.get_pipe_transport(_STDIN)
        if not pipe or pipe.is_closing():
            return None
        return cast(asyncio.WriteTransport, pipe)

    def _get_stdout(self) -> asyncio.ReadTransport | None:
        """Return the pipe from the command's output, or None if the command has not started yet."""
        if not self._transport:
            return None
        return cast("asyncio.ReadTransport | None", self._transport.get_pipe_transport(_STDOUT))
