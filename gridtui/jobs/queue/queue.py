"""The interface to `queue.db`. `Queue` submits and lists jobs, and has one attribute for each further topic.

A *submission* has a number, and is a single job or an array of jobs. An *attempt* is one start of a job. The
*dispatcher* is the process that starts and follows the jobs of one inventory. The *first* inventory has the id of the
queue itself, and the jobs of earlier releases.

A submission's row has a column for each state, which counts its jobs in that state. Its *stage* follows from these:
running, waiting or ended. `Scope.condition` is SQL that selects the submissions of this inventory.

Each method is one short transaction, and synchronous because a thread would cost more than the call. Methods raise
StateError, and UsageError for unknown jobs.
"""

from __future__ import annotations

import contextlib
import getpass
from collections.abc import Collection, Iterator, Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Self, Unpack

from ..._base.store import files
from ..._base.store.database import Database
from ..model import (
    After,
    Attempt,
    Job,
    JobId,
    JobState,
    Spec,
    SubmissionStage,
)
from . import handovers, lease, nodes, queries, submissions
from .connection import NAME, SHORT_LOCK_TIMEOUT, QueueConnection
from .controllers import ControllerRecords
from .dispatching import DispatchRecords
from .engines import EngineRecords
from .inventories import InventoryRecords
from .lease import DispatcherInfo, DispatcherLease
from .model import (
    JobDependency,
    JobQuery,
    NodeRestriction,
    PlacedAttempt,
    SubmissionProgress,
    SubmissionQuery,
)
from .renames import RenameRecords
from .requests import UserRequests
from .results import AnnouncementRecords, ResultRecords, UsageRecords
from .schema import MIGRATIONS
from .scope import Scope
from .specs import SpecRecords

if TYPE_CHECKING:
    from ..spec import Submission


