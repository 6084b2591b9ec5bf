"""Hand jobs to a self-placing engine, each submission as few and large arrays.

Every submission has its own share of the scheduler's queue, so one that cannot start does not keep the others out.
"""

from __future__ import annotations

import asyncio
import contextlib
import math
import time
from collections import Counter, defaultdict
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, replace

from ....errors import GridtuiError
from ...model import Placement, ReadyJobs
from ...placement import limit_obstacle
from ..context import QUEUED_PHASES, DispatchContext, TrackedAttempt, loop_time
from ..place import PlaceStep, WaitReason, plan_round_robin
from ..start import StartSender
from .constraints import NodeConstraints, is_live
from .poll import ClusterPollStep

MAX_ARRAY = 1000
"""Elements per `start`, and waiting attempts per submission. Slurm's default MaxArraySize is 1001."""
SHARED_CAPACITY = 5000
"""Waiting attempts that are divided among the submissions. Slurm's default MaxJobCount is 10,000."""
MAX_SUBMISSIONS = 1000
"""Submissions with waiting attempts."""
MAX_STARTS = 8
"""Concurrent calls of `start`."""
SAMPLE_TIMEOUT = 10.0
"""Seconds for which selections with facts or metrics wait for the first samples."""
NODE_LIST_AGE = 60.0
"""Seconds for which the scheduler's node names are reused."""
REFUSAL_DELAY, FULL_DELAY = 3.0, 30.0
"""Seconds for which a submission pauses after the refusal of an array, and of a single job."""


@dataclass(slots=True)
class _ArrayThrottle:
    """Sites limit the jobs per user, so a refusal halves the size of the next array. Each array that is sent doubles it."""

    size: int
    until: float
    reason: str


