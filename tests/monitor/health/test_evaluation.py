"""From observations to verdicts, on tables. A run is a string: one character an observation, one a minute.

Reach: `.` up, `x` down at tcp, `i` down at icmp, `?` pending.
Metrics: a list of values of one metric, None where it is missing.
"""

from __future__ import annotations

import json
from collections.abc import Iterable, Mapping
from dataclasses import replace
from itertools import pairwise
from types import SimpleNamespace
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from gridtui.model import CheckTarget, CustomCheck, Layer, Node, Reach, Reading, State, Verdict
from gridtui.monitor.health import HealthState, Observation, Range, Rule, Rules, evaluate, has_changed, rules_for
from gridtui.monitor.health.evaluation import resume
from gridtui.settings import Settings

START = 1_000_000.0
FINE = {"uptime": 5000.0}
RULES = rules_for(Node("n1", "n1"), Settings())
WORDS = {"O": State.OK, "W": State.WARNING, "C": State.CRITICAL, "U": State.UNKNOWN}
REACHES = {
    ".": Reach(0),
    "x": Reach(0, Layer.TCP, "connection refused"),
    "i": Reach(0, Layer.ICMP, "no echo"),
    "?": Reach(0, pending=True),
}


def only(warn: str = "90", crit: str = "95", **options: Any) -> Rules:
    rule = Rule("disk", Range.parse(warn) if warn else None, Range.parse(crit) if crit else None, **options)
    return Rules({"disk": rule})


def reached(
    marks: str, rules: Rules = RULES, step: float = 60.0, memory: HealthState | None = None
) -> list[HealthState]:
    memory = memory or HealthState.blank("n1")
    first = memory.time + step if memory.time else START
    found = []
    for index, mark in enumerate(marks):
        memory = evaluate(
            memory, Observation(REACHES[mark], FINE if mark == "." else None, time=first + index * step), rules
        )
        found.append(memory)
    return found


def measured(
    values: Iterable[float | None], rules: Rules, metric: str = "disk", parts: Mapping[str, Any] | None = None
) -> list[HealthState]:
    memory = HealthState.blank("n1")
    found = []
    for index, value in enumerate(values):
        metrics = FINE if value is None else FINE | {metric: value}
        memory = evaluate(memory, Observation(REACHES["."], metrics, parts or {}, START + index * 60), rules)
        found.append(memory)
    return found


def states(memories: list[HealthState]) -> str:
    return "".join(memory.verdict.state.name[0] for memory in memories)


@pytest.mark.parametrize(
    ("marks", "expected"),
    [
        ("....", "OOOO"),
        ("x", "C"),  # the first observation counts immediately
        ("..x.", "OOOO"),  # once is not enough
        ("..xx..", "OOOCCO"),  # each change needs two in a row
        ("..x.x.x", "OOOOOOO"),
        ("..xx.x..", "OOOCCCCO"),
        ("..xi", "OOOC"),  # down is down, at whichever layer
        ("?", "U"),
        ("?.", "UO"),
        ("?x", "UC"),
        ("?.x", "UOO"),
        ("..?", "OOO"),  # nothing new is known
        ("xx?..", "CCCCO"),
        ("x?.", "CCC"),
        ("..??.", "OOOUO"),  # not checked twice in a row
        (".?.?.", "OOOOO"),
        ("xx???..", "CCCCCCO"),
    ],
)
def test_reach(marks: str, expected: str) -> None:
    assert states(reached(marks)) == expected


def test_other_counts() -> None:
    rules = replace(RULES, reach=Rule("reach", raise_after=3, clear_after=1))
    assert states(reached("..xxx..", rules)) == "OOOOCOO"


