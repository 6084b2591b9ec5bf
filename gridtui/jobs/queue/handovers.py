"""Which submissions are handed over to the nodes, and how far that has come. `dispatch/backlog.py` does the work.

The jobs of a submission that is *handed over* go into *backlogs*: lists that the nodes work through without this
machine. An attempt is *abandoned* if it was given up because its node stopped answering; it may still run there.

A *submission* is one job or an array of jobs, and its row has a column for each state that counts its jobs in it. A job
in a backlog has the state `engine_queued`. An *attempt* is one start of a job, and is `bad` if it failed or was
refused.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from typing import Literal, NamedTuple

from ..._base.store.database import Database
from ...model import clean
from ..model import AttemptKey, JobId
from .schema import attempt_column
from .scope import Scope
from .transaction import QueueTransaction, element_of, job_id
from .transitions import IS_ABANDONED, UNCONFIRMED

HandoverMode = Literal["", "detached", "explicit"]
"""How a submission was handed over: not at all, when it was submitted, or by `gridtui job handover`.

The jobs of a node that stops answering run again elsewhere, except in the mode "explicit".
"""
_JUST_ENDED = 0.5
"""Seconds for which a retry delay counts as having just ended."""
WAITS_FOR_NODE = "after `job handover`, the jobs there run nowhere else unless you cancel and retry them"


class HandedSubmission(NamedTuple):
    """A submission that is handed over to the nodes and has not ended."""

    mode: HandoverMode
    unsent: str
    """Why its ready jobs are in no backlog; empty until a dispatcher has tried."""
    user: str
    priority: int
    submitted: float
    active: int
    """Jobs that nodes have, running or not."""


def set_mode(tx: QueueTransaction, numbers: Iterable[int], mode: HandoverMode) -> None:
    for number in numbers:
        tx.cursor.execute("UPDATE submission SET handover = ? WHERE number = ?", (mode, number))
        tx.touch(number)


class HandoverRecords:
    """`Queue.handovers`: the progress of handing submissions over to the nodes. Methods raise StateError.

    `scope.condition` is SQL that selects the submissions of one inventory.
    """

    def __init__(self, database: Database, scope: Scope) -> None:
        self._database = database
        self._scope = scope

    def read(self) -> dict[int, HandedSubmission]:
        """Return the handed-over submissions that have not ended, by number."""
        rows = self._database.rows(
            f"""
            SELECT number, handover, unsent, user, priority, submitted, starting + running + frozen + engine_queued
            FROM submission INDEXED BY submission_handover
            WHERE handover <> '' AND stage <> 'ended' AND {self._scope.condition}
            """
        )
        return {number: HandedSubmission(*row) for number, *row in rows}

    def set_reasons(self, reasons: Mapping[int, str]) -> None:
        """Store, by submission, why its ready jobs are in no backlog."""
        if reasons:
            with self._database.write() as cursor:
                rows = [(clean(reason, limit=300), number) for number, reason in reasons.items()]
                cursor.executemany("UPDATE submission SET unsent = ? WHERE number = ?", rows)

    def read_failures(self, id: JobId) -> tuple[int, float, frozenset[str]]:
        """Return how many retries a job has used, when it may start, and the nodes where it has failed."""
        job = id.number, element_of(id)
        ((count, not_before),) = self._database.rows(
            "SELECT failures, not_before FROM job WHERE number = ? AND element = ?", job
        )
        nodes = self._database.rows("SELECT node FROM attempt WHERE number = ? AND element = ? AND bad = 1", job)
        return count, not_before, frozenset(node for (node,) in nodes)

    def list_abandoned(self, numbers: Iterable[int]) -> dict[AttemptKey, str]:
        """Return the abandoned attempts of these submissions, each with the node that may still start or run it."""
        sql = f"""
            SELECT inventory, element, attempt, node
            FROM submission
            JOIN attempt USING (number)
            WHERE number = ? AND {IS_ABANDONED} AND {self._scope.condition}
        """
        abandoned = {}
        for number in numbers:
            for inventory, element, attempt, node in self._database.rows(sql, (number,)):
                key = AttemptKey(inventory, job_id(number, element), attempt)
                abandoned[key] = node
        return abandoned

    def list_abandoned_nodes(self) -> set[str]:
        """Return the nodes that have abandoned attempts."""
        sql = f"""
            SELECT DISTINCT node
            FROM submission
            JOIN attempt USING (number)
            WHERE {IS_ABANDONED} AND {self._scope.condition}
        """
        return {node for (node,) in self._database.rows(sql)}

    def confirm_cancels(self, keys: Iterable[AttemptKey]) -> None:
        """Record that the nodes of these abandoned attempts have received a cancel after all."""
        job = "number = ?1 AND element = ?2"
        with self._database.write() as cursor:
            for key in keys:
                ids = key.id.number, element_of(key.id)
                # An attempt counts as abandoned only while it is `lost`.
                cursor.execute(f"UPDATE attempt SET lost = 0 WHERE {job} AND attempt = ?3", (*ids, key.attempt))
                # The column `why` has the text `UNCONFIRMED`, which warns that the job may still run. If the job has no
                # abandoned attempt left, replace that text by "cancelled".
                cursor.execute(
                    f"""
                    UPDATE job
                    SET why = replace(why, ?3, 'cancelled')
                    WHERE {job}
                      AND NOT EXISTS (SELECT 1 FROM attempt WHERE {job} AND {IS_ABANDONED})
                    """,
                    (*ids, UNCONFIRMED),
                )

    def has_delayed(self, now: float, seconds: float) -> bool:
        """Whether a handed-over job that is on no node ends its retry delay within `seconds`, or has just done so."""
        # CROSS JOIN is an ordinary join here. It makes SQLite read the submissions first, and then only their jobs.
        sql = f"""
            SELECT 1
            FROM submission INDEXED BY submission_handover
            CROSS JOIN job USING (number)
            WHERE handover <> ''
              AND stage <> 'ended'
              AND state = 'queued'
              AND not_before BETWEEN ? AND ?
              AND {self._scope.condition}
            LIMIT 1
        """
        return bool(self._database.value(sql, (now - _JUST_ENDED, now + seconds)))

    def list_unconfirmed(self, number: int) -> set[JobId]:
        """Return the jobs that were sent to nodes and have no answer yet."""
        # A `starting` job never has an answer. An `engine_queued` job has none while it is being sent to the backlog.
        is_sending = attempt_column("is_sending")  # a subquery that reads this column of the job's current attempt
        sql = f"""
            SELECT element
            FROM job
            WHERE number = ?
              AND state IN ('starting', 'engine_queued')
              AND (state = 'starting' OR {is_sending})
        """
        return {job_id(number, element) for (element,) in self._database.rows(sql, (number,))}
