"""Turn blocks into samples: compute rates from counters and carry slow values forward.

Rates use the node's uptime, because arrival times vary with network and controller load. A FAST sample must take well under 0.1 ms on the
controller, so details such as single cores are parsed on first access.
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
        """Core number to (ticks in use, all ticks)."""
        if self.parsed_cores is None:
            self.parsed_cores = cores(self.stat)
        return self.parsed_cores

    def to_json(self) -> dict[str, Any]:
        return {
            "boot_id": self.boot_id,
            "uptime": self.uptime,
            "cpu": list(self.times or ()),
            "cores": {str(number): list(pair) for number, pair in self.cores().items()},
            "disks": {name.decode("latin-1"): list(value) for name, value in self.disks.items()},
            "nets": {name.decode("latin-1"): list(value) for name, value in self.nets.items()},
        }


def from_json(data: object) -> Counters | None:
    """Restore counters, or return None for invalid data: a damaged state file must cost only one run's rates."""
    if not isinstance(data, dict):
        return None
    boot_id = data.get("boot_id")
    uptime = data.get("uptime")
    if not isinstance(boot_id, str) or not boot_id or not isinstance(uptime, float | int) or not 0 <= uptime < 1e12:
        return None
    times = _numbers(data.get("cpu"), 8)
    by_core: dict[int, tuple[int, int]] = {}
    for number, pair in _table(data.get("cores"), CORES):
        numbers = _numbers(pair, 2)
        if numbers is not None and number.isascii() and number.isdigit() and len(number) < 6:
            by_core[int(number)] = (numbers[0], numbers[1])
    return Counters(
        boot_id, float(uptime), times, b"", _devices(data.get("disks")), _devices(data.get("nets")), by_core
    )


def _devices(data: object) -> DeviceCounters:
    by_device: DeviceCounters = {}
    for name, value in _table(data, MAX_DEVICES):
        numbers = _numbers(value, 3)
        if numbers is not None:
            by_device[name.encode("latin-1", "replace")] = (numbers[0], numbers[1], numbers[2])
    return by_device


def _table(data: object, limit: int) -> list[tuple[str, object]]:
    if not isinstance(data, dict):
        return []
    return [(key, value) for key, value in data.items() if isinstance(key, str)][:limit]


def _numbers(data: object, count: int) -> tuple[int, ...] | None:
    if not isinstance(data, list | tuple) or len(data) != count:
        return None
    numbers = tuple(item for item in data if type(item) is int and 0 <= item < _MAX_COUNTER)
    return numbers if len(numbers) == count else None


MIN_INTERVAL = 0.05
"""Minimum seconds between samples for a rate. The uptime has a resolution of 0.01 s."""

_SLOW = tuple(probe for probe in PROBES if probe.sections and probe.tier is not Tier.FAST)
_COST_WINDOW = 100  # blocks in the moving average of the cost
_COST_MIN_BLOCKS = 8  # blocks needed to average out the 10 ms resolution
_FILES = len(FAST_FILES)
_FAST_PARTS = ("uptime", "load", "memory", "pressure", "cpu", "disks", "network")


def _split_files(text: bytes) -> list[bytes]:
    pieces = (text + b"\n").split(SEPARATOR)
    return pieces if len(pieces) == _FILES else [b"wrong number of files"] * _FILES


