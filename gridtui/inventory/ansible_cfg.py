"""Read the inventory path, connection settings and vault passwords from ansible.cfg.

As in Ansible, an environment variable takes precedence over the file. A setting's *origin* is where it was set, for
messages: the file's path, or `$VARIABLE`.
"""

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
"""For each inventory variable, the setting that provides its default: section, key and environment variable."""


def trusted_cwd() -> str:
    """Return the working directory, or '' if it is gone or everyone may write to it.

    In a directory like `/tmp`, another user could leave files that control what ssh runs.
    """
    try:
        folder = os.getcwd()
        return "" if os.stat(folder).st_mode & stat.S_IWOTH else folder
    except OSError:
        return ""


def find() -> Path | None:
    """Return the configuration file that Ansible would use, or None.

    It is the first readable one of `$ANSIBLE_CONFIG`, `./ansible.cfg`, `~/.ansible.cfg` and `/etc/ansible/ansible.cfg`.
    """
    places: list[Path] = []
    named = os.environ.get("ANSIBLE_CONFIG")
    if named:
        path = _expand(named)
        places.append(path / "ansible.cfg" if path.is_dir() else path)
    if trusted_cwd():
        places.append(Path("ansible.cfg"))
    places += [_expand("~/.ansible.cfg"), Path("/etc/ansible/ansible.cfg")]

    for path in places:
        if os.access(path, os.R_OK) and not path.is_dir():
            return path
    return None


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
    """Return the sources that `$ANSIBLE_INVENTORY` or ansible.cfg names, and the origin of that setting.

    Ansible's built-in default is ignored.
    """
    text = os.environ.get("ANSIBLE_INVENTORY", "")
    origin = "$ANSIBLE_INVENTORY"
    folder = Path()
    if not text:
        file = find()
        if file:
            text = read(file).get("defaults", "inventory", fallback="") or ""  # a key without a value gives None
            origin = str(file)
            folder = file.parent

    if "{{CWD}}" in text:  # Ansible's placeholder for the working directory
        text = text.replace("{{CWD}}", os.getcwd())
    paths = [part.strip() for part in text.split(",")]
    return [folder / _expand(path) for path in paths if path], origin


def read_connection_defaults() -> dict[str, tuple[str, str]]:
    """Return the value and the origin of each connection variable for which Ansible is configured with a default.

    The inventory overrides these values, and they override ssh_config.
    """
    defaults = {}
    for name, (section, key, variable) in _CONNECTION.items():
        value, origin, _ = read_setting(section, key, variable)
        if value:
            defaults[name] = (value, origin)
    return defaults


def find_vault_passwords() -> list[tuple[str, Path]]:
    """Return the label and path of each file or program that Ansible is configured to get vault passwords from.

    In place of a path, a setting may have the word `prompt`, which means to ask the user. It is returned as a path too.
    """
    identities, _, _ = read_setting("defaults", "vault_identity_list", "ANSIBLE_VAULT_IDENTITY_LIST")
    configured_label, _, _ = read_setting("defaults", "vault_identity", "ANSIBLE_VAULT_IDENTITY")
    default_label = configured_label or "default"

    passwords = []
    for entry in identities.split(","):
        identity = entry.strip().strip("'\"")  # `LABEL@PATH` or `PATH`
        if identity in ("", "@"):
            continue
        if "@" in identity:
            label, path = identity.split("@", 1)
            passwords.append((label, _expand(path)))
        else:
            passwords.append((default_label, _expand(identity)))

    path, _, folder = read_setting("defaults", "vault_password_file", "ANSIBLE_VAULT_PASSWORD_FILE")
    if path:
        path = path.replace("{{CWD}}", os.getcwd())  # Ansible's placeholder for the working directory
        passwords.append((default_label, folder / _expand(path)))
    return passwords


def read_setting(section: str, key: str, variable: str) -> tuple[str, str, Path]:
    """Return a setting's value, its origin, and the base directory for relative paths in it.

    The environment `variable` overrides `key` in `section` of the file. The value is '' if neither is set.
    """
    value = os.environ.get(variable)
    if value is not None:
        return value, f"${variable}", Path()

    file = find()
    if file is None:
        return "", "", Path()
    info = file.stat()
    parser = _read_cached(file, os.getcwd(), info.st_mtime_ns, info.st_size)

    value = (parser.get(section, key, fallback=None) or "").strip()
    is_quoted = len(value) > 1 and value[0] in "'\"" and value[-1] == value[0]
    if is_quoted:
        value = value[1:-1]
    return value, str(file), file.parent


@lru_cache(maxsize=4)
def _read_cached(file: Path, _folder: str, _changed: int, _size: int) -> ConfigParser:
    """Like `read`. The unused arguments are part of the cache's key, so that a changed file is read again."""
    return read(file)


def _expand(path: str) -> Path:
    """Expand environment variables and `~` in a path."""
    return Path(os.path.expanduser(os.path.expandvars(path)))
