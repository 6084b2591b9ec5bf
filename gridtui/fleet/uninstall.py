"""`gridtui uninstall`: take gridtui's changes off the nodes. uninstall.sh is the node's part.

The order matters. The files of jobs go first, while their account exists. Then the playbooks are undone, the protective
ones last. gridtui's own files and keys go at the end, because the undo needs those files, and our login may need those
keys.

- The login is the account with which gridtui logs in to a node. The job login is a second one that runs jobs.
- The shipped playbooks come with gridtui. One of them, `base`, sets up the grid user: an account for jobs.
- The dedicated key is the SSH key of gridtui's cron job and background monitor, which have no SSH agent.
- Witnesses are nodes that store entries of the audit log.
- A node's plan is an `Outcome` whose `value` is a `Removal`. `node.entry` is the node as the inventory has it.

uninstall.sh replies with lines of the form `KIND VALUE`. In the code, `login` is its reply to the verb `inspect_login`:

    login NAME            the account of the login
    job_user NAME         the job login, if that account exists
    needs_root yes        gridtui has files that only root can remove
    interface NAME        the network interface through which we have logged in
    shared_home NAME      an account whose home is on a network file system (also in `system`)

`system` is root's reply to `inspect_system`:

    playbook NAME         a playbook that is applied, and has a record for its undo
    own_playbook NAME     any playbook that has run successfully, also one of the user's own
    grid_user NAME        the account that `base` has set up for jobs
    account NAME          an account that `base` has created
    fixed_home NAME       such an account that must stay, because its home cannot be removed
    shared_group NAME     such an account that must stay, because its group has further members
    person NAME           an account that the playbook `users` manages
    mesh_interface NAME   the interface of the encrypted network that the playbook `mesh` has set up
    file PATH             one of gridtui's own files
    running WHAT          another change that is running
    armed ID              a playbook's change that is rolled back unless it is confirmed
"""

from __future__ import annotations

import asyncio
import re
from collections import defaultdict
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, replace
from enum import Enum, auto
from pathlib import Path

from .._base.scripts import read_script, read_stripped_script
from ..errors import Cause, GridtuiError
from ..jobs.cleaning import build_cleanup, find_awaited_nodes
from ..jobs.jobs import Jobs
from ..model import Node, clean
from ..ops import service_key
from ..ops.handles import NodeBatch, NodeHandle
from ..ops.operation import LineKind, Operation, PlanLine
from ..ops.outcome import Outcome, ScriptError, SkipError, Status, choose_status
from ..playbooks import PlaybookPlan, catalogue, invocation, undo_preview, uses
from ..settings import get_service_key
from ..ssh import quote

UNDO_ORDER = (
    "slurm",
    "htcondor",
    "gossip",
    "visibility",
    "policy",
    "sandbox",
    "updates",
    "ids",
    "firewall",
    "mesh",
    "ssh",
    "base",
)
"""The shipped playbooks, in the order of their undo. `users` is missing, because people's accounts stay."""
CLEANUP_TIMEOUT = 3600.0
"""Seconds for removing the files of jobs. A workspace may have millions of files."""
_SCRIPT = Path(__file__).with_suffix(".sh")
_PROCESS_NAME = "gridtui-uninstall"
"""The first argument of uninstall.sh, which only names it for `ps`."""
_ACCOUNT = re.compile(r"[A-Za-z0-9_][A-Za-z0-9_.@-]{0,63}")
"""A harmless name of an account. Names from a node become variables of Ansible, which would evaluate a template."""
_JOB_USES = ("job", "backlog", "result")
"""The kinds of `uses.NodeUse` that belong to jobs."""
_MAX_REASONS = 3
"""How many uses or programs a message names."""
_REFUSED = 75
"""The exit status with which the cleanup says that jobs need its files."""

_Reply = Mapping[str, list[str]]
"""The values that uninstall.sh has printed, by the first word of their lines."""


