"""Finds what the shipped playbook `ssh` would take away from a node: mainly the accounts that it locks out.

`settings` are the role's variables without their prefix (see losses.py). `logins` are the accounts that have the
controller's key. `facts` is what losses.sh and losses_ssh.sh have reported from the node, as text by section:

    sshd_error   sshd's complaint about its configuration, if it has one
    sshd         the output of `sshd -T`, with the keywords in lower case
    sshd_own     the lines of sshd's configuration that an earlier run of the role has written
    sshd_unloaded  the files of sshd's configuration that have changed since it has read them
    accounts     `NAME:UID:SHELL:PASSWORD:GROUPS:KEYS` for each account. PASSWORD is yes, no, locked or unknown.
                 In GROUPS, a tab stands for a space in a name. KEYS is like `256(ED25519) 3072(RSA)`, or unknown.
                 It ends with `doubtful` if sshd may refuse a login with only one of these keys
    directory    `SERVICE:STATE` for the directories, such as LDAP, that provide accounts. The state `listed` means
                 that it lists them, `unlisted` that it does not, and `cut` that it lists some. All others are failures
    twins        the local accounts whose name a directory has too
    with_passwords  the accounts whose password sshd takes, by its Match blocks too
    with_sftp    the accounts that get sshd's own SFTP server, which needs no shell
    auth_modules the modules of PAM that check passwords for sshd
    hides_groups `yes` if a login that is in a local group gets none of a directory's groups
    xauth        the path of xauth, if it is installed

Some of the settings have short names: `group` is the group whose members may log in, and `users` are the accounts that
the role adds to it. `people` are the names in `gridtui_users`. `settings` and `tuning` map keywords of sshd to values.

Each check yields pairs: what is lost, and how to keep it (or "").
"""

from __future__ import annotations

import fnmatch
import re
from collections import Counter, defaultdict
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from ..errors import UsageError

NO_SHELLS = ("nologin", "false", "sync", "halt", "shutdown")
"""The login shells of accounts that are not meant for people."""
DIRECTORY_MODULES = {"pam_sss": "sss", "pam_ldap": "ldap", "pam_winbind": "winbind"}
"""The modules of PAM that ask a directory, with that directory's name in nsswitch.conf."""
LOCAL_AUTH_MODULES = frozenset(
    f"pam_{name}"
    for name in (
        *("unix", "deny", "permit", "env", "faildelay", "faillock", "tally2", "nologin", "securetty", "shells"),
        *("succeed_if", "localuser", "usertype", "listfile", "access", "sepermit", "cap", "group", "reauthorize"),
        *("ecryptfs", "fscrypt", "mount", "gnome_keyring", "systemd_home", "google_authenticator", "oath"),
    )
)
"""Modules that let no account in whose password in /etc/shadow is unusable. Any other module might."""
_ADMIN_GROUPS = ("root", "sudo", "wheel", "admin")
_REQUIRED_KEYWORDS = (
    "passwordauthentication",
    "kbdinteractiveauthentication",
    "permitrootlogin",
    "x11forwarding",
    "authorizedkeysfile",
)
"""What every release of sshd prints. Lists such as AllowUsers appear only if they are set."""
_ACCESS_LISTS = ("allowusers", "allowgroups", "denyusers", "denygroups")
_LOGIN_KEYWORDS = re.compile(
    r"\w+authentication|authenticationmethods|authorized\w+|trustedusercakeys|revokedkeys|pubkey\w+"
    r"|permitrootlogin|permittty|strictmodes|forcecommand|chrootdirectory|refuseconnection|pamservicename"
)
"""Matches the further settings of sshd that can keep somebody out, in ways that this module does not work out."""
_MIN_RSA_BITS = 2048
"""The role makes sshd refuse shorter keys."""
_MAX_NAMES = 20
"""How many accounts a loss names. A directory may have thousands."""
_UNKNOWN = "unknown"
_ANSWERING = {"listed", "unlisted", "cut"}
"""The states of a directory that works."""
_KEY = re.compile(r"(\d+)\((\S+)\)")
"""The size and the type of a key, such as `256(ED25519)`."""

