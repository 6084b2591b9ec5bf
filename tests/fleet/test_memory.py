"""What checks and monitors pass on to each other, with simulated nodes.

`tests/servers/test_observers.py` mixes them at random.
"""

import asyncio
import json
import shutil
import time
from dataclasses import replace
from pathlib import Path
from types import SimpleNamespace

import asyncssh
import pytest

from gridtui import Fleet, sim
from gridtui._base import store
from gridtui.cli.formats import render
from gridtui.events import MessageLogged, NodeRebooted, VerdictChanged
from gridtui.fleet.check_state import CheckState
from gridtui.inventory.identity import find_origin
from gridtui.model import (
    CustomCheck,
    Layer,
    Mute,
    MuteKind,
    Node,
    Reach,
    Reading,
    Reason,
    ReasonPhase,
    State,
    Verdict,
    worst,
)
from gridtui.monitor import health, rejections
from gridtui.monitor.health import parse_thresholds
from gridtui.monitor.health.mutes import get_location
from gridtui.monitor.memory import FleetMemory, NodeMemory
from gridtui.monitor.posture_schedule import PostureDigest, get_store_path
from gridtui.monitor.reboots import Reboot, list_reboots
from gridtui.monitor.recorder import Recording
from gridtui.settings import NotifySettings, Settings
from gridtui.sim import probe_loop
from gridtui.sim.server import SimConnection
from gridtui.ssh.shared import InteractiveLoginError
from tests.monitor.fleets import QUICK
from tests.receivers import HttpReceiver
from tests.thresholds import CALM
from tests.waiting import async_until

NAME = "web01"
THRESHOLDS = CALM | {"disk": "90/95", "clock": {"warn": "-100:100", "crit": "-999:999"}, "flapping": "off"}


class Site:
    def __init__(self, simulation):
        self.files = simulation.folder
        self.machine = simulation.hosts[0].machine
        self.settings = Settings(intervals=replace(QUICK, slow=0.3), thresholds=THRESHOLDS)

    def open(self):
        return Fleet.open(self.files.inventory, self.settings)

    async def mail(self, **options):
        text = render("text", await self.open().check(damp=True, **options), changed=True)
        return [" ".join(line.split()) for line in text.splitlines()[1:]]

    async def monitor(self):
        """Run a monitor until it has seen the node, and return its verdict and what it added to the log."""
        async with self.open() as fleet:
            assert not fleet.status(NAME).verdict.known
            await async_until(lambda: fleet.status(NAME).sample and fleet.monitor.watch(NAME).is_complete)
            rows = [event for event in fleet.monitor.bus.log if hasattr(event, "time")]
            return fleet.status(NAME).verdict, rows


@pytest.fixture
async def site(tmp_path, monkeypatch):
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path))
    async with sim.serve(1, tmp_path / "sim", calm=True) as simulation:
        yield Site(simulation)


@pytest.mark.parametrize("workers", [1, pytest.param(2, marks=pytest.mark.slow)])
async def test_a_monitor_continues_where_others_have_stopped(site, workers, monkeypatch):
    monkeypatch.setattr("gridtui.monitor.monitor.choose_worker_count", lambda *_: workers)
    assert (await site.monitor())[1] == []
    site.machine.full = True
    first, (_, change) = await site.monitor()
    assert (change.before.state, change.after.state) == (State.OK, State.CRITICAL)
    assert (await site.open().check(NAME)).nodes[0].verdict.problem_since == first.problem_since
    second, (absence,) = await site.monitor()
    assert (second.since, second.problem_since) == (first.since, first.problem_since)
    assert "nobody watched for " in absence.text
    site.machine.full = False
    site.machine.boot(time.time())
    verdict, rows = await site.monitor()
    assert (verdict.state, list(map(type, rows))) == (State.OK, [MessageLogged, VerdictChanged, NodeRebooted])
    assert len((await site.monitor())[1]) == 1
    assert [line.split()[:2] for line in await site.mail()] == [["rebooted", NAME]]
    assert await site.mail() == []


async def test_a_monitor_knows_what_a_check_saw_writable(site, monkeypatch):
    monkeypatch.setitem(probe_loop.SECTIONS, "faults.mounts", lambda _: "8:1 ext4 rw /data\n")
    assert await site.mail() == []
    monkeypatch.setitem(probe_loop.SECTIONS, "faults.mounts", lambda _: "8:1 ext4 ro /data\nro  8:1\n")
    assert [reason.key for reason in (await site.monitor())[0].reasons] == ["fs.readonly:/data"]


