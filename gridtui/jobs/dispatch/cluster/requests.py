"""Send cancel, hold and release requests to a scheduler, such as Slurm.

The scheduler's administrators hold jobs too, so a job is only released on an explicit request.

An *attempt* is one run of a job. It is `started` once the scheduler has confirmed it, and `frozen` while it is held or
suspended. In calls to the engine and in the inbox of reports, the node "" means the scheduler as a whole.
"""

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
        """Send the holds that have not taken effect yet, and all requested releases."""
        if self._poll_step.outage:
            return
        holds = self._queue.requests.list_holds()
        releases = self._queue.requests.list_releases()
        # Waiting and running attempts go separately: a user may be permitted to hold, but not to suspend.
        # The key is (node, whether they still wait, whether to hold them).
        groups: dict[tuple[str, bool, bool], list[TrackedAttempt]] = defaultdict(list)
        for hold, keys in ((True, holds), (False, releases)):
            for attempt in self._tracker.get_all(keys):
                if self._needs_request(attempt, hold, now):
                    is_queued = attempt.report.phase in QUEUED_PHASES
                    groups[self._engine.address(attempt.node), is_queued, hold].append(attempt)

        for (node, _, hold), attempts in groups.items():
            self._busy.update(attempts)
            self._context.spawn(self._request(node, attempts, hold))

    def _needs_request(self, attempt: TrackedAttempt, hold: bool, now: float) -> bool:
        """Whether to send a requested hold now, or a requested release if `hold` is false."""
        if attempt in self._busy or not attempt.started or attempt.ended:
            return False
        if not hold:
            return True
        was_just_sent = attempt.hold_sent_at is not None and now - attempt.hold_sent_at < start.RESEND_AFTER
        return not attempt.frozen and not was_just_sent

    async def _request(self, node: str, attempts: Sequence[TrackedAttempt], hold: bool) -> None:
        """Send a hold, or a release if `hold` is false, and wait for a poll that shows its effect.

        If the scheduler is unavailable, nothing is recorded, so the request is sent again after the outage.
        """
        keys = [attempt.key for attempt in attempts]
        refusal = ""
        try:
            try:
                await self._engine.freeze(node, keys, hold)
            except EngineError as error:
                refusal = start.describe_refusal(hold, error)
            if self._engine.last_error(""):  # the scheduler is unavailable
                return
            has_answered_poll = await self._poll_step.refresh()  # waits for the next poll
            if not has_answered_poll:
                return
            # Wait until the reports of that poll have been applied. There is no event for this.
            while any((key, "") in self._context.inbox.reports for key in keys):  # noqa: ASYNC110
                await asyncio.sleep(LOCK_RETRY)
            await self._record_answer(attempts, hold, refusal)
        finally:
            self._busy.difference_update(attempts)

    async def _record_answer(self, attempts: Sequence[TrackedAttempt], hold: bool, refusal: str) -> None:
        """Delete the requests that must not be repeated, and show the scheduler's `refusal`, if there is one."""
        # A refusal counts only for the attempts that are not in the requested state anyway.
        refused = [attempt.key for attempt in attempts if refusal and attempt.frozen != hold]
        # `_needs_request` does not repeat an accepted hold soon after this time.
        for attempt in attempts:
            attempt.hold_sent_at = loop_time() if hold and not refusal else None
        # Of the holds, delete only the refused ones: an accepted hold stays in the queue until the job is released.
        # A release is sent only once, whatever the answer.
        if hold:
            await self._context.retry_locked(lambda: self._queue.engines.drop_requests(refused, "hold"))
        else:
            keys = [attempt.key for attempt in attempts]
            await self._context.retry_locked(lambda: self._queue.engines.drop_requests(keys, "release"))

        await self._context.show_note(refused, refusal)
        if refused:
            more = f" and {len(refused) - 1:,} more" if len(refused) > 1 else ""
            self._context.on_warning(None, f"job {refused[0].id}{more}: {refusal}")