def test_a_down_node_has_a_layer_and_start_time() -> None:
    run = reached("..xxi..")
    soft, down, moved, answering, healthy = (memory.verdict for memory in run[2:])
    assert soft.state is State.OK and soft.layer is None and soft.since == START
    assert [(r.rule, r.soft, r.text, r.since) for r in soft.reasons] == [
        ("reach", True, "connection refused", START + 120)
    ]
    assert down.layer is Layer.TCP and down.since == START + 180
    # The reason remembers when it began, the state when it counted.
    assert [(r.text, r.since, r.soft) for r in down.reasons] == [("down: connection refused", START + 120, False)]
    assert moved.layer is Layer.ICMP and moved.since == down.since
    assert moved.reasons[0].text == "down: no echo" and moved.reasons[0].since == START + 120
    assert answering.state is State.CRITICAL and answering.layer is Layer.ICMP
    assert answering.reasons[0].text == "reachable again, 1 of 2 times in a row (was: no echo)"
    assert healthy.state is State.OK and healthy.since == START + 360 and not healthy.reasons and healthy.layer is None


def test_errors_from_nodes_are_sanitised() -> None:
    reach = Reach(0, Layer.BANNER, "\x1b[31m\nboo" + "x" * 9000)
    text = evaluate(HealthState.blank("n1"), Observation(reach, time=START), RULES).verdict.reasons[0].text
    assert text.startswith("down: ·[31m·boo") and len(text) < 5000


@pytest.mark.parametrize(
    ("values", "expected"),
    [
        ([50, 91, 91], "OOW"),
        ([91], "W"),
        ([50, 91, 50, 91], "OOOO"),
        ([50, 96, 96], "OOC"),
        ([50, 91, 96, 96], "OOWC"),  # both were beyond warning, then both beyond critical
        ([50, 96, 91, 96, 96], "OOWWC"),
        ([96, 91, 91], "CCC"),  # 91 clears critical by more than the margin, but only ...
        ([96, 90.9, 90.2, 50, 50], "CCWWO"),  # ... below 95 - 4 it counts
        ([91, 89, 89, 89], "WWWW"),  # inside of the margin nothing is cleared
        ([91, 85, 85], "WWO"),
        ([91, 85, 89, 85, 85], "WWWWO"),
        ([50, None, 91, None, 91], "OOOOW"),  # a missing value neither counts nor resets
    ],
)
def test_levels(values: list[float | None], expected: str) -> None:
    assert states(measured(values, only(clear=4.1))) == expected


def test_a_metric_that_disappears_while_it_recovers_says_that_it_was_fine():
    (reason,) = measured([96, 50, None, None], only())[-1].verdict.reasons
    assert reason.text == "not measured now, but fine the last time (was: the fullest file system is 96 % full)"


@pytest.mark.parametrize(("values", "expected"), [([96, 50, None], "CCO"), ([96, None, None], "CCC")])
def test_a_value_of_a_check_that_disappears_ends_its_alert_only_if_it_was_fine(values, expected):
    rules = Rules({"check.db.lag": Rule("check.db.lag", crit=Range.parse("95"))})
    assert states(measured(values, rules, metric="check.db.lag")) == expected


def test_a_metric_that_disappears_does_not_resolve_its_alert() -> None:
    run = measured([96, *[None] * 20, 50, 50], only())
    assert states(run) == "C" * 22 + "O"
    assert run[20].verdict.reasons[0].text == "not measured now (was: the fullest file system is 96 % full)"
    assert states(measured([96, float("nan"), float("inf")], only())) == "CCC"


def test_a_metric_that_was_never_there_has_no_history() -> None:
    assert states(measured([None, None, 96], only())) == "OOC"


def test_one_level_alone() -> None:
    assert states(measured([50, 91, 91, 96, 96], only(crit=""))) == "OOWWW"
    assert states(measured([50, 91, 91, 96, 96], only(warn=""))) == "OOOOC"


def test_reasons_that_do_not_count_yet_are_shown() -> None:
    run = measured([50, 91, 91, 96, 96], only())
    assert [[(r.state.name, r.soft) for r in memory.verdict.reasons] for memory in run] == [
        [],
        [("WARNING", True)],
        [("WARNING", False)],
        [("WARNING", False), ("CRITICAL", True)],
        [("CRITICAL", False)],
    ]
    assert [r.since for r in run[3].verdict.reasons] == [START + 60, START + 180]
    assert run[4].verdict.since == START + 240 and run[4].verdict.reasons[0].since == START + 180


