"""Decide whether a pushed file would make a login fail, and so lock somebody out of the node.

The rules are those of sshd(8), FILES, and sshd_config(5).
"""

from __future__ import annotations

import base64
import fnmatch
import ipaddress
import posixpath
import re
import stat
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import PurePosixPath
from typing import NamedTuple

from ..model import clean
from .guard import is_within

_SSHD_DIRECTORY = "/etc/ssh"
SSHD_DROP_INS = "/etc/ssh/sshd_config.d/*.conf"
_DEFAULT_KEY_FILES = (".ssh/authorized_keys", ".ssh/authorized_keys2")
_ACCOUNT_FILES = ("/etc/passwd", "/etc/shadow")
_PASSWD_FIELDS = 7
_ACCESS_SETTINGS = (
    "PermitRootLogin",
    "PubkeyAuthentication",
    "AuthenticationMethods",
    "AuthorizedKeysFile",
    "Port",
    "ListenAddress",
    "AllowUsers",
    "AllowGroups",
    "DenyUsers",
    "DenyGroups",
    "ForceCommand",
    "AddressFamily",
    "MaxSessions",
)
"""The settings of sshd_config that can refuse a login, in the order in which they are checked."""
_LIST_SETTINGS = ("port", "listenaddress", "allowusers", "allowgroups", "denyusers", "denygroups")
"""The settings whose values add up if they are repeated. For all others, the first value wins."""
_DEFAULT_SETTINGS = {"port": ["22"], "authorizedkeysfile": [".ssh/authorized_keys"]}
_KEY = re.compile(r"^(?![ \t]*#)(.*?)(?<!\S)(\S+)[ \t]+(AAAA[A-Za-z0-9+/]{20,})=*[ \t]*(.*)", re.M)
"""Finds the options, type, key and comment in each line of authorized_keys: `no-pty ssh-rsa AAAAB3... ann@laptop`."""
_SETTING = re.compile(r"^[ \t]*(\w+)[ \t=]+([^#\n]*)", re.M)
"""Finds the name and the value in each line of sshd_config, such as `Port 22` or `Port=22`."""
_SUDO_INCLUDE = re.compile(r'^[ \t]*[@#]include(dir)?[ \t]+"?([^"\n]*[^"\s])', re.M)
"""Finds `dir` or nothing, and the path, in lines such as `@includedir /etc/sudoers.d` and `#include "a b"`."""
_UNCHECKED = re.compile(
    r"/etc/(passwd|shadow|group|nsswitch\.conf|hosts\.(allow|deny)|default/ssh|(pam\.d|security)/.+)"
)
"""Files with which a push can make logins fail in more ways than are checked here."""
_HOST_KEY = re.compile(r"/etc/ssh/ssh_host_\w+_key")


