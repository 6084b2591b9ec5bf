"""A Grafana dashboard for the metrics of `export` and `check --format prometheus`, in Grafana's classic JSON model."""

from __future__ import annotations

from typing import Any

from ...model import State

Panel = dict[str, Any]

WIDTH = 24
"""Columns of Grafana's grid."""
_SOURCE = {"type": "prometheus", "uid": "${datasource}"}
_COLOURS = {State.OK: "green", State.WARNING: "orange", State.CRITICAL: "red", State.UNKNOWN: "purple"}
_STATE_OPTIONS = {str(state.value): {"text": state.name, "color": colour} for state, colour in _COLOURS.items()}
_STATES = [{"type": "value", "options": _STATE_OPTIONS}]
"""Makes a table show the number of a state as its name, in its colour."""
_NODE_VARIABLE = {
    "name": "node",
    "label": "Node",
    "type": "query",
    "datasource": _SOURCE,
    "refresh": 2,  # whenever the time range changes
    "sort": 1,  # alphabetically
    "query": "label_values(gridtui_state, node)",
    "multi": True,
    "includeAll": True,
    "allValue": ".+",
}
_SOURCE_VARIABLE = {"name": "datasource", "label": "Data source", "type": "datasource", "query": "prometheus"}
# The title, the metric without `gridtui_`, and Grafana's unit of each chart.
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
    """Return the dashboard: a row of counts, an overview of the nodes, and charts of the ten highest nodes."""
    panels = [
        _build_count("Up", f"sum({_select('up')})", "green"),
        _build_count("Down", f"sum(1 - {_select('up')})", "red"),
        _build_count("Alerts", f"sum({_select('alert')})", "red"),
        _build_count("In maintenance", f"sum({_select('maintenance')})", "blue"),
        _build_count("Failed units", f"sum({_select('units_failed')})", "orange"),
        _build_count("Need a reboot", f"sum({_select('reboot_required')})", "orange"),
        _build_table("Nodes that are not OK", f"{_select('state')} > 0", mappings=_STATES),
        _build_table("First failed layer", _select("layer_failed", labels="node, layer"), hidden=("Value",)),
        _build_panel(
            "timeseries",
            "All nodes by category",
            "max by (kind) (gridtui_nodes)",
            width=8,
            height=8,
            legend="{{kind}}",
            decimals=0,
        ),
    ]
    for title, metric, unit in _CHARTS:
        query = f"topk(10, {_select(metric)})"
        panels.append(_build_panel("timeseries", f"{title}, top 10", query, width=8, height=8, unit=unit, min=0))
    _lay_out(panels)

    return {
        "uid": "gridtui",
        "title": "gridtui",
        "schemaVersion": 39,
        "time": {"from": "now-1h", "to": "now"},
        "refresh": "30s",
        "templating": {"list": [_SOURCE_VARIABLE, _NODE_VARIABLE]},
        "panels": panels,
    }


def _lay_out(panels: list[Panel]) -> None:
    """Number the panels, and place them from left to right. Their widths must fill each row exactly."""
    x = 0
    y = 0
    for number, panel in enumerate(panels, 1):
        panel["id"] = number
        position = panel["gridPos"]
        position.update(x=x, y=y)
        x = (x + position["w"]) % WIDTH
        if x == 0:  # the row is full
            y += position["h"]


def _select(name: str, labels: str = "node") -> str:
    """Return the PromQL query for a metric of the nodes that the user has chosen, with only these labels."""
    # With `max by`, a node counts once, even if several exporters report it.
    return f'max by ({labels}) (gridtui_{name}{{node=~"$node"}})'


def _build_panel(
    kind: str, title: str, query: str, width: int, height: int, legend: str = "{{node}}", **defaults: Any
) -> Panel:
    """Return a panel that shows one query. `defaults` are Grafana's options for its values, such as the unit.

    `kind` is Grafana's type of panel. A `timeseries` queries a range of time, and the others only the latest values.
    """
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
    """Return a small panel with one number, which has this colour unless it is 0."""
    steps = [{"color": "text", "value": None}, {"color": colour, "value": 1}]
    thresholds = {"mode": "absolute", "steps": steps}
    return _build_panel("stat", title, query, width=4, height=3, legend=title, thresholds=thresholds)


def _build_table(title: str, query: str, hidden: tuple[str, ...] = (), **defaults: Any) -> Panel:
    """Return a panel that shows a query as a table, without the time and the `hidden` columns.

    Grafana calls the column with the query's result `Value`. If it is not hidden, it gets the heading `state`.
    """
    panel = _build_panel("table", title, query, width=8, height=8, noValue="none", **defaults)
    panel["targets"][0]["format"] = "table"
    columns = {"excludeByName": dict.fromkeys(("Time", *hidden), True), "renameByName": {"Value": "state"}}
    return panel | {"transformations": [{"id": "organize", "options": columns}]}
