"""Run a broadcast: relay the data between nodes, then transfer it directly to the nodes that could not take part."""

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

    `on_progress` receives progress, `on_result` each result, and `on_notice` a line whenever a node's feeder changes or a node falls back.
    `timeout` limits the whole run, in seconds. Raises UsageError if a source is missing.
    """
    guard.check_sources(plan)

    def unfinished(node: str, _reason: str, _cause: Cause) -> TransferResult:
        status, reason = fanout.halted or ("failed", "stopped")
        return TransferResult(node, TransferStatus(status), bytes=received.get(node, 0), error=reason, via="peers")

    def on_relayed(progress: TransferProgress) -> None:
        received[progress.node] = progress.bytes
        if on_progress:
            on_progress(progress)

    def time_left() -> float | None:
        return max(0.1, timeout - relay.elapsed) if timeout else None

    received: dict[str, int] = {}
    on_note = on_notice or (lambda _: None)
    fanout: FanOut[TransferResult] = FanOut(nodes, unfinished, on_result=on_result, stop=stop)
    relay = Relay(plan, pool, settings, fanout, on_relayed, on_note)
    with fanout.deadline(timeout or None), contextlib.suppress(HaltedError):
        try:
            _check_plan(plan, nodes)
            async with fanout.interruptible():
                await relay.run()
        except RelayError as error:
            relay.fallbacks = {node.name: str(error) for node in nodes} | relay.fallbacks
        finally:
            await relay.close()

        fanout.raise_if_halted()
        direct = [node for node in nodes if node.name in relay.fallbacks and node.name not in fanout.results]
        if direct:
            for reason in dict.fromkeys(relay.fallbacks[node.name] for node in direct):
                names = ", ".join(node.name for node in direct if relay.fallbacks[node.name] == reason)
                on_note(f"{names}: sending directly: {reason}")
            await TransferRun(
                plan,
                direct,
                settings,
                pool=pool,
                ask=pool.keys.ask,
                timeout=time_left(),
                on_progress=on_progress,
                on_result=fanout.record,
                stop=stop,
            ).finish()

        fanout.raise_if_halted()
        relayed = {name: result for name, result in fanout.results.items() if result.ok and result.via == "peers"}
        if relayed and plan.options.delete:
            # A direct push now sends no data, but deletes with all filters applied.
            cleanup = TransferRun(
                plan,
                [node for node in nodes if node.name in relayed],
                settings,
                timeout=time_left(),
                stop=stop,
                ask=pool.keys.ask,
            )
            for name, result in (await cleanup.finish()).items():
                fanout.results[name] = replace(relayed[name], deleted=result.deleted) if result.ok else result
    return list(fanout.finish().values())


def _check_plan(plan: TransferPlan, nodes: Sequence[Node]) -> None:
    problem = find_rsync_problem()
    if problem:
        raise RelayError(problem)
    # The deletion would follow the copy, and so obey the new version of a file of rules, unlike its dry run.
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
