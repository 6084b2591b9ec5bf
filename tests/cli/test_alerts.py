"""`gridtui alerts`, `ack`, `silence` and `maintenance`, and their effect on every format of `check`."""

from __future__ import annotations

import json
import re
import time
from pathlib import Path
from typing import Any

import pytest

from gridtui.cli.commands.alerts import _print_table, describe_unconfirmed
from gridtui.model import Mute, MuteKind, State, Verdict
from gridtui.monitor.health.report import group_alerts

from ..program import Done, Program

INVENTORY = """
all:
  hosts:
    here: {ansible_connection: local}
    gate: {ansible_host: 127.0.0.1, ansible_port: 9}
    kid1: {ansible_host: 127.0.0.1, ansible_port: 11, gridtui_parent: gate}
    kid2: {ansible_host: 127.0.0.1, ansible_port: 13, gridtui_parent: gate}
    lone: {ansible_host: 127.0.0.1, ansible_port: 15}
"""
"""Nothing listens at these ports: they are the reserved ones of discard, systat and the like."""


@pytest.fixture
def fleet(program: Program) -> Program:
    program.inventory(INVENTORY)
    return program


def seen(program: Program, *more: str) -> dict[str, Any]:
    """Return the nodes of `check --json` by name, with the overall state and counts."""
    document = program.run("check", "--json", *more).json
    return {node["name"]: node for node in document["nodes"]} | {"state": document["state"], **document["counts"]}


def file(program: Program) -> Path:
    return program.state / "gridtui" / "alerts.json"


def test_blamed_nodes_are_listed_with_their_parent(fleet: Program) -> None:
    done = fleet.run("alerts")
    assert done.status == 2, done
    head, *rows = done.stdout.splitlines()
    assert head.split() == ["STATE", "NODE", "FOR", "RULE", "REASON"]
    assert [row.split()[:2] for row in rows] == [["CRITICAL", "gate"], ["CRITICAL", "lone"]]
    assert "2 nodes behind it: kid[1-2]" in rows[0]
    assert "reach" in rows[0]
    assert done.stderr == "2 alerts\n"
    assert list((fleet.state / "gridtui").glob("check-*.json")) == [], "it keeps nothing"


def test_a_scheduled_reboot_that_two_machines_have_noticed_is_one_row_with_its_time(capsys):
    due = time.mktime((2030, 1, 2, 3, 0, 0, 0, 0, -1))
    mutes = [
        Mute(MuteKind.REBOOTING, "web", since=due - lead, until=due + error + 600, why="scheduled", is_scheduled=True)
        for lead, error in [(800, 1), (400, -1)]
    ]
    _print_table(None, group_alerts([]), mutes, now=due - 100)
    _, row = capsys.readouterr().out.splitlines()
    assert row.endswith("scheduled, due at 2030-01-02 03:00")


@pytest.mark.parametrize(
    ("kinds", "totals"),
    [
        ([MuteKind.REBOOTING], "0 alerts, 1 rebooting"),
        ([MuteKind.REBOOTING, MuteKind.SILENCED], "0 alerts, 1 rebooting, 1 acknowledged, silenced or in maintenance"),
    ],
)
def test_rebooting_nodes_are_counted_apart_from_other_muted_ones(capsys, kinds, totals):
    mutes = [Mute(kind, f"web{number}", since=1, until=600) for number, kind in enumerate(kinds)]
    verdicts = [Verdict(mute.node, State.CRITICAL, since=2, mute=mute) for mute in mutes]
    _print_table(None, group_alerts(verdicts), mutes, now=3)
    assert capsys.readouterr().err.splitlines() == [totals]


@pytest.mark.parametrize(
    ("gate", "lines"),
    [(State.CRITICAL, []), (State.OK, ["kid: still down after the outage of gate"])],
)
def test_a_node_that_is_still_down_after_its_parents_return_is_named(gate, lines):
    verdicts = [Verdict("gate", gate, since=1), Verdict("kid", State.CRITICAL, since=1, blamed="gate")]
    assert describe_unconfirmed(verdicts, group_alerts(verdicts)) == lines


def test_a_muted_node_behind_a_failed_parent_is_not_called_healthy(fleet: Program) -> None:
    assert "kid1: unreachable because of another failure" in fleet.run("ack", "kid1", "gate").stderr
    fleet.run("silence", "kid1")
    assert "unreachable behind gate; silenced" in fleet.run("alerts").stdout


def test_alerts_does_not_consume_the_changes_of_check(fleet: Program) -> None:
    fleet.run("alerts")
    assert "gate" in fleet.run("check", "--changed").stdout
    fleet.run("alerts")
    assert fleet.run("check", "--changed").stdout == ""


