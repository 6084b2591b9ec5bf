"""`gridtui job wait`, also used by `job submit --wait`: progress and the summary.

A submission holds one job or an array of jobs. Leftovers are ended attempts that still have files on their nodes, or a
note about their outputs. An attempt is one run of a job. A dispatcher is the process that starts queued jobs; this
command acts as one while no other does.
"""

from __future__ import annotations

import asyncio
import contextlib
import os
import sys
import time
from collections import Counter
from collections.abc import AsyncIterator, Collection, Mapping, Sequence
from typing import TYPE_CHECKING

import click

from ...errors import EngineError, SshError, StateError
from ...jobs.model import ENDED, Attempt, Job, JobId, JobState, SubmissionStage
from ...jobs.spec.arrays import format_ids, parse_ids
from ...jobs.staging.model import find_fraction
from ...jobs.summaries import format_counts, overall_state
from ...model import clean, duration
from .. import exits, output
from ..base import CliContext, as_json, run, subcommand
from ..interrupts import InterruptHandler, pause_dispatcher_on_suspend
from ..progress import ProgressBoard, ProgressRow, format_bar
from . import choose_fleet, detached, formats
from .fetch import describe_remaining_files, format_fetch_hint
from .live import LivePrinter, follow_job, report_retries

if TYPE_CHECKING:
    from ...fleet.core import FleetCore
    from ...jobs.jobs import Jobs
    from ...jobs.queue import SubmissionProgress
    from ...jobs.workspaces.head_start import HeadStart

_BLOCKED_DELAY = 5.0
"""Seconds before reporting, without a terminal, why no job starts.

The reasons that appear earlier disappear once the nodes are probed.
"""
_TRANSFER_DELAY = 1.0
"""Seconds before a transfer gets a progress bar."""
_MAX_FAILURES = 10
"""Distinct failures listed in the summary."""
_MAX_RECENT = 1000
"""The most submissions that are read to sum up those that have ended earlier."""
_MAX_IDS_IN_HINT = 5
_DAY = 86400
_BLOCKED_POLL_INTERVAL = 0.2
_MAX_TITLE_LENGTH = 40


@subcommand("wait", short_help="Wait for jobs to finish.")
@as_json
@click.argument("words", nargs=-1, metavar="[ID...]")
def wait_command(context: CliContext, as_json: bool, words: Sequence[str]) -> int:
    """Wait for jobs to finish. Without ID, wait for all jobs, including held ones.

    Dispatches jobs while no other dispatcher is running. Ctrl-C stops waiting; the jobs keep running.

    Exit status: 0 all succeeded, 1 any did not, 2 usage error, 130 interrupted.
    """
    ids = parse_ids(words)
    fleet = choose_fleet(context, ids)  # without -i, it prefers the inventory to which the jobs belong
    has_named_inventory = bool(context.sources)
    return run(wait_for_jobs(fleet, ids, as_json=as_json, claims=has_named_inventory))


async def wait_for_jobs(
    fleet: FleetCore, ids: Sequence[JobId], *, as_json: bool = False, is_live: bool = False, claims: bool = False
) -> int:
    """Wait for jobs, or for all if `ids` is empty. Show progress and a summary, close the fleet, and return the status.

    `is_live` also shows the first job's output.

    `claims` says that the user has named the inventory with `-i`. If an earlier release has submitted some of the jobs
    without recording their inventory, they are then assigned to this one.
    """
    return await _JobWaiter(fleet, ids, is_live=is_live, claims=claims).run(as_json)


