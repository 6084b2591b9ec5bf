"""The objects of a rule: its file systems, pools, sensors, GPUs, units, disks, containers or checks.

Each object is a problem of its own, and has its own *reading*: a value, and a text that says what is wrong. The
readings come from `parts`, the detailed results of a sample by probe (`Sample.parts`).
"""

from __future__ import annotations

import math
import re
from collections.abc import Callable, Container, Mapping
from typing import Any, NamedTuple

from ...model import Reading, clean
from ...model.metrics import CHECK, DRIFT
from .messages import describe_upgraded_units, describe_violation


class _Gauge(NamedTuple):
    """Where a sample has one metric's value for each object: in these attributes of the items of one part.

    They are read by name, because `health` must not import `probes`.
    """

    part: str
    name_attribute: str
    value_attribute: str


_GAUGES: Mapping[str, _Gauge] = {
    "disk": _Gauge("filesystems", "mount", "percent"),
    "disk.inodes": _Gauge("filesystems", "mount", "inodes_percent"),
    "pool": _Gauge("pool_details", "name", "percent"),
    "pool.meta": _Gauge("pool_details", "name", "metadata_percent"),
    "temp": _Gauge("temperatures", "sensor", "celsius"),
    "gpu.temp": _Gauge("gpus", "name", "celsius"),
}
_UNIT_RULES = ("units.failed", "units.restarts", "packages.broken")
_LISTS = frozenset({*_UNIT_RULES, "mounts.state", "containers.failed", "gpu.state", CHECK, DRIFT})
"""Rules whose source lists every object that has a problem."""
OBJECT_RULES = frozenset({*_GAUGES, *_LISTS, "fs.readonly", "fs.errors", "raid.state", "pool.state", "smart.state"})
"""All rules that have objects."""
_MAX_NAME_LENGTH = 256


def read_objects(
    metric: str,
    value: float,
    parts: Mapping[str, Any],
    is_watched: Callable[[str], object],
    failing: Container[str] = (),
) -> Mapping[str, Reading]:
    """Return the readings of a measured metric by object. If the sample names no objects, the only one is ''.

    `value` is the metric's value for the whole node. `is_watched` says whether an object has thresholds. `failing` are
    the objects that were bad when they were last measured.
    """
    if metric in _GAUGES:
        return _read_gauge(metric, parts) or {"": Reading(value)}
    if metric == "units.failed":
        return _read_units(value, parts, is_watched, failing) or {"": Reading(value)}
    if metric == "packages.broken":
        return _read_packages(value, parts.get("packages"))
    if metric == DRIFT:  # each regression of a security report is an object, named by its description
        regressions = [clean(line, _MAX_NAME_LENGTH) for line in parts.get("posture", ())]
        by_regression = {name: Reading(value, f"posture got worse: {name}") for name in regressions}
        return by_regression or {"": Reading(value)}

    # The other rules get finished readings with the sample. An empty mapping of them is returned as it is.
    readings: Mapping[str, Reading] | None = parts.get("readings", {}).get(metric)
    return {"": Reading(value)} if readings is None else readings


def _read_units(
    failed_count: float, parts: Mapping[str, Any], is_watched: Callable[[str], object], failing: Container[str]
) -> dict[str, Reading]:
    """Return a reading for each failed systemd unit. Each value is the number of watched units that have failed.

    `failed_count` is the number of units that systemd lists as failed. `read_objects` explains the other arguments.
    """
    failed = {name: "has failed" for name, _ in _list_items(parts, "units", "name")}

    # systemd stops listing a failed unit after a reboot, and while the unit runs again. Such a unit is *unproven*. If
    # it had a problem before, that lasts until it has succeeded.
    failed_before_reboot = parts.get("awaited_units", ())
    unproven = dict.fromkeys(failed_before_reboot, "has failed, and has not succeeded since the reboot")
    running = parts.get("unfinished")  # the units whose current run has no result yet
    if isinstance(running, tuple):  # anything else means that they were not measured
        unproven |= dict.fromkeys(running, "has failed and is running again")
    still_failing = {name: text for name, text in unproven.items() if name in failing and name not in failed}

    texts = failed | still_failing
    ignored_count = sum(not is_watched(name) for name in texts)
    # Every unit gets the total as its value, because the rule's thresholds are numbers of failed units.
    count = failed_count + len(still_failing) - ignored_count
    return {name: Reading(count, f"{name} {text}") for name, text in texts.items()}


