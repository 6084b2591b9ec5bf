"""State between checks, and which verdicts count as changes."""

from __future__ import annotations

from dataclasses import replace
from pathlib import Path

import pytest

from gridtui.cli.formats.text import render
from gridtui.fleet import check as checking
from gridtui.model import Layer, Node, PingMethod, Reach, RoundTrips, Sample, State, TcpFailure
from gridtui.monitor import Examination
from gridtui.monitor.health import CONTROLLER, CheckReport, HealthState, rules_for
from gridtui.monitor.reboots import Reboot
from gridtui.settings import Settings


@pytest.fixture(autouse=True)
def _state(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path))


class Runs:
    """One check per minute of `gate` and its child `kid`, through the state file."""

    def __init__(self) -> None:
        self.now = 1_000_000.0
        self.states = {}
        self.failure = Reach(0, Layer.TCP, "refused")
        self.failures = {}
        """Exceptions from `failure`, by node."""
        self.nodes = {"gate": Node("gate", "gate"), "kid": Node("kid", "kid", parent="gate")}

    def check(self, down: str = "", damp: bool = True) -> CheckReport:
        self.now += 60
        exams: dict[str, Examination | None] = {}
        for name, node in self.nodes.items():
            failure = self.failures.get(name, self.failure)
            reach = replace(failure, time=self.now) if name in down.split() else Reach(self.now)
            sample = Sample(name, self.now, metrics={"load": 0.1}) if reach.up else None
            exams[name] = Examination(node, reach, RoundTrips(PingMethod.ICMP), sample)
        rules = {name: replace(rules_for(node, Settings()), metrics={}) for name, node in self.nodes.items()}
        parents = {name: node.parent for name, node in self.nodes.items()}
        with checking.CheckState.open(["a"]) as stored:
            report = checking.build_report(self.now, exams, rules, parents, stored, damp=damp, states=self.states)
            self.states = stored.states
            return report

    def changes(self, down: str = "") -> list[str]:
        return [node.name for node in self.check(down).nodes if node.changed]


def test_staying_down_after_the_parent_recovers_is_a_change() -> None:
    runs = Runs()
    assert runs.changes("gate kid") == ["gate", "kid"]
    assert runs.changes("gate kid") == []
    assert runs.changes("kid") == []  # the parent's recovery is not confirmed yet
    assert runs.changes("kid") == ["gate", "kid"]
    assert runs.changes("kid") == []
    (kid,) = [node for node in runs.check("kid").nodes if node.name == "kid"]
    assert kid.verdict.alert


@pytest.mark.parametrize(
    ("is_muted", "method", "blamed"),
    [(False, PingMethod.ICMP, "gate"), (True, PingMethod.ICMP, None), (True, PingMethod.SSH, "gate")],
)
@pytest.mark.parametrize(
    "failure",
    [Reach(0, Layer.TCP, tcp_failure=TcpFailure(is_refused=True)), Reach(0, Layer.BANNER), Reach(0, Layer.LOGIN)],
)
def test_a_muted_parent_does_not_hide_a_node_that_answers(failure, is_muted, method, blamed):
    runs = Runs()
    runs.failure = replace(failure, method=method)
    runs.nodes["gate"] = replace(runs.nodes["gate"], maintenance=is_muted)
    assert runs.check("gate kid").nodes[1].verdict.blamed == blamed


