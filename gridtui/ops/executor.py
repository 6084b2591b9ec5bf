"""The executor: the one place that runs an operation on many nodes.

A run passes the gate (read-only mode and the audit log), inspects all nodes at once, has the plan confirmed, and
applies it batch by batch. A node is due if its plan has work. After a failure, a run may halt: no further node starts.

An operation's `inspect` returns an outcome for each node. If the operation changes nodes, that outcome is the node's
plan. The gate returns a permit, through which the run writes to the audit log.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Iterable, Sequence
from contextlib import AsyncExitStack
from dataclasses import dataclass
from typing import Any

from .._base.fanout import STOPPED, Stop, until_stopped
from ..errors import Cause
from ..exec.scripts import SudoSession
from ..model import Node, find_nodes
from ..nodes.access import NodeAccess, SecretPrompt
from ..nodes.live import LiveState
from .gate import ChangeGate, Permit
from .handles import NodeBatch, NodeHandle, OnStep, RunState, Upkeep
from .operation import Operation
from .outcome import Outcome, Status

type Confirm[Value] = Callable[[Sequence[Outcome[Value]]], Awaitable[bool]]
"""Gets the plans of all nodes, and returns whether to go on."""
type OnOutcome[Value] = Callable[[Outcome[Value]], object]

_AUDIT_WORDS = {Status.CHANGED: "ok", Status.RUNNING: "unknown", Status.PLANNED: "unknown"}
"""The audit log's words for the statuses that it names differently."""


def _ignore(*_: object) -> None:
    pass


@dataclass(frozen=True, slots=True)
class OperationExecutor:
    """Runs operations on the nodes of one fleet."""

    access: NodeAccess
    live: LiveState
    gate: ChangeGate
    upkeep: Upkeep

    async def run[Value](
        self,
        operation: Operation[Value],
        names: Iterable[str],
        *,
        dry_run: bool = False,
        confirm: Confirm[Value] | None = None,
        on_step: OnStep = _ignore,
        on_result: OnOutcome[Value] = _ignore,
        stop: Stop | None = None,
        ask: SecretPrompt | None = None,
        sudo: SudoSession | None = None,
    ) -> dict[str, Outcome[Value]]:
        """Run an operation, and return the outcome of each node. Raises UsageError for a change in read-only mode.

        `confirm` sees the plans of a change, also in a dry run. `on_result` gets each answer of an operation that only
        reads, and otherwise each node that the plan had work for. `ask` prompts for the sudo password. Runs with the
        same `sudo` share that password, and do not repeat a wrong one. `on_step` gets a node's name and what happens
        there now. Through `stop`, the caller can end the run early.
        """
        permit = self.gate.admit(is_change=operation.changes and not dry_run, ask=ask)
        nodes = find_nodes(self.access.nodes, names)
        selected = [node.name for node in nodes]
        session = sudo or SudoSession(permit.ask_sudo)

        async def include(other: Operation[Any]) -> dict[str, Outcome[Any]]:
            """Run another operation on the same nodes, as a part of this one."""
            return await self.run(other, selected, on_step=on_step, sudo=session)

        nodes_that_need_root = nodes if operation.needs_root else ()
        # The runner works on all nodes. `run_scripts` gets these nodes only to unlock their sudo passwords.
        async with self.access.run_scripts(nodes_that_need_root, session) as runner:
            state = RunState(
                self.access,
                self.live,
                self.upkeep,
                runner,
                names=selected,
                stop=stop or Stop(),
                on_step=on_step,
                is_dry_run=dry_run,
                needs_root=operation.needs_root,
            )
            return await _Run(operation, nodes, state, permit, on_result, include).finish(confirm)


