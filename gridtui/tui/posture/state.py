"""The dashboard's cache of posture reports.

A node's posture is the result of its security checks, with a score. A report holds the posture, how it has changed, and
the error if the node could not be checked.
"""

from __future__ import annotations

import asyncio
from collections.abc import Iterable, Sequence
from dataclasses import replace
from typing import TYPE_CHECKING

from ..._base.ticks import wait_for_tick
from ...errors import GridtuiError
from ..feed import DataChanged, StatusFeed
from ..kit.base_app import BaseApp
from ..kit.text import plural

if TYPE_CHECKING:
    from ...monitor.posture.model import Posture, PostureReport

POLL_INTERVAL = 10.0
"""Seconds between two looks for new stored reports."""


class PostureCache:
    """The newest report of each node, stored or requested here."""

    def __init__(self, app: BaseApp, feed: StatusFeed) -> None:
        self._app = app
        self._feed = feed
        self._reports: dict[str, PostureReport] = {}
        self._stale: set[str] = set()
        """The nodes that were changed after their last check."""
        self._checking = False
        """Whether `check_and_notify` is running."""
        self._nodes = feed.fleet.nodes
        """The inventory to which the reports belong."""

    def __bool__(self) -> bool:
        return bool(self._reports)

    def report(self, name: str) -> PostureReport | None:
        return self._reports.get(name)

    def posture(self, name: str) -> Posture | None:
        report = self._reports.get(name)
        return report.posture if report is not None else None

    def score(self, name: str) -> int | None:
        posture = self.posture(name)
        return posture.score if posture is not None else None

    def is_stale(self, name: str) -> bool:
        """Whether a node has no report, or a playbook has changed it since."""
        return name not in self._reports or name in self._stale

    def invalidate(self, names: Iterable[str]) -> None:
        """Mark reports as stale after a playbook has changed the nodes."""
        self._stale |= set(names)

    def reload_nodes(self) -> None:
        """Forget the reports of nodes that left the inventory or now name another machine."""
        before = self._nodes
        self._nodes = self._feed.fleet.nodes
        for name in list(self._reports):
            old = before.get(name)
            new = self._nodes.get(name)
            is_same_machine = old is not None and new is not None and (old.address, old.port) == (new.address, new.port)
            if not is_same_machine:
                del self._reports[name]

    async def follow_stored(self) -> None:
        """Load the stored reports now, and again when a scan is stored, as by `gridtui posture`. Never returns."""
        loaded_stamp = None
        while True:
            stamp = await asyncio.to_thread(self._feed.fleet.queries.read_posture_stamp)
            if stamp != loaded_stamp:
                loaded_stamp = stamp
                await self._load_stored()
            await wait_for_tick(POLL_INTERVAL)

    async def _load_stored(self) -> None:
        """Take over the stored reports that are newer than ours."""
        known_times = {name: report.posture.time for name, report in self._reports.items() if report.posture}
        reports = self._feed.fleet.queries.newer_posture(known_times, lambda error: self._app.notify(str(error)))
        async for report in reports:
            known = self.posture(report.node)  # a scan by this dashboard may have arrived in the meantime
            if known is None or (report.posture is not None and report.posture.time > known.time):
                self._reports[report.node] = report
        self._feed.invalidate()
        self._app.post_message(DataChanged())

    async def check(self, names: Sequence[str]) -> None:
        """Check nodes now. A node that does not answer keeps its previous posture. Raises GridtuiError."""
        reports = await self._feed.source.queries.posture(names=names)
        for name, report in reports.items():
            if report.posture is None:
                report = replace(report, posture=self.posture(name))
            self._stale.discard(name)
            self._reports[name] = report

    async def check_and_notify(self, names: Sequence[str]) -> None:
        """Check nodes, and tell the user about the start and the result. Do nothing if such a check is running."""
        if self._checking:
            return
        from . import text

        self._checking = True
        self._app.notify(f"checking the posture of {plural(len(names), 'node')}")
        try:
            await self.check(names)
        except GridtuiError as error:
            self._app.notify(str(error), severity="error")
        else:
            reports = [self._reports[name] for name in names if name in self._reports]
            self._app.notify(text.format_fleet_summary(reports))
        finally:
            self._checking = False
        self._app.post_message(DataChanged())
