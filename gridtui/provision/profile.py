"""Profiles: the playbooks and variables for each kind of node. docs/reference/provisioning.md describes the YAML file.

A node uses the profile that its variable `gridtui_profile` names. Without that, it uses the profile of the first entry
under `groups` that is one of its groups. Without such an entry, it uses `default`.
"""

from __future__ import annotations

import difflib
import re
from collections.abc import Iterable, Mapping, Sequence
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
"""The name of a variable that probably holds a secret, such as `db_password` or `api_token`."""

_Position = Sequence[Any]
"""The keys and indexes that lead to a value in the file, such as `("profiles", "gpu", "playbooks", 0)`."""


@dataclass(frozen=True, slots=True)
class ProvisionProfile:
    """The playbooks and variables for one kind of node.

    `playbooks` are catalogue names or absolute paths, in running order.
    """

    name: str = DEFAULT
    playbooks: tuple[str, ...] = PLAYBOOKS
    vars: Mapping[str, Any] = field(default_factory=lambda: NOTHING)
    """They override the inventory's. Not for secrets: they are written to a temporary file."""


@dataclass(frozen=True, slots=True)
class ProvisionProfiles:
    """The profiles of a file, or only the built-in default."""

    profiles: Mapping[str, ProvisionProfile] = field(default_factory=lambda: {DEFAULT: ProvisionProfile()})
    groups: Mapping[str, str] = field(default_factory=lambda: NOTHING)
    """Group name to profile name, in the file's order."""
    source: str = ""
    """The file's path, for messages. Empty without a file."""

    def select(self, node: Node) -> ProvisionProfile:
        """Return the node's profile. Raises UsageError for an unknown `gridtui_profile`."""
        name = node.vars.get("gridtui_profile")
        if name is None:
            name = self._find_group_profile(node)
        if not isinstance(name, str) or name not in self.profiles:
            place = self.source or "without --profile, only `default` exists"
            message = f"{clean(node.name)}: unknown profile {_show(name)} in gridtui_profile ({place})"
            raise UsageError(message, hint=_suggest(name, self.profiles))
        return self.profiles[name]

    def _find_group_profile(self, node: Node) -> str:
        """Return the name of the profile for the first listed group that the node is in, or the default."""
        for group, profile in self.groups.items():
            if group in node.groups:
                return profile
        return DEFAULT


def _show(value: object) -> str:
    """Return a value from a file as it appears in an error: quoted, sanitised and short."""
    return clean(repr(value), 80)


def _suggest(wrong: object, choices: Iterable[str]) -> str:
    """Return a hint that names the most similar choice, or "" if none is similar."""
    similar = difflib.get_close_matches(str(wrong), choices, n=1)
    return f"did you mean {similar[0]}?" if similar else ""


def load(path: Path | None) -> ProvisionProfiles:
    """Read a profile file; None gives the built-in default. Raises UsageError with file, line and column."""
    if path is None:
        return ProvisionProfiles()
    try:
        text = inputs.read_file(path.expanduser()).decode()
    except (OSError, UnicodeDecodeError) as error:
        reason = getattr(error, "strerror", "") or "invalid UTF-8"
        raise UsageError(f"cannot read {path}: {reason}") from None
    return parse(text, path)


def parse(text: str, path: Path) -> ProvisionProfiles:
    """Parse a profile file. Raises UsageError."""
    return _ProfileParser(text, path).parse()


