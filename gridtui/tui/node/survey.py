"""The base of pages that repeat one query on many nodes and merge the replies into a table.

A line of text is a list of chunks, a chunk is a tuple of (text, role) pairs, and the theme turns a role into a colour.
`fold` shortens a list of node names, for example to `pi[01-03]`.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Callable, Hashable, Iterable, Mapping, Sequence
from functools import partial
from typing import ClassVar

from textual.app import ComposeResult

from ...errors import GridtuiError
from ...model import PingMethod
from ..kit import text
from ..kit.bars import TextLine
from ..kit.table import TableColumn
from ..kit.text import StyledText
from ..node_actions import NodeActions
from ..page import TablePage
from .query import REST_FACTOR

WAITING = "no reply yet"
"""The entry in `SurveyPage.problems` for a node that has neither replied nor failed so far."""
START_RATE = 100
"""Queries started per second. There is no limit on concurrency, because frozen nodes would use it up."""
REPEAT_RATE = 10
"""Queries per second on average: large fleets are refreshed less often."""
MAX_NOTES = 3
"""The most lines above the table that say what is missing from it."""


def group_nodes(reasons: Mapping[str, str], fold: Callable[[Iterable[str]], str], limit: int) -> list[str]:
    """Group nodes by their reason, and return lines such as `no systemd: pi[01-03]`, the most common reason first.

    `reasons` has a text for each node. If there are more than `limit` groups, the last line is `other` with all the
    rest.
    """
    return list(_describe_groups(reasons, fold, limit).values())


def _describe_groups(reasons: Mapping[str, str], fold: Callable[[Iterable[str]], str], limit: int) -> dict[str, str]:
    """Do the work of `group_nodes`, but map each reason to its line: `{"no systemd": "no systemd: pi[01-03]"}`."""
    nodes_by_reason: dict[str, list[str]] = {}
    for node, reason in reasons.items():
        nodes_by_reason.setdefault(reason, []).append(node)
    ranked = sorted(nodes_by_reason, key=lambda reason: (-len(nodes_by_reason[reason]), reason))

    groups = [(reason, nodes_by_reason[reason]) for reason in ranked]
    if len(groups) > limit:
        other_nodes = []
        for _reason, nodes in groups[limit - 1 :]:
            other_nodes += nodes
        groups = [*groups[: limit - 1], ("other", other_nodes)]
    return {reason: text.plain(f"{reason}: {fold(nodes)}") for reason, nodes in groups}


class SurveyPage[RowT, ReplyT](TablePage[RowT]):
    """A table that is built from the replies of many nodes. Subclasses implement `fetch` and `build_rows`.

    The nodes are queried again and again, independently of each other, and only while the page is visible.
    """

    INTERVAL: ClassVar[float] = 5.0
    """The minimum number of seconds between queries of one node."""
    EMPTY: ClassVar[str]
    """The text of a table without rows."""

    def __init__(
        self, nodes: Sequence[str], columns: Sequence[TableColumn[RowT]], key: Callable[[RowT], Hashable]
    ) -> None:
        super().__init__(columns, key)
        self.nodes = tuple(nodes)
        self.replies: dict[str, ReplyT] = {}
        self.problems = dict.fromkeys(nodes, WAITING)
        """The reason for each node that is not in `replies`."""
        self._due: dict[str, float] = {}
        """For each node, the monotonic time of its next query. A node without an entry is due now.

        While a query runs, the entry also means that its reply is still wanted.
        """
        self._asking: set[str] = set()
        """The nodes whose query is running or about to start."""
        self._outdated = asyncio.Event()
        """Set when the rows have to be built again."""

    async def fetch(self, node: str) -> ReplyT:
        """Query one node. May raise GridtuiError."""
        raise NotImplementedError

    def build_rows(self, replies: Mapping[str, ReplyT], problems: Mapping[str, str]) -> Sequence[RowT]:
        """Merge the replies into the rows of the table. This runs in a thread."""
        raise NotImplementedError

    def choose_interval(self, node: str) -> float:
        """Return the minimum number of seconds until the node's next query."""
        return self.INTERVAL

    def list_notes(self) -> Mapping[str, str]:
        """What the replies of some nodes lack, by node."""
        return {}

    def controllers(self) -> Sequence[object]:
        return [NodeActions(self.context, lambda: self.targets)]

    @property
    def targets(self) -> list[str]:
        return [node for node in self.selected_nodes if node in self.context.fleet.nodes]

    def coverage(self) -> StyledText:
        """Say which nodes the table covers: `on web01`, `on 12 nodes` or `on 9 of 12 nodes`."""
        if len(self.nodes) == 1:
            covered = text.plain(self.nodes[0])
        elif self.problems:
            covered = f"{len(self.replies)} of {len(self.nodes)} nodes"
        else:
            covered = f"{len(self.nodes)} nodes"
        return ((f"on {covered}", "dim"),)

    def compose(self) -> ComposeResult:
        """Add the notes about missing nodes below the summary line of the base class."""
        summary, *rest = super().compose()
        yield from (summary, TextLine(surface="raised", cut=True, id="notes"), *rest)

    def on_mount(self) -> None:
        self.run_worker(self._merge, group="survey")  # type: ignore[arg-type]
        self.rebuild()

    def on_screen_resume(self) -> None:
        self._poll()

    def update_view(self, changed: bool) -> None:
        self._poll()
        self.show()

    def rebuild(self) -> None:
        """Have the rows built again soon, in the background."""
        self._outdated.set()

    def reload(self, nodes: Iterable[str]) -> None:
        """Query these nodes at the next opportunity, and ignore replies that are on their way."""
        for node in nodes:
            self._due.pop(node, None)

    def discard(self, nodes: Iterable[str]) -> None:
        """Like `reload`, but also remove the replies until new ones arrive."""
        for node in nodes:
            self._set_problem(node, WAITING)
            self.reload([node])

    def command_services(self, unit: str) -> None:
        self.context.navigator.open_services(self.nodes, unit)

    def action_refresh_list(self) -> None:
        """Query all nodes now, except those that are being queried."""
        self.reload(set(self.nodes) - self._asking)
        self._poll()

    def action_show_node(self) -> None:
        if self.selected_nodes and self.selected_nodes[0] in self.context.fleet.nodes:
            self.context.navigator.open_node(self.selected_nodes[0])

    def set_reply(self, node: str, reply: ReplyT) -> None:
        self.problems.pop(node, None)
        self.replies[node] = reply
        self.rebuild()

    def _set_problem(self, node: str, problem: str) -> None:
        """Record why a node has no reply, and drop its previous one."""
        if self.problems.get(node) != problem:
            self.replies.pop(node, None)
            self.problems[node] = problem
            self.rebuild()

    def _find_obstacle(self, node: str) -> str:
        """Return why a node cannot be queried now, or "" if it can."""
        if self.context.feed.replay is not None:
            return "not available in a replay"
        if node not in self.context.fleet.nodes:
            return "no longer in the inventory"
        reach = self.context.feed.status(node).reach  # the result of the monitor's latest attempt to contact it
        if reach.method is PingMethod.NONE:  # the metrics come from Prometheus, which does not know whether SSH works
            return ""
        if reach.up:
            return ""
        if reach.needs_login:
            return "needs login"
        return "still connecting" if reach.pending else "unreachable"

    def _poll(self) -> None:
        """Start the queries that are due, and record why the unavailable nodes cannot be queried."""
        now = time.monotonic()
        due = []
        for node in self.nodes:
            obstacle = self._find_obstacle(node)
            if obstacle:
                self._set_problem(node, obstacle)
                self.reload([node])  # so that it is due as soon as the obstacle is gone
            elif node not in self._asking and self._due.get(node, now) <= now:
                due.append(node)
        if due:
            self._asking.update(due)
            self.run_worker(partial(self._ask_all, due), group="survey")  # type: ignore[arg-type]

    async def _ask_all(self, nodes: Sequence[str]) -> None:
        """Query these nodes at the same time, but start only `START_RATE` queries per second."""
        async with asyncio.TaskGroup() as group:
            for node in nodes:
                group.create_task(self._ask(node))
                pause = 1 / START_RATE if self.is_current else 0  # on a hidden page, `_ask` returns at once
                await asyncio.sleep(pause)

    async def _ask(self, node: str) -> None:
        """Query one node, store its reply or its error, and schedule its next query."""
        is_page_visible = self.is_current
        if is_page_visible and not self._find_obstacle(node):
            started = time.monotonic()
            self._due[node] = started  # from now on, `_is_reply_wanted` is true
            try:
                reply = await self.fetch(node)
            except GridtuiError as error:
                if self._is_reply_wanted(node):
                    self._set_problem(node, text.strip_address(error.message))
                    self._schedule_query(node, started)
            else:
                if self._is_reply_wanted(node):
                    self.set_reply(node, reply)
                    self._schedule_query(node, started)
        self._asking.discard(node)

    def _is_reply_wanted(self, node: str) -> bool:
        """Whether the node's running query still counts. `reload` withdraws it by removing the node from `_due`."""
        return node in self._due

    def _schedule_query(self, node: str, last_started: float) -> None:
        """Set the time of a node's next query. Many nodes or a slow last query make the pause longer."""
        now = time.monotonic()
        pause = max(self.choose_interval(node), len(self.nodes) / REPEAT_RATE, REST_FACTOR * (now - last_started))
        self._due[node] = now + pause

    async def _merge(self) -> None:
        """Build and show the rows whenever `rebuild` asks for it, for as long as the page exists."""
        while True:
            await self._outdated.wait()
            self._outdated.clear()
            started = time.monotonic()
            rows = await asyncio.to_thread(self.build_rows, dict(self.replies), dict(self.problems))
            is_being_removed = len(self.query("#summary, #notes, #detail")) < 3  # one of these widgets is gone
            if is_being_removed:
                return

            self._show_survey_notes()
            is_loading = WAITING in self.problems.values()
            self.set_rows(rows, empty="loading …" if is_loading else self.EMPTY)

            # Rest in proportion to the work, so that a flood of replies does not block the keys.
            elapsed = time.monotonic() - started
            await asyncio.sleep(min(1.0, 0.05 + REST_FACTOR * elapsed))

    def _show_survey_notes(self) -> None:
        """Show above the table which nodes are missing from it or incomplete, and why."""
        reasons = {**self.list_notes(), **self.problems}
        notes = _describe_groups(reasons, self.context.fleet.fold, MAX_NOTES)
        lines = []
        for reason, note in notes.items():
            role = "dim" if reason is WAITING else "warning"
            chunk = ((note, role),)
            lines.append(([chunk], ()))  # the left and the right part of a line

        widget = self.query_one("#notes", TextLine)
        widget.styles.height = len(lines)
        widget.show(*lines)
