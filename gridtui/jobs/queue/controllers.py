"""Which machine controls the queue, and what it takes to move the queue to another one. `jobs/replicas.py` has the procedure."""

from __future__ import annotations

import contextlib
import os
import time
from collections.abc import Mapping
from dataclasses import replace
from pathlib import Path

from ..._base.store.database import Database
from ...errors import StateError
from ..model import AttemptKey, SandboxLevel
from .schema import decode_spec, encode_spec, to_utf8
from .transaction import element_of

_ORPHAN = "started by the previous controller, and left on its node"
"""The stored reason of an attempt that an adopted copy lacked. Its row only keeps the key from being used again."""


class ControllerRecords:
    """`Queue.controllers`. Methods raise StateError."""

    def __init__(self, database: Database) -> None:
        self._database, self._inode = database, _read_inode(database.path)

    def read(self) -> tuple[int, str]:
        """Return the epoch, which is 0 until an adoption, and who has adopted the queue then."""
        ((epoch, name),) = self._database.rows("SELECT epoch, controller FROM queue")
        return epoch, name

    def describe_adoption(self) -> str:
        """Return why this machine no longer controls the queue, or ""."""
        adopter = self._database.value("SELECT adopter FROM queue")
        return f"{adopter} has adopted this queue, and the nodes refuse this machine" if adopter else ""

    def require_current(self) -> None:
        if _read_inode(self._database.path) != self._inode:
            hint = "`gridtui job adopt` restores it from jobs.replicas"
            raise StateError(f"{self._database.path} was deleted or replaced", hint=hint)
        if reason := self.describe_adoption():
            hint = f"`gridtui job adopt` takes it back; for a new queue, move {self._database.path} away"
            raise StateError(reason, hint=hint)

    def record_adopter(self, name: str) -> None:
        with self._database.write() as cursor:
            cursor.execute("UPDATE queue SET adopter = ?", (name or "another machine",))

    def read_change(self) -> int:
        return int(self._database.value("SELECT changes FROM queue"))

    def list_changed(self, after: int) -> list[int]:
        return [
            number for (number,) in self._database.rows("SELECT number FROM submission WHERE changed > ?", (after,))
        ]

    def write_copy(self, path: Path) -> int:
        """Write a consistent copy, and return its change number."""
        with self._database.read() as cursor:
            (change,) = cursor.execute("SELECT changes FROM queue").fetchone()
            self._database.copy_to(path)
        return int(change)

    def is_intact(self) -> bool:
        return bool(self._database.value("PRAGMA quick_check") == "ok")

    def read_last_number(self) -> int:
        return int(self._database.value("SELECT coalesce(max(seq), 0) FROM sqlite_sequence WHERE name = 'submission'"))

    def list_submissions(self, ended_after: float = 0.0) -> set[tuple[int, float]]:
        """Return numbers with their times of submission, because two controllers may have given out the same number."""
        sql = "SELECT number, submitted FROM submission WHERE stage <> 'ended' OR ended > ?"
        return {(number, submitted) for number, submitted in self._database.rows(sql, (ended_after,))}

    def _read_reason(self, key: AttemptKey) -> str | None:
        sql = "SELECT why FROM attempt WHERE number = ? AND element = ? AND attempt = ?"
        rows = self._database.rows(sql, (key.id.number, element_of(key.id), key.attempt))
        return rows[0][0] if rows else None

    def has_missed(self, key: AttemptKey) -> bool:
        """Whether an attempt is newer than this copy. That of an expired submission is not."""
        if self._database.rows("SELECT 1 FROM submission WHERE number = ?", (key.id.number,)):
            return self._read_reason(key) is None
        return key.id.number > self.read_last_number()

    def is_orphan(self, key: AttemptKey) -> bool:
        """Whether the queue was adopted without this attempt, whose node then has the only record of it."""
        return self.read()[0] > 0 and self._read_reason(key) in (None, _ORPHAN)

    def take_over(
        self, epoch: int, name: str, moved: Mapping[str, str], missed: Mapping[AttemptKey, str], last_number: int
    ) -> None:
        """Become the controller, with the directories of the previous one `moved`. `missed` has attempts and their nodes."""

        def move(path: str) -> str:
            old = next((old for old in moved if old.strip("/") and f"{path}/".startswith(f"{old}/")), None)
            return path if old is None else moved[old] + path[len(old) :]

        with self._database.write() as cursor:
            cursor.execute(
                "UPDATE queue SET epoch = ?, controller = ?, adopter = '', changes = changes + 1", (epoch, name)
            )
            for number, body in cursor.execute("SELECT number, body FROM spec").fetchall():
                spec = decode_spec(body)
                inputs = tuple(replace(item, path=move(item.path)) for item in spec.inputs)
                spec = replace(
                    spec, inputs=inputs, into=move(spec.into), log=move(spec.log), project=move(spec.project)
                )
                paths = {name: tuple(map(move, getattr(spec, name))) for name in ("data", "secret_files")}
                spec = replace(spec, _root=move(spec._root), data=paths["data"], secret_files=paths["secret_files"])
                cursor.execute("UPDATE spec SET body = ? WHERE number = ?", (encode_spec(spec), number))
            cursor.connection.create_function("move", 1, lambda path: to_utf8(move(path)))
            cursor.execute("UPDATE attempt SET fetched = move(fetched) WHERE fetched <> ''")
            cursor.execute("UPDATE sqlite_sequence SET seq = ? WHERE name = 'submission'", (last_number,))
            for key, node in missed.items():
                cursor.execute(
                    "INSERT OR IGNORE INTO attempt (number, element, attempt, node, cpus, level, placed, ended, why, engine)"
                    " SELECT number, element, ?3, ?4, 0, ?5, ?6, ?6, ?7, 'ssh' FROM job WHERE number = ?1 AND element = ?2",
                    (key.id.number, element_of(key.id), key.attempt, node, SandboxLevel.PLAIN, time.time(), _ORPHAN),
                )


def _read_inode(path: Path) -> int:
    with contextlib.suppress(OSError):
        return os.stat(path).st_ino
    return 0
