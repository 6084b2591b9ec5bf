"""An in-memory cache of the jobs that could start now. The tables are authoritative.

This process's transactions are applied directly. Those of others are detected by `PRAGMA data_version`, and only changed submissions are
reloaded. 100,000 queued elements take 800 kB: indices are integer arrays, and equal specifications are one object.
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
_REBUILD_THRESHOLD = 200
"""Above this number of removals, rebuilding the array is faster."""


class SpecCache:
    """Specifications by submission number. Equal ones share one object."""

    def __init__(self) -> None:
        self._known: dict[int, Spec] = {}
        self._by_body: dict[str, Spec] = {}

    def get(self, cursor: sqlite3.Cursor, number: int) -> Spec:
        spec = self._known.get(number)
        if spec is None:
            (body,) = cursor.execute("SELECT body FROM spec WHERE number = ?", (number,)).fetchone()
            spec = self._by_body.get(body)
            if spec is None:
                if len(self._by_body) > 10_000:
                    self._by_body.clear()
                spec = self._by_body[body] = schema.decode_spec(body)
            if len(self._known) > 200_000:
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
        self._seen = -1
        """The latest change number that the cache reflects."""
        self._submissions: dict[int, ReadyJobs] = {}
        self._ready: dict[int, array[int]] = {}
        """Ready indices of arrays, which are copied to `ReadyJobs.ready`."""
        self._stale: set[int] = set()
        """Submissions whose copy is outdated."""
        self._reload: set[int] = set()
        self._delayed: list[tuple[float, int, int]] = []
        """A heap of (not before, number, element)."""

    def list_submissions(self, now: float) -> list[ReadyJobs]:
        """Return all ready jobs. The returned objects are never modified."""
        version = self._database.version()
        delay_over = bool(self._delayed) and is_due(self._delayed[0][0], now)
        if version != self._version or self._reload or delay_over:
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

    def _detect_changes(self, cursor: sqlite3.Cursor) -> None:
        """Mark the submissions that other processes changed."""
        newest, forgot = cursor.execute("SELECT changes, forgot FROM queue").fetchone()
        ready = "SELECT number FROM submission WHERE queued > 0 AND awaited = 0"
        if self._seen < 0:
            self._reload.update(number for (number,) in cursor.execute(ready))
        elif newest > self._seen:
            rows = cursor.execute("SELECT number FROM submission WHERE changed > ?", (self._seen,))
            self._reload.update(number for (number,) in rows)
        if forgot > self._seen:
            # A submission that was cancelled and then pruned has no row.
            self._reload |= self._submissions.keys() - {number for (number,) in cursor.execute(ready)}
        self._seen = newest

    def _release_delayed(self, cursor: sqlite3.Cursor, now: float) -> None:
        """Add the jobs whose retry delay is over."""
        voters: dict[int, dict[int | None, frozenset[str]]] = {}
        while self._delayed and is_due(self._delayed[0][0], now):
            _, number, element = heapq.heappop(self._delayed)
            if number in self._reload:
                continue
            ready = self._ready.get(number)
            if ready is None:
                self._reload.add(number)
                continue
            # The job may have been cancelled or delayed again.
            row = cursor.execute(
                "SELECT not_before FROM job WHERE number = ? AND element = ? AND state = 'queued'", (number, element)
            ).fetchone()
            if row and is_due(row[0], now):
                position = bisect_left(ready, element)
                if position == len(ready) or ready[position] != element:
                    ready.insert(position, element)
                    self._stale.add(number)
                avoid = _failed_nodes(cursor, number, element)
                if avoid:
                    submission = self._submissions[number]
                    self._submissions[number] = replace(submission, avoid={**submission.avoid, **avoid})
                if self._submissions[number].spec.verify:
                    voters.setdefault(number, {}).update(select_voters(cursor, number, element))
        for number, by_index in voters.items():
            self._submissions[number] = replace(
                self._submissions[number], voters={**self._submissions[number].voters, **by_index}
            )

    def _read(self, cursor: sqlite3.Cursor, number: int, now: float) -> None:
        self._forget(number)
        row = cursor.execute(
            "SELECT user, priority, submitted, starting + running + frozen + engine_queued + engine_held FROM submission"
            f" WHERE number = ? AND queued > 0 AND awaited = 0 AND {self._scope.condition}",
            (number,),
        ).fetchone()
        if row is None:
            return
        user, priority, submitted, running = row
        ready = array("q")
        for element, not_before in cursor.execute(
            "SELECT element, not_before FROM job WHERE number = ? AND state = 'queued' ORDER BY element", (number,)
        ):
            if is_due(not_before, now):
                ready.append(element)
            else:
                heapq.heappush(self._delayed, (not_before, number, element))
        if not ready:
            return
        single = ready[0] == NO_INDEX
        if not single:
            self._ready[number] = ready
        spec = self._specs.get(cursor, number)
        self._submissions[number] = ReadyJobs(
            number=number,
            user=user,
            priority=priority,
            spec=spec,
            submitted=submitted,
            ready=_SINGLE if single else ready[:],
            running=running,
            avoid=_failed_nodes(cursor, number) or NO_FAILURES,
            voters=select_voters(cursor, number) if spec.verify else NO_FAILURES,
        )

    def _forget(self, number: int) -> None:
        self._submissions.pop(number, None)
        self._ready.pop(number, None)
        self._stale.discard(number)

    def apply(self, tx: QueueTransaction) -> None:
        """Apply a committed transaction of this process."""
        if not tx.change:
            return
        if tx.change != self._seen + 1:
            # A change is missing in between, so the next call reloads.
            self._version = -1
            return
        self._seen = tx.change
        self._reload |= tx.reload
        for number in tx.touched - tx.reload:
            self._dequeue(number, tx.dequeued.get(number, ()), tx.counts.get(number))
        for not_before, number, element in tx.requeued:
            heapq.heappush(self._delayed, (not_before, number, element))

    def _dequeue(self, number: int, left: Sequence[int], counts: Mapping[StoredState, int] | None) -> None:
        submission = self._submissions.get(number)
        if submission is None:
            return
        ready = self._ready.get(number)
        if left and ready is not None:
            _remove(ready, left)
            self._stale.add(number)
            if submission.voters:
                placed = set(left)
                voters = {index: owners for index, owners in submission.voters.items() if index not in placed}
                submission = self._submissions[number] = replace(submission, voters=voters)
        if left and not ready:
            self._forget(number)
        elif counts is not None:
            running = sum(counts[state] for state in ACTIVE)
            if running != submission.running:
                self._submissions[number] = replace(submission, running=running)


def _failed_nodes(
    cursor: sqlite3.Cursor, number: int, stored: int | None = None
) -> Mapping[int | None, frozenset[str]]:
    """Return the nodes with failed attempts, for one queued element or for all."""
    avoid: dict[int | None, frozenset[str]] = {}
    for element, node in cursor.execute(
        "SELECT DISTINCT a.element, coalesce(nullif(a.culprit, ''), a.node) FROM attempt a JOIN job j USING (number, element)"
        " WHERE a.number = ?1 AND a.bad = 1 AND j.state = 'queued' AND (a.element = ?2 OR ?2 IS NULL)",
        (number, stored),
    ):
        index = None if element == NO_INDEX else element
        avoid[index] = avoid.get(index, frozenset()) | {node}
    return avoid


def _remove(ready: array[int], left: Sequence[int]) -> None:
    if len(left) > _REBUILD_THRESHOLD:
        gone = set(left)
        kept = array("q", [element for element in ready if element not in gone])
        ready[:] = kept
        return
    for element in left:
        position = bisect_left(ready, element)
        if position < len(ready) and ready[position] == element:
            del ready[position]
