"""Decides whether an account can log in over SSH.

An administrator reads "cannot" as proof that a leaver is out. So whatever the node cannot know makes the verdict
unknown. The rules are those of `allowed_user` in OpenSSH's auth.c, and of `safe_path` in its misc.c.
"""

from __future__ import annotations

import stat
import time
from collections.abc import Sequence
from pathlib import PurePosixPath
from typing import NamedTuple

from ...playbooks.losses_ssh import NO_SHELLS, explain_denial
from . import pam
from .reply import DAY, LOCAL, AccountFacts, KeyLimit, Mode, NodeFacts

_HIDDEN_KEYS = {
    "unmounted": "its home is not mounted",
    "dead": "the file system with its keys does not answer",
    "long": "it has too many keys to read",
}
"""Why keys were not read, by the reason in the record `hidden`."""


class Verdict(NamedTuple):
    can_log_in: bool | None
    """None if that is unknown."""
    text: str
    """The ways to log in, or the obstacle."""


_LIMITED_KEYS = {
    KeyLimit.TERMINAL: Verdict(True, "key without a terminal"),
    KeyLimit.ADDRESS: Verdict(True, "key from some addresses"),
    KeyLimit.COMMAND: Verdict(True, "key for a fixed command"),
    KeyLimit.REVOCABLE: Verdict(None, "its keys may be in sshd's RevokedKeys"),
    KeyLimit.AUTHORITY: Verdict(None, "it takes the certificates of an authority"),
    KeyLimit.REFUSED: Verdict(False, "its keys are revoked, or too weak for sshd"),
}
"""The verdict if all keys of an account have a limit, by the mildest one."""


def format_expiry(account: AccountFacts) -> str:
    """Return a date such as `2027-03-31`, or "" if the account has none."""
    expiry = account.password.expiry if account.password else None
    # The days 0 and 1 are no real dates, but the usual ways to lock an account.
    if expiry in (None, 0, DAY):
        return ""
    return time.strftime("%Y-%m-%d", time.gmtime(expiry))


def judge_login(account: AccountFacts, node: NodeFacts) -> Verdict:
    verdict = _judge_authentication(account, node)
    if verdict.can_log_in is False:
        for service in account.twins:
            if _takes_other_spellings(service, node):
                return Verdict(None, f"{verdict.text}, but {service} has an account of that name too")
        return verdict
    if PurePosixPath(account.shell).name in NO_SHELLS:
        return _judge_without_shell(account)
    return verdict


def _takes_other_spellings(service: str, node: NodeFacts) -> bool:
    """Whether a service also knows `ann` as `ANN`, `ann@DOMAIN` or `DOMAIN\\ann`, which no local account hides."""
    if service == "ldap":
        return not node.is_nslcd_exact
    return service in ("sss", "winbind", "compat")


def _judge_without_shell(account: AccountFacts) -> Verdict:
    """Judge an account that sshd may accept, but whose shell refuses. `internal-sftp` and tunnels need no shell."""
    obstacle = f"its shell is {account.shell}"
    sftp_settings = _get_setting(account, "subsystem") + _get_setting(account, "forcecommand")
    if "internal-sftp" in sftp_settings or not account.sshd:
        return Verdict(None, f"{obstacle}, but it may still use SFTP")
    if _get_setting(account, "disableforwarding") == "yes" or _get_setting(account, "allowtcpforwarding") == "no":
        return Verdict(False, obstacle)
    return Verdict(False, f"{obstacle}, but it may still open tunnels")


def _judge_authentication(account: AccountFacts, node: NodeFacts) -> Verdict:
    """Decide whether sshd accepts a login under this name, whatever the shell does then."""
    defect = _find_defect(account, node)
    if defect:
        return defect
    if not account.sshd:
        return Verdict(None, "sshd -T failed" if node.is_root else "needs root")

    obstacle = pam.find_obstacle(account, node) if _get_setting(account, "usepam") == "yes" else None
    if obstacle and obstacle.is_certain:
        return Verdict(False, obstacle.text)

    verdict = _find_refusal(account, node) or _judge_credentials(account, node)
    if verdict.can_log_in is False and _may_have_credentials(account, node):
        if node.unloaded_sshd_paths:
            return Verdict(None, f"{verdict.text}, but sshd has not reloaded its files")
        if node.is_sshd_by_address:
            return Verdict(None, f"{verdict.text}, but sshd has other rules for some addresses")
    if verdict.can_log_in and obstacle:
        return Verdict(None, f"{verdict.text}, {obstacle.text}")
    return verdict


def _get_setting(account: AccountFacts, keyword: str) -> str:
    """Return the value of one of sshd's settings that has only one, or "" if it was not reported."""
    return "".join(account.sshd.get(keyword, ()))


