"""Format jobs, submissions and attempts as text and as JSON.

A submission holds one job or an array of jobs, and belongs to the inventory that it was submitted with. An attempt is
one run of a job. The engine runs it: `ssh` is gridtui's own, and the others are schedulers such as Slurm. A dispatcher
is the process that starts the jobs of one inventory and records their states.

`why` is the reason for a state. A submission's `group` says whether it is waiting, running or has ended. `PLACED` are
the states in which a job is on a node. `notable_engine` returns the name of a scheduler, and "" for `ssh`.
"""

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
"""The colour of each state that has one."""
ACTIVE = frozenset(JobState) - ENDED

_MIN_HINT_SECONDS = 60.0
"""Shorter attempts (in seconds) say little about a job's requirements."""
_GIGABYTE = 1024**3


def join_nonempty(*parts: str) -> str:
    """Join the parts of a message with semicolons, leaving out the empty ones."""
    return "; ".join(part for part in parts if part)


def format_job_count(count: int) -> str:
    """Return `1 job` or `1,200 jobs`."""
    return "1 job" if count == 1 else f"{count:,} jobs"


def format_cpus(cpus: float) -> str:
    """Return `1 CPU` or `0.5 CPUs`."""
    return "1 CPU" if cpus == 1 else f"{cpus:g} CPUs"


def print_table(head: Sequence[str], rows: Sequence[Sequence[str]], right: Iterable[int] = ()) -> None:
    """Print a table that has a column ENGINE. That column is left out unless some row names a scheduler in it.

    `right` has the indexes of the right-aligned columns. They must come before ENGINE, so that they do not shift.
    """
    engine_column = head.index("ENGINE")

    def drop_engine(row: Sequence[str]) -> list[str]:
        return [*row[:engine_column], *row[engine_column + 1 :]]

    if any(notable_engine(row[engine_column]) for row in rows):
        output.table(head, rows, right)
    else:
        output.table(drop_engine(head), [drop_engine(row) for row in rows], right)


def list_busy_engines(queue: Queue) -> list[str]:
    """Return the engines other than `ssh` that have jobs of the queue."""
    return sorted(engine for engine in queue.engines.active() if notable_engine(engine))


class ForeignJobs:
    """Says how to continue jobs that belong to another inventory than the current one.

    It compares only the paths of the inventories' files, and does not load them.
    """

    def __init__(self, context: CliContext, queue: Queue) -> None:
        self._context = context
        self._queue = queue
        self._commands: dict[str, str] = {}
        """The results of `_find_command`, by the inventory's id."""

    def describe(self, number: int) -> str:
        """Return advice on continuing a submission, or "" if it has the current inventory or a dispatcher."""
        records = self._queue.inventories
        # The inventory of a job from an earlier release may be unknown, until an inventory claims the job.
        # `claim` is the id of that inventory, "" while there is none, and None for a job that needs no claim.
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
        """Return `gridtui -i FILE job wait` for the inventory with this id, or "" if the user needs no such advice."""
        records = self._queue.inventories
        stored = records.get(inventory)
        # If the queue knows only one inventory and its files are gone, the current one may be the same, in a new place.
        may_have_moved = stored.is_gone and len(records.list_ids()) == 1
        if may_have_moved:
            return ""
        has_dispatcher = bool(self._queue.dispatcher_info(inventory))
        if has_dispatcher or stored.files == self._current_files:
            return ""
        return stored.format_command("job wait")

    @cached_property
    def _current_files(self) -> tuple[str, ...]:
        """The real paths of the current inventory's files. There are none if it cannot be found."""
        from ...inventory import find

        with contextlib.suppress(GridtuiError):
            return resolve_sources(find(self._context.sources))
        return ()


def note_if_outdated(whole_queue: Queue) -> None:
    """Tell the user if the stored states of jobs may be outdated, once for each inventory that has active jobs.

    Jobs start and end by themselves, but only a dispatcher records that. `whole_queue` has the jobs of all inventories.
    If there are several, the suggested command names the inventory.
    """
    all_inventories = whole_queue.inventories.list_ids()
    has_several = len(all_inventories) > 1
    # Of several inventories, open only those that have unfinished jobs. A single one is always opened.
    inventories = whole_queue.inventories.list_active() if has_several else all_inventories
    for inventory in inventories:
        with Queue.open(inventory=inventory) as queue:
            command_with_inventory = queue.inventories.get(inventory).format_command("job wait")
            _note_outdated_inventory(queue, command_with_inventory if has_several else "gridtui job wait")


def _note_outdated_inventory(queue: Queue, command: str) -> None:
    """Say why the states of one inventory's jobs may be outdated, if they may. `command` would update them."""
    adoption = queue.controllers.describe_adoption()  # another machine has taken over the queue
    if adoption:
        output.warning(f"{adoption}, so these states are outdated")
        return

    dispatcher = queue.dispatcher_info()
    if dispatcher:
        stall = dispatcher.describe_stall()  # "" unless it has shown no sign of life for a while
        if stall:
            output.warning(f"{stall}, so these states are outdated; fix: resume or end it")
        elif dispatcher.silent:
            # `job handover` has left jobs in the care of these nodes, and now the nodes do not answer.
            silent_nodes = ", ".join(sorted(dispatcher.silent))
            output.warning(clean(f"no answer from {silent_nodes}; {WAITS_FOR_NODE}", limit=1000))
    elif queue.engines.active():  # some engine has jobs
        last_heartbeat = queue.lease.read_last_heartbeat()  # when a dispatcher last ran; None if none ever did
        if last_heartbeat is None:
            verdict = "may be outdated"
        else:
            age = duration(max(0.0, time.time() - last_heartbeat))
            verdict = f"are {age} old"
        output.note(f"no dispatcher is running, so these states {verdict}; run {command}")


