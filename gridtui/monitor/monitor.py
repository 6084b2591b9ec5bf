"""Continuous monitoring: run one watcher per node, apply blame and mutes, and publish events and averages."""

from __future__ import annotations

import asyncio
import math
import time
from collections import Counter
from collections.abc import AsyncIterator, Callable, Iterable, Mapping, Sequence
from dataclasses import replace
from typing import Any

from .._base import platform
from .._base.ticks import wait_for_tick
from ..errors import StateError
from ..events import Event, MessageLogged, VerdictChanged
from ..model import NOTHING, Node, PingMethod, State, Status, Verdict, duration, login_key
from ..settings import Settings
from ..ssh import Pool
from . import health, shortage
from .bus import EventBus
from .health.mutes import is_planned_outage
from .history import BUFFER_LENGTH, PLOTTED_METRICS, Presence, find_presence
from .memory import NodeMemory, describe_controller, is_logged
from .mutes import MuteStore
from .posture_schedule import PostureDigest
from .state import MonitoredNode, NodeSource
from .watcher import SshSource
from .workers import choose_worker_count
from .workers.source import WorkerSource

NAN = math.nan
MAX_SAMPLE_AGE = 3.0
"""In sampling intervals."""


class SampleAverager:
    """The recorder's view of a monitor: one value per metric since the last call. About 15 µs per call."""

    def __init__(self, watch: Callable[[str], MonitoredNode], metrics: Sequence[str], fast: float) -> None:
        self._watch = watch
        self._metrics = metrics
        self._fast = fast
        self._marks: dict[str, tuple[int, int]] = {}

    def status(self, name: str) -> Status:
        return self._watch(name).status()

    def read_values(self, name: str) -> list[float]:
        """Return one value per metric; NaN if there is none."""
        watch = self._watch(name)
        sample = watch.sample
        samples, echoes = self._marks.get(name, (0, 0))
        if samples > watch.history.count or echoes > watch.ring.count:  # the node has a new watcher
            samples = echoes = 0
        self._marks[name] = watch.history.count, watch.ring.count
        fresh = min(BUFFER_LENGTH, watch.history.count - samples)
        rtt, loss = _average_pings(watch.ring.newest(watch.ring.count - echoes))
        now: Mapping[str, float] = NOTHING
        # A node that is sampled less often than recorded keeps its last value.
        timeout = MAX_SAMPLE_AGE * (watch.node.interval or self._fast)
        if sample is not None and watch.reach.up and (fresh or watch.sample_age <= timeout):
            now = sample.metrics
        values = []
        for metric in self._metrics:
            if metric == "rtt":
                values.append(rtt)
            elif metric == "loss":
                values.append(loss)
            elif fresh > 1 and metric in PLOTTED_METRICS:
                values.append(_mean(watch.history.newest(metric, fresh)))
            else:
                values.append(now.get(metric, NAN))
        return values


def _mean(values: Sequence[float]) -> float:
    total = sum(values)
    if total == total:
        return total / len(values)
    known = [value for value in values if value == value]
    return sum(known) / len(known) if known else NAN


def _average_pings(trips: Sequence[float]) -> tuple[float, float]:
    """Return the mean round trip, and the percentage of sent pings that were lost."""
    sent = [trip for trip in trips if trip == trip]
    if not sent:
        return NAN, NAN
    known = [trip for trip in sent if trip != math.inf]
    return (sum(known) / len(known) if known else NAN), 100.0 * (len(sent) - len(known)) / len(sent)


HEARTBEAT = 1.0
SUSPEND_THRESHOLD = 10.0
"""A heartbeat this many seconds late means that the controller was suspended rather than busy."""
CATCH_UP_TIME = 15.0
"""Seconds after a suspend in which verdicts may still be those from before it."""
STALL_THRESHOLD = 3.0
"""A heartbeat this many seconds late means that replies have waited to be read, so that they are older than they look."""
STALL_RECOVERY = 8.0
"""Seconds after that in which a node that has stopped meanwhile may still look up."""
PARENT_GRACE = 2.5
"""Seconds to delay a node's alert while its parent is verified, so that a failed gateway raises one alert."""

