"""Follow the pods of a queue with one list and one watch, and the names of the cluster's nodes."""

from __future__ import annotations

import asyncio
import contextlib
import re
import time
from collections.abc import Callable, Collection, Sequence
from dataclasses import replace

from ....errors import ConnectError, EngineError, UsageError
from ....model import clean
from ...model import EngineNode, StartRequest
from ..login import NodeNames
from ..protocol import NodeSource
from .api import ApiClient, Json, tolerate
from .manifests import HOSTNAME, QUEUE
from .reports import JobBatch, PodState, build_nodes, parse_pod

MAX_BACKOFF = 30.0
NAMES_LIFETIME = 300.0
_ACTIVE = "status.phase!=Succeeded,status.phase!=Failed"


class PodWatch:
    """The last known state of each pod. Deleted pods stay until their attempt is forgotten, because only they know the reason."""

    def __init__(self, api: ApiClient, queue: str, on_change: Callable[[PodState], None]) -> None:
        self._api = api
        self._selector = f"{QUEUE}={queue}"
        self._on_change = on_change
        self.pods: dict[tuple[str, int], PodState] = {}
        """By batch and position."""
        self._task: asyncio.Task[None] | None = None
        self._current = False
        self._lock = asyncio.Lock()

    async def synchronize(self, batches: Collection[JobBatch]) -> None:
        """Make sure that the watch runs, and that a missing pod of a finished position is really gone."""
        async with self._lock:
            wanted = {(batch.id, at): at in batch.finished for batch in batches for at in batch.keys}
            self.pods = {place: pod for place, pod in self.pods.items() if place in wanted or not pod.gone}
            if not self._current or any(finished and place not in self.pods for place, finished in wanted.items()):
                await self.close()
                self._task = asyncio.create_task(self._follow(await self._load()))

    async def close(self) -> None:
        self._current = False
        while self._task and not self._task.done():  # the HTTP client can swallow a cancellation while it connects
            self._task.cancel()
            await asyncio.wait([self._task], timeout=1)

    async def _load(self) -> str:
        items, version = await self._api.list_all("pods", labelSelector=self._selector)
        states = {pod.uid: pod for pod in map(parse_pod, items)}
        for pod in [
            *(replace(old, gone=True) for old in self.pods.values() if old.uid not in states),
            *states.values(),
        ]:
            self._store(pod)
        self._current = True
        return version

    def _store(self, pod: PodState) -> None:
        old = self.pods.get((pod.batch, pod.position))
        if old != pod and (old is None or old.uid == pod.uid or old.gone or old.deadline):
            self.pods[pod.batch, pod.position] = pod
            self._on_change(pod)

    async def _follow(self, version: str) -> None:
        delay = 0.5
        while True:
            try:
                with contextlib.suppress(ConnectError, EngineError):  # the next poll reports it
                    version = version or await self._load()
                    async for kind, item in self._api.watch("pods", version, labelSelector=self._selector):
                        self._store(parse_pod(item, gone=kind == "DELETED"))
                        delay = 0.5
            finally:
                self._current = False
                version = ""
            await asyncio.sleep(delay)
            delay = min(2 * delay, MAX_BACKOFF)


class ClusterNodes:
    """The cluster's nodes, as far as the login may see them."""

    def __init__(self, api: ApiClient, source: NodeSource) -> None:
        self._api = api
        self._source = source
        self.names = NodeNames({}, {})
        self._hostnames: dict[str, str] = {}
        """The host name label of each node; empty without the right to list nodes."""
        self._valid_until = 0.0

    async def _load(self) -> list[Json]:
        nodes: list[Json] = []
        with tolerate(403):
            nodes, _ = await self._api.list_all("/nodes")
        addresses = {}
        self._hostnames = {}
        for node in nodes:
            name = node["metadata"]["name"]
            addresses[name] = [entry["address"] for entry in node.get("status", {}).get("addresses", ())]
            self._hostnames[name] = node["metadata"].get("labels", {}).get(HOSTNAME, name)
        self.names, self._valid_until = NodeNames(self._source.nodes, addresses), time.monotonic() + NAMES_LIFETIME
        return nodes

    async def refresh(self) -> None:
        if time.monotonic() >= self._valid_until:
            await self._load()

    async def list_all(self) -> Sequence[EngineNode]:
        """With rights in the namespace only, return the nodes that run its pods."""
        nodes = await self._load()
        if not nodes:
            own, _ = await self._api.list_all("pods", fieldSelector=_ACTIVE)
            names = {clean(pod["spec"].get("nodeName", "")) for pod in own} - {""}
            return [EngineNode("kubernetes", name, "unknown") for name in sorted(names)]
        pods = None
        with tolerate(403):
            pods, _ = await self._api.list_all("/pods", fieldSelector=_ACTIVE)
        engine_nodes = await asyncio.to_thread(build_nodes, nodes, pods)
        return [replace(node, name=self.names.to_inventory(node.name)) for node in engine_nodes]

    async def translate(self, request: StartRequest) -> StartRequest:
        """Replace the request's inventory names with host name labels. Raises UsageError."""

        def convert(names: Sequence[str]) -> tuple[str, ...]:
            if self._hostnames:
                return tuple(filter(None, (self._hostnames.get(self.names.to_scheduler(name)) for name in names)))
            return tuple(name for name in names if re.fullmatch(r"[a-z0-9]([a-z0-9.-]{0,61}[a-z0-9])?", name))

        if request.allowed or request.excluded:
            await (self.refresh() if convert(request.allowed) or not request.allowed else self._load())
        if request.allowed and not convert(request.allowed):
            raise UsageError("no selected node belongs to the Kubernetes cluster", hint="see `gridtui job nodes`")
        return replace(request, allowed=convert(request.allowed), excluded=convert(request.excluded))

    async def cordon(self, node: str, closed: bool, reason: str) -> None:
        await self.refresh()
        if not re.fullmatch(r"[a-z0-9][a-z0-9.-]*", name := self.names.to_scheduler(node)):
            raise EngineError(f"unknown Kubernetes node {node!r}")
        notes = {"gridtui/drained": clean(reason, 300) if closed else None}
        patch = {"metadata": {"annotations": notes}, "spec": {"unschedulable": closed}}
        await self._api.call("PATCH", f"/nodes/{name}", patch)
