"""Read the state of all nodes from Prometheus, with at most nine queries.

A target is one machine as Prometheus knows it, and its key is its value of the identifying label (see `targets`).
A scrape is one reading of a target by Prometheus. Each result of a query names its expression in the label `FIELD`.

A node's result is an `Examination`, which has its reachability (`reach`), its sample and its facts. A target's state is
`up`, `down` (its last scrape has failed) or `gone` (it is no longer scraped).
"""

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

CONTACT_TIMEOUT = 5.0
"""Seconds for the first query, which reads no data."""
MIN_STALE_AGE = 60.0
"""Seconds after which data is stale, or three scrape intervals if that is longer. Remote write delivers late."""
MAX_TARGETS = 20_000
MAX_CHART_POINTS = 12_000
"""The most past values that are read of one metric, for all nodes together."""
MIN_CHART_POINTS = 24
"""If each node would get fewer past values than this, none are read."""
_LATE = "no reply within the time limit"
_NO_TRIPS = RoundTrips(PingMethod.NONE)


def _start_thread[T](work: Callable[[], T]) -> Future[T]:
    """Run a function in a daemon thread, and return the future of its result."""
    future: Future[T] = Future()
    future.set_running_or_notify_cancel()  # from now on it cannot be cancelled, so setting its result cannot fail

    def run() -> None:
        try:
            future.set_result(work())
        except Exception as error:
            future.set_exception(error)

    threading.Thread(target=run, name="prometheus", daemon=True).start()
    return future


async def run_detached[T](work: Callable[[], T]) -> T:
    """Like `asyncio.to_thread`, but a server that does not answer cannot delay the exit."""
    return await asyncio.wrap_future(_start_thread(work))


@dataclass(frozen=True, slots=True)
class TargetListing:
    """The targets that Prometheus has at one moment."""

    time: float
    """That moment, on the server's clock."""
    clock: ClockOffset
    """How far the server's clock is from ours."""
    targets: Mapping[str, ExporterTarget]
    intervals: Mapping[str, float]
    """The seconds between the scrapes of each target, where known."""

    @property
    def window(self) -> int:
        """Seconds that contain two scrapes of each target. A short window costs the server less."""
        longest_interval = max(self.intervals.values(), default=0.0)
        return int(min(MAX_WINDOW, MIN_STALE_AGE + 3 * longest_interval))


