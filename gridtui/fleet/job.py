"""The handle of a submitted job, for `gridtui.connect_async`."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Mapping, Sequence
from typing import TYPE_CHECKING

from .._base.fanout import Stop
from ..errors import Cause, UsageError
from ..exec.lines import sanitise_output
from ..jobs.model import ENDED, Job, JobId, JobState
from ..jobs.model import Cause as AttemptCause
from ..jobs.spec.arrays import format_ids
from ..jobs.summaries import describe_unconfirmed_cancel, format_counts, overall_state
from ..model import amounts
from .core import FleetCore
from .results import OnEvent, Progress, Result, Results

if TYPE_CHECKING:
    from ..jobs.queue import SubmissionProgress

_CAUSES_BY_STATE = {JobState.CANCELLED: Cause.STOPPED, JobState.LOST: Cause.UNREACHABLE}
_CAUSES_BY_ATTEMPT: Mapping[AttemptCause | None, Cause] = {
    AttemptCause.WALL: Cause.TIMEOUT,
    AttemptCause.DISK: Cause.DISK_FULL,
}


class AsyncJob:
    """A job, or an array whose elements are `job[index]`. It starts only while something dispatches, as `wait` does."""

    def __init__(self, fleet: FleetCore, id: JobId) -> None:
        """Use `submit` or `job`."""
        self._fleet = fleet
        self._id = id

    @property
    def id(self) -> str:
        """As `gridtui job` takes it: `12`, or `12.7` in an array."""
        return str(self._id)

    @property
    def state(self) -> str:
        """The current state, as in `gridtui job list`. An array is `succeeded` only if all its elements are."""
        return overall_state(self._count_states()).value

    def _count_states(self) -> Mapping[JobState, int]:
        if self._id.index is None and (submissions := self._fleet.jobs.progress(numbers=[self._id.number])):
            return submissions[0].counts
        return {self._fleet.jobs.show(self._id).job.state: 1}

    def _list_elements(self) -> Sequence[Job]:
        jobs = self._fleet.jobs
        return jobs.list(numbers=[self._id.number]) if self._id.index is None else [jobs.show(self._id).job]

    def __getitem__(self, index: int) -> AsyncJob:
        try:
            return AsyncJob(self._fleet, self._fleet.jobs.show(JobId(self._id.number, index)).job.id)
        except UsageError:
            raise KeyError(index) from None

    __iter__ = None  # Python would count from 0, but an array can have any indices

    def __repr__(self) -> str:
        return f"<{type(self).__name__} {self._describe()}>"

    def _describe(self) -> str:
        counts = self._count_states()
        return f"{self.id}: " + (format_counts(counts) if sum(counts.values()) > 1 else self.state)

    async def wait(self, timeout: float | str | None = None, *, on_event: OnEvent | None = None) -> Results:
        """Wait for the end, and return the results by job id. After `timeout`, raise TimeoutError; the job continues."""

        def on_progress(submissions: Sequence[SubmissionProgress]) -> None:
            if on_event:
                on_event(Progress("", "step", f"job {self._describe()}", submissions[0]))

        stop = Stop()
        loop = asyncio.get_running_loop()
        timer = None if timeout is None else loop.call_later(amounts.parse_duration(str(timeout)), stop.ask)
        try:
            jobs = await self._fleet.jobs.wait([self._id], on_progress, stop)
        finally:
            if timer:
                timer.cancel()
        if any(job.state not in ENDED for job in jobs):
            raise TimeoutError(f"job {self._describe()}")
        repeats = self._fleet.job_system.waiter.describe_repeats(jobs)
        if repeats:
            logging.getLogger("gridtui").warning("%s", repeats)
        return Results({str(job.id): _describe_job(job, self._find_cause(job)) for job in jobs})

    def _find_cause(self, job: Job) -> Cause | None:
        """Return why a job that has ended has not succeeded, or None."""
        if job.state is JobState.SUCCEEDED:
            return None
        if job.state in _CAUSES_BY_STATE:
            return _CAUSES_BY_STATE[job.state]
        for attempt in self._fleet.job_system.queues.own.attempts(job.id):
            if attempt.key.attempt == job.attempt:
                return _CAUSES_BY_ATTEMPT.get(attempt.cause, Cause.FAILED)
        return Cause.FAILED

    async def output(self) -> str:
        """Return the output so far, safe to print. That of an array is in the order of its indices."""
        chunks = [
            chunk for job in self._list_elements() if job.attempt async for chunk in self._fleet.jobs.logs(job.id)
        ]
        return sanitise_output(b"".join(chunks))

    async def cancel(self, *, wait: bool = True) -> bool:
        """Cancel the job, and return whether anything changed. Without `wait`, running jobs end only when something dispatches."""
        jobs = self._fleet.jobs
        changed = await jobs.when_unlocked(lambda: jobs.cancel([self._id]))
        if wait:
            self._warn_of_unstopped(await self.wait())
        return bool(changed)

    def _warn_of_unstopped(self, results: Results) -> None:
        warn = logging.getLogger("gridtui").warning
        queue = self._fleet.job_system.queues.get_owner(self._id.number)
        with_survivors = {
            str(attempt.key.id): attempt for attempt in queue.results.list_with_survivors(self._id.number)
        }
        for id, attempt in with_survivors.items():
            if id in results:
                warn("job %s: %s", id, attempt.why)
        abandoned = {key.id for key in queue.handovers.list_abandoned([self._id.number]) if str(key.id) in results}
        if abandoned:
            warn("%s", describe_unconfirmed_cancel(format_ids(abandoned, 200)))


def _describe_job(job: Job, cause: Cause | None) -> Result:
    ok = job.state == "succeeded"
    error = "" if ok else job.why or (f"exit {job.exit}" if job.exit else "")
    seconds = job.ended - job.started if job.ended and job.started else 0.0
    return Result(job.node, job.state.value, ok, error, job.exit, seconds=seconds, details=job, cause=cause)
