"""Job engines in the dashboard: their nodes, their jobs and the form."""

from __future__ import annotations

import asyncio
from typing import Any

import pytest
from textual.pilot import Pilot

from gridtui.errors import EngineError
from gridtui.jobs.model import AttemptReport, EngineNode, JobId, Phase, Placement, SandboxLevel, Spec
from gridtui.settings import DashboardSettings, GuardSettings, JobSettings, Settings
from gridtui.tui.app import Dashboard
from gridtui.tui.jobs import nodes_screen
from gridtui.tui.jobs.job_screen import JobScreen
from gridtui.tui.jobs.nodes_screen import EngineListing, EngineNodesScreen, build_rows, format_totals
from gridtui.tui.node.screen import NodeScreen

from ..fakes.fleet import FakeFleet, mixed_fleet
from ..fakes.jobs import CLUSTERS
from ..screens import WIDE, make_dashboard, notifications, screen_text, until, wait_for_start
from .test_screens import agree, opened


def cluster_board(**settings: Any) -> tuple[FakeFleet, Dashboard]:
    fleet = mixed_fleet(38, ticks=1, settings=Settings(jobs=JobSettings(engine="slurm"), **settings))
    fleet.jobs.clusters = {**CLUSTERS}
    return fleet, make_dashboard(fleet)


def report_job(fleet: FakeFleet, engine: str, *steps: tuple[Phase, str, str]) -> None:
    queue = fleet.jobs.queue
    number = queue.submit(Spec("true", name="fit", engine_options={"qos": "long"}), now=fleet.now)
    (order,) = queue.dispatch.place([Placement(JobId(number), "", SandboxLevel.PLAIN)], fleet.now, engine)
    for phase, node, why in steps:
        queue.dispatch.apply_reports(
            [AttemptReport(order.key, phase, node, why=why, engine_id="41_7")], fleet.now, engine
        )


async def shows(pilot: Pilot[int], app: Dashboard, *texts: str) -> None:
    await until(pilot, lambda: all(one in " ".join(screen_text(app).split()) for one in texts))


async def open_nodes(pilot: Pilot[int], app: Dashboard) -> EngineNodesScreen:
    await wait_for_start(app, pilot)
    await shows(pilot, app, "N cluster")
    await pilot.press("N")
    await shows(pilot, app, "nodes 5 ")
    assert isinstance(app.screen, EngineNodesScreen)
    await pilot.press("home")
    return app.screen


async def test_nodes_are_listed_filtered_and_opened() -> None:
    fleet, app = cluster_board()
    report_job(fleet, "kubernetes", (Phase.RUNNING, "pool-a-9", ""))
    async with app.run_test(size=WIDE) as pilot:
        screen = await open_nodes(pilot, app)
        await shows(pilot, app, "pool-a-9 kubernetes ● Ready 1 11.5/16", "?/16", "2/8 GPUs free", "our jobs: 1")
        await pilot.press("enter")
        await shows(pilot, app, "Jobs on pool-a-9")
        await pilot.press("enter")
        await until(pilot, lambda: isinstance(app.screen, JobScreen))
        await pilot.press("escape", "slash", *"fan", "enter")
        await until(pilot, lambda: [row.node.name for row in screen.table.rows] == ["web07"])
        await pilot.press("enter")
        await until(pilot, lambda: isinstance(app.screen, NodeScreen) and app.screen.node == "web07")


