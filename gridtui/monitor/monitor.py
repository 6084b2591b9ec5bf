"""Continuous monitoring: run one watcher per node, apply blame and mutes, and publish events and averages.

- A *watcher* (`MonitoredNode`, often `watch`) holds what is known about one node. A *source* feeds the watchers.
- A watcher judges its node alone (`watch.state.verdict`). The monitor adds blame and mutes, and *publishes* the result
  (`watch.published`). A verdict has a `layer` only while the node is down.
- A node that is down is *blamed* on its *parent*, such as a gateway, if that is down too. It is blamed on the
  *controller*, which is this machine, if the fault is here. A blamed node raises no alert of its own.
- To find the cause first, the publication of a verdict may be *deferred* for a few seconds.
- A node's *route* is the local address from which it is reached.
- A *mute* suppresses a node's alerts, as an acknowledgement or a silence does. An *outage* (`watch.outage`) is the
  reason why the source cannot observe a node. The node itself may be fine.
- `watch.history` buffers a node's recent samples for plots, and `watch.ring` its recent pings.
"""

from __future__ import annotations

import asyncio
import math
import time
from collections import Counter
from collections.abc import AsyncIterator, Callable, Iterable, Mapping, Sequence
from dataclasses import replace
from itertools import chain
from typing import Any

from .._base import platform
from .._base.ticks import wait_for_tick
from ..errors import StateError
from ..events import Event, MessageLogged, VerdictChanged
from ..model import NOTHING, Node, PingMethod, ReasonPhase, State, Status, Verdict, duration, login_key
from ..settings import Settings
from ..ssh import Pool
from . import health, shortage
from .bus import EventBus
from .health.causes import DownNode, has_own_cause, have_failed_together
from .health.evaluation import is_muted
from .health.mutes import is_planned_outage
from .history import BUFFER_LENGTH, CATCH_UP_TIME, PLOTTED_METRICS, Presence, find_presence
from .memory import NodeMemory, describe_controller, is_logged
from .mutes import MuteStore
from .posture_schedule import PostureDigest
from .state import MonitoredNode, NodeSource
from .watcher import SshSource
from .workers import choose_worker_count
from .workers.source import WorkerSource

NAN = math.nan
MAX_SAMPLE_AGE = 3.0
"""Sampling intervals after which a node's last sample is too old to be recorded."""


class SampleAverager:
    """Gives the recorder, which stores the long history, one value per metric since it last asked (in about 15 µs)."""

    def __init__(self, watch: Callable[[str], MonitoredNode], metrics: Sequence[str], fast: float) -> None:
        """`watch` returns a node's watcher. `fast` is the default sampling interval, in seconds."""
        self._watch = watch
        self._metrics = metrics
        self._default_interval = fast
        self._seen_counts: dict[str, tuple[int, int]] = {}
        """By node: how many samples and pings it had at the previous call."""

    def status(self, name: str) -> Status:
        return self._watch(name).status()

    def read_values(self, name: str) -> list[float]:
        """Return one value per metric for the time since the previous call; NaN if there is none.

        It is the mean for pings and plotted metrics, and the latest value for the others.
        """
        watch = self._watch(name)
        # Each buffer counts all values that were ever added, so the difference is what is new.
        seen_samples, seen_pings = self._seen_counts.get(name, (0, 0))
        if seen_samples > watch.history.count or seen_pings > watch.ring.count:  # the node has a new watcher
            seen_samples = 0
            seen_pings = 0
        self._seen_counts[name] = (watch.history.count, watch.ring.count)
        new_samples = min(BUFFER_LENGTH, watch.history.count - seen_samples)  # older ones have been overwritten
        rtt, loss = _average_pings(watch.ring.newest(watch.ring.count - seen_pings))

        latest: Mapping[str, float] = NOTHING
        if watch.sample is not None and watch.reach.up:
            # A node that is sampled less often than recorded keeps its last value for a while.
            interval = watch.node.interval or self._default_interval
            if new_samples or watch.sample_age <= MAX_SAMPLE_AGE * interval:
                latest = watch.sample.metrics

        values = []
        for metric in self._metrics:
            if metric == "rtt":
                values.append(rtt)
            elif metric == "loss":
                values.append(loss)
            elif new_samples > 1 and metric in PLOTTED_METRICS:  # `history` buffers only these metrics
                values.append(_mean(watch.history.newest(metric, new_samples)))
            else:
                values.append(latest.get(metric, NAN))
        return values


