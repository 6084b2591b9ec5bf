"""`gridtui job` without nodes. See test_job_runs.py for jobs that run."""

from __future__ import annotations

import getpass
import io
import os
import signal
import sys
import threading
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

import gridtui
from gridtui.cli import output
from gridtui.cli.main import main
from gridtui.errors import Cause
from gridtui.jobs.model import AttemptReport, JobId, Phase, Placement, SandboxLevel
from gridtui.jobs.model import Cause as AttemptCause
from gridtui.jobs.queue import Queue, submissions
from gridtui.jobs.queue.transaction import QueueTransaction
from gridtui.jobs.staging import snapshots
from gridtui.jobs.staging.scanner import DigestCache

from ..program import Done, Program


class Inside:
    """Like `Program`, but in this process, which saves a second per run."""

    def __init__(self, folder: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]) -> None:
        self.folder = folder
        self.state = folder / "state"
        self._monkeypatch = monkeypatch
        self._capsys = capsys
        for name, path in (("XDG_STATE_HOME", "state"), ("XDG_CONFIG_HOME", "config"), ("HOME", "home")):
            monkeypatch.setenv(name, str(folder / path))
        for name in ("GRIDTUI_INVENTORY", "GRIDTUI_CONFIG"):
            monkeypatch.delenv(name, raising=False)
        monkeypatch.chdir(folder)

    def run(self, *words: str | Path, text: str = "") -> Done:
        """A whole run, with `text` as its standard input."""
        self._monkeypatch.setattr(sys, "stdin", io.TextIOWrapper(io.BytesIO(text.encode())))
        status = main([*map(str, words)])
        seen = self._capsys.readouterr()
        return Done(tuple(map(str, words)), status, seen.out.encode(), seen.err.encode(), 0.0, 0)

    def inventory(self, text: str) -> Path:
        """Write an inventory."""
        path = self.folder / "inventory.yaml"
        path.write_text(text)
        return path


@pytest.fixture
def inside(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]) -> Iterator[Inside]:
    before = signal.getsignal(signal.SIGTERM)
    yield Inside(tmp_path, monkeypatch, capsys)
    signal.signal(signal.SIGTERM, before)


def submitted(program: Inside, *words: str | Path, text: str = "") -> str:
    """A submission's number, which is all of standard output."""
    done = program.run("job", "submit", *words, text=text)
    assert done.status == 0, done
    return done.stdout.strip()


def states(program: Inside, *words: str) -> dict[str, str]:
    """State by id."""
    done = program.run("job", "list", "--all", "--json", *words)
    assert done.status == 0, done
    return {job["id"]: job["state"] for job in done.json["jobs"]}


def test_submit_prints_only_the_number(inside: Inside) -> None:
    done = inside.run("job", "submit", "--", "echo", "hello")
    assert (done.status, done.stdout) == (0, "1\n")
    assert done.stderr == "no dispatcher is running; start gridtui job dispatch, gridtui job wait or the dashboard\n"
    assert submitted(inside, "--array", "1-3", "--name", "frames", "--", "true") == "2"
    assert inside.run("job", "submit", "--json", "--each", "-", "--", "true", text="a\n\nb\n").json == {
        "schema": 1,
        "submissions": [{"number": 3, "name": "true", "jobs": 2}],
    }


def test_the_list_folds_arrays(inside: Inside) -> None:
    submitted(inside, "--", "echo", "hello")
    submitted(inside, "--array", "1-1000", "--after", "1", "--name", "frames", "--", "true")
    me = getpass.getuser()
    done = inside.run("job", "list")
    assert [line.split() for line in done.stdout.splitlines()] == [
        ["JOB", "NAME", "USER", "STATE", "DONE", "NODE", "TIME", "WHY"],
        ["1", "echo", me, "queued", "no", "dispatcher"],
        ["2", "frames", me, "queued", "0/1000", "depends", "on", "1"],
    ]
    lines = inside.run("job", "list", "--elements", "2").stdout.splitlines()
    assert len(lines) == 1001 and lines[-1].split() == ["2.1000", "frames", me, "queued", "depends", "on", "1"]
    assert [line.split()[0] for line in inside.run("job", "list", "2.7", "2.9").stdout.splitlines()] == [
        "JOB",
        "2.7",
        "2.9",
    ]


