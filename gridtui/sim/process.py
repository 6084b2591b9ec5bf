"""Run the simulator as a child process. Imports nothing heavy.

A separate process keeps the simulation out of the controller's event loop and CPU measurements. It exits when its standard input closes, so
it cannot outlive its parent.
"""

from __future__ import annotations

import asyncio
import os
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

    `cycle` is the rebooting node's seconds up and down. If startup fails or exceeds `timeout` seconds, the process is terminated and
    GridtuiError is raised.
    """
    args = [sys.executable, *python_options(), "-m", "gridtui.sim"]
    args += ["--nodes", str(nodes), "--folder", str(folder), "--seed", str(seed)]
    args += ["--calm"] * calm + ["--with-local"] * with_local
    if cycle:
        args += ["--cycle", f"{cycle[0]:g}:{cycle[1]:g}"]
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
    assert process.stdout
    assert process.stderr
    reader = asyncio.ensure_future(stderr.follow(process.stderr))
    try:
        try:
            line = await asyncio.wait_for(process.stdout.readline(), timeout)
        except TimeoutError:
            line = b""
            reason = f"not ready within {timeout:g} s"
        else:
            reason = f"unexpected output {clean(line.strip(), 80)!r}"
        if line != READY:
            status = await _terminate(process)
            await reader
            if not line and status not in (0, -15):
                reason = stderr.last or f"exited with status {status}"
            raise GridtuiError(
                f"cannot start the simulated nodes: {reason}",
                hint="try fewer nodes" if nodes > 1000 else "",
                evidence=Evidence(command=" ".join(args), exit_status=status, stderr=stderr.text),
            )
        yield SimProcessInfo(nodes, folder, folder / "inventory.yaml", process.pid)
    finally:
        await _terminate(process)
        await reader


async def _terminate(process: asyncio.subprocess.Process) -> int:
    """Close standard input, then escalate to SIGTERM and SIGKILL."""
    assert process.stdin
    process.stdin.close()
    for finish in (process.terminate, process.kill):
        with suppress(TimeoutError):
            return await asyncio.wait_for(process.wait(), _GRACE)
        with suppress(ProcessLookupError):
            finish()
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
        lines = [line for line in self._data.splitlines() if line.strip()]
        return clean(lines[-1], 300) if lines else ""
