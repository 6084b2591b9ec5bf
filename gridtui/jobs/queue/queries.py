"""Read-only queries behind `Queue`.

The dashboard queries once a second, so its queries read one page through an index, or a stored total.

A *submission* is a single job or an array of jobs, which are its *elements*. Its row has one column for each state,
with the number of its jobs in that state. An *attempt* is one start of a job. It is *active* while a node or a
scheduler has it, and *self-placed* if a scheduler chooses its node. Its *peers* are its further nodes, if it runs on
several. A *backlog* is a node's own list of waiting attempts. A `Scope` limits a query to one inventory.

A job that waits in a scheduler's queue or in a backlog has a `PendingState`, which is stored as `engine_queued` or
`engine_held`. `PLACED` has the states of a job on a node. `attempt_column(NAME)` is SQL for a column of a job's current
attempt. Some columns have short names:

- `why` is the reason that users see, and `waits` the dispatcher's reason for not starting a submission's jobs.
- `awaited` counts a submission's pending dependencies. The table of that name lists all dependencies.
- `wish` is the user's request for an active job, such as "cancel", and `not_before` is the end of its retry delay.
- `kept` lists an attempt's files that are still on its node, and `bad` says that it has failed or was refused.
"""

from __future__ import annotations

import json
import time
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping
from types import MappingProxyType
from typing import TYPE_CHECKING, Any, NamedTuple

from ...errors import UsageError
from ...model import NOTHING, name_gpu
from ...model.engines import SSH_ENGINE, features_of
from ..model import (
    PLACED,
    After,
    AfterCondition,
    Attempt,
    AttemptKey,
    Cause,
    Job,
    JobId,
    JobLimits,
    JobState,
    ResultVerdict,
    SandboxLevel,
    SubmissionStage,
)
from .model import (
    JobDependency,
    JobQuery,
    JobUsage,
    PageQuery,
    PlacedAttempt,
    SubmissionProgress,
    SubmissionQuery,
    unknown_job_error,
)
from .schema import attempt_column, collect_nodes, name_peers
from .scope import Scope, split_name
from .transaction import ACTIVE, ACTIVE_SQL, SHOWN_STATES, STATES, PendingState, StoredState, element_of, job_id
from .transitions import decode_files, decode_item, is_due

if TYPE_CHECKING:
    import sqlite3

MAX_WORDS = 16
MAX_WORD_LENGTH = 200
_NO_LIMIT = -1
"""What SQLite's LIMIT takes for all rows."""
_MAX_NAMED_DEPENDENCIES = 3

# The columns that `_build_job`, `_build_attempt` and `_build_progress` expect.
_JOB = "number, element, state, item, attempt, node, exit, why, started, ended, not_before, "
_JOB += ", ".join(map(attempt_column, ("engine", "engine_id", "gpus", "peers")))
_INVENTORY = "(SELECT inventory FROM submission WHERE number = a.number)"
_ATTEMPT = f"""
    {_INVENTORY}, a.number, a.element, a.attempt, a.node, a.placed, a.started, a.ended, a.exit, a.cause, a.why, a.level,
    a.cpu, a.memory, a.fetched, a.kept, a.engine, a.engine_id, a.earlier_nodes, a.verdict, a.limits, a.gpus, a.peers,
    a.version
"""
_PROGRESS = "number, name, user, priority, submitted, stage, is_array, cpus, awaited, started, ended, waits, "
_PROGRESS += ", ".join(STATES)

# The condition that the parameter occurs in one of a submission's labels, written as `key=value`.
_LABELLED = """(
    labels <> '{}' AND EXISTS (
        SELECT 1
        FROM json_each(labels) label
        WHERE instr(lower(label.key || '=' || label.value), ?)
    )
)"""
_PLACED_STATES = ", ".join(f"'{state}'" for state in sorted(PLACED))

# The tables and the condition that select the active jobs.
# Without the index hints SQLite scans whole arrays (13 ms for 100,000 elements).
_ACTIVE_JOBS = "submission s INDEXED BY submission_active CROSS JOIN job j INDEXED BY job_state USING (number)"
_IS_ACTIVE = f"(stage = 'running' OR engine_queued + engine_held > 0) AND j.state IN ({ACTIVE_SQL})"


class _SubmissionFields(NamedTuple):
    """The fields that jobs inherit from their submission."""

    name: str
    user: str
    submitted: float
    priority: int
    cpus: float
    labels: Mapping[str, str]
    wait_reason: str
    """Why the dispatcher does not start the jobs that are ready."""
    dependencies: str
    """A text such as `depends on 4, 5`; empty if no dependency is pending."""


