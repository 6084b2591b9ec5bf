"""`gridtui job` with jobs that run for real: on this machine and on two real sshd with homes of their own."""

from __future__ import annotations

import re
import shlex
import shutil
import signal
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.waiting import until

from .. import leftovers
from ..program import Done, Program
from ..ssh.openssh import Sshd
from .terminal import Terminal

needs_tmux = pytest.mark.needs("tmux")
pytestmark = pytest.mark.timeout(180)

LONG = 90
"""Seconds that a run may take on a loaded machine."""


@pytest.fixture(scope="module")
def sshds(tmp_path_factory: pytest.TempPathFactory) -> Iterator[list[Sshd]]:
    folder = tmp_path_factory.mktemp("sshd")
    options = ["MaxStartups 100", "PerSourceMaxStartups none"]
    with Sshd(folder / "n1", options=options) as one, Sshd(folder / "n2", options=options) as two:
        yield [one, two]
    left = leftovers.end(folder)
    assert not left, left


@pytest.fixture
def fleet(program: Program, sshds: list[Sshd]) -> Iterator[Path]:
    """`here` is local, n1 and n2 use SSH, and `dead` is unreachable.

    Slots make placement ignore the test machine's load.
    """
    hosts = "".join(
        f"    n{at}: {{ansible_host: {sshd.address}, ansible_port: {sshd.port}, ansible_user: {sshd.user},"
        f" ansible_ssh_private_key_file: {sshd.identity},"
        f" ansible_ssh_common_args: -F none -o UserKnownHostsFile={sshd.known_hosts}}}\n"
        for at, sshd in enumerate(sshds, 1)
    )
    yield program.inventory(
        "all:\n  vars: {gridtui_slots: 4}\n  hosts:\n    here: {ansible_connection: local}\n"
        f"    dead: {{ansible_host: 127.0.0.1, ansible_port: 1}}\n{hosts}"
    )
    left = leftovers.end(program.folder / "state")
    assert not left, left


def run(program: Program, fleet: Path, *words: str | Path) -> Done:
    return program.run("-i", fleet, "job", *words, timeout=LONG)


def state(program: Program, number: str) -> str:
    state = program.run("job", "list", number, "--json").json["submissions"][0]["state"]
    return str(state)


def test_from_a_command_to_its_outputs(program: Program, fleet: Path) -> None:
    (program.folder / "words.txt").write_text("one two\n")
    (program.folder / "items").write_text("a b\nc;d\n$x\n")
    done = run(
        program,
        fleet,
        *("submit", "--wait", "--each", "items", "--input", "words.txt:in/w.txt", "--output", "*.out"),
        *("--into", "out/{index}", "--env", "GREETING=hello there", "--"),
        'printf "%s,%s,%s\\n" "$GRIDTUI_ITEM" "$GREETING" "$(cat in/w.txt)" > r.out; echo "log of $GRIDTUI_INDEX"',
    )
    assert (done.status, done.stdout) == (0, "1\n"), done
    assert done.stderr.splitlines()[-1].startswith("3 jobs in ") and done.stderr.endswith(": 3 succeeded\n")
    outputs = [(program.folder / "out" / str(index) / "r.out").read_text() for index in (1, 2, 3)]
    assert outputs == [f"{item},hello there,one two\n" for item in ("a b", "c;d", "$x")]
    logs = run(program, fleet, "logs", "1").stdout
    assert logs == "--- 1.1 a b\nlog of 1\n--- 1.2 c;d\nlog of 2\n--- 1.3 $x\nlog of 3\n"
    jobs = program.run("job", "list", "--json").json["jobs"]
    assert {job["state"] for job in jobs} == {"succeeded"} and {job["node"] for job in jobs} <= {"here", "n1", "n2"}
    assert all(job["exit"] == 0 and job["attempt"] == 1 for job in jobs)
    shown = program.run("job", "show", "1.2", "--json").json
    assert shown["attempts"][0]["outputs"] == str(program.folder / "out" / "2")


def test_the_first_example_of_the_guide(program: Program, fleet: Path) -> None:
    guide = Path(__file__).parents[2].joinpath("docs/reference/jobs.md").read_text()
    submit, wait, logs = guide.partition("```console\n$ gridtui job ")[2].partition("```")[0].split("$ gridtui job ")
    for line, _, shown in (step.partition("\n") for step in (submit, wait, logs)):
        done = run(program, fleet, *shlex.split(line))
        assert done.status == 0 and done.stdout.startswith(shown), done
    assert "8/8" in run(program, fleet, "list").stdout and "chosen" in run(program, fleet, "explain", "1").stdout


