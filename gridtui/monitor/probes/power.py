"""Power source and battery charge. Format: the kernel's Documentation/ABI/testing/sysfs-class-power.

A supply is `Mains`, `USB`, `Wireless`, `UPS` or `Battery`. Batteries of peripherals have the scope `Device` and are ignored. Servers,
virtual machines and most desktops list no supply.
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


@dataclass(frozen=True, slots=True)
class Power:
    on_battery: bool | None
    """None if neither the battery nor a charger reports its state."""
    batteries: int = 0
    percent: float | None = None
    """Mean charge of all batteries; None if unknown."""
    status: str = ""
    """Kernel status of the first battery: Charging, Discharging, Not charging, Full or Unknown."""


def parse(text: bytes) -> Power | Unsupported:
    """Parse `PATH:VALUE` lines."""
    if not text.strip():
        return Unsupported("no battery")
    supplies: dict[bytes, dict[bytes, bytes]] = {}
    for line in lines(text.rstrip(b"\n"), 6 * MAX_SUPPLIES):
        match = _LINE.fullmatch(line)
        if match is None:
            return malformed(line)
        supplies.setdefault(match[1], {})[match[2]] = match[3].strip()
    own = [supply for supply in supplies.values() if supply.get(b"scope") != b"Device"]
    batteries = [supply for supply in own if supply.get(b"type") in _BATTERIES and supply.get(b"present") != b"0"]
    chargers = [supply for supply in own if supply.get(b"type") in _CHARGERS and b"online" in supply]
    if not batteries:
        return Power(False) if chargers else Unsupported("no battery")
    charges = [
        min(100, int(value)) for supply in batteries if _CAPACITY.fullmatch(value := supply.get(b"capacity", b""))
    ]
    statuses = [supply.get(b"status", b"") for supply in batteries]
    # A battery can discharge on a weak charger. Like the kernel (power_supply_is_system_supplied), count that as mains.
    # Without a charger driver, only the battery's status is available.
    if any(supply[b"online"] != b"0" for supply in chargers):
        on_battery: bool | None = False
    elif b"Discharging" in statuses:
        on_battery = True
    elif b"Charging" in statuses:
        on_battery = False
    else:
        on_battery = True if chargers else False if any(status in _IDLE for status in statuses) else None
    return Power(
        on_battery=on_battery,
        batteries=len(batteries),
        percent=sum(charges) / len(charges) if charges else None,
        status=statuses[0].decode("ascii") if statuses[0] in _STATUSES else "",
    )


def metrics(value: Power) -> Mapping[str, float]:
    numbers = {} if value.on_battery is None else {"battery.on": float(value.on_battery)}
    if value.percent is not None:
        numbers["battery"] = value.percent
    return numbers


PROBE = Probe("power", Tier.SLOW, parse, metrics, sections=("power",))
