"""List the updates of many nodes, and install them: on one node first, then in batches, until a node gains a problem."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Iterable, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from typing import Any

from .._base.fanout import STOPPED, Fold, Stop, until_stopped
from ..errors import GridtuiError
from ..model import Node, find_nodes
from ..monitor.probes.updates import PackageUpdate
from ..nodes.access import NodeAccess, SecretPrompt
from ..nodes.live import LiveState
from ..ops import audit
from ..ops.updates import (
    NodeUpdates,
    PackageChange,
    ScriptError,
    Updater,
    Upgrade,
    UpgradePlan,
    describe_held_kernels,
    describe_missing_module,
)
from ..playbooks import batches
from .reboots import OnStep, Rebooter, RebootResult, Reboots, find_dependents, find_new_problems, list_problems

BATCHES = ("1", "25%")
AUDIT_TAIL = 4 << 20
MAX_REFRESHES = 16
"""Nodes that download their lists at once."""


@dataclass(frozen=True, slots=True)
class UpgradeOptions:
    security: bool = False
    reboot: bool = False
    batches: Sequence[str] = BATCHES
    dry_run: bool = False
    refresh: bool = False
    """For a dry run; a real one always does."""


@dataclass(frozen=True, slots=True)
class UpgradeResult:
    node: str
    status: str
    """`ok` (nothing to install), `planned`, `upgraded`, `running`, `skipped`, `failed` or `unreachable`."""
    error: str = ""
    plan: UpgradePlan | None = None
    needs_reboot: bool = False
    reboot: RebootResult | None = None
    after: NodeUpdates | None = None

    @property
    def outcome(self) -> Upgrade:
        """What the node has recorded of this upgrade; empty if none has ended."""
        return (self.after and self.after.last) or Upgrade(0.0, "ok")

    @property
    def ok(self) -> bool:
        return self.status in ("ok", "planned", "upgraded") and not self.error and (not self.reboot or self.reboot.ok)

    @property
    def is_due(self) -> bool:
        """Whether a plan has something to do."""
        return self.status == "planned" or (self.status == "ok" and self.may_reboot)

    @property
    def may_reboot(self) -> bool:
        """A node that is in use may be free when it is its turn."""
        return self.reboot is not None and self.reboot.status != "skipped"

    def summarize(self) -> str:
        """Return the status for a count of nodes. It is `ok` or `upgraded` only if nothing is left undone."""
        if self.ok or self.status not in ("ok", "upgraded"):
            return self.status
        undone = "not rebooted" if self.reboot and not self.reboot.ok else "not refreshed"
        return undone if self.status == "ok" else f"upgraded but {undone}"

    def describe(self) -> str:
        if self.status == "planned" and self.plan:
            return _count_packages(self.plan.install, "upgrade", "install") or "finish the last upgrade"
        outcome, changes = self.outcome, self.outcome.changes
        if self.status in ("ok", "upgraded") and self.plan:
            nothing = "nothing installed" if self.plan.install else "nothing to install"
            head = _count_packages(changes, "upgraded", "installed")
            head = head or ("finished the last upgrade" if self.plan.is_repair else nothing)
            parts = [head + f", but {self.error}" * bool(self.error)]
        else:
            names = ", ".join(change.name for change in changes[:5]) + ", …" * (len(changes) > 5)
            parts = [": ".join(filter(None, (self.status, self.error))), *[f"changed {names}"] * bool(names)]
        planned = {package.name: package.new for package in self.plan.install} if self.plan else {}
        parts += [
            f"got {change.name} {change.new}, not the planned {planned[change.name]}"
            for change in changes
            if change.new and planned.get(change.name, change.new) != change.new
        ]
        parts += [f"kept your {path.rpartition('.')[0]} (new: {path})" for path in outcome.kept_files]
        if outcome.stopped_units:
            parts.append(f"no longer running: {', '.join(outcome.stopped_units)}")
        parts += [f"removed {change.name}" for change in changes if not change.new]
        if self.reboot and self.status != "failed":
            parts.append(self.reboot.describe() if self.reboot.ok else f"not rebooted: {self.reboot.describe()}")
        elif self.needs_reboot and self.status != "failed":
            parts.append("needs a reboot")
        return "; ".join(parts)


def _count_packages(packages: Sequence[PackageUpdate | PackageChange], upgrade: str, install: str) -> str:
    """Return `upgrade 12 packages, install 1 new`."""
    new = sum(not package.old for package in packages)
    old = sum(bool(package.old and package.new) for package in packages)
    return ", ".join([f"{upgrade} {old} package{'s' * (old > 1)}"] * bool(old) + [f"{install} {new} new"] * bool(new))


def _describe_blame(units: Iterable[str]) -> str:
    return f"down since an upgrade or reboot: {', '.join(units)}; start it, or accept that with systemctl disable or reset-failed"


def _find_lost_nodes() -> set[str]:
    """Return the nodes that have not answered since their upgrade failed or was interrupted, by the audit log. Blocks."""
    lost: set[str] = set()
    for record in audit.read_records(AUDIT_TAIL):
        if record.kind == "updates" and "apply" in record.what:
            lost.update(*(names for status, names in record.results.items() if status not in ("ok", "skipped")))
        elif record.kind == "updates":
            lost.difference_update(record.results.get("ok", ()), record.results.get("failed", ()))
        elif record.kind == "sleep":
            lost.difference_update(record.results.get("requested", ()))
        elif record.kind in ("exec", "playbook", "reboot"):
            lost.difference_update(record.results.get("ok", ()), record.results.get("changed", ()))
    return lost


@dataclass(frozen=True, slots=True)
class Updates:
    access: NodeAccess
    live: LiveState
    audit: audit.AuditTrail
    reboots: Reboots

    async def list(
        self, names: Sequence[str], *, refresh: bool = False, ask: SecretPrompt | None = None
    ) -> dict[str, NodeUpdates]:
        """With `refresh`, download the package lists first, as root. That raises UsageError in read-only mode."""
        if refresh:
            self.access.require_writable()
        nodes = find_nodes(self.access.nodes, names)
        async with self.access.run_scripts(nodes if refresh else (), ask) as runner:
            return await _list(self, Updater(runner), nodes, refresh)

    async def apply(
        self, names: Sequence[str], options: UpgradeOptions, **hooks: Any
    ) -> dict[str, UpgradeResult] | None:
        """Install the updates. The hooks and the result are those of `UpgradeRun`."""
        return await UpgradeRun(self, names, options, **hooks).finish()


async def _list(updates: Updates, updater: Updater, nodes: Sequence[Node], refresh: bool) -> dict[str, NodeUpdates]:
    slots = asyncio.Semaphore(MAX_REFRESHES if refresh else len(nodes))

    async def read(node: Node) -> NodeUpdates:
        async with slots:
            return await updater.list(node, refresh=refresh)

    async with updates.audit.record("updates", "refresh the package lists", nodes if refresh else ()) as statuses:
        reports = {report.node: report for report in await asyncio.gather(*map(read, nodes))}
        statuses.update((name, report.status) for name, report in reports.items())
    updates.live.refresh(reports if refresh else ())
    return reports


def group_packages(reports: Iterable[NodeUpdates]) -> list[tuple[PackageUpdate, list[str]]]:
    """Return each update with its nodes, security updates first."""
    groups: dict[PackageUpdate, list[str]] = {}
    for report in reports:
        for package in report.packages:
            groups.setdefault(package, []).append(report.node)
    return sorted(groups.items(), key=lambda group: (not group[0].security, group[0].name))


def describe_plans(results: Iterable[UpgradeResult], fold: Fold) -> list[tuple[str, str]]:
    """Return the lines of a plan, each with its kind: `nodes`, `package` or `note`. Nodes with the same plan share them."""
    groups: dict[tuple[str, tuple[tuple[str, str], ...]], list[str]] = {}
    for result in results:
        head, lines = result.describe(), []
        if plan := result.plan:
            lines += [("package", _describe_package(package)) for package in plan.install]
            lines += [("note", note) for note in _list_notes(result, plan)]
        groups.setdefault((head, tuple(lines)), []).append(result.node)
    return [line for (head, lines), nodes in groups.items() for line in (("nodes", f"{fold(nodes)}: {head}"), *lines)]


def _describe_package(package: PackageUpdate) -> str:
    if not package.new:
        return f"{package.name} {package.old} (removed: it needs the old GPU driver)"
    versions = f"{package.old} → {package.new}" if package.old else f"{package.new} (new)"
    kind = " (security)" if package.security else ""
    return f"{package.name} {versions}{kind}"


def _explain_held_kernels(plan: UpgradePlan) -> str:
    if metapackage := plan.kernels.find_missing_metapackage():
        return f"no installed package brings that module; fix: apt install {metapackage}"
    if plan.waits_for_reboot:
        return "only --reboot upgrades the GPU driver"
    if plan.driver_hold:
        return "it waits with the driver" if plan.before.needs_kmod else "there is none for the installed driver"
    return "that module cannot be installed"


def _list_notes(result: UpgradeResult, plan: UpgradePlan) -> Iterable[str]:
    before = plan.before
    if before.broken:
        yield f"finishes configuring {', '.join(before.broken)}"
    if before.last and before.last.state != "ok" and plan.has_work:
        yield f"last upgrade: {before.last.describe()}"
    titles = {
        "held": "held",
        "kept-back": "kept back",
        "pending": "GPU drivers and what needs them change only with --reboot",
    }
    for state, title in titles.items():
        if names := [
            package.name + " (security)" * package.security for package in plan.left if package.state == state
        ]:
            yield f"not upgraded ({title}): {', '.join(names)}"
    if plan.driver_hold:
        yield f"the GPU driver is held: {plan.driver_hold}"
    if plan.held_kernels:
        yield f"{describe_held_kernels(plan.held_kernels)}, and {_explain_held_kernels(plan)}"
    is_reboot_refused = result.reboot is not None and not result.may_reboot
    if before.kernel_without_gpu and not is_reboot_refused:
        yield f"before this upgrade, it {describe_missing_module(before.kernel_without_gpu)}"
    if before.pending and before.pending.system.has_old_lists:
        yield f"there may be more: the package lists are {'missing' if before.pending.system.age is None else 'old'}"
    if result.error and result.status == "planned":
        yield result.error
    if result.reboot and result.reboot.ok:
        yield f"reboots{' if needed' * (not before.reboot)}" + f", and {result.reboot.warning}" * bool(
            result.reboot.warning
        )
    elif result.reboot and result.status == "planned" and is_reboot_refused:
        yield f"no reboot: it {result.reboot.error}"
    elif result.reboot and result.status == "planned":
        yield f"no reboot{' and no GPU driver' * bool(plan.drivers)} while it is {result.reboot.describe()}"


class UpgradeRun:
    """Call `finish` once. `confirm` gets the plans, and is also called in a dry run."""

    def __init__(
        self,
        updates: Updates,
        names: Sequence[str],
        options: UpgradeOptions,
        *,
        confirm: Callable[[Sequence[UpgradeResult]], Awaitable[bool]],
        on_step: OnStep,
        on_result: Callable[[UpgradeResult], None],
        ask: SecretPrompt | None = None,
        stop: Stop,
    ) -> None:
        self._updates, self._options, self._ask = updates, options, ask
        self._nodes = {node.name: node for node in find_nodes(updates.access.nodes, names)}
        self._confirm, self._on_step, self._on_result, self._stop = confirm, on_step, on_result, stop
        self._results: dict[str, UpgradeResult] = {}
        self._rebooter: Rebooter | None = None

    async def finish(self) -> dict[str, UpgradeResult] | None:
        """Return the results in node order, or None if the plan was declined. Raises UsageError in read-only mode."""
        updates, options, nodes = self._updates, self._options, list(self._nodes.values())
        batches.split((), options.batches)
        if options.refresh or not options.dry_run:
            updates.access.require_writable()
        async with updates.access.run_scripts(nodes, self._ask) as runner:
            self._updater = Updater(runner)
            if options.reboot:
                self._rebooter = Rebooter(updates.reboots, runner, self._on_step, self._stop, is_upgrading=True)
            if await until_stopped(self._plan_all(nodes), self._stop) is None:
                return None
            due = await self._order()
            if not await self._confirm([self._results[name] for name in dict.fromkeys((*due, *self._results))]):
                return None
            if not options.dry_run:
                what = "apply" + " --security" * options.security + " --reboot" * options.reboot
                async with updates.audit.record("updates", what, [self._nodes[name] for name in due]) as statuses:
                    await self._upgrade_all(due)
                    for name in due:
                        statuses[name] = {"upgraded": "ok", "running": "unknown"}.get(
                            status := self._results[name].status, status
                        )
        return self._results

    async def _plan_all(self, nodes: Sequence[Node]) -> bool:
        async def wait(node: Node) -> None:
            if (last := reports[node.name].last) and last.state == "running" and not self._options.dry_run:
                self._on_step(node.name, "waiting for the upgrade that is already running")
                try:
                    reports[node.name] = await self._updater.wait(node, lambda step: self._on_step(node.name, step))
                except ScriptError as error:
                    reports[node.name] = NodeUpdates(node.name, error.status, error.message)

        refresh = self._options.refresh or not self._options.dry_run
        reports = await _list(self._updates, self._updater, nodes, refresh)
        await asyncio.gather(*map(wait, nodes))
        plans = await asyncio.gather(*(self._plan(node, reports[node.name]) for node in nodes))
        self._results = {result.node: result for result in plans}
        return True

    async def _plan(self, node: Node, before: NodeUpdates) -> UpgradeResult:
        if before.pending is None:
            return UpgradeResult(node.name, before.status, before.error)
        if before.last and before.last.state == "running":
            return UpgradeResult(node.name, "running", before.last.text)
        try:
            plan = await self._updater.plan(node, before, security=self._options.security, drivers=self._options.reboot)
        except GridtuiError as error:
            return UpgradeResult(node.name, getattr(error, "status", "failed"), error.message)
        status = "planned" if plan.has_work else "ok"
        reboot = None
        if self._rebooter and (plan.has_work or before.reboot):
            reboot = await self._rebooter.inspect(node, after_upgrade=True, may_get_module=plan.may_bring_module)
        return UpgradeResult(node.name, status, before.error, plan, needs_reboot=bool(before.reboot), reboot=reboot)

    async def _order(self) -> list[str]:
        """Return the nodes that have work. Those on which the last upgrade went wrong come first, so that a fault does not spread."""
        due = [result for result in self._results.values() if result.is_due]
        dependents = await find_dependents(self._updates.access, [self._nodes[result.node] for result in due])
        is_any_down = any(result.status == "unreachable" for result in self._results.values())
        lost = await asyncio.to_thread(_find_lost_nodes) if is_any_down else ()
        for name, result in self._results.items():
            if result.plan and result.plan.has_only_drivers and (units := result.plan.before.blamed_units):
                self._update(name, status="failed", error=_describe_blame(units))
            elif result.status == "unreachable" and name in lost:
                self._update(
                    name, error=f"{result.error}; its last upgrade did not end well, so bring it back, or exclude it"
                )
            else:
                continue
            for other in due:
                self._skip(other.node, name)
            return []

        def rank(result: UpgradeResult) -> tuple[bool, int, bool]:
            assert result.plan
            last = result.plan.before.last
            has_failed = bool(result.plan.before.broken or (last and (last.state != "ok" or last.failed_units)))
            return not has_failed, len(dependents[result.node]), not result.plan.has_work

        return [result.node for result in sorted(due, key=rank)]

    def _skip(self, name: str, cause: str) -> None:
        if name != cause:
            error = f"stopped after {cause}" if cause else STOPPED
            self._results[name] = replace(self._results[name], status="skipped", error=error, reboot=None)

    async def _upgrade_all(self, names: Sequence[str]) -> None:
        failed = ""
        for batch in batches.split(names, self._options.batches):
            if failed or self._stop.count:
                for name in batch:
                    self._skip(name, failed)
                    self._on_result(self._results[name])
                continue
            verdicts = await asyncio.gather(*(self._upgrade(self._nodes[name]) for name in batch))
            failed = next((name for name, is_healthy in zip(batch, verdicts, strict=True) if not is_healthy), "")
            for name in batch:
                if self._rebooter and not failed and not await self._reboot(self._nodes[name], self._rebooter):
                    failed = name
                self._updates.live.refresh([name])
                self._on_result(self._results[name])

    def _update(self, name: str, **values: object) -> None:
        self._results[name] = replace(self._results[name], **values)  # type: ignore[arg-type]

    async def _upgrade(self, node: Node) -> bool:
        """Install all but the drivers. Return whether the run may go on."""
        self._update(node.name, reboot=None)
        plan = self._results[node.name].plan
        if plan and plan.has_only_drivers:
            self._update(node.name, status="ok")
            return True
        before = await list_problems(self._updates.reboots.queries, node.name)
        if not await self._install(node, drivers=False):
            return False
        self._on_step(node.name, "checking its health")
        if problems := await find_new_problems(self._updates.reboots.queries, node.name, before):
            self._update(node.name, status="failed", error=f"upgraded, but has a new problem: {problems}")
        elif self._results[node.name].outcome.failed_units and (units := (await self._updater.list(node)).blamed_units):
            self._update(node.name, status="failed", error=_describe_blame(units))
        return self._results[node.name].status != "failed"

    async def _install(self, node: Node, *, drivers: bool) -> bool:
        result, is_started = self._results[node.name], False
        assert result.plan
        if self._stop.count:
            self._skip(node.name, "")
            return False
        try:
            await self._updater.start(node, result.plan, drivers=drivers, continues=bool(result.after))
            is_started = True
            after = await until_stopped(
                self._updater.wait(node, lambda step: self._on_step(node.name, step)), self._stop
            )
        except ScriptError as failure:
            hint = "; `gridtui updates` shows the outcome" * (is_started or failure.status == "unreachable")
            self._update(node.name, status=failure.status, error=failure.message + hint)
            return False
        if after is None:
            self._update(node.name, status="running", error="it goes on; `gridtui updates` shows the outcome")
            return False
        last = after.last or Upgrade(0.0, "failed", f"cannot read the outcome: {after.error or 'it is missing'}")
        self._update(node.name, needs_reboot=bool(after.reboot), after=after)
        error = last.text
        if not error and (drivers or not result.plan.has_drivers):
            missing = {package.name for package in result.plan.install}.difference(
                change.name for change in last.changes
            )
            if names := [package.name for package in after.packages if package.name in missing]:
                error = f"still not upgraded: {', '.join(names)}"
        if not error and after.kernel_without_gpu not in ("", result.plan.before.kernel_without_gpu):
            error = f"upgraded, but it {describe_missing_module(after.kernel_without_gpu)}"
        self._update(node.name, status="failed" if error else "upgraded", error=error or result.error)
        return not error

    async def _reboot(self, node: Node, rebooter: Rebooter) -> bool:
        """The drivers are installed only once the node is drained and free. Return whether the run may go on."""
        result = self._results[node.name]
        assert result.plan
        drivers = [package.name for package in result.plan.install if package.name in result.plan.drivers]

        async def install_drivers() -> str:
            return "" if await self._install(node, drivers=True) else self._results[node.name].error

        if not (drivers or result.needs_reboot):
            return True
        reboot = await rebooter.reboot(node, install_drivers if drivers else None)
        changed = {change.name for change in self._results[node.name].outcome.changes}
        if drivers and not reboot.ok:
            left = [
                package.name + " (security)" * package.security
                for package in result.plan.install
                if package.name not in changed
            ]
            warning = "the GPU drivers changed, so GPU programs may fail until the reboot"
            reboot = replace(reboot, warning=warning if changed & {*drivers} else f"not upgraded: {', '.join(left)}")
        self._update(node.name, reboot=reboot, needs_reboot=self._results[node.name].needs_reboot and not reboot.ok)
        if has_failed := reboot.status in ("failed", "unreachable"):
            self._update(node.name, status=reboot.status, error=reboot.error)
            with suppress(ScriptError):  # the result already says that it is unreachable
                await self._updater.blame(node, result.plan.before)
        return not has_failed
