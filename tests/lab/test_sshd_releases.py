"""`ssh` and `firewall` give the same result with OpenSSH 9.2 and with the newest release.

The newest release prints mixed case in `sshd -T`.
"""

import re

import pytest

from ..program import Program
from . import image
from .plays import play

DEBIAN = (12, "testing")
IMAGES = {12: image.NODE, "testing": image.NODE_TESTING}
RESTRICT = (
    "printf 'PermitRootLogin no\\nAllowUsers lab root\\nMaxSessions 20\\n' >>/etc/ssh/sshd_config; systemctl reload ssh"
)
STATE = "sshd -T; ls -R /etc/ssh; nft list tables"

pytestmark = [pytest.mark.repeat, pytest.mark.timeout(200)]


@pytest.fixture
def run(lab, tmp_path):
    def run_playbook(node, *words):
        done = program.run("-i", lab.inventory, "playbook", "run", "-w", node, "--json", *words, timeout=400)
        assert done.status == 0, done
        return done

    with Program(tmp_path) as program:
        yield run_playbook


def sh(lab, node, command):
    return lab.run(node, ["sh", "-c", command]).stdout


def test_ssh_keeps_stricter_settings(lab, run):
    before = sh(lab, "node1", f"{RESTRICT}; {STATE}")
    assert ("PermitRootLogin no" in before) == (lab.recipe is image.NODE_TESTING)
    run("node1", "ssh")
    settings = sh(lab, "node1", "sshd -T").lower()
    assert {
        "permitrootlogin no",
        "allowusers lab",
        "maxsessions 20",
        "passwordauthentication no",
        "macs hmac-sha2-256-etm@openssh.com,hmac-sha2-512-etm@openssh.com,umac-128-etm@openssh.com",
    } <= set(settings.splitlines())
    kinds = [re.search("(?i)pubkeyacceptedalgorithms (.*)", text)[1].split(",") for text in (before, settings)]
    assert set(kinds[0]) == set(kinds[1]), "a kind of key that OpenSSH accepts by default is locked out"
    assert "allowgroups" not in settings
    assert play(lab, "ssh", hosts="node1").changed == {"node1": 0}
    run("node1", "ssh", "--undo")
    assert sh(lab, "node1", STATE) == before


def test_ssh_names_a_lockout(lab, run):
    sh(lab, "node2", "useradd -m -s /bin/sh alice && echo alice:sesame-4711 | chpasswd")
    assert re.search("locks out[^\n]*alice", run("node2", "ssh", "--dry-run").stdout)


def test_firewall_allows_the_port_of_the_next_boot(lab, run):
    before = sh(lab, "node3", f"printf 'Port 22\\nPort 2222\\n' >>/etc/ssh/sshd_config; {STATE}")
    run("node3", "firewall")
    assert "tcp dport { 22, 2222 }" in sh(lab, "node3", "nft list table inet gridtui")
    assert play(lab, "firewall", hosts="node3").changed == {"node3": 0}
    run("node3", "firewall", "--undo")
    assert sh(lab, "node3", STATE) == before
