"""The outcome of an upgrade as people and `updates --apply --json` see it, and the text of its plan.

A package's `old` and `new` are its versions: `old` is empty for a new package, and `new` for a removed one. A plan's
`before` is what the node reported before the upgrade, and `before.reboot` is why it already needs a reboot, or "".

NVIDIA's driver needs a kernel module that fits both its own version and the kernel. So GPU drivers change only together
with a reboot, and a new kernel is held if it would lack that module. A "kmod" is such a module in an rpm package.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from dataclasses import dataclass

from ..errors import Cause
from ..monitor.probes.updates import PackageUpdate
from .operation import LineKind, PlanLine
from .outcome import Outcome, Status
from .reboots import RebootOutcome, RebootResult
from .updates import NodeUpdates, PackageChange, Upgrade, UpgradePlan, describe_held_kernels, describe_missing_module

_MAX_NAMES = 5
_REASONS_BY_STATE = {
    "held": "held",
    "kept-back": "kept back",
    "pending": "GPU drivers and what needs them change only with --reboot",
}
"""Why a package in each state is left out of a plan."""


@dataclass(frozen=True, slots=True)
class UpgradeState:
    """How far the upgrade of one node has come."""

    plan: UpgradePlan
    needs_reboot: bool = False
    reboot: RebootOutcome | None = None
    after: NodeUpdates | None = None
    """What the node has reported after the installation."""

    @property
    def may_reboot(self) -> bool:
        """Whether a reboot is planned. That includes a node that is in use, because it may be free at its turn."""
        if self.reboot is None:
            return False
        return self.reboot.status is not Status.SKIPPED or self.reboot.cause is Cause.IN_USE


UpgradeOutcome = Outcome[UpgradeState]


@dataclass(frozen=True, slots=True)
class UpgradeResult:
    """The outcome on one node, as `updates --apply --json` prints it."""

    node: str
    status: str
    """`ok` (nothing to install), `planned`, `upgraded`, `running`, `skipped`, `failed` or `unreachable`."""
    error: str = ""
    plan: UpgradePlan | None = None
    needs_reboot: bool = False
    reboot: RebootResult | None = None
    after: NodeUpdates | None = None

    @classmethod
    def from_outcome(cls, outcome: UpgradeOutcome) -> UpgradeResult:
        """Convert an outcome. A node that only reboots has the status `ok`, because it installs nothing."""
        state = outcome.value
        status = outcome.status.value
        if state is None:  # the node has no plan
            return cls(outcome.node, status, outcome.message)
        if outcome.status is Status.PLANNED and not state.plan.has_work:
            status = "ok"
        elif outcome.status is Status.CHANGED:
            # Work that has begun since the plan can hold every package.
            last = state.after.last if state.after else None
            has_installed = last is not None and bool(last.changes or state.plan.is_repair)
            status = "upgraded" if has_installed else "ok"
        reboot = None
        if state.reboot and outcome.status is not Status.SKIPPED:
            reboot = RebootResult.from_outcome(state.reboot)
        return cls(outcome.node, status, outcome.message, state.plan, state.needs_reboot, reboot, state.after)

    @property
    def outcome(self) -> Upgrade:
        """What the node has recorded of this upgrade; empty if none has ended."""
        if self.after and self.after.last:
            return self.after.last
        return Upgrade(time=0.0, state="ok")

    @property
    def ok(self) -> bool:
        if self.error or (self.reboot and not self.reboot.ok):
            return False
        return self.status in ("ok", "planned", "upgraded")

    @property
    def may_reboot(self) -> bool:
        return self.reboot is not None and self.reboot.status != "skipped"

    @property
    def is_due(self) -> bool:
        """Whether a plan has something to do."""
        return self.status == "planned" or (self.status == "ok" and self.may_reboot)

    def summarize(self) -> str:
        """Return the words under which the node is counted, as in `3 nodes: 2 upgraded, 1 failed`.

        This is usually the status. If something is left undone, the words say so: `upgraded but not rebooted`.
        """
        if self.ok or self.status not in ("ok", "upgraded"):
            return self.status
        # The installation went well. So either the reboot or the refresh of the package lists is missing.
        undone = "not rebooted" if self.reboot and not self.reboot.ok else "not refreshed"
        return undone if self.status == "ok" else f"upgraded but {undone}"

    def describe(self) -> str:
        """Return one line about the node: what it will get, or what has happened there."""
        if self.status == "planned" and self.plan:
            # A plan without packages to count is the repair of an unfinished upgrade.
            return _count_packages(self.plan.install, upgrade="upgrade", install="install") or "finish the last upgrade"
        parts = [self._describe_status(), *self._list_surprises(), *self._list_interruptions(), self._describe_reboot()]
        return "; ".join(part for part in parts if part)

    def _describe_status(self) -> str:
        """Return what was installed. For any other status, return that with its error and the changed packages."""
        if self.status in ("ok", "upgraded") and self.plan:
            installed = _describe_installation(self.plan, self.outcome.changes)
            return f"{installed}, but {self.error}" if self.error else installed
        status = f"{self.status}: {self.error}" if self.error else self.status
        names = [change.name for change in self.outcome.changes]
        return f"{status}; changed {_join_first(names)}" if names else status

    def _list_surprises(self) -> Iterable[str]:
        """Yield what the plan did not announce: stopped units, other versions and kept files. Also name removals."""
        outcome = self.outcome
        yield from outcome.list_ended()  # first, because a narrow table cuts the rest off

        planned_packages = self.plan.install if self.plan else ()
        planned_versions = {package.name: package.new for package in planned_packages if package.new}
        for change in outcome.changes:
            planned_version = planned_versions.get(change.name)
            if change.new and planned_version not in (None, change.new):
                yield f"got {change.name} {change.new}, not the planned {planned_version}"

        # If the user has edited a configuration file, its new version is put beside it, at `path`.
        for path in outcome.kept_files:
            edited_path = path.rpartition(".")[0]  # without a suffix such as .dpkg-dist
            yield f"kept your {edited_path} (new: {path})"
        # A package that stays has only lost an old version, as dnf's kernels do.
        staying_names = {change.name for change in outcome.changes if change.new}
        for change in outcome.changes:
            if not change.new:
                version = f" {change.old}" if change.name in staying_names else ""
                yield f"removed {change.name}{version}"

    def _list_interruptions(self) -> Iterable[str]:
        """Yield what has restarted, what runs old code, and the packages that were spared since the plan was made."""
        interruptions = self.outcome.interruptions
        yield from interruptions.describe_real_restarts()
        has_rebooted = self.reboot is not None and self.reboot.status == "rebooted"
        if interruptions.outdated and not has_rebooted:
            yield f"still running old code: {interruptions.name_outdated()}"
        for package in interruptions.spared:
            yield f"held {package.describe()}"

    def _describe_reboot(self) -> str:
        """Say whether the node was rebooted, or still needs that. Return "" if neither, or after a failure."""
        if self.status == "failed":
            return ""
        if self.reboot is None:
            return "needs a reboot" if self.needs_reboot else ""
        return self.reboot.describe() if self.reboot.ok else f"not rebooted: {self.reboot.describe()}"


def _join_first(names: Sequence[str]) -> str:
    """Join the first few names, with `…` for the others."""
    if len(names) > _MAX_NAMES:
        names = [*names[:_MAX_NAMES], "…"]
    return ", ".join(names)


def _describe_installation(plan: UpgradePlan, changes: Sequence[PackageChange]) -> str:
    """Say what an upgrade has done, given its plan and the packages that have really changed."""
    counts = _count_packages(changes, upgrade="upgraded", install="installed")
    if counts:
        return counts
    if plan.is_repair:
        return "finished the last upgrade"
    has_updates = plan.install or plan.interruptions.spared
    return "nothing installed" if has_updates else "nothing to install"


def _count_packages(packages: Sequence[PackageUpdate | PackageChange], upgrade: str, install: str) -> str:
    """Return a text like `upgrade 12 packages, install 1 new`, with the two given verbs, or "" for none."""
    upgraded = sum(1 for package in packages if package.old and package.new)
    new = sum(1 for package in packages if not package.old)
    parts = []
    if upgraded:
        noun = "package" if upgraded == 1 else "packages"
        parts.append(f"{upgrade} {upgraded} {noun}")
    if new:
        parts.append(f"{install} {new} new")
    return ", ".join(parts)


def name_package(package: PackageUpdate) -> str:
    return f"{package.name} (security)" if package.security else package.name


def group_packages(reports: Iterable[NodeUpdates]) -> list[tuple[PackageUpdate, list[str]]]:
    """Return each update with its nodes, security updates first."""
    groups: dict[PackageUpdate, list[str]] = {}
    for report in reports:
        for package in report.packages:
            groups.setdefault(package, []).append(report.node)
    packages = sorted(groups, key=lambda package: (not package.security, package.name))
    return [(package, groups[package]) for package in packages]


def list_plan_lines(result: UpgradeResult) -> list[PlanLine]:
    """Return the packages of a plan, and its notes."""
    plan = result.plan
    if plan is None:
        return []
    packages = [PlanLine(LineKind.ITEM, _describe_package(package)) for package in plan.install if package.new]
    warnings = [PlanLine(LineKind.CAUTION, text) for text in _list_cautions(plan)]
    return packages + warnings + [PlanLine(LineKind.NOTE, note) for note in _list_notes(result, plan)]


def _list_cautions(plan: UpgradePlan) -> Iterable[str]:
    """Yield what a plan takes away: the packages that it removes, and the services and containers that it restarts."""
    for package in plan.install:
        if not package.new:
            yield f"{package.name} {package.old} (removed: {_explain_removal(plan)})"
    yield from plan.interruptions.describe_planned_restarts()
    if plan.kernel_obstacle and not _uses_dnf(plan):
        yield f"the new kernel may not fit: {plan.kernel_obstacle}"


def _uses_dnf(plan: UpgradePlan) -> bool:
    return plan.before.pending is not None and plan.before.pending.system.manager == "dnf"


def _explain_removal(plan: UpgradePlan) -> str:
    if plan.is_full:
        return "the new packages replace it or conflict with it"
    if _uses_dnf(plan):
        return "dnf's installonly_limit makes room for the new kernel"
    return "it needs the old GPU driver"


def _describe_package(package: PackageUpdate) -> str:
    """Return a package's line in a plan, such as `openssl 3.0.2 → 3.0.13 (security)`."""
    versions = f"{package.old} → {package.new}" if package.old else f"{package.new} (new)"
    kind = " (security)" if package.security else ""
    return f"{package.name} {versions}{kind}"


