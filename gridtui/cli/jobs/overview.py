"""`gridtui job list`: one line per submission, or per job."""

from __future__ import annotations

import fnmatch
import time
from collections.abc import Sequence

import click

from ...errors import UsageError
from ...jobs.model import ENDED, Job, JobState, SubmissionStage
from ...jobs.queue import JobUsage, Queue, SubmissionProgress
from ...jobs.queue.model import unknown_job_error
from ...jobs.spec.arrays import parse_ids
from ...jobs.summaries import format_counts, format_engine, format_place, overall_state
from .. import exits, output
from ..base import CliContext, as_json, subcommand
from . import formats, open_queue, visits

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
    wanted = _parse_states(states)
    ids = parse_ids(words)
    is_current = visits.refresh_states(context, ids)
    with open_queue(context) as queue:
        if not is_current:
            formats.note_if_outdated(queue)
        reasons = _Reasons(queue, formats.ForeignJobs(context, queue))
        submissions = _select_submissions(queue, [id.number for id in ids], everything or bool(wanted), name)
        if as_json or elements or node or label or any(id.index is not None for id in ids):
            jobs = _select_jobs(queue, submissions, wanted, node or "")
            elements_of = {id.number for id in ids if id.index is not None} - {
                id.number for id in ids if id.index is None
            }
            jobs = [
                job for job in jobs if (job.id.number not in elements_of or job.id in ids) and _has_label(job, label)
            ]
            if as_json:
                _print_json(queue, jobs, submissions)
            else:
                _print_table([_job_row(job, reasons) for job in jobs])
            return exits.OK
        if wanted:
            submissions = [
                submission for submission in submissions if any(submission.counts.get(state) for state in wanted)
            ]
        singles = _select_jobs(queue, [submission for submission in submissions if not submission.array], (), "")
        rows = {job.id.number: _job_row(job, reasons) for job in singles}
        _print_table(
            [rows.get(submission.number) or _array_row(queue, submission, reasons) for submission in submissions]
        )
    return exits.OK


def _parse_states(text: str | None) -> tuple[JobState, ...]:
    import difflib

    states = []
    for word in (text or "").split(","):
        word = word.strip().lower()
        if not word:
            continue
        if word not in [*JobState]:
            near = difflib.get_close_matches(word, [*JobState], 1)
            hint = f"did you mean {near[0]}?" if near else f"choose from {', '.join(JobState)}"
            raise UsageError(f"unknown job state `{word}`", hint=hint)
        states.append(JobState(word))
    return tuple(states)


def _pages(numbers: Sequence[int]) -> list[Sequence[int]]:
    return [numbers[at : at + _PAGE] for at in range(0, len(numbers), _PAGE)]


def _select_submissions(
    queue: Queue, numbers: Sequence[int], everything: bool, name: str | None
) -> list[SubmissionProgress]:
    """Select the submissions to list, ended ones first. Raises UsageError for an unknown number."""
    if numbers:
        submissions = [submission for page in _pages(numbers) for submission in queue.progress(numbers=page)]
        missing = set(numbers) - {submission.number for submission in submissions}
        if missing:
            raise unknown_job_error(min(missing))
    elif everything:
        submissions = queue.progress()
    else:
        submissions = [*queue.active_submissions(), *queue.progress(group=SubmissionStage.ENDED, limit=RECENT)]
    if name:
        submissions = [submission for submission in submissions if fnmatch.fnmatchcase(submission.name, name)]
    unique = {submission.number: submission for submission in submissions}
    return sorted(
        unique.values(), key=lambda submission: (submission.group is not SubmissionStage.ENDED, submission.number)
    )


def _select_jobs(
    queue: Queue, submissions: Sequence[SubmissionProgress], states: Sequence[JobState], node: str
) -> list[Job]:
    """Return the jobs in the order of their submissions."""
    numbers = [submission.number for submission in submissions]
    positions = {number: at for at, number in enumerate(numbers)}
    jobs = [job for page in _pages(numbers) for job in queue.jobs(numbers=page, states=states, node=node)]
    return sorted(jobs, key=lambda job: positions[job.id.number])


def _has_label(job: Job, label: str | None) -> bool:
    if label is None:
        return True
    key, equals, value = label.partition("=")
    return key in job.labels and (not equals or job.labels[key] == value)


