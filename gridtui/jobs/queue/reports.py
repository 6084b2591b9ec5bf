"""Apply the reports of engines to the queue.

Each job has one *current* attempt, normally the newest. An attempt is *lost* if its node has rebooted or stopped
answering. It becomes current again if the node returns with a successful result, or with the attempt still running
while the job waits. Any other attempt is terminated and removed, and its outputs are never fetched.

A *self-placed* attempt is one whose node a scheduler such as Slurm chooses. A *backlog* is a node's own list of waiting
attempts. A job on several nodes has one *rank* on each, and the nodes after the first are its *peers*. *Survivors* are
processes of an attempt that its node could not stop. An attempt is *continued* if its node has put the job's next
attempt into its backlog by itself.

An *engine* runs attempts, for example over SSH or through Slurm. The *dispatcher* is the process that drives the
engines. The `actions` tell it for which attempts to `fetch` the outputs, to `keep` only the files, or to `remove`
everything from the node.

A `row` is a job with its current attempt, as the queue has stored them. Its `request` is what the user has asked for,
such as "cancel". A `PendingState` means that the attempt waits in a scheduler's queue or in a backlog, whereas a job in
`JobState.QUEUED` has no attempt on its way. `ACTIVE` has all states in which an engine has the job. Each change of a
job's state must be counted with `tx.count_change`, and other changes are announced with `tx.touch`. If an attempt is
closed as `bad`, its job avoids that node afterwards.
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
"""Bytes. With a lower memory limit, a sandbox may be unable to start."""
_MAX_NAME_LENGTH = 255

_ALIVE: dict[Phase, StoredState] = {
    Phase.WAITING: PendingState.QUEUED,
    Phase.HELD: PendingState.HELD,
    Phase.RUNNING: JobState.RUNNING,
    Phase.FROZEN: JobState.FROZEN,
}
"""The reported phases of an attempt that is not over, each with the state that its job gets."""


def apply_reports(tx: QueueTransaction, reports: Sequence[AttemptReport], engine: str) -> ReportActions:
    """Apply reports, which may arrive in any order and more than once. Return what the dispatcher must do next."""
    actions = ReportActions()
    for report in reports:
        if report.key.queue == tx.queue:  # otherwise it belongs to another controller
            _apply_report(tx, report, engine, actions)
    return actions


def _apply_report(tx: QueueTransaction, report: AttemptReport, engine: str, actions: ReportActions) -> None:
    """Apply one report, depending on whether its attempt is current, lost or outdated. Adds to `actions`."""
    key = report.key
    if key.rank:
        # A current attempt is always reported as rank 0, because the dispatcher combines the reports of its ranks.
        _dispose_of_outdated(tx, report, actions)
        return
    row = load_row(tx, key.id)
    if row is None:  # the queue does not have the job
        _dispose_of_outdated(tx, report, actions)
        return

    is_current = row.attempt == key.attempt and row.state in ACTIVE
    if is_current:
        # Two engines may see the same nodes. An attempt from an earlier version of gridtui has no engine stored.
        if row.engine in ("", engine):
            _apply_to_current(tx, row, report, actions)
        return

    lost = _find_lost(tx, row, key)
    if lost:
        node, started = lost
        if node and report.node not in ("", node):
            # The report is from another node, which shares the home directory or lies. The right one may still report.
            return
        if _should_reinstate(report, row):
            _reinstate(tx, row, key, node, started, actions)
            row = load_row(tx, key.id)  # it now has the reinstated attempt
            if row:
                _apply_to_current(tx, row, report, actions)
                return

    if row and report.survivors:
        _record_late_survivors(tx, row, report)
    _dispose_of_outdated(tx, report, actions)


def _dispose_of_outdated(tx: QueueTransaction, report: AttemptReport, actions: ReportActions) -> None:
    """Have an attempt that is not current removed from its node, unless the queue lists files of it there."""
    if report.phase is Phase.UNKNOWN:
        return  # the node does not have it
    key = report.key
    is_first_rank = not key.rank  # also true for a job on one node
    may_keep_files = is_first_rank and report.phase is not Phase.LOST
    # A report that says RUNNING may be a late reply to the start. If the queue lists files, the attempt has ended.
    if may_keep_files and _has_files(tx, key):
        actions.keep.append(key)
    else:
        actions.remove.append(key)


def _apply_to_current(tx: QueueTransaction, row: JobRow, report: AttemptReport, actions: ReportActions) -> None:
    """Apply a report on the job's current attempt."""
    if row.ended is None:
        _apply_to_unfinished(tx, row, report, actions)
        return

    # The attempt has ended, but its outputs are not fetched. It is reported again after a restart of the dispatcher.
    if report.phase is Phase.ENDED:
        actions.fetch.append(report.key)
    elif report.phase is Phase.LOST:
        record_loss(tx, row, report.why or "lost with its node before the outputs were fetched")


