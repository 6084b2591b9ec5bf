"""A site with two test engines behind `Jobs`: `ssh` on n1, and the self-placing `batch` on c1 and c2."""

from __future__ import annotations

import asyncio
from contextlib import asynccontextmanager
from dataclasses import replace

import pytest

from gridtui import Fleet, inventory
from gridtui._base.fanout import Stop
from gridtui.jobs import JobId, Jobs, Spec, engines
from gridtui.jobs.dispatch import dispatcher, fetch, place, poll
from tests.jobs.fake_fleet import FakeFleet
from tests.waiting import async_until

from .memory import MemoryEngine, World
from .memory_cluster import MemoryCluster, MemoryClusterEngine

INVENTORY = """
all:
  hosts: {n1: }
  children:
    cluster:
      hosts: {c1: , c2: }
      vars: {gridtui_engine: batch}
"""


class InventoryFleet(FakeFleet):
    """A real inventory and real selections."""

    def __init__(self, path):
        super().__init__(())
        real = Fleet.open([path])
        self.inventory = real.inventory
        self.nodes = real.nodes
        self.candidates = real.candidates
        self.unsampled = set()

    def select(self, text):
        return inventory.select(text, self.inventory).resolve(self.inventory, self.status)

    def status(self, name):
        status = super().status(name)
        return replace(status, sample=None, facts=None) if name in self.unsampled else status

    def change(self, name, **values):
        self.nodes = {**self.nodes, name: replace(self.nodes[name], **values)}


class Site:
    def __init__(self, folder):
        (folder / "inventory.yaml").write_text(INVENTORY)
        self.fleet = InventoryFleet(folder / "inventory.yaml")
        self.world = World(folder / "world", ["n1", "c1", "c2"])
        self.cluster = MemoryCluster(folder / "cluster", ["c1", "c2"])
        self.jobs = Jobs(self.fleet)
        self.warnings = []
        self.gate = folder / "go"
        self.jobs.on_warning = self.warnings.append
        self.gated = f"echo begun; until [ -e {self.gate} ]; do sleep 0.05; done"

    async def submit(self, command="true", array=(), **values):
        return JobId(await self.jobs.submit(Spec(command, **{"engine": "batch", **values}), array=array))

    def job(self, id):
        return self.jobs.show(id).job

    async def until(self, id, state, why=None):
        await async_until(
            lambda: self.job(id).state == state and why in (None, self.job(id).why),
            lambda: f"expected {state} ({why}), found {self.job(id)}",
        )

    async def polls(self, count=3):
        """Give the dispatcher the opportunity to do something wrong."""
        count += len(self.cluster.polled)
        await async_until(lambda: len(self.cluster.polled) >= count)

    async def log(self, id, follow=False):
        return b"".join([chunk async for chunk in self.jobs.logs(id, follow=follow)])

    @asynccontextmanager
    async def dispatching(self):
        stop = Stop()
        task = asyncio.create_task(self.jobs.dispatch(stop))
        try:
            yield
        finally:
            stop.ask()
            await task


@pytest.fixture
async def site(tmp_path, monkeypatch):
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path / "state"))
    for module, name, seconds in (
        (dispatcher, "TICK", 0.02),
        (poll, "POLL_INTERVAL", 0.05),
        (poll, "POLL_RETRY", 0.02),
        (fetch, "RETRY_DELAY", 0.0),
        (place, "REASON_DELAY", 0.0),
        (place, "REASON_MAX_AGE", 0.0),
    ):
        monkeypatch.setattr(module, name, seconds)
    site = Site(tmp_path)
    real = engines.create_engine

    def create(name, *rest):
        if name == "ssh":
            return MemoryEngine(site.world)
        return MemoryClusterEngine(site.cluster) if name in ("batch", "slurm") else real(name, *rest)

    monkeypatch.setattr(engines, "create_engine", create)
    yield site
    site.jobs.close()
    await site.cluster.close()
    await site.world.close()
