"""Output of `check` for Nagios, Icinga and Naemon, following the monitoring-plugins guidelines.

The first line is `GRIDTUI CRITICAL: text | performance data`. One line per problem follows and, after a second `|`, the
nodes' performance data: `'label'=value[UOM];[warn];[crit];[min];[max]`. `|` cannot be escaped, so it is replaced in
names and texts.

`fold` joins node names, as in `web[1-3]`. `report.all` is this machine, if it has something to report, and then the
nodes. A policy judges a group of nodes as a whole; its `matching` nodes are those that have the problem.
"""

from __future__ import annotations

import math
import re
from collections.abc import Iterable, Iterator

from ...model import clean
from ...model.amounts import format_number
from ...model.metrics import CHECK, METRICS
from ...monitor.health import CheckReport, NodeReport, Range
from ...monitor.health.report import find_unplanned_state
from .text import (
    Fold,
    describe_problem,
    describe_reboots,
    group_by_problem,
    join_names,
    list_fixes,
    severity_key,
    summarise,
)

_MAX_BYTES = 8000
"""Below Nagios's MAX_PLUGIN_OUTPUT_LENGTH of 8192. Lines that do not fit are dropped."""
_MAX_LINE_CHARS = 400
_MAX_NAMES_CHARS = 150
"""Leaves space for the problem on the same line."""
_MAX_DETAIL_BYTES = 4000
"""The rest is reserved for performance data."""

_DEFAULT_METRICS = ("rtt", "loss", "load", "cpu", "mem", "disk", "temp")
"""Reported even without a rule."""
_UNITS = ("s", "%", "B")
"""The units of our metrics that the guidelines know. Other metrics get no unit."""
_BARE = re.compile(r"[A-Za-z0-9_.:-]+", re.ASCII)
"""A label that needs no quotes."""


def render(report: CheckReport, *, fold: Fold = join_names, accept: str = "") -> str:
    """Return the output of the plugin, shortened to fit into `_MAX_BYTES`.

    `accept` is the command to suggest for accepting all unknown host keys.
    """
    fleet_data = " ".join(_format_fleet_data(report))
    first_line = f"GRIDTUI {report.state.name}: {_format_headline(report, fold)} | {fleet_data}"
    used_bytes = len(first_line.encode())

    details = []
    texts = _list_details(report, fold, accept)
    for index, text in enumerate(texts):
        line = _escape(text)
        used_bytes += len(line.encode()) + 1  # with its newline
        if used_bytes > _MAX_DETAIL_BYTES:
            last_line = f"... and {len(texts) - index} more"
            details.append(last_line)
            used_bytes += len(last_line) + 1
            break
        details.append(line)

    node_data = _list_node_data(report, _MAX_BYTES - used_bytes)
    if node_data:
        # The nodes' data begins after a second `|`, which must be at the end of a line of text.
        details = details or ["no problem"]
        details[-1] += f" | {node_data[0]}"
    return "\n".join([first_line, *details, *node_data[1:]]) + "\n"


def _list_details(report: CheckReport, fold: Fold, accept: str) -> list[str]:
    """Return the lines after the first: policies, problems, reboots and fixes. They are not escaped yet."""

    def fold_briefly(names: Iterable[str]) -> str:
        return clean(fold(names), limit=_MAX_NAMES_CHARS)

    lines = [
        f"{policy.state.name} policy {policy.policy.name}: {policy.text}"
        for policy in report.policies
        if policy.matching
    ]
    with_problems = [node for node in report.all if describe_problem(node)]
    for nodes, text in group_by_problem(with_problems):
        names = fold_briefly(node.name for node in nodes)
        lines.append(f"{_name_state(nodes[0])} {names}: {text}")
    lines += [f"rebooted {names}: {text}" for names, text in describe_reboots(report, fold_briefly)]
    return lines + list_fixes(with_problems, fold_briefly, accept)


def _list_node_data(report: CheckReport, free_bytes: int) -> list[str]:
    """Return one line of performance data for each node, as far as they fit into `free_bytes`."""
    # Labels must be unique, and two names may be equal after quoting.
    nodes_by_label: dict[str, NodeReport] = {}
    for node in report.nodes:
        nodes_by_label.setdefault(_quote_label(node.name), node)

    lines = []
    for node in nodes_by_label.values():
        line = " ".join(_format_node_data(node))
        free_bytes -= len(line.encode()) + 1
        if free_bytes < 0:
            break
        if line:
            lines.append(line)
    return lines


