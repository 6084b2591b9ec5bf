"""Install the updates of many nodes: on one node first, then in batches, until a node gains a problem.

GPU drivers are installed only directly before a reboot, because GPU programs may fail in between. A unit is blamed on
an upgrade if it went down with that upgrade, and is still down. `updates.py` has the steps on a single node.

The outcome of `inspect` is called a node's plan, and its value holds the `UpgradePlan`. That plan's `before` is the
node's report from before the upgrade. In a report, `last` is the last upgrade, and `reboot` is why the node needs one,
or "". A plan `has_only_drivers` if it has no other work, also if it has none at all. A gateway is a node through which
others, its dependents, are reached. A node has the turn while it is the one that may reboot.
"""

from __future__ import annotations

import asyncio
from collections.abc import Collection, Iterable, Mapping, Sequence
from contextlib import nullcontext, suppress
from dataclasses import replace

from ..errors import Cause, GridtuiError
from ..playbooks import invocation
from . import audit
from .docker_units import DOCKER_UNITS
from .failed_reboots import select_new_problems
from .handles import NodeBatch, NodeHandle
from .operation import Operation, PlanLine
from .outcome import Outcome, Status, choose_status
from .reboots import Reboot, RebootNotes, RebootOutcome
from .updates import NodeUpdates, RefreshUpdates, Updater, UpgradePlan, describe_missing_module
from .upgrade_results import UpgradeOutcome, UpgradeResult, UpgradeState, list_plan_lines, name_package

BATCHES = ("1", "25%")
SETTLE = (2.0, 5.0, 10.0)
"""Seconds before each repeated check, until a new problem counts."""
AUDIT_TAIL = 4 << 20
"""The bytes at the end of each audit log that are searched for failed upgrades."""
_SEE_OUTCOME = "`gridtui updates` shows the outcome"


