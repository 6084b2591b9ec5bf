"""State that the steps for one engine share: tracked attempts, an inbox and background tasks.

An *attempt* is one run of a job. An attempt on several nodes has one *rank* on each. A node's *backlog* has the
attempts that were *handed over* to it, and that it can start without a dispatcher. A *self-placing* engine is a
scheduler, such as Slurm, that chooses the nodes itself.

All of this state can be rebuilt from the queue, which is authoritative. Times are event loop times, so a controller
that was suspended does not consider its nodes lost.

An attempt is *placed* once it is assigned to a node or a scheduler, and *published* once the queue has its result. A
*licence* is a named resource of which all jobs share a fixed number of units.
"""

from __future__ import annotations

import asyncio
import contextlib
import math
import time
from collections import Counter
from collections.abc import Awaitable, Callable, Coroutine, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from enum import Enum, auto
from typing import Any, NamedTuple

from ... import settings as settings_
from ...errors import EngineError, SshError, StateError
from ..engines.guarded import GuardedEngine, WarningCallback
from ..model import AttemptKey, AttemptReport, JobState, Phase, StartRequest, UnfetchedFiles
from ..placement import Allocation, LoadTrace
from ..queue import PlacedAttempt, Queue
from ..queue.handovers import HandedSubmission
from ..queue.verification import VerificationResult
from ..view import JobView

FINAL_PHASES = (Phase.ENDED, Phase.LOST)
QUEUED_PHASES = (Phase.WAITING, Phase.HELD)
LOCK_RETRY = 0.1
"""Seconds between tries while the queue is locked."""
_STORED_PHASES = {JobState.STARTING: Phase.UNKNOWN, JobState.QUEUED: Phase.WAITING}
"""The phase for a job's state in the queue. Each other state of a placed job has a phase of the same name."""


class RankState(Enum):
    """The state of an attempt's ranks as a whole.

    Only `RankStep` changes it, and only downwards in this list.
    """

    RUNNING = auto()
    """No rank has failed. A new dispatcher begins here too, and catches up as the nodes report."""
    FAILING = auto()
    """A rank has failed. If it is an MPI daemon, mpirun gets time to report that by itself."""
    STOPPING = auto()
    """The remaining ranks are told to stop, until they confirm it or are given up."""
    ENDED = auto()
    """All ranks have ended or are lost. Their logs are saved, and then the queue gets the result."""


@dataclass(slots=True, eq=False)
class RankGroup:
    """The ranks of one attempt, each tracked on its own node."""

    ranks: Sequence[TrackedAttempt]
    state: RankState = RankState.RUNNING
    failed_at: float = math.inf
    stop_sent_at: float = -math.inf


@dataclass(slots=True, eq=False)
class TrackedAttempt:
    """An attempt that is placed and not yet published."""

    request: StartRequest
    user: str
    node: str
    """Empty until a self-placing engine has chosen a node."""
    report: AttemptReport
    """Its last known state. The phase is UNKNOWN until the node has confirmed the attempt."""
    start_error: str = ""
    """The engine's error from the last `start`, if any."""
    ended: bool = False
    """The attempt has ended, but its outputs are not fetched yet."""
    changed_at: float = 0.0
    """When the engine last sent an unsolicited report."""
    hold_requested: bool = False
    """The last request sent to the node: freeze (True) or resume."""
    hold_sent_at: float | None = None
    send_task: asyncio.Task[None] | None = None
    fetch_task: asyncio.Task[None] | None = None
    batch: tuple[AttemptKey, ...] = ()
    """Attempts whose start requests are sent in the same message."""
    cancel_sent_at: float | None = None
    is_interrupted: bool = False
    """The last request to cancel it asked for SIGINT."""
    placed: float = 0.0
    """When the attempt was placed, as `time.time()`."""
    group: RankGroup | None = field(default=None, repr=False)
    last_checkpoint_task: asyncio.Task[None] | None = None
    """Fetches the checkpoint after a crash."""
    keeps_files: bool = False
    """This rank has files that were not fetched."""
    handed_over: bool = False
    """The attempt is in its node's backlog. Until `started` confirms that, it may be running."""
    is_continued: bool = False
    """It has ended, and the node may be running the next one."""
    is_reported: bool = False
    """This dispatcher has heard of it from its node."""

    @property
    def key(self) -> AttemptKey:
        return self.request.key

    @property
    def ranks(self) -> Sequence[TrackedAttempt]:
        """All ranks of the attempt. An attempt on one node is its own only rank."""
        return self.group.ranks if self.group else (self,)

    @property
    def started(self) -> bool:
        """Whether the node has confirmed that it has the attempt."""
        return self.report.phase is not Phase.UNKNOWN

    @property
    def frozen(self) -> bool:
        return self.report.phase in (Phase.FROZEN, Phase.HELD)

    @property
    def holds_resources(self) -> bool:
        """Whether the attempt may be using its node's resources."""
        if self.handed_over:
            # An attempt in a backlog holds nothing. But if an earlier dispatcher has sent it, the node may have started
            # it since. So it counts until the node has reported on it.
            is_from_earlier_dispatcher = self.send_task is None
            return is_from_earlier_dispatcher and not self.started
        return not self.ended or self.is_continued  # the node may be using the resources for the job's next attempt

    @property
    def in_flight(self) -> bool:
        """Whether the start request is being sent. The attempt is not polled meanwhile."""
        return self.send_task is not None and not self.send_task.done()


