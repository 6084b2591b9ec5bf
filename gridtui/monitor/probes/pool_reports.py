"""Parse the query `pools`: the space and health of ZFS pools and thin pools, and the last scrub of btrfs.

A *scrub* reads all data of a pool and compares it with its checksums. A *resilver* is ZFS's rebuild of a disk.

The query prints a *reply* for each program that it runs: `@run KEY`, the output, and `@status N`. The status is missing
if the program hangs. The keys are in reports.sh.

Formats: zpool-status(8) and cmd/zpool/zpool_main.c of OpenZFS 2.3; zfsprops(7); the kernel's
Documentation/admin-guide/device-mapper/thin-provisioning.rst, "Status"; cmds/scrub.c of btrfs-progs 6.14.
"""

from __future__ import annotations

import math
import re
import zlib
from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from typing import NamedTuple

from ...model import Reading, State, clean
from ..blind_spots import FIND_HANG
from ..health.report import BlindSpot
from .commands import UNMEASURED, Result, suggest_access
from .pools import Pool, PoolKind, PoolList, decode_thin_name

_SECTOR = 512
_MAX_DEVICES = 5000
_MAX_MARKED_DISKS = 40
_MAX_NAMED_DISKS = 3
_MAX_LINE_LENGTH = 400
_TIMED_OUT = (124, 137, 143)
"""The exit statuses of `timeout` when the time is over. The last is that of busybox."""
_NOT_FOUND = 127
_NO_FUSE_DAEMON = re.compile("zfs-fuse daemon is running")
"""Matches the advice that zpool prints if zfs-fuse is stopped. Its exit status is 1, as for any other error."""
_PROGRAMS = {PoolKind.ZFS: "zpool", PoolKind.THIN: "dmsetup", PoolKind.BTRFS: "cat"}
"""The program for which the query needs root, if it does."""

_COUNT = r"([0-9][0-9.]{0,20}[KMGTPE]?)"
"""A count of errors. zpool abbreviates large ones, as in `1.95K`."""
_DEVICE = re.compile(
    rf"\s+(\S.{{0,300}}?) +(ONLINE|DEGRADED|FAULTED|OFFLINE|UNAVAIL|REMOVED|AVAIL|INUSE)\b"
    rf"(?: +{_COUNT} +{_COUNT} +{_COUNT})?"
)
"""Matches the line of a disk, of a group such as `mirror-0`, or of the pool. A spare has no counts."""
_GROUP = re.compile(r"(mirror|raidz[0-9]?|draid[0-9]?(:\S+)?|replacing|spare)(-[0-9]+)?")
"""Matches the name of a device that is a group of disks."""
_FAILED_STATES = ("DEGRADED", "FAULTED", "UNAVAIL", "REMOVED")
_THIN_FIGURES = re.compile(r"\d+ (\d{1,20})/([1-9]\d{0,19}) (\d{1,20})/([1-9]\d{0,19}) \S+ (rw|ro|out_of_data_space)\b")
"""Matches the transaction, the used and all blocks of metadata and of data, a snapshot's root, and the mode."""


class _UnreadableError(Exception):
    """The query has no usable answer about a pool. If that `is_fault`, something on the node is broken."""

    def __init__(self, why: str, fix: str, *, is_fault: bool = False, is_expected: bool = False) -> None:
        super().__init__(why)
        self.why = why
        self.fix = fix
        self.is_fault = is_fault
        self.is_expected = is_expected
        """Whether it is no problem of its own, even if the pool was readable before."""


class _Reply(NamedTuple):
    text: str
    status: int | None


class _Fault(NamedTuple):
    """Something that is wrong with a pool."""

    state: State
    phrase: str
    """Follows the pool's name, as in `has 3 data errors`."""
    advice: str


