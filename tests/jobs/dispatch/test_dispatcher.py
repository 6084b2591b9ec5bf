"""The dispatcher with the real queue and a test engine that loses messages, and whose nodes disconnect and reboot."""

from __future__ import annotations

import asyncio
import random
import shutil
import sqlite3
import time
from collections.abc import AsyncIterator, Callable, Iterator, Sequence
from contextlib import asynccontextmanager, closing
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Any

import pytest

from gridtui._base.fanout import Stop
from gridtui._base.store.database import Database
from gridtui.errors import ConnectError, EngineError, OutputError, StateError
from gridtui.jobs.dispatch import dispatcher, engine_loop
from gridtui.jobs.dispatch import fetch as publisher
from gridtui.jobs.dispatch import place as scheduler
from gridtui.jobs.dispatch import poll as poller
from gridtui.jobs.dispatch import start as launcher
from gridtui.jobs.dispatch.dispatcher import Dispatcher
from gridtui.jobs.dispatch.engine_set import EngineSet
from gridtui.jobs.engines import guarded
from gridtui.jobs.files.logs import JobLogStore
from gridtui.jobs.model import (
    ENDED,
    AttemptKey,
    AttemptReport,
    Cause,
    Input,
    JobId,
    JobState,
    Needs,
    Phase,
    Placement,
    SandboxLevel,
    Spec,
    StartRequest,
    UnfetchedFiles,
)
from gridtui.jobs.queue import Queue, WakeSocket, transitions
from gridtui.jobs.queue.dispatching import DispatchRecords
from gridtui.jobs.queue.schema import MIGRATIONS
from gridtui.model import Layer
from tests.jobs.engines.memory import MemoryEngine, World
from tests.waiting import async_until

from ..fake_fleet import FakeFleet

NAMES = ("n1", "n2", "n3")


@pytest.fixture(autouse=True)
def _quick(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path / "state"))
    for module, name, seconds in (
        (dispatcher, "TICK", 0.02),
        (poller, "POLL_INTERVAL", 0.2),
        (poller, "POLL_RETRY", 0.05),
        (launcher, "RESEND_AFTER", 0.3),
    ):
        monkeypatch.setattr(module, name, seconds)


@pytest.fixture
async def world(tmp_path: Path) -> AsyncIterator[World]:
    world = World(tmp_path / "world", NAMES)
    yield world
    await world.close()


@pytest.fixture
def grid() -> FakeFleet:
    return FakeFleet(NAMES)


@pytest.fixture
def queue() -> Iterator[Queue]:
    with Queue.open() as queue:
        yield queue


def build_dispatcher(queue: Queue, waker: WakeSocket, engine: MemoryEngine, grid: FakeFleet) -> Dispatcher:
    """The engine stands in for `ssh`."""
    return Dispatcher(queue, waker, EngineSet(lambda _: engine, "ssh", grid.alarm), grid, grid.alarm)


@asynccontextmanager
async def dispatching(queue: Queue, world: World, grid: FakeFleet) -> AsyncIterator[Dispatcher]:
    """Run a dispatcher for the duration of the context."""
    stop = Stop()
    engine = MemoryEngine(world)
    with queue.lease.hold() as waker:
        made = build_dispatcher(queue, waker, engine, grid)
        task = asyncio.create_task(made.run(stop))
        try:
            yield made
        finally:
            stop.ask()
            await task
            await engine.close()


def state(queue: Queue, number: int) -> JobState:
    return queue.job(JobId(number)).state


def has_ended(queue: Queue, id: JobId) -> bool:
    return queue.job(id).state in ENDED


def ended(queue: Queue) -> bool:
    return all(state in ENDED for state, count in queue.counts().items() if count)


async def test_jobs_run_and_their_logs_are_stored(queue: Queue, world: World, grid: FakeFleet) -> None:
    well = queue.submit(Spec("echo hi"))
    badly = queue.submit(Spec("echo no >&2; exit 3"))
    async with dispatching(queue, world, grid):
        later = queue.submit(Spec("true"))
        await async_until(lambda: ended(queue))
    assert [state(queue, number) for number in (well, badly, later)] == ["succeeded", "failed", "succeeded"]
    job = queue.job(JobId(badly))
    assert (job.exit, job.attempt, job.why) == (3, 1, "exit status 3")
    [attempt] = queue.attempts(JobId(well))
    assert JobLogStore(queue.id).log(attempt.key).read_bytes() == b"hi\n"
    assert attempt.node in NAMES
    assert not any(machine.spool for machine in world.machines.values()), "attempts are removed from the nodes"


async def test_an_idle_dispatcher_finds_a_job_whose_wake_up_was_lost(queue, world, grid, monkeypatch):
    async with dispatching(queue, world, grid) as idle:
        await async_until(lambda: idle._idle_ticks > 2 * dispatcher.IDLE_TICKS)
        monkeypatch.setattr(queue.lease, "wake_all", lambda *_: None)
        number = queue.submit(Spec("true"))
        await async_until(lambda: ended(queue))
    assert state(queue, number) is JobState.SUCCEEDED


async def test_outputs_are_fetched_before_a_job_ends(
    queue: Queue, world: World, grid: FakeFleet, tmp_path: Path
) -> None:
    spec = Spec("mkdir out; echo $GRIDTUI_ITEM > out/$GRIDTUI_INDEX; exit $GRIDTUI_ITEM", outputs=("out/*",))
    number = queue.submit(replace(spec, into=str(tmp_path / "into {id}"), name="../../x"), each=["0", "1"])
    async with dispatching(queue, world, grid):
        for index in (1, 2):
            await async_until(partial(has_ended, queue, JobId(number, index)))
            found = tmp_path / f"into {number}.{index}" / "out" / str(index)
            assert found.read_text() == f"{index - 1}\n", "of failures, too"
    assert [queue.job(JobId(number, index)).state for index in (1, 2)] == ["succeeded", "failed"]


