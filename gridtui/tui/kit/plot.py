"""The widget of a chart. It is drawn only while visible."""

from __future__ import annotations

from collections.abc import Sequence

from textual import events
from textual.message import Message
from textual.strip import Strip
from textual.widget import Widget

from .chart import LABEL_WIDTH, MARGIN, Chart, Curve, TimeAxis
from .themes import palette, strip


class Plot(Widget):
    """A widget that shows curves as a `Chart`. It draws them again only if they, its size or the theme have changed."""

    ALLOW_SELECT = False

    class Clicked(Message):
        """A moment was clicked."""

        def __init__(self, moment: float) -> None:
            super().__init__()
            self.moment = moment

    class Resized(Message):
        """The plot has room for another number of values."""

        def can_replace(self, message: Message) -> bool:
            return isinstance(message, Plot.Resized)

    def __init__(self, chart: Chart, *, id: str | None = None) -> None:
        super().__init__(id=id)
        self.chart = chart
        self._curves: Sequence[Curve] = ()
        self._axis: TimeAxis | None = None
        self._note = ""
        self._strips: list[Strip] = []
        self._key: object = None
        """The theme, chart and size for which `_strips` were drawn. None if they are outdated."""

    @property
    def cells(self) -> int:
        """The width for values; 0 before the first layout."""
        return max(0, self.size.width - MARGIN)

    def show(self, curves: Sequence[Curve], axis: TimeAxis, note: str = "") -> None:
        """Set the curves and their time axis. `note` is shown if there are no values."""
        # Gaps in a curve do not spoil this comparison: they are all one NaN object, which containers treat as equal.
        if (curves, axis, note) != (self._curves, self._axis, self._note):
            self._curves = curves
            self._axis = axis
            self._note = note
            self._key = None
            self.refresh()

    def render_line(self, y: int) -> Strip:
        """Return row `y` of the chart. The whole chart is drawn at once, and kept until it is outdated."""
        colours = palette(self.app)
        width, height = self.size
        key = (colours, self.chart, width, height)
        if key != self._key and self._axis:
            self._key = key
            lines = self.chart.draw(self._curves, self._axis, width, height, self._note)
            self._strips = [strip(parts, colours, width) for parts in lines]
        return self._strips[y] if y < len(self._strips) else strip((), colours, width)

    def on_resize(self) -> None:
        self.post_message(self.Resized())

    def on_click(self, event: events.Click) -> None:
        """Report the time in the middle of the clicked cell.

        The plotted window starts at `since`, and has `length` buckets of `step` seconds. A cell shows two buckets.
        """
        if not self._axis:
            return
        window = self._axis.window
        column = event.x - LABEL_WIDTH - 1  # counted from the right of the labels and the vertical axis
        first_bucket = 2 * column
        if 0 <= first_bucket < window.length:
            self.post_message(self.Clicked(window.since + (first_bucket + 1) * window.step))
