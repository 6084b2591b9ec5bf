"""`--verify` with four local nodes of three owners. A job misbehaves by looking at `$GRIDTUI_NODE`."""

import contextlib
import json
import subprocess
import sys
import threading
from concurrent.futures import ThreadPoolExecutor

import pytest

from ..program import Program

OWNERS = {"a1": "ann", "a2": "ann", "b": "bob", "c": "cy"}
SQUARE = 'n=$((GRIDTUI_INDEX * GRIDTUI_INDEX)); [ "$GRIDTUI_NODE" != b ] || n=-1; echo $n'

pytestmark = [pytest.mark.slow, pytest.mark.timeout(180)]


@pytest.fixture
def program(tmp_path):
    hosts = {name: {"gridtui_label_owner": owner} for name, owner in OWNERS.items()}
    with Program(tmp_path) as program:
        program.inventory(
            json.dumps({"all": {"hosts": hosts, "vars": {"ansible_connection": "local", "gridtui_slots": 16}}})
        )
        yield program


def submit(program, options, command, status=0):
    done = program.run(
        "job", "submit", "--wait", "--json", "--sandbox", "plain", "--cpus", "0.1", *options, "--", command
    )
    assert done.status == status, done
    return done


@contextlib.contextmanager
def bob_runs_all(program):
    """Keep Cy's node drained until Ann and Bob have computed every job."""

    def undrain():
        while not stop.wait(0.3):
            jobs = program.run("job", "list", "--json", "--elements").json["jobs"]
            if jobs and all(job["state"] == "queued" and job["attempt"] >= 2 for job in jobs):
                return program.run("job", "undrain", "c")
        return None

    program.run("job", "drain", "c")
    stop = threading.Event()
    with ThreadPoolExecutor() as threads:
        threads.submit(undrain)
        try:
            yield
        finally:
            stop.set()


def attempts(program, id):
    return [(one["node"], one["verdict"]) for one in program.run("job", "show", "--json", id).json["attempts"]]


def wrong_results(program):
    return {
        one["node"]: one["wrong_results"]
        for one in program.run("job", "nodes", "--json").json["nodes"]
        if one["wrong_results"]
    }


def test_only_confirmed_outputs_arrive_and_the_liar_is_quarantined(program):
    with bob_runs_all(program):
        done = submit(
            program,
            ["--verify", "2", "--array", "1-16", "--output", "*.txt", "--into", "out"],
            f"{SQUARE} >$GRIDTUI_INDEX.txt; date +%N",
        )
    assert {path.name: path.read_text() for path in (program.folder / "out").iterdir()} == {
        f"{n}.txt": f"{n * n}\n" for n in range(1, 17)
    }
    assert "in quarantine until `gridtui job undrain b`" in done.stderr
    assert {path.read_text() for path in program.state.glob("gridtui/jobs/*/1/*.unverified/*")} == {"-1\n"}
    assert wrong_results(program).keys() == {"b"}
    assert sorted(OWNERS[node] for node, verdict in attempts(program, "1.3") if verdict == "confirmed") == ["ann", "cy"]
    assert "b" not in {job["node"] for job in submit(program, ["--array", "1-8"], "true").json["jobs"]}
    program.run("job", "undrain", "b")
    assert wrong_results(program) == {}


def test_without_agreement_the_job_fails_and_no_node_is_blamed(program):
    (job,) = submit(program, ["--verify", "2", "--output", "x", "--into", "out"], "echo $GRIDTUI_NODE >x", 1).json[
        "jobs"
    ]
    assert job["why"].startswith("no agreement: 1 of 2 results agree")
    assert [verdict for _, verdict in attempts(program, "1")] == ["undecided"] * 3
    assert not (program.folder / "out").exists() and wrong_results(program) == {}
    program.run("job", "retry", "1")
    assert program.run("job", "wait", "1").status == 1
    assert len(attempts(program, "1")) == 6


def test_one_node_cannot_fail_a_job(program):
    submit(program, ["--verify", "2", "--array", "1-4"], '[ "$GRIDTUI_NODE" != b ] && echo fine')
    (job,) = submit(program, ["--verify", "2"], "exit 3", 1).json["jobs"]
    assert (job["attempt"], job["exit"]) == (2, 3)


def test_a_command_compares_results_that_differ_slightly(program):
    (program.folder / "close.py").write_text(
        "import sys\na, b = (float(open(f'{d}/x').read()) for d in sys.argv[1:])\nsys.exit(abs(a - b) > 1e-3)"
    )
    command = "case $GRIDTUI_NODE in a?) echo 1.00001 ;; b) echo garbage ;; c) echo 1.00002 ;; esac >x"
    options = ["--verify", "2", "--output", "x", "--verify-with"]
    with bob_runs_all(program):
        submit(program, [*options, f"{sys.executable} close.py"], command)
    assert {node[0]: verdict for node, verdict in attempts(program, "1")} == {
        "a": "confirmed",
        "b": "wrong",
        "c": "confirmed",
    }
    (job,) = submit(program, [*options, "./missing"], command, 1).json["jobs"]
    assert job["why"].startswith("cannot run the compare command") and job["attempt"] == 2


def test_reliable_nodes_are_only_sampled(program):
    options = ["--verify", "2", "--verify-sample", "0.001%", "--where", "a1,c", "--array", "1-10", "--at-once", "1"]
    assert {job["attempt"] for job in submit(program, options, "echo same").json["jobs"]} == {2}
    assert sum(job["attempt"] for job in submit(program, options, "echo same").json["jobs"]) <= 11
    assert submit(program, ["--verify", "2", "--where", "a1,c"], "echo same").json["jobs"][0]["attempt"] == 2
    assert "verify-sample: 0.001%" in program.run("job", "show", "--yaml", "2").stdout


def test_functions_are_verified(program):
    script = """import asyncio, os
from gridtui import Fleet
def compute(size):
    print(os.environ["GRIDTUI_NODE"])
    return "x" * size + ("!" if os.environ["GRIDTUI_NODE"] == "b" else "")
async def main():
    async with Fleet.open(["inventory.yaml"]) as fleet:
        results = await fleet.map(compute, [1, 2, 9000, 9001] * 2, verify=2, sandbox="plain", cpus=0.1)
        print([len(one) for one in results])
asyncio.run(main())"""
    with bob_runs_all(program):
        done = subprocess.run(
            [sys.executable, "-c", script],
            env=program.env,
            cwd=program.folder,
            capture_output=True,
            text=True,
            check=False,
        )
    assert done.stdout == f"{[1, 2, 9000, 9001] * 2}\n", done.stderr
    assert wrong_results(program).keys() == {"b"}


@pytest.mark.parametrize(
    ("options", "error"),
    [
        ("--verify 1", "invalid verification 1"),
        ("--verify 3/2", "invalid verification 3/2"),
        ("--verify two", "invalid verification"),
        ("--verify 4", "the selected nodes have 3 owners"),
        ("--verify 2 --where owner=ann", "the selected nodes have 1 owner;"),
        ("--verify 2 --verify-sample 0%", "invalid percentage"),
        ("--verify-with cmp", "need `verify`"),
        ("--verify 2 --late-inputs", "late inputs"),
        ("--verify 2 --engine slurm", "it chooses the nodes"),
    ],
)
def test_invalid_options_queue_nothing(program, options, error):
    done = program.run("job", "submit", *options.split(), "--", "true")
    assert done.status == 2 and error in done.stderr, done
    assert program.run("job", "list", "--json").json["jobs"] == []
