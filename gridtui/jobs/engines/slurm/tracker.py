"""Follow a queue's attempts, and collect the results of those that have left Slurm's queue.

An *attempt* is one run of a gridtui job. A *task* is our record of it in the journal, and a *job* is Slurm's record.
An *array* is what one call of sbatch has submitted. A *round* calls squeue once, and acts on its answer. A task is
*open* while gridtui wants reports about it, and *forgotten* once only its files remain to be removed.

Every array is submitted on hold, so that it cannot start yet. It is *confirmed* when the journal has recorded the id
that Slurm gave it. Only then is it *released* from the hold.

The *wrapper* is the script that runs an attempt on its node. At the end, it writes a *report* into the attempt's
directory. A task's *result* combines that with Slurm's record. Only a cancelled task has a time `kill_at`.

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
from typing import NamedTuple

from ....errors import EngineError, SshError, StateError
from ...model import AttemptKey, AttemptReport, Phase, SandboxLevel
from ..wrapper import parse_report
from .commands import SlurmCluster, SlurmCommands
from .files import AttemptDirectory, AttemptFiles
from .inputs import InputUploader
from .journal import SlurmJournal, SlurmTask
from .replies import EXIT_UNSHARED, EXIT_UNWRITABLE, SlurmJob, explain_end

KILL = ("scancel --batch --signal=28", "scancel")
"""The commands that kill a running job. 28 is SIGWINCH, which scancel does not know by name; see `batch.sh`."""
FILE_DELAY = 65.0
"""Seconds until a new file is certainly visible to other NFS clients (acdirmax in nfs(5))."""
FAILURE_PAUSE = 2.0
"""Seconds after a failed round in which no other begins."""
RETRY_DELAY = 10.0
"""Seconds before background work that has failed is repeated."""
_MAX_CLUSTER_AGE = 300
"""Seconds for which rounds use the same description of the cluster."""
_SIGNAL_STATUS = 128
"""Exit statuses from this one on mean that a signal has ended the process."""


class _MissingResult(NamedTuple):
    """Since when, and why, the result of an ended task is unavailable."""

    since: float
    why: str


class TaskTracker:
    """Knows the state of a queue's tasks, as of the last round."""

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
        """Seconds after which a task whose files are unreachable counts as lost."""
        self._commands = commands
        self._journal = journal
        self._files = files
        self._uploader = uploader
        self.last_error = ""
        """Why the last round failed, or "" if it did not."""
        self.tasks: dict[AttemptKey, SlurmTask] = {}
        self.jobs: dict[AttemptKey, SlurmJob] = {}
        """Slurm's records in the last round."""
        self.results: dict[AttemptKey, AttemptReport] = {}
        """The final reports of ended tasks."""
        self.foreign: list[SlurmTask] = []
        """Tasks of another cluster. They would seem lost, so rounds fail until they are forgotten."""
        self.changed = asyncio.Event()
        """Set whenever the reports may have changed. The engine waits for it, and clears it."""
        self.refreshed = -math.inf
        """When the last round began, by `time.monotonic`. After a failure, it is when the next round may begin."""
        self._missing: dict[AttemptKey, _MissingResult] = {}
        self._lock = asyncio.Lock()
        self._background: dict[Hashable, asyncio.Task[None]] = {}
        """The running background work, by the name that `_spawn` got."""
        self._retry_at: dict[Hashable, float] = {}
        """When background work that has failed may run again, by the same name."""

    async def refresh(self, max_age: float = 0) -> bool:
        """Run a round, unless one began within the last `max_age` seconds. Return whether Slurm answered."""
        oldest_valid = time.monotonic() - max_age
        async with self._lock:
            if self.refreshed >= oldest_valid:
                return not self.last_error

            began = time.monotonic()
            try:
                await self._run_round()
            except (SshError, EngineError, StateError) as error:
                self.last_error = str(error)
                # Slurm's programs retry for many seconds. So callers that are waiting now share this failure.
                self.refreshed = time.monotonic() + FAILURE_PAUSE
                # Perhaps this machine is offline. So restart the timers after which unreachable results count as lost.
                self._missing.clear()
                self._files.unreachable_since.clear()
            else:
                self.last_error = ""
                self.refreshed = began
            self.changed.set()
            return not self.last_error

    async def _run_round(self) -> None:
        """Ask squeue about all tasks. Release the new ones, kill the overdue ones, and deal with the ended ones."""
        cluster = await self._commands.describe(max_age=_MAX_CLUSTER_AGE)
        self._files.current_login = cluster.login
        # Read the journal first: a task that squeue lacks has then left Slurm's queue.
        tasks = await self._journal.list_tasks(self._queue)
        self._check_cluster(tasks, cluster)

        users = {cluster.user, *(task.array.user for task in tasks)}
        listed_jobs = await self._commands.list_jobs(users)
        await self._settle_unconfirmed_arrays(tasks, listed_jobs)
        jobs = _match_jobs(tasks, listed_jobs)
        await self._release_new_arrays(tasks, jobs)
        tasks = await self._update_nodes(tasks, jobs, cluster)

        self.jobs = jobs
        self.tasks = {task.key: task for task in tasks}
        self.results = {key: report for key, report in self.results.items() if key in self.tasks}
        self._missing = {key: missing for key, missing in self._missing.items() if key in self.tasks}
        await self._kill_overdue()

        ended = [task for key, task in self.tasks.items() if key not in jobs or not jobs[key].active]
        self._start_collecting(ended, cluster, listed_jobs)
        await self.clean_up([task for task in ended if task.state == "forgotten"])

    def _check_cluster(self, tasks: Sequence[SlurmTask], cluster: SlurmCluster) -> None:
        """Raise EngineError if open tasks were submitted to another cluster, and store those in `foreign`."""
        # A cluster's name has one word for each of its controllers. It is the same cluster if one word is the same.
        controllers = set(cluster.name.split())
        open_tasks = [task for task in tasks if task.state == "open"]
        self.foreign = [task for task in open_tasks if controllers.isdisjoint(task.array.cluster.split())]
        if self.foreign:
            first = self.foreign[0]
            raise EngineError(
                f"job {first.key.id.number} is on another cluster, {first.array.cluster}",
                hint="set jobs.slurm.login back, or cancel the job",
            )

    async def _settle_unconfirmed_arrays(self, tasks: Sequence[SlurmTask], listed_jobs: Sequence[SlurmJob]) -> None:
        """Confirm or cancel this queue's held arrays whose id is not in the journal.

        The id is missing if sbatch's answer has not arrived. An array that the journal no longer expects is cancelled.
        """
        confirmed_arrays = {(task.array.name, task.array.id) for task in tasks}
        held_arrays = {(job.name, job.array) for job in listed_jobs if job.phase is Phase.HELD}
        for name, array_id in held_arrays - confirmed_arrays:
            is_ours = f".gridtui-{self._queue}-" in name  # as in `train.12.gridtui-QUEUE-RANDOM`
            if not is_ours:
                continue
            may_run = await self._journal.confirm(name, array_id)
            if not may_run:
                await self._commands.apply_to_ids([str(array_id)], "scancel")

    async def _release_new_arrays(self, tasks: Sequence[SlurmTask], jobs: dict[AttemptKey, SlurmJob]) -> None:
        """Release the arrays that are still on hold since their submission, and update `jobs` to show that."""
        new_arrays = {task.array.name for task in tasks if not task.array.released}
        if not new_arrays:
            return
        new_tasks = [task for task in tasks if task.array.name in new_arrays and task.key in jobs]
        releasable = [task for task in new_tasks if _can_release(jobs[task.key])]
        await self._commands.apply(releasable, "scontrol release")
        await self._journal.mark_released(new_arrays)
        for task in releasable:
            jobs[task.key] = replace(jobs[task.key], reason="")  # a reason such as JobHeldUser makes it count as held

    async def _update_nodes(
        self, tasks: Sequence[SlurmTask], jobs: dict[AttemptKey, SlurmJob], cluster: SlurmCluster
    ) -> list[SlurmTask]:
        """Record the node of each task that Slurm has started or moved. Return all tasks, with their current nodes."""
        new_nodes = {}
        current_tasks = []
        for task in tasks:
            job = jobs.get(task.key)
            node = cluster.names.to_inventory(job.node) if job and job.node else task.node
            if node == task.node:
                current_tasks.append(task)
            else:
                new_nodes[task.key] = node
                current_tasks.append(replace(task, node=node))

        await self._journal.update("node", new_nodes)
        for key in new_nodes:
            self._files.drop(key)  # forgets on which host its files were
        return current_tasks

    async def release(self, keys: Sequence[AttemptKey]) -> bool:
        """Release the held jobs that sbatch has just accepted for these attempts, and track them without asking squeue.

        Returns False if a round is needed after all: an attempt is not newly submitted, or the command has failed.
        """
        async with self._lock:
            tasks = [task for task in await self._journal.find(keys) if task.key not in self.tasks]
            for task in tasks:
                is_just_submitted = task.array.id and not task.array.released and task.state == "open"
                if not is_just_submitted:
                    return False
            try:
                await self._commands.apply(tasks, "scontrol release")
            except SshError, EngineError:
                return False

            await self._journal.mark_released({task.array.name for task in tasks})
            for task in tasks:
                self.tasks[task.key] = task
                self.jobs[task.key] = SlurmJob(
                    name=task.array.name, array=task.array.id, task=task.index, state="PENDING"
                )
            self.changed.set()
            return True

    async def _kill_overdue(self) -> None:
        """Kill the jobs of cancelled tasks whose grace period has ended."""
        waiting = []
        running = []
        for task, job in self.select(self.tasks):
            is_overdue = task.kill_at is not None and task.kill_at <= time.time()
            if not is_overdue or job.state == "COMPLETING":  # Slurm is already ending it
                continue
            if job.on_node:
                running.append(task)
            else:
                waiting.append(task)
        with contextlib.suppress(EngineError):  # repeated in the next round
            await self._commands.apply(waiting, "scancel")
            await self._commands.apply(running, *KILL)

    def select(self, keys: Iterable[AttemptKey]) -> list[tuple[SlurmTask, SlurmJob]]:
        """Return the task and the job of each of these attempts that was waiting or running in the last round."""
        selected = []
        for key in keys:
            job = self.jobs.get(key)
            if job and job.active:
                selected.append((self.tasks[key], job))
        return selected

    def build_reports(self) -> dict[AttemptKey, AttemptReport]:
        """Report the open tasks, except those whose results are just being collected."""
        reports = {}
        now = time.monotonic()
        for key, task in self.tasks.items():
            if task.state != "open":
                continue
            report = self._get_result(task, now) if key in self.results else self._report_progress(task)
            if report:
                reports[key] = report
        return reports

    def _get_result(self, task: SlurmTask, now: float) -> AttemptReport:
        """Return an ended task's final report. It changes to LOST when its files have been unreachable for too long."""
        unreachable_since = self._files.unreachable_since.get(task.key, now)
        if now - unreachable_since > self._lost_after:
            why = f"cannot fetch the results from {task.node}"
            self.results[task.key] = _build_report(task, Phase.LOST, task.node, why=why)
        return self.results[task.key]

    def _report_progress(self, task: SlurmTask) -> AttemptReport | None:
        """Report a task that has no result yet. Return None if it has ended, and its result is being collected."""
        job = self.jobs.get(task.key)
        if job and job.on_node:
            return _build_report(task, job.phase, task.node, elapsed=job.elapsed)
        if job and job.active:
            return _build_report(task, job.phase, node="", why=f"{job.state} {job.reason}".strip())
        if task.key in self._missing:
            # It has ended, but stays in its last phase until the result appears or is given up.
            phase = Phase.RUNNING if task.node else Phase.WAITING
            return _build_report(task, phase, task.node, why=self._missing[task.key].why)
        return None

    def _start_collecting(
        self, ended: Sequence[SlurmTask], cluster: SlurmCluster, listed_jobs: Sequence[SlurmJob]
    ) -> None:
        """In the background, collect the results that are still missing of these ended tasks."""
        listed_arrays = {(job.name, job.array) for job in listed_jobs}
        uncollected = [task for task in ended if task.state == "open" and task.key not in self.results]
        for group in _group_tasks(uncollected):
            array = group[0].array
            is_array_known = (array.name, array.id) in listed_arrays
            collect = partial(self._collect, group, cluster, self.jobs, is_array_known)
            self._spawn(_name_group(group[0]), collect)

    async def _collect(
        self, tasks: Sequence[SlurmTask], cluster: SlurmCluster, jobs: dict[AttemptKey, SlurmJob], is_array_known: bool
    ) -> None:
        """Determine the results of ended tasks with the same array and node, and store them in `results`.

        `jobs` are the records that squeue still has. `is_array_known` says whether it has any element of the array.
        """
        array = tasks[0].array
        # If the cluster keeps a history (slurmdbd), look there for the jobs that squeue has forgotten.
        if cluster.accounting and any(task.key not in jobs for task in tasks):
            with contextlib.suppress(EngineError):  # slurmdbd only adds detail
                history = await self._commands.list_history(array.id)
                jobs = _match_jobs(tasks, history) | jobs
                # Slurm's history has a cancellation in this array, which can explain elements that have no record.
                if any(job.name == array.name and job.state == "CANCELLED" for job in history):
                    is_array_known = True

        # `self.jobs` has only squeue's records, without the history.
        # A task that squeue no longer lists may have run anywhere while no dispatcher was watching.
        unseen_keys = {task.key for task in tasks if task.key not in self.jobs and task.kill_at is None}
        other_hosts = self._files.list_reachable(cluster) if unseen_keys else []
        # `error` is from a host that has not answered, but may have the directories that were not found.
        directories, error = await self._files.locate(tasks, other_hosts)

        results = {}
        for task in tasks:
            directory = directories.get(task.key)
            job = jobs.get(task.key)
            report = _read_report(task, _find_node(task, directory, job, cluster), directory)

            may_have_run = report.node or task.key in unseen_keys
            has_node_failed = job is not None and job.phase is Phase.LOST
            # Waiting for the directory is useless if the task has never run, or if Slurm says that its node has failed.
            if error and not directory and may_have_run and not has_node_failed:
                result = self._conclude_unreachable(report, error)
            else:
                result = self._conclude(task, report, job, directory, is_array_known)
            if result:
                results[task.key] = result

        new_nodes = {key: result.node for key, result in results.items() if result.node != tasks[0].node}
        await self._journal.update("node", new_nodes)
        self.results |= results
        self.changed.set()

    def _conclude_unreachable(self, report: AttemptReport, error: Exception) -> AttemptReport | None:
        """Return LOST for a task whose directory cannot be reached, or None while we still wait for its host."""
        if self._should_wait_for_files(report.key, self._lost_after, str(error)):
            return None
        return replace(report, phase=Phase.LOST, why=f"cannot read the result: {error}")

    def _conclude(
        self,
        task: SlurmTask,
        report: AttemptReport,
        job: SlurmJob | None,
        directory: AttemptDirectory | None,
        is_array_known: bool,
    ) -> AttemptReport | None:
        """Return the final report of an ended task, or None while we wait for its wrapper's report to appear.

        `report` is the wrapper's report as far as we have it. `job` and `directory` are None if they were not found.
        `is_array_known` says whether Slurm still has a record of some element of the task's array.
        """
        is_cancelled = task.kill_at is not None
        may_be_late = not is_cancelled and _expects_report(job, directory)
        if may_be_late and self._should_wait_for_files(task.key, FILE_DELAY, "its report is not visible yet"):
            return None
        # Slurm keeps no record of an element that is cancelled while it waits.
        if is_array_known and not report.node and not job:
            is_cancelled = True
        return explain_end(report, job, began=bool(directory), cancelled=is_cancelled)

    def _should_wait_for_files(self, key: AttemptKey, seconds: float, reason: str) -> bool:
        """Return whether a task's result has been missing for less than `seconds`.

        The first call for a task starts that clock, and stores `reason`, which its reports show meanwhile.
        """
        if key not in self._missing:
            self._missing[key] = _MissingResult(time.monotonic(), f"ended; waiting for the result: {reason}")
        return time.monotonic() - self._missing[key].since < seconds

    async def clean_up(self, tasks: Sequence[SlurmTask]) -> list[asyncio.Task[None]]:
        """Start removing the files of these forgotten tasks, and all unused inputs. Return the running removals."""
        removals = []
        for group in _group_tasks(tasks):
            keys = frozenset(task.key for task in group)
            removals.append(self._spawn(keys, partial(self._remove_tasks, group)))
        for submission, host, path in await self._journal.list_unused_uploads(self._queue):
            remove_upload = partial(self._uploader.remove_unused, self._queue, submission, host, path)
            removals.append(self._spawn((submission, host, path), remove_upload))
        return [removal for removal in removals if removal]

    async def _remove_tasks(self, tasks: Sequence[SlurmTask]) -> None:
        await self._files.remove(tasks)
        await self._journal.remove(tasks)

    def _spawn(self, name: Hashable, work: Callable[[], Awaitable[None]]) -> asyncio.Task[None] | None:
        """Start work in the background, unless work with this name is running or has just failed.

        Returns what now runs under this name, if anything does. Later rounds repeat what is left.
        """

        async def run() -> None:
            try:
                await work()
                self._retry_at.pop(name, None)
            except SshError, EngineError, StateError:
                self._retry_at[name] = time.monotonic() + RETRY_DELAY
            finally:
                del self._background[name]

        if name not in self._background and self._retry_at.get(name, 0) <= time.monotonic():
            self._background[name] = asyncio.create_task(run())
        return self._background.get(name)

    async def wait_for_results(self, keys: Iterable[AttemptKey]) -> None:
        """Wait until the current search for the results of these tasks ends."""
        names = {_name_group(self.tasks[key]) for key in keys if key in self.tasks}
        searches = [self._background[name] for name in names if name in self._background]
        if searches:
            await asyncio.wait(searches)

    async def close(self) -> None:
        """End the background work. Removals get two seconds to finish."""
        work = list(self._background.values())
        if work:
            await asyncio.wait(work, timeout=2)
            for task in work:
                task.cancel()
            await asyncio.wait(work)


