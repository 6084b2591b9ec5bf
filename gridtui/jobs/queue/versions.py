"""The versions of a submission's input files, for `gridtui job retry --update`.

Version 1 has the files as they were submitted, and is part of the specification. Each update adds a row to the table
`version`. A job's column `version` says what its next attempt gets, and an attempt's says what it got.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace
from typing import TYPE_CHECKING, NamedTuple

from ..model import FIRST_VERSION, JobId, Spec, get_checkout, with_checkout
from .transaction import QueueTransaction, element_of

if TYPE_CHECKING:
    import sqlite3


class InputVersion(NamedTuple):
    """The input files of a submission at one moment."""

    taken: float
    snapshot: str
    commit: str
    """The project's git commit, or ""."""
    is_dirty: bool
    """Whether tracked files differed from that commit."""

    @classmethod
    def of(cls, spec: Spec, taken: float) -> InputVersion:
        checkout = get_checkout(spec)
        return cls(taken, spec.snapshot, checkout.commit, checkout.is_dirty)

    def apply(self, spec: Spec) -> Spec:
        """Return a copy of `spec` with these files."""
        return with_checkout(replace(spec, snapshot=self.snapshot), commit=self.commit, is_dirty=self.is_dirty)


def add_version(tx: QueueTransaction, number: int, inputs: InputVersion, jobs: Sequence[JobId]) -> None:
    """Store a further version of a submission's inputs, and let these jobs use it from now on."""
    (latest,) = tx.cursor.execute("SELECT max(version) FROM version WHERE number = ?", (number,)).fetchone()
    version = (latest or FIRST_VERSION) + 1
    tx.cursor.execute("INSERT INTO version VALUES (?, ?, ?, ?, ?, ?)", (number, version, *inputs))
    tx.cursor.executemany(
        "UPDATE job SET version = ? WHERE number = ? AND element = ?",
        [(version, number, element_of(job)) for job in jobs],
    )


def select_updates(cursor: sqlite3.Cursor, number: int) -> dict[int, InputVersion]:
    """Return the versions of a submission after the first."""
    rows = cursor.execute(
        "SELECT version, taken, snapshot, git_commit, is_dirty FROM version WHERE number = ? ORDER BY version",
        (number,),
    )
    return {
        version: InputVersion(taken, snapshot, commit, bool(is_dirty))
        for version, taken, snapshot, commit, is_dirty in rows
    }


def apply_version(cursor: sqlite3.Cursor, number: int, version: int, spec: Spec) -> Spec:
    """Return the specification of the submission `number` with the inputs of a version."""
    if version == FIRST_VERSION:
        return spec
    return select_updates(cursor, number)[version].apply(spec)