def test_each_mute_of_an_unhealthy_node_is_listed_once(fleet):
    fleet.run("silence", "lone", "--why", "new fans")
    fleet.run("maintenance", "lone", "--why", "new disks")
    table = fleet.run("alerts").stdout
    assert (table.count("new fans"), table.count("new disks")) == (1, 1)


def test_an_acknowledged_node_keeps_its_state(fleet: Program) -> None:
    done = fleet.run("ack", "gate", "lone", "--why", "power \x1b[31m")
    assert (done.status, done.out) == (0, b""), done
    heading, *problems = done.stderr.splitlines()
    assert re.fullmatch(r"gate,lone: acknowledged by \S+: power ·\[31m", heading)
    assert [line.split()[:3] for line in problems] == [["CRITICAL", name, "down:"] for name in ("gate", "lone")]
    nodes = seen(fleet)
    assert (nodes["state"], nodes["acknowledged"], nodes["blamed"], nodes["down"]) == ("OK", 2, 2, 0)
    gate = nodes["gate"]
    assert (gate["state"], gate["layer"], gate["alert"], gate["up"]) == ("CRITICAL", "tcp", False, False)
    assert gate["mute"]["kind"] == "acknowledged"
    assert gate["mute"]["why"] == "power ·[31m"
    for shape in ("text", "json", "nagios", "prometheus"):
        done = fleet.run("check", "--format", shape)
        assert done.status == 0, done
        assert done.is_clean()
    done = fleet.run("alerts")
    assert done.status == 0
    assert [row.split()[:2] for row in done.stdout.splitlines()[1:]] == [
        ["acknowledged", "gate"],
        ["acknowledged", "lone"],
    ]
    assert done.stderr == "0 alerts, 2 acknowledged, silenced or in maintenance\n"
    assert fleet.run("ack", "gate", "--end").status == 0
    assert seen(fleet)["state"] == "CRITICAL"


def test_all_formats_agree(fleet: Program) -> None:
    fleet.run("ack", "gate")
    fleet.run("silence", "lone", "--for", "2h", "--why", "moved")
    fleet.run("maintenance", "here")
    text = fleet.run("check").stdout
    assert text.startswith("OK: 1 of 5 nodes up, 2 behind an unreachable parent, 1 silenced, 1 acknowledged")
    assert re.search(r"^acknowledged  gate ", text, re.M)
    assert re.search(r"^silenced +lone .*; silenced until .* by .*: moved$", text, re.M)
    nagios = fleet.run("check", "--format", "nagios").stdout
    assert nagios.startswith("GRIDTUI OK: ")
    assert "silenced=1;;;0;5 acknowledged=1;;;0;5" in nagios
    assert re.search(r"^\(acknowledged\) gate: ", nagios, re.M)
    prometheus = fleet.run("check", "--format", "prometheus").stdout
    for line in (
        "gridtui_check_state 0",
        'gridtui_nodes{kind="acknowledged"} 1',
        'gridtui_nodes{kind="silenced"} 1',
        'gridtui_state{node="gate"} 2',
        'gridtui_alert{node="gate"} 0',
        'gridtui_acknowledged{node="gate"} 1',
        'gridtui_acknowledged{node="lone"} 0',
        'gridtui_silenced{node="lone"} 1',
        'gridtui_maintenance{node="here"} 1',
        'gridtui_up{node="here"} 1',
    ):
        assert f"{line}\n" in prometheus, line
    alerts = fleet.run("alerts", "--json").json
    assert (alerts["schema"], alerts["state"], alerts["alerts"]) == (1, "OK", [])
    assert [entry["name"] for entry in alerts["quiet"]] == ["gate", "lone"]
    assert (alerts["muted"], alerts["mutes"]) == (alerts["quiet"], alerts["said"])
    assert alerts["quiet"][0]["behind"] == ["kid1", "kid2"]
    assert {entry["name"]: entry["kind"] for entry in alerts["said"]} == {
        "gate": "acknowledged",
        "lone": "silenced",
        "here": "maintenance",
    }


@pytest.mark.parametrize("command", ["ack", "silence", "maintenance"])
@pytest.mark.parametrize("selection", [("-w", "gate,lone"), ("gate", "lone")])
def test_where_and_except_select_the_nodes_to_mute(fleet: Program, command: str, selection: tuple[str, ...]) -> None:
    document = fleet.run(command, *selection, "-x", "gate", "--why", "fan", "--json").json
    assert [(mute["name"], mute["comment"]) for mute in document["mutes"]] == [("lone", "fan")]
    assert document["said"] == document["mutes"]
    assert fleet.run(command, *selection, "--end", "--json").json["skipped"] == ["gate"]


