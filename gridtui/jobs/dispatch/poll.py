"""Poll nodes that have not reported recently, and detect lost attempts.

Contact is measured by job reports, not by probes. Time without contact counts only while another node responds. If none does, the
controller is probably offline and the jobs are still running.

A poll installs the runner. So only nodes are polled that have attempts, or where a waiting job may go.
"""

from __future__ import annotations

import contextlib
import math
import socket
from collections.abc import Collection, Iterable

from ...errors import EngineError, SshError, StateError
from ...events import StatusUpdated
from ...model import Node, PingMethod, Status
from ..model import AttemptKey, AttemptReport, Phase
from .context import DispatchContext, TrackedAttempt, loop_time
from .routing import accepts_engine

POLL_INTERVAL = 30.0
"""Seconds without a report before a node is polled; less if `jobs.lost_after` is short."""
POLL_RETRY = 3.0
"""Seconds before a node is polled again if it did not respond or confirm a start."""
IDLE_AFTER = 10.0
"""Seconds after which the engine disconnects from a node that no job needs."""


class PollStep:
    """Polls nodes in the background and puts their reports in the inbox."""

    def __init__(self, context: DispatchContext) -> None:
        self._context = context
        self._engine = context.engine
        self._fleet = context.fleet
        self._tracker = context.tracker
        self._lost_after = context.settings.lost_after
        self.up: set[str] = set()
        self._locked_out: set[str] = set()
        """Nodes whose login waits for a person. Their silence says nothing about their jobs."""
        self._indirect = False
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
            self._local.clear()  # probably tunnels
        self._offline_for = 0.0
        """Seconds for which no node has responded."""
        self._outage_reported = False
        self.wanted: Collection[str] = ()
        """Nodes where a waiting job may go."""
        self._used = context.queue.engines.used_nodes(self._engine.name)
        """Nodes that may have attempts which were lost, or whose removal failed."""
        self.abandoned = context.queue.handovers.list_abandoned_nodes() & self._used
        """Those of them that were given up as silent, and may still run their jobs."""

    @property
    def needed(self) -> set[str]:
        """The nodes that have attempts, or where a waiting job may go."""
        return {*self.wanted, *(name for name, record in self._tracker.nodes() if record.attempts)}

    def want(self, nodes: Collection[str]) -> None:
        """Connect to the nodes where a waiting job may go."""
        new = self.up.intersection(nodes).difference(self.wanted)
        self.wanted = nodes
        for name in new:
            if self._engine.capabilities(name) is None:
                self._start_poll(name)

    def ask(self, nodes: Iterable[str]) -> None:
        """Poll these nodes now, whether or not they have attempts that count."""
        for name in nodes:
            self._start_poll(name)

    async def watch(self) -> None:
        """Poll each node when it becomes reachable."""
        events = self._fleet.events()
        for name in self._fleet.nodes:
            self._update_reachability(self._fleet.status(name))
        for name in self.needed - self._fleet.nodes.keys():
            self._start_poll(name)  # a former node, which has no status
        async for event in events:
            if isinstance(event, StatusUpdated):
                self._update_reachability(event.status)

    def _update_reachability(self, status: Status) -> None:
        name = status.node.name
        self._indirect = status.reach.method is PingMethod.NONE
        if name not in self._fleet.nodes:
            self._removed.add(name)
        (self._locked_out.add if status.reach.needs_login else self._locked_out.discard)(name)
        if not status.reach.up:
            self.up.discard(name)
        elif name not in self.up:
            self.up.add(name)
            if self._tracker.node(name, loop_time()).attempts or name in self.wanted:
                self._start_poll(name)

    def check(self, elapsed: float) -> dict[str, list[AttemptKey]]:
        """Poll quiet nodes, and return the lost attempts by node. `elapsed` is seconds since the last check, without stalls."""
        now = loop_time()
        interval = min(POLL_INTERVAL, self._lost_after / 4)
        responsive = self._take_responsive()
        remote = responsive - self._local
        self._report_outage(remote, elapsed, interval)
        lost: dict[str, list[AttemptKey]] = {}
        # Without SSH samples, only other runners can show that a silent node is at fault, and not the network.
        needs_witnesses = self._indirect and any(
            record.attempts and now - record.last_contact > 2 * interval for _, record in self._tracker.nodes()
        )
        for node, record in self._tracker.nodes():
            since_contact = now - record.last_contact
            if node in self._removed and not record.attempts and since_contact > POLL_RETRY:
                self._removed.discard(node)
                self._context.spawn(self._poll(node))
            others = responsive if node in self._local else remote
            if others and others != {node} and node not in self._locked_out:
                record.unresponsive_for += elapsed
            remaining = []
            for key, attempt in record.attempts.items():
                # A cancelled job will not run elsewhere, so waiting gains nothing.
                if (record.unresponsive_for > self._lost_after and self._context.may_repeat(key)) or (
                    attempt.cancel_sent_at is not None and since_contact > self._lost_after
                ):
                    lost.setdefault(node, []).append(key)
                    self.abandoned.add(node)
                else:
                    remaining.append(attempt)
            unconfirmed = any(not attempt.started and not attempt.in_flight for attempt in remaining)
            is_needed = bool(record.attempts) or node in self.wanted or needs_witnesses
            is_connected = self._engine.capabilities(node) is not None
            # Back off: a node that cannot run jobs fails every poll.
            is_due = node in self.up and now - (record.polled_at or -math.inf) >= min(
                POLL_INTERVAL, POLL_RETRY * 2 ** min(record.failed_polls, 10)
            )
            if is_needed or self._engine.surveys or not is_connected:
                record.idle_since = None
            elif record.idle_since is None:
                record.idle_since = now
            if is_needed:
                self._used.add(node)
                if (is_due and not is_connected) or (remaining and (unconfirmed or since_contact > interval)):
                    self._start_poll(node)
            elif record.polling or (is_connected and now - (record.idle_since or now) < IDLE_AFTER):
                pass
            elif node in self._used:
                # A dashboard that uses the background monitor opens no connections without a reason.
                has_reason = is_connected or self._tracker or self.wanted or node in self.abandoned
                if is_due and (has_reason or not self._fleet.live.attached):
                    record.polling = True
                    record.polled_at = now
                    self._context.spawn(self._sweep(node))
            elif is_connected:
                record.idle_since = now
                self._context.spawn(self._engine.disconnect(node))
        return lost

    def _take_responsive(self) -> set[str]:
        """Return the nodes that responded since the last check."""
        self.up.intersection_update(self._fleet.nodes)  # the inventory may have been reloaded
        responded = self._tracker.responded
        self._tracker.responded = set()
        return responded.union(filter(self._engine.capabilities, self.up) if self._indirect else self.up)

    def _report_outage(self, responsive: Collection[str], elapsed: float, interval: float) -> None:
        """Warn when no node responds while jobs are running, and when that ends."""
        self._offline_for = 0.0 if responsive else self._offline_for + elapsed
        if responsive and self._outage_reported:
            self._outage_reported = False
            self._context.on_warning(None, "nodes are reachable again")
        elif (
            self._offline_for > 2 * interval
            and not self._outage_reported
            and any(attempt.node not in self._local for attempt in self._tracker)
        ):
            self._outage_reported = True
            self._context.on_warning(
                None, "all nodes are unreachable; running jobs continue, and their results will be fetched later"
            )

    def _start_poll(self, node: str) -> None:
        now = loop_time()
        record = self._tracker.node(node, now)
        if not record.attempts and not accepts_engine(self._fleet.nodes.get(node), self._engine.name):
            return
        if not record.polling and (record.polled_at is None or now - record.polled_at >= POLL_RETRY):
            record.polling = True
            record.polled_at = now
            self._used.add(node)
            self._context.spawn(self._poll(node))

    async def _sweep(self, node: str) -> None:
        """Look for attempts that are not tracked. The driver removes those that a poll reports."""
        record = self._tracker.node(node)
        try:
            has_attempts = await self._engine.has_attempts(node)
        except (SshError, EngineError):
            record.failed_polls += 1
            return
        finally:
            record.polling = False
        if has_attempts:
            record.polling = True
            reports = await self._poll(node)
            queue = self._context.queue
            with contextlib.suppress(StateError):  # the next sweep tries again
                has_attempts = self._engine.capabilities(node) is None or any(
                    report.key.queue == queue.id and not queue.controllers.is_orphan(report.key) for report in reports
                )
        if not has_attempts and not record.attempts:
            self._used.discard(node)
            self.abandoned.discard(node)
            record.polled_at = None  # a job that comes now need not wait
            if node in self.wanted and self._engine.capabilities(node) is None:
                self._start_poll(node)

    async def _poll(self, node: str) -> list[AttemptReport]:
        record = self._tracker.node(node)
        reports: list[AttemptReport] = []
        try:
            reports = await poll_attempts(self._context, node, record.attempts.values())
            capabilities = self._engine.capabilities(node)
            if capabilities is not None:
                self._record_session_bound(node, capabilities.fleeting)
                if capabilities.degraded and node not in self._degraded:
                    self._degraded.add(node)
                    self._context.on_warning(node, capabilities.degraded)
                self._tracker.record_contact(node, loop_time())
                record.failed_polls = -1
        finally:
            record.failed_polls += 1
            record.polling = False
            self._context.inbox.add_reports(reports)
        return reports

    def _record_session_bound(self, node: str, current: str) -> None:
        """Publish the nodes whose jobs end with the dispatcher's connection."""
        if current != self._session_bound.get(node, ""):
            self._session_bound[node] = current
            with contextlib.suppress(StateError):  # informational only
                self._context.queue.lease.set_session_bound(
                    {name: reason for name, reason in self._session_bound.items() if reason}
                )


async def poll_attempts(context: DispatchContext, node: str, attempts: Iterable[TrackedAttempt]) -> list[AttemptReport]:
    """Poll the engine, omitting UNKNOWN for a start request that was sent after the poll began."""
    polled = {attempt.key: attempt.send_task for attempt in attempts if not attempt.in_flight}

    def is_current(key: AttemptKey) -> bool:
        attempt = context.tracker.get(key)
        return attempt is None or (key in polled and attempt.send_task is polled[key])

    return [
        report
        for report in await context.engine.poll(node, list(polled))
        if report.phase is not Phase.UNKNOWN or is_current(report.key)
    ]


def _is_local(node: Node) -> bool:
    """Whether the node is reachable without a network."""
    return node.local or node.address in ("localhost", "::1", socket.gethostname()) or node.address.startswith("127.")
