"""Why a node is unhealthy, in words that start with the cause.

A reason is the monitor's full message, such as `down at tcp: root@web1:22: connection refused`. Its cause is the part
that a row shows: `connection refused`. The layer, here `tcp`, is the step of the connection that failed.
"""

from __future__ import annotations

import re
import time

from ...model import NOTHING, Status
from ...monitor.health.messages import NOT_MEASURED, describe_outage
from ..kit import text
from ..kit.states import DisplayState, StateKind

_LAYER = re.compile(r"^down(?: at \w+)?: ")
"""Matches `down: ` and `down at tcp: `."""
_KEY_DETAILS = re.compile(r"(?:the (?:\S+ )?)?host key(?: SHA256:\S+)?(?: of \S+)?")
"""Matches `the ssh-ed25519 host key SHA256:abc of web1`, and the same with fewer details."""
_ADVICE = re.compile(
    r"(; |(?<=CHANGED): ).*"  # all that follows a semicolon, or the colon of `CHANGED: `
    r"|(?<=^ALARM: )\S+ presents an? "  # `web1 presents a ` after `ALARM: `
)
_ABBREVIATIONS = (
    (re.compile(r" \(.*\)"), ""),  # remarks in parentheses
    (re.compile(r"\.service\b"), ""),
    (re.compile(r"^the | is(?= )| has(?= CHANGED)"), ""),  # small words
    (re.compile(r"^/\S+(?=/)"), "…"),  # `/var/lib/docker` becomes `…/docker`
)
"""Patterns and their replacements, which are applied one by one until a cause fits.

Truncating a cause instead would remove the value at its end.
"""


def format_cause(reason: str) -> str:
    """Return a reason without the layer and the address, which its row already shows.

    A node that is recovering has the reason `PROGRESS (was: REASON)`. That becomes `was: CAUSE (PROGRESS)`.
    A problem that is not measured says so first, or a narrow column would show it like a repaired one.
    """
    progress, separator, earlier_reason = reason.partition(" (was: ")
    if separator and earlier_reason.endswith(")"):
        cause = _strip_layer_and_address(earlier_reason.removesuffix(")"))
        progress = text.plain(progress)
        if progress.endswith(NOT_MEASURED):
            return f"{progress}, was: {cause}"
        return f"was: {cause} ({progress})"
    return _strip_layer_and_address(reason)


def _strip_layer_and_address(reason: str) -> str:
    return _LAYER.sub("", text.strip_address(reason))


def shorten_cause(cause: str) -> str:
    """A cause without advice and the details of host keys, for columns."""
    return drop_key_details(_ADVICE.sub("", format_cause(cause)))


def drop_key_details(cause: str) -> str:
    """Remove the fingerprint and address of a host key, which push the problem off the line."""
    return _KEY_DETAILS.sub("host key", cause)


def list_causes(status: Status, state: DisplayState) -> list[str]:
    """Return the causes of a node's problems, worst first, and the acknowledged ones last.

    A node without current values (`no_data`), such as an unreachable one, has only one.
    """
    verdict = status.verdict
    if state.kind is StateKind.EXPLAINED:  # a gateway has failed, and the label is `behind gw1`
        return [text.plain(state.label)]
    # `reach` is the result of the last attempt to connect, and `reach.failed` the layer at which it failed.
    if state.kind is StateKind.PENDING or status.reach.needs_login:
        return [format_cause(status.reach.error) or "waiting for the first reply"]
    if status.reach.failed is not None and status.reach.error:
        return [format_cause(describe_outage(status.reach))]
    reasons = verdict.reasons[:1] if state.no_data else verdict.reasons
    new_first = sorted(reasons, key=lambda reason: reason.key in verdict.acknowledged)
    return [format_cause(reason.text) for reason in new_first]


def find_scheduled_reboot(status: Status) -> float | None:
    """Return the time of the reboot that a reachable node has scheduled with `shutdown -r`, if there is one."""
    sample = status.sample
    if sample is None or not status.reach.up:
        return None
    due_in: float | None = getattr(sample.parts.get("reboot"), "due_in", None)
    if due_in is None:
        return None
    # The probe does not run for every sample. "taken" says when it last ran.
    measured_at: float = sample.parts.get("taken", NOTHING).get("reboot", sample.time)
    return measured_at + due_in


def describe_scheduled_reboot(status: Status) -> str:
    """Return a note such as `reboots at 14:30`, or "" if the node has scheduled no reboot."""
    reboot_at = find_scheduled_reboot(status)
    if reboot_at is None or status.sample is None:
        return ""
    is_within_a_day = reboot_at - status.sample.time < 86400
    time_format = "reboots at %H:%M" if is_within_a_day else "reboots %b %-d at %H:%M"
    return time.strftime(time_format, time.localtime(reboot_at))


def list_causes_and_reboot(status: Status, state: DisplayState) -> list[str]:
    """Return `list_causes`, followed by the node's scheduled reboot if it has one."""
    causes = list_causes(status, state)
    reboot = describe_scheduled_reboot(status)
    return [*causes, reboot] if reboot else causes


def fit_causes(causes: list[str], width: int) -> str:
    """Return all causes if they fit `width`, otherwise the first and the number of others, as in `disk 95% +2`.

    If the first cause is still too wide, it is abbreviated, and truncated only as a last resort.
    """
    causes = [shorten_cause(cause) for cause in causes]
    if not causes:
        return ""
    joined = "; ".join(causes)
    if text.width(joined) <= width:
        return joined

    other_count = len(causes) - 1
    suffix = f" +{other_count}" if other_count else ""
    space = width - len(suffix)
    first = causes[0]
    for pattern, replacement in _ABBREVIATIONS:
        if text.width(first) > space:
            first = pattern.sub(replacement, first)
    return text.fit(first, space).rstrip() + suffix
