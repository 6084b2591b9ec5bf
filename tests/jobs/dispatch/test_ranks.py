"""Jobs on several nodes, with the real queue and a simulated clock. The tests look only at the queue and the nodes."""

from __future__ import annotations

import asyncio
import random
from collections.abc import AsyncIterator, Sequence
from dataclasses import replace
from pathlib import Path

import pytest

from gridtui.errors import ConnectError
from gridtui.jobs.dispatch.context import AttemptTracker, DispatchContext, DispatchInbox, DispatchTasks
from gridtui.jobs.dispatch.engine_loop import EngineLoop
from gridtui.jobs.engines.guarded import GuardedEngine
from gridtui.jobs.engines.protocol import NodeCapabilities
from gridtui.jobs.files.logs import JobLogStore
from gridtui.jobs.model import (
    ENDED,
    AttemptKey,
    AttemptReport,
    Cause,
    JobId,
    JobState,
    Phase,
    SandboxLevel,
    Spec,
    StartRequest,
)
from gridtui.jobs.queue import Queue, transitions

from ..fake_fleet import FakeFleet

NAMES = ("n1", "n2", "n3")
ALIVE = (Phase.WAITING, Phase.RUNNING, Phase.FROZEN)
GRACE = 5.0
LOST_AFTER = 60.0


class RankEngine:
    """Starts ranks as the engine `ssh` does: all reserve their nodes, then all run. They execute nothing."""

    name = "ranks"
    self_placing = False

    def __init__(self) -> None:
        self.ranks: dict[AttemptKey, AttemptReport] = {}
        """The state of every rank there ever was."""
        self.removed: set[AttemptKey] = set()
        self.stopping: set[AttemptKey] = set()
        self.silent: set[str] = set()
        self.reports: asyncio.Queue[AttemptReport] = asyncio.Queue()

    def list_alive(self) -> list[AttemptKey]:
        return [key for key, rank in self.ranks.items() if rank.phase in ALIVE and key not in self.removed]

    def change(self, key: AttemptKey, phase: Phase, **fields: object) -> None:
        self.ranks[key] = report = replace(self.ranks[key], phase=phase, **fields)
        if report.node not in self.silent:
            self.reports.put_nowait(report)

    def end(self, key: AttemptKey, exit: int, cause: Cause = Cause.EXIT) -> None:
        self.change(key, Phase.ENDED, exit=exit, cause=cause, elapsed=1.0)

    def _connect(self, node: str) -> None:
        if node in self.silent:
            raise ConnectError(f"{node}: no route to host")

    async def start(self, requests: Sequence[StartRequest]) -> list[AttemptReport]:
        ranks = requests[0].split_ranks()
        assert ranks[0].key not in self.ranks, "started twice"
        for phase in (Phase.WAITING, Phase.RUNNING):
            for rank in ranks:
                if rank.node in self.silent or (phase is Phase.RUNNING and rank.key not in self.list_alive()):
                    causes = [Cause.REFUSED if other is rank else Cause.CANCELLED for other in ranks]
                    return [
                        AttemptReport(other.key, Phase.ENDED, other.node, cause=cause, no_output=True)
                        for other, cause in zip(ranks, causes, strict=True)
                    ]
                self.ranks[rank.key] = AttemptReport(rank.key, phase, rank.node)
                self.change(rank.key, phase)
                await asyncio.sleep(0.5)
        return [AttemptReport(rank.key, Phase.RUNNING, rank.node, elapsed=0) for rank in ranks]

    async def poll(self, node: str, keys: Sequence[AttemptKey]) -> list[AttemptReport]:
        self._connect(node)
        stored = {key: rank for key, rank in self.ranks.items() if rank.node == node and key not in self.removed}
        return [*stored.values(), *(AttemptReport(key, Phase.UNKNOWN, node) for key in keys if key not in stored)]

    def capabilities(self, node: str) -> NodeCapabilities | None:
        return None if node in self.silent else NodeCapabilities(frozenset({SandboxLevel.PLAIN}), 1 << 30)

    async def changes(self) -> AsyncIterator[AttemptReport]:
        while True:
            yield await self.reports.get()

    async def terminate(self, node: str, keys: Sequence[AttemptKey], *, grace: float) -> None:
        self._connect(node)
        self.stopping.update(keys)

    async def freeze(self, node: str, keys: Sequence[AttemptKey], frozen: bool) -> None:
        self._connect(node)
        for key in keys:
            if key in self.list_alive():
                self.change(key, Phase.FROZEN if frozen else Phase.RUNNING)

    async def fetch(self, node: str, key: AttemptKey, patterns: object, into: Path, log: Path, limit: int) -> list[str]:
        self._connect(node)
        await asyncio.sleep(0.5)
        await asyncio.to_thread(log.write_text, "output\n")
        return []

    async def remove(self, node: str, keys: Sequence[AttemptKey]) -> None:
        self._connect(node)
        self.removed.update(keys)


