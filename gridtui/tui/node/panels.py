"""The list of panels on the node screen.

A probe measures one part of a node's sample, such as `cpu` or `gpus`. An unsupported probe has no panel, and is listed
with its reason under "Not on this node". Unknown values are never drawn as zero.

A row holds (text, role) pairs, and the theme turns a role into a colour.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace

from ..jobs.text import format_node_jobs
from ..kit import text
from . import processes, resource_panels, summaries, system_panels
from .gpu_lines import format_gpu, list_gpus
from .panel_text import PanelData, PanelRow, PanelSpec, dim, sample_key, status_rows
from .pool_panel import pool_rows
from .problems import problem_rows
from .resource_panels import (
    format_connection,
    format_disks,
    format_gpus,
    format_memory,
    format_network,
    format_pressure,
    format_temperatures,
)
from .system_panels import format_facts, format_inventory, format_unsupported, is_measured, journal_rows


def _if_measured(
    probe: str, build_rows: Callable[[PanelData, int], list[PanelRow]]
) -> Callable[[PanelData, int], list[PanelRow]]:
    """Wrap a panel's `build_rows`, so that the panel is hidden unless `probe` has a value, and dim if that is old."""

    def build_if_measured(data: PanelData, width: int) -> list[PanelRow]:
        if not is_measured(data.status, probe):
            return []
        return _dim_if_stale(data, build_rows(data, width))

    return build_if_measured


def _dim_if_stale(data: PanelData, rows: list[PanelRow]) -> list[PanelRow]:
    if not data.is_stale:
        return rows
    return [replace(row, parts=dim(row.parts)) for row in rows]


def _cores_rows(data: PanelData, width: int) -> list[PanelRow]:
    """Return the rows of the CPU panel. Before the first sample, it is the one panel that says "not measured yet"."""
    if data.status.sample is not None and not is_measured(data.status, "cpu"):
        return []
    return _dim_if_stale(data, resource_panels.cpu_rows(data, width))


def _connection_rows(data: PanelData, width: int) -> list[PanelRow]:
    """Return the rows about the connection. The overview gets only one line, because the page is about the node."""
    trips = data.status.trips
    if data.expanded or trips.avg is None:  # without a reply to a ping, there is nothing to sum up
        return [PanelRow(line) for line in format_connection(data.status, width)]

    round_trip = f"{text.seconds(trips.avg)} ± {text.seconds(trips.jitter)}"
    loss = f", {text.percent(trips.loss)} lost" if trips.loss else ""
    return [PanelRow((("round trip ", "text"), (round_trip, "text"), (loss, "warning")))]


def _jobs_rows(data: PanelData, width: int) -> list[PanelRow]:
    return [PanelRow(line) for line in format_node_jobs(data.jobs, data.availability, data.now, width)]


def _gpu_rows(data: PanelData, width: int) -> list[PanelRow]:
    """Return the rows about the GPUs: one for each in the overview, and all details in the expanded panel."""
    if data.expanded:
        return [PanelRow(line) for line in format_gpus(data.status, width)]
    return [PanelRow(format_gpu(card, width)) for card in list_gpus(data.status)]


def _problems_key(data: PanelData) -> object:
    verdict = data.status.verdict
    if not verdict.reasons:
        return verdict
    return verdict, data.explanations, data.keys, int(data.now)


# Each panel has a name, a title, a function for its rows, and one for its cache key. A key contains the second or the
# day if the panel's text depends on it.
PROBLEMS = PanelSpec("why", "Problems", problem_rows, _problems_key)
PROCESSES = PanelSpec(
    "processes",
    "Processes",
    processes.process_rows,
    lambda data: (data.processes, data.order, data.tree, data.shift, data.has_old_processes),
    show_count=True,
    header=processes.process_titles,
)
GPUS = PanelSpec("gpus", "GPUs", _if_measured("gpus", _gpu_rows), sample_key, plot="gpu")

