"""State transitions of attempts: placed, rejected, lost, published. `reports.py` decides which one a report causes.

An *attempt* is one start of a job. It is *rejected* if its node refuses or evicts it, or if its sandbox fails. It is
*lost* if its node reboots or stops answering, and *abandoned* if it may nevertheless still run there. It is *published*
when its outputs have been fetched; only then does its job get a result.

A *backlog* is a node's own list of waiting attempts, which it runs without the controller. Such a node retries a failed
attempt by itself, and the failed attempt is then *continued*. A *self-placed* attempt is one whose node a scheduler
such as Slurm chooses. An attempt is *bad* if its job should avoid that node from now on.

A job on several nodes has *peers*, which are its nodes after the first. A *verified* job runs on several nodes, one
after the other, until a *quorum* of its results agree. *Survivors* are processes that a node could not stop.

A job is identified by its submission's `number` and its `element`, the index in an array. In the tables, `why` is a
reason for people, and `wish` is `JobRow.request`. `PendingState.QUEUED` means that the attempt waits in a backlog or at
a scheduler, whereas a job in `JobState.QUEUED` has no attempt on its way. `ACTIVE` has all states in which it has one.

The transaction `tx` must be told of each change of a job's state (`count_change`). Its lists `dequeued`, `requeued` and
`reload` keep the cache of ready jobs up to date. `tx.queue` is the id that the keys of this inventory's attempts have.
"""

from __future__ import annotations

import json
from collections.abc import Callable, Collection, Mapping, Sequence
from typing import NamedTuple

from ...model import clean
from ..model import (
    ENDED,
    AttemptKey,
    Cause,
    Job,
    JobId,
    JobState,
    Placement,
    ResultVerdict,
    SandboxLevel,
    Spec,
    StartRequest,
    UnfetchedFiles,
    get_checkout,
    get_keep,
)
from . import nodes
from .schema import attempt_column, decode_peers, decode_spec, encode_peers, to_utf8
from .transaction import ACTIVE, STATES, PendingState, QueueTransaction, StoredState, element_of
from .verification import VerificationResult, record_verification
from .versions import apply_version

MAX_LOSSES = 20
"""Lost attempts and sandbox failures after which a job is given up."""
MAX_REFUSALS = 8
"""Starts that one node refuses before a job fails. With their delays, they take about two minutes."""
MAX_IDLE_REFUSALS = 100
"""The same for a job that waits for idle nodes.

They also refuse it while their owners are active. These refusals take about eight hours.
"""
MAX_RETRY_DELAY = 300.0
"""Seconds."""

QUICK_REJECTION = 60.0
"""An attempt that is rejected within this many seconds did no useful work."""

_SIGNALS = 64
"""The number of signals that Linux has. A status above 128 + 64 is the program's own."""
_SIGNAL_OFFSET = 128
"""A shell reports the death by signal n as the status 128 + n."""
_MAX_REASON_LENGTH = 500

SENDING = "being sent to the node"
"""The reason of a job that was sent to a backlog, until the node confirms it."""
HANDED_OVER = "handed over to the node"
"""The reason of such a job after the confirmation."""
UNWRITABLE = "has ended, but its outputs cannot be written"
"""How a job's reason begins while its outputs wait for the user to make room for them. The cause follows."""
IS_ABANDONED = "attempt.lost AND attempt.is_abandoned"
"""The SQL condition for an attempt that was given up with its silent node, and may still run."""
UNCONFIRMED = "cancelled, but not confirmed by a silent node, where it may still run; fix: cancel it again later"
"""The reason of a cancelled job that has such an attempt."""

REJECTED = frozenset({Cause.REFUSED, Cause.BROKEN, Cause.EVICTED})
_STATES_BY_TEXT: dict[str, StoredState] = {state: state for state in STATES}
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
    doublings = max(tries, 1) - 1
    return min(MAX_RETRY_DELAY, 2.0 ** min(doublings, 10))  # the exponent is limited to avoid an overflow


class JobRow(NamedTuple):
    """A job and its current attempt."""

    number: int
    element: int
    state: StoredState
    attempt: int
    request: str
    """What the user has asked for: "cancel", "hold", "release" or "". An interrupt is read as "cancel"."""
    failures: int
    """How many of the job's attempts have failed."""
    losses: int
    """How many were lost, or had a sandbox that did not start."""
    retries: int
    """How many failures the submission allows."""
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
    """A scheduler chooses the node."""
    earlier_nodes: str
    """A JSON list of the nodes on which the attempt ran before its scheduler requeued it."""
    peers: str
    """The further nodes of a job that runs on several, as JSON. Empty for other jobs."""
    continued: bool
    """The node has put the job's next attempt into its backlog."""
    has_survivors: bool
    """The node could not stop some of the attempt's processes."""


