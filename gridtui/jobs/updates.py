"""Retry jobs with their files as they are now: `gridtui job retry --update`.

A snapshot is the stored state of a submission's project or inputs. `queue/versions.py` keeps track of them.
"""

from __future__ import annotations

import os
import time
from collections.abc import Sequence
from dataclasses import replace

from ..errors import UsageError
from ..model import clean
from ..model.engines import is_scheduler
from .model import JobId, Spec
from .queue import Queue
from .queue.versions import InputVersion
from .spec.submission import Submission
from .staging.snapshots import attach_snapshots


async def retry_updated(queue: Queue, ids: Sequence[JobId]) -> list[JobId]:
    """Take new snapshots, queue the jobs again with them, and return those that were queued. Raises GridtuiError.

    A job without a snapshot is simply retried: it has no files, or reads them when it starts.
    """
    numbers = sorted({id.number for id in ids})
    specs = {number: queue.spec(number) for number in numbers if queue.spec(number).snapshot}
    for number, spec in specs.items():
        _check_update(number, spec)

    now = time.time()
    # `fresh` would empty the workspaces once more, also for the jobs that are not retried.
    submissions = [Submission(replace(spec, fresh=False)) for spec in specs.values()]
    async with attach_snapshots(submissions) as updated:
        versions = [InputVersion.of(submission.spec, now) for submission in updated]
        return queue.requests.retry_updated(ids, dict(zip(specs, versions, strict=True)))


def _check_update(number: int, spec: Spec) -> None:
    """Raise UsageError if the files of a submission cannot be updated."""
    if is_scheduler(spec.engine):
        raise UsageError(f"cannot update job {number}: its engine is {spec.engine}", hint="submit it again")
    if spec.verify:
        raise UsageError(f"cannot update job {number}: --verify compares its runs", hint="submit it again")
    for job_input in spec.inputs:
        if not os.path.exists(job_input.path):
            problem = f"cannot update job {number}: {clean(job_input.path, 200)} no longer exists"
            raise UsageError(problem, hint="retry without --update, or submit it again")
