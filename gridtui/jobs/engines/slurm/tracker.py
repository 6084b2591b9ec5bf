"""Follow a queue's attempts with one squeue per round, and collect the results of those that have left Slurm's queue.

Work that needs compute nodes runs in the background, so that a dead node delays only its own attempts.
"""

from __future__ import annotations

import asyncio
import contextlib
import math
import time
from collections import defaultdict
from collections.abc import Awaitable, Callable, Hashable, Iterable, Sequence
from dataclasses import replace
from functools import partial

from ....errors import EngineError, SshError, StateError
from ...model import AttemptKey, AttemptReport, Phase, SandboxLevel
from ..wrapper import parse_report
from .commands import SlurmCluster, SlurmCommands
from .files import AttemptDirectory, AttemptFiles
from .inputs import InputUploader
from .journal import SlurmJournal, SlurmTask
from .replies import EXIT_UNSHARED, EXIT_UNWRITABLE, SlurmJob, explain_end

KILL = ("scancel --batch --signal=28", "scancel")
"""SIGWINCH, which scancel does not know by name; see `batch.sh`."""
FILE_DELAY = 65.0
"""Seconds until a new file is certainly visible to other NFS clients (acdirmax in nfs(5))."""
FAILURE_PAUSE, RETRY_DELAY = 2.0, 10.0
"""Seconds after a failed round, and after failed background work."""


