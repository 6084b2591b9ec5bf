"""Forward drains to self-placing engines. The queue records the nodes that it closed, and opens no others."""

from __future__ import annotations

from collections.abc import Sequence

from ....errors import EngineError, SshError
from ....model import clean
from ....model.engines import is_scheduler
from ...engines.guarded import GuardedEngine
from ...queue import Queue
from ...view import JobView
from ..engine_set import EngineSet
from ..routing import accepts_engine, engines_in_use

MARK = "gridtui"
"""Begins each reason, so that a later drain by an administrator can be told apart."""


async def forward_drain(
    fleet: JobView, queue: Queue, engines: EngineSet, names: Sequence[str], drained: bool, why: str
) -> dict[str, str]:
    """Return refusals by node. The stored requests for an unavailable engine remain, for the dispatcher. Raises StateError."""
    refusals: dict[str, str] = {}
    unanswered: dict[str, str] = {}
    reason = f"{MARK}: {clean(why, 200)}" if why else MARK
    for name in engines_in_use(fleet, queue):
        own = queue.engines.own_drains().get(name, {})
        nodes = [node for node in names if node in own or accepts_engine(fleet.nodes.get(node), name)]
        if is_scheduler(name) and nodes and (engine := engines.get_or_unavailable(name)).can_drain:
            try:
                refusals |= await (_drain(queue, engine, nodes, reason) if drained else _undrain(queue, engine, nodes))
            except (SshError, EngineError) as error:
                unanswered |= dict.fromkeys(nodes, f"the engine {name} is unavailable: {error}")
    queue.engines.drop_drain_requests(set(names) - unanswered.keys(), drained)
    return refusals | unanswered


async def _drain(queue: Queue, engine: GuardedEngine, names: Sequence[str], reason: str) -> dict[str, str]:
    before = await _read_closed(engine, names, "")
    own = queue.engines.own_drains().get(engine.name, {})
    wanted = [node for node, closed in before.items() if not closed]
    queue.engines.add_own_drains(engine.name, dict.fromkeys(wanted, False))  # first, because this process may be killed
    errors = await _send(engine, wanted, True, reason)
    after = await _read_closed(engine, wanted, "")
    refused = {node: error for node, error in errors.items() if not after.get(node)}
    queue.engines.drop_own_drains(engine.name, refused)
    queue.engines.add_own_drains(engine.name, {node: True for node, closed in after.items() if MARK in closed})
    return refused | {
        node: f"already closed in {engine.name}: {closed}"
        for node, closed in before.items()
        if closed and node not in own
    }


async def _undrain(queue: Queue, engine: GuardedEngine, names: Sequence[str]) -> dict[str, str]:
    own = queue.engines.own_drains().get(engine.name, {})
    before = await _read_closed(engine, names, "state unknown")
    foreign = {
        node: f"closed in {engine.name}, but not by this queue: {closed}"
        for node, closed in before.items()
        if closed and (node not in own or (own[node] and MARK not in closed))
    }
    # Also nodes that look open, or are gone during a reboot: the engine may have its own record of the drain.
    wanted = [node for node in names if (node in before or node in own) and node not in foreign]
    errors = await _send(engine, wanted, False, "")
    after = await _read_closed(engine, list(errors), "state unknown")  # another process may have been faster
    refused = foreign | {node: error for node, error in errors.items() if after.get(node)}
    queue.engines.drop_own_drains(engine.name, set(names) - refused.keys())
    return refused


async def _read_closed(engine: GuardedEngine, names: Sequence[str], unknown: str) -> dict[str, str]:
    """Return `EngineNode.closed` of those nodes that the engine has, or `unknown` for all if it lists no nodes."""
    wanted = dict.fromkeys(names, unknown)
    if not names or (nodes := await engine.list_nodes()) is None:
        return wanted
    return {node.name: node.closed for node in nodes if node.name in wanted}


async def _send(engine: GuardedEngine, names: Sequence[str], drained: bool, reason: str) -> dict[str, str]:
    errors = {}
    for node in names:
        try:
            await engine.drain(node, drained, reason)
        except EngineError as error:
            errors[node] = clean(str(error), 300)
    return errors
