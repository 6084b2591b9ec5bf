"""Format events for the event log and the node screen."""

from __future__ import annotations

import time

from ...events import Event, FactsReceived, MessageLogged, NodeRebooted, VerdictChanged
from ...model import State, Verdict
from ..fleet.reasons import format_cause, shorten_cause
from ..kit import text
from ..kit.states import STATE_LABELS, STATE_ROLES, StateKind
from ..kit.text import Span, StyledText

_STATE_LABELS = {State.OK: "up", State.WARNING: "warning", State.CRITICAL: "critical", State.UNKNOWN: "unknown"}


def is_listed(event: Event) -> bool:
    """Whether the log shows this event. Newly collected facts are left out."""
    return isinstance(event, VerdictChanged | NodeRebooted | MessageLogged)


def is_alarm(event: Event) -> bool:
    if isinstance(event, VerdictChanged):
        return event.after.alert and event.after.state is not State.UNKNOWN
    return isinstance(event, NodeRebooted) or (isinstance(event, MessageLogged) and event.alarm)


def format_event(event: Event, name: int, now: float) -> StyledText:
    """Format one event, with `name` cells for the node name. The date appears only if it is not today."""
    (label, role), before, why = format_kind(event), format_before(event), explain(event, now)
    return (
        (f"{format_time(event, now)}  ", "dim"),
        (text.fit(event.node or "gridtui", name) + "  ", "strong"),
        (text.fit(label, 14), role),
        (f" {why} " if why else "", "text"),
        (f" was {before}" if before else "", "faint"),
    )


def format_kind(event: Event) -> Span:
    """The new state, or the kind of event."""
    if isinstance(event, VerdictChanged):
        return format_verdict(event.after)
    if isinstance(event, NodeRebooted):
        return "rebooted", "warning"
    return ("alarm", "critical") if is_alarm(event) else ("note", "dim")


def format_before(event: Event) -> str:
    """The previous state, if it was known and different."""
    before = format_verdict(event.before)[0] if isinstance(event, VerdictChanged) and event.before.known else ""
    return before if before != format_kind(event)[0] else ""


def explain(event: Event, now: float, full: bool = False) -> str:
    """The message or the causes of an event; `full` includes the advice."""
    if not isinstance(event, VerdictChanged):
        return text.plain(event.text) if isinstance(event, MessageLogged) else ""
    form = format_cause if full else shorten_cause
    causes = [form(reason.text) for reason in event.after.reasons if not reason.soft]
    return "; ".join(filter(None, (text.plain(_mute_change(event, now)), *causes)))


def _mute_change(event: VerdictChanged, now: float) -> str:
    """Describe how the node's mute changed; empty if it did not."""
    mute, before = event.after.mute, event.before.mute
    if mute is not None:
        from ...monitor.health import describe_mute  # not needed for the first paint

        return describe_mute(mute, now) if mute != before else ""
    return "unmuted" if before is not None and event.after.alert and event.before.state is event.after.state else ""


def format_verdict(value: Verdict) -> Span:
    """A short label for a verdict, and its style role."""
    muted = value.maintenance or value.mute is not None
    if value.layer is not None:
        if value.blamed is not None:
            return f"behind {text.plain(value.blamed)}", "dim"
        return f"{STATE_LABELS[StateKind.DOWN]}: {value.layer}", "dim" if muted else "critical"
    return _STATE_LABELS[value.state], "dim" if muted else STATE_ROLES[value.state]


def event_time(event: Event) -> float:
    if isinstance(event, VerdictChanged | NodeRebooted | MessageLogged):
        return event.time
    return event.facts.time if isinstance(event, FactsReceived) else event.status.reach.time


def format_time(event: Event, now: float) -> str:
    then = event_time(event)
    moment, today = time.localtime(then), time.localtime(now)
    clock = time.strftime("%H:%M:%S", moment)
    return clock if moment[:3] == today[:3] else time.strftime("%m-%d ", moment) + clock
