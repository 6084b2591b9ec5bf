"""The list of panels on the node screen.

An unsupported probe has no panel and is listed with its reason under "Not on this node". Unknown values are never drawn as zero.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace

from ..jobs.text import format_node_jobs
from ..kit import text
from . import processes, resource_panels, system_panels
from .panel_text import PanelData, PanelRow, PanelSpec, dim, sample_key, status_rows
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
    name: str, rows: Callable[[PanelData, int], list[PanelRow]]
) -> Callable[[PanelData, int], list[PanelRow]]:
    """The rows of a panel that is hidden unless the probe `name` has a value."""
    return lambda data, width: _dim_if_stale(data, rows(data, width)) if is_measured(data.status, name) else []


def _dim_if_stale(data: PanelData, rows: list[PanelRow]) -> list[PanelRow]:
    return [replace(row, parts=dim(row.parts)) for row in rows] if data.is_stale else rows


def _cores_rows(data: PanelData, width: int) -> list[PanelRow]:
    # Only this panel shows "not measured yet".
    return (
        _dim_if_stale(data, resource_panels.cpu_rows(data, width))
        if data.status.sample is None or is_measured(data.status, "cpu")
        else []
    )


def _connection_rows(data: PanelData, width: int) -> list[PanelRow]:
    """The overview has one line, because the page is about the node."""
    trips = data.status.trips
    if data.expanded or trips.avg is None:
        return [PanelRow(line) for line in format_connection(data.status, width)]
    loss = (f", {text.percent(trips.loss)} lost" if trips.loss else "", "warning")
    return [PanelRow(((f"{text.seconds(trips.avg)} ± {text.seconds(trips.jitter)}", "text"), loss))]


def _jobs_rows(data: PanelData, width: int) -> list[PanelRow]:
    return [PanelRow(line) for line in format_node_jobs(data.jobs, data.availability, data.now, width)]


PANELS: tuple[PanelSpec, ...] = (
    PanelSpec(
        "why",
        "Problems",
        system_panels.problem_rows,
        lambda view: (view.explanations, view.status.verdict, int(view.now) if view.status.verdict.reasons else 0),
        max_lines=16,
    ),
    PanelSpec("blind", "Blind spots", status_rows(system_panels.format_blind_spots), sample_key, max_lines=6),
    PanelSpec("cpu", "Cores", _cores_rows, sample_key, max_lines=24),
    PanelSpec("memory", "Memory and swap", _if_measured("memory", status_rows(format_memory)), sample_key),
    PanelSpec("pressure", "Pressure", _if_measured("pressure", status_rows(format_pressure)), sample_key),
    PanelSpec("network", "Interfaces", _if_measured("network", status_rows(format_network)), sample_key, max_lines=8),
    PanelSpec("disks", "Disks", _if_measured("disks", status_rows(format_disks)), sample_key, max_lines=8),
    PanelSpec(
        "filesystems",
        "File systems",
        _if_measured("filesystems", resource_panels.filesystem_rows),
        sample_key,
        show_count=True,
    ),
    PanelSpec("gpus", "GPUs", _if_measured("gpus", status_rows(format_gpus)), sample_key, max_lines=24),
    PanelSpec("units", "Failed units", _if_measured("units", system_panels.units_rows), sample_key, max_lines=8),
    PanelSpec(
        "jobs",
        "Jobs",
        _jobs_rows,
        lambda view: (view.jobs, view.availability, int(view.now) if view.jobs else 0),
        max_lines=5,
    ),
    PanelSpec(
        "processes",
        "Processes",
        processes.process_rows,
        lambda view: (view.processes, view.order, view.tree, view.shift, view.has_old_processes),
        max_lines=6,
        show_count=True,
        header=processes.process_titles,
        height=8,
    ),
    PanelSpec(
        "containers",
        "Containers",
        system_panels.containers_rows,
        lambda view: view.containers,
        max_lines=10,
        show_count=True,
    ),
    PanelSpec(
        "temperatures",
        "Temperatures",
        _if_measured("temperatures", status_rows(format_temperatures)),
        sample_key,
        max_lines=6,
    ),
    PanelSpec(
        "users",
        "Users",
        _if_measured("users", system_panels.users_rows),
        lambda view: (sample_key(view), view.uses),
        max_lines=8,
    ),
    PanelSpec("reach", "Connection", _connection_rows, lambda view: (view.status.sample, view.status.trips)),
    PanelSpec("facts", "Facts", status_rows(format_facts), lambda view: view.status.facts, max_lines=16),
    PanelSpec("inventory", "Inventory", status_rows(format_inventory), lambda view: view.status.node),
    PanelSpec("absent", "Not on this node", status_rows(format_unsupported), sample_key),
    PanelSpec(
        "events",
        "Events",
        system_panels.events_rows,
        lambda view: (view.events, int(view.now) // 86400),
        show_count=True,
    ),
)


def _journal_rows(data: PanelData, width: int) -> list[PanelRow]:
    result = data.journal
    if result is None:
        return []
    return [PanelRow(((result.message, result.role),))] if result.message else journal_rows(result.value, width)


JOURNAL = PanelSpec("journal", "Journal", _journal_rows, lambda view: (view.unit, view.journal))
"""Opened with Enter on a failed unit. Always expanded."""
