"""The page with the latencies between nodes.

The nodes ping each other, so the latencies are measured only when the page opens and when the user asks. A link is the
result for one sender and one target. `StyledText` is a tuple of (text, role) pairs, where the role decides the colour.
"""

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
"""In a matrix, the sender and its latency to each node. In a list of pairs, the sender, the target and the latency."""
_PINGS_PER_LINK = 5
_REQUIRED_COLUMNS = 3
"""Further columns are dropped if space is short."""


def _format_cell(index: int, row: Row) -> Span:
    """Return the cell in column `index` and its role. A link that loses all pings is critical.

    A latency reads `0.25 ms`, `0.25 ms 20% lost`, `lost` or `?`. Some loss, or no result, is a warning.
    """
    cell = text.plain(row[index])
    if cell == "lost":
        return cell, "critical"
    if cell.endswith(("lost", "?")):
        return cell, "warning"
    return cell, "text"


class NetworkScreen(TablePage[Row]):
    """A matrix of latencies with one row per sender. For many nodes, it is a list with one row per sampled pair."""

    BINDINGS: ClassVar[list[BindingType]] = [*bindings("network")]
    breadcrumb = "network"

    def __init__(self, names: Sequence[str]) -> None:
        self._is_matrix = len(names) <= MAX_MATRIX
        if self._is_matrix:
            titles = ["FROM \\ TO", *names]
            name_columns = 1
        else:
            titles = ["FROM", "TO", "LATENCY"]
            name_columns = 2

        columns: list[TableColumn[Row]] = []
        for index, title in enumerate(titles):
            is_latency = index >= name_columns
            is_optional = index >= _REQUIRED_COLUMNS
            format_cell = partial(_format_cell, index)
            # The title of a column of latencies is a node's name too.
            columns.append(TableColumn(title, format_cell, right=is_latency, optional=is_optional, has_names=True))
        super().__init__(columns, key=lambda row: row[:name_columns])

        self._names = names
        self._links: Sequence[Link] = ()
        self._is_measuring = False

    def on_mount(self) -> None:
        self.action_measure()

    def action_measure(self) -> None:
        if not self._is_measuring:
            self._is_measuring = True
            # Redraw the page. The old rows stay, and `empty` is shown if there are none.
            self.set_rows(self.rows, empty="measuring…")
            self._measure()

    @work
    async def _measure(self) -> None:
        """Let the nodes ping each other, and show the result. It is empty in a replay, or if a node was removed."""
        fleet = self.context.fleet
        links = []
        # In a replay, the fleet is no FleetCore, and cannot log in to nodes.
        if isinstance(fleet, FleetCore) and all(name in fleet.nodes for name in self._names):
            async with fleet.access.hold_connections() as pool:
                nodes = [fleet.nodes[name].for_jobs() for name in self._names]  # log in as the user for jobs
                links = await measure_links(pool, nodes, _PINGS_PER_LINK)
        self.set_links(links)

    def set_links(self, links: Sequence[Link]) -> None:
        """End the measurement, and show its result in the table."""
        self._links = links
        self._is_measuring = False
        _titles, rows = build_table(links)
        self.set_rows([tuple(row) for row in rows], empty="needs two nodes that are up")

    def summary(self) -> list[StyledText]:
        pairs = text.plural(len(self._links), "pair" if self._is_matrix else "sampled pair")
        description = "measuring…" if self._is_measuring else f"round trips of {pairs}"
        return [(("network ", "title"), (description, "text"))]

    def default_detail(self) -> list[StyledText]:
        """Show the first error among the links of the selected row, or else its worst link."""
        row = self.table.selected
        if row is None:
            return []
        source = row[0]
        links = [link for link in self._links if link.source == source]
        if not self._is_matrix:
            target = row[1]
            links = [link for link in links if link.target == target]

        for link in links:
            if link.error:
                return [((text.plain(link.error), "warning"),)]
        # The worst link loses most pings. Among equal ones, it has the longest average round trip.
        worst = max(links, key=lambda link: (link.loss or 0, link.avg or 0))
        description = f"worst: to {worst.target} at {worst.address}: {worst.format_latency()}"
        return [((text.plain(description), "dim"),)]

    @property
    def selected_nodes(self) -> Sequence[str]:
        row = self.table.selected
        return [row[0]] if row else []
