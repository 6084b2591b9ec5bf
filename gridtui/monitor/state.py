"""What a monitor knows about one node, and the interface of the sources that feed it.

A *source* delivers pings and samples: over SSH, from worker processes, from another gridtui or from Prometheus. The
*host* is the monitor, which is told of each change. A node's *reach* says whether it is up, and its *verdict* says how
healthy it is. An *outage* is a failure of the source, not of the node. The *boot clock* counts the seconds since this
machine has booted, and cannot be set.

The *controller* is this machine. A node that is down is *blamed* on the gateway or controller whose failure explains
that. A *mute*, such as a silence, suppresses a node's alert. A sample has *metrics*, which are numbers, and *parts*,
which are detailed results by name. Its part `pending` is true while a command, such as a custom check, has no result.
"""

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
    NETWORK_LAYERS,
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
from .reboots import Reboot, list_reboot_events, restore_reboots

if TYPE_CHECKING:
    from ..errors import SshError
    from ..settings import Intervals
    from ..ssh import Connection

PING_WINDOW = 60
"""Pings used for statistics: one minute at the default interval."""
GAP_MARGIN = 3.0
"""Seconds, beyond three intervals and a timeout, before late values count as a gap."""
_COSTLY_METRICS = ("cpu.core", *MEASURED_BY_MONITOR - {"loss"})
"""Computed for each sample only if one of them has a rule."""
_MIN_PINGS_FOR_RATES = 20
"""Pings after which the statistics of a ping-only host count. One lost ping of the first few is not a rate."""


class NodeHost(Protocol):
    """The part of `Monitor` that nodes and sources use."""

    intervals: Intervals
    skew: float
    """Seconds that the controller's clock is behind most nodes; 0 if it is correct."""
    asks_about_host_keys: bool
    """Whether a person will be asked to trust the host key of a new node."""

    def emit(self, event: Event) -> None:
        """Log an event, and pass it to the monitor's readers."""

    def on_change(self, watch: MonitoredNode) -> None:
        """Handle a change of the node's status and possibly its verdict."""


class NodeSource(Protocol):
    """Feeds the nodes of a monitor."""

    @property
    def method(self) -> PingMethod:
        """How this source measures round trips."""

    def add(self, node: Node, rules: health.Rules, host: NodeHost) -> MonitoredNode:
        """Return a new state for the node, and feed it from the next iteration of the event loop."""

    def remove(self, name: str) -> None:
        """Stop feeding a node."""

    async def close(self) -> None:
        """Stop feeding all nodes."""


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
    """Return a sample's metrics as a plain dictionary where possible, which is faster to read.

    It may lack `cpu.core`, which is computed only on demand.
    """
    return sample.metrics.eager if type(sample.metrics) is SampleMetrics else sample.metrics


def copy_metrics(sample: Sample) -> dict[str, float]:
    """Like `dict(sample.metrics)`, without a Python call per metric."""
    metrics = dict(get_eager_metrics(sample))
    busiest_core = sample.metrics.get("cpu.core")
    if busiest_core is not None:
        metrics["cpu.core"] = busiest_core
    return metrics


