"""The main commands on real nodes. CI always runs this module first, so keep it short."""

from functools import partial

import pytest

from .. import smoke
from ..program import Program
from ..thresholds import disable_rules

NAMES = ["node1", "node2", "node3"]

pytestmark = pytest.mark.timeout(120)


@pytest.fixture
def run(lab, tmp_path):
    with Program(tmp_path) as program:
        program.settings(disable_rules())
        slots = program.inventory("lab:\n  vars: {gridtui_slots: 1}\n")  # then the load of this machine does not count
        yield partial(program.run, "-i", lab.inventory, "-i", slots)


def test_check(run):
    smoke.check(run, NAMES)


def test_exec(run):
    smoke.execute(run, NAMES)


def test_push(run, tmp_path):
    smoke.push(run, NAMES, tmp_path, "/home/lab/arrived.txt")


def test_a_job(run):
    smoke.run_job(run)


@pytest.mark.invariant
def test_a_guarded_change_and_its_undo(lab, run):
    done = run("playbook", "run", "firewall", "-w", "node1", "--json")
    assert [result["status"] for result in done.json["results"]] == ["changed"], done
    assert "table inet gridtui" in lab.ssh("node1", "nft list tables")
    assert "firewall confirmed" in lab.ssh("node1", "/var/lib/gridtui/guard status")

    undone = run("playbook", "run", "firewall", "-w", "node1", "--undo")
    assert undone.status == 0, undone
    assert "gridtui" not in lab.ssh("node1", "nft list tables")