def _find_defect(account: AccountFacts, node: NodeFacts) -> Verdict | None:
    """Return the verdict if the account's entries keep it out, whatever sshd's rules are."""
    if account.shell in node.missing_shells:
        return Verdict(False, f"its shell is {account.shell}, which is missing")
    lock = _describe_lock(account, node)
    if not lock:
        return None
    if _get_setting(account, "usepam") == "yes" and pam.may_ignore_shadow(account, node):
        return Verdict(None, f"{lock}, but PAM may not check that")
    return Verdict(False, lock)


def _describe_lock(account: AccountFacts, node: NodeFacts) -> str:
    """Return what shadow(5) has against the account, or ""."""
    uses_pam = _get_setting(account, "usepam")
    password = account.password
    if password is None or (password.state == "unused" and uses_pam != "yes"):
        return ""
    if password.expiry is not None and password.expiry <= node.now:
        date = format_expiry(account)
        return f"expired on {date}" if date else "locked"
    if password.state == "locked" and uses_pam == "no":
        return "its password is locked, and sshd has UsePAM no"
    if password.is_inactive and uses_pam == "yes":
        return "its password expired too long ago"
    return ""


def _find_refusal(account: AccountFacts, node: NodeFacts) -> Verdict | None:
    """Return the verdict if sshd refuses the account whatever key or password it has."""
    root_login = _get_setting(account, "permitrootlogin")
    if account.uid == 0 and root_login in ("no", "forced-commands-only"):
        return Verdict(False, f"sshd has PermitRootLogin {root_login}")

    denial = explain_denial(account.sshd, account.name, account.groups, node.sshd_version)
    if not denial:
        return None
    other_lists = {keyword: values for keyword, values in account.sshd.items() if keyword != "allowgroups"}
    lacks_only_a_group = not explain_denial(other_lists, account.name, account.groups, node.sshd_version)
    if lacks_only_a_group and node.failed_directory:
        return Verdict(None, f"{denial}, but {node.failed_directory} does not answer")
    return Verdict(False, denial)


def _may_have_credentials(account: AccountFacts, node: NodeFacts) -> bool:
    has_password = account.password is None or account.password.state in ("set", "empty")
    return bool(has_password or account.key_lines or account.hidden or pam.find_password_keeper(account, node))


def _judge_credentials(account: AccountFacts, node: NodeFacts) -> Verdict:
    """Decide whether the account has a key or a password that sshd accepts."""
    key = _judge_keys(account, node)
    password = _judge_password(account, node)
    if _get_setting(account, "authenticationmethods") not in ("", "any", "publickey"):
        return _judge_required_methods(account, key, password)

    ways = [verdict.text for verdict in (key, password) if verdict.can_log_in]
    if ways:
        if password.can_log_in is None:  # taking away the key would not be enough
            ways.append("perhaps password")
        if key.can_log_in is None and account.key_limits:
            ways.append("perhaps key")
        return Verdict(True, ", ".join(ways))

    # There may be a way that we cannot see.
    doubts = [verdict.text for verdict in (key, password) if verdict.can_log_in is None]
    if doubts:
        return Verdict(None, "; ".join(doubts))
    if other_keys := _name_other_keys(account):
        return Verdict(None, f"sshd also takes {other_keys}")
    if _get_setting(account, "gssapiauthentication") == "yes" and _is_known_to_a_directory(account, node):
        return Verdict(None, "sshd also takes Kerberos tickets")

    return Verdict(False, key.text or password.text or "no key or password")


def _name_other_keys(account: AccountFacts) -> str:
    """Return what sshd takes besides the keys in files, or ""."""
    if _get_setting(account, "authorizedkeyscommand") not in ("", "none"):
        return "keys from a command"
    if _get_setting(account, "trustedusercakeys") not in ("", "none"):
        return "certificates"
    return ""


def _judge_required_methods(account: AccountFacts, key: Verdict, password: Verdict) -> Verdict:
    """Apply sshd's AuthenticationMethods. Each of its words lists methods that together open the account."""
    setting = _get_setting(account, "authenticationmethods")
    works = {"publickey": key.can_log_in, "password": password.can_log_in}
    if not key.can_log_in and _name_other_keys(account):
        works["publickey"] = None
    if _get_setting(account, "passwordauthentication") != "yes":
        works["password"] = False
    if _get_setting(account, "kbdinteractiveauthentication") == "no":
        works["keyboard-interactive"] = False

    ways = []
    may_work = False
    for word in setting.split():
        methods = [method.partition(":")[0] for method in word.split(",")]
        outcomes = {works.get(method) for method in methods}  # None for a method that we cannot judge
        needs_two_keys = methods.count("publickey") > 1
        if outcomes == {True} and not needs_two_keys:
            ways.append(" and ".join(methods).replace("publickey", "key"))
        elif False not in outcomes:
            may_work = True
    if ways:
        return Verdict(True, ", ".join(ways))
    return Verdict(None if may_work else False, f"sshd has AuthenticationMethods {setting}")


