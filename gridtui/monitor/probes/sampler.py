"""Turn the blocks that a node sends into samples: compute rates from counters, and carry slow values forward.

Every block has the "fast" files of /proc. Only some also have the sections of the GPU probe or of the "slow" probes. A
sample has "parts", which are the parsed values of the probes, and "metrics", which are numbers.

Rates use the node's uptime, because arrival times vary with the network and with the controller's load. A FAST sample
must take well under 0.1 ms on the controller, so details such as single cores are parsed on first access.
"""

from __future__ import annotations

from collections.abc import Container, Iterator, Mapping
from dataclasses import dataclass
from types import MappingProxyType
from typing import Any

from ...model import NOTHING, Cost, Sample, Unsupported
from . import cgroup, clock, cpu, devices, disks, load, memory, network, overhead, pressure, uptime
from .catalogue import PROBES
from .cpu import CORES, Times, cores
from .devices import MAX_DEVICES
from .frame import FAST_SECTION, Block, Tier
from .loop import FAST_FILES, SEPARATOR
from .probe import SKIPPED, parse_safely

DeviceCounters = dict[bytes, tuple[int, int, int]]
"""Three counters by the name of the device: see `disks.Counters` and `network.Counters`."""

_MAX_COUNTER = 1 << 70


@dataclass(slots=True)
class Counters:
    """Counters since boot, from which the next sample computes rates. `check` stores them as JSON between runs."""

    boot_id: str
    uptime: float
    times: Times | None
    stat: bytes
    """/proc/stat, whose cores are parsed on demand. Empty when restored from JSON."""
    disks: DeviceCounters
    nets: DeviceCounters
    parsed_cores: Mapping[int, tuple[int, int]] | None = None

    def cores(self) -> Mapping[int, tuple[int, int]]:
        """Return (ticks in use, all ticks) by the number of the core."""
        if self.parsed_cores is None:
            self.parsed_cores = cores(self.stat)
        return self.parsed_cores

    def to_json(self) -> dict[str, Any]:
        """Return the data that `from_json` restores."""
        return {
            "boot_id": self.boot_id,
            "uptime": self.uptime,
            "cpu": list(self.times or ()),
            "cores": {str(number): list(pair) for number, pair in self.cores().items()},
            # The names are bytes. latin-1 turns any bytes into text and back without loss.
            "disks": {name.decode("latin-1"): list(value) for name, value in self.disks.items()},
            "nets": {name.decode("latin-1"): list(value) for name, value in self.nets.items()},
        }


def from_json(data: object) -> Counters | None:
    """Undo `Counters.to_json`, or return None for invalid data.

    It does not raise, because a damaged state file must cost only the rates of one run.
    """
    if not isinstance(data, dict):
        return None
    boot_id = data.get("boot_id")
    uptime = data.get("uptime")
    if not isinstance(boot_id, str) or not boot_id:
        return None
    if not isinstance(uptime, float | int) or not 0 <= uptime < 1e12:
        return None

    return Counters(
        boot_id=boot_id,
        uptime=float(uptime),
        times=_restore_numbers(data.get("cpu"), count=8),
        stat=b"",
        disks=_restore_devices(data.get("disks")),
        nets=_restore_devices(data.get("nets")),
        parsed_cores=_restore_cores(data.get("cores")),
    )


def _restore_cores(data: object) -> dict[int, tuple[int, int]]:
    """Restore the ticks of each core from JSON. Invalid entries are left out."""
    by_core = {}
    for key, value in _list_items(data, limit=CORES):
        is_core_number = key.isascii() and key.isdigit() and len(key) < 6
        ticks = _restore_numbers(value, count=2)
        if is_core_number and ticks is not None:
            busy, total = ticks
            by_core[int(key)] = (busy, total)
    return by_core


def _restore_devices(data: object) -> DeviceCounters:
    """Restore the three counters of each disk or interface from JSON. Invalid entries are left out."""
    by_device: DeviceCounters = {}
    for name, value in _list_items(data, MAX_DEVICES):
        numbers = _restore_numbers(value, count=3)
        if numbers is not None:
            by_device[name.encode("latin-1", "replace")] = (numbers[0], numbers[1], numbers[2])
    return by_device


def _list_items(data: object, limit: int) -> list[tuple[str, object]]:
    """Return the first `limit` items of a JSON object, and none if `data` is something else."""
    if not isinstance(data, dict):
        return []
    return [(key, value) for key, value in data.items() if isinstance(key, str)][:limit]


def _restore_numbers(data: object, count: int) -> tuple[int, ...] | None:
    """Return a JSON list of exactly `count` valid counters as a tuple, and None for anything else."""
    if not isinstance(data, list | tuple) or len(data) != count:
        return None
    if all(type(item) is int and 0 <= item < _MAX_COUNTER for item in data):
        return tuple(data)
    return None


