"""A container's own values. Formats: the kernel's Documentation/admin-guide/cgroup-v2.rst and cgroup-v1/.

In a container, /proc describes the host, unless the file system lxcfs replaces these files. Without lxcfs, the probe
loop also reads the container's cgroup. `localise` then rewrites the files as lxcfs would, before they are parsed.
"""

from __future__ import annotations

import math
import re
from dataclasses import dataclass

from ...model import Unsupported
from .frame import Tier
from .probe import Probe

_NUMBER = rb"(\d{1,20})"
# `8:0 rbytes=1024 wbytes=512` in cgroup v2, or the two lines `8:0 Read 1024` and `8:0 Write 512` in v1.
_IO = re.compile(rb"^(\d+):(\d+) (?:rbytes=N wbytes=N|Read N\n\S+ Write N)".replace(b"N", _NUMBER), re.M)
# A line of /proc/diskstats. The two numbers outside the groups are the sectors read and written.
_DISK = re.compile(rb"^(?P<head> *(?P<major>\d+) +(?P<minor>\d+) \S+ \d+ \d+ )\d+(?P<middle>(?: \d+){3} )\d+", re.M)
_SECTOR = 512
_TICKS_PER_SECOND = 100
_MICROSECONDS_PER_TICK = 10_000
_MAX_CPUS = 4096


@dataclass(frozen=True, slots=True)
class ContainerLimits:
    """The limits and tasks of a container, from the section that cgroup.sh prints."""

    memory: int | None
    """Bytes; None, or more than the host has, without a limit."""
    cpus: float
    started: float
    """The host's uptime at the container's start, in seconds."""
    tasks: int
    busy: int
    """Tasks that run or wait for I/O, which the load average counts."""
    has_io: bool
    """Whether the cgroup counts its disk I/O."""


def _find_number(pattern: bytes, text: bytes) -> int | None:
    """Return the number in the first line that begins with `pattern`, in which `#` stands for that number."""
    match = re.search(b"^" + pattern.replace(b"#", _NUMBER), text, re.M)
    return int(match[1]) if match else None


def parse(text: bytes) -> ContainerLimits | Unsupported:
    """Parse the section `cgroup`, which is empty outside a container. Each pattern accepts cgroup v2 and v1.

    The section has these lines. In the patterns, `#` stands for the number that is wanted.

        cpus 8                                  the CPUs that the container sees
        io                                      only if the cgroup counts its I/O
        /proc/1/stat:1 (init) S ...
        /sys/fs/cgroup/memory.max:1073741824
        /sys/fs/cgroup/cpu.max:50000 100000     a quota of CPU time, and the period that it is for
        tasks 12
        /proc/7/task/7/stat                     one such line for each busy task
    """
    visible_cpus = _find_number(rb"cpus #", text)
    if not visible_cpus:
        return Unsupported("not a container")

    cpus: float = min(visible_cpus, _MAX_CPUS)
    # cgroup v2 has both numbers in cpu.max, and v1 has a file for each. An unlimited quota is `max` or -1: no match.
    quota = _find_number(rb"\S+/cpu\.(?:max|cfs_quota_us):#", text)
    period = _find_number(rb"\S+/cpu\.(?:max:\S+ |cfs_period_us:)#", text)
    if quota and period:
        cpus = min(cpus, quota / period)

    # The start time of a process is the 20th field after its name.
    start_ticks = _find_number(rb"/proc/1/stat:.*\)(?: \S+){19} #", text) or 0
    return ContainerLimits(
        memory=_find_number(rb"\S+/memory\.(?:max|limit_in_bytes):#", text),
        cpus=cpus,
        started=start_ticks / _TICKS_PER_SECOND,
        tasks=_find_number(rb"tasks #", text) or 0,
        busy=len(re.findall(rb"^/proc/\d+/task/\d+/stat$", text, re.M)),
        has_io=b"\nio\n" in text,
    )


def localise(files: list[bytes], limits: ContainerLimits) -> list[bytes]:
    """Rewrite the texts of `loop.FAST_FILES`, so that they describe the container and not the host.

    The loop appends the usage counters of the cgroup to the last of these texts.

    The result has the same files in the same order.
    """
    boot_id, uptime, loadavg, stat, meminfo, arcstats, diskstats, *others = files
    usage = others[-1]

    # /proc/uptime begins with the seconds since the boot, such as `350735.47`.
    if match := re.match(rb"\d{1,11}\.\d\d", uptime):
        host_uptime = float(match[0])
        uptime = b"%.2f 0.00\n" % max(0.0, host_uptime - limits.started)
        stat = _build_stat(usage, host_uptime, limits.cpus) or stat
    loadavg = _rewrite_loadavg(loadavg, limits)
    meminfo = _rewrite_meminfo(meminfo, usage, limits.memory)
    # If the cgroup does not count its I/O, report no disks, rather than the I/O of the whole host.
    diskstats = _rewrite_diskstats(diskstats, usage) if limits.has_io else b""
    return [boot_id, uptime, loadavg, stat, meminfo, arcstats, diskstats, *others]


