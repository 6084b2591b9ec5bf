"""The playbooks base, sandbox, updates and ids on each Debian release.

They are set up once, used by two administrators, then undone. The tests run in order.
"""

from __future__ import annotations

import json
import subprocess
from collections.abc import Iterator
from pathlib import Path

import pytest

from ..program import Program
from .lab import Lab
from .test_roles import STATE, sh

pytestmark = pytest.mark.timeout(240)

DEBIAN = (pytest.param(12, marks=pytest.mark.repeat), 13)
PLAYBOOKS = ("base", "sandbox", "updates", "ids")
OTHER_KEY = "ssh-ed25519 AAAAC3NzaC1lZDI1NTE5AAAAIEvTuyp1bGdWhGaHUXVCkaPUEZEbgGTZIHi/BjWScJjc second"
REDIRECTS = "grep . /proc/sys/net/*/conf/*/accept_redirects /proc/sys/net/*/conf/*/send_redirects"
REBOOT_WINDOW = (
    "touch /run/reboot-required; systemctl start gridtui-reboot; cat /run/systemd/shutdown/scheduled; shutdown -c; "
    "rm /run/reboot-required"
)
LOG_SERVER = "systemd-run busybox nc -ll -p 5140 -e sh -c 'cat >>/tmp/received'"


class Setup:
    def __init__(self, lab: Lab, program: Program) -> None:
        self.lab = lab
        self.program = program
        self.network = lab.node("node1").address.rpartition(".")[0]
        self.before = self.sh(STATE + REDIRECTS)

    def sh(self, command: str, node: str = "node1") -> str:
        return sh(self.lab, node, command)

    def wait(self, condition: str, node: str = "node1") -> None:
        self.sh(f"for _ in $(seq 200); do {{ {condition}; }} && exit; sleep 0.3; done; exit 1", node)

    def run(self, *words: str, nodes: str = "node1", status: int = 0, **extra: object) -> str:
        variables = {
            "gridtui_grid_user": "jobs",
            "base_time_packages": [],
            "sandbox_podman": False,  # test_roles.py covers both
            "updates_reboot_at": "2099-01-01",
            "updates_at": "2099-01-01",
            "ids_paths": ["/usr/local"],
            "ids_retries": 2,
            **extra,
        }
        options = [f"-e{name}={json.dumps(value)}" for name, value in variables.items()]
        done = self.program.run("-i", self.lab.inventory, "playbook", "run", *words, "-w", nodes, *options, timeout=900)
        assert done.status == status, done.stdout + done.stderr
        return " ".join((done.stdout + done.stderr).split())

    def run_all(self) -> str:
        return self.run(
            *PLAYBOOKS,
            base_authorized_keys=[Path(f"{self.lab.key}.pub").read_text().strip()],
            ids_controllers=[f"{self.network}.201"],
            ids_log_host=self.lab.node("node3").address,
            ids_log_port=5140,
        )


@pytest.fixture(scope="module")
def node(lab: Lab, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Setup]:
    with Program(tmp_path_factory.mktemp("setup")) as program:
        # A witness's file is meant to outlast an undo.
        program.env["GRIDTUI_CONFIG"] = str(program.settings("[audit]\nwitness = false\n"))
        node = Setup(lab, program)
        node.sh(LOG_SERVER, "node3")
        node.run_all()
        yield node


def test_a_repeat_run_is_skipped(node: Setup) -> None:
    assert "matching: node1" in node.run_all()


def test_redirects_are_off_everywhere_and_the_host_kernel_is_left_alone(node: Setup) -> None:
    assert {line[-1] for line in node.sh(REDIRECTS).split()} == {"0"}
    assert node.sh("sed '/^#/d; /^net[.]/d' /etc/sysctl.d/90-gridtui-base.conf") == ""


def test_aide_accepts_the_configuration_that_lynis_finds(node: Setup) -> None:
    assert "NO differences" in node.sh("aide --config=/usr/local/etc/aide.conf --check")


def test_the_log_reaches_the_server(node: Setup) -> None:
    node.sh("logger -p auth.info a line from node1")
    node.wait("grep -q 'a line from node1' /tmp/received", "node3")


