"""Blame: one alert for a failed gateway or controller."""

from __future__ import annotations

import random
from dataclasses import replace

import pytest
from hypothesis import given
from hypothesis import strategies as st

from gridtui.model import Layer, Reason, State, Verdict
from gridtui.monitor.health import (
    CONTROLLER,
    DEFAULT_RULES,
    NO_DISK,
    NO_DNS,
    HealthState,
    assign_blame,
    estimate_skew,
    evaluate_controller,
    find_lost_routes,
    has_changed,
    is_down,
)
from gridtui.monitor.health.causes import have_failed_together


def verdict(name: str, mark: str) -> Verdict:
    """`x` down, `.` up, `w` up with a warning, `s` down, but only softly, `?` unknown."""
    if mark == "x":
        return Verdict(name, State.CRITICAL, 1, Layer.TCP, (Reason("reach", State.CRITICAL, "", 1),))
    if mark == "w":
        return Verdict(name, State.WARNING, 1, None, (Reason("disk", State.WARNING, "", 1),))
    if mark == "s":
        return Verdict(name, State.OK, 1, None, (Reason("reach", State.CRITICAL, "", 1, soft=True),))
    return Verdict(name, State.UNKNOWN if mark == "?" else State.OK, 1)


@pytest.mark.parametrize(
    ("marks", "parents", "expected"),
    [
        ("g:x a:x b:x c:.", "a:g b:g c:g", "a:g b:g"),
        ("g:. a:x", "a:g", ""),  # the gateway is up
        ("g:w a:x", "a:g", ""),
        ("g:s a:x", "a:g", ""),
        ("g:? a:x", "a:g", ""),
        ("a:x", "a:g", ""),  # the gateway was not checked
        ("g:x a:w b:s", "a:g b:g", ""),  # only what is down is blamed
        ("g:x s:x a:x", "s:g a:s", "s:g a:g"),  # the topmost
        ("g:x s:. a:x", "s:g a:s", ""),  # a reachable node breaks the chain
        ("g:. s:x a:x", "s:g a:s", "a:s"),
        ("a:x", "a:a", ""),
        ("a:x b:x c:x d:x", "b:a a:c c:b d:c", "b:a c:a d:a"),  # a cycle, and a node behind it
    ],
)
def test_blame(marks: str, parents: str, expected: str) -> None:
    def pairs(text: str) -> dict[str, str]:
        return dict(word.split(":") for word in text.split())

    found = assign_blame({name: verdict(name, mark) for name, mark in pairs(marks).items()}, dict(pairs(parents)))
    assert {name: v.blamed for name, v in found.items() if v.blamed is not None} == pairs(expected)
    assert all(not v.alert for v in found.values() if v.blamed)


@pytest.mark.parametrize(
    ("parent_layer", "child_layer", "is_blamed"),
    [
        (Layer.TCP, Layer.ICMP, False),  # only its sshd is stopped
        (Layer.LOGIN, Layer.ICMP, False),
        (Layer.TCP, Layer.TCP, True),  # a jump host
        (Layer.ICMP, Layer.ICMP, True),
    ],
)
def test_a_parent_that_answers_does_not_hide_a_dead_node(parent_layer, child_layer, is_blamed):
    parent = replace(verdict("g", "x"), layer=parent_layer)
    child = replace(verdict("a", "x"), layer=child_layer)
    assert assign_blame({"g": parent, "a": child}, {"a": "g"})["a"].blamed == ("g" if is_blamed else None)


def test_blame_ends_with_its_cause() -> None:
    blamed = assign_blame({"g": verdict("g", "x"), "a": verdict("a", "x")}, {"a": "g"})
    assert blamed["a"].blamed == "g"
    assert assign_blame({"g": verdict("g", "."), "a": blamed["a"]}, {"a": "g"})["a"].blamed is None


NAMES = st.sampled_from("abcdef")


@given(st.dictionaries(NAMES, st.sampled_from("x.ws?")), st.dictionaries(NAMES, NAMES))
def test_every_outage_has_an_alert(marks: dict[str, str], parents: dict[str, str]) -> None:
    """Every down node raises an alert or is blamed on a down node that does."""
    found = assign_blame({name: verdict(name, mark) for name, mark in marks.items()}, dict(parents))
    assert list(found) == list(marks)
    for name, judged in found.items():
        assert is_down(judged) == (marks[name] == "x")
        if judged.blamed is not None:
            assert is_down(judged) and found[judged.blamed].alert and found[judged.blamed].blamed is None


CLOCK = DEFAULT_RULES["clock"]