def _is_known_to_a_directory(account: AccountFacts, node: NodeFacts) -> bool:
    return any(service in node.directories for service in (account.service, *account.twins))


def _judge_password(account: AccountFacts, node: NodeFacts) -> Verdict:
    """Decide whether a password opens the account. The text is empty if it has none."""
    keeper = pam.find_password_keeper(account, node) if _get_setting(account, "usepam") == "yes" else ""
    is_set = account.password is not None and account.password.state == "set"

    methods = ("passwordauthentication", "kbdinteractiveauthentication")
    takes_passwords = any(_get_setting(account, method) == "yes" for method in methods)
    if account.uid == 0 and _get_setting(account, "permitrootlogin") != "yes":
        takes_passwords = False
    if _get_setting(account, "authenticationmethods") == "publickey":
        takes_passwords = False
    if not takes_passwords:
        has_password = is_set or account.service in node.directories
        return Verdict(False, "no key, and sshd takes no password" if has_password else "")

    if is_set:
        return Verdict(True, "password")
    if keeper and account.service == LOCAL:
        return Verdict(None, f"a password from {keeper} may open this local account")
    if keeper:
        return Verdict(None, f"only {keeper} knows whether its password works")
    if account.password is None:
        return Verdict(None, "its password is kept elsewhere")
    if account.password.state == "empty" and _get_setting(account, "permitemptypasswords") == "yes":
        return Verdict(None, "its password is empty, and sshd has PermitEmptyPasswords yes")
    return Verdict(False, "")


def _judge_keys(account: AccountFacts, node: NodeFacts) -> Verdict:
    """Decide whether a key from a file opens the account. The text is empty if it has none."""
    if _get_setting(account, "pubkeyauthentication") == "no":
        return Verdict(False, "sshd takes no keys" if account.key_lines else "")

    verdict = Verdict(False, "")
    if account.key_lines:
        verdicts = {_judge_key_file(paths, account, node) for paths in account.key_files}
        if len({verdict.can_log_in for verdict in verdicts}) > 1:
            return Verdict(None, "sshd ignores one of the files with its keys")
        verdict = min(verdicts, default=Verdict(True, "key"))
        has_only_limited_keys = len(account.key_limits) == len(account.key_lines)
        if verdict.can_log_in and has_only_limited_keys:
            verdict = _LIMITED_KEYS[min(account.key_limits, key=list(KeyLimit).index)]
    if account.hidden and not verdict.can_log_in:
        return Verdict(None, _HIDDEN_KEYS.get(account.hidden, "its keys cannot be read"))
    return verdict


def _judge_key_file(paths: Sequence[str], account: AccountFacts, node: NodeFacts) -> Verdict:
    """Decide whether sshd uses a file with keys. `paths` has the file, and then the directories above it."""
    modes = {path: node.modes[path] for path in paths if path in node.modes}
    # With StrictModes, sshd ignores an account's keys if others could have changed them.
    if _get_setting(account, "strictmodes") == "yes":
        for path, mode in modes.items():
            if not _is_safe(mode, account, node):
                return Verdict(False, f"others can write to {path}")
    # sshd reads the file as the user. An ACL may allow what the mode does not.
    for path, mode in modes.items():
        needed = stat.S_IROTH if path == paths[0] else stat.S_IXOTH
        if not _get_rights(mode, account) & needed:
            return Verdict(None, f"it has no right to read {path}")
    return Verdict(True, "key")


def _get_rights(mode: Mode, account: AccountFacts) -> int:
    """Return the three bits of a mode that apply to an account."""
    if account.uid == 0:
        return stat.S_IRWXO
    if mode.uid == account.uid:
        return mode.bits >> 6
    return mode.bits >> 3 if mode.gid in account.gids else mode.bits


def _is_safe(mode: Mode, account: AccountFacts, node: NodeFacts) -> bool:
    """Whether only the account and root can write to a file or directory, as sshd sees it."""
    if mode.uid not in (0, account.uid) or mode.bits & stat.S_IWOTH:
        return False
    if not mode.bits & stat.S_IWGRP:
        return True
    return node.is_sshd_debians and _is_private_group(mode, account, node)


def _is_private_group(mode: Mode, account: AccountFacts, node: NodeFacts) -> bool:
    """Whether a file's group has just one member. See Debian's user-group-modes.patch to OpenSSH."""
    group = node.groups.get(mode.gid)
    if group is None:
        return False
    # sshd also counts only the accounts that their service lists.
    primary_members = node.primary_members[mode.gid]
    owner = account.name if mode.uid == account.uid else "root"
    if primary_members - {account.uid} or group.members not in ((), (owner,)):
        return False
    return bool(primary_members or group.members)
