"""Node panels for CPU, memory, pressure, network, sensors, GPUs and storage.

Each function returns the lines of a panel that is `width` cells wide. A line is a tuple of (text, role) pairs, and the
theme turns a role into a colour. `probe_value` returns one part of the node's last sample. If that part has no value,
`format_missing` returns a line that says why.

`format_pair(name, value)` returns a line with a name and a value. `format_gauge(name, percent, width, more)` returns a
line with the name, a bar, the percentage and `more`. The `share` of a core or GPU is how busy it is, in percent.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from typing import Any

from ...fleet.gpus import format_holder
from ...model import PingMethod, Sample, Status
from ...model import size as in_bytes
from ..fleet.summary import METHODS
from ..kit import text
from ..kit.states import STATE_ROLES, usage_role
from ..kit.text import Span, StyledText
from .gpu_lines import list_gpus
from .panel_text import MAX_LINES, PanelData, PanelRow, format_gauge, format_missing, format_pair, probe_value

MAX_BAR_LINES = 8
"""If bars would need more lines than this in the overview, each core gets one glyph instead."""
_CORE_WIDTH = 17
"""The least width of a core's number, bar and percentage."""
_CORE_TEXT_WIDTH = 11
"""The part of that which is not the bar."""
_CORES_PER_BLOCK = 8
"""The number of glyphs between two blanks."""
_MIN_PERCENT = 0.5
"""Smaller shares would be shown as 0%, and are left out where they are optional."""
_TICKS = "▁▂▃▄▅▆▇"


def format_cpu(status: Status, width: int, expanded: bool = False) -> list[StyledText]:
    """Return the CPU time by kind, the load, and then each core. If `expanded`, every core gets a bar."""
    cpu = probe_value(status, "cpu")
    missing = format_missing(status, cpu, "CPU figures")
    if missing:
        return missing

    shares = [("user", cpu.user), ("sys", cpu.system)]
    for name, percent in (("wait", cpu.iowait), ("steal", cpu.steal)):
        if percent is not None and percent >= _MIN_PERCENT:
            shares.append((name, percent))
    shares_line: list[Span] = []
    for name, percent in shares:
        shares_line += [(f"{name} ", "dim"), (text.percent(percent) + " ", "text")]

    metrics = status.sample.metrics if status.sample else {}
    loads = "  ".join(text.number(metrics.get(name)) for name in ("load", "load5", "load15"))
    name_width = len("load ")
    load_line = format_pair("load", f"{loads}   on {cpu.count} CPUs", label=name_width)
    return [tuple(shares_line), load_line, *format_cores(cpu.cores, width, expanded)]


