"""Faults that the kernel shows in files: read-only or damaged file systems, degraded RAID, under-voltage.

Formats: the kernel's Documentation/admin-guide/{ext4,md}.rst and hwmon/raspberrypi-hwmon.rst; btrfs(5), "SYSFS INTERFACE"; fstab(5);
zpoolconcepts(7), "Device Failure and Recovery".
"""

from __future__ import annotations

import re
from collections.abc import Iterator

from ...model import Reading, Unsupported, clean
from ..blind_spots import suggest_ignoring
from .filesystems import list_mounts, unescape
from .frame import Tier
from .probe import Probe, RuleReadings, find_maxima, lines

NETWORK_TYPES = "nfs|nfs4|cifs|smb3|ceph|lustre|beegfs|gpfs|9p|fuse.glusterfs|fuse.sshfs|fuse.ceph-fuse"
_SYNOLOGY = "/proc/sys/kernel/syno_hw_version"

Files = dict[str, str]
"""Path to content."""
Found = Iterator[tuple[str, str, Reading]]
"""Rule, object and reading."""


def parse(mounts: bytes, sysfs: bytes) -> RuleReadings | Unsupported:
    """Parse the mounts of `filesystems` with lines `ro DEVICE...` and `fstab MODE POINT`; and lines `PATH:VALUE`."""
    files: Files = {}
    for line in lines(sysfs, 20_000):
        path, _, value = clean(line, 300).partition(":")
        files[path] = f"{files[path][:300]} {value}" if path in files else value
    points = {device: point for device, point, _ in reversed(list_mounts(mounts))}
    readings: dict[str, dict[str, Reading]] = {}
    for rule, name, reading in (*_find_read_only(mounts), *_find_errors(files, points), *_find_degraded(files)):
        readings.setdefault(rule, {})[name] = reading
    for chip, alarm in _match(files, "/sys/class/hwmon/([^/]+)/in0_lcrit_alarm"):
        if files.get(f"/sys/class/hwmon/{chip}/name") == "rpi_volt":
            readings["power.undervoltage"] = {
                "": Reading(float(alarm == "1"), "under-voltage: the power supply is too weak")
            }
    return readings or Unsupported("not reported")


def _match(files: Files, pattern: str) -> list[tuple[str, ...]]:
    """Return the groups and the content of each matching path."""
    return [(*match.groups(), value) for path, value in files.items() if (match := re.fullmatch(pattern, path))]


def _find_read_only(text: bytes) -> Found:
    """A reading of 0 with a text is read-only, but may be meant to be. Only its history can tell."""
    stopped = set(b" ".join(re.findall(rb"^ro (.*)", text, re.M)).decode(errors="replace").split())
    wanted = {
        clean(unescape(point), 256).rstrip("/") or "/": mode == b"rw"
        for mode, point in re.findall(rb"^fstab (r[ow]) (\S+)", text, re.M)
    }
    # These never turn read-only after an error. ZFS mounts its snapshots `rw`, and the fstab of Fedora Atomic says so of its image.
    stopped -= {device.decode() for device in re.findall(rb"^(\d+:\d+) (?:zfs|overlay) ", text, re.M)}
    mounts = list_mounts(text)
    writable = {device for device, _, is_writable in mounts if is_writable}
    for device, point in {device: point for device, point, _ in reversed(mounts)}.items():
        # After an error, the kernel changes the file system and leaves the mounts `rw`.
        if device in stopped and (device in writable or wanted.get(point, True)):
            yield (
                "fs.readonly",
                point,
                Reading(float(device in writable or point in wanted), f"{point} has turned read-only"),
            )
        else:
            yield "fs.readonly", point, Reading(0.0)


def _count(text: str) -> int:
    return sum(map(int, re.findall(r"\b[0-9]{1,15}\b", text)))


def _find_errors(files: Files, points: dict[str, str]) -> Found:
    """Linux 6.12 still shows ext4 as `rw` after an error. Both counts are stored on the disk."""
    for device, text in _match(files, "/sys/fs/ext4/([^/]+)/errors_count"):
        name = points.get(files.get(f"/sys/class/block/{device}/dev", ""), f"/dev/{device}")
        count = _count(text)
        problem = f"{name} has {count} file system error{'s' * (count != 1)}; run e2fsck on /dev/{device}"
        yield "fs.errors", name, Reading(float(count), problem)
    pools: dict[str, dict[str, int]] = {}
    for uuid, file, text in _match(files, "/sys/fs/btrfs/([^/]+)/devinfo/[^/]+/(error_stats|missing)"):
        counts = pools.setdefault(uuid, {})
        counts[file] = counts.get(file, 0) + _count(text)
    for uuid, counts in pools.items():
        name = files.get(f"/sys/fs/btrfs/{uuid}/label") or uuid
        if "error_stats" in counts:
            count = counts["error_stats"]
            problem = f"btrfs {name} has {count} device error{'s' * (count != 1)}; see `btrfs device stats`"
            yield "fs.errors", name, Reading(float(count), problem)
        if "missing" in counts:
            yield (
                "raid.state",
                name,
                Reading(2.0 * bool(counts["missing"]), f"btrfs {name} is degraded: a disk is missing"),
            )


def _find_degraded(files: Files) -> Found:
    for array, state in _match(files, "/sys/block/([^/]+)/md/array_state"):
        folder = f"/sys/block/{array}/md"
        name = f"/dev/{array}"
        missing = _count(files.get(f"{folder}/degraded", ""))
        reading = Reading(0.0)
        if state == "clear":
            continue
        # The container of a firmware RAID is always inactive.
        if state == "broken" or (
            state == "inactive" and "external:" not in files.get(f"{folder}/metadata_version", "")
        ):
            reading = Reading(2.0, f"RAID {name} is {state}")
        elif missing and files.get(f"{folder}/sync_action") in ("recover", "reshape"):
            reading = Reading(1.0, f"RAID {name} is degraded, and is being rebuilt")
        elif missing:
            text = f"RAID {name} is degraded: {missing} disk{'s' * (missing > 1)} failed or missing"
            # The system arrays of these are mirrors with a slot for each disk that could be added.
            if files.get(f"{folder}/level", "raid1") == "raid1" and (
                missing > 1 or (_SYNOLOGY in files and array in ("md0", "md1"))
            ):
                text += f"; if it is a system array of Synology or QNAP, {suggest_ignoring('raid.state', name)}"
            reading = Reading(2.0, text)
        yield "raid.state", name, reading
    for pool, state in _match(files, "/proc/spl/kstat/zfs/([^/]+)/state"):
        yield "raid.state", pool, Reading(2.0 * (state != "ONLINE"), f"ZFS pool {pool} is {state.lower()}")


PROBE = Probe("faults", Tier.SLOW, parse, find_maxima, sections=("faults.mounts", "faults.files"))
