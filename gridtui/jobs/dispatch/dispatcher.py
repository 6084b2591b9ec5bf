"""The dispatch loop: apply reports, publish results, place jobs.

An *attempt* is one run of a job. Only the process that holds the queue's *lease* dispatches, and so changes the state
of attempts. It works in *rounds*. Each engine that has attempts or ready jobs gets an `EngineLoop`, and these loops
share only the queue and the licences. A *visit* is a short dispatch by a command that does not stay. A node's *backlog*
has the jobs that it can start without a dispatcher.

All state outside the queue may be lost: a new dispatcher polls every node for the attempts that the queue lists.
Commits precede messages. An attempt is stored before its node gets the request, and it is removed from the node only
after its result and outputs are stored.

A *submission* is one job or an array, and has a number. A *licence* is a named resource of which all jobs share a fixed
number of units. A *drain* closes a node to new jobs. Inside `queue.nonblocking()`, a locked queue raises StateError
soon, instead of stalling the event loop.
"""

from __future__ import annotations

import asyncio
import contextlib
import time
from collections import Counter, defaultdict
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from functools import partial
from itertools import chain
from typing import TYPE_CHECKING

from ..._base.fanout import Stop
from ..._base.store.database import is_damaged
from ..._base.ticks import wait_for_tick
from ...errors import EngineError, GridtuiError, SshError, StateError, UsageError
from ...model.engines import SSH_ENGINE, is_scheduler
from ..engines.guarded import WarningCallback
from ..files.logs import JobLogStore
from ..model import AttemptKey, Phase, ReadyJobs
from ..queue import Queue, WakeSocket
from ..queue.dispatching import DAY
from ..shells import remove_ended_records
from ..staging import snapshots
from ..view import JobView
from . import poll
from .audit import AuditStep
from .cluster.drains import forward_drain
from .context import (
    AttemptTracker,
    DispatchContext,
    DispatchInbox,
    DispatchTasks,
)
from .engine_loop import EngineLoop
from .engine_set import EngineSet
from .notify import NotifyStep
from .place import WaitReason, WaitReasons
from .routing import EngineRouter
from .start import StartStep

if TYPE_CHECKING:
    from ..replicas import Replicas

VISIT_TICK = 0.1
"""Seconds between the rounds of a visit, at most."""
TICK = 1.0
"""Seconds between checks of unresponsive nodes and of jobs that found no node."""
IDLE_TICKS = 5
"""After this many ticks without jobs or wake-ups, only one in this many ticks does any work."""
PRUNE_BATCH = 500
"""Submissions deleted per transaction."""
TIME_SLICE = 0.03
"""Seconds of work after which a round lets other tasks run."""
MAX_YIELD = 0.25
"""The most seconds for which it then pauses."""
REMOVAL_TIMEOUT = 4.0
"""Seconds that a finished dispatcher waits for schedulers to remove ended attempts. The next one removes the rest."""
PRUNE_INTERVAL = 3600.0
WARN_AFTER = 3.0
"""Seconds until an unusable queue (full disk, locked file) is reported."""
FAST_RETRY = 0.1
"""Seconds between retries before that warning."""
SLOW_RETRY = 2.0
"""Seconds between retries after it."""

_DrainRequests = dict[tuple[bool, str], list[str]]
"""Nodes, by whether they are to be drained or undrained, and by the reason."""


class _Visit:
    """The progress of one visit. It first starts what fits, and then waits until the queue and the nodes agree."""

    def __init__(self, timeout: float, awaited: Collection[int] | None) -> None:
        """See `Dispatcher.visit` for the arguments."""
        self._deadline = time.monotonic() + timeout
        self._awaited = awaited
        self.has_begun = False
        self.is_starting_jobs = True

    def advance(self, loops: Collection[EngineLoop]) -> bool:
        """Check the engines after a round. Returns whether the visit is over."""
        is_late = time.monotonic() > self._deadline
        if is_late and self._awaited is None:
            return True

        # First phase: the engines start the jobs that fit.
        if self.is_starting_jobs:
            if all(self._has_finished_starting(loop, is_late) for loop in loops):
                self.is_starting_jobs = False  # this pauses the engines from the next round on
            return False

        # Second phase: wait. Even after the timeout, the awaited results and the transfers to nodes are completed.
        if self._awaited and any(loop.is_fetching(self._awaited) for loop in loops):
            return False
        if is_late:
            return not any(loop.is_sending for loop in loops)
        # An engine is settled when its nodes have answered, and have obeyed all requests.
        return all(loop.is_settled for loop in loops)

    @staticmethod
    def _has_finished_starting(loop: EngineLoop, is_late: bool) -> bool:
        """Whether the engine starts no more jobs. After the timeout, only the filling of backlogs is awaited."""
        if loop.is_paused or loop.has_placed_all:
            return True
        return is_late and not loop.is_filling


