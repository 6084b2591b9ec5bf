"""Insert and prune submissions, and evaluate their dependencies.

A *submission* is a single job or an array of jobs, which are its *elements*. It has one row of shared data and one
short row per job. The table `awaited` has its dependencies, and its column `awaited` counts those that are pending.
In the table, `target` and `element` name the job that is waited for, and `how` is the condition. `met` is NULL while
the dependency is pending, 1 if it is met, and 0 if it never can be.

A submission can depend only on lower numbers, so cycles are impossible. A dependency is evaluated when all of its jobs
have ended, so a failed array element can be retried while others run.

A submission's row also has one column for each state, which counts its jobs in that state. The transaction `tx`
collects changes of these counts (`count_change`), and queries see them only after `tx.flush()`. `tx.reload` has the
submissions that the cache of ready jobs must read again. A job's column `why` is its reason, and `wish` is the user's
pending request, such as "cancel".
"""

from __future__ import annotations

import json
import signal
from collections.abc import Iterator, Sequence
from dataclasses import replace
from typing import TYPE_CHECKING

from ..._base.store.database import Database
from ...errors import UsageError
from ..model import ENDED, After, AfterCondition, JobId, JobState, Spec
from ..spec.script import normalise_text
from . import schema
from .schema import to_utf8
from .transaction import COUNT_COLUMNS, NO_INDEX, STATES, QueueTransaction, StoredState, element_of

if TYPE_CHECKING:
    import sqlite3

_STATE_PHRASES = {
    JobState.FAILED: "failed",
    JobState.CANCELLED: "was cancelled",
    JobState.LOST: "was lost",
    JobState.SUCCEEDED: "succeeded",
}


def _add_dependencies(tx: QueueTransaction, number: int, after: Sequence[After]) -> str:
    """Store a new submission's dependencies, and return why they can never be met, or "". Raises UsageError."""
    pending = 0
    blocked = ""
    for dependency in dict.fromkeys(after):  # without duplicates
        if dependency.id.number >= number or not _exists(tx, dependency.id):
            raise UsageError(f"unknown job {dependency.id} in dependency", hint="`gridtui job list` lists them")
        met, reason = _evaluate_dependency(tx, dependency)
        tx.cursor.execute(
            "INSERT INTO awaited (number, target, element, how, met) VALUES (?, ?, ?, ?, ?)",
            (number, dependency.id.number, dependency.id.index, dependency.how, met),
        )
        if met is None:
            pending += 1
        blocked = blocked or reason
    tx.cursor.execute("UPDATE submission SET awaited = ? WHERE number = ?", (pending, number))
    return blocked


def recheck_dependencies(tx: QueueTransaction, number: int) -> str:
    """Evaluate dependencies again for a retry, and return why they still cannot be met, or "" if they can.

    One that was met stays so, unless its job runs again. Then the retried job waits for it again.
    """
    blocked = ""
    tx.flush()  # a dependency may have been retried in this transaction
    # The target of a dependency that was met may have been removed from the queue.
    rows = tx.cursor.execute(
        """
        SELECT rowid, target, element, how, met
        FROM awaited
        WHERE number = ? AND (met = 0 OR met = 1 AND target IN (SELECT number FROM submission))
        """,
        (number,),
    ).fetchall()
    for rowid, target, index, how, was_met in rows:
        met, reason = _evaluate_dependency(tx, After(JobId(target, index), AfterCondition(how)))
        if was_met and met is not None:
            continue
        tx.cursor.execute("UPDATE awaited SET met = ? WHERE rowid = ?", (met, rowid))
        if met is None:
            tx.cursor.execute("UPDATE submission SET awaited = awaited + 1 WHERE number = ?", (number,))
        blocked = blocked or reason
    return blocked


def update_dependants(tx: QueueTransaction) -> None:
    """Release or cancel the dependants of jobs that ended in this transaction, transitively."""
    tx.flush()
    # `tx.ended` has the numbers of submissions with ended jobs. Cancelling a dependant adds its number.
    while tx.ended:
        rows = tx.cursor.execute(
            "SELECT rowid, number, target, element, how FROM awaited WHERE target = ? AND met IS NULL",
            (tx.ended.pop(),),
        ).fetchall()
        for rowid, number, target, index, how in rows:
            met, reason = _evaluate_dependency(tx, After(JobId(target, index), AfterCondition(how)))
            if met is None:
                continue
            tx.cursor.execute("UPDATE awaited SET met = ? WHERE rowid = ?", (met, rowid))
            tx.cursor.execute("UPDATE submission SET awaited = awaited - 1 WHERE number = ?", (number,))
            tx.touch(number)  # so that readers of the queue see the submission as changed
            tx.reload.add(number)
            if reason:  # the dependency can never be met
                _cancel_blocked(tx, number, reason)
        tx.flush()


