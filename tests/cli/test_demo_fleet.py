"""The demo's fleet without a dashboard: what it imitates, and how it protects the real machine."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from dataclasses import replace
from pathlib import Path

import pytest

from gridtui import sim
from gridtui.cli.demo.guard import LEFT_OUT, NEVER_IN_DEMO, THIS_MACHINE
from gridtui.cli.demo_fleet import open_demo
from gridtui.errors import UsageError
from gridtui.exec import Task
from gridtui.fleet.core import FleetCore
from gridtui.jobs.model import Spec
from gridtui.ops.files.access import WriteFile
from gridtui.ops.network.links import measure_links
from gridtui.ops.operation import Operation
from gridtui.ops.outcome import Status
from gridtui.ops.reboots import Reboot
from gridtui.ops.updates import RefreshUpdates
from gridtui.playbooks.model import PlaybookPlan
from gridtui.push import TransferOptions, TransferPlan
from gridtui.settings import Settings

BOTH = ["web01", THIS_MACHINE]


class User:
    """Answers every question in the same way."""

    def __init__(self, fleet: FleetCore, answer: bool) -> None:
        self.questions: list[str] = []
        self._answer = answer
        fleet.access.confirm = self._confirm

    async def _confirm(self, title, lines) -> bool:
        self.questions.append(title)
        return self._answer


@pytest.fixture
async def fleet(tmp_path: Path) -> AsyncIterator[FleetCore]:
    async with sim.serve(3, tmp_path / "nodes", with_local=True) as simulation:
        demo = open_demo(simulation.folder.inventory, Settings(), seed=0)
        try:
            async with demo.access.hold_connections():
                yield demo
        finally:
            await demo.close()


def plan_playbook(fleet: FleetCore, name: str, **options) -> PlaybookPlan:
    return PlaybookPlan((fleet.queries.playbooks().find(name),), **options)


async def test_a_command_for_all_nodes_leaves_the_real_one_out(fleet: FleetCore, tmp_path: Path) -> None:
    user = User(fleet, answer=True)
    file = tmp_path / "touched"
    results = await fleet.changes.exec(f"mkdir -p {tmp_path}; touch {file}")
    assert [name for name, result in results.items() if not result.ok] == [THIS_MACHINE]
    assert results[THIS_MACHINE].error == LEFT_OUT
    assert not file.exists()
    assert user.questions == []


@pytest.mark.parametrize("answer", [False, True])
async def test_a_command_for_the_real_node_alone_needs_a_yes(fleet: FleetCore, tmp_path: Path, answer: bool) -> None:
    user = User(fleet, answer)
    file = tmp_path / "touched"
    await asyncio.gather(fleet.changes.exec(f"touch {file}", names=[THIS_MACHINE]), return_exceptions=True)
    assert file.exists() is answer
    assert user.questions == ["Do this on the real this-machine?"]


async def test_every_other_route_to_the_real_node_asks(fleet: FleetCore, tmp_path: Path) -> None:
    class NewOperation(Operation[None]):
        name = "new"
        changes = True

    file = tmp_path / "file"
    file.write_text("old")
    content = await fleet.files.read(THIS_MACHINE, str(file), None)
    playbook = tmp_path / "own.yml"
    playbook.write_text("- hosts: all\n  gather_facts: false\n  tasks: []\n")
    real = [THIS_MACHINE]
    routes = [
        lambda: fleet.changes.push(TransferPlan((str(file),), str(tmp_path / "copy")), names=real),
        lambda: fleet.changes.playbook(plan_playbook(fleet, str(playbook)), names=real),
        lambda: fleet.operations.run(WriteFile(content, b"new"), real),
        lambda: fleet.operations.run(NewOperation(), real),
        lambda: asyncio.to_thread(fleet.changes.shell, THIS_MACHINE),
        lambda: fleet.gate.admit_local("true"),
    ]
    user = User(fleet, answer=False)
    for route in routes:
        with pytest.raises(UsageError, match="this-machine is real"):
            await route()
    assert len(user.questions) == len(routes)
    assert file.read_text() == "old"
    assert not (tmp_path / "copy").exists()


async def test_an_added_node_counts_as_real(fleet: FleetCore) -> None:
    added = replace(fleet.nodes["web01"], name="added", groups=())
    fleet.access.inventory = replace(fleet.inventory, nodes={**fleet.nodes, "added": added})
    with pytest.raises(UsageError, match="added is real"):  # nobody can be asked
        await fleet.changes.exec("true", names=["added"])


async def test_the_real_node_is_never_upgraded_or_rebooted(fleet: FleetCore) -> None:
    User(fleet, answer=False)
    warnings: list[str] = []
    fleet.access.on_warning = warnings.append
    assert await fleet.operations.run(RefreshUpdates(), [THIS_MACHINE]) == {}
    assert warnings == [f"this-machine: {NEVER_IN_DEMO}"]
    result = await fleet.changes.playbook(plan_playbook(fleet, "reboot"), names=[THIS_MACHINE])
    assert result.outcomes[THIS_MACHINE].error == NEVER_IN_DEMO


async def test_a_simulated_node_reboots(fleet: FleetCore) -> None:
    async with fleet:
        outcomes = await fleet.operations.run(Reboot(), ["web01"])
    assert outcomes["web01"].status is Status.CHANGED


async def test_a_simulated_node_whose_gpu_is_in_use_does_not_reboot(tmp_path: Path) -> None:
    async with sim.serve(24, tmp_path / "nodes") as simulation:
        fleet = open_demo(simulation.folder.inventory, Settings(), seed=0)
        async with fleet:
            outcomes = await fleet.operations.run(Reboot(), ["gpu01"])
    assert outcomes["gpu01"].status is Status.SKIPPED
    assert "research uses a GPU: train" in repr(outcomes["gpu01"])


async def test_jobs_stay_on_simulated_nodes(fleet: FleetCore) -> None:
    warnings: list[str] = []
    fleet.jobs.on_warning = warnings.append
    with pytest.raises(UsageError, match="no jobs on this-machine"):
        await fleet.jobs.submit(Spec("true", where=THIS_MACHINE))
    with pytest.raises(UsageError, match="does not simulate the files"):
        await fleet.jobs.submit(Spec("true", outputs=("*.png",)))
    for where in ("", "@simulated , this-machine"):
        number = await fleet.jobs.submit(Spec("true", where=where))
        stored = fleet.job_system.access.queue.spec(number)
        assert fleet.selector.select(stored.where) == ["db01", "gpu01", "web01"]
    assert warnings.count("the demo runs no jobs on this-machine, which is real") == 2


async def test_sudo_works(fleet: FleetCore) -> None:
    results = await fleet.changes.exec(Task("whoami", sudo=True), names=["web01"])
    assert (results["web01"].stdout, results["web01"].stderr) == (b"root\n", b"")
    content = await fleet.files.read("web01", "/etc/motd", None)
    outcomes = await fleet.operations.run(WriteFile(content, b"new\n", sudo=True), ["web01"])
    assert outcomes["web01"].ok


async def test_a_push_has_a_dry_run_and_arrives(fleet: FleetCore, tmp_path: Path) -> None:
    (tmp_path / "site").mkdir()
    (tmp_path / "site/a.txt").write_text("hello\n")
    plan = TransferPlan((str(tmp_path / "site"),), str(tmp_path / "www"))
    dry_plan = replace(plan, options=TransferOptions(dry_run=True))
    for step in (dry_plan, plan):
        results = await fleet.changes.push(step, names=BOTH)
        assert results["web01"].changes == ("<f+++++++++ site/a.txt",)
        assert results[THIS_MACHINE].error == LEFT_OUT
    assert (await fleet.changes.push(dry_plan, names=BOTH))["web01"].changes == ()
    assert (await fleet.files.read("web01", f"{tmp_path}/www/site/a.txt", None)).data == b"hello\n"
    assert not (tmp_path / "www").exists()


async def test_each_fix_of_the_posture_report_removes_its_finding(fleet: FleetCore) -> None:
    async def list_fixes() -> set[str]:
        reports = await fleet.queries.posture(names=["web01", "db01", "gpu01"])
        return {finding.playbook for report in reports.values() for finding in report.posture.findings}

    fixes = await list_fixes()
    assert fixes >= {"base", "firewall", "ssh", "updates"}
    runs = {}
    for name in ("base", "firewall", "ssh", "updates", "reboot"):
        await fleet.changes.playbook(plan_playbook(fleet, name, check=True), "@simulated")
        assert name in await list_fixes()
        runs[name] = await fleet.changes.playbook(plan_playbook(fleet, name), "@simulated")
    assert await list_fixes() == set()
    await fleet.changes.rollback_playbook(runs["firewall"].run)
    assert await list_fixes() == {"firewall"}
    with pytest.raises(UsageError, match="does not simulate the playbook slurm"):
        await fleet.changes.playbook(plan_playbook(fleet, "slurm"), "@simulated")


async def test_nodes_ping_each_other(fleet: FleetCore) -> None:
    links = await measure_links(fleet.access.pool, [fleet.nodes["web01"], fleet.nodes["db01"]])
    assert [(link.error, link.loss) for link in links] == [("", 0.0)] * 2
    assert 0.001 < links[0].avg < 0.01


async def test_a_forwarded_port_answers(fleet: FleetCore) -> None:
    forward = await fleet.forwards.add("web01", "80")
    reader, writer = await asyncio.open_connection("127.0.0.1", forward.local_port)
    writer.write(b"GET / HTTP/1.0\r\n\r\n")
    assert (await reader.read()).endswith(b"This is port 80 of web01, a simulated node.\n")
    writer.close()