_Sshd = Mapping[str, list[str]]
"""sshd's current settings: the words of each keyword's value. A keyword that is not set has none."""
_Directories = Mapping[str, set[str]]
"""The states of each directory."""


@dataclass(frozen=True, slots=True)
class _Account:
    """An account that can log in over SSH now, or may be able to."""

    name: str
    is_root: bool
    groups: list[str]
    has_key: bool
    """Whether it is known to have a key."""
    may_have_password: bool
    is_password_only: bool
    """Whether it is known to have a password, and no key."""
    may_need_password: bool
    """Whether it may have a password, and has keys that sshd may ignore, or may not take without that password."""
    has_only_weak_keys: bool
    has_locked_password: bool

    @property
    def is_doubtful(self) -> bool:
        """Whether it may depend on a password, although that or its keys may be kept elsewhere."""
        return self.may_have_password and not self.has_key and not self.is_password_only


def explain_denial(
    sshd: Mapping[str, Sequence[str]], name: str, groups: Sequence[str], version: tuple[int, int] | None = None
) -> str:
    """Return which of sshd's Allow and Deny lists keeps an account out from everywhere, or "".

    `sshd` has the entries of each list, by its keyword in lower case. `version` is that of OpenSSH, if it is known.
    """
    denied_users = [_split_host(entry, version) for entry in sshd.get("denyusers", ())]
    allowed_users = [_split_host(entry, version) for entry in sshd.get("allowusers", ())]
    # `ann` and `ann@*` deny ann from everywhere, but `ann@web1` does not. It does allow ann from somewhere.
    if _has_match([name], [user for user, host in denied_users if host == "*"]):
        return "in sshd's DenyUsers"
    if allowed_users and not _has_match([name], [user for user, _ in allowed_users]):
        return f"not in sshd's AllowUsers ({_join_entries(sshd['allowusers'])})"

    allowed_groups = sshd.get("allowgroups", ())
    if _has_match(groups, sshd.get("denygroups", ())):
        return "in sshd's DenyGroups"
    if allowed_groups and not _has_match(groups, allowed_groups):
        return f"not in sshd's AllowGroups ({_join_entries(allowed_groups)})"
    return ""


def _split_host(entry: str, version: tuple[int, int] | None) -> tuple[str, str]:
    """Split an entry `USER` or `USER@HOST`, as `match_user` in OpenSSH's match.c does.

    So `jane@example.org` never means the account of that name. Only since OpenSSH 9.9, `jane@example.org@*` does.
    """
    if "@" not in entry:
        return entry, "*"
    splits_at_first = version is not None and version < (9, 9)
    user, _, host = entry.partition("@") if splits_at_first else entry.rpartition("@")
    return user, host


def _join_entries(entries: Sequence[str]) -> str:
    return " ".join(f'"{entry}"' if " " in entry else entry for entry in entries)


def _has_match(names: Sequence[str], patterns: Sequence[str]) -> bool:
    """Whether any of the names matches any of sshd's patterns. They have no `[...]`, and their `?` is one byte."""
    for pattern in patterns:
        if "*" not in pattern and "?" not in pattern:
            if pattern in names:
                return True
        elif any(fnmatch.fnmatchcase(name.encode(), pattern.replace("[", "[[]").encode()) for name in names):
            return True
    return False


