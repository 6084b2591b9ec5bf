"""The team's watcher as real processes of one login, each with its own state. The lab tests other logins and SSH."""

import contextlib
import grp
import itertools
import json
import os
import secrets
import signal
import socket
import sqlite3
import subprocess
import sys
import threading
import time
from pathlib import Path
from unittest.mock import patch

import pytest

from gridtui.jobs.model import JobId, JobState
from gridtui.jobs.queue import Queue
from gridtui.model import Mute, MuteKind, Node
from gridtui.monitor.monitor import SUSPEND_THRESHOLD
from gridtui.monitor.mutes import MuteStore
from gridtui.monitor.team import protocol, relay
from gridtui.nodes import watcher_client
from tests.program import Program
from tests.thresholds import CALM, disable_rules
from tests.waiting import until
from tests.website import Website

pytestmark = pytest.mark.skipif(sys.platform != "linux", reason="the watcher needs Linux")
SETTINGS = "[intervals]\nfast = 0.2\nslow = 0.5\n[posture]\ncheck = false\n" + disable_rules(CALM)
LOGIN = relay.name_user(os.geteuid())


class Team:
    """The node `web` has a problem while the file `fault` exists."""

    def __init__(self, folder, stack):
        self.name = f"hub{secrets.token_hex(4)}x"  # all tests on this machine share the names of sockets
        self.fault = folder / "fault"
        self.server, self.ada, self.bo = (stack.enter_context(Program(folder / name)) for name in ("w", "ada", "bo"))
        self.running = None
        for program in (self.server, self.ada, self.bo):
            program.settings(SETTINGS)
            self.name_nodes(program)

    def name_nodes(self, program, *more, **variables):
        check = {"command": f"test ! -e {self.fault} || exit 2", "interval": "1s"}
        hosts = {self.name: {}, "web": {"gridtui_checks": {"app": check}}, **{name: {} for name in more}}
        variables = {"ansible_connection": "local", "gridtui_watcher": self.name, "gridtui_slots": 2} | variables
        inventory = program.inventory(json.dumps({"all": {"hosts": hosts, "vars": variables}}))
        program.env["GRIDTUI_INVENTORY"] = str(inventory)

    def start(self):
        self.running = self.server.start("watch")
        until(lambda: b"monitoring" in self.running.so_far(), self.running.so_far)

    def kill(self):
        self.running.close()

    def connect(self):
        end = socket.socket(socket.AF_UNIX)
        end.connect(relay.build_address(self.name, os.geteuid()))
        return end


@pytest.fixture
def team(tmp_path):
    with contextlib.ExitStack() as stack:
        yield Team(tmp_path, stack)


def list_mutes(program):
    return [(mute["name"], mute["kind"], mute["who"], mute["why"]) for mute in ask_alerts(program)["mutes"]]


def ask_alerts(program):
    return program.run("alerts", "--json").json


def list_drained(program):
    nodes = program.run("job", "nodes", "--json").json["nodes"]
    return {node["node"]: node["why"] for node in nodes if node["drained"]}


def list_audit(program):
    changes = program.run("audit", "--kind", "mute", "--json").json["changes"]
    return sorted((change["what"], *change["nodes"]) for change in changes)


def test_everyone_is_told_when_the_watchers_history_is_off(team):
    team.server.settings(f"{SETTINGS}\n[history]\non = false\n")
    team.start()
    assert "cannot write its history" in team.ada.run("alerts").stderr


@pytest.mark.slow
def test_everyone_is_told_when_the_watcher_cannot_notify(team):
    services = team.server.folder / "notify.conf"
    services.write_text("json://127.0.0.1:1\n")
    team.server.settings(f'{SETTINGS}\n[notify]\nfile = "{services}"\n')
    team.start()
    warning = f"the watcher {team.name} cannot send its notifications"
    assert warning not in team.ada.run("alerts").stderr
    team.fault.touch()
    until(lambda: warning in team.ada.run("alerts").stderr)
    assert warning in team.bo.run("doctor").stdout
    services.write_text("")
    until(lambda: warning not in team.ada.run("alerts").stderr)