class _JobWaiter:
    """Waits for jobs. Meanwhile it shows their progress, and either one job's output or the retries of all."""

    def __init__(self, fleet: FleetCore, ids: Sequence[JobId], *, is_live: bool, claims: bool) -> None:
        self._fleet = fleet
        self._ids = ids
        self._is_live = is_live
        self._claims = claims
        self._board = JobWaitBoard(fleet.jobs)
        self._interrupts = InterruptHandler(_describe_interruption(ids), self._board.clear)
        self._stop = self._interrupts.stop
        """Its `count` says how often the user has pressed Ctrl-C."""
        self._printer = LivePrinter(sys.stderr)
        self._awaited = list(ids)
        """The jobs whose retries are reported. If no ids were given, the first call of `_on_progress` fills it."""
        self._has_progress = asyncio.Event()

    async def run(self, as_json: bool) -> int:
        """Wait, close the fleet, print the summary, and return the exit status.

        The first Ctrl-C ends the wait in good order. The second cancels it, and then there is no summary.
        """
        fleet = self._fleet
        pause_dispatcher_on_suspend(fleet.job_system.dispatching)
        fleet.jobs.on_warning = self._note
        if not self._ids:
            print_unreported(fleet)
        waiting = asyncio.create_task(self._wait())
        drawing = asyncio.create_task(self._board.tick())
        reporting = asyncio.create_task(self._show_output() if self._is_live else self._report_retries())
        self._interrupts.cancel_on_repeat(waiting)

        try:
            jobs = await waiting
            if self._is_live and not self._stop.count:
                await reporting  # the rest of the output
            # Read what the summary needs before the fleet is closed.
            leftovers = fleet.jobs.leftovers([job.id for job in jobs])
            other_projects = find_other_projects(fleet.jobs, leftovers)
            warning_of_double_runs = fleet.job_system.waiter.describe_repeats(jobs)
            ended_submissions: Sequence[SubmissionProgress] = ()
            if not self._ids:  # a wait for all jobs also mentions those that had ended before it began
                ended_submissions = fleet.jobs.progress(group=SubmissionStage.ENDED, limit=_MAX_RECENT)
            detached.forget_ended(fleet, [id.number for id in self._awaited if id.index is None])
        except asyncio.CancelledError:
            if not self._stop.count:
                raise
            return self._interrupts.status
        finally:
            drawing.cancel()
            reporting.cancel()
            await asyncio.gather(reporting, return_exceptions=True)
            self._printer.end_line()
            self._board.clear()
            await fleet.close()

        if as_json:
            _print_json(jobs, leftovers)
        print_summary(jobs)
        if warning_of_double_runs:
            output.note(warning_of_double_runs)
        _print_earlier(ended_submissions, awaited={job.id.number for job in jobs})
        print_leftovers(jobs, leftovers, other_projects)
        return self._choose_status(jobs)

    async def _wait(self) -> Sequence[Job]:
        """Wait until the jobs have ended or the user stops it, and return them."""
        if self._claims and self._ids:
            # An earlier release did not record a job's inventory. Assign such jobs to the one that the user has named.
            await self._fleet.job_system.ownership.claim_earlier({id.number for id in self._ids})
        return await self._fleet.jobs.wait(self._ids, self._on_progress, self._stop)

    def _on_progress(self, submissions: Sequence[SubmissionProgress]) -> None:
        # Without ids, only this report says which jobs we wait for: the queue also has those of other inventories.
        if not self._awaited:
            self._awaited.extend(JobId(submission.number) for submission in submissions)
        self._has_progress.set()
        self._board.on_progress(submissions)

    async def _show_output(self) -> None:
        """Print both streams of the first job on standard error."""
        try:
            await follow_job(self._fleet.jobs, self._ids[0], streams=(self._printer, self._printer), note=self._note)
        except (SshError, EngineError) as error:
            self._note(f"cannot show the output: {output.format_error(error)}")

    async def _report_retries(self) -> None:
        await self._has_progress.wait()  # from then on, the awaited jobs are known
        await report_retries(self._fleet.jobs, self._awaited, self._note)

    def _note(self, text: str) -> None:
        """Print a message on a line of its own."""
        self._printer.end_line()
        self._board.note(text)

    def _choose_status(self, jobs: Sequence[Job]) -> int:
        if self._stop.count and any(job.state not in ENDED for job in jobs):
            return self._interrupts.status
        return exits.OK if all(job.state is JobState.SUCCEEDED for job in jobs) else exits.FAILED


