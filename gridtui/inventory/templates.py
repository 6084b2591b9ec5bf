"""Evaluate simple Jinja references without running Ansible, and find the variables that any template uses.

These *references* are supported, alone or inside text, and each with an optional `| default('text')`:

    {{ name }}
    {{ name.key }}
    {{ name['key'] }}
    {{ hostvars['gate'].ansible_host }}
    {{ lookup('env', 'NAME') }}

Anything else raises `NeedsAnsible`. `depth` counts the references that have led to a value, to detect loops.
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
"""`{{ ... }}`. The group is what is between the braces."""
_TEXT = r"'[^'\\]*'|\"[^\"\\]*\""
"""A quoted string without escapes."""
_EXPRESSION = re.compile(
    rf"""\s*
    (?: lookup\(\s*['"](?:ansible\.builtin\.)?env['"]\s*,\s*['"](?P<env>\w+)['"]\s*\)
      | (?P<name>[A-Za-z_]\w*) (?P<path>(?:\.[A-Za-z_]\w* | \[\s*(?:{_TEXT})\s*\])*) )
    \s* (?: \|\s*(?:default|d)\(\s*(?P<default>{_TEXT}|[0-9]+)\s*(?P<empty>,\s*[Tt]rue\s*)?\) \s* )?
    """,
    re.VERBOSE | re.ASCII,
)
"""The inside of a supported reference. Its groups are:

env       the name of an environment variable, or else
name      the name of a variable, and
path      the keys after it, such as `.a['b']`
default   the first argument of `default`: a quoted string or a number
empty     its second argument, `true`, with which the default also replaces an empty value
"""
_KEY = re.compile(r"\.(?P<dotted>\w+)|\[\s*['\"](?P<quoted>[^'\"]*)['\"]\s*\]")
"""One key of a path: `.key` or `['key']`."""
_CALL = re.compile(r"(?<!\|)\|(?!\|)\s*[\w.]+|(?<![\w.])\w+\s*\(|\bis\s+(?:not\s+)?[\w.]+")
"""Filters, functions and tests."""
_COMPUTED = re.compile(r"\bvars\b|\bvarnames\b|\[[^\]]*[~+%|]")
"""Matches templates that may compute a variable name, such as `hostvars[gate]['ansible_' ~ key]`."""
_ANY_VARIABLE = "*"
"""Stands for all variables, if a template computes a name."""
_MAX_DEPTH = 10
_JINJA_KEYWORDS = frozenset(
    "and else elif endfor endif endset false False for if in is none None not or set true True".split()  # noqa: SIM905
)
_ANSIBLE_ONLY = frozenset(["environment", "groups", "hostvars", "omit", "play_hosts", "vars"])
"""Variables whose values only Ansible knows."""

CONNECTION = (
    "ansible_host",
    "ansible_ssh_host",
    "ansible_port",
    "ansible_ssh_port",
    "ansible_user",
    "ansible_ssh_user",
    "ansible_connection",
    "ansible_private_key_file",
    "ansible_ssh_private_key_file",
    "ansible_ssh_args",
    "ansible_ssh_common_args",
    "ansible_ssh_extra_args",
)
"""The variables that say how to connect to a host."""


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
    if isinstance(value, list):
        return any(map(has_template, value))
    return isinstance(value, VaultValue)


def render(value: Any, scope: TemplateScope, depth: int = 0) -> Any:
    """Resolve the references in a value, and decrypt it, at any depth. Raises TemplateError."""
    if not has_template(value):
        return value
    if depth > _MAX_DEPTH:
        raise TemplateError("its templates refer to one another in a loop")

    if isinstance(value, VaultValue):
        scope.encrypted = True
        return render(scope.decrypt_value(value), scope, depth + 1)
    if isinstance(value, Mapping):
        return {key: render(item, scope, depth) for key, item in value.items()}
    if isinstance(value, list):
        return [render(item, scope, depth) for item in value]
    return _render_text(value, scope, depth)


def _render_text(text: str, scope: TemplateScope, depth: int) -> Any:
    """Replace the references in a text with their values. If it is a single reference, the value keeps its type."""
    expressions = [_EXPRESSION.fullmatch(inside) for inside in _REFERENCE.findall(text)]
    outside_references = _REFERENCE.sub("", text)
    has_other_syntax = any(mark in outside_references for mark in ("{{", "{%", "{#"))
    has_unsupported_reference = None in expressions
    if has_unsupported_reference or has_other_syntax:
        raise NeedsAnsible("only Ansible can evaluate its template")

    values = [_evaluate_expression(expression, scope, depth) for expression in expressions if expression]
    if _REFERENCE.fullmatch(text.strip()):
        return values[0]
    if not all(isinstance(value, str | int | float) for value in values):
        raise NeedsAnsible("only Ansible can write this value as text")
    remaining_values = iter(values)
    return _REFERENCE.sub(lambda _: str(next(remaining_values)), text)


def _evaluate_expression(expression: re.Match[str], scope: TemplateScope, depth: int) -> Any:
    """Return the value of an `_EXPRESSION`, or its default. Raises TemplateError."""
    default = expression["default"]
    try:
        if expression["env"]:
            value = os.environ.get(expression["env"], "")
        else:
            value = _read_variable(expression["name"], expression["path"], scope, depth)
    except UndefinedVariableError:
        if default is None:
            raise
        return _parse_default(default)

    default_replaces_empty = expression["empty"] is not None
    if not value and default_replaces_empty:
        return _parse_default(default)
    return value


def _parse_default(literal: str) -> int | str:
    """Parse the argument of `default`: a number, or a string in quotes."""
    return int(literal) if literal.isdigit() else literal[1:-1]


def _read_variable(name: str, path: str, scope: TemplateScope, depth: int) -> Any:
    """Return the rendered value of a variable, or of the keys in `path` below it. Raises TemplateError.

    For `{{ db.ports['http'] }}`, `name` is `db`, and `path` is `.ports['http']`.
    """
    shown = clean(name + path, 80)
    keys = [key["dotted"] or key["quoted"] for key in _KEY.finditer(path)]
    not_set = UndefinedVariableError(f"`{shown}` is not set", "set it, or add `| default('...')`")

    # For `hostvars[HOST].NAME`, continue with the variable NAME in the scope of HOST.
    owner_scope = scope
    if name == "hostvars" and len(keys) > 1 and scope.hosts:
        host, name, *keys = keys
        host_scope = scope.hosts(host)
        if host_scope is None:
            raise UndefinedVariableError(f"unknown host `{clean(host, 80)}`")
        owner_scope = host_scope

    if name not in owner_scope.names:
        if _may_be_known_to_ansible(name):
            raise NeedsAnsible(f"only Ansible can evaluate `{shown}`")
        # If an undecryptable file may set the variable, it does not count as undefined, and so no default applies.
        decryption_error = owner_scope.hidden(name)
        raise decryption_error or not_set

    value = owner_scope.names[name]
    for key in keys:
        if isinstance(value, str | VaultValue):  # a template or an encrypted value may yield a mapping
            value = render(value, owner_scope, depth + 1)
        is_method = hasattr(dict, key)  # in Jinja, `value.items` is the method and not a key
        if not isinstance(value, Mapping) or is_method:
            raise NeedsAnsible(f"only Ansible can evaluate `{shown}`")
        if key not in value:
            raise not_set
        value = value[key]

    value = render(value, owner_scope, depth + 1)
    # An encrypted value of another host makes this host's result secret too.
    scope.encrypted |= owner_scope.encrypted
    return value


def _may_be_known_to_ansible(name: str) -> bool:
    """Whether Ansible may have a value for a name that the inventory does not set, for example a fact."""
    if name in _ANSIBLE_ONLY or name in _JINJA_KEYWORDS:
        return True
    return name.startswith("ansible_") and name not in CONNECTION


def find_used_names(value: Any, variables: Mapping[str, Any]) -> set[str]:
    """Return the variables that the templates in `value` use, directly or through the host's other variables."""
    return _follow_names([value], [variables], _find_variable_names)


def find_mentioned_names(values: Iterable[Any], variables: Sequence[Mapping[str, Any]]) -> set[str]:
    """Return all identifiers in the templates in `values`, followed through the `variables` of every host.

    This includes all variables that the templates can reach through `hostvars`, and usually some other words.
    """
    return _follow_names(values, variables, _find_identifiers)


def _follow_names(
    values: Iterable[Any], variables_of_hosts: Sequence[Mapping[str, Any]], find_names: Callable[[str], set[str]]
) -> set[str]:
    """Return the names in `values`, then the names in the values of those variables, and so on.

    `find_names` returns the names in one text.
    """
    reached: set[str] = set()
    searched_ids: set[int] = set()  # the hosts of a group share its values, and each is searched once
    waiting = list(values)
    while waiting:
        names: set[str] = set()
        for value in waiting:
            if id(value) in searched_ids:
                continue
            searched_ids.add(id(value))
            for text in _list_texts(value):
                names |= find_names(text)
        if _ANY_VARIABLE in names:
            names.update(*variables_of_hosts)  # adds the name of every variable of every host

        new_names = names - reached
        reached |= new_names
        waiting = []
        for name in new_names:
            waiting += [variables[name] for variables in variables_of_hosts if name in variables]
    return reached - {_ANY_VARIABLE}


def _list_texts(value: Any) -> Iterator[str]:
    """Yield all strings in a value, at any depth. The keys of mappings are left out."""
    if isinstance(value, str):
        yield value
    elif isinstance(value, Mapping):
        for item in value.values():
            yield from _list_texts(item)
    elif isinstance(value, list):
        for item in value:
            yield from _list_texts(item)


def _find_variable_names(text: str) -> set[str]:
    """Return the variables that a template reads: `a` and `c` for `{{ a.b | default(c) }}`.

    If it may compute a name, the result includes `_ANY_VARIABLE`.
    """
    if not has_template(text):
        return set()

    blocks = re.findall(r"\{\{.*?\}\}|\{%.*?%\}", text, re.DOTALL)  # `{{ ... }}` and `{% ... %}`
    without_strings = re.sub(r"'[^']*'|\"[^\"]*\"", "''", " ".join(blocks))
    without_calls = _CALL.sub(" ", without_strings)
    words = re.findall(r"(?<![\w.])[A-Za-z_]\w*", without_calls)  # a word after a dot is a key

    names = set(words) - _JINJA_KEYWORDS
    if re.search(r"\bvars\b|\bvarnames\b", text):  # as in `lookup('vars', 'port_' ~ role)`
        names.add(_ANY_VARIABLE)
    return names


def _find_identifiers(text: str) -> set[str]:
    """Return every word in a text that could be the name of a variable, even inside quotes.

    If a template may compute a name, the result includes `_ANY_VARIABLE`.
    """
    if not has_template(text):
        # Plain text may be used as a name, like the value of `key` in `hostvars[gate][key]`.
        return {text} if text.isidentifier() else set()

    identifiers = set(re.findall(r"[A-Za-z_]\w*", text))
    if _COMPUTED.search(text):
        identifiers.add(_ANY_VARIABLE)
    return identifiers
