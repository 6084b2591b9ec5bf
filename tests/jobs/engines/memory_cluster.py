"""A self-placing test engine. `MemoryCluster` is its scheduler, and outlives each `MemoryClusterEngine`."""

from __future__ import annotations

import asyncio
import time
from dataclasses import dataclass, replace

from gridtui.errors import EngineError, UsageError
from gridtui.jobs.model import AttemptReport, Cause, EngineNode, Phase, StartRequest

from .memory import MemoryEngine, World


@dataclass
class ClusterJob:
    request: StartRequest
    id: str
    node: str = ""
    held: str = ""
    cause: Cause | None = None
    started: float = 0.0


class MemoryCluster:
    """Starts each job on its first open node. Jobs of the partition `full` wait forever."""

    def __init__(self, folder, names):
        self.world = World(folder, names)
        self.nodes = MemoryEngine(self.world)
        self.closed = dict.fromkeys(names, "")
        self.jobs = {}
        self.down = self.paused = False
        self.operator = True
        """Whether the login may suspend jobs and drain nodes."""
        self.starts = []
        self.validated = []
        self.polled = []
        self.freezes = []
        self._open = True
        self._task = asyncio.create_task(self._schedule())

    async def _schedule(self):
        while self._open:
            await asyncio.sleep(0.02)
            for key, job in list(self.jobs.items()):
                request = job.request
                if job.node and request.spec.needs.wall and time.monotonic() - job.started > request.spec.needs.wall:
                    job.cause = Cause.WALL
                    await self.nodes.terminate(job.node, [key], grace=0)
                if (
                    self.paused
                    or job.node
                    or job.held
                    or job.cause
                    or request.spec.engine_options.get("partition") == "full"
                ):
                    continue
                for name in request.allowed or self.closed:
                    if self.closed.get(name) == "" and name not in request.excluded:
                        await self.world.start(self.world.machines[name], request)
                        job.node = name
                        job.started = time.monotonic()
                        break

    async def requeue(self, key):
        """Fail the job's node."""
        job = self.jobs[key]
        node = job.node
        job.node = ""
        self.closed[node] = "down"
        await self.nodes.remove(node, [key])

    def report(self, key):
        """Like most schedulers, it does not know the size of a log."""
        if (job := self.jobs.get(key)) is None:
            return AttemptReport(key, Phase.UNKNOWN)
        if job.node:
            machine = self.world.machines[job.node]
            report = self.world.report(machine, machine.spool[key])
            cause = report.cause and (job.cause or report.cause)
            return replace(report, cause=cause, output=0, tail=b"", no_output=False, engine_id=job.id)
        if job.cause:
            return AttemptReport(key, Phase.ENDED, cause=job.cause, engine_id=job.id)
        return AttemptReport(
            key, Phase.HELD if job.held else Phase.WAITING, why=f"PENDING {job.held or 'Resources'}", engine_id=job.id
        )

    async def close(self):
        self._open = False
        await self._task
        await self.world.close()


class MemoryClusterEngine:
    name = "batch"
    self_placing = True
    can_hold = True

    def __init__(self, cluster):
        self.cluster = cluster

    def last_error(self, node):
        return "connection refused" if self.cluster.down else ""

    def _connect(self):
        if self.cluster.down:
            raise EngineError(self.last_error(""))
        return self.cluster

    def _find(self, keys):
        return [(key, self.cluster.jobs[key]) for key in keys if key in self.cluster.jobs and not self.cluster.down]

    def capabilities(self, node):
        return None

    async def inputs(self, spec):
        return {}

    async def validate(self, request):
        self._connect().validated.append(request)
        if request.spec.engine_options.keys() - {"partition"}:
            raise UsageError("unknown option")

    async def start(self, requests):
        cluster = self.cluster
        reports = []
        cluster.starts.append(requests)
        for at, request in enumerate(() if cluster.down else requests):
            if request.spec.engine_options.keys() - {"partition"}:
                reports.append(AttemptReport(request.key, Phase.ENDED, cause=Cause.INVALID, why="unknown option"))
            else:
                cluster.jobs.setdefault(request.key, ClusterJob(request, f"{len(cluster.starts)}_{at}"))
                reports.append(cluster.report(request.key))
        return reports

    async def poll(self, node, keys):
        self.cluster.polled.append(node)
        return (
            []
            if self.cluster.down
            else [self.cluster.report(key) for key in dict.fromkeys([*self.cluster.jobs, *keys])]
        )

    async def changes(self):
        seen = {}
        while True:
            await asyncio.sleep(0.05)
            for key, _ in self._find(self.cluster.jobs):
                if (report := self.cluster.report(key)) != seen.get(key):
                    seen[key] = report
                    yield report

    async def terminate(self, node, keys, *, grace):
        for key, job in self._find(keys):
            if job.node:
                await self.cluster.nodes.terminate(job.node, [key], grace=grace)
            else:
                job.cause = Cause.CANCELLED

    async def freeze(self, node, keys, frozen):
        self.cluster.freezes.append(frozen)
        for key, job in self._find(keys):
            if not self.cluster.operator and (job.node or job.held == "JobHeldAdmin"):
                raise EngineError("permission denied")
            if job.node:
                await self.cluster.nodes.freeze(job.node, [key], frozen)
            else:
                job.held = "JobHeldUser" if frozen else ""

    async def read(self, node, key, offset, limit):
        return await self._connect().nodes.read(node, key, offset, limit) if node else b""

    async def fetch(self, node, key, patterns, into, log, limit):
        return await self._connect().nodes.fetch(node, key, patterns, into, log, limit)

    async def files(self, node, key):
        return await self._connect().nodes.files(node, key)

    async def keep(self, node, keys):
        for key, job in self._find(keys):
            del self.cluster.jobs[key]
            await self.cluster.nodes.keep(job.node, [key])

    async def remove(self, node, keys):
        await asyncio.sleep(0.05)  # longer than a dispatcher's last round
        for key, _ in self._find(keys):
            del self.cluster.jobs[key]
        for name in () if self.cluster.down else self.cluster.closed:
            await self.cluster.nodes.remove(name, keys)

    async def list_nodes(self):
        return [EngineNode(self.name, name, "idle", closed, 2, 2) for name, closed in self._connect().closed.items()]

    async def drain(self, node, drained, reason):
        if not self._connect().operator:
            raise EngineError("permission denied")
        self.cluster.closed[node] = f"drained: {reason}" if drained else ""

    async def close(self):
        pass
