"""Ask nodes and schedulers what they have free, and explain where a job can run.

This works with and without a dispatcher. An *offer* says what a node has free. A *self-placing* engine is a scheduler,
such as Slurm, that chooses the nodes itself.

The *runner* is the program that runs jobs on a node. A node's *capabilities*, such as its sandboxes, are None until the
engine has polled its runner.
"""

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
    """Answers questions about free resources. It implements the methods of `Jobs` with the same names."""

    def __init__(self, fleet: JobView, queue: Queue, engines: EngineSet, reserved: Mapping[int, str]) -> None:
        """`reserved` has the node that this process's dispatcher reserves for each large submission."""
        self._fleet = fleet
        self._queue = queue
        self._engines = engines
        self._reserved = reserved

    async def offers(self, contact: bool) -> list[placement.NodeOffer]:
        """Return the offers of the nodes on which gridtui places jobs. With `contact`, the nodes are asked first."""
        offers_by_node: dict[str, placement.NodeOffer] = {}
        for engine_name in engines_in_use(self._fleet, self._queue):
            engine = self._engines.get_or_unavailable(engine_name)
            if engine.self_placing:
                continue
            async with self._fleet.monitoring():
                self._fleet.sample_for([""] if contact else [])  # the empty selection stands for all nodes
                place_step = self._build_place_step(engine)
                to_contact = self._fleet.nodes if contact else ()
                for offer in await self._read_offers(engine, place_step, to_contact):
                    offers_by_node.setdefault(offer.node, replace(offer, engine=engine.name))
        return [offers_by_node[name] for name in self._fleet.nodes if name in offers_by_node]

    async def explain(self, id: JobId) -> Sequence[placement.NodeExplanation]:
        """Explain for each node whether it can run a job of the queue."""
        job = self._queue.job(id)
        spec = self._queue.spec(id.number)
        # Describe the job as the only ready one of its submission. The running ones count towards `--at-once`.
        placed_ids = {placed.attempt.key.id for placed in self._queue.placed() if not placed.is_in_backlog}
        running = {placed_id for placed_id in placed_ids if placed_id.number == id.number}
        others_running = len(running - {job.id})
        submission = ReadyJobs(
            id.number, job.user, job.priority, spec, job.submitted, ready=(job.id.index,), running=others_running
        )
        # Take over where the job has failed before (`avoid`), and whose nodes have already run it for `--verify`.
        for ready in self._queue.dispatch.ready_jobs(time.time()):
            if ready.number == id.number:
                submission = replace(submission, avoid=ready.avoid, voters=ready.voters)
                break

        if job.id in running:
            return await self._explain(submission, job.engine, current_node=job.node)
        return await self._explain(submission, EngineRouter(self._fleet).engine_for(spec))

    async def preview(self, spec: Spec) -> Sequence[placement.NodeExplanation]:
        """Explain for each node whether it could run a job that has not been submitted."""
        submission = ReadyJobs(
            number=0, user="", priority=spec.priority, spec=spec, submitted=time.time(), ready=(None,)
        )
        return await self._explain(submission, EngineRouter(self._fleet).engine_for(spec))

    async def _explain(
        self, submission: ReadyJobs, engine_name: str, current_node: str = ""
    ) -> Sequence[placement.NodeExplanation]:
        """Explain each node for the one job in `submission`. `current_node` is where it runs, if it does."""
        spec = submission.spec
        index = submission.ready[0]
        engine = self._engines.get(engine_name)
        place_step = self._build_place_step(engine, exclude=JobId(submission.number, index))
        limit = placement.limit_obstacle(submission, place_step.licences())  # `--at-once` or a licence; "" if neither
        async with self._fleet.monitoring():
            self._fleet.sample_for([spec.where])
            if engine.self_placing:
                nodes = await list_nodes(engine)
                if is_live(spec.where):  # the selection uses facts or metrics
                    await self._check_nodes(engine, find_candidates(self._fleet, spec.where))
                constraints = NodeConstraints(engine.name, self._fleet, self._queue)
                return constraints.explain(spec, nodes, current_node, limit)

            offers = await self._read_offers(engine, place_step, find_candidates(self._fleet, spec.where))
            if limit:
                return [placement.NodeExplanation(offer.node, answer="no", score=0.0, reason=limit) for offer in offers]
            is_submitted = submission.number != 0  # `preview` uses the number 0
            inputs = await engine.inputs(spec) if is_submitted and spec.inputs else {}
            reservations = {
                node: placement.NodeReservation(number, self._queue.spec(number).needs)
                for number, node in self._reserved.items()
            }
            return placement.explain(
                submission,
                offers,
                place_step.match(),
                time.time(),
                index,
                inputs,
                kept=reservations,
                knows_caches=self._is_dispatching(engine),  # only the dispatcher knows which inputs are cached
                is_read_only=self._fleet.settings.guard.read_only,
            )

    def _is_dispatching(self, engine: GuardedEngine) -> bool:
        """Whether the engine is borrowed from a dispatcher that runs in this process."""
        return engine.name not in self._engines.loaded  # that has only the engines which this set has created

    def _build_place_step(self, engine: GuardedEngine, exclude: JobId | None = None) -> PlaceStep:
        """Return a `PlaceStep` that knows the running jobs. The resources of the job `exclude` count as free."""
        tracker = AttemptTracker()
        unfinished = [placed for placed in self._queue.placed() if placed.attempt.ended is None]
        tracker.restore(self._queue, unfinished, now=0.0)
        for attempt in tracker:
            if attempt.handed_over:  # it only waits on its node
                tracker.remove(attempt.key)
            elif attempt.key.id == exclude:
                tracker.mark_ended(attempt)  # its load is still attributed to this queue
        return PlaceStep(engine, self._fleet, tracker, self._fleet.settings.jobs.licences)

    async def _read_offers(
        self, engine: GuardedEngine, place_step: PlaceStep, names: Iterable[str]
    ) -> list[placement.NodeOffer]:
        """Return the offers of all nodes, after contacting those in `names`."""
        engine.surveys += 1  # keeps a dispatcher from disconnecting from idle nodes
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

        async def check_node(name: str) -> None:
            status = self._fleet.status(name)
            while not is_checked(status):  # there is no event for one node
                await asyncio.sleep(0.05)
                status = self._fleet.status(name)
            if asks_runners and status.reach.up:
                await engine.poll(name, ())  # only to get the capabilities

        own_nodes = (name for name in names if accepts_engine(self._fleet.nodes[name], engine.name))
        tasks = [asyncio.create_task(check_node(name)) for name in own_nodes]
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
    """Return the nodes of the named engines, for `Jobs.engine_nodes`. An engine that fails only causes a warning."""

    async def ask(name: str) -> Sequence[EngineNode]:
        try:
            return await list_nodes(engines.get_or_unavailable(name))
        except EngineError as error:
            on_warning(str(error))
            return ()

    all_nodes: list[EngineNode] = []
    for nodes in await asyncio.gather(*map(ask, names)):
        all_nodes += nodes
    return all_nodes


async def list_nodes(engine: GuardedEngine) -> Sequence[EngineNode]:
    """Return the nodes of a self-placing engine. Raises EngineError."""
    try:
        return await asyncio.wait_for(engine.list_nodes(), NODE_TIMEOUT) or ()
    except (SshError, EngineError, TimeoutError) as error:
        reason = str(error) or "timed out"
        raise EngineError(f"cannot list the nodes of {engine.name}: {reason}") from error
