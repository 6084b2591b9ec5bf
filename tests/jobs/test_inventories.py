"""Several inventories with one queue. The lab and the home use the same node names for different machines."""

from __future__ import annotations

import asyncio
import contextlib
import subprocess
import sys
from collections.abc import AsyncIterator
from dataclasses import replace
from pathlib import Path
from types import SimpleNamespace

import pytest

from gridtui._base.fanout import Stop
from gridtui.errors import UsageError
from gridtui.jobs import engines
from gridtui.jobs.dispatch import dispatcher, poll
from gridtui.jobs.jobs import Jobs, get_system
from gridtui.jobs.model import After, JobId, JobState, Spec
from gridtui.jobs.system.access import JobAccess
from tests.jobs.engines.memory import MemoryEngine, World
from tests.waiting import async_until

from .fake_fleet import FakeFleet

pytestmark = pytest.mark.timeout(15)

NAMES = ("n1", "n2", "n3")


class Sites:
    """Opens inventories whose nodes are at the site `lab` or `home`."""

    def __init__(self, folder: Path) -> None:
        self.folder = folder
        self.worlds = {site: World(folder / "sites" / site, NAMES) for site in ("lab", "home")}
        self.opened: list[Jobs] = []

    def create_engine(self, name, nodes, queue=""):
        sites = {node.address.partition(".")[2] for node in nodes.nodes.values()}
        return MemoryEngine(self.worlds[sites.pop()])

    def load(self, file, site, names=("n1", "n2"), **fields) -> FakeFleet:
        fleet = FakeFleet(names).with_jobs(engine="memory", lost_after=0.2, licences={"cad": 1})
        fleet.nodes = {name: replace(node, address=f"{name}.{site}", **fields) for name, node in fleet.nodes.items()}
        (self.folder / file).touch()
        fleet.inventory = SimpleNamespace(sources=(self.folder / file,))
        return fleet

    def open(self, *arguments, **fields) -> Jobs:
        self.opened.append(Jobs(self.load(*arguments, **fields)))
        return self.opened[-1]

    def list_places(self, number: int) -> list[str]:
        """Return where the attempts of a submission have started."""
        return [
            f"{held.request.node}.{site}"
            for site, world in self.worlds.items()
            for held in world.held
            if held.request.key.id.number == number
        ]


@pytest.fixture
async def sites(tmp_path, monkeypatch) -> AsyncIterator[Sites]:
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path / "state"))
    monkeypatch.setattr(dispatcher, "TICK", 0.02)
    monkeypatch.setattr(poll, "POLL_RETRY", 0.05)
    monkeypatch.setattr(JobAccess, "POLL_INTERVAL", 0.02)
    monkeypatch.setattr("gridtui.jobs.inventories.INTERVAL", 0.02)
    sites = Sites(tmp_path)
    monkeypatch.setattr(engines, "create_engine", sites.create_engine)
    yield sites
    for opened in sites.opened:
        opened.close()
    for world in sites.worlds.values():
        await world.close()


@contextlib.asynccontextmanager
async def dashboard(here: Jobs) -> AsyncIterator[None]:
    stop = Stop()
    task = asyncio.create_task(here.dispatch(stop))
    await async_until(lambda: here.dispatcher_info() or task.done())
    try:
        yield
    finally:
        stop.ask()
        await task


async def run(here: Jobs, spec: Spec, **options) -> int:
    number = await here.submit(spec, **options)
    assert {job.state for job in await here.wait([JobId(number)])} == {JobState.SUCCEEDED}
    return number


async def start(here: Jobs, where: str) -> JobId:
    """Leave a running job without a dispatcher."""
    id = JobId(await here.submit(Spec("echo begun; sleep 30", where=where)))
    async with dashboard(here):
        await async_until(lambda: here.show(id).job.state is JobState.RUNNING)
    return id


@pytest.mark.invariant
async def test_both_inventories_run_their_own_jobs_at_the_same_time(sites):
    lab = sites.open("lab", "lab")
    home = sites.open("home", "home")
    async with dashboard(lab):
        assert sites.list_places(await run(home, Spec("true", where="n1"))) == ["n1.home"]
        assert sites.list_places(await run(lab, Spec("true", where="n1"))) == ["n1.lab"]
    assert [job.id.number for job in home.list()] == [1, 2]
    assert [job.id.number for job in home.list(node="n1")] == [1]
    assert b"".join([chunk async for chunk in lab.logs(JobId(1))]) == b""


