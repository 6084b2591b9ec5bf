"""Plan adding, changing and removing nodes. Each plan is verified by loading its result; nothing is written here.

Invalid input raises UsageError. A change that cannot be made safely raises InventoryError with the place to edit by hand.
"""

from __future__ import annotations

import re
import shlex
from collections.abc import Collection, Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Any

import yaml

from ..errors import InventoryError, UsageError
from ..model import clean
from ..settings import config_folder
from . import loader, nodes
from .contents import Inventory
from .documents import VAULT_HEADER, VaultValue
from .editor import FileEditor, IniEditor, Mention
from .gridtui_vars import LABEL
from .host_list import is_host_list
from .names import PatternError, check_name, expand_pattern, fold
from .patch import FilePatch, InventoryPatch
from .reload import reject_pipes
from .sources import serf_seeds
from .yaml_editor import YamlEditor

MAX_REMOVALS = 100
"""Nodes per change. Each removal parses its file again."""

_VARIABLES = {
    "address": ("ansible_ssh_host", "ansible_host"),
    "user": ("ansible_ssh_user", "ansible_user"),
    "port": ("ansible_ssh_port", "ansible_port"),
    "gateway": ("gridtui_parent",),
    "jump_host": ("ansible_ssh_common_args",),
}
"""The variables of each field, by precedence. The last is the usual one."""
_IMPLICIT = ("all", "ungrouped")
_JUMP = re.compile(r"""('[^']*'|"[^"]*")|(?:^|\s+)(?:-J\s*|-o\s*['"]?(?i:proxyjump)[=\s]+)\S+""")
"""Quoted text to keep, such as a ProxyCommand, or the option of a jump host."""


@dataclass(frozen=True, slots=True)
class NodeFields:
    """What the form edits. An empty value is left to the groups and ssh_config."""

    name: str = ""
    address: str = ""
    user: str = ""
    port: str = ""
    groups: tuple[str, ...] = ()
    """Direct groups only."""
    labels: Mapping[str, str] = field(default_factory=dict)
    gateway: str = ""
    jump_host: str = ""

    @classmethod
    def read(cls, inventory: Inventory, name: str) -> NodeFields:
        node = inventory.nodes[name]
        return cls(
            name,
            node.public("address") if node.vars.keys() & _VARIABLES["address"] else "",
            node.public("user") or "",
            str(node.public("port") or ""),
            tuple(group for group in node.groups if group not in _IMPLICIT and name in inventory.members[group]),
            dict.fromkeys(node.labels, "<vault>") if "labels" in node.encrypted else dict(node.labels),
            node.public("parent") or "",
            "<vault>" if "ssh_options" in node.encrypted else node.ssh_options.get("proxyjump", ""),
        )

    def changes(self, old: NodeFields) -> dict[str, str]:
        """The single values that differ from `old`."""
        return {name: getattr(self, name) for name in _VARIABLES if getattr(self, name) != getattr(old, name)}

    def check(self, old: NodeFields, inventory: Inventory) -> None:
        """Raise UsageError if a changed value is invalid."""

        def fail(_: str, message: str, hint: str) -> None:
            raise UsageError(message, hint=hint)

        try:
            if expand_pattern(check_name(self.name))[1]:
                raise UsageError(f"invalid name `{self.name}`", hint="put the port in its own field")
        except PatternError as error:
            raise UsageError(str(error)) from None
        if self.name != old.name and self.name in inventory.nodes:
            raise UsageError(f"{self.name} is already in the inventory")
        for group in self.groups:
            if group not in inventory.groups and not re.fullmatch(r"\w[\w.-]*", group):
                raise UsageError(f"invalid group `{clean(group, 60)}`", hint="use letters, digits and _")
        changes = {name: value for name, value in self.changes(old).items() if value}
        for name, value in changes.items():
            pattern = {"port": r"[1-9][0-9]*", "address": r"[\w:][\w.:%-]*"}.get(name, r"[\w\[][\w.:%+@,\\\[\]-]*")
            if not re.fullmatch(pattern, value):
                raise UsageError(f"invalid {name.replace('_', ' ')} `{clean(value, 60)}`")
        if "gateway" in changes and (self.gateway not in inventory.nodes or self.gateway == old.name):
            raise UsageError(f"invalid gateway `{self.gateway}`", hint="name another node of the inventory")
        for name, value in self.labels.items() - old.labels.items():
            if not value or clean(value, 200) != value or re.search(r"\{[{%#]", value):
                raise UsageError(
                    f"invalid label `{clean(name, 60)}`", hint="write NAME=VALUE, as plain text of up to 200 characters"
                )
        variables = {_VARIABLES[name][-1]: value for name, value in changes.items() if name != "jump_host"}
        nodes.build(self.name, (), {**variables, "gridtui_labels": self.labels}, fail, lambda *_: None)


