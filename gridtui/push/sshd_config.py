"""Read the text of sshd's configuration, and decide whether its settings would refuse our own login. No I/O.

The rules are those of sshd_config(5).
"""

from __future__ import annotations

import fnmatch
import ipaddress
import posixpath
import re
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import PurePosixPath
from typing import NamedTuple

from ..model import clean

SSHD_DIRECTORY = "/etc/ssh"
SSHD_DROP_INS = "/etc/ssh/sshd_config.d/*.conf"
_FIRST_PERSON_UID = 1000
_NOBODY_UID = "65534"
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
SETTING = re.compile(r"^[ \t]*(\w+)[ \t=]+([^#\n]*)", re.M)
"""Finds the name and the value in each line of sshd_config, such as `Port 22` or `Port=22`."""


class Account(NamedTuple):
    """A user account on the node."""

    name: str
    uid: str
    home: str

    @property
    def is_person(self) -> bool:
        """Whether the uid is one that distributions give to people, and not to services."""
        return self.uid.isdecimal() and int(self.uid) >= _FIRST_PERSON_UID and self.uid != _NOBODY_UID


@dataclass(frozen=True, slots=True)
class OwnLogin:
    """How gridtui has logged in to a node."""

    account: Account
    groups: Sequence[str]
    """The names of the account's groups."""
    port: str
    """The port at which it has reached sshd. Empty if it is unknown."""
    address: str
    """The node's address at which it has reached sshd. Empty if it is unknown."""

    def explain_lockout(self, old_text: str, new_text: str) -> str:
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
                return clean(f"`{name} {value}` shuts out {self.account.name}")
        return ""

    def _read_own_settings(self, text: str) -> dict[str, list[str]]:
        """Return the words of each setting that applies to our login, by its name in lower case."""
        general: dict[str, list[str]] = {}
        for_us: dict[str, list[str]] = {}  # from the Match blocks for our login, which override `general`
        section = general
        for written_name, value in SETTING.findall(text):
            name = written_name.lower()
            words = split_value(value)
            if name in _LIST_SETTINGS:
                section.setdefault(name, []).extend(words)
            elif name != "match":
                section.setdefault(name, words)
            elif value.strip().lower() == "all":  # this ends a block
                section = general
            else:
                criteria = split_value(value.replace("=", " "))  # `User=ann` is the same as `User ann`
                section = for_us if self._is_own_block(criteria) else {}
        return _DEFAULT_SETTINGS | general | for_us

    def _is_own_block(self, criteria: Sequence[str]) -> bool:
        """Whether a Match block is known to apply to our login. `criteria` are like `User ann,bob Group lab`."""
        own_names = {"user": [self.account.name], "group": self.groups}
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
                return self.account.uid == "0" and words[0].lower() in ("no", "forced-commands-only")
            case "PubkeyAuthentication":
                return words[0].lower() == "no"
            case "AuthenticationMethods":
                return {"any", "publickey", *old_words}.isdisjoint(words)
            case "AuthorizedKeysFile":  # a file that sshd has not read so far may lack our key
                old_files = {expand_key_pattern(word, self.account) for word in old_words}
                return old_files.isdisjoint(expand_key_pattern(word, self.account) for word in words)
            case "ListenAddress":
                return bool(self.address) and not any(_may_listen_at(word, self.address, self.port) for word in words)
            case "Port":
                return bool(self.port) and self.port not in words
            case "AllowUsers":
                return not _matches_any([self.account.name], _drop_hosts(words))
            case "AllowGroups":
                return not _matches_any(self.groups, words)
            case "DenyUsers":
                return _matches_any([self.account.name], _drop_hosts(words))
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
    setting = SETTING.match(line)
    return setting is not None and setting[1].lower() == "match"


def find_included_patterns(text: str) -> list[str]:
    """Return the absolute patterns that the `Include` lines in a text of sshd_config name."""
    patterns = []
    for name, value in SETTING.findall(text):
        if name.lower() == "include":
            # A line can have several patterns, each with or without quotes.
            patterns += [quoted or plain for quoted, plain in re.findall(r'"([^"]+)"|(\S+)', value)]
    return [posixpath.normpath(posixpath.join(SSHD_DIRECTORY, pattern)) for pattern in patterns]


def matches_sshd_pattern(path: str, pattern: str) -> bool:
    """Whether the absolute pattern of an `Include` matches a path. As in a shell, `*` does not match hidden files."""
    if not fnmatch.fnmatchcase(path, pattern):  # a quick test first, in which `*` also matches slashes
        return False
    is_hidden = posixpath.basename(path).startswith(".") and not posixpath.basename(pattern).startswith(".")
    return not is_hidden and PurePosixPath(path).match(pattern)


def split_value(value: str) -> list[str]:
    """Split the value of a setting in sshd_config into words, without quotes. `"domain users"` is one word."""
    words = re.findall(r'(?:"[^"]*"|\\ |\S)+', value)
    return [word.replace('"', "").replace("\\ ", " ") for word in words]


def expand_key_pattern(pattern: str, account: Account) -> str:
    """Return the path that a value of AuthorizedKeysFile, such as `/etc/ssh/keys/%u`, means for an account."""
    path = pattern.replace("%h", account.home).replace("%u", account.name).replace("%U", account.uid)
    return posixpath.normpath(posixpath.join(account.home, path))


def _matches_any(names: Sequence[str], patterns: Sequence[str]) -> bool:
    """Whether one of the names matches one of the patterns."""
    return any(fnmatch.fnmatchcase(name, pattern) for pattern in patterns for name in names)


def _drop_hosts(entries: Sequence[str]) -> list[str]:
    """Return the users in entries such as `USER@HOST`. Only AllowUsers and DenyUsers have hosts."""
    return [entry.partition("@")[0] for entry in entries]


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
