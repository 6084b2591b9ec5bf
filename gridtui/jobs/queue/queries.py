"""Read-only queries behind `Queue`.

The dashboard queries once a second, so its queries read one page through an index, or a stored total.
"""

from __future__ import annotations

import json
import time
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping
from types import MappingProxyType
from typing import TYPE_CHECKING, Any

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
from .schema import attempt_column, name_peers
from .scope import Scope, split_name
from .transaction import ACTIVE, ACTIVE_SQL, SHOWN_STATES, STATES, PendingState, element_of, job_id
from .transitions import decode_files, decode_item, is_due

if TYPE_CHECKING:
    import sqlite3

_JOB = "number, element, state, item, attempt, node, exit, why, started, ended, not_before, "
_JOB += ", ".join(map(attempt_column, ("engine", "engine_id", "gpus", "peers")))
_INVENTORY = "(SELECT inventory FROM submission WHERE number = a.number)"
_ATTEMPT = f"{_INVENTORY}, a.number, a.element, a.attempt, a.node, a.placed, a.started, a.ended, a.exit, a.cause, a.why, a.level, a.cpu, a.memory, a.fetched, a.kept"
_ATTEMPT += ", a.engine, a.engine_id, a.earlier_nodes, a.verdict, a.limits, a.gpus, a.peers"
_PROGRESS = "number, name, user, priority, submitted, stage, is_array, cpus, awaited, started, ended, waits, "
_PROGRESS += ", ".join(STATES)
_LABELLED = "(labels <> '{}' AND EXISTS (SELECT 1 FROM json_each(labels) one WHERE instr(lower(one.key || '=' || one.value), ?)))"
MAX_WORDS = 16
MAX_WORD_LENGTH = 200
_PLACED_STATES = ", ".join(f"'{state}'" for state in sorted(PLACED))
# Without the index hints SQLite scans whole arrays (13 ms for 100,000 elements).
_ACTIVE_JOBS = "submission s INDEXED BY submission_active CROSS JOIN job j INDEXED BY job_state USING (number)"
_IS_ACTIVE = f"(stage = 'running' OR engine_queued + engine_held > 0) AND j.state IN ({ACTIVE_SQL})"
_MAX_STEPS = 100_000


class _SubmissionFields:
    """The fields that jobs inherit from their submission, read once per submission."""

    def __init__(self, cursor: sqlite3.Cursor) -> None:
        self._cursor = cursor
        self.outages = _Outages(cursor)
        self._known: dict[int, tuple[str, str, float, int, float, str, Mapping[str, str], str]] = {}

    def __getitem__(self, number: int) -> tuple[str, str, float, int, float, str, Mapping[str, str], str]:
        if number not in self._known:
            name, user, submitted, priority, cpus, waits, labels, awaited = self._cursor.execute(
                "SELECT name, user, submitted, priority, cpus, waits, labels, awaited FROM submission WHERE number = ?",
                (number,),
            ).fetchone()
            read: Mapping[str, str] = NOTHING if labels == "{}" else MappingProxyType(json.loads(labels))
            after = _describe_dependencies(self._cursor, number) if awaited else ""
            self._known[number] = (name, user, submitted, priority, cpus, waits, read, after)
        return self._known[number]


class _Outages:
    """Why the running dispatchers cannot use their engines."""

    def __init__(self, cursor: sqlite3.Cursor) -> None:
        self._cursor = cursor
        rows = cursor.execute("SELECT engine, id, why FROM outage, queue")
        self.reasons: dict[tuple[str, str], str] = {split_name(engine, first): why for engine, first, why in rows}
        """By inventory and engine."""

    def find(self, number: int, engine: str) -> str:
        if not self.reasons:
            return ""
        (inventory,) = self._cursor.execute("SELECT inventory FROM submission WHERE number = ?", (number,)).fetchone()
        return self.reasons.get((inventory, engine), "")