class Account(NamedTuple):
    """A user account on the node."""

    name: str
    uid: str
    home: str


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
    groups: Sequence[str]
    """The names of that account's groups."""
    port: str
    """The port of sshd that gridtui has connected to. Empty if it is unknown."""
    accounts: Mapping[str, Account]
    """All accounts, by name."""
    key_files: dict[str, Account]
    """Each path that sshd may read as authorized_keys, with the account that it is for."""
    other_files: Sequence[str]
    """Host keys and certificate authorities that sshd_config names."""
    address: str
    """The node's address at which gridtui has reached sshd. Empty if it is unknown."""
    included_patterns: Sequence[str]
    """The patterns of the files that sshd_config includes, such as `/etc/ssh/sshd_config.d/*.conf`."""
    sudo_files: set[str] = field(default_factory=lambda: {"/etc/sudoers"})
    """The single files with sudo's rules."""
    sudo_directories: set[str] = field(default_factory=lambda: {"/etc/sudoers.d"})
    """The directories with further such files."""

    @classmethod
    def parse(
        cls, own: Account, groups: Sequence[str], port: str, passwd: str, key_settings: str, address: str = ""
    ) -> NodeLogins:
        """Build the object from the text of /etc/passwd, and from the lines of sshd_config that name files.

        Such `key_settings` are `AuthorizedKeysFile /etc/ssh/keys/%u` or `HostKey /etc/ssh/key`, for example.
        """
        accounts = _parse_passwd(passwd)

        key_patterns = list(_DEFAULT_KEY_FILES)
        other_files = []
        included_patterns = find_included_patterns(key_settings)
        for name, value in _SETTING.findall(key_settings):
            words = _split_value(value)
            if name.lower().startswith("authorized"):  # such as AuthorizedKeysFile
                key_patterns += words
            elif name.lower() != "include":
                other_files += [path for path in words if path.startswith("/")]

        key_files = {}
        for account in (*accounts.values(), own):  # ours comes last, so it wins a file that several accounts share
            for pattern in key_patterns:
                key_files[_expand_key_pattern(pattern, account)] = account

        accounts[own.name] = own  # /etc/passwd lacks it if it comes from a directory service
        return cls(own, groups, port, accounts, key_files, other_files, address, included_patterns)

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
        if is_within(path, _SSHD_DIRECTORY):
            return True
        return any(matches_sshd_pattern(path, pattern) for pattern in self.included_patterns)

    def may_contain_sudoers(self, directory: str) -> bool:
        """Whether sudo's rules may be in this directory, or further below."""
        return any(is_within(path, directory) for path in self.sudo_files | self.sudo_directories)

    def may_contain_sshd_files(self, directory: str) -> bool:
        """Whether a part of sshd's configuration may be in this directory, or further below."""
        if is_within(directory, _SSHD_DIRECTORY):
            return True
        return any(is_within(path, directory) for path in (_SSHD_DIRECTORY, *self.included_patterns))

    def explain_lockout(self, new: PushedFile, old: str | None) -> str:
        """Return why logins would fail with the new file, or "". Call it only for a file that logins `depend_on`.

        `old` is the present content. It is None if there is no such file, and "" if the file is unreadable.
        """
        if new.path == "/etc/nologin":
            return "it refuses every login but root's"
        if self.is_sudoers(new.path):
            return _check_sudoers(new)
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

    def describe_risk(self, new: PushedFile, old: str | None) -> str:
        """Return how the new file may make logins fail although `explain_lockout` has found nothing, or ""."""
        if new.text == old:
            return ""
        if _UNCHECKED.fullmatch(new.path):
            return f"a mistake in {clean(new.path)} can lock you out"
        if new.path in self.key_files:
            old_options = {key: options.strip() for options, _type, key, _comment in _KEY.findall(old or "")}
            for options, _type, key, _comment in _KEY.findall(new.text or ""):
                if options.strip() not in ("", old_options.get(key)):
                    return f"the options of a key in {clean(new.path)} were not checked"
        return ""

    def explain_sshd_lockout(self, old_text: str, new_text: str) -> str:
        """Return which setting of sshd would refuse our own login, or "". Each text is a whole configuration.

        A setting that keeps its value is not judged, because we have logged in with it.
        """
        old_settings = self._read_own_settings(old_text)
        new_settings = self._read_own_settings(new_text)
        for name in _ACCESS_SETTINGS:
            old_words = old_settings.get(name.lower(), [])
            words = new_settings.get(name.lower(), [])
            if words and words != old_words and self._refuses_own_login(name, words, old_words):
                value = " ".join(words)
                return clean(f"`{name} {value}` shuts out {self.own.name}")
        return ""

    def _read_own_settings(self, text: str) -> dict[str, list[str]]:
        """Return the words of each setting that applies to our login, by its name in lower case."""
        general: dict[str, list[str]] = {}
        for_us: dict[str, list[str]] = {}  # from the Match blocks for our login, which override `general`
        section = general
        for written_name, value in _SETTING.findall(text):
            name = written_name.lower()
            words = _split_value(value)
            if name in _LIST_SETTINGS:
                section.setdefault(name, []).extend(words)
            elif name != "match":
                section.setdefault(name, words)
            elif value.strip().lower() == "all":  # this ends a block
                section = general
            else:
                criteria = _split_value(value.replace("=", " "))  # `User=ann` is the same as `User ann`
                section = for_us if self._is_own_block(criteria) else {}
        return _DEFAULT_SETTINGS | general | for_us

    def _is_own_block(self, criteria: Sequence[str]) -> bool:
        """Whether a Match block is known to apply to our login. `criteria` are like `User ann,bob Group lab`."""
        own_names = {"user": [self.own.name], "group": self.groups}
        for kind, pattern_list in zip(criteria[::2], criteria[1::2], strict=False):
            names = own_names.get(kind.lower(), [])  # none for other kinds, such as Address
            patterns = pattern_list.split(",")
            excluded = [pattern.removeprefix("!") for pattern in patterns if pattern.startswith("!")]
            if not _matches_any(names, patterns) or _matches_any(names, excluded):
                return False
        return len(criteria) >= 2

    def _refuses_own_login(self, setting: str, words: Sequence[str], old_words: Sequence[str]) -> bool:
        """Whether one of the `_ACCESS_SETTINGS` refuses our own login, if `words` replace its value `old_words`."""
        match setting:
            case "PermitRootLogin":
                return self.own.uid == "0" and words[0].lower() in ("no", "forced-commands-only")
            case "PubkeyAuthentication":
                return words[0].lower() == "no"
            case "AuthenticationMethods":
                return {"any", "publickey", *old_words}.isdisjoint(words)
            case "AuthorizedKeysFile":  # a file that sshd has not read so far may lack our key
                old_files = {_expand_key_pattern(word, self.own) for word in old_words}
                return old_files.isdisjoint(_expand_key_pattern(word, self.own) for word in words)
            case "ListenAddress":
                return bool(self.address) and not any(_may_listen_at(word, self.address, self.port) for word in words)
            case "Port":
                return bool(self.port) and self.port not in words
            case "AllowUsers":
                return not _matches_any([self.own.name], words)
            case "AllowGroups":
                return not _matches_any(self.groups, words)
            case "DenyUsers":
                return _matches_any([self.own.name], words)
            case "DenyGroups":
                return _matches_any(self.groups, words)
            case "ForceCommand":  # any other command may be a wrapper that runs ours
                return words[0] == "internal-sftp"
            case "AddressFamily":
                other_family = "inet" if ":" in self.address else "inet6"
                return bool(self.address) and words[0].lower() == other_family
            case "MaxSessions":
                return words[0] == "0"
        return False


