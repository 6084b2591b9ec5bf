"""Finds the playbooks that have nothing to change on a node, without starting Ansible. If in doubt, a playbook runs.

Shipped playbooks (`Drift`): after a successful run, the controller stores one digest of the playbook's inputs and the node's state. The
playbook is skipped while that digest stays the same.

User playbooks (`Manifests`, only with `--skip-matching`): the node stores `/var/lib/gridtui/applied/<playbook>`. Its first line has a
digest of the playbook's files and variables, and the run id. The other lines are sha256sum(1) output for the absolute paths that the roles
list in `<role>_manifest` (in `defaults/main.yml` or `vars/main.yml`).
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
from .._base.cancellation import time_limit
from ..errors import SshError, StateError
from ..inventory import ansible_cfg
from ..model import Node
from . import analysis, artefacts, catalogue
from .model import Playbook, PlaybookPlan, PlaybookStatus
from .remote import run_as_root

if TYPE_CHECKING:
    from ..inventory import Inventory
    from ..ssh import Pool

RECORDS = "/var/lib/gridtui/record"
_STATE_SCRIPT = Path(__file__).with_suffix(".sh").read_text()
_VOLATILE = re.compile(r"\b(?:lookup|query|q|now)\s*\(|\|\s*(?:random|shuffle)\b")
"""Templates whose value can change while their text does not."""
_LOOKUP_TIMEOUT = 10.0
"""Seconds for the names of one playbook to be resolved."""


def digest_inputs(plan: PlaybookPlan, inventory: Inventory) -> str:
    """A digest of the shipped playbooks and of all variables; empty if only Ansible can tell their values. Blocks.

    The whole inventory counts, because each node's firewall, mesh and bans depend on all other nodes.
    """
    if plan.is_partial or plan.user or any(name.startswith("ansible_") for name in plan.extra):
        return ""  # a partial run, or a different login from the one that reads the state
    hasher = hashlib.sha256()
    for name, groups, variables in [
        ("", (), plan.extra),
        *((node.name, node.groups, node.vars) for node in inventory.nodes.values()),
    ]:
        if _VOLATILE.search(repr([value for key, value in variables.items() if not str(key).startswith("ansible_")])):
            return ""
        hasher.update(json.dumps([name, groups, repr(dict(variables))]).encode())
    # The files too: encrypted values are not among the variables.
    places = [*inventory.sources, *plan.extra_files, catalogue.shipped()]
    for folder in (*(source.parent for source in inventory.sources), Path(ansible_cfg.trusted_cwd() or "/")):
        places += [folder / "group_vars", folder / "host_vars"]
    paths = {
        path.absolute() for place in places for path in ([place] if place.is_file() else analysis.list_files(place))
    }
    return hasher.hexdigest() + analysis.digest_files(sorted(paths))


class Drift:
    """The stored digests of one inventory, during one run."""

    def __init__(self, path: Path, inputs: str, pool: Pool, secret: str | None) -> None:
        self._path = path
        self._inputs = inputs
        self._pool = pool
        self._secret = secret
        self._addresses: dict[str, asyncio.Future[list[str]]] = {}
        self._digests: dict[str, str] = {}
        """By `PLAYBOOK NODE`."""
        with contextlib.suppress(StateError, TypeError, KeyError, ValueError):
            self._digests = dict(store.read_json(path)["digests"])

    async def find_matching(self, node: Node, playbooks: Sequence[Playbook]) -> set[Playbook]:
        """The playbooks that would change nothing on the node. One command."""
        digests = await self._read(node, [playbook for playbook in playbooks if _key(playbook, node) in self._digests])
        return {playbook for playbook, digest in digests.items() if self._digests[_key(playbook, node)] == digest}

    async def forget(self, nodes: Sequence[Node], playbooks: Sequence[Playbook]) -> None:
        """Call before a run, so that a failed or interrupted run is repeated."""
        if [key for node in nodes for playbook in playbooks if self._digests.pop(key := _key(playbook, node), None)]:
            await self._save()

    async def remember(self, nodes: Sequence[Node], playbooks: Sequence[Playbook]) -> None:
        """Call after a successful run."""
        states = await asyncio.gather(*(self._read(node, playbooks) for node in nodes))
        for node, digests in zip(nodes, states, strict=True):
            self._digests |= {_key(playbook, node): digest for playbook, digest in digests.items()}
        if any(states):
            await self._save()

    async def _save(self) -> None:
        with contextlib.suppress(StateError):
            await asyncio.to_thread(store.write_json, self._path, {"schema": 1, "digests": self._digests})

    async def _read(self, node: Node, playbooks: Iterable[Playbook]) -> Mapping[Playbook, str]:
        roles = {playbook.path.stem: playbook for playbook in playbooks if playbook.shipped}
        if not roles or not self._inputs:
            return {}
        try:
            done = await run_as_root(node, await self._pool.connect(node), self._secret, _STATE_SCRIPT, RECORDS, *roles)
            if done.exit_status or done.truncated:
                return {}
            lines: dict[Playbook, list[object]] = {}
            async with time_limit(_LOOKUP_TIMEOUT):
                for role, kind, value in re.findall(r"^(\w+) (\w+) (.+)", os.fsdecode(done.stdout), re.M):
                    if role in roles:
                        lines.setdefault(roles[role], [self._inputs]).append(
                            [value, await self._read_local_state(kind, value)]
                        )
        except (SshError, TimeoutError):
            return {}
        return {playbook: hashlib.sha256(json.dumps(state).encode()).hexdigest() for playbook, state in lines.items()}

    async def _read_local_state(self, kind: str, value: str) -> object:
        """Return the state of a file or host name on the controller. The node chose it, so no file is opened and nothing is sent back."""
        if kind == "source":
            with contextlib.suppress(OSError, ValueError):
                info = os.stat(value)
                return info.st_size, info.st_ctime_ns
        elif kind == "host":
            if value not in self._addresses:
                self._addresses[value] = asyncio.get_running_loop().run_in_executor(None, _resolve, value)
            return await asyncio.shield(self._addresses[value])
        return None


def _resolve(name: str) -> list[str]:
    try:
        return sorted({str(answer[4][0]) for answer in socket.getaddrinfo(name, None)})
    except (OSError, ValueError):
        return []


def _key(playbook: Playbook, node: Node) -> str:
    return f"{playbook.name} {node.name}"


MANIFESTS = "/var/lib/gridtui/applied"
_NAME = re.compile(r"[A-Za-z0-9][A-Za-z0-9._-]{0,79}", re.ASCII)

_MATCH_SCRIPT = r"""
cd "$1" || exit 0
shift
while [ $# -gt 1 ]; do
    if [ -f "$1" ] && read -r digest run <"$1" && [ "$digest" = "$2" ] &&
        { [ "$(wc -l <"$1")" -eq 1 ] || tail -n +2 "$1" | sha256sum -c >/dev/null 2>&1; }; then
        echo "same $1 $run"
    fi
    shift 2
done
"""
_WRITE_SCRIPT = r"""
umask 022
mkdir -p "$1" && cd "$1" || exit 1
name=$2; digest=$3; run=$4; shift 4
{ echo "$digest $run"; for file; do [ ! -f "$file" ] || sha256sum -- "$file"; done; } >".$name.new" && mv -f ".$name.new" "$name"
"""
_REMOVE_SCRIPT = 'cd "$1" && shift && rm -f -- "$@"'


class Manifests:
    """The manifests of one run's playbooks, on its nodes."""

    def __init__(self, plan: PlaybookPlan, pool: Pool, secret: str | None) -> None:
        self._plan = plan
        self._pool = pool
        self._secret = secret
        is_usual = not (plan.check or plan.skip_tags or plan.start_at_task or plan.user)
        wanted = plan.playbooks if plan.skip_matching and is_usual else ()
        self._playbooks = [playbook for playbook in wanted if not playbook.shipped and _NAME.fullmatch(_name(playbook))]
        self._file_digests = {
            _name(playbook): analysis.digest_files([*analysis.find_files([playbook.path]), *plan.extra_files])
            for playbook in self._playbooks
        }
        self._latest_runs = _find_latest_runs() if self._playbooks else {}

    async def update(self, nodes: Sequence[Node], run: str) -> None:
        """Write the manifests, or remove them after an undo. A failure only makes the playbook run again next time."""
        if self._playbooks:
            await asyncio.gather(*(self._update_node(node, run) for node in nodes))

    async def find_matching(self, node: Node) -> set[Playbook]:
        """The user's playbooks, if all of them match on the node."""
        pairs = [word for playbook in self._playbooks for word in (_name(playbook), self._digest_for(playbook, node))]
        output = await self._call(node, _MATCH_SCRIPT, pairs) if pairs else ""
        seen = dict(line.split(" ")[1:3] for line in output.splitlines() if re.fullmatch(r"same \S+ \S+", line))
        for playbook in self._playbooks:
            run = seen.get(_name(playbook), "")
            if not artefacts.RUN_ID.fullmatch(run) or self._latest_runs.get((_name(playbook), node.name), run) > run:
                return set()
        return set(self._playbooks)

    async def _update_node(self, node: Node, run: str) -> None:
        if self._plan.undo:
            await self._call(node, _REMOVE_SCRIPT, [_name(playbook) for playbook in self._playbooks])
            return
        for playbook in self._playbooks:
            await self._call(
                node,
                _WRITE_SCRIPT,
                [_name(playbook), self._digest_for(playbook, node), run, *list_managed_files(playbook.path)],
            )

    def _digest_for(self, playbook: Playbook, node: Node) -> str:
        options = [*self._plan.tags, *["--become"] * self._plan.become]
        inputs = json.dumps([dict(node.vars), dict(self._plan.extra), options], sort_keys=True, default=str)
        return hashlib.sha256(f"{self._file_digests[_name(playbook)]}\n{inputs}".encode()).hexdigest()

    async def _call(self, node: Node, script: str, arguments: Sequence[str]) -> str:
        """Run a script as root and return its output; empty on failure."""
        try:
            done = await run_as_root(node, await self._pool.connect(node), self._secret, script, MANIFESTS, *arguments)
        except SshError:
            return ""
        return done.stdout.decode("utf-8", "replace") if done.exit_status == 0 else ""


def list_managed_files(playbook: Path) -> list[str]:
    """Return the files that the playbook's roles list in `<role>_manifest`."""
    import yaml

    managed: list[str] = []
    for path in analysis.find_files([playbook]):
        if path.parent.name not in ("defaults", "vars") or path.stem != "main":
            continue
        try:
            document: Any = yaml.safe_load(analysis.read_start(path))
        except yaml.YAMLError:
            continue
        named = document.get(f"{path.parent.parent.name}_manifest") if isinstance(document, dict) else None
        if isinstance(named, list):
            managed += [path for path in named if isinstance(path, str) and path.startswith("/") and "{{" not in path]
    return list(dict.fromkeys(managed))


def _find_latest_runs() -> dict[tuple[str, str], str]:
    """Return this controller's latest run by (playbook, node). An older manifest is stale."""
    return {
        (Path(name).stem, node): stored.run
        for stored in artefacts.runs()
        if stored.has_started and not stored.check
        for name in stored.playbooks
        for node in stored.nodes
        if stored.outcomes is None or stored.outcomes.get(node) not in (PlaybookStatus.MATCHING, PlaybookStatus.SKIPPED)
    }


def _name(playbook: Playbook) -> str:
    return playbook.path.stem