@pytest.mark.slow
def test_a_muted_parent_does_not_hide_an_outage_for_which_the_watcher_alerts(team):
    dead = {"ansible_host": "127.0.0.1", "ansible_port": 1}
    for program, parent in [(team.server, {}), (team.ada, {"gridtui_parent": "gate"})]:
        hosts = {team.name: {"ansible_connection": "local"}, "gate": dead, "kid": dead | parent}
        program.inventory(json.dumps({"all": {"hosts": hosts, "vars": {"gridtui_watcher": team.name}}}))
    team.ada.run("maintenance", "gate")
    assert "behind gate" in team.ada.run("check").stdout
    team.start()
    until(lambda: b"kid: CRITICAL" in team.running.so_far(), team.running.so_far)
    for next_step in (team.kill, team.start, team.kill):
        done = team.ada.run("check")
        assert done.status == 2 and "behind gate" not in done.stdout
        next_step()


@pytest.mark.slow
def test_alerts_names_a_problem_that_only_this_machine_has(team):
    team.start()
    until(lambda: "no current state" not in team.ada.run("alerts").stderr)
    team.fault = team.fault.with_name("other")
    team.fault.touch()
    team.name_nodes(team.ada)
    team.ada.run("check")
    done = team.ada.run("alerts")
    assert "a problem that this machine finds: web: check app" in done.stderr
    assert done.status == 2 and "(seen by this machine)" in done.stdout
    team.fault.unlink()
    until(lambda: "this machine finds" not in team.ada.run("alerts").stderr)


@pytest.mark.slow
def test_a_problem_that_only_this_machine_has_can_be_acknowledged_until_it_gets_worse(team):
    status = team.fault.with_name("status")
    status.write_text("1")
    for program, command in [(team.server, "exit 1"), (team.ada, f"exit $(cat {status})")]:
        checks = {"old": {"command": command, "interval": "1s"}}
        if program is team.ada:
            checks["mine"] = {"command": "exit 1", "interval": "1s"}
        hosts = {team.name: {}, "web": {"gridtui_checks": checks}}
        variables = {"ansible_connection": "local", "gridtui_watcher": team.name}
        program.inventory(json.dumps({"all": {"hosts": hosts, "vars": variables}}))
    team.start()
    until(lambda: b"web: WARNING" in team.running.so_far())
    team.ada.run("check")
    assert "(seen by this machine)" in team.ada.run("alerts").stdout

    assert "acknowledged only here for now" in team.ada.run("ack", "web").stderr
    assert team.ada.run("alerts").status == 0

    status.write_text("2")
    until(lambda: team.ada.run("check").status == 2)
    assert team.ada.run("alerts").status == 2


@pytest.mark.slow
def test_an_acknowledgement_is_shared_at_once_if_the_watcher_can_find_its_problem(team):
    with Website() as site:
        web = {"gridtui_checks": {"wiki": {"url": site.url, "interval": "6h"}}}
        variables = {"ansible_connection": "local", "gridtui_watcher": team.name}
        for program in (team.server, team.ada):
            program.inventory(json.dumps({"all": {"hosts": {team.name: {}, "web": web}, "vars": variables}}))
        team.start()
        until(lambda: "no current state" not in team.ada.run("alerts").stderr)
        site.status = 500
        assert team.ada.run("ack", "web", "--json").json["shared"] == ["web"]


@pytest.mark.slow
def test_alerts_warns_of_an_outage_that_only_this_machine_has_just_seen(team):
    dead = {"ansible_host": "127.0.0.1", "ansible_port": 1}
    hosts = {team.name: {"ansible_connection": "local"}, "web": dead}
    team.ada.inventory(json.dumps({"all": {"hosts": hosts, "vars": {"gridtui_watcher": team.name}}}))
    team.start()
    until(lambda: "no current state" not in team.ada.run("alerts").stderr)
    assert team.ada.run("check").status == 2
    done = team.ada.run("alerts")
    assert done.status == 0 and "this machine has found web down" in done.stderr


@pytest.mark.slow
def test_a_failing_url_does_not_bring_back_an_old_problem_of_its_values(team):
    with Website() as site:
        checks = {"wiki": {"url": site.url, "interval": "1s"}}
        team.name_nodes(team.server, gridtui_checks=checks)
        team.name_nodes(team.ada, gridtui_checks=checks, gridtui_thresholds={"check.wiki.time": {"crit": 0}})
        team.ada.run("check")
        site.status = 500
        team.start()
        until(lambda: "no current state" not in team.bo.run("alerts").stderr)
        until(lambda: "HTTP 500" in team.bo.run("alerts").stdout)
        assert "this machine finds" not in team.ada.run("alerts").stderr
        output = team.ada.run("check").stdout
    assert output.index("HTTP 500") < output.index("not measured now")


