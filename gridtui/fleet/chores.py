"""`Fleet.updates` and `Fleet.reboots`, for programs that were written for release 0.4.

They only adapt the operations of `gridtui.ops`, and get no new members.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Sequence
from dataclasses import dataclass
from typing import Any

from ..nodes.access import SecretPrompt
from ..ops.executor import OperationExecutor
from ..ops.operation import Operation
from ..ops.outcome import Outcome
from ..ops.reboots import Reboot, RebootResult
from ..ops.updates import ListUpdates, NodeUpdates, RefreshUpdates
from ..ops.upgrade_results import UpgradeResult
from ..ops.upgrades import BATCHES, InstallUpdates


@dataclass(frozen=True, slots=True)
class UpgradeOptions:
    """The options of `Updates.apply`, like those of `gridtui updates --apply`."""

    security: bool = False
    reboot: bool = False
    batches: Sequence[str] = BATCHES
    dry_run: bool = False
    refresh: bool = False


@dataclass(frozen=True, slots=True)
class Updates:
    """Lists and installs the package updates of nodes."""

    executor: OperationExecutor

    async def list(
        self, names: Sequence[str], *, refresh: bool = False, ask: SecretPrompt | None = None
    ) -> dict[str, NodeUpdates]:
        """Return the pending updates of each node. With `refresh`, download the package lists first."""
        operation = RefreshUpdates() if refresh else ListUpdates()
        outcomes = await self.executor.run(operation, names, ask=ask)
        return {name: NodeUpdates.from_outcome(outcome) for name, outcome in outcomes.items()}

    async def apply(
        self, names: Sequence[str], options: UpgradeOptions, **hooks: Any
    ) -> dict[str, UpgradeResult] | None:
        """Install the updates, and return each node's result. Return None if the plan was not confirmed.

        `hooks` must have the callbacks `confirm` and `on_result`. Any others go to `OperationExecutor.run`.
        """
        operation = InstallUpdates(
            security=options.security, reboot=options.reboot, batches=options.batches, refresh=options.refresh
        )
        return await _run(self.executor, operation, names, UpgradeResult.from_outcome, dry_run=options.dry_run, **hooks)


@dataclass(frozen=True, slots=True)
class Reboots:
    """Reboots nodes."""

    executor: OperationExecutor

    async def run(
        self, names: Sequence[str], *, when_free: bool = False, force: bool = False, **hooks: Any
    ) -> dict[str, RebootResult] | None:
        """Reboot the nodes in turn, and return each node's result. Return None if the plan was not confirmed.

        A node that is in use is left out, unless `when_free` waits for it or `force` reboots it anyway. `hooks` are as
        for `Updates.apply`.
        """
        operation = Reboot(when_free=when_free, force=force)
        return await _run(self.executor, operation, names, RebootResult.from_outcome, **hooks)


async def _run[Value, View](
    executor: OperationExecutor,
    operation: Operation[Value],
    names: Sequence[str],
    view: Callable[[Outcome[Value]], View],
    *,
    confirm: Callable[[Sequence[View]], Awaitable[bool]],
    on_result: Callable[[View], object],
    **options: Any,
) -> dict[str, View] | None:
    """Run an operation, and return each node's result in the form that release 0.4 had.

    `view` converts an outcome to that form, also for the callbacks. Return None if `confirm` has not accepted the plan.
    """
    is_confirmed = False

    async def confirm_views(plans: Sequence[Outcome[Value]]) -> bool:
        nonlocal is_confirmed
        is_confirmed = await confirm([view(plan) for plan in plans])
        return is_confirmed

    def report_view(outcome: Outcome[Value]) -> object:
        return on_result(view(outcome))

    outcomes = await executor.run(operation, names, confirm=confirm_views, on_result=report_view, **options)
    if not is_confirmed:
        return None
    return {name: view(outcome) for name, outcome in outcomes.items()}
