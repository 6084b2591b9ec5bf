"""The network between nodes: their interfaces, the addresses at which they reach each other, and `machines.json`.

That file has what is needed while a node is off, or before a job is placed. It can always be observed again. The *mesh*
is the private network that gridtui can set up between the nodes.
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
from itertools import chain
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
    """Parse `Facts.interfaces`. Invalid lines are skipped.

    A line looks like `eth0 52:54:00:12:34:56 192.0.2.4/24`, with `-` for an unknown name or MAC address.
    """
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
    """Run the shell script `INTERFACES`, which lists a node's interfaces, and return its output. Raises SshError."""
    from ..ssh import portable  # imported late, because only callers with a connection need it

    script = f"PATH=$PATH:/usr/sbin:/sbin\n{INTERFACES}"  # an ordinary login may not find `ip`
    # `portable` makes a command that runs the script with sh, whatever the login shell is.
    result = await connection.run(portable(script), timeout=20)
    return result.stdout


def choose_addresses(nodes: Sequence[Node], interfaces: Sequence[Sequence[Interface]]) -> list[Interface]:
    """Return the address at which the other nodes should reach each node.

    `interfaces[i]` lists the interfaces of `nodes[i]`, and must not be empty. It begins with the address that gridtui
    logs in to. The preference is:

    1. A network of the mesh that all nodes share, with IPv4 before IPv6.
    2. Any other network that all nodes share.
    3. Each node's first address on the mesh, if all nodes are on the mesh.
    4. Each node's first address that no other interface has.
    """
    # `on_mesh`, `on_mesh_ipv4_first` and `unique` each have one list of interfaces per node.
    on_mesh = []
    for node, own_interfaces in zip(nodes, interfaces, strict=True):
        mesh_name = node.vars.get("mesh_interface", MESH_INTERFACE)
        on_mesh.append([interface for interface in own_interfaces if interface.name == mesh_name])
    on_mesh_ipv4_first = [sorted(own, key=lambda interface: interface.address.version) for own in on_mesh]
    unique = _drop_duplicate_addresses(interfaces)

    shared = _find_shared_network(on_mesh_ipv4_first) or _find_shared_network(unique)
    if shared:
        return shared
    candidates = on_mesh if all(on_mesh) else unique
    return [own_interfaces[0] for own_interfaces in candidates]


def _drop_duplicate_addresses(interfaces: Sequence[Sequence[Interface]]) -> list[Sequence[Interface]]:
    """Return each node's interfaces without the addresses that occur twice, unless that would leave it none.

    Every host of containers, for example, has the same address on its bridge.
    """
    counts = Counter(card.ip for card in chain.from_iterable(interfaces))
    remaining: list[Sequence[Interface]] = []
    for cards in interfaces:
        unique_cards = [card for card in cards if counts[card.ip] == 1]
        remaining.append(unique_cards or cards)
    return remaining


def _find_shared_network(interfaces: Sequence[Sequence[Interface]]) -> list[Interface] | None:
    """Return one interface of each node, all in the same network; None if the nodes share no network."""
    for candidate in interfaces[0]:
        network = candidate.address.network
        chosen = []
        for cards in interfaces:
            in_network = [card for card in cards if card.address.network == network]
            if in_network:
                chosen.append(in_network[0])
        if len(chosen) == len(interfaces):
            return chosen
    return None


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
    """The physical cards below each bridge, bond or VLAN: the result of `parse_cards`."""

    def cannot_reach(self, name: str) -> bool:
        """Whether a connection from this node to the node `name` has failed recently."""
        failed_at = self.blocked.get(name, -math.inf)
        return abs(time.time() - failed_at) < BLOCKED_FOR


_UNKNOWN = Machine()


