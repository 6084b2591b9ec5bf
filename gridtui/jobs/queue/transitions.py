"""State transitions of attempts: placed, rejected, lost, published. `reports.py` decides which one a report causes."""

from __future__ import annotations

import json
from collections.abc import Callable, Collection, Mapping, Sequence
from itertools import takewhile
from typing import NamedTuple

from ...model import clean
from ..model import (
    AttemptKey,
    Cause,
    JobId,
    JobState,
    Placement,
    ResultVerdict,
    SandboxLevel,
    Spec,
    StartRequest,
    UnfetchedFiles,
)
from . import nodes
from .schema import attempt_column, decode_peers, decode_spec, encode_peers, to_utf8
from .transaction import ACTIVE, STATES, PendingState, QueueTransaction, StoredState, element_of
from .verification import VerificationResult, record_verification

MAX_LOSSES = 20
"""Lost attempts and sandbox failures after which a job is given up."""
MAX_REFUSALS = 8
"""Starts that one node refuses before a job fails. With their delays, they take about two minutes."""
MAX_IDLE_REFUSALS = 100
"""The same for a job that waits for idle nodes, which also refuse it while their owners are active. About eight hours."""
MAX_RETRY_DELAY = 300.0
"""Seconds."""

QUICK_REJECTION = 60.0
"""An attempt that is rejected within this many seconds did no useful work."""

_SIGNALS = 64
"""Of Linux. A status above 128 + 64 is the program's own."""

SENDING, HANDED_OVER = "being sent to the node", "handed over to the node"
"""The reasons of a job in a backlog, before and after the node has confirmed it."""
IS_ABANDONED = "attempt.lost AND attempt.is_abandoned"
"""The SQL condition for an attempt that was given up with its silent node, and may still run."""
UNCONFIRMED = "cancelled, but not confirmed by a silent node, where it may still run; fix: cancel it again later"
"""The reason of a cancelled job that has such an attempt."""

REJECTED = frozenset({Cause.REFUSED, Cause.BROKEN, Cause.EVICTED})
_STORED_STATES: dict[str, StoredState] = {state: state for state in STATES}
REASONS = {
    Cause.WALL: "time limit exceeded",
    Cause.MEMORY: "out of memory",
    Cause.DISK: "no space left on the node",
    Cause.CANCELLED: "cancelled",
    Cause.EVICTED: "evicted by the node's owner",
    Cause.REFUSED: "refused by the node",
    Cause.BROKEN: "the sandbox failed to start",
    Cause.INVALID: "rejected by the engine",
}


def is_due(not_before: float, now: float) -> bool:
    """Whether a retry delay is over. An impossibly long delay means that the clock was set back."""
    return not_before <= now or not_before > now + 2 * MAX_RETRY_DELAY


def retry_delay(tries: int) -> float:
    """Return the seconds before the next attempt: 1, 2, 4, ..., 300."""
    return min(MAX_RETRY_DELAY, 2.0 ** min(max(tries, 1) - 1, 10))


class JobRow(NamedTuple):
    """A job and its current attempt."""

    number: int
    element: int
    state: StoredState
    attempt: int
    request: str
    failures: int
    losses: int
    retries: int
    node: str
    placed: float
    started: float | None
    ended: float | None
    exit: int | None
    cause: Cause | None
    why: str
    engine: str
    engine_id: str
    self_placed: bool
    earlier_nodes: str
    peers: str
    continued: bool
    has_survivors: bool


def load_row(tx: QueueTransaction, id: JobId) -> JobRow | None:
    columns = tx.cursor.execute(
        "SELECT j.number, j.element, j.state, j.attempt, replace(j.wish, 'interrupt', 'cancel'), j.failures, j.losses, s.retries,"
        " a.node, a.placed, a.started, a.ended, a.exit, a.cause, a.why, a.engine, a.engine_id, a.self_placed,"
        " a.earlier_nodes, a.peers, a.continued, a.has_survivors"
        " FROM job j JOIN submission s USING (number) JOIN attempt a USING (number, element, attempt)"
        " WHERE j.number = ? AND j.element = ? AND s.inventory = ?",
        (id.number, element_of(id), tx.scope.id),
    ).fetchone()
    if not columns:
        return None
    row = JobRow(*columns)
    return row._replace(state=_STORED_STATES[row.state], cause=Cause(row.cause) if row.cause else None)


