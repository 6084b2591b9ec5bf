"""The network between nodes: their interfaces, the addresses at which they reach each other, and the file `machines.json`.

The file has what is needed while a node is off, or before a job is placed. It can always be observed again.
"""

from __future__ import annotations

import contextlib
import math
import time
from collections import Counter
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from functools import lru_cache
from ipaddress import IPv4Interface, IPv6Interface, ip_interface
from typing import TYPE_CHECKING, Any, NamedTuple

from .._base import store
from ..errors import LockedError, StateError
from ..model import Facts, Node
from ..settings import state_folder
from .health.mutes import get_location
from .probes.facts import INTERFACES, parse_cards, parse_interfaces

if TYPE_CHECKING:
    from ..ssh import Connection

MESH_INTERFACE = "gridtui0"
FIREWALL_HINT = "allow all ports between the nodes: remove firewall_grid_ports, or add the address to firewall_grid"
BLOCKED_FOR = 600.0
"""Seconds for which a failed connection test counts."""
_NAME = "machines"


class Interface(NamedTuple):
    """One address of a node. `name` and `mac` are empty if unknown."""

    name: str
    mac: str
    address: IPv4Interface | IPv6Interface

    @property
    def ip(self) -> str:
        return str(self.address.ip)


@lru_cache(4096)
def split_interfaces(lines: tuple[str, ...]) -> tuple[Interface, ...]:
    """Parse `Facts.interfaces`."""
    interfaces = []
    for line in lines:
        with contextlib.suppress(ValueError):
            name, mac, address = line.split()
            interfaces.append(Interface(name.strip("-"), mac.strip("-"), ip_interface(address)))
    return tuple(interfaces)


async def read_interfaces(connection: Connection) -> tuple[str, ...]:
    """Return the current value of `Facts.interfaces`. Raises SshError."""
    return parse_interfaces(await read_listing(connection))


async def read_listing(connection: Connection) -> bytes:
    """Return the output of `INTERFACES`. Raises SshError."""
    command = f"exec /bin/sh -c 'PATH=$PATH:/usr/sbin:/sbin; {INTERFACES}'"
    return (await connection.run(command, timeout=20)).stdout


def choose_addresses(nodes: Sequence[Node], interfaces: Sequence[Sequence[Interface]]) -> list[Interface]:
    """Return each node's address for the others: on the mesh, else on a network of all, else the one that gridtui logs in to.

    Each node must have an interface.
    """
    mesh = [
        [card for card in listed if card.name == node.vars.get("mesh_interface", MESH_INTERFACE)]
        for node, listed in zip(nodes, interfaces, strict=True)
    ]
    # Every host of containers has the same address on its bridge.
    counts = Counter(card.ip for listed in interfaces for card in listed)
    unique = [[card for card in listed if counts[card.ip] == 1] or listed for listed in interfaces]
    for choices in ([sorted(listed, key=lambda card: card.address.version) for listed in mesh], unique):
        for network in (card.address.network for card in choices[0]):
            in_network = [
                next((card for card in listed if card.address.network == network), None) for listed in choices
            ]
            if all(in_network):
                return list(filter(None, in_network))
    return [listed[0] for listed in (mesh if all(mesh) else unique)]


@dataclass(frozen=True, slots=True)
class Machine:
    """What was last observed about a node. Zero means unknown."""

    interfaces: tuple[str, ...] = ()
    cpus: int = 0
    memory: int = 0
    gpus: int = 0
    rate: float = 0.0
    """Bytes per second at which it has received inputs."""
    latency: dict[str, float] = field(default_factory=dict)
    """Seconds of a round trip to other nodes."""
    blocked: dict[str, float] = field(default_factory=dict)
    """When a connection to other nodes failed."""
    woken: str = ""
    """Identifies the period of uptime that the dispatcher has started."""
    cards: str = ""
    """The result of `parse_cards`."""

    def cannot_reach(self, name: str) -> bool:
        return abs(time.time() - self.blocked.get(name, -math.inf)) < BLOCKED_FOR


_UNKNOWN = Machine()


