"""Choose each node's feeder, and reroute when a feeder dies, stalls or cannot reach its receiver. No I/O: events in, instructions out.

A feeder is another node or the controller. Nodes forward each part as soon as it is verified. A node that does not deliver is demoted to
the end of its chain, where it delays no other node. The first node of a chain is not demoted for receiving slowly, because there is no rate
to compare it with.
"""

from __future__ import annotations

import statistics
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field

Latencies = Mapping[tuple[str, str], float | None]
"""Seconds from one node to another's SSH port. None means unreachable. A missing pair was not measured and may work."""

UNMEASURED = 10.0
"""The cost of an unmeasured pair, high enough that measured pairs are preferred."""


def link_cost(latencies: Latencies, feeder: str, receiver: str) -> float | None:
    """Return the cost of a link, or None if the receiver is unreachable."""
    return latencies.get((feeder, receiver), UNMEASURED)


def build_chains(nodes: Sequence[str], latencies: Latencies) -> list[list[str]]:
    """Arrange the nodes in as few chains as reachability allows, because the chains share the controller's uplink.

    A chain is extended with the nearest reachable node. Remaining nodes are inserted where they fit, or start a new chain.
    """
    left = sorted(nodes)
    result: list[list[str]] = []
    while left:
        # Start with the node that reaches the most others: one behind a firewall would end the chain at once.
        first = max(
            left, key=lambda name: sum(link_cost(latencies, name, other) is not None for other in left if other != name)
        )
        chain = [first]
        left.remove(first)
        while nearest := _find_nearest(chain[-1], left, latencies):
            chain.append(nearest)
            left.remove(nearest)
        result.append(chain)
        for name in list(left):
            if _insert_node(result, name, latencies):
                left.remove(name)
    for chain in [chain for chain in result if len(chain) == 1 and len(result) > 1]:
        result.remove(chain)
        if not _insert_node(result, chain[0], latencies):
            result.append(chain)
    return result


def _find_nearest(name: str, left: Sequence[str], latencies: Latencies) -> str | None:
    candidates = [(latency, other) for other in left if (latency := link_cost(latencies, name, other)) is not None]
    return min(candidates)[1] if candidates else None


def _insert_node(result: list[list[str]], name: str, latencies: Latencies) -> bool:
    """Insert a node at the cheapest position. Return False if it fits nowhere."""
    best: tuple[float, list[str], int] | None = None
    for chain in result:
        for index in range(len(chain) + 1):
            before = link_cost(latencies, chain[index - 1], name) if index else 0.0
            after = link_cost(latencies, name, chain[index]) if index < len(chain) else 0.0
            if before is not None and after is not None and (best is None or before + after < best[0]):
                best = (before + after, chain, index)
    if best is None:
        return False
    best[1].insert(best[2], name)
    return True


CONTROLLER = ""
"""The controller's name as a feeder."""
MIN_STALL_TIMEOUT = 4.0
"""Minimum seconds before a feeder with undelivered parts counts as stalled."""
STALL_FACTOR = 6.0
"""The stall timeout as a multiple of the median time between parts."""
MAX_LAG = 8
"""Parts that a feeder may be ahead of its receiver; in a healthy chain it is one or two."""


@dataclass(frozen=True, slots=True)
class Attach:
    """`feeder` starts sending the parts from `first` on, except `skip`."""

    feeder: str
    receiver: str
    first: int = 0
    skip: tuple[int, ...] = ()


@dataclass(frozen=True, slots=True)
class Detach:
    """`feeder` stops sending to `receiver`."""

    feeder: str
    receiver: str


@dataclass(frozen=True, slots=True)
class Drop:
    """Every node has this part, so it can be deleted."""

    part: int


Instruction = Attach | Detach | Drop


@dataclass(slots=True)
class _SwarmNode:
    name: str
    feeder: str
    parts: set[int] = field(default_factory=set)
    last_arrival: float = 0.0
    """When the last part arrived, or the feeder changed."""
    waiting_since: float | None = None
    """Since when the feeder has had undelivered parts."""
    gaps: list[float] = field(default_factory=list)
    """Seconds between the most recent parts."""
    initial_lag: int = 0
    """The feeder's lead in parts when the link was opened."""
    usual_gap: float | None = None
    """The usual seconds between parts upstream, recorded when a slow feeder was replaced."""
    strikes: int = 0
    is_demoted: bool = False
    """Moved to the end of the chain and no longer checked for speed."""
    linked: bool = False