class ClusterStartStep:
    """Commits attempts without a node and sends their start requests. Methods raise StateError."""

    has_plan = False
    """A plan never outlasts its round."""

    def __init__(self, context: DispatchContext, place_step: PlaceStep, poll_step: ClusterPollStep) -> None:
        self._context = context
        self._place_step = place_step
        self._poll_step = poll_step
        self._queue = context.queue
        self._engine = context.engine
        self._tracker = context.tracker
        self._sender = StartSender(context)
        self._planned: list[Placement] = []
        self._users: dict[int, str] = {}
        self._unsent: dict[TrackedAttempt, None] = {}
        """An ordered set."""
        self._throttles: dict[int, _ArrayThrottle] = {}
        self._starts: set[asyncio.Task[None]] = set()
        self._constraints: NodeConstraints | None = None
        self._unchecked: set[str] = set()
        """The selections whose nodes are still being checked."""
        self._obstacles: dict[str, str] = {}
        """By selection. Like the constraints, valid for one round."""
        self._nodes: frozenset[str] | None = None
        self._listed_at = -math.inf
        self._created_at = loop_time()

    def plan(self, ready: Sequence[ReadyJobs]) -> None:
        """Choose the jobs to hand over in this round."""
        self._planned = []
        self._constraints = None
        self._obstacles = {}
        self._poll_step.jobs_waiting = bool(ready)
        if not ready or len(self._starts) >= MAX_STARTS:
            return
        pending = [attempt for attempt in self._tracker if attempt.report.phase in QUEUED_PHASES or not attempt.started]
        waiting = Counter(attempt.key.id.number for attempt in pending)
        eligible = {attempt.key.id.number for attempt in pending if not attempt.frozen}
        unconfirmed = {attempt.key.id.number for attempt in pending if not attempt.started}
        share = max(1, min(MAX_ARRAY, SHARED_CAPACITY // len(eligible | {submission.number for submission in ready})))
        licences = self._place_step.licences()
        chosen = list[ReadyJobs]()
        total = 0
        for submission in sorted(ready, key=lambda submission: (-submission.priority, submission.number)):
            free_slots = share - waiting[submission.number]
            if free_slots < min(share / 2, len(submission.ready)) or (
                len(eligible) >= MAX_SUBMISSIONS and submission.number not in eligible
            ):
                continue
            if limit_obstacle(submission, licences) or self._find_obstacle(submission.spec.where):
                continue
            throttle = self._throttles.get(submission.number)
            if throttle:
                if loop_time() < throttle.until or submission.number in unconfirmed:
                    continue
                free_slots = min(free_slots, throttle.size)
                throttle.size *= 2
                if throttle.size > min(MAX_ARRAY, 2 * len(submission.ready)):
                    del self._throttles[submission.number]
            chosen.append(replace(submission, ready=submission.ready[:free_slots]))
            eligible.add(submission.number)
            total += len(chosen[-1].ready)
            if total >= MAX_ARRAY or len(chosen) + len(self._starts) >= MAX_STARTS:
                self._context.inbox.has_work.set()
                break
        self._planned, self._users = (
            plan_round_robin(chosen, total, licences),
            {submission.number: submission.user for submission in chosen},
        )

    def place(self, limit: int) -> None:
        """Commit the whole plan, because `limit` would split arrays, and send all requests that can be sent."""
        now = time.time()
        if self._planned:
            self._poll_step.record_handover()
        for request in self._queue.dispatch.place(self._planned, now, self._engine.name):
            self._unsent[self._tracker.add(request, self._users[request.key.id.number], loop_time(), now)] = None
        arrays: dict[int, list[TrackedAttempt]] = defaultdict(list)
        for attempt in tuple(self._unsent):
            if attempt.started or attempt.ended or attempt.cancel_sent_at is not None:
                del self._unsent[attempt]
            elif self._planned or not self._context.inbox.reports:  # further reports may add to a resent array
                arrays[attempt.key.id.number].append(attempt)
        for attempts in arrays.values():
            if len(self._starts) < MAX_STARTS and not self._find_obstacle(attempts[0].request.spec.where):
                self._send_array(attempts[:MAX_ARRAY])

    def send(self, attempts: Sequence[TrackedAttempt]) -> None:
        """Send requests again under the same keys: a submission that timed out may still arrive."""
        self._queue.dispatch.set_start_progress(
            {
                attempt.key: self._find_obstacle(attempt.request.spec.where) or attempt.start_error
                for attempt in attempts
            }
        )
        self._unsent |= dict.fromkeys(attempts)

    def slow_down(self, attempt: TrackedAttempt, reason: str) -> None:
        """Pause the submission of a refused attempt. Otherwise all of its elements would be refused in turn."""
        size = len(attempt.batch) // 2
        until = loop_time() + (REFUSAL_DELAY if size else FULL_DELAY)
        self._throttles[attempt.key.id.number] = _ArrayThrottle(max(1, size), until, reason)

    def _send_array(self, attempts: Sequence[TrackedAttempt]) -> None:
        constraints = self._current_constraints()
        allowed = constraints.allowed(attempts[0].request.spec.where)
        excluded = tuple(constraints.excluded)
        for attempt in attempts:
            attempt.request = replace(attempt.request, allowed=allowed, excluded=excluded)
            del self._unsent[attempt]
        task = self._sender.send(attempts)
        self._starts.add(task)
        task.add_done_callback(self._starts.discard)

    def explain(self, ready: Sequence[ReadyJobs]) -> Iterator[tuple[int, WaitReason]]:
        """Yield why each submission is not handed over."""
        for submission in ready:
            reason = limit_obstacle(submission, self._place_step.licences()) or self._find_obstacle(
                submission.spec.where
            )
            throttle = self._throttles.get(submission.number)
            if throttle:
                reason = reason or throttle.reason
            reason = reason or f"earlier jobs are waiting in {self._engine.name}"
            is_brief = not self._poll_step.checked or submission.spec.where in self._unchecked
            yield submission.number, WaitReason(reason, is_brief)

    def _current_constraints(self) -> NodeConstraints:
        self._constraints = self._constraints or NodeConstraints(self._engine.name, self._context.fleet, self._queue)
        return self._constraints

    def _find_obstacle(self, where: str) -> str:
        if self._poll_step.outage or not self._poll_step.checked:
            return self._poll_step.outage or f"the engine {self._engine.name} is being checked"
        if where not in self._obstacles:
            self._obstacles[where] = self._check_nodes(where)
        return self._obstacles[where]

    def _check_nodes(self, where: str) -> str:
        constraints = self._current_constraints()
        live = is_live(where)
        now = loop_time()
        self._unchecked.discard(where)
        if not (live or constraints.excluded):
            return constraints.find_obstacle(where, ())
        if now - self._listed_at > NODE_LIST_AGE:
            self._listed_at = now
            self._context.spawn(self._list_nodes())
        if self._nodes is None or (
            live and now - self._created_at < SAMPLE_TIMEOUT and constraints.awaits_samples(where)
        ):
            self._unchecked.add(where)
            return "nodes are being checked"
        return constraints.find_obstacle(where, self._nodes)

    async def _list_nodes(self) -> None:
        with contextlib.suppress(GridtuiError):  # a login may be permitted to submit jobs, but not to list nodes
            self._nodes = frozenset(node.name for node in await self._engine.list_nodes() or ())
        self._nodes = self._nodes or frozenset()
        self._context.inbox.has_work.set()
