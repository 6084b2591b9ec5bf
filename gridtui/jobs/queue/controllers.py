"""Which machine controls the queue, and what it takes to move the queue to another one.

The *controller* is the machine that dispatches the jobs. It writes *copies* of the queue to some nodes. Another machine
can *adopt* such a copy and so become the controller. Each adoption raises the *epoch*, and nodes refuse a controller
with a lower one. The *change number* counts the transactions, and tells which of two copies is newer.
`jobs/replicas.py` has the procedure.

One file has the jobs of all inventories, and each inventory has its own controller. `self._scope` stands for the one
that this object acts for. A *submission* is one job or an array of jobs, and an *attempt* is one start of a job.
"""

from __future__ import annotations

import contextlib
import os
import time
from collections.abc import Mapping
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING

from ..._base.store.database import Database
from ...errors import StateError
from ..model import AttemptKey, SandboxLevel, Spec, get_checkout, with_checkout
from .inventories import NO_INVENTORY
from .schema import decode_spec, encode_spec, to_utf8
from .scope import Scope
from .transaction import element_of

if TYPE_CHECKING:
    import sqlite3

_ORPHAN = "started by the previous controller, and left on its node"
"""The stored reason of an attempt that an adopted copy lacked. Its row only keeps the key from being used again."""
_NAMED_TABLES = {
    "node": "name",
    "reliability": "node",
    "drain_request": "node",
    "engine_drain": "engine",
    "engine_use": "engine",
    "outage": "engine",
}
"""The tables whose rows belong to an inventory by a qualified name, and the column that has it."""


