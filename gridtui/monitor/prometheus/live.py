"""Feed a monitor from Prometheus, in place of SSH.

A scrape is one reading of a node by Prometheus. An `Examination` is what one of our polls has found for one node.

A target is a machine as Prometheus knows it. `run_detached` runs a blocking call of the reader in a thread.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import AsyncIterator
from contextlib import suppress
from dataclasses import replace

from ...events import MessageLogged, NodeRebooted
from ...model import Node, PingMethod, Sample
from .. import health
from ..custom_checks import NO_CHECKS
from ..monitor import Monitor
from ..oneshot import Examination
from ..state import MonitoredNode, NodeHost
from . import PrometheusError
from .reader import PrometheusReader, run_detached

BATCH = 50
"""Nodes per iteration of the event loop."""
UPTIME_TOLERANCE = 2.0
"""Seconds; the kernel reports the boot time in whole seconds."""


class ScrapedNode(MonitoredNode):
    """A monitored node whose samples come from Prometheus.

    Its `node.interval` is the actual time between its samples. Plots, the recording and job placement read that.
    """

    def __init__(self, node: Node, rules: health.Rules, host: NodeHost, wake: asyncio.Event) -> None:
        # The inventory's interval does not apply to Prometheus. `observe` sets the real one.
        super().__init__(replace(node, interval=None), rules, host, PingMethod.NONE)
        self._wake = wake
        """Setting it makes the source poll at once."""
        self._last_scrape = 0.0
        """The time of the scrape that was applied last, or 0."""
        self._boot_count = 0
        """Serves as the boot id, which Prometheus does not have."""

    def observe(self, exam: Examination, interval: float) -> None:
        """Apply the result of a poll. `interval` is the time between this node's samples.

        A scrape that was already applied is skipped, so that the rules see each one once.
        """
        previous_scrape = self._last_scrape
        counters = exam.counters or {}  # the reader always sets them, but the type checker cannot tell
        self._last_scrape = counters["scrape"]  # the time of the scrape, or 0 if the node has none
        is_repeated = previous_scrape and previous_scrape == self._last_scrape
        # `outage` is set after a poll has failed. The node then shows no values, so it needs even an old scrape again.
        if is_repeated and not self.outage:
            return

        if exam.reach.failed:  # Prometheus cannot scrape the node
            self.mark_down(exam.reach.failed, exam.reach.error)
            return
        if exam.sample is None or exam.facts is None:  # Prometheus tells nothing about the node
            self.mark_unknown(exam.reach.error)
            return

        if interval != self.sample_interval:
            self.node = replace(self.node, interval=interval)
        if self._has_rebooted(exam.sample):
            self._boot_count += 1
            self._host.emit(NodeRebooted(exam.sample.time, self.node.name))
        self.add_sample(replace(exam.sample, boot_id=str(self._boot_count)))

        # Facts that differ only in their time have not changed.
        if self.facts is None or self.facts != replace(exam.facts, time=self.facts.time):
            self.set_facts(exam.facts)

    def _has_rebooted(self, new_sample: Sample) -> bool:
        """Whether the uptime has fallen since the previous sample."""
        old_uptime = self.sample.metrics.get("uptime", 0.0) if self.sample else 0.0
        new_uptime = new_sample.metrics.get("uptime", old_uptime)
        return new_uptime < old_uptime - UPTIME_TOLERANCE

    def update(self, node: Node, rules: health.Rules) -> None:
        """Adopt a changed node and its rules, but keep the interval that `observe` has set."""
        super().update(replace(node, interval=self.node.interval), rules)

    def retry(self) -> None:
        self._wake.set()


class PrometheusSource:
    """A `NodeSource` that polls Prometheus between `start` and `close`, and updates all nodes of a monitor."""

    method = PingMethod.NONE

    def __init__(self, reader: PrometheusReader) -> None:
        self._reader = reader
        self._nodes: dict[str, ScrapedNode] = {}
        self._wake = asyncio.Event()
        self._task: asyncio.Task[None] | None = None
        self._is_first_poll = True
        self._has_warned_of_checks = False

    def start(self, monitor: Monitor) -> None:
        self._task = asyncio.create_task(self._run(monitor))

    def add(self, node: Node, rules: health.Rules, host: NodeHost) -> MonitoredNode:
        """Return a new state for the node, and poll at once to fill it. `host` receives its events."""
        self._nodes[node.name] = ScrapedNode(node, rules, host, self._wake)
        self._wake.set()
        return self._nodes[node.name]

    def remove(self, name: str) -> None:
        del self._nodes[name]

    async def close(self) -> None:
        if self._task:
            self._task.cancel()
            await asyncio.wait([self._task])

    def _warn_of_checks(self, monitor: Monitor) -> None:
        """Say once that custom checks do not run, as soon as a node has any."""
        if not self._has_warned_of_checks and any(node.rules.checks for node in self._nodes.values()):
            self._has_warned_of_checks = True
            monitor.emit(MessageLogged(time.time(), node=None, text=NO_CHECKS, alarm=True))

    async def _run(self, monitor: Monitor) -> None:
        """Poll at every interval, or earlier when woken. While polls fail, all nodes count as unobserved."""
        while True:
            started = time.monotonic()
            self._wake.clear()
            self._warn_of_checks(monitor)
            try:
                await self._poll()
                monitor.source_problem = ""
            except Exception as error:  # whatever the cause, old values must not stay on the screen
                problem = str(error) if isinstance(error, PrometheusError) else f"internal error: {error!r}"
                monitor.source_problem = problem
                async for node in self._iter_in_batches(list(self._nodes.values())):
                    node.mark_unobserved(problem)

            spent = time.monotonic() - started
            interval = self._reader.interval
            shortest_pause = min(spent, interval) / 2  # a slow server gets a pause too
            with suppress(TimeoutError):
                async with asyncio.timeout(max(interval - spent, shortest_pause)):
                    await self._wake.wait()

    async def _poll(self) -> None:
        """Read all nodes from Prometheus once. If its targets serve as the inventory, first adopt their changes."""
        reader = self._reader
        listing = await run_detached(reader.list_targets)
        # `inventory` is set only if the targets serve as the inventory. `reload` makes the monitor adopt it.
        if reader.inventory and reader.reload:
            inventory = await run_detached(lambda: reader.build_inventory(listing))
            if inventory != reader.inventory:
                reader.inventory = inventory
                await reader.reload()

        self._wake.clear()  # this poll includes the nodes that were added until now
        nodes = list(self._nodes.values())
        exams = await run_detached(lambda: reader.read(listing, [scraped.node for scraped in nodes]))
        async for scraped in self._iter_in_batches(nodes):
            exam = exams[scraped.node.name]
            scraped.observe(exam, reader.choose_interval(listing, exam))

        # Fill the charts with past values, once. They are optional, so an error is ignored.
        if self._is_first_poll:
            self._is_first_poll = False
            with suppress(PrometheusError):
                await run_detached(lambda: reader.load_charts(listing, exams.values()))

    async def _iter_in_batches(self, nodes: list[ScrapedNode]) -> AsyncIterator[ScrapedNode]:
        """Yield the nodes, and let other tasks run before each batch. Skip nodes that were removed meanwhile."""
        for index, scraped in enumerate(nodes):
            if index % BATCH == 0:
                await asyncio.sleep(0)
            if self._nodes.get(scraped.node.name) is scraped:
                yield scraped
