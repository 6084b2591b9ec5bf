"""Temperatures, from the kernel's sensor chips (hwmon) and thermal zones.

Formats: the kernel's Documentation/hwmon/sysfs-interface.rst and driver-api/thermal/sysfs-api.rst (millidegrees).
"""

from __future__ import annotations

import re
from collections.abc import Mapping
from dataclasses import dataclass

from ...model import Unsupported, clean
from .frame import Tier
from .probe import Probe, lines

MAX_SENSORS = 512

# Such as `/sys/class/hwmon/hwmon3/temp1_input:61125` or `/sys/class/thermal/thermal_zone0/type:cpu`.
_LINE = re.compile(
    rb"/sys/class/(?P<chip>(?:hwmon/hwmon|thermal/thermal_zone)\d{1,5})/(?:device/)?"
    rb"(?P<file>name|type|temp|temp(?P<index>\d{1,4})_(?P<role>input|label|crit)):(?P<value>.*)"
)
_MILLI = re.compile(rb"-?\d{1,7}")
# Unconnected sensors report extreme values such as -128 or 255 degrees.
_LOWEST = -55.0
_HIGHEST = 150.0
# The analogue inputs of Nuvoton, Winbond and ITE chips. Their other inputs pass on the CPU's own sensor.
_ANALOGUE = re.compile(r"(?:nct6|w836|it8[5-7])\w* (?:(?P<auxiliary>AUXTIN)\d*|SYSTIN|CPUTIN|temp\d+)$")


@dataclass(frozen=True, slots=True)
class Temperature:
    """One sensor, °C."""

    sensor: str
    celsius: float
    critical: float | None = None
    """The hardware's critical threshold."""


def is_connected(item: Temperature) -> bool:
    """Whether a real sensor is behind this temperature.

    An analogue input without a sensor reads up to 127 °C for ever. An auxiliary input is rarely connected, so we
    believe it less.
    """
    analogue = _ANALOGUE.search(item.sensor)
    if analogue is None:
        return True
    highest_credible = 90 if analogue["auxiliary"] else 99
    return item.celsius < highest_credible


def parse(text: bytes) -> tuple[Temperature, ...] | Unsupported:
    """Parse the lines `PATH:VALUE` that temperatures.sh prints: see `_LINE`.

    A sensor is named after its chip and its label, such as `coretemp Core 0`. A chip without a name is named after its
    folder, and a sensor without a label after its file, such as `hwmon3 temp1`.
    """
    chip_names: dict[bytes, str] = {}
    # The key of a sensor is its chip and its index, such as `hwmon/hwmon3` and `1`. A thermal zone has an empty index.
    labels: dict[tuple[bytes, bytes], str] = {}
    readings: dict[tuple[bytes, bytes], float] = {}
    limits: dict[tuple[bytes, bytes], float] = {}
    for line in lines(text, limit=4 * MAX_SENSORS):
        match = _LINE.fullmatch(line)
        if match is None:
            continue
        chip, file, index, role, value = match.groups(b"")  # a group that has not matched becomes b""
        if file in (b"name", b"type"):  # a hwmon chip has a `name`, and a thermal zone has a `type`
            chip_names[chip] = clean(value, limit=32)
        elif role == b"label":
            labels[chip, index] = clean(value, limit=32)
        elif _is_plausible(value):
            # `tempN_crit` is the critical limit of a sensor. `tempN_input`, or `temp` of a zone, is its temperature.
            table = limits if role == b"crit" else readings
            table[chip, index] = int(value) / 1000

    temperatures: list[Temperature] = []
    for (chip, index), celsius in list(readings.items())[:MAX_SENSORS]:
        chip_name = chip_names.get(chip) or chip.decode().rpartition("/")[2]
        label = labels.get((chip, index), "")
        if index and not label:
            label = "temp" + index.decode()
        temperatures.append(Temperature(f"{chip_name} {label}".strip(), celsius, limits.get((chip, index))))
    return tuple(filter(is_connected, temperatures)) or Unsupported("no temperature sensors")


def _is_plausible(millidegrees: bytes) -> bool:
    """Whether this text is a temperature that a connected sensor could report."""
    return bool(_MILLI.fullmatch(millidegrees)) and _LOWEST < int(millidegrees) / 1000 < _HIGHEST


def metrics(value: tuple[Temperature, ...]) -> Mapping[str, float]:
    return {"temp": max(sensor.celsius for sensor in value)}


PROBE = Probe("temperatures", Tier.SLOW, parse, metrics, sections=("temperatures",))
