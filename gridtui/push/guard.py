"""Which remote paths are dangerous, judged by their names. `precheck` resolves them on the node."""

from __future__ import annotations

import os
import posixpath

from ..errors import UsageError
from ..model import clean
from .model import Direction, TransferPlan, means_contents, remote_path

_HOMES = ("/home", "/root", "/Users", "/export/home")
_SYSTEM = ("usr", "var", "lib", "boot")
"""Top-level directories whose direct subdirectories the system also needs (Filesystem Hierarchy Standard)."""
_LOGIN_DIRECTORIES = ("/etc/ssh", "/etc/pam.d", "/etc/security")
"""Directories that logins depend on, in addition to every `.ssh`."""
_STATE = {
    "": "bin boot dev efi lib lib32 lib64 libx32 nix proc run sbin snap sys",
    "/usr": "bin include lib lib32 lib64 libexec libx32 sbin share",
    "/usr/local": "bin sbin",
    "/etc": """NetworkManager alternatives apk apparmor.d apt cron.d cron.daily dbus-1 default dnf dpkg gridtui grub.d init.d
        initramfs-tools kernel ld.so.conf.d lvm mdadm modprobe.d netplan network pki polkit-1 profile.d selinux ssl sssd sudoers.d
        sysconfig sysctl.d systemd udev ufw wireguard yum.repos.d zypp""",
    "/var": "backups db mail run spool",
    "/var/cache": "apt debconf dnf ldconfig",
    "/var/log": "audit journal",
    "/var/lib": """AccountsService NetworkManager alternatives apk apt cloud containerd containers dbus dhcp dkms dnf docker dpkg etcd
        flatpak gridtui grub kubelet libvirt lxc lxd machines mysql nfs pacman pam pgsql polkit-1 postgresql private rpm selinux snapd
        sss sudo systemd ucf yum zypp""",
}
_STATE_DIRECTORIES = frozenset(f"{parent}/{name}" for parent, names in _STATE.items() for name in names.split())
"""The system's programs, its settings, and the databases of its package managers and services."""
_WEB_ROOTS = ("/var/www/", "/usr/share/nginx/")


def is_within(path: str, directory: str) -> bool:
    """Whether a normalised path is the directory or lies below it."""
    return f"{path}/".startswith(f"{directory.rstrip('/')}/")


def is_in_system(path: str) -> bool:
    """Whether packages, and not users, normally own this absolute path."""
    return path.startswith(("/etc/", "/usr/", "/var/")) and not path.startswith((*_WEB_ROOTS, "/var/tmp/"))  # noqa: S108


def find_dependant(path: str) -> str:
    """Return "logins depend" or "the system depends" if an absolute path is inside or above what they need, else ""."""
    if any(is_within(path, needed) or is_within(needed, path) for needed in _LOGIN_DIRECTORIES):
        return "logins depend"
    if _is_state(path) or any(is_within(state, path) for state in _STATE_DIRECTORIES):
        return "the system depends"
    return ""


def _is_state(path: str) -> bool:
    parts = path.split("/")
    above = ("/".join(parts[:depth]) for depth in (2, 3, 4))
    return not _STATE_DIRECTORIES.isdisjoint(above) and not path.startswith(_WEB_ROOTS)


def check_sources(plan: TransferPlan) -> None:
    """Raise UsageError if a source of a push is missing."""
    if plan.direction is Direction.PULL:
        return
    for source in plan.sources:
        try:
            _ = os.stat(source) if source.endswith("/") else os.lstat(source)
        except OSError as error:
            raise UsageError(f"{clean(source)}: {(error.strerror or str(error)).lower()}") from None


def deletes_on_nodes(plan: TransferPlan) -> bool:
    return plan.options.delete and plan.direction is Direction.PUSH


def _source_directories(plan: TransferPlan) -> list[str]:
    """Return the sources that are directories. Other sources cause no deletion."""
    return [source for source in plan.sources if os.path.isdir(source)]


def find_dangers(plan: TransferPlan) -> list[str]:
    """Return the reasons why this plan needs explicit confirmation. For a dry run, those of the real run."""
    if not deletes_on_nodes(plan):
        return []
    empty_sources = [
        f"--delete with the empty directory {clean(source)} would remove everything in {clean(_target_directory(plan, source))}"
        for source in _source_directories(plan)
        if (means_contents(source) or not os.path.islink(source)) and _is_empty(source)
    ]
    return empty_sources + [
        f"--delete in {clean(directory)}: {reason}"
        for directory in find_targets(plan)
        if (reason := explain_danger(directory))
    ]


def find_targets(plan: TransferPlan) -> list[str]:
    """Return the remote directories in which files may be deleted."""
    return list(dict.fromkeys(_target_directory(plan, source) for source in _source_directories(plan)))


def _target_directory(plan: TransferPlan, source: str) -> str:
    directory = remote_path(plan.destination)
    return directory if means_contents(source) else posixpath.join(directory, os.path.basename(source))


def explain_danger(directory: str) -> str:
    """Return why deleting in a remote directory is dangerous, or "". Relative paths start at the home directory."""
    path = posixpath.normpath(directory)
    if path.startswith("//"):
        path = path[1:]
    if ".." in directory.split("/"):
        return "cannot resolve `..` on the node; use the full path"
    if path == ".":
        return "this is the home directory"
    if not path.startswith("/"):
        return "this directory holds keys or settings" if path in (".ssh", ".config", ".local", ".gnupg") else ""
    parts = path.strip("/").split("/")
    if ".ssh" in parts or any(f"{path}/".startswith(f"{parent}/") for parent in _LOGIN_DIRECTORIES):
        return "logins depend on this directory"
    if path == "/":
        return "this is the root directory"
    if len(parts) == 1:
        return "this is a top-level directory"
    if parts[0] in _SYSTEM and len(parts) == 2:
        return "this is a system directory"
    if _is_state(path):
        return "the system depends on this directory"
    if any(posixpath.dirname(path) == home for home in _HOMES):
        return "this is a user's home directory" if not path.startswith("/root/") else ""
    return ""


def _is_empty(parent: str) -> bool:
    try:
        with os.scandir(parent) as entries:
            return next(entries, None) is None
    except OSError:
        return False
