"""Let periodic work share the wake-ups of the event loop. After a pause the CPU's caches are cold, so waking costs more than most polls."""

from __future__ import annotations

import asyncio

_EARLY = 0.001
"""Seconds by which a timer may seem early, through rounding."""


async def wait_for_tick(interval: float, delay: float = 0.0) -> None:
    """Sleep until the loop's clock is next `delay` after a multiple of `interval` seconds."""
    now = asyncio.get_running_loop().time() - delay
    await asyncio.sleep(interval and interval - (now + _EARLY) % interval + _EARLY)