def _is_in_backlog(row: JobRow) -> bool:
    return row.state is PendingState.QUEUED and not row.self_placed


def _find_lost(tx: QueueTransaction, row: JobRow, key: AttemptKey) -> tuple[str, float | None] | None:
    """Return the node and the start time of the attempt `key`, if it was lost and could become current again.

    Returns None otherwise, and also if the job has succeeded or was cancelled. The node is "" if a scheduler has chosen
    it.
    """
    if row.state in (JobState.SUCCEEDED, JobState.CANCELLED):
        return None
    lost: tuple[str, float | None] | None = tx.cursor.execute(
        """
        SELECT CASE WHEN self_placed THEN '' ELSE node END, started
        FROM attempt
        WHERE number = ? AND element = ? AND attempt = ? AND lost = 1
        """,
        (row.number, row.element, key.attempt),
    ).fetchone()
    return lost


def _should_reinstate(report: AttemptReport, row: JobRow) -> bool:
    """Whether a lost attempt should become current: it succeeded first, or still runs while the job waits."""
    if report.phase is Phase.ENDED:
        has_current_succeeded = row.state in ACTIVE and row.ended is not None and is_success(row.exit, row.cause)
        return is_success(report.exit, report.cause) and not has_current_succeeded
    is_job_waiting = _is_in_backlog(row) or row.state in (JobState.QUEUED, JobState.HELD, JobState.LOST)
    return report.phase in _ALIVE and is_job_waiting


def _reinstate(
    tx: QueueTransaction, row: JobRow, key: AttemptKey, node: str, started: float | None, actions: ReportActions
) -> None:
    """Make the lost attempt `key` the current one again. An attempt that has replaced it is closed and removed.

    `node` and `started` are those of the lost attempt. The job becomes STARTING, until the caller applies the report.
    """
    if row.state in ACTIVE:
        outcome = "is back" if _is_in_backlog(row) else "already succeeded"
        close_attempt(tx, row, cause=None, reason=f"attempt {key.attempt} {outcome}", bad=False)
        actions.remove.append(tx.key(row.number, row.element, row.attempt))
    elif row.state is JobState.QUEUED:
        tx.dequeued[row.number].append(row.element)  # the job is no longer ready for a placement

    # `unaudited` counts the events that the audit log lacks. The attempt will end again, so that is at least one.
    tx.cursor.execute(
        """
        UPDATE attempt
        SET ended = NULL, exit = NULL, cause = NULL, why = '', lost = 0, unaudited = max(1, unaudited),
            is_abandoned = 0, has_survivors = 0, is_sending = 0
        WHERE number = ? AND element = ? AND attempt = ?
        """,
        (row.number, row.element, key.attempt),
    )
    # A held job is running after all, so the dispatcher has to freeze it. The column `wish` stores the request.
    request = "hold" if row.state is JobState.HELD else row.request
    tx.cursor.execute(
        """
        UPDATE job
        SET state = ?, attempt = ?, node = ?, started = ?, exit = NULL, why = '', ended = NULL, not_before = 0,
            losses = max(0, losses - 1), wish = ?
        WHERE number = ? AND element = ?
        """,
        (JobState.STARTING, key.attempt, node, started, request, row.number, row.element),
    )
    tx.count_change(row.number, row.state, JobState.STARTING)


def _record_late_survivors(tx: QueueTransaction, row: JobRow, report: AttemptReport) -> None:
    """Add the report's warning of surviving processes to a lost attempt that its node is stopping.

    If the job was cancelled, its reason gets the warning too. The warning is added only once.
    """
    attempt = row.number, row.element, report.key.attempt
    where = "number = ? AND element = ? AND attempt = ?"
    stored = tx.cursor.execute(
        f"SELECT why FROM attempt WHERE {where} AND node = ? AND NOT has_survivors", (*attempt, report.node)
    ).fetchone()
    if stored is None:
        return

    (old_reason,) = stored
    tx.cursor.execute(
        f"UPDATE attempt SET why = ?, has_survivors = 1 WHERE {where}",
        (join_reasons(old_reason, report.survivors), *attempt),
    )
    if row.state is JobState.CANCELLED:
        tx.cursor.execute(
            "UPDATE job SET why = why || '; ' || ? WHERE number = ? AND element = ?",
            (report.survivors, row.number, row.element),
        )
        tx.touch(row.number)


