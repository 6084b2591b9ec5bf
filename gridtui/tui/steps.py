"""The next steps for a node's problems, which the key bar, the menu and the node's page offer.

A step is an action with a label that fits the problem, such as `restart backup`. A reason is one problem of a node. Its
`rule` says what is wrong, and its `object` where: on which file system, or in which unit.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import NamedTuple

from ..model import MuteKind, Reason, ReasonPhase, Status
from .actions import BY_NAME
from .kit import text

_MAX_UNIT_WIDTH = 20
_DISK_RULES = ("disk", "disk.free", "disk.inodes")
_UNIT_RULES = ("units.failed", "units.restarts", "packages.broken")
_CONTAINER_RULE = "containers.failed"
_ACTIONS_BY_SUBJECT: Mapping[str, str] = {
    **dict.fromkeys(("cpu", "load", "load5", "load15", "mem", "swap", "psi", "procs", "temp"), "processes"),
    **dict.fromkeys(("clock", "fs", "ids", "mounts", "oom", "pool", "power", "raid", "smart"), "logs"),
    **dict.fromkeys(("updates", "packages"), "updates"),
    **dict.fromkeys(("units", "containers"), "services"),
    "gpu": "gpus",
    "posture": "posture",
    "reboot": "reboot",
}
"""The action that shows more about a problem, by the first word of its rule."""
_UNDOABLE_MUTES = (MuteKind.ACKNOWLEDGED, MuteKind.SILENCED, MuteKind.MAINTENANCE)


class Step(NamedTuple):
    """An action that is worth taking next."""

    action: str
    label: str


def list_steps(status: Status) -> list[Step]:
    """Return the next steps for a node, each action once.

    Those for its worst problem come first. Muting follows, so that a narrow key bar has room for it.
    """
    reasons = status.verdict.reasons
    steps = list_problem_steps(reasons[0], status) if reasons else []
    steps += list_mute_steps(status)
    for reason in reasons[1:]:
        steps += list_problem_steps(reason, status)
    steps += _list_login_steps(status)
    steps += list_update_steps(status)

    steps_by_action: dict[str, Step] = {}
    for step in steps:
        steps_by_action.setdefault(step.action, step)
    return list(steps_by_action.values())


def list_problem_steps(reason: Reason, status: Status) -> list[Step]:
    """Return the steps that look into one problem, or repair it."""
    if not _can_log_in(status):
        return _list_login_steps(status)
    if reason.rule in _DISK_RULES:
        return [_name_step("du")]
    if _find_unit(reason):
        return _list_unit_steps(status)

    subject, _, _ = reason.rule.partition(".")
    action = _ACTIONS_BY_SUBJECT.get(subject)
    return [_name_step(action)] if action else []


def list_mute_steps(status: Status) -> list[Step]:
    """Return the step that mutes a node's alert, or that ends its mute."""
    mute = status.verdict.mute
    if status.verdict.alert:
        return [_name_step("mute")]
    if mute and mute.kind in _UNDOABLE_MUTES:
        return [Step("mute", "unmute")]
    return []


def list_update_steps(status: Status) -> list[Step]:
    """Return the steps for pending updates. These raise no alert unless the user has set a threshold."""
    if not status.sample or not _can_log_in(status):
        return []
    metrics = status.sample.metrics
    if metrics.get("updates.security"):
        return [_name_step("updates"), _name_step("install_security")]
    if metrics.get("updates"):
        return [_name_step("updates")]
    return []


def list_failed_units(status: Status) -> list[str]:
    """Return the units and containers that have a problem, the worst first. A container is `container:NAME`."""
    units = [_find_unit(reason) for reason in status.verdict.reasons]
    return list(dict.fromkeys(filter(None, units)))


def find_unit_problem(status: Status, unit: str) -> Reason | None:
    """Return the worst problem of a unit, or of a container that is named `container:NAME`."""
    return next((reason for reason in status.verdict.reasons if _find_unit(reason) == unit), None)


def choose_repair(status: Status, unit: str) -> str:
    """Return the verb that repairs a unit: `restart`, or `enable` if it runs but an upgrade has disabled it."""
    rules = {reason.rule for reason in status.verdict.reasons if reason.object == unit}
    packages = status.sample.parts.get("packages") if status.sample else None
    is_stopped = unit in (getattr(packages, "stopped_units", None) or ())
    is_disabled = unit in getattr(packages, "disabled_units", ())
    has_only_been_disabled = rules == {"packages.broken"} and is_disabled and not is_stopped
    return "enable" if has_only_been_disabled else "restart"


def explain_no_failed_unit(status: Status) -> str:
    """Say that there is nothing to restart, and what our login cannot see."""
    parts = status.sample.parts if status.sample else {}
    rules = (*_UNIT_RULES, _CONTAINER_RULE)
    blind_spots = [spot.text for spot in parts.get("blind_spots", ()) if spot.rule in rules]
    return "; ".join([f"no failed unit or container seen on {status.node.name}", *blind_spots])


def find_full_disk(status: Status) -> Reason | None:
    """Return the node's worst problem that is a lack of disk space or inodes."""
    for reason in status.verdict.reasons:
        if reason.rule in _DISK_RULES:
            return reason
    return None


def _name_step(action: str) -> Step:
    """Return a step with the usual label of its action."""
    return Step(action, BY_NAME[action].text)


def _can_log_in(status: Status) -> bool:
    return status.reach.up and not status.node.ping_only


def _list_login_steps(status: Status) -> list[Step]:
    if status.reach.needs_login:
        return [Step("retry", "log in")]
    if status.reach.failed is not None:
        return [Step("retry", "reconnect")]
    return []


def _find_unit(reason: Reason) -> str:
    """Return the unit or container that a problem is about, or "". One that runs again needs no restart."""
    if reason.phase is ReasonPhase.RECOVERING:
        return ""
    if reason.object and reason.rule == _CONTAINER_RULE:
        from ..monitor.probes.services import CONTAINER  # too slow for the first paint

        return CONTAINER + reason.object
    return reason.object if reason.rule in _UNIT_RULES else ""


def _list_unit_steps(status: Status) -> list[Step]:
    """Return the steps for the failed units. If there are several, the actions ask which one is meant."""
    unit, *other_units = list_failed_units(status)
    if other_units:
        return [Step("fix_unit", "restart…"), Step("why_failed", "log…")]
    short_name = unit.removesuffix(".service")
    shown_name = text.fit(short_name, _MAX_UNIT_WIDTH).rstrip()
    return [Step("fix_unit", f"{choose_repair(status, unit)} {shown_name}"), _name_step("why_failed")]
