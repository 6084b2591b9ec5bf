"""Indexes of the free resources and cached inputs of all nodes during one placement round.

Nodes are numbered, and a node set is an integer with one bit per node. Eligible nodes are computed once per job profile, and the sets are
updated as nodes fill. Placing a job therefore costs a few integer operations instead of a scan of all nodes.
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
        self._with_rate = [node for node, offer in enumerate(offers) if offer.network.rate]
        wanted = frozenset(digest for sizes in inputs for digest in sizes)
        self._nodes: dict[str, list[int]] = {}
        if wanted:
            for node, offer in enumerate(offers):
                for digest in wanted & offer.holds:
                    self._nodes.setdefault(digest, []).append(node)

    def by_distance(self, inputs: InputSizes) -> list[int]:
        """Return node sets, by the time to send them the inputs."""
        total = sum(inputs.values())
        held = dict.fromkeys(self._with_rate, 0)
        for digest, size in inputs.items():
            for node in self._nodes.get(digest, ()):
                held[node] = held.get(node, 0) + size
        others = (1 << len(self._offers)) - 1 - sum(1 << node for node in held)
        sets = {weigh_transfer(total, NodeOffer("")): others}
        for node, size in held.items():
            far = weigh_transfer(total - size, self._offers[node])
            sets[far] = sets.get(far, 0) | 1 << node
        return [sets[far] for far in sorted(sets)]


UNKNOWN = float("-inf")
"""An unknown amount, in which no request fits."""


class CapacityIndex:
    """One resource on all nodes, with the set of nodes that fit each requested amount. Every node fits an amount of 0.

    The amounts are few and known in advance. Capacity only shrinks during a round, so a node leaves each set at most once.
    """

    __slots__ = ("_amounts", "_at", "least", "left", "sets")

    def __init__(self, amounts: Iterable[float], left: Sequence[float]) -> None:
        requested = set(amounts)
        self._amounts = sorted(amount for amount in requested if amount > 0)
        self.least = int(bool(requested) and min(requested) > 0)
        """The `index` of the smallest request."""
        self.left = list(left)
        sets = [0] * (len(self._amounts) + 1)
        self._at = [bisect_right(self._amounts, have + EPSILON) for have in self.left]
        for node, at in enumerate(self._at):
            sets[at] |= 1 << node
        for at in range(len(self._amounts) - 1, -1, -1):
            sets[at] |= sets[at + 1]
        self.sets = sets
        """Node sets, by the `index` of an amount."""

    def index(self, amount: float) -> int:
        """Return the position in `sets` of 0 or of an amount that was passed to the constructor."""
        return bisect_left(self._amounts, amount) + 1 if amount > 0 else 0

    def take(self, node: int, amount: float) -> None:
        if amount <= 0:
            return
        self.left[node] = left = self.left[node] - amount
        at = self._at[node]
        amounts = self._amounts
        if at and amounts[at - 1] > left + EPSILON:
            bit = 1 << node
            while at and amounts[at - 1] > left + EPSILON:
                self.sets[at] ^= bit
                at -= 1
            self._at[node] = at


class GpuIndex:
    """The GPUs of all nodes, with a node set for each requested combination of count and memory."""

    def __init__(self, requests: Iterable[Needs], offers: Sequence[NodeOffer]) -> None:
        kinds = {_gpu_kind(needs): needs for needs in requests if needs.gpus}
        self._at = {kind: at for at, kind in enumerate(kinds)}
        self._requests = list(kinds.values())
        self._left = [offer.gpus for offer in offers]
        self._all = (1 << len(offers)) - 1
        with_gpus = [(at, gpus) for at, gpus in enumerate(self._left) if gpus]
        self._sets = [
            sum(1 << at for at, gpus in with_gpus if choose_gpus(needs, gpus) is not None) for needs in self._requests
        ]
        self._owners = [sum(1 << at for at, gpus in with_gpus if _has_gpus(needs, gpus)) for needs in self._requests]
        self._shared = {at for at, gpus in with_gpus if any(gpu.shared for gpu in gpus)}

    def index(self, needs: Needs) -> int:
        return self._at[_gpu_kind(needs)] if needs.gpus else -1

    def having(self, index: int) -> int:
        return self._all if index < 0 else self._sets[index]

    def owning(self, index: int) -> int:
        """Return the nodes that have such GPUs, including those that this queue uses."""
        return self._all if index < 0 else self._owners[index]

    def sharing(self, needs: Needs) -> int:
        """Return the nodes on which the job's part fits on a card that is already shared."""
        return sum(1 << at for at in self._shared if any(gpu.shared and gpu_fits(needs, gpu) for gpu in self._left[at]))

    def lacking(self, at: int, needs: Needs) -> int:
        return max(0, needs.gpus - sum(not gpu.taken for gpu in find_candidates(needs, self._left[at])))

    def take(self, at: int, needs: Needs) -> tuple[int, ...]:
        chosen = choose_gpus(needs, self._left[at])
        assert chosen is not None
        self._mark(at, chosen, needs.gpu_share)
        if needs.gpu_share:
            self._shared.add(at)
        return chosen

    def reserve(self, at: int, needs: Needs) -> None:
        """Reserve as many of the requested GPUs as are free. Shared cards come next, so that new parts cannot keep the job out."""
        cards = [
            gpu for gpu in find_candidates(needs, self._left[at]) if not gpu.busy and (gpu.shared or not gpu.taken)
        ]
        self._mark(at, [gpu.index for gpu in sorted(cards, key=lambda gpu: gpu.shared)][: needs.gpus], 0.0)

    def _mark(self, at: int, chosen: Collection[int], share: float) -> None:
        self._left[at] = take_gpus(self._left[at], chosen, share)
        bit = 1 << at
        for index, needs in enumerate(self._requests):
            if self._sets[index] & bit and choose_gpus(needs, self._left[at]) is None:
                self._sets[index] ^= bit


