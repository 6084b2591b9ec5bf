"""The mute file (shared, damaged, locked, unwritable) and its effect on checks and a running fleet."""

from __future__ import annotations

import asyncio
import json
import time
from collections.abc import Mapping
from dataclasses import replace
from pathlib import Path

import pytest

from gridtui._base import store
from gridtui._base.store import files, spare
from gridtui.errors import StateError, UsageError
from gridtui.fleet import Fleet
from gridtui.fleet import check as checking
from gridtui.model import (
    CustomCheck,
    Layer,
    Mute,
    MuteKind,
    Node,
    PingMethod,
    Reach,
    Reading,
    Reason,
    ReasonPhase,
    RoundTrips,
    Sample,
    State,
    Unsupported,
    Verdict,
)
from gridtui.model.metrics import CERTIFICATE_DAYS
from gridtui.monitor import Examination, monitor
from gridtui.monitor.health import CheckReport, describe_mute, rules_for
from gridtui.monitor.health import mutes as rules
from gridtui.monitor.mutes import MuteStore
from gridtui.monitor.probes import reboot
from gridtui.monitor.reboots import Reboot, list_reboots
from gridtui.settings import GuardSettings, Settings, SshSettings

from .fleets import inventory_of, quick, watching

NOW = float(round(time.time()))
"""The real time, because old mutes are pruned."""
WEB = Node("web", "198.18.0.1")
DB = Node("db", "198.18.0.2", port=2222)
NODES = {"web": WEB, "db": DB}


@pytest.fixture(autouse=True)
def _state(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path))


@pytest.fixture
def file(tmp_path: Path) -> Path:
    return tmp_path / "gridtui" / "alerts.json"


def opened(nodes: Mapping[str, Node] = NODES) -> MuteStore:
    mutes = MuteStore(nodes)
    mutes.refresh()
    return mutes


def silenced(node: Node, now: float = NOW) -> Mute:
    return rules.create_mute(node, MuteKind.SILENCED, now, now + 3600, "ada", "fan")


def test_mutes_are_shared_through_the_file() -> None:
    one = opened()
    other = opened()
    assert one.names == set()
    one.add([silenced(WEB)])
    assert other.names == set()
    assert other.refresh()
    assert other.get("web") == one.get("web") == (silenced(WEB),)
    assert not other.refresh()
    other.add([silenced(DB)])
    assert one.refresh()
    assert one.names == {"web", "db"}
    assert [mute.node for mute in one.remove(["web", "stranger"])] == ["web"]
    assert opened().list_active(time.time()) == [silenced(DB)]


@pytest.mark.parametrize("kind", [MuteKind.SILENCED, MuteKind.MAINTENANCE])
def test_an_ended_mute_covers_only_earlier_reboots(kind):
    until = NOW + 36000 if kind is MuteKind.SILENCED else None
    opened().add([rules.create_mute(WEB, kind, NOW - 600, until, "", "")])
    assert (len(opened().remove(["web"])), opened().remove(["web"])) == (1, [])
    assert not any(rules.is_active(mute, now) for mute in opened().get("web") for now in (NOW - 60, time.time()))
    reboots = [Reboot("web", "", booted, booted, True) for booted in (NOW - 700, NOW - 60, time.time() + 1)]
    listed = list_reboots([(Verdict("web", State.OK, NOW), reboots)], opened())
    assert [reboot.is_muted for reboot in listed] == [False, True, False]


def open_with_rebooted_host(ended):
    """Return a store in which `web` runs on `guest`, and that on `host`, whose planned reboot has begun at `NOW`."""
    host = Node("host", "198.18.0.3")
    guest = Node("guest", "198.18.0.4", parent="host")
    mutes = opened({"host": host, "guest": guest, "web": replace(WEB, parent="guest"), "db": DB})
    mutes.add([replace(rules.create_mute(host, MuteKind.REBOOTING, NOW, NOW + 600, "ada", ""), ended=ended)])
    return mutes


