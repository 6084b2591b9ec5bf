"""`gridtui job cancel|retry|hold|release|priority`. A change is stored first, and then brought to the nodes.

A dispatcher is the process that starts and watches the jobs of one inventory. Only it talks to schedulers such as
Slurm. Jobs that are handed over wait on the nodes, which start them without a dispatcher. An attempt is one run of a
job, and it is placed once it has been given to a node or a scheduler.

A job id has the `number` of its submission and, for an element of an array, an `index`. Without an index it stands for
the whole submission. A submission's owner is the inventory that it was submitted with.
"""

from __future__ import annotations

import contextlib
import os
import time
from collections.abc import Callable, Sequence, Set
from dataclasses import dataclass
from enum import Enum, auto
from functools import partial
from typing import Any

import click

from ...errors import UsageError
from ...jobs.model import ENDED, Attempt, JobId, JobState, get_streamed_stdin, is_among
from ...jobs.queue import PlacedAttempt, Queue
from ...jobs.spec.arrays import format_ids, parse_ids
from ...jobs.summaries import notable_engine
from ...model import clean
from ...model.engines import is_scheduler
from .. import exits, output
from ..base import CliContext, as_json, combine_options, run, subcommand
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


@dataclass(frozen=True, slots=True)
class _StoredChange:
    """A change that is in the queue, and what the queue knew about its jobs at that moment."""

    selected: Sequence[JobId]
    changed: Sequence[JobId]
    placed: Set[JobId]
    """Those of the changed jobs that a node or a scheduler has."""
    is_handed_over: bool
    """Whether any of the changed jobs is handed over."""
    has_dispatchers: bool
    """Whether a dispatcher runs for each of the changed jobs."""
    schedulers: str
    """The schedulers that have changed jobs, such as `htcondor and slurm`. It may be empty."""


def _apply_change(
    context: CliContext,
    request: _Request,
    label: str,
    change: _Change,
    words: Sequence[str],
    as_json: bool,
    everything: bool = False,
) -> int:
    """Change the selected jobs in the queue, say which have changed, and tell their nodes. Return the exit status.

    `change` does what `request` names. `label` begins the message, as in `cancelled: 1 job (12)`. `words` are the job
    ids on the command line, and `everything` is --all.
    """
    has_ids = bool(words)
    if has_ids == everything:  # both or neither
        raise UsageError("specify either job ids or --all", hint="`gridtui job list` lists them")
    ids = parse_ids(words)
    with open_queue(context) as queue:
        if everything:
            ids = _select_all(context, queue)
        stored = _store_change(queue, change, ids)

    if as_json:
        output.document({"schema": 1, "changed": [str(id) for id in sorted(stored.changed)]})
    elif stored.changed:
        output.note(f"{label}: {_format_ids(stored.changed)}")
    else:
        output.note("no jobs changed")
    _explain_effect(request, stored)

    status = _tell_nodes(context, request, ids)
    if request in (_Request.CANCEL, _Request.HOLD):
        _report_finished(context, stored.placed)
        stop_status = _report_stops(context, set(ids))
        status = max(status, stop_status)  # the higher status is the worse one
    return status


def _store_change(queue: Queue, change: _Change, ids: Sequence[JobId]) -> _StoredChange:
    """Change the jobs in the queue, and look up who has to learn of it."""
    changed = change(queue, ids) if ids else []
    numbers = {id.number for id in changed}
    handed_over_numbers = queue.handovers.read()
    is_handed_over = not numbers.isdisjoint(handed_over_numbers)
    owners = {queue.inventories.find_owner(number) for number in numbers}
    has_dispatchers = all(queue.dispatcher_info(owner) for owner in owners)

    attempts = [placed.attempt for placed in queue.placed()]
    return _StoredChange(
        selected=ids,
        changed=changed,
        placed=set(changed) & {attempt.key.id for attempt in attempts},
        is_handed_over=is_handed_over,
        has_dispatchers=has_dispatchers,
        schedulers=_name_schedulers(attempts, changed),
    )


def _name_schedulers(attempts: Sequence[Attempt], ids: Sequence[JobId]) -> str:
    """Return the schedulers that have attempts of these jobs, such as `htcondor and slurm`, or ""."""
    scheduler_by_id = {attempt.key.id: notable_engine(attempt.engine) for attempt in attempts}  # "" for `ssh`
    for id, scheduler in list(scheduler_by_id.items()):
        if scheduler:
            scheduler_by_id[JobId(id.number)] = scheduler  # an id without an index stands for a whole array

    schedulers = {scheduler_by_id[id] for id in ids if scheduler_by_id.get(id)}
    return clean(" and ".join(sorted(schedulers)))


