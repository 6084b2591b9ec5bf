"""Commands, pushes, playbooks, operations and jobs in the demo. They follow the rules of `guard` for real nodes."""

from __future__ import annotations

import asyncio
import secrets
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import replace
from pathlib import Path
from typing import Any

from ... import inventory
from ...errors import Cause, UsageError
from ...exec import ExecResult, ExecStatus, Task
from ...fleet.changes import Changes
from ...fleet.uninstall import Uninstall
from ...jobs.jobs import Jobs
from ...jobs.spec import Submission
from ...jobs.view import JobView
from ...ops.executor import OperationExecutor
from ...ops.operation import Operation
from ...ops.outcome import Outcome, Status
from ...ops.reboots import Reboot
from ...ops.updates import RefreshUpdates
from ...ops.upgrades import InstallUpdates
from ...playbooks.guard import GuardResult, GuardVerdict
from ...playbooks.model import PlaybookNotice, PlaybookOutcome, PlaybookPlan, PlaybookResult, PlaybookStatus
from ...push import Direction, TransferPlan, TransferResult, TransferStatus
from . import requests
from .guard import LEFT_OUT, NEVER_IN_DEMO, Targets, is_simulated, require_consent, split_targets


def _ignore(*_: object) -> None:
    pass


def _report[Result](results: Mapping[str, Result], options: Mapping[str, Any]) -> None:
    """Pass each result to the caller's `on_result`, if it has given one."""
    on_result: Callable[[Result], object] = options.get("on_result") or _ignore
    for result in results.values():
        on_result(result)


class DemoChanges(Changes):
    """Changes that leave real nodes out, and that imitate pushes and playbooks on simulated nodes.

    Create it on the event loop.
    """

    def __init__(self, *parts: Any, **getters: Any) -> None:
        super().__init__(*parts, **getters)
        self._loop = asyncio.get_running_loop()
        self._simulated_runs: dict[str, tuple[PlaybookPlan, list[str]]] = {}
        """The plan of each playbook run and the nodes that it has changed, by the run's id."""

    async def _choose_targets(self, where: str, exclude: str, names: Iterable[str] | None) -> Targets:
        nodes = await self._selector.resolve_nodes(names, where, exclude)
        return split_targets(self._access, [node.name for node in nodes])

    async def exec(self, task: Task | str, where: str = "", exclude: str = "", **options: Any) -> dict[str, ExecResult]:
        simulated, real = await self._choose_targets(where, exclude, options.pop("names", None))
        if not simulated:
            return await super().exec(task, names=real, **options)
        left_out = {name: ExecResult(name, ExecStatus.SKIPPED, error=LEFT_OUT) for name in real}
        _report(left_out, options)
        return await super().exec(task, names=simulated, **options) | left_out

    def shell(self, name: str, command: str = "", *, job_login: bool = False) -> list[str]:
        """Like `Changes.shell`, but ask first for a real node. That needs the event loop, so call it in a thread."""
        self._gate.admit()  # raises in read-only mode
        if not is_simulated(self._access.nodes[name]):
            question = require_consent(self._access, [name], "open a shell, or run a command in the terminal")
            asyncio.run_coroutine_threadsafe(question, self._loop).result()
        return super().shell(name, command, job_login=job_login)

    async def push(
        self, plan: TransferPlan, where: str = "", exclude: str = "", **options: Any
    ) -> dict[str, TransferResult]:
        simulated, real = await self._choose_targets(where, exclude, options.pop("names", None))
        if not simulated:
            return await super().push(plan, names=real, **options)
        if plan.direction is Direction.PULL:
            error = "the demo does not simulate this download; try a single file"
            return {name: TransferResult(name, TransferStatus.FAILED, error=error) for name in simulated + real}

        permit = self._gate.admit(is_change=not plan.options.dry_run)
        nodes = [self._access.nodes[name] for name in simulated]
        description = f"{' '.join(plan.sources)} → {plan.destination}"
        async with permit.record("push", description, nodes, witness=False) as statuses:
            results = await requests.push_files(self._access, plan, simulated)
            statuses.update((name, result.status) for name, result in results.items())
        results |= {name: TransferResult(name, TransferStatus.SKIPPED, error=LEFT_OUT) for name in real}
        _report(results, options)
        return results

    async def playbook(self, plan: PlaybookPlan, where: str = "", exclude: str = "", **options: Any) -> PlaybookResult:
        """Run playbooks with Ansible if all nodes are real, and else imitate them. No imitated run is stored."""
        simulated, real = await self._choose_targets(where, exclude, options.pop("names", None))
        reboots = any(playbook.reboots for playbook in plan.playbooks)
        if not simulated and not reboots:
            return await super().playbook(plan, names=real, **options)
        for playbook in plan.playbooks:
            requests.require_simulated(playbook)

        on_progress = options.get("on_progress") or _ignore
        permit = self._gate.admit(is_change=not plan.check)
        nodes = [self._access.nodes[name] for name in simulated]
        description = " ".join(playbook.name for playbook in plan.playbooks)
        async with permit.record("playbook", description, nodes, witness=False) as statuses:
            outcomes = await requests.run_playbooks(self._access, plan, simulated, on_progress)
            statuses.update((name, outcome.status) for name, outcome in outcomes.items())
        self._live.refresh(simulated)

        reason = NEVER_IN_DEMO if reboots else LEFT_OUT
        for name in real:
            on_progress(PlaybookNotice(reason, name))
            outcomes[name] = PlaybookOutcome(name, PlaybookStatus.SKIPPED, error=reason)
        _report(outcomes, options)
        run = f"simulated-{secrets.token_hex(4)}"
        self._simulated_runs[run] = (plan, [name for name, outcome in outcomes.items() if outcome.changed])
        return PlaybookResult(run, Path(), outcomes)

    async def rollback_playbook(
        self, run: str = "", where: str = "", exclude: str = "", **options: Any
    ) -> dict[str, GuardResult]:
        """Roll back a run. For an imitated one, that is the opposite run on the nodes that it has changed."""
        if run not in self._simulated_runs:
            return await super().rollback_playbook(run, where, exclude, **options)
        plan, changed_names = self._simulated_runs[run]
        if not changed_names:
            return {}
        opposite = await self.playbook(replace(plan, undo=not plan.undo), names=changed_names)
        results = {}
        for name, outcome in opposite.outcomes.items():
            verdict = GuardVerdict.FAILED if outcome.error else GuardVerdict.ROLLED_BACK
            results[name] = GuardResult(name, verdict, outcome.error)
        return results


