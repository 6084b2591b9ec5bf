"""Start attempts on nodes, and send them cancel, hold and release requests.

An *attempt* is one run of a job; on several nodes, it has one *rank* on each. An *offer* says what a node has free. A
*snapshot* is a fixed copy of a submission's inputs.

An attempt is committed to the queue before its start request is sent. None is sent before the submission has a
snapshot, so that all of its jobs get the same files.

A *placement* is the planner's choice of a node for a job. It is *committed* when the queue has stored an attempt for
it. A *reservation* keeps the queues of other users from taking resources that a waiting job needs. A *self-placing*
engine is a scheduler, such as Slurm, that chooses the nodes itself. A *backlog* has the jobs that were handed over to a
node in advance, and wait there.
"""

from __future__ import annotations

import asyncio
import contextlib
import time
from collections import defaultdict
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from dataclasses import replace

from ...errors import EngineError, GridtuiError, InputError, OutputError, SshError
from ...model import clean
from ..engines.ssh import SshEngine
from ..model import (
    AttemptKey,
    AttemptReport,
    Cause,
    JobId,
    JobLimits,
    Phase,
    Placement,
    ReadyJobs,
    Spec,
    uses_workspace,
)
from ..placement import explain_wait, limit_obstacle
from ..placement.explanations import awaits_first_check
from ..placement.rules import is_too_small
from ..secrets import describe_wait
from ..staging import snapshots
from .context import DispatchContext, TrackedAttempt, loop_time
from .place import PlaceStep, WaitReason

RESERVE_INTERVAL = 2.0
"""Seconds between renewals of reservations, which expire on the node after 10 s."""
CHECK_PATIENCE = 4.0
"""Seconds that a job waits for the first check of nodes that may suit it better."""
SNAPSHOT_RETRY = 10.0
"""Seconds before a failed snapshot is retried. Until then, all elements get the same error."""