def test_a_silence_ends_by_itself(fleet: Program) -> None:
    done = fleet.run("silence", "lone", "gate", "--for", "1h", "--json")
    assert {entry["name"] for entry in done.json["said"]} == {"gate", "lone"}
    assert seen(fleet)["state"] == "OK"
    document = json.loads(file(fleet).read_text())
    for mute in document["mutes"]:
        mute["since"] -= 3601
        mute["until"] -= 3601
    file(fleet).write_text(json.dumps(document))
    assert seen(fleet)["state"] == "CRITICAL"


def test_maintenance_is_as_that_of_the_inventory(fleet: Program) -> None:
    assert fleet.run("maintenance", "gate,lone", "--why", "disks").status == 0
    nodes = seen(fleet)
    assert (nodes["state"], nodes["maintenance"], nodes["gate"]["maintenance"]) == ("OK", 2, True)
    listed = fleet.run("inventory", "list", "-w", "state=maintenance").stdout.splitlines()[1:]
    assert [row.split()[0] for row in listed] == ["gate", "lone"]
    done = fleet.run("exec", "-x", "state=maintenance,kid1,kid2", "--", "true")
    assert (done.status, "1 node" in done.stderr) == (0, True), done
    assert fleet.run("maintenance", "--end", "@*").status == 0
    assert seen(fleet)["state"] == "CRITICAL"
    assert fleet.run("maintenance", "--end", "gate").status == 1


def test_maintenance_from_the_inventory_does_not_end(program: Program) -> None:
    program.inventory(INVENTORY.replace("local}", "local, gridtui_maintenance: true}"))
    program.run("maintenance", "here")
    for _ in range(2):
        done = program.run("maintenance", "--end", "here")
        assert done.stderr == "here: still in maintenance; remove `gridtui_maintenance` from the inventory\n"


@pytest.mark.parametrize(
    ("args", "status", "message"),
    [
        (("ack", "here"), 1, "no alert to acknowledge"),
        (("silence", "here", "--end"), 1, "not silenced"),
        (("silence", "nosuch"), 2, "`nosuch`"),
        (("silence", " "), 2, "empty"),
        (("silence",), 2, "SEL"),
        (("silence", "-x", "here"), 2, "SEL"),
        (("ack", "gate", "-w", "lone"), 2, "cannot combine"),
        (("silence", "here", "--for", "soon"), 2, "invalid duration"),
        (("silence", "here", "--for", "400d"), 2, "at most one year"),
        (("ack", "label=none", "--end"), 2, "label"),
        (("--read-only", "silence", "here"), 2, "read-only"),
        (("--read-only", "ack", "here"), 2, "read-only"),
        (("--read-only", "maintenance", "here", "--end"), 2, "read-only"),
    ],
)
def test_rejected_mutes(fleet: Program, args: tuple[str, ...], status: int, message: str) -> None:
    done: Done = fleet.run(*args)
    assert done.status == status, done
    assert message in done.stderr
    assert not file(fleet).exists() or not json.loads(file(fleet).read_text())["mutes"]


def test_wrong_usage_of_alerts_is_unknown_as_that_of_check(fleet: Program) -> None:
    for args in (("alerts", "--nonsense"), ("alerts", "-w", "nosuch")):
        done = fleet.run(*args)
        assert (done.status, done.stdout[:8]) == (3, "UNKNOWN:"), done


@pytest.mark.parametrize("content", [b"", b"{", b"\xff\xfe", b"[" * 100_000])
def test_a_damaged_file_is_reported_and_the_check_continues(fleet: Program, content: bytes) -> None:
    fleet.run("silence", "@*")
    assert seen(fleet)["state"] == "OK"
    file(fleet).write_bytes(content)
    done = fleet.run("check")
    assert done.status == 2, done
    assert len(done.stderr.splitlines()) == 1 and "alerts.json is damaged" in done.stderr
    assert fleet.run("check").err == b"", "once"
    assert fleet.run("silence", "@*").status == 0
    assert seen(fleet)["state"] == "OK"


@pytest.mark.quick
def test_another_inventory_with_such_a_name_is_left_alone(fleet: Program) -> None:
    fleet.run("silence", "lone")
    other = fleet.inventory("all:\n  hosts:\n    lone: {ansible_host: 127.0.0.1, ansible_port: 17}\n", "other.yaml")
    assert fleet.run("-i", other, "check").status == 2
