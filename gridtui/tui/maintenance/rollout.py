"""Run an operation that has a plan, such as an upgrade, from the dashboard.

Such a run is a rollout. The operation first makes a plan for each node, the user confirms the plans, and then the nodes
that are due (that have something to do) are changed. The rollout goes on while other screens are shown. A `Span` is a
text with its role, which names a style. `fold` shortens a list of nodes, as in `web[1-3]`.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from contextlib import ExitStack
from functools import partial
from itertools import groupby
from typing import Any, Protocol, runtime_checkable

from ..._base.fanout import Fold, Stop
from ...errors import GridtuiError
from ...ops.operation import LineKind, Operation, PlanLine
from ...ops.outcome import Outcome, Status
from ...ops.reboots import Reboot, RebootOutcome
from ...ops.upgrade_results import UpgradeOutcome, UpgradeState
from ...ops.upgrades import InstallUpdates
from ..context import DashboardContext
from ..kit.text import Span, plural
from ..node.survey import group_nodes

MAX_LINES = 10
MAX_NAMES = 8

Preview = Callable[[Sequence[Outcome[Any]]], list[Span]]
"""Returns the lines of the confirmation for some plans. Warnings come first, because a long plan is cut."""


@runtime_checkable
class RolloutViewer(Protocol):
    """A screen that follows the rollout while it is open."""

    def show_progress(self, node: str, has_ended: bool) -> None: ...


class Rollout:
    """Runs one operation at a time, and holds its progress for the screens."""

    def __init__(self, context: DashboardContext) -> None:
        self._context = context
        self.name = ""
        """The name of the run in progress, or "" if there is none."""
        self.operation: Operation[Any] | None = None
        """The operation of the latest run."""
        self.waiting: set[str] = set()
        """The nodes that have no result yet."""
        self.steps: dict[str, Span] = {}
        """What happens on each node, or how it ended."""
        self.outcomes: dict[str, Span] = {}
        """The plan or the result of each node, also if nothing is done there."""
        self.failure_times: dict[str, float] = {}
        """When the latest run has failed, by node."""
        self.stop = Stop()
        self._damaged: set[str] = set()
        """The nodes on which the latest run was an upgrade that has left something to repair."""

    def note_repair(self, node: str) -> None:
        """Stop showing the failure of a node's upgrade, because the node no longer has what it left behind."""
        if node in self._damaged:
            self._damaged.remove(node)
            self.steps.pop(node, None)

    def upgrade(self, names: Sequence[str], *, security: bool = False, reboot: bool = False) -> None:
        operation = InstallUpdates(security=security, reboot=reboot)
        if security:
            title = "Install security updates"
        elif reboot:
            title = "Upgrade and reboot"
        else:
            title = "Upgrade"
        preview = partial(_preview_upgrade, operation, self._context.fleet.fold)
        self.start(operation, names, name="upgrade", title=title, preview=preview)

    def reboot(self, names: Sequence[str], *, when_free: bool = False) -> None:
        operation = Reboot(when_free=when_free)
        self.start(operation, names, preview=partial(_preview_reboot, operation, self._context.fleet.fold))

    def start(
        self,
        operation: Operation[Any],
        nodes: Sequence[str],
        *,
        name: str = "",
        title: str = "",
        preview: Preview | None = None,
    ) -> None:
        """Plan an operation, ask for confirmation, and run it, all in the background.

        `name` appears in messages, and `title` and `preview` make the confirmation. By default, all three come from the
        operation itself.
        """
        if self.name:
            self._context.app.warn(f"the {self.name} is still running: stop it or wait")
        elif nodes:
            self.name = name or operation.name
            self.operation = operation
            self.outcomes = {}
            self.failure_times = {}
            self._damaged = set()
            self.stop = Stop()
            self.waiting = set(nodes)
            self.steps = dict.fromkeys(nodes, ("planning", "dim"))
            preview = preview or partial(_preview_plans, operation, self._context.fleet.fold)
            self._context.app.run_worker(self._run(operation, nodes, title, preview), group="rollout")

    async def _run(self, operation: Operation[Any], nodes: Sequence[str], title: str, preview: Preview) -> None:
        """Do the work of `start`. If nothing was confirmed, the screens keep only the plans and the errors."""
        is_confirmed = False
        shown_plans: list[Outcome[Any]] = []
        planning = ExitStack()
        planning.enter_context(self._context.expect_sudo_prompt())

        async def confirm(plans: Sequence[Outcome[Any]]) -> bool:
            """Ask the user about the plans. The nodes are changed only if this returns True."""
            nonlocal is_confirmed
            planning.close()
            shown_plans.extend(plans)
            self.outcomes = {plan.node: _describe(operation, plan) for plan in plans}
            due = [plan.node for plan in operation.list_due(plans)]
            is_confirmed = await self._confirm(title or operation.describe_action(plans), due, preview(plans))
            return is_confirmed

        name = self.name  # the report needs it after `self.name` has been cleared
        outcomes: Mapping[str, Outcome[Any]] = {}
        self._announce(nodes[0], has_ended=False)  # one node is enough to make the screens redraw
        try:
            outcomes = await self._context.feed.fleet.operations.run(
                operation,
                nodes,
                confirm=confirm,
                on_step=self._show_step,
                on_result=partial(self._show_result, operation),
                stop=self.stop,
            )
        except GridtuiError as error:
            self._context.app.warn(error)
            self.outcomes = dict.fromkeys(nodes, (str(error), "critical"))
        else:
            self.outcomes = {node: _describe(operation, outcome) for node, outcome in outcomes.items()}
        finally:
            planning.close()
            self.name = ""
            self.waiting = set()

        if is_confirmed and outcomes:  # `outcomes` is empty after an error
            self._report(operation, name, outcomes)
            return

        # The outcome of a declined plan no longer has that plan's error.
        self.steps = _describe_problems(operation, shown_plans or list(outcomes.values()))
        # Even planning an upgrade refreshes a node's package lists, so the screens must read the node again. They do
        # that when they hear that its work has ended.
        needs_reload = isinstance(operation, InstallUpdates)
        for node in nodes:
            self._announce(node, has_ended=needs_reload)

    async def _confirm(self, title: str, due: Sequence[str], lines: list[Span]) -> bool:
        """Show the plan's `lines`, and return whether the user agrees. If no node is `due`, only say why."""
        context = self._context
        self.waiting = set(due)
        self.steps = dict.fromkeys(due, ("waiting for your answer", "dim"))
        if len(lines) > MAX_LINES:
            shown = lines[: MAX_LINES - 2]
            rest = f"… and {len(lines) - len(shown)} more lines, which the command line prints with --dry-run"
            lines = [*shown, (rest, "dim")]
            if due:  # the hidden lines may be the only ones that name some of the nodes
                lines.append((f"all nodes to change: {context.fleet.fold(due)}", "strong"))
        if not due:
            first_texts = [content for content, _role in lines[:4]]
            context.app.notify("; ".join(first_texts), severity="warning")
            return False
        which_nodes = context.marks.describe(due)  # such as `web07` or `3 marked nodes`
        is_confirmed = await context.prompter.confirm(f"{title}: {which_nodes}?", lines)
        if is_confirmed:
            self.steps = dict.fromkeys(due, ("waiting for its turn", "dim"))
        return is_confirmed

    def _announce(self, node: str, has_ended: bool) -> None:
        """Tell the open screens that a node has made progress. `has_ended` means that the work on it is over."""
        for screen in self._context.app.screen_stack:
            if screen.is_mounted and isinstance(screen, RolloutViewer):
                screen.show_progress(node, has_ended)

    def _show_step(self, node: str, step: str) -> None:
        self.steps[node] = step, "accent"
        self._announce(node, has_ended=False)

    def _show_result(self, operation: Operation[Any], outcome: Outcome[Any]) -> None:
        self.waiting.discard(outcome.node)
        self.steps[outcome.node] = _describe(operation, outcome)
        if outcome.status is Status.FAILED:
            self.failure_times.setdefault(outcome.node, self._context.clock())
            report = outcome.value.after if isinstance(outcome.value, UpgradeState) else None
            if report and report.is_unsettled:
                self._damaged.add(outcome.node)
        self._announce(outcome.node, has_ended=True)

    def _report(self, operation: Operation[Any], name: str, outcomes: Mapping[str, Outcome[Any]]) -> None:
        """Show the final results, add them to the activity log, and sum them up in a notification."""
        context = self._context
        for outcome in outcomes.values():
            self._show_result(operation, outcome)
        errors = {node: operation.describe(outcome) for node, outcome in outcomes.items() if not outcome.ok}
        context.activity.record_change(name, outcomes, errors, audited=True)  # the audit log has it already
        context.posture.invalidate(outcomes)  # the security reports of these nodes may be outdated now

        lines = [f"{name}: {_count_results(list(outcomes.values()))}"]
        side_effects = _describe_side_effects(outcomes)
        lines += group_nodes(errors or side_effects, context.fleet.fold, limit=2)
        if errors:
            context.app.notify("; ".join(lines), severity="error")
        else:
            context.app.notify("; ".join(lines), severity="warning" if side_effects else "information")


