"""Give one alert for a full storage pool, and not a further one for each file system in it.

An object of a rule, such as a mount point, is *covered* if another alert speaks for it. `parts` are the detailed
results of a sample. Their pools are those of probes/pools.py, which this package must not import.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from .rules import DEFAULT_RULES, Rules

_TOLERANCE = 1.0
"""Percent by which a dataset may look fuller than its pool, because the two are measured at different moments."""


def list_covered(metric: str, parts: Mapping[str, Any], rules: Rules) -> list[str]:
    """Return the covered objects of a metric. Thresholds that the user has set for them still apply."""
    pools = parts.get("pool_details", ())
    if metric == "pool":
        # For btrfs, the rule `disk` sees the same figures.
        return [pool.name for pool in pools if pool.kind == "btrfs" and _has_default_limits(pool.name, rules)]
    if metric not in ("disk", "disk.inodes"):  # ZFS derives the free inodes from the free space
        return []

    general_rule = rules.metrics.get(metric)
    points = [point for pool in pools if pool.kind == "zfs" for point in _list_covered_datasets(pool, parts, rules)]
    return [point for point in points if rules.find(metric, point) is general_rule]


def _has_default_limits(name: str, rules: Rules) -> bool:
    rule = rules.find("pool", name)
    default = DEFAULT_RULES["pool"]
    return rule is not None and (rule.warn, rule.crit) == (default.warn, default.crit)


def _list_covered_datasets(pool: Any, parts: Mapping[str, Any], rules: Rules) -> list[str]:
    """Return the mount points of a ZFS pool for which its own alert speaks, or may do so once it is measured."""
    rule = rules.find("pool", pool.name)
    if rule is None or not pool.mounts:
        return []
    if pool.percent is None:
        return list(pool.mounts) if parts.get("pending") else []
    if not any(limit and limit.alerts(pool.percent) for limit in (rule.warn, rule.crit)):
        return []
    # A dataset can be fuller than its pool only through a quota, which is a problem of its own.
    return [
        system.mount
        for system in parts["filesystems"]
        if system.mount in pool.mounts and system.percent <= pool.percent + _TOLERANCE
    ]