def _match_jobs(tasks: Iterable[SlurmTask], jobs: Iterable[SlurmJob]) -> dict[AttemptKey, SlurmJob]:
    """Return the job of each task that has one among `jobs`. Slurm reuses ids, so the name must match too."""
    # `job.task` is Slurm's word for the index in the array.
    jobs_by_identity = {(job.name, job.array, job.task): job for job in jobs}
    matches = {}
    for task in tasks:
        job = jobs_by_identity.get((task.array.name, task.array.id, task.index))
        if job:
            matches[task.key] = job
    return matches


def _can_release(job: SlurmJob) -> bool:
    """Whether a job is waiting, and not held by an administrator."""
    return job.state == "PENDING" and job.reason != "JobHeldAdmin"


def _name_group(task: SlurmTask) -> tuple[str, str]:
    """Return a task's array and node. The files of tasks that have both in common are handled together."""
    return task.array.name, task.node


def _group_tasks(tasks: Iterable[SlurmTask]) -> Iterable[list[SlurmTask]]:
    """Group the tasks that have the same array and node."""
    groups: dict[tuple[str, str], list[SlurmTask]] = defaultdict(list)
    for task in tasks:
        groups[_name_group(task)].append(task)
    return groups.values()


def _build_report(
    task: SlurmTask, phase: Phase, node: str, why: str = "", elapsed: float | None = None
) -> AttemptReport:
    return AttemptReport(task.key, phase, node, why=why, level=SandboxLevel.PLAIN, elapsed=elapsed, engine_id=task.id)


