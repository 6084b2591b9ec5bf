"""The changes that have their own code to run on many nodes: commands, transfers, playbooks and provisioning.

Each change first passes the gate (`ChangeGate`), which refuses it in read-only mode. The gate returns a permit, which
supplies sudo passwords and records the change in the audit log.

A "guarded" change of a playbook is one that the node rolls back by itself, unless it is confirmed in time. A
playbook's plan with `check` is a dry run.

`permit.unlock(nodes)` returns the nodes with their sudo passwords from the inventory. `permit.record` writes the audit
log around a block, which puts each node's status into the mapping that it gets.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Awaitable, Callable, Iterable, Mapping, Sequence
from contextlib import AsyncExitStack, nullcontext
from dataclasses import replace
from typing import TYPE_CHECKING

from .. import inventory as inventories
from ..errors import UsageError
from ..events import MessageLogged
from ..model import Node, clean
from ..nodes.access import NodeAccess, SecretPrompt
from ..nodes.live import LiveState
from ..nodes.selector import NodeSelector
from ..settings import state_folder

if TYPE_CHECKING:
    from .._base.fanout import Stop
    from ..exec import ExecPlan, ExecResult, OnLines, Task
    from ..exec.signals import SignalResult
    from ..jobs.jobs import Jobs
    from ..monitor.probes import Process
    from ..ops.executor import OperationExecutor
    from ..ops.gate import ChangeGate, Permit
    from ..playbooks import BatchWrapper, PlaybookCallback, PlaybookOutcome, PlaybookPlan, PlaybookResult
    from ..playbooks.guard import GuardResult
    from ..playbooks.model import ConfirmLosses
    from ..playbooks.pauses import ConfirmPause
    from ..provision import ConfirmHostKeys, ProvisionOutcome, ProvisionPlan, StepCallback
    from ..push import OnTransferProgress, SftpMode, TransferPlan, TransferResult
    from ..ssh.masters import ControlMasters


class Changes:
    """Changes the nodes of one inventory.

    `where` selects nodes, and `exclude` leaves some out. `names` overrides both. `on_result` gets each node's result,
    and `stop` ends a run early.
    """

    def __init__(
        self,
        access: NodeAccess,
        live: LiveState,
        selector: NodeSelector,
        gate: ChangeGate,
        get_jobs: Callable[[], Jobs],
        get_executor: Callable[[], OperationExecutor],
    ) -> None:
        self._access = access
        self._live = live
        self._selector = selector
        self._gate = gate
        self._get_jobs = get_jobs
        self._get_executor = get_executor

    async def exec(
        self,
        task: Task | str,
        where: str = "",
        exclude: str = "",
        *,
        names: Iterable[str] | None = None,
        plan: ExecPlan | None = None,
        on_lines: OnLines | None = None,
        on_result: Callable[[ExecResult], None] | None = None,
        ask: SecretPrompt | None = None,
        stop: Stop | None = None,
    ) -> dict[str, ExecResult]:
        """Run a command on the selected nodes. Raises SelectionError or UsageError.

        `on_lines` gets output as it arrives, and `ask` prompts for the sudo password.
        """
        from ..exec import ExecPlan, ExecRun, Task

        task = Task(task) if isinstance(task, str) else task
        permit = self._gate.admit(ask=ask)
        on_result = self._with_refresh(on_result)
        nodes = await self._selector.resolve_nodes(names, where, exclude)
        if task.sudo:
            nodes = await permit.unlock(nodes)
        async with self._access.hold_connections() as pool:
            run = ExecRun(
                task,
                nodes,
                pool,
                plan or ExecPlan(),
                on_lines=on_lines,
                on_result=on_result,
                ask=permit.ask_sudo,
                stop=stop,
            )
            description = f"sudo {task.command}" if task.sudo else task.command
            return await _run_audited(permit, "exec", description, nodes, change=run.finish)

    async def signal(
        self, name: str, process: Process, signal: str, *, sudo: bool = False, ask: SecretPrompt | None = None
    ) -> SignalResult:
        """Send `TERM`, `KILL`, `HUP`, `INT`, `STOP` or `CONT` to a process of the node `name`. Raises UsageError.

        `process` is one that `top` has returned. Another process that has reused its pid is never signalled. `ask`
        prompts for the sudo password. If the monitor is running, the result also goes into its log of events.
        """
        from ..ops.processes import SignalProcess

        outcomes = await self._get_executor().run(SignalProcess(process, signal, sudo=sudo), [name], ask=ask)
        result = outcomes[name].require_value()
        through = " through sudo" if sudo else ""
        if self._live.monitor:
            text = f"SIG{signal} to {process.pid} {process.name} of {process.user}{through}: {result.text}"
            self._live.monitor.emit(MessageLogged(time.time(), name, text))
        return result

    async def push(
        self,
        plan: TransferPlan,
        where: str = "",
        exclude: str = "",
        *,
        names: Iterable[str] | None = None,
        fanout: int | None = None,
        timeout: float | None = None,
        rate: int | None = None,
        sftp: SftpMode | None = None,
        via_peers: bool = False,
        on_notice: Callable[[str], None] | None = None,
        on_progress: OnTransferProgress | None = None,
        on_result: Callable[[TransferResult], None] | None = None,
        stop: Stop | None = None,
        ask: SecretPrompt | None = None,
    ) -> dict[str, TransferResult]:
        """Copy files to or from the selected nodes. Raises SelectionError or UsageError.

        `fanout` is how many nodes are served at once, and `rate` limits the bandwidth of all nodes together. With
        `via_peers`, nodes forward the data to each other, and `on_notice` gets a line when the topology changes. `ask`
        prompts for the sudo password.
        """
        from ..push import FANOUT, Direction, SftpMode, TransferRun
        from ..push.run import create_masters

        is_change = plan.direction is Direction.PUSH and not plan.options.dry_run
        permit = self._gate.admit(is_change=is_change, ask=ask)
        if is_change:
            on_result = self._with_refresh(on_result)
        nodes = await self._selector.resolve_nodes(names, where, exclude)
        if plan.options.sudo:
            nodes = await permit.unlock(nodes)

        async def send_via_peers(stack: AsyncExitStack) -> dict[str, TransferResult]:
            from ..push.peers import broadcast

            pool = await stack.enter_async_context(self._access.hold_connections())
            results = await broadcast(
                plan,
                nodes,
                pool,
                self._access.settings.ssh,
                on_progress,
                on_result=on_result,
                on_notice=on_notice,
                stop=stop,
                timeout=timeout,
            )
            return {result.node: result for result in results}

        description = _describe_transfer(plan)
        async with AsyncExitStack() as stack:
            if via_peers:
                return await _run_audited(permit, "push", description, nodes, change=lambda: send_via_peers(stack))

            # rsync logs in through OpenSSH's master connections. Our own pool is opened only if the run asks for it.
            masters = await stack.enter_async_context(create_masters(plan, self._access.settings.ssh, self._access.ask))
            run = TransferRun(
                plan,
                nodes,
                self._access.settings.ssh,
                pool=lambda: stack.enter_async_context(self._access.hold_connections()),
                fanout=fanout or FANOUT,
                timeout=timeout,
                rate=rate,
                sftp=sftp or SftpMode.AUTO,
                ask_sudo=permit.ask_sudo,
                on_progress=on_progress,
                on_result=on_result,
                stop=stop,
                _masters=masters,
            )
            return await _run_audited(permit, "push", description, nodes, change=run.finish, masters=masters)

    def shell(self, name: str, command: str = "", *, job_login: bool = False) -> list[str]:
        """Return the arguments for an interactive shell or `command` on a node.

        They call the system's `ssh` with gridtui's route, identity and host keys, or else the local shell. With
        `job_login`, the user is the one that runs jobs. The session is recorded in the audit log.

        May read files. Raises KeyError, ResolveError or UsageError.
        """
        from ..ssh import system

        self._gate.admit()  # raises in read-only mode
        node = self._access.nodes[name]
        description = command or "login shell"
        if job_login:
            node = node.for_jobs()
            description = "inside a job"
        argv = system.session_argv(node, self._access.settings.ssh, command)
        self._gate.get_audit().add_shell(name, description)
        return argv

    async def playbook(
        self,
        plan: PlaybookPlan,
        where: str = "",
        exclude: str = "",
        *,
        names: Iterable[str] | None = None,
        on_progress: PlaybookCallback | None = None,
        on_result: Callable[[PlaybookOutcome], None] | None = None,
        ask: SecretPrompt | None = None,
        stop: Stop | None = None,
        confirm_losses: ConfirmLosses | None = None,
        confirm_pause: ConfirmPause | None = None,
    ) -> PlaybookResult:
        """Run playbooks on the selected nodes. `ask` prompts for the sudo password.

        `confirm_losses` sees what hardening would take away, and can decline. `confirm_pause` answers `pause` tasks.

        Raises SelectionError, UsageError, LockedError or StateError.
        """
        from ..playbooks import PlaybookNotice, PlaybookRun

        self._require_inventory_file()
        forced_task = await _find_forced_task(plan)
        permit = self._admit_playbook(plan, forced_task, ask)
        if forced_task and on_progress:
            text = f"tasks with `check_mode: false` run for real, also in a dry run: {forced_task}"
            on_progress(PlaybookNotice(clean(text), alarm=True))
        if not plan.check:
            on_result = self._with_refresh(on_result)

        nodes = await self._selector.resolve_nodes(names, where, exclude)
        run = PlaybookRun(
            plan,
            [_apply_login(node, plan) for node in await permit.unlock(nodes)],
            self._access.inventory.sources,
            self._access.settings,
            self._access.hold_connections,
            on_progress=on_progress,
            on_result=on_result,
            ask=permit.ask_sudo,
            passphrase=self._access.ask,
            stop=stop,
            around=self._get_drain_hook(plan),
            inventory=self._access.inventory,
            confirm_losses=confirm_losses,
            confirm_pause=confirm_pause,
        )
        if plan.undo and not plan.check:
            _forget_provisioning(nodes, [playbook.name for playbook in plan.playbooks])

        description = _describe_playbook_run(plan, forced_task)
        # With `witness`, some of the nodes store the hash of the log's last entry. A dry run leaves them alone.
        async with permit.record("playbook", description, nodes, witness=not plan.check) as statuses:
            # Any playbook may have a task that reboots. The team's watcher must hear of its mute at once.
            watcher = None if plan.check else self._live.watcher
            if watcher:
                run.on_mute = watcher.start_sync
            async with watcher.following() if watcher else nullcontext():
                result = await run.finish()
            statuses.update((name, outcome.status) for name, outcome in result.outcomes.items())
            return replace(result, forced_task=forced_task)

    def _require_inventory_file(self) -> None:
        """Raise UsageError if the nodes come only from Prometheus, because Ansible needs an inventory."""
        if self._access.prometheus and not self._access.inventory.sources:
            fix = f"fix: gridtui --source prometheus={self._access.prometheus.url} inventory import > inventory.yaml"
            raise UsageError("cannot run playbooks without an inventory file", hint=fix)

    def _admit_playbook(self, plan: PlaybookPlan, forced_task: str, ask: SecretPrompt | None) -> Permit:
        """Pass the gate with a playbook run. Raises UsageError in read-only mode, except for a harmless dry run.

        A dry run counts as a change if it has a `forced_task`, which runs for real.
        """
        if not forced_task:
            return self._gate.admit(is_change=not plan.check, ask=ask)
        try:
            return self._gate.admit(ask=ask)
        except UsageError as refusal:
            reason = f"{forced_task} has `check_mode: false`, so it runs for real even in a dry run"
            raise UsageError(clean(f"{refusal.message}: {reason}"), hint=refusal.hint) from None

    def _get_drain_hook(self, plan: PlaybookPlan) -> BatchWrapper | None:
        """Return a context manager for each batch of nodes, which keeps new jobs away and lets running ones finish.

        Return None if the run reboots no node, or if there is neither an active job nor a team.
        """
        from ..jobs.jobs import queue_exists

        if plan.check or not any(playbook.reboots for playbook in plan.playbooks):
            return None
        # Test for the queue's file first, because asking for active jobs would create it.
        if self._live.watcher or (queue_exists() and self._get_jobs().has_active_jobs()):
            return self._get_jobs().drained
        return None

    async def confirm_playbook(
        self,
        run: str = "",
        where: str = "",
        exclude: str = "",
        *,
        password: str | None = None,
        on_progress: PlaybookCallback | None = None,
    ) -> dict[str, GuardResult]:
        """Confirm a run's guarded changes through a new login to each node.

        `run` is an id or prefix; the default is the last run.

        Raises SelectionError, StateError, or UsageError for a run that is unknown, unguarded or on other nodes.
        """
        return await self._confirm_or_roll_back("confirm", run, where, exclude, password, on_progress)

    async def rollback_playbook(
        self,
        run: str = "",
        where: str = "",
        exclude: str = "",
        *,
        password: str | None = None,
        on_progress: PlaybookCallback | None = None,
    ) -> dict[str, GuardResult]:
        """Roll back a run's guarded changes, even if they were confirmed. Raises like `confirm_playbook`."""
        results = await self._confirm_or_roll_back("rollback", run, where, exclude, password, on_progress)
        self._live.refresh(results)
        return results

    async def _confirm_or_roll_back(
        self,
        verb: str,
        run: str,
        where: str,
        exclude: str,
        password: str | None,
        on_progress: PlaybookCallback | None,
    ) -> dict[str, GuardResult]:
        """Confirm or roll back the guarded changes of a stored playbook run. `verb` is `confirm` or `rollback`.

        `run` is the run's id or a prefix of it, or "" for the last run. `password` is for sudo; if it is None and a
        node needs one, the user is asked where that is possible.
        """
        from ..playbooks import artefacts, guard
        from ..playbooks.guard import GuardAccess

        permit = self._gate.admit()
        stored = artefacts.find_guarded(run)
        chosen = list(self._access.nodes)
        if where or exclude:
            chosen = await self._selector.choose(where, exclude)
        nodes = [self._access.nodes[name] for name in chosen if name in stored.nodes]
        if not nodes:
            raise UsageError(
                f"run {stored.run} was on none of the selected nodes, so nothing was changed",
                hint=f"find the run with `gridtui playbook runs`, and give its id to `playbook {verb}`",
            )

        if password is None and self._access.ask_sudo:
            password = await self._access.find_sudo_password(nodes)
        if verb == "rollback":
            _forget_provisioning(nodes, stored.playbooks)

        playbook_names = ", ".join(stored.playbooks)
        async with permit.record("playbook", f"{verb} {playbook_names} ({stored.run})", nodes) as statuses:
            access = GuardAccess(self._access.settings.ssh, password, self._access.ask)
            results = await guard.confirm_or_roll_back(verb, nodes, stored.changes, access, on_progress)
            statuses.update((name, result.status) for name, result in results.items())

        if where:  # the user has named nodes, so report those too on which the run did not take place
            for name in chosen:
                unchanged = guard.GuardResult(name, guard.GuardVerdict.UNCHANGED, f"not in run {stored.run}")
                results.setdefault(name, unchanged)
        return results

    async def provision(
        self,
        plan: ProvisionPlan,
        where: str = "",
        exclude: str = "",
        *,
        names: Iterable[str] | None = None,
        on_progress: StepCallback | None = None,
        on_result: Callable[[ProvisionOutcome], None] | None = None,
        confirm_host_keys: ConfirmHostKeys | None = None,
        stop: Stop | None = None,
        confirm_losses: ConfirmLosses | None = None,
    ) -> dict[str, ProvisionOutcome]:
        """Provision the selected nodes; idempotent.

        `confirm_host_keys` asks the user to confirm all unknown host keys at once.

        `confirm_losses` sees what hardening would take away, and can decline.

        Raises SelectionError, UsageError, LockedError or StateError.
        """
        from ..provision import ProvisionRun

        permit = self._gate.admit(is_change=not plan.dry_run)
        nodes = await self._selector.resolve_nodes(names, where, exclude)
        run = ProvisionRun(
            plan,
            nodes,
            self._access.inventory.sources,
            self._access.settings,
            on_progress=on_progress,
            on_result=on_result,
            confirm_host_keys=confirm_host_keys,
            ask=self._access.ask,
            stop=stop,
            confirm_losses=confirm_losses,
        )
        profile = plan.profile or "default"
        return await _run_audited(permit, "provision", f"profile {profile}", nodes, change=run.finish)

    async def run_as_job_user(self, task: Task, where: str) -> Mapping[str, ExecResult]:
        """Run a command that prepares a Python environment for jobs, as the user that runs jobs.

        It runs on all nodes that `where` may select. Conditions on live values, such as `load<1`, exclude none.
        """
        from ..exec import ExecPlan, ExecRun

        permit = self._gate.admit()
        selection = inventories.combine_selections(where, exclude="", inventory=self._access.inventory)
        names = self._selector.candidates(selection)
        nodes = [self._access.nodes[name].for_jobs() for name in names]
        async with self._access.hold_connections() as pool:
            run = ExecRun(task, nodes, pool, ExecPlan())
            return await _run_audited(permit, "job", "prepare a Python environment", nodes, change=run.finish)

    def _with_refresh[Result: ExecResult | TransferResult | PlaybookOutcome](
        self, on_result: Callable[[Result], None] | None
    ) -> Callable[[Result], None]:
        """Return a callback that makes the monitor sample the changed node again, and then calls `on_result`."""

        def refresh(result: Result) -> None:
            self._live.refresh([result.node])
            if on_result:
                on_result(result)

        return refresh


