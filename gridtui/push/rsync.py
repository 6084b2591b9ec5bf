"""Run and supervise one rsync process over an existing SSH master connection.

The master is an ssh process that stays logged in to the node. rsync's own ssh uses that login, which is called the
link here. A preamble is text that the node's login shell prints before a command starts.

A script on the node starts rsync there. It reports its own failures by a marker word on standard error.
"""

from __future__ import annotations

import asyncio
import contextlib
import os
import signal
import tempfile
import time
from collections.abc import Callable, Iterator
from dataclasses import replace
from typing import NamedTuple

from ..errors import Cause, LayerName, ShellError
from ..ssh import children
from ..ssh.masters import MasterConnection
from . import command
from .model import TransferPlan, TransferProgress, TransferResult, TransferStage, TransferStatus
from .output import RsyncProgress, RsyncStderr, RsyncStdout, explain_failure, parse_file_cause, parse_sudo_failure

LOCK_RETRY = 0.5
"""Seconds between attempts while the destination is locked."""
_RATE_WINDOW = 3.0
"""Seconds over which the rate is averaged."""
_DRAIN_TIMEOUT = 0.5
"""Seconds to read the remaining output of ssh after rsync exits."""
_MASTER_TIMEOUT = 1.0
"""Seconds for the master to notice a lost connection after rsync has."""
_KILL_DELAY = 1.0
"""Seconds for rsync to exit by itself after it has reported a timeout."""

_IO_TIMEOUT = b"io timeout after "
_EXIT_PROTOCOL = 2
"""Exit status when something other than rsync answers, such as a login shell's greeting (rsync(1), EXIT VALUES)."""
_EXITS_NO_SHELL = (2, 5, 12, 254, 255)
"""Exit statuses that can also mean that the account may not run commands."""
_EXITS_DISCONNECTED = (10, 12, 20, 30, 255)
"""Exit statuses that a lost connection can cause."""
_EXITS_TIMEOUT = (30, 35)
_EXIT_SSH_FAILED = 255

OnTransferProgress = Callable[[TransferProgress], None]


class RsyncMissingError(Exception):
    """rsync is not installed on the node. `distribution` is the `ID` from os-release(5), or empty."""

    def __init__(self, distribution: str) -> None:
        super().__init__(distribution)
        self.distribution = distribution


class _Ending(NamedTuple):
    """The fields of a `TransferResult` that say how rsync has ended."""

    status: TransferStatus
    error: str = ""
    layer: LayerName | None = None
    cause: Cause | None = None