class InstallUpdates(Operation[UpgradeState]):
    """Upgrades nodes, for `gridtui updates --apply`.

    A real run downloads the package lists first. A dry run does that only with `refresh`.
    """

    name = "updates"
    changes = True
    needs_root = True

    def __init__(
        self, *, security: bool = False, reboot: bool = False, batches: Sequence[str] = BATCHES, refresh: bool = False
    ) -> None:
        self.batches = batches
        self._security = security
        self._refresh = refresh
        self._reboot = Reboot(is_upgrading=True) if reboot else None
        """None if no reboot was asked for."""
        self._refreshed: dict[str, NodeUpdates] = {}
        """Each node's report after its package lists were downloaded."""
        self._dependents: Mapping[str, set[str]] = {}
        self._refused_reboots: dict[str, RebootOutcome] = {}
        """The reboots that the plan has left out because a reboot has broken another node."""

    # The plan

    async def inspect_all(self, batch: NodeBatch[UpgradeState]) -> Sequence[UpgradeOutcome]:
        """Plan the upgrades. While a node still suffers from its last upgrade, skip all others."""
        if self._reboot:
            invocation.find_ansible()  # the reboot is a playbook; this raises UsageError if Ansible is not installed
        if self._refresh or not batch.is_dry_run:
            outcomes = await batch.include(RefreshUpdates())  # runs that operation on the same nodes
            self._refreshed = {name: NodeUpdates.from_outcome(outcome) for name, outcome in outcomes.items()}

        if self._reboot and batch.nodes:
            await self._reboot.find_other_reboots(any_node=batch.nodes[0])
        plans = await batch.inspect(self.inspect)
        due_names = [plan.node for plan in plans if plan.status is Status.PLANNED]
        self._dependents = await batch.find_dependents(due_names)
        culprit = await _find_culprit(plans)
        if culprit is None:
            return plans

        def hold_back(plan: UpgradeOutcome) -> UpgradeOutcome:
            if plan.node == culprit.node:
                return culprit
            if plan.status is not Status.PLANNED:
                return plan
            message = self.halt_message.format(node=culprit.node)  # "stopped after NODE"
            return Outcome(plan.node, Status.SKIPPED, Cause.OTHER_NODE_FAILED, message, plan.value)

        return [hold_back(plan) for plan in plans]

    async def inspect(self, node: NodeHandle) -> UpgradeOutcome:
        """Plan the upgrade of one node, and its reboot. A real run first waits for an upgrade that is running."""
        updater = Updater(node)
        before = self._refreshed.get(node.name) or await updater.list()
        if _is_upgrading(before) and not node.is_dry_run:
            node.report("waiting for the upgrade that is already running")
            before = await updater.wait()
        if before.pending is None:  # the node could not be asked
            return Outcome(node.name, before.status, before.cause, before.error)
        if before.last and _is_upgrading(before):  # a dry run has not waited for it
            return Outcome(node.name, Status.RUNNING, Cause.IN_USE, before.last.text)

        plan = await updater.plan(before, security=self._security, drivers=self._reboot is not None)
        state = UpgradeState(plan, needs_reboot=bool(before.reboot))
        if self._reboot and (plan.has_work or before.reboot):
            # Plan the reboot. If the next kernel lacks the GPU's module, this upgrade may still bring that module.
            reboot = await self._reboot.look_at(node, after_upgrade=True, may_get_module=plan.may_bring_module)
            reboot = self._reboot.consider_other_reboots(reboot)
            if reboot.cause is Cause.OTHER_NODE_FAILED:
                self._refused_reboots[node.name] = reboot
            state = replace(state, reboot=reboot)
        is_due = plan.has_work or state.may_reboot
        status = Status.PLANNED if is_due else Status.OK
        return _build_outcome(node, status, state)

    def sort_plans(self, plans: Sequence[UpgradeOutcome]) -> list[UpgradeOutcome]:
        """Return the plans in the order of the upgrades, followed by those without work.

        Nodes whose last upgrade went wrong come first, so that a fault does not spread. Gateways come last.
        """

        def rank(outcome: UpgradeOutcome) -> tuple[bool, int, bool]:
            plan = outcome.require_value().plan
            is_healthy = not _has_gone_wrong(plan.before)
            nodes_behind = len(self._dependents[outcome.node])
            only_reboots = not plan.has_work
            return is_healthy, nodes_behind, only_reboots

        others = [plan for plan in plans if plan.status is not Status.PLANNED]
        return sorted(self.list_due(plans), key=rank) + others

    # The upgrade

    async def apply_all(self, batch: NodeBatch[UpgradeState]) -> None:
        """Upgrade all nodes of the batch at once, and then reboot those on which that has worked, one at a time."""
        await batch.apply(self.apply, is_last=False)
        await batch.apply(self._reboot_if_needed)

    async def apply(self, node: NodeHandle, plan: UpgradeOutcome) -> UpgradeOutcome:
        """Install all but the GPU drivers, and check the node's health."""
        # Clear the planned reboot, so that it is not taken for a result. `_reboot_if_needed` fills in the real one.
        state = replace(plan.require_value(), reboot=None)
        if state.plan.has_only_drivers:
            return _build_outcome(node, Status.OK, state)
        problems_before = await node.list_problems()
        # A restart of Docker would end a job that starts in an image meanwhile.
        restarts_docker = not DOCKER_UNITS.isdisjoint(state.plan.interruptions.services)
        async with node.closed_to_jobs("an upgrade restarts Docker") if restarts_docker else nullcontext():
            outcome = await _install(node, state, drivers=False)
        if outcome.status is not Status.CHANGED:
            return outcome
        node.report("checking its health")
        problem = await _find_new_problem(node, outcome.require_value(), problems_before)
        if problem:
            return replace(outcome, status=Status.FAILED, cause=Cause.NEW_PROBLEM, message=problem)
        return outcome

    async def _reboot_if_needed(self, node: NodeHandle, upgraded: UpgradeOutcome) -> UpgradeOutcome:
        """Reboot an upgraded node at its turn, if that was asked for and is needed.

        Its GPU drivers are installed just before, once the node has no jobs and no users.
        """
        upgraded_state = upgraded.require_value()
        plan = upgraded_state.plan
        needs_reboot = plan.has_drivers or upgraded_state.needs_reboot
        if self._reboot is None or not needs_reboot:
            return upgraded

        latest = upgraded  # `install_drivers` replaces it, if it runs

        async def install_drivers() -> None:
            nonlocal latest
            latest = await _install(node, upgraded_state, drivers=True)
            if latest.status is not Status.CHANGED:
                raise GridtuiError(latest.message, cause=latest.cause)

        prepare = install_drivers if plan.has_drivers else None
        reboot = self._refused_reboots.get(node.name) or await self._reboot.reboot_in_turn(node, prepare)

        before_reboot = latest.require_value()
        if plan.has_drivers and not reboot.ok:
            reboot = _warn_of_drivers(reboot, before_reboot)
        still_needs_reboot = before_reboot.needs_reboot and not reboot.ok
        state = replace(before_reboot, reboot=reboot, needs_reboot=still_needs_reboot)

        if reboot.has_failed or reboot.status is Status.RUNNING:
            # Record on the node which units have gone down, so that the next run stops too.
            with suppress(GridtuiError):  # the outcome already says that it is unreachable
                await Updater(node).blame(plan.before)
            return Outcome(node.name, reboot.status, reboot.cause, reboot.message, state)
        has_installed = state.after is not None
        has_changed = reboot.ok or has_installed
        return _build_outcome(node, Status.CHANGED if has_changed else Status.OK, state)

    # What people read

    def describe_change(self, plan: UpgradeOutcome) -> str:
        words = ["apply"]
        if self._security:
            words.append("--security")
        if self._reboot:
            words.append("--reboot")
        return " ".join(words)

    def describe(self, outcome: UpgradeOutcome) -> str:
        return UpgradeResult.from_outcome(outcome).describe()

    def summarize(self, outcome: UpgradeOutcome) -> str:
        return UpgradeResult.from_outcome(outcome).summarize()

    def list_details(self, plan: UpgradeOutcome) -> list[PlanLine]:
        return list_plan_lines(UpgradeResult.from_outcome(plan))

    def describe_action(self, plans: Sequence[UpgradeOutcome]) -> str:
        may_reboot = any(plan.value and plan.value.may_reboot for plan in plans)
        return "Upgrade and reboot" if may_reboot else "Upgrade"


