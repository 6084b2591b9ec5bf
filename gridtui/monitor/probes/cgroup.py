"""A container's own values. Formats: the kernel's Documentation/admin-guide/cgroup-v2.rst and cgroup-v1/.

In a container without lxcfs, /proc describes the host. The loop then also reads the container's cgroup, and `localise` rewrites the files
as lxcfs would, before they are parsed.
"""

from __future__ import annotations

import math
import re
from dataclasses import dataclass

from ...model import Unsupported
from .frame import Tier
from .probe import Probe

_NUMBER = rb"(\d{1,20})"
_IO = re.compile(rb"^(\d+):(\d+) (?:rbytes=N wbytes=N|Read N\n\S+ Write N)".replace(b"N", _NUMBER), re.M)
_DISK = re.compile(rb"^( *(\d+) +(\d+) \S+ \d+ \d+ )\d+((?: \d+){3} )\d+", re.M)


@dataclass(frozen=True, slots=True)
class ContainerLimits:
    """What the slow sample knows about the container."""

    memory: int | None
    """Bytes; None, or more than the host has, without a limit."""
    cpus: float
    started: float
    """The host's uptime at the container's start, in seconds."""
    tasks: int
    busy: int
    """Tasks that run or wait for I/O, which the load average counts."""
    has_io: bool


def _find(pattern: bytes, text: bytes) -> int | None:
    match = re.search(b"^" + pattern.replace(b"#", _NUMBER), text, re.M)
    return int(match[1]) if match else None


def parse(text: bytes) -> ContainerLimits | Unsupported:
    cpus = _find(rb"cpus #", text)
    if not cpus:
        return Unsupported("not a container")
    quota = _find(rb"\S+/cpu\.(?:max|cfs_quota_us):#", text)
    period = _find(rb"\S+/cpu\.(?:max:\S+ |cfs_period_us:)#", text)
    return ContainerLimits(
        _find(rb"\S+/memory\.(?:max|limit_in_bytes):#", text),
        min(cpus, 4096, quota / period if quota and period else cpus),
        (_find(rb"/proc/1/stat:.*\)(?: \S+){19} #", text) or 0) / 100,
        _find(rb"tasks #", text) or 0,
        len(re.findall(rb"^/proc/\d+/task/\d+/stat$", text, re.M)),
        b"\nio\n" in text,
    )


def localise(files: list[bytes], limits: ContainerLimits) -> list[bytes]:
    """Rewrite the fast files. The last one ends with those of the cgroup."""
    boot, up, loadavg, stat, meminfo, arcstats, diskstats, *rest = files
    own = rest[-1]
    if uptime := re.match(rb"\d{1,11}\.\d\d", up):
        up = b"%.2f 0.00\n" % max(0.0, float(uptime[0]) - limits.started)
        stat = _rewrite_stat(own, float(uptime[0]), limits.cpus) or stat
    if loads := re.match(rb"(\d{1,7}\.\d\d) (\d{1,7}\.\d\d) (\d{1,7}\.\d\d) ", loadavg):
        # The kernel has no load average for a cgroup. Its busy tasks are an estimate, and the host's load is a bound.
        bounded = (min(float(load), limits.busy) for load in loads.groups())
        loadavg = b"%.2f %.2f %.2f %d/%d 0\n" % (*bounded, limits.busy, limits.tasks)
    io = {
        (major, minor): [int(count) // 512 for count in counts if count] for major, minor, *counts in _IO.findall(own)
    }

    def rewrite_disk(line: re.Match[bytes]) -> bytes:
        read, written = io.get((line[2], line[3]), (0, 0))
        return b"%s%d%s%d" % (line[1], read, line[4], written)

    diskstats = _DISK.sub(rewrite_disk, diskstats) if limits.has_io else b""
    return [boot, up, loadavg, stat, _rewrite_meminfo(meminfo, own, limits.memory), arcstats, diskstats, *rest]


def _rewrite_stat(own: bytes, uptime: float, cpus: float) -> bytes:
    ticks = 10_000 if b"\nuser_usec " in own else 1
    user = _find(rb"user(?:_usec)? #", own)
    system = _find(rb"system(?:_usec)? #", own)
    if user is None or system is None:
        return b""
    idle = max(0, int(100 * uptime * cpus) - (user + system) // ticks)
    return b"cpu  %d 0 %d %d 0 0 0 0\n" % (user // ticks, system // ticks, idle) + b"cpu\n" * math.ceil(cpus)


def _rewrite_meminfo(meminfo: bytes, own: bytes, limit: int | None) -> bytes:
    total = _find(rb"MemTotal: +#", meminfo)
    charged = _find(rb"#$", own)
    if total is None or charged is None:
        return meminfo
    total = min(total, limit // 1024 if limit else total)
    prefix = b"total_" * (b"\ntotal_active_file " in own)
    cache = sum(
        _find(prefix + key + b" #", own) or 0 for key in (b"active_file", b"inactive_file", b"slab_reclaimable")
    )
    unused = max(0, total - charged // 1024)
    values = total, unused, min(total, unused + cache // 1024), cache // 1024
    head = b"MemTotal: %d kB\nMemFree: %d kB\nMemAvailable: %d kB\nBuffers: 0 kB\nCached: %d kB\n" % values
    return head + meminfo[max(0, meminfo.find(b"SwapTotal")) :]


def read_host_available(meminfo: bytes) -> float:
    """Return the bytes that the host can still provide, whatever the container's limit."""
    kibibytes = _find(rb"MemAvailable: +#", meminfo)
    return math.inf if kibibytes is None else 1024.0 * kibibytes


PROBE = Probe("cgroup", Tier.FAST, parse, sections=("cgroup",))
