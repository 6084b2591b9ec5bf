"""Memory and swap. Format: proc(5), /proc/meminfo; `kB` there is 1024 bytes.

`used` is total minus available, as `free` of procps 4 counts it. Kernels before 3.14 have no MemAvailable: then it is estimated
as free memory, buffers, page cache and reclaimable slab without shared memory, which is what older `free` called available.
The kernel counts ZFS's cache (ARC) as used, although it shrinks to `c_min` on demand: the part above that is available cache here.
"""

from __future__ import annotations

import re
from collections.abc import Mapping
from dataclasses import dataclass

from ...model import Unsupported
from .frame import Tier
from .probe import Probe, malformed

_TOP = re.compile(
    rb"MemTotal: ++([0-9]{1,15}+) kB\nMemFree: ++([0-9]{1,15}+) kB\n(?:MemAvailable: ++([0-9]{1,15}+) kB\n)?"
    rb"(?:Buffers: ++([0-9]{1,15}+) kB\n)?(?:Cached: ++([0-9]{1,15}+) kB\n)?"
)
_SWAP = re.compile(rb"\nSwapTotal: ++([0-9]{1,15}+) kB\nSwapFree: ++([0-9]{1,15}+) kB\n")
_SLAB = re.compile(rb"\nSReclaimable: +(\d{1,15}) kB\n")
_SHARED = re.compile(rb"\nShmem: +(\d{1,15}) kB\n")
_ARC = re.compile(rb"^(size|c_min) +4 +(\d{1,18})$", re.M)


@dataclass(frozen=True, slots=True)
class MemoryUsage:
    """Bytes."""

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
    """/proc/meminfo, and ZFS's arcstats."""
    fields = _read_fields(text, arcstats)
    return fields if isinstance(fields, Unsupported) else MemoryUsage(*fields)


def _read_fields(text: bytes, arcstats: bytes) -> tuple[int, int, int, int, int, int, int, bool] | Unsupported:
    top = _TOP.match(text)
    if top is None:
        return malformed(text) if text else Unsupported("no /proc/meminfo")
    total, unused, available, buffers, cached = [int(group or 0) * 1024 for group in top.groups()]
    if not total:
        return malformed("MemTotal is 0")
    estimated = top[3] is None
    if estimated:
        slab = _SLAB.search(text)
        shared = _SHARED.search(text)
        available = unused + buffers + cached + (int(slab[1]) * 1024 if slab else 0)
        available = max(unused, available - (int(shared[1]) * 1024 if shared else 0))
    if arcstats and len(arc := dict(_ARC.findall(arcstats))) == 2:
        reclaimable = max(0, min(int(arc[b"size"]) - int(arc[b"c_min"]), total - available))
        available += reclaimable
        cached += reclaimable
    swap = _SWAP.search(text)
    swap_total, swap_free = (int(swap[1]) * 1024, int(swap[2]) * 1024) if swap else (0, 0)
    return total, min(available, total), unused, buffers, cached, swap_total, min(swap_free, swap_total), estimated


def measure(out: dict[str, float], text: bytes, arcstats: bytes) -> None:
    """Write the metrics into `out`."""
    fields = _read_fields(text, arcstats)
    if isinstance(fields, tuple):
        total, available, unused, _, _, swap_total, swap_free, _ = fields
        _write_metrics(out, total, available, unused, swap_total, swap_free)


def metrics(value: MemoryUsage) -> Mapping[str, float]:
    out: dict[str, float] = {}
    _write_metrics(out, value.total, value.available, value.unused, value.swap_total, value.swap_free)
    return out


def _write_metrics(out: dict[str, float], total: int, available: int, unused: int, swap: int, swap_free: int) -> None:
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
