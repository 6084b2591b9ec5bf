"""The cards below the table of a small fleet. They show what a user would otherwise open each node to see.

`card_text` has the content of a card. This module arranges the cards, and asks the nodes for their top processes. A
line is a tuple of (text, role) pairs, and the theme turns a role into a colour.
"""

from __future__ import annotations

import math
import time
from collections.abc import Sequence
from functools import partial
from typing import TYPE_CHECKING, NamedTuple

from textual import events
from textual.geometry import Region
from textual.message import Message
from textual.strip import Strip
from textual.widget import Widget

from ...model import Status
from ..context import DashboardContext
from ..kit.lines import RIGHT_BUTTON
from ..kit.text import StyledText
from ..kit.themes import palette, strip
from ..node.query import NodeQuery, can_query_unasked

if TYPE_CHECKING:
    from ...monitor.probes import Process

MAX_NODES = 12
"""The largest fleet that gets cards."""
MIN_WIDTH = 39
TOP_PROCESSES = 3
INTERVAL = 15.0
"""Seconds between two questions to a node for its top processes."""
BLURRED_INTERVAL = 60.0
"""The same while the terminal has no focus."""
MAX_AGE = 90.0
"""Seconds for which an answer is shown."""
_LEAST_LINES = 3
"""A card's title, its fullest file system and its top process. A node with GPUs needs one more."""
_COMFORTABLE_LINES = 4
"""The same with an empty line below. Each GPU needs one more, up to `_COMFORTABLE_GPUS`."""
_COMFORTABLE_GPUS = 4
_MOST_LINES = 7
"""The same with more file systems and processes, beside a line for each GPU."""


class CardGrid(NamedTuple):
    """How the cards share their room."""

    columns: int = 1
    rows: int = 0
    """The rows that are visible at once."""
    card_height: int = 0

    @property
    def height(self) -> int:
        return self.rows * self.card_height


