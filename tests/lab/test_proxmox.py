"""Proxmox gets full upgrades. With real apt and unattended-upgrades, and stand-in packages.

Their names and relations are those in debian/control of Proxmox's pve-manager and pve-kernel.
"""

import pytest

from tests.program import Program
from tests.thresholds import disable_rules

from . import chores
from .chores import sh
from .plays import play

pytestmark = pytest.mark.timeout(200)
LOGIN = "root"
OLD_KERNEL = "proxmox-kernel-6.8.12-4-pve-signed"
NEW_KERNEL = "proxmox-kernel-6.8.12-5-pve-signed"
INSTALL = f"""
repository deb pve-no-subscription pve-firmware 3.14-1
repository deb pve-no-subscription {OLD_KERNEL} 6.8.12-4
repository deb pve-no-subscription proxmox-kernel-6.8 6.8.12-4 'Depends: pve-firmware, {OLD_KERNEL}'
repository deb pve-no-subscription proxmox-default-kernel 1.1.0 'Depends: proxmox-kernel-6.8'
repository deb pve-no-subscription pve-manager 8.3.0 'Depends: dtach (<< 3)'
repository deb pve-no-subscription proxmox-ve 8.3.0 'Depends: proxmox-default-kernel, pve-manager'
for name in dtach vlan; do repository deb lab $name 1; done
apt-get -qq update; apt-get -qq install proxmox-ve vlan
repository deb lab-security dtach 2
"""
# The new pve-manager cannot come without a removal.
PUBLISH = f"""
repository deb pve-no-subscription {NEW_KERNEL} 6.8.12-5
repository deb pve-no-subscription proxmox-kernel-6.8 6.8.12-5 'Depends: pve-firmware, {NEW_KERNEL}'
repository deb pve-no-subscription pve-manager 8.3.1 'Depends: dtach' 'Conflicts: vlan' 'Replaces: vlan'
apt-get -qq update
"""
# The enterprise repository, as it answers a node without a subscription.
ENTERPRISE = """
cat >/opt/refuse.py <<'PYTHON'
import http.server
class Refuser(http.server.BaseHTTPRequestHandler):
    def do_GET(self):
        self.send_error(401)
http.server.HTTPServer(("127.0.0.1", 8401), Refuser).serve_forever()
PYTHON
systemd-run -q python3 /opt/refuse.py
until ss -ltn | grep -q :8401; do sleep 0.1; done
url=http://127.0.0.1:8401/enterprise.proxmox.com/debian/pve
echo "deb $url bookworm pve-enterprise" >/etc/apt/sources.list.d/pve.list
"""


@pytest.fixture
def gridtui(lab, tmp_path):
    def run(node, *words, status=0):
        done = program.run("updates", node, *words, timeout=400)
        assert done.status == status, done
        return done.stdout + done.stderr

    with Program(tmp_path) as program:
        program.env["GRIDTUI_INVENTORY"] = str(lab.inventory)
        program.settings(disable_rules())
        yield run


def read_versions(lab, node):
    rows = sh(lab, node, "dpkg-query -W -f '${db:Status-Status} ${Package} ${Version}\\n'").splitlines()
    return dict(row.split()[1:] for row in rows if row.startswith("installed "))


def test_security_updates_are_only_debians_and_all_others_are_full(lab, gridtui):
    sh(lab, "node1", chores.REPOSITORY + INSTALL + PUBLISH)
    listing = gridtui("node1")
    assert "kept-back" not in listing and "Proxmox does not mark its own security updates" in listing

    printed = gridtui("node1", "--apply", "--security", "--yes")
    assert "only without --security): proxmox-kernel-6.8, pve-manager\n" in printed
    versions = read_versions(lab, "node1")
    assert (versions["dtach"], versions["pve-manager"], versions["proxmox-kernel-6.8"]) == ("2", "8.3.0", "6.8.12-4")

    printed = gridtui("node1", "--apply", "--yes")
    assert "vlan 1 (removed: " in printed and "removed vlan; needs a reboot" in printed
    versions = read_versions(lab, "node1")
    assert versions["pve-manager"] == "8.3.1" and {"proxmox-ve", NEW_KERNEL} <= versions.keys()
    assert "pve-manager" in sh(lab, "node1", "apt-mark showauto")


def test_an_upgrade_that_would_break_proxmox_is_refused(lab, gridtui):
    sh(lab, "node2", chores.REPOSITORY + INSTALL)
    # As with a source of the next Debian: a package that apt must have conflicts with the installed Proxmox.
    sh(lab, "node2", "repository deb lab core 1 'Essential: yes'; apt-get -qq update; apt-get -qq install core")
    sh(lab, "node2", "repository deb lab core 2 'Essential: yes' 'Breaks: pve-manager (<< 9)'")
    before = read_versions(lab, "node2")
    assert "it would remove proxmox-ve; fix:" in gridtui("node2", "--apply", "--yes", status=1)

    sh(lab, "node2", "repository deb pve-no-subscription pve-manager 9.0.3")
    assert 'guide "Upgrade from 8 to 9"' in gridtui("node2", "--apply", "--yes", status=1)

    sh(lab, "node2", ENTERPRISE + "rm /etc/apt/sources.list.d/pve-no-subscription.list")
    refusal = gridtui("node2", "--apply", "--yes", status=1)
    assert "cannot upgrade Proxmox" in refusal and "401 Unauthorized; fix: add a subscription key" in refusal
    assert "no package list from Proxmox" in gridtui("node2")
    assert read_versions(lab, "node2") == before


def test_the_nightly_upgrade_leaves_proxmox_alone(lab, gridtui):
    assert "install only Debian's packages here" not in play(lab, "updates", hosts="node3").output
    sh(lab, "node3", chores.REPOSITORY + INSTALL + PUBLISH + ENTERPRISE)
    sh(
        lab,
        "node3",
        """echo 'Unattended-Upgrade::Origins-Pattern { "archive=lab-security"; };' >/etc/apt/apt.conf.d/51lab""",
    )
    assert "install only Debian's packages here" in play(lab, "updates", hosts="node3").output
    sh(lab, "node3", "systemctl start apt-daily-upgrade.service")
    versions = read_versions(lab, "node3")
    assert (versions["dtach"], versions["pve-manager"]) == ("2", "8.3.0")

    # The refusal of the enterprise repository does not matter while another one of Proxmox works.
    assert "401 Unauthorized; fix:" in gridtui("node3", "--apply", "--yes", status=1)
    assert read_versions(lab, "node3")["pve-manager"] == "8.3.1"
