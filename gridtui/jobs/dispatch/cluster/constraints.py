"""Translate `where`, drains, quarantines and maintenance into node names for a scheduler, and explain the result."""

from __future__ import annotations

import time
from collections.abc import Collection, Iterator, Sequence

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
        return bool(where.strip() and inventory.select(where).needs)
    except SelectionError:
        return False


def is_checked(status: Status) -> bool:
    """Whether a node has its first sample, or is known to be down or unobservable."""
    if status.reach.up:
        return status.sample is not None and status.facts is not None
    return status.reach.failed is not None or bool(status.reach.error)


class NodeConstraints:
    """The nodes that one engine's jobs may use at this moment."""

    def __init__(self, engine: str, fleet: JobView, queue: Queue) -> None:
        self._engine = engine
        self._fleet = fleet
        self._allowed: dict[str, tuple[str, ...]] = {}
        now = time.time()
        closed = {name: restriction.closed(now) for name, restriction in queue.node_restrictions().items()}
        for name, node in fleet.nodes.items():
            if node.maintenance or fleet.status(name).verdict.maintenance:
                closed[name] = "in maintenance"
        self.excluded = {name: reason for name, reason in sorted(closed.items()) if reason and self._accepts(name)}
        """Reasons by node."""

    def _accepts(self, name: str) -> bool:
        return accepts_engine(self._fleet.nodes.get(name), self._engine)

    def allowed(self, where: str) -> tuple[str, ...]:
        """Return the nodes that match; none for an empty selection."""
        if where not in self._allowed:
            try:
                self._allowed[where] = tuple(filter(self._accepts, self._fleet.select(where) if where.strip() else ()))
            except SelectionError:
                self._allowed[where] = ()  # the inventory has changed since submission
        return self._allowed[where]

    def awaits_samples(self, where: str) -> bool:
        """Whether a node that may match has not been checked yet."""
        try:
            return not all(
                is_checked(self._fleet.status(name))
                for name in find_candidates(self._fleet, where)
                if self._accepts(name)
            )
        except SelectionError:
            return False

    def find_obstacle(self, where: str, known: Collection[str]) -> str:
        """Return why no node is left for a job, or "". `known` has the scheduler's nodes, or is empty if they are unknown."""
        names = known
        if where.strip():
            names = [name for name in self.allowed(where) if not known or name in known]
            if not names:
                return f"no node of {self._engine} matches `{where}`"
        if not names or any(name not in self.excluded for name in names):
            return ""
        first = f"{min(names)} is {self.excluded[min(names)]}"
        return first if len(names) == 1 else f"all {len(names)} nodes are excluded; {first}"

    def explain(self, spec: Spec, nodes: Sequence[EngineNode], current: str, limit: str) -> list[NodeExplanation]:
        """Explain each node of the scheduler. The job is on the node `current`, or blocked by `limit`, if these are given."""
        allowed = set(self.allowed(spec.where))
        explanations = []
        for node in nodes:
            unmatched = f"does not match `{spec.where}`" if spec.where.strip() and node.name not in allowed else ""
            obstacles = self.excluded.get(node.name) or node.closed, unmatched, *_find_shortages(spec.needs, node)
            if node.name == current:
                explanations.append(NodeExplanation(node.name, "chosen", 1.0, f"chosen by {self._engine}"))
            elif reason := limit or "; ".join(filter(None, obstacles)):
                explanations.append(NodeExplanation(node.name, "no", 0.0, reason, _is_selected=not unmatched))
            else:
                explanations.append(
                    NodeExplanation(node.name, "could", 0.5, f"{node.state}; {self._engine} chooses the node")
                )
        return sorted(explanations, key=lambda explanation: (-explanation.score, explanation.node))


def _find_shortages(needs: Needs, node: EngineNode) -> Iterator[str]:
    for wanted, total, free, show, unit in (
        (needs.cpus, node.cpus, node.free_cpus, format_cpus, "cpus"),
        (needs.memory, node.memory, node.free_memory, size, "of memory"),
        (needs.gpus, node.gpus, node.free_gpus, format_cpus, "GPU" if needs.gpus == 1 else "GPUs"),
    ):
        if total is not None and wanted > total:
            yield f"needs {show(wanted)} {unit}, has {show(total)}"
        elif free is not None and wanted > max(0, free) and not node.closed:
            yield f"needs {show(wanted)} {unit}, {show(max(0, free))} free"
