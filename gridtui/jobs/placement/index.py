"""Indexes of the free resources and cached inputs of all nodes during one placement round.

An *offer* says what a node has free. The offers are numbered, and a `node` is such a number. A *node set* is an integer
with one bit per node: `1 << node` is the set of one node, `a & b` has the nodes that are in both sets, and `~a` has all
that are not in `a`.

A job's *profile* holds its requirements. The eligible nodes are computed once per profile, and the sets are updated as
nodes fill. Placing a job therefore costs a few integer operations instead of a scan of all nodes.

A *round* is one pass of the planner over the waiting jobs. A node is *open* unless it refuses all jobs, and *shunned*
if jobs have recently failed there. A *card* is a GPU. It is `taken` if a job of this queue has it, and `busy` if anyone
else has. Its `shared` is the sum of the fractions that jobs hold of it, or 0 if it is free or held as a whole.
"""

from __future__ import annotations

from bisect import bisect_left, bisect_right
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from types import MappingProxyType

from ..model import Idle, Needs, ReadyJobs, Sandbox, SandboxLevel, Spec
from ..sandbox import choose_level
from .distances import choose_close, weigh_transfer
from .offers import NodeOffer, OfferedGpu
from .rules import EPSILON, choose_gpus, find_candidates, gpu_fits, idle_obstacle, job_weight, take_gpus

InputSizes = Mapping[str, int]
"""Bytes by input digest."""


def count_missing(inputs: InputSizes, offer: NodeOffer) -> int:
    """Return the bytes of the inputs that a node lacks."""
    return sum(size for digest, size in inputs.items() if digest not in offer.holds)


class InputLocations:
    """The nodes that have cached each input of one round."""

    def __init__(self, inputs: Iterable[InputSizes], offers: Sequence[NodeOffer]) -> None:
        self._offers = offers
        self._with_known_rate = [node for node, offer in enumerate(offers) if offer.network.rate]
        wanted: set[str] = set()
        for sizes in inputs:
            wanted.update(sizes)
        self._nodes_by_digest: dict[str, list[int]] = {}
        if wanted:
            for node, offer in enumerate(offers):
                for digest in wanted & offer.holds:
                    self._nodes_by_digest.setdefault(digest, []).append(node)

    def by_distance(self, inputs: InputSizes) -> list[int]:
        """Group the nodes by the time to send them these inputs. Returns node sets, the fastest first."""
        total = sum(inputs.values())
        # A node needs its own estimate if its transfer rate is known, or if it has cached some of the inputs.
        cached_bytes = dict.fromkeys(self._with_known_rate, 0)
        for digest, size in inputs.items():
            for node in self._nodes_by_digest.get(digest, ()):
                cached_bytes[node] = cached_bytes.get(node, 0) + size

        # The other nodes have nothing cached and no known rate, so an empty offer stands for all of them.
        all_nodes = (1 << len(self._offers)) - 1
        other_nodes = all_nodes - sum(1 << node for node in cached_bytes)
        # A distance is a coarse grade for the time of a transfer, so many nodes have the same.
        nodes_by_distance = {weigh_transfer(total, NodeOffer(node="")): other_nodes}
        for node, size in cached_bytes.items():
            distance = weigh_transfer(total - size, self._offers[node])
            nodes_by_distance[distance] = nodes_by_distance.get(distance, 0) | (1 << node)
        return [nodes_by_distance[distance] for distance in sorted(nodes_by_distance)]


UNKNOWN = float("-inf")
"""An unknown amount, in which no request fits."""


