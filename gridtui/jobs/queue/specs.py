"""Read and search the stored specifications of submissions.

A *snapshot* is the state of a submission's input files at one moment, named by a digest.
"""

from __future__ import annotations

import contextlib
import json
from collections.abc import Iterable
from dataclasses import replace

from ..._base.store.database import Database
from ..model import FIRST_VERSION, AttemptKey, JobId, JobState, Spec, with_checkout
from . import schema, versions
from .connection import NAME, QueueConnection
from .model import unknown_job_error
from .schema import MIGRATIONS
from .transaction import STATES, element_of, job_id
from .versions import InputVersion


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

    def get_for_attempt(self, key: AttemptKey) -> Spec:
        """Like `get`, with the version of the input files that an attempt got."""
        spec = self.get(key.id.number)
        with self._database.read() as cursor:
            return versions.apply_version(cursor, key.id.number, self._read_version(key), spec)

    def read_input_time(self, key: AttemptKey) -> float:
        """Return when the user has submitted, or updated, the input files that an attempt got."""
        return self.list_versions(key.id.number)[self._read_version(key)].taken

    def _read_version(self, key: AttemptKey) -> int:
        sql = "SELECT version FROM attempt WHERE number = ? AND element = ? AND attempt = ?"
        rows = self._database.rows(sql, (key.id.number, element_of(key.id), key.attempt))
        return int(rows[0][0]) if rows else FIRST_VERSION

    def list_versions(self, number: int) -> dict[int, InputVersion]:
        """Return all versions of a submission's input files, the oldest first."""
        spec = self.get(number)
        with self._database.read() as cursor:
            (submitted,) = cursor.execute("SELECT submitted FROM submission WHERE number = ?", (number,)).fetchone()
            return {FIRST_VERSION: InputVersion.of(spec, submitted), **versions.select_updates(cursor, number)}

    def list_job_versions(self, number: int) -> dict[JobId, int]:
        """Return the version of each job of a submission: the one that it got last, or gets next if it waits."""
        last_version = schema.attempt_column("version")
        sql = f"""
            SELECT element,
                CASE WHEN state IN ('queued', 'held') THEN version ELSE coalesce({last_version}, version) END
            FROM job
            WHERE number = ?
        """
        rows = self._database.rows(sql, (number,))
        return {job_id(number, element): version for element, version in rows}

    def pin_snapshot(self, number: int, snapshot: str, commit: str = "", is_dirty: bool = False) -> Spec:
        """Set a submission's input snapshot unless it has one, and return the resulting specification.

        `commit` and `is_dirty` describe the project as it is in that snapshot. They replace those of the submission.
        """
        with self._connection.transaction() as tx:
            # Drop the cached specification, because another process may have set the snapshot.
            self._connection.specs.forget(number)
            spec = self._connection.specs.get(tx.cursor, number)
            if not spec.snapshot:
                spec = with_checkout(replace(spec, snapshot=snapshot), commit=commit, is_dirty=is_dirty)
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
                SELECT snapshot, max({not_succeeded})
                FROM (
                    SELECT number, json_extract({body}, '$.snapshot') AS snapshot FROM spec
                    UNION ALL
                    SELECT number, snapshot FROM version
                )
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
