"""Choose each node's feeder in a broadcast, and reroute when a feeder dies, stalls or cannot reach its receiver.

This module does no I/O: it takes events, and returns instructions.

The data is split into numbered parts. A node's feeder sends it these parts, and is another node or the controller (this
machine). Nodes forward each part as soon as it is verified, so they form chains that begin at the controller. A
feeder's lead is the number of parts that it has more than its receiver.

A node that does not deliver is demoted to the end of its chain, where it delays no other node. The first node of a
chain is not demoted for receiving slowly, because there is no rate to compare it with.
"""

from __future__ import annotations

import statistics
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from typing import NamedTuple

Latencies = Mapping[tuple[str, str], float | None]
"""Seconds from one node to another's SSH port.

None means unreachable. A missing pair was not measured, and may work.
"""

UNMEASURED = 10.0
"""The cost of an unmeasured pair, high enough that measured pairs are preferred."""


def link_cost(latencies: Latencies, feeder: str, receiver: str) -> float | None:
    """Return the cost of a link, or None if the receiver is unreachable."""
    return latencies.get((feeder, receiver), UNMEASURED)


def build_chains(nodes: Sequence[str], latencies: Latencies) -> list[list[str]]:
    """Arrange the nodes in as few chains as reachability allows, because the chains share the controller's uplink.

    A chain is extended with the nearest reachable node. The remaining nodes are inserted where they fit, or start a
    new chain.
    """
    remaining = sorted(nodes)
    chains: list[list[str]] = []
    while remaining:
        chains.append(_take_chain(remaining, latencies))
        for name in list(remaining):
            if _insert_node(chains, name, latencies):
                remaining.remove(name)

    # A node that is alone in its chain may fit into a chain that was built after it.
    if len(chains) > 1:
        short_chains = [chain for chain in chains if len(chain) == 1]
        for chain in short_chains:
            chains.remove(chain)
            if not _insert_node(chains, chain[0], latencies):
                chains.append(chain)
    return chains


def _take_chain(remaining: list[str], latencies: Latencies) -> list[str]:
    """Build one chain by always adding the nearest reachable node, and remove its nodes from `remaining`."""

    def count_reachable(name: str) -> int:
        others = [other for other in remaining if other != name]
        return sum(link_cost(latencies, name, other) is not None for other in others)

    # Start with the node that reaches the most others: one behind a firewall would end the chain at once.
    first = max(remaining, key=count_reachable)
    chain = [first]
    remaining.remove(first)
    while True:
        nearest = _find_nearest(chain[-1], remaining, latencies)
        if not nearest:
            return chain
        chain.append(nearest)
        remaining.remove(nearest)


def _find_nearest(name: str, candidates: Sequence[str], latencies: Latencies) -> str | None:
    """Return the candidate that this node reaches at the lowest cost, or None if it reaches none."""
    reachable = []
    for candidate in candidates:
        cost = link_cost(latencies, name, candidate)
        if cost is not None:
            reachable.append((cost, candidate))
    if not reachable:
        return None
    _, nearest = min(reachable)
    return nearest


class _Insertion(NamedTuple):
    """A place in a chain where a node fits, and the cost of its links there."""

    cost: float
    chain: list[str]
    position: int


def _insert_node(chains: list[list[str]], name: str, latencies: Latencies) -> bool:
    """Insert a node at the cheapest position in any chain. Return False if it fits nowhere."""
    insertions = []
    for chain in chains:
        for position in range(len(chain) + 1):
            # At the start of a chain, the controller feeds the node. At the end, the node feeds nobody.
            cost_in = link_cost(latencies, chain[position - 1], name) if position > 0 else 0.0
            cost_out = link_cost(latencies, name, chain[position]) if position < len(chain) else 0.0
            if cost_in is not None and cost_out is not None:
                insertions.append(_Insertion(cost_in + cost_out, chain, position))
    if not insertions:
        return False
    best = min(insertions, key=lambda insertion: insertion.cost)
    best.chain.insert(best.position, name)
    return True


