"""The playbook steps of provisioning: one Ansible run per playbook, on all nodes that are ready for it.

A "node run" is the state of one node during provisioning. Its "record" says which playbooks earlier runs have applied.
A playbook "cuts" the link if it could lock us out: the node then rolls its change back, unless that is confirmed over a
new login within a "window" of time. A "loss" is something that works on a node now, and that a playbook takes away.

A node run gets its `outcome` when the node has failed or is otherwise finished. Its `session` is the SSH connection
from the earlier steps, and `session.root` runs commands as root there. Its "profile" lists the node's playbooks and
their variables. A "shipped" playbook comes with gridtui, and applies the Ansible role of the same name.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import AsyncIterator, Mapping, Sequence
from contextlib import asynccontextmanager
from dataclasses import replace
from pathlib import Path
from typing import Any

from .. import playbooks
from .._base.fanout import Stop
from ..errors import GridtuiError
from ..playbooks import losses, pauses
from ..playbooks.drift import RECORDS
from ..settings import Settings
from ..ssh import Pool
from ..ssh.keys import PassphrasePrompt
from . import scripts, state
from .model import ProvisionPlan, ProvisionStatus, StepState
from .progress import NodeProvisioning
from .root import RootShell
from .steps import confirm_change

BATCHES = ("1", "100%")
"""One node first, as a test, then all others. That is enough: new nodes have no users yet, and each can roll back."""
MAX_WITHOUT_CANARY = 4
"""Up to this many nodes get a playbook that cuts the link all at once."""
WINDOW = 120.0
"""Seconds to confirm through su, which starts only after Ansible has finished on all nodes."""
_SUCCESS = (playbooks.PlaybookStatus.OK, playbooks.PlaybookStatus.CHANGED, playbooks.PlaybookStatus.MATCHING)
_PASSED = (playbooks.TaskState.OK, playbooks.TaskState.CHANGED)


class PlaybookSteps:
    """Runs the playbooks of one provisioning run.

    `catalogue` has each playbook under the name that the profiles use. `sources` are the inventory files for Ansible.
    `ask` prompts for a key's passphrase. `stop` counts the user's requests to stop.
    """

    def __init__(
        self,
        plan: ProvisionPlan,
        catalogue: Mapping[str, playbooks.Playbook],
        sources: Sequence[Path],
        settings: Settings,
        ask: PassphrasePrompt | None,
        stop: Stop,
    ) -> None:
        self._plan = plan
        self._playbooks = catalogue
        self._sources = list(sources)
        self._settings = settings
        self._ask = ask
        self._stop = stop
        self._pool: Pool | None = None

    async def run(self, node_runs: Sequence[NodeProvisioning]) -> None:
        """Run each node's pending playbooks. A failed node drops out and the others continue."""
        for node_run in node_runs:
            self._collect_pending(node_run)

        while not self._stop.count:
            active = [node_run for node_run in node_runs if node_run.pending and not node_run.outcome]
            name = _choose_next([node_run.pending for node_run in active])
            if not name:
                break
            ready = [node_run for node_run in active if node_run.pending[0] == name]
            for group in self._group_by_login(ready):
                await self._run_playbook(name, group)

        # After a stop request, some nodes have playbooks left.
        for node_run in node_runs:
            if node_run.pending and not node_run.outcome:
                node_run.cancel()

    def _collect_pending(self, node_run: NodeProvisioning) -> None:
        """Fill a node's list of pending playbooks, and report the steps of those that need not run."""
        self._report_left_out(node_run)
        for name in node_run.playbooks:
            if self.is_applied(node_run, name):
                node_run.finish_step(name, StepState.OK, "already applied")
            else:
                node_run.pending.append(name)

    def _group_by_login(self, node_runs: Sequence[NodeProvisioning]) -> list[list[NodeProvisioning]]:
        """Group the nodes that can share one Ansible run: they have the same variables and need for a password."""
        groups: dict[tuple[str, bool], list[NodeProvisioning]] = {}
        for node_run in node_runs:
            variables_text = repr(self._build_variables(node_run))  # a dictionary cannot be a key
            key = (variables_text, _needs_password(node_run))
            groups.setdefault(key, []).append(node_run)
        return list(groups.values())

    def precheck(self, node_run: NodeProvisioning) -> None:
        """Examine a node before its playbooks run, without changing it. Blocks.

        Sets `node_run.losses`, and leaves out the playbook `firewall` if the node has another firewall. Raises
        GridtuiError if a playbook would refuse the node, or would ask a question.
        """
        assert node_run.session
        root = node_run.session.root
        assert root
        profile = node_run.profile

        self._forget_undone(node_run, root)
        pending = [self._playbooks[name] for name in profile.playbooks if not self.is_applied(node_run, name)]
        for playbook in pending:
            pauses.check_questions(playbook, profile.vars, can_ask=False)

        variables = node_run.variables
        # The roles are those of the shipped playbooks.
        roles = losses.select_roles(pending, variables)
        if not roles:
            return
        output = b"".join(root.run(script).stdout for script in losses.build_scripts(roles, variables))

        if "firewall" in roles:
            other_firewall = losses.find_other_firewall(variables, output)
            if other_firewall:
                roles.remove("firewall")
                self._leave_out_firewall(node_run, other_firewall)

        # The accounts with the controller's key. The one that runs the playbooks must come first.
        logins = [root.contact.user, node_run.grid_user, node_run.node.job_user or ""]
        node_run.losses = losses.find_losses(node_run.node, roles, variables, output, logins)

    def _forget_undone(self, node_run: NodeProvisioning, root: RootShell) -> None:
        """Make a playbook run again if another controller has undone it, and all later ones, which built on it."""
        record = node_run.record
        assert record
        # Each applied role has an entry in this directory on the node. Undoing the role removes it.
        listing = root.run(f"ls {RECORDS} 2>/dev/null", timeout=30.0, limit=scripts.MAX_REPLY_BYTES)
        roles_on_node = listing.stdout.split()

        has_found_undone = False
        for name in node_run.profile.playbooks:
            if name in record.done and self._is_undone(name, roles_on_node):
                has_found_undone = True
            if has_found_undone:
                record.done.pop(name, None)

    def _leave_out_firewall(self, node_run: NodeProvisioning, other_firewall: str) -> None:
        """Keep the playbook `firewall` from running on a node that has another firewall."""
        # A profile may give the playbook by its name or by its path.
        names = [name for name in node_run.profile.playbooks if self._playbooks[name].path.stem == "firewall"]
        node_run.left_out[names[0]] = (  # the reason, for the user
            f"{other_firewall} is active and stays in charge; to add gridtui's rules, set firewall_beside: true"
        )

    def _is_undone(self, name: str, roles_on_node: Sequence[bytes]) -> bool:
        """Whether an applied playbook has been undone. One that gridtui can undo leaves its name in `RECORDS`."""
        playbook = self._playbooks[name]
        if not playbook.shipped or not playbook.undoable:
            return False
        return playbook.path.stem.encode() not in roles_on_node

    def report_dry_run(self, node_run: NodeProvisioning) -> None:
        """Report for each of a node's playbooks whether it would run."""
        self._report_left_out(node_run)
        for name in node_run.playbooks:
            if self.is_applied(node_run, name):
                node_run.finish_step(name, StepState.OK, "already applied")
            else:
                node_run.finish_step(name, StepState.WOULD, "would run")

    def _report_left_out(self, node_run: NodeProvisioning) -> None:
        """Report the playbooks of the profile that do not run on this node, each with the reason."""
        for name, reason in node_run.left_out.items():
            node_run.messages.append(reason)  # for the summary
            node_run.finish_step(name, StepState.OK, reason)

    async def close(self) -> None:
        if self._pool:
            await self._pool.close()

    def is_applied(self, node_run: NodeProvisioning, name: str) -> bool:
        """Whether this version of the playbook has succeeded on the node. Always False with `--again`."""
        if self._plan.again or not node_run.record or not node_run.session:
            return False
        machine_id = node_run.session.info.machine  # it changes when the node is reinstalled
        return node_run.record.is_applied(name, self._digest(node_run, name), machine_id)

    async def _run_playbook(self, name: str, node_runs: Sequence[NodeProvisioning]) -> None:
        """Run one playbook on nodes that have the same kind of login, and finish that step for each of them."""
        started = time.monotonic()
        for node_run in node_runs:
            node_run.report_progress(name)

        plan = self._build_plan(self._playbooks[name], node_runs)
        run = self._prepare_run(name, plan, node_runs)
        try:
            result = await run.finish()
        except GridtuiError as error:
            for node_run in node_runs:
                node_run.fail(name, error, time.monotonic() - started)
            return

        if not plan.confirm:  # the run has left the confirmation to us, because these nodes use su
            errors = await asyncio.gather(*(self._confirm_through_su(node_run, result) for node_run in node_runs))
            for node_run, problem in zip(node_runs, errors, strict=True):
                if problem:
                    node_run.fail(name, problem, time.monotonic() - started)
        for node_run in node_runs:
            if not node_run.outcome:  # it has one if its confirmation has failed
                self._record_result(node_run, name, result, time.monotonic() - started)

    def _build_plan(
        self, playbook: playbooks.Playbook, node_runs: Sequence[NodeProvisioning]
    ) -> playbooks.PlaybookPlan:
        """Return the options for running a playbook on nodes that have the same kind of login."""
        first_node = node_runs[0]
        # A playbook run can confirm a change only through sudo. With su, provisioning confirms it afterwards.
        confirms_through_su = playbook.cuts and _become_method(first_node) == "su"
        # A canary is one node that gets the playbook before all others, as a test.
        has_canary = playbook.cuts and len(node_runs) > MAX_WITHOUT_CANARY and not confirms_through_su
        return playbooks.PlaybookPlan(
            (playbook,),
            batches=BATCHES if has_canary else ("100%",),
            window=WINDOW if confirms_through_su else playbooks.WINDOW,
            confirm=not confirms_through_su,
            # The run must not skip nodes on which the playbook seems up to date. `is_applied` has decided that.
            skip_matching=False,
            extra=self._build_variables(first_node),
            become_password=_needs_password(first_node),
        )

    def _prepare_run(
        self, name: str, plan: playbooks.PlaybookPlan, node_runs: Sequence[NodeProvisioning]
    ) -> playbooks.PlaybookRun:
        """Create the playbook run, which reports its progress as that of the step `name`."""
        by_name = {node_run.node.name: node_run for node_run in node_runs}

        def on_progress(progress: playbooks.PlaybookEvent) -> None:
            if isinstance(progress, playbooks.TaskStarted):
                for node_run in node_runs:
                    node_run.report_progress(name, progress.task)
            elif isinstance(progress, playbooks.PlaybookNotice) and progress.node in by_name:
                by_name[progress.node].report_progress(name, progress.text)
            elif isinstance(progress, playbooks.TaskResult) and progress.state in _PASSED:
                # The text of a task that has passed is its debug message, which goes into the node's summary.
                by_name[progress.node].messages += progress.text.splitlines()

        async def give_password(_question: str) -> str | None:
            password = self._plan.become or self._plan.password  # that for sudo or su, or else that of the login
            return password.proven()  # None unless some node has accepted it

        # The run reads this variable to decide whether it can verify the password with sudo.
        become = {"ansible_become_method": _become_method(node_runs[0]) or "sudo"}
        nodes = [replace(node_run.node, vars={**node_run.node.vars, **become}) for node_run in node_runs]
        return playbooks.PlaybookRun(
            plan,
            nodes,
            self._sources,
            self._settings,
            self._hold_pool,
            on_progress=on_progress,
            ask=give_password if plan.become_password else None,
            passphrase=self._ask,
            stop=self._stop,
            find_losses=False,  # `precheck` has reported them
        )

    async def _confirm_through_su(
        self, node_run: NodeProvisioning, result: playbooks.PlaybookResult
    ) -> GridtuiError | None:
        """Confirm a node's change if the playbook has succeeded there. Return the error if confirming fails."""
        outcome = result.outcomes.get(node_run.node.name)
        if not outcome or outcome.status not in _SUCCESS or not node_run.session:
            return None
        # The node knows the change by the id of the playbook run.
        return await asyncio.to_thread(confirm_change, node_run.session, change=result.run)

    def _record_result(
        self, node_run: NodeProvisioning, name: str, result: playbooks.PlaybookResult, seconds: float
    ) -> None:
        """Finish a playbook's step on one node. Unless the playbook has succeeded, finish the node too."""
        outcome = result.outcomes.get(node_run.node.name)
        if outcome is None:  # the run has reported nothing about this node
            reason = result.error or f"playbook status: {playbooks.PlaybookStatus.FAILED}"
            node_run.finish_step(name, StepState.FAILED, reason, seconds)
            node_run.finish(ProvisionStatus.FAILED, f"{name}: {reason}")
        elif outcome.status in _SUCCESS:
            self._record_success(node_run, name, outcome, seconds)
        elif outcome.status is playbooks.PlaybookStatus.CANCELLED:
            node_run.cancel(outcome.cause)
        else:
            status, step_state = _classify_failure(outcome, result.error)
            reason = result.error or outcome.error or f"playbook status: {outcome.status}"
            node_run.finish_step(name, step_state, reason, seconds)
            node_run.finish(status, f"{name}: {reason}", outcome.evidence, outcome.layer, outcome.cause)

    def _record_success(
        self, node_run: NodeProvisioning, name: str, outcome: playbooks.PlaybookOutcome, seconds: float
    ) -> None:
        """Store that a playbook is applied to a node, and report its step."""
        node_run.pending.remove(name)
        if node_run.record:
            node_run.record.mark_applied(name, self._digest(node_run, name))
        if outcome.status is playbooks.PlaybookStatus.CHANGED:
            succeeded_tasks = outcome.ok  # as in Ansible, this count includes the tasks that changed something
            text = f"{outcome.changed} of {succeeded_tasks} tasks changed something"
            node_run.finish_step(name, StepState.CHANGED, text, seconds)
        else:
            node_run.finish_step(name, StepState.OK, "nothing to change", seconds)

    def _build_variables(self, node_run: NodeProvisioning) -> dict[str, Any]:
        """Return the variables that override the inventory in a node's Ansible run.

        They are our defaults for becoming root and for the playbook `base`, the profile's variables, and the login.
        Of these three, the later ones win.
        """
        session = node_run.session
        key = node_run.key
        assert session
        assert session.root
        assert key

        # Ansible evaluates these as templates, so they must not contain text from a node.
        login = {"ansible_user": node_run.node.user or session.root.contact.user}
        if "ansible_ssh_user" in node_run.variables:  # it would win over ansible_user
            login["ansible_ssh_user"] = login["ansible_user"]
        if self._plan.key:  # the user has chosen a key; `identity` is the path of its private half
            login["ansible_ssh_private_key_file"] = self._plan.identity

        extra: dict[str, Any] = {}
        if session.root.method:  # `sudo` or `su`; empty if the login is root
            extra["ansible_become_method"] = session.root.method
        if session.root.method == "su":
            extra["ansible_become_flags"] = "-"  # for root's PATH; the user's lacks sbin
        extra["base_authorized_keys"] = [key.public]
        # Keep other administrators' keys unless the profile lists all keys.
        extra["base_replace_keys"] = "base_authorized_keys" in node_run.profile.vars
        return {**extra, **node_run.profile.vars, **login}

    def _digest(self, node_run: NodeProvisioning, name: str) -> str:
        """Return a digest of a playbook and of all its inputs for this node. If it changes, the playbook runs again."""
        key = node_run.key.without_comment if node_run.key else ""
        return state.digest_playbook(self._playbooks[name].path, node_run.variables, (key, node_run.grid_user))

    @asynccontextmanager
    async def _hold_pool(self) -> AsyncIterator[Pool]:
        """Yield one pool for all playbooks. It uses the provisioning logins, unlike the dashboard's."""
        self._pool = self._pool or Pool(self._settings.ssh, ask=self._ask)
        yield self._pool


