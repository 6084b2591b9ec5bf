"""One-line descriptions of reasons, values and mutes, such as `/ is 96 % full`.

`parts` are the detailed results of a sample by probe (`Sample.parts`). They are read with `getattr`, because this
package must not import the probes, and because a probe that has failed leaves a value of another type.
"""

from __future__ import annotations

import math
import shlex
import time
from collections.abc import Iterable, Mapping
from typing import Any

from ...model import NOTHING, Layer, Mute, MuteKind, Reach, Reason, ReasonPhase, clean, duration, size
from ...model.metrics import METRICS, REBOOT_TIMEOUT, SETTLE_AFTER_BOOT

_DUE_TOLERANCE = 5.0
"""Seconds by which the measured time of a scheduled reboot may be early. One at 03:00 must not appear as 02:59."""
_MAX_NAMES = 3
"""The names that a message lists. Further names are only counted."""
_MAX_NAME_LENGTH = 80
_DISABLED_UNITS_FILE = "/var/lib/gridtui-upgrade/disabled"
"""Where ops/updates.sh lists the services that upgrades have disabled on a node."""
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
    """Describe a violated threshold, as in `/ is 96 % full`. `name` is the file system or sensor.

    For memory and CPU, add the process that uses most of it, if `parts["top"]` names one for that resource.
    """
    text = _describe_value(metric, value, clean(name, _MAX_NAME_LENGTH), parts)
    resource = TOP_RESOURCES.get(metric)
    top_process = parts.get("top", {}).get(resource)
    return f"{text}; top process: {top_process}" if top_process else text


def _describe_value(metric: str, value: float, name: str, parts: Mapping[str, Any]) -> str:
    """Put a metric's value into words. A metric without a phrase of its own gets the form `description: value`."""
    shown = format_metric(metric, value)
    match metric:
        case "disk":
            subject = name or "the fullest file system"
            return f"{subject} is {shown} full"
        case "disk.inodes":
            subject = name or "a file system"
            return f"{subject} has {shown} of its inodes in use"
        case "pool":
            subject = name or "the fullest pool"
            return f"{subject} is {shown} full"
        case "pool.meta":
            subject = name or "a pool"
            return f"{subject} has {shown} of its room for metadata in use"
        case "units.failed":
            return _pluralise(value, "failed unit", "failed units")
        case "temp" | "gpu.temp":
            subject = name or METRICS[metric].text
            return f"{subject} is at {shown}"
        case "clock":
            distance = _format_seconds(abs(value))
            direction = "ahead" if value > 0 else "behind"
            return f"the clock is {distance} {direction}"
        case "loss":
            return f"{shown} packet loss"
        case "load.cpu":
            return f"load {_format_number(value)} per CPU"
        case "mem" | "swap":
            subject = METRICS[metric].text.removesuffix(" in use")
            return f"{subject} is {shown} in use"
        case "uptime":
            return f"up for {shown}"

    phrase = _describe_updates(metric, value, shown, parts) or _describe_security(metric, value, shown)
    if phrase:
        return phrase
    description = METRICS[metric].text if metric in METRICS else metric
    return f"{description}: {shown}"


def _describe_updates(metric: str, value: float, shown: str, parts: Mapping[str, Any]) -> str | None:
    """Describe a metric about packages and updates; None for any other. `shown` is the formatted value."""
    noun = "update" if value == 1 else "updates"
    match metric:
        case "reboot":
            return "a reboot is required"
        case "packages.broken":
            return _describe_broken_packages(value, parts.get("packages"))
        case "updates":
            return f"{shown} {noun} pending"
        case "updates.security":
            return f"{shown} security {noun} pending"
        case "updates.unknown":
            return "cannot count the pending updates; `gridtui updates` says why"
        case "updates.age":
            return f"the package lists are {shown} old"
    return None


