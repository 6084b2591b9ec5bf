"""An administrator's week on three nodes whose sudo asks for a password.

The work is done from the command line, and from the dashboard.
"""

import json
import os
import re
import signal
import subprocess
import sys

import pytest

import gridtui
from tests.cli.terminal import Terminal
from tests.json_schemas import validate_json_output  # noqa: F401
from tests.program import Program
from tests.thresholds import disable_rules
from tests.waiting import until

from . import chores
from .chores import PASSWORD, sh
from .docker import LabError
from .test_updates import Firmware

pytestmark = pytest.mark.timeout(480)
IMAGES = {12: chores.IMAGE}
NAMES = ("node1", "node2", "node3")
SLOW_SCRIPT = "echo 'touch /run/installing; while [ -e /run/installing ]; do sleep 0.2; done' >/etc/app.hook"


class Admin:
    def __init__(self, lab, program):
        self.lab = lab
        self.program = program
        self.inventory = program.inventory(lab.inventory.read_text())
        program.env["GRIDTUI_INVENTORY"] = str(self.inventory)
        program.settings(disable_rules())

    def run(self, *words, status=0):
        done = self.program.run(*words)
        assert done.status == status, done
        return done

    def start(self, *words, password=PASSWORD):
        reader, writer = os.pipe()
        with open(reader, "rb"):
            with open(writer, "w") as pipe:
                pipe.write(f"{password}\n")
            return self.program.start(*words, "--become-password-fd", str(reader), pass_fds=[reader])

    def sudo(self, *words, status=0, password=PASSWORD):
        done = self.start(*words, password=password).wait()
        assert done.status == status and password not in done.stdout + done.stderr, done
        return done

    def select(self, selection):
        return list(by_node(self.run("updates", selection, "--json")))

    def list_people(self, *people):
        self.inventory.write_text(f"{self.lab.inventory.read_text()}    gridtui_users: {json.dumps(people)}\n")

    def list_versions(self, node):
        rpm = "rpm -qa --qf '%{name} %{version}\\n'"
        dpkg = "dpkg-query -W -f '${Package} ${Version}\\n'"
        return dict(map(str.split, sh(self.lab, node, rpm if node == "node3" else dpkg).splitlines()))

    def count_refusals(self):
        """Return the number of nodes on which a wrong password was tried."""
        return sum("authentication failure" in sh(self.lab, node, "journalctl -t sudo") for node in NAMES)


@pytest.fixture
def admin(lab, tmp_path):
    lab.remake(at_least=3)
    chores.prepare(lab)
    with Program(tmp_path) as program:
        yield Admin(lab, program)


def by_node(done):
    return {node["node"]: node for node in done.json["nodes"]}


def wait_for_script(lab, node):
    until(lambda: sh(lab, node, "ls /run/installing", check=False), timeout=90)


