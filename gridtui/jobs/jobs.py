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
import os
import time
from collections.abc import AsyncIterator, Callable, Iterable, Mapping, Sequence
from contextlib import AbstractAsyncContextManager, asynccontextmanager
from dataclasses import dataclass, replace
from shlex import quote
from typing import TYPE_CHECKING, Protocol

from ..errors import LockedError, UsageError
from ..fanout import Stop
from ..model import clean
from ..settings import state_folder
from .model import (
    ENDED,
    NO_FAILURES,
    PLACED,
    After,
    Attempt,
    Job,
    JobId,
    JobState,
    ReadyJobs,
    Spec,
    SubmissionStage,
    with_absolute_paths,
)
from .queue import DispatcherInfo, JobDependency, NodeRestriction, Queue, SubmissionProgress
from .queue.queue import NAME
from .spec.submission import Submission, check_licences

if TYPE_CHECKING:
    # Imported lazily: `gridtui job submit` must not wait for asyncssh.
    from . import collector, engines, placement
    from .context import MonitoredFleet
    from .dispatcher import Dispatcher
    from .engines.guarded import GuardedEngine
    from .scheduler import Scheduler

    class JobsFleet(MonitoredFleet, Protocol):
        """The part of `Fleet` that `Jobs` uses."""

        def monitoring(self) -> AbstractAsyncContextManager[None]:
            """Monitor the fleet for the duration of the context."""

        def require_writable(self) -> None: ...

        def alarm(self, node: str | None, text: str) -> None:
            """Publish a warning about a node, or about this machine if `node` is None."""


POLL_INTERVAL = 0.2
"""Seconds between checks of a queue that another process dispatches."""
NODE_TIMEOUT = 15.0
"""Seconds that `offers` and `explain` wait for nodes."""
STOP_TIMEOUT = 5.0
"""Seconds to wait for the dispatcher to stop."""

BATCH = 500
"""Submissions per query."""

ProgressCallback = Callable[[Sequence[SubmissionProgress]], None]


@dataclass(frozen=True, slots=True)
class JobDetails:
    """A job with its specification, attempts and dependencies."""

    job: Job
    spec: Spec
    attempts: Sequence[Attempt]
    """Oldest first."""
    after: Sequence[JobDependency]


def queue_exists() -> bool:
    """Whether the queue file exists. Does not create it."""
    return (state_folder() / f"{NAME}.db").exists()


