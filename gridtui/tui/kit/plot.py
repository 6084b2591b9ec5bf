"""A time plot with braille curves, axes and a legend. It is drawn only while visible."""

from __future__ import annotations

import math
from array import array
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass

from textual.strip import Strip
from textual.widget import Widget

from . import braille
from .braille import Scale
from .text import Span, fit, total_width, width
from .themes import palette, strip

LABEL_WIDTH = 8
MIN_SPAN = 20.0
"""Seconds that a plot shows at least."""

LETTER_SPACING = 26
"""Cells between repetitions of a curve's letter."""


@dataclass(frozen=True, slots=True)
class Curve:
    name: str
    values: Sequence[float]
    """Oldest first. Infinity is a lost ping, NaN a missing value."""
    role: str = "bar"
    mark: str = ""
    """A letter that identifies the curve without colour."""

    @property
    def key(self) -> object:
        """A comparable form of the curve: lists that contain NaN never compare equal."""
        return self.name, self.role, self.mark, array("d", self.values).tobytes()


class Plot(Widget):
    """Curves on shared axes. The first is filled, unless they have letters."""

    ALLOW_SELECT = False

    def __init__(
        self,
        title: str,
        form: Callable[[float | None], str],
        *,
        high: float | None = None,
        least: float = 1.0,
        binary: bool = False,
        scale: Callable[[Sequence[float]], Scale] | None = None,
        id: str | None = None,
    ) -> None:
        """`form` formats a value with its unit. `high` fixes the top of the axis, which is otherwise a round number above the values.

        `scale` instead derives a logarithmic scale from the values. Lost pings are marked on the time axis.
        """
        super().__init__(id=id)
        self._title = title
        self._format = form
        self._high = high
        self._min_top = least
        self._binary = binary
        self._scale = scale
        self._curves: tuple[Curve, ...] = ()
        self._shown: object = None
        self._interval = 1.0
        self._note = ""
        self._strips: list[Strip] = []
        self._key: object = None

    def show(self, curves: Sequence[Curve], interval: float, note: str = "") -> None:
        """`interval` is the time between values in seconds. `note` is shown if there are no values."""
        shown = tuple(curve.key for curve in curves), interval, note
        if shown != self._shown:
            self._shown = shown
            self._curves, self._interval, self._note = tuple(curves), interval, note
            self._key = None
            self.refresh()

    def render_line(self, y: int) -> Strip:
        width, rows = self.size
        key = (palette(self.app), width, rows)
        if key != self._key:
            self._key = key
            self._strips = self._draw(width, rows)
        return self._strips[y] if y < len(self._strips) else strip((), palette(self.app), width)

    def _draw(self, cells: int, height: int) -> list[Strip]:
        colours = palette(self.app)
        title = [
            (f" {self._title[:1].upper()}{self._title[1:]}", "title"),
            *self._legend(cells - 1 - width(self._title)),
        ]
        lines = [[*title, (" " + "─" * (cells - total_width(title) - 2), "track")]]
        rows, columns = height - 2, cells - LABEL_WIDTH - 2
        if rows > 0 and columns > 0:
            window, step = _fit_window([curve.values for curve in self._curves], 2 * columns, self._interval)
            lines += self._body(window, columns, rows)
            times = braille.time_axis(columns, 2 * step, minimum=12, corner="┘")
            lines.append([(" " * (LABEL_WIDTH + 1), "faint"), (times, "faint")])
        return [strip(parts, colours, cells) for parts in lines[:height]]

    def _legend(self, width: int) -> list[Span]:
        """The name and latest value of each curve, or only the names if space is short."""
        # Sort by letter, because the drawing order changes.
        parts: list[Span] = []
        for curve in sorted(self._curves, key=lambda curve: curve.mark):
            last = curve.values[-1] if curve.values else None
            called = " ".join(filter(None, (curve.mark, curve.name)))
            parts.append((f"  {called} " if called else " ", curve.role))
            parts.append((self._format(last), "strong"))
        fits = total_width(parts) <= width
        return parts if fits or len(self._curves) < 2 else parts[::2]

    def _body(self, window: Sequence[Sequence[float]], columns: int, rows: int) -> list[list[Span]]:
        lost = [_lost_cells(recent, columns) for recent in window]
        window = [[value if value != math.inf else math.nan for value in recent] for recent in window]
        known = [value for recent in window for value in recent if value == value]
        if not known and not any(lost):
            blank: list[list[Span]] = [[(" " * LABEL_WIDTH + "│", "track")] for _ in range(rows)]
            note = self._note or "no values yet"
            blank[rows // 2].append((fit(note.center(columns), columns), "faint"))
            return blank
        if self._scale is None:
            high = self._high or braille.ceiling(known, self._min_top, 1024.0 if self._binary else 10.0)
            labels = braille.axis_labels(0.0, high, rows, self._format, self._binary)
        else:
            measured, high = self._scale(known), 1.0
            window = [[measured.share(value) if value == value else value for value in recent] for recent in window]
            labels = _log_labels(measured, rows, self._format, 32.0 if self._binary else 10.0)
        is_filled = not any(curve.mark for curve in self._curves)
        grids = [
            braille.draw_curve(recent, columns, rows, 0.0, high, is_filled and not at)
            for at, recent in enumerate(window)
        ]
        for area, line in zip(*grids, strict=True) if is_filled and len(grids) == 2 else ():
            area[:] = [0 if dots else bits for bits, dots in zip(area, line, strict=True)]  # a cell has only one colour
        marks = self._marks(window, columns, rows, high)
        # Lost pings are drawn over the bottom row.
        for curve, cells in zip(self._curves, lost, strict=True):
            if cells:
                role = curve.role if curve.mark else "critical"
                marks.setdefault(rows - 1, {}).update(dict.fromkeys(cells, ("×", role)))
        lines = []
        for row in range(rows):
            parts: list[Span] = [
                (fit(labels[row], LABEL_WIDTH, right=True), "faint"),
                ("┤" if labels[row] else "│", "track"),
            ]
            if len(grids) == 1 and row not in marks:
                parts.append((braille.row_text(grids[0][row]), self._curves[0].role))
            else:
                parts += _merge_curves(
                    [grid[row] for grid in grids], [curve.role for curve in self._curves], marks.get(row, {})
                )
            lines.append(parts)
        return lines

    def _marks(
        self, window: Sequence[Sequence[float]], columns: int, rows: int, high: float
    ) -> dict[int, dict[int, Span]]:
        """The letters of the curves by row and cell. They repeat from the right, with a different offset for each curve."""
        found: dict[int, dict[int, Span]] = {}
        count = len(self._curves)
        for number, (curve, recent) in enumerate(zip(self._curves, window, strict=True)):
            if not curve.mark:
                continue
            start = columns * 2 - len(recent)
            shift = number * max(2, LETTER_SPACING // count)
            if not any(value == value for value in recent[: max(0, 2 * (columns - shift) - start)]):
                shift = 0  # the curve is shorter than its offset
            for x in range(columns - 1 - shift, -1, -LETTER_SPACING):
                at = 2 * x + 1 - start
                if at < 0:
                    break
                if recent[at] == recent[at]:
                    row = braille.row_of(recent[at], rows, 0.0, high)
                    found.setdefault(row, {})[x] = (curve.mark, curve.role)
        return found


def _fit_window(series: Sequence[Sequence[float]], dots: int, interval: float) -> tuple[list[Sequence[float]], float]:
    """Return the latest values for `dots` columns, and the seconds per column. A short history is stretched to use the width."""
    recent = [values[-dots:] for values in series]
    known = (
        len(values) - next((at for at, value in enumerate(values) if value == value), len(values)) for values in recent
    )
    count = min(dots, max([math.ceil(MIN_SPAN / interval), *known]))
    if count == dots:
        return recent, interval
    padded = [([math.nan] * count + list(values))[-count:] for values in recent]
    return [[values[x * count // dots] for x in range(dots)] for values in padded], interval * count / dots


def _log_labels(scale: Scale, rows: int, form: Callable[[float | None], str], base: float) -> list[str]:
    """The label of each row on a logarithmic scale."""
    labels = [""] * rows
    parts = max(1, round(math.log(scale.high / scale.low, base)))
    while parts > max(1, (rows - 1) // 2):
        parts = parts // 2 if parts % 2 == 0 else 1
    for part in range(parts + 1):
        share = part / parts
        value = scale.low * math.pow(scale.high / scale.low, share)
        labels[braille.row_of(share, rows, 0.0, 1.0)] = form(float(f"{value:.6g}"))
    return labels


def _lost_cells(values: Sequence[float], columns: int) -> frozenset[int]:
    start = columns * 2 - len(values)
    return frozenset((start + index) // 2 for index, value in enumerate(values) if value == math.inf)


def _merge_curves(rows: Sequence[Sequence[int]], roles: Sequence[str], marks: Mapping[int, Span]) -> list[Span]:
    """Merge one row of all curves. A cell gets the colour of the last curve in it, and letters cover dots."""
    here = [(row, role) for row, role in zip(rows, roles, strict=True) if any(row)]
    if len(here) == 1 and not marks:
        return [(braille.row_text(here[0][0]), here[0][1])]
    together = [0] * len(rows[0])
    owners = [""] * len(together)
    for row, role in here:
        for x, bits in enumerate(row):
            if bits:
                together[x] |= bits
                owners[x] = role
    chars = list(braille.row_text(together))
    for x, (char, role) in marks.items():
        chars[x], owners[x] = char, role
    # Blank cells join the previous span: fewer spans paint faster.
    parts: list[Span] = []
    start, run = 0, ""
    for x, role in enumerate(owners):
        if role and role != run:
            if run:
                parts.append(("".join(chars[start:x]), run))
                start = x
            run = role
    parts.append(("".join(chars[start:]), run or "track"))
    return parts