@pytest.mark.slow
def test_the_event_of_a_confirmed_mute_survives_a_kill(team):
    team.server.env["TZ"] = "CET-1"
    team.start()
    until(lambda: "has recorded from" in team.ada.run("history", "about").stderr)
    team.ada.run("silence", "web", "--why", "new fans")
    team.kill()
    team.start()
    assert f" CET by {LOGIN}: new fans" in team.bo.run("events").stdout


def test_a_check_names_an_alert_that_only_the_watcher_has(team):
    team.start()
    team.fault.touch()
    until(lambda: b"web: CRITICAL" in team.running.so_far())
    assert "has not found" not in team.bo.run("check").stderr
    team.fault = team.fault.with_name("other")
    team.name_nodes(team.ada)
    assert f"the watcher {team.name} has an alert for web that this check" in team.ada.run("check").stderr


@pytest.mark.slow
@pytest.mark.parametrize("has_monitor", [False, True])
def test_a_check_counts_a_problem_that_only_the_watcher_can_see(team, has_monitor):
    variables = {"ansible_connection": "local", "gridtui_watcher": team.name}
    team.bo.inventory(json.dumps({"all": {"hosts": {team.name: {}, "web": {}}, "vars": variables}}))
    team.start()
    if has_monitor:
        monitor = team.bo.start("watch")
        until(lambda: b"monitoring" in monitor.so_far(), monitor.so_far)
    team.fault.touch()
    until(lambda: b"web: CRITICAL" in team.running.so_far())
    until(lambda: team.bo.run("check").status == 2)
    assert "(seen by the watcher)" in team.bo.run("check").stdout

    team.ada.run("silence", "web")
    until(lambda: "1 silenced" in team.bo.run("check").stdout)
    assert team.bo.run("check").status == 0


@pytest.mark.slow
def test_only_the_watcher_notifies_of_a_problem_that_only_it_can_see(team):
    variables = {"ansible_connection": "local", "gridtui_watcher": team.name}
    team.bo.inventory(json.dumps({"all": {"hosts": {team.name: {}, "web": {}}, "vars": variables}}))
    services = team.bo.folder / "notify.conf"
    services.write_text("json://127.0.0.1:1\n")
    team.bo.settings(f'{SETTINGS}\n[notify]\nfile = "{services}"\n')
    team.start()
    team.fault.touch()
    until(lambda: b"web: CRITICAL" in team.running.so_far())
    for _ in range(3):
        done = team.bo.run("check", "--changed")
        assert (done.status, done.stdout, done.stderr) == (2, "", "")

    team.kill()
    assert "resolved" not in team.bo.run("check", "--changed").stdout


@pytest.mark.slow
def test_a_failure_within_a_long_interval_reaches_the_watcher_and_other_monitors(team):
    with Website() as site:
        web = {"gridtui_checks": {"wiki": {"url": site.url, "interval": "6h"}}}
        variables = {"ansible_connection": "local", "gridtui_watcher": team.name}
        for program in (team.server, team.ada, team.bo):
            program.inventory(json.dumps({"all": {"hosts": {team.name: {}, "web": web}, "vars": variables}}))
        team.start()
        monitor = team.bo.start("watch")
        until(lambda: len(site.logins) >= 2)
        assert team.ada.run("check").status == 0
        site.status = 500
        assert team.ada.run("check").status == 2
        assert "the watcher has no alert for a problem that this machine finds: web" in team.ada.run("alerts").stderr
        until(lambda: team.server.run("check", fresh=True).status == 2 and "finds" not in team.ada.run("alerts").stderr)
        assert team.ada.run("alerts").status == 2
        until(lambda: b"web: CRITICAL" in monitor.so_far(), monitor.so_far, timeout=60)


@pytest.mark.slow
def test_a_parents_reboot_does_not_hide_an_older_outage_from_a_laptop(team):
    kid = {"ansible_host": "127.0.0.1", "ansible_port": 1, "gridtui_parent": team.name}
    for program in (team.server, team.ada, team.bo):
        hosts = {team.name: {"ansible_connection": "local"}, "kid": kid}
        program.inventory(json.dumps({"all": {"hosts": hosts, "vars": {"gridtui_watcher": team.name}}}))
    team.start()
    until(lambda: b"kid: CRITICAL" in team.running.so_far(), team.running.so_far)
    script = f"""
import gridtui
with gridtui.SyncFleet.open() as fleet:
    fleet.mute([{team.name!r}], gridtui.model.MuteKind.REBOOTING, seconds=300)
"""
    subprocess.run([sys.executable, "-c", script], env=team.ada.env, check=True)
    assert [kind for _, kind, *_ in list_mutes(team.bo)] == ["rebooting"]
    assert team.bo.run("check").status == 2


