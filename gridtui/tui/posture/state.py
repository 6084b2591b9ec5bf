"""The dashboard's cache of posture reports.

A node's posture is the result of its security checks, with a score. A report holds the posture, how it has changed, and
the error if the node could not be checked.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from dataclasses import replace
from typing import TYPE_CHECKING

from ...errors import GridtuiError
from ..feed import DataChanged, StatusFeed
from ..kit.base_app import BaseApp
from ..kit.text import plural

if TYPE_CHECKING:
    from ...monitor.posture.model import Posture, PostureReport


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

    async def load_stored(self) -> None:
        """Load the stored reports, without replacing newer ones that arrived in the meantime."""
        async for report in self._feed.source.queries.stored_posture(lambda error: self._app.notify(str(error))):
            self._reports.setdefault(report.node, report)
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