class Access(Enum):
    """How we run a script for an account."""

    LOGIN = auto()
    JOB_LOGIN = auto()
    ROOT = auto()
    """Root runs the script as that account, because we may have no key for it."""


@dataclass(frozen=True, slots=True)
class Account:
    """An account in which gridtui may have left the files of jobs, or its dedicated key."""

    name: str
    access: Access
    goes_with_base: bool = False
    """Whether the undo of the playbook `base` removes it."""
    has_files: bool = False
    has_key: bool = False


@dataclass(frozen=True, slots=True)
class Removal:
    """What an uninstall does on one node."""

    accounts: tuple[Account, ...]
    """The accounts to clean. The login comes last."""
    needs_root: bool
    has_own_files: bool = False
    playbooks: tuple[str, ...] = ()
    """The playbooks to undo, in that order."""
    packages: tuple[str, ...] = ()
    """The packages to remove. The playbooks have installed them."""
    own_losses: tuple[str, ...] = ()
    """What people have built on gridtui's changes, and lose with them, in words."""
    grid_user: str = ""
    """The account that `base` has set up for jobs."""
    shared_homes: tuple[str, ...] = ()
    """The accounts whose homes are on a network file system."""
    removed_homes: tuple[str, ...] = ()
    """The paths of the homes of the accounts that the undo of `base` removes."""
    keeps: tuple[str, ...] = ()
    """What stays on purpose, in words."""
    left: tuple[str, ...] = ()
    """What remains of gridtui, as the node has listed it. Empty until the end."""

    @property
    def has_work(self) -> bool:
        in_homes = any(account.has_files or account.has_key for account in self.accounts)
        return in_homes or self.has_own_files or bool(self.playbooks)

    @property
    def removed_accounts(self) -> list[str]:
        """The names of the accounts that the uninstall deletes."""
        if "base" not in self.playbooks:
            return []
        return [account.name for account in self.accounts if account.goes_with_base]

    @property
    def losses(self) -> list[str]:
        """What the node loses, in words: the protections of the playbooks, and what people have built on them."""
        return [*undo_preview.list_protections(self.playbooks), *self.own_losses]

    def keep_playbook(self, name: str, reason: str) -> Removal:
        """Return a copy in which this playbook is not undone, and is listed with the `reason` among what stays."""
        if name not in self.playbooks:
            return self
        others = tuple(playbook for playbook in self.playbooks if playbook != name)
        return replace(self, playbooks=others, keeps=(*self.keeps, f"the playbook {name}, because {reason}"))