def _read_packages(value: float, packages: object) -> dict[str, Reading]:
    """Return a reading for each unit that an upgrade has harmed. That of the packages themselves has the name ''."""
    readings = {unit: Reading(value, text) for unit, text in describe_upgraded_units(packages).items()}
    has_own_problem = getattr(packages, "broken", None) or getattr(packages, "has_failed_upgrade", False)
    if has_own_problem or not readings:
        readings[""] = Reading(value)
    return readings


def _list_items(parts: Mapping[str, Any], part: str, name_attribute: str) -> list[tuple[str, Any]]:
    """Return each item in one part of a sample with its name, as `(name, item)`; nothing if it was not measured."""
    items = parts.get(part)
    if not isinstance(items, tuple):
        return []
    named_items = []
    for item in items:
        name = getattr(item, name_attribute, None)
        if isinstance(name, str):
            named_items.append((clean(name, _MAX_NAME_LENGTH), item))
    return named_items


def _read_gauge(metric: str, parts: Mapping[str, Any]) -> dict[str, Reading]:
    """Return a reading for each file system, pool, sensor or GPU, for one of the metrics in `_GAUGES`."""
    gauge = _GAUGES[metric]
    readings: dict[str, Reading] = {}
    for index, (name, item) in enumerate(_list_items(parts, gauge.part, gauge.name_attribute)):
        value = getattr(item, gauge.value_attribute, None)
        if not isinstance(value, int | float) or not math.isfinite(value):
            continue
        if getattr(item, "read_only", False):
            continue  # read-only images are normally full; the metric ignores them too

        if gauge.part == "gpus":
            key = str(index)  # cards of the same model share a name
            title = f"GPU {index} ({name})"
        else:
            key = name
            title = getattr(item, "title", name)  # a pool has one
        if key not in readings or value > readings[key].value:  # the sensors of equal disks share a name
            readings[key] = Reading(value, describe_violation(metric, value, title))
    return readings


def is_fine_when_absent(metric: str, name: str) -> bool:
    """Whether an object that the source no longer lists has no problem. Otherwise, it is just not measured."""
    return metric in _LISTS or name.startswith(("/media/", "/run/media/"))  # unplugging is normal


_STORED_NAMES = {
    "disk": r"(/.*?) is [\d.]+ % full",
    "disk.inodes": r"(/.*?) has [\d.]+ % of its inodes in use",
    "temp": r"(?!hottest sensor)(.+?) is at [\d.]+ °C",
    "gpu.temp": r"(GPU \d.*?) is at [\d.]+ °C",
    "units.failed": r"\d+ failed units?: ()",
}
"""By rule: how earlier releases began the text of a problem. The group is the first object; units have none there."""


def find_stored_objects(rule: str, text: str) -> list[str]:
    """Return the objects of a problem that an earlier release has stored, which names them only in its text.

    `/ is 96 % full (also /var, /home and 2 more)` gives `/`, `/var` and `/home`. `2 failed units: a, b` gives `a` and
    `b`. For any other text the result is [''], which stands for the whole node.
    """
    if "(was: " in text:  # as in `not measured now (was: / is 96 % full)`
        _, _, old_text = text.partition("(was: ")
        text = old_text.removesuffix(")")
    match = re.match(_STORED_NAMES[rule], text) if rule in _STORED_NAMES else None
    if not match:
        return [""]

    first_name = match[1]
    other_names = text[match.end() :]
    other_names = re.sub(r"^ \(also (.*)\)$", r"\1", other_names)  # ` (also a, b)` becomes `a, b`
    other_names = re.sub(r" and \d+ more$", "", other_names)
    names = [first_name, *other_names.split(", ")]
    return [re.sub(r"^GPU (\d+) .*", r"\1", name) for name in names if name]  # `GPU 0 (A100)` becomes `0`
