"""The engine `slurm`. See `protocol.py` for the meaning of its methods."""

from __future__ import annotations

import asyncio
import contextlib
import time
from collections import defaultdict
from collections.abc import AsyncIterator, Mapping, Sequence
from dataclasses import replace
from pathlib import Path
from typing import ClassVar, Literal

from ...._base.cancellation import time_limit
from ...._base.compat import renamed_engine_members
from ....errors import EngineError, SshError
from ....model import clean
from ...model import AttemptKey, AttemptReport, EngineNode, Phase, Spec, StartRequest, UnfetchedFiles
from ..protocol import NodeCapabilities, NodeSource
from .commands import SlurmBusyError, SlurmCommands
from .files import AttemptFiles
from .inputs import InputUploader
from .journal import SlurmJournal, SlurmTask
from .submitter import ArraySubmitter
from .tracker import TaskTracker

MIN_INTERVAL, MAX_INTERVAL = 1.0, 30.0
"""Seconds between calls of squeue. The interval is a fifth of the time since the last change, unless `poll_interval` is set."""
CANCEL_INTERVAL = 5.0
_RESUME = ("scancel --signal=CONT", "scancel --batch --signal=CONT")
_FREEZE = ("scancel --batch --signal=URG", "scancel --signal=STOP")
"""`batch.sh` stops the job. Slurm stops its steps, and shows it as STOPPED."""


