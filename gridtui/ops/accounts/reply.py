"""Parses the reply of the node's script into facts. It judges nothing.

The reply is a line `node:IS_ROOT:TIME`, the records below, and a line `end`. A name may have any character but the
colon. A "service" is a source of accounts in nsswitch.conf(5), and a "directory" is one that asks another machine.

    directory:SERVICE:STATE            see `DirectoryState`; a directory may have several
    account:NAME:UID:GID:SERVICE:HOW:HOME:SHELL     HOW is `listed`, or `found` by its name or uid
    twin:NAME:SERVICE                  this service has another account of that name
    group:GID:NAME:MEMBERS             at most two members, with a comma
    member:NAME:GID GID...             further groups of an account
    shadow:NAME:STATE:EXPIRY:INACTIVE  see `Password`; EXPIRY counts the days since 1970, and may be empty
    no_shell:SHELL                     this shell is not installed
    home:UID:NAME                      a directory in /home, and its owner
    login:NAME:WHEN                    a time in UTC, or `now`

    representatives:NAME:SSHD:SUDO     the accounts whose answers from sshd and sudo also hold for this one
    sshd:NAME:KEYWORD:VALUE            a line of `sshd -T`, with the keyword in lower case
    sshd_version:MAJOR:MINOR
    sshd_is_debians                    sshd has Debian's patches
    sshd_unloaded:PATH                 this part of sshd's configuration has changed since sshd has read it
    by_address                         sshd's settings for logins depend on the client's address
    sudo_answer:NAME                   `sudo -l` has answered
    sudo:NAME:RULE                     a rule as `sudo -l` prints it
    pam:TYPE:MODULE:CONTROL:OPTIONS    a rule of PAM for sshd
    access:LINE                        a rule of pam_access
    sssd:KEY:VALUE                     a setting of sssd, or `domain` and its name
    nslcd_filter                       nslcd has a `pam_authz_search`
    nslcd_exact                        nslcd takes a name only in its own case

    key:NAME:LINE                      an authorized key, as `ssh-keygen -l` prints it
    key_limit:NAME:LIMIT               one of those keys gives no ordinary login; see `KeyLimit`
    key_file:NAME                      a file with keys; its records `checked` follow
    checked:NAME:PATH                  that file, and then each directory that sshd checks with StrictModes
    mode:MODE:UID:GID:PATH
    hidden:NAME:REASON                 a file with keys was not read: `unreadable`, `long`, `unmounted` or `dead`
"""

from __future__ import annotations

import re
from collections import defaultdict
from collections.abc import Iterable, Iterator
from dataclasses import dataclass, field
from enum import StrEnum
from typing import NamedTuple

DAY = 86400
LOCAL = "files"
"""The service that reads /etc/passwd."""
_HEADER = re.compile(r"^node:(?P<is_root>[01]):(?P<time>\d{1,11})$", re.M)
_NUMBER = re.compile(r"[0-9]{1,10}")


class DirectoryState(StrEnum):
    """What a directory has said when it was asked for all accounts. The worst comes last."""

    LISTED = "listed"
    UNLISTED = "unlisted"
    """It does not enumerate its accounts."""
    CUT = "cut"
    """Its list is incomplete."""
    OFFLINE = "offline"
    """sssd answers from its cache."""
    DOWN = "down"
    HANGS = "hangs"

    @property
    def is_failure(self) -> bool:
        return self in (DirectoryState.OFFLINE, DirectoryState.DOWN, DirectoryState.HANGS)


class KeyLimit(StrEnum):
    """Why an authorized key gives no ordinary login. The strictest comes last. See AUTHORIZED_KEYS in sshd(8)."""

    TERMINAL = "terminal"
    """It has the option `restrict` or `no-pty`."""
    ADDRESS = "address"
    """It has the option `from`."""
    COMMAND = "command"
    REVOCABLE = "revocable"
    """sshd has a list of revoked keys that was not read."""
    AUTHORITY = "authority"
    """It has the option `cert-authority`."""
    REFUSED = "refused"
    """It is revoked, or too weak for sshd."""


