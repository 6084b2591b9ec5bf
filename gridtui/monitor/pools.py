"""Combine what is known about a node's storage pools: the list of the probe `pools`, and the result of their query.

A *reading* is the value of one rule for one object.
"""

from __future__ import annotations

import zlib
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import replace

from ..model import Reading, State
from .probes.commands import Result
from .probes.filesystems import FileSystem
from .probes.pools import Btrfs, Pool, PoolKind, PoolList

_SECTOR = 512


def measure_pools(listed: PoolList, queried: Result | None, systems: Sequence[FileSystem]) -> tuple[Pool, ...]:
    """Return the listed pools with their figures. `queried` is None until their query has run."""
    if queried is None or not queried.is_measured:
        queried = Result()
    pools = []
    for pool in listed.pools:
        mounts = [system for system in systems if listed.mounted.get(system.device) == pool.name]
        if pool.kind is PoolKind.BTRFS:
            measured = _measure_btrfs(pool, listed.btrfs[pool.name], mounts[0] if mounts else None)
        else:
            used = queried.values.get(f"used {pool.name}")
            free = queried.values.get(f"free {pool.name}")
            measured = replace(pool, metadata_percent=queried.values.get(f"metadata {pool.name}"))
            if used is not None and free is not None:
                measured = replace(measured, used=int(used), free=int(free))
        points = tuple(system.mount for system in mounts)
        pools.append(replace(measured, mounts=points, condition=queried.sources.get(pool.name, "")))
    return tuple(pools)


def _measure_btrfs(pool: Pool, btrfs: Btrfs, system: FileSystem | None) -> Pool:
    """Add the figures of a btrfs file system. `system` has those of `df`, if one of its mounts was measured.

    btrfs divides its disks into chunks for data and for metadata, as it needs them. Once all space is in chunks, the
    metadata cannot grow, and writes fail however much room the chunks for data still have.
    """
    if system:
        pool = replace(pool, used=system.used, free=system.free)
    numbers = btrfs.numbers
    try:
        data_chunks = numbers["allocation/data/total_bytes"]
        data_copies = numbers["allocation/data/disk_total"] / data_chunks
        data_used = numbers["allocation/data/bytes_used"]
        metadata_chunks = numbers["allocation/metadata/total_bytes"]
        metadata_copies = numbers["allocation/metadata/disk_total"] / metadata_chunks
        # The kernel keeps the global reserve for itself.
        metadata_used = numbers["allocation/metadata/bytes_used"] + numbers["allocation/global_rsv_size"]

        disks = sum(sectors * _SECTOR for path, sectors in numbers.items() if path.startswith("devices/"))
        in_chunks = sum(number for path, number in numbers.items() if path.endswith("/disk_total"))
        unallocated: float = disks - in_chunks
        if system:
            # Not all of that may be usable: the disks of a mirror may differ in size, or be larger than the file
            # system. The free space of `df` is what is usable, plus the room in the chunks for data.
            usable = (system.free - (data_chunks - data_used)) * data_copies
            unallocated = min(unallocated, usable)
        room = metadata_chunks + max(0.0, unallocated) / metadata_copies
    except KeyError, ZeroDivisionError:  # it is still empty, or mixes data and metadata, as `mkfs.btrfs --mixed` does
        return pool
    return replace(pool, metadata_percent=min(100.0, 100 * metadata_used / room))


def compute_metrics(pools: Sequence[Pool]) -> dict[str, float]:
    """Return the metrics `pool` and `pool.meta`, if any pool has them."""
    shares = {
        "pool": [pool.percent for pool in pools if pool.percent is not None],
        "pool.meta": [pool.metadata_percent for pool in pools if pool.metadata_percent is not None],
    }
    return {metric: max(values) for metric, values in shares.items() if values}


def refine_raid_states(states: Mapping[str, Reading], pools: Iterable[Pool], queried: Result) -> dict[str, Reading]:
    """Return the readings of `raid.state`, with what only `zpool` knows: a resilver, and the pools of zfs-fuse."""
    refined = dict(states)
    for pool in pools:
        state = queried.values.get(f"raid {pool.name}") if queried.is_measured else None
        if state is None:
            continue
        degraded = Reading(float(State.CRITICAL), f"{pool.title} is degraded")
        refined.setdefault(pool.name, replace(degraded, value=state))
        # The kernel's state is the newer one, so it must still say the same.
        if state == State.OK or refined[pool.name].text != degraded.text:
            continue
        failed_disks = _list_marks(queried, pool.name, "failed:")
        text = degraded.text
        if len(failed_disks) > 1:
            text += f" ({len(failed_disks)} disks have failed or are offline)"
        if state == State.WARNING:
            text += ", and is being rebuilt"
        refined[pool.name] = Reading(state, text, incident=" ".join(failed_disks))
    return refined


def mark_incidents(states: Mapping[str, Reading], queried: Result) -> dict[str, Reading]:
    """Return the readings of `pool.state`, marked so that another disk or another critical fault alerts again."""
    marked = {}
    for name, reading in states.items():
        marks = _list_marks(queried, name, "errors:")
        is_degraded = bool(queried.values.get(f"raid {name}"))
        if not is_degraded:  # otherwise `raid.state` has the failed disks
            marks += _list_marks(queried, name, "failed:")
        if reading.value == State.CRITICAL:
            marks.append(str(zlib.crc32(reading.text.encode())))
        marked[name] = replace(reading, incident=" ".join(marks))
    return marked


def _list_marks(queried: Result, pool_name: str, prefix: str) -> list[str]:
    """Return the words for a pool's faulty disks that have this prefix. See `pool_reports.parse`."""
    pairs = (key.partition(" ") for key in queried.values if key.startswith(prefix))
    return [mark for mark, _, name in pairs if name == pool_name]
