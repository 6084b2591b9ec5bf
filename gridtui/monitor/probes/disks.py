"""Disk I/O. Format: the kernel's Documentation/admin-guide/iostats.rst, /proc/diskstats; a sector there is always 512 bytes.

Whole, real disks only (`devices`): no partitions, loop, RAM, device-mapper or md devices.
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
"""Name to sectors read, sectors written, milliseconds in I/O, all since the boot."""

# A literal first character and possessive quantifiers make the search much faster.
_LINE = re.compile(rb"\n *+\d{1,7}+ ++\d{1,7}+ (\S{1,64}+) N N (N) N N N (N) N N (N) ".replace(b"N", rb"[0-9]{1,20}+"))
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
    """Parse the counters of physical disks."""
    wanted = devices.disk
    by_disk = {
        name: (int(read), int(written), int(busy))
        for name, read, written, busy in _LINE.findall(b"\n" + text)[: 4 * MAX_DEVICES]
        if wanted(name)
    }
    # NVMe multipath lists a namespace (nvme0n1) and each path to it (nvme0c0n1). New kernels count on both, old ones on the paths only.
    for path, subsystem, number in _NVME_PATH.findall(text) if b"nvme" in text else ():
        if path in by_disk:
            namespace = subsystem + number
            by_disk.pop(path if any(by_disk.get(namespace, ())) else namespace, None)
    return by_disk


def measure(out: MutableMapping[str, float], before: Counters, after: Counters, seconds: float) -> None:
    """Write rates between two samples into `out`. Disks whose counters decreased were replaced and are skipped."""
    read = written = 0
    busy = -1
    for name, new in after.items():
        old = before.get(name)
        if old is None or new[0] < old[0] or new[1] < old[1] or new[2] < old[2]:
            continue
        read += new[0] - old[0]
        written += new[1] - old[1]
        busy = max(busy, new[2] - old[2])
    if busy >= 0:
        out["disk.read"] = read * 512.0 / seconds
        out["disk.write"] = written * 512.0 / seconds
        out["disk.busy"] = min(100.0, busy / seconds / 10.0)


def parse(
    text: bytes, devices: Devices | None = None, before: Counters | None = None, seconds: float = 0.0
) -> tuple[Disk, ...] | Unsupported:
    if not text:
        return Unsupported("no /proc/diskstats")
    after = counters(text, devices or Devices())
    if not after and _LINE.search(b"\n" + text) is None:
        return malformed(text) if text.strip() else Unsupported("no disks")
    disks: list[Disk] = []
    for name, new in list(after.items())[:MAX_DEVICES]:
        out: dict[str, float] = {}
        if before is not None and seconds > 0:
            measure(out, before, {name: new}, seconds)
        disks.append(Disk(clean(name, 64), out.get("disk.read"), out.get("disk.write"), out.get("disk.busy")))
    return tuple(disks)


PROBE = Probe("disks", Tier.FAST, parse, files=("/proc/diskstats",))
