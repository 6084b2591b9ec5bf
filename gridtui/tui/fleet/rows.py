"""The text of the fleet table's rows: nodes, groups, nodes behind a gateway, and titles."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from functools import lru_cache
from typing import TYPE_CHECKING

from ...model import Status
from ..kit import text
from ..kit.states import GLYPHS, ROLES, STATE_LABELS, StateKind, display_state
from ..kit.text import Span, StyledText
from . import rounding
from .columns import BY_NAME, GUTTER, CellData, ColumnTotal, TableLayout, format_labels
from .metrics import METRICS
from .order import GroupHeader
from .reasons import list_causes
from .usage import Usage

if TYPE_CHECKING:
    from ...monitor.posture.model import Posture

STALE_AFTER = 3.0
"""Fast intervals without a sample after which values are dimmed."""


def is_stale(status: Status, now: float, interval: float) -> bool:
    sample = status.sample
    return sample is not None and now - sample.time > STALE_AFTER * (status.node.interval or interval) + 1


def node_row(
    status: Status,
    layout: TableLayout,
    trips: Sequence[float],
    now: float,
    interval: float,
    posture: Posture | None = None,
    history: Callable[[str], Sequence[float]] = lambda metric: (),
    depth: int = 0,
    usage: Callable[[Status], Usage] = lambda status: Usage(),
) -> StyledText:
    """`interval` is the time between fast samples, in seconds."""
    stale = is_stale(status, now, interval)
    data = CellData(status, display_state(status), now, trips, stale, posture, history, depth, usage)
    parts: list[Span] = []
    gap = (" " * layout.gap, "text")
    unused = 0
    why = BY_NAME["why"]
    explained = not data.state.no_data or any(column is why for column, _ in layout.columns)
    for column, width in layout.columns:
        if data.state.no_data and column.live:
            unused += width + layout.gap
            continue
        # The error of an unreachable node takes the place of its values if WHY is too narrow or absent.
        if unused and column is why and why.cell(data, width)[0][0].endswith("…"):
            width += unused
        elif unused:
            parts += ((" " * unused, "text"),) if explained else (*why.cell(data, unused - layout.gap), gap)
            explained = True
        unused = 0
        parts += (*column.cell(data, width), gap)
    if not explained:
        parts += why.cell(data, layout.width - GUTTER - text.total_width(parts))
    return _merge_row(tuple(parts), layout.width - GUTTER)


def group_row(group: GroupHeader, layout: TableLayout, now: float = 0.0) -> StyledText:
    """A group's name, number of healthy nodes, and the total of each column."""
    values = {
        "name": (group.label, "text" if group.gateway else "title"),
        "state": format_health(group),
        "age": (rounding.age(now - group.since) if group.since else "", "dim"),
        "why": (f" {format_problems(group)}" if group.folded or group.gateway else "", "dim"),
    }
    if all(column.name != "name" for column, _ in layout.columns) and layout.columns:
        values[layout.columns[0][0].name] = (f"{values['state'][0][0]} {group.label}", "title")
    parts: list[Span] = []
    for column, width in layout.columns:
        value, role = values.get(column.name) or (_format_total(group, column.total), "dim")
        parts.append((column.align(value, width) + " " * layout.gap, role))
    return _merge_spans(parts, layout.width - GUTTER)


def format_health(group: GroupHeader) -> Span:
    """`▲ 10/11 up`."""
    counts = group.counts
    worst = min(counts, default=StateKind.UP)
    label = STATE_LABELS[worst] if group.gateway else f"{counts.get(StateKind.UP, 0)}/{sum(counts.values())} up"
    return f"{GLYPHS[worst]} {label}", ROLES[worst]


def format_problems(group: GroupHeader) -> str:
    """`behind gw1`, or `1 down, 2 warning; worst: db1`."""
    if group.gateway:
        return f"behind {group.gateway}"
    counts = group.counts
    label = ", ".join(f"{counts[kind]} {STATE_LABELS[kind]}" for kind in sorted(counts) if kind is not StateKind.UP)
    return f"{label}; worst: {group.worst}" if group.worst is not None else label


def _format_total(group: GroupHeader, total: ColumnTotal | None) -> str:
    if total is None or (value := (group.sums if total.summed else group.means).get(total.metric)) is None:
        return ""
    return total.form(value)


def header_row(layout: TableLayout, sort: str, descending: bool) -> StyledText:
    """The column titles, with an arrow at the sort column."""
    parts: list[Span] = []
    for column, width in layout.columns:
        title = column.title if width > 1 else ""
        role = "header"
        if column.name == sort:
            title = f"{'▼' if descending else '▲'}{title}"
            role = "header-sort"
        parts.append((column.align(title, width) + " " * layout.gap, role))
    return _merge_spans(parts, layout.width - GUTTER)


def node_cells(status: Status, posture: Posture | None = None) -> list[tuple[str, str]]:
    """A node's known values, neither rounded nor truncated, for the clipboard."""
    state = display_state(status)
    cells = [("node", status.node.name), ("state", state.label), ("why", "; ".join(list_causes(status, state)))]
    for metric in () if state.no_data else METRICS:
        value = metric.value(status, posture)
        if metric.name != "state" and value is not None:
            cells.append((metric.title, metric.form(value)))
    return [(title, text.plain(value)) for title, value in (*cells, ("labels", format_labels(status))) if value]


def group_cells(group: GroupHeader) -> list[tuple[str, str]]:
    cells = (("group", group.title), ("state", format_health(group)[0][2:]), ("why", format_problems(group)))
    return [(title, text.plain(value)) for title, value in cells if value]


def _merge_spans(parts: Sequence[Span], width: int) -> StyledText:
    """Merge adjacent spans of the same role, which paints faster, and pad or truncate to `cells`."""
    joined: list[Span] = []
    left = width
    for content, role in parts:
        if left <= 0:
            break
        take = text.width(content)
        if take > left:
            label = content.rstrip()
            content = text.fit(label if text.width(label) <= left else content, left)
            take = left
        left -= take
        if joined and (joined[-1][1] == role or not content.strip()):
            joined[-1] = (joined[-1][0] + content, joined[-1][1])
        else:
            joined.append((content, role))
    if left > 0:
        joined.append((" " * left, joined[-1][1] if joined else "dim"))
    return tuple(joined)


_merge_row = lru_cache(256)(_merge_spans)
"""Rows are built more often than their values change."""
