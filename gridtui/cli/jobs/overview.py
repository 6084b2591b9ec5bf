"""`gridtui job list`: one line per submission, or per job.

A submission holds one job, or an array whose elements are jobs. A dispatcher is the process that starts queued jobs.
A submission that is handed over needs none: its jobs are sent to the nodes, which start them by themselves.

A job id has the `number` of its submission and, for an element of an array, an `index`. A submission's `counts` has the
number of its jobs in each state, and its `group` says whether it is waiting, running or has ended. `why` is the stored
reason for a state.
"""

from __future__ import annotations

import fnmatch
import time
from collections.abc import Sequence

import click

from ...errors import UsageError
from ...jobs.model import ENDED, Job, JobId, JobState, SubmissionStage
from ...jobs.queue import JobUsage, Queue, SubmissionProgress
from ...jobs.queue.model import unknown_job_error
from ...jobs.shells import find_detached_end
from ...jobs.spec.arrays import parse_ids
from ...jobs.summaries import format_counts, format_engine, format_place, overall_state
from .. import exits, output
from ..base import CliContext, as_json, subcommand
from . import formats, open_queue, visits
from .formats import join_nonempty

RECENT = 20
"""Ended submissions that are listed by default."""
_PAGE = 100
"""Submissions per query."""


@subcommand("list")
@click.option("-a", "--all", "everything", is_flag=True, help="List all ended jobs, not only the last 20.")
@click.option("-e", "--elements", is_flag=True, help="List each array element on its own line.")
@click.option("--state", "states", metavar="STATE,...", help="Filter by state; implies --all.")
@click.option("--name", metavar="PATTERN", help="Filter by name, such as `frames*`.")
@click.option("--label", metavar="KEY[=VALUE]", help="Filter by label; implies --elements.")
@click.option("--node", metavar="NODE", help="Filter by current or last node; implies --elements.")
@as_json
@click.argument("words", nargs=-1, metavar="[ID...]")
def list_command(
    context: CliContext,
    everything: bool,
    elements: bool,
    states: str | None,
    name: str | None,
    label: str | None,
    node: str | None,
    as_json: bool,
    words: Sequence[str],
) -> int:
    """List jobs, one line per submission. ID is 12, 12.7 for an array element, or a range such as 12.1-10 or 12-15."""
    wanted_states = _parse_states(states)
    ids = parse_ids(words)
    is_current = visits.refresh_states(context, ids)  # on a terminal, this asks the nodes

    with open_queue(context) as queue:
        if not is_current:
            formats.note_if_outdated(queue)
        reasons = _Reasons(queue, formats.ForeignJobs(context, queue))
        numbers = [id.number for id in ids]
        submissions = _select_submissions(queue, numbers, everything=everything or bool(wanted_states), name=name)

        names_elements = any(id.index is not None for id in ids)
        lists_each_job = as_json or elements or node or label or names_elements
        if not lists_each_job:
            _print_submissions(queue, submissions, wanted_states, reasons)
            return exits.OK

        jobs = _select_jobs(queue, submissions, wanted_states, node or "")
        jobs = [job for job in _keep_named(jobs, ids) if _has_label(job, label)]
        if as_json:
            _print_json(queue, jobs, submissions)
        else:
            _print_table([_format_job_row(job, reasons) for job in jobs])
    return exits.OK


def _parse_states(text: str | None) -> tuple[JobState, ...]:
    """Parse the value of --state, such as `failed,lost`. Raises UsageError."""
    import difflib

    known = list(JobState)
    states = []
    for part in (text or "").split(","):
        word = part.strip().lower()
        if not word:
            continue
        if word not in known:
            similar = difflib.get_close_matches(word, known, n=1)
            hint = f"did you mean {similar[0]}?" if similar else "choose from " + ", ".join(known)
            raise UsageError(f"unknown job state `{word}`", hint=hint)
        states.append(JobState(word))
    return tuple(states)


def _split_into_pages(numbers: Sequence[int]) -> list[Sequence[int]]:
    """Split submission numbers into groups that are small enough for one query."""
    return [numbers[start : start + _PAGE] for start in range(0, len(numbers), _PAGE)]


