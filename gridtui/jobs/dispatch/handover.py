"""Keep the ready jobs of handed-over submissions in the backlogs of nodes.

A node's *backlog* has jobs that it can start without a dispatcher. A submission is *handed over* if its jobs are to
wait there. Such a job has an attempt, and stays `queued`. An *offer* says what a node has free.

A *submission* is one job or an array. `ReadyJobs` has those of its jobs that could start now, and `context.handed_over`
has the handed-over submissions by number. `engine.capabilities(node)` is None unless the node is connected.
`place_step.match()` returns a function that gives the nodes which a job's `where` selects.
"""

from __future__ import annotations

import asyncio
import contextlib
import time
from collections import defaultdict
from collections.abc import Collection, Mapping, Sequence
from dataclasses import replace
from typing import NamedTuple

from ...errors import GridtuiError, StateError
from ...model import clean
from ..engines.ssh import SshEngine
from ..model import AttemptReport, Cause, Closure, Phase, Placement, ReadyJobs, StartRequest
from ..placement import NodeOffer, explain_wait
from ..placement.backlog import plan_backlog
from ..placement.rules import is_too_small
from ..queue.handovers import WAITS_FOR_NODE
from ..staging.snapshots import SnapshotError
from .context import DispatchContext, loop_time
from .place import PlaceStep
from .power import PowerStep
from .start import StartSender

INTERVAL = 2.0
"""Seconds between tries for jobs that no node has taken."""
LOGIN_TIMEOUT = 10.0
"""Seconds that jobs wait for further nodes to answer at all, so that the first to answer does not get all jobs."""
PROBE_TIMEOUT = 60.0
"""Seconds that jobs wait for further nodes to complete their first check."""
RETRY_DELAY = 60.0
"""Seconds before a node that could not store a submission's jobs is tried again."""
BATCH_SIZE = 50
"""Jobs that are sent to a node together."""
_MAX_EXPLAINED = 20
"""How many submissions without a suitable node get a detailed reason."""


class _StoreError(NamedTuple):
    """A node's failure to store the jobs of a submission."""

    retry_at: float
    text: str