class Swarm:
    """The topology of one broadcast. Times are seconds on any single clock."""

    def __init__(self, chains: Sequence[Sequence[str]], latencies: Latencies, now: float = 0.0) -> None:
        self._latencies = dict(latencies)
        self._members: dict[str, _SwarmNode] = {}
        self._failed_links: set[tuple[str, str]] = set()
        self._gaps: list[float] = []
        self._dropped = 0
        self.produced = 0
        self.total: int | None = None
        self.failed: dict[str, str] = {}
        """Nodes that no feeder can reach, with the last error."""
        for chain in chains:
            feeder = CONTROLLER
            for name in chain:
                self._members[name] = _SwarmNode(name, feeder, last_arrival=now)
                feeder = name

    # queries

    @property
    def nodes(self) -> list[str]:
        return list(self._members)

    @property
    def feeders(self) -> Mapping[str, str]:
        """Maps receivers to feeders."""
        return {member.name: member.feeder for member in self._members.values()}

    def count_parts(self, name: str) -> int:
        return len(self._members[name].parts) if name in self._members else 0

    def has_part(self, name: str, part: int) -> bool:
        return name in self._members and part in self._members[name].parts

    def is_done(self, name: str) -> bool:
        return self.total is not None and self.count_parts(name) == self.total

    def is_demoted(self, name: str) -> bool:
        return name in self._members and self._members[name].is_demoted

    def receivers(self, feeder: str) -> list[str]:
        return [member.name for member in self._members.values() if member.feeder == feeder]

    # events

    def start(self) -> list[Instruction]:
        """Return the initial instructions."""
        return [Attach(member.feeder, member.name) for member in self._members.values()]

    def produce(self, count: int, *, last: bool = False) -> None:
        """Record that the controller has packed `count` parts, which is all of them if `last`."""
        self.produced = count
        if last:
            self.total = count

    def on_linked(self, feeder: str, receiver: str, now: float) -> None:
        """Record an open link."""
        member = self._members.get(receiver)
        if member and member.feeder == feeder:
            member.linked = True
            member.last_arrival = now
            member.initial_lag = max(0, self._lead(member))

    def on_part(self, name: str, part: int, now: float) -> list[Instruction]:
        """Record a verified part on a node."""
        member = self._members.get(name)
        if member is None or part in member.parts:
            return []
        if member.parts and member.linked:
            for gaps, limit in ((self._gaps, 64), (member.gaps, 6)):
                gaps.append(now - member.last_arrival)
                del gaps[:-limit]
        member.parts.add(part)
        member.last_arrival = now
        member.waiting_since = None
        return self._drop_shared_parts()

    def on_link_failed(self, feeder: str, receiver: str, now: float, reason: str = "") -> list[Instruction]:
        """Reroute after a link could not be opened or failed repeatedly."""
        self._failed_links.add((feeder, receiver))
        member = self._members.get(receiver)
        if member is None or member.feeder != feeder:
            return []
        return self._reroute(member, now, reason)

    def remove(self, name: str, now: float) -> list[Instruction]:
        """Remove a node and move its receivers up."""
        gone = self._members.pop(name, None)
        if gone is None:
            return []
        instructions: list[Instruction] = []
        if gone.feeder in self._members or gone.feeder == CONTROLLER:
            instructions.append(Detach(gone.feeder, name))
        return [*instructions, *self._move_receivers_up(gone, now), *self._drop_shared_parts()]

    def tick(self, now: float) -> list[Instruction]:
        """Reroute around stalled and slow nodes. Call about once a second."""
        stalled = [member for member in self._members.values() if self._is_stalled(member, now)]
        for member in stalled:
            if any(other.feeder == member.name for other in stalled):
                return self._demote(member, now)  # it neither receives nor delivers
        for member in stalled:
            return self._handle_slow_link(member, now)
        for member in self._members.values():
            if self.is_done(member.name) or member.is_demoted or not member.linked:
                continue
            if member.feeder != CONTROLLER and self._lead(member) >= member.initial_lag + MAX_LAG:
                return self._handle_slow_link(member, now)
            if member.usual_gap is not None and self._is_still_slow(member, member.usual_gap, now):
                return self._demote(member, now)
        return []

    # decisions

    def _stall_timeout(self) -> float:
        if not self._gaps:
            return 4 * MIN_STALL_TIMEOUT
        return max(MIN_STALL_TIMEOUT, STALL_FACTOR * statistics.median(self._gaps))

    def _lead(self, member: _SwarmNode) -> int:
        ahead = self.produced if member.feeder == CONTROLLER else self.count_parts(member.feeder)
        return ahead - len(member.parts)

    def _is_stalled(self, member: _SwarmNode, now: float) -> bool:
        if self.is_done(member.name) or member.is_demoted or not member.linked or self._lead(member) <= 0:
            member.waiting_since = None
            return False
        member.waiting_since = now if member.waiting_since is None else member.waiting_since
        return now - member.waiting_since > self._stall_timeout()

    def _is_still_slow(self, member: _SwarmNode, usual: float, now: float) -> bool:
        """Return whether a new feeder did not help, which means that the receiver is slow."""
        if len(member.gaps) >= 3:
            return statistics.median(member.gaps) > 2 * usual
        return member.waiting_since is not None and now - member.waiting_since > max(MIN_STALL_TIMEOUT, 4 * usual)

    def _handle_slow_link(self, member: _SwarmNode, now: float) -> list[Instruction]:
        """Either end may be the cause: replace the feeder first, and demote the receiver if that does not help."""
        member.strikes += 1
        if member.strikes > 1 or member.feeder == CONTROLLER:
            return self._demote(member, now)
        above = self._members[member.feeder]
        member.usual_gap = statistics.median(above.gaps) if above.gaps else None
        return self._swap(member, now)

    def _demote(self, member: _SwarmNode, now: float) -> list[Instruction]:
        """Move a node to the end of its chain."""
        children = self.receivers(member.name)
        member.is_demoted = True
        instructions = self._move_receivers_up(member, now)
        if children:
            instructions += self._move_behind(member, self._tail(self._members[children[0]]), now)
        return instructions

    def _swap(self, member: _SwarmNode, now: float) -> list[Instruction]:
        """Move a receiver up to its feeder's feeder, and the feeder to the end of the chain."""
        feeder = self._members[member.feeder]
        feeder.is_demoted = True
        return [*self._move_receivers_up(feeder, now), *self._move_behind(feeder, self._tail(member), now)]

    def _move_receivers_up(self, member: _SwarmNode, now: float) -> list[Instruction]:
        """Give a node's receivers another feeder, preferably its own."""
        instructions: list[Instruction] = []
        for name in self.receivers(member.name):
            child = self._members[name]
            instructions += self._attach(child, self._choose_feeder(child, member.feeder), now)
        return instructions

    def _move_behind(self, member: _SwarmNode, tail: str, now: float) -> list[Instruction]:
        if tail == member.name or not self._can_reach(tail, member.name):
            return []
        return self._attach(member, tail, now)

    def _reroute(self, member: _SwarmNode, now: float, reason: str) -> list[Instruction]:
        """Find another feeder after a link failure."""
        feeder = self._members.get(member.feeder)
        above = feeder.feeder if feeder else CONTROLLER
        if feeder and self._can_reach(above, member.name):
            tail = self._tail(member)
            if self._can_reach(tail, feeder.name):
                instructions = self._attach(member, above, now)
                return instructions if self.receivers(feeder.name) else instructions + self._attach(feeder, tail, now)
        chosen = self._choose_feeder(member, above)
        if not self._can_reach(chosen, member.name):
            self.failed[member.name] = reason
            return self.remove(member.name, now)
        return self._attach(member, chosen, now)

    def _choose_feeder(self, member: _SwarmNode, first: str) -> str:
        """Prefer `first`, then the reachable node with the fewest receivers and lowest latency, then the controller."""
        if self._can_reach(first, member.name) and first not in self._downstream(member.name):
            return first
        below = self._downstream(member.name)
        others = [
            other
            for other in self._members.values()
            if other.name not in below and not other.is_demoted and self._can_reach(other.name, member.name)
        ]
        best = min(
            others,
            key=lambda other: (
                len(self.receivers(other.name)),
                link_cost(self._latencies, other.name, member.name) or UNMEASURED,
                -len(other.parts),
            ),
            default=None,
        )
        return best.name if best else CONTROLLER

    def _can_reach(self, feeder: str, receiver: str) -> bool:
        if (feeder, receiver) in self._failed_links or feeder == receiver:
            return False
        return feeder == CONTROLLER or (
            feeder in self._members and link_cost(self._latencies, feeder, receiver) is not None
        )

    def _downstream(self, name: str) -> set[str]:
        """Return the node and all nodes fed through it."""
        reached = {name}
        queue = [name]
        while queue:
            for child in self.receivers(queue.pop()):
                if child not in reached:
                    reached.add(child)
                    queue.append(child)
        return reached

    def _tail(self, member: _SwarmNode) -> str:
        name = member.name
        seen = {member.name}
        while children := [child for child in self.receivers(name) if child not in seen]:
            name = children[0]
            seen.add(name)
        return name

    def _attach(self, member: _SwarmNode, feeder: str, now: float) -> list[Instruction]:
        if feeder == member.feeder:
            return []
        instructions: list[Instruction] = []
        if member.feeder == CONTROLLER or member.feeder in self._members:
            instructions.append(Detach(member.feeder, member.name))
        member.feeder = feeder
        member.last_arrival = now
        member.linked = False
        member.waiting_since = None
        member.gaps.clear()
        return [*instructions, self.build_attach(member.name)]

    def build_attach(self, name: str) -> Attach:
        """Return the instruction for a node's current feeder, without the parts that the node has."""
        member = self._members[name]
        first = 0
        while first in member.parts:
            first += 1
        return Attach(member.feeder, name, first, tuple(sorted(part for part in member.parts if part > first)))

    def _drop_shared_parts(self) -> list[Instruction]:
        instructions: list[Instruction] = []
        while self._members and all(self._dropped in member.parts for member in self._members.values()):
            instructions.append(Drop(self._dropped))
            self._dropped += 1
        return instructions
