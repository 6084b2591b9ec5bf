"""Services that keep restarting. Format: systemctl(1), `show`.

Asking systemd about every service would cost ten times the rest of a sample. So restarts.sh only asks about those that
wait for a restart, or whose link in /run/systemd/units shows a recent start.
"""

from __future__ import annotations

import re

from ...model import Obstacle, Reading, Unsupported, clean
from .frame import Tier
from .probe import Probe, RuleReadings, find_maxima

WINDOW = 300.0
"""Seconds since the last restart for which a service counts as restarting."""
ON_PROBATION = "has not yet run for 5 minutes since its restart"
_MAX_SERVICES = 1000


def parse(text: bytes) -> RuleReadings | Unsupported:
    """Parse a paragraph of properties for each service, followed by `status N` with the exit status of systemctl.

    Return a reading of the rule `units.restarts` for each service that has started recently, and has not stopped or
    failed for good. Its value is the number of restarts. The text is empty on a node without systemd.
    """
    if not text:
        return Unsupported("no systemd")
    if not text.endswith(b"status 0"):
        return Unsupported("systemctl failed", obstacle=Obstacle.SYSTEMCTL_FAILED)
    readings = {}
    # `split` leaves any further paragraphs in one last item, which the slice drops.
    for paragraph in text.split(b"\n\n", _MAX_SERVICES)[:_MAX_SERVICES]:
        name = re.search(rb"^Id=(\S{1,256})$", paragraph, re.M)
        count = re.search(rb"^NRestarts=(\d{1,10})$", paragraph, re.M)
        is_alive = re.search(rb"^ActiveState=(?:active|activating|deactivating)$", paragraph, re.M)
        if name and count and is_alive:
            unit = clean(name[1])
            restarts = int(count[1])
            # A service without restarts has a problem only if it had one before; see `triggers._keep_crash_loop`.
            problem = describe_loop(restarts) if restarts else f"kept restarting, and {ON_PROBATION}"
            readings[unit] = Reading(float(restarts), f"{unit} {problem}")
    return {"units.restarts": readings}


def describe_loop(restarts: int) -> str:
    return "keeps restarting (1 restart)" if restarts == 1 else f"keeps restarting ({restarts} restarts)"


PROBE = Probe(
    "restarts", Tier.SLOW, parse, find_maxima, sections=("restarts",), variables={"RESTART_WINDOW": round(WINDOW)}
)
