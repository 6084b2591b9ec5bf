"""Static analysis of playbooks: the files that they use, and whether they need reachable nodes."""

from __future__ import annotations

import hashlib
import os
import re
from collections.abc import Iterable, Iterator, Sequence
from pathlib import Path
from typing import Any

from ..inventory import ansible_cfg
from .model import Playbook

_NEIGHBOURS = ("tasks", "handlers", "vars", "templates", "files", "group_vars", "host_vars")
_IGNORED = ("molecule", "tests", ".git", "__pycache__")
_MAX_FILE_BYTES = 4 << 20
"""Bytes of each file that are searched."""
_FORCES_TASK = re.compile(r"""\bcheck_mode["']? *:(?! *["']?(true|yes)\b)""", re.I)


def find_files(playbooks: Sequence[Path]) -> Iterator[Path]:
    """Yield the playbooks, their neighbouring files and every role that these mention, in a stable order."""
    paths = list(dict.fromkeys(playbooks))
    folders = list(dict.fromkeys(playbook.parent for playbook in paths))
    for folder in folders:
        for name in _NEIGHBOURS:
            paths += list_files(folder / name)
    seen = " ".join(map(read_start, paths))
    for folder in folders:
        included = (folder / name for name in sorted(set(re.findall(r"[\w./-]+\.(?:j2|ya?ml)\b", seen))))
        paths += [path for path in included if path.is_file() and path not in paths]
    yield from paths
    words = set(re.findall(r"[\w.-]+", " ".join(map(read_start, paths))))
    roles = {
        role.name: role
        for base in (*(folder / "roles" for folder in folders), *folders, *_global_role_paths())
        if base.is_dir()
        for role in sorted(base.iterdir(), reverse=True)
        if (role / "tasks").is_dir()
    }
    while named := sorted(name for name in roles if name in words):
        for name in named:
            for path in list_files(roles.pop(name)):
                words |= set(re.findall(r"[\w.-]+", read_start(path)))
                yield path


def _global_role_paths() -> list[Path]:
    """Return Ansible's global role directories."""
    places, _, base = ansible_cfg.read_setting("defaults", "roles_path", "ANSIBLE_ROLES_PATH")
    places = places or "~/.ansible/roles:/usr/share/ansible/roles:/etc/ansible/roles"
    return [base / os.path.expanduser(os.path.expandvars(place)) for place in places.split(":") if place]


def list_files(folder: Path) -> list[Path]:
    """List all files under a directory, sorted; empty if it does not exist."""
    paths: list[Path] = []
    for place, folders, names in os.walk(folder):
        folders[:] = sorted(name for name in folders if name not in _IGNORED)
        paths += (Path(place) / name for name in sorted(names))
    return paths


def read_start(path: Path, limit: int = _MAX_FILE_BYTES) -> str:
    """Return the start of a file as text; empty if it is unreadable."""
    try:
        with path.open("rb") as file:
            return file.read(limit).decode("utf-8", "replace")
    except OSError:
        return ""


def digest_files(paths: Iterable[Path]) -> str:
    """SHA-256 of the files' names and contents."""
    hasher = hashlib.sha256()
    for path in paths:
        try:
            with path.open("rb") as file:
                hasher.update(os.fsencode(f"{path.name} {os.fstat(file.fileno()).st_size}\n"))
                while part := file.read(1 << 20):  # a role may copy a disk image
                    hasher.update(part)
        except OSError:
            hasher.update(os.fsencode(f"{path.name} 0\n"))
    return hasher.hexdigest()


def may_become(playbooks: Sequence[Playbook]) -> bool:
    """Whether the playbooks or ansible.cfg ask for privilege escalation anywhere."""
    default = ansible_cfg.read_setting("privilege_escalation", "become", "ANSIBLE_BECOME")[0]
    if any(playbook.shipped for playbook in playbooks) or str(default).lower() in ("true", "yes", "on", "1"):
        return True
    wanted = re.compile(r"^[^#\n]*become: *+(?!(false|no)\b)", re.M | re.I)
    return any(wanted.search(read_start(path)) for path in find_files([playbook.path for playbook in playbooks]))


def find_forced_task(playbooks: Sequence[Playbook], shipped_folder: Path) -> str:
    """Return `FILE:LINE` of a task that Ansible may run for real in a dry run, because it sets `check_mode`, or "".

    The shipped roles have such tasks too, but tell their scripts to change nothing.
    """
    own_playbooks = [playbook.path for playbook in playbooks if not playbook.shipped]
    for path in find_files(own_playbooks):
        if path.resolve().is_relative_to(shipped_folder.resolve()):
            continue
        for number, line in enumerate(read_start(path).splitlines(), start=1):
            if _FORCES_TASK.search(line) and not line.lstrip().startswith("#"):
                return f"{path}:{number}"
    return ""


SSH_CONNECTIONS = (None, "ssh", "smart", "ansible.builtin.ssh")


def needs_reachable_nodes(playbook: Playbook) -> bool:
    """Whether unreachable nodes can be failed in advance. A play that gathers no facts may be meant to wake them."""
    if playbook.shipped:
        return True
    import yaml

    try:
        plays: Any = yaml.safe_load(read_start(playbook.path))
    except yaml.YAMLError:
        return False  # Ansible-specific tags, or invalid YAML
    first = plays[0] if isinstance(plays, list) and plays else None
    return (
        isinstance(first, dict)
        and "hosts" in first
        and first.get("gather_facts", True) is True
        and first.get("connection") in SSH_CONNECTIONS
    )
