"""Create, mark and delete the Jobs of a queue. They are the record of which attempts exist.

A new Job gets the next sequence number of its submission and only keys that the listed Jobs lack. So a concurrent or delayed request
collides with it by name, and no key gets into two Jobs.
"""

from __future__ import annotations

import asyncio
import contextlib
import secrets
from collections import defaultdict
from collections.abc import Collection, Sequence

from ...._base.store import write
from ....errors import ConnectError, EngineError, UsageError
from ....settings import JobSettings
from ...model import AttemptKey, StartRequest
from ..wrapper import build_wrapper
from . import manifests
from .api import GROUPS, MAX_TRIES, ApiClient, ApiRefusal, Json, tolerate
from .manifests import BATCH, INDEX, MAX_CONFIG, NUMBER, QUEUE
from .reports import JobBatch, PodState, parse_job, parse_pod
from .transfers import LocalFiles

PERMISSIONS = {
    "jobs": ("create", "list", "patch", "delete"),
    "pods": ("list", "watch", "deletecollection"),
    "pods/exec": ("get", "create"),
    "pods/log": ("get",),
    "configmaps": ("create", "patch", "deletecollection"),
    "networkpolicies": ("create", "patch", "deletecollection"),
}
"""Required in the namespace; network policies only for jobs without a network."""


