"""Units whose current run has no result yet. Format: systemctl(1), `list-units --plain --no-legend`, then `show` of timers.

systemd forgets that a unit has failed as soon as it starts again. A daemon is repaired once it runs, but a backup only once it has ended.
"""

from __future__ import annotations

import re
import shlex
from collections.abc import Iterable

from ...model import Unsupported, clean
from .frame import Tier
from .probe import Probe

_CHANGING = re.compile(rb"^(?:[^ -~]{1,4} |\* )? {0,8}(\S{1,256}) +\S{1,32} +(?:de)?activating ", re.M)
_REPEATS = re.compile(rb"^Timers\w{1,16}=\{ On(?:Calendar|Unit)", re.M)
"""Other timers may start a daemon after the boot."""


def parse(text: bytes) -> tuple[str, ...] | Unsupported:
    """Return the units that are starting or stopping, or that run and have a repeating timer."""
    listed, separator, timers = text.partition(b"\ntimers")
    if not separator:
        return Unsupported("no systemd")
    names = _CHANGING.findall(listed)
    for paragraph in filter(_REPEATS.search, timers.split(b"\n\n")):
        names += re.findall(rb"^Unit=(\S{1,256})$", paragraph, re.M)
    return tuple(sorted({clean(name, 256) for name in names}))


def build_query(units: Iterable[str]) -> bytes:
    """Return a script that asks about units which failed before a reboot. That also makes systemd forget."""
    return (
        f"systemctl show -p Id,TriggeredBy,ActiveState,InactiveExitTimestampMonotonic -- {shlex.join(units)}\n".encode()
    )


def parse_awaited(text: bytes, uptime: float) -> tuple[str, ...]:
    """Return the units that a timer has yet to start, or has started so recently that the last sample may not show it."""
    names = []
    for paragraph in text.split(b"\n\n"):
        name = re.search(rb"^Id=(\S{1,256})$", paragraph, re.M)
        start = re.search(rb"^InactiveExitTimestampMonotonic=(\d{1,20})$", paragraph, re.M)
        if name and start and re.search(rb"^TriggeredBy=.*\.timer", paragraph, re.M):
            is_recent = abs(uptime - int(start[1]) / 1e6) < 120 and b"ActiveState=inactive" not in paragraph
            if start[1] == b"0" or is_recent:
                names.append(clean(name[1], 256))
    return tuple(names)


PROBE = Probe("unfinished", Tier.SLOW, parse, sections=("unfinished",))
