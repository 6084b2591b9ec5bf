"""One-line descriptions of reasons, values and mutes, such as `/ is 96 % full`."""

from __future__ import annotations

import math
import time
from collections.abc import Iterable, Mapping
from typing import Any

from ...model import NOTHING, Layer, Mute, MuteKind, Reach, Reason, ReasonPhase, clean, duration, size
from ...model.metrics import METRICS

_MAX_NAMES = 3
"""Further names are only counted."""
NOT_MEASURED = "not measured now"
REMOVED = "is gone; fix: reseat it, or accept its removal with `gridtui ack`"
TOP_RESOURCES: Mapping[str, str] = {
    **dict.fromkeys(("mem", "mem.free", "mem.used", "swap", "psi.mem", "psi.mem.full"), "mem"),
    **dict.fromkeys(("load", "load5", "load15", "load.cpu", "cpu", "psi.cpu"), "cpu"),
}
"""The metrics whose alerts name the top process, and the resource by which it is chosen."""


def format_metric(metric: str, value: float) -> str:
    """Format a value with its unit: `96 %`, `1.5 GB`, `12 ms`, `85 °C`, `4.2`."""
    unit = METRICS[metric].unit if metric in METRICS else ""
    if unit == "B":
        return size(value)
    if unit == "B/s":
        return f"{size(value)}/s"
    if unit == "s":
        return _format_seconds(value)
    return f"{_format_number(value)} {unit}".rstrip()


def describe_violation(metric: str, value: float, name: str = "", parts: Mapping[str, Any] = NOTHING) -> str:
    """Describe a violated threshold. `name` is the file system or sensor. `parts` add the top process."""
    top = parts.get("top", {}).get(TOP_RESOURCES.get(metric))
    return _describe_value(metric, value, clean(name, 80), parts) + (f"; top process: {top}" if top else "")


def _has_only_failed_upgrade(packages: object) -> bool:
    return getattr(packages, "has_failed_upgrade", False) and not getattr(packages, "broken", None)


def _describe_value(metric: str, value: float, name: str, parts: Mapping[str, Any]) -> str:
    shown = format_metric(metric, value)
    match metric:
        case "disk":
            return f"{name or 'the fullest file system'} is {shown} full"
        case "disk.inodes":
            return f"{name or 'a file system'} has {shown} of its inodes in use"
        case "units.failed":
            return _pluralise(value, "failed unit", "failed units")
        case "temp" | "gpu.temp":
            return f"{name or METRICS[metric].text} is at {shown}"
        case "clock":
            return f"the clock is {_format_seconds(abs(value))} {'ahead' if value > 0 else 'behind'}"
        case "loss":
            return f"{shown} packet loss"
        case "load.cpu":
            return f"load {_format_number(value)} per CPU"
        case "reboot":
            return "a reboot is required"
        case "packages.broken" if _has_only_failed_upgrade(parts.get("packages")):
            return "the last upgrade has failed, and `gridtui updates` says why; fix: gridtui updates --apply"
        case "packages.broken":
            broken = getattr(parts.get("packages"), "broken", None) or ()
            names = _join_names(broken) or _pluralise(value, "package", "packages")
            uses_dnf = getattr(parts.get("packages"), "manager", "") == "dnf"
            fix = "run `sudo dpkg --configure -a` on the node" if uses_dnf else "gridtui updates --apply"
            return f"dpkg has left {names} unconfigured; fix: {fix}"
        case "updates" | "updates.security":
            return f"{shown} {'security ' * (metric != 'updates')}update{'s' * (value != 1)} pending"
        case "updates.unknown":
            return "cannot count the pending updates; `gridtui updates` says why"
        case "updates.age":
            return f"the package lists are {shown} old"
        case "ids.bans":
            return f"{_pluralise(value, 'address', 'addresses')} banned for failed logins"
        case "ids.failed_logins":
            return f"{_pluralise(value, 'failed login', 'failed logins')} within an hour"
        case "ids.changed":
            return f"{_pluralise(value, 'file differs', 'files differ')} from the baseline"
        case "ids.age":
            return f"intrusion detection has not reported for {shown}"
        case "ids.changed.age":
            return f"files were not compared with the baseline for {shown}"
        case "posture.drift":
            names = _join_names(parts.get("posture", ()))
            return f"posture got worse{names and ': '}{names}" if value else "no posture drift"
        case "posture.high":
            return f"{_pluralise(value, 'finding', 'findings')} of high severity (gridtui posture)"
        case "posture.score":
            return f"posture score {shown} of 100 (gridtui posture)"
        case "mem" | "swap":
            return f"{METRICS[metric].text.removesuffix(' in use')} is {shown} in use"
        case "uptime":
            return f"up for {shown}"
    return f"{METRICS[metric].text if metric in METRICS else metric}: {shown}"


