"""Start the jobs that wait in the backlogs of nodes, and recall those that must not start there.

A node pauses its backlog while a dispatcher is connected (`runner/feeder.sh`). The dispatcher plans these jobs like all others, but leaves
each in its backlog until the moment of its start, so that the nodes go on if it dies. `handover.py` fills the backlogs.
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
"""Of one submission and node."""
RETRY_DELAY = 5.0
"""Seconds before a node that has not started a job is asked to start another of that submission."""


def find_closed(fleet: JobView, queue: Queue, names: Iterable[str]) -> set[str]:
    """Return those of the nodes that must have no backlog."""
    restrictions = queue.node_restrictions()
    now = time.time()
    return {
        name
        for name in names
        if (name in restrictions and restrictions[name].closed(now))
        or (name in fleet.nodes and (fleet.nodes[name].maintenance or fleet.status(name).verdict.maintenance))
    }


@dataclass(slots=True)
class _Choices:
    """The jobs of one submission that may start. All but those that have failed somewhere can take each other's place."""

    here: Iterator[int | None]
    stored: dict[str, deque[TrackedAttempt]]
    failed: dict[int | None, TrackedAttempt | None]
    is_limited: bool


class BacklogStep:
    def __init__(self, context: DispatchContext, engine: SshEngine) -> None:
        self._context = context
        self._engine = engine
        self._queue = context.queue
        self._tracker = context.tracker
        self._choices: dict[int, _Choices] = {}
        self._stopped: set[AttemptKey] = set()
        """Attempts that are cancelled, held or on a closed node."""
        self._recalled: set[AttemptKey] = set()
        self._refusals: dict[tuple[int, str], float] = {}
        engine.find_entry = self._find_entry

    def _find_entry(self, request: StartRequest) -> BacklogEntry | None:
        key = request.key
        submission = self._context.handed_over.get(request.key.id.number)
        if submission is None or find_central_option(request.spec):
            return None
        failures = self._queue.handovers.read_failures(key.id)[0] if key.attempt > 1 else 0
        attempt = self._tracker.get(key)
        is_stored = attempt is not None and attempt.handed_over
        return BacklogEntry(submission.priority, max(0, request.spec.retries - failures), is_stored)

    # ---- starting ----

    def add_stored(self, ready: Sequence[ReadyJobs]) -> Sequence[ReadyJobs]:
        """Return the jobs to plan: those that are `ready` here, and the first of each backlog. Raises StateError."""
        self._choices = {}
        if not self._tracker.backlogs:
            return ready
        self._refusals = {pair: until for pair, until in self._refusals.items() if loop_time() < until}
        by_number = {submission.number: submission for submission in ready}
        for number in self._tracker.backlogs.keys() & self._context.handed_over.keys():
            handed = self._context.handed_over[number]
            here = by_number.get(number) or ReadyJobs(
                number, handed.user, handed.priority, self._queue.spec(number), handed.submitted, ()
            )
            merged = self._merge(here, handed.active)
            if merged.ready:
                by_number[number] = merged
        return list(by_number.values())

    def _merge(self, here: ReadyJobs, running: int) -> ReadyJobs:
        avoid = dict(here.avoid)
        indices = []
        unfailed = (index for index in here.ready if index not in here.avoid)
        self._choices[here.number] = choices = _Choices(unfailed, {}, dict.fromkeys(avoid), bool(here.spec.at_once))
        for node, attempts in self._tracker.backlogs[here.number].items():
            if self._engine.capabilities(node) is None:
                continue
            running -= len(attempts)
            for key, attempt in islice(attempts.items(), JOBS_PER_ROUND):
                if attempt.in_flight or not attempt.started or key in self._stopped:
                    running += 1
                    continue
                _, not_before, nodes = (
                    self._queue.handovers.read_failures(key.id) if key.attempt > 1 else (0, 0.0, None)
                )
                if not is_due(not_before, time.time()):
                    continue
                indices.append(key.id.index)
                if nodes:
                    avoid[key.id.index] = nodes
                    choices.failed[key.id.index] = attempt
                else:
                    choices.stored.setdefault(node, deque()).append(attempt)
        refusing = frozenset(node for number, node in self._refusals if number == here.number)
        if refusing:
            avoid |= {index: avoid.get(index, refusing) | refusing for index in indices}
        ready = sorted(chain(indices, here.ready[:1000]), key=lambda index: index or 0)
        return replace(here, ready=ready, running=running, avoid=avoid)

    def start(self, placement: Placement) -> Placement | None:
        """Start a job of a backlog in this place, preferably one that need not move. Else return the placement of a job that waits here."""
        number = placement.id.number
        index = placement.id.index
        choices = self._choices.get(number)
        if choices is None:
            return placement
        if (number, placement.node) in self._refusals:
            return None
        donors = [node for node, attempts in choices.stored.items() if attempts]
        if index in choices.failed:
            attempt = choices.failed[index]
            if attempt is None:
                return placement
        elif placement.node in donors:
            attempt = choices.stored[placement.node].popleft()
        # With --at-once, running and stored jobs together must stay within the limit.
        elif not (donors and choices.is_limited) and (index := next(choices.here, -1)) != -1:
            return replace(placement, id=JobId(number, index))
        elif donors:
            attempt = choices.stored[max(donors, key=lambda node: len(self._tracker.node(node).attempts))].pop()
        else:
            return None
        if attempt.handed_over and not attempt.in_flight:
            self._spawn_start(attempt, placement)
        return None

    def _spawn_start(self, attempt: TrackedAttempt, placement: Placement) -> None:
        key = attempt.key
        record = self._tracker.node(placement.node)
        allocation = Allocation(attempt.request.spec.needs, placement.gpus, time.time(), queue=key.queue)
        record.arriving[key] = allocation
        record.version += 1

        def on_done(_: object) -> None:
            if record.arriving.get(key) is allocation:  # a round may have started it again before this callback
                del record.arriving[key]
            record.version += 1
            if attempt.handed_over:
                self._refusals[key.id.number, placement.node] = loop_time() + RETRY_DELAY
            self._context.inbox.has_work.set()

        attempt.send_task = self._context.spawn(self._start(attempt, placement))
        attempt.batch = (key,)
        attempt.send_task.add_done_callback(on_done)
        self._context.await_at_stop(attempt.send_task)

    async def _start(self, attempt: TrackedAttempt, placement: Placement) -> None:
        spec = self._queue.spec(attempt.key.id.number)  # its snapshot may be newer than the attempt
        request = replace(attempt.request, spec=spec, node=placement.node, level=placement.level, gpus=placement.gpus)
        scripts = None
        with contextlib.suppress(StagingError):  # an ordinary start reports it
            scripts = await self._engine.send_files(request)
        if scripts and attempt.node == request.node and await self._engine.has_current_login(attempt.node, request.key):
            await self._start_in_place(attempt, placement, request, scripts)
        else:
            await self._move(attempt, placement, request, scripts)

    async def _start_in_place(
        self, attempt: TrackedAttempt, placement: Placement, request: StartRequest, scripts: tuple[str, str]
    ) -> None:
        if not await self._reassign(request.key, placement, is_recalled=False) or not attempt.handed_over:
            return
        attempt.report = AttemptReport(request.key, Phase.UNKNOWN)  # without a reply, it has to be polled
        report = await self._engine.launch(request, *scripts)
        if report.phase is Phase.WAITING or report.elapsed:  # the entry's own GPUs apply
            await self._reassign(request.key, replace(placement, gpus=attempt.request.gpus), is_recalled=False)
        elif report.phase is Phase.RUNNING and attempt.handed_over:
            attempt.request = request
            attempt.placed = time.time()
            self._tracker.confirm_handover(attempt, 0.0)
        self._context.inbox.add_reports([report])

    async def _move(
        self, attempt: TrackedAttempt, placement: Placement, request: StartRequest, scripts: tuple[str, str] | None
    ) -> None:
        """No node has the job between the recall and the start. So all slow steps come before."""
        if self._context.copy_queue:
            await self._context.retry_locked(lambda: self._queue.dispatch.announce_move(request.key, request.node))
            await self._context.replicate()
        if find_closed(self._context.fleet, self._queue, [request.node]) or not attempt.handed_over:
            return
        attempt.report = AttemptReport(request.key, Phase.UNKNOWN)
        reports = await self._engine.recall(attempt.node, [request.key])
        is_recalled = [report.phase for report in reports] == [Phase.UNKNOWN]
        if not is_recalled or not await self._reassign(request.key, placement, is_recalled=True):
            self._context.inbox.add_reports(reports)
            return
        self._tracker.remove(request.key)
        moved = self._tracker.add(request, attempt.user, loop_time(), time.time())
        moved.send_task = attempt.send_task
        moved.batch = attempt.batch
        self._engine.assign_login(request)
        if scripts:
            self._context.inbox.add_reports([await self._engine.launch(request, *scripts)])

    async def _reassign(self, key: AttemptKey, placement: Placement, *, is_recalled: bool) -> bool:
        return await self._context.retry_locked(
            lambda: self._queue.dispatch.reassign(key, placement, is_recalled=is_recalled)
        )

    # ---- recalling ----

    def recall_stopped(self) -> None:
        """Recall the jobs that are cancelled or held, and those of nodes that accept no more. Raises StateError."""
        self._stopped = set()
        if not self._context.handed_over:
            return
        closed = find_closed(
            self._context.fleet, self._queue, (node for node, record in self._tracker.nodes() if record.attempts)
        )
        requested = {*self._queue.requests.list_cancels(), *self._queue.requests.list_holds()}
        self._recalled = {key for key in self._recalled if key in self._tracker}
        for node, record in self._tracker.nodes() if closed or requested else ():
            attempts = {
                key: attempt
                for key, attempt in record.attempts.items()
                if key.id.number in self._context.handed_over
                and not attempt.group
                and (node in closed or (attempt.handed_over and key in requested))
            }
            self._stopped.update(attempts)
            due = [
                key
                for key, attempt in attempts.items()
                if attempt.started and not attempt.in_flight and key not in self._recalled
            ]
            if due and self._engine.capabilities(node):
                task = self._context.spawn(self._recall(node, due))
                self._context.await_at_stop(task)
                for key in due:
                    attempts[key].send_task, attempts[key].batch = task, tuple(due)

    async def _recall(self, node: str, keys: Sequence[AttemptKey]) -> None:
        reports = await self._engine.recall(node, keys)
        self._recalled.update(report.key for report in reports if report.phase not in (Phase.WAITING, Phase.UNKNOWN))
        self._context.inbox.add_reports(reports)

    @property
    def is_recalling(self) -> bool:
        attempts = filter(None, map(self._tracker.get, self._stopped))
        return any(attempt.handed_over and self._engine.capabilities(attempt.node) for attempt in attempts)

    def drop(self, reports: Iterable[AttemptReport]) -> None:
        """Remove jobs from the backlogs of the nodes that have reported them, because the queue has them elsewhere."""
        by_node: dict[str, list[AttemptKey]] = {}
        for report in reports:
            tracked = self._tracker.node(report.node).attempts
            if report.phase is Phase.WAITING or all(key.id != report.key.id for key in tracked):
                by_node.setdefault(report.node, []).append(report.key)
        for node, keys in by_node.items():
            self._context.await_at_stop(self._context.spawn(self._engine.recall(node, keys)))

    # ---- attempts that a node has added ----

    def follow(self, ended: Iterable[TrackedAttempt]) -> None:
        """Track the attempts that follow these, and ask for their states. Raises StateError."""
        users = {replace(attempt.key, attempt=attempt.key.attempt + 1): attempt.user for attempt in ended}
        by_node: dict[str, list[TrackedAttempt]] = {}
        for request in self._queue.dispatch.start_requests(list(users)) if users else ():
            attempt = self._tracker.add(request, users[request.key], loop_time(), time.time(), handed_over=True)
            by_node.setdefault(attempt.node, []).append(attempt)
        for node, attempts in by_node.items():
            self._context.spawn(self._poll(node, attempts))

    async def _poll(self, node: str, attempts: Sequence[TrackedAttempt]) -> None:
        self._context.inbox.add_reports(await poll_attempts(self._context, node, attempts))
