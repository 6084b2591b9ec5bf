"""Choose a job's engine.

The engine is `Spec.engine` if the job has one. Otherwise it is the variable `gridtui_engine` of the nodes that the job
selects with `Spec.where`, or else the setting `jobs.engine`.

Facts and metrics play no part, so that a job's engine does not change with the load. This module loads no engine.
"""

from __future__ import annotations

import contextlib
from collections.abc import Mapping
from typing import TYPE_CHECKING

from ... import inventory
from ...errors import SelectionError, UsageError
from ...model import Node, clean
from ...model.engines import SSH_ENGINE, may_use_runner
from ...settings import configured_engines
from ..model import Spec

if TYPE_CHECKING:
    from ..queue import Queue
    from ..view import JobView

SCHEDULERS = ("slurm", "htcondor", "kubernetes")


def assigned_engine(node: Node) -> str:
    """Return the node's `gridtui_engine`, or "" if it has none."""
    return str(node.vars.get("gridtui_engine") or "")


def accepts_engine(node: Node | None, engine: str) -> bool:
    """Whether the node may run jobs of this engine. None stands for a node outside the inventory, which may."""
    if node is None:
        return True
    return assigned_engine(node) in ("", engine) and not node.ping_only


def find_candidates(fleet: JobView, where: str) -> list[str]:
    """Return the nodes that a selection may match, whatever their facts and metrics. Raises SelectionError."""
    return fleet.candidates(inventory.select(where)) if where.strip() else list(fleet.nodes)


def find_owners(fleet: JobView, where: str) -> set[str]:
    """Return the owners of the nodes on which gridtui may place a job. Raises SelectionError."""
    nodes = (fleet.nodes[name] for name in find_candidates(fleet, where))
    return {node.owner for node in nodes if accepts_engine(node, SSH_ENGINE)}


def engines_in_use(fleet: JobView, queue: Queue | None) -> list[str]:
    """Return the names of the engines that matter now, without duplicates.

    The configured ones come first, beginning with the default. Then follow those that have active jobs, or in which
    this queue has closed (drained) nodes.
    """
    stored: set[str] = set()
    if queue:
        stored = {*queue.engines.active(), *queue.engines.own_drains()}
        stored.discard("")  # an old release has stored no engine
    configured = configured_engines(fleet.settings.jobs, fleet.nodes)
    return list(dict.fromkeys([*configured, *sorted(stored)]))


class EngineRouter:
    """Finds the engines of jobs, resolving each selection once per inventory."""

    def __init__(self, fleet: JobView) -> None:
        self._fleet = fleet
        self._nodes: Mapping[str, Node] = {}
        self._any_assigned = False
        self._assigned: dict[str, set[str]] = {}
        """The values of `gridtui_engine` by selection."""

    def engine_for(self, spec: Spec) -> str:
        """Return the name of the job's engine.

        Raises UsageError if the selected nodes have several engines to choose from, or contradict `spec.engine`.
        """
        engine = spec.engine or self._fleet.settings.jobs.engine
        self._follow_inventory()
        if not self._any_assigned:  # no node has a `gridtui_engine`
            return engine

        assigned = self._list_assigned(spec.where)
        # Keep the engine if no node is selected, if a node accepts any engine (""), or if a node has this one.
        if not assigned or "" in assigned or engine in assigned:
            return engine
        if not spec.engine and len(assigned) == 1:
            (only_engine,) = assigned
            return only_engine
        asks_for_scheduler = not may_use_runner(spec.engine)  # False for a job that names no engine
        if asks_for_scheduler and not spec.where.strip():
            return engine  # a scheduler may have nodes outside the inventory

        nodes = f"the nodes of `{clean(spec.where, 100)}`" if spec.where.strip() else "the nodes"
        problem = f"cannot use the engine {clean(engine, 60)}" if spec.engine else "cannot choose an engine"
        choices = " or ".join(sorted(assigned))
        raise UsageError(
            f"{problem}: {nodes} have gridtui_engine {choices}",
            hint=f"use --engine {min(assigned)}, or select other nodes",
        )

    def _follow_inventory(self) -> None:
        """Reset the caches if the inventory was reloaded."""
        if self._nodes is not self._fleet.nodes:
            self._nodes = self._fleet.nodes
            self._assigned = {}
            self._any_assigned = any(map(assigned_engine, self._nodes.values()))

    def _list_assigned(self, where: str) -> set[str]:
        """Return the values of `gridtui_engine` on the selected nodes. "" stands for a node that accepts any engine."""
        if where not in self._assigned:
            # A selection that has become invalid since the job was submitted keeps this empty set.
            self._assigned[where] = set()
            with contextlib.suppress(SelectionError):
                names = find_candidates(self._fleet, where)
                self._assigned[where] = {assigned_engine(self._nodes[name]) for name in names}
        return self._assigned[where]