@pytest.mark.parametrize(
    ("clocks", "found"),
    [
        ([], 0),
        ([3600, 3600], 0),  # two may be wrong
        ([3600, 3600.4, 3599.8], 3600),
        ([-40, -40, -40, 0.1], -40),  # one node is as wrong as the controller
        ([3600, 3600, 0, 0], 0),
        ([0.2, 0.3, 0.1, 900], 0),  # this machine agrees with most
        ([0.9, 0.9, 0.9], 0),
        ([100, 200, 300], 0),
    ],
)
def test_clock_skew_needs_a_majority(clocks: list[float], found: float) -> None:
    assert estimate_skew(clocks) == pytest.approx(found)


ROUTES = {
    "a1": "10.0.0.5", "a2": "10.0.0.5", "a3": "10.0.0.5", "a4": "10.0.0.5",
    "b1": "10.8.0.2", "b2": "10.8.0.2", "b3": "10.8.0.2",
    "c1": "", "c2": "", "local": None, "behind": None,
}  # fmt: skip


@pytest.mark.parametrize(
    ("silent", "lost"),
    [
        ("", []),
        ("a1 a2 a3", []),  # the fourth shows that the route works
        ("a1 a2 a3 a4", ["10.0.0.5"]),
        ("b1 b2 b3 a1", ["10.8.0.2"]),
        ("c1 c2 a1", []),  # too few on one route
        ("a1 a2 a3 a4 b1 b2 b3 c1 c2 behind", ["10.0.0.5", "10.8.0.2"]),
    ],
)
def test_lost_routes(silent: str, lost: list[str]) -> None:
    found = find_lost_routes(frozenset(silent.split()), ROUTES, ROUTES.get)
    assert sorted(found) == lost
    assert all(set(names) == {name for name, route in ROUTES.items() if route == via} for via, names in found.items())


def test_routes_of_random_fleets() -> None:
    chance = random.Random(7)
    for _ in range(300):
        routes = {f"n{number}": chance.choice(["", "x", "y", NO_DNS, None]) for number in range(chance.randrange(30))}
        silent = frozenset(name for name in routes if chance.random() < 0.9)
        found = find_lost_routes(silent, routes, routes.get)
        for route in {"", "x", "y", NO_DNS}:
            names = [name for name, via in routes.items() if via == route]
            assert (route in found) == (len(names) >= 3 and set(names) <= silent)


@pytest.mark.parametrize(
    ("lost", "behind", "state", "texts"),
    [
        ({}, 0.0, State.OK, []),
        ({}, 0.5, State.OK, []),
        ({}, 5.0, State.WARNING, ["the clock is 5 s behind the nodes"]),
        ({}, -3600.0, State.CRITICAL, ["the clock is 1 h ahead of the nodes"]),
        ({"10.0.0.5": "abcd"}, 0.0, State.CRITICAL, ["all 4 nodes reached from 10.0.0.5 are unreachable"]),
        ({"": "abc"}, 0.0, State.CRITICAL, ["no route to 3 nodes"]),
        ({NO_DNS: "abc"}, 0.0, State.CRITICAL, ["cannot resolve 3 nodes: no name server answers"]),
        ({NO_DISK: "abc"}, 0.0, State.CRITICAL, ["disk full; 3 nodes are unreachable"]),
    ],
)
def test_controller_verdicts(lost: dict[str, str], behind: float, state: State, texts: list[str]) -> None:
    verdict = evaluate_controller(lost, behind, CLOCK, 1000.0, None)
    assert (verdict.node, verdict.state, [reason.text for reason in verdict.reasons]) == (CONTROLLER, state, texts)
    assert is_down(verdict) == bool(lost)
    assert verdict.alert == (state is not State.OK)
    later = evaluate_controller(lost, behind, CLOCK, 2000.0, verdict)
    assert later == verdict and not has_changed(verdict, later)
    assert HealthState.from_json(CONTROLLER, HealthState(verdict, 1000.0).to_json()).verdict == verdict


def test_disabling_the_clock_rule_applies_to_the_controller() -> None:
    assert evaluate_controller({}, 3600.0, None, 1000.0, None).state is State.OK


@pytest.mark.parametrize(
    ("starts", "in_maintenance", "is_together"),
    [
        ([100, 101, 108], 0, True),
        ([0, 100, 101, 108], 1, True),
        ([100, 101, 155], 0, False),
        ([100, 101, 102, 155], 0, False),
        ([100, 101, 108], 1, False),
    ],
)
def test_only_nodes_that_fail_at_once_and_unplanned_point_to_the_controller(starts, in_maintenance, is_together):
    verdicts = [
        Verdict(f"n{index}", State.CRITICAL, start, Layer.ICMP, maintenance=index < in_maintenance)
        for index, start in enumerate(starts)
    ]
    assert have_failed_together(verdicts) is is_together
