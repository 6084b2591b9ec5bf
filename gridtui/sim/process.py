"""Run the simulator as a child process. Imports nothing heavy.

A separate process keeps the simulation out of the controller's event loop and CPU measurements. It exits when its
standard input closes, so it cannot outlive its parent.
"""

from __future__ import annotations

import asyncio
import os
import signal
import sys
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress
from dataclasses import dataclass
from pathlib import Path

from .._base.library_warnings import python_options
from ..errors import Evidence, GridtuiError
from ..model import clean

READY = b"ready\n"
"""Printed when all nodes listen and all files are written."""
_GRACE = 5.0
"""Seconds to wait for the simulator's exit before each signal."""


@dataclass(frozen=True, slots=True)
class SimProcessInfo:
    """A simulator that is ready."""

    nodes: int
    folder: Path
    inventory: Path
    pid: int


@asynccontextmanager
async def start_process(
    nodes: int,
    folder: Path,
    *,
    seed: int = 0,
    calm: bool = False,
    with_local: bool = False,
    cycle: tuple[float, float] | None = None,
    timeout: float = 60.0,
) -> AsyncIterator[SimProcessInfo]:
    """Run `python -m gridtui.sim` in `folder` for the duration of the context, which is entered when it is ready.

    It simulates `nodes` nodes, which are generated from `seed`. With `calm`, they have no faults. With `with_local`,
    the inventory also lists this machine. One node reboots again and again, and `cycle` is its seconds up and down.

    If startup fails or exceeds `timeout` seconds, the process is terminated and GridtuiError is raised.
    """
    args = [sys.executable, *python_options(), "-m", "gridtui.sim"]
    args += ["--nodes", str(nodes), "--folder", str(folder), "--seed", str(seed)]
    if calm:
        args.append("--calm")
    if with_local:
        args.append("--with-local")
    if cycle:
        up, down = cycle
        args += ["--cycle", f"{up:g}:{down:g}"]

    # A new session keeps Ctrl-C away from the simulator; the parent terminates it.
    process = await asyncio.create_subprocess_exec(
        *args,
        stdin=asyncio.subprocess.PIPE,
        stdout=asyncio.subprocess.PIPE,
        stderr=asyncio.subprocess.PIPE,
        start_new_session=True,
        env={**os.environ, "PYTHONUNBUFFERED": "1"},
    )
    stderr = _StreamTail()
    assert process.stderr
    stderr_reader = asyncio.ensure_future(stderr.follow(process.stderr))
    try:
        line, reason = await _read_first_line(process, timeout)  # `reason` applies only if the line is not READY
        if line != READY:
            status = await _terminate(process)
            await stderr_reader
            # `_terminate` causes the status 0 by closing the input, or the negated number of SIGTERM by sending it.
            has_failed_by_itself = not line and status not in (0, -signal.SIGTERM)
            if has_failed_by_itself:
                reason = stderr.last or f"exited with status {status}"
            raise GridtuiError(
                f"cannot start the simulated nodes: {reason}",
                hint="try fewer nodes" if nodes > 1000 else "",
                evidence=Evidence(command=" ".join(args), exit_status=status, stderr=stderr.text),
            )
        yield SimProcessInfo(nodes, folder, folder / "inventory.yaml", process.pid)
    finally:
        await _terminate(process)
        await stderr_reader


async def _read_first_line(process: asyncio.subprocess.Process, timeout: float) -> tuple[bytes, str]:
    """Return the simulator's first line, and an error message that applies only if that line is not `READY`.

    The line is empty after a timeout, or if the simulator has exited without output.
    """
    assert process.stdout
    try:
        line = await asyncio.wait_for(process.stdout.readline(), timeout)
    except TimeoutError:
        return b"", f"not ready within {timeout:g} s"
    shown = clean(line.strip(), 80)
    return line, f"unexpected output {shown!r}"


async def _terminate(process: asyncio.subprocess.Process) -> int:
    """End the simulator, and return its exit status. Close its input first, then send SIGTERM, then SIGKILL."""
    assert process.stdin
    process.stdin.close()
    for send_signal in (process.terminate, process.kill):
        with suppress(TimeoutError):
            return await asyncio.wait_for(process.wait(), _GRACE)
        with suppress(ProcessLookupError):
            send_signal()
    return await process.wait()


class _StreamTail:
    """The last 8 kB of a stream."""

    def __init__(self) -> None:
        self._data = b""

    async def follow(self, stream: asyncio.StreamReader) -> None:
        while data := await stream.read(4096):
            self._data = (self._data + data)[-8192:]

    @property
    def text(self) -> str:
        return "\n".join(clean(line) for line in self._data.splitlines())

    @property
    def last(self) -> str:
        """The last line that is not blank, or ""."""
        lines = [line for line in self._data.splitlines() if line.strip()]
        return clean(lines[-1], 300) if lines else ""
