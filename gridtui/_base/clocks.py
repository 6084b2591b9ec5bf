"""Tell whether the wall clock was set since a time was stored, also by another process.

Stored times are those of the wall clock, because people read them and they outlive a reboot. A `ClockMark` beside them
ties them to the boot clock, which nobody can set and which also runs during a suspend. When somebody sets the wall
clock, the computed time of the boot moves by the same amount.
"""

from __future__ import annotations

import math
import time
from functools import cache
from pathlib import Path
from typing import Any, NamedTuple

from . import platform

MIN_JUMP = 2.0
"""Seconds. A smaller difference may be a delay between reading the two clocks."""


class ClockMark(NamedTuple):
    """How the wall clock was set at one moment."""

    boot: str = ""
    """The id of this machine's boot; '' if it is unknown."""
    booted: float = 0.0
    """The time of that boot, according to the wall clock."""

    @classmethod
    def take(cls) -> ClockMark:
        """Return the mark for the present moment."""
        return cls(_read_boot_id(), time.time() - platform.read_boot_clock())

    @classmethod
    def from_json(cls, value: Any) -> ClockMark:
        """Read a stored mark. Return an empty one if the value is missing or invalid."""
        match value:
            case [str(boot), float(booted)] if math.isfinite(booted):
                return cls(boot, booted)
        return cls()

    def measure_jump(self) -> float:
        """Return the seconds by which the clock was set forward since this mark; negative if it was set back.

        The result is 0 if the machine has rebooted since then.
        """
        if not self.boot:
            return 0.0
        current = ClockMark.take()
        if current.boot != self.boot:
            return 0.0
        jump = current.booted - self.booted
        return jump if abs(jump) >= MIN_JUMP else 0.0

    def measure_setback(self) -> float:
        """Return the seconds by which the clock was set back since then, or 0."""
        return max(0.0, -self.measure_jump())


@cache
def _read_boot_id() -> str:
    try:
        return Path("/proc/sys/kernel/random/boot_id").read_text().strip()
    except OSError:
        return ""
