"""Copy files to and from many nodes with rsync over the system's ssh.

    plan = TransferPlan(("site/",), "/srv/www", options=TransferOptions(delete=True))
    results = await TransferRun(plan, nodes, settings.ssh).finish()

Only broadcasts and the SFTP fallback load asyncssh.

Private, except for the names that docs/reference/python.md documents.
"""

from __future__ import annotations

from .._base.compat import install_aliases
from .._base.fanout import Stop
from . import guard, summary
from .model import (
    FANOUT,
    TIMEOUT,
    WAIT,
    Direction,
    TransferOptions,
    TransferPlan,
    TransferProgress,
    TransferResult,
    TransferStage,
    TransferStatus,
)
from .rsync import OnTransferProgress
from .run import SftpMode, TransferRun

__all__ = [
    "FANOUT",
    "TIMEOUT",
    "WAIT",
    "Direction",
    "OnTransferProgress",
    "SftpMode",
    "Stop",
    "TransferOptions",
    "TransferPlan",
    "TransferProgress",
    "TransferResult",
    "TransferRun",
    "TransferStage",
    "TransferStatus",
    "guard",
    "summary",
]


install_aliases(__name__)
