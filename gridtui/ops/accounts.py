"""The accounts of people on nodes: who can log in, with which keys, who has sudo, and when they were last there.

accounts.sh collects the facts on a node, and describes the lines that this module parses.
"""

from __future__ import annotations

import calendar
import re
import time
from collections import defaultdict
from collections.abc import Iterable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from pathlib import Path

from .._base.scripts import read_script
from ..errors import GridtuiError
from ..model import clean
from ..playbooks.losses_ssh import NO_SHELLS, explain_denial
from .handles import NodeHandle
from .operation import Operation
from .outcome import Outcome, ScriptError, Status

_DAY = 86400
_HEADER = re.compile(r"^node (?P<is_root>[01]) (?P<time>\d{1,11}) ?(?P<directory>\w{0,10})$", re.M)
"""The script's first line, such as `node 1 1790000000 sss`. Its last word names a source of further accounts."""
_ACCOUNT = re.compile(r"(?P<name>\S+) (?P<uid>\d{1,10}) (?P<shell>.*)")
_KEY = re.compile(r"\d{1,6} (?P<fingerprint>\S{1,100}) (?P<comment>.*) \((?P<type>\S{1,30})\)")
"""A line of `ssh-keygen -l`, such as `256 SHA256:abc ann@laptop (ED25519)`."""
_LOGIN_TIME_FORMATS = ("%Y-%m-%dT%H:%M:%S", "%Y-%b-%dT%H:%M:%S")
"""As in `2026-03-04T12:00:00` and `2026-Mar-4T12:00:00`."""

_Verdict = tuple[bool | None, str]
"""Whether an account can log in, or None if that is unknown. The text names the ways to log in, or the obstacle."""


@dataclass(frozen=True, slots=True)
class Key:
    """A public key that an account accepts for SSH logins."""

    type: str
    fingerprint: str
    comment: str


@dataclass(frozen=True, slots=True)
class Account:
    """A login account on one node.

    `can_log_in`, `keys` and `sudo` are None if our login may not read what decides them.
    """

    name: str
    uid: int
    groups: tuple[str, ...]
    can_log_in: bool | None
    """Whether it can log in over SSH."""
    login: str
    """The ways to log in, or what prevents it."""
    keys: tuple[Key, ...] | None
    sudo: str | None
    """`no`, `yes`, `nopasswd`, `some` (commands) or `root`."""
    expires: str
    """`2027-03-31`, or empty."""
    last_login: float | None
    """Seconds since the epoch, or None if the node has no record of a login."""
    is_online: bool

    def format_login(self) -> str:
        if self.can_log_in is None:
            return f"?: {self.login}"
        return self.login if self.can_log_in else f"no: {self.login}"

    def format_last_login(self) -> str:
        if self.is_online:
            return "now"
        if not self.last_login:
            return "no record"
        return time.strftime("%Y-%m-%d", time.localtime(self.last_login))


@dataclass(frozen=True, slots=True)
class NodeAccounts:
    """The accounts of one node, as `users --json` prints them."""

    node: str
    status: Status
    """PARTIAL if the login could not become root."""
    error: str = ""
    accounts: tuple[Account, ...] = ()
    directory: str = ""
    """A service such as `sss`, whose accounts are listed only if they have a home in /home."""

    @classmethod
    def from_outcome(cls, outcome: Outcome[NodeAccounts]) -> NodeAccounts:
        report = outcome.value or cls(outcome.node, outcome.status)
        return replace(report, status=outcome.status, error=outcome.message)

    @property
    def note(self) -> str:
        """Why the list may be incomplete, or ""."""
        if self.error:
            return self.error
        if self.directory:
            return f"accounts from {self.directory} are listed only if they have a home"
        return ""