def format_cores(cores: Sequence[Any], width: int, expanded: bool = False) -> list[StyledText]:
    """Return a bar for each core, in as many columns as fit, or one glyph per core if there are too many."""
    if not cores:
        return []
    max_columns = 8 if expanded else 4
    column_count = max(1, min(max_columns, width // _CORE_WIDTH))
    row_count = math.ceil(len(cores) / column_count)
    if row_count > MAX_BAR_LINES and not expanded:
        return _core_blocks(cores, width)

    bar_width = max(3, width // column_count - _CORE_TEXT_WIDTH)
    lines: list[StyledText] = []
    for row in range(row_count):
        spans: list[Span] = []
        for core in cores[row::row_count]:  # the cores are numbered down the columns
            filled, rest = text.bar(core.share, bar_width)
            percent = text.fit(text.percent(core.share), 5, right=True)
            spans += [(f"{core.number:>3} ", "dim"), (filled, usage_role(core.share)), (rest, "track")]
            spans.append((percent + "  ", "text"))
        lines.append(tuple(spans))
    return lines


def _core_blocks(cores: Sequence[Any], width: int) -> list[StyledText]:
    """Return one glyph per core, in lines such as `  0 ▁▁▃▇▁▁▁▂ ▁▁▁▁▁▅▁▁` that start with their first core's number."""
    space_for_blocks = width - 5  # without the number and one spare cell
    block_width = _CORES_PER_BLOCK + 1  # with the blank before it
    blocks_per_line = max(1, space_for_blocks // block_width)
    cores_per_line = blocks_per_line * _CORES_PER_BLOCK
    lines: list[StyledText] = []
    for start in range(0, len(cores), cores_per_line):
        spans = [(f"{cores[start].number:>4}", "dim")]
        for index, core in enumerate(cores[start : start + cores_per_line]):
            gap = " " if index % _CORES_PER_BLOCK == 0 else ""
            spans.append((gap + _core_glyph(core), usage_role(core.share)))
        lines.append(tuple(spans))
    return lines


def _core_glyph(core: Any) -> str:
    """Return the one of the seven `_TICKS` whose height shows how busy a core is."""
    if core.share is None:
        return text.UNKNOWN
    step = int(core.share / 100 * 6.999)  # just under 7, so that 100 % is still the last step
    return _TICKS[min(6, step)]


def cpu_rows(data: PanelData, width: int) -> list[PanelRow]:
    return [PanelRow(parts) for parts in format_cpu(data.status, width, data.expanded)]


def format_memory(status: Status, width: int) -> list[StyledText]:
    """Return the use of memory and swap."""
    memory = probe_value(status, "memory")
    missing = format_missing(status, memory, "memory figures")
    if missing:
        return missing

    metrics = status.sample.metrics if status.sample else {}
    free = in_bytes(memory.available)
    caches = in_bytes(memory.cached + memory.buffers)
    lines = [
        format_gauge("memory", metrics.get("mem"), width, more="of " + in_bytes(memory.total)),
        format_pair("", f"{free} free, {caches} caches", role="dim"),
    ]
    if memory.swap_total:
        lines.append(format_gauge("swap", metrics.get("swap"), width, more="of " + in_bytes(memory.swap_total)))
    else:
        lines.append(format_pair("swap", "none", role="dim"))
    return lines


def format_pressure(status: Status, width: int) -> list[StyledText]:
    """Return, for each resource, the share of the last 10 s in which some tasks waited for it, and in which all did."""
    pressure = probe_value(status, "pressure")
    missing = format_missing(status, pressure, "pressure information")
    if missing:
        return missing

    resources = (
        ("cpu", pressure.cpu, None),
        ("memory", pressure.memory, pressure.memory_full),
        ("io", pressure.io, pressure.io_full),
    )
    lines = []
    for name, some_waited, all_waited in resources:
        if some_waited is None:
            continue
        note = ""
        if all_waited is not None and all_waited >= _MIN_PERCENT:
            note = "all " + text.percent(all_waited)
        lines.append(format_gauge(name, some_waited, width, more=note))
    return lines


def format_network(status: Status, width: int) -> list[StyledText]:
    """Return each interface's throughput and errors."""
    interfaces = probe_value(status, "network")
    missing = format_missing(status, interfaces, "interfaces")
    if missing:
        return missing

    longest_name = max((text.width(interface.name) for interface in interfaces), default=1)
    name_width = min(15, longest_name)
    lines: list[StyledText] = []
    for interface in interfaces:
        received = text.amount(interface.received)
        sent = text.amount(interface.sent)
        spans = [(text.fit(interface.name, name_width), "dim"), (f" {received:>5} ↓ {sent:>5} ↑", "text")]
        if interface.errors:
            spans.append((f"  {interface.errors:.1f} errors/s", "warning"))
        lines.append(tuple(spans))
    return lines


def format_connection(status: Status, width: int) -> list[StyledText]:
    """Return the round-trip times of pings, the cost of a sample, and the offset of the node's clock."""
    trips = status.trips
    lines: list[StyledText] = []
    if trips.method is PingMethod.LOCAL:
        lines.append((("this machine, nothing to measure", "dim"),))
    elif trips.sent:
        method, _reason = METHODS[trips.method]
        lines.append(format_pair("measured", f"by {method}, {trips.sent} sent"))
        lines.append(format_pair("average", text.seconds(trips.avg)))
        lines.append(format_pair("range", f"{text.seconds(trips.min)} to {text.seconds(trips.max)}"))
        lines.append(format_pair("jitter", text.seconds(trips.jitter)))
        if trips.loss:
            lines.append(format_pair("loss", text.percent(trips.loss), role="warning"))

    sample = status.sample
    if sample is None:
        return lines
    value_width = max(12, width - 10)  # `format_pair` takes ten cells for the name
    first, *rest = text.wrap(_describe_sample(sample, trips.method), value_width)
    lines.append(format_pair("sample", first))
    lines += [format_pair("", line) for line in rest]

    clock_offset = sample.metrics.get("clock")
    if clock_offset is not None:
        lines.append(format_pair("clock", _format_clock_offset(clock_offset)))
    return lines


def _describe_sample(sample: Sample, method: PingMethod) -> str:
    """Return what it cost to take a sample, or its source if it came from Prometheus."""
    if method is PingMethod.NONE:  # nodes are not pinged if their metrics come from Prometheus
        return "from Prometheus " + text.plain(sample.parts.get("target", ""))
    cost = sample.cost
    cpu_time = "CPU unknown" if cost.node_cpu is None else f"{cost.node_cpu * 1000:.1f} ms node CPU"
    return f"{cpu_time}, {in_bytes(cost.bytes)}, in {text.seconds(cost.seconds)}"


def _format_clock_offset(seconds: float) -> str:
    """Describe how far a node's clock is ahead of this machine's, or behind it."""
    if abs(seconds) < 0.001:
        return "in sync"
    distance = text.seconds(abs(seconds))
    direction = "ahead" if seconds > 0 else "behind"
    return f"{distance} {direction}"


def format_temperatures(status: Status, width: int) -> list[StyledText]:
    """Return each sensor's temperature and critical limit, the hottest first."""
    sensors = probe_value(status, "temperatures")
    missing = format_missing(status, sensors, "sensors")
    if missing:
        return missing

    name_width = max(8, min(26, width - 24))
    lines: list[StyledText] = []
    for sensor in sorted(sensors, key=lambda sensor: -sensor.celsius):
        name = text.fit(sensor.sensor, name_width)
        degrees = text.fit(text.degrees(sensor.celsius), 5, right=True)
        is_too_hot = sensor.critical and sensor.celsius >= sensor.critical
        role = "critical" if is_too_hot else "text"
        limit = " critical at " + text.degrees(sensor.critical) if sensor.critical else ""
        lines.append(((name, "dim"), (f" {degrees}", role), (limit, "faint")))
    return lines


def format_gpus(status: Status, width: int) -> list[StyledText]:
    """Return each GPU's use, memory, temperature, power and processes."""
    gpus = probe_value(status, "gpus")
    missing = format_missing(status, gpus, "GPU")
    if missing:
        return missing

    lines: list[StyledText] = []
    for card in list_gpus(status):
        gpu = card.gpu
        lines.append(((f"{card.label} ", "dim"), (text.plain(gpu.name), "text")))
        heat_and_power = f"{text.degrees(gpu.celsius)} {text.number(gpu.watts)} W"
        lines.append(format_gauge("  use", gpu.share, width, more=heat_and_power))
        if gpu.memory:
            percent_used = None if gpu.memory_used is None else 100 * gpu.memory_used / gpu.memory
            lines.append(format_gauge("  memory", percent_used, width, more="of " + in_bytes(gpu.memory)))
        for holder in card.holders:
            user, _pid, memory, _age, _job, command = format_holder(holder)
            lines.append(((text.plain(f"  {user} "), "accent"), (text.plain(f"{memory} {command}"), "dim")))
    return lines


def format_disks(status: Status, width: int) -> list[StyledText]:
    """Return each disk's throughput and utilisation."""
    disks = probe_value(status, "disks")
    missing = format_missing(status, disks, "disks")
    if missing:
        return missing

    name_width = max(8, min(16, width - 30))
    lines: list[StyledText] = []
    for disk in disks:
        name = text.fit(disk.name, name_width)
        read = text.amount(disk.read)
        written = text.amount(disk.written)
        busy = text.percent(disk.busy)
        lines.append(((name, "dim"), (f" {read:>5} r {written:>5} w", "text"), (f"  {busy:>4} busy", "dim")))
    return lines


def filesystem_rows(data: PanelData, width: int) -> list[PanelRow]:
    """Return a row for each local file system, the fullest first. Its key is the mount point."""
    filesystems = probe_value(data.status, "filesystems")
    missing = format_missing(data.status, filesystems, "local file systems")
    if missing:
        return [PanelRow(line) for line in missing]

    filesystems = sorted(filesystems, key=lambda filesystem: -filesystem.percent)
    is_wide = width >= 80
    mount_width = _choose_mount_width(filesystems, width, is_wide)
    details_width = max(12, width // 3)  # the same in each row, so that all bars have one length
    problem_roles = find_problem_roles(data.status)

    rows = []
    for filesystem in filesystems:
        details = _describe_filesystem(filesystem, is_wide)
        role = problem_roles.get(filesystem.mount, "")
        gauge = format_gauge(
            filesystem.mount,
            filesystem.percent,
            width,
            more=details,
            label=mount_width,
            reserve=details_width,
            role=role,
        )
        rows.append(PanelRow(gauge, key=filesystem.mount))
    return rows


def _choose_mount_width(filesystems: Sequence[Any], width: int, is_wide: bool) -> int:
    """Return the width of the column of mount points, with the blank after them."""
    in_overview = filesystems[:MAX_LINES]  # the others appear only if the panel is expanded
    longest_mount = max((text.width(filesystem.mount) for filesystem in in_overview), default=8)
    limit = 40 if is_wide else 20
    return max(8, min(limit, longest_mount + 1, width // 3))


def find_problem_roles(status: Status) -> dict[str, str]:
    """Return the role for the bar of each mount point that has a confirmed problem: the colour of that problem."""
    roles: dict[str, str] = {}
    for problem in status.verdict.reasons:
        is_confirmed = not problem.soft
        if problem.rule == "disk" and is_confirmed:
            mount = problem.object
            roles[mount] = STATE_ROLES[problem.state]
    return roles


def _describe_filesystem(filesystem: Any, is_wide: bool) -> str:
    """Return the text after a file system's bar.

    Inodes are named only if more than half of them are used, and they will run out before the space.
    """
    details = []
    inodes = filesystem.inodes_percent
    if inodes is not None and inodes > max(50.0, filesystem.percent):
        details.append("inodes " + text.percent(inodes))
    if filesystem.read_only:
        details.append("read-only")

    free = in_bytes(filesystem.free) + " free"
    if is_wide:
        free += f" of {in_bytes(filesystem.size)}, {filesystem.type}"
    details.append(free)
    return ", ".join(details)