def merge_counts(stored: Iterable[tuple[str, int]]) -> dict[JobState, int]:
    """Sum counts of stored states by the state that users see, without zeros."""
    counts: dict[JobState, int] = {}
    for state, count in stored:
        if count:
            counts[SHOWN_STATES[state]] = counts.get(SHOWN_STATES[state], 0) + count
    return counts


def _page(query: PageQuery) -> tuple[int, int]:
    """Return the values for LIMIT and OFFSET."""
    limit = query.get("limit")
    return -1 if limit is None else limit, query.get("skip", 0)


def select_jobs(cursor: sqlite3.Cursor, query: JobQuery) -> list[Job]:
    numbers = query.get("numbers", ())
    states = list[str](query.get("states", ()))
    states += [state for state in PendingState if SHOWN_STATES[state] in states]
    where = []
    values = list[Any]()
    index = ""
    if numbers:
        where.append(f"number IN ({_placeholders(numbers)})")
        values += numbers
    if states:
        where.append(f"state IN ({_placeholders(states)})")
        values += states
        if not numbers:
            # The stored counts skip submissions without such jobs.
            some = "stage = 'running'" if PLACED.issuperset(states) else " + ".join(sorted(states)) + " > 0"
            where.append(f"number IN (SELECT number FROM submission WHERE {some})")
            if PLACED.issuperset(states):
                index = " INDEXED BY job_state"  # as in `select_placed`
    for column in ("name", "user"):
        value = query.get(column)
        if value:
            where.append(f"number IN (SELECT number FROM submission WHERE {column} = ?)")
            values.append(value)
    node = query.get("node")
    if node:
        where.append(f"(node = ? OR instr({attempt_column('peers')}, ?))")
        values += node, json.dumps(node)
    direction = "DESC" if query.get("newest") else "ASC"
    order = f"ORDER BY number {direction}, element {direction}"
    sql = " AND ".join(where) or "1"
    page = _page(query)
    if query.get("skip") and len(numbers) == 1:
        # Count skipped rows in the index, without reading them.
        sql = f"number = ? AND element IN (SELECT element FROM job WHERE {sql} {order} LIMIT ? OFFSET ?)"
        values = [*numbers, *values, *page]
        page = (-1, 0)
    rows = cursor.execute(
        f"SELECT {_JOB} FROM job{index} WHERE {sql} {order} LIMIT ? OFFSET ?", (*values, *page)
    ).fetchall()
    submissions = _SubmissionFields(cursor)
    return [_build_job(row, submissions) for row in rows]


def select_job(cursor: sqlite3.Cursor, id: JobId) -> Job:
    rows = cursor.execute(
        f"SELECT {_JOB} FROM job WHERE number = ?1 AND (element = ?2 OR ?2 = -1) LIMIT 2", (id.number, element_of(id))
    ).fetchall()
    if len(rows) == 2:
        raise UsageError(f"{id} is an array", hint=f"specify an element, such as {job_id(*rows[0][:2])}")
    if not rows:
        raise unknown_job_error(id)
    return _build_job(rows[0], _SubmissionFields(cursor))


def _build_job(row: tuple[Any, ...], submissions: _SubmissionFields) -> Job:
    number, element, state, item, attempt, node, exit_status, reason, started, ended, not_before, *rest = row
    engine, engine_id, gpus, peers = rest
    name, user, submitted, priority, cpus, wait_reason, labels, waits = submissions[number]
    if waits and state in ("queued", "held"):
        reason = waits
    elif state == "queued" and (wait_reason or not_before):
        if not_before and not is_due(not_before, time.time()):
            wait_reason = time.strftime("retry at %H:%M:%S", time.localtime(not_before))
        reason = f"{reason}; {wait_reason}" if reason and wait_reason not in ("", reason) else reason or wait_reason
    elif state == PendingState.QUEUED and features_of(engine).has_backlogs and wait_reason:
        reason = f"{reason}; {wait_reason}".removeprefix("; ")
    elif state in ACTIVE:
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