class TaskTracker:
    def __init__(
        self,
        queue: str,
        lost_after: float,
        commands: SlurmCommands,
        journal: SlurmJournal,
        files: AttemptFiles,
        uploader: InputUploader,
    ) -> None:
        self._queue = queue
        self._lost_after = lost_after
        self._commands = commands
        self._journal = journal
        self._files = files
        self._uploader = uploader
        self.last_error = ""
        self.tasks: dict[AttemptKey, SlurmTask] = {}
        self.jobs: dict[AttemptKey, SlurmJob] = {}
        """Slurm's records in the last round."""
        self.results: dict[AttemptKey, AttemptReport] = {}
        self.foreign: list[SlurmTask] = []
        """Tasks of another cluster. They would seem lost, so rounds fail until they are forgotten."""
        self.changed = asyncio.Event()
        self.refreshed = -math.inf
        """When the last round began."""
        self._missing: dict[AttemptKey, tuple[float, str]] = {}
        """Since when, and why, the result of an ended task is unavailable."""
        self._lock = asyncio.Lock()
        self._background: dict[Hashable, asyncio.Task[None]] = {}
        self._retry_at: dict[Hashable, float] = {}

    async def refresh(self, max_age: float = 0) -> bool:
        """Run a round, unless one began recently enough. Return whether Slurm answered."""
        oldest = time.monotonic() - max_age
        async with self._lock:
            if self.refreshed < oldest:
                began = time.monotonic()
                try:
                    await self._run_round()
                    self.last_error = ""
                except (SshError, EngineError, StateError) as error:
                    # Slurm's programs retry for many seconds, so waiting callers share the failure.
                    self.last_error, began = str(error), time.monotonic() + FAILURE_PAUSE
                    # This machine may be offline, which says nothing about compute nodes.
                    self._missing.clear()
                    self._files.unreachable_since.clear()
                self.refreshed = began
                self.changed.set()
        return not self.last_error

    async def _run_round(self) -> None:
        cluster = await self._commands.describe(max_age=300)
        self._files.current_login = cluster.login
        # Read the journal first: a task that squeue lacks has then left Slurm's queue.
        tasks = await self._journal.list_tasks(self._queue)
        controllers = set(cluster.name.split())
        self.foreign = [
            task for task in tasks if task.state == "open" and controllers.isdisjoint(task.array.cluster.split())
        ]
        if self.foreign:
            raise EngineError(
                f"job {self.foreign[0].key.id.number} is on another cluster, {self.foreign[0].array.cluster}",
                hint="set jobs.slurm.login back, or cancel the job",
            )
        listed = await self._commands.list_jobs({cluster.user, *(task.array.user for task in tasks)})
        arrays = {(job.name, job.array) for job in listed}
        known = {(task.array.name, task.array.id) for task in tasks}
        held = {(job.name, job.array) for job in listed if job.phase is Phase.HELD}
        for name, id in held - known:
            if f".gridtui-{self._queue}-" in name and not await self._journal.confirm(name, id):
                await self._commands.apply_to_ids([str(id)], "scancel")
        jobs = _match_jobs(tasks, listed)
        new = {task.array.name for task in tasks if not task.array.released}
        if new:
            own = [task for task in tasks if task.array.name in new and task.key in jobs]
            own = [
                task for task in own if jobs[task.key].state == "PENDING" and jobs[task.key].reason != "JobHeldAdmin"
            ]
            await self._commands.apply(own, "scontrol release")
            await self._journal.mark_released(new)
            jobs |= {task.key: replace(jobs[task.key], reason="") for task in own}
        seen = {key: cluster.names.to_inventory(job.node) for key, job in jobs.items() if job.node}
        moved = {task.key: seen[task.key] for task in tasks if seen.get(task.key, task.node) != task.node}
        await self._journal.update("node", moved)
        for key in moved:
            self._files.drop(key)
        self.jobs = jobs
        self.tasks = {task.key: replace(task, node=moved[task.key]) if task.key in moved else task for task in tasks}
        self.results = {key: report for key, report in self.results.items() if key in self.tasks}
        self._missing = {key: absence for key, absence in self._missing.items() if key in self.tasks}
        await self._kill_overdue()
        ended = [task for key, task in self.tasks.items() if key not in jobs or not jobs[key].active]
        for group in _group_tasks(task for task in ended if task.state == "open" and task.key not in self.results):
            array = group[0].array
            collect = partial(self._collect, group, cluster, jobs, (array.name, array.id) in arrays)
            self._spawn((array.name, group[0].node), collect)
        await self.clean_up([task for task in ended if task.state == "forgotten"])

    async def release(self, keys: Sequence[AttemptKey]) -> bool:
        """Release what sbatch has just accepted, without a round. Return False if a round is needed after all."""
        async with self._lock:
            tasks = [task for task in await self._journal.find(keys) if task.key not in self.tasks]
            if any(not task.array.id or task.array.released or task.state != "open" for task in tasks):
                return False
            try:
                await self._commands.apply(tasks, "scontrol release")
            except (SshError, EngineError):
                return False
            await self._journal.mark_released({task.array.name for task in tasks})
            for task in tasks:
                self.tasks[task.key] = task
                self.jobs[task.key] = SlurmJob(task.array.name, task.array.id, task.index, "PENDING")
            self.changed.set()
            return True

    async def _kill_overdue(self) -> None:
        overdue = [
            (task, job)
            for task, job in self.select(self.tasks)
            if task.kill_at is not None and task.kill_at <= time.time() and job.state != "COMPLETING"
        ]
        with contextlib.suppress(EngineError):  # repeated in the next round
            await self._commands.apply([task for task, job in overdue if not job.on_node], "scancel")
            await self._commands.apply([task for task, job in overdue if job.on_node], *KILL)

    def select(self, keys: Iterable[AttemptKey]) -> list[tuple[SlurmTask, SlurmJob]]:
        """Return the tasks that were in Slurm's queue in the last round."""
        return [(self.tasks[key], job) for key in keys if (job := self.jobs.get(key)) and job.active]

    def build_reports(self) -> dict[AttemptKey, AttemptReport]:
        """Report the open tasks, except those whose results are just being collected."""
        reports = {}
        now = time.monotonic()
        for key, task in self.tasks.items():
            if task.state != "open":
                continue
            report = partial(AttemptReport, key, node=task.node, level=SandboxLevel.PLAIN, engine_id=task.id)
            if key in self.results:
                if now - self._files.unreachable_since.get(key, now) > self._lost_after:
                    self.results[key] = report(Phase.LOST, why=f"cannot fetch the results from {task.node}")
                reports[key] = self.results[key]
            elif (job := self.jobs.get(key)) and job.on_node:
                reports[key] = report(job.phase, elapsed=job.elapsed)
            elif job and job.active:
                reports[key] = report(job.phase, node="", why=f"{job.state} {job.reason}".strip())
            elif key in self._missing:
                reports[key] = report(Phase.RUNNING if task.node else Phase.WAITING, why=self._missing[key][1])
        return reports

    async def _collect(
        self, tasks: Sequence[SlurmTask], cluster: SlurmCluster, jobs: dict[AttemptKey, SlurmJob], array_listed: bool
    ) -> None:
        """Determine the results of ended tasks with the same array and node."""
        if cluster.accounting and any(task.key not in jobs for task in tasks):
            with contextlib.suppress(EngineError):  # slurmdbd only adds detail
                history = await self._commands.list_history(tasks[0].array.id)
                jobs = _match_jobs(tasks, history) | jobs
                array_listed |= any((job.name, job.state) == (tasks[0].array.name, "CANCELLED") for job in history)
        # Such a task may have run anywhere while no dispatcher was watching.
        unseen = {task.key for task in tasks if task.key not in self.jobs and task.kill_at is None}
        directories, error = await self._files.locate(tasks, self._files.list_reachable(cluster) if unseen else ())
        results = {}
        for task in tasks:
            directory = directories.get(task.key)
            job = jobs.get(task.key)
            node = cluster.names.to_inventory(directory.node if directory else job.node if job else "") or task.node
            report = replace(_read_report(task.key, node, directory), engine_id=task.id)
            if error and not directory and (node or task.key in unseen) and not (job and job.phase is Phase.LOST):
                if not self._wait_for_files(task.key, self._lost_after, str(error)):
                    results[task.key] = replace(report, phase=Phase.LOST, why=f"cannot read the result: {error}")
            elif not (
                task.kill_at is None
                and _expects_report(job, directory)
                and self._wait_for_files(task.key, FILE_DELAY, "its report is not visible yet")
            ):
                # Slurm keeps no record of an element that is cancelled while it waits.
                cancelled = task.kill_at is not None or (array_listed and not node and not job)
                results[task.key] = explain_end(report, job, began=bool(directory), cancelled=cancelled)
        await self._journal.update(
            "node", {key: report.node for key, report in results.items() if report.node != tasks[0].node}
        )
        self.results |= results
        self.changed.set()

    def _wait_for_files(self, key: AttemptKey, seconds: float, reason: str) -> bool:
        since, _ = self._missing.setdefault(key, (time.monotonic(), f"ended; waiting for the result: {reason}"))
        return time.monotonic() - since < seconds

    async def clean_up(self, tasks: Sequence[SlurmTask]) -> list[asyncio.Task[None]]:
        """Start removing the files of forgotten tasks and unused inputs."""

        async def remove(group: Sequence[SlurmTask]) -> None:
            await self._files.remove(group)
            await self._journal.remove(group)

        work = [
            self._spawn(frozenset(task.key for task in other), partial(remove, other)) for other in _group_tasks(tasks)
        ]
        uploads = await self._journal.list_unused_uploads(self._queue)
        work += [self._spawn(upload, partial(self._uploader.remove_unused, self._queue, *upload)) for upload in uploads]
        return [task for task in work if task]

    def _spawn(self, name: Hashable, work: Callable[[], Awaitable[None]]) -> asyncio.Task[None] | None:
        """Start work unless it is running or has just failed. Later rounds repeat what is left."""

        async def run() -> None:
            try:
                await work()
                self._retry_at.pop(name, None)
            except (SshError, EngineError, StateError):
                self._retry_at[name] = time.monotonic() + RETRY_DELAY
            finally:
                del self._background[name]

        if name not in self._background and self._retry_at.get(name, 0) <= time.monotonic():
            self._background[name] = asyncio.create_task(run())
        return self._background.get(name)

    async def wait_for_results(self, keys: Iterable[AttemptKey]) -> None:
        """Wait until the current search for the results of these tasks ends."""
        names = {(task.array.name, task.node) for key in keys if (task := self.tasks.get(key))}
        work = [self._background[name] for name in names if name in self._background]
        if work:
            await asyncio.wait(work)

    async def close(self) -> None:
        work = list(self._background.values())
        if work:
            await asyncio.wait(work, timeout=2)  # let removals finish
            for task in work:
                task.cancel()
            await asyncio.wait(work)