@pytest.mark.invariant
@pytest.mark.parametrize(
    "other",
    [
        pytest.param({"file": "home", "site": "home"}, id="other machines"),
        pytest.param({"file": "guest", "site": "lab", "job_user": "guest"}, id="another login"),
        pytest.param({"file": "vpn", "site": "lab", "ssh_options": {"proxyjump": "gate"}}, id="another network"),
        pytest.param({"file": "lab", "site": "home", "names": ["n3"]}, id="another fleet in the same file"),
        pytest.param({"file": "lab", "site": "home"}, id="the same names in the same file"),
        pytest.param({"file": "part", "site": "lab", "names": ["n1"]}, id="a part without the job's node"),
    ],
)
async def test_jobs_are_left_alone_by_an_inventory_that_cannot_reach_them(sites, other):
    lab = sites.open("lab", "lab")
    running = await start(lab, "n2")
    waiting = await lab.submit(Spec("true"))
    here = sites.open(other["file"], **{name: value for name, value in other.items() if name != "file"})
    await run(here, Spec("sleep 0.5"))  # longer than lost_after
    await here.dispatch(until_done=True)
    assert (lab.show(running).job.state, sites.list_places(running.number)) == (JobState.RUNNING, ["n2.lab"])
    assert sites.list_places(waiting) == []
    for request in (here.wait([running]), anext(here.logs(running))):
        with pytest.raises(UsageError, match="job 1 belongs to another inventory") as error:
            await request
        assert str(sites.folder / "lab") in error.value.hint
    here.on_warning = (warnings := []).append
    assert await here.wait() == []
    assert "not waiting for job 1 2 of another inventory" in warnings[0]


async def test_a_retry_returns_to_its_own_inventory(sites):
    lab = sites.open("lab", "lab")
    home = sites.open("home", "home")
    id = JobId(await lab.submit(Spec("false", where="n1")))
    await lab.wait([id])
    home.retry([id])
    await home.dispatch(until_done=True)
    await lab.wait([id])
    assert sites.list_places(id.number) == ["n1.lab", "n1.lab"]


@pytest.mark.parametrize(
    ("submitted", "dispatched", "places"),
    [
        pytest.param(["n1", "n2"], ["n1", "n2"], {"n1.lab", "n2.lab"}, id="a copy"),
        pytest.param(["n2"], ["n1", "n2"], {"n2.lab"}, id="the whole"),
        pytest.param(["n1", "n2"], ["n2"], {"n2.lab"}, id="a part"),
    ],
)
async def test_a_related_inventory_stands_in_on_the_shared_nodes(sites, submitted, dispatched, places):
    number = await sites.open("first", "lab", submitted).submit(Spec("sleep 0.1"), array=range(8))
    await sites.open("second", "lab", dispatched).dispatch(until_done=True)
    assert set(sites.list_places(number)) == places
    assert sites.opened[0].counts() == {JobState.SUCCEEDED: 8}


async def test_a_part_that_stands_in_does_not_block_the_whole(sites):
    whole = sites.open("whole", "lab")
    part = sites.open("part", "lab", ["n1"])
    async with dashboard(part):
        first = JobId(await whole.submit(Spec("sleep 30")))
        await async_until(lambda: whole.show(first).job.state is JobState.RUNNING)
        assert sites.list_places(await run(whole, Spec("true", where="n2"))) == ["n2.lab"]
    assert sites.list_places(first.number) == ["n1.lab"]


async def test_jobs_follow_their_inventory_when_it_is_moved_and_edited(sites):
    number = await sites.open("old", "lab").submit(Spec("sleep 0.1"), array=range(12), held=True)
    (sites.folder / "old").unlink()
    await sites.open("new", "lab").dispatch(until_done=True)
    edited = sites.open("new", "lab", NAMES)
    edited.release([JobId(number)])
    await edited.wait()
    assert set(sites.list_places(number)) == {"n1.lab", "n2.lab", "n3.lab"}


async def test_a_dispatcher_whose_file_gets_another_fleet_leaves_the_old_jobs(sites):
    here = Jobs(fleet := sites.load("inventory", "lab"))
    sites.opened.append(here)
    old = await here.submit(Spec("true"), held=True)
    async with dashboard(here):
        fleet.nodes = sites.load("inventory", "home", ["n3"]).nodes
        await async_until(here.dispatcher_info)  # that of the new fleet
        here.release([JobId(old)])
        assert sites.list_places(await run(here, Spec("true"))) == ["n3.home"]
    assert sites.list_places(old) == []


@pytest.mark.parametrize("names", [["n1"], ["n3"]], ids=["the same name", "another name"])
async def test_a_dispatcher_whose_file_gets_another_fleet_follows_the_running_jobs_to_their_end(sites, names):
    here = Jobs(fleet := sites.load("inventory", "lab", ["n1"]))
    sites.opened.append(here)
    gate = sites.folder / "go"
    first = JobId(await here.submit(Spec(f"until [ -e {gate} ]; do sleep 0.05; done")))
    second = JobId(await here.submit(Spec("true"), after=[After(first)]))
    async with dashboard(here):
        await async_until(lambda: here.show(first).job.state is JobState.RUNNING)
        fleet.nodes = sites.load("inventory", "home", names).nodes
        await async_until(here.dispatcher_info)  # that of the new fleet
        await run(here, Spec("sleep 0.5"))  # longer than lost_after
        gate.touch()
        await async_until(lambda: here.show(first).job.state is JobState.SUCCEEDED)
        await run(here, Spec("true"))
    assert here.show(second).job.state is JobState.QUEUED
    assert (sites.list_places(first.number), sites.list_places(second.number)) == (["n1.lab"], [])


