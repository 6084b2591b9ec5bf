"""Runs an upgrade or reboots for the dashboard. It goes on while other screens are shown."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Mapping, Sequence
from typing import Any

from ..._base.fanout import Stop
from ...errors import GridtuiError
from ...fleet.reboots import RebootResult
from ...fleet.upgrades import UpgradeOptions, UpgradeResult, describe_plans
from ..context import DashboardContext
from ..kit.text import Span, plural
from ..node.survey import group_nodes

MAX_LINES = 10
MAX_NAMES = 8


class Rollout:
    """One at a time. `on_change` gets each node whose step has changed, and whether it has ended."""

    def __init__(self, context: DashboardContext) -> None:
        self._context = context
        self.name = ""
        """Of the run in progress, or empty."""
        self.waiting: set[str] = set()
        self.steps: dict[str, Span] = {}
        """What happens on each node, or how it ended."""
        self.stop = Stop()
        self.on_change: Callable[[str, bool], object] = lambda node, has_ended: None

    def upgrade(self, names: Sequence[str], options: UpgradeOptions) -> None:
        async def confirm(plans: Sequence[UpgradeResult]) -> bool:
            lines: list[Span] = []
            packages: list[str] = []
            for kind, content in (*describe_plans(plans, self._context.fleet.fold), ("", "")):
                if kind == "package":
                    packages.append(content.split()[0])
                    continue
                more = f" and {len(packages) - MAX_NAMES} more" * (len(packages) > MAX_NAMES)
                lines += [(", ".join(packages[:MAX_NAMES]) + more, "text")] * bool(packages)
                lines += [(content, "strong" if kind == "nodes" else "dim")] * bool(kind)
                packages = []
            verb = (
                "Install security updates"
                if options.security
                else "Upgrade and reboot"
                if options.reboot
                else "Upgrade"
            )
            reboots = [plan.reboot for plan in plans if plan.reboot]
            if free := [reboot.node for reboot in reboots if reboot.ok]:
                lines.insert(0, (f"reboots if needed: {self._context.fleet.fold(free)}", "warning"))
            return await self._confirm(verb, [plan.node for plan in plans if plan.is_due], lines, reboots)

        fleet = self._context.feed.fleet
        self._start("upgrade", names, lambda **hooks: fleet.updates.apply(names, options, confirm=confirm, **hooks))

    def reboot(self, names: Sequence[str], *, when_free: bool = False) -> None:
        async def confirm(plans: Sequence[RebootResult]) -> bool:
            reasons = {plan.node: plan.describe_plan(when_free) for plan in plans}
            lines = [(line, "text") for line in group_nodes(reasons, self._context.fleet.fold, MAX_LINES)]
            return await self._confirm("Reboot", [plan.node for plan in plans if plan.is_due(when_free)], lines, plans)

        fleet = self._context.feed.fleet
        self._start(
            "reboot", names, lambda **hooks: fleet.reboots.run(names, when_free=when_free, confirm=confirm, **hooks)
        )

    async def _confirm(
        self, verb: str, due: Sequence[str], lines: Sequence[Span], reboots: Sequence[RebootResult]
    ) -> bool:
        """Warnings come first, because a long plan is cut."""
        context = self._context
        warnings = {reboot.node: reboot.warning for reboot in reboots if reboot.warning and reboot.node in due}
        self.waiting, self.steps = set(due), dict.fromkeys(due, ("waiting for its turn", "dim"))
        lines = [*((f"▲ {line}", "critical") for line in group_nodes(warnings, context.fleet.fold, 2)), *lines]
        if len(lines) > MAX_LINES:
            lines = [
                *lines[: MAX_LINES - 1],
                (f"… and {len(lines) - MAX_LINES + 1} more lines, which --dry-run prints", "dim"),
            ]
        if not due:
            context.app.notify("; ".join(content for content, _ in lines[:4]), severity="warning")
        return bool(due) and await context.prompter.confirm(f"{verb}: {context.marks.describe(due)}?", lines)

    def _start(self, name: str, nodes: Sequence[str], run: Callable[..., Awaitable[Mapping[str, Any] | None]]) -> None:
        if self.name:
            self._context.app.warn(f"the {self.name} is still running: stop it or wait")
        elif nodes:
            self.name, self.stop, self.waiting = name, Stop(), set(nodes)
            self.steps = dict.fromkeys(nodes, ("planning", "dim"))
            self._context.app.run_worker(self._run(nodes, run), group="rollout")

    async def _run(self, nodes: Sequence[str], run: Callable[..., Awaitable[Mapping[str, Any] | None]]) -> None:
        def on_step(node: str, step: str) -> None:
            self.steps[node] = step, "accent"
            self.on_change(node, False)

        def on_result(result: UpgradeResult | RebootResult) -> None:
            self.waiting.discard(result.node)
            self.steps[result.node] = (
                result.describe(),
                "ok" if result.ok else "critical" if result.status == "failed" else "warning",
            )
            self.on_change(result.node, True)

        context, results = self._context, None
        self.on_change(nodes[0], False)
        try:
            results = await run(on_step=on_step, on_result=on_result, stop=self.stop)
        except GridtuiError as error:
            context.app.warn(error)
        finally:
            name, self.name, self.waiting = self.name, "", set()
        if results is None:
            self.steps = {}
            for node in nodes:
                self.on_change(node, name == "upgrade")  # the plan has refreshed the lists
            return
        for result in results.values():
            on_result(result)
        errors = {node: result.describe() for node, result in results.items() if not result.ok}
        context.activity.record_change(name, results, errors, audited=True)
        context.posture.invalidate(results)
        count = sum(result.status != "ok" or not result.ok for result in results.values()) or len(results)
        head = f"{name}: {f'not done on {len(errors)} of' if errors else 'done on'} {plural(count, 'node')}"
        lines = [head, *group_nodes(errors, context.fleet.fold, 2)]
        context.app.notify("; ".join(lines), severity="error" if errors else "information")
