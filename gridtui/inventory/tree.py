"""The mutable tree of groups, hosts and variables that the parsers fill, and the hosts that result from it."""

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
    name: str
    hosts: dict[str, None] = field(default_factory=dict)
    children: dict[str, None] = field(default_factory=dict)
    parents: dict[str, None] = field(default_factory=dict)
    vars: dict[str, Any] = field(default_factory=dict)
    priority: int = 1
    depth: int = 0


@dataclass(slots=True)
class ParsedHost:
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
        short = self.name if ":" in self.name or self.name.replace(".", "").isdigit() else self.name.split(".")[0]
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
        """Kind (`host`, `group`), name and variable to where it was set last."""
        self.group("all")
        self.group("ungrouped")
        self.groups["all"].children["ungrouped"] = None
        self.groups["ungrouped"].parents["all"] = None

    def group(self, name: str) -> ParsedGroup:
        parsed_group = self.groups.get(name)
        if parsed_group is None:
            parsed_group = self.groups[name] = ParsedGroup(name)
        return parsed_group

    def count(self, entries: int, place: SourceLocation) -> None:
        """Count entries against the limits. Raises InventoryError even when errors are collected: continuing could take hours."""
        self.entries += entries
        if self.entries > MAX_ENTRIES or len(self.hosts) > MAX_HOSTS:
            what = f"{MAX_HOSTS:,} hosts" if len(self.hosts) > MAX_HOSTS else f"{MAX_ENTRIES:,} entries"
            hint = "check ranges such as [1:99999], and references such as *name"
            self.locator.raise_error(f"too large: this inventory expands to more than {what}", place, hint)

    def check_values(self, variables: Mapping[str, Any], place: SourceLocation) -> bool:
        """Check the size, depth and quoting of `variables`, and report errors to `fail`."""
        for name, value in variables.items():
            if name[:1] in "AG" and name.lower().startswith(TRACKED):
                self.warn(
                    f"{clean(name, 80)} is not {clean(name.lower(), 80)}: write it in lower case", place.inside(name)
                )
            if type(value) is str:
                if (
                    value
                    and value[0] in documents.QUOTES
                    and value[-1] in documents.QUOTES
                    and name.startswith(TRACKED)
                ):
                    self.fail(f"the value of {name} is in typographic quotes", place.inside(name), 'write "..."')
                    return False
                continue
            level: list[Any] = [value] if type(value) in _NESTED else []
            depth = 0
            while level:
                depth += 1
                if depth > MAX_DEPTH:
                    self.fail(
                        f"{clean(name, 80)} is nested too deeply: more than {MAX_DEPTH} levels", place.inside(name), ""
                    )
                    return False
                self.count(sum(map(len, level)), place)
                level = [item for part in level for item in _items(part) if type(item) in _NESTED]
        return True

    def add_child(self, parent: str, child: str, place: SourceLocation) -> None:
        """Put group `add_child` under `parent`. A loop is an error."""
        if parent == child or child == "all" or child in self._ancestors(parent):
            self.fail(f"group {clean(child, 80)} cannot be under {clean(parent, 80)}: that is a loop", place, "")
            return
        self.groups[parent].children[child] = None
        self.groups[child].parents[parent] = None

    def add(self, pattern: str, group: str, variables: Mapping[str, Any], place: SourceLocation) -> None:
        """Add the hosts of `pattern` to `group`, with their host variables."""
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
        tracked = [(name, place.inside(name)) for name in variables if name.startswith(TRACKED)]
        members = self.groups[group].hosts
        for name in names:
            host = self.hosts.get(name)
            if host is None:
                host = self.hosts[name] = ParsedHost(name, file=place.file)
                if port is not None:  # Ansible ignores the port in later mentions of a host
                    host.vars["ansible_port"] = port
                    self.places["host", name, "ansible_port"] = place
            members[name] = None
            host.groups[group] = None
            host.vars.update(variables)
            for variable, inside in tracked:
                self.places["host", name, variable] = inside
        self.count(len(names), place)

    def set_variable(self, group: str, variable: str, value: Any, place: SourceLocation) -> None:
        """Set a group's variable."""
        if variable == "ansible_group_priority":
            try:
                self.groups[group].priority = int(value)
            except (TypeError, ValueError):
                self.fail(f"ansible_group_priority is {value!r}; it must be a whole number", place, "")
            return
        if not self.check_values({variable: value}, place):
            return
        self.groups[group].vars[variable] = value
        if variable.startswith(TRACKED):
            self.places["group", group, variable] = place.inside(variable)

    def warn(self, text: str, place: SourceLocation | None = None) -> None:
        self.warnings[f"{self.locator.text(place)}: {text}" if place else text] = None

    def finalize(self) -> None:
        """Finish as Ansible does: attach top-level groups to `all`, fill `ungrouped` and compute depths."""
        everything = self.groups["all"]
        ungrouped = self.groups["ungrouped"]
        for group in self.groups.values():
            if group is not everything and not group.parents:
                everything.children[group.name] = None
                group.parents["all"] = None
        above = {name: self._ancestors(name) for name in self.groups}
        for host in self.hosts.values():
            around = {name for group in host.groups for name in (group, *above[group])} - {"all", "ungrouped"}
            if around and "ungrouped" in host.groups:
                del host.groups["ungrouped"]
                ungrouped.hosts.pop(host.name, None)
            elif not around and "ungrouped" not in host.groups:
                host.groups["ungrouped"] = None
                ungrouped.hosts[host.name] = None
        self._compute_depths()
        for name in self.groups.keys() & self.hosts.keys():
            self.warn(f"{clean(name, 80)} is the name of a host and of a group")

    def ordered_hosts(self) -> list[str]:
        """Host names as Ansible lists them: group by group, breadth first from `all`."""
        names: dict[str, None] = {}
        for group in self.descendants("all"):
            names.update(self.groups[group].hosts)
        return list(names)

    def descendants(self, name: str) -> list[str]:
        """A group and its descendants, breadth first."""
        seen = {name: None}
        queue = [name]
        for group in queue:
            for child in self.groups[group].children:
                if child not in seen:
                    seen[child] = None
                    queue.append(child)
        return queue

    def lineage(self, groups: Iterable[str]) -> list[ParsedGroup]:
        """`groups` and their ancestors except `all`, in ascending order of precedence."""
        names = {name for group in groups for name in (group, *self._ancestors(group))} - {"all"}
        return sorted(
            (self.groups[name] for name in names), key=lambda group: (group.depth, group.priority, group.name)
        )

    def _ancestors(self, name: str) -> set[str]:
        seen: set[str] = set()
        queue = [name]
        while queue:
            for parent in self.groups[queue.pop()].parents:
                if parent not in seen:
                    seen.add(parent)
                    queue.append(parent)
        return seen

    def _compute_depths(self) -> None:
        # Depth is the longest path from `all`. This terminates because `add_child` rejects loops.
        waiting = {name: len(group.parents) for name, group in self.groups.items()}
        ready = [name for name, count in waiting.items() if not count]
        while ready:
            group = self.groups[ready.pop()]
            for name in group.children:
                child = self.groups[name]
                child.depth = max(child.depth, group.depth + 1)
                waiting[name] -= 1
                if not waiting[name]:
                    ready.append(name)


def _items(part: Any) -> Iterable[Any]:
    return part.values() if isinstance(part, dict) else part
