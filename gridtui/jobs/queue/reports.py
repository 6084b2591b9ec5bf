"""Apply the reports of engines to the queue.

Fencing: each job has one current attempt, normally the newest. A lost attempt becomes current again if its node returns with a successful
result, or with the attempt still running while the job waits. Any other attempt is terminated and removed, and its outputs are never
fetched.
"""

from __future__ import annotations

import json
from collections.abc import Sequence

from ...model import clean
from ..model import AttemptKey, AttemptReport, Cause, JobState, Phase
from . import nodes
from .model import ReportActions
from .schema import decode_spec
from .transaction import ACTIVE, PendingState, QueueTransaction, StoredState, element_of
from .transitions import (
    HANDED_OVER,
    REASONS,
    REJECTED,
    JobRow,
    close_attempt,
    describe_exit,
    finish_job,
    is_success,
    join_reasons,
    load_row,
    record_loss,
    record_rejection,
)

OCCUPIED = 75
"""Exit status (EX_TEMPFAIL of sysexits(3)) of a node whose resources other queues have reserved."""

MAX_EARLIER_NODES = 20
MIN_SANDBOX_MEMORY = 16 << 20

_ALIVE: dict[Phase, StoredState] = {
    Phase.WAITING: PendingState.QUEUED,
    Phase.HELD: PendingState.HELD,
    Phase.RUNNING: JobState.RUNNING,
    Phase.FROZEN: JobState.FROZEN,
}


def apply_reports(tx: QueueTransaction, reports: Sequence[AttemptReport], engine: str) -> ReportActions:
    """Apply reports, which may arrive in any order and more than once."""
    actions = ReportActions()
    for report in reports:
        key = report.key
        if key.queue != tx.queue:
            continue  # belongs to another controller
        row = None if key.rank else load_row(tx, key.id)  # the dispatcher combines the ranks of current attempts
        current = row is not None and row.attempt == key.attempt and row.state in ACTIVE
        if row and current and row.engine not in ("", engine):
            continue  # two engines may see the same nodes
        if row and not current and (lost := _find_lost(tx, row, key)):
            node, started = lost
            if node and report.node not in ("", node):
                continue  # wrong node (shared home, or untrusted); the right one may still report
            if _should_reinstate(report, row):
                _reinstate(tx, row, key, node, started, actions)
                row = load_row(tx, key.id)
                current = True
        if row is None or not current:
            if row and report.survivors:
                _record_late_survivors(tx, row, report)
            if report.phase is not Phase.UNKNOWN:
                # With stored files, RUNNING is outdated: the reply to a start may arrive after the end.
                has_files = report.phase is not Phase.LOST and not key.rank and _has_files(tx, key)
                (actions.keep if has_files else actions.remove).append(key)
        elif row.ended is not None:
            # Ended but not published, and reported again after a dispatcher restart.
            if report.phase is Phase.ENDED:
                actions.fetch.append(key)
            elif report.phase is Phase.LOST:
                record_loss(tx, row, report.why or "lost with its node before the outputs were fetched")
        else:
            _apply_report(tx, row, report, actions)
    return actions


def _find_lost(tx: QueueTransaction, row: JobRow, key: AttemptKey) -> tuple[str, float | None] | None:
    """Return the node and start time of a lost attempt, unless the job has succeeded or was cancelled."""
    if row.state in (JobState.SUCCEEDED, JobState.CANCELLED):
        return None
    lost: tuple[str, float | None] | None = tx.cursor.execute(
        "SELECT CASE WHEN self_placed THEN '' ELSE node END, started FROM attempt"
        " WHERE number = ? AND element = ? AND attempt = ? AND lost = 1",
        (row.number, row.element, key.attempt),
    ).fetchone()
    return lost


