"""Temperatures. Formats: the kernel's Documentation/hwmon/sysfs-interface.rst and driver-api/thermal/sysfs-api.rst (millidegrees)."""

from __future__ import annotations

import re
from collections.abc import Mapping
from dataclasses import dataclass

from ...model import Unsupported, clean
from .frame import Tier
from .probe import Probe, lines

MAX_SENSORS = 512

_LINE = re.compile(
    rb"/sys/class/(hwmon/hwmon|thermal/thermal_zone)(\d{1,5})/(?:device/)?(name|type|temp|temp(\d{1,4})_(input|label|crit)):(.*)"
)
_MILLI = re.compile(rb"-?\d{1,7}")
# Unconnected sensors report extreme values such as -128 or 255 degrees.
_LOWEST = -55.0
_HIGHEST = 150.0
# The analogue inputs of Nuvoton, Winbond and ITE chips. Their other inputs pass on the CPU's own sensor.
_ANALOGUE = re.compile(r"(?:nct6|w836|it8[5-7])\w* (?:(AUXTIN)\d*|SYSTIN|CPUTIN|temp\d+)$")


@dataclass(frozen=True, slots=True)
class Temperature:
    """One sensor, °C."""

    sensor: str
    celsius: float
    critical: float | None = None
    """The hardware's critical threshold."""


def is_connected(item: Temperature) -> bool:
    """An analogue input without a sensor reads up to 127 °C for ever. An auxiliary one is rarely connected."""
    match = _ANALOGUE.search(item.sensor)
    return match is None or item.celsius < (90 if match[1] else 99)


def parse(text: bytes) -> tuple[Temperature, ...] | Unsupported:
    """Lines `PATH:VALUE` of hwmon's and the thermal zones' files."""
    names: dict[tuple[bytes, bytes], str] = {}
    labels: dict[tuple[bytes, bytes, bytes], str] = {}
    inputs: dict[tuple[bytes, bytes, bytes], float] = {}
    limits: dict[tuple[bytes, bytes, bytes], float] = {}
    for line in lines(text, 4 * MAX_SENSORS):
        match = _LINE.fullmatch(line)
        if match is None:
            continue
        kind, number, file, index, what, value = match.groups()
        if file in (b"name", b"type"):
            names[kind, number] = clean(value, 32)
        elif what == b"label":
            labels[kind, number, index] = clean(value, 32)
        elif _MILLI.fullmatch(value) and _LOWEST < (celsius := int(value) / 1000) < _HIGHEST:
            (limits if what == b"crit" else inputs)[kind, number, index or b""] = celsius
    temperatures: list[Temperature] = []
    for (kind, number, index), celsius in list(inputs.items())[:MAX_SENSORS]:
        base = names.get((kind, number)) or f"{kind.decode().rpartition('/')[2]}{number.decode()}"
        label = labels.get((kind, number, index)) or (f"temp{index.decode()}" if index else "")
        temperatures.append(Temperature(f"{base} {label}".strip(), celsius, limits.get((kind, number, index))))
    return tuple(filter(is_connected, temperatures)) or Unsupported("no temperature sensors")


def metrics(value: tuple[Temperature, ...]) -> Mapping[str, float]:
    return {"temp": max(sensor.celsius for sensor in value)}


PROBE = Probe("temperatures", Tier.SLOW, parse, metrics, sections=("temperatures",))
