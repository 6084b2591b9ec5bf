"""Fair shares between the queues of several users, without a server.

A queue's *share* is what its jobs hold on all nodes, counted in CPUs. An *offer* says what a node has free, and what
other queues have reserved there.

A queue that refills a node immediately would hold it forever. So a queue with waiting jobs reserves resources *ahead*
on nodes where queues with a larger share have jobs. It gets these resources as those jobs end. This continues until the
shares are equal. No job is terminated.

A *submission* is one job or an array of jobs, and its `ready` has the indices of those that could start. A job's
*weight* is what it adds to a share. `match` returns the names of the nodes that a selection, `spec.where`, includes.
`find_obstacles` lists why a job cannot start on a node. Its `matches=True` says that the selection includes that node.
"""

from __future__ import annotations

from collections import Counter, defaultdict, deque
from collections.abc import Collection, Container, Mapping, Sequence
from dataclasses import replace
from heapq import nsmallest
from typing import NamedTuple

from ...model import NOTHING
from ..engines.protocol import Reservation
from ..model import Needs, Placement, ReadyJobs, Spec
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


class _Candidate(NamedTuple):
    """A node on which a job could run once the jobs of queues with a larger share have ended."""

    current: NodeOffer
    later: NodeOffer
    """The offer without those jobs."""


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
    """Return, by node, what to reserve for the jobs that still wait after a round of placements.

    `placed` has the placements of that round. `served` is when this queue last placed a job. `before` has the nodes
    on which it has reservations already. `licences` has the total and the used units of each licence.

    Only one submission gets reservations: the first in rank that could run where a queue with a larger share has jobs.
    """
    shares = _queue_shares(offers)
    if not shares:
        return {}
    ready, offers = _after_placements(ready, offers, placed)
    own_share = sum(_own_share(offer) for offer in offers)
    larger_queues = {queue for queue, share in shares.items() if share > own_share + EPSILON}
    if not larger_queues:
        return {}
    # By node: the queues with a larger share that hold something there.
    rivals = {offer.node: _list_queues(offer) & larger_queues for offer in offers}

    # A reservation would not help a submission that waits for a licence, or for its own limit on running jobs.
    waiting = [submission for submission in ready[:MAX_JOBS] if not limit_obstacle(submission, licences)]
    for submission in nsmallest(MAX_CANDIDATES, waiting, key=_rank_submission):
        candidates = _find_candidates(submission.spec, offers, rivals, match, now)
        if not candidates:
            continue
        _sort_candidates(candidates, submission, before)
        waited = max(0.0, now - max(submission.submitted, served))
        count = _count_wanted(submission.spec, waiting, best_offer=candidates[0].current, waited=waited)
        return _reserve_in_turn(submission.spec, count, candidates, rivals, shares, own_share, now)
    return {}


def _own_share(offer: NodeOffer) -> float:
    """Return what this queue's jobs hold on the node, in CPUs."""
    return offer.cpus_placed + GPU_WEIGHT * sum(gpu.taken for gpu in offer.gpus)


def _list_queues(offer: NodeOffer) -> set[str]:
    return {reservation.queue for reservation in offer.reserved}


def _rank_submission(submission: ReadyJobs) -> tuple[int, int, float, int]:
    """Sort by highest priority, then fewest running jobs, then age."""
    return -submission.priority, submission.running, submission.submitted, submission.number


def _find_candidates(
    spec: Spec, offers: Sequence[NodeOffer], rivals: Mapping[str, set[str]], match: NodeMatcher, now: float
) -> list[_Candidate]:
    """Return the nodes on which the job could run without the queues that `rivals` lists for each node."""
    all_nodes = rivals.keys()
    selected = match(spec.where) if spec.where else all_nodes
    candidates = []
    for offer in offers:
        if rivals[offer.node] and offer.node in selected:
            later = _without_queues(offer, rivals[offer.node])
            if not find_obstacles(spec, later, matches=True, now=now):
                candidates.append(_Candidate(offer, later))
    return candidates


def _sort_candidates(candidates: list[_Candidate], submission: ReadyJobs, reserved_nodes: Container[str]) -> None:
    """Sort the candidates in place, the best for the submission's next job first.

    Nodes on which it has failed come last. Otherwise the node that has most of its needs free wins, then one that is
    among `reserved_nodes` already, then the one with the shortest expected wait.
    """
    next_index = submission.ready[0]
    failed_on = submission.avoid.get(next_index, frozenset())

    def rank(candidate: _Candidate) -> tuple[bool, float, bool, float]:
        offer = candidate.current
        return (
            offer.node in failed_on,
            -_free_fraction(submission.spec.needs, offer),
            offer.node not in reserved_nodes,
            _expected_wait(offer),
        )

    candidates.sort(key=rank)


def _count_wanted(spec: Spec, waiting: Sequence[ReadyJobs], best_offer: NodeOffer, waited: float) -> int:
    """Return for how many jobs like `spec` to reserve room. A job on several nodes counts once for each.

    That is the number of such jobs that may start. If even `best_offer` has nothing free for them, it is unknown where
    a job ends first. The number then grows with the seconds that they have `waited`, to cover more nodes. It does not
    grow for a job that partly fits, because that job can wait for the rest on the same node.
    """
    count = 0
    for submission in waiting:
        if submission.spec.needs == spec.needs and submission.spec.where == spec.where:
            if submission.spec.at_once:  # a limit on its running jobs
                left_under_limit = array_allowance(submission)
                count += min(len(submission.ready), left_under_limit)
            else:
                count += len(submission.ready)

    has_nothing_free = _free_fraction(spec.needs, best_offer) == 0
    if has_nothing_free:
        count *= 1 + int(waited / SPREAD_AFTER)
    return min(count * spec.nodes, MAX_JOBS)