class _Submissions:
    """Looks up what the jobs of a listing share. It reads each submission only once."""

    def __init__(self, cursor: sqlite3.Cursor) -> None:
        self._cursor = cursor
        self.outages = _Outages(cursor)
        self._known: dict[int, _SubmissionFields] = {}

    def __getitem__(self, number: int) -> _SubmissionFields:
        if number not in self._known:
            self._known[number] = self._read(number)
        return self._known[number]

    def _read(self, number: int) -> _SubmissionFields:
        name, user, submitted, priority, cpus, wait_reason, labels_json, is_dependent = self._cursor.execute(
            """
            SELECT name, user, submitted, priority, cpus, waits, labels, awaited
            FROM submission
            WHERE number = ?
            """,
            (number,),
        ).fetchone()
        labels: Mapping[str, str] = NOTHING if labels_json == "{}" else MappingProxyType(json.loads(labels_json))
        dependencies = _describe_dependencies(self._cursor, number) if is_dependent else ""
        return _SubmissionFields(name, user, submitted, priority, cpus, labels, wait_reason, dependencies)


class _Outages:
    """Why the running dispatchers cannot use their engines."""

    def __init__(self, cursor: sqlite3.Cursor) -> None:
        self._cursor = cursor
        self.reasons: dict[tuple[str, str], str] = {}
        """By inventory and engine."""
        # The table `queue` has a single row, so the join adds the queue's id to each outage.
        for stored_name, queue_id, why in cursor.execute("SELECT engine, id, why FROM outage, queue"):
            # The name is `INVENTORY/ENGINE`, or just `ENGINE` for the inventory that has the queue's own id.
            inventory, engine = split_name(stored_name, first_id=queue_id)
            self.reasons[inventory, engine] = why

    def find(self, number: int, engine: str) -> str:
        """Return why an engine is unavailable for a submission's inventory, or "" if it works."""
        if not self.reasons:
            return ""
        (inventory,) = self._cursor.execute("SELECT inventory FROM submission WHERE number = ?", (number,)).fetchone()
        return self.reasons.get((inventory, engine), "")


def merge_counts(stored: Iterable[tuple[str, int]]) -> dict[JobState, int]:
    """Sum counts of stored states by the state that users see, without zeros."""
    counts: dict[JobState, int] = {}
    for state, count in stored:
        if count:
            shown = SHOWN_STATES[state]
            counts[shown] = counts.get(shown, 0) + count
    return counts


def _page(query: PageQuery) -> tuple[int, int]:
    """Return the values for LIMIT and OFFSET."""
    limit = query.get("limit")
    if limit is None:
        limit = _NO_LIMIT
    return limit, query.get("skip", 0)


def select_jobs(cursor: sqlite3.Cursor, query: JobQuery) -> list[Job]:
    """Return one page of the jobs that match a query, ordered by number and index."""
    condition, values, index_hint = _build_job_filter(query)
    direction = "DESC" if query.get("newest") else "ASC"
    order = f"ORDER BY number {direction}, element {direction}"
    page = _page(query)

    numbers = query.get("numbers", ())
    if query.get("skip") and len(numbers) == 1:
        # Page through one array in a subquery, which counts the skipped rows in the index without reading them.
        condition = f"number = ? AND element IN (SELECT element FROM job WHERE {condition} {order} LIMIT ? OFFSET ?)"
        values = [*numbers, *values, *page]
        page = (_NO_LIMIT, 0)  # the outer query takes all rows of the subquery

    sql = f"SELECT {_JOB} FROM job{index_hint} WHERE {condition} {order} LIMIT ? OFFSET ?"
    rows = cursor.execute(sql, (*values, *page)).fetchall()
    submissions = _Submissions(cursor)
    return [_build_job(row, submissions) for row in rows]