async def test_a_start_does_not_confirm_a_peak_that_the_user_ignores(site):
    site.settings = replace(site.settings, thresholds=THRESHOLDS | {"disk": {"raise_after": 500}})
    await site.mail()
    site.machine.full = True
    assert (await site.monitor())[0].state is State.OK


@pytest.mark.parametrize("thresholds", [{}, {"warn": parse_thresholds(["disk=1"], "--warn")}])
@pytest.mark.parametrize("disks", ["-F-", "-FF-F--"])
async def test_the_history_has_the_state_that_each_plain_check_has_seen(site, disks, thresholds):
    for disk in disks:
        site.machine.full = disk == "F"
        await site.open().check(**thresholds)
        with Recording.open(site.open().recording) as recording:
            _, (verdict, _) = recording.states([NAME], 0, time.time())[NAME][-1]
        assert verdict.state is (State.CRITICAL if disk == "F" else State.OK)


async def test_cron_reports_and_records_what_other_checks_saw_first(site):
    await site.mail()
    site.machine.full = True
    site.machine.clock = 500
    site.machine.boot(time.time())
    assert [len((await site.open().check()).reboots) for _ in range(2)] == [1, 0]
    problems, reboot = await site.mail()
    assert "% full" in problems and "clock" in problems and reboot.startswith("rebooted web01 booted on ")
    site.machine.full = False
    assert await site.mail() == []
    (line,) = await site.mail()
    remaining, _, ended = line.partition("; resolved: ")
    assert remaining.startswith("WARNING web01 ") and "clock" in remaining and ended.endswith("% full")
    with Recording.open(site.open().recording) as recording:
        assert list(map(type, recording.newest(time.time(), 9))) == [NodeRebooted, VerdictChanged, VerdictChanged]


async def test_turning_a_rule_off_is_no_repair(site):
    site.machine.full = True
    assert await site.mail()
    site.settings = replace(site.settings, thresholds=CALM)
    assert (await site.mail())[0].startswith("OK web01 no longer measured: ")


def test_a_check_that_turns_from_unknown_to_critical_is_never_a_warning():
    rules = health.rules_for(Node("a", "a", checks=(CustomCheck("app", "true"),)), Settings())
    state = health.HealthState.blank("a")
    seen = []
    for now, status in enumerate((3, 2, 2), 1):
        parts = {"readings": {"check": {"app": Reading(status)}}}
        state = health.evaluate(state, health.Observation(Reach(now), {"check": status}, parts, now), rules)
        seen.append(state.verdict.state)
    assert seen == [State.UNKNOWN, State.UNKNOWN, State.CRITICAL]


async def test_thresholds_of_one_check_stay_out_of_the_memory(site):
    assert len(await site.mail(warn=parse_thresholds(["disk=1"], "--warn"))) == 1
    verdict, rows = await site.monitor()
    assert (verdict.state, len(rows)) == (State.OK, 1)
    assert await site.mail(warn=parse_thresholds(["disk=1"], "--warn")) == []


async def test_a_monitor_applies_the_posture_rules_of_a_check(site):
    digest = PostureDigest(0, time.time(), 80, worse=("port 23 is open",))
    get_store_path([site.files.inventory]).write_text(json.dumps({"nodes": {NAME: {"brief": digest.to_json()}}}))
    watched = (await site.monitor())[0]
    checked = (await site.open().check(keep=False)).nodes[0].verdict
    assert watched.reasons == checked.reasons and "port 23" in watched.reasons[0].text


async def test_a_rejected_login_pauses_only_unattended_checks(site, monkeypatch):
    attempts = []
    key = site.files.identity.read_bytes()
    monkeypatch.setenv("GRIDTUI_SERVICE", "cron")
    monkeypatch.setattr(SimConnection, "begin_auth", lambda self, _: attempts.append(1) or True)
    await site.mail()
    site.files.identity.write_bytes(asyncssh.generate_private_key("ssh-ed25519").export_private_key())
    attempts.clear()
    assert [bool(await site.mail()) for _ in range(5)] == [False, True, False, False, False]
    error = (await site.open().check(damp=True)).nodes[0].reach.error
    assert "not tried again until" in error and "repeat its --install" in error
    assert len(attempts) == 2
    await site.open().check()
    assert len(attempts) == 3
    monkeypatch.setattr(rejections, "PAUSES", (0, 0, 999))
    assert (await site.mail(), await site.mail(), len(attempts)) == ([], [], 4)
    site.files.identity.write_bytes(key)
    assert (await site.mail())[0].startswith("OK web01 resolved: down: ")


