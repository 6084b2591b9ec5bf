"""Format an inventory as JSON, YAML or a tree, and mask secret variables."""

from __future__ import annotations

import json
import re
from collections.abc import Iterable, Mapping
from datetime import date
from typing import Any

from ..model import Node
from .contents import Inventory
from .documents import VaultValue

MASK = "********"
_SECRET = re.compile(
    r"pass(words?|wds?|phrases?|code)?($|_)|secret|token|credential|api_?key|access_?key|private_key($|_(?!file|path))"
    r"|(^|_)(pw|pin|psk|privkey)$|(encryption|shared|auth|pre_?shared)_key($|_(?!file|path))|^vault_",
    re.IGNORECASE,
)
"""Matches names such as `ansible_become_pass`, `api_token` and `wifi_psk`, but not `private_key_file`."""
_URL = re.compile(r"(?P<scheme>https?://)(?P<rest>(?:\{\{[^{}]*\}\}|\S)+)", re.IGNORECASE)
"""Matches an HTTP URL. A template in it may have spaces."""


def public_vars(node: Node) -> dict[str, Any]:
    """Return the node's variables with secrets masked at every depth, and encrypted values as `<vault>`.

    Except for PEM keys and URLs, secrets are recognised only by the name of their variable.
    """
    return {name: _mask_value(name, value) for name, value in node.vars.items()}


def is_secret(name: str) -> bool:
    """Whether the name of a variable suggests that its value is a secret."""
    return bool(_SECRET.search(name))


def mask_urls(text: str) -> str:
    """Mask the login and the query of each HTTP URL in a text, because either may have a password or token."""
    return _URL.sub(_mask_url, text) if "://" in text else text


def _mask_url(match: re.Match[str]) -> str:
    rest = match["rest"]
    login, _, after_login = rest.rpartition("@")
    # In `example.org/@ada`, the `@` belongs to the path. After a colon, it may end a password that has a slash.
    before_path, slash, _ = login.partition("/")
    if login and (not slash or ":" in before_path or "@" in before_path):
        is_in_query = "?" in login
        rest = MASK if is_in_query else f"{MASK}@{after_login}"

    before_query, _, query = rest.partition("?")
    if query:
        rest = f"{before_query}?{MASK}"
    return match["scheme"] + rest


def _mask_value(name: str, value: Any) -> Any:
    """Return the value of the variable or key `name`, with secrets masked at every depth."""
    if isinstance(value, VaultValue):
        return str(value)  # always `<vault>`
    if isinstance(value, Mapping):
        if is_secret(name):  # any of its entries may be secret
            return {str(key): MASK for key in value}
        return {str(key): _mask_value(str(key), item) for key, item in value.items()}
    if isinstance(value, str) and "PRIVATE KEY-----" in value:  # a key in the PEM format
        return MASK
    if is_secret(name) and value not in (None, "", True, False):  # these four reveal nothing
        return MASK
    if isinstance(value, list | tuple):
        return [_mask_value(name, item) for item in value]
    if isinstance(value, str):
        return mask_urls(value)
    return value


SCHEMA = 1


def as_json(inventory: Inventory, names: Iterable[str]) -> dict[str, Any]:
    """Build the document for `inventory list --json`.

    Dates become text. `port` and `user` are null if ssh_config decides, and `<vault>` if encrypted. `problem` is null
    for usable nodes.
    """
    return {"schema": SCHEMA, "nodes": [node_as_json(inventory.nodes[name]) for name in names]}


def node_as_json(node: Node) -> dict[str, Any]:
    """Return one node's entry in `as_json`, with secrets masked."""
    # `public` returns the node's field of that name, or `<vault>` if it is encrypted.
    document = {
        "name": node.name,
        "address": node.public("address"),
        "port": node.public("port"),
        "user": node.public("user"),
        "job_user": node.public("job_user"),
        "local": node.local,
        "groups": list(node.groups),
        "labels": _mask_field(node, "labels"),
        "parent": node.public("parent"),
        "maintenance": node.maintenance,
        "vars": public_vars(node),
        "problem": node.problem or None,
    }
    plain: dict[str, Any] = _to_json_types(document)
    return plain


def as_yaml(node: Node) -> str:
    """Format a node's effective settings for `inventory show`."""
    import yaml

    document = node_as_json(node)
    document["ssh_options"] = _mask_field(node, "ssh_options")
    document["identity"] = node.public("identity")  # `<vault>` if it is encrypted
    document["thresholds"] = _to_json_types(_mask_field(node, "thresholds"))
    document["intervals"] = {"fast": node.interval, "slow": node.slow_interval, "ping": node.ping_interval}
    document["vars"] = document.pop("vars")  # moves them to the end
    text: str = yaml.safe_dump(document, sort_keys=False, allow_unicode=False, default_flow_style=False)
    return text


def graph(inventory: Inventory, group: str = "all") -> list[str]:
    """Draw the tree below `group` like `ansible-inventory --graph`. Raises KeyError."""
    if group not in inventory.groups:
        raise KeyError(group)

    # A stack instead of recursion, because a chain of 1,000 groups is valid.
    lines: list[str] = []
    stack = [("group", group, 0)]
    while stack:
        kind, name, depth = stack.pop()
        if kind == "host":
            lines.append(_draw_branch(name, depth))
            continue

        lines.append(_draw_branch(f"@{name}:", depth))
        if not name:  # an inventory script may report a group without a name; draw nothing below it
            continue
        # What is pushed last is drawn first: the subgroups, and then the hosts.
        if name != "all":  # Ansible draws no hosts directly below `all`
            stack += [("host", host, depth + 1) for host in reversed(inventory.members[name])]
        stack += [("group", child, depth + 1) for child in reversed(inventory.children[name])]
    return lines


def _mask_field(node: Node, name: str) -> Any:
    """Return a node's field that is a mapping, or `<vault>` if it is encrypted."""
    return "<vault>" if name in node.encrypted else dict(getattr(node, name))


def _draw_branch(text: str, depth: int) -> str:
    if not depth:
        return text
    return "  |" * depth + "--" + text


def _to_json_types(value: Any) -> Any:
    """Return a copy of `value` that consists only of the types that JSON has."""
    return json.loads(json.dumps(value, default=_convert_for_json))


def _convert_for_json(value: Any) -> Any:
    """Convert a value of a type that YAML has and JSON lacks."""
    if isinstance(value, date):
        return value.isoformat()
    if isinstance(value, set | frozenset):
        return sorted(value, key=str)
    return str(value)