def test_a_failed_job_is_reported_retried_and_its_outputs_fetched(program: Program, fleet: Path) -> None:
    command = 'echo half > part.txt; printf "\\033[2Jno\\n" >&2; exit 3'
    done = run(program, fleet, "submit", "--wait", "--retries", "1", "--output", "part*", "--", command)
    assert (done.status, done.stdout) == (1, "1\n")
    failed, hint = done.stderr.splitlines()[-2:]
    assert failed.startswith("failed: 1 on ") and "3" in failed
    assert hint == "show the output: gridtui job logs 1"
    assert (program.folder / "job-1" / "part.txt").read_text() == "half\n"
    assert run(program, fleet, "logs", "1").stdout == "·[2Jno\n"
    assert run(program, fleet, "logs", "1", "--raw").out == b"\x1b[2Jno\n"
    attempts = program.run("job", "show", "1", "--json").json["attempts"]
    assert [(attempt["attempt"], attempt["exit"]) for attempt in attempts] == [(1, 3), (2, 3)]
    assert program.run("job", "show", "1").is_clean()
    assert run(program, fleet, "retry", "1").status == 0
    assert run(program, fleet, "wait").status == 1


YAML = """\
jobs:
  total:
    after: parts
    run: cat parts/*/n.txt | sort -n | tail -1 > total.txt
    inputs: [parts]
    outputs: [total.txt]
    into: total
  parts:
    run: echo $((GRIDTUI_INDEX * GRIDTUI_INDEX)) > n.txt
    array: 1-6
    outputs: [n.txt]
    into: parts/{index}
  never: {after: "parts:failed", run: "true"}
"""


def test_a_job_file_with_dependencies(program: Program, fleet: Path) -> None:
    (program.folder / "jobs.yaml").write_text(YAML)
    done = run(program, fleet, "submit", "--wait", "--json", "-f", "jobs.yaml")
    assert done.status == 1, done  # `never` was cancelled
    ended = {job["id"]: job["state"] for job in done.json["jobs"]}
    assert ended == {**{f"1.{index}": "succeeded" for index in range(1, 7)}, "2": "succeeded", "3": "cancelled"}
    assert (program.folder / "total" / "total.txt").read_text() == "36\n"
    assert "7 succeeded" in done.stderr and "cancelled: 3: " in done.stderr


def test_an_interrupted_wait_ends_no_job(program: Program, fleet: Path) -> None:
    gate = program.folder / "gate"
    command = f"echo begun > {gate}.begun; while [ ! -e {gate} ]; do sleep 0.1; done; echo went on"
    waiting = program.start("-i", fleet, "job", "submit", "--wait", "--sandbox", "plain", "--", command, fresh=True)
    until(Path(f"{gate}.begun").exists, "the job does not begin", timeout=LONG)
    until(lambda: state(program, "1") == "running", "the job is not known to run", timeout=LONG)
    waiting.send(signal.SIGINT)
    done = waiting.wait(LONG)
    assert (done.status, done.stdout) == (130, "1\n")
    assert "running jobs continue" in done.stderr and "resume with `gridtui job wait 1`" in done.stderr
    assert state(program, "1") == "running"
    gate.touch()
    done = run(program, fleet, "wait", "1", "--json")
    assert done.status == 0 and done.json["jobs"][0]["state"] == "succeeded"
    assert run(program, fleet, "logs", "1").stdout == "went on\n"
    assert len(program.run("job", "show", "1", "--json").json["attempts"]) == 1


