"""Batch jobs: queued on the controller, placed by capability and load, and run on nodes. See docs/reference/jobs.md.

Private, except for the names that docs/reference/python.md documents.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from .._base.compat import install_aliases
from .._base.lazy import export_lazily
from .model import (
    After,
    AfterCondition,
    Attempt,
    Cause,
    Hours,
    Idle,
    Input,
    Job,
    JobId,
    JobState,
    Mount,
    Needs,
    Sandbox,
    SandboxLevel,
    Spec,
    SubmissionStage,
)

if TYPE_CHECKING:
    from .jobs import Jobs as Jobs

__all__ = [
    "After",
    "AfterCondition",
    "Attempt",
    "Cause",
    "Hours",
    "Idle",
    "Input",
    "Job",
    "JobId",
    "JobState",
    "Jobs",
    "Mount",
    "Needs",
    "Sandbox",
    "SandboxLevel",
    "Spec",
    "SubmissionStage",
]


export_lazily(__name__, jobs="Jobs")


install_aliases(__name__)