class ControllerRecords:
    """`Queue.controllers`: who controls the queue, and how it is copied and adopted. Methods raise StateError."""

    def __init__(self, database: Database, scope: Scope) -> None:
        self._database = database
        self._inode = _read_inode(database.path)
        self._scope = scope

    def read(self) -> tuple[int, str]:
        """Return the epoch and the name of the machine whose adoption began it. Before any adoption, it is (0, "")."""
        rows = self._database.rows("SELECT epoch, controller FROM inventory WHERE id = ?", (self._scope.id,))
        return rows[0] if rows else (0, "")

    def describe_adoption(self) -> str:
        """Return why this machine no longer controls the queue, or ""."""
        adopter = self._database.value("SELECT adopter FROM inventory WHERE id = ?", (self._scope.id,))
        return f"{adopter} has adopted this queue, and the nodes refuse this machine" if adopter else ""

    def require_current(self) -> None:
        """Raise StateError if the open file was deleted or replaced, or if another machine has adopted the queue."""
        if _read_inode(self._database.path) != self._inode:
            hint = "`gridtui job adopt` restores it from jobs.replicas"
            raise StateError(f"{self._database.path} was deleted or replaced", hint=hint)
        reason = self.describe_adoption()
        if reason:
            hint = f"`gridtui job adopt` takes it back; for a new queue, move {self._database.path} away"
            raise StateError(reason, hint=hint)

    def record_adopter(self, name: str) -> None:
        """Store that another machine has adopted the queue, so that this one stops dispatching."""
        with self._database.write() as cursor:
            cursor.execute("UPDATE inventory SET adopter = ? WHERE id = ?", (name or "another machine", self._scope.id))

    def read_change(self) -> int:
        """Return the queue's change number. It is 0 if the queue has never had a job."""
        return int(self._database.value("SELECT changes FROM queue"))

    def list_changed(self, after: int) -> list[int]:
        """Return the submissions that have changed since the change number `after`."""
        sql = f"SELECT number FROM submission WHERE changed > ? AND {self._scope.condition}"
        return [number for (number,) in self._database.rows(sql, (after,))]

    def write_copy(self, path: Path) -> int:
        """Write a consistent copy, and return its change number."""
        with self._database.read() as cursor:
            (change,) = cursor.execute("SELECT changes FROM queue").fetchone()
            self._database.copy_to(path)
        return int(change)

    def remove_others(self) -> None:
        """Delete the other inventories from this database, which must be a copy. Our nodes are not to see them."""
        with self._database.write() as cursor:
            cursor.execute("DELETE FROM submission WHERE inventory <> ?", (self._scope.id,))
            # Two rows stay: ours, and that of the first inventory, whose id is also the id of the queue.
            cursor.execute("DELETE FROM inventory WHERE id NOT IN (?, (SELECT id FROM queue))", (self._scope.id,))
            # If the first inventory is not ours, empty its row. Both `body` and `dispatched` describe its nodes.
            cursor.execute(
                "UPDATE inventory SET body = ?, dispatched = '' WHERE id <> ?", (NO_INVENTORY, self._scope.id)
            )

            cursor.connection.create_function("is_own", 1, self._is_own)  # an SQL function with one argument
            for table, column in _NAMED_TABLES.items():
                cursor.execute(f"DELETE FROM {table} WHERE NOT is_own({column})")
            _recount(cursor)
        self._database.rows("VACUUM")  # free pages still have the deleted rows

    def can_add_others(self, local: ControllerRecords) -> bool:
        """Whether `add_others` is possible. This object is a copy from a node, and `local` is this machine's queue.

        Both must have the same queue id. And the copy must have no submission number that another inventory has in
        `local`.
        """
        if self._database.value("SELECT id FROM queue") != local._database.value("SELECT id FROM queue"):
            return False
        others = local._database.rows("SELECT number FROM submission WHERE inventory <> ?", (self._scope.id,))
        return set(others).isdisjoint(self._database.rows("SELECT number FROM submission"))

    def add_others(self, local: ControllerRecords) -> None:
        """Add everything about the other inventories to a copy that is about to replace the `local` queue."""
        others = "number IN (SELECT number FROM local.submission WHERE inventory <> ?)"
        self._database.rows("ATTACH ? AS local", (str(local._database.path),))
        with self._database.write() as cursor:
            # `last_unbound` is the number of the last submission from a release that stored no inventories.
            cursor.execute(
                """
                UPDATE queue
                SET changes = max(changes, (SELECT changes FROM local.queue)),
                    last_unbound = max(last_unbound, (SELECT last_unbound FROM local.queue))
                """
            )
            cursor.execute("REPLACE INTO inventory SELECT * FROM local.inventory WHERE id <> ?", (self._scope.id,))
            # `spec` must come after `attempt`. Triggers compare each new attempt with its specification, to detect
            # writes by earlier versions of gridtui, and would wrongly reject attempts that have ended.
            for table in ("submission", "awaited", "job", "output", "version", "attempt", "spec"):
                cursor.execute(f"INSERT INTO {table} SELECT * FROM local.{table} WHERE {others}", (self._scope.id,))
            cursor.connection.create_function("is_own", 1, self._is_own)
            for table, column in _NAMED_TABLES.items():
                cursor.execute(f"REPLACE INTO {table} SELECT * FROM local.{table} WHERE NOT is_own({column})")
            _recount(cursor)
        self._database.rows("DETACH local")

    def _is_own(self, stored: str) -> bool:
        """Whether the stored name of a node or an engine belongs to this inventory."""
        return self._scope.find_name(stored) is not None

    def is_intact(self) -> bool:
        """Whether SQLite finds no damage in the file."""
        return bool(self._database.value("PRAGMA quick_check") == "ok")

    def read_last_number(self) -> int:
        """Return the highest number that a submission has ever had, or 0."""
        return int(self._database.value("SELECT coalesce(max(seq), 0) FROM sqlite_sequence WHERE name = 'submission'"))

    def list_submissions(self, ended_after: float = 0.0) -> set[tuple[int, float]]:
        """Return the number and the time of each submission, except those that had ended by `ended_after`.

        The time is needed because two controllers may have given out the same number.
        """
        sql = f"""
            SELECT number, submitted
            FROM submission
            WHERE (stage <> 'ended' OR ended > ?) AND {self._scope.condition}
        """
        return {(number, submitted) for number, submitted in self._database.rows(sql, (ended_after,))}

    def _read_reason(self, key: AttemptKey) -> str | None:
        """Return the stored reason of an attempt, or None if the queue does not have the attempt."""
        sql = "SELECT why FROM attempt WHERE number = ? AND element = ? AND attempt = ?"
        rows = self._database.rows(sql, (key.id.number, element_of(key.id), key.attempt))
        return rows[0][0] if rows else None

    def has_missed(self, key: AttemptKey) -> bool:
        """Whether an attempt is newer than this copy of the queue. `key` is an attempt that was found on a node."""
        has_submission = self._database.rows("SELECT 1 FROM submission WHERE number = ?", (key.id.number,))
        if has_submission:
            has_attempt = self._read_reason(key) is not None
            return not has_attempt
        # The submission is either newer than the copy, or so old that it has expired. Its number tells which.
        return key.id.number > self.read_last_number()

    def is_orphan(self, key: AttemptKey) -> bool:
        """Whether the queue was adopted without this attempt, whose node then has the only record of it."""
        epoch, _ = self.read()
        return epoch > 0 and self._read_reason(key) in (None, _ORPHAN)

    def take_over(
        self, epoch: int, name: str, moved: Mapping[str, str], missed: Mapping[AttemptKey, str], last_number: int
    ) -> None:
        """Make this machine, called `name`, the controller of an adopted copy.

        `epoch` is the new epoch. `moved` maps directories of the previous controller to those of this machine. `missed`
        has the attempts that the copy lacks, with their nodes. New submissions get numbers above `last_number`.
        """
        with self._database.write() as cursor:
            cursor.execute("UPDATE queue SET changes = changes + 1")
            cursor.execute(
                "UPDATE inventory SET epoch = ?, controller = ?, adopter = '' WHERE id = ?",
                (epoch, name, self._scope.id),
            )
            self._move_stored_paths(cursor, moved)
            cursor.execute("UPDATE sqlite_sequence SET seq = ? WHERE name = 'submission'", (last_number,))
            for key, node in missed.items():
                _add_orphan(cursor, key, node)

    def _move_stored_paths(self, cursor: sqlite3.Cursor, moved: Mapping[str, str]) -> None:
        """Apply `_move_path` to the local paths in this inventory's specifications and attempts."""
        is_own = f"number IN (SELECT number FROM submission WHERE {self._scope.condition})"
        for number, body in cursor.execute(f"SELECT number, body FROM spec WHERE {is_own}").fetchall():
            spec = _move_spec(decode_spec(body), moved)
            cursor.execute("UPDATE spec SET body = ? WHERE number = ?", (encode_spec(spec), number))

        # `fetched` is the local directory of an attempt's outputs. `move` becomes an SQL function with one argument.
        cursor.connection.create_function("move", 1, lambda path: to_utf8(_move_path(path, moved)))
        cursor.execute(f"UPDATE attempt SET fetched = move(fetched) WHERE fetched <> '' AND {is_own}")


