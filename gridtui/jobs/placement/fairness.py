"""Fair shares between the queues of several users, without a server.

A queue that refills a node immediately would hold it forever. So a queue with waiting jobs reserves resources on nodes where queues with a
larger share have jobs, and gets them as those jobs end. This continues until the shares are equal. No job is terminated.
"""

from __future__ import annotations

from collections import Counter, defaultdict, deque
from collections.abc import Collection, Container, Sequence
from dataclasses import replace
from heapq import nsmallest

from ...model import NOTHING
from ..engines.protocol import Reservation
from ..model import Needs, Placement, ReadyJobs
from .index import NodeMatcher
from .offers import NodeOffer
from .rules import (
    EPSILON,
    GPU_WEIGHT,
    Licences,
    after_reserving,
    array_allowance,
    choose_gpus,
    find_obstacles,
    gpu_fits,
    job_weight,
    limit_obstacle,
)

MAX_JOBS = 1000
"""Limit on submissions examined and on jobs reserved for."""
MAX_CANDIDATES = 8
"""Submissions that are tried to find one that could run on a shared node."""
MAX_RESERVED_NODES = 100
"""Nodes with reservations. Each is contacted every two seconds."""
SPREAD_AFTER = 2.0
"""Seconds after which the reservation spreads to more nodes, since it is unknown where a job ends first."""


def reserve_ahead(
    ready: Sequence[ReadyJobs],
    offers: Sequence[NodeOffer],
    match: NodeMatcher,
    now: float,
    *,
    placed: Sequence[Placement] = (),
    served: float = 0.0,
    before: Container[str] = (),
    licences: Licences = NOTHING,
) -> dict[str, Reservation]:
    """Plan reservations by node after a round. `served` is when the queue last placed a job; `before` has the reserved nodes."""
    held = _queue_shares(offers)
    if not held:
        return {}
    ready, offers = _after_placements(ready, offers, placed)
    own_share = sum(offer.cpus_placed + GPU_WEIGHT * sum(gpu.taken for gpu in offer.gpus) for offer in offers)
    larger = {queue for queue, amount in held.items() if amount > own_share + EPSILON}
    competing_queues = {offer.node: {reservation.queue for reservation in offer.reserved} & larger for offer in offers}
    waiting = (
        [submission for submission in ready[:MAX_JOBS] if not limit_obstacle(submission, licences)] if larger else []
    )
    for submission in nsmallest(
        MAX_CANDIDATES,
        waiting,
        key=lambda submission: (-submission.priority, submission.running, submission.submitted, submission.number),
    ):
        spec = submission.spec
        needs = submission.spec.needs
        names = match(spec.where) if spec.where else competing_queues
        # Each node's offer now, and after those jobs have ended.
        candidates = [
            (offer, _without_queues(offer, competing_queues[offer.node]))
            for offer in offers
            if competing_queues[offer.node] and offer.node in names
        ]
        candidates = [pair for pair in candidates if not find_obstacles(spec, pair[1], True, now)]
        if candidates:
            break
    else:
        return {}
    failed = submission.avoid.get(submission.ready[0], frozenset())
    candidates.sort(
        key=lambda pair: (
            pair[0].node in failed,
            -_free_fraction(needs, pair[0]),
            pair[0].node not in before,
            _expected_wait(pair[0]),
        )
    )
    alike = [
        submission for submission in waiting if submission.spec.needs == needs and submission.spec.where == spec.where
    ]
    wanted = sum(
        len(submission.ready[: array_allowance(submission)] if submission.spec.at_once else submission.ready)
        for submission in alike
    )
    if not _free_fraction(needs, candidates[0][0]):  # a large job that partly fits needs only one node
        wanted *= 1 + int(max(0.0, now - max(submission.submitted, served)) / SPREAD_AFTER)
    wanted = min(wanted * spec.nodes, MAX_JOBS)
    cost = job_weight(needs)
    reservations = dict[str, Reservation]()
    nodes = deque(later for _, later in candidates[:MAX_RESERVED_NODES])
    while nodes and wanted:
        offer = nodes.popleft()
        largest = max(competing_queues[offer.node], key=held.__getitem__)
        if own_share + EPSILON >= held[largest]:
            continue
        wanted = wanted - 1
        own_share = own_share + cost
        held[largest] -= cost
        old = reservations.get(offer.node, Reservation("", ""))
        gpus = (*old.gpus, *(choose_gpus(needs, offer.gpus) or ()))
        reservations[offer.node] = replace(old, cpus=old.cpus + needs.cpus, memory=old.memory + needs.memory, gpus=gpus)
        offer = after_reserving(offer, needs)
        if spec.nodes == 1 and not find_obstacles(spec, offer, True, now):
            nodes.append(offer)
    return reservations


def _queue_shares(offers: Sequence[NodeOffer]) -> dict[str, float]:
    """Return each other queue's share in CPUs. Its next waiting job counts too, so that the order holds between two jobs."""
    held = defaultdict[str, float](float)
    upcoming = defaultdict[str, float](float)
    for offer in offers:
        for reservation in offer.reserved:
            amount = reservation.cpus + GPU_WEIGHT * len(reservation.gpus)
            if reservation.ahead:
                upcoming[reservation.queue] = max(upcoming[reservation.queue], amount)
            else:
                held[reservation.queue] += amount
    for queue, amount in upcoming.items():
        held[queue] += amount
    return held


def _after_placements(
    ready: Sequence[ReadyJobs], offers: Sequence[NodeOffer], placed: Sequence[Placement]
) -> tuple[list[ReadyJobs], list[NodeOffer]]:
    """Return the jobs and offers that remain after the placements."""
    by_number = {submission.number: submission for submission in ready}
    by_node = {offer.node: offer for offer in offers}
    for placement in (rank for first in placed for rank in (first, *first.peers)):
        by_node[placement.node] = after_reserving(by_node[placement.node], by_number[placement.id.number].spec.needs)
    for number, count in Counter(other.id.number for other in placed).items():
        submission = by_number[number]
        by_number[number] = replace(submission, ready=submission.ready[count:], running=submission.running + count)
    return [submission for submission in by_number.values() if submission.ready], list(by_node.values())


def _without_queues(offer: NodeOffer, queues: Collection[str]) -> NodeOffer:
    """Return the offer without the jobs of these queues and without earlier reservations."""
    gone = [reservation for reservation in offer.reserved if reservation.queue in queues]
    gpus = {index for reservation in gone for index in reservation.gpus}
    free = offer.memory_free
    return replace(
        offer,
        reserved=tuple(
            reservation for reservation in offer.reserved if not reservation.ahead and reservation.queue not in queues
        ),
        memory_free=None if free is None else free + sum(reservation.memory for reservation in gone),
        gpus=tuple(replace(gpu, busy=False, free=gpu.memory) if gpu.index in gpus else gpu for gpu in offer.gpus),
    )


def _expected_wait(offer: NodeOffer) -> float:
    """Rank the expected wait: shorter with many running jobs, longer with many reservations."""
    return sum(reservation.cpus if reservation.ahead else -reservation.cpus for reservation in offer.reserved)


def _free_fraction(needs: Needs, offer: NodeOffer) -> float:
    """Return the fraction of the job's needs that is free now."""
    parts = [1.0]
    if needs.cpus:
        parts.append(offer.cpus_open / needs.cpus)
    if needs.memory:
        parts.append((offer.memory_free or 0) / needs.memory)
    if needs.gpus:
        parts.append(sum(gpu_fits(needs, gpu) for gpu in offer.gpus) / needs.gpus)
    return max(0.0, min(parts))
