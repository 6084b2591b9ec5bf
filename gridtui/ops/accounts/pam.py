"""What PAM and the directories add to sshd's decision: passwords that are kept elsewhere, and rules for access.

A "stack" is the list of PAM's rules of one type; see pam.conf(5). That of the type `auth` checks passwords. That of the
type `account` runs for every login, also with a key. A "twin" is a directory's account with the name of a local one.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Sequence
from typing import NamedTuple

from ...playbooks.losses_ssh import DIRECTORY_MODULES, LOCAL_AUTH_MODULES
from .reply import LOCAL, AccountFacts, NodeFacts, PamRule

_UNREAD_ACCOUNT_MODULES = ("pam_listfile", "pam_succeed_if", "pam_exec", "pam_slurm", "pam_slurm_adopt")
"""Modules that are there to keep some accounts out, by rules that gridtui does not read."""
_SUCCESS_DECIDES = re.compile(r"sufficient|success=(done|[0-9])")
"""Matches the control of a rule whose success ends the stack, or jumps over other rules."""
_LOCAL_ORIGIN = re.compile(r"LOCAL|crond?|console|tty\w+|vc/\d+|:\d+(\.\d+)?", re.I)
"""The origins in access.conf(5) that no SSH login has."""


class Obstacle(NamedTuple):
    """Something that keeps an account out, or may do so."""

    text: str
    """If it is certain, a reason. If not, a condition that begins with `if`."""
    is_certain: bool


def find_password_keeper(account: AccountFacts, node: NodeFacts) -> str:
    """Return the directory or module that may accept a password for this account, or ""."""
    if account.service in node.directories:
        return account.service
    for rule in node.pam["auth"]:
        service = DIRECTORY_MODULES.get(rule.module)
        if service is None:
            if rule.module not in LOCAL_AUTH_MODULES:
                return rule.module
        elif service in node.directories:
            if service in account.twins or node.directories[service].is_failure:
                return service
        elif service == "ldap" or (service == "sss" and node.sssd["domain"]):
            return service  # it is in use, but cannot be asked whether it has a twin
    return ""


def find_obstacle(account: AccountFacts, node: NodeFacts) -> Obstacle | None:
    """Return what PAM's stack `account` has against an account, apart from its expiry."""
    stack = node.pam["account"]
    obstacles = []
    for index, rule in enumerate(stack):
        if not _can_refuse(rule):
            continue
        obstacle = _ask_module(rule, account, node)
        if obstacle is None:
            continue
        if obstacle.is_certain and _may_be_skipped(stack, index, account):
            obstacle = Obstacle(f"if PAM skips {rule.module}", is_certain=False)
        obstacles.append(obstacle)
    return max(obstacles, key=lambda obstacle: obstacle.is_certain, default=None)


def may_ignore_shadow(account: AccountFacts, node: NodeFacts) -> bool:
    """Whether the stack `account` may let an account in although pam_unix would refuse it, as for its expiry."""
    stack = node.pam["account"]
    for rule in stack:
        if rule.module in ("pam_unix", "pam_deny"):
            if _can_refuse(rule):
                return False
        elif _SUCCESS_DECIDES.search(rule.control) and _may_know(rule.module, account, node):
            return True
    return bool(stack) and all(rule.module != "pam_unix" for rule in stack)


def _may_know(module: str, account: AccountFacts, node: NodeFacts) -> bool:
    """Whether a module may succeed for this account. That of a directory does so only for its own accounts."""
    service = DIRECTORY_MODULES.get(module)
    if service is None:
        return module != "pam_systemd_home"
    return service in (account.service, *account.twins) or service == node.failed_directory


def _can_refuse(rule: PamRule) -> bool:
    return rule.control in ("required", "requisite") or bool(
        re.search(r"(default|perm_denied)=(bad|die)", rule.control)
    )


def _may_be_skipped(stack: Sequence[PamRule], index: int, account: AccountFacts) -> bool:
    """Whether the success of an earlier rule may end the stack, or jump over the rule at `index`."""
    is_local = LOCAL in (account.service, *account.twins)
    for position, rule in enumerate(stack[:index]):
        # The distributions use these modules to spare local and system accounts the question to the directory.
        if rule.module in ("pam_localuser", "pam_usertype") and not is_local:
            continue
        if rule.control == "sufficient" or "success=done" in rule.control:
            return True
        jumps = [int(count) for count in re.findall(r"=([0-9]{1,3})\b", rule.control)]
        if position + max(jumps, default=0) >= index:
            return True
    return False


def _ask_module(rule: PamRule, account: AccountFacts, node: NodeFacts) -> Obstacle | None:
    if rule.module == "pam_access":
        return _ask_pam_access(rule, account, node)
    if rule.module in _UNREAD_ACCOUNT_MODULES:
        return Obstacle(f"if {rule.module} permits it", is_certain=False)

    service = DIRECTORY_MODULES.get(rule.module, "")
    if service not in (account.service, *account.twins):
        return None
    if service == "sss":
        return _ask_sssd(account, node)
    if service == "ldap" and not node.has_nslcd_filter:
        return None
    return Obstacle(f"if {service} permits it", is_certain=False)


