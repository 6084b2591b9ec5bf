"""Start the jobs that wait in the backlogs of nodes, and recall those that must not start there.

A node's *backlog* has jobs that it can start without a dispatcher. `handover.py` fills it. A job there is *stored*, or
*handed over*, and has an *attempt* already. To *recall* a job is to take it out of the backlog again.

A node pauses its backlog while a dispatcher is connected (`runner/feeder.sh`). The dispatcher plans these jobs like all
others. But it leaves each in its backlog until the moment of its start, so that the nodes go on if it dies.

A *placement* is the planner's choice of a node for a job. A job's *index* is its number within its array, or None. Jobs
of one submission differ only in that, so one can take the place of another. A *report* has a node's answer about an
attempt. Its phase is WAITING for an attempt in the backlog, and UNKNOWN if the node does not have the attempt or has
not answered yet. `engine.capabilities(node)` is None unless the node is connected. A node's *record* has the
dispatcher's state for it; raising its `version` makes the planner compute its free resources anew.

`attempt.handed_over` is true while the attempt is in a backlog. That can change during any `await`, so it is tested
repeatedly. `attempt.started` only means that the node has confirmed that it has the attempt.
"""

from __future__ import annotations

import contextlib
import time
from collections import deque
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass, replace
from itertools import chain, islice

from ...errors import StagingError
from ..engines.ssh import SshEngine
from ..model import AttemptKey, AttemptReport, JobId, Phase, Placement, ReadyJobs, StartRequest
from ..placement import Allocation
from ..placement.backlog import find_central_option
from ..queue import Queue
from ..queue.transitions import is_due
from ..runner.wire import BacklogEntry
from ..view import JobView
from .context import DispatchContext, TrackedAttempt, loop_time
from .poll import poll_attempts

JOBS_PER_ROUND = 32
"""How many stored jobs of one submission and node are planned in a round."""
_MAX_UNSTORED = 1000
"""How many jobs of such a submission that are in no backlog are planned with them."""
_NONE_LEFT = -1
"""Stands for the end of a list of array indices. None cannot, because it is the index of a single job."""
RETRY_DELAY = 5.0
"""Seconds before a node that has not started a job is asked to start another of that submission."""


def find_closed(fleet: JobView, queue: Queue, names: Iterable[str]) -> set[str]:
    """Return those of the nodes that must have no backlog: they are drained, in quarantine or in maintenance."""
    restrictions = queue.node_restrictions()
    now = time.time()

    def is_closed(name: str) -> bool:
        if name in restrictions and restrictions[name].closed(now):
            return True
        if name not in fleet.nodes:
            return False
        return bool(fleet.nodes[name].maintenance or fleet.status(name).verdict.maintenance)

    return {name for name in names if is_closed(name)}


@dataclass(slots=True)
class _Choices:
    """The jobs of one submission that may start in this round.

    They can take each other's place in the plan, except for those that have failed somewhere.
    """

    unstored: Iterator[int | None]
    """The indices of the jobs that are in no backlog."""
    stored: dict[str, deque[TrackedAttempt]]
    """The jobs in backlogs, by node."""
    failed: dict[int | None, TrackedAttempt | None]
    """The jobs that have failed somewhere, by index. The value is None for one that is in no backlog."""
    is_limited: bool
    """Whether the submission has `--at-once`."""


