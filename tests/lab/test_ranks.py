"""Jobs on several nodes, with PyTorch and Open MPI, and the network between nodes."""

import json
import re
import shutil
import signal
from pathlib import Path

import pytest
import yaml

from ..program import Program
from ..waiting import until
from . import image

PACKAGES = ("python3-torch", "openmpi-bin", "libopenmpi-dev", "gcc")
# Debian 12's torchrun fails at its start: since Python 3.11, iterating over a Flag omits its zero.
REPAIR = (
    "sed -i 's/for s in Std:/for s in Std.__members__.values():/' "
    "/usr/lib/python3/dist-packages/torch/distributed/elastic/multiprocessing/api.py"
)
DEBIAN = (12, 13)
IMAGES = {
    12: image.Recipe("ranks-repaired", image.Recipe("ranks", image.NODE, PACKAGES, "true"), (), REPAIR),
    13: image.Recipe("ranks13", image.NODE_13, PACKAGES, "true"),
}
EXAMPLES = Path(__file__).parents[2] / "examples"
FIREWALL = (
    "add table inet test; add chain inet test in { type filter hook input priority 0; }; "
    "add rule inet test in tcp dport != 22 tcp flags syn drop"
)

pytestmark = pytest.mark.timeout(240)


def open_program(lab, folder):
    group = yaml.safe_load(lab.inventory.read_text())["lab"]
    group["vars"]["gridtui_slots"] = 2
    folder.mkdir()
    program = Program(folder)
    (folder / "config.toml").write_text("[jobs]\nlost_after = 12\ngrace = 2\n")
    program.env["GRIDTUI_CONFIG"] = str(folder / "config.toml")
    program.env["GRIDTUI_INVENTORY"] = str(program.inventory(json.dumps({"lab": group})))
    return program


@pytest.fixture
def program(lab, tmp_path):
    with open_program(lab, tmp_path / "first") as program:
        yield program


@pytest.fixture
def project(tmp_path):
    (tmp_path / "project").mkdir()
    return tmp_path / "project"


def test_training_survives_the_loss_of_a_node(lab, program, tmp_path):
    def start(name):
        folder = shutil.copytree(EXAMPLES / "training", tmp_path / name)
        # Debian 13's torchrun needs libuv, which its PyTorch lacks.
        launcher = "torchrun" if lab.recipe is IMAGES[12] else "USE_LIBUV=0 python3"
        return program.start(
            "run", "--nodes=2", "--checkpoint=checkpoint.pt", "--", f"{launcher} train.py 4000", cwd=folder
        )

    calm = start("calm").wait()
    assert calm.status == 0, calm
    results = re.findall(r"^\[(\d)\] ([\d.]+)% correct, weights (\w+)$", calm.stdout, re.M)
    assert sorted(rank for rank, _, _ in results) == ["0", "1"], calm
    assert float(results[0][1]) > 90

    running = start("disturbed")
    until(lambda: list(program.state.glob("gridtui/jobs/*/2/-.checkpoint/1.*")), timeout=90)
    victim = re.search(rb"\[1\] starting at step 0 on (\w+)", running.so_far())[1].decode()
    lab.stop(victim)
    done = running.wait()
    assert done.status == 0, done
    assert f"rank 1 on {victim}: no contact" in done.stderr
    assert re.search(r"\[1\] starting at step [1-9]", done.stdout), done
    assert set(re.findall(r"weights (\w+)", done.stdout)) == {results[0][2]}
    assert (tmp_path / "disturbed" / "model.pt").stat().st_size > 5000


def test_an_mpi_program_runs_on_three_nodes_without_keys(program, tmp_path):
    folder = shutil.copytree(EXAMPLES / "mpi", tmp_path / "mpi")
    assert program.start("run", "--", "mpicc", "-O2", "-o", "pi", "pi.c", cwd=folder).wait().status == 0
    done = program.start("run", "--nodes", "3", "--cpus", "2", "--mpi", "--", "./pi", cwd=folder).wait()
    assert done.status == 0, done
    assert "[0] pi is 3.141592654\n" in done.stdout, done
    parts = re.findall(r"^\[(\d)\] 0\.523599 from (\w+)$", done.stdout, re.M)
    assert sorted(rank for rank, _ in parts) == list("012345"), done
    assert len({node for _, node in parts}) == 3
    assert len(done.stdout.splitlines()) == 7, done
    failing = program.start(
        "run", "--nodes", "2", "--mpi", "--", "exit $((OMPI_COMM_WORLD_RANK * 7))", cwd=folder
    ).wait()
    assert failing.status == 7, failing


