"""Run and supervise one rsync process over an existing SSH master connection."""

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

from .._base.cancellation import time_limit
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

_IO_TIMEOUT = b"io timeout after "
_EXIT_PROTOCOL = 2
"""Exit status when something other than rsync answers, such as a login shell's greeting (rsync(1), EXIT VALUES)."""
_EXITS_NO_SHELL = (2, 5, 12, 254, 255)
"""Exit statuses that can also mean that the account may not run commands."""
_EXITS_DISCONNECTED = (10, 12, 20, 30, 255)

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
    """One transfer. Call `finish` once, and `interrupt` or `abandon` at any time."""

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
        self._wake = asyncio.Event()
        self._meter = RateMeter()
        self._timed_out = False
        self._files = 0
        self._left: int | None = None

    def interrupt(self, status: str, reason: str) -> None:
        """Terminate rsync. Partial data remains for the next transfer."""
        self._stopped = self._stopped or (TransferStatus(status), reason)
        self._wake.set()
        process = self._process
        if process:
            children.signal_group(process)
            # On a dead link, rsync waits for ssh, which waits for the node.
            children.signal_later(process, children.GRACE)

    def abandon(self) -> None:
        """Kill rsync."""
        self.interrupt(TransferStatus.CANCELLED, "stopped")
        if self._process:
            children.signal_group(self._process, signal.SIGKILL)

    async def finish(self) -> TransferResult:
        """Run the transfer, waiting for the destination's lock. Raises RsyncMissingError."""
        problem = command.find_rsync_problem()
        if problem:
            return TransferResult(self._node, TransferStatus.FAILED, error=problem)
        started = time.monotonic()
        until = started + self._plan.options.wait
        while True:
            with _open_password_pipe(self._password) as pipe:
                result, stderr = await self._run_once(started, pipe)
            if result.exit == _EXIT_PROTOCOL and not self._link.has_preamble and not self._stopped:
                self._link.has_preamble = True
                continue
            if self._stopped or stderr.find_marker(command.BUSY) is None:
                break
            if time.monotonic() >= until:
                message = "another transfer to the same destination is running"
                return TransferResult(
                    self._node, TransferStatus.FAILED, seconds=time.monotonic() - started, error=message
                )
            self._report(TransferProgress(self._node, TransferStage.LOCKED))
            try:
                async with time_limit(LOCK_RETRY):
                    await self._wake.wait()
            except TimeoutError:
                continue
        if not self._stopped and (distribution := stderr.find_marker(command.MISSING)) is not None:
            raise RsyncMissingError(distribution)
        if result.exit in _EXITS_NO_SHELL and not self._stopped and (refusal := await self._check_shell()):
            message = str(refusal).removeprefix(f"{self._node}: ")
            return replace(
                result, status=TransferStatus.UNREACHABLE, error=message, layer=refusal.layer, cause=refusal.cause
            )
        return result

    async def _check_shell(self) -> ShellError | None:
        """Return an error if the real cause is an account that may not run commands."""
        check = asyncio.ensure_future(self._link.check_refusal())
        stopped = asyncio.ensure_future(self._wake.wait())
        try:
            await asyncio.wait((check, stopped), return_when=asyncio.FIRST_COMPLETED)
            return check.result() if check.done() else None
        finally:
            check.cancel()
            stopped.cancel()
            await asyncio.wait((check, stopped))

    async def _run_once(self, started: float, password_pipe: str) -> tuple[TransferResult, RsyncStderr]:
        report = RsyncStdout()
        stderr = RsyncStderr()
        link = self._link
        argv = command.build_argv(
            self._plan,
            link.node,
            link.argv,
            self._rate,
            self._on_progress is not None,
            link.has_preamble,
            self._file_list,
            password_pipe,
        )
        try:
            process = self._process = await children.start(argv, command.build_environment(), umask=self._umask)
        except OSError as error:
            stderr.feed(f"cannot run rsync on this machine: {error.strerror}\n".encode())
            return self._build_result(None, report, stderr, started), stderr
        readers = asyncio.gather(self._read_stdout(process, report), self._read_stderr(process, stderr))
        try:
            if self._stopped:
                children.signal_group(process)
            code = await process.wait()
            # ssh may still deliver the node's last messages. On a dead link the stream never ends, because the master holds it open.
            await asyncio.wait([readers], timeout=_DRAIN_TIMEOUT)
        finally:
            await children.terminate(process)
            readers.cancel()
            with contextlib.suppress(asyncio.CancelledError):
                await readers
            report.end()
            stderr.end()
            self._process = None
        if code in _EXITS_DISCONNECTED and not self._stopped:
            await self._wait_for_master()
        return self._build_result(code, report, stderr, started), stderr

    async def _read_stdout(self, process: children.ChildProcess, report: RsyncStdout) -> None:
        assert process.stdout
        while data := await process.stdout.read(1 << 16):
            step = report.feed(data)
            if step:
                self._handle_progress(step)

    async def _read_stderr(self, process: children.ChildProcess, stderr: RsyncStderr) -> None:
        assert process.stderr
        while data := await process.stderr.read(1 << 14):
            stderr.feed(data)
            if not self._timed_out and _IO_TIMEOUT in data:
                # rsync and ssh would wait another 30 s for the other side's response.
                self._timed_out = True
                children.signal_later(process, _MASTER_TIMEOUT)

    def _handle_progress(self, step: RsyncProgress) -> None:
        # rsync reports file counts only when a file is complete.
        self._files = step.files if step.files is not None else self._files
        self._left = step.left if step.left is not None else self._left
        rate = self._meter.update(time.monotonic(), step.bytes)
        self._report(
            TransferProgress(self._node, TransferStage.SENDING, step.bytes, step.total, rate, self._files, self._left)
        )

    def _report(self, progress: TransferProgress) -> None:
        if self._on_progress:
            self._on_progress(progress)

    async def _wait_for_master(self) -> None:
        """rsync notices a lost connection shortly before the master, which knows the reason, exits."""
        process = self._link.process
        if process is not None and process.returncode is None:
            with contextlib.suppress(TimeoutError):
                async with time_limit(_MASTER_TIMEOUT):
                    await process.wait()

    def _build_result(
        self, code: int | None, report: RsyncStdout, stderr: RsyncStderr, started: float
    ) -> TransferResult:
        status, error, layer, cause = self._classify(code, stderr)
        stats = report.stats
        changes = tuple(report.changes)
        if report.omitted:
            changes += (f"… and {report.omitted} more",)
        return TransferResult(
            self._node,
            status,
            exit=code if code is None or code >= 0 else 128 - code,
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
        timeout = _Ending(TransferStatus.TIMEOUT, f"no data received for {self._plan.options.timeout} s")
        if code == 0:
            return _Ending(TransferStatus.OK)
        if self._stopped:
            return _Ending(*self._stopped)
        if self._timed_out:
            return timeout
        if code is None:
            return _Ending(TransferStatus.FAILED, stderr.lines[-1])
        lost = self._link.lost()
        if lost:
            reason = lost.message.removeprefix(f"{self._node}: ")
            return _Ending(TransferStatus.UNREACHABLE, reason, lost.layer, lost.cause)
        if code in (30, 35):
            return timeout
        if self._plan.options.sudo and (refusal := parse_sudo_failure(stderr)):
            return _Ending(TransferStatus.FAILED, str(refusal), cause=refusal.cause)
        if code == 255 and not self._link.node.local:
            return _Ending(TransferStatus.UNREACHABLE, explain_failure(code, stderr), "shell")
        return _Ending(TransferStatus.FAILED, explain_failure(code, stderr), cause=parse_file_cause(stderr))


@contextlib.contextmanager
def _open_password_pipe(password: str | None) -> Iterator[str]:
    """Yield a named pipe whose buffer holds the password, or "". That keeps it off the disk, the arguments and the environment."""
    if password is None:
        yield ""
        return
    with tempfile.TemporaryDirectory(prefix="gridtui-") as folder:
        os.mkfifo(path := os.path.join(folder, "input"), 0o600)
        with open(path, "r+b", buffering=0) as pipe:
            pipe.write(f"{password}\n".encode())
            yield path


class RateMeter:
    """Measures bytes per second over the last few seconds."""

    def __init__(self) -> None:
        self._samples: list[tuple[float, int]] = []

    def update(self, now: float, count: int) -> float:
        """Record a total of `count` bytes at `now`, and return the rate."""
        self._samples.append((now, count))
        while len(self._samples) > 2 and self._samples[1][0] <= now - _RATE_WINDOW:
            del self._samples[0]
        then, before = self._samples[0]
        last, after = self._samples[-1]
        return max(0.0, (after - before) / (last - then)) if last > then else 0.0