def test_updates(lab, admin):
    nodes = by_node(admin.run("updates", "--json"))
    states = {name: {p["name"]: (p["state"], p["security"]) for p in nodes[name]["packages"]} for name in NAMES}
    assert set(states["node1"]) == set(re.findall(r"^(\S+)/", sh(lab, "node1", "apt list --upgradable"), re.M))
    assert states["node1"]["clash"] == ("kept-back", False)
    for name in NAMES:
        assert (states[name]["app"], states[name]["pinned"]) == (("pending", True), ("held", True))
    assert admin.select("updates.security=2") == list(NAMES)

    sh(lab, "node2", "find /var/lib/apt /var/cache/apt -exec touch -d '40 days ago' {} +")
    assert re.search(r"node2 +6\? .* 40 d +the package lists are old", admin.run("updates").stdout)
    assert "lists are 40 d" in admin.run("check", "node2", "--warn", "updates.security=9", status=1).stdout
    before = [admin.list_versions(name) for name in NAMES]
    assert "app 1 → 2 (security)\n  libapp 1 (new)" in admin.sudo("updates", "--apply", "--dry-run").stdout
    admin.sudo("updates", "--apply", "--yes", password="mistyped", status=1)
    assert admin.count_refusals() == 1
    admin.sudo("updates", "--apply", status=2)  # nobody to ask

    # A failing script stays on the first node, also in the next run.
    for name in NAMES:
        sh(lab, name, "echo 'echo no space for the initramfs; exit 1' >/etc/app.hook")
    for _ in range(2):
        nodes = by_node(admin.sudo("updates", "--apply", "--yes", "--json", status=1))
        assert [nodes[name]["status"] for name in NAMES] == ["failed", "skipped", "skipped"]
        assert "no space for the initramfs" in nodes["node1"]["error"] and nodes["node1"]["broken"] == ["app"]
    assert "skipped: may not boot" in admin.sudo("reboot", "node1", "--yes", status=1).stdout
    assert [admin.list_versions(name) for name in NAMES[1:]] == before[1:]
    assert "app" in admin.run("check", "node1", status=1).stdout

    # The connection is cut while dpkg runs on node2, and the controller is killed while dnf runs.
    sh(lab, "node1", "rm /etc/app.hook")
    for name in NAMES[1:]:
        sh(lab, name, SLOW_SCRIPT)
    sh(lab, "node2", "systemd-run -u appd sleep 600; echo 'systemctl stop appd' >>/etc/app.hook")
    running = admin.start("updates", "--apply", "--yes")
    wait_for_script(lab, "node2")
    sh(lab, "node2", "pkill -KILL -f '^sshd: lab'; pkill -KILL -u lab; sleep 1; rm /run/installing")
    wait_for_script(lab, "node3")
    running.send(signal.SIGKILL)
    assert re.search(
        "node2: upgraded 2 .*; no longer running: appd.service; kept your /etc/app.conf ", running.wait().stdout
    )
    assert "upgrade running" in admin.run("updates", "node3").stdout
    sh(lab, "node3", "rm /etc/app.hook /run/installing")
    until(lambda: "3 packages changed; kept your /etc/app.conf" in admin.run("updates", "node3").stdout, timeout=60)

    for name, old in zip(NAMES, before, strict=True):
        new = admin.list_versions(name)
        others = {"tool": "2"} if name == "node3" else {"linux-image-lab": "2", "linux-image-9.9-lab": "1"}
        assert new == old | {"app": "2", "libapp": "1"} | others
        assert sh(lab, name, "cat /etc/app.conf; dpkg --audit") == "version 1\nedited\n"
    assert sh(lab, "node3", "cat /etc/app.rules") == "version 1\nedited\n"
    assert "libapp" in sh(lab, "node2", "apt-mark showauto")
    assert admin.sudo("updates", "--apply").stdout.count("nothing to install") == 2
    admin.run("check")
    assert "apply" in admin.run("audit").stdout
    sh(lab, "node3", "mv /srv/rpm /srv/gone")
    assert "cannot refresh" in admin.sudo("updates", "node3", "--refresh", status=1).stdout
    sh(lab, "node3", "echo skip_if_unavailable=1 >>/etc/yum.repos.d/lab.repo; sed -i s,srv,moved, /etc/yum.repos.d/*")
    sh(lab, "node1", "sed -i s,srv,moved, /etc/apt/sources.list.d/*")
    assert "up to date" not in admin.run("updates").stdout and not admin.run("updates", "updates=0", status=3).stdout


def test_an_outage_stays_on_the_first_node(lab, admin):
    def upgrade(status):
        nodes = by_node(admin.sudo("updates", "node[1-2]", "--apply", "--yes", "--json", status=status))
        assert nodes["node2"]["status"] == ("skipped" if status else "upgraded")
        return nodes["node1"]["error"]

    unit = "[Service]\nExecStart=/usr/bin/env sh /etc/web\n[Install]\nWantedBy=multi-user.target"
    sh(lab, "node1", f"echo '{unit}' >/etc/systemd/system/web.service; echo exec sleep 600 >/etc/web")
    sh(lab, "node1", "systemctl enable --now web")
    for meanwhile in ("echo systemctl stop web >/etc/app.hook", "rm /etc/app.hook", "repository deb lab app 3", "true"):
        sh(lab, "node1", meanwhile)
        assert "web.service" in upgrade(1)
    hook = "echo 'sleep 8; exit 1' >/etc/web; systemctl restart web"
    sh(lab, "node1", f'systemctl start web; repository deb lab app 4; echo "{hook}" >/etc/app.hook')
    assert "web.service" in upgrade(1)
    sh(lab, "node1", "echo exec sleep 600 >/etc/web; systemctl start web; sleep 1; systemctl stop web")  # on purpose
    sh(lab, "node1", "repository deb lab app 5; echo systemctl stop ssh >/etc/app.hook")
    assert "down" in upgrade(1)
    assert "its last upgrade" in upgrade(4)
    sh(lab, "node1", "systemctl start ssh")
    upgrade(0)


