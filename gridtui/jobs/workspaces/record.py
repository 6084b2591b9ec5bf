"""What this machine remembers of a project, in `<state>/jobs/projects/<hash of its path>/`.

A workspace is the project's lasting directory on a node. A job delivers the files that it has written, by sending them
back to the project. A product is such a file that only jobs have written. The directory has:

    state.json       generation   increases with each `--fresh`, which discards the workspaces
                     nodes        when each node last got a job
                     named        the unsent files that the user was told of
                     snapshot     the id of the last scan, and `scanned` its time
                     delivered    when files last arrived
                     discarded    the products that may expire
                     detached     the submissions of `run` whose end nobody has reported
    delivered.json   files        the ctime and the origin of each file that a job has delivered
                     writers      the id of the job that has delivered each of the latest files
                     links        the links that only nodes have
    digests-1        a cache of the last scan
    git/             see git.py

The functions block, and raise StateError.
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
from ...errors import GridtuiError

EXPIRY = 14 * 86400
"""Seconds after which a node removes an unused workspace (runner/workspace.sh)."""
FOLDER_CTIME = 0
"""Stands for the ctime of a delivered folder, which changes with its files."""
_DISCARD_AFTER = 7 * 86400


class Origin(StrEnum):
    """Who has written a delivered file."""

    PRODUCT = "product"
    """Jobs alone."""
    EDITED = "edited"
    """A job has created it, and the user has changed it, or has had the same content before."""
    SOURCE = "source"
    """The user created it, and a job has changed it."""


def hash_path(path: str) -> str:
    """Return eight hexadecimal digits that stand for a path in the name of a directory."""
    return hashlib.sha256(os.fsencode(path)).hexdigest()[:8]


def name_project(queue: str, root: str) -> str:
    """Return `QUEUE.PROJECT`, the name under which nodes keep the workspaces of the project `root` for a queue."""
    return f"{queue}.{hash_path(root)}"


class ProjectRecord:
    """The stored state of the project in the directory `root`."""

    def __init__(self, root: str) -> None:
        self.directory = _get_directory() / hashlib.sha256(os.fsencode(root)).hexdigest()[:24]

    def read(self, name: str = "state") -> dict[str, Any]:
        """Return the document `state` or `delivered`. It is empty if it was never written."""
        return dict(files.read_json(self.directory / f"{name}.json") or {})

    def read_digests(self) -> dict[str, Any]:
        """Return the cache of the last scan, or an empty one. It has each path's status, digest and time (scan.py)."""
        with contextlib.suppress(OSError, EOFError, ValueError, TypeError):
            return dict(marshal.loads((self.directory / "digests-1").read_bytes()))  # noqa: S302 - our own cache
        return {}

    def write_digests(self, digests: dict[str, Any]) -> None:
        """Store the cache of a scan. It uses marshal, because JSON would take five times as long."""
        files.write(self.directory / "digests-1", marshal.dumps(digests))

    @contextlib.contextmanager
    def lock(self, name: str, timeout: float = 60) -> Iterator[None]:
        """Hold the project's lock of this name. Creates the record's directory if needed."""
        with files.translate_errors(self.directory, "be made"):
            self.directory.mkdir(mode=0o700, parents=True, exist_ok=True)
        with files.lock(name, self.directory, timeout):
            yield

    @contextlib.contextmanager
    def edit(self, name: str = "state") -> Iterator[dict[str, Any]]:
        """Yield a document under its lock, and write it back afterwards."""
        with self.lock(name):
            document = self.read(name)
            yield document
            # `ensure_ascii` writes escapes, which preserve file names that are not UTF-8.
            text = json.dumps({"schema": 1, **document}, ensure_ascii=True, separators=(",", ":"))
            files.write(self.directory / f"{name}.json", text)

    def list_nodes(self) -> list[str]:
        """Return the nodes that probably have a workspace, the most recently used first."""
        last_used = self.read().get("nodes", {})
        recent = [node for node in last_used if last_used[node] > time.time() - EXPIRY]
        return sorted(recent, key=lambda node: -last_used[node])

    def note_node(self, node: str) -> list[str]:
        """Note that a node has got the project, and return `list_nodes`. This only guides placement, so never fails."""
        with contextlib.suppress(GridtuiError):
            with self.edit() as state:
                state.setdefault("nodes", {})[node] = time.time()
            return self.list_nodes()
        return [node]

    def expire_later(self, paths: list[Path]) -> None:
        """Note these files for deletion in a week, and delete those whose week is over.

        They are products that a job has deleted on its node, and that were set aside here, in the folder `.gridtui`.
        """
        now = time.time()
        expired_before = now - _DISCARD_AFTER
        with self.edit() as state:
            rows: list[Any] = list(state.get("discarded", ()))
            rows += [[now, str(path), path.lstat().st_ctime_ns] for path in paths]
            state["discarded"] = [[since, path, ctime] for since, path, ctime in rows if since > expired_before]

        for since, path, ctime in rows:
            with contextlib.suppress(OSError):
                # A file that was changed meanwhile stays.
                if since <= expired_before and os.lstat(path).st_ctime_ns == ctime:
                    os.unlink(path)
                    os.removedirs(os.path.dirname(path))  # ends at .gridtui, which has a .gitignore


def list_recent_snapshots() -> Iterator[str]:
    """Yield the last snapshot of each project in use, so that the next one need not read unchanged files.

    This also removes the directory `git/` of each project that is no longer in use.
    """
    for path in _get_directory().glob("*/state.json"):
        state = files.read_json(path) or {}
        scanned_at = state.get("scanned", 0) / 1e9  # it is stored in nanoseconds
        if scanned_at > time.time() - EXPIRY:
            yield state["snapshot"]
        else:
            shutil.rmtree(path.with_name("git"), ignore_errors=True)


def list_used_nodes() -> set[str]:
    """Return the nodes that have ever got a job of any project."""
    return _collect_from_projects("nodes")


def list_all_detached() -> set[int]:
    """Return the submissions of all projects whose end nobody has reported."""
    return _collect_from_projects("detached")


def _collect_from_projects(field: str) -> set[Any]:
    """Return all that the states of all projects list under this field."""
    values: set[Any] = set()
    for path in _get_directory().glob("*/state.json"):
        state = files.read_json(path) or {}
        values.update(state.get(field, ()))
    return values


def _get_directory() -> Path:
    return files.ensure_state_dir() / "jobs" / "projects"