def _build_stat(usage: bytes, uptime: float, cpus: float) -> bytes:
    """Return a /proc/stat with the cgroup's CPU time. It is empty if the cgroup does not count that.

    `usage` has the cgroup's counters, such as `user_usec 5000`. `uptime` is in seconds, and `cpus` is the container's
    limit. All CPU time that the container could have used, but has not, counts as idle.
    """
    user = _find_number(rb"user(?:_usec)? #", usage)
    system = _find_number(rb"system(?:_usec)? #", usage)
    if user is None or system is None:
        return b""

    # cgroup v2 counts microseconds, and v1 counts ticks.
    per_tick = _MICROSECONDS_PER_TICK if b"\nuser_usec " in usage else 1
    all_ticks = int(_TICKS_PER_SECOND * uptime * cpus)
    idle = max(0, all_ticks - (user + system) // per_tick)
    # The columns are user, nice, system, idle, iowait, irq, softirq and steal.
    total_line = b"cpu  %d 0 %d %d 0 0 0 0\n" % (user // per_tick, system // per_tick, idle)
    core_lines = b"cpu\n" * math.ceil(cpus)  # the parser only counts these lines, to get the number of CPUs
    return total_line + core_lines


def _rewrite_loadavg(loadavg: bytes, limits: ContainerLimits) -> bytes:
    """Estimate the load averages from the busy tasks, because a cgroup has none. The host's are the upper limit."""
    # Such as `0.20 0.18 0.12 1/80 11206`: three averages, the busy tasks and all tasks, and the latest PID.
    match = re.match(rb"(\d{1,7}\.\d\d) (\d{1,7}\.\d\d) (\d{1,7}\.\d\d) ", loadavg)
    if match is None:
        return loadavg
    loads = [min(float(host_load), limits.busy) for host_load in match.groups()]
    return b"%.2f %.2f %.2f %d/%d 0\n" % (*loads, limits.busy, limits.tasks)


def _rewrite_diskstats(diskstats: bytes, usage: bytes) -> bytes:
    """Replace the sectors that each disk has read and written by those in `usage`, the counters of the cgroup."""
    sectors_by_disk = {}
    for major, minor, *byte_counts in _IO.findall(usage):
        # The two groups of the other cgroup version are empty.
        sectors_by_disk[major, minor] = [int(count) // _SECTOR for count in byte_counts if count]

    def rewrite_line(line: re.Match[bytes]) -> bytes:
        read, written = sectors_by_disk.get((line["major"], line["minor"]), (0, 0))
        return b"%s%d%s%d" % (line["head"], read, line["middle"], written)

    return _DISK.sub(rewrite_line, diskstats)


def _rewrite_meminfo(meminfo: bytes, usage: bytes, limit: int | None) -> bytes:
    """Replace the lines about memory in /proc/meminfo by the cgroup's values, and keep those about swap.

    `usage` has the cgroup's counters, and `limit` is its memory limit in bytes. The memory that is charged to a cgroup
    includes its caches. These count as available, because the kernel frees them on demand.
    """
    total_kib = _find_number(rb"MemTotal: +#", meminfo)
    charged_bytes = _find_number(rb"#$", usage)  # memory.current, which is only a number
    if total_kib is None or charged_bytes is None:
        return meminfo
    if limit:
        total_kib = min(total_kib, limit // 1024)

    # In cgroup v1, only the counters with this prefix include the cgroups below.
    prefix = b"total_" if b"\ntotal_active_file " in usage else b""
    cache_bytes = 0
    for counter in (b"active_file", b"inactive_file", b"slab_reclaimable"):
        cache_bytes += _find_number(prefix + counter + b" #", usage) or 0

    cache_kib = cache_bytes // 1024
    unused_kib = max(0, total_kib - charged_bytes // 1024)
    available_kib = min(total_kib, unused_kib + cache_kib)
    template = b"MemTotal: %d kB\nMemFree: %d kB\nMemAvailable: %d kB\nBuffers: 0 kB\nCached: %d kB\n"
    swap_start = max(0, meminfo.find(b"SwapTotal"))
    return template % (total_kib, unused_kib, available_kib, cache_kib) + meminfo[swap_start:]


def read_host_available(meminfo: bytes) -> float:
    """Return the bytes that the host can still provide, whatever the container's limit."""
    kibibytes = _find_number(rb"MemAvailable: +#", meminfo)
    return math.inf if kibibytes is None else 1024.0 * kibibytes


PROBE = Probe("cgroup", Tier.FAST, parse, sections=("cgroup",))