def check_ssh(
    settings: Mapping[str, Any], facts: Mapping[str, str], logins: Sequence[str]
) -> Iterator[tuple[str, str]]:
    """Yield all losses that the role causes. Raises UsageError if it would refuse the node."""
    if facts["sshd_error"]:
        raise UsageError(f"sshd's configuration is already invalid: {facts['sshd_error']}")
    sshd = _parse_sshd_settings(facts["sshd"])
    if not sshd:
        yield "cannot tell what is lost: `sshd -T` printed nothing", ""
        return
    missing = ", ".join(keyword for keyword in _REQUIRED_KEYWORDS if keyword not in sshd)
    if missing:
        yield f"cannot tell what is lost: `sshd -T` did not print {missing}", ""
        return

    wanted = _parse_wanted_lines(settings["settings"])
    written = _parse_written_lines(facts["sshd_own"])
    lists, restricts_to_group = _predict_access_lists(sshd, written, wanted, settings["group"])
    directories = _parse_directories(facts["directory"])
    if restricts_to_group:
        _require_directories(directories)
    if restricts_to_group and facts["hides_groups"]:
        problem = f"the members of {settings['group']} would lose their groups from the directory"
        fix = 'write `initgroups: files [SUCCESS=continue] ...` in /etc/nsswitch.conf, or set ssh_group: ""'
        raise UsageError(f"{problem}; fix: {fix}")
    loses_passwords = _takes_passwords(sshd) and not settings["password_authentication"]
    accounts = list(_list_accounts(facts, directories, sshd, logins))

    for path in facts["sshd_unloaded"].splitlines():
        yield f"may lock out anyone, by a change of {path} that sshd has not loaded yet", ""
    yield from _check_root_login(accounts, settings)
    yield from _check_access_lists(accounts, lists, restricts_to_group, settings, logins)
    yield from _check_other_settings(sshd, written, wanted, settings)
    if loses_passwords:
        yield from _check_passwords(accounts)
    yield from _check_weak_keys(accounts, sshd, logins)
    yield from _check_pam(accounts, sshd, settings)
    remedies = []
    if _admits_fewer(lists, sshd):
        has_wanted_lists = any(wanted[keyword] for keyword in _ACCESS_LISTS)
        remedies.append("allow them in ssh_settings" if has_wanted_lists else 'ssh_group: ""')
    if loses_passwords:
        remedies.append("ssh_password_authentication: true")
    yield from _check_directories(directories, remedies)
    yield from _check_x11(sshd, settings, has_xauth=bool(facts["xauth"]))


def _parse_sshd_settings(output: str) -> _Sshd:
    """Parse the lines of `sshd -T`, such as `allowusers ann`. A keyword may have several lines."""
    sshd: dict[str, list[str]] = defaultdict(list)
    for keyword, value in re.findall(r"^(\w+) (.+)", output, re.M):
        # Each entry of a list has its own line, and may have spaces.
        sshd[keyword] += [value] if keyword in _ACCESS_LISTS else value.split()
    return sshd


def _parse_wanted_lines(variable: Mapping[str, Any]) -> _Sshd:
    """Return the words of each keyword in the variable `ssh_settings`, as the role writes them."""
    wanted: dict[str, list[str]] = defaultdict(list)
    for keyword, values in variable.items():
        for value in values if isinstance(values, list | tuple) else [values]:
            if isinstance(value, bool):
                wanted[keyword.lower()].append("yes" if value else "no")
            else:
                wanted[keyword.lower()] += _split_words(str(value))
    return wanted


def _parse_written_lines(section: str) -> _Sshd:
    """Return the words of each keyword in lines of sshd_config, such as `AllowGroups sudo "domain users"`."""
    written: dict[str, list[str]] = defaultdict(list)
    for keyword, value in re.findall(r"^(\w+) (.+)", section, re.M):
        written[keyword.lower()] += _split_words(value)
    return written


def _split_words(value: str) -> list[str]:
    """Split a value of sshd_config, in which a word with spaces is between double quotes."""
    return [word.strip('"') for word in re.findall(r'"[^"]*"|\S+', value)]


