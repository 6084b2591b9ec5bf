"""The health of the nodes as the team's watcher sees it, on its way to a client."""

from __future__ import annotations

from collections.abc import Container, Iterable
from dataclasses import replace
from typing import Any

from ...model import Verdict
from ..health.causes import CONTROLLER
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