def _build_job_filter(query: JobQuery) -> tuple[str, list[Any], str]:
    """Return the SQL condition for a query on the table `job`, its parameters, and an index hint or ""."""
    conditions = []
    values: list[Any] = []
    index_hint = ""

    numbers = query.get("numbers", ())
    if numbers:
        conditions.append(f"number IN ({_placeholders(numbers)})")
        values += numbers

    # A query for `queued` must also find the stored state `engine_queued`, and one for `held` also `engine_held`.
    states: list[str] = list(query.get("states", ()))
    states += [state for state in PendingState if SHOWN_STATES[state] in states]
    if states:
        conditions.append(f"state IN ({_placeholders(states)})")
        values += states
    if states and not numbers:
        # For speed, skip the submissions that have no job in these states.
        if PLACED.issuperset(states):
            has_such_jobs = "stage = 'running'"  # only a running submission has jobs on nodes
            index_hint = " INDEXED BY job_state"  # without it, SQLite scans whole arrays
        else:
            # Add up the submission's columns that count these jobs, as in `failed + lost > 0`.
            has_such_jobs = " + ".join(sorted(states)) + " > 0"
        conditions.append(f"number IN (SELECT number FROM submission WHERE {has_such_jobs})")

    for column in ("name", "user"):
        value = query.get(column)
        if value:
            conditions.append(f"number IN (SELECT number FROM submission WHERE {column} = ?)")
            values.append(value)

    node = query.get("node")
    if node:
        peers_json = attempt_column("peers")  # the node may also be a peer, whose name is quoted in this JSON text
        conditions.append(f"(node = ? OR instr({peers_json}, ?))")
        values += [node, json.dumps(node)]

    return " AND ".join(conditions) or "1", values, index_hint


def select_job(cursor: sqlite3.Cursor, id: JobId) -> Job:
    """Return one job. Raises UsageError if it is unknown, or if `id` names an array of several jobs."""
    # An id without an index has the element -1, which matches all jobs of the submission here.
    sql = f"SELECT {_JOB} FROM job WHERE number = ?1 AND (element = ?2 OR ?2 = -1) LIMIT 2"
    rows = cursor.execute(sql, (id.number, element_of(id))).fetchall()
    if not rows:
        raise unknown_job_error(id)
    if len(rows) > 1:
        number, element, *_ = rows[0]
        example = job_id(number, element)
        raise UsageError(f"{id} is an array", hint=f"specify an element, such as {example}")
    return _build_job(rows[0], _Submissions(cursor))


def _build_job(row: tuple[Any, ...], submissions: _Submissions) -> Job:
    """Convert a row with the columns `_JOB`. The job's stored reason is replaced or extended by a more current one."""
    number, element, state, item, attempt, node, exit_status, reason, started, ended, not_before, *of_attempt = row
    engine, engine_id, gpus, peers = of_attempt
    name, user, submitted, priority, cpus, labels, wait_reason, dependencies = submissions[number]

    if dependencies and state in ("queued", "held"):
        reason = dependencies
    elif state == "queued" and (wait_reason or not_before):
        reason = _explain_queued(reason, wait_reason, not_before)
    elif state == PendingState.QUEUED and features_of(engine).has_backlogs and wait_reason:
        # The job is in a node's backlog, and `wait_reason` says why the backlog waits.
        reason = f"{reason}; {wait_reason}".removeprefix("; ")  # no separator if the job's own reason is empty
    elif state in ACTIVE:
        # If the job's engine is unavailable, show that instead.
        reason = submissions.outages.find(number, engine) or reason

    return Job(
        id=job_id(number, element),
        name=name,
        user=user,
        state=SHOWN_STATES[state],
        submitted=submitted,
        priority=priority,
        node=node,
        attempt=attempt,
        exit=exit_status,
        why=reason,
        item=decode_item(item),
        started=started,
        ended=ended,
        cpus=cpus,
        labels=labels,
        engine=engine or "",
        engine_id=engine_id or "",
        gpus=_name_gpus(gpus),
        peers=name_peers(peers),
    )


def _explain_queued(own_reason: str, wait_reason: str, not_before: float) -> str:
    """Combine a queued job's own reason, such as its last failure, with what it waits for now."""
    if not_before and not is_due(not_before, time.time()):
        wait_reason = time.strftime("retry at %H:%M:%S", time.localtime(not_before))
    if own_reason and wait_reason and wait_reason != own_reason:
        return f"{own_reason}; {wait_reason}"
    return own_reason or wait_reason


def select_job_usage(cursor: sqlite3.Cursor, numbers: Collection[int]) -> dict[JobId, JobUsage]:
    """Return the usage of each job's current attempt, and its first start. Jobs without an attempt are omitted."""
    rows = cursor.execute(
        f"""
        SELECT number, element, a.cpu, a.memory,
            (
                SELECT min(started)
                FROM attempt f
                WHERE f.number = j.number AND f.element = j.element
            )
        FROM job j
        JOIN attempt a USING (number, element, attempt)
        WHERE number IN ({_placeholders(numbers)})
        """,
        tuple(numbers),
    )
    return {job_id(number, element): JobUsage(*values) for number, element, *values in rows}


