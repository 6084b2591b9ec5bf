"""Convert one node's query results into the values that the probes produce. Field names are those of `promql`."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass, field
from typing import Any

from ...model import Facts, Unsupported, clean
from ..probes import clock, cpu, disks, filesystems, gpus, memory, network, power, pressure, reboot, temperatures, units
from ..probes.devices import MAX_DEVICES
from ..probes.facts import drop_placeholder
from .client import Labels
from .promql import FIELD, PRESSURES

_MISSING = Unsupported("not in Prometheus")
_PLAIN = {
    "load": "load1",
    "load5": "load5",
    "load15": "load15",
    "procs": "processes_threads",
    "procs.running": "procs_running",
    "uptime": "uptime",
}
_MODES = {
    "cpu": ("user", "nice", "system", "irq", "softirq", "steal"),
    "cpu.user": ("user", "nice"),
    "cpu.system": ("system", "irq", "softirq"),
    "cpu.iowait": ("iowait",),
    "cpu.steal": ("steal",),
}


@dataclass(slots=True)
class NodeSeries:
    """One node's results by field: plain `values`, and `rows` that have further labels."""

    values: dict[str, float] = field(default_factory=dict)
    rows: dict[str, list[tuple[Labels, float]]] = field(default_factory=dict)

    def add(self, name: str, labels: Labels, value: float) -> None:
        if not labels:
            self.values[name] = value
        elif len(rows := self.rows.setdefault(name, [])) < MAX_DEVICES:
            rows.append((labels, value))

    def index(self, name: str, label: str) -> dict[str, float]:
        return {labels.get(label, ""): value for labels, value in self.rows.get(name, ())}

    def text(self, name: str, label: str) -> str:
        return clean(self.rows[name][0][0].get(label, ""), 128) if name in self.rows else ""

    def count(self, name: str) -> int:
        return max(0, int(self.values.get(name, 0)))


def convert_series(series: NodeSeries, server: clock.ClockOffset) -> tuple[dict[str, Any], dict[str, float]]:
    """Return the parts and metrics of a sample. `server` is the clock of Prometheus."""
    values = series.values
    metrics = {metric: values[name] for metric, name in _PLAIN.items() if name in values}
    parts: dict[str, Any] = {
        "cpu": _read_cpu(series, metrics),
        "disks": _read_devices(series, metrics, disks.Disk, {"disk.read": sum, "disk.write": sum, "disk.busy": max}),
        "network": _read_devices(series, metrics, network.Interface, {"net.rx": sum, "net.tx": sum, "net.errors": sum}),
        "users": None,
    }

    def add(name: str, part: Any, measure: Callable[[Any], Mapping[str, float]]) -> None:
        parts[name] = part
        if part and not isinstance(part, Unsupported):
            metrics.update(measure(part))

    stalls = [_percent(values[name]) if name in values else None for name in PRESSURES]
    add("pressure", pressure.Pressure(*stalls) if values.keys() & PRESSURES else None, pressure.metrics)
    add("memory", _read_memory(series), memory.metrics)
    add("filesystems", _read_filesystems(series), filesystems.metrics)
    add("temperatures", _read_temperatures(series), temperatures.metrics)
    add("gpus", _read_gpus(series), gpus.metrics)
    add("power", _read_power(series), power.metrics)
    if "reboot_required" in values:
        add("reboot", reboot.Reboot(bool(values["reboot_required"])), reboot.metrics)
    if "clock" in values:  # read at some point of the scrape
        half = values.get("duration", 0.0) / 2
        add("clock", clock.ClockOffset(values["clock"] - half + server.offset, half + server.error), clock.metrics)
    parts = {name: part or _MISSING for name, part in parts.items()} | {"units": _MISSING}
    if "failed" in values:  # also counts units whose names the exporter omits, such as mounts
        parts["units"] = tuple(units.Unit(clean(name, 256), "") for name in sorted(series.index("unit", "name")))
        metrics["units.failed"] = max(values["failed"], float(len(parts["units"])))
    if "SwapTotal" not in values or "SwapFree" not in values:
        metrics = {name: value for name, value in metrics.items() if not name.startswith("swap")}
    if "MemFree" not in values:
        metrics.pop("mem.unused", None)
    return parts, metrics


def build_facts(node: str, series: NodeSeries, now: float) -> Facts:
    return Facts(
        node,
        now,
        hostname=series.text("uname", "nodename"),
        os=series.text("os", "id"),
        os_version=series.text("os", "version_id"),
        os_name=series.text("os", "pretty_name"),
        kernel=series.text("uname", "release"),
        arch=series.text("uname", "machine"),
        virt=series.text("virt", "virtualization_type"),
        vendor=drop_placeholder(series.text("dmi", "system_vendor")),
        product=drop_placeholder(series.text("dmi", "product_name")),
        cpu_model=series.text("model", "model_name"),
        cpus=min(series.count("cpus"), cpu.CORES),
        cores=series.count("cores"),
        sockets=series.count("sockets"),
        memory=series.count("MemTotal"),
        gpus=tuple(gpu.name for gpu in _read_gpus(series)),
    )


def _percent(ratio: float) -> float:
    return min(100.0, max(0.0, 100 * ratio))


