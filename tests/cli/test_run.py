"""`gridtui run` loses no file and changes nothing that the user typed. The node is this machine."""

import os
import signal
import sqlite3
import subprocess
import sys
from contextlib import closing
from functools import partial

import pytest

from tests import leftovers
from tests.jobs.test_projects import write
from tests.ssh.openssh import Sshd
from tests.waiting import until

pytestmark = [
    pytest.mark.slow,
    pytest.mark.invariant,
    pytest.mark.needs("sshd", "rsync", "git"),
    pytest.mark.timeout(120),
]
SIGNALS = """
import signal, time
signal.signal(signal.SIGTERM, lambda *_: print("terminated") or exit())
try:
    with open("rows", "w") as rows:
        rows.write("1")
        print("ready")
        time.sleep(600)
except KeyboardInterrupt:
    print("handled")
    time.sleep({})
"""


@pytest.fixture(scope="module")
def sshd(tmp_path_factory):
    folder = tmp_path_factory.mktemp("node")
    with Sshd(folder / "sshd") as sshd:
        yield sshd
    leftovers.end(folder)


@pytest.fixture
def project(tmp_path):
    write(tmp_path, {"top/exp/input": ""})
    return tmp_path / "top/exp"


@pytest.fixture
def start(program, sshd, project):
    """With an input, the job gets a copy although the node sees the project."""
    program.env["GRIDTUI_INVENTORY"] = str(
        program.inventory(f"{sshd.inventory_line('n1').strip()} gridtui_slots=4\n", "hosts.ini")
    )
    return partial(program.start, "run", "--input", "input", cwd=project)


def test_an_ignored_file_is_set_aside_and_git_sees_nothing_of_it(start, project):
    subprocess.run(["git", "init", "-q"], cwd=project, check=True)
    write(project, {".gitignore": "/r.csv", "r.csv": "old\n"})
    done = start("--", "ls -A; echo 1 >>r.csv; exit 255").wait()
    assert done.status == 255 and ".gridtui/replaced/1/" in done.stderr and "signal" not in done.stderr, done
    assert done.stderr.count("ignored files stay here: r.csv; to send one: echo '!r.csv' >>.gridtuiignore") == 2
    done = start("--", "ls -A; echo 2 >>r.csv").wait()
    assert ".gridtui" not in done.stdout and done.stderr == ""
    assert [(project / at / "r.csv").read_text() for at in (".gridtui/replaced/1", "")] == ["old\n", "1\n2\n"]
    assert b".gridtui" not in subprocess.check_output(["git", "status", "-s"], cwd=project)


def test_outputs_and_the_log_replace_only_what_the_job_saw(program, start, project):
    write(project, {"result": "mine", "log": "notes"})
    options = "--input", "input", "--output", "*", "--into", ".", "--log", "log", "--sandbox", "plain"
    done = program.run("job", "submit", "--wait", *options, "--", "echo 1 | tee input result", cwd=project)
    assert {path.name: path.read_text() for path in project.glob(".gridtui/replaced/1/*")} == {
        "result": "mine",
        "log": "notes",
    }
    assert "moved the previous result" in done.stderr and (project / "input").read_text() == "1\n"


@pytest.mark.parametrize("place", ["", "exp/outside-1"])
def test_results_above_the_folder_arrive(start, project, place):
    if not place:
        subprocess.run(["git", "init", "-q"], cwd=project.parent, check=True)
    done = start("--", "cd ..; mkdir out; echo 1 | tee out/r report exp/here ../far").wait()
    assert all((project.parent / place / name).read_text() == "1\n" for name in ("out/r", "report")), done
    assert (project / "here").exists() and "outside-1/" in done.stderr and "job fetch" not in done.stderr
    assert len(list(project.parent.rglob("far"))) == 1 and not (project.parents[1] / "far").exists()


def test_results_in_a_venv_arrive_without_it(start, project):
    done = start("--", f"{sys.executable} -m venv --without-pip v && echo 1 >v/result").wait()
    assert (done.status, done.stderr) == (0, "") and list(project.glob("v/*")) == [project / "v/result"]


def test_a_doubtful_checkpoint_arrives_but_no_later_job_gets_it(start, project):
    options = "--checkpoint", "out", "--wall", "8s", "--retries", "1"
    command = "mkdir -p out; ls out; exec 5>out/$GRIDTUI_ATTEMPT; echo w >>out/m; sleep 60"
    done = start(*options, "--", command).wait()
    assert done.stdout == "m\n" and "out/2 may be cut short" in done.stderr and "moved" not in done.stderr, done
    assert sorted(os.listdir(project / "out")) == ["1.gridtui-incomplete", "2.gridtui-incomplete", "m"]
    assert start(*options, "--", "ls out; cat out/m").wait().stdout == "m\nw\nw\n"


@pytest.mark.parametrize("field", [0, 1], ids=["keeper", "parent"])
def test_a_lost_attempt_leaves_its_checkpoint_and_its_files(program, start, project, tmp_path, field):
    command = f"""cat m && exit; echo saved >m; echo rows >log
    until [ -e {tmp_path}/go ]; do sleep 0.1; done; echo late >m
    until grep -qs late "$GRIDTUI_DIR"/checkpoint.[0-9]/m; do sleep 0.1; done; sleep 1
    read keeper _ <"$GRIDTUI_DIR/keeper"; read pid _ <"$GRIDTUI_DIR/pid"
    echo $keeper $(ps -o ppid= $pid) $pid >{tmp_path}/new; mv {tmp_path}/new {tmp_path}/pids; sleep 600"""
    assert start("--detach", "--checkpoint", "m", "--", command).wait().status == 0
    (tmp_path / "go").touch()
    until((tmp_path / "pids").exists, timeout=60)
    pids = list(map(int, (tmp_path / "pids").read_text().split()))
    os.kill(pids[field], signal.SIGKILL)
    os.killpg(pids[2], signal.SIGKILL)
    assert "gridtui job fetch 1" in program.run("job", "wait").stderr
    assert program.run("job", "logs", "1").stdout == "late\n"
    assert program.run("job", "fetch", "1", cwd=project).status == 0
    assert sorted(os.listdir(project / "job-1")) == ["log", "m"]


