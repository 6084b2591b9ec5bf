"""Jobs that an earlier release has taken for several fleets, without recording their inventories."""

from __future__ import annotations

import contextlib
import json
import sqlite3

import pytest

from gridtui.errors import UsageError
from gridtui.jobs.jobs import get_system
from gridtui.jobs.model import JobId, JobState, Spec
from gridtui.jobs.queue import Queue
from tests.jobs.queue.steps import UNDO_FORMAT_9

from .test_inventories import run, start
from .test_inventories import sites as sites

pytestmark = pytest.mark.timeout(30)


def downgrade(sites, places, logins=()):
    """Leave the state as release 0.4 does. `places` has the nodes of each file, and `lab` was used last."""
    for opened in sites.opened:
        opened.close()
    state = sites.folder / "state/gridtui"
    with contextlib.closing(sqlite3.connect(state / "queue.db")) as file:
        file.executescript(UNDO_FORMAT_9)
    entries = [{"paths": [str(sites.folder / name)], "nodes": nodes} for name, nodes in places.items()]
    (state / "inventories.json").write_text(json.dumps({"places": entries}))
    (state / "job-logins.json").write_text(json.dumps({"nodes": {login: ["ann"] for login in logins}}))
    (state / "queue-hosts.json").write_text(json.dumps({"files": [str(sites.folder / "lab")]}))


@pytest.mark.invariant
async def test_each_fleet_gets_its_own_jobs(sites):
    home = sites.open("home", "home", ["n3"])
    running = await start(home, "n3")
    waiting = JobId(await home.submit(Spec("true")))
    lab = sites.open("lab", "lab")
    downgrade(sites, {"lab": {"n1": "1", "n2": "2"}, "home": {"n3": "3"}}, ["n3 n3.home"])

    await run(lab, Spec("sleep 0.5"))  # longer than lost_after
    await lab.dispatch(until_done=True)
    for request in (lab.wait([running]), lab.fetch([running]), anext(lab.logs(running))):
        with pytest.raises(UsageError, match="needs the inventory with its n3"):
            await request
    await get_system(lab).ownership.claim_earlier([running.number])
    assert lab.show(running).job.state is JobState.RUNNING

    home.cancel([running])
    assert [job.state for job in await home.wait([running])] == [JobState.CANCELLED]
    assert sites.list_places(running.number) == ["n3.home"]

    with pytest.raises(UsageError, match="did not record its inventory"):
        await home.wait([waiting])
    await get_system(home).ownership.claim_earlier([waiting.number])
    await lab.dispatch(until_done=True)
    await home.wait([waiting])
    assert sites.list_places(waiting.number) == ["n3.home"]


@pytest.mark.invariant
async def test_fleets_with_a_running_job_each_do_not_block_each_other(sites):
    before = sites.open("home", "home", ["n1", "n3"])
    first = await start(before, "n1")
    second = await start(before, "n3")
    one = sites.open("lab", "home", ["n1"])
    three = sites.open("home", "home", ["n3"])
    downgrade(sites, {"lab": {"n1": "1"}, "home": {"n3": "3"}}, ["n1 n1.home", "n3 n3.home"])
    for here, id in ((one, first), (three, second)):
        assert here.show(id).job.state is JobState.RUNNING
        here.cancel([id])
        assert [(job.state, job.attempt) for job in await here.wait([id])] == [(JobState.CANCELLED, 1)]


@pytest.mark.parametrize(
    ("places", "logins", "is_mixed"),
    [
        pytest.param({"lab": {"a": "1"}, "copy": {"a": "1"}}, ["a x"], False, id="a copy"),
        pytest.param({"lab": {"a": "1"}, "home": {"b": "2"}, "copy": {"a": "1", "b": "2"}}, [], False, id="parts"),
        pytest.param({"lab": {"a": "1"}}, ["a x", "a y", "b z"], False, id="edits"),
        pytest.param({"gone": {"a": "1"}, "lab": {"a": "2"}}, ["a x"], False, id="moved to new addresses"),
        pytest.param({"lab": {"a": "1"}, "home": {"b": "2"}}, [], True, id="two fleets"),
        pytest.param({"lab": {"a": "1"}, "home": {"a": "2"}}, [], True, id="the same names"),
        pytest.param({"lab": {"a": "1"}, "gone": {"b": "2"}}, [], True, id="a deleted fleet"),
        pytest.param({}, ["a x", "a y"], True, id="only logins"),
    ],
)
def test_evidence_of_several_fleets(sites, places, logins, is_mixed):
    for name in ("lab", "home", "copy"):
        (sites.folder / name).touch()
    with Queue.open() as queue:
        queue.submit(Spec("true"))
    downgrade(sites, places, logins)
    with Queue.open() as queue:
        assert queue.inventories.earlier.is_mixed is is_mixed