def test_maintenance_holds_for_everyone_and_is_audited(team):
    team.start()
    done = team.ada.run("maintenance", "web", "--why", "new fans", "--json")
    assert done.json["shared"] == ["web"]
    for program in (team.bo, team.server):
        assert list_mutes(program) == [("web", "maintenance", LOGIN, "new fans")]

    ended = team.bo.run("maintenance", "web", "--end")
    assert f"web was in maintenance by {LOGIN}: new fans" in ended.stderr
    assert list_mutes(team.ada) == []
    assert list_audit(team.ada) == [("maintenance: new fans", "web")]
    assert list_audit(team.bo) == [("maintenance ended", "web")]
    assert list_audit(team.server) == [
        (f"in maintenance by {LOGIN}: new fans", "web"),
        (f"maintenance ended by {LOGIN}", "web"),
    ]


def test_a_drain_holds_for_everyone_until_anyone_ends_it(team):
    team.start()
    assert team.ada.run("job", "drain", "web", "--why", "benchmark", "--json").json["shared"] == ["web"]
    assert list_drained(team.bo) == {"web": f"benchmark (by {LOGIN})"}
    assert ask_alerts(team.bo)["mutes"] == []
    assert f"web was drained by {LOGIN}: benchmark" in team.server.run("job", "undrain", "web").stderr
    assert list_drained(team.ada) == list_drained(team.bo) == {}


def test_undrain_does_not_open_a_node_that_a_colleague_reboots(team):
    team.start()
    now = time.time()
    lease = Mute(MuteKind.DRAINED, "web", now, now + 600, why="reboot pending", place="local")
    with patch.dict(os.environ, team.ada.env):
        MuteStore({"web": Node("web", "web", local=True)}).add([lease])
    team.ada.run("alerts")
    assert "web stays closed to jobs" in team.bo.run("job", "undrain", "web").stderr
    assert list_drained(team.ada) == {"web": f"reboot pending (by {LOGIN})"}


def test_alerts_are_the_watchers_and_an_acknowledgement_is_everyones(team):
    team.name_nodes(team.ada, "mine")
    team.start()
    team.fault.touch()
    until(lambda: b"web: CRITICAL" in team.running.so_far())  # before that, `alerts` may check the node itself
    (alert,) = ask_alerts(team.server)["alerts"]
    assert ask_alerts(team.ada)["alerts"][0]["since"] == alert["since"]
    assert "has no current state of mine" in team.ada.run("alerts").stderr

    assert team.ada.run("ack", "web", "--why", "known").status == 0
    assert team.bo.run("check").status == 0
    assert team.server.run("check").status == 0
    assert "does not know mine, so the change holds only here" in team.ada.run("silence", "mine").stderr


@pytest.mark.slow
def test_a_selected_node_behind_a_failed_parent_is_not_left_out(team):
    dead = {"ansible_host": "127.0.0.1", "ansible_port": 1}
    hosts = {team.name: {"ansible_connection": "local"}, "gate": dead, "kid": dead | {"gridtui_parent": "gate"}}
    for program in (team.server, team.ada):
        program.inventory(json.dumps({"all": {"hosts": hosts, "vars": {"gridtui_watcher": team.name}}}))
    team.start()
    until(lambda: [alert["behind"] for alert in ask_alerts(team.server)["alerts"]] == [["kid"]], timeout=60)
    until(lambda: "no current state" not in team.ada.run("alerts").stderr)

    done = team.ada.run("alerts", "-w", "kid")
    assert (done.status, "1 node behind it: kid" in done.stdout) == (2, True), done
    assert "unreachable because of another failure" in team.ada.run("ack", "kid").stderr
    assert list_mutes(team.ada) == []


