"""Decide whether a pushed file would make a login fail. The rules are those of sshd(8), FILES, and sshd_config(5)."""

from __future__ import annotations

import fnmatch
import posixpath
import re
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import NamedTuple

from ..model import clean

_DEFAULT_KEY_FILES = (".ssh/authorized_keys", ".ssh/authorized_keys2")
_ACCOUNT_FILES = ("/etc/passwd", "/etc/shadow")
_KEY = re.compile(r"^(?!\s*#).*?\b(AAAA[A-Za-z0-9+/]{20,}=*)[ \t]*(.*)", re.M)
_SETTING = re.compile(r"^[ \t]*(\w+)[ \t=]+([^#\n]*)", re.M)
_SSHD_CONFIG = re.compile(r"/etc/ssh/sshd_config(\.d/[^/]*\.conf)?")
_HOST_KEY = re.compile(r"/etc/ssh/ssh_host_\w+_key")


class Account(NamedTuple):
    name: str
    uid: str
    home: str


class PushedFile(NamedTuple):
    """A file as it would be on the node."""

    path: str
    owner: str
    mode: int
    text: str | None
    """None for a link or any other special file."""


@dataclass(slots=True)
class NodeLogins:
    """What logins on one node depend on."""

    own: Account
    groups: Sequence[str]
    port: str
    accounts: Mapping[str, Account]
    key_files: dict[str, Account]
    other_files: Sequence[str]
    """Host keys and certificate authorities that sshd_config names."""

    @classmethod
    def parse(cls, own: Account, groups: Sequence[str], port: str, passwd: str, key_settings: str) -> NodeLogins:
        rows = (line.split(":") for line in passwd.splitlines())
        accounts = {row[0]: Account(row[0], row[2], posixpath.normpath(row[5])) for row in rows if len(row) == 7}
        patterns = [*_DEFAULT_KEY_FILES]
        others = list[str]()
        for name, value in _SETTING.findall(key_settings):
            (patterns if name.lower().startswith("authorized") else others).extend(value.replace('"', "").split())
        key_files = {}
        for account in (*accounts.values(), own):
            for pattern in patterns:
                path = pattern.replace("%h", account.home).replace("%u", account.name).replace("%U", account.uid)
                key_files[posixpath.normpath(posixpath.join(account.home, path))] = account
        other_files = [path for path in others if path.startswith("/")]
        return cls(own, groups, port, {**accounts, own.name: own}, key_files, other_files)

    def depend_on(self, path: str) -> bool:
        """Whether `explain_lockout` has a rule for this file."""
        named = path in self.key_files or path in (*_ACCOUNT_FILES, "/etc/nologin", "/etc/sudoers")
        return named or is_sshd_config(path) or bool(_HOST_KEY.fullmatch(path))

    def explain_lockout(self, new: PushedFile, old: str | None) -> str:
        """Return why logins would fail, or "". `old` is the present content: None without a file, "" if it is unreadable."""
        if new.path == "/etc/nologin":
            return "it refuses every login but root's"
        if is_sshd_config(new.path):
            return self._check_sshd_config(new.text or "")
        if old is None:
            return ""
        account = self.key_files.get(new.path)
        if account:
            return _check_keys(account, new, old)
        if new.path == "/etc/sudoers":
            is_safe = new.owner == "root" and not new.mode & 0o002
            return "" if is_safe else "sudo needs it to be root's alone; add --chown root"
        if new.path in _ACCOUNT_FILES:
            before, after = ({line.partition(":")[0] for line in text.splitlines()} for text in (old, new.text or ""))
            lost = before - after - {""}
            return f"it lacks the account {clean(min(lost))}" if lost else ""
        if new.text != old:
            return "it replaces the host key"
        return "sshd ignores a host key that others can read; add --chmod go-rwx" if new.mode & 0o077 else ""

    def _check_sshd_config(self, text: str) -> str:
        settings: dict[str, list[str]] = {}
        for name, value in _SETTING.findall(text):
            if name.lower() == "match":
                break
            settings.setdefault(name.lower(), []).extend(value.replace('"', "").split())

        def lists(setting: str, names: Sequence[str]) -> bool:
            return any(
                fnmatch.fnmatchcase(name, pattern.partition("@")[0]) for pattern in settings[setting] for name in names
            )

        user = [self.own.name]
        refuses = {
            "PermitRootLogin": lambda words: self.own.uid == "0" and words[0] in ("no", "forced-commands-only"),
            "PubkeyAuthentication": lambda words: words[0] == "no",
            "Port": lambda words: self.port and self.port not in words,
            "AllowUsers": lambda _: not lists("allowusers", user),
            "AllowGroups": lambda _: not lists("allowgroups", self.groups),
            "DenyUsers": lambda _: lists("denyusers", user),
            "DenyGroups": lambda _: lists("denygroups", self.groups),
        }
        for name, test in refuses.items():
            words = settings.get(name.lower())
            if words and test(words):  # type: ignore[no-untyped-call]
                return clean(f"`{name} {' '.join(words)}` shuts out {self.own.name}")
        return ""


def is_sshd_config(path: str) -> bool:
    return bool(_SSHD_CONFIG.fullmatch(path))


def _check_keys(account: Account, new: PushedFile, old: str) -> str:
    if new.text is None:
        return "it replaces the keys with a link or directory"
    kept = dict(_KEY.findall(new.text))
    lost = [comment.strip() or f"…{key[-12:]}" for key, comment in _KEY.findall(old) if key not in kept]
    if lost:
        return f"it lacks the key{'s' * (len(lost) > 1)} {clean(', '.join(lost), 200)}"
    readable = new.mode & (0o400 if new.owner == account.name else 0o044) or account.uid == "0"
    if new.owner not in (account.name, "root") or not readable:
        return clean(f"it would belong to {new.owner}, not to {account.name}; add --chown {account.name}")
    return "others could write to it; add --chmod go-w" if new.mode & 0o022 else ""
