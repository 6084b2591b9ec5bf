"""Run a fleet against real servers and wait for its events."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Callable, Sequence
from contextlib import asynccontextmanager

from gridtui.events import Event, VerdictChanged
from gridtui.fleet import Fleet
from gridtui.inventory import Inventory
from gridtui.model import Node
from gridtui.settings import Intervals, Settings, SshSettings
from tests.waiting import async_until

from ..thresholds import CALM

QUICK = Intervals(ping=0.2, ping_timeout=0.5, fast=0.3, slow=0.9, overdue=1.5)


def quick(ssh: SshSettings, intervals: Intervals = QUICK) -> Settings:
    """Return settings with short intervals."""
    return Settings(intervals=intervals, ssh=ssh, thresholds=CALM)


class Watched:
    """A fleet that runs, with everything that it emitted."""

    def __init__(self, fleet: Fleet) -> None:
        self.fleet = fleet
        self.events: list[Event] = []

    async def follow(self) -> None:
        async for event in self.fleet.events():
            self.events.append(event)

    async def until(self, holds: Callable[[], bool], timeout: float, what: str) -> None:
        await async_until(holds, lambda: f"{what}; {self.fleet.log()}", timeout)

    async def all_up(self, names: Sequence[str], timeout: float = 30) -> None:
        def holds() -> bool:
            statuses = [self.fleet.status(name) for name in names]
            return all(status.reach.up and status.verdict.layer is None for status in statuses)

        await self.until(holds, timeout, f"{names} up")

    def changes(self, name: str) -> list[VerdictChanged]:
        return [event for event in self.events if isinstance(event, VerdictChanged) and event.node == name]


@asynccontextmanager
async def watching(fleet: Fleet) -> AsyncIterator[Watched]:
    async with fleet:
        watched = Watched(fleet)
        follower = asyncio.create_task(watched.follow())
        try:
            yield watched
        finally:
            follower.cancel()
            await asyncio.gather(follower, return_exceptions=True)


def inventory_of(*nodes: Node) -> Inventory:
    """Build an inventory in memory."""
    names = tuple(node.name for node in nodes)
    return Inventory(
        {node.name: node for node in nodes},
        {"all": names, "ungrouped": names},
        {"all": ("ungrouped",), "ungrouped": ()},
        {"all": (), "ungrouped": names},
    )
