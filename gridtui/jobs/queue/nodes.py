"""Drained nodes, and the quarantine of nodes on which jobs keep failing.

A node gets no new jobs while a user has *drained* it, or while it is in *quarantine*, which the queue imposes for a
time.

The job itself may be at fault. So a failure counts against the node only if the submission's recent jobs have all
failed there, and have all succeeded on another node.

Drains and quarantines are stored under a *qualified* name, which is the node's name in one inventory. A drain is about
the machine, so it holds in every inventory that has that machine. An *engine* is what runs the jobs; a scheduler such
as Slurm has drains of its own, and is told of ours.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Mapping
from dataclasses import replace

from ..._base.store.database import Database
from ...model import clean
from ..model import Cause
from .inventories import InventoryRecords
from .lease import is_process_gone
from .model import NodeRestriction
from .scope import Scope, split_name
from .transaction import QueueTransaction

RECENT_ATTEMPTS = 500
MAX_FAILURES = 5
MAX_SANDBOX_FAILURES = 3
FIRST_QUARANTINE = 300.0
"""Seconds. Each further quarantine lasts twice as long."""
MAX_QUARANTINE = 4 * 3600.0

NODE_FAULTS = frozenset({None, Cause.EXIT, Cause.DISK})
"""The causes for which a node may be blamed. Exceeding a time or memory limit is the job's own fault."""
EX_DATAERR = 65
"""The exit status for invalid input (sysexits.h), which is not the node's fault."""

_COUNT_CHANGE = "UPDATE queue SET changes = changes + 1 WHERE changes > 0"
"""Marks the queue as changed, so that replicas get a new copy, unless the queue has never had a job."""


def record_failure(tx: QueueTransaction, node: str, number: int, cause: Cause | None, reason: str) -> None:
    """Count a failed job of the submission `number` against its node, if the node seems to be at fault."""
    if not node or cause not in NODE_FAULTS:
        return

    # For each node, find out whether all and whether any of the submission's recent attempts have succeeded there.
    # Only attempts whose command has exited by itself count.
    recent_results = tx.cursor.execute(
        """
        SELECT node, min(ok), max(ok)
        FROM (
            SELECT node, exit = 0 AS ok
            FROM attempt
            WHERE number = ? AND exit IS NOT NULL AND coalesce(cause, 'exit') = 'exit'
            ORDER BY element DESC
            LIMIT ?
        )
        GROUP BY node
        """,
        (number, RECENT_ATTEMPTS),
    ).fetchall()
    always_works_on = {name for name, have_all_succeeded, _ in recent_results if have_all_succeeded}
    ever_works_on = {name for name, _, has_any_succeeded in recent_results if has_any_succeeded}

    fails_only_here = node not in ever_works_on and bool(always_works_on)
    if cause is Cause.DISK or fails_only_here:  # a full disk always counts against the node
        _count_failure(tx, node, column="failures", limit=MAX_FAILURES, reason=reason)


def record_sandbox_failure(tx: QueueTransaction, node: str, reason: str) -> None:
    if node:
        _count_failure(tx, node, column="broken", limit=MAX_SANDBOX_FAILURES, reason=reason)


def _count_failure(tx: QueueTransaction, node: str, column: str, limit: int, reason: str) -> None:
    """Add one to the node's counter `column`, and put the node into quarantine if that reaches `limit`."""
    stored_name = tx.scope.qualify(node)
    tx.cursor.execute("INSERT OR IGNORE INTO node (name) VALUES (?)", (stored_name,))
    # `quarantined` is the time at which the quarantine ends, and `quarantines` counts those since the last success.
    count, until, quarantines = tx.cursor.execute(
        f"SELECT {column}, quarantined, quarantines FROM node WHERE name = ?", (stored_name,)
    ).fetchone()

    count += 1
    until = check_quarantine(until, tx.now)  # 0 if the clock was set back so far that this end is impossible
    was_in_quarantine = until > tx.now
    if count >= limit and not was_in_quarantine:
        doublings = min(quarantines, 10)  # ten are enough to reach MAX_QUARANTINE
        duration = FIRST_QUARANTINE * 2**doublings
        until = tx.now + min(MAX_QUARANTINE, duration)
        quarantines += 1
    if until > tx.now:
        count = min(count, limit - 1)  # after the quarantine, a single failure starts the next one

    tx.cursor.execute(
        f"UPDATE node SET {column} = ?, why = ?, quarantined = ?, quarantines = ? WHERE name = ?",
        (count, clean(reason, 200), until, quarantines, stored_name),
    )


def record_success(tx: QueueTransaction, node: str) -> None:
    """Reset the node's failure counts and quarantine."""
    tx.cursor.execute(
        """
        UPDATE node
        SET failures = 0, broken = 0, quarantines = 0, quarantined = 0, why = ''
        WHERE name = ? AND (failures > 0 OR broken > 0 OR quarantines > 0)
        """,
        (tx.scope.qualify(node),),
    )


def check_quarantine(until: float, now: float) -> float:
    """Return the stored end of a quarantine, or 0 if it is impossibly late, because the clock was set back."""
    return until if until <= now + MAX_QUARANTINE else 0.0


