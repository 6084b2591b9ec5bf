"""Judge the health of one disk by what smartctl(8) `--json` says about it.

ATA attributes are read by the names in smartmontools' drivedb.h, because vendors use one number for different things.
A count of defects is only a problem for a day after it has grown, so the caller keeps its history in `Counts`.

`disk` is always smartctl's reply, parsed from JSON. An ATA disk has a table of attributes there. Each has a raw value,
such as a count of sectors, and a normalised `value`, which usually falls from 100 as the disk gets worse.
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

# The values of the rule `smart.state`.
_HEALTHY = 0.0
_WARNING = 1.0
_CRITICAL = 2.0


class Count(NamedTuple):
    """The history of one kind of defect on one disk."""

    highest: int
    earlier: int
    """The count before the latest warning; -1 if unknown."""
    announced: int
    """The count at which that warning began."""
    grown: float
    """The time of the latest growth."""

    @property
    def is_racing(self) -> bool:
        """Whether it has grown so much since the warning began that it is worth a second alert."""
        return self.highest >= max(2 * self.announced, self.announced + 100)

    def describe(self, kind: str) -> str:
        """Return a text such as `has 7 media errors (up from 5)`, for the kind `media error`."""
        defects = kind if self.highest == 1 else f"{kind}s"
        change = f"up from {self.earlier}" if self.earlier >= 0 else "reported for a day, and again if the count grows"
        return f"has {self.highest} {defects} ({change})"


Counts = dict[str, Count]
"""By the disk's serial number and the kind of defect, from the least to the most recently seen."""

_NVME_WARNINGS = ("few spare blocks", "temperature", "reliability degraded", "read-only", "backup power failed")
"""By bit of Critical Warning: NVM Express Base Specification, "SMART / Health Information"."""
_PENDING = "Current_Pending_Sector|Pending_Sector_Count|Offline_Uncorrectable|Uncorrectable_Sector_Ct"
_REALLOCATED = r"Reallocated?_(Sector|Block|NAND)\w+|Retired_Block_Count|(New|Later)_Bad_Bl\w+"
_UNCORRECTABLE = (
    r"Reported_Uncorrect|Uncorrectable_Error_Cnt|Total_(Pending_Sectors|Offl_Uncorrectabl|Unc_Read_Failures)"
)
_LIFE_LEFT = (
    r"\d+ \w*(Life_Left|Life(time)?_?Remain|Remaining_Life).*|202 \w+_Used|17[37] Wear_Leveling_Count"
    r"|233 Media_Wearout_Indicator"
)
"""`NUMBER NAME` of the attributes whose normalised value is the percent of an SSD's life that is left.

We need the number because Western Digital's `230 Media_Wearout_Indicator` counts upwards.
"""


def evaluate_disk(device: str, disk: dict[str, Any], counts: Counts, now: float) -> Reading | None:
    """Return the health of a disk as a reading of the rule `smart.state`, or None if `disk` has no SMART data.

    `device` is the disk's path. The reading is critical if the disk says that it is failing, or if its defects grow
    fast. Other defects and wear are warnings. Updates `counts`.
    """
    nvme_log = disk.get("nvme_smart_health_information_log", {})
    attributes = disk.get("ata_smart_attributes", {}).get("table", ())
    passed = disk.get("smart_status", {}).get("passed")
    name = _name_disk(device, disk)
    new_defects = _find_new_defects(name, disk, counts, now)

    warning_bits = nvme_log.get("critical_warning")
    if warning_bits:
        causes = [cause for bit, cause in enumerate(_NVME_WARNINGS) if warning_bits & (1 << bit)]
        explanation = ", ".join(causes) or "critical warning"
        return Reading(_CRITICAL, f"{name} is failing: {explanation}")
    if passed is False:  # None means that the disk reports no result
        return Reading(_CRITICAL, f"{name} is failing: its SMART health check failed")

    problems = []
    pending = _read_count(attributes, _PENDING)
    if pending:
        sectors = "sectors" if pending > 1 else "sector"
        problems.append(f"has {pending} pending or unreadable {sectors}")
    problems += [count.describe(kind) for kind, count in new_defects.items()]
    wear = _read_wear(disk, attributes)
    if wear >= WORN:
        problems.append(f"is worn: {wear:.0f} % of its rated life is used")

    if problems:
        is_racing = any(count.is_racing for count in new_defects.values())
        return Reading(_CRITICAL if is_racing else _WARNING, f"{name} " + ", and ".join(problems))
    has_smart_data = passed or nvme_log or attributes
    return Reading(_HEALTHY) if has_smart_data else None


