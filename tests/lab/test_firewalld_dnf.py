"""The real firewalld and dnf, from Debian's packages: those of Debian 12, and the newest with dnf 5."""

import socket

import pytest

from ..program import Program
from ..waiting import until
from . import chores, image
from .chores import sh

_PACKAGES = ("createrepo-c", "firewalld", "netbase", "rpm")
DEBIAN = (12, "testing")
IMAGES = {
    12: image.Recipe("fedora-like", image.NODE, (*_PACKAGES, "dnf"), ""),
    "testing": image.Recipe("fedora-like5", image.NODE_TESTING, (*_PACKAGES, "dnf5"), "ln -sf dnf5 /usr/bin/dnf"),
}
pytestmark = [pytest.mark.repeat, pytest.mark.timeout(200)]


@pytest.fixture
def run(lab, tmp_path):
    def run_gridtui(node, *words, status=0):
        done = program.run("-i", lab.inventory, *words, "-w", node, timeout=400)
        assert status in (None, done.status), done
        return done

    with Program(tmp_path) as program:
        yield run_gridtui


def list_findings(run, node):
    (report,) = run(node, "posture", "--json", status=None).json["nodes"]
    return {finding["id"] for finding in report["findings"]}


def test_posture_follows_firewalld(lab, run):
    assert "firewall-missing" not in list_findings(run, "node1")
    sh(lab, "node1", "systemctl stop firewalld")
    assert "firewall-missing" in list_findings(run, "node1")


def test_the_playbook_refuses_firewalld_or_works_beside_it(lab, run):
    def list_open():
        ports = []
        for port in (7001, 7002, 7003):
            with socket.socket() as client:
                client.settimeout(1)
                ports += [port] * (client.connect_ex((lab.node("node2").address, port)) == 0)
        return ports

    sh(lab, "node2", "for port in 7001 7002 7003; do systemd-run -q python3 -m http.server -d /srv $port; done")
    sh(lab, "node2", "firewall-cmd --permanent --add-port=7001-7002/tcp; firewall-cmd --reload")
    until(lambda: list_open() == [7001, 7002], timeout=30)
    refused = run("node2", "playbook", "run", "firewall", status=1)
    assert "firewalld is active here" in refused.stdout + refused.stderr
    run(
        "node2",
        "playbook",
        "run",
        "firewall",
        "-e",
        '{"firewall_beside": true, "firewall_services": [{"port": "7002-7003"}]}',
    )
    assert list_open() == [7002]
    sh(lab, "node2", "firewall-cmd --reload; systemctl restart firewalld; firewall-cmd --state")
    assert list_open() == [7002]
    run("node2", "playbook", "run", "firewall", "--undo")
    assert list_open() == [7001, 7002]


def test_updates_with_dnf(lab, run):
    def list_packages():
        (node,) = run("node3", "updates", "--json").json["nodes"]
        return {package["name"]: (package["state"], package["security"]) for package in node["packages"]}

    sh(lab, "node3", chores.REPOSITORY + chores.DNF)
    packages = list_packages()
    assert [packages[name] for name in ("app", "pinned", "tool")] == [
        ("pending", True),
        ("held", True),
        ("pending", False),
    ]
    assert "updates-security" in list_findings(run, "node3")
    assert "libapp 1" in run("node3", "updates", "--apply", "--dry-run").stdout
    run("node3", "updates", "--apply", "--yes")
    installed = sh(lab, "node3", "rpm -q --qf '%{version}' app libapp pinned tool clash")
    assert (installed, sh(lab, "node3", "tail -n 1 /etc/app.conf")) == ("21121", "edited\n")
    assert not {"app", "tool"} & list_packages().keys()
