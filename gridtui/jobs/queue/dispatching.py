"""The dispatcher's side of the queue. `transitions.py` and `reports.py` have the rules of each step.

The *dispatcher* is the process that starts and follows an inventory's jobs; it holds that inventory's *lease*. An
*attempt* is one start of a job. A *backlog* is a node's own list of waiting attempts, which it runs without the
dispatcher. A *submission* is one job or an array of jobs. An *engine* runs attempts: gridtui's own over SSH, or a
scheduler such as Slurm.

In the tables, a job is identified by its submission's `number`, and by `element`, which is its index in the array.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Collection, Mapping, Sequence
from functools import partial

from ...model import clean
from ...model.engines import SSH_ENGINE
from ..model import (
    AttemptKey,
    AttemptReport,
    JobId,
    JobState,
    Placement,
    ReadyJobs,
    StartRequest,
    UnfetchedFiles,
)
from . import submissions, transitions
from .connection import SHORT_LOCK_TIMEOUT, QueueConnection
from .engines import EngineRecords
from .model import ReportActions
from .reports import apply_reports
from .transaction import QueueTransaction, element_of
from .verification import VerificationResult

DAY = 86400.0


class DispatchRecords:
    """`Queue.dispatch`: records each step of a job, from its placement to its end.

    Only the holder of the lease may call the methods that change something.
    """

    def __init__(self, connection: QueueConnection, engines: EngineRecords) -> None:
        self._connection = connection
        self._database = connection.database
        self._scope = connection.scope
        self._engines = engines

    def ready_jobs(self, now: float) -> list[ReadyJobs]:
        """Return the queued jobs without pending dependencies or retry delays, unordered.

        Cached after the first call.
        """
        return self._connection.list_ready(now)

    def count_foreign_licences(self) -> Counter[str]:
        """Count the units of licences that the jobs of the other inventories hold."""
        units = Counter[str]()
        with self._database.read() as cursor:
            # Each state's column counts the submission's jobs in it. The sum is the jobs that an engine has.
            rows = cursor.execute(
                """
                SELECT number, starting + running + frozen + engine_queued + engine_held
                FROM submission INDEXED BY submission_active
                WHERE (stage = 'running' OR engine_queued + engine_held > 0)
                  AND inventory <> ?
                """,
                (self._scope.id,),
            ).fetchall()
            for number, active_jobs in rows:
                spec = self._connection.specs.get(cursor, number)
                for licence, units_per_job in spec.licences.items():
                    units[licence] += active_jobs * units_per_job
        return units

    def place(self, placements: Sequence[Placement], now: float, engine: str = "") -> list[StartRequest]:
        """Store a new attempt for each placement, and return what `engine` needs to start them.

        Jobs that can no longer start are skipped.
        """
        if not placements:
            return []
        with self._connection.transaction(now) as tx:
            get_spec = partial(self._connection.specs.get, tx.cursor)
            return transitions.place(tx, placements, get_spec, engine)

    def hand_over(self, placements: Sequence[Placement], now: float) -> list[StartRequest]:
        """Like `place`, for the backlogs of nodes. The jobs stay queued."""
        with self._connection.transaction(now) as tx:
            get_spec = partial(self._connection.specs.get, tx.cursor)
            requests = transitions.place(tx, placements, get_spec, SSH_ENGINE)
            transitions.move_to_backlog(tx, requests)
            return requests

    def reassign(self, key: AttemptKey, placement: Placement, *, is_recalled: bool) -> bool:
        """Store the place where an attempt in a backlog will start. Return False if it must not start.

        `is_recalled` means that it was taken out of the backlog, so that the dispatcher starts it.
        """
        with self._connection.transaction() as tx:
            return transitions.reassign(tx, key, placement, is_recalled)

    def announce_move(self, key: AttemptKey, node: str) -> None:
        """Store the node to which an attempt is about to move.

        If another machine takes over with a copy of this queue, it then knows where to look for the attempt.
        """
        with self._connection.transaction() as tx:
            sql = "UPDATE attempt SET destination = ? WHERE number = ? AND element = ? AND attempt = ?"
            tx.cursor.execute(sql, (node, key.id.number, element_of(key.id), key.attempt))
            tx.touch(key.id.number)  # marks the submission as changed

    def take_back(self, keys: Sequence[AttemptKey], now: float) -> bool:
        """Undo `place` or `hand_over` for attempts that their nodes do not have.

        Returns True if some of them were kept instead, because they have to be looked for on another node.
        """
        if not keys:
            return False
        with self._connection.transaction(now) as tx:
            return transitions.take_back(tx, keys)

    def start_requests(self, keys: Sequence[AttemptKey]) -> list[StartRequest]:
        """Rebuild the start requests of placed attempts, to send them again."""
        with self._database.read() as cursor:
            tx = QueueTransaction(cursor, self._scope, now=0.0)  # it only reads, so the time does not matter
            get_spec = partial(self._connection.specs.get, cursor)
            return transitions.load_requests(tx, keys, get_spec)

    def apply_reports(self, reports: Sequence[AttemptReport], now: float, engine: str = "") -> ReportActions:
        """Store what an engine reports about attempts, and return which of them to fetch, remove or keep.

        The job of an ended attempt stays `running` until `publish`. Those of refused, evicted and lost attempts are
        queued again.
        """
        if not reports:
            return ReportActions()
        with self._connection.transaction(now) as tx:
            return apply_reports(tx, reports, engine)

    def publish(
        self,
        done: Sequence[tuple[AttemptKey, str, bool, str]],
        now: float,
        kept: Mapping[AttemptKey, UnfetchedFiles] | None = None,
        final: Collection[AttemptKey] = (),
        verifications: Mapping[AttemptKey, VerificationResult] | None = None,
    ) -> dict[AttemptKey, JobState]:
        """Complete ended attempts after their outputs were fetched, and return the new states of their jobs.

        Attempts that are no longer their job's current one are skipped.

        - `done` has (key, local output directory, whether the fetch succeeded, error or note) for each attempt.
        - `kept` has the files that remain on nodes.
        - `final` has the failed attempts whose jobs get no retry, because that would not help.
        - `verifications` has, for jobs with `--verify`, what the comparison of their results has decided.
        """
        if not done:
            return {}
        with self._connection.transaction(now) as tx:
            get_spec = partial(self._connection.specs.get, tx.cursor)
            return transitions.publish(tx, done, kept, final, verifications or {}, get_spec)

    def mark_lost(
        self, keys: Sequence[AttemptKey], reason: str, now: float, *, may_still_run: bool = False
    ) -> list[JobId]:
        """Requeue jobs whose node rebooted or was unreachable for too long, at most 20 times each.

        If the attempts `may_still_run`, a later cancel goes to their nodes too.
        """
        with self._connection.transaction(now) as tx:
            return transitions.mark_lost(tx, keys, reason, may_still_run)

    def abandon(self, keys: Sequence[AttemptKey], reason: str, now: float) -> None:
        """Cancel jobs without the confirmation of their engine."""
        with self._connection.transaction(now) as tx:
            transitions.abandon(tx, keys, reason)

    def set_start_progress(self, texts: Mapping[AttemptKey, str]) -> None:
        """Store progress messages as the reasons of starting jobs. Waits only briefly for a locked file."""
        if not texts:
            return
        # `key.queue` is the id of the attempt's inventory.
        rows = [
            (clean(text, limit=300), key.id.number, element_of(key.id), key.attempt)
            for key, text in texts.items()
            if key.queue == self._scope.id
        ]
        sql = """
            UPDATE job
            SET why = ?
            WHERE number = ? AND element = ? AND attempt = ? AND state = 'starting'
        """
        with self._database.busy_timeout(SHORT_LOCK_TIMEOUT), self._database.write() as cursor:
            cursor.executemany(sql, rows)

    def set_wait_reasons(self, reasons: Mapping[int, str]) -> None:
        """Store why submissions are waiting. An empty reason clears the old one."""
        if reasons:
            with self._database.write() as cursor:
                rows = [(clean(reason, limit=300), number) for number, reason in reasons.items()]
                cursor.executemany("UPDATE submission SET waits = ? WHERE number = ?", rows)

    def clear_wait_reasons(self) -> None:
        """Forget why submissions are waiting, and which engines are unavailable."""
        is_in_our_inventory = self._scope.condition  # SQL
        waiting = f"waits <> '' AND {is_in_our_inventory}"  # the column `waits` has the reason
        # Look before writing, because a write locks the file.
        if self._database.value(f"SELECT 1 FROM submission WHERE {waiting} LIMIT 1"):
            with self._database.write() as cursor:
                cursor.execute(f"UPDATE submission SET waits = '' WHERE {waiting}")
        self._engines.clear_outages()

    def prune(self, now: float, *, days: float = 30.0, most: int = 100_000, limit: int | None = None) -> list[int]:
        """Delete up to `limit` ended submissions: those older than `days`, and the oldest beyond `most` jobs.

        Returns their numbers, so that the caller can delete their logs.
        """
        return submissions.prune(self._database, now - days * DAY, most, limit)