@dataclass(slots=True, eq=False)
class TrackedNode:
    """The attempts and polling state of one node."""

    attempts: dict[AttemptKey, TrackedAttempt] = field(default_factory=dict)
    arriving: dict[AttemptKey, Allocation] = field(default_factory=dict)
    """Attempts of backlogs that are about to start here."""
    last_contact: float = 0.0
    unresponsive_for: float = 0.0
    """Seconds without contact during which other nodes responded. At other times, the controller may be offline."""
    polled_at: float | None = None
    polling: bool = False
    idle_since: float | None = None
    """Since when the engine has been connected to the node without need."""
    failed_polls: int = 0
    """Consecutive polls without a response."""
    version: int = 0
    """Counts changes of the reserved resources, to invalidate the cached offer."""
    trace: LoadTrace = field(default_factory=LoadTrace)
    """The history of the CPUs that this queue's jobs hold here, to tell their load from that of other programs."""


class AttemptTracker:
    """The attempts that the dispatcher follows, by key and by node, and the resources that they hold."""

    def __init__(self, licences: Counter[str] | None = None) -> None:
        self.licences = Counter[str]() if licences is None else licences
        """Units in use, shared with the trackers of other engines."""
        self._attempts: dict[AttemptKey, TrackedAttempt] = {}
        self._nodes: dict[str, TrackedNode] = {}
        self._usage: dict[str, float] = {}
        self.backlogs: dict[int, dict[str, dict[AttemptKey, TrackedAttempt]]] = {}
        """The attempts that are handed over, by submission and node."""
        self.responded: set[str] = set()
        """Nodes that responded since the poller's last check."""

    def __len__(self) -> int:
        return len(self._attempts)

    def __contains__(self, key: AttemptKey) -> bool:
        return key in self._attempts

    def __iter__(self) -> Iterator[TrackedAttempt]:
        return iter(tuple(self._attempts.values()))

    def get(self, key: AttemptKey) -> TrackedAttempt | None:
        return self._attempts.get(key)

    def get_all(self, keys: Iterable[AttemptKey]) -> list[TrackedAttempt]:
        """Return those of these attempts that are tracked."""
        return [self._attempts[key] for key in keys if key in self._attempts]

    def node(self, node: str, now: float = 0.0) -> TrackedNode:
        """Return the node's record. A new one has its last contact at `now`."""
        if node not in self._nodes:
            self._nodes[node] = TrackedNode(last_contact=now)
        return self._nodes[node]

    def nodes(self) -> Iterable[tuple[str, TrackedNode]]:
        return tuple(self._nodes.items())

    def discount_stall(self, seconds: float, now: float) -> None:
        """Do not count the time for which this process was stalled (Ctrl-Z, no free CPU) against any node."""
        for record in self._nodes.values():
            record.last_contact = min(now, record.last_contact + seconds)

    def add(
        self, request: StartRequest, user: str, now: float, placed: float, node: str = "", handed_over: bool = False
    ) -> TrackedAttempt:
        """Track an attempt, with each rank on its own node, and return its first rank.

        This also counts its licences and CPUs as used. An attempt that is tracked already is returned unchanged. `now`
        is event loop time, and `placed` is the time of the placement as `time.time()`. `node` is used if the request
        names none, as with a self-placing engine.
        """
        existing = self._attempts.get(request.key)
        if existing:
            return existing
        ranks = [
            TrackedAttempt(rank, user, rank.node or node, AttemptReport(rank.key, Phase.UNKNOWN))
            for rank in request.split_ranks()
        ]
        # A request without a node goes to a scheduler, which manages the ranks itself.
        group = RankGroup(ranks) if request.spec.has_ranks and request.node else None
        self.licences.update(request.spec.licences)
        for attempt in ranks:
            attempt.group = group
            attempt.placed = placed
            attempt.handed_over = handed_over
            self._register(attempt, now)
            self._update_usage(attempt, request.spec.needs.cpus, when=placed)
        return ranks[0]

    def _register(self, attempt: TrackedAttempt, now: float) -> None:
        """Store an attempt by its key and in its node's record. If it is handed over, also store it in `backlogs`."""
        key = attempt.key
        record = self.node(attempt.node, now)
        if not record.attempts:  # a node's silence counts only from its first attempt on
            record.last_contact = max(record.last_contact, now)
            record.unresponsive_for = 0.0
        self._attempts[key] = attempt
        record.attempts[key] = attempt
        if attempt.handed_over:
            backlogs_by_node = self.backlogs.setdefault(key.id.number, {})
            backlogs_by_node.setdefault(attempt.node, {})[key] = attempt

    def restore(self, queue: Queue, attempts: Iterable[PlacedAttempt], now: float) -> None:
        """Track those of the queue's attempts that are not tracked yet.

        They come from an earlier dispatcher, or from a node that has returned.
        """
        new = {stored.attempt.key: stored for stored in attempts if stored.attempt.key not in self}
        oldest_first = sorted(new, key=lambda key: new[key].attempt.placed)
        for request in queue.dispatch.start_requests(oldest_first):  # rebuilds each attempt's request from the queue
            stored = new[request.key]
            # A queued job whose request names a node waits in the backlog there. Without a node, it is in a scheduler.
            handed_over = bool(request.node) and stored.state is JobState.QUEUED
            first_rank = self.add(
                request,
                stored.user,
                now,
                placed=stored.attempt.placed,
                node=stored.attempt.node,
                handed_over=handed_over,
            )
            if handed_over:
                phase = Phase.UNKNOWN  # the node may have started it since
            elif stored.state in _STORED_PHASES:
                phase = _STORED_PHASES[stored.state]
            else:
                phase = Phase(stored.state)  # the phase with the same name as the state
            for rank in first_rank.ranks:
                rank.report = AttemptReport(rank.key, phase)
            if stored.attempt.ended is not None:
                self.mark_ended(first_rank)

    def move(self, attempt: TrackedAttempt, node: str, now: float) -> None:
        """Record the node that a self-placing engine chose."""
        if node and node != attempt.node:
            self.node(attempt.node).attempts.pop(attempt.key, None)
            attempt.node = node
            self.node(node, now).attempts[attempt.key] = attempt

    def mark_ended(self, attempt: TrackedAttempt) -> None:
        """Release the resources of an ended attempt. It stays tracked until its outputs are fetched."""
        if not attempt.ended:
            self.licences.subtract(attempt.request.spec.licences)
            for rank in attempt.ranks:
                rank.ended = True
                self._update_usage(rank, -rank.request.spec.needs.cpus, time.time())

    def remove(self, key: AttemptKey) -> TrackedAttempt | None:
        """Stop tracking an attempt and its ranks. Returns the attempt, or None if it was not tracked."""
        attempt = self._attempts.get(key)
        if attempt:
            self.mark_ended(attempt)
            self._leave_backlog(attempt)
            record = self.node(attempt.node)
            # A continued attempt has held its resources until now. A new version says that they have become free.
            if attempt.is_continued:
                record.version += 1
            for rank in attempt.ranks:
                del self._attempts[rank.key]
                self.node(rank.node).attempts.pop(rank.key, None)
        return attempt

    def shares(self, node: str) -> list[Allocation]:
        """Return the resources that attempts hold on the node."""
        record = self.node(node)
        held = [
            Allocation(attempt.request.spec.needs, attempt.request.gpus, attempt.placed, queue=attempt.key.queue)
            for attempt in record.attempts.values()
            if attempt.holds_resources
        ]
        return [*held, *record.arriving.values()]

    def _update_usage(self, attempt: TrackedAttempt, cpus: float, when: float) -> None:
        """Add `cpus` to the user's usage, and record the node's new load. A negative number releases CPUs.

        `when` is the time of the change as `time.time()`. An attempt in a backlog uses no CPUs.
        """
        held = self._usage.get(attempt.user, 0.0)
        if not attempt.handed_over:
            held += cpus
        if held > 1e-9:  # less is a rounding error
            self._usage[attempt.user] = held
        else:
            self._usage.pop(attempt.user, None)

        if attempt.request.node:  # a request without a node goes to a self-placing engine, which needs no load
            self._record_load(attempt, when)

    def _record_load(self, attempt: TrackedAttempt, when: float) -> None:
        """Note in the record of the attempt's node that its reserved resources have changed at the time `when`."""
        record = self.node(attempt.node)
        if not attempt.handed_over:
            running = (other for other in record.attempts.values() if not (other.ended or other.handed_over))
            cpus_in_use = sum(other.request.spec.needs.cpus for other in running)
            record.trace.record(cpus_in_use, when)
        record.version += 1

    def confirm_handover(self, attempt: TrackedAttempt, elapsed: float) -> None:
        """Record that a node has started an attempt of its backlog, `elapsed` seconds ago."""
        self._leave_backlog(attempt)
        self._update_usage(attempt, attempt.request.spec.needs.cpus, time.time() - elapsed)

    def _leave_backlog(self, attempt: TrackedAttempt) -> None:
        """Remove the attempt from `backlogs` if it is there, and leave no empty entries behind."""
        if not attempt.handed_over:
            return
        attempt.handed_over = False
        number = attempt.key.id.number
        backlogs_by_node = self.backlogs[number]
        del backlogs_by_node[attempt.node][attempt.key]
        if not backlogs_by_node[attempt.node]:
            del backlogs_by_node[attempt.node]
        if not backlogs_by_node:
            del self.backlogs[number]

    def record_contact(self, node: str, now: float) -> None:
        record = self.node(node, now)
        record.last_contact = now
        record.unresponsive_for = 0.0
        self.responded.add(node)

    @property
    def usage(self) -> Mapping[str, float]:
        """Reserved CPUs per user."""
        return self._usage


