"""Why a node is unhealthy, in words that start with the cause."""

from __future__ import annotations

import re

from ...model import Status
from ...monitor.health.messages import describe_outage
from ..kit import text
from ..kit.states import DisplayState, StateKind

_LAYER = re.compile(r"^down(?: at \w+)?: ")
_KEY_DETAILS = re.compile(r"(?:the (?:\S+ )?)?host key(?: SHA256:\S+)?(?: of \S+)?")
_ADVICE = re.compile(r"(; |(?<=CHANGED): ).*|(?<=^ALARM: )\S+ presents an? ")
_ABBREVIATIONS = (
    (re.compile(r" \(.*\)"), ""),
    (re.compile(r"\.service\b"), ""),
    (re.compile(r"^the | is(?= )| has(?= CHANGED)"), ""),
    (re.compile(r"^/\S+(?=/)"), "…"),
)
"""Applied one by one until a cause fits, because truncating it would remove the value at its end."""


def format_cause(reason: str) -> str:
    """A reason without the layer and the address, which its row already shows."""
    progress, separator, cause = reason.partition(" (was: ")
    if separator and cause.endswith(")"):  # start with the cause
        return f"was: {_LAYER.sub('', text.strip_address(cause[:-1]))} ({text.plain(progress)})"
    return _LAYER.sub("", text.strip_address(reason))


def shorten_cause(cause: str) -> str:
    """A cause without advice and the details of host keys, for columns."""
    return drop_key_details(_ADVICE.sub("", format_cause(cause)))


def drop_key_details(cause: str) -> str:
    """Remove the fingerprint and address of a host key, which push the problem off the line."""
    return _KEY_DETAILS.sub("host key", cause)


def list_causes(status: Status, state: DisplayState) -> list[str]:
    """Worst first. A node without values has only one."""
    verdict = status.verdict
    if state.kind is StateKind.EXPLAINED:
        return [text.plain(state.label)]
    if state.kind is StateKind.PENDING or status.reach.needs_login:
        return [format_cause(status.reach.error) or "waiting for the first reply"]
    if status.reach.failed is not None and status.reach.error:
        return [format_cause(describe_outage(status.reach))]
    return [format_cause(reason.text) for reason in verdict.reasons[: 1 if state.no_data else None]]


def fit_causes(causes: list[str], width: int) -> str:
    """All causes if they fit, otherwise the first and the number of others."""
    causes = [shorten_cause(cause) for cause in causes]
    if not causes:
        return ""
    if text.width(whole := "; ".join(causes)) <= width:
        return whole
    more = f" +{len(causes) - 1}" if len(causes) > 1 else ""
    first = causes[0]
    width = width - len(more)
    for pattern, replacement in _ABBREVIATIONS:
        if text.width(first) > width:
            first = pattern.sub(replacement, first)
    return text.fit(first, width).rstrip() + more
