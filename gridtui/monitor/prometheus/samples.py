"""Convert one node's query results into the values that the probes would produce over SSH.

A sample has `parts`, which are objects like the list of file systems, and `metrics`, which are single numbers by name.
A field is the name of one expression in `promql`, such as `load1` or `MemTotal`.
"""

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
_COPIED_FIELDS = {
    "load": "load1",
    "load5": "load5",
    "load15": "load15",
    "procs": "processes_threads",
    "procs.running": "procs_running",
    "uptime": "uptime",
}
"""The metrics that need no conversion, each with its field."""
_CPU_MODES = {
    "cpu": ("user", "nice", "system", "irq", "softirq", "steal"),
    "cpu.user": ("user", "nice"),
    "cpu.system": ("system", "irq", "softirq"),
    "cpu.iowait": ("iowait",),
    "cpu.steal": ("steal",),
}
"""The modes of CPU time that each metric adds up."""
_MEBIBYTE = 1024 * 1024


@dataclass(slots=True)
class NodeSeries:
    """One node's query results."""

    values: dict[str, float] = field(default_factory=dict)
    """The fields that have one number for the node."""
    rows: dict[str, list[tuple[Labels, float]]] = field(default_factory=dict)
    """The fields that have further labels, like one number for each disk."""

    def add(self, name: str, labels: Labels, value: float) -> None:
        """Store one result of a field. `labels` are those besides the node and the field."""
        if not labels:
            self.values[name] = value
            return
        rows = self.rows.setdefault(name, [])
        if len(rows) < MAX_DEVICES:
            rows.append((labels, value))

    def index(self, name: str, label: str) -> dict[str, float]:
        """Return the numbers of a field by the value of one label, for example by `device`."""
        return {labels.get(label, ""): value for labels, value in self.rows.get(name, ())}

    def get_text(self, name: str, label: str) -> str:
        """Return the value of a label in the first row of a field, or '' if there is none."""
        if name not in self.rows:
            return ""
        labels, _ = self.rows[name][0]
        return clean(labels.get(label, ""), limit=128)

    def get_count(self, name: str) -> int:
        """Return the number of a field as a whole number. It is 0 if it is missing or negative."""
        return max(0, int(self.values.get(name, 0)))


def convert_series(series: NodeSeries, server: clock.ClockOffset) -> tuple[dict[str, Any], dict[str, float]]:
    """Return the parts and the metrics of a node's sample. `server` is how far Prometheus's clock is from ours."""
    values = series.values
    metrics = {metric: values[name] for metric, name in _COPIED_FIELDS.items() if name in values}
    # These three calls also add their numbers to `metrics`.
    parts: dict[str, Any] = {
        "cpu": _read_cpu(series, metrics),
        "disks": _read_devices(series, metrics, disks.Disk, {"disk.read": sum, "disk.write": sum, "disk.busy": max}),
        "network": _read_devices(series, metrics, network.Interface, {"net.rx": sum, "net.tx": sum, "net.errors": sum}),
        "users": None,  # Prometheus does not know the logins
    }

    def add_part(name: str, part: Any, measure: Callable[[Any], Mapping[str, float]]) -> None:
        """Add a part, and the metrics that `measure` derives from it."""
        parts[name] = part
        if part and not isinstance(part, Unsupported):
            metrics.update(measure(part))

    add_part("pressure", _read_pressure(series), pressure.metrics)
    add_part("memory", _read_memory(series), memory.metrics)
    add_part("filesystems", _read_filesystems(series), filesystems.metrics)
    add_part("temperatures", _read_temperatures(series), temperatures.metrics)
    add_part("gpus", _read_gpus(series), gpus.metrics)
    add_part("power", _read_power(series), power.metrics)
    if "reboot_required" in values:
        add_part("reboot", reboot.Reboot(bool(values["reboot_required"])), reboot.metrics)
    if "clock" in values:
        add_part("clock", _read_clock(series, server), clock.metrics)

    # A part that is None or empty was not reported.
    parts = {name: part or _MISSING for name, part in parts.items()}
    # This comes afterwards, because an empty list of failed units does not mean that it is missing.
    parts["units"] = _read_failed_units(series, metrics)

    # The part `memory` has 0 for a missing field. That must not become a metric.
    if "SwapTotal" not in values or "SwapFree" not in values:
        metrics = {name: value for name, value in metrics.items() if not name.startswith("swap")}
    if "MemFree" not in values:
        metrics.pop("mem.unused", None)
    return parts, metrics


def build_facts(node: str, series: NodeSeries, now: float) -> Facts:
    """Describe a node's hardware and operating system, as far as its exporters do."""
    return Facts(
        node,
        now,
        hostname=series.get_text("uname", "nodename"),
        os=series.get_text("os", "id"),
        os_version=series.get_text("os", "version_id"),
        os_name=series.get_text("os", "pretty_name"),
        kernel=series.get_text("uname", "release"),
        arch=series.get_text("uname", "machine"),
        virt=series.get_text("virt", "virtualization_type"),
        vendor=drop_placeholder(series.get_text("dmi", "system_vendor")),
        product=drop_placeholder(series.get_text("dmi", "product_name")),
        cpu_model=series.get_text("model", "model_name"),
        cpus=min(series.get_count("cpus"), cpu.CORES),  # `CORES` is the most CPUs that gridtui counts
        cores=series.get_count("cores"),
        sockets=series.get_count("sockets"),
        memory=series.get_count("MemTotal"),
        gpus=tuple(gpu.name for gpu in _read_gpus(series)),
    )


