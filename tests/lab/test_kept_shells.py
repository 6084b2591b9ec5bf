"""Shells that outlive the laptop's connection, for an ordinary login on a real node."""

import contextlib
import os
import re
import signal
import subprocess
import time

import pytest

from ..waiting import until
from . import notebook
from .notebook import LONG, answer, ask_jupyter, await_shell

IMAGES = {12: notebook.IMAGE}
pytestmark = [pytest.mark.needs("tmux"), pytest.mark.timeout(300)]
START_KERNEL = """
from jupyter_client.manager import start_new_kernel
manager, client = start_new_kernel(kernel_name="model", startup_timeout=200)
client.execute_interactive("import model; print('value: ' + model.value)", timeout=200)
manager.shutdown_kernel(now=True)
"""


@pytest.fixture
def researcher(lab, tmp_path):
    with notebook.open_researcher(lab, tmp_path) as researcher:
        yield researcher
        researcher.gridtui("job", "cancel", "--all")


@pytest.mark.parametrize("away", [30, pytest.param(300, marks=pytest.mark.repeat)])
def test_a_day_without_lingering(researcher, away):
    notebook.live_day(researcher, away, limited=False)


def test_a_day_with_lingering(researcher):
    researcher.root("loginctl enable-linger grid")
    try:
        notebook.live_day(researcher, away=30, limited=True)
    finally:
        researcher.root("loginctl disable-linger grid")


@contextlib.contextmanager
def without_network(researcher):
    """Drop the node's SSH packets in silence, and end its sessions, as after a night with a closed laptop."""
    rules = "add table ip away; add chain ip away input { type filter hook input priority 0; }"
    researcher.root(f"nft '{rules}; add rule ip away input tcp dport 22 drop'")
    try:
        yield
    finally:
        researcher.root("ss -K sport = :22 >/dev/null 2>&1 || true; nft delete table ip away")


def test_the_shell_and_the_ports_come_back_by_themselves(researcher):
    """The outage is longer than the minute after which `run` gives up on a job without ports."""
    ports = [notebook.find_free_port() for _ in range(2)]
    server = f"jupyter-server --port 8889 --ServerApp.token={notebook.TOKEN}"
    plain = researcher.program.start("run", "--port", f"{ports[0]}:8889", "--", server, cwd=researcher.project)
    until(lambda: ask_jupyter(ports[0], "status"), timeout=LONG)
    with researcher.open_terminal() as terminal:
        terminal.run(["gridtui", "run", "--tty", "--keep", "1h", "--port", f"{ports[1]}:8888", "--", "bash"])
        await_shell(terminal)
        terminal.type(f"x=41; {notebook.JUPYTER}")
        until(lambda: ask_jupyter(ports[1], "status"), timeout=LONG)

        with without_network(researcher):
            terminal.until(lambda: "no connection to node1" in terminal.screen(), LONG)
            assert not terminal.modes().alternate
            until(lambda: b"retrying" in plain.so_far(), timeout=LONG)
            time.sleep(65)
            assert researcher.show(2)["detached_until"]
        await_shell(terminal)
        answer(terminal, "echo $((x + 1))nd", "42nd")
        for port in ports:
            until(lambda port=port: ask_jupyter(port, "status"), timeout=LONG)


def test_a_registered_kernel_runs_the_code_of_the_job_that_starts_it(researcher):
    """The first shell registers the kernel and edits the code. The second job has another workspace."""
    (researcher.project / "src").mkdir()
    (researcher.project / "src/model.py").write_text("value = 'laptop'")
    (researcher.project / "start.py").write_text(START_KERNEL)
    create = "python3 -m venv --without-pip --system-site-packages .venv"
    install = "echo $PWD/src >$(echo .venv/lib/*/site-packages)/model.pth"
    register = ".venv/bin/python -m ipykernel install --user --name model"
    with researcher.open_terminal() as terminal:
        terminal.run(["gridtui", "run", "--tty", "--keep", "1h", "--", "bash"])
        await_shell(terminal)
        answer(terminal, f"{create}; {install}; {register}", "Installed kernelspec")
        answer(terminal, "sed -i s/laptop/shell/ src/model.py; python3 start.py", "value: shell")
        assert researcher.gridtui("run", "--", "python3", "start.py").stdout == "value: laptop\n"

        assert researcher.gridtui("run", "-d", "--", "sleep", "999").status == 0
        until(lambda: researcher.gridtui("job", "ssh-config", "3").status == 0, timeout=LONG)
        researcher.write_ssh_config(3)
        assert researcher.call("ssh", "gridtui-3", "python3 start.py").stdout == "value: laptop\n"
        # The kernel is registered again, for a Python that lacks the project.
        again = "python3 -m ipykernel install --user --name model >/dev/null 2>&1; python3 start.py"
        assert "No module named" in researcher.call("ssh", "gridtui-3", again).stderr

        answer(terminal, f"clear; {register}", "Installed kernelspec")
        remove = "from jupyter_client.kernelspec import KernelSpecManager as M; M().remove_kernel_spec('model')"
        assert researcher.gridtui("run", "--", "python3", "-c", remove).status == 0
        assert researcher.root("ls /home/grid/.local/share/jupyter/kernels") == ""


def test_input_that_a_lost_connection_cuts_off_fails_the_job(researcher):
    reader, writer = os.pipe()
    with open(reader, "rb") as source, open(writer, "wb", buffering=0) as pipe:
        words = "run", "--stdin", "--", "cat; echo complete"
        running = researcher.program.start(*words, cwd=researcher.project, stdin=source)
        pipe.write(b"half\n")
        until(lambda: b"half" in running.so_far(), timeout=LONG)
        with without_network(researcher):
            until(lambda: b"cannot send the standard input" in running.so_far(), timeout=LONG)
        done = running.wait(LONG)
    assert done.status and done.stdout == "half\n" and "cut off" in done.stderr