def _mean(values: Sequence[float]) -> float:
    """Return the mean of the values that are not NaN; NaN if there are none."""
    total = sum(values)
    if not math.isnan(total):  # the usual case, which needs no filtering
        return total / len(values)
    known = [value for value in values if not math.isnan(value)]
    return sum(known) / len(known) if known else NAN


def _average_pings(trips: Sequence[float]) -> tuple[float, float]:
    """Return the mean round trip, and the percentage of sent pings that were lost. Each is NaN if it is unknown.

    In `trips`, a lost ping is infinite, and one that was not sent is NaN.
    """
    sent = [trip for trip in trips if not math.isnan(trip)]
    if not sent:
        return NAN, NAN
    answered = [trip for trip in sent if trip != math.inf]
    mean_trip = sum(answered) / len(answered) if answered else NAN
    lost_count = len(sent) - len(answered)
    return mean_trip, 100.0 * lost_count / len(sent)


HEARTBEAT = 1.0
"""Seconds between looks at the controller, the clocks and the stored mutes."""
SUSPEND_THRESHOLD = 10.0
"""A heartbeat this many seconds late means that the controller was suspended rather than busy."""
STALL_THRESHOLD = 3.0
"""A heartbeat this many seconds late means that replies have waited to be read, and are older than they look."""
STALL_RECOVERY = 8.0
"""Seconds after such a stall in which a node that has stopped meanwhile may still look up."""
PARENT_GRACE = 2.5
"""Seconds to delay a node's alert while its parent is verified, so that a failed gateway raises one alert."""

SUSPECT_CACHE_TIME = 0.25
"""Seconds for which the result of `_find_suspect_routes` is reused."""
CHILD_GRACE = 10.0
"""Seconds that a node has to recover after its parent, before it raises its own alert."""


def _describe_access(node: Node) -> object:
    """Return a value that changes whenever a node needs a new watcher and a new connection."""
    return login_key(node), node.problem, node.ping_only


def _note_presence(watch: MonitoredNode) -> None:
    """Record in the node's history whether it is up, down or unseen now, for plots."""
    presence = Presence.UNSEEN if watch.outage else find_presence(watch.published, watch.reach)
    watch.history.set_presence(presence, time.time())


def _create_ssh_source(node_count: int, settings: Settings, pool: Pool) -> NodeSource:
    """Return a source that samples over SSH: in worker processes for a large fleet, and otherwise in this one."""
    worker_count = choose_worker_count(settings.monitor.workers, node_count)
    if worker_count > 1:
        return WorkerSource(worker_count, settings.ssh, pool)
    return SshSource(pool)


