"""Titled blocks of text, and a layout that puts each block into the shortest column.

`StyledText` is one line, as (text, role) pairs; a role such as "title" names a style. `strip` draws such a line.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from fractions import Fraction
from typing import ClassVar

from textual.geometry import NULL_OFFSET, NULL_SPACING, Region, Size
from textual.layout import ArrangeResult, Layout, WidgetPlacement
from textual.strip import Strip
from textual.widget import Widget

from .text import StyledText
from .themes import palette, strip

MIN_COLUMN_WIDTH = 38
MAX_COLUMNS = 4
GAP = 1
"""Cells between columns, and lines between panels."""
MAX_STEADY_CHANGES = 3
"""Panels keep their columns unless more than this many change their height at once, as the plots do after a resize."""
MIN_AIRY_HEIGHT = 30
"""In a lower terminal, panels have no lines between them."""
_ASSUMED_WIDTH = 40
"""The width of a panel's text before the first layout."""


class Panel(Widget):
    """A block that is as high as its text. `show` takes a function of the width, so the text adapts to resizes."""

    ALLOW_SELECT = False

    def __init__(self, title: str, *, id: str | None = None) -> None:
        super().__init__(id=id)
        self._title = title
        self._make: Callable[[int], Sequence[StyledText]] = lambda cells: ()
        self._lines: list[StyledText] = []
        self._width = 0

    def show(self, make: Callable[[int], Sequence[StyledText]]) -> None:
        """Replace the text. `make` returns its lines for a width in cells. An empty panel is hidden."""
        self._make = make
        before = self._lines
        text_width = max(1, self._width - 1) if self._width else _ASSUMED_WIDTH  # each line is indented by one cell
        self._lines = list(make(text_width))
        self.display = bool(self._lines)
        if len(before) != len(self._lines):
            # Textual caches a widget's height until this counter changes. `refresh` raises the counter too, but not
            # while an earlier request for a layout is pending.
            self._layout_updates += 1
            self.refresh(layout=True)
            return
        for y, (old, new) in enumerate(zip(before, self._lines, strict=True)):
            if old != new:
                self.refresh(Region(0, y + 1, self.size.width, 1))  # row 0 is the title

    def get_content_height(self, container: Size, viewport: Size, width: int) -> int:
        """Rebuild the text if the width has changed. Return its height, with the title and an empty line below it."""
        if width != self._width and width != 0:
            self._width = width
            self._lines = list(self._make(max(1, width - 1)))  # each line is indented by one cell
        return len(self._lines) + 2 if self._lines else 0

    def render_line(self, y: int) -> Strip:
        colours = palette(self.app)
        width = self.size.width
        if y == 0:
            return strip(((f" {self._title}", "title"),), colours, width)
        if y > len(self._lines):
            return strip((), colours, width)
        return strip(((" ", "text"), *self._lines[y - 1]), colours, width)


def count_columns(width: int) -> int:
    """Return how many columns of panels fit into a width."""
    return max(1, min(MAX_COLUMNS, (width + GAP) // (MIN_COLUMN_WIDTH + GAP)))


def place_panels(
    heights: list[int], spans: list[bool], count: int, before: list[int] | None = None, gap: int = GAP
) -> list[tuple[int, int]]:
    """Place panels in `count` columns, `gap` lines apart. Return the column and the first line of each panel.

    `heights` has the height of each panel, which is 0 for a hidden one. `spans` tells whether it spans all columns.
    A panel goes into the shortest column, unless `before` has the previous column of each panel. Panels then stay
    there, so that they do not jump when heights change.
    """
    free_lines = [0] * count  # the first free line of each column
    places: list[tuple[int, int]] = []
    for index, (height, spans_all) in enumerate(zip(heights, spans, strict=True)):
        if spans_all:
            line = max(free_lines)
            places.append((0, line))
            if height:
                free_lines = [line + height + gap] * count
            continue
        shortest_column = free_lines.index(min(free_lines))
        column = before[index] if before else shortest_column
        places.append((column, free_lines[column]))
        if height:
            free_lines[column] += height + gap
    return places


class _Masonry(Layout):
    """The layout of `Masonry`. It remembers its last result, to keep the panels in their columns."""

    name: ClassVar[str] = "masonry"

    def __init__(self) -> None:
        self._arrangement: tuple[object, ...] = ()
        """The number of columns and the visible panels in the last layout."""
        self._columns: list[int] = []
        self._heights: list[int] = []

    def arrange(self, parent: Widget, children: list[Widget], size: Size, greedy: bool = True) -> ArrangeResult:
        """Measure each panel at the width that it will get, and place it."""
        parent.pre_layout(self)  # Textual's hook, with which a container can prepare for its layout
        count = count_columns(size.width)
        column_width = (size.width + GAP) // count - GAP
        viewport = parent.app.viewport_size

        spans = [child.has_class("-span") or count == 1 for child in children]
        widths = [size.width if spans_all else column_width for spans_all in spans]
        heights: list[int] = []
        for child, width in zip(children, widths, strict=True):
            # Textual computes the child's size from its styles and content. The fractions are the size of `1fr`.
            box = child._get_box_model(Size(width, size.height), viewport, Fraction(width), Fraction(size.height))
            heights.append(int(box.height))

        visible = [child for child, height in zip(children, heights, strict=True) if height]
        arrangement = (count, *visible)
        changed_heights = sum(new != old for new, old in zip(heights, self._heights, strict=False))
        is_steady = arrangement == self._arrangement and changed_heights <= MAX_STEADY_CHANGES
        gap = GAP if viewport.height >= MIN_AIRY_HEIGHT else 0
        places = place_panels(heights, spans, count, before=self._columns if is_steady else None, gap=gap)
        self._arrangement = arrangement
        self._columns = [column for column, _ in places]
        self._heights = heights

        placements = []
        for child, width, height, (column, line) in zip(children, widths, heights, places, strict=True):
            region = Region(column * (column_width + GAP), line, width, height)
            placements.append(WidgetPlacement(region, NULL_OFFSET, NULL_SPACING, child))
        return placements


class Masonry(Widget):
    """A container with balanced columns. Children with the class `-span` take the full width."""

    def __init__(self, *children: Widget, id: str | None = None) -> None:
        super().__init__(*children, id=id)
        self._default_layout = _Masonry()  # type: ignore[assignment]  # accepts any layout