class PrometheusReader:
    """Reads nodes from one Prometheus server. All methods except `examine` block; they raise PrometheusError."""

    def __init__(self, settings: Settings, reload: Callable[[], Awaitable[object]] | None = None) -> None:
        """`reload` is an async function that makes the monitor adopt a changed `inventory`.

        Raises UsageError or SettingsError.
        """
        self._client = PrometheusClient(settings.monitor.source, settings.prometheus)
        self._queries = QueryBuilder(settings.prometheus)
        self._label = settings.prometheus.label
        self._past_names: dict[ScrapeKey, set[str]] = {}
        """The host names that the exporters which are not up had reported earlier: see `_recall_names`."""
        self._intervals: dict[str, float] = {}
        """The seconds between the scrapes of each target, as the last `list_targets` has measured them."""
        self.url = self._client.url
        self.identity = [self.url, settings.prometheus.selector, self._label]
        """Tells the stored state of this source apart from that of others."""
        self.interval = settings.prometheus.interval
        self.inventory: Inventory | None = None
        """The targets as nodes, if they replace an inventory."""
        self.discovery_error: PrometheusError | None = None
        """Why `discover` has failed."""
        self.reload = reload
        """Called to make the monitor adopt a changed `inventory`."""
        self.charts: Mapping[tuple[str, str], Sequence[float]] = {}
        """Values from before monitoring began, by node and metric."""
        self._charts_end = 0.0
        """The time of the last value in each of the `charts`."""
        self._charts_step = 0.0
        """The seconds between their values."""
        if not MIN_INTERVAL <= self.interval <= MAX_INTERVAL:
            raise SettingsError(f"invalid prometheus.interval {self.interval:g}", hint="try 15")

    def discover(self, timeout: float | None = None) -> Inventory:
        """Use the targets as the inventory, and return it.

        A failure gives an empty inventory. It is stored in `discovery_error` and not raised, because a check reports it
        as its result.
        """
        self.inventory = from_nodes(())
        try:
            listing = _start_thread(self.list_targets).result(timeout)
            self.inventory = self.build_inventory(listing)
        except TimeoutError:
            self.discovery_error = self._client.build_error(_LATE)
        except PrometheusError as error:
            self.discovery_error = error
        return self.inventory

    def require_nodes(self) -> None:
        """Raise the error of `discover`, if it has failed."""
        if self.discovery_error:
            raise self.discovery_error

    def build_inventory(self, listing: TargetListing) -> Inventory:
        """Return an inventory with one node for each target, and warnings about the first targets that were skipped."""
        nodes, skipped_keys = build_nodes(listing.targets.values(), self._label)
        shown_keys = [clean(key, limit=80) for key in skipped_keys[:10]]
        warnings = tuple(f"{self.url}: skipped target `{key}`: invalid node name" for key in shown_keys)
        inventory = from_nodes(nodes)
        # Targets come and go. ReloadedNodes gives a clear error for the name of a node that was removed.
        return replace(inventory, nodes=MappingProxyType(ReloadedNodes(inventory.nodes)), warnings=warnings)

    def list_targets(self) -> TargetListing:
        """Ask the server for its time and its node_exporter targets. Having none, or too many, is an error."""
        now, clock = self._read_clock()
        scrapes, nodenames, intervals = self._read_scrapes(now)
        not_up = {scrape.key for scrape in scrapes if scrape.state != "up"}
        # An exporter that is not up reports no host name, so look for the one that it had before.
        nodenames |= self._recall_names(not_up - nodenames.keys(), now)

        targets = find_targets(scrapes, nodenames, self._client.host)
        if all(target.state == "gone" for target in targets.values()):
            hint = "wait for the first scrape, or check prometheus.selector and prometheus.label"
            raise self._client.build_error("no node_exporter is scraped", hint)
        if len(targets) > MAX_TARGETS:
            raise self._client.build_error(f"more than {MAX_TARGETS} nodes", "set prometheus.selector")

        # One long pause is a missed scrape, not a new interval. So use the shorter of the last two.
        previous = self._intervals
        self._intervals = intervals
        steady_intervals = {key: min(interval, previous.get(key, interval)) for key, interval in intervals.items()}
        return TargetListing(now, clock, targets, steady_intervals)

    def _read_scrapes(self, now: float) -> tuple[list[Scrape], dict[ScrapeKey, set[str]], dict[str, float]]:
        """Query all exporters as they are at `now`, on the server's clock. Return three things:

        - the latest scrape of each exporter;
        - the host names that each node_exporter reports;
        - the seconds between the scrapes of each target, by its key.
        """
        scrapes: list[Scrape] = []
        nodenames: dict[ScrapeKey, set[str]] = {}
        intervals: dict[str, float] = {}

        def on_result(labels: Labels, value: float) -> None:
            field = labels.pop(FIELD, "")
            scrape_key = self._identify(labels)
            # The value is the seconds for the field `interval`, and the time of the scrape for `up` and `down`.
            if field == "name":
                nodenames.setdefault(scrape_key, set()).add(labels.get("nodename", ""))
            elif field == "interval":
                target_key, _, _ = scrape_key
                intervals[target_key] = min(MAX_WINDOW, max(1, round(value)))
            elif field in ("up", "down"):
                scrapes.append(Scrape(scrape_key, state=field, time=value, labels=labels))
            elif field == "gone":
                scrapes.append(Scrape(scrape_key, state=field, time=0.0, labels=labels))

        self._client.query(self._queries.build_targets(), now, on_result)
        return scrapes, nodenames, intervals

    def _identify(self, labels: Labels) -> ScrapeKey:
        """Return what identifies the exporter with these labels: its target's key, its job and its instance."""
        return labels.get(self._label, ""), labels.get("job", ""), labels.get("instance", "")

    def _read_clock(self) -> tuple[float, ClockOffset]:
        """Return the server's time, and how far its clock is from ours."""
        results: list[float] = []
        sent_at = time.time()
        self._client.query(
            "vector(time())", at=None, add=lambda _, value: results.append(value), timeout=CONTACT_TIMEOUT
        )
        if not results:
            raise self._client.build_error("the reply is empty")

        # Assume that the server has read its clock in the middle of the round trip.
        half_trip = (time.time() - sent_at) / 2
        server_time = results[0]
        return server_time, ClockOffset(offset=server_time - sent_at - half_trip, error=half_trip)

    def _recall_names(self, silent: set[ScrapeKey], now: float) -> dict[ScrapeKey, set[str]]:
        """Find the host names that the `silent` exporters reported before they went down.

        The query reads a whole day, so its answer is remembered for as long as a target stays down.
        """
        past_names = {key: self._past_names.get(key, set()) for key in silent}

        def on_result(labels: Labels, _: float) -> None:
            key = self._identify(labels)
            if key in past_names and not past_names[key]:
                past_names[key] = {labels.get("nodename", "")}

        newly_silent = silent - self._past_names.keys()
        if newly_silent:
            instances = {instance for _, _, instance in newly_silent}
            self._client.query(self._queries.build_past_names(instances), now, on_result)
        self._past_names = past_names
        return {key: names for key, names in past_names.items() if names}

    async def examine(self, nodes: Mapping[str, Node], max_runtime: float | None) -> dict[str, Examination]:
        """List the targets and `read` the nodes, within a time limit.

        Pass all nodes of the inventory, because any of them can make the target of another one ambiguous.
        """
        try:
            async with asyncio.timeout(max_runtime):
                return await run_detached(lambda: self.read(self.list_targets(), nodes.values()))
        except TimeoutError:
            raise self._client.build_error(_LATE) from None

    def read(self, listing: TargetListing, nodes: Collection[Node]) -> dict[str, Examination]:
        """Return the reachability, the sample and the facts of each node, at the time of the listing.

        In a result's `counters`, `scrape` is the time of the scrape (0 if there is none), and `target` is its key.
        """
        series: defaultdict[str, NodeSeries] = defaultdict(NodeSeries)

        def on_result(labels: Labels, value: float) -> None:
            target_key = labels.pop(self._label, "")
            field = labels.pop(FIELD, "")
            series[target_key].add(field, labels, value)

        for query in self._queries.build_samples(listing.window):
            self._client.query(query, listing.time, on_result)
        self._read_gpus(listing, series)

        matches = match_targets(nodes, listing.targets.values(), self._label)
        exams = {node.name: self._examine_node(node, matches.get(node.name, ()), listing, series) for node in nodes}
        # Free the results one by one. Freeing all at once would hold the interpreter lock, and block the event loop.
        while series:
            series.popitem()
        return exams

    def _read_gpus(self, listing: TargetListing, series: defaultdict[str, NodeSeries]) -> None:
        """Query the GPUs, and add their values to the `series` of their machines' targets."""
        keys_by_host: defaultdict[str, set[str]] = defaultdict(set)
        for target in listing.targets.values():
            host, _ = split_instance(target.key)
            for name in {host, *target.nodenames}:
                keys_by_host[name].add(target.key)

        def on_result(labels: Labels, value: float) -> None:
            # dcgm-exporter is a target of its own. Find its machine by its key, its host, or the name that it reports.
            gpu_key = labels.get(self._label, "")
            if gpu_key in listing.targets:
                series[gpu_key].add("gpu", labels, value)
                return
            scraped_host, _ = split_instance(gpu_key)
            reported_host = labels.get("Hostname") or labels.get("hostname", "")
            for host in (scraped_host, reported_host.lower()):
                if len(keys_by_host[host]) == 1:  # a name that several targets share tells nothing
                    (target_key,) = keys_by_host[host]
                    series[target_key].add("gpu", labels, value)
                    return

        self._client.query(self._queries.build_gpus(), listing.time, on_result)

    def _examine_node(
        self, node: Node, keys: Sequence[str], listing: TargetListing, series: defaultdict[str, NodeSeries]
    ) -> Examination:
        """Build the result of one node.

        `keys` are its targets from `match_targets`; it needs exactly one. `series` has the query results by target key.
        """
        shown_target = _describe_target(node, keys)
        obstacle = self._find_obstacle(keys, shown_target, listing)
        if obstacle:
            return _build_unobserved(node, obstacle)

        target = listing.targets[keys[0]]
        scraped_at = target.time - listing.clock.offset  # on our clock
        reach = Reach(scraped_at, method=PingMethod.NONE)
        exam = Examination(node, reach, _NO_TRIPS, counters={"scrape": target.time, "target": target.key})
        if target.state == "down":
            down = replace(reach, failed=Layer.EXPORTER, error=f"Prometheus cannot scrape {shown_target}")
            return replace(exam, reach=down)

        parts, metrics = convert_series(series[target.key], listing.clock)
        if not metrics:
            return _build_unobserved(node, "no metrics in Prometheus")
        sample = Sample(node.name, scraped_at, boot_id="", parts=parts | {"target": shown_target}, metrics=metrics)
        return replace(exam, sample=sample, facts=build_facts(node.name, series[target.key], scraped_at))

    def _find_obstacle(self, keys: Sequence[str], shown_target: str, listing: TargetListing) -> str:
        """Return why Prometheus tells nothing about a node with these targets, or '' if it has a recent scrape.

        `keys` has no entry if no target matches the node, and several if the match is ambiguous. `shown_target` names
        them in messages.
        """
        if not keys:
            return "not scraped by Prometheus"
        if len(keys) > 1:
            return f"ambiguous Prometheus target {shown_target}; fix: set `{self._label}` in gridtui_labels"

        target = listing.targets[keys[0]]
        if len(target.nodenames) > 1:
            return f"several machines are {shown_target}; fix: set prometheus.selector or prometheus.label"
        if target.state == "gone":
            return "no longer scraped by Prometheus"
        max_age = max(MIN_STALE_AGE, 3 * listing.intervals.get(target.key, MAX_WINDOW))
        if listing.time - target.time > max_age:
            return "stale: not scraped for over " + duration(max_age)
        return ""

    def choose_interval(self, listing: TargetListing, exam: Examination) -> float:
        """Return the seconds between a node's samples: our own interval, or that of its scrapes if that is longer."""
        target_key = (exam.counters or {}).get("target", "")
        return max(self.interval, listing.intervals.get(target_key, 0.0))

    def load_charts(self, listing: TargetListing, exams: Collection[Examination]) -> None:
        """Fill `charts` with past values, for the nodes that have the most common interval.

        One query has only one step between its values, so the other nodes get none. With too many targets, nothing is
        loaded. `exams` are the results of `read`.
        """
        sampled = [exam for exam in exams if exam.sample]
        if not sampled:
            return
        points_per_chart = min(BUFFER_LENGTH, MAX_CHART_POINTS // len(listing.targets))
        if points_per_chart < MIN_CHART_POINTS:
            return

        intervals = Counter(self.choose_interval(listing, exam) for exam in sampled)
        step, _ = intervals.most_common(1)[0]
        nodes_by_target = {
            exam.counters["target"]: exam.node.name
            for exam in sampled
            if exam.counters and self.choose_interval(listing, exam) == step
        }
        charts = {}

        def on_result(labels: Labels, values: dict[int, float]) -> None:
            node = nodes_by_target.get(labels.get(self._label))
            if node and values:
                metric = labels.get(FIELD, "")
                # The keys of `values` are positions in the chart. 0 is the oldest, and any before it are ignored.
                # A chart begins at its first value, and has NaN for later gaps.
                first_position = max(0, min(values))
                points = [values.get(position, math.nan) for position in range(first_position, points_per_chart)]
                charts[node, metric] = array("f", points)

        # The samples in `exams` already cover the time of the listing, so the charts end one step earlier.
        end = listing.time - step
        self._client.query_range(self._queries.build_charts(listing.window), end, step, points_per_chart, on_result)
        self._charts_end = end
        self._charts_step = step
        self.charts = charts

    def extend_history(self, node: str, history: LiveHistory) -> LiveHistory:
        """Return a node's history with its past values from `charts` in front.

        A series that already fills the monitor's buffer of `BUFFER_LENGTH` values is left as it is.
        """
        series = dict(history.series)
        for metric, (times, values, interval) in history.series.items():
            earlier_values = self.charts.get((node, metric))
            if earlier_values and len(times) < BUFFER_LENGTH:
                steps_back = reversed(range(len(earlier_values)))
                earlier_times = [self._charts_end - steps * self._charts_step for steps in steps_back]
                series[metric] = TimedValues([*earlier_times, *times], [*earlier_values, *values], interval)
        return history._replace(series=series)


def _describe_target(node: Node, keys: Sequence[str]) -> str:
    """Name a node's target, or its first candidates, unless that could reveal what the inventory encrypts."""
    if node.encrypted & {"address", "labels"}:  # these fields of the node were encrypted with ansible-vault
        return "<vault>"
    # `match_targets` marks an ambiguous match by adding "" to the list, as in ["web1:9100", ""]. Do not show that mark.
    first_keys = [key for key in keys[:3] if key]
    return clean(", ".join(first_keys), limit=150)


def _build_unobserved(node: Node, reason: str) -> Examination:
    """Return the result of a node about which Prometheus tells nothing. It is neither up nor down."""
    # `pending` with an error means that the node cannot be observed.
    reach = Reach(time.time(), failed=None, error=clean(reason, limit=300), method=PingMethod.NONE, pending=True)
    return Examination(node, reach, _NO_TRIPS, counters={"scrape": 0})