def _ask_sssd(account: AccountFacts, node: NodeFacts) -> Obstacle | None:
    """Apply sssd's `access_provider`. See sssd.conf(5) and sssd-simple(5)."""
    providers = {provider.lower() for provider in node.sssd["access_provider"]}
    if providers <= {"permit"}:
        return None
    undecided = Obstacle("if sss permits it", is_certain=False)
    if len(set(node.sssd["domain"])) != 1 or account.service != "sss":
        return undecided
    if providers == {"deny"}:
        return Obstacle("sssd has access_provider deny", is_certain=True)
    if providers != {"simple"}:
        return undecided

    def read_list(name: str) -> list[str]:
        last_value = "".join(node.sssd[f"simple_{name}"][-1:])
        return [entry.strip() for entry in last_value.split(",") if entry.strip()]

    if account.name in read_list("deny_users"):
        return Obstacle("in sssd's simple_deny_users", is_certain=True)
    # sssd also accepts other spellings of a name, and asks the server for the groups at each login. So what follows
    # is never certain.
    if read_list("deny_groups") or _has_similar_name([account.name], read_list("deny_users")):
        return undecided
    allowed_users = read_list("allow_users")
    allowed_groups = read_list("allow_groups")
    if account.name in allowed_users or not set(account.groups).isdisjoint(allowed_groups):
        return None
    if _has_similar_name([account.name], allowed_users) or _has_similar_name(account.groups, allowed_groups):
        return undecided
    if allowed_groups:
        return Obstacle(f"if it is in sssd's simple_allow_groups ({', '.join(allowed_groups)})", is_certain=False)
    return Obstacle("if it is in sssd's simple_allow_users", is_certain=False) if allowed_users else None


def _has_similar_name(names: Sequence[str], entries: Sequence[str]) -> bool:
    """Whether a name is an entry, apart from its case and its domain, as in `ann@DOMAIN` or `DOMAIN\\ann`."""

    def simplify(name: str) -> str:
        return name.rpartition("\\")[2].partition("@")[0].lower()

    return not set(map(simplify, names)).isdisjoint(map(simplify, entries))


def _ask_pam_access(rule: PamRule, account: AccountFacts, node: NodeFacts) -> Obstacle | None:
    """Apply access.conf(5): the first line that matches the user and the origin decides."""
    undecided = Obstacle("if pam_access permits it", is_certain=False)
    options = dict(option.partition("=")[::2] for option in rule.options.split())
    rule_count = sum(other.module == "pam_access" for other in node.pam["account"])
    if "fieldsep" in options or rule_count > 1:
        return undecided
    separators = options.get("listsep") or ", \t"

    def matches_user(word: str) -> bool | None:
        return _match_user(word, account, node, takes_bare_groups="nodefgroup" not in options)

    signs = set()  # those of the lines that may decide
    for line in node.access_rules:
        fields = line.strip().split(":", 2)
        if len(fields) != 3:
            continue
        users, origins = (re.findall(f"[^{re.escape(separators)}]+", text) for text in fields[1:])
        matches = (_match_list(users, matches_user), _match_list(origins, _match_origin))
        if False in matches:
            continue
        signs.add(line[0])
        if None not in matches:
            break
    else:
        signs.add("+")

    if "-" not in signs:
        return None
    return undecided if "+" in signs else Obstacle("pam_access refuses it", is_certain=True)


def _match_list(words: Sequence[str], match: Callable[[str], bool | None]) -> bool | None:
    """Whether a list such as `ALL EXCEPT ann bob` matches. None means that it may."""
    keywords = [word.upper() for word in words]
    end = keywords.index("EXCEPT") if "EXCEPT" in keywords else len(words)
    matches = {match(word) for word in words[:end]}
    if matches <= {False}:
        return False
    is_excepted = _match_list(words[end + 1 :], match)
    if is_excepted:
        return False
    return True if True in matches and is_excepted is False else None


def _match_user(word: str, account: AccountFacts, node: NodeFacts, *, takes_bare_groups: bool) -> bool | None:
    if word.upper() == "ALL":
        return True
    is_group = word.startswith("(") and word.endswith(")")
    name = word[1:-1] if is_group else word
    # Netgroups and `USER@HOST` are not looked up. Only new releases take a number for a uid or gid.
    if name.isdecimal() or ("@" in word and not is_group):
        return None
    if not is_group and name.lower() == account.name.lower():
        return True
    if not is_group and not takes_bare_groups:
        return False
    if name in account.groups:
        return True
    may_be_member = node.failed_directory or (node.directories and _has_similar_name(account.groups, [name]))
    return None if may_be_member else False


def _match_origin(word: str) -> bool | None:
    if word.upper() == "ALL":
        return True
    return False if _LOCAL_ORIGIN.fullmatch(word) else None
