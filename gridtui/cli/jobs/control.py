"""`gridtui job cancel|retry|hold|release|priority`. A change is stored first, and then brought to the nodes."""

from __future__ import annotations

import contextlib
import time
from collections.abc import Callable, Sequence, Set
from enum import Enum, auto
from typing import Any

import click

from ...errors import UsageError
from ...jobs.model import JobId, JobState, is_among
from ...jobs.queue import PlacedAttempt, Queue
from ...jobs.spec.arrays import format_ids, parse_ids
from ...jobs.summaries import notable_engine
from ...model import clean
from ...model.engines import is_scheduler
from .. import exits, output
from ..base import CliContext, as_json, combine_options, subcommand
from . import formats, open_queue, visits

_Change = Callable[[Queue, Sequence[JobId]], Sequence[JobId]]
"""Changes jobs in the queue, and returns those that changed."""
_MAX_IDS_LENGTH = 200
"""Characters of job ids to print."""
_DISPATCHER_TIMEOUT = 3.0
"""Seconds that a command waits for the dispatcher of another process to carry its request out."""
_POLL_INTERVAL = 0.1

_job_options = combine_options(
    click.option(
        "--all",
        "everything",
        is_flag=True,
        help="Select all jobs that have not ended; with -i, those of that inventory.",
    ),
    as_json,
    click.argument("words", nargs=-1, metavar="ID..."),
)
"""The options that select jobs."""


class _Request(Enum):
    """What a command asks for."""

    CANCEL = auto()
    RETRY = auto()
    HOLD = auto()
    RELEASE = auto()
    PRIORITY = auto()


def _apply_change(
    context: CliContext,
    request: _Request,
    label: str,
    change: _Change,
    words: Sequence[str],
    as_json: bool,
    everything: bool = False,
) -> int:
    """Change the selected jobs, print them after `label`, and tell their nodes. Returns the exit status."""
    if bool(words) is everything:
        raise UsageError("specify either job ids or --all", hint="`gridtui job list` lists them")
    ids = parse_ids(words)
    with open_queue(context) as queue:
        if everything:
            ids = _select_all(context, queue)
        changed = change(queue, ids) if ids else []
        is_handed_over = not queue.handovers.read().keys().isdisjoint(id.number for id in changed)
        owners = {queue.inventories.find_owner(number) for number in {id.number for id in changed}}
        no_dispatcher = not all(map(queue.dispatcher_info, owners))
        placements = queue.placed()
        on_nodes = {placed.attempt.key.id for placed in placements}
        active = {placed.attempt.key.id: notable_engine(placed.attempt.engine) for placed in placements}
        active |= {JobId(id.number): engine for id, engine in active.items() if engine}
        engines = clean(" and ".join(sorted({active.get(id, "") for id in changed} - {""})))
    if as_json:
        output.document({"schema": 1, "changed": [str(id) for id in sorted(changed)]})
    else:
        output.note(f"{label}: {_format_ids(changed)}" if changed else "no jobs changed")
    if changed and request is _Request.PRIORITY and any(id.index is not None for id in ids):
        output.note("an array has one priority, so this applies to all its elements")
    if is_handed_over and request is _Request.PRIORITY:
        output.note("for jobs that are handed over, it applies only while `gridtui job wait` or the dashboard is open")
    elif engines and request is _Request.PRIORITY:
        output.note(f"jobs that {engines} already has keep their place in its queue")
    elif engines and no_dispatcher:
        output.note(f"no dispatcher is running to tell {engines}; run `gridtui job dispatch` or the dashboard")
    elif engines and request is not _Request.CANCEL:
        output.note(f"the dispatcher is asking {engines}; `gridtui job list` shows the answer")
    is_stop = request in (_Request.CANCEL, _Request.HOLD)
    requested = ids if is_stop or request is _Request.RELEASE else ()
    status = visits.deliver_change(
        context,
        overdue=_await_dispatchers(context, set(requested)) if requested else (),
        changed=requested,
        resumed={id.number for id in ids} if request in (_Request.RETRY, _Request.RELEASE) else (),
    )
    if is_stop and (sent := set(changed) & on_nodes):
        with open_queue(context) as queue:
            late = [id for id in sent if queue.job(id).state in (JobState.SUCCEEDED, JobState.FAILED)]
        if late:
            output.note(f"of these, {_format_ids(late)} had already finished; the results are kept")
    if is_stop:
        status = max(status, _report_stops(context, set(ids)))
    return status


def _select_all(context: CliContext, queue: Queue) -> tuple[JobId, ...]:
    """Return the submissions that have not ended. With `-i`, leave out those of inventories that have other machines."""
    ids = sorted(JobId(submission.number) for submission in queue.active_submissions())
    if not (ids and context.sources):
        return tuple(ids)
    owners = {id: queue.inventories.find_owner(id.number) for id in ids}
    with contextlib.closing(context.fleet(warn=False, explain=False).job_system.queues) as queues:
        covered = {owner for owner in set(owners.values()) if queues.covers(queues.get(owner))}
    foreign = [id for id in ids if owners[id] not in covered]
    if foreign:
        output.warning(f"leaving out {_format_ids(foreign)} of another inventory; fix: give the job ids, or omit -i")
    return tuple(id for id in ids if owners[id] in covered)