def load_row(tx: QueueTransaction, id: JobId) -> JobRow | None:
    """Read a job and its current attempt. Return None if it has no attempt, or is not in this inventory."""
    columns = tx.cursor.execute(
        """
        SELECT j.number, j.element, j.state, j.attempt, replace(j.wish, 'interrupt', 'cancel'), j.failures,
            j.losses, s.retries, a.node, a.placed, a.started, a.ended, a.exit, a.cause, a.why, a.engine,
            a.engine_id, a.self_placed, a.earlier_nodes, a.peers, a.continued, a.has_survivors
        FROM job j
        JOIN submission s USING (number)
        JOIN attempt a USING (number, element, attempt)
        WHERE j.number = ? AND j.element = ? AND s.inventory = ?
        """,
        (id.number, element_of(id), tx.scope.id),
    ).fetchone()
    if not columns:
        return None
    row = JobRow(*columns)
    # SQLite returns the state and the cause as plain texts. Turn them into the members of their enums.
    state = _STATES_BY_TEXT[row.state]
    cause = Cause(row.cause) if row.cause else None
    return row._replace(state=state, cause=cause)


def place(
    tx: QueueTransaction, placements: Sequence[Placement], get_spec: Callable[[int], Spec], engine: str
) -> list[StartRequest]:
    """Create an attempt for each placement, and return the requests that start them.

    A placement assigns a job to a node. Jobs that were cancelled, held or placed since the planning are skipped, and so
    are those that wait for a dependency or for a retry delay. `get_spec` returns the specification for a `number`.
    """
    requests = []
    for placement in placements:
        number = placement.id.number
        element = element_of(placement.id)
        row = tx.cursor.execute(
            """
            SELECT j.state, j.not_before, j.item, j.version, s.awaited, s.cpus,
                (
                    SELECT coalesce(max(attempt), 0)
                    FROM attempt a
                    WHERE a.number = j.number AND a.element = j.element
                )
            FROM job j
            JOIN submission s USING (number)
            WHERE number = ? AND element = ? AND s.inventory = ?
            """,
            (number, element, tx.scope.id),
        ).fetchone()
        if row is None:
            continue
        state, not_before, item, version, pending_dependencies, cpus_per_node, last_attempt = row
        if state != JobState.QUEUED or pending_dependencies or not is_due(not_before, tx.now):
            continue

        attempt = last_attempt + 1
        _add_attempt(tx, placement, attempt, version, cpus_per_node, engine)
        request = StartRequest(
            key=tx.key(number, element, attempt),
            spec=apply_version(tx.cursor, number, version, get_spec(number)),
            item=decode_item(item),
            node=placement.node,
            level=placement.level,
            gpus=placement.gpus,
            engine=engine,
            peers=placement.peers,
        )
        requests.append(request)
    return requests


def _add_attempt(
    tx: QueueTransaction, placement: Placement, attempt: int, version: int, cpus_per_node: float, engine: str
) -> None:
    """Store a new attempt of a queued job, with this version of its inputs, and mark the job as starting."""
    number = placement.id.number
    element = element_of(placement.id)
    is_self_placed = not placement.node
    # An attempt holds no CPUs until its scheduler has found a node.
    cpus = 0.0 if is_self_placed else cpus_per_node * (1 + len(placement.peers))

    # unaudited = 2: the audit log lacks its start and its end.
    # bound = 2: triggers refuse lower values, to stop earlier releases of gridtui that would run the job wrongly.
    tx.cursor.execute(
        """
        INSERT INTO attempt (number, element, attempt, node, cpus, level, gpus, placed, engine, self_placed, limits,
            peers, version, unaudited, bound)
        VALUES (?, ?, ?, ?, ?, ?, ?, ?, ?, ?, ?, ?, ?, 2, 2)
        """,
        (
            number,
            element,
            attempt,
            placement.node,
            cpus,
            placement.level,
            _encode_gpus(placement),
            tx.now,
            engine,
            is_self_placed,
            _encode_limits(placement),
            encode_peers(placement.peers),
            version,
        ),
    )
    tx.cursor.execute(
        """
        UPDATE job
        SET state = ?, attempt = ?, node = ?, exit = NULL, why = '', started = NULL, ended = NULL
        WHERE number = ? AND element = ?
        """,
        (JobState.STARTING, attempt, placement.node, number, element),
    )
    tx.count_change(number, JobState.QUEUED, JobState.STARTING)
    tx.dequeued[number].append(element)


