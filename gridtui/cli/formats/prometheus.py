"""Output of `check` for node_exporter's textfile collector (Prometheus text format 0.0.4), without prometheus_client.

The collector rejects timestamps, so the time of the run is a gauge.
"""

from __future__ import annotations

from collections.abc import Iterator

from ...exporter.families import MetricFamily, build_families, metric_name
from ...health import CheckReport

__all__ = ["metric_name", "render"]


def render(report: CheckReport) -> str:
    return "".join(
        f"{line}\n" for family in build_families(report) if family.samples for line in _format_family(family)
    )


def _format_family(family: MetricFamily) -> Iterator[str]:
    yield f"# HELP {family.name} {_escape_help(family.text)}"
    yield f"# TYPE {family.name} gauge"
    for labels, value in family.samples.items():
        pairs = ",".join(f'{key}="{_escape_label(text)}"' for key, text in labels)
        yield f"{family.name}{{{pairs}}} {_format_number(value)}" if pairs else f"{family.name} {_format_number(value)}"


def _escape_help(text: str) -> str:
    return text.replace("\\", "\\\\").replace("\n", "\\n")


def _escape_label(text: str) -> str:
    return text.replace("\\", "\\\\").replace('"', '\\"').replace("\n", "\\n")


def _format_number(value: float) -> str:
    return str(int(value)) if value == int(value) and abs(value) < 1e15 else repr(value)
