"""Give the waiting jobs to the nodes, which start them without a dispatcher (`runner/backlog.sh`).

Such a job has an attempt, and stays `queued`. The next dispatcher deletes the attempt if the node has not started it.
"""

from __future__ import annotations

import asyncio
import time
from collections import defaultdict
from collections.abc import Sequence
from dataclasses import dataclass, field, replace
from functools import partial

from ...errors import GridtuiError, UsageError
from ..engines.ssh import SshEngine
from ..model import ReadyJobs, StartRequest
from ..placement.backlog import plan_backlog
from .context import DispatchContext
from .place import PlaceStep
from .start import StartSender


@dataclass(slots=True)
class Handover:
    nodes: dict[str, int] = field(default_factory=dict)
    """Jobs in the backlog of each node."""
    remaining: dict[int, str] = field(default_factory=dict)
    """By submission, why jobs still wait for a dispatcher."""


async def hand_over(context: DispatchContext, place_step: PlaceStep, ready: Sequence[ReadyJobs]) -> Handover:
    """Call it with the lease, after the dispatcher has stopped. Raises StateError."""
    queue, engine, sender, result = context.queue, context.engine.unguarded, StartSender(context), Handover()
    if not isinstance(engine, SshEngine):
        raise UsageError("only the built-in engine ssh can hand over jobs")
    usable = []
    for submission in ready:
        try:
            usable.append(replace(submission, spec=await sender.ensure_snapshot(submission.number, submission.spec)))
        except GridtuiError as error:
            result.remaining[submission.number] = str(error)
    offers = []
    for offer in place_step.offers(context.fleet.nodes, queue.node_restrictions(), time.time()):
        capabilities = engine.capabilities(offer.node)
        if capabilities and capabilities.fleeting:
            context.on_warning(offer.node, f"cannot take a backlog: {capabilities.fleeting}")
        elif capabilities:
            offers.append(offer)
    placements, reasons = plan_backlog(usable, offers, place_step.match(), time.time())
    result.remaining |= reasons
    by_node: dict[str, list[StartRequest]] = defaultdict(list)
    for order in await context.retry_locked(partial(queue.hand_over, placements, time.time())):
        by_node[order.node].append(order)
    unsent = dict(by_node)

    async def send(node: str, orders: Sequence[StartRequest]) -> None:
        try:
            await engine.store_backlog(orders)
            del unsent[node]  # without a reply, the node may have begun
            if await engine.start_backlog(node, len(orders)):
                result.nodes[node] = len(orders)
                return
            unsent[node], reason = by_node[node], f"{node} cannot store its backlog"
        except GridtuiError as error:
            reason = f"cannot hand over to {node}: {error}"
        result.remaining |= dict.fromkeys((order.key.id.number for order in orders), reason)

    try:
        await context.replicate()
        await asyncio.gather(*(send(node, orders) for node, orders in by_node.items()))
    finally:
        queue.take_back([order.key for orders in unsent.values() for order in orders], time.time())
    return result
