"""What smartctl(8) `--json` says about one disk.

ATA attributes are read by the names in smartmontools' drivedb.h, because vendors use one number for different things.
"""

from __future__ import annotations

import re
from typing import Any, NamedTuple

from ...model import Reading, clean

WORN = 90
"""Percent of an SSD's rated life."""
HIGH = 5
"""A count of defects that is worth a warning when it is first seen."""
NEWS = 86400.0
"""Seconds for which a count that has grown is a problem."""
MAX_COUNTS = 4096


class Count(NamedTuple):
    """The history of one kind of defect on one disk."""

    highest: int
    earlier: int
    """Before the latest warning; -1 if unknown."""
    announced: int
    """The count at which that warning began."""
    grown: float
    """The time of the latest growth."""

    @property
    def is_racing(self) -> bool:
        """Whether it is worth a second alert during the warning."""
        return self.highest >= max(2 * self.announced, self.announced + 100)

    def describe(self, kind: str) -> str:
        change = f"up from {self.earlier}" if self.earlier >= 0 else "reported for a day, and again if the count grows"
        return f"has {self.highest} {kind}{'s' * (self.highest != 1)} ({change})"


Counts = dict[str, Count]

_NVME_WARNINGS = ("few spare blocks", "temperature", "reliability degraded", "read-only", "backup power failed")
"""By bit of Critical Warning: NVM Express Base Specification, "SMART / Health Information"."""
_PENDING = "Current_Pending_Sector|Pending_Sector_Count|Offline_Uncorrectable|Uncorrectable_Sector_Ct"
_REALLOCATED = r"Reallocated?_(Sector|Block|NAND)\w+|Retired_Block_Count|(New|Later)_Bad_Bl\w+"
_UNCORRECTABLE = (
    r"Reported_Uncorrect|Uncorrectable_Error_Cnt|Total_(Pending_Sectors|Offl_Uncorrectabl|Unc_Read_Failures)"
)
_LIFE_LEFT = r"\d+ \w*(Life_Left|Life(time)?_?Remain|Remaining_Life).*|202 \w+_Used|17[37] Wear_Leveling_Count|233 Media_Wearout_Indicator"
"""With the number, because Western Digital's 230 Media_Wearout_Indicator counts upwards."""


def evaluate_disk(device: str, disk: dict[str, Any], counts: Counts, now: float) -> Reading | None:
    """Return the reading of `smart.state`, or None if the reply has no SMART data. Updates `counts`."""
    log = disk.get("nvme_smart_health_information_log", {})
    table = disk.get("ata_smart_attributes", {}).get("table", ())
    passed = disk.get("smart_status", {}).get("passed")
    model = disk.get("model_name", disk.get("scsi_model_name"))
    name = f"{device} ({clean(str(model), 40)})" if model else device
    defects = {
        "reallocated sector": _read_count(table, _REALLOCATED),
        "grown defect": disk.get("scsi_grown_defect_list"),
        "media error": log.get("media_errors"),
        "uncorrectable error": _read_count(table, _UNCORRECTABLE),
    }
    # Device names change at a boot, and pass to a replacement.
    identity = clean(str(disk.get("serial_number") or name), 100)
    followed = {
        kind: _follow_count(counts, f"{identity} {kind}", int(number), now)
        for kind, number in defects.items()
        if number is not None
    }
    news = {kind: count for kind, count in followed.items() if now - count.grown < NEWS}
    problems = [count.describe(kind) for kind, count in news.items()]
    bits = log.get("critical_warning")
    if bits:
        causes = ", ".join(text for bit, text in enumerate(_NVME_WARNINGS) if bits >> bit & 1)
        return Reading(2.0, f"{name} is failing: {causes or 'critical warning'}")
    if passed is False:
        return Reading(2.0, f"{name} is failing: its SMART health check failed")
    sectors = _read_count(table, _PENDING)
    if sectors:
        problems.insert(0, f"has {sectors} pending or unreadable sector{'s' * (sectors > 1)}")
    used = _read_wear(disk, table)
    if used >= WORN:
        problems.append(f"is worn: {used:.0f} % of its rated life is used")
    if problems:
        return Reading(1.0 + any(count.is_racing for count in news.values()), f"{name} {', and '.join(problems)}")
    return Reading(0.0) if passed or log or table else None


def _read_count(table: Any, names: str) -> int | None:
    """Some vendors put several numbers into one raw value. smartctl then prints `0 (2000 0)` or `0/817`."""
    raws = [row["raw"] for row in table if re.fullmatch(names, row["name"])]
    return max(
        (
            int(match[1]) if (match := re.match(r"(\d{1,15})( \(|/)", raw.get("string", ""))) else raw["value"] % 2**32
            for raw in raws
        ),
        default=None,
    )


def _read_wear(disk: dict[str, Any], table: Any) -> float:
    """Return the percent of the rated life that is used; 0 if unknown."""
    rows = [row for row in table if re.fullmatch(_LIFE_LEFT, f"{row['id']} {row['name']}")]
    # These count the life that is left in the raw value. Their normalised value is constant, or counts upwards.
    if re.match("Phison|Silicon Motion", disk.get("model_family", "")):
        left = [row["raw"]["value"] for row in rows if re.match("SSD_Life_Left|Remaining_Life", row["name"])]
        return float(100 - min(filter(None, left), default=100))
    return float(
        max(
            disk.get("nvme_smart_health_information_log", {}).get("percentage_used", 0),
            disk.get("scsi_percentage_used_endurance_indicator", 0),
            # smartctl guesses the names of an unknown model, whose unused attributes are 0.
            *(100 - row["value"] for row in rows if row["value"] or disk.get("in_smartctl_database")),
            0 if any(not row["value"] for row in rows) else disk.get("endurance_used", {}).get("current_percent", 0),
        )
    )


def _follow_count(counts: Counts, key: str, number: int, now: float) -> Count:
    count = counts.pop(key, Count(number, -1, number, now if number >= HIGH else 0.0))
    if number > count.highest and now - count.grown >= NEWS:
        count = Count(number, count.highest, number, now)
    elif number > count.highest:
        count = Count(number, count.highest if count.earlier < 0 else count.earlier, count.announced, now)
    counts[key] = count = count._replace(grown=min(count.grown, now))
    if len(counts) > MAX_COUNTS:
        del counts[next(iter(counts))]
    return count