def plan_node(inventory: Inventory, old: NodeFields, new: NodeFields) -> InventoryPatch:
    """Add a node if `old` is blank. Otherwise apply the differences to the current files, which keeps others' edits."""
    new = replace(new, groups=tuple(group for group in dict.fromkeys(new.groups) if group not in _IMPLICIT))
    with _open_draft(inventory, [old.name] if old.name else []) as draft:
        before = draft.before
        new.check(old, before.inventory)
        current = NodeFields.read(before.inventory, old.name) if old.name else old
        groups = [group for group in current.groups if group in new.groups or group not in old.groups]
        groups += [group for group in new.groups if group not in (*old.groups, *groups)]
        if old.name and new.name != old.name:
            draft.rename(old.name, new.name)
        if not old.name or set(groups) != set(current.groups):
            draft.set_groups(new.name, groups)
        state = draft.load()
        changes = new.changes(old)
        if new.name not in state.inventory.nodes:
            raise draft.refusal(f"cannot list {new.name} in this file")
        for name, value in changes.items():
            draft.set_field(state, new.name, name, value)
        labels = {
            key: new.labels.get(key)
            for key in {**old.labels, **new.labels}
            if new.labels.get(key) != old.labels.get(key)
        }
        draft.set_labels(state, new.name, labels)

        after = draft.verify({old.name, new.name})
        fields = NodeFields.read(after.inventory, new.name)
        own = after.own_variables(new.name)
        own_before = before.own_variables(old.name) if old.name else {}
        wrong = [name for name, value in changes.items() if value and getattr(fields, name) != value]
        wrong += [f"label {key}" for key, value in labels.items() if fields.labels.get(key) != value]
        wrong += ["groups"] if set(fields.groups) != set(groups) else []
        wrong += [key for key in {**own, **own_before} if own.get(key) != draft.written.get(key, own_before.get(key))]
        if wrong:
            raise draft.refusal(f"cannot change {new.name} safely: its {wrong[0]} would be wrong")
        inherited = [f"{name.replace('_', ' ')} {value or 'unset'}" for name, value in fields.changes(new).items()]
        notes = [f"From its groups or defaults: {', '.join(inherited)}"] if inherited else []
        if not inventory.sources:
            notes.append("This creates the inventory, which replaces localhost.")
        problem = after.inventory.nodes[new.name].problem
        if problem:
            notes.append(problem)
        return draft.build_patch(f"edit {old.name}" if old.name else f"add {new.name}", notes)


def plan_removal(inventory: Inventory, names: Sequence[str]) -> InventoryPatch:
    if len(names) > MAX_REMOVALS:
        raise UsageError(f"cannot remove more than {MAX_REMOVALS} nodes at once", hint="edit the file")
    with _open_draft(inventory, names) as draft:
        for node in draft.before.inventory.nodes.values():
            if node.parent in names and node.name not in names:
                place = draft.before.locate(node.name, "gridtui_parent")
                raise draft.before.tree.locator.build_error(f"cannot remove the gateway of {node.name}", place, "")
        for name in names:
            while mentions := draft.find(name):
                draft.require_single(mentions[-1], name).editor.remove_host(mentions[-1])
        left = draft.verify(names).inventory.nodes.keys() & names
        if left:
            raise draft.refusal(f"cannot remove {fold(left)}: not listed as a key of `hosts`")
        notes = [f"{file} is kept." for name in names for file in draft.list_vars_files(name)]
        return draft.build_patch(f"remove {fold(names)}", notes)


@contextmanager
def _open_draft(inventory: Inventory, names: Sequence[str]) -> Iterator[InventoryDraft]:
    try:
        draft = InventoryDraft(inventory)
        for name in names:
            if name not in draft.before.inventory.nodes:
                raise UsageError(f"{name} is not in an inventory file")
        try:
            if names and (mentions := draft.find(names[0])):
                draft.place = mentions[0].editor.path, mentions[0].line
            yield draft
        except (yaml.YAMLError, RecursionError):
            raise draft.refusal("cannot edit this YAML syntax") from None
    except OSError as error:
        raise InventoryError(f"cannot be read: {error.strerror}", file=str(error.filename)) from None


