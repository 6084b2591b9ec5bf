"""Which engine gets a job, and that an attempt stays with its engine."""

import asyncio
import contextlib
import random
import sqlite3
from collections import Counter
from dataclasses import replace
from importlib.metadata import EntryPoint

import pytest

from gridtui import Fleet
from gridtui._base.store.database import Database
from gridtui.errors import EngineError, InventoryError, UsageError
from gridtui.jobs import JobId, Needs, Spec, engines
from gridtui.jobs.dispatch import start, survey, validation
from gridtui.jobs.functions import calls
from gridtui.jobs.model import ENDED, After, AfterCondition, Placement, SandboxLevel
from gridtui.jobs.queue import Queue, transitions
from gridtui.jobs.queue.schema import MIGRATIONS
from gridtui.jobs.spec import Submission
from gridtui.model import PingMethod
from tests.waiting import async_until

from .memory_cluster import MemoryClusterEngine
from .two_engines import INVENTORY, site

pytestmark = pytest.mark.slow

__all__ = ["site"]


async def test_the_choice_of_the_engine(site):
    for where, engine in {"": "ssh", "n1,c1": "ssh", "@cluster": "batch", "@cluster&load>9": "batch"}.items():
        assert site.jobs.engine_for(Spec("true", where=where)) == engine
    site.fleet.change("c2", vars={"gridtui_engine": "pbs"})
    assert site.jobs.engine_names() == ["ssh", "batch", "pbs"]
    for values, message in (
        ({"engine": "", "where": "@cluster"}, "cannot choose an engine: .* batch or pbs"),
        ({"engine": "ssh", "where": "c1"}, "cannot use the engine ssh"),
        ({"engine": "", "engine_options": {"qos": "a"}}, "ssh has no options"),
        ({"engine": "pbs"}, "unknown job engine"),
        ({"engine_options": {"qos": "a"}}, "unknown option"),
    ):
        with pytest.raises(UsageError, match=message):
            await site.submit(**values)
    assert not site.jobs.list()


def test_an_invalid_variable(tmp_path):
    (tmp_path / "hosts.yaml").write_text(INVENTORY.replace("batch", "[slurm]"))
    with pytest.raises(InventoryError, match="gridtui_engine must be"):
        Fleet.open([tmp_path / "hosts.yaml"])


def test_a_plugin_keeps_a_name_that_is_now_built_in(monkeypatch):
    point = EntryPoint("slurm", "builtins:slice", engines.ENTRY_POINT_GROUP)
    monkeypatch.setattr(engines, "entry_points", lambda group: [point])
    assert engines.create_engine("slurm", "nodes", "queue").stop == "queue"


async def test_engines_have_their_own_nodes_and_share_licences(site, tmp_path):
    site.fleet.with_jobs(licences={"one": 1})
    command = f"mkdir {tmp_path}/lock && sleep 0.05 && rmdir {tmp_path}/lock"
    for where in ("", "c2"):
        await site.submit(command, range(3), engine="", where=where, licences={"one": 1})
    found = {(job.engine, job.node, job.state) for job in await site.jobs.wait()}
    assert found == {("ssh", "n1", "succeeded"), ("batch", "c2", "succeeded")}
    assert [one.node for one in await site.jobs.offers()] == ["n1"]
    assert [one.name for one in await site.jobs.engine_nodes()] == ["c1", "c2"]
    assert [one.node for one in await site.jobs.preview(Spec("true"))] == ["n1"]
    assert [(one.node, one.answer) for one in await site.jobs.explain(JobId(2, 0))] == [("c2", "could"), ("c1", "no")]
    large = await site.jobs.preview(Spec("true", engine="batch", needs=Needs(cpus=3)))
    assert {one.reason for one in large} == {"needs 3 cpus, has 2"}


def downgrade_queue(folder):
    """Rewrite the queue with the tables of version 3."""
    (folder / "queue.db").rename(folder / "new.db")
    with contextlib.closing(Database.open("queue", MIGRATIONS[:3], folder)) as old:
        old.rows("ATTACH ? AS new", (str(folder / "new.db"),))
        old.rows("DELETE FROM main.queue")
        for table in ("queue", "submission", "total", "spec", "job", "attempt"):
            columns = ", ".join(row[1] for row in old.rows(f"PRAGMA main.table_info({table})"))
            old.rows(f"INSERT INTO main.{table} SELECT {columns} FROM new.{table}")


