"""Failed systemd units. Format: systemctl(1), `list-units --plain --no-legend`."""

from __future__ import annotations

import re
from collections.abc import Mapping
from dataclasses import dataclass

from ...model import Obstacle, Unsupported, clean
from .frame import Tier
from .probe import Probe, lines, malformed, marker

MAX_UNITS = 512

# Older systemd puts a dot or an asterisk in front even of plain lists.
_UNIT = re.compile(rb"(?:[^ -~]{1,4} |\* )? *(\S{1,256}\.[a-z]{1,16}) +(\S{1,32}) +failed +\S{1,32}(?: +(.*))?")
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
    *listed, last = lines(text.rstrip(b"\n"), 4 * MAX_UNITS)
    status = _STATUS.fullmatch(last)
    if status is None:
        return malformed(last)
    if status[1] != b"0":
        return Unsupported(f"systemctl exited with status {status[1].decode()}", obstacle=Obstacle.SYSTEMCTL_FAILED)
    matches = [match for line in listed if (match := _UNIT.fullmatch(line.rstrip()))]
    return tuple(Unit(clean(match[1], 256), clean(match[3] or b"", 256)) for match in matches[:MAX_UNITS])


def metrics(value: tuple[Unit, ...]) -> Mapping[str, float]:
    return {"units.failed": float(len(value))}


# $U has the units that are not active, and $UT describes the timers whose service runs; `restarts` and `unfinished` read them.
# A timer is `running` if it has started the service, but stays `waiting` if a person has.
_SETUP = (
    "un() { U=; UT=; c=; r=; w=; "
    "a=$($T systemctl list-units --state=failed,activating,deactivating,running,waiting --all --full --plain --no-legend --no-pager) || return; "
    """IFS=$nl; for i in $a; do IFS=' '; set -- $i; case "$3 $4 $1" in """
    """'active running '*.timer) c="$c $1";; 'active waiting '*.timer) w="$w $1";; """
    """'active running '*.service) r="$r ${1%.*}.timer ";; 'active '*) ;; *) U=$U$i$nl;; esac; done; IFS=' '; """
    'for i in $w; do case $r in *" $i "*) c="$c $i";; esac; done; '
    'if [ "$c" ]; then UT=$($T systemctl show -p Unit,TimersCalendar,TimersMonotonic -- $c); fi; }'
)
_SHELL = f"""{marker("units")}; if [ -d /run/systemd/system ]; then un; printf '%s\\nstatus %s\\n' "$U" $?; fi"""

PROBE = Probe("units", Tier.SLOW, parse, metrics, sections=("units",), setup=_SETUP, fragment=_SHELL)