SUSPECT_CACHE_TIME = 0.25
"""Seconds."""
CHILD_GRACE = 10.0
"""Seconds that a node has to recover after its parent, before it raises its own alert."""


def _describe_access(node: Node) -> object:
    return login_key(node), node.problem, node.ping_only


def _note_presence(watch: MonitoredNode) -> None:
    presence = Presence.UNSEEN if watch.outage else find_presence(watch.published, watch.reach)
    watch.history.set_presence(presence, time.time())


def _create_ssh_source(nodes: int, settings: Settings, pool: Pool) -> NodeSource:
    count = choose_worker_count(settings.monitor.workers, nodes)
    return WorkerSource(count, settings.ssh, pool) if count > 1 else SshSource(pool)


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
        """What was known about a node before this process observed it."""
        self._settings = settings
        self._watchers: dict[str, MonitoredNode] = {}
        self._removed: dict[str, MonitoredNode] = {}
        """Idle watchers without data, for readers that still hold the name of a removed node."""
        self._tasks: set[asyncio.Task[None]] = set()
        self._parents: dict[str, str] = {}
        self._gateways: set[str] = set()
        """The values of `_parents`."""
        self._deferred: dict[str, asyncio.TimerHandle] = {}
        self._unobserved: set[str] = set()
        self._muted: set[str] = set()
        self.controller = Verdict(health.CONTROLLER, State.OK, time.time())
        """Problems of the controller that make nodes appear unhealthy."""
        self.source_problem = ""
        """A failure of the source, which becomes part of `controller`."""
        self.skew = 0.0
        self._beat_time = time.time()
        self._beat_at = platform.read_boot_clock()
        """The last heartbeat. This and the next two are times of the boot clock, which nobody can set."""
        self._resumed_at = -math.inf
        self._stalled_at = -math.inf
        self._cut_off: frozenset[str] = frozenset()
        """Nodes that are unreachable because of the controller."""
        self._suspect_cache: tuple[float, frozenset[str | None]] = (0.0, frozenset())
        self._only_local = all(node.local for node in nodes.values())

    async def start(self) -> None:
        """Start monitoring without waiting for any node. Raises SettingsError for an invalid threshold."""
        self.set_nodes(self.nodes)
        self._tasks |= {asyncio.create_task(self._run_heartbeat()), asyncio.create_task(self._follow_mutes())}

    def set_nodes(self, nodes: Mapping[str, Node]) -> None:
        """Monitor these nodes from now on. Only a changed login reconnects. Raises SettingsError before anything changes."""
        rules = health.rules_by_node(nodes.values(), self._settings, live=self._source.method is not PingMethod.NONE)
        self.nodes = nodes
        children = self._parents
        self._parents = {name: node.parent for name, node in nodes.items() if node.parent}
        self._gateways = set(self._parents.values())
        self._only_local = all(node.local for node in nodes.values())
        for name in self._watchers.keys() - nodes.keys():
            old = self._stop_watcher(name)
            blank = self._removed[name] = MonitoredNode(old.node, old.rules, self)
            blank.reach = replace(blank.reach, error="removed from the inventory")
        for name, node in nodes.items():
            watch = self._watchers.get(name)
            if watch is None or _describe_access(watch.node) != _describe_access(node):
                self._start_watcher(node, rules[name])
        for name, node in nodes.items():
            watch = self._watchers[name]
            if watch.node is not node and watch.node != node:
                watch.update(node, rules[name])
        self._update_blame({*children, *self._parents} & nodes.keys())

    def set_thresholds(self, thresholds: dict[str, Any]) -> None:
        """Raises SettingsError before anything changes."""
        settings = replace(self._settings, thresholds=thresholds)
        rules = health.rules_by_node(self.nodes.values(), settings, live=self._source.method is not PingMethod.NONE)
        self._settings = settings
        for name, watch in self._watchers.items():
            watch.update(watch.node, rules[name])

    def use_ssh(self) -> None:
        """Replace a source that has ended by connections of this process. Alerts and plots continue."""
        self._source = _create_ssh_source(len(self.nodes), self._settings, self.pool)
        for name, old in self._watchers.items():
            new = self._watchers[name] = self._source.add(old.node, old.rules, self)
            new.restore(old.remember() or old.remembered, self.recall(old.node)[1])
            new.ring = old.ring
            new.history = old.history
            new.state = old.state
            new.published = old.published
            self.bus.notify_status(name)

    def _start_watcher(self, node: Node, rules: health.Rules) -> None:
        old = self._stop_watcher(node.name) if node.name in self._watchers else None
        watch = self._watchers[node.name] = self._source.add(node, rules, self)
        watch.restore(*self.recall(node))
        if old and old.node.address == node.address:
            watch.ring = old.ring
            watch.history = old.history
        self._removed.pop(node.name, None)

    def _stop_watcher(self, name: str) -> MonitoredNode:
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
        if self._only_local:
            return PingMethod.LOCAL
        return self._source.method

    @property
    def is_catching_up(self) -> bool:
        """Whether this process was suspended so recently that others may know better."""
        now = platform.read_boot_clock()
        return now - self._beat_at > HEARTBEAT + SUSPEND_THRESHOLD or now - self._resumed_at < CATCH_UP_TIME

    @property
    def is_behind(self) -> bool:
        """Whether this process stood still, even briefly, so recently that it must not answer a check."""
        now = platform.read_boot_clock()
        is_stalled = now - self._beat_at > HEARTBEAT + STALL_THRESHOLD
        return is_stalled or now - self._stalled_at < STALL_RECOVERY or self.is_catching_up

    def status(self, name: str) -> Status:
        return self.watch(name).status()

    def verdict(self, name: str) -> Verdict:
        """Faster than `status`."""
        watch = self.watch(name)
        return watch.status().verdict if watch.outage else watch.published

    def watch(self, name: str) -> MonitoredNode:
        return self._watchers.get(name) or self._removed[name]

    def refresh(self, names: Iterable[str]) -> None:
        for name in names:
            watch = self._watchers.get(name)
            if watch:
                watch.refresh()

    def history(self, name: str, metric: str) -> Sequence[float]:
        """Return recent values, oldest first, with NaN for gaps. In `echoes`, a lost ping is infinite. Raises KeyError."""
        watch = self.watch(name)
        if metric == "echoes":
            return watch.echoes()
        if metric == "rtt":
            return [math.nan if value == math.inf else value for value in watch.echoes()]
        return watch.history.values(metric, watch.count_missed_samples())

    length = BUFFER_LENGTH

    def create_averager(self, metrics: Sequence[str]) -> SampleAverager:
        return SampleAverager(self.watch, metrics, self.intervals.fast)

    def events(self, statuses: bool = True) -> AsyncIterator[Event]:
        return self.bus.read(statuses)

    # ---- NodeHost ----

    def emit(self, event: Event) -> None:
        self.bus.emit(event)

    def on_change(self, watch: MonitoredNode) -> None:
        """Publish the node's status, and its verdict if that changed."""
        name = watch.node.name
        verdict = watch.state.verdict
        published = watch.published
        if self._watchers.get(name) is not watch:
            return
        if name in self._deferred:
            if published.layer is not None and verdict.layer is None:
                self._publish(name)  # recovered within the grace period
        else:
            went_down = verdict.layer is not None and published.layer is None
            updated = replace(verdict, blamed=published.blamed) if published.blamed and verdict.layer else verdict
            updated = self.mutes.apply(updated, time.time())
            if not health.has_changed(published, updated):
                watch.published = updated
            elif went_down and (parent := self._watchers.get(self._parents.get(name, ""))) and not parent.reach.failed:
                parent.verify_reach()
                self._deferred[name] = asyncio.get_running_loop().call_later(PARENT_GRACE, self._publish, name)
            elif went_down and name not in self._cut_off and watch.route in self._find_suspect_routes():
                self._deferred[name] = asyncio.get_running_loop().call_later(PARENT_GRACE, self._publish, name)
            else:
                self._publish(name)
        _note_presence(watch)
        self.bus.notify_status(name)
        if bool(watch.outage) != (name in self._unobserved):
            self._unobserved ^= {name}
            self.bus.record_status(name)

    # ---- verdicts ----

    def _publish(self, name: str) -> None:
        timer = self._deferred.pop(name, None)
        if timer:
            timer.cancel()
        watch = self._watchers[name]
        before = watch.published
        verdict = watch.state.verdict
        blamed = self._find_cause(name)
        after = self.mutes.apply(replace(verdict, blamed=blamed) if blamed else verdict, time.time())
        watch.published = after
        _note_presence(watch)
        if health.has_changed(before, after):
            if health.CONTROLLER not in (after.blamed, before.blamed if after.state is State.OK else None):
                self._emit_change(watch, before)  # else the controller's alert covers it
            self.bus.notify_status(name)
        if (before.layer is None) != (after.layer is None) and name in self._gateways:
            self._update_blame(self._parents)

    def _emit_change(self, watch: MonitoredNode, before: Verdict) -> None:
        """Readers get every verdict. The log gets a first one only if it differs from the remembered one."""
        event = VerdictChanged(time.time(), watch.node.name, before, watch.published)
        remembered = watch.remembered.health.verdict if watch.remembered else None
        last = before if before.known else remembered
        if is_logged(last, event.after):
            self.bus.record(replace(event, before=last or before))
        else:
            self.bus.record_status(event.node)
        self.bus.deliver(event)

    def _update_blame(self, names: Iterable[str]) -> None:
        """Publish the verdicts of nodes whose root cause changed."""
        for name in names:
            blamed = self._find_cause(name)
            watch = self._watchers[name]
            if name in self._deferred or blamed == watch.published.blamed:
                continue
            if blamed is None and watch.state.verdict.layer is not None:
                watch.wake()
                self._deferred[name] = asyncio.get_running_loop().call_later(CHILD_GRACE, self._publish, name)
            else:
                self._publish(name)

    def _find_cause(self, name: str) -> str | None:
        """Return the controller or topmost down parent that explains why `name` is down."""
        lineage: dict[str, Verdict] = {}
        above: dict[str, str | None] = {}
        at: str | None = name
        while at in self._watchers and at not in lineage:
            lineage[at] = self._watchers[at].state.verdict
            above[at] = self._parents.get(at) or (health.CONTROLLER if at in self._cut_off else None)
            at = above[at]
        if at == health.CONTROLLER:
            lineage[at] = self.controller
        return health.assign_blame(lineage, above)[name].blamed if len(lineage) > 1 else None

    # ---- controller ----

    def _check_controller(self) -> None:
        """Update the controller's verdict and the set of nodes that are blamed on it."""
        remote = [watch for watch in self._watchers.values() if not watch.node.local]
        clocks = [watch.sample.metrics.get("clock") for watch in remote if watch.sample]
        self.skew = health.estimate_skew([clock for clock in clocks if clock is not None])
        down = [
            watch.node.name for watch in remote if watch.state.verdict.layer and not is_planned_outage(watch.published)
        ]
        silent = frozenset(name for name in down if self._watchers[name].silent)
        lost = health.find_lost_routes(silent, self._watchers, lambda name: self._watchers[name].route)
        lost = lost or shortage.find_shortages(down, len(remote), lambda name: self._watchers[name].state.verdict.layer)
        clock = next((watch.rules.metrics.get("clock") for watch in remote), None)
        outages = sorted({self.source_problem, *(watch.outage for watch in self._watchers.values())} - {""})
        before = self.controller
        self.controller = health.evaluate_controller(lost, self.skew, clock, time.time(), before, outages)
        cut_off = frozenset(name for names in lost.values() for name in names)
        if health.has_changed(before, self.controller):
            self.emit(describe_controller(self.controller, time.time()))
        changed = self._cut_off ^ cut_off
        self._cut_off = cut_off
        self._update_blame(changed)

    def _find_suspect_routes(self) -> frozenset[str | None]:
        """Return the routes on which most nodes just stopped answering. Their alerts wait, as the controller may be the cause."""
        now = asyncio.get_running_loop().time()
        since, routes = self._suspect_cache
        if now - since > SUSPECT_CACHE_TIME:
            nodes = [watch for watch in self._watchers.values() if watch.route is not None]
            every = Counter(watch.route for watch in nodes)
            quiet = Counter(watch.route for watch in nodes if not watch.answering)
            routes = frozenset(
                route for route, count in quiet.items() if count >= health.MIN_NODES and 2 * count > every[route]
            )
            self._suspect_cache = now, routes
        return routes

    # ---- mutes ----

    def apply_mutes(self) -> None:
        """Update verdicts after mutes were added, removed or expired."""
        now = time.time()
        for name in self._watchers.keys() & (self._muted | self.mutes.names):
            watch = self._watchers[name]
            before = watch.published
            # Start from the inventory's maintenance flag, so that an expired maintenance is cleared.
            after = self.mutes.apply(replace(before, maintenance=watch.rules.maintenance, mute=None), now)
            if after != before:
                watch.published = after
                if health.has_changed(before, after):
                    self._emit_change(watch, before)
                self.bus.notify_status(name)
        self._muted = set(self.mutes.names)

    async def _follow_mutes(self) -> None:
        """Follow changes by other processes, and end acknowledgements whose alerts are resolved."""
        while True:
            await asyncio.to_thread(self.mutes.refresh)
            self.apply_mutes()
            muted = [self._watchers[name] for name in self.mutes.names if name in self._watchers]
            for watch in muted:
                dismissed = self.mutes.find_dismissed(watch.state.verdict)
                if dismissed:
                    watch.drop_unmeasured(dismissed)
            verdicts = (watch.state.verdict for watch in muted if watch.is_complete)
            samples = [watch.sample for watch in self._watchers.values() if watch.sample]
            try:
                ended = self.mutes.poll_resolved(verdicts, time.time())
                if ended:
                    await asyncio.to_thread(self.mutes.end, ended)
                reboots = self.mutes.find_reboots(samples, time.time())
                if reboots:
                    await asyncio.to_thread(self.mutes.add, reboots)
            except StateError as error:
                self.mutes.error = error
            problem = self.mutes.error
            if problem:
                self.mutes.error = None
                self.emit(MessageLogged(time.time(), None, str(problem)))
            await wait_for_tick(HEARTBEAT)

    # ---- tasks ----

    async def _run_heartbeat(self) -> None:
        """Evaluate the controller, and notice pauses of this process and jumps of the clock."""
        while True:
            await wait_for_tick(HEARTBEAT)
            self._compare_clocks()
            self._check_controller()

    def _compare_clocks(self) -> None:
        """Only a real pause holds back alerts. A jump of the wall clock just has everything measured again."""
        last_time = self._beat_time
        last_beat = self._beat_at
        self._beat_time = time.time()
        self._beat_at = platform.read_boot_clock()
        pause = self._beat_at - last_beat - HEARTBEAT
        shift = self._beat_time - last_time - HEARTBEAT
        if pause > STALL_THRESHOLD:
            self._stalled_at = self._beat_at
        if pause > SUSPEND_THRESHOLD:
            self._resumed_at = self._beat_at
        longest = max(pause, abs(shift))
        if longest <= SUSPEND_THRESHOLD:
            return
        text = f"this machine slept or its clock jumped by {duration(longest)}"
        self.emit(MessageLogged(self._beat_time, None, text))
        for watch in self._watchers.values():
            watch.history.set_presence(Presence.UNSEEN, min(last_time, self._beat_time))
            _note_presence(watch)
            watch.on_resume()
