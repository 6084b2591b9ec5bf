"""Finds the shipped playbooks that have nothing to change on a node, without starting Ansible.

A "shipped" playbook comes with gridtui, and runs one role of the same name. That role leaves a "record" on the node,
which lists what it manages: files, units, packages and so on. drift.sh reads their current state.

After a successful run, the controller stores one digest of that state and of the playbook's inputs. The playbook
"matches" and is skipped while that digest stays the same. If in doubt, a playbook runs.

manifests.py does the same for the user's own playbooks.
"""

from __future__ import annotations

import asyncio
import contextlib
import hashlib
import json
import os
import re
import socket
from collections.abc import Iterable, Mapping, Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Any

from .._base import store
from .._base.scripts import read_stripped_script
from ..errors import SshError, StateError
from ..inventory import ansible_cfg
from ..model import Node
from . import analysis, catalogue
from .model import Playbook, PlaybookPlan
from .remote import run_as_root

if TYPE_CHECKING:
    from ..inventory import Inventory
    from ..ssh import Pool

RECORDS = "/var/lib/gridtui/record"
"""The directory on a node that has the record of each role."""
_STATE_SCRIPT = Path(__file__).with_suffix(".sh")
_STATE_LINE = re.compile(r"^(\w+) (\w+) (.+)", re.M)
"""A line that drift.sh prints: `ROLE KIND VALUE`."""
_VOLATILE = re.compile(r"\b(?:lookup|query|q|now)\s*\(|\|\s*(?:random|shuffle)\b")
"""Templates whose value can change while their text does not, such as `lookup(...)` and `| random`."""
_LOOKUP_TIMEOUT = 10.0
"""Seconds for the names of one playbook to be resolved."""


def digest_inputs(plan: PlaybookPlan, inventory: Inventory) -> str:
    """Return a digest of the shipped playbooks and of all variables, or "" if nothing may be skipped. Blocks.

    The whole inventory counts, because each node's firewall, mesh and bans depend on all other nodes.
    """
    # With `--user` or `-e ansible_...`, Ansible's login may differ from the one that reads the node's state.
    changes_login = plan.user or any(name.startswith("ansible_") for name in plan.extra)
    if plan.is_partial or changes_login:  # a partial run leaves out tasks, as with `--tags`
        return ""

    # A scope is a node's name, groups and variables. The first has the extra variables (`-e`), which belong to no node.
    scopes: list[tuple[str, Sequence[str], Mapping[str, Any]]] = [("", (), plan.extra)]
    scopes += [(node.name, node.groups, node.vars) for node in inventory.nodes.values()]
    hasher = hashlib.sha256()
    for name, groups, variables in scopes:
        if _has_volatile_value(variables):
            return ""
        hasher.update(json.dumps([name, groups, repr(dict(variables))]).encode())

    # The files count too, because encrypted values are not among the variables.
    return hasher.hexdigest() + analysis.digest_files(_list_input_files(plan, inventory))


def _has_volatile_value(variables: Mapping[str, Any]) -> bool:
    """Whether only Ansible can tell the value of a variable. Ansible's own settings, `ansible_*`, do not count."""
    values = [value for name, value in variables.items() if not str(name).startswith("ansible_")]
    return bool(_VOLATILE.search(repr(values)))


def _list_input_files(plan: PlaybookPlan, inventory: Inventory) -> list[Path]:
    """List the files of the shipped playbooks, and all files that can define variables, sorted."""
    places = [*inventory.sources, *plan.extra_files, catalogue.shipped()]
    folders = [source.parent for source in inventory.sources]
    # The working directory is "" if it is gone, or if everyone may write to it. The root directory then stands in.
    working_directory = ansible_cfg.trusted_cwd()
    folders.append(Path(working_directory or "/"))
    for folder in folders:
        places += [folder / "group_vars", folder / "host_vars"]

    paths: set[Path] = set()
    for place in places:
        files = [place] if place.is_file() else analysis.list_files(place)
        paths.update(file.absolute() for file in files)
    return sorted(paths)