def _cancel_blocked(tx: QueueTransaction, number: int, reason: str) -> None:
    """Cancel the waiting jobs of a submission that can never start."""
    for state in (JobState.QUEUED, JobState.HELD):
        changed = tx.cursor.execute(
            "UPDATE job SET state = ?, why = ?, ended = ?, wish = '' WHERE number = ? AND state = ?",
            (JobState.CANCELLED, reason, tx.now, number, state),
        ).rowcount
        if changed:
            tx.count_change(number, state, JobState.CANCELLED, changed)
            tx.record_end(number, tx.now)  # also adds it to `tx.ended`, for `update_dependants`
            tx.reload.add(number)


def _exists(tx: QueueTransaction, id: JobId) -> bool:
    if id.index is None:
        cursor = tx.cursor.execute("SELECT 1 FROM submission WHERE number = ?", (id.number,))
    else:
        cursor = tx.cursor.execute("SELECT 1 FROM job WHERE number = ? AND element = ?", (id.number, element_of(id)))
    return cursor.fetchone() is not None


def _evaluate_dependency(tx: QueueTransaction, after: After) -> tuple[bool | None, str]:
    """Return whether a dependency is met (None while pending), and the reason if it never can be.

    The condition OK needs all jobs to succeed, FAILED needs one to fail or be lost, and ANY accepts every end.
    """
    counts = _final_counts(tx, after.id)
    if counts is None:
        return None, ""
    if after.how == AfterCondition.ANY:
        return True, ""

    if after.how == AfterCondition.OK:
        for state in (JobState.FAILED, JobState.LOST, JobState.CANCELLED):
            if counts[state]:
                return False, f"depends on {after.id}, which {_STATE_PHRASES[state]}"
        return True, ""

    # The condition is FAILED.
    if counts[JobState.FAILED] or counts[JobState.LOST]:
        return True, ""
    state = JobState.CANCELLED if counts[JobState.CANCELLED] else JobState.SUCCEEDED
    return False, f"depends on the failure of {after.id}, which {_STATE_PHRASES[state]}"


def _final_counts(tx: QueueTransaction, id: JobId) -> dict[StoredState, int] | None:
    """Count the jobs of a submission, or one element of it, by state. Return None until all of them have ended."""
    if id.index is None:
        row = tx.cursor.execute(f"SELECT {COUNT_COLUMNS} FROM submission WHERE number = ?", (id.number,)).fetchone()
        counts = dict(zip(STATES, row, strict=True))
    else:
        (own_state,) = tx.cursor.execute(
            "SELECT state FROM job WHERE number = ? AND element = ?", (id.number, element_of(id))
        ).fetchone()
        counts = dict.fromkeys(STATES, 0)
        counts[own_state] = 1

    has_unfinished = any(counts[state] for state in STATES if state not in ENDED)
    return None if has_unfinished else counts


MAX_ELEMENTS = 1_000_000
_MAX_INDEX = 999_999_999
"""The largest index that fits in an attempt key."""
_INTERRUPT_CHECK = 10_000
"""Rows between checks for Ctrl-C."""


def submit(
    tx: QueueTransaction,
    spec: Spec,
    *,
    user: str,
    array: Sequence[int],
    each: Sequence[str],
    after: Sequence[After],
    held: bool,
) -> int:
    """Insert a submission and return its number. Raises UsageError.

    It is an array if it has indices in `array` or items in `each`. `after` has its dependencies. If one of them
    can never be met, the jobs are cancelled at once.
    """
    elements = _elements(array, each)
    command = normalise_text(spec.command)  # removes a byte order mark and Windows line endings
    if command != spec.command:
        spec = replace(spec, command=command)
    number = _insert_submission(tx, spec, user, is_array=bool(array or each))

    state = JobState.HELD if held else JobState.QUEUED
    rows = _job_rows(number, str(state.value), elements)
    tx.cursor.executemany("INSERT INTO job (number, element, state, item) VALUES (?, ?, ?, ?)", rows)
    job_count = len(array) or len(each) or 1
    tx.count_change(number, old=None, new=state, jobs=job_count)
    tx.reload.add(number)

    if after:
        tx.flush()  # a dependency may have been submitted in this transaction
    blocked = _add_dependencies(tx, number, after)
    if blocked:
        tx.flush()
        _cancel_blocked(tx, number, blocked)
    return number