def test_alerts_name_what_the_watcher_has_not_confirmed_or_does_not_check(team):
    team.name_nodes(team.server, gridtui_thresholds={"check": {"raise_after": 500}})
    team.name_nodes(team.ada, gridtui_checks={"db": "true"})
    team.start()
    until(lambda: "no current state" not in team.bo.run("alerts").stderr)
    team.fault.touch()
    until(lambda: "not confirmed yet: web: check app" in team.bo.run("alerts").stderr)
    assert team.bo.run("alerts").status == 2
    team.name_nodes(team.bo, gridtui_thresholds={"check": {"raise_after": 500}})
    assert team.bo.run("alerts").status == 0

    missing = f"does not run these checks: db of {team.name}"
    assert missing in team.ada.run("alerts").stderr
    assert missing in team.ada.run("doctor").stdout
    assert "does not run" not in team.bo.run("alerts").stderr


def test_one_contact_brings_mutes_back_to_a_watcher_that_has_lost_them(team):
    team.start()
    team.ada.run("maintenance", "web", "--why", "fans")
    team.kill()
    (stored,) = Path(team.server.env["XDG_STATE_HOME"]).rglob("alerts.json")
    stored.unlink()
    team.start()
    team.ada.run("alerts")
    assert list_mutes(team.bo) == [("web", "maintenance", LOGIN, "fans")]


@pytest.mark.slow
@pytest.mark.parametrize("has_monitor", [False, True])
def test_a_laptop_that_has_missed_the_recovery_reports_the_next_failure(team, has_monitor):
    team.start()
    team.fault.touch()
    until(lambda: b"web: CRITICAL" in team.running.so_far())
    monitor = team.ada.start("watch") if has_monitor else None
    until(lambda: team.ada.run("check").status == 2)
    if monitor:  # a check does not wait for a monitor that is still starting
        until(lambda: b"web: CRITICAL" in monitor.so_far(), monitor.so_far)
    team.bo.run("ack", "web")
    until(lambda: team.ada.run("check").status == 0)
    if monitor:
        until(lambda: monitor.so_far().count(b"web: CRITICAL") >= 2, monitor.so_far)
        monitor.send(signal.SIGSTOP)

    team.fault.unlink()
    until(lambda: not list_mutes(team.bo), timeout=120)
    team.fault.touch()
    if monitor:
        time.sleep(SUSPEND_THRESHOLD + 2)  # a shorter pause is no suspend
        monitor.send(signal.SIGCONT)
        changes = ("failed", "acknowledged", "no longer acknowledged")
        until(lambda: monitor.so_far().count(b"web: CRITICAL") >= len(changes), monitor.so_far)
    assert team.ada.run("check").status == 2


@pytest.mark.slow
def test_a_failure_that_returns_while_the_watcher_is_down_is_not_acknowledged(team):
    team.start()
    team.fault.touch()
    until(lambda: b"web: CRITICAL" in team.running.so_far())
    team.ada.run("ack", "web")
    until(lambda: "acknowledged" in team.ada.run("check").stdout)
    team.kill()

    team.fault.unlink()
    until(lambda: team.ada.run("check") and not list_mutes(team.ada))
    team.fault.touch()
    team.start()
    until(lambda: team.ada.run("check").status == 2)
    assert team.ada.run("check").status == 2
    assert list_mutes(team.bo) == []
    assert [alert["name"] for alert in ask_alerts(team.bo)["alerts"]] == ["web"]


def test_a_change_waits_for_a_watcher_that_is_down(team):
    done = team.ada.run("silence", "web", "--why", "fans", "--json")
    assert (done.status, done.json["shared"]) == (0, [])
    assert f"cannot use the watcher {team.name}: no monitor there" in done.stderr
    assert "holds only here" in done.stderr
    assert list_mutes(team.ada) == [("web", "silenced", LOGIN, "fans")]
    assert "MISSING watcher" in team.ada.run("doctor").stdout

    team.start()
    team.ada.run("check")
    assert list_mutes(team.bo) == [("web", "silenced", LOGIN, "fans")]
    team.kill()
    assert list_mutes(team.bo) == [("web", "silenced", LOGIN, "fans")]


@pytest.mark.slow
def test_a_watcher_that_hangs_is_named_and_blocks_no_job(team):
    team.start()
    team.running.send(signal.SIGSTOP)
    done = team.ada.run("job", "submit", "--wait", "-w", "web", "--", "true", timeout=50)
    assert done.status == 0
    assert f"cannot use the watcher {team.name}: it does not answer in time" in done.stderr


