"""A watcher on node1 and two laptops with different logins, in a random sequence of actions.

Set GRIDTUI_SEED for another sequence.
"""

import json
import os
import random
import signal
from contextlib import ExitStack

import pytest

from tests.waiting import until

from . import controller
from .team import Laptop, WatcherMachine, add_login
from .test_updates import Firmware

pytestmark = [controller.SAME_PYTHON, pytest.mark.timeout(1200)]
NODES = ("node2", "node3")
FAST = "[intervals]\nfast = 1\nslow = 3\n"
COMMANDS = {
    "maintenance": (["maintenance"], ["maintenance", "--end"]),
    "silenced": (["silence"], ["silence", "--end"]),
    "drained": (["job", "drain"], ["job", "undrain"]),
}
"""How each kind begins and ends."""


class Team:
    """The three machines, and a model of what they should know. A mute is named by its comment, which is unique."""

    def __init__(self, lab, folder, stack):
        self.lab = lab
        self.laptops = {name: stack.enter_context(Laptop(lab, folder, name)) for name in ("ada", "bo", "eve", "mon")}
        for name, laptop in self.laptops.items():
            add_login(lab, name, laptop.public_key, sudo=name in ("ada", "bo"))
        self.watcher = WatcherMachine(lab, self.laptops["mon"], FAST)
        self.watcher.root("groupadd team; gpasswd --members mon,ada,bo team")

        hosts = {node.name: {"ansible_host": node.address} for node in lab.nodes}
        variables = {"gridtui_watcher": "node1", "gridtui_slots": 2, "reboot_settle_seconds": 45}
        inventory = json.dumps({"all": {"hosts": hosts, "vars": variables}})
        (folder / "inventory.yaml").write_text(inventory)
        self.watcher.write("inventory.yaml", inventory)
        self.watcher.write(".config/gridtui/notify.conf", controller.URL)

        self.is_watching = False
        self.mutes = {}
        """The node, the kind and the author of each mute that nobody has ended."""
        self.known = {"ada": {}, "bo": {}}
        """The mutes that each laptop can know."""
        self.outages = {}
        """For each node that is down, how many alerts it had before."""
        self.alerts = dict.fromkeys(NODES, 0)
        """How many alerts the past outages explain."""

    def run(self, person, *words, statuses=(0,)):
        laptop = self.laptops[person]
        done = laptop.run(*words, cwd=laptop.project, timeout=300)
        assert done.status in statuses, done
        return done

    # ---- actions ----

    def start_watcher(self):
        self.watcher.shell("gridtui watch --share team >>log 2>&1 </dev/null & echo $! >pid")
        until(lambda: self.read_own_view("alerts")["watcher"], lambda: self.watcher.shell("cat log").stdout, timeout=90)
        self.is_watching = True

    def kill_watcher(self):
        self.watcher.shell("kill -9 $(cat pid)")
        self.is_watching = False

    def mute(self, person, node, kind, why):
        self.run(person, *COMMANDS[kind][0], node, "--why", why)
        for mutes in (self.mutes, self.known[person]):
            for old in [old for old, mute in mutes.items() if mute == (node, kind, person)]:
                del mutes[old]
            mutes[why] = (node, kind, person)

    def end(self, person, node, kind):
        self.run(person, *COMMANDS[kind][1], node, statuses=(0, 1))
        for why, mute in list(self.known[person].items()):
            if mute[:2] == (node, kind):
                del self.known[person][why]
                self.mutes.pop(why, None)

    def run_jobs(self, person):
        closed = {node for node, kind, _ in self.known[person].values() if kind != "silenced"}
        usable = set(NODES) - closed - self.outages.keys()
        if usable:  # with two slots on each node, six jobs use every node that they may
            done = self.run(person, "run", "-w", "node[2-3]", "--array", "1-6", "--", "hostname; sleep 1")
            assert {word for word in done.stdout.split() if word in NODES} <= usable, done
            assert done.stdout.count("node") == 6, done

    def reboot(self, person, node, *, kills_watcher):
        other = "bo" if person == "ada" else "ada"
        running = self.laptops[person].start("reboot", node, "--force", "--yes")
        until(lambda: self.lab.states()[node] == "exited", running.so_far, timeout=120)
        if self.is_watching:
            if kills_watcher:
                self.kill_watcher()
                self.start_watcher()
            muted = until(lambda: [alert for alert in self.read_alerts(other)["muted"] if alert["name"] == node])
            assert muted[0]["mute"]["who"] in {person} | {who for name, _, who in self.mutes.values() if name == node}
            assert node in list_drained(self.run(other, "job", "nodes", "--json").json)
        self.lab.start(node, wait=False)  # only this one: the other may be off on purpose
        assert running.wait(300).status == 0

    def cut_power(self, node):
        self.lab.stop(node)
        self.outages[node] = self.count_alerts(node)

    def repair(self, person, node):
        """The outage must be reported once nothing hides it any more."""
        if not self.is_watching:
            self.start_watcher()
            self.require_agreement()
        for kind in ("maintenance", "silenced"):
            self.end(person, node, kind)
        until(lambda: self.count_alerts(node) > self.outages[node], self.watcher.read_messages, timeout=120)

        self.run(person, "ack", node, "--why", "on it")
        for name in self.known:
            (alert,) = [alert for alert in self.read_alerts(name)["muted"] if alert["name"] == node]
            assert (alert["mute"]["kind"], alert["mute"]["who"]) == ("acknowledged", person)
        self.lab.start(node)
        until(lambda: not self.lists(self.read_alerts(person), node), timeout=120)
        until(lambda: "on it" not in str(self.read_alerts(person)["mutes"]), timeout=20)  # the next outage is news
        del self.outages[node]
        self.alerts[node] = self.count_alerts(node)

    # ---- observations ----

    def read_alerts(self, person):
        return self.run(person, "alerts", "--json", statuses=(0, 1, 2, 3)).json

    def read_own_view(self, command):
        return json.loads(self.watcher.shell(f"gridtui {command} --json", check=False).stdout)

    def lists(self, document, node):
        return any(alert["name"] == node for alert in document["alerts"] + document["muted"])

    def count_alerts(self, node):
        return sum(line.startswith(("CRITICAL", "WARNING")) and node in line for line in self.watcher.read_messages())

    def require_agreement(self):
        self.read_alerts("ada")  # delivers her changes; bo delivers his before he is asked
        views = [self.read_alerts("bo"), self.read_alerts("ada"), self.read_own_view("alerts")]
        expected = {(*mute, why) for why, mute in self.mutes.items() if mute[1] != "drained"}
        for view in views:
            assert view["watcher"] == "node1"
            assert {(mute["name"], mute["kind"], mute["who"], mute["why"]) for mute in view["mutes"]} == expected
        self.known = {person: dict(self.mutes) for person in self.known}

    def require_same_drains(self):
        views = [self.run(person, "job", "nodes", "--json").json for person in self.known]
        expected = {node for node, kind, _ in self.mutes.values() if kind == "drained"}
        assert [list_drained(view) for view in [*views, self.read_own_view("job nodes")]] == [expected] * 3


