"""Wake the nodes with `gridtui_power: auto` that waiting jobs need, and put them back to sleep when they are unused.

A node that `gridtui sleep` has suspended is woken too if it has a backlog or may have a result.
"""

from __future__ import annotations

import asyncio
import contextlib
import math
import time
from collections.abc import Sequence

from ..._base.ticks import wait_for_tick
from ...errors import Cause, GridtuiError, SshError, UnknownNodeError
from ...model import Layer, Node, duration
from ...model.engines import SSH_ENGINE
from ...monitor.network import Machine
from ...ops.network.power import Sleep, Wake, read_period
from ...ops.outcome import Status
from ..model import Needs, ReadyJobs
from ..placement import limit_obstacle
from ..placement.offers import configured_slots
from ..placement.rules import array_allowance, find_obstacles, hours_obstacle
from .context import DispatchContext, loop_time
from .place import PlaceStep
from .routing import accepts_engine, find_candidates

INTERVAL = 2.0
"""Seconds between checks. A job must have waited at the previous one too."""
RETRY_AFTER = 1800.0
"""Seconds before a node that did not wake is tried again."""
_MAX_SUBMISSIONS = 100


class PowerStep:
    def __init__(self, context: DispatchContext, place_step: PlaceStep) -> None:
        self._context = context
        self._place_step = place_step
        self._machines = place_step.machines
        self._fleet = context.fleet
        self.ready: Sequence[ReadyJobs] = ()
        self._waited: set[int] = set()
        self._considered: set[int | str] = set()
        """The submissions and the sleeping nodes that the last decision knew."""
        self.is_paused = False
        self._waking: set[str] = set()
        self._woken: set[str] = set()
        self._not_before: dict[str, float] = {}
        self._used: dict[str, tuple[int, float]] = {}
        """By node: the tracker's version, and since when that has not changed."""
        self._useless: dict[str, set[int]] = {}
        """By node: the submissions that kept waiting while it was awake."""
        self._reported: dict[str, Cause | None] = {}
        """By node: why it last could not sleep."""

    async def run(self) -> None:
        while True:
            await wait_for_tick(INTERVAL)
            if self.is_paused:
                continue
            self._wake_holders()
            nodes = [
                node for node in self._fleet.nodes.values() if node.auto_power and accepts_engine(node, SSH_ENGINE)
            ]
            if nodes:
                self._machines.refresh()
                with contextlib.suppress(GridtuiError), self._context.queue.nonblocking():
                    self._wake_needed(nodes)
                self._sleep_unused(nodes)

    def report_awake(self) -> None:
        after = duration(self._context.settings.sleep_after)
        for name in sorted(self._woken):
            self._context.on_warning(name, f"stays awake until a dispatcher has seen it unused for {after}")

    def may_add_nodes(self, submission: ReadyJobs) -> bool:
        """Whether a node for these jobs is being woken, or that is not decided yet."""
        names = self._waking | {
            name
            for name, node in self._fleet.nodes.items()
            if node.auto_power
            and not self.is_paused
            and not {name, submission.number} <= self._considered
            and accepts_engine(node, SSH_ENGINE)
            and self._is_off(node)
        }
        return bool(names) and not names.isdisjoint(find_candidates(self._fleet, submission.spec.where))

    def _may_wake(self, name: str) -> bool:
        """Whether a node is being woken, or will be for the attempts that it has."""
        node = self._fleet.nodes.get(name)
        attempts = self._context.tracker.node(name).attempts.values()
        return name in self._waking or bool(
            node
            and attempts
            and self._is_off(node)
            and (node.auto_power or self._fleet.status(name).verdict.asleep)
            and any(attempt.handed_over or attempt.ended or not attempt.is_reported for attempt in attempts)
        )

    def _wake_holders(self) -> None:
        for name, record in self._context.tracker.nodes():
            if self._may_wake(name):
                record.unresponsive_for = 0.0
                if name not in self._waking:
                    self._waking.add(name)
                    self._context.spawn(self._wake(self._fleet.nodes[name]))
            elif record.attempts and name in self._fleet.nodes:
                status = self._fleet.status(name)
                if status.verdict.asleep and status.reach.pending:  # it is woken as soon as it is known to be off
                    record.unresponsive_for = 0.0

    def _wake_needed(self, nodes: Sequence[Node]) -> None:
        now = time.time()
        restrictions = self._context.queue.node_restrictions()
        waited = self._waited
        self._waited = {submission.number for submission in self.ready}
        self._considered = {*waited, *(node.name for node in nodes if self._is_off(node))}
        waiting = [submission for submission in self.ready if submission.number in waited]
        if not waiting:
            return
        offers = {offer.node: offer for offer in self._place_step.offers(self._fleet.nodes, restrictions, now)}
        available = {
            node.name: node
            for node in nodes
            if self._is_off(node) and not (node.name in restrictions and restrictions[node.name].closed(now))
        }
        # A node that is about to offer its resources counts like one that is being woken.
        coming = {name for name, offer in offers.items() if offer.is_pending} | self._waking
        for submission in sorted(waiting, key=lambda other: (-other.priority, other.submitted))[:_MAX_SUBMISSIONS]:
            spec, allowed = submission.spec, array_allowance(submission)
            if limit_obstacle(submission, self._place_step.licences()) or (
                spec.idle and hours_obstacle(spec.idle, now)
            ):
                continue
            missing = spec.nodes * (len(submission.ready) if allowed < 0 else min(allowed, len(submission.ready)))
            names = [name for name in find_candidates(self._fleet, spec.where) if name in offers]
            if spec.nodes > 1:
                missing -= sum(not find_obstacles(spec, offers[name], True, now) for name in names)
            for name in sorted(names, key=lambda name: name not in coming):
                is_usable = name in available and submission.number not in self._useless.get(name, ())
                if missing <= 0 or not (name in coming or is_usable):
                    continue
                node = self._fleet.nodes[name]
                fitting = _count_fitting(spec.needs, node, self._machines.get(node))
                if not fitting:
                    continue
                missing -= 1 if spec.nodes > 1 else fitting
                if name not in coming:
                    coming.add(name)
                    self._waking.add(name)
                    self._context.spawn(self._wake(node))

    def _is_off(self, node: Node) -> bool:
        status = self._fleet.status(node.name)
        is_due = loop_time() >= self._not_before.get(node.name, 0) and node.name not in self._place_step.falling_asleep
        return is_due and status.reach.failed in (Layer.ICMP, Layer.TCP) and not status.verdict.maintenance

    async def _wake(self, node: Node) -> None:
        try:
            async with self._fleet.hold_connections() as pool:
                wake = Wake()
                outcome = (await self._fleet.operations.run(wake, [node.name]))[node.name]
                self._not_before[node.name] = loop_time() + (30 if outcome.ok else RETRY_AFTER)
                if not outcome.ok:
                    self._context.on_warning(node.name, wake.describe(outcome))
                    return
                if outcome.status is Status.CHANGED and node.auto_power:
                    period = await read_period(await pool.connect(node))
                    await asyncio.to_thread(self._machines.update, [(node, {"woken": period})])
                    self._woken.add(node.name)
                self._used.pop(node.name, None)
                self._fleet.live.retry(node.name)
                await asyncio.sleep(3 * INTERVAL)  # until the monitor has it
        except UnknownNodeError:  # it has left the inventory
            pass
        finally:
            self._waking.discard(node.name)

    def _sleep_unused(self, nodes: Sequence[Node]) -> None:
        for node in nodes:
            name = node.name
            record = self._context.tracker.node(node.name)
            status = self._fleet.status(node.name)
            if record.attempts or not status.reach.up or self._used.get(name, (-1,))[0] != record.version:
                self._used[name] = record.version, loop_time()
            elif loop_time() - self._used[name][1] >= self._context.settings.sleep_after:
                is_busy = name in self._waking or name in self._place_step.falling_asleep or status.verdict.maintenance
                if self._machines.get(node).woken and not is_busy:
                    self._place_step.falling_asleep.add(name)
                    self._context.spawn(self._sleep(node))

    async def _sleep(self, node: Node) -> None:
        try:
            async with self._fleet.hold_connections() as pool:
                woken = self._machines.get(node).woken
                if await read_period(await pool.connect(node)) == woken:  # otherwise someone else has woken it since
                    others = [other.name for other in self._fleet.nodes.values() if self._machines.get(other).woken]
                    # A node that has never been suspended was off.
                    sleep = Sleep(off=woken.endswith(":0"), others=others, unattended=True)
                    outcome = (await self._fleet.operations.run(sleep, [node.name]))[node.name]
                    if not outcome.ok:
                        if self._reported.get(node.name) is not outcome.cause:
                            self._reported[node.name] = outcome.cause
                            self._context.on_warning(node.name, sleep.describe(outcome))
                        return
                    self._useless[node.name] = {other.number for other in self.ready if not other.spec.idle}
                self._woken.discard(node.name)
                await asyncio.to_thread(self._machines.update, [(node, {"woken": ""})])
                await asyncio.sleep(3 * INTERVAL)  # until the monitor has noticed
        except (SshError, UnknownNodeError):  # it is down already, or has left the inventory
            pass
        finally:
            self._used.pop(node.name, None)
            self._place_step.falling_asleep.discard(node.name)


def _count_fitting(needs: Needs, node: Node, machine: Machine) -> int:
    """Estimate how many such jobs the node can run at once; one if it has never been seen."""
    slots = configured_slots(node)
    cpus = machine.cpus if slots is None else slots
    ratios = [cpus / needs.cpus] if needs.cpus and (cpus or slots is not None) else []
    if machine.cpus:
        pairs = (machine.memory, needs.memory), (machine.gpus, needs.gpu_amount)
        ratios += [total / wanted for total, wanted in pairs if wanted]
    return math.floor(min(ratios, default=1) + 1e-9)
