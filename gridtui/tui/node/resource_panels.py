"""Node panels for CPU, memory, pressure, network, sensors, GPUs and storage."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

from ...model import PingMethod, Status
from ...model import size as in_bytes
from ..fleet.summary import METHODS
from ..kit import text
from ..kit.states import STATE_ROLES, usage_role
from ..kit.text import Span, StyledText
from .panel_text import MAX_LINES, PanelData, PanelRow, format_gauge, format_missing, format_pair, probe_value

MAX_BAR_LINES = 8
"""If bars would need more lines than this in the overview, each core gets one glyph instead."""
_CORE_WIDTH = 17
_TICKS = "▁▂▃▄▅▆▇"


def format_cpu(status: Status, width: int, expanded: bool = False) -> list[StyledText]:
    """CPU time by kind, the load, then each core. If `expanded`, every core gets a bar."""
    value = probe_value(status, "cpu")
    lines = format_missing(status, value, "CPU figures")
    if lines:
        return lines
    kinds = (("user", value.user), ("sys", value.system), ("wait", value.iowait), ("steal", value.steal))
    summary: list[Span] = []
    for name, percent in kinds:
        if name in ("user", "sys") or (percent or 0) >= 0.5:
            summary += [(f"{name} ", "dim"), (f"{text.percent(percent)} ", "text")]
    lines = [tuple(summary)]
    metrics = status.sample.metrics if status.sample else {}
    loads = "  ".join(text.number(metrics.get(name)) for name in ("load", "load5", "load15"))
    lines.append(format_pair("load", f"{loads}   on {value.count} CPUs", label=5))
    return lines + format_cores(value.cores, width, expanded)


def format_cores(cores: Sequence[Any], width: int, expanded: bool = False) -> list[StyledText]:
    """Bars in as many columns as fit, or one glyph per core if there are too many."""
    if not cores:
        return []
    columns = max(1, min(8 if expanded else 4, width // _CORE_WIDTH))
    rows = -(-len(cores) // columns)
    if rows > MAX_BAR_LINES and not expanded:
        return _core_blocks(cores, width)
    cell = width // columns
    lines: list[StyledText] = []
    for row in range(rows):
        parts: list[Span] = []
        for core in cores[row::rows]:
            filled, rest = text.bar(core.share, max(3, cell - 11))
            parts += [(f"{core.number:>3} ", "dim"), (filled, usage_role(core.share)), (rest, "track")]
            parts.append((text.fit(text.percent(core.share), 5, right=True) + "  ", "text"))
        lines.append(tuple(parts))
    return lines


def _core_blocks(cores: Sequence[Any], width: int) -> list[StyledText]:
    """`  0 ▁▁▃▇▁▁▁▂ ▁▁▁▁▁▅▁▁`: each line starts with the number of its first core."""
    per_line = max(1, (width - 5) // 9) * 8
    lines: list[StyledText] = []
    for start in range(0, len(cores), per_line):
        line = cores[start : start + per_line]
        glyphs = [(("" if at % 8 else " ") + _core_glyph(core), usage_role(core.share)) for at, core in enumerate(line)]
        lines.append(((f"{line[0].number:>4}", "dim"), *glyphs))
    return lines


def _core_glyph(core: Any) -> str:
    return text.UNKNOWN if core.share is None else _TICKS[min(6, int(core.share / 100 * 6.999))]


def cpu_rows(data: PanelData, width: int) -> list[PanelRow]:
    return [PanelRow(parts) for parts in format_cpu(data.status, width, data.expanded)]


def format_memory(status: Status, width: int) -> list[StyledText]:
    metrics = status.sample.metrics if status.sample else {}
    value = probe_value(status, "memory")
    lines = format_missing(status, value, "memory figures")
    if lines:
        return lines
    lines = [format_gauge("memory", metrics.get("mem"), width, "of " + in_bytes(value.total))]
    lines.append(
        format_pair("", f"{in_bytes(value.available)} free, {in_bytes(value.cached + value.buffers)} caches", "dim")
    )
    if value.swap_total:
        lines.append(format_gauge("swap", metrics.get("swap"), width, "of " + in_bytes(value.swap_total)))
    else:
        lines.append(format_pair("swap", "none", "dim"))
    return lines


def format_pressure(status: Status, width: int) -> list[StyledText]:
    """The share of the last 10 s in which some tasks waited, and in which all did."""
    value = probe_value(status, "pressure")
    lines = format_missing(status, value, "pressure information")
    if lines:
        return lines
    kinds = (("cpu", value.cpu, None), ("memory", value.memory, value.memory_full), ("io", value.io, value.io_full))
    return [
        format_gauge(name, some, width, f"all {text.percent(full)}" if (full or 0) >= 0.5 else "")
        for name, some, full in kinds
        if some is not None
    ]


def format_network(status: Status, cells: int) -> list[StyledText]:
    """Each interface's throughput and errors."""
    value = probe_value(status, "network")
    lines = format_missing(status, value, "interfaces")
    if lines:
        return lines
    longest = min(15, max((text.width(interface.name) for interface in value), default=1))
    lines = []
    for interface in value:
        parts: list[Span] = [
            (text.fit(interface.name, longest), "dim"),
            (f" {text.amount(interface.received):>5} ↓ {text.amount(interface.sent):>5} ↑", "text"),
        ]
        if interface.errors:
            parts.append((f"  {interface.errors:.1f} errors/s", "warning"))
        lines.append(tuple(parts))
    return lines


