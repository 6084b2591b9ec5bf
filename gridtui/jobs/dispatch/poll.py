"""Poll nodes that have not reported recently, and detect lost attempts.

An *attempt* is one run of a job. The *runner* is the program that runs jobs on a node; the engine has a node's
*capabilities* while it is connected to that runner.

Contact is measured by job reports, not by probes. Time without contact counts only while another node responds. If none
does, the controller is probably offline and the jobs are still running.

A poll installs the runner. So a node is only polled if it has attempts, or if a waiting job may go there. A *sweep*
looks for leftover attempts on a node that was used earlier.

A node's *record* has the tracker's state for it. An attempt is `in_flight` while a request for it is being sent, and
`started` once its node has confirmed it. A *witness* is another node whose responses show that the network works.
"""

from __future__ import annotations

import contextlib
import socket
from collections.abc import Collection, Iterable

from ...errors import EngineError, SshError, StateError
from ...events import StatusUpdated
from ...model import Node, PingMethod, Status
from ..model import AttemptKey, AttemptReport, Phase, get_keep
from .context import DispatchContext, TrackedAttempt, TrackedNode, loop_time
from .routing import accepts_engine

POLL_INTERVAL = 30.0
"""Seconds without a report before a node is polled; less if `jobs.lost_after` is short."""
POLL_RETRY = 3.0
"""Seconds before a node is polled again if it did not respond or confirm a start."""
IDLE_AFTER = 10.0
"""Seconds after which the engine disconnects from a node that no job needs."""
_MAX_DOUBLINGS = 10
"""How often the delay doubles after failed polls."""