class Drift:
    """Compares nodes with the digests that were stored after the last successful runs. One object serves one run."""

    def __init__(self, path: Path, inputs: str, pool: Pool, secret: str | None) -> None:
        """Load the digests from the file `path`.

        `inputs` is the result of `digest_inputs`, and `secret` is the sudo password.
        """
        self._path = path
        self._inputs = inputs
        self._pool = pool
        self._sudo_password = secret
        self._addresses: dict[str, asyncio.Future[list[str]]] = {}
        """The lookup of each host name, which all nodes share."""
        self._digests: dict[str, str] = {}
        """The stored digests, by `PLAYBOOK NODE`."""
        with contextlib.suppress(StateError, TypeError, KeyError, ValueError):
            self._digests = dict(store.read_json(path)["digests"])

    async def find_matching(self, node: Node, playbooks: Sequence[Playbook]) -> set[Playbook]:
        """Return the playbooks that would change nothing on the node. This takes one command on the node."""
        remembered = [playbook for playbook in playbooks if _key(playbook, node) in self._digests]
        current = await self._compute_digests(node, remembered)
        return {playbook for playbook, digest in current.items() if self._digests[_key(playbook, node)] == digest}

    async def forget(self, nodes: Sequence[Node], playbooks: Sequence[Playbook]) -> None:
        """Delete the stored digests. Call it before a run, so that a failed or interrupted run is repeated."""
        has_changed = False
        for node in nodes:
            for playbook in playbooks:
                if self._digests.pop(_key(playbook, node), None):
                    has_changed = True
        if has_changed:
            await self._save()

    async def remember(self, nodes: Sequence[Node], playbooks: Sequence[Playbook]) -> None:
        """Store the current digests. Call it after a successful run."""
        digests_of_nodes = await asyncio.gather(*(self._compute_digests(node, playbooks) for node in nodes))
        for node, digests in zip(nodes, digests_of_nodes, strict=True):
            for playbook, digest in digests.items():
                self._digests[_key(playbook, node)] = digest
        if any(digests_of_nodes):
            await self._save()

    async def _save(self) -> None:
        with contextlib.suppress(StateError):
            await asyncio.to_thread(store.write_json, self._path, {"schema": 1, "digests": self._digests})

    async def _compute_digests(self, node: Node, playbooks: Iterable[Playbook]) -> Mapping[Playbook, str]:
        """Return the current digest of each shipped playbook on a node. Omit those whose state cannot be read."""
        by_role = {playbook.path.stem: playbook for playbook in playbooks if playbook.shipped}
        if not by_role or not self._inputs:  # `_inputs` is empty if no playbook may be skipped in this run
            return {}

        try:
            connection = await self._pool.connect(node)
            script = read_stripped_script(_STATE_SCRIPT)
            done = await run_as_root(node, connection, self._sudo_password, script, RECORDS, *by_role)
            if done.exit_status or done.truncated:
                return {}
            async with asyncio.timeout(_LOOKUP_TIMEOUT):
                states = await self._collect_states(os.fsdecode(done.stdout), by_role)
        except SshError, TimeoutError:
            return {}
        return {playbook: hashlib.sha256(json.dumps(state).encode()).hexdigest() for playbook, state in states.items()}

    async def _collect_states(self, output: str, by_role: Mapping[str, Playbook]) -> dict[Playbook, list[object]]:
        """Return all that goes into each playbook's digest: the inputs, and an entry for each line of drift.sh.

        Those lines are `ROLE state DIGEST` for the state on the node, and `ROLE source PATH` or `ROLE host NAME` for
        each file or host name that the role needs from the controller.
        """
        states: dict[Playbook, list[object]] = {}
        for role, kind, value in _STATE_LINE.findall(output):
            if role not in by_role:
                continue
            state = states.setdefault(by_role[role], [self._inputs])
            local_state = await self._read_local_state(kind, value)
            state.append([value, local_state])
        return states

    async def _read_local_state(self, kind: str, value: str) -> object:
        """Return the state of something on the controller that a role depends on, or None if there is none.

        For the kind `source`, `value` is a path, and its state is the size and the time of the last change. For
        `host`, it is a host name, and its state is the addresses.

        The node has chosen `value`, so no file is opened and nothing is sent back.
        """
        if kind == "source":
            try:
                info = os.stat(value)
            except OSError, ValueError:
                return None
            return info.st_size, info.st_ctime_ns
        if kind == "host":
            if value not in self._addresses:
                self._addresses[value] = asyncio.get_running_loop().run_in_executor(None, _resolve, value)
            return await asyncio.shield(self._addresses[value])  # other nodes may wait for the same lookup
        return None


def _resolve(name: str) -> list[str]:
    """Return the sorted addresses of a host name; empty if it cannot be resolved. Blocks."""
    try:
        answers = socket.getaddrinfo(name, None)
    except OSError, ValueError:
        return []
    addresses = {str(socket_address[0]) for *_, socket_address in answers}
    return sorted(addresses)


def _key(playbook: Playbook, node: Node) -> str:
    """Return the key under which the digest of a playbook on a node is stored."""
    return f"{playbook.name} {node.name}"
