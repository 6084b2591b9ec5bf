"""A minimal reference implementation of the queue, without tables or caches."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, field
from itertools import takewhile

from gridtui.jobs.model import (
    ENDED,
    PLACED,
    After,
    AfterCondition,
    AttemptKey,
    AttemptReport,
    Cause,
    JobId,
    JobState,
    Phase,
)


@dataclass
class ReferenceJob:
    state: JobState
    attempt: int = 0
    """The current attempt."""
    placed: dict[int, float] = field(default_factory=dict)
    """The placement time of each attempt."""
    lost: set[int] = field(default_factory=set)
    """Attempts that may come back with their node."""
    request: str = ""
    failures: int = 0
    losses: int = 0
    not_before: float = 0.0
    over: AttemptReport | None = None
    """The final report of the current attempt, until it is published."""
    away: set[int] = field(default_factory=set)
    """Attempts that were rejected soon after placement."""
    refused: set[int] = field(default_factory=set)
    """Attempts that the node has refused."""
    forgiven: set[int] = field(default_factory=set)
    """Those of them before the last `retry`."""
    successes: int = 0

    @property
    def refusals(self) -> int:
        """Consecutive refusals that count."""
        attempts = takewhile(self.refused.__contains__, range(len(self.placed), 0, -1))
        return len(set(attempts) - self.forgiven)

    @property
    def turns(self) -> int:
        """Consecutive rejections."""
        return next(turns for turns in range(len(self.placed) + 1) if len(self.placed) - turns not in self.away)


@dataclass
class ReferenceSubmission:
    jobs: dict[int | None, ReferenceJob]
    retries: int
    after: dict[After, bool | None] = field(default_factory=dict)

    @property
    def waits(self) -> bool:
        return None in self.after.values()


class ReferenceQueue:
    """All submissions by number."""

    def __init__(self, queue: str) -> None:
        self.queue = queue
        self.all: dict[int, ReferenceSubmission] = {}

    def job(self, id: JobId) -> ReferenceJob:
        return self.all[id.number].jobs[id.index]

    def jobs(self) -> dict[JobId, ReferenceJob]:
        return {
            JobId(number, index): job for number, one in sorted(self.all.items()) for index, job in one.jobs.items()
        }

    def expand(self, id: JobId) -> list[tuple[JobId, ReferenceJob]]:
        """An id without an index means all jobs of the submission."""
        one = self.all[id.number]
        indices = [*one.jobs] if id.index is None else [id.index]
        return [(JobId(id.number, index), one.jobs[index]) for index in indices]

    def ready(self, now: float) -> set[JobId]:
        return {
            id
            for id, job in self.jobs().items()
            if job.state is JobState.QUEUED and not self.all[id.number].waits and job.not_before <= now
        }

    def evaluate(self, after: After) -> bool | None:
        states = [job.state for _, job in self.expand(after.id)]
        if not ENDED.issuperset(states):
            return None
        if after.how is AfterCondition.OK:
            return all(state is JobState.SUCCEEDED for state in states)
        return after.how is AfterCondition.ANY or any(state in (JobState.FAILED, JobState.LOST) for state in states)

    def settle(self) -> None:
        """Evaluate dependencies until nothing changes."""
        changed = True
        while changed:
            changed = False
            for one in self.all.values():
                for after, met in one.after.items():
                    if met is None and (judged := self.evaluate(after)) is not None:
                        one.after[after] = judged
                        changed = True
                        if not judged:
                            self.give_up(one)

    def give_up(self, one: ReferenceSubmission) -> None:
        for job in one.jobs.values():
            if job.state in (JobState.QUEUED, JobState.HELD):
                job.state = JobState.CANCELLED

    def submit(
        self, number: int, indices: Sequence[int | None], retries: int, after: tuple[After, ...], held: bool
    ) -> None:
        state = JobState.HELD if held else JobState.QUEUED
        self.all[number] = ReferenceSubmission({index: ReferenceJob(state) for index in indices}, retries)
        self.all[number].after = dict.fromkeys(after)
        self.settle()

    def place(self, ids: list[JobId], now: float) -> list[AttemptKey]:
        keys = []
        for id in ids:
            if id in self.ready(now):
                job = self.job(id)
                job.state, job.attempt, job.over = JobState.STARTING, len(job.placed) + 1, None
                job.placed[job.attempt] = now
                keys.append(AttemptKey(self.queue, id, job.attempt))
        return keys

    def current(self, key: AttemptKey) -> ReferenceJob | None:
        """Return the job if this is its current attempt."""
        one = self.all.get(key.id.number)
        job = one.jobs.get(key.id.index) if one else None
        return job if job and key.queue == self.queue and job.attempt == key.attempt and job.state in PLACED else None

    def come_back(self, report: AttemptReport) -> AttemptKey | None:
        """Reinstate a lost attempt if appropriate, and return the attempt that it replaces."""
        key = report.key
        one = self.all.get(key.id.number)
        job = one.jobs.get(key.id.index) if one else None
        if job is None or key.queue != self.queue or key.attempt not in job.lost:
            return None
        if report.phase is Phase.ENDED:
            done = job.state in (JobState.SUCCEEDED, JobState.CANCELLED) or (job.over and self.succeeded(job.over))
            if done or not self.succeeded(report):
                return None
        elif report.phase in (Phase.LOST, Phase.UNKNOWN) or job.state not in (
            *(JobState.QUEUED, JobState.HELD, JobState.LOST),
        ):
            return None
        other = AttemptKey(self.queue, key.id, job.attempt) if job.state in PLACED else None
        job.request = "hold" if job.state is JobState.HELD else job.request
        job.state, job.attempt, job.over, job.losses = JobState.STARTING, key.attempt, None, max(0, job.losses - 1)
        job.lost.discard(key.attempt)
        return other

    def succeeded(self, report: AttemptReport) -> bool:
        return report.exit == 0 and report.cause in (None, Cause.EXIT)

    def take(self, report: AttemptReport, now: float) -> str:
        """Return the dispatcher's action: `fetch`, `forget` or nothing."""
        job = self.current(report.key)
        if report.key.queue != self.queue:
            return ""
        if job is None:
            return "" if report.phase is Phase.UNKNOWN else "forget"
        if job.over:
            if report.phase is Phase.LOST:
                self.lose(report.key, now)
            return "fetch" if report.phase is Phase.ENDED else ""
        if report.phase is Phase.RUNNING:
            job.state = JobState.RUNNING
        elif report.phase is Phase.FROZEN:
            job.state = JobState.FROZEN
        elif report.phase is Phase.LOST:
            self.lose(report.key, now)
        elif report.phase is Phase.UNKNOWN and job.request == "cancel":
            self.end(job, JobState.CANCELLED)
        elif report.phase is Phase.UNKNOWN and job.state is not JobState.STARTING:
            self.lose(report.key, now)
        elif report.phase is Phase.ENDED:
            return self.over(job, report, now)
        self.settle()
        return ""

    def over(self, job: ReferenceJob, report: AttemptReport, now: float) -> str:
        if report.cause not in (Cause.REFUSED, Cause.BROKEN, Cause.INVALID):
            job.state = JobState.RUNNING
            job.over = report
            return "fetch"
        self.reject(job, report, now)
        return "forget"

    def reject(self, job: ReferenceJob, report: AttemptReport, now: float) -> None:
        job.losses += report.cause is Cause.BROKEN
        soon = now - job.placed[job.attempt] < 60
        if soon and report.cause is not Cause.INVALID:
            job.away.add(job.attempt)
        if report.cause is Cause.REFUSED:
            job.refused.add(job.attempt)
        if job.request == "cancel":
            self.end(job, JobState.CANCELLED)
        elif job.losses >= 20 or report.cause is Cause.INVALID or (report.cause is Cause.REFUSED and job.refusals >= 8):
            self.end(job, JobState.FAILED)
        elif report.cause is Cause.REFUSED:
            self.requeue(job, now + 2.0 ** (max(job.refusals, 1) - 1))
        else:
            at_once = report.cause is Cause.EVICTED and not soon
            self.requeue(job, now + (0.0 if at_once else min(300.0, 2.0 ** (max(job.turns, 1) - 1))))
        self.settle()

    def lose(self, key: AttemptKey, now: float) -> bool:
        job = self.current(key)
        if job is None:
            return False
        job.losses += 1
        job.lost.add(job.attempt)
        if job.request == "cancel":
            self.end(job, JobState.CANCELLED)
        elif job.losses >= 20:
            self.end(job, JobState.LOST)
        else:
            self.requeue(job, now + (min(300.0, 2.0 ** (job.losses - 1)) if job.losses > 1 else 0.0))
        self.settle()
        return True

    def published(self, key: AttemptKey, ok: bool, now: float) -> JobState | None:
        job = self.current(key)
        if job is None or job.over is None:
            return None
        report = job.over
        if report.cause is Cause.EVICTED:
            self.reject(job, report, now)
        elif self.succeeded(report) and ok:
            job.successes += 1
            self.end(job, JobState.SUCCEEDED)
        elif report.cause is Cause.CANCELLED or job.request == "cancel":
            self.end(job, JobState.CANCELLED)
        elif job.failures >= self.all[key.id.number].retries:
            self.end(job, JobState.FAILED)
        else:
            job.failures += 1
            self.requeue(job, now + min(300.0, 2.0 ** (job.failures - 1)))
        self.settle()
        return job.state

    def end(self, job: ReferenceJob, state: JobState) -> None:
        job.state = state
        job.request = ""
        job.over = None

    def requeue(self, job: ReferenceJob, not_before: float) -> None:
        job.state = JobState.HELD if job.request == "hold" else JobState.QUEUED
        job.request = ""
        job.over = None
        job.not_before = not_before

    def cancel(self, id: JobId) -> set[JobId]:
        changed = set()
        for each, job in self.expand(id):
            if job.state in (JobState.QUEUED, JobState.HELD):
                job.state = JobState.CANCELLED
                job.request = ""
                changed.add(each)
            elif job.state in PLACED and job.request != "cancel":
                job.request = "cancel"
                changed.add(each)
        self.settle()
        return changed

    def hold(self, id: JobId) -> set[JobId]:
        changed = set()
        for each, job in self.expand(id):
            if job.state is JobState.QUEUED:
                job.state = JobState.HELD
                changed.add(each)
            elif job.state in PLACED and not job.request:
                job.request = "hold"
                changed.add(each)
        return changed

    def release(self, id: JobId) -> set[JobId]:
        changed = set()
        for each, job in self.expand(id):
            if job.state is JobState.HELD:
                job.state = JobState.QUEUED
                changed.add(each)
            elif job.state in PLACED and job.request == "hold":
                job.request = ""
                changed.add(each)
        return changed

    def retry(self, id: JobId, now: float) -> set[JobId] | None:
        """Returns None if a dependency can never be met."""
        one = self.all[id.number]
        retryable = (JobState.FAILED, JobState.CANCELLED, JobState.LOST)
        those = [
            (each, job)
            for each, job in self.expand(id)
            if job.state in retryable or (job.state is JobState.QUEUED and job.not_before > now)
        ]
        if not those:
            return set()
        judged = {after: self.evaluate(after) for after, met in one.after.items() if met is False}
        if False in judged.values():
            return None
        for after, met in one.after.items():
            if met and after.id.number in self.all and self.evaluate(after) is None:
                judged[after] = None
        one.after |= judged
        for _, job in those:
            if job.state in retryable:
                job.failures = job.losses = 0
                job.lost.clear()
                job.forgiven = set(job.refused)
            job.state = JobState.QUEUED
            job.not_before = 0.0
        return {each for each, _ in those}

    def prune(self) -> set[int]:
        gone = {number for number, one in self.all.items() if all(job.state in ENDED for job in one.jobs.values())}
        for number in gone:
            del self.all[number]
        return gone