def _match_jobs(tasks: Iterable[SlurmTask], jobs: Iterable[SlurmJob]) -> dict[AttemptKey, SlurmJob]:
    index = {(job.name, job.array, job.task): job for job in jobs}
    return {task.key: job for task in tasks if (job := index.get((task.array.name, task.array.id, task.index)))}


def _group_tasks(tasks: Iterable[SlurmTask]) -> Iterable[list[SlurmTask]]:
    groups: dict[tuple[str, str], list[SlurmTask]] = defaultdict(list)
    for task in tasks:
        groups[task.array.name, task.node].append(task)
    return groups.values()


def _read_report(key: AttemptKey, node: str, directory: AttemptDirectory | None) -> AttemptReport:
    if directory is None or not directory.report:
        return AttemptReport(key, Phase.UNKNOWN, node)
    report = parse_report(key, node, directory.report)
    return replace(report, tail=directory.log) if len(directory.log) == report.output else report


def _expects_report(job: SlurmJob | None, directory: AttemptDirectory | None) -> bool:
    """Whether a missing report may just be late."""
    if directory and (directory.report or directory.host == directory.node):
        return False
    if job is None:
        return directory is not None
    return job.state in ("COMPLETED", "FAILED") and job.exit < 128 and job.exit not in (EXIT_UNSHARED, EXIT_UNWRITABLE)
