"""Run one task on one connection, with its input, output limits, sudo and termination.

A failure on the node becomes a result, not an exception. The channel is the SSH session in which the command runs.
The preamble is text that a login shell prints before the command starts.

With sudo, the handshake reads sudo's prompts from standard error until the command starts. All nodes of a run share one
`SudoPassword`. It lets one node try the password, and the others wait until that node reports the outcome.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Callable, Sequence
from typing import Literal, NamedTuple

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
"""Bytes of input that are written at once."""


class OutputBudget:
    """The bytes of output that all nodes of a run may store together."""

    def __init__(self, total: int) -> None:
        self._left = total

    def take(self, wanted: int) -> int:
        """Reserve up to `wanted` bytes and return the number granted."""
        granted = max(0, min(wanted, self._left))
        self._left -= granted
        return granted


class _Output:
    """The state of the command's standard output or standard error."""

    def __init__(self, stream: Stream, on_lines: OnLines | None, *, has_preamble: bool) -> None:
        self.stream = stream
        self.stored = bytearray()
        self.preamble_filter = preamble.PreambleFilter() if has_preamble else None
        self.splitter: LineSplitter | ChunkPassthrough | None = None
        """Prepares the data for `on_lines`. None if there is no such callback."""
        if on_lines:
            wants_chunks = getattr(on_lines, "exact", False)
            self.splitter = ChunkPassthrough() if wants_chunks else LineSplitter()

    def remove_preamble(self, data: bytes) -> bytes:
        """Return the part of the data that comes from the command, and not from the login shell."""
        return self.preamble_filter.feed(data) if self.preamble_filter else data


class _Interruption(NamedTuple):
    """Why a command is being ended, and the status that its result gets."""

    status: ExecStatus
    reason: str