class MachineStore:
    """Reads and writes `machines.json`, which has a `Machine` for each node. An unusable file counts as empty."""

    def __init__(self) -> None:
        self._stamp: object = None
        """The inode and mtime of the file when it was last read."""
        self._machines: dict[str, Machine] = {}

    def refresh(self) -> MachineStore:
        """Read the file if it has changed, and return this store."""
        with contextlib.suppress(OSError, StateError):
            path = state_folder() / f"{_NAME}.json"
            info = path.stat()
            stamp = (info.st_ino, info.st_mtime_ns)
            if stamp != self._stamp:
                self._stamp = stamp
                entries = _list_entries(store.read_json(path))
                self._machines = {key: _decode(entry) for key, entry in entries.items()}
        return self

    def get(self, node: Node) -> Machine:
        """Return what was known about a node at the last `refresh`; an empty `Machine` if nothing was."""
        if not self._machines:
            return _UNKNOWN  # saves building the key
        return self._machines.get(_build_key(node), _UNKNOWN)

    def update(self, changes: Iterable[tuple[Node, Mapping[str, Any]]]) -> None:
        """Store new values for some fields of `Machine`, for each of these nodes. Blocks; errors are ignored."""
        changes = list(changes)
        if not changes:
            return
        with contextlib.suppress(StateError, LockedError):
            path = store.ensure_state_dir() / f"{_NAME}.json"
            with store.lock(_NAME, timeout=2.0):
                entries = _list_entries(store.read_json(path))
                for node, values in changes:
                    _merge_fields(entries.setdefault(_build_key(node), {}), values)
                store.write_json(path, {"schema": 1, "nodes": entries})
        self.refresh()

    def remember(self, observed: Iterable[tuple[Node, Facts | None]]) -> None:
        """Store the nodes' interfaces and hardware, if they have changed. Blocks.

        A node is skipped if its facts are missing, or have no interfaces.
        """
        self.refresh()
        changes = []
        for node, facts in observed:
            if not facts or not facts.interfaces:
                continue
            values = {
                "interfaces": _hide_addresses(node, facts.interfaces),
                "cards": facts.extra.get("network.cards", ""),
                "cpus": facts.cpus,
                "memory": facts.memory,
                "gpus": len(facts.gpus),
            }
            known = self.get(node)
            if any(getattr(known, name) != value for name, value in values.items()):
                changes.append((node, values))
        self.update(changes)

    def remember_interfaces(self, node: Node, listing: bytes) -> Machine:
        """Store the interfaces in a result of `read_listing`, and return a `Machine` with only those. Blocks."""
        lines = _hide_addresses(node, parse_interfaces(listing))
        cards = parse_cards(listing)
        known = self.refresh().get(node)
        if lines != known.interfaces or cards != known.cards:
            self.update([(node, {"interfaces": lines, "cards": cards})])
        return Machine(lines, cards=cards)


def _merge_fields(entry: dict[str, Any], values: Mapping[str, Any]) -> None:
    """Set these fields of a stored entry. A dictionary is merged into the stored one instead of replacing it."""
    for name, value in values.items():
        if isinstance(value, dict) and isinstance(entry.get(name), dict):
            entry[name] = entry[name] | value
        else:
            entry[name] = value


def _hide_addresses(node: Node, lines: tuple[str, ...]) -> tuple[str, ...]:
    """Return the lines of `Facts.interfaces` that may be stored for a node.

    If the inventory has the node's address encrypted, no address of it is stored. The first address of each network
    takes its place: `192.0.2.4/24` becomes `192.0.2.1/24`. With the MAC address, that is enough for Wake-on-LAN.
    """
    if "address" not in node.encrypted:
        return lines
    hidden = []
    for card in split_interfaces(lines):
        network = card.address.network
        if card.mac and network.num_addresses > 2:  # a smaller network would give the address away
            hidden.append(f"{card.name} {card.mac} {network[1]}/{network.prefixlen}")
    return tuple(hidden)


def _build_key(node: Node) -> str:
    """Return a node's key in the file.

    It includes the address, because inventories share the file, and may use one name for different machines.
    """
    return f"{node.name} {get_location(node)}"


def _list_entries(document: Any) -> dict[str, dict[str, Any]]:
    """Return the valid entries of the file's content, by key."""
    entries = document.get("nodes") if isinstance(document, dict) else None
    if not isinstance(entries, dict):
        return {}
    return {key: entry for key, entry in entries.items() if isinstance(entry, dict)}


def _decode(entry: Mapping[str, Any]) -> Machine:
    """Turn an entry of the file into a `Machine`; an empty one if the entry is damaged."""
    try:
        return Machine(
            interfaces=tuple(map(str, entry.get("interfaces", ()))),
            cpus=int(entry.get("cpus", 0)),
            memory=int(entry.get("memory", 0)),
            gpus=int(entry.get("gpus", 0)),
            rate=float(entry.get("rate", 0)),
            latency={name: float(value) for name, value in entry.get("latency", {}).items()},
            blocked={name: float(value) for name, value in entry.get("blocked", {}).items()},
            woken=str(entry.get("woken", "")),
            cards=str(entry.get("cards", "")),
        )
    except TypeError, ValueError, AttributeError, OverflowError:
        return _UNKNOWN
