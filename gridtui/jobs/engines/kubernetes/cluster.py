"""Follow the pods of a queue with one list and one watch, and the names of the cluster's nodes.

A *batch* is an indexed Job. It has a pod for each attempt (one run of a gridtui job), and a *position* is that pod's
index in the Job. A pod's *place* is the id of its batch and its position. A pod has a `deadline` while it is being
deleted, and is `gone` afterwards. A *resource version* is a point in the server's history of changes.

In a request, `pods` means those of our namespace. With a leading slash, as in `/pods`, it means the whole cluster.
"""

from __future__ import annotations

import asyncio
import re
import time
from collections.abc import Callable, Collection, Sequence
from dataclasses import replace
from http import HTTPStatus

from ....errors import ConnectError, EngineError, UsageError
from ....model import clean
from ...model import EngineNode, StartRequest
from ..login import NodeNames
from ..protocol import NodeSource
from .api import ApiClient, Json, tolerate
from .manifests import HOSTNAME, QUEUE
from .reports import JobBatch, PodState, build_nodes, parse_pod

MIN_BACKOFF = 0.5
MAX_BACKOFF = 30.0
"""The limits of the seconds before a watch that has failed is started again."""
NAMES_LIFETIME = 300.0
"""Seconds before the names of the nodes are read again."""
_ACTIVE = "status.phase!=Succeeded,status.phase!=Failed"
"""A field selector for the pods that reserve resources."""
_LABEL_VALUE = re.compile(r"[a-z0-9]([a-z0-9.-]{0,61}[a-z0-9])?")
"""A host name that is valid as the value of a label."""
_NODE_NAME = re.compile(r"[a-z0-9][a-z0-9.-]*")


class PodWatch:
    """Keeps the last known state of each pod of a queue, and calls `on_change` for each new state.

    A deleted pod stays, as `gone`, until its attempt is removed. Only its last state says why it was deleted.
    """

    def __init__(self, api: ApiClient, queue: str, on_change: Callable[[PodState], None]) -> None:
        self._api = api
        self._selector = f"{QUEUE}={queue}"
        self._on_change = on_change
        self.pods: dict[tuple[str, int], PodState] = {}
        """The pods by the id of their batch and their position."""
        self._task: asyncio.Task[None] | None = None
        self._is_current = False
        """Whether `pods` has missed no change."""
        self._lock = asyncio.Lock()

    async def synchronize(self, batches: Collection[JobBatch]) -> None:
        """Make sure that the watch runs, and drop the deleted pods that these batches no longer need."""
        async with self._lock:
            needed_places = set()
            finished_places = set()
            for batch in batches:
                for position in batch.keys:  # the positions whose attempts have not been removed
                    needed_places.add((batch.id, position))
                    if position in batch.finished:
                        finished_places.add((batch.id, position))
            self.pods = {place: pod for place, pod in self.pods.items() if place in needed_places or not pod.gone}

            # A finished position without a pod would count as lost. List the pods again, in case the watch lags.
            lacks_finished_pod = any(place not in self.pods for place in finished_places)
            if not self._is_current or lacks_finished_pod:
                await self.close()
                version = await self._load()
                self._task = asyncio.create_task(self._follow(version))

    async def close(self) -> None:
        """Stop the watch."""
        self._is_current = False
        while self._task and not self._task.done():  # the HTTP client can swallow a cancellation while it connects
            self._task.cancel()
            await asyncio.wait([self._task], timeout=1)

    async def _load(self) -> str:
        """List and store all pods. Return the resource version from which a watch can continue."""
        items, version = await self._api.list_all("pods", labelSelector=self._selector)
        listed_pods = {pod.uid: pod for pod in map(parse_pod, items)}
        deleted_pods = [pod for pod in self.pods.values() if pod.uid not in listed_pods]
        for pod in deleted_pods:
            self._store(replace(pod, gone=True))
        for pod in listed_pods.values():
            self._store(pod)
        self._is_current = True
        return version

    def _store(self, pod: PodState) -> None:
        """Store a pod's state and call `on_change`, unless that state is already known.

        If a different pod has the same place, that one stays, unless it is deleted or being deleted.
        """
        old = self.pods.get((pod.batch, pod.position))
        if old == pod:
            return
        if old is not None and old.uid != pod.uid:
            is_old_deleted = old.gone or old.deadline
            if not is_old_deleted:
                return
        self.pods[pod.batch, pod.position] = pod
        self._on_change(pod)

    async def _follow(self, version: str) -> None:
        """Store the changes after this resource version, forever. After an error, wait and list all pods again."""
        delay = MIN_BACKOFF
        while True:
            try:
                if not version:
                    version = await self._load()
                async for kind, item in self._api.watch("pods", version, labelSelector=self._selector):
                    self._store(parse_pod(item, gone=kind == "DELETED"))
                    delay = MIN_BACKOFF
            except ConnectError, EngineError:
                pass  # if the error lasts, the next `synchronize` gets it too, and raises it
            finally:
                self._is_current = False
                version = ""  # so that the next pass lists the pods first
            await asyncio.sleep(delay)
            delay = min(2 * delay, MAX_BACKOFF)