@pytest.mark.parametrize(
    ("name", "rule", "began", "booted", "now", "is_covered"),
    [
        ("guest", "reach", 5, None, 10, True),  # it stops before its host
        ("guest", "reach", 5, 60, 179, True),
        ("guest", "reach", 5, 60, 181, False),  # it has had two minutes
        ("guest", "reach", 5, None, 601, False),  # the reboot is overdue
        ("guest", "reach", -5, None, 10, False),  # it was down before
        ("guest", "check", 70, 60, 100, True),
        ("guest", "disk", 70, 60, 100, False),
        ("web", "reach", 5, 60, 100, True),
        ("db", "reach", 5, 60, 100, False),
    ],
)
def test_a_planned_reboot_covers_the_nodes_behind_a_parent(name, rule, began, booted, now, is_covered):
    mutes = open_with_rebooted_host(ended=booted and NOW + booted)
    reason = Reason(rule, State.CRITICAL, "failed", NOW + began)
    verdict = mutes.apply(Verdict(name, State.CRITICAL, NOW + began, reasons=(reason,)), NOW + now)
    assert verdict.alert is not is_covered
    if is_covered:
        assert (verdict.mute.who, verdict.mute.why) == ("ada", "its parent host")
    assert [mute.node for mute in mutes.list_all()] == ["host"]


@pytest.mark.parametrize(("booted", "clean", "is_muted"), [(100, True, True), (100, False, False), (200, True, False)])
def test_a_guest_may_boot_with_its_host(booted, clean, is_muted):
    boot = Reboot("guest", "", NOW + booted, NOW + booted, clean)
    (listed,) = list_reboots([(Verdict("guest", State.OK, NOW), [boot])], open_with_rebooted_host(ended=NOW + 60))
    assert listed.is_muted is is_muted


def test_a_mute_replaces_one_of_the_same_kind() -> None:
    mutes = opened()
    mutes.add([silenced(WEB)])
    mutes.add([silenced(WEB, NOW + 60), rules.create_mute(WEB, MuteKind.MAINTENANCE, NOW, None, "ada", "")])
    assert [(mute.hush, mute.since) for mute in mutes.get("web")] == [
        (MuteKind.SILENCED, NOW + 60),
        (MuteKind.MAINTENANCE, NOW),
    ]
    assert [mute.hush for mute in mutes.remove(["web"], {MuteKind.SILENCED})] == [MuteKind.SILENCED]
    assert [mute.hush for mute in mutes.list_active(time.time())] == [MuteKind.MAINTENANCE]


def test_a_mute_ignores_a_namesake_at_another_address() -> None:
    opened().add([silenced(WEB), silenced(DB)])
    others = opened({"web": replace(WEB, address="203.0.113.9"), "db": replace(DB, port=22)})
    assert others.names == set()
    others.add([silenced(others.nodes["web"])])
    assert opened().names == {"web", "db"}, "and does not take theirs away"


@pytest.mark.parametrize("content", [b"", b"{", b"\xff\xfe", b"[" * 100_000, b"\x00" * 100])
def test_a_damaged_file_is_reported_once_and_moved_aside(file: Path, content: bytes) -> None:
    mutes = opened()
    mutes.add([silenced(WEB)])
    file.write_bytes(content)
    assert mutes.refresh()
    assert mutes.names == set()
    assert isinstance(mutes.error, StateError)
    mutes.error = None
    assert mutes.refresh(), "it is gone"
    assert not mutes.refresh()
    assert mutes.error is None
    mutes.add([silenced(DB)])
    assert opened().names == {"db"}
    assert file.with_name("alerts.json.damaged").exists()


@pytest.mark.parametrize(
    "document", [None, 7, [], {"schema": 1}, {"schema": 1, "mutes": [7, {}, {"hush": "silenced"}]}]
)
def test_invalid_content_gives_no_mutes(file: Path, document: object) -> None:
    file.parent.mkdir()
    file.write_text(json.dumps(document))
    mutes = opened()
    assert (mutes.names, mutes.error) == (set(), None)
    mutes.add([silenced(WEB)])
    assert opened().names == {"web"}


@pytest.mark.invariant
def test_a_newer_file_is_not_overwritten(file: Path) -> None:
    file.parent.mkdir()
    file.write_text(newer := json.dumps({"schema": 99, "mutes": []}))
    mutes = opened()
    with pytest.raises(StateError, match="newer"):
        mutes.add([silenced(WEB)])
    assert file.read_text() == newer
    assert mutes.names == {"web"}, "applies in this process"