class Jobs:
    """The current user's job queue on this machine.

    Methods raise StateError if the queue is unusable, and UsageError for an unknown job or a change in read-only mode. `cancel`, `retry`,
    `hold`, `release` and `prioritise` take an id without an index as the whole submission, and return the ids that changed.
    """

    def __init__(self, fleet: JobsFleet) -> None:
        self._fleet = fleet
        self._opened: Queue | None = None
        self.on_warning: Callable[[str], None] = lambda text: None
        """Receives one-line warnings from the dispatcher, for callers that do not read the fleet's events."""
        self._dispatcher: Dispatcher | None = None
        self._stop: Stop | None = None
        self._stopped = asyncio.Event()
        self._stopped.set()

    @property
    def _queue(self) -> Queue:
        if self._opened is None:
            self._opened = Queue.open()
        return self._opened

    @property
    def queue_id(self) -> str:
        """Eight hexadecimal digits that prefix the keys of this queue's attempts."""
        return self._queue.id

    @property
    def hear(self) -> Callable[[str], None]:
        """The released name of `on_warning`."""
        return self.on_warning

    @hear.setter
    def hear(self, callback: Callable[[str], None]) -> None:
        self.on_warning = callback

    async def stop_dispatcher(self) -> None:
        """Stop this object's dispatcher, if it is running. Jobs keep running."""
        if self._stop is not None:
            self._stop.ask()
            with contextlib.suppress(TimeoutError):
                await asyncio.wait_for(self._stopped.wait(), STOP_TIMEOUT)

    leave = stop_dispatcher  # released name

    def close(self) -> None:
        """Close the queue."""
        if self._opened is not None:
            self._opened.close()
            self._opened = None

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
        return self._queue.jobs(
            numbers=numbers,
            states=tuple(states),
            name=name,
            user=user,
            node=node,
            limit=limit,
            newest=newest,
            skip=skip,
        )

    def show(self, id: JobId) -> JobDetails:
        """Return the details of one job."""
        job = self._queue.job(id)
        return JobDetails(
            job, self._queue.spec(id.number), self._queue.attempts(id), self._queue.dependencies(id.number)
        )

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
        return self._queue.usage(since, until, step)

    def node_restrictions(self) -> dict[str, NodeRestriction]:
        """Return the nodes that are drained, failing or in quarantine."""
        return self._queue.node_restrictions()

    standing = node_restrictions  # released name

    def dispatcher_info(self) -> DispatcherInfo | None:
        """Return the running dispatcher, if any."""
        return self._queue.dispatcher_info()

    holder = dispatcher_info  # released name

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

        Paths may be relative to the current directory. Raises SelectionError for an invalid `where`, and InputError for an unreadable
        input.
        """
        (number,) = await self.submit_all([Submission(spec, array, each, tuple(after), held)])
        return number

    async def submit_all(self, submissions: Sequence[Submission]) -> Sequence[int]:
        """Submit all or nothing, and return the numbers. `Submission.follows` may name earlier entries. Raises as `submit`."""
        self._fleet.require_writable()
        for where in dict.fromkeys(one.spec.where for one in submissions):  # thousands of jobs may share one selection
            if where.strip():
                self._fleet.select(where)
        from .staging import snapshots

        async with snapshots.attach_snapshots([replace(one, spec=self._validate(one)) for one in submissions]) as ready:
            return self._queue.submit_all(ready)

    def _validate(self, one: Submission) -> Spec:
        """Validate a submission and return its specification with absolute paths."""
        if one.requirements:
            raise UsageError("the job's Python environment is missing", hint="submit the result of `Fleet.equip`")
        spec = with_absolute_paths(one.spec)
        check_licences(spec.licences, self._fleet.settings.jobs.licences)
        if spec.outputs or spec.into or spec.log:
            from . import staging

            staging.parse_patterns(spec.outputs)
            staging.check_placeholders(spec.into)
            staging.check_placeholders(spec.log)
            _check_output_conflict(one)
        return spec

    def cancel(self, ids: Sequence[JobId]) -> Sequence[JobId]:
        """Cancel waiting jobs and terminate running ones."""
        self._fleet.require_writable()
        return self._queue.cancel(ids)

    def retry(self, ids: Sequence[JobId]) -> Sequence[JobId]:
        """Queue failed, lost or cancelled jobs again."""
        self._fleet.require_writable()
        return self._queue.retry(ids)

    def hold(self, ids: Sequence[JobId]) -> Sequence[JobId]:
        """Hold queued jobs and freeze running ones."""
        self._fleet.require_writable()
        return self._queue.hold(ids)

    def release(self, ids: Sequence[JobId]) -> Sequence[JobId]:
        """Release held jobs."""
        self._fleet.require_writable()
        return self._queue.release(ids)

    def prioritise(self, ids: Sequence[JobId], priority: int) -> Sequence[JobId]:
        """Set the priority, which orders the jobs of one user."""
        self._fleet.require_writable()
        return self._queue.prioritise(ids, priority)

    def drain(self, node: str, why: str = "") -> None:
        """Stop placing jobs on a node. Running jobs continue."""
        self._fleet.require_writable()
        self._queue.drain(node, why)

    def undrain(self, node: str) -> None:
        """Resume placing jobs on a node, and end its quarantine."""
        self._fleet.require_writable()
        self._queue.undrain(node)

    # ---- dispatching ----

    async def dispatch(self, stop: Stop | None = None, *, until_done: bool = False) -> None:
        """Run the dispatcher until `stop` is requested or, with `until_done`, no runnable job is left. Jobs keep running afterwards.

        Starts the fleet if necessary. Raises LockedError at once if another dispatcher is running, and UsageError for an unknown engine.
        """
        await self._dispatch(stop, self._is_idle if until_done else None)

    async def _dispatch(self, stop: Stop | None, until: Callable[[], bool] | None) -> None:
        from . import engines
        from .dispatcher import Dispatcher

        self._fleet.require_writable()
        settings = self._fleet.settings.jobs
        stop = stop or Stop()
        try:
            with self._queue.lease() as waker:
                self._stop = stop
                self._stopped.clear()
                engine = engines.create_engine(settings.engine, self._fleet, self._queue.id)
                self._dispatcher = Dispatcher(self._queue, waker, engine, self._fleet, settings, self._warn)
                try:
                    async with self._fleet.monitoring():
                        await self._dispatcher.run(stop, until)
                finally:
                    closing, self._dispatcher = self._dispatcher.engine, None
                    await closing.close()
        finally:
            if self._stop is stop:  # otherwise another call holds the lease
                self._stop = None
                self._stopped.set()

    def _warn(self, node: str | None, text: str) -> None:
        self._fleet.alarm(node, text)
        self.on_warning(f"{node}: {text}" if node else text)

    def _is_idle(self) -> bool:
        counts = self._queue.counts()
        return not any(count for state, count in counts.items() if state not in ENDED and state is not JobState.HELD)

    def has_active_jobs(self) -> bool:
        """Whether any job has not ended."""
        return any(count for state, count in self._queue.counts().items() if state not in ENDED)

    live = has_active_jobs  # released name

    @asynccontextmanager
    async def drained(self, names: Sequence[str], say: Callable[[str], None], stop: Stop) -> AsyncIterator[None]:
        """Drain nodes for the duration of the context, which begins when their jobs have ended. `say` receives progress messages.

        Waits at most `jobs.drain` seconds; jobs that are lost after that are queued again. Nodes that were already drained stay drained.
        Dispatches unless another process does.
        """
        before = {name for name, one in self._queue.node_restrictions().items() if one.drained}
        ours = [name for name in names if name not in before]
        until = time.monotonic() + self._fleet.settings.jobs.drain
        for name in ours:
            self.drain(name, "reboot pending")
        reported = 0
        try:
            while left := self._count_placed(names):
                if stop.count or time.monotonic() > until:
                    say(f"{left} job{'' if left == 1 else 's'} still running, to be queued again after the reboot")
                    break
                if left != reported:
                    reported = left
                    say(f"waiting for {left} job{'' if left == 1 else 's'} to end")
                try:
                    await self._dispatch(stop, lambda: not self._count_placed(names) or time.monotonic() > until)
                except LockedError:
                    await asyncio.sleep(POLL_INTERVAL)
            yield
        finally:
            for name in ours:
                self.undrain(name)

    def _count_placed(self, names: Sequence[str]) -> int:
        return sum(one.attempt.node in names for one in self._queue.placed())

    async def wait(
        self, ids: Sequence[JobId] = (), told: ProgressCallback | None = None, stop: Stop | None = None
    ) -> Sequence[Job]:
        """Wait for jobs (default: all) to end, and return them. `told` is called whenever their progress changes.

        Dispatches unless another process does. Jobs keep running if this call is cancelled or `stop` is requested.
        """
        stop = stop or Stop()
        waiter = _JobWaiter(self._queue, ids, told)
        while not waiter.done() and not stop.count:
            try:
                await self._dispatch(stop, waiter.done)
            except LockedError:
                await asyncio.sleep(POLL_INTERVAL)
        return waiter.jobs()

    # ---- operations that connect to nodes ----

    async def offers(self) -> Sequence[placement.NodeOffer]:
        """Return the resources that each node has free for jobs."""
        async with self._open_scheduler() as scheduler:
            return scheduler.offers(self._fleet.nodes, self._queue.node_restrictions(), time.time())

    async def explain(self, id: JobId) -> Sequence[placement.NodeExplanation]:
        """Explain why each node can or cannot run the job now. Raises SelectionError."""
        job, spec = self._queue.job(id), self._queue.spec(id.number)
        async with self._open_scheduler(id) as scheduler:
            # Only the dispatcher knows which inputs are cached and which nodes are reserved.
            inputs = await self._dispatcher.engine.inputs(spec) if self._dispatcher and spec.inputs else {}
            now = time.time()
            avoid = next((lot.avoid for lot in self._queue.ready_jobs(now) if lot.number == id.number), NO_FAILURES)
            (progress,) = self._queue.progress(numbers=[id.number])
            running = sum(count for state, count in progress.counts.items() if state in PLACED) - (job.state in PLACED)
            lot = ReadyJobs(id.number, job.user, job.priority, spec, job.submitted, (id.index,), running, avoid)
            return self._explain(scheduler, lot, inputs)

    async def preview(self, spec: Spec) -> Sequence[placement.NodeExplanation]:
        """Like `explain`, for a job that is not submitted yet."""
        async with self._open_scheduler() as scheduler:
            return self._explain(scheduler, ReadyJobs(0, "", spec.priority, spec, time.time(), (None,)), {})

    def _explain(
        self, scheduler: Scheduler, lot: ReadyJobs, inputs: Mapping[str, int]
    ) -> Sequence[placement.NodeExplanation]:
        from . import placement

        now = time.time()
        offers = scheduler.offers(self._fleet.nodes, self._queue.node_restrictions(), now)
        if reason := placement.limit_obstacle(lot, scheduler.licences()):
            return [placement.NodeExplanation(offer.node, "no", 0.0, reason) for offer in offers]
        held = self._dispatcher.reserved_nodes if self._dispatcher else {}
        kept = {
            node: placement.NodeReservation(number, self._queue.spec(number).needs) for number, node in held.items()
        }
        return placement.explain(lot, offers, scheduler.match(), now, lot.ready[0], inputs, kept)

    async def logs(
        self, id: JobId, attempt: int | None = None, follow: bool = False, silent: Callable[[str], None] | None = None
    ) -> AsyncIterator[bytes]:
        """Yield the raw, untrusted output of an attempt (default: the current one).

        `follow` continues until the given attempt, or else the job, has ended. With a `silent` callback, an unreachable node is reported to
        it and retried for a minute. Raises SshError or EngineError if the log cannot be read from the node.
        """
        from .logs import JobLogStore, read_log

        async with self._open_engine() as engine:
            async for chunk in read_log(self._queue, JobLogStore(self._queue.id), engine, id, attempt, follow, silent):
                yield chunk

    def leftovers(self, ids: Sequence[JobId]) -> Sequence[Attempt]:
        """Return ended attempts that have files on nodes (`Attempt.kept`) or a note on their outputs (`Attempt.why`)."""
        from .results import find_leftovers

        return find_leftovers(self._queue, ids)

    async def fetch(
        self, ids: Sequence[JobId], *, outputs: Sequence[str] = (), into: str = ""
    ) -> Sequence[collector.CollectionResult]:
        """Fetch the files that ended jobs left on their nodes: all, or those that match `outputs`.

        The destination is `into`, else the job's own directory, else `job-{number}/{index}`. A file whose name is taken is renamed. Returns
        one result per attempt with files; an unreachable node is an error in that result. Fully fetched attempts are removed from their
        nodes.
        """
        self._fleet.require_writable()
        async with self._open_collector() as one:
            return await one.fetch(ids, outputs, into)

    async def discard(self, ids: Sequence[JobId]) -> Sequence[collector.CollectionResult]:
        """Delete the files that ended jobs left on their nodes. Returns results as `fetch` does."""
        self._fleet.require_writable()
        async with self._open_collector() as one:
            return await one.discard(ids)

    @asynccontextmanager
    async def _open_collector(self) -> AsyncIterator[collector.FileCollector]:
        from .collector import FileCollector

        async with self._open_engine() as engine:
            yield FileCollector(self._queue, engine, self._fleet.settings.jobs.fetches)

    @asynccontextmanager
    async def _open_engine(self) -> AsyncIterator[GuardedEngine]:
        """Yield the dispatcher's engine, or a temporary one."""
        from . import engines
        from .engines.guarded import GuardedEngine

        if self._dispatcher is not None:
            yield self._dispatcher.engine
            return
        engine = GuardedEngine(engines.create_engine(self._fleet.settings.jobs.engine, self._fleet), self._warn)
        try:
            yield engine
        finally:
            await engine.close()

    @asynccontextmanager
    async def _open_scheduler(self, exclude: JobId | None = None) -> AsyncIterator[Scheduler]:
        """Yield a scheduler with current node data. The resources of job `exclude` count as free."""
        from .context import AttemptTracker
        from .scheduler import Scheduler

        tracker = AttemptTracker()
        tracker.restore(self._queue, [one for one in self._queue.placed() if one.attempt.ended is None], 0.0)
        for attempt in tracker:
            if attempt.order.key.id == exclude:
                tracker.mark_ended(attempt)  # its load is still attributed to this queue
        async with self._fleet.monitoring(), self._open_engine() as engine:
            if self._dispatcher is None or engine is not self._dispatcher.engine:
                await self._poll_nodes(engine)
            yield Scheduler(engine, self._fleet, tracker, self._fleet.settings.jobs.licences)

    async def _poll_nodes(self, engine: engines.Engine) -> None:
        async def one(name: str) -> None:
            while True:
                status = self._fleet.status(name)
                if status.reach.failed is not None:
                    return
                if status.reach.up and status.sample is not None and status.facts is not None:
                    await engine.poll(name, ())
                    return
                await asyncio.sleep(0.05)

        tasks = [asyncio.create_task(one(name)) for name in self._fleet.nodes]
        try:
            if tasks:
                await asyncio.wait(tasks, timeout=NODE_TIMEOUT)
        finally:
            for task in tasks:
                task.cancel()
            await asyncio.gather(*tasks, return_exceptions=True)


