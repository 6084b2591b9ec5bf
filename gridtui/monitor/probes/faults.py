"""Faults that the kernel shows in files: read-only or damaged file systems, degraded RAID, under-voltage.

Each kind of fault is a rule, such as `raid.state`. It has a reading for each object, such as an array. A reading is a
number, which is 0 if all is well, and the text that is shown if it is not.

Formats: the kernel's Documentation/admin-guide/{ext4,md}.rst and hwmon/raspberrypi-hwmon.rst; btrfs(5), "SYSFS
INTERFACE"; fstab(5); zpoolconcepts(7), "Device Failure and Recovery".
"""

from __future__ import annotations

import re
from collections.abc import Iterator

from ...model import Reading, Unsupported, clean
from ..blind_spots import suggest_ignoring
from .filesystems import decode_point, list_mounts
from .frame import Tier
from .pools import is_trial_import, name_btrfs
from .probe import Probe, RuleReadings, find_maxima, lines

NETWORK_TYPES = "nfs|nfs4|cifs|smb3|ceph|lustre|beegfs|gpfs|9p|fuse.glusterfs|fuse.sshfs|fuse.ceph-fuse"
"""The types of network file systems. queries.sh has the same list."""
_SYNOLOGY = "/proc/sys/kernel/syno_hw_version"
"""A file that exists only on a NAS of Synology."""
_ZFS_STATE = "/proc/spl/kstat/zfs/([^/]+)/state"
_MAX_COUNTED_DISKS = 20

# The values of the rule `raid.state`.
_HEALTHY = 0.0
_REBUILDING = 1.0
_DEGRADED = 2.0

Files = dict[str, str]
"""The content of files, by their path."""
Findings = Iterator[tuple[str, str, Reading]]
"""Rule, object and reading."""


def parse(mounts: bytes, sysfs: bytes) -> RuleReadings | Unsupported:
    """Parse the two sections that faults.sh prints.

    `mounts` has the list of the probe `filesystems`, a line `ro DEVICE...`, and lines `fstab MODE POINT`.
    `sysfs` has lines `PATH:VALUE`.

    The result has the readings by rule, and then by object.
    """
    files = _parse_files(sysfs)
    findings = [
        *_find_read_only(mounts),
        *_find_ext4_errors(files, _find_first_points(mounts)),
        *_find_btrfs_faults(files),
        *_find_degraded_arrays(files),
        *_find_degraded_pools(files),
        *_find_undervoltage(files),
    ]

    readings: dict[str, dict[str, Reading]] = {}
    for rule, name, reading in findings:
        readings.setdefault(rule, {})[name] = reading
    return readings or Unsupported("not reported")


def _parse_files(text: bytes) -> Files:
    """Parse lines `PATH:VALUE`. Several lines of one file are joined by spaces, and their length is limited."""
    files: Files = {}
    for line in lines(text, limit=20_000):
        path, _, value = clean(line, limit=300).partition(":")
        if path in files:
            value = files[path][:300] + " " + value
        files[path] = value
    return files


def _match_files(files: Files, pattern: str) -> list[tuple[str, ...]]:
    """For each path that matches `pattern`, return the groups of the match, followed by the file's content."""
    matches = []
    for path, content in files.items():
        if match := re.fullmatch(pattern, path):
            matches.append((*match.groups(), content))
    return matches


def _sum_numbers(text: str) -> int:
    """Add up all whole numbers in a text, such as `write_errs 1 read_errs 2`."""
    return sum(map(int, re.findall(r"\b[0-9]{1,15}\b", text)))


def _name_further_disks(count: int) -> str:
    """Return the `Reading.incident` for this many faulty disks. The first is the problem itself, and needs no word."""
    return " ".join(f"disk{number}" for number in range(2, min(count, _MAX_COUNTED_DISKS) + 1))


def _find_first_points(mounts: bytes) -> dict[str, str]:
    """Return the first mount point of each device, by its number such as `8:1`. `mounts` is as in `parse`."""
    # In reverse, so that an earlier mount overwrites a later one.
    return {device: point for device, point, _ in reversed(list_mounts(mounts))}


def _find_read_only(mounts: bytes) -> Findings:
    """Find the file systems that are read-only although they should be writable. `mounts` is as in `parse`.

    Each file system gets a reading. 1 means that it has turned read-only. 0 with a text means that it is read-only, but
    may be meant to be: only its history can tell.
    """
    read_only_devices = _list_read_only_devices(mounts)
    mounted_writable = {device for device, _, is_writable in list_mounts(mounts) if is_writable}
    fstab_modes = {}
    for mode, escaped_point in re.findall(rb"^fstab (r[ow]) (\S+)", mounts, re.M):
        fstab_modes[decode_point(escaped_point)] = mode

    for device, point in _find_first_points(mounts).items():
        problem = f"{point} has turned read-only"
        if device not in read_only_devices:
            reading = Reading(0.0)
        # After an error, the kernel makes the file system read-only, but leaves its mounts `rw`.
        elif device in mounted_writable or fstab_modes.get(point) == b"rw":
            reading = Reading(1.0, problem)
        elif point not in fstab_modes:  # nothing says how it should be mounted
            reading = Reading(0.0, problem)
        else:  # fstab says that it is meant to be read-only
            reading = Reading(0.0)
        yield "fs.readonly", point, reading


def _list_read_only_devices(mounts: bytes) -> set[str]:
    """Return the devices whose file system is read-only, and may have become so after an error.

    `mounts` lists read-only devices in a line like `ro 8:1 0:42`. The line of a mount begins like `8:1 ext4`.
    """
    listed_devices = b" ".join(re.findall(rb"^ro (.*)", mounts, re.M)).decode(errors="replace").split()
    # These two types never turn read-only after an error, and would give false alarms. ZFS mounts its snapshots `rw`,
    # and the fstab of Fedora Atomic says `rw` of its image.
    harmless = {device.decode() for device in re.findall(rb"^(\d+:\d+) (?:zfs|overlay) ", mounts, re.M)}
    return set(listed_devices) - harmless


