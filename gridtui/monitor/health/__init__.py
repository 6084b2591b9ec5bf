"""Health rules: observations in, verdicts out. No I/O; callers pass in the time. See docs/reference/monitoring.md.

`rules_for` builds a node's rules, and `evaluate` applies them. `assign_blame` and `evaluate_controller` find causes
that several nodes have in common.
"""

from __future__ import annotations

from ..._base.compat import install_aliases
from .causes import (
    CONTROLLER,
    MIN_NODES,
    NO_DISK,
    NO_DNS,
    NO_MEMORY,
    assign_blame,
    estimate_skew,
    evaluate_controller,
    find_lost_routes,
    is_down,
)
from .evaluation import evaluate, has_changed
from .messages import describe_mute, format_metric
from .report import CheckReport, NodeReport
from .rules import DEFAULT_RULES, Range, Rule, Rules, parse_thresholds, rules_by_node, rules_for
from .state import HealthState, Observation
lazy from .details import ReasonDetail, explain_verdict

__all__ = [
    "CONTROLLER",
    "DEFAULT_RULES",
    "MIN_NODES",
    "NO_DISK",
    "NO_DNS",
    "NO_MEMORY",
    "CheckReport",
    "HealthState",
    "NodeReport",
    "Observation",
    "Range",
    "ReasonDetail",
    "Rule",
    "Rules",
    "assign_blame",
    "describe_mute",
    "estimate_skew",
    "evaluate",
    "evaluate_controller",
    "explain_verdict",
    "find_lost_routes",
    "format_metric",
    "has_changed",
    "is_down",
    "parse_thresholds",
    "rules_by_node",
    "rules_for",
]


install_aliases(__name__)
