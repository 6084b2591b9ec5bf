"""The processes of many nodes in one list.

The search runs on this machine, so its words never reach a node. An order is the name of the sort column, and whether
its usual direction is reversed.
"""

from __future__ import annotations

import asyncio
from collections.abc import Mapping, Sequence
from typing import ClassVar, NamedTuple

from textual.binding import BindingType

from ...monitor.probes.top import MAX_PROCESSES, Process
from ..actions import bindings
from ..kit import text
from ..kit.completion import has_words, search_words
from ..kit.table import TableColumn
from ..kit.text import StyledText
from . import processes
from .survey import SurveyPage

MAX_ROWS = 20_000
"""The most rows in the list, shared equally between the nodes.

A node with more processes contributes its first matches in the current order.
"""


class NodeProcess(NamedTuple):
    """A row of the list: a process and the node on which it runs."""

    node: str
    process: Process


class ProcessReply(NamedTuple):
    """The rows that one node contributes."""

    rows: Sequence[NodeProcess]
    complete: bool
    """Whether these are all processes of the node, so that another search needs no query."""
    omitted: int = 0
    """The number of matches above the limit."""


def _columns(order: tuple[str, bool]) -> list[TableColumn[NodeProcess]]:
    """Return the table's columns. The sort column has an arrow, and is never dropped for lack of space."""

    def build_column(title: str) -> TableColumn[NodeProcess]:
        arrow = processes.sort_arrow(title, order)
        format_cell = processes.CELLS[title]
        return TableColumn(
            arrow + title,
            lambda row: format_cell(row.process),
            right=title not in ("USER", "S", "COMMAND"),
            min_width=32 if title == "COMMAND" else 10,
            optional=title in ("USER", "S", "TIME") and not arrow,
        )

    titles = ("PID", "USER", "S", "CPU", "MEM", "TIME", "COMMAND")
    return [TableColumn("NODE", lambda row: (row.node, "strong"), has_names=True), *map(build_column, titles)]


class ProcessSearchScreen(SurveyPage[NodeProcess, ProcessReply]):
    """The page that lists and searches the processes of many nodes."""

    BINDINGS: ClassVar[list[BindingType]] = [*bindings("processes")]
    EMPTY = "no processes to show"

    def __init__(self, nodes: Sequence[str], search: str = "") -> None:
        self._order = ("cpu", False)
        super().__init__(nodes, _columns(self._order), key=lambda row: (row.node, row.process.pid, row.process.started))
        self.filter = search  # the search is the base class's filter of rows
        self._asked_for = search, self._order
        """The search and the order for which the incomplete replies were cut."""

    @property
    def breadcrumb(self) -> str:
        return "processes"

    @property
    def selected_nodes(self) -> Sequence[str]:
        row = self.table.selected
        return [row.node] if row else ()

    def applies(self, action: str) -> bool:
        if action in ("open", "signal", "shell", "column_right"):
            return bool(self.table.rows)
        return True

    def search_text(self, row: NodeProcess) -> str:
        return f"{row.node} {processes.search_text(row.process)}"

    async def fetch(self, node: str) -> ProcessReply:
        node_processes = await self.context.fleet.queries.top(node, MAX_PROCESSES)
        return await asyncio.to_thread(self._limit, node, node_processes)

    def _limit(self, node: str, node_processes: Sequence[Process]) -> ProcessReply:
        """Return all processes of a node if they fit its share of the rows, otherwise the first matches."""
        quota = max(1, MAX_ROWS // len(self.nodes))
        words = search_words(self.filter)
        column, is_reversed = self._order
        rows = [NodeProcess(node, process) for process in processes.sort_processes(node_processes, column, is_reversed)]
        if len(rows) <= quota:
            return ProcessReply(rows, complete=True)

        matches = [row for row in rows if has_words(self.search_text(row), words)]
        return ProcessReply(matches[:quota], complete=False, omitted=max(0, len(matches) - quota))

    def build_rows(self, replies: Mapping[str, ProcessReply], problems: Mapping[str, str]) -> Sequence[NodeProcess]:
        """Merge the processes of all nodes that have replied, in the current order."""
        column, is_reversed = self._order
        key, is_usually_descending = processes.SORT_ORDERS[column]
        rows: list[NodeProcess] = []
        for node in self.nodes:
            if node in replies:
                rows += replies[node].rows
        return sorted(rows, key=lambda row: key(row.process), reverse=is_usually_descending != is_reversed)

    def show(self) -> None:
        """Redraw the page. After a new search or order, the nodes whose replies were cut are asked again."""
        if self._asked_for != (self.filter, self._order):
            self._asked_for = (self.filter, self._order)
            incomplete = [node for node in self.nodes if node in self.replies and not self.replies[node].complete]
            self.discard(incomplete)  # this drops their replies, and schedules new queries
        super().show()

    def summary(self) -> list[StyledText]:
        """Return the top line: the numbers of processes, of nodes and of omitted matches."""
        count = len(self.table.rows)
        noun = "process" if count == 1 else "processes"
        chunks = [((f"{count:,} {noun}", "strong"),), self.coverage()]
        omitted = sum(reply.omitted for reply in self.replies.values())
        if omitted:
            search_key = self.context.key("filter_lines")
            chunks.append(((f"{omitted:,} more: search with {search_key}", "accent"),))
        return chunks

    def default_detail(self) -> list[StyledText]:
        row = self.table.selected
        return [((text.plain(row.process.command), "text"),)] if row else []

    def command_processes(self, search: str) -> None:
        self._set_filter(search)

    def action_open(self) -> None:
        self.action_show_node()

    def on_lines_chosen(self) -> None:
        self.action_show_node()

    def action_signal(self) -> None:
        row = self.table.selected
        if row:
            processes.ask_signal(self.context, row.node, row.process, lambda: self.reload([row.node]))

    def action_column_left(self) -> None:
        self._sort(processes.next_order(self._order, -1))

    def action_column_right(self) -> None:
        self._sort(processes.next_order(self._order, 1))

    def action_reverse(self) -> None:
        column, is_reversed = self._order
        self._sort((column, not is_reversed))

    def _sort(self, order: tuple[str, bool]) -> None:
        """Show the rows in a new order at once, with the cursor at the top."""
        self._order = order
        self.table.set_columns(_columns(order))
        self.set_rows(self.build_rows(self.replies, self.problems), empty=self.EMPTY, cursor=0)
        # A thread of the base class may still be building rows in the old order, which would replace these rows.
        # So have it build them once more.
        self.rebuild()