MINOR_PANELS: tuple[PanelSpec, ...] = (
    PanelSpec(
        "users",
        "Users",
        _if_measured("users", system_panels.users_rows),
        lambda data: (sample_key(data), data.uses),
        summaries.summarise_users,
    ),
    PanelSpec(
        "jobs",
        "Jobs",
        _jobs_rows,
        lambda data: (data.jobs, data.availability, int(data.now) if data.jobs else 0),
        summaries.summarise_jobs,
    ),
    PanelSpec(
        "units",
        "Failed units",
        _if_measured("units", system_panels.units_rows),
        sample_key,
        summaries.summarise_units,
        rules=("units.",),
    ),
    PanelSpec(
        "checks",
        "Checks",
        _if_measured("readings", status_rows(system_panels.format_checks)),
        sample_key,
        summaries.summarise_checks,
        rules=("check",),
    ),
    PanelSpec(
        "filesystems",
        "File systems",
        _if_measured("filesystems", resource_panels.filesystem_rows),
        sample_key,
        summaries.summarise_filesystems,
        rules=("disk", "fs."),
        plot="filesystems",
        show_count=True,
    ),
    PanelSpec(
        "pools",
        "Pools",
        _if_measured("pool_details", pool_rows),
        lambda data: (sample_key(data), data.status.verdict),
        summaries.summarise_pools,
        rules=("pool", "raid."),
        plot="pools",
    ),
    PanelSpec("reboot", "Reboot", _if_measured("reboot", status_rows(system_panels.format_reboot)), sample_key),
    PanelSpec("blind", "Blind spots", status_rows(system_panels.format_blind_spots), sample_key),
    PanelSpec("cpu", "Cores", _cores_rows, sample_key, summaries.summarise_cores, rules=("cpu", "load"), plot="load"),
    PanelSpec(
        "memory",
        "Memory and swap",
        _if_measured("memory", status_rows(format_memory)),
        sample_key,
        summaries.summarise_memory,
        rules=("mem", "swap"),
        plot="mem",
    ),
    PanelSpec(
        "network",
        "Network",
        _if_measured("network", status_rows(format_network)),
        sample_key,
        summaries.summarise_network,
        rules=("net.",),
        plot="net",
    ),
    PanelSpec(
        "disks",
        "Disk I/O",
        _if_measured("disks", status_rows(format_disks)),
        sample_key,
        summaries.summarise_disks,
        plot="disk",
    ),
    PanelSpec(
        "pressure",
        "Pressure",
        _if_measured("pressure", status_rows(format_pressure)),
        sample_key,
        summaries.summarise_pressure,
        rules=("psi.",),
    ),
    PanelSpec(
        "temperatures",
        "Temperatures",
        _if_measured("temperatures", status_rows(format_temperatures)),
        sample_key,
        rules=("temp",),
    ),
    PanelSpec(
        "containers",
        "Containers",
        system_panels.containers_rows,
        lambda data: data.containers,
        summaries.summarise_containers,
        show_count=True,
    ),
    PanelSpec(
        "reach", "Connection", _connection_rows, lambda data: (data.status.sample, data.status.trips), plot="rtt"
    ),
    PanelSpec("facts", "Facts", status_rows(format_facts), lambda data: data.status.facts, summaries.summarise_facts),
    PanelSpec(
        "inventory",
        "Inventory",
        status_rows(format_inventory),
        lambda data: data.status.node,
        summaries.summarise_inventory,
    ),
    PanelSpec(
        "absent", "Not on this node", status_rows(format_unsupported), sample_key, summaries.summarise_unsupported
    ),
    PanelSpec(
        "events",
        "Events",
        system_panels.events_rows,
        lambda data: (data.events, int(data.now) // 86400),
        show_count=True,
    ),
)
"""The panels that take one line each, until they have a problem or the user opens them."""
PANELS = (PROBLEMS, PROCESSES, GPUS, *MINOR_PANELS)


def _journal_rows(data: PanelData, width: int) -> list[PanelRow]:
    """Return the rows of the open journal, or the message of its query, such as an error."""
    result = data.journal
    if result is None:
        return []
    if result.message:
        return [PanelRow(((result.message, result.role),))]
    return journal_rows(result.value, width)


JOURNAL = PanelSpec("journal", "Journal", _journal_rows, lambda data: (data.unit, data.journal))
"""The panel that Enter opens on a failed unit. It is always expanded."""
