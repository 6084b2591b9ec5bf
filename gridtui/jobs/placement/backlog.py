"""Divide waiting jobs among nodes that will start them by themselves, in proportion to how many each can run at once."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Sequence
from dataclasses import replace
from heapq import heapify, heappop, heapreplace

from ..model import Closure, JobId, Placement, ReadyJobs, Spec, StartRequest, uses_terminal
from ..sandbox import choose_level
from .index import NodeMatcher
from .offers import NodeOffer
from .rules import after_reserving, array_allowance, choose_gpus, find_obstacles, without_own_jobs

MAX_BACKLOG = 1000
"""Jobs per node."""


def plan_backlog(
    ready: Sequence[ReadyJobs],
    offers: Sequence[NodeOffer],
    match: NodeMatcher,
    now: float,
    waiting: Iterable[StartRequest] = (),
) -> tuple[list[Placement], dict[int, str | None]]:
    """Return placements in the order of their start, and by submission why jobs remain.

    `waiting` is in the backlogs already. The reason is None if none of the offers can run the jobs alone.
    """
    placements: list[Placement] = []
    reasons: dict[int, str | None] = {}
    counts = Counter[str]()
    work = {offer.node: offer.cpus_placed / offer.cpus if offer.cpus else 0.0 for offer in offers}
    known: dict[object, dict[str, list[tuple[int, ...]]]] = {}
    by_name = {offer.node: offer for offer in offers}
    for request in waiting:
        offer = by_name.get(request.node)
        if offer:
            counts[request.node] += 1
            work[request.node] += max(
                request.spec.needs.cpus / (offer.cpus or 1), len(request.gpus) / (len(offer.gpus) or 1)
            )
    for submission in sorted(ready, key=lambda other: (-other.priority, other.submitted, other.number)):
        spec = submission.spec
        number = submission.number
        reason = find_central_option(spec)
        if reason:
            reasons[number] = f"the nodes cannot apply {reason} by themselves"
            continue
        kind = (spec.needs, spec.sandbox, spec.where, spec.idle is None)
        if kind not in known:
            names = match(spec.where)
            known[kind] = {offer.node: _list_lanes(spec, offer, now) for offer in offers if offer.node in names}
        lanes = {name: own for name, own in known[kind].items() if own}
        heap = [(work[name] + 1 / len(own), name) for name, own in lanes.items() if counts[name] < MAX_BACKLOG]
        heapify(heap)
        if 0 <= (allowed := array_allowance(submission)) < len(submission.ready):
            reasons[number] = "the nodes cannot apply --at-once by themselves"
        for index in submission.ready[:allowed] if allowed >= 0 else submission.ready:
            if not heap:
                reasons[number] = f"a node takes {MAX_BACKLOG:,} jobs" if lanes else None
                break
            work[heap[0][1]], name = heap[0]
            level = choose_level(spec.sandbox, by_name[name].levels)
            limits = by_name[name].limits
            assert level is not None
            gpus = lanes[name][counts[name] % len(lanes[name])]
            placements.append(
                Placement(JobId(number, index), name, level, gpus, limits and limits.for_sandbox(spec.sandbox))
            )
            counts[name] += 1
            if counts[name] < MAX_BACKLOG:
                heapreplace(heap, (work[name] + 1 / len(lanes[name]), name))
            else:
                heappop(heap)
    return placements, reasons


def find_central_option(spec: Spec) -> str:
    """Return an option that needs a dispatcher, or ""."""
    uses = (("--nodes", spec.nodes > 1), ("--mpi", spec.mpi), ("--verify", spec.verify), ("--licence", spec.licences))
    others = (("--secret", spec.secrets or spec.secret_files), ("--user", spec.user), ("--tty", uses_terminal(spec)))
    return next((option for option, is_used in (*uses, *others) if is_used), "")


def _list_lanes(spec: Spec, offer: NodeOffer, now: float) -> list[tuple[int, ...]]:
    """Return the GPUs of each job that fits on the node once it is empty. The node itself waits for owners, load and other users."""
    if spec.idle and offer.owner.word:
        return []
    memory = min(filter(None, (offer.memory, offer.policy.memory if offer.policy else 0)), default=None)
    gpus = tuple(replace(gpu, free=gpu.memory) if gpu.taken else gpu for gpu in offer.gpus)
    offer = replace(
        without_own_jobs(replace(offer, gpus=gpus)),
        load=0.0,
        reserved=(),
        memory_free=memory,
    )
    if offer.closure is Closure.OUTSIDE_HOURS:
        offer = replace(offer, closed="", closure=None)
    spec = replace(spec, idle=None, needs=replace(spec.needs, gpu_share=0.0))
    lanes = list[tuple[int, ...]]()
    while len(lanes) < offer.job_slots and not find_obstacles(spec, offer, True, now):
        lanes.append(choose_gpus(spec.needs, offer.gpus) or ())
        offer = after_reserving(offer, spec.needs)
    return lanes
