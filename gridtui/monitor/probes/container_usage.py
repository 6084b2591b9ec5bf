"""Measure the CPU and memory of running containers on demand, with container_usage.sh.

The figures are those of `docker stats`, but come from the kernel's cgroups, which every login may read. The engines'
own commands would mislead: `podman stats --no-stream` gives the average since the container's start
(containers/podman#25709), and in Podman 4.3 it fails altogether if one container has no cgroup.

Formats: the kernel's admin guide, "Control Group v2", "Memory Resource Controller" and "CPU Accounting Controller".
"""

from __future__ import annotations

import re
from collections import defaultdict
from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from pathlib import Path

from ..._base.scripts import read_stripped_script
from ...ssh import portable
from .containers import Container

TIMEOUT = 10.0
"""Seconds."""

_CLOCK = re.compile(r"^/proc/uptime:(\d{1,12}\.\d{1,9}) .*$", re.M | re.A)
_COUNTER = re.compile(
    r"^/.*[/:-](?P<id>[0-9a-f]{12})[0-9a-f]{52}[^/\n]*/(?P<file>[a-z._]+):(?P<key>[a-z_]+ )?(?P<value>\d{1,20})$",
    re.M | re.A,
)
_CPU_COUNTERS = {"cpu.stat usage_usec": 1e-6, "cpuacct.usage": 1e-9}
"""The counter of CPU time in cgroup v2 and in v1, each with the seconds in its unit."""
_MEMORY_COUNTERS = {
    "memory.current": "memory.stat inactive_file",
    "memory.usage_in_bytes": "memory.stat total_inactive_file",
}
"""The counter of memory in cgroup v2 and in v1, each with that of the cache which `docker stats` subtracts."""


@dataclass(frozen=True, slots=True)
class ContainerUsage:
    """What a container uses. A field is None if it could not be measured."""

    cpu: float | None = None
    """Per cent of one CPU, during about a second."""
    memory: int | None = None
    """Bytes, without the files in the cache that have not been used recently."""


def build_usage_command(containers: Iterable[Container]) -> str:
    """Return the command that measures the running ones of these containers, or "" if there are none."""
    running = [container for container in containers if container.running and container.pid]
    arguments = [f"{container.pid}:{container.id}" for container in running]
    if not arguments:
        return ""
    script = read_stripped_script(Path(__file__).with_suffix(".sh"))
    # Appended words are not part of the script, whose length csh limits.
    return f"exec {portable(script)} {' '.join(arguments)}"


def parse_usage(stdout: bytes) -> dict[str, ContainerUsage]:
    """Parse the output of `build_usage_command` into the usage by short id. Incomplete output gives none."""
    match _CLOCK.split(stdout.decode(errors="replace")):
        case [_login_noise, start, first_reading, end, second_reading]:
            seconds = float(end) - float(start)
        case _:
            return {}

    earlier = _parse_counters(first_reading)
    usages = {}
    for container_id, counters in _parse_counters(second_reading).items():
        cpu = _compute_cpu(earlier.get(container_id, {}), counters, seconds)
        usages[container_id] = ContainerUsage(cpu, _compute_memory(counters))
    return usages


def _parse_counters(reading: str) -> dict[str, dict[str, int]]:
    """Return the counters of each container. A counter is named after its file and its key there, if it has one."""
    counters: dict[str, dict[str, int]] = defaultdict(dict)
    for match in _COUNTER.finditer(reading):
        name = f"{match['file']} {match['key'] or ''}".strip()
        counters[match["id"]][name] = int(match["value"])
    return counters


def _compute_cpu(before: Mapping[str, int], after: Mapping[str, int], seconds: float) -> float | None:
    for name, unit in _CPU_COUNTERS.items():
        if name in before and name in after:
            used = (after[name] - before[name]) * unit
            has_restarted = used < 0
            if seconds > 0 and not has_restarted:
                return 100 * used / seconds
    return None


def _compute_memory(counters: Mapping[str, int]) -> int | None:
    for total, cache in _MEMORY_COUNTERS.items():
        if total in counters and cache in counters:
            # The two are read at different moments. `docker stats` then shows the total too.
            is_consistent = counters[cache] < counters[total]
            return counters[total] - counters[cache] if is_consistent else counters[total]
    return None
