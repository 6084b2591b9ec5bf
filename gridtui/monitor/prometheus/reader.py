"""Read the state of all nodes from Prometheus, with at most nine queries."""

from __future__ import annotations

import asyncio
import math
import threading
import time
from array import array
from collections import Counter, defaultdict
from collections.abc import Awaitable, Callable, Collection, Mapping, Sequence
from concurrent.futures import Future
from dataclasses import dataclass, replace
from types import MappingProxyType
from typing import TypeVar

from ..._base.cancellation import time_limit
from ...errors import SettingsError
from ...inventory import Inventory, from_nodes
from ...inventory.reload import ReloadedNodes
from ...model import Layer, Node, PingMethod, Reach, RoundTrips, Sample, clean, duration
from ...settings import MAX_INTERVAL, MIN_INTERVAL, Settings
from ..history import BUFFER_LENGTH, LiveHistory, TimedValues
from ..oneshot import Examination
from ..probes.clock import ClockOffset
from . import PrometheusError
from .client import Labels, PrometheusClient
from .promql import FIELD, MAX_WINDOW, QueryBuilder
from .samples import NodeSeries, build_facts, convert_series
from .targets import ExporterTarget, Scrape, ScrapeKey, build_nodes, find_targets, match_targets, split_instance

T = TypeVar("T")

CONTACT_TIMEOUT = 5.0
"""Seconds for the first query, which reads no data."""
MIN_STALE_AGE = 60.0
"""Seconds; remote write delivers late. With long scrape intervals, data is stale after three of them."""
MAX_TARGETS = 20_000
MAX_CHART_POINTS = 12_000
"""Per metric, for all nodes together."""
MIN_CHART_POINTS = 24
"""Per node."""
_LATE = "no reply within the time limit"
_NO_TRIPS = RoundTrips(PingMethod.NONE)


def _start_thread(work: Callable[[], T]) -> Future[T]:
    future: Future[T] = Future()
    future.set_running_or_notify_cancel()

    def run() -> None:
        try:
            future.set_result(work())
        except Exception as error:
            future.set_exception(error)

    threading.Thread(target=run, name="prometheus", daemon=True).start()
    return future


async def run_detached(work: Callable[[], T]) -> T:
    """Like `asyncio.to_thread`, but a server that does not answer cannot delay the exit."""
    return await asyncio.wrap_future(_start_thread(work))


@dataclass(frozen=True, slots=True)
class TargetListing:
    """The targets at `time` on the server's `clock`."""

    time: float
    clock: ClockOffset
    targets: Mapping[str, ExporterTarget]
    intervals: Mapping[str, float]
    """Seconds between scrapes, where known."""

    @property
    def window(self) -> int:
        """Seconds that contain two scrapes of each target. A short window costs the server less."""
        return int(min(MAX_WINDOW, MIN_STALE_AGE + 3 * max(self.intervals.values(), default=0.0)))