class Uninstall(Operation[Removal]):
    """The operation that takes gridtui's changes off the nodes.

    It begins on no node while one of them has jobs, or results that nobody has fetched.
    """

    name = "uninstall"
    changes = True
    needs_root = True
    is_witnessed = False  # it removes what the witnesses have stored

    def __init__(self, get_jobs: Callable[[], Jobs]) -> None:
        self._get_jobs = get_jobs
        self._key = ""
        """The public part of the dedicated key, if there is one."""
        self._awaited: Mapping[str, int] = {}
        """For each node on which a waiting job may start, the number of that job."""
        self._cleanup = ""
        """The script of `gridtui clean`. It is a dry run while we plan."""

    # The plan

    async def inspect_all(self, batch: NodeBatch[Removal]) -> Sequence[Outcome[Removal]]:
        """Return the plan for each node. If one node is in use, all others are skipped too."""
        if get_service_key().exists():
            self._key = await asyncio.to_thread(service_key.read_public_key)
        self._awaited = find_awaited_nodes(self._get_jobs)
        self._cleanup = self._build_cleanup(batch, dry_run=True)
        plans = await batch.inspect(self.inspect)
        if any(plan.value and plan.value.playbooks for plan in plans):
            invocation.find_ansible()  # raises if Ansible is missing

        busy = [plan.node for plan in plans if plan.cause is Cause.IN_USE]
        if not busy:
            return await _rehearse_ssh_undo(batch, plans)

        # Nodes may share a home, an account's keys or a scheduler with the busy one.
        message = f"{busy[0]} is in use; fix: wait for it, or leave it out with -x"

        def hold_back(plan: Outcome[Removal]) -> Outcome[Removal]:
            if plan.status is not Status.PLANNED:
                return plan
            return Outcome(plan.node, Status.SKIPPED, Cause.OTHER_NODE_FAILED, message)

        return [hold_back(plan) for plan in plans]

    def _build_cleanup(self, batch: NodeBatch[Removal], *, dry_run: bool) -> str:
        """Return the script that removes the files of jobs from one account. A dry run only prints their paths."""
        return build_cleanup(
            self._get_jobs,
            batch.unselected,
            dry_run=dry_run,
            force_option="gridtui clean --force",
            refusal_status=_REFUSED,
        )

    async def inspect(self, node: NodeHandle) -> Outcome[Removal]:
        """Return the plan for one node, without changing it. Raises SkipError if the node is in use."""
        job_number = self._awaited.get(node.name)
        if job_number:
            fix = f"gridtui job wait {job_number}, or gridtui job drain {node.name}"
            raise SkipError(f"job {job_number} waits, and may start on it; fix: {fix}", cause=Cause.IN_USE)

        login = await _ask(node, "inspect_login", node.entry.job_user or "")
        needs_root = bool(login["needs_root"])
        if needs_root:
            system = await _ask(node, "inspect_system", root=True)
        else:
            system = _parse_reply(b"")  # a reply with an empty list for every kind
        _require_no_change(system)

        removal = _build_removal(node.entry, login, system)
        if removal.playbooks:
            removal = await _add_undo(node, removal)
        accounts = [await self._inspect_account(node, account) for account in removal.accounts]
        removal = replace(removal, accounts=tuple(accounts))

        if removal.has_work:
            await _require_no_jobs(node, removal)
            await _require_idle_accounts(node, removal)
            return Outcome(node.name, Status.PLANNED, message="will uninstall", value=removal)
        removal = await _add_leftovers(node, removal)
        return Outcome(node.name, Status.OK, message="nothing to remove", value=removal)

    async def _inspect_account(self, node: NodeHandle, account: Account) -> Account:
        """Return the account with `has_files` and `has_key` filled in."""
        try:
            has_files = bool(await self._clean(node, account))  # a dry run, because we are planning
        except ScriptError as error:
            if account.access is Access.JOB_LOGIN and error.cause is Cause.LOGIN_REJECTED:
                # An earlier undo may have removed our key, so try again through root.
                return await self._inspect_account(node, replace(account, access=Access.ROOT))
            raise

        has_key = False
        if self._key:
            has_key = bool(await _run_as(node, account, _read_script(), _PROCESS_NAME, "has_key", self._key))
        return replace(account, has_files=has_files, has_key=has_key)

    async def _clean(self, node: NodeHandle, account: Account) -> bytes:
        """Run the script of `gridtui clean` as an account, and return the paths that it prints.

        Raises SkipError while jobs need those files.
        """
        try:
            return await _run_script_as(node, account, self._cleanup, CLEANUP_TIMEOUT)
        except ScriptError as error:
            if error.exit_status == _REFUSED:
                raise SkipError(error.message, cause=Cause.IN_USE) from None
            raise

    # The removal

    async def apply_all(self, batch: NodeBatch[Removal]) -> None:
        """Carry out the plans, one step at a time on all nodes. A node that fails a step skips the later ones."""
        self._cleanup = self._build_cleanup(batch, dry_run=False)
        await batch.apply(self._remove_job_files, is_last=False)
        for playbook in UNDO_ORDER:
            await _undo_playbook(batch, playbook)
        await batch.apply(self._remove_own_files)

    async def _remove_job_files(self, node: NodeHandle, plan: Outcome[Removal]) -> Outcome[Removal]:
        """The first step: remove the files of jobs, and the dedicated key from all accounts except the login."""
        removal = plan.require_value()
        await _require_no_jobs(node, removal)  # the user may have taken long to confirm the plan
        await _require_idle_accounts(node, removal)
        node.raise_if_stopped()

        node.report("removing the files of jobs")
        for account in removal.accounts:
            await self._clean(node, account)
            # After the undo, other accounts than the login may be gone, or closed to us.
            if account.has_key and account.access is not Access.LOGIN:
                await self._remove_key(node, account)
        if "base" in removal.playbooks:
            # The undo of `base` removes the accounts that it has created. This verb exempts those that must stay.
            await _ask(node, "prepare", root=True)
        return plan

    async def _remove_own_files(self, node: NodeHandle, plan: Outcome[Removal]) -> Outcome[Removal]:
        """The last step: remove gridtui's own files, and the dedicated key of the login."""
        removal = plan.require_value()
        node.report("removing gridtui's files and keys")
        if removal.needs_root:
            system = await _ask(node, "inspect_system", root=True)
            remaining = set(removal.playbooks).intersection(system["playbook"])
            if remaining:
                names = ", ".join(sorted(remaining))
                raise GridtuiError(f"the undo has left the playbook {names} applied")
            await _ask(node, "remove", root=True)

        login = removal.accounts[-1]
        # Clean again, because the node has since stored the undo's entries of the audit log, as a witness.
        await self._clean(node, login)
        if login.has_key:
            await self._remove_key(node, login)
        if self._key:  # take the node off this machine's list of the logins that accept the key
            await asyncio.to_thread(service_key.forget_node, node.entry)

        removal = await _add_leftovers(node, removal)
        return Outcome(node.name, Status.CHANGED, message="uninstalled", value=removal)

    async def _remove_key(self, node: NodeHandle, account: Account) -> None:
        await _run_as(node, account, read_script(service_key.SCRIPT), self._key)  # without options, it removes the key

    # What people read

    def describe(self, outcome: Outcome[Removal]) -> str:
        text = super().describe(outcome)
        if outcome.value and outcome.value.left:
            leftovers = ", ".join(outcome.value.left)
            return f"{text}; left: {leftovers}"
        return text

    def summarize(self, outcome: Outcome[Removal]) -> str:
        return name_status(outcome)

    def list_details(self, plan: Outcome[Removal]) -> list[PlanLine]:
        if plan.status is not Status.PLANNED:
            return []
        removal = plan.require_value()
        steps = [PlanLine(LineKind.NOTE, text) for text in _list_steps(removal)]
        warnings = [PlanLine(LineKind.WARNING, text) for text in _list_warnings(removal)]
        keeps = [PlanLine(LineKind.NOTE, f"keeps {text}") for text in removal.keeps]
        return steps + warnings + keeps

    def describe_action(self, plans: Sequence[Outcome[Removal]]) -> str:
        return "Uninstall gridtui from"