def _gpu_kind(needs: Needs) -> tuple[int, int, float, str]:
    return needs.gpus, needs.gpu_memory, needs.gpu_share, needs.gpu_id


def _has_gpus(needs: Needs, gpus: Iterable[OfferedGpu]) -> bool:
    gpus = find_candidates(needs, gpus)
    return sum(not gpu.busy and (gpu.memory is None or gpu.memory >= needs.gpu_memory) for gpu in gpus) >= needs.gpus


STEPS = 64
"""Resolution of node fullness."""
NodeMatcher = Callable[[str], Collection[str]]
"""Resolves a selection to node names."""


@dataclass(slots=True, eq=False)
class JobProfile:
    """The requirements of one specification, as indexes of this round."""

    needs: Needs
    pack: bool
    nodes: int
    """Eligible nodes, regardless of free resources."""
    levels: Sequence[SandboxLevel | None]
    cpus: int
    memory: int
    disk: int
    gpus: int
    cost: float
    """See `job_weight`."""
    preferred: Sequence[int] = ()
    """Node sets with cached inputs, best first."""
    last: int = 0
    """The previous node, as a bit. Packing continues there."""
    fullness: int = 0
    """A lower bound on the fullness of eligible nodes, which only grows during a round."""


@dataclass(slots=True)
class _ProfileCache:
    """Results that many profiles share."""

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
        self.offers = offers = sorted(offers, key=lambda offer: offer.node)
        self._match = match
        self._now = now
        self._number = {offer.node: at for at, offer in enumerate(offers)}
        needs = [submission.spec.needs for submission in ready]
        amounts = {need.cpus for need in needs}
        self._cpus = CapacityIndex(amounts, [offer.cpus_open for offer in offers])
        self._cpus_most = CapacityIndex(amounts, [offer.cpus_most for offer in offers])
        amounts = {need.memory for need in needs}
        self._memory = CapacityIndex(amounts, [_or_unknown(offer.memory_free) for offer in offers])
        self._memory_most = CapacityIndex(
            amounts, [_or_unknown(offer.memory_free) + offer.memory_placed for offer in offers]
        )
        self._disk = CapacityIndex({need.disk for need in needs}, [_or_unknown(offer.disk_free) for offer in offers])
        self._gpus = GpuIndex(needs, offers)
        self._locations = InputLocations(inputs.values(), offers)
        self._job_slots = [offer.job_slots for offer in offers]
        self._open = self._set(at for at, offer in enumerate(offers) if not offer.closed)
        self._with_slots = self._set(at for at, offer in enumerate(offers) if offer.job_slots > 0)
        shunned = self._set(at for at, offer in enumerate(offers) if offer.shunned)
        self._reliable = ~shunned if shunned else 0
        self._steps_per_cpu = [STEPS / offer.cpus if offer.cpus else 0.0 for offer in offers]
        self._steps_per_byte = [STEPS / offer.memory if offer.memory else 0.0 for offer in offers]
        self._full = [self._step(at) for at in range(len(offers))]
        self._fullness = [0] * STEPS
        for at, step in enumerate(self._full):
            self._fullness[step] |= 1 << at
        self._wall_limits = [
            (at, offer.policy.wall) for at, offer in enumerate(offers) if offer.policy and offer.policy.wall
        ]
        self._cache = _ProfileCache()

    def profile(self, spec: Spec, inputs: InputSizes | None) -> JobProfile:
        needs = spec.needs
        sandbox = spec.sandbox
        # With 100,000 specifications, plain values hash much faster than dataclasses.
        key = (
            needs.cpus,
            needs.memory,
            needs.gpus and _gpu_kind(needs),
            needs.disk,
            needs.wall if self._wall_limits else None,
            spec.where,
            spec.pack,
            sandbox.least + 8 * sandbox.most + 64 * sandbox.weakest,
            sandbox.image != "",
            spec.idle,
        )
        job_profile = self._cache.profiles.get(key)
        if job_profile is None:
            job_profile = self._cache.profiles[key] = self._build_profile(spec)
        return replace(job_profile, preferred=self._locations.by_distance(inputs)) if inputs else job_profile

    def _build_profile(self, spec: Spec) -> JobProfile:
        nodes, levels = self._sandboxed(spec.sandbox)
        nodes &= self._open & self._matching(spec.where)
        if spec.idle is not None:
            nodes &= self._idle_nodes(spec.idle)
        needs = spec.needs
        if needs.wall and self._wall_limits:
            nodes &= ~self._set(at for at, wall in self._wall_limits if needs.wall > wall)
        return JobProfile(
            needs,
            spec.pack,
            nodes,
            levels,
            self._cpus.index(needs.cpus),
            self._memory.index(needs.memory),
            self._disk.index(needs.disk),
            self._gpus.index(needs),
            job_weight(needs),
        )

    def is_full(self) -> bool:
        """Whether no node fits even the smallest request of this round."""
        cpus = self._cpus
        memory = self._memory
        return not self._open & self._with_slots & cpus.sets[cpus.least] & memory.sets[memory.least]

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
        """Return the best node of `among`, a non-empty subset of `fitting`: by reliability, cached inputs, fullness, then name."""
        nodes = among
        if self._reliable:
            nodes = nodes & self._reliable or nodes
        if profile.needs.gpu_share:
            nodes = nodes & self._gpus.sharing(profile.needs) or nodes
        for preferred in profile.preferred:
            if nodes & preferred:
                nodes &= preferred
                break
        fullness = self._fullness
        if profile.pack:
            if not nodes & profile.last:
                at = next(step for step in range(STEPS - 1, -1, -1) if nodes & fullness[step])
                candidates = nodes & fullness[at]
                profile.last = candidates & -candidates
            return profile.last.bit_length() - 1
        at = profile.fullness
        while not fitting & fullness[at]:
            at += 1
        profile.fullness = at
        while not (candidates := nodes & fullness[at]):
            at += 1
        return (candidates & -candidates).bit_length() - 1

    def choose_ranks(self, profile: JobProfile, count: int, avoided: Collection[str]) -> list[int]:
        """Return the nodes for a job on several, or none if it has to wait. Only closeness outweighs the order of `choose_node`."""

        def choose(nodes: int) -> tuple[list[NodeOffer], bool]:
            def weigh(at: int) -> tuple[int, int]:
                far = next((far for far, near in enumerate(profile.preferred) if near >> at & 1), 0)
                return far, -self._full[at] if profile.pack else self._full[at]

            return choose_close([self.offers[at] for at in sorted(members(nodes), key=weigh)], count, avoided)

        fitting = self.fitting(profile)
        if fitting.bit_count() < count:
            return []
        chosen, is_connected = choose(fitting)
        if not is_connected and choose(fitting | self.possible(profile))[1]:
            return []
        return [self._number[offer.node] for offer in chosen]

    def closest_fit(self, profile: JobProfile, nodes: int, stay: str = "") -> int:
        """Return the node that lacks the least of the job's needs, preferring `stay` on a tie."""
        needs = profile.needs

        def lack(at: int) -> tuple[float, bool, int]:
            offer = self.offers[at]
            cpus = (needs.cpus - self._cpus.left[at]) / max(offer.cpus, 1.0)
            memory = (needs.memory - self._memory.left[at]) / (offer.memory or 1) if needs.memory else 0.0
            gpus = self._gpus.lacking(at, needs) / max(len(offer.gpus), 1) if needs.gpus else 0.0
            return max(cpus, memory, gpus), offer.node != stay, at

        return min(lack(at) for at in members(nodes))[2]

    def take(self, profile: JobProfile, at: int) -> tuple[int, ...]:
        """Allocate a job's resources on a node, and return its GPUs."""
        self._reserve(profile.needs, at)
        self._job_slots[at] = free = self._job_slots[at] - 1
        if free <= 0:
            self._with_slots &= ~(1 << at)
        return self._gpus.take(at, profile.needs) if profile.gpus >= 0 else ()

    def reserve(self, profile: JobProfile, at: int) -> None:
        """Withhold a waiting job's resources on a node from other jobs."""
        self._reserve(profile.needs, at)
        if profile.needs.gpus:
            self._gpus.reserve(at, profile.needs)

    def node_set(self, names: Iterable[str]) -> int:
        return self._set(at for name in names if (at := self._number.get(name)) is not None)

    def of_other_owners(self, owners: frozenset[str] | None) -> int:
        """Return the nodes that belong to none of `owners`."""
        if not owners:
            return -1
        if owners not in self._cache.owners:
            self._cache.owners[owners] = self._set(
                at for at, offer in enumerate(self.offers) if offer.owned_by not in owners
            )
        return self._cache.owners[owners]

    def _reserve(self, needs: Needs, at: int) -> None:
        self._cpus.take(at, needs.cpus)
        if needs.memory:
            self._memory.take(at, needs.memory)
        if needs.disk:
            self._disk.take(at, needs.disk)
        old = self._full[at]
        new = self._step(at)
        if new != old:
            bit = 1 << at
            self._fullness[old] ^= bit
            self._fullness[new] |= bit
            self._full[at] = new

    def _step(self, at: int) -> int:
        """Return the fullness step of CPUs or memory, whichever is fuller."""
        left = self._cpus.left[at] * self._steps_per_cpu[at]
        per_byte = self._steps_per_byte[at]
        if per_byte and (memory := self._memory.left[at] * per_byte) < left:
            left = memory
        return 0 if left >= STEPS else int(STEPS - left) if left > 1 else STEPS - 1

    def _set(self, numbers: Iterable[int]) -> int:
        digits = bytearray(b"0") * (len(self.offers) or 1)
        for at in numbers:
            digits[-1 - at] = 49
        return int(digits, 2)

    def _matching(self, where: str) -> int:
        if not where:
            return self._open
        if where not in self._cache.where:
            self._cache.where[where] = self.node_set(self._match(where))
        return self._cache.where[where]

    def _sandboxed(self, sandbox: Sandbox) -> tuple[int, list[SandboxLevel | None]]:
        cached = self._cache.sandbox.get(sandbox)
        if cached is None:
            known = {levels: choose_level(sandbox, levels) for levels in {offer.levels for offer in self.offers}}
            levels = [known[offer.levels] for offer in self.offers]
            nodes = self._set(at for at, level in enumerate(levels) if level is not None)
            cached = self._cache.sandbox[sandbox] = (nodes, levels)
        return cached

    def _idle_nodes(self, idle: Idle) -> int:
        nodes = self._cache.idle.get(idle)
        if nodes is None:
            nodes = self._cache.idle[idle] = self._set(
                at
                for at, offer in enumerate(self.offers)
                if not offer.closed and not idle_obstacle(idle, offer, self._now)
            )
        return nodes


def members(nodes: int) -> Iterator[int]:
    """Yield the node numbers of a set in ascending order."""
    while nodes:
        bit = nodes & -nodes
        yield bit.bit_length() - 1
        nodes ^= bit


def _or_unknown(amount: int | None) -> float:
    return UNKNOWN if amount is None else float(amount)
