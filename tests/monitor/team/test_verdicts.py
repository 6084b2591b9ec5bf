"""The watcher's problems beside those that this machine sees."""

from dataclasses import replace

import pytest

from gridtui.model import Layer, Node, Reason, ReasonPhase, State, Verdict, worst
from gridtui.monitor.health import NodeReport, parse_thresholds, rules_for
from gridtui.monitor.health.report import BlindSpot
from gridtui.monitor.team.verdicts import WatchedProblems, count_new_faults, list_hidden_problems
from gridtui.settings import Settings

CRASH = Reason("containers.failed", State.CRITICAL, "db crashes", 10, object="db")
PENDING = replace(CRASH, soft=True)
UNMEASURED = replace(CRASH, phase=ReasonPhase.UNMEASURED)
DISK = Reason("disk", State.WARNING, "/ is full", 5, object="/")
DOWN = Reason("reach", State.CRITICAL, "down", 20)
FROM_WATCHER = "db crashes (seen by the watcher)"


def judge(reasons):
    state = worst(*(reason.state for reason in reasons if not reason.soft))
    return Verdict("web", state, 0, Layer.TCP if DOWN in reasons else None, tuple(reasons))


@pytest.mark.parametrize(
    ("own_history", "watched", "state", "texts"),
    [
        pytest.param([[]], [CRASH], State.CRITICAL, [FROM_WATCHER], id="hidden from this machine"),
        pytest.param([[DISK]], [CRASH, DISK], State.CRITICAL, [FROM_WATCHER, DISK.text], id="worst first, each once"),
        pytest.param([[PENDING]], [CRASH], State.CRITICAL, [FROM_WATCHER], id="confirmed only there"),
        pytest.param([[CRASH], []], [CRASH], State.OK, [], id="repair seen here first"),
        pytest.param([[CRASH], [UNMEASURED], []], [CRASH], State.CRITICAL, [FROM_WATCHER], id="lost from sight here"),
        pytest.param([[]], [UNMEASURED], State.CRITICAL, ["on the watcher: db crashes"], id="lost from sight there"),
        pytest.param(
            [[CRASH], []], [UNMEASURED], State.CRITICAL, ["on the watcher: db crashes"], id="end missed there"
        ),
        pytest.param([[]], [PENDING], State.OK, [], id="pending there"),
        pytest.param([[]], [replace(CRASH, phase=ReasonPhase.RECOVERING)], State.OK, [], id="recovering there"),
        pytest.param([[]], [DOWN], State.OK, [], id="unreachable only there"),
        pytest.param([[DOWN]], [CRASH], State.CRITICAL, [DOWN.text], id="unreachable here"),
    ],
)
def test_the_watcher_adds_what_this_machine_cannot_know(own_history, watched, state, texts):
    problems = WatchedProblems()
    problems.verdicts = {"web": judge(watched)}
    for reasons in own_history:
        verdict = problems.add_to(judge(reasons))
    assert verdict.state is state
    assert [reason.text for reason in verdict.reasons] == texts


FULL = Reason("disk.inodes", State.WARNING, "/srv is full", 5, value=92, object="/srv")
FAILED = Reason("units.failed", State.WARNING, "backup has failed", 5, value=1, object="backup.service")


@pytest.mark.parametrize(
    ("watched", "warn", "blind_spot", "is_hidden"),
    [
        pytest.param(FULL, [], None, False, id="measured here"),
        pytest.param(FULL, [], ("disk", "/srv"), True, id="blind spot"),
        pytest.param(FULL, [], ("disk", ""), True, id="blind spot of the whole rule"),
        pytest.param(FULL, [], ("disk", "/home"), False, id="blind spot of another object"),
        pytest.param(FULL, [], ("smart.state", ""), False, id="blind spot of another rule"),
        pytest.param(FULL, ["disk.inodes=94"], ("disk", "/srv"), False, id="within our threshold"),
        pytest.param(Reason("temp", State.WARNING, "hot", 5, value=95), [], None, True, id="not measured here"),
        pytest.param(FAILED, [], None, True, id="may have begun before we looked"),
        pytest.param(FAILED, ["units.failed=off"], None, False, id="rule off"),
        pytest.param(replace(FAILED, value=None), [], None, True, id="without a value"),
        pytest.param(replace(FAILED, rule="units.restarts", value=0), [], None, True, id="loop restarted by hand"),
        pytest.param(replace(FAILED, phase=ReasonPhase.RECOVERING), [], None, False, id="repaired"),
        pytest.param(Reason("flapping", State.WARNING, "flapping", 5), [], None, False, id="no problem of the node"),
    ],
)
def test_a_check_takes_from_the_watcher_what_it_cannot_rule_out(watched, warn, blind_spot, is_hidden):
    rules = rules_for(Node("web", "192.0.2.1"), Settings(), warn=parse_thresholds(warn, "--warn"))
    spots = [BlindSpot(*blind_spot, text="", fix="")] if blind_spot else []
    metrics = {"disk.inodes": 10, "units.failed": 0}
    node = NodeReport(judge([]), metrics=metrics, rules=rules, parts={"blind_spots": spots})
    assert list_hidden_problems(node, judge([watched])) == ([watched] if is_hidden else [])


FULLER = replace(DISK, state=State.CRITICAL, text="/ is fuller", soft=True)


@pytest.mark.parametrize(
    ("watched", "state", "texts"),
    [
        pytest.param([PENDING], State.CRITICAL, [CRASH.text], id="new"),
        pytest.param([DISK, FULLER], State.CRITICAL, [FULLER.text], id="worse"),
        pytest.param([Reason("load", State.WARNING, "busy", 5, soft=True)], State.OK, [], id="a harmless peak"),
        pytest.param([DOWN, PENDING], State.CRITICAL, [DOWN.text], id="not measured"),
    ],
)
def test_a_fault_counts_before_the_watcher_has_confirmed_it(watched, state, texts):
    verdict = count_new_faults(judge(watched), rules_for(Node("web", "192.0.2.1"), Settings()))
    assert verdict.state is state
    assert [reason.text for reason in verdict.reasons if not reason.soft] == texts