@renamed_engine_members
class SlurmEngine:
    """Use it within one event loop, and call `close` at the end."""

    name: ClassVar[str] = "slurm"
    self_placing: ClassVar[bool] = True
    can_hold: ClassVar[bool] = True

    def __init__(self, nodes: NodeSource, queue: str = "") -> None:
        settings = nodes.settings.jobs
        self._guard = nodes.settings.guard
        self._commands = SlurmCommands(nodes)
        self._journal = SlurmJournal()
        self._files = AttemptFiles(nodes, self._commands.login)
        uploader = InputUploader(self._commands.login, self._files, self._journal)
        parts = (self._commands, self._journal, self._files, uploader)
        self._submitter = ArraySubmitter(settings.slurm, *parts)
        self._tracker = TaskTracker(queue, settings.lost_after, *parts)
        self._last_change = time.monotonic()
        self._submit_error = ""
        self._is_outdated = False
        """Whether a hold or release has followed the last round."""

    async def inputs(self, spec: Spec) -> Mapping[str, int]:
        return {}

    def capabilities(self, node: str) -> NodeCapabilities | None:
        return None

    def last_error(self, node: str) -> str:
        return self._tracker.last_error or self._submit_error

    async def validate(self, order: StartRequest) -> None:
        with contextlib.suppress(SlurmBusyError):
            await self._submitter.validate(order)

    async def start(self, orders: Sequence[StartRequest]) -> Sequence[AttemptReport]:
        groups: dict[object, list[StartRequest]] = defaultdict(list)
        for request in orders:
            groups[request.key.id.number, request.allowed, request.excluded].append(request)
        rejected: list[AttemptReport] = []
        try:
            for group in groups.values():
                rejected += await self._submitter.submit(group)
        except (SshError, EngineError) as error:
            self._submit_error = str(error)
            return rejected
        self._submit_error = ""
        is_sparing = self._commands.poll_interval and not self._tracker.last_error
        if (
            not (is_sparing and await self._tracker.release([request.key for request in orders]))
            and not await self._refresh()
        ):
            return rejected
        await self._tracker.wait_for_results(request.key for request in orders)
        reports = self._tracker.build_reports()
        return rejected + [reports[request.key] for request in orders if request.key in reports]

    async def _refresh(self) -> bool:
        """Ask Slurm now, and again soon."""
        self._last_change = time.monotonic()
        return await self._tracker.refresh()

    def _choose_interval(self, otherwise: float) -> float:
        """Seconds for which a round stays valid. A cancellation needs rounds to end."""
        jobs = self._tracker.select(key for key, task in self._tracker.tasks.items() if task.kill_at is not None)
        interval = self._commands.poll_interval
        return (min(interval, CANCEL_INTERVAL) if jobs else interval) or otherwise

    async def poll(self, node: str, keys: Sequence[AttemptKey]) -> Sequence[AttemptReport]:
        untracked = [key for key in keys if key not in self._tracker.tasks]
        is_outdated = self._is_outdated
        self._is_outdated = False
        if not await self._tracker.refresh(0 if untracked or is_outdated else self._choose_interval(MIN_INTERVAL)):
            return ()
        if not untracked:
            self._submit_error = ""
        unknown = await self._journal.abandon(untracked)
        unknown += [task.key for task in await self._journal.find(keys) if task.state != "open"]
        return list(
            (self._tracker.build_reports() | {key: AttemptReport(key, Phase.UNKNOWN) for key in unknown}).values()
        )

    async def changes(self) -> AsyncIterator[AttemptReport]:
        tracker = self._tracker
        sent: dict[AttemptKey, object] = {}
        while True:
            quiet = time.monotonic() - self._last_change
            interval = self._choose_interval(min(MAX_INTERVAL, max(MIN_INTERVAL, quiet / 5)))
            try:
                async with time_limit(
                    max(0.1, tracker.refreshed + interval - time.monotonic()) if tracker.tasks else None
                ):
                    await tracker.changed.wait()
            except TimeoutError:
                await tracker.refresh(interval)
            tracker.changed.clear()
            reports = tracker.build_reports()
            before = sent
            sent = {key: (report.phase, report.node, report.why) for key, report in reports.items()}
            for key, report in reports.items():
                if before.get(key) != sent[key]:
                    self._last_change = time.monotonic()
                    yield report

    async def terminate(self, node: str, keys: Sequence[AttemptKey], *, grace: float) -> None:
        await self._journal.abandon(keys)
        if not await self._refresh():
            return
        chosen = [(task, job) for task, job in self._tracker.select(keys) if task.kill_at is None]
        await self._journal.update("kill_at", {task.key: time.time() + grace * job.on_node for task, job in chosen})
        self._tracker.tasks |= {task.key: task for task in await self._journal.find([task.key for task, _ in chosen])}
        self._tracker.changed.set()
        with contextlib.suppress(SshError, EngineError):  # the tracker kills them in any case
            await self._commands.apply([task for task, job in chosen if not job.on_node], "scancel")
            await self._commands.apply([task for task, job in chosen if job.state == "STOPPED"], *_RESUME)
            running = [task for task, job in chosen if job.state in ("RUNNING", "STOPPED")]
            await self._commands.apply(running, "scancel --batch --signal=TERM")

    async def freeze(self, node: str, keys: Sequence[AttemptKey], frozen: bool) -> None:
        if not await self._refresh():
            return
        chosen = self._tracker.select(keys)
        waiting = [task for task, job in chosen if job.phase is (Phase.WAITING if frozen else Phase.HELD)]
        running = [task for task, job in chosen if job.state == ("RUNNING" if frozen else "STOPPED")]
        try:
            await self._commands.apply(waiting, "scontrol uhold" if frozen else "scontrol release")
            await self._commands.apply(running, *(_FREEZE if frozen else _RESUME))
        except SshError as error:  # also a timeout, while scancel retries
            raise EngineError(f"no confirmation from Slurm: {error}") from error
        finally:
            self._is_outdated = True

    async def _find(self, key: AttemptKey) -> SlurmTask | None:
        return next((task for task in await self._journal.find([key]) if task.state != "forgotten"), None)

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
            self._files.drop(key)
        await self._tracker.clean_up(())

    async def remove(self, node: str, keys: Sequence[AttemptKey]) -> None:
        await self._journal.abandon(keys)
        chosen = set(keys)
        await self._journal.remove([task for task in self._tracker.foreign if task.key in chosen])
        tasks = {task.key: task for task in await self._journal.find(keys)}
        ended = {key: task for key, task in tasks.items() if task.state == "kept" or key in self._tracker.results}
        await self._set_state(list(ended), "forgotten")
        removals = await self._tracker.clean_up(list(ended.values()))
        active = list(tasks.keys() - ended.keys())
        if active and await self._refresh():
            await self._journal.update("kill_at", dict.fromkeys(active, 0))
            await self._set_state(active, "forgotten")
            await self._refresh()
        if removals:
            await asyncio.wait(removals)

    async def _set_state(self, keys: Sequence[AttemptKey], state: Literal["kept", "forgotten"]) -> None:
        await self._journal.update("state", dict.fromkeys(keys, state))
        tasks = self._tracker.tasks
        tasks.update({key: replace(tasks[key], state=state) for key in keys if key in tasks})

    async def list_nodes(self) -> Sequence[EngineNode]:
        cluster = await self._commands.describe(max_age=0)
        return [replace(node.summary, name=cluster.names.to_inventory(name)) for name, node in cluster.nodes.items()]

    async def drain(self, node: str, drained: bool, reason: str) -> None:
        self._guard.allow_changes()
        cluster = await self._commands.describe(max_age=0)
        name = cluster.names.to_scheduler(node)
        if name not in cluster.nodes:
            raise EngineError(f"Slurm has no node {clean(node, 100)}")
        if drained:
            await self._commands.update_node(
                name, "state=drain", f"reason={clean(reason, 200) or 'drained by gridtui'}"
            )
        elif "drain" in cluster.nodes[name].summary.state:
            await self._commands.update_node(name, "state=undrain")

    async def close(self) -> None:
        await self._tracker.close()
        await self._commands.login.close()
        await self._journal.close()