class Execution:
    """One command on one node. Call `finish` once, and `interrupt` or `abandon` while it runs.

    It is also the channel's `ssh.Receiver`: the connection calls `received`, `received_stderr` and `closed`.
    """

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

        self._channel: Channel | None = None
        self._opened = asyncio.Event()
        """Set once `_channel` exists. A fast sudo can prompt before `open` returns."""
        self._closed = False
        self._connection_error: SshError | None = None
        """Why the channel has closed, if the command did not end by itself."""
        self._interruption: _Interruption | None = None
        self._abandoned = False
        self._wake: asyncio.Future[None] = self._loop.create_future()
        """Completed when the channel closes, or the command is interrupted or abandoned."""
        self._runner: asyncio.Task[object] | None = None
        """The task that has called `finish`."""
        self._input_task: asyncio.Task[None] | None = None
        self._timer: asyncio.TimerHandle | None = None

        # With sudo, root's login shell may print text before the command.
        self._stdout = _Output("stdout", on_lines, has_preamble=task.sudo)
        self._stderr = _Output("stderr", on_lines, has_preamble=task.sudo)
        self._has_output = False
        self._truncated = False
        self._flood_limit = FLOOD_FACTOR * max(task.limit, _CHUNK)
        self._bytes_until_flood = self._flood_limit if on_lines is None else None
        """None if the output is streamed, and so may have any length."""

        self._handshake = SudoHandshake() if task.sudo else None
        self._verifying = False
        """Whether sudo has been given a password, and `_password` has not been told the outcome yet."""
        self._passwords_sent = 0
        self._sudo_error: GridtuiError | None = None

    async def finish(self) -> ExecResult:
        """Run the command and return its result."""
        self._runner = asyncio.current_task()
        self._start_timer()
        try:
            return await self._run()
        finally:
            self._clean_up()

    def _clean_up(self) -> None:
        """Stop the background work, release the nodes that wait for the password's outcome, and close the channel."""
        if self._timer:
            self._timer.cancel()
        if self._input_task:
            self._input_task.cancel()
        if self._handshake and self._handshake.stage is SudoStage.WRONG:
            # sudo has refused the password, and may have exited before we could report that.
            self._report_password(accepted=False)
        elif self._verifying and self._password:  # sudo has given no answer to the password
            self._password.mark_unverified()
        if self._channel and not self._closed:
            self._channel.close()

    def interrupt(self, status: str, reason: str) -> None:
        """Make `finish` end the command, and return a result with this status and reason. Only the first call counts.

        The command gets SIGTERM and end of file. Its channel is closed after the grace period.
        """
        if self._interruption is not None or self._closed:
            return
        self._interruption = _Interruption(ExecStatus(status), reason)

        # While `_run` waits for `connection.open`, only a cancellation wakes it. But if output has arrived, that call
        # is about to return anyway.
        is_waiting_for_channel = self._channel is None and not self._has_output
        if is_waiting_for_channel and self._runner:
            self._runner.cancel()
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
        self._take_output(self._stdout, self._stdout.remove_preamble(data))

    def received_stderr(self, data: bytes) -> None:
        """Handle standard error."""
        self._has_output = True
        if self._handshake and self._handshake.stage is not SudoStage.STARTED:
            data = self._handle_sudo(data)
        self._take_output(self._stderr, self._stderr.remove_preamble(data))

    def closed(self, error: SshError | None) -> None:
        """Handle the end of the channel, and pass on the output that was still held back."""
        self._closed = True
        self._connection_error = error

        outputs = (self._stdout, self._stderr)
        for output in outputs:
            if output.preamble_filter:
                self._take_output(output, output.preamble_filter.end())
        for output in outputs:
            if output.splitter:
                self._emit(output.stream, output.splitter.end())
        self._notify()

    # running and terminating

    async def _run(self) -> ExecResult:
        """Open the channel, and wait until the command ends or is interrupted."""
        command = self._task.command_for(self._node)
        if self._handshake:
            marked_command = preamble.add_marker(command)  # prints a marker, at which the preamble ends
            command = self._handshake.command(marked_command)  # wraps it in sudo

        try:
            self._channel = await self._connection.open(command, self)
        except asyncio.CancelledError:
            if self._interruption is None:
                raise
            # `interrupt` has cancelled the task. The command may have reached the node nevertheless.
            if self._runner:
                self._runner.uncancel()
            is_gone = await self._kill_orphan()
            return self._build_result(left=not is_gone)
        except SshError as error:
            self._closed = True
            return self._unreachable(error)

        self._opened.set()
        # With sudo, the input must wait until the command has started, or sudo would take it for the password.
        if self._handshake is None or self._handshake.stage is SudoStage.STARTED:
            self._send_input()

        while not self._closed and self._interruption is None:
            await self._wait_for_event()
        if self._closed:
            return self._build_result(left=False)
        is_gone = await self._terminate(self._channel)
        return self._build_result(left=not is_gone)

    async def _terminate(self, channel: Channel) -> bool:
        """End the command by ever stronger means, and return whether its exit was confirmed."""
        channel.kill("TERM")
        channel.write_eof()
        if await self._wait_for_exit(self._grace):
            return True
        if self._is_forceful and not self._abandoned:
            channel.kill("KILL")
            if await self._wait_for_exit(self._grace):
                return True
        channel.close()
        return await self._kill_orphan()

    @property
    def _is_forceful(self) -> bool:
        """Whether SIGKILL follows SIGTERM: after a timeout or too much output, but not after a request to stop."""
        return self._interruption is not None and self._interruption.status is not ExecStatus.CANCELLED

    async def _kill_orphan(self) -> bool:
        """End a command that may have outlived its channel. Return whether it is confirmed gone.

        sshd ends no process when a channel closes, so a second command sends the signals. `abandon` ends the wait
        early.
        """
        if self._abandoned or not self._connection.is_open:
            return False
        signals = ("TERM", "KILL") if self._is_forceful else ("TERM",)
        reaping = asyncio.create_task(self._connection.reap_orphans(*signals))
        try:
            while not reaping.done() and not self._abandoned:
                # `abandon` completes `_wake`. It must be a new future, because the old one may be complete already.
                self._wake = self._loop.create_future()
                await asyncio.wait((reaping, self._wake), return_when=asyncio.FIRST_COMPLETED)
            return reaping.done() and reaping.result()
        finally:
            reaping.cancel()

    async def _wait_for_exit(self, seconds: float) -> bool:
        """Return whether the command exits within `seconds`. `abandon` ends the wait early."""
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(seconds):
                while not (self._closed or self._abandoned):
                    await self._wait_for_event()
        return self._closed and self._connection_error is None

    async def _wait_for_event(self) -> None:
        """Wait until `_notify` is called."""
        try:
            await self._wake
        finally:
            self._wake = self._loop.create_future()  # a timeout cancels the awaited future

    def _notify(self) -> None:
        """Wake `_wait_for_event` or `_kill_orphan`."""
        if not self._wake.done():
            self._wake.set_result(None)

    def _start_timer(self) -> None:
        """Interrupt the command when the task's timeout, counted from now, expires."""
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
        """Send the task's input in chunks, as fast as the node reads it, and then end of file."""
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
        command_stderr = self._handshake.feed(data)
        if self._handshake.stage is SudoStage.STARTED:
            self._report_password(accepted=True)
            if self._channel:  # otherwise the input is sent when `open` returns
                self._send_input()
        elif self._handshake.stage is SudoStage.ASKED:
            self._answer_prompt(self._handshake)
        elif self._handshake.stage is SudoStage.WRONG:
            self._handle_wrong_password(self._handshake)
        return command_stderr

    def _handle_wrong_password(self, handshake: SudoHandshake) -> None:
        """Let the user type another password if that is allowed, or else make sudo give up."""
        may_retry = self._verifying and self._password and self._password.may_retry
        if may_retry:
            # sudo may have only complained so far. Then wait until it asks again or exits.
            has_new_prompt = handshake.prompts > self._passwords_sent
            if has_new_prompt:
                # The handshake searches this text for complaints. The old one must not count against the next password.
                handshake.stderr = b""
                self._answer_prompt(handshake)
        elif self._channel:
            self._report_password(accepted=False)
            self._channel.write_eof()  # sudo exits, so no second attempt counts towards an account lockout

    def _answer_prompt(self, handshake: SudoHandshake) -> None:
        """Send the password in the background, because the user may have to type it first."""
        handshake.stage = SudoStage.ANSWERED
        self._input_task = asyncio.create_task(self._send_password())

    async def _send_password(self) -> None:
        """Get the password and write it to sudo. If there is none, make sudo give up."""
        if self._timer:
            self._timer.cancel()  # typing the password does not count towards the timeout
        try:
            secret = await self._get_password()
        except NoPasswordError as error:
            self._report_password(accepted=False)  # for an earlier password, if this is sudo's second prompt or later
            await self._opened.wait()
            self._end_sudo(error)
            return

        self._verifying = True
        self._passwords_sent += 1
        self._start_timer()  # the timeout begins anew
        await self._opened.wait()
        if self._channel:
            self._channel.write(f"{secret}\n".encode())

    async def _get_password(self) -> str:
        """Return the password, or a new one if sudo has just refused it. Raises NoPasswordError."""
        if self._password is None:
            raise NoPasswordError("sudo needs a password, but none was given")
        is_asked_again = self._verifying  # sudo already has a password from us, so it has refused that one
        if not is_asked_again:
            return await self._password.get(self._node)
        secret = await self._password.retry(self._node)
        if secret is None:
            raise WrongPasswordError()
        return secret

    def _end_sudo(self, error: GridtuiError) -> None:
        """Make sudo exit by closing its input. `error` becomes the result's error."""
        self._sudo_error = error
        if self._channel:
            self._channel.write_eof()

    def _report_password(self, *, accepted: bool) -> None:
        """Tell the shared password whether sudo has accepted it, unless that is already done or none was sent.

        The other nodes wait for this before they use the password.
        """
        if self._verifying and self._password:
            self._verifying = False
            if accepted:
                self._password.mark_accepted()
            else:
                self._password.mark_refused(self._node)

    # output

    def _take_output(self, output: _Output, data: bytes) -> None:
        """Store a chunk of the command's output, and pass it on to `on_lines`."""
        if not data:
            return
        self._store(output.stored, data)
        self._check_for_flood(len(data))
        if output.splitter:
            self._emit(output.stream, output.splitter.feed(data))

    def _store(self, buffer: bytearray, data: bytes) -> None:
        """Append as much of the data as the task's limit and the run's budget allow."""
        space = min(len(data), self._task.limit - len(buffer))
        granted = self._budget.take(space) if space > 0 else 0
        buffer += data[:granted]
        # With a limit of 0, the caller wants nothing stored, so nothing is missing.
        if granted < len(data) and self._task.limit > 0:
            self._truncated = True

    def _check_for_flood(self, count: int) -> None:
        """Count bytes of output, and terminate a command that writes far more than can be stored."""
        if self._bytes_until_flood is None:
            return
        self._bytes_until_flood -= count
        if self._bytes_until_flood < 0 and self._interruption is None:
            self.interrupt(ExecStatus.FAILED, f"terminated: output exceeded {size(self._flood_limit)}")

    def _emit(self, stream: Stream, lines: Sequence[bytes]) -> None:
        if lines and self._on_lines:
            self._on_lines(self._node, stream, lines)

    # result

    def _build_result(self, *, left: bool) -> ExecResult:
        """Return the result for the way in which the command has ended. `left` means that it may still be running."""
        exit_status = self._get_exit_status()
        if self._interruption:
            status, reason = self._interruption
            succeeded_despite_stop = status is ExecStatus.CANCELLED and exit_status == 0 and self._closed
            if succeeded_despite_stop:
                return self._make_result(ExecStatus.OK, exit_status, error="", left=left)
            return self._make_result(status, exit_status, reason, left=left)

        if self._connection_error:
            return self._unreachable(self._connection_error, left=True)

        if self._handshake and self._handshake.stage is not SudoStage.STARTED:  # sudo has not run the command
            refusal = self._sudo_error or self._handshake.explain_failure(exit_status)
            return self._make_result(ExecStatus.FAILED, exit_status, str(refusal), source=refusal)

        if self._channel and self._channel.signal:
            # sshd has no name for some signals, such as SIGBUS.
            name = "an unknown signal" if exit_status is None else f"SIG{self._channel.signal}"
            return self._make_result(ExecStatus.FAILED, exit_status, f"terminated by {name}")

        if exit_status is None:
            return self._make_result(ExecStatus.FAILED, exit_status=None, error="the node reported no exit status")
        status = ExecStatus.OK if exit_status == 0 else ExecStatus.FAILED
        return self._make_result(status, exit_status, error="")

    def _get_exit_status(self) -> int | None:
        """Return the command's exit status, or None if the node has not reported a valid one."""
        code = self._channel.exit_status if self._channel else None
        if code is None or code < 0:
            return None
        return code

    def _unreachable(self, error: SshError, *, left: bool = False) -> ExecResult:
        """Return the result for an SSH error. `left` means that the command may still be running."""
        if isinstance(error, ShellError):  # the node has refused the channel, so the command never started
            left = False
        return self._make_result(ExecStatus.UNREACHABLE, exit_status=None, error=str(error), left=left, source=error)

    def _make_result(
        self,
        status: ExecStatus,
        exit_status: int | None,
        error: str,
        *,
        left: bool = False,
        source: GridtuiError | None = None,
    ) -> ExecResult:
        """Return a result with the output and the run time so far.

        `left` means that the command may still be running. `source` is the exception behind `error`. It supplies the
        cause and, for an SSH error, the layer of the connection that has failed.
        """
        return ExecResult(
            node=self._node,
            status=status,
            exit=exit_status,
            stdout=bytes(self._stdout.stored),
            stderr=bytes(self._stderr.stored),
            seconds=self._loop.time() - self._started,
            layer=source.layer if isinstance(source, SshError) else None,
            error=error,
            truncated=self._truncated,
            left=left,
            cause=source.cause if source else None,
        )
