"""The interface to `queue.db`. Each method is one short transaction, and synchronous because a thread would cost more than the call.

Only the lease holder places jobs and applies reports. Any process may call the other methods. Methods raise StateError, and UsageError for
unknown jobs.
"""

from __future__ import annotations

import contextlib
import getpass
import json
import time
from collections import Counter
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from dataclasses import replace
from pathlib import Path
from typing import TYPE_CHECKING, Self, Unpack

from ..._base.compat import renamed_members
from ..._base.store import files
from ..._base.store.database import Database
from ...errors import StateError
from ...model import clean
from ...model.engines import SSH_ENGINE
from ..model import (
    After,
    Attempt,
    AttemptKey,
    AttemptReport,
    Job,
    JobId,
    JobState,
    Placement,
    ReadyJobs,
    Spec,
    StartRequest,
    SubmissionStage,
    UnfetchedFiles,
)
from . import control, handovers, lease, nodes, queries, renames, schema, submissions, transitions, verification
from .controllers import ControllerRecords
from .engines import EngineRecords
from .inventories import InventoryRecords
from .lease import DispatcherInfo, WakeSocket
from .model import (
    JobDependency,
    JobQuery,
    JobUsage,
    NodeRestriction,
    PlacedAttempt,
    ReportActions,
    SubmissionProgress,
    SubmissionQuery,
    unknown_job_error,
)
from .ready import ReadyCache, SpecCache
from .reports import apply_reports
from .schema import MIGRATIONS
from .scope import Scope
from .transaction import STATES, QueueTransaction, element_of
from .verification import VerificationResult, Vote

if TYPE_CHECKING:
    from ..spec import Submission

NAME = "queue"
DAY = 86400.0
SHORT_LOCK_TIMEOUT = 0.05
"""Seconds. Submitters lock the file for milliseconds, and this delay is not noticeable in the dashboard."""


