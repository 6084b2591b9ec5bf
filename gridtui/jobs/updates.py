"""Retry jobs with their files as they are now: `gridtui job retry --update`.

A snapshot is the stored state of a submission's project or inputs. `queue/versions.py` keeps track of them.

The jobs of an array do not see each other's files. By the time of a retry, their results are in the project, so the new
snapshot leaves them out. A retried job would otherwise resume from another job's checkpoint.
"""

from __future__ import annotations

import asyncio
import contextlib
import os
import time
from collections.abc import Sequence
from dataclasses import replace
from pathlib import Path
from typing import NamedTuple

from ..errors import InputError, UsageError
from ..model import clean
from ..model.engines import is_scheduler
from .files.checkpoints import CheckpointStore
from .files.logs import JobLogStore
from .files.projects import read_delivered
from .model import AttemptKey, JobId, Spec, get_checkout, uses_workspace
from .queue import Queue
from .queue.versions import InputVersion
from .spec.submission import Submission
from .staging.snapshots import attach_snapshots, load


class ArrayResults(NamedTuple):
    """The files that an array has delivered, and that nobody has changed since. Names begin at the project's root."""

    created: frozenset[str] = frozenset()
    changed: frozenset[str] = frozenset()
    """Those that its jobs have also got. A retried job may need them, so it gets them as they are now."""


class Update(NamedTuple):
    """What `retry_updated` has done."""

    retried: list[JobId]
    results: dict[int, ArrayResults]
    """By the number of the submission. Those without a snapshot are missing."""


def _list_untouched(project: str, record: Path) -> list[str]:
    """Return the files that a job has delivered according to its `record`, and that nobody has changed since."""
    names = []
    for name, ctime in read_delivered(record).items():
        with contextlib.suppress(OSError):
            if os.lstat(os.path.join(project, name)).st_ctime_ns == ctime:
                names.append(name)
    return names


def _find_array_results(queue_id: str, number: int, spec: Spec, snapshots: Sequence[str]) -> ArrayResults:
    """Return what the jobs of an array have delivered to its project. It is empty for other jobs. Blocks.

    `snapshots` are those of all versions of its files.
    """
    records = JobLogStore(queue_id).list_delivered(number)
    if not (records and spec.snapshot and uses_workspace(spec)):
        return ArrayResults()

    folder = get_checkout(spec).folder
    untouched = set()
    for record in records:
        for name in _list_untouched(spec.project, record):
            untouched.add(os.path.normpath(os.path.join(folder, name)))

    sent: set[str] = set()
    for snapshot in snapshots:
        try:
            entries, _ = load(snapshot)
        except InputError:  # any of them may be a file that the jobs need
            return ArrayResults(changed=frozenset(untouched))
        sent.update(entry.name for entry in entries)
    return ArrayResults(created=frozenset(untouched - sent), changed=frozenset(untouched & sent))


async def retry_updated(queue: Queue, ids: Sequence[JobId]) -> Update:
    """Take new snapshots, and queue the jobs again with them. Raises GridtuiError.

    A job without a snapshot is simply retried: it has no files, or reads them when it starts.
    """
    numbers = sorted({id.number for id in ids})
    specs = {number: queue.spec(number) for number in numbers if queue.spec(number).snapshot}
    for number, spec in specs.items():
        _check_update(number, spec)

    now = time.time()
    # `fresh` would empty the workspaces once more, also for the jobs that are not retried.
    submissions = [Submission(replace(spec, fresh=False)) for spec in specs.values()]
    results = {}
    for number, spec in specs.items():
        snapshots = [version.snapshot for version in queue.specs.list_versions(number).values()]
        inventory = queue.inventories.find_owner(number)
        results[number] = await asyncio.to_thread(_find_array_results, inventory, number, spec, snapshots)

    left_out = [result.created for result in results.values()]
    async with attach_snapshots(submissions, left_out=left_out) as updated:
        versions = [InputVersion.of(submission.spec, now) for submission in updated]
        retried = queue.requests.retry_updated(ids, dict(zip(specs, versions, strict=True)))
    return Update(retried, results)


def list_resuming(queue: Queue, ids: Sequence[JobId]) -> list[JobId]:
    """Return those of the jobs that have a stored checkpoint, which their next attempt gets."""
    resuming = []
    for key in _list_keys(queue, ids):
        directory = JobLogStore(key.queue).checkpoints(key)
        if CheckpointStore(directory).find_newest():
            resuming.append(key.id)
    return resuming


def list_old_results(queue: Queue, ids: Sequence[JobId]) -> list[str]:
    """Return what these jobs of arrays have delivered so far. It could be taken for results of their next attempts."""
    names = []
    for key in _list_keys(queue, ids):
        if key.id.index is not None:
            record = JobLogStore(key.queue).delivered(key)
            names += _list_untouched(queue.spec(key.id.number).project, record)
    return sorted(names)


def _list_keys(queue: Queue, ids: Sequence[JobId]) -> list[AttemptKey]:
    """Return the key of each job's first attempt. It leads to the files that all its attempts share."""
    numbers = {id.number for id in ids}
    owners = {number: queue.inventories.find_owner(number) for number in numbers}
    return [AttemptKey(owners[id.number], id, attempt=1) for id in ids]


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
