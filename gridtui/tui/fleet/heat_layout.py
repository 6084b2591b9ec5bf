"""The layout and text of the heat map.

A tile shows its value as a bar in seven steps and a shade, plus number and name if they fit. Tiles shrink until all nodes fit on the
screen, down to two cells. Beyond that, the map scrolls. In small fleets, tiles grow to cards with a bar and the cause of a problem.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass

from ...model import Status
from ..kit import text
from ..kit.braille import STEPS, Scale
from ..kit.states import GLYPHS, ROLES, STATE_LABELS, DisplayState, StateKind, display_state
from ..kit.text import Span, StyledText
from .metrics import DisplayMetric
from .order import GroupHeader, Line
from .reasons import fit_causes, list_causes

BARS = "▁▂▃▄▅▆▇"
"""One glyph per step. No full block, which would touch the row above."""

MAX_NAME_WIDTH = 18

TileSpan = tuple[str, str, str]
"""Text, role and surface."""
_STATE_SURFACES = {"ok": "heat0", "warning": "heat4", "critical": "heat6", "unknown": "flow3"}


@dataclass(frozen=True, slots=True)
class TileSize:
    """The widths of a tile's bar, name and value. One more cell before them holds the cursor or marker."""

    bars: int
    name: int = 0
    value: int = 0

    @property
    def cells(self) -> int:
        return 1 + self.bars + (1 + self.name if self.name else 0) + (1 + self.value if self.value else 0)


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
        for at, row in enumerate(self.rows):
            if name in row.names:
                return at, row.names.index(name)
        return None

    def column(self, x: int) -> int | None:
        """The tile column at cell `x`, if any."""
        at = (x - self.label) // self.tile.cells
        return at if x >= self.label and at < self.columns else None


def tile_sizes(longest: int, value: int) -> tuple[TileSize, ...]:
    """Largest first."""
    name = min(longest, MAX_NAME_WIDTH)
    return (
        TileSize(1, name, max(value, 7)),  # wide enough for `pending`
        TileSize(1, min(name, 10), value),
        TileSize(1, 0, value),
        TileSize(2),
        TileSize(1),
    )


