"""The data file systems and storage pools that a node had before a boot, and lacks after it. No I/O.

A *name* is a mount point, a ZFS pool such as `tank`, or a thin pool such as `pve/data`. What disappears while the node
stays up is taken to be unmounted on purpose, and is forgotten. What disappears with a boot is *lost*, until it is back
or the user accepts its loss.
"""

from __future__ import annotations

from collections.abc import Collection, Container, Mapping
from dataclasses import dataclass, field, replace
from pathlib import PurePosixPath
from typing import Any

from ..model import Reading, State, clean

_ACCEPT = "or accept that with `gridtui ack`"


@dataclass(frozen=True, slots=True)
class DataMounts:
    """The mounts and pools that a node has now."""

    data: Mapping[str, str]
    """The names that should be back after a boot. Each has the ZFS pool that it is a part of, or ''."""
    others: frozenset[str]
    """The mount points that come and go, such as that of a USB stick."""

    def has(self, name: str) -> bool:
        return name in self.data or name in self.others


@dataclass(slots=True)
class MountHistory:
    """What is remembered about one node's mounts. The names of the fields are also the keys in the stored JSON."""

    present: dict[str, str] = field(default_factory=dict)
    """As `DataMounts.data`, from the latest list in this boot."""
    lost: dict[str, str] = field(default_factory=dict)
    """The same, for those from earlier boots that have not been seen in this one."""
    lost_by: dict[str, str] = field(default_factory=dict)
    """The id of the boot that has lost each of those, or an entry of fstab that is still missing."""
    seen_at: float = 0.0
    """When those in `present` were last seen, by the node's clock."""
    unobserved_since: float | None = None
    """The `seen_at` of the previous boot, until the node was asked what has been unmounted on purpose since then."""

    @classmethod
    def from_json(cls, data: Any) -> MountHistory:
        """Read the stored fields. Damaged or missing data gives an empty history."""
        try:
            since = data["unobserved_since"]
            return cls(
                present={clean(name): clean(pool) for name, pool in data["present"].items()},
                seen_at=float(data["seen_at"]),
                lost={clean(name): clean(pool) for name, pool in data["lost"].items()},
                lost_by={clean(name): clean(boot) for name, boot in data.get("lost_by", {}).items()},
                unobserved_since=None if since is None else float(since),
            )
        except LookupError, TypeError, ValueError, AttributeError, OverflowError:
            return cls()

    def start_boot(self, boot_id: str) -> MountHistory:
        """Return the history for a new boot, in which everything counts as lost until it is seen."""
        unobserved_since = self.seen_at if self.present else self.unobserved_since
        lost_by = self.lost_by | dict.fromkeys(self.present, boot_id)
        return MountHistory(lost=self.lost | self.present, lost_by=lost_by, unobserved_since=unobserved_since)

    def observe(self, mounts: DataMounts) -> None:
        """Take note of what the node has now."""
        self.present = dict(mounts.data)
        self.lost = {name: pool for name, pool in self.lost.items() if not mounts.has(name)}
        if not self.lost:
            self.unobserved_since = None

    def list_lost_points(self) -> list[str]:
        """Return the lost mount points, without the pools."""
        return [name for name in self.lost if _is_point(name)]

    def forget_unmounted(self, points: Collection[str]) -> None:
        """Stop expecting the `points` that were unmounted on purpose before the boot. The others are now confirmed.

        A pool whose file systems were all unmounted has been exported, and is forgotten too.
        """
        emptied_pools = {pool for name, pool in self.lost.items() if name in points}
        emptied_pools -= {pool for name, pool in self.lost.items() if name not in points}
        forgotten = {*points, *emptied_pools}
        self.lost = {name: pool for name, pool in self.lost.items() if name not in forgotten}
        self.unobserved_since = None

    def forget(self, names: Container[str]) -> None:
        """Stop expecting these names, and those whose loss was reported as a part of theirs."""
        self.lost = {name: pool for name, pool in self.lost.items() if self._find_cause(name) not in names}

    def describe_losses(self) -> dict[str, Reading]:
        """Return a reading of the rule `mounts.state` for each loss. A pool is one loss, with all its file systems."""
        causes = {self._find_cause(name) for name in self.lost}
        return {name: Reading(float(State.CRITICAL), _describe_loss(name), is_removed=True) for name in causes}

    def mark_incidents(self, problems: Mapping[str, Reading]) -> dict[str, Reading]:
        """Return all problems of `mounts.state`, each with the boot that has lost it. Forget that for other names."""
        self.lost_by = {name: boot for name, boot in self.lost_by.items() if name in self.lost or name in problems}
        return {name: replace(reading, incident=self.lost_by.get(name, "")) for name, reading in problems.items()}

    def _find_cause(self, name: str) -> str:
        """Return the lost name that explains this one: its pool, or the topmost mount above it, or else itself."""
        pool = self.lost[name]
        if pool in self.lost:
            return pool
        for parent in reversed(PurePosixPath(name).parents):
            if str(parent) in self.lost:
                return self._find_cause(str(parent))
        return name


def _is_point(name: str) -> bool:
    return name.startswith("/")


def _describe_loss(name: str) -> str:
    if _is_point(name):
        return f"{name} was mounted before the boot, and is missing now; fix: mount it, {_ACCEPT}"
    if "/" in name:
        return f"thin pool {name} was active before the boot, and is missing now; fix: activate it, {_ACCEPT}"
    return f"ZFS pool {name} was imported before the boot, and is missing now; fix: import it, {_ACCEPT}"