def _await_dispatchers(context: CliContext, ids: Set[JobId]) -> set[JobId]:
    """Give the dispatchers of other processes a moment to cancel, freeze or resume jobs, and return the remaining ones."""
    with open_queue(context) as queue:
        numbers = {id.number for id in _list_pending(queue, ids)}
        attended = {number for number in numbers if queue.dispatcher_info(queue.inventories.find_owner(number))}
        awaited = {id for id in ids if id.number in attended}
        deadline = time.monotonic() + _DISPATCHER_TIMEOUT
        while _list_pending(queue, awaited) and time.monotonic() < deadline:
            time.sleep(_POLL_INTERVAL)
        return _list_pending(queue, awaited)


def _report_stops(context: CliContext, ids: Set[JobId]) -> int:
    """Name the cancelled or held jobs whose processes may still run, and return the exit status."""
    with open_queue(context) as queue:
        warned = _warn_of_survivors(queue, ids)
        running = sorted(_list_pending(queue, ids) - warned)
    if running:
        output.note(f"not stopped yet: {_format_ids(running)}; see gridtui job list {running[0].number}")
    return exits.FAILED if warned else exits.OK


def _list_pending(queue: Queue, ids: Set[JobId]) -> set[JobId]:
    """Return those of the jobs whose nodes have not yet obeyed a cancel, hold or release. Schedulers are asked only by a dispatcher."""

    def is_pending(placed: PlacedAttempt) -> bool:
        if is_scheduler(placed.attempt.engine) or placed.attempt.ended is not None:
            return False
        if placed.state is JobState.FROZEN:
            return placed.cancelled or not placed.held
        is_running = placed.state in (JobState.STARTING, JobState.RUNNING)
        return is_running and (placed.cancelled or placed.held)

    pending = (placed.attempt.key.id for placed in queue.placed() if is_pending(placed))
    return {id for id in pending if is_among(id, ids)}


def _warn_of_survivors(queue: Queue, ids: Set[JobId]) -> set[JobId]:
    """Warn of the processes of these jobs that a node could not stop, and return the jobs that had some."""
    warned = set()
    for number in sorted({id.number for id in ids}):
        for attempt in queue.results.list_with_survivors(number):
            if is_among(attempt.key.id, ids):
                warned.add(attempt.key.id)
                output.warning(clean(f"job {attempt.key.id}: {attempt.why.removeprefix('cancelled; ')}", 1000))
    return warned


def _format_ids(ids: Sequence[JobId]) -> str:
    """Format ids as `41 jobs (12 13.1-40)`."""
    return f"{len(ids)} job{'' if len(ids) == 1 else 's'} ({format_ids(ids, _MAX_IDS_LENGTH)})"


@subcommand("cancel", changes=True)
@_job_options
def cancel_command(context: CliContext, **options: Any) -> int:
    """Cancel jobs. Running jobs get SIGTERM, then SIGKILL after `jobs.grace` (default: 10 seconds). Their outputs are still fetched.

    ID is 12 for a whole submission, 12.7 for an array element, or a range such as 12.1-10 or 12-15.
    """
    return _apply_change(
        context, _Request.CANCEL, "cancelled", lambda queue, ids: queue.requests.cancel(ids), **options
    )


@subcommand("retry", changes=True)
@as_json
@click.argument("words", nargs=-1, required=True, metavar="ID...")
def retry_command(context: CliContext, words: Sequence[str], as_json: bool) -> int:
    """Retry failed, lost or cancelled jobs and reset their retry count. Array elements that succeeded do not run again."""

    def retry(queue: Queue, ids: Sequence[JobId]) -> Sequence[JobId]:
        pending = [key.id for key in queue.requests.list_cancels() if is_among(key.id, ids)]
        if pending:
            output.warning(
                f"still being cancelled: {_format_ids(pending)}; fix: gridtui job wait {pending[0].number}, then retry"
            )
        retried = queue.requests.retry(ids)
        _warn_of_survivors(queue, set(retried))
        if any(queue.spec(number).snapshot for number in {id.number for id in retried}):
            output.note("a retry uses the same files as before; to send your edits, submit the job again")
        foreign = formats.ForeignJobs(context, queue)
        for number in sorted({id.number for id in retried}):
            text = foreign.describe(number)
            if text:
                output.note(f"job {number}: {text}")
        return retried

    return _apply_change(context, _Request.RETRY, "queued", retry, words, as_json)


@subcommand("hold", changes=True)
@_job_options
def hold_command(context: CliContext, **options: Any) -> int:
    """Hold jobs until they are released. Running jobs are frozen and keep their memory."""

    def hold(queue: Queue, ids: Sequence[JobId]) -> Sequence[JobId]:
        if not formats.list_busy_engines(queue):
            return queue.requests.hold(ids)  # works without a readable inventory
        with contextlib.closing(context.fleet().jobs) as jobs:
            return jobs.hold(ids)

    return _apply_change(context, _Request.HOLD, "held", hold, **options)


@subcommand("release", changes=True)
@_job_options
def release_command(context: CliContext, **options: Any) -> int:
    """Release held jobs, so that they start or resume."""
    return _apply_change(
        context, _Request.RELEASE, "released", lambda queue, ids: queue.requests.release(ids), **options
    )


@subcommand("priority", changes=True)
@click.option(
    "--to",
    "priority",
    type=click.IntRange(-1000, 1000),
    required=True,
    metavar="N",
    help="Set this priority, from -1000 to 1000.",
)
@_job_options
def priority_command(context: CliContext, priority: int, **options: Any) -> int:
    """Change the priority of submissions. Among your own jobs, higher priorities start first. An array has one priority."""

    def prioritise(queue: Queue, ids: Sequence[JobId]) -> Sequence[JobId]:
        return queue.requests.prioritise(ids, priority)

    return _apply_change(context, _Request.PRIORITY, f"priority set to {priority}", prioritise, **options)
