"""The objects of a rule: its file systems, sensors, GPUs, units, disks, containers or checks. Each one is a problem of its own."""

from __future__ import annotations

import math
import re
from collections.abc import Callable, Container, Mapping
from typing import Any

from ...model import Reading, clean
from ...model.metrics import CHECK
from .messages import describe_violation

# Metric -> part of the sample, name attribute, value attribute. Read by attribute because `health` must not import `probes`.
_GAUGES: Mapping[str, tuple[str, str, str]] = {
    "disk": ("filesystems", "mount", "percent"),
    "disk.inodes": ("filesystems", "mount", "inodes_percent"),
    "temp": ("temperatures", "sensor", "celsius"),
    "gpu.temp": ("gpus", "name", "celsius"),
}
_LISTS = frozenset({"units.failed", "units.restarts", "mounts.state", "containers.failed", "gpu.state", CHECK})
"""Rules whose source lists every object that has a problem."""
OBJECT_RULES = frozenset({*_GAUGES, *_LISTS, "fs.readonly", "fs.errors", "raid.state", "smart.state"})


def read_objects(
    metric: str,
    value: float,
    parts: Mapping[str, Any],
    is_watched: Callable[[str], object],
    failing: Container[str] = (),
) -> Mapping[str, Reading]:
    """Return the readings of a measured metric by object. The object is '' if the sample names none. `failing` were bad when last measured."""
    readings: Mapping[str, Reading] | None = parts.get("readings", {}).get(metric)
    if metric in _GAUGES:
        readings = _read_gauge(metric, parts) or None
    elif metric == "units.failed":
        readings = _read_units(value, parts, is_watched, failing) or None
    return {"": Reading(value)} if readings is None else readings


def _read_units(
    value: float, parts: Mapping[str, Any], is_watched: Callable[[str], object], failing: Container[str]
) -> dict[str, Reading]:
    texts = {name: "has failed" for name, _ in _list_items(parts, "units", "name")}
    part = parts.get("unfinished")
    unfinished = part if isinstance(part, tuple) else ()
    held = dict.fromkeys(parts.get("awaited_units", ()), "has failed, and has not succeeded since the reboot")
    held |= dict.fromkeys(unfinished, "has failed and is running again")
    held = {name: text for name, text in held.items() if name in failing and name not in texts}
    texts |= held
    count = value + len(held) - sum(not is_watched(name) for name in texts)  # the thresholds count units
    return {name: Reading(count, f"{name} {text}") for name, text in texts.items()}


def _list_items(parts: Mapping[str, Any], part: str, attribute: str) -> list[tuple[str, Any]]:
    value = parts.get(part)
    items = value if isinstance(value, tuple) else ()
    return [(clean(name, 256), item) for item in items if isinstance(name := getattr(item, attribute, None), str)]


def _read_gauge(metric: str, parts: Mapping[str, Any]) -> dict[str, Reading]:
    part, name_of, value_of = _GAUGES[metric]
    readings: dict[str, Reading] = {}
    for index, (name, item) in enumerate(_list_items(parts, part, name_of)):
        value = getattr(item, value_of, None)
        # Read-only images are normally full; the metric ignores them too.
        if not isinstance(value, int | float) or not math.isfinite(value) or getattr(item, "read_only", False):
            continue
        key, shown = (str(index), f"GPU {index} ({name})") if part == "gpus" else (name, name)
        if key not in readings or value > readings[key].value:  # the sensors of equal disks share a name
            readings[key] = Reading(value, describe_violation(metric, value, shown))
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


def find_stored_objects(rule: str, text: str) -> list[str]:
    """Return the objects of a stored problem that names them only in its text; [''] if there are none."""
    if "(was: " in text:
        text = text.partition("(was: ")[2].removesuffix(")")
    if rule not in _STORED_NAMES or not (match := re.match(_STORED_NAMES[rule], text)):
        return [""]
    others = re.sub(r"^ \(also (.*)\)$", r"\1", text[match.end() :])
    names = filter(None, [match[1], *re.sub(r" and \d+ more$", "", others).split(", ")])
    return [re.sub(r"^GPU (\d+) .*", r"\1", name) for name in names]