def _describe_side_effects(outcomes: Mapping[str, Outcome[Any]]) -> dict[str, str]:
    """Name the services and containers that have ended during an upgrade, by node."""
    texts = {}
    for node, outcome in outcomes.items():
        report = outcome.value.after if isinstance(outcome.value, UpgradeState) else None
        if report and report.last and (ended := report.last.list_ended()):
            texts[node] = "; ".join(ended)
    return texts


def _count_results(outcomes: Sequence[Outcome[Any]]) -> str:
    """Say on how many nodes a run is done, and on how many it is not.

    The nodes that needed no change (`Status.OK`) are not counted, unless there are no others.
    """
    not_done = sum(not outcome.ok for outcome in outcomes)
    changed = sum(outcome.ok and outcome.status is not Status.OK for outcome in outcomes)
    if not not_done:
        return f"done on {plural(changed or len(outcomes), 'node')}"

    failed = sum(outcome.status is Status.FAILED for outcome in outcomes)
    result = "failed" if failed == not_done else "not done"  # a failed upgrade may have installed its packages
    if not changed:
        return f"{result} on {plural(not_done, 'node')}"
    return f"done on {plural(changed, 'node')}, {result} on {not_done}"


def _describe(operation: Operation[Any], outcome: Outcome[Any]) -> Span:
    """Return the text and the role for a node's plan or result."""
    if outcome.ok:
        role = "ok"
    elif outcome.status is Status.FAILED:
        role = "critical"
    else:
        role = "warning"
    return operation.describe(outcome), role


