"""Services in a restart loop. Format: systemctl(1), `show`.

Asking systemd about every service would cost ten times the rest of a sample. So only those are asked that wait for a restart, or whose link
in /run/systemd/units shows a recent start.
"""

from __future__ import annotations

import re

from ...model import Obstacle, Reading, Unsupported, clean
from .frame import Tier
from .probe import Probe, RuleReadings, find_maxima

WINDOW = 300.0
"""Seconds since the last restart for which a service counts as restarting."""


def parse(text: bytes) -> RuleReadings | Unsupported:
    """Parse paragraphs of properties, followed by `status N`."""
    if not text:
        return Unsupported("no systemd")
    if not text.endswith(b"status 0"):
        return Unsupported("systemctl failed", obstacle=Obstacle.SYSTEMCTL_FAILED)
    readings = {}
    for paragraph in text.split(b"\n\n", 1000)[:1000]:
        name = re.search(rb"^Id=(\S{1,256})$", paragraph, re.M)
        count = re.search(rb"^NRestarts=([1-9]\d{0,9})$", paragraph, re.M)
        if name and count and re.search(rb"^ActiveState=(?:active|activating|deactivating)$", paragraph, re.M):
            unit = clean(name[1])
            readings[unit] = Reading(float(count[1]), f"{unit} keeps restarting ({int(count[1])} restarts)")
    return {"units.restarts": readings}


PROBE = Probe(
    "restarts", Tier.SLOW, parse, find_maxima, sections=("restarts",), variables={"RESTART_WINDOW": round(WINDOW)}
)