class StartStep:
    """Plans placements, commits them in batches and sends their start requests."""

    def __init__(self, context: DispatchContext, place_step: PlaceStep, reachable: Collection[str]) -> None:
        """`reachable` is kept up to date by the poller."""
        self._context = context
        self._place_step = place_step
        self._reachable = reachable
        self._queue = context.queue
        self._engine = context.engine
        self._tracker = context.tracker
        engine = context.engine.unguarded  # without the wrapper that translates its errors
        self._ssh = engine if isinstance(engine, SshEngine) else None
        self._planned: list[Placement] = []
        self._users: Mapping[int, str] = {}
        """The user of each submission in the plan, by the submission's number."""
        self._inputs: dict[int, Mapping[str, int] | None] = {}
        """Input sizes by submission and digest; None while they are being read."""
        self.sender = StartSender(context)
        self._reserved_at = 0.0
        """When the reservations were last renewed."""
        self._first_seen: dict[int, float] = {}
        """Since when each submission that waits for node checks has been ready."""
        self._reported_limits: set[JobLimits] = set()
        self.start_stored: Callable[[Placement], Placement | None] = lambda placement: placement
        """Uses a placement for a job in a backlog and returns None, or else returns the placement to commit, if any.

        That placement may be for another job of the same submission. The default is for an engine without backlogs.
        """
        self.has_considered_all = False
        """Whether the last plan has left out no submission for lack of information."""
        self.is_leaving = False
        """Whether the dispatcher will stop soon. It then avoids nodes whose jobs end with the connection."""

    @property
    def has_plan(self) -> bool:
        """Whether some placements are not committed yet."""
        return bool(self._planned)

    def explain(self, ready: Sequence[ReadyJobs]) -> Iterator[tuple[int, WaitReason]]:
        """Yield each submission's number, and why it is waiting. Raises StateError."""
        now = time.time()
        place_step = self._place_step
        offers = place_step.offers(self._context.fleet.nodes, self._queue.node_restrictions(), now)
        for submission in ready:
            is_reading = submission.number in self._inputs and self._inputs[submission.number] is None
            if self._lacks_secret(submission):
                reason = describe_wait(submission.number, submission.spec)
            elif is_reading:
                reason = "inputs are being read"
            else:
                reason = limit_obstacle(submission, place_step.licences())
            select_nodes = place_step.match()  # turns a selection, such as `@gpu`, into the names of nodes
            if not reason:  # no limit blocks it, so the nodes are the reason
                reason = explain_wait(submission, offers, select_nodes, now)

            reserved_node = place_step.reserved_nodes.get(submission.number)
            if reserved_node:
                reason = f"resources reserved on {reserved_node}; {reason}"
            # A brief reason will soon change, so it is refreshed more often.
            is_brief = is_reading or awaits_first_check(submission.spec, offers, select_nodes)
            yield submission.number, WaitReason(reason, is_brief)

    def list_preferred_nodes(self, ready: Sequence[ReadyJobs]) -> set[str]:
        """Return the nodes that have the newest workspaces of the waiting projects, as far as that is known."""
        if self._ssh is None:
            return set()
        projects = [submission.spec for submission in ready if submission.number in self._first_seen]
        return {name for spec in projects for name in self._ssh.workspaces.find_preferred(spec)}

    def _lacks_secret(self, submission: ReadyJobs) -> bool:
        """Whether the jobs need secret variables whose values this process does not have. They are never stored."""
        return self._ssh is not None and self._ssh.secrets.lacks(submission.number, submission.spec)

    def plan(self, ready: Sequence[ReadyJobs]) -> None:
        """Plan new placements once the previous plan is used up, and renew the reservations. Raises StateError.

        Submissions are left out while their secrets, the sizes of their inputs or the checks of their nodes are
        missing.
        """
        if self._planned:
            return
        now = time.time()
        ready = [submission for submission in ready if not self._lacks_secret(submission)]
        plannable = self._with_known_inputs(ready)
        plannable = self._with_known_nodes(plannable, now)
        self.has_considered_all = len(plannable) == len(ready)
        if plannable:
            nodes = self._reachable
            if self.is_leaving:
                nodes = [name for name in nodes if self._keeps_jobs_running(name)]
            inputs = {number: sizes for number, sizes in self._inputs.items() if sizes}
            self._planned = list(self._place_step.plan(plannable, nodes, self._queue.node_restrictions(), inputs, now))
            if self._planned:
                self._users = {submission.number: submission.user for submission in ready}
        self._renew_reservations(plannable, now)

    def _renew_reservations(self, plannable: Sequence[ReadyJobs], now: float) -> None:
        """Reserve resources for the jobs that the plan could not place, at most once per `RESERVE_INTERVAL`."""
        clock = loop_time()
        if clock - self._reserved_at >= RESERVE_INTERVAL:
            self._reserved_at = clock
            for node, reservation in self._place_step.reserve_ahead(plannable, self._planned, now).items():
                self._context.spawn(self._engine.reserve(node, reservation))

    def _keeps_jobs_running(self, node: str) -> bool:
        """Whether a node is known to keep its jobs running after the dispatcher disconnects."""
        capabilities = self._engine.capabilities(node)
        return capabilities is not None and not capabilities.fleeting  # `fleeting` is the reason why they would end

    def place(self, limit: int) -> None:
        """Commit up to `limit` placements of the plan, and then send them. Raises StateError.

        Those that the queue rejects are planned again in the next round.
        """
        if not self._planned:
            return
        now = time.time()
        batch = self._planned[:limit]
        rest = self._planned[limit:]
        self._planned = []  # after an error, everything is planned again
        placements = self._choose_to_commit(batch, now)

        by_node: dict[str, list[TrackedAttempt]] = defaultdict(list)
        start_requests = self._queue.dispatch.place(list(placements.values()), now, self._engine.name)  # the commit
        for request in start_requests:
            user = self._users[request.key.id.number]
            attempt = self._tracker.add(request, user, now=loop_time(), placed=now)
            by_node[attempt.node].append(attempt)
            if request.spec.needs.memory:
                self._warn_if_unlimited(request.node, placements[request.key.id].limits)
        for attempts in by_node.values():
            self.send(attempts)

        if rest:
            self._planned = rest
            self._context.inbox.has_work.set()  # asks for another round, which places the rest

    def _choose_to_commit(self, planned: Sequence[Placement], now: float) -> dict[JobId, Placement]:
        """Return the placements that need a new attempt, by job. Jobs in backlogs are started here instead.

        A placement is dropped if one of its nodes has been closed since planning, for example by a drain.
        """
        restrictions = self._queue.node_restrictions()
        closed = {node for node, restriction in restrictions.items() if restriction.closed(now)}
        placements = {}
        for placement in planned:
            ranks = (placement, *placement.peers)  # only a job on several nodes has peers
            if any(rank.node in closed for rank in ranks):
                continue
            to_commit = self.start_stored(placement)
            if to_commit:
                placements[to_commit.id] = to_commit
        return placements

    def _warn_if_unlimited(self, node: str, limits: JobLimits | None) -> None:
        """Warn that a node cannot enforce a job's memory limit, once for all nodes with the same `limits`."""
        if limits and "memory" not in limits.enforced and limits not in self._reported_limits:
            self._reported_limits.add(limits)
            why = limits.why or "no cgroup"
            text = f"memory is only measured, so a job can exceed its limit for some seconds: {why}"
            self._context.on_warning(node, text)

    def _with_known_nodes(self, ready: Sequence[ReadyJobs], now: float) -> Sequence[ReadyJobs]:
        """Return the submissions that need not wait for the first check of further nodes.

        A job on several nodes waits briefly until all are checked, because the first to answer need not be close to
        each other. Likewise, a project waits for the node with its newest workspace.
        """
        # Note the time for each new submission of these two kinds, and forget those that are no longer ready.
        self._first_seen = {
            submission.number: self._first_seen.get(submission.number, loop_time())
            for submission in ready
            if submission.spec.nodes > 1 or uses_workspace(submission.spec)
        }
        # The numbers of the submissions that may still wait.
        patient = {number for number, since in self._first_seen.items() if loop_time() - since < CHECK_PATIENCE}
        if not patient:
            return ready
        offers = self._place_step.offers(self._context.fleet.nodes, restrictions={}, now=now)
        unchecked = [offer for offer in offers if offer.is_pending]
        if not unchecked:
            return ready

        def should_wait(submission: ReadyJobs) -> bool:
            if submission.number not in patient:
                return False
            spec = submission.spec
            select_nodes = self._place_step.match()
            names = select_nodes(spec.where)
            if spec.nodes == 1 and self._ssh:
                # A project on one node: wait only for the preferred nodes, which have its files already.
                names = [name for name in self._ssh.workspaces.find_preferred(spec) if name in names]
            return any(offer.node in names and not is_too_small(spec.needs, offer) for offer in unchecked)

        return [submission for submission in ready if not should_wait(submission)]

    def _with_known_inputs(self, ready: Sequence[ReadyJobs]) -> Sequence[ReadyJobs]:
        """Return the submissions whose inputs are known, and start reading the inputs of the others."""
        for number in self._inputs.keys() - {submission.number for submission in ready}:
            del self._inputs[number]
        for submission in ready:
            if submission.spec.inputs and submission.number not in self._inputs:
                self._inputs[submission.number] = None
                self._context.spawn(self._read_inputs(submission))
        return [
            submission
            for submission in ready
            if not submission.spec.inputs or self._inputs[submission.number] is not None
        ]

    async def _read_inputs(self, submission: ReadyJobs) -> None:
        """Find the sizes of a submission's inputs, and start a round to plan it."""
        sizes: Mapping[str, int] = {}
        with contextlib.suppress(GridtuiError):  # reported when a job starts
            spec = await self.sender.ensure_snapshot(submission.number, submission.spec)
            sizes = await self._engine.inputs(spec)
        if submission.number in self._inputs:
            self._inputs[submission.number] = sizes
            self._context.inbox.has_work.set()

    def send(self, attempts: Sequence[TrackedAttempt]) -> None:
        """Send the start requests of attempts on one node.

        An attempt that may need files, or that has ranks, is sent alone, so that it delays only its own job. The others
        go as one batch.
        """
        batch = []
        for attempt in attempts:
            spec = attempt.request.spec
            may_need_files = spec.inputs or spec.project or spec.checkpoints
            if may_need_files or attempt.group:  # `group` has the ranks
                self.sender.send([attempt])
            else:
                batch.append(attempt)
        if batch:
            self.sender.send(batch)