class CapacityIndex:
    """One resource, such as memory, on all nodes, with the set of nodes that fit each requested amount.

    The amounts are few and known in advance. If jobs request 2 and 8, then `sets[0]` has all nodes, `sets[1]` those
    with at least 2 left, and `sets[2]` those with at least 8. Capacity only shrinks during a round, so a node leaves
    each set at most once.
    """

    __slots__ = ("_amounts", "_last_set", "least", "left", "sets")

    def __init__(self, amounts: Iterable[float], left: Sequence[float]) -> None:
        """`amounts` are those that the jobs of this round request. `left` has what each node has free."""
        requested = set(amounts)
        self._amounts = sorted(amount for amount in requested if amount > 0)
        self.least = 1 if requested and min(requested) > 0 else 0
        """The position in `sets` of the smallest request. It is 0 if some job needs none of this resource."""
        self.left = list(left)
        """What each node has left."""
        self._last_set = [bisect_right(self._amounts, free + EPSILON) for free in self.left]
        """For each node, the position of the last set that has it."""

        sets = [0] * (len(self._amounts) + 1)
        for node, position in enumerate(self._last_set):
            sets[position] |= 1 << node
        # A node that fits an amount also fits all smaller ones.
        for position in reversed(range(len(self._amounts))):
            sets[position] |= sets[position + 1]
        self.sets = sets

    def index(self, amount: float) -> int:
        """Return the position in `sets` of 0 or of an amount that was passed to the constructor."""
        if amount > 0:
            return bisect_left(self._amounts, amount) + 1
        return 0

    def take(self, node: int, amount: float) -> None:
        """Subtract an amount on a node, and remove the node from the sets of the amounts that no longer fit."""
        if amount <= 0:
            return
        left = self.left[node] - amount
        self.left[node] = left
        position = self._last_set[node]
        # `sets[position]` is for the amount `_amounts[position - 1]`, because `sets[0]` is for the amount 0.
        while position > 0 and self._amounts[position - 1] > left + EPSILON:
            self.sets[position] ^= 1 << node  # the node is in the set, so this removes it
            position -= 1
            self._last_set[node] = position


class GpuIndex:
    """The GPUs of all nodes, with node sets for each kind of request, such as "2 GPUs with 10 GB free"."""

    def __init__(self, requests: Iterable[Needs], offers: Sequence[NodeOffer]) -> None:
        needs_by_kind = {_gpu_kind(needs): needs for needs in requests if needs.gpus}
        self._index_by_kind = {kind: index for index, kind in enumerate(needs_by_kind)}
        self._requests = list(needs_by_kind.values())
        """One example of each kind of request."""
        self._gpus = [offer.gpus for offer in offers]
        """The cards of each node. They change as jobs take them."""
        self._all_nodes = (1 << len(offers)) - 1

        gpu_nodes = [(node, gpus) for node, gpus in enumerate(self._gpus) if gpus]
        self._having: list[int] = []
        """For each of `_requests`, the set of the nodes on which enough cards are free now."""
        self._owning: list[int] = []
        """For each of `_requests`, the set of the nodes that have enough cards once this queue's jobs have ended."""
        for needs in self._requests:
            self._having.append(sum(1 << node for node, gpus in gpu_nodes if choose_gpus(needs, gpus) is not None))
            self._owning.append(sum(1 << node for node, gpus in gpu_nodes if _has_gpus(needs, gpus)))
        self._nodes_with_shared_card = {node for node, gpus in gpu_nodes if any(gpu.shared for gpu in gpus)}

    def index(self, needs: Needs) -> int:
        """Return the number of this kind of request, for `having` and `owning`. It is -1 for a job without GPUs."""
        return self._index_by_kind[_gpu_kind(needs)] if needs.gpus else -1

    def having(self, index: int) -> int:
        """Return the nodes that have enough free GPUs for a kind of request."""
        return self._all_nodes if index < 0 else self._having[index]

    def owning(self, index: int) -> int:
        """Return the nodes that have enough GPUs for a kind of request, including those that this queue uses."""
        return self._all_nodes if index < 0 else self._owning[index]

    def sharing(self, needs: Needs) -> int:
        """Return the nodes on which the job's share fits on a card that is already shared."""
        nodes = 0
        for node in self._nodes_with_shared_card:
            if any(gpu.shared and gpu_fits(needs, gpu) for gpu in self._gpus[node]):
                nodes |= 1 << node
        return nodes

    def lacking(self, node: int, needs: Needs) -> int:
        """Return how many more GPUs this queue's jobs must release on the node before the job fits."""
        untaken = sum(not gpu.taken for gpu in find_candidates(needs, self._gpus[node]))
        return max(0, needs.gpus - untaken)

    def take(self, node: int, needs: Needs) -> tuple[int, ...]:
        """Allocate GPUs for a job that fits on the node, and return their numbers."""
        chosen = choose_gpus(needs, self._gpus[node])
        assert chosen is not None
        self._mark_taken(node, chosen, needs.gpu_share)
        if needs.gpu_share:
            self._nodes_with_shared_card.add(node)
        return chosen

    def reserve(self, node: int, needs: Needs) -> None:
        """Keep other jobs off the GPUs that a waiting job will need on a node.

        Free cards are reserved first. If these are too few, shared cards are reserved too, so that no further job gets
        a part of them and they become free in the end.
        """
        candidates = find_candidates(needs, self._gpus[node])
        # Leave out the cards that someone else uses, and those that one of our jobs holds as a whole.
        cards = [gpu for gpu in candidates if not gpu.busy and (gpu.shared or not gpu.taken)]
        cards.sort(key=lambda gpu: gpu.shared)  # free cards first, then the least shared
        self._mark_taken(node, [gpu.index for gpu in cards[: needs.gpus]], share=0.0)

    def _mark_taken(self, node: int, chosen: Collection[int], share: float) -> None:
        """Take the chosen cards, and remove the node from the sets of the requests that no longer fit.

        `share` is the fraction to take of each card. 0 takes the whole card.
        """
        self._gpus[node] = take_gpus(self._gpus[node], chosen, share)
        bit = 1 << node
        for index, needs in enumerate(self._requests):
            if self._having[index] & bit and choose_gpus(needs, self._gpus[node]) is None:
                self._having[index] ^= bit