def select_job_usage(cursor: sqlite3.Cursor, numbers: Collection[int]) -> dict[JobId, JobUsage]:
    rows = cursor.execute(
        "SELECT number, element, a.cpu, a.memory,"
        " (SELECT min(started) FROM attempt f WHERE f.number = j.number AND f.element = j.element)"
        f" FROM job j JOIN attempt a USING (number, element, attempt) WHERE number IN ({_placeholders(numbers)})",
        tuple(numbers),
    )
    return {job_id(number, element): JobUsage(*values) for number, element, *values in rows}


def select_dependencies(cursor: sqlite3.Cursor, number: int) -> list[JobDependency]:
    rows = cursor.execute("SELECT target, element, how, met FROM awaited WHERE number = ? ORDER BY rowid", (number,))
    return [
        JobDependency(After(JobId(target, index), AfterCondition(how)), None if met is None else bool(met))
        for target, index, how, met in rows
    ]


def _describe_dependencies(cursor: sqlite3.Cursor, number: int) -> str:
    pending = [str(dependency.after.id) for dependency in select_dependencies(cursor, number) if dependency.met is None]
    more = f" and {len(pending) - 3} more" if len(pending) > 3 else ""
    return f"depends on {', '.join(pending[:3])}{more}"


def select_attempts(cursor: sqlite3.Cursor, id: JobId) -> list[Attempt]:
    rows = cursor.execute(
        f"SELECT {_ATTEMPT} FROM attempt a WHERE number = ? AND element = ? ORDER BY attempt",
        (id.number, element_of(id)),
    )
    return [_build_attempt(row) for row in rows]


def select_leftovers(cursor: sqlite3.Cursor, number: int) -> list[Attempt]:
    rows = cursor.execute(
        f"SELECT {_ATTEMPT} FROM attempt a WHERE number = ? AND (kept <> '' OR (why <> '' AND exit = 0 AND bad = 0))"
        " ORDER BY element, attempt DESC",
        (number,),
    )
    return [_build_attempt(row) for row in rows]


def select_with_survivors(cursor: sqlite3.Cursor, number: int) -> list[Attempt]:
    rows = cursor.execute(
        f"SELECT {_ATTEMPT} FROM attempt a WHERE number = ? AND has_survivors ORDER BY element, attempt",
        (number,),
    )
    return [_build_attempt(row) for row in rows]


def _build_attempt(row: tuple[Any, ...]) -> Attempt:
    queue, number, element, attempt, node, placed_at, started, ended, status, cause, reason, level, *rest = row
    cpu, memory, path, kept, engine, engine_id, earlier_nodes, verdict, limits, gpus, peers = rest
    enforced, unlimited = json.loads(limits) if limits else ((), "")
    key = AttemptKey(queue, job_id(number, element), attempt)
    cause = Cause(cause) if cause else None
    return Attempt(
        key,
        node,
        placed_at,
        started,
        ended,
        status,
        cause,
        reason,
        SandboxLevel(level),
        cpu,
        memory,
        path,
        decode_files(kept),
        engine,
        engine_id,
        tuple(json.loads(earlier_nodes)),
        ResultVerdict(verdict) if verdict else None,
        JobLimits(tuple(enforced), unlimited) if limits else None,
        _name_gpus(gpus),
        name_peers(peers),
    )


def _name_gpus(stored: str | None) -> tuple[str, ...]:
    return tuple(name_gpu(int(number)) for number in stored.split()) if stored else ()


def select_unaudited(cursor: sqlite3.Cursor, scope: Scope, limit: int) -> list[tuple[AttemptKey, str, str]]:
    rows = cursor.execute(
        "SELECT number, element, attempt, coalesce(nullif(node, ''), engine), ended, exit, cause FROM attempt a INDEXED BY attempt_unaudited"
        f" WHERE unaudited > 0 AND (ended IS NOT NULL OR unaudited = 2 AND started IS NOT NULL) AND {_INVENTORY} = ? LIMIT ?",
        (scope.id, limit),
    )
    attempts = []
    for number, element, attempt, node, ended, status, cause in rows:
        if cause in (Cause.CANCELLED, Cause.EVICTED, Cause.REFUSED):
            word = cause
        else:
            word = (
                "running" if ended is None else "failed" if status or cause not in (None, Cause.EXIT) else "succeeded"
            )
        attempts.append(
            (
                AttemptKey(scope.id, job_id(number, element), attempt),
                node,
                "lost" if ended and status is cause is None else word,
            )
        )
    return attempts