def _to_percent(ratio: float) -> float:
    return min(100.0, max(0.0, 100 * ratio))


def _read_cpu(series: NodeSeries, metrics: dict[str, float]) -> cpu.Cpu | None:
    """Return the usage of the CPUs, or None if their number is unknown. Also add its numbers to `metrics`."""
    count = series.get_count("cpus")
    if not count:
        return None
    if "load" in metrics:
        metrics["load.cpu"] = metrics["load"] / count

    time_by_mode = series.index("mode", label="mode")  # such as `user` or `idle`
    total_time = sum(time_by_mode.values())
    if total_time:
        for metric, modes in _CPU_MODES.items():
            time_in_modes = sum(time_by_mode.get(mode, 0.0) for mode in modes)
            metrics[metric] = _to_percent(time_in_modes / total_time)
        if "core" in series.values:  # the busiest core
            metrics["cpu.core"] = max(metrics["cpu"], _to_percent(series.values["core"]))

    return cpu.Cpu(
        count,
        share=metrics.get("cpu"),
        user=metrics.get("cpu.user"),
        system=metrics.get("cpu.system"),
        iowait=metrics.get("cpu.iowait"),
        steal=metrics.get("cpu.steal"),
    )


def _read_devices(
    series: NodeSeries,
    metrics: dict[str, float],
    build: Callable[..., object],
    totals: Mapping[str, Callable[[Iterable[float]], float]],
) -> tuple[object, ...]:
    """Return the node's disks or network interfaces, and add their totals to `metrics`.

    `totals` has the metrics to read, each with the function that combines the values of all devices.
    `build` creates a device from its name and its value of each of these metrics, which may be None.
    """
    columns = []
    device_names: set[str] = set()
    for metric, combine in totals.items():
        value_by_device = series.index(metric, "device")
        if value_by_device:
            metrics[metric] = combine(value_by_device.values())
        columns.append(value_by_device)
        device_names.update(value_by_device)

    devices = []
    for name in sorted(device_names):
        values = [column.get(name) for column in columns]
        devices.append(build(clean(name, limit=64), *values))
    return tuple(devices)


def _read_pressure(series: NodeSeries) -> pressure.Pressure | None:
    """Return for how much of the time tasks wait for CPU, memory and I/O. None if the node reports none of that."""
    values = series.values
    if not any(name in values for name in PRESSURES):
        return None
    percentages = [_to_percent(values[name]) if name in values else None for name in PRESSURES]
    return pressure.Pressure(*percentages)


def _read_clock(series: NodeSeries, server: clock.ClockOffset) -> clock.ClockOffset:
    """Return how far the node's clock is from ours. The field `clock` compares it with the clock of Prometheus.

    `server` is how far the clock of Prometheus is from ours. The field `duration` is the seconds of the scrape.
    """
    # The node has read its clock at some point of the scrape. Assume the middle.
    half_scrape = series.values.get("duration", 0.0) / 2
    offset = series.values["clock"] - half_scrape + server.offset
    return clock.ClockOffset(offset, error=half_scrape + server.error)


def _read_failed_units(series: NodeSeries, metrics: dict[str, float]) -> tuple[units.Unit, ...] | Unsupported:
    """Return the systemd units that have failed, and add their number to `metrics`."""
    if "failed" not in series.values:
        return _MISSING
    failed_names = sorted(series.index("unit", label="name"))  # the field `unit` lists only those that have failed
    failed = tuple(units.Unit(clean(name, limit=256), text="") for name in failed_names)
    # The exporter's own count also includes units whose names it omits, such as mounts.
    metrics["units.failed"] = max(series.values["failed"], float(len(failed)))
    return failed


def _read_memory(series: NodeSeries) -> memory.MemoryUsage | None:
    """Return the usage of memory and swap, or None if the total or the available memory is unknown."""
    total = series.get_count("MemTotal")
    if not total or "MemAvailable" not in series.values:
        return None
    zfs_cache = series.get_count("arc")  # ZFS gives it back on demand, but the kernel counts it as used
    swap_total = series.get_count("SwapTotal")
    return memory.MemoryUsage(
        total=total,
        available=min(total, series.get_count("MemAvailable") + zfs_cache),
        unused=series.get_count("MemFree"),
        buffers=series.get_count("Buffers"),
        cached=series.get_count("Cached") + zfs_cache,
        swap_total=swap_total,
        swap_free=min(series.get_count("SwapFree"), swap_total),
    )


