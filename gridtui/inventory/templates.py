"""Evaluate simple Jinja references without running Ansible.

Supported, alone or inside text: `{{ name }}`, `{{ name.key }}`, `{{ name['key'] }}`, `{{ hostvars['gate'].ansible_host }}` and `{{
lookup('env', 'NAME') }}`, each with an optional `| default('text')`. Anything else raises `NeedsAnsible`.
"""

from __future__ import annotations

import os
import re
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from typing import Any

from ..model import clean
from .documents import VaultValue

_REFERENCE = re.compile(r"\{\{((?:(?!\}\}|\{\{).)*)\}\}", re.DOTALL)
_TEXT = r"'[^'\\]*'|\"[^\"\\]*\""
_EXPRESSION = re.compile(
    rf"""\s*
    (?: lookup\(\s*['"](?:ansible\.builtin\.)?env['"]\s*,\s*['"](?P<env>\w+)['"]\s*\)
      | (?P<name>[A-Za-z_]\w*) (?P<path>(?:\.[A-Za-z_]\w* | \[\s*(?:{_TEXT})\s*\])*) )
    \s* (?: \|\s*(?:default|d)\(\s*(?P<default>{_TEXT}|[0-9]+)\s*(?P<empty>,\s*[Tt]rue\s*)?\) \s* )?
    """,
    re.VERBOSE | re.ASCII,
)
_STEP = re.compile(r"\.(\w+)|\[\s*['\"]([^'\"]*)['\"]\s*\]")
_CALL = re.compile(r"(?<!\|)\|(?!\|)\s*[\w.]+|(?<![\w.])\w+\s*\(|\bis\s+(?:not\s+)?[\w.]+")
"""Filters, functions and tests."""
_COMPUTED = re.compile(r"\bvars\b|\bvarnames\b|\[[^\]]*[~+%|]")
"""Matches templates that may compute a variable name."""
_DEPTH = 10
_SYNTAX = frozenset("and else elif endfor endif endset false False for if in is none None not or set true True".split())  # noqa: SIM905
_ANSIBLE_ONLY = frozenset(["environment", "groups", "hostvars", "omit", "play_hosts", "vars"])

CONNECTION = (
    "ansible_host", "ansible_ssh_host", "ansible_port", "ansible_ssh_port", "ansible_user", "ansible_ssh_user", "ansible_connection",
    "ansible_private_key_file", "ansible_ssh_private_key_file", "ansible_ssh_args", "ansible_ssh_common_args", "ansible_ssh_extra_args",
)  # fmt: skip


class TemplateError(ValueError):
    """A template cannot be evaluated."""

    def __init__(self, message: str, hint: str = "") -> None:
        super().__init__(message)
        self.hint = hint


class UndefinedVariableError(TemplateError):
    """A template uses an undefined variable, so its default applies."""


class NeedsAnsible(TemplateError):
    """A template that only Ansible can evaluate."""


@dataclass(slots=True)
class TemplateScope:
    """The names available to one node's templates."""

    names: Mapping[str, Any]
    """The node's variables, and the names that Ansible itself sets."""
    decrypt_value: Callable[[VaultValue], Any]
    """Decrypts a value. Raises TemplateError."""
    hosts: Callable[[str], TemplateScope | None] | None = None
    """Returns another node's scope for `hostvars`. None inside templates reached through `hostvars`, as in Ansible."""
    hidden: Callable[[str], TemplateError | None] = lambda _: None
    """Returns an error if a missing variable may be set in an undecryptable file."""
    encrypted: bool = False
    """Whether an encrypted value was used."""


def has_template(value: Any) -> bool:
    """Whether there is a template or an encrypted value in `value`, at any depth."""
    if isinstance(value, str):
        return "{{" in value or "{%" in value
    if isinstance(value, Mapping):
        return any(map(has_template, value.values()))
    return any(map(has_template, value)) if isinstance(value, list) else isinstance(value, VaultValue)


def render(value: Any, scope: TemplateScope, depth: int = 0) -> Any:
    """Resolve references and decrypt values. A single reference keeps its type. Raises TemplateError."""
    if not has_template(value):
        return value
    if depth > _DEPTH:
        raise TemplateError("its templates refer to one another in a loop")
    if isinstance(value, VaultValue):
        scope.encrypted = True
        return render(scope.decrypt_value(value), scope, depth + 1)
    if isinstance(value, Mapping):
        return {key: render(item, scope, depth) for key, item in value.items()}
    if isinstance(value, list):
        return [render(item, scope, depth) for item in value]
    matches = [_EXPRESSION.fullmatch(text) for text in _REFERENCE.findall(value)]
    if None in matches or any(mark in _REFERENCE.sub("", value) for mark in ("{{", "{%", "{#")):
        raise NeedsAnsible("only Ansible can evaluate its template")
    parts = [_look_up(match, scope, depth) for match in matches if match]
    if _REFERENCE.fullmatch(value.strip()):
        return parts[0]
    if not all(isinstance(part, str | int | float) for part in parts):
        raise NeedsAnsible("only Ansible can write this value as text")
    return _REFERENCE.sub(lambda _: str(parts.pop(0)), value)


