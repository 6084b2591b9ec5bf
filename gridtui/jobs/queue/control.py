"""The rules for what users ask of jobs: cancel, retry, hold, release and prioritise.

Waiting jobs change at once. For a job that a node or a scheduler has, the *request* is stored in the column `wish`, and
the dispatcher carries it out. An id without an index means all jobs of its submission. The functions return the jobs
that they have changed, and raise UsageError for an unknown id.

A *submission* is one job or an array of jobs; a job's index in it is the column `element`. An *attempt* is one start of
a job. `why` is the reason that users see, and `not_before` the end of a retry delay. `tx.touch` marks a submission as
changed, and `tx.reload` has those that the cache of ready jobs must read again.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence

from ...errors import UsageError
from ..model import Cause, JobId, JobState
from . import submissions
from .model import unknown_job_error
from .schema import attempt_column
from .transaction import ACTIVE, QueueTransaction, element_of, job_id
from .transitions import flag_unconfirmed

PRIORITIES = range(-1000, 1001)
_WAITING = (JobState.QUEUED, JobState.HELD)
_RETRYABLE = (JobState.FAILED, JobState.CANCELLED, JobState.LOST)


def cancel(tx: QueueTransaction, ids: Sequence[JobId], request: str = "cancel") -> list[JobId]:
    """Cancel waiting jobs, and store `request` for those that a node or a scheduler has.

    `request` is "cancel", or "interrupt" to send SIGINT first. An interrupt never replaces a stored cancel.
    """
    assignments = "why = 'cancelled', ended = ?, wish = ''"
    changed = []
    for id in _validate_ids(tx, ids):
        cancelled = _change_state(tx, id, _WAITING, JobState.CANCELLED, assignments, values=(tx.now,))
        if cancelled:
            # Add a warning to the jobs whose earlier attempt may still run on a node that has stopped answering.
            flag_unconfirmed(tx, *_where(id))
            tx.record_end(id.number, tx.now)  # also makes the queue check the jobs that depend on this submission
        changed += cancelled
        changed += _store_request(tx, id, request, only="wish <> 'cancel'")
    return changed


def retry(tx: QueueTransaction, ids: Sequence[JobId]) -> list[JobId]:
    """Queue failed, cancelled and lost jobs again, and end the delays of jobs that wait for a retry.

    Raises UsageError if a job has a dependency that still cannot be met.
    """
    # Dependencies have lower numbers and must be retried first.
    in_order = sorted(ids, key=lambda id: (id.number, element_of(id)))
    changed = []
    for id in _validate_ids(tx, in_order):
        if not _has_retryable_jobs(tx, id):
            continue
        why_unmet = submissions.recheck_dependencies(tx, id.number)
        if why_unmet:
            raise UsageError(f"{id} {why_unmet}", hint="retry the dependency first, or resubmit without it")

        _forget_losses_and_refusals(tx, id)
        fresh = "failures = 0, losses = 0, exit = NULL, why = '', started = NULL, ended = NULL, not_before = 0"
        changed += _change_state(tx, id, _RETRYABLE, JobState.QUEUED, fresh)

        # A job that waits for its retry delay is queued already. It keeps that state, and only loses the delay.
        is_delayed = f"not_before > {tx.now!r}"
        changed += _change_state(tx, id, (JobState.QUEUED,), JobState.QUEUED, "not_before = 0", only=is_delayed)
    return changed


def _has_retryable_jobs(tx: QueueTransaction, id: JobId) -> bool:
    """Whether `id` names a job that has ended without success, or that waits for its retry delay."""
    where, values = _where(id)
    row = tx.cursor.execute(
        f"""
        SELECT 1
        FROM job
        WHERE {where} AND (state IN (?, ?, ?) OR state = ? AND not_before > ?)
        LIMIT 1
        """,
        (*values, *_RETRYABLE, JobState.QUEUED, tx.now),
    ).fetchone()
    return row is not None


def _forget_losses_and_refusals(tx: QueueTransaction, id: JobId) -> None:
    """Keep the earlier attempts of jobs that are about to be retried from affecting the new ones."""
    where, values = _where(id)
    # The queue accepts a late result of an attempt that is marked `lost`. Remove the mark, because the job's inputs may
    # have changed since that attempt.
    tx.cursor.execute(
        f"""
        UPDATE attempt
        SET lost = 0
        WHERE {where}
          AND lost = 1
          AND (number, element) IN (SELECT number, element FROM job WHERE {where} AND state IN (?, ?, ?))
        """,
        (*values, *values, *_RETRYABLE),
    )
    # A job avoids the nodes of its `bad` attempts. A node that has refused it may have been repaired since.
    tx.cursor.execute(
        f"""
        UPDATE attempt
        SET bad = 0
        WHERE {where}
          AND bad = 1
          AND cause = ?
          AND (number, element) IN (SELECT number, element FROM job WHERE {where} AND state IN (?, ?, ?))
        """,
        (*values, Cause.REFUSED, *values, *_RETRYABLE),
    )


def hold(tx: QueueTransaction, ids: Sequence[JobId]) -> list[JobId]:
    """Hold queued jobs, and store the request for active ones that are not being cancelled."""
    changed = []
    for id in _validate_ids(tx, ids):
        changed += _change_state(tx, id, (JobState.QUEUED,), JobState.HELD, "why = ''")
        changed += _store_request(tx, id, "hold", only="wish IN ('', 'release')")
    return changed


def release(tx: QueueTransaction, ids: Sequence[JobId]) -> list[JobId]:
    """Queue held jobs again, and undo the hold of active ones."""
    # The hold is either still a request, or has been carried out: a scheduler holds the job, or it is frozen.
    is_held = "(wish = 'hold' OR wish = '' AND state IN ('engine_held', 'frozen'))"
    is_with_scheduler = attempt_column("self_placed")  # SQL for this column of the job's current attempt
    changed = []
    for id in _validate_ids(tx, ids):
        changed += _change_state(tx, id, (JobState.HELD,), JobState.QUEUED, "why = ''")
        # A scheduler releases a job only at the request "release". A missing hold is not enough for that, because the
        # scheduler's administrator may hold jobs too, and those must stay held.
        changed += _store_request(tx, id, "release", only=f"{is_held} AND {is_with_scheduler}")
        # For all other jobs, it is enough to withdraw the hold.
        changed += _store_request(tx, id, request="", only="wish = 'hold'")
    return changed


def prioritise(tx: QueueTransaction, ids: Sequence[JobId], priority: int) -> list[JobId]:
    """Set the priority of whole submissions, and return those that have changed.

    Submissions that already wait in a scheduler's queue are skipped. That raises UsageError if nothing else changes.
    """
    if priority not in PRIORITIES:
        raise UsageError(f"invalid priority {priority}: must be {PRIORITIES[0]} to {PRIORITIES[-1]}")

    changed = []
    skipped = []
    numbers = dict.fromkeys(id.number for id in _validate_ids(tx, ids))
    for number in numbers:
        if _waits_only_in_scheduler(tx, number):
            skipped.append(number)
            continue
        has_changed = tx.cursor.execute(
            "UPDATE submission SET priority = ? WHERE number = ? AND priority <> ?", (priority, number, priority)
        ).rowcount
        if has_changed:
            tx.touch(number)
            tx.reload.add(number)
            changed.append(JobId(number))

    if skipped and not changed:
        raise UsageError(
            f"cannot change the priority of job {skipped[0]}: it already waits in its engine's own queue",
            hint=f"use the scheduler's commands; `gridtui job show {skipped[0]}` has its id there",
        )
    return changed


def _waits_only_in_scheduler(tx: QueueTransaction, number: int) -> bool:
    """Whether a submission has waiting jobs, and a scheduler already has all of them."""
    # Each state's column counts the submission's jobs in it. `engine_queued` and `engine_held` are the jobs that wait
    # in a scheduler or on a node. Only a scheduler's attempts are `self_placed`.
    row = tx.cursor.execute(
        """
        SELECT 1
        FROM submission
        WHERE number = ?
          AND queued + held = 0
          AND engine_queued + engine_held > 0
          AND EXISTS (SELECT 1 FROM attempt WHERE number = ?1 AND self_placed)
        """,
        (number,),
    ).fetchone()
    return row is not None


def _validate_ids(tx: QueueTransaction, ids: Iterable[JobId]) -> list[JobId]:
    """Return the ids without duplicates. Raises UsageError if any is unknown."""
    known = list(dict.fromkeys(ids))
    for id in known:
        where, values = _where(id)
        if not tx.cursor.execute(f"SELECT 1 FROM job WHERE {where} LIMIT 1", values).fetchone():
            raise unknown_job_error(id)
    return known


def _where(id: JobId) -> tuple[str, tuple[int, ...]]:
    """Return an SQL condition and its parameters, for one array element or for the whole submission."""
    if id.index is None:
        return "number = ?", (id.number,)
    return "number = ? AND element = ?", (id.number, id.index)


def _change_state(
    tx: QueueTransaction,
    id: JobId,
    old_states: Sequence[JobState],
    new_state: JobState,
    assignments: str,
    values: tuple[object, ...] = (),
    only: str = "1",
) -> list[JobId]:
    """Move the jobs of `id` that are in one of `old_states` to `new_state`, and return them.

    `assignments` is SQL that sets further columns, with the parameters `values`. `only` is a further SQL condition.
    """
    where, id_values = _where(id)
    condition = f"{where} AND state = ? AND {only}"
    changed: list[JobId] = []
    for state in old_states:
        rows = tx.cursor.execute(
            f"SELECT element FROM job WHERE {condition} ORDER BY element", (*id_values, state)
        ).fetchall()
        if not rows:
            continue

        tx.cursor.execute(
            f"UPDATE job SET state = ?, {assignments} WHERE {condition}", (new_state, *values, *id_values, state)
        )
        if new_state is not state:
            tx.count_change(id.number, state, new_state, len(rows))
        tx.touch(id.number)
        tx.reload.add(id.number)
        changed += [job_id(id.number, element) for (element,) in rows]
    return changed


def _store_request(tx: QueueTransaction, id: JobId, request: str, only: str) -> list[JobId]:
    """Store a request for the active jobs of `id` that meet the SQL condition `only`, and return these jobs."""
    where, id_values = _where(id)
    placeholders = ", ".join("?" * len(ACTIVE))
    condition = f"{where} AND state IN ({placeholders}) AND {only}"
    rows = tx.cursor.execute(f"SELECT element FROM job WHERE {condition}", (*id_values, *ACTIVE)).fetchall()
    if not rows:
        return []

    # The job's reason may say that an earlier request was refused. Reset it to the attempt's reason.
    attempt_reason = attempt_column("why")
    tx.cursor.execute(
        f"UPDATE job SET wish = ?, why = {attempt_reason} WHERE {condition}", (request, *id_values, *ACTIVE)
    )
    tx.touch(id.number)
    return [job_id(id.number, element) for (element,) in rows]
