"""Static analysis of playbooks: the files that they use, and whether they need sudo and reachable nodes.

A "shipped" playbook is one that comes with gridtui. All others are the user's own.
"""

from __future__ import annotations

import hashlib
import os
import re
from collections.abc import Iterable, Iterator, Sequence
from pathlib import Path
from typing import Any

from ..inventory import ansible_cfg
from .model import Playbook

SSH_CONNECTIONS = (None, "ssh", "smart", "ansible.builtin.ssh")
"""The values of Ansible's `connection` that mean SSH. None stands for the default."""

_NEIGHBOURS = ("tasks", "handlers", "vars", "templates", "files", "group_vars", "host_vars")
"""The directories beside a playbook in which Ansible looks for files."""
_IGNORED_FOLDERS = ("molecule", "tests", ".git", "__pycache__")
_MAX_FILE_BYTES = 4 << 20
"""Bytes of each file that are searched."""
_FORCES_TASK = re.compile(r"""\bcheck_mode["']? *:(?! *["']?(true|yes)\b)""", re.I)
"""`check_mode:` with any value but true or yes."""
_ENABLES_BECOME = re.compile(r"^[^#\n]*become: *+(?!(false|no)\b)", re.M | re.I)
"""`become:` outside a comment, with any value but false or no."""
_INCLUDED_FILE = re.compile(r"[\w./-]+\.(?:j2|ya?ml)\b")
"""The path of a template or a YAML file, such as `tasks/setup.yml`."""
_WORD = re.compile(r"[\w.-]+")
"""Anything that could be the name of a role."""


def find_files(playbooks: Sequence[Path]) -> Iterator[Path]:
    """Yield all files that the playbooks may use, in a stable order.

    These are the playbooks, the files beside them, and the files of every role whose name appears in any of those.
    """
    unique_playbooks = list(dict.fromkeys(playbooks))
    folders = list(dict.fromkeys(playbook.parent for playbook in unique_playbooks))
    own_files = _list_own_files(unique_playbooks, folders)
    yield from own_files

    words = set(_WORD.findall(_read_all(own_files)))
    unused_roles = _find_roles(folders)
    # A role can mention further roles, so repeat until no new one is mentioned.
    while True:
        mentioned = sorted(name for name in unused_roles if name in words)
        if not mentioned:
            return
        for name in mentioned:
            for directory in unused_roles.pop(name):
                for path in list_files(directory):
                    words.update(_WORD.findall(read_start(path)))
                    yield path


def _list_own_files(playbooks: Sequence[Path], folders: Sequence[Path]) -> list[Path]:
    """List the playbooks, the files in their neighbouring directories, and the files that any of these name.

    `folders` are the directories that contain the playbooks.
    """
    paths = list(playbooks)
    for folder in folders:
        for name in _NEIGHBOURS:
            paths += list_files(folder / name)

    included_names = sorted(set(_INCLUDED_FILE.findall(_read_all(paths))))
    for folder in folders:
        candidates = [folder / name for name in included_names]
        paths += [path for path in candidates if path.is_file() and path not in paths]
    return paths


def _read_all(paths: Iterable[Path]) -> str:
    return " ".join(read_start(path) for path in paths)


def _find_roles(folders: Sequence[Path]) -> dict[str, list[Path]]:
    """Return the directories of the roles that playbooks in `folders` could use, by the role's name.

    A name has several directories if it means another role in each of the folders.
    """
    roles: dict[str, list[Path]] = {}
    for folder in folders:
        for name, directory in _find_roles_for_folder(folder).items():
            directories = roles.setdefault(name, [])
            if directory not in directories:
                directories.append(directory)
    return roles


def _find_roles_for_folder(folder: Path) -> dict[str, Path]:
    """Return the directory in which Ansible finds each role for a playbook in `folder`, by the role's name."""
    # This is the order of Ansible's `RoleDefinition._load_role_path`. The first role of a name wins.
    search_path = [folder / "roles", *_global_role_paths(), folder]
    roles: dict[str, Path] = {}
    for base in search_path:
        if not base.is_dir():
            continue
        for role in base.iterdir():
            if (role / "tasks").is_dir():
                roles.setdefault(role.name, role)
    return roles


