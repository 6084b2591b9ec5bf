"""Translate `where`, drains, quarantines and maintenance into node names for a scheduler, and explain the result.

A job's `where` is its *selection*: the text that chooses its nodes. An empty selection allows all nodes.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Collection, Sequence

from .... import inventory
from ....errors import SelectionError
from ....model import Status, size
from ...model import EngineNode, Needs, Spec
from ...placement import NodeExplanation
from ...placement.rules import format_cpus
from ...queue import Queue
from ...view import JobView
from ..routing import accepts_engine, find_candidates


def is_live(where: str) -> bool:
    """Whether a selection uses facts or metrics."""
    try:
        return bool(where.strip() and inventory.select(where).needs)  # `needs` lists the live data that it uses
    except SelectionError:
        return False


def is_checked(status: Status) -> bool:
    """Whether a node has its first sample, or is known to be down or unobservable."""
    if status.reach.up:
        return status.sample is not None and status.facts is not None
    # `failed` is the layer at which it is down. An error without a layer means that it cannot be observed.
    return status.reach.failed is not None or bool(status.reach.error)


class NodeConstraints:
    """The nodes that one engine's jobs may use at this moment."""

    def __init__(self, engine: str, fleet: JobView, queue: Queue) -> None:
        self._engine = engine
        self._fleet = fleet
        self._allowed: dict[str, tuple[str, ...]] = {}
        now = time.time()
        # Why each node is closed, such as a drain or a quarantine. The text is empty if a restriction leaves it open.
        closed = {name: restriction.closed(now) for name, restriction in queue.node_restrictions().items()}
        for name, node in fleet.nodes.items():
            if node.maintenance or fleet.status(name).verdict.maintenance:
                closed[name] = "in maintenance"
        self.excluded = {name: reason for name, reason in sorted(closed.items()) if reason and self._accepts(name)}
        """The nodes that must get no jobs, each with the reason."""

    def _accepts(self, name: str) -> bool:
        return accepts_engine(self._fleet.nodes.get(name), self._engine)

    def allowed(self, where: str) -> tuple[str, ...]:
        """Return this engine's nodes that match a selection. The result is empty for an empty selection."""
        if where not in self._allowed:
            try:
                selected = self._fleet.select(where) if where.strip() else ()
                self._allowed[where] = tuple(name for name in selected if self._accepts(name))
            except SelectionError:
                self._allowed[where] = ()  # the inventory has changed since submission
        return self._allowed[where]

    def awaits_samples(self, where: str) -> bool:
        """Whether a node that may match has not been checked yet.

        A node may match, and is a candidate, if the selection allows it for some values of its facts and metrics.
        """
        try:
            candidates = (name for name in find_candidates(self._fleet, where) if self._accepts(name))
            return any(not is_checked(self._fleet.status(name)) for name in candidates)
        except SelectionError:
            return False

    def find_obstacle(self, where: str, known: Collection[str]) -> str:
        """Return why no node is left for a job, or "" if one is.

        `known` has the scheduler's nodes. It is empty if they are unknown.
        """
        names: Collection[str]  # the nodes that the job may use, unless they are excluded
        if where.strip():
            names = [name for name in self.allowed(where) if not known or name in known]
            if not names:
                return f"no node of {self._engine} matches `{where}`"
        elif known:
            names = known
        else:
            return ""  # the scheduler may have open nodes that we do not know

        if any(name not in self.excluded for name in names):
            return ""
        first_node = min(names)
        example = f"{first_node} is {self.excluded[first_node]}"
        return example if len(names) == 1 else f"all {len(names)} nodes are excluded; {example}"

    def explain(self, spec: Spec, nodes: Sequence[EngineNode], current: str, limit: str) -> list[NodeExplanation]:
        """Explain for each node of the scheduler whether it can run a job, the best first.

        `current` is the node that runs the job, and `limit` an array or licence limit that blocks it. Both may be "".
        """
        allowed = set(self.allowed(spec.where))
        explanations = []
        for node in nodes:
            is_selected = not spec.where.strip() or node.name in allowed
            reason = limit or self._describe_obstacles(spec, node, is_selected)
            if node.name == current:
                explanation = NodeExplanation(node.name, answer="chosen", score=1.0, reason=f"chosen by {self._engine}")
            elif reason:
                explanation = NodeExplanation(node.name, answer="no", score=0.0, reason=reason, is_selected=is_selected)
            else:
                explanation = NodeExplanation(
                    node.name, answer="could", score=0.5, reason=f"{node.state}; {self._engine} chooses the node"
                )
            explanations.append(explanation)
        return sorted(explanations, key=lambda explanation: (-explanation.score, explanation.node))

    def _describe_obstacles(self, spec: Spec, node: EngineNode, is_selected: bool) -> str:
        """Return all reasons why the job cannot run on a node, or "" if it can."""
        obstacles = []
        closed = self.excluded.get(node.name) or node.closed
        if closed:
            obstacles.append(closed)
        if not is_selected:
            obstacles.append(f"does not match `{spec.where}`")
        obstacles += _find_shortages(spec.needs, node)
        return "; ".join(obstacles)


def _find_shortages(needs: Needs, node: EngineNode) -> list[str]:
    """Describe each resource of which the node has too little, as far as the scheduler reports it."""

    def check(
        wanted: float, total: float | None, free: float | None, format_amount: Callable[[float], str], unit: str
    ) -> str:
        """Return a text such as `needs 8 cpus, 2 free`, or "" if there is enough. None means unknown."""
        if total is not None and wanted > total:
            return f"needs {format_amount(wanted)} {unit}, has {format_amount(total)}"
        if free is None or node.closed:  # what a closed node has free does not matter
            return ""
        free = max(0, free)
        if wanted > free:
            return f"needs {format_amount(wanted)} {unit}, {format_amount(free)} free"
        return ""

    format_count = format_cpus  # writes any number without trailing zeros
    gpu_unit = "GPU" if needs.gpus == 1 else "GPUs"
    shortages = [
        check(needs.cpus, node.cpus, node.free_cpus, format_count, "cpus"),
        check(needs.memory, node.memory, node.free_memory, size, "of memory"),
        check(needs.gpus, node.gpus, node.free_gpus, format_count, gpu_unit),
    ]
    return [shortage for shortage in shortages if shortage]