@pytest.mark.slow
def test_a_running_dispatcher_follows_the_team(team):
    team.start()
    team.ada.run("maintenance", "web", "--why", "new fans")
    waiting = team.bo.start("job", "submit", "--wait", "-w", "web", "--", "true")
    until(lambda: f"in maintenance by {LOGIN}: new fans" in team.bo.run("job", "explain", "1").stdout)
    team.kill()
    until(lambda: b"cannot use the watcher" in waiting.so_far())
    submit = ("job", "submit", "-w", "web", "--", "true")
    until(lambda: "cannot use the watcher" in team.bo.run(*submit).stderr)  # although another process dispatches
    team.start()
    until(lambda: "cannot use the watcher" not in team.bo.run(*submit).stderr)
    assert waiting.process.poll() is None
    team.ada.run("maintenance", "web", "--end")
    assert waiting.wait(50).status == 0


@pytest.mark.slow
def test_a_dispatcher_that_wakes_up_asks_before_it_starts_a_job(team):
    team.start()
    team.bo.run("job", "submit", "--hold", "-w", "web", "--", "true")
    dispatcher = team.bo.start("job", "dispatch")
    until(lambda: team.bo.run("job", "nodes", "--json").json["dispatcher"])
    dispatcher.send(signal.SIGSTOP)
    team.ada.run("maintenance", "web")
    with contextlib.closing(Queue.open(team.bo.state / "gridtui")) as queue:  # a command would sync by itself
        queue.requests.release([JobId(1)])
        time.sleep(watcher_client.PATIENCE)
        dispatcher.send(signal.SIGCONT)
        until(lambda: "maintenance" in (team.bo.state / "gridtui/alerts.json").read_text())
        time.sleep(2)
        assert queue.job(JobId(1)).state is JobState.QUEUED


@pytest.mark.slow
def test_python_shares_too(team):
    script = """
import gridtui
with gridtui.connect() as grid:
    grid.on("web").mute(kind="maintenance", why="from Python")
fleet = gridtui.SyncFleet.open()
fleet.jobs.drain("web", "too")
fleet.close()
"""
    team.start()
    subprocess.run([sys.executable, "-c", script], env=team.ada.env, check=True)
    assert list_mutes(team.bo) == [("web", "maintenance", LOGIN, "from Python")]
    assert "too (by" in team.bo.run("job", "nodes").stdout


def test_a_drain_without_an_event_loop_warns_that_it_is_not_shared(team):
    script = "import gridtui; gridtui.Fleet.open().jobs.drain('web')"
    done = subprocess.run([sys.executable, "-c", script], env=team.ada.env, capture_output=True, text=True, check=True)
    assert "holds only here" in done.stderr
    team.start()
    ask_alerts(team.ada)
    assert list(list_drained(team.bo)) == ["web"]


@pytest.mark.slow
def test_a_reboots_drain_holds_for_everyone_and_does_not_outlast_a_colleagues(team):
    script = """
import gridtui
from gridtui._base.fanout import Stop
fleet = gridtui.SyncFleet.open()
with fleet.jobs.drained(["web"], print, Stop()):
    input("drained\\n")
input("ended\\n")
fleet.close()
"""
    team.start()
    pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "text": True, "bufsize": 1}
    with subprocess.Popen([sys.executable, "-c", script], env=team.ada.env, **pipes) as rebooting:
        assert rebooting.stdout.readline() == "drained\n"
        assert list_drained(team.bo) == {"web": f"reboot pending (by {LOGIN})"}
        team.bo.run("job", "drain", "web", "--why", "mine")
        until(lambda: "mine" in (team.ada.state / "gridtui/alerts.json").read_text())
        rebooting.stdin.write("\n")
        assert rebooting.stdout.readline() == "ended\n"
        assert list_drained(team.ada) == {"web": f"mine (by {LOGIN})"}
        events = team.bo.run("events").stdout
        assert "temporary drain (reboot pending) ended by" in events and "drain ended" not in events
        team.bo.run("job", "undrain", "web")
        assert list_drained(team.ada) == {}
        rebooting.stdin.write("\n")


@pytest.mark.slow
def test_everyone_is_told_when_the_watcher_cannot_record(team):
    team.start()
    recording = until(lambda: next(team.server.state.glob("gridtui/history/*.db"), None))
    until(lambda: "web" in team.ada.run("history", "--since", "5m").stdout)
    with contextlib.closing(sqlite3.connect(recording, isolation_level=None)) as blocker:
        blocker.execute("BEGIN IMMEDIATE")  # the watcher can still read, as on a full disk
        team.fault.touch()
        warning = f"the watcher {team.name} cannot write its history"
        until(lambda: warning in (team.ada.run("events", "--json").json["watcher"]["error"] or ""))
        for program, command in itertools.product((team.ada, team.server), ("events", "history", "alerts", "doctor")):
            done = program.run(command)
            assert warning in done.stdout + done.stderr, done


