"""Decide which job runs on which node, and explain why.

This package does no I/O and reads no clock. Callers pass in the time, and an *offer* for each node, which says what
the node has free:

    offers = [build_offer(fleet.status(name), capabilities=engine.capabilities(name), now=now) for name in fleet.nodes]
    placements = planner.plan(ready, offers, match, usage, now)  # reuse one Planner: it remembers reservations
"""

from ..._base.compat import install_aliases
from .explanations import NodeExplanation, NodeReservation, explain, explain_wait
from .fairness import reserve_ahead
from .index import InputSizes, NodeMatcher
from .offers import (
    MAX_SAMPLE_AGE,
    PENDING_REASONS,
    Allocation,
    LoadTrace,
    NodeOffer,
    OfferedGpu,
    OwnerActivity,
    build_offer,
)
from .planner import Planner, plan
from .rules import Licences, LicenceUnits, idle_obstacle, job_weight, limit_obstacle

__all__ = [
    "MAX_SAMPLE_AGE",
    "PENDING_REASONS",
    "Allocation",
    "InputSizes",
    "LicenceUnits",
    "Licences",
    "LoadTrace",
    "NodeExplanation",
    "NodeMatcher",
    "NodeOffer",
    "NodeReservation",
    "OfferedGpu",
    "OwnerActivity",
    "Planner",
    "build_offer",
    "explain",
    "explain_wait",
    "idle_obstacle",
    "job_weight",
    "limit_obstacle",
    "plan",
    "reserve_ahead",
]


install_aliases(__name__)