def select_dependencies(cursor: sqlite3.Cursor, number: int) -> list[JobDependency]:
    """Return what a submission waits for: each target job or submission, how it must end, and whether it has."""
    rows = cursor.execute("SELECT target, element, how, met FROM awaited WHERE number = ? ORDER BY rowid", (number,))
    dependencies = []
    for target, index, how, met in rows:
        after = After(JobId(target, index), AfterCondition(how))
        is_met = None if met is None else bool(met)  # None while it is pending
        dependencies.append(JobDependency(after, is_met))
    return dependencies


def select_repeated_targets(cursor: sqlite3.Cursor, number: int) -> list[int]:
    """Return the submissions that this one depends on, and that have run again since its first start, or will."""
    rows = cursor.execute(
        """
        SELECT DISTINCT target
        FROM awaited
        WHERE number = :number AND (
            met IS NULL OR EXISTS (
                SELECT 1
                FROM attempt
                WHERE attempt.number = awaited.target
                  AND (awaited.element IS NULL OR attempt.element = awaited.element)
                  AND attempt.placed > (SELECT min(placed) FROM attempt WHERE number = :number)
            )
        )
        ORDER BY target
        """,
        {"number": number},
    )
    return [target for (target,) in rows]


def _describe_dependencies(cursor: sqlite3.Cursor, number: int) -> str:
    """Name a submission's pending dependencies: `depends on 1, 2, 3 and 4 more`."""
    pending = [str(dependency.after.id) for dependency in select_dependencies(cursor, number) if dependency.met is None]
    text = "depends on " + ", ".join(pending[:_MAX_NAMED_DEPENDENCIES])
    unnamed = len(pending) - _MAX_NAMED_DEPENDENCIES
    return f"{text} and {unnamed} more" if unnamed > 0 else text


def select_attempts(cursor: sqlite3.Cursor, id: JobId) -> list[Attempt]:
    rows = cursor.execute(
        f"SELECT {_ATTEMPT} FROM attempt a WHERE number = ? AND element = ? ORDER BY attempt",
        (id.number, element_of(id)),
    )
    return [_build_attempt(row) for row in rows]


def select_leftovers(cursor: sqlite3.Cursor, number: int) -> list[Attempt]:
    """Return the attempts that have left files on their nodes, or have succeeded with a note on their outputs."""
    rows = cursor.execute(
        f"""
        SELECT {_ATTEMPT}
        FROM attempt a
        WHERE number = ? AND (kept <> '' OR (why <> '' AND exit = 0 AND bad = 0))
        ORDER BY element, attempt DESC
        """,
        (number,),
    )
    return [_build_attempt(row) for row in rows]


def select_with_survivors(cursor: sqlite3.Cursor, number: int) -> list[Attempt]:
    """Return the attempts that had processes which their nodes could not stop."""
    rows = cursor.execute(
        f"""
        SELECT {_ATTEMPT}
        FROM attempt a
        WHERE number = ? AND has_survivors
        ORDER BY element, attempt
        """,
        (number,),
    )
    return [_build_attempt(row) for row in rows]


def _build_attempt(row: tuple[Any, ...]) -> Attempt:
    """Convert a row with the columns `_ATTEMPT`."""
    inventory, number, element, attempt, node, placed_at, started, ended, status, cause, reason, level, *rest = row
    cpu, memory, fetched, kept, engine, engine_id, earlier_nodes, verdict, limits, gpus, peers, version = rest
    return Attempt(
        key=AttemptKey(inventory, job_id(number, element), attempt),
        node=node,
        placed=placed_at,
        started=started,
        ended=ended,
        exit=status,
        cause=Cause(cause) if cause else None,
        why=reason,
        level=SandboxLevel(level),
        cpu=cpu,
        memory=memory,
        fetched=fetched,
        kept=decode_files(kept),
        engine=engine,
        engine_id=engine_id,
        earlier_nodes=tuple(json.loads(earlier_nodes)),
        verdict=ResultVerdict(verdict) if verdict else None,
        limits=_decode_limits(limits) if limits else None,
        gpus=_name_gpus(gpus),
        peers=name_peers(peers),
        version=version,
    )


def _decode_limits(stored: str) -> JobLimits:
    enforced, why_not_all = json.loads(stored)
    return JobLimits(tuple(enforced), why_not_all)


def _name_gpus(stored: str | None) -> tuple[str, ...]:
    """Turn stored GPU numbers, such as `0 2`, into the names that `gridtui gpus` shows."""
    if not stored:
        return ()
    return tuple(name_gpu(int(number)) for number in stored.split())


