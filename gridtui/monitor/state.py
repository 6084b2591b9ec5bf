"""What a monitor knows about one node, and the interface of the sources that feed it."""

from __future__ import annotations

import math
import time
from collections.abc import Container, Mapping, Sequence
from dataclasses import replace
from typing import TYPE_CHECKING, Protocol

from .. import ping
from .._base import platform
from ..events import Event, FactsReceived
from ..model import (
    Facts,
    Layer,
    Node,
    PingMethod,
    Reach,
    Reason,
    RoundTrips,
    Sample,
    State,
    Status,
    TcpFailure,
    Verdict,
)
from ..model.metrics import MEASURED_BY_MONITOR
from . import health
from .health.evaluation import drop_unmeasured, resume
from .health.rules import PROBE
from .history import OBJECT_INTERVAL, PLOTTED_METRICS, LiveHistory, MetricBuffer, PingBuffer, TimedValues
from .memory import NodeMemory
from .posture_schedule import PostureDigest
from .probes.sampler import SampleMetrics
from .reboots import Reboot, list_reboot_events

if TYPE_CHECKING:
    from ..errors import SshError
    from ..settings import Intervals
    from ..ssh import Connection

PING_WINDOW = 60
"""Pings used for statistics: one minute at the default interval."""
GAP_MARGIN = 3.0
"""Seconds, beyond three intervals and a timeout, before late values count as a gap."""
NETWORK_LAYERS = (Layer.ICMP, Layer.TCP)
"""After a failure at these layers, a ping reply suggests that the node is back."""
_COSTLY_METRICS = ("cpu.core", *MEASURED_BY_MONITOR - {"loss"})
"""Computed for each sample only if one of them has a rule."""


class NodeHost(Protocol):
    """The part of `Monitor` that nodes and sources use."""

    intervals: Intervals
    skew: float
    """Seconds that the controller's clock is behind most nodes; 0 if it is correct."""

    def emit(self, event: Event) -> None: ...
    def on_change(self, watch: MonitoredNode) -> None:
        """Handle a change of the node's status and possibly its verdict."""


class NodeSource(Protocol):
    """Feeds the nodes of a monitor."""

    @property
    def method(self) -> PingMethod: ...

    def add(self, node: Node, rules: health.Rules, host: NodeHost) -> MonitoredNode:
        """Return a new state for the node, and feed it from the next iteration of the event loop."""

    def remove(self, name: str) -> None: ...
    async def close(self) -> None: ...


def trip_metrics(trips: RoundTrips) -> dict[str, float]:
    """Return the known ping metrics: times in seconds, `loss` in percent."""
    values = {
        "rtt": trips.last,
        "rtt.min": trips.min,
        "rtt.avg": trips.avg,
        "rtt.max": trips.max,
        "jitter": trips.jitter,
        "loss": trips.loss if trips.sent else None,
    }
    return {name: value for name, value in values.items() if value is not None}


def get_eager_metrics(sample: Sample) -> Mapping[str, float]:
    """Return at least all metrics but `cpu.core`, as a plain dictionary where possible."""
    return sample.metrics.eager if type(sample.metrics) is SampleMetrics else sample.metrics


def copy_metrics(sample: Sample) -> dict[str, float]:
    """Like `dict(sample.metrics)`, without a Python call per metric."""
    metrics = dict(get_eager_metrics(sample))
    busiest = sample.metrics.get("cpu.core")
    if busiest is not None:
        metrics["cpu.core"] = busiest
    return metrics


