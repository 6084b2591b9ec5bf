"""Drive one engine: apply its reports, publish results, send requests and place jobs.

An *attempt* is one run of a job, and a *report* is what the engine says about one. The *tracker* has the attempts that
count. An attempt on several nodes has a *group* of *ranks*, one on each node. A *self-placing* engine is a scheduler,
such as Slurm, that chooses the nodes itself. With the engine `ssh`, jobs can be *handed over* to a node's *backlog*,
from which the node can start them without a dispatcher.

The steps share a `DispatchContext` and leave their results in its inbox. They never call this loop.

The dispatcher works in *rounds*. In each, it calls `receive`, `publish`, `send_requests`, `plan` and `place`. A report
has the phase UNKNOWN if the node does not have the attempt. A tracked attempt is `in_flight` while a request for it is
being sent, and `started` once its node has confirmed it. A node that retries a job by itself marks the ended attempt as
`is_continued`. The poll step is a `PollStep`, and the start step a `StartStep`, unless the engine is self-placing.
"""

from __future__ import annotations

import time
from collections import defaultdict
from collections.abc import Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from itertools import islice

from ...model.engines import features_of
from ..engines.ssh import SshEngine
from ..files.logs import JobLogStore
from ..model import AttemptKey, AttemptReport, Cause, Closure, Needs, Phase, ReadyJobs
from ..shells import remove_ended_records
from . import salvage
from .backlog import BacklogStep
from .cluster.poll import ClusterPollStep
from .cluster.requests import ClusterRequestStep
from .cluster.start import ClusterStartStep
from .context import FINAL_PHASES, DispatchContext, RankGroup, TrackedAttempt, loop_time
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
_SHORT_DELAY = 3.0
"""A loop is not settled while a handed-over job will become ready within this many seconds."""