def select_unaudited(cursor: sqlite3.Cursor, scope: Scope, limit: int) -> list[tuple[AttemptKey, str, str]]:
    """Return the key, node and status of attempts whose start or end is missing from the audit log.

    An attempt without a node has its engine's name instead.
    """
    # `unaudited` is 2 while the log lacks the start and the end, and 1 while it lacks only the end.
    rows = cursor.execute(
        f"""
        SELECT number, element, attempt, coalesce(nullif(node, ''), engine), ended, exit, cause
        FROM attempt a INDEXED BY attempt_unaudited
        WHERE unaudited > 0
          AND (ended IS NOT NULL OR unaudited = 2 AND started IS NOT NULL)
          AND {_INVENTORY} = ?
        LIMIT ?
        """,
        (scope.id, limit),
    )
    attempts = []
    for number, element, attempt, node, ended, exit_status, cause in rows:
        key = AttemptKey(scope.id, job_id(number, element), attempt)
        attempts.append((key, node, _choose_audit_status(ended, exit_status, cause)))
    return attempts


def _choose_audit_status(ended: float | None, exit_status: int | None, cause: str | None) -> str:
    """Return the word with which the audit log describes an attempt. `ended` is None while it runs."""
    if ended and exit_status is None and cause is None:  # its node has never reported how it ended
        return "lost"
    if cause and cause in (Cause.CANCELLED, Cause.EVICTED, Cause.REFUSED):
        return cause
    if ended is None:
        return "running"
    if exit_status or cause not in (None, Cause.EXIT):
        return "failed"
    return "succeeded"


def select_placed(cursor: sqlite3.Cursor, scope: Scope) -> list[PlacedAttempt]:
    """Return the active attempts, each with its job's state and with what the user has asked for."""
    rows = cursor.execute(
        f"""
        SELECT j.state, s.user, j.wish, {_ATTEMPT}
        FROM {_ACTIVE_JOBS}
        CROSS JOIN attempt a USING (number, element, attempt)
        WHERE {_IS_ACTIVE} AND {scope.condition}
        ORDER BY number, element
        """
    )
    return [
        PlacedAttempt(
            attempt=_build_attempt(tuple(row)),
            state=SHOWN_STATES[state],
            user=user,
            cancelled=request in ("cancel", "interrupt"),
            held=request == "hold",
        )
        for state, user, request, *row in rows
    ]


def select_engines(cursor: sqlite3.Cursor, scope: Scope) -> list[str]:
    """Return the names of the engines that have active attempts."""
    rows = cursor.execute(
        f"""
        SELECT DISTINCT engine
        FROM {_ACTIVE_JOBS}
        CROSS JOIN attempt USING (number, element, attempt)
        WHERE {_IS_ACTIVE} AND {scope.condition}
        """
    )
    return [engine for (engine,) in rows]


def select_busy_nodes(cursor: sqlite3.Cursor, scope: Scope) -> set[str]:
    """Return the nodes that have active attempts, except those that a scheduler has chosen."""
    rows = cursor.execute(
        f"""
        SELECT DISTINCT a.node, a.peers
        FROM {_ACTIVE_JOBS}
        CROSS JOIN attempt a USING (number, element, attempt)
        WHERE {_IS_ACTIVE}
          AND {scope.condition}
          AND a.node <> ''
          AND NOT a.self_placed
        """
    )
    return collect_nodes(rows)


def select_by_node(
    cursor: sqlite3.Cursor, translate: Callable[[str, str], Iterable[str]]
) -> dict[tuple[str, str], list[JobId]]:
    """Return the jobs that are on nodes, by engine and node, for all inventories. Jobs in backlogs are omitted.

    `translate` gets an inventory's id and one of its nodes, and returns the names under which to list that node's jobs.
    """
    # The last condition omits the jobs in backlogs: they are `engine_queued`, and no scheduler has placed them.
    rows = cursor.execute(
        f"""
        SELECT inventory, a.engine, a.node, a.peers, number, element
        FROM {_ACTIVE_JOBS}
        CROSS JOIN attempt a USING (number, element, attempt)
        WHERE {_IS_ACTIVE}
          AND a.node <> ''
          AND a.ended IS NULL
          AND (a.self_placed OR j.state <> 'engine_queued')
        ORDER BY number, element
        """
    )
    by_node: dict[tuple[str, str], list[JobId]] = {}
    for inventory, stored_engine, node, peers, number, element in rows:
        engine = stored_engine or SSH_ENGINE  # earlier releases stored no engine
        for name in (node, *name_peers(peers)):
            for alias in translate(inventory, name):
                by_node.setdefault((engine, alias), []).append(job_id(number, element))
    return by_node