def _explain_held_kernels(plan: UpgradePlan) -> str:
    """Return why the NVIDIA module of the held kernels cannot come with this upgrade."""
    metapackage = plan.kernels.find_missing_metapackage()  # it would bring the module of each new kernel
    if metapackage:
        return f"no installed package brings that module; fix: apt install {metapackage}"
    if plan.waits_for_reboot:
        return "only --reboot upgrades the GPU driver"
    if plan.driver_hold:  # the new driver is left out in spite of --reboot
        if plan.before.needs_kmod:  # on such a node, kernels count as a part of the GPU driver
            return "it waits with the driver"
        return "there is none for the installed driver"
    return "that module cannot be installed"


def _list_notes(result: UpgradeResult, plan: UpgradePlan) -> Iterable[str]:
    """Yield what the user should know about a plan, apart from its packages."""
    before = plan.before
    if before.broken:  # packages that an interrupted upgrade has left unconfigured
        yield f"finishes configuring {', '.join(before.broken)}"
    if before.last and before.last.state != "ok" and plan.has_work:
        yield f"last upgrade: {before.last.describe()}"
    if plan.interruptions.outdated:
        yield f"not restarted, so left with old code: {plan.interruptions.name_outdated()}"
    yield from _list_omissions(plan)

    is_reboot_refused = result.reboot is not None and not result.may_reboot
    # `kernel_without_gpu` is the kernel that boots next, if it lacks the GPU's module. If the reboot is refused, the
    # last note gives the reason for that instead.
    if before.kernel_without_gpu and not is_reboot_refused:
        yield f"before this upgrade, it {describe_missing_module(before.kernel_without_gpu)}"
    if before.pending and before.pending.system.has_old_lists:
        state = "missing" if before.pending.system.age is None else "old"
        yield f"there may be more: the package lists are {state}"
    if result.error and result.status == "planned":
        yield result.error
    if result.reboot:
        reboot_note = _describe_planned_reboot(result, result.reboot, plan)
        if reboot_note:
            yield reboot_note