@pytest.mark.parametrize(
    ("muted", "steps", "alerts"),
    [
        ("gate", ["", "gate kid"], []),
        ("gate", ["", "gate", "gate kid"], []),  # one run may see the child just before the parent fails
        ("gate", ["", "gate", "gate", "gate kid"], ["kid"]),
        ("gate", ["", "kid", "kid", "gate kid"], ["kid"]),
        ("gate", ["", "gate kid", "gate kid", "gate", "gate kid"], []),  # a link that comes and goes
        ("gate", ["", "gate", "gate", "gate kid", "", "", "gate kid"], []),
        ("top", ["", "top gate", "top gate", "top gate kid"], ["kid"]),
        ("", ["", "gate", "gate", "gate kid"], ["gate"]),
        ("", ["", "kid", "kid", "gate kid"], ["gate", "kid"]),
    ],
)
def test_a_muted_parent_covers_only_nodes_that_have_failed_with_it(muted, steps, alerts):
    runs = Runs()
    runs.failure = Reach(0, Layer.ICMP, "no reply")
    parents = {"top": None, "gate": "top", "kid": "gate"}
    runs.nodes = {name: Node(name, name, parent=parent, maintenance=name == muted) for name, parent in parents.items()}
    for down in steps:
        report = runs.check(down, damp=False)
        runs.states = {name: HealthState.from_json(name, state.to_json()) for name, state in runs.states.items()}
    assert [node.name for node in report.nodes if node.verdict.alert] == alerts


@pytest.mark.parametrize(
    ("steps", "blamed"),
    [
        (["..", "l.", "ls", "ls", "ss"], None),  # systemd refuses logins before a scheduled reboot
        (["..", "sl", "sl", "ss"], None),
        (["..", "l.", "l.", "ss"], "gate"),
        (["..", "ll", "ll", "ss"], "gate"),
    ],
)
def test_a_refused_login_shows_which_node_has_fallen_silent_first(steps, blamed):
    """A step has a letter for the parent and one for its child: `l` if it refuses logins, `s` if it is silent."""
    failures = {"l": Reach(0, Layer.LOGIN, "refused"), "s": Reach(0, Layer.ICMP, "no reply")}
    runs = Runs()
    runs.nodes["gate"] = replace(runs.nodes["gate"], maintenance=True)
    for step in steps:
        runs.failures = {name: failures[mark] for name, mark in zip(runs.nodes, step, strict=True) if mark != "."}
        report = runs.check(" ".join(runs.failures), damp=False)
        runs.states = {name: HealthState.from_json(name, state.to_json()) for name, state in runs.states.items()}
    assert report.nodes[1].verdict.blamed == blamed


@pytest.mark.parametrize("failure", [Reach(0, Layer.ICMP, "no reply"), Reach(0, Layer.TCP, "no jump", PingMethod.SSH)])
def test_a_node_that_outlives_only_the_sshd_of_its_muted_parent_is_covered(failure):
    runs = Runs()
    runs.nodes["gate"] = replace(runs.nodes["gate"], maintenance=True)
    for down in ("", "gate", "gate", "gate"):
        runs.check(down)
    runs.failure = failure
    assert runs.check("gate kid", damp=False).nodes[1].verdict.blamed == "gate"


def test_changes_name_a_node_that_only_counts_as_healthy():
    runs = Runs()
    for down in ("kid", "kid", ""):
        runs.check(down)
    *_, recovery, note = render(runs.check("gate"), changed=True).splitlines()
    assert (recovery.split()[:3], note) == (["OK", "kid", "resolved:"], "not confirmed yet: a problem of gate")


def test_changes_name_a_node_that_only_counts_as_down():
    runs = Runs()
    for down in ("kid", "kid", "kid", ""):
        report = runs.check(down)
    headline, *_, note = render(replace(report, reboots=(Reboot("gate", "id", 1, 2),)), changed=True).splitlines()
    assert headline.startswith("CRITICAL")
    assert note == "not confirmed yet: the recovery of kid"


def test_an_outage_is_no_older_than_the_last_good_check():
    runs = Runs()
    for down in ("gate", "gate", ""):
        runs.check(down, damp=False)
    report = runs.check("gate", damp=False)
    assert report.nodes[0].verdict.problem_since == runs.now

    since = runs.now
    runs.now += 86400
    assert runs.check("gate", damp=False).nodes[0].verdict.problem_since == since