def test_reboots(lab, admin):
    admin.inventory.write_text(lab.inventory.read_text().replace("node3:", "node3:\n      gridtui_parent: node1"))
    lab.ssh("node2", "nohup sleep 600 >/dev/null 2>&1 &", user="grid")
    sh(lab, "node3", "echo 'cryptdata /dev/sdz1 none luks' >/etc/crypttab")
    plans = by_node(admin.sudo("reboot", "@*", "--dry-run", "--json", status=1))
    assert (plans["node2"]["status"], plans["node2"]["uses"]) == ("in-use", ["grid runs sleep"])
    assert "passphrase of cryptdata" in plans["node3"]["warning"]
    sh(lab, "node3", "rm /etc/crypttab")
    with Firmware(lab) as firmware:
        running = admin.start("reboot", "@*", "--when-free", "--yes")
        until(lambda: len(firmware.ended) == 2, timeout=200)
        assert re.search("node2 .*drained", admin.run("job", "nodes").stdout)
        sh(lab, "node2", "pkill -u grid")
        assert running.wait().status == 0
        assert "drained" not in admin.run("job", "nodes").stdout
        assert (firmware.ended, firmware.together) == (["node3", "node1", "node2"], 1)

        # A GPU driver changes only on a node that can reboot.
        lab.ssh("node2", "nohup sleep 600 >/dev/null 2>&1 &", user="grid")
        with gridtui.connect(admin.inventory) as grid:
            results = grid.on("node[1-2]").updates(apply=True, reboot=True, sudo_password=PASSWORD)
        assert [(result.status, result.ok) for result in results.values()] == [("upgraded", True), ("upgraded", False)]
        assert firmware.ended[3:] == ["node1"]
    assert [admin.list_versions(name)["nvidia-driver-535"] for name in NAMES[:2]] == ["2", "1"]
    assert admin.select("reboot=1") == ["node2"]
    assert len(by_node(admin.run("updates", "node1", "--json"))["node1"]["last_upgrade"]["changes"]) == 5


def test_the_day_after_a_reboot(lab, admin):
    def wait_for_drain():
        until(lambda: "reboot pending" in admin.run("job", "nodes").stdout)

    lab.ssh("node2", "nohup sleep 600 >/dev/null 2>&1 &", user="grid")
    running = admin.start("reboot", "node2", "--when-free", "--yes")
    wait_for_drain()
    running.send(signal.SIGHUP)
    running.wait()
    assert "drained" not in admin.run("job", "nodes").stdout

    with Firmware(lab) as firmware:
        both = [admin.start("reboot", "node2", "--when-free", "--yes") for _ in range(2)]
        wait_for_drain()
        admin.run("job", "drain", "node2", "--why", "bad RAM")
        sh(lab, "node2", "sleep 5; pkill -u grid")
        assert [running.wait().status for running in both] == [0, 0] and firmware.ended == ["node2"]
        assert "bad RAM" in admin.run("job", "nodes").stdout

        # --force does not wait for a job.
        chores.start_container(lab, "node3", "scratch", "--rm")
        admin.run("job", "submit", "-w", "node3", "--", "sleep", "600")
        dispatcher = admin.program.start("job", "wait")
        until(lambda: sh(lab, "node3", "pgrep -fx 'sleep 600'", check=False))
        assert "delete the container scratch" in admin.sudo("reboot", "node3", "--force", "--yes").stdout
        admin.run("job", "cancel", "1")
        dispatcher.wait()

        # A service that fails at boot stops the next night's run, too.
        unit = "[Service]\nExecStart=/bin/false\n[Install]\nWantedBy=multi-user.target"
        sh(lab, "node1", f"echo '{unit}' >/etc/systemd/system/web.service; systemctl enable web")
        admin.inventory.write_text(f"{lab.inventory.read_text()}    reboot_settle_seconds: 9\n")
        for meanwhile in ("true", "true", "repository deb lab app 3", "true"):
            sh(lab, "node1", meanwhile)
            nodes = by_node(admin.sudo("updates", "--apply", "--reboot", "--yes", "--json", status=1))
            assert "web.service" in nodes["node1"]["error"] and firmware.ended[2:] == ["node1"]
        assert (admin.list_versions("node1")["app"], admin.list_versions("node2")["app"]) == ("3", "1")
        assert "node1 has had a problem since its reboot" in admin.sudo("reboot", "node2", "-n", status=1).stdout
        admin.run("ack", "node1")
        admin.sudo("reboot", "node2", "--dry-run")