class Rsync:
    """One transfer to or from one node. Call `finish` once, and `interrupt` or `abandon` at any time.

    `rate` is in bytes per second. `file_list` is the path of a list for `--files-from`. `password` is for sudo on the
    node, and `umask` is for the local rsync process.
    """

    def __init__(
        self,
        plan: TransferPlan,
        link: MasterConnection,
        *,
        rate: int | None = None,
        on_progress: OnTransferProgress | None = None,
        file_list: str = "",
        password: str | None = None,
        umask: int | None = None,
    ) -> None:
        self._password = password
        self._umask = umask
        self._plan = plan
        self._link = link
        self._rate = rate
        self._file_list = file_list
        self._on_progress = on_progress
        self._node = link.node.name
        self._process: children.ChildProcess | None = None
        self._stopped: tuple[TransferStatus, str] | None = None
        """The status and the reason of the first `interrupt`."""
        self._interrupted = asyncio.Event()
        self._meter = RateMeter()
        self._timed_out = False
        """Whether rsync has reported that no data arrives."""
        self._files = 0
        """The number of files that have been transferred."""
        self._left: int | None = None
        """The number of known files that rsync has not checked yet."""

    def interrupt(self, status: str, reason: str) -> None:
        """Terminate rsync. Partial data remains for the next transfer.

        `status` is a value of `TransferStatus`. It and the `reason` go into the result. The first call counts.
        """
        self._stopped = self._stopped or (TransferStatus(status), reason)
        self._interrupted.set()
        process = self._process
        if process:
            children.signal_group(process, signal.SIGTERM)
            # On a dead link, rsync waits for ssh, which waits for the node.
            children.signal_later(process, children.GRACE, signal.SIGKILL)

    def abandon(self) -> None:
        """Kill rsync."""
        self.interrupt(TransferStatus.CANCELLED, "stopped")
        if self._process:
            children.signal_group(self._process, signal.SIGKILL)

    async def finish(self) -> TransferResult:
        """Run the transfer, and repeat it while the destination is locked. Raises RsyncMissingError."""
        local_rsync_problem = command.find_rsync_problem()
        if local_rsync_problem:
            return TransferResult(self._node, TransferStatus.FAILED, error=local_rsync_problem)

        started = time.monotonic()
        lock_deadline = started + self._plan.options.wait
        while True:
            with _open_password_pipe(self._password) as pipe:
                result, stderr = await self._run_once(started, pipe)
            if self._stopped:
                return result

            if result.exit == _EXIT_PROTOCOL and not self._link.has_preamble:
                # The login shell has probably printed text. Try again with a filter that removes it.
                self._link.has_preamble = True
                continue

            is_locked = stderr.find_marker(command.BUSY) is not None
            if not is_locked:
                return await self._diagnose(result, stderr)
            if time.monotonic() >= lock_deadline:
                message = "another transfer to the same destination is running"
                seconds = time.monotonic() - started
                return TransferResult(self._node, TransferStatus.FAILED, seconds=seconds, error=message)

            self._report(TransferProgress(self._node, TransferStage.LOCKED))
            # Pause before the next attempt, but wake up at once for `interrupt`.
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(LOCK_RETRY):
                    await self._interrupted.wait()

    async def _diagnose(self, result: TransferResult, stderr: RsyncStderr) -> TransferResult:
        """Look for two causes of failure that rsync's exit status does not show.

        If the node has no rsync, raise RsyncMissingError. If the account may not run commands, return the result with
        the node as unreachable. Otherwise return it unchanged.
        """
        # If the node has no rsync, it prints this marker and its distribution. `find_marker` returns the second part.
        distribution = stderr.find_marker(command.MISSING)
        if distribution is not None:
            raise RsyncMissingError(distribution)
        if result.exit not in _EXITS_NO_SHELL:
            return result

        refusal = await self._check_shell()
        if not refusal:
            return result
        message = str(refusal).removeprefix(f"{self._node}: ")
        return replace(
            result, status=TransferStatus.UNREACHABLE, error=message, layer=refusal.layer, cause=refusal.cause
        )

    async def _check_shell(self) -> ShellError | None:
        """Return an error if the account may not run commands. Return None if it may, or after `interrupt`."""
        check = asyncio.ensure_future(self._link.check_refusal())
        stopped = asyncio.ensure_future(self._interrupted.wait())
        try:
            await asyncio.wait((check, stopped), return_when=asyncio.FIRST_COMPLETED)
            return check.result() if check.done() else None
        finally:
            check.cancel()
            stopped.cancel()
            await asyncio.wait((check, stopped))

    async def _run_once(self, started: float, password_pipe: str) -> tuple[TransferResult, RsyncStderr]:
        """Run one rsync process, and return its result and its standard error. `started` is a monotonic time."""
        stdout = RsyncStdout()
        stderr = RsyncStderr()
        argv = command.build_argv(
            self._plan,
            self._link.node,
            ssh=self._link.argv,
            rate=self._rate,
            progress=self._on_progress is not None,
            has_preamble=self._link.has_preamble,
            file_list=self._file_list,
            password_pipe=password_pipe,
        )
        try:
            self._process = await children.start(argv, command.build_environment(), umask=self._umask)
        except OSError as error:
            stderr.feed(f"cannot run rsync on this machine: {error.strerror}\n".encode())
            return self._build_result(code=None, stdout=stdout, stderr=stderr, started=started), stderr

        code = await self._wait_for_exit(self._process, stdout, stderr)
        if code in _EXITS_DISCONNECTED and not self._stopped:
            await self._wait_for_master()
        return self._build_result(code, stdout, stderr, started), stderr

    async def _wait_for_exit(self, process: children.ChildProcess, stdout: RsyncStdout, stderr: RsyncStderr) -> int:
        """Feed rsync's output to the parsers until it exits, and return its exit status. No process is left behind."""
        readers = asyncio.gather(self._read_stdout(process, stdout), self._read_stderr(process, stderr))
        try:
            if self._stopped:  # `interrupt` was called before the process existed
                children.signal_group(process, signal.SIGTERM)
            code = await process.wait()
            # ssh may still deliver the node's last messages. On a dead link the stream never ends, because the master
            # holds it open.
            await asyncio.wait([readers], timeout=_DRAIN_TIMEOUT)
        finally:
            await children.terminate(process)
            readers.cancel()
            with contextlib.suppress(asyncio.CancelledError):
                await readers
            stdout.end()
            stderr.end()
            self._process = None
        return code

    async def _read_stdout(self, process: children.ChildProcess, stdout: RsyncStdout) -> None:
        assert process.stdout
        while data := await process.stdout.read(1 << 16):
            step = stdout.feed(data)
            if step:
                self._handle_progress(step)

    async def _read_stderr(self, process: children.ChildProcess, stderr: RsyncStderr) -> None:
        """Feed standard error to its parser, and end rsync soon after it has reported a timeout."""
        assert process.stderr
        while data := await process.stderr.read(1 << 14):
            stderr.feed(data)
            if not self._timed_out and _IO_TIMEOUT in data:
                # rsync and ssh would wait another 30 s for the other side's response.
                self._timed_out = True
                children.signal_later(process, _KILL_DELAY, signal.SIGKILL)

    def _handle_progress(self, step: RsyncProgress) -> None:
        """Report a progress line of rsync, with the current rate and the newest file counts."""
        # rsync reports file counts only when a file is complete.
        if step.files is not None:
            self._files = step.files
        if step.left is not None:
            self._left = step.left
        rate = self._meter.update(time.monotonic(), step.bytes)
        self._report(
            TransferProgress(self._node, TransferStage.SENDING, step.bytes, step.total, rate, self._files, self._left)
        )

    def _report(self, progress: TransferProgress) -> None:
        if self._on_progress:
            self._on_progress(progress)

    async def _wait_for_master(self) -> None:
        """Give the master a moment to exit.

        rsync notices a lost connection shortly before the master does, but only the master knows the reason.
        """
        process = self._link.process
        if process is not None and process.returncode is None:
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(_MASTER_TIMEOUT):
                    await process.wait()

    def _build_result(
        self, code: int | None, stdout: RsyncStdout, stderr: RsyncStderr, started: float
    ) -> TransferResult:
        """Return the result of a run. `code` is rsync's exit status, or None if rsync could not start."""
        status, error, layer, cause = self._classify(code, stderr)
        stats = stdout.stats
        changes = tuple(stdout.changes)
        if stdout.omitted:
            changes += (f"… and {stdout.omitted} more",)
        exit_status = code
        if code is not None and code < 0:
            exit_status = 128 - code  # Python reports signal n as -n, and a shell as 128 + n

        return TransferResult(
            self._node,
            status,
            exit=exit_status,
            bytes=stats.get("sent", 0) + stats.get("received", 0),
            size=stats.get("size", 0),
            literal=stats.get("literal", 0),
            files=stats.get("files", 0),
            deleted=stats.get("deleted", 0),
            seconds=time.monotonic() - started,
            error=error,
            stderr=stderr.lines if status is not TransferStatus.OK else (),
            layer=layer,
            changes=changes,
            cause=cause,
        )

    def _classify(self, code: int | None, stderr: RsyncStderr) -> _Ending:
        """Decide how the transfer has ended. `code` is rsync's exit status, or None if rsync could not start."""
        timeout = _Ending(TransferStatus.TIMEOUT, f"no data received for {self._plan.options.timeout} s")
        if code == 0:
            return _Ending(TransferStatus.OK)
        if self._stopped:
            return _Ending(*self._stopped)
        if self._timed_out:  # `_read_stderr` may have killed rsync, so its exit status tells nothing
            return timeout
        if code is None:  # `_run_once` has put the reason into `stderr`
            return _Ending(TransferStatus.FAILED, stderr.lines[-1])
        lost = self._link.lost()  # an error if the master has exited
        if lost:
            reason = lost.message.removeprefix(f"{self._node}: ")
            return _Ending(TransferStatus.UNREACHABLE, reason, lost.layer, lost.cause)
        if code in _EXITS_TIMEOUT:  # tested only now, because a lost connection can cause such a status too
            return timeout
        refusal = parse_sudo_failure(stderr) if self._plan.options.sudo else None
        if refusal:
            return _Ending(TransferStatus.FAILED, str(refusal), cause=refusal.cause)
        if code == _EXIT_SSH_FAILED and not self._link.node.local:
            # The master is still logged in, so the node must have failed to give us a shell.
            return _Ending(TransferStatus.UNREACHABLE, explain_failure(code, stderr), layer="shell")
        return _Ending(TransferStatus.FAILED, explain_failure(code, stderr), cause=parse_file_cause(stderr))