def name_status(outcome: Outcome[Removal]) -> str:
    """Return the word for a node's status, with `uninstalled` in place of `changed`."""
    return "uninstalled" if outcome.status is Status.CHANGED else outcome.status.value


def encode_outcome(outcome: Outcome[Removal]) -> dict[str, object]:
    """Return a node's entry in `uninstall --json`."""
    removal = outcome.value or Removal(accounts=(), needs_root=False)
    return {
        "node": outcome.node,
        "status": name_status(outcome),
        "error": "" if outcome.ok else outcome.message,
        "playbooks": removal.playbooks,
        "packages": removal.packages,
        "accounts": removal.removed_accounts,
        "loses": removal.losses,
        "keeps": removal.keeps,
        "left": removal.left,
    }


# Scripts


def _read_script() -> str:
    return read_stripped_script(_SCRIPT)


async def _ask(node: NodeHandle, verb: str, *arguments: str, root: bool = False) -> _Reply:
    """Run one verb of uninstall.sh on a node, and return its reply."""
    done = await node.run(_read_script(), _PROCESS_NAME, verb, *arguments, root=root, timeout=300)
    return _parse_reply(done.stdout)


def _parse_reply(output: bytes) -> _Reply:
    """Group lines of the form `KIND VALUE` by their kind. A kind that does not occur has an empty list."""
    reply: dict[str, list[str]] = defaultdict(list)
    for line in output.decode("utf-8", "replace").splitlines():
        kind, _, value = line.partition(" ")
        reply[kind].append(clean(value, 300))
    return reply