def _has_files(tx: QueueTransaction, key: AttemptKey) -> bool:
    """Whether the queue lists files that the attempt has left on its node."""
    row = tx.cursor.execute(
        "SELECT kept FROM attempt WHERE number = ? AND element = ? AND attempt = ?",
        (key.id.number, element_of(key.id), key.attempt),
    ).fetchone()
    return bool(row and row[0])


def _apply_to_unfinished(tx: QueueTransaction, row: JobRow, report: AttemptReport, actions: ReportActions) -> None:
    """Apply a report on a current attempt that has not ended according to the queue.

    The phase LOST means that the attempt can never finish. UNKNOWN means that the node has no such attempt.
    """
    previous_node = row.node
    row = _record_location(tx, row, report)
    if report.is_continued:
        row = row._replace(continued=_accept_successor(tx, row))

    if report.phase is Phase.ENDED:
        if row.peers:  # the `culprit` is the node whose rank has ended the attempt
            tx.cursor.execute(
                "UPDATE attempt SET culprit = ? WHERE number = ? AND element = ? AND attempt = ?",
                (report.node, row.number, row.element, row.attempt),
            )
        _record_end(tx, row, report, actions)
    elif report.phase is Phase.LOST:
        record_loss(tx, row, report.why or "lost with its node", may_return=not row.self_placed)
        # A self-placed attempt, or one on several nodes, never becomes current again. A scheduler must not requeue it.
        if row.self_placed or row.peers:
            actions.remove.append(report.key)
    elif report.phase is Phase.UNKNOWN:
        if row.request == "cancel":
            finish_job(tx, row, JobState.CANCELLED, "cancelled")
        elif row.state is not JobState.STARTING:  # a starting attempt may not have reached its node yet
            record_loss(tx, row, report.why or "the node has no record of the attempt")
    else:
        _record_alive(tx, row, report, has_moved=row.node != previous_node)


def _accept_successor(tx: QueueTransaction, row: JobRow) -> bool:
    """Record that the node has put the job's next attempt into its backlog, and return whether the queue accepts it.

    The queue accepts that next attempt only if the submission's jobs are meant for backlogs (its `handover` is set),
    and no later attempt has started elsewhere while this one counted as lost.
    """
    tx.cursor.execute(
        """
        UPDATE attempt
        SET continued = 1
        WHERE number = ?1
          AND element = ?2
          AND attempt = ?3
          AND (SELECT handover FROM submission WHERE number = ?1) <> ''
          AND NOT EXISTS (
              SELECT 1
              FROM attempt
              WHERE number = ?1 AND element = ?2 AND attempt > ?3 AND started IS NOT NULL
          )
        """,
        (row.number, row.element, row.attempt),
    )
    return bool(tx.cursor.rowcount)


def _record_location(tx: QueueTransaction, row: JobRow, report: AttemptReport) -> JobRow:
    """Store the engine's id for the attempt, and the node that its scheduler has chosen. Return the updated row.

    If the scheduler has requeued the attempt, its former node goes to `earlier_nodes`, and its start time is cleared.
    """
    new = row
    if report.engine_id:
        new = new._replace(engine_id=clean(report.engine_id, _MAX_NAME_LENGTH))

    if row.self_placed:
        is_pending = report.phase in (Phase.WAITING, Phase.HELD)
        node = clean(report.node, _MAX_NAME_LENGTH)
        if not node and not is_pending:
            node = row.node  # the report names no node, so keep the known one
        new = new._replace(node=node)

        had_started = row.node and row.started is not None
        if had_started and (is_pending or node != row.node):  # the scheduler has requeued it
            earlier_nodes = [*json.loads(row.earlier_nodes), row.node]
            new = new._replace(earlier_nodes=json.dumps(earlier_nodes[-MAX_EARLIER_NODES:]), started=None)

    if new != row:
        tx.cursor.execute(
            """
            UPDATE attempt
            SET node = ?, started = ?, engine_id = ?, earlier_nodes = ?
            WHERE number = ? AND element = ? AND attempt = ?
            """,
            (new.node, new.started, new.engine_id, new.earlier_nodes, row.number, row.element, row.attempt),
        )
    return new