def _should_reinstate(report: AttemptReport, row: JobRow) -> bool:
    """Whether a lost attempt should become current: it succeeded first, or still runs while the job waits."""
    if report.phase is Phase.ENDED:
        done = row.state in ACTIVE and row.ended is not None and is_success(row.exit, row.cause)
        return is_success(report.exit, report.cause) and not done
    is_in_backlog = row.state is PendingState.QUEUED and not row.self_placed
    return report.phase in _ALIVE and (is_in_backlog or row.state in (JobState.QUEUED, JobState.HELD, JobState.LOST))


def _reinstate(
    tx: QueueTransaction, row: JobRow, key: AttemptKey, node: str, started: float | None, actions: ReportActions
) -> None:
    """Make a lost attempt the current one."""
    if row.state in ACTIVE:
        outcome = "is back" if row.state is PendingState.QUEUED and not row.self_placed else "already succeeded"
        close_attempt(tx, row, None, f"attempt {key.attempt} {outcome}", bad=False)
        actions.remove.append(tx.key(row.number, row.element, row.attempt))
    elif row.state is JobState.QUEUED:
        tx.dequeued[row.number].append(row.element)
    tx.cursor.execute(
        "UPDATE attempt SET ended = NULL, exit = NULL, cause = NULL, why = '', lost = 0, unaudited = max(1, unaudited),"
        " is_abandoned = 0, has_survivors = 0, is_sending = 0 WHERE number = ? AND element = ? AND attempt = ?",
        (row.number, row.element, key.attempt),
    )
    tx.cursor.execute(
        "UPDATE job SET state = ?, attempt = ?, node = ?, started = ?, exit = NULL, why = '', ended = NULL, not_before = 0,"
        " losses = max(0, losses - 1), wish = ? WHERE number = ? AND element = ?",
        (
            *(JobState.STARTING, key.attempt, node, started),
            *("hold" if row.state is JobState.HELD else row.request, row.number, row.element),
        ),
    )
    tx.count_change(row.number, row.state, JobState.STARTING)


def _record_late_survivors(tx: QueueTransaction, row: JobRow, report: AttemptReport) -> None:
    """Add the warning to a lost attempt that its node is stopping, and to the job if that was cancelled."""
    attempt = row.number, row.element, report.key.attempt
    where = "number = ? AND element = ? AND attempt = ?"
    stored = tx.cursor.execute(
        f"SELECT why FROM attempt WHERE {where} AND node = ? AND NOT has_survivors", (*attempt, report.node)
    ).fetchone()
    if stored is None:
        return
    tx.cursor.execute(
        f"UPDATE attempt SET why = ?, has_survivors = 1 WHERE {where}",
        (join_reasons(stored[0], report.survivors), *attempt),
    )
    if row.state is JobState.CANCELLED:
        tx.cursor.execute(
            "UPDATE job SET why = why || '; ' || ? WHERE number = ? AND element = ?",
            (report.survivors, row.number, row.element),
        )
        tx.touch(row.number)


def _has_files(tx: QueueTransaction, key: AttemptKey) -> bool:
    row = tx.cursor.execute(
        "SELECT kept FROM attempt WHERE number = ? AND element = ? AND attempt = ?",
        (key.id.number, element_of(key.id), key.attempt),
    ).fetchone()
    return bool(row and row[0])


def _apply_report(tx: QueueTransaction, row: JobRow, report: AttemptReport, actions: ReportActions) -> None:
    before = row
    row = _record_location(tx, row, report)
    if report.is_continued:
        row = row._replace(continued=_accept_successor(tx, row))
    if report.phase is Phase.ENDED:
        if row.peers:
            tx.cursor.execute(
                "UPDATE attempt SET culprit = ? WHERE number = ? AND element = ? AND attempt = ?",
                (report.node, row.number, row.element, row.attempt),
            )
        _record_end(tx, row, report, actions)
    elif report.phase is Phase.LOST:
        record_loss(tx, row, report.why or "lost with its node", may_return=not row.self_placed)
        if row.self_placed or row.peers:
            actions.remove.append(report.key)  # before a scheduler can requeue it
    elif report.phase is Phase.UNKNOWN:
        if row.request == "cancel":
            finish_job(tx, row, JobState.CANCELLED, "cancelled")
        elif row.state is not JobState.STARTING:
            record_loss(tx, row, report.why or "the node has no record of the attempt")
    else:
        _record_alive(tx, row, report, row.node != before.node)


