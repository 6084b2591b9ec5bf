"""Continuous monitoring: run one watcher per node, apply blame and mutes, and publish events and averages."""

from __future__ import annotations

import asyncio
import math
import random
import time
from collections import Counter, deque
from collections.abc import AsyncIterator, Callable, Iterable, Mapping, Sequence
from dataclasses import replace

from .. import health, ping
from ..errors import PingError, StateError
from ..events import Event, MessageLogged, StatusUpdated, VerdictChanged
from ..model import NOTHING, Node, PingMethod, State, Status, Verdict, duration
from ..settings import Settings
from ..ssh import Pool
from . import shortage
from .history import BUFFER_LENGTH, PLOTTED_METRICS
from .mutes import MuteStore
from .watcher import NodeWatcher

NAN = math.nan
MAX_SAMPLE_AGE = 3.0
"""In sampling intervals."""


class SampleAverager:
    """The recorder's view of a monitor: one value per metric since the last call. About 15 µs per call."""

    def __init__(self, watch: Callable[[str], NodeWatcher], metrics: Sequence[str], fast: float) -> None:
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
        self._marks[name] = watch.history.count, watch.ring.count
        fresh = min(BUFFER_LENGTH, watch.history.count - samples)
        rtt, loss = _average_pings(watch.ring.newest(watch.ring.count - echoes))
        now: Mapping[str, float] = NOTHING
        # A node that is sampled less often than recorded keeps its last value.
        timeout = MAX_SAMPLE_AGE * (watch.node.interval or self._fast)
        if sample is not None and watch.reach.up and (fresh or time.time() - sample.time <= timeout):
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


LOG_SIZE = 1000
"""Events in the log and in each reader's queue, not counting status updates."""


class EventBus:
    """Delivers events to any number of readers through bounded queues.

    A status is built when it is read, so a slow reader gets the newest one and unread ones cost nothing.
    """

    def __init__(self, status: Callable[[str], Status]) -> None:
        self._status = status
        self._readers: list[_Subscriber] = []
        self._closed = False
        self.log: deque[Event] = deque(maxlen=LOG_SIZE)
        self.listener: Callable[[Event], None] | None = None
        """Called synchronously for every event except status updates."""

    def close(self) -> None:
        """End every reader once it has drained its queue."""
        self._closed = True
        for reader in self._readers:
            reader.wake.set()

    def notify_status(self, node: str) -> None:
        for reader in self._readers:
            reader.updated[node] = None
            reader.wake.set()

    def emit(self, event: Event) -> None:
        self.log.append(event)
        if self.listener:
            self.listener(event)
        for reader in self._readers:
            reader.events.append(event)
            reader.wake.set()

    async def read(self) -> AsyncIterator[Event]:
        """Yield new events until the bus is closed. Log events come before pending status updates."""
        reader = _Subscriber()
        self._readers.append(reader)
        try:
            while not self._closed or reader.events or reader.updated:
                if not self._closed:
                    await reader.wake.wait()
                reader.wake.clear()
                while reader.events or reader.updated:
                    if reader.events:
                        yield reader.events.popleft()
                        continue
                    node = next(iter(reader.updated))
                    del reader.updated[node]
                    yield StatusUpdated(node, self._status(node))
        finally:
            self._readers.remove(reader)


class _Subscriber:
    __slots__ = ("events", "updated", "wake")

    def __init__(self) -> None:
        self.events: deque[Event] = deque(maxlen=LOG_SIZE)
        self.updated: dict[str, None] = {}
        self.wake = asyncio.Event()


HEARTBEAT = 1.0
SUSPEND_THRESHOLD = 10.0
"""A heartbeat this many seconds late means that the controller was suspended rather than busy."""
PARENT_GRACE = 2.5
"""Seconds to delay a node's alert while its parent is verified, so that a failed gateway raises one alert."""

SUSPECT_CACHE_TIME = 0.25
"""Seconds."""
CHILD_GRACE = 10.0
"""Seconds that a node has to recover after its parent, before it raises its own alert."""