@dataclass(slots=True)
class _SortedReports:
    """What has to be done about one batch of reports."""

    accepted: dict[AttemptKey, AttemptReport] = field(default_factory=dict)
    """Reports to store in the queue."""
    reported_by: dict[AttemptKey, str] = field(default_factory=dict)
    """The node that each report names."""
    to_take_back: list[AttemptKey] = field(default_factory=list)
    """Attempts that have never started, and whose jobs are to be planned again."""
    lost: list[AttemptKey] = field(default_factory=list)
    to_resend: dict[str, list[TrackedAttempt]] = field(default_factory=lambda: defaultdict(list))
    """Attempts whose start request has not arrived, by node."""
    strays: list[AttemptReport] = field(default_factory=list)
    """Reports of attempts that wait in a backlog, but are not tracked."""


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
        self.finishing = context.finishing
        self._create_steps(context, logs)

        self.is_paused = False
        """Fill the backlogs, but start no job and wake no node."""
        self.requests_pending = True
        """The queue may have new cancel, hold or release requests."""
        self._ready: Sequence[ReadyJobs] = ()
        """The waiting jobs, as of the last plan."""
        self._handed_ready: set[int] = set()
        """The numbers of the handed-over submissions that have ready jobs in no backlog."""
        self._demands: set[tuple[str, Needs]] = set()
        """The selections and needs of the waiting jobs."""
        self._demands_expire = 0.0
        self._named_orphans: set[tuple[str, int]] = set()
        """The pairs of node and submission number that `_name_orphan` has warned of."""
        self._asked: Collection[str] = ()
        """The nodes that were passed to `ask`."""

        self.adopt(keys=())
        context.spawn(self._watch_engine())
        context.spawn(self._poll_step.watch())
        # Waking nodes and putting them to sleep only makes sense if gridtui itself starts the jobs on them.
        if features_of(self.engine.name).uses_runner:
            context.spawn(self.power_step.run())

    def _create_steps(self, context: DispatchContext, logs: JobLogStore) -> None:
        """Create the steps that suit this kind of engine."""
        self.place_step = PlaceStep(self.engine, context.fleet, self._tracker, context.settings.licences)
        self._poll_step: PollStep | ClusterPollStep
        self.start_step: StartStep | ClusterStartStep
        if not self.engine.self_placing:
            self._poll_step = PollStep(context)
            self.start_step = StartStep(context, self.place_step, reachable=self._poll_step.up)
            self._fetch_step = FetchStep(context, logs)
            self._requests = RequestStep(context)
        else:
            self._poll_step = ClusterPollStep(context)
            self.start_step = ClusterStartStep(context, self.place_step, self._poll_step)
            self._fetch_step = FetchStep(context, logs, is_available=self._poll_step.refresh)
            self._requests = ClusterRequestStep(context, self._poll_step)
        self._rank_step = RankStep(context, logs)
        self.power_step = PowerStep(context, self.place_step)

        # Only the engine `ssh` has backlogs.
        self._backlog_step: BacklogStep | None = None
        self._handover_step: HandoverStep | None = None
        ssh = self.engine.unguarded  # the engine without the wrapper that translates its errors
        if isinstance(ssh, SshEngine) and isinstance(self.start_step, StartStep):
            self._backlog_step = BacklogStep(context, ssh)
            self._handover_step = HandoverStep(context, ssh, self.place_step, self.power_step, self.start_step.sender)
            # If the plan picks a job that already waits in a backlog, the backlog step takes care of its start.
            self.start_step.start_stored = self._backlog_step.start
            context.handed_over = self._queue.handovers.read()  # the handed-over submissions, by number

    def adopt(self, keys: Iterable[AttemptKey]) -> None:
        """Assign the attempts in `keys` to this engine, and then track all attempts that the queue has for it.

        The assignment only affects attempts that an old release has stored without an engine. `keys` may be empty.
        """
        self._queue.engines.adopt(keys, self.engine.name, self.engine.self_placing)
        own = [placed for placed in self._queue.placed() if placed.attempt.engine == self.engine.name]
        self._tracker.restore(self._queue, own, loop_time())

    @property
    def is_current(self) -> bool:
        """Whether the queue reflects what happened in a scheduler while no dispatcher was running."""
        if isinstance(self._poll_step, PollStep) or not self._poll_step.has_attempts:
            return True
        return self._poll_step.checked and not self._inbox.reports  # the first poll has ended, and is applied

    @property
    def is_filling(self) -> bool:
        """Whether jobs are being sent to the backlogs of nodes, or are about to be."""
        return self._handover_step is not None and self._handover_step.is_busy

    @property
    def is_sending(self) -> bool:
        """Whether jobs are on their way to nodes, or reports are waiting to be applied."""
        return self.is_filling or bool(self._inbox.reports) or any(attempt.in_flight for attempt in self._tracker)

    @property
    def has_placed_all(self) -> bool:
        """Whether the jobs that can start now have been sent, and the handed-over rest is in backlogs."""
        if not isinstance(self.start_step, StartStep) or not isinstance(self._poll_step, PollStep):
            # A scheduler: nothing is left to send, or it is unavailable. The node "" means the engine as a whole.
            return not self._ready or bool(self.engine.last_error(""))
        if self.is_filling:
            return False
        # A node that has not been contacted yet may still take some of the waiting jobs. A node is `needed` if it has
        # attempts or may get a job. Its offer says what it has free, or has a `closure`: why it takes no job.
        needed_nodes = self._poll_step.needed if self._ready else ()
        offers = self.place_step.offers(needed_nodes, restrictions={}, now=time.time())
        return (
            self.start_step.has_considered_all  # no submission was skipped for lack of information
            and not self.start_step.has_plan  # no planned start is left
            and all(offer.closure is not Closure.NOT_CONTACTED for offer in offers)
        )

    def is_fetching(self, numbers: Collection[int]) -> bool:
        """Whether results of these submissions are arriving, or a node is being asked for them."""
        for attempt in self._tracker:
            if attempt.key.id.number not in numbers or self._fetch_step.is_unwritable(attempt.key):
                continue
            may_have_result = attempt.ended or self._tracker.node(attempt.node).polling
            if may_have_result and self.engine.capabilities(attempt.node):  # only a connected node has capabilities
                return True
        return False

    def ask(self, nodes: Collection[str]) -> None:
        """Poll these nodes for lost attempts. The loop is not settled until they have answered."""
        if isinstance(self._poll_step, PollStep):
            self._asked = nodes
            self._poll_step.ask(nodes)

    def list_stored(self) -> list[ReadyJobs]:
        """Return the submissions of the last plan that have jobs in backlogs."""
        return [submission for submission in self._ready if submission.number in self._tracker.backlogs]

    def list_silent_nodes(self) -> set[str]:
        """Return the nodes that have not reported their attempts to this dispatcher.

        An attempt that this dispatcher has sent itself does not make its node silent.
        """
        if self.engine.self_placing:
            return set()
        return {attempt.node for attempt in self._tracker if not (attempt.is_reported or attempt.send_task)}

    @property
    def is_settled(self) -> bool:
        """Whether the nodes that can answer have done so, their results are here, and they have obeyed all requests."""
        if self.is_sending or not self.is_current:
            return False
        if self._backlog_step and self._backlog_step.is_recalling:
            return False
        if self._context.handed_over and self._queue.handovers.has_delayed(time.time(), _SHORT_DELAY):
            return False  # a job is about to end its retry delay, and then has to go to a backlog
        if any(self._tracker.node(name).polling for name in self._asked):
            return False
        for name in self.list_silent_nodes() & self._fleet.nodes.keys():
            may_still_answer = self._fleet.status(name).reach.failed is None and not self.engine.last_error(name)
            if may_still_answer:
                return False
        # An ended attempt stays tracked until its outputs are here, and a cancelled one until it has stopped.
        return not any(attempt.is_reported and (attempt.ended or attempt.cancel_sent_at) for attempt in self._tracker)

    async def _watch_engine(self) -> None:
        """Put the reports that the engine sends without being asked in the inbox."""
        async for report in self.engine.changes():
            attempt = self._tracker.get(report.key)
            if attempt:
                attempt.changed_at = loop_time()  # the reply to an earlier poll may now be outdated
            self._inbox.add_reports((report,))

    def tick(self, elapsed: float, stalled: float) -> None:
        """Poll quiet nodes, and requeue lost attempts.

        `elapsed` seconds have passed since the last tick, besides `stalled` seconds in which this process did not run.
        """
        self._tracker.discount_stall(stalled, loop_time())
        self.requests_pending = True  # another process may have stored a request meanwhile
        to_give_up = self._poll_step.check(elapsed)  # starts the polls that are due, and returns attempts by node
        for node, keys in to_give_up.items():
            if self.engine.self_placing:
                self._abandon_cancelled(keys)
            else:
                self._give_up_node(node, keys)
        self._rank_step.tick()
        self._queue.dispatch.set_start_progress(self.engine.progress)  # for example of input transfers

    def _abandon_cancelled(self, keys: Sequence[AttemptKey]) -> None:
        """End cancelled attempts whose scheduler has been unavailable for too long."""
        reason = f"cancelled, but may still run: {self.engine.name} was unavailable"
        self._queue.dispatch.abandon(keys, reason, time.time())
        self._remove_from_nodes(keys)

    def _give_up_node(self, node: str, keys: Sequence[AttemptKey]) -> None:
        """Count attempts as lost because their node has been silent for too long."""
        attempts = self._tracker.get_all(keys)
        for attempt in attempts:
            if attempt.group:
                self._rank_step.lose(attempt.group, attempt, "no contact for too long")
        without_ranks = [attempt.key for attempt in attempts if not attempt.group]
        self._mark_lost(without_ranks, f"no contact with {node} for too long", may_still_run=True)
        self._context.on_warning(node, "no contact for too long; its jobs count as lost, but may still run there")

    # ---- steps of a round, each limited in size ----

    def receive(self) -> None:
        """Apply one batch of reports from the inbox, and the results of jobs on several nodes.

        Each is deleted only after it has been applied, so nothing is lost if the queue raises StateError.
        """
        batch = dict(islice(self._inbox.reports.items(), BATCH_SIZE))
        self._handle_reports(list(batch.values()), time.time())
        for source in batch:
            del self._inbox.reports[source]

        concluded = self._rank_step.concluded
        while concluded:
            report = concluded[0]
            attempt = self._tracker.get(report.key)
            if attempt:
                self._apply_reports({report.key: report}, reported_by={report.key: attempt.node}, now=time.time())
            del concluded[0]

        if self._inbox.reports:
            self._inbox.has_work.set()

    def publish(self) -> None:
        """Store one batch of fetched results in the queue, and then remove these attempts from their nodes."""
        batch = self._inbox.outputs[:BATCH_SIZE]
        results = [(result.key, result.directory, result.ok, result.note) for result in batch]
        unfetched = {result.key: result.remaining for result in batch if result.remaining and result.remaining.files}
        final_failures = {result.key for result in batch if result.final}  # a retry would not help
        verifications = {result.key: result.verification for result in batch if result.verification}
        # The queue skips an attempt that is no longer its job's current one. `published` lacks such an attempt.
        published = self._queue.dispatch.publish(results, time.time(), unfetched, final_failures, verifications)
        self._track_retries(result.key for result in batch)
        del self._inbox.outputs[:BATCH_SIZE]

        # For jobs with `--verify`, delete duplicate outputs, and warn of the nodes whose results were wrong.
        for key in verifications.keys() & published.keys():
            self._fetch_step.verify_step.conclude(key, verifications[key])
        self._remove_from_nodes(result.key for result in batch if result.key not in unfetched)
        self._remove_from_nodes(unfetched, keep_files=True)
        if published:
            remove_ended_records(self._queue)
        if batch:  # more may be left, or the dispatcher's caller may be done
            self._inbox.has_work.set()

    def _track_retries(self, keys: Iterable[AttemptKey]) -> None:
        """Track the retries of these ended attempts, where a node has put one in its backlog by itself."""
        if self._backlog_step:
            attempts = self._tracker.get_all(keys)
            self._backlog_step.follow(attempt for attempt in attempts if attempt.is_continued)

    def send_requests(self) -> None:
        """Send the queue's cancel, hold and release requests, if there may be new ones."""
        if self.requests_pending:
            self._requests.send(loop_time())
            if self._backlog_step:
                self._backlog_step.recall_stopped()  # takes cancelled and held jobs out of the backlogs
            self.requests_pending = False

    def plan(self, ready: Sequence[ReadyJobs]) -> None:
        """Choose the jobs that start next, and prepare the nodes that the waiting jobs may need."""
        if self._backlog_step:
            self._read_handovers(ready)
        ready = self._collect_waiting(ready)
        self._ready = ready
        self.power_step.is_paused = self.is_paused

        # Keep the nodes monitored, so that the jobs' selections of nodes (`where`) can be evaluated.
        self._fleet.sample_for(submission.spec.where for submission in ready)
        # Do so too while attempts may be running. An abandoned attempt was given up because its node was silent.
        has_abandoned = isinstance(self._poll_step, PollStep) and self._poll_step.abandoned
        if self._tracker or has_abandoned:
            self._fleet.sample_for([""])  # the empty selection means all nodes
        if isinstance(self._poll_step, PollStep):
            self._connect_to_candidates(self._poll_step, ready)

        startable = () if self.is_paused else ready
        self.power_step.ready = startable
        self.start_step.plan(startable)

    def _read_handovers(self, ready: Sequence[ReadyJobs]) -> None:
        """Read from the queue which submissions are handed over, and note which of the `ready` ones are among them."""
        handed_over = self._queue.handovers.read()
        self._context.handed_over = handed_over
        self._handed_ready = set()
        if handed_over:
            self._handed_ready = {submission.number for submission in ready if submission.number in handed_over}

    def _collect_waiting(self, ready: Sequence[ReadyJobs]) -> Sequence[ReadyJobs]:
        """Return the jobs to plan for: the `ready` ones of the queue, and those that wait in the nodes' backlogs."""
        if self.is_paused:
            # A paused loop starts no job itself. It only plans for jobs that the user has handed over to the nodes,
            # so that `place` can put them into a backlog.
            return [submission for submission in ready if submission.number in self._handed_ready]
        if not self._backlog_step:
            return ready
        if self.start_step.has_plan:
            return self._ready  # the last plan is not used up yet, so its jobs must stay the same
        return self._backlog_step.add_stored(ready)

    def _connect_to_candidates(self, poll_step: PollStep, ready: Sequence[ReadyJobs]) -> None:
        """Tell the poll step on which nodes the waiting jobs may run, if that may have changed."""
        demands = {(submission.spec.where, submission.spec.needs) for submission in ready}
        if demands != self._demands or loop_time() >= self._demands_expire:
            nodes = self.place_step.find_candidates(demands, self._queue.node_restrictions())
            self._demands = demands
            self._demands_expire = loop_time() + _DEMAND_INTERVAL
            poll_step.want(nodes)
        if isinstance(self.start_step, StartStep):
            poll_step.greet_early(self.start_step.list_preferred_nodes(ready))

    def place(self) -> None:
        """Start one batch of the planned jobs. Once the plan is used up, send the handed-over rest to backlogs."""
        self.start_step.place(BATCH_SIZE)
        if self._handover_step and isinstance(self._poll_step, PollStep) and not self.start_step.has_plan:
            # Read the ready jobs again, because some of them have just been started.
            ready = self._queue.dispatch.ready_jobs(time.time()) if self._handed_ready else ()
            for_backlogs = [submission for submission in ready if submission.number in self._handed_ready]
            candidate_nodes = self._poll_step.wanted
            self._handover_step.fill(for_backlogs, candidate_nodes)
            self._handover_step.report_problems()

    # ---- reports ----

    def _handle_reports(self, reports: Sequence[AttemptReport], now: float) -> None:
        """Apply reports of current attempts, and remove stale attempts from their nodes."""
        batch = _SortedReports()
        for report in reports:
            if report.key.queue == self._queue.id:  # the others belong to another controller
                self._sort_report(report, batch)

        has_moved = self._queue.dispatch.take_back(batch.to_take_back, now)
        for key in batch.to_take_back:
            self._untrack(key)
        if has_moved:  # the queue has kept some of these attempts for another node, so track them again
            self.adopt(keys=())
        if batch.lost:
            reporter = self.engine.name if self.engine.self_placing else "the node"
            self._mark_lost(batch.lost, f"{reporter} has no record of the attempt")
        for attempts in batch.to_resend.values():
            self.start_step.send(attempts)
        if batch.accepted:
            self._apply_reports(batch.accepted, batch.reported_by, now)
        if self._backlog_step:
            self._backlog_step.drop(batch.strays)  # takes them out of the backlogs

    def _sort_report(self, report: AttemptReport, batch: _SortedReports) -> None:
        """Record the contact with the report's node, and note in `batch` what has to be done about the report."""
        attempt = self._tracker.get(report.key)
        # A report may name no node. For a scheduler, the node "" stands for the scheduler itself.
        if report.node or self.engine.self_placing:
            self._tracker.record_contact(report.node, loop_time())
            batch.reported_by[report.key] = report.node
        elif attempt:
            self._tracker.record_contact(attempt.node, loop_time())

        if attempt is None:
            self._sort_untracked_report(report, batch)
            return
        is_from_wrong_node = not self.engine.self_placing and report.node not in ("", attempt.node)
        if is_from_wrong_node:  # that node may see the attempt's files in a shared home directory, or may be lying
            return
        attempt.is_reported = True
        self._sort_tracked_report(attempt, report, batch)

    def _sort_tracked_report(self, attempt: TrackedAttempt, report: AttemptReport, batch: _SortedReports) -> None:
        """Handle the report of an attempt that this loop tracks.

        The phase UNKNOWN is ignored while the attempt is `in_flight`, because the request may not have arrived yet.
        """
        if self._is_in_backlog(report):
            if attempt.handed_over and not attempt.started:  # only the first confirmation is news
                batch.accepted[report.key] = report
        elif attempt.group:
            self._sort_rank_report(attempt.group, attempt, report, batch)
        elif report.phase is Phase.UNKNOWN and self._may_take_back(attempt):
            if not attempt.in_flight:
                batch.to_take_back.append(report.key)
        elif self._fetch_step.postpone_loss(attempt, report):
            pass  # a crashed job's last checkpoint is fetched first, and then the report returns to the inbox
        elif report.phase is not Phase.UNKNOWN:
            batch.accepted[report.key] = report
            self._update_attempt(attempt, report)
        elif not attempt.in_flight:
            self._sort_missing_attempt(attempt, batch)

    def _is_in_backlog(self, report: AttemptReport) -> bool:
        """Whether the report says that its attempt waits in the node's backlog."""
        return self._backlog_step is not None and report.phase is Phase.WAITING and report.elapsed is None

    def _sort_untracked_report(self, report: AttemptReport, batch: _SortedReports) -> None:
        """Handle the report of an attempt that this loop does not track."""
        if report.phase is Phase.UNKNOWN:
            return  # neither side has it
        if self._is_in_backlog(report):
            batch.strays.append(report)
        elif self._queue.controllers.is_orphan(report.key):  # the queue was adopted from a copy that lacked it
            self._name_orphan(report)
        else:
            batch.accepted[report.key] = report  # the queue decides whether it counts again, or is to be removed

    def _sort_rank_report(
        self, group: RankGroup, rank: TrackedAttempt, report: AttemptReport, batch: _SortedReports
    ) -> None:
        """Handle the report of one rank. The queue only gets reports on the job as a whole."""
        combined = self._rank_step.combine(group, rank, report)
        if combined:  # all ranks run. The job's final report arrives through `_rank_step.concluded` instead.
            batch.accepted[combined.key] = combined
            if rank.request.spec.checkpoints and report.key.rank == 0 and not rank.ended:
                self._fetch_step.save_checkpoint(rank)

    def _sort_missing_attempt(self, attempt: TrackedAttempt, batch: _SortedReports) -> None:
        """Handle an attempt that its node does not know: it is lost, was refused, or has to be sent again."""
        if attempt.started or attempt.cancel_sent_at is not None:
            batch.lost.append(attempt.key)
        elif attempt.start_error and not self.engine.self_placing:  # `start` failed without effect
            batch.accepted[attempt.key] = AttemptReport(
                attempt.key, Phase.ENDED, attempt.node, cause=Cause.REFUSED, why=attempt.start_error
            )
        else:
            batch.to_resend[attempt.node].append(attempt)

    def _update_attempt(self, attempt: TrackedAttempt, report: AttemptReport) -> None:
        """Record a tracked attempt's new state, fetch its checkpoint, and slow down if a scheduler has refused it."""
        if attempt.handed_over:
            self._tracker.confirm_handover(attempt, elapsed=report.elapsed or 0.0)  # it has left the backlog
        if report.is_continued:
            attempt.is_continued = True
        self._tracker.move(attempt, report.node, loop_time())  # a scheduler may have chosen a node, or another one
        attempt.report = report
        if attempt.request.spec.checkpoints and not attempt.ended and report.phase not in FINAL_PHASES:
            self._fetch_step.save_checkpoint(attempt)
        if report.cause is Cause.REFUSED and isinstance(self.start_step, ClusterStartStep):
            self.start_step.slow_down(attempt, report.why)

    def _may_take_back(self, attempt: TrackedAttempt) -> bool:
        """Whether an attempt that its node does not know should be deleted, so that its job is planned again."""
        if attempt.handed_over:  # it should be in the node's backlog, but is not
            return True

        # With the engine `ssh`, an earlier dispatcher may have stored an attempt without sending it.
        uses_ssh = self._backlog_step is not None
        is_unsent = not attempt.started and attempt.send_task is None
        if not (uses_ssh and is_unsent):
            return False
        # Such an attempt is usually just sent again. A paused loop or a handed-over submission needs a new plan
        # instead, because the job may have been held meanwhile, or the node drained.
        return self.is_paused or attempt.key.id.number in self._context.handed_over

    def _name_orphan(self, report: AttemptReport) -> None:
        """Warn, once per node and submission, of an attempt that was missing when this controller adopted the queue."""
        number = report.key.id.number
        if (report.node, number) in self._named_orphans:
            return
        self._named_orphans.add((report.node, number))
        text = f"the adopted queue lacks an attempt of job {number}, which is neither stopped nor fetched"
        if features_of(self.engine.name).uses_runner:
            text += f"; its files stay in ~/.local/state/gridtui/jobs/spool/{report.key}"
        self._context.on_warning(report.node or None, text)

    def _apply_reports(
        self, reports: Mapping[AttemptKey, AttemptReport], reported_by: Mapping[AttemptKey, str], now: float
    ) -> None:
        """Store reports in the queue, and do what it answers: fetch outputs, or remove attempts from their nodes.

        `reported_by` has the node from which each report came. It locates attempts that are not tracked.
        """
        actions = self._queue.dispatch.apply_reports(list(reports.values()), now, self.engine.name)
        # `actions` has keys to `fetch`, to `remove`, and to `keep`, which means to remove without deleting the files.
        still_counting = reports.keys() - {*actions.remove, *actions.keep}
        untracked = [key for key in still_counting if key not in self._tracker]
        if untracked:  # for example, they were given up, and their node has returned in time
            self.adopt(untracked)
        for attempt in self._tracker.get_all(actions.fetch):
            self._tracker.mark_ended(attempt)
            self._fetch_step.start(attempt, reports[attempt.key])

        to_fetch = set(actions.fetch)
        # If an attempt's outputs are being fetched, `publish` tracks its retry later.
        self._track_retries(key for key, report in reports.items() if report.is_continued and key not in to_fetch)
        if self._backlog_step:
            # Take a retry out of its backlog, unless the job is still tracked on that node.
            self._backlog_step.drop(report for report in reports.values() if report.is_continued)

        to_remove = set(actions.remove)
        for key, report in reports.items():
            if report.phase in FINAL_PHASES and key not in to_fetch:
                self._untrack(key)
            else:
                self._update_if_in_backlog(key, report)

            node = reported_by.get(key, "")
            # An attempt that gets no fetch may have the only copy of some work. Its files then stay on the node.
            is_given_up = key in to_remove or report.phase is Phase.LOST
            if is_given_up and salvage.is_worth_keeping(self._context, node, report):
                to_remove.discard(key)
                task = self._context.spawn(salvage.keep_files(self._context, node, report))
                self._context.await_at_stop(task)
        self._remove_from_nodes(to_remove, reported_by)
        self._remove_from_nodes(actions.keep, reported_by, keep_files=True)

    def _update_if_in_backlog(self, key: AttemptKey, report: AttemptReport) -> None:
        """Record that a handed-over attempt waits on its node. It holds no resources, and can now be recalled."""
        attempt = self._tracker.get(key)
        if attempt and attempt.handed_over:
            attempt.report = report
            self.requests_pending = True
            self._tracker.node(attempt.node).version += 1  # have the node's free resources computed anew

    def _mark_lost(self, keys: Sequence[AttemptKey], reason: str, *, may_still_run: bool = False) -> None:
        self._queue.dispatch.mark_lost(keys, reason, time.time(), may_still_run=may_still_run)
        for key in keys:
            self._untrack(key)

    def _untrack(self, key: AttemptKey) -> None:
        """Stop tracking an attempt, cancel its transfers, and remove its further ranks from their nodes."""
        attempt = self._tracker.remove(key)
        self._fetch_step.abandon(key)
        if attempt is None:
            return
        for rank in attempt.ranks[1:]:
            self._remove(rank.node, [rank.key], keep_files=rank.keeps_files)
        if attempt.fetch_task:
            attempt.fetch_task.cancel()  # its outputs must not replace those of the current attempt
        if attempt.send_task and attempt.in_flight:
            is_needed_by_others = any(other in self._tracker for other in attempt.batch)  # one task sends them all
            if not is_needed_by_others:
                attempt.send_task.cancel()

    def _remove_from_nodes(
        self,
        keys: Iterable[AttemptKey],
        reported_by: Mapping[AttemptKey, str] | None = None,
        *,
        keep_files: bool = False,
    ) -> None:
        """Stop tracking attempts, and remove them from their nodes. If that fails, the next poll reports them again.

        `reported_by` has the nodes of attempts that are not tracked. With `keep_files`, a node only stops reporting the
        attempts, and keeps their files.
        """
        reported_by = reported_by or {}
        by_node: dict[str, list[AttemptKey]] = defaultdict(list)
        for key in keys:
            attempt = self._tracker.get(key)
            node = attempt.node if attempt else reported_by.get(key)
            if node is not None:  # otherwise already removed
                by_node[self.engine.address(node)].append(key)  # "" if one call covers all nodes
            self._untrack(key)
        for node, node_keys in by_node.items():
            self._remove(node, node_keys, keep_files)

    def _remove(self, node: str, keys: Sequence[AttemptKey], keep_files: bool) -> None:
        """Remove attempts from one node in the background, once the queue's copies have their results."""

        async def remove() -> None:
            await self._context.replicate()
            if keep_files:
                await self.engine.keep(node, keys)
            else:
                await self.engine.remove(node, keys)

        task = self._context.spawn(remove())
        # A stopping dispatcher waits briefly for a removal that goes through a scheduler, that first needs a copy of
        # the queue, or that is for a further rank, of which the queue has no record.
        is_further_rank = keys[0].rank > 0
        if self.engine.self_placing or self._context.copy_queue or is_further_rank:
            self._context.await_at_stop(task)