def test_json_fields_are_stable(inside: Inside) -> None:
    submitted(inside, "--label", "team=film", "--priority", "-5", "--cpus", "0.5", "--", "true")
    document = inside.run("job", "list", "--json").json
    assert document["schema"] == 1
    (job,) = document["jobs"]
    assert {
        "id": "1",
        "name": "true",
        "state": "queued",
        "node": None,
        "attempt": 0,
        "exit": None,
    }.items() <= job.items()
    assert (job["labels"], job["priority"], job["cpus"]) == ({"team": "film"}, -5, 0.5)
    (one,) = document["submissions"]
    assert (one["number"], one["jobs"], one["counts"]) == (1, 1, {"queued": 1})


@pytest.mark.slow
@pytest.mark.parametrize(
    ("words", "error"),
    [
        ([], "a job needs a command, a script or a file; gridtui job submit -- COMMAND, or SCRIPT, or -f FILE"),
        (["--"], "a job needs a command, a script or a file; gridtui job submit -- COMMAND, or SCRIPT, or -f FILE"),
        (["--", " "], "a job needs a command"),
        (["uname"], "cannot find script `uname`; for a command, put `--` before it"),
        (["uname", "-a"], "cannot find script `uname`; for a command, put `--` before it"),
        (["--cpsu", "3", "--", "x"], "no such option '--cpsu'"),
        (["--partition", "gpu", "--", "x"], "unknown option --partition; --where @GROUP chooses nodes"),
        (["--memory", "8Q", "--", "x"], "invalid value for '--memory': invalid size `8Q`; try `500M`, `8G`, `1.5T`"),
        (["--wall", "1:30", "--", "x"], "invalid value for '--wall': invalid duration `1:30`: hours and minutes or"),
        (["--array", "5-1", "--", "x"], "invalid value for '--array': invalid range `5-1`: it ends before it begins"),
        (["--where", "foo ~ &", "--", "x"], "`foo ~ &`, character 7: a value is missing here"),
        (["--where", "nowhere", "--", "x"], "`nowhere`, character 1: unknown node `nowhere`"),
        (["--sandbox", "bwarp", "--", "x"],
         "invalid value for '--sandbox': unknown sandbox level `bwarp`; did you mean bwrap?"),
        (["--env", "NOT_SET_HERE", "--", "x"],
         "invalid value for '--env': the variable NOT_SET_HERE is not set on this machine;"
         " write NOT_SET_HERE=VALUE"),
        (["--input", "nothing", "--", "x"], "the input "),
        (["--after", "99", "--", "x"], "unknown job 99 in dependency"),
        (["--after", "1:fial", "--", "x"],
         "invalid value for '--after': unknown dependency condition `fial`; did you mean failed?"),
        (["--name", "../x", "--", "x"], "invalid value for '--name': invalid job name `../x`"),
        (["--output", "/etc/*", "--", "x"], "invalid value for '--output': invalid output pattern `/etc/*`"),
        (["--idle-hours", "25-3", "--", "x"], "invalid value for '--idle-hours': invalid hours of the day `25-3`"),
        (["--each", "nothing", "--", "x"], "cannot read items from nothing: no such file or directory"),
        (["--image", "debian", "--sandbox", "plain", "--", "x"], "an image needs the container sandbox"),
        (["-f", "jobs.yaml", "--cpus", "3"], "cannot combine --cpus with -f"),
        (["-f", "gone.yaml"], "cannot read gone.yaml: no such file or directory"),
    ],
)  # fmt: skip
def test_usage_errors_take_one_line(inside: Inside, words: list[str], error: str) -> None:
    done = inside.run("job", "submit", *words)
    assert done.status == 2 and done.stdout == ""
    (line,) = done.stderr.splitlines()
    assert line.startswith(f"error: {error}")
    assert states(inside) == {}


