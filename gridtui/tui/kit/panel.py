"""A titled block of text.

`StyledText` is one line, as (text, role) pairs; a role such as "title" names a style. `strip` draws such a line.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence

from textual.geometry import Region, Size
from textual.strip import Strip
from textual.widget import Widget

from .text import StyledText
from .themes import palette, strip

_ASSUMED_WIDTH = 40
"""The width of a panel's text before the first layout."""


class Panel(Widget):
    """A block that is as high as its text. `show` takes a function of the width, so the text adapts to resizes."""

    ALLOW_SELECT = False
    title_height = 1
    """The lines above the text."""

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
                self.refresh(Region(0, self.title_height + y, self.size.width, 1))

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
