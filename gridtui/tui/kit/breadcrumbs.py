"""The clickable path at the top of a page, and the history for going forward again.

`colours.style(role, "raised")` is the style of a text role, such as "dim", on the background of a bar.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass

from rich.segment import Segment
from rich.style import Style
from textual.strip import Strip
from textual.widget import Widget

from .bars import fit_right
from .text import Span, StyledText, fit, fit_name, plain, total_width, width
from .themes import Palette, palette

SEPARATOR = " › "
ELLIPSIS = "…"
MAX_LABEL_WIDTH = 40
MAX_FORWARD_STEPS = 8
"""Limited because a page in the forward history keeps its widgets."""
_ELLIPSIS_INDEX = -1


def fit_path(parts: Sequence[str], cells: int) -> list[tuple[int, str]]:
    """Shorten a path to `cells` cells. Return the labels that remain, each as (index in `parts`, label).

    An ellipsis with the index -1 replaces the labels in the middle. The last label always stays, and the first as long
    as possible.
    """
    gap = width(SEPARATOR)
    whole_path = [(index, _truncate(part)) for index, part in enumerate(parts)]

    # Ever shorter forms: `a › b › c › d`, `a › … › c › d`, `a › … › d`, and `d`.
    ellipsis = (_ELLIPSIS_INDEX, ELLIPSIS)
    with_ellipsis = [[whole_path[0], ellipsis, *whole_path[start:]] for start in range(2, len(whole_path))]
    last_only = whole_path[-1:]
    for form in (whole_path, *with_ellipsis, last_only):
        if _path_width(form, gap) <= cells:
            return form

    # Even the last label alone is too long, so cut it.
    index, label = whole_path[-1]
    return [(index, fit(label, max(1, cells)).rstrip())]


def _truncate(part: str) -> str:
    part = plain(part)
    return part if width(part) <= MAX_LABEL_WIDTH else fit_name(part, MAX_LABEL_WIDTH)


def _path_width(parts: Sequence[tuple[int, str]], gap: int) -> int:
    return sum(width(part) for _, part in parts) + gap * max(0, len(parts) - 1)


class Breadcrumbs(Widget):
    """The line that shows the path to the current page, such as `fleet › @web › render01`, and a status at its end."""

    ALLOW_SELECT = False

    def __init__(self, *, id: str | None = None) -> None:
        super().__init__(id=id)
        self._parts: tuple[str, ...] = ()
        self._status: tuple[StyledText, ...] = ()

    def show(self, parts: Sequence[str]) -> None:
        if tuple(parts) != self._parts:
            self._parts = tuple(parts)
            self.refresh()

    def set_status(self, status: Sequence[StyledText]) -> None:
        """Set the status at the right end. Its first chunk is dropped last."""
        if tuple(status) != self._status:
            self._status = tuple(status)
            self.refresh()

    def render_line(self, y: int) -> Strip:
        """Draw the status at the right end, and as much of the path as fits before it. Further lines are empty."""
        colours = palette(self.app)
        dim = colours.style("dim", "raised")
        cells = self.size.width
        space = cells - 2  # each end has one blank cell

        status: list[Span] = []
        path: list[tuple[int, str]] = []
        if y == 0:
            whole_path = [(index, _truncate(part)) for index, part in enumerate(self._parts)]
            whole_path_width = _path_width(whole_path, gap=width(SEPARATOR))
            # The status's first chunk may take cells that the path wants. Further chunks get only the spare cells.
            status = fit_right(self._status, space, wanted=whole_path_width)
            space -= total_width(status)
            if self._parts:
                path = fit_path(self._parts, max(1, space))

        # Pad the path, with its leading blank, up to where the status begins.
        line = Strip(self._draw_path(path, colours)).adjust_cell_length(1 + max(0, space), dim)
        status_segments = [Segment(text, colours.style(role, "raised")) for text, role in status]
        return Strip([*line, *status_segments]).adjust_cell_length(cells, dim)

    def _draw_path(self, path: Sequence[tuple[int, str]], colours: Palette) -> list[Segment]:
        """Style the result of `fit_path`. The labels of earlier pages are clickable."""
        current_index = len(self._parts) - 1
        segments = [Segment(" ", colours.style("dim", "raised"))]
        for position, (index, label) in enumerate(path):
            if position > 0:
                segments.append(Segment(SEPARATOR, colours.style("faint", "raised")))
            if index == current_index:
                style = colours.style("strong", "raised")
            elif index == _ELLIPSIS_INDEX:
                style = colours.style("faint", "raised")
            else:
                style = colours.style("accent", "raised") + Style.from_meta({"@click": f"app.go_to({index})"})
            segments.append(Segment(label, style))
        return segments


def _do_nothing() -> None:
    """The default for steps that hold no resources."""


@dataclass(frozen=True, slots=True)
class ForwardStep:
    """A page or filter that the user went back from."""

    label: str
    reopen: Callable[[], None]
    """May raise GridtuiError."""
    discard: Callable[[], None] = _do_nothing
    """Frees what the step holds, when it is dropped without being reopened."""


class ForwardHistory:
    """A stack of steps that can be reopened. Navigating elsewhere clears it."""

    def __init__(self) -> None:
        self.ahead: list[ForwardStep] = []
        self._reopening = False

    def push(self, step: ForwardStep) -> None:
        """Add a step. If there are too many, discard the oldest."""
        self.ahead.append(step)
        if len(self.ahead) > MAX_FORWARD_STEPS:
            self.ahead.pop(0).discard()

    def forward(self) -> bool:
        """Reopen the latest step. Return False if there is none."""
        if not self.ahead:
            return False
        step = self.ahead.pop()
        # Reopening a page is a navigation too, and calls `clear`. The flag makes that keep the remaining steps.
        was_reopening = self._reopening
        self._reopening = True
        try:
            step.reopen()
        finally:
            self._reopening = was_reopening
        return True

    def clear(self) -> None:
        """Discard all steps, unless one is being reopened."""
        if not self._reopening:
            ahead = self.ahead
            self.ahead = []
            for step in ahead:
                step.discard()