async def _run_as(node: NodeHandle, account: Account, script: str, *arguments: str) -> bytes:
    """Run a script with arguments as an account, and return its output."""
    return await _run_script_as(node, account, f"set -- {quote(*arguments)}\n{script}", timeout=120)


async def _run_script_as(node: NodeHandle, account: Account, script: str, timeout: float) -> bytes:
    """Run a script as an account, in the way that `account.access` says, and return its output."""
    if account.access is Access.ROOT:
        # The verb `run_as` of uninstall.sh runs the text of $payload as the account.
        wrapper = f"payload={quote(script)}\n{_read_script()}"
        done = await node.run(wrapper, _PROCESS_NAME, "run_as", account.name, root=True, timeout=timeout)
    elif account.access is Access.JOB_LOGIN:
        job_login = node.reach(node.entry.for_jobs())  # a handle like `node`, which logs in with the job login
        done = await job_login.run(script, timeout=timeout)
    else:
        done = await node.run(script, timeout=timeout)
    return done.stdout


async def _add_leftovers(node: NodeHandle, removal: Removal) -> Removal:
    """Return the removal with the list of what remains of gridtui on the node."""
    reply = await _ask(node, "list_leftovers", root=removal.needs_root)
    return replace(removal, left=tuple(reply["left"]))


# Planning


def _require_no_change(system: _Reply) -> None:
    """Raise SkipError if root's reply says that another change is running, or waits for its confirmation."""
    if system["running"]:
        activity = system["running"][0]
        raise SkipError(f"{activity} is running; fix: wait for its end", cause=Cause.IN_USE)
    if system["armed"]:
        change = system["armed"][0]
        message = f"the change {change} is not confirmed; fix: gridtui playbook confirm, or rollback"
        raise SkipError(message, cause=Cause.IN_USE)


async def _require_no_jobs(node: NodeHandle, removal: Removal) -> None:
    """Raise SkipError if the node has jobs or unfetched results, or if someone works in an account that is to go.

    This also finds the jobs of schedulers, and of gridtui on other machines.
    """
    # A "use" is something that keeps a node busy, such as a job or a person's session.
    done = await node.run(uses.build_script(), root=removal.needs_root)
    all_uses = uses.parse_uses(done.stdout.decode("utf-8", "replace"))
    obstacles = [str(use) for use in all_uses if use.kind in _JOB_USES or use.user in removal.removed_accounts]
    if obstacles:
        reasons = "; ".join(obstacles[:_MAX_REASONS])
        raise SkipError(f"in use: {reasons}; fix: let that end, and have the results fetched", cause=Cause.IN_USE)

    reply = await _ask(node, "list_results", root=removal.needs_root)
    results = reply["result"]
    if results:
        fix = "its owner runs gridtui job fetch, or deletes that directory"
        raise SkipError(f"a job has left files in {results[0]}; fix: {fix}", cause=Cause.IN_USE)


