"""Lines of status text, such as those at the top of a screen.

A chunk is a piece of styled text that is shown whole or not at all. A surface is the name of a background colour. A
span is a text with its role, which names a style.
"""

from __future__ import annotations

from collections.abc import Sequence

from textual import events
from textual.geometry import Region
from textual.message import Message
from textual.strip import Strip
from textual.widget import Widget

from .text import Span, StyledText, fit, total_width
from .themes import palette, strip

GAP = 2
"""Cells between chunks."""
_GAP_SPAN: Span = (" " * GAP, "text")
_MIN_CUT_WIDTH = 9
"""A truncated chunk is shown only if it gets at least this many cells."""


class TextLine(Widget):
    """Lines with left-aligned and right-aligned chunks of text.

    If space is short, all right chunks but the first are dropped, and then left chunks from the end. With `cut`, the
    first left chunk that does not fit is truncated instead.
    """

    ALLOW_SELECT = False

    class Clicked(Message):
        """A chunk on the left side was clicked."""

        def __init__(self, chunk: StyledText) -> None:
            super().__init__()
            self.chunk = chunk

    def __init__(self, surface: str = "base", *, cut: bool = False, id: str | None = None) -> None:
        super().__init__(id=id)
        self._surface = surface
        self._cut = cut
        self._rows: tuple[tuple[Sequence[StyledText], Sequence[StyledText]], ...] = ()

    def show(self, *rows: tuple[Sequence[StyledText], Sequence[StyledText]]) -> None:
        """Set each line as (left chunks, right chunks), and repaint the lines that have changed."""
        if rows == self._rows:
            return
        before = self._rows
        self._rows = rows
        if len(before) != len(rows):
            self.refresh()
            return
        for y, (old, new) in enumerate(zip(before, rows, strict=True)):
            if old != new:
                self.refresh(Region(0, y, self.size.width, 1))

    def render_line(self, y: int) -> Strip:
        colours = palette(self.app)
        width = self.size.width
        if y >= len(self._rows):
            return strip((), colours, width, self._surface)
        left, right = self._rows[y]
        return strip(_pack(left, right, width, self._cut), colours, width, self._surface)

    def on_click(self, event: events.Click) -> None:
        if event.y >= len(self._rows):
            return
        left, _right = self._rows[event.y]
        start = 1  # after the margin
        for chunk in left:
            end = start + total_width(chunk)
            if start <= event.x < end:
                self.post_message(self.Clicked(chunk))
            start = end + GAP


def _pack(left: Sequence[StyledText], right: Sequence[StyledText], width: int, cut: bool) -> StyledText:
    """Lay out one line of `width` cells: the left chunks that fit, padding, and the right chunks that fit."""
    inner_width = width - 2  # each end has one blank cell
    wanted_by_left = sum(total_width(chunk) + GAP for chunk in left)
    right_spans = fit_right(right, inner_width, wanted_by_left)
    right_width = total_width(right_spans)

    left_space = inner_width - right_width
    needs_gap_between_sides = bool(right) and left_space > 0
    if needs_gap_between_sides:
        left_space -= GAP
    left_spans = _fit_left(left, left_space, cut)

    padding = " " * max(0, inner_width - total_width(left_spans) - right_width)
    return ((" ", "text"), *left_spans, (padding, "text"), *right_spans, (" ", "text"))


def _fit_left(left: Sequence[StyledText], space: int, cut: bool) -> list[Span]:
    """Join the first chunks that fit into `space` cells. With `cut`, the next one is truncated to fill the rest."""
    spans: list[Span] = []
    for index, chunk in enumerate(left):
        gap: StyledText = ()
        if index > 0:
            gap = (_GAP_SPAN,)
            space -= GAP

        need = total_width(chunk)
        if need > space:
            if cut and space >= _MIN_CUT_WIDTH:
                content = "".join(text for text, _ in chunk)
                _, first_role = chunk[0]
                role = "text" if first_role == "key" else first_role  # the words of a label are no keys
                spans += [*gap, (fit(content, space), role)]
            break
        spans += [*gap, *chunk]
        space -= need
    return spans


def fit_right(right: Sequence[StyledText], space: int, wanted: int) -> list[Span]:
    """Join the right-aligned chunks that fit into `space` cells.

    The text on the left of the same line needs `wanted` of these cells. The first chunk that fits is shown even if it
    takes some of those. Further chunks get only the cells that the left side does not need.
    """
    spans: list[Span] = []
    for chunk in right:
        need = total_width(chunk)
        if not spans:
            if need <= space:
                spans += chunk
                space -= need
        elif GAP + need <= space - wanted:
            spans += [_GAP_SPAN, *chunk]
            space -= GAP + need
    return spans