def _look_up(match: re.Match[str], scope: TemplateScope, depth: int) -> Any:
    try:
        value = os.environ.get(match["env"], "") if match["env"] else _follow(match, scope, depth)
        if value or not match["empty"]:
            return value
    except UndefinedVariableError:
        if match["default"] is None:
            raise
    return int(match["default"]) if match["default"].isdigit() else match["default"][1:-1]


def _follow(match: re.Match[str], scope: TemplateScope, depth: int) -> Any:
    """Resolve a variable and the key path after its name."""
    shown = clean(match["name"] + match["path"], 80)
    name, *keys = [match["name"], *(step[1] or step[2] for step in _STEP.finditer(match["path"]))]
    own = scope
    if name == "hostvars" and len(keys) > 1 and scope.hosts:
        other = scope.hosts(keys[0])
        if other is None:
            raise UndefinedVariableError(f"unknown host `{clean(keys[0], 80)}`")
        own = other
        name = keys[1]
        keys = keys[2:]
    missing = UndefinedVariableError(f"`{shown}` is not set", "set it, or add `| default('...')`")
    if name not in own.names:
        if name in _ANSIBLE_ONLY | _SYNTAX or (name.startswith("ansible_") and name not in CONNECTION):
            raise NeedsAnsible(f"only Ansible can evaluate `{shown}`")
        raise own.hidden(name) or missing
    value = own.names[name]
    for key in keys:
        if isinstance(value, str | VaultValue):
            value = render(value, own, depth + 1)
        if not isinstance(value, Mapping) or hasattr(dict, key):
            raise NeedsAnsible(f"only Ansible can evaluate `{shown}`")
        if key not in value:
            raise missing
        value = value[key]
    value = render(value, own, depth + 1)
    scope.encrypted |= own.encrypted
    return value


def find_used_names(value: Any, variables: Mapping[str, Any]) -> set[str]:
    """Return the variables that the templates in `value` use, directly or through the host's other variables."""
    return _closure([value], [variables], _roots)


def find_mentioned_names(values: Iterable[Any], variables: Sequence[Mapping[str, Any]]) -> set[str]:
    """Return all identifiers in the templates, followed through every host: a superset of the variables reachable via `hostvars`."""
    return _closure(values, variables, _identifiers)


def _closure(
    values: Iterable[Any], variables: Sequence[Mapping[str, Any]], names: Callable[[str], set[str]]
) -> set[str]:
    reached: set[str] = set()
    seen: set[int] = set()
    waiting = list(values)
    while waiting:
        new: set[str] = set()
        for value in waiting:
            if id(value) not in seen:
                seen.add(id(value))
                new.update(*map(names, _texts(value)))
        if "*" in new:
            new |= {name for variable in variables for name in variable}
        new -= reached
        reached |= new
        waiting = [variable[name] for name in new for variable in variables if name in variable]
    return reached - {"*"}


def _texts(value: Any) -> Iterator[str]:
    if isinstance(value, str):
        yield value
    elif isinstance(value, Mapping | list):
        for item in value.values() if isinstance(value, Mapping) else value:
            yield from _texts(item)


def _roots(text: str) -> set[str]:
    """Return the variable names in a template, without keys. `*` means any variable, for computed names."""
    if not has_template(text):
        return set()
    inside = " ".join(re.findall(r"\{\{.*?\}\}|\{%.*?%\}", text, re.DOTALL))
    names = _CALL.sub(" ", re.sub(r"'[^']*'|\"[^\"]*\"", "''", inside))
    roots = set(re.findall(r"(?<![\w.])[A-Za-z_]\w*", names)) - _SYNTAX
    return roots | {"*"} if re.search(r"\bvars\b|\bvarnames\b", text) else roots


def _identifiers(text: str) -> set[str]:
    if not has_template(text):
        return {text} if text.isidentifier() else set()  # `hostvars[gate][key]`
    identifiers = set(re.findall(r"[A-Za-z_]\w*", text))
    return identifiers | {"*"} if _COMPUTED.search(text) else identifiers
