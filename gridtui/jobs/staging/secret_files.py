"""Remember the files that were given to `--secret-file`, so that no later job gets one as a part of a folder.

A file is recognised by its path. After a move, a copy or a hard link, it still has the name or the inode. Neither is
proof, because names such as `config` are common and inodes are reused. So the file must also set one of the same
variables.

`<state>/jobs/secret-files.json` has the inode of each path in `files`, the names of its variables in `variables`, and
the paths that the user was told of in `announced`. It has nothing that depends on a value. All projects share it. The
functions block.
"""

from __future__ import annotations

import contextlib
import json
import os
import re
import shlex
from collections.abc import Iterable, Iterator, Mapping
from pathlib import Path
from typing import Any

from ..._base.store import files
from ...errors import InputError, StateError, UsageError
from ...model import clean
from ...settings import state_folder
from ..model import Spec, get_checkout
from ..spec import script
from .ignore import is_sent

_LOCK_TIMEOUT = 60.0
_MAX_BYTES = 1_000_000
"""A larger file is no file of secrets."""
_VARIABLE = re.compile(r"^[ \t#]*(?:export[ \t]+)?(\w+)[ \t]*=", re.MULTILINE)
"""Finds names also in comments, and in a file with a syntax error."""


class SecretFiles:
    """The remembered files of secrets. Iterating over it yields their paths.

    Creating it raises InputError if the list cannot be read, because nothing may be sent then.
    """

    def __init__(self) -> None:
        try:
            document = _read()
        except StateError as error:
            raise InputError(f"cannot tell which files have secrets: {error.message}", hint=error.hint) from None
        self._inodes: dict[str, int] = document.get("files", {})
        self._variables: dict[str, list[str]] = document.get("variables", {})
        self._announced = set(document.get("announced", ()))
        self.names = {os.path.basename(path) for path in self._inodes}
        self._paths_by_inode = {inode: path for path, inode in self._inodes.items()}
        for path in self._inodes:
            with contextlib.suppress(OSError):  # an editor may have given it a new inode
                self._paths_by_inode[os.lstat(path).st_ino] = path

    def __iter__(self) -> Iterator[str]:
        return iter(sorted(self._inodes))

    def has_path(self, path: str) -> bool:
        """Whether a path is one of them, or a link to one."""
        if not self._inodes:
            return False
        # First test the path itself, and then what it leads to if it is a link.
        return self._is_known(resolve_folders(path)) or self._is_known(os.path.realpath(path))

    def has_entry(self, entry: os.DirEntry[str]) -> bool:
        """Like `has_path`, but fast enough for every file of a scan."""
        is_suspect = entry.name in self.names or entry.inode() in self._paths_by_inode or entry.is_symlink()
        return is_suspect and self.has_path(entry.path)

    def list_variables(self) -> set[str]:
        """Return the names of the variables that these files set."""
        return set().union(*self._variables.values())

    def is_announced(self, path: str) -> bool:
        """Whether the user was told that this file stays here."""
        return path in self._announced

    def _is_known(self, path: str) -> bool:
        """Whether a path is one of the files of secrets, or a copy of one.

        A file that is recognised at a new place is remembered, so that the user is told of it.
        """
        if not os.path.isfile(path):
            return False
        inode = os.lstat(path).st_ino
        if self._inodes.get(path) == inode:
            return True

        # Find the remembered files that this one may come from: those with its name or its inode.
        name = os.path.basename(path)
        paths_with_name = [known for known in self._inodes if os.path.basename(known) == name]
        path_with_inode = self._paths_by_inode.get(inode)
        originals = [*paths_with_name, path_with_inode] if path_with_inode else paths_with_name
        variables: set[str] = set()
        for original in originals:
            variables.update(self._variables.get(original, ()))

        # The same path is proof enough, and so are the name and the inode together. Otherwise the content decides.
        has_same_path = path in self._inodes
        has_same_name_and_inode = path_with_inode in paths_with_name
        is_secret = has_same_path or has_same_name_and_inode or (variables and _sets_any(path, variables))
        if not is_secret:
            return False

        self._inodes[path] = inode
        self._paths_by_inode[inode] = path
        self._variables[path] = sorted(variables)
        with contextlib.suppress(StateError):  # the next scan recognises it again
            remember({path: variables})
        return True