class ListAccounts(Operation[NodeAccounts]):
    """Lists the accounts of nodes, for `gridtui users`. Without root, it returns what the login can see."""

    name = "users"
    changes = False
    needs_root = True

    async def inspect(self, node: NodeHandle) -> Outcome[NodeAccounts]:
        try:
            return Outcome(node.name, Status.OK, value=await _read_accounts(node, root=True))
        except ScriptError as refusal:
            if not refusal.cause.is_sudo:
                raise
            visible = await _read_accounts(node, root=False)
            return Outcome(node.name, Status.PARTIAL, refusal.cause, refusal.message, visible)


async def _read_accounts(node: NodeHandle, *, root: bool) -> NodeAccounts:
    """Run accounts.sh on a node. Raises GridtuiError if it fails, or if its reply is incomplete."""
    script = read_script(Path(__file__).with_suffix(".sh"))
    name_for_ps = "gridtui-users"
    done = await node.run(script, name_for_ps, root=root, timeout=300)
    accounts = parse_accounts(node.name, done.stdout)
    if accounts.error:
        raise GridtuiError(accounts.error)
    return accounts


def parse_accounts(node: str, output: bytes) -> NodeAccounts:
    """Parse the output of accounts.sh. If it is incomplete, the result has the status FAILED."""
    text = output.decode("utf-8", "replace")
    header = _HEADER.search(text)
    if header is None or not text.endswith("\nend\n"):
        return NodeAccounts(node, Status.FAILED, "incomplete reply from the node")

    # The lines `login NAME WHEN` come first. Then each line `account ...` begins the lines of one account.
    preamble, *entries = re.split(r"^account ", text, flags=re.M)
    logins: dict[str, list[str]] = defaultdict(list)
    for name, when in re.findall(r"^login (\S+) (\S+)$", preamble, re.M):
        logins[name].append(when)

    is_root = header["is_root"] == "1"
    now = int(header["time"])
    accounts = []
    for entry in entries:
        account = _parse_account(entry, logins, is_root, now)
        if account:
            accounts.append(account)
    return NodeAccounts(node, Status.OK, accounts=tuple(accounts), directory=header["directory"])


@dataclass(frozen=True, slots=True)
class _AccountFacts:
    """What accounts.sh has printed about one account, before it is judged."""

    name: str
    uid: int
    shell: str
    groups: tuple[str, ...]
    keys: tuple[Key, ...]
    shadow: str
    """The state of its password: `locked`, `none` or `set`. Empty if /etc/shadow does not have it, or is unreadable."""
    expiry: int | None
    """When the account expires, in seconds since the epoch."""
    lines: Mapping[str, Sequence[str]]
    """The rest of each line, by its first word. A word that does not occur has an empty list.

    groups NAME...            its groups
    key ...                   an authorized key; see `_KEY`
    hidden                    a file with its authorized keys cannot be read
    unsafe PATH               others can write to a file with its keys, to that file's directory, or to its home
    no_shell                  its shell does not exist
    sshd SETTING VALUE...     a setting of sshd for this account; SETTING is in lower case
    shadow STATE EXPIRY_DAY   see `shadow`; the day is counted from 1970, and may be missing
    inactive                  its password has expired so long ago that PAM refuses it, even with a key
    sudo RULE                 a rule as `sudo -l` prints it
    """

    def format_expiry(self) -> str:
        """Return a date such as `2027-03-31`, or "" if the account has none."""
        # The days 0 and 1 are no real dates, but the usual ways to lock an account.
        if self.expiry in (None, 0, _DAY):
            return ""
        return time.strftime("%Y-%m-%d", time.gmtime(self.expiry))


def _parse_account(entry: str, logins: Mapping[str, Sequence[str]], is_root: bool, now: int) -> Account | None:
    """Parse and judge the lines of one account. Return None if its first line is invalid.

    `logins` has each user's login times. `is_root` tells whether the script ran as root, and `now` is the node's time.
    """
    facts = _parse_facts(entry)
    if facts is None:
        return None

    can_log_in, login = _judge_login(facts, now)
    login = clean(login, 300)
    if not login:  # sshd's settings could not be read
        login = "sshd -T failed" if is_root else "needs root"

    sudo = None
    if facts.uid == 0:
        sudo = "root"
    elif is_root:
        sudo = _judge_sudo(facts.lines["sudo"])

    login_times = logins[facts.name]
    return Account(
        name=clean(facts.name, 64),
        uid=facts.uid,
        groups=facts.groups,
        can_log_in=can_log_in,
        login=login,
        keys=None if facts.lines["hidden"] else facts.keys,
        sudo=sudo,
        expires=facts.format_expiry(),
        last_login=max(_parse_times(login_times), default=None),
        is_online="now" in login_times,
    )


