"""Keep the ready jobs of handed-over submissions in the backlogs of nodes. Such a job has an attempt, and stays `queued`."""

from __future__ import annotations

import asyncio
import contextlib
import time
from collections import defaultdict
from collections.abc import Collection, Sequence
from dataclasses import replace

from ...errors import GridtuiError, StateError
from ..engines.ssh import SshEngine
from ..model import Closure, Phase, ReadyJobs, StartRequest
from ..placement import NodeOffer, explain_wait
from ..placement.backlog import plan_backlog
from ..placement.rules import is_too_small
from ..queue.handovers import WAITS_FOR_NODE
from .context import DispatchContext, loop_time
from .place import PlaceStep
from .power import PowerStep
from .start import StartSender

INTERVAL = 2.0
"""Seconds between tries for jobs that no node has taken."""
LOGIN_TIMEOUT, PROBE_TIMEOUT = 10.0, 60.0
"""Seconds that jobs wait for further nodes, so that the first to answer does not get all."""
RETRY_DELAY = 60.0
"""Seconds before a node that could not store a submission's jobs is tried again."""
BATCH_SIZE = 50


class HandoverStep:
    def __init__(
        self,
        context: DispatchContext,
        engine: SshEngine,
        place_step: PlaceStep,
        power_step: PowerStep,
        sender: StartSender,
    ) -> None:
        self._context = context
        self._engine = engine
        self._queue = context.queue
        self._tracker = context.tracker
        self._place_step = place_step
        self._power_step = power_step
        self._sender = sender
        self._first_seen: dict[int, float] = {}
        self._tried_at = -INTERVAL
        self._errors: dict[tuple[int, str], tuple[float, str]] = {}
        self._locks: dict[str, asyncio.Lock] = defaultdict(asyncio.Lock)
        self._tasks: set[asyncio.Task[None]] = set()
        self._is_waiting = False
        self._volatile = set[str]()
        self._silent = set[str]()

    @property
    def is_busy(self) -> bool:
        return self._is_waiting or bool(self._tasks)

    def report_problems(self) -> None:
        """Tell other processes which backlogs would not survive a reboot, and which are out of reach. Raises StateError."""
        handed = self._context.handed_over
        deadline = loop_time() - self._context.settings.lost_after
        records = {name: record for name, record in self._tracker.nodes() if record.attempts} if handed else {}
        volatile = {name for name in self._volatile.union(records) if self._engine.forgets_at_boot(name)}
        silent = {
            name
            for name, record in records.items()
            if record.last_contact < deadline and not all(map(self._context.may_repeat, record.attempts))
        }
        if (volatile, silent) != (self._volatile, self._silent):
            self._queue.lease.set_backlog_problems(volatile, silent)
            for name in sorted(silent - self._silent):
                self._context.on_warning(name, f"no answer; {WAITS_FOR_NODE}")
            self._volatile = volatile
            self._silent = silent

    def fill(self, ready: Sequence[ReadyJobs], nodes: Collection[str]) -> None:
        """Send jobs that are handed over to these nodes, and store why others remain. Raises StateError."""
        handed = self._context.handed_over
        clock = loop_time()
        now = time.time()
        self._first_seen = {submission.number: self._first_seen.get(submission.number, clock) for submission in ready}
        self._errors = {pair: error for pair, error in self._errors.items() if clock < error[0]}
        is_new = self._is_waiting or any(not handed[submission.number].unsent for submission in ready)
        self._is_waiting = False
        if not ready or not (is_new or clock - self._tried_at >= INTERVAL):
            return
        self._tried_at = clock
        offers = self._place_step.offers(sorted(nodes), self._queue.node_restrictions(), now)
        due = [submission for submission in ready if not self._awaits_nodes(submission, offers)]
        self._is_waiting = len(due) < len(ready)
        failing = {number for number, _ in self._errors}
        for group in (
            [submission for submission in due if submission.number not in failing],
            *([submission] for submission in due if submission.number in failing),
        ):
            if group:
                self._fill(group, offers)

    def _awaits_nodes(self, jobs: ReadyJobs, offers: Sequence[NodeOffer]) -> bool:
        waited = loop_time() - self._first_seen[jobs.number]
        candidates = list(offers)
        if jobs.spec.needs.gpus and waited < PROBE_TIMEOUT:
            # A node is no candidate until its cards are known, and nvidia-smi may be slow.
            names = self._place_step.match()(jobs.spec.where)
            candidates += [
                offer
                for offer in self._place_step.offers(names, self._queue.node_restrictions(), time.time())
                if offer.closure is Closure.UNCHECKED or not is_too_small(jobs.spec.needs, offer)
            ]
        elif waited > LOGIN_TIMEOUT and any(not offer.closed for offer in offers):
            candidates = [offer for offer in offers if offer.closure is not Closure.UNCHECKED]
        is_pending = any(offer.is_pending or offer.closure is Closure.PROBING for offer in candidates)
        return (is_pending and waited < PROBE_TIMEOUT) or self._power_step.may_add_nodes(jobs)

    def _fill(self, ready: Sequence[ReadyJobs], offers: Sequence[NodeOffer]) -> None:
        obstacles = {
            node: f"cannot send them to {node}: {text}"
            for (number, node), (_, text) in self._errors.items()
            if number == ready[0].number
        }
        handed = self._context.handed_over
        match = self._place_step.match()
        now = time.time()
        for offer in offers:
            capabilities = self._engine.capabilities(offer.node)
            if capabilities and capabilities.fleeting:
                obstacles[offer.node] = f"on {offer.node}, {capabilities.fleeting}"
        usable = [offer for offer in offers if offer.node not in obstacles and self._engine.capabilities(offer.node)]
        stored = (attempt.request for attempt in self._tracker if attempt.handed_over)
        placements, reasons = plan_backlog(ready, usable, match, now, stored)
        by_node: dict[tuple[str, int], list[StartRequest]] = defaultdict(list)
        for request in self._queue.dispatch.hand_over(placements, now) if placements else ():
            by_node[request.node, request.key.id.number].append(request)
        for requests in by_node.values():
            for start in range(0, len(requests), BATCH_SIZE):
                self._spawn_store(requests[start : start + BATCH_SIZE])
        without_node = {number for number, reason in reasons.items() if reason is None}
        stuck = [submission for submission in ready if submission.number in without_node][:20]
        if stuck:
            offers = self._place_step.offers(self._context.fleet.nodes, self._queue.node_restrictions(), now)
        for submission in stuck:
            texts = [text for node, text in obstacles.items() if node in match(submission.spec.where)]
            reasons[submission.number] = texts[0] if texts else explain_wait(submission, offers, match, now)
        current = {submission.number: "" for submission in ready}
        current |= {number: reason or "no reachable node can run them alone" for number, reason in reasons.items()}
        self._queue.handovers.set_reasons(
            {number: text for number, text in current.items() if text != handed[number].unsent}
        )

    def _spawn_store(self, requests: Sequence[StartRequest]) -> None:
        task = self._context.spawn(self._store(requests))
        keys = tuple(request.key for request in requests)
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)
        self._context.await_at_stop(task)
        user = self._context.handed_over[keys[0].id.number].user
        for request in requests:
            self._context.inbox.reports.pop((request.key, request.node), None)  # of an attempt that was taken back
            attempt = self._tracker.add(request, user, loop_time(), time.time(), handed_over=True)
            attempt.send_task = task
            attempt.batch = keys

    async def _store(self, requests: Sequence[StartRequest]) -> None:
        """The requests belong to one submission and node."""
        number = requests[0].key.id.number
        node = requests[0].node
        unsent = [request.key for request in requests]
        try:
            async with self._locks[node]:
                if (number, node) in self._errors:
                    return
                spec = await self._sender.ensure_snapshot(number, requests[0].spec)
                requests = [replace(request, spec=spec) for request in requests]
                scripts = [await self._engine.prepare(request) for request in requests]
                await self._context.replicate()
                unsent = []  # without a reply, the node may have them
                replies = await asyncio.gather(
                    *(self._engine.store(request, *own) for request, own in zip(requests, scripts, strict=True))
                )
            self._context.inbox.add_reports(reports := [report for reply in replies for report in reply])
            error = next((report.why for report in reports if report.phase is Phase.UNKNOWN), "")
            if error:
                self._errors[number, node] = loop_time() + RETRY_DELAY, error
        except GridtuiError as failure:
            self._errors[number, node] = loop_time() + RETRY_DELAY, str(failure)
        finally:
            self._is_waiting = True  # until the next round has seen what came back
            with contextlib.suppress(StateError), self._queue.nonblocking():  # else the next poll does it
                self._queue.dispatch.take_back(unsent, time.time())
                for key in unsent:
                    self._tracker.remove(key)