def _encode_gpus(placement: Placement) -> str:
    return " ".join(map(str, placement.gpus))


def _encode_limits(placement: Placement) -> str:
    """Return the stored form of the limits that the node enforces, with why it lacks others. It is "" if unknown."""
    return json.dumps([placement.limits.enforced, placement.limits.why]) if placement.limits else ""


def move_to_backlog(tx: QueueTransaction, requests: Sequence[StartRequest]) -> None:
    """Mark new attempts as being sent to the backlogs of their nodes."""
    for request in requests:
        number = request.key.id.number
        element = element_of(request.key.id)
        tx.cursor.execute(
            "UPDATE job SET state = ?, why = ? WHERE number = ? AND element = ?",
            (PendingState.QUEUED, SENDING, number, element),
        )
        tx.cursor.execute(
            "UPDATE attempt SET is_sending = 1 WHERE number = ? AND element = ? AND attempt = ?",
            (number, element, request.key.attempt),
        )
        tx.count_change(number, JobState.STARTING, PendingState.QUEUED)


def reassign(tx: QueueTransaction, key: AttemptKey, placement: Placement, is_recalled: bool) -> bool:
    """Store the node, sandbox and GPUs with which an attempt in a backlog will start.

    `is_recalled` means that the attempt was taken out of the backlog, so that the dispatcher starts it. Returns False
    if it must not start: it no longer waits in a backlog, or the user has cancelled or held it.
    """
    row = load_row(tx, key.id)
    if row is None or row.attempt != key.attempt or row.state is not PendingState.QUEUED or row.request:
        return False

    job = (row.number, row.element)
    gpus = _encode_gpus(placement)
    tx.cursor.execute(
        """
        UPDATE attempt
        SET node = ?, level = ?, gpus = ?, limits = ?
        WHERE number = ? AND element = ? AND attempt = ?
        """,
        (placement.node, placement.level, gpus, _encode_limits(placement), *job, row.attempt),
    )
    if is_recalled:
        tx.cursor.execute(
            "UPDATE job SET state = ?, node = ?, why = '' WHERE number = ? AND element = ?",
            (JobState.STARTING, placement.node, *job),
        )
        tx.count_change(row.number, row.state, JobState.STARTING)
    return True


def _record_successor(tx: QueueTransaction, row: JobRow, reason: str) -> JobState:
    """Record the job's next attempt, which the node has added to its backlog by itself. Return the job's state.

    `reason` says why the previous attempt has ended. The counts of failures and losses are stored as `row` has them.
    A request of the user is kept, because the next attempt may already be running.
    """
    # The new row is a copy of the old one, and counts as placed when that one ended.
    # `unaudited` and `bound` get the same values as in `_add_attempt`.
    tx.cursor.execute(
        """
        REPLACE INTO attempt (
            number, element, attempt, node, cpus, level, gpus,
            placed, engine, limits, version, unaudited, bound
        )
        SELECT number, element, attempt + 1, node, cpus, level, gpus,
            coalesce(?, started, placed), engine, limits, version, 2, 2
        FROM attempt
        WHERE number = ? AND element = ? AND attempt = ?
        """,
        (row.ended, row.number, row.element, row.attempt),
    )

    has_command_failed = bool(row.exit)
    delay = retry_delay(row.failures) if has_command_failed else 1.0
    not_before = (row.ended or tx.now) + delay
    tx.cursor.execute(
        """
        UPDATE job
        SET state = ?, attempt = attempt + 1, exit = NULL, why = ?, started = NULL, not_before = ?, failures = ?,
            losses = ?
        WHERE number = ? AND element = ?
        """,
        (PendingState.QUEUED, reason, not_before, row.failures, row.losses, row.number, row.element),
    )
    tx.count_change(row.number, row.state, PendingState.QUEUED)
    return JobState.QUEUED  # this is how users see the stored state


