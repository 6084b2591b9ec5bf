"""Copy the state of a node from its worker to the main process. A report has only what changed since the previous one."""

from __future__ import annotations

import math
from collections.abc import Callable, Container
from dataclasses import replace
from typing import TYPE_CHECKING, Any

from ...model import NOTHING, Cost, Node, PingMethod, Reach, Sample
from .. import health
from ..history import PingBuffer
from ..probes.devices import Devices
from ..probes.sampler import Counters, SampleMetrics, SampleParts
from ..state import MonitoredNode, NodeHost
from .link import WorkerLink

if TYPE_CHECKING:
    from ...ssh import Pool
    from ..memory import NodeMemory
    from ..posture_schedule import PostureDigest

PackedSample = tuple[Any, ...]
"""Built-in types only, which pickle ten times faster than data classes."""


class PingForwarder(PingBuffer):
    """Replaces the ping buffer of a worker's node, to forward each round trip."""

    __slots__ = ("_link", "_number")

    def __init__(self, number: int, link: WorkerLink) -> None:
        self._number = number
        self._link = link

    def add(self, rtt: float | None, time: float = math.nan) -> None:
        if not self._link.congested and not (rtt and math.isnan(rtt)):  # the main process finds gaps itself
            self._link.send("ping", self._number, rtt)


class NodeReporter:
    """Reports one node to its `MirroredNode`."""

    __slots__ = ("_commands_version", "_link", "_number", "_sample", "_sent", "watch")

    def __init__(self, number: int, watch: MonitoredNode, link: WorkerLink) -> None:
        self.watch = watch
        self._number = number
        self._link = link
        self._sent: dict[str, Any] = {}
        self._sample: Sample | None = None
        self._commands_version: object = None

    def report(self) -> None:
        watch = self.watch
        sent = self._sent
        packed = None
        state = watch.state
        sample = watch.sample
        current: dict[str, Any] = {
            "reach": (watch.reach, watch.method, watch.route),
            "facts": watch.facts,
            "setup": watch.setup_error,
            "state": (state.verdict, state.reach, state.probe, state.levels),  # the rest changes with every sample
        }
        if sample is not None and sample is not self._sample:
            self._sample = sample
            parts = sample.parts
            metrics = sample.metrics
            cost = sample.cost
            assert type(parts) is SampleParts
            assert type(metrics) is SampleMetrics
            current["slow"] = parts.known_devices, parts.slow
            version = sample.time // 60, watch.is_complete, len(state.verdict.reasons)
            if version != self._commands_version:  # too costly for each sample
                self._commands_version, current["commands"] = version, watch.describe_commands()
            old = parts.before
            before = old and (old.boot_id, old.uptime, old.times, old.stat, old.disks, old.nets)
            spent = cost.node_cpu, cost.bytes, cost.seconds
            packed = sample.time, sample.boot_id, metrics.eager, spent, parts.text, before, parts.seconds
        changes = {
            key: value for key, value in current.items() if value is not (last := sent.get(key)) and value != last
        }
        sent.update(current)
        if "state" in changes:
            changes["state"] = replace(state, source_rules=None)
        self._link.send("report", self._number, changes, packed)


class MirroredNode(MonitoredNode):
    """A node that a worker monitors. `send` passes a message to that worker."""

    def __init__(self, node: Node, rules: health.Rules, host: NodeHost, pool: Pool, send: Callable[..., None]) -> None:
        super().__init__(node, rules, host, PingMethod.LOCAL if node.local else PingMethod.ICMP)
        self._pool = pool
        self._send = send
        self._reported = self.reach
        """Differs from `reach` during an outage."""
        self._route: str | None = None
        self._slow = Devices(), NOTHING
        self._commands: object = None

    def assign(self, number: int) -> None:
        """Start monitoring in a new worker, which continues the node's alerts."""
        self._reported = Reach(self.reach.time, pending=True)
        self._send("add", number, _strip(self.node), self.rules)
        self._send_memory(self.remember() or self.remembered)

    def restore(self, memory: NodeMemory | None, posture: PostureDigest | None) -> None:
        super().restore(memory, posture)
        self._send_memory(memory)

    def _send_memory(self, memory: NodeMemory | None) -> None:
        if memory:
            memory = replace(memory, health=replace(memory.health, source_rules=None))
        self._send("call", self.node.name, "restore", memory, self.posture)

    def set_posture(self, posture: PostureDigest | None) -> None:
        super().set_posture(posture)
        self._send("call", self.node.name, "set_posture", posture)

    def describe_commands(self) -> object:
        return self._commands

    def apply(self, changes: dict[str, Any], packed: PackedSample | None) -> None:
        """Apply a report. An empty one ends an outage, if the current worker has observed the node."""
        if changes:
            self._reported, self.method, self._route = changes.get("reach", (self._reported, self.method, self._route))
            self.setup_error = changes.get("setup", self.setup_error)
            self._slow = changes.get("slow", self._slow)
            self._commands = changes.get("commands", self._commands)
            if "state" in changes and changes["state"].verdict.known:  # a new worker begins without a verdict
                self.state = changes["state"]
            if self.state.verdict.maintenance != self.node.maintenance:  # the report crossed an update
                self.state = replace(self.state, verdict=replace(self.state.verdict, maintenance=self.node.maintenance))
        if packed:
            time, boot_id, metrics, cost, text, before, seconds = packed
            parts = SampleParts(text, before and Counters(*before), seconds, *self._slow)
            self._store_sample(Sample(self.node.name, time, boot_id, parts, SampleMetrics(metrics, parts), Cost(*cost)))
        if self._reported is not self.reach and not self._reported.pending:
            self.reach = self._reported
            self.outage = ""
            if self.reach.up:
                self._pool.wake(self.node)  # for this process's own connection, which runs jobs
        if "facts" in changes:
            self.set_facts(changes["facts"])
        self._host.on_change(self)

    @property
    def route(self) -> str | None:
        return self._route

    @property
    def answering(self) -> bool:
        return self._route != health.NO_DNS and math.inf not in self.ring.newest(1)

    def update(self, node: Node, rules: health.Rules) -> None:
        self._send("call", node.name, "update", _strip(node), rules)
        super().update(node, rules)

    def drop_unmeasured(self, keys: Container[str]) -> None:
        self._send("call", self.node.name, "drop_unmeasured", keys)

    def refresh(self) -> None:
        self._send("call", self.node.name, "refresh")

    def retry(self) -> None:
        self._pool.forget(self.node)
        self._send("call", self.node.name, "retry")

    def wake(self) -> None:
        self._send("call", self.node.name, "wake")

    def verify_reach(self) -> None:
        self._send("call", self.node.name, "verify_reach")

    def on_resume(self) -> None:
        self._send("call", self.node.name, "on_resume")


def _strip(node: Node) -> Node:
    """Remove what a worker does not need. Variables may hold secrets."""
    return replace(node, vars=NOTHING, labels=NOTHING, thresholds=NOTHING, groups=(), checks=())
