"""Output of `check` for Nagios, Icinga and Naemon, following the monitoring-plugins guidelines.

The first line is `GRIDTUI CRITICAL: text | performance data`. One line per problem follows and, after a second `|`, the nodes' performance
data: `'label'=value[UOM];[warn];[crit];[min];[max]`. `|` cannot be escaped, so it is replaced in names and texts.
"""

from __future__ import annotations

import math
import re
from collections.abc import Callable, Iterable, Iterator

from ...model import clean
from ...model.amounts import format_number
from ...model.metrics import CHECK, METRICS
from ...monitor.health import CheckReport, NodeReport, Range
from .text import describe_problem, describe_reboots, group_by_problem, join_names, list_fixes, severity_key, summarise

_MAX_BYTES = 8000
"""Below Nagios's MAX_PLUGIN_OUTPUT_LENGTH of 8192. Lines that do not fit are dropped."""
_MAX_LINE_CHARS = 400
_MAX_NAMES_CHARS = 150
"""Leaves space for the problem on the same line."""
_MAX_DETAIL_BYTES = 4000
"""The rest is reserved for performance data."""

_DEFAULT_METRICS = ("rtt", "loss", "load", "cpu", "mem", "disk", "temp")
"""Reported even without a rule."""
_UOM = {"s": "s", "%": "%", "B": "B"}
_BARE = re.compile(r"[A-Za-z0-9_.:-]+", re.ASCII)


def render(report: CheckReport, *, fold: Callable[[Iterable[str]], str] = join_names, accept: str = "") -> str:
    head = f"GRIDTUI {report.state.name}: {_headline(report, fold)} | {' '.join(_format_fleet_data(report))}"
    used = len(head.encode())
    details: list[str] = []
    problems = [node for node in report.all if describe_problem(node)]

    def fold_briefly(names: Iterable[str]) -> str:
        return clean(fold(names), _MAX_NAMES_CHARS)

    texts = [
        f"{policy.state.name} policy {policy.policy.name}: {policy.text}"
        for policy in report.policies
        if policy.matching
    ]
    texts += [
        f"{_label(nodes[0])} {fold_briefly(node.name for node in nodes)}: {text}"
        for nodes, text in group_by_problem(problems)
    ]
    texts += [f"rebooted {nodes}: {text}" for nodes, text in describe_reboots(report, fold_briefly)]
    texts += list_fixes(problems, fold_briefly, accept)
    for index, text in enumerate(texts):
        line = _escape(text)
        used += len(line.encode()) + 1
        if used > _MAX_DETAIL_BYTES:
            details.append(f"... and {len(texts) - index} more")
            used += len(details[-1]) + 1
            break
        details.append(line)
    lines = [head, *details]
    data: list[str] = []
    # Labels must be unique, and two names may be equal after quoting.
    named: dict[str, NodeReport] = {}
    for node in report.nodes:
        named.setdefault(_quote_label(node.name), node)
    for node in named.values():
        line = " ".join(_format_node_data(node))
        used += len(line.encode()) + 1
        if used > _MAX_BYTES:
            break
        if line:
            data.append(line)
    if data:
        # The second `|` must follow a line of text.
        if not details:
            lines.append("no problem")
        lines[-1] += f" | {data[0]}"
        lines += data[1:]
    return "\n".join(lines) + "\n"


def _headline(report: CheckReport, fold: Callable[[Iterable[str]], str]) -> str:
    text = summarise(report)
    alerts = sorted((node for node in report.all if node.verdict.alert), key=severity_key)
    if not alerts:
        return _escape(text)
    groups: dict[str, list[str]] = {}
    for node in alerts:
        if node.down and node.layer:
            why = node.layer.value
        else:
            why = ", ".join(dict.fromkeys(reason.rule for reason in node.verdict.reasons if not reason.soft))
        groups.setdefault(why, []).append(node.name)
    named = ", ".join(f"{fold(names)}{f' ({why})' if why else ''}" for why, names in groups.items())
    return _escape(f"{text}: {named}")


def _format_fleet_data(report: CheckReport) -> Iterator[str]:
    counts = report.counts
    total = str(counts["total"])
    for label in ("up", "down", "critical", "warning", "unknown", "blamed", "maintenance", "silenced", "acknowledged"):
        yield _format_datum(label, str(counts[label]), low="0", high=total)
    yield _format_datum("time", f"{_format_number(max(0.0, report.seconds))}s", low="0")


def _format_node_data(node: NodeReport) -> Iterator[str]:
    rules = node.rules.metrics if node.rules else {}
    for name, metric in METRICS.items():
        value = node.metrics.get(name)
        rule = rules.get(name)
        if value is None or not math.isfinite(value) or (rule is None and name not in _DEFAULT_METRICS):
            continue
        uom = _UOM.get(metric.unit, "")
        warn, crit = (rule.warn, rule.crit) if rule else (None, None)
        yield _format_datum(f"{node.name}::{name}", _format_number(value) + uom, warn, crit)
    for name, value in node.metrics.items():
        if name.startswith(f"{CHECK}."):
            yield _format_datum(f"{node.name}::{name}", _format_number(value))


def _format_datum(
    label: str, value: str, warn: Range | None = None, crit: Range | None = None, low: str = "", high: str = ""
) -> str:
    fields = (value, str(warn) if warn else "", str(crit) if crit else "", low, high)
    return f"{_quote_label(label)}={';'.join(fields).rstrip(';')}"


def _quote_label(label: str) -> str:
    # The guidelines allow any character but `=` and the quote itself.
    text = _escape(label).translate({ord("="): "_", ord("'"): "_"})
    return text if _BARE.fullmatch(text) else f"'{text}'"


def _label(node: NodeReport) -> str:
    verdict = node.verdict
    if verdict.maintenance:
        return "(maintenance)"
    if verdict.blamed is not None:
        return f"(behind {verdict.blamed})"
    return f"({verdict.mute.kind})" if verdict.mute is not None else verdict.state.name


def _escape(text: str) -> str:
    return clean(text, _MAX_LINE_CHARS).replace("|", "¦")


def _format_number(value: float) -> str:
    return format_number(float(f"{value:.6g}"))
