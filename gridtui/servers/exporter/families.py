"""The names, labels and values of all Prometheus metrics, for `export` and `check --format prometheus`.

Values use base units and ratios, as the naming conventions require. Unknown values have no sample, so alerts on absence work.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass, field

from ...model import MuteKind, State
from ...model.metrics import CHECK, METRICS, Metric
from ...monitor.health import CheckReport, NodeReport

# Unit -> suffix and divisor. Dividing makes 91 % exactly 0.91.
_UNITS: Mapping[str, tuple[str, float]] = {
    "%": ("_ratio", 100.0),
    "B": ("_bytes", 1.0),
    "B/s": ("_bytes_per_second", 1.0),
    "s": ("_seconds", 1.0),
    "°C": ("_celsius", 1.0),
    "W": ("_watts", 1.0),
    "1/s": ("_per_second", 1.0),
    "": ("", 1.0),
}
# `_count` is reserved for histograms.
_NAMES = {"gpu.count": "gpus", "reboot": "reboot_required"}

Labels = tuple[tuple[str, str], ...]


def _build_labels(**labels: str) -> Labels:
    # A lone surrogate cannot be encoded as UTF-8.
    return tuple((key, text.encode("utf-8", "replace").decode()) for key, text in labels.items())


@dataclass(slots=True)
class MetricFamily:
    """A gauge and its samples."""

    name: str
    text: str
    samples: dict[Labels, float] = field(default_factory=dict)
    """Keyed by labels, which removes duplicates."""

    def add(self, value: float | None, labels: Labels = ()) -> None:
        if value is not None and math.isfinite(value):
            self.samples.setdefault(labels, float(value))


def _is_muted(node: NodeReport, kind: MuteKind) -> bool:
    return node.verdict.mute is not None and node.verdict.mute.kind is kind


_NODE_GAUGES: tuple[tuple[str, str, Callable[[NodeReport], float | None]], ...] = (
    ("gridtui_up", "Whether the node runs a shell, or is scraped.", lambda n: None if n.unknown else n.up),
    ("gridtui_state", "State of the node: 0 OK, 1 WARNING, 2 CRITICAL, 3 UNKNOWN.", lambda n: n.verdict.state),
    ("gridtui_alert", "Whether the node has an active alert.", lambda n: n.verdict.alert),
    ("gridtui_state_since_seconds", "When the state began, seconds since the epoch.", lambda n: n.verdict.since),
    ("gridtui_flapping", "Whether the node is flapping.", lambda n: n.verdict.flapping),
    ("gridtui_maintenance", "Whether the node is in maintenance.", lambda n: n.verdict.maintenance),
    ("gridtui_asleep", "Whether gridtui has put the node to sleep.", lambda n: n.verdict.asleep),
    ("gridtui_silenced", "Whether the node is silenced.", lambda n: _is_muted(n, MuteKind.SILENCED)),
    (
        "gridtui_acknowledged",
        "Whether the node's alert is acknowledged.",
        lambda n: _is_muted(n, MuteKind.ACKNOWLEDGED),
    ),
    (
        "gridtui_blamed",
        "Whether a parent or the controller makes the node unreachable.",
        lambda n: n.verdict.blamed is not None,
    ),
)


def metric_name(metric: Metric) -> str:
    """Return the family name, such as `gridtui_disk_ratio` or `gridtui_load`."""
    suffix, _ = _UNITS[metric.unit]
    return f"gridtui_{_NAMES.get(metric.name, metric.name.replace('.', '_'))}{suffix}"


def build_families(report: CheckReport, *, live: bool = False) -> Iterator[MetricFamily]:
    """Yield every family, including empty ones. With `live`, pending nodes are no alerts: after a start, all nodes are pending."""
    for name, text, value in (
        ("gridtui_check_time_seconds", "When this check began, seconds since the epoch.", report.time),
        ("gridtui_check_duration_seconds", "How long this check took.", report.seconds),
        ("gridtui_check_state", "Overall state: 0 OK, 1 WARNING, 2 CRITICAL, 3 UNKNOWN.", report.state),
        (
            "gridtui_here_state",
            "State of the controller: 0 OK, 1 WARNING, 2 CRITICAL.",
            report.controller.verdict.state if report.controller else State.OK,
        ),
    ):
        family = MetricFamily(name, text)
        family.add(value)
        yield family
    family = MetricFamily("gridtui_nodes", "Number of nodes in each category.")
    for kind, count in report.counts.items():
        if kind not in ("total", "up"):
            family.add(count, _build_labels(kind=kind))
    yield family
    labelled = [(node, _build_labels(node=node.name)) for node in report.nodes]
    for name, text, read in _NODE_GAUGES:
        family = MetricFamily(name, text)
        for node, labels in labelled:
            if node.verdict.known or not (live and name == "gridtui_alert"):
                family.add(read(node), labels)
        yield family
    family = MetricFamily("gridtui_layer_failed", "The first failed layer of a node that is down.")
    for node in report.nodes:
        if node.layer is not None:
            family.add(1, _build_labels(node=node.name, layer=node.layer.value))
    yield family
    yield from _build_problems(report)
    yield from _build_custom_checks(report)
    yield from _build_cards(report)
    for metric in METRICS.values():
        _, divisor = _UNITS[metric.unit]
        family = MetricFamily(metric_name(metric), f"{metric.text[0].upper()}{metric.text[1:]}.")
        for node, labels in labelled:
            number = node.metrics.get(metric.name)
            if number is not None:
                family.add(number / divisor, labels)
        yield family


def _build_problems(report: CheckReport) -> tuple[MetricFamily, ...]:
    state = MetricFamily("gridtui_problem_state", "State of a confirmed problem: 1 WARNING, 2 CRITICAL, 3 UNKNOWN.")
    since = MetricFamily("gridtui_problem_since_seconds", "When the problem began, seconds since the epoch.")
    alert = MetricFamily("gridtui_problem_alert", "Whether the problem is neither muted nor blamed on another node.")
    for verdict in (node.verdict for node in report.nodes):
        for reason in verdict.reasons:
            if not reason.soft:
                labels = _build_labels(node=verdict.node, rule=reason.rule, object=reason.object)
                state.add(reason.state, labels)
                since.add(reason.since, labels)
                alert.add(verdict.alert and reason.key not in verdict.acknowledged, labels)
    return state, since, alert


def _build_custom_checks(report: CheckReport) -> tuple[MetricFamily, ...]:
    state = MetricFamily(
        "gridtui_custom_check_state", "Result of a custom check: 0 OK, 1 WARNING, 2 CRITICAL, 3 UNKNOWN."
    )
    value = MetricFamily("gridtui_custom_check_value", "Performance data of a custom check.")
    for node in report.nodes:
        for name, number in node.metrics.items() if CHECK in node.metrics else ():
            match name.split(".", 2):
                case "check", check:
                    state.add(number, _build_labels(node=node.name, check=check))
                case "check", check, label:
                    value.add(number, _build_labels(node=node.name, check=check, label=label))
    return state, value


def _build_cards(report: CheckReport) -> tuple[MetricFamily, ...]:
    from ...fleet.gpus import list_cards  # loads asyncio

    families = state, idle, load, total, used, heat, held = tuple(
        MetricFamily(f"gridtui_card_{name}", text)
        for name, text in (
            ("state", "1 for the GPU's state: free, busy, idle, broken or integrated."),
            ("idle_seconds", "How long the GPU has been held without load."),
            ("load_ratio", "Share of time in which the GPU was in use."),
            ("memory_bytes", "Memory of the GPU."),
            ("memory_used_bytes", "Memory in use on the GPU."),
            ("temperature_celsius", "Temperature of the GPU."),
            ("user_memory_bytes", "Memory that a user's processes hold on the GPU."),
        )
    )
    for card in (card for node in report.nodes for card in list_cards(node.name, node.parts)):
        gpu = card.gpu
        labels = _build_labels(node=card.node, gpu=gpu.bus if gpu.index < 0 else card.label, model=gpu.name)
        state.add(1, labels + _build_labels(state=card.state))
        idle.add(card.idle, labels)
        load.add(None if gpu.share is None else gpu.share / 100, labels)
        total.add(gpu.memory, labels)
        used.add(gpu.memory_used, labels)
        heat.add(gpu.celsius, labels)
        for user in sorted({process.user for process in gpu.processes}):
            amounts = [
                process.memory for process in gpu.processes if process.user == user and process.memory is not None
            ]
            held.add(sum(amounts) if amounts else None, labels + _build_labels(user=user))
    return families
