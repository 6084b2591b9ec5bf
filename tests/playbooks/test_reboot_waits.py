"""How long the role `reboot` waits after a boot, under real Ansible. A fake node stands in for the boot."""

import json
import shutil
import subprocess
import sys
from pathlib import Path

import pytest
import yaml

from .test_role_scripts import ROLES, FakeNode

ROOT_MOUNT = "25 1 8:1 / / rw - ext4 /dev/sda1 rw"
DATA_MOUNT = "26 25 0:50 / /data rw - nfs4 server:/data rw"
SETTLE_SECONDS = 9
"""Enough for three retries. But a single look at the slow node takes all the time that there is."""
SLOW_SYSTEMCTL = """
case $1 in
    is-system-running) echo degraded ;;
    list-units) cat "$0.failed" ;;
esac
if [ -e "$0.booted" ] && [ "$1" = {slow_command} ]; then
    echo >>"$0.looks"
    sleep {seconds}
fi
"""


def play_reboot(node, boot_command):
    """Run the role with this command in place of the reboot, and return the output of its failure."""
    role = node.root / "roles/reboot"
    shutil.copytree(ROLES / "reboot", role)
    script = role / "files/reboot.sh"
    script.write_text(node.relocate(script.read_text()))
    tasks = yaml.safe_load((role / "tasks/reboot.yml").read_text())
    boot = {"ansible.builtin.shell": f"cd {node.root}; touch bin/systemctl.booted; {boot_command}"}
    tasks = [boot if "ansible.builtin.reboot" in task else task for task in tasks]
    (role / "tasks/reboot.yml").write_text(yaml.safe_dump(tasks))

    environment = {"PATH": f"{node.root}/bin:/usr/bin:/bin", "GRIDTUI_MOUNTINFO": str(node.root / "mounts")}
    play = {"hosts": "all", "gather_facts": False, "environment": environment, "roles": ["reboot"]}
    variables = {"reboot_force": True, "reboot_settle_seconds": SETTLE_SECONDS}
    variables["ansible_python_interpreter"] = sys.executable
    command = [Path(sys.executable).with_name("ansible-playbook"), "-i", "fake,", "-c", "local"]
    command += ["-e", json.dumps(variables), node.file("play.yml", json.dumps([play]))]
    done = subprocess.run(command, input="", capture_output=True, text=True, check=False)
    assert done.returncode == 2, done.stdout + done.stderr
    return done.stdout


@pytest.mark.timeout(180)
@pytest.mark.parametrize(
    ("boot_command", "slow_command", "seconds", "message", "looks"),
    [
        # The test of the node's health asks this question once too.
        (f"echo '{ROOT_MOUNT}' >mounts", "is-system-running", 3, "no longer has /data", 2),
        ("echo db.service >bin/systemctl.failed", "list-units", SETTLE_SECONDS, "since the reboot: db.service", 1),
    ],
)
def test_the_clock_ends_the_wait_on_a_slow_node(tmp_path, boot_command, slow_command, seconds, message, looks):
    node = FakeNode(tmp_path)
    node.file("run/systemd/system/unit")
    node.file("mounts", f"{ROOT_MOUNT}\n{DATA_MOUNT}")
    node.file("bin/systemctl.failed")
    node.program("systemctl", SLOW_SYSTEMCTL.format(slow_command=slow_command, seconds=seconds))
    assert message in play_reboot(node, boot_command)
    assert len((tmp_path / "bin/systemctl.looks").read_text()) == looks