def _describe_broken_packages(count: float, packages: object) -> str:
    """Say what an upgrade has left behind, and how to fix it.

    `count` is the value of the metric `packages.broken`. `packages` is the result of the probe of that name, if any.
    """
    broken = getattr(packages, "broken", None) or ()  # the names of the packages that dpkg has not configured
    if getattr(packages, "has_failed_upgrade", False) and not broken:
        return "the last upgrade has failed, and `gridtui updates` says why; fix: repair that, and upgrade again"

    names = _join_names(broken) or _pluralise(count, "package", "packages")
    # A node may have dpkg beside dnf. `gridtui updates` then uses dnf, which does not repair dpkg's packages.
    uses_dnf = getattr(packages, "manager", "") == "dnf"
    fix = "run `sudo dpkg --configure -a` on the node" if uses_dnf else "gridtui updates --apply"
    return f"dpkg has left {names} unconfigured; fix: {fix}"


def describe_upgraded_units(packages: object) -> dict[str, str]:
    """Return a text with the fix for each unit that an upgrade has left stopped or disabled, by its name."""
    stopped = getattr(packages, "stopped_units", None) or ()
    disabled = getattr(packages, "disabled_units", ())
    return {unit: _describe_upgraded_unit(unit, packages, is_stopped=unit in stopped) for unit in (*stopped, *disabled)}


def _describe_upgraded_unit(unit: str, packages: object, *, is_stopped: bool) -> str:
    argument = shlex.quote(unit)
    repair = f"run `sudo systemctl enable --now {argument}`"
    acceptance = f"sudo rm {_DISABLED_UNITS_FILE}"
    if unit in getattr(packages, "removed_units", ()):
        state = "gone"
        repair = "install it again"
    elif unit in getattr(packages, "masked_units", ()):
        state = "masked"
        repair = f"run `sudo systemctl unmask {argument} && sudo systemctl enable --now {argument}`"
    elif unit in getattr(packages, "disabled_units", ()):
        state = "down and disabled" if is_stopped else "disabled"
    else:
        state = "down"
        repair = f"run `sudo systemctl start {argument}`"
        is_wanted = unit in getattr(packages, "wanted_units", ())  # another unit starts it even if it is disabled
        verb = "mask" if is_wanted else "disable"
        acceptance = f"sudo systemctl {verb} {argument}"
    return f"{unit} is {state} since an upgrade; fix: {repair}, or accept that with `{acceptance}`"


def _describe_security(metric: str, value: float, shown: str) -> str | None:
    """Describe a metric of intrusion detection or posture; None for any other. `shown` is the formatted value."""
    match metric:
        case "ids.bans":
            return _pluralise(value, "address", "addresses") + " banned for failed logins"
        case "ids.failed_logins":
            return _pluralise(value, "failed login", "failed logins") + " within an hour"
        case "ids.changed":
            return _pluralise(value, "file differs", "files differ") + " from the baseline"
        case "ids.age":
            return f"intrusion detection has not reported for {shown}"
        case "ids.changed.age":
            return f"files were not compared with the baseline for {shown}"
        case "posture.drift":  # the number of regressions since the previous security scan
            return "posture got worse" if value else "no posture drift"
        case "posture.high":
            return _pluralise(value, "finding", "findings") + " of high severity (gridtui posture)"
        case "posture.score":
            return f"posture score {shown} of 100 (gridtui posture)"
    return None


def describe_outage(reach: Reach) -> str:
    """Say in everyday words how a node is down. An unusual error is quoted."""
    layer = reach.failed  # the first layer that fails; ICMP means that neither ping nor TCP is answered
    # There are two usual TCP failures: no reply, and a refused connection. For any other error, this is None.
    failure = reach.tcp_failure
    got_no_reply = failure and not failure.is_refused
    if got_no_reply:
        if layer is Layer.ICMP:
            return "no reply to ping or SSH"
        if layer is Layer.TCP:
            return "no reply to SSH"
    elif failure and failure.port and layer is Layer.TCP:
        return f"connection refused; is sshd running on port {failure.port}?"
    return clean(reach.error) or f"no answer at {layer}"


