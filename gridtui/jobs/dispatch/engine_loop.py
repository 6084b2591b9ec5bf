"""Drive one engine: apply its reports, publish results, send requests and place jobs.

The launcher, poller and publisher share a `DispatchContext` and leave their results in its inbox. They never call the driver.
"""

from __future__ import annotations

import asyncio
import time
from collections import defaultdict
from collections.abc import Iterable, Mapping, Sequence
from itertools import islice

from ..files.logs import JobLogStore
from ..model import AttemptKey, AttemptReport, Cause, Needs, Phase, ReadyJobs
from .cluster.poll import ClusterPoller
from .cluster.requests import ClusterRequestSender
from .cluster.start import ClusterLauncher
from .context import FINAL_PHASES, DispatchContext, TrackedAttempt, loop_time
from .fetch import OutputPublisher
from .place import Scheduler
from .poll import NodePoller
from .start import AttemptLauncher, RequestSender

BATCH_SIZE = 128
"""Reports, results or orders per step. About 30 ms, so that a dashboard on the same event loop stays responsive."""
_DEMAND_INTERVAL = 0.5
"""Seconds after which the same jobs may fit other nodes."""


class EngineDriver:
    """The part of a dispatcher that belongs to one engine. A method that raises StateError can be repeated."""

    def __init__(self, context: DispatchContext, logs: JobLogStore) -> None:
        """Take over the engine's stored attempts, and start watching it."""
        self._context, self.engine = context, context.engine
        self._queue, self._tracker, self._inbox = context.queue, context.tracker, context.inbox
        self.scheduler = Scheduler(self.engine, context.fleet, self._tracker, context.settings.licences)
        self._poller: NodePoller | ClusterPoller
        self.launcher: AttemptLauncher | ClusterLauncher
        if self.engine.places:
            self._poller = NodePoller(context)
            self.launcher = AttemptLauncher(context, self.scheduler, self._poller.up)
            self._publisher = OutputPublisher(context, logs)
            self._requests = RequestSender(context)
        else:
            self._poller = ClusterPoller(context)
            self.launcher = ClusterLauncher(context, self.scheduler, self._poller)
            self._publisher = OutputPublisher(context, logs, self._poller.refresh)
            self._requests = ClusterRequestSender(context, self._poller)
        self._demands: set[tuple[str, Needs]] = set()
        """The selections and needs of the waiting jobs."""
        self._demands_expire = 0.0
        self.requests_pending = True
        """The queue may have new cancel, hold or release requests."""
        self.removals: set[asyncio.Task[None]] = set()
        """Calls that remove attempts from a scheduler."""
        self.adopt(())
        context.spawn(self._watch_engine())
        context.spawn(self._poller.watch())

    def adopt(self, keys: Iterable[AttemptKey]) -> None:
        """Take those of these attempts that were stored without an engine, and track all attempts of this engine."""
        self._queue.engines.adopt(keys, self.engine.name, not self.engine.places)
        own = [one for one in self._queue.placed() if one.attempt.engine == self.engine.name]
        self._tracker.restore(self._queue, own, loop_time())

    @property
    def is_current(self) -> bool:
        """Whether the queue reflects what happened in a scheduler while no dispatcher was running."""
        if isinstance(self._poller, NodePoller) or not self._poller.has_attempts:
            return True
        return self._poller.checked and not self._inbox.reports

    async def _watch_engine(self) -> None:
        async for report in self.engine.changes():
            if attempt := self._tracker.get(report.key):
                attempt.changed_at = loop_time()
            self._inbox.add_reports((report,))

    def tick(self, elapsed: float, stalled: float) -> None:
        """Poll quiet nodes, and requeue lost attempts. This process did not run for `stalled` further seconds."""
        self._tracker.discount_stall(stalled, loop_time())
        self.requests_pending = True
        for node, keys in self._poller.check(elapsed).items():
            if self.engine.places:
                self._mark_lost(keys, f"no contact with {node} for too long")
            else:
                reason = f"cancelled, but may still run: {self.engine.name} was unavailable"
                self._queue.abandon(keys, reason, time.time())
                self._remove_from_nodes(keys)
        self._queue.set_start_progress(self.engine.progress)

    # ---- steps of a round, each limited in size ----

    def receive(self) -> None:
        reports = dict(islice(self._inbox.reports.items(), BATCH_SIZE))
        self._handle_reports(list(reports.values()), time.time())
        for source in reports:
            del self._inbox.reports[source]
        if self._inbox.reports:
            self._inbox.has_work.set()

    def publish(self) -> None:
        batch = self._inbox.outputs[:BATCH_SIZE]
        remaining = {one.key: one.remaining for one in batch if one.remaining and one.remaining.files}
        done = [(one.key, one.directory, one.ok, one.note) for one in batch]
        ballots = {one.key: one.ballot for one in batch if one.ballot}
        states = self._queue.publish(done, time.time(), remaining, {one.key for one in batch if one.final}, ballots)
        del self._inbox.outputs[:BATCH_SIZE]
        for key in ballots.keys() & states.keys():
            self._publisher.verifier.conclude(key, ballots[key])
        self._remove_from_nodes(one.key for one in batch if one.key not in remaining)
        self._remove_from_nodes(remaining, keep_files=True)
        if self._inbox.outputs:
            self._inbox.has_work.set()

    def send_requests(self) -> None:
        if self.requests_pending:
            self._requests.send(loop_time())
            self.requests_pending = False

    def plan(self, lots: Sequence[ReadyJobs]) -> None:
        if isinstance(self._poller, NodePoller):
            demands = {(lot.spec.where, lot.spec.needs) for lot in lots}
            if demands != self._demands or loop_time() >= self._demands_expire:
                nodes = self.scheduler.find_candidates(demands, self._queue.node_restrictions())
                self._demands, self._demands_expire = demands, loop_time() + _DEMAND_INTERVAL
                self._poller.want(nodes)
        self.launcher.plan(lots)

    def place(self) -> None:
        self.launcher.place(BATCH_SIZE)

    # ---- reports ----

    def _handle_reports(self, reports: Sequence[AttemptReport], now: float) -> None:
        """Apply reports of current attempts, and remove stale attempts from their nodes."""
        accepted: dict[AttemptKey, AttemptReport] = {}
        resend: dict[str, list[TrackedAttempt]] = defaultdict(list)
        lost: list[AttemptKey] = []
        reported_by: dict[AttemptKey, str] = {}
        for report in reports:
            if report.key.queue != self._queue.id:
                continue  # belongs to another controller
            attempt = self._tracker.get(report.key)
            if report.node or not self.engine.places:
                self._tracker.record_contact(report.node, loop_time())
                reported_by[report.key] = report.node
            elif attempt:
                self._tracker.record_contact(attempt.node, loop_time())
            if attempt and self.engine.places and report.node not in ("", attempt.node):
                continue  # wrong node: homes may be shared, and nodes are untrusted
            if report.phase is not Phase.UNKNOWN:
                accepted[report.key] = report
                if attempt:
                    self._tracker.move(attempt, report.node, loop_time())
                    attempt.started, attempt.engine_queued = True, report.phase in (Phase.WAITING, Phase.HELD)
                    attempt.frozen = report.phase in (Phase.FROZEN, Phase.HELD)
                    if attempt.order.spec.checkpoints and not attempt.ended and report.phase not in FINAL_PHASES:
                        self._publisher.save_checkpoint(attempt)
                    if report.cause is Cause.REFUSED and isinstance(self.launcher, ClusterLauncher):
                        self.launcher.slow_down(attempt, report.why)
            elif attempt and not attempt.in_flight:
                if attempt.started or attempt.cancel_sent_at is not None:
                    lost.append(report.key)
                elif attempt.start_error and self.engine.places:  # `start` failed without effect
                    accepted[report.key] = AttemptReport(
                        report.key, Phase.ENDED, attempt.node, cause=Cause.REFUSED, why=attempt.start_error
                    )
                else:
                    resend[attempt.node].append(attempt)
        if lost:
            self._mark_lost(
                lost, f"{'the node' if self.engine.places else self.engine.name} has no record of the attempt"
            )
        for attempts in resend.values():
            self.launcher.send(attempts)
        if accepted:
            self._apply_reports(accepted, reported_by, now)

    def _apply_reports(
        self, reports: Mapping[AttemptKey, AttemptReport], reported_by: Mapping[AttemptKey, str], now: float
    ) -> None:
        actions = self._queue.apply_reports(list(reports.values()), now, self.engine.name)
        if new := [key for key in reports.keys() - {*actions.forget, *actions.keep} if key not in self._tracker]:
            self.adopt(new)
        for key in actions.fetch:
            if attempt := self._tracker.get(key):
                self._tracker.mark_ended(attempt)
                self._publisher.start(attempt, reports[key])
        fetched = set(actions.fetch)
        for key, report in reports.items():
            if report.phase in FINAL_PHASES and key not in fetched:
                self._untrack(key)
        self._remove_from_nodes(actions.forget, reported_by)
        self._remove_from_nodes(actions.keep, reported_by, keep_files=True)

    def _mark_lost(self, keys: Sequence[AttemptKey], reason: str) -> None:
        self._queue.mark_lost(keys, reason, time.time())
        for key in keys:
            self._untrack(key)

    def _untrack(self, key: AttemptKey) -> None:
        attempt = self._tracker.remove(key)
        self._publisher.abandon(key)
        if attempt and attempt.fetch_task:
            attempt.fetch_task.cancel()  # its outputs must not replace those of the current attempt
        if (
            attempt
            and attempt.send_task
            and attempt.in_flight
            and not any(other in self._tracker for other in attempt.batch)
        ):
            attempt.send_task.cancel()

    def _remove_from_nodes(
        self,
        keys: Iterable[AttemptKey],
        reported_by: Mapping[AttemptKey, str] | None = None,
        *,
        keep_files: bool = False,
    ) -> None:
        """Remove attempts from their nodes. If that fails, the next poll reports them again."""
        by_node: dict[str, list[AttemptKey]] = defaultdict(list)
        for key in keys:
            attempt = self._tracker.get(key)
            node = attempt.node if attempt else (reported_by or {}).get(key)
            if node is not None:  # otherwise already removed
                by_node[self.engine.address(node)].append(key)
            self._untrack(key)
        for node, old in by_node.items():
            task = self._context.spawn((self.engine.keep if keep_files else self.engine.forget)(node, old))
            if not self.engine.places:
                self.removals.add(task)
                task.add_done_callback(self.removals.discard)
