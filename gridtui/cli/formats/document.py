"""JSON output of `check`. Fields may be added, but never renamed or removed, so some have a second, older name.

Times are seconds since the epoch, durations are seconds, and metrics have the units of `metrics.METRICS`.
"""

from __future__ import annotations

import json
import math
from typing import Any

from ...model import Mute, Reason
from ...monitor.health import CheckReport, NodeReport
from .text import distinct_reasons

SCHEMA = 1


def render(report: CheckReport) -> str:
    """Render strict JSON (RFC 8259: no NaN or infinity), with one line per node: `indent` would triple the time."""
    document = encode_report(report)
    encode = json.JSONEncoder(allow_nan=False).encode
    nodes = ",".join(f"\n    {encode(node)}" for node in document["nodes"])
    fields = {name: f"[{nodes}\n  ]" if name == "nodes" else encode(value) for name, value in document.items()}
    return "{\n" + ",\n".join(f'  "{name}": {text}' for name, text in fields.items()) + "\n}\n"


def encode_report(report: CheckReport) -> dict[str, Any]:
    return {
        "schema": SCHEMA,
        "state": report.state.name,
        "time": report.time,
        "seconds": round(report.seconds, 3),
        "counts": dict(report.counts),
        **dict.fromkeys(("controller", "here"), _encode_controller(report.controller)),
        "nodes": [_encode_node(node) for node in report.nodes],
        **dict.fromkeys(("unreadable_files", "left_out"), report.left_out),
        "policies": encode_policies(report),
        "reboots": [{"node": reboot.node, "booted": reboot.booted, "clean": reboot.clean} for reboot in report.reboots],
    }


def encode_policies(report: CheckReport) -> list[dict[str, Any]]:
    return [
        {"name": policy.policy.name, "state": policy.state.name, "text": policy.text}
        | {"matching": len(policy.matching), "total": policy.total}
        for policy in report.policies
    ]


def _encode_controller(controller: NodeReport | None) -> dict[str, Any] | None:
    if controller is None:
        return None
    verdict = controller.verdict
    reasons = [encode_reason(reason) for reason in verdict.reasons]
    return {"state": verdict.state.name, "since": verdict.since, "reasons": reasons, "changed": controller.changed}


def _encode_node(node: NodeReport) -> dict[str, Any]:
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
        **dict.fromkeys(("caused_by", "blamed"), verdict.blamed),
        "flapping": verdict.flapping,
        "changed": node.changed,
        "ended": node.ended,
        "error": node.reach.error if node.reach else "",
        "ping": node.method.value if node.method else None,
        "metrics": {name: value for name, value in node.metrics.items() if math.isfinite(value)},
    }


def encode_mute(entry: Mute | None) -> dict[str, Any] | None:
    if entry is None:
        return None
    return {
        "kind": entry.kind.value,
        "since": entry.since,
        "until": entry.until,
        **dict.fromkeys(("user", "who"), entry.who),
        **dict.fromkeys(("comment", "why"), entry.why),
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
