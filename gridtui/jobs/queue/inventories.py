"""The inventories for which jobs were submitted, each with the machines and logins that its jobs may use.

Every submission belongs to one of them. Each has its own dispatcher, and its own id in the keys of attempts, so that nodes and schedulers
treat two inventories like two controllers. An inventory is known by its files, and its jobs follow when these are edited.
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
    """Reads ssh_config, but runs none of its `Match` conditions: a laptop's jobs must not depend on its current network."""
    address: list[object] = ["local"]
    machine = address
    user = node.for_jobs().user
    if not node.local:
        configured, proxies = _read_ssh_config(node, settings)
        address = [node.address]
        hostname = configured.get("hostname", "%h").replace("%h", node.address)
        options = proxies | dict(node.ssh_options)
        machine = [hostname, int(configured.get("port", node.port or 22)), *map(options.get, _ROUTE_OPTIONS)]
        user = user or configured.get("user")
    login = [*machine, user, node.ssh_options.get("user")]
    length = 5 if node.encrypted else 16  # too short to tell an encrypted address or user
    return NodeIdentity(_digest(address)[:length], _digest(machine)[:length], _digest(login)[:length])


def _read_ssh_config(node: Node, settings: SshSettings) -> tuple[Mapping[str, str], dict[str, str]]:
    """Return a node's first `hostname`, `port` and `user`, and its first `proxyjump` and `proxycommand`, as far as it has them."""
    from ...ssh.config import build_query

    try:
        config = build_query(node, settings).host_config
    except ResolveError:  # its login fails with this error
        return {}, {}
    proxies: dict[str, str] = {}
    for keyword, value in config.lines:
        if keyword in ("proxyjump", "proxycommand"):
            proxies.setdefault(keyword, value.replace("%n", node.address))
    return config.own, proxies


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
        identities = {name: identify_node(node, settings) for name, node in nodes.items()}
        return cls("", tuple(str(source.absolute()) for source in sources), resolve_sources(sources), identities)

    @property
    def is_gone(self) -> bool:
        """Whether it has no files that could be loaded."""
        return not self.files or not all(map(os.path.exists, self.files))

    def find_sources(self) -> tuple[Path, ...]:
        """Return the paths that load it; nothing if it is gone."""
        if self.is_gone:
            return ()
        are_links_unchanged = resolve_sources(self.sources) == self.files
        return tuple(map(Path, self.sources if are_links_unchanged else self.files))

    def list_shared(self, other: StoredInventory) -> set[str]:
        """Return the nodes that have the same name, machine and login in both."""
        return {name for name, _ in (self.nodes or {}).items() & (other.nodes or {}).items()}

    def measure_overlap(self, other: StoredInventory) -> int:
        """Count the nodes that an edit may have kept: the same machine, or the same name and address.

        Another fleet in the same file has none. A name alone is no evidence, because every fleet has a `node1`.
        """
        others = other.nodes or {}
        machines = {node.machine for node in others.values()}
        addresses = {(name, node.address) for name, node in others.items()}
        own = self.nodes or {}
        return sum(node.machine in machines or (name, node.address) in addresses for name, node in own.items())

    def translate(self, name: str, other: StoredInventory) -> list[str]:
        """Return the names that the machine of one of its nodes has in another inventory."""
        node = (self.nodes or {}).get(name)
        return [alias for alias, known in (other.nodes or {}).items() if node and known.machine == node.machine]

    def format_command(self, words: str) -> str:
        """Return a gridtui command that uses this inventory."""
        from ...inventory.host_list import find_host_list, is_host_list

        sources = self.find_sources()
        values = [find_host_list([path]) if is_host_list(path) else str(path) for path in sources]
        options = [f"-i {shlex.quote(value)}" for value in values] or ["-i FILE"]
        return clean(f"gridtui {' '.join(options)} {words}", 1000)


def resolve_sources(sources: Iterable[Path | str]) -> tuple[str, ...]:
    return tuple(sorted(map(os.path.realpath, sources)))


