"""A stand-in for `Fleet.logs`."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncGenerator, Callable, Iterable, Sequence

from gridtui.model import Status, clean
from gridtui.ops.logs import LogLine, LogNotice, LogQuery

MESSAGES = (
    ("nginx", 6, '203.0.113.7 "GET /api/orders/4711 HTTP/2.0" 200'),
    ("nginx", 6, '192.0.2.9 "GET /health HTTP/1.1" 200'),
    ("systemd", 6, "Started backup of {}."),
    ("nginx", 4, "limiting requests by zone [b]api[/]"),
    ("nginx", 3, f"upstream timed out while reading the header of /search?q={'red+shoes+' * 12}, giving up"),
)


class FakeLogs:
    """Yields each of `MESSAGES` for each reachable node, then the batches that are put in `new`."""

    def __init__(self, status: Callable[[str], Status], now: float) -> None:
        self._status = status
        self._now = now
        self.calls: list[tuple[LogQuery, list[str]]] = []
        self.new: asyncio.Queue[Sequence[LogLine] | LogNotice] = asyncio.Queue()
        self.open = 0

    async def __call__(
        self,
        query: LogQuery,
        *,
        names: Iterable[str] | None = None,
        on_notice: Callable[[LogNotice], None] | None = None,
    ) -> AsyncGenerator[Sequence[LogLine]]:
        assert names is not None and on_notice is not None
        self.calls.append((query, list(names)))
        up = [name for name in names if self._status(name).reach.up]
        for name in up:
            on_notice(LogNotice(name, "journal", "ready"))
        self.open += 1
        try:
            lines = []
            for at in range(len(up) * len(MESSAGES)):
                turn, node = divmod(at, len(up))
                source, level, text = MESSAGES[(turn + node) % len(MESSAGES)]
                lines.append(
                    LogLine(self._now - 300 + at * 0.37, up[node], source, clean(text.format(up[node])), level, True)
                )
            yield lines
            while True:
                if isinstance(item := await self.new.get(), LogNotice):
                    on_notice(item)
                else:
                    yield item
        finally:
            self.open -= 1
