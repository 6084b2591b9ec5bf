"""A large project goes straight to a free node, and the job still gets it as it was submitted."""

import hashlib
import os
import random
import shutil
import signal
import subprocess
import sys
import time
from functools import partial

import pytest

from tests import leftovers
from tests.cli.terminal import Terminal
from tests.cli.test_state import mounted
from tests.cli.test_workspace import SEEDS
from tests.ssh.openssh import Sshd
from tests.waiting import until

pytestmark = [pytest.mark.slow, pytest.mark.needs("sshd", "rsync"), pytest.mark.timeout(240)]
FILES = 300
FILE_BYTES = 100_000
TOTAL_BYTES = FILES * FILE_BYTES
SHOW = "find . -path ./.gridtui -prune -o -type f -exec cksum {} + | LC_ALL=C sort"
# Nodes see the project, since they are this machine. So they get a shell that hides gridtui's test file. It also logs
# the commands, and can slow down, count or damage the stream.
LOGIN = r"""#!/bin/sh
case $SSH_ORIGINAL_COMMAND in
    */top/.gridtui-*) exec /bin/sh -c "$(printf %s "$SSH_ORIGINAL_COMMAND" | sed s,/top/.gridtui-,/top/none-,)" ;;
    *'store receive'*) /bin/sh "$HOME/link" | /bin/sh -c "$SSH_ORIGINAL_COMMAND" ;;
    *) exec /bin/sh -c "$SSH_ORIGINAL_COMMAND" ;;
esac
"""
COUNTING_LINK = 'exec tee -a "$HOME/streamed"'
SLOW_LINK = 'while [ "$(head -c 400000 | tee -a "$HOME/streamed" /dev/fd/3 | wc -c)" != 0 ]; do sleep 0.1; done 3>&1'


class Node:
    def __init__(self, server):
        self.server = server
        self.state = server.home / ".local/state/gridtui"
        self.set_link(COUNTING_LINK)

    def set_link(self, script):
        (self.server.home / "link").write_text(script)

    def count_streamed(self):
        path = self.server.home / "streamed"
        return path.stat().st_size if path.exists() else 0

    def list_inbox(self):
        return list(self.state.glob("jobs/cache/inbox/*/objects/*"))


@pytest.fixture
def nodes(tmp_path, program):
    (tmp_path / "login").write_text(LOGIN)

    def serve(name):
        folder = tmp_path / name
        options = [f"SetEnv HOME={folder}/home GRIDTUI_CLAIMS={folder}/claims", f"ForceCommand sh {tmp_path}/login"]
        return Sshd(folder, options=options)

    with serve("n1") as first, serve("n2") as second:
        servers = {"n1": first, "n2": second}
        lines = (f"{server.inventory_line(name).strip()} gridtui_slots=2\n" for name, server in servers.items())
        program.env["GRIDTUI_INVENTORY"] = str(program.inventory("".join(lines), "hosts.ini"))
        yield Node(first), Node(second)
    leftovers.end(tmp_path)


@pytest.fixture
def project(tmp_path):
    folder = tmp_path / "top"
    folder.mkdir()
    for number in range(FILES):
        (folder / f"{number:03}").write_bytes(os.urandom(FILE_BYTES))
    shutil.copy(folder / "000", folder / "twin")
    (folder / "empty").touch()
    return folder


@pytest.fixture
def start(program, nodes, project):
    return partial(program.start, "run", "--raw", cwd=project)


def show(project):
    return subprocess.check_output(SHOW, shell=True, cwd=project, text=True)


def count_bytes(folder):
    return sum(path.stat().st_size for path in folder.rglob("*") if path.is_file() and not path.is_symlink())


def count_copies(program):
    return len(list(program.state.glob("gridtui/jobs/inputs/objects/*")))


def edit_all(project):
    for path in project.glob("[0-9]*"):
        path.write_text("edited")