@pytest.mark.parametrize(
    ("kind", "until", "clean", "is_muted"),
    [
        (MuteKind.REBOOTING, 30, True, True),
        (MuteKind.REBOOTING, 30, False, False),
        (MuteKind.SILENCED, 30, False, True),
        (MuteKind.SILENCED, 15, True, False),
        (MuteKind.ASLEEP, None, None, True),
        (MuteKind.ACKNOWLEDGED, None, True, False),
    ],
)
def test_which_mutes_cover_a_reboot(kind, until, clean, is_muted):
    nodes = [(Verdict("a", State.OK, 0), [Reboot("a", "id", 20, 99, clean)])]
    mutes = SimpleNamespace(get_applicable=lambda name: [Mute(kind, name, 10, until)])
    assert list_reboots(nodes, mutes)[0].is_muted is is_muted


def test_a_monitors_later_sample_does_not_erase_a_failed_check(tmp_path, monkeypatch):
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path))
    nodes = {"a": Node("a", "192.0.2.1")}
    now = time.time() - 10

    def save(seconds, reasons=(), connected_at=None):
        state = health.HealthState(Verdict("a", State.OK, now, reasons=reasons), now + seconds)
        FleetMemory(["a"], pytest.fail).save(nodes, {"a": NodeMemory(state, connected_at=connected_at)})
        stored = FleetMemory(["a"], pytest.fail)
        stored.load()
        return stored.failed_checks

    assert save(2, connected_at=0.0) == {}
    assert save(1, (Reason("check", State.CRITICAL, "refused", now, soft=True, object="db"),)) == {"a": now + 1}
    assert save(3, connected_at=0.0) == {"a": now + 1}
    assert save(4) == {}


@pytest.mark.parametrize("where", ["", "here"])
@pytest.mark.parametrize(
    "path", sorted(Path(__file__).parents[1].glob("compat/*/check.json")), ids=lambda path: path.parent.name
)
async def test_a_check_of_a_release_continues(path, where, tmp_path, monkeypatch):
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path))
    (tmp_path / "hosts.yaml").write_text("all: {hosts: {here: {ansible_connection: local}}}")
    fleet = Fleet.open(tmp_path / "hosts.yaml", Settings(thresholds=CALM | {"uptime": {"warn": 1}}))
    shutil.copy(path, CheckState.locate(fleet.access.identify_check(where)))
    stored = json.loads(path.read_text())["nodes"]["here"]
    report = await fleet.check(where, damp=True)
    assert not report.nodes[0].changed
    assert report.nodes[0].verdict.problem_since == min(stored["memory"]["since"], report.time)
    assert len(report.reboots) == ("commands" in stored.get("counters", {}))


@pytest.mark.parametrize(("rule", "is_reported"), [("check", False), ("reach", False), ("load", True)])
def test_a_recovery_waits_for_an_unconfirmed_fault_but_not_for_a_peak(rule, is_reported):
    stored = CheckState(None)
    stored.announce(Verdict("a", State.WARNING, 0, reasons=(Reason("mem", State.WARNING, "full", 0),)))
    _, endings = stored.announce(Verdict("a", State.OK, 0, reasons=(Reason(rule, State.CRITICAL, "", 0, soft=True),)))
    assert bool(endings) is is_reported


@pytest.mark.parametrize(("measured", "ending"), [(["check.web.cert_days"], "resolved"), ([], "no longer measured")])
def test_a_value_that_is_measured_again_ends_as_resolved(measured, ending):
    stored = CheckState(None)
    expiring = Reason("check.web.cert_days", State.WARNING, "expires soon", 0)
    for reason in (expiring, replace(expiring, phase=ReasonPhase.UNMEASURED)):
        stored.announce(Verdict("a", State.WARNING, 0, reasons=(reason,)))
    _, endings = stored.announce(Verdict("a", State.OK, 0), measured=measured)
    assert endings == {expiring.key: f"{ending}: expires soon"}


