"""Plan adding, changing and removing nodes. Each plan is verified by loading its result; nothing is written here.

A plan edits a *draft*, which has the inventory's files in memory, and returns a *patch*, which the caller can show and
write. A *mention* is one place in a file that lists a host, alone or as part of a *range* such as `web[1:3]`. A node's
*own* variables are those that it does not inherit from a group. Its *gateway*, which `Node` calls `parent`, is the node
through which it is reached.

A loaded `ParsedInventory` has the `inventory` itself, the `tree` of groups and hosts as the files define them, and a
reader for each `host_vars` directory. Such a reader's `places` has the location of each (host, variable) in its files.

Invalid input raises UsageError. A change that cannot be made safely raises InventoryError with the place to edit by
hand.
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
_IMPLICIT_GROUPS = ("all", "ungrouped")
_JUMP_OPTION = re.compile(r"""(?P<quoted>'[^']*'|"[^"]*")|(?:^|\s+)(?:-J\s*|-o\s*['"]?(?i:proxyjump)[=\s]+)\S+""")
"""`-J HOST` or `-o ProxyJump=HOST`. It also matches quoted text, such as a ProxyCommand, so as not to look inside."""
_VALID_NAME = r"[\w\[][\w.:%+@,\\\[\]-]*"
"""A user, a node, or jump hosts such as `ann@gate:22,[::1]`."""
_VALID_VALUES = {
    "address": r"[\w:][\w.:%-]*",
    "user": _VALID_NAME,
    "port": r"[1-9][0-9]*",
    "gateway": _VALID_NAME,
    "jump_host": _VALID_NAME,
}
_TEMPLATE_START = r"\{[{%#]"
"""`{{`, `{%` or `{#`."""


@dataclass(frozen=True, slots=True)
class NodeFields:
    """The settings of a node that the dashboard's form edits. An empty value is left to the groups and ssh_config."""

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
        """Return a node's current fields. Encrypted values are `<vault>`."""
        node = inventory.nodes[name]
        has_address = any(variable in node.vars for variable in _VARIABLES["address"])
        groups = [group for group in node.groups if group not in _IMPLICIT_GROUPS]
        direct_groups = [group for group in groups if name in inventory.members[group]]

        labels = dict(node.labels)
        if "labels" in node.encrypted:
            labels = dict.fromkeys(labels, "<vault>")
        jump_host = node.ssh_options.get("proxyjump", "")
        if "ssh_options" in node.encrypted:
            jump_host = "<vault>"

        # `public` returns the node's field of that name, or `<vault>` if it is encrypted.
        return cls(
            name=name,
            address=node.public("address") if has_address else "",
            user=node.public("user") or "",
            port=str(node.public("port") or ""),
            groups=tuple(direct_groups),
            labels=labels,
            gateway=node.public("parent") or "",
            jump_host=jump_host,
        )

    def changes(self, old: NodeFields) -> dict[str, str]:
        """Return the values that differ from `old`, by field. The name, the groups and the labels are not compared."""
        return {name: getattr(self, name) for name in _VARIABLES if getattr(self, name) != getattr(old, name)}

    def check(self, old: NodeFields, inventory: Inventory) -> None:
        """Raise UsageError if a value that differs from `old` is invalid. `inventory` is the one before the change."""
        self._check_name(old, inventory)
        for group in self.groups:
            if group not in inventory.groups and not re.fullmatch(r"\w[\w.-]*", group):
                raise UsageError(f"invalid group `{clean(group, 60)}`", hint="use letters, digits and _")

        new_values = {name: value for name, value in self.changes(old).items() if value}
        for name, value in new_values.items():
            if not re.fullmatch(_VALID_VALUES[name], value):
                raise UsageError(f"invalid {_describe_field(name)} `{clean(value, 60)}`")
        if "gateway" in new_values:
            is_other_node = self.gateway in inventory.nodes and self.gateway != old.name
            if not is_other_node:
                raise UsageError(f"invalid gateway `{self.gateway}`", hint="name another node of the inventory")

        self._check_labels(old)
        self._check_as_variables(new_values)

    def _check_name(self, old: NodeFields, inventory: Inventory) -> None:
        """Raise UsageError if the name has unsafe characters, ends in a port, or belongs to another node."""
        try:
            _, port = expand_pattern(check_name(self.name))
        except PatternError as error:
            raise UsageError(str(error)) from None
        if port:
            raise UsageError(f"invalid name `{self.name}`", hint="put the port in its own field")
        if self.name != old.name and self.name in inventory.nodes:
            raise UsageError(f"{self.name} is already in the inventory")

    def _check_labels(self, old: NodeFields) -> None:
        changed_labels = self.labels.items() - old.labels.items()
        for name, value in changed_labels:
            # `clean` changes a text that is too long or has control characters.
            is_plain_text = clean(value, 200) == value and not re.search(_TEMPLATE_START, value)
            if not value or not is_plain_text:
                raise UsageError(
                    f"invalid label `{clean(name, 60)}`", hint="write NAME=VALUE, as plain text of up to 200 characters"
                )

    def _check_as_variables(self, new_values: Mapping[str, str]) -> None:
        """Build a node from the new values, to find what the loader would reject, such as a port above 65535."""

        def fail(_variable: str, message: str, hint: str) -> None:
            raise UsageError(message, hint=hint)

        variables: dict[str, Any] = {}
        for name, value in new_values.items():
            if name != "jump_host":  # it is only a part of its variable
                usual_variable = _VARIABLES[name][-1]
                variables[usual_variable] = value
        variables["gridtui_labels"] = self.labels
        nodes.build(self.name, groups=(), variables=variables, fail=fail, warn=lambda *_: None)


