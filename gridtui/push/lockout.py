"""Decide whether a pushed file would make a login fail, and so lock somebody out of the node.

The rules are those of sshd(8), FILES, and sudoers(5). `sshd_config` judges the content of sshd's configuration.
"""

from __future__ import annotations

import base64
import posixpath
import re
import stat
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from typing import NamedTuple

from ..model import clean
from .guard import is_within
from .sshd_config import (
    SETTING,
    SSHD_DIRECTORY,
    SSHD_DROP_INS,
    Account,
    expand_key_pattern,
    find_included_patterns,
    matches_sshd_pattern,
    split_value,
)

_DEFAULT_KEY_FILES = (".ssh/authorized_keys", ".ssh/authorized_keys2")
_ACCOUNT_FILES = ("/etc/passwd", "/etc/shadow")
_PASSWD_FIELDS = 7
_KEY = re.compile(r"^(?![ \t]*#)(.*?)(?<!\S)(\S+)[ \t]+(AAAA[A-Za-z0-9+/]{20,})=*[ \t]*(.*)", re.M)
"""Finds the options, type, key and comment in each line of authorized_keys: `no-pty ssh-rsa AAAAB3... ann@laptop`."""
_SUDO_INCLUDE = re.compile(r'^[ \t]*[@#]include(dir)?[ \t]+"?([^"\n]*[^"\s])', re.M)
"""Finds `dir` or nothing, and the path, in lines such as `@includedir /etc/sudoers.d` and `#include "a b"`."""
_UNCHECKED = re.compile(
    r"/etc/(passwd|shadow|group|nsswitch\.conf|hosts\.(allow|deny)|default/ssh|(pam\.d|security)/.+)"
)
"""Files with which a push can make logins fail in more ways than are checked here."""
_HOST_KEY = re.compile(r"/etc/ssh/ssh_host_\w+_key")


class PushedFile(NamedTuple):
    """A file as it would be on the node."""

    path: str
    owner: str
    mode: int
    text: str | None
    """The content. None for anything but a regular file."""