def describe_recovery(metric: str, value: float | None, was: str, count: int, needed: int) -> str:
    """Explain why a problem lasts although its value has recovered. `was` is the text of the problem.

    For example: `back to 80 %, 1 of 5 times in a row (was: / is 96 % full)`. `value` is None if it is not to be shown.
    `count` good samples in a row were seen, of the `needed` ones. It is 0 while the value is still too close to the
    threshold to count as good.
    """
    recovery = "fine again" if value is None else f"back to {format_metric(metric, value)}"
    why = f"{count} of {needed} times in a row" if count else "still close to the threshold"
    return f"{recovery}, {why} (was: {was})"


def is_recovering(reason: Reason) -> bool:
    """Whether the latest observation no longer showed a confirmed problem. It is then too late to announce it."""
    return reason.phase is ReasonPhase.RECOVERING


def find_expiry(mute: Mute) -> float | None:
    """Return when a mute expires. That of a planned reboot does so early, once the node has booted."""
    if mute.kind is MuteKind.REBOOTING and mute.ended is not None and mute.until is not None:
        return min(mute.until, mute.ended + SETTLE_AFTER_BOOT)
    return mute.until


def describe_mute(mute: Mute, now: float | None = None, *, with_zone: bool = False) -> str:
    """Return a text such as `silenced until 14:30 by ada: new fans`, with the date if it is not that of `now`."""
    text = "in maintenance" if mute.kind is MuteKind.MAINTENANCE else mute.kind.value
    until = find_expiry(mute)
    if mute.kind is MuteKind.REBOOTING and mute.ended is not None and until is not None:
        text = "reboot cancelled, muted" if mute.is_cancelled else "just rebooted, muted"
    if until is not None:
        text += f" until {_format_time(until, now)}"
        if with_zone:
            text += time.strftime(" %Z", time.localtime(until))
    if mute.who:
        text += f" by {clean(mute.who)}"
    if mute.why:
        text += f": {clean(mute.why)}"
    if mute.is_scheduled and mute.ended is None and until is not None:
        due_at = until - REBOOT_TIMEOUT + _DUE_TOLERANCE
        text += f", due at {_format_time(due_at, now)}"
    return text


def _format_time(when: float, now: float | None) -> str:
    """Format a time of day, with its date unless that is the date of `now`. None stands for the current time."""
    then = time.localtime(when)
    today = time.localtime(now)
    is_today = (then.tm_year, then.tm_yday) == (today.tm_year, today.tm_yday)
    return time.strftime("%H:%M" if is_today else "%Y-%m-%d %H:%M", then)


def _pluralise(count: float, singular: str, plural: str) -> str:
    """Return a count with its noun: `1 package`, `2 packages`."""
    noun = singular if count == 1 else plural
    return f"{int(count)} {noun}"


def _join_names(names: Iterable[str]) -> str:
    """Return a short list such as `a, b, c and 2 more`."""
    cleaned = [clean(name, _MAX_NAME_LENGTH) for name in names if name]
    listed = ", ".join(cleaned[:_MAX_NAMES])
    omitted = len(cleaned) - _MAX_NAMES
    return f"{listed} and {omitted} more" if omitted > 0 else listed


def _format_seconds(value: float) -> str:
    """Format seconds in a unit that fits their size, from microseconds upwards."""
    magnitude = abs(value)
    if magnitude >= 60:
        sign = "-" if value < 0 else ""
        return sign + duration(magnitude)
    if magnitude >= 1:
        return f"{_format_number(value)} s"
    if magnitude * 1e3 >= 1:
        return f"{_format_number(value * 1e3)} ms"
    return f"{_format_number(value * 1e6)} µs"


def _format_number(value: float) -> str:
    """Format with at most three decimals: 96, 4.2, 0.25, 99.7."""
    if not math.isfinite(value):
        return str(value)
    if abs(value) >= 100:
        return f"{value:.0f}"
    text = f"{value:.1f}" if abs(value) >= 1 else f"{value:.3f}"
    return text.rstrip("0").rstrip(".")


def get_clock_error(parts: Mapping[str, Any]) -> float:
    """Return by how many seconds the measured offset of the node's clock may be wrong; 0 if that is unknown."""
    bound = getattr(parts.get("clock"), "error", None)
    if isinstance(bound, int | float) and math.isfinite(bound) and bound > 0:
        return float(bound)
    return 0.0