CONTROLLER = ""
"""The controller's name as a feeder."""
MIN_STALL_TIMEOUT = 4.0
"""Minimum seconds before a feeder with undelivered parts counts as stalled."""
STALL_FACTOR = 6.0
"""The stall timeout as a multiple of the median time between parts."""
MAX_LAG = 8
"""Parts that a feeder may be ahead of its receiver; in a healthy chain it is one or two."""
_GAPS_OF_ALL_NODES = 64
_GAPS_PER_NODE = 6
"""How many of the latest times between parts are remembered."""


@dataclass(frozen=True, slots=True)
class Attach:
    """The instruction that `feeder` starts sending the parts from `first` on, except those in `skip`."""

    feeder: str
    receiver: str
    first: int = 0
    skip: tuple[int, ...] = ()


@dataclass(frozen=True, slots=True)
class Detach:
    """The instruction that `feeder` stops sending to `receiver`."""

    feeder: str
    receiver: str


@dataclass(frozen=True, slots=True)
class Drop:
    """The instruction to delete a part, because every node has it."""

    part: int


Instruction = Attach | Detach | Drop


@dataclass(slots=True)
class _SwarmNode:
    """What the swarm knows about one node and the link from its feeder."""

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
    """How often the link to this node was found to be slow."""
    is_demoted: bool = False
    """Moved to the end of the chain and no longer checked for speed."""
    linked: bool = False
    """Whether the link from the current feeder is open."""