@dataclass(slots=True)
class NodeLogins:
    """What logins on one node depend on."""

    own: Account
    """The account that gridtui logs in to."""
    accounts: Mapping[str, Account]
    """All accounts, by name."""
    key_files: dict[str, Account]
    """Each path that sshd may read as authorized_keys, with the account that it is for."""
    other_files: Sequence[str]
    """Host keys and certificate authorities that sshd_config names."""
    included_patterns: Sequence[str]
    """The patterns of the files that sshd_config includes, such as `/etc/ssh/sshd_config.d/*.conf`."""
    sudo_files: set[str] = field(default_factory=lambda: {"/etc/sudoers"})
    """The single files with sudo's rules."""
    sudo_directories: set[str] = field(default_factory=lambda: {"/etc/sudoers.d"})
    """The directories with further such files."""

    @classmethod
    def parse(cls, own: Account, passwd: str, key_settings: str) -> NodeLogins:
        """Build the object from the text of /etc/passwd, and from the lines of sshd_config that name files.

        Such `key_settings` are `AuthorizedKeysFile /etc/ssh/keys/%u` or `HostKey /etc/ssh/key`, for example.
        """
        accounts = _parse_passwd(passwd)

        key_patterns = list(_DEFAULT_KEY_FILES)
        other_files = []
        included_patterns = find_included_patterns(key_settings)
        for name, value in SETTING.findall(key_settings):
            words = split_value(value)
            if name.lower().startswith("authorized"):  # such as AuthorizedKeysFile
                key_patterns += words
            elif name.lower() != "include":
                other_files += [path for path in words if path.startswith("/")]

        key_files = {}
        for account in (*accounts.values(), own):  # ours comes last, so it wins a file that several accounts share
            for pattern in key_patterns:
                key_files[expand_key_pattern(pattern, account)] = account

        accounts[own.name] = own  # /etc/passwd lacks it if it comes from a directory service
        return cls(own, accounts, key_files, other_files, included_patterns)

    def add_sudo_includes(self, lines: str) -> None:
        """Note the files and directories that these lines of sudo's rules include."""
        for is_directory, path in _SUDO_INCLUDE.findall(lines):
            known = self.sudo_directories if is_directory else self.sudo_files
            known.add(posixpath.normpath(posixpath.join("/etc", path)))

    def is_sudoers(self, path: str) -> bool:
        """Whether sudo reads rules from this file."""
        directory, name = posixpath.split(path)
        is_ignored_name = "." in name or name.endswith("~")
        return path in self.sudo_files or (directory in self.sudo_directories and not is_ignored_name)

    def depend_on(self, path: str) -> bool:
        """Whether logins depend on this file, so that `explain_lockout` or `describe_risk` has a rule for it."""
        if path in self.key_files or path == "/etc/nologin" or _UNCHECKED.fullmatch(path):
            return True
        return self.is_sudoers(path) or bool(_HOST_KEY.fullmatch(path))

    def may_configure_sshd(self, path: str) -> bool:
        """Whether a file may be a part of sshd's configuration. Any file in /etc/ssh may be, through a link."""
        if is_within(path, SSHD_DIRECTORY):
            return True
        return any(matches_sshd_pattern(path, pattern) for pattern in self.included_patterns)

    def may_contain_sudoers(self, directory: str) -> bool:
        """Whether sudo's rules may be in this directory, or further below."""
        return any(is_within(path, directory) for path in self.sudo_files | self.sudo_directories)

    def may_contain_sshd_files(self, directory: str) -> bool:
        """Whether a part of sshd's configuration may be in this directory, or further below."""
        if is_within(directory, SSHD_DIRECTORY):
            return True
        return any(is_within(path, directory) for path in (SSHD_DIRECTORY, *self.included_patterns))

    def explain_lockout(self, new: PushedFile, old: str | None) -> str:
        """Return why logins would fail with the new file, or "". Call it only for a file that logins `depend_on`.

        `old` is the present content. It is None if there is no such file, and "" if the file is unreadable.
        """
        if new.path == "/etc/nologin":
            return "it refuses every login but root's"
        if self.is_sudoers(new.path):
            return _check_sudoers(new, old)
        account = self.key_files.get(new.path)
        if account:
            return _check_keys(account, new, old)

        if old is None:  # the remaining rules are about replacing a file
            return ""
        if new.path in _ACCOUNT_FILES:
            return _check_accounts(new, old)
        if _HOST_KEY.fullmatch(new.path):
            return _check_host_key(new, old)
        return ""

    def explain_closed_directory(self, new: PushedFile, key_file: str) -> str:
        """Return why sshd could not get through a new directory to a file with keys below it, or ""."""
        account = self.key_files[key_file]
        is_own = new.owner == account.name
        search_bits = stat.S_IXUSR if is_own else (stat.S_IXGRP | stat.S_IXOTH)
        if new.mode & search_bits or account.uid == "0":
            return ""
        option = "--chmod Du+x" if is_own else f"--chown {account.name}"
        return f"{account.name} could not enter it; add {option}"

    def describe_ignored_name(self, path: str) -> str:
        """Return a warning if sudo or sshd would not read this file in their directory because of its name, or ""."""
        directory = posixpath.dirname(path)
        if directory in self.sudo_directories and not self.is_sudoers(path):
            return f"sudo ignores {clean(path)}, because its name has a dot or ends with ~"
        if directory != posixpath.dirname(SSHD_DROP_INS):
            return ""
        is_included = any(matches_sshd_pattern(path, pattern) for pattern in (SSHD_DROP_INS, *self.included_patterns))
        return "" if is_included else f"sshd ignores {clean(path)}, because its name is not like NAME.conf"

    def describe_unusable_key(self, new: PushedFile, old: str | None) -> str:
        """Return a warning about the first new line of an authorized_keys that sshd could not use, or ""."""
        if new.path not in self.key_files or new.text is None:
            return ""
        old_lines = set((old or "").split("\n"))
        for number, line in enumerate(new.text.split("\n"), start=1):
            fault = "" if line in old_lines else _find_key_fault(line)
            if fault:
                return f"line {number} of {clean(new.path)} {fault}; fix: use the line of the .pub file, unchanged"
        return ""

    def describe_risk(self, new: PushedFile, old: str | None) -> str:
        """Return how the new file may make logins fail although `explain_lockout` has found nothing, or ""."""
        if new.text == old:
            return ""
        if _UNCHECKED.fullmatch(new.path):
            return f"a mistake in {clean(new.path)} can lock you out"
        if new.path in self.key_files:
            if old == "":  # it may also be empty
                return f"no old keys could be read from {clean(new.path)}"
            old_options = {key: options.strip() for options, _type, key, _comment in _KEY.findall(old or "")}
            for options, _type, key, _comment in _KEY.findall(new.text or ""):
                if options.strip() not in ("", old_options.get(key)):
                    return f"the options of a key in {clean(new.path)} were not checked"
        return ""


def _parse_passwd(text: str) -> dict[str, Account]:
    """Return the accounts in the text of /etc/passwd, by name."""
    accounts = {}
    for line in text.splitlines():
        fields = line.split(":")
        if len(fields) == _PASSWD_FIELDS:
            name, _password, uid, _gid, _comment, home, _shell = fields
            accounts[name] = Account(name, uid, posixpath.normpath(home))
    return accounts