def _describe_problems(operation: Operation[Any], plans: Sequence[Outcome[Any]]) -> dict[str, Span]:
    """Return what has gone wrong while planning, by node. The planned work is left out, because it has not begun."""
    problems = {}
    for plan in plans:
        if plan.ok:
            continue
        if plan.status is not Status.PLANNED:
            problems[plan.node] = _describe(operation, plan)
        elif plan.message:
            problems[plan.node] = plan.message, "warning"
    return problems


def _preview_plans(operation: Operation[Any], fold: Fold, plans: Sequence[Outcome[Any]]) -> list[Span]:
    """Return the confirmation's lines for any operation: each warning once, and then the plans.

    In the plans, a line of the kind NODES is a heading that names some nodes. The items below it share one line.
    """
    lines = operation.describe_plans(plans, fold)
    warnings = dict.fromkeys(line.text for line in lines if line.kind is LineKind.WARNING)
    spans: list[Span] = [(f"▲ {text}", "critical") for text in warnings]
    for kind, group in groupby(lines, key=lambda line: line.kind):
        if kind is LineKind.ITEM:
            spans.append((_join_names(list(group)), "text"))
        elif kind is LineKind.CAUTION:
            spans += [(line.text, "warning") for line in group]
        elif kind is not LineKind.WARNING:
            role = "strong" if kind is LineKind.NODES else "dim"
            spans += [(line.text, role) for line in group]
    return spans


def _join_names(items: Sequence[PlanLine]) -> str:
    """List the names of a plan's items, such as packages, in one line. An item's name is its first word."""
    names = ", ".join(item.text.split()[0] for item in items[:MAX_NAMES])
    return f"{names} and {len(items) - MAX_NAMES} more" if len(items) > MAX_NAMES else names


def _preview_reboot(operation: Reboot, fold: Fold, plans: Sequence[RebootOutcome]) -> list[Span]:
    """Return the confirmation's lines for a reboot: the warnings, and then what happens to which nodes."""
    reasons = {plan.node: operation.describe_plan(plan) for plan in plans}
    lines: list[Span] = [(line, "text") for line in group_nodes(reasons, fold, limit=MAX_LINES)]
    return _list_warnings(operation.list_due(plans), fold) + lines


def _preview_upgrade(operation: InstallUpdates, fold: Fold, plans: Sequence[UpgradeOutcome]) -> list[Span]:
    """Return the confirmation's lines for an upgrade: which nodes may reboot, and then the plans."""
    # The value of an upgrade's plan may contain a second plan, for the reboot that follows. That plan is `ok` if
    # nothing prevents the reboot.
    upgrades = [plan.require_value() for plan in operation.list_due(plans)]
    reboots = [upgrade.reboot for upgrade in upgrades if upgrade.reboot]
    lines = _list_warnings(reboots, fold)
    may_reboot = [reboot.node for reboot in reboots if reboot.ok]
    if may_reboot:
        lines.append((f"reboots if needed: {fold(may_reboot)}", "warning"))
    return lines + _preview_plans(operation, fold, plans)


def _list_warnings(reboots: Sequence[RebootOutcome], fold: Fold) -> list[Span]:
    """Return the warnings of planned reboots. Nodes with the same warning share a line."""
    warnings = {}
    for reboot in reboots:
        if reboot.value and reboot.value.warning:
            warnings[reboot.node] = reboot.value.warning
    return [(f"▲ {line}", "critical") for line in group_nodes(warnings, fold, limit=2)]
