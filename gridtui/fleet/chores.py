"""`Fleet.updates` and `Fleet.reboots`, for programs of release 0.4. They only adapt the operations, and get no new members."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Sequence
from dataclasses import dataclass
from typing import Any, TypeVar

from ..nodes.access import SecretPrompt
from ..ops.executor import OperationExecutor
from ..ops.operation import Operation
from ..ops.outcome import Outcome, Value
from ..ops.reboots import Reboot, RebootResult
from ..ops.updates import ListUpdates, NodeUpdates, RefreshUpdates
from ..ops.upgrade_results import UpgradeResult
from ..ops.upgrades import BATCHES, InstallUpdates

View = TypeVar("View")


@dataclass(frozen=True, slots=True)
class UpgradeOptions:
    security: bool = False
    reboot: bool = False
    batches: Sequence[str] = BATCHES
    dry_run: bool = False
    refresh: bool = False


@dataclass(frozen=True, slots=True)
class Updates:
    executor: OperationExecutor

    async def list(
        self, names: Sequence[str], *, refresh: bool = False, ask: SecretPrompt | None = None
    ) -> dict[str, NodeUpdates]:
        operation = RefreshUpdates() if refresh else ListUpdates()
        outcomes = await self.executor.run(operation, names, ask=ask)
        return {name: NodeUpdates.from_outcome(outcome) for name, outcome in outcomes.items()}

    async def apply(
        self, names: Sequence[str], options: UpgradeOptions, **hooks: Any
    ) -> dict[str, UpgradeResult] | None:
        operation = InstallUpdates(
            security=options.security, reboot=options.reboot, batches=options.batches, refresh=options.refresh
        )
        return await _run(self.executor, operation, names, UpgradeResult.from_outcome, dry_run=options.dry_run, **hooks)


@dataclass(frozen=True, slots=True)
class Reboots:
    executor: OperationExecutor

    async def run(
        self, names: Sequence[str], *, when_free: bool = False, force: bool = False, **hooks: Any
    ) -> dict[str, RebootResult] | None:
        operation = Reboot(when_free=when_free, force=force)
        return await _run(self.executor, operation, names, RebootResult.from_outcome, **hooks)


async def _run(
    executor: OperationExecutor,
    operation: Operation[Value],
    names: Sequence[str],
    view: Callable[[Outcome[Value]], View],
    *,
    confirm: Callable[[Sequence[View]], Awaitable[bool]],
    on_result: Callable[[View], object],
    **options: Any,
) -> dict[str, View] | None:
    """The callbacks get views, and a plan that was not confirmed gives None."""
    is_confirmed = False

    async def confirm_views(plans: Sequence[Outcome[Value]]) -> bool:
        nonlocal is_confirmed
        is_confirmed = await confirm([view(plan) for plan in plans])
        return is_confirmed

    outcomes = await executor.run(
        operation, names, confirm=confirm_views, on_result=lambda outcome: on_result(view(outcome)), **options
    )
    return {name: view(outcome) for name, outcome in outcomes.items()} if is_confirmed else None
