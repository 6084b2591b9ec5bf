"""Fake GPUs on a real node, with real processes of several users, seen by an ordinary login."""

import json
import shlex
import time
from pathlib import Path

import pytest
import yaml

from ..program import Program
from ..thresholds import disable_rules
from ..waiting import until
from . import fake_gpus

pytestmark = pytest.mark.timeout(200)
ROOT = "/opt/gpus"
MOUNTS = ("/sys/bus/pci/devices", "/sys/class")


class GpuNode:
    def __init__(self, lab, program):
        self.lab = lab
        self.program = program

    def run(self, script):
        return self.lab.run("node1", ["sh", "-ec", script], timeout=60).stdout

    def show(self, cards, fault=""):
        code = f"import fake_gpus, pathlib; fake_gpus.install(pathlib.Path({ROOT!r}), {cards!r}, {fault!r})"
        self.run(f"cd /opt; python3 -B -c {shlex.quote(code)}")

    def start(self, user):
        self.run(f"id {user} || useradd {user}; systemd-run -q -u gpu-{user} --uid {user} sleep 600")
        return int(self.run(f"systemctl show -P MainPID gpu-{user}"))

    def read(self, *arguments):
        return self.program.run(*arguments, "--json").json


@pytest.fixture
def node(lab, tmp_path):
    with Program(tmp_path) as program:
        program.settings(disable_rules())
        group = yaml.safe_load(lab.inventory.read_text())["lab"]
        group["hosts"] = {
            "node1": group["hosts"]["node1"]
            | {"ansible_user": "lab", "gridtui_slots": 8, "gridtui_label_owner": "physics"}
        }
        program.env["GRIDTUI_INVENTORY"] = str(program.inventory(json.dumps({"lab": group})))
        node = GpuNode(lab, program)
        node.run(f"printf %s {shlex.quote(Path(fake_gpus.__file__).read_text())} >/opt/fake_gpus.py")
        node.show([{}])
        node.run(
            f"ln -sf {ROOT}/bin/nvidia-smi /usr/bin; "
            f"for path in {' '.join(MOUNTS)}; do mount --bind {ROOT}$path $path; done"
        )
        try:
            yield node
        finally:
            node.run(
                f"umount {' '.join(MOUNTS)}; systemctl stop 'gpu-*'; rm -r {ROOT} /usr/bin/nvidia-smi /opt/fake_gpus.py"
            )


@pytest.mark.parametrize("submit", [("job", "submit"), ("run", "--detach", "--project", "empty")])
def test_jobs_avoid_the_cards_of_colleagues_and_share_on_request(node, submit, tmp_path):
    (tmp_path / "empty").mkdir()
    gridtui = node.program
    theirs = [{"processes": {node.start("ada"): 500}}, {"processes": {node.start("bo"): 11000}, "load": 90}]
    node.show([*theirs, {}])
    assert [card["gpu"] for card in node.read("gpus", "--free")["gpus"]] == ["2"]
    command = "echo $$ $CUDA_VISIBLE_DEVICES $GRIDTUI_GPU_SHARE; exec sleep 600"
    assert gridtui.run(*submit, "--gpus", "0.5", "--array", "1-3", "--sandbox", "plain", "--", command).status == 0
    dispatcher = gridtui.start("job", "dispatch")
    until(lambda: gridtui.run("job", "logs", "1.2").stdout, timeout=60)
    pid, visible, share = gridtui.run("job", "logs", "1.2").stdout.split()
    assert (visible, share) == ("2", "0.5")
    node.show([*theirs, {"processes": {int(pid): 900}, "load": 60}])
    first, _, shared = node.read("gpus")["gpus"]
    assert (first["state"], first["processes"][0]["user"], first["processes"][0]["command"]) == (
        "idle",
        "ada",
        "/usr/bin/sleep 600",
    )
    assert first["idle"] > 0
    assert [(one["pid"], one["job"]) for one in shared["processes"]] == [(int(pid), "1.2"), (None, "1.1")]
    assert "node1:gpu2" in gridtui.run("job", "show", "1.2").stdout
    assert "GPUs of node1: 0 ada, 1 bo, 2 job 1.1+job 1.2" in gridtui.run("job", "nodes").stdout
    assert "in use by ada, bo" in gridtui.run("job", "why", "1.3").stdout
    assert node.read("job", "usage")["gpu_hours_by_owner"]["physics"] > 0
    gridtui.run("job", "cancel", "1")
    gridtui.run("job", "wait", "1")
    dispatcher.close()

    node.run("mount -o remount,hidepid=2 /proc")
    try:
        board = gridtui.run("gpus")
    finally:
        node.run("mount -o remount,hidepid=0 /proc")
    assert "(hidden)" in board.stdout and "ada" not in board.stdout and "hidepid" in board.stderr


def test_a_slow_nvidia_smi_is_no_fault(node):
    node.show([{"load": 100}, {}], "slow")
    done = node.program.run("check")
    assert done.status == 0, done
    assert [card["state"] for card in node.read("gpus")["gpus"]] == ["free", "free"]
    command = "echo $CUDA_VISIBLE_DEVICES"
    done = node.program.run("job", "submit", "--wait", "--gpus", "2", "--sandbox", "plain", "--", command, timeout=200)
    assert (done.status, node.program.run("job", "logs", "1").stdout) == (0, "0,1\n"), done


def test_a_backlog_waits_for_a_colleague_but_not_for_a_desktop(node):
    def count_runs():
        return len(node.run("cat /tmp/gpu-runs || true").split())

    desktop = node.start("gdm")
    free = {"processes": {desktop: 200}, "types": {desktop: "C+G"}}
    node.show([free])
    command = "echo x >>/tmp/gpu-runs; until [ -e /tmp/gpu-go ]; do sleep 0.2; done"
    node.program.run("job", "submit", "--gpus", "1", "--array", "1-2", "--sandbox", "plain", "--", command)
    assert node.program.run("job", "handover").status == 0
    until(lambda: count_runs() == 1, timeout=60)
    node.show([{"processes": {node.start("ada"): 200}}])
    node.run("touch /tmp/gpu-go")
    until(lambda: "-q -x" in node.run(f"cat {ROOT}/calls"), timeout=60)
    time.sleep(3)
    assert count_runs() == 1
    node.show([free])
    until(lambda: count_runs() == 2, timeout=60)
    assert node.program.run("job", "wait").status == 0


def test_broken_and_missing_cards_are_problems_until_accepted(node):
    def check():
        result = node.program.run("check")
        return result.status, result.stdout

    node.show([{}, {}])
    assert check()[0] == 0
    node.show([{}, {}, {"vendor": "apu", "memory": 512}], "mismatch")
    status, text = check()
    assert status == 2 and "reboot to load the new driver" in text and "gone" not in text
    assert node.read("facts")["nodes"][0]["gpus"] == ["AMD GPU 0x744c"]
    node.show([{}, {"vendor": "intel"}, {"vendor": "apu", "memory": 512}])
    for _ in range(3):
        status, text = check()
        assert status == 2 and "GPU 1 (NVIDIA RTX A5000) is gone" in text
    assert node.program.run("ack", "node1").status == 0
    until(lambda: node.read("check")["nodes"][0]["state"] == "OK")
