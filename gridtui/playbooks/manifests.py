"""Finds the user's own playbooks that have nothing to change on a node. Only `--skip-matching` uses it.

After a successful run, the node stores a "manifest" in `/var/lib/gridtui/applied/<playbook>`. Its first line has a
digest of the playbook's files and variables, and the run id. The other lines are sha256sum(1) output for the absolute
paths that the roles list in `<role>_manifest` (in `defaults/main.yml` or `vars/main.yml`).

A playbook "matches" and is skipped while its manifest is still true. If in doubt, a playbook runs.

drift.py does the same for the playbooks that come with gridtui.
"""

from __future__ import annotations

import asyncio
import hashlib
import json
import re
from collections.abc import Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Any

from .._base.scripts import read_stripped_script
from ..errors import SshError
from ..model import Node
from . import analysis, artefacts
from .model import Playbook, PlaybookPlan, PlaybookStatus
from .remote import run_as_root

if TYPE_CHECKING:
    from ..ssh import Pool

MANIFESTS = "/var/lib/gridtui/applied"
_SAFE_NAME = re.compile(r"[A-Za-z0-9][A-Za-z0-9._-]{0,79}", re.ASCII)
"""A playbook with any other name gets no manifest."""
_SCRIPT = Path(__file__).with_suffix(".sh")


class Manifests:
    """The manifests of one run's playbooks, on its nodes."""

    def __init__(self, plan: PlaybookPlan, pool: Pool, secret: str | None) -> None:
        """Compute the digests of the playbooks' files. `secret` is the sudo password."""
        self._plan = plan
        self._pool = pool
        self._sudo_password = secret
        self._playbooks = _select_playbooks(plan)

        self._file_digests: dict[str, str] = {}
        """The digest of each playbook's files, by the name of its manifest."""
        for playbook in self._playbooks:
            paths = [*analysis.find_files([playbook.path]), *plan.extra_files]
            self._file_digests[_manifest_name(playbook)] = analysis.digest_files(paths)
        self._latest_runs = _find_latest_runs() if self._playbooks else {}

    async def update(self, nodes: Sequence[Node], run: str) -> None:
        """Write the manifests for the run with the id `run`, or remove them if that run was an undo.

        A failure is ignored, because it only makes the playbook run again next time.
        """
        if self._playbooks:
            await asyncio.gather(*(self._update_node(node, run) for node in nodes))

    async def find_matching(self, node: Node) -> set[Playbook]:
        """Return the user's playbooks that may be skipped on the node: either all of them, or none.

        If one playbook has to run, it could change what the others manage.
        """
        if not self._playbooks:
            return set()

        run_by_manifest = await self._find_true_manifests(node)
        for playbook in self._playbooks:
            name = _manifest_name(playbook)
            run = run_by_manifest.get(name, "")
            if not artefacts.RUN_ID.fullmatch(run):  # the manifest is missing, out of date or damaged
                return set()
            # Run ids sort by time. A later run has not updated the manifest, and may have changed the node.
            latest_run = self._latest_runs.get((name, node.name), run)
            if latest_run > run:
                return set()
        return set(self._playbooks)

    async def _find_true_manifests(self, node: Node) -> dict[str, str]:
        """Return the names of the manifests that are still true, each with the id of the run that wrote it."""
        arguments = []
        for playbook in self._playbooks:
            arguments += [_manifest_name(playbook), self._compute_digest(playbook, node)]
        output = await self._call(node, "compare_manifests", arguments)

        # The node prints `same NAME RUN_ID` for each manifest that has our digest, and whose files are unchanged.
        run_by_manifest = {}
        for line in output.splitlines():
            if match := re.fullmatch(r"same (?P<name>\S+) (?P<run>\S+)", line):
                run_by_manifest[match["name"]] = match["run"]
        return run_by_manifest

    async def _update_node(self, node: Node, run: str) -> None:
        """Write or remove the manifests of one node, as `update` describes."""
        if self._plan.undo:
            names = [_manifest_name(playbook) for playbook in self._playbooks]
            await self._call(node, "remove_manifests", names)
            return
        for playbook in self._playbooks:
            digest = self._compute_digest(playbook, node)
            files = list_managed_files(playbook.path)
            await self._call(node, "write_manifest", [_manifest_name(playbook), digest, run, *files])

    def _compute_digest(self, playbook: Playbook, node: Node) -> str:
        """Return the digest of a playbook's files, the node's variables, and the run's options."""
        options = list(self._plan.tags)
        if self._plan.become:
            options.append("--become")
        inputs = json.dumps([dict(node.vars), dict(self._plan.extra), options], sort_keys=True, default=str)
        file_digest = self._file_digests[_manifest_name(playbook)]
        return hashlib.sha256(f"{file_digest}\n{inputs}".encode()).hexdigest()

    async def _call(self, node: Node, function: str, arguments: Sequence[str]) -> str:
        """Call a function of manifests.sh as root, and return its output; empty on failure.

        The function gets the directory of the manifests, and then the `arguments`.
        """
        script = read_stripped_script(_SCRIPT) + f'{function} "$@"'
        try:
            connection = await self._pool.connect(node)
            done = await run_as_root(node, connection, self._sudo_password, script, MANIFESTS, *arguments)
        except SshError:
            return ""
        return done.stdout.decode("utf-8", "replace") if done.exit_status == 0 else ""


