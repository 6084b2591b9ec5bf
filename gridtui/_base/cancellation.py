"""Time limits and cleanup that work in a task that is being cancelled."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Coroutine
from contextlib import asynccontextmanager
from typing import Any


@asynccontextmanager
async def time_limit(seconds: float | None) -> AsyncIterator[asyncio.Timeout]:
    """Raise TimeoutError if the block takes longer than `seconds`, like `asyncio.timeout`.

    Before Python 3.11.3 (Debian 12), `asyncio.timeout` raises CancelledError instead, if the task was cancelled
    earlier. This function corrects that.
    """
    task = asyncio.current_task()
    scope = asyncio.timeout(seconds)  # noqa: TID251
    assert task
    earlier_cancellations = task.cancelling()
    try:
        async with scope:
            yield scope
    except asyncio.CancelledError as error:
        was_cancelled_again = task.cancelling() > earlier_cancellations
        if scope.expired() and not was_cancelled_again:
            raise TimeoutError from error
        raise


class ShieldedSteps:
    """Runs coroutines ("steps") one at a time and in order.

    A step finishes even if its caller is cancelled, so nothing stays half open.
    """

    def __init__(self) -> None:
        self._tasks: list[asyncio.Task[Any]] = []

    async def run[R](self, step: Coroutine[Any, Any, R]) -> R:
        """Run `step` after the earlier steps have ended, and return its result."""

        async def run_after(earlier: list[asyncio.Task[Any]]) -> R:
            if earlier:
                await asyncio.wait(earlier)
            return await step

        # It is enough to wait for the last task, because each task waits for the one before it.
        previous = self._tasks[-1:]
        task = asyncio.create_task(run_after(previous))
        self._tasks.append(task)
        task.add_done_callback(self._tasks.remove)
        # If the event loop ends before `step` begins, closing `step` avoids the warning "was never awaited".
        task.add_done_callback(lambda _: step.close())
        return await asyncio.shield(task)
