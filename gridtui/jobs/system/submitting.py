"""Put new jobs into the queue, and change the ones that are there.

A job's secrets are never stored. They stay in the memory of the process that submits it, which sends them to the
dispatcher, the process that starts jobs.

A *submission* is what one `job submit` creates: a job or an array of jobs, with one number. An *engine* runs jobs:
gridtui's own over SSH, or a scheduler such as Slurm. *Replicas* are copies of the queue on nodes, from which another
machine can *adopt* it.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Iterable, Sequence

from ...errors import UsageError
from ...model.engines import may_use_runner
from ..dispatch.validation import validate_submissions
from ..model import JobId, is_among
from ..secrets import read_secrets
from ..spec.submission import Submission
from .access import JobAccess
lazy from ..workspaces.head_start import HeadStart


class Submitter:
    """Submits, holds and interrupts jobs, and provides their secrets."""

    def __init__(self, access: JobAccess) -> None:
        self._access = access

    def create_head_start(self) -> HeadStart:
        """Return the context in which to submit a single submission and wait for it, if every moment counts."""
        return HeadStart(self._access)

    async def submit_all(
        self, submissions: Sequence[Submission], *, detach: bool = False, head_start: HeadStart | None = None
    ) -> Sequence[int]:
        """Submit all or nothing, and return the numbers. `detach` marks the jobs for a handover to the nodes."""
        access = self._access
        access.fleet.gate.admit()  # raises UsageError in read-only mode
        valid = await validate_submissions(submissions, access.fleet, access.open_engines, access.on_warning)
        secrets_by_position = {
            position: read_secrets(submission.spec)
            for position, submission in enumerate(valid)
            if submission.spec.secrets or submission.spec.secret_files
        }
        from ..staging import snapshots

        access.queue.controllers.require_current()  # raises StateError if the queue was replaced or adopted
        await self._remember_earlier_secret_files()
        queue = await access.when_unlocked(access.queues.store_own)  # stores our inventory, and returns its queue
        async with access.open_replicas(queue) as replicas:  # None if the queue is to have no copies
            # If a dispatcher runs, leave the copying to it. It copies the queue within a second.
            dispatcher = access.queue.dispatcher_info()
            has_dispatcher = dispatcher is not None
            if dispatcher and dispatcher.watcher_warning and not access.fleet.watcher_warning:
                access.on_warning(dispatcher.watcher_warning)  # this process will not ask the watcher itself
            if replicas and not has_dispatcher:
                await replicas.copy()  # this fails if another machine has adopted the queue

            if head_start:
                await head_start.begin(valid[0])
            # A snapshot is the stored state of a submission's input files.
            async with snapshots.attach_snapshots(valid, destination=head_start) as with_snapshots:
                numbers = await access.when_unlocked(lambda: queue.submit_all(with_snapshots, detach=detach))

            if head_start:
                head_start.pass_on(numbers[0])

            secrets_by_number = {numbers[position]: values for position, values in secrets_by_position.items()}
            access.secrets.values |= secrets_by_number
            self.share_secrets(secrets_by_number.keys())

            if replicas and not has_dispatcher:
                await replicas.copy()  # now with the new jobs
        return numbers

    async def _remember_earlier_secret_files(self) -> None:
        """Note the files that jobs of earlier releases named with `--secret-file`, so that no snapshot takes them."""
        from ..staging import secret_files, snapshots

        if secret_files.is_stored():
            return  # the list exists, so this is not the first time
        paths = self._access.queues.whole.specs.list_earlier_secret_files()
        if paths:
            await asyncio.to_thread(snapshots.remember_secret_files, paths)

    def share_secrets(self, numbers: Iterable[int]) -> None:
        """Send the secrets of these submissions to the dispatchers of all inventories.

        Any of them may start our jobs while our inventory has no dispatcher.
        """
        for number in numbers:
            message = self._access.secrets.encode(number)
            self._access.queue.wake(message)  # wakes each dispatcher, and hands it the message

    def recover_secrets(self, ids: Sequence[JobId]) -> Sequence[int]:
        """Read the secrets of these jobs again from their variables and files, unless this process still has them.

        Returns the numbers of the submissions whose secrets it has now.
        """
        queue = self._access.queue
        known = self._access.secrets.values
        numbers = [id.number for id in ids]
        for number in queue.specs.list_with_secrets(numbers):
            if number not in known:
                with contextlib.suppress(UsageError):  # the job then says what it lacks
                    known[number] = read_secrets(queue.spec(number))
        return [number for number in numbers if number in known]

    def interrupt(self, ids: Sequence[JobId]) -> Sequence[JobId]:
        """Cancel jobs as Ctrl-C would, and return those that changed."""
        with self._access.changing() as queue:
            return queue.requests.interrupt(ids)

    def hold(self, ids: Sequence[JobId]) -> Sequence[JobId]:
        """Hold jobs, and return those that changed. Raises UsageError if one is in an engine that cannot hold jobs."""
        self._access.fleet.gate.admit()  # raises UsageError in read-only mode
        for engine, id in self._find_one_job_per_engine(ids).items():
            if may_use_runner(engine):
                continue  # gridtui's own engine
            if not self._access.open_engines().get(engine).can_hold:  # opens no connection
                raise UsageError(
                    f"cannot hold job {id}: the engine {engine} does not support it",
                    hint=f"`gridtui job cancel {id}` now, and `gridtui job retry {id}` later",
                )
        with self._access.changing() as queue:
            return queue.requests.hold(ids)

    def _find_one_job_per_engine(self, ids: Sequence[JobId]) -> dict[str, JobId]:
        """Return the engines that have one of these jobs now, each with the first such job."""
        wanted = set(ids)
        first_jobs = {}
        # Go backwards, so that the first job of each engine is written last, and stays.
        for placed in reversed(self._access.queues.whole.placed()):
            job = placed.attempt.key.id
            if is_among(job, wanted):
                first_jobs[placed.attempt.engine] = job
        return first_jobs