def _sets_any(path: str, variables: set[str]) -> bool:
    """Whether a file has a line `NAME=...` for one of these variables."""
    try:
        text = script.decode_text(script.read_option_file(Path(path), _MAX_BYTES, what="the file"))
    except UsageError:  # it could not be given to --secret-file either
        return False
    return not variables.isdisjoint(_VARIABLE.findall(text))


def list_withheld(spec: Spec) -> list[str]:
    """Return the remembered files that a job lacks, although they are in its folders. Raises InputError."""
    inputs = [item.path for item in spec.inputs]
    # The directory that is copied to the node may be a parent of the project.
    project = get_checkout(spec).root or spec.project
    # `spec.data` has the job's data sets. `is_sent` is false for the home directory and its parents.
    folders = [os.path.realpath(path) for path in (project, *inputs, *spec.data) if path and is_sent(path)]
    # A file that the user has named for this job is not withheld.
    named = {os.path.realpath(path) for path in (*spec.secret_files, *inputs, *spec.data)}
    if not folders:
        return []

    withheld = []
    for path in SecretFiles():
        is_inside = any(Path(path).is_relative_to(folder) for folder in folders)
        if is_inside and os.path.isfile(path) and os.path.realpath(path) not in named:
            withheld.append(path)
    return withheld


def describe_withheld(spec: Spec) -> str:
    """Return the warning that the Python API and the dashboard show for `list_withheld`, or "". Raises InputError."""
    paths = list_withheld(spec)
    if not paths:
        return ""
    listed = clean(", ".join(paths), 500)
    return f"files of an earlier --secret-file stay here: {listed}; to send one on purpose, name it as an input"


def remember(variables_by_path: Mapping[str, set[str]]) -> None:
    """Note files of secrets, each with the names of its variables. Raises StateError.

    For a link, its target is noted too. A pipe such as /dev/fd/63 is not noted.
    """
    new_files = []
    for path in filter(os.path.isfile, variables_by_path):
        for resolved in (resolve_folders(path), os.path.realpath(path)):
            with contextlib.suppress(OSError):
                new_files.append((resolved, os.lstat(resolved).st_ino, variables_by_path[path]))
    if not new_files:
        return

    with _edit() as document:
        stored = document.setdefault("variables", {})
        for path, inode, variables in new_files:
            document["files"][path] = inode
            stored[path] = sorted(variables.union(stored.get(path, ())))


def is_stored() -> bool:
    """Whether any file of secrets was ever remembered."""
    return os.path.lexists(_get_path())


def mark_announced(paths: Iterable[str]) -> None:
    """Note that the user was told that these files stay here. Raises StateError."""
    with _edit() as document:
        document["announced"] = sorted({*document.get("announced", ()), *paths})


def resolve_folders(path: str) -> str:
    """Like `os.path.realpath`, but the last name stays even if it is a link."""
    folder, name = os.path.split(path)
    return os.path.join(os.path.realpath(folder), name)


@contextlib.contextmanager
def _edit() -> Iterator[dict[str, Any]]:
    """Yield the stored document under a lock, and write it back afterwards."""
    files.ensure_state_dir()
    path = _get_path()
    with files.translate_errors(path.parent, verb="be made"):
        path.parent.mkdir(mode=0o700, exist_ok=True)
    with files.lock("secret-files", path.parent, _LOCK_TIMEOUT):
        document = _read()
        yield document
        files.write(path, json.dumps(document))  # ASCII escapes preserve names that are not UTF-8


def _read() -> dict[str, Any]:
    """Return the stored document, or an empty one. Raises StateError.

    A damaged file stays in place, unlike in `files.read_json`: without it, the next job would get the secrets.
    """
    path = _get_path()
    with files.translate_errors(path, verb="be read"):
        try:
            content = path.read_bytes()
        except FileNotFoundError:
            return {"schema": 1, "files": {}}
    try:
        # There is nothing to migrate, but this refuses the format of a newer gridtui.
        document = files.migrate(path, files.parse_json(content), migrations=())
    except ValueError:
        document = None
    if not isinstance(document, dict) or not isinstance(document.get("files"), dict):
        hint = f"rm {shlex.quote(str(path))}, then give each such file to --secret-file again, or jobs may get it"
        raise StateError(f"{path} is damaged", hint=hint)
    return document


def _get_path() -> Path:
    return state_folder() / "jobs" / "secret-files.json"
