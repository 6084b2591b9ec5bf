"""Ansible playbooks: the catalogue, runs through ansible-runner, and automatic rollback.

Ansible runs as a program and is never imported. The runner loads on first use, so listing playbooks stays fast.
"""

from __future__ import annotations

from importlib import import_module
from typing import TYPE_CHECKING, Any

from ..fanout import Stop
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

    Run = PlaybookRun

__all__ = [
    "BATCHES",
    "WINDOW",
    "Around",
    "BatchStarted",
    "BatchWrapper",
    "Catalogue",
    "Ending",
    "Outcome",
    "Plan",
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
    "Progress",
    "Result",
    "Run",
    "Said",
    "Stop",
    "TaskResult",
    "TaskStarted",
    "TaskState",
    "Told",
    "artefacts",
    "batches",
    "guard",
    "read",
]


def __getattr__(name: str) -> Any:
    if name in ("PlaybookRun", "Run"):
        return import_module(".run", __name__).PlaybookRun
    if name == "guard":
        return import_module(".guard", __name__)
    raise AttributeError(f"module {__name__!r} has no attribute {name!r}")


# Released names.
Plan = PlaybookPlan
Ending = PlaybookStatus
Outcome = PlaybookOutcome
Result = PlaybookResult
Said = PlaybookNotice
Told = PlaybookCallback
Progress = PlaybookEvent
Around = BatchWrapper
