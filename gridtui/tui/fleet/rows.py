"""The text of the fleet table's rows: nodes, groups, nodes behind a gateway, and titles.

A row is a tuple of spans. A span is a text with its role, which the theme turns into a colour. A gateway is a node
through which other nodes are reached. WHY is the column with the cause of a node's problem.

A group's `gateway` is set only if it gathers the nodes that this failed gateway has cut off. Its `counts` are the
numbers of its nodes in each state. `GUTTER` is the space left of the first column, for the cursor and the marker.
"""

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
"""The number of sampling intervals without a sample after which a node's values are dimmed."""


def is_stale(status: Status, now: float, interval: float) -> bool:
    """Return whether a node's last sample is too old. `interval` is the default time between samples, in seconds."""
    sample = status.sample
    if sample is None:
        return False
    node = status.node
    if node.ping_only:  # its sample has only the results of checks, and is renewed with each ping that shows it up
        return not status.reach.up
    node_interval = node.interval or interval
    max_age = STALE_AFTER * node_interval + 1
    return now - sample.time > max_age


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
    """Return the row of a node.

    `trips` are its recent round-trip times, and `posture` is its security score. `interval` is the default time between
    samples, in seconds. `history` returns the recent values of a metric. `depth` is the number of groups around the
    node. `usage` returns who works on a node.
    """
    stale = is_stale(status, now, interval)
    data = CellData(status, display_state(status), now, trips, stale, posture, history, depth, usage)
    if data.state.no_data:
        spans = _format_unreachable_node(data, layout)
    else:
        gap = (" " * layout.gap, "text")
        spans = []
        for column, width in layout.columns:
            spans += column.cell(data, width)
            spans.append(gap)
    return _merge_row(tuple(spans), layout.width - GUTTER)


def _format_unreachable_node(data: CellData, layout: TableLayout) -> list[Span]:
    """Return the spans of a node that has no current values.

    The `live` columns, which show such values, stay empty. Their space may be used for the node's error:

    - If the table has the column WHY and the error is too long for it, WHY grows into the empty columns just before it.
    - Without WHY, the error goes into the first run of empty columns, or else at the end of the row.
    """
    why = BY_NAME["why"]
    has_why_column = any(column is why for column, _ in layout.columns)
    must_insert_error = not has_why_column  # false once it is inserted
    gap = (" " * layout.gap, "text")
    spans: list[Span] = []
    empty_width = 0  # of the empty columns just before the current one

    for column, width in layout.columns:
        if column.live:
            empty_width += width + layout.gap
            continue

        if empty_width:
            if column is why and _is_truncated(why.cell(data, width)):
                width += empty_width
            elif must_insert_error:
                spans += why.cell(data, empty_width - layout.gap)
                spans.append(gap)
                must_insert_error = False
            else:
                spans.append((" " * empty_width, "text"))
            empty_width = 0
        spans += column.cell(data, width)
        spans.append(gap)

    if must_insert_error:
        remaining_width = layout.width - GUTTER - text.total_width(spans)
        spans += why.cell(data, remaining_width)
    return spans


def _is_truncated(cell: StyledText) -> bool:
    content, _role = cell[0]
    return content.endswith("…")


def group_row(group: GroupHeader, layout: TableLayout, now: float = 0.0) -> StyledText:
    """Return the row of a group: its name, its number of healthy nodes, and the total of each column."""
    health, health_role = format_health(group)
    name_role = "text" if group.gateway else "title"
    age = rounding.age(now - group.since) if group.since else ""
    # An ordinary group that is unfolded needs no summary, because the rows of its nodes show the problems.
    problems = " " + format_problems(group) if group.folded or group.gateway else ""
    cells = {
        "name": (group.label, name_role),
        "state": (health, health_role),
        "age": (age, "dim"),
        "why": (problems, "dim"),
    }

    # Without a column for names, the first column shows the group's name.
    column_names = [column.name for column, _ in layout.columns]
    if column_names and "name" not in column_names:
        glyph = health[0]
        cells[column_names[0]] = (f"{glyph} {group.label}", "title")

    spans: list[Span] = []
    for column, width in layout.columns:
        if column.name in cells:
            content, role = cells[column.name]
        else:
            content = _format_total(group, column.total)
            role = "dim"
        spans.append((column.align(content, width) + " " * layout.gap, role))
    return _merge_spans(spans, layout.width - GUTTER)


