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
from ..view import JobView
from .cluster.constraints import NodeConstraints, is_checked, is_live
from .context import AttemptTracker
from .engine_set import EngineSet
from .place import PlaceStep
from .routing import EngineRouter, accepts_engine, engines_in_use, find_candidates

NODE_TIMEOUT = 15.0
"""Seconds that `offers` and `explain` wait for nodes."""


class NodeSurvey:
    """Implements the methods of `Jobs` with the same names."""

    def __init__(self, fleet: JobView, queue: Queue, engines: EngineSet, reserved: Mapping[int, str]) -> None:
        """`reserved` has the node that this process's dispatcher reserves for each large submission."""
        self._fleet = fleet
        self._queue = queue
        self._engines = engines
        self._reserved = reserved

    async def offers(self, contact: bool) -> list[placement.NodeOffer]:
        node_offers: dict[str, placement.NodeOffer] = {}
        for engine in map(self._engines.get_or_unavailable, engines_in_use(self._fleet, self._queue)):
            if not engine.self_placing:
                async with self._fleet.monitoring():
                    self._fleet.sample_for([""] if contact else [])
                    for offer in await self._read_offers(
                        engine, self._build_scheduler(engine), self._fleet.nodes if contact else ()
                    ):
                        node_offers.setdefault(offer.node, replace(offer, engine=engine.name))
        return [node_offers[name] for name in self._fleet.nodes if name in node_offers]

    async def explain(self, id: JobId) -> Sequence[placement.NodeExplanation]:
        job = self._queue.job(id)
        spec = self._queue.spec(id.number)
        active = {
            placed.attempt.key.id
            for placed in self._queue.placed()
            if placed.attempt.key.id.number == id.number and not placed.is_in_backlog
        }
        submission = ReadyJobs(
            id.number, job.user, job.priority, spec, job.submitted, (job.id.index,), len(active - {job.id})
        )
        ready = next(
            (
                submission
                for submission in self._queue.dispatch.ready_jobs(time.time())
                if submission.number == id.number
            ),
            None,
        )
        if ready:
            submission = replace(submission, avoid=ready.avoid, voters=ready.voters)
        if job.id in active:
            return await self._explain(submission, job.engine, job.node)
        return await self._explain(submission, EngineRouter(self._fleet).engine_for(spec))

    async def preview(self, spec: Spec) -> Sequence[placement.NodeExplanation]:
        submission = ReadyJobs(0, "", spec.priority, spec, time.time(), (None,))
        return await self._explain(submission, EngineRouter(self._fleet).engine_for(spec))

    async def _explain(
        self, submission: ReadyJobs, name: str, current: str = ""
    ) -> Sequence[placement.NodeExplanation]:
        engine = self._engines.get(name)
        place_step = self._build_scheduler(engine, JobId(submission.number, submission.ready[0]))
        limit = placement.limit_obstacle(submission, place_step.licences())
        async with self._fleet.monitoring():
            self._fleet.sample_for([submission.spec.where])
            if engine.self_placing:
                nodes = await list_nodes(engine)
                if is_live(submission.spec.where):
                    await self._check_nodes(engine, find_candidates(self._fleet, submission.spec.where))
                return NodeConstraints(engine.name, self._fleet, self._queue).explain(
                    submission.spec, nodes, current, limit
                )
            offers = await self._read_offers(engine, place_step, find_candidates(self._fleet, submission.spec.where))
            if limit:
                return [placement.NodeExplanation(offer.node, "no", 0.0, limit) for offer in offers]
            inputs = await engine.inputs(submission.spec) if submission.number and submission.spec.inputs else {}
            kept = {
                node: placement.NodeReservation(number, self._queue.spec(number).needs)
                for number, node in self._reserved.items()
            }
            return placement.explain(
                submission,
                offers,
                place_step.match(),
                time.time(),
                submission.ready[0],
                inputs,
                kept,
                self._is_dispatching(engine),
                is_read_only=self._fleet.settings.guard.read_only,
            )

    def _is_dispatching(self, engine: GuardedEngine) -> bool:
        """Only the dispatcher knows which inputs are cached."""
        return engine.name not in self._engines.loaded

    def _build_scheduler(self, engine: GuardedEngine, exclude: JobId | None = None) -> PlaceStep:
        """The resources of job `exclude` count as free."""
        tracker = AttemptTracker()
        tracker.restore(self._queue, [placed for placed in self._queue.placed() if placed.attempt.ended is None], 0.0)
        for attempt in tracker:
            if attempt.handed_over:
                tracker.remove(attempt.key)
            elif attempt.key.id == exclude:
                tracker.mark_ended(attempt)  # its load is still attributed to this queue
        return PlaceStep(engine, self._fleet, tracker, self._fleet.settings.jobs.licences)

    async def _read_offers(
        self, engine: GuardedEngine, place_step: PlaceStep, names: Iterable[str]
    ) -> list[placement.NodeOffer]:
        """Return the offers of all nodes, after contacting those in `names`."""
        engine.surveys += 1
        try:
            await self._check_nodes(engine, [name for name in names if engine.capabilities(name) is None])
        finally:
            engine.surveys -= 1
        return place_step.offers(self._fleet.nodes, self._queue.node_restrictions(), time.time())

    async def _check_nodes(self, engine: GuardedEngine, names: Iterable[str]) -> None:
        """Wait for the first samples, and for the capabilities of nodes that gridtui places on.

        Read-only mode gets no capabilities, because the runner writes on its node.
        """
        asks_runners = not (engine.self_placing or self._fleet.settings.guard.read_only)

        async def one(name: str) -> None:
            while not is_checked(status := self._fleet.status(name)):  # noqa: ASYNC110 - there is no event for one node
                await asyncio.sleep(0.05)
            if asks_runners and status.reach.up:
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
