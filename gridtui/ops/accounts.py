"""The people on a node: who can log in, with which keys, who has sudo, and when they were last there. Formats: see accounts.sh."""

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
from ..playbooks.losses import NO_SHELLS, explain_denial
from .handles import NodeHandle
from .operation import Operation
from .outcome import Outcome, ScriptError, Status

_KEY = re.compile(r"(\d{1,6}) (\S{1,100}) (.*) \((\S{1,30})\)")


@dataclass(frozen=True, slots=True)
class Key:
    type: str
    fingerprint: str
    comment: str


@dataclass(frozen=True, slots=True)
class Account:
    """None means that it could not be seen."""

    name: str
    uid: int
    groups: tuple[str, ...]
    can_log_in: bool | None
    """Over SSH."""
    login: str
    """The ways to log in, or what prevents it."""
    keys: tuple[Key, ...] | None
    sudo: str | None
    """`no`, `yes`, `nopasswd`, `some` (commands) or `root`."""
    expires: str
    """`2027-03-31`, or empty."""
    last_login: float | None
    is_online: bool

    def format_login(self) -> str:
        return {True: self.login, False: f"no: {self.login}", None: f"?: {self.login}"}[self.can_log_in]

    def format_last_login(self) -> str:
        if self.is_online or not self.last_login:
            return "now" if self.is_online else "no record"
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
        found = outcome.value or cls(outcome.node, outcome.status)
        return replace(found, status=outcome.status, error=outcome.message)

    @property
    def note(self) -> str:
        if self.error or not self.directory:
            return self.error
        return f"accounts from {self.directory} are listed only if they have a home"


class ListAccounts(Operation[NodeAccounts]):
    """`gridtui users`. Without root, it returns what the login can see."""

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
    script = read_script(Path(__file__).with_suffix(".sh"))
    done = await node.run(script, "gridtui-users", root=root, timeout=300)
    accounts = parse_accounts(node.name, done.stdout)
    if accounts.error:
        raise GridtuiError(accounts.error)
    return accounts


def parse_accounts(node: str, output: bytes) -> NodeAccounts:
    text = output.decode("utf-8", "replace")
    if not (text.endswith("\nend\n") and (head := re.search(r"^node ([01]) (\d{1,11}) ?(\w{0,10})$", text, re.M))):
        return NodeAccounts(node, Status.FAILED, "incomplete reply from the node")
    before, *entries = re.split(r"^account ", text, flags=re.M)
    logins: dict[str, list[str]] = defaultdict(list)
    for name, when in re.findall(r"^login (\S+) (\S+)$", before, re.M):
        logins[name].append(when)
    accounts = (_read_account(entry, logins, head[1] == "1", int(head[2])) for entry in entries)
    return NodeAccounts(node, Status.OK, "", tuple(filter(None, accounts)), head[3])


def _read_account(entry: str, logins: Mapping[str, Sequence[str]], is_root: bool, now: int) -> Account | None:
    head = re.match(r"(\S+) (\d{1,10}) (.*)", entry)
    if not head:
        return None
    name = head[1]
    uid = int(head[2])
    shell = head[3]
    fields: dict[str, list[str]] = defaultdict(list)
    for word, rest in re.findall(r"^(\w+) ?(.*)", entry.partition("\n")[2], re.M):
        fields[word].append(rest)
    groups = tuple(clean(group, 64) for group in " ".join(fields["groups"]).split())
    matches = filter(None, map(_KEY.fullmatch, fields["key"]))
    listed = (Key(clean(key[4]), clean(key[2]), clean(key[3].removeprefix("no comment"), 100)) for key in matches)
    keys = tuple(dict.fromkeys(listed))
    shadow, _, days = "".join(fields["shadow"][:1]).partition(" ")
    expiry = int(days) * 86400 if re.fullmatch(r"\d{1,6}", days) else None
    # The days 0 and 1 are no real dates, but the usual ways to lock an account.
    expires = "" if expiry in (None, 0, 86400) else time.strftime("%Y-%m-%d", time.gmtime(expiry))
    if expiry is not None and expiry <= now:
        can_log_in = False
        login = f"expired on {expires}" if expires else "locked"
    elif fields["no_shell"]:
        can_log_in = False
        login = f"its shell is {shell}, which is missing"
    elif Path(shell).name in NO_SHELLS:
        can_log_in = False
        login = f"its shell is {shell}"
    else:
        can_log_in, login = _judge_login(name, uid, groups, bool(keys), shadow, fields)  # type: ignore[assignment]
    return Account(
        clean(name, 64),
        uid,
        groups,
        can_log_in,
        clean(login, 300) or ("sshd -T failed" if is_root else "needs root"),
        None if fields["hidden"] else keys,
        "root" if uid == 0 else _judge_sudo(fields["sudo"]) if is_root else None,
        expires,
        max(_parse_times(logins[name]), default=None),
        "now" in logins[name],
    )


