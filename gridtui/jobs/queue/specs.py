"""Read and search the stored specifications of submissions.

A *snapshot* is the state of a submission's input files at one moment, named by a digest.
"""

from __future__ import annotations

import contextlib
import json
from collections.abc import Iterable
from dataclasses import replace

from ..._base.store.database import Database
from ..model import JobState, Spec
from . import schema
from .connection import NAME, QueueConnection
from .model import unknown_job_error
from .schema import MIGRATIONS
from .transaction import STATES


class SpecRecords:
    """`Queue.specs`: the specifications, with the snapshots and secrets that they name."""

    def __init__(self, connection: QueueConnection) -> None:
        self._connection = connection
        self._database = connection.database

    def get(self, number: int) -> Spec:
        """Return a submission's specification. Raises UsageError for an unknown one."""
        with self._database.read() as cursor:
            if not cursor.execute("SELECT 1 FROM spec WHERE number = ?", (number,)).fetchone():
                raise unknown_job_error(number)
            return self._connection.specs.get(cursor, number)

    def pin_snapshot(self, number: int, snapshot: str) -> Spec:
        """Set a submission's input snapshot unless it has one, and return the resulting specification."""
        with self._connection.transaction() as tx:
            # Drop the cached specification, because another process may have set the snapshot.
            self._connection.specs.forget(number)
            spec = self._connection.specs.get(tx.cursor, number)
            if not spec.snapshot:
                spec = replace(spec, snapshot=snapshot)
                tx.cursor.execute("UPDATE spec SET body = ? WHERE number = ?", (schema.encode_spec(spec), number))
                self._connection.specs.forget(number)  # `get` has just cached the version without a snapshot
            tx.touch(number)  # mark the submission as changed
            tx.reload.add(number)  # the cache of ready jobs must read this submission again
        return spec

    def list_snapshots(self, inventory: str = "") -> dict[str, bool]:
        """Return the snapshots that one or all inventories use, and for each whether a job can still start with it.

        An empty `inventory` means all. Every job that has not succeeded can still start, because it may be retried.
        This opens its own connection, so that it can run in a thread: 100,000 submissions take about 100 ms.
        """
        # A submission has one column for each state, which counts its jobs in that state.
        not_succeeded = " + ".join(state for state in STATES if state is not JobState.SUCCEEDED)
        # Python writes `Infinity` and `NaN`, but SQLite rejects them as malformed JSON.
        body = "replace(replace(body, 'Infinity', '0'), 'NaN', '0')"
        with contextlib.closing(Database.open(NAME, MIGRATIONS, self._connection.folder)) as database:
            rows = database.rows(
                f"""
                SELECT json_extract({body}, '$.snapshot') AS snapshot, max({not_succeeded})
                FROM spec
                JOIN submission USING (number)
                WHERE snapshot <> '' AND ? IN ('', inventory)
                GROUP BY snapshot
                """,
                (inventory,),
            )
        return {snapshot: bool(jobs) for snapshot, jobs in rows}

    def list_with_secrets(self, numbers: Iterable[int]) -> list[int]:
        """Return those of the submissions that have secrets."""
        # Decoding each specification would be slow, so SQL finds the candidates.
        # The pattern matches `"secrets":["` and `"secret_files":["`, which begin lists that are not empty.
        sql = """
            SELECT number
            FROM spec
            WHERE number IN (SELECT value FROM json_each(?)) AND body GLOB '*"secret*s":[[]"*'
        """
        numbers_json = json.dumps(list(numbers))
        candidates = [number for (number,) in self._database.rows(sql, (numbers_json,))]
        return [number for number in candidates if self.get(number).secrets or self.get(number).secret_files]

    def list_earlier_secret_files(self) -> set[str]:
        """Return the paths that submissions of earlier releases have named with `--secret-file`."""
        # `last_unbound` is the number of the last submission that an earlier release has made, or 0.
        # The pattern matches `"secret_files":["`, which begins a list that is not empty.
        sql = """
            SELECT number
            FROM spec
            WHERE number <= (SELECT last_unbound FROM queue) AND body GLOB '*"secret_files":[[]"*'
        """
        paths: set[str] = set()
        for (number,) in self._database.rows(sql):
            paths.update(self.get(number).secret_files)
        return paths