def place(
    tx: QueueTransaction, placements: Sequence[Placement], spec: Callable[[int], Spec], engine: str
) -> list[StartRequest]:
    """Create attempts, skipping jobs that were cancelled, held or placed since planning."""
    requests = []
    for placement in placements:
        number = placement.id.number
        element = element_of(placement.id)
        row = tx.cursor.execute(
            "SELECT j.state, j.not_before, j.item, s.awaited, s.cpus,"
            " (SELECT coalesce(max(attempt), 0) FROM attempt a WHERE a.number = j.number AND a.element = j.element)"
            " FROM job j JOIN submission s USING (number) WHERE number = ? AND element = ? AND s.inventory = ?",
            (number, element, tx.scope.id),
        ).fetchone()
        if row is None:
            continue
        state, not_before, item, awaited, cpus, attempt = row
        if state != JobState.QUEUED or awaited or not is_due(not_before, tx.now):
            continue
        attempt += 1
        gpus = " ".join(map(str, placement.gpus))
        tx.cursor.execute(
            "INSERT INTO attempt (number, element, attempt, node, cpus, level, gpus, placed, engine, self_placed, limits, peers, unaudited, bound)"
            " VALUES (?, ?, ?, ?, ?, ?, ?, ?, ?, ?, ?, ?, 2, 1)",
            (
                number,
                element,
                attempt,
                placement.node,
                cpus * (1 + len(placement.peers)) if placement.node else 0.0,
                placement.level,
                gpus,
                tx.now,
                engine,
                not placement.node,
                _encode_limits(placement),
                encode_peers(placement.peers),
            ),
        )
        tx.cursor.execute(
            "UPDATE job SET state = ?, attempt = ?, node = ?, exit = NULL, why = '', started = NULL, ended = NULL"
            " WHERE number = ? AND element = ?",
            (JobState.STARTING, attempt, placement.node, number, element),
        )
        tx.count_change(number, JobState.QUEUED, JobState.STARTING)
        tx.dequeued[number].append(element)
        key = tx.key(number, element, attempt)
        requests.append(
            StartRequest(
                key,
                spec(number),
                decode_item(item),
                placement.node,
                placement.level,
                placement.gpus,
                engine,
                peers=placement.peers,
            )
        )
    return requests


def _encode_limits(placement: Placement) -> str:
    return json.dumps([placement.limits.enforced, placement.limits.why]) if placement.limits else ""


def move_to_backlog(tx: QueueTransaction, requests: Sequence[StartRequest]) -> None:
    """Mark new attempts as waiting on their nodes."""
    for request in requests:
        tx.cursor.execute(
            "UPDATE job SET state = ?, why = ? WHERE number = ? AND element = ?",
            (PendingState.QUEUED, SENDING, request.key.id.number, element_of(request.key.id)),
        )
        tx.cursor.execute(
            "UPDATE attempt SET is_sending = 1 WHERE number = ? AND element = ? AND attempt = ?",
            (request.key.id.number, element_of(request.key.id), request.key.attempt),
        )
        tx.count_change(request.key.id.number, JobState.STARTING, PendingState.QUEUED)


def reassign(tx: QueueTransaction, key: AttemptKey, placement: Placement, is_recalled: bool) -> bool:
    """Give an attempt of a backlog the place where it will start. Returns False if it must not start."""
    row = load_row(tx, key.id)
    if row is None or row.attempt != key.attempt or row.state is not PendingState.QUEUED or row.request:
        return False
    job = (row.number, row.element)
    gpus = " ".join(map(str, placement.gpus))
    tx.cursor.execute(
        "UPDATE attempt SET node = ?, level = ?, gpus = ?, limits = ? WHERE number = ? AND element = ? AND attempt = ?",
        (placement.node, placement.level, gpus, _encode_limits(placement), *job, row.attempt),
    )
    if is_recalled:
        tx.cursor.execute(
            "UPDATE job SET state = ?, node = ?, why = '' WHERE number = ? AND element = ?",
            (JobState.STARTING, placement.node, *job),
        )
        tx.count_change(row.number, row.state, JobState.STARTING)
    return True