async def test_engines_fail_independently(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(nodes_screen, "MAX_INTERVAL", 0.0)
    fleet, app = cluster_board()
    fleet.jobs.clusters["htcondor"] = None
    async with app.run_test(size=WIDE) as pilot:
        screen = await open_nodes(pilot, app)
        fleet.jobs.clusters["slurm"] = EngineError("cannot reach slurmctld")
        await shows(pilot, app, "cannot reach slurmctld", "stale: idle", "3 stale", "● Ready", "asking htcondor")
        fleet.jobs.clusters["slurm"] = CLUSTERS["slurm"][:1]
        await until(pilot, lambda: len(screen.rows) == 3 and "slurmctld" not in screen_text(app))


@pytest.mark.quick
async def test_drains_are_confirmed_and_forwarded() -> None:
    fleet, app = cluster_board()
    async with app.run_test(size=WIDE) as pilot:
        screen = await open_nodes(pilot, app)
        assert "for all users" in await agree(pilot, app, "D", "n") and not fleet.jobs.forwarded
        fleet.jobs.drain_refusals = {"pool-a-9": "forbidden"}
        await agree(pilot, app, "D")
        await shows(pilot, app, "pool-a-9: drained only in this queue: forbidden")
        await until(pilot, lambda: screen.rows[0].closed == "drained: from the dashboard")
        fleet.jobs.drain_refusals = {}
        await agree(pilot, app, "D")
        await until(pilot, lambda: fleet.jobs.forwarded == [(["pool-a-9"], True), (["pool-a-9"], False)])


async def test_a_late_refusal_reaches_the_user_on_another_screen(monkeypatch: pytest.MonkeyPatch) -> None:
    fleet, app = cluster_board()
    answer = asyncio.Future[dict[str, str]]()
    monkeypatch.setattr(fleet.jobs, "forward_drain", lambda *_: answer)
    async with app.run_test(size=WIDE) as pilot:
        screen = await open_nodes(pilot, app)
        await agree(pilot, app, "D")
        await pilot.press("escape", "J")
        await until(pilot, lambda: not screen.is_attached)
        answer.set_result({"pool-a-9": "forbidden"})
        await until(pilot, lambda: "forbidden" in str(notifications(app)))


@pytest.mark.invariant
async def test_read_only_mode_refuses_a_drain() -> None:
    fleet, app = cluster_board(guard=GuardSettings(read_only=True))
    async with app.run_test(size=WIDE) as pilot:
        await open_nodes(pilot, app)
        await pilot.press("D")
        await until(pilot, lambda: "read-only" in str(notifications(app)))
        assert not fleet.jobs.forwarded and not fleet.jobs.node_restrictions()


async def test_jobs_show_their_engine() -> None:
    fleet, app = cluster_board()
    report_job(fleet, "slurm", (Phase.RUNNING, "web01", ""), (Phase.WAITING, "", "PENDING Resources"))
    async with app.run_test(size=WIDE) as pilot:
        await opened(pilot, app, "PENDING Resources (slurm)")
        await pilot.press("enter")
        await shows(pilot, app, "Waiting for slurm: PENDING Resources", "slurm 41_7", "requeued by slurm", "qos=long")


async def test_the_form_passes_the_engine_and_shows_its_warning() -> None:
    fleet, app = cluster_board()
    fleet.jobs.clusters["slurm"] = EngineError("cannot check the job")
    async with app.run_test(size=WIDE) as pilot:
        await wait_for_start(app, pilot)
        app.commands.run(app.commands.parse("submit true"))
        await shows(pilot, app, "as configured; or slurm")
        await pilot.press("up", "up", "up", *"slurm", "enter")
        await until(pilot, lambda: isinstance(app.screen, JobScreen))
        assert fleet.jobs.queue.spec(1).engine == "slurm"
        await until(pilot, lambda: "cannot check the job" in str(notifications(app)))


@pytest.mark.parametrize(
    "settings",
    [DashboardSettings(keys={"submit": "N"}), DashboardSettings(commands={"net": {"command": "ip a", "key": "N"}})],
)
def test_the_key_yields_to_configured_keys(settings: DashboardSettings) -> None:
    assert Dashboard(FakeFleet(1, settings=Settings(dashboard=settings))).keys["nodes"] == "none"


def test_a_machine_in_two_engines_counts_once() -> None:
    free = {"slurm": 2, "ssh": 7}
    listings = {name: EngineListing([EngineNode(name, "a", "", cpus=8, free_cpus=free[name])]) for name in free}
    assert format_totals(build_rows(listings, {}, {})) == [(("2/8", "text"), (" CPUs free", "dim"))]