class StartSender:
    """Sends start requests with their submission's input snapshot, and puts the replies in the inbox."""

    def __init__(self, context: DispatchContext) -> None:
        self._context = context
        self._queue = context.queue
        self._engine = context.engine
        self._snapshot_lock = asyncio.Lock()
        self._snapshot_errors: dict[int, tuple[float, GridtuiError]] = {}
        """The time and error of each submission's last failed snapshot."""

    async def ensure_snapshot(self, number: int, spec: Spec) -> Spec:
        """Return the specification of submission `number` with its input snapshot, taking one if necessary.

        Raises InputError or StateError.
        """
        if not spec.inputs or spec.late_inputs or spec.snapshot:  # late inputs are read anew for each job
            return spec
        async with self._snapshot_lock:
            self._raise_recent_error(number)
            # Another job of this submission may have taken the snapshot by now, so read the specification again.
            # `retry_locked` tries again while another process has locked the queue's file.
            spec = await self._context.retry_locked(lambda: self._queue.spec(number))
            if spec.snapshot:
                return spec
            try:
                return await self._take_snapshot(number, spec)
            except GridtuiError as error:
                self._snapshot_errors[number] = loop_time(), error
                raise

    def _raise_recent_error(self, number: int) -> None:
        """Forget old errors. If the submission's snapshot has failed recently, raise that error again."""
        for failed_number, (failed_at, _) in list(self._snapshot_errors.items()):
            if loop_time() - failed_at >= SNAPSHOT_RETRY:
                del self._snapshot_errors[failed_number]
        if number in self._snapshot_errors:
            _, error = self._snapshot_errors[number]
            raise error

    async def _take_snapshot(self, number: int, spec: Spec) -> Spec:
        """Take a snapshot of a submission's inputs, store it in the queue, and return the new specification."""
        source = snapshots.find_source(spec)  # which local files to copy
        async with snapshots.take_snapshots([source]) as snapshot_by_source:
            snapshot = snapshot_by_source[source]
            commit, is_dirty = await asyncio.to_thread(snapshots.find_commit, spec.project)
            specs = self._queue.specs
            return await self._context.retry_locked(lambda: specs.pin_snapshot(number, snapshot, commit, is_dirty))

    def send(self, attempts: Sequence[TrackedAttempt]) -> asyncio.Task[None]:
        """Start attempts with one call of the engine, in the background, and return that task.

        Each rank gets the task, and the keys of all attempts that share it. If the attempts have inputs, they must
        belong to one submission.
        """
        task = self._context.spawn(self._send(attempts))
        keys = tuple(attempt.key for attempt in attempts)
        for attempt in attempts:
            for rank in attempt.ranks:
                rank.send_task = task
                rank.batch = keys
                rank.start_error = ""
        return task

    async def _send(self, attempts: Sequence[TrackedAttempt]) -> None:
        """Send the requests, once their snapshot exists and the queue's copies on nodes have the attempts.

        The replies go to the inbox. Each attempt's `start_error` becomes the reason why the call has failed, or "".
        """
        requests = [attempt.request for attempt in attempts]
        first = requests[0]
        try:
            if first.spec.inputs:
                spec = await self.ensure_snapshot(first.key.id.number, first.spec)
                requests = [replace(request, spec=spec) for request in requests]
        except GridtuiError as error:
            self._end_unsent(attempts, error)
            return

        await self._context.replicate()
        asked_at = loop_time()
        try:
            replies = await self._engine.start(requests)
            self._context.add_replies(replies, asked_at)
            # A scheduler reports an outage not as an exception, but as the last error of the node "".
            problem = self._engine.last_error("") if self._engine.self_placing else ""
        except SshError as error:
            # For a node, a `start_error` would end the attempt as refused. Without one, the request can be sent again.
            # For a scheduler, it only tells the user why the job waits.
            problem = str(error) if self._engine.self_placing else ""
        except (EngineError, OutputError) as error:
            problem = str(error)
        for attempt in attempts:
            attempt.start_error = problem

    def _end_unsent(self, attempts: Sequence[TrackedAttempt], error: GridtuiError) -> None:
        """Report that attempts have ended because their snapshot has failed. An InputError is the job's own failure."""
        cause = Cause.EXIT if isinstance(error, InputError) else Cause.REFUSED
        why = clean(str(error))
        for attempt in attempts:
            self._context.inbox.add_reports(
                AttemptReport(rank.key, Phase.ENDED, rank.node, cause=cause, why=why) for rank in attempt.ranks
            )