@pytest.mark.invariant
@pytest.mark.parametrize("is_open", [False, True], ids=["no dispatcher", "an open dispatcher"])
@pytest.mark.parametrize(
    ("addresses", "name"),
    [
        pytest.param({"n1": "n1.lab", "n3": "n2.lab"}, "n3", id="renamed"),
        pytest.param({"n1": "n2.lab", "n2": "n1.lab"}, "n1", id="swapped"),
        pytest.param({"n1": "n1.lab", "n2": "n2.lab", "n3": "n2.lab"}, "n2", id="a second name"),
        pytest.param({"n1": "n1.lab", "n2": "n3.lab"}, "n2", id="a new address"),
    ],
)
async def test_an_attempt_gets_the_name_of_its_machine(sites, addresses, name, is_open):
    here = Jobs(fleet := sites.load("inventory", "lab"))
    sites.opened.append(here)
    id = await start(here, "n2")
    nodes = sites.load("inventory", "lab", list(addresses)).nodes
    machines = sites.worlds["lab"].machines

    def edit() -> None:
        fleet.nodes = {name: replace(node, address=addresses[name]) for name, node in nodes.items()}
        machines["n2"].spool, machines[name].spool = machines[name].spool, machines["n2"].spool

    if not is_open:
        edit()
    async with dashboard(here):
        if is_open:
            await run(here, Spec("true"))
            edit()
            await async_until(lambda: here.show(id).job.node == name and here.dispatcher_info())
        await run(here, Spec("sleep 0.5"))  # longer than lost_after
    job = here.show(id).job
    assert (job.state, job.node, job.attempt) == (JobState.RUNNING, name, 1)


async def test_wait_follows_new_addresses_if_the_nodes_have_the_jobs(sites):
    id = await start(sites.open("inventory", "lab", ["n1"]), "n1")
    sites.worlds["moved"] = sites.worlds.pop("lab")
    here = sites.open("inventory", "moved", ["n1"])
    await run(here, Spec("true"))
    here.cancel([id])
    (job,) = await here.wait([id])
    assert (job.state, job.attempt) == (JobState.CANCELLED, 1)


async def test_dependencies_and_licences_span_inventories(sites):
    lab = sites.open("lab", "lab")
    home = sites.open("home", "home")
    async with dashboard(lab), dashboard(home):
        first = JobId(await lab.submit(Spec("sleep 0.4", licences={"cad": 1})))
        await async_until(lambda: sites.list_places(first.number))
        licensed = await run(home, Spec("true", licences={"cad": 1}))
        assert home.show(JobId(licensed)).job.started >= lab.show(first).job.ended
        await run(home, Spec("true"), after=[After(JobId(await lab.submit(Spec("true"))))])


async def test_a_drain_is_about_the_machine(sites):
    lab = sites.open("lab", "lab")
    home = sites.open("home", "home")
    guest = sites.load("guest", "lab", job_user="ann")
    guest.nodes = {"alias": replace(guest.nodes["n1"], name="alias")}
    sites.opened.append(guest := Jobs(guest))
    for here in sites.opened:
        await here.submit(Spec("true"), held=True)
    lab.drain("n1", "new disk")
    assert [list(here.node_restrictions()) for here in sites.opened] == [["n1"], [], ["alias"]]
    home.undrain("n1")
    assert lab.node_restrictions()["n1"].why == "new disk"
    guest.undrain("alias")
    assert not lab.node_restrictions()


_KILLED_REBOOT = """
import asyncio, os
from gridtui._base.fanout import Stop
from gridtui.jobs.jobs import Jobs
from tests.jobs.fake_fleet import FakeFleet

async def reboot():
    async with Jobs(FakeFleet(["n1", "n2"])).drained(["n1", "n2"], print, Stop()):
        print("drained", flush=True)
        await asyncio.sleep(60)

asyncio.run(reboot())
"""


@pytest.mark.slow
def test_the_drain_of_a_reboot_ends_with_its_process(tmp_path, monkeypatch):
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path))
    with contextlib.closing(Jobs(FakeFleet(["n1", "n2"]))) as here:
        here.drain("n2", "reboot pending")  # a person may use the same words
        root = Path(__file__).parents[2]
        with subprocess.Popen([sys.executable, "-c", _KILLED_REBOOT], cwd=root, stdout=subprocess.PIPE) as process:
            try:
                assert process.stdout.readline() == b"drained\n"
                assert list(here.node_restrictions()) == ["n1", "n2"]
            finally:
                process.kill()
        assert list(here.node_restrictions()) == ["n2"]
        get_system(here).queues.own.requests.end_abandoned_drains()
        assert get_system(here).queues.own.engines.drain_requests()[False, ""] == ["n1"]  # for its scheduler