def test_needrestart_restarts_a_service_but_no_job(node: Setup) -> None:
    pids = "systemctl show --value -p MainPID gridtui-job web"
    node.sh(
        "cp /bin/sleep /opt/sleep; "
        "systemd-run -p Type=exec --unit=gridtui-job /opt/sleep 900; "
        "printf '[Service]\\nType=exec\\nExecStart=/opt/sleep 900\\n' >/run/systemd/system/web.service; "
        "systemctl daemon-reload; systemctl start web"
    )
    before = node.sh(pids).split()
    node.sh("rm /opt/sleep; cp /bin/sleep /opt/sleep; needrestart")
    after = node.sh(f"{pids}; systemctl stop gridtui-job web; rm /opt/sleep /run/systemd/system/web.service").split()
    assert after[0] == before[0] and after[1] not in (before[1], "0")


@pytest.mark.parametrize("terminal", ["-T", "-tt"])
def test_a_session_postpones_the_reboot(node: Setup, terminal: str) -> None:
    ssh = ["ssh", "-F", str(node.lab.ssh_config), terminal, "root@node1", REBOOT_WINDOW]
    done = subprocess.run(ssh, stdin=subprocess.DEVNULL, capture_output=True, check=True)
    assert b"MODE=reboot" not in done.stdout
    node.wait("journalctl -u gridtui-reboot | grep -q 'reboot postponed: root'")


def test_a_free_node_reboots_in_the_window(node: Setup) -> None:
    assert "MODE=reboot" in node.sh(REBOOT_WINDOW), node.sh("journalctl -u gridtui-reboot -n 9")


def test_a_second_administrator_keeps_the_first_key(node: Setup) -> None:
    assert "keeps 1 key" in node.run("base", base_authorized_keys=[OTHER_KEY], base_replace_keys=False)
    assert OTHER_KEY in node.lab.ssh("node1", "cat .ssh/authorized_keys", user="jobs")
    node.run("base", base_authorized_keys=[Path(f"{node.lab.key}.pub").read_text().strip()])
    assert OTHER_KEY not in node.lab.ssh("node1", "cat .ssh/authorized_keys", user="jobs")


def test_bans_are_shared_but_not_those_of_controllers_and_nodes(node: Setup) -> None:
    stranger, first_administrator, peer = (f"{node.network}.{last}" for last in (200, 201, 13))
    node.sh(
        f"ip address add {stranger}/24 dev eth0; for _ in 1 2 3; do timeout 5 ssh -b {stranger} -o BatchMode=yes "
        f"-o StrictHostKeyChecking=no mistyped@{node.network}.11 true; done; true",
        "node3",
    )
    node.wait(f"fail2ban-client banned | grep -qF {stranger}")
    node.sh(f"fail2ban-client set sshd banip {first_administrator} {peer}")
    node.run("ids", nodes="node[1-2]", ids_share_bans=True, ids_files=False)
    assert node.sh("fail2ban-client get gridtui-shared banip", "node2").split() == [stranger]
    assert "tcp dport 22 ip saddr @addr-set-shared drop" in node.sh("nft list table inet gridtui-bans", "node2")
    assert {first_administrator, peer} <= set(node.sh("fail2ban-client get sshd ignoreip").split())
    node.sh("test ! -e /etc/rsyslog.d/90-gridtui.conf")


def test_undo_leaves_nothing_but_the_users_work(node: Setup) -> None:
    uid = node.sh("id -u jobs").strip()
    node.lab.ssh("node1", "echo 42 >result", user="jobs")
    assert "/var/backups/gridtui/jobs-" in node.run(*reversed(PLAYBOOKS), "--undo")
    assert node.sh("cd /var/backups/gridtui; stat -c '%a %U' .; cat jobs-*/result") == "700 root\n42\n"
    assert node.sh(f"systemctl --failed --no-legend; pgrep -au {uid}; find /home /var /tmp -uid {uid}") == ""
    assert set(node.sh(STATE + REDIRECTS).splitlines()) ^ set(node.before.splitlines()) == set()
