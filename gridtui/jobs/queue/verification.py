"""Count the results of verified jobs, and track how reliable each node's results are.

The runs of a job are consecutive attempts on nodes of different owners. Attempts with equal results have the same `result`. Sampling
follows BOINC's adaptive replication: a node needs a series of confirmed results, and one wrong result ends the series.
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
    rows = cursor.execute(
        "SELECT attempt, node, owner, result FROM attempt WHERE number = ? AND element = ? AND verdict = ? ORDER BY attempt",
        (key.id.number, element_of(key.id), ResultVerdict.PENDING),
    )
    return [Vote(*row) for row in rows]


def select_voters(
    cursor: sqlite3.Cursor, number: int, element: int | None = None
) -> Mapping[int | None, frozenset[str]]:
    """Return the owners that have computed a result, for one queued element or for all."""
    voters: dict[int | None, frozenset[str]] = {}
    for stored, owner in cursor.execute(
        "SELECT a.element, a.owner FROM attempt a INDEXED BY attempt_vote CROSS JOIN job j USING (number, element)"
        f" WHERE a.number = ? AND a.verdict = 'pending' AND j.state = 'queued'{'' if element is None else f' AND a.element = {element:d}'}",
        (number,),
    ):
        index = None if stored == NO_INDEX else stored
        voters[index] = voters.get(index, frozenset()) | {owner}
    return voters


def is_reliable(cursor: sqlite3.Cursor, node: str) -> bool:
    query = "SELECT 1 FROM reliability WHERE node = ? AND series >= ? AND wrong = 0"
    return cursor.execute(query, (node, RELIABLE_AFTER)).fetchone() is not None


def record_verification(tx: QueueTransaction, key: AttemptKey, verification: VerificationResult) -> None:
    """Store the verdicts of the job's results, and credit or blame their nodes."""
    job = (key.id.number, element_of(key.id))
    vote = verification.vote
    verdict = verification.verdict
    where = "WHERE number = ? AND element = ? AND attempt = ?"
    tx.cursor.execute(
        f"UPDATE attempt SET owner = ?, result = ?, verdict = 'pending' {where}",
        (vote.owner, vote.result, *job, vote.attempt),
    )
    if verdict is ResultVerdict.PENDING:
        return
    for earlier_vote in select_votes(tx.cursor, key):
        own = ResultVerdict.WRONG if earlier_vote in verification.wrong else verdict
        tx.cursor.execute(
            f"UPDATE attempt SET verdict = ?, fetched = CASE WHEN ? THEN '' ELSE fetched END {where}",
            (own, earlier_vote.attempt in verification.copies, *job, earlier_vote.attempt),
        )
        change = _CHANGES.get(own)
        if change:
            node = tx.scope.qualify(earlier_vote.node)
            tx.cursor.execute("INSERT OR IGNORE INTO reliability (node) VALUES (?)", (node,))
            tx.cursor.execute(f"UPDATE reliability SET {change} WHERE node = :node", {"node": node, "job": str(key.id)})


_CHANGES = {
    ResultVerdict.CONFIRMED: f"series = series + 1, wrong = wrong * (series + 1 < {FORGIVEN_AFTER})",
    ResultVerdict.WRONG: "series = 0, wrong = wrong + 1, last_wrong = :job",
    ResultVerdict.UNCHECKED: "unchecked = unchecked + 1",
}
