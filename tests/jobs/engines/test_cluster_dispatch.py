"""What the dispatcher promises to users and to a self-placing engine."""

import asyncio
from unittest.mock import AsyncMock

import pytest

from gridtui._base.fanout import Stop
from gridtui.errors import EngineError, UsageError
from gridtui.jobs import Cause, Input, JobId, JobState
from gridtui.jobs.dispatch import poll as poller
from gridtui.jobs.dispatch.cluster import start as launcher
from gridtui.jobs.model import AttemptReport, Phase
from gridtui.jobs.queue import Queue
from tests.waiting import async_until

from .memory_cluster import MemoryClusterEngine
from .two_engines import site

pytestmark = pytest.mark.slow

__all__ = ["site"]
OUTAGE = "the engine batch is unavailable: connection refused"


async def test_a_waiting_job_is_queued_with_the_reason_and_gets_its_log(site):
    site.fleet.nodes = {}
    site.cluster.paused = True
    id = await site.submit("echo hi")
    jobs = site.jobs
    async with site.dispatching():
        await site.until(id, "queued", "PENDING Resources")
    [progress] = jobs.progress(words=["queued"])
    assert (progress.counts, progress.why, progress.group) == ({"queued": 1}, "PENDING Resources", "waiting")
    assert jobs.counts() == {"queued": 1} and not jobs.progress(words=["engine"])
    assert [state for state in JobState if jobs.list(states=[state])] == ["queued"]
    with pytest.raises(UsageError, match="already waits in its engine"):
        site.jobs.prioritise([id], 5)
    following = asyncio.create_task(site.log(id, follow=True))
    site.cluster.paused = False
    [job] = await jobs.wait()
    assert not site.cluster.jobs and set(site.cluster.polled) == {""} and not site.warnings
    assert (job.state, job.why, job.engine_id) == ("succeeded", "", "1_0")
    assert await following == await site.log(id) == b"hi\n"


async def test_hold_release_and_cancel_in_the_engine(site):
    site.cluster.paused = True
    id = await site.submit()
    async with site.dispatching():
        for request in (site.jobs.release, site.jobs.cancel):
            await site.until(id, "queued", "PENDING Resources")
            site.jobs.hold([id])
            await site.until(id, "held", "PENDING JobHeldUser")
            assert site.jobs.counts() == {"held": 1} and request([id]) == [id]
        await site.until(id, "cancelled", "cancelled")
    assert not site.cluster.jobs and site.job(id).started is None


async def test_only_a_request_undoes_an_administrators_hold(site):
    site.cluster.paused = True
    site.cluster.operator = False
    id = await site.submit()
    async with site.dispatching():
        await site.until(id, "queued", "PENDING Resources")
        [job] = site.cluster.jobs.values()
        job.held = "JobHeldAdmin"
        site.cluster.paused = False
        await site.until(id, "held", "PENDING JobHeldAdmin")
        await site.polls()
        assert not site.cluster.freezes
        site.jobs.release([id])
        await site.until(id, "held", "cannot release the job: permission denied")
        await site.polls()
        assert site.cluster.freezes == [False]
    site.cluster.operator = True
    site.jobs.release([id])
    await site.jobs.dispatch(until_done=True)
    assert site.job(id).state == "succeeded"


async def test_freezing_is_unsupported_refused_or_done(site, monkeypatch):
    site.cluster.operator = False
    id = await site.submit(site.gated)
    async with site.dispatching():
        await site.until(id, "running")
        with monkeypatch.context() as patch:
            patch.setattr(MemoryClusterEngine, "can_hold", False)
            with pytest.raises(UsageError, match="batch does not support"):
                site.jobs.hold([id])
        site.jobs.hold([id])
        await site.until(id, "running", "cannot hold the job: permission denied")
        site.cluster.operator = True
        site.jobs.hold([id])
        await site.until(id, "frozen", "")
        site.jobs.release([id])
        await site.until(id, "running", "")


@pytest.mark.invariant
async def test_an_outage_loses_nothing(site, monkeypatch):
    site.fleet.with_jobs(lost_after=0.01)
    fetched = await site.submit(site.gated)
    cancelled = await site.submit("exec sleep 600")

    async def fail_at_fetch(*_):
        site.cluster.down = True
        raise EngineError("connection refused")

    async with site.dispatching():
        await site.until(cancelled, "running")
        with monkeypatch.context() as patch:
            patch.setattr(MemoryClusterEngine, "fetch", fail_at_fetch)
            site.gate.touch()
            await site.until(fetched, "running", OUTAGE)
        await site.until(await site.submit(), "queued", OUTAGE)
        await site.polls(6)
        assert site.jobs.counts() == {"running": 2, "queued": 1}
        assert {one.why for one in site.jobs.progress()} == {OUTAGE}
        site.cluster.down = False
        await site.until(fetched, "succeeded")
        site.jobs.cancel([cancelled])
        await site.jobs.wait()
    jobs = site.jobs.list()
    assert [(job.state, job.attempt) for job in jobs] == [("succeeded", 1), ("cancelled", 1), ("succeeded", 1)]
    assert site.fleet.alarms == [(None, OUTAGE), (None, "the engine batch is available again")]
    assert await site.log(fetched) == b"begun\n"