def _predict_access_lists(sshd: _Sshd, written: _Sshd, wanted: _Sshd, group: str) -> tuple[_Sshd, bool]:
    """Return sshd's Allow and Deny lists after the run, and whether the role adds its group to them.

    sshd joins all lines of a list. The run replaces those that are `written` with those that are `wanted`.
    """
    theirs = {keyword: Counter(sshd[keyword]) - Counter(written[keyword]) for keyword in _ACCESS_LISTS}
    lists = {keyword: [*theirs[keyword], *wanted[keyword]] for keyword in _ACCESS_LISTS}
    # The role limits logins to its group only on a node that has no list of its own, or where it has done so before.
    has_limited_logins = set(written["allowgroups"]) - set(wanted["allowgroups"])
    keeps_limit = bool(has_limited_logins) and not theirs["allowgroups"]
    restricts_to_group = bool(group) and (keeps_limit or not any(theirs.values()))
    if restricts_to_group:
        lists["allowgroups"] += [group, *_ADMIN_GROUPS]
    return lists, restricts_to_group


def _parse_directories(section: str) -> _Directories:
    states = defaultdict(set)
    for line in section.splitlines():
        service, state = line.split(":")
        states[service].add(state)
    return states


def _require_directories(directories: _Directories) -> None:
    """Raise UsageError if a directory does not answer. The role would take its groups and accounts for missing."""
    for service, states in directories.items():
        if states - _ANSWERING:
            raise UsageError(f"the directory {service} does not answer; repeat when it is back")


def _admits_fewer(lists: _Sshd, sshd: _Sshd) -> bool:
    """Whether these Allow and Deny lists may keep somebody out whom the current ones let in."""
    for kind in ("users", "groups"):
        if set(lists[f"deny{kind}"]) - set(sshd[f"deny{kind}"]):
            return True
        allowed_now = set(sshd[f"allow{kind}"]) or {"*"}
        allowed_then = set(lists[f"allow{kind}"]) or {"*"}
        if "*" not in allowed_then and allowed_now - allowed_then:
            return True
    return False


def _takes_passwords(sshd: _Sshd) -> bool:
    return "yes" in sshd["passwordauthentication"] or "yes" in sshd["kbdinteractiveauthentication"]


def _may_open_any_account(module: str, directories: _Directories) -> bool:
    """Whether a module of PAM, such as pam_krb5, may take a password for accounts that we cannot name."""
    return module not in LOCAL_AUTH_MODULES and DIRECTORY_MODULES.get(module) not in directories


def _list_accounts(
    facts: Mapping[str, str], directories: _Directories, sshd: _Sshd, logins: Sequence[str]
) -> Iterator[_Account]:
    """Yield those accounts of the section `accounts` that sshd lets in now. Raises ValueError for an invalid line."""
    twins = set(facts["twins"].splitlines())
    with_passwords = set(facts["with_passwords"].splitlines())
    with_sftp = set(facts["with_sftp"].splitlines())
    takes_other_passwords = any(_may_open_any_account(module, directories) for module in facts["auth_modules"].split())
    for line in facts["accounts"].splitlines():
        name, uid, shell, password, group_words, keys = line.split(":")
        groups = [word.replace("\t", " ") for word in group_words.split(" ") if word]
        is_root = uid == "0"
        has_shell = Path(shell).name not in NO_SHELLS or name in with_sftp
        # Only `yes` lets root in with a password. Every value but `no` lets it in with a key.
        allows_key = not is_root or sshd["permitrootlogin"] != ["no"]
        allows_password = _takes_passwords(sshd) or name in with_passwords
        if is_root and sshd["permitrootlogin"] != ["yes"]:
            allows_password = False

        # The `logins` have the controller's key, even if the node has not listed it.
        has_key = allows_key and (bool(_KEY.search(keys)) or name in logins)
        may_have_key = has_key or (allows_key and has_shell and keys == _UNKNOWN)
        is_kept_elsewhere = password == _UNKNOWN or name in twins or takes_other_passwords
        # A password that is set also opens a tunnel, which needs no shell.
        may_have_password = allows_password and (password == "yes" or (is_kept_elsewhere and has_shell))  # noqa: S105
        if not (may_have_key or may_have_password):
            continue
        denial = explain_denial(sshd, name, groups)
        if denial:
            continue
        yield _Account(
            name=name,
            is_root=is_root,
            groups=groups,
            has_key=has_key,
            may_have_password=may_have_password,
            is_password_only=password == "yes" and not may_have_key,  # noqa: S105
            may_need_password=may_have_password and keys.endswith("doubtful") and name not in logins,
            has_only_weak_keys=_are_all_weak(keys),
            has_locked_password=password == "locked",  # noqa: S105
        )