@pytest.mark.invariant
@pytest.mark.parametrize("old_queue", [False, True])
@pytest.mark.parametrize(("before", "after"), [("ssh", "slurm"), ("ssh", "batch"), ("batch", "ssh")])
async def test_changing_the_default_engine_runs_nothing_twice(site, tmp_path, monkeypatch, before, after, old_queue):
    monkeypatch.setattr(engines, "find_plugins", lambda: {"batch"} & {before, after})
    site.fleet.with_jobs(engine=before)
    id = await site.submit(f"{site.gated}; touch result", engine="")
    async with site.dispatching():
        await site.until(id, "running")
    if old_queue:
        site.jobs.close()
        downgrade_queue(tmp_path / "state" / "gridtui")
        assert site.job(id).engine == ""
    site.fleet.with_jobs(engine=after)
    if not old_queue:
        async with contextlib.aclosing(site.jobs.logs(id, follow=True)) as chunks:
            assert await anext(chunks) == b"begun\n"
    async with site.dispatching():
        await site.until(later := await site.submit(engine=""), "succeeded")
        site.gate.touch()
        await site.until(id, "succeeded")
    assert [(job.engine, job.attempt) for job in site.jobs.list()] == [(before, 1), (after, 1)]
    assert site.world.ran + site.cluster.world.ran == {id: 1, later: 1}
    [result] = await site.jobs.fetch([id], into=str(tmp_path / "out"))
    assert result.fetched.names == ("result",)


async def test_a_dispatcher_with_other_settings_does_not_bypass_the_scheduler(site):
    site.fleet.with_jobs(engine="slurm")
    await site.submit(engine="")
    site.fleet.with_jobs(engine="ssh")
    assert [job.engine for job in await site.jobs.wait()] == ["slurm"]


async def test_an_older_dispatcher_gets_no_job_with_an_engine(site, tmp_path):
    with Queue.open() as queue, queue.lease.hold():
        id = await site.submit()
        with pytest.raises(sqlite3.IntegrityError, match="restart this process"):
            queue.dispatch.place([Placement(id, "n1", SandboxLevel.PLAIN)], 0)
        holder = tmp_path / "state" / "gridtui" / "dispatcher.json"
        holder.write_text(holder.read_text().replace('"inventories"', '"other"'))
        with pytest.raises(UsageError, match="is an older gridtui"):
            await site.submit()


async def test_functions_select_python_only_without_a_scheduler(site):
    found = [calls._parse_options({"engine": engine}, "f", site.jobs, True).spec.where for engine in ("ssh", "slurm")]
    assert found == ["has=python3", ""]


@pytest.fixture
def prometheus(site, monkeypatch):
    """The samples come from Prometheus, which does not ping."""
    status = site.fleet.status

    def scraped(name):
        reach = replace(status(name).reach, method=PingMethod.NONE)
        return replace(status(name), reach=reach)

    monkeypatch.setattr(site.fleet, "status", scraped)


@pytest.mark.invariant
async def test_with_prometheus_an_offline_controller_loses_nothing(site, prometheus):
    site.fleet.with_jobs(lost_after=0.01).change("c1", vars={})
    site.world.machines["c1"].reachable = False
    id = await site.submit(site.gated, engine="ssh")
    async with site.dispatching():
        await site.until(id, "running")
        site.warnings.clear()
        site.world.machines["n1"].reachable = False
        await async_until(lambda: any("all nodes are unreachable" in text for text in site.warnings))
    assert (site.job(id).state, site.job(id).attempt) == ("running", 1)


async def test_the_search_for_a_witness_leaves_the_nodes_of_other_engines_alone(site, prometheus):
    site.fleet.with_jobs(lost_after=0.01)
    id = await site.submit(site.gated, engine="ssh")
    async with site.dispatching():
        await site.until(id, "running")
        site.world.machines["n1"].reachable = False
        await async_until(lambda: any("all nodes are unreachable" in text for text in site.warnings))
        site.world.machines["n1"].reachable = True
        site.gate.touch()
        await site.until(id, "succeeded")
        await site.until(await site.submit("sleep 0.2", engine="ssh"), "succeeded")
        for engine in site.world.engines:
            assert engine.capabilities("c1") is engine.capabilities("c2") is None


