"""Start and end child processes that must not outlive gridtui.

Each child leads its own process group, so Ctrl-C reaches only gridtui.
"""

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
"""A new child calls this, so that it gets SIGTERM when gridtui dies. It is None except on Linux."""


class _ChildProtocol(asyncio.subprocess.SubprocessStreamProtocol):
    """asyncio's protocol for a process with pipes, with a future that is resolved when the process exits."""

    def __init__(self, limit: int, loop: asyncio.AbstractEventLoop) -> None:
        super().__init__(limit=limit, loop=loop)
        self.exited: asyncio.Future[None] = loop.create_future()

    def process_exited(self) -> None:
        super().process_exited()
        if not self.exited.done():
            self.exited.set_result(None)


class ChildProcess(asyncio.subprocess.Process):
    """A running program. `exited` is resolved when it exits, even if its children still hold its pipes."""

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
    """Start a program. Raises OSError.

    By default it has no input, and a pipe for each output. `output` applies to both outputs. `limit` is the size of
    asyncio's buffer for each of them, in bytes.
    """
    loop = asyncio.get_running_loop()
    encoded_argv = [os.fsencode(word) for word in argv]
    transport, protocol = await loop.subprocess_exec(
        lambda: _ChildProtocol(limit, loop),
        *encoded_argv,
        stdin=stdin,
        stdout=output,
        stderr=output,
        env=env,
        start_new_session=True,
        preexec_fn=_exit_with_parent,
        umask=-1 if umask is None else umask,  # -1 keeps ours
    )
    return ChildProcess(transport, protocol, loop)


def signal_group(process: ChildProcess, number: signal.Signals = signal.SIGTERM) -> None:
    """Signal the process group. If its leader has exited, call this soon, because the id may be reused."""
    with contextlib.suppress(ProcessLookupError, PermissionError):
        os.killpg(process.pid, number)


def signal_later(process: ChildProcess, seconds: float, number: signal.Signals = signal.SIGKILL) -> None:
    """Signal the process group after a delay, if the process is still running."""

    def signal_if_running() -> None:
        if process.returncode is None:
            signal_group(process, number)

    asyncio.get_running_loop().call_later(seconds, signal_if_running)


async def terminate(process: ChildProcess, grace: float = GRACE) -> None:
    """End the process group with SIGTERM and then SIGKILL, and wait for its leader.

    SIGKILL follows when the leader has exited, or after `grace` seconds.
    """
    signal_group(process)
    await asyncio.wait([process.exited], timeout=grace)
    signal_group(process, signal.SIGKILL)
    await process.wait()
