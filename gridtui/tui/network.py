"""The matrix of latencies between nodes. It is measured when it opens and on request, because the nodes do the work."""

from __future__ import annotations

from collections.abc import Sequence
from functools import partial
from typing import ClassVar

from textual import work
from textual.binding import BindingType

from ..fleet.core import FleetCore
from ..ops.network.links import MAX_MATRIX, Link, build_table, measure_links
from .actions import bindings
from .kit import text
from .kit.table import TableColumn
from .kit.text import Span, StyledText
from .page import TablePage

Row = tuple[str, ...]


def _format_cell(at: int, row: Row) -> Span:
    cell = text.plain(row[at])
    return cell, "critical" if cell == "lost" else "warning" if cell.endswith(("lost", "?")) else "text"


class NetworkScreen(TablePage[Row]):
    """One row per sender, or for many nodes one per sampled pair."""

    BINDINGS: ClassVar[list[BindingType]] = [*bindings("network")]
    breadcrumb = "network"

    def __init__(self, names: Sequence[str]) -> None:
        self._is_matrix = len(names) <= MAX_MATRIX
        head = ["FROM \\ TO", *names] if self._is_matrix else ["FROM", "TO", "LATENCY"]
        columns: list[TableColumn[Row]] = [
            TableColumn(title, partial(_format_cell, at), right=at > (not self._is_matrix), optional=at > 2)
            for at, title in enumerate(head)
        ]
        super().__init__(columns, lambda row: row[: 2 - self._is_matrix])
        self._names = names
        self._links: Sequence[Link] = ()
        self._is_measuring = False

    def on_mount(self) -> None:
        self.action_measure()

    def action_measure(self) -> None:
        if not self._is_measuring:
            self._is_measuring = True
            self.set_rows(self.rows, "measuring…")
            self._measure()

    @work
    async def _measure(self) -> None:
        fleet = self.context.fleet
        links = []
        if isinstance(fleet, FleetCore) and all(name in fleet.nodes for name in self._names):
            async with fleet.access.hold_connections() as pool:
                links = await measure_links(pool, [fleet.nodes[name].for_jobs() for name in self._names], 5)
        self.set_links(links)

    def set_links(self, links: Sequence[Link]) -> None:
        self._links = links
        self._is_measuring = False
        self.set_rows([tuple(row) for row in build_table(links)[1]], "needs two nodes that are up")

    def summary(self) -> list[StyledText]:
        pairs = text.plural(len(self._links), "pair" if self._is_matrix else "sampled pair")
        return [(("network ", "title"), ("measuring…" if self._is_measuring else f"round trips of {pairs}", "text"))]

    def default_detail(self) -> list[StyledText]:
        row = self.table.selected
        if row is None:
            return []
        links = [link for link in self._links if link.source == row[0] and (self._is_matrix or link.target == row[1])]
        error = next((link.error for link in links if link.error), "")
        if error:
            return [((text.plain(error), "warning"),)]
        worst = max(links, key=lambda link: (link.loss or 0, link.avg or 0))
        return [((text.plain(f"worst: to {worst.target} at {worst.address}: {worst.format_latency()}"), "dim"),)]

    @property
    def selected_nodes(self) -> Sequence[str]:
        row = self.table.selected
        return [row[0]] if row else []
