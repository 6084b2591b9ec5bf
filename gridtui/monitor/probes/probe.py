"""The definition of a probe, and strict helpers for parsing its output.

A probe measures one thing on a node. The node answers each request with a block of text, which has the contents of some
files and then named sections: see `frame`. A rule is a check of the monitor, such as `fs.errors`. It has a reading for
each object that it applies to, such as a file system.
"""

from __future__ import annotations

import math
import re
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from typing import Any

from ...model import Obstacle, Reading, Unsupported, clean
from .frame import Tier

SKIPPED = Unsupported("skipped", obstacle=Obstacle.SKIPPED)
"""The result of a probe that is left out because it hung."""

RuleReadings = Mapping[str, Mapping[str, Reading]]
"""Readings by the name of the rule, and then by the name of the object."""

_MAX_BYTES = 1 << 20  # above the limit of a block; parse is also called on files
_DECIMAL = re.compile(rb"-?[0-9]{1,15}(?:\.[0-9]{1,9})?")


@dataclass(frozen=True, slots=True)
class Probe:
    """One thing that is measured on a node, and how its output is parsed.

    A probe has either `files` or `sections`. The loop reads the files for every sample, and `sampler` has code for each
    of them, for speed. Sections are printed by the probe's shell function, which is in the file NAME.sh.
    """

    name: str
    """The key of its value in `Sample.parts`."""
    tier: Tier
    parse: Callable[..., Any]
    """A pure function. It gets the bytes of each file or section, which are empty if that is missing, and returns a
    frozen value or `Unsupported`."""
    metrics: Callable[[Any], Mapping[str, float]] = lambda value: {}
    """A pure function from the parsed value to metrics. Rates are computed by `sampler`."""
    files: tuple[str, ...] = ()
    sections: tuple[str, ...] = ()
    variables: Mapping[str, object] = field(default_factory=dict, compare=False)
    """Shell variables that are set before NAME.sh, for constants that Python needs too."""

    @property
    def function(self) -> str:
        """The name of the shell function that prints the sections."""
        return f"probe_{self.name}"


def parse_safely(probe: Probe, *texts: bytes) -> Any:
    """Run the probe's parser, and turn errors that hostile input causes into `Unsupported`."""
    try:
        return probe.parse(*texts)
    except (ValueError, IndexError, KeyError, OverflowError, ArithmeticError) as error:
        return malformed(str(error))


def find_maxima(readings: RuleReadings) -> dict[str, float]:
    """Return the metric of each rule: the value of its worst object, or 0 if none was measured."""
    maxima = {}
    for rule, by_object in readings.items():
        measured = [reading.value for reading in by_object.values() if not math.isnan(reading.value)]
        maxima[rule] = max(measured, default=0.0)
    return maxima


def malformed(text: str | bytes) -> Unsupported:
    """Return the result of a probe whose output cannot be parsed. It quotes the start of `text`."""
    excerpt = clean(text.strip(), limit=60)
    return Unsupported(f"malformed: {excerpt}", obstacle=Obstacle.MALFORMED)


def decimal(text: bytes) -> float | None:
    """Parse a plain decimal number. Return None for anything else.

    It may have no exponent, no underscore and at most 15 digits before the point, so it is always finite.
    """
    if len(text) < 32 and _DECIMAL.fullmatch(text):
        return float(text)
    return None


def lines(text: bytes, limit: int) -> list[bytes]:
    """Return the first `limit` lines."""
    return text[:_MAX_BYTES].split(b"\n", limit)[:limit]
