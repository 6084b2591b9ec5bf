"""Keep attempts with their machines when an edit of the inventory renames nodes, or swaps their addresses.

An attempt, which is one start of a job, knows only its node's name. So each dispatcher stores which machine it means by
each name, and the next one compares. If a name now leads to a machine that does not know its attempts, they get a name
that no inventory has, until the old address returns.

The *dispatcher* is the process that starts and follows jobs. A `NodeIdentity` has digests of a node's `address`, of its
real `machine`, and of the `login` on that machine.
"""

from __future__ import annotations

import json
from collections.abc import Callable, Mapping
from dataclasses import replace
from typing import TYPE_CHECKING, NamedTuple

from ...errors import StateError
from .inventories import NodeIdentity
from .schema import decode_peers, encode_peers
from .transaction import ACTIVE_SQL, QueueTransaction, job_id

if TYPE_CHECKING:
    from ..._base.store.database import Database
    from .connection import QueueConnection

Nodes = Mapping[str, NodeIdentity]


class NewAddresses(NamedTuple):
    """What the nodes with a new address have said about their attempts.

    A node that knows its attempts is the same machine as before, and is not listed here.
    """

    replaced: frozenset[str] = frozenset()
    """They know none, so the name now means another machine."""
    silent: frozenset[str] = frozenset()
    """They have not answered, and are asked again next time."""


class RenameRecords:
    """`Queue.renames`: compares the nodes that the last dispatcher had with the current ones."""

    def __init__(self, connection: QueueConnection, list_busy_nodes: Callable[[], set[str]]) -> None:
        self._connection = connection
        self._database = connection.database
        self._scope = connection.scope
        self._list_busy_nodes = list_busy_nodes

    def has_renamed_attempts(self, current: Nodes) -> bool:
        """Whether a machine with an active attempt has another name among the `current` nodes."""
        renamed = find_renames(read_dispatched(self._database, self._scope.id), current)
        return bool(renamed) and not self._list_busy_nodes().isdisjoint(renamed)

    def list_readdressed(self, current: Nodes) -> set[str]:
        """Return the nodes with an active attempt that have a new address among the `current` nodes."""
        readdressed = find_readdressed(read_dispatched(self._database, self._scope.id), current)
        if not readdressed:
            return set()
        return readdressed & self._list_busy_nodes()

    def record_nodes(self, current: Nodes, answers: NewAddresses) -> None:
        """Store the `current` nodes of the dispatcher, and give each attempt its machine's current name.

        `answers` has what the nodes of `list_readdressed` have said. Nothing is written if nothing has changed.
        """
        before = read_dispatched(self._database, self._scope.id)
        are_all_known = current.items() <= before.items()
        # Even if all names are known, a machine that had two names may have lost one. That counts as a rename.
        if not are_all_known or find_renames(before, current):
            with self._connection.transaction() as tx:
                _record_nodes(tx, before, current, answers)


def read_dispatched(database: Database, inventory: str) -> dict[str, NodeIdentity]:
    """Return the machine that an inventory's last dispatcher meant by each node name. Raises StateError."""
    text = database.value("SELECT dispatched FROM inventory WHERE id = ?", (inventory,))
    try:
        return {name: NodeIdentity(*digests) for name, digests in json.loads(text or "{}").items()}
    except ValueError, TypeError, AttributeError:
        raise StateError("the job queue is damaged: invalid description of an inventory") from None


def find_renames(before: Nodes, nodes: Nodes) -> dict[str, str]:
    """Return the new name of each machine that is among `nodes`, but no longer under its old name."""
    by_machine = {node.machine: name for name, node in nodes.items()}
    by_login = {node.login: name for name, node in nodes.items()}
    renames = {}
    for name, old in before.items():
        has_stayed = name in nodes and nodes[name].machine == old.machine
        if not has_stayed and old.machine in by_machine:
            # If the machine has several names, prefer the one with the same login.
            renames[name] = by_login.get(old.login, by_machine[old.machine])
    return renames


def find_readdressed(before: Nodes, nodes: Nodes) -> set[str]:
    """Return the names whose former address is no longer among `nodes`. The new one may lead to the same machine."""
    machines = {node.machine for node in nodes.values()}
    return {name for name, old in before.items() if name in nodes and old.machine not in machines}


def _record_nodes(tx: QueueTransaction, before: Nodes, nodes: Nodes, answers: NewAddresses) -> None:
    """Give the attempts the names that their machines have in `nodes`, and store what each name means now."""
    # A replaced machine has no name in the inventory any more. Its attempts get one that leads to no node.
    former_names = {name: f"{name} (old address)" for name in answers.replaced}
    renames = find_renames(before, nodes) | former_names
    if renames:
        _rename_attempts(tx, renames)

    # A node that is missing in `nodes` is remembered, because it may return.
    known = {name: node for name, node in before.items() if name not in renames}
    known |= nodes
    known |= {former: before[name] for name, former in former_names.items()}
    # A node that has not answered keeps its old meaning, so that it is asked again.
    known |= {name: before[name] for name in answers.silent}
    tx.cursor.execute("UPDATE inventory SET dispatched = ? WHERE id = ?", (json.dumps(known), tx.scope.id))


def _rename_attempts(tx: QueueTransaction, renames: Mapping[str, str]) -> None:
    """Replace node names in the attempts that are active, are lost, or have left files on their nodes.

    The others keep the name under which they ran, and so do those whose node a scheduler has chosen (`self_placed`).
    `renames` has the new name for each old one.
    """
    rows = tx.cursor.execute(
        f"""
        SELECT number, element, a.attempt, a.node, a.peers, a.destination
        FROM attempt a
        JOIN job j USING (number, element)
        JOIN submission USING (number)
        WHERE {tx.scope.condition}
          AND NOT a.self_placed
          AND (a.kept <> '' OR a.lost OR a.attempt = j.attempt AND j.state IN ({ACTIVE_SQL}))
        """
    ).fetchall()
    # `peers` are an attempt's further nodes, and `destination` is the node to which it is about to move, if any.
    for number, element, attempt, node, stored_peers, destination in rows:
        peers = decode_peers(job_id(number, element), stored_peers)
        peers = tuple(replace(peer, node=renames.get(peer.node, peer.node)) for peer in peers)
        new_node = renames.get(node, node)
        new_destination = renames.get(destination, destination)

        key = (number, element, attempt)
        has_key = "number = ? AND element = ? AND attempt = ?"
        tx.cursor.execute(
            f"UPDATE attempt SET node = ?, peers = ?, destination = ? WHERE {has_key}",
            (new_node, encode_peers(peers), new_destination, *key),
        )
        # The row of a job repeats the number and the node of its current attempt. An older attempt matches no row.
        tx.cursor.execute(f"UPDATE job SET node = ? WHERE {has_key} AND node = ?", (new_node, *key, node))
        tx.touch(number)  # marks the submission as changed
