"""The health of the nodes as the team's watcher sees it: on its way to a client, and beside the client's own."""

from __future__ import annotations

from collections.abc import Container, Iterable, Mapping, Sequence
from dataclasses import replace
from typing import Any

from ...model import Reason, ReasonPhase, Verdict, worst
from ...model.metrics import CHECK
from ..health.causes import CONTROLLER, is_unobserved
from ..health.evaluation import rank_reason
from ..health.relapses import FAULT_RULES
from ..health.report import BlindSpot, NodeReport
from ..health.rules import LIVE_COUNT, Rules
from ..health.state import HealthState
from .protocol import Answer

_RULES_WITH_MEMORY = frozenset(
    {
        "containers.failed",
        "fs.readonly",
        "gpu.state",
        "mounts.state",
        "oom.kills",
        "pool.state",
        "posture.drift",
        "power.undervoltage",
        "smart.state",
        "units.failed",
        "units.restarts",
    }
)
"""Some problems of these rules show only to a machine that has watched before, such as a GPU that has disappeared."""


def encode_verdicts(verdicts: Iterable[Verdict]) -> dict[str, Any]:
    """Return the fields of the watcher's reply. The verdicts must be without mutes, which the client applies itself."""
    return {"verdicts": {verdict.node: HealthState(verdict).to_json() for verdict in verdicts}}


def decode_verdicts(answer: Answer, names: Container[str]) -> dict[str, Verdict]:
    """Return the verdicts on these nodes, and on the watcher's own machine if it has a problem. Skips invalid ones."""
    entries = answer.fields.get("verdicts")
    if not isinstance(entries, dict):
        return {}
    verdicts = {}
    for name, entry in entries.items():
        if name not in names and name != CONTROLLER:
            continue
        verdict = HealthState.from_json(name, entry).verdict
        if verdict.known:
            verdicts[name] = _shift(verdict, -answer.offset)
    return verdicts


def _shift(verdict: Verdict, seconds: float) -> Verdict:
    reasons = tuple(replace(reason, since=reason.since + seconds) for reason in verdict.reasons)
    return replace(verdict, since=verdict.since + seconds, reasons=reasons, mute=None)


class WatchedProblems:
    """Adds to this machine's verdicts the problems that only the watcher sees, such as one of root's containers."""

    def __init__(self) -> None:
        self.verdicts: Mapping[str, Verdict] = {}
        """The watcher's latest verdicts on unhealthy nodes, by node."""
        self._measured_here: set[tuple[str, str]] = set()
        """The node and the key of each problem that this machine has seen, and so would see again."""

    def add_to(self, own: Verdict) -> Verdict:
        """Return the verdict with the watcher's further problems, or else itself. The caller must apply the mutes."""
        self._note_measured(own)
        watched = self.verdicts.get(own.node)
        if watched is None:
            return own
        added = [reason for reason in _list_further_problems(own, watched) if not self._has_ended(reason, own)]
        return add_problems(own, added) if added else own

    def _note_measured(self, own: Verdict) -> None:
        for reason in own.reasons:
            problem = (own.node, reason.key)
            if reason.phase is ReasonPhase.UNMEASURED:
                self._measured_here.discard(problem)
            else:
                self._measured_here.add(problem)

    def _has_ended(self, watched: Reason, own: Verdict) -> bool:
        """Whether this machine has seen one of the watcher's problems end. The watcher may need a minute more."""
        if watched.phase is ReasonPhase.UNMEASURED:
            return False  # there it lasts until somebody acknowledges it
        is_present = any(reason.key == watched.key for reason in own.reasons)
        return not is_present and (own.node, watched.key) in self._measured_here