def _name_disk(device: str, disk: dict[str, Any]) -> str:
    """Return the path of the disk, followed by its model in parentheses if that is known."""
    model = disk.get("model_name", disk.get("scsi_model_name"))
    if not model:
        return device
    model_text = clean(str(model), limit=40)
    return f"{device} ({model_text})"


def _find_new_defects(name: str, disk: dict[str, Any], counts: Counts, now: float) -> dict[str, Count]:
    """Add the disk's numbers of defects to `counts`, and return those that have recently grown, by their kind."""
    attributes = disk.get("ata_smart_attributes", {}).get("table", ())
    defects = {
        "reallocated sector": _read_count(attributes, _REALLOCATED),
        "grown defect": disk.get("scsi_grown_defect_list"),
        "media error": disk.get("nvme_smart_health_information_log", {}).get("media_errors"),
        "uncorrectable error": _read_count(attributes, _UNCORRECTABLE),
    }
    # Prefer the serial number, because a path can change at a boot, and a replacement gets the same path.
    identity = clean(str(disk.get("serial_number") or name), limit=100)

    news = {}
    for kind, number in defects.items():
        if number is None:
            continue
        count = _update_count(counts, f"{identity} {kind}", int(number), now)
        if now - count.grown < NEWS:
            news[kind] = count
    return news


def _read_count(attributes: Any, names: str) -> int | None:
    """Return the highest raw value of the ATA attributes whose name matches `names`, or None if there is none."""
    values = [_parse_raw(attribute["raw"]) for attribute in attributes if re.fullmatch(names, attribute["name"])]
    return max(values, default=None)


def _parse_raw(raw: Any) -> Any:
    """Return the count in the raw value of an attribute.

    Some vendors put several numbers into one raw value. smartctl then prints `0 (2000 0)` or `0/817`, and the first
    number is the count. Otherwise we take the lowest 32 bits.
    """
    if match := re.match(r"(\d{1,15})( \(|/)", raw.get("string", "")):
        return int(match[1])
    return raw["value"] % 2**32


def _read_wear(disk: dict[str, Any], attributes: Any) -> float:
    """Return the percent of the rated life that is used; 0 if unknown."""
    life_rows = [row for row in attributes if re.fullmatch(_LIFE_LEFT, f"{row['id']} {row['name']}")]

    # The SSDs of these two makers have the percent of life that is left in the raw value, where we take 0 as unknown.
    # Their normalised value is constant, or counts upwards.
    if re.match("Phison|Silicon Motion", disk.get("model_family", "")):
        left = [row["raw"]["value"] for row in life_rows if re.match("SSD_Life_Left|Remaining_Life", row["name"])]
        known = [percent for percent in left if percent]
        return float(100 - min(known, default=100))

    estimates = [
        disk.get("nvme_smart_health_information_log", {}).get("percentage_used", 0),
        disk.get("scsi_percentage_used_endurance_indicator", 0),
    ]
    # For an unknown model, smartctl guesses the names of the attributes. A value of 0 then means that the attribute is
    # unused, and not that no life is left.
    is_known_model = disk.get("in_smartctl_database")
    estimates += [100 - row["value"] for row in life_rows if row["value"] or is_known_model]

    # smartctl also has an estimate of its own. We do not trust it if any attribute about the life has the value 0.
    smartctl_estimate = 0
    if all(row["value"] for row in life_rows):
        smartctl_estimate = disk.get("endurance_used", {}).get("current_percent", 0)
    return float(max(*estimates, smartctl_estimate))


def _update_count(counts: Counts, key: str, number: int, now: float) -> Count:
    """Note in `counts` that a disk now has this number of defects of one kind, and return the new history.

    `key` names the disk and the kind. A warning lasts until the number has not grown for `NEWS` seconds.
    """
    count = counts.pop(key, None)  # it is inserted again below, as the most recently seen
    if count is None:
        # At first sight, only a high number counts as a growth.
        count = Count(highest=number, earlier=-1, announced=number, grown=now if number >= HIGH else 0.0)
    elif number > count.highest and now - count.grown >= NEWS:
        # A new warning begins.
        count = Count(highest=number, earlier=count.highest, announced=number, grown=now)
    elif number > count.highest:
        # The current warning goes on.
        earlier = count.highest if count.earlier < 0 else count.earlier
        count = Count(highest=number, earlier=earlier, announced=count.announced, grown=now)
    count = count._replace(grown=min(count.grown, now))  # the clock may have been set back

    counts[key] = count
    if len(counts) > MAX_COUNTS:
        least_recently_seen = next(iter(counts))
        del counts[least_recently_seen]
    return count