AWAIT_NODE = """
from gridtui.jobs.dispatch import survey
survey.CHECK_PATIENCE = 200
"""
"""On a busy machine, a node answers too late to get the project while it is read."""
POSTPONE_COPIES = """
from gridtui.jobs.workspaces import head_start
head_start._LINK_PATIENCE = head_start._START_PATIENCE = head_start._RUN_PATIENCE = 200
"""
"""On a busy machine, any job is slow enough to get its copies."""


@pytest.fixture
def start_patiently(program, start, tmp_path):
    (tmp_path / "sitecustomize.py").write_text(AWAIT_NODE)
    program.env["PYTHONPATH"] = str(tmp_path)
    return partial(start, fresh=True)


def test_a_job_that_starts_at_once_stores_the_project_once(program, start_patiently, nodes, project, tmp_path):
    node, _ = nodes
    (tmp_path / "sitecustomize.py").write_text(AWAIT_NODE + POSTPONE_COPIES)
    done = start_patiently("-w", "n1", "--", SHOW).wait()
    assert (done.status, done.stdout) == (0, show(project)), done
    assert count_copies(program) == 0
    assert TOTAL_BYTES < count_bytes(node.state) < 1.1 * TOTAL_BYTES

    streamed = node.count_streamed()
    (project / "001").write_text("new")
    assert start_patiently("-w", "n1", "--", SHOW).wait().stdout == show(project)
    assert (node.count_streamed(), count_copies(program)) == (streamed, 1)


@pytest.mark.parametrize("words", [["--fresh"], ["--array", "1"], ["--retries", "1", "--fresh"]])
def test_a_node_takes_from_its_workspace_what_it_no_longer_caches(start, nodes, project, words):
    node, _ = nodes
    start("-w", "n1", "--", "true").wait()
    streamed = node.count_streamed()
    assert start("-w", "n1", *words, "--", SHOW).wait().stdout == show(project)
    assert node.count_streamed() == streamed > TOTAL_BYTES


def test_another_node_gets_the_files_that_have_no_copy(start, project):
    start("-w", "n1", "--", "true").wait()
    assert start("-w", "n2", "--", SHOW).wait().stdout == show(project)


def test_a_failed_job_is_retried_as_it_was_submitted(program, start, nodes, project, tmp_path):
    node, _ = nodes
    submitted = show(project)
    assert start("-w", "n1", "--", f"[ -e {tmp_path}/go ] && {SHOW}").wait().status == 1
    edit_all(project)
    shutil.rmtree(node.state / "workspaces")
    (tmp_path / "go").touch()
    program.run("job", "retry", "1")
    assert program.run("run", "--attach", "1").stdout == submitted


def test_a_long_job_gets_its_copies_while_it_runs(program, start, tmp_path):
    running = start("-w", "n1", "--", f"until [ -e {tmp_path}/go ]; do sleep 0.1; done")
    until(lambda: count_copies(program) == FILES + 1, 60)
    (tmp_path / "go").touch()
    assert running.wait().status == 0


def test_a_waiting_job_has_its_copies_from_the_start(program, start, project, tmp_path):
    other = tmp_path / "other"
    other.mkdir()
    block = f"touch {tmp_path}/busy; until [ -e {tmp_path}/go ]; do sleep 0.1; done"
    start("-w", "n1", "--cpus", "2", "--", block, cwd=other)
    until((tmp_path / "busy").exists, 60)
    submitted = show(project)
    waiting = start("-w", "n1", "--", SHOW)
    until(lambda: program.run("job", "show", "2").status == 0, 60)
    edit_all(project)
    (tmp_path / "go").touch()
    assert waiting.wait().stdout == submitted


