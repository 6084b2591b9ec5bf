"""Child processes that must not outlive gridtui. Each leads its own process group, so Ctrl-C reaches only gridtui."""

from __future__ import annotations

import asyncio
import contextlib
import os
import signal
from collections.abc import Mapping, Sequence

from .._base import platform

GRACE = 5.0
"""Seconds between SIGTERM and SIGKILL."""

_exit_with_parent = platform.prepare_parent_signal(signal.SIGTERM)


class _ChildProtocol(asyncio.subprocess.SubprocessStreamProtocol):
    def __init__(self, limit: int, loop: asyncio.AbstractEventLoop) -> None:
        super().__init__(limit=limit, loop=loop)
        self.exited: asyncio.Future[None] = loop.create_future()

    def process_exited(self) -> None:
        super().process_exited()
        if not self.exited.done():
            self.exited.set_result(None)


class ChildProcess(asyncio.subprocess.Process):
    def __init__(
        self, transport: asyncio.SubprocessTransport, protocol: _ChildProtocol, loop: asyncio.AbstractEventLoop
    ) -> None:
        super().__init__(transport, protocol, loop)
        self.exited = protocol.exited

    async def wait(self) -> int:
        """Return the status as soon as the process exits. asyncio's version also waits for its pipes to close."""
        await asyncio.shield(self.exited)
        code = self.returncode
        assert code is not None
        return code


async def start(
    argv: Sequence[str],
    env: Mapping[str, str] | None = None,
    limit: int = 1 << 16,
    stdin: int = asyncio.subprocess.DEVNULL,
    output: int = asyncio.subprocess.PIPE,
    umask: int | None = None,
) -> ChildProcess:
    """Start a program with, by default, piped outputs and no input. Raises OSError."""
    loop = asyncio.get_running_loop()
    transport, protocol = await loop.subprocess_exec(
        lambda: _ChildProtocol(limit, loop),
        *(os.fsencode(word) for word in argv),
        stdin=stdin,
        stdout=output,
        stderr=output,
        env=env,
        start_new_session=True,
        preexec_fn=_exit_with_parent,
        umask=-1 if umask is None else umask,
    )
    return ChildProcess(transport, protocol, loop)


def signal_group(process: ChildProcess, number: signal.Signals = signal.SIGTERM) -> None:
    """Signal the process group. If the leader has exited, call this promptly: its id may be reused."""
    with contextlib.suppress(ProcessLookupError, PermissionError):
        os.killpg(process.pid, number)


def signal_later(process: ChildProcess, seconds: float, number: signal.Signals = signal.SIGKILL) -> None:
    """Signal the process group after a delay, if the process is still running."""
    asyncio.get_running_loop().call_later(
        seconds, lambda: signal_group(process, number) if process.returncode is None else None
    )


async def terminate(process: ChildProcess, grace: float = GRACE) -> None:
    """Terminate the process group, kill any survivors, and wait for the leader."""
    signal_group(process)
    await asyncio.wait([process.exited], timeout=grace)
    signal_group(process, signal.SIGKILL)
    await process.wait()
