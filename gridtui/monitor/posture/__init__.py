"""Security posture of a node: findings with fixes, a score, and drift since the previous scan.

`script` runs on the node, `parse` turns its output into a `Scan`, `assess` evaluates it, and `drift` compares two scans. Connections and
storage are in `monitor.posture`. See docs/reference/posture.md.
"""

from __future__ import annotations

from ..._base.compat import install_aliases
from .findings import CHECKS, PostureCheck, assess, drift
from .model import (
    Finding,
    Grade,
    ListeningPort,
    Posture,
    PostureDrift,
    PostureReport,
    SettingChange,
    Severity,
    UnknownCheck,
)
from .protocol import COMMAND, LIMIT, TIMEOUT, new_nonce, parse, script
from .scan import Scan, Services, from_json, to_json

__all__ = [
    "CHECKS",
    "COMMAND",
    "LIMIT",
    "TIMEOUT",
    "Finding",
    "Grade",
    "ListeningPort",
    "Posture",
    "PostureCheck",
    "PostureDrift",
    "PostureReport",
    "Scan",
    "Services",
    "SettingChange",
    "Severity",
    "UnknownCheck",
    "assess",
    "drift",
    "from_json",
    "new_nonce",
    "parse",
    "script",
    "to_json",
]


install_aliases(__name__)