class PrometheusReader:
    """One server. All methods except `examine` block; they raise PrometheusError."""

    def __init__(self, settings: Settings, reload: Callable[[], Awaitable[object]] | None = None) -> None:
        """Raises UsageError or SettingsError."""
        self._client = PrometheusClient(settings.monitor.source, settings.prometheus)
        self._queries = QueryBuilder(settings.prometheus)
        self._label = settings.prometheus.label
        self._past_names: dict[ScrapeKey, set[str]] = {}
        self._intervals: dict[str, float] = {}
        self.url = self._client.url
        self.identity = [self.url, settings.prometheus.selector, self._label]
        """Distinguishes stored state."""
        self.interval = settings.prometheus.interval
        self.inventory: Inventory | None = None
        """The targets as nodes, if they replace an inventory."""
        self.discovery_error: PrometheusError | None = None
        self.reload = reload
        """Adopts a changed `inventory`."""
        self.charts: Mapping[tuple[str, str], Sequence[float]] = {}
        """Values from before monitoring began, by node and metric."""
        self._charts_end = self._charts_step = 0.0
        """The time of their last values, and the seconds between them."""
        if not MIN_INTERVAL <= self.interval <= MAX_INTERVAL:
            raise SettingsError(f"invalid prometheus.interval {self.interval:g}", hint="try 15")

    def discover(self, timeout: float | None = None) -> Inventory:
        """Use the targets as the inventory. A failure is stored instead of raised, because a check reports it as its result."""
        self.inventory = from_nodes(())
        try:
            self.inventory = self.build_inventory(_start_thread(self.list_targets).result(timeout))
        except TimeoutError:
            self.discovery_error = self._client.build_error(_LATE)
        except PrometheusError as error:
            self.discovery_error = error
        return self.inventory

    def require_nodes(self) -> None:
        if self.discovery_error:
            raise self.discovery_error

    def build_inventory(self, listing: TargetListing) -> Inventory:
        nodes, skipped = build_nodes(listing.targets.values(), self._label)
        warnings = [f"{self.url}: skipped target `{clean(key, 80)}`: invalid node name" for key in skipped[:10]]
        built = from_nodes(nodes)
        return replace(built, nodes=MappingProxyType(ReloadedNodes(built.nodes)), warnings=tuple(warnings))

    def list_targets(self) -> TargetListing:
        now, clock = self._read_clock()
        scrapes: list[Scrape] = []
        names: dict[ScrapeKey, set[str]] = {}
        intervals: dict[str, float] = {}

        def add(labels: Labels, value: float) -> None:
            kind = labels.pop(FIELD, "")
            key = self._identify(labels)
            if kind == "name":
                names.setdefault(key, set()).add(labels.get("nodename", ""))
            elif kind == "interval":
                intervals[key[0]] = min(MAX_WINDOW, max(1, round(value)))
            elif kind in ("up", "down", "gone"):
                scrapes.append(Scrape(key, kind, 0.0 if kind == "gone" else value, labels))

        self._client.query(self._queries.build_targets(), now, add)
        names |= self._recall_names({scrape.key for scrape in scrapes if scrape.state != "up"} - names.keys(), now)
        targets = find_targets(scrapes, names, self._client.host)
        if all(target.state == "gone" for target in targets.values()):
            hint = "wait for the first scrape, or check prometheus.selector and prometheus.label"
            raise self._client.build_error("no node_exporter is scraped", hint)
        if len(targets) > MAX_TARGETS:
            raise self._client.build_error(f"more than {MAX_TARGETS} nodes", "set prometheus.selector")
        # One long pause is a missed scrape, not a new interval.
        before = self._intervals
        self._intervals = intervals
        return TargetListing(
            now, clock, targets, {key: min(new, before.get(key, new)) for key, new in intervals.items()}
        )

    def _identify(self, labels: Labels) -> ScrapeKey:
        return labels.get(self._label, ""), labels.get("job", ""), labels.get("instance", "")

    def _read_clock(self) -> tuple[float, ClockOffset]:
        times: list[float] = []
        sent = time.time()
        self._client.query("vector(time())", None, lambda _, value: times.append(value), CONTACT_TIMEOUT)
        if not times:
            raise self._client.build_error("the reply is empty")
        half = (time.time() - sent) / 2
        return times[0], ClockOffset(times[0] - sent - half, half)

    def _recall_names(self, silent: set[ScrapeKey], now: float) -> dict[ScrapeKey, set[str]]:
        """Find the nodenames that targets had before they went down. Asks once per outage, because it reads a day."""
        known = self._past_names
        past = {key: known.get(key, set()) for key in silent}

        def add(labels: Labels, _: float) -> None:
            if past.get(key := self._identify(labels)) == set():
                past[key] = {labels.get("nodename", "")}

        new = silent - known.keys()
        if new:
            self._client.query(self._queries.build_past_names({instance for _, _, instance in new}), now, add)
        self._past_names = past
        return {key: names for key, names in past.items() if names}

    async def examine(self, nodes: Mapping[str, Node], max_runtime: float | None) -> dict[str, Examination]:
        """Pass all nodes of the inventory: a match can be ambiguous because of any of them."""
        try:
            async with time_limit(max_runtime):
                return await run_detached(lambda: self.read(self.list_targets(), nodes.values()))
        except TimeoutError:
            raise self._client.build_error(_LATE) from None

    def read(self, listing: TargetListing, nodes: Collection[Node]) -> dict[str, Examination]:
        """In `counters`, `scrape` identifies the scrape (0 if there is none) and `target` is the target's key."""
        series: defaultdict[str, NodeSeries] = defaultdict(NodeSeries)

        def add(labels: Labels, value: float) -> None:
            series[labels.pop(self._label, "")].add(labels.pop(FIELD, ""), labels, value)

        for query in self._queries.build_samples(listing.window):
            self._client.query(query, listing.time, add)
        self._read_gpus(listing, series)
        matches = match_targets(nodes, listing.targets.values(), self._label)
        exams = {node.name: self._examine_node(node, matches.get(node.name, ()), listing, series) for node in nodes}
        while series:  # freeing all at once would hold the interpreter lock
            series.popitem()
        return exams

    def _read_gpus(self, listing: TargetListing, series: defaultdict[str, NodeSeries]) -> None:
        owners: defaultdict[str, set[str]] = defaultdict(set)
        for target in listing.targets.values():
            for name in {split_instance(target.key)[0], *target.nodenames}:
                owners[name].add(target.key)

        def add(labels: Labels, value: float) -> None:
            key = labels.get(self._label, "")
            hostname = labels.get("Hostname") or labels.get("hostname", "")
            for keys in (listing.targets.keys() & {key}, owners[split_instance(key)[0]], owners[hostname.lower()]):
                if len(keys) == 1:
                    series[min(keys)].add("gpu", labels, value)
                    return

        self._client.query(self._queries.build_gpus(), listing.time, add)

    def _examine_node(
        self, node: Node, keys: Sequence[str], listing: TargetListing, series: defaultdict[str, NodeSeries]
    ) -> Examination:
        def without_data(reason: str) -> Examination:
            reach = Reach(time.time(), None, clean(reason, 300), PingMethod.NONE, pending=True)
            return Examination(node, reach, _NO_TRIPS, counters={"scrape": 0})

        shown = "<vault>" if node.encrypted & {"address", "labels"} else clean(", ".join(filter(None, keys[:3])), 150)
        if not keys:
            return without_data("not scraped by Prometheus")
        if len(keys) > 1:
            return without_data(f"ambiguous Prometheus target {shown}; fix: set `{self._label}` in gridtui_labels")
        target = listing.targets[keys[0]]
        limit = max(MIN_STALE_AGE, 3 * listing.intervals.get(target.key, MAX_WINDOW))
        if len(target.nodenames) > 1:
            return without_data(f"several machines are {shown}; fix: set prometheus.selector or prometheus.label")
        if target.state == "gone":
            return without_data("no longer scraped by Prometheus")
        if listing.time - target.time > limit:
            return without_data(f"stale: not scraped for over {duration(limit)}")
        reach = Reach(target.time - listing.clock.offset, method=PingMethod.NONE)
        exam = Examination(node, reach, _NO_TRIPS, counters={"scrape": target.time, "target": target.key})
        if target.state == "down":
            return replace(exam, reach=replace(reach, failed=Layer.EXPORTER, error=f"Prometheus cannot scrape {shown}"))
        parts, metrics = convert_series(series[target.key], listing.clock)
        if not metrics:
            return without_data("no metrics in Prometheus")
        sample = Sample(node.name, reach.time, "", parts | {"target": shown}, metrics)
        return replace(exam, sample=sample, facts=build_facts(node.name, series[target.key], reach.time))

    def choose_interval(self, listing: TargetListing, exam: Examination) -> float:
        """Return the seconds between a node's samples."""
        return max(self.interval, listing.intervals.get((exam.counters or {}).get("target", ""), 0.0))

    def load_charts(self, listing: TargetListing, exams: Collection[Examination]) -> None:
        """Fill `charts` for the nodes with the usual interval, unless there are too many targets."""
        exams = [exam for exam in exams if exam.sample]
        if not exams or (count := min(BUFFER_LENGTH, MAX_CHART_POINTS // len(listing.targets))) < MIN_CHART_POINTS:
            return
        ((step, _),) = Counter(self.choose_interval(listing, exam) for exam in exams).most_common(1)
        names = {
            exam.counters["target"]: exam.node.name
            for exam in exams
            if exam.counters and self.choose_interval(listing, exam) == step
        }
        charts = {}

        def add(labels: Labels, values: dict[int, float]) -> None:
            if values and (name := names.get(labels.get(self._label))):
                positions = range(max(0, min(values)), count)
                charts[name, labels.get(FIELD, "")] = array("f", (values.get(at, math.nan) for at in positions))

        self._client.query_range(self._queries.build_charts(listing.window), listing.time - step, step, count, add)
        self._charts_end = listing.time - step
        self._charts_step = step
        self.charts = charts

    def extend_history(self, node: str, history: LiveHistory) -> LiveHistory:
        """Put the node's `charts` before its values, until the buffer has dropped any."""
        series = dict(history.series)
        for name, (times, values, interval) in history.series.items():
            if len(times) < BUFFER_LENGTH and (earlier := self.charts.get((node, name))):
                before = [self._charts_end - back * self._charts_step for back in reversed(range(len(earlier)))]
                series[name] = TimedValues([*before, *times], [*earlier, *values], interval)
        return history._replace(series=series)
