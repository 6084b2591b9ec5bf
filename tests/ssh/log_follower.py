"""Collect what `Fleet.logs` yields."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from dataclasses import dataclass, field
from typing import Any

from gridtui.fleet import Fleet
from gridtui.ops.logs import LogNotice, LogQuery
from tests.waiting import async_until


@dataclass
class LogCollector:
    texts: list[str] = field(default_factory=list)
    notices: list[LogNotice] = field(default_factory=list)

    @property
    def messages(self) -> list[str]:
        return [notice.text for notice in self.notices if notice.text]

    async def read(self, fleet: Fleet, where: str = "", **options: Any) -> LogCollector:
        async for batch in fleet.logs(LogQuery(**options), where, on_notice=self.notices.append):
            self.texts += [line.text for line in batch]
        return self

    async def until(self, condition: Callable[[], object]) -> None:
        await async_until(condition, lambda: (self.texts[-20:], self.notices))

    async def wait_for(self, text: str) -> None:
        await self.until(lambda: text in self.texts)


@asynccontextmanager
async def follow(fleet: Fleet, where: str = "", **options: Any) -> AsyncIterator[LogCollector]:
    log = LogCollector()
    async with asyncio.TaskGroup() as group:
        task = group.create_task(log.read(fleet, where, follow=True, **options))
        await log.until(lambda: log.notices)
        yield log
        task.cancel()
