"""Run one task on one connection: input, output limits, sudo and termination. Node failures become results, not exceptions."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Callable, Sequence
from typing import Literal

from .._base.cancellation import time_limit
from ..errors import GridtuiError, ShellError, SshError
from ..inventory.become import WrongPasswordError
from ..model import size
from ..ssh import Channel, Connection, preamble
from .lines import ChunkPassthrough, LineSplitter
from .model import ExecResult, ExecStatus, Task
from .sudo import NoPasswordError, SudoHandshake, SudoPassword, SudoStage

Stream = Literal["stdout", "stderr"]
OnLines = Callable[[str, Stream, Sequence[bytes]], None]
"""Non-blocking callback for output: node, stream, and lines without newlines.

If the callback has a true attribute `exact`, it receives unmodified chunks instead of lines.
"""

GRACE = 3.0
"""Seconds that a command has to exit after SIGTERM before its channel is closed."""
GRACE_ROOT = 0.2
"""The grace period for root logins, to which sshd does not forward signals."""
FLOOD_FACTOR = 64
"""A command whose output is not streamed is terminated after writing this multiple of its limit."""
_CHUNK = 1 << 16


class OutputBudget:
    """The bytes of output that all nodes of a run may store together."""

    def __init__(self, total: int) -> None:
        self._left = total

    def take(self, wanted: int) -> int:
        """Reserve up to `wanted` bytes and return the number granted."""
        granted = max(0, min(wanted, self._left))
        self._left -= granted
        return granted


class Execution:
    """The `ssh.Receiver` of one command. Call `finish` once, and `interrupt` or `abandon` while it runs."""

    def __init__(
        self,
        node: str,
        task: Task,
        connection: Connection,
        budget: OutputBudget,
        *,
        on_lines: OnLines | None = None,
        password: SudoPassword | None = None,
        grace: float = GRACE,
    ) -> None:
        self._node = node
        self._task = task
        self._connection = connection
        self._budget = budget
        self._on_lines = on_lines
        self._password = password
        self._grace = grace
        self._loop = asyncio.get_running_loop()
        self._started = self._loop.time()
        self._handshake = SudoHandshake() if task.sudo else None
        self._opened = asyncio.Event()
        """Set once `_channel` exists. A fast sudo can prompt before `open` returns."""
        self._stdout = bytearray()
        self._stderr = bytearray()
        split = ChunkPassthrough if getattr(on_lines, "exact", False) else LineSplitter
        self._out = split() if on_lines else None
        self._err = split() if on_lines else None
        self._preambles = (preamble.PreambleFilter(), preamble.PreambleFilter()) if task.sudo else None
        """Removes anything that root's login shell prints before the command."""
        self._truncated = self._has_output = False
        self._output_left = FLOOD_FACTOR * max(task.limit, _CHUNK) if on_lines is None else None
        self._channel: Channel | None = None
        self._closed = False
        self._lost: SshError | None = None
        self._interruption: tuple[ExecStatus, str] | None = None
        self._abandoned = False
        self._wake: asyncio.Future[None] = self._loop.create_future()
        self._runner: asyncio.Task[object] | None = None
        self._input_task: asyncio.Task[None] | None = None
        self._verifying = False
        self._answers = 0
        self._sudo_error: GridtuiError | None = None
        self._timer: asyncio.TimerHandle | None = None

    async def finish(self) -> ExecResult:
        """Run the command and return its result."""
        self._runner = asyncio.current_task()
        self._start_timer()
        try:
            return await self._run()
        finally:
            if self._timer:
                self._timer.cancel()
            if self._input_task:
                self._input_task.cancel()
            if self._handshake and self._handshake.stage is SudoStage.WRONG:
                self._report_password(accepted=False)
            if self._verifying and self._password:
                self._password.mark_unverified()
            if self._channel and not self._closed:
                self._channel.close()

    def interrupt(self, status: str, reason: str) -> None:
        """Send SIGTERM and end of file, then close the channel after the grace period."""
        if self._interruption is None and not self._closed:
            self._interruption = (ExecStatus(status), reason)
            if self._channel is None and self._runner and not self._has_output:
                self._runner.cancel()  # still waiting for the channel; after output, `open` is about to return
            else:
                self._notify()

    def abandon(self) -> None:
        """Kill the command without waiting."""
        self._abandoned = True
        self.interrupt(ExecStatus.CANCELLED, "stopped")
        if self._channel and not self._closed:
            self._channel.kill("KILL")
        self._notify()

    # ssh.Receiver

    def received(self, data: bytes) -> None:
        """Handle standard output."""
        self._has_output = True
        self._take_stdout(self._preambles[0].feed(data) if self._preambles else data)

    def received_stderr(self, data: bytes) -> None:
        """Handle standard error."""
        self._has_output = True
        if self._handshake and self._handshake.stage is not SudoStage.STARTED:
            data = self._handle_sudo(data)
        self._take_stderr(self._preambles[1].feed(data) if self._preambles else data)

    def closed(self, error: SshError | None) -> None:
        """Handle the end of the channel."""
        self._closed = True
        self._lost = error
        if self._preambles:
            self._take_stdout(self._preambles[0].end())
            self._take_stderr(self._preambles[1].end())
        if self._out and self._err:
            self._emit("stdout", self._out.end())
            self._emit("stderr", self._err.end())
        self._notify()

    # running and terminating

    async def _run(self) -> ExecResult:
        command = self._task.command_for(self._node)
        if self._handshake:
            command = self._handshake.command(preamble.add_marker(command))
        try:
            self._channel = await self._connection.open(command, self)
        except asyncio.CancelledError:
            if self._interruption is None:
                raise
            if self._runner:
                self._runner.uncancel()
            return self._build_result(left=not await self._reap())  # it may already have been sent
        except SshError as error:
            self._closed = True
            return self._unreachable(error)
        self._opened.set()
        if self._handshake is None or self._handshake.stage is SudoStage.STARTED:
            self._send_input()
        while not self._closed and self._interruption is None:
            await self._wait_for_event()
        ended = True if self._closed else await self._terminate(self._channel)
        return self._build_result(left=not ended)

    async def _terminate(self, channel: Channel) -> bool:
        """Terminate the command. Return whether its exit was confirmed."""
        channel.kill("TERM")
        channel.write_eof()
        if await self._wait_for_exit(self._grace):
            return True
        if self._is_forceful and not self._abandoned:
            channel.kill("KILL")
            if await self._wait_for_exit(self._grace):
                return True
        channel.close()
        return await self._reap()

    @property
    def _is_forceful(self) -> bool:
        return self._interruption is not None and self._interruption[0] is not ExecStatus.CANCELLED

    async def _reap(self) -> bool:
        """Terminate the command after its channel was closed. Return whether it is confirmed gone."""
        if self._abandoned or not self._connection.is_open:
            return False
        signals = ("TERM", "KILL") if self._is_forceful else ("TERM",)
        reaping = asyncio.create_task(self._connection.reap_orphans(*signals))
        try:
            while not reaping.done() and not self._abandoned:
                self._wake = self._loop.create_future()
                await asyncio.wait((reaping, self._wake), return_when=asyncio.FIRST_COMPLETED)
            return reaping.done() and reaping.result()
        finally:
            reaping.cancel()

    async def _wait_for_exit(self, seconds: float) -> bool:
        """Return whether the command exits within `seconds`. `abandon` ends the wait early."""
        with contextlib.suppress(TimeoutError):
            async with time_limit(seconds):
                while not (self._closed or self._abandoned):
                    await self._wait_for_event()
        return self._closed and self._lost is None

    async def _wait_for_event(self) -> None:
        try:
            await self._wake
        finally:
            self._wake = self._loop.create_future()  # a timeout cancels the awaited future

    def _notify(self) -> None:
        if not self._wake.done():
            self._wake.set_result(None)

    def _start_timer(self) -> None:
        seconds = self._task.timeout
        if seconds is not None:
            self._timer = self._loop.call_later(
                seconds, self.interrupt, ExecStatus.TIMEOUT, f"timed out after {seconds:g} s"
            )

    # input

    def _send_input(self) -> None:
        """Send short input at once, and long input in chunks with flow control."""
        assert self._channel is not None
        if len(self._task.stdin) <= _CHUNK:
            self._channel.write(self._task.stdin)
            self._channel.write_eof()
        else:
            self._input_task = asyncio.create_task(self._stream_input(self._channel))

    async def _stream_input(self, channel: Channel) -> None:
        data = memoryview(self._task.stdin)
        while data and not self._closed:
            channel.write(bytes(data[:_CHUNK]))
            data = data[_CHUNK:]
            await channel.drain()
        channel.write_eof()

    # sudo

    def _handle_sudo(self, data: bytes) -> bytes:
        """Advance the sudo handshake, and return the part of standard error that belongs to the command."""
        assert self._handshake is not None
        rest = self._handshake.feed(data)
        if self._handshake.stage is SudoStage.STARTED:
            self._report_password(accepted=True)
            if self._channel:  # otherwise the input is sent when `open` returns
                self._send_input()
        elif self._handshake.stage is SudoStage.ASKED:
            self._handshake.stage = SudoStage.ANSWERED
            self._input_task = asyncio.create_task(self._send_password())
        elif (
            self._handshake.stage is SudoStage.WRONG and self._verifying and self._password and self._password.may_retry
        ):
            if self._handshake.prompts > self._answers:  # else sudo has yet to ask again, or exits
                self._handshake.stage = SudoStage.ANSWERED
                self._handshake.stderr = b""
                self._input_task = asyncio.create_task(self._send_password())
        elif self._handshake.stage is SudoStage.WRONG and self._channel:
            self._report_password(accepted=False)
            self._channel.write_eof()  # sudo exits, so no second attempt counts towards an account lockout
        return rest

    async def _send_password(self) -> None:
        assert self._handshake is not None
        if self._timer:
            self._timer.cancel()  # typing the password does not count towards the timeout
        try:
            if self._password is None:
                raise NoPasswordError("sudo needs a password, but none was given")
            secret = await (self._password.retry if self._verifying else self._password.get)(self._node)
            if secret is None:
                raise WrongPasswordError()
        except NoPasswordError as refused:
            self._report_password(accepted=False)
            await self._opened.wait()
            self._end_sudo(refused)
            return
        self._verifying, self._answers = True, self._answers + 1
        self._start_timer()
        await self._opened.wait()
        if self._channel:
            self._channel.write(f"{secret}\n".encode())

    def _end_sudo(self, error: GridtuiError) -> None:
        self._sudo_error = error
        if self._channel:
            self._channel.write_eof()

    def _report_password(self, *, accepted: bool) -> None:
        if self._verifying and self._password:
            self._verifying = False
            if accepted:
                self._password.mark_accepted()
            else:
                self._password.mark_refused(self._node)

    # output

    def _take_stdout(self, data: bytes) -> None:
        if data:
            self._store(self._stdout, data)
            if self._out:
                self._emit("stdout", self._out.feed(data))

    def _take_stderr(self, data: bytes) -> None:
        if data:
            self._store(self._stderr, data)
            if self._err:
                self._emit("stderr", self._err.feed(data))

    def _store(self, buffer: bytearray, data: bytes) -> None:
        space = min(len(data), self._task.limit - len(buffer))
        granted = self._budget.take(space) if space > 0 else 0
        if granted < len(data):
            self._truncated = self._truncated or self._task.limit > 0
        buffer += data[:granted] if granted < len(data) else data
        if self._output_left is not None:
            self._output_left -= len(data)
            if self._output_left < 0 and self._interruption is None:
                self.interrupt(
                    ExecStatus.FAILED,
                    f"terminated: output exceeded {size(FLOOD_FACTOR * max(self._task.limit, _CHUNK))}",
                )

    def _emit(self, stream: Stream, lines: Sequence[bytes]) -> None:
        if lines and self._on_lines:
            self._on_lines(self._node, stream, lines)

    # result

    def _build_result(self, *, left: bool) -> ExecResult:
        channel = self._channel
        code = channel.exit_status if channel else None
        exit_status = code if code is not None and code >= 0 else None
        if self._interruption:
            status, error = self._interruption
            if status is ExecStatus.CANCELLED and exit_status == 0 and self._closed:
                status, error = ExecStatus.OK, ""  # the command succeeded despite the stop
            return self._make_result(status, exit_status, error, left=left)
        if self._lost:
            return self._unreachable(self._lost, left=True)
        if self._handshake and self._handshake.stage is not SudoStage.STARTED:
            refusal = self._sudo_error or self._handshake.explain_failure(exit_status)
            return self._make_result(ExecStatus.FAILED, exit_status, str(refusal), source=refusal)
        if channel and channel.signal:  # sshd has no name for some, such as SIGBUS
            name = "an unknown signal" if exit_status is None else f"SIG{channel.signal}"
            return self._make_result(ExecStatus.FAILED, exit_status, f"terminated by {name}")
        if exit_status is None:
            return self._make_result(ExecStatus.FAILED, None, "the node reported no exit status")
        return self._make_result(ExecStatus.FAILED if exit_status else ExecStatus.OK, exit_status, "")

    def _unreachable(self, error: SshError, *, left: bool = False) -> ExecResult:
        if isinstance(error, ShellError):
            left = False
        return self._make_result(ExecStatus.UNREACHABLE, None, str(error), left=left, source=error)

    def _make_result(
        self,
        status: ExecStatus,
        exit_status: int | None,
        error: str,
        *,
        left: bool = False,
        source: GridtuiError | None = None,
    ) -> ExecResult:
        return ExecResult(
            self._node,
            status,
            exit_status,
            bytes(self._stdout),
            bytes(self._stderr),
            self._loop.time() - self._started,
            source.layer if isinstance(source, SshError) else None,
            error,
            self._truncated,
            left,
            cause=source.cause if source else None,
        )