def _follow_node(tx: QueueTransaction, row: JobRow, reason: str) -> JobState:
    """Record the next attempt, which the node has added to its backlog. A request stays, because that attempt may be running."""
    tx.cursor.execute(
        "REPLACE INTO attempt (number, element, attempt, node, cpus, level, gpus, placed, engine, limits, unaudited, bound)"
        " SELECT number, element, attempt + 1, node, cpus, level, gpus, coalesce(?, started, placed), engine, limits, 2, 1"
        " FROM attempt WHERE number = ? AND element = ? AND attempt = ?",
        (row.ended, row.number, row.element, row.attempt),
    )
    not_before = (row.ended or tx.now) + (retry_delay(row.failures) if row.exit else 1.0)
    tx.cursor.execute(
        "UPDATE job SET state = ?, attempt = attempt + 1, exit = NULL, why = ?, started = NULL, not_before = ?, failures = ?, losses = ?"
        " WHERE number = ? AND element = ?",
        (PendingState.QUEUED, reason, not_before, row.failures, row.losses, row.number, row.element),
    )
    tx.count_change(row.number, row.state, PendingState.QUEUED)
    return JobState.QUEUED


def _follow_move(tx: QueueTransaction, row: JobRow) -> bool:
    """In an adopted copy, an attempt that has left its backlog may be running at its destination."""
    job = row.number, row.element
    is_moved = tx.cursor.execute(
        "UPDATE attempt SET node = destination WHERE number = ? AND element = ? AND attempt = ?"
        " AND destination NOT IN ('', node) AND (SELECT epoch FROM inventory WHERE id = ?) > 0",
        (*job, row.attempt, tx.scope.id),
    ).rowcount
    if is_moved:
        tx.cursor.execute(f"UPDATE job SET node = {attempt_column('node')} WHERE number = ? AND element = ?", job)
    return bool(is_moved)


def take_back(tx: QueueTransaction, keys: Sequence[AttemptKey]) -> bool:
    """Delete attempts that have never started. Returns whether some have to be looked for on another node instead."""
    has_moved = False
    for key in keys:
        row = load_row(tx, key.id)
        if row is None or row.attempt != key.attempt or row.state not in (PendingState.QUEUED, JobState.STARTING):
            continue
        if _follow_move(tx, row):
            has_moved = True
            continue
        if row.request == "cancel":
            finish_job(tx, row._replace(node=""), JobState.CANCELLED, "cancelled")
        else:
            _requeue(tx, row._replace(node=""), 0.0, "")
        job = row.number, row.element
        tx.cursor.execute("DELETE FROM attempt WHERE number = ? AND element = ? AND attempt = ?", (*job, row.attempt))
        tx.cursor.execute("UPDATE job SET attempt = attempt - 1 WHERE number = ? AND element = ?", job)
        tx.reload.add(row.number)
    return has_moved


def decode_item(item: bytes | None) -> str:
    """Decode an item. Invalid UTF-8 becomes surrogates, as with `os.fsdecode`."""
    return item.decode("utf-8", "surrogateescape") if item else ""


def is_success(exit: int | None, cause: Cause | None) -> bool:
    return exit == 0 and cause in (None, Cause.EXIT)


def record_rejection(tx: QueueTransaction, row: JobRow, cause: Cause, reason: str, *, occupied: bool) -> JobState:
    """Handle a refusal, eviction or sandbox failure. If the node was merely `occupied`, the job does not avoid it."""
    close_attempt(
        tx, row, cause, reason, bad=cause is not Cause.EVICTED and not occupied, has_survivors=row.has_survivors
    )
    losses = row.losses + (cause is Cause.BROKEN)
    if row.continued:
        return _follow_node(tx, row._replace(losses=losses), reason)
    if row.request == "cancel":
        return finish_job(tx, row, JobState.CANCELLED, "cancelled")
    if cause is Cause.INVALID:
        return finish_job(tx, row, JobState.FAILED, reason)
    if losses >= MAX_LOSSES:
        return finish_job(tx, row, JobState.FAILED, f"given up after {losses} attempts: {reason}")
    if cause is Cause.REFUSED and not (occupied or row.self_placed):  # a scheduler refuses only what it may take later
        refusals = _count_refusals(tx, row)
        if refusals >= MAX_REFUSALS and (refusals >= MAX_IDLE_REFUSALS or not _waits_for_idle(tx, row)):
            return finish_job(tx, row, JobState.FAILED, f"cannot start after {refusals} tries: {reason}")
        return _requeue(tx, row, retry_delay(refusals), reason)
    quick = tx.now - row.placed < QUICK_REJECTION
    wait = retry_delay(1 if occupied else _count_rejections(tx, row)) if quick or cause is not Cause.EVICTED else 0.0
    return _requeue(tx, row, wait, reason, losses=losses)


