"""The inventories for which jobs were submitted, each with the machines and logins that its jobs may use.

Every submission belongs to one of them. Each has its own dispatcher, and its own id in the keys of attempts, so that
nodes and schedulers treat two inventories like two controllers. An inventory is known by its files, and its jobs follow
when these are edited.

The *loaded* inventory is the one that this process has read; a *stored* one is in the queue. The *first* inventory has
the id of the queue itself, and with it the jobs of earlier releases, which stored no inventory. The queue is *mixed* if
these jobs belong to several fleets; see `earlier.py`.
"""

from __future__ import annotations

import contextlib
import hashlib
import json
import os
import shlex
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, replace
from functools import lru_cache
from pathlib import Path
from typing import Any, NamedTuple

from ..._base.store import files
from ..._base.store.database import Database
from ...errors import GridtuiError, ResolveError, StateError, UsageError
from ...model import Node, clean
from ...settings import SshSettings
from .earlier import EarlierJobs
from .model import unknown_job_error

_ROUTE_OPTIONS = ("hostname", "port", "proxyjump", "proxycommand")
"""Options of ssh_config that decide which machine an address leads to."""
_EARLIER_FILE = "queue-hosts.json"
"""Where release 0.4 has noted the inventory that it last used."""
NO_INVENTORY = json.dumps({"sources": [], "files": [], "nodes": {}})
"""The stored form of an inventory that no loaded one resembles."""


class NodeIdentity(NamedTuple):
    """Digests of where a node's name leads."""

    address: str
    """As the inventory has it. It may be an alias of ssh_config."""
    machine: str
    """The real host name together with the port and the route."""
    login: str
    """The machine together with the user that runs jobs."""


def identify_node(node: Node, settings: SshSettings) -> NodeIdentity:
    """Return digests of the address, the machine and the login that a node's name stands for.

    This reads ssh_config, but runs none of its `Match` conditions: a laptop's jobs must not depend on its current
    network.
    """
    address: list[object]
    machine: list[object]
    user = node.for_jobs().user  # the login that runs jobs, which may differ from the one that manages the node
    if node.local:  # this machine itself, without SSH
        address = ["local"]
        machine = ["local"]
    else:
        configured, proxies = _read_ssh_config(node, settings)
        address = [node.address]
        hostname = configured.get("hostname", "%h").replace("%h", node.address)  # %h stands for the address
        port = int(configured.get("port", node.port or 22))
        options = proxies | dict(node.ssh_options)  # the inventory's own options override ssh_config
        route = [options.get(name) for name in _ROUTE_OPTIONS]
        machine = [hostname, port, *route]
        user = user or configured.get("user")
    login = [*machine, user, node.ssh_options.get("user")]

    # If the inventory encrypts the address or the user, the digests must be too short to confirm a guess.
    length = 5 if node.encrypted else 16
    return NodeIdentity(_digest(address)[:length], _digest(machine)[:length], _digest(login)[:length])


def _read_ssh_config(node: Node, settings: SshSettings) -> tuple[Mapping[str, str], dict[str, str]]:
    """Return two sets of options that ssh_config has for a node.

    The first has `hostname`, `port` and `user`, and the second `proxyjump` and `proxycommand`. Options that are not set
    are missing. As in OpenSSH, the first value of each counts.
    """
    from ...ssh.config import build_query

    try:
        config = build_query(node, settings).host_config
    except ResolveError:  # its login fails with this error
        return {}, {}
    proxies: dict[str, str] = {}
    for keyword, value in config.lines:
        if keyword in ("proxyjump", "proxycommand"):
            proxies.setdefault(keyword, value.replace("%n", node.address))  # %n stands for the address
    destination = config.own  # `hostname`, `port` and `user`
    return destination, proxies


def _digest(values: Sequence[object]) -> str:
    return hashlib.sha256(ascii(values).encode()).hexdigest()


