"""The engine `slurm`. See `protocol.py` for the meaning of its methods.

An *attempt* is one run of a gridtui job. A *task* is our record of it in the journal, and a *job* is Slurm's record.
In a *round*, the tracker asks squeue once about all jobs.

A task's state is `open` while gridtui wants reports about it, `kept` while it only has files to fetch, and `forgotten`
until its files are removed. A cancelled task has the time `kill_at`, after which a round kills its job.

Jobs are submitted on hold, and released once the journal has their id. The journal's `abandon` deletes the tasks that
still lack such an id, so that their jobs can never run. It returns the keys that have no task afterwards.
"""

from __future__ import annotations

import asyncio
import contextlib
import time
from collections.abc import AsyncIterator, Mapping, Sequence
from dataclasses import replace
from pathlib import Path
from typing import ClassVar, Literal

from ...._base.compat import renamed_engine_members
from ....errors import EngineError, SshError
from ....model import clean
from ...model import AttemptKey, AttemptReport, EngineNode, Phase, Spec, StartRequest, UnfetchedFiles
from ..protocol import NodeCapabilities, NodeSource
from ..wrapper import group_requests
from .commands import SlurmBusyError, SlurmCommands
from .files import AttemptFiles
from .inputs import InputUploader
from .journal import SlurmJournal, SlurmTask
from .submitter import ArraySubmitter
from .tracker import TaskTracker

MIN_INTERVAL = 1.0
MAX_INTERVAL = 30.0
"""The limits of the seconds between rounds, unless `poll_interval` is set."""
CANCEL_INTERVAL = 5.0
"""The most seconds between rounds while a job is being cancelled, even if `poll_interval` is longer."""
_RESUME = ("scancel --signal=CONT", "scancel --batch --signal=CONT")
_FREEZE = ("scancel --batch --signal=URG", "scancel --signal=STOP")
"""On the first signal, `batch.sh` stops the job. On the second, Slurm stops its steps and shows it as STOPPED."""


