"""Remember the files that were given to `--secret-file`, so that no later job gets one as a part of a folder.

`<state>/jobs/secret-files.json` has `files`, the inode of each path, and `announced`, the paths that the user was told of.
All projects share it, because a file can be in several. The functions block.
"""

from __future__ import annotations

import contextlib
import json
import os
from collections.abc import Iterable, Iterator
from pathlib import Path
from typing import Any

from ..._base.store import files
from ...errors import InputError, StateError
from ...model import clean
from ...settings import state_folder
from ..model import Spec
from .ignore import is_sent

_LOCK_TIMEOUT = 60.0


class SecretFiles:
    """The remembered files. Raises InputError if they are unknown, because nothing may be sent then."""

    def __init__(self) -> None:
        try:
            document = files.read_json(_get_path()) or {}
        except StateError as error:
            raise InputError(f"cannot tell which files have secrets: {error.message}", hint=error.hint) from None
        self._inodes: dict[str, int] = document.get("files", {})
        self._announced = set(document.get("announced", ()))
        self._names = {os.path.basename(path) for path in self._inodes}

    def __iter__(self) -> Iterator[str]:
        return iter(sorted(self._inodes))

    def has_path(self, path: str) -> bool:
        """Whether a path is one of them, or a link to one."""
        if not self._inodes:
            return False
        return self._is_known(resolve_folders(path)) or self._is_known(os.path.realpath(path))

    def has_entry(self, entry: os.DirEntry[str]) -> bool:
        """Like `has_path`, but fast enough for every file of a scan."""
        return (entry.name in self._names or entry.is_symlink()) and self.has_path(entry.path)

    def is_announced(self, path: str) -> bool:
        return path in self._announced

    def _is_known(self, path: str) -> bool:
        """Also recognises a file whose folder was renamed, by its name and inode."""
        name = os.path.basename(path)
        if name not in self._names or not os.path.isfile(path):
            return False
        inode = os.lstat(path).st_ino
        if self._inodes.get(path) == inode:
            return True
        is_moved = any(os.path.basename(old) == name for old, known in self._inodes.items() if known == inode)
        if not is_moved and path not in self._inodes:
            return False
        self._inodes[path] = inode
        with contextlib.suppress(StateError):  # the next scan recognises it again
            remember([path])
        return True


def list_withheld(spec: Spec) -> list[str]:
    """Return the remembered files that a job lacks, although they are in its folders. Raises InputError."""
    inputs = [item.path for item in spec.inputs]
    folders = [
        os.path.realpath(path) for path in (spec._root or spec.project, *inputs, *spec.data) if path and is_sent(path)
    ]
    named = {os.path.realpath(path) for path in (*spec.secret_files, *inputs, *spec.data)}

    def is_withheld(path: str) -> bool:
        is_inside = any(Path(path).is_relative_to(folder) for folder in folders)
        return is_inside and os.path.isfile(path) and os.path.realpath(path) not in named

    return list(filter(is_withheld, SecretFiles())) if folders else []


def describe_withheld(spec: Spec) -> str:
    """Return the warning about these files for Python and the dashboard; '' if there are none. Raises InputError."""
    paths = list_withheld(spec)
    if not paths:
        return ""
    listed = clean(", ".join(paths), 500)
    return f"files of an earlier --secret-file stay here: {listed}; to send one on purpose, name it as an input"


def remember(paths: Iterable[str]) -> None:
    """Note each path and, for a link, its target. A pipe such as /dev/fd/63 is not noted. Raises StateError."""
    inodes = {}
    for path in filter(os.path.isfile, paths):
        for form in (resolve_folders(path), os.path.realpath(path)):
            with contextlib.suppress(OSError):
                inodes[form] = os.lstat(form).st_ino
    if inodes:
        with _edit() as document:
            document.setdefault("files", {}).update(inodes)


def mark_announced(paths: Iterable[str]) -> None:
    """Raises StateError."""
    with _edit() as document:
        document["announced"] = sorted({*document.get("announced", ()), *paths})


def resolve_folders(path: str) -> str:
    """Like `os.path.realpath`, but the last name stays even if it is a link."""
    folder, name = os.path.split(path)
    return os.path.join(os.path.realpath(folder), name)


@contextlib.contextmanager
def _edit() -> Iterator[dict[str, Any]]:
    files.ensure_state_dir()
    path = _get_path()
    with files.translate_errors(path.parent, "be made"):
        path.parent.mkdir(mode=0o700, exist_ok=True)
    with files.lock("secret-files", path.parent, _LOCK_TIMEOUT):
        document = files.read_json(path) or {"schema": 1}
        yield document
        files.write(path, json.dumps(document))  # ASCII escapes preserve names that are not UTF-8


def _get_path() -> Path:
    return state_folder() / "jobs" / "secret-files.json"