@contextlib.contextmanager
def _open_password_pipe(password: str | None) -> Iterator[str]:
    """Yield the path of a named pipe whose buffer holds the password, or "" if there is no password.

    That keeps the password off the disk, and out of the arguments and the environment.
    """
    if password is None:
        yield ""
        return
    with tempfile.TemporaryDirectory(prefix="gridtui-") as folder:
        path = os.path.join(folder, "input")
        os.mkfifo(path, 0o600)
        # Opening it for reading too means that `open` does not wait for a reader.
        with open(path, "r+b", buffering=0) as pipe:
            pipe.write(f"{password}\n".encode())
            yield path


class _RateSample(NamedTuple):
    """The total bytes that had been transferred at some time."""

    time: float
    total: int


class RateMeter:
    """Measures bytes per second over the last few seconds."""

    def __init__(self) -> None:
        self._samples: list[_RateSample] = []

    def update(self, now: float, count: int) -> float:
        """Record a total of `count` bytes at the time `now`, and return the bytes per second."""
        newest = _RateSample(now, count)
        self._samples.append(newest)

        # Keep one sample from before the window, so that the samples span all of it.
        window_start = now - _RATE_WINDOW
        while len(self._samples) > 2 and self._samples[1].time <= window_start:
            del self._samples[0]

        oldest = self._samples[0]
        seconds = newest.time - oldest.time
        if seconds <= 0:
            return 0.0
        return max(0.0, (newest.total - oldest.total) / seconds)
