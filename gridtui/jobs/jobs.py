"""`Fleet.jobs`: the public interface to the job queue.

    number = await fleet.jobs.submit(Spec("hostname; nproc", where="@render"))
    [job] = await fleet.jobs.wait([JobId(number)])
    async for chunk in fleet.jobs.logs(job.id): ...

Queries and requests (`list`, `cancel`, `drain`, ...) are synchronous and take milliseconds. They only access the queue.
The *dispatcher*, in this or another process, acts on the nodes.

Every member of `Jobs` is promised to users, so the class only forwards calls. The package `system` does the work, and
gridtui's own code reaches it with `get_system`.

A *submission* has a number, and is one job or an array of jobs. An *attempt* is one run of a job. An *engine* runs the
attempts: gridtui's own, over SSH, or a scheduler such as Slurm.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import AsyncGenerator, AsyncIterator, Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass
from typing import TYPE_CHECKING

from .._base.compat import renamed_keywords, renamed_members
from .._base.fanout import Stop
from .dispatch.routing import EngineRouter
from .model import After, Attempt, EngineNode, Job, JobId, JobState, Spec, SubmissionStage
from .queue import DispatcherInfo, JobDependency, NodeRestriction, SubmissionProgress
from .queue.waiting import ProgressCallback
from .spec.submission import Submission
from .system import JobSystem
from .system.access import queue_exists as queue_exists

if TYPE_CHECKING:
    # Imported lazily: `gridtui job submit` must not wait for asyncssh.
    from . import placement
    from .files.leftovers import LeftoverResult
    from .replicas import Adoption
    from .view import JobView
    from .visits import Handover


@dataclass(frozen=True, slots=True)
class JobDetails:
    """A job with its specification, attempts and dependencies."""

    job: Job
    spec: Spec
    attempts: Sequence[Attempt]
    """Oldest first."""
    after: Sequence[JobDependency]


def get_system(jobs: Jobs) -> JobSystem:
    """Return the objects behind `jobs`. Only for gridtui's own code."""
    return jobs._system


