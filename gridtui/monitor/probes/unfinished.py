"""Units whose current run has no result yet.

systemd forgets that a unit has failed as soon as it starts again. A daemon is repaired once it runs, but a backup only
once it has ended. Format: systemctl(1), `list-units --plain --no-legend`, and then `show` of timers.
"""

from __future__ import annotations

import re
import shlex
from collections.abc import Iterable

from ...model import Unsupported, clean
from .frame import Tier
from .probe import Probe

# Such as `backup.service loaded activating start`. Older systemd puts a dot or an asterisk in front.
_CHANGING = re.compile(rb"^(?:[^ -~]{1,4} |\* )? {0,8}(\S{1,256}) +\S{1,32} +(?:de)?activating ", re.M)
_REPEATS = re.compile(rb"^Timers\w{1,16}=\{ On(?:Calendar|Unit)", re.M)
"""A property of a timer that repeats. Other timers may start a daemon once, after the boot."""
_RECENT = 120
"""Seconds for which the last sample may not show that a unit has started."""


def parse(text: bytes) -> tuple[str, ...] | Unsupported:
    """Return the units that are starting or stopping, or that run and have a repeating timer.

    `text` has a list of units, a line `timers`, and then a paragraph of properties for each timer whose service runs.
    The property `Unit` names that service.
    """
    listed, separator, timers = text.partition(b"\ntimers")
    if not separator:
        return Unsupported("no systemd")
    names = _CHANGING.findall(listed)
    for paragraph in filter(_REPEATS.search, timers.split(b"\n\n")):
        names += re.findall(rb"^Unit=(\S{1,256})$", paragraph, re.M)
    return tuple(sorted({clean(name, limit=256) for name in names}))


def build_query(units: Iterable[str]) -> bytes:
    """Return a script that asks systemd whether these units have a timer, and when they have started.

    It is for units that had failed before a reboot, which also makes systemd forget a failure. `parse_awaited` parses
    the reply.
    """
    properties = "Id,TriggeredBy,ActiveState,InactiveExitTimestampMonotonic"
    names = shlex.join(units)
    return f"systemctl show -p {properties} -- {names}\n".encode()


def parse_awaited(text: bytes, uptime: float) -> tuple[str, ...]:
    """Parse the reply to `build_query`, and return the units that a timer has yet to start or has only just started.

    `uptime` is the node's, in seconds.
    """
    names = []
    for paragraph in text.split(b"\n\n"):
        name = re.search(rb"^Id=(\S{1,256})$", paragraph, re.M)
        # When the unit has last started, in microseconds since the boot. 0 means never.
        start = re.search(rb"^InactiveExitTimestampMonotonic=(\d{1,20})$", paragraph, re.M)
        has_timer = re.search(rb"^TriggeredBy=.*\.timer", paragraph, re.M)
        if not (name and start and has_timer):
            continue

        never_started = start[1] == b"0"
        seconds_since_start = uptime - int(start[1]) / 1e6
        # `uptime` is from the last sample, so a newer start gives negative seconds. An inactive unit has ended again.
        just_started = abs(seconds_since_start) < _RECENT and b"ActiveState=inactive" not in paragraph
        if never_started or just_started:
            names.append(clean(name[1], limit=256))
    return tuple(names)


PROBE = Probe("unfinished", Tier.SLOW, parse, sections=("unfinished",))