def test_ssh_reaches_the_job_through_a_jump_host(lab, tmp_path):
    jump = f"-F {lab.ssh_config} -o ProxyJump=lab@node2"
    with notebook.open_researcher(lab, tmp_path, ansible_ssh_common_args=jump) as researcher:
        assert researcher.gridtui("run", "-d", "--", f"{notebook.JUPYTER} sleep 999").status == 0
        researcher.write_ssh_config()
        came_from = researcher.call("ssh", "gridtui-1", "echo $GRIDTUI_JOB; ss -tnH sport = :22").stdout
        assert came_from.startswith("1\n") and f"{lab.node('node2').address}:" in came_from

        port = notebook.find_free_port()
        argv = ["ssh", "-F", researcher.ssh_config, "-N", "-L", f"{port}:localhost:8888", "gridtui-1"]
        with subprocess.Popen(argv, stdin=subprocess.DEVNULL, start_new_session=True) as tunnel:
            until(lambda: ask_jupyter(port, "status"), timeout=LONG)
            assert researcher.gridtui("job", "cancel", "1").status == 0
            assert tunnel.wait(LONG) == 255
        until(lambda: not researcher.list_remains(), lambda: str(researcher.list_remains()), timeout=60)


@pytest.mark.parametrize("event", ["restart", "stop"])
def test_a_shell_does_not_start_again_after_a_reboot(researcher, event):
    with researcher.open_terminal() as terminal:
        terminal.run(["gridtui", "run", "--tty", "--keep", "1h", "--gpus", "1", "--", "bash"])
        await_shell(terminal)
        answer(terminal, "echo work >result; sync; echo saved$?", "saved0")
        getattr(researcher.lab, event)("node1")
        if event == "stop":
            researcher.lab.start("node1")
        terminal.until(lambda: re.search("exit=[1-9]", terminal.screen()), LONG)
        if not (researcher.project / "result").exists():
            assert "gridtui job fetch 1" in terminal.screen(), terminal.screen()
            assert researcher.gridtui("job", "fetch", "1").status == 0
    assert [path.read_text() for path in researcher.project.rglob("result")] == ["work\n"]
    assert len(researcher.show()["attempts"]) == 1 and researcher.list_holders() == []


def test_a_node_that_kills_processes_at_logout_is_refused(researcher):
    setting = "/etc/systemd/logind.conf.d/kill.conf"
    researcher.root(f"mkdir -p $(dirname {setting}); printf '[Login]\\nKillUserProcesses=yes\\n' >{setting}")
    researcher.root("systemctl restart systemd-logind")
    try:
        with researcher.open_terminal() as terminal:
            answer(terminal, "gridtui job shell --keep 1h; echo status $?", "status 2")
            assert "logind kills processes at logout on node1; fix:" in terminal.screen()
    finally:
        researcher.root(f"rm {setting}; systemctl restart systemd-logind")


@pytest.mark.parametrize("options", [["--keep", "1h"], []], ids=["kept", "plain"])
def test_a_shell_does_not_notice_that_its_job_is_frozen(researcher, options):
    """Without a cgroup, the job gets SIGSTOP. A shell that sees its child stop would go on without it."""
    with researcher.open_terminal() as terminal:
        terminal.run(["gridtui", "run", "--tty", *options, "--", "bash"])
        terminal.until(lambda: "grid@" in terminal.screen(), LONG)
        answer(terminal, "echo go$((6 * 7)); cat -n", "go42")
        for number in range(1, 7):
            assert researcher.gridtui("job", "hold", "1").status == 0
            until(lambda: researcher.root("ps -o stat= -C cat").count("T"), timeout=LONG)
            if options:  # a kept shell gives the terminal back meanwhile
                terminal.until(lambda: not terminal.modes().alternate, LONG)
            assert researcher.gridtui("job", "release", "1").status == 0
            if options:
                await_shell(terminal)
            terminal.type("line")
            terminal.until(lambda number=number: re.search(rf"{number}\s+line", terminal.screen()), 30)
        assert "Stopped" not in terminal.screen()
        researcher.gridtui("job", "cancel", "1")


def test_ssh_into_a_frozen_job_waits_for_its_release(researcher):
    assert researcher.gridtui("run", "-d", "--", "sleep", "999").status == 0
    until(lambda: researcher.gridtui("job", "ssh-config", "1").status == 0, timeout=LONG)
    researcher.write_ssh_config()
    assert researcher.gridtui("job", "hold", "1").status == 0
    until(lambda: researcher.root("ps -o stat= -C sleep").count("T"), timeout=LONG)
    with subprocess.Popen(["ssh", "-F", researcher.ssh_config, "-n", "gridtui-1", "true"]) as ssh:
        with pytest.raises(subprocess.TimeoutExpired):
            ssh.wait(10)
        assert researcher.gridtui("job", "release", "1").status == 0
        assert ssh.wait(LONG) == 0


def test_a_frozen_job_ends_when_its_terminal_is_lost(researcher):
    with researcher.open_terminal() as terminal:
        terminal.run(["gridtui", "run", "--tty", "--", "bash"])
        terminal.until(lambda: "grid@" in terminal.screen(), LONG)
        assert researcher.gridtui("job", "hold", "1").status == 0
        time.sleep(55)  # longer than the node waits for a heartbeat
        assert "frozen" in researcher.gridtui("job", "list").stdout
        os.kill(terminal.pid_of("gridtui"), signal.SIGKILL)
    assert "closed or lost while it was frozen" in researcher.gridtui("job", "wait", "1").stderr
