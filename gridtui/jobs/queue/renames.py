"""Keep attempts with their machines when an edit of the inventory renames nodes, or swaps their addresses.

An attempt knows only its node's name. So the holder of the lease stores which machine it means by each name, and the next one compares.
"""

from __future__ import annotations

import json
from collections.abc import Mapping
from dataclasses import replace
from typing import TYPE_CHECKING

from ...errors import StateError
from .inventories import NodeIdentity
from .schema import decode_peers, encode_peers
from .transaction import ACTIVE_SQL, QueueTransaction, job_id

if TYPE_CHECKING:
    from ..._base.store.database import Database

Nodes = Mapping[str, NodeIdentity]


def read_dispatched(database: Database, inventory: str) -> dict[str, NodeIdentity]:
    """Return what the names in an inventory's attempts mean. Raises StateError."""
    text = database.value("SELECT dispatched FROM inventory WHERE id = ?", (inventory,))
    try:
        return {name: NodeIdentity(*digests) for name, digests in json.loads(text or "{}").items()}
    except (ValueError, TypeError, AttributeError):
        raise StateError("the job queue is damaged: invalid description of an inventory") from None


def find_renames(before: Nodes, nodes: Nodes) -> dict[str, str]:
    """Return the new name of each machine that is among `nodes`, but no longer under its old name."""
    by_machine = {node.machine: name for name, node in nodes.items()}
    by_login = {node.login: name for name, node in nodes.items()}
    renames = {}
    for name, old in before.items():
        has_stayed = name in nodes and nodes[name].machine == old.machine
        if not has_stayed and old.machine in by_machine:
            renames[name] = by_login.get(old.login, by_machine[old.machine])
    return renames


def record_nodes(tx: QueueTransaction, before: Nodes, nodes: Nodes) -> None:
    """Give the attempts their machines' names in `nodes`. A node that is missing is remembered, because it may return."""
    renames = find_renames(before, nodes)
    if renames:
        _rename_attempts(tx, renames)
    known = {name: node for name, node in before.items() if name not in renames} | dict(nodes)
    tx.cursor.execute("UPDATE inventory SET dispatched = ? WHERE id = ?", (json.dumps(known), tx.scope.id))


def _rename_attempts(tx: QueueTransaction, renames: Mapping[str, str]) -> None:
    """Only those that may still have something on their nodes. The others keep the name under which they ran."""
    rows = tx.cursor.execute(
        "SELECT number, element, a.attempt, a.node, a.peers, a.destination"
        " FROM attempt a JOIN job j USING (number, element) JOIN submission USING (number)"
        f" WHERE {tx.scope.condition} AND NOT a.self_placed"
        f" AND (a.kept <> '' OR a.lost OR a.attempt = j.attempt AND j.state IN ({ACTIVE_SQL}))"
    ).fetchall()
    for number, element, attempt, node, stored_peers, destination in rows:
        peers = decode_peers(job_id(number, element), stored_peers)
        peers = tuple(replace(peer, node=renames.get(peer.node, peer.node)) for peer in peers)
        name = renames.get(node, node)
        key = "number = ? AND element = ? AND attempt = ?"
        tx.cursor.execute(
            f"UPDATE attempt SET node = ?, peers = ?, destination = ? WHERE {key}",
            (name, encode_peers(peers), renames.get(destination, destination), number, element, attempt),
        )
        tx.cursor.execute(f"UPDATE job SET node = ? WHERE {key} AND node = ?", (name, number, element, attempt, node))
        tx.touch(number)
