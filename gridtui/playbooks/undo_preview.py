"""Finds what an undo of shipped playbooks would take away from a node. undo_preview.sh is the node's part.

A "shipped" playbook is one that comes with gridtui. Its undo restores what was there before, but by now people may rely
on what it has set up.
"""

from __future__ import annotations

import fnmatch
from collections import defaultdict
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from .._base.scripts import read_stripped_script
from ..model import clean
from ..ssh import quote
from .catalogue import shipped

LOST_EDITS = "the edits in {} (a copy goes to /var/backups/gridtui), and any login that depends on them"
_PROTECTIONS = {
    "policy": "the owner's limits on guests",
    "sandbox": "the isolation and the limits of jobs",
    "updates": (
        "the automatic security updates that gridtui has set up, with their exceptions: "
        "if the node has automatic updates of its own, they may upgrade GPU drivers"
    ),
    "ids": "intrusion detection: bans after failed logins, audit rules and checks of files",
    "firewall": "its firewall: the ports that gridtui has closed are open again",
    "mesh": "the encrypted network between the nodes",
    "ssh": "SSH hardening: passwords, old algorithms and all users may be allowed again",
    "base": "the stricter kernel settings",
}
"""What a node loses with each playbook."""
_FALSE = ("false", "no", "off", "0")
"""The words that Ansible reads as false."""

# The keywords of sshd_config(5) that decide who can log in, by the kind of change that may end a login.
_ENABLED = (
    "PubkeyAuthentication",
    "PasswordAuthentication",
    "KbdInteractiveAuthentication",
    "GSSAPIAuthentication",
    "KerberosAuthentication",
    "HostbasedAuthentication",
    "UsePAM",
)
"""These end logins if they change from yes to no."""
_OFFERED = (
    "AuthorizedKeysFile",
    "AuthorizedKeysCommand",
    "AuthorizedKeysCommandUser",
    "AuthorizedPrincipalsFile",
    "AuthorizedPrincipalsCommand",
    "AuthorizedPrincipalsCommandUser",
    "TrustedUserCAKeys",
    "PubkeyAcceptedAlgorithms",
    "PubkeyAcceptedKeyTypes",
    "CASignatureAlgorithms",
    "HostKeyAlgorithms",
    "KexAlgorithms",
    "Ciphers",
    "MACs",
    "Port",
)
"""These end logins if one of their values disappears."""
_ALLOWED = ("AllowUsers", "AllowGroups")
"""These end logins if a value disappears while others remain. Without any value, everyone is allowed."""
_DEMANDED = ("AuthenticationMethods", "AuthorizedPrincipalsFile", "ForceCommand", "ChrootDirectory", "RevokedKeys")
"""These end logins if they get a new value, because it is a new condition."""
_ORDERED = ("PermitRootLogin", "RequiredRSASize", "MaxAuthTries", "ListenAddress")
"""Each of these has its own order of strictness."""
_UNSET = {"none", "any"}
"""What `sshd -T` prints for a keyword that is not set."""
_ROOT_LOGINS = ("no", "forced-commands-only", "prohibit-password", "yes")
"""The values of PermitRootLogin, beginning with the strictest."""
_ANY_ADDRESS = {"0.0.0.0", "[::]"}  # noqa: S104 - only compared

_Settings = Mapping[str, list[str]]
"""The words that `sshd -T` has printed for each keyword, which is in lower case."""


@dataclass(frozen=True, slots=True)
class LoginChange:
    """A setting of sshd that changes with the undo, and that someone's login may depend on."""

    keyword: str
    now: str
    after: str

    def describe(self) -> str:
        who = "root" if self.keyword == "PermitRootLogin" else "people"
        return f"sshd's `{self.keyword} {self.now}`, which becomes `{self.after}`; that may lock out {who}"

    def describe_remedy(self) -> str:
        return f"copy gridtui's lines for {self.keyword} to the top of /etc/ssh/sshd_config"


