"""The accounts of people on nodes: who can log in, with which keys, who has sudo, and when they were last there.

*.sh          the script that collects the facts on a node; records.sh explains how it works
reply         parses its reply
logins, pam   decide whether an account can log in

A "directory" is a service such as LDAP that provides accounts from another machine.
"""

from __future__ import annotations

import asyncio
import calendar
import re
import time
from collections import defaultdict
from collections.abc import Iterable, Iterator, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace

from ...errors import Cause, GridtuiError
from ...model import clean
from ...playbooks.account_script import list_people, read_account_functions
from ..handles import NodeHandle
from ..operation import Operation
from ..outcome import Outcome, ScriptError, Status
from .logins import format_expiry, judge_login
from .reply import AccountFacts, DirectoryState, NodeFacts

_MAX_REPLY_BYTES = 32 << 20
_MAX_NAME_LENGTH = 256
_MAX_NAMES_IN_NOTE = 10
_USUAL_SIZE_LIMITS = (500, 1000)
"""How many entries slapd and Active Directory return by default. Their clients do not report that there are more."""
_FAILURES = {
    DirectoryState.OFFLINE: "cannot reach its server, and knows only the accounts in its cache",
    DirectoryState.DOWN: "is down, so its accounts are missing",
    DirectoryState.HANGS: "does not answer in time, so accounts or groups may be missing",
}
_KEY = re.compile(r"\d{1,6} (?P<fingerprint>\S{1,100}) (?P<comment>.*) \((?P<type>\S{1,30})\)")
"""A line of `ssh-keygen -l`, such as `256 SHA256:abc ann@laptop (ED25519)`."""
_LOGIN_TIME_FORMATS = ("%Y-%m-%dT%H:%M:%S", "%Y-%b-%dT%H:%M:%S")
"""As in `2026-03-04T12:00:00` and `2026-Mar-4T12:00:00`."""


@dataclass(frozen=True, slots=True)
class Key:
    """A public key that an account accepts for SSH logins."""

    type: str
    fingerprint: str
    comment: str


@dataclass(frozen=True, slots=True)
class Account:
    """A login account on one node.

    `can_log_in`, `keys` and `sudo` are None if our login may not read what decides them, or the node does not know.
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
    directory: str = ""
    """The directory that has the account, such as `sss`. Empty for a local account."""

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
    """PARTIAL if the login could not become root, or a directory does not answer."""
    error: str = ""
    accounts: tuple[Account, ...] = ()
    directory: str = ""
    """The node's first directory, such as `sss`, or ""."""
    notes: tuple[str, ...] = ()
    """Why accounts may be missing or out of date, although nothing has failed."""

    @classmethod
    def from_outcome(cls, outcome: Outcome[NodeAccounts]) -> NodeAccounts:
        report = outcome.value or cls(outcome.node, outcome.status)
        return replace(report, status=outcome.status, error=outcome.message)

    @property
    def note(self) -> str:
        """Why the list may be incomplete, or ""."""
        return "; ".join(filter(None, (self.error, *self.notes)))


class ListAccounts(Operation[NodeAccounts]):
    """Lists the accounts of nodes, for `gridtui users`. Without root, it returns what the login can see."""

    name = "users"
    changes = False
    needs_root = True

    async def inspect(self, node: NodeHandle) -> Outcome[NodeAccounts]:
        try:
            report = await _read_accounts(node, root=True)
        except ScriptError as refusal:
            if not refusal.cause.is_sudo:
                raise
            visible = await _read_accounts(node, root=False)
            message = "; ".join(filter(None, (refusal.message, visible.error)))
            return Outcome(node.name, Status.PARTIAL, refusal.cause, message, visible)
        if report.status is Status.PARTIAL:
            return Outcome(node.name, Status.PARTIAL, Cause.FAILED, report.error, report)
        return Outcome(node.name, Status.OK, value=report)


async def _read_accounts(node: NodeHandle, *, root: bool) -> NodeAccounts:
    """Run the script on a node. Raises GridtuiError if it fails, or if its reply is incomplete."""
    script = build_script(list_people(node.entry.vars.get("gridtui_users")))
    name_for_ps = "gridtui-users"
    done = await node.run(script, name_for_ps, root=root, timeout=300, limit=_MAX_REPLY_BYTES)
    report = await asyncio.to_thread(parse_accounts, node.name, done.stdout)
    if report.status is Status.FAILED:
        raise GridtuiError(report.error)
    return report


def build_script(people: Iterable[str] = ()) -> str:
    """Return the node's script. It also looks up these names, in case a directory does not list them."""
    return read_account_functions(people) + "main\n"


