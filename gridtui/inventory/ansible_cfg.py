"""Read the inventory path, connection settings and vault passwords from ansible.cfg. As in Ansible, the environment takes precedence."""

from __future__ import annotations

import os
import stat
from functools import lru_cache
from pathlib import Path
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from configparser import ConfigParser

_CONNECTION = {
    "ansible_user": ("defaults", "remote_user", "ANSIBLE_REMOTE_USER"),
    "ansible_port": ("defaults", "remote_port", "ANSIBLE_REMOTE_PORT"),
    "ansible_private_key_file": ("defaults", "private_key_file", "ANSIBLE_PRIVATE_KEY_FILE"),
    "ansible_ssh_args": ("ssh_connection", "ssh_args", "ANSIBLE_SSH_ARGS"),
    "ansible_ssh_common_args": ("ssh_connection", "ssh_common_args", "ANSIBLE_SSH_COMMON_ARGS"),
    "ansible_ssh_extra_args": ("ssh_connection", "ssh_extra_args", "ANSIBLE_SSH_EXTRA_ARGS"),
}
"""Inventory variable to the setting that provides its default: section, key and environment variable."""


def trusted_cwd() -> str:
    """The working directory, or '' if it is world-writable (`/tmp`): there, another user could control what ssh runs."""
    try:
        folder = os.getcwd()
        return "" if os.stat(folder).st_mode & stat.S_IWOTH else folder
    except OSError:
        return ""


def find() -> Path | None:
    """The first of `$ANSIBLE_CONFIG`, `./ansible.cfg`, `~/.ansible.cfg` and `/etc/ansible/ansible.cfg` that can be read."""
    places = [_expand("~/.ansible.cfg"), Path("/etc/ansible/ansible.cfg")]
    if trusted_cwd():
        places.insert(0, Path("ansible.cfg"))
    named = os.environ.get("ANSIBLE_CONFIG")
    if named:
        path = _expand(named)
        places.insert(0, path / "ansible.cfg" if path.is_dir() else path)
    return next((path for path in places if os.access(path, os.R_OK) and not path.is_dir()), None)


def read(file: Path) -> ConfigParser:
    """Parse `file`. An invalid file counts as empty, because Ansible reports it."""
    import configparser  # takes 5 ms to import

    parser = configparser.ConfigParser(
        interpolation=None, strict=False, allow_no_value=True, inline_comment_prefixes=(";",)
    )
    try:
        parser.read_string(file.read_text("utf-8", "replace"))
    except configparser.Error:
        parser.clear()
    return parser


def read_inventory_paths() -> tuple[list[Path], str]:
    """Return the sources set in `$ANSIBLE_INVENTORY` or ansible.cfg, and their origin. Ansible's built-in default is ignored."""
    text = os.environ.get("ANSIBLE_INVENTORY")
    origin = "$ANSIBLE_INVENTORY"
    folder = Path()
    if not text and (file := find()):
        text = read(file).get("defaults", "inventory", fallback=None)
        origin = str(file)
        folder = file.parent
    text = text or ""
    if "{{CWD}}" in text:
        text = text.replace("{{CWD}}", os.getcwd())
    return [folder / _expand(part.strip()) for part in text.split(",") if part.strip()], origin


def read_connection_defaults() -> dict[str, tuple[str, str]]:
    """Map connection variables to their configured value and its origin. Precedence: inventory, these values, ssh_config."""
    return {name: setting for name, key in _CONNECTION.items() if (setting := read_setting(*key)[:2])[0]}


def find_vault_passwords() -> list[tuple[str, Path]]:
    """Return the label and path of each vault password file or program. `prompt` is returned as a path too."""
    identities, _, _ = read_setting("defaults", "vault_identity_list", "ANSIBLE_VAULT_IDENTITY_LIST")
    label, _, _ = read_setting("defaults", "vault_identity", "ANSIBLE_VAULT_IDENTITY")
    passwords = []
    for identity in identities.split(","):
        name, at, path = identity.strip().strip("'\"").partition("@")
        if path or name:
            passwords.append((name if at else label or "default", _expand(path if at else name)))
    path, _, folder = read_setting("defaults", "vault_password_file", "ANSIBLE_VAULT_PASSWORD_FILE")
    if path:
        passwords.append((label or "default", folder / _expand(path.replace("{{CWD}}", os.getcwd()))))
    return passwords


def read_setting(section: str, key: str, variable: str) -> tuple[str, str, Path]:
    """Return a setting's value, its origin, and the base directory for relative paths in it."""
    value = os.environ.get(variable)
    if value is not None:
        return value, f"${variable}", Path()
    file = find()
    if file is None:
        return "", "", Path()
    info = file.stat()
    parser = _read_cached(file, os.getcwd(), info.st_mtime_ns, info.st_size)
    value = (parser.get(section, key, fallback=None) or "").strip()
    if len(value) > 1 and value[0] == value[-1] and value[0] in "'\"":
        value = value[1:-1]
    return value, str(file), file.parent


@lru_cache(maxsize=4)
def _read_cached(file: Path, _folder: str, _changed: int, _size: int) -> ConfigParser:
    return read(file)


def _expand(path: str) -> Path:
    return Path(os.path.expanduser(os.path.expandvars(path)))