def test_script_headers_set_options(inside: Inside) -> None:
    path = inside.folder / "render.sh"
    path.write_text("#!/bin/sh\n#GRIDTUI --cpus 4 --label a=b\n#GRIDTUI --memory 8G\necho\n")
    number = submitted(inside, "--memory", "2G", "--label", "c=d", path)
    spec = inside.run("job", "show", number, "--json").json["spec"]
    assert spec["command"] == path.read_text() and spec["name"] == "render.sh"
    assert (spec["needs"]["cpus"], spec["needs"]["memory"]) == (4, 2 << 30)
    assert spec["labels"] == {"a": "b", "c": "d"}
    path.write_text("#!/bin/sh\n#GRIDTUI --cpus 4\n\n#GRIDTUI --memory 8Q\n")
    done = inside.run("job", "submit", path)
    assert done.status == 2
    assert done.stderr.startswith(f"error: {path}:4: invalid value for '--memory': invalid size `8Q`")
    for line in ("-- true", "other.sh", "--help", "-h", "-f x.yaml"):
        path.write_text(f"#!/bin/sh\n#GRIDTUI {line}\n")
        assert f"{path}:2: " in inside.run("job", "submit", path).stderr


def test_a_script_with_headers_of_slurm(inside: Inside) -> None:
    path = inside.folder / "train.sh"
    path.write_text("#!/bin/sh\n#SBATCH -c 4 --mem=1000 -t 90 -a 1-9%2\n#SBATCH -p gpu\n#GRIDTUI --cpus 3\n")
    done = inside.run("job", "submit", path, "--lr", "$lr")
    assert done.stderr.startswith(f"warning: {path}:3: -p is ignored; --where @GROUP chooses nodes\n")
    spec = inside.run("job", "show", "1", "--json").json["spec"]
    assert (spec["needs"]["cpus"], spec["needs"]["memory"], spec["needs"]["wall"]) == (3, 1000 << 20, 5400)
    assert (spec["at_once"], spec["arguments"]) == (2, "--lr '$lr'")
    submitted(inside, "-c", "2", "--grid", "lr=1-2", "--grid", "b=x,y", "--at-once", "3", path, "--lr", "$lr")
    shown = inside.run("job", "show", "2", "--json").json
    assert (shown["spec"]["needs"]["cpus"], shown["spec"]["at_once"], shown["spec"]["grid"]) == (2, 3, ["lr", "b"])
    assert [job["item"] for job in inside.run("job", "list", "--json", "2").json["jobs"]] == [
        "lr=1 b=x",
        "lr=1 b=y",
        "lr=2 b=x",
        "lr=2 b=y",
    ]
    path.write_text("#!/bin/sh\n#SBATCH -N 4\n")
    done = inside.run("job", "submit", path)
    assert done.status == 2 and done.stderr.startswith(
        f"error: {path}:2: -N asks for 4 nodes, but a batch script runs on one"
    )


@pytest.mark.parametrize(
    ("words", "needs"),
    [
        (["--time", "90"], {"wall": 5400}),
        (["--time=1-0", "--mem", "1000"], {"wall": 86400, "memory": 1000 << 20}),
        (["-c4", "--gres=gpu:2", "--cpus", "1"], {"gpus": 2, "cpus": 1}),
        (["-l", "walltime=60,mem=1gb"], {"wall": 60, "memory": 1 << 30}),
    ],
)
def test_options_of_other_schedulers(inside: Inside, words: list[str], needs: dict[str, int]) -> None:
    submitted(inside, *words, "--", "true")
    assert needs.items() <= inside.run("job", "show", "1", "--json").json["spec"]["needs"].items()


def test_exclude_narrows_the_selection(inside: Inside) -> None:
    inside.inventory("all: {hosts: {n1: {}, n2: {}}}\n")
    submitted(inside, "-i", "inventory.yaml", "-w", "n1,n2", "-x", "n1", "--", "true")
    assert inside.run("job", "show", "1", "--json").json["spec"]["where"] == "(@* ! n1) & (n1,n2)"