class InventoryDraft:
    """The files of an inventory, edited in memory."""

    def __init__(self, inventory: Inventory) -> None:
        self._sources = inventory.sources or (config_folder() / "inventory.yaml",)
        self.place: tuple[Path, int | None] = self._sources[0], None
        """Where to edit by hand if the change is refused."""
        self.written: dict[str, Any] = {}
        """The variables that were set; None if deleted."""
        self._editors: dict[Path, FileEditor] = {}
        reject_pipes(self._sources)
        if any(map(serf_seeds, self._sources)):
            raise self.refusal("cannot edit an inventory with a Serf source")
        if any(map(is_host_list, self._sources)):
            raise UsageError(
                "cannot edit the hosts of -i HOST,HOST,", hint="start gridtui with another list, or a file"
            )
        if not inventory.sources and not self._sources[0].exists():
            editor = self._editors[self._sources[0].resolve()] = YamlEditor(self._sources[0], None)
            editor.text = "all:\n"
        self._drafts = self._collect()
        # Loading a dynamic inventory would run its programs, and ignore the drafts.
        if inventory.dynamic or (parsed := loader.parse(self._sources, self._drafts)).inventory.dynamic:
            raise self.refusal("cannot edit an inventory with scripts, plugins or TOML")
        self.before = self._loaded = parsed
        self._files = list(dict.fromkeys(self._open(path, kind) for path, kind in parsed.tree.formats.items()))
        self.place = self._files[0].path, None

    def _open(self, path: Path, kind: str = "yaml") -> FileEditor:
        real = path.resolve()
        if real not in self._editors:
            self._editors[real] = (YamlEditor if kind == "yaml" else IniEditor)(path, path.read_bytes())
        if self._editors[real].text.startswith(VAULT_HEADER):
            raise UsageError(
                "cannot change an encrypted file", hint=f"fix: ansible-vault edit {shlex.quote(str(path))}"
            )
        return self._editors[real]

    def _collect(self) -> dict[Path, bytes]:
        return {path: editor.content for path, editor in self._editors.items() if editor.content != editor.original}

    def refusal(self, message: str) -> InventoryError:
        return InventoryError(message, file=str(self.place[0]), line=self.place[1])

    def load(self) -> loader.ParsedInventory:
        drafts = self._collect()
        if drafts != self._drafts:
            try:
                self._drafts, self._loaded = drafts, loader.parse(self._sources, drafts)
            except InventoryError as error:
                raise self.refusal(f"the result would be invalid: {error.message}") from None
            if self._loaded.inventory.left_out != self.before.inventory.left_out:
                raise self.refusal("the result would be invalid")
        return self._loaded

    def verify(self, names: Collection[str]) -> loader.ParsedInventory:
        """Load the result, and refuse it if it affects other nodes or the variables of groups."""
        after = self.load()
        old, new = (
            {
                name: (node.groups, node.vars, not node.problem)
                for name, node in parsed.inventory.nodes.items()
                if name not in names
            }
            for parsed in (self.before, after)
        )
        changed = [name for name in {**old, **new} if old.get(name) != new.get(name)]
        for name, group in self.before.tree.groups.items():
            if name not in after.tree.groups or after.tree.groups[name].vars != group.vars:
                changed.append(f"group {name}")
        if changed:
            raise self.refusal(f"this would also change {changed[0]}")
        return after

    def build_patch(self, description: str, notes: Sequence[str]) -> InventoryPatch:
        files = (
            FilePatch(self._editors[path].path, self._editors[path].original, data)
            for path, data in self._collect().items()
        )
        return InventoryPatch(description, tuple(files), self._sources, tuple(notes))

    # ---- hosts and groups ----

    def find(self, name: str) -> list[Mention]:
        every = (mention for editor in self._files for mention in editor.mentions())
        return [
            mention
            for mention in every
            if (name in mention.pattern or "[" in mention.pattern) and name in expand_pattern(mention.pattern)[0]
        ]

    def list_vars_files(self, name: str) -> list[Path]:
        places = (item for folder in self.before.host_vars for item in folder.places.items())
        return sorted({place.file for (host, _), place in places if host == name})

    def require_single(self, mention: Mention, name: str) -> Mention:
        if _is_range(mention):
            self.place = mention.editor.path, mention.line
            raise self.refusal(f"{name} is part of the range {mention.pattern}")
        return mention

    def rename(self, old: str, new: str) -> None:
        for folder in self.before.host_vars:
            for path in (folder.folder / f"{old}{suffix}" for suffix in loader.SUFFIXES):
                if path.exists():
                    raise self.refusal(f"cannot rename {old}: {path} must be renamed too")
        while mentions := self.find(old):
            mention = self.require_single(mentions[-1], old)
            port = expand_pattern(mention.pattern)[1]
            mention.editor.rename_host(mention, f"{new}:{port}" if port else new)
        if old in self.load().inventory.nodes:
            raise self.refusal(f"cannot rename {old}: not listed as a key of `hosts`")

    def set_groups(self, name: str, groups: Sequence[str]) -> None:
        while obsolete := [mention for mention in self.find(name) if mention.group not in (*groups, *_IMPLICIT)]:
            mention = self.require_single(obsolete[0], name)
            listed = {mention.group: mention for mention in self.find(name)}
            bare = [mention for mention in listed.values() if mention.pattern == name and not mention.variables]
            missing = [group for group in groups if group not in listed]
            if missing:
                mention.editor.move_host(mention, missing[0])
            elif mention in bare and len(listed) > 1:
                mention.editor.remove_host(mention)
            elif spare := next((mention for mention in bare if mention.group in (*groups, *_IMPLICIT)), None):
                spare.editor.remove_host(spare)  # the entry with the variables takes its place
            else:
                mention.editor.move_host(mention, "ungrouped")
        for group in groups or ["ungrouped"]:
            if not any(mention.group == group or not groups for mention in self.find(name)):
                editor = next((editor for editor in self._files if group in editor.groups()), self._files[0])
                editor.add_host(group, name)

    # ---- variables ----

    def set_field(self, state: loader.ParsedInventory, name: str, field: str, text: str) -> None:
        node = state.inventory.nodes[name]
        variable = next((name for name in _VARIABLES[field] if name in node.vars), _VARIABLES[field][-1])
        value: Any = (int(text) if field == "port" else text) if text else None
        if field == "jump_host":  # keeps the other options, also inherited ones
            others = _JUMP.sub(r"\1", str(node.vars.get(variable) or ""))
            value = (f"{others} -o ProxyJump={shlex.quote(text)}" if text else others).strip() or None
        if value is None and variable not in state.own_variables(name):
            if getattr(NodeFields.read(state.inventory, name), field):
                message = f"cannot clear the {field.replace('_', ' ')} of {name}: it is inherited"
                raise state.tree.locator.build_error(message, state.locate(name, variable), "")
        else:
            self._set_variable(state, name, variable, value)

    def set_labels(self, state: loader.ParsedInventory, name: str, labels: Mapping[str, str | None]) -> None:
        """Use the node's own `gridtui_labels` if it has one. A new mapping would hide the labels of its groups."""
        own = state.own_variables(name)
        effective = state.inventory.nodes[name].vars
        mapping = own.get("gridtui_labels")
        for key, value in labels.items():
            if isinstance(mapping, dict) and LABEL + key not in effective:
                mapping = {label: text for label, text in {**mapping, key: value}.items() if label != key or value}
                self._set_variable(state, name, "gridtui_labels", mapping)
            elif value or LABEL + key in own:
                self._set_variable(state, name, LABEL + key, value)
        for key in sorted(self.load().inventory.nodes[name].labels.keys() & labels):
            if labels[key] is None:
                self._set_variable(state, name, LABEL + key, "")  # hides an inherited label

    def _set_variable(self, state: loader.ParsedInventory, name: str, variable: str, value: Any) -> None:
        """Write where the node sets the variable; otherwise beside its other variables."""
        if isinstance(state.inventory.nodes[name].vars.get(variable), VaultValue):
            raise UsageError(f"cannot change {variable} of {name}: it is encrypted", hint="use ansible-vault")
        self.written[variable] = value
        if any((name, variable) in folder.places for folder in state.host_vars):
            mention = Mention(self._open(state.locate(name, variable).file))
        elif not (mentions := self.find(name)):
            raise self.refusal(f"cannot change {name}: not listed as a key of `hosts`")
        else:
            if all(map(_is_range, mentions)):  # an entry after the range overrides it
                mentions[-1].editor.add_host(mentions[-1].group, name)
            singles = [mention for mention in self.find(name) if not _is_range(mention)]
            mention = max(
                reversed(singles), key=lambda mention: (variable in mention.variables, len(mention.variables))
            )
        mention.editor.set_variable(mention, variable, value)


def _is_range(mention: Mention) -> bool:
    return len(expand_pattern(mention.pattern)[0]) > 1