def _format_manual_upgrade(plan: UpgradePlan, names: Iterable[str]) -> str:
    """Return the command with which a user upgrades these packages on the node."""
    verb = "dnf upgrade" if _uses_dnf(plan) else "apt install"
    return " ".join([verb, *names])


def _explain_kept_back(plan: UpgradePlan, left: Iterable[PackageUpdate]) -> Iterable[str]:
    """Yield why the package manager keeps packages back, and how to get them."""
    if plan.driver_hold or plan.held_kernels or plan.kernel_obstacle:
        return  # these have their own explanation, and an installation by hand would cost the node its GPU
    names = [package.name for package in left if package.state == "kept-back" and package.name not in plan.drivers]
    if not names:
        return
    name = names[0] if len(names) == 1 else "NAME"  # one command for all would fail if they conflict with each other
    command = f"sudo {_format_manual_upgrade(plan, [name])}"
    yield f"cause: a conflict, or a missing dependency; fix: run `{command}` on the node, which asks before a removal"


def _list_omissions(plan: UpgradePlan) -> Iterable[str]:
    """Yield the packages, drivers and kernels that a plan leaves out, with the reasons."""
    spared_names = [package.name for package in plan.interruptions.spared]
    others = [package for package in plan.left if package.name not in (*spared_names, *plan.waiting)]
    for state, reason in _REASONS_BY_STATE.items():
        names = [name_package(package) for package in others if package.state == state]
        if names:
            yield f"not upgraded ({reason}): {', '.join(names)}"
            if state == "kept-back":
                yield from _explain_kept_back(plan, others)
    for spared in plan.interruptions.spared:
        yield f"not upgraded: {spared.describe()}"
    waiting_names = [name_package(package) for package in plan.left if package.name in plan.waiting]
    if waiting_names:
        yield f"not upgraded (needs the new {' or '.join(spared_names)}): {', '.join(waiting_names)}"
    if spared_names:
        command = _format_manual_upgrade(plan, spared_names)
        yield f"fix: repeat this when that work has ended; to upgrade regardless, run `{command}` on the node"
    if plan.needs_full:
        reason = "Proxmox marks no security updates, so its packages come only without --security"
        yield f"not upgraded ({reason}): {_join_first(plan.needs_full)}"
    if plan.kernel_obstacle and _uses_dnf(plan):
        yield f"the new kernel is held: {plan.kernel_obstacle}"
    if plan.driver_hold:
        yield f"the GPU driver is held: {plan.driver_hold}"
    if plan.held_kernels:
        yield f"{describe_held_kernels(plan.held_kernels)}, and {_explain_held_kernels(plan)}"


def _describe_planned_reboot(result: UpgradeResult, reboot: RebootResult, plan: UpgradePlan) -> str:
    """Return whether the node will reboot, or why not. Return "" if it gets neither a reboot nor an upgrade."""
    if reboot.ok and result.is_due:
        text = "reboots" if plan.before.reboot else "reboots if needed"
        return f"{text}, and {reboot.warning}" if reboot.warning else text
    has_upgrade = result.status == "planned"
    if not has_upgrade:
        return ""
    if reboot.status == "skipped":
        return f"no reboot: {reboot.error}"
    # Usually the node is in use now, and may be free later: `no reboot while it is in use: ...`.
    missing = "no reboot and no GPU driver" if plan.drivers else "no reboot"
    return f"{missing} while it is {reboot.describe()}"
