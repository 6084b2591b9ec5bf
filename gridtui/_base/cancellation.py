"""Time limits and cleanup that work in a task that is being cancelled."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Coroutine
from contextlib import asynccontextmanager
from typing import Any, TypeVar

R = TypeVar("R")


@asynccontextmanager
async def time_limit(seconds: float | None) -> AsyncIterator[asyncio.Timeout]:
    """Like `asyncio.timeout`, which before Python 3.11.3 (Debian 12) expires with CancelledError if the task was cancelled earlier."""
    task, scope = asyncio.current_task(), asyncio.timeout(seconds)  # noqa: TID251
    assert task
    earlier = task.cancelling()
    try:
        async with scope:
            yield scope
    except asyncio.CancelledError as error:
        if scope.expired() and task.cancelling() <= earlier:
            raise TimeoutError from error
        raise


class ShieldedSteps:
    """Runs steps one at a time and in order. A step finishes even if its caller is cancelled, so nothing stays half open."""

    def __init__(self) -> None:
        self._tasks: list[asyncio.Task[Any]] = []

    async def run(self, step: Coroutine[Any, Any, R]) -> R:
        """Wait for the earlier steps, and then for this one."""

        async def run_after(earlier: list[asyncio.Task[Any]]) -> R:
            if earlier:
                await asyncio.wait(earlier)
            return await step

        task = asyncio.create_task(run_after(self._tasks[-1:]))
        self._tasks.append(task)
        task.add_done_callback(self._tasks.remove)
        task.add_done_callback(lambda _: step.close())  # it never began if the event loop ended first
        return await asyncio.shield(task)