MIN_INTERVAL = 0.05
"""Minimum seconds between samples for a rate. The uptime has a resolution of 0.01 s."""

_SLOW_PROBES = tuple(probe for probe in PROBES if probe.sections and probe.tier is not Tier.FAST)
_COST_WINDOW = 100  # blocks in the moving average of the cost
_COST_MIN_BLOCKS = 8  # blocks needed to average out the 10 ms resolution
_FILE_COUNT = len(FAST_FILES)
_STAT_POSITION = FAST_FILES.index("/proc/stat")
_MEMINFO_POSITION = FAST_FILES.index("/proc/meminfo")
_FAST_PARTS = ("uptime", "load", "memory", "pressure", "cpu", "disks", "network")


def _split_files(text: bytes) -> list[bytes]:
    """Split the fast section into the texts of the `FAST_FILES`, between which the node puts `SEPARATOR`.

    If their number is wrong, every text is a placeholder, which the parsers reject as malformed.
    """
    # The section lacks its last newline. If the last file is empty, that newline was the end of a separator.
    pieces = (text + b"\n").split(SEPARATOR)
    return pieces if len(pieces) == _FILE_COUNT else [b"wrong number of files"] * _FILE_COUNT


@dataclass(slots=True, eq=False, repr=False)
class SampleParts(Mapping[str, Any]):
    """The parsed value of each probe, for `Sample.parts`. The fast parts are parsed on first access."""

    text: bytes
    """The fast section of the block."""
    before: Counters | None
    """The baseline for rates, which is `seconds` old."""
    seconds: float
    known_devices: devices.Devices
    slow: Mapping[str, Any]
    _parsed: dict[str, Any] | None = None

    def __getitem__(self, name: str) -> Any:
        if name not in _FAST_PARTS:
            return self.slow[name]
        if self._parsed is None:
            self._parsed = {}
        if name not in self._parsed:
            self._parsed[name] = self._parse(name)
        return self._parsed[name]

    def get(self, name: str, default: Any = None) -> Any:
        """Return a part, or `default`. Several optional parts are looked up in each sample, so this raises nothing."""
        return self[name] if name in _FAST_PARTS else self.slow.get(name, default)

    def measure_cores(self) -> dict[int, float]:
        """Return percent in use by core, without building the part `cpu`."""
        if self.before is None:
            return {}
        stat = _split_files(self.text)[_STAT_POSITION]
        return cpu.shares(self.before.cores(), cpu.cores(stat))

    def _parse(self, name: str) -> Any:
        """Parse one of the `_FAST_PARTS`."""
        boot, up, loadavg, stat, meminfo, arcstats, diskstats, netdev, *pressures, _ = _split_files(self.text)
        before = self.before
        match name:
            case "uptime":
                return uptime.parse(boot, up)
            case "load":
                return load.parse(loadavg)
            case "memory":
                return memory.parse(meminfo, arcstats)
            case "pressure":
                return pressure.parse(*pressures)
            case "cpu":
                old_ticks = (before.times, before.cores()) if before and before.times else None
                return cpu.parse(stat, old_ticks)
            case "disks":
                old_disks = before.disks if before else None
                return disks.parse(diskstats, self.known_devices, old_disks, self.seconds)
            case _:
                old_nets = before.nets if before else None
                return network.parse(netdev, self.known_devices, old_nets, self.seconds)

    def __iter__(self) -> Iterator[str]:
        return iter((*_FAST_PARTS, *self.slow))

    def __len__(self) -> int:
        return len(_FAST_PARTS) + len(self.slow)

    def __repr__(self) -> str:
        return repr(dict(self))


class SampleMetrics(Mapping[str, float]):
    """The numbers of a sample, for `Sample.metrics`.

    All are in `eager`, except for `cpu.core`, the usage of the busiest core. It needs every core to be parsed, so it is
    computed on access. It exists whenever `cpu` does.
    """

    __slots__ = ("_parts", "eager")

    def __init__(self, eager: dict[str, float], parts: SampleParts) -> None:
        self.eager = eager
        self._parts = parts

    def get(self, name: str, default: Any = None) -> Any:
        """Return a metric, or `default`. If single cores cannot be measured, `cpu.core` is the usage of all CPUs."""
        if name != "cpu.core" or "cpu" not in self.eager:
            return self.eager.get(name, default)
        return max(self._parts.measure_cores().values(), default=self.eager["cpu"])

    def __getitem__(self, name: str) -> float:
        value: float | None = self.get(name)
        if value is None:
            raise KeyError(name)
        return value

    def __contains__(self, name: object) -> bool:
        if name == "cpu.core":
            return "cpu" in self.eager
        return name in self.eager

    def __iter__(self) -> Iterator[str]:
        if "cpu" in self.eager:
            return iter((*self.eager, "cpu.core"))
        return iter(self.eager)

    def __len__(self) -> int:
        if "cpu" in self.eager:
            return len(self.eager) + 1
        return len(self.eager)

    def __repr__(self) -> str:
        return repr(dict(self))


