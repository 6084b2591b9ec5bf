"""Profiles: the playbooks and variables for each kind of node. docs/reference/provisioning.md describes the YAML file.

A node uses the profile in its variable `gridtui_profile`, else that of its first entry in `groups`, else `default`.
"""

from __future__ import annotations

import difflib
import re
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

from .._base import inputs
from ..errors import InventoryError, UsageError
from ..inventory import documents
from ..model import NOTHING, Node, clean

DEFAULT = "default"
PLAYBOOKS = ("base", "ssh", "firewall", "sandbox", "visibility")
"""The default profile, in order."""

_VARIABLE = re.compile(r"[A-Za-z_][A-Za-z0-9_]*", re.ASCII)
_SECRET = re.compile(r"pass(word|phrase|wd)?$|secret|token|private_key", re.I)


@dataclass(frozen=True, slots=True)
class ProvisionProfile:
    """`playbooks` are catalogue names or absolute paths, in running order."""

    name: str = DEFAULT
    playbooks: tuple[str, ...] = PLAYBOOKS
    vars: Mapping[str, Any] = field(default_factory=lambda: NOTHING)
    """Override the inventory. Not for secrets: they are written to a temporary file."""


@dataclass(frozen=True, slots=True)
class ProvisionProfiles:
    """The profiles of a file, or only the built-in default."""

    profiles: Mapping[str, ProvisionProfile] = field(default_factory=lambda: {DEFAULT: ProvisionProfile()})
    groups: Mapping[str, str] = field(default_factory=lambda: NOTHING)
    """Group name to profile name, in the file's order."""
    source: str = ""

    def select(self, node: Node) -> ProvisionProfile:
        """Return the node's profile. Raises UsageError for an unknown `gridtui_profile`."""
        named = node.vars.get("gridtui_profile")
        if named is None:
            named = next((profile for group, profile in self.groups.items() if group in node.groups), DEFAULT)
        if not isinstance(named, str) or named not in self.profiles:
            near = difflib.get_close_matches(str(named), self.profiles, 1)
            place = self.source or "without --profile, only `default` exists"
            raise UsageError(
                f"{clean(node.name)}: unknown profile {clean(repr(named), 80)} in gridtui_profile ({place})",
                hint=f"did you mean {near[0]}?" if near else "",
            )
        return self.profiles[named]


def load(path: Path | None) -> ProvisionProfiles:
    """Read a profile file; None gives the built-in default. Raises UsageError with file, line and column."""
    if path is None:
        return ProvisionProfiles()
    try:
        text = inputs.read_file(path.expanduser()).decode()
    except (OSError, UnicodeDecodeError) as error:
        raise UsageError(f"cannot read {path}: {getattr(error, 'strerror', '') or 'invalid UTF-8'}") from None
    return parse(text, path)


def parse(text: str, path: Path) -> ProvisionProfiles:
    """Parse a profile file. Raises UsageError."""
    return _ProfileParser(text, path).profiles()


class _ProfileParser:
    def __init__(self, text: str, path: Path) -> None:
        self._path = path
        duplicates: list[str] = []
        try:
            self._data = documents.parse_yaml(text, path, duplicates.append)
        except InventoryError as error:
            raise UsageError(str(error)) from None
        if duplicates:
            raise UsageError(duplicates[0])
        self._tree = documents.compose(text)

    def profiles(self) -> ProvisionProfiles:
        data = {} if self._data is None else self._mapping(self._data, (), "the file")
        self._check_keys(data, ("profiles", "groups"), ())
        provision_profiles = {DEFAULT: ProvisionProfile()}
        for name, value in self._mapping(data.get("profiles") or {}, ("profiles",), "`profiles`").items():
            provision_profiles[str(name)] = self._profile(str(name), value, ("profiles", name))
        groups = {}
        for group, named in self._mapping(data.get("groups") or {}, ("groups",), "`groups`").items():
            if not isinstance(named, str) or named not in provision_profiles:
                near = difflib.get_close_matches(str(named), provision_profiles, 1)
                raise self._error(
                    f"unknown profile {clean(repr(named), 80)}",
                    ("groups", group),
                    f"did you mean {near[0]}?" if near else "",
                )
            groups[str(group)] = named
        return ProvisionProfiles(provision_profiles, groups, str(self._path))

    def _profile(self, name: str, value: object, position: Sequence[Any]) -> ProvisionProfile:
        data = self._mapping(value, position, f"the profile {clean(name, 60)}")
        self._check_keys(data, ("playbooks", "vars"), position)
        listed = data.get("playbooks", list(PLAYBOOKS))
        if not isinstance(listed, list) or not listed:
            raise self._error("`playbooks` must be a list of names or paths", [*position, "playbooks"])
        playbooks = []
        for index, playbook in enumerate(listed):
            if not isinstance(playbook, str) or not playbook.strip():
                raise self._error("a playbook must be a name or a path", [*position, "playbooks", index])
            if playbook in playbooks:
                raise self._error(f"duplicate playbook {clean(playbook, 80)}", [*position, "playbooks", index])
            playbooks.append(self._resolve_path(playbook, [*position, "playbooks", index]))
        variables = self._mapping(data.get("vars") or {}, [*position, "vars"], "`vars`")
        for variable, content in variables.items():
            where = [*position, "vars", variable]
            if not isinstance(variable, str) or not _VARIABLE.fullmatch(variable):
                raise self._error(f"invalid variable name {clean(repr(variable), 80)}", where)
            if isinstance(content, documents.VaultValue) or _SECRET.search(variable):
                raise self._error(f"{variable} looks like a secret", where, "store secrets in the inventory's vault")
        return ProvisionProfile(name, tuple(playbooks), variables)

    def _resolve_path(self, playbook: str, position: Sequence[Any]) -> str:
        """Resolve a path relative to the profile file."""
        if "/" not in playbook and not playbook.endswith((".yml", ".yaml")):
            return playbook
        path = self._path.expanduser().absolute().parent / Path(playbook).expanduser()
        if not path.is_file():
            raise self._error(f"cannot find playbook {clean(str(path), 200)}", position)
        return str(path)

    def _mapping(self, value: object, position: Sequence[Any], what: str) -> dict[Any, Any]:
        if not isinstance(value, dict):
            raise self._error(f"{what} must be a mapping", position)
        return value

    def _check_keys(self, data: Mapping[Any, Any], names: Sequence[str], position: Sequence[Any]) -> None:
        for name in data:
            if name not in names:
                near = difflib.get_close_matches(str(name), names, 1)
                hint = f"did you mean {near[0]}?" if near else f"use one of {', '.join(names)}"
                raise self._error(f"unknown key {clean(repr(name), 80)}", [*position, name], hint)

    def _error(self, text: str, position: Sequence[Any], hint: str = "") -> UsageError:
        line, column = documents.locate(self._tree, position)
        where = ":".join(str(part) for part in (self._path, line, column) if part)
        return UsageError(f"{where}: {text}", hint=hint)