def _explain_effect(request: _Request, stored: _StoredChange) -> None:
    """Tell the user if the change affects more than they asked for, or does not take effect at once."""
    schedulers = stored.schedulers
    if request is _Request.PRIORITY:
        names_elements = any(id.index is not None for id in stored.selected)
        if stored.changed and names_elements:
            output.note("an array has one priority, so this applies to all its elements")
        if stored.is_handed_over:
            output.note(
                "for jobs that are handed over, it applies only while `gridtui job wait` or the dashboard is open"
            )
        elif schedulers:
            output.note(f"jobs that {schedulers} already has keep their place in its queue")
    elif schedulers and not stored.has_dispatchers:
        output.note(f"no dispatcher is running to tell {schedulers}; run `gridtui job dispatch` or the dashboard")
    elif schedulers and request is not _Request.CANCEL:
        output.note(f"the dispatcher is asking {schedulers}; `gridtui job list` shows the answer")


def _tell_nodes(context: CliContext, request: _Request, ids: Sequence[JobId]) -> int:
    """Bring the stored change to the nodes, unless a running dispatcher does that in time. Return the exit status."""
    affects_processes = request in (_Request.CANCEL, _Request.HOLD, _Request.RELEASE)
    to_signal = ids if affects_processes else ()  # the jobs whose processes may have to be stopped, frozen or resumed
    # Jobs that have a dispatcher are left to it, except for the overdue ones, which it has not dealt with in time.
    overdue = _await_dispatchers(context, set(to_signal)) if to_signal else ()

    lets_jobs_start = request in (_Request.RETRY, _Request.RELEASE)
    resumed = {id.number for id in ids} if lets_jobs_start else ()
    return visits.deliver_change(context, overdue=overdue, changed=to_signal, resumed=resumed)


def _report_finished(context: CliContext, ids: Set[JobId]) -> None:
    """Name those of the jobs that had finished on their nodes before they could be stopped."""
    if not ids:
        return
    with open_queue(context) as queue:
        finished = [id for id in ids if queue.job(id).state in (JobState.SUCCEEDED, JobState.FAILED)]
    if finished:
        output.note(f"of these, {_format_ids(finished)} had already finished; the results are kept")


def _select_all(context: CliContext, queue: Queue) -> tuple[JobId, ...]:
    """Return the ids for --all: the submissions that have not ended.

    With `-i`, keep only those that the named inventory covers, which means that it has all machines of their own
    inventory. Warn of the others.
    """
    ids = sorted(JobId(submission.number) for submission in queue.active_submissions())
    if not ids or not context.sources:
        return tuple(ids)

    owners = {id: queue.inventories.find_owner(id.number) for id in ids}
    fleet = context.fleet(warn=False, explain=False)
    with contextlib.closing(fleet.job_system.queues) as queues:
        covered = {owner for owner in set(owners.values()) if queues.covers(queues.get(owner))}

    foreign = [id for id in ids if owners[id] not in covered]
    if foreign:
        output.warning(f"leaving out {_format_ids(foreign)} of another inventory; fix: give the job ids, or omit -i")
    return tuple(id for id in ids if owners[id] in covered)


def _await_dispatchers(context: CliContext, ids: Set[JobId]) -> set[JobId]:
    """Give the dispatchers of other processes a moment to cancel, freeze or resume jobs.

    Return the jobs that have a dispatcher, but whose nodes have still not obeyed.
    """
    with open_queue(context) as queue:
        numbers = {id.number for id in _list_pending(queue, ids)}
        with_dispatcher = {number for number in numbers if queue.dispatcher_info(queue.inventories.find_owner(number))}
        awaited = {id for id in ids if id.number in with_dispatcher}

        deadline = time.monotonic() + _DISPATCHER_TIMEOUT
        while _list_pending(queue, awaited) and time.monotonic() < deadline:
            time.sleep(_POLL_INTERVAL)
        return _list_pending(queue, awaited)


