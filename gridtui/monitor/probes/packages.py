"""Packages that dpkg has left unconfigured, and the age of the package lists. Format: dpkg(1), "Package states".

The lists carry the times of their server, so a failed refresh does not make them look new. But a mirror that rarely
changes would look old. So `gridtui updates --refresh` leaves a file among them, which apt removes with its next update.

If there is nothing to measure, `parse` returns `Unsupported` with the reason. `malformed` builds one for invalid text.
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
    """The state of a node's package manager."""

    manager: str
    """`apt` or `dnf`."""
    age: float | None
    """The age of the package lists in seconds, or None without lists."""
    broken: tuple[str, ...] | None
    """The packages that dpkg has left unconfigured. None while dpkg runs, because that is then normal."""
    stamp: str
    """Changes with the installed packages and the lists."""
    has_failed_upgrade: bool = False
    """Whether `updates --apply` has failed here, and no package has changed since."""
    stopped_units: tuple[str, ...] | None = ()
    """The services that are down since `updates --apply`. None if systemd is silent, or another upgrade runs."""
    disabled_units: tuple[str, ...] = ()
    """The services that `updates --apply` has stopped and disabled, and that nobody has enabled since."""
    masked_units: tuple[str, ...] = ()
    """Those of the `disabled_units` that are masked."""
    removed_units: tuple[str, ...] = ()
    """Those of the `disabled_units` that no longer exist."""
    wanted_units: tuple[str, ...] = ()
    """The services that it has stopped, and that are not enabled, but are started by another unit."""
    is_upgrading: bool = False
    """Whether `updates --apply` is at work here."""

    @property
    def has_old_lists(self) -> bool:
        return self.age is None or self.age > MAX_LISTS_AGE


def parse(text: bytes) -> Packages | Unsupported:
    """Parse the output of packages.sh.

    Its first line is `MANAGER NOW`. Lines with a time follow: of the package database, of the last refresh, and of each
    list. Then come the unconfigured packages, `failed TIME` after a failed upgrade, `upgrading` while one runs, and the
    services that an upgrade has left stopped or disabled.
    """
    if not text.strip():
        return Unsupported("neither apt nor dnf")
    head = re.match(rb"(?P<manager>apt|dnf) (?P<now>\d{1,11})\S*\n", text)
    if not head:
        return malformed(text)

    # These lines are `MTIME` for dnf, and `MTIME CTIME` for apt. We need only the mtime.
    times = [int(time) for time in re.findall(rb"^(\d{1,11})(?: \d+)?$", text, re.M)]
    database_changed = times[0] if times else 0
    age = None
    if len(times) > 2:  # there is at least one list
        _database, refreshed, *list_times = times
        # The lists are as old as the newest of them, and at least as old as the last refresh.
        age = max(0, int(head["now"]) - min(refreshed, max(list_times)))

    failure = re.search(rb"^failed (\d{1,11})$", text, re.M)
    has_failed_upgrade = failure is not None and int(failure[1]) >= database_changed
    return Packages(
        manager=head["manager"].decode(),
        age=age,
        broken=_parse_broken(text),
        stamp=str(times),
        has_failed_upgrade=has_failed_upgrade,
        stopped_units=_parse_stopped_units(text),
        disabled_units=_parse_units(text, b"disabled"),
        masked_units=_parse_units(text, b"masked"),
        removed_units=_parse_units(text, b"removed"),
        wanted_units=_parse_units(text, b"wanted"),
        is_upgrading=b"\nupgrading\n" in text,
    )


def _parse_broken(text: bytes) -> tuple[str, ...] | None:
    """Return the unconfigured packages, or None while dpkg runs.

    packages.sh prints `Package: NAME` for each of them, `busy` while dpkg runs, and `interrupted` if it has not
    finished its last run.
    """
    if b"\nbusy" in text:
        return None
    names = tuple(clean(name, limit=100) for name in re.findall(rb"^Package: (\S+)", text, re.M))
    if not names and b"\ninterrupted" in text:
        return ("an interrupted installation",)
    return names


def _parse_stopped_units(text: bytes) -> tuple[str, ...] | None:
    """Return the services in the lines `down UNIT`. If there are none, but packages.sh was `unsure`, return None."""
    units = _parse_units(text, b"down")
    if not units and b"\nunsure" in text:
        return None
    return units


def _parse_units(text: bytes, state: bytes) -> tuple[str, ...]:
    """Return the units in the lines `STATE UNIT`."""
    units = re.findall(rb"^%s (\S{1,256})$" % state, text, re.M)
    return tuple(clean(unit, limit=256) for unit in units)


def metrics(value: Packages) -> Mapping[str, float]:
    """Return the metrics that are known. An upgrade that has gone wrong counts as at least one broken package."""
    out = {}
    if value.age is not None:
        out["updates.age"] = float(value.age)
    if value.broken is not None:
        has_gone_wrong = value.has_failed_upgrade or bool(value.stopped_units or value.disabled_units)
        count = max(len(value.broken), int(has_gone_wrong))
        if count or value.stopped_units is not None:  # a 0 would end the problem of a service that may still be down
            out["packages.broken"] = float(count)
    return out


PROBE = Probe("packages", Tier.SLOW, parse, metrics, sections=("packages",))
