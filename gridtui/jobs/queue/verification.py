"""Count the results of verified jobs, and track how reliable each node's results are.

The runs of a job are consecutive attempts on nodes of different owners. Attempts with equal results have the same
`result`. Sampling follows BOINC's adaptive replication: a node needs a series of confirmed results, and one wrong
result ends the series. Of a node with such a series, only a sample of the results is checked by another run.

A job is identified by its submission's `number` and its `element`, the index in an array. A *vote* is a result that is
not confirmed yet, so its attempt has the verdict PENDING.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from typing import TYPE_CHECKING, NamedTuple

from ..model import AttemptKey, ResultVerdict
from .transaction import NO_INDEX, QueueTransaction, element_of

if TYPE_CHECKING:
    import sqlite3

RELIABLE_AFTER = 10
"""Consecutive confirmed results after which a node's results may be sampled."""
FORGIVEN_AFTER = 100
"""Consecutive confirmed results after which a node's wrong results no longer count."""


class Vote(NamedTuple):
    """The result of a successful attempt that is not confirmed yet."""

    attempt: int
    node: str
    owner: str
    result: str


@dataclass(frozen=True, slots=True)
class VerificationResult:
    """What a new result means for its job."""

    vote: Vote
    verdict: ResultVerdict
    """PENDING needs another run, UNDECIDED fails the job, and the others accept the result."""
    note: str
    wrong: tuple[Vote, ...] = ()
    """Earlier results that the accepted one refutes."""
    copies: tuple[int, ...] = ()
    """Earlier attempts that agree with the accepted one."""


def select_votes(cursor: sqlite3.Cursor, key: AttemptKey) -> list[Vote]:
    """Return the unconfirmed results of all attempts of the job to which `key` belongs, oldest first."""
    rows = cursor.execute(
        """
        SELECT attempt, node, owner, result
        FROM attempt
        WHERE number = ? AND element = ? AND verdict = ?
        ORDER BY attempt
        """,
        (key.id.number, element_of(key.id), ResultVerdict.PENDING),
    )
    return [Vote(*row) for row in rows]


def select_voters(
    cursor: sqlite3.Cursor, number: int, element: int | None = None
) -> Mapping[int | None, frozenset[str]]:
    """Return the owners of the nodes that have voted on each queued job of a submission.

    The keys are the jobs' indices, or None for a job that is no array. With `element`, only that job is looked at.
    """
    element_filter = "" if element is None else f" AND a.element = {element:d}"
    # The index `attempt_vote` has only the votes. CROSS JOIN makes SQLite start from them, and not from all the jobs.
    rows = cursor.execute(
        f"""
        SELECT a.element, a.owner
        FROM attempt a INDEXED BY attempt_vote
        CROSS JOIN job j USING (number, element)
        WHERE a.number = ?
          AND a.verdict = 'pending'
          AND j.state = 'queued'{element_filter}
        """,
        (number,),
    )
    voters: dict[int | None, frozenset[str]] = {}
    for stored_element, owner in rows:
        index = None if stored_element == NO_INDEX else stored_element
        voters[index] = voters.get(index, frozenset()) | {owner}
    return voters


def is_reliable(cursor: sqlite3.Cursor, node: str) -> bool:
    """Whether a node has had enough confirmed results in a row, and has no wrong result that still counts."""
    query = "SELECT 1 FROM reliability WHERE node = ? AND series >= ? AND wrong = 0"
    return cursor.execute(query, (node, RELIABLE_AFTER)).fetchone() is not None


def record_verification(tx: QueueTransaction, key: AttemptKey, verification: VerificationResult) -> None:
    """Store a job's new result. If that decides the job, give all its results a verdict, and rate their nodes."""
    job = (key.id.number, element_of(key.id))
    where = "WHERE number = ? AND element = ? AND attempt = ?"
    new_vote = verification.vote
    tx.cursor.execute(
        f"UPDATE attempt SET owner = ?, result = ?, verdict = 'pending' {where}",
        (new_vote.owner, new_vote.result, *job, new_vote.attempt),
    )
    if verification.verdict is ResultVerdict.PENDING:
        return

    for vote in select_votes(tx.cursor, key):  # the new one is among them
        verdict = ResultVerdict.WRONG if vote in verification.wrong else verification.verdict
        # An attempt that only repeats the accepted result loses its output directory, the column `fetched`.
        is_copy = vote.attempt in verification.copies
        tx.cursor.execute(
            f"UPDATE attempt SET verdict = ?, fetched = CASE WHEN ? THEN '' ELSE fetched END {where}",
            (verdict, is_copy, *job, vote.attempt),
        )
        _rate_node(tx, vote.node, verdict, key)


def _rate_node(tx: QueueTransaction, node: str, verdict: ResultVerdict, key: AttemptKey) -> None:
    """Update a node's reliability after the verdict on its result for the job of `key`."""
    assignments = _ASSIGNMENTS_BY_VERDICT.get(verdict)
    if not assignments:
        return
    stored_name = tx.scope.qualify(node)  # may add the inventory's id, because two inventories can use one name
    tx.cursor.execute("INSERT OR IGNORE INTO reliability (node) VALUES (?)", (stored_name,))
    parameters = {"node": stored_name, "job": str(key.id)}
    tx.cursor.execute(f"UPDATE reliability SET {assignments} WHERE node = :node", parameters)


# What each verdict does to a node's row in the table `reliability`. `series` counts its confirmed results in a row.
_ASSIGNMENTS_BY_VERDICT = {
    ResultVerdict.CONFIRMED: (
        f"series = series + 1, wrong = CASE WHEN series + 1 < {FORGIVEN_AFTER} THEN wrong ELSE 0 END"
    ),
    ResultVerdict.WRONG: "series = 0, wrong = wrong + 1, last_wrong = :job",
    ResultVerdict.UNCHECKED: "unchecked = unchecked + 1",
}
