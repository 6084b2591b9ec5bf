"""The test engine must pass the contract, because other tests rely on it."""

from __future__ import annotations

from collections.abc import AsyncIterator
from pathlib import Path

import pytest

from .contract import Bench, ClusterContract, EngineContract
from .memory import World, engine
from .memory_cluster import MemoryCluster, MemoryClusterEngine

pytestmark = pytest.mark.slow


class TestMemory(EngineContract):
    @pytest.fixture
    async def bench(self, tmp_path: Path) -> AsyncIterator[Bench]:
        world = World(tmp_path / "world", ["n1"])

        def away(gone: bool) -> None:
            world.machines["n1"].reachable = not gone

        yield Bench(lambda: engine(world), "n1", away)
        await world.close()


class TestMemoryCluster(ClusterContract):
    @pytest.fixture
    async def bench(self, tmp_path: Path) -> AsyncIterator[Bench]:
        cluster = MemoryCluster(tmp_path / "cluster", ["c1", "c2"])
        yield Bench(lambda: MemoryClusterEngine(cluster), "", lambda gone: setattr(cluster, "down", gone), tails=False)
        await cluster.close()