@dataclass(frozen=True, slots=True)
class _Finding:
    """What the query says about one pool."""

    figures: Mapping[str, float]
    """See `parse`."""
    fault: _Fault | None = None
    """The worst one."""
    note: str = ""
    """What else is worth showing, such as `scrub in progress`."""
    error: _UnreadableError | None = None
    """Why some or all of it is missing."""
    is_conclusive: bool = True
    """Whether the lack of a fault shows that there is none. A scrub that has not read everything does not."""

    def describe(self) -> str:
        """Return a few words for `Pool.condition`."""
        if self.fault:
            return self.fault.phrase.removeprefix("is ").removeprefix("has ")
        return self.note


def parse(output: bytes | None, listed: PoolList, before: Result, sudo: bool) -> Result:
    """Return the result of the query, whose `output` is None if it has failed. `sudo` is whether it might use sudo.

    The result's `readings` are those of the rule `pool.state`. Its `values` have keys like `used tank`, with the words
    `used`, `free`, `metadata`, `raid` for the rule `raid.state`, and `fuse` for a pool of zfs-fuse. A disk of ZFS has
    the word `failed:ID` while it is not in use, and `errors:ID` while it has errors. Its `sources` have a few words
    about each pool that has been readable since the boot. `before` is the previous result.
    """
    replies = _split_replies(output or b"")
    readings = {}
    values: dict[str, float] = {}
    conditions = {}
    spots = []
    for pool in listed.list_queried():
        try:
            _require_access(pool.kind, output, sudo)
            finding = _read_pool(pool, listed, replies)
        except _UnreadableError as error:
            finding = _Finding({}, error=error)

        values |= {f"{figure} {pool.name}": value for figure, value in finding.figures.items()}
        readings[pool.name] = _judge(pool, finding, before)
        if finding.error:
            spots.append(_describe_blind_spot(pool, finding.error))
        if finding.figures or not finding.error or pool.name in before.sources:
            conditions[pool.name] = finding.describe()

    is_measured = any(reading is not UNMEASURED for reading in readings.values())
    if listed.has_zfs_fuse:
        try:
            fuse_readings = _judge_fuse_pools(output, replies, sudo)
            is_measured = True
            spots += [_describe_unmounted_pool(name) for name in fuse_readings if name not in readings]
        except _UnreadableError as error:
            fuse_readings = _judge_earlier_fuse_pools(error, before)
            is_measured |= any(reading is not UNMEASURED for reading in fuse_readings.values())
            if not any(pool.kind is PoolKind.ZFS for pool in listed.pools):  # otherwise these report the blind spot
                spots.append(BlindSpot("pool.state", "", f"pools of zfs-fuse are not watched: {error.why}", error.fix))
        # What is known about a mounted pool is more exact.
        readings = fuse_readings | readings
        conditions = dict.fromkeys(fuse_readings, "") | conditions
        values |= {f"fuse {name}": 1.0 for name in fuse_readings}
    return Result(
        readings=readings, values=values, blind_spots=tuple(spots), sources=conditions, is_measured=is_measured
    )


def _judge(pool: Pool, finding: _Finding, before: Result) -> Reading:
    """Return a pool's reading for the rule `pool.state`."""
    if fault := finding.fault:
        return Reading(float(fault.state), f"{pool.title} {fault.phrase}; {fault.advice}")
    if finding.error:
        return _judge_unreadable(pool, finding.error, before)
    return Reading(0.0 if finding.is_conclusive else math.nan)


def _split_replies(output: bytes) -> dict[str, _Reply]:
    """Return the reply of each program by its key, such as `status tank`."""
    _, *pieces = re.split(r"^@run (.{1,300})\n", output.decode(errors="replace"), flags=re.M)
    replies = {}
    for key, piece in zip(pieces[::2], pieces[1::2], strict=True):
        if end := re.search(r"^@status ([0-9]{1,3})$", piece, re.M):
            replies[clean(key)] = _Reply(piece[: end.start()], int(end[1]))
        else:
            replies[clean(key)] = _Reply(piece, None)
    return replies