def test_files_that_windows_saved(inside: Inside) -> None:
    path = inside.folder / "run.sh"
    path.write_bytes(b"\xef\xbb\xbf#!/bin/sh\r\n#GRIDTUI --cpus 2\r\necho > result.json\r\n")
    done = inside.run("job", "submit", path)
    assert done.stderr.startswith("warning: run.sh: ")
    spec = inside.run("job", "show", "1", "--json").json["spec"]
    assert spec["command"] == "#!/bin/sh\n#GRIDTUI --cpus 2\necho > result.json\n" and spec["needs"]["cpus"] == 2
    (inside.folder / "items").write_bytes("a\r\nb\r\n".encode("utf-8-sig"))
    submitted(inside, "--each", "items", "--", "true")
    assert [job["item"] for job in inside.run("job", "list", "--json", "2").json["jobs"]] == ["a", "b"]


def test_words_after_the_dashes_are_a_command_even_where_a_script_has_that_name(inside: Inside) -> None:
    (inside.folder / "run").write_text("#!/bin/sh\necho script\n")
    number = submitted(inside, "--", "run", "--cpus", "3", "--", "x")
    assert inside.run("job", "show", number, "--json").json["spec"]["command"] == "run --cpus 3 -- x"


def test_a_command_may_be_longer_than_a_name_of_a_file(inside: Inside) -> None:
    long = "./" + 300 * "a"
    done = inside.run("job", "submit", f"{long} b")
    assert done.status == 2 and done.stderr.endswith("; for a command, put `--` before it\n")
    submitted(inside, "--", f"{long} b")


def test_hint_for_a_missing_input(inside: Inside) -> None:
    (inside.folder / "run.sh").write_text("#!/bin/sh\n")
    assert "add --input run.sh" in inside.run("job", "submit", "--", "./run.sh 1").stderr
    for words in (["--input", "run.sh", "--", "./run.sh"], ["--", "./other.sh"], ["--", "run.sh"], ["run.sh"]):
        assert "add --input" not in inside.run("job", "submit", *words).stderr
    assert "use --log FILE" in inside.run("job", "submit", "--output", "slurm-%j.out", "--", "x").stderr


def test_arguments_of_a_script_stay_as_they_are(inside: Inside) -> None:
    (inside.folder / "run.sh").write_text("#!/bin/sh\n")
    submitted(inside, "run.sh", "a  b", "", "--", "--cpus", "3")
    spec = inside.run("job", "show", "1", "--json").json["spec"]
    assert spec["arguments"] == "'a  b' '' -- --cpus 3" and spec["needs"]["cpus"] == 1


def test_logs_before_the_start(inside: Inside) -> None:
    submitted(inside, "--array", "1-2", "--", "true")
    done = inside.run("job", "logs", "1")
    assert (done.status, done.stdout, done.stderr) == (0, "", "no output yet: the job has not started\n")


YAML = """\
defaults: {retries: 2, env: {KIND: film}}
jobs:
  movie: {after: frames, run: ffmpeg, memory: 2G}
  frames: {run: "echo $GRIDTUI_INDEX", array: 1-4}
"""


def test_a_file_describes_jobs(inside: Inside) -> None:
    (inside.folder / "jobs.yaml").write_text(YAML)
    assert submitted(inside, "-f", "jobs.yaml") == "1\n2"
    document = inside.run("job", "show", "2", "--json").json
    assert document["spec"]["name"] == "movie" and document["spec"]["retries"] == 2
    assert document["after"] == [{"id": "1", "how": "ok", "met": None}]
    assert submitted(inside, "-f", "-", text=YAML) == "3\n4"


def test_all_errors_in_a_job_file_are_reported(inside: Inside) -> None:
    (inside.folder / "jobs.yaml").write_text("jobs:\n  a: {run: x, memery: 8G}\n  b: {run: x, wall: soon}\n")
    done = inside.run("job", "submit", "-f", "jobs.yaml")
    assert done.status == 2
    assert [line.split(": ")[1] for line in done.stderr.splitlines()] == ["jobs.yaml:3:21", "jobs.yaml:2:15"]
    assert states(inside) == {}


def test_a_job_file_is_submitted_atomically(inside: Inside) -> None:
    (inside.folder / "jobs.yaml").write_text("jobs:\n  a: {run: x}\n  b: {run: x, after: [a, 99]}\n")
    done = inside.run("job", "submit", "-f", "jobs.yaml")
    assert done.status == 2 and "unknown job 99 in dependency" in done.stderr
    assert states(inside) == {}