def list_drained(document):
    return {node["node"] for node in document["nodes"] if node["drained"]}


@pytest.fixture(scope="module")
def team(lab, tmp_path_factory):
    with ExitStack() as stack:
        team = Team(lab, tmp_path_factory.mktemp("team"), stack)
        team.start_watcher()
        yield team


def test_only_the_group_has_access(team):
    team.mute("ada", "node2", "maintenance", "secret reason")
    refusal = "your login eve is not in its group team; "
    for words in (["alerts"], ["events"], ["maintenance", "node2", "--end"], ["silence", "node3"], ["doctor"]):
        done = team.run("eve", *words, statuses=(0, 1))
        assert refusal.rstrip("; ") in done.stdout + done.stderr
        assert "secret reason" not in done.stdout + done.stderr
    raw = "import socket; s = socket.socket(1); s.connect('\\0gridtui-watcher/team/node1'); print(s.recv(9999))"
    assert '"refusal": "no-access"' in team.watcher.shell(f'python3 -c "{raw}"', login="eve").stdout
    team.run("eve", "silence", "node3", "--end")
    team.require_agreement()

    team.watcher.root("gpasswd --add eve team")
    assert "secret reason" in team.run("eve", "alerts").stdout
    team.watcher.root("gpasswd --delete eve team")
    assert refusal in team.run("eve", "alerts").stderr
    team.end("bo", "node2", "maintenance")