def is_match_line(line: str) -> bool:
    """Whether a line of sshd_config begins a Match block."""
    setting = _SETTING.match(line)
    return setting is not None and setting[1].lower() == "match"


def find_included_patterns(text: str) -> list[str]:
    """Return the absolute patterns that the `Include` lines in a text of sshd_config name."""
    patterns = []
    for name, value in _SETTING.findall(text):
        if name.lower() == "include":
            # A line can have several patterns, each with or without quotes.
            patterns += [quoted or plain for quoted, plain in re.findall(r'"([^"]+)"|(\S+)', value)]
    return [posixpath.normpath(posixpath.join(_SSHD_DIRECTORY, pattern)) for pattern in patterns]


def matches_sshd_pattern(path: str, pattern: str) -> bool:
    """Whether the absolute pattern of an `Include` matches a path. As in a shell, `*` does not match hidden files."""
    if not fnmatch.fnmatchcase(path, pattern):  # a quick test first, in which `*` also matches slashes
        return False
    is_hidden = posixpath.basename(path).startswith(".") and not posixpath.basename(pattern).startswith(".")
    return not is_hidden and PurePosixPath(path).match(pattern)


def _parse_passwd(text: str) -> dict[str, Account]:
    """Return the accounts in the text of /etc/passwd, by name."""
    accounts = {}
    for line in text.splitlines():
        fields = line.split(":")
        if len(fields) == _PASSWD_FIELDS:
            name, _password, uid, _gid, _comment, home, _shell = fields
            accounts[name] = Account(name, uid, posixpath.normpath(home))
    return accounts