def _read_filesystems(series: NodeSeries) -> tuple[filesystems.FileSystem, ...]:
    """Return the node's file systems. One that is mounted in several places is listed once."""
    unused_bytes = series.index("free_bytes", "mountpoint")  # including the space that is reserved for root
    available_bytes = series.index("avail_bytes", "mountpoint")
    inodes = series.index("files", "mountpoint")
    free_inodes = series.index("files_free", "mountpoint")
    read_only = series.index("readonly", "mountpoint")

    mounted = []
    for labels, size in series.rows.get("size_bytes", ()):
        mount = labels.get("mountpoint", "")
        if mount not in available_bytes or size <= 0:
            continue
        available = available_bytes[mount]
        unused = unused_bytes.get(mount, available)
        system = filesystems.FileSystem(
            mount=clean(mount, limit=256),
            type=clean(labels.get("fstype", ""), limit=32),
            device=clean(labels.get("device", mount), limit=256),
            read_only=bool(read_only.get(mount)),
            size=int(size),
            used=int(max(0, size - unused)),
            free=int(available) if 0 <= available <= size else 0,  # it underflows when root uses its reserve
            inodes=int(inodes.get(mount, 0)) or None,
            inodes_free=int(free_inodes[mount]) if mount in free_inodes else None,
        )
        mounted.append(system)

    # Mounts with the same device and size are one file system. Keep the writable one with the shortest path.
    mounted.sort(key=lambda system: (system.read_only, len(system.mount), system.mount))
    distinct: dict[tuple[str, int], filesystems.FileSystem] = {}
    for system in mounted:
        distinct.setdefault((system.device, system.size), system)
    return tuple(distinct.values())


def _read_temperatures(series: NodeSeries) -> tuple[temperatures.Temperature, ...]:
    """Return the temperature of each connected sensor, with its critical limit if that is known."""
    celsius = _index_by_sensor(series, "temp")
    limits = _index_by_sensor(series, "critical")
    sensors = [temperatures.Temperature(name, celsius[name], limits.get(name)) for name in sorted(celsius)]
    return tuple(sensor for sensor in sensors if temperatures.is_connected(sensor))


def _index_by_sensor(series: NodeSeries, field_name: str) -> dict[str, float]:
    """Return the numbers of a field by the name of their sensor, which consists of the values of all its labels."""
    values = {}
    for labels, value in series.rows.get(field_name, ()):
        sensor = " ".join(labels[key] for key in sorted(labels))
        values[clean(sensor, limit=64)] = value
    return values


def _read_power(series: NodeSeries) -> power.Power | Unsupported | None:
    """Return the state of the batteries and power supplies, or None if the node reports none.

    The exporter mirrors the files in /sys/class/power_supply. So this rebuilds the lines that the probe parses.
    """
    lines = []
    for labels, _ in series.rows.get("supply", ())[: power.MAX_SUPPLIES]:
        supply = labels.get("power_supply", "")
        files = {name: clean(labels.get(name, ""), limit=16) for name in ("type", "scope", "status")}
        for name in ("online", "capacity", "present"):
            value = series.index(name, "power_supply").get(supply)
            if value is not None:
                files[name] = f"{value:.0f}"
        folder = "/sys/class/power_supply/" + clean(supply, limit=64)
        lines += [f"{folder}/{name}:{text}" for name, text in files.items()]
    if not lines:
        return None
    return power.parse("\n".join(lines).encode())


def _read_gpus(series: NodeSeries) -> tuple[gpus.Gpu, ...]:
    """Return the NVIDIA GPUs that dcgm-exporter reports. Each row of the field `gpu` has one value of one GPU."""
    labels_by_gpu: dict[int, Labels] = {}
    values_by_gpu: dict[int, dict[str, float]] = {}
    for labels, value in series.rows.get("gpu", ()):
        # The label `gpu` is the number of the card, and the label `FIELD` names the value, such as `GPU_TEMP`.
        number = labels.get("gpu", "")
        if number.isdecimal() and len(number) <= 3 and value >= 0:
            index = int(number)
            labels_by_gpu.setdefault(index, labels)
            values = values_by_gpu.setdefault(index, {})
            values[labels.get(FIELD, "")] = value
    return tuple(_build_gpu(index, labels_by_gpu[index], values_by_gpu[index]) for index in sorted(labels_by_gpu))


def _build_gpu(index: int, labels: Labels, values: Mapping[str, float]) -> gpus.Gpu:
    """Create a GPU from dcgm-exporter's values. Those that begin with FB (frame buffer) are its memory in MiB."""

    def get_bytes(name: str) -> int | None:
        return int(values[name]) * _MEBIBYTE if name in values else None

    used = get_bytes("FB_USED")
    free = get_bytes("FB_FREE")
    reserved = get_bytes("FB_RESERVED") or 0
    total = None
    if used is not None and free is not None:
        total = used + free + reserved

    return gpus.Gpu(
        name=clean(labels.get("modelName", "NVIDIA GPU"), limit=64),
        uuid=clean(labels.get("UUID", ""), limit=64),
        share=values.get("GPU_UTIL"),
        memory=total,
        memory_used=used,
        memory_free=free,
        celsius=values.get("GPU_TEMP"),
        watts=values.get("POWER_USAGE"),
        index=index,
    )