# ---- Pools that cannot be read ----


def _require_access(kind: PoolKind, output: bytes | None, sudo: bool) -> None:
    """Raise if the whole query has failed, or if it could not become root for this kind of pool."""
    if output is None:
        raise _UnreadableError("the query failed", FIND_HANG)
    program = _PROGRAMS[kind]
    if f"@denied {program}\n".encode() in output:
        why = "only root may read the record" if kind is PoolKind.BTRFS else f"{program} needs root"
        may_use_sudo = sudo and b"@confined\n" not in output
        raise _UnreadableError(why, suggest_access(output), is_expected=not may_use_sudo)


def _get_output(replies: Mapping[str, _Reply], key: str, command: str) -> str:
    """Return the output of a program that has succeeded, and raise otherwise. `command` names it for the user."""
    reply = replies.get(key)
    if reply is None:  # the pool was removed just after the sample
        raise _UnreadableError("it was not found", _suggest_running(command), is_expected=True)
    if reply.status is None or reply.status in _TIMED_OUT:
        raise _UnreadableError(f"`{command}` hangs", FIND_HANG, is_fault=True)
    if reply.status == _NOT_FOUND:
        program = command.split()[0]
        raise _UnreadableError(f"{program} is not installed", f"install {program} on the node")
    if reply.status and _NO_FUSE_DAEMON.search(reply.text):
        raise _UnreadableError("zfs-fuse does not run", "run `sudo systemctl start zfs-fuse` on the node")
    if reply.status:
        first_line, _, _ = reply.text.strip().partition("\n")
        error = clean(first_line, limit=100) or f"exit status {reply.status}"
        raise _UnreadableError(f"`{command}` fails: {error}", _suggest_running(command))
    return reply.text


def _reject_output(command: str) -> _UnreadableError:
    return _UnreadableError(f"cannot parse the output of `{command}`", _suggest_running(command))


def _suggest_running(command: str) -> str:
    return f"run `sudo {command}` on the node to see why"


def _describe_blind_spot(pool: Pool, error: _UnreadableError) -> BlindSpot:
    if pool.kind is PoolKind.BTRFS:  # all else about it is in /sys
        return BlindSpot("pool.state", pool.name, f"scrubs of {pool.title} are not watched: {error.why}", error.fix)
    return BlindSpot("pool", pool.name, f"{pool.title} is not watched: {error.why}", error.fix)


def _judge_unreadable(pool: Pool, error: _UnreadableError, before: Result) -> Reading:
    """Return the reading of a pool that cannot be read. That is a problem if a tool hangs, or if it used to work."""
    was_readable = pool.name in before.sources
    if error.is_expected or not (was_readable or error.is_fault):
        return UNMEASURED
    # Losing sight of a fault must not make it look better.
    was_critical = before.readings.get(pool.name, UNMEASURED).value == State.CRITICAL
    state = State.CRITICAL if was_critical else State.WARNING
    subject = f"the last scrub of {pool.title}" if pool.kind is PoolKind.BTRFS else pool.title
    return Reading(float(state), f"cannot read {subject}: {error.why}")


def _read_pool(pool: Pool, listed: PoolList, replies: Mapping[str, _Reply]) -> _Finding:
    """Return what the replies say about a pool. Raises _UnreadableError."""
    if pool.kind is PoolKind.ZFS:
        return _read_zfs(pool.name, replies)
    if pool.kind is PoolKind.THIN:
        return _read_thin(pool.name, replies)
    return _read_scrub(listed.btrfs[pool.name].uuid, replies)


def _count(number: int | str, noun: str) -> str:
    return f"1 {noun}" if str(number) == "1" else f"{number} {noun}s"


# ---- ZFS ----


