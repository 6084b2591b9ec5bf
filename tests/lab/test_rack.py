"""Playbooks as the owner of a rack runs them.

The login needs a sudo password, and sshd accepts no variables.
"""

import json
import signal

import pytest

from ..playbooks.test_warm import PROBE, probe
from ..program import Program
from .plays import SEVEN
from .test_playbooks import begun

# The first module: it builds the image of 13 while the other workers build that of 12.
DEBIAN = (13, pytest.param(12, marks=pytest.mark.repeat))
pytestmark = pytest.mark.timeout(400)

PASSWORD = "sesame-817"
ADMIN = f"""
useradd -m -s /bin/bash -G sudo admin && echo admin:{PASSWORD} | chpasswd
cp -r /root/.ssh /home/admin/ && chown -R admin: /home/admin
userdel -r grid
sed -i /^AcceptEnv/d /etc/ssh/sshd_config && systemctl restart ssh
"""


@pytest.fixture(scope="module")
def rack(lab):
    for name in ("node1", "node2"):
        lab.run(name, ["sh", "-ec", ADMIN])
    return lab.inventory_as("admin")


@pytest.fixture
def start(rack, tmp_path):
    (tmp_path / "password").write_text(f"{PASSWORD}\n")
    with Program(tmp_path) as program:
        inventory = program.inventory(rack)

        def run(*words, where="node1"):
            options = ("--json", "--become-password-fd", "0", "--confirm-within", "240", "-w", where)
            with (tmp_path / "password").open() as stdin:
                return program.start("-i", inventory, "playbook", "run", *options, *words, stdin=stdin)

        yield run


def write(folder, tasks):
    (folder / "library").mkdir()
    (folder / "library" / "probe.py").write_text(PROBE)
    (folder / "play.yml").write_text(
        json.dumps([{"hosts": "all", "become": True, "gather_facts": False, "tasks": tasks}])
    )
    return folder / "play.yml"


def statuses(running):
    done = running.wait()
    assert done.status == 0, done
    return [one["status"] for one in done.json["results"]]


def test_the_warm_connection_with_sudo(lab, start, tmp_path):
    tasks = [
        *probe("p.warm", "p.env.USER == 'root'", "p.env.SUDO_USER == 'admin'"),
        *probe("'Incorrect sudo password' in p.msg", vars={"ansible_become_password": "wrong"}, ignore_errors=True),
        *probe("p.warm", "p.env.USER == 'admin'", become=False),
        *probe("p.warm", "p.env.USER == 'games'", become_user="games"),
        {"command": "usermod -aG video games"},
        {"command": "id -nG", "become_user": "games", "register": "id", "failed_when": "'video' not in id.stdout"},
        {"copy": {"content": "text", "dest": "/srv/file"}},
        *probe("p.env.USER == 'root'", poll=1, **{"async": 100}),
    ]
    assert statuses(start(write(tmp_path, tasks))) == ["changed"]
    assert lab.run("node1", ["stat", "-c", "%U %a %s", "/srv/file"]).stdout == "root 644 4\n"
    assert lab.run("node1", ["pgrep", "-af", "gridtui-worker"], check=False).stdout == ""
    assert PASSWORD not in lab.run("node1", ["journalctl"]).stdout


def test_a_stopped_run_leaves_no_process(lab, start, tmp_path):
    # Unknown flags leave node2 to ssh.
    flags = "{{ '-H -S -n' if inventory_hostname == 'node1' else '-S -n' }}"
    running = start(write(tmp_path, [{"command": "sleep 987.6", "become_flags": flags}]), where="node[1-2]")
    begun(lab, running, "node1", "node2")
    running.send(signal.SIGINT)
    assert running.wait().status == 130
    for name in ("node1", "node2"):
        assert lab.run(name, ["pgrep", "-af", "sleep 987|python"], check=False).stdout == ""


def test_all_playbooks_repeat_drift_and_undo(lab, start):
    def run(*words):
        return statuses(start(*SEVEN, "-e", "ids_paths=[/usr/sbin]", *words, where="node[1-2]"))

    assert run() == ["changed", "changed"]
    assert run() == ["ok", "matching"]  # the second batch changed the mesh of the canary
    drift = "rm /etc/sudoers.d/90-gridtui; systemctl stop fail2ban; nft delete table inet gridtui"
    lab.run("node2", ["sh", "-ec", drift])
    assert run() == ["matching", "changed"]
    repaired = "ls /etc/sudoers.d/90-gridtui; systemctl is-active fail2ban; nft list table inet gridtui"
    lab.run("node2", ["sh", "-ec", repaired])
    key = lab.run("node1", ["wg", "show", "all", "private-key"]).stdout.split()[1]
    assert run("--undo") == ["changed", "changed"]
    left = (
        "systemctl --failed --no-legend; ls -d /home/grid /etc/gridtui; pgrep -l 'wireguard|fail2ban|catatonit|podman';"
        f" grep -rlsF -e {key} /etc /var/lib/gridtui /tmp"
    )
    assert lab.run("node1", ["sh", "-c", left], check=False).stdout == ""