class ClusterNodes:
    """The cluster's nodes, as far as the login may see them."""

    def __init__(self, api: ApiClient, source: NodeSource) -> None:
        self._api = api
        self._source = source
        self.names = NodeNames({}, {})
        """Translates between the names of nodes in the inventory and in the cluster (the "scheduler")."""
        self._hostnames: dict[str, str] = {}
        """The host name label of each node; empty without the right to list nodes."""
        self._valid_until = 0.0

    async def _load(self) -> list[Json]:
        """Return the cluster's nodes, and learn their names. Without the right to list nodes, there are none."""
        nodes: list[Json] = []
        with tolerate(HTTPStatus.FORBIDDEN):
            nodes, _ = await self._api.list_all("/nodes")

        addresses = {}
        self._hostnames = {}
        for node in nodes:
            name = node["metadata"]["name"]
            addresses[name] = [entry["address"] for entry in node.get("status", {}).get("addresses", ())]
            self._hostnames[name] = node["metadata"].get("labels", {}).get(HOSTNAME, name)
        self.names = NodeNames(self._source.nodes, addresses)
        self._valid_until = time.monotonic() + NAMES_LIFETIME
        return nodes

    async def refresh(self) -> None:
        """Read the names of the nodes again, if they are old."""
        if time.monotonic() >= self._valid_until:
            await self._load()

    async def list_all(self) -> Sequence[EngineNode]:
        """Return the cluster's nodes, with their state and resources.

        If the login may not list nodes, it gets only the names of those that run pods of its namespace. If it may not
        list the pods of all namespaces, the free resources are unknown.
        """
        nodes = await self._load()
        if not nodes:
            own_pods, _ = await self._api.list_all("pods", fieldSelector=_ACTIVE)
            names = {clean(pod["spec"].get("nodeName", "")) for pod in own_pods}
            names.discard("")
            return [EngineNode(engine="kubernetes", name=name, state="unknown") for name in sorted(names)]

        cluster_pods = None
        with tolerate(HTTPStatus.FORBIDDEN):
            cluster_pods, _ = await self._api.list_all("/pods", fieldSelector=_ACTIVE)
        engine_nodes = await asyncio.to_thread(build_nodes, nodes, cluster_pods)
        return [replace(node, name=self.names.to_inventory(node.name)) for node in engine_nodes]

    async def translate(self, request: StartRequest) -> StartRequest:
        """Return the request with the cluster's host name labels for its allowed and excluded nodes.

        The request has the inventory's names, and no allowed nodes means that all are. Raises UsageError if it allows
        only nodes that are not in the cluster.
        """
        if request.allowed and not self._to_labels(request.allowed):
            await self._load()  # the nodes may be new
        elif request.allowed or request.excluded:
            await self.refresh()

        allowed = self._to_labels(request.allowed)
        if request.allowed and not allowed:
            raise UsageError("no selected node belongs to the Kubernetes cluster", hint="see `gridtui job nodes`")
        return replace(request, allowed=allowed, excluded=self._to_labels(request.excluded))

    def _to_labels(self, names: Sequence[str]) -> tuple[str, ...]:
        """Return the host name labels of those inventory nodes that are in the cluster."""
        if not self._hostnames:
            # We may not list the nodes, so assume that each name is a label, if it can be one.
            return tuple(name for name in names if _LABEL_VALUE.fullmatch(name))
        labels = [self._hostnames.get(self.names.to_scheduler(name)) for name in names]
        return tuple(label for label in labels if label)

    async def cordon(self, node: str, closed: bool, reason: str) -> None:
        """Close a node for new pods, or open it. The reason is stored in an annotation of the node."""
        await self.refresh()
        name = self.names.to_scheduler(node)
        if not _NODE_NAME.fullmatch(name):
            raise EngineError(f"unknown Kubernetes node {node!r}")
        stored_reason = clean(reason, 300) if closed else None  # None removes the annotation
        patch = {"metadata": {"annotations": {"gridtui/drained": stored_reason}}, "spec": {"unschedulable": closed}}
        await self._api.call("PATCH", f"/nodes/{name}", patch)
