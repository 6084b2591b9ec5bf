"""JSON output of `check`. Fields may be added, but never renamed or removed, so some have a second, older name.

Times are seconds since the epoch, durations are seconds, and metrics have the units of `metrics.METRICS`.

A verdict is a node's health state with its reasons. A "soft" reason is not yet confirmed. The controller is this
machine. A mute, such as a silence, holds back a node's alerts. `gridtui schema check` describes the fields.
"""

from __future__ import annotations

import json
import math
from typing import TYPE_CHECKING, Any

from ...model import Mute, Reason
from ...monitor.health import CheckReport, NodeReport
from .text import distinct_reasons

if TYPE_CHECKING:
    from ...monitor.probes.pools import Pool

SCHEMA = 1


def render(report: CheckReport) -> str:
    """Render the report as strict JSON (RFC 8259: no NaN or infinity), with one line for each node.

    The lines are joined here, because json's own `indent` would take three times as long.
    """
    document = encode_report(report)
    encode = json.JSONEncoder(allow_nan=False).encode
    lines = []
    for name, value in document.items():
        if name == "nodes":
            node_lines = ",".join(f"\n    {encode(node)}" for node in value)
            lines.append(f'  "{name}": [{node_lines}\n  ]')
        else:
            lines.append(f'  "{name}": {encode(value)}')
    return "{\n" + ",\n".join(lines) + "\n}\n"


def encode_report(report: CheckReport) -> dict[str, Any]:
    """Return the document of `check --json`."""
    controller = _encode_controller(report.controller)
    return {
        "schema": SCHEMA,
        "state": report.state.name,
        "time": report.time,
        "seconds": round(report.seconds, 3),
        "counts": dict(report.counts),
        "controller": controller,
        "here": controller,  # the older name
        "nodes": [_encode_node(node) for node in report.nodes],
        "unreadable_files": report.left_out,
        "left_out": report.left_out,  # the older name
        "policies": encode_policies(report),
        "reboots": [
            {"node": reboot.node, "booted": reboot.booted, "clean": reboot.clean, "boots": reboot.boots}
            for reboot in report.reboots
        ],
    }


def encode_policies(report: CheckReport) -> list[dict[str, Any]]:
    return [
        {
            "name": policy.policy.name,
            "state": policy.state.name,
            "text": policy.text,
            "matching": len(policy.matching),
            "total": policy.total,
        }
        for policy in report.policies
    ]


def _encode_controller(controller: NodeReport | None) -> dict[str, Any] | None:
    """Return this machine's entry. It is None unless this machine has a problem, or had one in the previous run."""
    if controller is None:
        return None
    verdict = controller.verdict
    reasons = [encode_reason(reason) for reason in verdict.reasons]
    return {"state": verdict.state.name, "since": verdict.since, "reasons": reasons, "changed": controller.changed}


def _encode_node(node: NodeReport) -> dict[str, Any]:
    """Return a node's entry in the document.

    `layer` is where the connection to a node that is down has failed. `blind_spots` are what the rules could not see.
    `changed` compares with the previous run, and `ended` has the problems of earlier runs that are over.
    """
    verdict = node.verdict
    return {
        "name": node.name,
        "state": verdict.state.name,
        "layer": verdict.layer.value if verdict.layer else None,
        "since": verdict.since,
        "reasons": [encode_reason(reason) for reason in distinct_reasons(verdict)],
        "blind_spots": [spot._asdict() for spot in node.blind_spots],
        "up": None if node.unknown else node.up,
        "alert": verdict.alert,
        "maintenance": verdict.maintenance,
        "mute": encode_mute(verdict.mute),
        "acknowledged": sorted(verdict.acknowledged),
        "caused_by": verdict.blamed,
        "blamed": verdict.blamed,  # the older name
        "flapping": verdict.flapping,
        "changed": node.changed,
        "ended": node.ended,
        "error": node.reach.error if node.reach else "",
        "ping": node.method.value if node.method else None,
        "metrics": {name: value for name, value in node.metrics.items() if math.isfinite(value)},
        "pools": [_encode_pool(pool) for pool in node.parts.get("pool_details", ())],
    }


def _encode_pool(pool: Pool) -> dict[str, Any]:
    return {
        "name": pool.name,
        "kind": pool.kind.value,
        "used": pool.used,
        "free": pool.free,
        "percent": pool.percent,
        "metadata_percent": pool.metadata_percent,
        "condition": pool.condition,
    }


def encode_mute(entry: Mute | None) -> dict[str, Any] | None:
    if entry is None:
        return None
    return {
        "kind": entry.kind.value,
        "since": entry.since,
        "until": entry.until,
        "user": entry.who,
        "who": entry.who,  # the older name
        "comment": entry.why,
        "why": entry.why,  # the older name
    }


def encode_reason(reason: Reason) -> dict[str, Any]:
    value = reason.value if reason.value is not None and math.isfinite(reason.value) else None
    return {
        "rule": reason.rule,
        "object": reason.object,
        "state": reason.state.name,
        "text": reason.text,
        "since": reason.since,
        "value": value,
        "soft": reason.soft,
    }
