"""Ask nodes and schedulers what they have free, and explain where a job can run. Works with and without a dispatcher."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import replace

from ...errors import EngineError, SshError
from .. import placement
from ..engines.guarded import GuardedEngine
from ..model import EngineNode, JobId, ReadyJobs, Spec
from ..queue import Queue
from .cluster.constraints import NodeConstraints, is_checked, is_live
from .context import AttemptTracker, MonitoredFleet
from .engine_set import EngineSet
from .place import Scheduler
from .routing import EngineRouter, accepts_engine, engines_in_use, find_candidates

NODE_TIMEOUT = 15.0
"""Seconds that `offers` and `explain` wait for nodes."""


class NodeSurvey:
    """Implements the methods of `Jobs` with the same names."""

    def __init__(self, fleet: MonitoredFleet, queue: Queue, engines: EngineSet, reserved: Mapping[int, str]) -> None:
        """`reserved` has the node that this process's dispatcher reserves for each large submission."""
        self._fleet, self._queue, self._engines, self._reserved = fleet, queue, engines, reserved

    async def offers(self, contact: bool) -> list[placement.NodeOffer]:
        found: dict[str, placement.NodeOffer] = {}
        for engine in map(self._engines.get_or_unavailable, engines_in_use(self._fleet, self._queue)):
            if engine.places:
                async with self._fleet.monitoring():
                    for offer in await self._read_offers(
                        engine, self._build_scheduler(engine), self._fleet.nodes if contact else ()
                    ):
                        found.setdefault(offer.node, replace(offer, engine=engine.name))
        return [found[name] for name in self._fleet.nodes if name in found]

    async def explain(self, id: JobId) -> Sequence[placement.NodeExplanation]:
        job, spec = self._queue.job(id), self._queue.spec(id.number)
        active = {one.attempt.key.id for one in self._queue.placed() if one.attempt.key.id.number == id.number}
        lot = ReadyJobs(id.number, job.user, job.priority, spec, job.submitted, (job.id.index,), len(active - {job.id}))
        if ready := next((one for one in self._queue.ready_jobs(time.time()) if one.number == id.number), None):
            lot = replace(lot, avoid=ready.avoid, voters=ready.voters)
        if job.id in active:
            return await self._explain(lot, job.engine, job.node)
        return await self._explain(lot, EngineRouter(self._fleet).engine_for(spec))

    async def preview(self, spec: Spec) -> Sequence[placement.NodeExplanation]:
        lot = ReadyJobs(0, "", spec.priority, spec, time.time(), (None,))
        return await self._explain(lot, EngineRouter(self._fleet).engine_for(spec))

    async def _explain(self, lot: ReadyJobs, name: str, current: str = "") -> Sequence[placement.NodeExplanation]:
        engine = self._engines.get(name)
        scheduler = self._build_scheduler(engine, JobId(lot.number, lot.ready[0]))
        limit = placement.limit_obstacle(lot, scheduler.licences())
        async with self._fleet.monitoring():
            if not engine.places:
                nodes = await list_nodes(engine)
                if is_live(lot.spec.where):
                    await self._check_nodes(engine, find_candidates(self._fleet, lot.spec.where))
                return NodeConstraints(engine.name, self._fleet, self._queue).explain(lot.spec, nodes, current, limit)
            offers = await self._read_offers(engine, scheduler, find_candidates(self._fleet, lot.spec.where))
            if limit:
                return [placement.NodeExplanation(offer.node, "no", 0.0, limit) for offer in offers]
            # Only the dispatcher knows which inputs are cached.
            inputs = (
                await engine.inputs(lot.spec) if lot.number and lot.spec.inputs and self._is_dispatching(engine) else {}
            )
            kept = {
                node: placement.NodeReservation(number, self._queue.spec(number).needs)
                for number, node in self._reserved.items()
            }
            return placement.explain(lot, offers, scheduler.match(), time.time(), lot.ready[0], inputs, kept)

    def _is_dispatching(self, engine: GuardedEngine) -> bool:
        return engine.name not in self._engines.loaded

    def _build_scheduler(self, engine: GuardedEngine, exclude: JobId | None = None) -> Scheduler:
        """The resources of job `exclude` count as free."""
        tracker = AttemptTracker()
        tracker.restore(self._queue, [one for one in self._queue.placed() if one.attempt.ended is None], 0.0)
        for attempt in tracker:
            if attempt.order.key.id == exclude:
                tracker.mark_ended(attempt)  # its load is still attributed to this queue
        return Scheduler(engine, self._fleet, tracker, self._fleet.settings.jobs.licences)

    async def _read_offers(
        self, engine: GuardedEngine, scheduler: Scheduler, names: Iterable[str]
    ) -> list[placement.NodeOffer]:
        """Return the offers of all nodes, after contacting those in `names`."""
        engine.surveys += 1
        try:
            await self._check_nodes(engine, [name for name in names if engine.ground(name) is None])
        finally:
            engine.surveys -= 1
        return scheduler.offers(self._fleet.nodes, self._queue.node_restrictions(), time.time())

    async def _check_nodes(self, engine: GuardedEngine, names: Iterable[str]) -> None:
        """Wait for the first samples, and for the capabilities of nodes that gridtui places on."""

        async def one(name: str) -> None:
            while not is_checked(status := self._fleet.status(name)):  # noqa: ASYNC110 - there is no event for one node
                await asyncio.sleep(0.05)
            if engine.places and status.reach.up:
                await engine.poll(name, ())

        tasks = [
            asyncio.create_task(one(name)) for name in names if accepts_engine(self._fleet.nodes[name], engine.name)
        ]
        try:
            if tasks:
                await asyncio.wait(tasks, timeout=NODE_TIMEOUT)
        finally:
            for task in tasks:
                task.cancel()
            await asyncio.gather(*tasks, return_exceptions=True)


async def list_all_nodes(
    engines: EngineSet, names: Iterable[str], on_warning: Callable[[str], None]
) -> list[EngineNode]:
    """Implement `Jobs.engine_nodes`."""

    async def ask(name: str) -> Sequence[EngineNode]:
        try:
            return await list_nodes(engines.get_or_unavailable(name))
        except EngineError as error:
            on_warning(str(error))
            return ()

    return [node for nodes in await asyncio.gather(*map(ask, names)) for node in nodes]


async def list_nodes(engine: GuardedEngine) -> Sequence[EngineNode]:
    """Return the nodes of a self-placing engine. Raises EngineError."""
    try:
        return await asyncio.wait_for(engine.list_nodes(), NODE_TIMEOUT) or ()
    except (SshError, EngineError, TimeoutError) as error:
        raise EngineError(f"cannot list the nodes of {engine.name}: {str(error) or 'timed out'}") from error