def _report_stops(context: CliContext, ids: Set[JobId]) -> int:
    """Name the cancelled or held jobs whose processes may still run, and return the exit status.

    It is a failure only if a node could not stop a process, not if it has not yet tried.
    """
    with open_queue(context) as queue:
        warned = _warn_of_survivors(queue, ids)
        running = sorted(_list_pending(queue, ids) - warned)
    if running:
        output.note(f"not stopped yet: {_format_ids(running)}; see gridtui job list {running[0].number}")
    return exits.FAILED if warned else exits.OK


def _list_pending(queue: Queue, ids: Set[JobId]) -> set[JobId]:
    """Return those of the jobs whose nodes have not yet obeyed a cancel, hold or release.

    The jobs of schedulers are left out, because only a dispatcher asks those.
    """

    def is_pending(placed: PlacedAttempt) -> bool:
        """Whether the job's `state` is not yet what the user has asked for, which `cancelled` and `held` say."""
        if is_scheduler(placed.attempt.engine) or placed.attempt.ended is not None:
            return False
        if placed.state is JobState.FROZEN:  # a hold has suspended its processes
            is_released = not placed.held
            return placed.cancelled or is_released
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
                reason = attempt.why.removeprefix("cancelled; ")  # what remains describes the surviving processes
                output.warning(clean(f"job {attempt.key.id}: {reason}", limit=1000))
    return warned


def _format_ids(ids: Sequence[JobId]) -> str:
    """Format ids as `41 jobs (12 13.1-40)`."""
    noun = "job" if len(ids) == 1 else "jobs"
    return f"{len(ids)} {noun} ({format_ids(ids, _MAX_IDS_LENGTH)})"


@subcommand("cancel", changes=True)
@_job_options
def cancel_command(context: CliContext, **options: Any) -> int:
    """Cancel jobs. Running jobs get SIGTERM, then SIGKILL after `jobs.grace` (default: 10 seconds). Their outputs are
    still fetched.

    ID is 12 for a whole submission, 12.7 for an array element, or a range such as 12.1-10 or 12-15.
    """

    def cancel(queue: Queue, ids: Sequence[JobId]) -> Sequence[JobId]:
        return queue.requests.cancel(ids)

    return _apply_change(context, _Request.CANCEL, "cancelled", cancel, **options)


@subcommand("retry", changes=True)
@click.option("--update", is_flag=True, help="Use the project and the inputs as they are now.")
@as_json
@click.argument("words", nargs=-1, required=True, metavar="ID...")
def retry_command(context: CliContext, update: bool, words: Sequence[str], as_json: bool) -> int:
    """Retry failed, lost or cancelled jobs and reset their retry count. Array elements that succeeded do not run
    again.

    The jobs get the same files as before. With --update, they get your edits, and `job show` says which version each
    job ran.
    """
    # Without a dispatcher, the queue does not yet know which jobs have failed.
    ids = parse_ids(words)
    visits.ask_nodes(context, ids, fetched={id.number for id in ids})
    return _apply_change(context, _Request.RETRY, "queued", partial(_retry, context, update), words, as_json)


def _retry(context: CliContext, update: bool, queue: Queue, ids: Sequence[JobId]) -> Sequence[JobId]:
    """Queue the jobs again, say what may surprise about that, and return those that were queued."""
    being_cancelled = [key.id for key in queue.requests.list_cancels() if is_among(key.id, ids)]
    if being_cancelled:
        fix = f"gridtui job wait {being_cancelled[0].number}, then retry"
        output.warning(f"still being cancelled: {_format_ids(being_cancelled)}; fix: {fix}")

    _check_stdin(queue, ids)
    unfinished = _list_unfinished(queue, ids)
    retried = _retry_with_update(queue, ids) if update else queue.requests.retry(ids)
    numbers = sorted({id.number for id in retried})
    _warn_of_survivors(queue, set(retried))
    skipped = unfinished.difference(retried, being_cancelled)
    if skipped:
        output.note(f"not retried, because not ended yet: {_format_ids(sorted(skipped))}")
    elif not retried and not being_cancelled:
        output.note("a job that has succeeded is not retried; to run it again, submit it again")

    # A job with input files has a snapshot of them, which was taken at its submission.
    if not update and any(queue.spec(number).snapshot for number in numbers):
        output.note("a retry uses the same files as before; to send your edits, use gridtui job retry --update")

    foreign = formats.ForeignJobs(context, queue)  # advises on jobs that belong to another inventory
    for number in numbers:
        outdated = queue.describe_outdated_inputs(number)
        if outdated and not update:
            output.warning(outdated)
        advice = foreign.describe(number)
        if advice:
            output.note(f"job {number}: {advice}")
    return retried


