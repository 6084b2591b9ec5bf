"""Stop requests, deadlines and cancellation in the shared fan-out."""

from __future__ import annotations

import asyncio

import pytest

from gridtui._base.fanout import STOPPED, FanOut, format_headline
from gridtui.errors import Cause
from gridtui.exec import ExecResult, ExecStatus
from gridtui.model import Node

NODES = [Node(name, name) for name in "abc"]


@pytest.fixture
def fanout() -> FanOut[ExecResult]:
    return FanOut(NODES, lambda node, reason, cause: ExecResult(node, ExecStatus.SKIPPED, error=reason, cause=cause))


async def block(fanout: FanOut[ExecResult]) -> ExecResult:
    async with fanout.interruptible():
        return await asyncio.Future[ExecResult]()


async def test_the_deadline_skips_waiting_nodes(fanout: FanOut[ExecResult]) -> None:
    with fanout.deadline(0.01):
        await fanout.run(NODES[:2], lambda _: block(fanout))
    assert [result.error for result in fanout.finish().values()] == ["the run timed out after 0.01 s"] * 3
    assert {result.cause for result in fanout.results.values()} == {Cause.TIMEOUT}


async def test_nodes_after_too_many_failures_get_that_cause() -> None:
    async def fail(node: Node) -> ExecResult:
        return ExecResult(node.name, ExecStatus.FAILED)

    fanout = FanOut(NODES, lambda node, _, cause: ExecResult(node, ExecStatus.SKIPPED, cause=cause), max_failures=1)
    await fanout.run(NODES, fail, serial=True)
    assert [result.cause for result in fanout.finish().values()] == [
        Cause.FAILED,
        Cause.FAILED,
        Cause.OTHER_NODE_FAILED,
    ]


async def test_a_stop_at_the_end_of_a_wait_cancels_nothing_after_it(fanout: FanOut[ExecResult]) -> None:
    async def work(node: Node) -> ExecResult:
        async with fanout.interruptible():
            fanout.stop.ask()
        await asyncio.sleep(0.01)
        return ExecResult(node.name, ExecStatus.OK)

    await fanout.run(NODES, work, serial=True)
    results = fanout.finish().values()
    assert [result.error for result in results] == ["", STOPPED, STOPPED]
    assert [result.cause for result in results] == [None, Cause.STOPPED, Cause.STOPPED]
    assert format_headline(results, 1, {ExecStatus.OK: "ready"}) == "3 nodes in 1.0 s: 1 ready, 2 skipped"


async def test_a_stop_does_not_swallow_cancellation(fanout: FanOut[ExecResult]) -> None:
    task = asyncio.create_task(block(fanout))
    await asyncio.sleep(0)
    fanout.stop.ask()
    task.cancel()
    with pytest.raises(asyncio.CancelledError):
        await task
