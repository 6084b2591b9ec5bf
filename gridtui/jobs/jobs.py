"""`Fleet.jobs`: the job interface for the command line, the dashboard and scripts.

    number = await fleet.jobs.submit(Spec("hostname; nproc", where="@render"))
    [job] = await fleet.jobs.wait([JobId(number)])
    async for chunk in fleet.jobs.logs(job.id): ...

Queries and requests (`list`, `cancel`, `drain`, ...) are synchronous and take milliseconds. They only access the queue; the dispatcher, in
this or another process, acts on the nodes.
"""

from __future__ import annotations

import asyncio
import contextlib
import math
import os
import time
from collections.abc import (
    AsyncGenerator,
    AsyncIterator,
    Awaitable,
    Callable,
    Collection,
    Container,
    Iterable,
    Iterator,
    Mapping,
    Sequence,
)
from contextlib import asynccontextmanager
from dataclasses import dataclass
from functools import partial
from typing import TYPE_CHECKING, TypeVar

from .._base.compat import renamed_keywords, renamed_members
from .._base.fanout import Stop
from .._base.store import database
from ..errors import GridtuiError, LockedError, SelectionError, StateError, UsageError
from ..model import list_names
from ..model.engines import SSH_ENGINE, is_scheduler, may_use_runner
from ..settings import state_folder
from .dispatch.routing import EngineRouter, engines_in_use
from .dispatch.validation import validate_submissions
from .inventories import STEP_BACK, InventoryQueues, StandIns
from .model import (
    ENDED,
    PLACED,
    After,
    Attempt,
    AttemptKey,
    Cause,
    EngineNode,
    Job,
    JobId,
    JobState,
    Phase,
    Spec,
    SubmissionStage,
    is_among,
)
from .queue import DispatcherInfo, JobDependency, NodeRestriction, Queue, SubmissionProgress
from .queue.connection import NAME
from .queue.renames import NewAddresses
from .queue.waiting import AwaitedJobs, ProgressCallback
from .secrets import SecretStore, read_secrets
from .spec.arrays import format_ids
from .spec.submission import Submission

if TYPE_CHECKING:
    # Imported lazily: `gridtui job submit` must not wait for asyncssh.
    from . import placement
    from .dispatch.dispatcher import Dispatcher
    from .dispatch.engine_set import EngineSet
    from .dispatch.survey import NodeSurvey
    from .engines import Engine
    from .files.leftovers import LeftoverFiles, LeftoverResult
    from .replicas import Adoption, Replicas
    from .view import JobView
    from .visits import Handover, NodeVisit


POLL_INTERVAL = 0.2
"""Seconds between checks of a queue that another process dispatches."""
STOP_TIMEOUT = 5.0
"""Seconds to wait for the dispatcher to stop."""
_LOCK_WAIT_ON_LOOP = 0.4
"""Seconds for which a synchronous change may block an event loop. Other processes normally lock the queue for milliseconds."""
_LOCK_RETRY = 0.01

R = TypeVar("R")


@dataclass(frozen=True, slots=True)
class JobDetails:
    """A job with its specification, attempts and dependencies."""

    job: Job
    spec: Spec
    attempts: Sequence[Attempt]
    """Oldest first."""
    after: Sequence[JobDependency]


_MISSING_MACHINE = (
    "it has jobs, but the inventory no longer leads to it, so they cannot be stopped and may run twice; "
    "fix: put its address back into the inventory, and repeat this command"
)
_REBOOT_REASON = "reboot pending"


def queue_exists() -> bool:
    """Whether the queue file exists. Does not create it."""
    return (state_folder() / f"{NAME}.db").exists()


