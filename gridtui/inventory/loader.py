"""Load sources and their `group_vars/` and `host_vars/` into an `Inventory`, with Ansible's variable precedence.

From lowest to highest: vars of `all`, of the other groups (depth, `ansible_group_priority`, name), group_vars/all, the other group_vars,
the host's own vars, host_vars. As in Ansible's default, mappings are replaced, not merged.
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

    The first of `name`, `name.yml`, `name.yaml` and `name.json` is used. If that is a directory, its files are merged in sorted order.
    """

    folder: Path
    tree: InventoryTree
    vault: Vault
    places: dict[tuple[str, str], SourceLocation] = field(default_factory=dict)
    """Name and variable to the file that set it last."""
    _known: dict[str, dict[str, Any]] = field(default_factory=dict)

    def read(self, name: str) -> dict[str, Any]:
        """Return the variables of a host or group. Errors are reported to the tree."""
        if not self._names:
            return {}
        if name not in self._known:
            self._known[name] = self._read(name)
        return self._known[name]

    def _read(self, name: str) -> dict[str, Any]:
        result: dict[str, Any] = {}
        if "/" in name:
            return result
        first = next((name + suffix for suffix in SUFFIXES if name + suffix in self._names), None)
        if first is None:
            return result
        path = self.folder / first
        try:
            files = self._files(path) if path.is_dir() else [path]
        except OSError as error:
            self.tree.fail(f"cannot be read: {error.strerror}", SourceLocation(Path(error.filename or path)), "")
            return result
        for file in files:
            try:
                variables = self._read_file(file, name)
            except InventoryError as error:
                place = SourceLocation(Path(error.file or str(file)), error.line, error.column)
                self.tree.fail(error.message, place, error.hint)
                continue
            for variable in variables:
                self.places[name, variable] = SourceLocation(file, keys=(variable,))
            result.update(variables)
        return result

    @cached_property
    def _names(self) -> frozenset[str]:
        try:
            return frozenset(os.listdir(self.folder))
        except (FileNotFoundError, NotADirectoryError):
            return frozenset()
        except OSError as error:
            self.tree.fail(f"cannot be read: {error.strerror}", SourceLocation(self.folder), "")
            return frozenset()

    def _files(self, folder: Path) -> list[Path]:
        paths: list[Path] = []
        for entry in sorted(os.listdir(folder)):
            if entry.startswith(".") or entry.endswith("~"):
                continue
            path = folder / entry
            suffix = os.path.splitext(entry)[1]
            if path.is_dir() and not suffix:
                paths.extend(self._files(path))
            elif path.is_file() and suffix in SUFFIXES:
                paths.append(path)
        return paths

    def _read_file(self, file: Path, owner: str) -> dict[str, Any]:
        text = self.tree.locator.read(file)
        if text.startswith(documents.VAULT_HEADER):
            return self.vault.variables(file, text, owner)
        data = documents.parse_yaml(text, file, self.tree.warn)
        if not data:
            return {}
        if not isinstance(data, dict):
            shown = clean(type(data).__name__, 40)
            raise InventoryError(
                f"variables must be a mapping, not a {shown}", file=str(file), line=1, hint="write `name: value`"
            )
        variables = dict(filter_variables(data, SourceLocation(file), self.tree))
        return variables if self.tree.check_values(variables, SourceLocation(file)) else {}


_MAGIC = {
    "ansible_async_path", "ansible_collection_name", "ansible_config_file", "ansible_dependent_role_names", "ansible_diff_mode",
    "ansible_facts", "ansible_forks", "ansible_inventory_sources", "ansible_limit", "ansible_play_batch", "ansible_play_hosts",
    "ansible_play_hosts_all", "ansible_play_role_names", "ansible_playbook_python", "ansible_role_name", "ansible_role_names",
    "ansible_run_tags", "ansible_skip_tags", "ansible_verbosity", "ansible_version", "inventory_dir", "inventory_file",
    "inventory_hostname", "inventory_hostname_short", "groups", "group_names", "hostvars", "playbook_dir", "play_hosts", "role_name",
    "role_names", "role_path", "role_uuid",
}  # fmt: skip
"""Names that Ansible sets itself and never lists (its reference of special variables)."""
_MAX_WARNINGS = 10