def _are_all_weak(keys: str) -> bool:
    """Whether a list such as `1024(RSA) 1024(DSA)` has keys, but only such that sshd will refuse."""
    sizes_and_types = _KEY.findall(keys)
    if not sizes_and_types:
        return False
    return all(_is_weak(int(bits), key_type) for bits, key_type in sizes_and_types)


def _is_weak(bits: int, key_type: str) -> bool:
    return key_type == "DSA" or (key_type == "RSA" and bits < _MIN_RSA_BITS)


def _check_root_login(accounts: Sequence[_Account], settings: Mapping[str, Any]) -> Iterator[tuple[str, str]]:
    """Yield a loss for each account with the uid 0 that the new PermitRootLogin keeps out."""
    permit = str(settings["permit_root_login"])
    # YAML reads `yes` and `no` without quotes as booleans.
    allows_password = permit in ("yes", "True")
    allows_key = permit not in ("no", "False", "forced-commands-only")

    for account in accounts:
        if not account.is_root:
            continue
        needs_password = account.may_have_password and not account.has_key
        if not needs_password and not allows_key:
            yield f"locks out {account.name}", 'ssh_permit_root_login: "prohibit-password"'
        elif needs_password and not allows_password:
            yield f"locks out {account.name}", 'ssh_permit_root_login: "yes"'


def _check_access_lists(
    accounts: Sequence[_Account],
    lists: _Sshd,
    restricts_to_group: bool,
    settings: Mapping[str, Any],
    logins: Sequence[str],
) -> Iterator[tuple[str, str]]:
    """Yield the accounts that these Allow and Deny lists lock out, with one loss for each reason."""
    login_groups = [settings["group"]] if restricts_to_group else []
    members = {*logins, *settings["users"], *settings["people"]}  # the role adds these to its group
    outsiders = []
    names_by_denial = defaultdict(list)
    for account in accounts:
        if account.name not in members and not explain_denial(lists, account.name, account.groups):
            continue
        denial = explain_denial(lists, account.name, [*account.groups, *login_groups])
        if denial:
            names_by_denial[denial].append(account.name)
        elif account.name not in members:
            outsiders.append(account.name)

    if outsiders:
        all_users = ", ".join([*settings["users"], *outsiders])
        keep = f"ssh_users: [{all_users}]" if len(outsiders) <= _MAX_NAMES else 'ssh_group: ""'
        yield _describe_lockout(outsiders, f"not in the group {settings['group']}, sudo, wheel or admin"), keep
    for denial, names in names_by_denial.items():
        yield _describe_lockout(names, denial), "allow them in ssh_settings"


def _check_other_settings(
    sshd: _Sshd, written: _Sshd, wanted: _Sshd, settings: Mapping[str, Any]
) -> Iterator[tuple[str, str]]:
    """Yield one loss if `ssh_settings` changes who can log in, in a way that no other check follows."""
    if "settings" in settings["unknown"]:
        yield "cannot tell whom ssh_settings locks out, because it has a template", ""
        return

    changed = []
    for keyword in settings["settings"]:
        words = wanted[keyword.lower()]
        if words in (sshd[keyword.lower()], written[keyword.lower()]):
            continue
        adds_a_method = keyword.lower().endswith("authentication") and words == ["yes"]
        needs_longer_keys = keyword.lower() == "requiredrsasize" and int(words[0]) > _MIN_RSA_BITS
        if needs_longer_keys or (_LOGIN_KEYWORDS.fullmatch(keyword.lower()) and not adds_a_method):
            changed.append(keyword)
    if changed:
        yield (
            f"may lock out anyone, by the new {', '.join(changed)} in ssh_settings; see `gridtui users` afterwards",
            "",
        )


