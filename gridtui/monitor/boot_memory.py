"""What `NodeCommands` remembers about one node, and its JSON form, which is stored between runs."""

from __future__ import annotations

import math
from dataclasses import asdict, dataclass, field
from typing import Any

from ..model import Reading, Sample, clean
from .gpus import IdleCards, restore_idle
from .health.report import BlindSpot
from .lost_mounts import MountHistory
from .probes.commands import Result
from .probes.smart import Count, Counts
from .reboots import Reboot, restore_reboots

_MAX_SPOT_TEXT = 500
"""Characters in each field of a stored blind spot."""
_CLOCK_MARGIN = 60.0
"""Seconds by which a node's clock may be behind while it boots."""


@dataclass(slots=True)
class BootMemory:
    """What is known about a node since it has booted. A few fields are carried over from earlier boots.

    The names of the fields are also the keys in the stored JSON.
    """

    boot_id: str = ""
    results: dict[str, Result] = field(default_factory=dict)
    """The latest result of each command, by the command's id."""
    refused: dict[str, float] = field(default_factory=dict)
    """When sudo was refused, by program."""
    writable: list[str] = field(default_factory=list)
    """The mount points that were seen writable."""
    oom: tuple[int, int] | None = None
    """The last counts of processes that were killed for memory: in total, and by the limits of jobs."""
    kills: list[tuple[float, int]] = field(default_factory=list)
    """The recent kills for memory: when they were noticed, and how many there were."""
    idle: IdleCards = field(default_factory=dict)
    """The GPUs that are held without load, and since when."""
    gpus: dict[str, str] = field(default_factory=dict)
    """The title of each GPU by its key, also from earlier boots."""
    reboots: tuple[Reboot, ...] = ()
    has_rebooted: bool = False
    """Whether this boot is still missing in `reboots`."""
    seen_at: float = 0.0
    """A late time at which this boot is known to have run."""
    booted_at: float = 0.0
    """When this boot began, according to its first sample; 0 if that is unknown."""
    previous_seen_at: float = 0.0
    """`seen_at` of the last boot that was seen before this one; 0 if that is unknown."""
    failed_units: tuple[str, ...] = ()
    awaited_units: tuple[str, ...] = ()
    """The units that failed in an earlier boot, and whose timer has not run them again."""
    stamp: str = ""
    """Changes with the login and sudoers (`Queries.stamp`). `refused` applies only while it stays the same."""
    defects: Counts = field(default_factory=dict)
    """The defects of the disks, also from earlier boots."""
    mounts: MountHistory = field(default_factory=MountHistory)

    def note_seen(self, sample: Sample) -> None:
        """Advance `seen_at` by the node's uptime. A sample's own time is too late if it has waited during a suspend."""
        self.seen_at = self.seen_at or sample.time
        uptime = sample.metrics.get("uptime")
        if uptime is not None:
            self.booted_at = self.booted_at or sample.time - uptime
            measured_at = min(self.booted_at + uptime, sample.time)
            self.seen_at = max(self.seen_at, measured_at - _CLOCK_MARGIN)

    @classmethod
    def from_json(cls, data: Any) -> BootMemory:
        """Read the result of `to_json`. Damaged data gives an empty memory, which costs only the history."""
        try:
            return cls(
                boot_id=data["boot_id"],
                results={command_id: _read_result(entry) for command_id, entry in data["results"].items()},
                refused={program: float(when) for program, when in data["refused"].items()},
                writable=[str(point) for point in data["writable"]],
                oom=(int(data["oom"][0]), int(data["oom"][1])) if data["oom"] else None,
                kills=[(float(when), int(count)) for when, count in data["kills"]],
                idle=restore_idle(data.get("idle")),
                gpus={clean(key): clean(title) for key, title in data.get("gpus", {}).items()},
                reboots=restore_reboots(data),
                has_rebooted=data.get("has_rebooted") is True,
                seen_at=float(data.get("seen_at", 0.0)),
                booted_at=float(data.get("booted_at", 0.0)),
                previous_seen_at=float(data.get("previous_seen_at", 0.0)),
                failed_units=tuple(map(clean, data.get("failed_units", ()))),
                awaited_units=tuple(map(clean, data.get("awaited_units", ()))),
                stamp=str(data.get("stamp", "")),
                defects={clean(key): _read_count(entry) for key, entry in data.get("defects", {}).items()},
                mounts=MountHistory.from_json(data.get("mounts")),
            )
        except LookupError, TypeError, ValueError, AttributeError, OverflowError:
            return cls()

    def to_json(self) -> dict[str, Any]:
        """Return the memory as plain JSON values. A reading becomes a pair of value and text, with None for NaN."""
        data = asdict(self)
        data["defects"] = {key: list(count) for key, count in self.defects.items()}
        for result in data["results"].values():
            result["blind_spots"] = [list(spot) for spot in result["blind_spots"]]
            for name, reading in result["readings"].items():
                value = None if math.isnan(reading["value"]) else reading["value"]
                result["readings"][name] = (value, reading["text"])
        return data


def _read_result(entry: Any) -> Result:
    """Read the stored result of one command. Damaged data raises one of the errors that `from_json` catches."""
    stored_readings = entry["readings"]  # in earlier releases, None meant "not measured"
    readings = {}
    for name, (value, text) in (stored_readings or {}).items():
        number = math.nan if value is None else float(value)
        readings[clean(name)] = Reading(number, clean(text))

    spots = []
    for texts in entry.get("blind_spots", ()):
        cleaned = [clean(text, _MAX_SPOT_TEXT) for text in texts]
        spots.append(BlindSpot(*cleaned))

    return Result(
        time=float(entry["time"]),
        readings=readings,
        values={clean(name): float(value) for name, value in entry["values"].items()},
        blind_spots=tuple(spots),
        sources={clean(name): clean(source) for name, source in entry.get("sources", {}).items()},
        stamp=str(entry.get("stamp", "")),
        is_measured=bool(entry.get("is_measured", stored_readings is not None)),
        has_reached_node=entry.get("has_reached_node") is True,
    )


def _read_count(entry: Any) -> Count:
    """Read the stored history of one kind of defect, which is a list of four numbers."""
    highest, earlier, announced, grown = entry
    return Count(int(highest), int(earlier), int(announced), float(grown))
