"""Measure round-trip times, and diagnose reachability from ICMP up to the SSH banner. See docs/reference/ssh.md.

Private, except for the names that docs/reference/python.md documents.
"""

from .._base.compat import install_aliases
from .icmp import SUSPENDED, UNANSWERED
from .layers import check_tcp, diagnose, diagnose_tcp, find_source_address, read_banner, resolve_address
from .pinger import Pinger
from .ring import RoundTripRing
from .sweeps import PACE, SweepResult, sweep

__all__ = [
    "PACE",
    "SUSPENDED",
    "UNANSWERED",
    "Pinger",
    "RoundTripRing",
    "SweepResult",
    "check_tcp",
    "diagnose",
    "diagnose_tcp",
    "find_source_address",
    "read_banner",
    "resolve_address",
    "sweep",
]


install_aliases(__name__)