def _describe_interruption(ids: Sequence[JobId]) -> str:
    """Say what happens to the jobs after Ctrl-C, and how to wait for them again."""
    words = ["gridtui job wait"]
    if len(ids) <= _MAX_IDS_IN_HINT:
        words += [str(id) for id in ids]
    command = " ".join(words)
    return f"running jobs continue, and queued ones start only if handed over; resume with `{command}`"


def _print_json(jobs: Sequence[Job], leftovers: Sequence[Attempt]) -> None:
    """Print the jobs as JSON. Its field `kept` lists the files that remain on the nodes."""
    unfetched = [describe_remaining_files(attempt) for attempt in leftovers if attempt.kept]
    document = {"schema": 1, "jobs": [formats.job_document(job) for job in jobs], "kept": unfetched}
    output.document(document, ascii_only=True)


def print_summary(jobs: Sequence[Job]) -> None:
    """Print the totals, the time from the first submission to the last end, and the failures, on standard error."""
    seconds = 0.0
    if jobs:
        now = time.time()
        first_submission = min(job.submitted for job in jobs)
        last_end = max(job.ended or now for job in jobs)
        seconds = last_end - first_submission

    states = format_counts(Counter(job.state for job in jobs)) or "nothing to wait for"
    output.note(f"{formats.format_job_count(len(jobs))} in {duration(seconds)}: {states}")
    print_failures(jobs)


def _print_earlier(recent: Sequence[SubmissionProgress], awaited: Collection[int]) -> None:
    """Print a line such as `ended earlier: 2 failed` about the submissions that had ended before this wait.

    The summary lacks them, although the user may have meant to wait for them too. The line is printed if any of them
    has failed, or if nothing was left to wait for.

    `recent` are ended submissions, the latest first. Only those within a day of the latest count. `awaited` are the
    numbers of the submissions that the summary has already covered.
    """
    if not recent:
        return
    latest_end = recent[0].ended or 0
    counts: Counter[JobState] = Counter()
    failed = []
    for submission in recent:
        age = latest_end - (submission.ended or 0)
        if submission.number in awaited or age >= _DAY:
            continue
        counts.update(submission.counts)
        if submission.counts.get(JobState.FAILED) or submission.counts.get(JobState.LOST):
            failed.append(JobId(submission.number))

    if failed or (counts and not awaited):
        command = f"gridtui job list {format_ids(failed)}".strip()
        output.note(f"ended earlier: {format_counts(counts)}; see {command}")


def print_unreported(fleet: FleetCore, root: str = "") -> None:
    """Report once on the jobs that have ended while no `run` followed them: those of the project `root`, or all."""
    numbers = detached.find_ended(fleet, root)
    if not numbers:
        return
    jobs = fleet.jobs.list(numbers=numbers)
    print_failures([job for job in jobs if job.state is not JobState.CANCELLED], prefix="meanwhile ")
    leftovers = fleet.jobs.leftovers([JobId(number) for number in numbers])
    print_leftovers(jobs, leftovers, find_other_projects(fleet.jobs, leftovers))
    detached.forget_ended(fleet, numbers)


