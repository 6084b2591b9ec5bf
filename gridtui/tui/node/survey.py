"""The base of pages that repeat one query on many nodes and merge the replies into a table."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Callable, Hashable, Iterable, Mapping, Sequence
from functools import partial
from typing import ClassVar, Generic, TypeVar

from textual.app import ComposeResult

from ...errors import GridtuiError
from ...model import PingMethod
from ..kit import text
from ..kit.bars import TextLine
from ..kit.table import RowT, TableColumn
from ..kit.text import StyledText
from ..page import NodeActions, TablePage
from .query import REST_FACTOR

ReplyT = TypeVar("ReplyT")
WAITING = "no reply yet"
"""Marks a node in `SurveyPage.problems` that has no problem so far."""
START_RATE = 100
"""Queries started per second. There is no limit on concurrency, because frozen nodes would use it up."""
REPEAT_RATE = 10
"""Queries per second on average: large fleets are refreshed less often."""
MAX_NOTES = 3


def group_nodes(reasons: Mapping[str, str], fold: Callable[[Iterable[str]], str], limit: int) -> list[str]:
    """At most `limit` lines such as `no systemd: pi[01-03]`, the most common reason first."""
    return list(_describe_groups(reasons, fold, limit).values())


def _describe_groups(reasons: Mapping[str, str], fold: Callable[[Iterable[str]], str], limit: int) -> dict[str, str]:
    """Return the lines of `group_nodes` by their reason."""
    groups: dict[str, list[str]] = {}
    for node, reason in reasons.items():
        groups.setdefault(reason, []).append(node)
    ranked = sorted(groups.items(), key=lambda group: (-len(group[1]), group[0]))
    if len(ranked) > limit:
        ranked[limit - 1 :] = [("other", [node for _, nodes in ranked[limit - 1 :] for node in nodes])]
    return {reason: text.plain(f"{reason}: {fold(nodes)}") for reason, nodes in ranked}


class SurveyPage(TablePage[RowT], Generic[RowT, ReplyT]):
    """Nodes are queried independently of each other, and only while the page is visible."""

    INTERVAL: ClassVar[float] = 5.0
    """The minimum number of seconds between queries of one node."""
    EMPTY: ClassVar[str]

    def __init__(
        self, nodes: Sequence[str], columns: Sequence[TableColumn[RowT]], key: Callable[[RowT], Hashable]
    ) -> None:
        super().__init__(columns, key)
        self.nodes = tuple(nodes)
        self.replies: dict[str, ReplyT] = {}
        self.problems = dict.fromkeys(nodes, WAITING)
        """The reason for each node that is not in `replies`."""
        self._due: dict[str, float] = {}
        self._asking: set[str] = set()
        self._outdated = asyncio.Event()

    async def fetch(self, node: str) -> ReplyT:
        """Query one node. May raise GridtuiError."""
        raise NotImplementedError

    def build_rows(self, replies: Mapping[str, ReplyT], problems: Mapping[str, str]) -> Sequence[RowT]:
        """Runs in a thread."""
        raise NotImplementedError

    def list_notes(self) -> Mapping[str, str]:
        """What the replies of some nodes lack, by node."""
        return {}

    def controllers(self) -> Sequence[object]:
        return [NodeActions(self.context, lambda: self.targets)]

    @property
    def targets(self) -> list[str]:
        return [node for node in self.selected_nodes if node in self.context.fleet.nodes]

    def coverage(self) -> StyledText:
        """`on web01`, `on 12 nodes` or `on 9 of 12 nodes`."""
        if len(self.nodes) == 1:
            return ((f"on {text.plain(self.nodes[0])}", "dim"),)
        return ((f"on {f'{len(self.replies)} of ' if self.problems else ''}{len(self.nodes)} nodes", "dim"),)

    def compose(self) -> ComposeResult:
        summary, *rest = super().compose()
        yield from (summary, TextLine("raised", cut=True, id="notes"), *rest)

    def on_mount(self) -> None:
        self.run_worker(self._merge, group="survey")  # type: ignore[arg-type]
        self.rebuild()

    def on_screen_resume(self) -> None:
        self._poll()

    def update_view(self, changed: bool) -> None:
        self._poll()
        self.show()

    def rebuild(self) -> None:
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
        self.reload({*self.nodes} - self._asking)
        self._poll()

    def action_show_node(self) -> None:
        if self.selected_nodes and self.selected_nodes[0] in self.context.fleet.nodes:
            self.context.navigator.open_node(self.selected_nodes[0])

    def set_reply(self, node: str, reply: ReplyT) -> None:
        self.problems.pop(node, None)
        self.replies[node] = reply
        self.rebuild()

    def _set_problem(self, node: str, problem: str) -> None:
        if self.problems.get(node) != problem:
            self.replies.pop(node, None)
            self.problems[node] = problem
            self.rebuild()

    def _find_obstacle(self, node: str) -> str:
        if self.context.feed.replay is not None:
            return "not available in a replay"
        if node not in self.context.fleet.nodes:
            return "no longer in the inventory"
        reach = self.context.feed.status(node).reach
        if reach.method is PingMethod.NONE:  # Prometheus does not know whether SSH works
            return ""
        return "" if reach.up else "still connecting" if reach.pending else "unreachable"

    def _poll(self) -> None:
        now = time.monotonic()
        due = []
        for node in self.nodes:
            obstacle = self._find_obstacle(node)
            if obstacle:
                self._set_problem(node, obstacle)
                self.reload([node])
            elif node not in self._asking and self._due.get(node, now) <= now:
                due.append(node)
        if due:
            self._asking.update(due)
            self.run_worker(partial(self._ask_all, due), group="survey")  # type: ignore[arg-type]

    async def _ask_all(self, nodes: Sequence[str]) -> None:
        async with asyncio.TaskGroup() as group:
            for node in nodes:
                group.create_task(self._ask(node))
                await asyncio.sleep(1 / START_RATE if self.is_current else 0)

    async def _ask(self, node: str) -> None:
        if self.is_current and not self._find_obstacle(node):
            started = self._due[node] = time.monotonic()
            try:
                store = partial(self.set_reply, node, await self.fetch(node))
            except GridtuiError as error:
                store = partial(self._set_problem, node, text.strip_address(error.message))
            if node in self._due:
                store()
                now = time.monotonic()
                self._due[node] = now + max(self.INTERVAL, len(self.nodes) / REPEAT_RATE, REST_FACTOR * (now - started))
        self._asking.discard(node)

    async def _merge(self) -> None:
        while await self._outdated.wait():
            self._outdated.clear()
            started = time.monotonic()
            rows = await asyncio.to_thread(self.build_rows, dict(self.replies), dict(self.problems))
            if len(self.query("#summary, #notes, #detail")) < 3:
                return  # the page is being removed
            notes = _describe_groups({**self.list_notes(), **self.problems}, self.context.fleet.fold, MAX_NOTES)
            line = self.query_one("#notes", TextLine)
            line.styles.height = len(notes)
            styled = [(note, "dim" if reason is WAITING else "warning") for reason, note in notes.items()]
            line.show(*(([(chunk,)], ()) for chunk in styled))
            self.set_rows(rows, "loading …" if WAITING in self.problems.values() else self.EMPTY)
            await asyncio.sleep(min(1.0, 0.05 + REST_FACTOR * (time.monotonic() - started)))