def _accept_successor(tx: QueueTransaction, row: JobRow) -> bool:
    """Not if a later attempt has run elsewhere while this one counted as lost."""
    tx.cursor.execute(
        "UPDATE attempt SET continued = 1 WHERE number = ?1 AND element = ?2 AND attempt = ?3"
        " AND (SELECT handover FROM submission WHERE number = ?1) <> ''"
        " AND NOT EXISTS (SELECT 1 FROM attempt WHERE number = ?1 AND element = ?2 AND attempt > ?3 AND started IS NOT NULL)",
        (row.number, row.element, row.attempt),
    )
    return bool(tx.cursor.rowcount)


def _record_location(tx: QueueTransaction, row: JobRow, report: AttemptReport) -> JobRow:
    """Record the engine's id, and the node that a self-placing engine chose, also after a requeue."""
    new = row._replace(engine_id=clean(report.engine_id, 255)) if report.engine_id else row
    if row.self_placed:
        pending = report.phase in (Phase.WAITING, Phase.HELD)
        new = new._replace(node=clean(report.node, 255) or ("" if pending else row.node))
        if row.node and row.started is not None and (pending or new.node != row.node):
            earlier = [*json.loads(row.earlier_nodes), row.node][-MAX_EARLIER_NODES:]
            new = new._replace(earlier_nodes=json.dumps(earlier), started=None)
    if new != row:
        tx.cursor.execute(
            "UPDATE attempt SET node = ?, started = ?, engine_id = ?, earlier_nodes = ?"
            " WHERE number = ? AND element = ? AND attempt = ?",
            (new.node, new.started, new.engine_id, new.earlier_nodes, row.number, row.element, row.attempt),
        )
    return new


def _record_alive(tx: QueueTransaction, row: JobRow, report: AttemptReport, moved: bool) -> None:
    """Record a waiting, held, running or frozen attempt. Writes only on change."""
    state = _ALIVE[report.phase]
    pending = isinstance(state, PendingState)
    reason = clean(report.why, 300) if row.self_placed else report.survivors
    if state is row.state is PendingState.QUEUED and not row.self_placed:
        _confirm_handover(tx, row)
    if (pending and not row.self_placed) or (state is row.state and reason == row.why and not moved):
        return
    started = None if pending else _record_start(tx, row, report)
    tx.cursor.execute(
        "UPDATE attempt SET started = ?, why = ?, has_survivors = ?, level = coalesce(?, level), is_sending = 0"
        " WHERE number = ? AND element = ? AND attempt = ?",
        (started, reason, bool(report.survivors), report.level, row.number, row.element, row.attempt),
    )
    _update_active_job(tx, row, state, started, reason)


def _confirm_handover(tx: QueueTransaction, row: JobRow) -> None:
    """Record that the node has the attempt in its backlog. A job that waits for a retry keeps its reason."""
    was_sending = tx.cursor.execute(
        "UPDATE attempt SET is_sending = 0 WHERE number = ? AND element = ? AND attempt = ? AND is_sending",
        (row.number, row.element, row.attempt),
    ).rowcount
    tx.cursor.execute(
        "UPDATE job SET why = ? WHERE number = ? AND element = ? AND (? OR why = '')",
        (HANDED_OVER, row.number, row.element, was_sending),
    )


def _update_active_job(
    tx: QueueTransaction, row: JobRow, state: StoredState, started: float | None, reason: str = ""
) -> None:
    tx.cursor.execute(
        "UPDATE job SET state = ?, node = ?, started = ?, why = ? WHERE number = ? AND element = ?",
        (state, row.node, started, reason, row.number, row.element),
    )
    if row.self_placed:  # it holds no CPUs while it waits
        tx.cursor.execute(
            "UPDATE attempt SET cpus = (started IS NOT NULL) * (SELECT cpus FROM submission WHERE number = ?1)"
            " WHERE number = ?1 AND element = ?2 AND attempt = ?3",
            (row.number, row.element, row.attempt),
        )
    if state is not row.state:
        tx.count_change(row.number, row.state, state)
    tx.touch(row.number)


