"""`check` and the selection `reboot=1` see what needs a reboot on a node that has no /run/reboot-required.

The packages are mocks. rpm is real, and so is `needs-restarting` of dnf 4 and of dnf 5.
"""

import pytest

from gridtui._base.scripts import read_script
from gridtui.playbooks.catalogue import shipped
from tests.program import Program
from tests.thresholds import disable_rules

from . import chores, image
from .chores import sh

pytestmark = pytest.mark.timeout(180)
DEBIAN = (12, "testing")
_RPM = """
echo '%_dbpath /var/lib/rpm' | install -D -m 644 /dev/stdin /etc/rpm/macros
echo 9 | install -D -m 644 /dev/stdin /etc/dnf/vars/releasever
[ -e /usr/bin/dnf ] || ln -s dnf5 /usr/bin/dnf
# Debian enables this plugin, whose repository has no key.
rm -f /usr/lib/python3/dist-packages/dnf-plugins/local.py
"""
IMAGES = {
    12: image.Recipe("restarting4", chores.IMAGE, ("dnf-plugins-core",), _RPM),
    "testing": image.Recipe("restarting5", image.NODE_TESTING, ("createrepo-c", "dnf5", "rpm"), _RPM),
}
FILES = shipped() / "roles/reboot/files"
SCRIPT = read_script(FILES / "next_boot.sh", FILES / "reboot.sh")


@pytest.fixture
def gridtui(lab, tmp_path):
    with Program(tmp_path) as program:
        program.env["GRIDTUI_INVENTORY"] = str(lab.inventory)
        program.settings(disable_rules())
        yield program


def read_metric(gridtui, node):
    (report,) = gridtui.run("check", node, "--json").json["nodes"]
    return report["metrics"].get("reboot")


def explain(lab, node):
    return lab.run(node, ["sh", "-c", SCRIPT, "reboot", "why"], timeout=120).stdout.strip()


def test_an_updated_core_package_is_due(lab, gridtui):
    sh(lab, "node1", f"mv /usr/bin/apt-get /usr/bin/apt-get.hidden; {chores.REPOSITORY}")
    sh(lab, "node1", "repository rpm lab app 1; repository rpm lab glibc 1; dnf -qy install app")
    assert (read_metric(gridtui, "node1"), explain(lab, "node1")) == (0, "")

    sh(lab, "node1", "dnf -qy install glibc")
    assert (read_metric(gridtui, "node1"), explain(lab, "node1")) == (1, "required by updates (needs-restarting -r)")

    lab.restart("node1")
    assert (read_metric(gridtui, "node1"), explain(lab, "node1")) == (0, "")


def test_a_new_kernel_is_due_unless_the_running_one_is_pinned(lab, gridtui):
    install = "mkdir -p /lib/modules/$(uname -r) /lib/modules/99.0.0-1-pve /etc/kernel; cd /boot"
    sh(lab, "node2", f"{install}; touch vmlinuz-$(uname -r) vmlinuz-99.0.0-1-pve")
    assert read_metric(gridtui, "node2") == 0  # it is a container

    # The running kernel's file must not look like a new build.
    lab.restart("node2")
    sh(lab, "node2", "rm -f /.dockerenv /run/systemd/container; touch /boot/vmlinuz-99.0.0-1-pve")
    assert (read_metric(gridtui, "node2"), explain(lab, "node2")) == (1, "the kernel 99.0.0-1-pve boots next")
    assert gridtui.run("exec", "-w", "node2 & reboot=1", "--", "hostname").stdout.split()[-1] == "node2"

    sh(lab, "node2", "uname -r >/etc/kernel/proxmox-boot-pin")
    assert (read_metric(gridtui, "node2"), explain(lab, "node2")) == (0, "")
