"""The watcher's problems beside those that this machine sees."""

from dataclasses import replace

import pytest

from gridtui.model import Layer, Reason, ReasonPhase, State, Verdict, worst
from gridtui.monitor.team.verdicts import WatchedProblems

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