@renamed_engine_members
class SlurmEngine:
    """Runs attempts as Slurm jobs. Use it within one event loop, and call `close` at the end."""

    name: ClassVar[str] = "slurm"
    self_placing: ClassVar[bool] = True
    can_hold: ClassVar[bool] = True

    def __init__(self, nodes: NodeSource, queue: str = "") -> None:
        settings = nodes.settings.jobs
        self._guard = nodes.settings.guard
        self._commands = SlurmCommands(nodes)
        self._journal = SlurmJournal()
        self._files = AttemptFiles(nodes, self._commands.login)
        uploader = InputUploader(self._files, self._journal)
        self._submitter = ArraySubmitter(settings.slurm, self._commands, self._journal, self._files, uploader)
        self._tracker = TaskTracker(queue, settings.lost_after, self._commands, self._journal, self._files, uploader)
        self._last_change = time.monotonic()
        self._submit_error = ""
        """Why the last submission failed, or ""."""
        self._is_outdated = False
        """Whether a hold or release has followed the last round."""

    async def inputs(self, spec: Spec) -> Mapping[str, int]:
        return {}

    def capabilities(self, node: str) -> NodeCapabilities | None:
        return None

    def last_error(self, node: str) -> str:
        return self._tracker.last_error or self._submit_error

    async def validate(self, order: StartRequest) -> None:
        with contextlib.suppress(SlurmBusyError):  # Slurm may take the job later
            await self._submitter.validate(order)

    async def start(self, orders: Sequence[StartRequest]) -> Sequence[AttemptReport]:
        """Submit attempts, and return their first reports. If Slurm does not answer, return only the rejections."""
        rejections: list[AttemptReport] = []
        try:
            for group in group_requests(orders):
                rejections += await self._submitter.submit(group)
        except (SshError, EngineError) as error:
            self._submit_error = str(error)
            return rejections
        self._submit_error = ""

        keys = [request.key for request in orders]
        if not await self._release_submitted(keys):
            return rejections
        await self._tracker.wait_for_results(keys)  # of the jobs that have already ended
        reports = self._tracker.build_reports()
        return rejections + [reports[key] for key in keys if key in reports]

    async def _release_submitted(self, keys: Sequence[AttemptKey]) -> bool:
        """Release the jobs that were just submitted on hold. Return whether Slurm answered."""
        # A round releases them, but it calls squeue. Where such calls are limited, try to release them directly.
        is_squeue_limited = bool(self._commands.poll_interval)
        has_last_round_failed = bool(self._tracker.last_error)
        if is_squeue_limited and not has_last_round_failed and await self._tracker.release(keys):
            return True
        return await self._refresh()

    async def _refresh(self) -> bool:
        """Run a round now, and let the next ones follow soon. Return whether Slurm answered."""
        self._last_change = time.monotonic()
        return await self._tracker.refresh()

    def _choose_interval(self, default: float) -> float:
        """Return the seconds for which a round stays valid. `default` applies if `poll_interval` is not set."""
        interval = self._commands.poll_interval
        if not interval:
            return default
        # Cancelled jobs are only killed during rounds.
        cancelled_keys = [key for key, task in self._tracker.tasks.items() if task.kill_at is not None]
        still_active = self._tracker.select(cancelled_keys)
        if still_active:
            return min(interval, CANCEL_INTERVAL)
        return interval

    async def poll(self, node: str, keys: Sequence[AttemptKey]) -> Sequence[AttemptReport]:
        """Report all attempts of the queue, and UNKNOWN for missing `keys`. Return nothing if Slurm does not answer."""
        untracked_keys = [key for key in keys if key not in self._tracker.tasks]
        needs_new_round = untracked_keys or self._is_outdated
        max_age = 0 if needs_new_round else self._choose_interval(default=MIN_INTERVAL)
        self._is_outdated = False
        if not await self._tracker.refresh(max_age):
            return ()
        if not untracked_keys:  # no attempt still waits to be submitted
            self._submit_error = ""

        # After UNKNOWN, the dispatcher starts the attempt again. Abandon it first, so that it cannot run twice.
        keys_without_task = await self._journal.abandon(untracked_keys)
        closed_keys = [task.key for task in await self._journal.find(keys) if task.state != "open"]
        reports = self._tracker.build_reports()
        for key in (*keys_without_task, *closed_keys):
            reports[key] = AttemptReport(key, Phase.UNKNOWN)
        return list(reports.values())

    async def changes(self) -> AsyncIterator[AttemptReport]:
        """Run rounds, and yield an attempt's report whenever its phase, node or reason has changed."""
        states: dict[AttemptKey, object] = {}
        while True:
            await self._wait_for_news()
            reports = self._tracker.build_reports()
            old_states = states
            states = {key: (report.phase, report.node, report.why) for key, report in reports.items()}
            for key, report in reports.items():
                if old_states.get(key) != states[key]:
                    self._last_change = time.monotonic()
                    yield report

    async def _wait_for_news(self) -> None:
        """Wait until the tracker has learned something. If a round becomes due before that, run it."""
        tracker = self._tracker
        # The longer nothing has changed, the less often we ask.
        quiet_seconds = time.monotonic() - self._last_change
        default_interval = min(MAX_INTERVAL, max(MIN_INTERVAL, quiet_seconds / 5))
        interval = self._choose_interval(default_interval)

        timeout = None  # without tasks, no round is due
        if tracker.tasks:
            next_round = tracker.refreshed + interval
            timeout = max(0.1, next_round - time.monotonic())
        try:
            async with asyncio.timeout(timeout):
                await tracker.changed.wait()
        except TimeoutError:
            await tracker.refresh(max_age=interval)
        tracker.changed.clear()

    async def terminate(self, node: str, keys: Sequence[AttemptKey], *, grace: float) -> None:
        """Cancel waiting jobs, and send SIGTERM to running ones. The tracker kills those after `grace` seconds."""
        await self._journal.abandon(keys)  # a task without a job id cannot be signalled, but now it can never run
        if not await self._refresh():
            return
        active = self._tracker.select(keys)  # the task and the job of each attempt that is waiting or running
        chosen = [(task, job) for task, job in active if task.kill_at is None]  # skip what is already cancelled

        kill_times = {}
        for task, job in chosen:
            delay = grace if job.on_node else 0
            kill_times[task.key] = time.time() + delay
        await self._journal.update("kill_at", kill_times)
        # Give the tracker the changed tasks at once, without waiting for a round.
        chosen_keys = list(kill_times)
        self._tracker.tasks |= {task.key: task for task in await self._journal.find(chosen_keys)}
        self._tracker.changed.set()

        waiting = [task for task, job in chosen if not job.on_node]
        frozen = [task for task, job in chosen if job.state == "STOPPED"]
        running = [task for task, job in chosen if job.state in ("RUNNING", "STOPPED")]
        with contextlib.suppress(SshError, EngineError):  # the tracker kills them in any case
            await self._commands.apply(waiting, "scancel")
            await self._commands.apply(frozen, *_RESUME)  # a stopped job could not react to SIGTERM
            await self._commands.apply(running, "scancel --batch --signal=TERM")

    async def freeze(self, node: str, keys: Sequence[AttemptKey], frozen: bool) -> None:
        """Hold waiting jobs and stop running ones, or undo that."""
        if not await self._refresh():
            return
        chosen = self._tracker.select(keys)
        try:
            if frozen:
                waiting = [task for task, job in chosen if job.phase is Phase.WAITING]
                running = [task for task, job in chosen if job.state == "RUNNING"]
                await self._commands.apply(waiting, "scontrol uhold")  # a hold that the user may release
                await self._commands.apply(running, *_FREEZE)
            else:
                held = [task for task, job in chosen if job.phase is Phase.HELD]
                stopped = [task for task, job in chosen if job.state == "STOPPED"]
                await self._commands.apply(held, "scontrol release")
                await self._commands.apply(stopped, *_RESUME)
        except SshError as error:  # also a timeout, while scancel retries
            raise EngineError(f"no confirmation from Slurm: {error}") from error
        finally:
            self._is_outdated = True

    async def _find(self, key: AttemptKey) -> SlurmTask | None:
        """Return an attempt's task, or None if it is unknown or was removed."""
        for task in await self._journal.find([key]):
            if task.state != "forgotten":
                return task
        return None

    async def read(self, node: str, key: AttemptKey, offset: int, limit: int) -> bytes:
        task = await self._find(key)
        return await self._files.read(task, offset, limit) if task else b""

    async def fetch(
        self, node: str, key: AttemptKey, patterns: Sequence[str], into: Path, log: Path, limit: int
    ) -> Sequence[str]:
        task = await self._find(key)
        if task is None:
            raise EngineError(f"the files of job {key.id} no longer exist")
        return await self._files.fetch(task, patterns, into, log, limit)

    async def files(self, node: str, key: AttemptKey) -> UnfetchedFiles:
        task = await self._find(key)
        return await self._files.list_files(task) if task else UnfetchedFiles()

    async def keep(self, node: str, keys: Sequence[AttemptKey]) -> None:
        await self._set_state(keys, "kept")
        for key in keys:
            self._files.drop(key)  # forgets on which host the files are
        await self._tracker.clean_up(tasks=())  # removes only the inputs that no task needs any longer

    async def remove(self, node: str, keys: Sequence[AttemptKey]) -> None:
        """Remove attempts and their files. Active ones are killed, and a later round removes their files."""
        await self._journal.abandon(keys)  # removes the tasks that have no job id

        # Foreign tasks were submitted to another cluster. We cannot reach their jobs, so remove only the tasks.
        key_set = set(keys)
        await self._journal.remove([task for task in self._tracker.foreign if task.key in key_set])

        tasks = {task.key: task for task in await self._journal.find(keys)}
        # A task has ended if it only waits for its files to be fetched, or if the tracker has its final report.
        ended = {key: task for key, task in tasks.items() if task.state == "kept" or key in self._tracker.results}
        await self._set_state(list(ended), "forgotten")
        removals = await self._tracker.clean_up(list(ended.values()))  # removes their files in the background

        active_keys = list(tasks.keys() - ended.keys())
        if active_keys and await self._refresh():
            # A `kill_at` of 0 is in the past, so the round below kills them.
            await self._journal.update("kill_at", dict.fromkeys(active_keys, 0))
            await self._set_state(active_keys, "forgotten")
            await self._refresh()
        if removals:
            await asyncio.wait(removals)

    async def _set_state(self, keys: Sequence[AttemptKey], state: Literal["kept", "forgotten"]) -> None:
        """Change the state of tasks, in the journal and in the tracker's copy of them."""
        await self._journal.update("state", dict.fromkeys(keys, state))
        tasks = self._tracker.tasks
        for key in keys:
            if key in tasks:
                tasks[key] = replace(tasks[key], state=state)

    async def list_nodes(self) -> Sequence[EngineNode]:
        cluster = await self._commands.describe(max_age=0)
        return [replace(node.summary, name=cluster.names.to_inventory(name)) for name, node in cluster.nodes.items()]

    async def drain(self, node: str, drained: bool, reason: str) -> None:
        """Close a node for new jobs, or open it again. `node` is the inventory's name for it."""
        self._guard.allow_changes()  # raises UsageError in read-only mode
        cluster = await self._commands.describe(max_age=0)
        name = cluster.names.to_scheduler(node)
        if name not in cluster.nodes:
            raise EngineError("Slurm has no node " + clean(node, 100))
        if drained:
            reason = clean(reason, 200) or "drained by gridtui"
            await self._commands.update_node(name, "state=drain", f"reason={reason}")
        elif "drain" in cluster.nodes[name].summary.state:
            await self._commands.update_node(name, "state=undrain")

    async def close(self) -> None:
        await self._tracker.close()
        await self._commands.login.close()
        await self._journal.close()