def _record_alive(tx: QueueTransaction, row: JobRow, report: AttemptReport, has_moved: bool) -> None:
    """Record a waiting, held, running or frozen attempt. Writes only on change.

    `has_moved` means that the report has given the attempt another node.
    """
    state = _ALIVE[report.phase]
    is_pending = isinstance(state, PendingState)
    if is_pending and not row.self_placed:  # it waits in a node's backlog
        if state is PendingState.QUEUED and row.state is PendingState.QUEUED:
            _confirm_handover(tx, row)
        return

    # A scheduler gives its own reason, such as `PENDING Resources`. Otherwise the only one is a warning of survivors.
    reason = clean(report.why, 300) if row.self_placed else report.survivors
    if state is row.state and reason == row.why and not has_moved:
        return

    started = None if is_pending else _record_start(tx, row, report)
    tx.cursor.execute(
        """
        UPDATE attempt
        SET started = ?, why = ?, has_survivors = ?, level = coalesce(?, level), is_sending = 0
        WHERE number = ? AND element = ? AND attempt = ?
        """,
        (started, reason, bool(report.survivors), report.level, row.number, row.element, row.attempt),
    )
    _update_active_job(tx, row, state, started, reason)


def _confirm_handover(tx: QueueTransaction, row: JobRow) -> None:
    """Record that the node has the attempt in its backlog.

    The job's reason becomes `HANDED_OVER` if this is the first confirmation of an attempt that we have sent, or if the
    job has no reason. So a job that waits for a retry by its node still shows why it has failed.
    """
    was_sending = tx.cursor.execute(
        """
        UPDATE attempt
        SET is_sending = 0
        WHERE number = ? AND element = ? AND attempt = ? AND is_sending
        """,
        (row.number, row.element, row.attempt),
    ).rowcount
    tx.cursor.execute(
        "UPDATE job SET why = ? WHERE number = ? AND element = ? AND (? OR why = '')",
        (HANDED_OVER, row.number, row.element, was_sending),
    )


def _update_active_job(
    tx: QueueTransaction, row: JobRow, state: StoredState, started: float | None, reason: str = ""
) -> None:
    """Store the state, node, start time and reason of a job that an engine has."""
    tx.cursor.execute(
        "UPDATE job SET state = ?, node = ?, started = ?, why = ? WHERE number = ? AND element = ?",
        (state, row.node, started, reason, row.number, row.element),
    )
    if row.self_placed:  # the attempt holds the submission's CPUs once it has started, and none while it waits
        tx.cursor.execute(
            """
            UPDATE attempt
            SET cpus = CASE WHEN started IS NULL THEN 0 ELSE (SELECT cpus FROM submission WHERE number = ?1) END
            WHERE number = ?1 AND element = ?2 AND attempt = ?3
            """,
            (row.number, row.element, row.attempt),
        )
    if state is not row.state:
        tx.count_change(row.number, row.state, state)
    tx.touch(row.number)


def _record_start(tx: QueueTransaction, row: JobRow, report: AttemptReport) -> float:
    """Return when the attempt started, on the controller's clock. Nodes report only durations.

    A new start time is also noted for the submission. The caller stores it for the attempt.
    """
    if row.started is not None:
        return row.started

    # `age` is the time since the start, and `elapsed` the run time. They differ if the attempt ended a while ago.
    seconds_ago = report.age or report.elapsed or 0.0
    started = min(tx.now, tx.now - seconds_ago)  # not in the future
    started = max(started, row.placed)  # and not before the placement
    tx.record_start(row.number, started)
    if row.attempt > 1:
        _backdate_succession(tx, row, started)
    return started


def _backdate_succession(tx: QueueTransaction, row: JobRow, started: float) -> None:
    """Correct the times of a job's attempts, so that none overlaps with the current one, which began at `started`.

    A node may have replaced a lost attempt long before the queue heard of that, and then the stored end is too late.
    Such continued attempts now end at `started`, which also becomes the time at which the current one was placed.
    """
    values = (row.number, row.element, row.attempt, started)
    corrected = tx.cursor.execute(
        """
        UPDATE attempt
        SET ended = ?4
        WHERE number = ?1
          AND element = ?2
          AND attempt < ?3
          AND continued
          AND ended > ?4
        """,
        values,
    ).rowcount
    if corrected:
        tx.cursor.execute("UPDATE attempt SET placed = ?4 WHERE number = ?1 AND element = ?2 AND attempt = ?3", values)


