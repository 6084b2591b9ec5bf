"""Send requests to a scheduler. Its administrators hold jobs too, so only an explicit request releases one."""

from __future__ import annotations

import asyncio
from collections import defaultdict
from collections.abc import Sequence

from ....errors import EngineError
from .. import start
from ..context import LOCK_RETRY, QUEUED_PHASES, DispatchContext, TrackedAttempt, loop_time
from .poll import ClusterPollStep


class ClusterRequestStep(start.RequestStep):
    """Repeats a hold or release until the scheduler has answered it, and shows a refusal."""

    def __init__(self, context: DispatchContext, poll_step: ClusterPollStep) -> None:
        super().__init__(context)
        self._poll_step = poll_step
        self._busy: set[TrackedAttempt] = set()
        """Each attempt has one request at a time, so that a release cannot overtake its hold."""

    def _send_holds(self, now: float) -> None:
        if self._poll_step.outage:
            return
        # Waiting and running attempts go separately: a user may be permitted to hold, but not to suspend.
        groups: dict[tuple[str, bool, bool], list[TrackedAttempt]] = defaultdict(list)
        for hold, keys in ((True, self._queue.requests.list_holds()), (False, self._queue.requests.list_releases())):
            for attempt in filter(None, map(self._tracker.get, keys)):
                if attempt in self._busy or not attempt.started or attempt.ended:
                    continue
                recent = attempt.hold_sent_at is not None and now - attempt.hold_sent_at < start.RESEND_AFTER
                if not (hold and (attempt.frozen or recent)):
                    is_queued = attempt.report.phase in QUEUED_PHASES
                    groups[self._engine.address(attempt.node), is_queued, hold].append(attempt)
        for (node, _, hold), attempts in groups.items():
            self._busy.update(attempts)
            self._context.spawn(self._request(node, attempts, hold))

    async def _request(self, node: str, attempts: Sequence[TrackedAttempt], hold: bool) -> None:
        keys = [attempt.key for attempt in attempts]
        refusal = ""
        try:
            try:
                await self._engine.freeze(node, keys, hold)
            except EngineError as error:
                refusal = start.describe_refusal(hold, error)
            if self._engine.last_error("") or not await self._poll_step.refresh():
                return
            while any((key, "") in self._context.inbox.reports for key in keys):  # noqa: ASYNC110 - until they are applied
                await asyncio.sleep(LOCK_RETRY)
            refused = [attempt.key for attempt in attempts if refusal and attempt.frozen != hold]
            for attempt in attempts:
                attempt.hold_sent_at = loop_time() if hold and not refusal else None
            answered = (refused, "hold") if hold else (keys, "release")
            await self._context.retry_locked(lambda: self._queue.engines.drop_requests(*answered))
            await self._context.show_note(refused, refusal)
            if refused:
                more = f" and {len(refused) - 1:,} more" if refused[1:] else ""
                self._context.on_warning(None, f"job {refused[0].id}{more}: {refusal}")
        finally:
            self._busy.difference_update(attempts)