def test_show_yaml_round_trips(inside: Inside) -> None:
    number = submitted(
        inside, "--array", "1-9:2", "--env", "A=NO", "--wall", "90m", "--idle-hours", "22-6", "--", "echo a: b"
    )
    text = inside.run("job", "show", number, "--yaml").stdout
    again = submitted(inside, "-f", "-", text=text)
    first, second = (inside.run("job", "show", id, "--json").json for id in (number, again))
    assert first["spec"] == second["spec"]
    assert list(states(inside, again)) == [f"{again}.{index}" for index in (1, 3, 5, 7, 9)]


def test_hold_release_priority_cancel_and_retry(inside: Inside) -> None:
    submitted(inside, "--array", "1-3", "--hold", "--", "true")
    assert set(states(inside).values()) == {"held"}
    done = inside.run("job", "release", "1.2-3")
    assert (done.status, done.stderr) == (0, "released: 2 jobs (1.2-3)\n")
    assert states(inside) == {"1.1": "held", "1.2": "queued", "1.3": "queued"}
    assert inside.run("job", "hold", "1.3").status == 0
    assert inside.run("job", "priority", "1", "--to", "-7").status == 0
    assert inside.run("job", "list", "--json").json["submissions"][0]["priority"] == -7
    assert inside.run("job", "cancel", "1", "--json").json == {"schema": 1, "changed": ["1.1", "1.2", "1.3"]}
    assert inside.run("job", "cancel", "1").stderr == "no jobs changed\n"
    assert inside.run("job", "retry", "1.1").status == 0
    assert states(inside) == {"1.1": "queued", "1.2": "cancelled", "1.3": "cancelled"}
    assert inside.run("job", "cancel", "--all").stderr == "cancelled: 1 job (1.1)\n"


@pytest.mark.slow
@pytest.mark.parametrize(
    "words",
    [
        ["cancel"],
        ["cancel", "1", "--all"],
        ["cancel", "7"],
        ["cancel", "1.9"],
        ["retry", "x"],
        ["priority", "1"],
        ["priority", "1", "--to", "2000"],
        ["show", "7"],
        ["show", "1-2"],
        ["logs", "7"],
        ["logs", "1.9"],
        ["explain", "7"],
        ["wait", "7"],
        ["list", "7"],
        ["list", "--state", "runing"],
        ["usage", "--since", "soon"],
        ["drain", "nowhere"],
        ["drain"],
        ["dispatch", "--install-unit", "--remove-unit"],
        ["submitt"],
    ],
)
def test_invalid_arguments_are_usage_errors(inside: Inside, words: list[str]) -> None:
    submitted(inside, "--array", "1-2", "--", "true")
    done = inside.run("job", *words)
    assert done.status == 2 and done.stdout == ""
    assert done.stderr.startswith("error: ") and len(done.stderr.splitlines()) == 1
    assert set(states(inside).values()) == {"queued"}


def test_aliases_from_other_schedulers(inside: Inside) -> None:
    submitted(inside, "--array", "1-2", "--", "true")
    for name in ("ls", "status", "stat", "queue"):
        assert inside.run("job", name, "1").stdout == inside.run("job", "list", "1").stdout != ""
    assert inside.run("job", "log", "1").stderr == "no output yet: the job has not started\n"
    assert inside.run("job", "kill", "1.1").status == 0 and states(inside)["1.1"] == "cancelled"
    for name, advice in (("run", "gridtui run --"), ("rm", "`gridtui job discard` removes"), ("lits", "mean `list`?")):
        done = inside.run("job", name, "1")
        assert done.status == 2 and f"unknown command `gridtui job {name}`; " in done.stderr and advice in done.stderr


@pytest.mark.invariant
def test_nothing_changes_where_it_is_read_only(inside: Inside) -> None:
    submitted(inside, "--", "true")
    for words in (["submit", "--", "x"], ["cancel", "1"], ["drain", "localhost"], ["dispatch"], ["hold", "1"]):
        done = inside.run("--read-only", "job", *words)
        assert done.status == 2 and "read-only" in done.stderr
    assert states(inside) == {"1": "queued"}
    assert inside.run("--read-only", "job", "show", "1").status == 0


