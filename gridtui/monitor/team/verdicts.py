"""The health of the nodes as the team's watcher sees it: on its way to a client, and beside the client's own."""

from __future__ import annotations

from collections.abc import Container, Iterable, Mapping
from dataclasses import replace
from typing import Any

from ...model import Reason, ReasonPhase, Verdict, worst
from ..health.causes import CONTROLLER, is_unobserved
from ..health.evaluation import rank_reason
from ..health.state import HealthState
from .protocol import Answer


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
        if watched is None or is_unobserved(own) or is_unobserved(watched):
            return own
        added = [_name_source(reason) for reason in watched.reasons if self._is_news(reason, own)]
        if not added:
            return own

        added_keys = {reason.key for reason in added}
        kept = [reason for reason in own.reasons if reason.key not in added_keys]
        reasons = sorted([*kept, *added], key=rank_reason)
        state = worst(own.state, *(reason.state for reason in added))
        since = own.since if state is own.state else reasons[0].since
        return replace(own, state=state, since=since, reasons=tuple(reasons))

    def _note_measured(self, own: Verdict) -> None:
        for reason in own.reasons:
            problem = (own.node, reason.key)
            if reason.phase is ReasonPhase.UNMEASURED:
                self._measured_here.discard(problem)
            else:
                self._measured_here.add(problem)

    def _is_news(self, watched: Reason, own: Verdict) -> bool:
        """Whether the watcher knows more of one of its problems than this machine does."""
        if watched.soft or watched.phase is ReasonPhase.RECOVERING:
            return False
        for reason in own.reasons:
            if reason.key == watched.key:
                return reason.soft
        # This machine has seen it end. The watcher may need a minute more.
        return (own.node, watched.key) not in self._measured_here


def _name_source(reason: Reason) -> Reason:
    if reason.phase is ReasonPhase.UNMEASURED:  # the text is `not measured now (was: ...)`
        return replace(reason, text=f"on the watcher: {reason.text}")
    return replace(reason, text=f"{reason.text} (seen by the watcher)")
