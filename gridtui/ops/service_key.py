"""The SSH key of gridtui's services (`cron` and `watch`), and the record of the logins that accept it.

The services need a key of their own, because they have no SSH agent. All functions block.
"""

from __future__ import annotations

from pathlib import Path
from typing import Any

import asyncssh

from .._base import store
from ..errors import GridtuiError
from ..model import Node
from ..settings import get_service_key

SCRIPT = Path(__file__).with_suffix(".sh")
"""Adds the key to a login on a node, or removes it."""


def read_public_key() -> str:
    """Return the key's type and data, as in authorized_keys. Raises GridtuiError."""
    try:
        line = asyncssh.read_private_key(get_service_key()).export_public_key().decode()
    except (OSError, ValueError) as error:
        raise GridtuiError(f"cannot read {get_service_key()}: {error}", hint="delete it") from None
    return " ".join(line.split()[:2])


def read_record() -> Any:
    """Return the JSON document that lists the inventories and logins with the key. Without a key, it lists none."""
    path = get_service_key()
    record = store.read_json(path.with_suffix(".json")) if path.exists() else None
    return record or {"schema": 1, "inventories": [], "logins": []}


def forget_node(node: Node) -> None:
    """Record that no login of this node has the key any more. Raises StateError or LockedError."""
    path = get_service_key()
    # The record never has secrets: `public` returns `<vault>` for a field that the inventory has encrypted.
    identity = node.public("name"), node.public("address")
    with store.lock(path.name, timeout=10):
        record = read_record()
        record["logins"] = [login for login in record["logins"] if (login["name"], login["address"]) != identity]
        store.write_json(path.with_suffix(".json"), record)