@pytest.mark.parametrize("short_outage", [False, True])
async def test_cancelling_during_an_outage(site, short_outage):
    site.fleet.with_jobs(lost_after=600 if short_outage else 0.01)
    id = await site.submit("exec sleep 600")
    async with site.dispatching():
        await site.until(id, "running")
        site.cluster.down = True
        site.jobs.cancel([id])
        await site.polls()
        site.cluster.down = not short_outage
        why = "cancelled" if short_outage else "cancelled, but may still run: batch was unavailable"
        await site.until(id, "cancelled", why)
    site.cluster.down = False
    await site.jobs.dispatch(until_done=True)  # `batch` is not the default, and has no active job
    assert not site.cluster.jobs
    async with site.dispatching():
        with Queue.open() as queue:
            await async_until(lambda: not queue.engines.used())


async def test_an_omitted_report_is_no_outage_and_calls_cover_all_nodes(site, monkeypatch):
    ids = [await site.submit("exec sleep 600", where=node) for node in ("c1", "c2")]
    poll = AsyncMock(return_value=[])
    end = AsyncMock()
    async with site.dispatching():
        await async_until(lambda: site.jobs.counts() == {"running": 2})
        monkeypatch.setattr(MemoryClusterEngine, "poll", poll)
        monkeypatch.setattr(MemoryClusterEngine, "terminate", end)
        site.jobs.cancel(ids)
        await async_until(lambda: poll.call_count > 3 and end.called)
    assert {call.args[0] for call in poll.call_args_list} == {""} and not site.warnings
    assert len(end.call_args.args[1]) == 2


async def test_a_start_without_reports_shows_the_trouble(site, monkeypatch):
    start = AsyncMock(return_value=[])
    monkeypatch.setattr(MemoryClusterEngine, "start", start)
    monkeypatch.setattr(MemoryClusterEngine, "last_error", lambda *_: "disk full" * start.called)
    async with site.dispatching():
        await site.until(await site.submit(), "starting", "disk full")


async def test_failing_jobs_quarantine_no_node_of_a_scheduler(site):
    await site.submit('[ "$GRIDTUI_INDEX" = 0 ]', range(7), at_once=1)
    await site.jobs.wait()
    assert site.jobs.counts() == {"succeeded": 1, "failed": 6} and not site.jobs.node_restrictions()


async def test_a_start_that_timed_out_is_repeated_with_its_keys(site, monkeypatch):
    sent = []

    async def time_out(self, requests):
        sent.append(requests)
        raise EngineError("timed out")

    monkeypatch.setattr(MemoryClusterEngine, "start", time_out)
    await site.submit(array=range(200), where="c2")
    for calls in (2, 2):
        calls += len(sent)
        async with site.dispatching():
            await async_until(lambda calls=calls: len(sent) >= calls)
            await site.until(JobId(1, 0), "starting", "timed out")
    assert all(requests == sent[0] for requests in sent) and len(sent[0]) == 200


async def test_a_requeue_is_recorded(site):
    id = await site.submit(site.gated)
    chunks = []

    async def follow():
        async for chunk in site.jobs.logs(id, follow=True, on_unreachable=site.warnings.append):
            chunks.append(chunk)  # noqa: PERF401 - read meanwhile

    async with site.dispatching():
        await site.until(id, "running")
        following = asyncio.create_task(follow())
        await async_until(lambda: chunks)
        site.cluster.paused = True
        await site.cluster.requeue(*site.cluster.jobs)
        await site.until(id, "queued", "PENDING Resources")
        assert (site.job(id).node, site.job(id).started) == ("", None)
        site.cluster.paused = False
        await site.until(id, "running")
    site.cluster.closed["c1"] = ""
    await site.cluster.requeue(*site.cluster.jobs)  # while no dispatcher runs
    await async_until(lambda: all(job.node for job in site.cluster.jobs.values()))
    site.gate.touch()
    await site.jobs.wait()
    [attempt] = site.jobs.show(id).attempts
    assert (attempt.node, attempt.earlier_nodes, attempt.exit) == ("c1", ("c1", "c2"), 0)
    await following
    assert set(chunks[1:]) == {b"begun\n"}


async def test_a_late_reply_is_no_requeue(site, monkeypatch):
    start = MemoryClusterEngine.start

    async def reply_late(self, requests):
        reports = await start(self, requests)
        await site.until(id, "running")
        return reports

    monkeypatch.setattr(MemoryClusterEngine, "start", reply_late)
    id = await site.submit(site.gated)
    async with site.dispatching():
        await site.until(id, "running")
        await site.polls()
    assert site.jobs.show(id).attempts[0].earlier_nodes == ()


async def test_an_invalid_job_fails_without_retries(site):
    site.cluster.down = True
    id = await site.submit(engine_options={"qos": "a"}, retries=3)
    site.cluster.down = False
    [job] = await site.jobs.wait()
    assert (job.state, job.why) == ("failed", "unknown option")
    assert [one.cause for one in site.jobs.show(id).attempts] == [Cause.INVALID]