def _count_refusals(tx: QueueTransaction, row: JobRow) -> int:
    """Count how often this node has refused the job since it last ran or was retried, without being occupied.

    Other nodes do not count: the next may have the missing mount or space, and a job returns to a node only if no other is left.
    """
    attempts = tx.cursor.execute(
        "SELECT cause, bad, coalesce(nullif(culprit, ''), node) FROM attempt"
        " WHERE number = ? AND element = ? ORDER BY attempt DESC",
        (row.number, row.element),
    )
    refusing = [node for _, is_bad, node in takewhile(lambda attempt: attempt[0] == Cause.REFUSED, attempts) if is_bad]
    return refusing.count(refusing[0]) if refusing else 0


def _waits_for_idle(tx: QueueTransaction, row: JobRow) -> bool:
    (body,) = tx.cursor.execute("SELECT body FROM spec WHERE number = ?", (row.number,)).fetchone()
    return decode_spec(body).idle is not None


def _count_rejections(tx: QueueTransaction, row: JobRow) -> int:
    """Count consecutive quick rejections, including this one, for the backoff."""
    ends = tx.cursor.execute(
        "SELECT cause, ended - placed FROM attempt WHERE number = ? AND element = ? ORDER BY attempt DESC LIMIT 12",
        (row.number, row.element),
    )
    return sum(1 for _ in takewhile(lambda end: end[0] in REJECTED and end[1] < QUICK_REJECTION, ends))


def record_loss(
    tx: QueueTransaction, row: JobRow, reason: str, *, may_return: bool = True, may_still_run: bool = False
) -> None:
    reason = clean(reason, 500)
    close_attempt(tx, row, None, reason, bad=False, lost=may_return and not row.peers, is_abandoned=may_still_run)
    losses = row.losses + 1
    if row.continued:
        _follow_node(tx, row._replace(losses=losses), reason)
    elif row.request == "cancel":
        finish_job(tx, row, JobState.CANCELLED, join_reasons("cancelled", reason if row.peers else ""))
    elif losses >= MAX_LOSSES:
        finish_job(tx, row, JobState.LOST, f"given up after {losses} attempts: {reason}")
    else:
        _requeue(tx, row, retry_delay(losses) if losses > 1 else 0.0, reason, losses=losses)


def mark_lost(tx: QueueTransaction, keys: Sequence[AttemptKey], reason: str, may_still_run: bool) -> list[JobId]:
    """Mark attempts as lost, and return the jobs that were queued again or given up."""
    lost = []
    for key in keys:
        row = load_row(tx, key.id) if key.queue == tx.queue else None
        if row and row.attempt == key.attempt and row.state in ACTIVE:
            record_loss(tx, row._replace(continued=False), reason, may_still_run=may_still_run)
            lost.append(key.id)
    return lost


def abandon(tx: QueueTransaction, keys: Sequence[AttemptKey], reason: str) -> None:
    for key in keys:
        row = load_row(tx, key.id)
        if row and row.attempt == key.attempt and row.state in ACTIVE:
            close_attempt(tx, row, Cause.CANCELLED, reason, bad=False)
            finish_job(tx, row, JobState.CANCELLED, reason)