async def _require_idle_accounts(node: NodeHandle, removal: Removal) -> None:
    """Raise SkipError if an account that is to be removed is logged in, or runs a program.

    Such an account cannot be removed. Our own connection to it is closed first.
    """
    for name in removal.removed_accounts:
        if name == node.entry.job_user:
            job_login = node.reach(node.entry.for_jobs())
            await job_login.disconnect()
        reply = await _ask(node, "list_processes", name, root=True)
        if reply["login"]:
            fix = "end that login; it may belong to a dashboard, to `watch --jobs` or to a dispatcher"
            raise SkipError(f"in use: {name} is logged in; fix: {fix}", cause=Cause.IN_USE)
        if reply["process"]:
            programs = ", ".join(reply["process"][:_MAX_REASONS])
            raise SkipError(f"in use: {name} runs {programs}; fix: end that", cause=Cause.IN_USE)


async def _rehearse_ssh_undo(batch: NodeBatch[Removal], plans: Sequence[Outcome[Removal]]) -> list[Outcome[Removal]]:
    """Try the undo of `ssh` as a dry run. Return the plans, with a failure for each node on which it is refused.

    It is refused, for example, if it would close our port. A real run would learn that only after the node has lost its
    other protections.
    """
    names = [plan.node for plan in plans if plan.status is Status.PLANNED and "ssh" in plan.require_value().playbooks]
    failures = await _run_undo(batch, "ssh", names, check=True) if names else {}

    def refuse_if_failed(plan: Outcome[Removal]) -> Outcome[Removal]:
        if plan.node not in failures:
            return plan
        error = failures[plan.node]
        return Outcome(plan.node, choose_status(error.cause), error.cause, f"cannot undo ssh: {error}")

    return [refuse_if_failed(plan) for plan in plans]


def _build_removal(node: Node, login: _Reply, system: _Reply) -> Removal:
    """Build a node's plan from its replies to the verbs `inspect_login` and `inspect_system`.

    Raises GridtuiError for a reply that makes no sense.
    """
    names_for_ansible = [*system["account"], *system["grid_user"]]
    if len(login["login"]) != 1 or not all(map(_ACCOUNT.fullmatch, names_for_ansible)):
        raise GridtuiError("unexpected reply from the node")

    login_name = login["login"][0]
    grid_user = system["grid_user"][0] if system["grid_user"] else ""
    removal = Removal(
        _list_accounts(login_name, login["job_user"], system),
        needs_root=bool(login["needs_root"]),
        has_own_files=bool(system["file"]),
        playbooks=tuple(name for name in UNDO_ORDER if name in system["playbook"]),
        grid_user=grid_user,
        shared_homes=(*login["shared_home"], *system["shared_home"]),
        keeps=tuple(_list_keeps(login_name, system)),
    )

    # A playbook stays if its undo would lock out us, or a person.
    base_accounts = {grid_user, *system["account"]}
    people_of_base = base_accounts.intersection(system["person"])
    if login_name in base_accounts:
        reason = f"it has set up the login {login_name}; fix: uninstall as another user"
        removal = removal.keep_playbook("base", reason)
    elif people_of_base:
        removal = removal.keep_playbook("base", f"it has set up the account of the person {min(people_of_base)}")
    comes_through_mesh = set(login["interface"]).intersection(system["mesh_interface"])
    if comes_through_mesh:
        removal = removal.keep_playbook("mesh", "this login comes through it; fix: uninstall over another address")

    if "base" in removal.playbooks:
        removal = replace(removal, keeps=(*removal.keeps, *_list_keeps_of_base(node, system)))
    return removal


def _list_accounts(login: str, job_logins: Sequence[str], system: _Reply) -> tuple[Account, ...]:
    """Return the accounts to clean: those that `base` has created, then the job login, and the login last."""
    created = [name for name in system["account"] if name != login]
    must_stay = {*system["fixed_home"], *system["shared_group"]}
    accounts = [Account(name, Access.ROOT, goes_with_base=name not in must_stay) for name in created]
    accounts += [Account(name, Access.JOB_LOGIN) for name in job_logins if name not in (login, *created)]
    return (*accounts, Account(login, Access.LOGIN))


