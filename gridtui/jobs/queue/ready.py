"""An in-memory cache of the jobs that could start now. The tables are authoritative.

A job is *ready* if it is queued, has no pending dependency, and does not wait for a retry delay. Its *element* is its
index in an array, or `NO_INDEX`. The *voters* of a verified job are the owners whose nodes have already computed its
result.

This process's transactions are applied directly. Those of others are detected by `PRAGMA data_version`, and only
changed submissions are reloaded. 100,000 queued elements take 800 kB: indices are integer arrays, and equal
specifications are one object.

Each transaction that changes jobs gets the next *change number*, and stores it in the column `changed` of their
submissions. A submission's row counts its jobs in each state, and `awaited` counts its pending dependencies. A job's
`not_before` is the end of its retry delay. An attempt is `bad` if it has failed or was refused.
"""

from __future__ import annotations

import heapq
from array import array
from bisect import bisect_left
from collections.abc import Mapping, Sequence
from dataclasses import replace
from typing import TYPE_CHECKING

from ..model import NO_FAILURES, ReadyJobs, Spec
from . import schema
from .scope import Scope
from .transaction import ACTIVE, NO_INDEX, QueueTransaction, StoredState
from .transitions import is_due
from .verification import select_voters

if TYPE_CHECKING:
    import sqlite3

    from ..._base.store.database import Database

_SINGLE: Sequence[int | None] = (None,)
_MAX_DISTINCT_SPECS = 10_000
_MAX_CACHED_SUBMISSIONS = 200_000
_REBUILD_THRESHOLD = 200
"""Above this number of removals, rebuilding the array is faster."""


class SpecCache:
    """Specifications by submission number. Equal ones share one object."""

    def __init__(self) -> None:
        self._known: dict[int, Spec] = {}
        self._by_body: dict[str, Spec] = {}

    def get(self, cursor: sqlite3.Cursor, number: int) -> Spec:
        """Return the specification of a submission, which must exist. A cache that is full starts again."""
        spec = self._known.get(number)
        if spec is not None:
            return spec

        (body,) = cursor.execute("SELECT body FROM spec WHERE number = ?", (number,)).fetchone()
        spec = self._by_body.get(body)
        if spec is None:
            if len(self._by_body) > _MAX_DISTINCT_SPECS:
                self._by_body.clear()
            spec = schema.decode_spec(body)
            self._by_body[body] = spec

        if len(self._known) > _MAX_CACHED_SUBMISSIONS:
            self._known.clear()
        self._known[number] = spec
        return spec

    def forget(self, number: int) -> None:
        self._known.pop(number, None)


