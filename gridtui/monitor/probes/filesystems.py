"""Space and inodes of local file systems. Formats: proc(5), /proc/PID/mountinfo; stat(1) with `-f`.

A hung network mount must not block the probe. Only known local types are queried, and only if their path crosses no mount that can hang.
Bind mounts of one device count once, preferring a writable one. As in `df`, `percent` is used / (used + available), so space reserved for
root is not free.
"""

from __future__ import annotations

import re
from collections.abc import Iterable, Mapping
from dataclasses import dataclass

from ...model import Unsupported, clean
from .frame import Tier
from .probe import Probe, lines, malformed

MAX_MOUNTS = 256
RISKY = b"risky "

LOCAL_TYPES = "ext2|ext3|ext4|xfs|btrfs|zfs|f2fs|jfs|reiserfs|vfat|msdos|exfat|ntfs|ntfs3|hfs|hfsplus|bcachefs|nilfs2|ubifs|jffs2|ufs"

_MOUNT = re.compile(rb"(\d{1,7}:\d{1,7}) (\S{1,32}) (ro|rw) (/\S*)")
_STAT = re.compile(rb"(\d{1,10}) (\d{1,20}) (\d{1,20}) (\d{1,20}) (\d{1,20}) (\d{1,20}) ")
_OCTAL = re.compile(rb"\\([0-3][0-7]{2})")


@dataclass(frozen=True, slots=True)
class FileSystem:
    """One local file system. Bytes; None for inodes where the type has none (btrfs, vfat)."""

    mount: str
    type: str
    device: str
    """major:minor."""
    read_only: bool
    size: int
    used: int
    free: int
    """Available to unprivileged users."""
    inodes: int | None
    inodes_free: int | None

    @property
    def percent(self) -> float:
        """As `df`, not rounded up."""
        return 100.0 * self.used / (self.used + self.free) if self.used + self.free else 0.0

    @property
    def inodes_percent(self) -> float | None:
        if not self.inodes or self.inodes_free is None:
            return None
        return 100.0 * (self.inodes - self.inodes_free) / self.inodes


def unescape(point: bytes) -> bytes:
    return _OCTAL.sub(lambda octal: bytes([int(octal[1], 8)]), point)


def list_mounts(text: bytes) -> list[tuple[str, str, bool]]:
    """Return the device and mount point of each local mount on a disk, and whether it is mounted `rw`."""
    matches = (match for match in map(_MOUNT.fullmatch, lines(text, MAX_MOUNTS)) if match and match[2] != b"tmpfs")
    return [(match[1].decode(), clean(unescape(match[4]), 256), match[3] == b"rw") for match in matches]


def parse(mounts: bytes, figures: bytes) -> tuple[FileSystem, ...] | Unsupported:
    """Match mount points with their `stat -f` lines, which have the same order but may have gaps."""
    systems: list[FileSystem] = []
    at = 0
    listed = [match for line in lines(mounts, MAX_MOUNTS) if (match := _MOUNT.fullmatch(line))]
    for match in listed:
        device, kind, mode, escaped = match.groups()
        name = unescape(escaped)
        numbers = _STAT.match(figures, at)
        # Match the known name literally, so that a newline in it cannot forge another line.
        if numbers is None or not (figures + b"\n").startswith(name + b"\n", numbers.end()):
            continue
        at = numbers.end() + len(name) + 1
        block, blocks, unused, free, inodes, inodes_free = map(int, numbers.groups())
        if not blocks:
            continue
        systems.append(
            FileSystem(
                clean(name, 256),
                clean(kind, 32),
                device.decode("ascii"),
                mode == b"ro",
                blocks * block,
                max(0, blocks - unused) * block,
                free * block if free <= blocks else 0,  # underflows when root uses its reserve
                inodes or None,
                min(inodes_free, inodes) if inodes else None,
            )
        )
    if not systems:
        if listed:
            return malformed(figures) if figures.strip() else Unsupported("`stat -f` returned no output")
        return Unsupported("no local file system")
    writable = {system.device for system in systems if not system.read_only}
    return tuple(system for system in systems if not (system.read_only and system.device in writable))


def find_unmeasured(mounts: bytes, measured: Iterable[FileSystem]) -> dict[str, bytes]:
    """Return the lines of the writable mounts that lack figures, by mount point. A line begins with `RISKY` if none were asked for."""
    devices = {system.device for system in measured}
    return {
        point: line
        for line in lines(mounts, MAX_MOUNTS)
        for device, point, is_writable in list_mounts(line.removeprefix(RISKY))
        if is_writable and device not in devices
    }


def parse_one(line: bytes, numbers: str) -> tuple[FileSystem, ...]:
    """Combine a line of `find_unmeasured` with the numbers that root has read."""
    systems = parse(line, f"{numbers} ".encode() + unescape(line.split(b" ")[-1]))
    return systems if isinstance(systems, tuple) else ()


def metrics(value: tuple[FileSystem, ...]) -> Mapping[str, float]:
    # Read-only file systems (images, rescue partitions) are often full by design.
    writable = [system for system in value if not system.read_only]
    if not writable:
        return {}
    fullest = max(writable, key=lambda system: system.percent)
    out = {"disk": fullest.percent, "disk.free": float(fullest.free)}
    inodes = [percent for system in writable if (percent := system.inodes_percent) is not None]
    if inodes:
        out["disk.inodes"] = max(inodes)
    return out


PROBE = Probe(
    "filesystems",
    Tier.SLOW,
    parse,
    metrics,
    sections=("filesystems", "filesystems.figures"),
    variables={"LOCAL_TYPES": LOCAL_TYPES.replace("|", " "), "MAX_MOUNTS": MAX_MOUNTS},
)
