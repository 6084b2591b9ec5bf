"""Space and inodes of local file systems. Formats: proc(5), /proc/PID/mountinfo; stat(1) with `-f`.

filesystems.sh lists mounts in lines `DEVICE TYPE MODE POINT`, such as `8:1 ext4 rw /home`, and runs `stat -f` on them.
A hung network mount must not block it. So it only asks about known local types, and only if their path crosses no mount
that can hang. Bind mounts of one device count once, and a writable one is preferred.

If there is nothing to measure, `parse` returns `Unsupported` with the reason. `malformed` builds one for invalid text.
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
"""Begins the line of a mount that was not measured, because its path crosses a mount that can hang."""

LOCAL_TYPES = (
    "ext2|ext3|ext4|xfs|btrfs|zfs|f2fs|jfs|reiserfs|vfat|msdos|exfat|ntfs|ntfs3|hfs|hfsplus|bcachefs|nilfs2|ubifs"
    "|jffs2|ufs"
)
"""The types of file systems on disks."""

_MOUNT = re.compile(rb"(?P<device>\d{1,7}:\d{1,7}) (?P<type>\S{1,32}) (?P<mode>ro|rw) (?P<point>/\S*)")
# Block size, blocks, free blocks, those free for users, inodes, free inodes. The path follows.
_STAT = re.compile(rb"(\d{1,10}) (\d{1,20}) (\d{1,20}) (\d{1,20}) (\d{1,20}) (\d{1,20}) ")
_OCTAL = re.compile(rb"\\([0-3][0-7]{2})")


@dataclass(frozen=True, slots=True)
class FileSystem:
    """One local file system. Sizes are in bytes. The inodes are None if the type has none, as btrfs and vfat."""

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
        """How full it is. As in `df`, the space that is reserved for root is not free. This is not rounded up."""
        usable = self.used + self.free
        return 100.0 * self.used / usable if usable else 0.0

    @property
    def inodes_percent(self) -> float | None:
        """The share of the inodes that are in use, or None if it has none."""
        if not self.inodes or self.inodes_free is None:
            return None
        return 100.0 * (self.inodes - self.inodes_free) / self.inodes


def unescape(point: bytes) -> bytes:
    r"""Replace the octal escapes in a mount point, such as `\040` for a space."""
    return _OCTAL.sub(lambda octal: bytes([int(octal[1], 8)]), point)


def decode_point(point: bytes) -> str:
    """Return the sanitised name of a mount point from fstab, which may have escapes and a slash at its end."""
    return clean(unescape(point), limit=256).rstrip("/") or "/"


def _match_mounts(text: bytes) -> list[re.Match[bytes]]:
    """Match each line with `_MOUNT`. Other lines, such as those of risky mounts, are left out."""
    matches = map(_MOUNT.fullmatch, lines(text, limit=MAX_MOUNTS))
    return [match for match in matches if match]


def _decode_mount(mount: re.Match[bytes]) -> tuple[str, str, bool]:
    """Return the device and the mount point in a match of `_MOUNT`, and whether it is mounted `rw`."""
    point = clean(unescape(mount["point"]), limit=256)
    return mount["device"].decode(), point, mount["mode"] == b"rw"


def list_mounts(text: bytes) -> list[tuple[str, str, bool]]:
    """Return the device and mount point of each local mount on a disk, and whether it is mounted `rw`."""
    return [_decode_mount(mount) for mount in _match_mounts(text) if mount["type"] != b"tmpfs"]


def parse(mounts: bytes, figures: bytes) -> tuple[FileSystem, ...] | Unsupported:
    """Combine the list of mounts with their `figures`, the lines of `stat -f`.

    A read-only mount is left out if the same device is also mounted writable.
    """
    listed = _match_mounts(mounts)
    if not listed:
        return Unsupported("no local file system")
    systems = _combine_with_figures(listed, figures)
    if not systems:
        return malformed(figures) if figures.strip() else Unsupported("`stat -f` returned no output")

    writable_devices = {system.device for system in systems if not system.read_only}
    return tuple(system for system in systems if not (system.read_only and system.device in writable_devices))


def _combine_with_figures(mounts: list[re.Match[bytes]], figures: bytes) -> list[FileSystem]:
    """Return a file system for each mount that has a size in `figures`, the output of `stat -f`.

    The mounts are matches of `_MOUNT`. The lines of `figures` are in the same order, but some may be missing.
    """
    systems = []
    figures += b"\n"  # the last line needs a line break too, for the comparison below
    position = 0  # where the next unused line of `figures` begins
    for mount in mounts:
        path = unescape(mount["point"])
        numbers = _STAT.match(figures, position)
        # Compare with the known path, and do not split lines, so that a newline in a path cannot forge another line.
        if numbers is None or not figures.startswith(path + b"\n", numbers.end()):
            continue
        position = numbers.end() + len(path) + 1

        # `unused_blocks` include the blocks that are reserved for root, and `free_blocks` do not.
        block_size, blocks, unused_blocks, free_blocks, inodes, inodes_free = map(int, numbers.groups())
        if not blocks:
            continue
        if free_blocks > blocks:  # the number underflows when root uses its reserve
            free_blocks = 0
        system = FileSystem(
            mount=clean(path, limit=256),
            type=clean(mount["type"], limit=32),
            device=mount["device"].decode("ascii"),
            read_only=mount["mode"] == b"ro",
            size=blocks * block_size,
            used=max(0, blocks - unused_blocks) * block_size,
            free=free_blocks * block_size,
            inodes=inodes or None,
            inodes_free=min(inodes_free, inodes) if inodes else None,
        )
        systems.append(system)
    return systems


def find_unmeasured(mounts: bytes, measured: Iterable[FileSystem]) -> dict[str, bytes]:
    """Return the lines of `mounts` about writable mounts whose device is not among the `measured`, by mount point.

    A line begins with `RISKY` if the node has not even tried to measure it.
    """
    measured_devices = {system.device for system in measured}
    unmeasured = {}
    for line in lines(mounts, limit=MAX_MOUNTS):
        mount = _MOUNT.fullmatch(line.removeprefix(RISKY))
        if mount is None:
            continue
        device, point, is_writable = _decode_mount(mount)
        if is_writable and device not in measured_devices:
            unmeasured[point] = line
    return unmeasured


def parse_one(line: bytes, numbers: str) -> tuple[FileSystem, ...]:
    """Combine a line of `find_unmeasured` with the numbers that root has read. The result is empty if that fails.

    `numbers` are the six that `stat -f` prints before the path: see `_STAT`.
    """
    path = unescape(line.split(b" ")[-1])  # the line ends with the mount point
    systems = parse(line, numbers.encode() + b" " + path)
    return () if isinstance(systems, Unsupported) else systems


def metrics(value: tuple[FileSystem, ...]) -> Mapping[str, float]:
    """Return the metrics of the fullest file system, by space and by inodes."""
    # Read-only file systems (images, rescue partitions) are often full by design.
    writable = [system for system in value if not system.read_only]
    if not writable:
        return {}
    fullest = max(writable, key=lambda system: system.percent)
    out = {"disk": fullest.percent, "disk.free": float(fullest.free)}

    inode_shares = [system.inodes_percent for system in writable if system.inodes_percent is not None]
    if inode_shares:
        out["disk.inodes"] = max(inode_shares)
    return out


PROBE = Probe(
    "filesystems",
    Tier.SLOW,
    parse,
    metrics,
    sections=("filesystems", "filesystems.figures"),
    variables={"LOCAL_TYPES": LOCAL_TYPES.replace("|", " "), "MAX_MOUNTS": MAX_MOUNTS},
)