def test_commands_work_beside_a_dispatcher(program: Program, fleet: Path) -> None:
    """One process dispatches; others submit, follow, wait for and cancel."""
    gate = program.folder / "gate"
    dispatcher = program.start("-i", fleet, "job", "dispatch", fresh=True)
    until(lambda: bool(program.run("job", "nodes", "--json").json["dispatcher"]), "no dispatcher started", timeout=LONG)
    command = f"printf 'begun \\033[2J\\n'; while [ ! -e {gate} ]; do sleep 0.1; done; echo done"
    submitted = run(program, fleet, "submit", "--sandbox", "plain", "--", command)
    assert (submitted.stdout, submitted.stderr) == ("1\n", "")
    following = program.start("-i", fleet, "job", "logs", "-f", "1")
    until(
        lambda: "begun ·[2J\n".encode() in following.so_far(),
        lambda: (
            f"nothing is followed: {following.so_far()!r} {dispatcher.so_far()!r} {program.run('job', 'show', '1')}"
        ),
        timeout=LONG,
    )
    waiting = program.start("-i", fleet, "job", "wait", "1")
    gate.touch()
    assert following.wait(LONG).stdout == "begun ·[2J\ndone\n"
    assert waiting.wait(LONG).status == 0
    assert run(program, fleet, "submit", "--sandbox", "plain", "--", "sleep 600").stdout == "2\n"
    until(lambda: state(program, "2") == "running", "the second one does not run", timeout=LONG)
    (row,) = [row for row in program.run("job", "nodes", "--json").json["nodes"] if row["jobs"]]
    assert row["jobs"] == 1 and row["cpus"] == 1
    assert program.run("job", "cancel", "2").stderr == "cancelled: 1 job (2)\n"
    until(lambda: state(program, "2") == "cancelled", "it is not cancelled", timeout=LONG)
    dispatcher.send(signal.SIGTERM)
    done = dispatcher.wait(LONG)
    assert (done.status, done.stdout) == (143, "")
    assert done.stderr.startswith("stopping: running jobs continue") and len(done.stderr.splitlines()) == 1, done


def test_explain_gives_a_reason_per_node(program: Program, fleet: Path) -> None:
    assert run(program, fleet, "drain", "n2", "--why", "new disk").status == 0
    assert run(program, fleet, "submit", "--array", "1-2", "--where", "!dead", "--", "true").status == 0
    done = run(program, fleet, "explain", "1", "--json")
    assert done.status == 0
    answers = {node["node"]: (node["answer"], node["why"]) for node in done.json["nodes"]}
    assert {answers["here"][0], answers["n1"][0]} == {"chosen", "could"}
    assert answers["n2"][0] == "no" and "drained" in answers["n2"][1]
    assert answers["dead"][0] == "no"
    assert run(program, fleet, "submit", "--memory", "900T", "--", "true").status == 0
    done = run(program, fleet, "explain", "2")
    assert done.status == 1
    assert [line.split()[1] for line in done.stdout.splitlines()[1:]] == ["no"] * 4


def test_wait_prints_the_reason(program: Program, fleet: Path) -> None:
    """Without a terminal it is printed once."""
    waiting = program.start("-i", fleet, "job", "submit", "--wait", "--cpus", "64", "--where", "here", "--", "true")
    until(lambda: b"1 true waits: " in waiting.so_far(), "no reason was printed", timeout=LONG)
    why = program.run("job", "list", "--json").json["jobs"][0]["why"]
    assert "64 cpus" in why
    assert program.run("job", "list").stdout.splitlines()[1].split(None, 4)[4] == why
    assert f"why:        {why}\n" in program.run("job", "show", "1").stdout
    waiting.send(signal.SIGINT)
    done = waiting.wait(LONG)
    assert (done.status, done.stderr.count(why)) == (130, 1)


@needs_tmux
def test_a_terminal_shows_the_reason_beside_the_state(program: Program, fleet: Path, tmp_path: Path) -> None:
    with Terminal(tmp_path, env=program.env) as screen:
        words = ("job", "submit", "--wait", "--cpus", "64", "--where", "here", "--", "true")
        screen.run(["gridtui", "-i", fleet, *words])
        screen.until(lambda: re.search("1 true  queued, .*64 cpus", screen.screen()), LONG)
        screen.press("C-c")
        screen.until(lambda: "exit=130" in screen.screen(), LONG)


@needs_tmux
def test_progress_is_for_terminals(program: Program, fleet: Path, tmp_path: Path) -> None:
    gate = program.folder / "gate"
    command = f"while [ ! -e {gate}.$GRIDTUI_INDEX ]; do sleep 0.1; done"
    with Terminal(tmp_path, env=program.env) as screen:
        words: list[str | Path] = [
            "gridtui",
            "-i",
            fleet,
            "job",
            "submit",
            "--wait",
            "--sandbox",
            "plain",
            "--array",
            "1-4",
            "--",
        ]
        screen.type(f"cd {program.folder}")
        screen.run([*words, command])
        screen.until(lambda: "━" not in screen.screen() and "0/4" in screen.screen(), LONG)
        for index in (1, 2):
            Path(f"{gate}.{index}").touch()
        screen.until(lambda: "━━━━━━━━━━╌╌╌╌╌╌╌╌╌╌  2/4" in screen.screen(), LONG)
        screen.press("C-c")
        screen.until(lambda: "exit=130" in screen.screen(), LONG)
        shown = screen.screen()
        assert "2/4" not in shown and "resume with" in shown and "2 succeeded" in shown
        for index in (3, 4):
            Path(f"{gate}.{index}").touch()
        screen.run(["gridtui", "-i", fleet, "job", "wait"])
        screen.until(lambda: "exit=0" in screen.screen(), LONG)