async def test_a_node_that_prometheus_lacks_is_closed(site, monkeypatch):
    status = site.fleet.status("n1")
    reach = replace(status.reach, pending=True, error="not scraped by Prometheus")
    monkeypatch.setattr(site.fleet, "status", lambda _: replace(status, reach=reach))
    monkeypatch.setattr(survey, "NODE_TIMEOUT", None)
    assert [one.closed for one in await site.jobs.offers()] == [reach.error]


@pytest.mark.invariant
@pytest.mark.parametrize("seed", range(3))
async def test_random_requests_outages_and_crashes(site, monkeypatch, seed):
    monkeypatch.setattr(transitions, "retry_delay", lambda _: 0)
    monkeypatch.setattr(start, "RESEND_AFTER", 0.2)
    rng = random.Random(seed)
    jobs = site.jobs
    cluster = site.cluster
    cancelled = set()
    first = await site.submit(array=range(8), at_once=3)
    failing = await site.submit("false", range(3), retries=1)
    await site.submit(array=range(2), engine="ssh")
    last = await jobs.submit(Spec("true", engine="batch"), array=range(3), after=[After(first, AfterCondition.ANY)])
    ids = [job.id for job in jobs.list()]

    def check():
        listed = jobs.list()
        assert jobs.counts() == Counter(job.state for job in listed)
        for one in jobs.progress():
            assert one.counts == Counter(job.state for job in listed if job.id.number == one.number)
        unfinished = [job for job in listed if job.id.number == first.number and job.state not in ENDED]
        assert sum(one.ended is None for job in unfinished for one in jobs.show(job.id).attempts) <= 3
        assert not (unfinished and any(id.number == last for id in cluster.world.ran))

    for _ in range(8):
        task = asyncio.create_task(jobs.dispatch())
        for _ in range(5):
            cluster.down, cluster.paused = rng.random() < 0.2, rng.random() < 0.4
            rng.choice([jobs.hold, jobs.release, jobs.release])(rng.sample(ids, 4))
            if rng.random() < 0.1:
                cancelled.update(jobs.cancel([rng.choice(ids)]))
            await asyncio.sleep(rng.random() * 0.04)
            check()
        task.cancel()
        with pytest.raises(asyncio.CancelledError):
            await task
    cluster.down = cluster.paused = False
    jobs.release(ids)
    await jobs.wait()
    check()
    for job in jobs.list():
        state, runs = ("failed", 2) if job.id.number == failing.number else ("succeeded", 1)
        ran = (site.world.ran + cluster.world.ran)[job.id]
        assert ran <= runs if job.id in cancelled else (job.state, ran) == (state, runs)


async def test_a_broken_engine_stops_only_its_own_jobs(site, monkeypatch):
    monkeypatch.setattr(MemoryClusterEngine, "poll", lambda *_: 1 / 0)
    broken = await site.submit()
    unloadable = await site.submit(engine="")
    fine = await site.submit(engine="ssh")
    site.fleet.with_jobs(engine="pbs")
    async with site.dispatching():
        await site.until(fine, "succeeded")
        await async_until(
            lambda: "ZeroDivisionError" in site.job(broken).why and "unknown job engine" in site.job(unloadable).why
        )
    site.jobs.cancel([broken])
    with pytest.raises(UsageError, match="unknown job engine"):
        await site.jobs.dispatch()


async def test_validation_is_shared_and_bounded(site, monkeypatch):
    await site.jobs.submit_all([Submission(Spec(f"echo {at}", where=f"c{1 + at % 2}")) for at in range(2000)])
    assert [request.allowed for request in site.cluster.validated] == [("c1",), ("c2",)]
    site.cluster.down = True
    await site.submit()
    assert not await site.jobs.engine_nodes()
    with pytest.raises(EngineError, match="cannot list the nodes of batch"):
        await site.jobs.engine_nodes("batch")
    monkeypatch.setattr(validation, "ENGINE_TIMEOUT", 0.01)
    monkeypatch.setattr(MemoryClusterEngine, "validate", lambda *_: asyncio.Event().wait())
    await site.submit()
    assert [text.split(": ")[-1] for text in site.warnings] == ["connection refused", "connection refused", "timed out"]
    assert site.jobs.counts() == {"queued": 2002}
