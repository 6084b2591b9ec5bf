"""The order of upgrades and reboots, and when they stop, on made-up nodes. tests/lab/test_week.py has real ones."""

import asyncio
import random
from dataclasses import replace
from functools import partial
from types import SimpleNamespace
from unittest.mock import AsyncMock, Mock

import pytest

from gridtui._base.store import ensure_state_dir
from gridtui.errors import Cause
from gridtui.exec import Stop
from gridtui.fleet import Fleet
from gridtui.fleet.upkeep import FleetUpkeep
from gridtui.model import Mute, MuteKind, Node
from gridtui.monitor.probes.packages import Packages
from gridtui.monitor.probes.updates import PackageUpdate, PendingUpdates
from gridtui.ops import boot_health, boot_services, reboots, updates, upgrades
from gridtui.ops.audit import AuditRecord
from gridtui.ops.handles import NodeHandle
from gridtui.ops.interruptions import Interruptions
from gridtui.ops.outcome import Outcome, Status
from gridtui.ops.reboots import Reboot, RebootNotes, RebootResult
from gridtui.ops.updates import NodeUpdates, Upgrade, UpgradePlan
from gridtui.ops.upgrade_results import UpgradeResult, _list_notes
from gridtui.settings import Settings

NAMES = [f"n{number}" for number in range(1, 10)]
APP = PackageUpdate("app", "1", "2")
DRIVER = PackageUpdate("driver", "1", "2")


class World:
    """Stands in for `Updater`, the checks and the playbook. n1 is the gateway of n2, and n3 that of n4."""

    def __init__(self, tmp_path, monkeypatch):
        monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path))
        (path := tmp_path / "hosts").write_text("n[1:9]\nn2 gridtui_parent=n1\nn4 ansible_ssh_common_args='-J n3'\n")
        self.fleet = Fleet.open([path], Settings())
        self.stop = Stop()
        self.pending = {name: [APP, DRIVER] for name in NAMES}
        self.last = {}
        self.units = {}
        self.down = set()
        self.failing = set()
        self.sickening = set()
        self.busy = set()
        self.services_after_boot = {}
        self.log = []
        for module in (updates, upgrades):
            monkeypatch.setattr(module, "Updater", self.create_updater)
        monkeypatch.setattr(upgrades, "SETTLE", ())
        monkeypatch.setattr(reboots, "POLL", 0.001)
        monkeypatch.setattr(boot_health, "SETTLE_AFTER_BOOT", 0)
        monkeypatch.setattr(boot_health, "RECHECK", 0)
        monkeypatch.setattr(FleetUpkeep, "list_problems", self.list_problems)
        monkeypatch.setattr(FleetUpkeep, "list_unhealthy", self.list_unhealthy)
        monkeypatch.setattr(boot_health, "list_containers", AsyncMock(return_value=set()))
        monkeypatch.setattr(boot_services, "STEADY_TIME", 0)
        monkeypatch.setattr(boot_services, "_list_services", self.list_services)
        monkeypatch.setattr(Reboot, "look_at", self.look_at)
        monkeypatch.setattr(Reboot, "_run_playbook", self.run_playbook)

    def create_updater(self, node):
        verbs = "list", "plan", "start", "wait"
        return SimpleNamespace(**{verb: partial(getattr(self, verb), node) for verb in verbs})

    async def list(self, node, refresh=False):
        pending = PendingUpdates(Packages("apt", 0, (), ""), tuple(self.pending[node.name]), True)
        if node.name in self.down:
            return NodeUpdates(node.name, Status.UNREACHABLE, "connection refused", cause=Cause.UNREACHABLE)
        return NodeUpdates(node.name, Status.OK, pending=pending, last=self.last.get(node.name))

    async def plan(self, node, before, *, security, drivers):
        return UpgradePlan(before, tuple(p for p in before.packages if drivers or p != DRIVER), ("driver",))

    async def start(self, node, plan, *, drivers, continues):
        self.log.append(("driver" if drivers else "upgrade", node.name))
        if node.name in self.failing:
            self.last[node.name] = Upgrade(0, "failed", "its script failed")
        else:
            self.pending[node.name].remove(package := DRIVER if drivers else APP)
            self.last[node.name] = Upgrade(0, "ok", changes=(APP, package), failed_units=self.units.get(node.name, ()))

    async def wait(self, node):
        return await self.list(node)

    async def list_problems(self, name, **_):
        return {"old": "known"} | ({"new": "sick"} if name in self.sickening and name in self.list_done() else {})

    async def list_unhealthy(self, names):
        return [name for name in names if name in self.down]

    async def look_at(self, node, **_):
        if node.name in self.busy:
            return Outcome(node.name, Status.SKIPPED, Cause.IN_USE, value=RebootNotes())
        return Outcome(node.name, Status.PLANNED, value=RebootNotes())

    async def list_services(self, node):
        running = boot_services.Service("app", is_running=True, is_restarting=False, is_stopped=False)
        changes = self.services_after_boot.get(node.name) if node.name in self.list_done("reboot") else None
        return [running._replace(is_running=False, **changes) if changes else running]

    async def run_playbook(self, node, notes, stop):
        self.log.append(("reboot", node.name))
        return Outcome(node.name, Status.CHANGED, value=notes)

    def list_done(self, verb=""):
        return [name for what, name in self.log if verb in what]

    def hooks(self, on_result=lambda result: None, answer=True):
        async def confirm(plans):
            return answer

        return {"confirm": confirm, "on_step": lambda *_: None, "on_result": on_result, "stop": self.stop}

    async def upgrade(self, hooks=None, dry_run=False, **options):
        operation = upgrades.InstallUpdates(**options)
        outcomes = await self.fleet.operations.run(operation, NAMES, dry_run=dry_run, **hooks or self.hooks())
        return {name: UpgradeResult.from_outcome(outcome) for name, outcome in outcomes.items()}

    async def reboot(self, names, hooks=None, dry_run=False, **options):
        outcomes = await self.fleet.operations.run(Reboot(**options), names, dry_run=dry_run, **hooks or self.hooks())
        return {name: RebootResult.from_outcome(outcome) for name, outcome in outcomes.items()}