def select_requests(cursor: sqlite3.Cursor, scope: Scope, *requests: str) -> list[AttemptKey]:
    """Return the placed attempts that have one of these requests."""
    rows = cursor.execute(
        f"""
        SELECT inventory, number, element, attempt
        FROM {_ACTIVE_JOBS}
        WHERE {_IS_ACTIVE}
          AND {scope.condition}
          AND j.wish IN ({_placeholders(requests)})
        """,
        requests,
    )
    return [AttemptKey(inventory, job_id(number, element), attempt) for inventory, number, element, attempt in rows]


def select_progress(cursor: sqlite3.Cursor, query: SubmissionQuery) -> list[SubmissionProgress]:
    """Return one page of the submissions that match a query."""
    condition, values = _build_submission_filter(query)

    index_hint = ""
    if query.get("group") is SubmissionStage.ENDED:
        order = "ended DESC, number DESC"
        if not query.get("numbers"):
            index_hint = " INDEXED BY submission_ended"  # without it, SQLite sorts all ended submissions
    elif query.get("newest"):
        order = "number DESC"
    else:
        order = "number"

    # The subquery counts skipped rows without reading them.
    rows = cursor.execute(
        f"""
        SELECT {_PROGRESS}
        FROM submission
        WHERE number IN (
            SELECT number
            FROM submission{index_hint}
            WHERE {condition}
            ORDER BY {order}
            LIMIT ? OFFSET ?
        )
        ORDER BY {order}
        """,
        (*values, *_page(query)),
    ).fetchall()
    outages = _Outages(cursor)
    return [_build_progress(cursor, row, outages) for row in rows]


def _build_submission_filter(query: SubmissionQuery) -> tuple[str, list[Any]]:
    """Return the SQL condition for a query on the table `submission`, and its parameters."""
    conditions = ["1"]
    values: list[Any] = []

    stage = query.get("group")
    if stage:
        conditions.append(f"stage = '{stage}'")

    numbers = query.get("numbers", ())
    if numbers:
        conditions.append(f"number IN ({_placeholders(numbers)})")
        values += numbers

    words = query.get("words")
    if words:
        word_condition, word_values = build_word_filter(words)
        conditions.append(word_condition)
        values += word_values

    return " AND ".join(conditions), values


def _build_progress(cursor: sqlite3.Cursor, row: tuple[Any, ...], outages: _Outages) -> SubmissionProgress:
    """Convert a row with the columns `_PROGRESS`, and find out why the submission's jobs wait."""
    number, name, user, priority, submitted, stage, is_array, cpus, is_dependent, *rest = row
    started, ended, wait_reason, *job_counts = rest
    counts = dict(zip(STATES, job_counts, strict=True))

    reason = _ask_engine_reason(cursor, number, counts, wait_reason, outages)
    if reason is None:  # no engine is the cause, so only jobs that are still in our own queue can have a reason
        if not counts[JobState.QUEUED]:
            reason = ""
        elif is_dependent:
            reason = _describe_dependencies(cursor, number)
        else:
            reason = wait_reason

    return SubmissionProgress(
        number=number,
        name=name,
        user=user,
        priority=priority,
        submitted=submitted,
        counts=merge_counts(counts.items()),
        group=SubmissionStage(stage),
        array=bool(is_array),
        cpus=cpus,
        waits=bool(is_dependent),
        started=started,
        ended=ended,
        why=reason,
    )


def _ask_engine_reason(
    cursor: sqlite3.Cursor, number: int, counts: Mapping[StoredState, int], wait_reason: str, outages: _Outages
) -> str | None:
    """Return the outage of a submission's engine, or why its jobs wait in that engine's queue. None if neither applies.

    Only one of the jobs that the engine has is read, and it stands for the others: a held one if there is any, then a
    queued one, then one on a node. `counts` has the submission's jobs by state. `wait_reason` is what the dispatcher
    has stored.
    """
    states: list[StoredState] = [PendingState.HELD, PendingState.QUEUED]
    if outages.reasons:  # jobs on nodes matter only for an outage
        states += sorted(PLACED)
    occurring = [state for state in states if counts[state]]
    if not occurring:
        return None

    state = occurring[0]
    engine_column = attempt_column("engine")
    engine, job_reason = cursor.execute(
        f"""
        SELECT {engine_column}, why
        FROM job INDEXED BY job_state
        WHERE number = ? AND state = ?
        LIMIT 1
        """,
        (number, state),
    ).fetchone()

    outage = outages.find(number, engine)
    if outage:
        return outage
    if state in PLACED:
        return None
    if wait_reason and features_of(engine).has_backlogs:  # the dispatcher knows why a backlog waits
        return wait_reason
    return str(job_reason)