class Monitor:
    """Monitors `nodes` between `start` and `close`. Use it only from the event loop."""

    def __init__(
        self,
        nodes: Mapping[str, Node],
        settings: Settings,
        pool: Pool,
        mutes: MuteStore | None = None,
        source: NodeSource | None = None,
    ) -> None:
        self.nodes = nodes
        self.mutes = mutes or MuteStore(nodes)
        self.intervals = settings.intervals
        self.pool = pool
        self._source = source or _create_ssh_source(len(nodes), settings, pool)
        self.bus = EventBus(self.status)
        self.recall: Callable[[Node], tuple[NodeMemory | None, PostureDigest | None]] = lambda _: (None, None)
        """Returns what was known about a node before this process observed it."""
        self.asks_about_host_keys = False
        """See `NodeHost`. Set it before `start`."""
        self.recall_logged: Callable[[str], Verdict | None] = lambda _: None
        """Returns the verdict in the last event that an earlier process has logged of a node."""
        self._muted_outages: set[str] = set()
        """The nodes that have gone down while they were muted. They are no sign of a lost network, also afterwards."""
        self.failed_logins: Mapping[str, Verdict] = {}
        """The verdicts of checks that cannot log in to nodes to which this monitor is still connected, by node."""
        self.stand_in_verdicts: Mapping[str, Verdict] = {}
        """The verdicts of checks about nodes to which this monitor cannot log in without the user, by node."""
        self.dismissed: set[tuple[str, str]] = set()
        """The node and key of each acknowledged problem that was dropped without a recovery, until it returns."""
        self._settings = settings
        self._watchers: dict[str, MonitoredNode] = {}
        self._removed: dict[str, MonitoredNode] = {}
        """Idle watchers without data, for readers that still hold the name of a removed node."""
        self._tasks: set[asyncio.Task[None]] = set()
        self._parents: dict[str, str] = {}
        self._gateways: set[str] = set()
        """The values of `_parents`."""
        self._deferred: dict[str, asyncio.TimerHandle] = {}
        """The timers that will publish the deferred verdicts, by node."""
        self._unobserved: set[str] = set()
        """The nodes that the source cannot observe at the moment."""
        self._muted: set[str] = set()
        """The nodes that had mutes at the last `apply_mutes`."""
        self._team_outages: frozenset[str] = frozenset()
        """`mutes.team_outages` at that time."""
        self.controller = Verdict(health.CONTROLLER, State.OK, time.time())
        """Problems of the controller that make nodes appear unhealthy."""
        self.source_problem = ""
        """A failure of the source, which becomes part of `controller`."""
        self.skew = 0.0
        """Seconds by which the controller's clock is behind most nodes; 0 if it is correct."""
        self._beat_time = time.time()
        """The last heartbeat, on the wall clock."""
        self._beat_at = platform.read_boot_clock()
        """The last heartbeat, on the boot clock. Unlike the wall clock, nobody can set that clock."""
        self._resumed_at = -math.inf
        """The end of the last suspend, on the boot clock."""
        self._stalled_at = -math.inf
        """The end of the last stall, on the boot clock. A stall is any pause longer than `STALL_THRESHOLD`."""
        self._before_cut_off: dict[str, Verdict] = {}
        """The last verdict of each node before it was blamed on the controller."""
        self._cut_off: frozenset[str] = frozenset()
        """Nodes that are unreachable because of the controller."""
        self._suspect_routes: frozenset[str | None] = frozenset()
        self._suspect_routes_at = 0.0
        self._only_local = all(node.local for node in nodes.values())

    async def start(self) -> None:
        """Start monitoring without waiting for any node. Raises SettingsError for an invalid threshold."""
        self.set_nodes(self.nodes)
        self._tasks.add(asyncio.create_task(self._run_heartbeat()))
        self._tasks.add(asyncio.create_task(self._follow_mutes()))

    def set_nodes(self, nodes: Mapping[str, Node]) -> None:
        """Monitor these nodes from now on. Only a changed login reconnects.

        Raises SettingsError before anything changes.
        """
        rules = self._build_rules(nodes, self._settings)
        old_children = self._parents.keys()  # of the old dictionary, which is replaced below
        self.nodes = nodes
        self._parents = {name: node.parent for name, node in nodes.items() if node.parent}
        self._gateways = set(self._parents.values())
        self._only_local = all(node.local for node in nodes.values())

        for name in self._watchers.keys() - nodes.keys():
            self._remove_node(name)
        for name, node in nodes.items():
            watch = self._watchers.get(name)
            if watch is None or _describe_access(watch.node) != _describe_access(node):
                self._start_watcher(node, rules[name])
        # An update may publish verdicts, also of other nodes. So it must wait until every node has a watcher.
        for name, node in nodes.items():
            watch = self._watchers[name]
            if watch.node is not node and watch.node != node:  # `is` only saves time
                watch.update(node, rules[name])

        # A node that has got, lost or changed its parent may now be down for another cause.
        children = {*old_children, *self._parents}
        self._update_blame(children & nodes.keys())

    def _build_rules(self, nodes: Mapping[str, Node], settings: Settings) -> dict[str, health.Rules]:
        """Return each node's rules. Raises SettingsError."""
        # Only Prometheus as the source does not ping. Its samples come less often, which the rules must allow for.
        is_live = self._source.method is not PingMethod.NONE
        return health.rules_by_node(nodes.values(), settings, live=is_live)

    def _remove_node(self, name: str) -> None:
        """Stop watching a node that has left the inventory, and leave an idle watcher in its place."""
        old = self._stop_watcher(name)
        idle = MonitoredNode(old.node, old.rules, self)
        idle.reach = replace(idle.reach, error="removed from the inventory")
        self._removed[name] = idle

    def set_thresholds(self, thresholds: dict[str, Any]) -> None:
        """Replace the thresholds of the settings. Raises SettingsError before anything changes."""
        settings = replace(self._settings, thresholds=thresholds)
        rules = self._build_rules(self.nodes, settings)
        self._settings = settings
        for name, watch in self._watchers.items():
            watch.update(watch.node, rules[name])

    def use_ssh(self) -> None:
        """Connect to the nodes from this process, because the old source, such as the background monitor, has ended.

        Each node gets a new watcher, which takes over the state of the old one, so that alerts and plots continue.
        """
        self._source = _create_ssh_source(len(self.nodes), self._settings, self.pool)
        for name, old in self._watchers.items():
            new = self._source.add(old.node, old.rules, self)
            self._watchers[name] = new
            memory = old.remember() or old.remembered  # what it has observed, or else what it has started from
            _, posture = self.recall(old.node)
            new.restore(memory, posture)
            new.ring = old.ring
            new.history = old.history
            new.state = old.state
            new.published = old.published
            self.bus.notify_status(name)

    def _start_watcher(self, node: Node, rules: health.Rules) -> None:
        """Start watching a node, in place of any old watcher. Plots continue if the address is the same."""
        old = self._stop_watcher(node.name) if node.name in self._watchers else None
        watch = self._source.add(node, rules, self)
        self._watchers[node.name] = watch
        memory, posture = self.recall(node)
        watch.restore(memory, posture)
        if old and old.node.address == node.address:
            watch.ring = old.ring
            watch.history = old.history
        self._removed.pop(node.name, None)

    def _stop_watcher(self, name: str) -> MonitoredNode:
        """Stop a node's watcher, and return it."""
        watch = self._watchers.pop(name)
        self._source.remove(name)
        timer = self._deferred.pop(name, None)
        if timer:
            timer.cancel()
        if name in self._cut_off:
            self._cut_off -= {name}
        self.bus.notify_status(name)
        return watch

    async def close(self) -> None:
        """Stop all watchers and tasks, and end the readers of events."""
        for timer in self._deferred.values():
            timer.cancel()
        for task in self._tasks:
            task.cancel()
        await self._source.close()
        await asyncio.gather(*self._tasks, return_exceptions=True)
        self._tasks.clear()
        self.bus.close()

    @property
    def method(self) -> PingMethod:
        """How round trips are measured."""
        if self._only_local:
            return PingMethod.LOCAL
        return self._source.method

    @property
    def is_catching_up(self) -> bool:
        """Whether this process was suspended so recently that other processes may have newer verdicts."""
        now = platform.read_boot_clock()
        has_just_resumed = now - self._beat_at > HEARTBEAT + SUSPEND_THRESHOLD  # the heartbeat has not noticed it yet
        return has_just_resumed or now - self._resumed_at < CATCH_UP_TIME

    @property
    def is_behind(self) -> bool:
        """Whether this process has just stood still, even briefly. `gridtui check` must then not rely on its data."""
        now = platform.read_boot_clock()
        is_stalled = now - self._beat_at > HEARTBEAT + STALL_THRESHOLD
        was_stalled = now - self._stalled_at < STALL_RECOVERY
        return is_stalled or was_stalled or self.is_catching_up

    def status(self, name: str) -> Status:
        return self.watch(name).status()

    def verdict(self, name: str) -> Verdict:
        """Return a node's published verdict. This is faster than `status`."""
        watch = self.watch(name)
        # During an outage, the published verdict is out of date, and only `status` allows for that.
        return watch.status().verdict if watch.outage else watch.published

    def watch(self, name: str) -> MonitoredNode:
        """Return a node's watcher; an idle one if the node was removed. Raises KeyError for an unknown name."""
        return self._watchers.get(name) or self._removed[name]

    def refresh(self, names: Iterable[str]) -> None:
        """Take a full sample of these nodes soon. Unknown names are ignored."""
        for name in names:
            watch = self._watchers.get(name)
            if watch:
                watch.refresh()

    def history(self, name: str, metric: str) -> Sequence[float]:
        """Return the recent values of a metric, oldest first, with NaN for gaps. Raises KeyError.

        `echoes` is like `rtt`, except that a lost ping is infinite instead of NaN.
        """
        watch = self.watch(name)
        if metric == "echoes":
            return watch.echoes()
        if metric == "rtt":
            return [math.nan if value == math.inf else value for value in watch.echoes()]
        # Each sample that is overdue adds one NaN at the end.
        return watch.history.values(metric, watch.count_missed_samples())

    length = BUFFER_LENGTH
    """The most values that `history` returns."""

    def create_averager(self, metrics: Sequence[str]) -> SampleAverager:
        """Return an object through which the recorder reads these metrics."""
        return SampleAverager(self.watch, metrics, self.intervals.fast)

    def events(self, statuses: bool = True) -> AsyncIterator[Event]:
        """Yield the events from now on; with `statuses`, also each update of a status."""
        return self.bus.read(statuses)

    # ---- NodeHost ----

    def emit(self, event: Event) -> None:
        self.bus.emit(event)

    def on_change(self, watch: MonitoredNode) -> None:
        """Publish the node's status, and its verdict if that changed. This runs for every sample."""
        name = watch.node.name
        if self._watchers.get(name) is not watch:
            return  # the watcher has been stopped

        verdict = watch.state.verdict
        published = watch.published
        if name in self._deferred:  # a timer will publish it
            if published.layer is not None and verdict.layer is None:
                self._publish(name)  # recovered within the grace period
        else:
            if published.blamed and verdict.layer:  # it is still down, so the blame stays
                verdict = replace(verdict, blamed=published.blamed)
            verdict = self._add_mutes(verdict, time.time())
            if health.has_changed(published, verdict):
                self._publish_or_defer(watch)
            else:
                watch.published = verdict  # at most details differ, which need no event

        _note_presence(watch)
        self.bus.notify_status(name)
        had_outage = name in self._unobserved
        if bool(watch.outage) != had_outage:
            self._on_outage_change(watch)

    def _on_outage_change(self, watch: MonitoredNode) -> None:
        """Record that the source has stopped observing a node, or has begun again. No event reports that."""
        name = watch.node.name
        if watch.outage:
            self._unobserved.add(name)
        else:
            self._unobserved.remove(name)
        self.bus.record_status(name)  # has the new status stored, without a line in the log

    # ---- verdicts ----

    def _publish_or_defer(self, watch: MonitoredNode) -> None:
        """Publish a changed verdict. If the node went down, and its parent or the controller may be why, wait first."""
        name = watch.node.name
        went_down = watch.state.verdict.layer is not None and watch.published.layer is None
        if not went_down:
            self._publish(name)
            return

        parent = self._watchers.get(self._parents.get(name, ""))
        if parent and not parent.reach.failed:
            parent.verify_reach()  # it looks up, but may have failed just now
            self._defer(name, PARENT_GRACE)
        elif name not in self._cut_off and (watch.route == "" or watch.route in self._find_suspect_routes()):
            # The controller is not blamed yet, but may be at one of the next heartbeats. Without any route, a
            # connection fails before the first ping is lost.
            self._defer(name, PARENT_GRACE)
        else:
            self._publish(name)

    def is_deferred(self, name: str) -> bool:
        """Whether a node's latest change is not published or logged yet, because its cause is still open."""
        return name in self._deferred

    def _defer(self, name: str, seconds: float) -> None:
        """Publish a node's verdict after a delay."""
        self._deferred[name] = asyncio.get_running_loop().call_later(seconds, self._publish, name)

    def _publish(self, name: str) -> None:
        """Publish a node's current verdict now, with blame and mutes, and report it if it has changed."""
        timer = self._deferred.pop(name, None)
        if timer:
            timer.cancel()

        watch = self._watchers[name]
        before = watch.published
        after = watch.state.verdict
        blamed = self._find_cause(name)
        if blamed:
            after = replace(after, blamed=blamed)
        after = self._add_mutes(after, time.time())
        watch.published = after
        _note_presence(watch)
        if after.layer is None:
            self._muted_outages.discard(name)
        elif not after.alert and not after.blamed:
            self._muted_outages.add(name)
        self.dismissed -= {(name, reason.key) for reason in after.reasons if reason.phase is ReasonPhase.PRESENT}

        if health.has_changed(before, after):
            is_cut_off = after.blamed == health.CONTROLLER
            is_reconnected = before.blamed == health.CONTROLLER and after.state is State.OK
            if is_cut_off or is_reconnected:
                self._record_cut_off(watch, before)
            else:
                self._before_cut_off.pop(name, None)
                self._emit_change(watch, before)
            self.bus.notify_status(name)

        has_other_layer = before.layer != after.layer  # `has_changed` ignores that while a node flaps
        if name in self._gateways and (has_other_layer or health.has_changed(before, after)):
            self._update_blame(self._parents)  # of all nodes that have a parent

    def _record_cut_off(self, watch: MonitoredNode, before: Verdict) -> None:
        """Store that the controller's fault has begun or ceased to hide a node. The controller's alert covers that.

        The log gets only the end of a problem that the node had before.
        """
        name = watch.node.name
        after = watch.published
        if name not in self._before_cut_off:
            self._before_cut_off[name] = self._find_last_logged(watch, before) or before
        last_logged = self._before_cut_off[name]
        if after.state is State.OK:
            del self._before_cut_off[name]
            if last_logged.known and is_logged(last_logged, after):
                self.bus.record(VerdictChanged(time.time(), name, last_logged, after))
                return
        self.bus.record_status(name)

    def _emit_change(self, watch: MonitoredNode, before: Verdict) -> None:
        """Report that a node's published verdict has changed from `before`.

        Readers get every verdict. The log gets a node's first verdict only if it differs from the remembered one.
        """
        event = VerdictChanged(time.time(), watch.node.name, before, watch.published)
        last_known = self._find_last_logged(watch, before)

        # `record` writes to the log, `record_status` only has the new status stored, and `deliver` tells the readers.
        if is_logged(last_known, event.after):
            self.bus.record(replace(event, before=last_known or before))
        else:
            self.bus.record_status(event.node)
        self.bus.deliver(event)

    def _find_last_logged(self, watch: MonitoredNode, before: Verdict) -> Verdict | None:
        """Return the verdict that the log has for a node, if any. `before` is the one that was last published."""
        if before.known:  # the node has been checked in this process
            return before
        if watch.remembered is None:
            return None
        remembered = watch.remembered.health.verdict
        if remembered.blamed == health.CONTROLLER:  # that was not logged, but an earlier problem may have been
            return self.recall_logged(watch.node.name) or remembered
        return remembered

    def _update_blame(self, names: Iterable[str]) -> None:
        """Find the root cause of each of these nodes again, and publish the node's verdict if the cause has changed."""
        for name in names:
            blamed = self._find_cause(name)
            watch = self._watchers[name]
            if name in self._deferred or blamed == watch.published.blamed:
                continue
            if blamed is None and watch.state.verdict.layer is not None:
                # The cause is gone, but the node is still down. Give it time to reconnect.
                watch.wake()  # ends the pause before its next attempt
                self._defer(name, CHILD_GRACE)
            else:
                self._publish(name)

    def _find_cause(self, name: str) -> str | None:
        """Return the controller or the topmost down parent that explains why `name` is down; None if there is none."""
        # Collect the node and its ancestors. The controller counts as the parent of the nodes that it has cut off.
        verdicts: dict[str, Verdict] = {}
        parents: dict[str, str | None] = {}
        current: str | None = name
        while current in self._watchers and current not in verdicts:  # the inventory may have a cycle
            verdicts[current] = self._watchers[current].state.verdict
            parent = self._parents.get(current)
            if parent and has_own_cause(current, self._find_down_node):
                parent = None
            if not parent and current in self._cut_off:
                parent = health.CONTROLLER
            parents[current] = parent
            current = parent
        if current == health.CONTROLLER:
            verdicts[current] = self.controller

        if len(verdicts) <= 1:  # only the node itself
            return None
        return health.assign_blame(verdicts, parents)[name].blamed

    def _find_down_node(self, name: str) -> DownNode | None:
        watch = self._watchers.get(name)
        if watch is None or not health.is_down(watch.state.verdict):
            return None
        verdict = self._add_mutes(watch.state.verdict, time.time())
        has_team_alert = name in self._team_outages
        return DownNode(watch.node, watch.reach, watch.state.reach.onset, is_muted(verdict), has_team_alert)

    # ---- controller ----

    def _check_controller(self) -> None:
        """Update the controller's verdict and the set of nodes that are blamed on it."""
        remote = [watch for watch in self._watchers.values() if not watch.node.local]
        clock_offsets = [watch.sample.metrics.get("clock") for watch in remote if watch.sample]
        self.skew = health.estimate_skew([offset for offset in clock_offsets if offset is not None])
        # The controller has no thresholds of its own, so its clock is judged by those of the first node.
        clock_rule = remote[0].rules.metrics.get("clock") if remote else None
        lost_by_cause = self._find_lost_nodes(remote)
        outages = {watch.outage for watch in self._watchers.values() if watch.outage}
        if self.source_problem:
            outages.add(self.source_problem)

        before = self.controller
        self.controller = health.evaluate_controller(
            lost_by_cause, self.skew, clock_rule, time.time(), before, sorted(outages)
        )
        if health.has_changed(before, self.controller):
            self.emit(describe_controller(self.controller, time.time()))  # a message for the log

        cut_off = frozenset(chain.from_iterable(lost_by_cause.values()))
        changed = self._cut_off.symmetric_difference(cut_off)
        self._cut_off = cut_off
        for name in cut_off:
            self._watchers[name].unwatched_until = time.time()
        self._update_blame(changed)

    def _find_lost_nodes(self, remote: Sequence[MonitoredNode]) -> dict[str, list[str]]:
        """Return the nodes that are down through the controller's fault, grouped by the cause.

        The cause is a route on which all nodes have stopped answering, or else a shortage on this machine, such as a
        full disk. Nodes that are asleep or rebooting do not count.
        """
        watchers = self._watchers
        down = [
            watch.node.name for watch in remote if watch.state.verdict.layer and not is_planned_outage(watch.published)
        ]
        silent = frozenset(name for name in down if watchers[name].silent)  # they answer neither ping nor TCP
        lost = health.find_lost_routes(silent, names=watchers, route=lambda name: watchers[name].route)
        lost = {route: names for route, names in lost.items() if self._suspects_controller(names)}
        if lost:
            return lost
        return shortage.find_shortages(
            down, nodes=len(remote), get_layer=lambda name: watchers[name].state.verdict.layer
        )

    def _suspects_controller(self, names: Sequence[str]) -> bool:
        """Whether to blame the controller for the nodes of a lost route. Once it is blamed, mutes do not end that."""
        if not self._cut_off.isdisjoint(names):
            return True
        now = time.time()
        unplanned = [self._watchers[name] for name in names if name not in self._muted_outages]
        return have_failed_together(self._add_mutes(watch.state.verdict, now) for watch in unplanned)

    def _find_suspect_routes(self) -> frozenset[str | None]:
        """Return the routes on which most nodes have just stopped answering.

        The alerts of their nodes wait, because the controller may be the cause.
        """
        now = asyncio.get_running_loop().time()
        if now - self._suspect_routes_at > SUSPECT_CACHE_TIME:
            routed = [watch for watch in self._watchers.values() if watch.route is not None]
            totals = Counter(watch.route for watch in routed)
            unanswered = Counter(watch.route for watch in routed if not watch.answering)
            self._suspect_routes = frozenset(
                route for route, count in unanswered.items() if count >= health.MIN_NODES and count > totals[route] / 2
            )
            self._suspect_routes_at = now
        return self._suspect_routes

    # ---- mutes ----

    def get_watched_since(self, name: str) -> float:
        """Return since when a node is observed without a pause; 0 while its verdict may still be from before one."""
        watch = self.watch(name)
        if self.is_catching_up or watch.reach.pending or not watch.is_complete:
            return 0.0
        if watch.reach.up:  # its metrics were unknown while it was down
            return max(watch.unwatched_until, watch.reach.time)
        return watch.unwatched_until

    def _add_mutes(self, verdict: Verdict, now: float) -> Verdict:
        has_mutes = verdict.node in self.mutes.names  # this runs for each sample, and most nodes have none
        watched_since = self.get_watched_since(verdict.node) if has_mutes else 0.0
        return self.mutes.apply(verdict, now, watched_since)

    def apply_mutes(self) -> None:
        """Update verdicts after mutes were added, removed or expired."""
        now = time.time()
        muted_now_or_before = self._muted | self.mutes.names
        for name in self._watchers.keys() & muted_now_or_before:
            watch = self._watchers[name]
            is_rebooting = self.mutes.is_rebooting(name, now)
            if is_rebooting != watch.is_rebooting:
                watch.set_rebooting(is_rebooting)

            before = watch.published
            # Start from the inventory's maintenance flag, so that an expired maintenance is cleared.
            unmuted = replace(before, maintenance=watch.rules.maintenance, mute=None)
            after = self._add_mutes(unmuted, now)
            if after != before:
                watch.published = after
                if health.has_changed(before, after):
                    self._emit_change(watch, before)
                self.bus.notify_status(name)
                if name in self._gateways:
                    self._update_blame(self._parents)
        self._muted = set(self.mutes.names)
        if self._team_outages != self.mutes.team_outages:
            self._team_outages = self.mutes.team_outages
            self._update_blame(self._parents)

    async def _follow_mutes(self) -> None:
        """Apply the mutes that other processes store, and keep the stored ones up to date, until cancelled."""
        memories = [watch.remembered for watch in self._watchers.values() if watch.remembered]
        self.mutes.note_earlier_problems(memory.health.verdict for memory in memories)
        while True:
            await asyncio.to_thread(self.mutes.refresh)
            self.apply_mutes()

            muted = [self._watchers[name] for name in self.mutes.names if name in self._watchers]
            for watch in muted:
                # An acknowledged problem that can no longer be measured would never end, so end it here.
                dismissed = self.mutes.find_dismissed(watch.state.verdict)
                if dismissed:
                    watch.drop_unmeasured(dismissed)
                    self.dismissed.update((watch.node.name, key) for key in dismissed)
            await self._update_stored_mutes(muted)

            error = self.mutes.error
            if error:
                self.mutes.error = None
                self.emit(MessageLogged(time.time(), node=None, text=str(error)))
            await wait_for_tick(HEARTBEAT)

    async def _update_stored_mutes(self, muted: Sequence[MonitoredNode]) -> None:
        """End the acknowledgements of resolved problems, and mute the reboots that nodes have scheduled.

        A storage error is left in `mutes.error`.
        """
        # A watcher is complete once all its commands have run. Before that, a missing problem is no recovery.
        verdicts = [watch.state.verdict for watch in muted if watch.is_complete]
        samples = [watch.sample for watch in self._watchers.values() if watch.sample]
        try:
            resolved = self.mutes.poll_resolved(verdicts, time.time())
            resolved |= self.mutes.find_returned([watch.state.verdict for watch in muted], time.time())
            if resolved:
                await asyncio.to_thread(self.mutes.end, resolved)
            overtaken = self.mutes.find_newly_overtaken(watch.published for watch in muted)
            if overtaken:
                await asyncio.to_thread(self.mutes.mark_overtaken, overtaken)
            reboot_mutes = self.mutes.find_reboots(samples, time.time())
            if reboot_mutes:
                await asyncio.to_thread(self.mutes.add, reboot_mutes)
        except StateError as error:
            self.mutes.error = error

    # ---- tasks ----

    async def _run_heartbeat(self) -> None:
        """Evaluate the controller, and notice pauses of this process and jumps of the clock."""
        while True:
            await wait_for_tick(HEARTBEAT)
            self._compare_clocks()
            self._check_controller()

    def _compare_clocks(self) -> None:
        """Notice whether this process has paused, or the wall clock has jumped, since the last heartbeat.

        After a long pause or jump, plots get a gap, and everything is measured again. Only a pause also sets the times
        behind `is_behind` and `is_catching_up`.
        """
        previous_time = self._beat_time
        previous_beat_at = self._beat_at
        self._beat_time = time.time()
        self._beat_at = platform.read_boot_clock()

        pause = self._beat_at - previous_beat_at - HEARTBEAT
        if pause > STALL_THRESHOLD:
            self._stalled_at = self._beat_at
        if pause > SUSPEND_THRESHOLD:
            self._resumed_at = self._beat_at

        jump = self._beat_time - previous_time - HEARTBEAT
        unseen_seconds = max(pause, abs(jump))
        if unseen_seconds <= SUSPEND_THRESHOLD:
            return
        text = f"this machine slept or its clock jumped by {duration(unseen_seconds)}"
        self.emit(MessageLogged(self._beat_time, node=None, text=text))
        unseen_since = min(previous_time, self._beat_time)
        for watch in self._watchers.values():
            # The gap in the plots begins at `unseen_since`. `_note_presence` ends it at the current time.
            watch.history.set_presence(Presence.UNSEEN, unseen_since)
            _note_presence(watch)
            watch.unwatched_until = self._beat_time
            watch.on_resume()