def _gpu_kind(needs: Needs) -> tuple[int, int, float, str]:
    """Return the part of a job's needs that decides which GPUs suit it."""
    return needs.gpus, needs.gpu_memory, needs.gpu_share, needs.gpu_id


def _has_gpus(needs: Needs, gpus: Iterable[OfferedGpu]) -> bool:
    """Whether enough of the cards would suit the job if this queue's jobs did not use them."""
    suitable = 0
    for gpu in find_candidates(needs, gpus):
        is_large_enough = gpu.memory is None or gpu.memory >= needs.gpu_memory
        if is_large_enough and not gpu.busy:
            suitable += 1
    return suitable >= needs.gpus


STEPS = 64
"""A node's fullness is measured in steps, from 0 for an empty node to `STEPS - 1` for a full one."""
_DIGIT_ONE = ord("1")
NodeMatcher = Callable[[str], Collection[str]]
"""Resolves a selection to node names."""


@dataclass(slots=True, eq=False)
class JobProfile:
    """The requirements of one specification, as indexes of this round."""

    needs: Needs
    pack: bool
    """Prefer full nodes to empty ones."""
    nodes: int
    """Eligible nodes, regardless of free resources."""
    levels: Sequence[SandboxLevel | None]
    """The sandbox level that the job would get on each node."""
    cpus: int
    """Like `memory` and `disk`, this is no amount, but the result of `CapacityIndex.index`."""
    memory: int
    disk: int
    gpus: int
    """The result of `GpuIndex.index`: -1 if the job needs no GPU."""
    cost: float
    """How much one such job adds to its user's usage, in CPUs."""
    preferred: Sequence[int] = ()
    """Node sets with cached inputs, best first."""
    last: int = 0
    """The previous node, as a bit. Packing continues there."""
    fullness: int = 0
    """A lower bound on the fullness of eligible nodes, which only grows during a round."""


@dataclass(slots=True)
class _ProfileCache:
    """Results that many profiles share. Each `int` is the node set that meets the requirement in the key."""

    where: dict[str, int] = field(default_factory=dict)
    sandbox: dict[Sandbox, tuple[int, list[SandboxLevel | None]]] = field(default_factory=dict)
    owners: dict[frozenset[str], int] = field(default_factory=dict)
    idle: dict[Idle, int] = field(default_factory=dict)
    profiles: dict[tuple[object, ...], JobProfile] = field(default_factory=dict)


