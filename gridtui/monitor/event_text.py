"""Describe events and verdicts, in the same words for the command line and the dashboard.

A *verdict* is a node's state with a *reason* for each problem. It is *known* once the node has been checked, and has a
`layer` while the node is down. A *soft* reason is not confirmed yet. A node that is down because its gateway or this
machine has failed is *blamed* on that. A *mute* suppresses a node's alert, and `acknowledged` has the problems that no
longer alert while others still do.
"""

from __future__ import annotations

from collections.abc import Callable

from ..events import Event, FactsReceived, MessageLogged, NodeRebooted, VerdictChanged
from ..model import ReasonPhase, State, Verdict
from .reboots import describe_reboot

_STATE_LABELS = {State.OK: "up", State.WARNING: "warning", State.CRITICAL: "critical", State.UNKNOWN: "unknown"}


def is_alarm(event: Event) -> bool:
    """Whether an event needs attention: a new warning or critical alert, a reboot, or a message that says so."""
    if isinstance(event, VerdictChanged):
        has_alert = event.after.alert and event.after.state is not State.UNKNOWN
        return has_alert and not is_partial_recovery(event.before, event.after)
    if isinstance(event, MessageLogged):
        return event.alarm
    return isinstance(event, NodeRebooted)


def _get_problems(verdict: Verdict) -> dict[str, State]:
    return {reason.key: reason.state for reason in verdict.reasons if not reason.soft}


def _list_ended_problems(before: Verdict, after: Verdict) -> list[str]:
    """Return the keys of the problems that have ended while the node is up, and has others."""
    remaining = _get_problems(after)
    if not remaining or before.layer or after.layer or after.state is State.UNKNOWN:
        return []
    return [key for key in _get_problems(before) if key not in remaining]


def list_closed_problems(event: VerdictChanged) -> list[str]:
    """Return the keys of the problems that have ended only because they are no longer measured."""
    if event.before.layer or event.after.layer or not event.after.known:
        return []
    remaining = {reason.key for reason in event.after.reasons}
    ended = [reason for reason in event.before.reasons if not reason.soft and reason.key not in remaining]
    return [reason.key for reason in ended if reason.phase in (ReasonPhase.UNMEASURED, ReasonPhase.REMOVED)]


def is_partial_recovery(before: Verdict, after: Verdict) -> bool:
    """Whether the only news is that some of a node's problems have ended."""
    has_nothing_new = _get_problems(after).items() <= _get_problems(before).items()
    return before.alert and has_nothing_new and bool(_list_ended_problems(before, after))


def is_news(event: Event) -> bool:
    """Whether an event is worth a line: not a sample, and not a node that is healthy when it is first seen."""
    if isinstance(event, VerdictChanged):
        if event.before.known:
            return True
        return event.after.known and event.after.state is not State.OK
    return isinstance(event, NodeRebooted | MessageLogged)


def event_time(event: Event) -> float:
    """Return when an event happened, in seconds since the epoch."""
    if isinstance(event, VerdictChanged | NodeRebooted | MessageLogged):
        return event.time
    if isinstance(event, FactsReceived):
        return event.facts.time
    return event.status.reach.time  # a status update


def label_verdict(verdict: Verdict) -> str:
    """Return a short label, such as `up`, `warning`, `down: tcp` or `behind gateway1`."""
    if verdict.layer is not None:
        return f"behind {verdict.blamed}" if verdict.blamed else f"down: {verdict.layer}"
    return _STATE_LABELS[verdict.state]


def label_event(event: Event) -> str:
    """Return a short label: the node's new state, or the kind of event."""
    if isinstance(event, VerdictChanged):
        return label_verdict(event.after)
    if isinstance(event, NodeRebooted):
        return "rebooted"
    return "alarm" if is_alarm(event) else "note"


def label_before(event: Event) -> str:
    """Return the label of the node's previous state; '' if there was none, or if it is the same as the new one."""
    if not isinstance(event, VerdictChanged) or not event.before.known:
        return ""
    before = label_verdict(event.before)
    return "" if before == label_event(event) else before


def format_reasons(verdict: Verdict, shorten: Callable[[str], str] = str) -> str:
    """Join the texts of the confirmed reasons, after passing each through `shorten`."""
    return "; ".join(shorten(reason.text) for reason in verdict.reasons if not reason.soft)


def explain_event(event: Event, now: float, shorten: Callable[[str], str] = str) -> str:
    """Return the details of an event; '' if it has none. For a verdict, they are a change of mute and the reasons."""
    if isinstance(event, NodeRebooted) and event.booted:  # the time of the boot, which may be unknown
        return describe_reboot(event.booted, event.clean, event.boots, event.counted_since)
    if isinstance(event, MessageLogged):
        return event.text
    if isinstance(event, VerdictChanged):
        reasons = format_reasons(event.after, shorten)
        if ended := _list_ended_problems(event.before, event.after):
            reasons = f"ended: {', '.join(ended)}; now: {reasons}"
        closed = list_closed_problems(event)
        closing = f"no longer measured: {', '.join(closed)}" if closed else ""
        texts = (_describe_mute_change(event, now), closing, reasons)
        return "; ".join(text for text in texts if text)
    return ""


def _describe_mute_change(event: VerdictChanged, now: float) -> str:
    """Describe a new mute, or say `unmuted` if the end of a mute has brought an alert back. Otherwise return ''."""
    before = event.before
    after = event.after
    if after.mute is not None:
        from .health import describe_mute  # not needed for the dashboard's first paint

        return describe_mute(after.mute, now) if after.mute != before.mute else ""

    was_muted = before.mute is not None
    alerts_fully = after.alert and not after.acknowledged
    # Otherwise another problem is the news, and not the end of the mute.
    is_unchanged = before.state is after.state and _get_problems(before) == _get_problems(after)
    if was_muted and alerts_fully and is_unchanged:
        return "unmuted"
    return ""