@pytest.mark.parametrize(
    ("status", "ended_by", "expected"),
    [
        (0, AttemptCause.EXIT, None),
        (1, AttemptCause.EXIT, Cause.FAILED),
        (143, AttemptCause.WALL, Cause.TIMEOUT),
        (1, AttemptCause.DISK, Cause.DISK_FULL),
        (143, AttemptCause.CANCELLED, Cause.STOPPED),
    ],
)
def test_python_gets_the_cause_of_a_job(
    inside: Inside, status: int, ended_by: AttemptCause, expected: Cause | None
) -> None:
    id = JobId(int(submitted(inside, "--", "true")))
    with Queue.open() as queue:
        (request,) = queue.dispatch.place([Placement(id, "localhost", SandboxLevel.PLAIN)], time.time())
        report = AttemptReport(request.key, Phase.ENDED, "localhost", status, ended_by, "in any words")
        queue.dispatch.apply_reports([report], time.time())
        queue.dispatch.publish([(request.key, "", True, "")], time.time())
    with gridtui.connect() as grid:
        assert grid.job("1").wait()["1"].cause is expected


def _list_runner_files(inside: Inside) -> list[Path]:
    """This machine is the node, and its runner has its files beside our logs."""
    return sorted((inside.state / "gridtui/jobs").rglob("*"))


@pytest.mark.slow
@pytest.mark.invariant
@pytest.mark.parametrize("words", [["nodes"], ["why", "1"]])
def test_read_only_mode_judges_nodes_without_a_runner(inside: Inside, words: list[str]) -> None:
    submitted(inside, "--cpus", "0.1", "--", "true")
    done = inside.run("--read-only", "job", *words)
    assert "localhost" in done.stdout and "not known yet" not in done.stdout, done
    assert not _list_runner_files(inside)
    if words == ["nodes"]:  # `why` says it only if the load lets the job fit
        assert "read-only mode does not see" in done.stderr


@pytest.mark.invariant
def test_read_only_mode_reads_a_running_log_without_a_runner(inside: Inside) -> None:
    id = JobId(int(submitted(inside, "--", "true")))
    with Queue.open() as queue:
        (request,) = queue.dispatch.place([Placement(id, "localhost", SandboxLevel.PLAIN)], time.time())
        queue.dispatch.apply_reports([AttemptReport(request.key, Phase.RUNNING, "localhost")], time.time())
    log = inside.state / f"gridtui/jobs/spool/{request.key}/out"
    log.parent.mkdir(parents=True)
    log.write_text("epoch 1\n")
    before = _list_runner_files(inside)
    done = inside.run("--read-only", "job", "logs", "1")
    assert (done.status, done.stdout) == (0, "epoch 1\n"), done
    assert _list_runner_files(inside) == before


def test_untrusted_text_is_sanitised(inside: Inside) -> None:
    text = "\x1b[2Jone\n\x9b31mtwo\u202e\n"
    submitted(inside, "--each", "-", "--", "echo '\x1b]0;x\x07' \u202e", text=text)
    for words in (
        ["list"],
        ["list", "--elements"],
        ["show", "1"],
        ["show", "1.1"],
        ["show", "1.2", "--json"],
        ["list", "--json"],
        ["show", "1", "--yaml"],
    ):
        done = inside.run("job", *words)
        assert done.status == 0 and done.is_clean(), done
        assert "\u202e" not in done.stdout
    items = [job["item"] for job in inside.run("job", "list", "--json").json["jobs"]]
    assert items == ["\x1b[2Jone", "\x9b31mtwo\u202e"]


def test_list_filters(inside: Inside) -> None:
    submitted(inside, "--name", "frames-a", "--label", "x=1", "--", "true")
    submitted(inside, "--name", "frames-b", "--label", "x=2", "--hold", "--", "true")
    submitted(inside, "--name", "other", "--", "true")

    def listed(*words: str) -> list[str]:
        return [line.split()[0] for line in inside.run("job", "list", *words).stdout.splitlines()[1:]]

    assert listed("--name", "frames-*") == ["1", "2"]
    assert listed("--label", "x") == ["1", "2"]
    assert listed("--label", "x=2") == ["2"]
    assert listed("--state", "held") == ["2"]
    assert listed("2-3") == ["2", "3"]
    assert listed("--node", "nowhere") == []