def _judge_login(
    name: str, uid: int, groups: Sequence[str], has_keys: bool, shadow: str, fields: Mapping[str, Sequence[str]]
) -> tuple[bool | None, str]:
    sshd: dict[str, list[str]] = defaultdict(list)
    for line in fields["sshd"]:
        sshd[line.partition(" ")[0]] += line.split()[1:]
    if not sshd:
        return None, ""
    denial = explain_denial(sshd, name, groups)
    if denial:
        return False, denial
    root_login = "".join(sshd["permitrootlogin"]) if uid == 0 else "yes"
    if root_login in ("no", "forced-commands-only"):
        return False, f"sshd has PermitRootLogin {root_login}"
    if shadow == "locked" and sshd["usepam"] == ["no"]:
        return False, "its password is locked, and sshd has UsePAM no"
    if fields["inactive"] and sshd["usepam"] == ["yes"]:
        return False, "its password expired too long ago"
    unsafe = fields["unsafe"] if sshd["strictmodes"] == ["yes"] else ()
    takes_password = "yes" in (*sshd["passwordauthentication"], *sshd["kbdinteractiveauthentication"])
    ways = {
        "key": has_keys and not unsafe and sshd["pubkeyauthentication"] != ["no"],
        "password": shadow == "set" and takes_password and root_login == "yes",
    }
    if any(ways.values()):
        return True, ", ".join(way for way, works in ways.items() if works)
    if fields["hidden"] or (not shadow and takes_password):
        return None, "its keys cannot be read" if fields["hidden"] else "its password is kept elsewhere"
    for setting, way in (("authorizedkeyscommand", "keys from a command"), ("trustedusercakeys", "certificates")):
        if sshd[setting] not in ([], ["none"]):
            return None, f"sshd also takes {way}"
    if has_keys:
        return False, f"others can write to {unsafe[0]}" if unsafe else "sshd takes no keys"
    return False, "no key, and sshd takes no password" if shadow == "set" else "no key or password"


def _judge_sudo(rules: Sequence[str]) -> str:
    """Read `sudo -l`, where the last matching rule wins."""
    full = [rule for rule in rules if re.match(r"\((ALL|root)\b", rule) and re.search(r"(\) |: |, )ALL(,|$)", rule)]
    if full:
        return "nopasswd" if "NOPASSWD" in full[-1] else "yes"
    return "some" if rules else "no"


def _parse_times(texts: Iterable[str]) -> Iterable[float]:
    for text in texts:
        for form in ("%Y-%m-%dT%H:%M:%S", "%Y-%b-%dT%H:%M:%S"):
            with suppress(ValueError):
                yield float(calendar.timegm(time.strptime(text, form)))


def group_accounts(reports: Iterable[NodeAccounts]) -> list[tuple[Account, list[str]]]:
    """Return one entry for the nodes on which an account has the same rights and keys, with its latest login."""
    groups: dict[Account, list[tuple[Account, str]]] = {}
    for report in reports:
        for account in report.accounts:
            same = replace(account, groups=(), last_login=None, is_online=False)
            groups.setdefault(same, []).append((account, report.node))
    return [
        (
            max((account for account, _ in members), key=lambda account: (account.is_online, account.last_login or 0)),
            [node for _, node in members],
        )
        for _, members in sorted(groups.items(), key=lambda group: (group[0].name, -len(group[1])))
    ]


def find_differing_uids(accounts: Iterable[Account]) -> list[str]:
    """Return the names that have several uids, which matters on a shared file system."""
    uids: dict[str, set[int]] = defaultdict(set)
    for account in accounts:
        uids[account.name].add(account.uid)
    return [name for name, own in uids.items() if len(own) > 1]