def test_a_colleague_with_only_the_job_login_knows_of_maintenance(team, lab, tmp_path):
    team.mute("ada", "node2", "maintenance", "new fans")
    team.watcher.root("gpasswd --add grid team")
    inventory = json.loads((team.laptops["ada"].folder.parent / "inventory.yaml").read_text())
    inventory["all"]["vars"]["gridtui_job_user"] = "grid"
    (tmp_path / "inventory.yaml").write_text(json.dumps(inventory))
    with Laptop(lab, tmp_path, "guest") as guest:
        add_login(lab, "grid", guest.public_key)
        for _ in range(2):
            done = guest.run("run", "-w", "node[2-3]", "--array", "1-4", "--", "hostname; sleep 1", cwd=guest.project)
            assert done.stdout.split() == ["node3"] * 4, done
            assert "watcher" not in done.stderr
    assert team.watcher.root("journalctl").count("Invalid user guest") == 1, "fail2ban counts these"
    team.end("ada", "node2", "maintenance")


def test_a_waiting_client_is_no_use_of_the_watchers_node(team):
    team.mute("bo", "node2", "maintenance", "busy")
    waiting = team.laptops["bo"].start("job", "submit", "--wait", "-w", "node2", "--", "true")
    until(lambda: "python3 -I -S -" in team.watcher.root("ps -eo args"))
    plan = team.run("ada", "reboot", "node1", "--dry-run", statuses=(0, 1))
    assert "bo runs" not in plan.stdout + plan.stderr, plan
    team.end("bo", "node2", "maintenance")
    assert waiting.wait(90).status == 0


def test_only_a_colleagues_maintenance_holds_up_a_reboot(team):
    def plan(person, *options):
        done = team.run(person, "reboot", "node2", "--dry-run", *options, statuses=(0, 1))
        return done.stdout.splitlines()[0]

    team.mute("ada", "node2", "drained", "benchmark")
    assert plan("bo") == "node2: will reboot"
    team.mute("ada", "node2", "maintenance", "new fans")
    assert plan("ada") == "node2: will reboot"
    assert plan("bo") == "node2: skipped, in use: in maintenance by ada: new fans"
    assert plan("bo", "--force") == "node2: will reboot, although it is in use: in maintenance by ada: new fans"
    assert "in maintenance by ada: new fans" in team.run("bo", "sleep", "node2", "--dry-run", statuses=(1,)).stdout
    team.end("ada", "node2", "maintenance")
    assert plan("bo") == "node2: will reboot"
    team.end("ada", "node2", "drained")


def test_two_people_who_wait_for_a_node_reboot_it_once(team):
    team.run("mon", "maintenance", "node2", "--why", "new fans")
    team.mute("ada", "node2", "drained", "for the reboot")
    runs = [team.laptops[person].start("reboot", "node2", "--when-free", "--yes") for person in ("ada", "bo")]
    for running in runs:
        until(lambda running=running: b"waiting: in use: in maintenance by mon" in running.so_far(), running.so_far)
    with Firmware(team.lab):
        team.end("ada", "node2", "maintenance")
        results = [running.wait(400) for running in runs]
    assert [done.status for done in results] == [0, 0], results
    assert sum("someone else did that meanwhile" in done.stdout for done in results) == 1, results
    team.end("ada", "node2", "drained")