def test_drain_and_undrain(inside: Inside) -> None:
    inventory = inside.inventory("all: {hosts: {n1: , n2: , n3: }}\n")
    assert inside.run("-i", inventory, "job", "drain", "n[1-2]", "--why", "new disk").status == 0
    rows = inside.run("job", "nodes", "--json").json["nodes"]
    assert [(row["node"], row["drained"]) for row in rows] == [("n1", True), ("n2", True), ("n3", False)]
    assert "new disk" in inside.run("job", "nodes").stdout
    assert inside.run("-i", inventory, "job", "undrain", "n2").status == 0
    assert [row["node"] for row in inside.run("job", "nodes", "--json").json["nodes"] if row["drained"]] == ["n1"]


def test_list_shows_a_stopped_dispatcher_and_the_cancel_that_waits_for_it(inside):
    submitted(inside, "--array", "1-3", "--", "true")
    with Queue.open() as queue, queue.lease.hold():
        queue.dispatch.place([Placement(JobId(1, 1), "n1", SandboxLevel.PLAIN)], time.time(), "ssh")
        queue.requests.cancel([JobId(1, 1)])
        assert not inside.run("job", "list").stderr
        os.utime(next(inside.state.rglob("dispatcher.json")), (0, time.time() - 20))
        done = inside.run("job", "list")
        assert "is stopped or hangs" in done.stderr and "1 being cancelled" in done.stdout
        assert inside.run("job", "list", "--elements").stdout.count("being cancelled") == 1


@pytest.mark.slow
def test_session_bound_nodes_are_listed(inside: Inside) -> None:
    with Queue.open() as queue, queue.lease.hold():
        queue.lease.set_session_bound(
            {"n1": "logind ends \x1b[31mit", "n2": "logind ends \x1b[31mit", "n3": "another reason"}
        )
        done = inside.run("job", "nodes")
        rows = inside.run("job", "nodes", "--json").json["nodes"]
    assert done.is_clean() and done.stderr.splitlines()[:2] == [
        "warning: jobs on n[1-2] end when the dispatcher disconnects: logind ends ·[31mit",
        "warning: jobs on n3 end when the dispatcher disconnects: another reason",
    ]
    assert [line.split() for line in done.stdout.splitlines()[2:]] == [
        [f"n{n}", "0", "0", "session-bound"] for n in (1, 2, 3)
    ]
    assert [(row["node"], row["fleeting"]) for row in rows][3] == ("n3", "another reason")


def test_use_over_time(inside: Inside) -> None:
    document = inside.run("job", "usage", "--since", "1h", "--step", "10m", "--json").json
    assert document["cpus"] == [0.0] * 6 and document["step"] == 600
    assert len(inside.run("job", "usage").stdout.splitlines()) == 25


def test_a_unit_for_systemd(inside: Inside) -> None:
    folder = inside.folder / 'odd "%h" $x'
    folder.mkdir()
    inventory = folder / "inventory.yaml"
    inventory.write_text("all: {hosts: {n1: }}\n")
    done = inside.run("-i", inventory, "job", "dispatch", "--print-unit")
    assert done.status == 0
    (command,) = [line for line in done.stdout.splitlines() if line.startswith("ExecStart=")]
    assert f'"-i" "{inside.folder}/odd \\"%%h\\" $$x/inventory.yaml" "job" "dispatch" "--standby"' in command
    assert f'Environment="XDG_STATE_HOME={inside.state}"' in done.stdout