async def _run_audited[Outcome: ExecResult | TransferResult | ProvisionOutcome](
    permit: Permit,
    kind: str,
    description: str,
    nodes: Sequence[Node],
    change: Callable[[], Awaitable[dict[str, Outcome]]],
    masters: ControlMasters | None = None,
) -> dict[str, Outcome]:
    """Run `change`, and record it in the audit log with each node's status. Return its results.

    `kind` and `description` are for the log's entry. `masters` are the change's SSH logins if it does not use the pool.
    """
    async with permit.record(kind, description, nodes, masters=masters) as statuses:
        results = await change()
        statuses.update((name, result.status) for name, result in results.items())
        return results


def _describe_transfer(plan: TransferPlan) -> str:
    """Return the text for the audit log, such as `site/ → /srv/www/ (--delete)`."""
    sources = " ".join(plan.sources)
    text = f"{sources} → {plan.destination}"
    return f"{text} (--delete)" if plan.options.delete else text


def _describe_playbook_run(plan: PlaybookPlan, forced_task: str) -> str:
    """Return the text for the audit log, such as `firewall --undo -e ports`."""
    words = [playbook.name for playbook in plan.playbooks]
    if plan.undo:
        words.append("--undo")
    words += [f"-e {name}" for name in plan.extra]  # without the values, which may be secrets
    if forced_task:
        words.append("--dry-run (has check_mode: false)")
    return " ".join(words)


