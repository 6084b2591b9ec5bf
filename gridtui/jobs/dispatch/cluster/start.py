"""Hand jobs to a self-placing engine, each submission as few and large arrays.

A *self-placing* engine is a scheduler, such as Slurm, that chooses the nodes itself. An *attempt* is one run of a job.
A *selection* is a job's `where`: the text that chooses its nodes.

Every submission has its own share of the scheduler's queue, so one that cannot start does not keep the others out.

A *submission* is one job or an array, and has a number. An attempt is *committed* when the queue has stored it,
`started` once the scheduler has confirmed it, and `frozen` while it is held. A *licence* is a named resource of which
all jobs share a fixed number of units.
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
from ...placement import Licences, limit_obstacle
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
REFUSAL_DELAY = 3.0
"""Seconds for which a submission pauses after the refusal of an array."""
FULL_DELAY = 30.0
"""Seconds for which it pauses after the refusal of a single job."""


@dataclass(slots=True)
class _ArrayThrottle:
    """A limit on the `size` of a submission's next array, which is not sent before the time `until`.

    Sites limit the jobs per user, so a refusal halves the size of the next array. Each array that is sent doubles it.
    """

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
        """The jobs that `plan` has chosen, and that `place` commits."""
        self._users: dict[int, str] = {}
        """The user of each planned submission, by its number."""
        self._unsent: dict[TrackedAttempt, None] = {}
        """The committed attempts that are not sent yet, as an ordered set."""
        self._throttles: dict[int, _ArrayThrottle] = {}
        self._starts: set[asyncio.Task[None]] = set()
        """The calls of `start` that are in progress."""
        self._constraints: NodeConstraints | None = None
        self._unchecked: set[str] = set()
        """The selections whose nodes are still being checked."""
        self._obstacles: dict[str, str] = {}
        """Why no node is left, by selection. Like the constraints, this is valid for one round."""
        self._nodes: frozenset[str] | None = None
        """The scheduler's nodes; None until it has been asked."""
        self._listed_at = -math.inf
        self._created_at = loop_time()

    def plan(self, ready: Sequence[ReadyJobs]) -> None:
        """Choose the jobs to hand over in this round."""
        self._planned = []
        self._constraints = None
        self._obstacles = {}
        self._poll_step.jobs_waiting = bool(ready)  # the scheduler is polled while jobs wait for it
        if not ready or len(self._starts) >= MAX_STARTS:
            return
        licences = self._place_step.licences()
        arrays = self._choose_arrays(ready, licences)
        job_count = sum(len(array.ready) for array in arrays)
        # This takes one job of each array in turn, as far as the licences and `--at-once` allow.
        self._planned = plan_round_robin(arrays, limit=job_count, licences=licences)
        self._users = {array.number: array.user for array in arrays}

    def _choose_arrays(self, ready: Sequence[ReadyJobs], licences: Licences) -> list[ReadyJobs]:
        """Return the submissions to hand over now, each cut to the jobs that fit in its share of the scheduler.

        A submission that the scheduler has recently refused is cut further by its throttle, which this then loosens.
        """
        pending = [attempt for attempt in self._tracker if attempt.report.phase in QUEUED_PHASES or not attempt.started]
        pending_counts = Counter(attempt.key.id.number for attempt in pending)
        # The submissions that compete for a share. One whose pending jobs are all held does not.
        competing = {attempt.key.id.number for attempt in pending if not attempt.frozen}
        # The submissions with an array that the scheduler has not confirmed yet.
        unconfirmed = {attempt.key.id.number for attempt in pending if not attempt.started}
        submission_count = len(competing | {submission.number for submission in ready})
        share = max(1, min(MAX_ARRAY, SHARED_CAPACITY // submission_count))

        arrays: list[ReadyJobs] = []
        job_count = 0
        for submission in sorted(ready, key=lambda submission: (-submission.priority, submission.number)):
            number = submission.number
            room = share - pending_counts[number]
            # To avoid small arrays, wait until half of the share is free, or until all ready jobs fit.
            if room < share / 2 and room < len(submission.ready):
                continue
            if len(competing) >= MAX_SUBMISSIONS and number not in competing:
                continue
            # `limit_obstacle` says whether `--at-once` or a licence blocks the submission.
            if limit_obstacle(submission, licences) or self._find_obstacle(submission.spec.where):
                continue
            throttle = self._throttles.get(number)
            if throttle:
                if loop_time() < throttle.until or number in unconfirmed:
                    continue  # wait for the end of the pause, and for the answer to the previous array
                room = min(room, throttle.size)
                self._loosen_throttle(submission)

            array = replace(submission, ready=submission.ready[:room])
            arrays.append(array)
            competing.add(number)
            job_count += len(array.ready)
            if job_count >= MAX_ARRAY or len(arrays) + len(self._starts) >= MAX_STARTS:
                self._context.inbox.has_work.set()  # the next round continues
                break
        return arrays

    def _loosen_throttle(self, submission: ReadyJobs) -> None:
        """Double the size of a throttled submission's next array, and drop the throttle once it limits nothing."""
        throttle = self._throttles[submission.number]
        had_room_to_spare = throttle.size > len(submission.ready)
        throttle.size *= 2
        if had_room_to_spare or throttle.size > MAX_ARRAY:
            del self._throttles[submission.number]

    def place(self, limit: int) -> None:
        """Commit the plan, and send all requests that can be sent. `limit` is ignored, as it would split arrays."""
        now = time.time()
        if self._planned:
            self._poll_step.record_handover()  # from now on, the scheduler is polled until it has no jobs left
        for request in self._queue.dispatch.place(self._planned, now, self._engine.name):
            user = self._users[request.key.id.number]
            attempt = self._tracker.add(request, user, now=loop_time(), placed=now)
            self._unsent[attempt] = None

        # Reports in the inbox may name further attempts that must be sent again. Unless there are new jobs to send,
        # wait for these reports, so that all such attempts of a submission go in one array.
        awaits_reports = not self._planned and bool(self._context.inbox.reports)
        arrays: dict[int, list[TrackedAttempt]] = defaultdict(list)
        for attempt in tuple(self._unsent):
            if attempt.started or attempt.ended or attempt.cancel_sent_at is not None:
                del self._unsent[attempt]
            elif not awaits_reports:
                arrays[attempt.key.id.number].append(attempt)

        for attempts in arrays.values():
            if len(self._starts) < MAX_STARTS and not self._find_obstacle(attempts[0].request.spec.where):
                self._send_array(attempts[:MAX_ARRAY])

    def send(self, attempts: Sequence[TrackedAttempt]) -> None:
        """Have `place` send these attempts again, under the same keys: a request that timed out may still arrive."""
        reasons = {}
        for attempt in attempts:
            reasons[attempt.key] = self._find_obstacle(attempt.request.spec.where) or attempt.start_error
        self._queue.dispatch.set_start_progress(reasons)  # users see these as the reasons why the jobs wait
        self._unsent |= dict.fromkeys(attempts)

    def slow_down(self, attempt: TrackedAttempt, reason: str) -> None:
        """Pause the submission of a refused attempt. Otherwise all of its elements would be refused in turn."""
        refused_size = len(attempt.batch)  # the attempts that were sent together
        delay = REFUSAL_DELAY if refused_size > 1 else FULL_DELAY
        next_size = max(1, refused_size // 2)
        self._throttles[attempt.key.id.number] = _ArrayThrottle(next_size, loop_time() + delay, reason)

    def _send_array(self, attempts: Sequence[TrackedAttempt]) -> None:
        """Send attempts of one submission in the background, with the nodes that they may and must not use."""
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
        """Yield each submission's number, and why it is not handed over."""
        for submission in ready:
            reason = limit_obstacle(submission, self._place_step.licences())
            reason = reason or self._find_obstacle(submission.spec.where)
            throttle = self._throttles.get(submission.number)
            if throttle:
                reason = reason or throttle.reason
            reason = reason or f"earlier jobs are waiting in {self._engine.name}"
            is_brief = not self._poll_step.checked or submission.spec.where in self._unchecked  # it will soon change
            yield submission.number, WaitReason(reason, is_brief)

    def _current_constraints(self) -> NodeConstraints:
        if self._constraints is None:
            self._constraints = NodeConstraints(self._engine.name, self._context.fleet, self._queue)
        return self._constraints

    def _find_obstacle(self, where: str) -> str:
        """Return why jobs with this selection cannot be handed over now, or "" if they can."""
        if self._poll_step.outage:
            return self._poll_step.outage
        if not self._poll_step.checked:
            return f"the engine {self._engine.name} is being checked"
        if where not in self._obstacles:
            self._obstacles[where] = self._check_nodes(where)
        return self._obstacles[where]

    def _check_nodes(self, where: str) -> str:
        """Return why jobs with this selection have no node now, or "" if they have one.

        If the answer depends on the scheduler's list of nodes, this asks for it in the background. Until the list and
        the first samples are here, the selection is in `_unchecked`, and the reason says so.
        """
        constraints = self._current_constraints()
        uses_measurements = is_live(where)  # it selects by facts or metrics, and so needs samples of the nodes
        now = loop_time()
        self._unchecked.discard(where)
        needs_node_list = uses_measurements or bool(constraints.excluded)
        if not needs_node_list:
            return constraints.find_obstacle(where, known=())

        if now - self._listed_at > NODE_LIST_AGE:
            self._listed_at = now
            self._context.spawn(self._list_nodes())
        may_wait_for_samples = uses_measurements and now - self._created_at < SAMPLE_TIMEOUT
        if self._nodes is None or (may_wait_for_samples and constraints.awaits_samples(where)):
            self._unchecked.add(where)
            return "nodes are being checked"
        return constraints.find_obstacle(where, known=self._nodes)

    async def _list_nodes(self) -> None:
        """Update the names of the scheduler's nodes. After an error, the earlier list stays, or else an empty one."""
        with contextlib.suppress(GridtuiError):  # a login may be permitted to submit jobs, but not to list nodes
            nodes = await self._engine.list_nodes()
            self._nodes = frozenset(node.name for node in nodes or ())
        if self._nodes is None:
            self._nodes = frozenset()
        self._context.inbox.has_work.set()
