"""The mutable tree of groups, hosts and variables that the parsers fill, and the hosts that result from it.

A `dict[str, None]` is used as a set that keeps its order. As in Ansible, every group is below `all`, and hosts without
another group are in `ungrouped`. A `place` is where something is written, for messages.
"""

from __future__ import annotations

import os
from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

from ..model import clean
from . import documents
from .documents import Locator, SourceLocation
from .names import MAX_HOSTS, PatternError, check_name, expand_pattern

TRACKED = ("ansible_", "gridtui_")
"""Prefixes of the variables whose location is recorded for errors. Recording all would cost 0.1 s for 5,000 hosts."""

MAX_DEPTH = 100
"""Nesting limit for a variable. At 500 levels, printing and comparing overflow the stack."""
MAX_ENTRIES = 5_000_000
"""Limit for groups, memberships and list items. With YAML aliases (`*name`), a 1 kB file can expand to billions."""

ErrorCallback = Callable[[str, SourceLocation, str], None]
"""Receives an error's message, location and hint. May raise or collect it."""


_NESTED = (dict, list, tuple, set)


@dataclass(slots=True)
class ParsedGroup:
    """A group as the sources define it, with its direct hosts, children and parents."""

    name: str
    hosts: dict[str, None] = field(default_factory=dict)
    children: dict[str, None] = field(default_factory=dict)
    parents: dict[str, None] = field(default_factory=dict)
    vars: dict[str, Any] = field(default_factory=dict)
    priority: int = 1
    """`ansible_group_priority`."""
    depth: int = 0
    """The length of the longest path from `all`. `InventoryTree.finalize` sets it."""


@dataclass(slots=True)
class ParsedHost:
    """A host as the sources define it, with only its own variables."""

    name: str
    vars: dict[str, Any] = field(default_factory=dict)
    groups: dict[str, None] = field(default_factory=dict)
    """Direct groups only."""
    file: Path | None = None
    """The first file that lists the host: its `inventory_file`."""


@dataclass(frozen=True, slots=True)
class EffectiveHost:
    """A host with its effective variables, before evaluation."""

    name: str
    groups: tuple[str, ...]
    variables: Mapping[str, Any]
    source: Path

    @property
    def owners(self) -> tuple[str, ...]:
        """The names of the host and the groups that contribute variables."""
        return ("all", self.name, *self.groups)

    def magic_variables(self) -> dict[str, Any]:
        """The variables that Ansible itself sets for a host."""
        source = os.path.abspath(self.source)
        is_ip_address = ":" in self.name or self.name.replace(".", "").isdigit()
        short = self.name if is_ip_address else self.name.split(".")[0]
        return {
            "inventory_hostname": self.name,
            "inventory_hostname_short": short,
            "group_names": list(self.groups),
            "inventory_file": source,
            "inventory_dir": source if os.path.isdir(source) else os.path.dirname(source),
            "playbook_dir": os.getcwd(),
        }