@renamed_members(orders="start_requests")
class Queue:
    """An open queue, as one inventory sees it. Not thread-safe.

    Listings, and requests that name a job, cover all inventories. The rest covers only this one. Without an `inventory`, the queue acts
    as the first, but reports the attempts of all.
    """

    def __init__(self, database: Database, folder: Path, inventory: str = "", claimed_by: str = "") -> None:
        self._database = database
        self._directory = folder
        self._specs = SpecCache()
        self._ready: ReadyCache | None = None
        first_id = database.value("SELECT id FROM queue")
        self.id: str = inventory or first_id
        """Eight hexadecimal digits that prefix the keys of the inventory's attempts."""
        self._scope = Scope(self.id, is_first=self.id == first_id, shows_all=not inventory, claimed_by=claimed_by)
        self.inventories = InventoryRecords(database, first_id)
        self.inventories.earlier.record_evidence()
        self.nodes = nodes.NodeRecords(database, self._scope, self.inventories)
        self.engines = EngineRecords(database, self._scope)
        self.controllers = ControllerRecords(database, self._scope)
        self.handovers = handovers.HandoverRecords(database, self._scope)

    @classmethod
    def open(cls, folder: Path | None = None, inventory: str = "", claimed_by: str = "") -> Self:
        """Open or create the queue, by default in the state directory. `inventory` is an id of `inventories`; see `Scope`."""
        folder = folder or files.ensure_state_dir()
        return cls(Database.open(NAME, MIGRATIONS, folder), folder, inventory, claimed_by)

    def close(self) -> None:
        self._database.close()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    @contextlib.contextmanager
    def _transaction(self, now: float | None = None) -> Iterator[QueueTransaction]:
        with self._database.write() as cursor:
            tx = QueueTransaction(cursor, self._scope, time.time() if now is None else now)
            yield tx
            submissions.update_dependants(tx)
            tx.close()
        if self._ready:
            self._ready.apply(tx)

    # ---- user requests, which wake the dispatcher ----

    def submit(
        self,
        spec: Spec,
        *,
        user: str = "",
        array: Sequence[int] = (),
        each: Sequence[str] = (),
        after: Sequence[After] = (),
        held: bool = False,
        now: float | None = None,
    ) -> int:
        """Submit a job and return its number; see `Jobs.submit`. `user` defaults to the current login."""
        with self._transaction(now) as tx:
            number = submissions.submit(tx, spec, user=user or _login(), array=array, each=each, after=after, held=held)
        self.wake()
        return number

    def submit_all(
        self, batch: Sequence[Submission], *, user: str = "", now: float | None = None, detach: bool = False
    ) -> list[int]:
        """Submit all or nothing, and return the numbers. `follows` may name earlier entries. `detach` hands them over."""
        lease.require_support(self._directory, "inventories", "submit")
        user = user or _login()
        numbers: dict[str, int] = {}
        submitted = []
        with self._transaction(now) as tx:
            for submission in batch:
                after = submission.waits_for(numbers)
                number = submissions.submit(
                    tx,
                    submission.spec,
                    user=user,
                    array=submission.array,
                    each=submission.each,
                    after=after,
                    held=submission.held,
                )
                numbers[submission.key] = number
                submitted.append(number)
            handovers.set_mode(tx, submitted if detach else (), "detached")
        self.wake()
        return submitted

    def claim(self, numbers: Collection[int], inventory: str) -> None:
        """Give submissions of an earlier release to an inventory. Those with attempts stay in the first, whose id is in their keys."""
        never_placed = "NOT EXISTS (SELECT 1 FROM attempt WHERE number = ?2)"
        with self._transaction() as tx:
            for number in numbers:
                tx.cursor.execute("UPDATE submission SET claimed_by = ? WHERE number = ?", (inventory, number))
                sql = f"UPDATE submission SET inventory = ?1 WHERE number = ?2 AND {never_placed}"
                tx.cursor.execute(sql, (inventory, number))
                tx.touch(number)
        self.wake()

    def request_handover(self, numbers: Sequence[int]) -> None:
        """Hand submissions over explicitly."""
        self.require_backlogs()
        with self._transaction() as tx:
            handovers.set_mode(tx, numbers, "explicit")
        self.wake()

    def require_backlogs(self) -> None:
        lease.require_support(self._directory, "backlogs", "hand over")

    def pin_snapshot(self, number: int, snapshot: str) -> Spec:
        """Set a submission's input snapshot unless it has one, and return the resulting specification."""
        with self._transaction() as tx:
            self._specs.forget(number)  # another process may have pinned it
            spec = self._specs.get(tx.cursor, number)
            if not spec.snapshot:
                spec = replace(spec, snapshot=snapshot)
                tx.cursor.execute("UPDATE spec SET body = ? WHERE number = ?", (schema.encode_spec(spec), number))
                self._specs.forget(number)
            tx.touch(number)
            tx.reload.add(number)
        return spec

    def list_with_secrets(self, numbers: Iterable[int]) -> list[int]:
        """Decoding each specification would be slow."""
        sql = """SELECT number FROM spec WHERE number IN (SELECT value FROM json_each(?)) AND body GLOB '*"secret*s":[[]"*'"""
        candidates = (number for (number,) in self._database.rows(sql, (json.dumps(list(numbers)),)))
        return [number for number in candidates if self.spec(number).secrets or self.spec(number).secret_files]

    def list_earlier_secret_files(self) -> set[str]:
        """Return the paths that submissions of earlier releases have named with `--secret-file`."""
        sql = """SELECT number FROM spec WHERE number <= (SELECT last_unbound FROM queue)
            AND body GLOB '*"secret_files":[[]"*'"""
        return {path for (number,) in self._database.rows(sql) for path in self.spec(number).secret_files}

    def snapshots(self, inventory: str = "") -> dict[str, bool]:
        """Return the snapshots that one or all inventories use, and for each whether a job that has not succeeded needs it.

        Opens its own connection, so that it can run in a thread: 100,000 submissions take about 100 ms.
        """
        starts = " + ".join(state for state in STATES if state is not JobState.SUCCEEDED)
        # Python writes these values, but SQLite rejects them as malformed JSON.
        body = "replace(replace(body, 'Infinity', '0'), 'NaN', '0')"
        with contextlib.closing(Database.open(NAME, MIGRATIONS, self._directory)) as database:
            rows = database.rows(
                f"SELECT json_extract({body}, '$.snapshot') AS snapshot, max({starts}) FROM spec JOIN submission USING (number)"
                " WHERE snapshot <> '' AND ? IN ('', inventory) GROUP BY snapshot",
                (inventory,),
            )
        return {snapshot: bool(jobs) for snapshot, jobs in rows}

    def cancel(self, ids: Sequence[JobId], now: float | None = None) -> list[JobId]:
        """Cancel waiting jobs, and ask the dispatcher to terminate running ones.

        Here and below, an id without an index means the whole submission, and the result lists the jobs that changed.
        """
        return self._change(lambda tx: control.cancel(tx, ids), now)

    def interrupt(self, ids: Sequence[JobId]) -> list[JobId]:
        """Like `cancel`, but running jobs get SIGINT first. A later `cancel` ends the wait."""
        return self._change(lambda tx: control.cancel(tx, ids, "interrupt"), None)

    def retry(self, ids: Sequence[JobId], now: float | None = None) -> list[JobId]:
        """Requeue failed, lost or cancelled jobs with all retries, and end retry delays. Raises UsageError for a failed dependency."""
        self.inventories.require_retry({id.number for id in ids})
        return self._change(lambda tx: control.retry(tx, ids), now)

    def hold(self, ids: Sequence[JobId]) -> list[JobId]:
        """Hold queued jobs, and ask the dispatcher to freeze running ones."""
        return self._change(lambda tx: control.hold(tx, ids))

    def release(self, ids: Sequence[JobId]) -> list[JobId]:
        return self._change(lambda tx: control.release(tx, ids))

    def prioritise(self, ids: Sequence[JobId], priority: int) -> list[JobId]:
        """Set the priority (-1000 to 1000) of whole submissions, even if an id names an element."""
        return self._change(lambda tx: control.prioritise(tx, ids, priority))

    def drain(self, node: str, why: str = "", *, is_temporary: bool = False) -> None:
        """Stop placing jobs on a node. A temporary drain ends with this process."""
        with self._transaction() as tx:
            nodes.drain(tx, node, why, lease.identify_process() if is_temporary else "")
        self.wake()

    def undrain(self, node: str, *, clear_quarantine: bool = True) -> None:
        """Resume placing jobs on a node, and end its quarantine. Without `clear_quarantine`, its wrong results still count."""
        own = self._scope.qualify(node)
        with self._transaction() as tx:
            for stored in {own, *self.nodes.list_drains(node)}:
                nodes.undrain(tx, stored)
            if clear_quarantine:
                tx.cursor.execute("DELETE FROM reliability WHERE node = ? AND wrong > 0", (own,))
        self.wake()

    def end_abandoned_drains(self) -> None:
        """Undrain the nodes whose temporary drain has lost its process. They count as open already, but not yet in their engines."""
        if self.nodes.list_abandoned_drains():
            with self._transaction() as tx:
                for stored in self.nodes.list_abandoned_drains():  # again, because a person may have drained one since
                    nodes.undrain(tx, stored)

    def tell_dispatcher(self, message: bytes) -> None:
        """Send a message to `WakeSocket.on_message` of this inventory's dispatcher."""
        lease.wake_dispatcher(self._directory, self._scope.lease_name, message)

    def wake(self, message: bytes = b"") -> None:
        """Wake the dispatchers of all inventories: their jobs may share nodes, or depend on each other. Never fails."""
        with contextlib.suppress(StateError):
            for id in self.inventories.list_ids():
                lease.wake_dispatcher(self._directory, self._name_lease(id), message)

    def _name_lease(self, inventory: str) -> str:
        return Scope(inventory, is_first=inventory == self.inventories.first_id).lease_name

    def _change(self, request: Callable[[QueueTransaction], list[JobId]], now: float | None = None) -> list[JobId]:
        with self._transaction(now) as tx:
            changed = request(tx)
        if changed:
            self.wake()
        return changed

    # ---- dispatcher ----

    @contextlib.contextmanager
    def lease(self, *, is_stand_in: bool = False) -> Iterator[WakeSocket]:
        """Hold the dispatcher's lease. Raises LockedError at once if it is taken."""
        name = self._scope.lease_name
        with lease.hold_lease(self._directory, name, is_stand_in), WakeSocket(self._directory, name) as waker:
            yield waker

    @contextlib.contextmanager
    def nonblocking(self, seconds: float = SHORT_LOCK_TIMEOUT) -> Iterator[None]:
        """Make calls in this context raise StateError if the file stays locked for `seconds`."""
        with self._database.busy_timeout(seconds):
            yield

    def has_renamed_attempts(self, current: renames.Nodes) -> bool:
        """Whether a machine with an active attempt has another name among the `current` nodes."""
        renamed = renames.find_renames(renames.read_dispatched(self._database, self.id), current)
        return bool(renamed) and not self.list_busy_nodes().isdisjoint(renamed)

    def list_readdressed(self, current: renames.Nodes) -> set[str]:
        """Return the nodes with an active attempt that have a new address among the `current` nodes."""
        readdressed = renames.find_readdressed(renames.read_dispatched(self._database, self.id), current)
        return readdressed & self.list_busy_nodes() if readdressed else set()

    def record_nodes(self, current: renames.Nodes, answers: renames.NewAddresses) -> None:
        """Store the nodes that the dispatcher has, and give each attempt its machine's current name."""
        before = renames.read_dispatched(self._database, self.id)
        if not current.items() <= before.items() or renames.find_renames(before, current):
            with self._transaction() as tx:
                renames.record_nodes(tx, before, current, answers)

    def has_active_jobs(self) -> bool:
        return bool(self.list_unfinished(limit=1))

    def list_unfinished(self, *, limit: int = -1, with_held: bool = True) -> list[int]:
        """Return the numbers of the submissions that have not ended. Without `with_held`, omit those that only have held jobs."""
        jobs = "1" if with_held else "queued + starting + running + frozen + engine_queued > 0"
        sql = (
            "SELECT number FROM submission INDEXED BY submission_inventory"
            f" WHERE stage <> 'ended' AND {self._scope.condition} AND {jobs} LIMIT ?"
        )
        return [number for (number,) in self._database.rows(sql, (limit,))]

    def count_foreign_licences(self) -> Counter[str]:
        """Count the units of licences that the jobs of the other inventories hold."""
        units = Counter[str]()
        with self._database.read() as cursor:
            for number, jobs in cursor.execute(
                "SELECT number, starting + running + frozen + engine_queued + engine_held FROM submission"
                " INDEXED BY submission_active WHERE (stage = 'running' OR engine_queued + engine_held > 0) AND inventory <> ?",
                (self.id,),
            ).fetchall():
                units.update({name: jobs * count for name, count in self._specs.get(cursor, number).licences.items()})
        return units

    def update_heartbeat(self) -> None:
        """Update the dispatcher's heartbeat. Call every few seconds."""
        lease.update_heartbeat(self._directory, self._scope.lease_name)

    def set_session_bound(self, reasons: Mapping[str, str]) -> None:
        """Publish why jobs end with the dispatcher's connection, by node."""
        lease.update_holder(self._directory, self._scope.lease_name, fleeting=dict(reasons))

    def set_backlog_problems(self, volatile: Collection[str], silent: Collection[str]) -> None:
        """Store these fields of `DispatcherInfo`. Raises StateError."""
        lease.update_holder(self._directory, self._scope.lease_name, volatile=sorted(volatile), silent=sorted(silent))

    def ready_jobs(self, now: float) -> list[ReadyJobs]:
        """Return the queued jobs without pending dependencies or retry delays, unordered. Cached after the first call."""
        if self._ready is None:
            self._ready = ReadyCache(self._database, self._specs, self._scope)
        return self._ready.list_submissions(now)

    def place(self, placements: Sequence[Placement], now: float, engine: str = "") -> list[StartRequest]:
        """Commit attempts and return their start requests. Jobs that can no longer start are skipped."""
        if not placements:
            return []
        with self._transaction(now) as tx:
            return transitions.place(tx, placements, lambda number: self._specs.get(tx.cursor, number), engine)

    def hand_over(self, placements: Sequence[Placement], now: float) -> list[StartRequest]:
        """Like `place`, for the backlogs of nodes. The jobs stay queued."""
        with self._transaction(now) as tx:
            requests = transitions.place(tx, placements, lambda number: self._specs.get(tx.cursor, number), SSH_ENGINE)
            transitions.move_to_backlog(tx, requests)
            return requests

    def reassign(self, key: AttemptKey, placement: Placement, *, is_recalled: bool) -> bool:
        with self._transaction() as tx:
            return transitions.reassign(tx, key, placement, is_recalled)

    def announce_move(self, key: AttemptKey, node: str) -> None:
        with self._transaction() as tx:
            sql = "UPDATE attempt SET destination = ? WHERE number = ? AND element = ? AND attempt = ?"
            tx.cursor.execute(sql, (node, key.id.number, element_of(key.id), key.attempt))
            tx.touch(key.id.number)

    def take_back(self, keys: Sequence[AttemptKey], now: float) -> bool:
        """Undo `place` or `hand_over` for attempts that their nodes do not have; see `transitions.take_back`."""
        if not keys:
            return False
        with self._transaction(now) as tx:
            return transitions.take_back(tx, keys)

    def start_requests(self, keys: Sequence[AttemptKey]) -> list[StartRequest]:
        """Rebuild the start requests of placed attempts, to send them again."""
        with self._database.read() as cursor:
            tx = QueueTransaction(cursor, self._scope, 0.0)
            return transitions.load_requests(tx, keys, lambda number: self._specs.get(cursor, number))

    def reopen(self) -> Queue:
        """Return another connection, for a thread."""
        return Queue.open(self._directory, "" if self._scope.shows_all else self.id, self._scope.claimed_by)

    def by_node(self) -> dict[tuple[str, str], list[JobId]]:
        """See `Jobs.by_node`. Opens its own connection, so that it can run in a thread."""
        with self.reopen() as queue, queue._database.read() as cursor:
            return queries.select_by_node(cursor, queue.nodes.translate)

    def placed(self) -> list[PlacedAttempt]:
        """Return the attempts that are on nodes or in an engine's own queue."""
        with self._database.read() as cursor:
            return queries.select_placed(cursor, self._scope)

    def list_busy_nodes(self) -> set[str]:
        """Return the nodes that have attempts, except those that a scheduler has chosen."""
        with self._database.read() as cursor:
            return queries.select_busy_nodes(cursor, self._scope)

    def cancel_requests(self) -> list[AttemptKey]:
        with self._database.read() as cursor:
            return queries.select_requests(cursor, self._scope, "cancel", "interrupt")

    def interrupt_requests(self) -> list[AttemptKey]:
        with self._database.read() as cursor:
            return queries.select_requests(cursor, self._scope, "interrupt")

    def hold_requests(self) -> list[AttemptKey]:
        with self._database.read() as cursor:
            return queries.select_requests(cursor, self._scope, "hold")

    def release_requests(self) -> list[AttemptKey]:
        with self._database.read() as cursor:
            return queries.select_requests(cursor, self._scope, "release")

    def apply_reports(self, reports: Sequence[AttemptReport], now: float, engine: str = "") -> ReportActions:
        """Apply engine reports. An ended attempt stays `running` until `publish`; refused, evicted and lost ones are requeued."""
        if not reports:
            return ReportActions()
        with self._transaction(now) as tx:
            return apply_reports(tx, reports, engine)

    def publish(
        self,
        done: Sequence[tuple[AttemptKey, str, bool, str]],
        now: float,
        kept: Mapping[AttemptKey, UnfetchedFiles] | None = None,
        final: Collection[AttemptKey] = (),
        verifications: Mapping[AttemptKey, VerificationResult] | None = None,
    ) -> dict[AttemptKey, JobState]:
        """Complete ended attempts and return the new job states, omitting attempts that are no longer current.

        `done` has (key, output directory, whether the fetch succeeded, error or note). `kept` has the files that remain on nodes, and
        `final` the failures that a retry would not fix. `verifications` has the decisions on verified jobs.
        """
        if not done:
            return {}
        with self._transaction(now) as tx:
            return transitions.publish(
                tx, done, kept, final, verifications or {}, lambda number: self._specs.get(tx.cursor, number)
            )

    def votes(self, key: AttemptKey, node: str) -> tuple[list[Vote], bool]:
        """Return the unconfirmed results of an attempt's job, and whether `node` is reliable."""
        with self._database.read() as cursor:
            return verification.select_votes(cursor, key), verification.is_reliable(cursor, self._scope.qualify(node))

    def unaudited(self, limit: int) -> list[tuple[AttemptKey, str, str]]:
        """Return the attempts whose start or end is missing from the audit log, each with its node and status."""
        with self._database.read() as cursor:
            return queries.select_unaudited(cursor, self._scope, limit)

    def ended_with_notify(self, after: int) -> tuple[int, list[SubmissionProgress]]:
        """Return the queue's change number, and the ended submissions with `notify` that changed `after` an earlier one."""
        with self._database.read() as cursor:
            (change,) = cursor.execute("SELECT changes FROM queue").fetchone()
            rows = cursor.execute(
                "SELECT number FROM submission INDEXED BY submission_changed JOIN spec USING (number)"
                f""" WHERE changed > ? AND stage = 'ended' AND {self._scope.condition} AND instr(body, '"notify":true')""",
                (after,),
            ).fetchall()
            return change, [
                submission for row in rows for submission in queries.select_progress(cursor, {"numbers": row})
            ]

    def mark_audited(self, attempts: Sequence[tuple[AttemptKey, str, str]]) -> None:
        with self._database.write() as cursor:
            cursor.executemany(
                "UPDATE attempt SET unaudited = ? WHERE number = ? AND element = ? AND attempt = ?",
                [(status == "running", key.id.number, element_of(key.id), key.attempt) for key, _, status in attempts],
            )

    def set_remaining_files(self, key: AttemptKey, kept: UnfetchedFiles | None) -> None:
        """Record the files that remain on an attempt's node."""
        with self._database.write() as cursor:
            cursor.execute(
                "UPDATE attempt SET kept = ? WHERE number = ? AND element = ? AND attempt = ?",
                (transitions.encode_files(kept), key.id.number, element_of(key.id), key.attempt),
            )

    def claim_outputs(self, id: JobId, names: Sequence[bytes]) -> dict[bytes, int | None]:
        """Claim file names in an array's shared directory. Returns the names that other elements hold, with their indices."""
        with self._database.write() as cursor:
            cursor.executemany(
                "INSERT OR IGNORE INTO output (number, name, element) VALUES (?, ?, ?)",
                [(id.number, name, element_of(id)) for name in names],
            )
            owners = {
                name: cursor.execute(
                    "SELECT element FROM output WHERE number = ? AND name = ?", (id.number, name)
                ).fetchone()[0]
                for name in names
            }
        return {name: owner for name, owner in owners.items() if owner != element_of(id)}

    def mark_lost(
        self, keys: Sequence[AttemptKey], reason: str, now: float, *, may_still_run: bool = False
    ) -> list[JobId]:
        """Requeue jobs whose node rebooted or was unreachable for too long, at most 20 times each.

        If the attempts `may_still_run`, a later cancel goes to their nodes too.
        """
        with self._transaction(now) as tx:
            return transitions.mark_lost(tx, keys, reason, may_still_run)

    def abandon(self, keys: Sequence[AttemptKey], reason: str, now: float) -> None:
        """Cancel jobs without the confirmation of their engine."""
        with self._transaction(now) as tx:
            transitions.abandon(tx, keys, reason)

    def prune(self, now: float, *, days: float = 30.0, most: int = 100_000, limit: int | None = None) -> list[int]:
        """Delete up to `limit` ended submissions: those older than `days`, and the oldest beyond `most` jobs.

        Returns their numbers, so that the caller can delete their logs.
        """
        return submissions.prune(self._database, now - days * DAY, most, limit)

    def set_start_progress(self, texts: Mapping[AttemptKey, str]) -> None:
        """Store progress messages as the reasons of starting jobs. Does not wait for a locked file."""
        if texts:
            with self.nonblocking(), self._database.write() as cursor:
                cursor.executemany(
                    "UPDATE job SET why = ? WHERE number = ? AND element = ? AND attempt = ? AND state = 'starting'",
                    [
                        (clean(text, 300), key.id.number, element_of(key.id), key.attempt)
                        for key, text in texts.items()
                        if key.queue == self.id
                    ],
                )

    def set_wait_reasons(self, reasons: Mapping[int, str]) -> None:
        """Store why submissions are waiting. An empty reason clears the old one."""
        if reasons:
            with self._database.write() as cursor:
                rows = [(clean(reason, 300), number) for number, reason in reasons.items()]
                cursor.executemany("UPDATE submission SET waits = ? WHERE number = ?", rows)

    def clear_wait_reasons(self) -> None:
        waiting = f"waits <> '' AND {self._scope.condition}"
        if self._database.value(f"SELECT 1 FROM submission WHERE {waiting} LIMIT 1"):
            with self._database.write() as cursor:
                cursor.execute(f"UPDATE submission SET waits = '' WHERE {waiting}")
        self.engines.clear_outages()

    # ---- queries ----

    def jobs(self, **query: Unpack[JobQuery]) -> list[Job]:
        """List jobs by number and index."""
        with self._database.read() as cursor:
            return queries.select_jobs(cursor, query)

    def job(self, id: JobId) -> Job:
        """Return one job. Raises UsageError if the id names a whole array."""
        with self._database.read() as cursor:
            return queries.select_job(cursor, id)

    def spec(self, number: int) -> Spec:
        with self._database.read() as cursor:
            if not cursor.execute("SELECT 1 FROM spec WHERE number = ?", (number,)).fetchone():
                raise unknown_job_error(number)
            return self._specs.get(cursor, number)

    def leftovers(self, number: int) -> list[Attempt]:
        """Return ended attempts with files on nodes or a note on their outputs, each job's newest first."""
        with self._database.read() as cursor:
            return queries.select_leftovers(cursor, number)

    def list_with_survivors(self, number: int) -> list[Attempt]:
        """Return a submission's attempts that had processes which their nodes could not stop."""
        with self._database.read() as cursor:
            return queries.select_with_survivors(cursor, number)

    def attempts(self, id: JobId) -> list[Attempt]:
        """Return a job's attempts, oldest first."""
        with self._database.read() as cursor:
            return queries.select_attempts(cursor, id)

    def job_usage(self, numbers: Collection[int]) -> dict[JobId, JobUsage]:
        """Return the usage of these submissions' jobs, omitting jobs without an attempt."""
        with self._database.read() as cursor:
            return queries.select_job_usage(cursor, numbers)

    def dependencies(self, number: int) -> list[JobDependency]:
        """Return a submission's dependencies in their original order."""
        with self._database.read() as cursor:
            return queries.select_dependencies(cursor, number)

    def progress(self, **query: Unpack[SubmissionQuery]) -> list[SubmissionProgress]:
        """List submissions by number. The ENDED stage is ordered by end time, latest first."""
        with self._database.read() as cursor:
            return queries.select_progress(cursor, query)

    def active_submissions(self) -> list[SubmissionProgress]:
        return [*self.progress(group=SubmissionStage.RUNNING), *self.progress(group=SubmissionStage.WAITING)]

    def groups(self, words: Collection[str] = ()) -> dict[SubmissionStage, int]:
        """Count submissions by stage. Reads stored totals, unless `words` requires a scan."""
        if words:
            chosen, values = queries.build_word_filter(words)
            rows = self._database.rows(f"SELECT stage, count(*) FROM submission WHERE {chosen} GROUP BY stage", values)
            return {SubmissionStage(stage): count for stage, count in rows}
        totals = queries.extract_totals(self._database.rows("SELECT what, jobs FROM total"), "submissions")
        return {SubmissionStage(word): count for word, count in totals.items()}

    def counts(self) -> dict[JobState, int]:
        """Count jobs by state, from stored totals."""
        totals = queries.extract_totals(self._database.rows("SELECT what, jobs FROM total"), "jobs")
        return queries.merge_counts(totals.items())

    def count_waiting(self, number: int | None = None) -> int:
        """Count the queued jobs that no node or scheduler has yet, of one submission or of all."""
        if number is None:
            sql = f"SELECT sum(queued) FROM submission WHERE stage <> 'ended' AND {self._scope.condition}"
            return self._database.value(sql) or 0
        return self._database.value("SELECT queued FROM submission WHERE number = ?", (number,)) or 0

    def usage(self, since: float, until: float, step: float) -> list[float]:
        """Return the mean reserved CPUs per `step` seconds. Raises UsageError for an invalid range."""
        with self._database.read() as cursor:
            return queries.select_usage(cursor, since, until, step)

    def gpu_hours(self, since: float, until: float) -> list[tuple[str, str, float]]:
        """Return entries of user, node and reserved GPU hours."""
        with self._database.read() as cursor:
            return queries.select_gpu_hours(cursor, since, until)

    def node_restrictions(self) -> dict[str, NodeRestriction]:
        """Return the nodes that are drained, failing or in quarantine."""
        return self.nodes.read_restrictions()

    def dispatcher_info(self, inventory: str = "") -> DispatcherInfo | None:
        """Return the running dispatcher, if any, of this inventory or of the one with the given id."""
        return lease.read_holder(self._directory, self._name_lease(inventory or self.id))

    def read_last_heartbeat(self) -> float | None:
        """Return when a dispatcher last ran."""
        return lease.read_last_heartbeat(self._directory, self._scope.lease_name)


def _login() -> str:
    try:
        return getpass.getuser()
    except (KeyError, OSError):
        return ""