def select_placed(cursor: sqlite3.Cursor, scope: Scope) -> list[PlacedAttempt]:
    rows = cursor.execute(
        f"SELECT j.state, s.user, j.wish, {_ATTEMPT} FROM {_ACTIVE_JOBS} CROSS JOIN attempt a USING (number, element, attempt)"
        f" WHERE {_IS_ACTIVE} AND {scope.condition} ORDER BY number, element"
    )
    return [
        PlacedAttempt(
            _build_attempt(tuple(row)),
            SHOWN_STATES[state],
            user,
            request in ("cancel", "interrupt"),
            request == "hold",
        )
        for state, user, request, *row in rows
    ]


def select_engines(cursor: sqlite3.Cursor, scope: Scope) -> list[str]:
    rows = cursor.execute(
        f"SELECT DISTINCT engine FROM {_ACTIVE_JOBS} CROSS JOIN attempt USING (number, element, attempt)"
        f" WHERE {_IS_ACTIVE} AND {scope.condition}"
    )
    return [engine for (engine,) in rows]


def select_busy_nodes(cursor: sqlite3.Cursor, scope: Scope) -> set[str]:
    rows = cursor.execute(
        f"SELECT DISTINCT a.node, a.peers FROM {_ACTIVE_JOBS} CROSS JOIN attempt a USING (number, element, attempt)"
        f" WHERE {_IS_ACTIVE} AND {scope.condition} AND a.node <> '' AND NOT a.self_placed"
    )
    return {name for node, peers in rows for name in (node, *name_peers(peers))}


def select_by_node(
    cursor: sqlite3.Cursor, translate: Callable[[str, str], Iterable[str]]
) -> dict[tuple[str, str], list[JobId]]:
    """`translate` gets an inventory's id and one of its nodes, and returns the names under which to list its jobs."""
    by_node: dict[tuple[str, str], list[JobId]] = {}
    for inventory, engine, node, peers, number, element in cursor.execute(
        f"SELECT inventory, a.engine, a.node, a.peers, number, element FROM {_ACTIVE_JOBS} CROSS JOIN attempt a USING (number, element, attempt)"
        f" WHERE {_IS_ACTIVE} AND a.node <> '' AND a.ended IS NULL AND (a.self_placed OR j.state <> 'engine_queued') ORDER BY number, element"
    ):
        for name in (node, *name_peers(peers)):
            for alias in translate(inventory, name):
                by_node.setdefault((engine or SSH_ENGINE, alias), []).append(job_id(number, element))
    return by_node


def select_requests(cursor: sqlite3.Cursor, scope: Scope, *requests: str) -> list[AttemptKey]:
    """Return the placed attempts that have one of these requests."""
    rows = cursor.execute(
        f"SELECT inventory, number, element, attempt FROM {_ACTIVE_JOBS}"
        f" WHERE {_IS_ACTIVE} AND {scope.condition} AND j.wish IN ({_placeholders(requests)})",
        requests,
    )
    return [AttemptKey(queue, job_id(number, element), attempt) for queue, number, element, attempt in rows]