def fill_disk(lab):
    script = """mkdir /data; mount -t tmpfs -o size=40M,mode=755 data /data; cd /data; mkdir -p grid/.cache/pip secret
    head -c 20M /dev/zero >grid/.cache/pip/wheel; chown -R grid grid; head -c 10M /dev/zero >secret/dump; \
chmod 700 secret
    head -c 9M /dev/zero >log; setsid sleep 600 <log >/dev/null 2>&1 & sleep 0.2; rm log"""
    sh(lab, "node1", script)


def test_a_full_disk_and_files_of_root(lab, admin, tmp_path):
    fill_disk(lab)
    (report,) = admin.run("du", "-w", "node1", "/data", "--json").json["nodes"]
    assert (report["unreadable"], report["unexplained"] >> 20) == (["/data/secret"], 19)
    with gridtui.connect(admin.inventory) as grid:
        result = grid.on("node1").du("/data")["node1"]
    assert (result.status, result.ok) == ("partial", False)
    assert result.error == "not seen: 1 unreadable directory (/data/secret)"
    (report,) = admin.sudo("du", "-w", "node1", "/data", "--sudo", "--json").json["nodes"]
    assert report["bytes"] == int(sh(lab, "node1", "du -sxB1 /data").split()[0]) and report["unexplained"] == 0
    assert [(owner["user"], owner["bytes"] >> 20) for owner in report["owners"]] == [("grid", 20), ("root", 10)]
    assert [(file["program"], file["path"], file["bytes"] >> 20) for file in report["deleted"]] == [
        ("sleep", "/data/log", 9)
    ]
    assert [cache["command"] for cache in report["caches"]] == ["pip cache purge"]

    (tmp_path / "note").write_text("for root\n")
    admin.sudo("push", "-w", "@*", "--sudo", tmp_path / "note", "/root/note", password="mistyped", status=1)
    assert admin.count_refusals() == 1
    admin.sudo("push", "-w", "@*", "--sudo", tmp_path / "note", "/root/note")
    assert admin.sudo("logs", "--file", "/root/note").stdout.count("for root") == 3


