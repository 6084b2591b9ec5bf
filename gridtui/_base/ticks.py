"""Let periodic work share the wake-ups of the event loop.

After a pause the CPU's caches are cold, so waking up costs more than most polls do.
"""

from __future__ import annotations

import asyncio

_EARLY = 0.001
"""Seconds by which a timer may seem early, through rounding."""


async def wait_for_tick(interval: float, delay: float = 0.0) -> None:
    """Sleep until the next "tick": the moment when the loop's clock is a multiple of `interval`, plus `delay`.

    Both are in seconds. With an interval of 0, this only lets other tasks run.
    """
    if not interval:
        await asyncio.sleep(0)
        return
    now = asyncio.get_running_loop().time() - delay
    # A caller that woke up slightly before its tick must wait for the next one, and not for the same one again.
    since_tick = (now + _EARLY) % interval
    # `since_tick` is too large by `_EARLY`. Adding it here makes the sleep end exactly on the tick.
    await asyncio.sleep(interval - since_tick + _EARLY)