def select_progress(cursor: sqlite3.Cursor, query: SubmissionQuery) -> list[SubmissionProgress]:
    group = query.get("group")
    numbers = query.get("numbers", ())
    where = ["1"]
    values = list[Any]()
    if group:
        where.append(f"stage = '{group}'")
    if numbers:
        where.append(f"number IN ({_placeholders(numbers)})")
        values += numbers
    words = query.get("words")
    if words:
        sql, bound = build_word_filter(words)
        where.append(sql)
        values += bound
    order = (
        "ended DESC, number DESC"
        if group is SubmissionStage.ENDED
        else "number DESC"
        if query.get("newest")
        else "number"
    )
    # Without the hint SQLite sorts all ended submissions. The subquery counts skipped rows without reading them.
    index = " INDEXED BY submission_ended" if group is SubmissionStage.ENDED and not numbers else ""
    sql = f"SELECT number FROM submission{index} WHERE {' AND '.join(where)} ORDER BY {order} LIMIT ? OFFSET ?"
    rows = cursor.execute(
        f"SELECT {_PROGRESS} FROM submission WHERE number IN ({sql}) ORDER BY {order}", (*values, *_page(query))
    ).fetchall()
    outages = _Outages(cursor)
    return [_build_progress(cursor, row, outages) for row in rows]


def _build_progress(cursor: sqlite3.Cursor, row: tuple[Any, ...], outages: _Outages) -> SubmissionProgress:
    number, name, user, priority, submitted, stage, array, cpus, waits, started, ended, wait_reason, *values = row
    counts = dict(zip(STATES, values, strict=True))
    reason = "" if not counts[JobState.QUEUED] else _describe_dependencies(cursor, number) if waits else wait_reason
    # The first job that an engine has represents the others.
    telling = (PendingState.HELD, PendingState.QUEUED, *(sorted(PLACED) if outages.reasons else ()))
    state = next((candidate for candidate in telling if counts[candidate]), None)
    if state:
        engine, why = cursor.execute(
            f"SELECT {attempt_column('engine')}, why FROM job INDEXED BY job_state WHERE number = ? AND state = ? LIMIT 1",
            (number, state),
        ).fetchone()
        if features_of(engine).has_backlogs:  # the dispatcher knows why a backlog waits
            why = wait_reason or why
        reason = outages.find(number, engine) or (reason if state in PLACED else why)
    return SubmissionProgress(
        number=number,
        name=name,
        user=user,
        priority=priority,
        submitted=submitted,
        counts=merge_counts(counts.items()),
        group=SubmissionStage(stage),
        array=bool(array),
        cpus=cpus,
        waits=bool(waits),
        started=started,
        ended=ended,
        why=reason,
    )


def build_word_filter(words: Collection[str]) -> tuple[str, list[str]]:
    """Build the SQL condition and values for `SubmissionQuery.words`. Scanning 100,000 submissions takes about 100 ms."""
    parts = []
    values = list[str]()
    for word in list(words)[:MAX_WORDS]:
        lower = "".join(char.lower() if char.isascii() else char for char in word[:MAX_WORD_LENGTH])
        conditions = ["instr(lower(name), ?)", "instr(lower(user), ?)", _LABELLED, "number = ?"]
        conditions += [f"{state} > 0" for state in STATES if lower in SHOWN_STATES[state]]
        parts.append(f"({' OR '.join(conditions)})")
        values += [lower] * 4
    return " AND ".join(parts) or "1", values


def extract_totals(rows: Iterable[tuple[str, int]], what: str) -> dict[str, int]:
    """Extract the totals of "jobs" or "submissions" from rows of the table `total`."""
    pairs = ((label.partition(" "), count) for label, count in rows)
    return {word: count for (kind, _, word), count in pairs if kind == what and count}


_WITHIN_ONE_STEP = "coalesce(started, placed) >= ?1 + ?3 * CAST((ended - ?1) / ?3 AS INTEGER)"