class _Run[Value]:
    """One run of an operation, from the inspection to the last batch."""

    def __init__(
        self,
        operation: Operation[Value],
        nodes: Sequence[Node],
        state: RunState,
        permit: Permit,
        on_result: OnOutcome[Value],
        include: Callable[[Any], Awaitable[dict[str, Outcome[Any]]]],
    ) -> None:
        self._operation = operation
        self._state = state
        self._permit = permit
        self._on_result = on_result
        self._include = include
        self._handles = {node.name: NodeHandle(node, state) for node in nodes}
        self._outcomes: dict[str, Outcome[Value]] = {}
        self._audit_statuses: dict[str, dict[str, object]] = {}
        """For each node that is due, the statuses in its audit entry, such as `{"web1": "ok", "web2": "skipped"}`.

        Nodes with the same entry share one dictionary. When the run ends, the audit log stores its content.
        """

    async def finish(self, confirm: Confirm[Value] | None) -> dict[str, Outcome[Value]]:
        """Inspect the nodes, have a change confirmed, apply it, and return each node's outcome."""
        batch = self._create_batch(list(self._handles), self._store_inspection)
        plans = await until_stopped(self._operation.inspect_all(batch), self._state.stop)
        if plans is None:  # the user has stopped the run
            return {name: self._end_inspection(name) for name in self._handles}
        self._outcomes = {plan.node: plan for plan in plans}
        if not self._operation.changes:
            return self._outcomes

        plans = self._operation.sort_plans(plans)
        due = self._operation.list_due(plans)
        if confirm and not await confirm(plans):
            for plan in due:
                self._outcomes[plan.node] = Outcome(plan.node, Status.SKIPPED, Cause.DECLINED, "declined", plan.value)
        elif due and not self._state.is_dry_run:
            async with AsyncExitStack() as stack:
                await self._open_audit_entries(stack, due)
                await self._apply([plan.node for plan in due])
        return self._outcomes

    def _create_batch(self, names: Sequence[str], store: Callable[[Outcome[Value], bool], None]) -> NodeBatch[Value]:
        """Return a batch of these nodes. It calls `store` with each outcome, and whether the node has ended."""
        handles = [self._handles[name] for name in names]
        return NodeBatch(handles, self._state, self._outcomes, store, self._include)

    def _store_inspection(self, outcome: Outcome[Value], has_ended: bool) -> None:
        """Store what the inspection of a node has found. If the operation only reads, that is the node's result.

        `has_ended` is not needed here, but a batch always passes it.
        """
        self._outcomes[outcome.node] = outcome
        if not self._operation.changes:
            self._on_result(outcome)

    def _end_inspection(self, name: str) -> Outcome[Value]:
        """Return a node's outcome after the user has stopped the inspection.

        A final outcome that has arrived is kept. A node that has not answered, or whose change was planned, is skipped.
        """
        outcome = self._outcomes.get(name)
        if outcome and outcome.status is not Status.PLANNED:
            return outcome
        message = STOPPED if self._operation.changes else "stopped before it had answered"
        return Outcome(name, Status.SKIPPED, Cause.STOPPED, message)

    async def _open_audit_entries(self, stack: AsyncExitStack, due: Sequence[Outcome[Value]]) -> None:
        """Record the change's start in the audit log. Its end is recorded when `stack` closes.

        Nodes share an entry if they get the same change.
        """
        operation = self._operation
        groups: dict[str, list[Node]] = {}
        for plan in due:
            what = operation.describe_change(plan)
            inventory_node = self._handles[plan.node].entry
            groups.setdefault(what, []).append(inventory_node)

        for what, nodes in groups.items():
            entry = self._permit.record(operation.name, what, nodes, witness=operation.is_witnessed)
            statuses = await stack.enter_async_context(entry)
            for node in nodes:
                statuses[node.name] = Status.SKIPPED.value  # until its batch starts
                self._audit_statuses[node.name] = statuses

    async def _apply(self, names: Sequence[str]) -> None:
        """Change these nodes, batch by batch. Once the run has halted, the remaining batches are skipped."""
        abort = self._create_abort()
        for members in self._split_into_batches(names):
            batch = self._create_batch(members, self._store_change)
            halt_reason = self._state.find_halt()
            if halt_reason:
                for name in members:
                    plan = self._outcomes[name]
                    skipped = Outcome.from_error(name, halt_reason, plan.value)
                    batch.record(skipped)
                continue

            for name in members:
                self._set_audit_status(name, Status.RUNNING)
            await until_stopped(self._operation.apply_all(batch), abort)

            # A node leaves the batch when it ends. So the remaining ones were cancelled in the middle of their change.
            for node in batch.nodes:
                value = self._outcomes[node.name].value
                outcome = Outcome(node.name, Status.RUNNING, Cause.STOPPED, "stopped; the outcome is unknown", value)
                batch.record(outcome)

    def _set_audit_status(self, name: str, status: Status) -> None:
        """Set the status that the audit log gets for this node when the run ends."""
        statuses = self._audit_statuses[name]
        statuses[name] = _AUDIT_WORDS.get(status, status.value)

    def _split_into_batches(self, names: Sequence[str]) -> Sequence[Sequence[str]]:
        """Split the nodes by the operation's batch sizes, such as `1` and `25%`. Without sizes, there is one batch."""
        if not self._operation.batches:
            return [names]
        from ..playbooks import batches

        return batches.split(names, self._operation.batches)

    def _create_abort(self) -> Stop:
        """Return the signal that cancels the running nodes.

        It follows the user's first request to stop if the operation is interruptible, and otherwise the second one.
        """
        abort = Stop()
        stop = self._state.stop
        needed_requests = 1 if self._operation.is_interruptible else 2

        def on_request() -> None:
            if stop.count == needed_requests:
                abort.ask()

        stop.listen(on_request)
        return abort

    def _store_change(self, outcome: Outcome[Value], has_ended: bool) -> None:
        """Store the outcome of a step of the change. After a node's last step, report it, and halt if necessary."""
        name = outcome.node
        self._outcomes[name] = outcome
        if not has_ended:
            return

        self._set_audit_status(name, outcome.status)
        if not self._state.halt_message and self._operation.halts_run(outcome):
            self._state.halt_message = self._operation.halt_message.format(node=name)
        self._state.live.refresh([name])  # a running monitor takes a new sample, which shows the change
        self._on_result(outcome)
