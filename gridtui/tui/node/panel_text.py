"""The data types and formatting functions that all node panels share.

A panel appears in the node screen's overview, and can be expanded to fill the screen. A line of styled text is a tuple
of (text, role) pairs, and the theme turns a role into a colour. A probe measures one part of a node's sample, such as
`cpu` or `gpus`.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Any

from ...model import Sample, Status, Unsupported
from ..kit import text
from ..kit.completion import has_words
from ..kit.states import usage_role
from ..kit.text import StyledText

if TYPE_CHECKING:
    from ...events import Event
    from ...jobs.model import Job
    from ...jobs.queue import NodeRestriction
    from ...monitor.health import ReasonDetail
    from .query import QueryResult


MAX_LINES = 12
"""The most rows of an open panel in the overview. An expanded panel shows all."""
MAX_LIST_AGE = 30.0
"""Seconds after which a process list is dimmed and dated."""
_BLANKS = re.compile(" +")


@dataclass(frozen=True, slots=True)
class PanelRow:
    """A line of a panel. `key` identifies it, so that the cursor can follow it."""

    parts: StyledText
    key: str = ""
    item: Any = field(default=None, compare=False)
    """The value that the row shows, for actions."""


class LazyRows(Sequence[PanelRow]):
    """Rows that are formatted only on access: a screen shows about 40 of possibly thousands of processes.

    The three functions take an item, and return its line, the text that a filter searches, and its key.
    """

    def __init__(
        self,
        items: Sequence[Any],
        format_item: Callable[[Any], StyledText],
        search_text: Callable[[Any], str],
        key: Callable[[Any], str],
    ) -> None:
        self._items = items
        self._format_item = format_item
        self._search_text = search_text
        self._key = key

    def __len__(self) -> int:
        return len(self._items)

    def __getitem__(self, index: Any) -> Any:
        if isinstance(index, slice):
            return [self._build_row(item) for item in self._items[index]]
        return self._build_row(self._items[index])

    def _build_row(self, item: Any) -> PanelRow:
        return PanelRow(self._format_item(item), self._key(item), item)

    def find(self, key: str) -> int | None:
        """Return the index of the row with this key, without formatting any row."""
        for index, item in enumerate(self._items):
            if self._key(item) == key:
                return index
        return None

    def filter(self, words: Sequence[str]) -> LazyRows:
        """Return the rows that contain all of `words`."""
        matches = [item for item in self._items if has_words(self._search_text(item), words)]
        return LazyRows(matches, self._format_item, self._search_text, self._key)


def filter_rows(rows: Sequence[PanelRow], words: Sequence[str]) -> Sequence[PanelRow]:
    """The rows that contain all of `words`."""
    if not words:
        return rows
    if isinstance(rows, LazyRows):
        return rows.filter(words)

    matches = []
    for row in rows:
        row_text = "".join(content for content, _role in row.parts)
        if has_words(row_text, words):
            matches.append(row)
    return matches


def find_row(rows: Sequence[PanelRow], key: str) -> int | None:
    """Return the index of the row with this key, if there is one."""
    if isinstance(rows, LazyRows):
        return rows.find(key)
    for index, row in enumerate(rows):
        if row.key == key:
            return index
    return None


@dataclass(frozen=True, slots=True)
class PanelData:
    """Everything that the panels show about a node at one moment."""

    status: Status
    now: float
    explanations: Sequence[ReasonDetail] = ()
    """The rule and the threshold behind each of the node's problems."""
    events: Sequence[Event] = ()
    """The node's events, oldest first."""
    jobs: Sequence[Job] = ()
    availability: NodeRestriction | None = None
    """What keeps the node from taking jobs, if anything does."""
    processes: QueryResult | None = None
    """None until requested."""
    containers: QueryResult | None = None
    unit: str = ""
    """The unit whose journal is shown."""
    journal: QueryResult | None = None
    expanded: bool = False
    """Whether the panel fills the screen."""
    order: tuple[str, bool] = ("cpu", False)
    """The sort column of the process list, and whether the order is reversed."""
    tree: bool = False
    """Whether the expanded process list is a tree."""
    shift: int = 0
    """Cells by which command lines are scrolled."""
    uses: QueryResult | None = None
    """Who or what uses the node."""
    is_stale: bool = False
    """The node sends no samples, so the last one is not the present."""
    keys: Mapping[str, str] = field(default_factory=dict)
    """The key of each next step that the page offers, by its action."""
    plotted: frozenset[str] = frozenset()
    """The names of the plots that have something to show."""
    large_lines: int = 6
    """The rows that each large panel, such as that of the processes, gets in the overview."""

    @property
    def has_old_processes(self) -> bool:
        """Whether there is a process list that may no longer be true."""
        result = self.processes
        if result is None or not result.value:
            return False
        return self.is_stale or result.is_outdated or self.now - result.time > MAX_LIST_AGE


