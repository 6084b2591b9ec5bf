"""Which engine gets a job, and that an attempt stays with its engine."""

import asyncio
import contextlib
from importlib.metadata import EntryPoint

import pytest

from gridtui import Fleet
from gridtui.errors import EngineError, InventoryError, UsageError
from gridtui.jobs import JobId, Needs, Spec, engines, validation
from gridtui.jobs.queue.schema import MIGRATIONS
from gridtui.jobs.spec import Submission
from gridtui.store.database import Database
from tests.unit.jobs.test_dispatcher import until

from .memory_cluster import MemoryClusterEngine
from .two_engines import INVENTORY, site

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
    assert engines.create_engine("slurm", "nodes", "queue") == slice("nodes", "queue")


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
    assert result.brought.names == ("result",)


async def test_a_broken_engine_stops_only_its_own_jobs(site, monkeypatch):
    monkeypatch.setattr(MemoryClusterEngine, "poll", lambda *_: 1 / 0)
    broken, unloadable = await site.submit(), await site.submit(engine="")
    fine = await site.submit(engine="ssh")
    site.fleet.with_jobs(engine="pbs")
    async with site.dispatching():
        await site.until(fine, "succeeded")
        await until(
            lambda: "ZeroDivisionError" in site.job(broken).why and "unknown job engine" in site.job(unloadable).why
        )
    site.jobs.cancel([broken])
    with pytest.raises(UsageError, match="unknown job engine"):
        await site.jobs.dispatch()


async def test_validation_is_shared_and_bounded(site, monkeypatch):
    await site.jobs.submit_all([Submission(Spec(f"echo {at}", where=f"c{1 + at % 2}")) for at in range(2000)])
    assert [order.allowed for order in site.cluster.validated] == [("c1",), ("c2",)]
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