def drain(tx: QueueTransaction, node: str, why: str, process: str) -> None:
    """Stop placing jobs on a node, and store a request to drain it in the engines too.

    The drain ends with `process`, a result of `identify_process`. If that is empty, it lasts until `undrain`.
    """
    stored = tx.scope.qualify(node)
    tx.cursor.execute(
        """
        INSERT INTO node (name, drained, drained_why, drained_by)
        VALUES (?1, 1, ?2, ?3)
        ON CONFLICT (name) DO UPDATE SET drained = 1, drained_why = ?2, drained_by = ?3
        """,
        (stored, clean(why, 200), process),
    )
    request_engine_drain(tx, node, why)


def request_engine_drain(tx: QueueTransaction, node: str, why: str) -> None:
    """Store a request to drain a node in the engines."""
    tx.cursor.execute("REPLACE INTO drain_request VALUES (?, 1, ?)", (tx.scope.qualify(node), clean(why, 200)))
    tx.cursor.execute(_COUNT_CHANGE)


def undrain(tx: QueueTransaction, stored: str) -> None:
    """End the drain and the quarantine of the node with the qualified name `stored`, and have the engines told."""
    tx.cursor.execute("DELETE FROM node WHERE name = ?", (stored,))
    tx.cursor.execute("REPLACE INTO drain_request VALUES (?, 0, '')", (stored,))
    tx.cursor.execute(_COUNT_CHANGE)


class NodeRecords:
    """Reads the restrictions of nodes as one inventory sees them. Methods raise StateError."""

    def __init__(self, database: Database, scope: Scope, inventories: InventoryRecords) -> None:
        self._database = database
        self._scope = scope
        self._inventories = inventories
        self.list_team_drains: Callable[[], Mapping[str, NodeRestriction]] = dict
        """Returns the drains that are stored outside the queue; see `jobs.team_drains`."""

    def read_restrictions(self) -> dict[str, NodeRestriction]:
        """Return the nodes that are drained, failing or in quarantine, sorted by name."""
        restrictions = self._read_failures()
        for stored, why, process in self._read_drains():
            if process and is_process_gone(process):
                continue  # the drain was to last only as long as that process
            for name in self._translate_stored(stored):
                known = restrictions.get(name, NodeRestriction(name))
                restrictions[name] = replace(known, drained=True, why=why, is_temporary=bool(process))

        for name, drain in self.list_team_drains().items():
            known = restrictions.get(name, NodeRestriction(name))
            if not known.drained or (known.is_temporary and not drain.is_temporary):
                restrictions[name] = replace(known, drained=True, why=drain.why, is_temporary=drain.is_temporary)
        return dict(sorted(restrictions.items()))

    def list_drains(self, name: str) -> list[str]:
        """Return the qualified names under which any inventory has drained a node's machine."""
        return [stored for stored, _, _ in self._read_drains() if name in self._translate_stored(stored)]

    def list_abandoned_drains(self) -> list[str]:
        """Return the qualified names of the drains whose process was killed."""
        return [stored for stored, _, process in self._read_drains() if process and is_process_gone(process)]

    def translate(self, inventory: str, name: str) -> list[str]:
        """Return the names that this inventory has for the node `name` of the inventory with the id `inventory`."""
        if inventory == self._scope.id:
            return [name]
        # The first inventory has the jobs of earlier releases. If they come from several fleets ("mixed"), its machines
        # are unknown, so only the name can be compared.
        if self._inventories.first_id in (inventory, self._scope.id) and self._inventories.earlier.is_mixed:
            return [name]
        other_inventory = self._inventories.get(inventory)
        this_inventory = self._inventories.get(self._scope.id)
        return other_inventory.translate(name, this_inventory)

    def _translate_stored(self, stored: str) -> list[str]:
        """Return the names that the node with a qualified name has in this inventory."""
        inventory, name = split_name(stored, self._inventories.first_id)
        return self.translate(inventory, name)

    def _read_drains(self) -> list[tuple[str, str, str]]:
        """Return the qualified name, the reason and the process of each drain.

        The drains that people have asked for have no process. They come last, and so prevail.
        """
        sql = "SELECT name, drained_why, drained_by FROM node WHERE drained ORDER BY drained_by DESC"
        return self._database.rows(sql)

    def _read_failures(self) -> dict[str, NodeRestriction]:
        """Return this inventory's nodes that have had failures or wrong results, or are in quarantine."""
        restrictions = {}
        sql = """
            SELECT name, why, quarantined, failures, broken, quarantines
            FROM node
            WHERE quarantined OR failures OR broken
        """
        for stored, why, until, failures, broken, quarantines in self._database.rows(sql):
            name = self._scope.find_name(stored)  # None for a node of another inventory
            if name:
                quarantined = check_quarantine(until, time.time())
                restrictions[name] = NodeRestriction(
                    name,
                    drained=False,
                    why=why,
                    quarantined=quarantined,
                    failures=failures,
                    broken=broken,
                    quarantines=quarantines,
                )

        # Jobs with `--verify` run on several nodes. A result is wrong if the other nodes have refuted it.
        sql = "SELECT node, wrong, last_wrong, unchecked FROM reliability WHERE wrong > 0"
        for stored, wrong, job, unchecked in self._database.rows(sql):
            name = self._scope.find_name(stored)
            if name:
                known = restrictions.get(name, NodeRestriction(name))
                restrictions[name] = replace(known, wrong_results=wrong, why=_describe_wrong(wrong, job, unchecked))
        return restrictions


def _describe_wrong(count: int, job: str, unchecked: int) -> str:
    reason = f"wrong result in job {job}" if count == 1 else f"{count} wrong results, the last in job {job}"
    return f"{reason}; {unchecked} of its results were accepted unchecked" if unchecked else reason