def format_connection(status: Status, width: int) -> list[StyledText]:
    """Round-trip times, the cost of a sample and the clock offset."""
    trips = status.trips
    lines: list[StyledText] = []
    if trips.method is PingMethod.LOCAL:
        lines.append((("this machine, nothing to measure", "dim"),))
    elif trips.sent:
        lines.append(format_pair("measured", f"by {METHODS[trips.method][0]}, {trips.sent} sent"))
        lines.append(format_pair("average", text.seconds(trips.avg)))
        lines.append(format_pair("range", f"{text.seconds(trips.min)} to {text.seconds(trips.max)}"))
        lines.append(format_pair("jitter", text.seconds(trips.jitter)))
        if trips.loss:
            lines.append(format_pair("loss", text.percent(trips.loss), "warning"))
    sample = status.sample
    if sample is not None:
        cost = sample.cost
        cpu_time = "CPU unknown" if cost.node_cpu is None else f"{cost.node_cpu * 1000:.1f} ms node CPU"
        summary = f"{cpu_time}, {in_bytes(cost.bytes)}, in {text.seconds(cost.seconds)}"
        if trips.method is PingMethod.NONE:
            summary = f"from Prometheus {text.plain(sample.parts.get('target', ''))}"
        lines += [
            format_pair("sample" if not at else "", part)
            for at, part in enumerate(text.wrap(summary, max(12, width - 10)))
        ]
        clock = sample.metrics.get("clock")
        if clock is not None:
            lines.append(format_pair("clock", _format_clock_offset(clock)))
    return lines


def _format_clock_offset(clock: float) -> str:
    """The offset of a node's clock from the controller's."""
    if abs(clock) < 0.001:
        return "in sync"
    return f"{text.seconds(abs(clock))} {'ahead' if clock > 0 else 'behind'}"


def format_temperatures(status: Status, width: int) -> list[StyledText]:
    """Sensors, hottest first."""
    value = probe_value(status, "temperatures")
    lines = format_missing(status, value, "sensors")
    if lines:
        return lines
    lines = []
    for sensor in sorted(value, key=lambda sensor: -sensor.celsius):
        limit = f" critical at {text.degrees(sensor.critical)}" if sensor.critical else ""
        role = "critical" if sensor.critical and sensor.celsius >= sensor.critical else "text"
        name = text.fit(sensor.sensor, max(8, min(26, width - 24)))
        lines.append(
            ((name, "dim"), (f" {text.fit(text.degrees(sensor.celsius), 5, right=True)}", role), (limit, "faint"))
        )
    return lines


def format_gpus(status: Status, width: int) -> list[StyledText]:
    """Each GPU's use, memory, temperature and power."""
    value = probe_value(status, "gpus")
    lines = format_missing(status, value, "GPU")
    if lines:
        return lines
    lines = []
    for number, gpu in enumerate(value):
        lines.append(((f"{number} ", "dim"), (text.plain(gpu.name), "text")))
        lines.append(format_gauge("  use", gpu.share, width, f"{text.degrees(gpu.celsius)} {text.number(gpu.watts)} W"))
        if gpu.memory:
            used = None if gpu.memory_used is None else 100 * gpu.memory_used / gpu.memory
            lines.append(format_gauge("  memory", used, width, f"of {in_bytes(gpu.memory)}"))
    return lines


def format_disks(status: Status, width: int) -> list[StyledText]:
    """Each disk's throughput and utilisation."""
    value = probe_value(status, "disks")
    lines = format_missing(status, value, "disks")
    if lines:
        return lines
    name = max(8, min(16, width - 30))
    return [
        (
            (text.fit(disk.name, name), "dim"),
            (f" {text.amount(disk.read):>5} r {text.amount(disk.written):>5} w", "text"),
            (f"  {text.percent(disk.busy):>4} busy", "dim"),
        )
        for disk in value
    ]


def filesystem_rows(data: PanelData, width: int) -> list[PanelRow]:
    """Local file systems, fullest first."""
    value = probe_value(data.status, "filesystems")
    lines = format_missing(data.status, value, "local file systems")
    if lines:
        return [PanelRow(parts) for parts in lines]
    fullest = sorted(value, key=lambda filesystem: -filesystem.percent)
    longest = max((text.width(filesystem.mount) for filesystem in fullest[:MAX_LINES]), default=8)
    label = max(8, min(20 if width < 80 else 40, longest + 1, width // 3))
    rows = []
    reasons = data.status.verdict.reasons
    roles = {
        reason.object: STATE_ROLES[reason.state] for reason in reasons if reason.rule == "disk" and not reason.soft
    }
    for filesystem in fullest:
        more = f"{in_bytes(filesystem.free)} free"
        if width >= 80:
            more += f" of {in_bytes(filesystem.size)}, {filesystem.type}"
        if filesystem.read_only:
            more = f"read-only, {more}"
        if filesystem.inodes_percent is not None and filesystem.inodes_percent > max(50.0, filesystem.percent):
            more = f"inodes {text.percent(filesystem.inodes_percent)}, {more}"
        rows.append(
            PanelRow(
                format_gauge(
                    filesystem.mount,
                    filesystem.percent,
                    width,
                    more,
                    label,
                    max(12, width // 3),
                    roles.get(filesystem.mount, ""),
                ),
                filesystem.mount,
            )
        )
    return rows