def _list_unfinished(queue: Queue, ids: Sequence[JobId]) -> set[JobId]:
    """Return the jobs that these ids name, and that have not ended."""
    selected = set(ids)
    numbers = sorted({id.number for id in ids})
    jobs = queue.jobs(numbers=numbers, states=list(set(JobState) - ENDED))
    return {job.id for job in jobs if is_among(job.id, selected)}


def _check_stdin(queue: Queue, ids: Sequence[JobId]) -> None:
    """Raise UsageError for a job that has ended without success, and whose streamed input was not saved."""
    for number in sorted({id.number for id in ids}):
        path = get_streamed_stdin(queue.spec(number))
        if not path or os.path.exists(path):
            continue
        if queue.jobs(numbers=[number], states=list(ENDED - {JobState.SUCCEEDED})):
            problem = f"cannot retry job {number}: its standard input was not saved to the end"
            raise UsageError(problem, hint="repeat your command with gridtui run --stdin")


def _retry_with_update(queue: Queue, ids: Sequence[JobId]) -> Sequence[JobId]:
    """Queue the jobs again with their files as they are now, say what stays as it was, and return the jobs."""
    from ...jobs.files.replacement import format_names
    from ...jobs.updates import ArrayResults, retry_updated

    retried, results = run(retry_updated(queue, ids))
    for number in sorted({id.number for id in retried}):
        spec = queue.spec(number)
        if spec.snapshot:
            latest = max(queue.specs.list_versions(number))
            output.note(f"job {number}: your files as they are now are version {latest}")
        elif not spec.inputs:
            output.warning(f"job {number} has no project and no inputs, so there is nothing to update")

        created, changed = results.get(number, ArrayResults())
        if created:
            names = format_names(sorted(created))
            output.note(f"job {number}: that version leaves out the results of this array: {names}")
        if changed:
            names = format_names(sorted(changed))
            output.warning(f"the jobs of {number} have changed {names}, and the retried ones start from that result")
        is_script = spec.command.startswith("#!") or "\n" in spec.command
        if is_script:
            output.warning(f"job {number} keeps its script as it was submitted; to change that too, submit it again")
    _note_earlier_attempts(queue, retried)
    return retried


def _note_earlier_attempts(queue: Queue, retried: Sequence[JobId]) -> None:
    """Say what remains of the attempts that these jobs have made before their update."""
    from ...jobs.files.replacement import format_names
    from ...jobs.updates import list_old_results, list_resuming

    if old_results := list_old_results(queue, retried):
        output.note(f"the files of the failed attempts are still in your project: {format_names(old_results)}")
    if resuming := list_resuming(queue, retried):
        output.warning(
            f"{_format_ids(resuming)} will resume from a checkpoint that an earlier version has written;"
            " if that is spoilt, submit a new job without it"
        )


@subcommand("hold", changes=True)
@_job_options
def hold_command(context: CliContext, **options: Any) -> int:
    """Hold jobs until they are released. Running jobs are frozen and keep their memory."""

    def hold(queue: Queue, ids: Sequence[JobId]) -> Sequence[JobId]:
        schedulers_with_jobs = formats.list_busy_engines(queue)
        if not schedulers_with_jobs:
            return queue.requests.hold(ids)  # works without a readable inventory
        # Not every scheduler can hold jobs. Going through the fleet checks that first.
        with contextlib.closing(context.fleet().jobs) as jobs:
            return jobs.hold(ids)

    return _apply_change(context, _Request.HOLD, "held", hold, **options)


@subcommand("release", changes=True)
@_job_options
def release_command(context: CliContext, **options: Any) -> int:
    """Release held jobs, so that they start or resume."""

    def release(queue: Queue, ids: Sequence[JobId]) -> Sequence[JobId]:
        return queue.requests.release(ids)

    return _apply_change(context, _Request.RELEASE, "released", release, **options)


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
    """Change the priority of submissions. Among your own jobs, higher priorities start first. An array has one
    priority.
    """

    def prioritise(queue: Queue, ids: Sequence[JobId]) -> Sequence[JobId]:
        return queue.requests.prioritise(ids, priority)

    return _apply_change(context, _Request.PRIORITY, f"priority set to {priority}", prioritise, **options)
