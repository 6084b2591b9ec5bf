"""The dispatch loop: apply reports, publish results, place jobs. Only the lease holder changes the state of attempts.

Each engine that has attempts or ready jobs gets an `EngineLoop`. The loops share only the queue and the licences.

All state outside the queue may be lost: a new dispatcher polls every node for the attempts that the queue lists. Commits precede messages:
an attempt is stored before its node gets the request, and is removed from the node only after its result and outputs are stored.
"""

from __future__ import annotations

import asyncio
import contextlib
import time
from collections import Counter, defaultdict
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from functools import partial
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
TICK = 1.0
"""Seconds between checks of unresponsive nodes and of jobs that found no node."""
IDLE_TICKS = 5
"""After this many ticks without jobs or wake-ups, only each such tick does any work."""
PRUNE_BATCH = 500
"""Submissions deleted per transaction."""
TIME_SLICE, MAX_YIELD = 0.03, 0.25
"""Seconds of work after which a round yields, and the longest time for which it yields."""
REMOVAL_TIMEOUT = 4.0
"""Seconds that a finished dispatcher waits for schedulers to remove ended attempts. The next one removes the rest."""
PRUNE_INTERVAL = 3600.0
WARN_AFTER = 3.0
"""Seconds until an unusable queue (full disk, locked file) is reported."""
FAST_RETRY, SLOW_RETRY = 0.1, 2.0
"""Seconds between retries, before and after that warning."""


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
        self._restored = self._drains_forwarded = False
        self._queue_failed_at: float | None = None
        self._queue_warned = False
        self._idle_ticks = 0
        self._is_paused: Callable[[str], bool] | None = None
        """During a visit: whether an engine must not start jobs."""
        self.before_placing: Callable[[], None] = lambda: None
        """Called in each round, after the waiting jobs have been read. If it raises StateError, they go on waiting."""

    @property
    def reserved_nodes(self) -> Mapping[int, str]:
        """The node that is reserved for each large submission."""
        return {
            number: node
            for loop in self._engine_loops.values()
            for number, node in loop.place_step.reserved_nodes.items()
        }

    @property
    def is_current(self) -> bool:
        """Whether schedulers have been asked about held attempts, and have been sent the stored drains."""
        forwarded = self._drains_forwarded or not self._queue.engines.drain_requests()
        return forwarded and all(engine_loop.is_current for engine_loop in self._engine_loops.values())

    async def run(self, stop: Stop | None = None, until: Callable[[], bool] | None = None) -> None:
        """Dispatch until `stop` is requested or `until` returns true. Attempts keep running. Raises StateError for a damaged queue."""
        stop = stop or Stop()
        stop.listen(self._has_work.set)
        self._loop = asyncio.get_running_loop()
        try:
            async with self._background.task_group:
                try:
                    parts = (
                        self._watch_wakeups,
                        self._forward_drains,
                        self._tick,
                        self._audit_step.run,
                        self._notify_step.run,
                        *([self._replicas.run] if self._replicas else ()),
                    )
                    for part in parts:
                        self._background.spawn(part())
                    while not stop.count:
                        self._has_work.clear()
                        try:
                            with self._queue.nonblocking():
                                if not self._restored:
                                    self._restore()
                                if until and until():
                                    break
                            await self._run_round()
                        except StateError as queue_error:
                            await self._handle_queue_error(queue_error)
                        await self._has_work.wait()
                    await self._audit_step.record()
                    await self._notify_step.announce(last=True)
                    if self._replicas:
                        await self._replicas.copy()
                    for engine_loop in self._engine_loops.values():
                        engine_loop.power_step.report_awake()
                    removals = [task for engine_loop in self._engine_loops.values() for task in engine_loop.finishing]
                    if removals:
                        await asyncio.wait(removals, timeout=REMOVAL_TIMEOUT)
                finally:
                    for task in self._background.tasks:
                        task.cancel()
                    with contextlib.suppress(StateError), self._queue.nonblocking():
                        self._queue.dispatch.clear_wait_reasons()  # they are stale without a dispatcher
        except ExceptionGroup as group:  # in Python 3.11.2, `except*` would wrap the raised error again
            if group.split(GridtuiError)[1]:
                raise
            error: BaseException = group
            while isinstance(error, BaseExceptionGroup):
                error = error.exceptions[0]
            raise error from None

    async def visit(
        self,
        timeout: float,
        starts: Callable[[str], bool],
        awaited: Collection[int] | None,
        asked: Collection[str] = (),
    ) -> set[str]:
        """Dispatch until the queue and the nodes agree, and return the nodes that did not answer. Call it instead of `run`.

        The engines that `starts` accepts first start what fits now. With `awaited`, the `timeout` cuts off neither transfers to nodes nor
        those of the results of these submissions. The `asked` nodes are polled even if their attempts count as lost.
        """
        deadline = time.monotonic() + timeout
        is_starting = True
        rounds = 0
        self._is_paused = lambda name: not (is_starting and starts(name))

        async def hurry() -> None:
            while True:
                await asyncio.sleep(VISIT_TICK)
                self._has_work.set()

        def is_done() -> bool:
            nonlocal is_starting, rounds
            loops = self._engine_loops.values()
            is_late = time.monotonic() > deadline
            rounds = rounds + 1
            if rounds == 1:
                self._background.spawn(hurry())
                if asked:
                    self._get_engine_loop(SSH_ENGINE).ask(asked)
                return False
            if is_late and awaited is None:
                return True
            if is_starting:
                is_starting = not all(
                    loop.is_paused or loop.has_placed_all or (is_late and not loop.is_filling) for loop in loops
                )
                return False
            if awaited and any(loop.is_fetching(awaited) for loop in loops):
                return False
            return all(not loop.is_sending if is_late else loop.is_settled for loop in loops)

        await self.run(until=is_done)
        return {node for loop in self._engine_loops.values() for node in loop.list_silent_nodes()}

    def _restore(self) -> None:
        """Take over the stored attempts. Raises UsageError if the only engine in use cannot be loaded."""
        self._queue.dispatch.clear_wait_reasons()
        attempts = [placed.attempt for placed in self._queue.placed()]
        default = self.engines.default
        names = {default, *(attempt.engine for attempt in attempts)}
        if names | self._route(self._queue.dispatch.ready_jobs(time.time()))[0].keys() == {default}:
            self.engines.get(default)
        used = self._queue.engines.used(time.time() - self._settings.keep * DAY)
        for name in sorted(names.union(used) - {""}):
            self._get_engine_loop(name)
        unassigned: dict[str, set[AttemptKey]] = defaultdict(set)
        for attempt in attempts:
            if not attempt.engine:
                unassigned[attempt.node].add(attempt.key)
        candidates = self.engines.earlier_engines() if unassigned else []
        if len(candidates) == 1:
            self._get_engine_loop(candidates[0]).adopt(key for keys in unassigned.values() for key in keys)
        else:
            for node, keys in unassigned.items():
                asked = [name for name in candidates if node or is_scheduler(name)]
                self._background.spawn(self._find_engine(node, keys, asked))
        self._restored = True

    def _get_engine_loop(self, name: str) -> EngineLoop:
        if name not in self._engine_loops:
            engine = self.engines.get_or_unavailable(name)
            tracker = AttemptTracker(self._licences)
            inbox = DispatchInbox(self._has_work, not engine.self_placing)
            context = DispatchContext(
                self._queue,
                engine,
                self._fleet,
                self._settings,
                self._on_warning,
                tracker,
                inbox,
                self._background.spawn,
                self._replicas.copy if self._replicas else None,
            )
            self._engine_loops[name] = EngineLoop(context, self._logs)
        engine_loop = self._engine_loops[name]
        if self._is_paused:
            engine_loop.is_paused = self._is_paused(name)
            if isinstance(engine_loop.start_step, StartStep):
                engine_loop.start_step.is_leaving = True
        return engine_loop

    def _route(self, ready: Iterable[ReadyJobs]) -> tuple[dict[str, list[ReadyJobs]], dict[int, str]]:
        """Return submissions by engine, and why the others have none since the inventory changed."""
        routed: dict[str, list[ReadyJobs]] = defaultdict(list)
        reasons = {}
        spec = None
        engine = ""
        for submission in ready:
            try:
                if submission.spec is not spec:  # thousands of submissions may share one
                    engine = self._router.engine_for(submission.spec)
                    spec = submission.spec
                routed[engine].append(submission)
            except UsageError as error:
                reasons[submission.number] = str(error)
        return routed, reasons

    def _explain(self, ready: Sequence[ReadyJobs]) -> dict[int, WaitReason]:
        routed, unrouted = self._route(ready)
        reasons = {number: WaitReason(text) for number, text in unrouted.items()}
        for name, own in routed.items():
            reasons.update(self._get_engine_loop(name).start_step.explain(own))
        return reasons

    def _list_steps(self) -> Iterator[Callable[[], None]]:
        for engine_loop in tuple(self._engine_loops.values()):
            yield from (engine_loop.receive, engine_loop.publish, engine_loop.send_requests)
        with self._queue.nonblocking():
            if self._settings.licences:
                self._count_foreign_licences()
            routed = self._route(self._queue.dispatch.ready_jobs(time.time()))[0]
            self.before_placing()
            engine_loops = [self._get_engine_loop(name) for name in dict.fromkeys([*self._engine_loops, *routed])]
        for engine_loop in engine_loops:
            ready = routed[engine_loop.engine.name]
            if any(other is not engine_loop and other.start_step.has_plan for other in engine_loops):
                ready = [
                    submission for submission in ready if not submission.spec.licences
                ]  # that plan may count on the free units
            yield from (partial(engine_loop.plan, ready), engine_loop.place)

    def _count_foreign_licences(self) -> None:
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
        await asyncio.sleep(self._loop.time() - began)
        self._queue_failed_at = None
        if self._queue_warned:
            self._queue_warned = False
            self._on_warning(None, "the job queue is available again")

    async def _handle_queue_error(self, error: StateError) -> None:
        """Warn once about an unusable queue and schedule a retry. Re-raises the error if the queue is damaged."""
        if is_damaged(error):
            raise error
        now = self._loop.time()
        self._queue_failed_at = now if self._queue_failed_at is None else self._queue_failed_at
        persistent = now - self._queue_failed_at >= WARN_AFTER
        if persistent and not self._queue_warned:
            self._queue_warned = True
            self._on_warning(None, f"{error}; running jobs continue, but dispatching is paused")
        await asyncio.sleep(SLOW_RETRY if persistent else FAST_RETRY)
        self._has_work.set()

    # ---- background tasks ----

    async def _find_engine(self, node: str, keys: set[AttemptKey], names: Sequence[str]) -> None:
        """Ask engines for attempts that were stored without one. Guessing would run a job twice if `jobs.engine` has changed."""
        deadline = self._loop.time() + self._settings.lost_after
        unanswered = list(names)
        while keys:
            with contextlib.suppress(StateError, UsageError):
                for name in tuple(unanswered):
                    with contextlib.suppress(SshError, EngineError, UsageError):
                        if keys and (reports := await self.engines.get(name).poll(node, list(keys))):
                            attempt_keys = keys & {
                                report.key for report in reports if report.phase is not Phase.UNKNOWN
                            }
                            if attempt_keys:
                                self._get_engine_loop(name).adopt(attempt_keys)
                                keys -= attempt_keys
                            unanswered.remove(name)
                if keys and (not unanswered or self._loop.time() > deadline):
                    engine = self.engines.get((unanswered or names)[0])  # a misspelt name must not get the attempts
                    self._get_engine_loop(engine.name).adopt(keys)
                    return
            await asyncio.sleep(poll.POLL_RETRY)

    async def _forward_drains(self) -> None:
        """Forward the requests of `Jobs.drain` and `Jobs.undrain`, and repeat them while an engine is unavailable."""
        tried: dict[tuple[bool, str], list[str]] = {}
        tried_at = 0.0
        while True:
            with contextlib.suppress(StateError):
                with self._queue.nonblocking():
                    self._queue.requests.end_abandoned_drains()
                requests = self._queue.engines.drain_requests()
                if requests != tried or self._loop.time() - tried_at >= poll.POLL_INTERVAL:
                    for (drained, why), names in requests.items():
                        refusals = await forward_drain(self._fleet, self._queue, self.engines, names, drained, why)
                        for node in sorted(refusals.keys() - tried.get((drained, why), ())):
                            self._on_warning(
                                node, f"cannot forward the {'drain' if drained else 'undrain'}: {refusals[node]}"
                            )
                    tried, tried_at = requests, self._loop.time()
            self._drains_forwarded = True
            await wait_for_tick(TICK)

    async def _watch_wakeups(self) -> None:
        while True:
            if await self._waker.wait():
                self._idle_ticks = 0
                for engine_loop in self._engine_loops.values():
                    engine_loop.requests_pending = True
                self._has_work.set()

    async def _tick(self) -> None:
        pruned = -PRUNE_INTERVAL
        while True:
            if self._loop.time() - pruned >= PRUNE_INTERVAL and not await self._prune():
                pruned = self._loop.time()
            asleep = self._loop.time()
            await wait_for_tick(TICK)
            stalled = max(0.0, self._loop.time() - asleep - TICK)
            self._queue.lease.update_heartbeat()
            self._idle_ticks += 1
            if self._idle_ticks > IDLE_TICKS and self._idle_ticks % IDLE_TICKS:
                continue
            try:
                with self._queue.nonblocking():
                    if self._queue.has_active_jobs():
                        self._idle_ticks = 0
                    for engine_loop in self._engine_loops.values():
                        engine_loop.tick(TICK, stalled)
                    stored = (submission for loop in self._engine_loops.values() for submission in loop.list_stored())
                    self._reasons.update(self._loop.time(), stored)
            except StateError as error:
                await self._handle_queue_error(error)
            self._has_work.set()

    async def _prune(self) -> bool:
        """Delete one batch of old submissions, and return whether more may be left."""
        try:
            with self._queue.nonblocking():
                inventories = self._queue.inventories.list_ids()
                numbers = self._queue.dispatch.prune(time.time(), days=self._settings.keep, limit=PRUNE_BATCH)
        except StateError:
            return True
        if numbers:
            # Shielded: the submissions are gone, so nothing would remove their logs later.
            await asyncio.shield(self._loop.run_in_executor(None, _remove_logs, inventories, numbers))
        if len(numbers) < PRUNE_BATCH:
            self._background.spawn(asyncio.to_thread(snapshots.prune, self._queue.specs.list_snapshots))
        return len(numbers) == PRUNE_BATCH


def _remove_logs(inventories: Iterable[str], numbers: Sequence[int]) -> None:
    for inventory in inventories:
        JobLogStore(inventory).remove(numbers)
