"""The engine `kubernetes`. See `protocol.py` for the meaning of its methods.

An *attempt* is one run of a gridtui job. A *batch* is an indexed Job with a pod for each of its attempts, and a
*position* is an attempt's index in it. Annotations of the Job *mark* positions as cancelled, or as forgotten once the
attempt is removed. A pod has the container `job`, and the helpers `inputs` and `files`; see pod.sh.

`batch.keys` has the attempt at each position that is not forgotten. A pod has a `deadline` while it is being deleted,
and is `gone` afterwards. It has `started` once its container `job` has. While the helper `inputs` runs, the pod waits
for us to upload its inputs.

`_store` has the batches, `_nodes` the names of the cluster's nodes, and `_watch` the pods. They are local copies:
`refresh` and `synchronize` bring them up to date. `_store.prevent_start` makes future pods exit at once.
"""

from __future__ import annotations

import asyncio
import contextlib
import math
from collections import defaultdict
from collections.abc import AsyncIterator, Coroutine, Iterator, Mapping, Sequence
from dataclasses import replace
from http import HTTPStatus
from pathlib import Path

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
from ..wrapper import group_requests
from .api import ApiClient, ApiRefusal, KubeconfigError, tolerate
from .batches import BatchStore, check_request
from .cluster import ClusterNodes, PodWatch
from .manifests import SCRIPT
from .reports import CANCELLED, FORGOTTEN, JobBatch, PodState, build_report, describe
from .transfers import PodFiles

MAX_UPLOADS = 4
"""The most pods that get their inputs at the same time."""
MAX_SIGNALS = 16
"""The most pods that are told to stop at the same time."""
SIGNAL_TIMEOUT = 30.0
CLOSE_TIMEOUT = 10.0
"""Seconds that `close` waits for deletions, because a remaining pod can reserve resources."""
LOG_MARGIN = 4096
"""Bytes by which a log may exceed its limit, for the line that reports the truncation."""