def test_rules_are_frozen_while_a_node_is_down() -> None:
    rules = only()
    memory = measured([96], rules)[-1]
    for mark in "xxxxxxxx":
        memory = evaluate(memory, Observation(REACHES[mark], {"disk": 10.0}, time=memory.time + 60), rules)
    assert [reason.rule for reason in memory.verdict.reasons] == ["reach"]
    level = memory.levels["disk"]
    assert level.state is State.CRITICAL and level.missing == 0
    first = evaluate(memory, Observation(REACHES["."], FINE | {"disk": 10.0}, time=memory.time + 60), rules)
    assert first.levels == memory.levels  # frozen
    second = evaluate(first, Observation(REACHES["."], FINE | {"disk": 96.0}, time=first.time + 60), rules)
    assert [(r.rule, r.state) for r in second.verdict.reasons] == [("disk", State.CRITICAL)]
    assert second.verdict.since == memory.verdict.since  # it was critical all along


def test_an_observation_without_a_sample_leaves_metrics_alone() -> None:
    rules = only()
    memory = measured([50, 91], rules)[-1]
    for _ in range(20):
        memory = evaluate(memory, Observation(REACHES["."], time=memory.time + 1), rules)
    assert memory.levels["disk"].warn.count == 1 and memory.verdict.state is State.OK


def test_a_node_that_answers_without_a_sample_is_unknown() -> None:
    memory = HealthState.blank("n1", START)
    found = []
    for metrics in ({"loss": 0.0, "rtt": 0.001}, {}, {}, FINE):
        memory = evaluate(memory, Observation(REACHES["."], metrics, time=(memory.time or START) + 60), RULES)
        found.append(memory)
    assert states(found) == "OUUO"
    assert found[0].verdict.reasons[0].soft
    assert found[1].verdict.reasons[0].text == "reachable, but sends no samples"


def test_the_worst_reason_comes_first() -> None:
    metrics = FINE | {"disk": 91.0, "mem": 99.0, "units.failed": 2.0}
    parts = {"units": (SimpleNamespace(name="a.service"), SimpleNamespace(name="b.service"))}
    verdict = evaluate(HealthState.blank("n1"), Observation(REACHES["."], metrics, parts, START), RULES).verdict
    assert [reason.rule for reason in verdict.reasons] == ["mem", "disk", "units.failed", "units.failed"]
    assert verdict.state is State.CRITICAL
    assert verdict.reasons[2].text == "a.service has failed"


@pytest.mark.parametrize(
    ("offset", "error", "state"),
    [
        (0.9, 0.0, "O"),
        (1.1, 0.0, "W"),
        (-1.1, 0.0, "W"),
        (1.1, 0.2, "O"),
        (-12, 0.5, "C"),
        (12, 11.5, "O"),
        (12, 5, "W"),
    ],
)
def test_clock_offset_excludes_the_measurement_error(offset: float, error: float, state: str) -> None:
    parts = {"clock": SimpleNamespace(error=error)}
    assert states(measured([offset], RULES, "clock", parts)) == state


@pytest.mark.parametrize(("loss", "state"), [(0, "O"), (20, "O"), (33.3, "W"), (66.7, "C"), (100, "O")])
def test_echoes_that_are_filtered_are_not_lost(loss: float, state: str) -> None:
    assert states(measured([loss], RULES, "loss")) == state


@pytest.mark.parametrize(
    ("target", "pause", "state"),
    [(CheckTarget(port=80), 5, State.CRITICAL), (CheckTarget(port=80), 3600, State.OK), (None, 5, State.OK)],
)
def test_after_a_restart_one_good_answer_does_not_end_the_problem_of_a_port(target, pause, state):
    rules = rules_for(Node("n1", "n1", checks=(CustomCheck("web", "", target=target),)), Settings())

    def observe(health, status, now):
        parts = {"readings": {"check": {"web": Reading(float(status), "text")}}}
        return evaluate(health, Observation(Reach(now), FINE | {"check": float(status)}, parts, now), rules)

    failing = observe(HealthState.blank("n1"), State.CRITICAL, START)
    assert observe(resume(failing, rules, START + pause), State.OK, START + pause).verdict.state is state


