"""The sudo password in a node's variables, which is often encrypted or a reference to an encrypted one."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace
from pathlib import Path

from ..model import Node
from . import loader, templates, vault
from .documents import VaultValue

_NAMES = ("ansible_sudo_pass", "ansible_become_pass", "ansible_become_password")
"""In Ansible's order of precedence."""


def find_password(node: Node) -> str | None:
    """Return the node's password, unless it has none or `unlock_passwords` has not evaluated it."""
    value = _find_value(node)
    if isinstance(value, VaultValue):
        return value.plain if isinstance(value.plain, str) else None
    return str(value) if isinstance(value, str | int) and value != "" and not templates.has_template(value) else None


def explain_missing(node: Node) -> str:
    """Return why `unlock_passwords` could not evaluate the node's password, or ""."""
    value = _find_value(node)
    return f"cannot evaluate the inventory's: {value}" if isinstance(value, templates.TemplateError) else ""


def unlock_passwords(nodes: Sequence[Node], sources: Sequence[Path]) -> list[Node]:
    """Return the nodes with their passwords decrypted and evaluated. Blocks, and may run the vault's password program."""
    if all(map(find_password, nodes)):
        return list(nodes)
    secrets = vault.Vault(is_unlocked=True)
    unlocked = loader.parse(sources, vault=secrets).inventory.nodes if any(vault.list_encrypted_files(sources)) else {}

    def unlock(node: Node) -> Node:
        complete = unlocked.get(node.name, node)
        if (value := _find_value(complete)) is None:
            return node
        scope = templates.TemplateScope({**complete.vars, "inventory_hostname": node.name}, secrets.decrypt_value)
        try:
            value = VaultValue(plain=str(templates.render(value, scope)))
        except templates.TemplateError as error:
            value = error
        return replace(node, vars={**node.vars, _NAMES[0]: value})

    return list(map(unlock, nodes))


def _find_value(node: Node) -> object:
    return next((node.vars[name] for name in _NAMES if node.vars.get(name) is not None), None)