def test_a_file_that_has_changed_before_its_copy_fails_the_retry(program, start, nodes, project):
    node, _ = nodes
    assert start("-w", "n1", "--", "false").wait().status == 1
    digest = hashlib.sha256((project / "007").read_bytes()).hexdigest()
    (program.state / "gridtui/jobs/inputs/objects" / digest).unlink()
    (project / "007").write_text("edited")
    shutil.rmtree(node.state / "workspaces")
    program.run("job", "retry", "1")
    done = program.run("run", "--attach", "1")
    assert done.status == 1
    assert "007 has changed since the submission" in done.stderr


def test_a_slow_link_does_not_let_later_edits_in(program, start, nodes, project):
    node, _ = nodes
    node.set_link(SLOW_LINK)
    submitted = show(project)
    running = start("-w", "n1", "--", SHOW)
    until(lambda: program.run("job", "show", "1").status == 0, 60)
    assert node.count_streamed() < TOTAL_BYTES
    edit_all(project)
    assert running.wait().stdout == submitted
    assert node.count_streamed() < 1.1 * TOTAL_BYTES


def test_changes_during_the_reading_give_one_state_of_the_project(start_patiently, nodes, project):
    node, _ = nodes
    node.set_link(SLOW_LINK)
    running = start_patiently("-w", "n1", "--", SHOW)
    until(node.list_inbox, 60)
    running.send(signal.SIGSTOP)
    for name in ("000", "298"):
        (project / name).write_text("edited")
    (project / "299").rename(project / "renamed")
    running.send(signal.SIGCONT)
    done = running.wait()
    assert done.stdout == show(project)
    assert "the job gets these changes" in done.stderr


@pytest.mark.parametrize("link", ["tr x y", "head -c 5000000", "true"], ids=["damaged", "cut off", "refused"])
def test_a_failed_stream_is_repaired(start, nodes, project, link):
    node, _ = nodes
    node.set_link(f'rm "$HOME/link"; echo cat >"$HOME/link"; exec {link}')
    done = start("-w", "n1", "--", SHOW).wait()
    assert (done.status, done.stdout) == (0, show(project)), done


def test_an_interrupted_transfer_is_continued_and_verified(start_patiently, nodes, project):
    node, _ = nodes
    node.set_link(SLOW_LINK)
    running = start_patiently("-w", "n1", "--", "true")
    until(lambda: len(node.list_inbox()) > 20, 60)
    running.send(signal.SIGKILL)
    running.wait()
    node.set_link(COUNTING_LINK)
    damaged = node.list_inbox()[0]
    assert hashlib.sha256(damaged.read_bytes()).hexdigest() == damaged.name
    damaged.chmod(0o600)
    damaged.write_bytes(bytes(FILE_BYTES))

    done = start_patiently("-w", "n1", "--", SHOW).wait()
    assert (done.status, done.stdout) == (0, show(project)), done
    assert node.count_streamed() < 1.2 * TOTAL_BYTES


@pytest.mark.parametrize("ending", [signal.SIGHUP, signal.SIGKILL])
def test_a_job_that_was_left_during_its_transfer_is_named(start, program, nodes, ending):
    node, _ = nodes
    node.set_link(SLOW_LINK)
    left = start("-w", "n1", "--retries", "1", "--", "true")  # with retries, the job exists before the transfer
    until(lambda: node.count_streamed() > FILE_BYTES, 60)
    left.send(ending)
    left.wait()
    node.set_link(COUNTING_LINK)

    done = start("-w", "n1", "--", "true").wait()
    assert done.status == 0 and "earlier files: job 1; if you no longer need that: gridtui job cancel 1" in done.stderr
    assert program.run("job", "wait").status == 0
    assert "earlier files" not in start("-w", "n1", "--", "true").wait().stderr


DAMAGES = {
    "deleted": "rm 001",
    "edited": "echo more >>001",
    "same size and time": "cp -p 001 old; cat 002 >001; touch -r old 001; rm old",
    "twins": "rm 000 twin",
    "all": 'rm -r "$PWD"',
}
"""What people do in a workspace by hand, and what a job leaves if its node loses power."""