async def test_a_failure_is_retried(
    queue: Queue, world: World, grid: FakeFleet, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(transitions, "retry_delay", lambda tries: 0.0)
    number = queue.submit(Spec(f"echo >> {tmp_path}/tries; [ $(wc -l < {tmp_path}/tries) = 2 ]", retries=3))
    async with dispatching(queue, world, grid):
        await async_until(lambda: ended(queue))
    assert state(queue, number) is JobState.SUCCEEDED
    assert queue.job(JobId(number)).attempt == 2


async def test_a_cancelled_job_is_terminated(queue: Queue, world: World, grid: FakeFleet) -> None:
    number = queue.submit(Spec("sleep 600"))
    async with dispatching(queue, world, grid):
        await async_until(lambda: state(queue, number) is JobState.RUNNING)
        queue.requests.cancel([JobId(number)])
        await async_until(lambda: state(queue, number) is JobState.CANCELLED)
    assert not any(machine.spool for machine in world.machines.values())


async def test_a_held_job_is_frozen_and_resumed(queue: Queue, world: World, grid: FakeFleet, tmp_path: Path) -> None:
    number = queue.submit(Spec(f"until [ -e {tmp_path}/go ]; do sleep 0.02; done"))
    async with dispatching(queue, world, grid):
        await async_until(lambda: state(queue, number) is JobState.RUNNING)
        queue.requests.hold([JobId(number)])
        await async_until(lambda: state(queue, number) is JobState.FROZEN)
        (tmp_path / "go").touch()
        queue.requests.release([JobId(number)])
        await async_until(lambda: state(queue, number) is JobState.SUCCEEDED)


async def test_a_job_released_without_a_dispatcher_resumes(
    queue: Queue, world: World, grid: FakeFleet, tmp_path: Path
) -> None:
    number = queue.submit(Spec(f"until [ -e {tmp_path}/go ]; do sleep 0.02; done"))
    async with dispatching(queue, world, grid):
        await async_until(lambda: state(queue, number) is JobState.RUNNING)
        queue.requests.hold([JobId(number)])
        await async_until(lambda: state(queue, number) is JobState.FROZEN)
    queue.requests.release([JobId(number)])
    (tmp_path / "go").touch()
    async with dispatching(queue, world, grid):
        await async_until(lambda: state(queue, number) is JobState.SUCCEEDED)


@pytest.mark.slow
async def test_a_lost_request_is_sent_again(
    queue: Queue, world: World, grid: FakeFleet, monkeypatch: pytest.MonkeyPatch
) -> None:
    number = queue.submit(Spec("sleep 600"))
    reported = 0
    real = MemoryEngine.freeze

    async def freeze(self: MemoryEngine, node: str, keys: Sequence[AttemptKey], frozen: bool) -> None:
        nonlocal reported
        reported += 1
        if reported > 1:
            await real(self, node, keys, frozen)

    monkeypatch.setattr(MemoryEngine, "freeze", freeze)
    async with dispatching(queue, world, grid):
        await async_until(lambda: state(queue, number) is JobState.RUNNING)
        queue.requests.hold([JobId(number)])
        await async_until(lambda: state(queue, number) is JobState.FROZEN)


async def test_reports_from_the_wrong_node_are_ignored(queue: Queue, world: World, grid: FakeFleet) -> None:
    """Homes may be shared, and nodes are untrusted."""
    number = queue.submit(Spec("sleep 600", where="n1"))
    other = queue.submit(Spec("true", where="n2"))
    async with dispatching(queue, world, grid):
        await async_until(
            lambda: state(queue, number) is JobState.RUNNING and state(queue, other) is JobState.SUCCEEDED
        )
        [held] = world.machines["n1"].spool.values()
        for phase in (Phase.LOST, Phase.FROZEN, Phase.ENDED):
            world.broadcast(AttemptReport(held.request.key, phase, "n2", exit=0, cause=Cause.EXIT))
        again = queue.submit(Spec("true", where="n2"))
        await async_until(lambda: state(queue, again) is JobState.SUCCEEDED)
        job = queue.job(JobId(number))
        assert (job.state, job.node, job.attempt) == ("running", "n1", 1)
        assert list(world.machines["n1"].spool) == [held.request.key], "the attempt is not removed either"


async def test_a_flood_of_reports_uses_no_memory(queue: Queue, world: World, grid: FakeFleet) -> None:
    number = queue.submit(Spec("sleep 600"))
    async with dispatching(queue, world, grid) as made:
        await async_until(lambda: state(queue, number) is JobState.RUNNING)
        [held] = [held for machine in world.machines.values() for held in machine.spool.values()]
        report = world.report(world.machines[queue.job(JobId(number)).node], held)
        made._get_engine_loop("ssh")._inbox.add_reports(
            replace(report, phase=phase) for _ in range(5000) for phase in (Phase.FROZEN, Phase.RUNNING)
        )
        assert len(made._get_engine_loop("ssh")._inbox.reports) == 1
        made._get_engine_loop("ssh")._inbox.add_reports(
            [replace(report, phase=Phase.ENDED, exit=3, cause=Cause.EXIT), report]
        )
        await async_until(lambda: state(queue, number) is JobState.FAILED)


async def test_a_poll_that_predates_a_resent_start_is_ignored(
    queue: Queue, world: World, grid: FakeFleet, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Replies overtake each other: the attempt was unknown when polled, but exists now."""
    asked = asyncio.Event()
    gate = asyncio.Event()
    real_start = MemoryEngine.start
    real_poll = MemoryEngine.poll
    starts = 0
    held = False

    async def start(self: MemoryEngine, requests: Sequence[StartRequest]) -> Sequence[AttemptReport]:
        nonlocal starts
        starts += 1
        return [] if starts == 1 else await real_start(self, requests)

    async def poll(self: MemoryEngine, node: str, keys: Sequence[AttemptKey]) -> Sequence[AttemptReport]:
        nonlocal held
        found = await real_poll(self, node, keys)
        if keys and starts == 1 and not held:
            held = True
            asked.set()
            await gate.wait()
        return found

    monkeypatch.setattr(MemoryEngine, "start", start)
    monkeypatch.setattr(MemoryEngine, "poll", poll)
    number = queue.submit(Spec("sleep 600", where="n1"))
    async with dispatching(queue, world, grid) as made:
        await asked.wait()
        [attempt] = made._get_engine_loop("ssh")._tracker
        made._get_engine_loop("ssh").start_step.send([attempt])
        await async_until(lambda: state(queue, number) is JobState.RUNNING)
        gate.set()
        await asyncio.sleep(0.1)
        assert (state(queue, number), queue.job(JobId(number)).attempt) == (JobState.RUNNING, 1)


async def test_transient_queue_errors_are_retried(
    queue: Queue, world: World, grid: FakeFleet, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(dispatcher, "FAST_RETRY", 0.01)
    failures = dict.fromkeys(
        (one.__name__ for one in (DispatchRecords.place, DispatchRecords.apply_reports, DispatchRecords.publish)), 2
    )

    def fails(name: str, real: Callable[..., object]) -> Callable[..., object]:
        def call(self: DispatchRecords, what: Sequence[object], now: float, *more: object) -> object:
            if what and failures[name]:
                failures[name] -= 1
                raise StateError("queue.db cannot be written: the disk is full")
            return real(self, what, now, *more)

        return call

    for name in failures:
        monkeypatch.setattr(DispatchRecords, name, fails(name, getattr(DispatchRecords, name)))
    number = queue.submit(Spec("echo hi"))
    async with dispatching(queue, world, grid):
        await async_until(lambda: ended(queue))
    assert (state(queue, number), list(failures.values())) == (JobState.SUCCEEDED, [0, 0, 0])
    assert world.ran == {JobId(number): 1}
    assert not grid.alarms, "it did not last"


@pytest.mark.slow
async def test_a_locked_queue_warns_once_and_does_not_block_the_loop(
    queue: Queue, world: World, grid: FakeFleet, monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    monkeypatch.setattr(dispatcher, "WARN_AFTER", 0.1)
    monkeypatch.setattr(dispatcher, "SLOW_RETRY", 0.02)
    number = queue.submit(Spec(f"until [ -e {tmp_path}/go ]; do sleep 0.02; done"))
    async with dispatching(queue, world, grid):
        await async_until(lambda: state(queue, number) is JobState.RUNNING)
        with closing(Database.open("queue", MIGRATIONS)) as other, other.write():
            (tmp_path / "go").touch()
            await async_until(lambda: grid.alarms)
            await asyncio.sleep(0.2)
            assert state(queue, number) is JobState.RUNNING
        await async_until(lambda: ended(queue))
        await async_until(lambda: len(grid.alarms) > 1)
    assert world.ran == {JobId(number): 1}
    [(_, first), (_, last)] = grid.alarms
    assert "queue.db is locked by another process" in first
    assert last == "the job queue is available again"


async def test_a_damaged_queue_ends_the_dispatching(
    queue: Queue, world: World, grid: FakeFleet, monkeypatch: pytest.MonkeyPatch
) -> None:
    def place(self: DispatchRecords, what: Sequence[object], now: float, engine: str) -> object:
        error = sqlite3.DatabaseError("database disk image is malformed")
        error.sqlite_errorcode = sqlite3.SQLITE_CORRUPT
        raise StateError("queue.db is damaged") from error

    monkeypatch.setattr(DispatchRecords, "place", place)
    queue.submit(Spec("true"))
    with queue.lease.hold() as waker, pytest.raises(StateError, match="damaged"):
        async with asyncio.timeout(20):
            await build_dispatcher(queue, waker, MemoryEngine(world), grid).run()


async def test_wait_reasons_are_stored(
    queue: Queue, world: World, grid: FakeFleet, monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    monkeypatch.setattr(scheduler, "REASON_DELAY", 0.0)
    monkeypatch.setattr(scheduler, "REASON_MAX_AGE", 0.05)
    first = queue.submit(Spec(f"until [ -e {tmp_path}/go ]; do sleep 0.02; done", where="n1", needs=Needs(cpus=4)))
    async with dispatching(queue, world, grid):
        await async_until(lambda: state(queue, first) is JobState.RUNNING)
        one = queue.submit(Spec("true", where="n1"))
        large = queue.submit(Spec("true", needs=Needs(cpus=5)), array=(1, 2))
        await async_until(lambda: queue.job(JobId(one)).why and queue.job(JobId(large, 2)).why)
        assert queue.job(JobId(one)).why == "jobs hold 4 of 4 cpus on n1"
        assert queue.job(JobId(large, 2)).why.startswith("no node has 5 cpus; the largest has 4")
        assert [found.why for found in queue.progress()] == [
            "",
            queue.job(JobId(one)).why,
            queue.job(JobId(large, 2)).why,
        ]
        (tmp_path / "go").touch()
        await async_until(lambda: state(queue, one) is JobState.SUCCEEDED)
        assert queue.job(JobId(one)).why == ""
        assert queue.job(JobId(large, 2)).why
    assert queue.job(JobId(large, 2)).why == "", "cleared when the dispatcher stops"
    queue.dispatch.set_wait_reasons({large: "left by a killed dispatcher"})
    async with dispatching(queue, world, grid):  # clears the earlier dispatcher's reasons
        await async_until(lambda: queue.job(JobId(large, 1)).why.startswith("no node has 5 cpus"))


async def test_a_node_that_has_not_answered_yet_is_named(
    queue: Queue, world: World, grid: FakeFleet, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(scheduler, "REASON_DELAY", 0.0)
    world.machines["n2"].reachable = False
    number = queue.submit(Spec("true", where="n2"))
    async with dispatching(queue, world, grid):
        await async_until(lambda: queue.job(JobId(number)).why)
        assert queue.job(JobId(number)).why == "n2 is being checked"
        world.machines["n2"].reachable = True
        await async_until(lambda: ended(queue))


async def test_a_reservation_appears_in_the_wait_reason(
    queue: Queue, world: World, grid: FakeFleet, monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    monkeypatch.setattr(scheduler, "REASON_DELAY", 0.0)
    monkeypatch.setattr(scheduler, "REASON_MAX_AGE", 0.05)
    for name in NAMES[1:]:
        queue.requests.drain(name, "old")
    small = queue.submit(Spec(f"until [ -e {tmp_path}/go ]; do sleep 0.02; done", needs=Needs(cpus=1)))
    async with dispatching(queue, world, grid) as made:
        await async_until(lambda: state(queue, small) is JobState.RUNNING)
        large = queue.submit(Spec("true", needs=Needs(cpus=4)), now=time.time() - 1000)  # has waited long
        await async_until(lambda: "resources reserved" in queue.job(JobId(large)).why)
        why = "resources reserved on n1; jobs hold 1 of 4 cpus on n1; 2 nodes are drained: old"
        assert queue.job(JobId(large)).why == why
        assert made.reserved_nodes == {large: "n1"}
        (tmp_path / "go").touch()
        await async_until(lambda: ended(queue))


async def test_a_job_moves_to_another_node_if_start_raises(
    queue: Queue, world: World, grid: FakeFleet, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def start(
        self: MemoryEngine, requests: Sequence[StartRequest], real: Any = MemoryEngine.start
    ) -> Sequence[AttemptReport]:
        if requests[0].node == "n1":
            raise KeyError(requests[0].key)
        found: Sequence[AttemptReport] = await real(self, requests)
        return found

    monkeypatch.setattr(MemoryEngine, "start", start)
    monkeypatch.setattr(transitions, "retry_delay", lambda tries: 0.0)
    number = queue.submit(Spec("true"), array=range(1, 13))
    async with dispatching(queue, world, grid):
        await async_until(lambda: ended(queue))
    assert queue.counts() == {JobState.SUCCEEDED: 12}
    assert {job.node for job in queue.jobs(numbers=[number])} == {"n2", "n3"}
    assert set(world.ran.values()) == {1}
    refused = [one for job in queue.jobs() for one in queue.attempts(job.id) if one.node == "n1"]
    assert refused and {one.cause for one in refused} == {Cause.REFUSED}
    [(node, text)] = grid.alarms
    assert node == "n1" and text.startswith("the engine ssh failed: start: KeyError: ")


@pytest.mark.slow
async def test_the_dispatcher_survives_a_failing_engine(
    queue: Queue, world: World, grid: FakeFleet, monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    def fails(*_: object, **__: object) -> Any:
        raise ZeroDivisionError("no")

    monkeypatch.setattr(guarded, "RESTART_DELAY", 0.01)
    (tmp_path / "in").write_text("hello\n")
    number = queue.submit(Spec("cat x", inputs=(Input(str(tmp_path / "in"), "x"),)))
    async with dispatching(queue, world, grid):
        with monkeypatch.context() as broken:
            for name in ("inputs", "start", "poll", "capabilities", "changes", "fetch", "remove"):
                broken.setattr(MemoryEngine, name, fails)
            await async_until(lambda: {node for node, _ in grid.alarms} == {None, *NAMES})
            await asyncio.sleep(0.1)
            assert state(queue, number) is JobState.QUEUED
        await async_until(lambda: ended(queue))
    assert state(queue, number) is JobState.SUCCEEDED


async def test_outputs_stay_on_their_nodes_until_they_can_be_written_here(
    queue: Queue, world: World, grid: FakeFleet, monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    full = True

    async def fetch(self: MemoryEngine, *rest: Any, real: Any = MemoryEngine.fetch) -> Sequence[str]:
        if full:
            raise OutputError("into: no space left on device")
        names: Sequence[str] = await real(self, *rest)
        return names

    def write(self: JobLogStore, key: AttemptKey, text: bytes, real: Any = JobLogStore.write) -> None:
        if full:
            raise StateError("the log cannot be written: No space left on device")
        real(self, key, text)

    monkeypatch.setattr(publisher, "RETRY_DELAY", 0.001)
    monkeypatch.setattr(publisher, "MAX_RETRY_DELAY", 0.02)
    monkeypatch.setattr(MemoryEngine, "fetch", fetch)
    monkeypatch.setattr(JobLogStore, "write", write)
    made = queue.submit(Spec("echo made > result", outputs=("result",), into=str(tmp_path / "into")))
    printed = queue.submit(Spec("echo said"))
    async with dispatching(queue, world, grid) as dispatcher:
        await async_until(
            lambda: dispatcher._engine_loops and len(dispatcher._get_engine_loop("ssh")._fetch_step._unwritable) == 2
        )
        await asyncio.sleep(0.2)  # ten tries
        assert not ended(queue)
        assert sum(len(machine.spool) for machine in world.machines.values()) == 2, "it is still on its node"
        [(_, why)] = grid.alarms
        assert "cannot write job outputs" in why and "o space left on device" in why
        full = False
        await async_until(lambda: ended(queue))
    assert queue.counts() == {JobState.SUCCEEDED: 2}
    assert (tmp_path / "into" / "result").read_text() == "made\n"
    assert JobLogStore(queue.id).log(queue.attempts(JobId(printed))[0].key).read_text() == "said\n"
    assert queue.job(JobId(made)).attempt == 1
    assert grid.alarms[1:] == [(None, "job outputs can be written again")]


async def test_a_job_whose_outputs_can_never_be_written_here_can_be_cancelled(
    queue: Queue, world: World, grid: FakeFleet, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Its files stay on the node, for `job fetch --into`."""

    async def fetch(*_: object) -> Sequence[str]:
        raise OutputError("/results: permission denied")

    monkeypatch.setattr(publisher, "RETRY_DELAY", 0.01)
    monkeypatch.setattr(MemoryEngine, "fetch", fetch)
    number = queue.submit(Spec("echo made > result", outputs=("result",), into="/results"))
    async with dispatching(queue, world, grid):
        await async_until(lambda: grid.alarms)
        queue.requests.cancel([JobId(number)])
        await async_until(lambda: ended(queue))
    assert (state(queue, number), queue.job(JobId(number)).why) == ("cancelled", "/results: permission denied")
    [attempt] = queue.attempts(JobId(number))
    assert attempt.kept == UnfetchedFiles(("result",), 1, 5)
    assert [machine.name for machine in world.machines.values() if machine.kept] == [attempt.node]
    assert len(grid.alarms) == 1


async def test_an_attempt_that_never_started_is_not_fetched(
    queue: Queue, world: World, grid: FakeFleet, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def start(self: MemoryEngine, requests: Sequence[StartRequest]) -> Sequence[AttemptReport]:
        return [
            AttemptReport(one.key, Phase.ENDED, one.node, cause=Cause.EXIT, why="input /x: no such file")
            for one in requests
        ]

    monkeypatch.setattr(MemoryEngine, "start", start)
    number = queue.submit(Spec("true", outputs=("out",)))
    async with dispatching(queue, world, grid):
        await async_until(lambda: ended(queue))
    assert (state(queue, number), queue.job(JobId(number)).why) == (JobState.FAILED, "input /x: no such file")


async def test_a_dispatcher_that_starts_again_takes_over(
    queue: Queue, world: World, grid: FakeFleet, tmp_path: Path
) -> None:
    runs = queue.submit(Spec(f"until [ -e {tmp_path}/go ]; do sleep 0.02; done"))
    async with dispatching(queue, world, grid):
        await async_until(lambda: state(queue, runs) is JobState.RUNNING)
    (tmp_path / "go").touch()
    lost = queue.submit(Spec("echo hello"))
    [submission] = queue.dispatch.ready_jobs(time.time())
    queue.dispatch.place(
        [Placement(JobId(submission.number), "n2", SandboxLevel.PLAIN)], time.time()
    )  # committed, and never sent
    async with dispatching(queue, world, grid):
        await async_until(lambda: ended(queue))
    assert [state(queue, number) for number in (runs, lost)] == ["succeeded"] * 2
    assert [queue.job(JobId(number)).attempt for number in (runs, lost)] == [1, 1]
    assert set(world.ran.values()) == {1}


async def test_a_rebooted_node_loses_its_jobs(queue: Queue, world: World, grid: FakeFleet, tmp_path: Path) -> None:
    number = queue.submit(Spec(f"until [ -e {tmp_path}/go ]; do sleep 0.02; done"))
    async with dispatching(queue, world, grid):
        await async_until(lambda: state(queue, number) is JobState.RUNNING)
        node = queue.job(JobId(number)).node
        world.reboot(node)
        grid.away(node, True)
        await asyncio.sleep(0.1)
        grid.away(node, False)
        await async_until(lambda: queue.job(JobId(number)).attempt == 2)
        (tmp_path / "go").touch()
        await async_until(lambda: ended(queue))
    assert state(queue, number) is JobState.SUCCEEDED
    assert world.ran[JobId(number)] == 2


@pytest.mark.slow
async def test_a_partitioned_node_keeps_running(queue: Queue, world: World, grid: FakeFleet, tmp_path: Path) -> None:
    grid.with_jobs(lost_after=0.5)
    command = f"until [ -e {tmp_path}/go ]; do sleep 0.02; done; echo $$ > result"
    number = queue.submit(Spec(command, outputs=("result",), into=str(tmp_path / "into")))
    async with dispatching(queue, world, grid):
        await async_until(lambda: state(queue, number) is JobState.RUNNING)
        first = queue.job(JobId(number)).node
        world.machines[first].reachable = False
        grid.away(first, True)
        await async_until(lambda: queue.job(JobId(number)).attempt == 2)
        await async_until(lambda: state(queue, number) is JobState.RUNNING)
        second = queue.job(JobId(number)).node
        assert second != first
        [old] = world.machines[first].spool.values()
        assert old.phase is Phase.RUNNING, "still running"
        world.machines[first].reachable = True
        grid.away(first, False)
        await async_until(lambda: not world.machines[first].spool)
        [new] = world.machines[second].spool.values()
        (tmp_path / "go").touch()
        await async_until(lambda: ended(queue))
    assert (state(queue, number), queue.job(JobId(number)).node) == ("succeeded", second)
    assert new.process
    assert (tmp_path / "into" / "result").read_text() == f"{new.process.pid}\n", "the stale attempt is not published"


def cut(world: World, grid: FakeFleet, *names: str, gone: bool = True) -> None:
    """Disconnect or reconnect nodes."""
    for name in names:
        world.machines[name].reachable = not gone
        grid.away(name, gone)


@pytest.mark.slow
async def test_no_job_is_lost_while_no_node_answers(
    queue: Queue, world: World, grid: FakeFleet, tmp_path: Path
) -> None:
    grid.with_jobs(lost_after=0.5)
    runs = queue.submit(Spec(f"until [ -e {tmp_path}/go ]; do sleep 0.02; done"), array=range(1, 7))
    async with dispatching(queue, world, grid):
        await async_until(lambda: queue.counts() == {JobState.RUNNING: 6})
        cut(world, grid, *NAMES)
        (tmp_path / "go").touch()
        await async_until(lambda: grid.alarms)
        await asyncio.sleep(1)
        for name in NAMES:  # one after the other
            await asyncio.sleep(0.2)
            cut(world, grid, name, gone=False)
        await async_until(lambda: ended(queue))
    assert {(job.state, job.attempt) for job in queue.jobs(numbers=[runs])} == {(JobState.SUCCEEDED, 1)}
    assert set(world.ran.values()) == {1}
    (first, last) = grid.alarms
    assert first == (None, "all nodes are unreachable; running jobs continue, and their results will be fetched later")
    assert last == (None, "nodes are reachable again")


@pytest.mark.slow
@pytest.mark.invariant
async def test_no_job_is_lost_while_its_node_needs_a_login(queue, world, grid, tmp_path):
    grid.with_jobs(lost_after=0.3)
    number = queue.submit(Spec(f"until [ -e {tmp_path}/go ]; do sleep 0.02; done"))
    async with dispatching(queue, world, grid):
        await async_until(lambda: state(queue, number) is JobState.RUNNING)
        world.machines[node := queue.job(JobId(number)).node].reachable = False
        grid.away(node, True, Layer.LOGIN)
        (tmp_path / "go").touch()
        await asyncio.sleep(1.5)
        cut(world, grid, node, gone=False)
        await async_until(lambda: ended(queue))
    assert (state(queue, number), world.ran[JobId(number)]) == (JobState.SUCCEEDED, 1)


@pytest.mark.slow
async def test_a_local_node_does_not_prove_that_the_network_works(queue: Queue, world: World, grid: FakeFleet) -> None:
    grid.with_jobs(lost_after=0.3)
    grid.nodes = {**grid.nodes, "n1": replace(grid.nodes["n1"], local=True)}
    number = queue.submit(Spec("sleep 600", where="n2"))
    async with dispatching(queue, world, grid):
        await async_until(lambda: state(queue, number) is JobState.RUNNING)
        cut(world, grid, "n2", "n3")
        await asyncio.sleep(1)
        assert queue.job(JobId(number)).attempt == 1
        queue.requests.cancel([JobId(number)])
        await async_until(lambda: state(queue, number) is JobState.CANCELLED)  # without waiting for the node


@pytest.mark.slow
async def test_nodes_behind_tunnels_prove_that_the_network_works(queue: Queue, world: World, grid: FakeFleet) -> None:
    grid.with_jobs(lost_after=0.3)
    grid.nodes = {name: replace(node, address="127.0.0.1") for name, node in grid.nodes.items()}
    number = queue.submit(Spec("sleep 600"))
    async with dispatching(queue, world, grid):
        await async_until(lambda: state(queue, number) is JobState.RUNNING)
        cut(world, grid, queue.job(JobId(number)).node)
        await async_until(lambda: queue.job(JobId(number)).attempt == 2)


async def test_partial_outputs_of_a_lost_node_are_removed(
    queue: Queue, world: World, grid: FakeFleet, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """They are in a shared directory, which a later job may use as input."""
    grid.with_jobs(lost_after=0.3)
    monkeypatch.setattr(publisher, "RETRY_DELAY", 0.01)
    fetch = MemoryEngine.fetch
    into = tmp_path / "into"

    async def break_off(
        engine: MemoryEngine, node: str, key: AttemptKey, patterns: Sequence[str], to: Path, *rest: Any
    ) -> Any:
        if key.attempt > 1:
            return await fetch(engine, node, key, patterns, to, *rest)
        await asyncio.to_thread((to / "half").mkdir, parents=True)
        cut(world, grid, node)
        raise ConnectError(f"{node} is gone")

    monkeypatch.setattr(MemoryEngine, "fetch", break_off)
    number = queue.submit(Spec("touch a", outputs=("a",), into=str(into)), array=[1])
    async with dispatching(queue, world, grid):
        await async_until(lambda: ended(queue))
        assert queue.job(JobId(number, 1)).attempt == 2
        await async_until(lambda: [path.name for path in into.iterdir()] == ["a"])


@pytest.mark.slow
@pytest.mark.parametrize("elsewhere", [False, True])
async def test_the_result_of_a_returning_node_is_accepted(
    queue: Queue, world: World, grid: FakeFleet, tmp_path: Path, elsewhere: bool
) -> None:
    """Whether the job waits or runs elsewhere by then."""
    grid.with_jobs(lost_after=0.5)
    command = f"until [ -e {tmp_path}/go ]; do sleep 0.02; done; echo $$ > result"
    for name in NAMES[1:]:
        queue.requests.drain(name)
    number = queue.submit(Spec(command, outputs=("result",), into=str(tmp_path / "into")))
    async with dispatching(queue, world, grid):
        await async_until(lambda: state(queue, number) is JobState.RUNNING)
        [old] = world.machines["n1"].spool.values()
        cut(world, grid, "n1")
        await async_until(lambda: state(queue, number) is JobState.QUEUED)
        if elsewhere:
            queue.requests.undrain("n2")
            await async_until(lambda: state(queue, number) is JobState.RUNNING)
        (tmp_path / "go").touch()
        world.machines["n2"].reachable = False  # n2's result does not arrive
        await async_until(lambda: old.phase is Phase.ENDED)
        cut(world, grid, "n1", gone=False)
        await async_until(lambda: ended(queue))
        assert (state(queue, number), queue.job(JobId(number)).attempt) == (JobState.SUCCEEDED, 1)
        assert old.process and (tmp_path / "into" / "result").read_text() == f"{old.process.pid}\n"
        world.machines["n2"].reachable = True
        for gone in (True, False):
            grid.away("n2", gone)
        await async_until(lambda: not any(machine.spool for machine in world.machines.values()))
    assert world.ran[JobId(number)] == 1 + elsewhere


@pytest.mark.slow
@pytest.mark.invariant
async def test_a_newer_attempt_does_not_overwrite_a_reinstated_result(
    queue: Queue, world: World, grid: FakeFleet, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Its outputs are being fetched when the earlier attempt turns out to have succeeded."""
    grid.with_jobs(lost_after=0.5)
    asked = asyncio.Event()
    gate = asyncio.Event()

    async def fetch(
        self: MemoryEngine,
        node: str,
        key: AttemptKey,
        patterns: Sequence[str],
        into: Path,
        *rest: Any,
        real: Any = MemoryEngine.fetch,
    ) -> Sequence[str]:
        arrives = tmp_path / "arrives" if node == "n2" else into
        names: Sequence[str] = await real(self, node, key, patterns, arrives, *rest)
        if node == "n2":
            asked.set()
            await gate.wait()
            shutil.copy(arrives / "result", into)
        return names

    monkeypatch.setattr(MemoryEngine, "fetch", fetch)
    queue.requests.drain("n2")
    queue.requests.drain("n3")
    waits = f"until [ -e {tmp_path}/go ]; do sleep 0.02; done; echo good > result"
    command = f"if mkdir {tmp_path}/first; then {waits}; else echo bad > result; exit 1; fi"
    number = queue.submit(Spec(command, outputs=("result",), into=str(tmp_path / "into")))
    async with dispatching(queue, world, grid):
        await async_until(lambda: state(queue, number) is JobState.RUNNING)
        cut(world, grid, "n1")
        queue.requests.undrain("n2")
        await asyncio.wait_for(asked.wait(), 20)
        (tmp_path / "go").touch()
        await async_until(lambda: all(held.phase is Phase.ENDED for held in world.held))
        cut(world, grid, "n1", gone=False)
        await async_until(lambda: ended(queue))
        gate.set()
        await asyncio.sleep(0.1)
    assert (state(queue, number), (tmp_path / "into" / "result").read_text()) == (JobState.SUCCEEDED, "good\n")


@pytest.mark.slow
async def test_a_running_attempt_on_a_returning_node_is_reinstated(
    queue: Queue, world: World, grid: FakeFleet, tmp_path: Path
) -> None:
    grid.with_jobs(lost_after=0.5)
    number = queue.submit(Spec(f"until [ -e {tmp_path}/go ]; do sleep 0.02; done", where="n1"))
    async with dispatching(queue, world, grid):
        await async_until(lambda: state(queue, number) is JobState.RUNNING)
        cut(world, grid, "n1")
        await async_until(lambda: state(queue, number) is JobState.QUEUED)
        cut(world, grid, "n1", gone=False)
        await async_until(lambda: state(queue, number) is JobState.RUNNING)
        (tmp_path / "go").touch()
        await async_until(lambda: ended(queue))
    assert (state(queue, number), world.ran) == (JobState.SUCCEEDED, {JobId(number): 1})


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(3))
async def test_one_attempt_is_published_whatever_nodes_and_dispatchers_do(
    queue: Queue, world: World, grid: FakeFleet, tmp_path: Path, seed: int
) -> None:
    """Nodes are lost and return with results, and dispatchers die between any two steps."""
    rng = random.Random(seed)
    grid.with_jobs(lost_after=0.1)
    number = queue.submit(Spec("sleep 0.1; echo $$ > out", outputs=("out",)), array=range(1, 31))
    async with asyncio.timeout(60):
        while not ended(queue):
            engine = MemoryEngine(world)
            with queue.lease.hold() as waker:
                task = asyncio.create_task(build_dispatcher(queue, waker, engine, grid).run())
                for _ in range(rng.randint(1, 4)):
                    await asyncio.wait([task], timeout=rng.uniform(0.0, 0.4))
                    for name in NAMES:
                        cut(world, grid, name, gone=rng.random() < 0.4)
                task.cancel()
                await asyncio.gather(task, return_exceptions=True)
            await engine.close()
    pids = {str(held.request.key): str(held.process.pid) for held in world.held if held.process}
    for job in queue.jobs(numbers=[number]):
        assert job.state is JobState.SUCCEEDED
        fetched = {one.key.attempt: one for one in queue.attempts(job.id) if one.fetched}
        assert list(fetched) == [job.attempt]
        one = fetched[job.attempt]
        assert (Path(one.fetched) / "out").read_text().strip() == pids[str(one.key)]


@pytest.mark.slow
@pytest.mark.invariant
async def test_a_stalled_controller_loses_no_node(queue: Queue, world: World, grid: FakeFleet, tmp_path: Path) -> None:
    grid.with_jobs(lost_after=0.5)
    number = queue.submit(Spec(f"until [ -e {tmp_path}/go ]; do sleep 0.02; done"))
    async with dispatching(queue, world, grid):
        await async_until(lambda: state(queue, number) is JobState.RUNNING)
        for _ in range(3):
            time.sleep(1)  # noqa: ASYNC251 - stalls the loop on purpose
            await asyncio.sleep(0.1)
        (tmp_path / "go").touch()
        await async_until(lambda: ended(queue))
    assert state(queue, number) is JobState.SUCCEEDED
    assert queue.job(JobId(number)).attempt == 1


async def test_a_drained_node_gets_nothing(queue: Queue, world: World, grid: FakeFleet) -> None:
    for name in NAMES[1:]:
        queue.requests.drain(name, "maintenance")
    number = queue.submit(Spec("true"), array=range(1, 10))
    async with dispatching(queue, world, grid):
        await async_until(lambda: ended(queue))
    assert {job.node for job in queue.jobs(numbers=[number])} == {"n1"}


async def test_the_selection_is_respected(queue: Queue, world: World, grid: FakeFleet) -> None:
    number = queue.submit(Spec("true", where="n3"), array=range(1, 10))
    nowhere = queue.submit(Spec("true", where="n9"))
    async with dispatching(queue, world, grid):
        await async_until(lambda: all(job.state in ENDED for job in queue.jobs(numbers=[number])))
    assert {job.node for job in queue.jobs(numbers=[number])} == {"n3"}
    assert state(queue, nowhere) is JobState.QUEUED


async def test_an_end_may_be_reported_before_the_start_is_confirmed(
    queue: Queue, world: World, grid: FakeFleet
) -> None:
    world.late = True
    queue.submit(Spec("true"), array=range(1, 31))
    async with dispatching(queue, world, grid):
        await async_until(lambda: ended(queue))
    assert queue.counts() == {JobState.SUCCEEDED: 30}
    assert set(world.ran.values()) == {1}


async def test_jobs_with_inputs_are_placed_once_those_are_known(
    queue: Queue, world: World, grid: FakeFleet, tmp_path: Path
) -> None:
    (tmp_path / "in").write_text("hello\n")
    number = queue.submit(Spec("cat name", inputs=(Input(str(tmp_path / "in"), "name"),)), array=(1, 2))
    async with dispatching(queue, world, grid):
        await async_until(lambda: ended(queue))
    for job in queue.jobs(numbers=[number]):
        [attempt] = queue.attempts(job.id)
        assert JobLogStore(queue.id).log(attempt.key).read_text() == "hello\n"


@pytest.mark.slow
async def test_old_submissions_are_pruned_with_their_logs(
    queue: Queue, world: World, grid: FakeFleet, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Even if the dispatcher stops during the removal."""
    old = queue.submit(Spec("echo old > out; echo old", outputs=("out",)))
    other = queue.submit(Spec("echo other"))
    async with dispatching(queue, world, grid):
        await async_until(lambda: ended(queue))
    [attempt] = queue.attempts(JobId(old))
    log = JobLogStore(queue.id).log(attempt.key)
    out = Path(attempt.fetched) / "out"
    assert (log.read_text(), out.read_text()) == ("old\n", "old\n")
    places = [log.parent, log.parent.with_name(str(other))]
    assert all(place.exists() for place in places)

    def slowly(path: Path, remove: Callable[..., None] = shutil.rmtree, **options: Any) -> None:
        time.sleep(0.3)
        remove(path, **options)

    monkeypatch.setattr(shutil, "rmtree", slowly)
    grid.with_jobs(keep=-1)
    async with dispatching(queue, world, grid):
        await async_until(lambda: not queue.progress())
    await async_until(lambda: not any(place.exists() for place in places))


async def test_an_unsupported_operation_is_not_fatal(
    queue: Queue, world: World, grid: FakeFleet, monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    asked = asyncio.Event()

    async def freeze(self: MemoryEngine, node: str, keys: Sequence[AttemptKey], frozen: bool) -> None:
        asked.set()
        raise EngineError("this engine cannot freeze jobs")

    monkeypatch.setattr(MemoryEngine, "freeze", freeze)
    number = queue.submit(Spec(f"until [ -e {tmp_path}/go ]; do sleep 0.02; done"))
    async with dispatching(queue, world, grid):
        await async_until(lambda: state(queue, number) is JobState.RUNNING)
        queue.requests.hold([JobId(number)])
        await asyncio.wait_for(asked.wait(), 20)
        (tmp_path / "go").touch()
        await async_until(lambda: state(queue, number) is JobState.SUCCEEDED)


async def test_a_log_that_could_not_be_stored_is_fetched(
    queue: Queue, world: World, grid: FakeFleet, monkeypatch: pytest.MonkeyPatch
) -> None:
    def write(self: JobLogStore, key: AttemptKey, text: bytes) -> None:
        raise StateError("the state folder cannot be written: No space left on device")

    monkeypatch.setattr(JobLogStore, "write", write)
    spoken = queue.submit(Spec("echo hi"))
    unanswered = queue.submit(Spec("true"))
    async with dispatching(queue, world, grid):
        await async_until(lambda: ended(queue))
    assert [state(queue, number) for number in (spoken, unanswered)] == ["succeeded", "succeeded"]
    assert JobLogStore(queue.id).log(queue.attempts(JobId(spoken))[0].key).read_text() == "hi\n"


async def test_outputs_that_cannot_be_fetched_fail_the_job(
    queue: Queue, world: World, grid: FakeFleet, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The job succeeded and its node is reachable, but three fetches fail."""
    monkeypatch.setattr(publisher, "RETRY_DELAY", 0.01)
    tries = []

    async def fetch(self: MemoryEngine, node: str, key: AttemptKey, *_: object) -> Sequence[str]:
        tries.append(key)
        raise EngineError("out: a link that leads out of the folder")

    monkeypatch.setattr(MemoryEngine, "fetch", fetch)
    number = queue.submit(Spec("touch out", outputs=("out",)))
    async with dispatching(queue, world, grid):
        await async_until(lambda: ended(queue))
    assert (state(queue, number), len(tries)) == (JobState.FAILED, publisher.MAX_FAILURES)
    assert queue.job(JobId(number)).why == "out: a link that leads out of the folder"


async def test_an_unreachable_node_does_not_block_other_fetches(
    queue: Queue, world: World, grid: FakeFleet, monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    """It has more results than fetch slots, and the outage takes long to detect."""
    grid.with_jobs(fetches=2)
    monkeypatch.setattr(publisher, "RETRY_DELAY", 0.01)
    real = MemoryEngine.fetch
    away = "n1"
    tried = 0

    async def fetch(self: MemoryEngine, node: str, *rest: Any) -> Sequence[str]:
        nonlocal tried
        if node == away:
            tried += 1
            self._answered.discard(node)
            await asyncio.sleep(0.2)
            raise ConnectError("n1: no answer")
        return await real(self, node, *rest)

    async def poll(
        self: MemoryEngine, node: str, keys: Sequence[AttemptKey], real: Any = MemoryEngine.poll
    ) -> Sequence[AttemptReport]:
        found: Sequence[AttemptReport] = await real(self, node, keys)
        if tried and node == away:
            self._answered.discard(node)
            return []
        return found

    monkeypatch.setattr(MemoryEngine, "fetch", fetch)
    monkeypatch.setattr(MemoryEngine, "poll", poll)
    stuck = queue.submit(Spec("touch out", where="n1", outputs=("out",)), array=range(1, 5))
    async with dispatching(queue, world, grid):
        await async_until(lambda: tried)
        well = queue.submit(Spec("touch out", where="n2", outputs=("out",)), array=range(1, 9))
        await async_until(lambda: all(job.state in ENDED for job in queue.jobs(numbers=[well])))
        assert tried <= 2, "only fetches that started before the outage was known"
        assert not any(job.state in ENDED for job in queue.jobs(numbers=[stuck]))
        away = ""
        tried = 0
        await async_until(lambda: ended(queue))
    assert queue.counts() == {JobState.SUCCEEDED: 12}


@pytest.mark.slow
async def test_many_short_jobs(queue: Queue, world: World, grid: FakeFleet) -> None:
    """More than one batch."""
    number = queue.submit(Spec("true"), array=range(1, engine_loop.BATCH_SIZE + 21))
    async with dispatching(queue, world, grid):
        await async_until(lambda: ended(queue), timeout=60)
    assert {job.state for job in queue.jobs(numbers=[number])} == {JobState.SUCCEEDED}
    assert set(world.ran.values()) == {1}


@pytest.mark.slow
@pytest.mark.invariant
@pytest.mark.parametrize("seed", range(5))
async def test_each_job_succeeds_exactly_once_whatever_is_lost(
    queue: Queue, tmp_path: Path, grid: FakeFleet, seed: int
) -> None:
    """Messages are lost both ways, and dispatchers die between any two of their steps."""
    rng = random.Random(seed)
    world = World(tmp_path / "world", NAMES, rng, loss=0.1)
    number = queue.submit(Spec("echo $GRIDTUI_INDEX > out", outputs=("out",)), array=range(1, 41))
    try:
        async with asyncio.timeout(60):
            while not ended(queue):
                engine = MemoryEngine(world)
                with queue.lease.hold() as waker:
                    task = asyncio.create_task(build_dispatcher(queue, waker, engine, grid).run())
                    await asyncio.wait([task], timeout=rng.uniform(0.0, 0.4))
                    task.cancel()  # without any cleanup
                    await asyncio.gather(task, return_exceptions=True)
                await engine.close()
    finally:
        await world.close()
    jobs = queue.jobs(numbers=[number])
    assert [job.state for job in jobs] == [JobState.SUCCEEDED] * 40
    assert [job.attempt for job in jobs] == [1] * 40
    assert [world.ran[job.id] for job in jobs] == [1] * 40
    for job in jobs:
        [attempt] = queue.attempts(job.id)
        assert (Path(attempt.fetched) / "out").read_text() == f"{job.id.index}\n"


async def test_session_bound_nodes_are_published(queue: Queue, world: World, grid: FakeFleet) -> None:
    for name in ("n1", "n3"):
        world.machines[name].fleeting = "logind"
    queue.submit(Spec("true"))
    async with dispatching(queue, world, grid):
        await async_until(
            lambda: (holder := queue.dispatcher_info()) and holder.fleeting == {"n1": "logind", "n3": "logind"}
        )
    assert queue.dispatcher_info() is None


async def test_only_nodes_where_a_job_may_go_are_contacted(queue, world, grid, monkeypatch):
    monkeypatch.setattr(poller, "IDLE_AFTER", 0.1)
    polled = set()
    disconnected = set()
    poll = MemoryEngine.poll

    async def record_poll(engine, node, keys):
        polled.add(node)
        return await poll(engine, node, keys)

    async def disconnect(engine, node):
        disconnected.add(node)
        engine._answered.discard(node)

    monkeypatch.setattr(MemoryEngine, "poll", record_poll)
    monkeypatch.setattr(MemoryEngine, "disconnect", disconnect, raising=False)
    queue.requests.drain("n3", "")
    queue.submit(Spec("true"), held=True)
    too_large = queue.submit(Spec("true", needs=Needs(gpus=1)))
    queue.submit(Spec("true", where="n3"))
    async with dispatching(queue, world, grid) as made:
        for _ in range(2):  # also after it has disconnected
            disconnected.clear()
            number = queue.submit(Spec("true", where="n2"))
            await async_until(lambda: disconnected)
            assert (state(queue, number), polled, disconnected) == ("succeeded", {"n2"}, {"n2"})
        assert made._explain(queue.dispatch.ready_jobs(time.time()))[too_large].text.startswith("needs 1 GPU (2 nodes)")