def _build_outcome(node: NodeHandle, status: Status, state: UpgradeState) -> UpgradeOutcome:
    """Return the outcome of a step that has worked.

    It still has a cause if the package lists could not be refreshed, or if the reboot did not happen.
    """
    before = state.plan.before
    reboot_cause = state.reboot.cause if state.reboot else None
    return Outcome(node.name, status, before.cause or reboot_cause, before.error, state)


def _is_upgrading(report: NodeUpdates) -> bool:
    return report.last is not None and report.last.state == "running"


def _has_gone_wrong(report: NodeUpdates) -> bool:
    """Return whether the node's last upgrade has failed, or has left something broken."""
    has_failed = report.last is not None and report.last.state != "ok"
    return has_failed or bool(report.broken or report.blamed_units)


async def _find_culprit(plans: Sequence[UpgradeOutcome]) -> UpgradeOutcome | None:
    """Find a node that still suffers from its last upgrade, and return its outcome with an explanation, or None.

    A node suffers if it has not answered since its upgrade went wrong. It also suffers if it has blamed units, and its
    plan has nothing but drivers. Other packages might repair those units.
    """
    lost: set[str] = set()
    if any(plan.status is Status.UNREACHABLE for plan in plans):
        lost = await asyncio.to_thread(_find_lost_nodes)

    for outcome in plans:
        plan = outcome.value.plan if outcome.value else None
        if plan and plan.has_only_drivers and plan.before.blamed_units:
            message = _describe_blame(plan.before.blamed_units)
            return replace(outcome, status=Status.FAILED, cause=Cause.NEW_PROBLEM, message=message)
        if outcome.status is Status.UNREACHABLE and outcome.node in lost:
            advice = "its last upgrade did not end well, so bring it back, or exclude it"
            return replace(outcome, message=f"{outcome.message}; {advice}")
    return None


def _find_lost_nodes() -> set[str]:
    """Return the nodes that have not answered since their upgrade failed or was interrupted.

    This replays the audit log: such an upgrade adds a node, and a later change that has reached it removes it. Blocks.
    """
    lost: set[str] = set()
    for record in audit.read_records(AUDIT_TAIL):
        results = record.results  # the names of the nodes, by status; a successful upgrade is logged as `ok`
        is_upgrade = record.kind == "updates" and "apply" in record.what.split()
        if is_upgrade:
            for status, names in results.items():
                if status not in ("ok", "skipped"):
                    lost.update(names)
        elif record.kind == "updates":  # a refresh of the package lists; a node on which it `failed` has answered too
            lost.difference_update(results.get("ok", ()), results.get("failed", ()))
        elif record.kind == "sleep":  # entries of gridtui 0.4 have the status `requested`
            lost.difference_update(results.get("ok", ()), results.get("requested", ()))
        elif record.kind in ("exec", "playbook", "reboot"):
            lost.difference_update(results.get("ok", ()), results.get("changed", ()))
    return lost