class _Reasons:
    """Fills the column WHY."""

    def __init__(self, queue: Queue, foreign: formats.ForeignJobs) -> None:
        self._inventories = queue.inventories
        self._attended = {
            inventory for inventory in queue.inventories.list_active() if queue.dispatcher_info(inventory)
        }
        self._foreign = foreign
        self._handed = queue.handovers.read()
        self._cancelled = {key.id for key in queue.requests.list_cancels()}

    def _has_dispatcher(self, number: int) -> bool:
        return self._inventories.find_owner(number) in self._attended

    def describe(self, job: Job) -> str:
        foreign = "" if job.state in ENDED else self._foreign.describe(job.id.number)
        return "; ".join(filter(None, (self._describe_state(job), foreign)))

    def describe_array(self, queue: Queue, submission: SubmissionProgress) -> str:
        foreign = "" if submission.group is SubmissionStage.ENDED else self._foreign.describe(submission.number)
        return "; ".join(filter(None, (self._describe_states(queue, submission), foreign)))

    def _describe_state(self, job: Job) -> str:
        if job.id in self._cancelled:
            return "; ".join(filter(None, ("being cancelled", job.why)))
        reason = formats.format_reason(job)
        if reason or job.state is not JobState.QUEUED or self._has_dispatcher(job.id.number):
            return reason
        handed = self._handed.get(job.id.number)
        return f"not handed over: {handed.unsent}" if handed and handed.unsent else "no dispatcher"

    def _describe_states(self, queue: Queue, submission: SubmissionProgress) -> str:
        count = sum(id.number == submission.number for id in self._cancelled)
        if count:
            return "; ".join(filter(None, (f"{count:,} being cancelled", submission.why)))
        queued = submission.counts.get(JobState.QUEUED, 0)
        handed = self._handed.get(submission.number)
        count = queue.count_waiting(submission.number) if handed else 0
        if handed and 0 < count < queued and not self._has_dispatcher(submission.number):
            return f"{count:,} not handed over: {handed.unsent or 'not ready to start yet'}"
        if submission.why or not queued:
            return submission.why
        # Ready jobs share the submission's reason; a job that waits for a retry has its own.
        return "".join(
            map(self._describe_state, queue.jobs(numbers=[submission.number], states=[JobState.QUEUED], limit=1))
        )


def _job_row(job: Job, reasons: _Reasons) -> tuple[str, ...]:
    ended = job.state in ENDED
    reason = reasons.describe(job)
    return (
        str(job.id),
        job.name,
        job.user,
        job.state,
        "",
        format_place(job),
        format_engine(job) or job.engine,
        formats.format_run_time(job.started, job.ended, time.time(), over=ended),
        ": ".join(part for part in (job.item, reason) if part),
    )


def _array_row(queue: Queue, submission: SubmissionProgress, reasons: _Reasons) -> tuple[str, ...]:
    done = formats.count_ended(submission.counts)
    jobs = submission.jobs
    state = overall_state(submission.counts)
    reason = reasons.describe_array(queue, submission)
    text = "; ".join(
        part for part in (format_counts(submission.counts) if len(submission.counts) > 1 else "", reason) if part
    )
    return (
        str(submission.number),
        submission.name,
        submission.user,
        state,
        f"{done}/{jobs}",
        "",
        "".join(job.engine for job in queue.jobs(numbers=[submission.number], states=[state], limit=1)),
        formats.format_submission_time(submission, time.time()),
        text,
    )


def _print_table(rows: Sequence[tuple[str, ...]]) -> None:
    if not rows:
        output.note("no jobs")
        return
    formats.print_table(("JOB", "NAME", "USER", "STATE", "DONE", "NODE", "ENGINE", "TIME", "WHY"), rows, (4,))


def _print_json(queue: Queue, jobs: Sequence[Job], submissions: Sequence[SubmissionProgress]) -> None:
    numbers = sorted({job.id.number for job in jobs})
    usage = {id: used for page in _pages(numbers) for id, used in queue.usage.job_usage(page).items()}
    output.document(
        {
            "schema": 1,
            "time": time.time(),
            "jobs": [formats.job_document(job, usage.get(job.id, JobUsage())) for job in jobs],
            "submissions": [formats.submission_document(submission) for submission in submissions],
        },
        ascii_only=True,
    )
