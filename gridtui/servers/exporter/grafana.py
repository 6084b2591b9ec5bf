"""A Grafana dashboard for the metrics of `export` and `check --format prometheus`, in Grafana's classic JSON model."""

from __future__ import annotations

from typing import Any

from ...model import State

Panel = dict[str, Any]

WIDTH = 24
"""Columns of Grafana's grid."""
_SOURCE = {"type": "prometheus", "uid": "${datasource}"}
_COLOURS = {State.OK: "green", State.WARNING: "orange", State.CRITICAL: "red", State.UNKNOWN: "purple"}
_STATES = [{"type": "value", "options": {str(s.value): {"text": s.name, "color": c} for s, c in _COLOURS.items()}}]
_CHARTS = (
    ("CPU", "cpu_ratio", "percentunit"),
    ("Load per CPU", "load_cpu", "short"),
    ("Memory", "mem_ratio", "percentunit"),
    ("Fullest file system", "disk_ratio", "percentunit"),
    ("Disk reads", "disk_read_bytes_per_second", "binBps"),
    ("Disk writes", "disk_write_bytes_per_second", "binBps"),
    ("Network received", "net_rx_bytes_per_second", "binBps"),
    ("Network sent", "net_tx_bytes_per_second", "binBps"),
    ("Round trip", "rtt_avg_seconds", "s"),
    ("Packet loss", "loss_ratio", "percentunit"),
    ("Hottest sensor", "temp_celsius", "celsius"),
    ("Busiest GPU", "gpu_ratio", "percentunit"),
)


def build_dashboard() -> dict[str, Any]:
    panels = [
        _build_count("Up", f"sum({_select('up')})", "green"),
        _build_count("Down", f"sum(1 - {_select('up')})", "red"),
        _build_count("Alerts", f"sum({_select('alert')})", "red"),
        _build_count("In maintenance", f"sum({_select('maintenance')})", "blue"),
        _build_count("Failed units", f"sum({_select('units_failed')})", "orange"),
        _build_count("Need a reboot", f"sum({_select('reboot_required')})", "orange"),
        _build_table("Nodes that are not OK", f"{_select('state')} > 0", mappings=_STATES),
        _build_table("First failed layer", _select("layer_failed", "node, layer"), "Value"),
        _build_panel(
            "timeseries", "All nodes by category", "max by (kind) (gridtui_nodes)", 8, 8, "{{kind}}", decimals=0
        ),
        *(
            _build_panel("timeseries", f"{title}, top 10", f"topk(10, {_select(name)})", 8, 8, unit=unit, min=0)
            for title, name, unit in _CHARTS
        ),
    ]
    x = y = 0
    for number, panel in enumerate(panels, 1):
        panel["id"] = number
        panel["gridPos"] |= {"x": x, "y": y}
        x = (x + panel["gridPos"]["w"]) % WIDTH
        y += 0 if x else panel["gridPos"]["h"]
    node = {"name": "node", "label": "Node", "type": "query", "datasource": _SOURCE, "refresh": 2, "sort": 1}
    node |= {"query": "label_values(gridtui_state, node)", "multi": True, "includeAll": True, "allValue": ".+"}
    source = {"name": "datasource", "label": "Data source", "type": "datasource", "query": "prometheus"}
    return {
        "uid": "gridtui",
        "title": "gridtui",
        "schemaVersion": 39,
        "time": {"from": "now-1h", "to": "now"},
        "refresh": "30s",
        "templating": {"list": [source, node]},
        "panels": panels,
    }


def _select(name: str, labels: str = "node") -> str:
    # A node counts once, even if several exporters report it.
    return f'max by ({labels}) (gridtui_{name}{{node=~"$node"}})'


def _build_panel(
    kind: str, title: str, query: str, width: int, height: int, legend: str = "{{node}}", **defaults: Any
) -> Panel:
    is_chart = kind == "timeseries"
    return {
        "type": kind,
        "title": title,
        "datasource": _SOURCE,
        "gridPos": {"w": width, "h": height},
        "targets": [{"refId": "A", "expr": query, "legendFormat": legend, "range": is_chart, "instant": not is_chart}],
        "fieldConfig": {"defaults": defaults, "overrides": []},
    }


def _build_count(title: str, query: str, colour: str) -> Panel:
    steps = [{"color": "text", "value": None}, {"color": colour, "value": 1}]
    return _build_panel("stat", title, query, 4, 3, title, thresholds={"mode": "absolute", "steps": steps})


def _build_table(title: str, query: str, *hidden: str, **defaults: Any) -> Panel:
    panel = _build_panel("table", title, query, 8, 8, noValue="none", **defaults)
    panel["targets"][0]["format"] = "table"
    columns = {"excludeByName": dict.fromkeys(("Time", *hidden), True), "renameByName": {"Value": "state"}}
    return panel | {"transformations": [{"id": "organize", "options": columns}]}
