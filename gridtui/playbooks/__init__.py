"""Ansible playbooks: the catalogue, runs through ansible-runner, and automatic rollback.

Ansible runs as a program and is never imported. The runner loads on first use, so listing playbooks stays fast.

Private, except for the names that docs/reference/python.md documents.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from .._base.compat import install_aliases
from .._base.fanout import Stop
from .._base.lazy import export_lazily
from . import artefacts, batches
from .catalogue import Catalogue, read
from .model import (
    BATCHES,
    WINDOW,
    BatchStarted,
    BatchWrapper,
    Playbook,
    PlaybookCallback,
    PlaybookEvent,
    PlaybookLoss,
    PlaybookNotice,
    PlaybookOutcome,
    PlaybookPlan,
    PlaybookResult,
    PlaybookStatus,
    TaskResult,
    TaskStarted,
    TaskState,
)

if TYPE_CHECKING:
    from . import guard
    from .run import PlaybookRun

__all__ = [
    "BATCHES",
    "WINDOW",
    "BatchStarted",
    "BatchWrapper",
    "Catalogue",
    "Playbook",
    "PlaybookCallback",
    "PlaybookEvent",
    "PlaybookLoss",
    "PlaybookNotice",
    "PlaybookOutcome",
    "PlaybookPlan",
    "PlaybookResult",
    "PlaybookRun",
    "PlaybookStatus",
    "Stop",
    "TaskResult",
    "TaskStarted",
    "TaskState",
    "artefacts",
    "batches",
    "guard",
    "read",
]


export_lazily(__name__, run="PlaybookRun", guard="guard")


install_aliases(__name__)
