"""Copies of the queue. tests/lab/test_handover.py has them on real nodes."""

import asyncio
import shutil
import threading
from contextlib import aclosing, closing

import pytest

from gridtui._base import store
from gridtui.errors import StateError
from gridtui.fleet import Fleet
from gridtui.inventory import from_nodes
from gridtui.jobs import Spec
from gridtui.jobs.files.logs import JobLogStore
from gridtui.jobs.model import AttemptKey, Input, JobId
from gridtui.jobs.queue import Queue
from gridtui.jobs.replicas import Replicas, _list_without_checkpoint
from gridtui.model import Node
from gridtui.settings import JobSettings, Settings
from tests.jobs.queue.steps import run, start
from tests.waiting import async_until


@pytest.mark.invariant
async def test_a_queue_that_is_deleted_during_a_copy_does_not_replace_its_copies(tmp_path, monkeypatch):
    def delete_and_write(*arguments):
        state.rename(tmp_path / "gone")
        store.ensure_state_dir()
        return write(*arguments)

    state = tmp_path / "state"
    write = Replicas._write_bundle
    monkeypatch.setenv("XDG_STATE_HOME", str(state))
    monkeypatch.setattr(Replicas, "_write_bundle", delete_and_write)
    monkeypatch.setattr(Replicas, "_update", lambda *_: pytest.fail("sent"))
    fleet = Fleet(from_nodes([Node("nas", "127.0.0.1")]), Settings(jobs=JobSettings(replicas="nas")))
    with Queue.open() as queue:
        queue.submit(Spec("true"))
        async with aclosing(Replicas(fleet, queue, pytest.fail)) as replicas:
            with pytest.raises(StateError, match="was deleted"):
                await replicas.copy()


@pytest.mark.invariant
async def test_a_cancelled_copy_keeps_its_lock_while_it_writes(tmp_path, monkeypatch):
    has_begun = threading.Event()
    may_end = threading.Event()
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path))
    monkeypatch.setattr(Replicas, "_write_bundle", lambda *_: has_begun.set() or may_end.wait(30))
    fleet = Fleet(from_nodes([Node("nas", "127.0.0.1")]), Settings(jobs=JobSettings(replicas="nas")))
    with Queue.open() as queue:
        queue.submit(Spec("true"))
        async with aclosing(Replicas(fleet, queue, pytest.fail)) as replicas:
            copying = asyncio.create_task(replicas.copy())
            await async_until(has_begun.is_set)
            copying.cancel()
            _, pending = await asyncio.wait([copying], timeout=0.1)
            may_end.set()
            await asyncio.wait([copying])
    assert pending and copying.cancelled()


@pytest.mark.invariant
async def test_a_copy_has_one_inventory_and_its_adoption_keeps_the_others(tmp_path, monkeypatch):
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path))
    settings = Settings(jobs=JobSettings(replicas="nas"))
    fleets = {
        site: Fleet(from_nodes([Node("nas", f"nas.{site}")]), Settings()) for site in ("private-home", "shared-lab")
    }
    for site, fleet in fleets.items():
        (tmp_path / site).write_text(f"data of the {site}")
        with closing(fleet.jobs) as jobs:
            await jobs.submit(Spec(f"echo {site}", inputs=(Input(str(tmp_path / site), "data"),)))
            jobs.drain("nas", f"drained in the {site}")
            lab_id = jobs.queue_id

    bundle = tmp_path / "gridtui/jobs/outgoing"
    with Queue.open(inventory=lab_id) as own:
        async with aclosing(Replicas(Fleet(fleet.inventory, settings), own, pytest.fail)) as replicas:
            replicas._write_bundle(bundle)
        shutil.copytree(bundle, tmp_path / "copy")
        sent = b"".join(path.read_bytes() for path in (tmp_path / "copy").rglob("*") if path.is_file())
        assert b"data of the shared-lab" in sent
        assert b"private-home" not in sent

        with Queue.open(tmp_path / "copy", lab_id) as copy:
            assert copy.counts() == {"queued": 1}
            assert copy.controllers.can_add_others(own.controllers)
            copy.controllers.add_others(own.controllers)
            assert (copy.jobs(), copy.counts(), copy.groups()) == (own.jobs(), own.counts(), own.groups())
    with Queue.open(tmp_path / "copy") as home:
        assert home.node_restrictions()["nas"].why == "drained in the private-home"


def test_an_adoption_names_the_jobs_that_have_lost_their_checkpoints(tmp_path, monkeypatch):
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path))
    with Queue.open() as queue:
        elsewhere, here, running, _ = (JobId(queue.submit(Spec("true", checkpoints=("*.pt",)))) for _ in range(4))
        run(queue, elsewhere, here, JobId(queue.submit(Spec("true"))), exit=1)
        start(queue, running)
        JobLogStore(queue.id).checkpoints(AttemptKey(queue.id, here, 1)).mkdir(parents=True)
        assert _list_without_checkpoint(queue) == [elsewhere]