def test_maintenance_of_a_healthy_node_is_not_a_change() -> None:
    runs = Runs()
    assert runs.changes() == []
    runs.nodes["gate"] = replace(runs.nodes["gate"], maintenance=True)
    assert [runs.changes() for _ in range(3)] == [[], [], []]
    assert [runs.changes("gate") for _ in range(4)] == [[], [], [], []]
    runs.nodes["gate"] = replace(runs.nodes["gate"], maintenance=False)
    assert runs.changes("gate") == ["gate"], "it is an alert from now on"
    assert runs.changes("gate") == []


def test_a_node_that_left_the_inventory_leaves_the_file() -> None:
    runs = Runs()
    runs.check("gate kid")
    del runs.nodes["gate"]
    runs.check("kid")
    with checking.CheckState.open(["a"]) as stored:
        assert stored.states.keys() == {"kid"}


def test_a_check_without_damping_reports_this_run_and_keeps_the_memory_for_the_next() -> None:
    runs = Runs()

    def states(*downs: str, damp: bool) -> str:
        return "".join(runs.check(down, damp).nodes[0].verdict.state.name[0] for down in downs)

    assert states("", "gate", "", damp=False) == "OCO"
    assert states("gate", damp=True) == "O"
    assert states("gate", damp=False) == "C"  # the second in a row
    assert states("gate", damp=True) == "C"
    assert states("", damp=False) == "O"
    assert states("", damp=True) == "O"


def test_blame_is_of_this_run() -> None:
    runs = Runs()
    runs.check("gate kid")
    gate, kid = runs.check("kid", damp=False).nodes
    assert (gate.verdict.state, kid.verdict.blamed) == (State.OK, None)


def test_a_warning_is_new_until_a_run_was_without_it() -> None:
    def new(*warnings: str) -> list[str]:
        with checking.CheckState.open(["a"]) as stored:
            return [text for text in warnings if stored.is_new(text)]

    assert new("a", "b", "b") == ["a", "b"]
    assert new("a", "b") == []
    assert new("a", "c") == ["c"]
    assert new("a", "b") == ["b"]


def test_a_controller_failure_is_one_alert(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(Examination, "route", "10.0.0.5")
    runs = Runs()
    runs.nodes = {name: Node(name, name) for name in ("a", "b", "c", "d")}
    runs.nodes["d"] = replace(runs.nodes["d"], parent="c")

    def run_check(down: str) -> tuple[list[str], list[str]]:
        report = runs.check(down)
        assert report.state is (State.CRITICAL if any(node.verdict.alert for node in report.all) else State.OK)
        return [node.name for node in report.all if node.verdict.alert], [
            node.name for node in report.all if node.changed
        ]

    assert run_check("") == ([], [])
    assert run_check("a b c d") == ([], []), "once is no alert yet"
    assert run_check("a b c d") == ([CONTROLLER], [CONTROLLER, "a", "b", "c", "d"])
    assert run_check("a b c d") == ([CONTROLLER], [])
    run_check("a")
    assert run_check("a") == (["a"], [CONTROLLER, "a"])
    assert run_check("a") == (["a"], [])


def test_a_wrong_controller_clock_is_not_blamed_on_nodes() -> None:
    def check(*clocks: float) -> CheckReport:
        exams: dict[str, Examination | None] = {}
        for number, clock in enumerate(clocks):
            node = Node(f"n{number}", "x")
            sample = Sample(node.name, 1e6, metrics={"clock": clock})
            exams[node.name] = Examination(node, Reach(1e6), RoundTrips(PingMethod.ICMP), sample)
        rules = {name: rules_for(exam.node, Settings()) for name, exam in exams.items() if exam}
        return checking.build_report(1e6, exams, rules, dict.fromkeys(exams), checking.CheckState(None), damp=False)

    report = check(3600, 3600.1, 3599.9, 3700)
    assert report.controller is not None and report.controller.verdict.state is State.CRITICAL
    assert [node.verdict.state for node in report.nodes] == [State.OK] * 3 + [State.CRITICAL]
    assert report.nodes[3].metrics["clock"] == pytest.approx(100, abs=0.1)
    assert check(0, 0, 0, 100).controller is None
