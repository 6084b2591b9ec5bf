"""Format events for the event log and the node screen.

A verdict is the monitor's judgement of a node's health. A `Span` is a text with its role, which names a style such as
"dim", and a `StyledText` is a sequence of spans.
"""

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
    """Format one event as a line: its time, node, kind or new state, cause, and the previous state if it has changed.

    `name` is the width of the node's name in cells. An event without a node gets the name `gridtui`.
    """
    label, role = format_kind(event)
    previous_state = text.plain(label_before(event))  # `plain` makes a text safe for the terminal
    cause = explain(event, now)
    return (
        (f"{format_time(event, now)}  ", "dim"),
        (text.fit_name(event.node or "gridtui", cells=name) + "  ", "strong"),
        (text.fit(label, cells=14), role),
        (f" {cause} " if cause else "", "text"),
        (f" was {previous_state}" if previous_state else "", "faint"),
    )


def format_kind(event: Event) -> Span:
    """Return the label of an event with its role: the node's new state, or else the kind of event, such as a reboot."""
    if isinstance(event, VerdictChanged):
        return format_verdict(event.after)
    label = label_event(event)
    if isinstance(event, NodeRebooted):
        return label, "warning"
    if is_alarm(event):
        return label, "critical"
    return label, "dim"


def explain(event: Event, now: float, full: bool = False) -> str:
    """The message or the causes of an event; `full` includes the advice."""
    return text.plain(explain_event(event, now, format_cause if full else shorten_cause))


def format_verdict(verdict: Verdict) -> Span:
    """A short label for a verdict, and its style role."""
    is_down = verdict.layer is not None  # `layer` is the step at which the connection fails
    is_down_behind_parent = is_down and verdict.blamed is not None  # `blamed` is a failed parent, such as a gateway
    if verdict.maintenance or verdict.mute is not None or is_down_behind_parent:
        role = "dim"  # these raise no alert
    elif is_down:
        role = "critical"
    else:
        role = STATE_ROLES[verdict.state]
    return text.plain(label_verdict(verdict)), role


def format_time(event: Event, now: float) -> str:
    """Return the local time of an event, with the date if that is not today."""
    then = event_time(event)
    moment = time.localtime(then)
    today = time.localtime(now)
    clock = time.strftime("%H:%M:%S", moment)
    if (moment.tm_year, moment.tm_yday) == (today.tm_year, today.tm_yday):
        return clock
    return time.strftime("%m-%d ", moment) + clock