def _list_keeps_of_base(node: Node, system: _Reply) -> list[str]:
    """Describe what remains after the undo of `base`: accounts that must stay, and a setting that may stop working."""
    reasons = {
        "fixed_home": "its home is shared, or has a file system mounted in it",
        "shared_group": "other accounts are in its group",
    }
    keeps = []
    for kind, reason in reasons.items():
        keeps += [f"the account {name} without gridtui's keys, because {reason}" for name in system[kind]]

    if node.job_user in system["account"]:
        keeps.append(f"gridtui_job_user in your inventory; remove it, because jobs cannot log in as {node.job_user}")
    elif node.job_user in system["grid_user"]:
        keeps.append(f"gridtui_job_user in your inventory, although {node.job_user} loses the keys that base has added")
    return keeps


async def _add_undo(node: NodeHandle, removal: Removal) -> Removal:
    """Ask the node what the undo of its playbooks would do, and return the removal with the answer filled in.

    That is the packages and homes that go, what people lose, and what stays because they have come to rely on it.
    Raises SkipError if the node would refuse the undo.
    """
    script = undo_preview.build_script(removal.playbooks, node.entry.vars)
    done = await node.run(script, root=True, timeout=300)
    preview = undo_preview.parse_preview(done.stdout.decode("utf-8", "replace"))
    if preview.refusal:
        raise SkipError(preview.refusal, cause=Cause.IN_USE)

    losses = []
    for loss, remedy in preview.list_losses():
        losses.append(f"{loss}; to keep it, {remedy}" if remedy else loss)
    homes = [home for name, home in preview.removed_accounts.items() if name in removal.removed_accounts]
    return replace(
        removal,
        packages=preview.removed_packages,
        own_losses=tuple(losses),
        removed_homes=tuple(homes),
        keeps=(*removal.keeps, *_list_keeps_of_undo(node.entry, preview)),
    )


def _list_keeps_of_undo(node: Node, preview: undo_preview.UndoPreview) -> list[str]:
    """Describe the packages and groups that the undo of the playbooks leaves in place."""
    keeps = []
    if preview.kept_packages and undo_preview.removes_packages(node.vars):
        packages = ", ".join(preview.kept_packages)
        keeps.append(f"the packages that people or other packages need: {packages}")
    elif preview.kept_packages:
        keeps.append("the packages, because gridtui_remove_packages is false")
    groups = ", ".join(preview.kept_groups)
    if groups:
        keeps.append(f"the group {groups} with its members, because the node's own rules or files use it")
    return keeps


def _list_keeps(login: str, system: _Reply) -> list[str]:
    """Describe what always stays: the login, people's accounts, and the changes of the user's own playbooks."""
    keeps = [f"the login {login}, with your keys"]
    if system["person"]:
        people = ", ".join(system["person"])
        keeps.append(f"the accounts, homes, keys, rights and locks of the playbook users: {people}")
    own_playbooks = {*system["playbook"], *system["own_playbook"]} - {*UNDO_ORDER, "users"}
    if own_playbooks:
        names = ", ".join(sorted(own_playbooks))
        keeps.append(f"the changes of your own playbooks: {names}")
    return keeps


def _list_steps(removal: Removal) -> list[str]:
    """Describe what the uninstall will do, for the plan that the user confirms."""
    steps = []
    with_files = [account.name for account in removal.accounts if account.has_files]
    if with_files:
        names = ", ".join(with_files)
        steps.append(f"removes the workspaces and other files of jobs and of the audit log, for: {names}")
    if removal.playbooks:
        playbooks = ", ".join(removal.playbooks)
        steps.append(f"undoes the playbooks: {playbooks}")
    if removal.packages:
        steps.append(_describe_packages(removal))
    if removal.has_own_files or removal.playbooks:
        steps.append("removes gridtui's files in /var/lib and /etc")
    return steps


