"""Load sources and their `group_vars/` and `host_vars/` into an `Inventory`, with Ansible's variable precedence.

A *source* is an inventory file or a directory of them. The parsers collect the sources' groups and hosts in a *tree*. A
host's *effective* variables are merged from these, from the lowest precedence to the highest:

1. the variables of `all`
2. those of its other groups, ordered by depth, `ansible_group_priority` and name
3. group_vars/all
4. the other group_vars
5. the host's own variables
6. host_vars

As in Ansible's default, mappings are replaced, not merged.

Errors are reported to `tree.fail(message, place, hint)`, which may raise them or only collect them. The *vault* has the
files that are encrypted with ansible-vault. The *locator* reads files, and finds the line and column for a message.
"""

from __future__ import annotations

import os
import time
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, replace
from functools import cached_property
from pathlib import Path
from types import MappingProxyType
from typing import Any

from ..errors import InventoryError
from ..model import Node, clean
from . import ansible_cfg, documents, nodes, yaml_file
from .contents import Inventory
from .documents import Locator, SourceLocation
from .names import PatternError, check_name
from .sources import read_sources
from .tree import EffectiveHost, ErrorCallback, InventoryTree, ParsedHost
from .vault import Vault
from .yaml_file import filter_variables

SUFFIXES = ("", ".yml", ".yaml", ".json")


@dataclass
class VarsDirectory:
    """A `group_vars` or `host_vars` directory. It is listed once, which saves 20,000 stat calls for 5,000 hosts.

    The variables of a host or group are in the first of `name`, `name.yml`, `name.yaml` and `name.json` that exists. If
    that is a directory, its files are merged in sorted order.
    """

    folder: Path
    tree: InventoryTree
    vault: Vault
    places: dict[tuple[str, str], SourceLocation] = field(default_factory=dict)
    """Where each variable was set last, by the name of the host or group and the name of the variable."""
    _variables_by_name: dict[str, dict[str, Any]] = field(default_factory=dict)

    def read(self, name: str) -> dict[str, Any]:
        """Return the variables of a host or group. Errors are reported to the tree."""
        if not self._entries:
            return {}
        if name not in self._variables_by_name:
            self._variables_by_name[name] = self._read(name)
        return self._variables_by_name[name]

    def _read(self, name: str) -> dict[str, Any]:
        """Read and merge the files of a host or group, and record their `places`."""
        merged: dict[str, Any] = {}
        for file in self._find_files(name):
            try:
                variables = self._read_file(file, name)
            except InventoryError as error:
                place = SourceLocation(Path(error.file or str(file)), error.line, error.column)
                self.tree.fail(error.message, place, error.hint)
                continue
            for variable in variables:
                self.places[name, variable] = SourceLocation(file, keys=(variable,))
            merged.update(variables)
        return merged

    def _find_files(self, name: str) -> list[Path]:
        """Return the files with the variables of a host or group, in the order in which they are merged."""
        existing = [name + suffix for suffix in SUFFIXES if name + suffix in self._entries]
        if not existing:
            return []

        path = self.folder / existing[0]
        try:
            return self._list_files(path) if path.is_dir() else [path]
        except OSError as error:
            self.tree.fail(f"cannot be read: {error.strerror}", SourceLocation(Path(error.filename or path)), "")
            return []

    @cached_property
    def _entries(self) -> frozenset[str]:
        """The names in the directory. Empty if it does not exist."""
        try:
            return frozenset(os.listdir(self.folder))
        except FileNotFoundError, NotADirectoryError:
            return frozenset()
        except OSError as error:
            self.tree.fail(f"cannot be read: {error.strerror}", SourceLocation(self.folder), "")
            return frozenset()

    def _list_files(self, folder: Path) -> list[Path]:
        """List the files of variables below `folder` as Ansible does: sorted, without hidden files and backups."""
        paths: list[Path] = []
        for entry in sorted(os.listdir(folder)):
            if entry.startswith(".") or entry.endswith("~"):
                continue
            path = folder / entry
            suffix = os.path.splitext(entry)[1]
            if path.is_dir() and not suffix:
                paths.extend(self._list_files(path))
            elif path.is_file() and suffix in SUFFIXES:
                paths.append(path)
        return paths

    def _read_file(self, file: Path, owner: str) -> dict[str, Any]:
        """Return the variables in one file of the host or group `owner`. Raises InventoryError."""
        text = self.tree.locator.read(file)
        if text.startswith(documents.VAULT_HEADER):
            return self.vault.variables(file, text, owner)  # empty until the vault is unlocked

        data = documents.parse_yaml(text, file, self.tree.warn)
        if not data:
            return {}
        if not isinstance(data, dict):
            shown = clean(type(data).__name__, 40)
            raise InventoryError(
                f"variables must be a mapping, not a {shown}", file=str(file), line=1, hint="write `name: value`"
            )
        variables = dict(filter_variables(data, SourceLocation(file), self.tree))  # drops names that are not text
        are_valid = self.tree.check_values(variables, SourceLocation(file))
        return variables if are_valid else {}