class MonitoredNode:
    """One node's reachability, sample, facts, history and verdict."""

    __slots__ = (
        "_host",
        "_last_ping_at",
        "_recent",
        "_sampled_at",
        "facts",
        "history",
        "method",
        "node",
        "outage",
        "posture",
        "published",
        "reach",
        "reboots",
        "remembered",
        "ring",
        "rules",
        "sample",
        "setup_error",
        "state",
    )  # fmt: skip

    def __init__(self, node: Node, rules: health.Rules, host: NodeHost, method: PingMethod = PingMethod.ICMP) -> None:
        self.node = node
        self.rules = rules
        self.method = method
        self.ring = PingBuffer()
        """For plots; statistics use `_recent`."""
        self.history = MetricBuffer()
        self.facts: Facts | None = None
        self.sample: Sample | None = None
        self._sampled_at = 0.0
        """When `sample` arrived, on the boot clock."""
        self._last_ping_at = now = time.time()
        self.reach = Reach(time=now, pending=True, method=self.method)
        self.state = health.evaluate(
            health.HealthState.blank(node.name, now), health.Observation(reach=self.reach, time=now), rules
        )
        self.published: Verdict = self.state.verdict
        """The verdict with blame and mutes applied; set by `Monitor`."""
        self.outage = ""
        """Why the source cannot observe the node."""
        self.setup_error: SshError | None = None
        """While the node is down: the error, if the user must fix it."""
        self.remembered: NodeMemory | None = None
        """What was known before the first observation. The node is pending until then, and continues from it."""
        self.reboots: Sequence[Reboot] = ()
        self.posture: PostureDigest | None = None
        self._recent = ping.RoundTripRing(PING_WINDOW)
        self._host = host

    def status(self) -> Status:
        if not self.outage:
            return Status(self.node, self.reach, self.trips(), self.published, self.sample, self.facts)
        reason = Reason(PROBE, State.UNKNOWN, self.outage, self.reach.time)
        verdict = replace(
            self.published,
            state=reason.state,
            since=reason.since,
            layer=None,
            reasons=(reason,),
            blamed=health.CONTROLLER,
        )
        return Status(self.node, self.reach, RoundTrips(self.method), verdict, None, self.facts)

    def trips(self) -> RoundTrips:
        return self._recent.trips(self.method)

    def echoes(self) -> Sequence[float]:
        """Return recent round trips, oldest first: infinite if lost, NaN if not sent (during a suspend, for example)."""
        return self.ring.values(self._count_unsent())

    def count_missed_samples(self) -> int:
        """Count the samples that were due since the last one."""
        if self.sample and self.reach.up:
            return self._count_missed(self.sample.time, self.sample_interval)
        times = self.history.times()
        return max(1, round((time.time() - times[-1]) / self.sample_interval) - 1) if times else 0

    def copy_history(self, wanted: Container[str]) -> LiveHistory:
        """`wanted` has names of series, and prefixes such as `disk:` for all objects."""
        history = self.history
        every = self.sample_interval
        times = history.times()
        series = {name: TimedValues(times, history.values(name), every) for name in PLOTTED_METRICS if name in wanted}
        if "rtt" in wanted:
            times = self.ring.times()
            pings = self.ring.values()
            pause = self._ping_interval
            series["rtt"] = TimedValues(times, [math.nan if rtt == math.inf else rtt for rtt in pings], pause)
            series["loss"] = TimedValues(times, [100.0 * (rtt == math.inf) for rtt in pings], pause)
        times = [when for when, _ in history.objects]
        for name in {name for _, values in history.objects for name in values}:
            if name in wanted or name[: name.find(":") + 1] in wanted:
                column = [values.get(name, math.nan) for _, values in history.objects]
                series[name] = TimedValues(times, column, max(every, OBJECT_INTERVAL))
        return LiveHistory({name: values for name, values in series.items() if values.times}, tuple(history.presence))

    def _count_unsent(self) -> int:
        return 0 if self.node.local else self._count_missed(self._last_ping_at, self._ping_interval)

    @property
    def _ping_interval(self) -> float:
        if self.method is PingMethod.SSH:
            return self.sample_interval
        return self.node.ping_interval or self._host.intervals.ping

    @property
    def sample_interval(self) -> float:
        return self.node.interval or self._host.intervals.fast

    def _count_missed(self, since: float, every: float) -> int:
        """Count the values missed since a time. Uses the wall clock, which keeps running during a suspend."""
        pause = time.time() - since
        return int(pause / every) - 1 if pause > self._host.intervals.ping_timeout + 3 * every + GAP_MARGIN else 0

    @property
    def sample_age(self) -> float:
        """Seconds since the last sample, by the clock that says more. The wall clock can be set back, and the other stops with a paused VM."""
        if self.sample is None:
            return math.inf
        return max(time.time() - self.sample.time, platform.read_boot_clock() - self._sampled_at)

    @property
    def silent(self) -> bool:
        """Whether the node is down and answers neither ping nor TCP."""
        return self.state.verdict.layer in NETWORK_LAYERS and not self.answering

    @property
    def is_complete(self) -> bool:
        """Whether every command that is due has run at least once. Before that, a missing problem is not a recovery."""
        return not (self.sample and self.sample.parts.get("pending"))

    # ---- memory ----

    def restore(self, memory: NodeMemory | None, posture: PostureDigest | None) -> None:
        self.remembered, self.reboots, self.posture = memory, memory.reboots if memory else (), posture

    @property
    def last_state(self) -> health.HealthState | None:
        """The state after the latest observation by any process, without blame and mutes if it was this one."""
        if not self.state.verdict.known:
            return self.remembered.health if self.remembered else None
        if self.sample and self.sample.time > self.state.time:  # a worker reports only changes of the state
            return replace(self.state, time=self.sample.time, source_rules=self.rules.metrics)
        return self.state

    def remember(self) -> NodeMemory | None:
        """Return what this process has observed."""
        if not self.state.verdict.known or (state := self.last_state) is None:
            return None
        shown = self.published
        if shown is not state.verdict:
            verdict = replace(state.verdict, blamed=shown.blamed, mute=shown.mute, maintenance=shown.maintenance)
            state = replace(state, verdict=verdict)
        commands = self.describe_commands() if self.sample else None
        return NodeMemory(state, {"commands": commands} if commands else {})

    # ---- observations ----

    def set_posture(self, posture: PostureDigest | None) -> None:
        self.posture = posture

    def set_facts(self, facts: Facts) -> None:
        self.facts = facts
        self._host.emit(FactsReceived(self.node.name, facts))
        self._host.on_change(self)

    def add_ping(self, rtt: float | None) -> None:
        now = time.time()
        if now - self._last_ping_at > GAP_MARGIN:
            self.ring.add_gap(self._count_unsent())
        self._last_ping_at = now
        self.ring.add(rtt, now)
        self._recent.add(rtt)

    def add_sample(self, sample: Sample, rechecked: Container[str] = ()) -> None:
        """Record a sample, which also marks the node as up. `rechecked`: see `health.Observation`."""
        is_partial = self.sample is None or bool(sample.parts.get("pending"))  # a first sample has no rates
        self._store_sample(sample)
        if not self.reach.up:
            self.reach = Reach(sample.time, method=self.method)
        if self.rules.zones.keys().isdisjoint(_COSTLY_METRICS):
            metrics = dict(get_eager_metrics(sample))
            loss = self._recent.loss
            if loss is not None:
                metrics["loss"] = loss
        else:
            metrics = copy_metrics(sample) | trip_metrics(self.trips())
        if self._host.skew and "clock" in metrics:
            metrics["clock"] -= self._host.skew
        parts = sample.parts
        if self.posture and sample.metrics:
            metrics |= self.posture.metrics()
            parts = {**parts, "posture": self.posture.worse} if self.posture.worse else parts
        self.evaluate(
            health.Observation(self.reach, metrics, parts, sample.time, False, rechecked, is_partial, self._sampled_at)
        )

    def _store_sample(self, sample: Sample) -> None:
        self.history.add_gap(self.count_missed_samples())
        self.sample = sample
        self._sampled_at = platform.read_boot_clock()
        reboots = sample.parts.get("reboots", self.reboots)
        if reboots is not self.reboots:
            for event in list_reboot_events(self.reboots, reboots):
                self._host.emit(event)
            self.reboots = reboots
        self.history.add(get_eager_metrics(sample), sample.time)
        self.history.add_objects(sample.parts, sample.time)
        if not self.reach.up:
            # Pings lost while the node was down must not raise a loss alert.
            self._recent = ping.RoundTripRing(PING_WINDOW)

    def mark_answering(self) -> None:
        """Record a ping reply of a host that has no samples."""
        now = time.time()
        if not self.reach.up:
            self.reach = Reach(now, method=self.method)
            if self.state.seen:
                self._recent = ping.RoundTripRing(PING_WINDOW)
        trips = self.trips()
        # One lost ping of the first few is not a rate.
        self._observe_reach(now, trip_metrics(trips) if trips.sent >= 20 else {})

    def mark_down(
        self,
        layer: Layer,
        error: str,
        setup_error: SshError | None = None,
        needs_login: bool = False,
        *,
        tcp_failure: TcpFailure | None = None,
    ) -> None:
        now = time.time()
        self.setup_error = setup_error
        if self.reach.failed is not layer or self.reach.error != error:
            self.reach = Reach(now, layer, error, self.method, needs_login=needs_login, tcp_failure=tcp_failure)
        self._observe_reach(now)

    def mark_unknown(self, error: str) -> None:
        """Raise an UNKNOWN alert for a node about which the source has no data."""
        now = time.time()
        if not self.reach.pending or self.reach.error != error:
            self.reach = Reach(now, None, error, self.method, pending=True)
        self.sample = None
        self._observe_reach(now)

    def _observe_reach(self, now: float, metrics: Mapping[str, float] | None = None) -> None:
        self.evaluate(health.Observation(self.reach, metrics, time=now, boot_clock=platform.read_boot_clock()))

    def mark_unobserved(self, outage: str) -> None:
        """Show the node as unknown and without values until the next observation.

        `outage` becomes one alert of the controller. The node's own alerts and acknowledgements continue afterwards.
        """
        if outage != self.outage:
            self.outage = outage
            self.reach = Reach(time.time(), error=outage, method=self.method, pending=True)
            self._host.on_change(self)

    def evaluate(self, observation: health.Observation) -> None:
        self.outage = ""
        if self.remembered and not self.state.verdict.known:
            self.state = resume(self.remembered.health, self.rules, observation.time, observation.boot_clock)
        self.state = health.evaluate(self.state, observation, self.rules)
        self._host.on_change(self)

    # ---- for sources to extend ----

    @property
    def route(self) -> str | None:
        """The route as defined by `health.find_lost_routes`."""
        return None

    @property
    def answering(self) -> bool:
        """Whether the latest ping was answered, or the node is not pinged."""
        return True

    @property
    def connection(self) -> Connection | None:
        """The connection that delivers the samples, if this process has it."""
        return None

    def update(self, node: Node, rules: health.Rules) -> None:
        """Adopt a changed node that has the same login."""
        self.node = node
        self.rules = rules
        self.state = replace(self.state, verdict=replace(self.state.verdict, maintenance=node.maintenance))
        self._host.on_change(self)

    def describe_commands(self) -> object:
        """Return `NodeCommands.to_json`, if this process runs the commands."""
        return None

    def drop_unmeasured(self, keys: Container[str]) -> None:
        self.state = drop_unmeasured(self.state, keys)

    def refresh(self) -> None:
        """Take a full sample soon, if the node is connected."""

    def retry(self) -> None:
        """Reconnect now, even after a rejected login."""

    def wake(self) -> None:
        """End the pause before the next connection attempt."""

    def verify_reach(self) -> None:
        """Check whether the node is still reachable."""

    def on_resume(self) -> None:
        """Handle the end of a suspend of the controller."""
