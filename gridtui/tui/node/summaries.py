"""The single lines that stand for the minor panels of a node's page, until one is opened or has a problem.

Each function returns plain text. An empty text means that the panel's first row serves as its line.
"""

from __future__ import annotations

import math
from collections.abc import Mapping

from ...model import NOTHING, State
from ...model import size as in_bytes
from ...model.metrics import CHECK
from ..fleet.columns import format_system
from ..fleet.usage import Usage, judge_usage
from ..kit import text
from .panel_text import PanelData, list_items, probe_value
from .system_panels import list_unsupported

_PRESSURES = {"cpu": "psi.cpu", "memory": "psi.mem", "I/O": "psi.io"}


def find_usage(data: PanelData) -> Usage:
    """Return who works on the node."""
    uses = data.uses.value if data.uses else None
    return judge_usage(data.status, uses)


def summarise_users(data: PanelData) -> str:
    return ", ".join(find_usage(data).users)


def summarise_jobs(data: PanelData) -> str:
    """Return a text such as `12 train, 13.4 render`. If the node takes no new jobs, the text begins with that."""
    jobs = ", ".join(f"{job.id} {job.name}" for job in data.jobs)
    closure = data.availability.closed(data.now) if data.availability else ""
    if not closure:
        return jobs
    return f"no new jobs ({closure}); {jobs}" if jobs else f"no new jobs ({closure})"


def summarise_units(data: PanelData) -> str:
    return ", ".join(unit.name for unit in list_items(data.status, "units"))


def summarise_containers(data: PanelData) -> str:
    listing = data.containers.value if data.containers else None
    if not listing or not listing.found:
        return ""
    running_count = sum(container.running for container in listing.found)
    return f"{running_count} of {len(listing.found)} running"


def summarise_filesystems(data: PanelData) -> str:
    """Return a text such as `/data 68%, / 31%`, the fullest first."""
    filesystems = sorted(list_items(data.status, "filesystems"), key=lambda filesystem: -filesystem.percent)
    return ", ".join(f"{filesystem.mount} {text.percent(filesystem.percent)}" for filesystem in filesystems)


def summarise_pools(data: PanelData) -> str:
    pools = sorted(list_items(data.status, "pool_details"), key=lambda pool: -(pool.percent or 0))
    return ", ".join(f"{pool.name} {text.percent(pool.percent)}" for pool in pools)


def summarise_checks(data: PanelData) -> str:
    """Return a text such as `4 of 5 pass`."""
    readings = probe_value(data.status, "readings") or {}
    results = [reading.value for reading in readings.get(CHECK, {}).values()]
    summary = f"{results.count(State.OK)} of {len(results)} pass"
    waiting = sum(math.isnan(result) for result in results)
    return f"{summary}, {waiting} not run yet" if waiting else summary


def summarise_cores(data: PanelData) -> str:
    metrics = _get_metrics(data)
    if "load" not in metrics:
        return ""
    summary = "load " + text.number(metrics["load"])
    if "cpu.core" in metrics:
        summary += ", busiest core " + text.percent(metrics["cpu.core"])
    return summary


def summarise_memory(data: PanelData) -> str:
    metrics = _get_metrics(data)
    if "mem.free" not in metrics or "mem.total" not in metrics:
        return ""
    summary = f"{in_bytes(metrics['mem.free'])} free of {in_bytes(metrics['mem.total'])}"
    if "swap" in metrics:
        summary += ", swap " + text.percent(metrics["swap"])
    return summary


def summarise_pressure(data: PanelData) -> str:
    metrics = _get_metrics(data)
    return ", ".join(f"{name} {text.percent(metrics[key])}" for name, key in _PRESSURES.items() if key in metrics)


def summarise_network(data: PanelData) -> str:
    return _format_rates(data, {"received": "net.rx", "sent": "net.tx"})


def summarise_disks(data: PanelData) -> str:
    return _format_rates(data, {"read": "disk.read", "written": "disk.write"})


def summarise_facts(data: PanelData) -> str:
    facts = data.status.facts
    if facts is None:
        return ""
    return ", ".join(fact for fact in (format_system(data.status), facts.product, facts.cpu_model) if fact)


def summarise_inventory(data: PanelData) -> str:
    groups = data.status.node.groups
    return "groups " + ", ".join(groups) if groups else ""


def summarise_unsupported(data: PanelData) -> str:
    return ", ".join(list_unsupported(data.status))


def _get_metrics(data: PanelData) -> Mapping[str, float]:
    return data.status.sample.metrics if data.status.sample else NOTHING


def _format_rates(data: PanelData, names: Mapping[str, str]) -> str:
    """Return a text such as `2.6M/s received, 4.5M/s sent`. `names` has the metric for each word."""
    metrics = _get_metrics(data)
    return ", ".join(f"{text.amount(metrics[name])}/s {word}" for word, name in names.items() if name in metrics)