class MonitoredNode:
    """One node's reachability, sample, facts, history and verdict."""

    __slots__ = (
        "_host",
        "_last_ping_at",
        "_last_reply_at",
        "_recent",
        "_sampled_at",
        "facts",
        "history",
        "is_rebooting",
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
        "unwatched_until",
    )  # fmt: skip

    def __init__(self, node: Node, rules: health.Rules, host: NodeHost, method: PingMethod = PingMethod.ICMP) -> None:
        self.node = node
        self.rules = rules
        self.method = method
        self.ring = PingBuffer()
        """The recent round trips, for plots."""
        self.history = MetricBuffer()
        self.facts: Facts | None = None
        self.sample: Sample | None = None
        self._sampled_at = 0.0
        """When `sample` arrived, on the boot clock."""
        now = time.time()
        self._last_ping_at = now
        self._last_reply_at = 0.0
        self.reach = Reach(time=now, pending=True, method=self.method)
        # Evaluating the pending reach gives the first verdict the node's maintenance flag.
        blank_state = health.HealthState.blank(node.name, now)
        self.state = health.evaluate(blank_state, health.Observation(reach=self.reach, time=now), rules)
        """The node's own verdict, and the counts behind it. `verdict.known` is false until the first observation."""
        self.published: Verdict = self.state.verdict
        """The verdict with blame and mutes applied; set by `Monitor`."""
        self.unwatched_until = now
        """When this process has last been unable to observe the node: its start, a suspend, or a lost network."""
        self.outage = ""
        """Why the source cannot observe the node; '' if it can."""
        self.setup_error: SshError | None = None
        """While the node is down: the error, if the user must fix it."""
        self.remembered: NodeMemory | None = None
        """What was known before the first observation. The node is pending until then, and continues from it."""
        self.reboots: Sequence[Reboot] = ()
        self.posture: PostureDigest | None = None
        self.is_rebooting = False
        """See `health.Observation.is_rebooting`; set by `Monitor`."""
        self._recent = ping.RoundTripRing(PING_WINDOW)
        """The recent round trips, for statistics."""
        self._host = host

    def status(self) -> Status:
        """Return a snapshot of the node.

        During an outage, the node is UNKNOWN, without values, and blamed on the controller.
        """
        if not self.outage:
            return Status(self.node, self.reach, self.trips(), self.published, self.sample, self.facts)

        # `PROBE` is the rule that a node must deliver samples.
        reason = Reason(PROBE, State.UNKNOWN, self.outage, self.reach.time)
        verdict = replace(
            self.published,
            state=reason.state,
            since=reason.since,
            layer=None,
            reasons=(reason,),
            blamed=health.CONTROLLER,
        )
        return Status(self.node, self.reach, RoundTrips(self.method), verdict, sample=None, facts=self.facts)

    def trips(self) -> RoundTrips:
        """Return the statistics of the recent pings."""
        return self._recent.trips(self.method)

    def echoes(self) -> Sequence[float]:
        """Return the recent round trips, oldest first.

        A value is infinite if the ping was lost, and NaN if it was not sent (during a suspend, for example).
        """
        # `values` appends a NaN for each ping that was due since the last one.
        return self.ring.values(self._count_unsent())

    def count_missed_samples(self) -> int:
        """Count the samples that were due since the last one, which plots show as a gap."""
        if self.sample and self.reach.up:
            return self._count_missed(self.sample.time, self.sample_interval)

        times = self.history.times()
        if not times:
            return 0
        # The node is down or has just been added again. That leaves a gap of at least one sample, however short it was.
        intervals = round((time.time() - times[-1]) / self.sample_interval)
        return max(1, intervals - 1)  # two samples that are N intervals apart lack N - 1 between them

    def copy_history(self, wanted: Container[str]) -> LiveHistory:
        """Return a copy of the recent values, for plots. Series without any value are left out.

        `wanted` has names of series such as `cpu` and `disk:/home`, and prefixes such as `disk:` for all objects.
        """
        times = self.history.times()
        series = {
            name: TimedValues(times, self.history.values(name), self.sample_interval)
            for name in PLOTTED_METRICS
            if name in wanted
        }
        if "rtt" in wanted:
            series["rtt"] = self._copy_round_trips()
        if "loss" in wanted:
            series["loss"] = self._copy_losses()
        series |= self._copy_object_series(wanted)

        filled_series = {name: values for name, values in series.items() if values.times}
        return LiveHistory(filled_series, tuple(self.history.presence))  # `presence` says when the node was up or down

    def _copy_round_trips(self) -> TimedValues:
        """Return the series `rtt`, in which a lost ping is NaN."""
        round_trips = [math.nan if rtt == math.inf else rtt for rtt in self.ring.values()]
        return TimedValues(self.ring.times(), round_trips, self._ping_interval)

    def _copy_losses(self) -> TimedValues:
        """Return the series `loss`, in which a lost ping is 100 percent."""
        losses = [100.0 if rtt == math.inf else 0.0 for rtt in self.ring.values()]
        return TimedValues(self.ring.times(), losses, self._ping_interval)

    def _copy_object_series(self, wanted: Container[str]) -> dict[str, TimedValues]:
        """Return the `wanted` series of single file systems and GPUs, such as `disk:/home`."""
        rows = self.history.objects  # each is a time and the values then, such as `{"disk:/home": 81.0}`
        times = [when for when, _ in rows]
        interval = max(self.sample_interval, OBJECT_INTERVAL)
        names: set[str] = set()
        for _, values in rows:
            names.update(values)

        series = {}
        for name in names:
            prefix = name[: name.find(":") + 1]  # such as `disk:`
            if name in wanted or prefix in wanted:
                column = [values.get(name, math.nan) for _, values in rows]
                series[name] = TimedValues(times, column, interval)
        return series

    def _count_unsent(self) -> int:
        """Count the pings that were due since the last one."""
        return 0 if self.node.local else self._count_missed(self._last_ping_at, self._ping_interval)

    @property
    def _ping_interval(self) -> float:
        """Seconds between pings."""
        if self.method is PingMethod.SSH:  # the samples serve as pings
            return self.sample_interval
        return self.node.ping_interval or self._host.intervals.ping

    @property
    def sample_interval(self) -> float:
        """Seconds between samples."""
        return self.node.interval or self._host.intervals.fast

    def _count_missed(self, since: float, interval: float) -> int:
        """Count the values that were due since a time; 0 if they may only be late.

        This uses the wall clock, which keeps running during a suspend.
        """
        pause = time.time() - since
        tolerated_pause = self._host.intervals.ping_timeout + 3 * interval + GAP_MARGIN
        if pause > tolerated_pause:
            return int(pause / interval) - 1  # a pause of N intervals lacks N - 1 values
        return 0

    @property
    def sample_age(self) -> float:
        """Seconds since the last sample; infinite if there is none.

        Of two clocks, the one that shows more counts. The wall clock can be set back, and the boot clock stops while a
        virtual machine is paused.
        """
        if self.sample is None:
            return math.inf
        by_wall_clock = time.time() - self.sample.time
        by_boot_clock = platform.read_boot_clock() - self._sampled_at
        return max(by_wall_clock, by_boot_clock)

    @property
    def silent(self) -> bool:
        """Whether the node is down, having failed at ICMP or TCP, and its latest ping was not answered either."""
        return self.state.verdict.layer in NETWORK_LAYERS and not self.answering

    @property
    def is_complete(self) -> bool:
        """Whether every command that is due, such as a custom check, has run at least once.

        Before that, a missing problem is not a recovery.
        """
        return not (self.sample and self.sample.parts.get("pending"))

    # ---- memory ----

    def restore(self, memory: NodeMemory | None, posture: PostureDigest | None) -> None:
        """Continue from what was known about the node before this monitor observed it."""
        self.remembered = memory
        self.reboots = memory.reboots if memory else ()
        self.posture = posture

    @property
    def last_state(self) -> health.HealthState | None:
        """The health after the latest observation, by this or an earlier process; None if there was none.

        If it is from this process, its verdict has no blame and no mutes.
        """
        if not self.state.verdict.known:
            return self.remembered.health if self.remembered else None
        if self.sample and self.sample.time > self.state.time:
            # A worker process reports the state only when it changes. So the state was still valid at the time of the
            # latest sample. `source_rules` records that it is also valid under the current rules.
            return replace(self.state, time=self.sample.time, source_rules=self.rules.metrics)
        return self.state

    def remember(self) -> NodeMemory | None:
        """Return what this process has observed, for storing it; None if it has not observed the node yet."""
        if not self.state.verdict.known:
            return None
        state = self.last_state
        if state is None:  # only for the type checker: an observed node has a state
            return None

        # `state` has the node's own verdict. Store it with the blame and the mutes that the monitor has added.
        published = self.published
        if published is not state.verdict:
            verdict = replace(
                state.verdict, blamed=published.blamed, mute=published.mute, maintenance=published.maintenance
            )
            state = replace(state, verdict=verdict)

        # `NodeMemory.counters` also holds the results of the node's commands, such as custom checks.
        commands = self.describe_commands() if self.sample else None
        # A reboot is announced with the next sample. If it were stored before that, a restart would never announce it.
        has_unannounced_reboot = bool(list_reboot_events(self.reboots, restore_reboots(commands)))
        if not commands or has_unannounced_reboot:
            return NodeMemory(state)
        return NodeMemory(state, {"commands": commands})

    # ---- observations ----

    def set_posture(self, posture: PostureDigest | None) -> None:
        """Set the summary of the node's last security scan, which the rules see with the next sample."""
        self.posture = posture

    def set_rebooting(self, is_rebooting: bool) -> None:
        """Say whether a planned reboot explains the failures in the next observations."""
        self.is_rebooting = is_rebooting

    def set_facts(self, facts: Facts) -> None:
        """Store the node's facts, such as its kernel and hardware, and announce them."""
        self.facts = facts
        self._host.emit(FactsReceived(self.node.name, facts))
        self._host.on_change(self)

    def add_ping(self, rtt: float | None) -> None:
        """Record a round trip in seconds, or None for a lost ping. After a pause, record the gap first."""
        now = time.time()
        if now - self._last_ping_at > GAP_MARGIN:  # only a quick test; `_count_unsent` decides
            self.ring.add_gap(self._count_unsent())
        self._last_ping_at = now
        if rtt is not None:
            self._last_reply_at = now
        self.ring.add(rtt, now)
        self._recent.add(rtt)

    def add_sample(self, sample: Sample, rechecked: Container[str] = ()) -> None:
        """Record a sample, mark the node as up, and evaluate its health.

        `rechecked` has the metrics that were measured again after an action on the node; see `health.Observation`.
        """
        is_first = self.sample is None  # a first sample has no rates
        is_partial = is_first or bool(sample.parts.get("pending"))
        self._store_sample(sample)
        if not self.reach.up:
            self.reach = Reach(sample.time, method=self.method)

        # Add the ping statistics. To save time, compute the costly metrics only if one of them has a rule.
        metrics_with_rules = self.rules.zones.keys()  # `zones` has the acceptable values of each metric
        if metrics_with_rules.isdisjoint(_COSTLY_METRICS):
            metrics = dict(get_eager_metrics(sample))
            loss = self._recent.loss
            if loss is not None:
                metrics["loss"] = loss
        else:
            metrics = copy_metrics(sample) | trip_metrics(self.trips())
        if self._host.skew and "clock" in metrics:
            metrics["clock"] -= self._host.skew  # that much of the node's offset is the controller's fault
        parts = sample.parts
        # Add the results of the last security scan, unless the node has sent no values at all.
        if self.posture and sample.metrics:
            metrics |= self.posture.metrics()
            if self.posture.worse:  # the regressions since the previous security scan, which the alert names
                parts = {**parts, "posture": self.posture.worse}

        observation = health.Observation(
            self.reach,
            metrics,
            parts,
            sample.time,
            rechecked=rechecked,
            is_partial=is_partial,
            boot_clock=self._sampled_at,
        )
        self.evaluate(observation)

    def _store_sample(self, sample: Sample) -> None:
        """Keep a sample as the latest one, announce the reboots that are new in it, and add it to the history.

        If the node was not up before this sample, its ping statistics start again.
        """
        self.history.add_gap(self.count_missed_samples())
        self.sample = sample
        self._sampled_at = platform.read_boot_clock()

        reboots = sample.parts.get("reboots", self.reboots)
        if reboots is not self.reboots:  # only a quick test; `list_reboot_events` finds the new ones
            for event in list_reboot_events(self.reboots, reboots):
                self._host.emit(event)
            self.reboots = reboots

        self.history.add(get_eager_metrics(sample), sample.time)
        self.history.add_objects(sample.parts, sample.time)
        if not self.reach.up:
            # Pings lost while the node was down must not raise a loss alert.
            self._recent = ping.RoundTripRing(PING_WINDOW)

    def mark_answering(self, checks: Sample | None = None) -> None:
        """Mark a ping-only host as up, and evaluate its health by the ping statistics and the results of `checks`."""
        now = time.time()
        if not self.reach.up:
            self.reach = Reach(now, method=self.method)
            # If it was observed before, it was down. The pings lost meanwhile must not raise a loss alert.
            if self.state.seen:
                self._recent = ping.RoundTripRing(PING_WINDOW)
        trips = self.trips()
        metrics = trip_metrics(trips) if trips.sent >= _MIN_PINGS_FOR_RATES else {}
        if checks is None:
            self._observe_reach(now, metrics)
            return

        self._store_checks(checks)
        observation = health.Observation(
            self.reach,
            {**checks.metrics, **metrics},
            checks.parts,
            now,
            is_partial=not self.is_complete,
            boot_clock=self._sampled_at,
        )
        self.evaluate(observation)

    def _store_checks(self, checks: Sample) -> None:
        """Keep the sample of a ping-only host, which has only the results of its checks, and nothing to plot."""
        self.sample = checks
        self._sampled_at = platform.read_boot_clock()

    def mark_down(
        self,
        layer: Layer,
        error: str,
        setup_error: SshError | None = None,
        needs_login: bool = False,
        *,
        tcp_failure: TcpFailure | None = None,
    ) -> None:
        """Record that the node cannot be reached, and at which layer that fails.

        The same failure as before keeps its start time. `setup_error` is an error that the user must fix.
        `needs_login` says that the login waits for a person. `tcp_failure` is set if the connection was refused or got
        no reply.
        """
        now = time.time()
        self.setup_error = setup_error
        if self.reach.failed is not layer or self.reach.error != error:
            self.reach = Reach(now, layer, error, self.method, needs_login=needs_login, tcp_failure=tcp_failure)
        self._observe_reach(now)

    def mark_unknown(self, error: str) -> None:
        """Raise an UNKNOWN alert for a node about which the source has no data. `error` says why."""
        now = time.time()
        if not self.reach.pending or self.reach.error != error:
            # A reach that is pending and has an error means that the node cannot be observed.
            self.reach = Reach(now, failed=None, error=error, method=self.method, pending=True)
        self.sample = None
        self._observe_reach(now)

    def _observe_reach(self, now: float, metrics: Mapping[str, float] | None = None) -> None:
        """Evaluate the health after an observation without a sample. `metrics` are ping statistics."""
        observation = health.Observation(
            self.reach, metrics, time=now, boot_clock=platform.read_boot_clock(), last_reply=self._last_reply_at
        )
        self.evaluate(observation)

    def mark_unobserved(self, outage: str) -> None:
        """Show the node as unknown and without values until the next observation.

        `outage` says why the source has failed, and becomes one alert of the controller. The node's own alerts and
        acknowledgements continue afterwards.
        """
        if outage != self.outage:
            self.outage = outage
            self.reach = Reach(time.time(), error=outage, method=self.method, pending=True)
            self._host.on_change(self)

    def evaluate(self, observation: health.Observation) -> None:
        """Apply an observation to the health state, and tell the host. The first one continues the remembered state."""
        self.outage = ""  # the source works, as it has delivered this
        if self.remembered and not self.state.verdict.known:  # this is the first observation
            self.state = resume(self.remembered.health, self.rules, observation.time, observation.boot_clock)
        if self.is_rebooting:
            observation = replace(observation, is_rebooting=True)
        self.state = health.evaluate(self.state, observation, self.rules)
        self._host.on_change(self)

    # ---- for sources to extend ----

    @property
    def route(self) -> str | None:
        """The local address from which the node is reached, if that is known; see `health.find_lost_routes`."""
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
        if node.ping_only and not rules.checks:
            self.sample = None  # it had only the results of the checks
        self.state = replace(self.state, verdict=replace(self.state.verdict, maintenance=node.maintenance))
        self._host.on_change(self)

    def describe_commands(self) -> object:
        """Return `NodeCommands.to_json`, if this process runs the commands."""
        return None

    def drop_unmeasured(self, keys: Container[str]) -> None:
        """End the problems in `keys`, if they are no longer measured."""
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