def describe_outage(reach: Reach) -> str:
    """Say in everyday words how a node is down. An unusual error is quoted."""
    layer = reach.failed
    failure = reach.tcp_failure
    if failure and not failure.is_refused:
        if layer is Layer.ICMP:
            return "no reply to ping or SSH"
        if layer is Layer.TCP:
            return "no reply to SSH"
    if failure and failure.is_refused and failure.port and layer is Layer.TCP:
        return f"connection refused; is sshd running on port {failure.port}?"
    return clean(reach.error) or f"no answer at {layer}"


def describe_recovery(metric: str, value: float | None, was: str, count: int, needed: int) -> str:
    """Explain why a recovered value has not cleared its state. `count` is 0 while the value is within the margin."""
    now = "fine again" if value is None else f"back to {format_metric(metric, value)}"
    why = f"{count} of {needed} times in a row" if count else "still close to the threshold"
    return f"{now}, {why} (was: {was})"


def is_recovering(reason: Reason) -> bool:
    """Whether the latest observation no longer showed a confirmed problem. It is then too late to announce it."""
    return reason.phase is ReasonPhase.RECOVERING


def describe_mute(mute: Mute, now: float | None = None) -> str:
    """Return a text such as `silenced until 14:30 by ada: new fans`, with the date if it is not that of `now`."""
    text = "in maintenance" if mute.kind is MuteKind.MAINTENANCE else mute.kind.value
    if mute.until is not None:
        text += f" until {_format_time(mute.until, now)}"
    text += f" by {clean(mute.who)}" if mute.who else ""
    return text + (f": {clean(mute.why)}" if mute.why else "")


def _format_time(when: float, now: float | None) -> str:
    then = time.localtime(when)
    form = "%H:%M" if then[:3] == time.localtime(now)[:3] else "%Y-%m-%d %H:%M"
    return time.strftime(form, then)


def _pluralise(value: float, singular: str, many: str) -> str:
    return f"{int(value)} {singular if value == 1 else many}"


def _join_names(names: Iterable[str]) -> str:
    cleaned = [clean(name, 80) for name in names if name]
    rest = len(cleaned) - _MAX_NAMES
    return ", ".join(cleaned[:_MAX_NAMES]) + (f" and {rest} more" if rest > 0 else "")


def _format_seconds(value: float) -> str:
    if abs(value) >= 60:
        return ("-" if value < 0 else "") + duration(abs(value))
    for factor, unit in ((1.0, "s"), (1e3, "ms")):
        if abs(value) * factor >= 1:
            return f"{_format_number(value * factor)} {unit}"
    return f"{_format_number(value * 1e6)} µs"


def _format_number(value: float) -> str:
    """Format with at most three decimals: 96, 4.2, 0.25, 99.7."""
    if not math.isfinite(value):
        return str(value)
    digits = 0 if abs(value) >= 100 else 1 if abs(value) >= 1 else 3
    text = f"{value:.{digits}f}"
    return text.rstrip("0").rstrip(".") if "." in text else text


def get_clock_error(parts: Mapping[str, Any]) -> float:
    """Return the error bound of the clock offset in seconds; 0 if unknown."""
    bound = getattr(parts.get("clock"), "error", None)
    return float(bound) if isinstance(bound, int | float) and math.isfinite(bound) and bound > 0 else 0.0
