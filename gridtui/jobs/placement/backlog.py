"""Divide waiting jobs among nodes that will start them by themselves.

A node's *backlog* is the list of jobs that it starts without a dispatcher. Each node gets jobs in proportion to its
*lanes*. A lane is the room for one such job, so a node with four lanes runs four at once. An *offer* says what a node
has free. A *dispatcher* is the local process that otherwise starts each job. A *submission* is one job or an array of
jobs. An *idle job* (`spec.idle`) may only run while nobody uses the node.
"""

from __future__ import annotations

import os
from collections import Counter
from collections.abc import Iterable, Sequence
from dataclasses import replace
from heapq import heapify, heappop, heapreplace

from ..model import Closure, JobId, Placement, ReadyJobs, Spec, StartRequest, get_streamed_stdin, uses_terminal
from ..sandbox import choose_level
from .index import NodeMatcher
from .offers import NodeOffer
from .rules import after_reserving, array_allowance, choose_gpus, find_obstacles, without_own_jobs

MAX_BACKLOG = 1000
"""Jobs per node."""

_Lanes = list[tuple[int, ...]]
"""The lanes of one node, each as the numbers of the GPUs that a job there uses."""


def plan_backlog(
    ready: Sequence[ReadyJobs],
    offers: Sequence[NodeOffer],
    match: NodeMatcher,
    now: float,
    waiting: Iterable[StartRequest] = (),
) -> tuple[list[Placement], dict[int, str | None]]:
    """Choose a node's backlog for each ready job. `waiting` has the jobs that are in backlogs already.

    `match` returns the names of the nodes that a job's selection, `spec.where`, includes.

    Returns the placements in the order of their start. Also returns, for the number of each submission that has jobs
    left over, the reason for that. The reason is None if no node has a lane for these jobs.
    """
    backlogs = _Backlogs(offers, waiting)
    reasons: dict[int, str | None] = {}
    lanes_by_kind: dict[object, dict[str, _Lanes]] = {}
    for submission in sorted(ready, key=lambda other: (-other.priority, other.submitted, other.number)):
        spec = submission.spec
        number = submission.number
        option = find_central_option(spec)
        if option:
            reasons[number] = f"the nodes cannot apply {option} by themselves"
            continue

        # Jobs that agree in these fields have the same lanes, so those are computed only once.
        kind = (spec.needs, spec.sandbox, spec.where, spec.idle is None)
        if kind not in lanes_by_kind:
            names = match(spec.where)
            lanes_by_kind[kind] = {offer.node: _list_lanes(spec, offer, now) for offer in offers if offer.node in names}
        lanes_by_node = {name: lanes for name, lanes in lanes_by_kind[kind].items() if lanes}

        indices = submission.ready
        allowance = array_allowance(submission)  # how many more jobs --at-once lets start; -1 means no limit
        if 0 <= allowance < len(indices):
            reasons[number] = "the nodes cannot apply --at-once by themselves"
            indices = indices[:allowance]
        has_added_all = backlogs.add(submission, indices, lanes_by_node)
        if not has_added_all:
            reasons[number] = f"a node takes {MAX_BACKLOG:,} jobs" if lanes_by_node else None
    return backlogs.placements, reasons