def _assign_to_destination(tx: QueueTransaction, row: JobRow) -> bool:
    """Assign an attempt to the node to which it was about to move, and return whether there is such a node.

    This applies only to a queue that we have adopted from another controller, which shows in an `epoch` above 0. We
    have only a copy of that queue, in which `destination` announces a move from one backlog to another. The other
    controller may have carried out the move after it wrote the copy.
    """
    job = row.number, row.element
    is_moved = tx.cursor.execute(
        """
        UPDATE attempt
        SET node = destination
        WHERE number = ?
          AND element = ?
          AND attempt = ?
          AND destination NOT IN ('', node)
          AND (SELECT epoch FROM inventory WHERE id = ?) > 0
        """,
        (*job, row.attempt, tx.scope.id),
    ).rowcount
    if is_moved:
        node_subquery = attempt_column("node")
        tx.cursor.execute(f"UPDATE job SET node = {node_subquery} WHERE number = ? AND element = ?", job)
    return bool(is_moved)


def take_back(tx: QueueTransaction, keys: Sequence[AttemptKey]) -> bool:
    """Delete attempts that have never started, and queue their jobs again unless they were cancelled.

    Returns True if some attempts were kept instead, because they have to be looked for on another node.
    """
    has_moved = False
    for key in keys:
        row = load_row(tx, key.id)
        if row is None or row.attempt != key.attempt or row.state not in (PendingState.QUEUED, JobState.STARTING):
            continue
        if _assign_to_destination(tx, row):
            has_moved = True
            continue

        row = row._replace(node="")  # both calls below store this as the job's node
        if row.request == "cancel":
            finish_job(tx, row, JobState.CANCELLED, "cancelled")
        else:
            _requeue(tx, row, delay=0.0, reason="")

        job = row.number, row.element
        tx.cursor.execute("DELETE FROM attempt WHERE number = ? AND element = ? AND attempt = ?", (*job, row.attempt))
        tx.cursor.execute("UPDATE job SET attempt = attempt - 1 WHERE number = ? AND element = ?", job)
        tx.reload.add(row.number)  # the cache of ready jobs must read this submission again
    return has_moved


def decode_item(item: bytes | None) -> str:
    """Decode the stored line of `--each` that belongs to an array element.

    Invalid UTF-8 becomes surrogates, as with `os.fsdecode`.
    """
    return item.decode("utf-8", "surrogateescape") if item else ""


def has_unwritable_outputs(job: Job) -> bool:
    """Whether nothing remains of a job but to fetch its outputs, and this machine cannot store them."""
    return job.state not in ENDED and job.why.startswith(UNWRITABLE)


def is_success(exit: int | None, cause: Cause | None) -> bool:
    return exit == 0 and cause in (None, Cause.EXIT)


def record_rejection(tx: QueueTransaction, row: JobRow, cause: Cause, reason: str, *, occupied: bool) -> JobState:
    """Close an attempt that was refused or evicted, or whose sandbox failed. Return the job's new state.

    The job is normally queued again. It fails if it can never run (`Cause.INVALID`), or was rejected too often. A
    sandbox that has failed (`Cause.BROKEN`) counts as a loss.

    `occupied` means that other queues had reserved the node's resources. The job does not avoid the node then.
    """
    is_bad = cause is not Cause.EVICTED and not occupied
    close_attempt(tx, row, cause, reason, bad=is_bad, has_survivors=row.has_survivors)

    losses = row.losses + 1 if cause is Cause.BROKEN else row.losses
    if row.continued:
        return _record_successor(tx, row._replace(losses=losses), reason)
    if row.request == "cancel":
        return finish_job(tx, row, JobState.CANCELLED, "cancelled")
    if cause is Cause.INVALID or (cause is Cause.EVICTED and _is_kept_shell(tx, row)):
        return finish_job(tx, row, JobState.FAILED, reason)
    if losses >= MAX_LOSSES:
        return finish_job(tx, row, JobState.FAILED, f"given up after {losses} attempts: {reason}")
    # The refusals of a scheduler are not limited, because it refuses only what it may take later.
    if cause is Cause.REFUSED and not occupied and not row.self_placed:
        return _retry_after_refusal(tx, row, reason)

    has_done_work = tx.now - row.placed >= QUICK_REJECTION
    if cause is Cause.EVICTED and has_done_work:
        delay = 0.0
    elif occupied:
        delay = retry_delay(1)
    else:
        delay = retry_delay(_count_rejections(tx, row))
    return _requeue(tx, row._replace(losses=losses), delay, reason)


