"""The processes of many nodes in one list. The search runs on this machine, so its words never reach a node."""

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
"""Shared equally between the nodes. A node with more contributes its first matches in the current order."""


class NodeProcess(NamedTuple):
    node: str
    process: Process


class ProcessReply(NamedTuple):
    rows: Sequence[NodeProcess]
    complete: bool
    """Whether these are all processes of the node, so that another search needs no query."""
    omitted: int = 0
    """The number of matches above the limit."""


def _columns(order: tuple[str, bool]) -> list[TableColumn[NodeProcess]]:
    def column(title: str) -> TableColumn[NodeProcess]:
        return TableColumn(
            processes.sort_arrow(title, order) + title,
            lambda row: processes.CELLS[title](row.process),
            right=title not in ("USER", "S", "COMMAND"),
            min_width=32 if title == "COMMAND" else 10,
            optional=title in ("USER", "S", "TIME") and not processes.sort_arrow(title, order),
        )

    titles = ("PID", "USER", "S", "CPU", "MEM", "TIME", "COMMAND")
    return [TableColumn("NODE", lambda row: (row.node, "strong")), *map(column, titles)]


class ProcessSearchScreen(SurveyPage[NodeProcess, ProcessReply]):
    BINDINGS: ClassVar[list[BindingType]] = [*bindings("processes")]
    EMPTY = "no processes to show"

    def __init__(self, nodes: Sequence[str], search: str = "") -> None:
        self._order = ("cpu", False)
        super().__init__(nodes, _columns(self._order), lambda row: (row.node, row.process.pid, row.process.started))
        self.filter = search
        self._asked_for = search, self._order

    @property
    def breadcrumb(self) -> str:
        return "processes"

    @property
    def selected_nodes(self) -> Sequence[str]:
        row = self.table.selected
        return [row.node] if row else ()

    def applies(self, action: str) -> bool:
        return bool(self.table.rows) or action not in ("open", "signal", "shell", "column_right")

    def search_text(self, row: NodeProcess) -> str:
        return f"{row.node} {processes.search_text(row.process)}"

    async def fetch(self, node: str) -> ProcessReply:
        return await asyncio.to_thread(self._limit, node, await self.context.fleet.queries.top(node, MAX_PROCESSES))

    def _limit(self, node: str, matches: Sequence[Process]) -> ProcessReply:
        quota = max(1, MAX_ROWS // len(self.nodes))
        words = search_words(self.filter)
        rows = [NodeProcess(node, process) for process in processes.sort_processes(matches, *self._order)]
        if len(rows) <= quota:
            return ProcessReply(rows, True)
        rows = [row for row in rows if has_words(self.search_text(row), words)]
        return ProcessReply(rows[:quota], False, max(0, len(rows) - quota))

    def build_rows(self, replies: Mapping[str, ProcessReply], problems: Mapping[str, str]) -> Sequence[NodeProcess]:
        key, descending = processes.SORT_ORDERS[self._order[0]]
        rows = [row for node in self.nodes if node in replies for row in replies[node].rows]
        return sorted(rows, key=lambda row: key(row.process), reverse=descending != self._order[1])

    def show(self) -> None:
        if self._asked_for != (self.filter, self._order):
            self._asked_for = self.filter, self._order
            self.discard(node for node in self.nodes if node in self.replies and not self.replies[node].complete)
        super().show()

    def summary(self) -> list[StyledText]:
        count = len(self.table.rows)
        chunks = [((f"{count:,} process{'' if count == 1 else 'es'}", "strong"),), self.coverage()]
        omitted = sum(reply.omitted for reply in self.replies.values())
        if omitted:
            chunks.append(((f"{omitted:,} more: search with {self.context.key('filter_lines')}", "accent"),))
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
        self._sort((self._order[0], not self._order[1]))

    def _sort(self, order: tuple[str, bool]) -> None:
        self._order = order
        self.table.set_columns(_columns(order))
        self.set_rows(self.build_rows(self.replies, self.problems), self.EMPTY, cursor=0)
        self.rebuild()  # a merge in the old order may be under way
