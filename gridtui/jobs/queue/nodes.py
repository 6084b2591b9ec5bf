"""Drained nodes, and the quarantine of nodes on which jobs keep failing.

The job itself may be at fault. So a failure counts against the node only if the submission's recent jobs have all failed there, and have all
succeeded on another node.
"""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import replace
from typing import Any

from ...model import clean
from ..model import Cause
from .model import NodeRestriction
from .transaction import QueueTransaction

RECENT_ATTEMPTS = 500
MAX_FAILURES = 5
MAX_SANDBOX_FAILURES = 3
FIRST_QUARANTINE = 300.0
"""Seconds. Each further quarantine lasts twice as long."""
MAX_QUARANTINE = 4 * 3600.0

NODE_FAULTS = frozenset({None, Cause.EXIT, Cause.DISK})
"""Exceeding a time or memory limit is the job's own fault."""
EX_DATAERR = 65
"""The exit status for invalid input (sysexits.h), which is not the node's fault."""

_COUNT_CHANGE = "UPDATE queue SET changes = changes + 1 WHERE changes > 0"
"""So that replicas get a new copy, unless the queue has never had a job."""
COLUMNS = "name, drained, drained_why, why, quarantined, failures, broken, quarantines"
WRONG_RESULTS = "SELECT node, wrong, last_wrong, unchecked FROM reliability WHERE wrong > 0 ORDER BY node"


def record_failure(tx: QueueTransaction, node: str, number: int, cause: Cause | None, reason: str) -> None:
    if not node or cause not in NODE_FAULTS:
        return
    results = tx.cursor.execute(
        "SELECT node, min(ok), max(ok) FROM (SELECT node, exit = 0 AS ok FROM attempt"
        " WHERE number = ? AND exit IS NOT NULL AND coalesce(cause, 'exit') = 'exit' ORDER BY element DESC LIMIT ?) GROUP BY node",
        (number, RECENT_ATTEMPTS),
    ).fetchall()
    works_elsewhere = any(name != node and always for name, always, _ in results)
    if cause is Cause.DISK or (works_elsewhere and not any(name == node and ever for name, _, ever in results)):
        _count_failure(tx, node, "failures", MAX_FAILURES, reason)


def record_sandbox_failure(tx: QueueTransaction, node: str, reason: str) -> None:
    if node:
        _count_failure(tx, node, "broken", MAX_SANDBOX_FAILURES, reason)


def _count_failure(tx: QueueTransaction, node: str, column: str, limit: int, reason: str) -> None:
    tx.cursor.execute("INSERT OR IGNORE INTO node (name) VALUES (?)", (node,))
    count, until, quarantines = tx.cursor.execute(
        f"SELECT {column}, quarantined, quarantines FROM node WHERE name = ?", (node,)
    ).fetchone()
    count += 1
    if count >= limit and until <= tx.now:
        until = tx.now + min(MAX_QUARANTINE, FIRST_QUARANTINE * 2 ** min(quarantines, 10))
        quarantines += 1
    # After a quarantine, a single failure starts the next one.
    tx.cursor.execute(
        f"UPDATE node SET {column} = ?, why = ?, quarantined = ?, quarantines = ? WHERE name = ?",
        (min(count, limit - 1) if until > tx.now else count, clean(reason, 200), until, quarantines, node),
    )


def record_success(tx: QueueTransaction, node: str) -> None:
    """Reset the node's failure counts and quarantine."""
    tx.cursor.execute(
        "UPDATE node SET failures = 0, broken = 0, quarantines = 0, quarantined = 0, why = ''"
        " WHERE name = ? AND (failures > 0 OR broken > 0 OR quarantines > 0)",
        (node,),
    )


def drain(step: QueueTransaction, node: str, why: str) -> None:
    step.cursor.execute(
        "INSERT INTO node (name, drained, drained_why) VALUES (?, 1, ?)"
        " ON CONFLICT (name) DO UPDATE SET drained = 1, drained_why = excluded.drained_why",
        (node, clean(why, 200)),
    )
    step.cursor.execute("REPLACE INTO drain_request VALUES (?, 1, ?)", (node, clean(why, 200)))
    step.cursor.execute(_COUNT_CHANGE)


def undrain(tx: QueueTransaction, node: str) -> None:
    tx.cursor.execute("DELETE FROM node WHERE name = ?", (node,))
    tx.cursor.execute("REPLACE INTO drain_request VALUES (?, 0, '')", (node,))
    tx.cursor.execute(_COUNT_CHANGE)


def parse_restrictions(rows: Iterable[tuple[Any, ...]]) -> dict[str, NodeRestriction]:
    """Convert rows of COLUMNS, omitting unrestricted nodes."""
    restrictions = {}
    for name, drained, drained_why, why, quarantined, failures, bad, quarantines in rows:
        if drained or quarantined or failures or bad:
            reason = drained_why if drained else why
            restrictions[name] = NodeRestriction(name, bool(drained), reason, quarantined, failures, bad, quarantines)
    return restrictions


def add_wrong_results(
    restrictions: dict[str, NodeRestriction], rows: Iterable[tuple[Any, ...]]
) -> dict[str, NodeRestriction]:
    """Add rows of WRONG_RESULTS to the restrictions."""
    for name, wrong, job, unchecked in rows:
        known = restrictions.get(name, NodeRestriction(name))
        reason = f"wrong result in job {job}" if wrong == 1 else f"{wrong} wrong results, the last in job {job}"
        reason += f"; {unchecked} of its results were accepted unchecked" if unchecked else ""
        restrictions[name] = replace(known, wrong_results=wrong, why=known.why if known.drained else reason)
    return restrictions
