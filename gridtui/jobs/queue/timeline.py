"""When jobs started and ended, for the marks of plots. Each call opens the queue itself, so any thread may use it."""

from __future__ import annotations

import json
from collections.abc import Sequence
from contextlib import closing
from typing import Any

from ..._base.store.database import Database
from ...model import clean
from ...monitor.timeline import Mark, MarkKind, Window
from ...settings import state_folder
from .connection import NAME
from .schema import MIGRATIONS

# The first start and the number of starts in each step of ?3 seconds from ?1 to ?2, on the nodes in the JSON list ?4.
# The union has the ended attempts, then the running ones. The longest duration bounds how late one can have ended.
_STARTS = """
    SELECT min(started), node, number, (SELECT name FROM submission s WHERE s.number = a.number), count(*)
    FROM (
        SELECT started, node, number
        FROM attempt INDEXED BY attempt_ended
        WHERE ended > ?1 AND ended < ?2 + (SELECT longest FROM queue) + 1
        UNION ALL
        SELECT a.started, a.node, number
        FROM submission INDEXED BY submission_active
        CROSS JOIN job j INDEXED BY job_state USING (number)
        CROSS JOIN attempt a USING (number, element, attempt)
        WHERE (stage = 'running' OR engine_queued + engine_held > 0)
          AND j.state IN ('running', 'frozen')
          AND a.ended IS NULL
    ) a
    WHERE started >= ?1 AND started < ?2 AND node IN (SELECT value FROM json_each(?4))
    GROUP BY CAST((started - ?1) / ?3 AS INTEGER)
"""
# The numbers of jobs that have succeeded and failed since ?1, on the nodes in the JSON list ?2.
_ENDS = """
    SELECT count(*) FILTER (WHERE j.state = 'succeeded'), count(*) FILTER (WHERE j.state IN ('failed', 'lost'))
    FROM attempt a INDEXED BY attempt_ended
    CROSS JOIN job j USING (number, element, attempt)
    WHERE a.ended > ?1 AND a.node IN (SELECT value FROM json_each(?2))
"""


def list_job_marks(window: Window, nodes: Sequence[str]) -> list[Mark]:
    """Return marks for the starts of jobs on these nodes. Blocks. Raises StateError.

    Each step of the window gets at most one mark, which describes the first start and counts all of them.
    """
    rows = _query(_STARTS, window.since, window.until, window.step, json.dumps(nodes))
    return [
        Mark(started, MarkKind.JOB, node, clean(f"job {number} ({name}) started"), total)
        for started, node, number, name, total in rows
    ]


def count_ended_jobs(since: float, nodes: Sequence[str]) -> tuple[int, int]:
    """Return how many jobs have succeeded and failed on these nodes since a time. Blocks. Raises StateError."""
    rows = _query(_ENDS, since, json.dumps(nodes))
    if not rows:
        return 0, 0
    succeeded, failed = rows[0]
    return succeeded, failed


def _query(sql: str, *parameters: object) -> list[tuple[Any, ...]]:
    """Return the rows of a query on the queue. If there is no queue, return none, and do not create it."""
    if not (state_folder() / f"{NAME}.db").exists():
        return []
    with closing(Database.open(NAME, MIGRATIONS)) as database:
        return database.rows(sql, parameters)