def _select_submissions(
    queue: Queue, numbers: Sequence[int], everything: bool, name: str | None
) -> list[SubmissionProgress]:
    """Return the submissions to list, the ended ones first. Raises UsageError for an unknown number.

    These are the ones with `numbers`, if there are any. Otherwise they are all with `everything`, and by default the
    active and the recently ended ones. `name` is a pattern that filters the result.
    """
    if numbers:
        submissions = []
        for page in _split_into_pages(numbers):
            submissions += queue.progress(numbers=page)
        missing = set(numbers) - {submission.number for submission in submissions}
        if missing:
            raise unknown_job_error(min(missing))
    elif everything:
        submissions = queue.progress()
    else:
        submissions = [*queue.active_submissions(), *queue.progress(group=SubmissionStage.ENDED, limit=RECENT)]

    if name:
        submissions = [submission for submission in submissions if fnmatch.fnmatchcase(submission.name, name)]

    def rank(submission: SubmissionProgress) -> tuple[bool, int]:
        is_active = submission.group is not SubmissionStage.ENDED
        return is_active, submission.number

    unique = {submission.number: submission for submission in submissions}
    return sorted(unique.values(), key=rank)


def _select_jobs(
    queue: Queue, submissions: Sequence[SubmissionProgress], states: Sequence[JobState], node: str
) -> list[Job]:
    """Return the jobs of these submissions, in the same order. `states` and `node` filter them, unless empty."""
    numbers = [submission.number for submission in submissions]
    jobs = []
    for page in _split_into_pages(numbers):
        jobs += queue.jobs(numbers=page, states=states, node=node)

    positions = {number: position for position, number in enumerate(numbers)}
    return sorted(jobs, key=lambda job: positions[job.id.number])


def _keep_named(jobs: Sequence[Job], ids: Sequence[JobId]) -> list[Job]:
    """Drop the array elements that the user has not asked for.

    For example, with the ids `12.7` and `13`, keep only element 7 of submission 12, but all jobs of submission 13.
    """
    named_whole = {id.number for id in ids if id.index is None}
    named_in_part = {id.number for id in ids} - named_whole
    return [job for job in jobs if job.id.number not in named_in_part or job.id in ids]


def _has_label(job: Job, label: str | None) -> bool:
    """Whether a job passes the filter --label, which is `KEY`, `KEY=VALUE`, or None if it is not given."""
    if label is None:
        return True
    key, equals_sign, value = label.partition("=")
    if equals_sign:
        return job.labels.get(key) == value
    return key in job.labels


class _Reasons:
    """Fills the column WHY: it explains the states of jobs and arrays."""

    def __init__(self, queue: Queue, foreign: formats.ForeignJobs) -> None:
        self._queue = queue
        self._inventories_with_dispatcher = {
            inventory for inventory in queue.inventories.list_active() if queue.dispatcher_info(inventory)
        }
        self._foreign = foreign
        self._handovers = queue.handovers.read()
        """The submissions that are handed over, by number. `unsent` says why jobs of one are not on a node yet."""
        self._being_cancelled = {key.id for key in queue.requests.list_cancels()}

    def describe(self, job: Job) -> str:
        """Explain a job's state, and how to continue it if it belongs to another inventory."""
        advice = "" if job.state in ENDED else self._foreign.describe(job.id.number)
        return join_nonempty(self._describe_job_state(job), advice)

    def describe_array(self, submission: SubmissionProgress) -> str:
        """Like `describe`, for a whole array."""
        advice = "" if submission.group is SubmissionStage.ENDED else self._foreign.describe(submission.number)
        return join_nonempty(self._describe_array_state(submission), advice)

    def _has_dispatcher(self, number: int) -> bool:
        return self._queue.inventories.find_owner(number) in self._inventories_with_dispatcher

    def _describe_job_state(self, job: Job) -> str:
        """Return the reason for a job's state.

        If a queued job has no stored reason and no dispatcher is running for it, say why nothing starts it.
        """
        if job.id in self._being_cancelled:
            return join_nonempty("being cancelled", job.why)
        detached_end = find_detached_end(self._queue, job)
        if detached_end is not None:
            return join_nonempty(formats.format_detached(job, detached_end), job.why)
        reason = formats.format_reason(job)
        if reason or job.state is not JobState.QUEUED or self._has_dispatcher(job.id.number):
            return reason

        handover = self._handovers.get(job.id.number)
        if handover and handover.unsent:
            return f"not handed over: {handover.unsent}"
        return "no dispatcher"

    def _describe_array_state(self, submission: SubmissionProgress) -> str:
        """Say how many elements are being cancelled or were not handed over, or else why the queued ones wait."""
        number = submission.number
        being_cancelled = sum(id.number == number for id in self._being_cancelled)
        if being_cancelled:
            return join_nonempty(f"{being_cancelled:,} being cancelled", submission.why)

        queued = submission.counts.get(JobState.QUEUED, 0)
        handover = self._handovers.get(number)
        if handover:
            # If only some of the queued elements have reached a node, the others need a dispatcher to send them.
            on_no_node = self._queue.count_waiting(number)
            is_partly_sent = 0 < on_no_node < queued
            if is_partly_sent and not self._has_dispatcher(number):
                reason = handover.unsent or "not ready to start yet"
                return f"{on_no_node:,} not handed over: {reason}"

        if submission.why or not queued:
            return submission.why
        # The submission has no reason, but a single element may have one, as when it waits for a retry.
        examples = self._queue.jobs(numbers=[number], states=[JobState.QUEUED], limit=1)
        return self._describe_job_state(examples[0]) if examples else ""


