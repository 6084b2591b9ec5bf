"""Jobs without their controller: backlogs on the nodes, and the adoption of a queue."""

import json
import shutil
import signal
from collections import Counter

import pytest
import yaml

from ..program import Program
from ..waiting import until

SLOTS = {"node1": 1, "node2": 2, "node3": 5}
JOB = "echo $GRIDTUI_INDEX >>~/ran; sleep 0.3; cat data >result; echo done $GRIDTUI_INDEX"

pytestmark = pytest.mark.timeout(240)


def open_program(lab, folder, settings=""):
    group = yaml.safe_load(lab.inventory.read_text())["lab"]
    group["hosts"] = {name: group["hosts"][name] | {"gridtui_slots": slots} for name, slots in SLOTS.items()}
    folder.mkdir()
    program = Program(folder)
    (folder / "config.toml").write_text(f"[jobs]\n{settings}\n")
    program.env["GRIDTUI_CONFIG"] = str(folder / "config.toml")
    program.env["GRIDTUI_INVENTORY"] = str(program.inventory(json.dumps({"lab": group})))
    return program


@pytest.fixture(autouse=True)
def _no_runs(lab):
    for name in SLOTS:
        lab.run(name, ["rm", "-rf", "/home/lab/ran", "/home/lab/.local/state/gridtui/jobs/replicas"])


def list_runs(lab, names=SLOTS):
    return [int(word) for name in names for word in lab.run(name, ["cat", "/home/lab/ran"], check=False).stdout.split()]


def submit(program, folder, count, *options):
    (folder / "data").write_text("input")
    files = "--input", folder / "data", "--output", "result", "--into", folder / "out" / "{index}"
    done = program.run("job", "submit", "--array", f"1-{count}", "--sandbox", "plain", *files, *options, "--", JOB)
    assert done.status == 0, done
    (folder / "data").unlink()


def assert_once(lab, folder, count):
    assert Counter(list_runs(lab)) == Counter(range(1, count + 1))
    results = [path.read_text() for path in (folder / "out").rglob("*") if path.is_file()]
    assert results == ["input"] * count


def test_200_jobs_finish_without_a_controller(lab, tmp_path):
    with open_program(lab, tmp_path / "laptop") as program:
        submit(program, tmp_path, 200)
        done = program.run("job", "handover", "--json")
        assert (done.status, done.json["nodes"]) == (0, {"node1": 25, "node2": 50, "node3": 125}), done
        assert "handed over" in program.run("job", "list").stdout
        until(lambda: len(list_runs(lab)) == 200, timeout=150)
        done = program.run("job", "wait", "--json")
        assert done.status == 0, done
        assert {job["attempt"] for job in done.json["jobs"]} == {1}
        assert_once(lab, tmp_path, 200)


def test_the_next_dispatcher_takes_back_what_has_not_started(lab, tmp_path):
    with open_program(lab, tmp_path / "laptop", "lost_after = 4") as program:
        submit(program, tmp_path, 64)
        assert program.run("job", "handover").status == 0
        lab.run("node3", ["ip", "link", "set", "eth0", "down"])
        try:
            waiting = program.start("job", "wait")
            until(lambda: len(list_runs(lab)) == 64, timeout=90)
            until(
                lambda: len(program.run("job", "list", "--json", "--state", "succeeded").json["jobs"]) >= 24, timeout=30
            )
        finally:
            lab.run("node3", ["ip", "link", "set", "eth0", "up"])
        done = waiting.wait()
        assert done.status == 0, done
        assert_once(lab, tmp_path, 64)


@pytest.mark.parametrize("is_deleted", [True, False])
def test_a_second_controller_adopts_the_queue(lab, tmp_path, is_deleted):
    settings = 'replicas = "node[1-2]"'
    with (
        open_program(lab, tmp_path / "first", settings) as first,
        open_program(lab, tmp_path / "second", settings) as second,
    ):
        submit(first, tmp_path, 80)
        running = first.start("job", "wait")
        until(lambda: len(list_runs(lab)) >= 24, timeout=60)
        if is_deleted:
            shutil.move(first.state, tmp_path / "backup")
            assert "was deleted" in (done := running.wait(30)).stderr, done
        else:
            running.send(signal.SIGSTOP)
        done = second.run("job", "adopt")
        assert done.status == 0, done
        assert "succeeded" in done.stdout
        assert "warning" not in done.stderr, done
        continuing = second.start("job", "wait")
        if is_deleted:
            shutil.rmtree(first.state, ignore_errors=True)
            shutil.move(tmp_path / "backup", first.state)
            running = first.start("job", "wait")
        else:
            running.send(signal.SIGCONT)
        assert "has adopted this queue, and the nodes refuse this machine" in (done := running.wait(60)).stderr, done
        assert first.run("job", "submit", "--", "true").status != 0
        done = continuing.wait()
        assert done.status == 0, done
        assert_once(lab, tmp_path, 80)
        assert second.run("job", "logs", "1").stdout.count("done") == 80
        assert second.run("clean", "--force").status == 0


@pytest.mark.invariant
def test_a_stale_copy_is_adopted_only_by_force_and_destroys_nothing(lab, tmp_path):
    def read(name, pattern):
        return lab.ssh(name, f"cat .local/state/gridtui/jobs/{pattern} || :", user="lab")

    settings = 'replicas = "node[1-2]"'
    words = ("job", "submit", "--sandbox", "plain", "-w", "node3")
    with (
        open_program(lab, tmp_path / "first", settings) as first,
        open_program(lab, tmp_path / "second", settings) as second,
    ):
        assert first.run(*words, "--wait", "--", "true").status == 0
        queue = json.loads(read("node1", "replicas/*/0/about.json"))["queue"]
        lab.stop("node2")
        first.run(*words, "--", "until [ -e ~/ran ]; do sleep 0.2; done; echo precious >result")
        assert first.run("job", "handover").status == 0
        newer = read("node1", "replicas/*/0/about.json")
        lab.start("node2")
        lab.stop("node1")
        done = second.run("job", "adopt")
        assert done.status != 0, done
        assert "node1 may have a newer copy" in done.stderr
        assert "job 2 on node3" in done.stderr
        assert read("node2", f"controllers/{queue}") == read("node3", f"controllers/{queue}") == ""
        done = second.run("job", "adopt", "--force")
        assert done.status == 0, done
        lab.start("node1")
        assert "job 2" in (done := second.run(*words, "--wait", "--", "touch ~/ran")).stderr, done
        until(lambda: read("node3", f"spool/{queue}.2.-.1/work/result") == "precious\n")
        assert read("node1", "replicas/*/0/about.json") == newer
        assert "has adopted this queue" in first.run("job", "wait").stderr
        assert "this machine's queue has job 2" in first.run("job", "adopt").stderr
        assert second.run("clean", "-w", "node3").status == 1
