"""Ranks, handover and adoption on nodes that are this machine, and so share a home."""

import json
import shutil

import pytest

from ..program import Program
from ..waiting import until

HOSTS = {name: {"ansible_connection": "local", "gridtui_slots": 2} for name in "abc"}


@pytest.fixture
def program(tmp_path):
    with Program(tmp_path) as program:
        program.env["GRIDTUI_INVENTORY"] = str(program.inventory(json.dumps({"all": {"hosts": HOSTS}})))
        program.env["GRIDTUI_CLAIMS"] = str(tmp_path / "claims")
        yield program


def submit(program, *words):
    return program.run("job", "submit", "--sandbox", "plain", "--cpus", "0.1", *words)


@pytest.mark.slow
def test_a_failing_rank_stops_the_others_and_all_are_retried(program, tmp_path):
    command = (
        'echo "$GRIDTUI_RANK of $GRIDTUI_NODES"; echo $GRIDTUI_RANK >own; echo x >same; touch only$GRIDTUI_RANK;'
        " [ $GRIDTUI_ATTEMPT = 1 ] || exit 0; [ $GRIDTUI_RANK = 1 ] && sleep 0.5 && exit 9; sleep 60"
    )
    options = "--nodes", "2", "--retries", "1", "--output", "*", "--into", tmp_path / "out", "--log", tmp_path / "log"
    done = submit(program, "--wait", *options, "--", command)
    assert done.status == 0, done
    first, second = program.run("job", "show", "--json", "1").json["attempts"]
    note = "ranks wrote different files of one name: see own.rank1"
    assert (first["exit"], first["why"]) == (9, f"rank 1 on {first['peers'][0]}: exit status 9; {note}")
    assert first["peers"][0] not in (second["node"], *second["peers"])
    assert sorted(path.name for path in (tmp_path / "out").iterdir()) == ["only0", "only1", "own", "own.rank1", "same"]
    assert program.run("job", "logs", "1").stdout == (tmp_path / "log").read_text() == "[0] 0 of 2\n[1] 1 of 2\n"
    assert "nodes: 2" in program.run("job", "show", "--yaml", "1").stdout


@pytest.mark.parametrize(
    ("options", "message"),
    [
        (("--nodes", "4"), "cannot run on 4 nodes: the inventory has 3"),
        (("--nodes", "2", "--engine", "htcondor"), "cannot use --nodes with the engine htcondor"),
        (("--mpi", "--engine", "kubernetes"), "cannot use --mpi with the engine kubernetes"),
        (("--nodes", "2", "--verify", "2"), "cannot use --nodes with --verify"),
    ],
)
def test_what_cannot_run_on_several_nodes_is_refused(program, options, message):
    done = submit(program, *options, "--", "true")
    assert (done.status, message in done.stderr) == (2, True), done


@pytest.mark.slow
def test_a_queue_is_handed_over_and_then_adopted(program, tmp_path):
    inventory = {"all": {"hosts": {"a": HOSTS["a"]}}}
    program.env["GRIDTUI_INVENTORY"] = str(program.inventory(json.dumps(inventory)))
    program.env["GRIDTUI_CONFIG"] = str(program.settings('[jobs]\nreplicas = "a"'))
    submit(program, "--array", "1-5", "--", f"echo $GRIDTUI_INDEX | tee -a {tmp_path}/ran")
    submit(program, "--after", "1", "--", "true")
    done = program.run("job", "handover", "--json")
    assert done.json == {"schema": 1, "nodes": {"a": 5}, "remaining": [{"number": 2, "why": "depends on 1"}]}
    until(lambda: (tmp_path / "ran").exists() and len((tmp_path / "ran").read_text().split()) == 5)
    (queue,) = program.state.glob("*/queue.db")
    shutil.move(queue, tmp_path / "old.db")
    done = program.run("job", "adopt")
    assert done.status == 0, done
    assert program.run("job", "wait").status == 0
    assert sorted((tmp_path / "ran").read_text().split()) == program.run("job", "logs", "1").stdout.split()[2::3]
    shutil.move(tmp_path / "old.db", queue)
    assert "has adopted this queue" in submit(program, "--", "true").stderr
    assert "has adopted this queue" in program.run("job", "list").stderr