class ReadyCache:
    """The jobs that could start now, by submission."""

    def __init__(self, database: Database, specs: SpecCache, scope: Scope) -> None:
        self._database = database
        self._scope = scope
        self._specs = specs
        self._version = -1
        """SQLite's data version at the last look. It changes when another connection writes."""
        self._seen = -1
        """The latest change number that the cache reflects; -1 before it is filled."""
        self._submissions: dict[int, ReadyJobs] = {}
        self._ready: dict[int, array[int]] = {}
        """Ready indices of arrays, which are copied to `ReadyJobs.ready`."""
        self._stale: set[int] = set()
        """Submissions whose copy is outdated."""
        self._reload: set[int] = set()
        """Submissions that have to be read again."""
        self._delayed: list[tuple[float, int, int]] = []
        """A heap of (not before, number, element)."""

    def list_submissions(self, now: float) -> list[ReadyJobs]:
        """Bring the cache up to date, and return the ready jobs of each submission.

        The returned objects are never modified. So an array whose ready indices have changed gets a new object, with a
        copy of them.
        """
        version = self._database.version()
        if version != self._version or self._reload or self._is_delay_over(now):
            with self._database.read() as cursor:
                if version != self._version:
                    self._detect_changes(cursor)
                    self._version = version
                self._release_delayed(cursor, now)
                for number in self._reload:
                    self._read(cursor, number, now)
                self._reload.clear()

        for number in self._stale:
            if number in self._submissions:
                self._submissions[number] = replace(self._submissions[number], ready=self._ready[number][:])
        self._stale.clear()
        return list(self._submissions.values())

    def _is_delay_over(self, now: float) -> bool:
        """Whether the earliest retry delay has ended."""
        if not self._delayed:
            return False
        not_before, _, _ = self._delayed[0]
        return is_due(not_before, now)

    def _detect_changes(self, cursor: sqlite3.Cursor) -> None:
        """Mark the submissions that other processes have changed, so that they are read again."""
        # Both are change numbers: the latest of all, and the latest that has deleted submissions.
        last_change, last_deletion = cursor.execute("SELECT changes, forgot FROM queue").fetchone()
        select_ready = "SELECT number FROM submission WHERE queued > 0 AND awaited = 0"
        if self._seen < 0:  # the cache is not filled yet
            self._reload.update(number for (number,) in cursor.execute(select_ready))
        elif last_change > self._seen:
            rows = cursor.execute("SELECT number FROM submission WHERE changed > ?", (self._seen,))
            self._reload.update(number for (number,) in rows)

        if last_deletion > self._seen:
            # A submission that was cancelled and then pruned has no row.
            still_ready = {number for (number,) in cursor.execute(select_ready)}
            self._reload |= self._submissions.keys() - still_ready
        self._seen = last_change

    def _release_delayed(self, cursor: sqlite3.Cursor, now: float) -> None:
        """Add the jobs whose retry delay is over."""
        # The voters are collected first, so that each submission's mapping is copied only once.
        new_voters: dict[int, dict[int | None, frozenset[str]]] = {}
        while self._is_delay_over(now):
            _, number, element = heapq.heappop(self._delayed)
            is_cached_array = number in self._ready  # only there can one job be added
            if number in self._reload or not is_cached_array:
                self._reload.add(number)  # reading the whole submission finds this job too
                continue
            if not _is_queued_and_due(cursor, number, element, now):
                continue  # it was cancelled or delayed again

            self._add_element(cursor, number, element)
            if self._submissions[number].spec.verify:
                new_voters.setdefault(number, {}).update(select_voters(cursor, number, element))

        for number, voters in new_voters.items():
            submission = self._submissions[number]
            self._submissions[number] = replace(submission, voters={**submission.voters, **voters})

    def _add_element(self, cursor: sqlite3.Cursor, number: int, element: int) -> None:
        """Add a job to the ready ones of a cached array, together with the nodes that it should avoid."""
        ready = self._ready[number]
        position = bisect_left(ready, element)
        is_listed = position < len(ready) and ready[position] == element
        if not is_listed:
            ready.insert(position, element)
            self._stale.add(number)

        avoid = _failed_nodes(cursor, number, element)
        if avoid:
            submission = self._submissions[number]
            self._submissions[number] = replace(submission, avoid={**submission.avoid, **avoid})

    def _read(self, cursor: sqlite3.Cursor, number: int, now: float) -> None:
        """Replace what the cache has for a submission by what the tables say."""
        self._forget(number)
        # The sum counts the jobs that a node or a scheduler has. The scope leaves out the jobs of other inventories.
        row = cursor.execute(
            f"""
            SELECT user, priority, submitted, starting + running + frozen + engine_queued + engine_held
            FROM submission
            WHERE number = ? AND queued > 0 AND awaited = 0 AND {self._scope.condition}
            """,
            (number,),
        ).fetchone()
        if row is None:
            return
        user, priority, submitted, running = row
        ready = self._read_elements(cursor, number, now)
        if not ready:
            return

        is_single = ready[0] == NO_INDEX
        if not is_single:
            self._ready[number] = ready
        spec = self._specs.get(cursor, number)
        self._submissions[number] = ReadyJobs(
            number=number,
            user=user,
            priority=priority,
            spec=spec,
            submitted=submitted,
            ready=_SINGLE if is_single else ready[:],
            running=running,
            avoid=_failed_nodes(cursor, number) or NO_FAILURES,
            voters=select_voters(cursor, number) if spec.verify else NO_FAILURES,  # a shared empty mapping
        )

    def _read_elements(self, cursor: sqlite3.Cursor, number: int, now: float) -> array[int]:
        """Return a submission's queued elements that may start now, sorted. The others are remembered as delayed."""
        ready = array("q")  # 64-bit integers
        sql = "SELECT element, not_before FROM job WHERE number = ? AND state = 'queued' ORDER BY element"
        for element, not_before in cursor.execute(sql, (number,)):
            if is_due(not_before, now):
                ready.append(element)
            else:
                heapq.heappush(self._delayed, (not_before, number, element))
        return ready

    def _forget(self, number: int) -> None:
        self._submissions.pop(number, None)
        self._ready.pop(number, None)
        self._stale.discard(number)

    def apply(self, tx: QueueTransaction) -> None:
        """Apply a committed transaction of this process."""
        if not tx.change:  # its change number, which is 0 if it has changed nothing
            return
        if tx.change != self._seen + 1:
            # The cache has missed a change in between. Make the next `list_submissions` look for changes in the tables.
            self._version = -1
            return
        self._seen = tx.change

        # `touched` has all changed submissions, and `reload` those that must be read again. The rest is updated here.
        self._reload |= tx.reload
        for number in tx.touched - tx.reload:
            self._dequeue(number, placed=tx.dequeued.get(number, ()), counts=tx.counts.get(number))
        for not_before, number, element in tx.requeued:
            heapq.heappush(self._delayed, (not_before, number, element))

    def _dequeue(self, number: int, placed: Sequence[int], counts: Mapping[StoredState, int] | None) -> None:
        """Remove a submission's `placed` elements from the ready ones, and update its number of running jobs.

        `counts` has its jobs by state, or is None if they have not changed.
        """
        submission = self._submissions.get(number)
        if submission is None:
            return

        ready = self._ready.get(number)  # None for a single job
        if placed and ready is not None:
            _remove(ready, placed)
            self._stale.add(number)
            if submission.voters:
                gone = set(placed)
                voters = {index: owners for index, owners in submission.voters.items() if index not in gone}
                submission = replace(submission, voters=voters)
                self._submissions[number] = submission

        if placed and not ready:  # the single job, or the array's last ready one, has been placed
            self._forget(number)
        elif counts is not None:
            running = sum(counts[state] for state in ACTIVE)
            if running != submission.running:
                self._submissions[number] = replace(submission, running=running)


