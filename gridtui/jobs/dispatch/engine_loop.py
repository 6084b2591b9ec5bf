"""Drive one engine: apply its reports, publish results, send requests and place jobs.

The steps share a `DispatchContext` and leave their results in its inbox. They never call this loop.
"""

from __future__ import annotations

import time
from collections import defaultdict
from collections.abc import Collection, Iterable, Mapping, Sequence
from itertools import islice

from ...model.engines import features_of
from ..engines.ssh import SshEngine
from ..files.logs import JobLogStore
from ..model import AttemptKey, AttemptReport, Cause, Closure, Needs, Phase, ReadyJobs
from . import salvage
from .backlog import BacklogStep
from .cluster.poll import ClusterPollStep
from .cluster.requests import ClusterRequestStep
from .cluster.start import ClusterStartStep
from .context import FINAL_PHASES, DispatchContext, TrackedAttempt, loop_time
from .fetch import FetchStep
from .handover import HandoverStep
from .place import PlaceStep
from .poll import PollStep
from .power import PowerStep
from .ranks import RankStep
from .start import RequestStep, StartStep

BATCH_SIZE = 128
"""Reports, results or starts per step. About 30 ms, so that a dashboard on the same event loop stays responsive."""
_DEMAND_INTERVAL = 0.5
"""Seconds after which the same jobs may fit other nodes."""