def test_a_long_gap_starts_counts_again() -> None:
    memory = reached("....x")[-1]
    late = evaluate(memory, Observation(REACHES["x"], time=memory.time + 3600), RULES)
    assert late.verdict.state is State.OK and late.reach.crit.count == 1
    assert evaluate(late, Observation(REACHES["x"], time=late.time + 60), RULES).verdict.state is State.CRITICAL


@pytest.mark.parametrize("step", [1, 60, 300, 900, 3600, 86400])
def test_any_steady_pace_calls_a_node_down_at_the_second_time(step: float) -> None:
    assert states(reached("..xx..", step=step)) == "OOOCCO"


@pytest.mark.parametrize("step", [3600.5, 86400])
def test_a_check_that_slows_down_loses_one_count_at_most(step: float) -> None:
    memory = reached("..........")[-1]
    assert "C" in states(reached("xxx", step=step, memory=memory))
    memory = reached(".", step=step, memory=memory)[-1]
    assert states(reached("xx", step=step + 1, memory=memory)) == "OC"


@pytest.mark.parametrize(
    ("before", "pause", "then", "expected"),
    [
        ([96], 3600, [50], "O"),  # one run, hours ago: nothing to hold a state with
        ([96, 96, 96], 2 * 86400, [50], "O"),
        ([96, 96, 96], 2 * 86400, [89.9], "O"),  # no margin either
        ([96, 96, 96], 2 * 86400, [None], "C"),
        ([96, 96, 96], 2 * 86400, [96, 50, 50], "CCO"),
        ([50, 50, 50], 2 * 86400, [96, 96], "OC"),
        ([96, 96, 96], 240, [50], "C"),
    ],
)
def test_a_long_gap_ends_hysteresis(before: list[float], pause: float, then: list[float | None], expected: str) -> None:
    memory = measured(before, only())[-1]
    now = memory.time + pause - 60
    found = []
    for value in then:
        now += 60
        metrics = FINE if value is None else FINE | {"disk": value}
        memory = evaluate(memory, Observation(REACHES["."], metrics, time=now), only())
        found.append(memory)
    assert states(found) == expected


def test_an_old_outage_clears_immediately() -> None:
    for marks in ("x", "xxx", ".x.x.x.x.x.x.xx"):
        memory = reached(marks)[-1]
        assert states(reached(".", step=2 * 86400, memory=memory)) == "O"


@pytest.mark.parametrize(("setup", "expected"), [(True, "OCO"), (False, "OCC")])
def test_a_fixed_setup_error_clears_immediately(setup: bool, expected: str) -> None:
    memory = reached("..")[-1]
    found = []
    for reach in (REACHES["x"], REACHES["x"], REACHES["."]):
        memory = HealthState.from_json("n1", json.loads(json.dumps(memory.to_json())))
        memory = evaluate(memory, Observation(reach, FINE, time=memory.time + 60, setup=setup and not reach.up), RULES)
        found.append(memory)
    assert states(found) == expected


@pytest.mark.parametrize(
    ("values", "text"),
    [
        ([96], "the fullest file system is 96 % full"),
        ([96, 37.8], "back to 37.8 %, 1 of 2 times in a row (was: the fullest file system is 96 % full)"),
        ([96, 91], "back to 91 %, still close to the threshold (was: the fullest file system is 96 % full)"),
        ([96, 90], "back to 90 %, 1 of 2 times in a row (was: the fullest file system is 96 % full)"),
        ([91, 89.9], "back to 89.9 %, still close to the threshold (was: the fullest file system is 91 % full)"),
        ([91, 89.9, 50], "back to 50 %, 1 of 2 times in a row (was: the fullest file system is 91 % full)"),
        ([91, None, 50], "back to 50 %, 1 of 2 times in a row (was: the fullest file system is 91 % full)"),
        ([91, 50, 92], "the fullest file system is 92 % full"),
    ],
)
def test_a_held_state_is_explained(values: list[float | None], text: str) -> None:
    assert [reason.text for reason in measured(values, only())[-1].verdict.reasons] == [text]