def _select_playbooks(plan: PlaybookPlan) -> list[Playbook]:
    """Return the playbooks of a plan that use manifests: the user's own, and only with `--skip-matching`.

    A manifest does not record a dry run, skipped tasks or another login, so such runs use none.
    """
    is_unusual_run = plan.check or plan.skip_tags or plan.start_at_task or plan.user
    if is_unusual_run or not plan.skip_matching:
        return []
    own_playbooks = [playbook for playbook in plan.playbooks if not playbook.shipped]
    return [playbook for playbook in own_playbooks if _SAFE_NAME.fullmatch(_manifest_name(playbook))]


def list_managed_files(playbook: Path) -> list[str]:
    """Return the files that the playbook's roles list in `<role>_manifest`, without duplicates."""
    managed: list[str] = []
    for path in analysis.find_files([playbook]):
        if path.parent.name in ("defaults", "vars") and path.stem == "main":
            managed += _read_manifest_variable(path)
    return list(dict.fromkeys(managed))


def _read_manifest_variable(path: Path) -> list[str]:
    """Return the paths in `<role>_manifest` of one variables file. Relative paths and templates are left out."""
    import yaml

    try:
        variables: Any = yaml.safe_load(analysis.read_start(path))
    except yaml.YAMLError:
        return []
    if not isinstance(variables, dict):
        return []

    role = path.parent.parent.name  # the path ends in ROLE/defaults/main.yml or ROLE/vars/main.yml
    entries = variables.get(f"{role}_manifest")
    if not isinstance(entries, list):
        return []
    texts = [entry for entry in entries if isinstance(entry, str)]
    return [text for text in texts if text.startswith("/") and "{{" not in text]


def _find_latest_runs() -> dict[tuple[str, str], str]:
    """Return the id of this controller's latest run that may have changed a node, by (playbook, node)."""
    latest_runs = {}
    for stored in artefacts.runs():  # oldest first, so later runs overwrite earlier ones
        # A dry run changes nothing, and neither does a run that never started Ansible.
        if stored.check or not stored.has_started:
            continue
        statuses = stored.outcomes or {}  # a killed run has none, and may have changed all its nodes
        left_alone = (PlaybookStatus.MATCHING, PlaybookStatus.SKIPPED)
        touched_nodes = [node for node in stored.nodes if statuses.get(node) not in left_alone]
        for playbook in stored.playbooks:
            for node in touched_nodes:
                latest_runs[Path(playbook).stem, node] = stored.run
    return latest_runs


def _manifest_name(playbook: Playbook) -> str:
    return playbook.path.stem