def plan_grid(card_count: int, gpu_count: int, width: int, lines: int, wanted_by_plots: range) -> CardGrid:
    """Arrange cards in `width` cells and at most `lines` lines. `gpu_count` is that of the node with the most GPUs.

    The cards leave the plots as many of `wanted_by_plots` as they can spare. If that is less than the least, they take
    all lines. If they do not all fit even then, fewer rows are visible.
    """
    columns = min(card_count, width // MIN_WIDTH)
    least_height = _LEAST_LINES + min(gpu_count, 1)
    if not columns or lines < least_height:
        return CardGrid()

    rows = math.ceil(card_count / columns)
    columns = math.ceil(card_count / rows)  # no more than these rows need
    comfortable_lines = rows * (_COMFORTABLE_LINES + min(gpu_count, _COMFORTABLE_GPUS))
    if lines - comfortable_lines >= wanted_by_plots.start:
        lines = max(comfortable_lines, lines - wanted_by_plots.stop)
    rows = min(rows, lines // least_height)
    return CardGrid(columns, rows, card_height=min(_MOST_LINES + gpu_count, lines // rows))


def _count_gpus(status: Status) -> int:
    gpus = status.sample.parts.get("gpus") if status.sample else None
    return len(gpus) if isinstance(gpus, tuple) else 0  # anything else means that it has none


class NodeCards(Widget):
    """A grid with a card for each node. If they do not all fit, it shows those around the selected node."""

    ALLOW_SELECT = False
    DEFAULT_CSS = "NodeCards { display: none; }"

    class Clicked(Message):
        """A node's card was clicked."""

        def __init__(self, node: str, may_open: bool) -> None:
            super().__init__()
            self.node = node
            self.may_open = may_open

    def __init__(self, context: DashboardContext) -> None:
        super().__init__()
        self._dashboard = context
        self._grid = CardGrid()
        self._names: Sequence[str] = ()
        """The nodes whose cards are visible."""
        self._lines: list[StyledText] = []
        self._queries: dict[str, NodeQuery] = {}
        self._asked_at: dict[str, float] = {}
        """The monotonic time of the last question to each node."""
        self._top_users: dict[str, set[str]] = {}
        """The users of each node's top processes, in its last answer."""

    def arrange_cards(self, names: Sequence[str], selected: str | None, lines: int, wanted_by_plots: range) -> int:
        """Show the cards of these nodes in at most `lines` lines, if the fleet is small. Return the lines taken."""
        fleet = self._dashboard.fleet
        statuses = []
        if len(fleet.nodes) <= MAX_NODES:
            statuses = [self._dashboard.feed.status(name) for name in names if not fleet.nodes[name].ping_only]
        if not any(status.sample for status in statuses):  # as at the start
            statuses = []

        gpu_count = max(map(_count_gpus, statuses), default=0)
        self._grid = plan_grid(len(statuses), gpu_count, self.screen.size.width, lines, wanted_by_plots)
        self.display = self._grid.height > 0
        if self.display:
            self.styles.height = self._grid.height
            self._names = self._choose_page([status.node.name for status in statuses], selected)
            self._ask_for_processes()
            self._fill(selected)
        return self._grid.height

    def _choose_page(self, names: Sequence[str], selected: str | None) -> Sequence[str]:
        """Return as many nodes as fit, among them the selected one."""
        page_size = self._grid.columns * self._grid.rows
        index = names.index(selected) if selected in names else 0
        start = index - index % page_size
        return names[start : start + page_size]

    @property
    def _card_width(self) -> int:
        return self.screen.size.width // self._grid.columns

    def _fill(self, selected: str | None) -> None:
        """Build the lines of all cards, and repaint those that have changed."""
        from .card_text import CardData, format_card  # too slow for the first paint

        context = self._dashboard
        grid = self._grid
        lines: list[StyledText] = [()] * grid.height
        for index, name in enumerate(self._names):
            status = context.feed.status(name)
            data = CardData(status, context.usage.read(status), self._find_processes(name), name == selected)
            top = index // grid.columns * grid.card_height
            for y, line in enumerate(format_card(data, self._card_width, grid.card_height), top):
                lines[y] = (*lines[y], *line)

        for y, line in enumerate(lines):
            if y >= len(self._lines) or line != self._lines[y]:
                self.refresh(Region(0, y, self.screen.size.width, 1))
        self._lines = lines

    def render_line(self, y: int) -> Strip:
        line = self._lines[y] if y < len(self._lines) else ()
        return strip(line, palette(self.app), self.size.width)

    def on_click(self, event: events.Click) -> None:
        grid = self._grid
        if not grid.height:
            return
        column = min(grid.columns - 1, event.x // self._card_width)
        index = event.y // grid.card_height * grid.columns + column
        if index < len(self._names):
            self.post_message(self.Clicked(self._names[index], may_open=event.button != RIGHT_BUTTON))

    # ---- top processes ----

    def _ask_for_processes(self) -> None:
        """Start the questions that are due to the visible nodes."""
        if self._dashboard.feed.fleet.live.attached:
            return  # with a background monitor, the dashboard logs in to a node only when the user asks for something
        now = time.monotonic()
        interval = INTERVAL if self.app.app_focus else BLURRED_INTERVAL
        for name in self._names:
            if name not in self._queries:
                self._queries[name] = NodeQuery(partial(self._note_answer, name), clock=self._dashboard.clock)
            query = self._queries[name]
            due_at = max(self._asked_at.get(name, -math.inf) + interval, query.rested_at)
            if now >= due_at and can_query_unasked(self._dashboard.feed, name):
                self._asked_at[name] = now
                fetch = partial(self._dashboard.fleet.queries.top, name, TOP_PROCESSES)
                self.run_worker(query.run(fetch), group="top")

    def _note_answer(self, name: str) -> None:
        """Have a node's card redrawn. If its top processes have other users now, also ask again who works there."""
        users = {process.user for process in self._find_processes(name)}
        if not users:
            return
        if users != self._top_users.get(name, users):
            self._dashboard.usage.expire(name)
        self._top_users[name] = users
        self._dashboard.feed.invalidate()

    def _find_processes(self, name: str) -> Sequence[Process]:
        """Return a node's top processes, if they are known and still count."""
        result = self._queries[name].result if name in self._queries else None
        if self._dashboard.feed.replay or not result or result.is_outdated:
            return ()
        is_recent = 0 <= self._dashboard.clock() - result.time <= MAX_AGE
        return result.value if is_recent and result.value else ()
