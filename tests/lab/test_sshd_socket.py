"""The playbook `ssh` under a socket-activated sshd: a new port survives reboots, rollback and undo."""

from __future__ import annotations

import json
from collections.abc import Iterator
from pathlib import Path

import pytest

from ..program import Program
from .lab import Lab

DEBIAN = (12, 13)
pytestmark = pytest.mark.timeout(180)

SOCKET = "systemctl disable --now ssh.service && systemctl enable --now ssh.socket"
# As on Ubuntu 24.04: the service requires the socket, whose addresses a generator takes from sshd's configuration.
UBUNTU = r"""
set -e
cd /usr/lib/systemd
sed -i 's/^ListenStream=22/ListenStream=0.0.0.0:22\nListenStream=[::]:22\nBindIPv6Only=ipv6-only/' system/ssh.socket
echo RequiredBy=ssh.service >>system/ssh.socket
cat >system-generators/sshd-socket-generator <<'END'
#!/bin/sh
mkdir "$1/ssh.socket.d"
{
    printf '[Socket]\nListenStream=\n'
    /usr/sbin/sshd -G | sed -n 's/^listenaddress /ListenStream=/p'
} >"$1/ssh.socket.d/addresses.conf"
END
chmod 755 system-generators/sshd-socket-generator
"""
FILES = "find /etc/ssh /etc/systemd/system | sort; cat /etc/ssh/sshd_config /etc/group"
MOVE = ("run", "ssh", "--confirm-within=240", "-e", "ssh_settings={Port: 2222}")
UNDO = ("run", "ssh", "--confirm-within=240", "--undo")


class Server:
    """One node, and gridtui with an inventory for any of its ports."""

    def __init__(self, lab: Lab, name: str, program: Program) -> None:
        self.lab = lab
        self.name = name
        self.program = program

    def sh(self, command: str) -> str:
        return self.lab.run(self.name, ["sh", "-c", command]).stdout

    def playbook(self, port: int, *words: str, status: int = 0) -> str:
        login = self.program.inventory(json.dumps({"lab": {"vars": {"ansible_port": port}}}))
        done = self.program.run("-i", self.lab.inventory, "-i", login, "playbook", *words, "-w", self.name)
        assert done.status == status, done.stdout + done.stderr
        return " ".join((done.stdout + done.stderr).split())

    def ports(self) -> set[int]:
        assert self.sh("systemctl --failed --no-legend; systemctl is-active ssh.socket") == "active\n"
        lines = self.sh("ss -Hltn not src 127.0.0.0/8").splitlines()
        return {int(line.split()[3].rpartition(":")[2]) for line in lines}

    def reboot(self) -> None:
        self.lab.restart(self.name)
        self.sh("while systemctl -q is-active gridtui-guard; do sleep 0.2; done")


@pytest.fixture
def program(tmp_path: Path) -> Iterator[Program]:
    with Program(tmp_path) as program:
        yield program


def test_a_new_port_survives_a_reboot(lab: Lab, program: Program) -> None:
    node = Server(lab, "node1", program)
    node.sh(SOCKET)
    before = node.sh(FILES)

    assert "port 22 stays open because this login uses it" in node.playbook(22, *MOVE)
    assert node.ports() == {22, 2222}
    node.playbook(2222, *MOVE)
    assert node.ports() == {2222}
    node.reboot()
    assert node.ports() == {2222}

    node.playbook(2222, "rollback")
    assert node.ports() == {22, 2222}
    assert "cannot undo: that closes port 2222" in node.playbook(2222, *UNDO, status=1)
    node.playbook(22, *UNDO)
    assert node.ports() == {22}
    assert node.sh(FILES) == before
    assert node.sh("systemctl list-units --no-legend 'gridtui*'; pgrep -af 'gridtui/[g]uard' || true") == ""
    assert "fatal" not in node.sh("journalctl -u ssh.service")


def test_access_that_ends_with_a_reboot_is_not_confirmed(lab: Lab, program: Program) -> None:
    node = Server(lab, "node2", program)
    if node.sh("cat /etc/debian_version").startswith("13"):  # the generator needs `sshd -G`
        node.sh(UBUNTU)
    node.sh(SOCKET)
    node.playbook(22, *MOVE, "-e", "ssh_keep_login_port=false", "--no-confirm")
    assert node.ports() == {2222}

    node.sh("sed -i s/2222/2200/ /etc/systemd/system/ssh.socket.d/zz-gridtui.conf")
    refusal = "after a reboot sshd will listen on port 2200, but this login uses port 2222"
    assert refusal in node.playbook(2222, "confirm", status=1)
    node.reboot()
    assert node.ports() == {22}
    assert " rolled-back " in lab.ssh("node2", "/var/lib/gridtui/guard status")