def plan_node(inventory: Inventory, old: NodeFields, new: NodeFields) -> InventoryPatch:
    """Plan adding a node if `old` is blank, or else changing it from `old` to `new`.

    Only the differences are applied to the current files, which keeps the edits that others have made since.
    """
    explicit_groups = [group for group in dict.fromkeys(new.groups) if group not in _IMPLICIT_GROUPS]
    new = replace(new, groups=tuple(explicit_groups))
    existing_names = [old.name] if old.name else []

    with _open_draft(inventory, existing_names) as draft:
        new.check(old, draft.before.inventory)
        groups = _edit_name_and_groups(draft, old, new)

        # The variables are set next. That needs the inventory in which the node has its new name and groups.
        state = draft.load()
        if new.name not in state.inventory.nodes:
            raise draft.refusal(f"cannot list {new.name} in this file")
        for field_name, value in new.changes(old).items():
            draft.set_field(state, new.name, field_name, value)
        draft.set_labels(state, new.name, _find_label_changes(old, new))

        # An edit of the text can go wrong with unusual syntax, so load the result and compare it with what is wanted.
        after = draft.verify({old.name, new.name})
        wrong = _list_wrong_fields(after.inventory, old, new, groups)
        wrong += _list_wrong_variables(draft, after, old.name, new.name)
        if wrong:
            raise draft.refusal(f"cannot change {new.name} safely: its {wrong[0]} would be wrong")

        description = f"edit {old.name}" if old.name else f"add {new.name}"
        return draft.build_patch(description, _list_notes(inventory, after.inventory, new))


def _edit_name_and_groups(draft: InventoryDraft, old: NodeFields, new: NodeFields) -> list[str]:
    """List a new node in its groups, or rename and move an existing one. Return the groups that it should now have."""
    is_new_node = not old.name
    # Someone may have changed the files since `old` was read. So apply only the user's changes to the current groups.
    current = old if is_new_node else NodeFields.read(draft.before.inventory, old.name)
    removed = set(old.groups) - set(new.groups)
    kept = [group for group in current.groups if group not in removed]
    added = [group for group in new.groups if group not in old.groups and group not in kept]
    groups = kept + added

    if not is_new_node and new.name != old.name:
        draft.rename(old.name, new.name)
    if is_new_node or set(groups) != set(current.groups):
        draft.set_groups(new.name, groups)
    return groups


def _find_label_changes(old: NodeFields, new: NodeFields) -> dict[str, str | None]:
    """Return the new value of each label that has changed. It is None for a removed label."""
    all_keys = {**old.labels, **new.labels}
    return {key: new.labels.get(key) for key in all_keys if new.labels.get(key) != old.labels.get(key)}


def _list_wrong_fields(edited: Inventory, old: NodeFields, new: NodeFields, groups: Sequence[str]) -> list[str]:
    """Name the fields that do not have their `new` value in the edited inventory. `groups` are the wanted groups."""
    actual = NodeFields.read(edited, new.name)
    wrong = []
    for name, value in new.changes(old).items():
        if value and getattr(actual, name) != value:  # a cleared field may inherit a value
            wrong.append(name)
    for key, label in _find_label_changes(old, new).items():
        if actual.labels.get(key) != label:
            wrong.append(f"label {key}")
    if set(actual.groups) != set(groups):
        wrong.append("groups")
    return wrong