class AttemptOutputs(NamedTuple):
    """The result of fetching an ended attempt's outputs; see `Queue.dispatch.publish`."""

    key: AttemptKey
    directory: str = ""
    ok: bool = True
    note: str = ""
    remaining: UnfetchedFiles | None = None
    final: bool = False
    """The job has failed in a way that a retry would not fix."""
    verification: VerificationResult | None = None


class DispatchInbox:
    """Results of background tasks, waiting for the dispatcher's next round."""

    def __init__(self, has_work: asyncio.Event, by_node: bool) -> None:
        """`has_work` wakes the dispatcher. `by_node` is false if one scheduler reports for all nodes."""
        self.has_work = has_work
        self._by_node = by_node
        self.reports: dict[tuple[AttemptKey, str], AttemptReport] = {}
        """Only the latest report per attempt and node, so that a flood cannot exhaust memory."""
        self.outputs: list[AttemptOutputs] = []

    def add_reports(self, reports: Iterable[AttemptReport]) -> None:
        """Store reports, and wake the dispatcher. Each replaces the attempt's earlier one, unless that was final."""
        for report in reports:
            node = report.node if self._by_node else ""
            source = (report.key, node)
            earlier = self.reports.get(source)
            if earlier is None or earlier.phase not in FINAL_PHASES:  # the end may arrive before the reply to the start
                self.reports[source] = report
        self.has_work.set()

    def add_outputs(self, outputs: AttemptOutputs) -> None:
        self.outputs.append(outputs)
        self.has_work.set()