class Password(NamedTuple):
    """What shadow(5) says about an account."""

    state: str
    """`locked`, `none`, `empty` or `set`; or `unused` if nsswitch.conf ignores it, and PAM reads only its expiry."""
    expiry: int | None
    """When the account expires, in seconds since the epoch."""
    is_inactive: bool
    """Whether the password has expired so long ago that PAM refuses the account, even with a key."""


class Group(NamedTuple):
    name: str
    members: tuple[str, ...]
    """At most two of those for whom it is not the primary group."""


class Mode(NamedTuple):
    """The permissions and the owners of a file."""

    bits: int
    uid: int
    gid: int


class PamRule(NamedTuple):
    module: str
    control: str
    options: str


@dataclass(slots=True)
class AccountFacts:
    """What the node has said about one account."""

    name: str
    uid: int
    gids: list[int]
    """The primary group comes first."""
    service: str
    is_listed: bool
    """Whether its service has listed it. If not, it was found by its name or uid."""
    shell: str
    groups: tuple[str, ...] = ()
    """The names of its groups. A group without a name has its number."""
    twins: list[str] = field(default_factory=list)
    """The other services that have an account of this name."""
    password: Password | None = None
    sshd: dict[str, list[str]] = field(default_factory=dict)
    """The values of each of sshd's settings for this account. Empty if they are not known."""
    sudo_rules: list[str] | None = None
    key_lines: list[str] = field(default_factory=list)
    key_limits: list[KeyLimit] = field(default_factory=list)
    """One for each of those keys that has a limit."""
    key_files: list[list[str]] = field(default_factory=list)
    """For each file with keys: its path, and the directories that sshd checks."""
    hidden: str = ""
    """Why a file with its keys was not read."""