def _list_wrong_variables(
    draft: InventoryDraft, after: loader.ParsedInventory, old_name: str, new_name: str
) -> list[str]:
    """Name the node's own variables that have an unexpected value `after` the edit.

    A variable must have the value that the draft wrote or, if it wrote none, its old value.
    """
    actual = after.own_variables(new_name)
    before = draft.before.own_variables(old_name) if old_name else {}
    expected = {**before, **draft.written}
    all_names = dict.fromkeys([*actual, *before])  # in order, without duplicates
    return [name for name in all_names if actual.get(name) != expected.get(name)]


def _list_notes(original: Inventory, edited: Inventory, new: NodeFields) -> list[str]:
    """Return what the user should know about a node's change before confirming it."""
    notes = []
    inherited = []
    # Where the result differs from what the user has entered, the value comes from a group or a default.
    actual = NodeFields.read(edited, new.name)
    for name, value in actual.changes(new).items():
        shown_value = value or "unset"
        inherited.append(f"{_describe_field(name)} {shown_value}")
    if inherited:
        notes.append("From its groups or defaults: " + ", ".join(inherited))

    if not original.sources:  # without a file, the inventory is only localhost
        notes.append("This creates the inventory, which replaces localhost.")
    problem = edited.nodes[new.name].problem  # why the node is unusable, or ''
    if problem:
        notes.append(problem)
    return notes


def plan_removal(inventory: Inventory, names: Sequence[str]) -> InventoryPatch:
    """Plan removing nodes. Their files in `host_vars` are kept. The gateway of a remaining node cannot be removed."""
    if len(names) > MAX_REMOVALS:
        raise UsageError(f"cannot remove more than {MAX_REMOVALS} nodes at once", hint="edit the file")

    with _open_draft(inventory, names) as draft:
        for node in draft.before.inventory.nodes.values():
            if node.parent in names and node.name not in names:
                place = draft.before.locate(node.name, "gridtui_parent")
                raise draft.before.tree.locator.build_error(f"cannot remove the gateway of {node.name}", place, hint="")

        for name in names:
            draft.remove(name)
        after = draft.verify(names)
        still_listed = after.inventory.nodes.keys() & names
        if still_listed:
            raise draft.refusal(f"cannot remove {fold(still_listed)}: not listed as a key of `hosts`")

        notes = []
        for name in names:
            notes += [f"{file} is kept." for file in draft.list_vars_files(name)]
        return draft.build_patch(f"remove {fold(names)}", notes)


@contextmanager
def _open_draft(inventory: Inventory, names: Sequence[str]) -> Iterator[InventoryDraft]:
    """Yield a draft for changing the existing nodes `names`. Errors of files and of YAML become InventoryError."""
    try:
        draft = InventoryDraft(inventory)
        for name in names:
            if name not in draft.before.inventory.nodes:
                raise UsageError(f"{name} is not in an inventory file")
        try:
            mentions = draft.find(names[0]) if names else []
            if mentions:  # a refusal then points to the first node's first mention
                draft.place = mentions[0].editor.path, mentions[0].line
            yield draft
        except yaml.YAMLError, RecursionError:
            raise draft.refusal("cannot edit this YAML syntax") from None
    except OSError as error:
        raise InventoryError(f"cannot be read: {error.strerror}", file=str(error.filename)) from None


