"""Judge by their names in which remote directories `--delete` is dangerous.

This module does not contact the node. `precheck` later resolves the links in the paths there.
"""

from __future__ import annotations

import os
import posixpath

from ..errors import UsageError
from ..model import clean
from .model import Direction, TransferPlan, means_contents, remote_path

_PARENTS_OF_HOMES = ("/home", "/Users", "/export/home")
_SYSTEM = ("usr", "var", "lib", "boot")
"""Top-level directories whose direct subdirectories the system also needs (Filesystem Hierarchy Standard)."""
_LOGIN_DIRECTORIES = ("/etc/ssh", "/etc/pam.d", "/etc/security")
"""Directories that logins depend on, in addition to every `.ssh`."""
_STATE = {
    "": "bin boot dev efi lib lib32 lib64 libx32 nix proc run sbin snap sys",
    "/usr": "bin include lib lib32 lib64 libexec libx32 sbin share",
    "/usr/local": "bin sbin",
    "/etc": """NetworkManager alternatives apk apparmor.d apt cron.d cron.daily dbus-1 default dnf dpkg gridtui grub.d
        init.d initramfs-tools kernel ld.so.conf.d lvm mdadm modprobe.d netplan network pki polkit-1 profile.d selinux
        ssl sssd sudoers.d sysconfig sysctl.d systemd udev ufw wireguard yum.repos.d zypp""",
    "/var": "backups db mail run spool",
    "/var/cache": "apt debconf dnf ldconfig",
    "/var/log": "audit journal",
    "/var/lib": """AccountsService NetworkManager alternatives apk apt cloud containerd containers dbus dhcp dkms dnf
        docker dpkg etcd flatpak gridtui grub kubelet libvirt lxc lxd machines mysql nfs pacman pam pgsql polkit-1
        postgresql private rpm selinux snapd sss sudo systemd ucf yum zypp""",
}
"""The names in `_STATE_DIRECTORIES`, by parent directory."""
_STATE_DIRECTORIES = frozenset(f"{parent}/{name}" for parent, names in _STATE.items() for name in names.split())
"""The system's programs, its settings, and the databases of its package managers and services."""
_WEB_ROOTS = ("/var/www/", "/usr/share/nginx/")
"""Directories for users' files inside those of the system."""


def is_within(path: str, directory: str) -> bool:
    """Whether a normalised path is the directory or lies below it."""
    prefix = directory.rstrip("/") + "/"
    return f"{path}/".startswith(prefix)


def is_in_system(path: str) -> bool:
    """Whether packages, and not users, normally own this absolute path."""
    is_for_users = path.startswith((*_WEB_ROOTS, "/var/tmp/"))  # noqa: S108
    return path.startswith(("/etc/", "/usr/", "/var/")) and not is_for_users


def find_dependant(path: str) -> str:
    """Say who needs the files in an absolute path: "logins depend", "the system depends", or "" for nobody.

    The path counts if it is inside a directory that they need, or above one. The result is a part of a message.
    """
    if any(is_within(path, needed) or is_within(needed, path) for needed in _LOGIN_DIRECTORIES):
        return "logins depend"
    if _is_state(path) or any(is_within(state, path) for state in _STATE_DIRECTORIES):
        return "the system depends"
    return ""


def _is_state(path: str) -> bool:
    """Whether an absolute path is one of the `_STATE_DIRECTORIES`, or lies below one."""
    if path.startswith(_WEB_ROOTS):
        return False
    parts = path.split("/")
    # For /var/lib/apt/lists, these are /var, /var/lib and /var/lib/apt. No state directory lies deeper.
    prefixes = ["/".join(parts[:count]) for count in (2, 3, 4)]
    return any(prefix in _STATE_DIRECTORIES for prefix in prefixes)


def check_sources(plan: TransferPlan) -> None:
    """Raise UsageError if a source of a push is missing."""
    if plan.direction is Direction.PULL:  # its sources are on the nodes
        return
    for source in plan.sources:
        try:
            os.stat(source, follow_symlinks=source.endswith("/"))  # without a slash, a link is copied as a link
        except OSError as error:
            reason = (error.strerror or str(error)).lower()
            raise UsageError(f"{clean(source)}: {reason}") from None


def deletes_on_nodes(plan: TransferPlan) -> bool:
    return plan.options.delete and plan.direction is Direction.PUSH


def _source_directories(plan: TransferPlan) -> list[str]:
    """Return the sources that are directories. Other sources cause no deletion."""
    return [source for source in plan.sources if os.path.isdir(source)]


def find_dangers(plan: TransferPlan) -> list[str]:
    """Return the reasons why this plan's `--delete` is so dangerous that the user must confirm it.

    A dry run gets the same reasons as the real run.
    """
    if not deletes_on_nodes(plan):
        return []

    dangers = []
    for source in _source_directories(plan):
        # `means_contents` is true for a source such as `site/`. Without the slash, a link is not followed.
        is_copied_as_link = not means_contents(source) and os.path.islink(source)
        if not is_copied_as_link and _is_empty(source):
            target = clean(_target_directory(plan, source))
            dangers.append(f"--delete with the empty directory {clean(source)} would remove everything in {target}")

    for directory in find_targets(plan):
        reason = explain_danger(directory)
        if reason:
            dangers.append(f"--delete in {clean(directory)}: {reason}")
    return dangers


def find_targets(plan: TransferPlan) -> list[str]:
    """Return the remote directories in which files may be deleted."""
    targets = [_target_directory(plan, source) for source in _source_directories(plan)]
    return list(dict.fromkeys(targets))  # without duplicates


def _target_directory(plan: TransferPlan, source: str) -> str:
    """Return the remote directory that gets the contents of a source directory.

    With the destination /srv, that is /srv for the source `site/`, and /srv/site for the source `site`.
    """
    directory = remote_path(plan.destination)
    return directory if means_contents(source) else posixpath.join(directory, os.path.basename(source))


def explain_danger(directory: str) -> str:
    """Return why deleting in a remote directory is dangerous, or "". Relative paths start at the home directory."""
    path = posixpath.normpath(directory)
    if path.startswith("//"):  # normpath keeps two leading slashes
        path = path[1:]
    if ".." in directory.split("/"):
        return "cannot resolve `..` on the node; use the full path"
    if path == ".":
        return "this is the home directory"
    if path in (".ssh", ".config", ".local", ".gnupg"):
        return "this directory holds keys or settings"
    if path.startswith("/"):
        return _explain_absolute_danger(path)
    return ""


def _explain_absolute_danger(path: str) -> str:
    """Return why deleting in a normalised, absolute directory is dangerous, or ""."""
    parts = path.strip("/").split("/")
    if ".ssh" in parts or any(is_within(path, directory) for directory in _LOGIN_DIRECTORIES):
        return "logins depend on this directory"
    if path == "/":
        return "this is the root directory"
    if len(parts) == 1:
        return "this is a top-level directory"
    if parts[0] in _SYSTEM and len(parts) == 2:  # such as /usr/local
        return "this is a system directory"
    if _is_state(path):
        return "the system depends on this directory"
    if posixpath.dirname(path) in _PARENTS_OF_HOMES:
        return "this is a user's home directory"
    return ""


def _is_empty(directory: str) -> bool:
    """Whether a local directory is empty. One that cannot be read does not count as empty."""
    try:
        with os.scandir(directory) as entries:
            return next(entries, None) is None
    except OSError:
        return False