_MAGIC = {
    "ansible_async_path",
    "ansible_collection_name",
    "ansible_config_file",
    "ansible_dependent_role_names",
    "ansible_diff_mode",
    "ansible_facts",
    "ansible_forks",
    "ansible_inventory_sources",
    "ansible_limit",
    "ansible_play_batch",
    "ansible_play_hosts",
    "ansible_play_hosts_all",
    "ansible_play_role_names",
    "ansible_playbook_python",
    "ansible_role_name",
    "ansible_role_names",
    "ansible_run_tags",
    "ansible_skip_tags",
    "ansible_verbosity",
    "ansible_version",
    "inventory_dir",
    "inventory_file",
    "inventory_hostname",
    "inventory_hostname_short",
    "groups",
    "group_names",
    "hostvars",
    "playbook_dir",
    "play_hosts",
    "role_name",
    "role_names",
    "role_path",
    "role_uuid",
}
"""Names that Ansible sets itself and never lists (its reference of special variables)."""
_MAX_WARNINGS = 10


@dataclass(frozen=True, slots=True)
class ParsedInventory:
    """An inventory together with what it was built from, which tells where each variable is set."""

    inventory: Inventory
    tree: InventoryTree
    group_vars: Sequence[VarsDirectory] = ()
    host_vars: Sequence[VarsDirectory] = ()

    def locate(self, name: str, variable: str) -> SourceLocation:
        """Return where the effective value of a host's variable is set."""
        return _locate_variable(self.tree, self.inventory.sources, self.group_vars, self.host_vars, name, variable)

    def own_variables(self, name: str) -> dict[str, Any]:
        """The variables that a host does not inherit from a group."""
        variables = dict(self.tree.hosts[name].vars)
        for folder in self.host_vars:
            variables.update(folder.read(name))
        return variables


def parse(
    paths: Sequence[Path], drafts: Mapping[Path, bytes] | None = None, vault: Vault | None = None
) -> ParsedInventory:
    """Load sources, and keep what tells where each variable is set. Raises InventoryError at the first error.

    `drafts` has contents to use instead of those on disk, by resolved path. The default `vault` decrypts files only if
    gridtui needs a variable from them.
    """
    locator = Locator(drafts)
    return _load(paths, locator.raise_error, locator, vault or Vault())


def load(paths: Sequence[Path]) -> Inventory:
    """Load and merge sources in order. Raises InventoryError at the first error.

    Only the first warnings are kept; `validate` returns all.
    """
    began = time.time()
    loaded = replace(parse(paths).inventory, loaded_at=began)

    excess = len(loaded.warnings) - _MAX_WARNINGS
    if excess > 1:  # a single warning is no longer than the line that would replace it
        summary = f"{excess} more warnings: see `gridtui inventory validate`"
        loaded = replace(loaded, warnings=(*loaded.warnings[:_MAX_WARNINGS], summary))
    return loaded


def validate(paths: Sequence[Path], most: int = 100) -> tuple[list[InventoryError], Inventory | None]:
    """Load sources without stopping at an error. Return up to `most` errors, and the inventory if it has none."""
    locator = Locator()
    errors: dict[str, InventoryError] = {}  # by their text, because hosts that share a variable repeat its error

    def collect(message: str, place: SourceLocation, hint: str) -> None:
        error = locator.build_error(message, place, hint)
        errors.setdefault(str(error), error)
        if len(errors) >= most:
            raise _ErrorLimitError

    inventory = None
    try:
        inventory = _load(paths, collect, locator, Vault()).inventory
    except InventoryError as error:
        errors.setdefault(str(error), error)
    except _ErrorLimitError:
        pass

    if inventory:
        # These errors make only single nodes unusable, so they were not reported to `collect`.
        for node_error in inventory.errors[:most]:
            errors.setdefault(str(node_error), node_error)
    if errors:
        return list(errors.values()), None
    return [], inventory


class _ErrorLimitError(Exception):
    """Stops `validate` when it has collected enough errors."""


