"""A write transaction. It collects all state changes of jobs, and updates the stored counts once at the end.

Each submission's row has one column for each state, with the number of its jobs in that state. Its *stage* follows from
these counts: running, waiting or ended. The table `total` has the sums for the whole queue.

A submission is known by its `number`. It is a single job or an array of jobs, which are its *elements*. The *change
number* of the queue rises with each transaction that changes a submission, so that readers can ask for what is new.

The *ready cache* holds in memory the jobs that could start now. It updates itself from a transaction's `counts`,
`dequeued`, `requeued` and `reload`.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable
from enum import StrEnum
from typing import TYPE_CHECKING

from ..model import PLACED, AttemptKey, JobId, JobState, SubmissionStage
from .scope import Scope

if TYPE_CHECKING:
    import sqlite3


class PendingState(StrEnum):
    """The state of a job whose attempt waits in a self-placing engine's own queue, or in a node's backlog."""

    QUEUED = "engine_queued"
    HELD = "engine_held"


StoredState = JobState | PendingState

NO_INDEX = -1
"""The stored element of a job that is not part of an array."""
STATES: tuple[StoredState, ...] = (*JobState, *PendingState)
SHOWN_STATES: dict[str, JobState] = {state: JobState[state.name] for state in STATES}
"""How users see each stored state."""
ACTIVE = frozenset[StoredState]({*PLACED, *PendingState})
"""States in which an engine has the job."""
ACTIVE_SQL = ", ".join(f"'{state}'" for state in sorted(ACTIVE))
"""The same, for `state IN (...)`."""
COUNT_COLUMNS = ", ".join(STATES)
"""The columns of the table `submission` that count its jobs, in the order of `STATES`."""
_WAITING = (JobState.QUEUED, JobState.HELD, *PendingState)


def element_of(id: JobId) -> int:
    """Return the value of the column `element` for a job: its index in the array, or `NO_INDEX`."""
    return NO_INDEX if id.index is None else id.index


def job_id(number: int, element: int) -> JobId:
    """Return the id of a job from its columns `number` and `element`."""
    return JobId(number, None if element == NO_INDEX else element)


def stage_of(counts: dict[StoredState, int]) -> SubmissionStage:
    """Return the stage of a submission that has these numbers of jobs in each state."""
    if any(counts[state] for state in PLACED):  # the states of a job that is on a node
        return SubmissionStage.RUNNING
    if any(counts[state] for state in _WAITING):
        return SubmissionStage.WAITING
    return SubmissionStage.ENDED


class QueueTransaction:
    """The changes of one open transaction."""

    def __init__(self, cursor: sqlite3.Cursor, scope: Scope, now: float) -> None:
        self.cursor = cursor
        self.scope = scope
        """Says which rows belong to the current inventory."""
        self.queue = scope.id
        """The prefix of the keys of its attempts."""
        self.now = now
        self.change = 0
        """The queue's change number for this transaction; 0 if nothing changed."""
        self.counts: dict[int, dict[StoredState, int]] = {}
        """The written counts of each changed submission."""
        self.dequeued: dict[int, list[int]] = defaultdict(list)
        """By submission, the elements that are no longer ready because they were placed."""
        self.requeued: list[tuple[float, int, int]] = []
        """(not before, number, element) of jobs that were queued again."""
        self.reload: set[int] = set()
        """Submissions that the ready cache must read again."""
        self.ended: set[int] = set()
        """Submissions with ended jobs whose dependants are not evaluated yet."""
        self._longest = 0.0
        """The longest duration of an attempt that has ended in this transaction."""
        self._moves: dict[int, dict[StoredState, int]] = defaultdict(lambda: defaultdict(int))
        """By submission, the changes of its counts that are not written yet."""
        self._touched: set[int] = set()
        self._spans: dict[int, tuple[float | None, float | None]] = {}
        """By submission, the first start and the last end of its jobs that are not written yet."""

    def key(self, number: int, element: int, attempt: int) -> AttemptKey:
        return AttemptKey(self.queue, job_id(number, element), attempt)

    def touch(self, number: int) -> None:
        """Mark a submission as changed."""
        self._touched.add(number)

    def count_change(self, number: int, old: StoredState | None, new: StoredState, jobs: int = 1) -> None:
        """Count a state change; `old` is None for new jobs. The caller updates the job rows."""
        self._touched.add(number)
        if old is not None:
            self._moves[number][old] -= jobs
        self._moves[number][new] += jobs

    def record_start(self, number: int, when: float) -> None:
        """Note that a job has started. The submission keeps the earliest such time."""
        first_start, last_end = self._spans.get(number, (None, None))
        if first_start is None or when < first_start:
            first_start = when
        self._spans[number] = (first_start, last_end)

    def record_end(self, number: int, when: float) -> None:
        """Note that a job has ended. The submission keeps the latest such time, and its dependants are evaluated."""
        first_start, last_end = self._spans.get(number, (None, None))
        if last_end is None or when > last_end:
            last_end = when
        self._spans[number] = (first_start, last_end)
        self.ended.add(number)

    def record_duration(self, seconds: float) -> None:
        """Record the time from an attempt's placement to its end."""
        self._longest = max(self._longest, seconds)

    def flush(self) -> None:
        """Write the collected counts, and the start and end times of submissions, so that queries see them."""
        for number, moves in self._moves.items():
            self._write_counts(number, moves)
        self._moves.clear()

        for number, (first, last) in self._spans.items():
            # Keep the earlier start and the later end. If either of two times is NULL, the other one counts.
            self.cursor.execute(
                """
                UPDATE submission
                SET started = min(coalesce(started, ?1), coalesce(?1, started)),
                    ended = max(coalesce(ended, ?2), coalesce(?2, ended))
                WHERE number = ?3
                """,
                (first, last, number),
            )
        self._spans.clear()

    def _write_counts(self, number: int, moves: dict[StoredState, int]) -> None:
        """Add `moves` to a submission's counts by state, and update its stage and the queue's totals."""
        sql = f"SELECT stage, {COUNT_COLUMNS} FROM submission WHERE number = ?"
        old_stage, *old_counts = self.cursor.execute(sql, (number,)).fetchone()
        is_new = not any(old_counts)  # then the totals do not include the submission yet

        counts = dict(zip(STATES, old_counts, strict=True))
        for state, change in moves.items():
            counts[state] += change
        stage = stage_of(counts)
        self.counts[number] = counts
        assignments = ", ".join(f"{state} = {counts[state]:d}" for state in moves)
        self.cursor.execute(f"UPDATE submission SET stage = ?, {assignments} WHERE number = ?", (stage, number))

        total_changes = [(change, f"jobs {state}") for state, change in moves.items() if change]
        if is_new:
            total_changes.append((1, f"submissions {stage}"))
        elif stage != old_stage:
            total_changes += [(-1, f"submissions {old_stage}"), (1, f"submissions {stage}")]
        self._add_totals(total_changes)

    def _add_totals(self, sums: Iterable[tuple[int, str]]) -> None:
        """Add to the queue's totals. Each entry is an amount and a name, such as `(1, "jobs running")`."""
        self.cursor.executemany(
            """
            INSERT INTO total (jobs, what)
            VALUES (?, ?)
            ON CONFLICT (what) DO UPDATE SET jobs = jobs + excluded.jobs
            """,
            sums,
        )

    def close(self) -> None:
        """Write all remaining changes, and give the changed submissions a new change number. Call before the commit."""
        self.flush()
        if not self._touched:
            return
        self.cursor.execute("UPDATE queue SET changes = changes + 1, longest = max(longest, ?)", (self._longest,))
        (self.change,) = self.cursor.execute("SELECT changes FROM queue").fetchone()
        self.cursor.executemany(
            "UPDATE submission SET changed = ? WHERE number = ?", [(self.change, number) for number in self._touched]
        )

    @property
    def touched(self) -> frozenset[int]:
        """The submissions that have changed."""
        return frozenset(self._touched)
