"""What an undo of shipped playbooks would take away from a node. undo_preview.sh is the node's part."""

from __future__ import annotations

import fnmatch
from collections import defaultdict
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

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
"""As in Ansible."""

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
"""From yes to no."""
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
"""A value goes."""
_ALLOWED = ("AllowUsers", "AllowGroups")
"""A value goes, and others remain. Without any, everyone is allowed."""
_DEMANDED = ("AuthenticationMethods", "AuthorizedPrincipalsFile", "ForceCommand", "ChrootDirectory", "RevokedKeys")
"""A new value applies."""
_ORDERED = ("PermitRootLogin", "RequiredRSASize", "MaxAuthTries", "ListenAddress")
"""Each has its own order of strictness."""
_UNSET = {"none", "any"}
_ROOT_LOGINS = ("no", "forced-commands-only", "prohibit-password", "yes")
"""From the strictest."""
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
    """Those of the playbooks that the node has."""
    removed_packages: tuple[str, ...]
    kept_packages: tuple[str, ...]
    edited: tuple[str, ...]
    """The configuration files that people have edited or added, and that go to a backup."""
    referring: tuple[str, ...]
    """People's own files that name one which the undo removes."""
    unit_additions: tuple[str, ...]
    """People's drop-ins and links that only work through a unit which the undo removes."""
    kept_groups: tuple[str, ...]
    left_groups: tuple[str, ...]
    """Those that lose the members whom a playbook has added, each as `NAME (MEMBERS)`."""
    removed_accounts: Mapping[str, str]
    """Their homes, by name."""
    keyless_accounts: tuple[str, ...]
    """Those that stay, but lose the keys that `base` has added."""
    firewall_copies: tuple[str, ...]
    """People's own files that would load gridtui's firewall again."""
    login_changes: tuple[LoginChange, ...]
    refusal: str
    """Why the undo would not start, or ""."""

    def list_losses(self) -> list[tuple[str, str]]:
        """Return what the node loses besides packages and accounts, each with the way to keep it, or with ""."""
        texts = (
            (self.edited, LOST_EDITS),
            (self.referring, "a file that is named in your own {}, which may then fail to load"),
            (self.unit_additions, "the service that your own {} extends, and with it all that you have added there"),
            (self.left_groups, "the members of the group {}, and any login or access that you have tied to it"),
            (self.keyless_accounts, "the keys that base has added to the account {}"),
            (self.firewall_copies, "the firewall only until the next load of your own {}, which has a copy of it"),
        )
        losses = [(text.format(", ".join(names)), "") for names, text in texts if names]
        return losses + [(change.describe(), change.describe_remedy()) for change in self.login_changes]


def list_protections(playbooks: Sequence[str]) -> list[str]:
    return [_PROTECTIONS[name] for name in playbooks if name in _PROTECTIONS]


def removes_packages(variables: Mapping[str, Any]) -> bool:
    return str(variables.get("gridtui_remove_packages")).lower() not in _FALSE


def read_shared_functions() -> str:
    """Return the shell functions with which the role `record` finds what people have made their own."""
    return (shipped() / "roles/record/files/adopted.sh").read_text("utf-8")


def build_script(playbooks: Sequence[str], variables: Mapping[str, Any]) -> str:
    """Return the script for root whose output `parse_preview` reads."""
    arguments = quote("1" if removes_packages(variables) else "0", *playbooks)
    return f"set -- {arguments}\n{read_shared_functions()}\n{Path(__file__).with_suffix('.sh').read_text('utf-8')}"


def parse_preview(output: str) -> UndoPreview:
    reply: dict[str, list[str]] = defaultdict(list)
    for line in output.splitlines():
        word, _, value = line.partition(" ")
        reply[word].append(clean(value, 2000))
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
    homes = {}
    for line in lines:
        name, _, home = line.partition(":")
        homes[name] = home
    return homes


def _parse_settings(lines: Sequence[str]) -> _Settings:
    settings: dict[str, list[str]] = defaultdict(list)
    for line in lines:
        keyword, _, value = line.partition(" ")
        settings[keyword.lower()] += value.replace("without-password", "prohibit-password").split()
    return settings


def _compare_logins(now: _Settings, after: _Settings) -> tuple[LoginChange, ...]:
    if not now or not after:
        return ()  # the undo refuses to leave an invalid configuration, and may repair one
    keywords = (*_ORDERED, *_ENABLED, *_OFFERED, *_ALLOWED, *_DEMANDED)
    changes = []
    for keyword in dict.fromkeys(keywords):
        old = list(dict.fromkeys(now[keyword.lower()]))
        new = list(dict.fromkeys(after[keyword.lower()]))
        if old != new and _is_stricter(keyword, old, new):
            changes.append(LoginChange(keyword, " ".join(old), " ".join(new)))
    return tuple(changes)


def _is_stricter(keyword: str, old: Sequence[str], new: Sequence[str]) -> bool:
    if keyword in _ENABLED:
        return "yes" in old
    if keyword in _DEMANDED and not _UNSET.issuperset(new):
        return True
    if keyword in _OFFERED:
        return bool(_split_lists(old) - _split_lists(new) - _UNSET)
    if keyword in _ALLOWED:
        return bool(new) and not all(_matches_any(name, new) for name in old)
    if keyword == "PermitRootLogin":
        strictest = next((value for value in _ROOT_LOGINS if value in (*old, *new)), None)
        return strictest not in old
    if keyword == "RequiredRSASize":
        return _parse_number(new) > _parse_number(old)
    if keyword == "MaxAuthTries":
        return _parse_number(new) < _parse_number(old)
    if keyword == "ListenAddress":
        return _list_hosts(new).isdisjoint(_ANY_ADDRESS) and bool(_list_hosts(old) - _list_hosts(new))
    return False


def _split_lists(words: Sequence[str]) -> set[str]:
    return {entry for word in words for entry in word.split(",")}


def _matches_any(name: str, patterns: Sequence[str]) -> bool:
    return any(fnmatch.fnmatchcase(name, pattern) for pattern in patterns)


def _parse_number(words: Sequence[str]) -> int:
    text = "".join(words)
    return int(text) if text.isdecimal() else 0


def _list_hosts(addresses: Sequence[str]) -> set[str]:
    return {address.rpartition(":")[0] for address in addresses}