class InventoryDraft:
    """The files of an inventory, edited in memory.

    Every edit makes earlier mentions invalid, so the methods search again after each one. Their argument `state` is
    the result of `load` from before any variable was changed.
    """

    def __init__(self, inventory: Inventory) -> None:
        """Read the files again. Raises InventoryError or UsageError for an inventory that cannot be edited."""
        self._sources = inventory.sources or (config_folder() / "inventory.yaml",)
        first_source = self._sources[0]
        self.place: tuple[Path, int | None] = (first_source, None)
        """The file and the line to edit by hand if the change is refused."""
        self.written: dict[str, Any] = {}
        """The variables that were set; None if deleted."""
        self._editors: dict[Path, FileEditor] = {}
        """All opened files, including those in `host_vars`, by resolved path."""

        self._reject_uneditable_sources()
        if not inventory.sources and not first_source.exists():
            # There is no inventory yet, so the edit creates the default file.
            editor = YamlEditor(first_source, original=None)
            editor.text = "all:\n"
            self._editors[first_source.resolve()] = editor

        self._loaded_changes = self._collect_changes()
        """The changed files from which `_loaded` was parsed."""
        # Check before parsing, which would run a dynamic inventory's programs, and ignore the changes in memory.
        self._reject_dynamic(inventory)
        parsed = loader.parse(self._sources, self._loaded_changes)
        self._reject_dynamic(parsed.inventory)  # the files may have changed since `inventory` was loaded
        self.before = parsed
        """The inventory before any edit."""
        self._loaded = parsed

        editors = [self._open(path, kind) for path, kind in parsed.tree.formats.items()]
        self._files = list(dict.fromkeys(editors))
        """The files that list hosts, each only once, in the order in which they are loaded."""
        self.place = (self._files[0].path, None)  # better than `first_source`, which may be a directory

    def _reject_dynamic(self, inventory: Inventory) -> None:
        if inventory.dynamic:
            raise self.refusal("cannot edit an inventory with scripts, plugins or TOML")

    def _reject_uneditable_sources(self) -> None:
        """Raise an error for a source that is not a file of the user's: a pipe, `serf:NODE` or a list of hosts."""
        reject_pipes(self._sources)
        if any(serf_seeds(source) for source in self._sources):
            raise self.refusal("cannot edit an inventory with a Serf source")
        if any(is_host_list(source) for source in self._sources):
            raise UsageError(
                "cannot edit the hosts of -i HOST,HOST,", hint="start gridtui with another list, or a file"
            )

    def _open(self, path: Path, kind: str = "yaml") -> FileEditor:
        """Return the one editor of a file, whose `kind` is `yaml` or `ini`. Raises UsageError if it is encrypted."""
        real_path = path.resolve()
        if real_path not in self._editors:
            editor_class = YamlEditor if kind == "yaml" else IniEditor
            self._editors[real_path] = editor_class(path, path.read_bytes())

        editor = self._editors[real_path]
        if editor.text.startswith(VAULT_HEADER):
            quoted = shlex.quote(str(path))
            raise UsageError("cannot change an encrypted file", hint=f"fix: ansible-vault edit {quoted}")
        return editor

    def _collect_changes(self) -> dict[Path, bytes]:
        """Return the new content of each changed file, by resolved path."""
        return {path: editor.content for path, editor in self._editors.items() if editor.content != editor.original}

    def refusal(self, message: str) -> InventoryError:
        """Build the error for a change that cannot be made safely. It points to `place`."""
        file, line = self.place
        return InventoryError(message, file=str(file), line=line)

    def load(self) -> loader.ParsedInventory:
        """Return the inventory with all edits so far. Raises InventoryError if they have made a file invalid."""
        changes = self._collect_changes()
        if changes == self._loaded_changes:
            return self._loaded

        try:
            self._loaded = loader.parse(self._sources, changes)
        except InventoryError as error:
            raise self.refusal(f"the result would be invalid: {error.message}") from None
        self._loaded_changes = changes

        # In a directory, an invalid file raises no error but is left out.
        if self._loaded.inventory.left_out != self.before.inventory.left_out:
            raise self.refusal("the result would be invalid")
        return self._loaded

    def verify(self, names: Collection[str]) -> loader.ParsedInventory:
        """Load the result, and refuse it if it affects other nodes than `names`, or the variables of groups."""
        after = self.load()
        old = _summarise_other_nodes(self.before.inventory, names)
        new = _summarise_other_nodes(after.inventory, names)
        changed = [name for name in {**old, **new} if old.get(name) != new.get(name)]

        for name, group in self.before.tree.groups.items():
            if name not in after.tree.groups or after.tree.groups[name].vars != group.vars:
                changed.append(f"group {name}")
        if changed:
            raise self.refusal(f"this would also change {changed[0]}")
        return after

    def build_patch(self, description: str, notes: Sequence[str]) -> InventoryPatch:
        """Return all edits as a patch."""
        files = []
        for real_path, content in self._collect_changes().items():
            editor = self._editors[real_path]
            files.append(FilePatch(editor.path, before=editor.original, after=content))
        return InventoryPatch(description, tuple(files), self._sources, tuple(notes))

    # ---- hosts and groups ----

    def find(self, name: str) -> list[Mention]:
        """Return all mentions of a host, including the ranges that contain it."""
        mentions = []
        for editor in self._files:
            mentions += [mention for mention in editor.mentions() if _lists_host(mention, name)]
        return mentions

    def list_vars_files(self, name: str) -> list[Path]:
        """Return the files in `host_vars` that set variables of a host."""
        files = set()
        for folder in self.before.host_vars:
            for (host, _variable), place in folder.places.items():
                if host == name:
                    files.add(place.file)
        return sorted(files)

    def _reject_range(self, mention: Mention, name: str) -> None:
        """Refuse to change a mention that is a range, because that would change other hosts than `name` too."""
        if _is_range(mention):
            self.place = (mention.editor.path, mention.line)
            raise self.refusal(f"{name} is part of the range {mention.pattern}")

    def remove(self, name: str) -> None:
        """Remove all mentions of a host."""
        mentions = self.find(name)
        while mentions:
            mention = mentions[-1]
            self._reject_range(mention, name)
            mention.editor.remove_host(mention)
            mentions = self.find(name)

    def rename(self, old: str, new: str) -> None:
        """Rename a host in all its mentions. Refuses a host that has a file in `host_vars`."""
        for folder in self.before.host_vars:
            for suffix in loader.SUFFIXES:  # none, `.yml` and so on
                path = folder.folder / f"{old}{suffix}"
                if path.exists():
                    raise self.refusal(f"cannot rename {old}: {path} must be renamed too")

        mentions = self.find(old)
        while mentions:
            mention = mentions[-1]
            self._reject_range(mention, old)
            _, port = expand_pattern(mention.pattern)
            new_pattern = f"{new}:{port}" if port else new
            mention.editor.rename_host(mention, new_pattern)
            mentions = self.find(old)

        if old in self.load().inventory.nodes:  # it is listed in a way that the editors do not find
            raise self.refusal(f"cannot rename {old}: not listed as a key of `hosts`")

    def set_groups(self, name: str, groups: Sequence[str]) -> None:
        """List a host in exactly these groups. Without groups, a host that is not listed goes to `ungrouped`."""
        allowed = (*groups, *_IMPLICIT_GROUPS)
        while True:
            obsolete = [mention for mention in self.find(name) if mention.group not in allowed]
            if not obsolete:
                break
            self._leave_group(obsolete[0], name, groups)
        for group in groups:
            if not any(mention.group == group for mention in self.find(name)):
                self._add_to_group(name, group)
        if not groups and not self.find(name):
            self._add_to_group(name, "ungrouped")

    def _leave_group(self, obsolete: Mention, name: str, groups: Sequence[str]) -> None:
        """Make one edit towards taking a host out of the group of the `obsolete` mention, without losing variables.

        `groups` are those that the host should be in. The caller repeats this until no obsolete mention is left.
        """
        self._reject_range(obsolete, name)
        by_group = {mention.group: mention for mention in self.find(name)}

        missing_groups = [group for group in groups if group not in by_group]
        if missing_groups:  # one move both leaves the old group and joins a new one
            obsolete.editor.move_host(obsolete, missing_groups[0])
            return

        # A bare mention has neither variables nor a port, so nothing is lost with it.
        bare = [mention for mention in by_group.values() if mention.pattern == name and not mention.variables]
        is_listed_elsewhere = len(by_group) > 1
        if obsolete in bare and is_listed_elsewhere:
            obsolete.editor.remove_host(obsolete)
            return

        # The obsolete mention has variables or a port, or is the only one. So it has to be kept somewhere.
        replaceable = [mention for mention in bare if mention.group in (*groups, *_IMPLICIT_GROUPS)]
        if replaceable:
            # Make room for it: remove a bare mention from another group. The next call moves the obsolete mention.
            replaceable[0].editor.remove_host(replaceable[0])
        else:
            obsolete.editor.move_host(obsolete, "ungrouped")

    def _add_to_group(self, name: str, group: str) -> None:
        """List a host in the first file that has the group, or else in the first file."""
        for editor in self._files:
            if group in editor.groups():
                editor.add_host(group, name)
                return
        self._files[0].add_host(group, name)

    # ---- variables ----

    def set_field(self, state: loader.ParsedInventory, name: str, field: str, text: str) -> None:
        """Set the variable behind one of a node's `NodeFields`. An empty `text` clears the field."""
        node = state.inventory.nodes[name]
        variable = _choose_variable(field, node.vars)

        value: str | int | None
        if field == "jump_host":
            ssh_args = str(node.vars.get(variable) or "")  # the other options stay, also inherited ones
            value = _replace_jump_host(ssh_args, text) or None
        elif field == "port" and text:
            value = int(text)
        else:
            value = text or None

        if value is not None or variable in state.own_variables(name):
            self._set_variable(state, name, variable, value)
            return

        # The field is to be cleared, but the node has no variable of its own to delete.
        inherited = getattr(NodeFields.read(state.inventory, name), field)
        if inherited:
            message = f"cannot clear the {_describe_field(field)} of {name}: it is inherited"
            raise state.tree.locator.build_error(message, state.locate(name, variable), hint="")

    def set_labels(self, state: loader.ParsedInventory, name: str, labels: Mapping[str, str | None]) -> None:
        """Set some labels of a node. The value None removes a label.

        A label goes into the node's own `gridtui_labels` if it has one, and otherwise into `gridtui_label_KEY`.
        No new `gridtui_labels` is written, because it would hide the labels of the node's groups.
        """
        own = state.own_variables(name)
        effective = state.inventory.nodes[name].vars  # its own and the inherited ones
        mapping = own.get("gridtui_labels")
        for key, value in labels.items():
            single_variable = LABEL + key  # if it is set, it overrides the mapping
            if isinstance(mapping, dict) and single_variable not in effective:
                mapping = dict(mapping)  # a copy, so that `state` stays unchanged
                if value:
                    mapping[key] = value
                else:
                    mapping.pop(key, None)
                self._set_variable(state, name, "gridtui_labels", mapping)
            elif value or single_variable in own:  # set it, or delete the node's own variable
                self._set_variable(state, name, single_variable, value)

        # A removed label that is still there is inherited. An empty value hides it.
        remaining = self.load().inventory.nodes[name].labels
        for key in sorted(labels):
            if labels[key] is None and key in remaining:
                self._set_variable(state, name, LABEL + key, "")

    def _set_variable(self, state: loader.ParsedInventory, name: str, variable: str, value: Any) -> None:
        """Write a variable where the node already sets it, or else beside its other variables. None deletes it."""
        old_value = state.inventory.nodes[name].vars.get(variable)
        if isinstance(old_value, VaultValue):
            raise UsageError(f"cannot change {variable} of {name}: it is encrypted", hint="use ansible-vault")
        self.written[variable] = value

        is_in_host_vars = any((name, variable) in folder.places for folder in state.host_vars)
        if is_in_host_vars:
            file = state.locate(name, variable).file
            mention = Mention(self._open(file))  # the whole file is about this host, so there is no place to name
        else:
            mention = self._choose_mention(name, variable)
        mention.editor.set_variable(mention, variable, value)

    def _choose_mention(self, name: str, variable: str) -> Mention:
        """Return the mention of a host at which to write a variable. If it has only ranges, add one for it."""
        mentions = self.find(name)
        if not mentions:
            raise self.refusal(f"cannot change {name}: not listed as a key of `hosts`")
        if all(_is_range(mention) for mention in mentions):
            last = mentions[-1]
            last.editor.add_host(last.group, name)  # an entry after the range overrides it

        # Prefer a mention that has this variable, then the one with the most variables, then the last one.
        singles = [mention for mention in self.find(name) if not _is_range(mention)]
        return max(reversed(singles), key=lambda mention: (variable in mention.variables, len(mention.variables)))