def _split_value(value: str) -> list[str]:
    """Split the value of a setting in sshd_config into words, without quotes."""
    return value.replace('"', "").split()


def _expand_key_pattern(pattern: str, account: Account) -> str:
    """Return the path that a value of AuthorizedKeysFile, such as `/etc/ssh/keys/%u`, means for an account."""
    path = pattern.replace("%h", account.home).replace("%u", account.name).replace("%U", account.uid)
    return posixpath.normpath(posixpath.join(account.home, path))


def _matches_any(names: Sequence[str], patterns: Sequence[str]) -> bool:
    """Whether one of the names matches one of the patterns. In a pattern `USER@HOST`, the host is ignored."""
    for pattern in patterns:
        name_pattern, _, _host = pattern.partition("@")
        if any(fnmatch.fnmatchcase(name, name_pattern) for name in names):
            return True
    return False


def _may_listen_at(value: str, address: str, port: str) -> bool:
    """Whether a value of ListenAddress, such as `10.0.0.1:22` or `[::1]:22`, may cover this address and port."""
    host = value
    has_port = "]:" in value or value.count(":") == 1  # other colons belong to an IPv6 address
    if has_port:
        host, _, listed_port = value.rpartition(":")
        if port and listed_port != port:
            return False
    try:
        listed = ipaddress.ip_address(host.strip("[]"))
        own = ipaddress.ip_address(address)
    except ValueError:  # a host name
        return True
    return listed == own or (listed.is_unspecified and listed.version == own.version)


def _check_keys(account: Account, new: PushedFile, old: str | None) -> str:
    """Return why sshd would ignore a new authorized_keys, or a key that the `old` text has. Otherwise ""."""
    if new.text is None:
        return "" if old is None else "it replaces the keys with a link or directory"

    # sshd ignores a key whose type is misspelt.
    new_keys = {key for _options, key_type, key, _comment in _KEY.findall(new.text) if _has_type(key, key_type)}
    lost = []
    for _options, key_type, key, comment in _KEY.findall(old or ""):
        if key not in new_keys and _has_type(key, key_type):
            lost.append(comment.strip() or f"…{key[-12:]}")  # name a key by its comment, or else by its end
    if lost:
        noun = "keys" if len(lost) > 1 else "key"
        labels = clean(", ".join(lost), 200)
        return f"it lacks the {noun} {labels}"

    # sshd reads the file with the rights of the account, and accepts only the account or root as its owner.
    # If the account could not read the file, the message suggests making it the owner too.
    read_bits = stat.S_IRUSR if new.owner == account.name else (stat.S_IRGRP | stat.S_IROTH)
    is_readable = new.mode & read_bits or account.uid == "0"  # root can read any file
    if new.owner not in (account.name, "root") or not is_readable:
        return clean(f"it would belong to {new.owner}, not to {account.name}; add --chown {account.name}")
    if new.mode & (stat.S_IWGRP | stat.S_IWOTH):
        return "others could write to it; add --chmod go-w"
    return ""


def _has_type(key: str, key_type: str) -> bool:
    """Whether a key in base64 is of this type. It begins with the length of its type's name, and that name."""
    name = key_type.encode("utf-8", "replace")
    start = len(name).to_bytes(4, "big") + name
    whole_groups = key[: len(key) // 4 * 4]  # base64 has groups of four characters
    return base64.b64decode(whole_groups).startswith(start)


def _check_sudoers(new: PushedFile) -> str:
    """Return why sudo would ignore a file with rules because of its owner or mode, or ""."""
    if new.text is None:  # the owner and mode of a link do not matter
        return ""
    if new.owner not in ("root", "0"):
        return f"it would belong to {new.owner}; add --chown root"
    if new.mode & stat.S_IWOTH:
        return "everybody could write to it; add --chmod 440"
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