def _describe_packages(removal: Removal) -> str:
    packages = ", ".join(removal.packages)
    remedy = "to keep them, set gridtui_remove_packages: false"
    return f"removes the packages that they have installed, with their data and logs: {packages}; {remedy}"


def _list_warnings(removal: Removal) -> list[str]:
    """Describe what the node will lose, for the plan that the user confirms."""
    warnings = [f"loses {protection}" for protection in removal.losses]
    accounts = ", ".join(removal.removed_accounts)
    if accounts:
        warnings.append(f"loses the account {accounts}, and its cron jobs and services stop")
        warnings.append(f"leaves the files of {accounts} outside its home, such as mail, to whoever gets the same uid")
    homes = ", ".join(removal.removed_homes)
    if homes:
        warnings.append(f"loses {homes}; anyone's files there move to a backup that only root can read")

    with_key = [account.name for account in removal.accounts if account.has_key]
    if with_key:
        names = ", ".join(with_key)
        warnings.append(f"loses the dedicated key of {names}: your cron and watch can no longer log in")

    losing_keys = set(with_key)
    if "base" in removal.playbooks:
        losing_keys.add(removal.grid_user)
    shared = ", ".join(sorted(losing_keys.intersection(removal.shared_homes)))
    if shared:
        warnings.append(f"the home of {shared} is shared, so other nodes lose gridtui's keys for that account too")
    return warnings


# Undoing


async def _undo_playbook(batch: NodeBatch[Removal], playbook: str) -> None:
    """Undo a playbook on all nodes that have it, and record the failures in `batch`.

    The name of the grid user is a variable of the whole run, so each name needs a run of its own.
    """
    nodes_by_grid_user: dict[str, list[NodeHandle]] = defaultdict(list)
    for node in batch.nodes:
        removal = batch.outcomes[node.name].require_value()
        if playbook in removal.playbooks:
            nodes_by_grid_user[removal.grid_user].append(node)

    for grid_user, nodes in nodes_by_grid_user.items():
        names = [node.name for node in nodes]
        is_run_stopped = nodes[0].is_stopped  # a stop request is for the whole run, so any node can tell
        if is_run_stopped:
            failures = dict.fromkeys(names, GridtuiError("stopped", cause=Cause.STOPPED))
        else:
            for node in nodes:
                node.report(f"undoing {playbook}")
            failures = await _run_undo(batch, playbook, names, grid_user=grid_user)

        for name, error in failures.items():
            # After a stop request, the node is left partly uninstalled.
            status = Status.PARTIAL if error.cause is Cause.STOPPED else choose_status(error.cause)
            message = f"cannot undo {playbook}: {error}; the same command goes on from here"
            batch.record(Outcome(name, status, error.cause, message, batch.outcomes[name].value))


async def _run_undo(
    batch: NodeBatch[Removal], playbook: str, names: Sequence[str], *, grid_user: str = "", check: bool = False
) -> dict[str, GridtuiError]:
    """Run the undo of a playbook on some nodes. Return the error of each node on which it has failed.

    With `check`, it is a dry run. `grid_user` is the name that the grid user has on all these nodes, if they have one.
    """
    # These win over the inventory, which may ask for the playbook to be present.
    variables = {f"{playbook}_state": "absent"}
    if grid_user:
        variables |= {"gridtui_grid_user": grid_user, "base_user": grid_user}
    try:
        plan = PlaybookPlan((catalogue.read().find(playbook),), check=check, undo=True, extra=variables)
        result = await batch.run_playbook(plan, names)
    except GridtuiError as error:
        return dict.fromkeys(names, error)

    failures = {}
    for name in names:
        outcome = result.outcomes[name]
        # A node's `cause` is None after a success. `result.error` is set if the whole run has ended early.
        if outcome.cause or result.error:
            message = outcome.error or result.error or outcome.status
            failures[name] = GridtuiError(message, cause=outcome.cause)
    return failures
