"""Insert and prune submissions, and evaluate their dependencies.

A submission has one row of shared data and one short row per job. It can depend only on lower numbers, so cycles are impossible. A
dependency is evaluated when all of its jobs have ended, so a failed array element can be retried while others run.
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
from .transaction import NO_INDEX, STATES, QueueTransaction, StoredState, element_of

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
    for dependency in dict.fromkeys(after):
        if dependency.id.number >= number or not _exists(tx, dependency.id):
            raise UsageError(f"unknown job {dependency.id} in dependency", hint="`gridtui job list` lists them")
        met, reason = _evaluate_dependency(tx, dependency)
        tx.cursor.execute(
            "INSERT INTO awaited (number, target, element, how, met) VALUES (?, ?, ?, ?, ?)",
            (number, dependency.id.number, dependency.id.index, dependency.how, met),
        )
        pending += met is None
        blocked = blocked or reason
    tx.cursor.execute("UPDATE submission SET awaited = ? WHERE number = ?", (pending, number))
    return blocked


def recheck_dependencies(tx: QueueTransaction, number: int) -> str:
    """Evaluate failed dependencies again for a retry, and return why they still cannot be met, or "" if they can."""
    blocked = ""
    tx.flush()  # a dependency may have been retried in this transaction
    rows = tx.cursor.execute(
        "SELECT rowid, target, element, how FROM awaited WHERE number = ? AND met = 0", (number,)
    ).fetchall()
    for rowid, target, index, how in rows:
        met, reason = _evaluate_dependency(tx, After(JobId(target, index), AfterCondition(how)))
        tx.cursor.execute("UPDATE awaited SET met = ? WHERE rowid = ?", (met, rowid))
        if met is None:
            tx.cursor.execute("UPDATE submission SET awaited = awaited + 1 WHERE number = ?", (number,))
        blocked = blocked or reason
    return blocked


def update_dependants(tx: QueueTransaction) -> None:
    """Release or cancel the dependants of jobs that ended in this transaction, transitively."""
    tx.flush()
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
            tx.touch(number)
            tx.reload.add(number)
            if reason:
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
            tx.record_end(number, tx.now)
            tx.reload.add(number)


def _exists(tx: QueueTransaction, id: JobId) -> bool:
    if id.index is None:
        cursor = tx.cursor.execute("SELECT 1 FROM submission WHERE number = ?", (id.number,))
    else:
        cursor = tx.cursor.execute("SELECT 1 FROM job WHERE number = ? AND element = ?", (id.number, element_of(id)))
    return cursor.fetchone() is not None


def _evaluate_dependency(tx: QueueTransaction, after: After) -> tuple[bool | None, str]:
    """Return whether a dependency is met (None while pending), and the reason if it never can be."""
    counts = _final_counts(tx, after.id)
    if counts is None:
        return None, ""
    bad = counts[JobState.FAILED] + counts[JobState.LOST]
    if after.how is AfterCondition.ANY or (after.how is AfterCondition.FAILED and bad):
        return True, ""
    if after.how is AfterCondition.OK:
        for state in (JobState.FAILED, JobState.LOST, JobState.CANCELLED):
            if counts[state]:
                return False, f"depends on {after.id}, which {_STATE_PHRASES[state]}"
        return True, ""
    state = JobState.CANCELLED if counts[JobState.CANCELLED] else JobState.SUCCEEDED
    return False, f"depends on the failure of {after.id}, which {_STATE_PHRASES[state]}"


def _final_counts(tx: QueueTransaction, id: JobId) -> dict[StoredState, int] | None:
    """Count jobs by state; None until all have ended."""
    if id.index is not None:
        (word,) = tx.cursor.execute(
            "SELECT state FROM job WHERE number = ? AND element = ?", (id.number, element_of(id))
        ).fetchone()
        counts = {state: int(state == word) for state in STATES}
    else:
        row = tx.cursor.execute(f"SELECT {', '.join(STATES)} FROM submission WHERE number = ?", (id.number,)).fetchone()
        counts = dict(zip(STATES, row, strict=True))
    return counts if not any(counts[state] for state in STATES if state not in ENDED) else None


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
    """Insert a submission and return its number. Raises UsageError."""
    rows = _elements(array, each)
    command = normalise_text(spec.command)
    if command != spec.command:
        spec = replace(spec, command=command)
    state = JobState.HELD if held else JobState.QUEUED
    number = tx.cursor.execute(
        "INSERT INTO submission (name, user, priority, submitted, cpus, labels, retries, is_array, inventory, stage)"
        " VALUES (?, ?, ?, ?, ?, ?, ?, ?, ?, 'waiting')",
        (
            to_utf8(spec.name),
            to_utf8(user),
            spec.priority,
            tx.now,
            spec.needs.cpus,
            json.dumps(dict(spec.labels)),
            spec.retries,
            bool(array or each),
            tx.scope.id,
        ),
    ).lastrowid
    assert number is not None
    tx.cursor.execute("INSERT INTO spec (number, body) VALUES (?, ?)", (number, schema.encode_spec(spec)))
    tx.cursor.executemany(
        "INSERT INTO job (number, element, state, item) VALUES (?, ?, ?, ?)", _job_rows(number, str(state.value), rows)
    )
    tx.count_change(number, None, state, len(array) or len(each) or 1)
    tx.reload.add(number)
    if after:
        tx.flush()  # a dependency may have been submitted in this transaction
    blocked = _add_dependencies(tx, number, after)
    if blocked:
        tx.flush()
        _cancel_blocked(tx, number, blocked)
    return number


def _job_rows(
    number: int, state: str, rows: Iterator[tuple[int, bytes | None]]
) -> Iterator[tuple[int, int, str, bytes | None]]:
    for at, (element, item) in enumerate(rows):
        # The CLI blocks SIGINT so that committed numbers are always printed. Before the commit, Ctrl-C still aborts.
        if at % _INTERRUPT_CHECK == 0 and signal.SIGINT in signal.sigpending():
            signal.sigwait({signal.SIGINT})
            raise KeyboardInterrupt
        yield number, element, state, item


def _elements(array: Sequence[int], each: Sequence[str]) -> Iterator[tuple[int, bytes | None]]:
    """Validate an array and return (element, item) for each job."""
    if array and each:
        raise UsageError("an array has indices or items, not both")
    if len(array) > MAX_ELEMENTS or len(each) > MAX_ELEMENTS:
        raise UsageError(f"array too large: {len(array) or len(each):,} elements, at most {MAX_ELEMENTS:,}")
    if array:
        least = min(array)
        largest = max(array)
        if least < 0 or largest > _MAX_INDEX:
            raise UsageError(f"invalid array index {least if least < 0 else largest}: must be 0 to {_MAX_INDEX}")
        if len(set(array)) != len(array):
            raise UsageError("an index occurs more than once in the array")
        return ((index, None) for index in array)
    if each:
        if any("\0" in item for item in each):
            raise UsageError("invalid item: contains a NUL character")
        try:
            items = [item.encode("utf-8", "surrogateescape") for item in each]
        except UnicodeEncodeError:
            raise UsageError("invalid item: cannot be encoded as UTF-8") from None
        return enumerate(items, 1)
    return iter(((NO_INDEX, None),))


def prune(database: Database, before: float, most: int, limit: int | None = None) -> list[int]:
    """Implement `Queue.dispatch.prune`, in one transaction."""
    left = most
    old = []
    jobs = " + ".join(STATES)
    rows = database.rows(f"SELECT number, ended, {jobs} FROM submission WHERE stage = 'ended' ORDER BY ended DESC")
    for number, ended, count in rows:
        left -= count
        if ended < before or left < 0:
            old.append(number)
    if not old:
        return []
    with database.write() as cursor:
        return [number for number in (old if limit is None else old[-limit:]) if _delete_submission(cursor, number)]


def _delete_submission(cursor: sqlite3.Cursor, number: int) -> bool:
    row = cursor.execute(f"SELECT stage, {', '.join(STATES)} FROM submission WHERE number = ?", (number,)).fetchone()
    if row is None or row[0] != "ended":
        return False  # retried meanwhile
    # ON DELETE CASCADE removes the child rows.
    cursor.execute("DELETE FROM submission WHERE number = ?", (number,))
    cursor.executemany(
        "UPDATE total SET jobs = jobs - ? WHERE what = ?",
        [
            (1, "submissions ended"),
            *((count, f"jobs {state}") for state, count in zip(STATES, row[1:], strict=True) if count),
        ],
    )
    cursor.execute("UPDATE queue SET changes = changes + 1, forgot = changes + 1")
    return True