def _retry_after_refusal(tx: QueueTransaction, row: JobRow, reason: str) -> JobState:
    """Queue a refused job again, or fail it if its node has refused it too often. Return its new state."""
    refusals = _count_refusals(tx, row)
    if refusals >= MAX_REFUSALS:
        has_tries_left = refusals < MAX_IDLE_REFUSALS and _waits_for_idle(tx, row)
        if not has_tries_left and not _may_get_workspace(tx, row):
            return finish_job(tx, row, JobState.FAILED, f"cannot start after {refusals} tries: {reason}")
    return _requeue(tx, row, retry_delay(refusals), reason)


def _count_refusals(tx: QueueTransaction, row: JobRow) -> int:
    """Count the refusals in the job's latest unbroken series of them, but only those of the node that refused last.

    Other nodes do not count: the next may have the missing mount or space, and a job returns to a node only if no other
    is left.
    """
    # Of a job on several nodes, `culprit` is the node that has refused.
    # A refusal is not `bad` if the node was only occupied, or if the user has retried the job since.
    attempts = tx.cursor.execute(
        """
        SELECT cause, bad, coalesce(nullif(culprit, ''), node)
        FROM attempt
        WHERE number = ? AND element = ?
        ORDER BY attempt DESC
        """,
        (row.number, row.element),
    )
    refusing_nodes = []
    for cause, is_bad, node in attempts:
        if cause != Cause.REFUSED:
            break
        if is_bad:
            refusing_nodes.append(node)

    if not refusing_nodes:
        return 0
    latest_node = refusing_nodes[0]
    return refusing_nodes.count(latest_node)


def _waits_for_idle(tx: QueueTransaction, row: JobRow) -> bool:
    """Whether the job may run only while its node's owner is away."""
    return _read_spec(tx, row.number).idle is not None


def _may_get_workspace(tx: QueueTransaction, row: JobRow) -> bool:
    """Whether other jobs of the project run on the node. If no further workspace fits there, theirs will be free."""
    root = get_checkout(_read_spec(tx, row.number)).root
    if not root:
        return False
    # An attempt that has just started may yet be refused. Until that is known, the end of the previous one counts.
    numbers = tx.cursor.execute(
        """
        SELECT s.number
        FROM submission s
        CROSS JOIN job j ON j.number = s.number AND j.state IN ('running', 'frozen')
        WHERE j.node = :node AND j.started < :now - :quick
        UNION
        SELECT number
        FROM attempt
        WHERE node = :node AND ended > :now - 2 * :quick AND cause NOT IN ('refused', 'broken')
        """,
        {"node": row.node, "now": tx.now, "quick": QUICK_REJECTION},
    ).fetchall()
    return any(get_checkout(_read_spec(tx, number)).root == root for (number,) in numbers)


def _is_kept_shell(tx: QueueTransaction, row: JobRow) -> bool:
    """Whether the job is a shell with `--keep` that has started. A new one would hold its GPU for nobody."""
    return row.started is not None and get_keep(_read_spec(tx, row.number)) > 0


def _read_spec(tx: QueueTransaction, number: int) -> Spec:
    (body,) = tx.cursor.execute("SELECT body FROM spec WHERE number = ?", (number,)).fetchone()
    return decode_spec(body)


def _count_rejections(tx: QueueTransaction, row: JobRow) -> int:
    """Count consecutive quick rejections, including this one, for the backoff."""
    # Twelve rows are enough, because `retry_delay` reaches its maximum with fewer.
    attempts = tx.cursor.execute(
        """
        SELECT cause, ended - placed
        FROM attempt
        WHERE number = ? AND element = ?
        ORDER BY attempt DESC
        LIMIT 12
        """,
        (row.number, row.element),
    )
    count = 0
    for cause, seconds in attempts:
        if cause not in REJECTED or seconds >= QUICK_REJECTION:
            break
        count += 1
    return count


