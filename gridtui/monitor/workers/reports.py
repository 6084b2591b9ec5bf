"""Copy the state of a node from its worker to the main process.

`NodeReporter` sends *reports* from the worker, and `MirroredNode` applies them in the main process. A report has the
*changes* since the previous one, by name, and the new sample if there is one. Messages name a node by a *number* that
the main process has given it.

A node's *reach* says whether it is reachable, and is *pending* until the node has been observed. An *outage* is a time
in which the main process hears nothing from the worker. The *verdict* is the node's health, with the reasons for it.
The *posture* is the summary of its last security scan. The *commands* are its custom checks and slow queries. The
*slow parts* of a sample are those that are measured less often, such as file systems.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Container, Mapping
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
"""A sample without its slow parts; see `_pack_sample`.

It has built-in types only, which pickle ten times faster than data classes.
"""
_NO_DEVICES = Devices()


class PingForwarder(PingBuffer):
    """Replaces the ping buffer of a worker's node, to forward each round trip."""

    __slots__ = ("_link", "_number")

    def __init__(self, number: int, link: WorkerLink) -> None:
        self._number = number
        self._link = link

    def add(self, rtt: float | None, time: float = math.nan) -> None:
        """Send a round trip, or None for a lost ping, unless the main process has fallen behind."""
        # NaN marks a gap in the measurements. The main process finds those itself.
        is_gap = rtt is not None and math.isnan(rtt)
        if not is_gap and not self._link.congested:
            self._link.send("ping", self._number, rtt)


class NodeReporter:
    """Reports one node to its `MirroredNode`."""

    __slots__ = ("_commands_version", "_link", "_number", "_sample", "_sent", "watch")

    def __init__(self, number: int, watch: MonitoredNode, link: WorkerLink) -> None:
        self.watch = watch
        """The worker's object that monitors the node."""
        self._number = number
        self._link = link
        self._sent: dict[str, Any] = {}
        """The latest value of each item of a report."""
        self._sample: Sample | None = None
        """The sample that was sent last."""
        self._commands_version: object = None
        """The commands are described again whenever this value changes; see `report`."""

    def report(self) -> None:
        """Send what has changed about the node since the previous report."""
        watch = self.watch
        state = watch.state
        current: dict[str, Any] = {
            "reach": (watch.reach, watch.method, watch.route),
            "facts": watch.facts,
            "setup": watch.setup_error,
            # Only these fields are compared, because the others change with every sample.
            "state": (state.verdict, state.reach, state.probe, state.levels),
        }

        packed_sample = None
        sample = watch.sample
        if sample is not None and sample is not self._sample:
            self._sample = sample
            if type(sample.parts) is SampleParts:
                packed_sample = _pack_sample(sample)
                current["slow"] = (sample.parts.known_devices, sample.parts.slow)
            else:  # the results of a ping-only host's checks
                packed_sample = (sample.time, sample.metrics)
                current["slow"] = (_NO_DEVICES, sample.parts)
            # Describing the commands is too costly for each sample. Do it once a minute, and when they may have news.
            minute = sample.time // 60
            have_all_commands_run = watch.is_complete
            commands_version = (minute, have_all_commands_run, len(state.verdict.reasons))
            if commands_version != self._commands_version:
                current["commands"] = watch.describe_commands()
                self._commands_version = commands_version

        changes = {}
        for name, value in current.items():
            sent_value = self._sent.get(name)
            if value is not sent_value and value != sent_value:  # `is` only saves time
                changes[name] = value
        self._sent.update(current)
        if "state" in changes:
            changes["state"] = replace(state, source_rules=None)  # the whole state, except for a cache
        self._link.send("report", self._number, changes, packed_sample)


def _pack_sample(sample: Sample) -> PackedSample:
    """Return the fields of a sample from the probe loop that are new each time. `MirroredNode` puts them together."""
    parts = sample.parts
    metrics = sample.metrics
    assert type(parts) is SampleParts
    assert type(metrics) is SampleMetrics
    cost = (sample.cost.node_cpu, sample.cost.bytes, sample.cost.seconds)
    old = parts.before  # the counters of the previous sample, from which rates are computed
    old_counters = (old.boot_id, old.uptime, old.times, old.stat, old.disks, old.nets) if old else None
    # `metrics.eager` has the numbers that are already computed, and `parts.text` is the node's unparsed output.
    # `parts.seconds` is the age of the old counters.
    return sample.time, sample.boot_id, metrics.eager, cost, parts.text, old_counters, parts.seconds


