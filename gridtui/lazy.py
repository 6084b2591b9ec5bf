"""Load modules only when they are needed, because `check` runs every minute and the dashboard must paint at once."""

from __future__ import annotations

from importlib import import_module


async def import_in_steps(*names: str) -> None:
    """Import modules one by one, and let keys and timers be handled in between.

    A thread would be smoother, but Python locks a module before its package, so two importing threads can deadlock.
    """
    import asyncio

    for name in names:
        import_module(name)
        await asyncio.sleep(0.001)