def _global_role_paths() -> list[Path]:
    """Return Ansible's global role directories."""
    # `places` are separated by colons, and relative ones begin at the directory `base`.
    places, _origin, base = ansible_cfg.read_setting("defaults", "roles_path", "ANSIBLE_ROLES_PATH")
    places = places or "~/.ansible/roles:/usr/share/ansible/roles:/etc/ansible/roles"
    return [base / os.path.expanduser(os.path.expandvars(place)) for place in places.split(":") if place]


def list_files(folder: Path) -> list[Path]:
    """List all files under a directory, sorted; empty if it does not exist."""
    paths: list[Path] = []
    for place, folders, names in os.walk(folder):
        # Changing this list in place tells os.walk which directories to enter.
        folders[:] = sorted(name for name in folders if name not in _IGNORED_FOLDERS)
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
    """Return one SHA-256 digest of the files' names and contents. An unreadable file counts as empty."""
    hasher = hashlib.sha256()
    for path in paths:
        try:
            with path.open("rb") as file:
                size = os.fstat(file.fileno()).st_size
                hasher.update(os.fsencode(f"{path.name} {size}\n"))
                while chunk := file.read(1 << 20):  # in chunks of 1 MiB, because a role may copy a disk image
                    hasher.update(chunk)
        except OSError:
            hasher.update(os.fsencode(f"{path.name} 0\n"))
    return hasher.hexdigest()


def may_become(playbooks: Sequence[Playbook]) -> bool:
    """Whether the playbooks or ansible.cfg ask for privilege escalation (`become`) anywhere.

    A shipped playbook is assumed to do so, without reading it.
    """
    default, _origin, _base = ansible_cfg.read_setting("privilege_escalation", "become", "ANSIBLE_BECOME")
    becomes_by_default = str(default).lower() in ("true", "yes", "on", "1")
    if becomes_by_default or any(playbook.shipped for playbook in playbooks):
        return True

    paths = find_files([playbook.path for playbook in playbooks])
    return any(_ENABLES_BECOME.search(read_start(path)) for path in paths)


def find_forced_task(playbooks: Sequence[Playbook], shipped_folder: Path) -> str:
    """Return `FILE:LINE` of a task that Ansible may run for real in a dry run, because it sets `check_mode`, or "".

    The shipped roles in `shipped_folder` are not searched, even if the user's playbook uses them. They have such tasks
    too, but tell their scripts to change nothing.
    """
    own_playbooks = [playbook.path for playbook in playbooks if not playbook.shipped]
    for path in find_files(own_playbooks):
        if path.resolve().is_relative_to(shipped_folder.resolve()):
            continue
        for number, line in enumerate(read_start(path).splitlines(), start=1):
            if _FORCES_TASK.search(line) and not line.lstrip().startswith("#"):
                return f"{path}:{number}"
    return ""


def needs_reachable_nodes(playbook: Playbook) -> bool:
    """Whether the playbook is certain to fail on a node that SSH cannot reach. Such nodes can be failed in advance.

    That is so if its first play gathers facts over SSH. A play that gathers no facts may be meant to wake the nodes.
    """
    if playbook.shipped:  # all of them work on the nodes over SSH
        return True
    import yaml

    try:
        plays: Any = yaml.safe_load(read_start(playbook.path))
    except yaml.YAMLError:
        return False  # Ansible-specific tags, or invalid YAML
    if not isinstance(plays, list) or not plays:
        return False

    first_play = plays[0]
    if not isinstance(first_play, dict) or "hosts" not in first_play:  # such as `import_playbook`
        return False
    # The value may also be a template, such as `{{ wanted }}`. Only `true` is certain.
    gathers_facts = first_play.get("gather_facts", True) is True
    return gathers_facts and first_play.get("connection") in SSH_CONNECTIONS
