"""Run a broadcast: relay the data between nodes, then send it directly to the nodes that could not take part.

A node's feeder is the machine that sends it the data. A node falls back if it gets a direct transfer instead.

`_fanout` collects one result for each node. At a stop request or the timeout, it halts the run with HaltedError.
"""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Sequence
from dataclasses import replace

from ..._base.fanout import FanOut, HaltedError, Stop
from ...errors import Cause
from ...model import Node
from ...settings import SshSettings
from ...ssh import Pool
from .. import guard
from ..command import find_rsync_problem
from ..model import Direction, TransferPlan, TransferProgress, TransferResult, TransferStatus
from ..rsync import OnTransferProgress
from ..run import TransferRun
from .payload import RelayError
from .relay import Relay


async def broadcast(
    plan: TransferPlan,
    nodes: Sequence[Node],
    pool: Pool,
    settings: SshSettings,
    on_progress: OnTransferProgress | None = None,
    *,
    on_result: Callable[[TransferResult], None] | None = None,
    on_notice: Callable[[str], None] | None = None,
    stop: Stop | None = None,
    timeout: float | None = None,
) -> list[TransferResult]:
    """Push to all nodes, through their neighbours where possible, and return the results in node order.

    `on_progress` receives progress, and `on_result` each result. `on_notice` receives a line whenever a node's feeder
    changes or a node falls back. `timeout` limits the whole run, in seconds. Raises UsageError if a source is missing.
    """
    guard.check_sources(plan)
    run = _Broadcast(plan, nodes, pool, settings, on_progress, on_result, on_notice, stop, timeout)
    return await run.finish()


class _Broadcast:
    """The three phases of one broadcast. It takes the arguments of `broadcast`."""

    def __init__(
        self,
        plan: TransferPlan,
        nodes: Sequence[Node],
        pool: Pool,
        settings: SshSettings,
        on_progress: OnTransferProgress | None,
        on_result: Callable[[TransferResult], None] | None,
        on_notice: Callable[[str], None] | None,
        stop: Stop | None,
        timeout: float | None,
    ) -> None:
        self._plan = plan
        self._nodes = nodes
        self._pool = pool
        self._settings = settings
        self._on_progress = on_progress
        self._on_notice = on_notice or (lambda _: None)
        self._stop = stop
        self._timeout = timeout or None
        self._relayed_bytes: dict[str, int] = {}
        """How much each node has received, for the result of a transfer that is interrupted."""
        self._fanout: FanOut[TransferResult] = FanOut(
            nodes, skipped=self._build_unfinished, on_result=on_result, stop=stop
        )
        self._relay = Relay(plan, pool, settings, self._fanout, self._on_relay_progress, self._on_notice)

    async def finish(self) -> list[TransferResult]:
        """Run the phases until a stop request or the timeout, and return the results in node order."""
        with self._fanout.deadline(self._timeout), contextlib.suppress(HaltedError):
            await self._run_relay()
            self._fanout.raise_if_halted()
            await self._send_directly()
            self._fanout.raise_if_halted()
            await self._delete_on_relayed_nodes()
        return list(self._fanout.finish().values())

    async def _run_relay(self) -> None:
        """Relay the data. If that is impossible, all nodes fall back."""
        try:
            _check_plan(self._plan, self._nodes)
            async with self._fanout.interruptible():
                await self._relay.run()
        except RelayError as error:
            for node in self._nodes:  # a node that has fallen back already keeps its own reason
                self._relay.fallbacks.setdefault(node.name, str(error))
        finally:
            await self._relay.close()

    async def _send_directly(self) -> None:
        """Push from this machine to the nodes that have fallen back, and tell the user why."""
        fallbacks = self._relay.fallbacks  # the reason, by the node's name
        nodes = [node for node in self._nodes if node.name in fallbacks and node.name not in self._fanout.results]
        if not nodes:
            return

        names_by_reason: dict[str, list[str]] = {}
        for node in nodes:
            names_by_reason.setdefault(fallbacks[node.name], []).append(node.name)
        for reason, names in names_by_reason.items():
            self._on_notice(", ".join(names) + f": sending directly: {reason}")

        await TransferRun(
            self._plan,
            nodes,
            self._settings,
            pool=self._pool,
            ask=self._pool.keys.ask,  # prompts for a key's passphrase
            timeout=self._get_time_left(),
            on_progress=self._on_progress,
            on_result=self._fanout.record,
            stop=self._stop,
        ).finish()

    async def _delete_on_relayed_nodes(self) -> None:
        """Apply `--delete`, which the relay does not do, and update the results of those nodes."""
        results = self._fanout.results
        relayed = {name: result for name, result in results.items() if result.ok and result.via == "peers"}
        if not relayed or not self._plan.options.delete:
            return

        # A direct push now sends no data, but deletes with all filters applied.
        nodes = [node for node in self._nodes if node.name in relayed]
        deletions = await TransferRun(
            self._plan, nodes, self._settings, timeout=self._get_time_left(), stop=self._stop, ask=self._pool.keys.ask
        ).finish()
        for name, deletion in deletions.items():
            results[name] = replace(relayed[name], deleted=deletion.deleted) if deletion.ok else deletion

    def _get_time_left(self) -> float | None:
        """Return the seconds until the timeout, or None if there is no timeout."""
        if not self._timeout:
            return None
        return max(0.1, self._timeout - self._relay.elapsed)  # stays positive after the timeout has passed

    def _on_relay_progress(self, progress: TransferProgress) -> None:
        self._relayed_bytes[progress.node] = progress.bytes
        if self._on_progress:
            self._on_progress(progress)

    def _build_unfinished(self, node: str, _reason: str, _cause: Cause) -> TransferResult:
        """Return the result of a node that has none when the broadcast ends, as after a stop request."""
        # `halted` is the status and the reason of an early end, such as "timeout", or None if there was none.
        status, reason = self._fanout.halted or ("failed", "stopped")
        received = self._relayed_bytes.get(node, 0)
        return TransferResult(node, TransferStatus(status), bytes=received, error=reason, via="peers")


def _check_plan(plan: TransferPlan, nodes: Sequence[Node]) -> None:
    """Raise RelayError if the plan or the nodes need something that only a direct transfer can do."""
    local_rsync_problem = find_rsync_problem()
    if local_rsync_problem:
        raise RelayError(local_rsync_problem)

    # `--filter` can read rules from a file on the node, and the push may replace that file. A broadcast deletes only
    # after it has copied. So it would follow the new rules, and could delete files that the dry run has not listed.
    deletes_by_rules = plan.options.delete and any(word.startswith("--filter") for word in plan.options.filters)
    for feature, used in (
        ("--delete with --filter", deletes_by_rules),
        ("pull", plan.direction is not Direction.PUSH),
        ("--dry-run", plan.options.dry_run),
        ("--sudo", plan.options.sudo),
        ("--bwlimit", plan.options.rate is not None),
        ("nodes with gridtui_bwlimit", any(node.bwlimit for node in nodes)),
    ):
        if used:
            raise RelayError(f"--via peers does not support {feature}")