RESEND_AFTER = 30.0
"""Seconds before a request that had no effect is sent again."""


class RequestStep:
    """Sends cancel, hold and release requests to nodes until they take effect."""

    def __init__(self, context: DispatchContext) -> None:
        self._context = context
        self._queue = context.queue
        self._engine = context.engine
        self._tracker = context.tracker

    def send(self, now: float) -> None:
        """Send the requests that are new or have had no effect. `now` is event loop time. Raises StateError."""
        self._send_cancels(now)
        self._send_holds(now)

    def _send_cancels(self, now: float) -> None:
        """Tell the nodes to stop the cancelled attempts. An *interrupt* is a cancel that asks for SIGINT."""
        # By node and kind of request. `address` gives the node "" if one call to a scheduler covers all nodes.
        to_terminate: dict[tuple[str, bool], list[AttemptKey]] = defaultdict(list)
        cancelled = self._queue.requests.list_cancels()
        interrupted = set(self._queue.requests.list_interrupts()) if cancelled else set()
        for attempt in self._tracker.get_all(cancelled):
            is_interrupt = attempt.key in interrupted
            was_just_sent = attempt.cancel_sent_at is not None and now - attempt.cancel_sent_at < RESEND_AFTER
            if was_just_sent and attempt.is_interrupted == is_interrupt:
                continue  # the same kind of request is not repeated so soon
            attempt.cancel_sent_at = now
            attempt.is_interrupted = is_interrupt
            if attempt.ended:
                continue  # nothing is left to stop, but the fetch of its outputs reads `cancel_sent_at`
            # Abort the transfer of its inputs, unless that task also starts other attempts or calls a scheduler.
            is_sent_alone = len(attempt.batch) == 1
            if attempt.send_task and is_sent_alone and not self._engine.self_placing:
                attempt.send_task.cancel()
            for rank in attempt.ranks:
                to_terminate[self._engine.address(rank.node), is_interrupt].append(rank.key)

        for (node, is_interrupt), keys in to_terminate.items():
            self._context.spawn(self._terminate(node, keys, is_interrupt))

    def _send_holds(self, now: float) -> None:
        """Tell the nodes to freeze the attempts of held jobs, and to resume the others.

        A node also freezes attempts by itself, while its owner is using it. Such attempts get a request to resume too,
        because only the node reliably knows why it has frozen them.
        """
        # By node, and by whether to freeze (True) or to resume.
        to_send: dict[tuple[str, bool], list[AttemptKey]] = defaultdict(list)
        held = set(self._queue.requests.list_holds())
        for attempt in self._tracker:
            if not attempt.started or attempt.ended or attempt.handed_over:  # `handed_over`: it is in a backlog
                continue
            hold = attempt.key.of_rank(0) in held  # the queue knows only rank 0
            is_new_request = attempt.hold_requested != hold
            was_just_sent = attempt.hold_sent_at is not None and now - attempt.hold_sent_at < RESEND_AFTER
            was_ignored = attempt.frozen != hold and not was_just_sent
            if is_new_request or was_ignored:
                attempt.hold_requested = hold
                attempt.hold_sent_at = now
                to_send[attempt.node, hold].append(attempt.key)

        for (node, hold), keys in to_send.items():
            self._context.spawn(self._freeze(node, keys, hold))

    async def _freeze(self, node: str, keys: Sequence[AttemptKey], frozen: bool) -> None:
        """Freeze attempts, or resume them if `frozen` is false. A refusal is shown as a note on their jobs."""
        try:
            await self._engine.freeze(node, keys, frozen)
        except EngineError as error:
            await self._context.show_note(keys, describe_refusal(frozen, error))

    async def _terminate(self, node: str, keys: Sequence[AttemptKey], is_interrupt: bool) -> None:
        """Stop attempts on one node.

        Start requests that are still being sent are awaited first: a termination that overtakes its start would be
        lost.
        """
        attempts = self._tracker.get_all(keys)
        sending = {attempt.send_task for attempt in attempts if attempt.send_task and attempt.in_flight}
        if sending:
            await asyncio.wait(sending)
        stop = self._engine.interrupt if is_interrupt else self._engine.terminate
        await stop(node, keys, grace=self._context.settings.grace)


def describe_refusal(hold: bool, error: EngineError) -> str:
    action = "hold" if hold else "release"
    return f"cannot {action} the job: {error}"
