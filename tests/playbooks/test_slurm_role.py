"""The role slurm: its plan, the files that it renders, and the controllers' handover."""

from __future__ import annotations

import json
import runpy
from itertools import product
from pathlib import Path
from typing import Any

import pytest

ROLE = Path(__file__).parents[2] / "playbooks/roles/slurm"
plan_cluster = runpy.run_path(str(ROLE / "filter_plugins/gridtui_slurm_plan.py"))["plan_cluster"]
render_files = runpy.run_path(str(ROLE / "filter_plugins/gridtui_slurm_files.py"))["render_files"]
choose_role = runpy.run_path(str(ROLE / "files/replica.py"))["choose_role"]

COMMON = {"group": "all", "controllers": [], "state_directory": "", "users": [], "limits": {}, "accounting": False,
          "settings": {}, "force": False}  # fmt: skip
NEW = {"managed": False, "foreign": [], "supported": True, "cluster": "", "fingerprint": "", "version": "22.05",
       "cpus": 4, "memory": 8000, "disk": 9000, "gpus": [], "cgroups": "v2", "users": {"grid": 1000, "root": 0},
       "logins": ["root", "grid"], "state_directory": False, "busy": None}  # fmt: skip


class PlannedFleet:
    """Nodes that store what each plan gives them. Their names are single letters, so `"ab"` selects two."""

    def __init__(self, names: Any = "abcd") -> None:
        self.reports: dict[str, dict[str, Any]] = {
            name: NEW | {"hostname": f"host{at}", "address": f"10.0.{at // 256}.{at % 256}"}
            for at, name in enumerate(names)
        }
        self.files: dict[str, dict[str, str]] = {}

    def run(self, selection: str = "", *, off: str = "", undo: bool = False, **common: Any) -> Any:
        request = {"leave": undo, "address": "", "memory_percent": 90, "cgroups": True, "common": COMMON | common}
        results = {
            name: {"item": name, "report": json.dumps(one | {"request": request | {"slots": one.get("slots", "")}})}
            for name, one in self.reports.items()
            if name not in off
        }
        selected = list(selection or results)
        own = [results.pop(name) for name in selected]
        plan = plan_cluster(selected, own, [{"results": results.values()}], {"all": [*self.reports], "three": [*"abc"]})
        for name in plan.get("leaving", ()):
            self.reports[name] |= NEW
        for name in (name for names in plan.get("targets", {}).values() for name in names):
            files = {Path(one["path"]).name: one.get("content", "") for one in render_files(plan["cluster"], name)}
            self.reports[name] |= {"managed": True, "cluster": files["gridtui.json"], "fingerprint": "f", "busy": []}
            self.files[name] = files
        return plan | json.loads(plan.get("cluster") or "{}")


@pytest.fixture
def fleet() -> PlannedFleet:
    fleet = PlannedFleet()
    assert fleet.run()["controllers"] == ["a", "b"]
    return fleet


@pytest.mark.parametrize(
    ("report", "settings", "error"),
    [
        ({"version": "24.11"}, {}, "22.05 on a, c, d; 24.11 on b"),
        ({"foreign": ["/etc/munge/munge.key"]}, {}, "b has another Slurm or munge setup"),
        ({"supported": False}, {}, "needs apt and systemd"),
        ({"hostname": "x\nProlog=/x"}, {}, "invalid host name of b"),
        ({"hostname": "host0"}, {"controllers": "a,b"}, "same host name"),
        ({"address": "10.0.0.0"}, {}, "a, b have the same address"),
        ({"slots": -1}, {}, "invalid gridtui_slots of b"),
        ({"cluster": "{"}, {}, "invalid /etc/slurm/gridtui.json on b"),
        ({"users": {"grid": 1001}}, {"users": ["grid"]}, "user grid has uid 1000 on a, c, d; 1001 on b"),
        ({"users": {"eve": 1000}}, {"users": ["eve"]}, "uid 1000 of eve belongs to grid on a"),
        ({}, {"users": ["-x"]}, "invalid name in slurm_users"),
        ({}, {"users": ["eve", "eve"]}, "same name or uid"),
        ({}, {"limits": {"job": 1}}, "unknown limit job"),
        ({}, {"limits": {"jobs": 1}}, "need accounting"),
        ({}, {"controllers": ["z"]}, "controller z would not be a member"),
        ({}, {"state_directory": "/shared"}, "cannot find /shared on a, b"),
        ({}, {"settings": {"statesavelocation": "/x"}}, "invalid keyword"),
        ({}, {"group": "other"}, "unknown group other"),
        ({}, {"off": "ab"}, "cannot check a, b for an existing cluster"),
    ],
)
def test_refused_setups(report: dict[str, Any], settings: dict[str, Any], error: str) -> None:
    fleet = PlannedFleet()
    fleet.reports["b"] |= report
    found = fleet.run(**settings)["error"]
    assert error in found and "; fix: " in found and "\n" not in found