def _judge_fuse_pools(output: bytes | None, replies: Mapping[str, _Reply], sudo: bool) -> dict[str, Reading]:
    """Return a reading for each pool of zfs-fuse, mounted or not, from its health alone. Raises _UnreadableError."""
    _require_access(PoolKind.ZFS, output, sudo)
    listing = _get_output(replies, "list", "zpool list")
    readings = {}
    for line in listing.splitlines():
        if line in ("", "no pools available"):
            continue
        match = re.fullmatch(r"(.{1,256})\t([A-Z]{1,20})", line)
        if not match:
            raise _reject_output("zpool list")
        name = clean(match[1])
        health = match[2]
        state = State.OK if health == "ONLINE" else State.CRITICAL
        text = f"ZFS pool {name} is {health.lower()}; see `sudo zpool status {_quote(name)}`"
        readings[name] = Reading(float(state), text)
    return readings


def _describe_unmounted_pool(name: str) -> BlindSpot:
    text = f"the space and the errors of ZFS pool {name} are not watched: zfs-fuse has mounted none of its datasets"
    return BlindSpot("pool", name, text, "mount one of them")


def _judge_earlier_fuse_pools(error: _UnreadableError, before: Result) -> dict[str, Reading]:
    """Return a reading for each pool that zfs-fuse had listed before it became unreadable."""
    names = [name for name in before.sources if f"fuse {name}" in before.values]
    return {name: _judge_unreadable(Pool(name, PoolKind.ZFS), error, before) for name in names}


def _read_zfs(name: str, replies: Mapping[str, _Reply]) -> _Finding:
    if f"suspended {name}" in replies:  # the rule `raid.state` reports that
        fix = f"reconnect its disks, and run `sudo zpool clear {_quote(name)}` on the node"
        raise _UnreadableError("it is suspended", fix, is_expected=True)

    command = f"zpool status {_quote(name)}"
    status = _get_output(replies, f"status {name}", command)
    state_line = re.search(r"^ state: ([A-Z]{1,20})$", status, re.M)
    if not state_line or not _list_devices(status):
        raise _reject_output(command)
    state = state_line[1]
    is_online = state == "ONLINE"
    if state in ("ONLINE", "DEGRADED") and not re.search(r"^errors: ", status, re.M):
        raise _reject_output(command)

    # zfs-fuse and early releases have the heading `scrub`. A pool may have a second line for a rebuild.
    scan = "\n".join(re.findall(r"^ {1,2}(?:scan|scrub): (.{0,200})", status, re.M))
    is_resilvering = bool(re.search(r"^resilver (\(\S+\) )?in progress", scan, re.M))
    if is_online:
        raid = State.OK
    elif state == "DEGRADED" and is_resilvering:
        raid = State.WARNING
    else:
        raid = State.CRITICAL

    figures = {"raid": float(raid), **dict.fromkeys(_mark_faulty_disks(name, status), 1.0)}
    space_error = None
    try:
        if state in ("ONLINE", "DEGRADED"):  # in any other state, its datasets cannot be opened
            figures |= _read_zfs_space(name, replies)
    except _UnreadableError as error:
        space_error = error
    fault = next(_find_zfs_faults(name, status, scan, is_online), None)
    notes = [] if is_online else [state.lower()]
    notes += _describe_scan(scan, is_resilvering)
    return _Finding(figures, fault, ", ".join(notes), space_error)


def _read_zfs_space(name: str, replies: Mapping[str, _Reply]) -> dict[str, float]:
    """Return the used and the free bytes of the pool's root dataset, which contains all others.

    The figures of `zpool list` would include parity and ZFS's own reserve ("slop space"), and would count the space
    that is reserved for volumes as free. Writes fail long before they reach 100 %.
    """
    command = f"zfs list {_quote(name)}"
    output = _get_output(replies, f"space {name}", command)
    properties = {key: int(value) for key, value in re.findall(r"^([a-z]+)\t([0-9]{1,20})$", output, re.M)}
    if not properties.keys() >= {"used", "available", "referenced", "refquota"}:
        raise _reject_output(command)

    # A `refquota` limits only the root dataset's own files. If it is what limits `available`, only zpool knows more.
    refquota = properties["refquota"]
    if not refquota or properties["referenced"] + properties["available"] < refquota:
        return {"used": properties["used"], "free": properties["available"]}
    command = f"zpool list {_quote(name)}"
    raw_space = re.match(r"([0-9]{1,20})\t([0-9]{1,20})\n", _get_output(replies, f"raw {name}", command))
    if not raw_space:
        raise _reject_output(command)
    return {"used": int(raw_space[1]), "free": int(raw_space[2])}