@pytest.mark.slow
@given(st.lists(st.none() | st.floats(0, 100), max_size=12), st.sampled_from([None, 1.0, 20.0]))
def test_no_bad_state_has_a_healthy_value_for_its_reason(values: list[float | None], clear: float | None) -> None:
    rules = only(clear=clear)
    for value, memory in zip(values, measured(values, rules), strict=True):
        for reason in memory.verdict.reasons:
            limit = rules.metrics["disk"].crit if reason.state is State.CRITICAL else rules.metrics["disk"].warn
            assert limit is not None
            assert ("(was: " in reason.text) is (value is None or not limit.alerts(value))


@pytest.mark.slow
@given(st.lists(st.sampled_from("..x?"), max_size=8), st.lists(st.floats(0, 100), min_size=1, max_size=8))
def test_undamped_rules_ignore_previous_state(marks: list[str], values: list[float]) -> None:
    rules = replace(only(), flapping=False)
    memory = reached("".join(marks), rules)[-1] if marks else HealthState.blank("n1")
    for value in values:
        seen = Observation(REACHES["."], FINE | {"disk": value}, time=(memory.time or START) + 60)
        fresh = evaluate(HealthState.blank("n1"), seen, rules).verdict
        now = evaluate(memory, seen, rules.undamped()).verdict
        assert now.state is fresh.state
        assert [(r.rule, r.state, r.text, r.soft) for r in now.reasons] == [
            (r.rule, r.state, r.text, r.soft) for r in fresh.reasons
        ]
        memory = evaluate(memory, seen, rules)


def test_a_clock_set_back_does_not_put_a_beginning_into_the_future() -> None:
    memory = reached("..xx")[-1]
    back = evaluate(memory, Observation(REACHES["x"], time=START - 5000), RULES)
    assert back.verdict.since == START - 5000 and back.verdict.reasons[0].since == START - 5000
    assert back.verdict.state is State.CRITICAL
    assert states(reached("..", memory=back)) == "CO"


def test_a_rule_that_is_gone_takes_its_reason_along() -> None:
    memory = measured([96], only())[-1]
    memory = evaluate(memory, Observation(REACHES["."], FINE | {"disk": 96.0}, time=memory.time + 60), Rules({}))
    assert memory.verdict.state is State.OK and not memory.levels


def test_a_new_threshold_is_answered_at_once() -> None:
    """`check`, and then `check --warn disk=40`: the answer must not wait for the minute after."""
    memory = measured([50, 50], only())[-1]
    stored = HealthState.from_json("n1", json.loads(json.dumps(memory.to_json())))
    seen = Observation(REACHES["."], FINE | {"disk": 50.0}, time=memory.time + 60)
    for before in (memory, stored):
        assert evaluate(before, seen, only(warn="40")).verdict.state is State.WARNING
        assert evaluate(evaluate(before, seen, only(warn="40")), seen, only()).verdict.state is State.OK
    # Changing only the counts does not reset the rule.
    high = Observation(REACHES["."], FINE | {"disk": 96.0}, time=memory.time + 60)
    assert evaluate(stored, high, only(raise_after=4)).verdict.state is State.OK


def test_flapping_is_shown_and_counts_until_it_ends() -> None:
    run = reached("...." + ".x" * 10 + "." * 21)
    flapping = [memory.verdict.flapping for memory in run]
    started = flapping.index(True)
    ended = len(flapping) - flapping[::-1].index(True)
    assert started == 10 and flapping[started:ended] == [True] * (ended - started)  # after six changes, without a break
    at = run[started].verdict
    assert at.state is State.WARNING and at.since == run[started].time
    assert [(r.rule, r.text) for r in at.reasons if not r.soft] == [
        ("flapping", "flapping: 6 changes in 11 observations")
    ]
    assert run[ended - 1].verdict.since == at.since
    assert run[-1].verdict.state is State.OK and not run[-1].verdict.reasons
    # Only the start and the end are changes.
    changes = [b.time for a, b in pairwise(run) if has_changed(a.verdict, b.verdict)]
    assert changes == [run[started].time, run[ended].time]


