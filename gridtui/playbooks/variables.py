"""Parse `-e` as ansible-playbook does: `name=value` pairs, JSON or YAML, and `@file`.

In Ansible, the value of a pair is always text. Here it can also be a list, a mapping or a boolean. It can be a number
if the variable belongs to a "shipped" playbook, one that comes with gridtui.
"""

from __future__ import annotations

import re
from collections.abc import Iterable, Iterator, Mapping
from functools import cache
from pathlib import Path

from ..errors import InventoryError, UsageError
from ..inventory import documents
from .catalogue import shipped
from .invocation import has_vault_password

_WORD = re.compile(r"""(?:"(?:\\.|[^"\\])*"|'[^']*'|\{\{.*?\}\}|\{%.*?%\}|\S)+""", re.S)
"""A word that ends at white space, except within quotes and templates: `motd="Hello {{ name }}"` is one word."""
_QUOTED = re.compile(r""""(?:\\.|[^"\\])*"|'[^']*'""", re.S)
"""Text in double or single quotes."""
_COLLECTION = re.compile(r"\[|\{(?![{%#])")
"""The start of a list or a mapping, but not of a template: `[` or `{`, but not `{{`, `{%` or `{#`."""
_NUMBER_OR_NULL = re.compile(r"-?(0|[1-9][0-9]{0,17})(\.[0-9]*[1-9])?|null|~")
"""YAML's null, or a number that would be printed the same way again: `-3` and `2.5`, but not `0644` or `2.50`."""
_ESCAPE = re.compile(r"""\\(?:U[0-9a-fA-F]{8}|u[0-9a-fA-F]{4}|x[0-9a-fA-F]{2}|[\\'"abfnrtv])""")
"""One of Python's escape sequences, such as a backslash and `n`."""
_BOOLEAN = re.compile(r"yes|Yes|YES|no|No|NO|true|True|TRUE|false|False|FALSE|on|On|ON|off|Off|OFF")


def parse_extra(texts: Iterable[str]) -> tuple[dict[str, object], tuple[Path | Mapping[str, object], ...]]:
    """Parse the values of all `-e` options. Raises UsageError.

    Return all variables that gridtui can read, merged; and the sources for Ansible, a file or a mapping per option.
    """
    known: dict[str, object] = {}
    sources: list[Path | Mapping[str, object]] = []
    for text in texts:
        if text.startswith("@"):
            path = Path(text.removeprefix("@")).expanduser().absolute()
            sources.append(path)
            known |= _read_file(path)
        else:
            variables = _parse_text(text)
            sources.append(variables)
            known |= variables
    return known, tuple(sources)


def parse_value(name: str, text: str) -> object:
    """Parse the right side of `name=value`. Raises UsageError.

    Booleans, lists and mappings are read as YAML. So are numbers and null, but only for a variable of a shipped
    playbook. All else is text, which loses its outer quotes, and whose escape sequences are decoded.
    """
    if not name.isidentifier():
        raise UsageError(f"invalid variable {name!r}", hint="use name=value")

    is_number = _NUMBER_OR_NULL.fullmatch(text) and name in _list_shipped_names()
    if is_number or _BOOLEAN.fullmatch(text) or _COLLECTION.match(text):
        return _parse_yaml(text, f"the value of {name}", hint=f"for text, quote it: {name}='\"[a\"'")

    if _QUOTED.fullmatch(text):
        text = text[1:-1]
    return _ESCAPE.sub(_decode_escape, text)


def _decode_escape(match: re.Match[str]) -> str:
    return match[0].encode().decode("unicode-escape")


def _parse_text(text: str) -> dict[str, object]:
    """Parse one `-e` that is not a file: a JSON or YAML mapping, or `name=value` pairs. Raises UsageError."""
    if _COLLECTION.match(text):
        return _require_mapping(_parse_yaml(text, what="-e"), what="-e")
    starts_with_pair = re.match(r"\s*[^\s=]+=", text)
    if not starts_with_pair:
        raise UsageError(f"invalid variable {text!r}", hint="use name=value, JSON or @file")

    variables = {}
    for pair in _split_pairs(text):
        name, _, value = pair.partition("=")
        variables[name] = parse_value(name, value)
    return variables


def _split_pairs(text: str) -> Iterator[str]:
    """Split text into its `name=value` pairs: `a=one two b=[x, y=z]` gives `a=one two` and `b=[x, y=z]`.

    A word without a name belongs to the value before it, and so does everything within that value's brackets.
    """
    words = list(_WORD.finditer(text))
    pair_start = 0
    for word in words[1:]:
        pair_so_far = text[pair_start : word.start()]
        has_name = re.match(r"\w+=", word[0])
        if has_name and not _has_open_bracket(pair_so_far):
            yield pair_so_far.strip()
            pair_start = word.start()
    yield text[pair_start:].strip()


def _has_open_bracket(pair: str) -> bool:
    """Whether the value of `name=value` is a list or a mapping that is not closed yet."""
    _, _, value = pair.partition("=")
    value = _QUOTED.sub("", value)  # brackets in quotes do not count
    if not _COLLECTION.match(value):
        return False
    opened = value.count("[") + value.count("{")
    closed = value.count("]") + value.count("}")
    return opened > closed


def _parse_yaml(text: str, what: str, hint: str = "") -> object:
    """Parse JSON or YAML. Raises UsageError, in whose message `what` names the text."""
    import yaml

    try:
        return yaml.safe_load(text)
    except yaml.YAMLError, ValueError:
        raise UsageError(f"{what} is not valid JSON or YAML", hint=hint) from None


def _read_file(path: Path) -> dict[str, object]:
    """Return the variables of a file; none if it is encrypted, because only Ansible reads that. Raises UsageError."""
    try:
        text = documents.read_text(path)
        is_encrypted = text.startswith(documents.VAULT_HEADER)
        document = None if is_encrypted else documents.parse_yaml(text, path, warn=lambda _warning: None)
    except InventoryError as error:
        raise UsageError(str(error)) from None

    if is_encrypted and not has_vault_password():
        raise UsageError(f"cannot decrypt {path}: no vault password", hint="add -J, or --vault-password-file FILE")
    if document is None:  # encrypted or empty
        return {}
    return _require_mapping(document, str(path))


def _require_mapping(document: object, what: str) -> dict[str, object]:
    """Return parsed YAML as variables. Unless it is a mapping, raise UsageError, where `what` names its source."""
    if not isinstance(document, dict):
        raise UsageError(f"invalid variables in {what}: expected a mapping", hint='write {"name": "value"}')
    return {str(name): value for name, value in document.items()}


@cache
def _list_shipped_names() -> frozenset[str]:
    """Return the names of the shipped roles' variables: their defaults, and each `gridtui_...` that these mention."""
    names: set[str] = set()
    for path in shipped().glob("roles/*/defaults/main.yml"):
        # This matches a key at the start of a line, such as `ssh_group:`, and any word that begins with `gridtui_`.
        names.update(re.findall(r"^\w+(?=:)|\bgridtui_\w+", path.read_text("utf-8"), re.M))
    return frozenset(names)