def format_health(group: GroupHeader) -> Span:
    """Return a group's health, such as `▲ 10/11 up`, with the glyph and the colour of its worst state."""
    worst = min(group.counts, default=StateKind.UP)  # worse states have lower numbers
    if group.gateway:
        label = STATE_LABELS[worst]
    else:
        up = group.counts.get(StateKind.UP, 0)
        total = sum(group.counts.values())
        label = f"{up}/{total} up"
    return f"{GLYPHS[worst]} {label}", ROLES[worst]


def format_problems(group: GroupHeader) -> str:
    """Return what is wrong in a group, such as `1 down, 2 warning; worst: db1` or `behind gw1`."""
    if group.gateway:
        return f"behind {group.gateway}"

    bad_kinds = sorted(kind for kind in group.counts if kind is not StateKind.UP)
    counts = ", ".join(f"{group.counts[kind]} {STATE_LABELS[kind]}" for kind in bad_kinds)
    if group.worst is None:
        return counts
    return f"{counts}; worst: {group.worst}"


def _format_total(group: GroupHeader, total: ColumnTotal | None) -> str:
    """Return a group's sum or mean for one column, or "" if it has none."""
    if total is None:
        return ""
    values = group.sums if total.summed else group.means
    value = values.get(total.metric)
    return "" if value is None else total.form(value)


def header_row(layout: TableLayout, sort: str, descending: bool) -> StyledText:
    """The column titles, with an arrow at the sort column."""
    parts: list[Span] = []
    for column, width in layout.columns:
        title = column.title if width > 1 else ""  # STATE may be just one glyph wide
        role = "header"
        if column.name == sort:
            arrow = "▼" if descending else "▲"
            title = arrow + title
            role = "header-sort"
        parts.append((column.align(title, width) + " " * layout.gap, role))
    return _merge_spans(parts, layout.width - GUTTER)


def node_cells(status: Status, posture: Posture | None = None) -> list[tuple[str, str]]:
    """Return a node's known values as (title, value), for the clipboard. They are neither rounded nor truncated."""
    state = display_state(status)
    causes = "; ".join(list_causes(status, state))
    cells = [("node", status.node.name), ("state", state.label), ("why", causes)]
    if not state.no_data:
        for metric in METRICS:
            value = metric.value(status, posture)
            if metric.name != "state" and value is not None:  # the state is listed above
                cells.append((metric.title, metric.form(value)))
    cells.append(("labels", format_labels(status)))
    return [(title, text.plain(value)) for title, value in cells if value]


def group_cells(group: GroupHeader) -> list[tuple[str, str]]:
    """Return a group's name, health and problems as (title, value), for the clipboard."""
    health, _role = format_health(group)
    _glyph, _, state = health.partition(" ")
    cells = (("group", group.title), ("state", state), ("why", format_problems(group)))
    return [(title, text.plain(value)) for title, value in cells if value]


def _merge_spans(spans: Sequence[Span], width: int) -> StyledText:
    """Merge adjacent spans of the same role, which paints faster, and pad or truncate them to `width` cells."""
    merged: list[Span] = []
    last_role = "dim"
    space = width
    for content, role in spans:
        if space <= 0:
            break

        needed = text.width(content)
        if needed > space:
            # If only padding is too much, drop it. Truncating it would add an ellipsis.
            unpadded = content.rstrip()
            if text.width(unpadded) <= space:
                content = unpadded
            content = text.fit(content, space)
            needed = space
        space -= needed

        # Blanks look the same in every role.
        if merged and (role == last_role or not content.strip()):
            last_content, _ = merged[-1]
            merged[-1] = (last_content + content, last_role)
        else:
            merged.append((content, role))
            last_role = role

    if space > 0:
        merged.append((" " * space, last_role))
    return tuple(merged)


_merge_row = lru_cache(256)(_merge_spans)
"""`_merge_spans` with a cache, because rows are built more often than their values change."""