def _read_cpu(series: NodeSeries, metrics: dict[str, float]) -> cpu.Cpu | None:
    count = series.count("cpus")
    if not count:
        return None
    if "load" in metrics:
        metrics["load.cpu"] = metrics["load"] / count
    modes = series.index("mode", "mode")
    total = sum(modes.values())
    if total:
        for metric, names in _MODES.items():
            metrics[metric] = _percent(sum(modes.get(name, 0.0) for name in names) / total)
        if "core" in series.values:
            metrics["cpu.core"] = max(metrics["cpu"], _percent(series.values["core"]))
    share, user, system, iowait, steal = map(metrics.get, _MODES)
    return cpu.Cpu(count, share, user, system, iowait, steal)


def _read_devices(
    series: NodeSeries,
    metrics: dict[str, float],
    build: Callable[..., object],
    totals: Mapping[str, Callable[[Iterable[float]], float]],
) -> tuple[object, ...]:
    columns = {metric: series.index(metric, "device") for metric in totals}
    metrics.update({metric: totals[metric](column.values()) for metric, column in columns.items() if column})
    names = sorted({name for column in columns.values() for name in column})
    return tuple(build(clean(name, 64), *(column.get(name) for column in columns.values())) for name in names)


def _read_memory(series: NodeSeries) -> memory.MemoryUsage | None:
    count = series.count
    total = count("MemTotal")
    if not total or "MemAvailable" not in series.values:
        return None
    return memory.MemoryUsage(
        total,
        min(total, count("MemAvailable") + count("arc")),
        count("MemFree"),
        count("Buffers"),
        count("Cached") + count("arc"),
        count("SwapTotal"),
        min(count("SwapFree"), count("SwapTotal")),
    )


def _read_filesystems(series: NodeSeries) -> tuple[filesystems.FileSystem, ...]:
    unused, free, inodes, inodes_free, read_only = (
        series.index(name, "mountpoint") for name in ("free_bytes", "avail_bytes", "files", "files_free", "readonly")
    )
    systems = [
        filesystems.FileSystem(
            clean(mount, 256),
            clean(labels.get("fstype", ""), 32),
            clean(labels.get("device", mount), 256),
            bool(read_only.get(mount)),
            int(size),
            int(max(0, size - unused.get(mount, free[mount]))),
            int(free[mount]) if 0 <= free[mount] <= size else 0,
            int(inodes.get(mount, 0)) or None,
            int(inodes_free[mount]) if mount in inodes_free else None,
        )
        for labels, size in series.rows.get("size_bytes", ())
        if (mount := labels.get("mountpoint", "")) in free and size > 0
    ]
    distinct: dict[tuple[str, int], filesystems.FileSystem] = {}  # bind mounts count once
    for system in sorted(systems, key=lambda system: (system.read_only, len(system.mount), system.mount)):
        distinct.setdefault((system.device, system.size), system)
    return tuple(distinct.values())


def _read_temperatures(series: NodeSeries) -> tuple[temperatures.Temperature, ...]:
    celsius, limits = (
        {
            clean(" ".join(labels[key] for key in sorted(labels)), 64): value
            for labels, value in series.rows.get(name, ())
        }
        for name in ("temp", "critical")
    )
    sensors = (temperatures.Temperature(name, celsius[name], limits.get(name)) for name in sorted(celsius))
    return tuple(filter(temperatures.is_connected, sensors))


def _read_power(series: NodeSeries) -> power.Power | Unsupported | None:
    """The exporter mirrors the files that the probe parses."""
    lines = []
    for labels, _ in series.rows.get("supply", ())[: power.MAX_SUPPLIES]:
        supply = labels.get("power_supply", "")
        files = {name: clean(labels.get(name, ""), 16) for name in ("type", "scope", "status")}
        for name in ("online", "capacity", "present"):
            value = series.index(name, "power_supply").get(supply)
            if value is not None:
                files[name] = f"{value:.0f}"
        lines += [f"/sys/class/power_supply/{clean(supply, 64)}/{name}:{text}" for name, text in files.items()]
    return power.parse("\n".join(lines).encode()) if lines else None


def _read_gpus(series: NodeSeries) -> tuple[gpus.Gpu, ...]:
    cards: dict[int, tuple[Labels, dict[str, float]]] = {}
    for labels, value in series.rows.get("gpu", ()):
        number = labels.get("gpu", "")
        if number.isdecimal() and len(number) < 4 and value >= 0:
            cards.setdefault(int(number), (labels, {}))[1][labels.get(FIELD, "")] = value
    readings = []
    for index, (labels, values) in sorted(cards.items()):
        used, free, reserved = (
            int(values[name]) << 20 if name in values else None for name in ("FB_USED", "FB_FREE", "FB_RESERVED")
        )
        total = None if used is None or free is None else used + free + (reserved or 0)
        model = clean(labels.get("modelName", "NVIDIA GPU"), 64)
        uuid = clean(labels.get("UUID", ""), 64)
        share, celsius, watts = map(values.get, ("GPU_UTIL", "GPU_TEMP", "POWER_USAGE"))
        readings.append(gpus.Gpu(model, uuid, share, total, used, free, celsius, watts, index))
    return tuple(readings)
