"""A dashboard that gets a signal or hangs at a chosen moment.

python -m tests.tui.programs.moments MOMENT FAULT

MOMENT is one of `MOMENTS`. FAULT is a signal name, `spin` (busy loop), `block` (blocking call) or `wait` (await
forever).
"""

from __future__ import annotations

import asyncio
import os
import signal
import sys
import time

from gridtui.tui.app import Dashboard, serve
from gridtui.tui.kit import exit_guard

from ..fakes.fleet import FakeFleet

MOMENTS = ("begin", "load", "mount", "start", "run", "unmount", "close")


class Moments(Dashboard):
    async def on_load(self) -> None:
        await reached("load")

    async def on_mount(self) -> None:  # type: ignore[override]
        await reached("mount")

    async def on_unmount(self) -> None:
        await reached("unmount")


class Fleet(FakeFleet):
    async def start(self) -> None:
        await reached("start")
        await super().start()
        asyncio.get_running_loop().call_later(0.5, lambda: asyncio.ensure_future(reached("run")))

    async def close(self) -> None:
        await reached("close")
        await super().close()


async def reached(moment: str) -> None:
    """At the chosen moment, set the terminal's title and trigger the fault."""
    if moment != sys.argv[1]:
        return
    fault = sys.argv[2]
    os.write(2, f"\x1b]2;at {moment}\x07".encode())
    if fault == "spin":
        while True:
            pass
    elif fault == "block":
        time.sleep(1000)  # noqa: ASYNC251 - that is the point
    elif fault == "wait":
        await asyncio.sleep(1000)
    else:
        os.kill(os.getpid(), signal.Signals[fault])


async def main() -> int:
    exit_guard.SHUTDOWN_TIMEOUT = 5.0
    app = Moments(Fleet(12, live=True))
    asyncio.get_running_loop().call_soon(lambda: asyncio.ensure_future(reached("begin")))
    return await serve(app)


if __name__ == "__main__":
    sys.exit(asyncio.run(main()))
