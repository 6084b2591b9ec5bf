"""Wait for jobs to end. Jobs need a *dispatcher* process that starts them, so the waiting process becomes one."""

from __future__ import annotations

import asyncio
import math
import time
from collections.abc import Iterable, Sequence

from ..._base.fanout import Stop
from ...errors import LockedError
from ..model import Attempt, Cause, Job, JobId
from ..queue.waiting import AwaitedJobs, ProgressCallback
from ..spec.arrays import format_ids
from .access import JobAccess
from .dispatching import Dispatching
from .ownership import JobOwnership
from .submitting import Submitter

_RECHECK_INTERVAL = 1.0
"""Seconds between the steps that are repeated because dispatchers may come and go."""
_STALL_PATIENCE = 3.0
"""Seconds before a dispatcher without a heartbeat is reported. This machine may just have woken from sleep."""


class JobWaiter:
    """Waits for jobs, and dispatches them unless another process does."""

    def __init__(
        self, access: JobAccess, ownership: JobOwnership, dispatching: Dispatching, submitter: Submitter
    ) -> None:
        self._access = access
        self._ownership = ownership
        self._dispatching = dispatching
        self._submitter = submitter

    async def wait(self, ids: Sequence[JobId], on_progress: ProgressCallback | None, stop: Stop) -> Sequence[Job]:
        """Return the jobs when they have ended, or when `stop` is requested.

        Without `ids`, wait for all unfinished jobs that this process can dispatch.
        """
        # We dispatch only jobs of our inventory. Early releases stored no inventory, so claim their jobs on our nodes.
        await self._ownership.claim_earlier()
        # After an edit of all addresses, our inventory looks like a new one. Take over the jobs from before that edit.
        await self._ownership.follow_new_addresses()

        ids = ids or self._ownership.list_servable()
        awaited = AwaitedJobs(self._access.queue, ids, on_progress)
        # Secrets are never stored, so this reads them again from their variables and files.
        numbers_with_secrets = self._submitter.recover_secrets(ids)
        checked_at = -math.inf

        def is_done() -> bool:
            """Whether all jobs have ended. Raises UsageError if nobody dispatches one of them any more."""
            nonlocal checked_at
            if awaited.done():
                return True
            if time.monotonic() - checked_at > _RECHECK_INTERVAL:
                checked_at = time.monotonic()
                unserved_numbers = self._ownership.find_unserved(awaited.pending)
                if unserved_numbers:
                    # The error says whose job it is, and how to run `gridtui job wait` for it.
                    raise self._access.queues.build_error(number=min(unserved_numbers), verb="wait")
            return False

        shared_at = -math.inf
        stalled_polls = 0
        while not is_done() and not stop.count:  # `count` is that of the requests to stop
            try:
                await self._dispatching.run(stop, is_done)
            except LockedError:  # another process dispatches
                # Another dispatcher may take over at any time, and it can get the secrets only from us.
                if time.monotonic() - shared_at > _RECHECK_INTERVAL:
                    shared_at = time.monotonic()
                    self._submitter.share_secrets(numbers_with_secrets)
                stalled_polls = self._watch_for_stall(stalled_polls)
                await asyncio.sleep(self._access.POLL_INTERVAL)
        return awaited.jobs()

    def _watch_for_stall(self, stalled_polls: int) -> int:
        """Warn once if the other dispatcher hangs. Takes and returns the number of polls in a row that found it so."""
        holder = self._access.queue.dispatcher_info()
        stall = holder.describe_stall() if holder else ""
        if not stall:
            return 0
        stalled_polls += 1
        if stalled_polls == round(_STALL_PATIENCE / self._access.POLL_INTERVAL):
            self._access.on_warning(f"{stall}; fix: resume or end it")
        return stalled_polls

    def describe_repeats(self, jobs: Iterable[Job]) -> str:
        """Return a warning that names the jobs that started again after an interruption, or "" if there are none."""
        repeated = set()
        for job in jobs:
            if job.attempt > 1:
                earlier_attempts = self._access.queue.attempts(job.id)[:-1]
                if any(map(_was_interrupted, earlier_attempts)):
                    repeated.add(job.id)
        if not repeated:
            return ""
        ids = sorted(repeated)
        return f"interrupted once, and so may have run twice: {format_ids(ids, 200)}; see gridtui job show {ids[0]}"


def _was_interrupted(attempt: Attempt) -> bool:
    """Whether an attempt was lost, or was stopped by its node after its start.

    A lost attempt has reported no end, as after a reboot. EVICTED means that the node's owner has returned, and BROKEN
    that the sandbox has failed.
    """
    is_lost = attempt.cause is None and attempt.exit is None
    was_stopped = attempt.cause in (Cause.EVICTED, Cause.BROKEN) and attempt.started is not None
    return is_lost or was_stopped