class InventoryTree:
    """The merged content of all sources."""

    def __init__(self, fail: ErrorCallback, locator: Locator) -> None:
        self.fail = fail
        """Reports an error. It may return instead of raising, so that `validate` can find more errors."""
        self.locator = locator
        self.groups: dict[str, ParsedGroup] = {}
        self.hosts: dict[str, ParsedHost] = {}
        self.warnings: dict[str, None] = {}
        self.left_out: tuple[str, ...] = ()
        """Unreadable files in inventory directories."""
        self.formats: dict[Path, str] = {}
        """The files that were read, each `yaml` or `ini`."""
        self.entries = 0
        self.places: dict[tuple[str, str, str], SourceLocation] = {}
        """Where each `TRACKED` variable was set last. A key looks like `("host", "web1", "ansible_port")`, or
        `("group", "web", "ansible_user")`."""

        self.group("all")
        self.group("ungrouped")
        self.groups["all"].children["ungrouped"] = None
        self.groups["ungrouped"].parents["all"] = None

    def group(self, name: str) -> ParsedGroup:
        """Return a group, and create it if it is new."""
        if name not in self.groups:
            self.groups[name] = ParsedGroup(name)
        return self.groups[name]

    def count(self, entries: int, place: SourceLocation) -> None:
        """Count new entries, and check the limits on entries and hosts.

        Raises InventoryError even when errors are collected, because continuing could take hours.
        """
        self.entries += entries
        if len(self.hosts) > MAX_HOSTS:
            limit = f"{MAX_HOSTS:,} hosts"
        elif self.entries > MAX_ENTRIES:
            limit = f"{MAX_ENTRIES:,} entries"
        else:
            return
        hint = "check ranges such as [1:99999], and references such as *name"
        self.locator.raise_error(f"too large: this inventory expands to more than {limit}", place, hint)

    def check_values(self, variables: Mapping[str, Any], place: SourceLocation) -> bool:
        """Check the size, depth and quoting of `variables`, and return whether they are valid.

        The first error is reported to `fail`. `place` is the block or the line that sets them.
        """
        for name, value in variables.items():
            # Warn about a name such as `Ansible_host` or `GRIDTUI_SLOTS`. Testing the first letter first saves time.
            if name[:1] in "AG" and name.lower().startswith(TRACKED):
                warning = f"{clean(name, 80)} is not {clean(name.lower(), 80)}: write it in lower case"
                self.warn(warning, place.inside(name))

            if type(value) is str:
                is_in_typographic_quotes = value and value[0] in documents.QUOTES and value[-1] in documents.QUOTES
                if is_in_typographic_quotes and name.startswith(TRACKED):
                    self.fail(f"the value of {name} is in typographic quotes", place.inside(name), 'write "..."')
                    return False
            elif type(value) in _NESTED and not self._check_nesting(name, value, place):
                return False
        return True

    def _check_nesting(self, name: str, value: Any, place: SourceLocation) -> bool:
        """Check the list or mapping `value` of the variable `name`. If it is too deep, report that and return False.

        Its entries are counted towards `MAX_ENTRIES`, level by level.
        """
        containers = [value]
        for _ in range(MAX_DEPTH):
            self.count(sum(len(container) for container in containers), place)
            containers = _list_inner_containers(containers)
            if not containers:
                return True
        self.fail(f"{clean(name, 80)} is nested too deeply: more than {MAX_DEPTH} levels", place.inside(name), "")
        return False

    def add_child(self, parent: str, child: str, place: SourceLocation) -> None:
        """Put the group `child` under `parent`. A loop is an error."""
        if parent == child or child == "all" or child in self._ancestors(parent):
            self.fail(f"group {clean(child, 80)} cannot be under {clean(parent, 80)}: that is a loop", place, "")
            return
        self.groups[parent].children[child] = None
        self.groups[child].parents[parent] = None

    def add(self, pattern: str, group: str, variables: Mapping[str, Any], place: SourceLocation) -> None:
        """Add the hosts of a `pattern` such as `web[1:3]:2222` to `group`, and set their `variables`.

        If the pattern or a variable is invalid, that is reported to `fail`, and nothing is added.
        """
        try:
            names, port = expand_pattern(pattern)
            for name in names:
                check_name(name)
        except PatternError as error:
            self.fail(str(error), place, documents.character_hint(pattern, place.file))
            return
        if not self.check_values(variables, place):
            return
        if not names:
            self.warn(f"`{clean(pattern, 80)}` expands to no host: its range counts down", place)

        variable_places = {variable: place.inside(variable) for variable in variables if variable.startswith(TRACKED)}
        members = self.groups[group].hosts
        for name in names:
            host = self.hosts.get(name)
            if host is None:
                host = ParsedHost(name, file=place.file)
                self.hosts[name] = host
                if port is not None:  # Ansible ignores the port in later mentions of a host
                    host.vars["ansible_port"] = port
                    self.places["host", name, "ansible_port"] = place
            members[name] = None
            host.groups[group] = None
            host.vars.update(variables)
            for variable, variable_place in variable_places.items():
                self.places["host", name, variable] = variable_place
        self.count(len(names), place)

    def set_variable(self, group: str, variable: str, value: Any, place: SourceLocation) -> None:
        """Set a group's variable. `ansible_group_priority` sets the group's priority instead."""
        if variable == "ansible_group_priority":
            try:
                self.groups[group].priority = int(value)
            except TypeError, ValueError:
                self.fail(f"ansible_group_priority is {value!r}; it must be a whole number", place, "")
            return
        if not self.check_values({variable: value}, place):
            return
        self.groups[group].vars[variable] = value
        if variable.startswith(TRACKED):
            self.places["group", group, variable] = place.inside(variable)

    def warn(self, text: str, place: SourceLocation | None = None) -> None:
        """Add a warning, unless the same one is there already."""
        if place:
            text = f"{self.locator.text(place)}: {text}"
        self.warnings[text] = None

    def finalize(self) -> None:
        """Finish as Ansible does: attach top-level groups to `all`, fill `ungrouped` and compute depths."""
        root = self.groups["all"]
        for group in self.groups.values():
            if group is not root and not group.parents:
                root.children[group.name] = None
                group.parents["all"] = None

        self._fill_ungrouped()
        self._compute_depths()
        for name in self.groups.keys() & self.hosts.keys():
            self.warn(f"{clean(name, 80)} is the name of a host and of a group")

    def _fill_ungrouped(self) -> None:
        """Make `ungrouped` list exactly those hosts that are in no other group than `all`."""
        # Every group that the user has defined is real. So is `ungrouped`, if the user has put it below such a group.
        built_in = {"all", "ungrouped"}
        real_groups = set()
        for name in self.groups:
            group_and_ancestors = {name, *self._ancestors(name)}
            if not group_and_ancestors.issubset(built_in):
                real_groups.add(name)

        ungrouped = self.groups["ungrouped"]
        for host in self.hosts.values():
            is_grouped = not real_groups.isdisjoint(host.groups)
            if is_grouped and "ungrouped" in host.groups:
                del host.groups["ungrouped"]
                ungrouped.hosts.pop(host.name, None)
            elif not is_grouped and "ungrouped" not in host.groups:
                host.groups["ungrouped"] = None
                ungrouped.hosts[host.name] = None

    def ordered_hosts(self) -> list[str]:
        """Host names as Ansible lists them: group by group, breadth first from `all`."""
        names: dict[str, None] = {}
        for group in self.descendants("all"):
            names.update(self.groups[group].hosts)
        return list(names)

    def descendants(self, name: str) -> list[str]:
        """A group and its descendants, breadth first."""
        seen = {name}
        queue = [name]
        for group in queue:  # the loop also reaches the groups that it appends
            for child in self.groups[group].children:
                if child not in seen:
                    seen.add(child)
                    queue.append(child)
        return queue

    def lineage(self, groups: Iterable[str]) -> list[ParsedGroup]:
        """`groups` and their ancestors except `all`, in ascending order of precedence."""
        names: set[str] = set()
        for name in groups:
            names.add(name)
            names |= self._ancestors(name)
        names.discard("all")

        lineage = [self.groups[name] for name in names]
        return sorted(lineage, key=lambda group: (group.depth, group.priority, group.name))

    def _ancestors(self, name: str) -> set[str]:
        """Return the names of all groups above a group."""
        seen: set[str] = set()
        queue = [name]
        while queue:
            for parent in self.groups[queue.pop()].parents:
                if parent not in seen:
                    seen.add(parent)
                    queue.append(parent)
        return seen

    def _compute_depths(self) -> None:
        """Set each group's depth: the length of the longest path from `all`.

        A group is visited after all its parents. That reaches every group, because `add_child` rejects loops.
        """
        unvisited_parents = {name: len(group.parents) for name, group in self.groups.items()}
        ready = [name for name, count in unvisited_parents.items() if not count]
        while ready:
            group = self.groups[ready.pop()]
            for name in group.children:
                child = self.groups[name]
                child.depth = max(child.depth, group.depth + 1)
                unvisited_parents[name] -= 1
                if not unvisited_parents[name]:
                    ready.append(name)


def _list_inner_containers(containers: Iterable[Any]) -> list[Any]:
    """Return the lists, mappings and the like that are directly inside these containers."""
    inner = []
    for container in containers:
        items = container.values() if isinstance(container, dict) else container
        inner += [item for item in items if type(item) in _NESTED]
    return inner
