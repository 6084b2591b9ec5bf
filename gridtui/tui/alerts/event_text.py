"""Format events for the event log and the node screen."""

from __future__ import annotations

import time

from ...events import Event, MessageLogged, NodeRebooted, VerdictChanged
from ...model import Verdict
from ...monitor.event_text import event_time, explain_event, is_alarm, label_before, label_event, label_verdict
from ..fleet.reasons import format_cause, shorten_cause
from ..kit import text
from ..kit.states import STATE_ROLES
from ..kit.text import Span, StyledText


def is_listed(event: Event) -> bool:
    """Whether the log shows this event. Newly collected facts are left out."""
    return isinstance(event, VerdictChanged | NodeRebooted | MessageLogged)


def format_event(event: Event, name: int, now: float) -> StyledText:
    """Format one event, with `name` cells for the node name. The date appears only if it is not today."""
    label, role = format_kind(event)
    before = text.plain(label_before(event))
    why = explain(event, now)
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
    return label_event(event), "warning" if isinstance(event, NodeRebooted) else "critical" if is_alarm(
        event
    ) else "dim"


def explain(event: Event, now: float, full: bool = False) -> str:
    """The message or the causes of an event; `full` includes the advice."""
    return text.plain(explain_event(event, now, format_cause if full else shorten_cause))


def format_verdict(value: Verdict) -> Span:
    """A short label for a verdict, and its style role."""
    is_quiet = value.maintenance or value.mute is not None or (value.layer is not None and value.blamed is not None)
    role = "dim" if is_quiet else "critical" if value.layer is not None else STATE_ROLES[value.state]
    return text.plain(label_verdict(value)), role


def format_time(event: Event, now: float) -> str:
    then = event_time(event)
    moment = time.localtime(then)
    today = time.localtime(now)
    clock = time.strftime("%H:%M:%S", moment)
    return clock if moment[:3] == today[:3] else time.strftime("%m-%d ", moment) + clock