def select_usage(cursor: sqlite3.Cursor, since: float, until: float, step: float) -> list[float]:
    """Return the mean reserved CPUs per step. Attempts that wait in an engine's own queue reserve none.

    Most attempts lie within one step, and SQLite sums those from a covering index.
    """
    steps = int((until - since) / step) if step > 0 else 0
    if not 0 < steps <= _MAX_STEPS:
        raise UsageError(f"invalid time range: {since:g} to {until:g} in steps of {step:g} s")
    held = [0.0] * (steps + 1)
    """CPUs in partly covered steps."""
    edges = [0.0] * (steps + 2)
    """Changes in the CPUs of fully covered steps."""
    end = since + steps * step
    for index, seconds in cursor.execute(
        "SELECT CAST((ended - ?1) / ?3 AS INTEGER) AS step, sum(cpus * (ended - coalesce(started, placed)))"
        f" FROM attempt INDEXED BY attempt_ended WHERE ended > ?1 AND ended < ?2 AND {_WITHIN_ONE_STEP} GROUP BY step",
        (since, end, step),
    ):
        held[index] += seconds / step
    for cpus, began, finished in _spanning_attempts(cursor, since, end, step):
        begin = max(0.0, (began - since) / step)
        finish = min(float(steps), (finished - since) / step)
        if finish <= begin:
            continue
        first = int(begin)
        last = int(finish)
        if first == last:
            held[first] += cpus * (finish - begin)
        else:
            held[first] += cpus * (first + 1 - begin)
            held[last] += cpus * (finish - last)
            edges[first + 1] += cpus
            edges[last] -= cpus
    whole = 0.0
    means = []
    for index in range(steps):
        whole += edges[index]
        means.append(max(0.0, whole + held[index]))
    return means


def select_gpu_hours(cursor: sqlite3.Cursor, since: float, until: float) -> list[tuple[str, str, float]]:
    """Return the reserved GPU hours by user and node. Only the specification has the GPUs of a scheduler's job."""
    seconds = "min(coalesce(a.ended, ?2), ?2) - max(a.started, ?1) AS seconds"
    wanted = "a.started < ?2 AND (a.gpus <> '' OR a.self_placed)"
    rows = cursor.execute(
        "SELECT number, node, peers, sum(seconds) FROM ("
        f"SELECT a.number, a.node, a.peers, {seconds} FROM attempt a INDEXED BY attempt_ended WHERE a.ended > ?1 AND {wanted} UNION ALL"
        f" SELECT a.number, a.node, a.peers, {seconds} FROM {_ACTIVE_JOBS} CROSS JOIN attempt a USING (number, element, attempt)"
        f" WHERE {_IS_ACTIVE} AND a.ended IS NULL AND {wanted}) GROUP BY number, node, peers",
        (since, until),
    ).fetchall()
    hours = []
    for number, node, peers, total in rows:
        user, amount = cursor.execute(
            "SELECT user, coalesce(nullif(json_extract(body, '$.needs.gpu_share'), 0), json_extract(body, '$.needs.gpus'))"
            " FROM submission JOIN spec USING (number) WHERE number = ?",
            (number,),
        ).fetchone()
        hours += [(user, name, amount * total / 3600) for name in (node, *name_peers(peers)) if amount]
    return hours


def _spanning_attempts(
    cursor: sqlite3.Cursor, since: float, until: float, step: float
) -> Iterator[tuple[float, float, float]]:
    """Yield (CPUs, start, end) of the attempts that span several steps or are still running."""
    # The longest duration bounds how late an attempt in the range can have ended.
    yield from cursor.execute(
        "SELECT cpus, coalesce(started, placed), ended FROM attempt INDEXED BY attempt_ended"
        " WHERE ended > ?1 AND ended < ?2 + (SELECT longest FROM queue) + 1 AND placed < ?2"
        f" AND NOT (ended < ?2 AND {_WITHIN_ONE_STEP})",
        (since, until, step),
    )
    yield from cursor.execute(
        "SELECT a.cpus, coalesce(a.started, a.placed), ?1 FROM submission s"
        " JOIN job j INDEXED BY job_state USING (number) JOIN attempt a USING (number, element, attempt)"
        f" WHERE s.stage = 'running' AND j.state IN ({_PLACED_STATES}) AND a.ended IS NULL",
        (until,),
    )


def _placeholders(values: Collection[object]) -> str:
    return ", ".join("?" * len(values))
