"""User requests behind `Queue`: cancel, retry, hold, release and prioritise.

Waiting jobs change at once. For jobs on nodes the request is stored in the column `wish`, and the dispatcher applies it.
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
    changed = []
    for id in _validate_ids(tx, ids):
        ended = _change_state(
            tx, id, _WAITING, JobState.CANCELLED, "why = 'cancelled', ended = ?, wish = ''", (tx.now,)
        )
        if ended:
            flag_unconfirmed(tx, *_where(id))
            tx.record_end(id.number, tx.now)
        changed += ended + _store_request(tx, id, request, "wish <> 'cancel'")
    return changed


def retry(tx: QueueTransaction, ids: Sequence[JobId]) -> list[JobId]:
    changed = []
    # Dependencies have lower numbers and must be retried first.
    for id in _validate_ids(tx, sorted(ids, key=lambda id: (id.number, element_of(id)))):
        where, values = _where(id)
        if not tx.cursor.execute(
            f"SELECT 1 FROM job WHERE {where} AND (state IN (?, ?, ?) OR state = ? AND not_before > ?) LIMIT 1",
            (*values, *_RETRYABLE, JobState.QUEUED, tx.now),
        ).fetchone():
            continue
        reason = submissions.recheck_dependencies(tx, id.number)
        if reason:
            raise UsageError(f"{id} {reason}", hint="retry the dependency first, or resubmit without it")
        # Ignore late results of lost attempts: the inputs may have changed since.
        tx.cursor.execute(
            f"UPDATE attempt SET lost = 0 WHERE {where} AND lost = 1 AND (number, element) IN"
            f" (SELECT number, element FROM job WHERE {where} AND state IN (?, ?, ?))",
            (*values, *values, *_RETRYABLE),
        )
        # The cause of refused starts may have been repaired, so they no longer count.
        tx.cursor.execute(
            f"UPDATE attempt SET bad = 0 WHERE {where} AND bad = 1 AND cause = ? AND (number, element) IN"
            f" (SELECT number, element FROM job WHERE {where} AND state IN (?, ?, ?))",
            (*values, Cause.REFUSED, *values, *_RETRYABLE),
        )
        fresh = "failures = 0, losses = 0, exit = NULL, why = '', started = NULL, ended = NULL, not_before = 0"
        changed += _change_state(tx, id, _RETRYABLE, JobState.QUEUED, fresh, ())
        changed += _change_state(
            tx, id, (JobState.QUEUED,), JobState.QUEUED, "not_before = 0", (), f"not_before > {tx.now!r}"
        )
    return changed


def hold(tx: QueueTransaction, ids: Sequence[JobId]) -> list[JobId]:
    changed = []
    for id in _validate_ids(tx, ids):
        changed += _change_state(tx, id, (JobState.QUEUED,), JobState.HELD, "why = ''", ())
        changed += _store_request(tx, id, "hold", "wish IN ('', 'release')")
    return changed


def release(tx: QueueTransaction, ids: Sequence[JobId]) -> list[JobId]:
    changed = []
    for id in _validate_ids(tx, ids):
        changed += _change_state(tx, id, (JobState.HELD,), JobState.QUEUED, "why = ''", ())
        # A scheduler's administrator may hold jobs too, so the absence of a hold request must not release them.
        held = "(wish = 'hold' OR wish = '' AND state IN ('engine_held', 'frozen'))"
        changed += _store_request(tx, id, "release", f"{held} AND {attempt_column('self_placed')}")
        changed += _store_request(tx, id, "", "wish = 'hold'")
    return changed


def prioritise(tx: QueueTransaction, ids: Sequence[JobId], priority: int) -> list[JobId]:
    if priority not in PRIORITIES:
        raise UsageError(f"invalid priority {priority}: must be {PRIORITIES[0]} to {PRIORITIES[-1]}")
    changed = []
    handed_over = []
    for number in dict.fromkeys(id.number for id in _validate_ids(tx, ids)):
        if tx.cursor.execute(
            "SELECT 1 FROM submission WHERE number = ? AND queued + held = 0 AND engine_queued + engine_held > 0"
            " AND EXISTS (SELECT 1 FROM attempt WHERE number = ?1 AND self_placed)",
            (number,),
        ).fetchone():
            handed_over.append(number)
        elif tx.cursor.execute(
            "UPDATE submission SET priority = ? WHERE number = ? AND priority <> ?", (priority, number, priority)
        ).rowcount:
            tx.touch(number)
            tx.reload.add(number)
            changed.append(JobId(number))
    if handed_over and not changed:
        raise UsageError(
            f"cannot change the priority of job {handed_over[0]}: it already waits in its engine's own queue",
            hint=f"use the scheduler's commands; `gridtui job show {handed_over[0]}` has its id there",
        )
    return changed


def _validate_ids(tx: QueueTransaction, ids: Iterable[JobId]) -> list[JobId]:
    """Return the ids without duplicates. Raises UsageError if any is unknown."""
    known = list(dict.fromkeys(ids))
    for id in known:
        where, values = _where(id)
        if not tx.cursor.execute(f"SELECT 1 FROM job WHERE {where} LIMIT 1", values).fetchone():
            raise unknown_job_error(id)
    return known


def _where(id: JobId) -> tuple[str, tuple[int, ...]]:
    """Build the condition for one element, or for the whole submission if the id has no index."""
    if id.index is None:
        return "number = ?", (id.number,)
    return "number = ? AND element = ?", (id.number, id.index)


def _change_state(
    tx: QueueTransaction,
    id: JobId,
    old: Sequence[JobState],
    new: JobState,
    sets: str,
    values: tuple[object, ...],
    only: str = "1",
) -> list[JobId]:
    where, keys = _where(id)
    changed: list[JobId] = []
    for state in old:
        rows = tx.cursor.execute(
            f"SELECT element FROM job WHERE {where} AND state = ? AND {only} ORDER BY element", (*keys, state)
        ).fetchall()
        if not rows:
            continue
        tx.cursor.execute(
            f"UPDATE job SET state = ?, {sets} WHERE {where} AND state = ? AND {only}", (new, *values, *keys, state)
        )
        if new is not state:
            tx.count_change(id.number, state, new, len(rows))
        tx.touch(id.number)
        tx.reload.add(id.number)
        changed += [job_id(id.number, row[0]) for row in rows]
    return changed


def _store_request(tx: QueueTransaction, id: JobId, request: str, only: str) -> list[JobId]:
    where, keys = _where(id)
    placed = ", ".join("?" * len(ACTIVE))
    rows = tx.cursor.execute(
        f"SELECT element FROM job WHERE {where} AND state IN ({placed}) AND {only}", (*keys, *ACTIVE)
    ).fetchall()
    if not rows:
        return []
    # Resetting `why` removes the refusal of an earlier request.
    tx.cursor.execute(
        f"UPDATE job SET wish = ?, why = {attempt_column('why')} WHERE {where} AND state IN ({placed}) AND {only}",
        (request, *keys, *ACTIVE),
    )
    tx.touch(id.number)
    return [job_id(id.number, row[0]) for row in rows]
