"""The thresholds and sample counts behind reasons."""

from __future__ import annotations

from gridtui.model import Layer, Node, Reach, State
from gridtui.monitor.health import HealthState, Observation, ReasonDetail, evaluate, explain_verdict, rules_for
from gridtui.settings import Settings

RULES = rules_for(Node("a", "198.18.0.1"), Settings(thresholds={"disk": "90/95"}), live=True)


def after(*values: float | None) -> tuple[ReasonDetail, ...]:
    """Return the details after samples with these disk values; None means unreachable."""
    memory = HealthState.blank("a", 0.0)
    for number, value in enumerate((50.0, *values), 1):
        if value is None:
            observation = Observation(Reach(float(number), Layer.TCP, "refused"), time=float(number))
        else:
            metrics = {"disk": value, "cpu": 1.0, "mem": 1.0, "load": 1.0}
            observation = Observation(Reach(float(number)), metrics, time=float(number))
        memory = evaluate(memory, observation, RULES)
    return tuple(explain_verdict(memory.verdict, memory, RULES))


def test_a_healthy_node_has_no_details() -> None:
    assert after(60.0) == ()


def test_a_soft_reason_counts_bad_samples() -> None:
    (found,) = after(92.0, 93.0)
    assert found.reason.soft
    assert (found.count, found.needed) == (2, 5)
    assert str(found.range) == "90"


def test_a_confirmed_reason_counts_good_samples() -> None:
    (found,) = after(*[97.0] * 5)
    assert not found.reason.soft
    assert found.reason.state is State.CRITICAL
    assert (found.count, found.needed, found.clear) == (0, 5, 1.0)
    assert str(found.range) == "95"
    (found,) = after(*[92.0] * 5, 50.0, 50.0)
    assert (found.count, found.needed) == (2, 5)
    assert str(found.range) == "90"


def test_a_node_that_does_not_answer_has_no_range() -> None:
    (found,) = after(None, None)
    assert found.reason.rule == "reach"
    assert found.range is None
    assert found.needed == 1