def build_word_filter(words: Collection[str]) -> tuple[str, list[str]]:
    """Return the SQL condition that a submission matches all words of a search, and its parameters.

    A word matches if it is the number, or occurs in the name, the user, a label or the state of a job. Scanning 100,000
    submissions takes about 100 ms.
    """
    conditions = []
    values: list[str] = []
    for word in list(words)[:MAX_WORDS]:
        lowered = _lower_ascii(word[:MAX_WORD_LENGTH])
        alternatives = ["instr(lower(name), ?)", "instr(lower(user), ?)", _LABELLED, "number = ?"]
        values += [lowered] * len(alternatives)  # each of these has one parameter
        # A part of a state's name is enough: `fail` adds `failed > 0`, which tests the count of failed jobs.
        alternatives += [f"{state} > 0" for state in STATES if lowered in SHOWN_STATES[state]]
        conditions.append("(" + " OR ".join(alternatives) + ")")
    return " AND ".join(conditions) or "1", values


def _lower_ascii(text: str) -> str:
    """Change only ASCII letters to lower case, as SQLite's `lower` does."""
    return "".join(char.lower() if char.isascii() else char for char in text)


def extract_totals(rows: Iterable[tuple[str, int]], what: str) -> dict[str, int]:
    """Extract the totals of "jobs" or "submissions" from rows of the table `total`, by state and without zeros."""
    totals = {}
    for label, count in rows:
        kind, _, state = label.partition(" ")  # such as "jobs running"
        if kind == what and count:
            totals[state] = count
    return totals


_MAX_STEPS = 100_000
# The condition that an attempt began in the step in which it ended. Steps begin at ?1, and last ?3 seconds.
_WITHIN_ONE_STEP = "coalesce(started, placed) >= ?1 + ?3 * CAST((ended - ?1) / ?3 AS INTEGER)"


def select_usage(cursor: sqlite3.Cursor, since: float, until: float, step: float) -> list[float]:
    """Return the mean number of reserved CPUs for each `step` seconds between two times.

    Attempts that wait in an engine's own queue reserve none. Raises UsageError for an invalid range.
    """
    steps = int((until - since) / step) if step > 0 else 0
    if not 0 < steps <= _MAX_STEPS:
        raise UsageError(f"invalid time range: {since:g} to {until:g} in steps of {step:g} s")
    end = since + steps * step

    # Most attempts lie within one step, and SQLite sums those from a covering index.
    rows = cursor.execute(
        f"""
        SELECT CAST((ended - ?1) / ?3 AS INTEGER) AS step, sum(cpus * (ended - coalesce(started, placed)))
        FROM attempt INDEXED BY attempt_ended
        WHERE ended > ?1 AND ended < ?2 AND {_WITHIN_ONE_STEP}
        GROUP BY step
        """,
        (since, end, step),
    )
    # Each step's mean has two parts: the CPUs of attempts that cover it partly, and of those that cover it fully.
    partial_cpus = [0.0] * (steps + 1)  # the spare entry is for attempts that last until `end`
    for index, cpu_seconds in rows:
        partial_cpus[index] += cpu_seconds / step

    longer_attempts = _spanning_attempts(cursor, since, end, step)
    # This also adds the first and the last step of each attempt to `partial_cpus`.
    cpu_changes = _spread_over_steps(longer_attempts, since, step, steps, partial_cpus)

    full_cpus = 0.0  # the running sum of `cpu_changes`
    means = []
    for index in range(steps):
        full_cpus += cpu_changes[index]
        means.append(max(0.0, full_cpus + partial_cpus[index]))  # rounding can leave the sum just below 0
    return means