def _is_queued_and_due(cursor: sqlite3.Cursor, number: int, element: int, now: float) -> bool:
    row = cursor.execute(
        "SELECT not_before FROM job WHERE number = ? AND element = ? AND state = 'queued'", (number, element)
    ).fetchone()
    if row is None:
        return False
    (not_before,) = row
    return is_due(not_before, now)


def _failed_nodes(
    cursor: sqlite3.Cursor, number: int, only_element: int | None = None
) -> Mapping[int | None, frozenset[str]]:
    """Return the nodes on which a submission's queued jobs have failed, by index, for one element or for all."""
    # Of a job on several nodes, `culprit` is the node that has failed.
    rows = cursor.execute(
        """
        SELECT DISTINCT a.element, coalesce(nullif(a.culprit, ''), a.node)
        FROM attempt a
        JOIN job j USING (number, element)
        WHERE a.number = ?1
          AND a.bad = 1
          AND j.state = 'queued'
          AND (a.element = ?2 OR ?2 IS NULL)
        """,
        (number, only_element),
    )
    avoid: dict[int | None, frozenset[str]] = {}
    for element, node in rows:
        index = None if element == NO_INDEX else element
        avoid[index] = avoid.get(index, frozenset()) | {node}
    return avoid


def _remove(ready: array[int], elements: Sequence[int]) -> None:
    """Remove elements from a sorted array, in place."""
    if len(elements) > _REBUILD_THRESHOLD:
        gone = set(elements)
        ready[:] = array("q", [element for element in ready if element not in gone])
        return
    for element in elements:
        position = bisect_left(ready, element)
        if position < len(ready) and ready[position] == element:
            del ready[position]