class _Backlogs:
    """The backlogs of all nodes, while jobs are divided among them."""

    def __init__(self, offers: Sequence[NodeOffer], waiting: Iterable[StartRequest]) -> None:
        self.placements: list[Placement] = []
        self._offers = {offer.node: offer for offer in offers}
        self._counts = Counter[str]()
        """The number of jobs in each node's backlog."""
        self._work = {offer.node: offer.cpus_placed / offer.cpus if offer.cpus else 0.0 for offer in offers}
        """How much each node has to do. Each job adds the part of the node that it needs: 0.25 for 2 of 8 CPUs."""

        # `cpus_placed` counts only the jobs that hold CPUs now. Add the jobs that already wait in backlogs.
        for request in waiting:
            offer = self._offers.get(request.node)
            if offer:
                part_of_cpus = request.spec.needs.cpus / (offer.cpus or 1)
                part_of_gpus = len(request.gpus) / (len(offer.gpus) or 1)
                self._counts[request.node] += 1
                self._work[request.node] += max(part_of_cpus, part_of_gpus)

    def add(self, submission: ReadyJobs, indices: Sequence[int | None], lanes_by_node: dict[str, _Lanes]) -> bool:
        """Add a placement for each job, on the node that then has the least work. Returns whether all found room.

        `indices` has the jobs' indices in the submission's array, or only None for a single job.
        """
        sandbox = submission.spec.sandbox
        counts = self._counts
        work = self._work
        # Each entry has the work that a node would have with one more job, and the node's name.
        heap = [
            (work[name] + 1 / len(lanes), name) for name, lanes in lanes_by_node.items() if counts[name] < MAX_BACKLOG
        ]
        heapify(heap)
        for index in indices:
            if not heap:
                return False
            new_work, name = heap[0]
            offer = self._offers[name]
            lanes = lanes_by_node[name]
            level = choose_level(sandbox, offer.levels)
            assert level is not None  # a node has lanes only if one of its sandbox levels suits the job
            gpus = lanes[counts[name] % len(lanes)]  # a node's jobs take its lanes in turn
            limits = offer.limits.for_sandbox(sandbox) if offer.limits else None
            self.placements.append(Placement(JobId(submission.number, index), name, level, gpus, limits))

            work[name] = new_work
            counts[name] += 1
            if counts[name] < MAX_BACKLOG:
                heapreplace(heap, (new_work + 1 / len(lanes), name))
            else:
                heappop(heap)
        return True


def find_central_option(spec: Spec) -> str:
    """Return the first of the job's options that needs a dispatcher, or "" if a node can run the job alone."""
    stdin_file = get_streamed_stdin(spec)
    options = (
        ("--nodes", spec.nodes > 1),
        ("--mpi", spec.mpi),
        ("--verify", spec.verify),
        ("--licence", spec.licences),
        ("--secret", spec.secrets or spec.secret_files),
        ("--user", spec.user),
        ("--tty", uses_terminal(spec)),
        ("--stdin", stdin_file and not os.path.exists(stdin_file)),  # its input is still being streamed
    )
    for option, is_used in options:
        if is_used:
            return option
    return ""


def _list_lanes(spec: Spec, offer: NodeOffer, now: float) -> _Lanes:
    """Return the node's lanes for a job: one for each copy of the job that fits on the empty node.

    The caller has checked that the job's selection of nodes matches this node.
    """
    if spec.idle and offer.owner.word:  # `word` is the owner's reason for refusing idle jobs, if there is one
        return []

    offer = _assume_empty(offer)
    # Ignore whether the node is idle now, and count a share of a GPU as a whole card.
    spec = replace(spec, idle=None, needs=replace(spec.needs, gpu_share=0.0))
    lanes: _Lanes = []
    while len(lanes) < offer.job_slots and not find_obstacles(spec, offer, matches=True, now=now):
        lanes.append(choose_gpus(spec.needs, offer.gpus) or ())
        offer = after_reserving(offer, spec.needs)
    return lanes


def _assume_empty(offer: NodeOffer) -> NodeOffer:
    """Return the offer as if the node had no jobs and no load, and were within the hours that its owner allows.

    Jobs, load and hours are only temporary obstacles. The node itself delays its backlog until they are gone.
    """
    allowed_memory = offer.policy.memory if offer.policy else 0  # the owner's limit for all jobs; 0 means none
    memory_limits = [limit for limit in (offer.memory, allowed_memory) if limit]

    # Remove the jobs of our own queue. A GPU that they have `taken` gets all its memory back.
    gpus = tuple(replace(gpu, free=gpu.memory) if gpu.taken else gpu for gpu in offer.gpus)
    offer = without_own_jobs(replace(offer, gpus=gpus))
    # Remove the load, and what the jobs of other queues have `reserved`.
    offer = replace(offer, load=0.0, reserved=(), memory_free=min(memory_limits, default=None))
    if offer.closure is Closure.OUTSIDE_HOURS:
        offer = replace(offer, closed="", closure=None)
    return offer