@dataclass(slots=True)
class DispatchContext:
    """The services and state of one engine during a dispatcher run."""

    queue: Queue
    engine: GuardedEngine
    fleet: JobView
    settings: settings_.JobSettings
    on_warning: WarningCallback
    tracker: AttemptTracker
    inbox: DispatchInbox
    spawn: Callable[[Coroutine[Any, Any, object]], asyncio.Task[None]]
    copy_queue: Callable[[], Awaitable[None]] | None = None
    """Updates the queue's copies on nodes (`jobs.replicas`). None if it has none."""
    handed_over: Mapping[int, HandedSubmission] = field(default_factory=dict)
    """The submissions whose jobs are to wait in backlogs, by number."""
    finishing: set[asyncio.Task[None]] = field(default_factory=set)
    """Tasks that a stopping dispatcher waits for, briefly."""

    def may_repeat(self, key: AttemptKey) -> bool:
        """Whether the job may run elsewhere if its node stays silent. It may not after an explicit `job handover`."""
        submission = self.handed_over.get(key.id.number)
        return submission is None or submission.mode != "explicit"

    def await_at_stop(self, task: asyncio.Task[None]) -> None:
        """Make a stopping dispatcher wait briefly for this task before it cancels it."""
        self.finishing.add(task)
        task.add_done_callback(self.finishing.discard)

    async def replicate(self) -> None:
        """Wait until the copies of the queue, if any, have its changes so far."""
        if self.copy_queue:
            await self.copy_queue()

    def add_replies(self, reports: Iterable[AttemptReport], asked_at: float) -> None:
        """Put the engine's replies to a call that began at `asked_at` in the inbox, except outdated ones."""
        self.inbox.add_reports(report for report in reports if not self._is_outdated(report, asked_at))

    def _is_outdated(self, reply: AttemptReport, asked_at: float) -> bool:
        """Whether the scheduler has reported a change of this attempt by itself since the call at `asked_at`.

        The reply may then have an older phase, which would look as if the job had been queued again. A final reply is
        never outdated.
        """
        if not self.engine.self_placing or reply.phase in FINAL_PHASES:
            return False
        attempt = self.tracker.get(reply.key)
        return attempt is not None and attempt.changed_at >= asked_at

    async def retry_locked[Result](self, operation: Callable[[], Result]) -> Result:
        """Retry a queue operation until the file is unlocked, without blocking the event loop."""
        while True:
            with contextlib.suppress(StateError), self.queue.nonblocking():
                return operation()
            await asyncio.sleep(LOCK_RETRY)

    async def show_note(self, keys: Iterable[AttemptKey], note: str) -> None:
        """Show a note as the reason of these attempts' jobs."""
        notes = dict.fromkeys(keys, note)
        await self.retry_locked(lambda: self.queue.engines.set_notes(notes))


def loop_time() -> float:
    return asyncio.get_running_loop().time()


class DispatchTasks:
    """The background tasks of one dispatcher run."""

    def __init__(self) -> None:
        self.task_group = asyncio.TaskGroup()
        self.tasks: set[asyncio.Task[None]] = set()

    def spawn(self, work: Coroutine[Any, Any, object]) -> asyncio.Task[None]:
        """Run a background task that ends with the dispatcher."""
        task = self.task_group.create_task(_ignore_engine_errors(work))
        self.tasks.add(task)
        task.add_done_callback(self.tasks.discard)
        task.add_done_callback(lambda _: work.close())  # in case the task is cancelled before it starts
        return task


async def _ignore_engine_errors(work: Coroutine[Any, Any, object]) -> None:
    """Ignore engine and connection errors. The operation is retried later, or is unsupported."""
    with contextlib.suppress(SshError, EngineError):
        await work