class Dispatcher:
    """Dispatches the jobs of one inventory through all engines that its jobs use. The lease holder calls `run` once."""

    def __init__(
        self,
        queue: Queue,
        waker: WakeSocket,
        engines: EngineSet,
        fleet: JobView,
        on_warning: WarningCallback,
        replicas: Replicas | None = None,
    ) -> None:
        """`waker` comes from the queue's lease. `on_warning` receives non-fatal errors."""
        self._queue = queue
        self._waker = waker
        self.engines = engines
        self._fleet = fleet
        self._on_warning = on_warning
        self._settings = fleet.settings.jobs
        self._replicas = replicas
        self._engine_loops: dict[str, EngineLoop] = {}
        self._background = DispatchTasks()
        self._has_work = asyncio.Event()
        self._logs = JobLogStore(queue.id)
        self._router = EngineRouter(fleet)
        self._reasons = WaitReasons(queue, fleet, self._explain)
        self._audit_step = AuditStep(queue, fleet)
        self._notify_step = NotifyStep(queue, fleet.settings.notify, on_warning)
        self._licences: Counter[str] = Counter()
        self._foreign_licences: Counter[str] = Counter()
        """The part of `_licences` that the jobs of other inventories hold."""
        self._restored = False
        self._drains_forwarded = False
        self._queue_failed_at: float | None = None
        self._queue_warned = False
        self._watcher_warning = ""
        """The one that the lease has."""
        self._idle_ticks = 0
        self._is_paused_by_visit: Callable[[str], bool] | None = None
        """Tells whether the engine with this name must not start jobs. None if this dispatcher is not on a visit."""
        self.before_placing: Callable[[], None] = lambda: None
        """Called in each round, after the waiting jobs have been read. If it raises StateError, they go on waiting."""

    @property
    def reserved_nodes(self) -> Mapping[int, str]:
        """The node that is reserved for each large submission."""
        nodes: dict[int, str] = {}
        for engine_loop in self._engine_loops.values():
            nodes.update(engine_loop.place_step.reserved_nodes)
        return nodes

    @property
    def is_current(self) -> bool:
        """Whether the queue and the schedulers agree: each has been polled for its attempts, and sent the drains."""
        forwarded = self._drains_forwarded or not self._queue.engines.drain_requests()
        return forwarded and all(engine_loop.is_current for engine_loop in self._engine_loops.values())

    async def run(self, stop: Stop | None = None, until: Callable[[], bool] | None = None) -> None:
        """Dispatch until `stop` is requested or `until` returns true.

        Attempts keep running afterwards. Raises StateError for a damaged queue.
        """
        stop = stop or Stop()
        stop.listen(self._has_work.set)
        self._loop = asyncio.get_running_loop()
        try:
            async with self._background.task_group:
                try:
                    self._start_background_tasks()
                    await self._run_rounds(stop, until)
                    await self._finish_pending_work()
                finally:
                    for task in self._background.tasks:
                        task.cancel()
                    with contextlib.suppress(StateError), self._queue.nonblocking():
                        self._queue.dispatch.clear_wait_reasons()  # they are stale without a dispatcher
        except ExceptionGroup as group:
            # Callers expect a plain GridtuiError, not a group. Anything else is a bug, and is raised as it is.
            _, unexpected_errors = group.split(GridtuiError)
            if unexpected_errors:
                raise
            raise _find_first_error(group) from None

    def _start_background_tasks(self) -> None:
        self._background.spawn(self._watch_wakeups())
        self._background.spawn(self._forward_drains())
        self._background.spawn(self._tick())
        self._background.spawn(self._audit_step.run())
        self._background.spawn(self._notify_step.run())
        if self._replicas:
            self._background.spawn(self._replicas.run())

    async def _run_rounds(self, stop: Stop, until: Callable[[], bool] | None) -> None:
        """Run a round whenever there is work, until `stop` is requested or `until` returns true."""
        while not stop.count:  # `count` is the number of requests to stop
            self._has_work.clear()
            try:
                with self._queue.nonblocking():
                    if not self._restored:
                        self._restore()
                    if until and until():
                        return
                await self._run_round()
            except StateError as error:
                await self._handle_queue_error(error)
            await self._has_work.wait()

    async def _finish_pending_work(self) -> None:
        """Before stopping, complete the audit log, the notifications, the queue's copies and the last requests."""
        await self._audit_step.record()
        await self._notify_step.announce(last=True)
        if self._replicas:
            await self._replicas.copy()
        for engine_loop in self._engine_loops.values():
            engine_loop.power_step.report_awake()  # warn of nodes that were woken for jobs, and now stay on

        finishing: list[asyncio.Task[None]] = []
        for engine_loop in self._engine_loops.values():
            finishing += engine_loop.finishing  # background tasks that should not be cut off, such as removals
        if finishing:
            await asyncio.wait(finishing, timeout=REMOVAL_TIMEOUT)

    async def visit(
        self,
        timeout: float,
        starts: Callable[[str], bool],
        awaited: Collection[int] | None,
        asked: Collection[str] = (),
    ) -> set[str]:
        """Dispatch until the queue and the nodes agree, and return the nodes that did not answer.

        Call it instead of `run`. The engines whose names `starts` accepts first start what fits now. If `awaited` is
        None, the visit ends at the `timeout`. Otherwise it still completes the transfers to nodes, and the fetches of
        the results of the `awaited` submissions. The `asked` nodes are polled even if their attempts count as lost.
        """
        visit = _Visit(timeout, awaited)
        self._is_paused_by_visit = lambda engine: not (visit.is_starting_jobs and starts(engine))

        def begin() -> None:
            visit.has_begun = True
            self._background.spawn(self._request_frequent_rounds())
            if asked:
                self._get_engine_loop(SSH_ENGINE).ask(asked)

        def is_done() -> bool:
            """`run` calls this before each round."""
            if not visit.has_begun:
                begin()  # it spawns a task, which is possible only inside `run`
                return False
            return visit.advance(self._engine_loops.values())

        await self.run(until=is_done)
        silent_nodes: set[str] = set()
        for engine_loop in self._engine_loops.values():
            silent_nodes |= engine_loop.list_silent_nodes()
        return silent_nodes

    async def _request_frequent_rounds(self) -> None:
        while True:
            await asyncio.sleep(VISIT_TICK)
            self._has_work.set()

    def _restore(self) -> None:
        """Take over the stored attempts, by creating a loop for each engine that has attempts or had some recently.

        Raises UsageError if only the default engine is in use, and it cannot be loaded. With several engines, one that
        cannot be loaded only counts as unavailable.
        """
        self._queue.dispatch.clear_wait_reasons()
        attempts = [placed.attempt for placed in self._queue.placed()]
        default = self.engines.default
        engine_names = {default} | {attempt.engine for attempt in attempts}
        ready_by_engine, _ = self._route(self._queue.dispatch.ready_jobs(time.time()))
        uses_only_default = engine_names.union(ready_by_engine) == {default}
        if uses_only_default:
            self.engines.get(default)  # raises if it cannot be loaded

        # A scheduler that was used recently may still have ended attempts to remove.
        recently_used = self._queue.engines.used(time.time() - self._settings.keep * DAY)
        engine_names.update(recently_used)
        engine_names.discard("")  # an old release has stored attempts without an engine; they are assigned below
        for name in sorted(engine_names):
            self._get_engine_loop(name)

        without_engine: dict[str, set[AttemptKey]] = defaultdict(set)
        for attempt in attempts:
            if not attempt.engine:
                without_engine[attempt.node].add(attempt.key)
        if without_engine:
            self._assign_engines(without_engine)
        self._restored = True

    def _assign_engines(self, keys_by_node: Mapping[str, set[AttemptKey]]) -> None:
        """Find the engines of attempts that an old release has stored without one."""
        candidates = self.engines.earlier_engines()
        if len(candidates) == 1:  # no need to ask
            self._get_engine_loop(candidates[0]).adopt(chain.from_iterable(keys_by_node.values()))
            return
        for node, keys in keys_by_node.items():
            # Only a scheduler can have an attempt without a node.
            possible_engines = [name for name in candidates if node or is_scheduler(name)]
            self._background.spawn(self._find_engine(node, keys, possible_engines))

    def _get_engine_loop(self, name: str) -> EngineLoop:
        """Return an engine's loop, which is created on first use. During a visit, also update whether it is paused."""
        if name not in self._engine_loops:
            self._engine_loops[name] = self._create_engine_loop(name)
        engine_loop = self._engine_loops[name]
        if self._is_paused_by_visit is not None:
            engine_loop.is_paused = self._is_paused_by_visit(name)
            # A `StartStep` chooses the nodes itself. A visit disconnects soon, so the step must avoid the nodes whose
            # jobs would end with our connection.
            if isinstance(engine_loop.start_step, StartStep):
                engine_loop.start_step.is_leaving = True
        return engine_loop

    def _create_engine_loop(self, name: str) -> EngineLoop:
        engine = self.engines.get_or_unavailable(name)
        context = DispatchContext(
            queue=self._queue,
            engine=engine,
            fleet=self._fleet,
            settings=self._settings,
            on_warning=self._on_warning,
            tracker=AttemptTracker(self._licences),
            # A self-placing engine is a scheduler, which reports for all nodes. Otherwise each node reports by itself.
            inbox=DispatchInbox(self._has_work, by_node=not engine.self_placing),
            spawn=self._background.spawn,
            copy_queue=self._replicas.copy if self._replicas else None,
        )
        return EngineLoop(context, self._logs)

    def _route(self, ready: Iterable[ReadyJobs]) -> tuple[dict[str, list[ReadyJobs]], dict[int, str]]:
        """Group submissions by the name of their engine.

        The second result says, by submission number, why a submission has no engine. That can happen when the inventory
        has changed.
        """
        routed: dict[str, list[ReadyJobs]] = defaultdict(list)
        reasons = {}
        last_spec = None
        engine = ""
        for submission in ready:
            try:
                if submission.spec is not last_spec:  # thousands may share one, and so have the same engine
                    engine = self._router.engine_for(submission.spec)
                    last_spec = submission.spec
                routed[engine].append(submission)
            except UsageError as error:
                reasons[submission.number] = str(error)
        return routed, reasons

    def _explain(self, ready: Sequence[ReadyJobs]) -> dict[int, WaitReason]:
        """Return why each of these submissions is waiting, by its number."""
        routed, unrouted = self._route(ready)
        reasons = {number: WaitReason(text) for number, text in unrouted.items()}
        for name, submissions in routed.items():
            reasons.update(self._get_engine_loop(name).start_step.explain(submissions))
        return reasons

    def _list_steps(self) -> Iterator[Callable[[], None]]:
        """Yield the steps of one round. Each runs before the next is yielded, so the later ones see its effects.

        First each engine applies its reports, stores its results and sends the user's requests. Then the jobs that are
        ready after that are divided among the engines, and each plans and starts its own.
        """
        for engine_loop in tuple(self._engine_loops.values()):
            yield engine_loop.receive
            yield engine_loop.publish
            yield engine_loop.send_requests

        with self._queue.nonblocking():
            if self._settings.licences:
                self._count_foreign_licences()
            ready_by_engine, _ = self._route(self._queue.dispatch.ready_jobs(time.time()))
            self.before_placing()
            engine_names = dict.fromkeys([*self._engine_loops, *ready_by_engine])
            engine_loops = [self._get_engine_loop(name) for name in engine_names]

        for engine_loop in engine_loops:
            ready = ready_by_engine[engine_loop.engine.name]
            if any(other is not engine_loop and other.start_step.has_plan for other in engine_loops):
                # Another engine has planned jobs that have not started yet, and they may need the free licence units.
                ready = [submission for submission in ready if not submission.spec.licences]
            yield partial(engine_loop.plan, ready)
            yield engine_loop.place

    def _count_foreign_licences(self) -> None:
        """Update the licence units in use with those that the jobs of other inventories hold now."""
        held = self._queue.dispatch.count_foreign_licences()
        self._licences.subtract(self._foreign_licences)
        self._licences.update(held)
        self._foreign_licences = held

    async def _run_round(self) -> None:
        """Run each step once, leaving half of the time to node messages and other tasks on the event loop."""
        began = self._loop.time()
        for step in self._list_steps():
            with self._queue.nonblocking():  # a step that raises StateError can be repeated
                step()
            took = self._loop.time() - began
            if took > TIME_SLICE:
                await asyncio.sleep(min(took, MAX_YIELD))
                began = self._loop.time()
        await asyncio.sleep(self._loop.time() - began)  # pause for as long as the last steps took

        # The whole round has worked, so an earlier problem with the queue is over.
        self._queue_failed_at = None
        if self._queue_warned:
            self._queue_warned = False
            self._on_warning(None, "the job queue is available again")

    async def _handle_queue_error(self, error: StateError) -> None:
        """Warn once about an unusable queue and schedule a retry. Re-raises the error if the queue is damaged."""
        if is_damaged(error):
            raise error
        now = self._loop.time()
        if self._queue_failed_at is None:
            self._queue_failed_at = now
        persistent = now - self._queue_failed_at >= WARN_AFTER
        if persistent and not self._queue_warned:
            self._queue_warned = True
            self._on_warning(None, f"{error}; running jobs continue, but dispatching is paused")
        await asyncio.sleep(SLOW_RETRY if persistent else FAST_RETRY)
        self._has_work.set()

    # ---- background tasks ----

    async def _find_engine(self, node: str, keys: set[AttemptKey], names: Sequence[str]) -> None:
        """Ask the engines in `names` for a node's attempts that were stored without an engine.

        Guessing would run a job twice if `jobs.engine` has changed. If no engine claims an attempt in time, it goes
        to the first that has not answered, or else to the first of all.
        """
        deadline = self._loop.time() + self._settings.lost_after
        unanswered = list(names)
        while keys:  # `_ask_engine` removes the keys that an engine claims
            with contextlib.suppress(StateError, UsageError):
                for name in tuple(unanswered):
                    if keys and await self._ask_engine(name, node, keys):
                        unanswered.remove(name)
                if keys and (not unanswered or self._loop.time() > deadline):
                    likeliest = unanswered[0] if unanswered else names[0]
                    engine = self.engines.get(likeliest)  # raises for a misspelt name, which must not get the attempts
                    self._get_engine_loop(engine.name).adopt(keys)
                    return
            await asyncio.sleep(poll.POLL_RETRY)

    async def _ask_engine(self, name: str, node: str, keys: set[AttemptKey]) -> bool:
        """Give an engine the attempts that it knows, and remove them from `keys`. Returns whether it has answered."""
        with contextlib.suppress(SshError, EngineError, UsageError):
            reports = await self.engines.get(name).poll(node, list(keys))
            if not reports:  # an engine that answers reports every key, if only as UNKNOWN
                return False
            known = keys & {report.key for report in reports if report.phase is not Phase.UNKNOWN}
            if known:
                self._get_engine_loop(name).adopt(known)
                keys.difference_update(known)
            return True
        return False

    async def _forward_drains(self) -> None:
        """Pass the requests of `Jobs.drain` and `Jobs.undrain` on to the schedulers. Runs until it is cancelled.

        New requests are sent at the next tick. Those for an unavailable engine stay in the queue, and are repeated.
        """
        tried: _DrainRequests = {}
        tried_at = 0.0
        while True:
            with contextlib.suppress(StateError):
                with self._queue.nonblocking():
                    self._queue.requests.end_abandoned_drains()  # temporary drains whose process has died
                requests = self._queue.engines.drain_requests()
                if requests != tried or self._loop.time() - tried_at >= poll.POLL_INTERVAL:
                    await self._send_drains(requests, tried)
                    tried = requests
                    tried_at = self._loop.time()
            self._drains_forwarded = True
            await wait_for_tick(TICK)

    async def _send_drains(self, requests: _DrainRequests, tried: _DrainRequests) -> None:
        """Forward drain requests once. Warn of each refusal, unless the same request was `tried` before."""
        for (drained, why), names in requests.items():
            refusals = await forward_drain(self._fleet, self._queue, self.engines, names, drained, why)
            action = "drain" if drained else "undrain"
            already_warned = tried.get((drained, why), ())
            for node in sorted(refusals.keys() - already_warned):
                self._on_warning(node, f"cannot forward the {action}: {refusals[node]}")

    async def _watch_wakeups(self) -> None:
        """Start a round whenever another process signals that it has changed the queue."""
        while True:
            was_woken = await self._waker.wait()
            if was_woken:
                self._idle_ticks = 0
                for engine_loop in self._engine_loops.values():
                    engine_loop.requests_pending = True
                self._has_work.set()

    def _publish_watcher_warning(self) -> None:
        """Let those who submit jobs from other processes know whether the team's maintenance and drains are known."""
        warning = self._fleet.watcher_warning
        if warning != self._watcher_warning:
            with contextlib.suppress(StateError):
                self._queue.lease.set_watcher_warning(warning)
                self._watcher_warning = warning

    async def _tick(self) -> None:
        """Do the periodic work: delete old submissions, show that this dispatcher lives, and check the engines."""
        pruned_at = -PRUNE_INTERVAL  # so that it is due at once
        while True:
            if self._loop.time() - pruned_at >= PRUNE_INTERVAL:
                may_have_more = await self._prune()
                if not may_have_more:
                    pruned_at = self._loop.time()

            asleep_since = self._loop.time()
            await wait_for_tick(TICK)
            stalled = max(0.0, self._loop.time() - asleep_since - TICK)
            self._queue.lease.update_heartbeat()
            self._publish_watcher_warning()

            self._idle_ticks += 1  # active jobs and wake-ups reset it
            is_idle = self._idle_ticks > IDLE_TICKS
            if is_idle and self._idle_ticks % IDLE_TICKS != 0:
                continue
            try:
                self._check_engines(stalled)
            except StateError as error:
                await self._handle_queue_error(error)
            self._has_work.set()

    def _check_engines(self, stalled: float) -> None:
        """Let each engine check its nodes, and store why jobs wait. This tick came `stalled` seconds late."""
        with self._queue.nonblocking():
            if self._queue.has_active_jobs():
                self._idle_ticks = 0
            for engine_loop in self._engine_loops.values():
                engine_loop.tick(TICK, stalled)
            # Jobs in the backlogs of nodes need reasons too, but the queue does not list them as ready.
            in_backlogs = chain.from_iterable(loop.list_stored() for loop in self._engine_loops.values())
            self._reasons.update(self._loop.time(), in_backlogs)

    async def _prune(self) -> bool:
        """Delete one batch of old submissions, and return whether more may be left."""
        try:
            with self._queue.nonblocking():
                remove_ended_records(self._queue)  # of attempts that were lost, and so never published
                inventories = self._queue.inventories.list_ids()
                numbers = self._queue.dispatch.prune(time.time(), days=self._settings.keep, limit=PRUNE_BATCH)
        except StateError:
            return True  # try again at the next tick
        if numbers:
            # Shielded: the submissions are gone, so nothing would remove their logs later.
            await asyncio.shield(self._loop.run_in_executor(None, _remove_logs, inventories, numbers))
        if len(numbers) < PRUNE_BATCH:  # after the last batch, delete the stored inputs that no submission uses
            self._background.spawn(asyncio.to_thread(snapshots.prune, self._queue.specs.list_snapshots))
        return len(numbers) == PRUNE_BATCH


def _find_first_error(error: BaseException) -> BaseException:
    """Return the first exception in a group of exceptions, however deeply it is nested."""
    while isinstance(error, BaseExceptionGroup):
        error = error.exceptions[0]
    return error


def _remove_logs(inventories: Iterable[str], numbers: Sequence[int]) -> None:
    """Remove the logs of these submissions. Each inventory has its own logs, and a submission may belong to any."""
    for inventory in inventories:
        JobLogStore(inventory).remove(numbers)