@pytest.mark.parametrize("name", ["ALL", "a,b", "n[1]", "-n", "a b", "fe80::1", "x" * 64])
def test_invalid_node_names(name: str) -> None:
    assert "invalid Slurm node name" in PlannedFleet([name]).run()["error"]


def test_the_size_limit() -> None:
    assert "more than 500" in PlannedFleet(f"n{at}" for at in range(501)).run()["error"]


@pytest.mark.parametrize(
    ("settings", "error"),
    [
        ({"off": "b", "group": "three"}, "without its controller b"),
        ({"off": "a", "controllers": "b,c"}, "cannot stop the former controller a"),
        ({"controllers": "c,d"}, "the queue on a, b would be lost"),
        ({"state_directory": "/shared"}, "cannot move the state"),
    ],
)
def test_refused_changes(fleet: PlannedFleet, settings: dict[str, Any], error: str) -> None:
    assert error in fleet.run(**settings)["error"]


@pytest.mark.parametrize(("selection", "off"), [("", ""), ("d", ""), ("", "a"), ("d", "abc")])
def test_partial_runs_keep_the_cluster(fleet: PlannedFleet, selection: str, off: str) -> None:
    plan = fleet.run(selection, off=off)
    assert plan["serial"] == 1 and not plan["keyless"] and bool(plan["notes"]) == bool(off)


def test_nodes_join_one_by_one() -> None:
    fleet = PlannedFleet()
    first, _, last = (fleet.run(name) for name in "dca")
    assert (last["id"], last["controllers"], last["origin"][0]) == (first["id"], ["d", "c"], "d")
    assert (last["targets"], last["keyless"], last["key_source"]) == ({"a": [*"acd"]}, ["a"], "d")


def test_a_node_that_missed_a_removal_does_not_revert_it(fleet: PlannedFleet) -> None:
    fleet.run("c", off="d", undo=True)
    assert [*fleet.run("d")["nodes"]] == [*"abd"]


def test_nodes_leave_with_their_group_or_inventory(fleet: PlannedFleet) -> None:
    del fleet.reports["c"]
    plan = fleet.run(group="three")
    assert [*plan["nodes"]] == [*"ab"] and plan["leaving"] == ["d"] and "key remain on c" in plan["notes"][1]


def test_a_reinstalled_controller_gets_the_queue_and_key_of_the_other(fleet: PlannedFleet) -> None:
    fleet.reports["a"] |= NEW
    plan = fleet.run()
    assert (plan["controllers"], plan["origin"][0], plan["key_source"]) == ([*"ab"], "b", "b")


def test_undo_needs_an_empty_queue(fleet: PlannedFleet) -> None:
    fleet.reports["a"]["busy"] = [""]
    assert "jobs are queued" in fleet.run(undo=True)["error"]
    assert fleet.run(undo=True, force=True, off="cd")["leaving"] == [*"ab"]
    assert fleet.run(undo=True)["leaving"] == [*"cd"]


def test_resources_come_from_the_node() -> None:
    fleet = PlannedFleet()
    fleet.reports["a"] |= {"slots": 0}
    fleet.reports["b"] |= {"slots": 8.5, "gpus": ["/dev/nvidia0", "/dev/nvidia1"]}
    fleet.run()
    files = fleet.files["b"]
    assert "NodeName=b NodeAddr=10.0.0.1 CPUs=8 RealMemory=7168 TmpDisk=8960 Gres=gpu:2\n" in files["slurm.conf"]
    assert "NodeName=a" not in files["slurm.conf"] and "DefMemPerCPU=896\n" in files["slurm.conf"]
    assert files["gres.conf"].count("Name=gpu") == 2 and "cgroup/v2\nConstrainCores=no" in files["cgroup.conf"]


@pytest.mark.parametrize(
    ("before", "after"),
    [
        ("active standby", "active standby"),
        ("active active", "standby active"),
        ("alone active", "active standby"),
        ("alone alone", "standby active"),
        ("ready active", "active standby"),
        ("ready alone", "active standby"),
    ],
)
def test_one_controller_owns_the_state_in_any_order_of_steps(before: str, after: str) -> None:
    for order in product((0, 1), repeat=5):
        roles = before.split()
        for at in (*order, *(0, 1) * 3):
            roles[at] = choose_role(at == 0, roles[at], roles[1 - at], False)
        assert roles == after.split()