class Cluster:
    """Three nodes, and a dispatcher that the test runs round by round."""

    def __init__(self, queue: Queue) -> None:
        self.queue = queue
        self.engine = RankEngine()
        self.now = 1000.0
        self.fleet = FakeFleet(NAMES).with_jobs(grace=GRACE, lost_after=LOST_AFTER)
        self._tasks = DispatchTasks()
        self._tasks.task_group = asyncio.get_running_loop()  # a TaskGroup would belong to the fixture's task

    @property
    def state(self) -> JobState:
        return self.queue.job(self.id).state

    async def submit(self, spec: Spec) -> None:
        self.id = JobId(self.queue.submit(spec))
        await self.restart()

    async def stop(self) -> None:
        tasks = tuple(self._tasks.tasks)
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)

    async def restart(self) -> None:
        await self.stop()
        self.engine.reports, self.tracker = asyncio.Queue(), AttemptTracker()
        fleet = self.fleet
        inbox = DispatchInbox(asyncio.Event(), by_node=True)
        engine = GuardedEngine(self.engine, fleet.alarm)
        context = DispatchContext(
            self.queue, engine, fleet, fleet.settings.jobs, fleet.alarm, self.tracker, inbox, self._tasks.spawn
        )
        self._loop = EngineLoop(context, JobLogStore(self.queue.id))

    def disconnect(self, node: str, is_silent: bool = True) -> None:
        (self.engine.silent.add if is_silent else self.engine.silent.discard)(node)
        self.fleet.away(node, is_silent)

    async def run(self, seconds: float, rounds: int = 1) -> None:
        """Each round takes `seconds`. A rank that was told to stop needs one round for it."""
        for _ in range(rounds):
            for key in self.engine.list_alive():
                if key in self.engine.stopping:
                    self.engine.end(key, 143, Cause.CANCELLED)
            self.now += seconds
            self._loop.tick(seconds, 0.0)
            for step in (self._loop.receive, self._loop.publish, self._loop.send_requests, self._place):
                step()
                for _ in range(3):
                    await asyncio.sleep(0)

    def _place(self) -> None:
        self._loop.plan(self.queue.dispatch.ready_jobs(float("inf")))
        self._loop.place()


@pytest.fixture
async def cluster(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> AsyncIterator[Cluster]:
    async def call_at_once(function, *arguments):
        return function(*arguments)

    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path))
    monkeypatch.setattr(transitions, "retry_delay", lambda tries: 0.0)
    with Queue.open() as queue, monkeypatch.context() as patch:
        cluster = Cluster(queue)
        patch.setattr(asyncio, "to_thread", call_at_once)  # so that a seed always gives the same walk
        patch.setattr(asyncio.get_running_loop(), "time", lambda: cluster.now)
        yield cluster
        await cluster.stop()
    assert not [text for _, text in cluster.fleet.alarms if "failed" in text]


async def start_job(cluster: Cluster, mpi: bool = False) -> list[AttemptKey]:
    await cluster.submit(Spec("true", nodes=3, mpi=mpi))
    await cluster.run(1, rounds=15)
    assert cluster.state is JobState.RUNNING
    return cluster.engine.list_alive()


async def test_a_released_job_is_not_frozen_by_a_rank_that_has_ended(cluster: Cluster) -> None:
    keys = await start_job(cluster)
    cluster.engine.end(keys[1], 0)
    cluster.queue.requests.hold([cluster.id])
    await cluster.run(1, rounds=3)
    assert cluster.state is JobState.FROZEN
    await cluster.restart()
    cluster.queue.requests.release([cluster.id])
    await cluster.run(1, rounds=5)
    assert cluster.state is JobState.RUNNING


async def test_mpirun_gets_time_to_report_a_failed_daemon(cluster: Cluster) -> None:
    keys = await start_job(cluster, mpi=True)
    cluster.engine.end(keys[1], 1)
    await cluster.run(1, rounds=9)
    assert not cluster.engine.stopping
    await cluster.run(1, rounds=4)
    assert cluster.engine.stopping == {keys[0], keys[2]}


async def test_a_rank_that_cannot_be_stopped_is_given_up_early(cluster: Cluster) -> None:
    keys = await start_job(cluster)
    cluster.disconnect(node := cluster.engine.ranks[keys[2]].node)
    cluster.engine.end(keys[1], 1)
    await cluster.run(1, rounds=25)
    assert cluster.state is JobState.RUNNING
    await cluster.run(1, rounds=10)
    assert (cluster.state, cluster.queue.job(cluster.id).why) == (JobState.QUEUED, f"rank 2 on {node}: no contact")