@renamed_members(
    leave="stop_dispatcher",
    standing="node_restrictions",
    holder="dispatcher_info",
    live="has_active_jobs",
    hear="on_warning",
)
class Jobs:
    """The current user's job queue on this machine. It lists the jobs of all inventories, and each runs only on the nodes of its own.

    Methods raise StateError if the queue is unusable, and UsageError for an unknown job or a change in read-only mode. `cancel`, `retry`,
    `hold`, `release` and `prioritise` take an id without an index as the whole submission, and return the ids that changed.
    On an event loop, they and `drain` wait only briefly for a locked queue; `when_unlocked` waits longer.
    """

    def __init__(self, fleet: JobView) -> None:
        self._fleet: JobView = getattr(fleet, "job_view", fleet)  # callers may pass a whole `Fleet`
        self._queues = InventoryQueues(self._fleet)
        self._stand_ins = StandIns(self._queues, self._open_dispatcher, partial(self._warn, None))
        self.on_warning: Callable[[str], None] = lambda text: None
        """Receives one-line warnings from the dispatcher and about engines, for callers that do not read the fleet's events."""
        self._dispatcher: Dispatcher | None = None
        self._stop: Stop | None = None
        self._secrets = SecretStore()
        self._stopped = asyncio.Event()
        self._stopped.set()
        self._reload: asyncio.Task[None] | None = None
        self._reload_error = ""
        self._missing_nodes: set[str] = set()
        """Nodes that have attempts but are not in the inventory, and about which the user was warned."""
        self._draining: set[str] = set()
        self._resumed = asyncio.Event()
        """Each pause replaces it, and sets it at its end."""
        self._resumed.set()

    @property
    def _queue(self) -> Queue:
        """The queue as the fleet's inventory sees it."""
        return self._queues.own

    @property
    def queue_id(self) -> str:
        """Eight hexadecimal digits that prefix the keys of this inventory's attempts."""
        return self._queue.id

    async def stop_dispatcher(self) -> None:
        """Stop this object's dispatcher, if it is running. Jobs keep running."""
        if self._stop is not None:
            self._stop.ask()
            await self._await_stop()

    async def _await_stop(self) -> None:
        with contextlib.suppress(TimeoutError):
            await asyncio.wait_for(self._stopped.wait(), STOP_TIMEOUT)

    @asynccontextmanager
    async def _pause_dispatcher(self) -> AsyncIterator[None]:
        """Leave the jobs to the nodes and to other processes, for Ctrl-Z. Afterwards, `dispatch` may raise LockedError."""
        resumed = self._resumed = asyncio.Event()
        try:
            if self._stop is not None:
                self._queue.wake()
                await self._await_stop()
            yield
        finally:
            resumed.set()

    def close(self) -> None:
        """Close the queue."""
        self._queues.close()

    # ---- queries ----

    def list(
        self,
        *,
        numbers: Sequence[int] = (),
        states: Iterable[JobState] = (),
        name: str = "",
        user: str = "",
        node: str = "",
        limit: int | None = None,
        newest: bool = False,
        skip: int = 0,
    ) -> Sequence[Job]:
        """List the jobs that match all given filters, by number and index; `newest` reverses the order."""
        queue = self._queue
        jobs = queue.jobs(
            numbers=numbers,
            states=tuple(states),
            name=name,
            user=user,
            node=node,
            limit=limit,
            newest=newest,
            skip=skip,
        )
        if not node:
            return jobs
        # Another inventory may use the name for another machine.
        numbers = list({job.id.number for job in jobs})
        same = {
            number for number in numbers if node in queue.nodes.translate(queue.inventories.find_owner(number), node)
        }
        return [job for job in jobs if job.id.number in same]

    def show(self, id: JobId) -> JobDetails:
        """Return the details of one job."""
        job = self._queue.job(id)
        return JobDetails(
            job, self._queue.spec(id.number), self._queue.attempts(id), self._queue.dependencies(id.number)
        )

    def _describe_repeats(self, jobs: Iterable[Job]) -> str:
        """Name those of the jobs that have started again after an interruption. Returns "" for none."""
        earlier = (attempt for job in jobs if job.attempt > 1 for attempt in self._queue.attempts(job.id)[:-1])
        ids = sorted({attempt.key.id for attempt in earlier if _was_interrupted(attempt)})
        if not ids:
            return ""
        return f"interrupted once, and so may have run twice: {format_ids(ids, 200)}; see gridtui job show {ids[0]}"

    def progress(
        self,
        *,
        group: SubmissionStage | None = None,
        numbers: Sequence[int] = (),
        limit: int | None = None,
        skip: int = 0,
        words: Sequence[str] = (),
    ) -> Sequence[SubmissionProgress]:
        """List the progress of submissions. Each of `words` must occur in the name, user, labels or states."""
        return self._queue.progress(group=group, numbers=numbers, limit=limit, skip=skip, words=words)

    def groups(self, words: Sequence[str] = ()) -> dict[SubmissionStage, int]:
        """Count the waiting, running and ended submissions that match `words`."""
        return self._queue.groups(words)

    def counts(self) -> dict[JobState, int]:
        """Count jobs by state."""
        return self._queue.counts()

    def usage(self, since: float, until: float, step: float) -> Sequence[float]:
        """Return the mean number of reserved CPUs in each interval of `step` seconds."""
        return self._queue.usage.reserved_cpus(since, until, step)

    async def by_node(self) -> Mapping[tuple[str, str], Sequence[JobId]]:
        """Return the jobs that are on nodes, by (engine, node)."""
        return await asyncio.to_thread(self._queue.by_node)

    def node_restrictions(self) -> dict[str, NodeRestriction]:
        """Return the nodes that are drained, failing or in quarantine."""
        return self._queue.node_restrictions()

    def dispatcher_info(self) -> DispatcherInfo | None:
        """Return the running dispatcher, if any."""
        return self._queue.dispatcher_info()

    def engine_for(self, spec: Spec) -> str:
        """Return the name of the engine that would run a job. Raises UsageError if its nodes do not determine one."""
        return EngineRouter(self._fleet).engine_for(spec)

    def engine_names(self) -> Sequence[str]:
        """Return the engines that the settings, the inventory or active jobs use. Does not create the queue."""
        return engines_in_use(self._fleet, self._queue if queue_exists() else None)

    # ---- changes ----

    async def submit(
        self,
        spec: Spec,
        *,
        array: Sequence[int] = (),
        each: Sequence[str] = (),
        after: Sequence[After] = (),
        held: bool = False,
    ) -> int:
        """Submit a job and return its number. `array` (indices) or `each` (items, indexed from 1) makes it an array.

        Paths may be relative to the current directory. Raises SelectionError for an invalid `where`, InputError for an unreadable
        input, and UsageError if the job's engine rejects it.
        """
        (number,) = await self.submit_all([Submission(spec, array, each, tuple(after), held)])
        return number

    async def submit_all(self, submissions: Sequence[Submission]) -> Sequence[int]:
        """Submit all or nothing, and return the numbers. `Submission.follows` may name earlier entries. Raises as `submit`."""
        return await self._submit_all(submissions, detach=False)

    async def _submit_all(self, submissions: Sequence[Submission], *, detach: bool) -> Sequence[int]:
        self._fleet.gate.admit()
        valid = await validate_submissions(submissions, self._fleet, self._open_engines, self.on_warning)
        secrets = [
            read_secrets(other.spec) if other.spec.secrets or other.spec.secret_files else None for other in valid
        ]
        from .staging import secret_files, snapshots

        self._queue.controllers.require_current()
        if not secret_files.is_stored() and (paths := self._queues.whole.specs.list_earlier_secret_files()):
            await asyncio.to_thread(snapshots.remember_secret_files, paths)
        queue = await self.when_unlocked(self._queues.store_own)
        async with self._open_replicas(queue) as replicas:
            if self.dispatcher_info():
                replicas = None  # it copies within a second
            if replicas:
                await replicas.copy()  # notices an adoption
            async with snapshots.attach_snapshots(valid) as ready:
                numbers = await self.when_unlocked(lambda: queue.submit_all(ready, detach=detach))
            known = {number: values for number, values in zip(numbers, secrets, strict=True) if values is not None}
            self._secrets.values |= known
            self._share_secrets(known)
            if replicas:
                await replicas.copy()
        return numbers

    def _share_secrets(self, numbers: Iterable[int]) -> None:
        for number in numbers:
            self._queue.wake(self._secrets.encode(number))  # any dispatcher may stand in

    def _recover_secrets(self, ids: Sequence[JobId]) -> Sequence[int]:
        """Read the secrets of these jobs again, as far as this process has them. Return the submissions that have some."""
        numbers = [id.number for id in ids]
        for number in self._queue.specs.list_with_secrets(numbers):
            if number not in self._secrets.values:
                with contextlib.suppress(UsageError):  # the job then says what it lacks
                    self._secrets.values[number] = read_secrets(self._queue.spec(number))
        return [number for number in numbers if number in self._secrets.values]

    def _is_handover_affected(self, names: Container[str]) -> bool:
        """Whether handed-over jobs wait on these nodes, or for any node."""
        if any(map(self._queue.count_waiting, self._queue.handovers.read())):
            return True
        return any(
            placed.is_in_backlog and self._is_on(placed.attempt, names) for placed in self._queues.whole.placed()
        )

    async def when_unlocked(self, change: Callable[[], R]) -> R:
        """Make one change, such as `lambda: jobs.cancel(ids)`. If the queue is locked, wait up to 10 s without blocking the event loop."""
        until = time.monotonic() + database.BUSY_TIMEOUT
        while True:
            try:
                with self._queue.nonblocking(0), self._queues.whole.nonblocking(0):
                    return change()
            except StateError as error:
                if not database.is_locked(error) or time.monotonic() > until:
                    raise
            await asyncio.sleep(_LOCK_RETRY)

    @contextlib.contextmanager
    def _changing(self) -> Iterator[Queue]:
        self._fleet.gate.admit()
        try:
            asyncio.get_running_loop()
        except RuntimeError:
            seconds = database.BUSY_TIMEOUT
        else:
            seconds = _LOCK_WAIT_ON_LOOP
        with self._queues.whole.nonblocking(seconds):
            queue = self._queues.store_own()
        with queue.nonblocking(seconds):
            yield queue

    def cancel(self, ids: Sequence[JobId]) -> Sequence[JobId]:
        """Cancel waiting jobs and terminate running ones."""
        with self._changing() as queue:
            return queue.requests.cancel(ids)

    def _interrupt(self, ids: Sequence[JobId]) -> Sequence[JobId]:
        """Cancel jobs as Ctrl-C would."""
        with self._changing() as queue:
            return queue.requests.interrupt(ids)

    def retry(self, ids: Sequence[JobId]) -> Sequence[JobId]:
        """Queue failed, lost or cancelled jobs again."""
        with self._changing() as queue:
            return queue.requests.retry(ids)

    def hold(self, ids: Sequence[JobId]) -> Sequence[JobId]:
        """Hold queued jobs and freeze running ones. Raises UsageError if one is in an engine that cannot hold jobs."""
        self._fleet.gate.admit()
        wanted = set(ids)
        active = {placed.attempt.key.id: placed.attempt.engine for placed in reversed(self._queues.whole.placed())}
        for engine, id in {engine: id for id, engine in active.items() if wanted & {id, JobId(id.number)}}.items():
            if not may_use_runner(engine) and not self._open_engines().get(engine).can_hold:  # opens no connection
                raise UsageError(
                    f"cannot hold job {id}: the engine {engine} does not support it",
                    hint=f"`gridtui job cancel {id}` now, and `gridtui job retry {id}` later",
                )
        with self._changing() as queue:
            return queue.requests.hold(ids)

    def release(self, ids: Sequence[JobId]) -> Sequence[JobId]:
        """Release held jobs, including those that their engine holds."""
        with self._changing() as queue:
            return queue.requests.release(ids)

    def prioritise(self, ids: Sequence[JobId], priority: int) -> Sequence[JobId]:
        """Set the priority, which orders the jobs of one user. Skips submissions that wait entirely in a scheduler."""
        with self._changing() as queue:
            return queue.requests.prioritise(ids, priority)

    def drain(self, node: str, why: str = "") -> None:
        """Stop placing jobs on a node. Running jobs continue. The dispatcher forwards this and `undrain` to the node's engine."""
        with self._changing() as queue:
            queue.requests.drain(node, why)

    def undrain(self, node: str) -> None:
        """Resume placing jobs on a node, and end its quarantine."""
        with self._changing() as queue:
            queue.requests.undrain(node)

    # ---- dispatching ----

    async def dispatch(self, stop: Stop | None = None, *, until_done: bool = False) -> None:
        """Run the dispatcher until `stop` is requested or, with `until_done`, no runnable job is left. Jobs keep running afterwards.

        Starts the fleet if necessary. Raises LockedError at once if another dispatcher is running, and UsageError for an unknown engine.
        """
        await self._dispatch(stop, self._is_idle if until_done else None)

    async def _dispatch(self, stop: Stop | None, until: Callable[[], bool] | None) -> None:
        stop = stop or Stop()

        def is_interrupted() -> bool:
            """By Ctrl-Z, or because the inventory's files now have another fleet or other names."""
            if self._resumed is not resumed or self._queues.store_own() is not queue:
                return True
            return not self._queues.follow_reload(queue)

        def should_end() -> bool:
            with self._queues.whole.nonblocking():
                return is_interrupted() or (until is not None and until())

        self._fleet.gate.admit()
        async with contextlib.AsyncExitStack() as stack:
            while True:
                resumed = self._resumed
                await resumed.wait()
                queue = await self.when_unlocked(self._queues.store_own)
                await self._disconnect_rerouted()
                async with self._open_dispatcher(queue, stop) as dispatcher, self._stand_ins.running():
                    dispatcher.before_placing = partial(self._require_current_inventory, queue)
                    await dispatcher.run(stop, should_end)
                    if stop.count or not is_interrupted():
                        return
                    await stack.enter_async_context(self._fleet.hold_connections())  # some jobs end with theirs

    def _require_current_inventory(self, queue: Queue) -> None:
        """Raise StateError, and reload the inventory in the background, if jobs were submitted with a newer version of it."""
        if not self._queues.is_outdated(queue):
            return
        if self._reload is None or self._reload.done():
            self._reload = asyncio.create_task(self._reload_inventory())
        raise StateError(self._reload_error or "the inventory has changed")

    async def _reload_inventory(self) -> None:
        try:
            await self._fleet.live.reload()
        except GridtuiError as error:
            self._reload_error = f"cannot load the changed inventory: {error}"
        else:
            self._reload_error = ""

    async def _disconnect_rerouted(self) -> None:
        while self._queues.rerouted:
            node = self._queues.rerouted.pop()
            async with self._fleet.hold_connections() as pool:
                await pool.disconnect(node)
                await pool.disconnect(node.for_jobs())

    @asynccontextmanager
    async def _open_dispatcher(self, queue: Queue, stop: Stop) -> AsyncIterator[Dispatcher]:
        """Raises LockedError if the queue's inventory has one, and UsageError if the fleet cannot stand in for it."""
        from .dispatch.dispatcher import Dispatcher

        self._fleet.gate.admit()
        queue.controllers.require_current()
        is_own = queue is self._queue
        if is_own:
            await self._dismiss_stand_in(queue)

        def on_message(message: bytes) -> None:
            if message != STEP_BACK:
                self._secrets.receive(message)
            elif not is_own:
                stop.ask()

        async with contextlib.AsyncExitStack() as stack:
            stack.callback(self._note_stop, stop)
            waker = stack.enter_context(queue.lease.hold(is_stand_in=not is_own))
            waker.on_message = on_message
            await self._follow_edits(queue)
            if not self._queues.can_dispatch(queue):  # only with the lease is that certain
                hint = self._queues.format_fix(queue, "job wait")
                raise UsageError("cannot dispatch the jobs of another inventory", hint=hint)
            if is_own:
                self._stop = stop
                self._stopped.clear()
            former = self._queues.find_former(queue)
            if former:
                pool = await stack.enter_async_context(self._fleet.hold_connections())
                stack.callback(pool.retire, [node.for_jobs() for node in former.values()])
            engines = await stack.enter_async_context(self._open_engines(queue, is_dispatching=True))
            replicas = await stack.enter_async_context(self._open_replicas(queue))
            dispatcher = Dispatcher(
                queue, waker, engines, self._queues.build_dispatch_view(queue), self._warn, replicas
            )
            if is_own:
                self._dispatcher = dispatcher
                stack.callback(setattr, self, "_dispatcher", None)
            await stack.enter_async_context(self._fleet.monitoring())
            yield dispatcher

    async def _follow_edits(self, queue: Queue) -> None:
        """Keep the attempts with their machines after an edit of the inventory. Needs the queue's lease."""
        answers = NewAddresses()
        names = self._queues.list_readdressed(queue)
        if names:
            attempts = [placed.attempt for placed in queue.placed() if not is_scheduler(placed.attempt.engine)]
            is_known = await self._ask_new_addresses(attempts, names)
            replaced = frozenset(name for name, knows in is_known.items() if not knows)
            answers = NewAddresses(replaced, silent=frozenset(names - is_known.keys()))
        await self.when_unlocked(partial(self._queues.follow_renames, queue, answers))
        if queue is self._queue and not self._queues.is_mixed(queue.id):
            missing = queue.list_busy_nodes() - self._fleet.nodes.keys()
            for name in sorted(missing - self._missing_nodes):
                self._warn(name, _MISSING_MACHINE)
            self._missing_nodes = missing

    def _note_stop(self, stop: Stop) -> None:
        if self._stop is stop:  # otherwise another call holds the lease
            self._stop = None
            self._stopped.set()

    async def _dismiss_stand_in(self, queue: Queue) -> None:
        """A process with another inventory may lack nodes or groups of this one, and may stay open for days."""
        deadline = time.monotonic() + STOP_TIMEOUT
        while (holder := queue.dispatcher_info()) and holder.is_stand_in and time.monotonic() < deadline:
            queue.lease.tell_dispatcher(STEP_BACK)
            await asyncio.sleep(POLL_INTERVAL)

    @asynccontextmanager
    async def _open_replicas(self, queue: Queue) -> AsyncIterator[Replicas | None]:
        # A copy of a mixed queue would take the jobs of other fleets to these nodes.
        if not self._fleet.settings.jobs.replicas or self._queues.is_mixed(queue.id):
            yield None
            return
        from .replicas import Replicas

        self._fleet.gate.admit()
        replicas = None
        try:
            replicas = Replicas(self._queues.build_view(queue), queue, self._warn)
        except (UsageError, SelectionError) as error:
            if len(queue.inventories.list_ids()) == 1:
                raise
            # All inventories share the setting, which may name the nodes of only one.
            self._warn(None, f"the jobs of this inventory have no copy on nodes: {error}")
        try:
            yield replicas
        finally:
            if replicas:
                await replicas.aclose()

    def _prepare_visit(self, inventory: str = "") -> NodeVisit:
        """`inventory` is the id of the one whose jobs the visit is about; by default the fleet's."""
        from .visits import NodeVisit

        own = self._queues.store_own()
        self._queues.claim_certain()
        queue = self._queues.get(inventory) if inventory else own
        view = self._queues.build_dispatch_view(queue)
        return NodeVisit(view, queue, partial(self._open_dispatcher, queue), partial(self._open_replicas, queue))

    async def hand_over(self) -> Handover:
        """For `gridtui job handover`; not a stable interface. Raises like `dispatch`."""
        from .visits import Handover

        self._fleet.gate.admit()
        result = Handover()
        self._queues.claim_certain()
        for queue in map(self._queues.get, self._queues.whole.inventories.list_active()):
            numbers = queue.list_unfinished()
            for number in filter(queue.count_waiting, self._list_unclaimed(queue)):
                error = self._queues.build_error(number, "wait")
                result.remaining[number] = f"{error}; {error.hint}"
            if self._queues.can_dispatch(queue):
                await self.when_unlocked(partial(self._queue.requests.hand_over, numbers))
                result.add(await self._prepare_visit(queue.id).hand_over(numbers, starts=False))
            else:
                fix = self._queues.format_fix(queue, "job handover")
                for number in filter(queue.count_waiting, numbers):
                    result.remaining[number] = f"it belongs to another inventory; {fix}"
        return result

    async def adopt(self, queue: str = "", *, force: bool = False) -> Adoption:
        """For `gridtui job adopt`; not a stable interface. Raises GridtuiError."""
        from .replicas import adopt

        self._fleet.gate.admit()
        self.close()
        result = await adopt(self._fleet, queue, force)
        async with self._open_replicas(self._queues.get(result.queue)) as replicas:
            if replicas:
                await replicas.copy()
        return result

    def count_waiting(self) -> int:
        """Count the queued jobs that need a dispatcher to start. For the dashboard; not a stable interface."""
        return self._queue.count_waiting()

    def _warn(self, node: str | None, text: str) -> None:
        self._fleet.alarm(node, text)
        self.on_warning(f"{node}: {text}" if node else text)

    def _take_session_warnings(self, reported: set[str]) -> Sequence[str]:
        """Warn about the nodes whose jobs do not outlive this process, unless they are in `reported`, and add them to it."""
        from ..inventory import fold
        from .summaries import session_bound_warnings

        holder = self.dispatcher_info()
        ours = holder.fleeting if holder is not None and holder.pid == os.getpid() else {}
        new = {name: reason for name, reason in ours.items() if name not in reported}
        reported |= new.keys()
        return session_bound_warnings(new, fold)

    def _is_idle(self) -> bool:
        if self._queue.list_unfinished(limit=1, with_held=False) or not self._stand_ins.is_idle:
            return False
        requests = (
            self._queue.requests.list_cancels() or self._queue.requests.list_releases()
        )  # for jobs that an engine holds
        return not requests and self._dispatcher is not None and self._dispatcher.is_current

    def has_active_jobs(self) -> bool:
        """Whether any job has not ended."""
        return self._queues.whole.has_active_jobs()

    @renamed_keywords(say="on_progress")
    @asynccontextmanager
    async def drained(
        self, names: Sequence[str], on_progress: Callable[[str], None], stop: Stop, *, _patience: float | None = None
    ) -> AsyncIterator[None]:
        """Drain nodes for the duration of the context, which begins when their jobs have ended. `on_progress` receives progress messages.

        Waits at most `jobs.drain` seconds; jobs that are lost after that are queued again. Nodes that were already drained stay drained.
        Dispatches unless another process does. If this process is killed, its drains end too.
        """
        self._fleet.gate.admit()
        names = list_names(names)

        def list_free(names: Iterable[str]) -> list[str]:
            """Leave out what a person has drained."""
            restrictions = self._queue.node_restrictions()
            lasting = {name for name, old in restrictions.items() if old.drained and not old.is_temporary}
            return [name for name in names if name not in lasting]

        queue = await self.when_unlocked(self._queues.store_own)
        names = [name for name in names if name not in self._draining]  # an outer context has waited for these
        ours = list_free(names)
        until = time.monotonic() + (self._fleet.settings.jobs.drain if _patience is None else _patience)

        async def forward(drained: bool) -> None:
            for name, reason in (await self.forward_drain(ours, drained, _REBOOT_REASON)).items():
                on_progress(f"{name}: cannot forward the {'drain' if drained else 'undrain'}: {reason}")

        reported = 0
        self._draining.update(ours)
        try:
            for name in ours:
                await self.when_unlocked(partial(queue.requests.drain, name, _REBOOT_REASON, is_temporary=True))
            await forward(True)
            while left := self._count_placed(names):
                if stop.count:
                    break
                if time.monotonic() > until:
                    on_progress(
                        f"{left} job{'' if left == 1 else 's'} still running, to be queued again after the reboot"
                    )
                    break
                if left != reported:
                    reported = left
                    on_progress(f"waiting for {left} job{'' if left == 1 else 's'} to end")
                try:
                    await self._dispatch(stop, lambda: not self._count_placed(names) or time.monotonic() > until)
                except LockedError:
                    await asyncio.sleep(POLL_INTERVAL)
            yield
        finally:
            self._draining.difference_update(ours)
            ours = list_free(ours)
            for name in ours:
                await self.when_unlocked(partial(queue.requests.undrain, name, clear_quarantine=False))
            await forward(False)
            if not stop.count and (recalled := list(filter(self._queue.count_waiting, self._queue.handovers.read()))):
                for number, reason in (await self._prepare_visit().hand_over(recalled, starts=False)).remaining.items():
                    on_progress(f"job {number} waits on this machine: {reason}")

    def _count_placed(self, names: Sequence[str]) -> int:
        """Count the jobs of all inventories on the machines of these nodes."""
        return sum(self._is_on(placed.attempt, names) for placed in self._queues.whole.placed())

    def _is_on(self, attempt: Attempt, names: Container[str]) -> bool:
        translate = self._queue.nodes.translate
        aliases = (alias for node in (attempt.node, *attempt.peers) for alias in translate(attempt.key.queue, node))
        return any(alias in names for alias in aliases)

    @renamed_keywords(told="on_progress")
    async def wait(
        self, ids: Sequence[JobId] = (), on_progress: ProgressCallback | None = None, stop: Stop | None = None
    ) -> Sequence[Job]:
        """Wait for jobs (default: all) to end, and return them. `on_progress` is called whenever their progress changes.

        Dispatches unless another process does. Jobs keep running if this call is cancelled or `stop` is requested.

        Raises UsageError for a job of another inventory that nobody dispatches, and that the fleet cannot serve. Without `ids`, such jobs
        are left out with a warning.
        """
        stop = stop or Stop()
        await self._claim_earlier()
        await self._follow_new_addresses()
        awaited = ids or self._list_servable()
        waiter = AwaitedJobs(self._queue, awaited, on_progress)
        with_secrets = self._recover_secrets(awaited)
        stalled_polls = 0
        shared_at = checked_at = -math.inf

        def is_done() -> bool:
            nonlocal checked_at
            if waiter.done():
                return True
            if time.monotonic() - checked_at > 1:  # the dispatcher of another inventory may end at any time
                checked_at = time.monotonic()
                unserved = self._find_unserved(waiter.pending)
                if unserved:
                    raise self._queues.build_error(min(unserved), "wait")
            return False

        while not is_done() and not stop.count:
            try:
                await self._dispatch(stop, is_done)
            except LockedError:
                if time.monotonic() - shared_at > 1:  # the dispatcher may change
                    shared_at = time.monotonic()
                    self._share_secrets(with_secrets)
                holder = self.dispatcher_info()
                stall = holder.describe_stall() if holder else ""
                stalled_polls = stalled_polls + 1 if stall else 0
                if stalled_polls == round(3 / POLL_INTERVAL):  # not at once: this machine may just have woken
                    self.on_warning(f"{stall}; fix: resume or end it")
                await asyncio.sleep(POLL_INTERVAL)
        return waiter.jobs()

    async def _follow_new_addresses(self) -> None:
        """An inventory whose addresses have all changed looks like another fleet. It is the same if its nodes have the attempts."""
        if self._fleet.settings.guard.read_only:
            return
        for queue in self._queues.list_replaced():
            busy = queue.list_busy_nodes()
            is_known = await self._ask_new_addresses([placed.attempt for placed in queue.placed()], busy)
            if all(map(is_known.get, busy)):
                await self.when_unlocked(partial(self._queues.whole.inventories.replace, queue.id, self._queues.loaded))

    async def _ask_new_addresses(self, attempts: Iterable[Attempt], names: Container[str]) -> dict[str, bool]:
        """Return for each of these nodes that answers whether it knows one of its attempts."""
        keys_by_node: dict[str, list[AttemptKey]] = {}
        for attempt in attempts:
            for rank, node in enumerate((attempt.node, *attempt.peers)):
                if node in names:
                    keys_by_node.setdefault(node, []).append(attempt.key.of_rank(rank))
        async with self._open_engines() as engines:
            is_known = await self._ask_for_attempts(engines, keys_by_node, "its former address")
        answered = {node: keys for node, keys in keys_by_node.items() if not is_known.keys().isdisjoint(keys)}
        return {node: any(map(is_known.get, keys)) for node, keys in answered.items()}

    async def _ask_for_attempts(
        self, engines: EngineSet, keys_by_node: Mapping[str, Sequence[AttemptKey]], origin: str
    ) -> dict[AttemptKey, bool]:
        """Return whether their nodes know the attempts, as far as they answer. `origin` describes them in a warning."""
        is_known: dict[AttemptKey, bool] = {}

        async def ask(node: str, keys: Sequence[AttemptKey]) -> None:
            try:
                reports = await engines.get(SSH_ENGINE).poll(node, keys)
            except GridtuiError as error:
                self.on_warning(f"cannot ask {node} for the jobs of {origin}: {error}")
                return
            asked = set(keys)
            for report in reports:
                if report.key in asked:
                    is_known[report.key] = report.phase is not Phase.UNKNOWN

        await asyncio.gather(*(ask(node, keys) for node, keys in keys_by_node.items()))
        return is_known

    async def _claim_earlier(self, named: Collection[int] = ()) -> None:
        """In a mixed queue, claim the jobs that are on the fleet's machines, and the `named` ones that are on none; see `claims.py`."""
        await self.when_unlocked(self._queues.claim_certain)
        earlier = self._queues.earlier
        if not self._queues.is_mixed(earlier.id) or not earlier.has_active_jobs():
            return
        claims = self._queues.claims
        async with self._open_engines(earlier) as engines:
            is_known = await self._ask_for_attempts(engines, claims.list_doubtful(), "an earlier gridtui")
        found = {key for key in is_known if is_known[key]}
        if claims.choose(named, found) or any(map(claims.is_own, named)):
            self._fleet.gate.admit()
            await self._dismiss_stand_in(earlier)
            await self.when_unlocked(partial(claims.claim, named, found))

    async def _require_claims(self, numbers: Collection[int], verb: str) -> None:
        """Raise UsageError unless the fleet has these submissions of a mixed queue, or gets them because of their machines."""
        if not all(map(self._queues.claims.is_own, numbers)):
            await self._claim_earlier()
        for number in sorted(numbers):
            if not self._queues.claims.is_own(number):
                raise self._queues.build_error(number, verb)

    def _list_unclaimed(self, queue: Queue) -> set[int]:
        """Return the unfinished submissions of a mixed queue that the fleet has not claimed."""
        if not self._queues.is_mixed(queue.id):
            return set()
        return set(self._queues.earlier.list_unfinished()).difference(queue.list_unfinished())

    def _list_servable(self) -> Sequence[JobId]:
        """Return the unfinished submissions that the fleet can serve, and warn about the others."""
        numbers = self._queues.whole.list_unfinished()
        foreign: dict[Queue, list[JobId]] = {}
        for number, queue in self._find_unserved(numbers, counts_dispatchers=False).items():
            foreign.setdefault(queue, []).append(JobId(number))
        for queue, ids in foreign.items():
            is_mixed = self._queues.is_mixed(queue.id)
            origin = "an earlier gridtui, which did not record its inventory" if is_mixed else "another inventory"
            fix = self._queues.format_fix(queue, "job wait ID" if is_mixed else "job wait")
            self.on_warning(f"not waiting for job {format_ids(ids, 200)} of {origin}; {fix}")
        left_out = {id for ids in foreign.values() for id in ids}
        return [id for id in map(JobId, numbers) if id not in left_out]

    def _find_unserved(self, numbers: Collection[int], *, counts_dispatchers: bool = True) -> dict[int, Queue]:
        """Return those of the submissions that belong to another inventory, and that neither the fleet nor its dispatcher serves."""
        unserved: dict[int, Queue] = {}
        for queue in map(self._queues.get, self._queues.whole.inventories.list_active()):
            holder = queue.dispatcher_info()
            if not holder or holder.is_stand_in:  # otherwise an earlier release still dispatches them all
                unserved |= dict.fromkeys(sorted(self._list_unclaimed(queue).intersection(numbers)), queue)
            if queue is self._queue or (counts_dispatchers and holder and holder.pid != os.getpid()):
                continue
            can_dispatch = self._queues.can_dispatch(queue) and not queue.controllers.describe_adoption()
            for number in sorted(set(queue.list_unfinished()).intersection(numbers)):
                if not (can_dispatch and self._queues.can_place(queue, number)):
                    unserved[number] = queue
        return unserved

    # ---- operations that connect to nodes ----

    async def offers(self, *, contact: bool = True) -> Sequence[placement.NodeOffer]:
        """Return the free resources of each node on which gridtui itself places jobs.

        This installs the runner, to test the sandboxes. Without `contact`, the capabilities of nodes that are not in use stay unknown.
        In read-only mode, they always do.
        """
        async with self._open_survey() as survey:
            return await survey.offers(contact)

    async def engine_nodes(self, engine: str = "") -> Sequence[EngineNode]:
        """Return the nodes of all self-placing engines in use, and report unavailable ones to `on_warning`.

        With `engine`, ask only that one, and raise EngineError or UsageError.
        """
        from .dispatch.survey import list_all_nodes, list_nodes

        async with self._open_engines() as engines:
            if engine:
                return await list_nodes(engines.get(engine))
            return await list_all_nodes(engines, self.engine_names(), self.on_warning)

    async def explain(self, id: JobId) -> Sequence[placement.NodeExplanation]:
        """Explain why each node of the job's engine can or cannot run it now. Raises SelectionError or EngineError."""
        async with self._open_survey(self._require_reach(id.number, "explain", ())) as survey:
            return await survey.explain(id)

    async def preview(self, spec: Spec) -> Sequence[placement.NodeExplanation]:
        """Like `explain`, for a job that is not submitted yet."""
        async with self._open_survey() as survey:
            return await survey.preview(spec)

    async def forward_drain(self, names: Sequence[str], drained: bool, why: str = "") -> Mapping[str, str]:
        """Close or open nodes in their self-placing engines, for all users, and return the reasons of refusals by node.

        Call it after `drain` or `undrain` instead of waiting for the dispatcher. It opens only nodes that this queue has closed.
        """
        self._fleet.gate.admit()
        if not any(map(is_scheduler, self.engine_names())):
            return {}  # without loading an engine
        from .dispatch.cluster.drains import forward_drain

        async with self._open_engines() as engines:
            return await forward_drain(self._fleet, self._queue, engines, list_names(names), drained, why)

    @renamed_keywords(silent="on_unreachable")
    async def logs(
        self,
        id: JobId,
        attempt: int | None = None,
        follow: bool = False,
        on_unreachable: Callable[[str], None] | None = None,
    ) -> AsyncIterator[bytes]:
        """Yield the raw, untrusted output of an attempt (default: the current one).

        `follow` continues until the given attempt, or else the job, has ended. With a `on_unreachable` callback, an unreachable node is reported to
        it and retried for a minute. Raises SshError or EngineError if the log cannot be read from the node.
        """
        async with contextlib.aclosing(self.read_streams(id, attempt, follow, on_unreachable)) as streams:
            async for _, chunk in streams:
                yield chunk

    async def read_streams(
        self, id: JobId, attempt: int | None, follow: bool, on_note: Callable[[str], None] | None
    ) -> AsyncGenerator[tuple[bool, bytes]]:
        """Like `logs`, with whether each chunk is standard error. That is known only for projects."""
        from .files.logs import read_streams

        queue = self._queues.get_owner(id.number)
        job = queue.job(id)
        is_stored = (
            job.state in ENDED or (not follow and job.state not in PLACED) or (attempt or job.attempt) < job.attempt
        )
        if not is_stored:
            if self._queues.is_mixed(queue.id):
                await self._require_claims({id.number}, "logs")
            queue = self._require_reach(id.number, "logs", queue.list_busy_nodes().intersection((job.node, *job.peers)))
        async with (
            self._open_engines(queue) as engines,
            contextlib.aclosing(read_streams(queue, engines, id, attempt, follow, on_note)) as pairs,
        ):
            async for pair in pairs:
                yield pair

    def leftovers(self, ids: Sequence[JobId]) -> Sequence[Attempt]:
        """Return ended attempts that have files on nodes (`Attempt.kept`) or a note on their outputs (`Attempt.why`)."""
        from .files.results import find_leftovers

        return find_leftovers(self._queue, ids)

    async def fetch(
        self, ids: Sequence[JobId], *, outputs: Sequence[str] = (), into: str = ""
    ) -> Sequence[LeftoverResult]:
        """Fetch the files that ended jobs left on their nodes, and what running ones have written: all, or those that match `outputs`.

        The destination is `into`, else the job's own directory, else `job-{number}/{index}`. A file whose name is taken is renamed. Returns
        one result per attempt with files; an unreachable node is an error in that result. Fully fetched attempts are removed from their
        nodes.
        """
        return await self._visit_leftovers(ids, "fetch", lambda files, own: files.fetch(own, outputs, into))

    async def discard(self, ids: Sequence[JobId]) -> Sequence[LeftoverResult]:
        """Delete the files that ended jobs left on their nodes. Returns results as `fetch` does."""
        return await self._visit_leftovers(ids, "discard", self._discard_with_audit)

    async def _discard_with_audit(self, files: LeftoverFiles, ids: Sequence[JobId]) -> Sequence[LeftoverResult]:
        """`AuditTrail.record` does not fit, because a scheduler's nodes need not be in the inventory."""
        from ..ops.audit import AuditRecord

        nodes_by_status = {"unknown": {attempt.node for attempt in self.leftovers(ids) if attempt.kept}}
        try:
            results = await files.discard(ids)
            failed = {result.node for result in results if result.error}
            nodes_by_status = {"ok": {result.node for result in results} - failed, "failed": failed}
            return results
        finally:
            outcome = {status: sorted(names) for status, names in nodes_by_status.items() if names}
            reached = [
                self._fleet.nodes[name].for_jobs() for name in outcome.get("ok", ()) if name in self._fleet.nodes
            ]
            if outcome:
                await self._fleet.audit.add([AuditRecord("job", f"discard {format_ids(ids)}", outcome)], reached)

    async def _visit_leftovers(
        self,
        ids: Sequence[JobId],
        verb: str,
        work: Callable[[LeftoverFiles, Sequence[JobId]], Awaitable[Sequence[LeftoverResult]]],
    ) -> Sequence[LeftoverResult]:
        """Do the work for the jobs of each inventory, through the nodes that the fleet shares with it."""
        self._fleet.gate.admit()
        by_queue: dict[Queue, list[JobId]] = {} if ids else {self._queue: []}
        for id in ids:
            by_queue.setdefault(self._require_reach(id.number, verb, ()), []).append(id)
        results: list[LeftoverResult] = []
        for queue, own in by_queue.items():
            if self._queues.is_mixed(queue.id):
                await self._require_earlier_files(own, verb)
            async with self._open_leftovers(queue) as files:
                results += await work(files, own)
        return results

    async def _require_earlier_files(self, ids: Sequence[JobId], verb: str) -> None:
        """Raise UsageError unless the fleet has the machines with these jobs' files. Another one would say that they are gone."""
        earlier = self._queues.earlier
        claims = self._queues.claims
        active = [placed.attempt.key.id for placed in earlier.placed()]
        await self._require_claims({id.number for id in active if is_among(id, ids)}, verb)
        async with self._open_engines(earlier) as engines:
            for attempt in self.leftovers(ids):
                if not attempt.kept or not may_use_runner(attempt.engine) or claims.is_certain(attempt.node):
                    continue
                is_known = attempt.node in self._fleet.nodes
                if not is_known or not (await engines.get(SSH_ENGINE).files(attempt.node, attempt.key)).files:
                    raise self._queues.build_error(attempt.key.id.number, verb)

    @asynccontextmanager
    async def _open_leftovers(self, queue: Queue | None = None) -> AsyncIterator[LeftoverFiles]:
        from .files.leftovers import LeftoverFiles

        queue = queue or self._queue
        async with self._open_engines(queue) as engines:
            yield LeftoverFiles(queue, engines, self._fleet.settings.jobs.fetches)

    def _require_reach(self, number: int, verb: str, names: Collection[str]) -> Queue:
        """Return the queue for a submission's inventory. Raises UsageError if the fleet lacks these of its nodes, or all."""
        queue = self._queues.get_owner(number)
        if not self._queues.can_reach(queue, names):
            raise self._queues.build_error(number, verb)
        return queue

    @asynccontextmanager
    async def _open_survey(self, queue: Queue | None = None) -> AsyncIterator[NodeSurvey]:
        from .dispatch.survey import NodeSurvey

        queue = queue or self._queue
        reserved = self._dispatcher.reserved_nodes if self._dispatcher and queue is self._queue else {}
        async with self._open_engines(queue) as engines:
            yield NodeSurvey(self._queues.build_view(queue), queue, engines, reserved)

    def _open_engines(self, queue: Queue | None = None, *, is_dispatching: bool = False) -> EngineSet:
        """Return the engines for a queue's inventory; by default the fleet's. They are the running dispatcher's where possible."""
        from .dispatch.engine_set import EngineSet
        from .engines import create_engine

        fleet = self._queues.build_engine_view(queue) if queue else self._fleet
        dispatched = queue if is_dispatching else None
        borrowed = (
            self._dispatcher.engines.loaded if self._dispatcher and fleet is self._fleet and not dispatched else {}
        )

        def create(name: str) -> Engine:
            engine = create_engine(name, fleet, dispatched.id if dispatched else "")
            if isinstance(getattr(engine, "secrets", None), SecretStore):
                engine.secrets = self._secrets  # type: ignore[attr-defined]
            if dispatched and hasattr(engine, "controller") and (adoption := dispatched.controllers.read())[0]:
                engine.controller = "{} {}".format(*adoption)
            return engine

        return EngineSet(create, fleet.settings.jobs.engine, self._warn, borrowed)


def _was_interrupted(attempt: Attempt) -> bool:
    """Whether it was lost, or stopped by its node after its start, as at a reboot or when the owner returned."""
    is_lost = attempt.cause is None and attempt.exit is None
    was_stopped = attempt.cause in (Cause.EVICTED, Cause.BROKEN) and attempt.started is not None
    return is_lost or was_stopped
