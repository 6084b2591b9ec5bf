"""Start attempts on nodes, and send them cancel, hold and release requests.

An attempt is committed to the queue before its start request is sent. None is sent before the submission has a snapshot of its inputs, so
that all of its jobs get the same files.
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
from ..model import AttemptKey, AttemptReport, Cause, JobLimits, Phase, Placement, ReadyJobs, Spec, uses_workspace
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
"""Seconds."""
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
        engine = context.engine.unguarded
        self._ssh = engine if isinstance(engine, SshEngine) else None
        self._planned: list[Placement] = []
        self._users: Mapping[int, str] = {}
        """By submission number."""
        self._inputs: dict[int, Mapping[str, int] | None] = {}
        """Input sizes by submission and digest; None while they are being read."""
        self.sender = StartSender(context)
        self._reserved_at = 0.0
        self._first_seen: dict[int, float] = {}
        self._reported_limits: set[JobLimits] = set()
        self.start_stored: Callable[[Placement], Placement | None] = lambda placement: placement
        """Starts a job from a backlog, or returns the placement of one that waits here."""
        self.has_considered_all = False
        """Whether the last plan has left out no submission for lack of information."""
        self.is_leaving = False
        """Avoid nodes whose jobs end with the connection."""

    @property
    def has_plan(self) -> bool:
        """Whether some placements are not committed yet."""
        return bool(self._planned)

    def explain(self, ready: Sequence[ReadyJobs]) -> Iterator[tuple[int, WaitReason]]:
        """Yield why each submission is waiting. Raises StateError."""
        now = time.time()
        place_step = self._place_step
        offers = place_step.offers(self._context.fleet.nodes, self._queue.node_restrictions(), now)
        for submission in ready:
            reading = self._inputs.get(submission.number, {}) is None
            reason = "inputs are being read" if reading else limit_obstacle(submission, place_step.licences())
            if self._lacks_secret(submission):
                reason = describe_wait(submission.number, submission.spec)
            reason = reason or explain_wait(submission, offers, place_step.match(), now)
            node = place_step.reserved_nodes.get(submission.number)
            if node:
                reason = f"resources reserved on {node}; {reason}"
            is_brief = reading or awaits_first_check(submission.spec, offers, place_step.match())
            yield submission.number, WaitReason(reason, is_brief)

    def _lacks_secret(self, submission: ReadyJobs) -> bool:
        return self._ssh is not None and self._ssh.secrets.lacks(submission.number, submission.spec)

    def plan(self, ready: Sequence[ReadyJobs]) -> None:
        """Plan new placements once the previous plan is used up. Raises StateError."""
        if self._planned:
            return
        now = time.time()
        ready = [submission for submission in ready if not self._lacks_secret(submission)]
        known = self._with_known_nodes(self._with_known_inputs(ready), now)
        self.has_considered_all = len(known) == len(ready)
        if known:
            nodes = self._reachable
            if self.is_leaving:
                nodes = [
                    name for name in nodes if (offered := self._engine.capabilities(name)) and not offered.fleeting
                ]
            inputs = {number: sizes for number, sizes in self._inputs.items() if sizes}
            self._planned = list(self._place_step.plan(known, nodes, self._queue.node_restrictions(), inputs, now))
        if self._planned:
            self._users = {submission.number: submission.user for submission in ready}
        clock = loop_time()
        if clock - self._reserved_at >= RESERVE_INTERVAL:
            self._reserved_at = clock
            for node, ahead in self._place_step.reserve_ahead(known, self._planned, now).items():
                self._context.spawn(self._engine.reserve(node, ahead))

    def place(self, limit: int) -> None:
        """Commit and send up to `limit` placements. Rejected ones are planned again in the next round. Raises StateError."""
        if not self._planned:
            return
        now = time.time()
        planned = self._planned
        self._planned = []
        restrictions = self._queue.node_restrictions()
        closed = {
            node for node, restriction in restrictions.items() if restriction.closed(now)
        }  # may be drained since planning
        by_node: dict[str, list[TrackedAttempt]] = defaultdict(list)
        placements = {
            placement.id: placement
            for chosen in planned[:limit]
            if closed.isdisjoint(rank.node for rank in (chosen, *chosen.peers))
            and (placement := self.start_stored(chosen))
        }
        for request in self._queue.dispatch.place(list(placements.values()), now, self._engine.name):
            attempt = self._tracker.add(request, self._users[request.key.id.number], loop_time(), now)
            by_node[attempt.node].append(attempt)
            if request.spec.needs.memory:
                self._warn_if_unlimited(request.node, placements[request.key.id].limits)
        for attempts in by_node.values():
            self.send(attempts)
        if planned[limit:]:
            self._planned = planned[limit:]
            self._context.inbox.has_work.set()

    def _warn_if_unlimited(self, node: str, limits: JobLimits | None) -> None:
        if limits and "memory" not in limits.enforced and limits not in self._reported_limits:
            self._reported_limits.add(limits)
            self._context.on_warning(
                node,
                f"memory is only measured, so a job can exceed its limit for some seconds: {limits.why or 'no cgroup'}",
            )

    def _with_known_nodes(self, ready: Sequence[ReadyJobs], now: float) -> Sequence[ReadyJobs]:
        """A job on several nodes waits briefly until all are checked. The first to answer need not be close to each other.

        Likewise, a project waits for the node with its newest workspace.
        """
        self._first_seen = {
            submission.number: self._first_seen.get(submission.number, loop_time())
            for submission in ready
            if submission.spec.nodes > 1 or uses_workspace(submission.spec)
        }
        new = {number for number, since in self._first_seen.items() if loop_time() - since < CHECK_PATIENCE}
        offers = self._place_step.offers(self._context.fleet.nodes, {}, now) if new else ()
        unchecked = [offer for offer in offers if offer.is_pending]
        if not unchecked:
            return ready

        def is_waiting(spec: Spec) -> bool:
            names = self._place_step.match()(spec.where)
            if spec.nodes == 1 and self._ssh:
                names = [name for name in self._ssh.workspaces.find_preferred(spec) if name in names]
            return any(offer.node in names and not is_too_small(spec.needs, offer) for offer in unchecked)

        return [submission for submission in ready if submission.number not in new or not is_waiting(submission.spec)]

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
        sizes: Mapping[str, int] = {}
        with contextlib.suppress(GridtuiError):  # reported when a job starts
            sizes = await self._engine.inputs(await self.sender.ensure_snapshot(submission.number, submission.spec))
        if submission.number in self._inputs:
            self._inputs[submission.number] = sizes
            self._context.inbox.has_work.set()

    def send(self, attempts: Sequence[TrackedAttempt]) -> None:
        """Send attempts without inputs as one batch, and the others separately, so that a transfer delays only its own job."""
        without_inputs = []
        for attempt in attempts:
            spec = attempt.request.spec
            if spec.inputs or spec.project or spec.checkpoints or attempt.group:
                self.sender.send([attempt])
            else:
                without_inputs.append(attempt)
        if without_inputs:
            self.sender.send(without_inputs)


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
        """Return the specification with its input snapshot, taking one if necessary. Raises InputError or StateError."""
        if not spec.inputs or spec.late_inputs or spec.snapshot:
            return spec
        async with self._snapshot_lock:
            self._snapshot_errors = {
                key: error for key, error in self._snapshot_errors.items() if loop_time() - error[0] < SNAPSHOT_RETRY
            }
            if number in self._snapshot_errors:
                raise self._snapshot_errors[number][1]
            spec = await self._context.retry_locked(
                lambda: self._queue.spec(number)
            )  # another element may have taken the snapshot
            if not spec.snapshot:
                try:
                    async with snapshots.take_snapshots([source := snapshots.find_source(spec)]) as snapshot_by_source:
                        snapshot = snapshot_by_source[source]
                        spec = await self._context.retry_locked(
                            lambda: self._queue.specs.pin_snapshot(number, snapshot)
                        )
                except GridtuiError as error:
                    self._snapshot_errors[number] = loop_time(), error
                    raise
        return spec

    def send(self, attempts: Sequence[TrackedAttempt]) -> asyncio.Task[None]:
        """Start attempts with one call. If they have inputs, they must belong to one submission."""
        task = self._context.spawn(self._send(attempts))
        keys = tuple(attempt.key for attempt in attempts)
        for attempt in attempts:
            for rank in attempt.ranks:
                rank.send_task = task
                rank.batch = keys
                rank.start_error = ""
        return task

    async def _send(self, attempts: Sequence[TrackedAttempt]) -> None:
        requests = [attempt.request for attempt in attempts]
        try:
            if requests[0].spec.inputs:
                spec = await self.ensure_snapshot(requests[0].key.id.number, requests[0].spec)
                requests = [replace(request, spec=spec) for request in requests]
        except GridtuiError as error:
            cause = Cause.EXIT if isinstance(error, InputError) else Cause.REFUSED
            self._context.inbox.add_reports(
                AttemptReport(rank.key, Phase.ENDED, rank.node, cause=cause, why=clean(str(error)))
                for attempt in attempts
                for rank in attempt.ranks
            )
            return
        await self._context.replicate()
        asked_at = loop_time()
        try:
            self._context.add_replies(await self._engine.start(requests), asked_at)
            problem = self._engine.last_error("") if self._engine.self_placing else ""
        except SshError as error:
            problem = str(error) if self._engine.self_placing else ""  # an unreachable node has refused nothing
        except (EngineError, OutputError) as error:
            problem = str(error)
        for attempt in attempts:
            attempt.start_error = problem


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
        """`now` is event loop time. Raises StateError."""
        self._send_cancels(now)
        self._send_holds(now)

    def _send_cancels(self, now: float) -> None:
        to_terminate: dict[tuple[str, bool], list[AttemptKey]] = defaultdict(list)
        requests = self._queue.requests.list_cancels()
        interrupts = set(self._queue.requests.list_interrupts() if requests else ())
        for key in requests:
            attempt = self._tracker.get(key)
            if attempt is None:
                continue
            is_recent = attempt.cancel_sent_at is not None and now - attempt.cancel_sent_at < RESEND_AFTER
            if is_recent and attempt.is_interrupted == (key in interrupts):
                continue
            attempt.cancel_sent_at, attempt.is_interrupted = now, key in interrupts
            if attempt.ended:
                continue
            if attempt.send_task and len(attempt.batch) == 1 and not self._engine.self_placing:
                attempt.send_task.cancel()  # abort the input transfer
            for rank in attempt.ranks:
                to_terminate[self._engine.address(rank.node), attempt.is_interrupted].append(rank.key)
        for (node, is_interrupt), keys in to_terminate.items():
            self._context.spawn(self._terminate(node, keys, is_interrupt))

    def _send_holds(self, now: float) -> None:
        to_freeze: dict[tuple[str, bool], list[AttemptKey]] = defaultdict(list)
        held = set(self._queue.requests.list_holds())
        for attempt in self._tracker:
            hold = attempt.key.of_rank(0) in held
            # Also resume attempts that the node froze. Only the node reliably knows whether a hold or its owner is the cause.
            ignored = attempt.frozen != hold and (
                attempt.hold_sent_at is None or now - attempt.hold_sent_at >= RESEND_AFTER
            )
            if (
                attempt.started
                and not (attempt.ended or attempt.handed_over)
                and (attempt.hold_requested != hold or ignored)
            ):
                attempt.hold_requested = hold
                attempt.hold_sent_at = now
                to_freeze[attempt.node, hold].append(attempt.key)
        for (node, frozen), keys in to_freeze.items():
            self._context.spawn(self._freeze(node, keys, frozen))

    async def _freeze(self, node: str, keys: Sequence[AttemptKey], frozen: bool) -> None:
        try:
            await self._engine.freeze(node, keys, frozen)
        except EngineError as error:
            await self._context.show_note(keys, describe_refusal(frozen, error))

    async def _terminate(self, node: str, keys: Sequence[AttemptKey], is_interrupt: bool) -> None:
        """Wait for starts in flight first: a termination that overtakes its start would be lost."""
        attempts = [attempt for key in keys if (attempt := self._tracker.get(key))]
        sending = {attempt.send_task for attempt in attempts if attempt.send_task and attempt.in_flight}
        if sending:
            await asyncio.wait(sending)
        stop = self._engine.interrupt if is_interrupt else self._engine.terminate
        await stop(node, keys, grace=self._context.settings.grace)


def describe_refusal(hold: bool, error: EngineError) -> str:
    return f"cannot {'hold' if hold else 'release'} the job: {error}"