@dataclass(frozen=True, slots=True)
class UndoPreview:
    """What an undo does beyond taking back gridtui's own changes."""

    applied: tuple[str, ...]
    """The playbooks, among those to undo, that have been applied to the node."""
    removed_packages: tuple[str, ...]
    kept_packages: tuple[str, ...]
    edited: tuple[str, ...]
    """The configuration files that people have edited or added, and that go to a backup."""
    referring: tuple[str, ...]
    """People's own files that name a file which the undo removes."""
    unit_additions: tuple[str, ...]
    """People's drop-ins and links that only work through a unit which the undo removes."""
    kept_groups: tuple[str, ...]
    left_groups: tuple[str, ...]
    """The groups that lose the members whom a playbook has added, each as `NAME (MEMBERS)`."""
    removed_accounts: Mapping[str, str]
    """The home of each account that is removed, by the account's name."""
    keyless_accounts: tuple[str, ...]
    """The accounts that stay, but lose the keys that `base` has added."""
    firewall_copies: tuple[str, ...]
    """People's own files that would load gridtui's firewall again."""
    login_changes: tuple[LoginChange, ...]
    refusal: str
    """Why the undo would not start, or ""."""

    def list_losses(self) -> list[tuple[str, str]]:
        """Return what the node loses besides packages and accounts, each with the way to keep it, or with "".

        Each loss is a phrase that fits after "removes".
        """
        templates = (
            (self.edited, LOST_EDITS),
            (self.referring, "a file that is named in your own {}, which may then fail to load"),
            (self.unit_additions, "the service that your own {} extends, and with it all that you have added there"),
            (self.left_groups, "the members of the group {}, and any login or access that you have tied to it"),
            (self.keyless_accounts, "the keys that base has added to the account {}"),
            (self.firewall_copies, "the firewall only until the next load of your own {}, which has a copy of it"),
        )
        losses = []
        for names, template in templates:
            if names:
                what = template.format(", ".join(names))
                losses.append((what, ""))
        losses += [(change.describe(), change.describe_remedy()) for change in self.login_changes]
        return losses


def list_protections(playbooks: Sequence[str]) -> list[str]:
    """Describe the protections that a node loses if these playbooks are undone."""
    return [_PROTECTIONS[name] for name in playbooks if name in _PROTECTIONS]


def removes_packages(variables: Mapping[str, Any]) -> bool:
    """Whether an undo removes the packages that the playbooks have installed. By default it does."""
    return str(variables.get("gridtui_remove_packages")).lower() not in _FALSE


def read_shared_functions() -> str:
    """Return the shell functions with which the role `record` finds what people have made their own."""
    return read_stripped_script(shipped() / "roles/record/files/adopted.sh")


def build_script(playbooks: Sequence[str], variables: Mapping[str, Any]) -> str:
    """Return the script for root whose output `parse_preview` reads."""
    removes_packages_flag = "1" if removes_packages(variables) else "0"
    arguments = quote(removes_packages_flag, *playbooks)
    preview_script = read_stripped_script(Path(__file__).with_suffix(".sh"))
    return "\n".join([f"set -- {arguments}", read_shared_functions(), preview_script])


def parse_preview(output: str) -> UndoPreview:
    """Parse the output of undo_preview.sh, in which each line is `KIND VALUE`."""
    reply: dict[str, list[str]] = defaultdict(list)
    for line in output.splitlines():
        kind, _, value = line.partition(" ")
        reply[kind].append(clean(value, 2000))

    return UndoPreview(
        applied=tuple(reply["applied"]),
        removed_packages=tuple(sorted(reply["removable"])),
        kept_packages=tuple(reply["kept"]),
        edited=tuple(reply["edited"]),
        referring=tuple(reply["referring"]),
        unit_additions=tuple(reply["unit_addition"]),
        kept_groups=tuple(reply["group"]),
        left_groups=tuple(reply["left_group"]),
        removed_accounts=_parse_accounts(reply["account"]),
        keyless_accounts=tuple(reply["keyless"]),
        firewall_copies=tuple(reply["firewall_copy"]),
        login_changes=_compare_logins(_parse_settings(reply["sshd_now"]), _parse_settings(reply["sshd_after"])),
        refusal="; ".join(reply["refusal"]),
    )