def _build_script(requests: Sequence[StartRequest]) -> tuple[Sequence[StartRequest], bytes]:
    """Return as many of the first requests as fit into a ConfigMap, and their script."""
    while len(script := build_wrapper(requests)) > MAX_CONFIG:
        if len(requests) == 1:
            raise UsageError("script and variables exceed 900 kB, the limit on Kubernetes", hint="use --input")
        requests = requests[: len(requests) // 2]
    return requests, script


async def check_request(api: ApiClient, settings: JobSettings, request: StartRequest) -> None:
    """Check permissions, and let the server try the Job and its pod. Raises UsageError or ApiRefusal."""
    batch = secrets.token_hex(8)
    pod = manifests.build_pod(request, settings, batch)
    _build_script([request])
    namespace = (await api.connect()).namespace

    async def review(path: str, verb: str) -> str:
        resource, _, part = path.partition("/")
        wanted = {"group": GROUPS.get(resource, ""), "resource": resource, "subresource": part, "verb": verb}
        body = {"spec": {"resourceAttributes": wanted | {"namespace": namespace}}}
        reply = await api.call("POST", "/selfsubjectaccessreviews", body)
        return "" if reply["status"]["allowed"] else f"{verb} {path}"

    no_pods = await review("pods", "create")
    paths = [path for path in PERMISSIONS if path != "networkpolicies" or not request.spec.sandbox.network]
    reviews = await asyncio.gather(*(review(path, verb) for path in paths for verb in PERMISSIONS[path]))
    missing = list(filter(None, reviews))
    if missing:
        raise UsageError(
            f"missing permissions in Kubernetes namespace {namespace}: {', '.join(missing)}",
            hint="use --network" if "networkpolicies" in missing[0] else "ask for the role `edit`",
        )
    await _try_job(api, manifests.build_job([request], f"gridtui-{batch}", pod))
    if not no_pods:  # most admission rules apply to pods only
        pod["metadata"]["name"] = f"gridtui-{batch}"
        await api.call("POST", "pods", {"apiVersion": "v1", "kind": "Pod", **pod}, dryRun="All")


async def _try_job(api: ApiClient, job: Json) -> None:
    if (await api.call("POST", "jobs", job, dryRun="All"))["spec"].get("backoffLimitPerIndex") != 0:
        raise UsageError("this cluster would run failed jobs again", hint="use Kubernetes 1.29 or newer")


class BatchStore:
    """The Jobs of one queue, as last listed or changed."""

    def __init__(self, api: ApiClient, settings: JobSettings, queue: str) -> None:
        self._api = api
        self._settings = settings
        self._queue = queue
        self.local = LocalFiles(queue)
        self.batches: dict[str, JobBatch] = {}
        self._lock = asyncio.Lock()
        """Keeps an older list from replacing a change."""
        self._submissions: dict[int, asyncio.Lock] = defaultdict(asyncio.Lock)

    async def _pin_target(self, *, record: bool = False) -> None:
        """Refuse another cluster while Jobs exist: after `kubectl config use-context` they would seem lost and run again."""
        session = await self._api.connect()

        def compare() -> None:
            path = self.local.path("target")
            target = f"context {session.context}, namespace {session.namespace}"
            try:
                pinned = path.read_text("utf-8")
                if pinned != target:
                    raise ConnectError(
                        f"earlier Kubernetes jobs are in {pinned}", hint=f"switch back until they end, or delete {path}"
                    )
            except FileNotFoundError:
                if record:
                    write(path, target.encode())

        await asyncio.to_thread(compare)

    async def refresh(self, number: int | None = None) -> None:
        """List all Jobs, or those of one submission."""
        await self._pin_target()
        async with self._lock:
            items, _ = await self._api.list_all("jobs", labelSelector=self._select(number))
            replaced = self.batches if number is None else self._find_submission(number)
            self.batches = {id: batch for id, batch in self.batches.items() if id not in replaced}
            for item in items:
                self._store(item)

    def _select(self, number: int | None) -> str:
        return f"{QUEUE}={self._queue}" + ("" if number is None else f",{NUMBER}={number}")

    def _find_submission(self, number: int) -> dict[str, JobBatch]:
        return {id: batch for id, batch in self.batches.items() if batch.number == number}

    def _store(self, job: Json) -> None:
        batch = parse_job(job)
        if batch:
            self.batches[batch.id] = batch

    def find(self, keys: Collection[AttemptKey]) -> list[tuple[JobBatch, list[int]]]:
        """Return the positions of the known keys in each batch."""
        wanted = set(keys)
        pairs = [(batch, [at for at, key in batch.keys.items() if key in wanted]) for batch in self.batches.values()]
        return [(batch, positions) for batch, positions in pairs if positions]

    async def locate(self, keys: Collection[AttemptKey]) -> list[tuple[JobBatch, list[int]]]:
        """As `find`, but ask the server about unknown keys."""
        if sum(len(positions) for _, positions in self.find(keys)) < len(keys):
            await self.refresh()
        return self.find(keys)

    def find_new(self, requests: Sequence[StartRequest]) -> list[StartRequest]:
        known = {key for batch in self.batches.values() for key in batch.keys.values()}
        return [request for request in requests if request.key not in known]

    async def submit(self, requests: Sequence[StartRequest], template: StartRequest) -> None:
        """Create Jobs for those requests of one submission that have none. `template` has the nodes."""
        number = template.key.id.number
        conflicts = 0
        async with self._submissions[number]:
            await self.refresh(number)
            while conflicts < MAX_TRIES and (new := self.find_new(requests)):
                sequence = 1 + max((batch.sequence for batch in self._find_submission(number).values()), default=0)
                try:
                    await self._create(new, template, f"gridtui-{self._queue}-{number}-{sequence}")
                except ApiRefusal as error:
                    if error.code != 409:
                        raise
                    conflicts += 1
                    await self.refresh(number)

    async def _create(self, requests: Sequence[StartRequest], template: StartRequest, name: str) -> None:
        batch = secrets.token_hex(8)
        number = template.key.id.number
        pod = manifests.build_pod(template, self._settings, batch)
        requests, script = await asyncio.to_thread(_build_script, requests)
        await _try_job(self._api, manifests.build_job(requests, name, pod))
        files = {"wrapper": script}
        if template.spec.inputs:
            max_bytes = MAX_CONFIG - len(script)
            inputs = await asyncio.to_thread(self.local.pack, template.spec, number, batch, max_bytes)
            if inputs:
                files["inputs.tar"] = inputs
            else:
                pod = manifests.build_pod(template, self._settings, batch, uploads=True)
        dependants = manifests.build_dependants(template, batch, files)
        try:
            for resource, body in dependants.items():
                await self._api.call("POST", resource, body)
            async with self._lock:
                await self._pin_target(record=True)
                self._store(job := await self._api.call("POST", "jobs", manifests.build_job(requests, name, pod)))
        except ApiRefusal:
            await self._delete_dependants(number, batch)
            raise
        owner = {"apiVersion": "batch/v1", "kind": "Job", "name": name, "uid": job["metadata"]["uid"]}
        for resource in dependants:
            with contextlib.suppress(EngineError):  # only needed if another client deletes the Job
                await self._api.call("PATCH", f"{resource}/gridtui-{batch}", {"metadata": {"ownerReferences": [owner]}})

    async def mark(self, batch: JobBatch, positions: Sequence[int], prefix: str) -> None:
        metadata = {"uid": batch.uid, "annotations": {f"{prefix}{at}": "" for at in positions}}
        async with self._lock:
            with tolerate(404):
                self._store(await self._api.call("PATCH", f"jobs/{batch.name}", {"metadata": metadata}))

    async def prevent_start(self, batch: JobBatch, positions: Sequence[int]) -> None:
        """Make pods that the Job creates later exit at once, also without a dispatcher."""
        if positions:
            with tolerate(404):
                marks = {f"stop.{at}": "" for at in positions}
                await self._api.call("PATCH", f"configmaps/gridtui-{batch.id}", {"data": marks})

    async def list_pods(self, batch: JobBatch, positions: Sequence[int]) -> dict[int, PodState]:
        items, _ = await self._api.list_all("pods", labelSelector=_select_pods(batch, positions))
        return {pod.position: pod for pod in sorted(map(parse_pod, items), key=lambda pod: not pod.deadline)}

    async def delete_pods(self, batch: JobBatch, positions: Sequence[int]) -> None:
        if positions:  # a grace period of 0 would not wait for the node
            await self._api.call(
                "DELETE", "pods", {"gracePeriodSeconds": 1}, labelSelector=_select_pods(batch, positions)
            )

    async def delete_forgotten(self) -> None:
        """Delete Jobs without attempts. The last one of a submission includes what interrupted requests left."""
        for batch in [batch for batch in self.batches.values() if not batch.keys]:
            async with self._submissions[batch.number]:
                if batch.id not in self.batches:
                    continue
                await self.refresh()
                last = self._find_submission(batch.number).keys() == {batch.id}
                await self._delete_dependants(batch.number, "" if last else batch.id)
                async with self._lock:
                    with tolerate(404, 409):
                        options = {"propagationPolicy": "Background", "preconditions": {"uid": batch.uid}}
                        await self._api.call("DELETE", f"jobs/{batch.name}", options)
                    self.batches.pop(batch.id, None)
                    if not self.batches:
                        await asyncio.to_thread(self.local.remove, "target")

    async def _delete_dependants(self, number: int, batch: str) -> None:
        selector = f"{BATCH}={batch}" if batch else self._select(number)
        for resource in ("configmaps", "networkpolicies"):
            with tolerate(403):
                await self._api.call("DELETE", resource, labelSelector=selector)
        await asyncio.to_thread(self.local.remove, f"{number}-{batch or '*'}.inputs")


def _select_pods(batch: JobBatch, positions: Sequence[int]) -> str:
    return f"{BATCH}={batch.id},{INDEX} in ({','.join(map(str, positions))})"