def test_standard_input_is_left_to_the_caller(start):
    reader, writer = os.pipe()
    os.write(writer, b"256\n")
    os.close(writer)
    with open(reader, "rb") as stream:
        assert "no standard input" in start("--", "echo x >y", stdin=stream).wait().stderr
        assert stream.read() == b"256\n"


@pytest.mark.needs("make")
def test_make_builds_what_it_would_build_here(start, project):
    names = [f"t{number}" for number in range(10)]
    write(project, {"Makefile": f"all: {' '.join(names)}\n%: %.in\n\t@cp $< $@; echo $@\n"})
    for edited, text in ((names, "a"), (names, "b"), (names[3:5], "b"), ([], "")):
        write(project, {f"{name}.in": text for name in edited})
        done = start("--", "make", "-s", "--no-print-directory").wait()
        assert (done.stdout.split(), done.stderr) == (edited, "")


def test_a_link_is_replaced_only_if_the_job_saw_it_as_a_link(start, project):
    write(project, {"../shared": ""})
    (project / "file").symlink_to("../shared")
    assert "moved the previous file" in start("--", "echo 1 >>file").wait().stderr
    (project / "latest").symlink_to(".")
    assert start("--", "mkdir 2; ln -sfn 2 latest").wait().stderr == "" and os.readlink(project / "latest") == "2"


def test_a_run_says_what_it_has_set_aside_for_a_detached_job(start, project, tmp_path):
    write(project, {".gitignore": "r", "r": "old"})
    start("--detach", "--", f"until [ -e {tmp_path}/go ]; do sleep 0.1; done; echo 1 >r").wait()
    (tmp_path / "go").touch()
    assert "1: moved the previous r " in start("--after", "1", "--", "true").wait().stderr


def test_ctrl_c_arrives_although_it_has_ended_the_reader_of_the_output(start, project):
    write(project, {"code": SIGNALS.format("1); open('late', 'w'")})
    reader, writer = os.pipe()
    with open(reader, "rb") as lines, open(writer, "wb") as pipe:
        running = start("--", sys.executable, "code", stdout=pipe, stderr=pipe)
        assert b"ready\n" in lines
    running.send(signal.SIGINT)
    running.wait(40)
    assert (project / "late").exists()


@pytest.mark.parametrize(
    ("mode", "options", "values"),
    [
        ("delete", "--checkpoint r.db", {"r.db": 0, "r.db.gridtui-incomplete": 1}),
        ("wal", "--checkpoint r.db*", {"r.db": 0, "r.db.gridtui-incomplete": 1}),
        ("delete", "--output r.db", {"r.db": 1}),
        ("wal", "--into o", {"r.db": 0, "o/r.db": 1}),
    ],
)
def test_a_database_that_is_killed_in_a_transaction_stays_consistent(start, project, mode, options, values):
    with closing(sqlite3.connect(project / "r.db")) as database, database:
        database.executescript(f"PRAGMA journal_mode = {mode}; CREATE TABLE t (x, y)")
        database.executemany("INSERT INTO t VALUES (0, ?)", [("x" * 500,)] * 500)
    sql = "PRAGMA cache_size = 5; UPDATE t SET x = 1; BEGIN; UPDATE t SET x = 2"
    code = f"import os, sqlite3; c = sqlite3.connect('r.db'); c.executescript('{sql}'); os.kill(os.getpid(), 9)"
    assert start(*options.split(), "--", sys.executable, "-c", code).wait().status == 137
    for name, value in values.items():
        with closing(sqlite3.connect(project / name)) as database:
            assert database.execute("SELECT DISTINCT x FROM t").fetchall() == [(value,)]


def test_a_change_that_keeps_size_and_time_comes_back(start, project):
    write(project, {"a": "old"})
    assert start("--", "cp -p a b; printf new >a; touch -r b a").wait().status == 0
    assert (project / "a").read_text() == "new"


@pytest.mark.parametrize(
    ("command", "delay", "grace", "presses"),
    [("{}", 1, 60, 1), ("{}", 600, 600, 2), ("{}", 600, 2, 1), ("sleep 600 & {}", 0, 600, 2)],
)
def test_ctrl_c_is_sigint_and_then_escalates(program, start, project, command, delay, grace, presses):
    program.settings(f"[jobs]\ngrace = {grace}\n")
    write(project, {"code": SIGNALS.format(delay), "rows": "old", ".gitignore": "rows"})
    running = start("--", command.format(f"{sys.executable} code"))
    for word in (b"ready", b"handled")[:presses]:
        until(lambda word=word: word in running.so_far(), timeout=40)
        running.send(signal.SIGINT)
    done = running.wait()
    assert done.status == 130 and (project / "rows").read_text() == "1" and "moved the previous rows" in done.stderr
    assert not delay or done.stdout == "ready\nhandled\n" + "terminated\n" * (delay > 1)