async def test_a_selection_waits_for_samples_and_for_a_match(site, monkeypatch):
    monkeypatch.setattr(launcher, "SAMPLE_TIMEOUT", 600)
    site.fleet.unsampled = {"c2"}
    some = await site.submit(where="@cluster&load<1")
    none = await site.submit(where="load>1")
    async with site.dispatching():
        await site.until(some, "queued", "nodes are being checked")
        await site.polls()
        site.fleet.unsampled = set()
        await site.until(some, "succeeded")
        await site.until(none, "queued", "no node of batch matches `load>1`")
    assert [request.allowed for [request] in site.cluster.starts] == [("c1", "c2")]


async def test_closed_nodes_are_excluded_even_if_the_engine_refuses_the_drain(site):
    site.cluster.operator = False
    site.fleet.change("c1", maintenance=True)
    site.jobs.drain("c2")
    id = await site.submit()
    async with site.dispatching():
        await site.until(id, "queued", "all 2 nodes are excluded; c1 is in maintenance")
        site.jobs.undrain("c2")
        await site.until(id, "succeeded")
    assert [(request.allowed, request.excluded) for [request] in site.cluster.starts] == [((), ("c1",))]
    assert site.warnings == ["c2: cannot forward the drain: permission denied"]


async def test_arrays_stay_arrays_and_starve_nothing(site, monkeypatch):
    monkeypatch.setattr(poller, "POLL_INTERVAL", 30)
    monkeypatch.setattr(poller, "POLL_RETRY", 3)
    site.gate.touch()
    inputs = (Input(str(site.gate), "in"),)
    full = {"partition": "full"}
    await site.submit(array=range(5000), inputs=inputs, engine_options=full)
    await site.submit(array=range(9), at_once=3, engine_options=full)
    async with site.dispatching():
        await site.until(JobId(1, 999), "queued", "PENDING Resources")
        site.jobs.cancel([JobId(1, index) for index in range(499)])
        await site.until(JobId(1, 498), "cancelled")
        await site.until(await site.submit(), "succeeded")
        site.jobs.cancel([JobId(1, 499)])
        await site.until(JobId(1, 1499), "queued", "PENDING Resources")
        await site.until(JobId(1, 1500), "queued", "earlier jobs are waiting in batch")
    assert list(map(len, site.cluster.starts)) == [1000, 3, 1, 500]


async def test_arrays_shrink_to_the_limit_of_the_site(site, monkeypatch):
    start = MemoryClusterEngine.start
    sizes = []

    async def limit(self, requests):
        sizes.append(len(requests))
        if len(requests) + len(site.cluster.jobs) > 5:
            return [AttemptReport(one.key, Phase.ENDED, cause=Cause.REFUSED, why="too many jobs") for one in requests]
        return await start(self, requests)

    monkeypatch.setattr(MemoryClusterEngine, "start", limit)
    for name, value in {"MAX_ARRAY": 16, "REFUSAL_DELAY": 0, "FULL_DELAY": 600}.items():
        monkeypatch.setattr(launcher, name, value)
    site.cluster.paused = True
    await site.submit(array=range(100))
    async with site.dispatching():
        await async_until(lambda: len(sizes) >= 9)
        await site.until(JobId(1, 99), "queued", "too many jobs")
        await site.polls()
    assert (sizes, len(site.cluster.jobs)) == ([16, 8, 4, 8, 4, 2, 1, 2, 1], 5)


async def test_the_dispatcher_forwards_drains_after_an_outage(site):
    site.cluster.down = True
    site.jobs.drain("c1", "fan")
    assert await site.jobs.forward_drain(["c1"], True, "fan") == {"c1": OUTAGE}
    async with site.dispatching():
        await async_until(lambda: site.warnings)
        site.cluster.down = False
        await async_until(lambda: site.cluster.closed["c1"] == "drained: gridtui: fan")
    site.jobs.undrain("c1")
    await site.jobs.dispatch(until_done=True)
    assert site.cluster.closed["c1"] == ""


async def test_an_administrators_drain_stays(site):
    closed = site.cluster.closed
    closed["c2"] = "drained: disk"
    async with site.jobs.drained(["n1", "c1", "c2"], site.warnings.append, Stop()):
        assert closed == {"c1": "drained: gridtui: reboot pending", "c2": "drained: disk"}
    assert closed == {"c1": "", "c2": "drained: disk"}
    assert not await site.jobs.forward_drain(["c1"], True)
    closed["c1"] = "drained: memory"
    assert (await site.jobs.forward_drain(["c1", "c2"], False)).keys() == {"c1", "c2"}
    assert closed == {"c1": "drained: memory", "c2": "drained: disk"}


async def test_an_undrain_reaches_a_node_that_vanished(site):
    async with site.jobs.drained(["c1"], site.warnings.append, Stop()):
        del site.cluster.closed["c1"]
    assert site.cluster.closed["c1"] == "" and not site.warnings