def test_people(lab, admin, tmp_path):
    subprocess.run(["ssh-keygen", "-q", "-t", "ed25519", "-N", "", "-f", tmp_path / "key"], check=True)
    key = (tmp_path / "key.pub").read_text().strip()

    def log_in(name, command="true"):
        options = "-F", "none", "-oBatchMode=yes", f"-oUserKnownHostsFile={lab.inventory.with_name('known_hosts')}"
        words = ["ssh", *options, "-i", tmp_path / "key", f"ann@{lab.node(name).address}", command]
        return subprocess.run(words, capture_output=True, check=False).returncode == 0

    others = "grep -hv -e ^ann: -e ^render: /etc/passwd /etc/shadow /etc/group"
    before = sh(lab, "node1", others)
    sh(lab, "node2", "useradd -mu 3456 ann")
    admin.list_people({"name": "ann", "keys": [key], "groups": ["render"], "sudo": "nopasswd", "expires": "2099-01-01"})
    admin.sudo("playbook", "run", "users", "--dry-run")
    assert not log_in("node1")
    admin.sudo("playbook", "run", "users")
    assert all(log_in(name, "[ $(id -u) = 3456 ] && id -nG | grep -w render && sudo -n true") for name in NAMES)
    for node in admin.sudo("users", "--json").json["nodes"]:
        (ann,) = (account for account in node["accounts"] if account["name"] == "ann")
        assert (ann["can_log_in"], ann["sudo"], ann["expires"], len(ann["keys"])) == (True, "nopasswd", "2099-01-01", 1)

    admin.list_people(
        {"name": "ann", "state": "locked"}, {"name": "lab", "state": "locked"}, {"name": "bbo", "state": "locked"}
    )
    log_in("node1", "touch thesis; nohup sleep 600 >/dev/null 2>&1 &")
    lab.stop("node3")
    done = admin.sudo("playbook", "run", "users", status=4)
    lab.start("node3")
    for text in (
        "ann: still runs",
        "sleep (",
        "lab: not changed, because that would lock out",
        "bbo: not locked",
        "node3",
    ):
        assert text in done.stdout + done.stderr
    assert [log_in(name) for name in NAMES] == [False, False, True]
    assert re.search(r"ann +node\[1-2\] .* no: locked", admin.sudo("users").stdout)

    sh(lab, "node1", "pkill -KILL -u ann; while pgrep -u ann; do sleep 0.1; done")
    losses = admin.sudo("playbook", "run", "users", "--undo", "-w", "node[1-2]").stderr
    assert "node1: users: removes ann;" in losses and "node2: users: unlocks ann;" in losses
    assert sh(lab, "node1", f"ls /home/ann/thesis; ! id ann; {others}") == f"/home/ann/thesis\n{before}"
    assert sh(lab, "node2", "id -nG ann; chage -l ann | grep -c 'Account expires.*never'") == "ann\n1\n"


def test_an_undo_keeps_what_people_have_changed_since(lab, admin):
    state = "getent shadow grid | cut -d: -f2,8; getent passwd grid | cut -d: -f7"
    before = sh(lab, "node1", state)
    first = "$6$salt$" + "a" * 86
    admin.list_people({"name": "grid", "password": first, "shell": "/bin/dash", "expires": "2099-01-01"})
    admin.sudo("playbook", "run", "users", "-w", "node[1-2]")
    assert sh(lab, "node1", state) == f"{first}:47117\n/bin/dash\n"
    changed = sh(
        lab, "node2", f"echo grid:my-own | chpasswd; usermod -s /usr/sbin/nologin grid; chage -E 0 grid; {state}"
    )

    undone = admin.sudo("playbook", "run", "users", "--undo", "-w", "node[1-2]")
    assert "removes the first password of grid" in undone.stderr
    assert (sh(lab, "node1", state), sh(lab, "node2", state)) == (before, changed)


def test_an_account_that_was_made_by_hand(lab, admin):
    key = lab.key.with_suffix(".pub").read_text().strip()
    state = "id -nG grid; cat ~grid/.ssh/authorized_keys*"
    sh(lab, "node1", "cp -p ~grid/.ssh/authorized_keys ~grid/.ssh/authorized_keys2")
    before = sh(
        lab, "node1", f"gpasswd -a grid sudo >/dev/null; echo 'grid ALL=(ALL) ALL' >/etc/sudoers.d/own; {state}"
    )

    def apply(*options, status=0):
        return admin.sudo("playbook", "run", "users", "-w", "node1", *options, status=status).stderr

    admin.list_people({"name": "grid", "keys": [f'from="192.0.2.1" {key}'], "sudo": False})
    for output in (apply("--dry-run", status=1), apply(status=1)):
        assert "still has sudo" in output and "with other options" in output
    for person in ({"name": "grid", "state": "locked"}, {"name": "grid"}):  # comes back without that key
        admin.list_people(person)
        apply()
    with pytest.raises(LabError):
        lab.ssh("node1", "true", user="grid")
    assert "puts grid back into the group sudo" in apply("--undo")
    assert sh(lab, "node1", state) == before