@dataclass(frozen=True, slots=True)
class StoredInventory:
    """What the queue knows about an inventory."""

    id: str
    """Empty for the description of a loaded inventory."""
    sources: tuple[str, ...]
    """Absolute paths, as the user has named them."""
    files: tuple[str, ...]
    """The same paths without links, sorted."""
    nodes: Mapping[str, NodeIdentity] | None
    """None for jobs of an earlier release, until their inventory is found."""

    @classmethod
    def describe(cls, sources: Sequence[Path], nodes: Mapping[str, Node], settings: SshSettings) -> StoredInventory:
        """Describe a loaded inventory. The result has no id."""
        identities = {name: identify_node(node, settings) for name, node in nodes.items()}
        absolute_paths = tuple(str(source.absolute()) for source in sources)
        return cls(id="", sources=absolute_paths, files=resolve_sources(sources), nodes=identities)

    @property
    def is_gone(self) -> bool:
        """Whether it has no files that could be loaded."""
        return not self.files or not all(map(os.path.exists, self.files))

    def find_sources(self) -> tuple[Path, ...]:
        """Return the paths from which this inventory can be loaded, or () if its files are gone.

        These are the paths that the user has named, unless a link among them now leads to another file.
        """
        if self.is_gone:
            return ()
        are_links_unchanged = resolve_sources(self.sources) == self.files
        return tuple(map(Path, self.sources if are_links_unchanged else self.files))

    def list_shared(self, other: StoredInventory) -> set[str]:
        """Return the nodes that have the same name, machine and login in both."""
        own_nodes = self.nodes or {}
        other_nodes = other.nodes or {}
        return {name for name, _ in own_nodes.items() & other_nodes.items()}

    def measure_overlap(self, other: StoredInventory) -> int:
        """Count this inventory's nodes that `other` has too: as the same machine, or with the same name and address.

        This tells an edit, which keeps some nodes, from another fleet in the same file, which has none of them. A name
        alone is no evidence, because every fleet has a `node1`.
        """
        others = other.nodes or {}
        machines = {node.machine for node in others.values()}
        addresses = {(name, node.address) for name, node in others.items()}
        own = self.nodes or {}
        return sum(node.machine in machines or (name, node.address) in addresses for name, node in own.items())

    def translate(self, name: str, other: StoredInventory) -> list[str]:
        """Return the names that the machine of one of its nodes has in another inventory."""
        node = (self.nodes or {}).get(name)
        if not node or not other.nodes:
            return []
        return [alias for alias, other_node in other.nodes.items() if other_node.machine == node.machine]

    def format_command(self, words: str) -> str:
        """Return a gridtui command that uses this inventory: `gridtui -i /srv/hosts job list` for "job list"."""
        from ...inventory.host_list import find_host_list, is_host_list

        options = []
        for path in self.find_sources():
            # `-i HOST,HOST,` is stored as a file. Show it as the user has typed it.
            value = find_host_list([path]) if is_host_list(path) else str(path)
            options.append(f"-i {shlex.quote(value)}")
        inventory_options = " ".join(options) or "-i FILE"
        return clean(f"gridtui {inventory_options} {words}", limit=1000)


def resolve_sources(sources: Iterable[Path | str]) -> tuple[str, ...]:
    """Return the real paths of an inventory's files, sorted, so that two spellings compare as equal."""
    return tuple(sorted(map(os.path.realpath, sources)))