def _check_output_conflict(one: Submission) -> None:
    """Raise UsageError if all elements of an array would write the same file."""
    from .staging.outputs import is_shared_path
    from .staging.patterns import is_single_file

    into = one.spec.into
    if one.count > 1 and is_shared_path(into) and (file := next(filter(is_single_file, one.spec.outputs), "")):
        raise UsageError(
            f"all {one.count:,} jobs would write {clean(file, 100)} to {clean(into, 200)}",
            hint=f"use one directory per job: --into {quote(os.path.join(into, '{index}'))}; or write {clean(file, 100)}/ if it is a directory",
        )


class _JobWaiter:
    """Tracks the jobs of one `Jobs.wait` call."""

    def __init__(self, queue: Queue, ids: Sequence[JobId], on_progress: ProgressCallback | None) -> None:
        self._queue, self._on_progress = queue, on_progress
        self._whole = {id.number for id in ids if id.index is None}
        self._single = {id for id in ids if id.index is not None and id.number not in self._whole}
        for id in ids:
            queue.job(id) if id.index is not None else queue.spec(id.number)  # raises for an unknown job
        if not ids:
            self._whole = {one.number for one in queue.active_submissions()}
        self._known: dict[int, SubmissionProgress] = {}
        self._pending = sorted({*self._whole, *(id.number for id in self._single)})
        """Submissions that had not ended at the last check."""

    def done(self) -> bool:
        """Whether all jobs have ended. Stops at the first batch with an unfinished submission."""
        changed = False
        while batch := self._pending[:BATCH]:
            found = {one.number: one for one in self._queue.progress(numbers=batch)}
            changed = changed or any(self._known.get(number) != one for number, one in found.items())
            self._known.update(found)
            self._pending = [
                number for number in batch if number in found and found[number].group is not SubmissionStage.ENDED
            ] + self._pending[BATCH:]
            if self._pending and self._pending[0] in batch:
                break
        if changed and self._on_progress:
            self._on_progress([self._known[number] for number in sorted(self._known)])
        if any(number in self._whole for number in self._pending):
            return False
        return all(self._queue.job(id).state in ENDED for id in self._single)

    def jobs(self) -> list[Job]:
        whole = sorted(self._whole)
        found = [
            job
            for start in range(0, len(whole), BATCH)
            for job in self._queue.jobs(numbers=whole[start : start + BATCH])
        ]
        return sorted([*found, *map(self._queue.job, self._single)], key=lambda job: job.id)
