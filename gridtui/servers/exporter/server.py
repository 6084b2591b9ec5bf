"""Serves the current state of a fleet over HTTP. A scrape reads what the monitor knows and never waits for a node."""

from __future__ import annotations

import asyncio
import concurrent.futures
import time
from collections.abc import AsyncIterator, Callable, Iterator
from contextlib import asynccontextmanager

from prometheus_client import CollectorRegistry, start_http_server
from prometheus_client.core import GaugeMetricFamily
from prometheus_client.registry import Collector

from ...errors import GridtuiError, SelectionError
from ...events import MessageLogged
from ...fleet.core import FleetCore
from ...inventory.reload import InventoryWatch
from ...inventory.selections import Selection
from ...model import Status
from ...monitor.health import CheckReport, NodeReport
from ...monitor.health.policies import bind_policies, evaluate_policies
from ...monitor.state import copy_metrics, trip_metrics
from .families import build_families
from .file_sd import join_address

NODES_PER_STEP = 100
"""Nodes to read before other tasks may run."""


class FleetExporter(Collector):
    """The metrics of the selected nodes. Create it on the event loop; `warn` gets alarms and inventory errors."""

    def __init__(self, fleet: FleetCore, selection: Selection, warn: Callable[[str], None]) -> None:
        self._fleet = fleet
        self._selection = selection
        self._warn = warn
        self._loop = asyncio.get_running_loop()
        self._names = selection.resolve(fleet.inventory, fleet.live.status)
        self._selection_error = ""
        _, policy_warnings = bind_policies(fleet.settings, fleet.inventory)
        for text in policy_warnings:
            warn(text)

    @asynccontextmanager
    async def listen(
        self, host: str, port: int, hint: str = "choose another address with --listen"
    ) -> AsyncIterator[str]:
        """Answer scrapes for the duration of the context, and yield the URL.

        Raises GridtuiError with `hint` if it cannot listen on the address.
        """
        registry = CollectorRegistry()
        registry.register(self)
        try:
            server, _ = await asyncio.to_thread(start_http_server, port, host, registry)
        except (OSError, UnicodeError) as error:
            reason = "invalid host name"
            if isinstance(error, OSError):
                reason = (error.strerror or "").lower()
            raise GridtuiError(f"cannot listen on {join_address(host, port)}: {reason}", hint=hint) from None
        # A client that resets its connection would cause a traceback.
        server.handle_error = lambda *_: None  # type: ignore[method-assign]
        try:
            yield f"http://{join_address(host, server.server_port)}/metrics"
        finally:
            await asyncio.to_thread(server.shutdown)
            server.server_close()

    async def run(self) -> None:
        """Report the started fleet's alarms and reload its inventory, until cancelled."""
        async with asyncio.TaskGroup() as tasks:
            tasks.create_task(self._follow_inventory())
            async for event in self._fleet.live.events(statuses=False):
                if isinstance(event, MessageLogged) and event.alarm:
                    self._warn(f"{event.node}: {event.text}" if event.node else event.text)

    async def _follow_inventory(self) -> None:
        """Reload the inventory whenever its files change. A dynamic inventory is also run again regularly."""
        watch = await asyncio.to_thread(InventoryWatch, self._fleet.inventory)
        await watch.follow(get_inventory=lambda: self._fleet.inventory, reload=self._reload, rerun=True)

    async def _reload(self) -> None:
        try:
            await self._fleet.live.reload()
        except GridtuiError as error:
            self._warn(f"inventory not reloaded: {error}")

    def collect(self) -> Iterator[GaugeMetricFamily]:
        """Answer one scrape, in a thread of the HTTP server."""
        try:
            # The fleet may only be read in the thread of its event loop.
            building = asyncio.run_coroutine_threadsafe(self._build_report(), self._loop)
            report = building.result()
        except concurrent.futures.CancelledError:
            raise ConnectionAbortedError from None  # shutting down; the server closes the connection silently
        for family in build_families(report, live=True):
            gauge = GaugeMetricFamily(family.name, family.text)
            for pairs, value in family.samples.items():
                gauge.add_sample(family.name, dict(pairs), value)
            if gauge.samples:
                yield gauge

    async def _build_report(self) -> CheckReport:
        """Return what the monitor knows about the selected nodes, in the form of a check's report."""
        fleet = self._fleet
        started = time.time()
        nodes = []
        for count, name in enumerate(self._select(), 1):
            if name in fleet.nodes:  # a reload may have removed it
                nodes.append(_report_node(fleet.live.status(name)))
            if count % NODES_PER_STEP == 0:
                await asyncio.sleep(0)

        controller_verdict = fleet.live.controller  # the health of this machine
        controller = NodeReport(controller_verdict) if controller_verdict else None

        # A policy judges a group of nodes as a whole. The constructor has already reported the warnings.
        members_by_policy, _warnings = bind_policies(fleet.settings, fleet.inventory)
        verdicts = {node.name: node.verdict for node in nodes}
        policies = tuple(evaluate_policies(members_by_policy, verdicts))
        seconds = time.time() - started
        return CheckReport(
            started, seconds, tuple(nodes), controller, left_out=fleet.inventory.left_out, policies=policies
        )

    def _select(self) -> list[str]:
        """Return the selected names, or the previous ones if a reload removed a name that the selection uses."""
        try:
            self._names = self._selection.resolve(self._fleet.inventory, self._fleet.live.status)
            self._selection_error = ""
        except SelectionError as error:
            if str(error) != self._selection_error:
                self._selection_error = str(error)
                self._warn(f"keeping the previous selection: {error}")
        return self._names


def _report_node(status: Status) -> NodeReport:
    """Convert a node's status in the monitor to the report of a check."""
    # The monitor keeps the last sample and the recent round trips of a node that is down. They must not be exported.
    if not status.reach.up:
        return NodeReport(status.verdict, status.reach)
    if not status.sample:  # only the times of pings are known
        return NodeReport(status.verdict, status.reach, metrics=trip_metrics(status.trips), parts={})
    metrics = copy_metrics(status.sample) | trip_metrics(status.trips)
    return NodeReport(status.verdict, status.reach, metrics, parts=status.sample.parts)