def _describe_blame(units: Iterable[str]) -> str:
    advice = "start it, or accept that with systemctl disable, mask or reset-failed"
    return f"down since an upgrade or reboot: {', '.join(units)}; {advice}"


async def _install(node: NodeHandle, state: UpgradeState, *, drivers: bool) -> UpgradeOutcome:
    """Start an upgrade on the node, with or without its GPU `drivers`, and wait for its end.

    The status is CHANGED if the run may go on.
    """
    for reboot in await node.team.list_running_reboots() if node.team else ():
        if reboot.node == node.name:  # it could go down in the middle of the installation
            message = f"{reboot.who} is rebooting it; fix: repeat this afterwards"
            return Outcome(node.name, Status.SKIPPED, Cause.IN_USE, message, state)

    node.raise_if_stopped()
    updater = Updater(node)
    has_started = False
    has_installed_before = state.after is not None  # the drivers may follow the other packages
    try:
        await updater.start(state.plan, drivers=drivers, continues=has_installed_before)
        has_started = True
        after = await node.until_stopped(updater.wait())
    except GridtuiError as error:
        may_run = has_started or error.cause.is_connection
        message = f"{error.message}; {_SEE_OUTCOME}" if may_run else error.message
        return Outcome(node.name, choose_status(error.cause), error.cause, message, state)
    if after is None:  # the user has stopped the run
        return Outcome(node.name, Status.RUNNING, Cause.STOPPED, f"it goes on; {_SEE_OUTCOME}", state)

    state = replace(state, needs_reboot=bool(after.reboot), after=after)
    is_complete = drivers or not state.plan.has_drivers
    failure = _explain_failure(state.plan, after, is_complete=is_complete)
    if failure:
        return Outcome(node.name, Status.FAILED, Cause.FAILED, failure, state)
    return _build_outcome(node, Status.CHANGED, state)


def _explain_failure(plan: UpgradePlan, after: NodeUpdates, *, is_complete: bool) -> str:
    """Return what has gone wrong in an installation, or "". If it `is_complete`, no planned package may be left."""
    last = after.last
    if last is None:
        reason = after.error or "it is missing"
        return f"cannot read the outcome: {reason}"
    if last.text:  # only an upgrade that has not ended well has one
        stopped = ", ".join(last.interruptions.stopped_containers)
        return f"{last.text}; these containers have not come back: {stopped}" if stopped else last.text

    unchanged = {package.name for package in plan.install} - {change.name for change in last.changes}
    left = [package.name for package in after.packages if package.name in unchanged]
    # Work may have begun since the plan was made. The outcome names the packages that were spared for it.
    if is_complete and left and not last.interruptions.spared:
        return f"still not upgraded: {', '.join(left)}"
    # `kernel_without_gpu` names the next kernel if that lacks the GPU's module. Only a new such kernel is a failure.
    has_lost_gpu_module = after.kernel_without_gpu not in ("", plan.before.kernel_without_gpu)
    if has_lost_gpu_module:
        return f"upgraded, but it {describe_missing_module(after.kernel_without_gpu)}"
    return ""


async def _find_new_problem(node: NodeHandle, state: UpgradeState, before: Collection[str]) -> str:
    """Describe the lasting problems that the node did not have `before` its upgrade, or return "".

    `before` has the keys of its earlier problems. Blamed units count too, if a new report still shows them.
    """
    problems = select_new_problems(await node.list_problems(), before)
    for pause in SETTLE:
        if not problems:
            break
        await asyncio.sleep(pause)
        problems = select_new_problems(await node.list_problems(), before)
    if problems:
        return f"upgraded, but has a new problem: {'; '.join(problems.values())}"
    if state.after and state.after.blamed_units:
        still_down = (await Updater(node).list()).blamed_units
        return _describe_blame(still_down) if still_down else ""
    return ""


def _warn_of_drivers(reboot: RebootOutcome, state: UpgradeState) -> RebootOutcome:
    """Return the outcome of a reboot that did not succeed, with a warning about the GPU drivers that were planned.

    Either they are installed and wait for a reboot, or they were not upgraded.
    """
    last = state.after.last if state.after else None
    changed = {change.name for change in last.changes} if last else set()
    left = [package for package in state.plan.install if package.name not in changed]
    if changed.intersection(state.plan.drivers):
        warning = "the GPU drivers changed, so GPU programs may fail until the reboot"
    else:
        warning = f"not upgraded: {', '.join(map(name_package, left))}"
    notes = replace(reboot.value or RebootNotes(), warning=warning)
    return replace(reboot, value=notes)
