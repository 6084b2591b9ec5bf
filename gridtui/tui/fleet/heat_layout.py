"""The layout and text of the heat map, which has one tile per node.

A tile shows its value as a bar in seven steps and a shade, plus number and name if they fit. Tiles shrink until all
nodes fit on the screen, down to two cells. Beyond that, the map scrolls. In small fleets, tiles grow to cards of
several lines, with a bar and the cause of a problem.

Widths are in terminal cells. A role names the colour of a text, and a surface the colour of its background.

Of a `DisplayMetric`, `form` formats a value, and `cells` is the width that this needs. A node has `no_data` while it
has no current values, as when it is unreachable. A `Line` is a node's name or a group's header.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from dataclasses import dataclass

from ...model import Status
from ..kit import text
from ..kit.braille import STEPS, Scale
from ..kit.states import GLYPHS, ROLES, STATE_LABELS, DisplayState, StateKind, display_state
from ..kit.text import Span, StyledText
from .metrics import DisplayMetric
from .order import GroupHeader, Line
from .reasons import fit_causes, list_causes_and_reboot

BARS = "▁▂▃▄▅▆▇"
"""One glyph per step. No full block, which would touch the row above."""

MAX_NAME_WIDTH = 18
MIN_CARD_LINES = 3
"""The height of the smallest card: the tile, a bar or a cause, and a gap."""
MAX_CARD_LINES = 4
"""The height of a card that has both a bar and a cause."""

TileSpan = tuple[str, str, str]
"""Text, role and surface."""
_STATE_SURFACES = {"ok": "heat0", "warning": "heat4", "critical": "heat6", "unknown": "flow3"}
"""The background of a tile that shows a state, by the state's role."""
_NEUTRAL_SURFACE = "group"
"""The background of a tile that has neither a value nor a coloured state."""


@dataclass(frozen=True, slots=True)
class TileSize:
    """The widths of a tile's bar, name and value. One more cell before them holds the cursor or marker."""

    bars: int
    name: int = 0
    value: int = 0

    @property
    def cells(self) -> int:
        """The width of the whole tile, with the cursor's cell and a blank before the name and the value."""
        cells = 1 + self.bars
        if self.name:
            cells += 1 + self.name
        if self.value:
            cells += 1 + self.value
        return cells


@dataclass(frozen=True, slots=True)
class TileRow:
    """One line of tiles. The first line of a group also has its header."""

    names: Sequence[str]
    group: GroupHeader | None = None


@dataclass(frozen=True, slots=True)
class TileGrid:
    """The position of every node for one widget size."""

    tile: TileSize
    columns: int
    label: int
    """The width of the group headers; 0 without groups."""
    rows: Sequence[TileRow]
    lines: int = 1
    """The height of a row, including the gap below cards. Above 1 only if all rows are visible."""

    def place(self, name: str) -> tuple[int, int] | None:
        """The row and column of a node."""
        for index, row in enumerate(self.rows):
            if name in row.names:
                return index, row.names.index(name)
        return None

    def column(self, x: int) -> int | None:
        """Return the column of tiles at the horizontal position `x`, if there is one."""
        if x < self.label:
            return None
        column = (x - self.label) // self.tile.cells
        return column if column < self.columns else None


def tile_sizes(longest_name: int, value_width: int) -> tuple[TileSize, ...]:
    """Return the possible sizes of a tile, the largest first."""
    name_width = min(longest_name, MAX_NAME_WIDTH)
    return (
        # The largest tile also has room for a state, such as `pending`, in place of the value.
        TileSize(bars=1, name=name_width, value=max(value_width, len("pending"))),
        TileSize(bars=1, name=min(name_width, 10), value=value_width),
        TileSize(bars=1, value=value_width),
        TileSize(bars=2),
        TileSize(bars=1),
    )