class Swarm:
    """Who feeds whom in one broadcast. The methods for events return the instructions that follow from them.

    Times are seconds on any single clock.
    """

    def __init__(self, chains: Sequence[Sequence[str]], latencies: Latencies, now: float = 0.0) -> None:
        self._latencies = dict(latencies)
        self._members: dict[str, _SwarmNode] = {}
        self._failed_links: set[tuple[str, str]] = set()
        self._gaps: list[float] = []
        """Seconds between the most recent parts, over all nodes."""
        self._next_to_drop = 0
        """The oldest part that is not deleted yet. Parts are deleted in order, once all nodes have them."""
        self.produced = 0
        """The number of parts that the controller has packed so far."""
        self.total: int | None = None
        """The number of all parts. None until the last one is packed."""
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
        """Whether the node has all parts."""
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
        """Record an open link, unless the receiver has got another feeder meanwhile."""
        member = self._members.get(receiver)
        if member and member.feeder == feeder:
            member.linked = True
            member.last_arrival = now
            member.initial_lag = max(0, self._lead(member))

    def on_part(self, name: str, part: int, now: float) -> list[Instruction]:
        """Record a verified part on a node. The result says which parts can now be deleted."""
        member = self._members.get(name)
        if member is None or part in member.parts:
            return []
        if member.parts and member.linked:  # the wait for the first part includes the start, so it is no usual gap
            gap = now - member.last_arrival
            self._gaps = [*self._gaps, gap][-_GAPS_OF_ALL_NODES:]
            member.gaps = [*member.gaps, gap][-_GAPS_PER_NODE:]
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
        """Remove a node, give its receivers other feeders, and delete the parts that only this node still needed."""
        gone = self._members.pop(name, None)
        if gone is None:
            return []
        instructions: list[Instruction] = []
        if gone.feeder in self._members or gone.feeder == CONTROLLER:  # a removed feeder takes no instructions
            instructions.append(Detach(gone.feeder, name))
        instructions += self._move_receivers_up(gone, now)
        instructions += self._drop_shared_parts()
        return instructions

    def tick(self, now: float) -> list[Instruction]:
        """Reroute around a stalled or slow node. Call it about once a second; each call handles at most one node."""
        stalled = [member for member in self._members.values() if self._check_for_stall(member, now)]
        for member in stalled:
            feeds_stalled_node = any(other.feeder == member.name for other in stalled)
            if feeds_stalled_node:
                return self._demote(member, now)  # it neither receives nor delivers
        if stalled:
            return self._handle_slow_link(stalled[0], now)

        for member in self._members.values():
            if not self._is_watched(member):
                continue
            is_falling_behind = self._lead(member) >= member.initial_lag + MAX_LAG
            # The first node of a chain may fall behind, because there is no rate to compare it with.
            if is_falling_behind and member.feeder != CONTROLLER:
                return self._handle_slow_link(member, now)
            # `usual_gap` is set when a slow feeder is replaced. If that has not helped, the node itself is slow.
            if member.usual_gap is not None and self._is_still_slow(member, member.usual_gap, now):
                return self._demote(member, now)
        return []

    # decisions

    def _stall_timeout(self) -> float:
        """Return the seconds without a part after which a link counts as stalled. It is longer at the start."""
        if not self._gaps:  # no time between two parts is known yet
            return 4 * MIN_STALL_TIMEOUT
        return max(MIN_STALL_TIMEOUT, STALL_FACTOR * statistics.median(self._gaps))

    def _lead(self, member: _SwarmNode) -> int:
        """Return how many more parts the node's feeder has than the node."""
        ahead = self.produced if member.feeder == CONTROLLER else self.count_parts(member.feeder)
        return ahead - len(member.parts)

    def _is_watched(self, member: _SwarmNode) -> bool:
        """Whether the node's speed matters: it still needs parts, has an open link, and is not demoted yet."""
        return member.linked and not member.is_demoted and not self.is_done(member.name)

    def _check_for_stall(self, member: _SwarmNode, now: float) -> bool:
        """Update `waiting_since`, and return whether the node has waited too long for a part that its feeder has."""
        if not self._is_watched(member) or self._lead(member) <= 0:
            member.waiting_since = None
            return False
        if member.waiting_since is None:
            member.waiting_since = now
        return now - member.waiting_since > self._stall_timeout()

    def _is_still_slow(self, member: _SwarmNode, usual_gap: float, now: float) -> bool:
        """Return whether a new feeder did not help, which means that the receiver itself is slow.

        `usual_gap` is the normal number of seconds between parts.
        """
        if len(member.gaps) >= 3:
            return statistics.median(member.gaps) > 2 * usual_gap
        # Too few parts have arrived for a median, so judge by the present wait.
        if member.waiting_since is None:
            return False
        return now - member.waiting_since > max(MIN_STALL_TIMEOUT, 4 * usual_gap)

    def _handle_slow_link(self, member: _SwarmNode, now: float) -> list[Instruction]:
        """Reroute around the slow link from a node's feeder to the node.

        Either end may be the cause. So replace the feeder first, and demote the receiver if that does not help.
        """
        member.strikes += 1
        if member.strikes > 1 or member.feeder == CONTROLLER:  # the controller cannot be moved
            return self._demote(member, now)
        feeder = self._members[member.feeder]
        # Remember how fast the feeder has received its parts, so that `tick` can judge whether the swap has helped.
        member.usual_gap = statistics.median(feeder.gaps) if feeder.gaps else None
        return self._swap(member, now)

    def _demote(self, member: _SwarmNode, now: float) -> list[Instruction]:
        """Move a node to the end of its chain."""
        receivers = self.receivers(member.name)
        member.is_demoted = True
        instructions = self._move_receivers_up(member, now)
        if receivers:  # otherwise it is already at the end
            tail = self._find_tail(self._members[receivers[0]])
            instructions += self._move_behind(member, tail, now)
        return instructions

    def _swap(self, member: _SwarmNode, now: float) -> list[Instruction]:
        """Move a receiver up to its feeder's feeder, and the feeder to the end of the chain."""
        feeder = self._members[member.feeder]
        feeder.is_demoted = True
        instructions = self._move_receivers_up(feeder, now)
        instructions += self._move_behind(feeder, self._find_tail(member), now)
        return instructions

    def _move_receivers_up(self, member: _SwarmNode, now: float) -> list[Instruction]:
        """Give a node's receivers another feeder, preferably the one that feeds the node itself."""
        instructions: list[Instruction] = []
        for name in self.receivers(member.name):
            receiver = self._members[name]
            new_feeder = self._choose_feeder(receiver, preferred=member.feeder)
            instructions += self._attach(receiver, new_feeder, now)
        return instructions

    def _move_behind(self, member: _SwarmNode, tail: str, now: float) -> list[Instruction]:
        """Let `tail`, the last node of a chain, feed this node. Nothing changes if it cannot reach the node."""
        if tail == member.name or not self._can_reach(tail, member.name):
            return []
        return self._attach(member, tail, now)

    def _reroute(self, member: _SwarmNode, now: float, reason: str) -> list[Instruction]:
        """Find another feeder for a node whose link has failed. If there is none, the node fails with `reason`."""
        old_feeder = self._members.get(member.feeder)  # None for the controller
        above = old_feeder.feeder if old_feeder else CONTROLLER

        # Try to keep one chain: `above -> old -> node -> tail` becomes `above -> node -> tail -> old`.
        if old_feeder and self._can_reach(above, member.name):
            tail = self._find_tail(member)
            if self._can_reach(tail, old_feeder.name):
                instructions = self._attach(member, above, now)
                if not self.receivers(old_feeder.name):  # it stays where it is if it feeds others
                    instructions += self._attach(old_feeder, tail, now)
                return instructions

        new_feeder = self._choose_feeder(member, preferred=above)
        if not self._can_reach(new_feeder, member.name):  # the last resort, the controller, has failed too
            self.failed[member.name] = reason
            return self.remove(member.name, now)
        return self._attach(member, new_feeder, now)

    def _choose_feeder(self, member: _SwarmNode, preferred: str) -> str:
        """Return a feeder for the node: the `preferred` one if possible, else the best other node, else the controller.

        The best node has the fewest receivers, then the lowest latency, and then the most parts.
        """
        downstream = self._find_downstream(member.name)  # as feeders, these would form a loop
        if preferred not in downstream and self._can_reach(preferred, member.name):
            return preferred

        def can_feed(other: _SwarmNode) -> bool:
            return other.name not in downstream and not other.is_demoted and self._can_reach(other.name, member.name)

        def rank(other: _SwarmNode) -> tuple[int, float, int]:
            latency = link_cost(self._latencies, other.name, member.name) or UNMEASURED
            return len(self.receivers(other.name)), latency, -len(other.parts)

        candidates = [other for other in self._members.values() if can_feed(other)]
        if not candidates:
            return CONTROLLER
        return min(candidates, key=rank).name

    def _can_reach(self, feeder: str, receiver: str) -> bool:
        """Whether a link is worth trying: it has not failed before, and was not measured as unreachable."""
        if (feeder, receiver) in self._failed_links or feeder == receiver:
            return False
        if feeder == CONTROLLER:
            return True
        return feeder in self._members and link_cost(self._latencies, feeder, receiver) is not None

    def _find_downstream(self, name: str) -> set[str]:
        """Return the node and all nodes fed through it."""
        reached = {name}
        queue = [name]
        while queue:
            for child in self.receivers(queue.pop()):
                if child not in reached:
                    reached.add(child)
                    queue.append(child)
        return reached

    def _find_tail(self, member: _SwarmNode) -> str:
        """Return the last node of the chain below this one. Where the chain branches, follow the first receiver."""
        name = member.name
        seen = {name}
        while True:
            receivers = [receiver for receiver in self.receivers(name) if receiver not in seen]
            if not receivers:
                return name
            name = receivers[0]
            seen.add(name)

    def _attach(self, member: _SwarmNode, feeder: str, now: float) -> list[Instruction]:
        """Give a node another feeder, and return the instructions that close the old link and open the new one."""
        if feeder == member.feeder:
            return []
        instructions: list[Instruction] = []
        if member.feeder == CONTROLLER or member.feeder in self._members:  # a removed node takes no instructions
            instructions.append(Detach(member.feeder, member.name))
        member.feeder = feeder
        member.last_arrival = now
        member.linked = False
        member.waiting_since = None
        member.gaps.clear()
        return [*instructions, self.build_attach(member.name)]

    def build_attach(self, name: str) -> Attach:
        """Return the instruction that the node's current feeder sends it the parts that it lacks.

        For a node with the parts 0, 1 and 4, `first` is 2 and `skip` is (4,).
        """
        member = self._members[name]
        first = 0
        while first in member.parts:
            first += 1
        later_parts = sorted(part for part in member.parts if part > first)
        return Attach(member.feeder, name, first, skip=tuple(later_parts))

    def _drop_shared_parts(self) -> list[Instruction]:
        """Return instructions to delete the oldest parts, up to the first one that some node still needs."""
        instructions: list[Instruction] = []
        while self._members and all(self._next_to_drop in member.parts for member in self._members.values()):
            instructions.append(Drop(self._next_to_drop))
            self._next_to_drop += 1
        return instructions