@dataclass(frozen=True, slots=True)
class PanelSpec:
    """The definition of a panel."""

    name: str
    title: str
    rows: Callable[[PanelData, int], Sequence[PanelRow]]
    """Returns all rows for a width. A panel without rows is hidden."""
    cache_key: Callable[[PanelData], object]
    """The rows are rebuilt only when this value changes."""
    summarise: Callable[[PanelData], str] | None = None
    """Returns the single line that stands for the panel in the overview. By default, that is its first row."""
    rules: tuple[str, ...] = ()
    """The beginnings of the health rules whose problems open the panel in the overview."""
    plot: str = ""
    """The name of the plot below the expanded panel, if it has one."""
    show_count: bool = False
    """Whether the expanded panel shows its number of rows."""
    header: Callable[[PanelData, int], StyledText] | None = None
    """Returns the column titles, if any."""

    def has_problem(self, data: PanelData) -> bool:
        return any(reason.rule.startswith(self.rules) for reason in data.status.verdict.reasons)

    def list_lines(self, data: PanelData, width: int, max_rows: int) -> list[StyledText]:
        """Return the lines of the open panel: its column titles, and its first rows or a count of the rest."""
        rows = self.rows(data, width)
        if not rows:
            return []

        titles = self.header(data, width) if self.header else ()
        lines = [titles] if titles else []
        if len(rows) <= max_rows:
            return lines + [row.parts for row in rows]
        shown_count = max_rows - 1
        lines += [row.parts for row in rows[:shown_count]]
        return [*lines, ((f"and {len(rows) - shown_count} more", "faint"),)]

    def format_summary(self, data: PanelData, width: int) -> StyledText:
        """Return the line of the closed panel, without its title. It is empty if there is nothing to open."""
        rows = self.rows(data, width)
        if not rows and self.plot not in data.plotted:
            return ()
        summary = self.summarise(data) if self.summarise else ""
        if summary:
            return ((text.plain(summary), "faint" if data.is_stale else "text"),)
        if not rows:
            return (("only history", "faint"),)
        return tuple((_BLANKS.sub(" ", content), role) for content, role in rows[0].parts)


def sample_key(data: PanelData) -> tuple[Sample | None, bool]:
    """The cache key of panels that depend only on the sample."""
    return data.status.sample, data.is_stale


def dim(parts: StyledText) -> StyledText:
    """Make a line faint. The empty part of a bar, its track, keeps its colour."""
    return tuple((content, "track" if role == "track" else "faint") for content, role in parts)


def status_rows(formatter: Callable[[Status, int], list[StyledText]]) -> Callable[[PanelData, int], list[PanelRow]]:
    """Adapt a formatter that needs only the status to `PanelSpec.rows`."""
    return lambda data, width: [PanelRow(parts) for parts in formatter(data.status, width)]


def probe_value(status: Status, name: str) -> Any:
    """A probe's latest value; None before the first one."""
    return None if status.sample is None else status.sample.parts.get(name)


def list_items(status: Status, name: str) -> Sequence[Any]:
    """Return the items that a probe has found, such as the file systems. There are none if it has no value."""
    items = probe_value(status, name)
    return items if isinstance(items, tuple) else ()


def format_missing(status: Status, value: Any, what: str) -> list[StyledText]:
    """Return a line that says why a probe has no `value`, or no line if it has one. `what` names what it measures."""
    if isinstance(value, Unsupported):
        message = f"not on this node: {text.plain(value.why)}" if value.why else f"no {what} on this node"
        return [((message, "dim"),)]
    if status.sample is None or value is None:
        return [(("not measured yet", "faint"),)]
    return []


def format_pair(name: str, value: str, role: str = "text", label: int = 10) -> StyledText:
    """Return a line with a name, padded to `label` cells, and a value."""
    return ((text.fit(name, label), "dim"), (value, role))


def format_gauge(
    name: str, value: float | None, width: int, more: str = "", label: int = 10, reserve: int = 12, role: str = ""
) -> StyledText:
    """Return a line with a name, a bar, the percentage `value`, and the text `more`.

    The name gets `label` cells. `more` gets `reserve` cells whatever its length, so that all bars have one length.
    Without a `role`, the percentage decides the colour of the bar.
    """
    number_width = 5
    space_for_bar = width - label - number_width - 1 - reserve  # one blank precedes `more`
    bar_width = max(4, min(24, space_for_bar))
    filled, rest = text.bar(value, bar_width)
    number = text.fit(text.percent(value), number_width, right=True)
    number_role = "faint" if value is None else "text"
    suffix = f" {more}" if more else ""
    return (
        (text.fit(name, label - 1) + " ", "dim"),
        (filled, role or usage_role(value)),
        (rest, "track"),  # the role for the empty part of a bar
        (number, number_role),
        (suffix, "dim"),
    )


def wrap_pair(name: str, words: Iterable[str], width: int, label: int = 10) -> list[StyledText]:
    """Wrap words into lines that are indented by `label` cells. The name stands in the indent of the first line."""
    lines: list[str] = [""]
    for word in map(text.plain, words):
        width_with_word = text.width(lines[-1]) + 1 + text.width(word)
        if lines[-1] and width_with_word > width - label:
            lines.append("")
        lines[-1] = f"{lines[-1]} {word}".strip()

    first, *rest = lines
    return [format_pair(name, first, label=label), *(format_pair("", line, label=label) for line in rest)]
