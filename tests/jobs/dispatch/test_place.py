"""Offers are rebuilt exactly when their inputs change."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace
from functools import partial

import pytest

from gridtui.jobs.dispatch.context import AttemptTracker
from gridtui.jobs.dispatch.place import PlaceStep
from gridtui.jobs.engines import NodeCapabilities
from gridtui.jobs.engines.protocol import Reservation
from gridtui.jobs.model import AttemptKey, JobId, Needs, ReadyJobs, SandboxLevel, Spec, StartRequest
from gridtui.jobs.placement import MAX_SAMPLE_AGE, NodeOffer
from gridtui.jobs.queue import NodeRestriction
from gridtui.model import Status
from tests.jobs.engines.memory import MemoryEngine, World

from ..fake_fleet import FakeFleet

NOW = 1_790_000_000.0


class Still(FakeFleet):
    """Nodes with a constant status."""

    def __init__(self) -> None:
        super().__init__(("n1", "n2"))
        self.statuses = {name: self._measured(name) for name in self.nodes}

    def _measured(self, name: str) -> Status:
        status = super().status(name)
        assert status.sample
        return replace(status, sample=replace(status.sample, time=NOW))

    def status(self, name: str) -> Status:
        status = self.statuses[name]
        return replace(status, reach=replace(status.reach))  # a new object per call


class Bench:
    def __init__(self, world: World) -> None:
        self.grid = Still()
        self.tracker = AttemptTracker()
        self.engine = MemoryEngine(world)
        self.grounds = dict.fromkeys(self.grid.nodes, NodeCapabilities(frozenset({SandboxLevel.PLAIN}), 1 << 30))
        self.engine.capabilities = lambda node: replace(self.grounds[node])  # type: ignore[method-assign]
        self.standing: dict[str, NodeRestriction] = {}
        self.scheduler = PlaceStep(self.engine, self.grid, self.tracker)
        self.put()

    def offers(self, now: float = NOW) -> list[NodeOffer]:
        found = self.scheduler.offers(self.grid.nodes, self.standing, now)
        assert found == PlaceStep(self.engine, self.grid, self.tracker).offers(self.grid.nodes, self.standing, now)
        return found

    def status(self, **values: object) -> None:
        self.grid.statuses["n1"] = replace(self.grid.statuses["n1"], **values)  # type: ignore[arg-type]

    def put(self) -> None:
        key = AttemptKey("c0ffee00", JobId(len(self.tracker) + 1), 1)
        request = StartRequest(key, Spec("true", needs=Needs(cpus=1, memory=1 << 20)), node="n1")
        self.tracker.add(request, "ann", 0.0, NOW - 10)

    def sampled(self) -> None:
        sample = self.grid.statuses["n1"].sample
        assert sample
        self.status(sample=replace(sample, metrics={**sample.metrics, "load": 2.0}))


def away(bench: Bench) -> None:
    bench.status(reach=replace(bench.grid.statuses["n1"].reach, pending=True))


def closed(bench: Bench) -> None:
    bench.grounds["n1"] = NodeCapabilities(frozenset({SandboxLevel.PLAIN}), 1 << 30, closed="opted out")


def drained(bench: Bench) -> None:
    bench.standing["n1"] = NodeRestriction("n1", drained=True)


def ended(bench: Bench) -> None:
    bench.tracker.mark_ended(next(iter(bench.tracker)))


@pytest.fixture
def bench(tmp_path: object) -> Bench:
    return Bench(World(tmp_path, ("n1", "n2")))  # type: ignore[arg-type]


@pytest.mark.parametrize("change", [Bench.put, Bench.sampled, away, closed, drained, ended])
def test_only_changed_offers_are_rebuilt(bench: Bench, change: Callable[[Bench], None]) -> None:
    first = bench.offers()
    assert all(old is new for old, new in zip(first, bench.offers(), strict=True))
    change(bench)
    second = bench.offers()
    assert (second[0] == first[0], second[1] is first[1]) == (False, True)


def test_a_stale_sample_is_reported_with_its_age(bench: Bench) -> None:
    bench.offers()
    assert bench.offers(NOW + MAX_SAMPLE_AGE + 5)[0].closed == "last measured 1 min ago"
    assert bench.offers(NOW + MAX_SAMPLE_AGE + 65)[0].closed == "last measured 2 min ago"
    assert not bench.offers()[0].closed


def test_shared_nodes_are_reserved_and_released(bench: Bench) -> None:
    """Nothing is reserved until another queue fills the nodes."""
    ready = [ReadyJobs(9, "ann", 0, Spec("true", needs=Needs(cpus=1)), NOW, range(9))]
    plan = partial(bench.scheduler.plan, ready, bench.grid.nodes, bench.standing, {}, NOW)
    assert bench.scheduler.reserve_ahead(ready, plan(), NOW) == {}
    others = {"n1": Reservation("aaaa0000", "alice", 3), "n2": Reservation("aaaa0000", "alice", 4)}
    for name, one in others.items():
        bench.grounds[name] = replace(bench.grounds[name], reserved=(one,))
    placed = plan()
    assert not placed
    assert bench.scheduler.reserve_ahead(ready, placed, NOW) == {
        "n1": Reservation("", "", 1),
        "n2": Reservation("", "", 2),
    }
    assert bench.scheduler.reserve_ahead([], [], NOW) == dict.fromkeys(others, Reservation("", ""))
    assert bench.scheduler.reserve_ahead([], [], NOW) == {}