def _record_end(tx: QueueTransaction, row: JobRow, report: AttemptReport, actions: ReportActions) -> None:
    """Record an attempt that has ended. If it has run, its outputs are to be fetched; otherwise it is to be removed."""
    key = tx.key(row.number, row.element, row.attempt)
    reason = _describe_end(report)
    row = row._replace(has_survivors=bool(report.survivors))

    # If a node's owner has evicted the attempt, its files are fetched first. Its job is queued again only after that.
    is_evicted_by_owner = report.cause is Cause.EVICTED and not row.self_placed
    # The causes in `REJECTED` are REFUSED, EVICTED and BROKEN (the sandbox did not start).
    is_rejected = report.cause in REJECTED and not is_evicted_by_owner
    can_never_run = report.cause is Cause.INVALID
    if is_rejected or can_never_run:
        assert report.cause is not None
        actions.remove.append(key)
        if report.cause is Cause.BROKEN and not _may_break_own_sandbox(tx, row.number):
            faulty_node = report.node if row.peers else row.node
            nodes.record_sandbox_failure(tx, faulty_node, reason)
        occupied = report.cause is Cause.REFUSED and report.exit == OCCUPIED
        record_rejection(tx, row, report.cause, reason, occupied=occupied)
        return

    has_left_engine_queue = row.node or row.started or report.elapsed or report.output
    if report.cause is Cause.CANCELLED and not has_left_engine_queue:
        actions.remove.append(key)  # there is nothing to fetch
        close_attempt(tx, row, report.cause, reason, bad=False, has_survivors=row.has_survivors)
        finish_job(tx, row, JobState.CANCELLED, "cancelled" if row.request == "cancel" else reason)
        return

    _record_result(tx, row, report, reason)
    actions.fetch.append(key)


def _describe_end(report: AttemptReport) -> str:
    """Return the reason to store for an ended attempt. It is "" if the exit status says everything.

    A warning of survivors is appended. It must not hide a failure, so then the exit status is spelled out before it.
    """
    reason = clean(report.why, 500)
    if not reason and report.cause:
        reason = REASONS.get(report.cause, "")
    if not report.survivors:
        return reason

    if not reason and not is_success(report.exit, report.cause):
        reason = describe_exit(report.exit)
    return join_reasons(reason, report.survivors)


def _record_result(tx: QueueTransaction, row: JobRow, report: AttemptReport, reason: str) -> None:
    """Store the times, exit status and usage of an attempt. Its job stays `running` until the outputs are fetched."""
    started = _record_start(tx, row, report)
    is_start_known = row.started is not None or report.age  # `age` has the seconds since the start
    ended = tx.now
    if report.elapsed is not None and is_start_known:
        # The attempt may have ended long ago, while no dispatcher was running.
        ended = min(ended, started + report.elapsed)
    ended = max(started, ended)
    tx.record_duration(ended - row.placed)

    tx.cursor.execute(
        """
        UPDATE attempt
        SET started = ?, ended = ?, exit = ?, cause = ?, why = ?, level = coalesce(?, level), cpu = ?, memory = ?,
            has_survivors = ?
        WHERE number = ? AND element = ? AND attempt = ?
        """,
        (
            started,
            ended,
            report.exit,
            report.cause,
            reason,
            report.level,
            report.cpu,
            report.memory,
            row.has_survivors,
            row.number,
            row.element,
            row.attempt,
        ),
    )
    _update_active_job(tx, row, JobState.RUNNING, started)


def _may_break_own_sandbox(tx: QueueTransaction, number: int) -> bool:
    """Whether the job's own options could keep a sandbox from starting. Then the node is not to blame."""
    (body,) = tx.cursor.execute("SELECT body FROM spec WHERE number = ?", (number,)).fetchone()
    spec = decode_spec(body)
    has_too_little_memory = 0 < spec.needs.memory < MIN_SANDBOX_MEMORY
    return bool(spec.sandbox.mounts or spec.sandbox.image) or has_too_little_memory
