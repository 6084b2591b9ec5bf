"""Jobs and the owner's policy on cgroup v2 with logind, for each kind of login."""

import signal
import time

import pytest

from ..waiting import until
from . import kernel

DEBIAN = (13, pytest.param(12, marks=pytest.mark.repeat))
ALL_LIMITS = ["cpu", "memory", "tasks"]
pytestmark = pytest.mark.timeout(240)


@pytest.fixture(params=["root", "lab", "grid"])
def login(request, sh):
    """Only `lab` lingers."""
    sh("loginctl enable-linger lab")
    return request.param


@pytest.fixture
def sh(kernel_lab):
    return lambda command: kernel_lab.run("node1", ["sh", "-c", command], timeout=300).stdout.strip()


@pytest.fixture
def program(kernel_lab, login, tmp_path):
    with kernel.open_program(kernel_lab, tmp_path, login) as program:
        yield program


def test_limits_are_enforced_or_reported_as_missing(program, login):
    doctor = next(one for one in program.run("doctor", "--json").json["findings"] if one["name"] == "job limits")
    done = program.run("job", "submit", "--wait", "--memory", "100M", "--", kernel.GREEDY, timeout=600)
    (attempt,) = program.run("job", "show", "1", "--json").json["attempts"]
    (node,) = program.run("job", "nodes", "--json", timeout=60).json["nodes"]
    if login == "grid":
        assert (attempt["cause"], attempt["limits"], node["limits"], doctor["ok"]) == ("memory", [], [], False), done
        for text in done.stderr, program.run("job", "show", "1").stdout, node["limits_why"], doctor["fix"]:
            assert "loginctl enable-linger grid" in text
    else:
        assert (attempt["cause"], attempt["limits"], node["limits"]) == ("memory", ALL_LIMITS, ALL_LIMITS), done
        assert doctor["ok"], doctor


@pytest.mark.invariant
def test_the_second_job_survives_a_disconnect(program, login, sh):
    """The first job of a connection keeps the session alive through the pulse, which ends 10 s after that job."""
    dispatcher = program.start("job", "dispatch")
    program.run("job", "submit", "--idle-after", "100d", "--", "true")  # waits, which keeps the channel open
    assert program.run("job", "submit", "--wait", "--", "true", timeout=600).status == 0
    until(lambda: not sh(f"ls ~{login}/.local/state/gridtui/jobs/run/*/pulse; :"), timeout=120)
    program.run("job", "submit", "--", "exec sleep 1717")
    pid = until(lambda: sh("pgrep -fx 'sleep 1717'; :"), timeout=120)
    dispatcher.send(signal.SIGTERM)
    dispatcher.wait(30)
    time.sleep(25)  # logind waits for 10 s
    try:
        cgroup = sh(f"cat /proc/{pid}/cgroup")
    finally:
        sh("pkill -fx 'sleep 1717'; :")
    assert {"root": "::/grid.slice/", "lab": "/user@1001.service/", "grid": "/session-"}[login] in cgroup


def test_an_idle_job_gives_way_to_the_owner(program, login, sh):
    words = ("--idle-after", "1s", "--idle-load", "10", "--idle-freeze", "1h")
    program.run("job", "submit", *words, "--", "exec sleep 1718")
    program.start("job", "dispatch")
    pid = until(lambda: sh("pgrep -fx 'sleep 1718'; :"), timeout=300)
    # A terminal whose last input is always new.
    sh("systemd-run --unit=typing sh -c 'while touch -a /dev/tty1; do sleep 0.5; done'")
    try:
        if login == "grid":  # without a cgroup, only freezing helps another user
            until(lambda: sh(f"ps -o stat= {pid}").startswith("T"), timeout=120)
        else:
            quota = f"cat /sys/fs/cgroup$(cut -d: -f3 /proc/{pid}/cgroup)/cpu.max"
            until(lambda: sh(quota) == "5000 100000", timeout=120)
            sh("systemctl stop typing")
            until(lambda: sh(quota) == "100000 100000", timeout=120)
    finally:
        sh("systemctl stop typing; pkill -KILL -fx 'sleep 1718'; :")


@pytest.mark.timeout(600)
@pytest.mark.parametrize("login", ["lab", pytest.param("root", marks=pytest.mark.repeat)], indirect=True)
def test_a_backlog_goes_on_after_a_reboot(kernel_lab, program, login, sh, tmp_path):
    jobs = f"~{login}/.local/state/gridtui/jobs"
    project = tmp_path / "project"
    project.mkdir()
    boot = kernel_lab.read_boot_id("node1").strip()
    work = f"echo x >>saved$GRIDTUI_INDEX; ! grep -q {boot} /proc/sys/kernel/random/boot_id || sleep 1719"
    done = program.run("run", "-d", "--array", "1-3", "--checkpoint", "saved*", "--", work, cwd=project, timeout=300)
    assert "3 jobs will run on node1 without this machine;" in done.stderr, done
    until(lambda: sh(f"pgrep -cfx 'sleep 1719'; ls {jobs}/backlog/*/attended; :") == "2", timeout=120)
    kernel_lab.restart("node1")
    units = "/etc/systemd/system/gridtui-backlog-* ~lab/.config/systemd/user/gridtui-backlog-*"
    until(lambda: not sh(f"ls -d {jobs}/backlog/* {units}; :"), timeout=240)
    assert program.run("job", "wait", timeout=120).status == 0
    assert [(project / f"saved{index}").read_text().count("x") for index in (1, 2, 3)] == [2, 2, 1]


@pytest.mark.timeout(600)
def test_the_stricter_limit_wins_also_after_a_reboot(kernel_lab, sh, tmp_path):
    """The policy is stricter about the CPU, and the playbook `sandbox` about memory."""

    def has_limits(cpu):
        text = sh("cd /sys/fs/cgroup/user.slice/user-1000.slice && cat cpu.max memory.max; :").split()
        return text[:1] == [cpu] and int(text[2]) < 1 << 30

    sh("mkdir -p /etc/gridtui; printf 'guests = grid\\ncpus = 0.3\\nmemory = 8G\\n' >/etc/gridtui/policy")
    with kernel.open_program(kernel_lab, tmp_path) as program:
        done = program.run("playbook", "run", "policy", "sandbox", "-e", "sandbox_podman=false", timeout=1800)
        assert done.status == 0, done
    until(lambda: has_limits("30000"), timeout=60)
    kernel_lab.restart("node1")
    until(lambda: has_limits("30000"), timeout=60)
    sh("systemctl daemon-reload")
    assert has_limits("30000")
    sh("systemctl stop gridtui-policy")
    until(lambda: has_limits("90000"), timeout=60)