def _reserve_in_turn(
    spec: Spec,
    count: int,
    candidates: Sequence[_Candidate],
    rivals: Mapping[str, set[str]],
    shares: dict[str, float],
    own_share: float,
    now: float,
) -> dict[str, Reservation]:
    """Reserve room for up to `count` jobs, one on each node in turn, until this queue's share is no longer smaller.

    `rivals` has, for each node, the queues with a larger share that hold something there. Each reservation is assumed
    to displace the largest of them: the job's weight is subtracted from that queue in `shares`, and added to
    `own_share`. Returns the reservations by node.
    """
    needs = spec.needs
    weight = job_weight(needs)
    reservations: dict[str, Reservation] = {}
    turns = deque(candidate.later for candidate in candidates[:MAX_RESERVED_NODES])
    while turns and count:
        offer = turns.popleft()
        largest_rival = max(rivals[offer.node], key=lambda queue: shares[queue])
        if own_share + EPSILON >= shares[largest_rival]:
            continue  # we have caught up with all rivals on this node, so it gets no more turns
        count -= 1
        own_share += weight
        shares[largest_rival] -= weight

        # Only the amounts matter here, so the queue and the user stay empty.
        old = reservations.get(offer.node, Reservation(queue="", user=""))
        new_gpus = choose_gpus(needs, offer.gpus) or ()
        reservations[offer.node] = replace(
            old, cpus=old.cpus + needs.cpus, memory=old.memory + needs.memory, gpus=(*old.gpus, *new_gpus)
        )

        offer = after_reserving(offer, needs)
        # The node gets another turn if one more job would fit. A job on several nodes needs different ones.
        if spec.nodes == 1 and not find_obstacles(spec, offer, matches=True, now=now):
            turns.append(offer)
    return reservations


def _queue_shares(offers: Sequence[NodeOffer]) -> dict[str, float]:
    """Return the share of each other queue, in CPUs.

    A queue's largest reservation ahead counts too, and stands for its next job. Otherwise its share would drop between
    the end of one job and the start of the next, and the order of the queues would change.
    """
    shares = defaultdict[str, float](float)
    upcoming = defaultdict[str, float](float)
    for offer in offers:
        for reservation in offer.reserved:
            amount = reservation.cpus + GPU_WEIGHT * len(reservation.gpus)
            if reservation.ahead:
                upcoming[reservation.queue] = max(upcoming[reservation.queue], amount)
            else:
                shares[reservation.queue] += amount
    for queue, amount in upcoming.items():
        shares[queue] += amount
    return shares


def _after_placements(
    ready: Sequence[ReadyJobs], offers: Sequence[NodeOffer], placed: Sequence[Placement]
) -> tuple[list[ReadyJobs], list[NodeOffer]]:
    """Return the jobs and offers that remain after the placements."""
    by_number = {submission.number: submission for submission in ready}
    by_node = {offer.node: offer for offer in offers}
    for placement in placed:
        for part in (placement, *placement.peers):  # a job on several nodes has a peer for each further node
            needs = by_number[part.id.number].spec.needs
            by_node[part.node] = after_reserving(by_node[part.node], needs)

    placed_counts = Counter(placement.id.number for placement in placed)
    for number, count in placed_counts.items():
        submission = by_number[number]
        by_number[number] = replace(submission, ready=submission.ready[count:], running=submission.running + count)
    still_waiting = [submission for submission in by_number.values() if submission.ready]
    return still_waiting, list(by_node.values())


def _without_queues(offer: NodeOffer, queues: Collection[str]) -> NodeOffer:
    """Return the offer without the jobs of these queues, and without anything that is reserved ahead."""
    gone = [reservation for reservation in offer.reserved if reservation.queue in queues]
    staying = tuple(
        reservation for reservation in offer.reserved if not reservation.ahead and reservation.queue not in queues
    )

    # An offer computes its free CPUs from `reserved`. Its free memory and its GPUs have to be corrected here.
    memory_free = offer.memory_free
    if memory_free is not None:
        memory_free += sum(reservation.memory for reservation in gone)
    freed_gpus: set[int] = set()
    for reservation in gone:
        freed_gpus.update(reservation.gpus)
    gpus = tuple(replace(gpu, busy=False, free=gpu.memory) if gpu.index in freed_gpus else gpu for gpu in offer.gpus)
    return replace(offer, reserved=staying, memory_free=memory_free, gpus=gpus)


def _expected_wait(offer: NodeOffer) -> float:
    """Return a sort key for how long a job would wait on a node. It is no time, and may be negative.

    CPUs that other queues have reserved ahead raise it, because they are promised already. Those of their running jobs
    lower it, because one of many jobs ends sooner.
    """
    return sum(reservation.cpus if reservation.ahead else -reservation.cpus for reservation in offer.reserved)


def _free_fraction(needs: Needs, offer: NodeOffer) -> float:
    """Return the fraction of the job's needs that is free now, from 0 to 1. The scarcest resource counts."""
    fractions = [1.0]
    if needs.cpus:
        fractions.append(offer.cpus_open / needs.cpus)
    if needs.memory:
        fractions.append((offer.memory_free or 0) / needs.memory)
    if needs.gpus:
        fractions.append(sum(gpu_fits(needs, gpu) for gpu in offer.gpus) / needs.gpus)
    return max(0.0, min(fractions))