def test_clients_that_are_stuck_or_send_nonsense_delay_no_alert(team):
    nonsense = [
        b"\xff\0\n\n",
        b"[" * 100_000 + b"\n0\n",
        b'{"protocol": 1, "kind": "mutes", "fields": {"wait": 1e999, "mutes": 7}}\nNaN\n',
        b'{"protocol": 1, "kind": "mutes", "fields": {"after": {}, "wait": [], "ends": [[]]}}\n0\n',
        b"x" * (protocol.MAX_REQUEST + 2),
    ]
    team.start()
    with contextlib.ExitStack() as stack:
        for request in nonsense:
            end = stack.enter_context(team.connect())
            with contextlib.suppress(OSError):
                end.sendall(request)
        for _ in range(100):  # more than one login may have
            stack.enter_context(team.connect())
        team.fault.touch()
        until(lambda: b"web: CRITICAL" in team.running.so_far(), team.running.so_far)
    until(lambda: ask_alerts(team.ada)["watcher"])
    assert b"Traceback" not in team.running.so_far()


@pytest.mark.parametrize(
    ("reply", "message"),
    [
        ({"protocol": protocol.VERSION + 1}, "it runs a newer gridtui"),
        ({"protocol": protocol.VERSION - 1}, "it runs an older gridtui"),
        ({"protocol": protocol.VERSION, "refusal": "unknown-kind"}, "it runs an older gridtui"),
        ({"protocol": protocol.VERSION, "fields": {}, "size": 5}, "its reply is invalid or incomplete"),
        ({"protocol": protocol.VERSION, "fields": {"mutes": 1}, "size": 0}, "its reply is invalid"),
        ({"protocol": protocol.VERSION, "refusal": "failed", "text": "a\x1b[2Jb"}, "a·[2Jb"),
    ],
)
def test_a_watcher_that_cannot_be_understood_is_named(team, reply, message):
    def serve(listener):
        with listener.accept()[0] as end:
            end.recv(1 << 16)
            end.sendall(json.dumps(reply).encode() + b"\n")

    with socket.socket(socket.AF_UNIX) as listener:
        listener.bind(relay.build_address(team.name, None))
        listener.listen()
        threading.Thread(target=serve, args=[listener], daemon=True).start()
        done = team.ada.run("maintenance", "web")
    assert done.status == 0
    assert f"cannot use the watcher {team.name}: {message}" in done.stderr


def test_without_a_watcher_a_mute_says_that_it_is_private(team):
    team.name_nodes(team.ada, gridtui_watcher=None)
    for command in ("maintenance", "silence"):
        note = "only for this login on this machine; to share it, add `gridtui_watcher: NODE`"
        assert note in team.ada.run(command, "web").stderr
    assert list_audit(team.ada) == [("maintenance", "web"), ("silence for 1 h", "web")]


def test_sharing_needs_a_group_and_a_watcher(team):
    assert "unknown group `no-such-team`" in team.ada.run("watch", "--share", "no-such-team").stderr
    team.name_nodes(team.ada, gridtui_watcher=None)
    done = team.ada.run("watch", "--share", grp.getgrgid(os.getegid()).gr_name)
    assert done.status == 2
    assert "the inventory names no watcher" in done.stderr


@pytest.mark.parametrize(
    ("hosts", "message"),
    [
        ({"hub": {"gridtui_watcher": "hab"}}, "gridtui_watcher is `hab`, which is not a node"),
        ({"a": {"gridtui_watcher": "a"}, "b": {"gridtui_watcher": "b"}}, "names both a and b"),
        ({"a": {"gridtui_watcher": "a", "gridtui_ping_only": True}}, "which has gridtui_ping_only"),
        ({"a": {"gridtui_watcher": True}}, "must be the name of a node"),
    ],
)
def test_an_invalid_watcher_is_an_error_of_the_inventory(team, hosts, message):
    team.ada.inventory(json.dumps({"all": {"hosts": hosts}}))
    done = team.ada.run("inventory", "validate")
    assert done.status != 0
    assert message in done.stdout + done.stderr
