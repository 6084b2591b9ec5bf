"""Faults that end before they are confirmed, again and again.

A run is a string with one character per sample: `x` is bad.
"""

from __future__ import annotations

import json
from typing import Any

import pytest

from gridtui.model import CustomCheck, Node, Reach, Reading, State, Verdict
from gridtui.monitor.health import HealthState, Observation, evaluate, rules_for
from gridtui.settings import Settings

START = 1_000_000.0
NODE = Node("n1", "n1", checks=(CustomCheck("web", "true"),))
MONITOR, CRON = 2.0, 60.0
"""Seconds between samples."""
BAD = {"check": 2.0, "mounts.state": 2.0, "containers.failed": 1.0, "disk": 99.0, "load.cpu": 20.0, "temp": 101.0}


def observe(metric: str, is_bad: bool, now: float) -> Observation:
    value = BAD[metric] if is_bad else 0.0
    parts = {"readings": {metric: {"web": Reading(value, "web is broken" if is_bad else "")}}}
    return Observation(Reach(now), {"uptime": 5000.0, metric: value}, parts, now)


def judge(marks: str, metric: str = "check", step: float = MONITOR, **thresholds: Any) -> list[Verdict]:
    """The state passes through its file between the runs of cron."""
    rules = rules_for(NODE, Settings(thresholds=thresholds), live=step == MONITOR)
    state = HealthState.blank("n1")
    verdicts = []
    for index, mark in enumerate(marks):
        state = evaluate(state, observe(metric, mark == "x", START + index * step), rules)
        verdicts.append(state.verdict)
        if step == CRON:
            state = HealthState.from_json("n1", json.loads(json.dumps(state.to_json())))
    return verdicts


@pytest.mark.parametrize("metric", ["check", "mounts.state", "containers.failed", "disk"])
@pytest.mark.parametrize(
    ("cycle", "step"), [(".x", MONITOR), (".xxxx", MONITOR), ("." * 90 + "xx", MONITOR), (".x", CRON), ("....x", CRON)]
)
def test_a_fault_that_keeps_returning_is_one_alert_until_it_stays_away(metric: str, cycle: str, step: float) -> None:
    verdicts = judge(cycle * 6 + "." * int(700 / step), metric, step)
    alerts = [index for index, verdict in enumerate(verdicts) if verdict.alert]
    assert alerts[0] == 3 * len(cycle), "when the third failure has ended"
    assert alerts == list(range(alerts[0], alerts[-1] + 1))
    assert alerts[-1] * step >= 6 * len(cycle) * step + 500
    assert not verdicts[-1].reasons


def test_the_alert_names_the_fault() -> None:
    verdict = judge(".xx" * 3 + ".")[-1]
    [reason] = verdict.reasons
    assert (reason.key, reason.state, reason.since) == ("flapping:check:web", State.WARNING, START + 3 * MONITOR)
    assert reason.text == "flapping: 3 short failures, last: web is broken"


@pytest.mark.parametrize(
    ("marks", "metric", "thresholds"),
    [
        (".xxxx" * 20, "load.cpu", {}),
        (".xxxx" * 20, "temp", {}),
        (".xx.xx" + "." * 20, "check", {}),
        (("." * 400 + "xx") * 4 + ".", "check", {}),
        (".xx" * 20, "check", {"flapping": "off"}),
        (".xx" * 20, "check", {"check:web": {"raise_after": 10}}),
    ],
)
def test_spikes_and_rare_failures_stay_quiet(marks: str, metric: str, thresholds: dict[str, Any]) -> None:
    assert not any(verdict.alert for verdict in judge(marks, metric, **thresholds))


def test_a_flapping_check_that_stays_broken_is_critical() -> None:
    assert judge(".x" * 5 + "xxxx")[-1].state is State.CRITICAL


def test_confirmed_failures_have_their_own_alerts() -> None:
    assert not judge((".....xxxxx" * 4) + ".....")[-1].reasons
