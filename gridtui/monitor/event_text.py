"""Describe events and verdicts, in the same words for the command line and the dashboard."""

from __future__ import annotations

from collections.abc import Callable

from ..events import Event, FactsReceived, MessageLogged, NodeRebooted, VerdictChanged
from ..model import State, Verdict
from .reboots import describe_reboot

_STATE_LABELS = {State.OK: "up", State.WARNING: "warning", State.CRITICAL: "critical", State.UNKNOWN: "unknown"}


def is_alarm(event: Event) -> bool:
    if isinstance(event, VerdictChanged):
        return event.after.alert and event.after.state is not State.UNKNOWN
    return isinstance(event, NodeRebooted) or (isinstance(event, MessageLogged) and event.alarm)


def is_news(event: Event) -> bool:
    """Whether an event is worth a line: not a sample, and not a node that is healthy when it is first seen."""
    if isinstance(event, VerdictChanged):
        return event.before.known or (event.after.known and event.after.state is not State.OK)
    return isinstance(event, NodeRebooted | MessageLogged)


def event_time(event: Event) -> float:
    if isinstance(event, VerdictChanged | NodeRebooted | MessageLogged):
        return event.time
    return event.facts.time if isinstance(event, FactsReceived) else event.status.reach.time


def label_verdict(verdict: Verdict) -> str:
    if verdict.layer is not None:
        return f"behind {verdict.blamed}" if verdict.blamed else f"down: {verdict.layer}"
    return _STATE_LABELS[verdict.state]


def label_event(event: Event) -> str:
    """The new state, or the kind of event."""
    if isinstance(event, VerdictChanged):
        return label_verdict(event.after)
    return "rebooted" if isinstance(event, NodeRebooted) else "alarm" if is_alarm(event) else "note"


def label_before(event: Event) -> str:
    """The previous state, if it was known and different."""
    before = label_verdict(event.before) if isinstance(event, VerdictChanged) and event.before.known else ""
    return before if before != label_event(event) else ""


def format_reasons(verdict: Verdict, shorten: Callable[[str], str] = str) -> str:
    return "; ".join(shorten(reason.text) for reason in verdict.reasons if not reason.soft)


def explain_event(event: Event, now: float, shorten: Callable[[str], str] = str) -> str:
    """The message of an event, or a change of its mute and its reasons."""
    if isinstance(event, NodeRebooted) and event.booted:
        return describe_reboot(event.booted, event.clean)
    if not isinstance(event, VerdictChanged):
        return event.text if isinstance(event, MessageLogged) else ""
    return "; ".join(filter(None, (_describe_mute_change(event, now), format_reasons(event.after, shorten))))


def _describe_mute_change(event: VerdictChanged, now: float) -> str:
    mute = event.after.mute
    before = event.before.mute
    if mute is not None:
        from .health import describe_mute  # not needed for the dashboard's first paint

        return describe_mute(mute, now) if mute != before else ""
    is_unmuted = before is not None and event.after.alert and not event.after.acknowledged
    return "unmuted" if is_unmuted and event.before.state is event.after.state else ""
