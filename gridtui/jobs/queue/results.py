"""What the queue knows about attempts that have run: their files, who has been told of them, and what they used.

An *attempt* is one run of a job. A *submission* has a `number`, and is a single job or an array of jobs, which are its
*elements*. A verified job runs on several nodes until enough results agree, and each result is a *vote*.
"""

from __future__ import annotations

from collections.abc import Collection, Sequence

from ..model import Attempt, AttemptKey, JobId, UnfetchedFiles
from . import queries, transitions, verification
from .connection import QueueConnection
from .model import JobUsage, SubmissionProgress
from .transaction import element_of
from .verification import Vote


class ResultRecords:
    """`Queue.results`: the files and processes that attempts have left, and the results that await verification."""

    def __init__(self, connection: QueueConnection) -> None:
        self._database = connection.database
        self._scope = connection.scope

    def list_leftovers(self, number: int) -> list[Attempt]:
        """Return ended attempts with files on nodes or a note on their outputs, each job's newest first."""
        with self._database.read() as cursor:
            return queries.select_leftovers(cursor, number)

    def list_with_survivors(self, number: int) -> list[Attempt]:
        """Return a submission's attempts that had processes which their nodes could not stop."""
        with self._database.read() as cursor:
            return queries.select_with_survivors(cursor, number)

    def votes(self, key: AttemptKey, node: str) -> tuple[list[Vote], bool]:
        """Return the unconfirmed results of an attempt's job, and whether `node` is reliable.

        A reliable node has had so many confirmed results that a new one may be accepted unchecked.
        """
        with self._database.read() as cursor:
            votes = verification.select_votes(cursor, key)
            is_reliable = verification.is_reliable(cursor, self._scope.qualify(node))
        return votes, is_reliable

    def set_remaining_files(self, key: AttemptKey, kept: UnfetchedFiles | None) -> None:
        """Record the files that remain on an attempt's node."""
        with self._database.write() as cursor:
            cursor.execute(
                "UPDATE attempt SET kept = ? WHERE number = ? AND element = ? AND attempt = ?",
                (transitions.encode_files(kept), key.id.number, element_of(key.id), key.attempt),
            )

    def claim_outputs(self, id: JobId, names: Sequence[bytes]) -> dict[bytes, int | None]:
        """Reserve file names for one element of an array whose elements share an output directory.

        Returns the names that other elements have reserved before, each with that element's index.
        """
        element = element_of(id)
        taken: dict[bytes, int | None] = {}
        with self._database.write() as cursor:
            cursor.executemany(
                "INSERT OR IGNORE INTO output (number, name, element) VALUES (?, ?, ?)",
                [(id.number, name, element) for name in names],
            )
            sql = "SELECT element FROM output WHERE number = ? AND name = ?"
            for name in names:
                (owner,) = cursor.execute(sql, (id.number, name)).fetchone()
                if owner != element:
                    taken[name] = owner
        return taken


class AnnouncementRecords:
    """`Queue.announcements`: what the audit log and the notifications have yet to be told."""

    def __init__(self, connection: QueueConnection) -> None:
        self._database = connection.database
        self._scope = connection.scope

    def list_unaudited(self, limit: int) -> list[tuple[AttemptKey, str, str]]:
        """Return the attempts whose start or end is missing from the audit log, each with its node and status."""
        with self._database.read() as cursor:
            return queries.select_unaudited(cursor, self._scope, limit)

    def mark_audited(self, attempts: Sequence[tuple[AttemptKey, str, str]]) -> None:
        """Store that the audit log has these results of `list_unaudited` now."""
        rows = []
        for key, _node, status in attempts:
            # This column counts the entries that the log lacks. Of a running attempt, the end is still missing.
            unaudited = 1 if status == "running" else 0
            rows.append((unaudited, key.id.number, element_of(key.id), key.attempt))
        with self._database.write() as cursor:
            cursor.executemany(
                "UPDATE attempt SET unaudited = ? WHERE number = ? AND element = ? AND attempt = ?", rows
            )

    def ended_with_notify(self, after: int) -> tuple[int, list[SubmissionProgress]]:
        """Return the queue's change number, and the ended submissions that ask for a notification.

        The change number rises with each change of the queue. Pass the number from the previous call as `after`, to get
        only the submissions that have changed since that call.
        """
        # The scope's condition selects this inventory's submissions. `body` is the specification, as JSON.
        sql = f"""
            SELECT number
            FROM submission INDEXED BY submission_changed
            JOIN spec USING (number)
            WHERE changed > ? AND stage = 'ended' AND {self._scope.condition} AND instr(body, '"notify":true')
        """
        submissions = []
        with self._database.read() as cursor:
            (change,) = cursor.execute("SELECT changes FROM queue").fetchone()
            for (number,) in cursor.execute(sql, (after,)).fetchall():
                submissions += queries.select_progress(cursor, {"numbers": [number]})
        return change, submissions


class UsageRecords:
    """`Queue.usage`: the resources that jobs have used or reserved."""

    def __init__(self, connection: QueueConnection) -> None:
        self._database = connection.database

    def job_usage(self, numbers: Collection[int]) -> dict[JobId, JobUsage]:
        """Return the usage of these submissions' jobs, omitting jobs without an attempt."""
        with self._database.read() as cursor:
            return queries.select_job_usage(cursor, numbers)

    def reserved_cpus(self, since: float, until: float, step: float) -> list[float]:
        """Return the mean reserved CPUs per `step` seconds. Raises UsageError for an invalid range."""
        with self._database.read() as cursor:
            return queries.select_usage(cursor, since, until, step)

    def gpu_hours(self, since: float, until: float) -> list[tuple[str, str, float]]:
        """Return entries of user, node and reserved GPU hours."""
        with self._database.read() as cursor:
            return queries.select_gpu_hours(cursor, since, until)