def _is_temporary(error: Exception) -> bool:
    """Whether a rejected job may be accepted later: after a local write error, or a refusal because of a quota."""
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
        self._watch = PodWatch(self._api, queue, self._on_pod_change)
        self._stores: dict[str, BatchStore] = {}
        self._store = self._get_store(queue)
        self._last_error: str | None = None
        """Why the last contact with the cluster failed. It is "" after a success, and None before the first."""
        self._warnings: dict[str, str] = {}
        """The latest warning about each pod and Job, by its uid."""
        self._changed: dict[tuple[str, int], None] = {}
        """The batches and positions that `changes` has yet to report, in order."""
        self._has_changes = asyncio.Event()
        self._pod_tasks: dict[tuple[str, str], asyncio.Task[None]] = {}
        """The running background work, by `("upload", POD_UID)` or `("delete", BATCH_ID)`."""
        self._upload_slots = asyncio.Semaphore(MAX_UPLOADS)
        self._upload_errors: dict[str, str] = {}
        """Why the last upload to a pod failed, by its uid."""
        self._removals: set[asyncio.Task[None]] = set()
        """The work of `keep` and `remove` that is in progress."""
        self._to_remove: dict[BatchStore, set[AttemptKey]] = defaultdict(set)
        """The attempts that wait for `_removal_lock` in order to be removed."""
        self._removal_lock = asyncio.Lock()

    def _get_store(self, queue: str) -> BatchStore:
        """Return the store with the Jobs of a queue. An engine without a queue may read the attempts of any queue."""
        if queue not in self._stores:
            self._stores[queue] = BatchStore(self._api, self._settings.jobs, queue)
        return self._stores[queue]

    @contextlib.contextmanager
    def _record_error(self) -> Iterator[None]:
        """Store a failure of the cluster for `last_error`, instead of raising it. A success clears the last one."""
        try:
            yield
        except (ConnectError, EngineError) as error:
            self._last_error = str(error)
        else:
            self._last_error = ""

    def last_error(self, node: str) -> str:
        return self._last_error or ""

    def capabilities(self, node: str) -> NodeCapabilities | None:
        has_answered = self._last_error == ""
        return NodeCapabilities(levels=frozenset({SandboxLevel.CONTAINER})) if has_answered else None

    async def inputs(self, spec: Spec) -> Mapping[str, int]:
        return {}

    async def validate(self, order: StartRequest) -> None:
        """Raise UsageError if the cluster would never accept the job. A full quota does not count, as it can change."""
        try:
            request = await self._nodes.translate(order)
            await check_request(self._api, self._settings.jobs, request)
        except (ApiRefusal, KubeconfigError) as error:
            if not _is_temporary(error):
                raise UsageError(error.message, hint=error.hint) from None

    async def list_nodes(self) -> Sequence[EngineNode]:
        return await self._nodes.list_all()

    async def drain(self, node: str, drained: bool, reason: str) -> None:
        self._settings.guard.allow_changes()
        await self._nodes.cordon(node, drained, reason)

    async def start(self, orders: Sequence[StartRequest]) -> Sequence[AttemptReport]:
        """Create Jobs for the attempts that have none, and return their first reports and the rejections."""
        reports: list[AttemptReport] = []
        with self._record_error():
            await self._store.refresh()  # so that `_submit` does not reject an attempt that already has a Job
            for group in group_requests(orders):
                reports += await self._submit(group)

            await self._nodes.refresh()
            started = self._store.find([request.key for request in orders])
            await self._watch.synchronize(list(self._store.batches.values()))
            for batch, positions in started:
                reports += [self._report(batch, position) for position in positions]
            self._start_pod_tasks(*self._watch.pods.values())
        return reports

    async def _submit(self, requests: Sequence[StartRequest]) -> list[AttemptReport]:
        """Submit requests of one submission. Return a report for each that was rejected."""
        try:
            template = await self._nodes.translate(requests[0])  # with the cluster's names for the nodes
            await self._store.submit(requests, template)
        except (UsageError, ApiRefusal, InputError, OutputError) as error:
            cause = Cause.REFUSED if _is_temporary(error) else Cause.INVALID
            why = clean(str(error), 500)
            # Those that have got a Job before the error are not rejected.
            rejected_keys = [request.key for request in self._store.find_new(requests)]
            return [AttemptReport(key, Phase.ENDED, cause=cause, why=why, no_output=True) for key in rejected_keys]
        return []

    async def poll(self, node: str, keys: Sequence[AttemptKey]) -> Sequence[AttemptReport]:
        """Report all attempts of the queue, and UNKNOWN for missing `keys`. If the cluster fails, report none."""
        reports: dict[AttemptKey, AttemptReport] = {}
        with self._record_error():
            await self._store.refresh()
            with contextlib.suppress(ApiRefusal):
                await self._store.delete_forgotten()  # the Jobs whose attempts are all forgotten
            await self._nodes.refresh()
            batches = list(self._store.batches.values())
            await self._watch.synchronize(batches)
            await self._read_warnings(batches)
            self._start_pod_tasks(*self._watch.pods.values())

            reports = {key: AttemptReport(key, Phase.UNKNOWN) for key in keys}
            for batch in batches:
                reports |= self._report_batch(batch)
        return list(reports.values())

    def _report_batch(self, listed: JobBatch) -> dict[AttemptKey, AttemptReport]:
        """Report the attempts of a batch. Return no reports if its Job has been deleted meanwhile.

        `listed` is the batch as `poll` has seen it before it updated the pods. The store may have a newer version.
        """
        current = self._store.batches.get(listed.id)
        if not current:
            return {}
        # A missing pod can make an attempt seem lost. Combining the two versions avoids two such mistakes:
        # - The marks come from `current`, because a pod may be missing for having just been cancelled.
        # - The finished positions come from `listed`, because `current` may count a pod that we have not seen yet.
        batch = replace(listed, keys=current.keys, cancelled=current.cancelled)
        return {key: self._report(batch, position) for position, key in batch.keys.items()}

    async def _read_warnings(self, batches: Sequence[JobBatch]) -> None:
        """Read the cluster's warnings if a pod may be stuck. Only they say why it cannot be created or set up."""
        if not any(self._may_be_stuck(batch) for batch in batches):
            return
        with tolerate(HTTPStatus.FORBIDDEN):
            events, _ = await self._api.list_all("events", fieldSelector="type=Warning,reason!=FailedScheduling")
            # Put the oldest first, so that the latest failure of each object stays in the dictionary.
            events.sort(key=lambda event: event.get("lastTimestamp") or "")
            failures = [event for event in events if event.get("reason", "").startswith("Failed")]
            self._warnings = {event["involvedObject"].get("uid", ""): describe(event) for event in failures}

    def _may_be_stuck(self, batch: JobBatch) -> bool:
        """Whether an attempt of the batch has no pod, or a pod that has a node but has not started the job."""
        for position in batch.keys:
            pod = self._watch.pods.get((batch.id, position))
            if pod is None or (pod.node and not pod.started):
                return True
        return False

    def _report(self, batch: JobBatch, position: int) -> AttemptReport:
        """Report one attempt, from what is known without asking the cluster."""
        pod = self._watch.pods.get((batch.id, position))
        report = build_report(batch, position, pod, self._warnings)
        if pod and report.phase is Phase.WAITING and pod.get_state("inputs", "running"):
            # The pod waits for its inputs. If their upload has failed, that says more.
            report = replace(report, why=self._upload_errors.get(pod.uid, report.why))
        return replace(report, node=self._nodes.names.to_inventory(report.node))

    def _on_pod_change(self, pod: PodState) -> None:
        """Report a pod's new state, and start the background work that it needs."""
        self._announce(pod.batch, pod.position)
        self._start_pod_tasks(pod)
        if pod.started or pod.gone:
            self._upload_errors.pop(pod.uid, None)

    def _announce(self, batch_id: str, position: int) -> None:
        """Let `changes` report an attempt."""
        self._changed[batch_id, position] = None
        self._has_changes.set()

    async def changes(self) -> AsyncIterator[AttemptReport]:
        while True:
            await self._has_changes.wait()
            self._has_changes.clear()
            changed = self._changed
            self._changed = {}
            for batch_id, position in changed:
                batch = self._store.batches.get(batch_id)
                if batch and position in batch.keys:
                    yield self._report(batch, position)

    def _start_pod_tasks(self, *pods: PodState) -> None:
        """In the background, send inputs to pods that wait for them, and delete the pods of forgotten attempts.

        Each poll calls this, and so repeats what has failed.
        """
        for pod in pods:
            batch = self._store.batches.get(pod.batch)
            is_deleted = pod.gone or pod.deadline
            if is_deleted or not batch:
                continue
            is_forgotten = pod.position not in batch.keys
            if is_forgotten:
                if not self._removals:  # a running removal deletes its own pods
                    self._spawn(("delete", batch.id), self._delete_forgotten_pods(batch))
            elif pod.get_state("inputs", "running"):
                self._spawn(("upload", pod.uid), self._upload(batch, pod))

    def _spawn(self, name: tuple[str, str], work: Coroutine[None, None, None]) -> None:
        """Run `work` in the background, unless work with this name is already running."""
        if name in self._pod_tasks:
            work.close()
            return
        task = asyncio.create_task(work)
        self._pod_tasks[name] = task
        task.add_done_callback(lambda _: self._pod_tasks.pop(name))

    async def _delete_forgotten_pods(self, batch: JobBatch) -> None:
        """Delete the pods of a batch whose attempts were removed."""
        positions = [position for batch_id, position in self._watch.pods if batch_id == batch.id]
        forgotten_positions = [position for position in positions if position not in batch.keys]
        with contextlib.suppress(ConnectError, EngineError):
            await self._store.delete_pods(batch, forgotten_positions)

    async def _upload(self, batch: JobBatch, pod: PodState) -> None:
        """Send a batch's inputs to one of its pods. An error becomes the reason why the attempt waits."""
        try:
            async with self._upload_slots:
                archive = self._store.local.path(f"{batch.number}-{batch.id}.inputs")
                await PodFiles(self._api, pod).upload(archive)
        except (ConnectError, EngineError, OSError) as error:
            self._upload_errors[pod.uid] = clean(f"cannot send the inputs: {error}", 300)
        else:
            # For a moment, the pod's status still says that it waits for inputs. Keep this task alive meanwhile, so
            # that `_spawn` starts no second upload.
            await asyncio.sleep(5)

    async def terminate(self, node: str, keys: Sequence[AttemptKey], *, grace: float) -> None:
        """Cancel attempts. Running jobs get a signal, because deleting their pods would lose the logs and outputs."""
        with self._record_error():
            running_pods: list[PodState] = []
            for batch, positions in await self._store.locate(keys):
                running_pods += await self._cancel(batch, positions)
            slots = asyncio.Semaphore(MAX_SIGNALS)
            await asyncio.gather(*(self._stop_job(pod, grace, slots) for pod in running_pods))

    async def _cancel(self, batch: JobBatch, positions: Sequence[int]) -> list[PodState]:
        """Mark attempts as cancelled. If their jobs have not started yet, make sure that they never do.

        Returns the pods whose job is running, which the caller has to stop.
        """
        pods = await self._store.list_pods(batch, positions)
        not_started = [position for position in positions if position not in pods or not pods[position].started]
        await self._store.prevent_start(batch, not_started)
        await self._store.mark(batch, positions, CANCELLED)

        # A pod that already has a node may start before `prevent_start` takes effect there, so delete it.
        starting = [position for position, pod in pods.items() if pod.node and not pod.started]
        await self._store.delete_pods(batch, starting)
        for position in not_started:
            self._announce(batch.id, position)
        return [pod for pod in pods.values() if pod.get_state("job", "running")]

    async def _stop_job(self, pod: PodState, grace: float, slots: asyncio.Semaphore) -> None:
        """Send SIGTERM to the job in a pod, and SIGKILL after `grace` seconds.

        `slots` limits how many of these calls reach the cluster at the same time.
        """
        # After an error, either the job has ended, or the dispatcher repeats `terminate`.
        with contextlib.suppress(ConnectError, EngineError, TimeoutError):
            async with slots, asyncio.timeout(SIGNAL_TIMEOUT):
                await self._api.execute(pod.name, "job", [*SCRIPT, "stop_job", str(math.ceil(grace))])

    async def freeze(self, node: str, keys: Sequence[AttemptKey], frozen: bool) -> None:
        """Refuse to hold jobs, which this engine cannot do. While the cluster fails, do nothing instead."""
        if frozen and not self._last_error:
            raise EngineError("the engine kubernetes cannot hold a job that it has accepted")

    async def _find_pod_files(self, key: AttemptKey) -> PodFiles | None:
        """Return the files in an attempt's pod, or None if it has no pod."""
        store = self._get_store(key.queue)
        for batch, positions in await store.locate([key]):
            pods = await store.list_pods(batch, positions)
            if pods:
                first_pod = next(iter(pods.values()))
                return PodFiles(self._api, first_pod)
        return None

    async def read(self, node: str, key: AttemptKey, offset: int, limit: int) -> bytes:
        with tolerate(HTTPStatus.NOT_FOUND):
            pod_files = await self._find_pod_files(key)
            if pod_files:
                return await pod_files.read_log(offset, limit)
        return b""

    async def fetch(
        self, node: str, key: AttemptKey, patterns: Sequence[str], into: Path, log: Path, limit: int
    ) -> Sequence[str]:
        """Fetch the log to the file `log`, and the matching outputs to the directory `into`. Returns their names.

        If the pod no longer has the files, the outputs come from the local copy that `self.files` has made.
        """
        store = self._get_store(key.queue)
        pod_files = await self._find_pod_files(key)
        # The files are `available` while the pod's helper container `files` runs. They are `released` if the job has
        # left only a log. That container has then printed the log and ended.
        if pod_files and (pod_files.available or pod_files.released):
            await pod_files.save_log(log, limit + LOG_MARGIN)
            if patterns and pod_files.available:
                return await pod_files.save_outputs(patterns, into)
            return ()

        is_cancelled = any(batch.cancelled.issuperset(positions) for batch, positions in store.find([key]))
        if is_cancelled or not patterns:
            return ()
        return await asyncio.to_thread(store.local.unpack, key, patterns, into)

    async def files(self, node: str, key: AttemptKey) -> UnfetchedFiles:
        """List the files that a job has written. This also copies them to this machine, if they fit."""
        local = self._get_store(key.queue).local
        already_copied = await asyncio.to_thread(local.list_kept, key)
        if already_copied:
            return already_copied
        pod_files = await self._find_pod_files(key)
        if pod_files and pod_files.available:
            return await pod_files.save_written(local, key)
        return UnfetchedFiles()

    async def keep(self, node: str, keys: Sequence[AttemptKey]) -> None:
        """Copy the files of attempts to this machine, and delete their pods.

        If an attempt's files cannot be copied, its pod stays, and `poll` goes on reporting the attempt.
        """

        async def keep_attempt(key: AttemptKey) -> None:
            with contextlib.suppress(ConnectError, EngineError):
                store = self._get_store(key.queue)
                written = await self.files(node, key)  # this also makes the local copy, if the files fit
                local_copy = await asyncio.to_thread(store.local.list_kept, key)
                if local_copy or not written.files:
                    await self._remove_from_cluster(store, [key])

        await asyncio.gather(*(self._run_until_close(keep_attempt(key)) for key in keys))

    async def remove(self, node: str, keys: Sequence[AttemptKey]) -> None:
        if not keys:
            return
        store = self._get_store(keys[0].queue)

        async def remove_attempts() -> None:
            await asyncio.to_thread(store.local.discard, keys)
            with contextlib.suppress(ConnectError):  # the next poll reports them again
                await self._remove_from_cluster(store, keys)

        await self._run_until_close(remove_attempts())

    async def _run_until_close(self, work: Coroutine[None, None, None]) -> None:
        """Run a removal and wait for it. If the caller is cancelled, the removal goes on, and `close` waits for it.

        The caller is cancelled when the dispatcher ends with its last job.
        """
        task = asyncio.create_task(work)
        self._removals.add(task)
        task.add_done_callback(self._removals.discard)
        await asyncio.shield(task)

    async def _remove_from_cluster(self, store: BatchStore, keys: Sequence[AttemptKey]) -> None:
        """Forget attempts, and delete their pods and the Jobs that have no other attempts."""
        # Whichever call gets the lock removes the attempts of all calls that wait, which saves requests.
        self._to_remove[store].update(keys)
        async with self._removal_lock:
            collected_keys = self._to_remove.pop(store, set())
            for batch, positions in await store.locate(collected_keys):
                await self._forget(store, batch, positions)
            await store.delete_forgotten()

    async def _forget(self, store: BatchStore, batch: JobBatch, positions: Sequence[int]) -> None:
        """Mark attempts of one batch as forgotten, and delete their pods."""
        pods = {position: self._watch.pods.get((batch.id, position)) for position in positions}
        without_pod = [position for position in positions if not pods[position]]
        # The Job may still create their pods, which must not run. For cancelled attempts, `_cancel` has seen to that.
        await store.prevent_start(batch, [position for position in without_pod if position not in batch.cancelled])
        await store.mark(batch, positions, FORGOTTEN)

        is_whole_batch = len(positions) == len(batch.keys)  # `batch` is immutable, so `mark` has not changed its keys
        if is_whole_batch:
            # The caller deletes the Job, and its pods go with it, but only after a grace period. So delete now only
            # the pods whose job may be running.
            may_run = [position for position, pod in pods.items() if not pod or pod.get_state("job", "running")]
            await store.delete_pods(batch, may_run)
        else:
            await store.delete_pods(batch, positions)

    async def close(self) -> None:
        await self._watch.close()
        if self._removals:
            await asyncio.wait(self._removals, timeout=CLOSE_TIMEOUT)
        tasks = [*self._removals, *self._pod_tasks.values()]
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)
        await self._api.close()