class PollStep:
    """Polls nodes in the background and puts their reports in the inbox."""

    def __init__(self, context: DispatchContext) -> None:
        self._context = context
        self._engine = context.engine
        self._fleet = context.fleet
        self._tracker = context.tracker
        self._lost_after = context.settings.lost_after
        self.up: set[str] = set()
        """The nodes that the monitor can reach."""
        self._has_facts: set[str] = set()
        self._locked_out: set[str] = set()
        """Nodes whose login waits for a person. Their silence says nothing about their jobs."""
        self._uses_prometheus = False
        """Samples come from Prometheus, so a node that is up may be unreachable from this machine."""
        self._removed: set[str] = set()
        """Nodes that left the inventory. A last poll without attempts lets the engine disconnect."""
        self._session_bound: dict[str, str] = {}
        """Why jobs end with the dispatcher's connection, by node."""
        self._degraded: set[str] = set()
        """Nodes whose failing sandbox was reported."""
        self._local = {name for name, node in self._fleet.nodes.items() if _is_local(node)}
        """Nodes on this machine, whose responses say nothing about the network."""
        if len(self._local) == len(self._fleet.nodes):
            self._local.clear()  # if all addresses are local, they are probably tunnels to other machines
        self._offline_for = 0.0
        """Seconds for which no node has responded."""
        self._outage_reported = False
        self.wanted: Collection[str] = ()
        """Nodes where a waiting job may go."""
        self._used = context.queue.engines.used_nodes(self._engine.name)
        """Nodes that may have attempts which were lost, or whose removal failed."""
        self.abandoned = context.queue.handovers.list_abandoned_nodes() & self._used
        """Nodes that were given up because they were silent. They may still be running their jobs."""

    @property
    def needed(self) -> set[str]:
        """The nodes that have attempts, or where a waiting job may go."""
        return {*self.wanted, *(name for name, record in self._tracker.nodes() if record.attempts)}

    def want(self, nodes: Collection[str]) -> None:
        """Replace the set of nodes where a waiting job may go, and connect to the new ones that are up."""
        new = self.up.intersection(nodes).difference(self.wanted)
        self.wanted = nodes
        for name in new:
            if self._engine.capabilities(name) is None:
                self._start_poll(name)

    def greet_early(self, nodes: Iterable[str]) -> None:
        """Connect to those of these nodes that are wanted and still being checked, so that both take the same time."""
        for name in nodes:
            is_unchecked = name in self.wanted and self._fleet.status(name).reach.pending
            if is_unchecked and not self._tracker.node(name, loop_time()).polled_at:
                self._start_poll(name)

    def ask(self, nodes: Iterable[str]) -> None:
        """Poll these nodes now, whether or not they have attempts that count."""
        for name in nodes:
            self._start_poll(name)

    async def watch(self) -> None:
        """Follow the monitor until cancelled, and poll each needed node when it becomes reachable."""
        for name in self._fleet.nodes:
            self._update_reachability(self._fleet.status(name))
        for name in self.needed - self._fleet.nodes.keys():
            self._start_poll(name)  # a former node, which has no status
        async for event in self._fleet.events():
            if isinstance(event, StatusUpdated):
                self._update_reachability(event.status)

    def _update_reachability(self, status: Status) -> None:
        """Record whether a node has left the inventory, whether its login waits for a person, and whether it is up.

        If the node has just come up and is needed, poll it.
        """
        name = status.node.name
        self._uses_prometheus = status.reach.method is PingMethod.NONE  # Prometheus does not ping
        if name not in self._fleet.nodes:
            self._removed.add(name)
        if status.reach.needs_login:
            self._locked_out.add(name)
        else:
            self._locked_out.discard(name)

        if status.facts and name not in self._has_facts:
            self._has_facts.add(name)
            self._context.inbox.has_work.set()  # its CPUs are known only now, which may be after its poll

        if not status.reach.up:
            self.up.discard(name)
        elif name not in self.up:
            self.up.add(name)
            record = self._tracker.node(name, now=loop_time())  # a new record has its last contact now
            if record.attempts or name in self.wanted:
                self._start_poll(name)

    def check(self, elapsed: float) -> dict[str, list[AttemptKey]]:
        """Poll quiet nodes, and return the lost attempts by node.

        `elapsed` is the seconds since the last check, without the time for which this process was stalled.
        """
        now = loop_time()
        interval = min(POLL_INTERVAL, self._lost_after / 4)  # several polls before an attempt counts as lost
        responsive = self._take_responsive()
        remote_responsive = responsive - self._local
        self._report_outage(remote_responsive, elapsed, interval)
        needs_witnesses = self._needs_witnesses(now, interval)

        lost_by_node: dict[str, list[AttemptKey]] = {}
        for node, record in self._tracker.nodes():
            if node in self._removed and not record.attempts and now - record.last_contact > POLL_RETRY:
                self._removed.discard(node)
                self._context.spawn(self._poll(node))  # the last poll, which lets the engine disconnect

            # A remote node needs a remote witness, because a local node responds even without a network.
            witnesses = responsive if node in self._local else remote_responsive
            has_witness = witnesses and witnesses != {node}  # a node cannot be its own witness
            if has_witness and node not in self._locked_out:
                record.unresponsive_for += elapsed

            lost, remaining = self._split_lost(record, now)
            if lost:
                lost_by_node[node] = lost
                self.abandoned.add(node)

            is_needed_as_witness = needs_witnesses and self._is_for_this_engine(node)
            if record.attempts or node in self.wanted or is_needed_as_witness:
                self._check_needed_node(node, record, remaining, now, interval)
            else:
                self._check_unneeded_node(node, record, now)
        return lost_by_node

    def _needs_witnesses(self, now: float, interval: float) -> bool:
        """Whether to connect even to nodes without jobs, to learn if a silent node or the network is at fault.

        Usually, the monitor's SSH samples show that the network works. Samples from Prometheus do not show that.
        A node with attempts counts as silent after two poll intervals without contact.
        """
        if not self._uses_prometheus:
            return False
        return any(record.attempts and now - record.last_contact > 2 * interval for _, record in self._tracker.nodes())

    def _is_for_this_engine(self, node: str) -> bool:
        return accepts_engine(self._fleet.nodes.get(node), self._engine.name)

    def _split_lost(self, record: TrackedNode, now: float) -> tuple[list[AttemptKey], list[TrackedAttempt]]:
        """Return the keys of a node's attempts that count as lost by now, and its other attempts."""
        is_node_at_fault = record.unresponsive_for > self._lost_after
        is_silent = now - record.last_contact > self._lost_after
        lost = []
        remaining = []
        for key, attempt in record.attempts.items():
            is_kept_shell = bool(get_keep(attempt.request.spec))  # it waits for its user, and runs only once
            can_be_replaced = is_node_at_fault and self._context.may_repeat(key) and not is_kept_shell
            # A cancelled job will not run elsewhere, so it does not matter who is at fault.
            is_cancel_overdue = is_silent and attempt.cancel_sent_at is not None
            if can_be_replaced or is_cancel_overdue:
                lost.append(key)
            else:
                remaining.append(attempt)
        return lost, remaining

    def _check_needed_node(
        self, node: str, record: TrackedNode, attempts: Collection[TrackedAttempt], now: float, interval: float
    ) -> None:
        """Poll a node that jobs need if it is not connected, has been quiet, or has not confirmed an attempt.

        `attempts` are its attempts that are not lost. It counts as quiet after `interval` seconds without contact.
        """
        record.idle_since = None
        self._used.add(node)
        is_connected = self._engine.capabilities(node) is not None
        should_connect = not is_connected and self._is_retry_due(node, record, now)
        is_quiet = bool(attempts) and now - record.last_contact > interval
        has_unconfirmed = any(not attempt.started and not attempt.in_flight for attempt in attempts)
        if should_connect or is_quiet or has_unconfirmed:
            self._start_poll(node)

    def _check_unneeded_node(self, node: str, record: TrackedNode, now: float) -> None:
        """Once a node has not been needed for a while, look for leftover attempts there, and then disconnect."""
        is_connected = self._engine.capabilities(node) is not None
        # `surveys` counts the queries in progress, such as `Jobs.offers`, that need idle nodes to stay connected.
        if self._engine.surveys or not is_connected:
            record.idle_since = None
        elif record.idle_since is None:
            record.idle_since = now
        idle_for = now - record.idle_since if record.idle_since else 0.0
        if record.polling or (is_connected and idle_for < IDLE_AFTER):
            return

        # Sweep first. A sweep that finds nothing removes the node from `_used`, so that a later check disconnects.
        if node in self._used:
            if self._is_retry_due(node, record, now) and (is_connected or self._may_connect_for_sweep(node)):
                record.polling = True
                record.polled_at = now
                self._context.spawn(self._sweep(node))
        elif is_connected:
            record.idle_since = now
            self._context.spawn(self._engine.disconnect(node))

    def _may_connect_for_sweep(self, node: str) -> bool:
        """Whether to open a connection to a node only to look for leftover attempts.

        A dashboard that is `attached` to the background monitor avoids connections of its own. It connects only while
        there are running or waiting jobs, or if this node may still be running jobs that were given up.
        """
        has_jobs = len(self._tracker) > 0 or bool(self.wanted)
        return has_jobs or node in self.abandoned or not self._fleet.live.attached

    def _is_retry_due(self, node: str, record: TrackedNode, now: float) -> bool:
        """Whether a node is up and may be tried again.

        The delay doubles with each failure, because a node that cannot run jobs fails every poll.
        """
        if node not in self.up:
            return False
        if not record.polled_at:
            return True
        doublings = min(record.failed_polls, _MAX_DOUBLINGS)
        delay: float = min(POLL_INTERVAL, POLL_RETRY * 2**doublings)
        return now - record.polled_at >= delay

    def _take_responsive(self) -> set[str]:
        """Return the nodes that responded since the last check."""
        self.up.intersection_update(self._fleet.nodes)  # the inventory may have been reloaded
        responded = self._tracker.responded
        self._tracker.responded = set()
        if self._uses_prometheus:  # being up says nothing then, but being connected does
            return responded | {name for name in self.up if self._engine.capabilities(name)}
        return responded | self.up

    def _report_outage(self, responsive: Collection[str], elapsed: float, interval: float) -> None:
        """Warn when no node responds while jobs are running, and when that ends.

        `responsive` has the remote nodes that responded in the last `elapsed` seconds. The warning comes after two poll
        intervals of `interval` seconds without any.
        """
        if responsive:
            self._offline_for = 0.0
            if self._outage_reported:
                self._outage_reported = False
                self._context.on_warning(None, "nodes are reachable again")
            return

        self._offline_for += elapsed
        if self._outage_reported or self._offline_for <= 2 * interval:
            return
        has_remote_jobs = any(attempt.node not in self._local for attempt in self._tracker)
        if has_remote_jobs:
            self._outage_reported = True
            self._context.on_warning(
                None, "all nodes are unreachable; running jobs continue, and their results will be fetched later"
            )

    def _start_poll(self, node: str) -> None:
        """Poll a node in the background, unless it is being polled, was polled just now, or is not for this engine."""
        now = loop_time()
        record = self._tracker.node(node, now)
        if not record.attempts and not self._is_for_this_engine(node):
            return
        was_just_polled = record.polled_at is not None and now - record.polled_at < POLL_RETRY
        if not record.polling and not was_just_polled:
            record.polling = True
            record.polled_at = now
            self._used.add(node)
            self._context.spawn(self._poll(node))

    async def _sweep(self, node: str) -> None:
        """Look for leftover attempts on a node, and forget the node if it has none.

        A first question, which installs nothing, tells whether the node has any attempts. Only then is it polled. The
        poll puts the attempts in the inbox, and the `EngineLoop` removes the leftover ones from the node.
        """
        record = self._tracker.node(node)
        try:
            has_attempts = await self._engine.has_attempts(node)
        except SshError, EngineError:
            record.failed_polls += 1
            return
        finally:
            record.polling = False

        if has_attempts:
            record.polling = True
            reports = await self._poll(node)
            if self._may_have_own_attempts(node, reports):
                return  # the next sweep looks again

        if not record.attempts:
            self._used.discard(node)
            self.abandoned.discard(node)
            record.polled_at = None  # a job that comes now need not wait
            if node in self.wanted and self._engine.capabilities(node) is None:
                self._start_poll(node)

    def _may_have_own_attempts(self, node: str, reports: Iterable[AttemptReport]) -> bool:
        """Whether a poll has reported attempts of this queue on a node. Also True if we cannot tell."""
        try:
            has_answered = self._engine.capabilities(node) is not None
            return not has_answered or any(self._is_own(report.key) for report in reports)
        except StateError:
            return True

    def _is_own(self, key: AttemptKey) -> bool:
        """Whether this queue is responsible for an attempt. Raises StateError.

        It is not for an *orphan*, which was missing when this controller adopted the queue.
        """
        queue = self._context.queue
        return key.queue == queue.id and not queue.controllers.is_orphan(key)

    async def _poll(self, node: str) -> list[AttemptReport]:
        """Ask a node for its attempts. The reports are put in the inbox, and also returned.

        If the node answers, this records the contact, and whether its jobs survive a disconnect. It warns once if the
        node's sandbox is weaker than it should be.
        """
        record = self._tracker.node(node)
        reports: list[AttemptReport] = []
        has_answered = False
        try:
            reports = await poll_attempts(self._context, node, record.attempts.values())
            capabilities = self._engine.capabilities(node)
            if capabilities is not None:
                self._record_session_bound(node, reason=capabilities.fleeting)
                if capabilities.degraded and node not in self._degraded:
                    self._degraded.add(node)
                    self._context.on_warning(node, capabilities.degraded)
                self._tracker.record_contact(node, loop_time())
                has_answered = True
        finally:
            record.failed_polls = 0 if has_answered else record.failed_polls + 1
            record.polling = False
            self._context.inbox.add_reports(reports)
        return reports

    def _record_session_bound(self, node: str, reason: str) -> None:
        """Tell other processes why a node's jobs end with the dispatcher's connection. "" means that they do not."""
        if reason == self._session_bound.get(node, ""):
            return
        self._session_bound[node] = reason
        bound_nodes = {name: text for name, text in self._session_bound.items() if text}
        with contextlib.suppress(StateError):  # informational only
            self._context.queue.lease.set_session_bound(bound_nodes)


async def poll_attempts(context: DispatchContext, node: str, attempts: Iterable[TrackedAttempt]) -> list[AttemptReport]:
    """Ask the engine for the state of a node's attempts.

    A start request may be sent while the poll is under way. The answer UNKNOWN for that attempt is then out of date,
    so it is left out.
    """
    # The poll asks only about attempts that are not in flight. Remember the task of each one's last start request.
    send_tasks = {attempt.key: attempt.send_task for attempt in attempts if not attempt.in_flight}

    def is_outdated(report: AttemptReport) -> bool:
        if report.phase is not Phase.UNKNOWN:
            return False
        attempt = context.tracker.get(report.key)
        if attempt is None:
            return False
        if report.key not in send_tasks:  # the attempt is new, or was in flight when the poll began
            return True
        # Each start request has its own task, so a different task means that a request was sent during the poll.
        return attempt.send_task is not send_tasks[report.key]

    reports = await context.engine.poll(node, list(send_tasks))
    return [report for report in reports if not is_outdated(report)]


def _is_local(node: Node) -> bool:
    """Whether the node is reachable without a network."""
    return node.local or node.address in ("localhost", "::1", socket.gethostname()) or node.address.startswith("127.")