def record_loss(
    tx: QueueTransaction, row: JobRow, reason: str, *, may_return: bool = True, may_still_run: bool = False
) -> None:
    """Close a lost attempt, and queue its job again unless that was cancelled or was lost too often.

    With `may_return`, the attempt can become current again if its node reports it later. This never holds for a job on
    several nodes. With `may_still_run`, it is marked as abandoned, so that a later cancel goes to its node too.
    """
    reason = clean(reason, _MAX_REASON_LENGTH)
    can_become_current = may_return and not row.peers
    close_attempt(tx, row, cause=None, reason=reason, bad=False, lost=can_become_current, is_abandoned=may_still_run)

    losses = row.losses + 1
    if row.continued:
        _record_successor(tx, row._replace(losses=losses), reason)
    elif row.request == "cancel":
        has_several_nodes = bool(row.peers)
        why = join_reasons("cancelled", reason) if has_several_nodes else "cancelled"
        finish_job(tx, row, JobState.CANCELLED, why)
    elif _is_kept_shell(tx, row):
        finish_job(tx, row, JobState.LOST, reason)
    elif losses >= MAX_LOSSES:
        finish_job(tx, row, JobState.LOST, f"given up after {losses} attempts: {reason}")
    else:
        delay = retry_delay(losses) if losses > 1 else 0.0  # after its first loss, a job may start again at once
        _requeue(tx, row._replace(losses=losses), delay, reason)


def mark_lost(tx: QueueTransaction, keys: Sequence[AttemptKey], reason: str, may_still_run: bool) -> list[JobId]:
    """Mark attempts as lost, and return their jobs. Attempts that are no longer current are skipped.

    A next attempt that the node has put into its backlog does not count. `may_still_run` is as for `record_loss`.
    """
    lost = []
    for key in keys:
        row = load_row(tx, key.id) if key.queue == tx.queue else None
        if row and row.attempt == key.attempt and row.state in ACTIVE:
            record_loss(tx, row._replace(continued=False), reason, may_still_run=may_still_run)
            lost.append(key.id)
    return lost


def abandon(tx: QueueTransaction, keys: Sequence[AttemptKey], reason: str) -> None:
    """Cancel the jobs of these attempts without a confirmation from their engine.

    Skip attempts that are not current.
    """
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
    get_spec: Callable[[int], Spec],
) -> dict[AttemptKey, JobState]:
    """Complete ended attempts after their outputs were fetched, and return the new states of their jobs.

    Attempts that are no longer current are skipped. The arguments are:

        done            each attempt's key, its local output directory, whether the fetch succeeded, and a message
        kept            the files that remain on nodes
        final           the attempts whose failure a retry would not fix
        verifications   for verified jobs, what the attempt's result means
        get_spec        returns the specification for a submission's number
    """
    kept = kept or {}
    states = {}
    for key, directory, is_fetched, message in done:
        row = load_row(tx, key.id) if key.queue == tx.queue else None
        if row is None or row.attempt != key.attempt or row.state not in ACTIVE or row.ended is None:
            continue

        note = clean(message, _MAX_REASON_LENGTH)
        if not note and not is_fetched:
            note = "cannot fetch the outputs"
        reason = join_reasons(_explain_end(row), note)
        has_failed = not (is_success(row.exit, row.cause) and is_fetched)
        tx.cursor.execute(
            """
            UPDATE attempt
            SET fetched = ?, why = ?, bad = ?, kept = ?
            WHERE number = ? AND element = ? AND attempt = ?
            """,
            (to_utf8(directory), reason, has_failed, encode_files(kept.get(key)), row.number, row.element, row.attempt),
        )

        verification = verifications.get(key)
        if row.cause is Cause.EVICTED:
            # The attempt had to give way to the node's owner. That is no failure, so the job gets no exit status.
            states[key] = record_rejection(tx, row._replace(exit=None), row.cause, reason, occupied=False)
        elif verification and not has_failed:
            states[key] = _apply_verification(tx, row, key, verification)
        else:
            # A cancelled job just says "cancelled". But with survivors, `reason` warns of them, and so it must stay.
            if row.cause is Cause.CANCELLED and not row.has_survivors:
                reason = join_reasons("cancelled", note)
            retries = _count_allowed_retries(row, get_spec(row.number), is_final=key in final)
            states[key] = _finish_or_retry(tx, row._replace(retries=retries), has_failed, reason)
    return states


def _count_allowed_retries(row: JobRow, spec: Spec, *, is_final: bool) -> int:
    """Return how often the job may fail and still run again. `is_final` means that a retry would not help."""
    retries = 0 if is_final else row.retries
    if spec.verify:
        retries += spec.verify.quorum - 1  # one node alone must not be able to fail a verified job
    return retries