def count_ended(counts: Mapping[JobState, int]) -> int:
    return sum(count for state, count in counts.items() if state in ENDED)


def wait_reason(submission: SubmissionProgress) -> str:
    """Return why a submission without running jobs is waiting, or "" if unknown."""
    return submission.why if submission.group is SubmissionStage.WAITING else ""


def format_reason(job: Job) -> str:
    """Return the reason for the job's state, in one line, or "" if there is nothing to say.

    Without a stored reason, mention that a running job is a repeated attempt, or give a failed exit status.
    """
    if job.why:
        return job.why
    if job.state in PLACED:
        return f"attempt {job.attempt}" if job.attempt > 1 else ""
    return f"exit {job.exit}" if job.exit else ""


def format_detached(job: Job, end: float) -> str:
    """Describe a kept shell that nobody is attached to, and that ends at the time `end`."""
    seconds_left = end - time.time()
    if seconds_left <= 0:
        # The node's clock for this stops during a hold, and ours does not.
        return f"detached shell, which ends now unless it was frozen; gridtui run --attach {job.id}"
    return f"detached shell, ends in {duration(seconds_left)}; gridtui run --attach {job.id}"


def format_run_time(started: float | None, ended: float | None, now: float, *, over: bool) -> str:
    """Format the time from the start until `ended` if the run is `over`, else until `now`. Empty if one is unknown."""
    until = ended if over else now
    if started is None or until is None:
        return ""
    return duration(max(0.0, until - started))


def format_submission_time(submission: SubmissionProgress, now: float) -> str:
    """Format the run time of a whole submission."""
    return format_run_time(submission.started, submission.ended, now, over=submission.group is SubmissionStage.ENDED)


def format_wait_time(job: Job, first_attempt: Attempt | None) -> str:
    """Format the time from submission to the first start, or to now.

    Like Slurm's PendingTime, it includes holds and dependencies.
    """
    first_start = first_attempt.started if first_attempt else None
    return duration(_seconds_waited(job, first_start))


def _seconds_waited(job: Job, first_start: float | None) -> float:
    """Return the seconds from submission to the start. A job that never started waited until its end, or until now."""
    until = first_start or job.started
    if not until and job.state in ENDED:
        until = job.ended
    if not until:
        until = time.time()
    return max(0.0, until - job.submitted)


def usage_hints(spec: Spec, attempt: Attempt) -> list[str]:
    """Report large differences between requested and used resources: `requested 8 CPUs, used 1.1`."""
    if not attempt.ended:
        return []
    start = attempt.started or attempt.placed  # `placed` is when it was assigned to its node
    seconds = attempt.ended - start
    if seconds < _MIN_HINT_SECONDS:
        return []

    hints = []
    needs = spec.needs
    if attempt.memory is not None and needs.memory and _differ_much(needs.memory, attempt.memory, least=_GIGABYTE):
        hints.append(f"requested {size(needs.memory)}, used {size(attempt.memory)}")
    # A job with `idle` yields to the owner of its node. It may have been frozen for that, which distorts its CPU use.
    if attempt.cpu is not None and not spec.idle:
        used_cpus = attempt.cpu / seconds  # `cpu` is in CPU seconds
        if _differ_much(needs.cpus, used_cpus, least=1.0):
            hints.append(f"requested {format_cpus(needs.cpus)}, used {used_cpus:.1f}")
    return hints


def _differ_much(requested: float, used: float, least: float) -> bool:
    """Whether the values differ by more than a factor of two, and by at least `least`."""
    is_within_factor = requested / 2 <= used <= 2 * requested
    return abs(requested - used) >= least and not is_within_factor


def job_document(job: Job, usage: JobUsage | None = None) -> dict[str, Any]:
    """Build a job's JSON. Fields may be added, but never renamed.

    `usage` adds the CPU seconds, the peak memory in bytes, and the seconds that the job has waited.
    """
    used = {}
    if usage:
        used = {"cpu": usage.cpu, "memory": usage.memory, "waited": _seconds_waited(job, usage.began)}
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
    """Build a submission's JSON. `counts` has the number of its jobs in each state that occurs."""
    return {
        "number": submission.number,
        "name": submission.name,
        "state": overall_state(submission.counts),
        "jobs": submission.jobs,
        "counts": {state: submission.counts[state] for state in JobState if submission.counts.get(state)},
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
        "version": attempt.version,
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
    """Return the JSON fields that say which limits a node enforces, and why it does not enforce the others."""
    if not limits:
        return {"limits": None, "limits_why": None}
    return {"limits": list(limits.enforced), "limits_why": limits.why or None}