def _list_devices(status: str) -> list[tuple[str, ...]]:
    """Return the name, the state and the three counts of errors of each device in the output of `zpool status`."""
    _, _, table = status.partition("\nconfig:\n")
    lines = table.split("\n")[:_MAX_DEVICES]
    return [match.groups("0") for line in lines if (match := _DEVICE.match(line[:_MAX_LINE_LENGTH]))]


def _is_group(device: str, pool_name: str) -> bool:
    return device == pool_name or bool(_GROUP.fullmatch(device))


def _mark_faulty_disks(name: str, status: str) -> list[str]:
    """Return the words `failed:ID` and `errors:ID` for the disks in the output of `zpool status` for this pool."""
    marks = []
    for device, state, *counts in _list_devices(status):
        if _is_group(device, name):
            continue
        short_id = format(zlib.crc32(device.encode()), "x")
        if state in (*_FAILED_STATES, "OFFLINE"):
            marks.append(f"failed:{short_id}")
        elif set(counts) != {"0"}:
            marks.append(f"errors:{short_id}")
    return marks[:_MAX_MARKED_DISKS]


def _find_zfs_faults(name: str, status: str, scan: str, is_online: bool) -> Iterator[_Fault]:
    """Yield the faults in the output of `zpool status`, the worst first. `scan` has its lines about scrubs.

    Its paragraph `status` is ignored, because it also has harmless notices, such as features that are not enabled.
    """
    quoted_name = _quote(name)
    see_files = f"see `sudo zpool status -v {quoted_name}`"
    if lost := re.search(r"^errors: ([0-9]{1,20}) data errors", status, re.M):
        yield _Fault(State.CRITICAL, f"has {_count(lost[1], 'permanent error')}", see_files)
    elif re.search(r"^errors: (?!No known data errors)", status, re.M):
        yield _Fault(State.CRITICAL, "has permanent errors", see_files)

    if failed := re.search(r"^(scrub|resilver).* with ([1-9][0-9]{0,19}) errors", scan, re.M):
        phrase = f"has {_count(failed[2], 'error')} in its last {failed[1]}"
        yield _Fault(State.WARNING, phrase, f"after the repair, run `sudo zpool scrub {quoted_name}`")

    # In reverse, a disk comes before the group that contains it.
    disk_errors: list[str] = []
    for device, state, *counts in reversed(_list_devices(status)):
        shown_device = clean(device, limit=80)
        has_failed = state in _FAILED_STATES
        # If the pool is not online, `raid.state` reports its failed disks. Otherwise this is a spare or a cache.
        if has_failed and is_online:
            phrase = f"has a failed device: {shown_device} is {state.lower()}"
            yield _Fault(State.WARNING, phrase, f"see `zpool status {quoted_name}`")
        errors = [
            _count(count, f"{kind} error")
            for count, kind in zip(counts, ("read", "write", "checksum"), strict=True)
            if count != "0"
        ]
        repeats_its_disks = disk_errors and _is_group(device, name)
        if errors and state == "ONLINE" and not repeats_its_disks:
            disk_errors.insert(0, f"{', '.join(errors)} on {shown_device}")

    if disk_errors:
        phrase = "has " + " and ".join(disk_errors[:_MAX_NAMED_DISKS])
        if len(disk_errors) > _MAX_NAMED_DISKS:
            phrase += f", and errors on {_count(len(disk_errors) - _MAX_NAMED_DISKS, 'more disk')}"
        yield _Fault(State.WARNING, phrase, f"check the disk, then run `sudo zpool clear {quoted_name}`")