def print_failures(jobs: Sequence[Job], prefix: str = "") -> None:
    """Print the jobs that have ended without success: one line for each state and reason, the most common last.

    `prefix` goes before each of these lines, as in `meanwhile failed: 12 on web1`.
    """
    failures = [job for job in jobs if job.state in ENDED and job.state is not JobState.SUCCEEDED]
    groups: dict[tuple[JobState, str], list[Job]] = {}
    for job in failures:
        groups.setdefault((job.state, formats.format_reason(job)), []).append(job)

    by_size = sorted(groups, key=lambda key: len(groups[key]))
    for state, reason in by_size[-_MAX_FAILURES:]:
        group = groups[state, reason]
        ids = format_ids(job.id for job in group)
        text = f"{prefix}{state}: {ids}{_format_nodes(group)}"
        if reason and reason != state:
            text += f": {reason}"
        colour = "yellow" if state is JobState.CANCELLED else "red"
        output.note(output.styled(clean(text), colour, sys.stderr))

    failed = [job for job in failures if job.state is JobState.FAILED]
    if failed:
        output.note(f"show the output: gridtui job logs {failed[0].id}")


def find_other_projects(jobs: Jobs, leftovers: Sequence[Attempt]) -> dict[int, str]:
    """Return, by submission number, the project of each leftover with a note, unless that is the current folder.

    The notes have relative names, which would be taken for files of the current folder.
    """
    ids = {attempt.key.id.number: attempt.key.id for attempt in leftovers if attempt.why}
    projects = {number: jobs.show(id).spec.project for number, id in ids.items()}
    return {number: project for number, project in projects.items() if project and not _is_current_folder(project)}


def _is_current_folder(path: str) -> bool:
    with contextlib.suppress(OSError):
        return os.path.samefile(path, os.curdir)
    return False


def print_leftovers(
    jobs: Sequence[Job], leftovers: Sequence[Attempt], other_projects: Mapping[int, str] | None = None
) -> None:
    """Report output problems of successful jobs, and files that were not fetched.

    `other_projects` is from `find_other_projects`.
    """
    other_projects = other_projects or {}
    successful_attempts = {(job.id, job.attempt) for job in jobs if job.state is JobState.SUCCEEDED}
    ids_by_problem: dict[tuple[str, str], list[JobId]] = {}
    for attempt in leftovers:
        problem = attempt.why
        attempt_number = attempt.key.attempt
        if problem and (attempt.key.id, attempt_number) in successful_attempts:
            project = other_projects.get(attempt.key.id.number, "")
            ids_by_problem.setdefault((project, problem), []).append(attempt.key.id)

    problems = list(ids_by_problem.items())
    for (project, text), ids in problems[:_MAX_FAILURES]:
        prefix = f"in {clean(project, 200)}, job " if project else ""
        output.note(f"{prefix}{format_ids(ids)}: {clean(text)}")
    omitted_jobs = sum(len(ids) for _, ids in problems[_MAX_FAILURES:])
    if omitted_jobs:
        output.note(f"and {omitted_jobs:,} more jobs: gridtui job show ID")

    # `kept` are the files that remain on an attempt's node.
    hint = format_fetch_hint((attempt.key.id, attempt.kept) for attempt in leftovers)
    if hint:
        output.note(hint)


def _format_nodes(jobs: Sequence[Job]) -> str:
    """Say where jobs ran: ` on web1`, ` on 3 nodes`, or "" if none has a node."""
    nodes = sorted({job.node for job in jobs if job.node})
    if not nodes:
        return ""
    if len(nodes) == 1:
        return f" on {nodes[0]}"
    return f" on {len(nodes)} nodes"


