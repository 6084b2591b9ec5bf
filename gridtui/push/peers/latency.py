"""Measure which nodes of a broadcast can reach each other, and how fast.

The members are the nodes that take part. Each runs onnode.sh, which answers the command `reach NUMBER ADDRESS PORT`
with the message `trip NUMBER REPLY`. NUMBER identifies the other member. A member's `ready` holds what its script has
reported at the start, such as the address and port of its sshd.
"""

from __future__ import annotations

import asyncio
import contextlib
import ipaddress
from collections.abc import Callable, Sequence
from itertools import permutations

from .member import RelayMember, is_small_number
from .swarm import Latencies

_MEASURE_TIMEOUT = 4.0
"""Seconds for all latency measurements. Pairs without a result count as unmeasured."""
_NEIGHBOUR_OFFSETS = (-2, -1, 1, 2)
"""Each node measures the two nodes before it and the two after it, in address order."""
_FULL_MESH = 4
"""Up to this many nodes, all pairs are measured. Each probe costs the server more than the client."""


async def measure_latencies(
    members: Sequence[RelayMember],
    events: asyncio.Queue[tuple[RelayMember, list[str]]],
    on_lost: Callable[[RelayMember, str], None],
) -> Latencies:
    """Measure the time that neighbours need to connect to each other's SSH port.

    The result has the seconds for each pair of names, or None where the first cannot reach the second. A pair without
    an answer is left out.

    `events` delivers each message of a node as a list of fields. When a node's channel ends, the message is
    `lost REASON`. `on_lost` then gets that node and the reason.
    """
    pending = set()  # the pairs whose first node has not answered yet
    for member, other in _choose_pairs(sorted(members, key=_address_key)):
        assert other.ready
        member.send("reach", str(other.number), other.ready.address, str(other.ready.port))
        pending.add((member.name, other.name))

    name_by_number = {str(member.number): member.name for member in members}
    replies: dict[tuple[str, str], str] = {}
    with contextlib.suppress(TimeoutError):
        async with asyncio.timeout(_MEASURE_TIMEOUT):
            while pending:
                member, fields = await events.get()
                match fields:
                    case ["trip", number, reply] if (member.name, name_by_number.get(number)) in pending:
                        pair = (member.name, name_by_number[number])
                        pending.remove(pair)
                        replies[pair] = reply
                    case ["lost", *reason]:
                        # This node will not answer any more, so stop waiting for its measurements.
                        pending = {(source, target) for source, target in pending if source != member.name}
                        on_lost(member, " ".join(reason))
    return _parse_replies(replies)


def _parse_replies(replies: dict[tuple[str, str], str]) -> Latencies:
    """Convert each reply to seconds. "none" means unreachable, and any other word that the node could not measure."""
    latencies: dict[tuple[str, str], float | None] = {}
    for pair, reply in replies.items():
        if reply == "none":
            latencies[pair] = None
        elif is_small_number(reply):
            latencies[pair] = int(reply) / 1e6  # from microseconds
    return latencies


def _choose_pairs(members: Sequence[RelayMember]) -> list[tuple[RelayMember, RelayMember]]:
    """Return the pairs in which the first node measures the second. The members count as a ring."""
    if len(members) <= _FULL_MESH:
        return list(permutations(members, 2))
    pairs = []
    for position, member in enumerate(members):
        for offset in _NEIGHBOUR_OFFSETS:
            neighbour = members[(position + offset) % len(members)]
            pairs.append((member, neighbour))
    return pairs


def _address_key(member: RelayMember) -> tuple[int, bytes]:
    """Return a key that sorts nodes by their IP addresses, with IPv4 first."""
    assert member.ready
    address = ipaddress.ip_address(member.ready.address)
    return address.version, address.packed