def _needs_password(node_run: NodeProvisioning) -> bool:
    """Whether becoming root required a password."""
    # `asked` says that sudo or su has asked for the password, and has been given it.
    return bool(node_run.session and node_run.session.root and node_run.session.root.asked)


def _become_method(node_run: NodeProvisioning) -> str:
    """Return how the login becomes root: `sudo` or `su`, or "" if it is root or has not got that far."""
    if node_run.session and node_run.session.root:
        return node_run.session.root.method
    return ""


def _classify_failure(outcome: playbooks.PlaybookOutcome, run_error: str) -> tuple[ProvisionStatus, StepState]:
    """Return the node's status and the step's state after a playbook that has not succeeded.

    `run_error` is why the whole playbook run has ended early, or "".
    """
    if outcome.status in (playbooks.PlaybookStatus.UNREACHABLE, playbooks.PlaybookStatus.LOCKED_OUT):
        return ProvisionStatus.UNREACHABLE, StepState.UNREACHABLE
    if outcome.status is playbooks.PlaybookStatus.SKIPPED and not run_error:
        return ProvisionStatus.SKIPPED, StepState.SKIPPED
    return ProvisionStatus.FAILED, StepState.FAILED


def _choose_next(pending_lists: Sequence[Sequence[str]]) -> str | None:
    """Choose the next playbook, given each node's pending ones in order. Return None if there are none.

    It is one that some node needs first. Prefer one that no node needs later, so that it runs only once.
    """
    needed_first = [pending[0] for pending in pending_lists if pending]
    for name in needed_first:
        is_needed_later = any(name in pending[1:] for pending in pending_lists)
        if not is_needed_later:
            return name
    return needed_first[0] if needed_first else None