class EngineLoop:
    """The part of a dispatcher that belongs to one engine. A method that raises StateError can be repeated."""

    def __init__(self, context: DispatchContext, logs: JobLogStore) -> None:
        """Take over the engine's stored attempts, and start watching it."""
        self._context = context
        self.engine = context.engine
        self._queue = context.queue
        self._tracker = context.tracker
        self._inbox = context.inbox
        self._fleet = context.fleet
        self.place_step = PlaceStep(self.engine, context.fleet, self._tracker, context.settings.licences)
        self._poll_step: PollStep | ClusterPollStep
        self.start_step: StartStep | ClusterStartStep
        if not self.engine.self_placing:
            self._poll_step = PollStep(context)
            self.start_step = StartStep(context, self.place_step, self._poll_step.up)
            self._fetch_step = FetchStep(context, logs)
            self._requests = RequestStep(context)
        else:
            self._poll_step = ClusterPollStep(context)
            self.start_step = ClusterStartStep(context, self.place_step, self._poll_step)
            self._fetch_step = FetchStep(context, logs, self._poll_step.refresh)
            self._requests = ClusterRequestStep(context, self._poll_step)
        self._rank_step, self.power_step = RankStep(context, logs), PowerStep(context, self.place_step)
        self._backlog_step: BacklogStep | None = None
        self._handover_step: HandoverStep | None = None
        ssh = self.engine.unguarded
        if isinstance(ssh, SshEngine) and isinstance(self.start_step, StartStep):
            self._backlog_step = BacklogStep(context, ssh)
            self._handover_step = HandoverStep(context, ssh, self.place_step, self.power_step, self.start_step.sender)
            self.start_step.start_stored = self._backlog_step.start
            context.handed_over = self._queue.handovers.read()
        self._handed_ready: set[int] = set()
        self._lots: Sequence[ReadyJobs] = ()
        self.is_paused = False
        """Fill the backlogs, but start no job and wake no node."""
        self._demands: set[tuple[str, Needs]] = set()
        """The selections and needs of the waiting jobs."""
        self._demands_expire = 0.0
        self.requests_pending = True
        """The queue may have new cancel, hold or release requests."""
        self.finishing = context.finishing
        self._named_orphans: set[tuple[str, int]] = set()
        self._asked: Collection[str] = ()
        self.adopt(())
        context.spawn(self._watch_engine())
        context.spawn(self._poll_step.watch())
        if features_of(self.engine.name).uses_runner:
            context.spawn(self.power_step.run())

    def adopt(self, keys: Iterable[AttemptKey]) -> None:
        """Take those of these attempts that were stored without an engine, and track all attempts of this engine."""
        self._queue.engines.adopt(keys, self.engine.name, self.engine.self_placing)
        own = [placed for placed in self._queue.placed() if placed.attempt.engine == self.engine.name]
        self._tracker.restore(self._queue, own, loop_time())

    @property
    def is_current(self) -> bool:
        """Whether the queue reflects what happened in a scheduler while no dispatcher was running."""
        if isinstance(self._poll_step, PollStep) or not self._poll_step.has_attempts:
            return True
        return self._poll_step.checked and not self._inbox.reports

    @property
    def is_filling(self) -> bool:
        return self._handover_step is not None and self._handover_step.is_busy

    @property
    def is_sending(self) -> bool:
        return self.is_filling or bool(self._inbox.reports) or any(attempt.in_flight for attempt in self._tracker)

    @property
    def has_placed_all(self) -> bool:
        """Whether the jobs that can start now have been sent, and the handed-over rest is in backlogs."""
        if not isinstance(self.start_step, StartStep) or not isinstance(self._poll_step, PollStep):
            return not self._lots or bool(self.engine.last_error(""))
        if self.is_filling:
            return False
        offers = self.place_step.offers(self._poll_step.needed if self._lots else (), {}, time.time())
        return (
            self.start_step.has_considered_all
            and not self.start_step.has_plan
            and all(offer.closure is not Closure.NOT_CONTACTED for offer in offers)
        )

    def is_fetching(self, numbers: Collection[int]) -> bool:
        """Whether results of these submissions are arriving, or a node is being asked for them."""
        attempts = (attempt for attempt in self._tracker if attempt.key.id.number in numbers)
        return any(
            (attempt.ended or self._tracker.node(attempt.node).polling) and self.engine.capabilities(attempt.node)
            for attempt in attempts
        )

    def ask(self, nodes: Collection[str]) -> None:
        """Poll these nodes for lost attempts. The loop is not settled until they have answered."""
        if isinstance(self._poll_step, PollStep):
            self._asked = nodes
            self._poll_step.ask(nodes)

    def list_stored(self) -> list[ReadyJobs]:
        """Return the submissions of the last plan that have jobs in backlogs."""
        return [submission for submission in self._lots if submission.number in self._tracker.backlogs]

    def list_silent_nodes(self) -> set[str]:
        """Return the nodes that have not reported their attempts to this dispatcher."""
        attempts = () if self.engine.self_placing else self._tracker
        return {attempt.node for attempt in attempts if not (attempt.is_reported or attempt.send_task)}

    @property
    def is_settled(self) -> bool:
        """Whether the nodes that can answer have done so, their results are here, and they have obeyed all requests."""
        if self.is_sending or not self.is_current or (self._backlog_step and self._backlog_step.is_recalling):
            return False
        if self._context.handed_over and self._queue.handovers.has_delayed(time.time(), 3.0):
            return False
        if any(self._tracker.node(name).polling for name in self._asked):
            return False
        for name in self.list_silent_nodes() & self._fleet.nodes.keys():
            if self._fleet.status(name).reach.failed is None and not self.engine.last_error(name):
                return False
        return not any(attempt.is_reported and (attempt.ended or attempt.cancel_sent_at) for attempt in self._tracker)

    async def _watch_engine(self) -> None:
        async for report in self.engine.changes():
            attempt = self._tracker.get(report.key)
            if attempt:
                attempt.changed_at = loop_time()
            self._inbox.add_reports((report,))

    def tick(self, elapsed: float, stalled: float) -> None:
        """Poll quiet nodes, and requeue lost attempts. This process did not run for `stalled` further seconds."""
        self._tracker.discount_stall(stalled, loop_time())
        self.requests_pending = True
        for node, keys in self._poll_step.check(elapsed).items():
            if not self.engine.self_placing:
                attempts = list(filter(None, map(self._tracker.get, keys)))
                for attempt in attempts:
                    if attempt.group:
                        self._rank_step.lose(attempt.group, attempt, "no contact for too long")
                single = [attempt.key for attempt in attempts if not attempt.group]
                self._mark_lost(single, f"no contact with {node} for too long", may_still_run=True)
                self._context.on_warning(
                    node, "no contact for too long; its jobs count as lost, but may still run there"
                )
            else:
                reason = f"cancelled, but may still run: {self.engine.name} was unavailable"
                self._queue.dispatch.abandon(keys, reason, time.time())
                self._remove_from_nodes(keys)
        self._rank_step.tick()
        self._queue.dispatch.set_start_progress(self.engine.progress)

    # ---- steps of a round, each limited in size ----

    def receive(self) -> None:
        reports = dict(islice(self._inbox.reports.items(), BATCH_SIZE))
        self._handle_reports(list(reports.values()), time.time())
        for source in reports:
            del self._inbox.reports[source]
        while concluded := self._rank_step.concluded:
            attempt = self._tracker.get(key := concluded[0].key)
            if attempt:
                self._apply_reports({key: concluded[0]}, {key: attempt.node}, time.time())
            del concluded[0]
        if self._inbox.reports:
            self._inbox.has_work.set()

    def publish(self) -> None:
        batch = self._inbox.outputs[:BATCH_SIZE]
        remaining = {result.key: result.remaining for result in batch if result.remaining and result.remaining.files}
        done = [(result.key, result.directory, result.ok, result.note) for result in batch]
        verifications = {result.key: result.verification for result in batch if result.verification}
        states = self._queue.dispatch.publish(
            done, time.time(), remaining, {result.key for result in batch if result.final}, verifications
        )
        self._follow(result.key for result in batch)
        del self._inbox.outputs[:BATCH_SIZE]
        for key in verifications.keys() & states.keys():
            self._fetch_step.verify_step.conclude(key, verifications[key])
        self._remove_from_nodes(result.key for result in batch if result.key not in remaining)
        self._remove_from_nodes(remaining, keep_files=True)
        if batch:  # more may be left, or the dispatcher's caller may be done
            self._inbox.has_work.set()

    def _follow(self, keys: Iterable[AttemptKey]) -> None:
        if self._backlog_step:
            self._backlog_step.follow(
                attempt for key in keys if (attempt := self._tracker.get(key)) and attempt.is_continued
            )

    def send_requests(self) -> None:
        if self.requests_pending:
            self._requests.send(loop_time())
            if self._backlog_step:
                self._backlog_step.recall_stopped()
            self.requests_pending = False

    def plan(self, ready: Sequence[ReadyJobs]) -> None:
        if self._backlog_step:
            self._context.handed_over = handed = self._queue.handovers.read()
            self._handed_ready = handed.keys() & (submission.number for submission in ready) if handed else set()
        if self.is_paused:
            ready = [submission for submission in ready if submission.number in self._handed_ready]
        elif self._backlog_step:
            ready = self._lots if self.start_step.has_plan else self._backlog_step.add_stored(ready)
        self._lots, self.power_step.is_paused = ready, self.is_paused
        self._fleet.sample_for(submission.spec.where for submission in ready)
        has_abandoned = isinstance(self._poll_step, PollStep) and self._poll_step.abandoned
        self._fleet.sample_for([""] if self._tracker or has_abandoned else [])
        if isinstance(self._poll_step, PollStep):
            demands = {(submission.spec.where, submission.spec.needs) for submission in ready}
            if demands != self._demands or loop_time() >= self._demands_expire:
                nodes = self.place_step.find_candidates(demands, self._queue.node_restrictions())
                self._demands, self._demands_expire = demands, loop_time() + _DEMAND_INTERVAL
                self._poll_step.want(nodes)
        self.power_step.ready = ready = () if self.is_paused else ready
        self.start_step.plan(ready)

    def place(self) -> None:
        self.start_step.place(BATCH_SIZE)
        if self._handover_step and isinstance(self._poll_step, PollStep) and not self.start_step.has_plan:
            ready = self._queue.dispatch.ready_jobs(time.time()) if self._handed_ready else ()
            ready = [submission for submission in ready if submission.number in self._handed_ready]
            self._handover_step.fill(ready, self._poll_step.wanted)
            self._handover_step.report_problems()

    # ---- reports ----

    def _handle_reports(self, reports: Sequence[AttemptReport], now: float) -> None:
        """Apply reports of current attempts, and remove stale attempts from their nodes."""
        accepted: dict[AttemptKey, AttemptReport] = {}
        resend: dict[str, list[TrackedAttempt]] = defaultdict(list)
        lost = list[AttemptKey]()
        recalled = list[AttemptKey]()
        strays = list[AttemptReport]()
        reported_by: dict[AttemptKey, str] = {}
        for report in reports:
            if report.key.queue != self._queue.id:
                continue  # belongs to another controller
            attempt = self._tracker.get(report.key)
            if report.node or self.engine.self_placing:
                self._tracker.record_contact(report.node, loop_time())
                reported_by[report.key] = report.node
            elif attempt:
                self._tracker.record_contact(attempt.node, loop_time())
            if attempt and not self.engine.self_placing and report.node not in ("", attempt.node):
                continue  # wrong node: homes may be shared, and nodes are untrusted
            if attempt:
                attempt.is_reported = True
            if self._backlog_step and report.phase is Phase.WAITING and report.elapsed is None:  # in a backlog
                if not attempt:
                    strays.append(report)
                elif attempt.handed_over and not attempt.started:
                    accepted[report.key] = report
                continue
            if not attempt and report.phase is not Phase.UNKNOWN and self._queue.controllers.is_orphan(report.key):
                self._name_orphan(report)
                continue
            if attempt and attempt.group:
                combined = self._rank_step.combine(attempt.group, attempt, report)
                if combined:
                    accepted[combined.key] = combined
                    if attempt.request.spec.checkpoints and not (attempt.ended or report.key.rank):
                        self._fetch_step.save_checkpoint(attempt)
            elif attempt and report.phase is Phase.UNKNOWN and self._may_take_back(attempt):
                recalled += [report.key] * (not attempt.in_flight)
            elif attempt and self._fetch_step.postpone_loss(attempt, report):
                continue
            elif report.phase is not Phase.UNKNOWN:
                accepted[report.key] = report
                if attempt:
                    if attempt.handed_over:
                        self._tracker.confirm_handover(attempt, report.elapsed or 0.0)
                    attempt.is_continued |= report.is_continued
                    self._tracker.move(attempt, report.node, loop_time())
                    attempt.report = report
                    if attempt.request.spec.checkpoints and not attempt.ended and report.phase not in FINAL_PHASES:
                        self._fetch_step.save_checkpoint(attempt)
                    if report.cause is Cause.REFUSED and isinstance(self.start_step, ClusterStartStep):
                        self.start_step.slow_down(attempt, report.why)
            elif attempt and not attempt.in_flight:
                if attempt.started or attempt.cancel_sent_at is not None:
                    lost.append(report.key)
                elif attempt.start_error and not self.engine.self_placing:  # `start` failed without effect
                    accepted[report.key] = AttemptReport(
                        report.key, Phase.ENDED, attempt.node, cause=Cause.REFUSED, why=attempt.start_error
                    )
                else:
                    resend[attempt.node].append(attempt)
        has_moved = self._queue.dispatch.take_back(recalled, now)
        for key in recalled:
            self._untrack(key)
        if has_moved:
            self.adopt(())
        if lost:
            self._mark_lost(
                lost, f"{self.engine.name if self.engine.self_placing else 'the node'} has no record of the attempt"
            )
        for attempts in resend.values():
            self.start_step.send(attempts)
        if accepted:
            self._apply_reports(accepted, reported_by, now)
        if self._backlog_step:
            self._backlog_step.drop(strays)

    def _may_take_back(self, attempt: TrackedAttempt) -> bool:
        """A start that an earlier dispatcher did not send is planned again: the job may have been held since, or the node drained."""
        is_unsent = self._backlog_step is not None and not attempt.started and attempt.send_task is None
        return attempt.handed_over or (
            is_unsent and (self.is_paused or attempt.key.id.number in self._context.handed_over)
        )

    def _name_orphan(self, report: AttemptReport) -> None:
        if (report.node, number := report.key.id.number) not in self._named_orphans:
            self._named_orphans.add((report.node, number))
            text = f"the adopted queue lacks an attempt of job {number}, which is neither stopped nor fetched"
            if features_of(self.engine.name).uses_runner:
                text += f"; its files stay in ~/.local/state/gridtui/jobs/spool/{report.key}"
            self._context.on_warning(report.node or None, text)

    def _apply_reports(
        self, reports: Mapping[AttemptKey, AttemptReport], reported_by: Mapping[AttemptKey, str], now: float
    ) -> None:
        actions = self._queue.dispatch.apply_reports(list(reports.values()), now, self.engine.name)
        new = [key for key in reports.keys() - {*actions.remove, *actions.keep} if key not in self._tracker]
        if new:
            self.adopt(new)
        for key in actions.fetch:
            attempt = self._tracker.get(key)
            if attempt:
                self._tracker.mark_ended(attempt)
                self._fetch_step.start(attempt, reports[key])
        fetched = set(actions.fetch)
        unwanted = set(actions.remove)
        self._follow(key for key, report in reports.items() if report.is_continued and key not in fetched)
        if self._backlog_step:
            self._backlog_step.drop(report for report in reports.values() if report.is_continued)
        for key, report in reports.items():
            if report.phase in FINAL_PHASES and key not in fetched:
                self._untrack(key)
            elif (attempt := self._tracker.get(key)) and attempt.handed_over:
                attempt.report = report
                self.requests_pending = True
                self._tracker.node(attempt.node).version += 1
            node = reported_by.get(key, "")
            if (key in unwanted or report.phase is Phase.LOST) and salvage.is_worth_keeping(
                self._context, node, report
            ):
                unwanted.discard(key)
                self._context.await_at_stop(self._context.spawn(salvage.keep_files(self._context, node, report)))
        self._remove_from_nodes(unwanted, reported_by)
        self._remove_from_nodes(actions.keep, reported_by, keep_files=True)

    def _mark_lost(self, keys: Sequence[AttemptKey], reason: str, *, may_still_run: bool = False) -> None:
        self._queue.dispatch.mark_lost(keys, reason, time.time(), may_still_run=may_still_run)
        for key in keys:
            self._untrack(key)

    def _untrack(self, key: AttemptKey) -> None:
        attempt = self._tracker.remove(key)
        self._fetch_step.abandon(key)
        if attempt is None:
            return
        for rank in attempt.ranks[1:]:
            self._remove(rank.node, [rank.key], rank.keeps_files)
        if attempt.fetch_task:
            attempt.fetch_task.cancel()  # its outputs must not replace those of the current attempt
        if attempt.send_task and attempt.in_flight and not any(other in self._tracker for other in attempt.batch):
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
            self._remove(node, old, keep_files)

    def _remove(self, node: str, keys: Sequence[AttemptKey], keep_files: bool) -> None:
        async def remove() -> None:
            await self._context.replicate()
            await (self.engine.keep if keep_files else self.engine.remove)(node, keys)

        task = self._context.spawn(remove())
        if self.engine.self_placing or self._context.copy_queue or keys[0].rank:
            self._context.await_at_stop(task)
