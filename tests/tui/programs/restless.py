"""A dashboard whose rows are reordered constantly, to test which node a key applies to.

python -m tests.tui.programs.restless
"""

from __future__ import annotations

import asyncio
import random
import sys

from gridtui.model import Layer
from gridtui.tui.app import Dashboard, serve

from ..fakes.fleet import FakeFleet
from ..fakes.jobs import fill_queue

PAUSE = 0.1
"""Seconds between two changes."""


async def shuffle(fleet: FakeFleet) -> None:
    """Let nodes go down and come back, which puts them first or back into their places."""
    chance = random.Random(7)
    down = set[str]()
    while True:
        await asyncio.sleep(PAUSE)
        name = chance.choice(list(fleet.nodes))
        if name in down:
            down.discard(name)
            fleet.heal(name)
        elif len(down) < 6:
            down.add(name)
            fleet.fail(name, Layer.TCP, "refused")


async def main() -> int:
    fleet = FakeFleet(12, live=True)
    fill_queue(fleet.jobs, fleet.now)
    shuffling = asyncio.create_task(shuffle(fleet))
    try:
        return await serve(Dashboard(fleet))
    finally:
        shuffling.cancel()


if __name__ == "__main__":
    sys.exit(asyncio.run(main()))