def arrange_tiles(lines: Sequence[Line], metric: DisplayMetric, width: int, height: int) -> TileGrid:
    """Place all nodes with the largest tiles that fit `width` cells and `height` lines, or else with the smallest.

    Each group starts a new row. If the tiles have names and there is enough height, they grow to cards.
    """
    blocks = _split_at_headers(lines)
    longest_name = max([text.width(line) for line in lines if isinstance(line, str)], default=0)
    longest_title = max([text.width(header.label) for header, _ in blocks if header is not None], default=0)
    label_width = 0
    if longest_title:
        # The title, the group's mean, and five cells for a glyph and blanks.
        label_width = min(longest_title + metric.cells + 5, max(8, width // 3))

    # If no size fits, the loop ends with the smallest one in `tile` and `columns`.
    for tile in tile_sizes(longest_name, metric.cells):
        columns = max(1, (width - label_width - 1) // tile.cells)  # one cell is for the cursor's right bracket
        row_count = sum(max(1, math.ceil(len(names) / columns)) for _, names in blocks)
        if row_count <= height and label_width + tile.cells < width:
            break

    rows: list[TileRow] = []
    for header, names in blocks:
        rows.append(TileRow(names[:columns], header))
        rows += [TileRow(names[start : start + columns]) for start in range(columns, len(names), columns)]

    lines_per_row = min(MAX_CARD_LINES, height // max(1, len(rows)))
    if not tile.name or lines_per_row < MIN_CARD_LINES:
        lines_per_row = 1
    return TileGrid(tile, columns, label_width, rows, lines_per_row)


def _split_at_headers(lines: Sequence[Line]) -> list[tuple[GroupHeader | None, list[str]]]:
    """Return each header with the nodes that follow it. Nodes before the first header get None."""
    blocks: list[tuple[GroupHeader | None, list[str]]] = []
    names: list[str] = []  # the list of the last block, which is still being filled
    if lines and isinstance(lines[0], str):
        blocks.append((None, names))
    for line in lines:
        if isinstance(line, str):
            names.append(line)
        else:
            names = []
            blocks.append((line, names))
    return blocks


def same_positions(tile_grid: TileGrid, other: TileGrid) -> bool:
    """Whether all nodes and headers have the same positions. Group totals may differ."""

    def positions(grid: TileGrid) -> object:
        rows = [(row.names, row.group.key if row.group else None) for row in grid.rows]
        return grid.tile, grid.columns, grid.label, grid.lines, rows

    return positions(tile_grid) == positions(other)


def format_tile(
    name: str, state: DisplayState, value: float | None, metric: DisplayMetric, scale: Scale, size: TileSize
) -> tuple[TileSpan, ...]:
    """Return the bar, name and value of a tile, as far as `size` has them. The cursor's cell is not included.

    An unreachable node shows its state instead of the metric.
    """
    shows_number = False
    if metric.name == "state" or state.no_data:
        glyph = state.glyph
        role = state.role
        surface = _STATE_SURFACES.get(state.role, _NEUTRAL_SURFACE)
        label = STATE_LABELS[state.kind]
        if text.width(label) > size.value:
            label = ""  # the glyph is enough
    elif value is None:
        glyph = text.UNKNOWN
        role = "faint"
        surface = _NEUTRAL_SURFACE
        label = text.UNKNOWN
    else:
        shows_number = True
        step = scale.step(value)
        glyph = BARS[step]
        role = shade(step)
        surface = role  # each shade has a background of the same name
        label = metric.form(value)

    # The colour of a problem replaces the shade of the value.
    is_unhealthy = state.kind in (StateKind.CRITICAL, StateKind.WARNING)
    if is_unhealthy:
        role = state.role
        surface = _STATE_SURFACES[state.role]
    spans = [(glyph * size.bars, role, surface)]

    if size.name:
        name_role = "dim" if state.no_data else "text"
        spans.append((" " + text.fit_name(name, size.name), role if is_unhealthy else name_role, surface))

    if size.value:
        label_role = role
        if shows_number:
            # The shades are too faint for digits. Without a name, the digits get the colour of a problem.
            label_role = state.role if is_unhealthy and not size.name else "text"
            if is_unhealthy and text.width(label) + 2 <= size.value:  # room for a glyph and a blank
                label = f"{state.glyph} {label}"
        spans.append((" " + text.fit(label, size.value, right=True), label_role, surface))
    return tuple(spans)


def format_card(
    status: Status, value: float | None, metric: DisplayMetric, scale: Scale, grid: TileGrid
) -> list[tuple[TileSpan, ...]]:
    """Return the lines of a node's card: its tile and, if the grid has room, a bar and the cause of its problem.

    If there is room for only one of the two, a cause replaces the bar.
    """
    state = display_state(status)
    tile = format_tile(status.node.name, state, value, metric, scale, grid.tile)
    if grid.lines == 1:
        return [tile]

    _glyph, role, surface = tile[0]
    width = grid.tile.cells - 1  # without the cursor's cell
    percent = None
    if value is not None and metric.name != "state" and not state.no_data:
        percent = 100 * scale.share(value)
    filled, rest = text.bar(percent, width)
    bar_line = ((filled, role, surface), (rest, "track", surface))

    cause = fit_causes(list_causes_and_reboot(status, state), width)
    cause_line = ((text.fit(cause, width), "dim", surface),)
    if grid.lines > MIN_CARD_LINES:
        return [tile, bar_line, cause_line]
    return [tile, cause_line if cause else bar_line]


def shade(step: int) -> str:
    """Return the role for a step of the scale. These are cool colours, because warm ones mean a problem."""
    return f"flow{step}"


def format_label(row: TileRow, metric: DisplayMetric, width: int) -> StyledText:
    """Return the text left of a row: its group's name, worst state and mean. A row without a header gets blanks.

    Without a mean, it shows the number of nodes. For the metric `state`, it shows how many are up, as in `9/10`.
    """
    group = row.group
    if group is None:
        return ((" " * width, "dim"),)

    worst = min(group.counts, default=StateKind.UP)  # worse states have lower numbers
    node_count = sum(group.counts.values())
    mean = group.means.get(metric.name)
    if mean is not None:
        summary = metric.form(mean)
    elif metric.name == "state":
        up_count = group.counts.get(StateKind.UP, 0)
        summary = f"{up_count}/{node_count}"
    else:
        summary = str(node_count)

    # The glyph and three blanks take four cells. With the summary, there is one more blank.
    title_width = width - 5 - metric.cells
    if title_width < 3:  # no room for the summary
        return ((" " + text.fit(group.label, width - 4), "title"), (f" {GLYPHS[worst]} ", ROLES[worst]))
    return (
        (" " + text.fit(group.label, title_width) + " ", "title"),
        (f"{GLYPHS[worst]} ", ROLES[worst]),
        (text.fit(summary, metric.cells, right=True) + " ", "dim"),
    )


def format_legend(metric: DisplayMetric, scale: Scale, width: int, kinds: Sequence[StateKind] = ()) -> StyledText:
    """Return the line above the map: the metric's title, its scale, and the symbols for missing values.

    `kinds` are the states that occur on the map. The legend has as much detail as fits `width`.
    """
    title: list[Span] = [(" ", "text"), (metric.title, "title")]
    if metric.name == "state":
        return _append_while_fits(title, _format_state_symbols(kinds, label_role="dim"), width)

    # The compact scale labels only its ends, and the full one each step.
    low = metric.form(scale.low)
    high = metric.form(scale.high)
    bars = [(BARS[step], shade(step)) for step in range(STEPS)]
    compact_scale = [(f"  {low} ", "dim"), *bars, (f" {high}", "dim")]
    full_scale: list[Span] = []
    for step in range(STEPS):
        step_start = metric.form(scale.edge(step))
        full_scale += [("  " + BARS[step] * 2, shade(step)), (f" {step_start}", "dim")]
    full_scale.append((f" to {high}", "dim"))

    # EXPLAINED is a node behind a failed gateway.
    kinds_without_value = [kind for kind in kinds if kind in (StateKind.DOWN, StateKind.PENDING, StateKind.EXPLAINED)]
    symbols = [(f"   {text.UNKNOWN} unknown", "faint"), *_format_state_symbols(kinds_without_value, label_role="faint")]

    for details in (full_scale + symbols, compact_scale + symbols, compact_scale):
        if text.total_width(title) + text.total_width(details) <= width:
            return (*title, *details)
    return _append_while_fits(title, compact_scale, width)


def _format_state_symbols(kinds: Sequence[StateKind], label_role: str) -> list[Span]:
    """Return the glyph and the label of each state, such as `✖ down`."""
    spans: list[Span] = []
    for kind in kinds:
        spans.append((f"  {GLYPHS[kind]}", ROLES[kind]))
        spans.append((f" {STATE_LABELS[kind]}", label_role))
    return spans


def _append_while_fits(spans: list[Span], more: Sequence[Span], width: int) -> StyledText:
    """Append spans of `more` to `spans` until the next one would exceed `width`, and return the whole."""
    for content, role in more:
        if text.total_width(spans) + text.width(content) > width:
            break
        spans.append((content, role))
    return tuple(spans)


def next_position(
    grid: TileGrid, row: int, column: int, preferred: int, row_step: int, column_step: int
) -> tuple[int, int, int]:
    """Move the cursor by `column_step` or else by `row_step`. Return its new row, column and preferred column.

    A horizontal move wraps to the neighbouring row, and sets the preferred column. A vertical move goes as close to
    the preferred column as the row allows, so that a short row on the way does not shift the cursor for good.
    """
    last_row = len(grid.rows) - 1

    def last_column(row: int) -> int:
        return max(0, len(grid.rows[row].names) - 1)

    if not column_step:
        row = max(0, min(row + row_step, last_row))
        column = max(0, min(preferred, last_column(row)))
        return row, column, preferred

    column += column_step
    if column < 0 and row > 0:
        row -= 1
        column = last_column(row)
    elif column > last_column(row) and row < last_row:
        row += 1
        column = 0
    column = max(0, min(column, last_column(row)))
    return row, column, column
