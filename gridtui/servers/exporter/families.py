"""The names, labels and values of all Prometheus metrics, for `export` and `check --format prometheus`.

A "family" is Prometheus's word for one metric with all its samples, which differ by their labels. Values use base units
and ratios, as the naming conventions require. Unknown values have no sample, so alerts on absence work.

A node's "verdict" is its health state, with a "reason" for each problem. The "controller" is the machine that runs
gridtui. A "layer" is one step of reaching a node, such as ping, TCP or the login.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass, field
from typing import TYPE_CHECKING

from ...model import MuteKind, State
from ...model.metrics import CHECK, METRICS, Metric
from ...monitor.health import CheckReport, NodeReport

if TYPE_CHECKING:
    from ...fleet.gpus import Card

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
# Metrics that get another name in Prometheus. There, the suffix `_count` is reserved for histograms.
_NAMES = {"gpu.count": "gpus", "reboot": "reboot_required"}

Labels = tuple[tuple[str, str], ...]


def _build_labels(**labels: str) -> Labels:
    """Return the labels as pairs. A lone surrogate becomes `?`, because it cannot be encoded as UTF-8."""
    return tuple((key, text.encode("utf-8", "replace").decode()) for key, text in labels.items())


@dataclass(slots=True)
class MetricFamily:
    """A gauge and its samples."""

    name: str
    text: str
    samples: dict[Labels, float] = field(default_factory=dict)
    """Keyed by labels, which removes duplicates."""

    def add(self, value: float | None, labels: Labels = ()) -> None:
        """Add a sample, unless its value is unknown or there is already one with these labels."""
        if value is not None and math.isfinite(value):
            self.samples.setdefault(labels, float(value))


def _is_muted(node: NodeReport, kind: MuteKind) -> bool:
    return node.verdict.mute is not None and node.verdict.mute.kind is kind


# The name, the help text, and how to read the value, of each gauge that describes a node's state.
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
    name = _NAMES.get(metric.name, metric.name.replace(".", "_"))
    return f"gridtui_{name}{suffix}"


def build_families(report: CheckReport, *, live: bool = False) -> Iterator[MetricFamily]:
    """Yield every family, including empty ones.

    `live` means that the report comes from a running monitor. Nodes that it has not checked yet then have no sample of
    `gridtui_alert`. Right after the exporter's start, these are all nodes.
    """
    yield from _build_summary(report)
    labelled = [(node, _build_labels(node=node.name)) for node in report.nodes]
    yield from _build_node_states(labelled, live)
    yield _build_failed_layers(report)
    yield from _build_problems(report)
    yield from _build_custom_checks(report)
    yield from _build_cards(report)
    yield from _build_pools(report)
    yield from _build_measurements(labelled)


def _build_summary(report: CheckReport) -> Iterator[MetricFamily]:
    """Yield the families that describe the check as a whole."""
    controller_state = report.controller.verdict.state if report.controller else State.OK
    for name, text, value in (
        ("gridtui_check_time_seconds", "When this check began, seconds since the epoch.", report.time),
        ("gridtui_check_duration_seconds", "How long this check took.", report.seconds),
        ("gridtui_check_state", "Overall state: 0 OK, 1 WARNING, 2 CRITICAL, 3 UNKNOWN.", report.state),
        ("gridtui_here_state", "State of the controller: 0 OK, 1 WARNING, 2 CRITICAL.", controller_state),
    ):
        family = MetricFamily(name, text)
        family.add(value)
        yield family

    family = MetricFamily("gridtui_nodes", "Number of nodes in each category.")
    for kind, count in report.counts.items():
        if kind not in ("total", "up"):  # these overlap with the other categories, which would spoil a sum
            family.add(count, _build_labels(kind=kind))
    yield family


def _build_node_states(labelled: list[tuple[NodeReport, Labels]], live: bool) -> Iterator[MetricFamily]:
    """Yield a family for each of `_NODE_GAUGES`. With `live`, unchecked nodes are left out of `gridtui_alert`."""
    for name, text, read in _NODE_GAUGES:
        family = MetricFamily(name, text)
        needs_known_state = live and name == "gridtui_alert"
        for node, labels in labelled:
            if node.verdict.known or not needs_known_state:
                family.add(read(node), labels)
        yield family


def _build_failed_layers(report: CheckReport) -> MetricFamily:
    family = MetricFamily("gridtui_layer_failed", "The first failed layer of a node that is down.")
    for node in report.nodes:
        if node.layer is not None:
            family.add(1, _build_labels(node=node.name, layer=node.layer.value))
    return family


def _build_measurements(labelled: list[tuple[NodeReport, Labels]]) -> Iterator[MetricFamily]:
    """Yield a family for each of gridtui's own metrics, such as CPU and memory."""
    for metric in METRICS.values():
        _, divisor = _UNITS[metric.unit]
        help_text = metric.text[0].upper() + metric.text[1:] + "."
        family = MetricFamily(metric_name(metric), help_text)
        for node, labels in labelled:
            number = node.metrics.get(metric.name)
            if number is not None:
                family.add(number / divisor, labels)
        yield family


