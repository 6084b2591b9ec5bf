"""`gridtui job shell` at a real terminal: on this machine, and on a real sshd."""

from __future__ import annotations

import contextlib
import os
import re
import signal
import subprocess
import time
from collections.abc import Iterator
from pathlib import Path

import pytest

from gridtui.jobs.model import AttemptKey, JobId
from gridtui.jobs.runner import sessions
from tests.waiting import until

from .. import leftovers
from ..program import Program
from ..ssh.openssh import Sshd
from .terminal import Terminal

pytestmark = [
    pytest.mark.timeout(180),
    pytest.mark.needs("tmux"),
]
LONG = 60


@pytest.fixture
def screen(program: Program, tmp_path: Path) -> Iterator[Terminal]:
    """A terminal for `gridtui -i inventory.yaml`, which knows `here`, through the local transport, and `n1`."""
    with Sshd(tmp_path / "n1") as sshd:
        program.inventory(
            "all:\n  vars: {gridtui_slots: 4}\n  hosts:\n    here: {ansible_connection: local}\n"
            f"    n1: {{ansible_host: {sshd.address}, ansible_port: {sshd.port}, ansible_user: {sshd.user},"
            f" ansible_ssh_private_key_file: {sshd.identity},"
            f" ansible_ssh_common_args: -F none -o UserKnownHostsFile={sshd.known_hosts}}}\n"
        )
        with Terminal(tmp_path, env={**program.env, "SHELL": "/bin/sh"}) as screen:
            screen.type(f"cd {program.folder}")
            yield screen
    left = leftovers.end(tmp_path)
    assert not left, left


def job(program: Program, number: int = 1) -> tuple[str, str]:
    """Return the job's state and node."""
    one = program.run("job", "show", str(number), "--json").json["job"]
    return one["state"], one["node"]


@pytest.mark.parametrize("node", ["here", "n1"])
def test_a_shell_holds_its_resources_until_it_exits(program: Program, screen: Terminal, node: str) -> None:
    screen.run(["gridtui", "job", "shell", "-w", node, "--cpus", "2", "--memory", "100M"])
    screen.until(lambda: f"job 1 on {node}" in screen.screen(), LONG)
    screen.type("echo cpus=$GRIDTUI_CPUS gpus=$CUDA_VISIBLE_DEVICES; stty size; sleep 555 & echo pid=$!=")
    screen.until(lambda: "cpus=2 gpus=-1\n30 140\n" in screen.screen(), LONG)
    pid_match = re.search(r"pid=(\d+)=", screen.screen())
    assert pid_match
    (row,) = [node for node in program.run("job", "nodes", "--json").json["nodes"] if node["jobs"]]
    assert (row["node"], row["cpus"]) == (node, 2)
    screen.resize(100, 20)
    screen.type("sleep 60; stty size")
    time.sleep(0.5)
    screen.press("C-c")
    screen.type("stty size; exit 7")
    screen.until(lambda: "exit=7" in screen.screen(), LONG)
    assert "20 100\n" in screen.screen()  # after the prompt, if the line was typed ahead of it
    assert job(program) == ("succeeded", node)
    with contextlib.suppress(FileNotFoundError):
        assert Path(f"/proc/{pid_match[1]}/cmdline").read_bytes() == b""  # a zombie


def test_a_command_has_the_terminal_and_gives_its_status(program: Program, screen: Terminal) -> None:
    screen.run(["gridtui", "job", "shell", "-w", "n1", "-c", "2", "--", "test -t 0 && echo cpus=$GRIDTUI_CPUS; exit 3"])
    screen.until(lambda: "exit=3" in screen.screen(), LONG)
    assert "\ncpus=2\n" in screen.screen()


def test_ctrl_c_while_it_waits_cancels_it(program: Program, screen: Terminal) -> None:
    screen.run(["gridtui", "job", "shell", "--cpus", "64"])
    screen.until(lambda: "no node has 64 cpus" in screen.screen(), LONG)
    screen.press("C-c")
    screen.until(lambda: "exit=130" in screen.screen(), LONG)
    assert job(program)[0] == "cancelled"


def test_a_closed_terminal_ends_it_while_another_process_dispatches(program: Program, screen: Terminal) -> None:
    dispatcher = program.start("job", "dispatch", fresh=True)
    screen.until(lambda: bool(program.run("job", "nodes", "--json").json["dispatcher"]), LONG)
    screen.run(["gridtui", "job", "shell", "-w", "n1"])
    screen.until(lambda: "job 1 on n1" in screen.screen(), LONG)
    screen.type("echo $((6 * 7))")
    screen.until(lambda: "\n42\n" in screen.screen(), LONG)
    screen.__exit__()
    until(lambda: job(program)[0] != "running")
    assert "connection to the terminal was lost" not in program.run("job", "logs", "1").stdout, (
        "it waited for a timeout"
    )
    dispatcher.close()


def test_without_a_terminal_submit_is_suggested(program: Program) -> None:
    done = program.run("job", "shell")
    assert (done.status, done.stderr) == (
        2,
        "error: a shell needs a terminal; use gridtui job submit --wait -- COMMAND\n",
    )


def test_the_terminal_waits_for_a_job_that_has_only_just_begun(tmp_path: Path) -> None:
    """Its files and cgroup are created after it is reported as running."""
    key = AttemptKey("0123abcd", JobId(1), 1)
    job = tmp_path / f"gridtui/jobs/spool/{key}"
    job.mkdir(parents=True)
    environment = os.environ | {"XDG_STATE_HOME": str(tmp_path)}
    words = ["sh", "-c", sessions.build_enter_command(key, f"echo inside >{tmp_path}/said; exit 7")]
    with subprocess.Popen(words, env=environment) as terminal:
        time.sleep(0.2)
        (job / "launcher").write_text("box_reset() { :; }\nbox_visible() { :; }\nbox_enter() { :; }\n")
        (job / "cmd").write_text(sessions.SHELL_JOB)
        with subprocess.Popen(["sh", job / "cmd"], start_new_session=True) as holder:
            assert (terminal.wait(10), holder.wait(10)) == (7, 0)
            os.killpg(holder.pid, signal.SIGKILL)  # in a job its cgroup does it
    assert (tmp_path / "said").read_text() == "inside\n"


@pytest.mark.slow
@pytest.mark.parametrize("shell", ["dash", "bash --posix", "busybox sh"])
def test_the_reservation_ends_without_heartbeats(tmp_path: Path, shell: str) -> None:
    """The 30 s timeout is shortened to 0.1 s."""
    (tmp_path / "cmd").write_text(f"sleep() {{ command sleep 0.1; }}\n{sessions.SHELL_JOB}")
    beat = tmp_path / "beat"
    with subprocess.Popen([*shell.split(), tmp_path / "cmd"], stdout=subprocess.PIPE, text=True) as holder:
        end = time.monotonic() + 1
        while time.monotonic() < end:
            beat.touch()
            time.sleep(0.01)
        assert holder.poll() is None
        output, _ = holder.communicate(timeout=10)
    assert holder.returncode == -15
    assert output == "the connection to the terminal was lost; with --keep 8h, a shell outlives its connection\n"
