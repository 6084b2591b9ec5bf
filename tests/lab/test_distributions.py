"""Metrics, posture and the job sandbox where distributions differ, on Debian 12 and 13."""

from __future__ import annotations

import asyncio
import subprocess
from pathlib import Path

import pytest

from gridtui import Fleet
from gridtui.jobs import Spec
from gridtui.jobs.model import Sandbox, SandboxLevel
from gridtui.monitor import posture
from gridtui.monitor.probes import COMMAND, Tier

from ..monitor.probes.test_loop import node
from ..program import Program
from .image import INSTALL
from .lab import Lab
from .test_posture import TABLE

LOGIN = "root"  # only it gets the sandbox `systemd`
DEBIAN = (12, 13)

NETAVARK = """
table inet netavark {
    chain nv_2f259bab_10_88_0_0_nm16_dnat {
        tcp dport 6379 dnat ip to 10.88.0.2:6379
        ip daddr 127.0.0.1 tcp dport 8081 dnat ip to 10.88.0.3:80
    }
}
"""


def sh(lab: Lab, name: str, script: str) -> None:
    lab.run(name, ["sh", "-ec", script])


def findings(lab: Lab, name: str, user: str = "root") -> dict[str, str]:
    """Return posture findings by id."""
    question = f'exec runuser -u {user} -- sh -c "$0"'
    script = posture.script("00").decode().replace("have apt-get", "false")  # slow, and irrelevant here
    text = lab.run(name, ["sh", "-c", question, script]).stdout
    answer = posture.parse(text.encode(), "00", 0.0)
    assert answer is not None
    return {finding.id: finding.seen for finding in posture.assess(name, answer).findings}


async def test_root_gets_the_systemd_sandbox(lab: Lab, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path / "state"))
    (tmp_path / "slots.yaml").write_text("lab:\n  vars:\n    gridtui_slots: 8\n")
    fleet = Fleet.open([lab.inventory, tmp_path / "slots.yaml"])
    try:
        for network in (False, True):  # started by the holder, and as a service
            text = "touch file && test ! -e /root/.ssh && test ! -e /home/grid"
            await fleet.submit(Spec(text, where="node1", sandbox=Sandbox(least=SandboxLevel.SYSTEMD, network=network)))
        async with asyncio.timeout(120):
            assert [str(job.state) for job in await fleet.jobs.wait()] == ["succeeded"] * 2
    finally:
        await fleet.close()


def test_a_failing_sandbox_is_reported(lab: Lab, tmp_path: Path) -> None:
    sh(lab, "node2", "cd /usr/local/bin; echo 'echo no bus; exit 1' >systemd-run; chmod +x systemd-run")
    (tmp_path / "slots.yaml").write_text("lab:\n  vars:\n    gridtui_slots: 8\n")
    job = ("-i", lab.inventory, "-i", tmp_path / "slots.yaml", "job")
    reason = "cannot start the sandbox systemd, jobs get plain: no bus"
    with Program(tmp_path) as program:
        assert program.run(*job, "submit", "-w", "node2", "--wait", "--", "true").stderr.count(f"node2: {reason}") == 1
        assert reason in program.run(*job, "nodes").stdout


@pytest.mark.parametrize("logind", [False, True])
def test_only_logins_with_a_terminal_are_users(lab: Lab, logind: bool) -> None:
    if logind:
        lab.run("node1", ["sh", "-c", INSTALL, "install", "libpam-systemd"], timeout=200)
    ssh = ("ssh", "-F", str(lab.ssh_config), "node1")
    with node(*ssh, COMMAND) as probe:
        assert probe.ask(Tier.SLOW).metrics["users"] == 0
        with subprocess.Popen([*ssh, "-qtt", "echo; read x"], stdin=subprocess.PIPE, stdout=subprocess.PIPE) as login:
            assert login.stdout is not None and login.stdout.readline()
            metrics = probe.ask(Tier.SLOW).metrics
            login.communicate(b"\n")
    assert metrics["users"] == 1 and "users.idle" in metrics


def test_nis_redirects_and_the_command_line_of_sshd(lab: Lab) -> None:
    script = """
    useradd -p '' open
    printf '%s\\n' +:::::: +@staff::0:0::: -bob:::::: '# note' | tee -a /etc/passwd >>/etc/shadow
    sysctl -w net.ipv4.conf.eth0.forwarding=0
    echo 0 | tee /proc/sys/net/ipv?/conf/*/accept_redirects
    sysctl -w net.ipv4.conf.eth0.accept_redirects=1
    echo 'SSHD_OPTS=-oCiphers=aes256-ctr,aes128-cbc -oMACs=hmac-sha2-256 -o KexAlgorithms=curve25519-sha256' \
>/etc/default/ssh
    systemctl restart ssh
    """
    sh(lab, "node2", script)
    found = findings(lab, "node2")
    assert found["accounts-empty-password"] == "open" and "accounts-uid0" not in found
    assert found["kernel-network"] == "net.ipv4.conf.eth0.accept_redirects=1"
    assert found["ssh-weak"] == "aes128-cbc"
    sh(lab, "node2", "sysctl -w net.ipv4.conf.eth0.forwarding=1")
    found = findings(lab, "node2", "grid")
    assert found["ssh-weak"] == "aes128-cbc" and "kernel-network" not in found


def test_ports_of_ssh_socket_and_of_containers(lab: Lab) -> None:
    script = """
    mkdir /etc/systemd/system/ssh.socket.d
    printf '[Socket]\\nListenStream=2222\\n' >/etc/systemd/system/ssh.socket.d/port.conf
    systemctl daemon-reload; systemctl stop ssh; systemctl start ssh.socket
    """
    sh(lab, "node3", script)
    found = findings(lab, "node3")
    assert "ports-unfiltered" not in found and "ssh-password" in found
    sh(lab, "node3", f"echo '{TABLE}{NETAVARK}' | nft -f -")
    found = findings(lab, "node3")
    assert found["ports-unfiltered"] == "tcp 0.0.0.0:6379 (published container port)"
    assert "ports-dangerous" in found and "firewall-missing" not in found
    cover = 'add chain inet gridtui p; add rule inet gridtui p counter drop comment "gridtui: published ports"'
    lab.run("node3", ["nft", cover])
    assert "ports-unfiltered" not in findings(lab, "node3")