class Monitor:
    """Monitors `nodes` between `start` and `close`. Use it only from the event loop."""

    def __init__(
        self, nodes: Mapping[str, Node], settings: Settings, pool: Pool, mutes: MuteStore | None = None
    ) -> None:
        self.nodes = nodes
        self.mutes = mutes or MuteStore(nodes)
        self.intervals = settings.intervals
        self.pool = pool
        self.pinger: ping.Pinger | None = None
        self.bus = EventBus(self.status)
        self._settings = settings
        self._watchers: dict[str, NodeWatcher] = {}
        self._tasks: list[asyncio.Task[None]] = []
        self._parents = {name: node.parent for name, node in nodes.items() if node.parent}
        self._deferred: dict[str, asyncio.TimerHandle] = {}
        self._muted: set[str] = set()
        self.controller = Verdict(health.CONTROLLER, State.OK, time.time())
        """Problems of the controller that make nodes appear unhealthy."""
        self.skew = 0.0
        self._cut_off: frozenset[str] = frozenset()
        """Nodes that are unreachable because of the controller."""
        self._suspect_cache: tuple[float, frozenset[str | None]] = (0.0, frozenset())
        self._only_local = all(node.local for node in nodes.values())

    async def start(self) -> None:
        """Start monitoring without waiting for any node. Raises SettingsError for an invalid threshold."""
        rules = health.rules_by_node(self.nodes.values(), self._settings, live=True)
        self._watchers = {name: NodeWatcher(node, rules[name], self) for name, node in self.nodes.items()}
        if not self._only_local:
            try:
                self.pinger = ping.Pinger.open()
            except PingError as error:
                self.emit(MessageLogged(time.time(), None, str(error)))
        self._tasks = [asyncio.create_task(self._run_heartbeat()), asyncio.create_task(self._follow_mutes())]
        self._tasks += [asyncio.create_task(self._run_watcher(watch)) for watch in self._watchers.values()]

    async def close(self) -> None:
        for timer in self._deferred.values():
            timer.cancel()
        for task in self._tasks:
            task.cancel()
        await asyncio.gather(*self._tasks, return_exceptions=True)
        self._tasks.clear()
        if self.pinger:
            self.pinger.close()
            self.pinger = None
        self.bus.close()

    @property
    def method(self) -> PingMethod:
        if self._only_local:
            return PingMethod.LOCAL
        return self.pinger.method if self.pinger else PingMethod.TCP

    def status(self, name: str) -> Status:
        return self._watchers[name].status()

    def watch(self, name: str) -> NodeWatcher:
        return self._watchers[name]

    def refresh(self, names: Iterable[str]) -> None:
        for name in names:
            if watch := self._watchers.get(name):
                watch.refresh()

    def history(self, name: str, metric: str) -> Sequence[float]:
        """Return recent values, oldest first, with NaN for gaps. In `echoes`, a lost ping is infinite. Raises KeyError."""
        watch = self._watchers[name]
        if metric == "echoes":
            return watch.echoes()
        if metric == "rtt":
            return [math.nan if value == math.inf else value for value in watch.echoes()]
        return watch.history.values(metric)

    length = BUFFER_LENGTH

    def create_averager(self, metrics: Sequence[str]) -> SampleAverager:
        return SampleAverager(self.watch, metrics, self.intervals.fast)

    def events(self) -> AsyncIterator[Event]:
        return self.bus.read()

    # ---- WatcherHost ----

    def emit(self, event: Event) -> None:
        self.bus.emit(event)

    def on_change(self, watch: NodeWatcher) -> None:
        """Publish the node's status, and its verdict if that changed."""
        name, verdict, published = watch.node.name, watch.state.verdict, watch.published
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
        self.bus.notify_status(name)

    # ---- verdicts ----

    def _publish(self, name: str) -> None:
        if timer := self._deferred.pop(name, None):
            timer.cancel()
        watch = self._watchers[name]
        before, verdict = watch.published, watch.state.verdict
        blamed = self._find_cause(name)
        after = self.mutes.apply(replace(verdict, blamed=blamed) if blamed else verdict, time.time())
        watch.published = after
        if health.has_changed(before, after):
            if health.CONTROLLER not in (after.blamed, before.blamed if after.state is State.OK else None):
                self.emit(VerdictChanged(time.time(), name, before, after))  # else the controller's alert covers it
            self.bus.notify_status(name)
        if (before.layer is None) != (after.layer is None):
            self._update_blame(self._parents)

    def _update_blame(self, names: Iterable[str]) -> None:
        """Publish the verdicts of nodes whose root cause changed."""
        for name in names:
            blamed, watch = self._find_cause(name), self._watchers[name]
            if name in self._deferred or blamed == watch.published.blamed:
                continue
            if blamed is None and watch.state.verdict.layer is not None:
                self.pool.wake(watch.node)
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
        samples = [watch.sample.metrics for watch in remote if watch.sample]
        self.skew = health.estimate_skew([metrics["clock"] for metrics in samples if "clock" in metrics])
        silent = frozenset(watch.node.name for watch in remote if watch.silent)
        down = [watch.node.name for watch in remote if watch.state.verdict.layer]
        lost = health.find_lost_routes(silent, self._watchers, lambda name: self._watchers[name].route)
        lost = lost or shortage.find_shortages(down, len(remote))
        clock = next((watch.rules.metrics.get("clock") for watch in remote), None)
        before, self.controller = (
            self.controller,
            health.evaluate_controller(lost, self.skew, clock, time.time(), self.controller),
        )
        cut_off = frozenset(name for names in lost.values() for name in names)
        if health.has_changed(before, self.controller):
            text = "; ".join(reason.text for reason in self.controller.reasons) or "resolved"
            self.emit(
                MessageLogged(time.time(), None, f"{health.CONTROLLER}: {text}", alarm=bool(self.controller.reasons))
            )
        changed, self._cut_off = self._cut_off ^ cut_off, cut_off
        self._update_blame(changed)

    def _find_suspect_routes(self) -> frozenset[str | None]:
        """Return the routes on which most nodes just stopped answering. Their alerts wait, as the controller may be the cause."""
        now = asyncio.get_running_loop().time()
        since, routes = self._suspect_cache
        if now - since > SUSPECT_CACHE_TIME:
            nodes = [watch for watch in self._watchers.values() if watch.route is not None]
            every, quiet = (
                Counter(watch.route for watch in nodes),
                Counter(watch.route for watch in nodes if not watch.answering),
            )
            routes = frozenset(
                route for route, count in quiet.items() if count >= health.MIN_NODES and 2 * count > every[route]
            )
            self._suspect_cache = now, routes
        return routes

    # ---- mutes ----

    def apply_mutes(self) -> None:
        """Update verdicts after mutes were added, removed or expired."""
        now = time.time()
        for name in self._muted | self.mutes.names:
            watch = self._watchers[name]
            before = watch.published
            # Start from the inventory's maintenance flag, so that an expired maintenance is cleared.
            after = self.mutes.apply(replace(before, maintenance=watch.rules.maintenance, mute=None), now)
            if after != before:
                watch.published = after
                if health.has_changed(before, after):
                    self.emit(VerdictChanged(now, name, before, after))
                self.bus.notify_status(name)
        self._muted = set(self.mutes.names)

    async def _follow_mutes(self) -> None:
        """Follow changes by other processes, and end acknowledgements whose alerts are resolved."""
        while True:
            await asyncio.to_thread(self.mutes.refresh)
            self.apply_mutes()
            verdicts = (self._watchers[name].state.verdict for name in self.mutes.names)
            if ended := self.mutes.poll_resolved(verdicts, time.time()):
                try:
                    await asyncio.to_thread(self.mutes.end, ended)
                except StateError as error:
                    self.mutes.error = error
            if problem := self.mutes.error:
                self.mutes.error = None
                self.emit(MessageLogged(time.time(), None, str(problem)))
            await asyncio.sleep(HEARTBEAT)

    # ---- tasks ----

    async def _run_watcher(self, watch: NodeWatcher) -> None:
        # Stagger the starts, so that a thousand nodes are not resolved in one loop iteration.
        await asyncio.sleep(random.random() * len(self.nodes) / 500)  # noqa: S311
        try:
            await watch.run()
        except Exception as error:
            self.emit(
                MessageLogged(
                    time.time(), watch.node.name, f"internal error: {type(error).__name__}: {error}", alarm=True
                )
            )
            raise

    async def _run_heartbeat(self) -> None:
        """Evaluate the controller, and detect a suspend by the jump of the wall clock."""
        while True:
            before = time.time()
            await asyncio.sleep(HEARTBEAT)
            late = time.time() - before - HEARTBEAT
            if late > SUSPEND_THRESHOLD:
                self.emit(
                    MessageLogged(time.time(), None, f"this machine slept or its clock jumped by {duration(late)}")
                )
                for watch in self._watchers.values():
                    watch.on_resume()
            self._check_controller()
