"""Implement the engine protocol with Jobs and pods."""

from __future__ import annotations

import asyncio
import contextlib
import math
from collections import defaultdict
from collections.abc import AsyncIterator, Coroutine, Iterator, Mapping, Sequence
from dataclasses import replace
from pathlib import Path

from ...._base.cancellation import time_limit
from ...._base.compat import renamed_engine_members
from ....errors import ConnectError, EngineError, InputError, OutputError, UsageError
from ....model import clean
from ...model import (
    AttemptKey,
    AttemptReport,
    Cause,
    EngineNode,
    Phase,
    SandboxLevel,
    Spec,
    StartRequest,
    UnfetchedFiles,
)
from ..protocol import NodeCapabilities, NodeSource
from .api import ApiClient, ApiRefusal, KubeconfigError, tolerate
from .batches import BatchStore, check_request
from .cluster import ClusterNodes, PodWatch
from .manifests import SCRIPT
from .reports import CANCELLED, FORGOTTEN, JobBatch, PodState, build_report, describe
from .transfers import PodFiles

MAX_UPLOADS = 4
MAX_SIGNALS = 16
SIGNAL_TIMEOUT = 30.0
CLOSE_TIMEOUT = 10.0
"""Seconds that `close` waits for deletions, because a remaining pod can reserve resources."""


def _is_temporary(error: Exception) -> bool:
    return isinstance(error, OutputError) or "exceeded quota" in str(error) or "status unknown for quota" in str(error)