def publish(
    tx: QueueTransaction,
    done: Sequence[tuple[AttemptKey, str, bool, str]],
    kept: Mapping[AttemptKey, UnfetchedFiles] | None,
    final: Collection[AttemptKey],
    verifications: Mapping[AttemptKey, VerificationResult],
    spec: Callable[[int], Spec],
) -> dict[AttemptKey, JobState]:
    """Implement `Queue.dispatch.publish`."""
    states = {}
    for key, fetched, ok, message in done:
        row = load_row(tx, key.id) if key.queue == tx.queue else None
        if row is None or row.attempt != key.attempt or row.state not in ACTIVE or row.ended is None:
            continue
        succeeded = is_success(row.exit, row.cause)
        reason = "" if succeeded else row.why or _failure_reason(row)
        if row.has_survivors:
            reason = row.why
        note = clean(message, 500) or ("" if ok else "cannot fetch the outputs")
        reason = join_reasons(reason, note)
        failed = not (succeeded and ok)
        tx.cursor.execute(
            "UPDATE attempt SET fetched = ?, why = ?, bad = ?, kept = ? WHERE number = ? AND element = ? AND attempt = ?",
            (
                to_utf8(fetched),
                reason,
                failed,
                encode_files((kept or {}).get(key)),
                row.number,
                row.element,
                row.attempt,
            ),
        )
        if row.cause is Cause.EVICTED:
            states[key] = record_rejection(tx, row._replace(exit=None), row.cause, reason, occupied=False)
            continue
        verification = verifications.get(key)
        if verification and not failed:
            states[key] = _apply_verification(tx, row, key, verification)
            continue
        if row.cause is Cause.CANCELLED and not row.has_survivors:
            reason = join_reasons("cancelled", note)
        rule = spec(row.number).verify
        retries = (0 if key in final else row.retries) + (
            rule.quorum - 1 if rule else 0
        )  # one node cannot fail a verified job
        states[key] = _finish_or_retry(tx, row._replace(retries=retries), succeeded, failed, reason)
    return states


def _apply_verification(
    tx: QueueTransaction, row: JobRow, key: AttemptKey, verification: VerificationResult
) -> JobState:
    record_verification(tx, key, verification)
    nodes.record_success(tx, row.node)
    if verification.verdict is ResultVerdict.UNDECIDED:
        return finish_job(tx, row, JobState.FAILED, clean(verification.note, 500))
    if verification.verdict is not ResultVerdict.PENDING:
        return finish_job(tx, row, JobState.SUCCEEDED, "")
    if row.request == "cancel":
        return finish_job(tx, row, JobState.CANCELLED, "cancelled")
    return _requeue(tx, row._replace(exit=None), 0.0, clean(verification.note, 500))


def _finish_or_retry(tx: QueueTransaction, row: JobRow, succeeded: bool, failed: bool, reason: str) -> JobState:
    if not failed:
        nodes.record_success(tx, row.node)
        return finish_job(tx, row, JobState.SUCCEEDED, "")
    if row.cause is Cause.CANCELLED or (row.request == "cancel" and not row.continued):
        return finish_job(tx, row, JobState.CANCELLED, reason)
    # A scheduler checks its own nodes, and an exclusion would outlast the quarantine for all jobs that wait there.
    if not succeeded and row.exit != nodes.EX_DATAERR and not (row.self_placed or row.peers):
        nodes.record_failure(tx, row.node, row.number, row.cause, reason)
    failures = row.failures + 1
    if row.continued:
        return _follow_node(tx, row._replace(failures=failures), reason)
    if failures > row.retries or row.has_survivors:  # a retry would run beside them
        return finish_job(tx, row, JobState.FAILED, reason)
    return _requeue(tx, row, retry_delay(failures), reason, failures=failures)


def _failure_reason(row: JobRow) -> str:
    if row.cause in REASONS:
        return REASONS[row.cause]
    return describe_exit(row.exit)


def describe_exit(status: int | None) -> str:
    if status is None:
        return "unknown exit status"
    return f"signal {status - 128}" if 0 < status - 128 <= _SIGNALS else f"exit status {status}"


def join_reasons(*reasons: str) -> str:
    return "; ".join(reason for reason in reasons if reason)


def encode_files(kept: UnfetchedFiles | None) -> str:
    return json.dumps([kept.names, kept.files, kept.bytes]) if kept and kept.files else ""


def decode_files(text: str) -> UnfetchedFiles | None:
    if not text:
        return None
    names, files, size = json.loads(text)
    return UnfetchedFiles(tuple(names), files, size)