def _load(paths: Sequence[Path], fail: ErrorCallback, locator: Locator, vault: Vault) -> ParsedInventory:
    """Load sources, and report errors to `fail`. If one of them needs Ansible, then Ansible loads them all."""
    sources = [Path(path) for path in paths]
    tree = read_sources(sources, fail, locator)
    if tree is None:  # a source needs Ansible
        tree = InventoryTree(fail, locator)
        inventory = _load_with_ansible(sources, tree)
        return ParsedInventory(replace(inventory, dynamic=True), tree)

    tree.finalize()  # completes the groups `all` and `ungrouped`

    # The loop runs once or twice. In the first pass, the vault is locked, so encrypted files have no variables.
    while True:
        group_vars = _find_vars_directories(sources, tree, "group_vars", vault)
        host_vars = _find_vars_directories(sources, tree, "host_vars", vault)
        inventory = _build_inventory(tree, sources, vault, group_vars, host_vars)
        # The vault unlocks itself only if it is still locked, and this pass has shown that its variables are needed.
        was_unlocked_now = vault.unlock()
        if not was_unlocked_now:
            return ParsedInventory(inventory, tree, group_vars, host_vars)


def list_vars_directories(sources: Sequence[Path], name: str) -> list[Path]:
    """Return where the directories `name` (`group_vars` or `host_vars`) may be, from lowest to highest precedence.

    Sources in one directory share its variables, and later sources override earlier ones. The working directory
    comes last, because Ansible treats it as the playbook directory.
    """
    parents = []
    for source in sources:
        parent = source if source.is_dir() else source.parent
        parents.append(os.path.abspath(parent))

    cwd = ansible_cfg.trusted_cwd()  # '' if it is gone, or if everyone may write to it
    is_already_last = parents and parents[-1] == cwd
    if cwd and not is_already_last:
        parents.append(cwd)
    return [Path(os.path.realpath(parent)) / name for parent in parents]


def _find_vars_directories(
    sources: Sequence[Path], tree: InventoryTree, name: str, vault: Vault
) -> list[VarsDirectory]:
    """Return a reader for each of `list_vars_directories`. A directory that is listed twice is read only once."""
    folders = list_vars_directories(sources, name)
    readers = {folder: VarsDirectory(folder, tree, vault) for folder in folders}
    return [readers[folder] for folder in folders]


def _build_inventory(
    tree: InventoryTree,
    sources: Sequence[Path],
    vault: Vault,
    group_vars: Sequence[VarsDirectory] = (),
    host_vars: Sequence[VarsDirectory] = (),
) -> Inventory:
    """Compute the effective variables of every host and build the nodes.

    `group_vars` and `host_vars` are left out if Ansible has loaded the tree, because it has already merged them.
    """
    if sources and not tree.hosts:
        tree.warn(f"this inventory has no machines; add them, e.g. `{yaml_file.EXAMPLE}`", SourceLocation(sources[0]))

    def locate(name: str, variable: str) -> SourceLocation:
        return _locate_variable(tree, sources, group_vars, host_vars, name, variable)

    def on_invalid_parent(name: str, message: str, hint: str) -> None:
        tree.fail(message, locate(name, "gridtui_parent"), hint)

    def on_invalid_watcher(name: str, message: str, hint: str) -> None:
        tree.fail(message, locate(name, "gridtui_watcher"), hint)

    def on_idle_threshold(name: str, message: str) -> None:
        tree.warn(message, locate(name, "gridtui_thresholds"))

    hosts = _merge_hosts(tree, sources, group_vars, host_vars)
    built_nodes, errors = nodes.build_all(hosts, tree, vault, locate)
    nodes.check_parents(built_nodes, on_invalid_parent)
    nodes.check_thresholds_of_checks(built_nodes, on_idle_threshold)
    watcher = nodes.find_watcher(built_nodes, on_invalid_watcher)
    return replace(_freeze(tree, built_nodes, sources), errors=tuple(errors), watcher=watcher)


def _merge_hosts(
    tree: InventoryTree,
    sources: Sequence[Path],
    group_vars: Sequence[VarsDirectory],
    host_vars: Sequence[VarsDirectory],
) -> dict[str, EffectiveHost]:
    """Return every host with its effective variables, in Ansible's order."""
    hosts: dict[str, EffectiveHost] = {}
    # Many hosts are in the same groups, so the result of `_merge_groups` is kept for each combination of groups.
    merged_groups: dict[tuple[str, ...], tuple[tuple[str, ...], dict[str, Any]]] = {}
    for name in tree.ordered_hosts():
        host = tree.hosts[name]
        direct_groups = tuple(sorted(host.groups))
        if direct_groups not in merged_groups:
            merged_groups[direct_groups] = _merge_groups(tree, direct_groups, group_vars)
        groups, inherited = merged_groups[direct_groups]

        variables = {**inherited, **host.vars}
        for folder in host_vars:
            variables.update(folder.read(name))
        for magic in _MAGIC & variables.keys():
            del variables[magic]
        hosts[name] = EffectiveHost(name, groups, variables, source=host.file or sources[0])
    return hosts


