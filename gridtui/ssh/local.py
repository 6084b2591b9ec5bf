"""The local transport for `ansible_connection: local`. Each command runs as `/bin/sh -c` in its own process group, which ends with it."""

from __future__ import annotations

import asyncio
import contextlib
import os
import signal as signals
from collections.abc import Callable
from typing import cast

from .._base.cancellation import time_limit
from ..errors import ConnectionLost, Evidence, ShellError, SshError
from ..model import clean
from .connection import BaseChannel, Completed, Receiver, Tunnel, run_command

SHELL = "/bin/sh"

GRACE = 1.0
"""Seconds between SIGTERM and SIGKILL for a command that is closed."""


class LocalConnection:
    """A `Connection` to this machine."""

    ssh = None

    def __init__(self, node: str, sessions: int) -> None:
        self.login_seconds = 0.0
        self._node = node
        self._slots = asyncio.Semaphore(sessions)
        self._processes: set[LocalChannel] = set()
        self._end: asyncio.Future[None] = asyncio.get_running_loop().create_future()

    @property
    def is_open(self) -> bool:
        return not self._end.done()

    async def run(
        self, command: str, *, input: bytes = b"", timeout: float | None = None, limit: int = 1 << 20
    ) -> Completed:
        done = await run_command(self, self._node, self._node, command, input, timeout, limit)
        if not self.is_open:
            raise self._closed_error()
        return done

    def open_tunnel(self, host: str, port: int) -> contextlib.AbstractAsyncContextManager[Tunnel]:
        raise OSError("the node is this machine")

    async def reap_orphans(self, *signals: str) -> bool:
        """Closing a channel kills its process group, so this only waits."""
        with contextlib.suppress(TimeoutError):
            async with time_limit(3 * GRACE):
                for channel in [channel for channel in self._processes if channel._closing or not channel._receiver]:
                    await channel.gone.wait()
                return True
        return False

    async def closed(self) -> SshError | None:
        await asyncio.shield(self._end)
        return None

    async def close(self) -> None:
        if not self._end.done():
            self._end.set_result(None)
        for channel in tuple(self._processes):
            channel.close()
        for channel in tuple(self._processes):
            await channel.gone.wait()

    async def open(self, command: str, receiver: Receiver) -> LocalChannel:
        if not command:
            raise ShellError(f"{self._node}: no command")
        await self._slots.acquire()
        try:
            if not self.is_open:
                raise self._closed_error()
            loop = asyncio.get_running_loop()
            channel = self._create_channel(receiver)
            self._processes.add(channel)
            env = None if os.environ.get("SHELL") else {**os.environ, "SHELL": SHELL}  # sshd always sets it
            starting = asyncio.ensure_future(
                loop.subprocess_exec(lambda: channel, *self._build_argv(command), env=env, start_new_session=True)
            )
            try:
                await asyncio.shield(starting)
            except asyncio.CancelledError:
                channel.detach()
                starting.add_done_callback(lambda _: channel.close())
                raise
        except (OSError, ValueError) as error:
            channel.gone.set()
            self._ended(channel)
            raise ShellError(
                f"{self._node}: cannot start {self._build_argv('')[0]}: {clean(str(error), 200)}",
                evidence=Evidence(self._node, clean(command, 500)),
            ) from None
        except SshError:
            self._slots.release()
            raise
        if self._end.done():
            channel.close()  # closed while the shell was being started
        return channel

    def _create_channel(self, receiver: Receiver) -> LocalChannel:
        return LocalChannel(receiver, self._ended)

    def _build_argv(self, command: str) -> list[str]:
        return [SHELL, "-c", command]

    def _ended(self, channel: LocalChannel) -> None:
        self._processes.discard(channel)
        self._slots.release()

    def _closed_error(self) -> ConnectionLost:
        return ConnectionLost(f"{self._node}: the local transport is closed")


class LocalChannel(BaseChannel, asyncio.SubprocessProtocol):
    """A `Channel` for one local process group."""

    def __init__(self, receiver: Receiver, on_result: Callable[[LocalChannel], None]) -> None:
        super().__init__(receiver)
        self._ended = on_result
        self._transport: asyncio.SubprocessTransport | None = None
        self._killer: asyncio.TimerHandle | None = None
        self.gone = asyncio.Event()

    def write(self, data: bytes) -> None:
        if data and (pipe := self._stdin()):
            pipe.write(data)

    def write_eof(self) -> None:
        pipe = self._stdin()
        if pipe:
            pipe.close()  # flushes the buffer first

    def kill(self, signal: str) -> None:
        if self._transport and not self.gone.is_set():
            self._kill(signals.Signals[f"SIG{signal}"])

    def pause(self) -> None:
        pipe = self._stdout()
        if pipe:
            pipe.pause_reading()

    def resume(self) -> None:
        pipe = self._stdout()
        if pipe and not pipe.is_closing():
            pipe.resume_reading()

    def close(self) -> None:
        if self._closing or self.gone.is_set():
            return
        self._closing = True
        if self._transport:
            self._terminate()  # if it is still starting, `connection_made` terminates it

    abort = close

    def _terminate(self) -> None:
        self.write_eof()
        self._kill(signals.SIGTERM)
        self._killer = asyncio.get_running_loop().call_later(GRACE, self._kill, signals.SIGKILL)
        self.resume()

    # asyncio's callbacks

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._transport = cast(asyncio.SubprocessTransport, transport)
        if self._closing:
            self._terminate()

    def pipe_data_received(self, fd: int, data: bytes) -> None:
        self._deliver(data, is_error=fd != 1)

    def pipe_connection_lost(self, fd: int, exc: Exception | None) -> None:
        if fd == 0:
            self._writable.set()  # the command closed its input

    def process_exited(self) -> None:
        assert self._transport is not None
        code = self._transport.get_returncode()
        assert code is not None
        if code < 0:
            with contextlib.suppress(ValueError):
                self.signal = signals.Signals(-code).name.removeprefix("SIG")
            code = 128 - code
        self.exit_status = code
        if self._closing:
            # Its children could keep the pipes open forever, so kill them without waiting.
            self._kill(signals.SIGKILL)
            self._transport.close()

    def connection_lost(self, exc: Exception | None) -> None:
        if self._killer:
            self._killer.cancel()
        if self._transport:
            self._transport.close()
        receiver = self._receiver
        self._receiver = None
        self.gone.set()
        self._writable.set()
        self._ended(self)
        self._finish(receiver)

    def _finish(self, receiver: Receiver | None) -> None:
        if receiver:
            receiver.closed(None)

    def _kill(self, number: signals.Signals) -> None:
        """Signal the process group. Its id stays valid while children of an exited leader are alive."""
        assert self._transport is not None
        with contextlib.suppress(ProcessLookupError, PermissionError):
            os.killpg(self._transport.get_pid(), number)

    def _stdin(self) -> asyncio.WriteTransport | None:
        pipe = self._transport.get_pipe_transport(0) if self._transport else None
        return cast(asyncio.WriteTransport, pipe) if pipe and not pipe.is_closing() else None

    def _stdout(self) -> asyncio.ReadTransport | None:
        pipe = self._transport.get_pipe_transport(1) if self._transport else None
        return cast(asyncio.ReadTransport, pipe) if pipe else None
