"""What this machine remembers of a project, in `<state>/jobs/projects/<hash of its path>/`. Methods block, and raise StateError.

state.json       `generation` (of `--fresh`), `nodes` (when each last got a job), `named` (ignored files that the user was told of),
                 `snapshot` and `scanned` (the last scan), `delivered` (when files last arrived), `discarded` (products that may expire)
delivered.json   `files`: the ctime and origin of each file that a job has delivered. `links`: those that only nodes have
digests-1        a cache of the last scan
git/             see git.py
"""

from __future__ import annotations

import contextlib
import hashlib
import json
import marshal
import os
import shutil
import time
from collections.abc import Iterator
from enum import StrEnum
from pathlib import Path
from typing import Any

from ..._base.store import files

EXPIRY = 14 * 86400
"""Seconds after which a node removes an unused workspace (runner/workspace.sh)."""
_DISCARD_AFTER = 7 * 86400


class Origin(StrEnum):
    """Who has written a delivered file."""

    PRODUCT = "product"
    """Jobs alone."""
    EDITED = "edited"
    """A job created it, and the user has changed it."""
    SOURCE = "source"
    """The user created it, and a job has changed it."""


def hash_path(path: str) -> str:
    return hashlib.sha256(os.fsencode(path)).hexdigest()[:8]


class ProjectRecord:
    def __init__(self, root: str) -> None:
        self.directory = _get_directory() / hashlib.sha256(os.fsencode(root)).hexdigest()[:24]

    def read(self, name: str = "state") -> dict[str, Any]:
        return dict(files.read_json(self.directory / f"{name}.json") or {})

    def read_digests(self) -> dict[str, Any]:
        with contextlib.suppress(OSError, EOFError, ValueError, TypeError):
            return dict(marshal.loads((self.directory / "digests-1").read_bytes()))  # noqa: S302 - our own cache
        return {}

    def write_digests(self, digests: dict[str, Any]) -> None:
        """JSON would take five times as long."""
        files.write(self.directory / "digests-1", marshal.dumps(digests))

    @contextlib.contextmanager
    def lock(self, name: str, timeout: float = 60) -> Iterator[None]:
        with files.translate_errors(self.directory, "be made"):
            self.directory.mkdir(mode=0o700, parents=True, exist_ok=True)
        with files.lock(name, self.directory, timeout):
            yield

    @contextlib.contextmanager
    def edit(self, name: str = "state") -> Iterator[dict[str, Any]]:
        with self.lock(name):
            document = self.read(name)
            yield document
            # ASCII escapes preserve names that are not UTF-8.
            files.write(self.directory / f"{name}.json", json.dumps({"schema": 1, **document}, separators=(",", ":")))

    def list_nodes(self) -> list[str]:
        """Return the nodes that probably have a workspace, the one with the newest first."""
        nodes = self.read().get("nodes", {})
        return sorted((node for node in nodes if nodes[node] > time.time() - EXPIRY), key=lambda node: -nodes[node])

    def expire_later(self, paths: list[Path]) -> None:
        """Note products that were set aside because a job had deleted them, and remove the old ones."""
        now = time.time()
        with self.edit() as state:
            rows: list[Any] = [
                *state.get("discarded", ()),
                *([now, str(path), path.lstat().st_ctime_ns] for path in paths),
            ]
            state["discarded"] = [row for row in rows if row[0] > now - _DISCARD_AFTER]
        for since, path, ctime in rows:
            with contextlib.suppress(OSError):
                if since <= now - _DISCARD_AFTER and os.lstat(path).st_ctime_ns == ctime:
                    os.unlink(path)
                    os.removedirs(os.path.dirname(path))  # ends at .gridtui, which has a .gitignore


def list_recent_snapshots() -> Iterator[str]:
    """Yield the last snapshot of each project in use, so that the next one need not read unchanged files."""
    for path in _get_directory().glob("*/state.json"):
        state = files.read_json(path) or {}
        if state.get("scanned", 0) / 1e9 > time.time() - EXPIRY:
            yield state["snapshot"]
        else:
            shutil.rmtree(path.with_name("git"), ignore_errors=True)


def list_used_nodes() -> set[str]:
    states = (files.read_json(path) or {} for path in _get_directory().glob("*/state.json"))
    return {node for state in states for node in state.get("nodes", ())}


def _get_directory() -> Path:
    return files.ensure_state_dir() / "jobs" / "projects"
