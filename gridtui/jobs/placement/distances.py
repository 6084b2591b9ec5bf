"""Distances on the network: the time to send inputs to a node, and the latency between the nodes of one job.

An *offer* describes one node. In its `network`, `rate` is the bytes per second at which it receives inputs, `rtt` the
seconds of a round trip from this machine (the controller), and `latency` those to other nodes, by name. A node is
*shunned* if jobs have recently failed there.
"""

from __future__ import annotations

import math
from collections.abc import Collection, Sequence
from heapq import nsmallest
from itertools import combinations
from typing import NamedTuple

from .offers import NodeOffer

USUAL_RATE = 100 << 20
"""Bytes per second that are assumed for a node until a transfer has been observed."""
NEGLIGIBLE_SECONDS = 0.04
"""A transfer that is shorter than this plays no part in the choice of a node."""
NEAR = 0.001
"""Seconds of a round trip within one network. Less makes no difference."""
_OTHER_NETWORK = 0.01
"""Seconds that are assumed for a round trip between two networks, besides each node's distance to the controller."""
_MANY_NODES = 100
"""With more nodes than this, the search for close nodes no longer tries everything."""
_MAX_SEEDS = 8
"""How many of these many nodes are tried as the first of a group."""


def weigh_transfer(missing: int, offer: NodeOffer) -> int:
    """Grade the time to send `missing` bytes to a node: 0 if it is negligible, and one more each time it doubles.

    The scale is coarse, so that free capacity decides between a node that needs 25 seconds and one that needs 30.
    """
    seconds = missing / (offer.network.rate or USUAL_RATE)
    multiple = int(seconds / NEGLIGIBLE_SECONDS + 1e-9)  # 1e-9 absorbs rounding errors
    return multiple.bit_length()  # 0 gives 0, 1 gives 1, 2 and 3 give 2, 4 to 7 give 3


def find_latency(first: NodeOffer, second: NodeOffer) -> tuple[float, bool]:
    """Return the seconds of a round trip between two nodes, and whether they were measured and not estimated.

    The seconds are infinite if a firewall is closed between the nodes.
    """
    first_place = first.network
    second_place = second.network
    if second.node in first_place.blocked or first.node in second_place.blocked:
        return math.inf, True
    measured = first_place.latency.get(second.node, second_place.latency.get(first.node))
    if measured is not None:
        return measured, True
    if first_place.subnet and first_place.subnet == second_place.subnet:
        return NEAR, False
    return _OTHER_NETWORK + first_place.rtt + second_place.rtt, False


def _weigh_latency(first: NodeOffer, second: NodeOffer) -> float:
    """Grade the latency between two nodes: 0 within one network, and one more each time it doubles."""
    seconds, _ = find_latency(first, second)
    if math.isinf(seconds):
        return math.inf
    return int(seconds / NEAR / 2).bit_length()  # below 2 ms it is 0, below 4 ms 1, below 8 ms 2


class _GroupCost(NamedTuple):
    """How bad a group of nodes is for one job. Lower is better, and each field outweighs the next."""

    is_disconnected: bool
    unwanted_nodes: int
    """How many are shunned, or avoided by this job."""
    slowest_latency: float
    """A grade of `_weigh_latency`."""


def choose_close(
    offers: Sequence[NodeOffer], count: int, avoided: Collection[str] = ()
) -> tuple[list[NodeOffer], bool]:
    """Choose `count` nodes that are close to each other. Returns their offers, and whether they can reach each other.

    `offers` is ordered by preference. Each in turn is the *seed* of a group, which its nearest nodes complete.
    `avoided` names the nodes on which the job has failed before. They are used only as a last resort.
    """
    seeds = offers[:_MAX_SEEDS] if len(offers) > _MANY_NODES else offers
    best_group: list[NodeOffer] = []
    best_cost: _GroupCost | None = None
    for seed in seeds:
        group = _gather_around(seed, offers, count, avoided)
        cost = _weigh_group(group, avoided)
        if best_cost is None or cost < best_cost:
            best_group = group
            best_cost = cost
        if not any(cost):  # no group can be better
            break
    assert best_cost is not None
    return best_group, not best_cost.is_disconnected


def _gather_around(
    seed: NodeOffer, offers: Sequence[NodeOffer], count: int, avoided: Collection[str]
) -> list[NodeOffer]:
    """Return a group of `count` nodes: `seed`, and those that suit it best."""

    def weigh(offer: NodeOffer) -> tuple[bool, bool, float]:
        """Prefer nodes that the seed can reach, then those without failures, then near ones."""
        distance = _weigh_latency(seed, offer)
        is_unwanted = offer.shunned or offer.node in avoided
        return math.isinf(distance), is_unwanted, distance

    others = (offer for offer in offers if offer is not seed)
    return [seed, *nsmallest(count - 1, others, key=weigh)]


def _weigh_group(group: Sequence[NodeOffer], avoided: Collection[str]) -> _GroupCost:
    """Return the cost of a group. Its slowest pair counts, because the nodes of a job wait for each other."""
    pairs = combinations(group[:_MANY_NODES], 2)
    slowest = max((_weigh_latency(*pair) for pair in pairs), default=0)
    unwanted = sum(offer.shunned or offer.node in avoided for offer in group)
    return _GroupCost(math.isinf(slowest), unwanted, slowest)
