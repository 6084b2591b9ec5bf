"""The handle of a submitted job, for `gridtui.connect_async`.

A job's id has a number and, for an element of an array, an index. Without an index, it stands for the whole submission:
a single job, or all elements of an array. An attempt is one run of a job, and `job.attempt` is the latest one's number.
"""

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
        """Wrap a job's id. Programs use `submit` or `job` instead."""
        self._fleet = fleet
        self._id = id

    @property
    def id(self) -> str:
        """The id in the form that `gridtui job` takes: `12`, or `12.7` in an array."""
        return str(self._id)

    @property
    def state(self) -> str:
        """The current state, as in `gridtui job list`. An array is `succeeded` only if all its elements are."""
        return overall_state(self._count_states()).value

    def _count_states(self) -> Mapping[JobState, int]:
        """Return how many of the array's elements are in each state. A single job counts as one element."""
        jobs = self._fleet.jobs
        if self._id.index is None:
            submissions = jobs.progress(numbers=[self._id.number])
            if submissions:
                return submissions[0].counts
        state = jobs.show(self._id).job.state  # raises UsageError for an unknown job
        return {state: 1}

    def _list_elements(self) -> Sequence[Job]:
        jobs = self._fleet.jobs
        if self._id.index is None:
            return jobs.list(numbers=[self._id.number])
        return [jobs.show(self._id).job]

    def __getitem__(self, index: int) -> AsyncJob:
        try:
            element = self._fleet.jobs.show(JobId(self._id.number, index)).job
            return AsyncJob(self._fleet, element.id)
        except UsageError:
            raise KeyError(index) from None

    __iter__ = None  # Python would count from 0, but an array can have any indices

    def __repr__(self) -> str:
        return f"<{type(self).__name__} {summarise_job(self)}>"

    async def wait(self, timeout: float | str | None = None, *, on_event: OnEvent | None = None) -> Results:
        """Wait for the end, and return the results by job id.

        After `timeout`, raise TimeoutError; the job continues.
        """

        def on_progress(submissions: Sequence[SubmissionProgress]) -> None:
            if on_event:
                on_event(Progress(node="", kind="step", text=f"job {summarise_job(self)}", details=submissions[0]))

        # At the timeout, a timer asks the wait to stop. It then returns the jobs, although some have not ended.
        stop = Stop()
        timer = None
        if timeout is not None:
            seconds = amounts.parse_duration(str(timeout))
            timer = asyncio.get_running_loop().call_later(seconds, stop.ask)
        try:
            jobs = await self._fleet.jobs.wait([self._id], on_progress, stop)
        finally:
            if timer:
                timer.cancel()

        if any(job.state not in ENDED for job in jobs):
            raise TimeoutError(f"job {summarise_job(self)}")
        warning_of_double_runs = self._fleet.job_system.waiter.describe_repeats(jobs)
        if warning_of_double_runs:
            logging.getLogger("gridtui").warning("%s", warning_of_double_runs)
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
        chunks = []
        for job in self._list_elements():
            if job.attempt:  # it has started at least once
                chunks += [chunk async for chunk in self._fleet.jobs.logs(job.id)]
        return sanitise_output(b"".join(chunks))

    async def cancel(self, *, wait: bool = True) -> bool:
        """Cancel the job, and return whether anything changed.

        Without `wait`, the request is only stored in the queue. Running jobs then end when a dispatcher, such as a
        later `wait`, brings it to their nodes.
        """
        jobs = self._fleet.jobs
        # Another process may have locked the queue. `when_unlocked` waits for it without blocking the event loop.
        changed = await jobs.when_unlocked(lambda: jobs.cancel([self._id]))
        if wait:
            results = await self.wait()
            self._warn_of_unstopped(results)
        return bool(changed)

    def _warn_of_unstopped(self, results: Results) -> None:
        """Log a warning for the cancelled jobs among `results` that may still be running."""
        warn = logging.getLogger("gridtui").warning
        number = self._id.number
        queue = self._fleet.job_system.queues.get_owner(number)

        # Processes of these attempts have survived the cancellation. Warn only about the last such attempt of a job.
        unstopped_attempts = queue.results.list_with_survivors(number)
        last_attempt_by_job = {str(attempt.key.id): attempt for attempt in unstopped_attempts}
        for job_id, attempt in last_attempt_by_job.items():
            if job_id in results:
                warn("job %s: %s", job_id, attempt.why)

        # These jobs were handed over to nodes, which have not confirmed the cancellation.
        abandoned = {key.id for key in queue.handovers.list_abandoned([number]) if str(key.id) in results}
        if abandoned:
            warn("%s", describe_unconfirmed_cancel(format_ids(abandoned, width=200)))


def summarise_job(job: AsyncJob) -> str:
    """Return a job's id and its state. For an array, return how many of its jobs are in each state."""
    counts = job._count_states()
    is_array = sum(counts.values()) > 1
    state = format_counts(counts) if is_array else job.state
    return f"{job.id}: {state}"


def _describe_job(job: Job, cause: Cause | None) -> Result:
    """Return the `Result` of a job that has ended."""
    ok = job.state == "succeeded"
    error = ""
    if not ok and job.why:
        error = job.why
    elif not ok and job.exit:
        error = f"exit {job.exit}"
    seconds = job.ended - job.started if job.ended and job.started else 0.0
    return Result(job.node, job.state.value, ok, error, job.exit, seconds=seconds, details=job, cause=cause)