@renamed_members(
    leave="stop_dispatcher",
    standing="node_restrictions",
    holder="dispatcher_info",
    live="has_active_jobs",
    hear="on_warning",
)
class Jobs:
    """The current user's job queue on this machine.

    It lists the jobs of all inventories, and each job runs only on the nodes of its own. Methods raise StateError if
    the queue is unusable, and UsageError for an unknown job or a change in read-only mode.

    `cancel`, `retry`, `hold`, `release` and `prioritise` take an id without an index as the whole submission, and
    return the ids that changed. On an event loop, they and `drain` wait only briefly for a locked queue;
    `when_unlocked` waits longer.
    """

    def __init__(self, fleet: JobView) -> None:
        view = getattr(fleet, "job_view", fleet)  # callers may pass a whole `Fleet`
        self._system = JobSystem(view)
        self._access = self._system.access

    @property
    def on_warning(self) -> Callable[[str], None]:
        """Receives one-line warnings of the dispatcher and about engines, for callers that do not read events."""
        return self._access.on_warning

    @on_warning.setter
    def on_warning(self, callback: Callable[[str], None]) -> None:
        self._access.on_warning = callback

    @property
    def queue_id(self) -> str:
        """Eight hexadecimal digits that prefix the keys of this inventory's attempts."""
        return self._access.queue.id

    def close(self) -> None:
        """Close the queue."""
        self._access.queues.close()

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
        queue = self._access.queue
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

        # The queue has the jobs of all inventories, and another one may use the same name for a different machine.
        def means_our_node(number: int) -> bool:
            """Whether `node` is the same machine in this submission's inventory as in the loaded one."""
            inventory = queue.inventories.find_owner(number)
            names_in_our_inventory = queue.nodes.translate(inventory, node)
            return node in names_in_our_inventory

        listed = {job.id.number for job in jobs}
        on_our_node = set(filter(means_our_node, listed))
        return [job for job in jobs if job.id.number in on_our_node]

    def show(self, id: JobId) -> JobDetails:
        """Return the details of one job."""
        queue = self._access.queue
        return JobDetails(queue.job(id), queue.spec(id.number), queue.attempts(id), queue.dependencies(id.number))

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
        return self._access.queue.progress(group=group, numbers=numbers, limit=limit, skip=skip, words=words)

    def groups(self, words: Sequence[str] = ()) -> dict[SubmissionStage, int]:
        """Count the waiting, running and ended submissions that match `words`."""
        return self._access.queue.groups(words)

    def counts(self) -> dict[JobState, int]:
        """Count jobs by state."""
        return self._access.queue.counts()

    def count_waiting(self) -> int:
        """Count the queued jobs that need a dispatcher to start. For the dashboard; not a stable interface."""
        return self._access.queue.count_waiting()

    def has_active_jobs(self) -> bool:
        """Whether any job has not ended."""
        return self._access.queues.whole.has_active_jobs()

    def usage(self, since: float, until: float, step: float) -> Sequence[float]:
        """Return the mean number of reserved CPUs in each interval of `step` seconds."""
        return self._access.queue.usage.reserved_cpus(since, until, step)

    async def by_node(self) -> Mapping[tuple[str, str], Sequence[JobId]]:
        """Return the jobs that are on nodes, by (engine, node)."""
        return await asyncio.to_thread(self._access.queue.by_node)

    def node_restrictions(self) -> dict[str, NodeRestriction]:
        """Return the nodes that are drained, failing or in quarantine."""
        return self._access.queue.node_restrictions()

    def dispatcher_info(self) -> DispatcherInfo | None:
        """Return the running dispatcher, if any."""
        return self._access.queue.dispatcher_info()

    def engine_for(self, spec: Spec) -> str:
        """Return the name of the engine that would run a job. Raises UsageError if its nodes do not determine one."""
        return EngineRouter(self._access.fleet).engine_for(spec)

    def engine_names(self) -> Sequence[str]:
        """Return the engines that the settings, the inventory or active jobs use. Does not create the queue."""
        return self._access.list_engines()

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

        Paths may be relative to the current directory. Raises SelectionError for an invalid `where`, InputError for an
        unreadable input, and UsageError if the job's engine rejects it.
        """
        (number,) = await self.submit_all([Submission(spec, array, each, tuple(after), held)])
        return number

    async def submit_all(self, submissions: Sequence[Submission]) -> Sequence[int]:
        """Submit all or nothing, and return the numbers.

        `Submission.follows` may name earlier entries. Raises as `submit` does.
        """
        return await self._system.submitter.submit_all(submissions)

    async def when_unlocked[R](self, change: Callable[[], R]) -> R:
        """Make one change, such as `lambda: jobs.cancel(ids)`.

        If the queue is locked, wait up to 10 s without blocking the event loop.
        """
        return await self._access.when_unlocked(change)

    def cancel(self, ids: Sequence[JobId]) -> Sequence[JobId]:
        """Cancel waiting jobs and terminate running ones."""
        with self._access.changing() as queue:
            return queue.requests.cancel(ids)

    def retry(self, ids: Sequence[JobId]) -> Sequence[JobId]:
        """Queue failed, lost or cancelled jobs again. They keep the snapshot of their inputs, if they have one."""
        with self._access.changing() as queue:
            return queue.requests.retry(ids)

    def hold(self, ids: Sequence[JobId]) -> Sequence[JobId]:
        """Hold queued jobs and freeze running ones. Raises UsageError if one is in an engine that cannot hold jobs."""
        return self._system.submitter.hold(ids)

    def release(self, ids: Sequence[JobId]) -> Sequence[JobId]:
        """Release held jobs, including those that their engine holds."""
        with self._access.changing() as queue:
            return queue.requests.release(ids)

    def prioritise(self, ids: Sequence[JobId], priority: int) -> Sequence[JobId]:
        """Set the priority, which orders the jobs of one user. Skips submissions that wait entirely in a scheduler."""
        with self._access.changing() as queue:
            return queue.requests.prioritise(ids, priority)

    # ---- draining nodes ----

    def drain(self, node: str, why: str = "") -> None:
        """Stop placing jobs on a node. Running jobs continue.

        The dispatcher forwards this and `undrain` to the node's engine. With a team's watcher, both hold for everyone.
        """
        team_drains = self._access.fleet.team_drains
        with self._access.changing() as queue:
            if team_drains.is_shared(node):
                team_drains.begin(node, why)
                queue.requests.drain_in_engines(node, why)
            else:
                queue.requests.drain(node, why)

    def undrain(self, node: str) -> None:
        """Resume placing jobs on a node, and end its quarantine."""
        with self._access.changing() as queue:
            self._access.fleet.team_drains.end(node)
            queue.requests.undrain(node)

    async def forward_drain(self, names: Sequence[str], drained: bool, why: str = "") -> Mapping[str, str]:
        """Close or open nodes in their schedulers, for all users, and return the reasons of refusals by node.

        Call it after `drain` or `undrain` instead of waiting for the dispatcher. It opens only nodes that this queue
        has closed.
        """
        return await self._system.drains.forward(names, drained, why)

    @renamed_keywords(say="on_progress")
    @contextlib.asynccontextmanager
    async def drained(
        self, names: Sequence[str], on_progress: Callable[[str], None], stop: Stop, *, _patience: float | None = None
    ) -> AsyncIterator[None]:
        """Drain nodes within this context, which begins when their jobs have ended. `on_progress` receives messages.

        Waits at most `jobs.drain` seconds; jobs that are lost after that are queued again. Nodes that were already
        drained stay drained. Dispatches unless another process does. If this process is killed, its drains end too.
        """
        # `_patience` is a number of seconds that overrides `jobs.drain`.
        async with self._system.drains.drained(names, on_progress, stop, _patience):
            yield

    # ---- dispatching ----

    async def dispatch(self, stop: Stop | None = None, *, until_done: bool = False) -> None:
        """Run the dispatcher until `stop` is requested or, with `until_done`, no runnable job is left.

        Jobs keep running afterwards. Starts the fleet if necessary. Raises LockedError at once if another dispatcher is
        running, and UsageError for an unknown engine.
        """
        dispatching = self._system.dispatching
        should_end = dispatching.is_idle if until_done else None  # a function, which the dispatcher keeps calling
        await dispatching.run(stop, should_end)

    async def stop_dispatcher(self) -> None:
        """Stop this object's dispatcher, if it is running. Jobs keep running."""
        await self._system.dispatching.stop()

    @renamed_keywords(told="on_progress")
    async def wait(
        self, ids: Sequence[JobId] = (), on_progress: ProgressCallback | None = None, stop: Stop | None = None
    ) -> Sequence[Job]:
        """Wait for jobs (default: all) to end, and return them. `on_progress` is called when their progress changes.

        Dispatches unless another process does. Jobs keep running if this call is cancelled or `stop` is requested.

        Raises UsageError for a job of another inventory that nobody dispatches, and that the fleet cannot serve.
        Without `ids`, such jobs are left out with a warning.
        """
        return await self._system.waiter.wait(ids, on_progress, stop or Stop())

    async def hand_over(self) -> Handover:
        """Send all waiting jobs to their nodes, as `gridtui job handover` does.

        Not a stable interface. Raises like `dispatch`.
        """
        return await self._system.dispatching.hand_over()

    async def adopt(self, queue: str = "", *, force: bool = False) -> Adoption:
        """Take over another machine's queue from its copies on nodes, as `gridtui job adopt` does.

        Not a stable interface. Raises GridtuiError.
        """
        from .replicas import adopt

        access = self._access
        access.fleet.gate.admit()  # raises UsageError in read-only mode
        self.close()  # the adoption replaces the queue's content
        result = await adopt(access.fleet, queue, force)
        # Send the nodes a copy of the adopted queue, unless it is to have none.
        async with access.open_replicas(access.queues.get(result.queue)) as replicas:
            if replicas:
                await replicas.copy()
        return result

    # ---- what the nodes can run ----

    async def offers(self, *, contact: bool = True) -> Sequence[placement.NodeOffer]:
        """Return the free resources of each node on which gridtui itself places jobs.

        This installs the runner, to test the sandboxes. Without `contact`, the capabilities of nodes that are not in
        use stay unknown. In read-only mode, they always do.
        """
        async with self._access.open_survey() as survey:
            return await survey.offers(contact)

    async def engine_nodes(self, engine: str = "") -> Sequence[EngineNode]:
        """Return the nodes of all schedulers in use, and report unavailable schedulers to `on_warning`.

        With `engine`, ask only that one, and raise EngineError or UsageError.
        """
        from .dispatch.survey import list_all_nodes, list_nodes

        async with self._access.open_engines() as engines:
            if engine:
                return await list_nodes(engines.get(engine))
            return await list_all_nodes(engines, self.engine_names(), self.on_warning)

    async def explain(self, id: JobId) -> Sequence[placement.NodeExplanation]:
        """Explain why each node of the job's engine can or cannot run it now. Raises SelectionError or EngineError."""
        # The job may belong to another inventory. This raises UsageError if that shares no node with the loaded one.
        queue = self._system.ownership.require_reach(id.number, verb="explain", nodes=())
        async with self._access.open_survey(queue) as survey:
            return await survey.explain(id)

    async def preview(self, spec: Spec) -> Sequence[placement.NodeExplanation]:
        """Like `explain`, for a job that is not submitted yet."""
        async with self._access.open_survey() as survey:
            return await survey.preview(spec)

    # ---- logs and files ----

    @renamed_keywords(silent="on_unreachable")
    async def logs(
        self,
        id: JobId,
        attempt: int | None = None,
        follow: bool = False,
        on_unreachable: Callable[[str], None] | None = None,
    ) -> AsyncIterator[bytes]:
        """Yield the raw, untrusted output of an attempt (default: the current one).

        `follow` continues until the given attempt, or else the job, has ended. If `on_unreachable` is given, it is told
        of an unreachable node, which is then tried for a minute. Raises SshError or EngineError if the log cannot be
        read from the node.
        """
        async with contextlib.aclosing(self.read_streams(id, attempt, follow, on_unreachable)) as streams:
            async for _, chunk in streams:
                yield chunk

    async def read_streams(
        self, id: JobId, attempt: int | None, follow: bool, on_note: Callable[[str], None] | None
    ) -> AsyncGenerator[tuple[bool, bytes]]:
        """Like `logs`, but yield pairs of (is standard error, data). `on_note` is the `on_unreachable` of `logs`.

        Only a job with `Spec.project` keeps standard error apart from standard output.
        """
        async with contextlib.aclosing(self._system.files.read_streams(id, attempt, follow, on_note)) as pairs:
            async for pair in pairs:
                yield pair

    def leftovers(self, ids: Sequence[JobId]) -> Sequence[Attempt]:
        """Return ended attempts with files on nodes (`Attempt.kept`) or a note on their outputs (`Attempt.why`)."""
        return self._system.files.list_leftovers(ids)

    async def fetch(
        self, ids: Sequence[JobId], *, outputs: Sequence[str] = (), into: str = ""
    ) -> Sequence[LeftoverResult]:
        """Fetch the files that ended jobs left on their nodes, and what running ones have written.

        `outputs` has patterns that limit the files. The destination is `into`, else the job's own directory, else
        `job-{number}/{index}`. A file whose name is taken is renamed.

        Returns one result per attempt with files; an unreachable node is an error in that result. Fully fetched
        attempts are removed from their nodes.
        """
        return await self._system.files.fetch(ids, outputs, into)

    async def discard(self, ids: Sequence[JobId]) -> Sequence[LeftoverResult]:
        """Delete the files that ended jobs left on their nodes. Returns results as `fetch` does."""
        return await self._system.files.discard(ids)
