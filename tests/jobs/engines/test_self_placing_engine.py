"""A self-placing engine for the released protocol gets a limited number of jobs, and reports their nodes."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Iterator, Mapping, Sequence
from dataclasses import replace
from pathlib import Path
from typing import ClassVar

import pytest

from gridtui._base.fanout import Stop
from gridtui.jobs.dispatch import dispatcher
from gridtui.jobs.dispatch import poll as poller
from gridtui.jobs.dispatch.cluster import start as launcher
from gridtui.jobs.dispatch.place import plan_round_robin
from gridtui.jobs.model import AttemptKey, AttemptReport, Cause, JobId, JobState, Phase, ReadyJobs, Spec, StartRequest
from gridtui.jobs.queue import Queue
from tests.jobs.engines.memory import MemoryEngine, World
from tests.waiting import async_until

from ..dispatch.test_dispatcher import build_dispatcher, ended, state
from ..fake_fleet import FakeFleet

HOSTS = ("c1", "c2")
"""Not in our inventory."""


class Elsewhere(MemoryEngine):
    """A cluster with its own queue."""

    self_placing: ClassVar[bool] = True

    def __init__(self, world: World, waiting: dict[AttemptKey, StartRequest]) -> None:
        super().__init__(world)
        self.waiting = waiting
        self.most = 0

    async def start(self, requests: Sequence[StartRequest]) -> Sequence[AttemptReport]:
        for request in requests:
            assert request.node == ""
            self.waiting[request.key] = request
        self.most = max(self.most, len(self.waiting))
        return [AttemptReport(request.key, Phase.WAITING) for request in requests]

    async def admit(self, count: int) -> None:
        """Start `count` waiting jobs."""
        for at, key in enumerate(list(self.waiting)[:count]):
            request = replace(self.waiting.pop(key), node=HOSTS[at % 2])
            self.world.broadcast(await self.world.start(self.world.machines[request.node], request))

    async def poll(self, node: str, keys: Sequence[AttemptKey]) -> Sequence[AttemptReport]:
        if node:
            return await super().poll(node, keys) if node in HOSTS else []
        found = [AttemptReport(key, Phase.WAITING) for key in self.waiting]
        for key in keys:
            if key not in self.waiting:
                there = [*await super().poll("c1", ()), *await super().poll("c2", ())]
                found += [one for one in there if one.key == key] or [AttemptReport(key, Phase.UNKNOWN)]
        return found

    async def terminate(self, node: str, keys: Sequence[AttemptKey], *, grace: float) -> None:
        if node:
            await super().terminate(node, keys, grace=grace)
        for key in keys:
            if self.waiting.pop(key, None):
                self.reports.put_nowait(AttemptReport(key, Phase.ENDED, cause=Cause.CANCELLED))

    async def remove(self, node: str, keys: Sequence[AttemptKey]) -> None:
        for key in keys:
            self.waiting.pop(key, None)
        if node:
            await super().remove(node, keys)


@pytest.fixture(autouse=True)
def _quick(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path / "state"))
    monkeypatch.setattr(dispatcher, "TICK", 0.02)
    monkeypatch.setattr(launcher, "MAX_ARRAY", 5)
    monkeypatch.setattr(poller, "POLL_INTERVAL", 0.2)
    monkeypatch.setattr(poller, "POLL_RETRY", 0.05)


@pytest.fixture
async def world(tmp_path: Path) -> AsyncIterator[World]:
    world = World(tmp_path / "world", HOSTS)
    yield world
    await world.close()


@pytest.fixture
def queue() -> Iterator[Queue]:
    with Queue.open() as queue:
        yield queue


async def test_the_engine_gets_a_few_jobs_at_a_time_and_reports_their_nodes(queue: Queue, world: World) -> None:
    grid = FakeFleet(("n1",))
    waiting = dict[AttemptKey, StartRequest]()
    number = queue.submit(Spec("echo $GRIDTUI_INDEX"), array=range(1, 21))
    stop = Stop()
    engine = Elsewhere(world, waiting)
    with queue.lease.hold() as waker:
        made = build_dispatcher(queue, waker, engine, grid)
        task = asyncio.create_task(made.run(stop))
        await async_until(lambda: len(waiting) == 5)
        there = made._get_engine_loop("ssh")._tracker.node("")
        since = there.last_contact
        await async_until(
            lambda: there.last_contact > since + 0.3
        )  # polled jobs that wait in the engine are never lost
        assert (len(waiting), engine.most) == (5, 5)
        assert queue.counts() == {JobState.QUEUED: 20}
        cancelled = next(iter(waiting)).id
        queue.requests.cancel([cancelled])
        await async_until(lambda: queue.job(cancelled).state is JobState.CANCELLED)
        assert len(waiting) == 4  # refilled only in large batches
        stop.ask()
        await task
    await engine.close()
    with queue.lease.hold() as waker:  # a new dispatcher takes over the waiting jobs
        stop = Stop()
        engine = Elsewhere(world, waiting)
        task = asyncio.create_task(build_dispatcher(queue, waker, engine, grid).run(stop))
        while not ended(queue):
            await engine.admit(2)
            await asyncio.sleep(0.02)
        stop.ask()
        await task
    await engine.close()
    assert engine.most <= 5
    assert queue.counts() == {JobState.SUCCEEDED: 19, JobState.CANCELLED: 1}
    assert {job.node for job in queue.jobs(numbers=[number]) if job.id != cancelled} == set(HOSTS)
    assert set(world.ran.values()) == {1}
    assert not grid.alarms
    assert state(queue, queue.submit(Spec("true"))) is JobState.QUEUED


def build(ready: Mapping[int, int]) -> list[ReadyJobs]:
    return [
        ReadyJobs(number, "ann", 0, Spec("true"), 0.0, range(1, count + 1) if count else (None,))
        for number, count in ready.items()
    ]


@pytest.mark.parametrize(
    ("ready", "room", "found"),
    [
        ({1: 3, 2: 0, 3: 2}, 10, ["1.1", "2", "3.1", "1.2", "3.2", "1.3"]),
        ({1: 3, 2: 3}, 3, ["1.1", "2.1", "1.2"]),
        ({1: 3}, 0, []),
        ({1: 3}, -4, []),
        ({}, 5, []),
    ],
)
def test_each_submission_in_turn(ready: Mapping[int, int], room: int, found: Sequence[str]) -> None:
    placements = plan_round_robin(build(ready), room)
    assert [str(one.id) for one in placements] == list(found)
    assert {one.node for one in placements} <= {""}
    assert JobId(1) not in [one.id for one in placements]
