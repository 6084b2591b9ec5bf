"""The data types and formatting functions that all node panels share."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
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
"""Lines per panel in the overview. An expanded panel shows all."""
MAX_LIST_AGE = 30.0
"""Seconds after which a process list is dimmed and dated."""


@dataclass(frozen=True, slots=True)
class PanelRow:
    """A line of a panel. `key` identifies it, so that the cursor can follow it."""

    parts: StyledText
    key: str = ""
    item: Any = field(default=None, compare=False)
    """The value that the row shows, for actions."""


class LazyRows(Sequence[PanelRow]):
    """Rows that are formatted on access: a screen shows about 40 of possibly thousands of processes."""

    def __init__(
        self,
        items: Sequence[Any],
        make: Callable[[Any], StyledText],
        search_text: Callable[[Any], str],
        key: Callable[[Any], str],
    ) -> None:
        self._items = items
        self._parts = make
        self._search_text = search_text
        self._key = key

    def __len__(self) -> int:
        return len(self._items)

    def __getitem__(self, index: Any) -> Any:
        found = self._items[index]
        return [self._make(item) for item in found] if isinstance(index, slice) else self._make(found)

    def _make(self, item: Any) -> PanelRow:
        return PanelRow(self._parts(item), self._key(item), item)

    def find(self, key: str) -> int | None:
        return next((at for at, item in enumerate(self._items) if self._key(item) == key), None)

    def filter(self, words: Sequence[str]) -> LazyRows:
        return LazyRows(
            [item for item in self._items if has_words(self._search_text(item), words)],
            self._parts,
            self._search_text,
            self._key,
        )


def filter_rows(rows: Sequence[PanelRow], words: Sequence[str]) -> Sequence[PanelRow]:
    """The rows that contain all of `words`."""
    if not words:
        return rows
    if isinstance(rows, LazyRows):
        return rows.filter(words)
    return [row for row in rows if has_words("".join(content for content, _ in row.parts), words)]


def find_row(rows: Sequence[PanelRow], key: str) -> int | None:
    """The index of the row with this key."""
    return (
        rows.find(key)
        if isinstance(rows, LazyRows)
        else next((at for at, row in enumerate(rows) if row.key == key), None)
    )


@dataclass(frozen=True, slots=True)
class PanelData:
    """Everything that the panels show about a node at one moment."""

    status: Status
    now: float
    explanations: Sequence[ReasonDetail] = ()
    events: Sequence[Event] = ()
    """The node's events, oldest first."""
    jobs: Sequence[Job] = ()
    availability: NodeRestriction | None = None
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
    shift: int = 0
    """Cells by which command lines are scrolled."""
    uses: QueryResult | None = None
    is_stale: bool = False
    """The node sends no samples, so the last one is not the present."""

    @property
    def has_old_processes(self) -> bool:
        result = self.processes
        return bool(
            result and result.value and (self.is_stale or result.is_outdated or self.now - result.time > MAX_LIST_AGE)
        )


@dataclass(frozen=True, slots=True)
class PanelSpec:
    """The definition of a panel."""

    name: str
    title: str
    rows: Callable[[PanelData, int], Sequence[PanelRow]]
    """Returns all rows for a width. A panel without rows is hidden."""
    cache_key: Callable[[PanelData], object]
    """The rows are rebuilt only when this value changes."""
    max_lines: int = MAX_LINES
    """The limit in the overview."""
    show_count: bool = False
    """Whether the expanded panel shows its number of rows."""
    header: Callable[[PanelData, int], StyledText] | None = None
    """Returns the column titles, if any."""
    height: int = 0
    """The least lines in the overview, so that a late result does not move the other panels."""

    def overview_lines(self, data: PanelData, width: int) -> list[StyledText]:
        """The first `max_lines` rows, and a count of the rest."""
        rows = self.rows(data, width)
        if not rows:
            return []
        lines = [row.parts for row in rows[: self.max_lines]]
        if self.header is not None and (head := self.header(data, width)):
            lines.insert(0, head)
        if len(rows) > self.max_lines:
            lines.append(((f"and {len(rows) - self.max_lines} more", "faint"),))
        return lines + [()] * (self.height - len(lines))


def sample_key(data: PanelData) -> tuple[Sample | None, bool]:
    """The cache key of panels that depend only on the sample."""
    return data.status.sample, data.is_stale


def dim(parts: StyledText) -> StyledText:
    return tuple((content, "track" if role == "track" else "faint") for content, role in parts)


def status_rows(formatter: Callable[[Status, int], list[StyledText]]) -> Callable[[PanelData, int], list[PanelRow]]:
    """Adapt a formatter that needs only the status to `PanelSpec.rows`."""
    return lambda data, width: [PanelRow(parts) for parts in formatter(data.status, width)]


def probe_value(status: Status, name: str) -> Any:
    """A probe's latest value; None before the first one."""
    return None if status.sample is None else status.sample.parts.get(name)


def format_missing(status: Status, value: Any, what: str) -> list[StyledText]:
    """The text for an unsupported or unmeasured value; empty if the value exists."""
    if isinstance(value, Unsupported):
        return [((f"not on this node: {text.plain(value.why)}" if value.why else f"no {what} on this node", "dim"),)]
    if status.sample is None or value is None:
        return [(("not measured yet", "faint"),)]
    return []


def format_pair(name: str, value: str, role: str = "text", label: int = 10) -> StyledText:
    return ((text.fit(name, label), "dim"), (value, role))


def format_gauge(
    name: str, value: float | None, width: int, more: str = "", label: int = 10, reserve: int = 12, role: str = ""
) -> StyledText:
    """A name, a bar and a percentage, followed by `more`, which gets `reserve` cells so that all bars have one length."""
    space = max(4, min(24, width - label - 6 - reserve))
    filled, rest = text.bar(value, space)
    number = text.fit(text.percent(value), 5, right=True)
    return (
        (text.fit(name, label - 1) + " ", "dim"),
        (filled, role or usage_role(value)),
        (rest, "track"),
        (number, "text" if value is not None else "faint"),
        (f" {more}" if more else "", "dim"),
    )


def wrap_pair(name: str, words: Iterable[str], width: int, label: int = 10) -> list[StyledText]:
    """Wrap words into lines, with the name before the first line."""
    lines: list[str] = [""]
    for word in map(text.plain, words):
        if lines[-1] and text.width(lines[-1]) + text.width(word) + 1 > width - label:
            lines.append("")
        lines[-1] = f"{lines[-1]} {word}".strip()
    return [format_pair(name if not index else "", line, label=label) for index, line in enumerate(lines)]