def _parse_facts(entry: str) -> _AccountFacts | None:
    """Parse `NAME UID SHELL` and the lines that follow it. Return None if that first line is invalid."""
    first_line, _, other_lines = entry.partition("\n")
    account = _ACCOUNT.match(first_line)
    if not account:
        return None

    lines: dict[str, list[str]] = defaultdict(list)
    for word, rest in re.findall(r"^(\w+) ?(.*)", other_lines, re.M):
        lines[word].append(rest)

    group_names = " ".join(lines["groups"]).split()
    shadow_line = lines["shadow"][0] if lines["shadow"] else ""
    shadow, _, expiry_day = shadow_line.partition(" ")
    return _AccountFacts(
        name=account["name"],
        uid=int(account["uid"]),
        shell=account["shell"],
        groups=tuple(clean(group, 64) for group in group_names),
        keys=_parse_keys(lines["key"]),
        shadow=shadow,
        expiry=int(expiry_day) * _DAY if re.fullmatch(r"\d{1,6}", expiry_day) else None,
        lines=lines,
    )


def _parse_keys(lines: Iterable[str]) -> tuple[Key, ...]:
    """Return the keys in lines of `ssh-keygen -l`, each only once."""
    keys = []
    for line in lines:
        if match := _KEY.fullmatch(line):
            comment = match["comment"].removeprefix("no comment")  # what ssh-keygen prints for an empty one
            keys.append(Key(clean(match["type"]), clean(match["fingerprint"]), clean(comment, 100)))
    return tuple(dict.fromkeys(keys))


def _judge_login(account: _AccountFacts, now: int) -> _Verdict:
    """Decide whether an account can log in over SSH. The text is empty if sshd's settings could not be read."""
    if account.expiry is not None and account.expiry <= now:
        date = account.format_expiry()
        reason = f"expired on {date}" if date else "locked"
        return False, reason
    if account.lines["no_shell"]:
        return False, f"its shell is {account.shell}, which is missing"
    if Path(account.shell).name in NO_SHELLS:
        return False, f"its shell is {account.shell}"

    sshd: dict[str, list[str]] = defaultdict(list)
    for line in account.lines["sshd"]:
        setting = line.partition(" ")[0]
        sshd[setting] += line.split()[1:]
    if not sshd:
        return None, ""

    refusal = _explain_refusal(account, sshd)
    if refusal:
        return False, refusal
    return _judge_credentials(account, sshd)


def _explain_refusal(account: _AccountFacts, sshd: Mapping[str, list[str]]) -> str:
    """Return why sshd, with these settings, refuses the account whatever key or password it has, or ""."""
    denial = explain_denial(sshd, account.name, account.groups)  # by AllowUsers, DenyGroups and the like
    if denial:
        return denial
    root_login = _get_permit_root_login(sshd)
    if account.uid == 0 and root_login in ("no", "forced-commands-only"):
        return f"sshd has PermitRootLogin {root_login}"
    if account.shadow == "locked" and sshd["usepam"] == ["no"]:
        return "its password is locked, and sshd has UsePAM no"
    if account.lines["inactive"] and sshd["usepam"] == ["yes"]:
        return "its password expired too long ago"
    return ""


def _get_permit_root_login(sshd: Mapping[str, list[str]]) -> str:
    """Return the value of sshd's PermitRootLogin, which is a single word, or "" if it was not reported."""
    return "".join(sshd["permitrootlogin"])


