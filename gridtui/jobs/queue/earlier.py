"""Jobs of earlier releases, which did not store a job's inventory.

They all start in the *first* inventory, which has the id of the queue. That id is in the keys of their attempts.

If the queue was used with one fleet, that fleet's inventory becomes the first. Otherwise the queue is *mixed*, and no
inventory does. Each job then waits until an inventory *claims* it: the one that has the machines of its attempts, or
the one that the user names.

A *fleet* is one set of machines; several inventories can be copies or parts of it. A *submission* is one job or an
array of jobs, and an *attempt* is one start of a job. An attempt's column `kept` lists its files that are still on its
node, and `peers` its further nodes. A `_Place` is an inventory that the earlier release has used.
"""

from __future__ import annotations

import contextlib
import json
import os
from collections import defaultdict
from collections.abc import Collection, Mapping
from dataclasses import asdict, dataclass, field, replace
from pathlib import Path
from typing import Any

from ..._base.store import files
from ..._base.store.database import Database
from ...errors import StateError
from ...model import clean
from .schema import collect_nodes
from .transaction import ACTIVE_SQL

SCHEDULERS = ""
"""Stands for the place of all attempts that a scheduler has."""


@dataclass(frozen=True, slots=True)
class Evidence:
    """What the state directory said at the upgrade about the inventories that the earlier release has used.

    It is stored at that moment, because this release adds to the same files.
    """

    is_mixed: bool = False
    addresses: Mapping[str, list[str]] = field(default_factory=dict)
    """For each node that was used for jobs, the addresses that its name has had."""
    required: Collection[str] = ()
    """The nodes that an inventory must have to become the first."""
    sources: Collection[str] = ()
    """The files of the whole fleet, if the inventory that was used last is a part that lacks required nodes."""


@dataclass(frozen=True, slots=True)
class _Place:
    """An inventory that was used on this machine: an entry of `inventories.json`."""

    paths: list[str]
    nodes: Mapping[str, str]
    """Digests of addresses, by name."""

    @property
    def exists(self) -> bool:
        return bool(self.paths) and all(map(os.path.exists, self.paths))


class EarlierJobs:
    """`Queue.inventories.earlier`: what is known about the jobs of earlier releases. Methods raise StateError."""

    def __init__(self, database: Database, first_id: str) -> None:
        self._database = database
        self._first_id = first_id

    @property
    def is_mixed(self) -> bool:
        return bool(self._database.value("SELECT json_extract(nullif(evidence, ''), '$.is_mixed') FROM queue"))

    def read_evidence(self) -> Evidence:
        return Evidence(**json.loads(self._database.value("SELECT evidence FROM queue") or "{}"))

    def record_evidence(self) -> None:
        """Gather and store the `Evidence`, unless it is stored already or there are no jobs of earlier releases."""
        # `last_unbound` is the number of the last submission of an earlier release, or 0.
        if self._database.value("SELECT last_unbound AND evidence = '' FROM queue"):
            text = json.dumps(asdict(self._gather_evidence()))
            self._database.rows("UPDATE queue SET evidence = ? WHERE evidence = ''", (text,))

    def mark_mixed(self) -> None:
        evidence = replace(self.read_evidence(), is_mixed=True)
        self._database.rows("UPDATE queue SET evidence = ?", (json.dumps(asdict(evidence)),))

    def find_claim(self, number: int) -> str | None:
        """Return the id of the inventory that has claimed a submission.

        Returns "" if none has claimed it yet, and None if it needs no claim.
        """
        if not self.is_mixed:
            return None
        # Only submissions in the first inventory need a claim. For any other, there is no row, and the value is None.
        sql = "SELECT claimed_by FROM submission WHERE number = ? AND inventory = ?"
        claim: str | None = self._database.value(sql, (number, self._first_id))
        return claim

    def explain(self, number: int) -> str:
        """Say why a submission needs a claim. The text continues a sentence that begins with the job's name."""
        # These nodes have its files, or its current attempts.
        sql = """
            SELECT DISTINCT a.node
            FROM attempt a
            JOIN job j USING (number, element)
            WHERE number = ?
              AND a.node <> ''
              AND (a.kept <> '' OR a.attempt = j.attempt AND j.state NOT IN ('queued', 'held'))
            ORDER BY 1
            LIMIT 10
        """
        nodes = ", ".join(node for (node,) in self._database.rows(sql, (number,)))
        if nodes:
            return clean(f"comes from an earlier gridtui, and needs the inventory with its {nodes}", limit=300)
        return "comes from an earlier gridtui, which did not record its inventory"

    def _gather_evidence(self) -> Evidence:
        """Find out from the queue and the files beside it whether the earlier release was used with several fleets."""
        folder = self._database.path.parent
        addresses = _read_addresses(folder)
        places = _read_places(folder)
        existing = [place for place in places if place.exists]

        # The first inventory must have the nodes on which jobs still run, or have left files.
        required = self._list_busy_nodes() | self._list_nodes("kept <> ''")
        if not places:
            # Without a list of inventories, nothing says that an edit has removed a node. So all are required.
            required |= self._list_nodes() | addresses.keys()
        is_mixed = _shows_several_fleets(places, addresses)

        # The inventory that was used last may be only a part of the fleet. Then a complete one has to replace it.
        last_used_paths = _read_object(folder / "queue-hosts.json").get("files")
        last_used = [place for place in existing if sorted(place.paths) == last_used_paths]
        complete_paths = [place.paths for place in existing if required <= place.nodes.keys()]
        last_lacks_nodes = any(place.paths not in complete_paths for place in last_used)
        sources: Collection[str] = ()
        if last_lacks_nodes:
            if complete_paths:
                sources = complete_paths[0]
            else:
                is_mixed = True  # no inventory has all required nodes, so each job has to be claimed

        # Leave out a name that means different machines in different inventories. The digests show that, whereas
        # `addresses` may not, because they lack the port.
        unambiguous = {name: known for name, known in addresses.items() if len(_list_digests(places, name)) <= 1}
        return Evidence(is_mixed=is_mixed, addresses=unambiguous, required=sorted(required), sources=sources)

    def _list_busy_nodes(self) -> set[str]:
        """Return the nodes that have active attempts, except those that a scheduler has chosen."""
        rows = self._database.rows(
            f"""
            SELECT DISTINCT a.node, a.peers
            FROM job j
            JOIN attempt a USING (number, element, attempt)
            WHERE j.state IN ({ACTIVE_SQL}) AND a.node <> '' AND NOT a.self_placed
            """
        )
        return collect_nodes(rows)

    def _list_nodes(self, condition: str = "1") -> set[str]:
        """Return the nodes of the attempts that were started over SSH and meet an SQL condition."""
        sql = f"SELECT DISTINCT node FROM attempt WHERE engine IN ('ssh', '') AND node <> '' AND {condition}"
        return {node for (node,) in self._database.rows(sql)}