def _check_keys(account: Account, new: PushedFile, old: str | None) -> str:
    """Return why sshd would ignore a new authorized_keys, or a key that the `old` text has. Otherwise ""."""
    if new.text is None:
        return "" if old is None else "it replaces the keys with a link or directory"

    # sshd ignores a key whose type is misspelt.
    new_keys = {key for _options, key_type, key, _comment in _KEY.findall(new.text) if _has_type(key, key_type)}
    lost = []
    for _options, key_type, key, comment in _KEY.findall(old or ""):
        if key in new_keys or not _has_type(key, key_type):
            continue
        # The old line may have only the start of a key, because an editor had wrapped it.
        is_repaired = any(new_key.startswith(key) and _is_valid(new_key, key_type) for new_key in new_keys)
        if not is_repaired:
            lost.append(comment.strip() or f"…{key[-12:]}")  # name a key by its comment, or else by its end
    if lost:
        noun = "keys" if len(lost) > 1 else "key"
        labels = clean(", ".join(lost), 200)
        return f"it lacks the {noun} {labels}"

    # sshd reads the file with the rights of the account, and accepts only the account or root as its owner.
    # If the account could not read the file, the message suggests making it the owner too.
    read_bits = stat.S_IRUSR if new.owner == account.name else (stat.S_IRGRP | stat.S_IROTH)
    is_readable = new.mode & read_bits or account.uid == "0"  # root can read any file
    if new.owner == account.name and not is_readable:
        return "its owner could not read it; add --chmod u+r"
    if new.owner not in (account.name, "root") or not is_readable:
        return clean(f"it would belong to {new.owner}, not to {account.name}; add --chown {account.name}")
    if new.mode & (stat.S_IWGRP | stat.S_IWOTH):
        return "others could write to it; add --chmod go-w"
    return ""


def _find_key_fault(line: str) -> str:
    """Return what is wrong with a line of authorized_keys, as the end of a sentence about it. Otherwise ""."""
    text = line.strip()
    if not text or text.startswith("#"):
        return ""
    if "PRIVATE KEY" in text:
        return "begins a private key"
    match = _KEY.match(text)
    if not match:
        return "is not a public key"

    _options, key_type, key, comment = match.groups()
    if not _is_valid(key, key_type):
        return "has a damaged or unknown key"
    return "has a second key, which sshd ignores" if _KEY.match(comment) else ""


def _is_valid(key: str, key_type: str) -> bool:
    """Whether a key in base64, without padding, is complete and of a type that we know."""
    import asyncssh

    padding = "=" * (-len(key) % 4)
    try:
        asyncssh.import_public_key(f"{key_type} {key}{padding}")
    except ValueError:
        return False
    return True


def _has_type(key: str, key_type: str) -> bool:
    """Whether a key in base64 is of this type. It begins with the length of its type's name, and that name."""
    name = key_type.encode("utf-8", "replace")
    start = len(name).to_bytes(4, "big") + name
    whole_groups = key[: len(key) // 4 * 4]  # base64 has groups of four characters
    return base64.b64decode(whole_groups).startswith(start)


def _check_sudoers(new: PushedFile, old: str | None) -> str:
    """Return why sudo would ignore a file with rules, or the files that its `old` text includes. Otherwise ""."""
    if new.text is None:  # the owner and mode of a link do not matter
        return ""
    if new.owner not in ("root", "0"):
        return f"it would belong to {new.owner}; add --chown root"
    if new.mode & stat.S_IWOTH:
        return "everybody could write to it; add --chmod 440"
    new_includes = _SUDO_INCLUDE.findall(new.text)
    for is_directory, path in _SUDO_INCLUDE.findall(old or ""):
        if is_directory and (is_directory, path) not in new_includes:
            return f"it lacks the line `@includedir {path}`"
    return ""


def _check_accounts(new: PushedFile, old: str) -> str:
    """Return which account of the `old` text a new /etc/passwd or /etc/shadow lacks, or ""."""
    lost = _list_account_names(old) - _list_account_names(new.text or "")
    if not lost:
        return ""
    first = min(lost)
    return f"it lacks the account {clean(first)}"


def _list_account_names(text: str) -> set[str]:
    names = {line.split(":")[0] for line in text.splitlines()}
    return names - {""}


def _check_host_key(new: PushedFile, old: str) -> str:
    """Return why logins would fail with a new private host key, or ""."""
    if new.text != old:
        return "it replaces the host key"
    if new.mode & (stat.S_IRWXG | stat.S_IRWXO):
        return "sshd ignores a host key that others can read; add --chmod go-rwx"
    return ""
