"""Packages that dpkg has left unconfigured, and the age of the package lists. Format: dpkg(1), "Package states".

The times of the lists are those of their server, so a failed refresh does not make them look new. A mirror that rarely changes would look
old, so `gridtui updates --refresh` leaves a file among them, which apt removes with its next update.
"""

from __future__ import annotations

import re
from collections.abc import Mapping
from dataclasses import dataclass

from ...model import Unsupported, clean
from ...model.metrics import MAX_LISTS_AGE
from .frame import Tier
from .probe import Probe, malformed


@dataclass(frozen=True, slots=True)
class Packages:
    manager: str
    """`apt` or `dnf`."""
    age: float | None
    """Seconds; None without lists."""
    broken: tuple[str, ...] | None
    """None while dpkg runs."""
    stamp: str
    """Changes with the installed packages and the lists."""
    has_failed_upgrade: bool = False
    """Whether `updates --apply` has failed here, and no package has changed since."""

    @property
    def has_old_lists(self) -> bool:
        return self.age is None or self.age > MAX_LISTS_AGE


def parse(text: bytes) -> Packages | Unsupported:
    """Parse `MANAGER NOW`, the times of the database, of the last refresh and of each list, and the unconfigured packages."""
    if not text.strip():
        return Unsupported("neither apt nor dnf")
    head = re.match(rb"(apt|dnf) (\d{1,11})\S*\n", text)
    if not head:
        return malformed(text)
    times = [int(time) for time in re.findall(rb"^(\d{1,11})(?: \d+)?$", text, re.M)]
    age = max(0, int(head[2]) - min(times[1], max(times[2:]))) if times[2:] else None
    names = [clean(name, 100) for name in re.findall(rb"^Package: (\S+)", text, re.M)]
    names = names or ["an interrupted installation"] * (b"\ninterrupted" in text)
    broken = None if b"\nbusy" in text else tuple(names)
    failure = re.search(rb"^failed (\d{1,11})$", text, re.M)
    last_change = times[0] if times else 0
    has_failed_upgrade = failure is not None and int(failure[1]) >= last_change
    return Packages(head[1].decode(), age, broken, str(times), has_failed_upgrade)


def metrics(value: Packages) -> Mapping[str, float]:
    broken = None if value.broken is None else max(len(value.broken), int(value.has_failed_upgrade))
    values = {"updates.age": value.age, "packages.broken": broken}
    return {name: float(number) for name, number in values.items() if number is not None}


PROBE = Probe("packages", Tier.SLOW, parse, metrics, sections=("packages",))
