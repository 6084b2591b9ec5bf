"""Memory per monitored node stops growing once its buffers are full."""

from __future__ import annotations

import asyncio
import gc
import tracemalloc
from itertools import pairwise
from pathlib import Path

import pytest

from gridtui import inventory, sim
from gridtui.fleet import Fleet
from gridtui.monitor.history import BUFFER_LENGTH
from gridtui.settings import MIN_INTERVAL, Intervals, Settings

from .fleets import watching

NODES = 4


@pytest.mark.slow
@pytest.mark.timeout(300)
async def test_a_watched_node_has_a_bound(tmp_path: Path) -> None:
    intervals = Intervals(ping=MIN_INTERVAL, fast=MIN_INTERVAL, slow=1.0)
    async with sim.start_process(NODES, tmp_path, calm=True) as simulated:
        fleet = Fleet(inventory.load([simulated.inventory]), Settings(intervals=intervals))
        async with watching(fleet) as watched:
            await watched.all_up(list(fleet.nodes))
            monitor = fleet.monitor
            assert monitor

            async def filled(times: float) -> int:
                """Return the allocated bytes after the buffers were filled `times` times."""
                watches = [monitor.watch(name) for name in fleet.nodes]
                while min(min(watch.history.count, watch.ring.count) for watch in watches) < times * BUFFER_LENGTH:
                    watched.events.clear()  # collected by the test itself
                    await asyncio.sleep(0.1)
                watched.events.clear()
                gc.collect()
                return tracemalloc.get_traced_memory()[0]

            tracemalloc.start()
            try:
                sizes = [await filled(times) for times in (1.1, 1.8, 2.5)]
            finally:
                tracemalloc.stop()
    # A leak grows in both intervals, noise only in one.
    grown = min(after - before for before, after in pairwise(sizes))
    assert grown < 4000 * NODES, "a leak would take 20 kB per node"