def test_people_edit_their_keys(lab, admin, tmp_path):
    keys = {}
    for name in ("old", "new", "own"):
        subprocess.run(["ssh-keygen", "-q", "-t", "ed25519", "-N", "", "-C", name, "-f", tmp_path / name], check=True)
        keys[name] = (tmp_path / f"{name}.pub").read_text().strip()
    file = "~ann/.ssh/authorized_keys"

    def apply(key):
        admin.list_people({"name": "ann", "keys": [keys[key]]})
        admin.sudo("playbook", "run", "users")
        return [sorted(sh(lab, node, f"grep -v ^# {file} | cut -d ' ' -f 3").split()) for node in NAMES]

    apply("old")
    for node, edit in zip(NAMES, ("/^#/d", "/^# End/d", f"/^# End/i {keys['own']}"), strict=True):
        sh(lab, node, f"sed -i '{edit}' {file}; grep -q own$ {file} || echo '{keys['own']}' >>{file}")
    assert apply("new") == [["new", "own"]] * 3
    sh(lab, "node1", f"echo '{keys['old']}' >>{file}")
    assert apply("new") == [["new", "own"]] * 3
    admin.sudo("playbook", "run", "users", "--undo")
    assert apply("new") == [["new", "own"]] * 3


def test_each_command_asks_once_on_a_terminal_and_forgives_a_typo(lab, admin, tmp_path):
    commands = {
        "exec --sudo -- id -un": "node3: root",
        "playbook run users": "lists nobody",
        f"push -w @* --sudo {admin.inventory} /root/": "3 nodes",
        "logs --file /root/inventory.yaml": "ansible_user",
        "posture": "GRADE",
    }
    with Terminal(tmp_path, env=admin.program.env, height=100) as terminal:
        for command, text in commands.items():
            terminal.run([sys.executable, "-m", "gridtui", *command.split()])
            for prompt, answer in (("password for all nodes", "mistyped"), ("refused it", PASSWORD)):
                terminal.until(lambda prompt=prompt: prompt in terminal.screen(), 60, command)
                terminal.type(answer)
            terminal.until(lambda: re.search(r"exit=\d", terminal.screen()), 60, command)
            assert text in terminal.screen() and "was refused" not in terminal.screen()
            terminal.type("clear")
            terminal.until(lambda: "exit=" not in terminal.screen(), 60)


def test_the_dashboard(lab, admin, tmp_path):
    fill_disk(lab)
    chores.start_container(lab, "node2", "web")
    sh(lab, "node2", SLOW_SCRIPT)
    with (
        Terminal(tmp_path, env=admin.program.env | {"COLUMNS": "140", "LINES": "30"}) as terminal,
        Firmware(lab) as firmware,
    ):

        def press(key, *texts, timeout=60):
            terminal.press(key)
            terminal.until(lambda: all(re.search(text, terminal.screen()) for text in texts), timeout, str(texts))

        terminal.run([sys.executable, "-m", "gridtui"])
        press("", "3 up")
        press("5", "3 with security updates")
        press("a", "password for all nodes")
        terminal.type("mistyped")
        press("", r"node\d refused it")
        terminal.type(PASSWORD)
        press("", "Upgrade: all 3 nodes", r"\(held\): pinned", "y yes")
        press("y", "node1 .* kept your /etc/app.conf")
        wait_for_script(lab, "node2")
        sh(lab, "node2", "pkill -KILL -f '^sshd: lab'; sleep 1; rm /run/installing")
        press("", "upgrade: done on 3 nodes", "2 to reboot", timeout=120)
        assert [admin.list_versions(name)["app"] for name in NAMES] == ["2"] * 3

        # Nothing below asks for the password again.
        press("Escape", "3 up")
        press("6", r"lab +node\[1-3\] +key, password +1 +yes")
        press("Escape", "3 up")
        press("d", r"node1:/data .* /data is 9\d % full", "root +secret/ +unreadable")
        press("F2", r"10\.\dM .* secret/", "deleted, but open in sleep")
        press("Escape", "3 up")
        press("S", "1 container")
        terminal.type("/container:web")
        press("K", r"Stop container:web on node2\?")
        press("y", "stop container:web: done", "○ inactive")
        assert sh(lab, "node2", "podman ps -q") == ""
        press("Up")  # text right after a confirmation is ignored, because it may be the sudo password
        press("+", r"Start container:web on node2\?")
        press("y", "start container:web: done")
        assert sh(lab, "node2", "podman ps -q")
        press("Up")
        press("L", "hello")

        terminal.type(":updates")
        press("", "2 to reboot")
        press("B", r"Reboot: node1\?", "skipped, in use: root runs", "y yes")  # the container has stayed in its session
        press("y", "node1 .* rebooted", timeout=200)
        assert firmware.ended == ["node1"]