def _parse_accounts(lines: Sequence[str]) -> dict[str, str]:
    """Parse lines of the form `NAME:HOME`, and return the homes by name."""
    homes = {}
    for line in lines:
        name, _, home = line.partition(":")
        homes[name] = home
    return homes


def _parse_settings(lines: Sequence[str]) -> _Settings:
    """Parse the lines that `sshd -T` has printed, such as `allowusers ann bob`. A missing keyword reads as []."""
    settings: dict[str, list[str]] = defaultdict(list)
    for line in lines:
        keyword, _, value = line.partition(" ")
        value = value.replace("without-password", "prohibit-password")  # two names for the same value
        settings[keyword.lower()] += value.split()
    return settings


def _compare_logins(now: _Settings, after: _Settings) -> tuple[LoginChange, ...]:
    """Return the differences between sshd's settings now and after the undo that could end someone's login."""
    # sshd prints nothing for an invalid configuration, so there is nothing to compare. No warning is needed either:
    # the undo refuses to leave an invalid configuration behind, and it may repair one that is invalid now.
    if not now or not after:
        return ()

    changes = []
    for keyword in _drop_duplicates([*_ORDERED, *_ENABLED, *_OFFERED, *_ALLOWED, *_DEMANDED]):
        old = _drop_duplicates(now[keyword.lower()])
        new = _drop_duplicates(after[keyword.lower()])
        if old != new and _is_stricter(keyword, old, new):
            changes.append(LoginChange(keyword, " ".join(old), " ".join(new)))
    return tuple(changes)


def _drop_duplicates(words: Sequence[str]) -> list[str]:
    return list(dict.fromkeys(words))


def _is_stricter(keyword: str, old: Sequence[str], new: Sequence[str]) -> bool:
    """Whether a setting of sshd could refuse a login that it accepted before. `old` and `new` are its values' words.

    The two values must differ.
    """
    if keyword in _ENABLED:
        return "yes" in old  # the values differ, so the new one is no
    # AuthorizedPrincipalsFile is in both _DEMANDED and _OFFERED, so it may reach both of the next two tests.
    will_be_set = any(word not in _UNSET for word in new)
    if keyword in _DEMANDED and will_be_set:
        return True
    if keyword in _OFFERED:
        withdrawn = _split_lists(old) - _split_lists(new) - _UNSET
        return bool(withdrawn)
    if keyword in _ALLOWED:
        if not new:
            return False  # everyone is allowed
        return not all(_matches_any(name, new) for name in old)
    if keyword == "PermitRootLogin":
        return _is_root_login_stricter(old, new)
    if keyword == "RequiredRSASize":
        return _parse_number(new) > _parse_number(old)
    if keyword == "MaxAuthTries":
        return _parse_number(new) < _parse_number(old)
    if keyword == "ListenAddress":
        new_hosts = _list_hosts(new)
        if new_hosts & _ANY_ADDRESS:
            return False  # sshd will listen on all addresses
        return not _list_hosts(old).issubset(new_hosts)
    return False


def _is_root_login_stricter(old: Sequence[str], new: Sequence[str]) -> bool:
    """Whether the new value of PermitRootLogin is the stricter one. If both are unknown, assume that it is."""
    # Go from the strictest value to the most lenient. The side whose value comes first is the stricter one.
    for value in _ROOT_LOGINS:
        if value in old:
            return False
        if value in new:
            return True
    return True


def _split_lists(words: Sequence[str]) -> set[str]:
    """Return all entries of words that may be lists with commas, such as `aes128-ctr,aes256-ctr`."""
    entries: set[str] = set()
    for word in words:
        entries.update(word.split(","))
    return entries


def _matches_any(name: str, patterns: Sequence[str]) -> bool:
    return any(fnmatch.fnmatchcase(name, pattern) for pattern in patterns)


def _parse_number(words: Sequence[str]) -> int:
    """Return the number that a setting holds, or 0 if it holds none."""
    text = "".join(words)
    return int(text) if text.isdecimal() else 0


def _list_hosts(addresses: Sequence[str]) -> set[str]:
    """Return the hosts of addresses in the form `HOST:PORT`."""
    return {address.rpartition(":")[0] for address in addresses}
