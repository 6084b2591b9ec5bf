"""Failed systemd units. Format: systemctl(1), `list-units --plain --no-legend`.

If there is nothing to measure, `parse` returns `Unsupported` with the reason. `malformed` builds one for invalid text.
"""

from __future__ import annotations

import re
from collections.abc import Mapping
from dataclasses import dataclass

from ...model import Obstacle, Unsupported, clean
from .frame import Tier
from .probe import Probe, lines, malformed

MAX_UNITS = 512

# Such as `backup.service loaded failed failed Nightly backup`.
# Older systemd puts a dot or an asterisk in front even of plain lists.
_UNIT = re.compile(
    rb"(?:[^ -~]{1,4} |\* )? *(?P<name>\S{1,256}\.[a-z]{1,16}) +\S{1,32} +failed +\S{1,32}(?: +(?P<description>.*))?"
)
_STATUS = re.compile(rb"status (\d{1,3})")


@dataclass(frozen=True, slots=True)
class Unit:
    """One failed unit."""

    name: str
    text: str
    """Its description."""


def parse(text: bytes) -> tuple[Unit, ...] | Unsupported:
    """Parse `systemctl` output followed by `status N`. The text is empty without systemd."""
    if not text.strip():
        return Unsupported("no systemd")
    # `lines` drops all lines beyond the limit. Such a long text loses its status line, and so counts as malformed.
    *listed, last_line = lines(text.rstrip(b"\n"), limit=4 * MAX_UNITS)
    status = _STATUS.fullmatch(last_line)
    if status is None:
        return malformed(last_line)
    if status[1] != b"0":
        return Unsupported(f"systemctl exited with status {status[1].decode()}", obstacle=Obstacle.SYSTEMCTL_FAILED)

    units = []
    for line in listed:
        if match := _UNIT.fullmatch(line.rstrip()):
            name, description = match.groups(b"")  # a missing description becomes b""
            units.append(Unit(clean(name, limit=256), clean(description, limit=256)))
    return tuple(units[:MAX_UNITS])


def metrics(value: tuple[Unit, ...]) -> Mapping[str, float]:
    return {"units.failed": float(len(value))}


PROBE = Probe("units", Tier.SLOW, parse, metrics, sections=("units",))