def _shows_several_fleets(places: Collection[_Place], addresses: Mapping[str, list[str]]) -> bool:
    """Whether the inventories and node addresses that were used belong to more than one fleet."""
    # A name with two addresses suggests two fleets. But if the inventories form exactly one fleet, the user has only
    # edited the address.
    has_ambiguous_name = any(len(known) > 1 for known in addresses.values())
    if has_ambiguous_name and _count_fleets(places) != 1:
        return True

    # A deleted inventory that shares a node's name with an existing one has probably moved there, and is not counted.
    existing = [place for place in places if place.exists]
    existing_names = set[str]().union(*(place.nodes for place in existing))
    deleted = [place for place in places if place not in existing]
    not_moved = [place for place in deleted if existing_names.isdisjoint(place.nodes)]
    return _count_fleets([*existing, *not_moved]) > 1


def _list_digests(places: Collection[_Place], name: str) -> set[str]:
    """Return the digests of the addresses that a node's name has in these inventories."""
    return {place.nodes[name] for place in places if name in place.nodes}


def _count_fleets(places: Collection[_Place]) -> int:
    """Count the separate fleets. Inventories that have a node in common are copies or parts of one fleet."""
    fleets: list[set[tuple[str, str]]] = []  # each is a set of nodes, as (name, digest of the address)
    for place in places:
        nodes = set(place.nodes.items())
        if nodes:
            # Merge this inventory, and all fleets that share a node with it, into one.
            related = [fleet for fleet in fleets if fleet & nodes]
            fleets = [fleet for fleet in fleets if fleet not in related]
            fleets.append(nodes.union(*related))
    return len(fleets)


def _read_addresses(folder: Path) -> dict[str, list[str]]:
    """Return the addresses under which each node was used for jobs, from `job-logins.json`."""
    addresses: dict[str, list[str]] = defaultdict(list)
    for key in _read_object(folder / "job-logins.json").get("nodes", ()):
        # A key is "NAME ADDRESS" or "NAME ADDRESS --user".
        name, _, address = key.removesuffix(" --user").rpartition(" ")
        if address not in addresses[name]:
            addresses[name].append(address)
    return dict(addresses)


def _read_places(folder: Path) -> list[_Place]:
    """Return the inventories that the earlier release has used. A missing or damaged file has none."""
    with contextlib.suppress(KeyError, TypeError, ValueError):
        document = _read_object(folder / "inventories.json")
        # This release may have added inventories before it first opened the queue. "added" has their paths.
        entries = [entry for entry in document["places"] if entry["paths"] not in document.get("added", ())]
        return [_Place(list(entry["paths"]), dict(entry["nodes"])) for entry in entries]
    return []


def _read_object(path: Path) -> dict[str, Any]:
    """Return the JSON object in a file, or {} if it is missing or damaged: that must not keep the queue closed."""
    with contextlib.suppress(StateError):
        document = files.read_json(path)
        if isinstance(document, dict):
            return document
    return {}