def close_attempt(
    tx: QueueTransaction,
    row: JobRow,
    cause: Cause | None,
    reason: str,
    *,
    bad: bool,
    lost: bool = False,
    is_abandoned: bool = False,
    has_survivors: bool = False,
) -> None:
    tx.record_duration(tx.now - row.placed)
    tx.cursor.execute(
        "UPDATE attempt SET node = ?, ended = coalesce(ended, ?), cause = coalesce(?, cause), why = ?, bad = ?,"
        " lost = ?, is_abandoned = ?, has_survivors = ? WHERE number = ? AND element = ? AND attempt = ?",
        (
            *(row.node, max(tx.now, row.placed), cause, reason, bad, lost),
            *(is_abandoned, has_survivors, row.number, row.element, row.attempt),
        ),
    )


def finish_job(tx: QueueTransaction, row: JobRow, state: JobState, reason: str) -> JobState:
    ended = row.ended if row.ended is not None else tx.now
    if row.ended is None:
        tx.record_duration(ended - row.placed)
        tx.cursor.execute(
            "UPDATE attempt SET ended = coalesce(ended, ?) WHERE number = ? AND element = ? AND attempt = ?",
            (max(ended, row.placed), row.number, row.element, row.attempt),
        )
    tx.cursor.execute(
        "UPDATE job SET state = ?, node = ?, exit = ?, why = ?, ended = ?, wish = '' WHERE number = ? AND element = ?",
        (state, row.node, row.exit, reason, ended, row.number, row.element),
    )
    if state is JobState.CANCELLED:
        flag_unconfirmed(tx, "number = ? AND element = ?", (row.number, row.element))
    tx.count_change(row.number, row.state, state)
    tx.record_end(row.number, ended)
    return state


def flag_unconfirmed(tx: QueueTransaction, where: str, values: Sequence[int]) -> None:
    """Say in the reason of the cancelled jobs that `where` selects that an abandoned attempt may still run."""
    tx.cursor.execute(
        f"UPDATE job SET why = ? || substr(why, length('cancelled') + 1) WHERE {where} AND state = 'cancelled'"
        " AND (why = 'cancelled' OR why LIKE 'cancelled;%')"
        f" AND element IN (SELECT element FROM attempt WHERE {where} AND {IS_ABANDONED})",
        (UNCONFIRMED, *values, *values),
    )


def _requeue(
    tx: QueueTransaction,
    row: JobRow,
    wait: float,
    reason: str,
    *,
    failures: int | None = None,
    losses: int | None = None,
) -> JobState:
    state = JobState.HELD if row.request == "hold" else JobState.QUEUED
    not_before = tx.now + wait
    tx.cursor.execute(
        "UPDATE job SET state = ?, node = ?, exit = ?, why = ?, not_before = ?, failures = ?, losses = ?, wish = ''"
        " WHERE number = ? AND element = ?",
        (
            *(state, row.node, row.exit, reason, not_before),
            *(row.failures if failures is None else failures, row.losses if losses is None else losses),
            *(row.number, row.element),
        ),
    )
    tx.count_change(row.number, row.state, state)
    if state is JobState.QUEUED:
        tx.requeued.append((not_before, row.number, row.element))
    return state


def load_requests(tx: QueueTransaction, keys: Sequence[AttemptKey], spec: Callable[[int], Spec]) -> list[StartRequest]:
    """Rebuild the start requests of placed attempts."""
    requests = []
    for key in keys:
        row = tx.cursor.execute(
            "SELECT j.state, j.item, CASE WHEN a.self_placed THEN '' ELSE a.node END, a.level, a.gpus, a.engine, a.peers"
            " FROM job j JOIN attempt a USING (number, element, attempt)"
            " WHERE number = ? AND element = ? AND attempt = ?",
            (key.id.number, element_of(key.id), key.attempt),
        ).fetchone()
        if row and key.queue == tx.queue and row[0] in ACTIVE:
            _, item, node, level, cards, engine, peers = row
            gpus = tuple(map(int, cards.split()))
            peers = decode_peers(key.id, peers)
            item = decode_item(item)
            level = SandboxLevel(level)
            requests.append(StartRequest(key, spec(key.id.number), item, node, level, gpus, engine, peers=peers))
    return requests
