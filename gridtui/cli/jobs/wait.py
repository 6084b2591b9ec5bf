"""`gridtui job wait`, also used by `job submit --wait`: progress and the summary."""

from __future__ import annotations

import asyncio
import sys
import time
from collections import Counter
from collections.abc import Collection, Sequence
from typing import TYPE_CHECKING

import click

from ...errors import EngineError, SshError
from ...jobs.model import ENDED, Attempt, Job, JobId, JobState, SubmissionStage
from ...jobs.spec.arrays import format_ids, parse_ids
from ...jobs.summaries import format_counts, overall_state
from ...model import clean, duration
from .. import exits, output
from ..base import CliContext, as_json, run, subcommand
from ..interrupts import InterruptHandler, pause_dispatcher_on_suspend
from ..progress import ProgressBoard, ProgressRow, format_bar
from . import choose_fleet, formats
from .fetch import describe_remaining_files, format_fetch_hint
from .live import LivePrinter, follow_job, report_retries

if TYPE_CHECKING:
    from ...fleet.core import FleetCore
    from ...jobs.queue import SubmissionProgress

_BLOCKED_DELAY = 5.0
"""Seconds before reporting, without a terminal, why no job starts. Early reasons disappear once the nodes are probed."""
_MAX_FAILURES = 10
"""Distinct failures listed in the summary."""
_MAX_RECENT = 1000


@subcommand("wait", short_help="Wait for jobs to finish.")
@as_json
@click.argument("words", nargs=-1, metavar="[ID...]")
def wait_command(context: CliContext, as_json: bool, words: Sequence[str]) -> int:
    """Wait for jobs to finish. Without ID, wait for all jobs, including held ones.

    Dispatches jobs while no other dispatcher is running. Ctrl-C stops waiting; the jobs keep running.

    Exit status: 0 all succeeded, 1 any did not, 2 usage error, 130 interrupted.
    """
    ids = parse_ids(words)
    return run(wait_for_jobs(choose_fleet(context, ids), ids, as_json=as_json, claims=bool(context.sources)))


async def wait_for_jobs(
    fleet: FleetCore, ids: Sequence[JobId], *, as_json: bool = False, is_live: bool = False, claims: bool = False
) -> int:
    """Wait for jobs, show progress and the summary, and return the exit status. `is_live` also shows the first job's output.

    With `claims`, the user has named the inventory, which therefore gets those of the jobs that have none.
    """
    board = JobWaitBoard()
    resume = " ".join(["gridtui job wait", *map(str, ids)]) if len(ids) <= 5 else "gridtui job wait"
    message = f"running jobs continue, and queued ones start only if handed over; resume with `{resume}`"
    interrupts = InterruptHandler(message, board.clear)
    stop = interrupts.stop
    pause_dispatcher_on_suspend(fleet.job_system.dispatching)

    printer = LivePrinter(sys.stderr)

    def note(text: str) -> None:
        printer.end_line()
        board.note(text)

    async def report() -> None:
        try:
            if is_live:
                await follow_job(fleet.jobs, ids[0], (printer, printer), note)
                return
        except (SshError, EngineError) as error:
            note(f"cannot show the output: {output.format_error(error)}")
            return
        await has_begun.wait()
        await report_retries(fleet.jobs, awaited, note)

    awaited = list(ids)
    has_begun = asyncio.Event()

    def on_progress(submissions: Sequence[SubmissionProgress]) -> None:
        if not awaited:  # the jobs of other inventories are not among them
            awaited.extend(JobId(submission.number) for submission in submissions)
        has_begun.set()
        board.on_progress(submissions)

    async def wait() -> Sequence[Job]:
        if claims and ids:
            await fleet.job_system.ownership.claim_earlier({id.number for id in ids})
        return await fleet.jobs.wait(ids, on_progress, stop)

    fleet.jobs.on_warning = note
    task = asyncio.create_task(wait())
    drawing = asyncio.create_task(board.tick())
    reporting = asyncio.create_task(report())
    interrupts.cancel_on_repeat(task)
    try:
        jobs = await task
        if is_live and not stop.count:
            await reporting
        leftovers = fleet.jobs.leftovers([job.id for job in jobs])
        repeats = fleet.job_system.waiter.describe_repeats(jobs)
        recent = () if ids else fleet.jobs.progress(group=SubmissionStage.ENDED, limit=_MAX_RECENT)
    except asyncio.CancelledError:
        if not stop.count:
            raise
        return interrupts.status
    finally:
        drawing.cancel()
        reporting.cancel()
        await asyncio.gather(reporting, return_exceptions=True)
        printer.end_line()
        board.clear()
        await fleet.close()
    if as_json:
        unfetched = [describe_remaining_files(attempt) for attempt in leftovers if attempt.kept]
        document = {"schema": 1, "jobs": [formats.job_document(job) for job in jobs], "kept": unfetched}
        output.document(document, ascii_only=True)
    print_summary(jobs)
    if repeats:
        output.note(repeats)
    _print_earlier(recent, {job.id.number for job in jobs})
    print_leftovers(jobs, leftovers)
    if stop.count and any(job.state not in ENDED for job in jobs):
        return interrupts.status
    return exits.OK if all(job.state is JobState.SUCCEEDED for job in jobs) else exits.FAILED