def _move_path(path: str, moved: Mapping[str, str]) -> str:
    """Replace the first directory of `moved` that contains `path` by its new place. The root is never replaced."""
    for old, new in moved.items():
        if old.strip("/") and f"{path}/".startswith(f"{old}/"):
            return new + path.removeprefix(old)
    return path


def _move_spec(spec: Spec, moved: Mapping[str, str]) -> Spec:
    """Return a specification with `_move_path` applied to all its local paths."""
    move = partial(_move_path, moved=moved)
    spec = replace(
        spec,
        inputs=tuple(replace(job_input, path=move(job_input.path)) for job_input in spec.inputs),
        into=move(spec.into),
        log=move(spec.log),
        project=move(spec.project),
        data=tuple(map(move, spec.data)),
        secret_files=tuple(map(move, spec.secret_files)),
    )
    checkout = get_checkout(spec)  # its root is the local directory of which nodes keep a copy
    return with_checkout(spec, root=move(checkout.root))


def _add_orphan(cursor: sqlite3.Cursor, key: AttemptKey, node: str) -> None:
    """Store an attempt that the adopted copy lacks as ended, if the copy has its job. Its key is then not reused."""
    # The row holds 0 CPUs, and is both placed and ended now. Selecting from `job` gives no row if the job is missing.
    # `bound = 2` says that a current release of gridtui has written the row. Triggers reject other rows.
    cursor.execute(
        """
        INSERT OR IGNORE INTO attempt (
            number, element, attempt, node, cpus, level, placed, ended, why, engine, version, bound
        )
        SELECT number, element, ?3, ?4, 0, ?5, ?6, ?6, ?7, 'ssh', version, 2
        FROM job
        WHERE number = ?1 AND element = ?2
        """,
        (
            key.id.number,  # ?1
            element_of(key.id),  # ?2
            key.attempt,  # ?3
            node,  # ?4
            SandboxLevel.PLAIN,  # ?5
            time.time(),  # ?6
            _ORPHAN,  # ?7
        ),
    )


def _recount(cursor: sqlite3.Cursor) -> None:
    """Rebuild the table `total`, which has the numbers of jobs by state and of submissions by stage."""
    cursor.execute("DELETE FROM total")
    cursor.execute("INSERT INTO total SELECT 'jobs ' || state, count(*) FROM job GROUP BY state")
    cursor.execute("INSERT INTO total SELECT 'submissions ' || stage, count(*) FROM submission GROUP BY stage")


def _read_inode(path: Path) -> int:
    """Return a file's inode number, or 0 if it is missing."""
    with contextlib.suppress(OSError):
        return os.stat(path).st_ino
    return 0
