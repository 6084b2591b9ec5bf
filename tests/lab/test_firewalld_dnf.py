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


def test_an_ordinary_login_counts_the_updates_of_a_signed_source(lab, run):
    def count_updates():
        (node,) = run("node3", "updates", "--json").json["nodes"]
        assert not node["error"]
        return node["updates"]

    before = count_updates()
    script = """
    repository rpm lab app 3
    gpg -q --batch --passphrase '' --quick-gen-key lab@example.org rsa2048 sign never
    gpg --armor --export >/srv/key.asc
    gpg --armor --detach-sign /srv/rpm/repodata/repomd.xml
    printf 'repo_gpgcheck=1\\ngpgkey=file:///srv/key.asc\\n' >>/etc/yum.repos.d/lab.repo
    dnf -qy makecache --refresh"""
    sh(lab, "node3", script)
    assert count_updates() == before + 1


def test_dnf_removes_old_kernels_but_not_the_running_one(lab, run):
    def list_kernels():
        return sorted(sh(lab, "node3", "rpm -q --qf '%{version} ' kernel-core").split())

    script = """
    KERNEL=$(uname -r) repository rpm lab kernel-core 1
    for version in 2 3; do KERNEL=$version-1.noarch repository rpm lab kernel-core $version; done
    repository rpm lab kmod-zfs-2 1 'Requires: kernel-core = 2-1'
    dnf -qy --refresh install kernel-core-1 kernel-core-2 kernel-core-3 kmod-zfs-2
    KERNEL=4-1.noarch repository rpm lab kernel-core 4"""
    sh(lab, "node3", script)
    printed = run("node3", "updates", "--apply", "--yes").stdout
    assert "kernel-core 2-1 (removed: " in printed and "kmod-zfs-2 1-1 (removed: " in printed
    assert "removed kernel-core 2-1" in printed
    assert list_kernels() == ["1", "3", "4"]

    # Without a limit, /boot fills.
    script = """
    KERNEL=5-1.noarch repository rpm lab kernel-core 5
    sed -i /^installonly_limit/d /etc/dnf/dnf.conf; echo installonly_limit=0 >>/etc/dnf/dnf.conf
    mv /boot /boot.all; mkdir /boot; mount -t tmpfs -o size=11M boot /boot; cp /boot.all/vmlinuz-* /boot/
    repository rpm lab app 4"""
    sh(lab, "node3", script)
    printed = run("node3", "updates", "--apply", "--yes").stdout
    assert "the new kernel is held: /boot has 2 MiB free, and a kernel takes 3 MiB" in printed
    assert list_kernels() == ["1", "3", "4"] and "upgraded 1 package" in printed


def test_dnf_holds_only_drivers_and_packages_that_would_end_work(lab, run):
    names = "nvidia-driver nvidia-gpu-firmware nvidia-container-toolkit hub web"
    script = r"""
    printf '[Service]\nExecStart=/bin/sh -c "setpriv --reuid=grid sleep 9999 & wait"\n' >/etc/systemd/system/hub.service
    printf '[Service]\nExecStart=/bin/sleep 9999\n' >/etc/systemd/system/web.service
    systemctl start hub web
    publish() { POSTUN="systemctl try-restart $1.service" repository rpm lab-security "$@"; }
    for name in $names; do publish $name 3; done
    dnf -qy --refresh install $(for name in $names; do echo $name-3; done)
    for name in $names; do publish $name 4; done"""
    sh(lab, "node3", f"names='{names}'{script}")
    printed = run("node3", "updates", "--apply", "--yes").stdout
    assert "hub, which would stop the programs of people" in printed
    assert "  restarts web\n" in printed and "; restarted web" in printed
    assert sh(lab, "node3", f"rpm -q --qf '%{{version}}' {names}") == "34434"