def _merge_groups(
    tree: InventoryTree, direct_groups: Sequence[str], group_vars: Sequence[VarsDirectory]
) -> tuple[tuple[str, ...], dict[str, Any]]:
    """Return the sorted names of these groups and their ancestors, and the variables that a host inherits from them."""
    lineage = tree.lineage(direct_groups)  # with their ancestors but without `all`, lowest precedence first
    variables = dict(tree.groups["all"].vars)
    for group in lineage:
        variables.update(group.vars)
    for folder in group_vars:
        variables.update(folder.read("all"))
    for folder in group_vars:
        for group in lineage:
            variables.update(folder.read(group.name))

    names = sorted(group.name for group in lineage)
    return tuple(names), variables


def _locate_variable(
    tree: InventoryTree,
    sources: Sequence[Path],
    group_vars: Sequence[VarsDirectory],
    host_vars: Sequence[VarsDirectory],
    name: str,
    variable: str,
) -> SourceLocation:
    """Find where the effective value of a host's variable was set. If that is unknown, return the first source."""
    lineage = tree.lineage(tree.hosts[name].groups)  # with their ancestors but without `all`, lowest precedence first
    groups = [group.name for group in reversed(lineage)] + ["all"]

    # From the highest precedence to the lowest. `tree.places` has the variables that are set in the sources themselves.
    places = [folder.places.get((name, variable)) for folder in reversed(host_vars)]
    places.append(tree.places.get(("host", name, variable)))
    for folder in reversed(group_vars):
        places += [folder.places.get((group, variable)) for group in groups]
    places += [tree.places.get(("group", group, variable)) for group in groups]

    for place in places:
        if place:
            return place
    return SourceLocation(sources[0])


def _freeze(tree: InventoryTree, built: Mapping[str, Node], sources: Sequence[Path]) -> Inventory:
    """Combine the tree's groups and the `built` nodes into an immutable inventory."""
    positions = {name: index for index, name in enumerate(built)}
    groups = {}
    for name in tree.groups:
        hosts: set[str] = set()
        for descendant in tree.descendants(name):  # including the group itself
            hosts.update(tree.groups[descendant].hosts)
        groups[name] = tuple(sorted(hosts, key=positions.__getitem__))

    return Inventory(
        nodes=MappingProxyType(dict(built)),
        groups=MappingProxyType(groups),
        children=MappingProxyType({name: tuple(group.children) for name, group in tree.groups.items()}),
        members=MappingProxyType({name: tuple(group.hosts) for name, group in tree.groups.items()}),
        sources=tuple(sources),
        warnings=tuple(tree.warnings),
        left_out=tree.left_out,
    )


def _load_with_ansible(sources: Sequence[Path], tree: InventoryTree) -> Inventory:
    """Fill the empty `tree` from the output of `ansible-inventory --list`, and build the inventory."""
    from . import ansible_cli  # subprocess takes 10 ms to import

    data, skipped, warnings = ansible_cli.list_inventory(sources)
    tree.left_out = tuple(skipped)
    for file, reason in skipped.items():
        tree.warn(f"{file}: skipped: {reason}")
    for warning in warnings:
        tree.warn(warning)

    # Each key is a group, except for `_meta`, which has the effective variables of the hosts.
    place = SourceLocation(sources[0])
    for name, content in data.items():
        if name != "_meta" and isinstance(content, Mapping):
            _add_ansible_group(tree, name, content, place)
    tree.finalize()

    meta = data.get("_meta")
    hostvars = meta.get("hostvars", {}) if isinstance(meta, Mapping) else {}
    for name, host in tree.hosts.items():
        variables = hostvars.get(name) or {}
        if tree.check_values(variables, place):
            host.vars.update(variables)

    vault = Vault()
    vault.mark_encrypted(tree, sources)  # Ansible prints values from encrypted files as plain text
    return _build_inventory(tree, sources, vault)


def _add_ansible_group(tree: InventoryTree, name: str, content: Mapping[str, Any], place: SourceLocation) -> None:
    """Add one group from the output of `ansible-inventory --list`, with its hosts and its children."""
    group = tree.group(clean(name, 200))
    for host in content.get("hosts") or ():
        try:
            check_name(str(host))
        except PatternError as error:
            tree.fail(str(error), place, "")
            continue
        parsed_host = tree.hosts.setdefault(host, ParsedHost(host))
        # These two dictionaries are sets that keep their order.
        parsed_host.groups[group.name] = None
        group.hosts[host] = None

    for child_name in content.get("children") or ():
        child = tree.group(clean(child_name, 200))
        if child_name != "ungrouped":  # a new tree already has that group, below `all`
            tree.add_child(group.name, child.name, place)