class DemoExecutor(OperationExecutor):
    """Runs operations in the demo. It refuses to uninstall, and never upgrades or reboots a real node."""

    async def run[Value](
        self, operation: Operation[Value], names: Iterable[str], **options: Any
    ) -> dict[str, Outcome[Value]]:
        if isinstance(operation, Uninstall):
            raise UsageError("the demo does not simulate uninstalling")
        if not operation.changes:
            return await super().run(operation, names, **options)
        simulated, real = split_targets(self.access, names)
        is_forbidden = isinstance(operation, RefreshUpdates | InstallUpdates | Reboot)
        if not simulated and not is_forbidden:
            return await super().run(operation, real, **options)

        reason = NEVER_IN_DEMO if is_forbidden else LEFT_OUT
        if real and self.access.on_warning:
            self.access.on_warning(f"{inventory.fold(real)}: {reason}")
        if is_forbidden:  # without outcomes for the real nodes, because a rollout would count those as not done
            return await super().run(operation, simulated, **options) if simulated else {}
        left_out: dict[str, Outcome[Value]] = {
            name: Outcome(name, Status.SKIPPED, Cause.DECLINED, reason) for name in real
        }
        _report(left_out, options)
        return await super().run(operation, simulated, **options) | left_out


class DemoJobs(Jobs):
    """A queue whose jobs run only on simulated nodes. Asking would not do, because a job starts and repeats later."""

    def __init__(self, view: JobView) -> None:
        super().__init__(view)
        self._view = view

    async def submit_all(self, submissions: Sequence[Submission]) -> Sequence[int]:
        return await super().submit_all([self._confine(submission) for submission in submissions])

    def _confine(self, submission: Submission) -> Submission:
        """Return the submission with only simulated nodes. Raises UsageError if none of them could run it."""
        spec = submission.spec
        if spec.engine not in ("", "ssh"):
            raise UsageError(f"the demo does not simulate the engine {spec.engine}")
        if spec.inputs or spec.outputs or spec.project or spec.data or spec.checkpoints:
            raise UsageError("the demo does not simulate the files of jobs; leave out inputs, outputs and project")
        selection = inventory.combine_selections(spec.where, exclude="", inventory=self._view.access.inventory)
        simulated, real = split_targets(self._view.access, self._view.candidates(selection))
        if real:
            notice = f"the demo runs no jobs on {inventory.fold(real)}, which is real"
            if not simulated:
                raise UsageError(notice, hint="choose @simulated")
            self.on_warning(notice)

        # Confine it even if no real node matches now, because the user may add one.
        if _selects_only_simulated(spec.where):
            return submission
        where = f"@simulated & ({spec.where})" if spec.where.strip() else "@simulated"
        return replace(submission, spec=replace(spec, where=where))


def _selects_only_simulated(where: str) -> bool:
    """Whether a selection begins with `@simulated`, and has no operator that could add other nodes."""
    return where.startswith("@simulated") and not any(operator in where for operator in ",^")
