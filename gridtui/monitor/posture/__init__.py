"""The security posture of a node: findings with their fixes, a score, and the drift since the previous scan.

`script` builds the script that runs on the node, and `parse` turns its output into a `Scan`. `assess` evaluates a
scan, and `drift` compares two of them. Connecting to nodes and storing scans is the job of `monitor.posture_scans`.
See docs/reference/posture.md.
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