def _build_problems(report: CheckReport) -> tuple[MetricFamily, ...]:
    """Return the families with a sample for each confirmed problem. A "soft" reason is not confirmed yet."""
    state = MetricFamily("gridtui_problem_state", "State of a confirmed problem: 1 WARNING, 2 CRITICAL, 3 UNKNOWN.")
    since = MetricFamily("gridtui_problem_since_seconds", "When the problem began, seconds since the epoch.")
    alert = MetricFamily("gridtui_problem_alert", "Whether the problem is neither muted nor blamed on another node.")
    for node in report.nodes:
        verdict = node.verdict
        for reason in verdict.reasons:
            if not reason.soft:
                labels = _build_labels(node=verdict.node, rule=reason.rule, object=reason.object)
                state.add(reason.state, labels)
                since.add(reason.since, labels)
                alert.add(verdict.alert and reason.key not in verdict.acknowledged, labels)
    return state, since, alert


def _build_custom_checks(report: CheckReport) -> tuple[MetricFamily, ...]:
    """Return the families for the user's own checks, whose metrics are `check.NAME` and `check.NAME.LABEL`."""
    state = MetricFamily(
        "gridtui_custom_check_state", "Result of a custom check: 0 OK, 1 WARNING, 2 CRITICAL, 3 UNKNOWN."
    )
    value = MetricFamily("gridtui_custom_check_value", "Performance data of a custom check.")
    for node in report.nodes:
        if CHECK not in node.metrics:  # the metric `check`, their worst result, exists only if the node has some
            continue
        for name, number in node.metrics.items():
            match name.split(".", 2):
                case "check", check:
                    state.add(number, _build_labels(node=node.name, check=check))
                case "check", check, label:
                    value.add(number, _build_labels(node=node.name, check=check, label=label))
    return state, value


def _build_cards(report: CheckReport) -> tuple[MetricFamily, ...]:
    """Return the families with a sample for each GPU."""
    from ...fleet.gpus import list_cards  # loads asyncio

    state = MetricFamily("gridtui_card_state", "1 for the GPU's state: free, busy, idle, broken or integrated.")
    idle = MetricFamily("gridtui_card_idle_seconds", "How long the GPU has been held without load.")
    load = MetricFamily("gridtui_card_load_ratio", "Share of time in which the GPU was in use.")
    total = MetricFamily("gridtui_card_memory_bytes", "Memory of the GPU.")
    used = MetricFamily("gridtui_card_memory_used_bytes", "Memory in use on the GPU.")
    heat = MetricFamily("gridtui_card_temperature_celsius", "Temperature of the GPU.")
    held = MetricFamily("gridtui_card_user_memory_bytes", "Memory that a user's processes hold on the GPU.")

    for node in report.nodes:
        for card in list_cards(node.name, node.parts):  # `parts` has the results of the node's probes
            gpu = card.gpu
            is_listed_by_driver = gpu.index >= 0
            identifier = card.label if is_listed_by_driver else gpu.bus
            labels = _build_labels(node=card.node, gpu=identifier, model=gpu.name)
            state.add(1, labels + _build_labels(state=card.state))
            idle.add(card.idle, labels)
            if gpu.share is not None:
                load.add(gpu.share / 100, labels)  # from per cent
            total.add(gpu.memory, labels)
            used.add(gpu.memory_used, labels)
            heat.add(gpu.celsius, labels)
            for user, memory in _sum_memory_by_user(card):
                held.add(memory, labels + _build_labels(user=user))
    return state, idle, load, total, used, heat, held


def _build_pools(report: CheckReport) -> tuple[MetricFamily, ...]:
    """Return the families with a sample for each storage pool."""
    used = MetricFamily("gridtui_storage_pool_used_bytes", "Space in use in the pool.")
    free = MetricFamily("gridtui_storage_pool_free_bytes", "Space that can still be written in the pool.")
    metadata = MetricFamily("gridtui_storage_pool_meta_ratio", "Share of the pool's room for metadata that is in use.")
    for node in report.nodes:
        for pool in node.parts.get("pool_details", ()):
            labels = _build_labels(node=node.name, pool=pool.name, kind=pool.kind.value)
            used.add(pool.used, labels)
            free.add(pool.free, labels)
            if pool.metadata_percent is not None:
                metadata.add(pool.metadata_percent / 100, labels)  # from per cent
    return used, free, metadata


def _sum_memory_by_user(card: Card) -> list[tuple[str, float]]:
    """Return the memory that each user's processes hold on a GPU, sorted by user. Unknown amounts are left out."""
    totals: dict[str, float] = {}
    for process in card.gpu.processes:
        if process.memory is not None:
            totals[process.user] = totals.get(process.user, 0) + process.memory
    return sorted(totals.items())
