"""Real guests of libvirt, QEMU, LXC and systemd-nspawn keep a node from rebooting, and are named."""

import pytest

from gridtui.playbooks import uses
from tests.program import Program
from tests.thresholds import disable_rules

from . import image
from .chores import sh

pytestmark = pytest.mark.timeout(180)

_PACKAGES = (
    "busybox-static",
    "libvirt-clients",
    "libvirt-daemon-system",
    "lxc",
    "qemu-system-x86",
    "systemd-container",
)
_SETUP = """
set -eu
systemctl disable libvirt-guests.service lxc-net.service
# The lab's nodes may neither raise limits nor manage devices.
cat >>/etc/libvirt/qemu.conf <<END
cgroup_controllers = []
namespaces = []
remember_owner = 0
security_driver = "none"
max_core = 0
END
"""
IMAGES = {12: image.Recipe("guests", image.NODE, _PACKAGES, _SETUP)}

# The virtual machines stay paused, and so cost no CPU.
GUESTS_OF_ROOT = """
echo '<domain type="qemu"><name>my web</name><memory unit="MiB">16</memory><os><type>hvm</type></os></domain>' >/srv/web
virsh create /srv/web --paused

mkdir -p /srv/tiny/bin /srv/tiny/usr /srv/tiny/etc /srv/tiny/proc /srv/tiny/sys /srv/tiny/dev /var/lib/lxc/dns
cp /bin/busybox /srv/tiny/bin/
touch /srv/tiny/etc/os-release
systemd-run --unit=tiny systemd-nspawn --register=no --keep-unit -D /srv/tiny /bin/busybox sleep 900

cat >/var/lib/lxc/dns/config <<END
lxc.rootfs.path = /srv/tiny
lxc.init.cmd = /bin/busybox sleep 900
lxc.net.0.type = empty
lxc.apparmor.profile = unchanged
END
lxc-start -n dns
"""
GUESTS_OF_A_USER = """
mkdir -p .config/libvirt
echo 'max_core = 0' >.config/libvirt/qemu.conf
virsh -c qemu:///session create /srv/web --paused
qemu-system-x86_64 -S -m 16 -display none -daemonize -name plain
"""
USES = [
    "lab runs 2 virtual machines: my web, plain",
    "2 containers are running: dns, tiny",
    "a virtual machine is running: my web",
]


def test_running_guests_are_named_with_and_without_root(lab, tmp_path):
    def plan():
        return program.run("reboot", "node1", "--dry-run").stdout

    with Program(tmp_path) as program:
        program.env["GRIDTUI_INVENTORY"] = str(lab.inventory)
        program.settings(disable_rules())
        assert plan() == "node1: will reboot\n"  # the managers alone are no use

        sh(lab, "node1", GUESTS_OF_ROOT)
        lab.ssh("node1", GUESTS_OF_A_USER, user="lab", timeout=180)
        assert plan() == f"node1: skipped, in use: {'; '.join(USES)}\n"

    without_root = lab.run("node1", ["sh", "-c", uses.build_script()], user="grid").stdout
    assert [str(use) for use in uses.parse_uses(without_root) if use.kind != "unseen"] == USES