def count_new_faults(verdict: Verdict, rules: Rules) -> Verdict:
    """Return a monitor's verdict as a single check would give it: a fault counts before it is confirmed.

    Its soft reason stays too. Load and other values with harmless peaks do not count, nor does a rule whose user has
    asked for more samples.
    """

    def is_new_fault(reason: Reason) -> bool:
        if not reason.soft or reason.rule not in FAULT_RULES:
            return False
        rule = rules.find(reason.rule, reason.object)
        return rule is None or rule.raise_after <= LIVE_COUNT

    faults = [reason for reason in verdict.reasons if is_new_fault(reason)]
    if not faults or is_unobserved(verdict):
        return verdict
    merged = _merge_problems(verdict, [replace(reason, soft=False) for reason in faults])
    return replace(merged, reasons=(*merged.reasons, *faults))


def list_hidden_problems(node: NodeReport, watched: Verdict) -> list[Reason]:
    """Return those of the watcher's problems that a check would report if it could see them."""
    rules = node.rules
    if rules is None:
        return []
    further = _list_further_problems(node.verdict, watched)
    return [reason for reason in further if _is_hidden(reason, node, rules)]


def _is_hidden(reason: Reason, node: NodeReport, rules: Rules) -> bool:
    if reason.rule.partition(".")[0] == CHECK:
        return rules.find_check(reason.key) is None  # only the watcher's inventory has this custom check
    if not _violates(reason, rules):
        return False
    if reason.rule in _RULES_WITH_MEMORY or reason.rule not in node.metrics:
        return True
    return any(_covers(spot, reason) for spot in node.blind_spots)


def _violates(reason: Reason, rules: Rules) -> bool:
    """Whether a problem is one by this machine's thresholds too, which may differ from the watcher's."""
    rule = rules.find(reason.rule, reason.object)
    if rule is None:
        return False
    # After a restart by hand, a crash loop lasts although its count begins again.
    if reason.value is None or reason.rule == "units.restarts":
        return True
    return any(limit.alerts(reason.value) for limit in (rule.warn, rule.crit) if limit)


def _covers(spot: BlindSpot, reason: Reason) -> bool:
    """Whether a blind spot may hide a problem. One of `disk` also hides those of `disk.inodes`."""
    is_same_family = spot.rule.partition(".")[0] == reason.rule.partition(".")[0]
    return is_same_family and spot.object in ("", reason.object)


def hides_containers(spots: Iterable[BlindSpot]) -> bool:
    return any(spot.rule == "containers.failed" for spot in spots)


def _list_further_problems(own: Verdict, watched: Verdict) -> list[Reason]:
    """Return the lasting problems that the watcher has confirmed, and this machine has not."""
    if is_unobserved(own) or is_unobserved(watched):
        return []
    confirmed_here = {reason.key for reason in own.reasons if not reason.soft}
    lasting = [reason for reason in watched.reasons if not reason.soft and reason.phase is not ReasonPhase.RECOVERING]
    return [reason for reason in lasting if reason.key not in confirmed_here]


def add_problems(verdict: Verdict, problems: Sequence[Reason], source: str = "the watcher") -> Verdict:
    """Return a verdict with problems that another machine, `source`, has seen. The caller must apply the mutes."""
    return _merge_problems(verdict, [_name_source(reason, source) for reason in problems])


def _merge_problems(verdict: Verdict, added: Sequence[Reason]) -> Verdict:
    """Return a verdict with more confirmed problems. They replace its reasons of the same keys."""
    added_keys = {reason.key for reason in added}
    kept = [reason for reason in verdict.reasons if reason.key not in added_keys]
    reasons = sorted([*kept, *added], key=rank_reason)
    state = worst(verdict.state, *(reason.state for reason in added))
    since = verdict.since if state is verdict.state else reasons[0].since
    return replace(verdict, state=state, since=since, reasons=tuple(reasons))


def _name_source(reason: Reason, source: str) -> Reason:
    if reason.phase is ReasonPhase.UNMEASURED:  # the text is `not measured now (was: ...)`
        return replace(reason, text=f"on {source}: {reason.text}")
    return replace(reason, text=f"{reason.text} (seen by {source})")