class Sampler:
    """Builds the samples of one connection.

    To continue the rates after a reconnect, pass the result of `counters()` to the next sampler.
    """

    def __init__(self, node: str, counters: Mapping[str, Any] | None = None) -> None:
        self.node = node
        self._before: Counters | None = from_json(counters)
        """The baseline for the next rates."""
        self.findings = str((counters or {}).get("findings", ""))
        """Says which costly searches of slow probes have found nothing, so that the node's next loop can skip them."""
        self._devices = devices.Devices()
        self._container: cgroup.ContainerLimits | Unsupported = Unsupported()
        """The limits of the node, if it is a container whose /proc describes the host."""
        self._slow_parts: dict[str, Any] = {"taken": NOTHING}
        """The latest value of each GPU and slow probe. The entry `taken` has the time of each, by the same names."""
        self._slow_metrics_by_probe: dict[str, Mapping[str, float]] = {}
        self._slow_metrics: dict[str, float] = {}
        """The metrics of all these probes together."""
        self._last_overhead: tuple[Tier, float] | None = None
        """The tier of the last block, and the CPU seconds that the node's loop had used before it."""
        self._mean_costs: dict[Tier, tuple[int, float]] = {}
        """By tier: the number of blocks in the mean, and their mean CPU seconds."""

    def counters(self) -> dict[str, Any]:
        """Return the latest counters as JSON data; {} before the first sample."""
        if self._before is None:
            return {}
        return self._before.to_json() | {"findings": self.findings}

    @property
    def slow_metrics(self) -> Container[str]:
        """The metrics that fast samples repeat instead of measuring them."""
        return self._slow_metrics

    def sample(self, block: Block, now: float, sent: float) -> Sample:
        """Build the sample for time `now`. `sent` is when the tick was sent; both are the controller's wall clock.

        Invalid output never raises: it is `Unsupported` in `parts` and missing from `metrics`. `parts["taken"]` holds
        the time of each slow part.
        """
        # Only some blocks describe the devices and the container. The others use the last description.
        if "devices" in block.sections:
            self._devices = devices.parse(block.sections["devices"])
            self._container = cgroup.parse(block.sections.get("cgroup", b""))

        text = block.sections.get(FAST_SECTION, b"")
        files = _split_files(text)
        # In a container, these files describe the host. They are rewritten with the container's own values.
        host_meminfo = None
        if isinstance(self._container, cgroup.ContainerLimits):
            host_meminfo = files[_MEMINFO_POSITION]
            files = cgroup.localise(files, self._container)
            text = SEPARATOR.join(files)
        boot, up, loadavg, stat, meminfo, arcstats, diskstats, netdev, *pressures, loop_stat = files

        metrics: dict[str, float] = {}
        memory.measure(metrics, meminfo, arcstats)
        # Whatever its limit, a container cannot get more than the host has left.
        if host_meminfo is not None and "mem.free" in metrics:
            metrics["mem.free"] = min(metrics["mem.free"], cgroup.read_host_available(host_meminfo))
        pressure.measure(metrics, *pressures)
        _measure_load(metrics, loadavg, stat)

        # Rates need the uptime.
        boot_id = ""
        before = None
        seconds = 0.0
        node_uptime = uptime.parse(boot, up)
        if isinstance(node_uptime, uptime.Uptime):
            metrics["uptime"] = node_uptime.seconds
            boot_id = node_uptime.boot_id
            disk_counters = disks.counters(diskstats, self._devices)
            net_counters = network.counters(netdev, self._devices)
            after = Counters(boot_id, node_uptime.seconds, cpu.totals(stat), stat, disk_counters, net_counters)
            before, seconds = self._advance_baseline(after)
            if before is not None:
                _measure_rates(metrics, before, after, seconds)

        has_more_than_fast_section = len(block.sections) > 1
        if block.tier is not Tier.FAST or has_more_than_fast_section:
            self._update_slow_values(block, now, sent)
        metrics.update(self._slow_metrics)

        parts = SampleParts(text, before, seconds, self._devices, self._slow_parts)
        node_cpu = self._update_mean_cost(block.tier, loop_stat)
        cost = Cost(node_cpu, bytes=block.size, seconds=max(0.0, block.ended - sent))
        return Sample(self.node, now, boot_id, parts, SampleMetrics(metrics, parts), cost)

    def _advance_baseline(self, after: Counters) -> tuple[Counters | None, float]:
        """Make `after` the baseline for the next rates, and return the old baseline with its age in seconds.

        Returns (None, 0.0) if there can be no rates: at first, after a reboot, or if the uptime has not advanced.
        """
        before = self._before
        self._before = after
        if before is None:
            return None, 0.0
        if before.boot_id != after.boot_id:
            self._forget_slow_values()
            return None, 0.0

        seconds = after.uptime - before.uptime
        if seconds >= MIN_INTERVAL:
            return before, seconds
        is_too_soon = seconds >= 0  # otherwise the uptime has gone back, and the old baseline is useless
        if is_too_soon:
            self._before = before  # keep the old baseline for the next sample
        return None, 0.0

    def _forget_slow_values(self) -> None:
        """Drop what was measured before a reboot."""
        self._slow_parts = {"taken": NOTHING}
        self._slow_metrics_by_probe = {}
        self._slow_metrics = {}
        self._last_overhead = None

    def _update_slow_values(self, block: Block, now: float, sent: float) -> None:
        """Parse the sections of the GPU and slow probes in this block. Later samples repeat their parts and metrics.

        `now` is the time of the sample. `sent` is that of the request, which the offset of the node's clock needs.
        """
        # These are new dictionaries, so that earlier samples do not change.
        values = self._parse_slow_probes(block)
        parts = {**self._slow_parts, **values}
        taken = {**self._slow_parts["taken"], **dict.fromkeys(values, now)}

        if isinstance(self._container, cgroup.ContainerLimits):
            parts["container_start"] = self._container.started
        if block.clock is not None:
            offset = clock.measure(block, sent)
            parts["clock"] = offset
            taken["clock"] = now
            self._slow_metrics_by_probe["clock"] = {} if isinstance(offset, Unsupported) else clock.metrics(offset)
        parts["taken"] = MappingProxyType(taken)
        self._slow_parts = parts

        self._slow_metrics = {}
        for metrics in self._slow_metrics_by_probe.values():
            self._slow_metrics.update(metrics)

        # Only slow blocks have the section `findings`. The node is untrusted, so keep only a short ASCII text.
        old_findings = self.findings.encode()
        findings = block.sections.get("findings", old_findings)
        self.findings = findings[:200].decode("ascii", "ignore")

    def _parse_slow_probes(self, block: Block) -> dict[str, Any]:
        """Return the value of each GPU or slow probe that this block should have, and store its metrics.

        A slow block should have all probes. One that is missing from it was left out of the loop, and gets `SKIPPED`.
        """
        values = {}
        for probe in _SLOW_PROBES:
            if probe.sections[0] in block.sections:
                texts = [block.sections.get(name, b"") for name in probe.sections]
                value = parse_safely(probe, *texts)
                values[probe.name] = value
                self._slow_metrics_by_probe[probe.name] = {} if isinstance(value, Unsupported) else probe.metrics(value)
            elif block.tier is Tier.SLOW:
                values[probe.name] = SKIPPED
                self._slow_metrics_by_probe.pop(probe.name, None)
        return values

    def _update_mean_cost(self, tier: Tier, loop_stat: bytes) -> float | None:
        """Return the node's mean CPU seconds per block of this tier, or None until there are enough blocks.

        `loop_stat` is /proc/PID/stat of the loop's shell, from the current block.
        """
        spent = overhead.parse(loop_stat)
        if isinstance(spent, Unsupported):
            return None

        # `spent` counts only child processes that have ended, and so not the one that reads the files of this block.
        # Its growth is therefore the cost of the previous block.
        if self._last_overhead is not None:
            last_tier, spent_before = self._last_overhead
            if spent >= spent_before:
                count, mean = self._mean_costs.get(last_tier, (0, 0.0))
                # A running mean. Once the count stays at its limit, older blocks fade out.
                count = min(count + 1, _COST_WINDOW)
                mean += (spent - spent_before - mean) / count
                self._mean_costs[last_tier] = (count, mean)
        self._last_overhead = (tier, spent)

        count, mean = self._mean_costs.get(tier, (0, 0.0))
        needed = _COST_MIN_BLOCKS if tier is Tier.FAST else 1
        return mean if count >= needed else None


def _measure_load(metrics: dict[str, float], loadavg: bytes, stat: bytes) -> None:
    """Write the load averages into `metrics`, and also the load per CPU."""
    load.measure(metrics, loadavg)
    cpus = cpu.count(stat)
    if cpus and "load" in metrics:
        metrics["load.cpu"] = metrics["load"] / cpus


def _measure_rates(metrics: dict[str, float], before: Counters, after: Counters, seconds: float) -> None:
    """Write the rates of disks, network and CPU between two samples into `metrics`."""
    disks.measure(metrics, before.disks, after.disks, seconds)
    network.measure(metrics, before.nets, after.nets, seconds)
    if before.times is not None and after.times is not None:
        cpu.measure(metrics, before.times, after.times)