def _insert_submission(tx: QueueTransaction, spec: Spec, user: str, *, is_array: bool) -> int:
    """Store what all jobs of a new submission share, and return its number."""
    number = tx.cursor.execute(
        """
        INSERT INTO submission (name, user, priority, submitted, cpus, labels, retries, is_array, inventory, stage)
        VALUES (?, ?, ?, ?, ?, ?, ?, ?, ?, 'waiting')
        """,
        (
            to_utf8(spec.name),
            to_utf8(user),
            spec.priority,
            tx.now,
            spec.needs.cpus,
            json.dumps(dict(spec.labels)),
            spec.retries,
            is_array,
            tx.scope.id,
        ),
    ).lastrowid
    assert number is not None
    tx.cursor.execute("INSERT INTO spec (number, body) VALUES (?, ?)", (number, schema.encode_spec(spec)))
    return number


def _job_rows(
    number: int, state: str, elements: Iterator[tuple[int, bytes | None]]
) -> Iterator[tuple[int, int, str, bytes | None]]:
    """Yield the rows for the table `job`. Raises KeyboardInterrupt if the user presses Ctrl-C meanwhile."""
    for position, (element, item) in enumerate(elements):
        # The CLI blocks SIGINT so that committed numbers are always printed. Before the commit, Ctrl-C still aborts.
        if position % _INTERRUPT_CHECK == 0 and signal.SIGINT in signal.sigpending():
            signal.sigwait({signal.SIGINT})
            raise KeyboardInterrupt
        yield number, element, state, item


def _elements(array: Sequence[int], each: Sequence[str]) -> Iterator[tuple[int, bytes | None]]:
    """Return the element number and the encoded item of each job of a new submission. Raises UsageError.

    The numbers are the indices in `array`, or count the items of `each` from 1. Only the jobs of `each` have an item.
    """
    if array and each:
        raise UsageError("an array has indices or items, not both")
    size = len(array) or len(each)
    if size > MAX_ELEMENTS:
        raise UsageError(f"array too large: {size:,} elements, at most {MAX_ELEMENTS:,}")

    if array:
        _validate_indices(array)
        return ((index, None) for index in array)
    if each:
        return enumerate(_encode_items(each), start=1)
    return iter([(NO_INDEX, None)])


def _validate_indices(array: Sequence[int]) -> None:
    smallest = min(array)
    largest = max(array)
    if smallest < 0 or largest > _MAX_INDEX:
        invalid = smallest if smallest < 0 else largest
        raise UsageError(f"invalid array index {invalid}: must be 0 to {_MAX_INDEX}")
    if len(set(array)) != len(array):
        raise UsageError("an index occurs more than once in the array")


def _encode_items(items: Sequence[str]) -> list[bytes]:
    if any("\0" in item for item in items):
        raise UsageError("invalid item: contains a NUL character")
    try:
        return [item.encode("utf-8", "surrogateescape") for item in items]
    except UnicodeEncodeError:
        raise UsageError("invalid item: cannot be encoded as UTF-8") from None


def prune(database: Database, before: float, most: int, limit: int | None = None) -> list[int]:
    """Delete old submissions in one transaction, and return their numbers.

    Only ended submissions are deleted: those that ended before the time `before`, and as many of the oldest as is
    necessary to keep at most `most` ended jobs. With a `limit`, only that many of the oldest submissions go.
    """
    count_jobs = " + ".join(STATES)  # the sum of the columns that count the jobs by state
    rows = database.rows(
        f"SELECT number, ended, {count_jobs} FROM submission WHERE stage = 'ended' ORDER BY ended DESC"
    )
    jobs_so_far = 0
    old = []
    for number, ended, jobs in rows:
        jobs_so_far += jobs
        if ended < before or jobs_so_far > most:
            old.append(number)
    if not old:
        return []

    if limit is not None:
        old = old[-limit:]
    with database.write() as cursor:
        return [number for number in old if _delete_submission(cursor, number)]


def _delete_submission(cursor: sqlite3.Cursor, number: int) -> bool:
    """Delete an ended submission, and update the totals. Return False if it is gone or was retried meanwhile."""
    row = cursor.execute(f"SELECT stage, {COUNT_COLUMNS} FROM submission WHERE number = ?", (number,)).fetchone()
    if row is None:
        return False
    stage, *counts = row
    if stage != "ended":
        return False

    # ON DELETE CASCADE removes the child rows.
    cursor.execute("DELETE FROM submission WHERE number = ?", (number,))
    # The table `total` has the sums for the whole queue, under names such as `jobs failed`.
    decrements = [(1, "submissions ended")]
    decrements += [(count, f"jobs {state}") for state, count in zip(STATES, counts, strict=True) if count]
    cursor.executemany("UPDATE total SET jobs = jobs - ? WHERE what = ?", decrements)
    # `changes` counts the queue's changes, and `forgot` is the number of the last one that has deleted a submission.
    # From these, other processes learn that their caches are out of date.
    cursor.execute("UPDATE queue SET changes = changes + 1, forgot = changes + 1")
    return True