def _find_ext4_errors(files: Files, points: dict[str, str]) -> Findings:
    """Report the error count of each ext4 file system. `points` has the mount point of each device number.

    The count is stored on the disk. We need it because Linux 6.12 still shows ext4 as `rw` after an error.
    """
    for device, text in _match_files(files, "/sys/fs/ext4/([^/]+)/errors_count"):
        device_number = files.get(f"/sys/class/block/{device}/dev", "")
        name = points.get(device_number, f"/dev/{device}")
        count = _sum_numbers(text)
        errors = "error" if count == 1 else "errors"
        problem = f"{name} has {count} file system {errors}; run e2fsck on /dev/{device}"
        yield "fs.errors", name, Reading(float(count), problem)


def _find_btrfs_faults(files: Files) -> Findings:
    """Report the errors and the missing disks of each btrfs file system. The error count is stored on the disks."""
    counts_by_uuid: dict[str, dict[str, list[int]]] = {}
    for uuid, file, text in _match_files(files, "/sys/fs/btrfs/([^/]+)/devinfo/[^/]+/(error_stats|missing)"):
        counts = counts_by_uuid.setdefault(uuid, {})
        counts.setdefault(file, []).append(_sum_numbers(text))  # one for each disk

    labels = {uuid: files.get(f"/sys/fs/btrfs/{uuid}/label", "") for uuid in counts_by_uuid}
    names = name_btrfs(labels, taken=[pool for pool, _ in _match_files(files, _ZFS_STATE)])
    for uuid, counts in counts_by_uuid.items():
        name = names[uuid]
        if "error_stats" in counts:
            count = sum(counts["error_stats"])
            errors = "error" if count == 1 else "errors"
            problem = f"btrfs {name} has {count} device {errors}; see `btrfs device stats`"
            faulty_count = sum(map(bool, counts["error_stats"]))
            yield "fs.errors", name, Reading(float(count), problem, incident=_name_further_disks(faulty_count))
        if "missing" in counts:
            missing = sum(counts["missing"])
            value = _DEGRADED if missing else _HEALTHY
            disks = f"{missing} disks are" if missing > 1 else "a disk is"
            problem = f"btrfs {name} is degraded: {disks} missing"
            yield "raid.state", name, Reading(value, problem, incident=_name_further_disks(missing))


def _find_degraded_arrays(files: Files) -> Findings:
    """Report the state of each software RAID (md) that is in use."""
    for array, state in _match_files(files, "/sys/block/([^/]+)/md/array_state"):
        # `clear` is the state of an array that has no disks.
        if state != "clear":
            yield "raid.state", f"/dev/{array}", _judge_array(files, array, state)


def _judge_array(files: Files, array: str, state: str) -> Reading:
    """Return the reading of one software RAID, such as `md0`. `state` is the content of its file array_state."""
    folder = f"/sys/block/{array}/md"
    name = f"/dev/{array}"

    # The container of a firmware RAID is always inactive.
    is_firmware_raid = "external:" in files.get(f"{folder}/metadata_version", "")
    if state == "broken" or (state == "inactive" and not is_firmware_raid):
        return Reading(_DEGRADED, f"RAID {name} is {state}", incident=state)

    missing = _sum_numbers(files.get(f"{folder}/degraded", ""))
    if not missing:
        return Reading(_HEALTHY)
    incident = _name_further_disks(missing)
    if files.get(f"{folder}/sync_action") in ("recover", "reshape"):
        return Reading(_REBUILDING, f"RAID {name} is degraded, and is being rebuilt", incident=incident)

    disks = "disk" if missing == 1 else "disks"
    problem = f"RAID {name} is degraded: {missing} {disks} failed or missing"
    # A NAS of Synology or QNAP keeps its system on a mirror with a slot for each disk that could be added. That array
    # always looks degraded. Only Synology can be recognised, so any mirror that lacks several disks gets the hint too.
    is_mirror = files.get(f"{folder}/level", "raid1") == "raid1"
    is_synology_system = _SYNOLOGY in files and array in ("md0", "md1")
    if is_mirror and (missing > 1 or is_synology_system):
        problem += "; if it is a system array of Synology or QNAP, " + suggest_ignoring("raid.state", name)
    return Reading(_DEGRADED, problem, incident=incident)


def _find_degraded_pools(files: Files) -> Findings:
    """Report the state of each ZFS pool."""
    for pool, state in _match_files(files, _ZFS_STATE):
        if is_trial_import(pool) or state == "TRANSITIONING":  # it is being imported or exported
            continue
        value = _HEALTHY if state == "ONLINE" else _DEGRADED
        incident = "" if state in ("ONLINE", "DEGRADED") else state
        yield "raid.state", pool, Reading(value, f"ZFS pool {pool} is {state.lower()}", incident=incident)


def _find_undervoltage(files: Files) -> Findings:
    """Report whether a Raspberry Pi gets too little voltage. Its sensor chip `rpi_volt` then has the alarm 1."""
    for chip, alarm in _match_files(files, "/sys/class/hwmon/([^/]+)/in0_lcrit_alarm"):
        if files.get(f"/sys/class/hwmon/{chip}/name") == "rpi_volt":
            yield "power.undervoltage", "", Reading(float(alarm == "1"), "under-voltage: the power supply is too weak")


PROBE = Probe("faults", Tier.SLOW, parse, find_maxima, sections=("faults.mounts", "faults.files"))