def _print_submissions(
    queue: Queue, submissions: Sequence[SubmissionProgress], states: Sequence[JobState], reasons: _Reasons
) -> None:
    """Print one row for each submission. If `states` are given, only for those with a job in one of them."""

    def has_wanted_state(submission: SubmissionProgress) -> bool:
        return any(submission.counts.get(state) for state in states)

    if states:
        submissions = [submission for submission in submissions if has_wanted_state(submission)]
    singles = [submission for submission in submissions if not submission.array]
    single_rows = {
        job.id.number: _format_job_row(job, reasons) for job in _select_jobs(queue, singles, states=(), node="")
    }

    rows = []
    for submission in submissions:
        if submission.number in single_rows:
            rows.append(single_rows[submission.number])
        else:
            rows.append(_format_array_row(queue, submission, reasons))
    _print_table(rows)


def _format_job_row(job: Job, reasons: _Reasons) -> tuple[str, ...]:
    """Return the table's row for one job."""
    why = [job.item, reasons.describe(job)]  # the item is the job's line of --each
    return (
        str(job.id),
        job.name,
        job.user,
        job.state,
        "",  # DONE is for arrays
        format_place(job),
        format_engine(job) or job.engine,
        formats.format_run_time(job.started, job.ended, time.time(), over=job.state in ENDED),
        ": ".join(part for part in why if part),
    )


def _format_array_row(queue: Queue, submission: SubmissionProgress, reasons: _Reasons) -> tuple[str, ...]:
    """Return the table's row for a whole array."""
    ended = formats.count_ended(submission.counts)
    state = overall_state(submission.counts)
    reason = reasons.describe_array(submission)
    has_mixed_states = len(submission.counts) > 1
    counts = format_counts(submission.counts) if has_mixed_states else ""
    examples = queue.jobs(numbers=[submission.number], states=[state], limit=1)  # one element, to name the engine
    return (
        str(submission.number),
        submission.name,
        submission.user,
        state,
        f"{ended}/{submission.jobs}",
        "",  # NODE is for single jobs
        examples[0].engine if examples else "",
        formats.format_submission_time(submission, time.time()),
        join_nonempty(counts, reason),
    )


def _print_table(rows: Sequence[tuple[str, ...]]) -> None:
    if not rows:
        output.note("no jobs")
        return
    titles = ("JOB", "NAME", "USER", "STATE", "DONE", "NODE", "ENGINE", "TIME", "WHY")
    right_aligned = (titles.index("DONE"),)
    formats.print_table(titles, rows, right=right_aligned)


def _print_json(queue: Queue, jobs: Sequence[Job], submissions: Sequence[SubmissionProgress]) -> None:
    numbers = sorted({job.id.number for job in jobs})
    usage: dict[JobId, JobUsage] = {}
    for page in _split_into_pages(numbers):
        usage.update(queue.usage.job_usage(page))

    def encode(job: Job) -> dict[str, object]:
        document = formats.job_document(job, usage.get(job.id, JobUsage()))
        return document | {"detached_until": find_detached_end(queue, job)}

    body = {
        "schema": 1,
        "time": time.time(),
        "jobs": [encode(job) for job in jobs],
        "submissions": [formats.submission_document(submission) for submission in submissions],
    }
    output.document(body, ascii_only=True)
