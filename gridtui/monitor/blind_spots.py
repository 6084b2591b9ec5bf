"""Blind spots: what a rule should watch on a node, but cannot see. They raise no alert.

An example is a disk that only root may query. Each blind spot has a text, and a *fix* that tells the user what to do.
`parts` are the detailed results of a sample, by probe.
"""

from __future__ import annotations

import json
import shlex
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from typing import Any

from ..model import NOTHING, Obstacle, Unsupported, join_key
from .health import CheckReport, Rules
from .health.report import BlindSpot

PLAYBOOK = "gridtui playbook run visibility -K -w "
"""The fix that lets the login see more. The names of the nodes must still be appended."""
FIND_HANG = "look for a hanging device or mount in `sudo dmesg` on the node"
_CHECK_SYSTEMD = "make `systemctl --failed` work for the login; it needs the service dbus"
_PROBES = {
    "filesystems": ("file systems", ("disk", "disk.inodes", "fs.readonly", "mounts.state")),
    "faults": ("RAID and file system errors", ("raid.state", "fs.errors", "fs.readonly")),
    "pools": ("pools", ("pool", "pool.meta", "pool.state")),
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
    """Return the fix that turns a rule off for the object `name`, or for all objects if that is ''."""
    quoted_key = json.dumps(join_key(rule, name), ensure_ascii=False)
    return f"add `{quoted_key}: off` to gridtui_thresholds"


def find_failed_probes(parts: Mapping[str, Any], failed: frozenset[str], rules: Rules) -> Iterator[BlindSpot]:
    """Yield a blind spot for each probe that has failed, and that a rule depends on.

    `failed` has the probes that ran out of time on the node, and `nvidia-smi` if a GPU lacks that program.
    """
    for probe, (subject, rule_names) in _PROBES.items():
        failure = _explain_failure(probe, parts.get(probe), failed)
        if failure is None:
            continue
        why, fix = failure
        active_rules = [name for name in rule_names if rules.find(name, "")]  # "": for no particular object
        if active_rules:
            rule = active_rules[0]
            text = f"{subject} are not watched: {why}"
            yield BlindSpot(rule, object="", text=text, fix=fix or suggest_ignoring(rule, ""))


def _explain_failure(probe: str, part: object, failed: frozenset[str]) -> tuple[str, str] | None:
    """Return why a probe has failed, and the fix ('' if none is known).

    `part` is the probe's result, and `failed` is as in `find_failed_probes`. Return None if the probe has worked, or
    has nothing to measure on this node and so hides nothing.
    """
    result = part if isinstance(part, Unsupported) else Unsupported()  # the default has no obstacle
    if result.obstacle is Obstacle.SKIPPED or probe in failed:
        return "reading them hangs", FIND_HANG
    if result.obstacle is Obstacle.SYSTEMCTL_FAILED:
        return result.why, _CHECK_SYSTEMD
    if probe == "gpus" and "nvidia-smi" in failed:
        return "nvidia-smi is missing", "install the nvidia-smi of the node's driver"
    if result.obstacle is Obstacle.MALFORMED:
        return result.why, ""
    return None


def select_spots(spots: Iterable[BlindSpot], node: str, rules: Rules) -> tuple[BlindSpot, ...]:
    """Return the blind spots whose rule is on, with the fix `PLAYBOOK` completed for this node."""
    playbook_fix = PLAYBOOK + shlex.quote(node)
    if not rules.sudo:  # the settings forbid gridtui to use sudo, so the playbook would not help
        playbook_fix = "remove `posture.sudo = false` from the settings"

    selected = []
    for spot in spots:
        if not rules.find(spot.rule, spot.object):
            continue
        if spot.fix == PLAYBOOK:
            spot = spot._replace(fix=playbook_fix)
        selected.append(spot)
    return tuple(selected)


def diagnose(
    report: CheckReport, fold: Callable[[Iterable[str]], str], of_monitor: Mapping[str, Sequence[BlindSpot]] = NOTHING
) -> Iterator[tuple[bool, str, str]]:
    """Yield the findings of `gridtui doctor` about blind spots: whether all is well, a text and a fix.

    Nodes with the same blind spot share one finding, and `fold` shortens their names, as in `web[1-3]`. `of_monitor`
    has the blind spots of the background monitor, by node.
    """
    nodes_by_finding: dict[tuple[str, str], list[str]] = {}  # by text and fix
    for node in report.nodes:
        monitor_spots = [
            spot._replace(text=f"for the background monitor, {spot.text}")
            for spot in of_monitor.get(node.name, ())
            if spot not in node.blind_spots
        ]
        for spot in (*node.blind_spots, *monitor_spots):
            fix = PLAYBOOK if spot.fix.startswith(PLAYBOOK) else spot.fix  # without the name of this one node
            nodes_by_finding.setdefault((spot.text, fix), []).append(node.name)
        if not node.up:
            text = "not checked"
            fix = "gridtui check"
            nodes_by_finding.setdefault((text, fix), []).append(node.name)

    if not nodes_by_finding:
        yield True, "none", ""
    for (text, fix), names in nodes_by_finding.items():
        folded_names = fold(names)
        if fix == PLAYBOOK:
            fix += shlex.quote(folded_names)
        yield False, f"{folded_names}: {text}", fix