class MirroredNode(MonitoredNode):
    """The main process's copy of a node that a worker monitors. `send` passes a message to that worker."""

    def __init__(self, node: Node, rules: health.Rules, host: NodeHost, pool: Pool, send: Callable[..., None]) -> None:
        super().__init__(node, rules, host, PingMethod.LOCAL if node.local else PingMethod.ICMP)
        self._pool = pool
        self._send = send
        self._reported = self.reach
        """The reach that the worker has reported last. It differs from `reach` while the worker is out of order."""
        self._route: str | None = None
        self._devices = Devices()
        """The node's devices, as the worker last reported them. It reports them only when they change."""
        self._slow_parts: Mapping[str, Any] = NOTHING
        """The slow parts of the samples, which are also reported only when they change."""
        self._commands: object = None

    def assign(self, number: int) -> None:
        """Start monitoring in a new worker, which continues the node's alerts. `number` names the node in messages."""
        self._reported = Reach(self.reach.time, pending=True)
        self._send("add", number, _strip(self.node), self.rules)
        # Prefer what this process has observed. If it has observed nothing yet, use what was stored earlier.
        self._send_memory(self.remember() or self.remembered)
        if self.is_rebooting:
            self.set_rebooting(True)

    def restore(self, memory: NodeMemory | None, posture: PostureDigest | None) -> None:
        """Continue from what an earlier process knew about the node, here and in the worker."""
        super().restore(memory, posture)
        self._send_memory(memory)

    def _send_memory(self, memory: NodeMemory | None) -> None:
        """Give the worker the memory from which it should continue, and the posture."""
        if memory:
            state = replace(memory.health, source_rules=None)  # a cache that is of no use to another process
            memory = replace(memory, health=state)
        self._send("call", self.node.name, "restore", memory, self.posture)

    def set_posture(self, posture: PostureDigest | None) -> None:
        """Set the summary of the node's last security scan, here and in the worker."""
        super().set_posture(posture)
        self._send("call", self.node.name, "set_posture", posture)

    def set_rebooting(self, is_rebooting: bool) -> None:
        """Say whether a planned reboot explains the next failures, here and in the worker."""
        super().set_rebooting(is_rebooting)
        self._send("call", self.node.name, "set_rebooting", is_rebooting)

    def describe_commands(self) -> object:
        """Return the results of the node's custom checks and queries, as the worker last reported them."""
        return self._commands

    def apply(self, changes: dict[str, Any], packed: PackedSample | None) -> None:
        """Update this copy from a report: its `changes`, and its `packed` sample if it has a new one.

        Even an empty report ends an outage, if the current worker has observed the node.
        """
        if changes:
            self._apply_changes(changes)
        if packed and self.node.ping_only:
            time, metrics = packed
            self._store_checks(Sample(self.node.name, time, parts=self._slow_parts, metrics=metrics))
        elif packed:
            self._store_sample(self._unpack_sample(packed))
        # The reported reach is another object than ours if it is new, or if an outage has replaced ours.
        is_new = self._reported is not self.reach
        awaits_first_login = self._reported.needs_login and self.reach.pending
        if is_new and (awaits_first_login or not self._reported.pending):
            self.reach = self._reported
            self.outage = ""
            if self.reach.up:
                # This process has its own connection, which runs jobs. Let that reconnect without a pause.
                self._pool.wake(self.node)
        if "facts" in changes:
            self.set_facts(changes["facts"])
        self._host.on_change(self)  # tell the monitor that this node has a new status

    def _apply_changes(self, changes: dict[str, Any]) -> None:
        """Adopt the changed items of a report, except the facts. `apply` sets those last, as they cause an event."""
        if "reach" in changes:
            self._reported, self.method, self._route = changes["reach"]
        if "setup" in changes:
            self.setup_error = changes["setup"]
        if "slow" in changes:
            self._devices, self._slow_parts = changes["slow"]
        if "commands" in changes:
            self._commands = changes["commands"]
        if "state" in changes and changes["state"].verdict.known:  # a new worker begins without a verdict
            self.state = changes["state"]

        verdict = self.state.verdict
        if verdict.maintenance != self.node.maintenance:  # the report was sent before the worker got an update
            self.state = replace(self.state, verdict=replace(verdict, maintenance=self.node.maintenance))

    def _unpack_sample(self, packed: PackedSample) -> Sample:
        """Build a sample from the result of `_pack_sample`, and from the slow parts that were reported last."""
        time, boot_id, metrics, cost, text, old_counters, seconds = packed
        before = Counters(*old_counters) if old_counters else None
        parts = SampleParts(text, before, seconds, self._devices, self._slow_parts)
        return Sample(self.node.name, time, boot_id, parts, SampleMetrics(metrics, parts), Cost(*cost))

    @property
    def route(self) -> str | None:
        return self._route

    @property
    def answering(self) -> bool:
        """Whether the node's name resolves and its latest ping was not lost."""
        if self._route == health.NO_DNS:
            return False
        latest_round_trips = self.ring.newest(1)
        return math.inf not in latest_round_trips  # a lost ping is stored as infinity

    def update(self, node: Node, rules: health.Rules) -> None:
        """Adopt a changed node that has the same login, here and in the worker."""
        self._send("call", node.name, "update", _strip(node), rules)
        super().update(node, rules)

    def drop_unmeasured(self, keys: Container[str]) -> None:
        """Have the worker end the problems in `keys`, if they are no longer measured."""
        self._send("call", self.node.name, "drop_unmeasured", keys)

    def refresh(self) -> None:
        """Have the worker take a full sample soon."""
        self._send("call", self.node.name, "refresh")

    def retry(self) -> None:
        """Have the worker reconnect now, even after a rejected login."""
        self._pool.forget(self.node)  # this process has remembered the rejection
        self._send("call", self.node.name, "retry")

    def wake(self) -> None:
        """Have the worker end the pause before its next attempt to connect."""
        self._send("call", self.node.name, "wake")

    def verify_reach(self) -> None:
        """Have the worker check whether the node is still reachable."""
        self._send("call", self.node.name, "verify_reach")

    def on_resume(self) -> None:
        """Tell the worker that this machine was suspended."""
        self._send("call", self.node.name, "on_resume")


def _strip(node: Node) -> Node:
    """Return a node without what a worker does not need. Its variables may hold secrets."""
    return replace(node, vars=NOTHING, labels=NOTHING, thresholds=NOTHING, groups=(), checks=())
