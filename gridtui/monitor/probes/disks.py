"""Disk I/O. Format: /proc/diskstats, in the kernel's Documentation/admin-guide/iostats.rst.

Only whole, physical disks count (see `devices`): no partitions, and no loop, RAM, device-mapper or md devices.

If there is nothing to measure, `parse` returns `Unsupported` with the reason. `malformed` builds one for invalid text.
"""

from __future__ import annotations

import re
from collections.abc import MutableMapping
from dataclasses import dataclass

from ...model import Unsupported, clean
from .devices import MAX_DEVICES, Devices
from .frame import Tier
from .probe import Probe, malformed

Counters = dict[bytes, tuple[int, int, int]]
"""By the name of the disk: sectors read, sectors written and milliseconds in I/O, all since the boot."""

_SECTOR = 512.0
"""Bytes. In this file a sector always has this size, whatever the disk uses."""

# Major, minor, name, and ten counters, of which the groups take those of `Counters`.
# A literal first character and possessive quantifiers make the search much faster.
_LINE = re.compile(rb"\n *+\d{1,7}+ ++\d{1,7}+ (\S{1,64}+) N N (N) N N N (N) N N (N) ".replace(b"N", rb"[0-9]{1,20}+"))
# The groups of ` nvme0c1n2 ` are that whole name, `nvme0` and `n2`.
_NVME_PATH = re.compile(rb" ((nvme\d{1,7})c\d{1,7}(n\d{1,7})) ")


@dataclass(frozen=True, slots=True)
class Disk:
    """Rates of one disk; None in the first sample."""

    name: str
    read: float | None = None
    """B/s."""
    written: float | None = None
    """B/s."""
    busy: float | None = None
    """Percent of time with at least one request in progress."""


def counters(text: bytes, devices: Devices) -> Counters:
    """Parse /proc/diskstats into the counters of those disks that `devices` knows as whole and physical."""
    # `_LINE` begins with a newline, so the first line needs one too.
    # The rows include partitions and virtual devices, so their limit is higher than that of the disks.
    rows = _LINE.findall(b"\n" + text)[: 4 * MAX_DEVICES]
    by_disk = {name: (int(read), int(written), int(busy)) for name, read, written, busy in rows if devices.disk(name)}
    if b"nvme" in text:
        _drop_nvme_duplicates(by_disk, text)
    return by_disk


def _drop_nvme_duplicates(by_disk: Counters, text: bytes) -> None:
    """Count each NVMe disk with multipath only once.

    The file lists such a disk as a namespace (nvme0n1), and also each path to it (nvme0c0n1). New kernels count on
    both, so we drop the paths. Old ones count on the paths only, so we drop the namespace.
    """
    for path, subsystem, number in _NVME_PATH.findall(text):
        if path not in by_disk:
            continue
        namespace = subsystem + number
        does_namespace_count = any(by_disk.get(namespace, ()))  # one of its counters is not 0
        if does_namespace_count:
            del by_disk[path]
        else:
            by_disk.pop(namespace, None)


def measure(out: MutableMapping[str, float], before: Counters, after: Counters, seconds: float) -> None:
    """Write the rates between two samples into `out`: the sum of all disks, and how busy the busiest one was.

    A disk whose counters have decreased was replaced, and is skipped.
    """
    sectors_read = 0
    sectors_written = 0
    busy_milliseconds = -1  # until a disk counts
    for name, (read, written, busy) in after.items():
        if name not in before:
            continue
        old_read, old_written, old_busy = before[name]
        if read < old_read or written < old_written or busy < old_busy:
            continue
        sectors_read += read - old_read
        sectors_written += written - old_written
        busy_milliseconds = max(busy_milliseconds, busy - old_busy)

    if busy_milliseconds >= 0:
        out["disk.read"] = sectors_read * _SECTOR / seconds
        out["disk.write"] = sectors_written * _SECTOR / seconds
        out["disk.busy"] = min(100.0, busy_milliseconds / seconds / 10.0)  # 10 ms per second are one percent


def parse(
    text: bytes, devices: Devices | None = None, before: Counters | None = None, seconds: float = 0.0
) -> tuple[Disk, ...] | Unsupported:
    """Parse /proc/diskstats. The disks have rates if `before` has their counters from `seconds` ago.

    `devices` says which disks are physical. Without it, their names decide.
    """
    if not text:
        return Unsupported("no /proc/diskstats")
    after = counters(text, devices or Devices())
    # Valid lines without a physical disk are no error, and give an empty result.
    if not after and _LINE.search(b"\n" + text) is None:
        return malformed(text) if text.strip() else Unsupported("no disks")

    disks: list[Disk] = []
    for name in list(after)[:MAX_DEVICES]:
        rates: dict[str, float] = {}
        if before is not None and seconds > 0:
            measure(rates, before, {name: after[name]}, seconds)
        disks.append(
            Disk(clean(name, limit=64), rates.get("disk.read"), rates.get("disk.write"), rates.get("disk.busy"))
        )
    return tuple(disks)


PROBE = Probe("disks", Tier.FAST, parse, files=("/proc/diskstats",))