class InventoryRecords:
    """`Queue.inventories`: stores inventories, and recognises a loaded one among them. Methods raise StateError."""

    def __init__(self, database: Database, first_id: str) -> None:
        self._database = database
        self.first_id = first_id
        self.earlier = EarlierJobs(database, first_id)

    def list_ids(self) -> list[str]:
        return [id for (id,) in self._database.rows("SELECT id FROM inventory ORDER BY rowid")]

    def list_active(self) -> list[str]:
        """Return the ids of the inventories that have unfinished jobs."""
        sql = """
            SELECT id
            FROM inventory
            WHERE EXISTS (SELECT 1 FROM submission WHERE inventory = id AND stage <> 'ended')
        """
        return [id for (id,) in self._database.rows(sql)]

    def find_owner(self, number: int) -> str:
        """Return the id of a submission's inventory. Raises UsageError for an unknown job."""
        id: str | None = self._database.value("SELECT inventory FROM submission WHERE number = ?", (number,))
        if id is None:
            raise unknown_job_error(number)
        return id

    def get(self, id: str) -> StoredInventory:
        """Return the stored inventory with this id. If it is not stored yet, its `nodes` are None.

        It then has no files either, unless it is the first and an earlier release has noted them.
        """
        body = self._database.value("SELECT body FROM inventory WHERE id = ?", (id,))
        if body:
            return _decode(id, body)
        sources: tuple[str, ...] = ()
        if id == self.first_id and not self.earlier.is_mixed:
            sources = self._read_earlier_sources()
        return StoredInventory(id, sources, files=resolve_sources(sources), nodes=None)

    def find(self, loaded: StoredInventory, previous: str = "") -> str:
        """Return the id that a loaded inventory has, or would get.

        `previous` is its id before this process reloaded it.
        """
        id = self._match(loaded, previous, self.list_ids())
        if id == self.first_id and not self._can_be_first(loaded):
            # It resembles the first inventory, but may not take over the jobs of earlier releases. Search without it.
            other_ids = [other for other in self.list_ids() if other != id]
            return self._match(loaded, previous, other_ids)
        return id

    def _match(self, loaded: StoredInventory, previous: str, ids: Sequence[str]) -> str:
        """Return the id of the stored inventory of which `loaded` is the current version, or else a new id.

        Only the stored inventories with these `ids` are considered. `previous` is as in `find`.
        """
        newest_first = [self.get(id) for id in reversed(ids)]

        # 1. It has the same files, and they have not been filled with another fleet.
        same_files = [stored for stored in newest_first if stored.files == loaded.files]
        if not loaded.files:  # inventories without files can be told apart only by the id that they had
            same_files = [stored for stored in same_files if stored.id == previous]
        if same_files:
            best = max(same_files, key=loaded.measure_overlap)
            can_compare = loaded.nodes and best.nodes  # without nodes on both sides, the files alone decide
            if loaded.measure_overlap(best) or not can_compare:
                return best.id

        # 2. It has the same nodes, and its files have moved.
        for stored in newest_first:
            if stored.nodes == loaded.nodes and stored.is_gone:
                return stored.id

        # 3. It takes the place of the first inventory, which is still unknown.
        first = self.get(self.first_id)
        if first.id in ids and first.nodes is None and self._resembles_first(first, loaded):
            return first.id

        # 4. It is new. Every process derives the same id for it.
        nodes = sorted((loaded.nodes or {}).items())
        return _digest([self.first_id, len(self.list_ids()), loaded.files, nodes])[:8]

    def store(self, loaded: StoredInventory, previous: str = "") -> str:
        """Add or update a loaded inventory, and return its id. `previous` is as in `find`.

        If it resembles the first inventory but may not have that id, the queue is also marked as mixed.
        """
        id = self.find(loaded, previous)
        stored = self.get(id)
        # An inventory that suddenly has no nodes is probably being saved by an editor.
        is_being_written = not loaded.nodes and stored.nodes is not None
        if is_being_written or stored == replace(loaded, id=id):
            return id

        with self._database.write():
            id = self.find(loaded, previous)  # another process may have been faster
            if id != self.first_id:
                resembles_first = self._match(loaded, previous, self.list_ids()) == self.first_id
                if resembles_first and loaded.nodes:  # but it lacks some of the first inventory's nodes
                    self.earlier.mark_mixed()
            self.replace(id, loaded)
        return id

    def replace(self, id: str, loaded: StoredInventory) -> None:
        """Store the files and nodes of a loaded inventory under an id, which may be new."""
        body = json.dumps({"sources": loaded.sources, "files": loaded.files, "nodes": loaded.nodes})
        self._database.rows(
            """
            INSERT INTO inventory (id, body)
            VALUES (?, ?)
            ON CONFLICT (id) DO UPDATE SET body = excluded.body
            """,
            (id, body),
        )

    # ---- jobs of earlier releases; see earlier.py ----

    def load_first(self, settings: SshSettings) -> None:
        """Load the inventory that an earlier release last used, and store it as the first, unless that is known.

        With its nodes stored, another inventory that has the same nodes can run its jobs too. If it lacks nodes that
        these jobs use, the queue is marked as mixed instead.
        """
        from ...inventory import load

        first = self.get(self.first_id)
        if first.nodes is not None:
            return
        sources = first.find_sources()
        if not sources:
            return

        # If it cannot be loaded, its nodes stay unknown, and it can be recognised only by its files.
        with contextlib.suppress(GridtuiError, OSError):
            loaded = StoredInventory.describe(sources, load(list(sources)).nodes, settings)
            if self._can_be_first(loaded):
                self.replace(first.id, loaded)
            elif loaded.nodes:
                self.earlier.mark_mixed()

    def require_retry(self, numbers: Iterable[int]) -> None:
        """Raise UsageError if one of these submissions cannot be retried, because its inventory is not stored.

        An earlier release could take a list of hosts as its inventory: `-i HOST,HOST,`. Only the list that it used last
        becomes the first inventory. So a job that it ran with another list would be retried on the wrong nodes.
        """
        document = self._read_earlier_file()
        last_hosts = document.get("list", "")  # the list that it used last, or "" if it last used files
        last_earlier_number = self._database.value("SELECT last_unbound FROM queue")  # that of its last submission
        for number in numbers:
            hosts = _find_earlier_hosts(document, number)
            if number <= last_earlier_number and hosts != last_hosts:
                raise UsageError(
                    f"cannot retry job {number}: an earlier gridtui has run it with another inventory",
                    hint=f"submit it again; `gridtui job show --yaml {number}` prints it as a job file",
                )

    def _can_be_first(self, loaded: StoredInventory) -> bool:
        """Whether a loaded inventory may have the id of the first, and with it the jobs of earlier releases.

        While the first is unknown, `loaded` must have all nodes that these jobs use. Otherwise its dispatcher would
        treat the jobs on the missing nodes as lost.
        """
        if self.get(self.first_id).nodes is not None:
            return True
        evidence = self.earlier.read_evidence()
        return not evidence.is_mixed and set(evidence.required).issubset(loaded.nodes or ())

    def _resembles_first(self, first: StoredInventory, loaded: StoredInventory) -> bool:
        """Whether the files of the first inventory are gone, and a loaded one could be the same fleet.

        The only evidence is where the jobs of the first have run: on one of the loaded nodes, or nowhere yet.
        """
        if not first.is_gone:
            return False
        rows = self._database.rows(
            """
            SELECT DISTINCT node
            FROM attempt
            JOIN submission USING (number)
            WHERE inventory = ? AND engine IN ('ssh', '') AND node <> ''
            """,
            (first.id,),
        )
        used_nodes = {node for (node,) in rows}
        return not used_nodes or not used_nodes.isdisjoint(loaded.nodes or ())

    def _read_earlier_sources(self) -> tuple[str, ...]:
        """Return the paths of the inventory that an earlier release last used, or () if they are unknown."""
        from ...inventory.host_list import store_host_list

        document = self._read_earlier_file()
        hosts = document.get("list")
        if hosts:  # it was given as `-i HOST,HOST,`
            return (str(store_host_list(hosts)),)
        # The inventory that was used last may have only a part of the fleet. The evidence then names a complete one.
        complete_sources = self.earlier.read_evidence().sources
        return tuple(complete_sources or document.get("sources") or document.get("files", ()))

    def _read_earlier_file(self) -> dict[str, Any]:
        """Return what an earlier release has noted about its inventory, or {} if it has no jobs in this queue."""
        # `last_unbound` is the number of the last submission of an earlier release, or 0.
        if not self._database.value("SELECT last_unbound FROM queue"):
            return {}  # the file is that of a deleted queue
        document = files.read_json(self._database.path.with_name(_EARLIER_FILE))
        return document if isinstance(document, dict) else {}


def _find_earlier_hosts(document: Mapping[str, Any], number: int) -> str:
    """Return the `-i HOST,HOST,` with which an earlier release took a submission, or "" if it used no such list.

    `document` is the content of `_EARLIER_FILE`. It has the first submission's number for each change of the list.
    """
    changes: list[tuple[int, str]] = document.get("firsts", [])
    for first_number, hosts in reversed(changes):
        if first_number <= number:
            return hosts
    return ""


@lru_cache(32)
def _decode(id: str, body: str) -> StoredInventory:
    """Parse the stored form of an inventory. Raises StateError."""
    try:
        document = json.loads(body)
        nodes = {name: NodeIdentity(*digests) for name, digests in document["nodes"].items()}
        return StoredInventory(id, tuple(document["sources"]), tuple(document["files"]), nodes)
    except ValueError, KeyError, TypeError, AttributeError:
        raise StateError("the job queue is damaged: invalid description of an inventory") from None