def _describe_scan(scan: str, is_resilvering: bool) -> list[str]:
    """Return a few words about the running or the last scrub, if there is one."""
    if is_resilvering:
        return ["resilver in progress"]
    if unfinished := re.search(r"^scrub (in progress|paused|canceled|stopped)", scan, re.M):
        return [unfinished[0]]
    if date := re.search(r"^scrub .* errors on \w{3} (\w{3}) +([0-9]{1,2}) \S+ ([0-9]{4})", scan, re.M):
        return ["scrubbed {} {}, {}".format(*date.groups())]
    return []


def _quote(name: str) -> str:
    """Quote the name of a ZFS pool for a shell. Of the characters that it may have, only a space needs that."""
    return f"'{name}'" if " " in name else name


# ---- LVM thin pools ----


def _read_thin(name: str, replies: Mapping[str, _Reply]) -> _Finding:
    command = "dmsetup status"
    output = _get_output(replies, "thin", command)
    for mapped_name, sectors, status in re.findall(r"^(\S+): \d+ (\d{1,20}) thin-pool (.*)", output, re.M):
        if decode_thin_name(mapped_name) == name:
            return _read_thin_status(name, int(sectors) * _SECTOR, status)
    raise _reject_output(command)


def _read_thin_status(name: str, size: int, status: str) -> _Finding:
    """Parse the kernel's status of a thin pool that has `size` bytes for data."""
    repair = "see `sudo dmesg`, and the repair in lvmthin(7)"
    if status.startswith(("Fail", "Error")):
        return _Finding({}, _Fault(State.CRITICAL, "has failed", repair))
    match = _THIN_FIGURES.match(status)
    if not match:
        raise _reject_output("dmsetup status")

    used_metadata, all_metadata, used_blocks, all_blocks = map(int, match.groups()[:4])
    used = size * min(used_blocks, all_blocks) // all_blocks
    figures = {"used": used, "free": size - used, "metadata": 100 * used_metadata / all_metadata}
    mode = match[5]
    fault = None
    if "needs_check" in status.split():
        fault = _Fault(State.CRITICAL, "has damaged metadata", repair)
    elif mode == "ro":
        fault = _Fault(State.CRITICAL, "is read-only", repair)
    elif mode == "out_of_data_space":
        fault = _Fault(State.CRITICAL, "is out of space, so writes fail", f"enlarge it with `sudo lvextend` on {name}")
    return _Finding(figures, fault)


# ---- btrfs ----


def _read_scrub(uuid: str, replies: Mapping[str, _Reply]) -> _Finding:
    """Parse the record of a btrfs scrub. It has a line `UUID:DEVICE|KEY:NUMBER|...` for each disk.

    Errors that the scrub has repaired are no fault here: they add to the counts of the rule `fs.errors`.
    """
    command = f"cat /var/lib/btrfs/scrub.status.{uuid}"
    if "scrubs" in replies and f"scrub {uuid}" not in replies:
        return _Finding({})  # root has looked, and there is no record
    output = _get_output(replies, f"scrub {uuid}", command)
    lost = [int(number) for number in re.findall(r"\|uncorrectable_errors:([0-9]{1,20})\|", output)]
    if not lost:
        raise _reject_output(command)

    if any(lost):
        phrase = f"has {_count(sum(lost), 'uncorrectable error')} in its last scrub"
        advice = "restore the files that `sudo dmesg` names, and scrub again"
        return _Finding({}, _Fault(State.CRITICAL, phrase, advice))
    if "|canceled:1" in output:
        return _Finding({}, note="scrub aborted", is_conclusive=False)
    if "|finished:0" in output:
        return _Finding({}, note="scrub not finished", is_conclusive=False)
    return _Finding({}, note="scrubbed")
