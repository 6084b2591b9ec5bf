"""Create, mark and delete the Kubernetes Jobs of a queue. They are the record of which attempts exist.

An *attempt* is one run of a gridtui job, and its *key* names it. A *batch* is one indexed Job, and a *position* is an
attempt's index in it. Annotations of the Job *mark* positions as cancelled, or as *forgotten* once gridtui has removed
the attempt. `batch.keys` has the key at each position that is not forgotten. A batch's *dependants* are its ConfigMap
and its NetworkPolicy. `number` is the number of a gridtui submission, which is one job or an array of jobs.

A new Job gets the next sequence number of its submission, and only keys that the listed Jobs lack. So a concurrent or
delayed request collides with it by name, and no key gets into two Jobs.
"""

from __future__ import annotations

import asyncio
import contextlib
import secrets
from collections import defaultdict
from collections.abc import Collection, Iterable, Sequence
from http import HTTPStatus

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
"""The verbs that the login needs for each resource in the namespace. Only jobs without a network need policies."""


def _build_script(requests: Sequence[StartRequest]) -> tuple[Sequence[StartRequest], bytes]:
    """Return the first requests whose common script fits into a ConfigMap, and that script.

    The requests are halved until it fits. Raises UsageError if it is too large even for one request.
    """
    while True:
        script = build_wrapper(requests)
        if len(script) <= MAX_CONFIG:
            return requests, script
        if len(requests) == 1:
            raise UsageError("script and variables exceed 900 kB, the limit on Kubernetes", hint="use --input")
        requests = requests[: len(requests) // 2]


async def check_request(api: ApiClient, settings: JobSettings, request: StartRequest) -> None:
    """Check permissions, and let the server try the Job and its pod. Raises UsageError or ApiRefusal."""
    batch_id = secrets.token_hex(8)
    pod = manifests.build_pod(request, settings, batch_id)
    _build_script([request])  # raises if it is too large

    session = await api.connect()
    may_create_pods = await _is_permitted(api, session.namespace, "create", "pods")
    await _check_permissions(api, session.namespace, needs_policy=not request.spec.sandbox.network)

    name = f"gridtui-{batch_id}"
    await _try_job(api, manifests.build_job([request], name, pod))
    if may_create_pods:  # most admission rules apply to pods only
        pod["metadata"]["name"] = name
        await api.call("POST", "pods", {"apiVersion": "v1", "kind": "Pod", **pod}, dryRun="All")


async def _check_permissions(api: ApiClient, namespace: str, *, needs_policy: bool) -> None:
    """Raise UsageError if the login lacks some of `PERMISSIONS`. Those for network policies count if `needs_policy`."""
    needed: list[tuple[str, str]] = []
    for path, verbs in PERMISSIONS.items():
        if needs_policy or path != "networkpolicies":
            needed += [(verb, path) for verb in verbs]

    answers = await asyncio.gather(*(_is_permitted(api, namespace, verb, path) for verb, path in needed))
    missing = []
    for (verb, path), is_permitted in zip(needed, answers, strict=True):
        if not is_permitted:
            missing.append(f"{verb} {path}")
    if not missing:
        return

    # A job with --network needs no policy.
    lacks_only_policies = all("networkpolicies" in permission for permission in missing)
    hint = "use --network" if lacks_only_policies else "ask for the role `edit`"
    raise UsageError(f"missing permissions in Kubernetes namespace {namespace}: " + ", ".join(missing), hint=hint)


async def _is_permitted(api: ApiClient, namespace: str, verb: str, path: str) -> bool:
    """Ask the server whether the login may use a verb on a resource, such as `get` on `pods/log`."""
    resource, _, subresource = path.partition("/")
    attributes = {
        "group": GROUPS.get(resource, ""),
        "resource": resource,
        "subresource": subresource,
        "verb": verb,
        "namespace": namespace,
    }
    reply = await api.call("POST", "/selfsubjectaccessreviews", {"spec": {"resourceAttributes": attributes}})
    return bool(reply["status"]["allowed"])


async def _try_job(api: ApiClient, job: Json) -> None:
    """Let the server check a Job in a dry run. Raises ApiRefusal, or UsageError if the server is too old."""
    accepted_job = await api.call("POST", "jobs", job, dryRun="All")
    # We set this field to 0, which forbids retries. An old server silently drops it.
    if accepted_job["spec"].get("backoffLimitPerIndex") != 0:
        raise UsageError("this cluster would run failed jobs again", hint="use Kubernetes 1.29 or newer")


class BatchStore:
    """The Jobs of one queue, as last listed or changed."""

    def __init__(self, api: ApiClient, settings: JobSettings, queue: str) -> None:
        self._api = api
        self._settings = settings
        self._queue = queue
        self.local = LocalFiles(queue)
        """The queue's directory on this machine."""
        self.batches: dict[str, JobBatch] = {}
        """The batches by their id."""
        self._lock = asyncio.Lock()
        """Keeps an older list from replacing a change."""
        self._submission_locks: dict[int, asyncio.Lock] = defaultdict(asyncio.Lock)

    async def _require_same_target(self, *, record: bool = False) -> None:
        """Raise ConnectError if the queue's Jobs are in another context or namespace than the session's.

        That happens after `kubectl config use-context`. The Jobs would then seem lost, and run again. The local file
        `target` says where they are. Without that file, any place is accepted. `record` creates the file if it is
        missing.
        """
        session = await self._api.connect()
        target = f"context {session.context}, namespace {session.namespace}"

        def compare() -> None:
            path = self.local.path("target")
            try:
                recorded_target = path.read_text("utf-8")
            except FileNotFoundError:
                if record:
                    write(path, target.encode())
                return
            if recorded_target != target:
                raise ConnectError(
                    f"earlier Kubernetes jobs are in {recorded_target}",
                    hint=f"switch back until they end, or delete {path}",
                )

        await asyncio.to_thread(compare)

    async def refresh(self, number: int | None = None) -> None:
        """Update `batches` from the server: all of them, or those of one submission."""
        await self._require_same_target()
        async with self._lock:
            jobs, _ = await self._api.list_all("jobs", labelSelector=self._build_selector(number))
            # Drop the batches that the new list replaces, because some of their Jobs may be gone.
            if number is None:
                self.batches = {}
            else:
                self.batches = {batch.id: batch for batch in self.batches.values() if batch.number != number}
            for job in jobs:
                self._store(job)

    def _build_selector(self, number: int | None) -> str:
        """Return the label selector for the objects of this queue, or of one of its submissions."""
        if number is None:
            return f"{QUEUE}={self._queue}"
        return f"{QUEUE}={self._queue},{NUMBER}={number}"

    def _list_batches(self, number: int) -> list[JobBatch]:
        """Return the known batches of one submission."""
        return [batch for batch in self.batches.values() if batch.number == number]

    def _store(self, job: Json) -> None:
        """Add or update the batch of a Job from the server. A Job that gridtui did not create is ignored."""
        batch = parse_job(job)
        if batch:
            self.batches[batch.id] = batch

    def find(self, keys: Collection[AttemptKey]) -> list[tuple[JobBatch, list[int]]]:
        """Return each known batch that has some of these keys, with their positions in it."""
        wanted_keys = set(keys)
        matches = []
        for batch in self.batches.values():
            positions = [position for position, key in batch.keys.items() if key in wanted_keys]
            if positions:
                matches.append((batch, positions))
        return matches

    async def locate(self, keys: Collection[AttemptKey]) -> list[tuple[JobBatch, list[int]]]:
        """Like `find`, but first ask the server if some of the keys are unknown."""
        known_count = sum(len(positions) for _, positions in self.find(keys))
        if known_count < len(keys):
            await self.refresh()
        return self.find(keys)

    def find_new(self, requests: Sequence[StartRequest]) -> list[StartRequest]:
        """Return the requests that are in no known batch."""
        known_keys: set[AttemptKey] = set()
        for batch in self.batches.values():
            known_keys.update(batch.keys.values())
        return [request for request in requests if request.key not in known_keys]

    async def submit(self, requests: Sequence[StartRequest], template: StartRequest) -> None:
        """Create Jobs for those requests of one submission that have none.

        `template` is one of the requests, with the cluster's labels for its allowed and excluded nodes.

        Each pass of the loop creates one Job. After `MAX_TRIES` conflicts of names, this returns and leaves the rest.
        """
        number = template.key.id.number
        conflicts = 0
        async with self._submission_locks[number]:
            await self.refresh(number)
            while conflicts < MAX_TRIES:
                new_requests = self.find_new(requests)
                if not new_requests:
                    return
                last_sequence = max((batch.sequence for batch in self._list_batches(number)), default=0)
                name = f"gridtui-{self._queue}-{number}-{last_sequence + 1}"
                try:
                    await self._create(new_requests, template, name)
                except ApiRefusal as error:
                    if error.code != HTTPStatus.CONFLICT:
                        raise
                    # Another request has taken the name, and perhaps some of the keys.
                    conflicts += 1
                    await self.refresh(number)

    async def _create(self, requests: Sequence[StartRequest], template: StartRequest, name: str) -> None:
        """Create the Job `name` and its dependants, for as many of the first requests as fit into one."""
        batch_id = secrets.token_hex(8)
        number = template.key.id.number
        pod = manifests.build_pod(template, self._settings, batch_id)
        fitting_requests, script = await asyncio.to_thread(_build_script, requests)
        await _try_job(self._api, manifests.build_job(fitting_requests, name, pod))

        # Small inputs go into the ConfigMap. For larger ones, each pod waits for an upload.
        files = {"wrapper": script}
        if template.spec.inputs:
            max_bytes = MAX_CONFIG - len(script)
            # If the archive is too large, `pack` stores it on this machine, and returns None.
            inputs = await asyncio.to_thread(self.local.pack, template.spec, number, batch_id, max_bytes)
            if inputs:
                files["inputs.tar"] = inputs
            else:
                pod = manifests.build_pod(template, self._settings, batch_id, uploads=True)

        dependants = manifests.build_dependants(template, batch_id, files)
        try:
            for resource, body in dependants.items():
                await self._api.call("POST", resource, body)
            job = await self._post_job(manifests.build_job(fitting_requests, name, pod))
        except ApiRefusal:
            await self._delete_dependants(number, batch_id)
            raise
        await self._set_owner(dependants, batch_id, job_name=name, job_uid=job["metadata"]["uid"])

    async def _set_owner(self, resources: Iterable[str], batch_id: str, *, job_name: str, job_uid: str) -> None:
        """Make a Job the owner of its dependants, so that they disappear even if another client deletes the Job.

        `resources` are their kinds, such as `configmaps`. An EngineError is ignored, because gridtui itself finds the
        dependants by their labels.
        """
        owner = {"apiVersion": "batch/v1", "kind": "Job", "name": job_name, "uid": job_uid}
        patch = {"metadata": {"ownerReferences": [owner]}}
        for resource in resources:
            with contextlib.suppress(EngineError):
                await self._api.call("PATCH", f"{resource}/gridtui-{batch_id}", patch)

    async def _post_job(self, manifest: Json) -> Json:
        """Create a Job, and store its batch. Return the Job as the server has it."""
        async with self._lock:
            await self._require_same_target(record=True)
            job = await self._api.call("POST", "jobs", manifest)
            self._store(job)
            return job

    async def mark(self, batch: JobBatch, positions: Sequence[int], prefix: str) -> None:
        """Give the batch's Job an annotation for each position. `prefix` is `CANCELLED` or `FORGOTTEN`."""
        annotations = {f"{prefix}{position}": "" for position in positions}
        # With the uid, the patch cannot apply to a later Job of the same name.
        patch = {"metadata": {"uid": batch.uid, "annotations": annotations}}
        async with self._lock:
            with tolerate(HTTPStatus.NOT_FOUND):
                job = await self._api.call("PATCH", f"jobs/{batch.name}", patch)
                self._store(job)

    async def prevent_start(self, batch: JobBatch, positions: Sequence[int]) -> None:
        """Make pods that the Job creates later for these positions exit at once, even if gridtui is not running."""
        if not positions:
            return
        stop_files = {f"stop.{position}": "" for position in positions}  # pod.sh looks for them
        with tolerate(HTTPStatus.NOT_FOUND):
            await self._api.call("PATCH", f"configmaps/gridtui-{batch.id}", {"data": stop_files})

    async def list_pods(self, batch: JobBatch, positions: Sequence[int]) -> dict[int, PodState]:
        """Ask the server for the pods at these positions. Of two at one position, prefer one that is not deleted."""
        items, _ = await self._api.list_all("pods", labelSelector=_select_pods(batch, positions))
        pods = [parse_pod(item) for item in items]
        # Only a pod that is being deleted has a deadline.
        deleted_pods = {pod.position: pod for pod in pods if pod.deadline}
        other_pods = {pod.position: pod for pod in pods if not pod.deadline}
        return deleted_pods | other_pods

    async def delete_pods(self, batch: JobBatch, positions: Sequence[int]) -> None:
        """Kill and delete the pods at these positions."""
        if not positions:
            return
        options = {"gracePeriodSeconds": 1}  # with 0, the server would not wait for the node
        await self._api.call("DELETE", "pods", options, labelSelector=_select_pods(batch, positions))

    async def delete_forgotten(self) -> None:
        """Delete the Jobs whose attempts are all forgotten."""
        empty_batches = [batch for batch in self.batches.values() if not batch.keys]
        for batch in empty_batches:
            async with self._submission_locks[batch.number]:
                if batch.id in self.batches:  # another call may have deleted it meanwhile
                    await self._delete(batch)

    async def _delete(self, batch: JobBatch) -> None:
        """Delete a batch's Job and its dependants."""
        await self.refresh()
        # The last batch of a submission takes all its dependants along, even those that interrupted requests left.
        is_last = [other.id for other in self._list_batches(batch.number)] == [batch.id]
        await self._delete_dependants(batch.number, batch_id="" if is_last else batch.id)

        options = {"propagationPolicy": "Background", "preconditions": {"uid": batch.uid}}
        async with self._lock:
            with tolerate(HTTPStatus.NOT_FOUND, HTTPStatus.CONFLICT):  # it is gone, or another Job has its name now
                await self._api.call("DELETE", f"jobs/{batch.name}", options)
            self.batches.pop(batch.id, None)
            if not self.batches:
                # The queue may now move to another context or namespace; see `_require_same_target`.
                await asyncio.to_thread(self.local.remove, "target")

    async def _delete_dependants(self, number: int, batch_id: str) -> None:
        """Delete the dependants and the stored inputs of one batch, or of the whole submission if `batch_id` is ""."""
        if batch_id:
            selector = f"{BATCH}={batch_id}"
            inputs_pattern = f"{number}-{batch_id}.inputs"
        else:
            selector = self._build_selector(number)
            inputs_pattern = f"{number}-*.inputs"
        for resource in ("configmaps", "networkpolicies"):
            with tolerate(HTTPStatus.FORBIDDEN):  # the rights for policies are optional; see `PERMISSIONS`
                await self._api.call("DELETE", resource, labelSelector=selector)
        await asyncio.to_thread(self.local.remove, inputs_pattern)


def _select_pods(batch: JobBatch, positions: Sequence[int]) -> str:
    """Return the label selector for the pods at these positions of a batch."""
    indices = ",".join(str(position) for position in positions)
    return f"{BATCH}={batch.id},{INDEX} in ({indices})"