def _format_headline(report: CheckReport, fold: Fold) -> str:
    """Return the summary, followed by the nodes that raise alerts and their causes: `…: web[1-2] (tcp), db1 (disk)`."""
    summary = summarise(report)
    alerting_nodes = sorted((node for node in report.all if node.verdict.alert), key=severity_key)
    if not alerting_nodes:
        return _escape(summary)

    names_by_cause: dict[str, list[str]] = {}
    for node in alerting_nodes:
        names_by_cause.setdefault(_name_cause(node), []).append(node.name)
    groups = []
    for cause, names in names_by_cause.items():
        groups.append(f"{fold(names)} ({cause})" if cause else fold(names))
    return _escape(f"{summary}: " + ", ".join(groups))


def _name_cause(node: NodeReport) -> str:
    """Return the layer at which a node is down, such as `tcp`, or else the rules of its confirmed problems."""
    if node.down and node.layer:
        return node.layer.value
    rules = [reason.rule for reason in node.verdict.reasons if not reason.soft]  # soft means unconfirmed
    return ", ".join(dict.fromkeys(rules))  # without duplicates


def _format_fleet_data(report: CheckReport) -> Iterator[str]:
    """Yield the performance data of the whole check: the numbers of nodes by state, and its duration."""
    counts = report.counts
    total = str(counts["total"])
    for label in ("up", "down", "critical", "warning", "unknown", "blamed", "maintenance", "silenced", "acknowledged"):
        yield _format_datum(label, str(counts[label]), low="0", high=total)
    seconds = _format_number(max(0.0, report.seconds))
    yield _format_datum("time", f"{seconds}s", low="0")


def _format_node_data(node: NodeReport) -> Iterator[str]:
    """Yield a node's performance data: its metrics with their thresholds, and the values of custom checks."""
    rules = node.rules.metrics if node.rules else {}
    for name, metric in METRICS.items():
        value = node.metrics.get(name)
        rule = rules.get(name)
        if value is None or not math.isfinite(value):
            continue
        if rule is None and name not in _DEFAULT_METRICS:
            continue
        unit = metric.unit if metric.unit in _UNITS else ""
        warn = rule.warn if rule else None
        crit = rule.crit if rule else None
        yield _format_datum(f"{node.name}::{name}", _format_number(value) + unit, warn, crit)

    for name, value in node.metrics.items():
        if name.startswith(f"{CHECK}."):  # `check.NAME` is a custom check's exit status, `check.NAME.LABEL` its data
            yield _format_datum(f"{node.name}::{name}", _format_number(value))


def _format_datum(
    label: str, value: str, warn: Range | None = None, crit: Range | None = None, low: str = "", high: str = ""
) -> str:
    """Return `label=value;warn;crit;min;max`, without the empty fields at the end."""
    warn_text = str(warn) if warn else ""
    crit_text = str(crit) if crit else ""
    fields = ";".join((value, warn_text, crit_text, low, high)).rstrip(";")
    return f"{_quote_label(label)}={fields}"


def _quote_label(label: str) -> str:
    # The guidelines allow any character but `=` and the quote itself.
    text = _escape(label).replace("=", "_").replace("'", "_")
    return text if _BARE.fullmatch(text) else f"'{text}'"


def _name_state(node: NodeReport) -> str:
    """Return the node's state, or in parentheses the reason why it raises no alert."""
    verdict = node.verdict
    if verdict.maintenance:
        return "(maintenance)"
    if verdict.blamed is not None:  # the machine whose failure makes this node unreachable
        return f"(behind {verdict.blamed})"
    if verdict.mute is not None:  # such as a silence or an acknowledgement
        return f"({verdict.mute.kind})"
    return find_unplanned_state(verdict).name


def _escape(text: str) -> str:
    return clean(text, limit=_MAX_LINE_CHARS).replace("|", "¦")


def _format_number(value: float) -> str:
    """Format a value with six significant digits."""
    return format_number(float(f"{value:.6g}"))