@pytest.mark.quick
def test_the_unit_is_installed_and_removed(program: Program, tmp_path: Path) -> None:
    """Without systemd, the file is written and the remaining steps are printed."""
    path = program.folder / "config" / "systemd" / "user" / "gridtui-jobs.service"
    env = {"PATH": str(tmp_path / "nothing")}
    done = program.run("job", "dispatch", "--install-unit", env=env)
    assert done.status == 1
    assert "cannot run systemctl" in done.stderr and "systemctl --user enable --now gridtui-jobs.service" in done.stderr
    assert "ExecStart=" in path.read_text() and path.stat().st_mode & 0o777 == 0o644
    assert program.run("job", "dispatch", "--remove-unit", env=env).status == 1
    assert not path.exists()
    assert program.run("job", "dispatch", "--remove-unit", env=env).status == 0


def test_one_dispatches_at_a_time(program: Program) -> None:
    inventory = program.inventory("all: {hosts: {here: {ansible_connection: local}}}\n")
    first = program.start("-i", inventory, "job", "dispatch", fresh=True)
    _until_held(program, inventory)
    done = program.run("-i", inventory, "job", "dispatch")
    assert done.status == 1
    assert f"process {first.pid} on" in done.stderr and "--standby waits until it ends" in done.stderr
    first.send(signal.SIGTERM)
    assert first.wait().status == 143


def _until_held(program: Program, inventory: Path) -> None:
    deadline = time.monotonic() + 20
    while not program.run("-i", inventory, "job", "nodes", "--json").json["dispatcher"]:
        assert time.monotonic() < deadline, "no dispatcher started"


def test_a_submission_that_is_interrupted_leaves_nothing(inside: Inside, monkeypatch: pytest.MonkeyPatch) -> None:
    """Ctrl-C while the rows are written: the queue is as it was. Later, all numbers are printed first."""
    (inside.folder / "jobs.yaml").write_text(YAML)
    submit = submissions.submit
    flush = output.flush

    def interrupted(step: QueueTransaction, *words: Any, **named: Any) -> int:
        signal.raise_signal(signal.SIGINT)
        return submit(step, *words, **named)

    with monkeypatch.context() as patch:
        patch.setattr(submissions, "submit", interrupted)
        done = inside.run("job", "submit", "-f", "jobs.yaml")
    assert (done.status, done.stdout, done.stderr) == (130, "", "interrupted: nothing was submitted\n")
    assert states(inside) == {}
    with monkeypatch.context() as patch:
        patch.setattr(output, "flush", lambda: (signal.raise_signal(signal.SIGINT), flush()))
        done = inside.run("job", "submit", "-f", "jobs.yaml")
    assert (done.status, done.stdout) == (130, "1\n2\n")
    assert done.stderr == "interrupted: all jobs are in the queue\n"


def test_ctrl_c_ends_a_submission_that_reads_large_inputs(inside: Inside, monkeypatch: pytest.MonkeyPatch) -> None:
    (inside.folder / "data").write_text("x")
    finished = []

    def reading(root: Path, wanted: Any, digests: DigestCache, destination: None) -> Any:
        signal.pthread_kill(threading.main_thread().ident or 0, signal.SIGINT)
        until = time.monotonic() + 20
        while time.monotonic() < until:
            digests.check()
            time.sleep(0.01)
        finished.append(root)
        return dict.fromkeys(wanted, "")

    monkeypatch.setattr(snapshots, "_take", reading)
    done = inside.run("job", "submit", "--input", "data", "--", "true")
    assert (done.status, done.stdout, done.stderr) == (130, "", "interrupted: nothing was submitted\n")
    assert not finished
    assert states(inside) == {}


def test_a_licence_that_the_settings_do_not_have(inside: Inside) -> None:
    (inside.folder / "config.toml").write_text("[jobs.licences]\nmatlab = 4\n")
    done = inside.run("-c", "config.toml", "job", "submit", "--licence", "matlb=2", "--", "true")
    assert (done.status, done.stderr) == (2, "error: unknown licence `matlb`; did you mean `matlab`?\n")
    assert inside.run("-c", "config.toml", "job", "submit", "--licence", "matlab=2", "--", "true").status == 0


def test_an_idle_option_of_zero_makes_an_idle_job(inside: Inside) -> None:
    number = submitted(inside, "--idle-freeze", "0", "--", "true")
    assert inside.run("job", "show", number, "--json").json["spec"]["idle"] is not None