@pytest.fixture
def world(tmp_path, monkeypatch):
    world = World(tmp_path, monkeypatch)
    yield world
    world.fleet.jobs.close()


@pytest.mark.parametrize("seed", range(8))
async def test_a_fault_stops_after_its_batch(world, seed):
    pick = random.Random(seed)
    (world.failing if seed % 2 else world.sickening).add(faulty := pick.choice(NAMES))
    world.busy = set(pick.sample(NAMES, 2))
    results = await world.upgrade(reboot=True, batches=("1", "2"))
    order = [name for name in NAMES if name not in ("n1", "n3")] + ["n1", "n3"]
    reached = order[: (order.index(faulty) + 1) // 2 * 2 + 1]
    assert world.list_done("upgrade") == reached
    earlier = reached[: max(0, len(reached) - 2)]
    assert world.list_done("driver") == world.list_done("reboot") == [n for n in earlier if n not in world.busy]
    statuses = dict.fromkeys(NAMES, "skipped") | dict.fromkeys(reached, "upgraded") | {faulty: "failed"}
    assert {name: result.status for name, result in results.items()} == statuses


async def test_a_node_that_is_not_rebooted_is_not_counted_as_ok(world):
    world.pending["n5"] = [DRIVER]
    world.busy = {"n5", "n6"}
    results = await world.upgrade(reboot=True)
    summaries = [results[name].summarize() for name in ("n5", "n6", "n7")]
    assert summaries == ["not rebooted", "upgraded but not rebooted", "upgraded"]


async def test_the_next_run_starts_with_the_node_that_failed(world):
    world.failing = {"n6"}
    await world.upgrade()
    world.log.clear()
    await world.upgrade()
    assert world.log == [("upgrade", "n6")]


@pytest.mark.parametrize("pending", [[], [APP], [DRIVER]])
async def test_a_service_that_is_still_down_stops_each_run(world, pending):
    world.pending["n6"] = list(pending)
    world.units["n6"] = ("web.service",)
    world.last["n6"] = Upgrade(0, "ok", failed_units=("web.service",))
    for _ in range(2):
        results = await world.upgrade(reboot=True)
        assert "web.service" in results["n6"].error and set(world.list_done()) <= {"n6"}


@pytest.mark.parametrize("is_interrupted", [False, True])
async def test_only_a_node_that_its_upgrade_has_cut_off_stops_the_next_runs(world, is_interrupted, monkeypatch):
    async def interrupt(node):
        world.stop.ask()
        await asyncio.Event().wait()

    world.sickening = {"n2"}
    world.down = {"n9"}
    with monkeypatch.context() as patch:
        if is_interrupted:
            patch.setattr(world, "wait", interrupt)
        await world.upgrade()
    world.stop = Stop()
    world.down.add("n2")
    for _ in range(2):
        assert "its last upgrade" in (await world.upgrade())["n2"].error and world.list_done() == ["n2"]
    world.down.remove("n2")
    await world.upgrade(dry_run=True, refresh=True)
    world.down.add("n2")  # seen in between, so it is merely switched off
    await world.upgrade()
    assert len(world.list_done()) == 8


async def test_nothing_starts_in_a_dry_run_when_declined_or_after_a_stop(world):
    await world.upgrade(dry_run=True)
    declined = await world.upgrade(world.hooks(answer=False))
    assert {result.describe() for result in declined.values()} == {"skipped: declined"} and not world.log
    await world.upgrade(world.hooks(lambda result: world.stop.count or world.stop.ask()))
    assert world.log == [("upgrade", "n2")]


async def test_the_reboot_of_a_parent_names_the_nodes_behind_it():
    nodes = {"host": Node("host", "host"), "guest": Node("guest", "guest", parent="host")}
    handle = SimpleNamespace(name="host", entry=nodes["host"], inventory=nodes, list_claims=AsyncMock(return_value=()))
    handle.run = AsyncMock(return_value=SimpleNamespace(cause=None, stdout=b""))
    plan = RebootResult.from_outcome(await Reboot().look_at(handle))
    assert "it is the parent of guest" in plan.describe()


async def test_a_parent_is_spared_with_a_node_behind_it(world):
    world.busy = {"n2", "n4"}
    for dry_run in (True, False):
        results = await world.reboot(["n1", "n2", "n3", "n4"], dry_run=dry_run)
        assert results["n1"].describe() == "in use: n2 behind it"
    await world.upgrade(reboot=True)
    assert not {"n1", "n2"} & set(world.list_done("reboot"))


async def test_a_parents_reboot_names_the_nodes_that_are_not_back(world):
    assert (await world.reboot(["n1"]))["n1"].describe() == "rebooted"
    world.down = {"n2"}
    assert (await world.reboot(["n1"]))["n1"].describe() == "rebooted; not back yet, or unhealthy, behind it: n2"


async def test_a_busy_node_holds_up_only_its_gateway(world):
    def on_result(result):
        if len(world.log) == 7:
            world.busy.clear()

    world.busy = {"n4"}
    await asyncio.wait_for(world.reboot(NAMES, world.hooks(on_result), when_free=True), 20)
    done = world.list_done()
    assert done[-2:] == ["n4", "n3"] and done.index("n2") < done.index("n1") and sorted(done) == NAMES


@pytest.mark.parametrize(
    ("options", "claims_at_each_look", "outcome"),
    [
        ({}, ["ada"], "in use: ada"),
        ({"force": True}, ["ada"] * 9, "rebooted"),
        ({"when_free": True}, ["ada", "ada"], "rebooted"),
        ({"when_free": True}, ["", "ada", "ada"], "rebooted"),
    ],
)
async def test_a_claim_that_comes_after_the_plan_counts(world, monkeypatch, options, claims_at_each_look, outcome):
    claims = list(claims_at_each_look)

    async def list_claims(node):
        claim = claims.pop(0) if claims else ""
        assert not world.log, "the reboot has not waited"
        return (claim,) if claim else ()

    monkeypatch.setattr(NodeHandle, "list_claims", list_claims)
    results = await world.reboot(["n5"], **options)
    assert results["n5"].describe() == outcome
    assert not claims or options == {"force": True}
    assert world.list_done() == (["n5"] if outcome == "rebooted" else [])


async def test_a_new_problem_stops_the_reboots(world):
    world.busy = {"n2"}
    world.sickening = {"n5"}
    results = await world.reboot(NAMES)
    statuses = ["in-use", "rebooted", "failed", *["skipped"] * 4, "in-use", "skipped"]  # the eighth is n2's parent
    assert [result.status for result in results.values()] == statuses


async def test_a_reboot_that_fails_while_our_question_is_open_stops_ours(world):
    async def confirm(plans):
        world.sickening = {"n2"}
        await world.reboot(["n2"])
        return True

    results = await world.reboot(["n5"], world.hooks() | {"confirm": confirm})
    assert "n2 has had a problem since its reboot: sick" in results["n5"].error
    assert world.list_done() == ["n2"]


async def test_a_node_that_its_reboot_has_broken_stops_the_next_runs(world):
    world.sickening = {"n2"}
    await world.reboot(NAMES)
    results = await world.reboot(["n5"], when_free=True)
    assert "n2 has had a problem since its reboot: sick" in results["n5"].error and world.list_done() == ["n2"]
    world.sickening = set()
    await world.reboot(["n5"])
    world.sickening = {"n2"}  # it was healthy in between, so this has another cause
    await world.reboot(["n6"])
    assert world.list_done() == ["n2", "n5", "n6"]


async def test_another_reboot_must_repair_a_broken_node_unless_it_is_forced(world):
    world.sickening = {"n2"}
    await world.reboot(["n2"])
    assert (await world.reboot(["n2"]))["n2"].status == "failed"
    for name in ("n2", "n5"):
        plans = await world.reboot([name], force=True, dry_run=True)
        assert plans[name].describe() == "will reboot; n2 has had a problem since its reboot: sick"
    assert (await world.reboot(["n2"], force=True))["n2"].status == "rebooted"
    assert (await world.reboot(["n5"]))["n5"].status == "skipped"


@pytest.mark.parametrize(
    ("state", "problem", "fix"),
    [("is_stopped", "app is not running", "systemctl disable"), ("is_restarting", "app keeps restarting", "ack n2")],
)
async def test_a_lost_service_stops_this_run_and_the_next_ones(world, monkeypatch, state, problem, fix):
    monkeypatch.setattr(boot_health.restarts, "WINDOW", 0)
    world.services_after_boot = {"n2": {state: True}}
    for _ in ("the reboot", "a second one, which repairs nothing"):
        results = await world.reboot(["n2"])
        assert results["n2"].status == "failed" and problem in results["n2"].error
    refusal = (await world.reboot(["n5"]))["n5"].error
    assert problem in refusal and fix in refusal
    world.services_after_boot = {}
    assert (await world.reboot(["n5"]))["n5"].status == "rebooted"


async def test_the_next_run_completes_a_watch_that_was_interrupted(world, monkeypatch):
    def stop_while_watching(node, text):
        if text == "watching the services":
            world.stop.ask()

    results = await world.reboot(["n2"], world.hooks() | {"on_step": stop_while_watching})
    assert results["n2"].status == "failed"

    async def crash(node, seconds):
        assert (node.name, seconds) == ("n2", 15)
        world.sickening = {"n2"}

    young = boot_services.Service("app", is_running=True, is_restarting=False, is_stopped=False, age=5)
    monkeypatch.setattr(boot_services, "_list_services", AsyncMock(return_value=[young]))
    monkeypatch.setattr(boot_services, "STEADY_TIME", 20)
    monkeypatch.setattr(NodeHandle, "pause", crash)
    world.stop = Stop()
    assert "n2 has had a problem since its reboot: sick" in (await world.reboot(["n5"]))["n5"].error


async def test_the_plan_of_a_failed_node_promises_no_reboot(world):
    plan = (await world.upgrade(dry_run=True, reboot=True))["n5"]
    assert "reboots if needed" in _list_notes(plan, plan.plan)
    assert "reboots if needed" not in _list_notes(replace(plan, status="failed"), plan.plan)


@pytest.mark.parametrize("reboot", [False, True])
async def test_no_upgrade_begins_on_a_node_that_a_colleague_is_rebooting(world, monkeypatch, reboot):
    async def list_running_reboots():
        return [] if world.list_done() else [Mute(MuteKind.UNVERIFIED, "n2", 0, who="ada")]

    team = AsyncMock(list_running_reboots=list_running_reboots)
    team.list_failed_reboots.return_value = team.list_claims.return_value = ()
    monkeypatch.setattr(NodeHandle, "team", team)
    results = await world.upgrade(reboot=reboot)
    assert results["n2"].describe() == "skipped: ada is rebooting it; fix: repeat this afterwards"
    assert set(world.list_done()) == set(NAMES) - {"n2"}


async def test_a_forced_reboot_says_that_it_cannot_read_the_failed_ones(world):
    (ensure_state_dir() / "failed-reboots.json").mkdir()
    plans = await world.reboot(["n5"], dry_run=True, force=True)
    assert plans["n5"].describe().startswith("will reboot; earlier failed reboots are unknown: ")


async def test_the_plans_of_a_reboot_and_an_upgrade_name_the_watcher_and_a_colleagues_reboot(world, monkeypatch):
    team = Mock(list_failed_reboots=AsyncMock(return_value=[]))
    team.watcher.name = "n5"
    team.list_running_reboots = AsyncMock(return_value=[Mute(MuteKind.UNVERIFIED, "n1", 0, who="ada")])
    monkeypatch.setattr(NodeHandle, "team", team)
    reboot = (await world.reboot(["n5"], dry_run=True))["n5"]
    upgrade = (await world.upgrade(dry_run=True, reboot=True))["n5"]
    assert upgrade.reboot.warning == reboot.warning
    assert reboot.warning.startswith("it is the watcher: ")
    assert reboot.warning.endswith("; it waits for the reboot of n1 by ada")


@pytest.mark.parametrize(("has_failed", "status"), [(False, "rebooted"), (True, "skipped")])
async def test_of_two_reboots_that_begin_at_once_one_waits_for_the_others_outcome(
    world, monkeypatch, has_failed, status
):
    colleagues = Mute(MuteKind.UNVERIFIED, "n1", 0, who="ada")
    running = []
    failed = []

    async def announce(node, before):
        if team.announce_reboot.await_count == 1:
            running.append(colleagues)
        return Mute(MuteKind.UNVERIFIED, node.name, 1)

    def end_colleagues_reboot(node, text):
        if text == "waiting: ada is rebooting n1":
            world.log.append(("reboot", "n1"))
            running.clear()
            if has_failed:
                failed.append(colleagues)
                world.sickening = {"n1"}

    team = AsyncMock()
    team.announce_reboot.side_effect = announce
    team.list_running_reboots.return_value = running
    team.list_failed_reboots.return_value = failed
    team.list_claims.return_value = ()
    monkeypatch.setattr(NodeHandle, "team", team)
    monkeypatch.setattr(reboots, "TEAM_POLL", 0)
    results = await world.reboot(["n5"], world.hooks() | {"on_step": end_colleagues_reboot})
    assert results["n5"].status == status
    assert world.list_done("reboot") == (["n1"] if has_failed else ["n1", "n5"])
    assert team.forget_reboots.await_count == team.announce_reboot.await_count


async def test_an_upgrade_reboots_nothing_while_a_reboot_has_left_a_node_broken(world):
    world.sickening = {"n2"}
    await world.reboot(["n2"])
    world.pending = {name: [APP, DRIVER] if name == "n5" else [] for name in NAMES}
    results = await world.upgrade(reboot=True)
    assert "n2 has had a problem since its reboot: sick" in results["n5"].describe()
    assert world.log == [("reboot", "n2"), ("upgrade", "n5")]


@pytest.mark.parametrize(
    ("problem", "seconds", "status"),
    [
        ("check:web", 60, "rebooted"),
        ("check:web", 200, "failed"),
        ("units.restarts:web.service", 360, "rebooted"),
        ("units.restarts:web.service", 9000, "failed"),
    ],
)
async def test_a_reboot_waits_for_a_slow_service(world, monkeypatch, problem, seconds, status):
    now = 0
    steps = []

    async def list_problems(upkeep, name, **_):
        nonlocal now
        now += 10
        return {problem: "web is down"} if world.log and now < seconds else {}

    monkeypatch.setattr(boot_health, "SETTLE_AFTER_BOOT", 120)
    monkeypatch.setattr(boot_health, "time", SimpleNamespace(monotonic=lambda: now))
    monkeypatch.setattr(FleetUpkeep, "list_problems", list_problems)
    hooks = world.hooks() | {"on_step": lambda node, text: steps.append(text)}
    results = await world.reboot(["n5"], hooks)
    assert results["n5"].status == status
    assert "waiting up to" in steps[0] and "web is down" in steps[0]


@pytest.mark.parametrize("status", ["ok", "requested"])  # release 0.4 has logged the latter
async def test_a_node_that_was_put_to_sleep_is_not_cut_off(world, status):
    world.sickening = {"n2"}
    await world.upgrade()
    await world.fleet.audit.add([AuditRecord("sleep", "systemctl poweroff", {status: ["n2"]})], [])
    world.down = {"n2"}
    await world.upgrade()
    assert sorted(world.list_done()) == NAMES


def test_a_failed_upgrade_also_names_the_containers_that_it_has_ended():
    last = Upgrade(0, "failed", "its script failed", interruptions=Interruptions(stopped_containers=("db",)))
    report = NodeUpdates("n1", Status.OK, last=last)
    failure = upgrades._explain_failure(UpgradePlan(report), report, is_complete=True)
    assert failure == "its script failed; these containers have not come back: db"