def test_flapping_can_be_off() -> None:
    assert states(reached("...." + ".x" * 10, replace(RULES, flapping=False))) == "O" * 24


def test_a_few_outages_are_not_flapping() -> None:
    assert states(reached("..xx..xx..")) == "OOOCCOOCCO"


def test_maintenance_is_evaluated_but_raises_no_alert() -> None:
    verdict = reached("xx", replace(RULES, maintenance=True))[-1].verdict
    assert verdict.state is State.CRITICAL and verdict.maintenance and not verdict.alert
    assert reached("?", replace(RULES, maintenance=True))[-1].verdict.maintenance


@pytest.mark.parametrize(
    ("before", "after", "changes"),
    [
        (None, {}, False),
        (None, {"state": State.CRITICAL}, True),
        ({}, {}, False),
        ({}, {"since": 5.0}, False),
        ({}, {"state": State.WARNING}, True),
        ({"layer": Layer.TCP}, {"layer": Layer.ICMP}, True),
        ({}, {"blamed": "gw"}, True),
        ({"flapping": True}, {"flapping": True, "state": State.CRITICAL}, False),
        ({"flapping": True}, {}, True),
    ],
)
def test_change_detection(before: dict[str, Any] | None, after: dict[str, Any], changes: bool) -> None:
    base = Verdict("n1", State.OK, 1.0)
    assert has_changed(None if before is None else replace(base, **before), replace(base, **after)) is changes


OBSERVATIONS = st.lists(
    st.tuples(
        st.sampled_from("..x?i"),
        st.none() | st.floats(allow_nan=True),
        st.floats(-100, 10_000),
    ),
    max_size=40,
)


@pytest.mark.slow
@given(OBSERVATIONS)
def test_memory_survives_a_file_between_any_two_runs(run: list[tuple[str, float | None, float]]) -> None:
    kept = stored = HealthState.blank("n1")
    now = START
    for mark, value, step in run:
        now += step
        seen = Observation(REACHES[mark], FINE if value is None else FINE | {"disk": value}, time=now)
        kept = evaluate(kept, seen, RULES)
        stored = evaluate(
            HealthState.from_json("n1", json.loads(json.dumps(stored.to_json(), allow_nan=False))), seen, RULES
        )
        assert stored == kept
        assert kept.verdict.since <= now
        assert all(reason.since <= now for reason in kept.verdict.reasons)
        counted = [reason for reason in kept.verdict.reasons if not reason.soft]
        assert bool(counted) == (kept.verdict.state is not State.OK) or not kept.seen
        assert (kept.verdict.layer is not None) == any(reason.rule == "reach" for reason in counted)


@given(st.text(".x", min_size=2, max_size=60))
def test_two_in_a_row_are_always_enough(marks: str) -> None:
    run = reached(marks)
    for index in range(1, len(marks)):
        if marks[index - 1 : index + 1] == "xx":
            assert run[index].verdict.state is State.CRITICAL
        if marks[index - 1 : index + 1] == "..":
            assert run[index].verdict.layer is None and run[index].verdict.state is not State.CRITICAL


@given(st.lists(st.integers(80, 100), max_size=40), st.integers(1, 4), st.integers(1, 4))
def test_a_trigger_switches_exactly_after_enough_samples(values: list[int], raise_after: int, clear_after: int) -> None:
    rules = only("90", "", clear=2, raise_after=raise_after, clear_after=clear_after)
    run = measured(map(float, values), replace(rules, flapping=False))
    for index in range(1, len(run)):
        was, now = (memory.verdict.state is State.WARNING for memory in run[index - 1 : index + 1])
        # The first observation is the history's beginning and no part of a row.
        above = index >= raise_after and min(values[index + 1 - raise_after : index + 1]) > 90
        below = index >= clear_after and max(values[index + 1 - clear_after : index + 1]) <= 88
        assert now == (above if not was else not below)