class JobWaitBoard(ProgressBoard):
    """Shows one row per submission on a terminal. Otherwise it only reports, once, why no job starts."""

    def __init__(self, jobs: Jobs) -> None:
        super().__init__()
        self._jobs = jobs
        self._submissions: Sequence[SubmissionProgress] = ()

    def on_progress(self, submissions: Sequence[SubmissionProgress]) -> None:
        self._submissions = submissions

    async def tick(self) -> None:
        """Redraw the board until cancelled. Without a terminal, wait until all jobs are blocked, and report why."""
        await super().tick()  # returns only without a terminal
        await asyncio.sleep(_BLOCKED_DELAY)
        while True:
            blocked = [submission for submission in self._submissions if _explain_wait(submission)]
            is_any_running = any(submission.group is SubmissionStage.RUNNING for submission in self._submissions)
            if blocked and not is_any_running:
                break
            await asyncio.sleep(_BLOCKED_POLL_INTERVAL)

        first, *others = blocked
        text = f"{_format_title(first)} waits: {_explain_wait(first)}"
        if others:
            text += f" (and {len(others)} more)"
        self.note(clean(text))

    def build_rows(self) -> list[ProgressRow]:
        """Return a row for each submission that has not ended or, once all have, for each of them."""
        active = [submission for submission in self._submissions if submission.group is not SubmissionStage.ENDED]
        rows = []
        for submission in active or self._submissions:
            if submission.array:
                progress = _format_array_progress(submission)
            else:
                progress = self._describe_transfer(submission) or _format_job_progress(submission)
            rows.append(ProgressRow(_format_title(submission), progress))
        return rows

    def _describe_transfer(self, submission: SubmissionProgress) -> str:
        """Return how far the files of a submission's only job have got on their way to its node, or ""."""
        if not submission.counts.get(JobState.STARTING):
            return ""
        with contextlib.suppress(StateError):  # the dispatcher reports it
            return _add_bar(self._jobs.show(JobId(submission.number)).job.why)
        return ""


class HeadStartBoard(ProgressBoard):
    """Shows how far `run` has got with sending or copying its project."""

    def __init__(self, head_start: HeadStart) -> None:
        super().__init__()
        self._head_start = head_start

    @contextlib.asynccontextmanager
    async def showing(self) -> AsyncIterator[None]:
        """Draw the board within this context, unless that ends quickly."""

        async def draw_later() -> None:
            await asyncio.sleep(_TRANSFER_DELAY)
            await self.tick()

        drawing = asyncio.create_task(draw_later())
        try:
            yield
        finally:
            drawing.cancel()
            await asyncio.wait([drawing])

    def build_rows(self) -> list[ProgressRow]:
        progress = self._head_start.progress
        return [ProgressRow("", _add_bar(progress))] if progress else []


def _explain_wait(submission: SubmissionProgress) -> str:
    """Return why no job of a submission starts, or "" if that is unknown."""
    reason = formats.wait_reason(submission)
    if not reason and overall_state(submission.counts) is JobState.HELD:
        return f"it is held; to start it: gridtui job release {submission.number}"
    return reason


def _add_bar(progress: str) -> str:
    """Put a bar before the progress of a transfer. Any other text stays as it is."""
    fraction = find_fraction(progress)
    return progress if fraction is None else f"{format_bar(fraction)}  {progress}"


def _format_job_progress(submission: SubmissionProgress) -> str:
    """Return the state of a submission's only job, followed by its run time or by the reason why it waits."""
    state = overall_state(submission.counts)
    run_time = formats.format_submission_time(submission, time.time())
    if not run_time and state is JobState.QUEUED:
        reason = formats.wait_reason(submission) or f"see gridtui job explain {submission.number}"
        return f"{state}, {reason}"

    parts: list[str] = [state]
    if run_time:
        parts.append(run_time)
    if submission.why:  # an engine holds the job, has requeued it or is unavailable
        parts.append(submission.why)
    return ", ".join(parts)


def _format_array_progress(submission: SubmissionProgress) -> str:
    """Return a bar, the number of ended elements, the counts of all states except success, and why the array waits."""
    ended = formats.count_ended(submission.counts)
    bar = format_bar(ended / max(1, submission.jobs))
    other_counts: dict[JobState, int] = dict(submission.counts)
    other_counts.pop(JobState.SUCCEEDED, None)

    text = f"{bar}  {ended:,}/{submission.jobs:,}  {format_counts(other_counts)}"
    reason = formats.wait_reason(submission)
    return f"{text}, {reason}" if reason else text


def _format_title(submission: SubmissionProgress) -> str:
    return clean(f"{submission.number} {submission.name}".strip(), _MAX_TITLE_LENGTH)