def _spread_over_steps(
    attempts: Iterable[tuple[float, float, float]], since: float, step: float, steps: int, partial_cpus: list[float]
) -> list[float]:
    """Distribute the CPUs of attempts, given as (CPUs, start, end), over the steps of a time range.

    An attempt covers its first and its last step only partly. These shares are added to `partial_cpus`. For the steps
    in between, return by how much the CPUs rise or fall at each step, so that they need not be visited one by one.

    For example, take 4 CPUs from the middle of step 0 to the middle of step 3. This adds 2 to `partial_cpus[0]` and to
    `partial_cpus[3]`. The result has +4 at index 1, and -4 at index 3.
    """
    cpu_changes = [0.0] * (steps + 2)  # with spare entries for attempts that reach the end of the range
    for cpus, started, ended in attempts:
        # Positions in the range, measured in steps: 2.5 is the middle of the third step.
        begin = max(0.0, (started - since) / step)
        finish = min(float(steps), (ended - since) / step)
        if finish <= begin:
            continue

        first = int(begin)
        last = int(finish)
        if first == last:
            partial_cpus[first] += cpus * (finish - begin)
        else:
            partial_cpus[first] += cpus * (first + 1 - begin)
            partial_cpus[last] += cpus * (finish - last)
            cpu_changes[first + 1] += cpus
            cpu_changes[last] -= cpus
    return cpu_changes


def select_gpu_hours(cursor: sqlite3.Cursor, since: float, until: float) -> list[tuple[str, str, float]]:
    """Return the GPU hours that were reserved between two times, as entries of user, node and hours."""
    seconds_in_range = "min(coalesce(a.ended, ?2), ?2) - max(a.started, ?1)"
    # A scheduler does not report an attempt's GPUs. So all its attempts are read, and the specification decides below.
    is_candidate = "a.started < ?2 AND (a.gpus <> '' OR a.self_placed)"
    # The first part of the union has the ended attempts, and the second the active ones.
    rows = cursor.execute(
        f"""
        SELECT number, node, peers, sum(seconds)
        FROM (
            SELECT a.number, a.node, a.peers, {seconds_in_range} AS seconds
            FROM attempt a INDEXED BY attempt_ended
            WHERE a.ended > ?1 AND {is_candidate}
            UNION ALL
            SELECT a.number, a.node, a.peers, {seconds_in_range} AS seconds
            FROM {_ACTIVE_JOBS}
            CROSS JOIN attempt a USING (number, element, attempt)
            WHERE {_IS_ACTIVE} AND a.ended IS NULL AND {is_candidate}
        )
        GROUP BY number, node, peers
        """,
        (since, until),
    ).fetchall()

    entries = []
    for number, node, peers, seconds in rows:
        user, gpus = _select_user_and_gpus(cursor, number)
        if gpus:
            hours = gpus * seconds / 3600
            entries += [(user, name, hours) for name in (node, *name_peers(peers))]
    return entries


def _select_user_and_gpus(cursor: sqlite3.Cursor, number: int) -> tuple[str, float | None]:
    """Return a submission's user, and what each job reserves per node: a share of one GPU, or a number of GPUs."""
    user, gpus = cursor.execute(
        """
        SELECT user, coalesce(nullif(json_extract(body, '$.needs.gpu_share'), 0), json_extract(body, '$.needs.gpus'))
        FROM submission
        JOIN spec USING (number)
        WHERE number = ?
        """,
        (number,),
    ).fetchone()
    return user, gpus


def _spanning_attempts(
    cursor: sqlite3.Cursor, since: float, until: float, step: float
) -> Iterator[tuple[float, float, float]]:
    """Yield (CPUs, start, end) of the attempts in the time range that `select_usage` has not summed up itself.

    These are the ended attempts that span several steps or outlast the range, and then the running ones, whose end is
    given as `until`.
    """
    # `longest` is the longest duration of any attempt. It bounds how late one that began in the range can have ended.
    yield from cursor.execute(
        f"""
        SELECT cpus, coalesce(started, placed), ended
        FROM attempt INDEXED BY attempt_ended
        WHERE ended > ?1
          AND ended < ?2 + (SELECT longest FROM queue) + 1
          AND placed < ?2
          AND NOT (ended < ?2 AND {_WITHIN_ONE_STEP})
        """,
        (since, until, step),
    )
    yield from cursor.execute(
        f"""
        SELECT a.cpus, coalesce(a.started, a.placed), ?1
        FROM submission s
        JOIN job j INDEXED BY job_state USING (number)
        JOIN attempt a USING (number, element, attempt)
        WHERE s.stage = 'running'
          AND j.state IN ({_PLACED_STATES})
          AND a.ended IS NULL
        """,
        (until,),
    )


def _placeholders(values: Collection[object]) -> str:
    """Return `?, ?, ?`, with one parameter for each value."""
    return ", ".join("?" * len(values))
