"""Distances on the network: the time to send inputs to a node, and the latency between the nodes of one job."""

from __future__ import annotations

import math
from collections.abc import Collection, Sequence
from heapq import nsmallest
from itertools import combinations

from .offers import NodeOffer

USUAL_RATE = 100 << 20
"""Bytes per second that are assumed for a node until a transfer has been observed."""
NEGLIGIBLE_SECONDS = 0.04
NEAR = 0.001
"""Seconds of a round trip within one network. Less makes no difference."""
_OTHER_NETWORK = 0.01
_SEEDS = 8


def weigh_transfer(missing: int, offer: NodeOffer) -> int:
    """Scale the time to send bytes logarithmically, so that free capacity decides between 25 and 30 seconds."""
    return int(missing / (offer.network.rate or USUAL_RATE) / NEGLIGIBLE_SECONDS + 1e-9).bit_length()


def find_latency(one: NodeOffer, other: NodeOffer) -> tuple[float, bool]:
    """Return the seconds of a round trip, infinite through a closed firewall, and whether they were measured."""
    own = one.network
    theirs = other.network
    if other.node in own.blocked or one.node in theirs.blocked:
        return math.inf, True
    measured = own.latency.get(other.node, theirs.latency.get(one.node))
    if measured is not None:
        return measured, True
    return NEAR if own.subnet and own.subnet == theirs.subnet else _OTHER_NETWORK + own.rtt + theirs.rtt, False


def _weigh_latency(one: NodeOffer, other: NodeOffer) -> float:
    seconds = find_latency(one, other)[0]
    return math.inf if math.isinf(seconds) else int(seconds / NEAR / 2).bit_length()


def choose_close(
    offers: Sequence[NodeOffer], count: int, avoided: Collection[str] = ()
) -> tuple[list[NodeOffer], bool]:
    """Return `count` of the offers, which are ordered by preference, and whether they can reach each other.

    The slowest pair counts, because the ranks wait for each other.
    """
    best: tuple[tuple[bool, int, float], list[NodeOffer]] | None = None
    for seed in offers[:_SEEDS] if len(offers) > 100 else offers:

        def weigh(offer: NodeOffer, seed: NodeOffer = seed) -> tuple[bool, bool, float]:
            distance = _weigh_latency(seed, offer)
            return math.isinf(distance), offer.shunned or offer.node in avoided, distance

        chosen = [seed, *nsmallest(count - 1, (offer for offer in offers if offer is not seed), key=weigh)]
        slowest = max((_weigh_latency(*pair) for pair in combinations(chosen[:100], 2)), default=0)
        cost = math.isinf(slowest), sum(offer.shunned or offer.node in avoided for offer in chosen), slowest
        if best is None or cost < best[0]:
            best = cost, chosen
        if not any(cost):
            break
    assert best is not None
    return best[1], not best[0][0]