class BacklogStep:
    """Starts, moves and recalls the jobs in the backlogs of nodes."""

    def __init__(self, context: DispatchContext, engine: SshEngine) -> None:
        self._context = context
        self._engine = engine
        self._queue = context.queue
        self._tracker = context.tracker
        self._choices: dict[int, _Choices] = {}
        """By submission number. `add_stored` sets them for each round, and `start` uses them up."""
        self._stopped: set[AttemptKey] = set()
        """Attempts that are cancelled, held or on a closed node."""
        self._recalled: set[AttemptKey] = set()
        """Attempts that had left the backlog when they were recalled. They are not recalled again."""
        self._refusals: dict[tuple[int, str], float] = {}
        """By submission number and node: until when the node is not asked to start such a job."""
        engine.find_entry = self._find_entry  # the engine calls it for each request that it sends

    def _find_entry(self, request: StartRequest) -> BacklogEntry | None:
        """Return what a node needs to start and retry a job by itself, or None if it must not do that."""
        key = request.key
        submission = self._context.handed_over.get(key.id.number)
        if submission is None:
            return None
        option_that_needs_dispatcher = find_central_option(request.spec)
        if option_that_needs_dispatcher:
            return None
        failures, _, _ = self._read_failures(key)
        retries_left = max(0, request.spec.retries - failures)
        attempt = self._tracker.get(key)
        is_stored = attempt is not None and attempt.handed_over
        return BacklogEntry(submission.priority, retries_left, is_stored)

    def _read_failures(self, key: AttemptKey) -> tuple[int, float, frozenset[str]]:
        """Return how many retries a job has used, when it may start, and the nodes where it has failed."""
        if key.attempt > 1:
            return self._queue.handovers.read_failures(key.id)
        return 0, 0.0, frozenset()

    # ---- starting ----

    def add_stored(self, ready: Sequence[ReadyJobs]) -> Sequence[ReadyJobs]:
        """Return the jobs to plan: the `ready` ones of the queue, and the first few of each backlog.

        This also prepares the choices for `start`, and forgets expired refusals. Raises StateError.
        """
        self._choices = {}
        if not self._tracker.backlogs:
            return ready
        self._refusals = {pair: until for pair, until in self._refusals.items() if loop_time() < until}
        by_number = {submission.number: submission for submission in ready}
        for number in self._tracker.backlogs.keys() & self._context.handed_over.keys():
            handed = self._context.handed_over[number]
            unstored = by_number.get(number)
            if unstored is None:  # all its ready jobs are in backlogs
                spec = self._queue.spec(number)
                unstored = ReadyJobs(number, handed.user, handed.priority, spec, handed.submitted, ready=())
            merged = self._merge(unstored, on_nodes=handed.active)
            if merged.ready:
                by_number[number] = merged
        return list(by_number.values())

    def _merge(self, unstored: ReadyJobs, on_nodes: int) -> ReadyJobs:
        """Add a submission's stored jobs to those that are in no backlog, and note them all as choices for `start`.

        `on_nodes` is the number of its jobs that nodes have, running or stored.
        """
        number = unstored.number
        avoid = dict(unstored.avoid)  # by index: the nodes that the planner is to avoid for this job
        never_failed = (index for index in unstored.ready if index not in unstored.avoid)
        choices = _Choices(
            unstored=never_failed,
            stored={},
            failed=dict.fromkeys(avoid, None),  # a job has nodes to avoid if it has failed on them
            is_limited=bool(unstored.spec.at_once),
        )
        self._choices[number] = choices

        startable, waiting_count = self._list_startable(number)
        stored_indices = []
        for attempt in startable:
            _, not_before, failed_on = self._read_failures(attempt.key)
            if not is_due(not_before, time.time()):  # its retry delay is not over
                continue
            index = attempt.key.id.index
            stored_indices.append(index)
            if failed_on:
                avoid[index] = failed_on
                choices.failed[index] = attempt
            else:
                choices.stored.setdefault(attempt.node, deque()).append(attempt)

        refusing_nodes = frozenset(node for refused_number, node in self._refusals if refused_number == number)
        if refusing_nodes:
            for index in stored_indices:
                avoid[index] = refusing_nodes.union(avoid.get(index, ()))
        ready = sorted(chain(stored_indices, unstored.ready[:_MAX_UNSTORED]), key=lambda index: index or 0)
        running_count = on_nodes - waiting_count
        return replace(unstored, ready=ready, running=running_count, avoid=avoid)

    def _list_startable(self, number: int) -> tuple[list[TrackedAttempt], int]:
        """Return a submission's first stored jobs on each connected node, and how many jobs wait there in all.

        Jobs that are being sent, are not confirmed or are being stopped are left out of both: they may be running.
        """
        startable = []
        waiting_count = 0
        for node, attempts in self._tracker.backlogs[number].items():
            if self._engine.capabilities(node) is None:
                continue
            waiting_count += len(attempts)
            for key, attempt in islice(attempts.items(), JOBS_PER_ROUND):
                is_confirmed = attempt.started
                may_be_running = attempt.in_flight or not is_confirmed or key in self._stopped
                if may_be_running:
                    waiting_count -= 1
                else:
                    startable.append(attempt)
        return startable, waiting_count

    def start(self, placement: Placement) -> Placement | None:
        """Use a planned placement for the most suitable job of its submission.

        If that job is in no backlog, return its placement, which the caller has to start. If it is in a backlog, start
        it from here and return None. Also return None if no job may start.
        """
        number = placement.id.number
        choices = self._choices.get(number)
        if choices is None:  # the submission has no jobs in backlogs
            return placement
        if (number, placement.node) in self._refusals:
            return None

        nodes_with_jobs = [node for node, attempts in choices.stored.items() if attempts]
        if placement.id.index in choices.failed:
            # The planner has avoided the nodes where this job has failed, so no other job can take its place.
            attempt = choices.failed[placement.id.index]
            if attempt is None:  # it is in no backlog
                return placement
        elif placement.node in nodes_with_jobs:
            # The best choice is a job in this node's own backlog, because that job need not move.
            attempt = choices.stored[placement.node].popleft()
        else:
            # The next best is a job in no backlog. But with --at-once, the stored jobs must start first, because
            # running and stored jobs together must stay within the limit.
            must_use_stored = nodes_with_jobs and choices.is_limited
            if not must_use_stored:
                index = next(choices.unstored, _NONE_LEFT)
                if index != _NONE_LEFT:
                    return replace(placement, id=JobId(number, index))

            # The last choice is to take a job away from the busiest node.
            if not nodes_with_jobs:
                return None
            busiest_node = max(nodes_with_jobs, key=lambda node: len(self._tracker.node(node).attempts))
            attempt = choices.stored[busiest_node].pop()

        if attempt.handed_over and not attempt.in_flight:  # it still waits, and no request for it is under way
            self._spawn_start(attempt, placement)
        return None

    def _spawn_start(self, attempt: TrackedAttempt, placement: Placement) -> None:
        """Start a stored job in the background. Meanwhile, its resources are set aside on the placement's node.

        If the job does not start, the node gets no further job of its submission for `RETRY_DELAY` seconds.
        """
        key = attempt.key
        record = self._tracker.node(placement.node)
        allocation = Allocation(attempt.request.spec.needs, placement.gpus, time.time(), queue=key.queue)
        record.arriving[key] = allocation
        record.version += 1

        def on_done(_: object) -> None:
            if record.arriving.get(key) is allocation:  # a round may have started it again before this callback
                del record.arriving[key]
            record.version += 1
            if attempt.handed_over:  # it has not started
                self._refusals[key.id.number, placement.node] = loop_time() + RETRY_DELAY
            self._context.inbox.has_work.set()

        attempt.send_task = self._context.spawn(self._start(attempt, placement))
        attempt.batch = (key,)  # all attempts that this task sends
        attempt.send_task.add_done_callback(on_done)
        self._context.await_at_stop(attempt.send_task)  # a dispatcher that stops gives the task time to finish

    async def _start(self, attempt: TrackedAttempt, placement: Placement) -> None:
        """Send a stored job's files to the placement's node, and start it there, moving it if necessary."""
        spec = self._queue.specs.get_for_attempt(attempt.key)  # its snapshot may be newer than the request
        request = replace(attempt.request, spec=spec, node=placement.node, level=placement.level, gpus=placement.gpus)
        scripts = None  # the launcher and the input script, with which the node starts the job
        # If the files cannot be sent, `_move` leaves the job to an ordinary start, which reports the error.
        with contextlib.suppress(StagingError):
            scripts = await self._engine.send_files(request)

        is_on_same_node = attempt.node == request.node
        # A backlog belongs to one login. So a job also has to move if the inventory now names another login.
        if scripts and is_on_same_node and await self._engine.has_current_login(attempt.node, request.key):
            await self._start_in_place(attempt, placement, request, scripts)
        else:
            await self._move(attempt, placement, request, scripts)

    async def _start_in_place(
        self, attempt: TrackedAttempt, placement: Placement, request: StartRequest, scripts: tuple[str, str]
    ) -> None:
        """Start a job on the node whose backlog has it. The placement is stored in the queue before the node is asked.

        `scripts` is the result of `send_files`. The node's reply goes to the inbox.
        """
        may_start = await self._reassign(request.key, placement, is_recalled=False)
        if not may_start or not attempt.handed_over:
            return
        attempt.report = AttemptReport(request.key, Phase.UNKNOWN)  # without a reply, it has to be polled
        report = await self._engine.launch(request, *scripts)
        was_started_earlier = bool(report.elapsed)  # it has a run time already
        if report.phase is Phase.WAITING or was_started_earlier:
            # Our request has not started the job. So it keeps its old GPUs, and the queue has to name those again.
            await self._reassign(request.key, replace(placement, gpus=attempt.request.gpus), is_recalled=False)
        elif report.phase is Phase.RUNNING and attempt.handed_over:
            attempt.request = request
            attempt.placed = time.time()
            self._tracker.confirm_handover(attempt, elapsed=0.0)
        self._context.inbox.add_reports([report])

    async def _move(
        self, attempt: TrackedAttempt, placement: Placement, request: StartRequest, scripts: tuple[str, str] | None
    ) -> None:
        """Recall a job from its backlog, and start it on the placement's node.

        No node has the job between the recall and the start, so all slow steps come before. `scripts` is None if the
        files could not be sent. The job is then moved, but left to an ordinary start.
        """
        # Another machine may take over with a copy of the queue, and must then know where to look for the job. So write
        # the new node into the copies, if there are any, before the job moves.
        if self._context.copy_queue:
            await self._context.retry_locked(lambda: self._queue.dispatch.announce_move(request.key, request.node))
            await self._context.replicate()
        if find_closed(self._context.fleet, self._queue, [request.node]) or not attempt.handed_over:
            return

        attempt.report = AttemptReport(request.key, Phase.UNKNOWN)  # without a reply, it has to be polled
        reports = await self._engine.recall(attempt.node, [request.key])
        is_recalled = len(reports) == 1 and reports[0].phase is Phase.UNKNOWN  # the node no longer knows the job
        if not is_recalled or not await self._reassign(request.key, placement, is_recalled=True):
            self._context.inbox.add_reports(reports)
            return

        self._tracker.remove(request.key)
        moved = self._tracker.add(request, attempt.user, now=loop_time(), placed=time.time())
        moved.send_task = attempt.send_task
        moved.batch = attempt.batch
        self._engine.assign_login(request)  # chooses the account on the new node under which the job runs
        if scripts:
            report = await self._engine.launch(request, *scripts)
            self._context.inbox.add_reports([report])

    async def _reassign(self, key: AttemptKey, placement: Placement, *, is_recalled: bool) -> bool:
        """Store in the queue where an attempt will start. Returns False if it must not start."""
        return await self._context.retry_locked(
            lambda: self._queue.dispatch.reassign(key, placement, is_recalled=is_recalled)
        )

    # ---- recalling ----

    def recall_stopped(self) -> None:
        """Recall the jobs that are cancelled or held, and those of nodes that accept no more. Raises StateError."""
        self._stopped = set()
        if not self._context.handed_over:
            return
        nodes_in_use = (node for node, record in self._tracker.nodes() if record.attempts)
        closed = find_closed(self._context.fleet, self._queue, nodes_in_use)
        requested = {*self._queue.requests.list_cancels(), *self._queue.requests.list_holds()}
        self._recalled = {key for key in self._recalled if key in self._tracker}
        if not closed and not requested:
            return

        for node, record in self._tracker.nodes():
            to_recall = []
            for key, attempt in record.attempts.items():
                if key.id.number not in self._context.handed_over:  # its submission does not use backlogs
                    continue
                if attempt.group:  # a job with several ranks (several nodes, or MPI) is never in a backlog
                    continue
                is_cancelled_or_held = attempt.handed_over and key in requested
                if node in closed or is_cancelled_or_held:
                    self._stopped.add(key)
                    to_recall.append(attempt)
            self._spawn_recall(node, to_recall)

    def _spawn_recall(self, node: str, attempts: Iterable[TrackedAttempt]) -> None:
        """Recall attempts from a node in the background, if the node is connected.

        An attempt is skipped if the node has not confirmed it yet, if another request for it is under way, or if an
        earlier recall came too late.
        """
        due = [
            attempt
            for attempt in attempts
            if attempt.started and not attempt.in_flight and attempt.key not in self._recalled
        ]
        if not due or not self._engine.capabilities(node):
            return
        keys = [attempt.key for attempt in due]
        task = self._context.spawn(self._recall(node, keys))
        self._context.await_at_stop(task)
        batch = tuple(keys)  # all attempts that share this task
        for attempt in due:
            attempt.send_task = task  # makes `in_flight` true until the recall has ended
            attempt.batch = batch

    async def _recall(self, node: str, keys: Sequence[AttemptKey]) -> None:
        """Recall attempts, put the node's reports in the inbox, and remember those that had already started."""
        reports = await self._engine.recall(node, keys)
        self._recalled.update(report.key for report in reports if report.phase not in (Phase.WAITING, Phase.UNKNOWN))
        self._context.inbox.add_reports(reports)

    @property
    def is_recalling(self) -> bool:
        """Whether a connected node still has a job in its backlog that must not start there."""
        attempts = self._tracker.get_all(self._stopped)
        return any(attempt.handed_over and self._engine.capabilities(attempt.node) for attempt in attempts)

    def drop(self, reports: Iterable[AttemptReport]) -> None:
        """Recall, in the background, jobs that nodes have in their backlogs although the queue has them elsewhere.

        A report may be about such a waiting attempt. It may also be about an ended attempt whose retry the node has
        stored. A recall of the ended attempt removes that retry too.
        """
        by_node: dict[str, list[AttemptKey]] = {}
        for report in reports:
            tracked = self._tracker.node(report.node).attempts
            # A retry stays in the backlog if we still track its job on that node.
            if report.phase is Phase.WAITING or not any(key.id == report.key.id for key in tracked):
                by_node.setdefault(report.node, []).append(report.key)
        for node, keys in by_node.items():
            task = self._context.spawn(self._engine.recall(node, keys))
            self._context.await_at_stop(task)

    # ---- attempts that a node has added ----

    def follow(self, ended: Iterable[TrackedAttempt]) -> None:
        """Track the retries that nodes have put in their backlogs by themselves after the `ended` attempts.

        The nodes are asked for their states in the background. Raises StateError.
        """
        users: dict[AttemptKey, str] = {}
        for previous in ended:
            next_key = replace(previous.key, attempt=previous.key.attempt + 1)
            users[next_key] = previous.user
        if not users:
            return

        by_node: dict[str, list[TrackedAttempt]] = {}
        for request in self._queue.dispatch.start_requests(list(users)):
            attempt = self._tracker.add(
                request, users[request.key], now=loop_time(), placed=time.time(), handed_over=True
            )
            by_node.setdefault(attempt.node, []).append(attempt)
        for node, attempts in by_node.items():
            self._context.spawn(self._poll(node, attempts))

    async def _poll(self, node: str, attempts: Sequence[TrackedAttempt]) -> None:
        self._context.inbox.add_reports(await poll_attempts(self._context, node, attempts))
