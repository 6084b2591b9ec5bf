"""The playbook steps of provisioning: one Ansible run per playbook, on all nodes that are ready for it."""

from __future__ import annotations

import asyncio
import time
from collections.abc import AsyncIterator, Mapping, Sequence
from contextlib import asynccontextmanager
from dataclasses import replace
from itertools import dropwhile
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
from . import state
from .model import ProvisionPlan, ProvisionStatus, StepState
from .state import NodeProvisioning
from .steps import confirm_change

BATCHES = ("1", "100%")
"""One canary, then the rest. New nodes have no users yet, and each rolls back an unconfirmed change."""
MAX_WITHOUT_CANARY = 4
WINDOW = 120.0
"""Seconds to confirm through su, which starts only after Ansible has finished on all nodes."""
_SUCCESS = (playbooks.PlaybookStatus.OK, playbooks.PlaybookStatus.CHANGED, playbooks.PlaybookStatus.MATCHING)
_PASSED = (playbooks.TaskState.OK, playbooks.TaskState.CHANGED)


class PlaybookSteps:
    """Runs the playbooks of one provisioning run."""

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
            self._report_left_out(node_run)
            for name in node_run.playbooks:
                if self.is_applied(node_run, name):
                    node_run.finish_step(name, StepState.OK, "already applied")
                else:
                    node_run.pending.append(name)
        while not self._stop.count:
            active = [node_run for node_run in node_runs if not node_run.outcome]
            current = _choose_next([node_run.pending for node_run in active])
            if not current:
                break
            groups: dict[str, list[NodeProvisioning]] = {}
            for node_run in active:
                if node_run.pending[:1] == [current]:
                    key = f"{self._build_variables(node_run)!r} {_needs_password(node_run)}"
                    groups.setdefault(key, []).append(node_run)
            for group in groups.values():
                await self._run_playbook(current, group)
        for node_run in node_runs:
            if node_run.pending and not node_run.outcome:
                node_run.cancel()

    def precheck(self, node_run: NodeProvisioning) -> None:
        """Find what is to run and what that takes away, without changing the node. Blocks. Raises GridtuiError."""
        session = node_run.session
        record = node_run.record
        profile = node_run.profile
        assert session
        assert session.root
        assert record
        # Another controller may have undone a playbook, and with it what later ones built on it.
        present = session.root.run(f"ls {RECORDS} 2>/dev/null", timeout=30.0, limit=65536).stdout.split()
        recorded = [name for name in profile.playbooks if name in record.done]
        for name in dropwhile(lambda name: not self._is_undone(name, present), recorded):
            record.done.pop(name, None)
        pending = [self._playbooks[name] for name in profile.playbooks if not self.is_applied(node_run, name)]
        for playbook in pending:
            pauses.check_questions(playbook, profile.vars, can_ask=False)
        variables = node_run.variables
        roles = losses.select_roles(pending, variables)
        if roles:
            done = session.root.run(losses.build_script(roles, variables))
            if "firewall" in roles and (other := losses.find_other_firewall(variables, done.stdout)):
                roles.remove("firewall")
                name = next(name for name in profile.playbooks if self._playbooks[name].path.stem == "firewall")
                node_run.left_out[name] = (
                    f"{other} is active and stays in charge; to add gridtui's rules, set firewall_beside: true"
                )
            logins = [session.root.contact.user, node_run.grid_user, node_run.node.job_user or ""]
            node_run.losses = losses.find_losses(node_run.node, roles, variables, done.stdout, logins)

    def _is_undone(self, name: str, records: Sequence[bytes]) -> bool:
        playbook = self._playbooks[name]
        return playbook.shipped and playbook.undoable and playbook.path.stem.encode() not in records

    def report_dry_run(self, node_run: NodeProvisioning) -> None:
        self._report_left_out(node_run)
        for name in node_run.playbooks:
            if self.is_applied(node_run, name):
                node_run.finish_step(name, StepState.OK, "already applied")
            else:
                node_run.finish_step(name, StepState.WOULD, "would run")

    def _report_left_out(self, node_run: NodeProvisioning) -> None:
        for name, reason in node_run.left_out.items():
            node_run.messages.append(reason)  # for the summary
            node_run.finish_step(name, StepState.OK, reason)

    async def close(self) -> None:
        if self._pool:
            await self._pool.close()

    def is_applied(self, node_run: NodeProvisioning, name: str) -> bool:
        """Whether this version of the playbook has succeeded on this machine."""
        if self._plan.again or not node_run.record or not node_run.session:
            return False
        return node_run.record.is_applied(name, self._digest(node_run, name), node_run.session.info.machine)

    async def _run_playbook(self, name: str, node_runs: Sequence[NodeProvisioning]) -> None:
        started = time.monotonic()
        by_name = {node_run.node.name: node_run for node_run in node_runs}

        def on_progress(progress: playbooks.PlaybookEvent) -> None:
            if isinstance(progress, playbooks.TaskStarted):
                for node_run in node_runs:
                    node_run.report_progress(name, progress.task)
            elif isinstance(progress, playbooks.PlaybookNotice) and progress.node in by_name:
                by_name[progress.node].report_progress(name, progress.text)
            elif isinstance(progress, playbooks.TaskResult) and progress.state in _PASSED:
                by_name[progress.node].messages += progress.text.splitlines()

        async def password(_: str) -> str | None:
            return (self._plan.become or self._plan.password).proven()

        for node_run in node_runs:
            node_run.report_progress(name)
        asked = _needs_password(node_runs[0])
        method = _become_method(node_runs[0])
        playbook = self._playbooks[name]
        confirm_via_su = method == "su" and playbook.cuts
        has_canary = playbook.cuts and len(node_runs) > MAX_WITHOUT_CANARY and not confirm_via_su
        plan = playbooks.PlaybookPlan(
            (playbook,),
            batches=BATCHES if has_canary else ("100%",),
            window=WINDOW if confirm_via_su else playbooks.WINDOW,
            confirm=not confirm_via_su,
            skip_matching=False,  # already decided: after --again or a failed check the playbook must run
            extra=self._build_variables(node_runs[0]),
            become_password=asked,
        )
        # The method decides whether the password can be verified with sudo.
        become = {"ansible_become_method": method or "sudo"}
        run = playbooks.PlaybookRun(
            plan,
            [replace(node_run.node, vars={**node_run.node.vars, **become}) for node_run in node_runs],
            self._sources,
            self._settings,
            self._hold_pool,
            on_progress=on_progress,
            ask=password if asked else None,
            passphrase=self._ask,
            stop=self._stop,
            find_losses=False,  # `precheck` has reported them
        )
        try:
            result = await run.finish()
        except GridtuiError as error:
            for node_run in node_runs:
                node_run.fail(name, error, time.monotonic() - started)
            return
        if confirm_via_su:
            errors = await asyncio.gather(*(self._confirm(node_run, result) for node_run in node_runs))
            for node_run, problem in zip(node_runs, errors, strict=True):
                if problem:
                    node_run.fail(name, problem, time.monotonic() - started)
        for node_run in node_runs:
            if not node_run.outcome:
                self._record_result(node_run, name, result, time.monotonic() - started)

    async def _confirm(self, node_run: NodeProvisioning, result: playbooks.PlaybookResult) -> GridtuiError | None:
        """Confirm a successful change through su."""
        outcome = result.outcomes.get(node_run.node.name)
        if not outcome or outcome.status not in _SUCCESS or not node_run.session:
            return None
        return await asyncio.to_thread(confirm_change, node_run.session, result.run)

    def _record_result(
        self, node_run: NodeProvisioning, name: str, result: playbooks.PlaybookResult, seconds: float
    ) -> None:
        outcome = result.outcomes.get(node_run.node.name)
        if outcome and outcome.status in _SUCCESS:
            node_run.pending.remove(name)
            if node_run.record:
                node_run.record.mark_applied(name, self._digest(node_run, name))
            if outcome.status is playbooks.PlaybookStatus.CHANGED:
                text = f"{outcome.changed} of {outcome.ok} tasks changed something"
                node_run.finish_step(name, StepState.CHANGED, text, seconds)
            else:
                node_run.finish_step(name, StepState.OK, "nothing to change", seconds)
            return
        if outcome and outcome.status is playbooks.PlaybookStatus.CANCELLED:
            node_run.cancel(outcome.cause)
            return
        playbook_status = outcome.status if outcome else playbooks.PlaybookStatus.FAILED
        reason = result.error or (outcome.error if outcome else "") or f"playbook status: {playbook_status}"
        status = ProvisionStatus.FAILED
        step_state = StepState.FAILED
        if playbook_status in (playbooks.PlaybookStatus.UNREACHABLE, playbooks.PlaybookStatus.LOCKED_OUT):
            status = ProvisionStatus.UNREACHABLE
            step_state = StepState.UNREACHABLE
        elif playbook_status is playbooks.PlaybookStatus.SKIPPED and not result.error:
            status = ProvisionStatus.SKIPPED
            step_state = StepState.SKIPPED
        node_run.finish_step(name, step_state, reason, seconds)
        if outcome:
            node_run.finish(status, f"{name}: {reason}", outcome.evidence, outcome.layer, outcome.cause)
        else:
            node_run.finish(status, f"{name}: {reason}")

    def _build_variables(self, node_run: NodeProvisioning) -> dict[str, Any]:
        """Return the variables that override the inventory: the login and the profile's."""
        session = node_run.session
        key = node_run.key
        assert session
        assert session.root
        assert key
        # Ansible evaluates these as templates, so they must not contain text from a node.
        login = {"ansible_user": node_run.node.user or session.root.contact.user}
        if "ansible_ssh_user" in node_run.variables:  # it would win over ansible_user
            login["ansible_ssh_user"] = login["ansible_user"]
        if self._plan.key:
            login["ansible_ssh_private_key_file"] = self._plan.identity
        extra: dict[str, Any] = {}
        if session.root.method:
            extra["ansible_become_method"] = session.root.method
        if session.root.method == "su":
            extra["ansible_become_flags"] = "-"  # for root's PATH; the user's lacks sbin
        extra["base_authorized_keys"] = [key.public]
        # Keep other administrators' keys unless the profile lists all keys.
        extra["base_replace_keys"] = "base_authorized_keys" in node_run.profile.vars
        return {**extra, **node_run.profile.vars, **login}

    def _digest(self, node_run: NodeProvisioning, name: str) -> str:
        key = node_run.key.without_comment if node_run.key else ""
        return state.digest_playbook(self._playbooks[name].path, node_run.variables, (key, node_run.grid_user))

    @asynccontextmanager
    async def _hold_pool(self) -> AsyncIterator[Pool]:
        """Yield one pool for all playbooks. It uses the provisioning logins, unlike the dashboard's."""
        self._pool = self._pool or Pool(self._settings.ssh, ask=self._ask)
        yield self._pool


def _needs_password(node_run: NodeProvisioning) -> bool:
    """Whether becoming root required a password."""
    return bool(node_run.session and node_run.session.root and node_run.session.root.asked)


def _become_method(node_run: NodeProvisioning) -> str:
    return node_run.session.root.method if node_run.session and node_run.session.root else ""


def _choose_next(lists: Sequence[Sequence[str]]) -> str | None:
    """Choose the next playbook, preferring one that no node needs later, so that it runs only once."""
    firsts = list(dict.fromkeys(left[0] for left in lists if left))
    return next((name for name in firsts if not any(name in left[1:] for left in lists)), next(iter(firsts), None))
