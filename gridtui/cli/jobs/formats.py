"""Format jobs, submissions and attempts as text and as JSON."""

from __future__ import annotations

import contextlib
import time
from collections.abc import Iterable, Mapping, Sequence
from functools import cached_property
from typing import TYPE_CHECKING, Any

from ...errors import GridtuiError
from ...jobs.model import ENDED, PLACED, Attempt, Job, JobLimits, JobState, Spec, SubmissionStage
from ...jobs.queue import Queue
from ...jobs.queue.handovers import WAITS_FOR_NODE
from ...jobs.queue.inventories import resolve_sources
from ...jobs.summaries import notable_engine, overall_state
from ...model import clean, duration, size
from .. import output

if TYPE_CHECKING:
    from ...jobs.queue import JobUsage, SubmissionProgress
    from ..base import CliContext

STYLES: Mapping[JobState, str] = {
    **dict.fromkeys(PLACED, "cyan"),
    JobState.SUCCEEDED: "green",
    JobState.FAILED: "red",
    JobState.LOST: "red",
    JobState.CANCELLED: "yellow",
}


_MIN_HINT_SECONDS = 60.0
"""Shorter attempts (in seconds) say little about a job's requirements."""
ACTIVE = frozenset(JobState) - ENDED


def print_table(head: Sequence[str], rows: Sequence[Sequence[str]], right: Iterable[int] = ()) -> None:
    """Print a table, without its column ENGINE if that names only `ssh`. Right-aligned columns must come before it."""
    at = head.index("ENGINE")
    if not any(notable_engine(row[at]) for row in rows):
        head, *rows = ([*row[:at], *row[at + 1 :]] for row in (head, *rows))
    output.table(head, rows, right)


def list_busy_engines(queue: Queue) -> list[str]:
    """Return the engines other than `ssh` that have jobs of the queue."""
    return sorted(filter(notable_engine, queue.engines.active()))


class ForeignJobs:
    """Says how to continue the jobs that belong to other files than those of the current inventory. Loads no inventory."""

    def __init__(self, context: CliContext, queue: Queue) -> None:
        self._context = context
        self._queue = queue
        self._commands: dict[str, str] = {}
        """By inventory: how a command for it begins, or "" if it needs no other."""

    def describe(self, number: int) -> str:
        """Return "" for a job of the current inventory, and for one that has a dispatcher."""
        records = self._queue.inventories
        claim = records.earlier.find_claim(number)
        if claim == "":
            return f"{records.earlier.explain(number)}; to continue it: gridtui -i FILE job wait {number}"
        inventory = claim or records.find_owner(number)
        if inventory not in self._commands:
            self._commands[inventory] = self._find_command(inventory)
        command = self._commands[inventory]
        if not command:
            return ""
        if not self._context.sources:  # the user has not asked about a particular inventory
            return f"to follow it: {command} {number}"
        return f"belongs to another inventory; to continue it: {command} {number}"

    def _find_command(self, inventory: str) -> str:
        records = self._queue.inventories
        stored = records.get(inventory)
        may_have_moved = stored.is_gone and len(records.list_ids()) == 1
        if may_have_moved or self._queue.dispatcher_info(inventory) or stored.files == self._current_files:
            return ""
        return stored.format_command("job wait")

    @cached_property
    def _current_files(self) -> tuple[str, ...]:
        from ...inventory import find

        with contextlib.suppress(GridtuiError):
            return resolve_sources(find(self._context.sources))
        return ()


def note_if_outdated(whole: Queue) -> None:
    """Jobs start and end by themselves, but only a dispatcher records that."""
    inventories = whole.inventories.list_ids()
    for inventory in whole.inventories.list_active() if len(inventories) > 1 else inventories:
        with Queue.open(inventory=inventory) as queue:
            command = queue.inventories.get(inventory).format_command("job wait")
            _note_if_outdated(queue, command if len(inventories) > 1 else "gridtui job wait")


def _note_if_outdated(queue: Queue, command: str) -> None:
    adoption = queue.controllers.describe_adoption()
    if adoption:
        output.warning(f"{adoption}, so these states are outdated")
    elif holder := queue.dispatcher_info():
        stall = holder.describe_stall()
        if stall:
            output.warning(f"{stall}, so these states are outdated; fix: resume or end it")
        elif holder.silent:
            output.warning(clean(f"no answer from {', '.join(sorted(holder.silent))}; {WAITS_FOR_NODE}", 1000))
    elif queue.engines.active():
        last = queue.lease.read_last_heartbeat()
        age = "may be outdated" if last is None else f"are {duration(max(0.0, time.time() - last))} old"
        output.note(f"no dispatcher is running, so these states {age}; run {command}")


def count_ended(counts: Mapping[JobState, int]) -> int:
    return sum(count for state, count in counts.items() if state in ENDED)


def wait_reason(submission: SubmissionProgress) -> str:
    """Return why a submission without running jobs is waiting, or "" if unknown."""
    return submission.why if submission.group is SubmissionStage.WAITING else ""


