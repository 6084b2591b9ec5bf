"""Blind spots: what a rule should watch on a node, but cannot see. They raise no alert."""

from __future__ import annotations

import json
import shlex
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from typing import Any

from ..model import NOTHING, Obstacle, Unsupported, join_key
from .health import CheckReport, Rules
from .health.report import BlindSpot

PLAYBOOK = "gridtui playbook run visibility -K -w "
"""A fix that lacks only its nodes."""
FIND_HANG = "look for a hanging device or mount in `sudo dmesg` on the node"
_CHECK_SYSTEMD = "make `systemctl --failed` work for the login; it needs the service dbus"
_PROBES = {
    "filesystems": ("file systems", ("disk", "disk.inodes", "fs.readonly", "mounts.state")),
    "faults": ("RAID and file system errors", ("raid.state", "fs.errors", "fs.readonly")),
    "temperatures": ("temperatures", ("temp",)),
    "gpus": ("GPUs", ("gpu.state", "gpu.temp")),
    "units": ("failed units", ("units.failed",)),
    "restarts": ("restarting services", ("units.restarts",)),
    "oom": ("kills for memory", ("oom.kills",)),
    "ids": ("intrusions", ("ids.age",)),
    "queries": ("disks, containers and mounts", ("smart.state", "containers.failed", "mounts.state")),
}
"""What each probe watches, and for which rules."""


def suggest_ignoring(rule: str, name: str) -> str:
    return f"add `{json.dumps(join_key(rule, name), ensure_ascii=False)}: off` to gridtui_thresholds"


def find_failed_probes(parts: Mapping[str, Any], failed: frozenset[str], rules: Rules) -> Iterator[BlindSpot]:
    """`failed` is `Queries.failed`. A probe that has nothing to measure on this node hides nothing."""
    for probe, (subject, names) in _PROBES.items():
        part = parts.get(probe)
        result = part if isinstance(part, Unsupported) else Unsupported()
        why = result.why
        if result.obstacle is Obstacle.SKIPPED or probe in failed:
            why = "reading them hangs"
            fix = FIND_HANG
        elif result.obstacle is Obstacle.SYSTEMCTL_FAILED:
            fix = _CHECK_SYSTEMD
        elif probe == "gpus" and "nvidia-smi" in failed:
            why = "nvidia-smi is missing"
            fix = "install the nvidia-smi of the node's driver"
        elif result.obstacle is Obstacle.MALFORMED:
            fix = ""
        else:
            continue
        rule = next((name for name in names if rules.find(name, "")), None)
        if rule:
            yield BlindSpot(rule, "", f"{subject} are not watched: {why}", fix or suggest_ignoring(rule, ""))


def select_spots(spots: Iterable[BlindSpot], node: str, rules: Rules) -> tuple[BlindSpot, ...]:
    """Leave out those whose rule is off, and complete the fixes."""
    fix = PLAYBOOK + shlex.quote(node) if rules.sudo else "remove `posture.sudo = false` from the settings"
    return tuple(
        spot._replace(fix=fix) if spot.fix == PLAYBOOK else spot for spot in spots if rules.find(spot.rule, spot.object)
    )


def diagnose(
    report: CheckReport, fold: Callable[[Iterable[str]], str], of_monitor: Mapping[str, Sequence[BlindSpot]] = NOTHING
) -> Iterator[tuple[bool, str, str]]:
    """Yield the findings of `doctor`: whether all is well, a text and a fix. `of_monitor` has the background monitor's spots by node."""
    groups: dict[tuple[str, str], list[str]] = {}
    for node in report.nodes:
        others = [
            spot._replace(text=f"for the background monitor, {spot.text}")
            for spot in of_monitor.get(node.name, ())
            if spot not in node.blind_spots
        ]
        for spot in (*node.blind_spots, *others):
            fix = PLAYBOOK if spot.fix.startswith(PLAYBOOK) else spot.fix
            groups.setdefault((spot.text, fix), []).append(node.name)
        if not node.up:
            groups.setdefault(("not checked", "gridtui check"), []).append(node.name)
    for (text, fix), names in groups.items():
        yield False, f"{fold(names)}: {text}", fix + shlex.quote(fold(names)) if fix == PLAYBOOK else fix
    if not groups:
        yield True, "none", ""
