"""Power source and battery charge. Format: the kernel's Documentation/ABI/testing/sysfs-class-power.

A supply is `Mains`, `USB`, `Wireless`, `UPS` or `Battery`. The batteries of peripherals have the scope `Device`, and
are ignored. Servers, virtual machines and most desktops list no supply.

If there is nothing to measure, `parse` returns `Unsupported` with the reason. `malformed` builds one for invalid text.
"""

from __future__ import annotations

import re
from collections.abc import Mapping
from dataclasses import dataclass

from ...model import Unsupported
from .frame import Tier
from .probe import Probe, lines, malformed

MAX_SUPPLIES = 64

_LINE = re.compile(rb"/sys/class/power_supply/([^/]{1,64})/(type|scope|online|status|capacity|present):(.{0,64})")
_CAPACITY = re.compile(rb"[0-9]{1,3}")
_CHARGERS = frozenset({b"Mains", b"USB", b"Wireless"})
_BATTERIES = frozenset({b"Battery", b"UPS"})
_IDLE = frozenset({b"Full", b"Not charging"})
_STATUSES = frozenset({b"Charging", b"Discharging", b"Not charging", b"Full", b"Unknown"})

Supply = dict[bytes, bytes]
"""The files of one power supply: their content by their name."""


@dataclass(frozen=True, slots=True)
class Power:
    """Where a node gets its power from, and how full its batteries are."""

    on_battery: bool | None
    """None if neither the battery nor a charger reports its state."""
    batteries: int = 0
    percent: float | None = None
    """Mean charge of all batteries; None if unknown."""
    status: str = ""
    """Kernel status of the first battery: Charging, Discharging, Not charging, Full or Unknown."""


def parse(text: bytes) -> Power | Unsupported:
    """Parse lines like `/sys/class/power_supply/BAT0/capacity:87`, one for each file of each supply."""
    if not text.strip():
        return Unsupported("no battery")
    supplies: dict[bytes, Supply] = {}
    for line in lines(text.rstrip(b"\n"), limit=6 * MAX_SUPPLIES):  # each has up to six files
        match = _LINE.fullmatch(line)
        if match is None:
            return malformed(line)
        name, file, content = match.groups()
        supplies.setdefault(name, {})[file] = content.strip()

    # The scope `Device` marks the battery of a peripheral, such as a mouse. The node's own supplies are the rest.
    own = [supply for supply in supplies.values() if supply.get(b"scope") != b"Device"]
    batteries = [supply for supply in own if supply.get(b"type") in _BATTERIES and supply.get(b"present") != b"0"]
    chargers = [supply for supply in own if supply.get(b"type") in _CHARGERS and b"online" in supply]
    if not batteries:
        return Power(on_battery=False) if chargers else Unsupported("no battery")

    capacities = [battery.get(b"capacity", b"") for battery in batteries]
    charges = [min(100, int(capacity)) for capacity in capacities if _CAPACITY.fullmatch(capacity)]
    statuses = [battery.get(b"status", b"") for battery in batteries]
    return Power(
        on_battery=_is_on_battery(chargers, statuses),
        batteries=len(batteries),
        percent=sum(charges) / len(charges) if charges else None,
        status=statuses[0].decode("ascii") if statuses[0] in _STATUSES else "",
    )


def _is_on_battery(chargers: list[Supply], battery_statuses: list[bytes]) -> bool | None:
    """Return whether the node runs on its batteries, or None if nothing tells.

    A charger whose file `online` has 0 is unplugged.
    """
    # A battery can discharge on a weak charger. Like the kernel (power_supply_is_system_supplied), count that as mains.
    if any(charger[b"online"] != b"0" for charger in chargers):
        return False
    if b"Discharging" in battery_statuses:
        return True
    if b"Charging" in battery_statuses:
        return False
    if chargers:  # and all are offline
        return True
    # Without a driver for the charger, only the status of the batteries is available.
    if any(status in _IDLE for status in battery_statuses):
        return False
    return None


def metrics(value: Power) -> Mapping[str, float]:
    numbers = {}
    if value.on_battery is not None:
        numbers["battery.on"] = float(value.on_battery)
    if value.percent is not None:
        numbers["battery"] = value.percent
    return numbers


PROBE = Probe("power", Tier.SLOW, parse, metrics, sections=("power",))