@dataclass(slots=True, eq=False, repr=False)
class SampleParts(Mapping[str, Any]):
    """`Sample.parts`. The fast parts are parsed on first access."""

    text: bytes
    before: Counters | None
    """The baseline for rates, which is `seconds` old."""
    seconds: float
    known_devices: devices.Devices
    slow: Mapping[str, Any]
    _parsed: dict[str, Any] | None = None

    def __getitem__(self, name: str) -> Any:
        if name not in _FAST_PARTS:
            return self.slow[name]
        parsed = self._parsed = self._parsed or {}
        if name not in parsed:
            parsed[name] = self._parse(name)
        return parsed[name]

    def measure_cores(self) -> dict[int, float]:
        """Return percent in use by core, without building the part `cpu`."""
        return cpu.shares(self.before.cores(), cpu.cores(_split_files(self.text)[3])) if self.before else {}

    def _parse(self, name: str) -> Any:
        boot, up, loadavg, stat, meminfo, arcstats, diskstats, netdev, *stalls, _ = _split_files(self.text)
        before = self.before
        match name:
            case "uptime":
                return uptime.parse(boot, up)
            case "load":
                return load.parse(loadavg)
            case "memory":
                return memory.parse(meminfo, arcstats)
            case "pressure":
                return pressure.parse(*stalls)
            case "cpu":
                return cpu.parse(stat, (before.times, before.cores()) if before and before.times else None)
            case "disks":
                return disks.parse(diskstats, self.known_devices, before.disks if before else None, self.seconds)
        return network.parse(netdev, self.known_devices, before.nets if before else None, self.seconds)

    def __iter__(self) -> Iterator[str]:
        return iter((*_FAST_PARTS, *self.slow))

    def __len__(self) -> int:
        return len(_FAST_PARTS) + len(self.slow)

    def __repr__(self) -> str:
        return repr(dict(self))


class SampleMetrics(Mapping[str, float]):
    """`Sample.metrics`: the values in `eager`, and `cpu.core`, which needs every core to be parsed."""

    __slots__ = ("_parts", "eager")

    def __init__(self, eager: dict[str, float], parts: SampleParts) -> None:
        self.eager = eager
        self._parts = parts

    def get(self, name: str, default: Any = None) -> Any:
        if name != "cpu.core" or "cpu" not in self.eager:
            return self.eager.get(name, default)
        return max(self._parts.measure_cores().values(), default=self.eager["cpu"])

    def __getitem__(self, name: str) -> float:
        value: float | None = self.get(name)
        if value is None:
            raise KeyError(name)
        return value

    def __contains__(self, name: object) -> bool:
        return ("cpu" if name == "cpu.core" else name) in self.eager

    def __iter__(self) -> Iterator[str]:
        return iter((*self.eager, "cpu.core") if "cpu" in self.eager else self.eager)

    def __len__(self) -> int:
        return len(self.eager) + ("cpu" in self.eager)

    def __repr__(self) -> str:
        return repr(dict(self))