def test_two_users_who_need_all_nodes_take_turns(lab, program, tmp_path):
    with open_program(lab, tmp_path / "second") as other:
        command = "mkdir /tmp/alone && sleep 1 && rmdir /tmp/alone"
        words = (
            "job",
            "submit",
            "--wait",
            "--array",
            "1-2",
            "--nodes",
            "3",
            "--cpus",
            "2",
            "--sandbox",
            "plain",
            "--",
            command,
        )
        for running in [program.start(*words), other.start(*words)]:
            done = running.wait()
            assert done.status == 0, done


def test_a_closed_firewall_is_avoided_or_named(lab, program, project):
    lab.run("node2", ["nft", FIREWALL])
    try:
        done = program.start("run", "--nodes", "2", "--", "hostname", cwd=project).wait()
        assert (done.status, sorted(done.stdout.splitlines())) == (0, ["[0] node1", "[1] node3"]), done
        done = program.start("run", "--nodes", "3", "--", "hostname", cwd=project).wait()
        assert (done.status, done.stdout) == (1, ""), done
        assert re.search(r"cannot reach node2 at [\d.]+ port \d+; .* firewall_grid_ports", done.stderr), done
    finally:
        lab.run("node2", ["nft", "delete table inet test"])


def test_a_new_dispatcher_cancels_all_ranks(lab, program, project):
    running = program.start("run", "--nodes", "3", "--", "echo up; exec sleep 987", cwd=project)
    until(lambda: running.so_far().count(b"] up") == 3, timeout=60)
    running.send(signal.SIGKILL)
    running.wait()
    assert program.run("job", "cancel", "1").status == 0
    assert program.run("job", "wait", "--json", "1").json["jobs"][0]["state"] == "cancelled"
    assert program.run("job", "logs", "1").stdout.count("] up") == 3
    assert not any(lab.run(node.name, ["pgrep", "-xf", "sleep 987"], check=False).stdout for node in lab.nodes)


def test_links_are_measured_and_explain_the_choice(lab, program):
    lab.run(
        "node2",
        ["tc", "qdisc", "add", "dev", "eth0", "root", "tbf", "rate", "16mbit", "burst", "32kb", "latency", "50ms"],
    )
    try:
        done = program.run("ping", "--between", "node[1-3]", "--bandwidth", "--interval", "0.2", "--json")
    finally:
        lab.run("node2", ["tc", "qdisc", "delete", "dev", "eth0", "root"])
    assert done.status == 0, done
    links = {(link["source"], link["target"]): link for link in done.json["links"]}
    assert len(links) == 6
    assert all(link["loss"] == 0 and link["avg"] < 0.1 for link in links.values())
    assert 1e6 < links["node2", "node1"]["bandwidth"] < 2.5e6 < 1e7 < links["node1", "node3"]["bandwidth"]
    program.run("job", "submit", "--nodes", "2", "--", "true")
    nodes = program.run("job", "explain", "--json", "1").json["nodes"]
    assert [node["answer"] for node in nodes[:3]] == ["chosen", "chosen", "could"]
    assert re.search(r"free, .*, [\d.]+ ms to node\d$", nodes[0]["why"])


def test_a_thin_link_is_capped_and_counts_for_placement(program, project):
    inventory = Path(program.env["GRIDTUI_INVENTORY"])
    document = json.loads(inventory.read_text())
    document["lab"]["hosts"]["node1"]["gridtui_bwlimit"] = "1M"
    inventory.write_text(json.dumps(document))
    (project / "data").write_bytes(b"x" * (4 << 20))
    program.run("job", "submit", "--input", project / "data", "--where", "node[1-2]", "--", "true")
    first, second, *_ = program.run("job", "explain", "--json", "1").json["nodes"]
    assert first["node"] == "node2"
    assert "up to 4 s to send 4.0 MB at 1.0 MB/s" in second["why"]
    assert program.run("push", "-w", "node1", project / "data", "/tmp/").seconds > 3
    assert program.run("job", "submit", "--wait", "--input", project / "data", "-w", "node1", "--", "true").status == 0
    machines = json.loads(next(program.state.glob("**/machines.json")).read_text())["nodes"]
    assert 0.6e6 < next(entry["rate"] for key, entry in machines.items() if key.startswith("node1 ")) < 1.6e6