async def _find_forced_task(plan: PlaybookPlan) -> str:
    """Name a task that would run for real in this dry run, because it has `check_mode: false`.

    Return "" if there is none, or if the plan is no dry run.
    """
    from ..playbooks import analysis, catalogue

    if not plan.check:
        return ""
    # The roles that come with gridtui are not searched, because their forced tasks change nothing in a dry run.
    shipped_folder = catalogue.shipped()
    return await asyncio.to_thread(analysis.find_forced_task, plan.playbooks, shipped_folder)


def _apply_login(node: Node, plan: PlaybookPlan) -> Node:
    """Return the node with the login that the playbook run uses.

    As in Ansible, `-e` overrides the inventory, and the inventory overrides `--user`.
    """
    if plan.user and "ansible_user" not in node.vars and "ansible_ssh_user" not in node.vars:
        node = replace(node, user=plan.user)
    return inventories.override_login(node, plan.extra)


def _forget_provisioning(nodes: Iterable[Node], playbooks: Sequence[str]) -> None:
    """Note that these playbooks are being undone on the nodes, so that the next `provision` does not skip them."""
    has_provisioned_before = (state_folder() / "provision").is_dir()
    if has_provisioned_before:
        from ..provision.state import forget_playbooks

        forget_playbooks([node.name for node in nodes], playbooks)
