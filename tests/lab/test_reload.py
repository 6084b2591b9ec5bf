"""On systemd nodes: a repair shows before the next slow sample, and jobs survive inventory changes."""

from __future__ import annotations

import asyncio
from pathlib import Path

import pytest

from gridtui.fleet import Fleet
from gridtui.jobs.model import Input, JobId, JobState, Needs, Spec
from gridtui.model import State
from gridtui.settings import Intervals, Settings

from ..monitor.fleets import watching
from ..thresholds import CALM
from .lab import Lab

pytestmark = pytest.mark.timeout(180)


def write(lab: Lab, folder: Path, **machines: str) -> Path:
    common = (
        f"ansible_user=root ansible_private_key_file={lab.key} gridtui_slots=8"
        f" ansible_ssh_common_args='-F none -o UserKnownHostsFile={lab.known_hosts}'"
    )
    path = folder / "hosts"
    path.write_text(
        "".join(f"{name} ansible_host={lab.node(one).address} {common}\n" for name, one in machines.items())
    )
    return path


async def test_a_repaired_unit_clears_its_warning(lab: Lab, tmp_path: Path) -> None:
    lab.run("node1", ["systemd-run", "--wait", "--unit=broken", "false"], check=False)
    settings = Settings(intervals=Intervals(slow=3600), thresholds={**CALM, "units.failed": {"warn": 0}})
    fleet = Fleet.open([write(lab, tmp_path, a="node1")], settings)
    async with watching(fleet) as watched:
        await watched.until(lambda: fleet.status("a").verdict.state is State.WARNING, 30, "warning")
        await fleet.exec("systemctl reset-failed")
        await watched.until(lambda: fleet.status("a").verdict.state is State.OK, 30, "repair")


async def test_jobs_follow_removed_added_and_moved_nodes(lab: Lab, tmp_path: Path) -> None:
    fleet = Fleet.open([write(lab, tmp_path, a="node1")], Settings(thresholds=CALM))

    async def reach(number: int, state: JobState) -> None:
        await watched.until(lambda: fleet.jobs.list(numbers=[number])[0].state is state, 60, f"job {number} {state}")

    async with watching(fleet) as watched:
        small = Needs(cpus=0.1)
        first = await fleet.submit(
            Spec("until [ -e /etc/go ]; do sleep 0.2; done; echo 1 >out", outputs=("out",), needs=small)
        )
        dispatcher = asyncio.create_task(fleet.jobs.dispatch())
        try:
            await reach(first, JobState.RUNNING)
            for machine in ("node2", "node1"):
                write(lab, tmp_path, b=machine)
                await fleet.reload()
                await reach(await fleet.submit(Spec(f"test $(uname -n) = {machine}", needs=small)), JobState.SUCCEEDED)
                lab.run("node1", ["touch", "/etc/go"])
                await reach(first, JobState.SUCCEEDED)
        finally:
            lab.run("node1", ["rm", "-f", "/etc/go"])
            dispatcher.cancel()
            await asyncio.gather(dispatcher, return_exceptions=True)


@pytest.mark.invariant
@pytest.mark.parametrize("machines", [{"c": "node1", "b": "node2"}, {"a": "node2", "b": "node1"}], ids=["new", "swap"])
async def test_a_job_runs_once_if_its_node_gets_another_name(lab: Lab, tmp_path: Path, machines) -> None:
    spec = Spec("until [ -e /etc/go ]; do sleep 0.2; done", where="a", needs=Needs(cpus=0.1))
    fleet = Fleet.open([write(lab, tmp_path, a="node1", b="node2")], Settings(thresholds=CALM))
    async with watching(fleet) as watched:
        number = await fleet.submit(spec)
        dispatcher = asyncio.create_task(fleet.jobs.dispatch())
        await watched.until(lambda: fleet.jobs.list()[0].state is JobState.RUNNING, 60, "running")
        await fleet.jobs.stop_dispatcher()
        await dispatcher
    lab.run("node1", ["touch", "/etc/go"])
    try:
        async with Fleet.open([write(lab, tmp_path, **machines)], Settings(thresholds=CALM)) as fleet:
            (job,) = await asyncio.wait_for(fleet.jobs.wait([JobId(number)]), 60)
    finally:
        lab.run("node1", ["rm", "-f", "/etc/go"])
    assert (job.state, job.attempt, machines[job.node]) == (JobState.SUCCEEDED, 1, "node1")


async def test_a_running_job_stays_and_new_inputs_follow_a_moved_node(lab: Lab, tmp_path: Path) -> None:
    fleet = Fleet.open([write(lab, tmp_path, a="node1")], Settings(thresholds=CALM))

    async def run(command: str, state: JobState) -> int:
        (script := tmp_path / "script").write_text(command)
        number = await fleet.submit(Spec("sh script", inputs=(Input(str(script), "script"),), needs=Needs(cpus=0.1)))
        await watched.until(lambda: fleet.jobs.list(numbers=[number])[0].state is state, 60, command)
        return number

    async with watching(fleet) as watched, fleet.hold_connections() as pool:
        dispatcher = asyncio.create_task(fleet.jobs.dispatch())
        try:
            first = await run("until [ -e /etc/go ]; do sleep 0.2; done", JobState.RUNNING)
            old = await pool.connect(fleet.nodes["a"])
            write(lab, tmp_path, a="node2")
            await fleet.reload()
            await run("test $(uname -n) = node2", JobState.SUCCEEDED)
            lab.run("node1", ["touch", "/etc/go"])
            await watched.until(lambda: fleet.jobs.list(numbers=[first])[0].state is JobState.SUCCEEDED, 60, "first")
            assert [job.attempt for job in fleet.jobs.list()] == [1, 1]
            assert await asyncio.wait_for(old.closed(), 60) is None
        finally:
            lab.run("node1", ["rm", "-f", "/etc/go"])
            dispatcher.cancel()
            await asyncio.gather(dispatcher, return_exceptions=True)
