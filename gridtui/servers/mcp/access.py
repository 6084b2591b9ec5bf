"""What an AI agent may see and change.

The "visible" nodes are those that the user has selected with `-w` and `-x`. A "grant" comes from `--allow`, and lets
one kind of tool change some of them. Selections are resolved to names once, so a grant cannot grow while the server
runs. The "controller" is the machine on which gridtui runs.
"""

from __future__ import annotations

import os
from collections.abc import Callable, Collection, Mapping, Sequence
from dataclasses import dataclass, replace
from pathlib import Path
from typing import TYPE_CHECKING

from ... import inventory as inventories
from ...errors import UsageError
from ...fleet.grid import AsyncGrid
from ...inventory import Inventory
from ...model import Node
from ...ops.logs import LogQuery

if TYPE_CHECKING:
    from ...fleet.core import FleetCore
    from ...playbooks import Playbook

KINDS = ("exec", "push", "jobs")
_MAX_NODE_SET = 500
"""The most characters of a node set. It can get long, because names without numbers do not fold."""


def fold(names: Collection[str]) -> str:
    """Write names as a node set, such as `web[01-20],db`. If that is too long, cut it and add the number of nodes."""
    text = inventories.fold(names)
    if len(text) <= _MAX_NODE_SET:
        return text
    beginning, _, _ = text[:_MAX_NODE_SET].rpartition(",")
    return f"{beginning},… ({len(names)} nodes in total)"


@dataclass(frozen=True, slots=True)
class AccessOptions:
    """The user's options, as on the command line."""

    where: str = ""
    exclude: str = ""
    allow: Sequence[str] = ()
    """`KIND` or `KIND=SELECTION`."""
    allow_local: bool = False
    push_from: Path | None = None
    log_files: Sequence[str] = ()
    playbooks: Sequence[str] = ()


class AgentAccess:
    """A fleet and the limits of its use. Raises UsageError or SelectionError for invalid options."""

    def __init__(self, fleet: FleetCore, options: AccessOptions, warn: Callable[[str], None]) -> None:
        self.fleet = fleet
        self.grid = AsyncGrid(fleet)
        visible = _resolve_fixed(options.where, options.exclude, fleet.inventory)
        if not visible:
            raise UsageError("no node is selected", hint="correct -w or -x")
        self.inventory = _restrict(fleet.inventory, visible)
        """The visible nodes. The agent's selections are checked against these, so that errors name no others."""
        self.hidden = inventories.fold(fleet.nodes.keys() - visible)
        """The other nodes, as a selection to exclude."""
        self.grants: dict[str, set[str]] = {}
        """The nodes that each kind of tool may change."""
        for text in options.allow:
            self._add_grant(text, options.allow_local, warn)
        self.push_root = _find_push_root(options.push_from) if "push" in self.grants else None
        self.log_files = LogQuery(files=options.log_files).files  # the query is built only to validate the names
        self.playbooks: Mapping[str, Playbook] = {
            name: fleet.queries.playbooks().find(name) for name in options.playbooks
        }
        if self.grants and fleet.settings.guard.read_only:
            warn("--allow is ignored in read-only mode")
            self.grants = {}

    def _add_grant(self, text: str, allow_local: bool, warn: Callable[[str], None]) -> None:
        """Add the nodes of one `--allow KIND[=SELECTION]` to the grants. Raises UsageError.

        Without a selection, these are all visible nodes. Without `allow_local`, the controller is left out.
        """
        kind, equals, where = (part.strip() for part in text.partition("="))
        if kind not in KINDS or (equals and not where):
            raise UsageError(f"invalid --allow `{text}`", hint=f"use {', '.join(KINDS)}, or KIND=SEL as in `exec=@lab`")
        names = _resolve_fixed(where, exclude="", inventory=self.fleet.inventory) & self.inventory.nodes.keys()
        if not names:
            raise UsageError(f"invalid --allow `{text}`: it selects no visible node", hint="correct it, -w or -x")

        # A command on the controller could use the keys of all nodes, and edit the audit log.
        local = set()
        if not allow_local:
            local = {name for name in names if _is_controller(self.fleet.nodes[name])}
        if local:
            fix = "add --allow-local, which gives the agent everything that your login can do"
            if local == names:
                raise UsageError(f"invalid --allow `{text}`: {fold(local)} is this machine", hint=fix)
            warn(f"--allow `{text}` leaves out {fold(local)}, which is this machine; {fix}")
            names -= local
        self.grants.setdefault(kind, set()).update(names)

    def validate(self, where: str) -> None:
        """Raise SelectionError unless a selection is valid for the visible nodes."""
        inventories.combine_selections(where, exclude="", inventory=self.inventory)

    async def choose(self, where: str) -> list[str]:
        """Return the selected visible nodes. Raises SelectionError, or UsageError if there are none."""
        self.validate(where)
        chosen = await self.fleet.selector.choose(where, exclude=self.hidden)
        # The selector knows the whole fleet. As a second guard, keep only visible nodes.
        names = [name for name in chosen if name in self.inventory.nodes]
        if not names:
            raise UsageError(f"no node matches `{where}`")
        return names

    def require(self, kind: str, names: Collection[str] = ()) -> None:
        """Raise UsageError unless this kind of tool may change all of these nodes."""
        self.fleet.access.require_writable()
        if kind not in self.grants:
            fix = f"only the user can allow it, with `gridtui mcp --allow {kind}=SEL`"
            raise UsageError(f"cannot use {kind}: not allowed", hint=fix)
        denied = set(names) - self.grants[kind]
        if denied:
            raise UsageError(
                f"cannot use {kind} on {fold(denied)}: allowed only on {fold(self.grants[kind])}",
                hint="nothing was changed",
            )

    async def choose_granted(self, kind: str, where: str) -> list[str]:
        """Like `choose`, but raise UsageError if any selected node is outside the grant."""
        names = await self.choose(where)
        self.require(kind, names)
        return names