def test_unrequested_files_stay_on_their_node(program: Program, fleet: Path) -> None:
    command = "echo 42 > result.json; echo more > log.txt"
    done = run(program, fleet, "submit", "--wait", "--where", "n1", "--output", "reslt.json", "--", command)
    failed, _, left = done.stderr.splitlines()[-3:]
    assert (done.status, left) == (1, "2 files remain on their nodes: gridtui job fetch 1")
    assert re.search("no file matches reslt.json; the job left .*result.json.* on n1$", failed)
    shown = program.run("job", "show", "1")
    assert "result.json" in shown.stdout and shown.stderr.splitlines()[-1] == left
    (kept,) = program.run("job", "show", "1", "--json").json["kept"]
    assert (kept["id"], kept["node"], sorted(kept["names"])) == ("1", "n1", ["log.txt", "result.json"])
    done = run(program, fleet, "fetch", "1", "--output", "*.json")
    assert (done.status, done.stderr) == (0, "1 file remains on its node: gridtui job fetch 1\n")
    folder = program.folder / "job-1"
    assert done.stdout.splitlines()[1].split() == ["1", "n1", "1", str(folder)]
    assert (folder / "result.json").read_text() == "42\n"
    done = run(program, fleet, "fetch", "1", "--json")
    assert [attempt["files"] for attempt in done.json["attempts"]] == [["log.txt"]]
    assert sorted(path.name for path in folder.iterdir()) == ["log.txt", "result.json"]
    assert run(program, fleet, "fetch", "1").status == 3, "its node has nothing more"
    assert run(program, fleet, "submit", "--wait", "--", "touch x").stderr.endswith("gridtui job fetch 2\n")
    done = run(program, fleet, "discard", "2")
    assert (done.status, done.stderr) == (0, "discarded: files of 2\n")
    assert run(program, fleet, "discard", "2").status == 3


def test_run_works_in_place_where_the_node_sees_the_folder(program: Program, fleet: Path) -> None:
    project = program.folder / "project"
    project.mkdir()
    (project / "tool").write_text('#!/bin/sh\nprintf "%s|" "$PWD" "$0" "$@"; echo note >&2; exit 7\n')
    (project / "tool").chmod(0o755)
    done = program.run("-i", fleet, "run", "-w", "n1", "tool", "a b", "$HOME", cwd=project, timeout=LONG)
    assert (done.status, done.stdout, done.stderr) == (7, f"{project}|./tool|a b|$HOME|", "note\n")
    assert [path.name for path in project.iterdir()] == ["tool"]


def test_a_long_job_can_be_observed(program: Program, fleet: Path) -> None:
    command = r"printf '1%%\r50%%'; until [ -e $GO ]; do sleep 0.1; done; seq 9999; sleep 60"
    options = "--sandbox", "plain", "--output-limit", "16k", "--env", f"GO={program.folder / 'go'}"
    waiting = program.start("-i", fleet, "job", "submit", "--wait", *options, "--", command)
    until(lambda: b"1%\r50%" in waiting.so_far(), timeout=LONG)
    waiting.send(signal.SIGKILL)
    waiting.wait()
    assert re.match(r"no dispatcher is running, so these states are \d+ s old", run(program, fleet, "list").stderr)
    following = program.start("-i", fleet, "job", "logs", "-f", "1")
    until(lambda: following.so_far() == b"1%\r50%", timeout=LONG)
    (program.folder / "go").touch()
    until(lambda: b"the log has reached --output-limit 16" in following.so_far(), timeout=LONG)
    run(program, fleet, "cancel", "1")
    run(program, fleet, "wait")
    assert following.wait().stdout.endswith("\n9999\n")


@pytest.mark.parametrize(
    "shell", [pytest.param(name, marks=pytest.mark.needs(name)) for name in ("zsh", "fish", "tcsh")]
)
def test_run_works_with_other_login_shells(program: Program, fleet: Path, shell: str) -> None:
    (project := program.folder / "project").mkdir()
    words = "-i", fleet, "run", "-w", "here", "--", "echo $OMP_NUM_THREADS; echo note >&2; exit 5"
    done = program.run(*words, cwd=project, env={"SHELL": shutil.which(shell)}, timeout=LONG)
    assert (done.status, done.stdout, done.stderr) == (5, "1\n", "note\n")