def _record_start(tx: QueueTransaction, row: JobRow, report: AttemptReport) -> float:
    """Record and return the start time on the controller's clock. Nodes report only durations."""
    if row.started is not None:
        return row.started
    started = max(row.placed, min(tx.now, tx.now - (report.age or report.elapsed or 0.0)))
    tx.record_start(row.number, started)
    if row.attempt > 1:  # a node may have replaced a lost attempt long before the queue heard of that
        job = "number = ?1 AND element = ?2"
        values = (row.number, row.element, row.attempt, started)
        sql = f"UPDATE attempt SET ended = ?4 WHERE {job} AND attempt < ?3 AND continued AND ended > ?4"
        if tx.cursor.execute(sql, values).rowcount:
            tx.cursor.execute(f"UPDATE attempt SET placed = ?4 WHERE {job} AND attempt = ?3", values)
    return started


def _record_end(tx: QueueTransaction, row: JobRow, report: AttemptReport, actions: ReportActions) -> None:
    key = tx.key(row.number, row.element, row.attempt)
    reason = clean(report.why, 500) or (REASONS.get(report.cause, "") if report.cause else "")
    row = row._replace(has_survivors=bool(report.survivors))
    if row.has_survivors:
        if not (reason or is_success(report.exit, report.cause)):
            reason = describe_exit(report.exit)
        reason = join_reasons(reason, report.survivors)
    has_run = report.cause is Cause.EVICTED and not row.self_placed  # it is queued again once its files have arrived
    if (report.cause in REJECTED and not has_run) or report.cause is Cause.INVALID:
        actions.remove.append(key)
        if report.cause is Cause.BROKEN and not _shapes_sandbox(tx, row.number):
            nodes.record_sandbox_failure(tx, report.node if row.peers else row.node, reason)
        occupied = report.cause is Cause.REFUSED and report.exit == OCCUPIED
        record_rejection(tx, row, report.cause, reason, occupied=occupied)
        return
    if report.cause is Cause.CANCELLED and not (row.node or row.started or report.elapsed or report.output):
        actions.remove.append(key)  # it never left the engine's queue, so there is nothing to fetch
        close_attempt(tx, row, report.cause, reason, bad=False, has_survivors=row.has_survivors)
        finish_job(tx, row, JobState.CANCELLED, "cancelled" if row.request == "cancel" else reason)
        return
    started = _record_start(tx, row, report)
    # The attempt may have ended long ago, while no dispatcher was running.
    ended = (
        tx.now
        if report.elapsed is None or (row.started is None and not report.age)
        else min(tx.now, started + report.elapsed)
    )
    ended = max(started, ended)
    tx.record_duration(ended - row.placed)
    tx.cursor.execute(
        "UPDATE attempt SET started = ?, ended = ?, exit = ?, cause = ?, why = ?, level = coalesce(?, level),"
        " cpu = ?, memory = ?, has_survivors = ? WHERE number = ? AND element = ? AND attempt = ?",
        (
            *(started, ended, report.exit, report.cause, reason),
            *(report.level, report.cpu, report.memory, row.has_survivors, row.number, row.element, row.attempt),
        ),
    )
    _update_active_job(tx, row, JobState.RUNNING, started)
    actions.fetch.append(key)


def _shapes_sandbox(tx: QueueTransaction, number: int) -> bool:
    """Whether the job's own options could keep a sandbox from starting."""
    spec = decode_spec(tx.cursor.execute("SELECT body FROM spec WHERE number = ?", (number,)).fetchone()[0])
    return bool(spec.sandbox.mounts or spec.sandbox.image) or 0 < spec.needs.memory < MIN_SANDBOX_MEMORY
