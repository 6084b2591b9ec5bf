"""Copy the starts and ends of attempts from the queue to the audit log, as one entry per submission and batch.

The queue marks what is recorded, so the next dispatcher completes the log of one that was killed.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Iterable

from ..._base.ticks import wait_for_tick
from ...errors import StateError
from ...model import Node
from ...ops.audit import AuditRecord
from ..model import AttemptKey
from ..queue import Queue
from ..summaries import summarise_command
from ..view import JobView

INTERVAL = 10.0
"""Seconds between batches."""
BATCH_SIZE = 2000
_MAX_IDS = 10
"""An entry about more jobs than this gives their number instead of their ids."""

_Event = tuple[AttemptKey, str, str]
"""The start or end of an attempt, which is one run of a job: its key, its node and its status."""


class AuditStep:
    """Writes the starts and ends of attempts to the audit log."""

    def __init__(self, queue: Queue, fleet: JobView) -> None:
        self._queue = queue
        self._fleet = fleet
        self._lock = asyncio.Lock()

    async def run(self) -> None:
        while True:
            await wait_for_tick(INTERVAL)
            await self.record()

    async def record(self) -> None:
        """Write everything that the audit log lacks, one batch after another."""
        async with self._lock:
            with contextlib.suppress(StateError):  # the dispatcher reports it
                while await self._record_batch() == BATCH_SIZE:  # after a full batch, more may be left
                    pass

    async def _record_batch(self) -> int:
        """Write one batch to the audit log. Returns the number of events written, which is 0 if writing failed."""
        by_submission: dict[int, list[_Event]] = {}
        with self._queue.nonblocking():  # a locked queue raises StateError after a short wait
            events = self._queue.announcements.list_unaudited(BATCH_SIZE)
            for event in events:
                key, _, _ = event
                by_submission.setdefault(key.id.number, []).append(event)
            records = [self._describe(number, own_events) for number, own_events in by_submission.items()]

        witnesses = self._list_witnesses(events)
        if not records:
            return 0
        is_stored = await self._fleet.audit.add(records, witnesses)
        if not is_stored:
            return 0
        self._queue.announcements.mark_audited(events)
        return len(events)

    def _list_witnesses(self, events: Iterable[_Event]) -> list[Node]:
        """Return the nodes that may store the hash of the log's latest entry, so that a rewritten log is noticed.

        These are the nodes of the events, unless the attempt was lost. Each has the login that it uses for jobs.
        """
        reached = {node for _, node, status in events if status != "lost"}
        return [self._fleet.nodes[name].for_jobs() for name in reached if name in self._fleet.nodes]

    def _describe(self, number: int, events: list[_Event]) -> AuditRecord:
        """Return the log entry for the submission `number`: its jobs, its command, and the nodes by status."""
        nodes_by_status: dict[str, list[str]] = {}
        for _, node, status in events:
            nodes_by_status.setdefault(status, []).append(node)
        # `dict.fromkeys` drops duplicates and keeps the order.
        distinct_nodes = {status: list(dict.fromkeys(nodes)) for status, nodes in nodes_by_status.items()}
        ids = list(dict.fromkeys(key.id for key, _, _ in events))

        # A submission with many jobs is an array, and its jobs are called elements.
        jobs = " ".join(map(str, ids)) if len(ids) <= _MAX_IDS else f"{number} ({len(ids)} elements)"
        command = summarise_command(self._queue.spec(number))
        return AuditRecord("job", f"{jobs}: {command}", distinct_nodes)