def _find_node(task: SlurmTask, directory: AttemptDirectory | None, job: SlurmJob | None, cluster: SlurmCluster) -> str:
    """Return the inventory's name of the node on which a task has run, or "" if none is known."""
    slurm_name = ""
    if directory:
        slurm_name = directory.node
    elif job:
        slurm_name = job.node
    return cluster.names.to_inventory(slurm_name) or task.node


def _read_report(task: SlurmTask, node: str, directory: AttemptDirectory | None) -> AttemptReport:
    """Return the report that the wrapper has left in a task's directory. Without one, the phase is UNKNOWN."""
    if directory is None or not directory.report:
        return AttemptReport(task.key, Phase.UNKNOWN, node, engine_id=task.id)
    report = replace(parse_report(task.key, node, directory.report), engine_id=task.id)
    # `directory.log` is only the start of the log, and `report.output` is the log's size. A log that is complete goes
    # into the report, so that it need not be fetched.
    has_whole_log = len(directory.log) == report.output
    if has_whole_log:
        return replace(report, tail=directory.log)
    return report


def _expects_report(job: SlurmJob | None, directory: AttemptDirectory | None) -> bool:
    """Whether the wrapper's report is missing, but may just be late on a network file system."""
    if directory and directory.report:
        return False
    if directory and directory.host == directory.node:  # the node that has run the job sees its own files at once
        return False
    if job is None:  # Slurm has forgotten the job, so only a directory shows that it has run
        return directory is not None
    # The wrapper writes a report, unless a signal kills it, or the job's script (batch.sh) fails before starting it.
    has_exited = job.state in ("COMPLETED", "FAILED") and job.exit < _SIGNAL_STATUS
    has_failed_before_wrapper = job.exit in (EXIT_UNSHARED, EXIT_UNWRITABLE)
    return has_exited and not has_failed_before_wrapper
