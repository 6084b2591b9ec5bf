"""Which machine controls the queue, and what it takes to move the queue to another one. `jobs/replicas.py` has the procedure."""

from __future__ import annotations

import contextlib
import os
from collections.abc import Mapping, Sequence
from dataclasses import replace
from pathlib import Path

from ..._base.store.database import Database
from ...errors import StateError
from ..model import AttemptKey
from .schema import decode_spec, encode_spec, to_utf8
from .transaction import element_of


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

    def take_over(self, epoch: int, name: str, moved: Mapping[str, str], attempts: Sequence[AttemptKey]) -> int:
        """Become the controller, with the directories of the previous one `moved`. Return how many `attempts` are unknown."""

        def move(path: str) -> str:
            old = next((old for old in moved if old.strip("/") and f"{path}/".startswith(f"{old}/")), None)
            return path if old is None else moved[old] + path[len(old) :]

        with self._database.write() as cursor:
            if cursor.execute("PRAGMA quick_check").fetchone()[0] != "ok":
                raise StateError("the copy of the queue is damaged")
            cursor.execute(
                "UPDATE queue SET epoch = ?, controller = ?, adopter = '', changes = changes + 1", (epoch, name)
            )
            for number, body in cursor.execute("SELECT number, body FROM spec").fetchall():
                spec = decode_spec(body)
                inputs = tuple(replace(item, path=move(item.path)) for item in spec.inputs)
                spec = replace(
                    spec, inputs=inputs, into=move(spec.into), log=move(spec.log), project=move(spec.project)
                )
                cursor.execute("UPDATE spec SET body = ? WHERE number = ?", (encode_spec(spec), number))
            cursor.connection.create_function("move", 1, lambda path: to_utf8(move(path)))
            cursor.execute("UPDATE attempt SET fetched = move(fetched) WHERE fetched <> ''")
            # Nodes may know numbers that an outdated copy would give out again.
            highest = max((key.id.number for key in attempts), default=0)
            cursor.execute("UPDATE sqlite_sequence SET seq = max(seq, ?) WHERE name = 'submission'", (highest,))
            known = "SELECT 1 FROM attempt WHERE number = ? AND element = ? AND attempt = ?"
            return sum(
                not cursor.execute(known, (key.id.number, element_of(key.id), key.attempt)).fetchone()
                for key in attempts
            )


def _read_inode(path: Path) -> int:
    with contextlib.suppress(OSError):
        return os.stat(path).st_ino
    return 0
