"""`Fleet.jobs` with the real queue: dispatching, waiting, logs and explanations."""

from __future__ import annotations

import asyncio
import contextlib
import re
import sqlite3
from collections.abc import AsyncIterator, Iterator, Sequence
from pathlib import Path

import pytest

from gridtui._base.fanout import Stop
from gridtui.errors import LockedError, SelectionError, SshError, StateError, UsageError
from gridtui.jobs import engines, jobs
from gridtui.jobs.dispatch import dispatcher
from gridtui.jobs.files.download import download
from gridtui.jobs.jobs import Jobs, get_system
from gridtui.jobs.model import AttemptReport, Cause, Input, JobId, JobState, Needs, Phase, Spec, StartRequest
from gridtui.jobs.queue import transitions
from gridtui.jobs.queue import waiting as waiter
from gridtui.jobs.system.access import JobAccess
from tests.jobs.engines.memory import MemoryEngine, World

from .fake_fleet import FakeFleet

NAMES = ("n1", "n2", "n3")


@pytest.fixture(autouse=True)
def _quick(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path / "state"))
    monkeypatch.setattr(dispatcher, "TICK", 0.02)
    monkeypatch.setattr(JobAccess, "POLL_INTERVAL", 0.02)


@pytest.fixture
async def world(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[World]:
    world = World(tmp_path / "world", NAMES)

    def make(name: str, nodes: engines.NodeSource, queue: str = "") -> engines.Engine:
        assert name == "memory"
        return MemoryEngine(world)

    monkeypatch.setattr(engines, "create_engine", make)
    yield world
    await world.close()


@pytest.fixture
def fleet() -> FakeFleet:
    return FakeFleet(NAMES).with_jobs(engine="memory")


@pytest.fixture
def here(fleet: FakeFleet, world: World) -> Iterator[Jobs]:
    with contextlib.closing(Jobs(fleet)) as here:
        yield here


async def all_of(pieces: AsyncIterator[bytes]) -> bytes:
    return b"".join([piece async for piece in pieces])


async def test_wait_dispatches_if_the_lease_is_free(here: Jobs, fleet: FakeFleet) -> None:
    number = await here.submit(Spec("echo $GRIDTUI_ITEM; [ $GRIDTUI_ITEM = yes ]"), each=["yes", "no"])
    reported: list[int] = []
    found = await here.wait([JobId(number)], lambda progress: reported.append(len(progress)))
    assert [(str(job.id), job.state) for job in found] == [(f"{number}.1", "succeeded"), (f"{number}.2", "failed")]
    assert reported
    assert fleet.watched == 0, "the fleet is released"
    assert await all_of(here.logs(JobId(number, 1))) == b"yes\n"
    assert await here.wait([JobId(number, 2)]) == found[1:], "ended jobs are returned at once"
    assert await here.wait() == []
    shown = here.show(JobId(number, 2))
    assert (shown.job, shown.spec.command[:4], len(shown.attempts)) == (found[1], "echo", 1)


async def test_waiting_for_many(here: Jobs, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(waiter, "BATCH", 3)
    numbers = [await here.submit(Spec("true")) for _ in range(10)]
    reported: list[list[int]] = []
    found = await here.wait(on_progress=lambda progress: reported.append([one.number for one in progress]))
    assert [job.id.number for job in found] == numbers
    assert {job.state for job in found} == {JobState.SUCCEEDED}
    assert reported[-1] == numbers


async def test_one_dispatches_and_others_wait_with_it(here: Jobs, fleet: FakeFleet, tmp_path: Path) -> None:
    stop = Stop()
    dispatching = asyncio.create_task(here.dispatch(stop))
    await asyncio.sleep(0.05)
    other = Jobs(fleet)
    assert other.dispatcher_info() is not None
    with pytest.raises(LockedError):
        await other.dispatch()
    number = await other.submit(Spec(f"until [ -e {tmp_path}/go ]; do sleep 0.02; done"))
    waiting = asyncio.create_task(other.wait([JobId(number)]))
    async with asyncio.timeout(20):
        while other.show(JobId(number)).job.state is not JobState.RUNNING:  # noqa: ASYNC110
            await asyncio.sleep(0.01)
    stop.ask()
    await dispatching
    (tmp_path / "go").touch()
    [job] = await waiting  # takes over the lease
    assert (job.state, job.attempt) == ("succeeded", 1)
    assert here.dispatcher_info() is None
    other.close()


async def test_a_fleet_that_is_closed_dispatches_no_more(here: Jobs, fleet: FakeFleet) -> None:
    await here.stop_dispatcher()  # no dispatcher is running
    dispatching = asyncio.create_task(here.dispatch())
    async with asyncio.timeout(20):
        while not fleet.watched:  # noqa: ASYNC110
            await asyncio.sleep(0.01)
    await here.stop_dispatcher()
    here.close()
    await dispatching
    assert here.dispatcher_info() is None and fleet.watched == 0


async def test_until_all_is_done(here: Jobs) -> None:
    first = await here.submit(Spec("true"))
    held = await here.submit(Spec("true"), held=True)
    await here.dispatch(until_done=True)
    assert here.counts() == {JobState.SUCCEEDED: 1, JobState.HELD: 1}
    here.release([JobId(held)])
    here.prioritise([JobId(held)], 5)
    here.cancel([JobId(held)])
    here.retry([JobId(held)])
    await here.dispatch(until_done=True)
    assert [job.state for job in here.list(numbers=[first, held])] == ["succeeded"] * 2
    assert [job.id.number for job in here.list(newest=True)] == [held, first]


async def test_warnings_are_delivered(here: Jobs, fleet: FakeFleet, monkeypatch: pytest.MonkeyPatch) -> None:
    """To the callback (set by its released name) and as fleet events."""

    async def freeze(self: MemoryEngine, *_: object) -> None:
        raise RuntimeError("no such word")

    monkeypatch.setattr(MemoryEngine, "freeze", freeze)
    warnings: list[str] = []
    here.on_warning = warnings.append
    number = await here.submit(Spec("sleep 600"))
    waiting = asyncio.create_task(here.wait([JobId(number)]))
    async with asyncio.timeout(20):
        while not warnings:
            if here.show(JobId(number)).job.state is JobState.RUNNING:
                here.hold([JobId(number)])
            await asyncio.sleep(0.01)
        here.cancel([JobId(number)])
        await waiting
    text = "the engine memory failed: freeze: RuntimeError: no such word"
    node = here.show(JobId(number)).job.node
    assert (warnings, fleet.alarms) == ([f"{node}: {text}"], [(node, text)])


async def test_a_log_is_followed(here: Jobs, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(transitions, "retry_delay", lambda tries: 0.0)
    command = f"echo one; until [ -e {tmp_path}/go ]; do sleep 0.02; done; echo two; exit 1"
    number = await here.submit(Spec(command, retries=1))
    waiting = asyncio.create_task(here.wait([JobId(number)]))
    pieces = here.logs(JobId(number), follow=True)
    assert await anext(pieces) == b"one\n"
    (tmp_path / "go").touch()
    assert await all_of(pieces) == b"two\none\ntwo\n", "following lasts until the job has ended"
    [job] = await waiting
    assert (job.state, job.attempt) == ("failed", 2)
    assert await all_of(here.logs(JobId(number), 1)) == b"one\ntwo\n"
    with pytest.raises(UsageError, match=re.escape("unknown attempt 3: job 1 has 2")):
        await all_of(here.logs(JobId(number), 3))
    with pytest.raises(UsageError, match="unknown job 99"):
        await all_of(here.logs(JobId(99)))


@pytest.mark.slow
@pytest.mark.parametrize("late", [False, True], ids=["at once", "after starting"])
async def test_a_log_is_followed_past_a_node_that_refuses(
    here: Jobs, monkeypatch: pytest.MonkeyPatch, late: bool
) -> None:
    monkeypatch.setattr(transitions, "retry_delay", lambda tries: 0.2)
    real = MemoryEngine.start

    async def start(self: MemoryEngine, requests: Sequence[StartRequest]) -> Sequence[AttemptReport]:
        refused = [one for one in requests if one.key.attempt == 1]
        reports = [AttemptReport(one.key, Phase.ENDED, one.node, cause=Cause.REFUSED, why="full") for one in refused]
        if late:
            for report in reports:
                asyncio.get_running_loop().call_later(0.2, self.reports.put_nowait, report)
            return await real(self, requests)
        return [*reports, *await real(self, [one for one in requests if one not in refused])]

    monkeypatch.setattr(MemoryEngine, "start", start)
    number = await here.submit(Spec("sleep 0.5; echo hi"))
    following = asyncio.create_task(all_of(here.logs(JobId(number), follow=True)))
    [job] = await here.wait([JobId(number)])
    assert (job.attempt, await following) == (2, b"hi\n")


async def test_a_log_is_followed_past_an_outage(here: Jobs, world: World, tmp_path: Path) -> None:
    command = f"until [ -e {tmp_path}/go ]; do sleep 0.02; done; echo late"
    warnings: list[str] = []
    number = await here.submit(Spec(command))
    waiting = asyncio.create_task(here.wait([JobId(number)]))
    async with asyncio.timeout(20):
        while here.show(JobId(number)).job.state is not JobState.RUNNING:  # noqa: ASYNC110
            await asyncio.sleep(0.01)
        node = here.show(JobId(number)).job.node
        world.machines[node].reachable = False
        with pytest.raises(SshError, match="no route to host"):
            await all_of(here.logs(JobId(number), follow=True))
        following = asyncio.create_task(all_of(here.logs(JobId(number), follow=True, on_unreachable=warnings.append)))
        while not warnings:  # noqa: ASYNC110
            await asyncio.sleep(0.01)
        assert warnings == [f"{node}: no route to host; retrying for 60 s"]
        world.machines[node].reachable = True
        (tmp_path / "go").touch()
        assert await following == b"late\n"
        await waiting


async def test_why_a_node_is_chosen_or_not(here: Jobs, fleet: FakeFleet) -> None:
    number = await here.submit(Spec("true", needs=Needs(cpus=3)))
    here.drain("n2", "a new disk")
    fleet.away("n3", True)
    found = {why.node: why for why in await here.explain(JobId(number))}
    assert [found[name].answer for name in NAMES] == ["chosen", "no", "no"]
    assert "a new disk" in found["n2"].reason
    assert "down" in found["n3"].reason
    assert here.node_restrictions()["n2"].drained
    here.undrain("n2")
    assert not here.node_restrictions()
    big = await here.submit(Spec("true", needs=Needs(cpus=64)))
    assert {why.answer for why in await here.explain(JobId(big))} == {"no"}


async def test_explain_ignores_the_jobs_own_resources(here: Jobs, tmp_path: Path) -> None:
    """Other jobs find its node full."""
    number = await here.submit(Spec(f"until [ -e {tmp_path}/go ]; do sleep 0.02; done", needs=Needs(cpus=4)))
    dispatching = asyncio.create_task(here.wait([JobId(number)]))
    async with asyncio.timeout(20):
        while (job := here.show(JobId(number)).job).state is not JobState.RUNNING:  # noqa: ASYNC110
            await asyncio.sleep(0.01)
    assert {why.answer for why in await here.explain(job.id)} == {"chosen", "could"}
    other = await here.submit(Spec("true", needs=Needs(cpus=2)), held=True)
    [full] = [why for why in await here.explain(JobId(other)) if why.node == job.node]
    assert (full.answer, full.reason.split(":")[0]) == ("no", "needs 2 cpus, 0 free")
    (tmp_path / "go").touch()
    await dispatching


async def test_explain_shows_earlier_failures(here: Jobs) -> None:
    number = await here.submit(Spec("exit 1", retries=5))
    dispatching = asyncio.create_task(here.wait([JobId(number)]))
    async with asyncio.timeout(20):
        while here.show(JobId(number)).job.attempt < 1 or here.show(JobId(number)).job.state is not JobState.QUEUED:  # noqa: ASYNC110
            await asyncio.sleep(0.01)
    dispatching.cancel()
    await asyncio.gather(dispatching, return_exceptions=True)
    here.retry([JobId(number)])  # ends the retry delay
    failed = {attempt.node for attempt in here.show(JobId(number)).attempts}
    for why in await here.explain(JobId(number)):
        assert (why.reason == "an earlier attempt failed there") is (why.node in failed), why


@pytest.mark.slow
async def test_nodes_are_drained_for_a_while(here: Jobs, tmp_path: Path) -> None:
    """Before a reboot, running jobs finish and no new ones start, without a separate dispatcher."""
    here.drain("n3", "drained by hand")
    first = await here.submit(Spec(f"until [ -e {tmp_path}/go ]; do sleep 0.02; done", where="n1"))
    dispatching = asyncio.create_task(here.wait([JobId(first)]))
    async with asyncio.timeout(20):
        while here.show(JobId(first)).job.state is not JobState.RUNNING:  # noqa: ASYNC110
            await asyncio.sleep(0.01)
    dispatching.cancel()
    await asyncio.gather(dispatching, return_exceptions=True)
    second = await here.submit(Spec("true", where="n1"))
    printed: list[str] = []
    asyncio.get_running_loop().call_later(0.3, (tmp_path / "go").touch)
    async with here.drained(["n1", "n3"], printed.append, Stop()):
        assert here.show(JobId(first)).job.state is JobState.SUCCEEDED
        assert {name for name, one in here.node_restrictions().items() if one.drained} == {"n1", "n3"}
        assert here.show(JobId(second)).job.state is JobState.QUEUED
    assert printed == ["waiting for 1 job to end"]
    assert {name for name, one in here.node_restrictions().items() if one.drained} == {"n3"}
    await here.wait([JobId(second)])
    assert jobs.queue_exists()
    assert not here.has_active_jobs()


async def test_a_drain_times_out(here: Jobs, fleet: FakeFleet) -> None:
    fleet.with_jobs(drain=0.2)
    number = await here.submit(Spec("sleep 600"))
    waiting = asyncio.create_task(here.wait([JobId(number)]))
    async with asyncio.timeout(20):
        while here.show(JobId(number)).job.state is not JobState.RUNNING:  # noqa: ASYNC110
            await asyncio.sleep(0.01)
    printed: list[str] = []
    async with here.drained(NAMES, printed.append, Stop()):
        assert printed == ["waiting for 1 job to end", "1 job still running, to be queued again after the reboot"]
    waiting.cancel()
    await asyncio.gather(waiting, return_exceptions=True)


async def test_invalid_submissions_are_rejected(here: Jobs) -> None:
    with pytest.raises(SelectionError):
        await here.submit(Spec("true", where="n9"))
    with pytest.raises(UsageError, match="placeholder"):
        await here.submit(Spec("true", outputs=("x",), into="/tmp/{no}"))
    assert here.list() == []


async def test_paths_are_made_absolute(here: Jobs, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """The dispatcher may run in another directory."""
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("HOME", "/home/ann")
    inputs = Input("in/data", "data"), Input("~/in", "more"), Input("/x/../y", "rest")
    number = await here.submit(Spec("true", inputs=inputs, outputs=("*",), into="out/{id}"))
    spec = here.show(JobId(number)).spec
    assert [one.path for one in spec.inputs] == [f"{tmp_path}/in/data", "/home/ann/in", "/x/../y"]
    assert [one.name for one in spec.inputs] == ["data", "more", "rest"]
    assert spec.into == f"{tmp_path}/out/{{id}}"
    kept = Spec("true")
    assert here.show(JobId(await here.submit(kept))).spec.into == ""


@pytest.mark.parametrize(
    ("spec", "message"),
    [
        (Spec("true", inputs=(Input("", "x"),)), "invalid path of input x: empty or contains a NUL character"),
        (Spec("true", into="a\0b"), "invalid output directory: empty or contains a NUL character"),
        (Spec("true", into="~nobody-here/x"), "invalid output directory: unknown home directory in ~nobody-here/x"),
    ],
)
async def test_invalid_paths_are_rejected(here: Jobs, spec: Spec, message: str) -> None:
    with pytest.raises(UsageError, match=f"^{re.escape(message)}$"):
        await here.submit(spec)
    assert here.list() == []


async def test_a_preview_equals_the_explanation_after_submission(here: Jobs) -> None:
    spec = Spec("true", where="n2")
    found = await here.preview(spec)
    assert (found[0].node, [one.answer for one in found]) == ("n2", ["chosen", "no", "no"])
    assert not here.list()
    assert found == await here.explain(JobId(await here.submit(spec)))


async def test_a_node_may_leave_the_inventory_while_dispatching(here: Jobs, fleet: FakeFleet) -> None:
    dispatching = asyncio.create_task(here.dispatch())
    await asyncio.sleep(0)
    await here.wait([JobId(await here.submit(Spec("true", where="n1")))])
    fleet.nodes = {"n2": fleet.nodes["n2"]}
    (job,) = await here.wait([JobId(await here.submit(Spec("true")))])
    assert (job.node, dispatching.done()) == ("n2", False)
    await here.stop_dispatcher()
    await dispatching


async def test_a_download_replaces_nothing(here: Jobs, tmp_path: Path) -> None:
    id = JobId(await here.submit(Spec("echo $GRIDTUI_INDEX | tee result"), array=[1, 2]))
    into = tmp_path / "into"
    assert not (await download(here, id, str(into), True)).logs
    await here.wait([id])
    into.mkdir()
    (into / "job-1.1.log").write_text("mine")
    assert (await download(here, id, str(into / "job-1.1.log"), False)).errors
    for files in (False, True):
        found = await download(here, id, str(into), files)
        assert (found.logs, found.files, found.errors) == (2, 2 * files, {})
    logs = {path.name: path.read_text() for path in into.iterdir() if not path.name.startswith("result")}
    assert logs == {"job-1.1.log": "mine", "job-1.1-2.log": "1\n", "job-1.2.log": "2\n"}
    assert {path.read_text() for path in into.glob("result*")} == {"1\n", "2\n"}


async def test_a_locked_queue_does_not_block_the_event_loop(fleet, world, tmp_path):
    """The lock ends only when this task runs again, so a call that blocks would fail after 10 s."""
    with contextlib.closing(Jobs(fleet)) as queue, contextlib.closing(sqlite3.connect(":memory:")) as other:
        ids = [JobId(await queue.submit(Spec("true")))]
        other.execute("ATTACH ? AS queue", [str(tmp_path / "state/gridtui/queue.db")])
        other.execute("BEGIN IMMEDIATE")
        waits = []
        get_system(queue).queues.own._database._connection.set_trace_callback(waits.append)
        with pytest.raises(StateError, match="locked"):
            queue.hold(ids)
        assert "PRAGMA busy_timeout = 400" in waits
        calls = asyncio.gather(queue.submit(Spec("true")), queue.when_unlocked(lambda: queue.cancel(ids)))
        await asyncio.sleep(0.1)
        other.rollback()
        assert await calls == [2, ids]
