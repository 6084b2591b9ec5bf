"""Copy the starts and ends of attempts from the queue to the audit log, as one entry per submission and batch.

The queue marks what is recorded, so the next dispatcher completes the log of one that was killed.
"""

from __future__ import annotations

import asyncio
import contextlib

from ..._base.ticks import wait_for_tick
from ...errors import StateError
from ...ops.audit import AuditRecord
from ..model import AttemptKey
from ..queue import Queue
from ..summaries import summarise_command
from ..view import JobView

INTERVAL = 10.0
"""Seconds between batches."""
BATCH_SIZE = 2000
_MAX_IDS = 10


class AuditStep:
    def __init__(self, queue: Queue, fleet: JobView) -> None:
        self._queue = queue
        self._fleet = fleet
        self._lock = asyncio.Lock()

    async def run(self) -> None:
        while True:
            await wait_for_tick(INTERVAL)
            await self.record()

    async def record(self) -> None:
        async with self._lock:
            with contextlib.suppress(StateError):  # the dispatcher reports it
                while await self._record_batch() == BATCH_SIZE:
                    pass

    async def _record_batch(self) -> int:
        by_number: dict[int, list[tuple[AttemptKey, str, str]]] = {}
        with self._queue.nonblocking():
            attempts = self._queue.announcements.list_unaudited(BATCH_SIZE)
            for attempt in attempts:
                by_number.setdefault(attempt[0].id.number, []).append(attempt)
            records = [self._describe(number, own) for number, own in by_number.items()]
        reached = {node for _, node, status in attempts if status != "lost"}
        nodes = [self._fleet.nodes[name].for_jobs() for name in reached if name in self._fleet.nodes]
        if not records or not await self._fleet.audit.add(records, nodes):
            return 0
        self._queue.announcements.mark_audited(attempts)
        return len(attempts)

    def _describe(self, number: int, attempts: list[tuple[AttemptKey, str, str]]) -> AuditRecord:
        results: dict[str, dict[str, None]] = {}
        for _, node, status in attempts:
            results.setdefault(status, {})[node] = None
        ids = [str(id) for id in dict.fromkeys(key.id for key, _, _ in attempts)]
        shown = " ".join(ids) if len(ids) <= _MAX_IDS else f"{number} ({len(ids)} elements)"
        what = f"{shown}: {summarise_command(self._queue.spec(number))}"
        return AuditRecord("job", what, {status: list(nodes) for status, nodes in results.items()})