def arrange_tiles(lines: Sequence[Line], metric: DisplayMetric, width: int, height: int) -> TileGrid:
    """Place all nodes in `cells` cells and, if that is possible, `height` rows."""
    blocks: list[tuple[GroupHeader | None, list[str]]] = []
    longest = widest = 0
    for line in lines:
        if isinstance(line, str):
            if not blocks:
                blocks.append((None, []))
            blocks[-1][1].append(line)
            longest = max(longest, text.width(line))
        else:
            blocks.append((line, []))
            widest = max(widest, text.width(line.label))
    label = min(widest + metric.cells + 5, max(8, width // 3)) if widest else 0
    grid = TileGrid(TileSize(1), 1, label, ())
    for tile in tile_sizes(longest, metric.cells):
        columns = max(1, (width - label - 1) // tile.cells)
        count = sum(max(1, -(-len(names) // columns)) for _, names in blocks)
        grid = TileGrid(tile, columns, label, ())
        if count <= height and label + tile.cells < width:
            break
    rows: list[TileRow] = []
    for group, names in blocks:
        rows.append(TileRow(names[: grid.columns], group))
        rows += [TileRow(names[at : at + grid.columns]) for at in range(grid.columns, len(names), grid.columns)]
    max_lines = min(4, height // max(1, len(rows)))
    return TileGrid(grid.tile, grid.columns, label, rows, max_lines if grid.tile.name and max_lines >= 3 else 1)


def same_positions(tile_grid: TileGrid, other: TileGrid) -> bool:
    """Whether all nodes and headers have the same positions. Group totals may differ."""

    def positions(grid: TileGrid) -> object:
        rows = [(row.names, row.group and row.group.key) for row in grid.rows]
        return grid.tile, grid.columns, grid.label, grid.lines, rows

    return positions(tile_grid) == positions(other)


def format_tile(
    name: str, state: DisplayState, value: float | None, metric: DisplayMetric, scale: Scale, size: TileSize
) -> tuple[TileSpan, ...]:
    """A tile without its cursor cell. An unreachable node shows its state instead of the metric."""
    if metric.name == "state" or state.no_data:
        glyph = state.glyph
        role = state.role
        surface = _STATE_SURFACES.get(state.role, "group")
        label = STATE_LABELS[state.kind]
        if text.width(label) > size.value:
            label = ""  # the glyph is enough
    elif value is None:
        glyph = text.UNKNOWN
        role = "faint"
        surface = "group"
        label = text.UNKNOWN
    else:
        step = scale.step(value)
        glyph = BARS[step]
        role = shade(step)
        surface = role
        label = metric.form(value)
    is_value = role == surface
    unhealthy = state.kind in (StateKind.CRITICAL, StateKind.WARNING)
    if unhealthy:
        role = state.role
        surface = _STATE_SURFACES[state.role]
    parts = [(glyph * size.bars, role, surface)]
    if size.name:
        name_role = state.role if unhealthy else "dim" if state.no_data else "text"
        parts.append((" " + text.fit(name, size.name), name_role, surface))
    if size.value:
        if is_value:  # the shades are too faint for digits
            role = state.role if unhealthy and not size.name else "text"
            if unhealthy and text.width(label) + 2 <= size.value:
                label = f"{state.glyph} {label}"
        parts.append((" " + text.fit(label, size.value, right=True), role, surface))
    return tuple(parts)


def format_card(
    status: Status, value: float | None, metric: DisplayMetric, scale: Scale, grid: TileGrid
) -> list[tuple[TileSpan, ...]]:
    """The lines of a tile. If there is room for only one more, a cause replaces the bar."""
    state = display_state(status)
    first = format_tile(status.node.name, state, value, metric, scale, grid.tile)
    if grid.lines == 1:
        return [first]
    _, role, surface = first[0]
    width = grid.tile.cells - 1
    share = None if value is None or metric.name == "state" or state.no_data else 100 * scale.share(value)
    filled, rest = text.bar(share, width)
    bar = ((filled, role, surface), (rest, "track", surface))
    cause = fit_causes(list_causes(status, state), width)
    why = ((text.fit(cause, width), "dim", surface),)
    return [first, bar, why] if grid.lines > 3 else [first, why if cause else bar]


def shade(step: int) -> str:
    """The role of a step. Only states are warm."""
    return f"flow{step}"


def format_label(row: TileRow, metric: DisplayMetric, width: int) -> StyledText:
    """The group's name and mean, or padding in rows without a header."""
    group = row.group
    if group is None:
        return ((" " * width, "dim"),)
    worst = min(group.counts, default=StateKind.UP)
    total = sum(group.counts.values())
    mean = group.means.get(metric.name)
    if mean is not None:
        summary = metric.form(mean)
    elif metric.name == "state":
        summary = f"{group.counts.get(StateKind.UP, 0)}/{total}"
    else:
        summary = str(total)
    space = width - 4 - metric.cells
    if space < 4:
        return ((" " + text.fit(group.label, width - 4), "title"), (f" {GLYPHS[worst]} ", ROLES[worst]))
    return (
        (" " + text.fit(group.label, space - 1) + " ", "title"),
        (f"{GLYPHS[worst]} ", ROLES[worst]),
        (text.fit(summary, metric.cells, right=True) + " ", "dim"),
    )


def format_legend(metric: DisplayMetric, scale: Scale, width: int, kinds: Sequence[StateKind] = ()) -> StyledText:
    """The metric, its scale and the symbols for missing values."""
    parts: list[Span] = [(" ", "text"), (metric.title, "title")]
    if metric.name == "state":
        steps = [((f"  {GLYPHS[kind]}", ROLES[kind]), (f" {STATE_LABELS[kind]}", "dim")) for kind in kinds]
        return _append_while_fits(parts, [part for pair in steps for part in pair], width)
    ends = (f"  {metric.form(scale.low)} ", f" {metric.form(scale.high)}")
    bars = [(BARS[step], shade(step)) for step in range(STEPS)]
    compact = [(ends[0], "dim"), *bars, (ends[1], "dim")]
    full: list[Span] = []
    for step in range(STEPS):
        full += [("  " + BARS[step] * 2, shade(step)), (f" {metric.form(scale.edge(step))}", "dim")]
    full.append((f" to{ends[1]}", "dim"))
    signs: list[Span] = [(f"   {text.UNKNOWN} unknown", "faint")]
    for kind in kinds:
        if kind in (StateKind.DOWN, StateKind.PENDING, StateKind.EXPLAINED):
            signs += [(f"  {GLYPHS[kind]}", ROLES[kind]), (f" {STATE_LABELS[kind]}", "faint")]
    for attempt in ([*full, *signs], [*compact, *signs], compact):
        if text.total_width(parts) + text.total_width(attempt) <= width:
            return (*parts, *attempt)
    return _append_while_fits(parts, compact, width)


def _append_while_fits(parts: list[Span], more: Sequence[Span], width: int) -> StyledText:
    for part in more:
        if text.total_width(parts) + text.width(part[0]) > width:
            break
        parts.append(part)
    return tuple(parts)


def next_position(
    grid: TileGrid, row: int, column: int, preferred: int, rows: int, columns: int
) -> tuple[int, int, int]:
    """The cursor's next (row, column, preferred column). Horizontal moves wrap; vertical moves keep the preferred column."""
    last = len(grid.rows) - 1
    if columns:
        at = column + columns
        if at < 0 and row > 0:
            row -= 1
            at = len(grid.rows[row].names) - 1
        elif at >= max(1, len(grid.rows[row].names)) and row < last:
            row = row + 1
            at = 0
        at = max(0, min(at, len(grid.rows[row].names) - 1))
        return row, at, at
    row = max(0, min(last, row + rows))
    return row, max(0, min(preferred, len(grid.rows[row].names) - 1)), preferred
