"""The job queue: submissions, jobs and attempts in `queue.db`, a SQLite file in the state directory.

There is no daemon. Each submission belongs to one inventory (`inventories.py`), and a `Queue` is opened for one of them
(`scope.py`). A job goes through these states:

    held <-> queued -> starting -> running <-> frozen
    starting, running, frozen -> succeeded, failed, cancelled, lost, or queued again

`starting` is committed before the request is sent, so a new dispatcher can resend it under the same key. `running`
lasts until the outputs are fetched. An attempt that waits in the queue of a scheduler such as Slurm is stored as
`engine_queued` or `engine_held`, and shown as `queued` or `held`.

WAL with `synchronous=FULL` makes each transaction survive SIGKILL and power cuts. A damaged file is never replaced
automatically, because nodes may still run its jobs. Submission numbers are never reused, so attempt keys are unique
unless a backup is restored.
"""

from __future__ import annotations

from ..._base.compat import install_aliases
from .lease import DispatcherInfo, WakeSocket
from .model import (
    JobDependency,
    JobQuery,
    JobUsage,
    NodeRestriction,
    PlacedAttempt,
    ReportActions,
    SubmissionProgress,
    SubmissionQuery,
)
from .queue import Queue

__all__ = [
    "DispatcherInfo",
    "JobDependency",
    "JobQuery",
    "JobUsage",
    "NodeRestriction",
    "PlacedAttempt",
    "Queue",
    "ReportActions",
    "SubmissionProgress",
    "SubmissionQuery",
    "WakeSocket",
]


install_aliases(__name__)
