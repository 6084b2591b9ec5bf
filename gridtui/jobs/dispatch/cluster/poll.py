"""Poll a self-placing engine for all attempts at once, and report its outages. Silence ends only cancelled attempts."""

from __future__ import annotations

import asyncio
import math
import time
from collections import defaultdict

from ....errors import GridtuiError
from ....model import clean
from ...model import AttemptKey, AttemptReport, Phase
from .. import poll
from ..context import DispatchContext, TrackedAttempt, loop_time

MAX_BACKOFF = 4
"""Factor by which the delay between polls grows while an outage or an unconfirmed request lasts."""


class ClusterPollStep:
    """Polls in the background and puts the reports in the inbox."""

    def __init__(self, context: DispatchContext) -> None:
        self._context = context
        self._engine = context.engine
        self._tracker = context.tracker
        self.checked = False
        """The first poll has ended."""
        self.outage = ""
        """Why the scheduler is unavailable, as of the last poll."""
        self.jobs_waiting = False
        """The launcher has jobs for this engine."""
        self._reported = ""
        self._retries = 0
        self._unavailable_for = 0.0
        self._polled_at = -math.inf
        self._leftovers = self._engine.name in context.queue.engines.used()
        """The engine may have attempts that are not tracked, because their removal failed."""
        self._empty = False
        """The last poll found no attempts, and none was handed over since it began."""
        self._handovers = 0
        self._due = asyncio.Event()
        self._next_poll: asyncio.Event | None = None
        """Exists while a caller of `refresh` waits."""

    @property
    def has_attempts(self) -> bool:
        return bool(self._tracker) or self._leftovers

    def record_handover(self) -> None:
        """Keep polling, also in later dispatchers, until the engine has nothing left. Raises StateError."""
        self._context.queue.engines.add_use(self._engine.name, time.time())
        self._leftovers = True
        self._empty = False
        self._handovers += 1

    async def watch(self) -> None:
        """Poll now, and then whenever `check` finds it due."""
        while True:
            done = self._next_poll
            self._next_poll = None
            await self._poll()
            if done:
                done.set()
            self._due.clear()
            await self._due.wait()

    async def refresh(self) -> bool:
        """Wait for a new poll, which all callers share, and return whether the scheduler answered."""
        self._next_poll = self._next_poll or asyncio.Event()
        await self._next_poll.wait()
        return not self.outage

    def check(self, elapsed: float) -> dict[str, list[AttemptKey]]:
        """Start a poll if one is due, and publish an outage. Returns the cancelled attempts to give up. Raises StateError."""
        needed = bool(self._tracker) or self.jobs_waiting or self._next_poll is not None
        lost_after = self._context.settings.lost_after
        if self._leftovers and self._empty and not self._tracker:
            self._context.queue.engines.drop_use(self._engine.name)
            self._leftovers = False
        unsure = any(
            not attempt.in_flight and (not attempt.started or attempt.cancel_sent_at is not None)
            for attempt in self._tracker
        )
        if needed and (self.outage or self._next_poll or unsure or self._engine.last_error("")):
            delay = poll.POLL_RETRY * min(max(1, self._retries), MAX_BACKOFF)
        else:
            self._retries = 0
            delay = min(poll.POLL_INTERVAL, lost_after / 4) if needed or self._leftovers else math.inf
        if loop_time() - self._polled_at >= delay:
            self._due.set()
        if self.outage != self._reported and (needed or self._reported):
            self._context.queue.engines.set_outage(self._engine.name, self.outage)
            if not (self.outage and self._reported):
                self._context.on_warning(None, self.outage or f"the engine {self._engine.name} is available again")
            self._reported = self.outage
        self._unavailable_for = self._unavailable_for + elapsed if self.outage else 0.0
        if self._unavailable_for <= lost_after:
            return {}
        cancelled = [attempt.key for attempt in self._tracker if attempt.cancel_sent_at is not None]
        return {"": cancelled} if cancelled else {}

    async def _poll(self) -> None:
        asked_at = loop_time()
        asked = {attempt: attempt.send_task for attempt in self._tracker if not attempt.in_flight}
        handovers = self._handovers
        idle = not self._tracker
        try:
            reports = await self._query(list(asked))
            expected = any(
                attempt.key in self._tracker and attempt.send_task is task for attempt, task in asked.items()
            )
            unanswered = expected and not self._engine.ignores_nodes  # others always explain an outage
            reason = "" if reports else self._engine.last_error("") or ("no response" if unanswered else "")
        except GridtuiError as error:
            reports, reason = [], clean(str(error), 300)
        if self.outage and not reason:
            self._retries = 0
            for attempt in self._tracker:
                if attempt.cancel_sent_at is not None:
                    attempt.cancel_sent_at = -math.inf  # send it again at once
        self.outage = reason and f"the engine {self._engine.name} is unavailable: {reason}"
        self._retries += 1
        self._leftovers = self._leftovers or bool(reports)
        self._empty = idle and handovers == self._handovers and not (reason or reports)
        self.checked, self._polled_at = True, loop_time()
        self._context.add_replies(reports, asked_at)

    async def _query(self, attempts: list[TrackedAttempt]) -> list[AttemptReport]:
        reports = {report.key: report for report in await poll.poll_attempts(self._context, "", attempts)}
        if self._engine.ignores_nodes or (not reports and self._engine.last_error("")):
            return list(reports.values())
        # Engines for the released protocol may report an attempt only when they are asked about its node.
        missing: dict[str, list[TrackedAttempt]] = defaultdict(list)
        for attempt in attempts:
            key = attempt.key
            if attempt.node and key in self._tracker and (key not in reports or reports[key].phase is Phase.UNKNOWN):
                reports.pop(key, None)
                missing[attempt.node].append(attempt)
        for node, there in missing.items():
            reports |= {report.key: report for report in await poll.poll_attempts(self._context, node, there)}
        return list(reports.values())