class NodeFacts:
    """What a node has said about its accounts. Raises ValueError if the reply is incomplete or invalid."""

    def __init__(self, text: str) -> None:
        header = _HEADER.search(text)
        if header is None or not text.endswith("\nend\n"):
            raise ValueError("incomplete reply from the node")
        self.is_root = header["is_root"] == "1"
        self.now = int(header["time"])

        self._lines = text[header.end() :].split("\n")
        self._records: dict[str, list[str]] = defaultdict(list)
        for line in self._lines:
            kind, _, fields = line.partition(":")
            self._records[kind].append(fields)

        self.groups = self._parse_groups()
        self.accounts = self._parse_accounts()
        self.directories = self._parse_directories()
        self.modes = self._parse_modes()
        self.missing_shells = set(self._records["no_shell"])
        self.homes = [(_parse_number(uid), name) for uid, name in self._split("home", 2)]
        self.logins = _group_values(self._split("login", 2))
        self.seen_names = list(self.logins)
        """All who have logged in, also if they have no account."""

        self.sshd_version = self._parse_sshd_version()
        self.is_sshd_debians = bool(self._records["sshd_is_debians"])
        self.unloaded_sshd_paths = self._records["sshd_unloaded"]
        self.is_sshd_by_address = bool(self._records["by_address"])
        self.pam: dict[str, list[PamRule]] = defaultdict(list)
        """The rules of each type, such as `auth`."""
        for kind, *rule in self._split("pam", 4):
            self.pam[kind].append(PamRule(*rule))
        self.access_rules = self._records["access"]
        self.sssd = _group_values(self._split("sssd", 2))
        self.has_nslcd_filter = bool(self._records["nslcd_filter"])
        self.is_nslcd_exact = bool(self._records["nslcd_exact"])

        self.primary_members: dict[int, set[int]] = defaultdict(set)
        """The uids of the listed accounts, by their primary group."""
        for account in self.accounts.values():
            if account.is_listed:
                self.primary_members[account.gids[0]].add(account.uid)

        self._add_groups()
        self._add_rights()
        self._add_keys()

    @property
    def failed_directory(self) -> str:
        """A directory that does not answer, or ""."""
        return next((service for service, state in self.directories.items() if state.is_failure), "")

    def _split(self, kind: str, count: int) -> Iterator[list[str]]:
        """Yield the `count` fields of each record of this kind. The last field may have colons."""
        for record in self._records[kind]:
            fields = record.split(":", count - 1)
            if len(fields) != count:
                raise ValueError(f"invalid reply from the node: {kind}:{record}")
            yield fields

    def _split_by_account(self, kind: str, count: int) -> Iterator[tuple[AccountFacts, list[str]]]:
        """Like `_split`, for records that begin with a name. Those of other names than our accounts are skipped."""
        for name, *fields in self._split(kind, count):
            if name in self.accounts:
                yield self.accounts[name], fields

    def _parse_groups(self) -> dict[int, Group]:
        groups: dict[int, Group] = {}
        for gid, name, members in self._split("group", 3):
            if _NUMBER.fullmatch(gid):  # libc skips other lines of /etc/group too
                groups.setdefault(int(gid), Group(name, tuple(filter(None, members.split(",")))))
        return groups

    def _parse_accounts(self) -> dict[str, AccountFacts]:
        accounts = {}
        for name, uid, gid, service, how, _home, shell in self._split("account", 7):
            if _NUMBER.fullmatch(uid) and _NUMBER.fullmatch(gid):  # libc skips other lines of /etc/passwd too
                accounts[name] = AccountFacts(name, int(uid), [int(gid)], service, how == "listed", shell)
        return accounts

    def _parse_directories(self) -> dict[str, DirectoryState]:
        """Return the worst state of each directory."""
        order = list(DirectoryState)
        states = {}
        for service, words in _group_values(self._split("directory", 2)).items():
            states[service] = max(map(DirectoryState, words), key=order.index)
        # A server's size limit cuts the list without a word. It shows if another account can be looked up.
        for account in self.accounts.values():
            if not account.is_listed and states.get(account.service) is DirectoryState.LISTED:
                states[account.service] = DirectoryState.CUT
        return states

    def _parse_modes(self) -> dict[str, Mode]:
        return {
            path: Mode(int(bits, 8), _parse_number(uid), _parse_number(gid))
            for bits, uid, gid, path in self._split("mode", 4)
        }

    def _parse_sshd_version(self) -> tuple[int, int] | None:
        for major, minor in self._split("sshd_version", 2):
            return _parse_number(major), _parse_number(minor)
        return None

    def _add_groups(self) -> None:
        for account, (gids,) in self._split_by_account("member", 2):
            account.gids += [int(gid) for gid in gids.split() if _NUMBER.fullmatch(gid)]
        for account in self.accounts.values():
            names = [self.groups[gid].name if gid in self.groups else str(gid) for gid in account.gids]
            account.groups = tuple(dict.fromkeys(names))

    def _add_rights(self) -> None:
        for account, (service,) in self._split_by_account("twin", 2):
            account.twins.append(service)
        for account, (state, day, is_inactive) in self._split_by_account("shadow", 4):
            expiry = int(day) * DAY if re.fullmatch(r"[0-9]{1,6}", day) else None
            account.password = Password(state, expiry, is_inactive == "1")

        settings: dict[str, dict[str, list[str]]] = defaultdict(dict)
        for name, keyword, value in self._split("sshd", 3):
            settings[name].setdefault(keyword, []).append(value)
        rules = _group_values(self._split("sudo", 2))
        answered = set(self._records["sudo_answer"])
        for account, (for_sshd, for_sudo) in self._split_by_account("representatives", 3):
            account.sshd = settings[for_sshd]
            if for_sudo in answered:
                account.sudo_rules = rules[for_sudo]

    def _add_keys(self) -> None:
        for account, (line,) in self._split_by_account("key", 2):
            account.key_lines.append(line)
        for account, (limit,) in self._split_by_account("key_limit", 2):
            account.key_limits.append(KeyLimit(limit))
        for account, (reason,) in self._split_by_account("hidden", 2):
            account.hidden = reason

        # The order of these two kinds of records matters.
        paths: list[str] = []
        for line in self._lines:
            kind, _, fields = line.partition(":")
            if kind == "key_file" and fields in self.accounts:
                paths = []
                self.accounts[fields].key_files.append(paths)
            elif kind == "checked":
                paths.append(fields.partition(":")[2])


def _parse_number(text: str) -> int:
    if not _NUMBER.fullmatch(text):
        raise ValueError(f"invalid number in the node's reply: {text}")
    return int(text)


def _group_values(pairs: Iterable[list[str]]) -> dict[str, list[str]]:
    """Return the values of each key. A key that does not occur has an empty list."""
    values: dict[str, list[str]] = defaultdict(list)
    for key, value in pairs:
        values[key].append(value)
    return values