def _judge_credentials(account: _AccountFacts, sshd: Mapping[str, list[str]]) -> _Verdict:
    """Decide whether the account has a key or a password that sshd, with these settings, accepts."""
    # With StrictModes, sshd ignores an account's keys if others could have changed them.
    unsafe_paths = account.lines["unsafe"] if sshd["strictmodes"] == ["yes"] else ()
    takes_passwords = "yes" in sshd["passwordauthentication"] or "yes" in sshd["kbdinteractiveauthentication"]
    may_use_password = account.uid != 0 or _get_permit_root_login(sshd) == "yes"

    ways = []
    if account.keys and not unsafe_paths and sshd["pubkeyauthentication"] != ["no"]:
        ways.append("key")
    if account.shadow == "set" and takes_passwords and may_use_password:
        ways.append("password")
    if ways:
        return True, ", ".join(ways)

    # There may be a way that we cannot see.
    if account.lines["hidden"]:
        return None, "its keys cannot be read"
    if not account.shadow and takes_passwords:
        return None, "its password is kept elsewhere"
    if sshd["authorizedkeyscommand"] not in ([], ["none"]):
        return None, "sshd also takes keys from a command"
    if sshd["trustedusercakeys"] not in ([], ["none"]):
        return None, "sshd also takes certificates"

    if account.keys and unsafe_paths:
        return False, f"others can write to {unsafe_paths[0]}"
    if account.keys:
        return False, "sshd takes no keys"
    if account.shadow == "set":
        return False, "no key, and sshd takes no password"
    return False, "no key or password"


def _judge_sudo(rules: Sequence[str]) -> str:
    """Sum up the rules that `sudo -l` prints as `no`, `some` (commands), `yes` or `nopasswd`."""
    unlimited_rules = [rule for rule in rules if _allows_everything(rule)]
    if unlimited_rules:
        # The last matching rule wins.
        return "nopasswd" if "NOPASSWD" in unlimited_rules[-1] else "yes"
    return "some" if rules else "no"


def _allows_everything(rule: str) -> bool:
    """Return whether a rule allows all commands as root, like `(ALL : ALL) ALL` or `(root) NOPASSWD: ALL`."""
    runs_as_root = re.match(r"\((ALL|root)\b", rule)
    # ALL must be one of the commands. A command follows `(USER) `, a tag such as `NOPASSWD: `, or a comma.
    has_all_commands = re.search(r"(\) |: |, )ALL(,|$)", rule)
    return bool(runs_as_root and has_all_commands)


def _parse_times(texts: Iterable[str]) -> Iterable[float]:
    """Yield the seconds since the epoch for each time in UTC. Other texts, such as `now`, are skipped."""
    for text in texts:
        for time_format in _LOGIN_TIME_FORMATS:
            with suppress(ValueError):
                yield float(calendar.timegm(time.strptime(text, time_format)))


def group_accounts(reports: Iterable[NodeAccounts]) -> list[tuple[Account, list[str]]]:
    """Merge the nodes on which an account has the same rights and keys, and return each account with those nodes.

    The account is the one with the latest login. The list is sorted by name, and then has the larger groups first.
    """
    # Each group has its accounts with their nodes. Its key is the account without the fields that may differ.
    groups: dict[Account, list[tuple[Account, str]]] = {}
    for report in reports:
        for account in report.accounts:
            common_part = replace(account, groups=(), last_login=None, is_online=False)
            groups.setdefault(common_part, []).append((account, report.node))

    rows = []
    for common_part in sorted(groups, key=lambda account: (account.name, -len(groups[account]))):
        accounts = [account for account, _ in groups[common_part]]
        nodes = [node for _, node in groups[common_part]]
        latest = max(accounts, key=lambda account: (account.is_online, account.last_login or 0))
        rows.append((latest, nodes))
    return rows


def find_differing_uids(accounts: Iterable[Account]) -> list[str]:
    """Return the names that have several uids, which matters on a shared file system."""
    uids: dict[str, set[int]] = defaultdict(set)
    for account in accounts:
        uids[account.name].add(account.uid)
    return [name for name, its_uids in uids.items() if len(its_uids) > 1]