def _apply_verification(
    tx: QueueTransaction, row: JobRow, key: AttemptKey, verification: VerificationResult
) -> JobState:
    """End a verified job after a successful attempt, or queue it for another run. Return its new state.

    The verdict UNDECIDED means that too few results have agreed, and PENDING that another run is needed. Any other
    verdict accepts the result.
    """
    record_verification(tx, key, verification)
    nodes.record_success(tx, row.node)  # this resets the count of its failures

    if verification.verdict is ResultVerdict.UNDECIDED:
        return finish_job(tx, row, JobState.FAILED, clean(verification.note, _MAX_REASON_LENGTH))
    if verification.verdict is not ResultVerdict.PENDING:
        return finish_job(tx, row, JobState.SUCCEEDED, reason="")
    if row.request == "cancel":
        return finish_job(tx, row, JobState.CANCELLED, "cancelled")
    return _requeue(tx, row._replace(exit=None), delay=0.0, reason=clean(verification.note, _MAX_REASON_LENGTH))


def _finish_or_retry(tx: QueueTransaction, row: JobRow, has_failed: bool, reason: str) -> JobState:
    """End the job of a published attempt, or queue it for a retry. Return its new state.

    `has_failed` is true if the command has failed, or if its outputs could not be fetched.
    """
    if not has_failed:
        nodes.record_success(tx, row.node)
        return finish_job(tx, row, JobState.SUCCEEDED, reason="")
    # After a continued attempt, the next one may already run. The request to cancel then stays for that one.
    if row.cause is Cause.CANCELLED or (row.request == "cancel" and not row.continued):
        return finish_job(tx, row, JobState.CANCELLED, reason)

    if _may_blame_node(row):
        nodes.record_failure(tx, row.node, row.number, row.cause, reason)

    failures = row.failures + 1
    if row.continued:
        return _record_successor(tx, row._replace(failures=failures), reason)
    if failures > row.retries or row.has_survivors:  # a retry would run beside the surviving processes
        return finish_job(tx, row, JobState.FAILED, reason)
    return _requeue(tx, row._replace(failures=failures), retry_delay(failures), reason)


def _may_blame_node(row: JobRow) -> bool:
    """Whether a failed attempt can count toward the quarantine of its node, which keeps jobs away from it."""
    if is_success(row.exit, row.cause):
        return False  # only the fetch has failed
    if row.exit == nodes.EX_DATAERR:
        return False  # the job says that its input is invalid
    if row.self_placed:
        # A scheduler checks its own nodes. Also, a job gets its list of excluded nodes when it is sent to the
        # scheduler, so a job that waits there would still avoid the node after the quarantine has ended.
        return False
    return not row.peers  # a job on several nodes may have failed on any of them


def _explain_end(row: JobRow) -> str:
    """Return why an ended attempt has failed, or its warning of surviving processes. Return "" for a plain success."""
    if row.has_survivors:
        return row.why
    if is_success(row.exit, row.cause):
        return ""
    if row.why:
        return row.why
    if row.cause in REASONS:
        return REASONS[row.cause]
    return describe_exit(row.exit)


def describe_exit(status: int | None) -> str:
    if status is None:
        return "unknown exit status"
    signal = status - _SIGNAL_OFFSET
    if 0 < signal <= _SIGNALS:  # the command may also have exited with this status, as a shell does after Ctrl-C
        return f"exit status {status}, as after signal {signal}"
    return f"exit status {status}"


def join_reasons(*reasons: str) -> str:
    return "; ".join(reason for reason in reasons if reason)


def encode_files(kept: UnfetchedFiles | None) -> str:
    """Return the stored form of the files that remain on a node, or "" if there are none."""
    return json.dumps([kept.names, kept.files, kept.bytes]) if kept and kept.files else ""


def decode_files(text: str) -> UnfetchedFiles | None:
    """Reverse `encode_files`."""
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
    """Store that the job's current attempt has ended, and why. The caller updates the job itself.

    With `bad`, the job avoids this node. With `lost`, the attempt may become current again if its node reports it. With
    `is_abandoned`, it may still run there. An end time that is already stored is kept, and so is the stored cause if
    `cause` is None.
    """
    tx.record_duration(tx.now - row.placed)
    ended = max(tx.now, row.placed)  # the clock may have been set back
    attempt = (row.number, row.element, row.attempt)
    tx.cursor.execute(
        """
        UPDATE attempt
        SET node = ?, ended = coalesce(ended, ?), cause = coalesce(?, cause), why = ?, bad = ?, lost = ?,
            is_abandoned = ?, has_survivors = ?
        WHERE number = ? AND element = ? AND attempt = ?
        """,
        (row.node, ended, cause, reason, bad, lost, is_abandoned, has_survivors, *attempt),
    )