@dataclass(frozen=True, slots=True)
class ParsedInventory:
    """An inventory with the origins of its variables."""

    inventory: Inventory
    tree: InventoryTree
    group_vars: Sequence[VarsDirectory] = ()
    host_vars: Sequence[VarsDirectory] = ()

    def locate(self, name: str, variable: str) -> SourceLocation:
        return _locate_variable(self.tree, self.inventory.sources, self.group_vars, self.host_vars, name, variable)

    def own_variables(self, name: str) -> dict[str, Any]:
        """The variables that a host does not inherit from a group."""
        layers = (self.tree.hosts[name].vars, *(folder.read(name) for folder in self.host_vars))
        return {variable: value for layer in layers for variable, value in layer.items()}


def parse(
    paths: Sequence[Path], drafts: Mapping[Path, bytes] | None = None, vault: Vault | None = None
) -> ParsedInventory:
    """Load sources as if the files in `drafts` had those contents. Raises InventoryError."""
    locator = Locator(drafts)
    return _load(paths, locator.raise_error, locator, vault or Vault())


def load(paths: Sequence[Path]) -> Inventory:
    """Load and merge sources in order. Raises InventoryError at the first error. Warnings are truncated; `validate` returns all."""
    began = time.time()
    loaded = replace(parse(paths).inventory, loaded_at=began)
    more = len(loaded.warnings) - _MAX_WARNINGS
    if more > 1:
        rest = f"{more} more warnings: see `gridtui inventory validate`"
        loaded = replace(loaded, warnings=(*loaded.warnings[:_MAX_WARNINGS], rest))
    return loaded


def validate(paths: Sequence[Path], most: int = 100) -> tuple[list[InventoryError], Inventory | None]:
    """Return up to `most` errors, and the inventory if it is valid."""
    locator = Locator()
    errors: dict[str, InventoryError] = {}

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
    for node_error in inventory.errors[:most] if inventory else ():
        errors.setdefault(str(node_error), node_error)
    return list(errors.values()), None if errors else inventory


class _ErrorLimitError(Exception):
    """The error limit was reached."""


def _load(paths: Sequence[Path], fail: ErrorCallback, locator: Locator, vault: Vault) -> ParsedInventory:
    sources = [Path(path) for path in paths]
    tree = read_sources(sources, fail, locator)
    if tree is None:
        tree = InventoryTree(fail, locator)
        return ParsedInventory(replace(_load_with_ansible(sources, tree), dynamic=True), tree)
    tree.finalize()
    while True:
        group_vars, host_vars = (
            _find_vars_directories(sources, tree, name, vault) for name in ("group_vars", "host_vars")
        )
        inventory = _build_inventory(tree, sources, vault, group_vars, host_vars)
        if not vault.unlock():
            return ParsedInventory(inventory, tree, group_vars, host_vars)


def list_vars_directories(sources: Sequence[Path], name: str) -> list[Path]:
    """The places of `group_vars` or `host_vars`, in ascending precedence."""
    # Sources in one directory share its variables, and later sources override earlier ones. The working directory comes last, because
    # Ansible treats it as the playbook directory.
    places = [os.path.abspath(source if source.is_dir() else source.parent) for source in sources]
    here = ansible_cfg.trusted_cwd()
    if here and here not in places[-1:]:
        places.append(here)
    return [Path(os.path.realpath(place)) / name for place in places]


def _find_vars_directories(
    sources: Sequence[Path], tree: InventoryTree, name: str, vault: Vault
) -> list[VarsDirectory]:
    beside = list_vars_directories(sources, name)
    directories = {folder: VarsDirectory(folder, tree, vault) for folder in beside}
    return [directories[folder] for folder in beside]


