"""Find out cheaply whether the jobs that a caller waits for have ended."""

from __future__ import annotations

from collections.abc import Callable, Sequence

from ..model import ENDED, Job, JobId, SubmissionStage
from . import Queue, SubmissionProgress

BATCH = 500
"""Submissions per query."""

ProgressCallback = Callable[[Sequence[SubmissionProgress]], None]


class AwaitedJobs:
    """Tracks the jobs of one `Jobs.wait` call. An id without an index means all jobs of its submission."""

    def __init__(self, queue: Queue, ids: Sequence[JobId], on_progress: ProgressCallback | None) -> None:
        """Raises UsageError for an unknown job."""
        self._queue = queue
        self._on_progress = on_progress
        self._whole = {id.number for id in ids if id.index is None}
        """The submissions of which all jobs are awaited."""
        self._single = {id for id in ids if id.index is not None and id.number not in self._whole}
        """The awaited elements of other submissions."""

        for id in ids:  # these calls only check that the jobs exist
            if id.index is None:
                queue.spec(id.number)
            else:
                queue.job(id)

        self._known: dict[int, SubmissionProgress] = {}
        """The progress of each submission when it was last read."""
        self._pending = sorted(self._whole | {id.number for id in self._single})
        """Submissions that had not ended at the last check."""

    @property
    def pending(self) -> Sequence[int]:
        return self._pending

    def done(self) -> bool:
        """Whether all awaited jobs have ended. Calls `on_progress` if something has changed."""
        has_changed = self._update_pending()
        if has_changed and self._on_progress:
            self._on_progress([self._known[number] for number in sorted(self._known)])

        is_whole_submission_pending = not self._whole.isdisjoint(self._pending)
        if is_whole_submission_pending:
            return False
        return all(self._queue.job(id).state in ENDED for id in self._single)

    def _update_pending(self) -> bool:
        """Read the pending submissions again, and drop those that have ended. Return whether any has changed.

        To save queries, this stops after the first batch that has an unfinished submission.
        """
        has_changed = False
        while self._pending:
            unfinished = []
            for submission in self._queue.progress(numbers=self._pending[:BATCH]):
                if self._known.get(submission.number) != submission:
                    has_changed = True
                self._known[submission.number] = submission
                stage = submission.group
                if stage is not SubmissionStage.ENDED:
                    unfinished.append(submission.number)

            self._pending = unfinished + self._pending[BATCH:]
            if unfinished:
                break
        return has_changed

    def jobs(self) -> list[Job]:
        """Return the current state of all awaited jobs, ordered by id."""
        numbers = sorted(self._whole)
        jobs = []
        for start in range(0, len(numbers), BATCH):
            jobs += self._queue.jobs(numbers=numbers[start : start + BATCH])
        jobs += [self._queue.job(id) for id in self._single]
        return sorted(jobs, key=lambda job: job.id)