def _resolve_fixed(where: str, exclude: str, inventory: Inventory) -> set[str]:
    """Return the selected names. Raises UsageError if the selection depends on values that nodes report."""
    selection = inventories.combine_selections(where, exclude).bind(inventory)
    names = selection.static  # None for a condition such as `disk>90`
    if names is None:
        text = " ! ".join(part for part in (where, exclude) if part)  # in a selection, `!` excludes
        raise UsageError(
            f"cannot limit an agent to `{text}`: nodes report these values", hint="use names, groups or labels"
        )
    return set(names)


def _restrict(inventory: Inventory, names: set[str]) -> Inventory:
    """Return a copy of the inventory with only these nodes, and without the groups that become empty."""
    nodes = {name: node for name, node in inventory.nodes.items() if name in names}
    groups = {}
    for group, members in inventory.groups.items():
        remaining = tuple(name for name in members if name in names)
        if remaining:
            groups[group] = remaining
    return replace(inventory, nodes=nodes, groups=groups)


def _is_controller(node: Node) -> bool:
    """Whether the node is this machine. Ports other than 22 on loopback usually lead to containers or tunnels."""
    own = ("localhost", "127.0.0.1", "::1", os.uname().nodename)
    return node.local or (node.address in own and node.port in (None, 22))


def _find_push_root(directory: Path | None) -> Path:
    """Validate the directory of `--push-from`, and return its real path. Raises UsageError."""
    if directory is None:
        raise UsageError("--allow push needs --push-from DIR, the directory whose files the agent may copy")
    root = directory.expanduser().resolve()
    if not root.is_dir():
        raise UsageError(f"invalid --push-from {directory}: not a directory")
    if (Path.home() / ".ssh").resolve().is_relative_to(root):
        raise UsageError(f"invalid --push-from {directory}: it contains your SSH keys", hint="name a subdirectory")
    return root