class Queue:
    """An open queue, as one inventory sees it. Not thread-safe.

    Listings, and requests that name a job, cover all inventories. The rest covers only this one. Without an
    `inventory`, the queue acts as the first, but reports the attempts of all.
    """

    def __init__(self, database: Database, folder: Path, inventory: str = "", claimed_by: str = "") -> None:
        """`folder` has the database and the dispatchers' files. `inventory` and `claimed_by` are as in `open`."""
        first_id = database.value("SELECT id FROM queue")
        self.id: str = inventory or first_id
        """Eight hexadecimal digits that prefix the keys of the inventory's attempts."""
        scope = Scope(self.id, is_first=self.id == first_id, shows_all=not inventory, claimed_by=claimed_by)
        connection = QueueConnection(database, folder, scope)
        self._database = database
        self._directory = folder
        self._scope = scope
        self._connection = connection

        self.inventories = InventoryRecords(database, first_id)
        # On the first opening after an upgrade, store what is known about the inventories of the earlier release.
        self.inventories.earlier.record_evidence()
        self.nodes = nodes.NodeRecords(database, scope, self.inventories)
        self.engines = EngineRecords(database, scope)
        self.controllers = ControllerRecords(database, scope)
        self.handovers = handovers.HandoverRecords(database, scope)
        self.lease = DispatcherLease(folder, scope, self.inventories)
        self.specs = SpecRecords(connection)
        self.requests = UserRequests(connection, self.lease, self.nodes, self.inventories)
        self.dispatch = DispatchRecords(connection, self.engines)
        self.renames = RenameRecords(connection, self.list_busy_nodes)
        self.results = ResultRecords(connection)
        self.announcements = AnnouncementRecords(connection)
        self.usage = UsageRecords(connection)

    @classmethod
    def open(cls, folder: Path | None = None, inventory: str = "", claimed_by: str = "") -> Self:
        """Open or create the queue, by default in the state directory.

        `inventory` is the id of the inventory to act for. With `claimed_by`, the queue has only those jobs of earlier
        releases that the inventory with that id has claimed.
        """
        folder = folder or files.ensure_state_dir()
        return cls(Database.open(NAME, MIGRATIONS, folder), folder, inventory, claimed_by)

    def reopen(self) -> Queue:
        """Return another connection, for a thread."""
        return Queue.open(self._directory, "" if self._scope.shows_all else self.id, self._scope.claimed_by)

    def close(self) -> None:
        self._database.close()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    @contextlib.contextmanager
    def nonblocking(self, seconds: float = SHORT_LOCK_TIMEOUT) -> Iterator[None]:
        """Make calls in this context raise StateError if the file stays locked for `seconds`."""
        with self._database.busy_timeout(seconds):
            yield

    # ---- submitting ----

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
        """Submit a job and return its number. `user` defaults to the current login.

        `array` makes it an array with these indices, and `each` one with a job for each item. `after` has its
        dependencies. If it is `held`, it waits until it is released.
        """
        with self._connection.transaction(now) as tx:
            number = submissions.submit(tx, spec, user=user or _login(), array=array, each=each, after=after, held=held)
        self.wake()
        return number

    def submit_all(
        self, batch: Sequence[Submission], *, user: str = "", now: float | None = None, detach: bool = False
    ) -> list[int]:
        """Submit all entries or none, and return their numbers.

        An entry may depend on earlier ones, which it names by their `key`. With `detach`, they are handed over to the
        nodes, which then start them without a dispatcher. Raises UsageError if the running dispatcher is too old.
        """
        lease.require_support(self._directory, feature="inventories", action="submit")
        user = user or _login()
        numbers_by_key: dict[str, int] = {}
        submitted = []
        with self._connection.transaction(now) as tx:
            for submission in batch:
                after = submission.waits_for(numbers_by_key)
                number = submissions.submit(
                    tx,
                    submission.spec,
                    user=user,
                    array=submission.array,
                    each=submission.each,
                    after=after,
                    held=submission.held,
                )
                numbers_by_key[submission.key] = number
                submitted.append(number)
            if detach:
                handovers.set_mode(tx, submitted, mode="detached")
        self.wake()
        return submitted

    def claim(self, numbers: Collection[int], inventory: str) -> None:
        """Give submissions of an earlier release to an inventory.

        `inventory` is its id. Submissions that have never started move there. The others are only marked as claimed.
        They stay in the first inventory, because its id is part of the keys by which nodes know their attempts.
        """
        never_placed = "NOT EXISTS (SELECT 1 FROM attempt WHERE number = ?2)"
        with self._connection.transaction() as tx:
            for number in numbers:
                tx.cursor.execute("UPDATE submission SET claimed_by = ? WHERE number = ?", (inventory, number))
                sql = f"UPDATE submission SET inventory = ?1 WHERE number = ?2 AND {never_placed}"
                tx.cursor.execute(sql, (inventory, number))
                tx.touch(number)  # marks the submission as changed
        self.wake()

    def wake(self, message: bytes = b"") -> None:
        """Wake the dispatchers of all inventories. Never fails."""
        self.lease.wake_all(message)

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
        """Return a submission's specification."""
        return self.specs.get(number)

    def attempts(self, id: JobId) -> list[Attempt]:
        """Return a job's attempts, oldest first."""
        with self._database.read() as cursor:
            return queries.select_attempts(cursor, id)

    def dependencies(self, number: int) -> list[JobDependency]:
        """Return a submission's dependencies in their original order."""
        with self._database.read() as cursor:
            return queries.select_dependencies(cursor, number)

    def describe_outdated_inputs(self, number: int) -> str:
        """Return a warning if a submission's snapshot is older than the outputs of a job that it depends on, or ""."""
        if not self.spec(number).snapshot:
            return ""
        with self._database.read() as cursor:
            repeated = queries.select_repeated_targets(cursor, number)
        with_outputs = [str(target) for target in repeated if self.spec(target).outputs]
        if not with_outputs:
            return ""
        problem = f"job {number} keeps its old inputs, without the new results of job {', '.join(with_outputs)}"
        return f"{problem}; fix: submit it again"

    def progress(self, **query: Unpack[SubmissionQuery]) -> list[SubmissionProgress]:
        """List submissions by number. The ENDED stage is ordered by end time, latest first."""
        with self._database.read() as cursor:
            return queries.select_progress(cursor, query)

    def active_submissions(self) -> list[SubmissionProgress]:
        return [*self.progress(group=SubmissionStage.RUNNING), *self.progress(group=SubmissionStage.WAITING)]

    def groups(self, words: Collection[str] = ()) -> dict[SubmissionStage, int]:
        """Count submissions by stage. With `words`, count only those that match this search, which needs a scan."""
        if words:
            condition, values = queries.build_word_filter(words)
            sql = f"SELECT stage, count(*) FROM submission WHERE {condition} GROUP BY stage"
            rows = self._database.rows(sql, values)
            return {SubmissionStage(stage): count for stage, count in rows}
        totals = queries.extract_totals(self._database.rows("SELECT what, jobs FROM total"), "submissions")
        return {SubmissionStage(stage): count for stage, count in totals.items()}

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

    def has_active_jobs(self) -> bool:
        """Whether any job has not ended yet."""
        return bool(self.list_unfinished(limit=1))

    def list_unfinished(self, *, limit: int = -1, with_held: bool = True) -> list[int]:
        """Return the numbers of the submissions that have not ended.

        Without `with_held`, omit those that only have held jobs. A `limit` of -1 means all.
        """
        has_wanted_jobs = "1" if with_held else "queued + starting + running + frozen + engine_queued > 0"
        sql = f"""
            SELECT number
            FROM submission INDEXED BY submission_inventory
            WHERE stage <> 'ended' AND {self._scope.condition} AND {has_wanted_jobs}
            LIMIT ?
        """
        return [number for (number,) in self._database.rows(sql, (limit,))]

    def placed(self) -> list[PlacedAttempt]:
        """Return the attempts that are on nodes or in an engine's own queue."""
        with self._database.read() as cursor:
            return queries.select_placed(cursor, self._scope)

    def by_node(self) -> dict[tuple[str, str], list[JobId]]:
        """Return the jobs that are on nodes, by engine and node.

        Jobs of other inventories are included, under the names that their nodes have in this inventory. This opens its
        own connection, so that it can run in a thread.
        """
        with self.reopen() as queue, queue._database.read() as cursor:
            return queries.select_by_node(cursor, queue.nodes.translate)

    def list_busy_nodes(self) -> set[str]:
        """Return the nodes that have attempts, except those that a scheduler has chosen."""
        with self._database.read() as cursor:
            return queries.select_busy_nodes(cursor, self._scope)

    def node_restrictions(self) -> dict[str, NodeRestriction]:
        """Return the nodes that are drained, failing or in quarantine."""
        return self.nodes.read_restrictions()

    def dispatcher_info(self, inventory: str = "") -> DispatcherInfo | None:
        """Return the running dispatcher, if any, of this inventory or of the one with the given id."""
        return self.lease.read_holder(inventory)


def _login() -> str:
    """Return the name of the current user, or "" if it is unknown."""
    try:
        return getpass.getuser()
    except KeyError, OSError:
        return ""
