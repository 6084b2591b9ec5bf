"""Wake the nodes with `gridtui_power: auto` that waiting jobs need, and put them back to sleep when they are unused.

A node that `gridtui sleep` has suspended is woken too if it has a backlog of waiting jobs, or may have a result.

A node's *period* is a text that changes with each boot and each suspend. After waking a node, gridtui stores its period
as `Machine.woken`. It only puts the node back to sleep if the period is still the same.

A *submission* is one job or an array, and an *attempt* is one run of a job. An *offer* says what a node has free. A job
with `spec.idle` runs only while the node's owner is away, and perhaps only at certain hours. A node's `verdict.asleep`
says that gridtui has put it to sleep.
"""

from __future__ import annotations

import asyncio
import contextlib
import math
import time
from collections.abc import Collection, Mapping, Sequence

from ..._base.ticks import wait_for_tick
from ...errors import Cause, GridtuiError, SshError, UnknownNodeError
from ...model import NETWORK_LAYERS, Node, duration
from ...model.engines import SSH_ENGINE
from ...monitor.network import Machine
from ..model import Needs, ReadyJobs
from ..placement import NodeOffer, limit_obstacle
from ..placement.offers import configured_slots
from ..placement.rules import EPSILON, array_allowance, find_obstacles, hours_obstacle
from .context import DispatchContext, loop_time
from .place import PlaceStep
from .routing import accepts_engine, find_candidates
lazy from ...ops.network.power import Sleep, Wake, read_period
lazy from ...ops.outcome import Status

INTERVAL = 2.0
"""Seconds between checks. A job must have waited at the previous one too."""
RETRY_AFTER = 1800.0
"""Seconds before a node that did not wake is tried again."""
_WAKE_AGAIN_AFTER = 30
"""Seconds before a node that did wake may be woken again."""
_MAX_SUBMISSIONS = 100
"""How many waiting submissions are considered in one check."""