def test_a_flapping_node_hides_no_new_problem():
    stored = CheckState(None)

    def announce(flapping, **problems):
        problems |= {"flapping": State.WARNING} if flapping else {}
        reasons = tuple(Reason(rule, state, rule, 0) for rule, state in problems.items())
        return stored.announce(Verdict("a", worst(*problems.values()), 0, reasons=reasons, flapping=flapping))

    assert announce(True) == (True, {})
    states = State.WARNING, None, State.WARNING, State.CRITICAL, State.WARNING, State.CRITICAL, None
    seen = [announce(True, **{"disk": state} if state else {}) for state in states]
    assert seen == [(at in (0, 3), {}) for at in range(7)]
    assert announce(False) == (False, {"flapping": "resolved: flapping", "disk": "resolved: disk"})


async def test_each_regression_is_announced_at_once_and_its_end_is_no_repair(site):
    async def mail_after_report(*worse):
        digest = PostureDigest(due=0, time=time.time(), score=50, worse=worse)
        store.write_json(
            get_store_path(find_origin(site.open().inventory)), {"nodes": {NAME: {"brief": digest.to_json()}}}
        )
        return await site.mail()

    assert await mail_after_report() == []
    assert await mail_after_report("tcp *:80 opened") == ["WARNING web01 posture got worse: tcp *:80 opened"]
    assert await site.mail() == []
    assert await mail_after_report("no firewall") == [
        "WARNING web01 posture got worse: no firewall; no longer new: posture got worse: tcp *:80 opened"
    ]
    assert await mail_after_report() == ["OK web01 no longer new: posture got worse: no firewall"]


@pytest.fixture
def receiver(site, monkeypatch, tmp_path):
    """Gets the notifications. Monitors save and notify many times per second."""
    for constant in ("memory_sync.POLL_INTERVAL", "notify.live.POLL_INTERVAL", "notify.live.SETTLE_TIME"):
        monkeypatch.setattr(f"gridtui.monitor.{constant}", 0.05)
    monkeypatch.setattr("gridtui.monitor.notify.live.WARM_UP", 0)
    monkeypatch.setattr("gridtui.monitor.memory_sync.IDLE_POLLS", 1)

    with HttpReceiver() as receiver:
        (tmp_path / "notify.conf").write_text(receiver.url)
        site.settings = replace(site.settings, notify=NotifySettings(str(tmp_path / "notify.conf"), limit=100))
        yield receiver


def open_dashboard(site):
    dashboard = site.open()
    dashboard.live.notifies = True
    return dashboard


async def check_between_saves(site, times):
    states = []
    for _ in range(times):
        await asyncio.sleep(0.5)
        states.append((await site.open().check(damp=True)).state)
    return states


@pytest.mark.slow
async def test_an_old_connection_does_not_hide_that_logins_fail(site, monkeypatch, receiver):
    async with open_dashboard(site) as dashboard:
        await async_until(lambda: dashboard.status(NAME).sample)
        with monkeypatch.context() as patch:
            patch.setattr(SimConnection, "connection_made", lambda _, connection: connection.abort())
            assert await check_between_saves(site, 4) == [State.OK, State.CRITICAL, State.CRITICAL, State.CRITICAL]
            await async_until(lambda: receiver.titles)
        assert receiver.titles == ["CRITICAL web01 (down)"]
        assert any("cannot log in" in getattr(event, "text", "") for event in dashboard.monitor.bus.log)

        assert (await check_between_saves(site, 2))[-1] is State.OK
        await async_until(lambda: len(receiver.titles) > 1)
    assert receiver.titles == ["CRITICAL web01 (down)", "RESOLVED web01 (down)"]


