"""CPU usage since the previous sample, in total and per core. Format: proc(5), /proc/stat, in clock ticks.

If there is nothing to measure, `parse` returns `Unsupported` with the reason. `malformed` builds one for invalid text.
"""

from __future__ import annotations

import re
from collections.abc import Mapping, MutableMapping
from dataclasses import dataclass
from operator import sub

from ...model import Unsupported
from .frame import Tier
from .probe import Probe, malformed

FILE = "/proc/stat"
CORES = 4096
"""The most logical CPUs that are counted."""

Times = tuple[int, ...]
"""Clock ticks since the boot: user, nice, system, idle, iowait, irq, softirq, steal. Guest time is included in user."""

# `cpu  ` or `cpu7 `, the eight times, and up to four newer ones.
# Kernels before 2.6.11 lack steal, but their sshd is too old to log in to anyway.
_TOTAL = re.compile(rb"cpu +" + rb" ".join([rb"([0-9]{1,19}+)"] * 8) + rb"(?: [0-9]{1,19}+){0,4}\n")
_CORE = re.compile(rb"^cpu(\d{1,5}) " + rb" ".join([rb"(\d{1,19})"] * 8) + rb"(?: \d{1,19}){0,4}$", re.M)


@dataclass(frozen=True, slots=True)
class Core:
    """One logical CPU."""

    number: int
    share: float | None
    """Percent in use; None in the first sample."""


@dataclass(frozen=True, slots=True)
class Cpu:
    """The usage of all CPUs, in percent of the time since the previous sample. It is None in the first sample."""

    count: int
    """Logical CPUs online."""
    share: float | None = None
    user: float | None = None
    system: float | None = None
    iowait: float | None = None
    steal: float | None = None
    cores: tuple[Core, ...] = ()


def totals(text: bytes) -> Times | None:
    """Return the times of all CPUs together, from the first line of /proc/stat. None if that is malformed."""
    match = _TOTAL.match(text)
    return tuple(map(int, match.groups())) if match else None


def cores(text: bytes) -> dict[int, tuple[int, int]]:
    """Parse /proc/stat into (ticks in use, all ticks) by the number of the core."""
    ticks_by_core: dict[int, tuple[int, int]] = {}
    for groups in _CORE.findall(text)[:CORES]:
        number, user, nice, system, idle, iowait, irq, softirq, steal = map(int, groups)
        busy = user + nice + system + irq + softirq + steal
        ticks_by_core[number] = (busy, busy + idle + iowait)
    return ticks_by_core


def count(text: bytes) -> int:
    """Count the logical CPUs that are online. Each has a line `cpuN ...` in /proc/stat, after that of the total."""
    return min(text.count(b"\ncpu"), CORES)


def measure(out: MutableMapping[str, float], before: Times, after: Times) -> None:
    """Write the percentages of CPU usage between two samples into `out`, by the name of the metric.

    A time that has decreased, as iowait can, counts as 0. If no time has passed, nothing is written.
    """
    user, nice, system, idle, iowait, irq, softirq, steal = [
        ticks if ticks > 0 else 0 for ticks in map(sub, after, before, strict=False)
    ]
    total = user + nice + system + idle + iowait + irq + softirq + steal
    if total:
        out["cpu"] = 100.0 * (total - idle - iowait) / total
        out["cpu.user"] = 100.0 * (user + nice) / total
        out["cpu.system"] = 100.0 * (system + irq + softirq) / total
        out["cpu.iowait"] = 100.0 * iowait / total
        out["cpu.steal"] = 100.0 * steal / total


def shares(before: Mapping[int, tuple[int, int]], after: Mapping[int, tuple[int, int]]) -> dict[int, float]:
    """Return percent in use by core number, omitting cores whose counters did not advance.

    `before` and `after` are the results of `cores` for two samples: (ticks in use, all ticks) by core number.
    """
    percentages: dict[int, float] = {}
    for number, (busy, total) in after.items():
        if number not in before:
            continue
        old_busy, old_total = before[number]
        if total > old_total:
            percent = 100.0 * (busy - old_busy) / (total - old_total)
            percentages[number] = min(100.0, max(0.0, percent))
    return percentages


def parse(text: bytes, before: tuple[Times, Mapping[int, tuple[int, int]]] | None = None) -> Cpu | Unsupported:
    """Parse /proc/stat. `before` has the results of `totals` and `cores` for the previous sample."""
    times = totals(text)
    if times is None:
        return malformed(text) if text else Unsupported("no /proc/stat")
    core_ticks = cores(text)

    usage: dict[str, float] = {}
    core_shares: dict[int, float] = {}
    if before is not None:
        old_times, old_core_ticks = before
        measure(usage, old_times, times)
        core_shares = shares(old_core_ticks, core_ticks)

    return Cpu(
        count=count(text),
        share=usage.get("cpu"),
        user=usage.get("cpu.user"),
        system=usage.get("cpu.system"),
        iowait=usage.get("cpu.iowait"),
        steal=usage.get("cpu.steal"),
        cores=tuple(Core(number, core_shares.get(number)) for number in sorted(core_ticks)),
    )


PROBE = Probe("cpu", Tier.FAST, parse, files=(FILE,))
