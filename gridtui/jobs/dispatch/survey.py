"""Ask nodes and schedulers what they have free, and explain where a job can run.

This works with and without a dispatcher. An *offer* says what a node has free. A *self-placing* engine is a scheduler,
such as Slurm, that chooses the nodes itself.

The *runner* is the program that runs jobs on a node. A node's *capabilities*, such as its sandboxes, are None until the
engine has polled its runner. A node's *backlog* is its own list of jobs that wait there.

`fleet.sample_for(selections)` starts the sampling of the selected nodes. It works only inside `fleet.monitoring()`.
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
from .start import CHECK_PATIENCE

NODE_TIMEOUT = 15.0
"""Seconds that `offers` and `explain` wait for nodes."""
_CHECK_INTERVAL = 0.02
_ALL_NODES = ""
"""The selection that matches every node."""
_NOT_SUBMITTED = 0
"""The submission number of a job that is only previewed."""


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
                self._fleet.sample_for([_ALL_NODES] if contact else [])
                place_step = self._build_place_step(engine)
                to_contact = self._fleet.nodes if contact else ()
                for offer in await self._read_offers(engine, place_step, to_contact):
                    # If several engines offer a node, the offer of the first one is kept.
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

        # Copy two restrictions from the queue. `avoid` has the nodes on which the job has failed. `voters` has the
        # owners whose nodes have already run it for `--verify`.
        for ready in self._queue.dispatch.ready_jobs(time.time()):
            if ready.number == id.number:
                submission = replace(submission, avoid=ready.avoid, voters=ready.voters)
                break

        if job.id in running:
            return await self._explain(submission, job.engine, current_node=job.node)
        return await self._explain(submission, EngineRouter(self._fleet).engine_for(spec))

    async def preview(self, spec: Spec) -> Sequence[placement.NodeExplanation]:
        """Explain for each node whether it could run a job that has not been submitted."""
        submission = _describe_unsubmitted(spec)
        return await self._explain(submission, EngineRouter(self._fleet).engine_for(spec))

    async def find_free_node(self, spec: Spec, candidates: Sequence[str], preferred: Sequence[str]) -> str:
        """Return one of the candidates that could start a new job now, or "". This does not wait for slow nodes.

        As in the dispatcher, the others count only if the `preferred` ones cannot take the job.
        """
        engine = self._engines.get(EngineRouter(self._fleet).engine_for(spec))
        place_step = self._build_place_step(engine)
        submission = _describe_unsubmitted(spec)
        if placement.limit_obstacle(submission, place_step.licences()):
            return ""
        async with self._fleet.monitoring():
            self._fleet.sample_for([spec.where])
            first_choice = [name for name in preferred if name in candidates]
            name = await self._await_free_node(submission, first_choice, engine, place_step)
            return name or await self._await_free_node(submission, candidates, engine, place_step)

    async def _await_free_node(
        self, submission: ReadyJobs, names: Sequence[str], engine: GuardedEngine, place_step: PlaceStep
    ) -> str:
        """Check these nodes, and return the best of those that answer first and can take the job, or ""."""
        deadline = time.monotonic() + CHECK_PATIENCE
        checking = asyncio.create_task(self._check_nodes(engine, names))
        try:
            while True:
                await asyncio.wait([checking], timeout=_CHECK_INTERVAL)
                is_over = checking.done() or time.monotonic() > deadline
                offers = place_step.offers(names, self._queue.node_restrictions(), time.time())
                explanations = await self._explain_offers(submission, offers, engine, place_step)
                if explanations and explanations[0].answer == "chosen":
                    return explanations[0].node
                if is_over:
                    return ""
        finally:
            checking.cancel()
            await asyncio.gather(checking, return_exceptions=True)

    async def _explain(
        self, submission: ReadyJobs, engine_name: str, current_node: str = ""
    ) -> Sequence[placement.NodeExplanation]:
        """Explain each node for the one job in `submission`. `current_node` is where it runs, if it does."""
        spec = submission.spec
        index = submission.ready[0]
        engine = self._engines.get(engine_name)
        place_step = self._build_place_step(engine, exclude=JobId(submission.number, index))
        # If `--at-once` or a licence holds the job back on every node, `limit` says so. Otherwise it is "".
        limit = placement.limit_obstacle(submission, place_step.licences())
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
            return await self._explain_offers(submission, offers, engine, place_step)

    async def _explain_offers(
        self, submission: ReadyJobs, offers: list[placement.NodeOffer], engine: GuardedEngine, place_step: PlaceStep
    ) -> Sequence[placement.NodeExplanation]:
        """Explain for each offer whether the one job in `submission` fits on that node."""
        spec = submission.spec
        index = submission.ready[0]
        is_submitted = submission.number != _NOT_SUBMITTED
        inputs = await engine.inputs(spec) if is_submitted and spec.inputs else {}
        reservations = {
            node: placement.NodeReservation(number, self._queue.spec(number).needs)
            for number, node in self._reserved.items()
        }
        select_nodes = place_step.match()  # a function that returns the names of a selection's nodes
        return placement.explain(
            submission,
            offers,
            select_nodes,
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
        """Return a `PlaceStep`, which computes offers, and tell it which jobs are running.

        The resources of the job `exclude` count as free.
        """
        tracker = AttemptTracker()
        unfinished = [placed for placed in self._queue.placed() if placed.attempt.ended is None]
        tracker.restore(self._queue, unfinished, now=0.0)  # only a dispatcher needs the time, to notice silent nodes
        for attempt in tracker:
            if attempt.handed_over:  # it waits in a backlog, so it uses no resources
                tracker.remove(attempt.key)
            elif attempt.key.id == exclude:
                # This frees its resources. The load that it has caused so far does not count as someone else's.
                tracker.mark_ended(attempt)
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
        """Wait until each of these nodes has a first sample or has failed. Then ask its runner for its capabilities.

        This gives up silently after `NODE_TIMEOUT`, and skips nodes that do not accept the engine. No runner is asked
        for a self-placing engine. Nor is one asked in read-only mode, because the runner writes on its node.
        """
        asks_runners = not (engine.self_placing or self._fleet.settings.guard.read_only)

        async def check_node(name: str) -> None:
            status = self._fleet.status(name)
            while not is_checked(status):  # poll, because no event announces a node's first sample
                await asyncio.sleep(_CHECK_INTERVAL)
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


def _describe_unsubmitted(spec: Spec) -> ReadyJobs:
    single_job = (None,)  # `ready` has the indices of an array's jobs, and a single job has none
    return ReadyJobs(
        number=_NOT_SUBMITTED, user="", priority=spec.priority, spec=spec, submitted=time.time(), ready=single_job
    )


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