class Walk:
    """Disturbs one job at random, and checks after each round what must always hold."""

    def __init__(self, cluster: Cluster, seed: int) -> None:
        self.cluster = cluster
        self.engine = cluster.engine
        self.random = random.Random(seed)
        self.is_mpi = seed % 2 == 1
        self.is_cancelled = False
        self.may_stop: set[int] = set()
        """The attempts that have a reason to end early."""
        self.result: JobState | None = None

    async def disturb(self) -> None:
        cluster = self.cluster
        engine = self.engine
        choose = self.random.choice
        running = [key for key in engine.list_alive() if engine.ranks[key].phase is Phase.RUNNING]
        key = choose(running) if running else None
        is_harmful = False
        events = {"none": 16, "succeed": 5, "fail": 2, "reboot": 1, "forget": 1, "disconnect": 2, "connect": 4}
        events |= {"restart": 3, "hold": 1, "release": 3, "cancel": 0.3, "interrupt": 0.2}
        match self.random.choices(list(events), list(events.values()))[0]:
            case "succeed" if key:
                engine.end(key, 0)
                is_harmful = self.is_mpi and key.rank == 0
            case "fail" if key:
                engine.end(key, 1, choose([Cause.EXIT, Cause.EXIT, Cause.MEMORY, Cause.EVICTED]))
                is_harmful = True
            case "reboot" if key:
                engine.change(key, Phase.LOST)
                is_harmful = True
            case "forget" if key:
                engine.removed.add(key)
                is_harmful = True
            case "disconnect":
                cluster.disconnect(choose(NAMES))
            case "connect" if engine.silent:
                cluster.disconnect(choose(sorted(engine.silent)), False)
            case "restart":
                is_harmful = cluster.state is JobState.STARTING
                await cluster.restart()
            case "hold" | "release" as request:
                getattr(cluster.queue.requests, request)([cluster.id])
            case "cancel" | "interrupt" as request:
                getattr(cluster.queue.requests, request)([cluster.id])
                self.is_cancelled = True
        if is_harmful or engine.silent:
            self.may_stop.add(cluster.queue.job(cluster.id).attempt)

    def check(self) -> None:
        engine = self.engine
        job = self.cluster.queue.job(self.cluster.id)
        ranks = [rank for key, rank in engine.ranks.items() if key.attempt == job.attempt]
        if not self.is_cancelled:
            assert {key.attempt for key in engine.stopping} <= self.may_stop, "stopped without a reason"
            assert set(range(1, job.attempt)) <= self.may_stop, "repeated without a reason"
            assert job.state is not JobState.CANCELLED
        if job.state is JobState.SUCCEEDED:
            assert {rank.exit for rank in (ranks[:1] if self.is_mpi else ranks)} == {0}
            assert JobLogStore(self.cluster.queue.id).log(ranks[0].key).exists()
        if job.state is JobState.FAILED:
            assert any(rank.exit for rank in ranks), "failed without a failure"
        assert self.result in (None, job.state), "a result has changed"
        self.result = job.state if job.state in ENDED else None
        tracked = [(key.attempt, key.rank) for _, node in self.cluster.tracker.nodes() for key in node.attempts]
        assert sorted(tracked) in ([], [(job.attempt, rank) for rank in range(3)]), "all ranks or none"

    async def run(self, seconds: float, rounds: int = 1) -> None:
        for _ in range(rounds):
            await self.cluster.run(seconds)
            self.check()


@pytest.mark.invariant
@pytest.mark.parametrize("seed", range(24))
async def test_a_random_walk_ends_with_a_true_result_and_empty_nodes(cluster: Cluster, seed: int) -> None:
    walk = Walk(cluster, seed)
    engine = cluster.engine
    await cluster.submit(Spec("true", nodes=3, mpi=walk.is_mpi, retries=3))
    for _ in range(60):
        await walk.disturb()
        await walk.run(walk.random.choice([0.5, 1, 1, 2, 4, 15]))
    for node in NAMES:
        cluster.disconnect(node, False)
    cluster.queue.requests.release([cluster.id])
    await walk.run(4, rounds=30)
    if alive := engine.list_alive():
        assert cluster.state is JobState.RUNNING
        ranks = [rank for key, rank in engine.ranks.items() if key.attempt == alive[0].attempt]
        assert all(rank.phase is Phase.RUNNING or rank.exit == 0 for rank in ranks), "the others must stop"
    for key in alive:
        engine.end(key, 0)
        walk.may_stop.add(key.attempt)
    await walk.run(4, rounds=10)
    assert cluster.state in ENDED
    assert engine.removed >= engine.ranks.keys()
    assert not cluster.tracker.usage
