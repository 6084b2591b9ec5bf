"""Find out cheaply whether the jobs that a caller waits for have ended."""

from __future__ import annotations

from collections.abc import Callable, Sequence

from ..model import ENDED, Job, JobId, SubmissionStage
from . import Queue, SubmissionProgress

BATCH = 500
"""Submissions per query."""

ProgressCallback = Callable[[Sequence[SubmissionProgress]], None]


class AwaitedJobs:
    """Tracks the jobs of one `Jobs.wait` call."""

    def __init__(self, queue: Queue, ids: Sequence[JobId], on_progress: ProgressCallback | None) -> None:
        self._queue = queue
        self._on_progress = on_progress
        self._whole = {id.number for id in ids if id.index is None}
        self._single = {id for id in ids if id.index is not None and id.number not in self._whole}
        for id in ids:
            queue.job(id) if id.index is not None else queue.spec(id.number)  # raises for an unknown job
        self._known: dict[int, SubmissionProgress] = {}
        self._pending = sorted({*self._whole, *(id.number for id in self._single)})
        """Submissions that had not ended at the last check."""

    @property
    def pending(self) -> Sequence[int]:
        return self._pending

    def done(self) -> bool:
        """Whether all jobs have ended. Stops at the first batch with an unfinished submission."""
        changed = False
        while batch := self._pending[:BATCH]:
            submissions = {submission.number: submission for submission in self._queue.progress(numbers=batch)}
            changed = changed or any(
                self._known.get(number) != submission for number, submission in submissions.items()
            )
            self._known.update(submissions)
            self._pending = [
                number
                for number in batch
                if number in submissions and submissions[number].group is not SubmissionStage.ENDED
            ] + self._pending[BATCH:]
            if self._pending and self._pending[0] in batch:
                break
        if changed and self._on_progress:
            self._on_progress([self._known[number] for number in sorted(self._known)])
        if any(number in self._whole for number in self._pending):
            return False
        return all(self._queue.job(id).state in ENDED for id in self._single)

    def jobs(self) -> list[Job]:
        whole = sorted(self._whole)
        elements = [
            job
            for start in range(0, len(whole), BATCH)
            for job in self._queue.jobs(numbers=whole[start : start + BATCH])
        ]
        return sorted([*elements, *map(self._queue.job, self._single)], key=lambda job: job.id)