class NodeIndex:
    """The nodes of one round. Ties are broken by name."""

    def __init__(
        self,
        offers: Iterable[NodeOffer],
        ready: Sequence[ReadyJobs],
        match: NodeMatcher,
        now: float,
        inputs: Mapping[int, InputSizes] = MappingProxyType({}),
    ) -> None:
        """Index the `offers` for the requests of the `ready` jobs. `inputs` has their inputs by submission number."""
        offers = sorted(offers, key=lambda offer: offer.node)
        self.offers = offers
        self._match = match
        self._now = now
        self._number_by_name = {offer.node: node for node, offer in enumerate(offers)}
        self._cache = _ProfileCache()
        self._locations = InputLocations(inputs.values(), offers)

        # The indexes that end in `_most` have what is free once this queue's jobs have ended.
        requests = [submission.spec.needs for submission in ready]
        cpu_amounts = {needs.cpus for needs in requests}
        self._cpus = CapacityIndex(cpu_amounts, [offer.cpus_open for offer in offers])
        self._cpus_most = CapacityIndex(cpu_amounts, [offer.cpus_most for offer in offers])
        memory_amounts = {needs.memory for needs in requests}
        self._memory = CapacityIndex(memory_amounts, [_or_unknown(offer.memory_free) for offer in offers])
        most_memory = [_or_unknown(offer.memory_free) + offer.memory_placed for offer in offers]
        self._memory_most = CapacityIndex(memory_amounts, most_memory)
        disk_amounts = {needs.disk for needs in requests}
        self._disk = CapacityIndex(disk_amounts, [_or_unknown(offer.disk_free) for offer in offers])
        self._gpus = GpuIndex(requests, offers)
        self._job_slots = [offer.job_slots for offer in offers]
        """How many more jobs each node accepts."""
        self._wall_limits = [
            (node, offer.policy.wall) for node, offer in enumerate(offers) if offer.policy and offer.policy.wall
        ]
        """The nodes whose owners limit a job's run time, each with that limit."""

        self._open = self._to_set(node for node, offer in enumerate(offers) if not offer.closed)
        self._with_slots = self._to_set(node for node, offer in enumerate(offers) if offer.job_slots > 0)
        shunned = self._to_set(node for node, offer in enumerate(offers) if offer.shunned)
        self._reliable = ~shunned if shunned else 0
        """The nodes without recent failures. If no node has any, it is 0, so that `choose_node` can skip this test."""

        self._steps_per_cpu = [STEPS / offer.cpus if offer.cpus else 0.0 for offer in offers]
        self._steps_per_byte = [STEPS / offer.memory if offer.memory else 0.0 for offer in offers]
        self._fullness_of = [self._compute_fullness(node) for node in range(len(offers))]
        self._nodes_by_fullness = [0] * STEPS
        for node, step in enumerate(self._fullness_of):
            self._nodes_by_fullness[step] |= 1 << node

    def profile(self, spec: Spec, inputs: InputSizes | None) -> JobProfile:
        """Return the profile for a specification. Jobs with the same requirements and no inputs share one."""
        needs = spec.needs
        sandbox = spec.sandbox
        # The key has every requirement that a profile depends on. `wall` is the job's time limit.
        # With 100,000 specifications, plain values hash much faster than dataclasses.
        key = (
            needs.cpus,
            needs.memory,
            _gpu_kind(needs) if needs.gpus else None,
            needs.disk,
            needs.wall if self._wall_limits else None,
            spec.where,
            spec.pack,
            sandbox.least + 8 * sandbox.most + 64 * sandbox.weakest,  # three values below 8 in one number
            sandbox.image != "",
            spec.idle,
        )
        job_profile = self._cache.profiles.get(key)
        if job_profile is None:
            job_profile = self._build_profile(spec)
            self._cache.profiles[key] = job_profile
        if inputs:
            return replace(job_profile, preferred=self._locations.by_distance(inputs))
        return job_profile

    def _build_profile(self, spec: Spec) -> JobProfile:
        """Find the nodes that a job may use, and the positions of its needs in the indexes."""
        nodes, levels = self._sandboxed(spec.sandbox)
        nodes &= self._open & self._matching(spec.where)
        if spec.idle is not None:
            nodes &= self._idle_nodes(spec.idle)
        needs = spec.needs
        if needs.wall and self._wall_limits:
            too_strict = self._to_set(node for node, limit in self._wall_limits if needs.wall > limit)
            nodes &= ~too_strict
        return JobProfile(
            needs,
            spec.pack,
            nodes,
            levels,
            cpus=self._cpus.index(needs.cpus),
            memory=self._memory.index(needs.memory),
            disk=self._disk.index(needs.disk),
            gpus=self._gpus.index(needs),
            cost=job_weight(needs),
        )

    def is_full(self) -> bool:
        """Whether no node fits even the smallest request of this round."""
        with_cpus = self._cpus.sets[self._cpus.least]
        with_memory = self._memory.sets[self._memory.least]
        with_room = self._open & self._with_slots & with_cpus & with_memory
        return not with_room

    def fitting(self, profile: JobProfile) -> int:
        """Return the nodes that can run the job now."""
        nodes = profile.nodes & self._with_slots & self._cpus.sets[profile.cpus]
        if profile.memory:
            nodes &= self._memory.sets[profile.memory]
        if profile.disk:
            nodes &= self._disk.sets[profile.disk]
        if profile.gpus >= 0:
            nodes &= self._gpus.having(profile.gpus)
        return nodes

    def possible(self, profile: JobProfile) -> int:
        """Return the nodes that can run the job once this queue's jobs there have ended."""
        return (
            profile.nodes
            & self._cpus_most.sets[profile.cpus]
            & self._memory_most.sets[profile.memory]
            & self._disk.sets[profile.disk]
            & self._gpus.owning(profile.gpus)
        )

    def choose_node(self, profile: JobProfile, fitting: int, among: int) -> int:
        """Return the best node of `among`.

        `fitting` has all nodes with room for the profile, and `among` those of them that this job may use. It must not
        be empty.

        Reliable nodes come first, then those with a shared GPU that suits the job, then those with cached inputs.
        Fullness decides among the rest, and finally the name.
        """
        nodes = among
        if self._reliable:
            nodes = (nodes & self._reliable) or nodes
        if profile.needs.gpu_share:
            nodes = (nodes & self._gpus.sharing(profile.needs)) or nodes
        for preferred in profile.preferred:
            if nodes & preferred:
                nodes &= preferred
                break

        if profile.pack:  # stay on the previous node while it qualifies, and then take the fullest
            if not nodes & profile.last:
                profile.last = self._find_fullest(nodes)
            return profile.last.bit_length() - 1  # the number of that bit

        # Find the lowest step of fullness that has a fitting node. The search for the profile's next job will start
        # there. That job may be allowed other nodes than this one, so test `fitting` and not `nodes`.
        by_fullness = self._nodes_by_fullness
        step = profile.fullness
        while not fitting & by_fullness[step]:
            step += 1
        profile.fullness = step

        # From there, find the emptiest of the remaining nodes. The lowest number has the first name.
        emptiest = nodes & by_fullness[step]
        while not emptiest:
            step += 1
            emptiest = nodes & by_fullness[step]
        lowest_bit = emptiest & -emptiest
        return lowest_bit.bit_length() - 1

    def _find_fullest(self, nodes: int) -> int:
        """Return the fullest node of a non-empty set, as a set of one."""
        step = STEPS - 1
        while not nodes & self._nodes_by_fullness[step]:
            step -= 1
        fullest = nodes & self._nodes_by_fullness[step]
        return fullest & -fullest  # only the lowest bit

    def choose_ranks(self, profile: JobProfile, count: int, avoided: Collection[str]) -> list[int]:
        """Return the nodes for a job that needs `count` of them, or an empty list if it has to wait.

        The nodes should be close to each other. After that, cached inputs and fullness decide, as in `choose_node`.
        The nodes named in `avoided` are a last resort. Nodes that cannot reach each other are chosen only if waiting
        would not help.
        """
        fitting = self.fitting(profile)
        if fitting.bit_count() < count:
            return []
        chosen, is_connected = choose_close(self._sort_offers(profile, fitting), count, avoided)
        if not is_connected:
            fitting_later = fitting | self.possible(profile)
            _, is_connected_later = choose_close(self._sort_offers(profile, fitting_later), count, avoided)
            if is_connected_later:
                return []  # wait for nodes that can reach each other
        return [self._number_by_name[offer.node] for offer in chosen]

    def _sort_offers(self, profile: JobProfile, nodes: int) -> list[NodeOffer]:
        """Return the offers of a node set, the best for the job first: by cached inputs, then by fullness."""

        def rank(node: int) -> tuple[int, int]:
            fullness = self._fullness_of[node]
            if profile.pack:
                fullness = -fullness
            for distance, preferred in enumerate(profile.preferred):
                if preferred & (1 << node):
                    return distance, fullness
            return 0, fullness  # the job has no inputs, so all nodes are equally near

        return [self.offers[node] for node in sorted(members(nodes), key=rank)]

    def closest_fit(self, profile: JobProfile, nodes: int, stay: str = "") -> int:
        """Return the node of a set that lacks the least of the job's needs. The node named `stay` wins a tie."""
        needs = profile.needs

        def rank(node: int) -> tuple[float, bool]:
            offer = self.offers[node]
            # Each is the part of the node's total that must still become free.
            cpus = (needs.cpus - self._cpus.left[node]) / max(offer.cpus, 1.0)
            memory = (needs.memory - self._memory.left[node]) / (offer.memory or 1) if needs.memory else 0.0
            gpus = self._gpus.lacking(node, needs) / max(len(offer.gpus), 1) if needs.gpus else 0.0
            return max(cpus, memory, gpus), offer.node != stay

        return min(members(nodes), key=rank)

    def take(self, profile: JobProfile, node: int) -> tuple[int, ...]:
        """Allocate a job's resources on a node, and return its GPUs."""
        self._reserve(profile.needs, node)
        self._job_slots[node] -= 1
        if self._job_slots[node] <= 0:
            self._with_slots &= ~(1 << node)
        return self._gpus.take(node, profile.needs) if profile.gpus >= 0 else ()

    def reserve(self, profile: JobProfile, node: int) -> None:
        """Withhold a waiting job's resources on a node from other jobs."""
        self._reserve(profile.needs, node)
        if profile.needs.gpus:
            self._gpus.reserve(node, profile.needs)

    def node_set(self, names: Iterable[str]) -> int:
        """Return the set of the nodes with these names. Names without an offer are ignored."""
        numbers = self._number_by_name
        return self._to_set([numbers[name] for name in names if name in numbers])

    def of_other_owners(self, owners: frozenset[str] | None) -> int:
        """Return the nodes that belong to none of `owners`."""
        if not owners:
            return ~0  # all nodes
        if owners not in self._cache.owners:
            self._cache.owners[owners] = self._to_set(
                node for node, offer in enumerate(self.offers) if offer.owned_by not in owners
            )
        return self._cache.owners[owners]

    def _reserve(self, needs: Needs, node: int) -> None:
        """Subtract a job's CPUs, memory and disk space on a node, and update the node's fullness."""
        self._cpus.take(node, needs.cpus)
        if needs.memory:
            self._memory.take(node, needs.memory)
        if needs.disk:
            self._disk.take(node, needs.disk)
        old_step = self._fullness_of[node]
        new_step = self._compute_fullness(node)
        if new_step != old_step:
            bit = 1 << node
            self._nodes_by_fullness[old_step] ^= bit
            self._nodes_by_fullness[new_step] |= bit
            self._fullness_of[node] = new_step

    def _compute_fullness(self, node: int) -> int:
        """Return the node's fullness, from 0 to `STEPS - 1`. CPUs or memory count, whichever is fuller."""
        # The free part of each resource is scaled so that the node's total is `STEPS`.
        free_steps = self._cpus.left[node] * self._steps_per_cpu[node]
        steps_per_byte = self._steps_per_byte[node]
        if steps_per_byte:  # it is 0 if the node's memory is unknown
            free_memory_steps = self._memory.left[node] * steps_per_byte
            if free_memory_steps < free_steps:  # faster than min(), and this runs for each job
                free_steps = free_memory_steps
        if free_steps >= STEPS:
            return 0
        if free_steps > 1:
            return int(STEPS - free_steps)
        return STEPS - 1

    def _to_set(self, nodes: Iterable[int]) -> int:
        """Return the set of these nodes. It is written as a binary number, whose last digit stands for node 0."""
        digits = bytearray(b"0") * (len(self.offers) or 1)
        for node in nodes:
            digits[-1 - node] = _DIGIT_ONE
        return int(digits, 2)

    def _matching(self, where: str) -> int:
        """Return the nodes that match a selection. An empty selection matches all open nodes."""
        if not where:
            return self._open
        if where not in self._cache.where:
            self._cache.where[where] = self.node_set(self._match(where))
        return self._cache.where[where]

    def _sandboxed(self, sandbox: Sandbox) -> tuple[int, list[SandboxLevel | None]]:
        """Return the nodes that can provide the sandbox, and for each node the level that it would use, if any."""
        cached = self._cache.sandbox.get(sandbox)
        if cached is not None:
            return cached
        distinct_levels = {offer.levels for offer in self.offers}
        choices = {available: choose_level(sandbox, available) for available in distinct_levels}
        levels = [choices[offer.levels] for offer in self.offers]
        nodes = self._to_set(node for node, level in enumerate(levels) if level is not None)
        self._cache.sandbox[sandbox] = nodes, levels
        return nodes, levels

    def _idle_nodes(self, idle: Idle) -> int:
        """Return the open nodes that meet a job's conditions for being idle."""
        nodes = self._cache.idle.get(idle)
        if nodes is None:
            nodes = self._to_set(
                node
                for node, offer in enumerate(self.offers)
                if not offer.closed and not idle_obstacle(idle, offer, self._now)
            )
            self._cache.idle[idle] = nodes
        return nodes


def members(nodes: int) -> Iterator[int]:
    """Yield the node numbers of a set in ascending order."""
    while nodes:
        lowest_bit = nodes & -nodes  # in two's complement, a number and its negative share only that bit
        yield lowest_bit.bit_length() - 1
        nodes ^= lowest_bit


def _or_unknown(amount: int | None) -> float:
    return UNKNOWN if amount is None else float(amount)