class PowerStep:
    """Wakes nodes for waiting jobs, and puts them back to sleep."""

    def __init__(self, context: DispatchContext, place_step: PlaceStep) -> None:
        self._context = context
        self._place_step = place_step
        self._machines = place_step.machines
        self._fleet = context.fleet
        self.ready: Sequence[ReadyJobs] = ()
        """The jobs that wait for a node. `EngineLoop` sets them in each round."""
        self._waited: set[int] = set()
        """The numbers of the submissions that were waiting at the last check."""
        self._considered: set[int | str] = set()
        """The submissions and the sleeping nodes that the last decision knew."""
        self.is_paused = False
        self._waking: set[str] = set()
        self._woken: set[str] = set()
        """The nodes that this dispatcher has woken, and not put back to sleep."""
        self._not_before: dict[str, float] = {}
        """By node: when it may be woken again."""
        self._unused_since: dict[str, tuple[int, float]] = {}
        """By node: the tracker's version, which rises as jobs start and end there, and since when it is unchanged."""
        self._useless: dict[str, set[int]] = {}
        """By node: the submissions that kept waiting while it was awake. It is not woken for them again."""
        self._reported: dict[str, Cause | None] = {}
        """By node: why it last could not sleep."""

    async def run(self) -> None:
        while True:
            await wait_for_tick(INTERVAL)
            if self.is_paused:
                continue
            self._wake_nodes_with_attempts()
            nodes = self._list_automatic_nodes()
            if nodes:
                self._machines.refresh()  # reads the stored facts about the machines again, if they have changed
                # If another process has locked the queue, do not wait. The next check tries again.
                with contextlib.suppress(GridtuiError), self._context.queue.nonblocking():
                    self._wake_needed(nodes)
                self._sleep_unused(nodes)

    def report_awake(self) -> None:
        """Warn of the nodes that this dispatcher has woken and leaves awake as it stops."""
        after = duration(self._context.settings.sleep_after)
        for name in sorted(self._woken):
            self._context.on_warning(name, f"stays awake until a dispatcher has seen it unused for {after}")

    def may_add_nodes(self, submission: ReadyJobs) -> bool:
        """Whether waking may soon add a node that these jobs select.

        That is so if such a node is being woken, or if it sleeps and `_wake_needed` has not yet considered it for them.
        """
        names = set(self._waking)
        if not self.is_paused:
            for node in self._list_automatic_nodes():
                is_decided = node.name in self._considered and submission.number in self._considered
                if not is_decided and self._is_off(node):
                    names.add(node.name)
        if not names:
            return False
        return not names.isdisjoint(find_candidates(self._fleet, submission.spec.where))

    def _list_automatic_nodes(self) -> list[Node]:
        """Return the nodes with `gridtui_power: auto` on which gridtui places jobs."""
        return [node for node in self._fleet.nodes.values() if node.auto_power and accepts_engine(node, SSH_ENGINE)]

    def _may_wake(self, name: str) -> bool:
        """Whether a node is being woken, or will be for the attempts that it has."""
        node = self._fleet.nodes.get(name)
        attempts = self._context.tracker.node(name).attempts.values()
        if name in self._waking:
            return True
        if node is None or not attempts or not self._is_off(node):
            return False
        if not node.auto_power and not self._fleet.status(name).verdict.asleep:
            return False  # it has failed, or someone else has switched it off
        # It is worth waking for an attempt that waits in its backlog (`handed_over`), or whose outputs are not fetched
        # yet (`ended`). An attempt that this dispatcher has not heard of from the node may have outputs too.
        return any(attempt.handed_over or attempt.ended or not attempt.is_reported for attempt in attempts)

    def _wake_nodes_with_attempts(self) -> None:
        """Wake the sleeping nodes that have waiting jobs or results.

        Their `unresponsive_for` is reset meanwhile, so that their attempts do not count as lost.
        """
        for name, record in self._context.tracker.nodes():
            if self._may_wake(name):
                record.unresponsive_for = 0.0
                if name not in self._waking:
                    self._start_waking(self._fleet.nodes[name])
            elif record.attempts and name in self._fleet.nodes:
                status = self._fleet.status(name)
                # The monitor has not observed this sleeping node yet. Once it is seen as off, a check can wake it.
                if status.verdict.asleep and status.reach.pending:
                    record.unresponsive_for = 0.0

    def _wake_needed(self, nodes: Sequence[Node]) -> None:
        """Wake as many of these nodes as the jobs need that were already waiting at the previous check."""
        now = time.time()
        restrictions = self._context.queue.node_restrictions()  # of nodes that are drained, failing or in quarantine
        waited_before = self._waited
        self._waited = {submission.number for submission in self.ready}
        sleeping = {node.name for node in nodes if self._is_off(node)}
        self._considered = {*waited_before, *sleeping}  # numbers and names in one set, for `may_add_nodes`
        waiting = [submission for submission in self.ready if submission.number in waited_before]
        if not waiting:
            return

        offers = {offer.node: offer for offer in self._place_step.offers(self._fleet.nodes, restrictions, now)}
        closed_to_jobs = {name for name in sleeping if name in restrictions and restrictions[name].closed(now)}
        wakeable = sleeping - closed_to_jobs
        # A node that is about to offer its resources counts like one that is being woken.
        coming = {name for name, offer in offers.items() if offer.is_pending} | self._waking
        waiting.sort(key=lambda submission: (-submission.priority, submission.submitted))
        for submission in waiting[:_MAX_SUBMISSIONS]:
            idle = submission.spec.idle
            if limit_obstacle(submission, self._place_step.licences()) or (idle and hours_obstacle(idle, now)):
                continue  # more nodes would not help: it is at its array or licence limit, or outside its hours
            self._wake_for(submission, offers, wakeable, coming, now)

    def _wake_for(
        self,
        submission: ReadyJobs,
        offers: Mapping[str, NodeOffer],
        wakeable: Collection[str],
        coming: set[str],
        now: float,
    ) -> None:
        """Wake nodes among `wakeable` until there will be room for all jobs of a submission.

        The `coming` nodes will soon accept jobs, so their room is counted first. Each woken node is added to them. A
        *place* is room for one job on one node. A job on several nodes needs one on each, and a node gives it only one.
        """
        spec = submission.spec
        job_count = len(submission.ready)
        allowance = array_allowance(submission)  # -1 means no limit
        if allowance >= 0:
            job_count = min(allowance, job_count)
        missing_places = spec.nodes * job_count
        names = [name for name in find_candidates(self._fleet, spec.where) if name in offers]
        if spec.nodes > 1:
            # Such a job may wait although some nodes are free, because they are too few. They give one place each.
            # `matches=True` says that the job's selection includes the node.
            free_nodes = [name for name in names if not find_obstacles(spec, offers[name], matches=True, now=now)]
            missing_places -= len(free_nodes)

        coming_first = sorted(names, key=lambda name: name not in coming)
        for name in coming_first:
            if missing_places <= 0:
                break
            is_worth_waking = name in wakeable and submission.number not in self._useless.get(name, ())
            if name not in coming and not is_worth_waking:
                continue
            node = self._fleet.nodes[name]
            fitting = _count_fitting(spec.needs, node, self._machines.get(node))
            if not fitting:
                continue
            missing_places -= 1 if spec.nodes > 1 else fitting
            if name not in coming:
                coming.add(name)
                self._start_waking(node)

    def _start_waking(self, node: Node) -> None:
        self._waking.add(node.name)
        self._context.spawn(self._wake(node))

    def _is_off(self, node: Node) -> bool:
        """Whether a node is off the network, and may be woken now."""
        status = self._fleet.status(node.name)
        if loop_time() < self._not_before.get(node.name, 0) or node.name in self._place_step.falling_asleep:
            return False
        # It does not answer a ping, or on the SSH port. A failure at a later layer means that the machine is on.
        return status.reach.failed in NETWORK_LAYERS and not status.verdict.maintenance

    async def _wake(self, node: Node) -> None:
        """Wake a node. If it may be put back to sleep later, store its period."""
        try:
            async with self._fleet.hold_connections() as pool:
                wake = Wake()
                outcomes = await self._fleet.operations.run(wake, [node.name])
                outcome = outcomes[node.name]
                pause = _WAKE_AGAIN_AFTER if outcome.ok else RETRY_AFTER
                self._not_before[node.name] = loop_time() + pause
                if not outcome.ok:
                    self._context.on_warning(node.name, wake.describe(outcome))
                    return
                if outcome.status is Status.CHANGED and node.auto_power:  # CHANGED: it was not awake already
                    period = await read_period(await pool.connect(node))
                    await asyncio.to_thread(self._machines.update, [(node, {"woken": period})])
                    self._woken.add(node.name)
                self._unused_since.pop(node.name, None)
                self._fleet.live.retry(node.name)  # have the monitor reconnect now
                await asyncio.sleep(3 * INTERVAL)  # stay in `_waking` until the monitor sees that it is up
        except UnknownNodeError:  # it has left the inventory
            pass
        finally:
            self._waking.discard(node.name)

    def _sleep_unused(self, nodes: Sequence[Node]) -> None:
        """Put those of the nodes to sleep that gridtui has woken, and that no job has used for long enough."""
        for node in nodes:
            name = node.name
            record = self._context.tracker.node(name)
            status = self._fleet.status(name)
            seen_version, unused_since = self._unused_since.get(name, (None, 0.0))
            if record.attempts or not status.reach.up or seen_version != record.version:
                self._unused_since[name] = record.version, loop_time()  # the unused time starts again
            elif loop_time() - unused_since >= self._context.settings.sleep_after:
                is_busy = name in self._waking or name in self._place_step.falling_asleep or status.verdict.maintenance
                if self._machines.get(node).woken and not is_busy:
                    self._place_step.falling_asleep.add(name)
                    self._context.spawn(self._sleep(node))

    async def _sleep(self, node: Node) -> None:
        """Put a node back to sleep, unless someone else has woken it since gridtui did."""
        try:
            async with self._fleet.hold_connections() as pool:
                woken_period = self._machines.get(node).woken
                current_period = await read_period(await pool.connect(node))
                if current_period == woken_period:
                    is_asleep = await self._run_sleep(node, woken_period)
                    if not is_asleep:
                        return
                    # The jobs that still wait have not used the node, so do not wake it for them again. Jobs with
                    # `spec.idle` are an exception, because they may only have waited for the owner to leave.
                    self._useless[node.name] = {waiting.number for waiting in self.ready if not waiting.spec.idle}
                # It sleeps now, or has been restarted by someone else. Either way, forget that gridtui woke it.
                self._woken.discard(node.name)
                await asyncio.to_thread(self._machines.update, [(node, {"woken": ""})])
                await asyncio.sleep(3 * INTERVAL)  # stay in `falling_asleep` until the monitor sees it
        except SshError, UnknownNodeError:  # it is down already, or has left the inventory
            pass
        finally:
            self._unused_since.pop(node.name, None)
            self._place_step.falling_asleep.discard(node.name)

    async def _run_sleep(self, node: Node, period: str) -> bool:
        """Suspend a node, or switch it off if that is how it was. Returns whether that worked, and warns if not."""
        woken_nodes = [other.name for other in self._fleet.nodes.values() if self._machines.get(other).woken]
        was_off = period.endswith(":0")  # a period ends with the number of suspends since the boot
        # The other woken nodes may fall asleep too, so they must not be relied on to wake this one later.
        sleep = Sleep(off=was_off, others=woken_nodes, unattended=True)
        outcomes = await self._fleet.operations.run(sleep, [node.name])
        outcome = outcomes[node.name]
        if not outcome.ok and self._reported.get(node.name) is not outcome.cause:
            self._reported[node.name] = outcome.cause
            self._context.on_warning(node.name, sleep.describe(outcome))
        return outcome.ok


def _count_fitting(needs: Needs, node: Node, machine: Machine) -> int:
    """Estimate how many jobs with these needs the node can run at once; one if nothing is known about it.

    `machine` has its hardware as last observed. The variable `gridtui_slots`, if set, replaces the number of CPUs.
    """
    slots = configured_slots(node)
    cpus = machine.cpus if slots is None else slots
    has_been_seen = bool(machine.cpus)
    counts = []
    if needs.cpus and (has_been_seen or slots is not None):
        counts.append(cpus / needs.cpus)
    if needs.memory and has_been_seen:
        counts.append(machine.memory / needs.memory)
    if needs.gpu_amount and has_been_seen:
        counts.append(machine.gpus / needs.gpu_amount)
    return math.floor(min(counts, default=1) + EPSILON)  # EPSILON makes up for rounding errors