def format_reason(job: Job) -> str:
    """Return the reason for the job's state, in one line."""
    if job.state in PLACED and not job.why:
        return f"attempt {job.attempt}" if job.attempt > 1 else ""
    if job.exit and not job.why:
        return f"exit {job.exit}"
    return job.why


def format_run_time(started: float | None, ended: float | None, now: float, *, over: bool) -> str:
    """Format the run time; empty before the start."""
    if started is None:
        return ""
    until = ended if over else now
    return duration(max(0.0, until - started)) if until is not None else ""


def format_submission_time(submission: SubmissionProgress, now: float) -> str:
    return format_run_time(submission.started, submission.ended, now, over=submission.group is SubmissionStage.ENDED)


def format_wait_time(job: Job, attempt: Attempt | None) -> str:
    """Format the time from submission to the first start, or to now. Like Slurm's PendingTime, it includes holds and dependencies."""
    return duration(_seconds_waited(job, attempt.started if attempt else None))


def _seconds_waited(job: Job, began: float | None) -> float:
    until = began or job.started or (job.ended if job.state in ENDED else None) or time.time()
    return max(0.0, until - job.submitted)


def usage_hints(spec: Spec, attempt: Attempt) -> list[str]:
    """Report large differences between requested and used resources: `requested 8 CPUs, used 1.1`."""
    hints: list[str] = []
    needs = spec.needs
    seconds = (attempt.ended or 0.0) - (attempt.started or attempt.placed)
    if seconds < _MIN_HINT_SECONDS:
        return hints
    if attempt.memory is not None and needs.memory and _differ(needs.memory, attempt.memory, 1 << 30):
        hints.append(f"requested {size(needs.memory)}, used {size(attempt.memory)}")
    # An idle job may have been frozen, which distorts its CPU use.
    if attempt.cpu is not None and not spec.idle and _differ(needs.cpus, used := attempt.cpu / seconds, 1.0):
        hints.append(f"requested {needs.cpus:g} CPU{'' if needs.cpus == 1 else 's'}, used {used:.1f}")
    return hints


def _differ(requested: float, used: float, least: float) -> bool:
    """Whether the values differ by more than a factor of two, and by at least `least`."""
    return abs(requested - used) >= least and not requested / 2 <= used <= 2 * requested


def job_document(job: Job, usage: JobUsage | None = None) -> dict[str, Any]:
    """Build a job's JSON. `usage` adds CPU seconds, peak bytes and seconds waited. Fields may be added, never renamed."""
    used = {"cpu": usage.cpu, "memory": usage.memory, "waited": _seconds_waited(job, usage.began)} if usage else {}
    return {
        "id": str(job.id),
        "name": job.name,
        "state": job.state,
        "node": job.node or None,
        "peers": list(job.peers),
        "attempt": job.attempt,
        "exit": job.exit,
        "why": job.why or None,
        "item": job.item or None,
        "user": job.user,
        "priority": job.priority,
        "labels": dict(job.labels),
        "cpus": job.cpus,
        "gpus": list(job.gpus),
        "submitted": job.submitted,
        "started": job.started,
        "ended": job.ended,
        "engine": job.engine or None,
        "engine_id": job.engine_id or None,
        **used,
    }


def submission_document(submission: SubmissionProgress) -> dict[str, Any]:
    return {
        "number": submission.number,
        "name": submission.name,
        "state": overall_state(submission.counts),
        "jobs": submission.jobs,
        "counts": {name: submission.counts[name] for name in JobState if submission.counts.get(name)},
        "array": submission.array,
        "user": submission.user,
        "priority": submission.priority,
        "submitted": submission.submitted,
        "started": submission.started,
        "ended": submission.ended if submission.group is SubmissionStage.ENDED else None,
        "why": wait_reason(submission) or None,
    }


def attempt_document(attempt: Attempt) -> dict[str, Any]:
    """Build an attempt's JSON. Times are seconds since the epoch; memory is in bytes."""
    return {
        "attempt": attempt.key.attempt,
        "node": attempt.node or None,
        "peers": list(attempt.peers),
        "placed": attempt.placed,
        "started": attempt.started,
        "ended": attempt.ended,
        "exit": attempt.exit,
        "cause": attempt.cause,
        "why": attempt.why or None,
        "sandbox": None if attempt.level is None else attempt.level.word,
        "cpu": attempt.cpu,
        "memory": attempt.memory,
        "outputs": attempt.fetched or None,
        "engine": attempt.engine or None,
        "engine_id": attempt.engine_id or None,
        "earlier_nodes": list(attempt.earlier_nodes),
        "verdict": attempt.verdict,
        "gpus": list(attempt.gpus),
        **limit_fields(attempt.limits),
    }


def limit_fields(limits: JobLimits | None) -> dict[str, Any]:
    return {"limits": list(limits.enforced) if limits else None, "limits_why": (limits and limits.why) or None}