@renamed_engine_members
class KubernetesEngine:
    """Runs attempts as pods of indexed Jobs."""

    name = "kubernetes"
    self_placing = True
    can_hold = False

    def __init__(self, nodes: NodeSource, queue: str = "") -> None:
        self._settings = nodes.settings
        self._queue = queue
        self._api = ApiClient(self._settings.jobs.kubernetes)
        self._nodes = ClusterNodes(self._api, nodes)
        self._watch = PodWatch(self._api, queue, self._handle_change)
        self._stores: dict[str, BatchStore] = {}
        self._store = self._get_store(queue)
        self._last_error: str | None = None
        """None before the first contact."""
        self._warnings: dict[str, str] = {}
        self._changed: dict[tuple[str, int], None] = {}
        self._has_changes = asyncio.Event()
        self._pod_tasks: dict[tuple[str, str], asyncio.Task[None]] = {}
        """Running uploads and deletions, by kind and pod."""
        self._upload_slots = asyncio.Semaphore(MAX_UPLOADS)
        self._upload_errors: dict[str, str] = {}
        self._removals: set[asyncio.Task[None]] = set()
        self._to_remove: dict[BatchStore, set[AttemptKey]] = defaultdict(set)
        self._removal_lock = asyncio.Lock()

    def _get_store(self, queue: str) -> BatchStore:
        """An engine without a queue still reads the attempts of any."""
        if queue not in self._stores:
            self._stores[queue] = BatchStore(self._api, self._settings.jobs, queue)
        return self._stores[queue]

    @contextlib.contextmanager
    def _record_error(self) -> Iterator[None]:
        try:
            yield
        except (ConnectError, EngineError) as error:
            self._last_error = str(error)
        else:
            self._last_error = ""

    def last_error(self, node: str) -> str:
        return self._last_error or ""

    def capabilities(self, node: str) -> NodeCapabilities | None:
        return NodeCapabilities(frozenset({SandboxLevel.CONTAINER})) if self._last_error == "" else None

    async def inputs(self, spec: Spec) -> Mapping[str, int]:
        return {}

    async def validate(self, order: StartRequest) -> None:
        try:
            await check_request(self._api, self._settings.jobs, await self._nodes.translate(order))
        except (ApiRefusal, KubeconfigError) as error:
            if not _is_temporary(error):
                raise UsageError(error.message, hint=error.hint) from None

    async def list_nodes(self) -> Sequence[EngineNode]:
        return await self._nodes.list_all()

    async def drain(self, node: str, drained: bool, reason: str) -> None:
        self._settings.guard.allow_changes()
        await self._nodes.cordon(node, drained, reason)

    async def start(self, orders: Sequence[StartRequest]) -> Sequence[AttemptReport]:
        groups: dict[object, list[StartRequest]] = defaultdict(list)
        for request in orders:
            groups[request.key.id.number, request.allowed, request.excluded].append(request)
        reports: list[AttemptReport] = []
        with self._record_error():
            await self._store.refresh()  # an attempt is rejected only if it is known not to exist
            for group in groups.values():
                reports += await self._submit(group)
            await self._nodes.refresh()
            batches = self._store.find([request.key for request in orders])
            await self._watch.synchronize(list(self._store.batches.values()))
            reports += [self._report(batch, at) for batch, positions in batches for at in positions]
            self._start_pod_tasks(*self._watch.pods.values())
        return reports

    async def _submit(self, requests: Sequence[StartRequest]) -> list[AttemptReport]:
        """Return the rejections."""
        try:
            await self._store.submit(requests, await self._nodes.translate(requests[0]))
        except (UsageError, ApiRefusal, InputError, OutputError) as error:
            cause = Cause.REFUSED if _is_temporary(error) else Cause.INVALID
            return [
                AttemptReport(request.key, Phase.ENDED, cause=cause, why=clean(str(error), 500), no_output=True)
                for request in self._store.find_new(requests)
            ]
        return []

    async def poll(self, node: str, keys: Sequence[AttemptKey]) -> Sequence[AttemptReport]:
        reports: dict[AttemptKey, AttemptReport] = {}
        with self._record_error():
            await self._store.refresh()
            with contextlib.suppress(ApiRefusal):
                await self._store.delete_forgotten()
            await self._nodes.refresh()
            batches = list(self._store.batches.values())
            await self._watch.synchronize(batches)
            await self._read_warnings(batches)
            self._start_pod_tasks(*self._watch.pods.values())
            reports = {key: AttemptReport(key, Phase.UNKNOWN) for key in keys}
            for listed in batches:
                current = self._store.batches.get(listed.id)
                if current:
                    # Marks must be as new as the pods, and finished positions older.
                    batch = replace(listed, keys=current.keys, cancelled=current.cancelled)
                    reports |= {key: self._report(batch, at) for at, key in batch.keys.items()}
        return list(reports.values())

    async def _read_warnings(self, batches: Sequence[JobBatch]) -> None:
        """Only events say why a pod cannot be created or set up."""
        pods = (self._watch.pods.get((batch.id, at)) for batch in batches for at in batch.keys)
        if any(pod is None or (pod.node and not pod.started) for pod in pods):
            with tolerate(403):
                events, _ = await self._api.list_all("events", fieldSelector="type=Warning,reason!=FailedScheduling")
                self._warnings = {
                    event["involvedObject"].get("uid", ""): describe(event)
                    for event in sorted(events, key=lambda event: event.get("lastTimestamp") or "")
                    if event.get("reason", "").startswith("Failed")
                }

    def _report(self, batch: JobBatch, position: int) -> AttemptReport:
        pod = self._watch.pods.get((batch.id, position))
        report = build_report(batch, position, pod, self._warnings)
        if pod and report.phase is Phase.WAITING and pod.get_state("inputs", "running"):
            report = replace(report, why=self._upload_errors.get(pod.uid, report.why))
        return replace(report, node=self._nodes.names.to_inventory(report.node))

    def _handle_change(self, pod: PodState) -> None:
        self._announce(pod.batch, pod.position)
        self._start_pod_tasks(pod)
        if pod.started or pod.gone:
            self._upload_errors.pop(pod.uid, None)

    def _announce(self, batch: str, position: int) -> None:
        self._changed[batch, position] = None
        self._has_changes.set()

    async def changes(self) -> AsyncIterator[AttemptReport]:
        while await self._has_changes.wait():
            self._has_changes.clear()
            changed = self._changed
            self._changed = {}
            for id, position in changed:
                batch = self._store.batches.get(id)
                if batch and position in batch.keys:
                    yield self._report(batch, position)

    def _start_pod_tasks(self, *pods: PodState) -> None:
        """Send inputs to pods that wait for them, and delete pods of forgotten attempts. Each poll repeats what failed."""
        for pod in pods:
            if pod.gone or pod.deadline or not (batch := self._store.batches.get(pod.batch)):
                continue
            if pod.position not in batch.keys:
                if not self._removals:
                    self._spawn(("delete", batch.id), self._delete_unwanted(batch))
            elif pod.get_state("inputs", "running"):
                self._spawn(("upload", pod.uid), self._upload(batch, pod))

    def _spawn(self, name: tuple[str, str], work: Coroutine[None, None, None]) -> None:
        if name in self._pod_tasks:
            work.close()
        else:
            self._pod_tasks[name] = asyncio.create_task(work)
            self._pod_tasks[name].add_done_callback(lambda _: self._pod_tasks.pop(name))

    async def _delete_unwanted(self, batch: JobBatch) -> None:
        with contextlib.suppress(ConnectError, EngineError):
            positions = [at for id, at in self._watch.pods if id == batch.id and at not in batch.keys]
            await self._store.delete_pods(batch, positions)

    async def _upload(self, batch: JobBatch, pod: PodState) -> None:
        try:
            async with self._upload_slots:
                await PodFiles(self._api, pod).upload(self._store.local.path(f"{batch.number}-{batch.id}.inputs"))
        except (ConnectError, EngineError, OSError) as error:
            self._upload_errors[pod.uid] = clean(f"cannot send the inputs: {error}", 300)
        else:
            await asyncio.sleep(5)  # the pod's status lags; do not send them twice

    async def terminate(self, node: str, keys: Sequence[AttemptKey], *, grace: float) -> None:
        slots = asyncio.Semaphore(MAX_SIGNALS)

        async def stop(pod: PodState) -> None:
            """Signal the job, because deleting the pod would lose its log and outputs."""
            with contextlib.suppress(
                ConnectError, EngineError, TimeoutError
            ):  # it has ended, or `terminate` is repeated
                async with slots, time_limit(SIGNAL_TIMEOUT):
                    await self._api.execute(pod.name, "job", [*SCRIPT, "stop_job", str(math.ceil(grace))])

        with self._record_error():
            running: list[PodState] = []
            for batch, positions in await self._store.locate(keys):
                pods = await self._store.list_pods(batch, positions)
                waiting = [at for at in positions if at not in pods or not pods[at].started]
                await self._store.prevent_start(batch, waiting)
                await self._store.mark(batch, positions, CANCELLED)
                await self._store.delete_pods(batch, [at for at, pod in pods.items() if pod.node and not pod.started])
                running += [pod for pod in pods.values() if pod.get_state("job", "running")]
                for at in waiting:
                    self._announce(batch.id, at)
            await asyncio.gather(*map(stop, running))

    async def freeze(self, node: str, keys: Sequence[AttemptKey], frozen: bool) -> None:
        if frozen and not self._last_error:
            raise EngineError("the engine kubernetes cannot hold a job that it has accepted")

    async def _open(self, key: AttemptKey) -> PodFiles | None:
        store = self._get_store(key.queue)
        for batch, positions in await store.locate([key]):
            for pod in (await store.list_pods(batch, positions)).values():
                return PodFiles(self._api, pod)
        return None

    async def read(self, node: str, key: AttemptKey, offset: int, limit: int) -> bytes:
        with tolerate(404):
            pod = await self._open(key)
            if pod:
                return await pod.read_log(offset, limit)
        return b""

    async def fetch(
        self, node: str, key: AttemptKey, patterns: Sequence[str], into: Path, log: Path, limit: int
    ) -> Sequence[str]:
        store = self._get_store(key.queue)
        pod = await self._open(key)
        if pod and (pod.available or pod.released):
            await pod.save_log(log, limit + 4096)
            return await pod.save_outputs(patterns, into) if patterns and pod.available else ()
        if any(batch.cancelled.issuperset(positions) for batch, positions in store.find([key])):
            return ()
        return await asyncio.to_thread(store.local.unpack, key, patterns, into) if patterns else ()

    async def files(self, node: str, key: AttemptKey) -> UnfetchedFiles:
        local = self._get_store(key.queue).local
        kept = await asyncio.to_thread(local.list_kept, key)
        if kept:
            return kept
        pod = await self._open(key)
        return await pod.save_written(local, key) if pod and pod.available else UnfetchedFiles()

    async def keep(self, node: str, keys: Sequence[AttemptKey]) -> None:
        """Delete the pods whose files are on this machine. The others stay, and are reported again."""

        async def release(key: AttemptKey) -> None:
            with contextlib.suppress(ConnectError, EngineError):
                store = self._get_store(key.queue)
                written = await self.files(node, key)
                if await asyncio.to_thread(store.local.list_kept, key) or not written.files:
                    await self._remove(store, [key])

        await asyncio.gather(*(self._run_until_close(release(key)) for key in keys))

    async def remove(self, node: str, keys: Sequence[AttemptKey]) -> None:
        async def remove(store: BatchStore) -> None:
            await asyncio.to_thread(store.local.discard, keys)
            with contextlib.suppress(ConnectError):  # the next poll reports them again
                await self._remove(store, keys)

        if keys:
            await self._run_until_close(remove(self._get_store(keys[0].queue)))

    async def _run_until_close(self, work: Coroutine[None, None, None]) -> None:
        """Continue even if the caller is cancelled, as when the dispatcher ends with its last job."""
        self._removals.add(task := asyncio.create_task(work))
        task.add_done_callback(self._removals.discard)
        await asyncio.shield(task)

    async def _remove(self, store: BatchStore, keys: Sequence[AttemptKey]) -> None:
        """Remove these attempts together with those of concurrent calls."""
        self._to_remove[store].update(keys)
        async with self._removal_lock:
            for batch, positions in await store.locate(self._to_remove.pop(store, set())):
                pods = {at: self._watch.pods.get((batch.id, at)) for at in positions}
                await store.prevent_start(batch, [at for at in positions if not pods[at] and at not in batch.cancelled])
                await store.mark(batch, positions, FORGOTTEN)
                if len(positions) == len(batch.keys):  # the cluster deletes the Job's pods, but with a grace period
                    positions = [at for at, pod in pods.items() if not pod or pod.get_state("job", "running")]
                await store.delete_pods(batch, positions)
            await store.delete_forgotten()

    async def close(self) -> None:
        await self._watch.close()
        if self._removals:
            await asyncio.wait(self._removals, timeout=CLOSE_TIMEOUT)
        tasks = [*self._removals, *self._pod_tasks.values()]
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)
        await self._api.close()