def print_summary(jobs: Sequence[Job]) -> None:
    """Print the totals, the time from the first submission to the last end, and the grouped failures to standard error."""
    now = time.time()
    seconds = max(job.ended or now for job in jobs) - min(job.submitted for job in jobs) if jobs else 0.0
    counts = Counter(job.state for job in jobs)
    total = f"{len(jobs):,} job{'' if len(jobs) == 1 else 's'}"
    output.note(f"{total} in {duration(seconds)}: {format_counts(counts) or 'nothing to wait for'}")
    print_failures(jobs)


def _print_earlier(recent: Sequence[SubmissionProgress], awaited: Collection[int]) -> None:
    """Another command may have fetched what the user waits for. So sum up the day before the latest end."""
    counts = Counter[JobState]()
    failed = []
    for submission in recent:
        if submission.number not in awaited and (recent[0].ended or 0) - (submission.ended or 0) < 86400:
            counts.update(submission.counts)
            if submission.counts.get(JobState.FAILED) or submission.counts.get(JobState.LOST):
                failed.append(JobId(submission.number))
    if failed or (counts and not awaited):
        output.note(f"ended earlier: {format_counts(counts)}; see gridtui job list {format_ids(failed)}".strip())


def print_failures(jobs: Sequence[Job], prefix: str = "") -> None:
    groups: dict[tuple[JobState, str], list[Job]] = {}
    for job in jobs:
        if job.state in ENDED and job.state is not JobState.SUCCEEDED:
            groups.setdefault((job.state, formats.format_reason(job)), []).append(job)
    by_size = sorted(groups.items(), key=lambda item: len(item[1]))
    for (state, reason), same in by_size[-_MAX_FAILURES:]:
        text = clean(
            f"{prefix}{state}: {format_ids(job.id for job in same)}{_format_nodes(same)}{f': {reason}' if reason not in ('', state) else ''}"
        )
        output.note(output.styled(text, "yellow" if state is JobState.CANCELLED else "red", sys.stderr))
    if any(state is JobState.FAILED for state, _ in groups):
        first = next(job for (state, _), same in groups.items() if state is JobState.FAILED for job in same)
        output.note(f"show the output: gridtui job logs {first.id}")


def print_leftovers(jobs: Sequence[Job], leftovers: Sequence[Attempt]) -> None:
    """Report output problems of successful jobs, and files that were not fetched."""
    succeeded = {(job.id, job.attempt) for job in jobs if job.state is JobState.SUCCEEDED}
    notes: dict[str, list[JobId]] = {}
    for attempt in leftovers:
        if attempt.why and (attempt.key.id, attempt.key.attempt) in succeeded:
            notes.setdefault(attempt.why, []).append(attempt.key.id)
    for text, ids in list(notes.items())[:_MAX_FAILURES]:
        output.note(f"{format_ids(ids)}: {clean(text)}")
    more = sum(map(len, list(notes.values())[_MAX_FAILURES:]))
    if more:
        output.note(f"and {more:,} more jobs: gridtui job show ID")
    line = format_fetch_hint((attempt.key.id, attempt.kept) for attempt in leftovers)
    if line:
        output.note(line)


def _format_nodes(jobs: Sequence[Job]) -> str:
    nodes = sorted({job.node for job in jobs if job.node})
    return f" on {nodes[0]}" if len(nodes) == 1 else f" on {len(nodes)} nodes" if nodes else ""


class JobWaitBoard(ProgressBoard):
    """Shows one row per submission on a terminal. Otherwise it only reports, once, why no job starts."""

    def __init__(self) -> None:
        super().__init__()
        self._submissions: Sequence[SubmissionProgress] = ()

    def on_progress(self, submissions: Sequence[SubmissionProgress]) -> None:
        self._submissions = submissions

    async def tick(self) -> None:
        await super().tick()  # returns only without a terminal
        await asyncio.sleep(_BLOCKED_DELAY)
        while True:
            blocked = [submission for submission in self._submissions if formats.wait_reason(submission)]
            if blocked and not any(submission.group is SubmissionStage.RUNNING for submission in self._submissions):
                more = f" (and {len(blocked) - 1} more)" if len(blocked) > 1 else ""
                self.note(clean(f"{_format_title(blocked[0])} waits: {formats.wait_reason(blocked[0])}{more}"))
                return
            await asyncio.sleep(0.2)

    def build_rows(self) -> list[ProgressRow]:
        active = [submission for submission in self._submissions if submission.group is not SubmissionStage.ENDED]
        return [
            ProgressRow(_format_title(submission), _format_progress(submission))
            for submission in active or self._submissions
        ]


def _format_progress(submission: SubmissionProgress) -> str:
    state = overall_state(submission.counts)
    if not submission.array:
        text = formats.format_submission_time(submission, time.time())
        if not text and state is JobState.QUEUED:
            text = formats.wait_reason(submission) or f"see gridtui job explain {submission.number}"
        elif submission.why:  # an engine holds the job, has requeued it or is unavailable
            text = f"{text}, {submission.why}".removeprefix(", ")
        return f"{state}, {text}" if text else state
    done = formats.count_ended(submission.counts)
    rest: dict[JobState, int] = {
        state: count for state, count in submission.counts.items() if state is not JobState.SUCCEEDED
    }
    text = formats.wait_reason(submission)
    reason = f", {text}" if text else ""
    return f"{format_bar(done / max(1, submission.jobs))}  {done:,}/{submission.jobs:,}  {format_counts(rest)}{reason}"


def _format_title(submission: SubmissionProgress) -> str:
    return clean(f"{submission.number} {submission.name}".strip(), 40)