class MachineStore:
    """`machines.json`. An unusable file counts as empty."""

    def __init__(self) -> None:
        self._stamp: object = None
        self._machines: dict[str, Machine] = {}

    def refresh(self) -> MachineStore:
        """Read the file if it has changed."""
        with contextlib.suppress(OSError, StateError):
            path = state_folder() / f"{_NAME}.json"
            info = path.stat()
            stamp = (info.st_ino, info.st_mtime_ns)
            if stamp != self._stamp:
                self._stamp = stamp
                self._machines = {key: _decode(entry) for key, entry in _list_entries(store.read_json(path)).items()}
        return self

    def get(self, node: Node) -> Machine:
        return self._machines.get(_build_key(node), _UNKNOWN) if self._machines else _UNKNOWN

    def update(self, changes: Iterable[tuple[Node, Mapping[str, Any]]]) -> None:
        """Set fields of `Machine`. A mapping is merged into the stored one. Blocks."""
        changes = list(changes)
        if not changes:
            return
        with contextlib.suppress(StateError, LockedError):
            path = store.ensure_state_dir() / f"{_NAME}.json"
            with store.lock(_NAME, timeout=2.0):
                entries = _list_entries(store.read_json(path))
                for node, values in changes:
                    entry = entries.setdefault(_build_key(node), {})
                    for name, value in values.items():
                        is_merged = isinstance(value, dict) and isinstance(entry.get(name), dict)
                        entry[name] = entry[name] | value if is_merged else value
                store.write_json(path, {"schema": 1, "nodes": entries})
        self.refresh()

    def remember(self, observed: Iterable[tuple[Node, Facts | None]]) -> None:
        """Store the facts that have changed. Blocks."""
        self.refresh()
        changes = []
        for node, facts in observed:
            if facts and facts.interfaces:
                values = {
                    "interfaces": _hide_addresses(node, facts.interfaces),
                    "cards": facts.extra.get("network.cards", ""),
                    "cpus": facts.cpus,
                    "memory": facts.memory,
                    "gpus": len(facts.gpus),
                }
                if any(getattr(self.get(node), name) != value for name, value in values.items()):
                    changes.append((node, values))
        self.update(changes)

    def remember_interfaces(self, node: Node, listing: bytes) -> Machine:
        """Store and return what the result of `read_listing` says. Blocks."""
        lines = _hide_addresses(node, parse_interfaces(listing))
        cards = parse_cards(listing)
        known = self.refresh().get(node)
        if (lines, cards) != (known.interfaces, known.cards):
            self.update([(node, {"interfaces": lines, "cards": cards})])
        return Machine(lines, cards=cards)


def _hide_addresses(node: Node, lines: tuple[str, ...]) -> tuple[str, ...]:
    """An encrypted address is never stored. Its network is enough to wake the node."""
    if "address" not in node.encrypted:
        return lines
    cards = (card for card in split_interfaces(lines) if card.mac and card.address.network.num_addresses > 2)
    return tuple(f"{card.name} {card.mac} {card.address.network[1]}/{card.address.network.prefixlen}" for card in cards)


def _build_key(node: Node) -> str:
    """Inventories share the file, and may use one name for different machines."""
    return f"{node.name} {get_location(node)}"


def _list_entries(document: Any) -> dict[str, dict[str, Any]]:
    entries = document.get("nodes") if isinstance(document, dict) else None
    if not isinstance(entries, dict):
        return {}
    return {key: entry for key, entry in entries.items() if isinstance(entry, dict)}


def _decode(entry: Mapping[str, Any]) -> Machine:
    try:
        return Machine(
            tuple(map(str, entry.get("interfaces", ()))),
            int(entry.get("cpus", 0)),
            int(entry.get("memory", 0)),
            int(entry.get("gpus", 0)),
            float(entry.get("rate", 0)),
            {name: float(value) for name, value in entry.get("latency", {}).items()},
            {name: float(value) for name, value in entry.get("blocked", {}).items()},
            str(entry.get("woken", "")),
            str(entry.get("cards", "")),
        )
    except (TypeError, ValueError, AttributeError, OverflowError):
        return _UNKNOWN