class Sampler:
    """Builds samples for one connection. Pass `counters()` to the next sampler to continue rates after a reconnect."""

    def __init__(self, node: str, counters: Mapping[str, Any] | None = None) -> None:
        self.node = node
        self._before: Counters | None = from_json(counters)
        self.findings = str((counters or {}).get("findings", ""))
        """For the next `loop.script`."""
        self._devices = devices.Devices()
        self._container: cgroup.ContainerLimits | Unsupported = Unsupported()
        self._slow_parts: dict[str, Any] = {"taken": NOTHING}
        self._slow_metrics: dict[str, Mapping[str, float]] = {}
        self._slow: dict[str, float] = {}
        self._overhead: tuple[Tier, float] | None = None
        self._means: dict[Tier, tuple[int, float]] = {}

    def counters(self) -> dict[str, Any]:
        """Return the latest counters as JSON data; {} before the first sample."""
        return self._before.to_json() | {"findings": self.findings} if self._before is not None else {}

    @property
    def slow_metrics(self) -> Container[str]:
        """The metrics that fast samples repeat instead of measuring them."""
        return self._slow

    def sample(self, block: Block, now: float, sent: float) -> Sample:
        """Build the sample for time `now`. `sent` is when the tick was sent; both are the controller's wall clock.

        Invalid output never raises: it is `Unsupported` in `parts` and missing from `metrics`. `parts["taken"]` holds the time of each slow
        part.
        """
        text = block.sections.get(FAST_SECTION, b"")
        files = original = _split_files(text)
        if "devices" in block.sections:
            self._devices = devices.parse(block.sections["devices"])
            self._container = cgroup.parse(block.sections.get("cgroup", b""))
        if isinstance(self._container, cgroup.ContainerLimits):
            files = cgroup.localise(files, self._container)
            text = SEPARATOR.join(files)
        boot, up, loadavg, stat, meminfo, arcstats, diskstats, netdev, *stalls, own = files

        out: dict[str, float] = {}
        age = uptime.parse(boot, up)
        memory.measure(out, meminfo, arcstats)
        if files is not original and "mem.free" in out:
            out["mem.free"] = min(out["mem.free"], cgroup.read_host_available(original[4]))
        pressure.measure(out, *stalls)
        load.measure(out, loadavg)
        if "load" in out and (cpus := cpu.count(stat)):
            out["load.cpu"] = out["load"] / cpus
        boot_id = ""
        before = None
        seconds = 0.0
        if isinstance(age, uptime.Uptime):
            out["uptime"] = age.seconds
            boot_id = age.boot_id
            after = Counters(
                boot_id,
                age.seconds,
                cpu.totals(stat),
                stat,
                disks.counters(diskstats, self._devices),
                network.counters(netdev, self._devices),
            )
            before, seconds = self._advance_baseline(after)
            if before is not None:
                disks.measure(out, before.disks, after.disks, seconds)
                network.measure(out, before.nets, after.nets, seconds)
                if before.times is not None and after.times is not None:
                    cpu.measure(out, before.times, after.times)
        if block.tier is not Tier.FAST or len(block.sections) > 1:
            self._take_slow(block, now, sent)
        out.update(self._slow)
        parts = SampleParts(text, before, seconds, self._devices, self._slow_parts)
        cost = Cost(self._cost(block.tier, own), block.size, max(0.0, block.ended - sent))
        return Sample(self.node, now, boot_id, parts, SampleMetrics(out, parts), cost)

    def _advance_baseline(self, after: Counters) -> tuple[Counters | None, float]:
        """Return the baseline for rates and its age in seconds. None at first, after a reboot, or if the uptime did not advance."""
        before = self._before
        if before is not None and before.boot_id == after.boot_id:
            seconds = after.uptime - before.uptime
            if 0 <= seconds < MIN_INTERVAL:
                return None, 0.0  # keep the older baseline for the next sample
            self._before = after
            return (before, seconds) if seconds > 0 else (None, 0.0)
        if before is not None:
            self._slow_parts = {"taken": NOTHING}
            self._slow_metrics = {}
            self._slow = {}
            self._overhead = None
        self._before = after
        return None, 0.0

    def _take_slow(self, block: Block, now: float, sent: float) -> None:
        # Copy, so that earlier samples do not change.
        parts = dict(self._slow_parts)
        taken = dict(self._slow_parts["taken"])
        for probe in _SLOW:
            if probe.sections[0] in block.sections:
                value = parse_safely(probe, *(block.sections.get(name, b"") for name in probe.sections))
                self._slow_metrics[probe.name] = {} if isinstance(value, Unsupported) else probe.metrics(value)
            elif block.tier is Tier.SLOW:
                value = SKIPPED
                self._slow_metrics.pop(probe.name, None)
            else:
                continue
            parts[probe.name] = value
            taken[probe.name] = now
        if isinstance(self._container, cgroup.ContainerLimits):
            parts["container_start"] = self._container.started
        self.findings = block.sections.get("findings", self.findings.encode())[:200].decode("ascii", "ignore")
        if block.clock is not None:
            offset = parts["clock"] = clock.measure(block, sent)
            taken["clock"] = now
            self._slow_metrics["clock"] = {} if isinstance(offset, Unsupported) else clock.metrics(offset)
        self._slow_parts = {**parts, "taken": MappingProxyType(taken)}
        self._slow = {name: value for metrics in self._slow_metrics.values() for name, value in metrics.items()}

    def _cost(self, tier: Tier, own: bytes) -> float | None:
        """Return the node's mean CPU time per block of this tier, or None until there are enough blocks."""
        spent = overhead.parse(own)
        if isinstance(spent, Unsupported):
            return None
        if self._overhead is not None:
            # The value excludes the process that read it, so the difference belongs to the previous block.
            last, earlier = self._overhead
            if spent >= earlier:
                count, mean = self._means.get(last, (0, 0.0))
                count = min(count + 1, _COST_WINDOW)
                self._means[last] = (count, mean + (spent - earlier - mean) / count)
        self._overhead = (tier, spent)
        count, mean = self._means.get(tier, (0, 0.0))
        return mean if count >= (_COST_MIN_BLOCKS if tier is Tier.FAST else 1) else None