@pytest.mark.parametrize("damage", DAMAGES)
def test_a_file_that_the_workspace_has_lost_is_sent_again(start, project, damage):
    workspace = start("-w", "n1", "--", "pwd").wait().stdout.strip()
    subprocess.run(DAMAGES[damage], shell=True, cwd=workspace, check=True)
    done = start("-w", "n1", "--", SHOW).wait()
    assert (done.status, done.stdout) == (0, show(project)), done
    assert "attempt 2" not in done.stderr


def test_a_signal_ends_run_although_the_queue_is_on_a_full_disk(start, nodes, tmp_path):
    state = tmp_path / "small"
    empty = tmp_path / "empty"
    empty.mkdir()
    with mounted(state, "size=20m,mode=700"):
        wait_for_go = f"touch {tmp_path}/began; until [ -e {tmp_path}/go ]; do sleep 0.1; done"
        running = start("-w", "n1", "--", wait_for_go, cwd=empty, env={"XDG_STATE_HOME": str(state)})
        until((tmp_path / "began").exists, 60)
        subprocess.run(f"cat /dev/zero >{state}/fill", shell=True, check=False)
        running.send(signal.SIGTERM)
        done = running.wait(60)
        (tmp_path / "go").touch()
    assert done.status == 128 + signal.SIGTERM
    assert "cannot stop job 1: " in done.stderr and "the disk is full" in done.stderr, done


def test_a_file_too_large_for_a_copy_is_stored_once_too(start_patiently, nodes, project):
    node, _ = nodes
    (project / "large").write_bytes(os.urandom(70 << 20))
    assert start_patiently("-w", "n1", "--", SHOW).wait().stdout == show(project)
    assert count_bytes(node.state) < 1.1 * count_bytes(project)


@pytest.mark.needs("tmux")
@pytest.mark.usefixtures("start_patiently")
def test_a_long_transfer_shows_a_progress_bar(program, nodes, project, tmp_path):
    node, _ = nodes
    node.set_link(SLOW_LINK)
    with Terminal(tmp_path, env=program.env) as terminal:
        terminal.type(f"cd {project}; {sys.executable} -m gridtui run -w n1 -- echo ran; echo status $?")
        terminal.until(lambda: "╌  sending to n1: " in terminal.screen(), 60)
        (project / "299").rename(project / "renamed")
        terminal.until(lambda: "╌  copying inputs: " in terminal.screen(), 60)
        terminal.until(lambda: "status 0" in terminal.screen(), 60)
        assert "╌" not in terminal.screen()
        assert "the job gets these changes" in terminal.screen()


@pytest.mark.invariant
@pytest.mark.parametrize("seed", SEEDS)
def test_runs_equal_the_local_command_after_kills_during_transfers(program, start, nodes, project, seed):
    pick = random.Random(seed)
    for _ in range(3):
        for path in pick.sample(sorted(project.glob("[0-9]*")), pick.choice([1, 60, 250])):
            path.write_bytes(pick.randbytes(FILE_BYTES))
        name = pick.choice(["n1", "n2"])
        running = start("-w", name, "--", "true")
        time.sleep(pick.uniform(0.3, 1.8))
        running.send(pick.choice([signal.SIGKILL, signal.SIGKILL, signal.SIGINT, signal.SIGTERM, signal.SIGHUP]))
        assert "Traceback" not in running.wait().stderr
        for token in project.glob(".gridtui-" + "[0-9a-f]" * 16):  # a kill may leave one, which goes once it is old
            os.utime(token, (0, 0))

        (project / f"{pick.randrange(FILES):03}").write_bytes(pick.randbytes(FILE_BYTES))
        for node in nodes:
            for path in node.state.glob(f"workspaces/*/*/root{project}/{pick.randrange(2 * FILES):03}"):
                path.unlink(missing_ok=True)
        done = start("-w", pick.choice([name, "n1"]), "--", SHOW).wait()
        assert (done.status, done.stdout) == (0, show(project)), done
