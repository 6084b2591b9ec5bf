"""Poll a self-placing engine for all attempts at once, and report its outages.

A *self-placing* engine is a scheduler, such as Slurm, that chooses the nodes itself. An *attempt* is one run of a job,
and a *handover* is the submission of attempts to the scheduler. If the scheduler stays silent, only cancelled attempts
are given up.

The *tracker* has the attempts that count. One is `in_flight` while its start request is being sent, and `started` once
the scheduler has confirmed it. In calls to the engine, the node "" means the scheduler as a whole, so `last_error("")`
says why it is unavailable.
"""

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
        """Jobs are waiting to be handed to this engine."""
        self._reported_outage = ""
        """The outage that was last published."""
        self._retries = 0
        """Polls in a row while an answer was outstanding. The delay between polls grows with them."""
        self._unavailable_for = 0.0
        """Seconds for which the current outage has lasted."""
        self._polled_at = -math.inf
        # The queue stores which engines may still have its attempts; see `record_handover`.
        self._may_have_leftovers = self._engine.name in context.queue.engines.used()
        """The engine may have attempts that are not tracked, because their removal failed."""
        self._was_found_empty = False
        """The last poll found no attempts, and none was handed over since it began."""
        self._handovers = 0
        """Counts the handovers, so that a poll can tell whether one happened while it ran."""
        self._due = asyncio.Event()
        """Set to make `watch` poll again."""
        self._next_poll: asyncio.Event | None = None
        """Exists while a caller of `refresh` waits."""

    @property
    def has_attempts(self) -> bool:
        """Whether the engine may have attempts of this queue, tracked or not."""
        return bool(self._tracker) or self._may_have_leftovers

    def record_handover(self) -> None:
        """Keep polling, also in later dispatchers, until the engine has nothing left. Raises StateError."""
        self._context.queue.engines.add_use(self._engine.name, time.time())
        self._may_have_leftovers = True
        self._was_found_empty = False
        self._handovers += 1

    async def watch(self) -> None:
        """Poll now, and then whenever `check` finds it due."""
        while True:
            awaited_poll = self._next_poll
            self._next_poll = None  # whoever calls `refresh` from now on waits for the poll after this one
            await self._poll()
            if awaited_poll:
                awaited_poll.set()
            self._due.clear()
            await self._due.wait()

    async def refresh(self) -> bool:
        """Wait for a new poll, which all callers share, and return whether the scheduler answered."""
        self._next_poll = self._next_poll or asyncio.Event()
        await self._next_poll.wait()
        return not self.outage

    def check(self, elapsed: float) -> dict[str, list[AttemptKey]]:
        """Start a poll if one is due, and publish an outage. `elapsed` is the seconds since the last check.

        Returns the cancelled attempts to give up after a long outage, under the node "". Raises StateError.
        """
        is_engine_needed = bool(self._tracker) or self.jobs_waiting or self._next_poll is not None
        if self._may_have_leftovers and self._was_found_empty and not self._tracker:
            self._context.queue.engines.drop_use(self._engine.name)  # later dispatchers need not poll it either
            self._may_have_leftovers = False
        self._request_poll_if_due(is_engine_needed)

        # The outage of an engine that nobody needs is not published. But a published outage is kept up to date.
        if self.outage != self._reported_outage and (is_engine_needed or self._reported_outage):
            self._publish_outage()

        self._unavailable_for = self._unavailable_for + elapsed if self.outage else 0.0
        if self._unavailable_for <= self._context.settings.lost_after:
            return {}
        cancelled = [attempt.key for attempt in self._tracker if attempt.cancel_sent_at is not None]
        return {"": cancelled} if cancelled else {}

    def _request_poll_if_due(self, is_engine_needed: bool) -> None:
        """Make `watch` poll: soon while an answer is outstanding, rarely otherwise, and never for an unused engine."""
        if is_engine_needed and self._awaits_answer():
            backoff = min(max(1, self._retries), MAX_BACKOFF)
            delay = poll.POLL_RETRY * backoff
        else:
            self._retries = 0
            delay = math.inf
            if is_engine_needed or self._may_have_leftovers:
                # Poll several times within the time after which attempts may be given up.
                delay = min(poll.POLL_INTERVAL, self._context.settings.lost_after / 4)
        if loop_time() - self._polled_at >= delay:
            self._due.set()

    def _awaits_answer(self) -> bool:
        """Whether the scheduler has failed, a caller waits for a poll, or a start or cancel is not confirmed yet."""
        if self.outage or self._next_poll:
            return True
        for attempt in self._tracker:
            is_unconfirmed = not attempt.started or attempt.cancel_sent_at is not None
            if is_unconfirmed and not attempt.in_flight:
                return True
        return bool(self._engine.last_error(""))

    def _publish_outage(self) -> None:
        """Store the current outage in the queue. Warn when it begins and ends, but not when only its text changes."""
        self._context.queue.engines.set_outage(self._engine.name, self.outage)
        if not self.outage:
            self._context.on_warning(None, f"the engine {self._engine.name} is available again")
        elif not self._reported_outage:
            self._context.on_warning(None, self.outage)
        self._reported_outage = self.outage

    async def _poll(self) -> None:
        """Ask the scheduler for all attempts, put its reports in the inbox, and update `outage`."""
        asked_at = loop_time()
        # `send_task` is the task that has last sent an attempt. It shows later whether the attempt was sent again.
        asked = {attempt: attempt.send_task for attempt in self._tracker if not attempt.in_flight}
        handovers_before = self._handovers
        was_idle = not self._tracker
        try:
            reports = await self._query(list(asked))
            problem = "" if reports else self._explain_empty_answer(asked)
        except GridtuiError as error:
            reports = []
            problem = clean(str(error), 300)

        if self.outage and not problem:  # the outage is over
            self._retries = 0
            for attempt in self._tracker:
                if attempt.cancel_sent_at is not None:
                    attempt.cancel_sent_at = -math.inf  # send it again at once
        self.outage = f"the engine {self._engine.name} is unavailable: {problem}" if problem else ""
        self._retries += 1  # `_request_poll_if_due` resets it once no answer is outstanding

        if reports:
            self._may_have_leftovers = True
        stayed_idle = was_idle and self._handovers == handovers_before
        self._was_found_empty = stayed_idle and not problem and not reports
        self.checked = True
        self._polled_at = loop_time()
        self._context.add_replies(reports, asked_at)

    def _explain_empty_answer(self, asked: dict[TrackedAttempt, asyncio.Task[None] | None]) -> str:
        """Return why a poll has brought no reports, or "" if none were to be expected.

        `asked` has the polled attempts, each with the task that had last sent it when the poll began.
        """
        error = self._engine.last_error("")
        if error:
            return error
        # An engine that covers all nodes in one call always sets `last_error` in an outage. Older plug-ins may not.
        if self._engine.ignores_nodes:
            return ""
        # An attempt that is still tracked, and was not sent again meanwhile, should have got a report.
        expects_reports = any(
            attempt.key in self._tracker and attempt.send_task is task for attempt, task in asked.items()
        )
        return "no response" if expects_reports else ""

    async def _query(self, attempts: list[TrackedAttempt]) -> list[AttemptReport]:
        """Return the engine's reports. It is asked once for all nodes, and again per node for missing attempts."""
        reports = await self._query_node("", attempts)
        # Asking per node is useless if one call covers all nodes, or if the scheduler is unavailable.
        if self._engine.ignores_nodes or (not reports and self._engine.last_error("")):
            return list(reports.values())

        # A plug-in that was written for an earlier release may report an attempt only when asked about its node.
        missing: dict[str, list[TrackedAttempt]] = defaultdict(list)
        for attempt in attempts:
            key = attempt.key
            is_known = key in reports and reports[key].phase is not Phase.UNKNOWN
            if attempt.node and key in self._tracker and not is_known:
                reports.pop(key, None)  # discard an UNKNOWN report: only the answer for its node counts
                missing[attempt.node].append(attempt)
        for node, node_attempts in missing.items():
            reports |= await self._query_node(node, node_attempts)
        return list(reports.values())

    async def _query_node(self, node: str, attempts: list[TrackedAttempt]) -> dict[AttemptKey, AttemptReport]:
        reports = await poll.poll_attempts(self._context, node, attempts)
        return {report.key: report for report in reports}