def parse_accounts(node: str, output: bytes) -> NodeAccounts:
    """Parse and judge the script's reply.

    The status is FAILED if the reply is incomplete or invalid, and PARTIAL if a directory does not answer.
    """
    try:
        facts = NodeFacts(output.decode("utf-8", "replace"))
    except ValueError as error:
        return NodeAccounts(node, Status.FAILED, clean(str(error), 200))

    accounts = [_judge_account(account, facts) for account in facts.accounts.values()]
    report = NodeAccounts(
        node,
        Status.OK,
        accounts=tuple(accounts),
        directory=clean(next(iter(facts.directories), ""), 32),
        notes=tuple(clean(note, 300) for note in _list_notes(facts)),
    )
    if not facts.failed_directory:
        return report
    accounts += _list_owners_of_homes(facts)
    return replace(report, status=Status.PARTIAL, error=_describe_failure(facts, accounts), accounts=tuple(accounts))


def _list_notes(facts: NodeFacts) -> Iterator[str]:
    """Yield why accounts may be missing, or their verdicts out of date, although nothing has failed."""
    if facts.unloaded_sshd_paths:
        path = facts.unloaded_sshd_paths[-1]
        yield f"{path} has changed since sshd read it, so the verdicts may not hold yet; fix: restart sshd"

    found = "shown are those with a home, a login, a rule or an entry in gridtui_users"
    for service, state in facts.directories.items():
        count = sum(account.is_listed for account in facts.accounts.values() if account.service == service)
        if state is DirectoryState.UNLISTED:
            yield f"{service} does not list its accounts, so others may log in too; {found}"
        elif state is DirectoryState.CUT:
            yield f"{service} probably lists only some of its accounts; of the others, {found}"
        elif state is DirectoryState.LISTED and count in _USUAL_SIZE_LIMITS:
            yield f"{service} lists exactly {count} accounts, which may be its server's size limit"

    has_cached_accounts = any(account.service == "sss" for account in facts.accounts.values())
    if has_cached_accounts and not facts.failed_directory:
        # A login refreshes the person's groups, so that person can have rights which no lookup shows yet.
        yield "sssd answers from its cache, so new accounts and rights may be missing; `sss_cache -E` refreshes it"


def _describe_failure(facts: NodeFacts, accounts: Sequence[Account]) -> str:
    """Say which directory does not answer, and who has logged in but is not among the accounts."""
    service = facts.failed_directory
    message = f"the directory {service} {_FAILURES[facts.directories[service]]}"
    shown_names = {account.name for account in accounts}
    missing = [name for name in facts.seen_names if name not in shown_names]
    if missing:
        more = ", ..." if len(missing) > _MAX_NAMES_IN_NOTE else ""
        message += f"; these have logged in before: {', '.join(missing[:_MAX_NAMES_IN_NOTE])}{more}"
    return clean(message, 500)


def _list_owners_of_homes(facts: NodeFacts) -> Iterator[Account]:
    """Yield an account for each home whose owner only the failed directory could name. It has the home's name."""
    service = clean(facts.failed_directory, 32)
    known_uids = {account.uid for account in facts.accounts.values()} | {0}
    for uid, name in facts.homes:
        if uid not in known_uids and name not in facts.accounts:
            known_uids.add(uid)
            yield Account(
                name=clean(name, _MAX_NAME_LENGTH),
                uid=uid,
                groups=(),
                can_log_in=None,
                login=f"it has a home, but {service} does not answer",
                keys=None,
                sudo=None,
                expires="",
                last_login=max(_parse_times(facts.logins[name]), default=None),
                is_online="now" in facts.logins[name],
                directory=service,
            )


def _judge_account(account: AccountFacts, facts: NodeFacts) -> Account:
    verdict = judge_login(account, facts)
    sudo = None
    if account.uid == 0:
        sudo = "root"
    elif account.sudo_rules is not None:
        sudo = _judge_sudo(account.sudo_rules)

    login_times = facts.logins[account.name]
    return Account(
        name=clean(account.name, _MAX_NAME_LENGTH),
        uid=account.uid,
        groups=tuple(clean(group, _MAX_NAME_LENGTH) for group in account.groups),
        can_log_in=verdict.can_log_in,
        login=clean(verdict.text, 300),
        keys=None if account.hidden else _parse_keys(account.key_lines),
        sudo=sudo,
        expires=format_expiry(account),
        last_login=max(_parse_times(login_times), default=None),
        is_online="now" in login_times,
        directory=clean(account.service, 32) if account.service in facts.directories else "",
    )


def _parse_keys(lines: Iterable[str]) -> tuple[Key, ...]:
    """Return the keys in lines of `ssh-keygen -l`, each only once."""
    matches = filter(None, map(_KEY.fullmatch, lines))
    keys = [Key(clean(match["type"]), clean(match["fingerprint"]), clean(match["comment"], 100)) for match in matches]
    return tuple(dict.fromkeys(keys))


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