class HandoverStep:
    """Sends the jobs of handed-over submissions to the backlogs of nodes."""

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
        """Since when each submission has had ready jobs, in event loop time."""
        self._tried_at = -INTERVAL
        self._errors: dict[tuple[int, str], _StoreError] = {}
        """By submission number and node."""
        self._locks: dict[str, asyncio.Lock] = defaultdict(asyncio.Lock)
        self._snapshot_errors: dict[tuple[str, str], SnapshotError] = {}
        """By snapshot and node, so that further batches do not send a changed file again."""
        self._tasks: set[asyncio.Task[None]] = set()
        self._is_waiting = False
        """Whether `fill` has to look again in the next round: jobs wait for nodes, or a transfer has just ended."""
        self._volatile = set[str]()
        """Nodes whose backlogs would not survive a reboot."""
        self._silent = set[str]()
        """Nodes that do not answer, and that have jobs which must not run elsewhere."""

    @property
    def is_busy(self) -> bool:
        """Whether jobs are being sent to backlogs, or are waiting for nodes to become ready for that."""
        return self._is_waiting or bool(self._tasks)

    def report_problems(self) -> None:
        """Tell other processes which backlogs would not survive a reboot, and which are out of reach.

        This also warns of each node that has just gone out of reach. Raises StateError.
        """
        deadline = loop_time() - self._context.settings.lost_after
        # The state of each node that has attempts. It only matters while something is handed over.
        records = {}
        if self._context.handed_over:
            records = {name: record for name, record in self._tracker.nodes() if record.attempts}
        # A node that was reported as volatile is checked again, even if it has no attempts now.
        to_check = self._volatile.union(records)
        volatile = {name for name in to_check if self._engine.forgets_at_boot(name)}

        overdue = [name for name, record in records.items() if record.last_contact < deadline]
        # `may_repeat` says whether a job may run elsewhere instead. An overdue node is a problem if some job may not.
        silent = {name for name in overdue if any(not self._context.may_repeat(key) for key in records[name].attempts)}

        if volatile != self._volatile or silent != self._silent:
            self._queue.lease.set_backlog_problems(volatile, silent)
            for name in sorted(silent - self._silent):
                self._context.on_warning(name, f"no answer; {WAITS_FOR_NODE}")
            self._volatile = volatile
            self._silent = silent

    def fill(self, ready: Sequence[ReadyJobs], nodes: Collection[str]) -> None:
        """Send handed-over jobs to the backlogs of these nodes, and store why others remain. Raises StateError.

        It is called in each round. Jobs that no node has taken are tried again only every `INTERVAL` seconds.
        """
        handed = self._context.handed_over
        clock = loop_time()
        now = time.time()
        # Note the submissions that have just become ready, and forget those that are no longer ready.
        self._first_seen = {submission.number: self._first_seen.get(submission.number, clock) for submission in ready}
        self._errors = {pair: error for pair, error in self._errors.items() if clock < error.retry_at}

        # `unsent` is the reason why a submission's jobs remain. Without one, they have not been tried yet.
        is_urgent = self._is_waiting or any(not handed[submission.number].unsent for submission in ready)
        self._is_waiting = False
        is_time_to_retry = clock - self._tried_at >= INTERVAL
        if not ready or not (is_urgent or is_time_to_retry):
            return
        self._tried_at = clock

        offers = self._place_step.offers(sorted(nodes), self._queue.node_restrictions(), now)
        due = [submission for submission in ready if not self._awaits_nodes(submission, offers)]
        self._is_waiting = len(due) < len(ready)

        # A submission that some node could not store is planned by itself, without that node.
        failing = {number for number, _ in self._errors}
        without_errors = [submission for submission in due if submission.number not in failing]
        if without_errors:
            self._fill(without_errors, offers)
        for submission in due:
            if submission.number in failing:
                self._fill([submission], offers)

    def _awaits_nodes(self, jobs: ReadyJobs, offers: Sequence[NodeOffer]) -> bool:
        """Whether the jobs should wait for further nodes, which are still being checked or woken.

        Otherwise the first node to be ready would get all jobs. The wait for checks ends after `PROBE_TIMEOUT`.
        An offer's `closure` says why its node accepts no jobs. `UNCHECKED` means that the node has sent no sample yet.
        """
        waited = loop_time() - self._first_seen[jobs.number]
        candidates = list(offers)  # the nodes that are worth waiting for
        if jobs.spec.needs.gpus and waited < PROBE_TIMEOUT:
            # `offers` lacks a node until its cards are known, and nvidia-smi may be slow. So add the selected nodes
            # that are not checked yet, or are large enough.
            names = self._place_step.match()(jobs.spec.where)
            candidates += [
                offer
                for offer in self._place_step.offers(names, self._queue.node_restrictions(), time.time())
                if offer.closure is Closure.UNCHECKED or not is_too_small(jobs.spec.needs, offer)
            ]
        elif waited > LOGIN_TIMEOUT and any(not offer.closed for offer in offers):
            # Some nodes are ready, so stop waiting for those that have not answered at all.
            candidates = [offer for offer in offers if offer.closure is not Closure.UNCHECKED]

        # The first check of a node is not complete, or the node is still testing its sandboxes.
        is_checking = any(offer.is_pending or offer.closure is Closure.PROBING for offer in candidates)
        if is_checking and waited < PROBE_TIMEOUT:
            return True
        return self._power_step.may_add_nodes(jobs)  # true if a sleeping node may soon be awake for these jobs

    def _fill(self, ready: Sequence[ReadyJobs], offers: Sequence[NodeOffer]) -> None:
        """Divide the jobs among the nodes, send them, and store why some remain.

        `ready` has either submissions that no node has failed to store, or just one submission.
        """
        handed = self._context.handed_over
        match = self._place_step.match()
        now = time.time()
        # If `ready` has several submissions, none has errors. So the obstacles of the first are those of all.
        obstacles = self._find_obstacles(ready[0].number, offers)
        usable = [offer for offer in offers if offer.node not in obstacles and self._engine.capabilities(offer.node)]
        already_in_backlogs = (attempt.request for attempt in self._tracker if attempt.handed_over)
        # `reasons` says by submission number why jobs remain. It has None if no usable node can run them.
        placements, reasons = plan_backlog(ready, usable, match, now, already_in_backlogs)
        if placements:
            self._commit_and_send(placements, now)

        without_node = {number for number, reason in reasons.items() if reason is None}
        stuck = [submission for submission in ready if submission.number in without_node]
        if stuck:
            reasons.update(self._explain_stuck(stuck[:_MAX_EXPLAINED], obstacles, now))
        # Store the reasons that differ from the stored ones (`unsent`). "" clears a reason.
        texts = {submission.number: "" for submission in ready}
        for number, reason in reasons.items():
            texts[number] = reason or "no reachable node can run them alone"
        changed = {number: text for number, text in texts.items() if text != handed[number].unsent}
        self._queue.handovers.set_reasons(changed)

    def _find_obstacles(self, number: int, offers: Sequence[NodeOffer]) -> dict[str, str]:
        """Return, by node, why it cannot store the jobs of a submission."""
        obstacles = {}
        for (failed_number, node), error in self._errors.items():
            if failed_number == number:
                obstacles[node] = f"cannot send them to {node}: {error.text}"
        for offer in offers:
            capabilities = self._engine.capabilities(offer.node)
            if capabilities and capabilities.fleeting:  # why its jobs would end with the dispatcher's connection
                obstacles[offer.node] = f"on {offer.node}, {capabilities.fleeting}"
        return obstacles

    def _commit_and_send(self, placements: Sequence[Placement], now: float) -> None:
        """Store attempts for the placements in the queue, and then send them in batches that share their inputs."""
        self._snapshot_errors.clear()  # the user may have restored a file
        groups: dict[tuple[str, int, str], list[StartRequest]] = defaultdict(list)
        for request in self._queue.dispatch.hand_over(placements, now):
            groups[request.node, request.key.id.number, request.spec.snapshot].append(request)
        for requests in groups.values():
            for start in range(0, len(requests), BATCH_SIZE):
                self._spawn_store(requests[start : start + BATCH_SIZE])

    def _explain_stuck(self, stuck: Sequence[ReadyJobs], obstacles: Mapping[str, str], now: float) -> dict[int, str]:
        """Return, by submission number, why no node can take its jobs. `obstacles` has known reasons by node."""
        match = self._place_step.match()
        offers = self._place_step.offers(self._context.fleet.nodes, self._queue.node_restrictions(), now)
        reasons = {}
        for submission in stuck:
            relevant = [text for node, text in obstacles.items() if node in match(submission.spec.where)]
            reasons[submission.number] = relevant[0] if relevant else explain_wait(submission, offers, match, now)
        return reasons

    def _spawn_store(self, requests: Sequence[StartRequest]) -> None:
        """Track the attempts of one submission and node, and send them to its backlog in the background."""
        task = self._context.spawn(self._store(requests))
        keys = tuple(request.key for request in requests)
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)
        self._context.await_at_stop(task)  # a dispatcher that stops gives the task a moment to finish

        user = self._context.handed_over[keys[0].id.number].user
        for request in requests:
            # An earlier attempt that was taken back had the same key. Its report must not count for this one.
            self._context.inbox.reports.pop((request.key, request.node), None)
            attempt = self._tracker.add(request, user, now=loop_time(), placed=time.time(), handed_over=True)
            # The dispatcher cancels `send_task` only when it needs none of the attempts in `batch` any more.
            attempt.send_task = task
            attempt.batch = keys

    async def _store(self, requests: Sequence[StartRequest]) -> None:
        """Send attempts of one submission to one node's backlog, and put the node's replies in the inbox.

        Attempts that were certainly not sent are deleted from the queue, so that their jobs are planned again. After an
        error or a refusal, the node gets no jobs of this submission for `RETRY_DELAY` seconds.
        """
        number = requests[0].key.id.number
        node = requests[0].node
        unsent = [request.key for request in requests]
        try:
            async with self._locks[node]:
                if (number, node) in self._errors:  # an earlier batch has just failed
                    return
                # A snapshot is a copy of the input files, so that all jobs of the submission get the same ones.
                spec = await self._sender.ensure_snapshot(number, requests[0].spec)
                requests = [replace(request, spec=spec) for request in requests]
                scripts = await self._send_files(requests)
                await self._context.replicate()  # the queue's copies must have the attempts before the node does
                unsent = []  # from here on, the node may have the attempts even if no reply comes
                reports = await self._send_all(requests, scripts)
            self._context.inbox.add_reports(reports)
            refused = [report for report in reports if report.phase is Phase.UNKNOWN]  # the node has not stored them
            if refused and refused[0].why:
                self._errors[number, node] = _StoreError(loop_time() + RETRY_DELAY, refused[0].why)
        except SnapshotError as error:  # these jobs could never start, so they fail as they would with a dispatcher
            unsent = []
            why = clean(str(error))
            self._context.inbox.add_reports(
                AttemptReport(request.key, Phase.ENDED, node, cause=Cause.EXIT, why=why) for request in requests
            )
        except GridtuiError as error:
            self._errors[number, node] = _StoreError(loop_time() + RETRY_DELAY, str(error))
        finally:
            self._is_waiting = True  # until the next round has seen what came back
            # Do not wait for a locked queue. The attempts are then taken back after the next poll of the node.
            with contextlib.suppress(StateError), self._queue.nonblocking():
                self._queue.dispatch.take_back(unsent, time.time())
                for key in unsent:
                    self._tracker.remove(key)

    async def _send_files(self, requests: Sequence[StartRequest]) -> list[tuple[str, str]]:
        """Send the files of one batch, and return the scripts of each request. Raises GridtuiError."""
        key = requests[0].spec.snapshot, requests[0].node
        if key in self._snapshot_errors:
            raise self._snapshot_errors[key]
        try:
            return [await self._engine.prepare(request) for request in requests]
        except SnapshotError as error:
            self._snapshot_errors[key] = error
            raise

    async def _send_all(
        self, requests: Sequence[StartRequest], scripts: Sequence[tuple[str, str]]
    ) -> list[AttemptReport]:
        """Send all requests at once, each with its prepared scripts, and return the node's replies."""
        calls = [
            self._engine.store(request, launcher, inputs)
            for request, (launcher, inputs) in zip(requests, scripts, strict=True)
        ]
        reports = []
        for reply in await asyncio.gather(*calls):
            reports += reply
        return reports