def finish_job(tx: QueueTransaction, row: JobRow, state: JobState, reason: str) -> JobState:
    """Give a job a final `state`, and return that state. Its current attempt ends too, if it has not ended yet."""
    ended = row.ended if row.ended is not None else tx.now
    if row.ended is None:
        tx.record_duration(ended - row.placed)
        tx.cursor.execute(
            """
            UPDATE attempt
            SET ended = coalesce(ended, ?)
            WHERE number = ? AND element = ? AND attempt = ?
            """,
            (max(ended, row.placed), row.number, row.element, row.attempt),
        )

    tx.cursor.execute(
        """
        UPDATE job
        SET state = ?, node = ?, exit = ?, why = ?, ended = ?, wish = ''
        WHERE number = ? AND element = ?
        """,
        (state, row.node, row.exit, reason, ended, row.number, row.element),
    )
    if state is JobState.CANCELLED:
        flag_unconfirmed(tx, "number = ? AND element = ?", (row.number, row.element))
    tx.count_change(row.number, row.state, state)
    tx.record_end(row.number, ended)
    return state


def flag_unconfirmed(tx: QueueTransaction, where: str, values: Sequence[int]) -> None:
    """Add a warning to the reasons of cancelled jobs that have an abandoned attempt, which may still run.

    `where` is an SQL condition that selects the jobs, and `values` are its parameters. `UNCONFIRMED` replaces the word
    "cancelled" at the beginning of each reason.
    """
    tx.cursor.execute(
        f"""
        UPDATE job
        SET why = ? || substr(why, length('cancelled') + 1)
        WHERE {where}
          AND state = 'cancelled'
          AND (why = 'cancelled' OR why LIKE 'cancelled;%')
          AND element IN (SELECT element FROM attempt WHERE {where} AND {IS_ABANDONED})
        """,
        (UNCONFIRMED, *values, *values),
    )


def _requeue(tx: QueueTransaction, row: JobRow, delay: float, reason: str) -> JobState:
    """Queue a job again, to start after `delay` seconds, or hold it if the user has asked for that. Return its state.

    The node, the exit status and the counts of failures and losses are stored as `row` has them.
    """
    state = JobState.HELD if row.request == "hold" else JobState.QUEUED
    not_before = tx.now + delay
    tx.cursor.execute(
        """
        UPDATE job
        SET state = ?, node = ?, exit = ?, why = ?, not_before = ?, failures = ?, losses = ?, wish = ''
        WHERE number = ? AND element = ?
        """,
        (state, row.node, row.exit, reason, not_before, row.failures, row.losses, row.number, row.element),
    )
    tx.count_change(row.number, row.state, state)
    if state is JobState.QUEUED:
        tx.requeued.append((not_before, row.number, row.element))
    return state


def load_requests(
    tx: QueueTransaction, keys: Sequence[AttemptKey], get_spec: Callable[[int], Spec]
) -> list[StartRequest]:
    """Rebuild the start requests of placed attempts. Those that are no longer current are skipped.

    The request of a self-placed attempt names no node, even if its scheduler has chosen one.
    """
    requests = []
    for key in keys:
        row = tx.cursor.execute(
            """
            SELECT j.state, j.item, CASE WHEN a.self_placed THEN '' ELSE a.node END, a.level, a.gpus, a.engine, a.peers,
                a.version
            FROM job j
            JOIN attempt a USING (number, element, attempt)
            WHERE number = ? AND element = ? AND attempt = ?
            """,
            (key.id.number, element_of(key.id), key.attempt),
        ).fetchone()
        if not row or key.queue != tx.queue:
            continue
        state, item, node, level, gpus, engine, peers, version = row
        if state not in ACTIVE:
            continue

        request = StartRequest(
            key=key,
            spec=apply_version(tx.cursor, key.id.number, version, get_spec(key.id.number)),
            item=decode_item(item),
            node=node,
            level=SandboxLevel(level),
            gpus=tuple(map(int, gpus.split())),  # stored as `0 2`
            engine=engine,
            peers=decode_peers(key.id, peers),
        )
        requests.append(request)
    return requests