class _ProfileParser:
    """Validates a profile file. Its methods raise UsageError, with the line and column of the invalid value."""

    def __init__(self, text: str, path: Path) -> None:
        self._path = path
        duplicate_key_errors: list[str] = []
        try:
            self._data = documents.parse_yaml(text, path, warn=duplicate_key_errors.append)
        except InventoryError as error:
            raise UsageError(str(error)) from None
        if duplicate_key_errors:
            raise UsageError(duplicate_key_errors[0])
        self._tree = documents.compose(text)
        """The file's syntax tree, which has the lines and columns."""

    def parse(self) -> ProvisionProfiles:
        """Return the file's profiles and groups. The built-in `default` is among them, unless the file replaces it."""
        data = {} if self._data is None else self._require_mapping(self._data, position=(), what="the file")
        self._check_keys(data, allowed=("profiles", "groups"), position=())

        profiles = {DEFAULT: ProvisionProfile()}
        profile_entries = self._require_mapping(data.get("profiles") or {}, position=("profiles",), what="`profiles`")
        for name, value in profile_entries.items():
            profiles[str(name)] = self._parse_profile(str(name), value, position=("profiles", name))

        groups = {}
        group_entries = self._require_mapping(data.get("groups") or {}, position=("groups",), what="`groups`")
        for group, name in group_entries.items():
            if not isinstance(name, str) or name not in profiles:
                message = f"unknown profile {_show(name)}"
                raise self._error(message, position=("groups", group), hint=_suggest(name, profiles))
            groups[str(group)] = name
        return ProvisionProfiles(profiles, groups, str(self._path))

    def _parse_profile(self, name: str, value: object, position: _Position) -> ProvisionProfile:
        data = self._require_mapping(value, position, "the profile " + clean(name, 60))
        self._check_keys(data, allowed=("playbooks", "vars"), position=position)
        playbooks = self._parse_playbooks(data.get("playbooks", list(PLAYBOOKS)), [*position, "playbooks"])
        variables = self._parse_variables(data.get("vars") or {}, [*position, "vars"])
        return ProvisionProfile(name, playbooks, variables)

    def _parse_playbooks(self, value: object, position: _Position) -> tuple[str, ...]:
        """Parse a profile's `playbooks` into names and absolute paths."""
        if not isinstance(value, list) or not value:
            raise self._error("`playbooks` must be a list of names or paths", position)
        playbooks: list[str] = []
        for index, playbook in enumerate(value):
            entry_position = [*position, index]
            if not isinstance(playbook, str) or not playbook.strip():
                raise self._error("a playbook must be a name or a path", entry_position)
            if playbook in playbooks:
                raise self._error("duplicate playbook " + clean(playbook, 80), entry_position)
            playbooks.append(self._resolve_path(playbook, entry_position))
        return tuple(playbooks)

    def _parse_variables(self, value: object, position: _Position) -> dict[str, Any]:
        """Validate a profile's `vars`. Secrets are refused, because the variables are written to a temporary file."""
        variables = self._require_mapping(value, position, "`vars`")
        for name, content in variables.items():
            entry_position = [*position, name]
            if not isinstance(name, str) or not _VARIABLE.fullmatch(name):
                raise self._error(f"invalid variable name {_show(name)}", entry_position)
            if isinstance(content, documents.VaultValue) or _SECRET.search(name):
                hint = "store secrets in the inventory's vault"
                raise self._error(f"{name} looks like a secret", entry_position, hint)
        return variables

    def _resolve_path(self, playbook: str, position: _Position) -> str:
        """Make a playbook's path absolute, relative to the profile file. A catalogue name stays as it is."""
        is_path = "/" in playbook or playbook.endswith((".yml", ".yaml"))
        if not is_path:
            return playbook
        folder = self._path.expanduser().absolute().parent
        path = folder / Path(playbook).expanduser()
        if not path.is_file():
            raise self._error("cannot find playbook " + clean(str(path), 200), position)
        return str(path)

    def _require_mapping(self, value: object, position: _Position, what: str) -> dict[Any, Any]:
        if not isinstance(value, dict):
            raise self._error(f"{what} must be a mapping", position)
        return value

    def _check_keys(self, data: Mapping[Any, Any], allowed: Sequence[str], position: _Position) -> None:
        """Raise UsageError if a mapping has a key that is not allowed."""
        for key in data:
            if key not in allowed:
                hint = _suggest(key, allowed) or "use one of " + ", ".join(allowed)
                raise self._error(f"unknown key {_show(key)}", [*position, key], hint)

    def _error(self, text: str, position: _Position, hint: str = "") -> UsageError:
        """Build an error that begins with `FILE:LINE:COLUMN`, as far as these are known."""
        line, column = documents.locate(self._tree, position)
        where = ":".join(str(part) for part in (self._path, line, column) if part)
        return UsageError(f"{where}: {text}", hint=hint)