class InventoryRecords:
    """`Queue.inventories`. Methods raise StateError."""

    def __init__(self, database: Database, first_id: str) -> None:
        self._database = database
        self.first_id = first_id
        self.earlier = EarlierJobs(database, first_id)

    def list_ids(self) -> list[str]:
        return [id for (id,) in self._database.rows("SELECT id FROM inventory ORDER BY rowid")]

    def list_active(self) -> list[str]:
        """Return the ids of those that have unfinished jobs."""
        sql = (
            "SELECT id FROM inventory WHERE EXISTS (SELECT 1 FROM submission WHERE inventory = id AND stage <> 'ended')"
        )
        return [id for (id,) in self._database.rows(sql)]

    def find_owner(self, number: int) -> str:
        """Return the id of a submission's inventory. Raises UsageError for an unknown job."""
        id: str | None = self._database.value("SELECT inventory FROM submission WHERE number = ?", (number,))
        if id is None:
            raise unknown_job_error(number)
        return id

    def get(self, id: str) -> StoredInventory:
        """An inventory that is not stored yet has no files and no nodes."""
        body = self._database.value("SELECT body FROM inventory WHERE id = ?", (id,))
        if body:
            return _decode(id, body)
        sources = self._read_earlier_sources() if id == self.first_id and not self.earlier.is_mixed else ()
        return StoredInventory(id, sources, resolve_sources(sources), None)

    def find(self, loaded: StoredInventory, previous: str = "") -> str:
        """Return the id that a loaded inventory has, or would get. `previous` is its id before this process reloaded it."""
        id = self._match(loaded, previous, self.list_ids())
        if id == self.first_id and not self._can_be_first(loaded):
            return self._match(loaded, previous, [other for other in self.list_ids() if other != id])
        return id

    def _match(self, loaded: StoredInventory, previous: str, ids: Sequence[str]) -> str:
        known = [self.get(id) for id in reversed(ids)]
        same_files = [
            stored for stored in known if stored.files == loaded.files and (loaded.files or stored.id == previous)
        ]
        if same_files:
            best = max(same_files, key=loaded.measure_overlap)
            if loaded.measure_overlap(best) or not (loaded.nodes and best.nodes):
                return best.id
        for stored in known:
            if stored.nodes == loaded.nodes and stored.is_gone:  # it has moved
                return stored.id
        first = self.get(self.first_id)
        if first.id in ids and first.nodes is None and self._may_be_first(first, loaded):
            return first.id
        return _digest([self.first_id, len(self.list_ids()), loaded.files, sorted((loaded.nodes or {}).items())])[:8]

    def store(self, loaded: StoredInventory, previous: str = "") -> str:
        """Add or update a loaded inventory, and return its id."""
        id = self.find(loaded, previous)
        stored = self.get(id)
        is_being_written = not loaded.nodes and stored.nodes is not None
        if is_being_written or stored == replace(loaded, id=id):
            return id
        with self._database.write():
            id = self.find(loaded, previous)  # another process may have been faster
            if id != self.first_id == self._match(loaded, previous, self.list_ids()) and loaded.nodes:
                self.earlier.mark_mixed()  # it resembles the first, but lacks some of its nodes
            self.replace(id, loaded)
        return id

    def replace(self, id: str, loaded: StoredInventory) -> None:
        body = json.dumps({"sources": loaded.sources, "files": loaded.files, "nodes": loaded.nodes})
        self._database.rows(
            "INSERT INTO inventory (id, body) VALUES (?, ?) ON CONFLICT (id) DO UPDATE SET body = excluded.body",
            (id, body),
        )

    # ---- jobs of earlier releases; see earlier.py ----

    def load_first(self, settings: SshSettings) -> None:
        """Store the nodes of the inventory that an earlier release last used, so that its copies can serve its jobs."""
        from ...inventory import load

        first = self.get(self.first_id)
        if first.nodes is None and (sources := first.find_sources()):
            with contextlib.suppress(GridtuiError, OSError):  # only its own files serve these jobs then
                loaded = StoredInventory.describe(sources, load(list(sources)).nodes, settings)
                if self._can_be_first(loaded):
                    self.replace(first.id, loaded)
                elif loaded.nodes:
                    self.earlier.mark_mixed()

    def require_retry(self, numbers: Iterable[int]) -> None:
        """Raise UsageError for a job that an earlier release has run with another `-i HOST,HOST,` than its last."""
        document = self._read_earlier_file()
        changes = document.get("firsts", [])[::-1]
        last_unbound = self._database.value("SELECT last_unbound FROM queue")
        for number in numbers:
            hosts = next((hosts for first, hosts in changes if first <= number), "")
            if number <= last_unbound and hosts != document.get("list", ""):
                raise UsageError(
                    f"cannot retry job {number}: an earlier gridtui has run it with another inventory",
                    hint=f"submit it again; `gridtui job show --yaml {number}` prints it as a job file",
                )

    def _can_be_first(self, loaded: StoredInventory) -> bool:
        """An inventory that lacks a node would take the jobs there for lost."""
        if self.get(self.first_id).nodes is not None:
            return True
        evidence = self.earlier.read_evidence()
        return not evidence.is_mixed and set(evidence.required).issubset(loaded.nodes or ())

    def _may_be_first(self, first: StoredInventory, loaded: StoredInventory) -> bool:
        """Without the files of the first inventory, the only evidence is where its jobs have run."""
        if not first.is_gone:
            return False
        rows = self._database.rows(
            "SELECT DISTINCT node FROM attempt JOIN submission USING (number)"
            " WHERE inventory = ? AND engine IN ('ssh', '') AND node <> ''",
            (first.id,),
        )
        return not rows or any(node in (loaded.nodes or {}) for (node,) in rows)

    def _read_earlier_sources(self) -> tuple[str, ...]:
        from ...inventory.host_list import store_host_list

        document = self._read_earlier_file()
        hosts = document.get("list")
        if hosts:
            return (str(store_host_list(hosts)),)
        return tuple(self.earlier.read_evidence().sources or document.get("sources") or document.get("files", ()))

    def _read_earlier_file(self) -> dict[str, Any]:
        if not self._database.value("SELECT last_unbound FROM queue"):
            return {}  # the file is that of a deleted queue
        document = files.read_json(self._database.path.with_name(_EARLIER_FILE))
        return document if isinstance(document, dict) else {}


@lru_cache(32)
def _decode(id: str, body: str) -> StoredInventory:
    try:
        document = json.loads(body)
        nodes = {name: NodeIdentity(*digests) for name, digests in document["nodes"].items()}
        return StoredInventory(id, tuple(document["sources"]), tuple(document["files"]), nodes)
    except (ValueError, KeyError, TypeError, AttributeError):
        raise StateError("the job queue is damaged: invalid description of an inventory") from None
