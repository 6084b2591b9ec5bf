"""Output of `check` for node_exporter's textfile collector (Prometheus text format 0.0.4), without prometheus_client.

The collector rejects timestamps, so the time of the run is a gauge.
"""

from __future__ import annotations

from functools import cache

from ...monitor.health import CheckReport
from ...servers.exporter.families import Labels, build_families, metric_name

__all__ = ["metric_name", "render"]


def render(report: CheckReport) -> str:
    """Return the report's metrics. A family is one metric with all its samples, and gets a HELP and a TYPE line."""
    format_labels = cache(_format_labels)  # some 60 families repeat each node's labels
    lines = []
    for family in build_families(report):
        if not family.samples:
            continue
        name = family.name
        lines.append(f"# HELP {name} {_escape_help(family.text)}\n# TYPE {name} gauge\n")
        lines += [
            f"{name}{format_labels(labels)} {_format_number(value)}\n" for labels, value in family.samples.items()
        ]
    return "".join(lines)


def _format_labels(labels: Labels) -> str:
    """Return `{node="web1",mount="/"}`, or "" if there are no labels."""
    if not labels:
        return ""
    pairs = [f'{key}="{_escape_label(text)}"' for key, text in labels]
    return "{" + ",".join(pairs) + "}"


def _escape_help(text: str) -> str:
    return text.replace("\\", "\\\\").replace("\n", "\\n")


def _escape_label(text: str) -> str:
    return text.replace("\\", "\\\\").replace('"', '\\"').replace("\n", "\\n")


def _format_number(value: float) -> str:
    """Format a value. A whole number gets no `.0`, unless it is huge."""
    return str(int(value)) if value.is_integer() and abs(value) < 1e15 else repr(value)
