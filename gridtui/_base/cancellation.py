"""Cleanup that works in a task that is being cancelled."""

from __future__ import annotations

import asyncio
from collections.abc import Coroutine
from typing import Any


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