def _build_inventory(
    tree: InventoryTree,
    sources: Sequence[Path],
    vault: Vault,
    group_vars: Sequence[VarsDirectory] = (),
    host_vars: Sequence[VarsDirectory] = (),
) -> Inventory:
    """Compute the effective variables of every host and build the nodes."""
    if sources and not tree.hosts:
        tree.warn(f"this inventory has no machines; add them, e.g. `{yaml_file.EXAMPLE}`", SourceLocation(sources[0]))
    shared: dict[tuple[str, ...], tuple[tuple[str, ...], dict[str, Any]]] = {}  # cached per combination of groups
    read: dict[str, EffectiveHost] = {}

    def place(name: str, variable: str) -> SourceLocation:
        return _locate_variable(tree, sources, group_vars, host_vars, name, variable)

    for name in tree.ordered_hosts():
        host = tree.hosts[name]
        key = tuple(sorted(host.groups))
        if key not in shared:
            lineage = tree.lineage(key)
            common = dict(tree.groups["all"].vars)
            for group in lineage:
                common.update(group.vars)
            for folder in group_vars:
                common.update(folder.read("all"))
            for folder in group_vars:
                for group in lineage:
                    common.update(folder.read(group.name))
            shared[key] = tuple(sorted(group.name for group in lineage)), common
        groups, common = shared[key]
        variables = {**common, **host.vars}
        for folder in host_vars:
            variables.update(folder.read(name))
        for magic in _MAGIC & variables.keys():
            del variables[magic]
        read[name] = EffectiveHost(name, groups, variables, host.file or sources[0])
    built, errors = nodes.build_all(read, tree, vault, place)
    nodes.check_parents(built, lambda name, message, hint: tree.fail(message, place(name, "gridtui_parent"), hint))
    return replace(_freeze(tree, built, sources), errors=tuple(errors))


def _locate_variable(
    tree: InventoryTree,
    sources: Sequence[Path],
    group_vars: Sequence[VarsDirectory],
    host_vars: Sequence[VarsDirectory],
    name: str,
    variable: str,
) -> SourceLocation:
    """Find where the effective value of a host's variable was set."""
    groups = ["all", *(group.name for group in tree.lineage(tree.hosts[name].groups))][::-1]
    candidates = (
        *(folder.places.get((name, variable)) for folder in reversed(host_vars)),
        tree.places.get(("host", name, variable)),
        *(folder.places.get((group, variable)) for folder in reversed(group_vars) for group in groups),
        *(tree.places.get(("group", group, variable)) for group in groups),
    )
    return next((location for location in candidates if location), SourceLocation(sources[0]))


def _freeze(tree: InventoryTree, built: Mapping[str, Node], sources: Sequence[Path]) -> Inventory:
    rank = {name: index for index, name in enumerate(built)}
    groups = {}
    for name in tree.groups:
        inside = {host for group in tree.descendants(name) for host in tree.groups[group].hosts}
        groups[name] = tuple(sorted(inside, key=rank.__getitem__))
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
    from . import ansible_cli  # subprocess takes 10 ms to import

    data, left_out, reported = ansible_cli.list_inventory(sources)
    tree.left_out = tuple(left_out)
    for text in (*(f"{file}: skipped: {reason}" for file, reason in left_out.items()), *reported):
        tree.warn(text)
    source = sources[0]
    for name, content in data.items():
        if name == "_meta" or not isinstance(content, Mapping):
            continue
        group = tree.group(clean(name, 200))
        for host in content.get("hosts") or ():
            try:
                check_name(str(host))
            except PatternError as error:
                tree.fail(str(error), SourceLocation(source), "")
                continue
            tree.hosts.setdefault(host, ParsedHost(host)).groups[group.name] = None
            group.hosts[host] = None
        for child in content.get("children") or ():
            tree.group(clean(child, 200))
            if child != "ungrouped":
                tree.add_child(group.name, clean(child, 200), SourceLocation(source))
    tree.finalize()
    meta = data.get("_meta")
    hostvars = meta.get("hostvars", {}) if isinstance(meta, Mapping) else {}
    for name, host in tree.hosts.items():
        variables = hostvars.get(name) or {}
        if tree.check_values(variables, SourceLocation(source)):
            host.vars.update(variables)
    vault = Vault()
    vault.mark_encrypted(tree, sources)
    return _build_inventory(tree, sources, vault)
