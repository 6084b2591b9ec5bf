"""Run one task on many nodes, in batches and with limited concurrency."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Sequence
from itertools import islice
from typing import TYPE_CHECKING

from .._base.compat import renamed_keywords
from .._base.fanout import FanOut, Stop
from ..errors import Cause, SshError
from ..model import Node
from .execution import GRACE, GRACE_ROOT, Execution, OnLines, OutputBudget
from .model import ExecPlan, ExecResult, ExecStatus, Task
from .sudo import Ask, SudoPassword

if TYPE_CHECKING:
    from ..ssh import Pool

TOTAL_OUTPUT_LIMIT = 256 << 20
"""Bytes of output stored per run, over all nodes."""


@renamed_keywords(lines="on_lines", ended="on_result")
class ExecRun:
    """One task on many nodes. Call `finish` once.

    `on_lines` receives output as it arrives, `on_result` receives each result, and `ask` prompts for the sudo password.
    `stop` ends the run early. `total` is how many bytes of output are stored, over all nodes.
    """

    def __init__(
        self,
        task: Task,
        nodes: Sequence[Node],
        pool: Pool,
        plan: ExecPlan,
        *,
        on_lines: OnLines | None = None,
        on_result: Callable[[ExecResult], None] | None = None,
        ask: Ask | None = None,
        stop: Stop | None = None,
        total: int = TOTAL_OUTPUT_LIMIT,
    ) -> None:
        self._task = task
        self._nodes = nodes
        self._pool = pool
        self._plan = plan
        self._on_lines = on_lines
        self._password = SudoPassword(ask) if task.sudo else None
        self._budget = OutputBudget(total)
        self._slots = asyncio.Semaphore(plan.fanout)
        # This collects the results. After `stop`, the deadline or too many failures, it skips the remaining nodes.
        self._fanout = FanOut(
            nodes, skipped=_skipped, max_failures=plan.allowed_failures(len(nodes)), on_result=on_result, stop=stop
        )

    async def finish(self) -> dict[str, ExecResult]:
        """Run the task and return the results in node order."""
        remaining = iter(self._nodes)
        is_one_at_a_time = self._plan.fanout == 1  # `plan.fanout` is how many nodes may run the task at once
        with self._fanout.deadline(self._plan.timeout):
            for batch_size in self._plan.sizes(len(self._nodes)):
                batch = islice(remaining, batch_size)
                await self._fanout.run(batch, self._run_node, serial=is_one_at_a_time)
        return self._fanout.finish()

    async def _run_node(self, node: Node) -> ExecResult:
        """Log in, wait for one of the plan's concurrent slots, and run the task. An SSH error becomes a result."""
        try:
            async with self._fanout.interruptible():  # a stop request or the deadline ends this wait
                await self._pool.connect(node)
                await self._slots.acquire()
            try:
                return await self._execute(node)
            finally:
                self._slots.release()
        except SshError as error:
            return ExecResult.from_ssh_error(node.name, error)

    async def _execute(self, node: Node) -> ExecResult:
        """Run the task on a node that holds a slot. Raises SshError."""
        async with self._fanout.interruptible():
            connection = await self._pool.connect(node)  # reconnects if it was lost while waiting for a slot
            is_root = False
            if not node.local:
                target = await self._pool.locate(node)
                is_root = target.user == "root"

        execution = Execution(
            node.name,
            self._task,
            connection,
            self._budget,
            on_lines=self._on_lines,
            password=self._password.for_node(node) if self._password else None,
            # sshd forwards no signals to a root login, so it is useless to wait long for the effect of SIGTERM.
            grace=GRACE_ROOT if is_root else GRACE,
        )
        with self._fanout.running(execution):  # a stop request or the deadline now interrupts the execution
            return await execution.finish()


def _skipped(node: str, reason: str, cause: Cause) -> ExecResult:
    """Return the result of a node on which the task never started."""
    return ExecResult(node, ExecStatus.SKIPPED, error=reason, cause=cause)
