"""A data file system that a real boot loses stops `reboot`, and stays a problem until it is back or accepted."""

import pytest

from ..thresholds import CALM, disable_rules
from . import kernel

SETUP = """
mkdir /data /old /auto '/my disk'
truncate -s 32M /root/auto /root/mine
for disk in /dev/ubdb /dev/ubdc /root/auto /root/mine; do mkfs.ext4 -q $disk; done
modprobe loop
mount /dev/ubdb /data; mount /dev/ubdc /old; mount /root/mine '/my disk'
systemd-mount --automount=yes -t ext4 -o loop "$(losetup -f --show /root/auto)" /auto; ls /auto
usermod -a -G systemd-journal lab
"""


@pytest.mark.timeout(600)
def test_a_boot_loses_a_file_system(kernel_lab, tmp_path):
    def run(script):
        kernel_lab.run("node1", ["sh", "-ec", script], timeout=120)

    def list_problems():
        node = program.run("check", "--json", timeout=200).json["nodes"][0]
        assert all(reason["rule"] == "mounts.state" for reason in node["reasons"]), node["reasons"]
        return sorted(reason["object"] for reason in node["reasons"])

    run(SETUP)
    with kernel.open_program(kernel_lab, tmp_path) as program:
        program.settings(kernel.SLOW + "[posture]\ncheck = false\n" + disable_rules(CALM))
        assert list_problems() == []

        run("umount /old")  # no check sees this
        kernel_lab.restart("node1")
        assert list_problems() == ["/data", "/my disk"]
        run("mount /dev/ubdb /data")
        assert list_problems() == ["/my disk"]
        assert program.run("ack", "node1", timeout=200).status == 0
        program.run("check", timeout=200)
        assert list_problems() == []

        run("umount /data; mount /dev/ubdc /old")  # nor these
        inventory = kernel_lab.inventory_as("lab") + "    reboot_settle_seconds: 3\n"
        program.env["GRIDTUI_INVENTORY"] = str(program.inventory(inventory))
        reboot = program.run("reboot", "node1", "--yes", "--force", timeout=900)
        assert reboot.status == 1
        assert "no longer has /old." in reboot.stdout + reboot.stderr
        assert list_problems() == ["/old"]
