"""Notice a fault that ends before it is confirmed, again and again. Debouncing alone would hide it for ever.

A problem is *confirmed* once enough samples in a row have shown it. A *relapse*, or short failure, is one that ended
earlier. A *level* is the state of one rule for one object. Both are stored under a key such as `disk:/boot`.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import replace

from ...model import MuteKind, Reason, State, Verdict, split_key
from ...model.metrics import CHECK, DRIFT
from .objects import OBJECT_RULES
from .rules import FLAPPING, LIVE_COUNT, REACH, Rules
from .state import INACTIVE, Relapses, RuleState

FAULT_RULES = (OBJECT_RULES - {"temp", "gpu.temp", DRIFT}) | {"power.undervoltage"}
"""The rules that a healthy node does not violate even briefly. Load, memory and temperatures have harmless peaks."""
MIN_FAILURES = 3
"""Short failures that raise the alert. Like the flapping of a whole node, that is six changes."""
CALM_SECONDS = 600.0
CALM_SAMPLES = 10
"""Short failures are forgotten when there was no other for both that time and that many samples."""


def has_unconfirmed_fault(verdict: Verdict) -> bool:
    """Whether a node has an outage or a fault that is not confirmed yet."""
    unconfirmed_rules = {reason.rule for reason in verdict.reasons if reason.soft}
    return REACH in unconfirmed_rules or not FAULT_RULES.isdisjoint(unconfirmed_rules)


def must_delay_recovery(verdict: Verdict) -> bool:
    """Whether it is too early to report the end of a node's problem, because another one may soon be reported.

    That one is not confirmed yet, or it is a check that still has time to recover after a planned reboot.
    """
    is_rebooting = verdict.mute is not None and verdict.mute.kind is MuteKind.REBOOTING
    failing_checks = {reason.key for reason in verdict.reasons if reason.rule == CHECK}
    settling_checks = failing_checks if is_rebooting else failing_checks & verdict.rebooting
    return bool(settling_checks) or has_unconfirmed_fault(verdict)


def track_relapses(
    known: Mapping[str, Relapses],
    before: Mapping[str, RuleState],
    after: Mapping[str, RuleState],
    rules: Rules,
    now: float,
    pause: float,
) -> dict[str, Relapses]:
    """Return the `known` short failures of each problem, updated for one more sample.

    That sample came after a `pause` in seconds, and has turned the levels `before` into `after`. A level without a
    problem is `INACTIVE`, or absent. Problems that have been calm for long enough are left out.
    """
    tracked = {}
    for key, old in known.items():
        aged = replace(old, calm_seconds=old.calm_seconds + pause, calm_samples=old.calm_samples + 1)
        if aged.calm_seconds < CALM_SECONDS or aged.calm_samples < CALM_SAMPLES:
            tracked[key] = aged

    for key, level in before.items():
        if _is_unconfirmed(level) and after.get(key, INACTIVE) is INACTIVE:  # a short failure has just ended
            earlier = tracked.get(key) or Relapses(count=0, since=now, text="")
            # In the new record, the calm seconds and samples start at 0 again.
            tracked[key] = Relapses(count=earlier.count + 1, since=earlier.since, text=level.text)

    return {key: relapses for key, relapses in tracked.items() if _is_tracked(key, rules)}


def _is_unconfirmed(level: RuleState) -> bool:
    """Whether the latest sample showed a problem that is not confirmed yet."""
    # `state` stays OK until the problem is confirmed. `missing` counts the latest samples that lacked the metric.
    return level is not INACTIVE and level.state is State.OK and not level.missing


def _is_tracked(key: str, rules: Rules) -> bool:
    """Whether short failures of this problem should raise an alert."""
    metric, name = split_key(key)
    detects_flapping = rules.flapping
    if not detects_flapping or metric not in FAULT_RULES or rules.is_off(key):
        return False
    rule = rules.find(metric, name)
    # A user who demands more bad samples in a row than the default, `LIVE_COUNT`, expects short failures.
    return rule is not None and rule.raise_after <= LIVE_COUNT


def list_relapse_reasons(tracked: Mapping[str, Relapses]) -> list[Reason]:
    """Return a warning for each problem that has had too many short failures."""
    reasons = []
    for key, relapses in tracked.items():
        if relapses.count >= MIN_FAILURES:
            text = f"flapping: {relapses.count} short failures, last: {relapses.text}"
            count = float(relapses.count)
            reasons.append(Reason(FLAPPING, State.WARNING, text, relapses.since, value=count, object=key))
    return reasons
