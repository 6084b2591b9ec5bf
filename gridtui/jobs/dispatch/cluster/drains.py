"""Forward drains to self-placing engines, which are schedulers such as Slurm.

A *drain* closes a node to new jobs, and an *undrain* opens it again. The queue records the nodes that it has closed as
its *own drains*, and opens no others. With each, it stores whether the scheduler showed gridtui's `MARK` in the reason.
"""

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
    """Drain nodes in all schedulers that are in use, or undrain them if `drained` is false.

    `why` is the user's reason for a drain. Returns why it has failed, by node. The queue's stored requests for these
    nodes are deleted, except those for an unavailable engine, which the dispatcher repeats. Raises StateError.
    """
    refusals: dict[str, str] = {}
    unanswered: dict[str, str] = {}
    reason = f"{MARK}: {clean(why, 200)}" if why else MARK
    for engine_name in engines_in_use(fleet, queue):
        own_drains = queue.engines.own_drains().get(engine_name, {})
        # A node that we have drained in this engine counts even if the inventory now gives it to another engine.
        nodes = [node for node in names if node in own_drains or accepts_engine(fleet.nodes.get(node), engine_name)]
        if not is_scheduler(engine_name) or not nodes:
            continue
        engine = engines.get_or_unavailable(engine_name)
        if not engine.can_drain:
            continue
        try:
            if drained:
                refusals |= await _drain(queue, engine, nodes, reason)
            else:
                refusals |= await _undrain(queue, engine, nodes)
        except (SshError, EngineError) as error:
            unanswered |= dict.fromkeys(nodes, f"the engine {engine_name} is unavailable: {error}")
    queue.engines.drop_drain_requests(set(names) - unanswered.keys(), drained)
    return refusals | unanswered


async def _drain(queue: Queue, engine: GuardedEngine, names: Sequence[str], reason: str) -> dict[str, str]:
    """Close those of the nodes that are open in one engine. Returns why it has failed, by node."""
    # `before` maps each node to why it is closed, or to "". If the engine cannot tell, the node counts as open.
    before = await _read_closed(engine, names, unknown="")
    own_drains = queue.engines.own_drains().get(engine.name, {})
    open_nodes = [node for node, closed in before.items() if not closed]
    # Record the drains before they are sent, because this process may be killed. False: no `MARK` was seen yet.
    queue.engines.add_own_drains(engine.name, dict.fromkeys(open_nodes, False))
    errors = await _send(engine, open_nodes, drained=True, reason=reason)

    # An error counts only if the node is still open.
    after = await _read_closed(engine, open_nodes, unknown="")
    refused = {node: error for node, error in errors.items() if not after.get(node)}
    queue.engines.drop_own_drains(engine.name, refused)
    marked = {node: True for node, closed in after.items() if MARK in closed}
    queue.engines.add_own_drains(engine.name, marked)

    closed_by_others = {
        node: f"already closed in {engine.name}: {closed}"
        for node, closed in before.items()
        if closed and node not in own_drains
    }
    return refused | closed_by_others


async def _undrain(queue: Queue, engine: GuardedEngine, names: Sequence[str]) -> dict[str, str]:
    """Open the nodes in one engine, except those that someone else has closed. Returns why it has failed, by node."""
    own_drains = queue.engines.own_drains().get(engine.name, {})  # by node: whether its reason showed the `MARK`
    # `before` maps each node to why it is closed, or to "". If the engine cannot tell, the node counts as closed.
    before = await _read_closed(engine, names, unknown="state unknown")
    closed_by_others = {}
    for node, closed in before.items():
        has_lost_mark = own_drains.get(node) and MARK not in closed  # someone has closed it again since
        if closed and (node not in own_drains or has_lost_mark):
            closed_by_others[node] = f"closed in {engine.name}, but not by this queue: {closed}"

    # The engine may keep its own record of a drain. So also open nodes that look open, or are gone during a reboot.
    known_nodes = [node for node in names if node in before or node in own_drains]
    to_open = [node for node in known_nodes if node not in closed_by_others]
    errors = await _send(engine, to_open, drained=False, reason="")

    after = await _read_closed(engine, list(errors), unknown="state unknown")  # another process may have been faster
    still_closed = {node: error for node, error in errors.items() if after.get(node)}
    refused = closed_by_others | still_closed
    queue.engines.drop_own_drains(engine.name, set(names) - refused.keys())
    return refused


async def _read_closed(engine: GuardedEngine, names: Sequence[str], unknown: str) -> dict[str, str]:
    """Return why each of these nodes is closed in the engine, or "" if it is open.

    Nodes that the engine does not have are left out. If it cannot list nodes at all, each gets the text `unknown`.
    """
    if not names:
        return {}
    nodes = await engine.list_nodes()
    if nodes is None:
        return dict.fromkeys(names, unknown)
    wanted = set(names)
    return {node.name: node.closed for node in nodes if node.name in wanted}


async def _send(engine: GuardedEngine, names: Sequence[str], drained: bool, reason: str) -> dict[str, str]:
    """Ask the engine to drain or undrain each node. Returns its errors by node."""
    errors = {}
    for node in names:
        try:
            await engine.drain(node, drained, reason)
        except EngineError as error:
            errors[node] = clean(str(error), 300)
    return errors
