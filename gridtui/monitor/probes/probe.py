"""The definition of a probe, and strict parsing helpers."""

from __future__ import annotations

import math
import re
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from typing import Any

from ...model import Obstacle, Reading, Unsupported, clean
from .frame import Tier

SKIPPED = Unsupported("skipped", obstacle=Obstacle.SKIPPED)
"""The result of a probe that is left out because it hung."""

RuleReadings = Mapping[str, Mapping[str, Reading]]
"""By rule and object."""

_MAX_BYTES = 1 << 20  # above the limit of a block; parse is also called on files


@dataclass(frozen=True, slots=True)
class Probe:
    """A measurement. It has either a `fragment` with `sections`, or `files`, which `sampler` handles individually for speed."""

    name: str
    """Key in `Sample.parts`."""
    tier: Tier
    parse: Callable[..., Any]
    """Pure function from the bytes of each file or section (empty if missing) to a frozen value or `Unsupported`."""
    metrics: Callable[[Any], Mapping[str, float]] = lambda value: {}
    """Pure function from the parsed value to metrics. `sampler` computes rates."""
    files: tuple[str, ...] = ()
    sections: tuple[str, ...] = ()
    fragment: str = ""
    """One line of POSIX shell that prints each section after its `marker`. Prefix commands that can hang with `$T`."""
    setup: str = ""
    """One line of POSIX shell, run once before the loop."""


def parse_safely(probe: Probe, *texts: bytes) -> Any:
    """Run the probe's parser, turning errors caused by hostile input into `Unsupported`."""
    try:
        return probe.parse(*texts)
    except (ValueError, IndexError, KeyError, OverflowError, ArithmeticError) as error:
        return malformed(str(error))


def find_maxima(readings: RuleReadings) -> dict[str, float]:
    """Return the metric of each rule: the value of its worst object."""
    return {
        rule: max((reading.value for reading in by_object.values() if not math.isnan(reading.value)), default=0.0)
        for rule, by_object in readings.items()
    }


def malformed(text: str | bytes) -> Unsupported:
    return Unsupported(f"malformed: {clean(text.strip(), 60)}", obstacle=Obstacle.MALFORMED)


def marker(section: str) -> str:
    """Return the shell command that starts a section."""
    return f'echo "@$N {section}"'


_DECIMAL = re.compile(rb"-?[0-9]{1,15}(?:\.[0-9]{1,9})?")


def decimal(text: bytes) -> float | None:
    """A plain decimal number, or None: no exponent, no infinity, no underscore, at most 15 digits before the point."""
    return float(text) if len(text) < 32 and _DECIMAL.fullmatch(text) else None


def lines(text: bytes, limit: int) -> list[bytes]:
    """Return the first `limit` lines."""
    return text[:_MAX_BYTES].split(b"\n", limit)[:limit]
