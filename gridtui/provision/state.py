"""The "record" that the controller stores for each provisioned node: its login, and the playbooks that are applied.

A record holds no secrets, and losing it only makes the playbooks run again. It is valid for one machine-id(5), so a
reinstalled node starts over.
"""

from __future__ import annotations

import contextlib
import hashlib
import re
import time
from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

from .._base.store import ensure_state_dir, read_json, write_json
from ..errors import NewerFormatError, StateError

_UNSAFE_CHARACTER = re.compile(r"[^A-Za-z0-9_.-]")


@dataclass(slots=True)
class ProvisionRecord:
    """The stored login and applied playbooks of one node."""

    path: Path
    machine: str = ""
    """The node's machine-id(5)."""
    user: str = ""
    method: str = ""
    """How the user became root: `sudo` or `su`, or empty if the user is root."""
    done: dict[str, str] = field(default_factory=dict)
    """The digest of each applied playbook by its name, in the order in which they were applied."""

    def is_applied(self, playbook: str, digest: str, machine: str) -> bool:
        """Whether this version (`digest`) of a playbook has been applied to the machine with this machine-id."""
        return bool(machine) and machine == self.machine and self.done.get(playbook) == digest

    def store_login(self, machine: str, user: str, method: str) -> None:
        """Store the login and how it became root. For another machine, forget all playbooks. Raises StateError."""
        before = (self.machine, self.user, self.method)
        if machine != self.machine:
            self.machine = machine
            self.done = {}
        self.user = user
        self.method = method
        if before != (machine, user, method):
            self._write()

    def mark_applied(self, playbook: str, digest: str) -> None:
        """Store that this version (`digest`) of a playbook has been applied. Raises StateError."""
        self.done[playbook] = digest
        self._write()

    def drop(self, playbooks: Iterable[str]) -> None:
        """Make these playbooks run again next time. Raises StateError."""
        for name in playbooks:
            self.done.pop(name, None)
        self._write()

    def _write(self) -> None:
        """Write the record to its file, unless a newer release has written that file. Raises StateError."""
        document = {
            "schema": 1,
            "machine": self.machine,
            "user": self.user,
            "method": self.method,
            "done": self.done,
            "time": round(time.time()),
        }
        with contextlib.suppress(NewerFormatError):
            write_json(self.path, document)


def load_record(name: str, where: str) -> ProvisionRecord:
    """Load a node's record. `where` (`host:port`) distinguishes nodes with the same name. Raises StateError."""
    folder = ensure_state_dir() / "provision"
    try:
        folder.mkdir(mode=0o700, exist_ok=True)
    except OSError as error:
        raise StateError(f"cannot create {folder}: {error.strerror}") from None
    digest = hashlib.sha256(f"{name}\n{where}".encode()).hexdigest()[:12]
    return _read_record(folder / f"{_file_prefix(name)}-{digest}.json")


def _file_prefix(node: str) -> str:
    """Return a node's name as it appears in the name of its record's file, `PREFIX-DIGEST.json`."""
    return _UNSAFE_CHARACTER.sub("_", node)[:60]


def forget_playbooks(names: Iterable[str], playbooks: Iterable[str]) -> None:
    """Note that playbooks are undone on the nodes with these names. Raises StateError.

    The next provisioning runs them again, and also all playbooks that were applied after them.
    """
    # A playbook may be given by its name or by its path, so compare without directory and suffix.
    undone_stems = {Path(playbook).stem for playbook in playbooks}
    prefixes = {_file_prefix(name) for name in names}
    for path in (ensure_state_dir() / "provision").glob("*.json"):
        prefix, _, _ = path.name.rpartition("-")  # the name is `PREFIX-DIGEST.json`
        if prefix not in prefixes:
            continue
        record = _read_record(path)
        applied = list(record.done)
        for index, playbook in enumerate(applied):
            if Path(playbook).stem in undone_stems:
                record.drop(applied[index:])
                break


def _read_record(path: Path) -> ProvisionRecord:
    """Read a record. It is empty if its file is missing, is damaged, or was written by a newer release."""
    record = ProvisionRecord(path)
    try:
        data = read_json(path)
    except StateError:
        return record
    if not isinstance(data, dict) or data.get("schema") != 1:
        return record

    record.machine = _text_or_empty(data.get("machine"))
    record.user = _text_or_empty(data.get("user"))
    record.method = _text_or_empty(data.get("method"))
    done = data.get("done")
    if isinstance(done, dict):
        record.done = {str(playbook): digest for playbook, digest in done.items() if isinstance(digest, str)}
    return record


def digest_playbook(playbook: Path, variables: Mapping[str, Any], more: Iterable[str] = ()) -> str:
    """Return a digest of a playbook, the roles beside it, its variables, and any `more` texts."""
    paths = [playbook]
    roles = playbook.parent / "roles"
    if roles.is_dir():
        paths += sorted(path for path in roles.rglob("*") if path.is_file())

    hasher = hashlib.sha256()
    for path in paths:
        try:
            content = path.read_bytes()
        except OSError:
            continue
        name = path.relative_to(playbook.parent)
        # The name and the length keep different sets of files from giving the same stream of bytes.
        header = f"{name}\0{len(content)}\0"
        hasher.update(header.encode("utf-8", "surrogateescape") + content)

    assignments = [f"{key}={variables[key]!r}" for key in sorted(variables)]
    for text in [*assignments, *more]:
        hasher.update(text.encode("utf-8", "surrogateescape") + b"\0")
    return hasher.hexdigest()[:32]


def _text_or_empty(value: object) -> str:
    return value if isinstance(value, str) else ""
