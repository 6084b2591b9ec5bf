"""A problem is a rule and an object."""

import json
from types import SimpleNamespace

import pytest

from gridtui.errors import SettingsError
from gridtui.model import CustomCheck, Layer, Node, Reach, Reading, TcpFailure
from gridtui.monitor.health import HealthState, Observation, evaluate, has_changed, parse_thresholds, rules_for
from gridtui.monitor.health.evaluation import drop_unmeasured
from gridtui.monitor.health.messages import describe_outage
from gridtui.settings import Settings


def disks(**percents):
    mounts = tuple(
        SimpleNamespace(mount=f"/{name.replace('_', '/')}", percent=value) for name, value in percents.items()
    )
    return {"disk": max(percents.values())}, {"filesystems": mounts}


def units(*names):
    return {"units.failed": len(names)}, {"units": tuple(SimpleNamespace(name=name) for name in names)}


def checks(**states):
    return {"check": max(states.values())}, {
        "readings": {"check": {name: Reading(value, name) for name, value in states.items()}}
    }


def pool_states(**states):
    readings = {name: Reading(value, name) for name, value in states.items()}
    return {"pool.state": max(states.values())}, {"readings": {"pool.state": readings}}


def services(**counts):
    readings = {name: Reading(count, f"{name} has restarted") for name, count in counts.items()}
    return {"units.restarts": max(counts.values(), default=0)}, {"readings": {"units.restarts": readings}}


def observe(*samples, thresholds=None, state=None, **options):
    rules = rules_for(
        Node("n", "n", thresholds=thresholds or {}, checks=(CustomCheck("a", ":"),)), Settings(), **options
    )
    state = state or HealthState.blank("n")
    for metrics, parts in samples:
        state = evaluate(state, Observation(Reach(state.time + 60), {"uptime": 1, **metrics}, parts), rules)
        state = HealthState.from_json("n", json.loads(json.dumps(state.to_json())))
    return state


def list_problems(state):
    return {reason.key: reason.state.name[0] for reason in state.verdict.reasons if not reason.soft}


@pytest.mark.parametrize(
    ("samples", "thresholds", "problems"),
    [
        ([disks(a=96, b=91, c=5)], {}, {"disk:/a": "C", "disk:/b": "W"}),
        ([disks(a=96, b=5), disks(a=96, b=91)], {}, {"disk:/a": "C"}),
        ([disks(a=96, b=91), *[disks(a=5, b=91)] * 2], {}, {"disk:/b": "W"}),
        ([disks(a=96, b=5), *[disks(b=5)] * 9], {}, {"disk:/a": "C"}),
        ([disks(a=5, b=5), disks(a=96, b=5), *[disks(b=5)] * 9], {}, {}),
        ([pool_states(a=0, b=0), pool_states(a=2, b=0), *[pool_states(b=0)] * 9], {}, {"pool.state:a": "C"}),
        ([disks(media_usb=96, b=5), *[disks(b=5)] * 2], {}, {}),
        ([disks(boot=99, b=91)], {"disk:/boot": False}, {"disk:/b": "W"}),
        ([disks(a=60, b=60)], {"disk:/a": {"warn": 50}}, {"disk:/a": "W"}),
        ([disks(a=99, b=99)], {"disk:/a": "80/", "disk": "off"}, {"disk:/a": "W"}),
        ([disks(a1=99, a2=99)], {"disk:/a*": "off", "disk:/a2": "90/95"}, {"disk:/a2": "C"}),
        ([units("a", "b"), units("b"), units("b")], {}, {"units.failed:b": "W"}),
        ([units("a"), units(), units("b")], {}, {"units.failed:b": "W"}),
        ([disks(a=96, b=5), disks(a=5, b=5), disks(a=5, b=96)], {"disk:/b": {"crit": 95, "raise_after": 9}}, {}),
        ([units("a"), *[({}, {})] * 9], {}, {"units.failed:a": "W"}),
        ([units("a.service", "b")], {"units.failed:a": "off", "units.failed": "0/1"}, {"units.failed:b": "W"}),
        ([units("a", "b")], {"units.failed": "0/1"}, {"units.failed:a": "C", "units.failed:b": "C"}),
        ([services(a=9, b=2), *[services(a=0, b=0)] * 9], {}, {"units.restarts:a": "W"}),  # restarted by hand
        ([services(a=9), services(a=0), *[services()] * 2], {}, {}),
        ([checks(a=0, b=1, c=2, d=3)], {}, {"check:b": "W", "check:c": "C", "check:d": "U"}),
        ([checks(a=2), checks(a=1), checks(a=1)], {}, {"check:a": "W"}),
        ([checks(a=2), checks(a=3), checks(a=3)], {}, {"check:a": "U"}),
        ([({"check.a.time": 3}, {})], {"check.a.time": {"warn": 2}}, {"check.a.time": "W"}),
    ],
)
def test_problems(samples, thresholds, problems):
    assert list_problems(observe(*samples, thresholds=thresholds)) == problems


def test_a_second_object_is_a_change_with_its_own_age():
    first = observe(units("a"))
    second = observe(units("a", "b"), units("a", "b"), state=first)
    assert has_changed(first.verdict, second.verdict)
    assert [reason.since for reason in second.verdict.reasons] == [60, 120]


def test_an_outage_has_its_own_age():
    state = observe(disks(a=99))
    rules = rules_for(Node("n", "n"), Settings(), live=True)
    verdict = evaluate(state, Observation(Reach(300, Layer.ICMP)), rules).verdict
    assert (verdict.since, verdict.problem_since) == (60, 300)


def test_only_a_problem_that_is_no_longer_measured_can_be_dropped():
    state = drop_unmeasured(observe(disks(a=96, b=96), disks(b=96)), {"disk:/a", "disk:/b"})
    assert list_problems(observe(disks(b=96), state=state)) == {"disk:/b": "C"}


def test_a_state_stored_without_objects_continues():
    document = observe(({"units.failed": 2}, {})).to_json()
    document["levels"]["units.failed"]["text"] = document["reasons"][0]["text"] = "2 failed units: a, b"
    stored = HealthState.from_json("n", document)
    after = observe(units("a", "b"), state=stored).verdict
    assert not has_changed(stored.verdict, after)
    assert [reason.since for reason in after.reasons] == [60, 60]


def test_an_object_on_the_command_line():
    assert list_problems(observe(disks(a=60, b=60), warn=parse_thresholds(["disk:/b=50%"]))) == {"disk:/b": "W"}


@pytest.mark.parametrize(
    ("key", "error"),
    [("mem:x", "mem has no objects"), ("disk:boot", "invalid object"), ("dsk:/", "unknown metric 'dsk'")],
)
def test_invalid_objects(key, error):
    with pytest.raises(SettingsError, match=error):
        observe(thresholds={key: "off"})


@pytest.mark.parametrize(
    ("layer", "failure", "text"),
    [
        (Layer.ICMP, TcpFailure(is_refused=False), "no reply to ping or SSH"),
        (Layer.TCP, TcpFailure(is_refused=False), "no reply to SSH"),
        (Layer.TCP, TcpFailure(is_refused=True, port=2222), "connection refused; is sshd running on port 2222?"),
        (Layer.ICMP, None, "the error"),
    ],
)
def test_outages_in_everyday_words(layer, failure, text):
    assert describe_outage(Reach(0, layer, "the error", tcp_failure=failure)) == text
