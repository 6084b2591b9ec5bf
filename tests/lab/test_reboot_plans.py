"""What gridtui itself runs or leaves on a node never keeps it from rebooting."""

import pytest

from tests.program import Program
from tests.thresholds import disable_rules

from . import chores, hardened
from .chores import sh

pytestmark = pytest.mark.timeout(180)
IMAGES = {12: chores.IMAGE}
USER_STORAGE = (
    """mkdir -p ~/.config/containers; printf '[storage]\\ndriver = "vfs"\\n' >~/.config/containers/storage.conf"""
)


def test_only_real_containers_count(lab, tmp_path):
    def plan():
        return program.run("reboot", "node1", "--dry-run").stdout

    def list_pause_processes():
        return sh(lab, "node1", "pgrep -u lab -x 'podman pause|catatonit'", check=False)

    sh(lab, "node1", "apt-get -qq update; apt-get -qq install uidmap")
    sh(lab, "node1", "rm -f /usr/bin/catatonit /usr/libexec/podman/catatonit")  # as provisioning leaves it
    lab.ssh("node1", USER_STORAGE, user="lab")
    with Program(tmp_path) as program:
        program.env["GRIDTUI_INVENTORY"] = str(lab.inventory)
        program.settings(disable_rules())
        assert program.run("run", "-w", "node1", "--", "true").status == 0
        assert sh(lab, "node1", "ls /home/lab/.local/share/containers") and not list_pause_processes()
        assert plan() == "node1: will reboot\n"

        lab.ssh("node1", hardened.IMAGE, user="lab")
        assert list_pause_processes() and plan() == "node1: will reboot\n"
        lab.ssh("node1", f"{chores.PODMAN} lab /bin/sh -c '/bin/busybox sleep 600'", user="lab")
        assert "in use: lab runs" in plan()