@pytest.mark.slow
async def test_logins_that_are_refused_before_a_scheduled_reboot_are_no_alarm(site, monkeypatch, receiver):
    def list_messages():
        log = dashboard.monitor.bus.log
        return [(event.text, event.alarm) for event in log if isinstance(event, MessageLogged) and event.node]

    def refuse_login(server, user):
        server._connection.set_authorized_keys(None)
        return True

    def report_schedule(machine):
        return f"due {reboot_at}000000 {int(time.time())} MODE=reboot\nok\n" if reboot_at else "ok\n"

    reboot_at = int(time.time()) + 200
    monkeypatch.setitem(probe_loop.SECTIONS, "reboot", report_schedule)
    async with open_dashboard(site) as dashboard:
        await async_until(lambda: dashboard.alerts.mutes())
        monkeypatch.setattr(SimConnection, "begin_auth", refuse_login)
        await check_between_saves(site, 3)
        await async_until(list_messages)
        assert list_messages() == [("refuses new logins because of its planned reboot", False)]
        assert not receiver.titles

        reboot_at = None  # it is cancelled
        await async_until(lambda: not dashboard.alerts.mutes())
        await asyncio.sleep(0.5)
        assert len(list_messages()) == 1
        await check_between_saves(site, 2)
        await async_until(lambda: len(list_messages()) == 2)
        text, is_alarm = list_messages()[1]
        assert "cannot log in" in text and is_alarm


@pytest.mark.slow
async def test_a_dashboard_that_cannot_log_in_does_not_silence_checks(site, monkeypatch, receiver):
    async def reject_login(watcher):
        raise InteractiveLoginError("needs a password")

    monkeypatch.setattr("gridtui.monitor.watcher.NodeWatcher._connect", reject_login)
    monkeypatch.setattr("gridtui.monitor.watcher.PROBE_PAUSE", 0.05)
    async with open_dashboard(site):
        await async_until(lambda: receiver.titles)
        assert (await check_between_saves(site, 2))[-1] is State.OK
        await async_until(lambda: len(receiver.titles) > 1)
        site.machine.full = True
        assert await check_between_saves(site, 2) == [State.OK, State.CRITICAL]
        await async_until(lambda: len(receiver.titles) > 2)
    assert receiver.titles == ["CRITICAL web01 (down)", "RESOLVED web01 (down)", "CRITICAL web01 (disk /)"]


def test_a_failed_login_counts_although_a_monitor_has_saved_during_the_check(tmp_path, monkeypatch):
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path))
    node = Node("a", "a")
    rules = health.rules_for(node, Settings())
    now = time.time()
    memory = FleetMemory(["test"], on_error=pytest.fail)

    def observe(state, seconds_ago, failed=None):
        reach = Reach(now - seconds_ago, failed)
        return health.evaluate(state, health.Observation(reach, {"cpu": 1}, {}, reach.time), rules)

    healthy = observe(health.HealthState.blank("a"), 10)
    of_monitor = NodeMemory(observe(healthy, 4), connected_at=now - 10)
    FleetMemory(["test"], on_error=pytest.fail).save({"a": node}, {"a": of_monitor}, is_monitor=True)
    memory.save({"a": node}, {"a": NodeMemory(observe(healthy, 5, Layer.LOGIN))})

    assert observe(memory.recall(node).health, 0, Layer.LOGIN).verdict.state is State.CRITICAL


async def test_a_copy_with_fewer_nodes_does_not_make_cron_repeat_itself(tmp_path, monkeypatch):
    for variable in ("XDG_STATE_HOME", "XDG_CONFIG_HOME"):
        monkeypatch.setenv(variable, str(tmp_path))
    (tmp_path / "gridtui").mkdir()
    first = tmp_path / "hosts.yaml"
    copy = tmp_path / "gridtui/inventory.yaml"

    async def list_news(path, names):
        path.write_text(json.dumps({"all": {"hosts": {name: {"ansible_connection": "local"} for name in names}}}))
        report = await Fleet.open(path, Settings(thresholds=CALM | {"uptime": {"warn": 1}})).check(damp=True)
        return "".join(node.name for node in report.nodes if node.changed)

    steps = (first, "abc"), (copy, "ab"), (first, "abc"), (first, "ab"), (first, "abc")
    assert [await list_news(*step) for step in steps] == ["abc", "", "", "", "c"]


async def test_a_repair_does_not_read_as_acknowledged(site):
    site.machine.clock = 500
    await site.mail()
    fleet = site.open()
    mute = Mute(MuteKind.ACKNOWLEDGED, NAME, time.time(), rules=(("clock", State.WARNING),))
    fleet.alerts.store.add([replace(mute, place=get_location(fleet.nodes[NAME]))])
    for site.machine.full in (True, False):
        await site.mail()
        (line,) = await site.mail()
    assert line.startswith("acknowledged web01 resolved: ") and "% full; other problems acknowledged" in line
