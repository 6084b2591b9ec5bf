"""Storage pools: the ZFS pools, LVM thin pools and btrfs file systems that a node has.

A pool lends its space to file systems and virtual disks. It can be full or damaged while `df` shows nothing wrong.
This probe lists the pools, which needs neither root nor a program. `monitor/pools.py` adds their space and health.

Formats: the kernel's Documentation/ABI/testing/sysfs-block-dm; btrfs(5), "SYSFS INTERFACE"; lvm(8), "VALID NAMES".
"""

from __future__ import annotations

import re
from collections import Counter
from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from enum import StrEnum
from typing import NamedTuple

from ...model import Unsupported, clean
from .filesystems import unescape
from .frame import Tier
from .probe import Probe, lines, malformed

_MAX_NAME_LENGTH = 256
_MAX_LINES = 5000
_MAPPED_NAME = re.compile(r"((?:[^-]|--)+)-((?:[^-]|--)+)(?:-tpool)?")


class PoolKind(StrEnum):
    """The software that manages a pool."""

    ZFS = "zfs"
    THIN = "thin"
    BTRFS = "btrfs"


_TITLES = {PoolKind.ZFS: "ZFS pool", PoolKind.THIN: "thin pool", PoolKind.BTRFS: "btrfs"}


@dataclass(frozen=True, slots=True)
class Pool:
    """An imported ZFS pool, an active LVM thin pool or a mounted btrfs file system. None means "not measured"."""

    name: str
    """Such as `tank`, or `pve/data` for a thin pool. btrfs goes by its label, or else by its UUID."""
    kind: PoolKind
    used: int | None = None
    """Bytes."""
    free: int | None = None
    """The bytes that can still be written."""
    metadata_percent: float | None = None
    """How much of the room for metadata is in use. ZFS has no such room."""
    mounts: tuple[str, ...] = ()
    """The mount points of its measured file systems. Those of a thin pool are not known."""
    condition: str = ""
    """A few words about its health and its last scrub, for people."""

    @property
    def percent(self) -> float | None:
        """How full it is."""
        if self.used is None or self.free is None:
            return None
        size = self.used + self.free
        return 100.0 * self.used / size if size else None

    @property
    def title(self) -> str:
        """Its name in messages, such as `ZFS pool tank`."""
        return f"{_TITLES[self.kind]} {self.name}"


class Btrfs(NamedTuple):
    """What /sys says about one btrfs file system."""

    uuid: str
    numbers: Mapping[str, int]
    """By the path below its folder, such as `allocation/data/bytes_used`."""
    has_scrub_record: bool


class PoolList(NamedTuple):
    """The value of this probe. In a sample that the monitor has extended, the part `pool_details` has the figures."""

    pools: tuple[Pool, ...]
    """With only their names and kinds."""
    btrfs: Mapping[str, Btrfs]
    """By the name of the pool."""
    mounted: Mapping[str, str]
    """The name of the pool of each mounted file system, by its device number such as `0:45`."""
    has_zfs_fuse: bool = False
    """Whether the daemon zfs-fuse was started. Of its pools, `pools` has only those with a mount."""

    def list_queried_kinds(self) -> list[str]:
        """Return the arguments of the query `pools`."""
        kinds = {pool.kind.value for pool in self.list_queried()}
        if self.has_zfs_fuse:
            kinds.add(PoolKind.ZFS.value)
        return sorted(kinds)

    def list_queried(self) -> list[Pool]:
        """Return the pools about which the query `pools` has something to say."""
        return [
            pool for pool in self.pools if pool.kind is not PoolKind.BTRFS or self.btrfs[pool.name].has_scrub_record
        ]


def parse(text: bytes) -> PoolList | Unsupported:
    """Parse the lines of pools.sh."""
    pools = []
    files_by_uuid: dict[str, dict[str, str]] = {}
    scrubbed = set()
    mounted = {}
    has_zfs_fuse = False
    for line in filter(None, lines(text, limit=_MAX_LINES)):
        match clean(unescape(line), limit=2 * _MAX_NAME_LENGTH).split(" "):
            case ["zfs", *words] if words:
                name = " ".join(words)
                if not is_trial_import(name):
                    pools.append(Pool(name, PoolKind.ZFS))
            case ["fuse"]:
                has_zfs_fuse = True
            case ["thin", mapped_name]:
                if name := decode_thin_name(mapped_name):
                    pools.append(Pool(name, PoolKind.THIN))
            case ["btrfs", uuid, path, *words]:
                files_by_uuid.setdefault(uuid, {})[path] = " ".join(words)
            case ["scrubbed", uuid]:
                scrubbed.add(uuid)
            case ["mounted", device, *words]:
                mounted[device] = " ".join(words)
            case _:
                return malformed(line)

    pools = list(dict.fromkeys(pools))  # a pool of zfs-fuse is listed once for each mount
    labels = {uuid: files.get("label", "") for uuid, files in files_by_uuid.items()}
    names = name_btrfs(labels, taken=[pool.name for pool in pools if pool.kind is PoolKind.ZFS])
    btrfs = {name: Btrfs(uuid, _keep_numbers(files_by_uuid[uuid]), uuid in scrubbed) for uuid, name in names.items()}
    pools += [Pool(name, PoolKind.BTRFS) for name in btrfs]
    mounted = {device: names.get(pool, pool) for device, pool in mounted.items()}
    return PoolList(tuple(pools), btrfs, mounted, has_zfs_fuse)


def is_trial_import(name: str) -> bool:
    """Whether this is the name under which `zpool import` briefly opens a pool (TRYIMPORT_NAME in OpenZFS)."""
    return name.startswith("$")


def decode_thin_name(mapped_name: str) -> str:
    """Turn the name of a thin pool's device into LVM's: `my--vg-data-tpool` is `my-vg/data`. Others give ''."""
    match = _MAPPED_NAME.fullmatch(mapped_name[:_MAX_NAME_LENGTH])
    if not match:
        return ""
    group, volume = match.groups()
    return f"{group}/{volume}".replace("--", "-")


def name_btrfs(labels: Mapping[str, str], taken: Iterable[str]) -> dict[str, str]:
    """Return the name of each btrfs file system by UUID: its label, or the UUID if the label is empty or not unique.

    `taken` are the names of the node's ZFS pools.
    """
    uses = Counter([*labels.values(), *taken])
    return {uuid: label if label and uses[label] == 1 else uuid for uuid, label in labels.items()}


def _keep_numbers(files: Mapping[str, str]) -> dict[str, int]:
    return {path: int(text) for path, text in files.items() if re.fullmatch("[0-9]{1,20}", text)}


PROBE = Probe("pools", Tier.SLOW, parse, sections=("pools",))
