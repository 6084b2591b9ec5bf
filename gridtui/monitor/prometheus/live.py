"""Feed a monitor from Prometheus."""

from __future__ import annotations

import asyncio
import time
from collections.abc import AsyncIterator
from contextlib import suppress
from dataclasses import replace

from ..._base.cancellation import time_limit
from ...events import NodeRebooted
from ...model import Node, PingMethod
from .. import health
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
    """Its `node.interval` is the actual time between samples, which plots, recording and job placement read."""

    def __init__(self, node: Node, rules: health.Rules, host: NodeHost, wake: asyncio.Event) -> None:
        super().__init__(replace(node, interval=None), rules, host, PingMethod.NONE)
        self._wake = wake
        self._scrape = 0.0
        self._boots = 0

    def observe(self, exam: Examination, interval: float) -> None:
        """Apply a result. Rules see each scrape once."""
        before = self._scrape
        self._scrape = (exam.counters or {})["scrape"]
        if before and before == self._scrape and not self.outage:
            return
        if exam.reach.failed:
            self.mark_down(exam.reach.failed, exam.reach.error)
        elif exam.sample is None or exam.facts is None:
            self.mark_unknown(exam.reach.error)
        else:
            if interval != self.sample_interval:
                self.node = replace(self.node, interval=interval)
            uptime = self.sample.metrics.get("uptime", 0.0) if self.sample else 0.0
            if exam.sample.metrics.get("uptime", uptime) < uptime - UPTIME_TOLERANCE:
                self._boots += 1
                self._host.emit(NodeRebooted(exam.sample.time, self.node.name))
            self.add_sample(replace(exam.sample, boot_id=str(self._boots)))
            if self.facts is None or self.facts != replace(exam.facts, time=self.facts.time):
                self.set_facts(exam.facts)

    def update(self, node: Node, rules: health.Rules) -> None:
        super().update(replace(node, interval=self.node.interval), rules)

    def retry(self) -> None:
        self._wake.set()


class PrometheusSource:
    """A `NodeSource` that polls between `start` and `close`."""

    method = PingMethod.NONE

    def __init__(self, reader: PrometheusReader) -> None:
        self._reader = reader
        self._nodes: dict[str, ScrapedNode] = {}
        self._wake = asyncio.Event()
        self._task: asyncio.Task[None] | None = None
        self._first = True

    def start(self, monitor: Monitor) -> None:
        self._task = asyncio.create_task(self._run(monitor))

    def add(self, node: Node, rules: health.Rules, host: NodeHost) -> MonitoredNode:
        self._nodes[node.name] = ScrapedNode(node, rules, host, self._wake)
        self._wake.set()
        return self._nodes[node.name]

    def remove(self, name: str) -> None:
        del self._nodes[name]

    async def close(self) -> None:
        if self._task:
            self._task.cancel()
            await asyncio.wait([self._task])

    async def _run(self, monitor: Monitor) -> None:
        while True:
            started = time.monotonic()
            self._wake.clear()
            try:
                await self._poll()
                monitor.source_problem = ""
            except Exception as error:  # whatever the cause, old values must not stay on the screen
                text = str(error) if isinstance(error, PrometheusError) else f"internal error: {error!r}"
                monitor.source_problem = text
                async for node in self._walk(list(self._nodes.values())):
                    node.mark_unobserved(text)
            spent = time.monotonic() - started
            with suppress(TimeoutError):
                # A slow server gets a pause too.
                async with time_limit(max(self._reader.interval - spent, min(spent, self._reader.interval) / 2)):
                    await self._wake.wait()

    async def _poll(self) -> None:
        reader = self._reader
        listing = await run_detached(reader.list_targets)
        if reader.inventory and reader.reload:
            inventory = await run_detached(lambda: reader.build_inventory(listing))
            if inventory != reader.inventory:
                reader.inventory = inventory
                await reader.reload()
        self._wake.clear()
        nodes = list(self._nodes.values())
        exams = await run_detached(lambda: reader.read(listing, [scraped.node for scraped in nodes]))
        async for scraped in self._walk(nodes):
            scraped.observe(exam := exams[scraped.node.name], reader.choose_interval(listing, exam))
        if self._first:
            self._first = False
            with suppress(PrometheusError):
                await run_detached(lambda: reader.load_charts(listing, exams.values()))

    async def _walk(self, nodes: list[ScrapedNode]) -> AsyncIterator[ScrapedNode]:
        for count, scraped in enumerate(nodes):
            if count % BATCH == 0:
                await asyncio.sleep(0)
            if self._nodes.get(scraped.node.name) is scraped:
                yield scraped
