"""A job that has filled its node's disk can still be held and stopped, and its end is reported."""

import json
import signal

import pytest
import yaml

from ..program import Program
from ..waiting import until

STATE = "/home/lab/.local/state/gridtui"
FILLERS = {
    "blocks": "cat /dev/zero >>big",
    "inodes": 'while true >"file.$n"; do n=$((n + 1)); done',
}

pytestmark = pytest.mark.timeout(120)


@pytest.fixture(params=FILLERS)
def filler(request):
    """It takes any space that becomes free."""
    return f"n=0; while :; do {FILLERS[request.param]}; echo $$ >/tmp/filler; sleep 0.2; done 2>/dev/null"


@pytest.fixture
def program(lab, tmp_path):
    lab.ssh("node1", f"mkdir -p {STATE}; rm -f /tmp/filler", user="lab")
    lab.run("node1", ["mount", "-t", "tmpfs", "-o", "size=4m,nr_inodes=300,uid=lab,mode=700", "none", STATE])
    group = yaml.safe_load(lab.inventory.read_text())["lab"]
    group["vars"]["gridtui_slots"] = 4
    group["hosts"] = {"node1": group["hosts"]["node1"]}
    with Program(tmp_path) as program:
        program.env["GRIDTUI_INVENTORY"] = str(program.inventory(json.dumps({"lab": group})))
        (tmp_path / "project").mkdir()
        (tmp_path / "project/input").write_text("text")
        yield program
    lab.run("node1", ["sh", "-c", f"kill -s KILL $(cat /tmp/filler) 2>/dev/null; umount -l {STATE}"])


def read_filler(lab, command):
    """Run a command with the filler's process id as $id, which is empty until the disk is full."""
    return lab.run("node1", ["sh", "-c", f"id=$(cat /tmp/filler 2>/dev/null); {command}; true"]).stdout.strip()


def await_full_disk(lab):
    until(lambda: read_filler(lab, "echo $id"), timeout=60)


def is_running(lab):
    """Whether the filler still writes its process id."""
    return bool(read_filler(lab, "touch /tmp/before; sleep 1; find /tmp/filler -newer /tmp/before"))


def show(program):
    return json.loads(program.run("job", "list", "--all", "--json").stdout)["jobs"][0]


def test_hold_and_cancel(lab, program, filler, tmp_path):
    assert program.run("run", "--detach", "--", filler, cwd=tmp_path / "project").status == 0
    await_full_disk(lab)
    held = program.run("job", "hold", "1")
    assert (held.status, is_running(lab)) == (0, False), held
    released = program.run("job", "release", "1")
    assert (released.status, is_running(lab)) == (0, True), released
    cancelled = program.run("job", "cancel", "1")
    assert (cancelled.status, is_running(lab)) == (0, False), cancelled
    program.run("job", "wait", "1")
    assert (show(program)["state"], show(program)["attempt"]) == ("cancelled", 1)


def test_ctrl_c(lab, program, filler, tmp_path):
    running = program.start("run", "--", filler, cwd=tmp_path / "project")
    await_full_disk(lab)
    running.send(signal.SIGINT)
    assert (running.wait().status, is_running(lab)) == (130, False)
    assert show(program)["state"] == "cancelled"


def test_the_time_limit(lab, program, filler, tmp_path):
    assert program.run("run", "--detach", "--wall", "4s", "--", filler, cwd=tmp_path / "project").status == 0
    await_full_disk(lab)
    until(lambda: not is_running(lab), timeout=60)
    program.run("job", "wait", "1")
    job = show(program)
    assert (job["state"], job["attempt"], "time limit" in job["why"]) == ("failed", 1, True), job


def test_a_backlog_goes_on_after_a_full_disk(lab, program, tmp_path):
    def count_starts():
        return len(lab.ssh("node1", "cat starts", user="lab").split())

    lab.ssh("node1", "rm -f go; : >starts", user="lab")
    command = "echo $s >>~/starts; until [ -e ~/go ]; do sleep 0.1; done"
    words = "run", "--detach", "--cpus", "4", "--grid", "s=1-3", "--", command
    assert program.run(*words, cwd=tmp_path / "project").status == 0
    until(count_starts, timeout=60)
    lab.ssh("node1", f"sleep 6; cat /dev/zero >{STATE}/fill; touch go; sleep 8; rm {STATE}/fill", user="lab")
    until(lambda: count_starts() == 3, timeout=30)


def test_a_data_set_that_does_not_fit_leaves_nothing(lab, program, tmp_path):
    data = tmp_path / "project/data"
    data.mkdir()
    for number in range(12):
        (data / str(number)).write_bytes(bytes([number + 1]) * 500_000)
    done = program.run("run", "--detach", "--data", "data", "--", "true", cwd=data.parent)
    assert "no space left" in done.stderr
    assert lab.ssh("node1", f"find {STATE}/ -type f -size +400k", user="lab").strip() == ""
