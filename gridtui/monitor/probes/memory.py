"""Memory and swap. Format: proc(5), /proc/meminfo; `kB` there is 1024 bytes.

`used` is total minus available, as `free` of procps 4 counts it.

If there is nothing to measure, `parse` returns `Unsupported` with the reason. `malformed` builds one for invalid text.
"""

from __future__ import annotations

import re
from collections.abc import Mapping
from dataclasses import dataclass

from ...model import Unsupported
from .frame import Tier
from .probe import Probe, malformed

# The first lines of the file. Old kernels and some containers lack the last three.
_TOP = re.compile(
    rb"MemTotal: ++([0-9]{1,15}+) kB\nMemFree: ++([0-9]{1,15}+) kB\n"
    rb"(?:MemAvailable: ++(?P<available>[0-9]{1,15}+) kB\n)?"
    rb"(?:Buffers: ++([0-9]{1,15}+) kB\n)?(?:Cached: ++([0-9]{1,15}+) kB\n)?"
)
_SWAP = re.compile(rb"\nSwapTotal: ++([0-9]{1,15}+) kB\nSwapFree: ++([0-9]{1,15}+) kB\n")
_SLAB = re.compile(rb"\nSReclaimable: +(\d{1,15}) kB\n")
_SHARED = re.compile(rb"\nShmem: +(\d{1,15}) kB\n")
# A line of ZFS's arcstats, such as `size 4 1048576`: the name, the type of the value, and bytes.
_ARC = re.compile(rb"^(size|c_min) +4 +(\d{1,18})$", re.M)


@dataclass(frozen=True, slots=True)
class MemoryUsage:
    """The memory and swap of a node, in bytes."""

    total: int
    available: int
    """MemAvailable plus reclaimable ZFS cache."""
    unused: int
    """MemFree."""
    buffers: int
    cached: int
    swap_total: int
    swap_free: int
    estimated: bool = False
    """Whether `available` is estimated because the kernel lacks MemAvailable."""


def parse(text: bytes, arcstats: bytes = b"") -> MemoryUsage | Unsupported:
    """Parse /proc/meminfo and ZFS's arcstats."""
    fields = _read_fields(text, arcstats)
    return fields if isinstance(fields, Unsupported) else MemoryUsage(*fields)


def _read_fields(text: bytes, arcstats: bytes) -> tuple[int, int, int, int, int, int, int, bool] | Unsupported:
    """Parse /proc/meminfo and ZFS's arcstats into the fields of `MemoryUsage`, in its order.

    This runs for every sample, and a tuple is faster to build than that class. `arcstats` is empty without ZFS.
    """
    top = _TOP.match(text)
    if top is None:
        return malformed(text) if text else Unsupported("no /proc/meminfo")
    total, unused, available, buffers, cached = [int(kibibytes or 0) * 1024 for kibibytes in top.groups()]
    if not total:
        return malformed("MemTotal is 0")

    estimated = top["available"] is None
    if estimated:
        available = _estimate_available(text, unused, buffers + cached)
    if arcstats:
        reclaimable = _find_reclaimable_arc(arcstats, total - available)
        available += reclaimable
        cached += reclaimable

    swap_total = 0
    swap_free = 0
    if swap := _SWAP.search(text):
        swap_total = int(swap[1]) * 1024
        swap_free = min(int(swap[2]) * 1024, swap_total)
    return total, min(available, total), unused, buffers, cached, swap_total, swap_free, estimated


def _estimate_available(text: bytes, unused: int, caches: int) -> int:
    """Estimate the available bytes for a kernel before 3.14, which has no MemAvailable.

    As in older versions of `free`, they are the unused memory, the caches and the reclaimable slab, but not the shared
    memory.
    """
    available = unused + caches
    if slab := _SLAB.search(text):
        available += int(slab[1]) * 1024
    if shared := _SHARED.search(text):
        available -= int(shared[1]) * 1024
    return max(unused, available)


def _find_reclaimable_arc(arcstats: bytes, used: int) -> int:
    """Return the bytes that ZFS's cache (ARC) would give back, but at most `used`.

    The kernel counts the whole cache as used, although it shrinks to `c_min` on demand.

    Both its `size` and that minimum are in `arcstats`, in bytes.
    """
    arc = dict(_ARC.findall(arcstats))
    if b"size" not in arc or b"c_min" not in arc:
        return 0
    above_minimum = int(arc[b"size"]) - int(arc[b"c_min"])
    return max(0, min(above_minimum, used))


def measure(out: dict[str, float], text: bytes, arcstats: bytes) -> None:
    """Write the metrics of these two files into `out`. This is a faster way than `parse` and `metrics`."""
    fields = _read_fields(text, arcstats)
    if isinstance(fields, tuple):
        total, available, unused, _, _, swap_total, swap_free, _ = fields
        _write_metrics(out, total, available, unused, swap_total, swap_free)


def metrics(value: MemoryUsage) -> Mapping[str, float]:
    out: dict[str, float] = {}
    _write_metrics(out, value.total, value.available, value.unused, value.swap_total, value.swap_free)
    return out


def _write_metrics(out: dict[str, float], total: int, available: int, unused: int, swap: int, swap_free: int) -> None:
    """Write the metrics for these numbers of bytes into `out`."""
    out["mem"] = 100.0 * (total - available) / total
    out["mem.total"] = float(total)
    out["mem.free"] = float(available)
    out["mem.unused"] = float(unused)
    out["mem.used"] = float(total - available)
    out["swap.total"] = float(swap)
    out["swap.free"] = float(swap_free)
    out["swap.used"] = float(swap - swap_free)
    if swap:  # without swap the percentage is undefined
        out["swap"] = 100.0 * (swap - swap_free) / swap


PROBE = Probe("memory", Tier.FAST, parse, metrics, files=("/proc/meminfo", "/proc/spl/kstat/zfs/arcstats"))