def test_a_colleagues_reboot_is_named_and_its_damage_stops_other_reboots(team):
    unit = "[Service]\nExecStart=/bin/false\n[Install]\nWantedBy=multi-user.target\n"
    install = f"printf '{unit}' > /etc/systemd/system/app.service; systemctl enable app"
    team.lab.run("node2", ["sh", "-ec", install])
    running = team.laptops["ada"].start("reboot", "node2", "--yes")
    until(lambda: team.lab.states()["node2"] == "exited", running.so_far, timeout=120)
    late = team.run("bo", "maintenance", "node2")
    assert "node2 may go down in spite of your maintenance: reboot pending (by ada)" in late.stderr
    assert "may go down" not in team.run("bo", "maintenance", "node2", "--end").stderr
    waiting = team.laptops["bo"].start("reboot", "node3", "--yes")
    until(lambda: b"waiting: ada is rebooting node2" in waiting.so_far(), waiting.so_far)
    plan = team.run("bo", "reboot", "node1", "--dry-run", "--force").stdout
    assert "it is the watcher" in plan and "it waits" not in plan
    assert "it waits for the reboot of node2 by ada" in team.run("bo", "reboot", "node3", "--dry-run").stdout
    with Firmware(team.lab):
        assert running.wait(400).status != 0
        assert "node2 has had a problem since its reboot by ada" in waiting.wait(60).stdout
        again = team.run("bo", "reboot", "node2", "--yes", statuses=(1, 2))
        assert "rebooted, but still has a new problem" in again.stdout

    team.run("ada", "maintenance", "node2")
    for person in ("ada", "bo"):
        refusal = team.run(person, "reboot", "node3", "--dry-run", statuses=(1,)).stdout
        assert "node2 has had a problem since its reboot: app.service" in refusal
    team.run("bo", "ack", "node2")
    for person in ("ada", "bo"):
        assert "node3: will reboot" in team.run(person, "reboot", "node3", "--dry-run").stdout

    team.lab.run("node2", ["sh", "-ec", "systemctl disable app; systemctl reset-failed"])
    team.run("ada", "ack", "node2", "--end")
    team.run("ada", "maintenance", "node2", "--end")
    until(lambda: not team.lists(team.read_alerts("bo"), "node2"), timeout=120)
    team.alerts["node2"] = team.count_alerts("node2")


def test_a_service_that_does_not_start_again_stops_everyones_reboots(team):
    unit = "[Unit]\nConditionPathExists=/run/ready\n[Service]\nExecStart=/bin/sleep infinity\n"
    unit += "[Install]\nWantedBy=multi-user.target\n"
    install = f"printf '{unit}' > /etc/systemd/system/idle.service; touch /run/ready; systemctl enable --now idle"
    team.lab.run("node2", ["sh", "-ec", install])
    with Firmware(team.lab):
        assert "idle.service is not running" in team.run("ada", "reboot", "node2", "--yes", statuses=(1, 2)).stdout
    assert "idle.service is not running" in team.run("bo", "reboot", "node3", "--dry-run", statuses=(1,)).stdout
    team.lab.run("node2", ["systemctl", "disable", "idle"])
    assert "node3: will reboot" in team.run("bo", "reboot", "node3", "--dry-run").stdout


def test_a_suspended_reboot_yields_to_a_maintenance_that_has_begun_meanwhile(team):
    def read_boot():
        return team.lab.run("node3", ["systemctl", "show", "-p", "UserspaceTimestampMonotonic"]).stdout

    boot = read_boot()
    running = team.laptops["ada"].start("reboot", "node3", "--yes")
    until(lambda: b"rebooting, then" in running.so_far(), running.so_far, timeout=120)
    running.send(signal.SIGSTOP)
    team.run("bo", "maintenance", "node3", "--why", "new fans")
    running.send(signal.SIGCONT)
    assert "node3: in use: in maintenance by bo: new fans" in running.wait(60).stdout
    assert read_boot() == boot
    team.run("bo", "maintenance", "node3", "--end")


def test_all_three_agree_in_a_random_sequence(team):
    chance = random.Random(int(os.environ.get("GRIDTUI_SEED", "1")))
    actions = ["mute"] * 7 + ["end"] * 4 + ["jobs"] * 4 + ["power"] * 3 + ["watcher"] * 4 + ["reboot"] * 2
    chance.shuffle(actions)
    team.require_agreement()
    for step, action in enumerate(actions):
        person = chance.choice(["ada", "bo"])
        node = chance.choice(NODES)
        if action == "mute":
            team.mute(person, node, chance.choice(list(COMMANDS)), why=f"step {step}")
        elif action == "end" and team.known[person]:
            node, kind, _ = chance.choice(list(team.known[person].values()))
            team.end(person, node, kind)
        elif action == "jobs":
            team.run_jobs(person)
        elif action == "watcher":
            team.kill_watcher() if team.is_watching else team.start_watcher()
        elif action == "reboot" and node not in team.outages:
            team.reboot(person, node, kills_watcher=chance.random() < 0.5)
        elif action == "power":
            team.repair(person, node) if node in team.outages else team.cut_power(node)

        if team.is_watching:
            team.require_agreement()
        for name in set(NODES) - team.outages.keys():
            assert team.count_alerts(name) == team.alerts[name], (step, action, team.watcher.read_messages())

    for node in list(team.outages):
        team.repair("ada", node)
    if not team.is_watching:
        team.start_watcher()
    team.require_agreement()
    team.require_same_drains()