def _summarise_other_nodes(inventory: Inventory, names: Collection[str]) -> dict[str, tuple[object, ...]]:
    """Return what must stay the same in each node that is not in `names`: groups, variables, and being usable."""
    others = [node for name, node in inventory.nodes.items() if name not in names]
    return {node.name: (node.groups, node.vars, not node.problem) for node in others}


def _choose_variable(field: str, variables: Mapping[str, Any]) -> str:
    """Return the variable to write for a field: the one that is in effect, or else the usual one."""
    for name in _VARIABLES[field]:
        if name in variables:
            return name
    return _VARIABLES[field][-1]


def _replace_jump_host(ssh_args: str, jump_host: str) -> str:
    """Return the ssh arguments with another jump host, or with none if `jump_host` is empty."""
    result = _JUMP_OPTION.sub(r"\g<quoted>", ssh_args)  # removes the option, and puts quoted text back
    if jump_host:
        result += " -o ProxyJump=" + shlex.quote(jump_host)
    return result.strip()


def _describe_field(field: str) -> str:
    """Return a field's name for messages, such as `jump host`."""
    return field.replace("_", " ")


def _lists_host(mention: Mention, name: str) -> bool:
    """Whether a mention is this host, or a range that contains it."""
    if name not in mention.pattern and "[" not in mention.pattern:  # saves expanding most patterns
        return False
    hosts, _ = expand_pattern(mention.pattern)
    return name in hosts


def _is_range(mention: Mention) -> bool:
    hosts, _ = expand_pattern(mention.pattern)
    return len(hosts) > 1