def test_an_unstored_mute_applies_in_this_process(file: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    mutes = opened()
    mutes.add([silenced(DB)])
    before = file.read_bytes()

    def full(*_: object) -> None:
        raise StateError(f"{file} cannot be written: No space left on device", hint="free some space there")

    with monkeypatch.context() as patch:
        patch.setattr(files, "write", full)  # also for the spare copy
        with pytest.raises(StateError, match="only to this process"):
            mutes.add([silenced(WEB)])
    assert mutes.names == {"web", "db"}
    assert not mutes.refresh(), "the file is unchanged"
    assert mutes.names == {"web", "db"}
    assert file.read_bytes() == before


def test_mutes_begin_and_end_for_all_processes_on_a_full_disk(file: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    mutes = opened()
    other = opened()
    mutes.add([silenced(DB)])
    write = files.write

    def full(path: Path, *arguments) -> None:
        if path == file:
            raise StateError(f"{file} cannot be written: No space left on device")
        write(path, *arguments)

    with monkeypatch.context() as patch:
        patch.setattr(files, "write", full)
        mutes.add([silenced(WEB)])
        assert [mute.node for mute in mutes.remove(["db"])] == ["db"]
    assert other.refresh()
    assert [mute.node for mute in other.list_active(time.time())] == ["web"]
    assert spare.find_fault() == ""
    assert not spare.VitalFile("alerts").has_copy()
    assert [mute.node for mute in opened().list_active(time.time())] == ["web"]


def test_a_state_path_that_is_not_a_directory(tmp_path: Path) -> None:
    (tmp_path / "gridtui").write_text("")
    mutes = opened()
    assert (mutes.names, mutes.error) == (set(), None)
    mutes.add([silenced(WEB)])
    assert mutes.write_error
    assert opened().names == {"web"}


def test_waiting_for_the_lock_times_out(file: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("gridtui.monitor.mutes.LOCK_TIMEOUT", 0.05)
    mutes = opened()
    with store.lock("alerts"), pytest.raises(StateError, match="another run holds the lock"):
        mutes.add([silenced(WEB)])
    mutes.add([silenced(WEB)])
    assert opened().names == {"web"}


def test_the_file_is_for_its_owner_alone(file: Path) -> None:
    opened().add([silenced(WEB)])
    assert file.stat().st_mode & 0o777 == 0o600


def test_a_mute_records_the_user(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("SUDO_USER", "ada")
    (created,) = opened().build_mutes([WEB], MuteKind.MAINTENANCE, None, "fan\x1b[2J")
    assert (created.who, created.why, created.until) == ("ada", "fan·[2J", None)


@pytest.mark.parametrize("seconds", [None, 0.0, -5.0, 1e12, float("nan")])
def test_a_silence_has_an_end(seconds: float | None) -> None:
    with pytest.raises(UsageError):
        opened().build_mutes([WEB], MuteKind.SILENCED, seconds, "")


# ---- a check ----


class Runs:
    """A check a minute of one node, `web`."""

    def __init__(self) -> None:
        self.now = time.time()  # not NOW: acknowledgements use the current time
        self.mutes = opened()
        self.states = {}
        self.ended: dict[str, float] = {}

    def check(self, down: bool, mem: float = 10, damp: bool = True, layer: Layer = Layer.TCP) -> CheckReport:
        self.now += 60
        reach = Reach(self.now, layer, "refused") if down else Reach(self.now)
        sample = None if down else Sample("web", self.now, metrics={"mem": mem})
        exams: dict[str, Examination | None] = {"web": Examination(WEB, reach, RoundTrips(PingMethod.ICMP), sample)}
        settings = {"web": rules_for(WEB, Settings())}
        with checking.CheckState.open(["a"]) as stored:
            self.mutes.refresh()
            report = checking.build_report(
                self.now, exams, settings, {"web": None}, stored, self.mutes, damp, self.states
            )
            self.ended = stored.ended
            self.states = stored.states
        return report


@pytest.mark.parametrize(("is_planned", "state"), [(True, State.OK), (False, State.WARNING)])
def test_planned_reboots_are_no_flapping(is_planned, state):
    runs = Runs()
    runs.check(down=False)
    for _ in range(4):
        if is_planned:
            runs.mutes.add([rules.create_mute(WEB, MuteKind.REBOOTING, runs.now, runs.now + 90, "ada", "")])
        runs.check(down=True)
        report = runs.check(down=False)
    assert report.state is state


def schedule_reboot(runs, due_in):
    mute = rules.create_mute(WEB, MuteKind.REBOOTING, runs.now, runs.now + due_in + rules.REBOOT_TIMEOUT, "", "")
    runs.mutes.add([replace(mute, is_scheduled=True)])


def test_refused_logins_before_scheduled_reboots_are_no_flapping():
    runs = Runs()
    runs.check(down=False)
    for _ in range(4):
        schedule_reboot(runs, due_in=300)
        runs.check(down=True, layer=Layer.LOGIN)
        report = runs.check(down=False)
    assert report.state is State.OK


@pytest.mark.parametrize(
    ("is_acknowledged", "team_alerts", "state"),
    [(False, [], State.CRITICAL), (True, [], State.OK), (True, ["mem"], State.CRITICAL)],
)
def test_a_problem_stays_before_a_scheduled_reboot_unless_the_team_saw_its_end(is_acknowledged, team_alerts, state):
    runs = Runs()
    runs.mutes.team_alerts = {"web": team_alerts}
    (node,) = runs.check(down=False, mem=99.9).nodes
    if is_acknowledged:
        acknowledgement = rules.create_acknowledgement(WEB, node.verdict, runs.now, "bo", "")
        runs.mutes.add([replace(acknowledgement, ended=runs.now + 1)])
    schedule_reboot(runs, due_in=300)
    assert runs.check(down=True, damp=False, layer=Layer.LOGIN).state is state


def test_an_acknowledgement_lasts_until_recovery() -> None:
    runs = Runs()
    assert runs.check(down=True).state is State.CRITICAL
    report = runs.check(down=True)
    runs.mutes.add(runs.mutes.build_acknowledgements([WEB], {"web": report.nodes[0].verdict}, "fan"))
    report = runs.check(down=True)
    assert report.state is State.OK
    assert report.counts["acknowledged"] == 1
    assert report.nodes[0].down and report.nodes[0].verdict.state is State.CRITICAL
    assert not report.nodes[0].changed, "muting is no news"
    assert runs.ended == {}
    ended: list[bool] = []
    for _ in range(4):
        runs.check(down=False)
        ended.append(("web", "reach") in runs.ended)
        if runs.ended:
            runs.mutes.end(runs.ended)
    assert ended == [False, True, False, False], "two good runs in a row"
    for _ in range(2):
        report = runs.check(down=True)
    assert report.state is State.CRITICAL, "another time is another alert"


@pytest.mark.parametrize("problem", ["down", "mem"])
@pytest.mark.parametrize(("good_runs", "is_new"), [(1, False), (2, True), (3, True)])
def test_a_problem_that_returns_after_two_good_checks_is_new_at_once(problem, good_runs, is_new):
    def check(is_bad):
        return runs.check(down=is_bad and problem == "down", mem=99 if is_bad else 10, damp=False)

    runs = Runs()
    check(is_bad=True)
    runs.mutes.add(runs.mutes.build_acknowledgements([WEB], {"web": check(is_bad=True).nodes[0].verdict}, "fan"))
    for _ in range(good_runs):
        check(is_bad=False)
        runs.mutes.end(runs.ended)
    assert check(is_bad=True).nodes[0].verdict.alert is is_new


@pytest.mark.parametrize("is_shared", [False, True])
def test_a_machine_that_notices_an_outage_late_keeps_the_teams_acknowledgement(is_shared):
    runs = Runs()
    (mute,) = runs.mutes.build_acknowledgements([WEB], {"web": build_outage(Layer.TCP)}, "fan")
    runs.mutes.add([replace(mute, id="1", is_shared=is_shared)])
    runs.check(down=False)
    assert runs.check(down=True, damp=False).nodes[0].verdict.alert is not is_shared


@pytest.mark.parametrize("problem", ["down", "mem"])
@pytest.mark.parametrize("pause", [0, 3600])
def test_a_recovery_while_the_watcher_is_down_is_kept_for_the_team(problem, pause):
    runs = Runs()
    for _ in range(3):
        report = runs.check(down=problem == "down", mem=99)
    (mute,) = runs.mutes.build_acknowledgements([WEB], {"web": report.nodes[0].verdict}, "fan")
    runs.mutes.add([replace(mute, id="1", is_shared=True)])

    runs.now += pause
    for _ in range(2):
        runs.mutes = opened()  # each check is a new process
        runs.mutes.is_watcher_down = True
        runs.check(down=False)
        runs.mutes.end(runs.ended)
    assert [(mute.is_shared, mute.ended is not None) for mute in runs.mutes.get("web")] == [(False, True)]


@pytest.mark.parametrize(
    ("minutes", "alerts"),
    [
        ("sss-----------", ".............!"),
        ("sss---bbb-", ".........!"),
        ("su-", "..!"),
        ("l-", ".!"),
        ("sssss-", "......"),
        ("sssu-", "....!"),
        ("sssl-", "....!"),
        ("ssso-", "....!"),
    ],
    ids=["overdue", "back", "cancelled", "far ahead", "slow shutdown", "cancelled late", "postponed", "power-off"],
)
def test_a_scheduled_reboot_is_muted(minutes: str, alerts: str) -> None:
    """Each minute, the node has a reboot `s`oon or `l`ater, will go `o`ff, is `u`p, is down, or has `b`ooted."""
    fleet = Fleet(inventory_of(WEB), Settings())
    seen = ""
    for minute, state in enumerate(minutes):
        now = NOW + 60 * minute
        kind = "poweroff" if state == "o" else "reboot"
        due = f"due {NOW + (170 if state == 's' else 9000):.0f}000000 {now} MODE={kind}\n" * (state in "slo")
        parts = {"reboot": reboot.parse(f"{due}ok".encode())}
        metrics = {"uptime": 30 if state == "b" else 9999}
        reach = Reach(now, Layer.TCP, "refused") if state == "-" else Reach(now)
        sample = Sample("web", now, parts=parts, metrics=metrics) if reach.up else None
        exams = {"web": Examination(WEB, reach, RoundTrips(PingMethod.ICMP), sample)}
        settings = {"web": rules_for(WEB, Settings())}
        with checking.CheckState.open(["a"]) as stored:
            report = checking.conclude_check(
                fleet.access, fleet.alerts.store, now, exams, settings, stored, {}, (), False, True, pytest.fail, None
            )
        seen += "." if report.state is State.OK else "!"
    assert seen == alerts


@pytest.mark.parametrize(
    ("name", "rule", "layer", "began", "is_covered"),
    [
        ("host", "reach", Layer.LOGIN, 10, True),  # refused for the reboot, and not tried again yet
        ("guest", "reach", Layer.LOGIN, 10, True),
        ("host", "reach", Layer.ICMP, 10, False),  # it has died before its recovery was confirmed
        ("host", "reach", Layer.LOGIN, 125, False),
        ("guest", "reach", Layer.LOGIN, 125, False),
        ("guest", "reach", Layer.ICMP, 125, False),
        ("host", "check", None, 125, False),
        ("guest", "check", None, 125, False),
    ],
)
def test_a_cancelled_reboot_covers_only_the_logins_that_it_has_refused(name, rule, layer, began, is_covered):
    def measure(seconds, due_in):
        sample = Sample("host", NOW + seconds, parts={"reboot": reboot.Reboot(False, due_in=due_in)})
        mutes.add(mutes.find_reboots([sample], NOW + seconds))

    nodes = {"host": Node("host", "198.18.0.3"), "guest": Node("guest", "198.18.0.4", parent="host")}
    mutes = opened(nodes)
    measure(0, due_in=120)
    measure(60, due_in=None)

    mutes = opened(nodes)
    reason = Reason(rule, State.CRITICAL, "failed", NOW + began)
    verdict = mutes.apply(Verdict(name, State.CRITICAL, NOW + began, layer, (reason,)), NOW + 130)
    assert verdict.alert is not is_covered
    assert not mutes.is_rebooting(name, NOW + 130)
    if is_covered:
        assert describe_mute(verdict.mute).startswith("reboot cancelled")


def test_the_check_that_finds_a_reboot_cancelled_does_not_mute_a_failure_for_it():
    node = replace(WEB, checks=(CustomCheck("db", "true"),))
    fleet = Fleet(inventory_of(node), Settings())
    mutes = fleet.alerts.store
    mutes.add(mutes.find_reboots([Sample("web", NOW, parts={"reboot": reboot.Reboot(False, due_in=120)})], NOW))

    now = NOW + 130
    parts = {"reboot": reboot.Reboot(False), "readings": {"check": {"db": Reading(2.0, "refused")}}}
    sample = Sample("web", now, parts=parts, metrics={"uptime": 9999, "check": 2.0})
    exams = {"web": Examination(node, Reach(now), RoundTrips(PingMethod.ICMP), sample)}
    settings = {"web": rules_for(node, Settings())}
    with checking.CheckState.open(["a"]) as stored:
        report = checking.conclude_check(
            fleet.access, mutes, now, exams, settings, stored, {}, (), False, True, pytest.fail, None
        )
    assert report.state is State.CRITICAL


def test_a_reboot_stays_muted_if_its_time_comes_before_the_next_measurement():
    def measure(seconds):
        return Sample("web", NOW + seconds, parts={"reboot": reboot.Reboot(False, due_in=120 - seconds)})

    mutes = opened()
    mutes.add(mutes.find_reboots([measure(0)], NOW))
    assert len(mutes.get("web")) == 1
    assert mutes.find_reboots([measure(60)], NOW + 125) == []


@pytest.mark.parametrize("parts", [{}, {"reboot": Unsupported("not reported")}])
def test_a_reboot_that_cannot_be_measured_is_not_cancelled(parts):
    mutes = opened()
    mutes.add(mutes.find_reboots([Sample("web", NOW, parts={"reboot": reboot.Reboot(False, due_in=120)})], NOW))
    assert mutes.find_reboots([Sample("web", NOW + 125, parts=parts)], NOW + 125) == []


def test_a_late_sample_from_the_shutdown_does_not_cancel_a_reboot():
    mutes = opened()
    mutes.add(mutes.find_reboots([Sample("web", NOW, parts={"reboot": reboot.Reboot(False, due_in=120)})], NOW))
    late = Sample("web", NOW + 180, parts={"reboot": reboot.Reboot(False, due_in=-5)})
    assert mutes.find_reboots([late], NOW + 180) == []


def test_a_guest_that_boots_after_its_hosts_cancelled_reboot_is_reported():
    mutes = open_with_rebooted_host(ended=None)
    mutes.add([rules.mark_cancelled(mute, NOW + 60) for mute in mutes.get("host")])
    boot = Reboot("guest", "", NOW + 100, NOW + 100, clean=True)
    (listed,) = list_reboots([(Verdict("guest", State.OK, NOW), [boot])], mutes)
    assert not listed.is_muted


@pytest.mark.parametrize("is_known_at_once", [True, False])
@pytest.mark.parametrize(("clean", "is_planned"), [(True, True), (None, True), (False, False)])
def test_a_crash_is_not_the_scheduled_reboot(clean, is_planned, is_known_at_once):
    mutes = opened()
    mutes.add(mutes.find_reboots([Sample("web", NOW, parts={"reboot": reboot.Reboot(False, due_in=120)})], NOW))
    booted = Sample("web", NOW + 150, metrics={"uptime": 10})
    if not is_known_at_once:
        mutes.add(mutes.find_reboots([booted], NOW + 150))
    judged = replace(booted, parts={"reboots": [Reboot("web", "id", NOW + 140, NOW + 150, clean)]})
    mutes.add(mutes.find_reboots([judged], NOW + 152))
    (mute,) = mutes.get("web")
    assert rules.is_active(mute, NOW + 153) is is_planned
    assert mutes.find_reboots([judged], NOW + 154) == []


@pytest.mark.parametrize(("booted", "is_active"), [(20, True), (60, False)])
def test_a_crash_after_a_planned_reboot_ends_its_mute(booted, is_active):
    mutes = opened()
    mutes.add([replace(rules.create_mute(WEB, MuteKind.REBOOTING, NOW, NOW + 600, "ada", ""), ended=NOW + 30)])
    sample = Sample("web", NOW + 70, parts={"reboots": [Reboot("web", "id", NOW + booted, NOW + 70, clean=False)]})
    mutes.add(mutes.find_reboots([sample], NOW + 70))
    assert [rules.is_active(mute, NOW + 71) for mute in mutes.get("web")] == [is_active]


@pytest.mark.parametrize(("booted", "is_muted"), [(-10, False), (10, True)])
def test_maintenance_mutes_no_earlier_crash(booted, is_muted):
    mutes = opened()
    mutes.add([rules.create_mute(WEB, MuteKind.MAINTENANCE, NOW, None, "bo", "")])
    verdict = mutes.apply(Verdict("web", State.OK, NOW), NOW + 20)
    (crash,) = list_reboots([(verdict, [Reboot("web", "id", NOW + booted, NOW + 20, clean=False)])], mutes)
    assert crash.is_muted is is_muted


def test_a_node_that_was_never_checked_can_be_unmuted() -> None:
    mutes = opened()
    now = NOW
    mutes.add([silenced(WEB, NOW)])

    def check() -> Verdict:
        nonlocal now
        now += 60
        settings = {"web": replace(rules_for(WEB, Settings()), metrics={})}
        with checking.CheckState.open(["a"]) as stored:
            return checking.build_report(now, {"web": None}, settings, {"web": None}, stored, mutes).nodes[0].verdict

    assert not check().alert
    mutes.remove(["web"])
    assert check().alert


async def test_fleet_check_applies_mutes_and_honours_keep(tmp_path: Path) -> None:
    node = Node("dead", "127.0.0.1", port=9)
    settings = quick(SshSettings(config="none"))
    fleet = Fleet(inventory_of(node), settings)
    assert (await fleet.check(keep=False)).state is State.CRITICAL
    assert list((tmp_path / "gridtui").glob("check-*")) == []
    report = await fleet.check()
    verdicts = {"dead": report.nodes[0].verdict}
    assert await fleet.mute(["dead"], MuteKind.ACKNOWLEDGED, why="fan", verdicts=verdicts)
    (created,) = Fleet(inventory_of(node), settings).mutes() or fleet.mutes()
    assert (created.node, created.hush, created.why) == ("dead", MuteKind.ACKNOWLEDGED, "fan")
    for check in (fleet, Fleet(inventory_of(node), settings)):
        assert (await check.check()).state is State.OK
    assert [mute.node for mute in await fleet.unmute(["dead"])] == ["dead"]
    assert (await Fleet(inventory_of(node), settings).check()).state is State.CRITICAL


@pytest.mark.invariant
async def test_a_read_only_fleet_cannot_mute() -> None:
    fleet = Fleet(inventory_of(WEB), Settings(guard=GuardSettings(read_only=True)))
    with pytest.raises(UsageError):
        await fleet.mute(["web"], MuteKind.SILENCED, seconds=60)
    with pytest.raises(UsageError):
        await fleet.unmute(["web"])
    assert opened().names == set()


# ---- a running fleet ----


async def test_a_running_fleet_follows_external_mutes(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(monitor, "HEARTBEAT", 0.05)
    node = Node("dead", "127.0.0.1", port=9)
    fleet = Fleet(inventory_of(node), quick(SshSettings(config="none")))

    def verdict() -> Verdict:
        return fleet.status("dead").verdict

    async with watching(fleet) as watched:
        await watched.until(lambda: verdict().alert and verdict().layer is not None, 20, "down")
        other = opened(fleet.nodes)
        await asyncio.to_thread(other.add, other.build_mutes([node], MuteKind.SILENCED, 3600.0, "fan"))
        await watched.until(lambda: not verdict().alert, 10, "silenced")
        assert verdict().layer is not None and verdict().mute is not None
        await watched.until(lambda: watched.changes("dead")[-1].after.mute is not None, 10, "event")
        await asyncio.to_thread(other.remove, ["dead"])
        await watched.until(lambda: verdict().alert, 10, "an alert again")
        await fleet.mute(["dead"], MuteKind.MAINTENANCE)
        assert verdict().maintenance and not verdict().alert, "at once"
        await fleet.unmute(["dead"])
        assert verdict().alert and not verdict().maintenance
        (created,) = await fleet.mute(["dead"], MuteKind.SILENCED, seconds=0.3)
        assert not verdict().alert
        await watched.until(lambda: verdict().alert, 10, "it ran out by itself")
        assert created.until is not None


def test_an_acknowledged_outage_ends_once_the_node_was_seen_to_return():
    mutes = opened()
    down = Verdict("web", State.CRITICAL, NOW, Layer.TCP, (Reason("reach", State.CRITICAL, "down", NOW),))
    healthy = Verdict("web", State.OK, NOW - 99)
    mutes.add(mutes.build_acknowledgements([WEB], {"web": down}, ""))
    found = [mutes.find_returned([verdict], NOW) for verdict in (healthy, down, down, healthy)]
    assert found == [{}, {}, {}, {("web", "reach"): NOW}]


def build_outage(layer):
    return Verdict("web", State.CRITICAL, NOW, layer, (Reason("reach", State.CRITICAL, "down", NOW),))


def test_an_acknowledged_outage_ends_if_the_node_has_returned_before_the_monitor():
    mutes = opened()
    mutes.add(mutes.build_acknowledgements([WEB], {"web": build_outage(Layer.ICMP)}, "power"))
    mutes.note_earlier_problems([build_outage(Layer.ICMP)])
    assert mutes.find_returned([Verdict("web", State.UNKNOWN, NOW)], NOW) == {}
    assert mutes.find_returned([Verdict("web", State.OK, NOW)], NOW) == {("web", "reach"): NOW}


@pytest.mark.parametrize(
    ("acknowledged", "present", "is_alert"),
    [
        (Layer.LOGIN, Layer.LOGIN, False),
        (Layer.LOGIN, Layer.ICMP, True),
        (Layer.SHELL, Layer.TCP, True),
        (Layer.TCP, Layer.ICMP, True),
        (Layer.TCP, Layer.TCP, False),
        (Layer.ICMP, Layer.TCP, False),
    ],
)
def test_an_acknowledged_login_does_not_cover_a_dead_node(acknowledged, present, is_alert):
    mutes = opened()
    mutes.add(mutes.build_acknowledgements([WEB], {"web": build_outage(acknowledged)}, "key"))
    assert opened().apply(build_outage(present), time.time()).alert is is_alert
    assert opened().find_changed_outages([build_outage(present)]) == ({"web"} if is_alert else set())


@pytest.mark.parametrize(("blamed", "stays_alert"), [(None, True), ("switch", False)])
def test_an_acknowledgement_does_not_return_after_another_outage(blamed, stays_alert):
    mutes = opened()
    mutes.add(mutes.build_acknowledgements([WEB], {"web": build_outage(Layer.TCP)}, "sshd"))
    dead = replace(build_outage(Layer.ICMP), blamed=blamed)
    mutes.mark_overtaken(mutes.find_newly_overtaken([dead]))
    assert mutes.find_newly_overtaken([dead]) == []
    assert opened().apply(build_outage(Layer.TCP), time.time()).alert is stays_alert

    mutes.add(mutes.build_acknowledgements([WEB], {"web": build_outage(Layer.TCP)}, "again"))
    assert not opened().apply(build_outage(Layer.TCP), time.time()).alert


async def test_an_acknowledgement_whose_problem_is_over_cannot_be_ended():
    mutes = opened()
    mutes.add(mutes.build_acknowledgements([WEB], {"web": build_outage(Layer.ICMP)}, "power"))
    mutes.end({("web", "reach"): time.time()})
    assert await Fleet(inventory_of(WEB), Settings()).unmute(["web"]) == []


@pytest.mark.parametrize(("failing_check", "is_dismissed"), [("db", True), ("wiki", False)])
def test_an_acknowledged_certificate_outlasts_only_an_outage_of_its_service(failing_check, is_dismissed):
    reason = Reason(f"check.wiki.{CERTIFICATE_DAYS}", State.WARNING, "", NOW, phase=ReasonPhase.UNMEASURED)
    failure = Reason("check", State.CRITICAL, "refused", NOW, soft=True, object=failing_check)
    verdict = Verdict("web", State.WARNING, NOW, reasons=(reason, failure))
    mutes = opened()
    mutes.add(mutes.build_acknowledgements([WEB], {"web": verdict}, "known"))
    assert bool(mutes.find_dismissed(verdict)) is is_dismissed


def test_an_acknowledgement_ends_after_the_resolve_delay() -> None:
    mutes = opened()
    unhealthy = Verdict("web", State.CRITICAL, NOW, Layer.TCP, ())
    mutes.add(mutes.build_acknowledgements([WEB], {"web": unhealthy}, ""))
    healthy = Verdict("web", State.OK, NOW + 10)
    assert mutes.poll_resolved([healthy], NOW + 10) == {}
    assert mutes.poll_resolved([healthy], NOW + 69) == {}
    assert mutes.poll_resolved([unhealthy], NOW + 69.5) == {}, "it was not over"
    assert mutes.poll_resolved([healthy], NOW + 80) == {}
    assert mutes.poll_resolved([healthy], NOW - 3600) == {}, "the clock was set back"
    assert mutes.poll_resolved([healthy], NOW - 3600 + 61) == {("web", ""): NOW - 3600}
    mutes.end({("web", ""): NOW + 5000})
    assert mutes.poll_resolved([healthy], NOW + 300) == {}
    assert mutes.list_active(NOW + 300) == []
    (stored,) = mutes.get("web")
    assert stored.ended == NOW + 5000


def test_the_acknowledgement_of_a_resolved_problem_ends_when_the_node_goes_down():
    mutes = opened()
    full = Verdict("web", State.WARNING, NOW, reasons=(Reason("disk", State.WARNING, "full", NOW),))
    down = Verdict("web", State.CRITICAL, NOW + 20, Layer.TCP, (Reason("reach", State.CRITICAL, "down", NOW + 20),))
    mutes.add(mutes.build_acknowledgements([WEB], {"web": full}, ""))
    assert mutes.poll_resolved([down], NOW + 5) == {}, "nobody has seen it end"
    assert mutes.poll_resolved([Verdict("web", State.OK, NOW + 10)], NOW + 10) == {}
    assert mutes.poll_resolved([down], NOW + 20) == {("web", "disk"): NOW + 10}


@pytest.mark.parametrize("is_restarted", [False, True])
def test_an_acknowledgement_ends_with_the_recovery_that_the_monitor_reports(is_restarted):
    mutes = opened()
    reason = Reason("disk", State.WARNING, "full", NOW)
    full = Verdict("web", State.WARNING, NOW, reasons=(reason,))
    mutes.add(mutes.build_acknowledgements([WEB], {"web": full}, ""))
    if is_restarted:
        mutes.note_earlier_problems([full])
    assert mutes.poll_resolved([] if is_restarted else [full], NOW + 1) == {}
    filling = Verdict("web", State.OK, NOW, reasons=(replace(reason, soft=True),))
    assert mutes.poll_resolved([filling], NOW + 2) == {}
    assert mutes.poll_resolved([Verdict("web", State.OK, NOW)], NOW + 3) == {("web", "disk"): NOW + 2}
