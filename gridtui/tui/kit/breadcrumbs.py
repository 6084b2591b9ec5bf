"""The clickable path at the top of a page, and the history for going forward again."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass

from rich.segment import Segment
from rich.style import Style
from textual.strip import Strip
from textual.widget import Widget

from .bars import fit_right
from .text import StyledText, fit, plain, total_width, width
from .themes import palette

SEPARATOR = " › "
ELLIPSIS = "…"
MAX_LABEL_WIDTH = 40
MAX_FORWARD_STEPS = 8
"""Limited because a page in the forward history keeps its widgets."""


def fit_path(parts: Sequence[str], cells: int) -> list[tuple[int, str]]:
    """The (index, label) pairs that fit.

    The last label always stays, and the first as long as possible. Index -1 is the ellipsis.
    """
    gap = width(SEPARATOR)
    shown = every = [(at, _truncate(part)) for at, part in enumerate(parts)]
    for left in range(len(every) - 1, 0, -1):
        if _path_width(shown, gap) <= cells:
            break
        shown = [every[0], (-1, ELLIPSIS), *every[-(left - 1) :]] if left > 1 else every[-1:]
    if _path_width(shown, gap) > cells:
        at, last = shown[-1]
        shown = [(at, fit(last, max(1, cells)).rstrip())]
    return shown


def _truncate(part: str) -> str:
    part = plain(part)
    return part if width(part) <= MAX_LABEL_WIDTH else fit(part, MAX_LABEL_WIDTH)


def _path_width(parts: Sequence[tuple[int, str]], gap: int) -> int:
    return sum(width(part) for _, part in parts) + gap * max(0, len(parts) - 1)


class Breadcrumbs(Widget):
    """`fleet › @web › render01`."""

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
        colours = palette(self.app)
        cells = self.size.width
        segments = [Segment(" ", colours.style("dim", "raised"))]
        here = len(self._parts) - 1
        wanted = _path_width([(0, _truncate(part)) for part in self._parts], width(SEPARATOR))
        end = fit_right(self._status, cells - 2, wanted) if y == 0 else []
        space = cells - 2 - total_width(end)
        path = fit_path(self._parts, max(1, space)) if y == 0 and self._parts else []
        for number, (at, part) in enumerate(path):
            if number:
                segments.append(Segment(SEPARATOR, colours.style("faint", "raised")))
            role = "strong" if at == here else "faint" if at < 0 else "accent"
            click = Style.from_meta({"@click": f"app.go_to({at})"}) if at >= 0 and at != here else Style.null()
            segments.append(Segment(part, colours.style(role, "raised") + click))
        line = Strip(segments).adjust_cell_length(1 + max(0, space), colours.style("dim", "raised"))
        status_segments = [Segment(text, colours.style(role, "raised")) for text, role in end]
        return Strip([*line, *status_segments]).adjust_cell_length(cells, colours.style("dim", "raised"))


def _do_nothing() -> None:
    """The default for steps that hold no resources."""


@dataclass(frozen=True, slots=True)
class ForwardStep:
    """A page or filter that the user went back from."""

    label: str
    reopen: Callable[[], None]
    """May raise GridtuiError."""
    discard: Callable[[], None] = _do_nothing


class ForwardHistory:
    """A stack of steps that can be reopened. Navigating elsewhere clears it."""

    def __init__(self) -> None:
        self.ahead: list[ForwardStep] = []
        self._reopening = False

    def push(self, step: ForwardStep) -> None:
        self.ahead.append(step)
        if len(self.ahead) > MAX_FORWARD_STEPS:
            self.ahead.pop(0).discard()

    def forward(self) -> bool:
        """Reopen the latest step. Return False if there is none."""
        if not self.ahead:
            return False
        step = self.ahead.pop()
        before = self._reopening
        self._reopening = True
        try:
            step.reopen()
        finally:
            self._reopening = before
        return True

    def clear(self) -> None:
        """Discard all steps, unless one is being reopened."""
        if not self._reopening:
            ahead = self.ahead
            self.ahead = []
            for step in ahead:
                step.discard()
