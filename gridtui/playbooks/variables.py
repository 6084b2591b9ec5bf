"""Parse `-e` as ansible-playbook does: `name=value` pairs, JSON or YAML, and `@file`.

Unlike Ansible, a pair can hold a list, a mapping or a boolean, and a number for the shipped playbooks.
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
_QUOTED = re.compile(r""""(?:\\.|[^"\\])*"|'[^']*'""", re.S)
_COLLECTION = re.compile(r"\[|\{(?![{%#])")
_ESCAPE = re.compile(r"""\\(?:U[0-9a-fA-F]{8}|u[0-9a-fA-F]{4}|x[0-9a-fA-F]{2}|[\\'"abfnrtv])""")
_BOOLEAN = re.compile(r"yes|Yes|YES|no|No|NO|true|True|TRUE|false|False|FALSE|on|On|ON|off|Off|OFF")


def parse_extra(texts: Iterable[str]) -> tuple[dict[str, object], tuple[Path | Mapping[str, object], ...]]:
    """Return the variables that gridtui can read, and each option as a file or as its variables. Raises UsageError."""
    known: dict[str, object] = {}
    sources: list[Path | Mapping[str, object]] = []
    for text in texts:
        if text.startswith("@"):
            sources.append(path := Path(text[1:]).expanduser().absolute())
            known |= _read_file(path)
        else:
            sources.append(variables := _parse_text(text))
            known |= variables
    return known, tuple(sources)


def parse_value(name: str, text: str) -> object:
    """Parse the right side of `name=value`. Raises UsageError."""
    if not name.isidentifier():
        raise UsageError(f"invalid variable {name!r}", hint="use name=value")
    is_number = re.fullmatch(r"-?(0|[1-9][0-9]{0,17})(\.[0-9]*[1-9])?|null|~", text) and name in _list_shipped_names()
    if is_number or _BOOLEAN.fullmatch(text) or _COLLECTION.match(text):
        return _parse_yaml(text, f"the value of {name}", hint=f"for text, quote it: {name}='\"[a\"'")
    text = text[1:-1] if _QUOTED.fullmatch(text) else text
    return _ESCAPE.sub(lambda match: match[0].encode().decode("unicode-escape"), text)


def _parse_text(text: str) -> dict[str, object]:
    if _COLLECTION.match(text):
        return _require_mapping(_parse_yaml(text, "-e"), "-e")
    if not re.match(r"\s*[^\s=]+=", text):
        raise UsageError(f"invalid variable {text!r}", hint="use name=value, JSON or @file")
    return {name: parse_value(name, value) for name, _, value in (pair.partition("=") for pair in _split_pairs(text))}


def _split_pairs(text: str) -> Iterator[str]:
    """Words without a name belong to the value before them, and so does everything within its brackets."""
    start = 0
    for word in list(_WORD.finditer(text))[1:]:
        value = _QUOTED.sub("", text[start : word.start()].partition("=")[2])
        is_open = _COLLECTION.match(value) and sum(map(value.count, "[{")) > sum(map(value.count, "]}"))
        if re.match(r"\w+=", word[0]) and not is_open:
            yield text[start : word.start()].strip()
            start = word.start()
    yield text[start:].strip()


def _parse_yaml(text: str, what: str, hint: str = "") -> object:
    import yaml

    try:
        return yaml.safe_load(text)
    except (yaml.YAMLError, ValueError):
        raise UsageError(f"{what} is not valid JSON or YAML", hint=hint) from None


def _read_file(path: Path) -> dict[str, object]:
    """Only Ansible reads an encrypted file."""
    try:
        text = documents.read_text(path)
        document = None if text.startswith(documents.VAULT_HEADER) else documents.parse_yaml(text, path, lambda _: None)
    except InventoryError as error:
        raise UsageError(str(error)) from None
    if text.startswith(documents.VAULT_HEADER) and not has_vault_password():
        raise UsageError(f"cannot decrypt {path}: no vault password", hint="add -J, or --vault-password-file FILE")
    return {} if document is None else _require_mapping(document, str(path))


def _require_mapping(document: object, what: str) -> dict[str, object]:
    if not isinstance(document, dict):
        raise UsageError(f"invalid variables in {what}: expected a mapping", hint='write {"name": "value"}')
    return {str(name): value for name, value in document.items()}


@cache
def _list_shipped_names() -> frozenset[str]:
    texts = (path.read_text("utf-8") for path in shipped().glob("roles/*/defaults/main.yml"))
    return frozenset(name for text in texts for name in re.findall(r"^\w+(?=:)|\bgridtui_\w+", text, re.M))
