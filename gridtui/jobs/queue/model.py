"""Query types and results of the queue."""

from __future__ import annotations

from collections.abc import Collection, Mapping
from dataclasses import dataclass, field
from typing import TypedDict

from ...errors import UsageError
from ...model.engines import features_of
from ..model import After, Attempt, AttemptKey, JobId, JobState, SubmissionStage

MAX_WRONG_RESULTS = 3
"""With this many results that other nodes have refuted, a node stays in quarantine until it is undrained."""


class PageQuery(TypedDict, total=False):
    """Keyword arguments of all listings. Every given filter must match; an empty one matches everything."""

    numbers: Collection[int]
    limit: int | None
    skip: int
    newest: bool
    """Reverse the order."""


class JobQuery(PageQuery, total=False):
    """The filters of `Queue.jobs`."""

    states: Collection[JobState]
    name: str
    user: str
    node: str


class SubmissionQuery(PageQuery, total=False):
    """The filters of `Queue.progress`."""

    group: SubmissionStage | None
    words: Collection[str]
    """Each must be the number, or occur in the name, user, labels (`key=value`) or states. ASCII case is ignored."""


def unknown_job_error(id: JobId | int) -> UsageError:
    return UsageError(f"unknown job {id}", hint="`gridtui job list --all` lists all jobs")


@dataclass(frozen=True, slots=True)
class SubmissionProgress:
    """The progress of one submission."""

    number: int
    name: str
    user: str
    priority: int
    submitted: float
    counts: Mapping[JobState, int]
    """Jobs by state, without zeros."""
    group: SubmissionStage
    array: bool
    cpus: float
    """Per job."""
    waits: bool = False
    """Whether a dependency is pending."""
    started: float | None = None
    """When the first job started."""
    ended: float | None = None
    """When a job last ended."""
    why: str = ""
    """Why jobs are waiting: a dependency, the engine's reason, or the running dispatcher's latest reason."""

    @property
    def jobs(self) -> int:
        return sum(self.counts.values())


@dataclass(frozen=True, slots=True)
class JobUsage:
    """A job's resource usage and first start."""

    cpu: float | None = None
    """CPU seconds of the current attempt; None until it has ended, or if not measured."""
    memory: int | None = None
    """Peak bytes of that attempt."""
    began: float | None = None


@dataclass(frozen=True, slots=True)
class PlacedAttempt:
    """An attempt that is on a node or in an engine's own queue, according to the queue."""

    attempt: Attempt
    """If `attempt.ended` is set, the outputs are still to be fetched."""
    state: JobState
    user: str
    cancelled: bool = False
    held: bool = False

    @property
    def is_in_backlog(self) -> bool:
        """Whether the attempt waits in its node's own list of jobs, which the node runs without the controller."""
        return self.state is JobState.QUEUED and features_of(self.attempt.engine).has_backlogs


@dataclass(frozen=True, slots=True)
class ReportActions:
    """The dispatcher's next actions after applying reports."""

    fetch: list[AttemptKey] = field(default_factory=list)
    """Ended attempts whose outputs and logs must be fetched and published."""
    remove: list[AttemptKey] = field(default_factory=list)
    """Stale or completed attempts to terminate and remove from their nodes."""
    keep: list[AttemptKey] = field(default_factory=list)
    """Completed attempts whose files stay on their nodes."""


@dataclass(frozen=True, slots=True)
class NodeRestriction:
    """The state of a node that is drained, failing or in quarantine."""

    node: str
    drained: bool = False
    why: str = ""
    """The reason for the drain, or the last failure."""
    quarantined: float = 0.0
    """When the quarantine ends; 0 if there is none."""
    failures: int = 0
    """Consecutive failures that count against the node (see `nodes.py`)."""
    broken: int = 0
    """Consecutive sandboxes that failed to start."""
    quarantines: int = 0
    """Quarantines since the last success. Each lasts twice as long as the previous one."""
    wrong_results: int = 0
    """Results that other nodes refuted. The node gets one job at a time."""
    is_temporary: bool = False
    """The drain ends with the process that has asked for it."""

    @property
    def distrusted(self) -> bool:
        """Whether the node is in quarantine until it is undrained."""
        return self.wrong_results >= MAX_WRONG_RESULTS

    def closed(self, now: float) -> str:
        """Return why the node gets no jobs, or "" if it does."""
        if self.drained:
            return f"drained: {self.why}" if self.why else "drained"
        if self.quarantined > now or self.distrusted:
            return f"in quarantine: {self.why}"
        return ""


@dataclass(frozen=True, slots=True)
class JobDependency:
    """A dependency and its state."""

    after: After
    met: bool | None = None
    """None while pending; False if it can never be met."""