def _check_passwords(accounts: Sequence[_Account]) -> Iterator[tuple[str, str]]:
    """Yield the accounts that are locked out when sshd stops taking passwords, and those that may be."""
    keep = "ssh_password_authentication: true"
    names = [account.name for account in accounts if account.is_password_only]
    if names:
        yield _describe_lockout(names, "a password, but no key"), keep
    doubtful_names = [account.name for account in accounts if account.is_doubtful]
    if doubtful_names:
        yield f"may lock out {_join_names(doubtful_names)} (perhaps a password, and no key was found)", keep
    names = [account.name for account in accounts if account.may_need_password]
    if names:
        yield f"may lock out {_join_names(names)} (a key that may not be enough; see `gridtui users`)", keep


def _check_weak_keys(accounts: Sequence[_Account], sshd: _Sshd, logins: Sequence[str]) -> Iterator[tuple[str, str]]:
    """Yield the accounts that are locked out when sshd stops taking weak keys, and say if there may be more."""
    if sshd["requiredrsasize"] == [str(_MIN_RSA_BITS)]:
        return  # it refuses them already
    # The `logins` are safe, because they have the controller's key.
    names = [account.name for account in accounts if account.has_only_weak_keys and account.name not in logins]
    keep = "a new key, or ssh_settings: {RequiredRSASize: 1024}"
    if names:
        yield _describe_lockout(names, "only DSA or short RSA keys"), keep
    if any(sshd[keyword] not in ([], ["none"]) for keyword in ("authorizedkeyscommand", "trustedusercakeys")):
        yield "may lock out people with DSA or short RSA keys from a command or in a certificate (not read)", keep


def _check_pam(accounts: Sequence[_Account], sshd: _Sshd, settings: Mapping[str, Any]) -> Iterator[tuple[str, str]]:
    """Yield the accounts that are locked out if `ssh_settings` turns PAM off, and those that may be."""
    wanted = {keyword.lower(): str(value).lower() for keyword, value in settings["settings"].items()}
    loses_pam = sshd["usepam"] == ["yes"] and wanted.get("usepam") in ("no", "false")
    if not loses_pam:
        return
    keep = "ssh_settings: {UsePAM: true}"
    names = [account.name for account in accounts if account.has_locked_password]
    if names:
        yield _describe_lockout(names, "without PAM, a locked password also stops keys"), keep
    names = [account.name for account in accounts if account.is_doubtful and not account.has_locked_password]
    if names:
        yield f"may lock out {_join_names(names)} (perhaps a password that only PAM can check)", keep


def _describe_lockout(names: Sequence[str], reason: str) -> str:
    return f"locks out {_join_names(names)} ({reason})"


def _join_names(names: Sequence[str]) -> str:
    shown = ", ".join(names[:_MAX_NAMES])
    further_count = len(names) - _MAX_NAMES
    return f"{shown} and {further_count} more" if further_count > 0 else shown


def _check_directories(directories: _Directories, remedies: Sequence[str]) -> Iterator[tuple[str, str]]:
    """Yield a loss for each directory that may have further accounts, if the role could lock them out.

    `remedies` has a way to avoid each change that could do so.
    """
    if not remedies:
        return

    for service, states in directories.items():
        if states == {"listed"}:
            continue
        reason = "does not answer" if states - _ANSWERING else "does not list all its accounts"
        yield f"may lock out accounts that are not named here, because {service} {reason}", ", ".join(remedies)


def _check_x11(sshd: _Sshd, settings: Mapping[str, Any], *, has_xauth: bool) -> Iterator[tuple[str, str]]:
    """Yield one loss if X11 forwarding works now, and the user's variables do not say what should become of it."""
    chosen_keywords = [keyword.lower() for keyword in (*settings["settings"], *settings["tuning"])]
    works_now = has_xauth and sshd["x11forwarding"] == ["yes"]
    if works_now and "x11forwarding" not in chosen_keywords:
        yield "turns off X11 forwarding", "ssh_settings: {X11Forwarding: true}"
