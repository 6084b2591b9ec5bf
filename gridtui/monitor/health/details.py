"""Explain the reasons of a verdict: which threshold each one violates, and how soon its state may change.

A reason is *soft* until enough bad samples in a row have *confirmed* it. Enough good samples in a row end it.

The counts are in the node's `HealthState`. It has a *level* for each rule and object, such as `disk:/boot`. A level has
two *triggers*, `warn` and `crit`, each of which counts the samples for one threshold.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass

from ...model import Reason, State, Verdict
from .rules import PROBE, REACH, Range, Rules
from .state import HealthState, RuleState


@dataclass(frozen=True, slots=True)
class ReasonDetail:
    """A reason with the threshold and sample counts behind it."""

    reason: Reason
    range: Range | None = None
    """The violated threshold; None if the rule has none (reach, flapping)."""
    clear: float | None = None
    """Margin for clearing; None means 5 % of the threshold."""
    count: int = 0
    """Consecutive bad samples for a soft reason; consecutive good samples for a confirmed one."""
    needed: int = 0
    """The `count` at which the state changes."""


def explain_verdict(verdict: Verdict, health: HealthState, rules: Rules) -> Sequence[ReasonDetail]:
    """Return the details of each reason, in order."""
    return tuple(_explain_reason(reason, health, rules) for reason in verdict.reasons)


def _explain_reason(reason: Reason, health: HealthState, rules: Rules) -> ReasonDetail:
    """Look up the threshold and the counts of one reason."""
    if reason.rule == REACH:  # the node is down; this rule uses only the critical trigger
        needed = rules.reach.raise_after if reason.soft else rules.reach.clear_after
        return ReasonDetail(reason, count=health.reach.crit.count, needed=needed)
    if reason.rule == PROBE:  # the node sends no samples; this rule uses only `warn`, and one sample ends the problem
        needed = rules.silent_after if reason.soft else 1
        return ReasonDetail(reason, count=health.probe.warn.count, needed=needed)

    rule = rules.find(reason.rule, reason.object)
    if rule is None:
        return ReasonDetail(reason)  # it has no thresholds, like flapping
    level = health.levels.get(reason.key, RuleState())
    if reason.state is State.CRITICAL:
        threshold = rule.crit
        trigger = level.crit
    else:
        threshold = rule.warn
        trigger = level.warn
    needed = rule.raise_after if reason.soft else rule.clear_after
    return ReasonDetail(reason, range=threshold, clear=rule.clear, count=trigger.count, needed=needed)
