"""The immutable result of loading an inventory."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field
from pathlib import Path

from ..errors import InventoryError
from ..model import Node


@dataclass(frozen=True, slots=True)
class Inventory:
    """Nodes and groups of one or several sources."""

    nodes: Mapping[str, Node]
    """By name, in the order in which Ansible lists hosts."""
    groups: Mapping[str, tuple[str, ...]]
    """Group to its hosts, including those of subgroups, in the order of `nodes`. Includes `all` and `ungrouped`."""
    children: Mapping[str, tuple[str, ...]]
    """Group to its direct subgroups."""
    members: Mapping[str, tuple[str, ...]]
    """Group to its direct members."""
    sources: tuple[Path, ...] = ()
    warnings: tuple[str, ...] = ()
    left_out: tuple[str, ...] = ()
    """Unreadable files in inventory directories. Each has a warning, and its nodes are missing."""
    errors: tuple[InventoryError, ...] = ()
    """Variables that cannot be evaluated, which make their nodes unusable (`Node.problem`), and unusable checks."""
    dynamic: bool = field(default=False, compare=False)
    """Whether Ansible loaded it: a script, a plugin or TOML."""
    loaded_at: float = field(default=0.0, compare=False)
    """When reading the files began, in seconds since the epoch."""
    watcher: str | None = field(default=None, kw_only=True)
    """The node that runs the team's monitor, as `gridtui_watcher` names it."""
    cached_origin: list[Path] = field(default_factory=list, init=False, repr=False, compare=False)
    """The result of `identity.find_origin`, which must not change while this inventory is in use."""


def localhost() -> Inventory:
    """The default inventory: only this machine, through the local transport."""
    node = Node("localhost", "localhost", local=True, groups=("ungrouped",), vars={"ansible_connection": "local"})
    return Inventory(
        nodes={"localhost": node},
        groups={"all": ("localhost",), "ungrouped": ("localhost",)},
        children={"all": ("ungrouped",), "ungrouped": ()},
        members={"all": (), "ungrouped": ("localhost",)},
    )


def from_nodes(nodes: Iterable[Node]) -> Inventory:
    """Build an inventory with flat groups from existing nodes, such as those of a recording."""
    by_name = {node.name: node for node in nodes}
    groups: dict[str, list[str]] = {}
    for name, node in by_name.items():
        for group in node.groups or ("ungrouped",):
            groups.setdefault(group, []).append(name)
    members = {group: tuple(names) for group, names in groups.items()}
    members.setdefault("ungrouped", ())

    return Inventory(
        nodes=by_name,
        groups={"all": tuple(by_name), **members},
        children={"all": tuple(members), **dict.fromkeys(members, ())},
        members={"all": (), **members},
    )
